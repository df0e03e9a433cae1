//! Appends values to a new blob file.

use crate::base::error::Result;
use crate::base::options::Compression;
use crate::file::table_writer::output::Output;
use crate::format::blob::{self, BlobPointer, LENGTH_BYTES};
use crate::format::block::frame;
use crate::format::compression::Compressor;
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
    compressor: Compressor,
    budget: Arc<MemoryBudget>,
}

impl BlobWriter {
    /// Creates the file, which must not exist. The buffer that compresses a huge value is charged
    /// to `budget`.
    ///
    /// # Errors
    /// Like every method, fails with an I/O error or a full disk.
    pub fn create(
        disk: &Arc<dyn Disk>,
        path: &Path,
        number: u64,
        compression: Compression,
        direct: bool,
        budget: &Arc<MemoryBudget>,
    ) -> Result<BlobWriter> {
        let mut output = Output::create(disk, path, direct)?;
        output.append(&blob::header(number))?;
        let compressor = Compressor::new(compression);
        Ok(BlobWriter { number, output, compressor, budget: Arc::clone(budget) })
    }

    /// Returns the file's number.
    pub fn number(&self) -> u64 {
        self.number
    }

    /// Returns the size of the file so far.
    pub fn file_bytes(&self) -> u64 {
        self.output.offset()
    }

    /// Compresses and appends a value.
    pub fn add(&mut self, value: &[u8]) -> Result<BlobPointer> {
        let (number, value_bytes) = (self.number, value.len() as u32);
        if value.len() < HUGE_VALUE_BYTES {
            return append(&mut self.output, number, self.compressor.compress(value), value_bytes);
        }
        if !self.compressor.is_compressible(value) {
            return self.add_stored((Compression::None, value), value_bytes);
        }
        let _charge = self.budget.charge(MemoryCategory::Jobs, value.len() as u64);
        let result = append(&mut self.output, number, self.compressor.compress(value), value_bytes);
        self.compressor.release_large_output();
        result
    }

    /// Appends a value in its stored form: the compression type and payload of another frame.
    pub fn add_stored(
        &mut self,
        stored: (Compression, &[u8]),
        value_bytes: u32,
    ) -> Result<BlobPointer> {
        append(&mut self.output, self.number, stored, value_bytes)
    }

    /// Syncs the file. Its name is not durable until the caller syncs the directory.
    pub fn finish(self) -> Result<()> {
        self.output.finish()
    }
}

fn append(
    output: &mut Output,
    file: u64,
    (kind, payload): (Compression, &[u8]),
    value_bytes: u32,
) -> Result<BlobPointer> {
    let offset = output.offset() + LENGTH_BYTES as u64;
    let bytes = (payload.len() + frame::TRAILER_BYTES) as u32;
    assert!(offset + u64::from(bytes) < TABLE_BYTES_MAX, "a blob file must be split earlier");
    output.append(&bytes.to_le_bytes())?;
    output.append(payload)?;
    output.append(&frame::trailer(file, offset, payload, kind))?;
    Ok(BlobPointer { file, frame: BlockHandle { offset: offset as u32, bytes }, value_bytes })
}
