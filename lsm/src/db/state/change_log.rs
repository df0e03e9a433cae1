//! The change log: retains recent commits, in order, for change feeds.
//!
//! ```text
//! commit ──> buffer of the active generation ──freeze──> frozen buffer ──flush──> change file
//! ```
//!
//! The WAL cannot serve this purpose: its segments are overwritten as soon as their commits are in
//! tables, and its newest bytes are only in the ring buffer. Each generation (the memtables that
//! are flushed together) therefore keeps a second copy of its commits in a memory buffer, and the
//! flush writes that buffer to a change file. The file is durable before the manifest releases the
//! WAL, so WAL replay can restore a buffer that was lost in a crash.
//!
//! Invariants:
//! 1. Together, the files and buffers contain every commit from some sequence number onwards.
//!    Sequence numbers whose commits were lost in a crash are marked as lost. Any other gap is
//!    reported to the feed that reaches it.
//! 2. Retention is limited by total size and by [`FILES_MAX`]. A slow consumer does not extend it.
//! 3. A change file is *live* if it starts at or below the change log position in the manifest. Any
//!    other file was written by an interrupted flush.

use crate::base::disk_blocks::allocated_bytes;
use crate::base::error::{Error, Result};
use crate::base::key::SequenceNumber;
use crate::base::sync::atomic::{AtomicU64, Ordering};
use crate::base::sync::{Condvar, Mutex};
use crate::file::{change_file, name};
use crate::format::change::{FrameHeader, FrameKind};
use crate::io::Disk;
use crate::job::output::remove_files;
use std::collections::{BTreeMap, VecDeque};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// Maximum number of change files to retain. Each open reads both ends of every file and adds one
/// file.
const FILES_MAX: usize = 4096;

/// The commits of one generation, buffered until it is flushed.
#[derive(Debug, Default)]
pub(crate) struct ChangeBuffer {
    /// The number of the generation.
    generation: u64,
    frames: Vec<(FrameHeader, PayloadRange)>,
    bytes: Vec<u8>,
}

#[derive(Clone, Copy, Debug)]
struct PayloadRange {
    start: usize,
    end: usize,
}

impl ChangeBuffer {
    fn for_generation(generation: u64) -> ChangeBuffer {
        ChangeBuffer { generation, ..ChangeBuffer::default() }
    }

    pub(crate) fn push(&mut self, kind: FrameKind, sequence: u64, count: u32, parts: &[&[u8]]) {
        let start = self.bytes.len();
        parts.iter().for_each(|part| self.bytes.extend_from_slice(part));
        let end = self.bytes.len();
        let header = FrameHeader { kind, sequence, count, length: (end - start) as u32 };
        self.frames.push((header, PayloadRange { start, end }));
    }

    /// Marks a sequence number as void: it was consumed, but not by a commit.
    pub(crate) fn push_void(&mut self, sequence: SequenceNumber) {
        self.push(FrameKind::Void, sequence, 1, &[]);
    }

    /// Marks the sequence numbers `first..=last` as lost in a crash.
    pub(crate) fn push_lost(&mut self, first: SequenceNumber, last: SequenceNumber) {
        let mut next = first;
        while next <= last {
            let count = (last - next + 1).min(u64::from(u32::MAX)) as u32;
            self.push(FrameKind::Lost, next, count, &[]);
            next += u64::from(count);
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.frames.is_empty()
    }

    pub(crate) fn first_sequence(&self) -> Option<SequenceNumber> {
        self.frames.first().map(|(header, _)| header.sequence)
    }

    pub(crate) fn last_sequence(&self) -> Option<SequenceNumber> {
        self.frames.last().map(|(header, _)| header.last_sequence())
    }

    /// Returns the sequence numbers that are marked as void.
    fn void_sequences(&self) -> Vec<SequenceNumber> {
        let frames = self.frames.iter();
        let void_sequences = frames.filter(|(header, _)| header.kind == FrameKind::Void);
        void_sequences.map(|(header, _)| header.sequence).collect()
    }

    fn frame(&self, index: usize) -> Option<(FrameHeader, &[u8])> {
        let (header, range) = self.frames.get(index)?;
        Some((*header, &self.bytes[range.start..range.end]))
    }

    /// Writes the buffer to a change file and returns the file's size.
    pub(crate) fn write_file(&self, disk: &Arc<dyn Disk>, directory: &Path) -> Result<u64> {
        let frames = self.frames.iter();
        let frames = frames.map(|(header, range)| (*header, &self.bytes[range.start..range.end]));
        change_file::write(disk, directory, frames)
    }
}

/// The last sequence number and the size of a live change file.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ChangeFileInfo {
    pub(crate) last_sequence: SequenceNumber,
    pub(crate) bytes: u64,
}

#[derive(Debug, Default)]
struct State {
    /// The live files, keyed by their first sequence number.
    files: BTreeMap<SequenceNumber, ChangeFileInfo>,
    /// The buffers, oldest first. The last one belongs to the active generation.
    buffers: VecDeque<Arc<ChangeBuffer>>,
}

/// The recent commits of a database, held in change files and in per-generation buffers.
#[derive(Debug)]
pub(crate) struct ChangeLog {
    disk: Arc<dyn Disk>,
    directory: PathBuf,
    bytes_max: u64,
    state: Mutex<State>,
    commit_published: Condvar,
    waiter_count: AtomicU64,
}

/// The result of looking up a sequence number in the change log.
pub(crate) enum ChangeLookup {
    /// The change was in a buffer. Holds its header and payload.
    Change(FrameHeader, Vec<u8>),
    /// The change may be in one of these files, identified by their first sequence numbers.
    ChangeFiles(Vec<SequenceNumber>),
}

impl ChangeLog {
    /// Creates the change log from the live `files`. `generation` is the number of the active
    /// generation.
    pub(crate) fn new(
        disk: Arc<dyn Disk>,
        directory: &Path,
        bytes_max: u64,
        files: BTreeMap<SequenceNumber, ChangeFileInfo>,
        generation: u64,
    ) -> ChangeLog {
        let buffers = VecDeque::from([Arc::new(ChangeBuffer::for_generation(generation))]);
        let state = Mutex::new(State { files, buffers });
        let (commit_published, waiter_count) = (Condvar::default(), AtomicU64::new(0));
        let directory = directory.to_owned();
        let log = ChangeLog { disk, directory, bytes_max, state, commit_published, waiter_count };
        log.enforce_retention();
        log
    }

    /// Appends a commit. Must be called under the commit lock, before the commit becomes visible.
    pub(crate) fn append(&self, sequence: SequenceNumber, count: u32, parts: &[&[u8]]) {
        let mut state = self.state.lock();
        // The active generation's buffer is never shared, so `Arc::get_mut` succeeds.
        if let Some(active_buffer) = state.buffers.back_mut().and_then(Arc::get_mut) {
            active_buffer.push(FrameKind::Batch, sequence, count, parts);
        }
    }

    /// Marks a sequence number as void. Must be called under the commit lock.
    pub(crate) fn append_void(&self, sequence: SequenceNumber) {
        let mut state = self.state.lock();
        if let Some(active_buffer) = state.buffers.back_mut().and_then(Arc::get_mut) {
            active_buffer.push_void(sequence);
        }
    }

    /// Wakes the feeds that wait for a commit. Call it after the commit has become visible.
    #[inline]
    pub(crate) fn notify_waiters(&self) {
        if self.waiter_count.load(Ordering::SeqCst) > 0 {
            let _guard = self.state.lock();
            self.commit_published.notify_all();
        }
    }

    /// Starts a buffer for the new active generation. The previous buffer is kept until its
    /// generation is flushed.
    pub(crate) fn freeze(&self, next_generation: u64) {
        self.state
            .lock()
            .buffers
            .push_back(Arc::new(ChangeBuffer::for_generation(next_generation)));
    }

    /// Reassigns the active buffer to `next_generation`, which replaces an empty generation that is
    /// never flushed.
    pub(crate) fn reassign_active_buffer(&self, next_generation: u64) {
        if let Some(active_buffer) = self.state.lock().buffers.back_mut().and_then(Arc::get_mut) {
            active_buffer.generation = next_generation;
        }
    }

    /// Writes the buffer of a generation to a change file. Must be called before the edit that
    /// releases that generation's part of the WAL. Returns the file's first sequence number and its
    /// metadata, or `None` if the buffer is empty.
    pub(crate) fn write_file(
        &self,
        generation: u64,
    ) -> Result<Option<(SequenceNumber, ChangeFileInfo)>> {
        // Leave the buffer in the list, so that feeds can still read it during the write.
        let frozen_buffer = {
            let state = self.state.lock();
            state.buffers.iter().find(|buffer| buffer.generation == generation).map(Arc::clone)
        };
        let Some(frozen_buffer) = frozen_buffer.filter(|buffer| !buffer.is_empty()) else {
            return Ok(None);
        };
        let (Some(first), Some(last_sequence)) =
            (frozen_buffer.first_sequence(), frozen_buffer.last_sequence())
        else {
            return Ok(None);
        };
        let bytes = frozen_buffer.write_file(&self.disk, &self.directory)?;
        Ok(Some((first, ChangeFileInfo { last_sequence, bytes })))
    }

    /// Replaces the buffer of a generation with its file, once the flush's edit is durable.
    pub(crate) fn finish_flush(
        &self,
        generation: u64,
        file: Option<(SequenceNumber, ChangeFileInfo)>,
    ) {
        {
            let mut state = self.state.lock();
            state.files.extend(file);
            state.buffers.retain(|buffer| buffer.generation != generation);
        }
        self.enforce_retention();
    }

    /// Writes a separate change file for a sequence number that has no WAL record, such as that of
    /// an ingest or an expiry. Must be called before the edit that consumes the number, while the
    /// active generation holds no commits.
    pub(crate) fn write_standalone(
        &self,
        kind: FrameKind,
        sequence: SequenceNumber,
        payload: &[u8],
    ) -> Result<(SequenceNumber, ChangeFileInfo)> {
        let mut buffer = ChangeBuffer::default();
        // Include the pending void markers. Once this file is live, earlier sequence numbers are
        // never written to a file.
        let void_sequences = self
            .state
            .lock()
            .buffers
            .back()
            .map_or(Vec::new(), |active_buffer| active_buffer.void_sequences());
        void_sequences.into_iter().for_each(|void| buffer.push_void(void));
        buffer.push(kind, sequence, 1, &[payload]);
        let first = buffer.first_sequence().unwrap_or(sequence);
        let bytes = buffer.write_file(&self.disk, &self.directory)?;
        Ok((first, ChangeFileInfo { last_sequence: sequence, bytes }))
    }

    /// Adds a file from `write_standalone` to the live files, once its edit is durable.
    pub(crate) fn finish_standalone(&self, file: (SequenceNumber, ChangeFileInfo)) {
        {
            let mut state = self.state.lock();
            // `file` is (first sequence number, metadata).
            state.files.insert(file.0, file.1);
            if let Some(active_buffer) = state.buffers.back_mut().and_then(Arc::get_mut) {
                active_buffer.frames.retain(|(header, _)| header.kind != FrameKind::Void);
            }
        }
        self.enforce_retention();
    }

    /// Deletes the oldest files until the size and count limits are met.
    fn enforce_retention(&self) {
        self.enforce_retention_in_blocks(1);
    }

    /// Like `enforce_retention`, with the size of each file rounded up to `block_bytes`.
    pub(crate) fn enforce_retention_in_blocks(&self, block_bytes: u64) {
        let size = |info: &ChangeFileInfo| info.bytes.next_multiple_of(block_bytes);
        let mut expired_paths = Vec::new();
        {
            let mut state = self.state.lock();
            let mut bytes: u64 = state.files.values().map(size).sum();
            while (bytes > self.bytes_max || state.files.len() > FILES_MAX)
                && let Some((first, info)) = state.files.pop_first()
            {
                bytes -= size(&info);
                expired_paths.push(name::changes(&self.directory, first));
            }
        }
        // A file that cannot be removed is harmless, because a feed starts reading at the sequence
        // number that it requests.
        remove_files(&*self.disk, &expired_paths);
    }

    /// Wakes all waiting feeds, because the database is closing.
    pub(crate) fn close(&self) {
        let _guard = self.state.lock();
        self.commit_published.notify_all();
    }

    /// Returns the disk space of the retained files.
    pub(crate) fn disk_bytes(&self) -> u64 {
        self.state.lock().files.values().map(|info| allocated_bytes(info.bytes)).sum()
    }

    /// Returns the total size of the retained files.
    pub(crate) fn file_bytes(&self) -> u64 {
        self.state.lock().files.values().map(|info| info.bytes).sum()
    }

    /// Replaces the set of live files after a deferred recovery. They contain every commit, and
    /// `generation` is the number of the new active generation.
    pub(crate) fn reset(&self, files: BTreeMap<SequenceNumber, ChangeFileInfo>, generation: u64) {
        let buffers = VecDeque::from([Arc::new(ChangeBuffer::for_generation(generation))]);
        *self.state.lock() = State { files, buffers };
        self.enforce_retention();
    }

    /// Looks up the change that contains `sequence`.
    pub(crate) fn find(&self, sequence: SequenceNumber) -> ChangeLookup {
        let state = self.state.lock();
        for buffer in &state.buffers {
            let index =
                buffer.frames.partition_point(|(header, _)| header.last_sequence() < sequence);
            if let Some((header, payload)) = buffer.frame(index)
                && header.sequence <= sequence
            {
                return ChangeLookup::Change(header, payload.to_vec());
            }
        }
        let earlier_files = state.files.range(..=sequence).rev();
        let containing_files = earlier_files.filter(|(_, info)| info.last_sequence >= sequence);
        ChangeLookup::ChangeFiles(containing_files.map(|(first, _)| *first).collect())
    }

    /// Returns the first sequence number after `sequence` that starts a buffered change or a file.
    /// Does not read any file.
    pub(crate) fn first_after(&self, sequence: SequenceNumber) -> Option<SequenceNumber> {
        let state = self.state.lock();
        let next_in_buffers = state.buffers.iter().filter_map(|buffer| {
            let index = buffer.frames.partition_point(|(header, _)| header.sequence <= sequence);
            buffer.frame(index).map(|(header, _)| header.sequence)
        });
        let next_in_files = state.files.range(sequence + 1..).next().map(|(first, _)| *first);
        next_in_buffers.chain(next_in_files).min()
    }

    /// Waits for a commit, for at most `timeout`. Returns immediately if `is_idle` returns false.
    pub(crate) fn wait(&self, timeout: Duration, is_idle: impl Fn() -> bool) {
        self.waiter_count.fetch_add(1, Ordering::SeqCst);
        {
            let mut state = self.state.lock();
            if is_idle() {
                self.commit_published.wait_for(&mut state, timeout);
            }
        }
        self.waiter_count.fetch_sub(1, Ordering::SeqCst);
    }
}

/// The result of scanning the change files in a directory.
#[derive(Debug, Default)]
pub(crate) struct ChangeFiles {
    /// The live files, keyed by their first sequence number.
    pub(crate) live: BTreeMap<SequenceNumber, ChangeFileInfo>,
    /// The first sequence numbers of the files that would be live but are corrupt.
    pub(crate) corrupt: Vec<SequenceNumber>,
}

/// Reads both ends of each change file that starts at or below `live_through`. Skips files that
/// cannot be read.
///
/// # Errors
/// Returns [`Error::NewerFormat`] if a newer release wrote one of the files.
pub(crate) fn scan_change_files(
    disk: &Arc<dyn Disk>,
    directory: &Path,
    first_sequences: &[SequenceNumber],
    live_through: SequenceNumber,
) -> Result<ChangeFiles> {
    let mut files = ChangeFiles::default();
    for &first in first_sequences.iter().filter(|first| **first <= live_through) {
        match change_file::ChangeReader::open(disk, directory, first) {
            Ok(reader) => {
                let info = ChangeFileInfo {
                    last_sequence: reader.last_sequence(),
                    bytes: reader.file_bytes(),
                };
                files.live.insert(first, info);
            }
            // This does not affect the database's data. A feed that requests the file's changes
            // gets an error.
            Err(Error::Corruption { .. }) => files.corrupt.push(first),
            Err(Error::Io { .. }) => {}
            Err(other) => return Err(other),
        }
    }
    Ok(files)
}
