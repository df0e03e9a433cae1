//! WAL segments: their LSN ranges, and the files that store them.
//!
//! The appender decides where a segment starts and records a [`SegmentSpan`], which needs no file.
//! The writer assigns a file when it drains the segment's first bytes. Starting a segment therefore
//! adds no I/O to the commit path.
//!
//! Segment files are recycled, so a file is named by a *slot* number rather than by its position in
//! the WAL.

use super::log::{Lsn, SegmentHeader, WAL_HEADER_BYTES};
use crate::base::error::{Error, IoContext, Result};
use crate::base::limits::IO_ALIGN;
use crate::base::sync::Mutex;
use crate::file::name;
use crate::io::{AlignedBuffer, Disk, File, OpenMode, write_full};
use std::collections::VecDeque;
use std::io;
use std::path::Path;
use std::sync::Arc;

/// Maximum number of slot numbers to try when file names are already taken.
const SLOT_TRIES_MAX: u64 = 1000;

/// The LSN range of a segment.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct SegmentSpan {
    /// Index of the segment within this epoch.
    pub(super) ordinal: u64,
    /// First LSN.
    pub(super) base: Lsn,
    /// Exclusive end LSN. For the newest segment this is an upper bound.
    pub(super) end: Lsn,
}

/// The spans of all unreleased segments, in order and without gaps.
#[derive(Debug)]
pub(super) struct SegmentLayout {
    spans: Mutex<VecDeque<SegmentSpan>>,
    capacity: u64,
}

impl SegmentLayout {
    pub(super) fn new(base: Lsn, capacity: u64) -> SegmentLayout {
        let first = SegmentSpan { ordinal: 0, base, end: base + capacity };
        SegmentLayout { spans: Mutex::new(VecDeque::from([first])), capacity }
    }

    /// Ends the newest span at `base` and starts a new one there. Returns the end of the new span.
    pub(super) fn start_segment(&self, base: Lsn) -> Lsn {
        let mut spans = self.spans.lock();
        let ordinal = spans.back_mut().map_or(0, |newest| {
            newest.end = base;
            newest.ordinal + 1
        });
        spans.push_back(SegmentSpan { ordinal, base, end: base + self.capacity });
        base + self.capacity
    }

    /// Returns the first LSN of the newest span.
    pub(super) fn newest_base(&self) -> Lsn {
        self.spans.lock().back().map_or(0, |newest| newest.base)
    }

    /// Returns the span that contains `lsn`.
    pub(super) fn find(&self, lsn: Lsn) -> Option<SegmentSpan> {
        let spans = self.spans.lock();
        spans.iter().rev().find(|span| (span.base..span.end).contains(&lsn)).copied()
    }

    /// Removes the spans that end at or before `before`, except the newest. Returns the ordinal of
    /// the oldest remaining span.
    pub(super) fn release(&self, before: Lsn) -> u64 {
        let mut spans = self.spans.lock();
        while spans.len() > 1 && spans[0].end <= before {
            spans.pop_front();
        }
        spans.front().map_or(0, |oldest| oldest.ordinal)
    }

    pub(super) fn len(&self) -> usize {
        self.spans.lock().len()
    }
}

/// A segment file, in use or free.
#[derive(Debug)]
pub(super) struct SegmentFile {
    pub(super) number: u64,
    pub(super) file: Arc<dyn File>,
    /// File size. All of these bytes have been written, so overwriting them changes no file system
    /// metadata.
    pub(super) size: u64,
    /// Whether the file is open for direct I/O. A file can be reopened in the other mode.
    pub(super) direct: bool,
}

impl SegmentFile {
    /// Creates a file with the first free slot number from `next_slot` upwards, and advances
    /// `next_slot`.
    pub(super) fn create(
        disk: &dyn Disk,
        directory: &Path,
        next_slot: &mut u64,
        direct: bool,
    ) -> Result<SegmentFile> {
        let mode = OpenMode { direct, ..OpenMode::CREATE_DIRECT };
        let slot_max = *next_slot + SLOT_TRIES_MAX;
        loop {
            let number = *next_slot;
            let path = name::wal(directory, number);
            match disk.open(&path, mode) {
                Ok(file) => {
                    *next_slot += 1;
                    return Ok(SegmentFile { number, file, size: 0, direct });
                }
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists && number < slot_max => {
                    *next_slot += 1;
                }
                Err(error) => return Err(Error::io("create", &path, error)),
            }
        }
    }

    /// Opens an existing segment file for writing.
    pub(super) fn reuse(
        disk: &dyn Disk,
        directory: &Path,
        number: u64,
        direct: bool,
    ) -> Result<SegmentFile> {
        let path = name::wal(directory, number);
        let mode = OpenMode { write: true, direct, ..OpenMode::READ };
        let opened = disk.open(&path, mode).and_then(|file| Ok((file.size()?, file)));
        let (size, file) = opened.context("open", &path)?;
        // Power loss can leave a partial last block, which does not count as written.
        Ok(SegmentFile { number, file, size: size - size % IO_ALIGN as u64, direct })
    }

    /// Writes whole blocks at `offset`.
    pub(super) fn write(&mut self, offset: u64, blocks: &[u8], durable: bool) -> Result<()> {
        write_full(&*self.file, offset, blocks, durable)
            .map_err(|error| Error::io("write", self.file.path(), error))?;
        self.size = self.size.max(offset + blocks.len() as u64);
        Ok(())
    }

    /// Extends the file with zeros towards `size`, by at most `zeros` per call. Returns true
    /// once it has reached `size`.
    pub(super) fn extend_with_zeros(&mut self, size: u64, zeros: &AlignedBuffer) -> Result<bool> {
        if self.size < size {
            let length = (size - self.size).min(zeros.len() as u64) as usize;
            self.write(self.size, &zeros[..length], false)?;
        }
        Ok(self.size >= size)
    }
}

/// A segment that has been assigned a file.
#[derive(Debug)]
pub(super) struct Segment {
    pub(super) ordinal: u64,
    pub(super) base: Lsn,
    pub(super) segment_file: SegmentFile,
    /// The file has writes that have not been synced.
    pub(super) unsynced: bool,
}

impl Segment {
    /// Assigns `segment_file` to `span` by writing the segment header. On error, returns the file
    /// to the caller.
    pub(super) fn begin(
        span: SegmentSpan,
        mut segment_file: SegmentFile,
        epoch: u64,
        capacity: u64,
        buffer: &mut AlignedBuffer,
    ) -> std::result::Result<Segment, (SegmentFile, Error)> {
        let SegmentSpan { ordinal, base, .. } = span;
        let header = SegmentHeader { epoch, slot: segment_file.number, ordinal, base, capacity };
        buffer.set_length(WAL_HEADER_BYTES);
        buffer.copy_from_slice(&header.encode());
        match segment_file.write(0, buffer, false) {
            Ok(()) => Ok(Segment { ordinal, base, segment_file, unsynced: true }),
            Err(error) => Err((segment_file, error)),
        }
    }

    /// Returns the file offset of `lsn`.
    pub(super) fn offset(&self, lsn: Lsn) -> u64 {
        WAL_HEADER_BYTES as u64 + (lsn - self.base)
    }
}
