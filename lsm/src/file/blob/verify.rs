//! Full verification of a blob file.

use crate::base::error::{Error, IoContext, Result};
use crate::base::format_version::FormatVersion;
use crate::base::limits::{FORMAT_VERSION, IO_ALIGN};
use crate::format::blob::dictionary::StoredValue;
use crate::format::blob::parity::Parity;
use crate::format::blob::{self, FRAME_BYTES_MAX, HEADER_BYTES, LENGTH_BYTES};
use crate::io::{AlignedBuffer, Disk, File, OpenMode, read_at};
use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;

/// Minimum size of each read.
const CHUNK_BYTES: usize = 1 << 20;

/// Totals counted by [`verify`].
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct BlobCheck {
    /// Number of values, including those that no table refers to any more.
    pub values: u64,
    /// Size of the file without its parity record, as the tables record it.
    pub bytes: u64,
    /// The format version in the header.
    pub version: u32,
}

/// Reads blob file `number` and verifies the checksums of its header and of every value. The caller
/// must compare the file's size with the one that the tables record.
///
/// # Errors
/// [`Error::Corruption`] for the first problem found, [`Error::NewerFormat`] or [`Error::Io`].
pub fn verify(disk: &Arc<dyn Disk>, path: &Path, number: u64) -> Result<BlobCheck> {
    let file = disk.open(path, OpenMode::READ).or_else(|error| match error.kind() {
        // A secondary may still have the deleted file open for direct I/O.
        ErrorKind::NotFound => disk.open(path, OpenMode::READ_DIRECT),
        _ => Err(error),
    });
    let file = file.context("open", path)?;
    let bytes = file.size().context("stat", path)?;
    let buffer = AlignedBuffer::with_capacity(0);
    let mut input = Input { file: &*file, file_bytes: bytes, offset: 0, buffer, start: 0 };
    let header = input.take(HEADER_BYTES)?.first_chunk();
    let version = match header.and_then(|header| blob::header_version(number, header)) {
        None => return Err(Error::corruption(path, 0, "invalid blob file header")),
        Some(found) if found > FORMAT_VERSION => {
            return Err(Error::newer_format(path, found));
        }
        Some(version) => version,
    };
    let mut values = 0;
    while input.offset < bytes {
        let length = input.take(LENGTH_BYTES)?.first_chunk().map_or(0, |b| u32::from_le_bytes(*b));
        let offset = input.offset;
        let stored = input.take(length as usize)?;
        let may_be_parity =
            version >= FormatVersion::V4.number() && offset + u64::from(length) == bytes;
        if may_be_parity && Parity::decode(number, offset, stored).is_some() {
            return Ok(BlobCheck { values, bytes: offset - LENGTH_BYTES as u64, version });
        }
        StoredValue::open(number, offset, stored)
            .map_err(|detail| Error::corruption(path, offset, detail))?;
        values += 1;
    }
    Ok(BlobCheck { values, bytes, version })
}

/// A buffered sequential reader.
struct Input<'a> {
    file: &'a dyn File,
    file_bytes: u64,
    /// File offset of the next byte, which is `buffer[start]`.
    offset: u64,
    buffer: AlignedBuffer,
    start: usize,
}

impl Input<'_> {
    fn take(&mut self, length: usize) -> Result<&[u8]> {
        let (path, remaining_bytes) = (self.file.path(), self.file_bytes - self.offset);
        if self.buffer.len() - self.start < length && length <= FRAME_BYTES_MAX {
            let lead_bytes = self.offset as usize % IO_ALIGN;
            let wanted_bytes = remaining_bytes.min(length.max(CHUNK_BYTES) as u64) as usize;
            let buffer_bytes = (lead_bytes + wanted_bytes).next_multiple_of(IO_ALIGN);
            if self.buffer.capacity() < buffer_bytes {
                self.buffer = AlignedBuffer::with_capacity(buffer_bytes);
            }
            self.buffer.set_length(buffer_bytes);
            let bytes_read = read_at(self.file, self.offset - lead_bytes as u64, &mut self.buffer)?;
            self.buffer.set_length(bytes_read);
            self.start = lead_bytes.min(bytes_read);
        }
        let Some(bytes) = self.buffer[self.start..].get(..length) else {
            let detail = format!("expected {length} more bytes; the file is truncated or corrupt");
            return Err(Error::corruption(path, self.offset, detail));
        };
        self.start += length;
        self.offset += length as u64;
        Ok(bytes)
    }
}
