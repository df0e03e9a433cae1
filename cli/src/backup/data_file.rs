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
use std::io::{self, BufRead, BufReader, Read, Write};
use std::path::{Path, PathBuf};
use treering_client::proto::scan_response::Entry;
use treering_client::wire::MESSAGE_BYTES_MAX;

/// The buffer of a larger entry grows as its bytes arrive.
const RESERVED_BYTES_MAX: usize = 1 << 20;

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

    pub(super) fn append(&mut self, entries: impl IntoIterator<Item = Entry>) -> Result<()> {
        for entry in entries {
            write_entry(&mut self.encoder, entry).map_err(CommandError::file(&self.path))?;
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
    read_from(manifest::open(path)?, path, expected, visit)
}

/// Like [`read`], for a file that is open and has this size.
pub(super) fn read_from(
    (file, bytes): (impl Read, u64),
    path: &Path,
    expected: Option<Summary>,
    visit: &mut dyn FnMut(Entry) -> Result<()>,
) -> Result<Summary> {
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

pub(super) fn write_entry(output: &mut impl Write, entry: Entry) -> io::Result<()> {
    let encoded = Entry { context: Bytes::new(), ..entry }.encode_to_vec();
    output.write_all(&(encoded.len() as u32).to_le_bytes())?;
    output.write_all(&encoded)
}

pub(super) fn read_entry(input: &mut impl BufRead) -> io::Result<Option<Entry>> {
    if input.fill_buf()?.is_empty() {
        return Ok(None);
    }
    let mut length = [0; 4];
    input.read_exact(&mut length)?;
    let length = u32::from_le_bytes(length) as usize;
    if length > MESSAGE_BYTES_MAX {
        return Err(io::Error::other("invalid entry length"));
    }
    // The checksum comes last, so the length may be corrupt.
    let mut encoded = Vec::with_capacity(length.min(RESERVED_BYTES_MAX));
    if input.take(length as u64).read_to_end(&mut encoded)? < length {
        return Err(io::Error::other("the last entry is incomplete"));
    }
    Entry::decode(Bytes::from(encoded)).map(Some).map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A truncated file that records the largest buffer that it was asked to fill.
    struct Truncated<'a>(&'a [u8], usize);

    impl Read for Truncated<'_> {
        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            self.1 = self.1.max(buffer.len());
            self.0.read(buffer)
        }
    }

    #[test]
    fn corrupt_length_does_not_size_the_buffer() {
        let length = (MESSAGE_BYTES_MAX as u32).to_le_bytes();
        let mut input = BufReader::new(Truncated(&length, 0));
        assert!(read_entry(&mut input).is_err());
        assert!(input.get_ref().1 <= RESERVED_BYTES_MAX, "{} bytes", input.get_ref().1);
    }

    #[test]
    fn entry_that_exceeds_the_reserved_buffer_round_trips() {
        let entry = Entry { key: vec![7; 3 * RESERVED_BYTES_MAX].into(), ..Entry::default() };
        let mut bytes = Vec::new();
        write_entry(&mut bytes, entry.clone()).unwrap();
        assert_eq!(read_entry(&mut &bytes[..]).unwrap(), Some(entry));
        assert!(read_entry(&mut &bytes[..bytes.len() - 1]).is_err());
    }
}
