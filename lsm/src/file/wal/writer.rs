//! The write path of the WAL: drains the ring buffer to segment files and syncs them. Also creates,
//! preallocates, recycles and deletes those files.

use super::log::{FRAME_BYTES, Lsn};
use super::segment::{Segment, SegmentFile, SegmentSpan};
use super::{Wal, WalOptions};
use crate::base::error::{Error, IoContext, Result};
use crate::base::limits::IO_ALIGN;
use crate::base::planted::{Bug, planted};
use crate::base::sync::MutexGuard;
use crate::base::sync::atomic::Ordering;
use crate::file::name::{self, FileKind};
use crate::format::log::WAL_HEADER_BYTES;
use crate::io::{AlignedBuffer, Disk};
use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Maximum size of one write, which bounds how long a sync waits behind a drain. In an overwrite
/// benchmark, the worst put latency was 21 to 32 ms with 1 MiB and 26 to 88 ms with 256 KiB.
const CHUNK_BYTES: u64 = 1 << 20;
/// Bytes of zeros to keep preallocated ahead of the write position.
const PREALLOCATE_BYTES: u64 = 4 << 20;
/// Space is preallocated only while the mean sync is smaller than this. Zeros double the bytes that
/// a new segment costs, and save each sync only an update of the file's metadata.
const SMALL_SYNC_BYTES: u64 = 128 << 10;
/// Bytes of zeros written per acquisition of the writer lock. Takes about 0.5 ms.
const ZERO_FILL_BYTES: u64 = 1 << 20;

/// State of the write path, protected by the writer lock.
#[derive(Debug)]
pub(super) struct Writer {
    /// Segments that have a file, in LSN order. The last one is being written.
    segments: VecDeque<Segment>,
    /// Free segment files, ready for reuse.
    spares: Vec<SegmentFile>,
    next_slot: u64,
    /// A file was created since the last directory sync.
    directory_dirty: bool,
    /// Segments below this LSN can be freed once they are drained.
    release_before: Lsn,
    /// A moving average of the bytes that one sync makes durable.
    mean_sync_bytes: u64,
    buffer: AlignedBuffer,
}

impl Writer {
    pub(super) fn open(
        disk: &dyn Disk,
        directory: &Path,
        options: &WalOptions,
        reusable: &[u64],
    ) -> Result<Writer> {
        let names = disk.list(directory).context("list", directory)?;
        let slots = names.iter().filter_map(|text| match name::parse(text) {
            Some(FileKind::Wal(slot)) => Some(slot),
            _ => None,
        });
        let next_slot = slots.max().map_or(1, |slot| slot + 1);
        let (reused_slots, surplus) = reusable.split_at(reusable.len().min(options.spare_slots));
        let spares = reused_slots
            .iter()
            .map(|&slot| SegmentFile::reuse(disk, directory, slot, false))
            .collect::<Result<Vec<SegmentFile>>>()?;
        unlink(disk, surplus.iter().map(|&slot| name::wal(directory, slot)));
        Ok(Writer {
            segments: VecDeque::new(),
            spares,
            next_slot,
            directory_dirty: false,
            release_before: 0,
            mean_sync_bytes: 0,
            // A write is never larger than the ring buffer.
            buffer: AlignedBuffer::with_capacity(CHUNK_BYTES.min(options.ring_bytes) as usize),
        })
    }

    pub(super) fn file_bytes(&self) -> u64 {
        let files = self.segments.iter().map(|segment| &segment.segment_file).chain(&self.spares);
        files.map(|file| file.size).sum()
    }

    fn has_unsynced(&self) -> bool {
        self.segments.iter().any(|segment| segment.unsynced)
    }
}

/// Removes surplus segment files. Errors are ignored: a leftover file only wastes space until the
/// next open finds it and reuses or removes it.
fn unlink(disk: &dyn Disk, paths: impl Iterator<Item = PathBuf>) {
    for path in paths {
        let _best_effort = disk.remove(&path);
    }
}

impl Wal {
    /// Writes the ring buffer's complete blocks to the segments, and preallocates space for syncs.
    /// Any thread can call this. It is meant for a background thread, when
    /// [`needs_drain`](Wal::needs_drain) returns true.
    ///
    /// # Errors
    /// [`Error::NoSpace`], which loses nothing and can be retried, or the error that poisoned the
    /// WAL.
    pub fn drain(&self) -> Result<()> {
        let appended = self.appended_lsn();
        self.ring.populate_ahead(self.start.lsn..appended);
        let target = round_down_to_block(appended);
        while self.drained.0.load(Ordering::Acquire) < target {
            self.drain_chunk(target)?;
        }
        self.check_usable()?;
        self.release(0);
        self.needs_preallocation.store(false, Ordering::Relaxed);
        if self.sync_requested.load(Ordering::Relaxed) && self.may_preallocate(&self.writer.lock())
        {
            // Preallocation is only an optimization. The write that needs the space will report a
            // full disk.
            self.preallocate()
                .or_else(|error| if error.is_retry_safe() { Ok(()) } else { Err(error) })?;
        }
        Ok(())
    }

    /// Frees the segments that are entirely below `before`. Call it, from any thread, once the
    /// manifest has durably recorded that the WAL starts at `before`.
    ///
    /// Undrained segments are left for a later call. Freed files are recycled: a sync then does not
    /// grow the file, and a buffered write reuses its cached pages instead of allocating new ones.
    pub fn release(&self, before: Lsn) {
        let mut surplus = Vec::new();
        {
            let mut writer = self.writer.lock();
            let writer = &mut *writer;
            writer.release_before = writer.release_before.max(before);
            let drained = self.drained.0.load(Ordering::Relaxed);
            let oldest_ordinal = self.layout.release(writer.release_before.min(drained));
            while writer.segments.front().is_some_and(|segment| segment.ordinal < oldest_ordinal) {
                writer
                    .spares
                    .extend(writer.segments.pop_front().map(|segment| segment.segment_file));
            }
            let bytes_max = self.spare_bytes_max.load(Ordering::Relaxed);
            surplus.extend(writer.spares.extract_if(.., |spare| spare.size > bytes_max));
            let spare_count = if self.is_space_tight() { 0 } else { self.options.spare_slots };
            while writer.spares.len() > spare_count {
                surplus.extend(writer.spares.pop());
            }
            self.publish_file_bytes(writer);
        }
        unlink(&*self.disk, surplus.iter().map(|segment_file| segment_file.file.path().to_owned()));
    }

    /// Returns true if a released segment remains only because its last bytes are not drained.
    pub fn has_undrained_release(&self) -> bool {
        self.writer.lock().release_before > self.drained.0.load(Ordering::Relaxed)
    }

    /// Frees the recycled space that only a busy database needs: large spare segments, and the
    /// stale end of the newest segment. Errors are ignored, since they only waste space.
    pub fn free_unused_space(&self) {
        let kept_bytes = if self.is_space_tight() { 0 } else { PREALLOCATE_BYTES };
        let is_large = |spare: &mut SegmentFile| spare.size > 2 * kept_bytes;
        let mut writer = self.writer.lock();
        if self.check_usable().is_err() {
            return;
        }
        if let Some(segment) = writer.segments.back_mut() {
            // Nothing has been written beyond the block at the drained position.
            let size = self.preallocated_size(segment, kept_bytes.max(IO_ALIGN as u64));
            let file = &mut segment.segment_file;
            if file.size > size + kept_bytes && file.file.set_size(size).is_ok() {
                (file.size, segment.unsynced) = (size, true);
            }
        }
        let spares: Vec<_> = writer.spares.extract_if(.., is_large).collect();
        self.publish_file_bytes(&writer);
        drop(writer);
        unlink(&*self.disk, spares.iter().map(|spare| spare.file.path().to_owned()));
    }

    fn is_space_tight(&self) -> bool {
        self.is_space_tight.load(Ordering::Relaxed)
    }

    fn publish_file_bytes(&self, writer: &Writer) {
        self.segment_file_bytes.store(writer.file_bytes(), Ordering::Relaxed);
    }

    /// Drains one chunk, unless `drained` has already reached `target`.
    pub(super) fn drain_chunk(&self, target: Lsn) -> Result<()> {
        let mut writer = self.writer.lock();
        self.check_usable()?;
        let drained = self.drained.0.load(Ordering::Relaxed);
        if drained < target {
            let available = round_down_to_block(self.appended_lsn());
            let result = self.write_out(&mut writer, available.min(drained + CHUNK_BYTES), false);
            result.map_err(|error| self.handle_write_error(error))?;
        }
        // Unlock fairly, so that a long drain does not starve syncs or the appender.
        MutexGuard::unlock_fair(writer);
        Ok(())
    }

    /// Writes everything below `upto` to the segments, padding the last block with zeros, so that
    /// it survives a process crash without the ring buffer file.
    pub(super) fn write_through(&self, upto: Lsn) -> Result<()> {
        let mut writer = self.writer.lock();
        self.check_usable()?;
        self.write_out(&mut writer, upto, false).map_err(|error| self.handle_write_error(error))
    }

    /// Makes everything appended so far durable. Called only by the leader of a sync group.
    pub(super) fn make_durable(&self) -> Result<()> {
        if self.is_resumed {
            return self.sync_ring();
        }
        let mut writer = self.writer.lock();
        let writer = &mut *writer;
        self.check_usable()?;
        let target = self.appended_lsn();
        let sync_bytes = target.saturating_sub(self.durable.load(Ordering::Relaxed));
        if sync_bytes == 0 {
            return Ok(());
        }
        // The cap keeps a single large sync from outweighing many small ones.
        writer.mean_sync_bytes =
            (7 * writer.mean_sync_bytes + sync_bytes.min(4 * SMALL_SYNC_BYTES)) / 8;
        if planted(Bug::AcknowledgedBeforeWrite) {
            self.durable.store(target, Ordering::Release);
            return Ok(());
        }
        self.write_out(writer, target, true).map_err(|error| self.handle_write_error(error))?;
        for segment in writer.segments.iter_mut().filter(|segment| segment.unsynced) {
            let file = &segment.segment_file.file;
            if planted(Bug::WalSyncSkipped) {
                continue;
            }
            let mut sync_result = file.sync_data();
            if sync_result.is_err() && planted(Bug::FailedSyncRetried) {
                sync_result = file.sync_data();
            }
            sync_result.map_err(|error| self.poison_sync(file.path(), error))?;
            segment.unsynced = false;
        }
        if writer.directory_dirty && !planted(Bug::WalDirectorySyncSkipped) {
            let result = self.disk.sync_directory(&self.directory);
            result.map_err(|error| self.poison_sync(&self.directory, error))?;
            writer.directory_dirty = false;
        }
        self.durable.store(target, Ordering::Release);
        // SAFETY: we hold the writer lock.
        unsafe { self.ring.store_durable_lsn(target) };
        self.syncs.fetch_add(1, Ordering::Relaxed);
        if writer.segments.back().is_some_and(|segment| !segment.segment_file.direct)
            && let Some(Segment { ordinal, base, segment_file, unsynced }) =
                writer.segments.pop_back()
        {
            // The segment has no dirty pages now, so it can switch to direct I/O.
            let segment_file = self.reopen_with_mode(segment_file, true);
            writer.segments.push_back(Segment { ordinal, base, segment_file, unsynced });
        }
        if self.should_preallocate(writer) {
            self.needs_preallocation.store(true, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Writes `[drained, upto)` to the segments and advances `drained` to the last block boundary.
    /// If `durable` is set and nothing else is unsynced, the final chunk is written synchronously.
    /// Any other write marks its segment unsynced.
    ///
    /// A partial last block is padded with zeros and rewritten next time. The rewrite has the same
    /// leading bytes, so a torn write cannot harm acknowledged data.
    fn write_out(&self, writer: &mut Writer, upto: Lsn, durable: bool) -> Result<()> {
        loop {
            let from = self.drained.0.load(Ordering::Relaxed);
            if from >= upto {
                return Ok(());
            }
            self.check_writeback_errors(writer)?;
            let span = self.layout.find(from).expect("undrained segments are never released");
            self.assign_file(writer, span)?;
            let end = upto.min(span.end).min(from + CHUNK_BYTES);
            let length = (end - from) as usize;
            let sync_write = durable && end == upto && !writer.has_unsynced();
            let segment = writer.segments.back_mut().expect("the span was just assigned a file");
            // Direct I/O would pin the pages of the mapping, so it always writes a copy.
            let needs_copy = segment.segment_file.direct || !length.is_multiple_of(IO_ALIGN);
            // SAFETY: `upto <= appended`, and `drained` advances only under the writer lock, which
            // we hold, after the write.
            let blocks = unsafe {
                match (!needs_copy).then(|| self.ring.contiguous(from, length)).flatten() {
                    Some(blocks) => blocks,
                    None => {
                        writer.buffer.set_length(length.next_multiple_of(IO_ALIGN));
                        self.ring.copy_out(from, &mut writer.buffer[..length]);
                        writer.buffer[length..].fill(0);
                        &writer.buffer[..]
                    }
                }
            };
            let offset = segment.offset(from);
            segment.unsynced |= !sync_write;
            if planted(Bug::DrainedBeforeWritten) {
                self.drained.0.store(round_down_to_block(end), Ordering::Release);
            }
            let write_durably = sync_write && !planted(Bug::WalWriteNotDurable);
            segment.segment_file.write(offset, blocks, write_durably)?;
            self.publish_file_bytes(writer);
            self.drained.0.store(round_down_to_block(end), Ordering::Release);
            if end == upto {
                return Ok(());
            }
        }
    }

    /// Checks unsynced buffered segments for writeback errors. Must run before the next write,
    /// which could otherwise receive the error instead.
    fn check_writeback_errors(&self, writer: &Writer) -> Result<()> {
        let unsynced_segments = writer.segments.iter().filter(|segment| segment.unsynced);
        for file in unsynced_segments
            .map(|segment| &segment.segment_file.file)
            .filter(|file| !file.direct())
        {
            file.check_writeback().map_err(|error| self.poison_sync(file.path(), error))?;
        }
        Ok(())
    }

    /// Ensures that `span` has a file, reusing a spare or creating a new one.
    fn assign_file(&self, writer: &mut Writer, span: SegmentSpan) -> Result<()> {
        if writer.segments.back().is_some_and(|segment| segment.ordinal == span.ordinal) {
            return Ok(());
        }
        let direct = self.sync_requested.load(Ordering::Relaxed);
        let segment_file = match writer.spares.pop() {
            Some(segment_file) => self.reopen_with_mode(segment_file, direct),
            None => {
                writer.directory_dirty = true;
                SegmentFile::create(&*self.disk, &self.directory, &mut writer.next_slot, direct)?
            }
        };
        let (epoch, capacity) = (self.start.epoch, self.options.segment_bytes);
        match Segment::begin(span, segment_file, epoch, capacity, &mut writer.buffer) {
            Ok(segment) => {
                writer.segments.push_back(segment);
                Ok(())
            }
            Err((segment_file, error)) => {
                writer.spares.push(segment_file);
                Err(error)
            }
        }
    }

    /// Reopens the file for direct or buffered I/O. If that fails, keeps the current mode, since
    /// both are correct.
    fn reopen_with_mode(&self, segment_file: SegmentFile, direct: bool) -> SegmentFile {
        if segment_file.direct == direct {
            return segment_file;
        }
        SegmentFile::reuse(&*self.disk, &self.directory, segment_file.number, direct)
            .unwrap_or(segment_file)
    }

    /// Frees preallocated space at close: deletes the spares, and truncates each segment after its
    /// last used block. Errors are ignored, since they only waste space.
    pub(super) fn free_preallocated_space(&self) {
        let mut writer = self.writer.lock();
        let mut end = self.appended_lsn();
        for segment in writer.segments.iter_mut().rev() {
            let used_bytes = segment.offset(end).next_multiple_of(IO_ALIGN as u64);
            if segment.segment_file.size > used_bytes
                && segment.segment_file.file.set_size(used_bytes).is_ok()
            {
                segment.segment_file.size = used_bytes;
            }
            end = segment.base;
        }
        let spares = std::mem::take(&mut writer.spares);
        drop(writer);
        unlink(&*self.disk, spares.iter().map(|spare| spare.file.path().to_owned()));
    }

    /// Returns the file size at which the newest segment has `ahead` bytes preallocated, capped at
    /// the segment's capacity.
    fn preallocated_size(&self, segment: &Segment, ahead: u64) -> u64 {
        let used_bytes = self.drained.0.load(Ordering::Relaxed).saturating_sub(segment.base);
        WAL_HEADER_BYTES as u64 + self.options.segment_bytes.min(used_bytes + ahead)
    }

    fn needs_spare(&self, writer: &Writer) -> bool {
        let half = self.options.segment_bytes / 2;
        let drained = self.drained.0.load(Ordering::Relaxed);
        writer.spares.is_empty()
            && writer.segments.back().is_some_and(|segment| drained - segment.base > half)
    }

    fn may_preallocate(&self, writer: &Writer) -> bool {
        !self.is_space_tight() && writer.mean_sync_bytes < SMALL_SYNC_BYTES
    }

    fn should_preallocate(&self, writer: &Writer) -> bool {
        // Preallocate again once half of the preallocated space is used.
        let is_low = |segment: &Segment| {
            segment.segment_file.size < self.preallocated_size(segment, PREALLOCATE_BYTES / 2)
        };
        self.may_preallocate(writer)
            && (writer.segments.back().is_some_and(is_low) || self.needs_spare(writer))
    }

    /// Writes zeros ahead of the write position in the newest segment, and prepares a spare once
    /// that segment is half full.
    fn preallocate(&self) -> Result<()> {
        let zeros = AlignedBuffer::zeroed(ZERO_FILL_BYTES as usize);
        let steps_max = PREALLOCATE_BYTES / ZERO_FILL_BYTES;
        for _ in 0..steps_max {
            let mut writer = self.writer.lock();
            self.check_usable()?;
            let Some(segment) = writer.segments.back_mut() else { break };
            // The zeros cannot overwrite WAL data: they extend the file, and we hold the writer
            // lock.
            let size = self.preallocated_size(segment, PREALLOCATE_BYTES);
            segment.unsynced |= segment.segment_file.size < size;
            let is_preallocated = segment
                .segment_file
                .extend_with_zeros(size, &zeros)
                .map_err(|error| self.handle_write_error(error))?;
            MutexGuard::unlock_fair(writer);
            if is_preallocated {
                break;
            }
        }
        let spare = {
            let mut writer = self.writer.lock();
            if !self.needs_spare(&writer) {
                return Ok(());
            }
            writer.directory_dirty = true;
            let spare =
                SegmentFile::create(&*self.disk, &self.directory, &mut writer.next_slot, true);
            spare.map_err(|error| self.handle_write_error(error))?
        };
        let spare = self.fill_spare(spare, &zeros)?;
        self.writer.lock().spares.push(spare);
        Ok(())
    }

    /// Zero-fills the start of a new spare and syncs it. No other thread can see the file yet. A
    /// full disk leaves a shorter spare, which is still usable.
    fn fill_spare(&self, mut spare: SegmentFile, zeros: &AlignedBuffer) -> Result<SegmentFile> {
        let size = WAL_HEADER_BYTES as u64 + self.options.segment_bytes.min(PREALLOCATE_BYTES);
        loop {
            match spare.extend_with_zeros(size, zeros) {
                Ok(false) => {}
                Ok(true) => break,
                Err(error) if error.is_retry_safe() => break,
                Err(error) => return Err(self.poison(error)),
            }
        }
        let sync_result = spare.file.sync_data();
        sync_result.map_err(|error| self.poison_sync(spare.file.path(), error))?;
        Ok(spare)
    }

    /// Poisons the WAL after a failed sync. Always uses `Error::Io`, because a sync is never
    /// retryable, even on a full disk.
    pub(super) fn poison_sync(&self, path: &Path, error: io::Error) -> Error {
        let source = Arc::new(error);
        self.poison(Error::Io { operation: "sync", path: path.to_owned(), source })
    }
}

const _: () = assert!(CHUNK_BYTES.is_multiple_of(FRAME_BYTES as u64));

fn round_down_to_block(lsn: Lsn) -> Lsn {
    lsn - lsn % IO_ALIGN as u64
}
