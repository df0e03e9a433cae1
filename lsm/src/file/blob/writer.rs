//! Appends values to a new blob file.

use super::dictionary_set::Ratio;
use super::encoder::{Encoded, Encoder, Role};
use super::parity::ParityBuilder;
use crate::base::error::Result;
use crate::base::format_version::FormatVersion;
use crate::base::options::Compression;
use crate::file::table_writer::output::{Output, SpaceMeter};
use crate::format::blob::{self, BlobPointer, LENGTH_BYTES};
use crate::format::block::frame;
use crate::format::footer::TABLE_BYTES_MAX;
use crate::format::index::BlockHandle;
use crate::io::Disk;
use crate::mem::budget::{MemoryBudget, MemoryCategory};
use crate::mem::large::HUGE_VALUE_BYTES;
use std::path::Path;
use std::sync::Arc;

/// Builds one blob file. After an error, the caller must remove the file.
#[derive(Debug)]
pub struct BlobWriter {
    number: u64,
    output: Output,
    encoder: Encoder,
    /// `None` if the format has no parity, or the file no dictionaries.
    parity: Option<ParityBuilder>,
    budget: Arc<MemoryBudget>,
}

impl BlobWriter {
    /// Creates the file, which must not exist, for a database of `version`. Its dictionaries, and
    /// the buffer that compresses a huge value, are charged to `budget`.
    ///
    /// # Errors
    /// Like every method, fails with an I/O error or a full disk.
    pub fn create(
        disk: &Arc<dyn Disk>,
        path: &Path,
        number: u64,
        (version, compression): (FormatVersion, Compression),
        direct: bool,
        budget: &Arc<MemoryBudget>,
    ) -> Result<BlobWriter> {
        let mut output = Output::create(disk, path, direct)?;
        output.append(&blob::header(number, version))?;
        let has_parity = version >= FormatVersion::V4 && compression != Compression::None;
        let parity = has_parity.then(ParityBuilder::default);
        let encoder = Encoder::new(compression, budget);
        Ok(BlobWriter { number, output, encoder, parity, budget: Arc::clone(budget) })
    }

    /// Returns the file's number.
    pub fn number(&self) -> u64 {
        self.number
    }

    /// Returns the size of the file so far. A parity record does not count towards it.
    pub fn file_bytes(&self) -> u64 {
        self.output.offset()
    }

    /// Returns how many values in a row were stored uncompressed, among those that
    /// [`BlobWriter::add`] has encoded without a dictionary.
    pub fn uncompressed_run(&self) -> u64 {
        self.encoder.compressor.uncompressed_run
    }

    /// Continues the [run](BlobWriter::uncompressed_run) of an earlier file with similar values. It
    /// has no effect if the first value is compressible.
    pub fn continue_run(mut self, uncompressed_run: u64) -> BlobWriter {
        self.encoder.compressor.uncompressed_run = uncompressed_run;
        self
    }

    /// Makes writes fail for lack of space once `meter` refuses them.
    pub(crate) fn with_meter(mut self, meter: Option<Arc<dyn SpaceMeter>>) -> BlobWriter {
        self.output.meter = meter;
        self
    }

    /// Compresses and appends a value.
    pub fn add(&mut self, value: &[u8]) -> Result<BlobPointer> {
        let value_bytes = value.len() as u32;
        let is_huge = value.len() >= HUGE_VALUE_BYTES;
        if is_huge && !self.encoder.compressor.is_compressible(value) {
            return self.add_stored((Compression::None, value), value_bytes);
        }
        let _charge = is_huge.then(|| self.budget.charge(MemoryCategory::Jobs, value.len() as u64));
        let stored = self.encoder.encode(self.output.offset() as u32, value);
        let result = append(&mut self.output, &mut self.parity, self.number, stored, value_bytes);
        if is_huge {
            self.encoder.compressor.release_large_output();
        }
        result
    }

    /// Returns true if the next value, of `value_bytes`, would gain nothing from being passed to
    /// [`BlobWriter::add`] instead of [`BlobWriter::add_stored`].
    pub fn stores_alone(&self, value_bytes: u32) -> bool {
        self.encoder.stores_alone(value_bytes as usize)
    }

    /// Appends a value in its stored form: the compression type and payload of another frame, which
    /// has no dictionary.
    pub fn add_stored(
        &mut self,
        (kind, payload): (Compression, &[u8]),
        value_bytes: u32,
    ) -> Result<BlobPointer> {
        let ratio = Ratio { stored_bytes: payload.len(), raw_bytes: value_bytes as usize };
        self.encoder.skip(self.output.offset() as u32, ratio);
        append(
            &mut self.output,
            &mut self.parity,
            self.number,
            Encoded::alone((kind, payload)),
            value_bytes,
        )
    }

    /// Syncs the file. Its name is not durable until the caller syncs the directory.
    pub fn finish(mut self) -> Result<()> {
        if let Some(record) =
            self.parity.and_then(|it| it.finish(self.number, self.output.offset()))
        {
            self.output.append(&record)?;
        }
        self.output.finish()
    }
}

fn append(
    output: &mut Output,
    parity: &mut Option<ParityBuilder>,
    file: u64,
    Encoded { frame_type, payload, role }: Encoded<'_>,
    value_bytes: u32,
) -> Result<BlobPointer> {
    let offset = output.offset() + LENGTH_BYTES as u64;
    let unpadded_bytes = payload.len() + frame::TRAILER_BYTES;
    let padding_bytes =
        blob::padding_bytes(offset + unpadded_bytes as u64, LENGTH_BYTES + unpadded_bytes);
    let padding = &[0; blob::PADDING_BYTES_MAX][..padding_bytes];
    let bytes = (unpadded_bytes + padding_bytes) as u32;
    assert!(offset + u64::from(bytes) < TABLE_BYTES_MAX, "a blob file must be split earlier");
    let trailer = frame::padded_trailer(file, offset, (payload, padding), frame_type);
    match (parity, role) {
        (Some(parity), Role::Confirming) => parity.keep_sample(),
        (Some(parity), Role::Sample(start)) => {
            parity.extend_sample(start, &[&bytes.to_le_bytes(), payload, padding, &trailer]);
        }
        _ => {}
    }
    output.append(&bytes.to_le_bytes())?;
    output.append(payload)?;
    output.append(padding)?;
    output.append(&trailer)?;
    Ok(BlobPointer { file, frame: BlockHandle { offset: offset as u32, bytes }, value_bytes })
}
