//! Reads the WAL while another process writes it.
//!
//! Checksums cover the epoch and the LSN, so a fragment that validates is correct, whatever the
//! writer does meanwhile. The danger is to miss one. The writer drains a block to its segment
//! before it reuses the block's space in the ring buffer. This reader therefore accepts an LSN as
//! the end only after it has read the ring buffer, *then* listed the segments, and *then* read
//! them.
//!
//! A read returns every record that was appended before it began, unless the writer has released
//! that part of the WAL or started a new epoch. The caller must check that in the manifest
//! afterwards.

use super::FRAME;
use super::walk::WalkedRecord;
use crate::base::error::{Error, IoContext, Result};
use crate::base::limits::IO_ALIGN;
use crate::file::name::{self, FileKind};
use crate::file::wal::WalStart;
use crate::format::log::{
    Assembler, FRAGMENT_HEADER_BYTES, FRAME_BYTES, Fragment, FragmentKind, Lsn, Record, RingHeader,
    SegmentHeader, WAL_HEADER_BYTES, decode_durable_lsn, decode_fragment, frame_ceil,
    frame_remaining,
};
use crate::io::{AlignedBuffer, Disk, File, OpenMode, read_at};
use std::io::ErrorKind;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;

/// A position between two records of a WAL that may still grow.
#[derive(Clone, Copy, Debug)]
pub struct WalTail {
    epoch: u64,
    lsn: Lsn,
    sealed_lsn: Lsn,
    time_millis: Option<u64>,
}

/// A record that [`WalTail::read`] has found.
#[derive(Clone, Copy, Debug)]
pub struct TailRecord<'a> {
    /// The record and its LSN.
    pub record: WalkedRecord<'a>,
    /// The LSN after the last Seal, at which the writer switched to new memtables.
    pub sealed_lsn: Lsn,
    /// The time of the last time mark.
    pub time_millis: Option<u64>,
}

/// Where a [`WalTail::read`] has ended.
#[derive(Clone, Copy, Debug)]
pub struct TailEnd {
    /// The first LSN that was not read.
    pub lsn: Lsn,
    /// The durable LSN in the ring buffer's header when the read began, or 0.
    pub durable_lsn: Lsn,
}

impl WalTail {
    /// Returns the position of the first record at or after `start`.
    pub fn new(start: WalStart) -> WalTail {
        let lsn = frame_ceil(start.lsn);
        WalTail { epoch: start.epoch, lsn, sealed_lsn: lsn, time_millis: None }
    }

    /// Returns the epoch of the WAL.
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Returns the LSN at which the next read starts.
    pub fn lsn(&self) -> Lsn {
        self.lsn
    }

    /// Passes the next records to `visit`, until it breaks or the WAL ends, and advances past them.
    ///
    /// # Errors
    /// [`Error::Io`], or [`Error::Corruption`] if fragments are out of order or the writer has
    /// revoked the last record of the previous read. The position is then unspecified.
    pub fn read(
        &mut self,
        disk: &dyn Disk,
        directory: &Path,
        visit: &mut dyn FnMut(TailRecord<'_>) -> ControlFlow<()>,
    ) -> Result<TailEnd> {
        let mut files = LiveFiles::open(disk, directory, self.epoch)?;
        let durable_lsn = files.durable_lsn;
        let mut assembler = Assembler::default();
        let (start_lsn, mut lsn, mut record_lsn) = (self.lsn, self.lsn, self.lsn);
        loop {
            let corrupt = |detail| Error::corruption(directory, lsn, format!("WAL: {detail}"));
            let fragment = files.find(lsn)?;
            let kind = fragment.map(|fragment| fragment.kind);
            if kind == Some(FragmentKind::Cancel) && lsn == start_lsn {
                return Err(corrupt("a Cancel fragment follows no record"));
            }
            let record = assembler.take_record(kind).map_err(corrupt)?;
            let flow = record.map(|Record { sequence, count, batch }| {
                let record = WalkedRecord { lsn: record_lsn, sequence, count, batch };
                let WalTail { sealed_lsn, time_millis, .. } = *self;
                visit(TailRecord { record, sealed_lsn, time_millis })
            });
            let Some(fragment) = fragment.filter(|_| flow != Some(ControlFlow::Break(()))) else {
                return Ok(TailEnd { lsn, durable_lsn });
            };
            assembler.push(fragment).map_err(corrupt)?;
            if matches!(fragment.kind, FragmentKind::Full | FragmentKind::First) {
                record_lsn = lsn;
            }
            self.time_millis = fragment.time_millis().or(self.time_millis);
            lsn += fragment.total_bytes() as u64;
            if fragment.kind == FragmentKind::Seal {
                lsn = frame_ceil(lsn);
                self.sealed_lsn = lsn;
            } else if frame_remaining(lsn) < FRAGMENT_HEADER_BYTES {
                lsn = frame_ceil(lsn);
            }
            if !assembler.has_partial_record() {
                self.lsn = lsn;
            }
        }
    }
}

/// The ring buffer and the segments of one epoch, read one frame at a time.
struct LiveFiles<'a> {
    disk: &'a dyn Disk,
    directory: &'a Path,
    epoch: u64,
    /// The ring buffer file and its capacity.
    ring: Option<(Arc<dyn File>, u64)>,
    durable_lsn: Lsn,
    /// The segments at the last listing. They may have been recycled since.
    segments: Vec<(SegmentHeader, Arc<dyn File>)>,
    /// Segment data from `window_lsn` on. The window grows while it is read sequentially.
    window: AlignedBuffer,
    window_lsn: Lsn,
    /// The copy of a frame in which the last fragment was found.
    frame: Vec<u8>,
}

impl<'a> LiveFiles<'a> {
    fn open(disk: &'a dyn Disk, directory: &'a Path, epoch: u64) -> Result<LiveFiles<'a>> {
        let (mut ring, mut durable_lsn) = (None, 0);
        let path = directory.join(name::RING);
        if let Some((file, block)) = open_with_header(disk, &path, OpenMode::READ)?
            && let Ok(header) = RingHeader::decode(&block)
            && header.epoch == epoch
        {
            ring = Some((file, header.capacity));
            durable_lsn = decode_durable_lsn(epoch, &block).unwrap_or(0);
        }
        let (window, frame) = (AlignedBuffer::zeroed(0), vec![0; FRAME_BYTES]);
        let segments = Vec::new();
        Ok(LiveFiles {
            disk,
            directory,
            epoch,
            ring,
            durable_lsn,
            segments,
            window,
            window_lsn: 0,
            frame,
        })
    }

    /// Returns the fragment at `lsn`, or `None` if the WAL ends there.
    fn find(&mut self, lsn: Lsn) -> Result<Option<Fragment<'_>>> {
        let start = (lsn % FRAME) as usize;
        let found = match self.decode(&self.frame, lsn) {
            None => self.load_frame(lsn)?,
            found => found,
        };
        Ok(found.map(|(kind, length)| Fragment {
            kind,
            payload: &self.frame[start + FRAGMENT_HEADER_BYTES..][..length],
        }))
    }

    /// Returns the kind and payload length of the fragment at `lsn`, if it is valid in `frame`.
    fn decode(&self, frame: &[u8], lsn: Lsn) -> Option<(FragmentKind, usize)> {
        let fragment = decode_fragment(self.epoch, lsn, frame.get((lsn % FRAME) as usize..)?)?;
        Some((fragment.kind, fragment.payload.len()))
    }

    /// Looks for a copy of the frame in which the fragment at `lsn` is valid, and decodes it.
    fn load_frame(&mut self, lsn: Lsn) -> Result<Option<(FragmentKind, usize)>> {
        let frame_lsn = lsn - lsn % FRAME;
        if let Some((file, capacity)) = &self.ring {
            read_at(&**file, WAL_HEADER_BYTES as u64 + frame_lsn % capacity, &mut self.frame)?;
            if let Some(found) = self.decode(&self.frame, lsn) {
                return Ok(Some(found));
            }
        }
        if self.window_frame(frame_lsn).is_empty() {
            self.load_window(frame_lsn, (2 * self.window.len()).min(super::WINDOW_BYTES))?;
        }
        if let Some(found) = self.decode(self.window_frame(frame_lsn), lsn) {
            let bytes = self.window_frame(frame_lsn).to_vec();
            self.frame[..bytes.len()].copy_from_slice(&bytes);
            return Ok(Some(found));
        }
        self.list_segments()?;
        self.load_window(frame_lsn, FRAME_BYTES)?;
        // The ring buffer may have lost any number of leading blocks, which the segment then has.
        for (index, block) in self.window.chunks(IO_ALIGN).enumerate() {
            self.frame[index * IO_ALIGN..][..block.len()].copy_from_slice(block);
            if let Some(found) = self.decode(&self.frame, lsn) {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }

    /// Returns as much of a frame as the window contains.
    fn window_frame(&self, frame_lsn: Lsn) -> &[u8] {
        let start = frame_lsn.checked_sub(self.window_lsn);
        let bytes = start.and_then(|start| self.window.get(start as usize..)).unwrap_or_default();
        &bytes[..bytes.len().min(FRAME_BYTES)]
    }

    /// Reads about `bytes` from the last known segment that starts at or below `frame_lsn`.
    fn load_window(&mut self, frame_lsn: Lsn, bytes: usize) -> Result<()> {
        self.window_lsn = frame_lsn;
        let earlier = self.segments.iter().filter(|(header, _)| header.base <= frame_lsn);
        let Some((header, file)) = earlier.max_by_key(|(header, _)| header.base) else {
            self.window.set_length(0);
            return Ok(());
        };
        self.window = AlignedBuffer::zeroed(bytes.max(1).next_multiple_of(FRAME_BYTES));
        let offset = WAL_HEADER_BYTES as u64 + (frame_lsn - header.base);
        let bytes_read = read_at(&**file, offset, &mut self.window)?;
        self.window.set_length(bytes_read);
        Ok(())
    }

    fn list_segments(&mut self) -> Result<()> {
        let (disk, directory) = (self.disk, self.directory);
        let names = disk.list(directory).context("list", directory)?;
        self.segments.clear();
        for name in names {
            // The writer may use direct I/O, with which the page cache is not coherent.
            if let Some(FileKind::Wal(slot)) = name::parse(&name)
                && let Some((file, block)) =
                    open_with_header(disk, &directory.join(name), OpenMode::READ_DIRECT)?
                && let Ok(header) = SegmentHeader::decode(slot, &block)
                && header.epoch == self.epoch
            {
                self.segments.push((header, file));
            }
        }
        Ok(())
    }
}

/// Opens a file and reads its header block. Returns `None` if the file does not exist.
fn open_with_header(
    disk: &dyn Disk,
    path: &Path,
    mode: OpenMode,
) -> Result<Option<(Arc<dyn File>, AlignedBuffer)>> {
    let file = match disk.open(path, mode) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        opened => opened.context("open", path)?,
    };
    let mut block = AlignedBuffer::zeroed(WAL_HEADER_BYTES);
    read_at(&*file, 0, &mut block)?;
    Ok(Some((file, block)))
}
