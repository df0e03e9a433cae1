//! The data files of a cluster backup. Each is one zstd frame of entries in token order:
//!
//! ```text
//! entry: length u32 LE | `treering.v1.ScanResponse.Entry` without its context
//! ```

use super::manifest::{self, Summary, TEMPORARY, corrupt};
use crate::base::exit::{CommandError, Result};
use bytes::Bytes;
use crc32c::{Crc32cReader, Crc32cWriter};
use prost::Message;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use treering_client::proto::scan_response::Entry;
use treering_client::wire::MESSAGE_BYTES_MAX;

/// Writes a data file, which gets its name only when it is complete and synced.
pub(super) struct DataWriter {
    path: PathBuf,
    encoder: zstd::Encoder<'static, Crc32cWriter<File>>,
    /// A second handle to the file, for syncing it.
    file: File,
    entry_count: u64,
}

impl DataWriter {
    pub(super) fn create(path: &Path) -> Result<DataWriter> {
        let create = || {
            let file = File::create(path.with_extension(TEMPORARY))?;
            let output = Crc32cWriter::new(file.try_clone()?);
            let mut encoder = zstd::Encoder::new(output, zstd::DEFAULT_COMPRESSION_LEVEL)?;
            // A resumed backup has no other checksum for the files of earlier runs.
            encoder.include_checksum(true)?;
            Ok(DataWriter { path: path.to_owned(), encoder, file, entry_count: 0 })
        };
        create().map_err(CommandError::file(path))
    }

    pub(super) fn append(&mut self, entries: Vec<Entry>) -> Result<()> {
        for entry in entries {
            let encoded = Entry { context: Bytes::new(), ..entry }.encode_to_vec();
            let written = self.encoder.write_all(&(encoded.len() as u32).to_le_bytes());
            written
                .and_then(|()| self.encoder.write_all(&encoded))
                .map_err(CommandError::file(&self.path))?;
            self.entry_count += 1;
        }
        Ok(())
    }

    /// Syncs and renames the file. The caller syncs the directory.
    pub(super) fn finish(self) -> Result<Summary> {
        let DataWriter { path, encoder, file, entry_count } = self;
        let finish = || {
            let crc32c = encoder.finish()?.crc32c();
            file.sync_all()?;
            std::fs::rename(path.with_extension(TEMPORARY), &path)?;
            Ok(Summary { entries: entry_count, bytes: file.metadata()?.len(), crc32c })
        };
        finish().map_err(CommandError::file(&path))
    }
}

/// Calls `visit` with each entry of a data file, and returns the file's summary.
///
/// Fails if the summary is not `expected`. Corruption may be detected only after the last entry.
pub(crate) fn read(
    path: &Path,
    expected: Option<Summary>,
    visit: &mut dyn FnMut(Entry) -> Result<()>,
) -> Result<Summary> {
    let (file, bytes) = manifest::open(path)?;
    if let Some(expected) = expected.filter(|expected| expected.bytes != bytes) {
        return Err(corrupt(path, format!("{bytes} bytes instead of {}", expected.bytes)));
    }
    let mut input = Crc32cReader::new(file);
    let mut decoder =
        BufReader::new(zstd::Decoder::new(&mut input).map_err(CommandError::file(path))?);
    let mut entries = 0;
    while let Some(entry) = read_entry(&mut decoder).map_err(|error| corrupt(path, error))? {
        entries += 1;
        visit(entry)?;
    }
    drop(decoder);
    let summary = Summary { entries, bytes, crc32c: input.crc32c() };
    match bytes > 0 && expected.is_none_or(|expected| expected == summary) {
        true => Ok(summary),
        false => Err(corrupt(path, "checksum mismatch")),
    }
}

fn read_entry(input: &mut impl BufRead) -> io::Result<Option<Entry>> {
    if input.fill_buf()?.is_empty() {
        return Ok(None);
    }
    let mut length = [0; 4];
    input.read_exact(&mut length)?;
    let length = u32::from_le_bytes(length) as usize;
    if length > MESSAGE_BYTES_MAX {
        return Err(io::Error::other("invalid entry length"));
    }
    let mut encoded = vec![0; length];
    input.read_exact(&mut encoded)?;
    Entry::decode(Bytes::from(encoded)).map(Some).map_err(io::Error::other)
}
