//! Continues a recovered WAL in its ring buffer file, on a disk that has no room for a new WAL.
//!
//! That file is already allocated, so appends need no space. They are never drained, and end when
//! they would overwrite the oldest byte that is in no segment. A sync syncs the file itself.
//!
//! The epoch stays the same, so fragments of a torn tail would still validate, and the new records
//! could lead up to one. Everything after the recovered end is therefore erased first.
//!
//! After a failed sync, the page cache can hold records that no later sync writes to the disk. New
//! records would follow a hole, so the recovered ones are written again.

use super::{FRAME, FragmentReader, FrameCopy, Recovered};
use crate::base::clock::Clock;
use crate::base::error::{IoContext, Result};
use crate::base::limits::IO_ALIGN;
use crate::base::sync::atomic::Ordering;
use crate::file::name;
use crate::file::wal::appender::Appender;
use crate::file::wal::ring::RingBuffer;
use crate::file::wal::{RING_BYTES_MAX, RING_BYTES_MIN, Wal, WalOptions, WalStart};
use crate::format::log::{
    DURABLE_LSN_OFFSET, FRAGMENT_HEADER_BYTES, FragmentKind, Lsn, RingHeader, WAL_HEADER_BYTES,
    frame_ceil, frame_remaining,
};
use crate::io::{Disk, File, OpenMode, write_full, write_zeros};
use std::io::ErrorKind;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

const WRITE: OpenMode = OpenMode { write: true, ..OpenMode::READ };

impl Wal {
    /// Opens the WAL at `start`, which was `recovered` and has been synced, for further appends.
    /// Returns `None` if it has no ring buffer file, or a segment or record is unreadable.
    ///
    /// # Errors
    /// Fails if a file cannot be read or written. The recovered records remain intact.
    pub(crate) fn resume(
        disk: &Arc<dyn Disk>,
        directory: &Path,
        start: WalStart,
        recovered: &Recovered,
        clock: Arc<dyn Clock>,
    ) -> Result<Option<Wal>> {
        let mut reader = FragmentReader::open(&**disk, directory, start.epoch, WRITE)?;
        let (path, end) = (directory.join(name::RING), recovered.chain_end);
        let file = match disk.open(&path, WRITE) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            file => file.context("open", &path)?,
        };
        // After a power loss, the file may still have the header of an earlier epoch.
        let size = file.size().context("stat", &path)?.saturating_sub(WAL_HEADER_BYTES as u64);
        let is_stale = reader.ring.is_empty();
        let capacity = if is_stale {
            size.min(RING_BYTES_MAX) / FRAME * FRAME
        } else {
            reader.ring.len() as u64
        };
        // A segment whose header cannot be read now may hold records that recovery has found.
        if capacity < RING_BYTES_MIN || reader.unreadable_path.is_some() {
            return Ok(None);
        }
        let Some(first_undrained) = reader.rewrite_chain(start.lsn..end, &*file)? else {
            return Ok(None);
        };
        reader.truncate_segments(&**disk, start.lsn, end)?;
        drop(reader);

        let bound = (first_undrained + capacity).max(end);
        let (from, to) = (end % capacity, end % capacity + (bound - end));
        for (from, to) in [(from, to.min(capacity)), (0, to.saturating_sub(capacity))] {
            let write = |offset, zeros: &[u8]| {
                file.write_at(WAL_HEADER_BYTES as u64 + offset, zeros, false)
            };
            write_zeros(from, to, write).context("write", &path)?;
        }
        file.sync_data().context("sync", &path)?;
        let header = RingHeader { epoch: start.epoch, capacity }.encode();
        let header = if is_stale { &header[..] } else { &header[..DURABLE_LSN_OFFSET] };
        write_full(&*file, 0, header, true).context("write", &path)?;

        let options = WalOptions { ring_bytes: capacity, ..WalOptions::for_write_buffer(0, clock) };
        let ring = || RingBuffer::with_mirror(Some(file), start.epoch, capacity as usize);
        // Recovery must find zeros after the last record, also if the end of a frame is skipped.
        let limit = bound - 2 * FRAGMENT_HEADER_BYTES as u64;
        let appender = Appender::with_limit(end, limit);
        let start = WalStart { lsn: end, ..start };
        let mut wal = Wal::with_ring(disk, directory, options, start, &[], appender, ring)?;
        wal.is_resumed = true;
        wal.drained.0.store(Lsn::MAX, Ordering::Relaxed);
        Ok(Some(wal))
    }

    /// Makes the records of a resumed WAL durable.
    pub(in crate::file::wal) fn sync_ring(&self) -> Result<()> {
        let mut appender = self.appender.lock();
        let _writer_guard = self.writer.lock();
        self.check_usable()?;
        // An append that has failed may have left bytes unwritten.
        self.write_unmapped(&mut appender)?;
        let file = self.ring.mirror().expect("a resumed WAL has a ring buffer file");
        file.sync_data().map_err(|error| self.poison_sync(file.path(), error))?;
        self.durable.store(self.appended_lsn(), Ordering::Release);
        self.syncs.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }
}

impl FragmentReader {
    /// Writes the fragments in `lsns` again, unless they are known to be durable. Returns the LSN
    /// of the first that is whole in no segment, or else the end. Returns `None` if one is missing.
    fn rewrite_chain(&mut self, lsns: Range<Lsn>, ring_file: &dyn File) -> Result<Option<Lsn>> {
        let (mut lsn, mut first_undrained) = (frame_ceil(lsns.start), lsns.end);
        while lsn < lsns.end {
            let Some(first) = self.find(lsn)? else { return Ok(None) };
            if !matches!(first.copy, FrameCopy::Segment) {
                first_undrained = first_undrained.min(lsn);
            }
            let (run_start, mut is_sealed) = (lsn, false);
            while lsn < lsns.end.min(first.frame + FRAME)
                && !is_sealed
                && let Some(fragment) = self.decode_from(first.copy, lsn)
            {
                lsn = first.frame + fragment.payload.end as u64;
                is_sealed = fragment.kind == FragmentKind::Seal;
            }
            if lsn > self.durable_lsn || !matches!(first.copy, FrameCopy::Segment) {
                self.rewrite_run(first.copy, run_start..lsn, ring_file)?;
            }
            if is_sealed || frame_remaining(lsn) < FRAGMENT_HEADER_BYTES {
                lsn = frame_ceil(lsn);
            }
        }
        Ok(Some(first_undrained))
    }

    /// Writes each block of `lsns`, which are valid in `copy` of the loaded frame, to the files
    /// that have the same bytes there.
    fn rewrite_run(&self, copy: FrameCopy, lsns: Range<Lsn>, ring_file: &dyn File) -> Result<()> {
        let (frame, mut lsn) = (lsns.start - lsns.start % FRAME, lsns.start);
        let segment = self.covering_segment(frame).map(|index| &self.segments[index]);
        let segment = segment.map(|it| (FrameCopy::Segment, &*it.file, frame - it.header.base));
        let ring_offset = frame.checked_rem(self.ring.len() as u64);
        let ring = ring_offset.map(|offset| (FrameCopy::Ring, ring_file, offset));
        while lsn < lsns.end {
            let end = (lsn + 1).next_multiple_of(IO_ALIGN as u64).min(lsns.end);
            let range = (lsn - frame) as usize..(end - frame) as usize;
            let bytes = &self.frame_bytes(copy, frame)[range.clone()];
            for (other, file, frame_offset) in segment.into_iter().chain(ring) {
                if self.frame_bytes(other, frame).get(range.clone()) == Some(bytes) {
                    let offset = WAL_HEADER_BYTES as u64 + frame_offset + (lsn - frame);
                    write_full(file, offset, bytes, false).context("write", file.path())?;
                }
            }
            lsn = end;
        }
        Ok(())
    }

    /// Durably removes the segment files that hold nothing of `start..end`, and the bytes after
    /// `end` from the others. Rewrites the headers of those, and syncs them.
    fn truncate_segments(&self, disk: &dyn Disk, start: Lsn, end: Lsn) -> Result<()> {
        for path in self.slots.iter().map(|slot| name::wal(&self.directory, *slot)) {
            let segment = self.segments.iter().find(|segment| segment.file.path() == path);
            match segment {
                Some(segment) if segment.header.base < end && start < segment.end() => {
                    let (file, header) = (&*segment.file, &segment.header);
                    let size = WAL_HEADER_BYTES as u64 + (end - header.base);
                    if file.size().context("read", &path)? > size {
                        file.set_size(size).context("truncate", &path)?;
                    }
                    write_full(file, 0, &header.encode(), false).context("write", &path)?;
                    file.sync_data().context("sync", &path)?;
                }
                _ => disk.remove(&path).context("remove", &path)?,
            }
        }
        disk.sync_directory(&self.directory).context("sync", &self.directory)
    }
}
