//! Writes and reads change files, which retain flushed commits for the change feed. The byte layout
//! is in [`format::change`](crate::format::change).
//!
//! Guarantees:
//! 1. A file is renamed to its final name only after all of it is durable, and the name is durable
//!    when `write` returns. An existing file of that name is replaced.
//! 2. The reader verifies every byte that it returns. It reports corruption as
//!    [`Error::Corruption`] with the file and offset.

use crate::base::error::{Error, IoContext, Result};
use crate::base::key::SequenceNumber;
use crate::file::name;
use crate::file::table_writer::output::Output;
use crate::format::change::{
    ChangeFileError, FRAME_HEADER_BYTES, FrameHeader, FrameKind, HEADER_BYTES, check_frame,
    decode_frame_header, decode_header, encode_frame_header, encode_header,
};
use crate::io::{Disk, File, OpenMode, read_at};
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

/// Minimum read size, so that one read covers many small frames.
const CHUNK_BYTES: usize = 256 << 10;

/// A frame's header and payload.
pub type Frame<'a> = (FrameHeader, &'a [u8]);

/// Writes `frames`, which must not be empty, to a file named after the first frame's sequence
/// number. Returns the file size.
///
/// # Errors
/// [`Error::Io`] or [`Error::NoSpace`]. The temporary file is removed, but a file may still exist
/// under the final name.
pub fn write<'a>(
    disk: &Arc<dyn Disk>,
    directory: &Path,
    frames: impl Iterator<Item = Frame<'a>>,
) -> Result<u64> {
    let mut frames = frames.peekable();
    let first_sequence = frames.peek().map_or(0, |(header, _)| header.sequence);
    let path = name::changes(directory, first_sequence);
    let temp_path = path.with_extension("chg.tmp");
    // An earlier attempt may have left the temporary file behind.
    let _may_not_exist = disk.remove(&temp_path);
    let result = write_to(disk, &temp_path, first_sequence, frames).and_then(|bytes| {
        disk.rename(&temp_path, &path).context("rename", &temp_path)?;
        disk.sync_directory(directory).context("sync", directory)?;
        Ok(bytes)
    });
    result.inspect_err(|_| {
        let _best_effort = disk.remove(&temp_path);
    })
}

fn write_to<'a>(
    disk: &Arc<dyn Disk>,
    path: &Path,
    first_sequence: SequenceNumber,
    frames: impl Iterator<Item = Frame<'a>>,
) -> Result<u64> {
    let mut output = Output::create(disk, path, true)?; // Direct I/O.
    output.append(&encode_header(first_sequence))?;
    let (mut last_sequence, mut count) = (first_sequence, 0);
    for (header, payload) in frames {
        output.append(&encode_frame_header(first_sequence, output.offset(), header, payload))?;
        output.append(payload)?;
        (last_sequence, count) = (header.last_sequence(), count + 1);
    }
    let end = FrameHeader { kind: FrameKind::End, sequence: last_sequence, count, length: 0 };
    output.append(&encode_frame_header(first_sequence, output.offset(), end, &[]))?;
    let bytes = output.offset();
    output.finish()?;
    Ok(bytes)
}

/// A sequential reader of one change file.
#[derive(Debug)]
pub struct ChangeReader {
    file: Arc<dyn File>,
    first_sequence: SequenceNumber,
    last_sequence: SequenceNumber,
    size: u64,
    /// Offset of the next frame.
    offset: u64,
    saw_lost_frame: bool,
    /// Read buffer: the file's contents starting at `chunk_offset`.
    chunk: Vec<u8>,
    chunk_offset: u64,
}

impl ChangeReader {
    /// Opens the change file whose first sequence number is `first`, and validates its header and
    /// end frame.
    ///
    /// # Errors
    /// [`Error::Io`], [`Error::Corruption`], [`Error::NewerFormat`].
    pub fn open(
        disk: &Arc<dyn Disk>,
        directory: &Path,
        first_sequence: SequenceNumber,
    ) -> Result<ChangeReader> {
        let path = name::changes(directory, first_sequence);
        let file = disk.open(&path, OpenMode::READ).context("open", &path)?;
        let size = file.size().context("stat", &path)?;
        let corrupt = |offset, detail: &str| Err(Error::corruption(&path, offset, detail));
        let Some(end_frame_offset) = size.checked_sub(FRAME_HEADER_BYTES as u64) else {
            return corrupt(
                0,
                &format!("change file of {size} bytes is too short for its end frame"),
            );
        };
        let mut header = [0; HEADER_BYTES];
        let bytes_read = read_at(&*file, 0, &mut header)?;
        match decode_header(&header) {
            Ok(decoded) if decoded == first_sequence && bytes_read == HEADER_BYTES => {}
            Ok(decoded) => {
                let detail = format!(
                    "change file header has first sequence number {decoded}, but the file name has \
                     {first_sequence}"
                );
                return corrupt(0, &detail);
            }
            Err(ChangeFileError::NewerFormat(found)) => {
                return Err(Error::newer_format(&path, found));
            }
            Err(ChangeFileError::Corrupt(detail)) => return corrupt(0, &detail),
        }
        let mut end_frame = [0; FRAME_HEADER_BYTES];
        read_at(&*file, end_frame_offset, &mut end_frame)?;
        let is_intact = check_frame(first_sequence, end_frame_offset, &end_frame, &[]);
        let last_sequence = match decode_frame_header(&end_frame) {
            Ok(end) if end.kind == FrameKind::End && is_intact => end.sequence,
            _ => return corrupt(end_frame_offset, "end frame is missing or corrupt"),
        };
        Ok(ChangeReader {
            file,
            first_sequence,
            last_sequence,
            size,
            offset: HEADER_BYTES as u64,
            saw_lost_frame: false,
            chunk: Vec::new(),
            chunk_offset: 0,
        })
    }

    /// Returns the last sequence number in the file.
    pub fn last_sequence(&self) -> SequenceNumber {
        self.last_sequence
    }

    /// Returns true if a [`FrameKind::Lost`] frame has been read, meaning that a crash rolled back
    /// commits.
    pub fn saw_lost_frame(&self) -> bool {
        self.saw_lost_frame
    }

    /// Returns the file size.
    pub fn file_bytes(&self) -> u64 {
        self.size
    }

    /// Returns the next frame, or `None` at the end of the file. The payload is valid until the
    /// next call.
    ///
    /// # Errors
    /// [`Error::Io`], [`Error::Corruption`].
    pub fn next_frame(&mut self) -> Result<Option<Frame<'_>>> {
        let offset = self.offset;
        let header = self.load(offset, FRAME_HEADER_BYTES)?;
        let mut header_bytes = [0; FRAME_HEADER_BYTES];
        header_bytes.copy_from_slice(&self.chunk[header]);
        let frame_header =
            decode_frame_header(&header_bytes).map_err(|detail| self.corruption(offset, detail))?;
        let payload_offset = offset + FRAME_HEADER_BYTES as u64;
        let payload = self.load(payload_offset, frame_header.length as usize)?;
        if !check_frame(self.first_sequence, offset, &header_bytes, &self.chunk[payload.clone()]) {
            return Err(self.corruption(offset, "frame checksum mismatch"));
        }
        if frame_header.kind == FrameKind::End {
            return Ok(None);
        }
        self.offset = payload_offset + u64::from(frame_header.length);
        self.saw_lost_frame |= frame_header.kind == FrameKind::Lost;
        Ok(Some((frame_header, &self.chunk[payload])))
    }

    /// Ensures that `chunk` holds the `length` bytes at `offset`, and returns their position in it.
    fn load(&mut self, offset: u64, length: usize) -> Result<Range<usize>> {
        let end = offset + length as u64;
        if end > self.size {
            return Err(self.corruption(offset, "change file is truncated within a frame"));
        }
        if offset >= self.chunk_offset && end <= self.chunk_offset + self.chunk.len() as u64 {
            let start = (offset - self.chunk_offset) as usize;
            return Ok(start..start + length);
        }
        let read_length = length.max(CHUNK_BYTES).min((self.size - offset) as usize);
        self.chunk.resize(read_length, 0);
        self.chunk_offset = offset;
        let bytes_read = read_at(&*self.file, offset, &mut self.chunk)?;
        self.chunk.truncate(bytes_read);
        if bytes_read < length {
            return Err(self.corruption(offset, "change file is truncated within a frame"));
        }
        Ok(0..length)
    }

    fn corruption(&self, offset: u64, detail: impl Into<String>) -> Error {
        Error::corruption(self.file.path(), offset, detail)
    }
}
