//! Writes and reads change files, which retain flushed commits for the change feed. The byte layout
//! is in [`format::change`](crate::format::change).
//!
//! Guarantees:
//! 1. A file is renamed to its final name only after all of it is durable, and the name is durable
//!    when `write` returns. An existing file of that name is replaced.
//! 2. The reader verifies every byte that it returns. It reports corruption as
//!    [`Error::Corruption`] with the file and offset.

use crate::base::error::{Error, Result};
use crate::base::key::SequenceNumber;
use crate::base::limits::FORMAT_VERSION;
use crate::file::name;
use crate::file::table_writer::output::Output;
use crate::format::change::{
    ChangeFileError, FRAME_HEADER_BYTES, FrameHeader, FrameKind, HEADER_BYTES, check_frame,
    decode_frame_header, decode_header, encode_frame_header, encode_header,
};
use crate::io::{Disk, File, OpenMode, read_full};
use std::path::{Path, PathBuf};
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
    let first = frames.peek().map_or(0, |(head, _)| head.sequence);
    let path = name::changes(directory, first);
    let temp_path = path.with_extension("chg.tmp");
    // An earlier attempt may have left the temporary file behind.
    let _may_not_exist = disk.remove(&temp_path);
    let written = write_to(disk, &temp_path, first, frames).and_then(|bytes| {
        disk.rename(&temp_path, &path).map_err(|e| Error::io("rename", &temp_path, e))?;
        disk.sync_directory(directory).map_err(|e| Error::io("sync", directory, e))?;
        Ok(bytes)
    });
    written.inspect_err(|_| {
        let _best_effort = disk.remove(&temp_path);
    })
}

fn write_to<'a>(
    disk: &Arc<dyn Disk>,
    path: &Path,
    first: SequenceNumber,
    frames: impl Iterator<Item = Frame<'a>>,
) -> Result<u64> {
    let mut output = Output::create(disk, path, true)?; // Direct I/O.
    output.append(&encode_header(first))?;
    let (mut last, mut count) = (first, 0);
    for (head, payload) in frames {
        output.append(&encode_frame_header(first, output.offset(), head, payload))?;
        output.append(payload)?;
        (last, count) = (head.last(), count + 1);
    }
    let end = FrameHeader { kind: FrameKind::End, sequence: last, count, length: 0 };
    output.append(&encode_frame_header(first, output.offset(), end, &[]))?;
    let bytes = output.offset();
    output.finish()?;
    Ok(bytes)
}

/// A sequential reader of one change file.
#[derive(Debug)]
pub struct ChangeReader {
    file: Arc<dyn File>,
    path: PathBuf,
    first: SequenceNumber,
    last: SequenceNumber,
    size: u64,
    /// Offset of the next frame.
    offset: u64,
    saw_lost_frame: bool,
    /// Read buffer: the file's contents starting at `chunk_offset`.
    chunk: Vec<u8>,
    chunk_at: u64,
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
        first: SequenceNumber,
    ) -> Result<ChangeReader> {
        let path = name::changes(directory, first);
        let io = |operation| {
            let path = path.clone();
            move |error| Error::io(operation, &path, error)
        };
        let file = disk.open(&path, OpenMode::READ).map_err(io("open"))?;
        let size = file.size().map_err(io("stat"))?;
        let mut reader = ChangeReader {
            file,
            path: path.clone(),
            first,
            last: 0,
            size,
            offset: HEADER_BYTES as u64,
            saw_lost_frame: false,
            chunk: Vec::new(),
            chunk_at: 0,
        };
        let Some(end_at) = size.checked_sub(FRAME_HEADER_BYTES as u64) else {
            return Err(reader.corruption(
                0,
                format!("change file of {size} bytes is too short for its end frame"),
            ));
        };
        let mut head = [0; HEADER_BYTES];
        let read = read_full(&*reader.file, 0, &mut head).map_err(io("read"))?;
        match decode_header(&head) {
            Ok(found) if found == first && read == HEADER_BYTES => {}
            Ok(found) => {
                let detail = format!(
                    "change file header has first sequence number {found}, but the file name has \
                     {first}"
                );
                return Err(reader.corruption(0, detail));
            }
            Err(ChangeFileError::NewerFormat(found)) => {
                return Err(Error::NewerFormat { path, found, supported: FORMAT_VERSION });
            }
            Err(ChangeFileError::Corrupt(detail)) => return Err(reader.corruption(0, detail)),
        }
        let mut end = [0; FRAME_HEADER_BYTES];
        read_full(&*reader.file, end_at, &mut end).map_err(io("read"))?;
        match decode_frame_header(&end) {
            Ok(found) if found.kind == FrameKind::End && check_frame(first, end_at, &end, &[]) => {
                reader.last = found.sequence;
            }
            _ => {
                return Err(reader.corruption(end_at, "end frame is missing or corrupt".to_owned()));
            }
        }
        Ok(reader)
    }

    /// Returns the last sequence number in the file.
    pub fn last(&self) -> SequenceNumber {
        self.last
    }

    /// Returns true if a [`FrameKind::Lost`] frame has been read, meaning that a crash rolled back
    /// commits.
    pub fn saw_lost_frame(&self) -> bool {
        self.saw_lost_frame
    }

    /// Returns the file size.
    pub fn bytes(&self) -> u64 {
        self.size
    }

    /// Returns the next frame, or `None` at the end of the file. The payload is valid until the
    /// next call.
    ///
    /// # Errors
    /// [`Error::Io`], [`Error::Corruption`].
    pub fn next_frame(&mut self) -> Result<Option<Frame<'_>>> {
        let offset = self.offset;
        let head = self.read_array::<FRAME_HEADER_BYTES>(offset)?;
        let frame_header =
            decode_frame_header(&head).map_err(|detail| self.corruption(offset, detail))?;
        let at = offset + FRAME_HEADER_BYTES as u64;
        self.load(at, frame_header.length as usize)?;
        let from = (at - self.chunk_at) as usize;
        let payload = from..from + frame_header.length as usize;
        if !check_frame(self.first, offset, &head, &self.chunk[payload.clone()]) {
            return Err(self.corruption(offset, "frame checksum mismatch".to_owned()));
        }
        if frame_header.kind == FrameKind::End {
            return Ok(None);
        }
        self.offset = at + u64::from(frame_header.length);
        self.saw_lost_frame |= frame_header.kind == FrameKind::Lost;
        Ok(Some((frame_header, &self.chunk[payload])))
    }

    fn read_array<const N: usize>(&mut self, offset: u64) -> Result<[u8; N]> {
        self.load(offset, N)?;
        let from = (offset - self.chunk_at) as usize;
        let mut out = [0; N];
        out.copy_from_slice(&self.chunk[from..from + N]);
        Ok(out)
    }

    /// Ensures that `chunk` holds the `length` bytes at `offset`.
    fn load(&mut self, offset: u64, length: usize) -> Result<()> {
        let end = offset + length as u64;
        if end > self.size {
            return Err(
                self.corruption(offset, "change file is truncated within a frame".to_owned())
            );
        }
        if offset >= self.chunk_at && end <= self.chunk_at + self.chunk.len() as u64 {
            return Ok(());
        }
        let wanted = length.max(CHUNK_BYTES).min((self.size - offset) as usize);
        self.chunk.resize(wanted, 0);
        self.chunk_at = offset;
        let read = read_full(&*self.file, offset, &mut self.chunk)
            .map_err(|error| Error::io("read", &self.path, error))?;
        self.chunk.truncate(read);
        if read < length {
            return Err(
                self.corruption(offset, "change file is truncated within a frame".to_owned())
            );
        }
        Ok(())
    }

    fn corruption(&self, offset: u64, detail: String) -> Error {
        Error::corruption(&self.path, offset, detail)
    }
}
