//! WAL replay: inserts the WAL's records into memtables and flushes full memtables to tables. If
//! the change log is enabled, also writes the replayed commits to change files.
//!
//! Replay does not modify existing tables or the manifest. The files that it creates are orphans
//! until the manifest that lists them becomes current (see `open::startup`).
//!
//! `planted(..)` enables a deliberate bug for mutation testing. It is false in normal builds.

use crate::base::error::{Error, Result};
use crate::base::key::{KeyspaceId, SequenceNumber};
use crate::base::keyspace_map::KeyspaceMap;
use crate::base::planted::{Bug, planted};
use crate::base::range_tombstones::RangeTombstones;
use crate::db::install::{apply_batch, batch_cost};
use crate::db::recovery::orphaned_files::list_change_files;
use crate::db::state::{ChangeBuffer, scan_change_files};
use crate::file::name;
use crate::file::wal::RecordOrder;
use crate::format::batch::{BatchReader, BatchSummary};
use crate::format::change::FrameKind;
use crate::format::edit::VersionEdit;
use crate::io::Disk;
use crate::job::flush::{FlushResult, flush, flush_options, operator_without_ttl};
use crate::job::output::{JobContext, remove_files};
use crate::mem::arena::ArenaPool;
use crate::mem::generation::Generation;
use crate::mem::memtable::Memtable;
use crate::version::keyspace::KeyspaceState;
use crate::version::set::VersionSet;
use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The number of sequence numbers that each open skips, once a database has had a change log. It
/// exceeds the number of commits that the memtables can hold, which is the most that a crash can
/// lose. It is small enough to allow more than 100 million opens.
pub(super) const SEQUENCE_SKIP: u64 = 1 << 28;

/// What a database whose recovery was deferred knows before the replay.
#[derive(Debug, Default)]
pub(crate) struct DeferredState {
    pub(super) snapshots: Vec<SequenceNumber>,
    /// The range tombstones at the end of the WAL. The entries that they delete need no space.
    pub(super) range_tombstones: Vec<(KeyspaceId, RangeTombstones)>,
}

/// The state of one WAL replay.
pub(super) struct Replay<'a> {
    jobs: &'a JobContext,
    arenas: &'a Arc<ArenaPool>,
    memtable_bytes: usize,
    keyspaces: KeyspaceMap<KeyspaceState>,
    /// The largest id that any keyspace has had, including dropped ones.
    last_keyspace_id: KeyspaceId,
    generation: Option<Generation>,
    /// If set, full generations (sets of memtables) are kept in memory, up to this many bytes,
    /// instead of being flushed.
    pub(super) in_memory_bytes_max: Option<u64>,
    in_memory_generations: Vec<Arc<Generation>>,
    /// The replayed commits that are not in a change file yet. `None` if the change log is
    /// disabled.
    pub(super) change_buffer: Option<ChangeBuffer>,
    /// The sequence number up to which the change log is complete, or `None` if that is unknown.
    pub(super) logged_through: Option<SequenceNumber>,
    /// True once a gap of lost commits has been recorded in `change_buffer`.
    has_gaps: bool,
    /// Change files that start at or below this sequence number are live.
    live_through: SequenceNumber,
    /// The number of sequence numbers to skip after the last replayed commit.
    pub(super) sequence_skip: u64,
    /// The live snapshots, which only a deferred recovery has.
    snapshots: Vec<SequenceNumber>,
    /// The size limit of the change log, and the files of this replay with their sizes.
    pub(super) change_bytes_max: u64,
    change_files: VecDeque<(SequenceNumber, u64)>,
    edit: VersionEdit,
    pub(super) last_sequence: SequenceNumber,
    order: RecordOrder,
    pub(super) replayed_records: u64,
}

impl<'a> Replay<'a> {
    pub(super) fn new(
        jobs: &'a JobContext,
        arenas: &'a Arc<ArenaPool>,
        memtable_bytes: usize,
        versions: &VersionSet,
    ) -> Replay<'a> {
        let keyspaces = versions.keyspaces().clone();
        let edit = VersionEdit::default();
        Replay {
            jobs,
            arenas,
            memtable_bytes,
            keyspaces,
            last_keyspace_id: versions.last_keyspace_id(),
            generation: None,
            in_memory_bytes_max: None,
            in_memory_generations: Vec::new(),
            change_buffer: None,
            logged_through: None,
            has_gaps: false,
            live_through: versions.change_log_sequence(),
            sequence_skip: 0,
            snapshots: Vec::new(),
            change_bytes_max: u64::MAX,
            change_files: VecDeque::new(),
            edit,
            last_sequence: 0,
            order: RecordOrder::default(),
            replayed_records: 0,
        }
    }

    pub(super) fn continue_from(&mut self, deferred: &DeferredState) {
        self.snapshots.clone_from(&deferred.snapshots);
        for (id, tombstones) in &deferred.range_tombstones {
            if let Some(keyspace) = self.keyspaces.get_mut(*id) {
                keyspace.version =
                    Arc::new(keyspace.version.with_range_tombstones(tombstones.clone()));
            }
        }
    }

    pub(super) fn apply(
        &mut self,
        sequence: SequenceNumber,
        count: u32,
        batch: &[u8],
    ) -> Result<()> {
        let directory = &self.jobs.directory;
        validate_record(&mut self.order, self.last_keyspace_id, directory, sequence, count, batch)?;
        if self.replayed_records == 0
            && self.change_buffer.is_some()
            && sequence <= self.live_through
        {
            self.remove_suspect_change_files(sequence)?;
        }
        let count =
            if planted(Bug::BatchTruncatedInReplay) && count > 1 { count - 1 } else { count };
        let cost = batch_cost(&BatchSummary::read(batch, count));
        if self.generation.as_ref().is_some_and(|generation| !generation.has_room(cost)) {
            self.flush()?;
        }
        let generation = match &self.generation {
            Some(generation) => generation,
            None => {
                let arena = self
                    .arenas
                    .take(self.memtable_bytes.max(cost + Memtable::insert_cost(0, 0)))?;
                let number = self.in_memory_generations.len() as u64 + 1;
                self.generation.insert(Generation::new(number, arena, self.keyspaces.ids()))
            }
        };
        apply_batch(generation, batch, count, sequence);
        self.record_gap(sequence);
        let last_sequence = sequence + u64::from(count) - 1;
        if let Some(change_buffer) = &mut self.change_buffer {
            change_buffer.push(FrameKind::Batch, sequence, count, &[batch]);
            // This stays `None` if the earlier history is unknown, because a gap then cannot be
            // attributed to a crash.
            self.logged_through =
                self.logged_through.map(|logged_through| logged_through.max(last_sequence));
        }
        self.last_sequence = self.last_sequence.max(sequence + u64::from(count) - 1);
        self.replayed_records += 1;
        Ok(())
    }

    /// Removes the live change files that extend to `first_sequence` or beyond, which is the first
    /// sequence number in the WAL.
    ///
    /// A completed flush would have moved the start of the WAL past its commits. Such a file
    /// therefore comes from an interrupted flush, and may contain commits that are in neither a
    /// table nor the WAL.
    fn remove_suspect_change_files(&mut self, first_sequence: SequenceNumber) -> Result<()> {
        let (disk, directory) = (&self.jobs.disk, &self.jobs.directory);
        let first_sequences = list_change_files(disk, directory)?;
        let files = scan_change_files(disk, directory, &first_sequences, self.live_through)?;
        let suspect_files =
            files.live.iter().filter(|(_, info)| info.last_sequence >= first_sequence);
        let paths: Vec<PathBuf> = suspect_files
            .map(|(first_sequence, _)| name::changes(directory, *first_sequence))
            .collect();
        remove_files(&**disk, &paths);
        self.logged_through = None;
        Ok(())
    }

    fn flush(&mut self) -> Result<()> {
        let generation = self.generation.take();
        // Keep the commits after a gap in the same change file as the gap's marker, so that a
        // change feed can see that they follow a gap.
        if !self.has_gaps {
            self.write_changes()?;
        }
        let Some(generation) = generation else { return Ok(()) };
        if let Some(bytes_max) = self.in_memory_bytes_max {
            self.in_memory_generations.push(Arc::new(generation));
            let bytes: u64 =
                self.in_memory_generations.iter().map(|kept| kept.used_bytes() as u64).sum();
            if bytes > bytes_max {
                let detail = format!(
                    "{bytes_max} bytes is too small to hold the unflushed contents of the WAL; \
                     raise the limit, or open the database for writing once to flush them"
                );
                return Err(Error::invalid_option("memory_limit", detail));
            }
            return Ok(());
        }
        for (id, memtable) in generation.memtables().filter(|(_, memtable)| !memtable.is_empty()) {
            let Some(keyspace) = self.keyspaces.get(id) else { continue };
            let (options, version) = (&keyspace.record.options, &keyspace.version);
            let options = &flush_options(options, memtable, u64::MAX, self.keyspaces.len());
            let (operator, snapshots) =
                (operator_without_ttl(options, version), self.snapshots.clone());
            let FlushResult { tables, range_tombstones, .. } =
                flush(self.jobs, id, options, version, memtable, snapshots, operator)?;
            self.edit.range_deletes.extend(range_tombstones.into_iter().map(|range| (id, range)));
            self.edit.added_tables.extend(tables.into_iter().map(|info| (id, 0, info)));
        }
        Ok(())
    }

    /// Records any sequence numbers between the end of the change log and `next_sequence` as lost
    /// in a crash.
    fn record_gap(&mut self, next_sequence: SequenceNumber) {
        if let (Some(change_buffer), Some(logged_through)) =
            (&mut self.change_buffer, self.logged_through)
            && next_sequence > logged_through + 1
        {
            change_buffer.push_lost(logged_through + 1, next_sequence - 1);
            self.logged_through = Some(next_sequence - 1);
            self.has_gaps = true;
        }
    }

    /// Writes the buffered commits to a change file. As in a flush, the file must be durable before
    /// the manifest releases the WAL.
    fn write_changes(&mut self) -> Result<()> {
        if let Some(change_buffer) =
            self.change_buffer.as_mut().filter(|change_buffer| !change_buffer.is_empty())
        {
            let change_buffer = std::mem::take(change_buffer);
            let (disk, directory) = (&self.jobs.disk, &self.jobs.directory);
            let bytes = change_buffer.write_file(disk, directory)?;
            self.change_files.extend(change_buffer.first_sequence().map(|first| (first, bytes)));
            // The change log would delete these files, and the replay may need their space.
            while self.change_files.iter().map(|(_, bytes)| bytes).sum::<u64>()
                > self.change_bytes_max
                && let Some((first, _)) = self.change_files.pop_front()
            {
                remove_files(&**disk, &[name::changes(directory, first)]);
            }
            self.edit.valid_changes_sequence =
                self.edit.valid_changes_sequence.max(change_buffer.last_sequence());
        }
        Ok(())
    }

    /// Finishes an in-memory replay and returns its generations, newest first.
    pub(super) fn in_memory_generations(mut self) -> Result<Vec<Arc<Generation>>> {
        self.flush()?;
        self.in_memory_generations.reverse();
        Ok(self.in_memory_generations)
    }

    /// Flushes the remaining records and returns an edit that adds all tables created. If the
    /// replay fails, its tables are left as orphans.
    pub(super) fn finish(mut self, last_sequence: SequenceNumber) -> Result<VersionEdit> {
        let mut last = self.last_sequence.max(last_sequence);
        if self.sequence_skip > 0 {
            // A crash may have lost an unknown number of commits that a change feed had already
            // delivered. Skip ahead, so that their sequence numbers are never reused.
            last += self.sequence_skip;
            self.record_gap(last);
            // Write this marker even if the change log is restarting. It is complete from here on.
            self.change_buffer.iter_mut().for_each(|change_buffer| change_buffer.push_void(last));
        }
        self.write_changes()?;
        self.flush()?;
        self.edit.last_sequence = Some(last);
        Ok(std::mem::take(&mut self.edit))
    }
}

/// Validates a record. A correct checksum only shows that the record is intact. It does not show
/// that this release can decode it, or that the manifest is recent enough to know its keyspaces.
pub(super) fn validate_record(
    order: &mut RecordOrder,
    last_keyspace_id: KeyspaceId,
    directory: &Path,
    sequence: SequenceNumber,
    count: u32,
    batch: &[u8],
) -> Result<()> {
    let corruption = |detail: String| {
        let detail = format!("WAL record with sequence number {sequence}: {detail}");
        Error::corruption(directory, 0, detail)
    };
    order.check_next(sequence, count).map_err(corruption)?;
    for item in BatchReader::new(batch, count) {
        let operation = item.map_err(|error| {
            corruption(format!("invalid batch at byte {}: {}", error.offset, error.detail))
        })?;
        let keyspace = operation.keyspace.0;
        if keyspace > last_keyspace_id.0 {
            return Err(corruption(format!("keyspace {keyspace} is not in the manifest")));
        }
    }
    Ok(())
}

/// Returns the last sequence number in the change log, or `None` if the change log does not extend
/// to the position that the manifest records.
pub(super) fn logged_through(
    disk: &Arc<dyn Disk>,
    directory: &Path,
    versions: &VersionSet,
    is_new: bool,
) -> Result<Option<SequenceNumber>> {
    // Nothing has been flushed yet, so the WAL contains the entire history.
    if is_new || (versions.change_log_sequence() == 0 && versions.last_sequence() == 0) {
        return Ok(Some(0));
    }
    let live_through = versions.change_log_sequence();
    let files =
        scan_change_files(disk, directory, &list_change_files(disk, directory)?, live_through)?;
    Ok(files.live.values().any(|info| info.last_sequence == live_through).then_some(live_through))
}
