//! Commits tables that were written outside the memtables, by an ingest or a large batch.
//!
//! The commit first flushes the generations (the memtables of all keyspaces that are flushed
//! together) that overlap the tables. It then syncs the WAL, writes the tables to the manifest and
//! starts a new generation. The module `bulk::ingest` lists the guarantees.
//!
//! `planted(..)` enables a deliberate bug for mutation testing. It is false in normal builds.

use crate::base::cursor::EntryCursor;
use crate::base::error::{Error, Result};
use crate::base::key::{KeyspaceId, SEQUENCE_MAX, Tag};
use crate::base::options::MEMTABLE_COUNT_MAX;
use crate::base::planted::{Bug, planted};
use crate::base::range_tombstones::RangeTombstone;
use crate::base::sync::MutexGuard;
use crate::base::sync::atomic::Ordering;
use crate::db::state::{CommitState, DbInner, RECHECK_INTERVAL};
use crate::file::name;
use crate::format::change::{FrameKind, put_ingested};
use crate::format::edit::VersionEdit;
use crate::format::table_info::TableInfo;
use crate::job::ingest_level::choose_level;
use crate::job::output::remove_files;
use crate::mem::generation::Generation;
use crate::version::keyspace::KeyspaceState;
use crate::version::read_state::ReadState;
use std::ops::Bound;
use std::path::PathBuf;
use std::sync::Arc;

/// Tables and range tombstones that enter the database without going through the memtables. Their
/// sequence numbers are assigned at commit.
#[derive(Default)]
pub(crate) struct ExternalTables {
    /// The new tables. Their key ranges are disjoint within each keyspace.
    pub(crate) tables: Vec<(KeyspaceId, TableInfo)>,
    /// Range tombstones, which are ordered before the tables' entries.
    pub(crate) range_tombstones: Vec<(KeyspaceId, RangeTombstone)>,
    /// The files to remove if the commit fails.
    pub(crate) created_paths: Vec<PathBuf>,
}

impl ExternalTables {
    /// Returns true if `generation` has a key within the key range of one of the tables or range
    /// tombstones.
    ///
    /// Any range tombstone in an affected keyspace also counts as an overlap, because all range
    /// tombstones older than a table's newest entry must already be in the manifest.
    fn overlaps(&self, generation: &Generation) -> Result<bool> {
        let tables = self.tables.iter();
        let tables = tables.map(|(id, info)| (*id, &info.smallest, Bound::Included(&info.largest)));
        let ranges = self.range_tombstones.iter().map(|(id, range)| {
            let end =
                if range.end.is_empty() { Bound::Unbounded } else { Bound::Excluded(&range.end) };
            (*id, &range.start, end)
        });
        if planted(Bug::IngestSkipsFlush) {
            return Ok(false);
        }
        for (id, start, end_bound) in tables.chain(ranges) {
            let Some(memtable) = generation.memtable(id) else { continue };
            if memtable.range_tombstone_bytes() > 0 {
                return Ok(true);
            }
            if memtable.is_empty() {
                continue;
            }
            let mut cursor = memtable.cursor();
            cursor.seek(start, Tag::MAX)?;
            let is_inside = |key: &[u8]| match end_bound {
                Bound::Included(last_key) => key <= &last_key[..],
                Bound::Excluded(end) => key < &end[..],
                Bound::Unbounded => true,
            };
            if cursor.valid() && is_inside(cursor.key()) {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

impl DbInner {
    /// Adds the tables to the database as one commit if `check` succeeds, and returns the edit that
    /// was applied. `check` runs under the commit lock, so no other commit can come between the
    /// check and this one.
    ///
    /// On error, the tables are removed unless the manifest may reference them.
    pub(crate) fn install_external_tables<E: From<Error>>(
        &self,
        external: ExternalTables,
        check: impl FnOnce() -> std::result::Result<(), E>,
    ) -> std::result::Result<VersionEdit, E> {
        let ExternalTables { tables, range_tombstones, created_paths } = &external;
        let remove = || remove_files(&*self.environment.disk, created_paths);
        let prepare_result = self.flush_overlapping(&external).and_then(|commit| {
            let next_generation = self.new_generation(&commit, 0)?;
            self.wal.sync(self.wal.appended_lsn()).map_err(|error| self.record_failure(error))?;
            Ok((commit, next_generation))
        });
        let (mut commit, next_generation) = prepare_result.inspect_err(|_| remove())?;
        let mut written =
            tables.iter().map(|(id, _)| id).chain(range_tombstones.iter().map(|(id, _)| id));
        written
            .try_for_each(|id| self.check_not_dropped(&commit, *id))
            .inspect_err(|_| remove())?;
        check().inspect_err(|_| remove())?;
        // Range tombstones get the sequence number before that of the entries. The numbers are
        // consumed even if the manifest write fails: gaps are allowed, but reuse is not.
        let tombstone_sequence = commit.last_sequence + u64::from(!range_tombstones.is_empty());
        let sequence = tombstone_sequence + 1;
        assert!(sequence <= SEQUENCE_MAX, "the 56-bit sequence number space is exhausted");
        commit.last_sequence = sequence;
        let mut versions = self.versions.lock();
        let mut edit = VersionEdit {
            last_sequence: Some(sequence),
            durable_lsn: Some(self.wal.durable_lsn()),
            next_file_number: Some(self.jobs.next_file_number.load(Ordering::Relaxed)),
            ..VersionEdit::default()
        };
        for (id, info) in tables {
            let keyspace_state = versions.live_keyspace(*id);
            let level = keyspace_state.map_or(0, |KeyspaceState { version, record, .. }| {
                choose_level(version, &record.options, &info.smallest, &info.largest)
            });
            edit.added_tables.push((*id, level as u8, info.clone().with_global_sequence(sequence)));
        }
        let with_sequence = |range: &RangeTombstone| RangeTombstone {
            sequence: tombstone_sequence,
            ..range.clone()
        };
        edit.range_deletes
            .extend(range_tombstones.iter().map(|(id, range)| (*id, with_sequence(range))));
        versions.record_ingest(next_generation.number());
        let change_file = match &self.change_log {
            Some(change_log) => {
                let mut payload = Vec::new();
                for (id, info) in tables {
                    put_ingested(&mut payload, *id, &info.smallest, &info.largest);
                }
                let written = change_log.write_standalone(FrameKind::Ingest, sequence, &payload);
                let mark_void = || change_log.append_void(sequence);
                Some(written.inspect_err(|_| remove()).inspect_err(|_| mark_void())?)
            }
            None => None,
        };
        let disabled_sequence = || self.disabled_change_log_sequence(&versions).map(|_| sequence);
        edit.valid_changes_sequence = change_file
            .map(|(_, change_file)| change_file.last_sequence)
            .or_else(disabled_sequence);
        let install_result =
            self.install_locked(&mut versions, &edit, |read_state, keyspace_versions| ReadState {
                active: Arc::clone(&next_generation),
                frozen: read_state.frozen.clone(),
                versions: keyspace_versions,
            });
        if let Err(error @ Error::NoSpace { .. }) = install_result {
            // The manifest does not record this commit, so the change log must not either.
            let path = change_file
                .map(|(first_sequence, _)| name::changes(&self.directory, first_sequence));
            remove_files(&*self.environment.disk, path.as_slice());
            self.change_log.iter().for_each(|change_log| change_log.append_void(sequence));
            return Err(error.into());
        }
        install_result?;
        if let (Some(change_log), Some(change_file)) = (&self.change_log, change_file) {
            change_log.finish_standalone(change_file);
        }
        self.change_log
            .iter()
            .for_each(|change_log| change_log.reassign_active_buffer(next_generation.number()));
        commit.active = next_generation;
        commit.active_base_sequence = sequence;
        self.current.publish(sequence);
        // Release `versions` only after publishing. A compaction that picked the tables while they
        // were still invisible would drop the older versions that current readers need.
        drop(versions);
        drop(commit);
        self.change_log.iter().for_each(|change_log| change_log.notify_waiters());
        // The new tables may require a compaction.
        self.schedule.wake();
        Ok(edit)
    }

    fn overlaps_memtables(&self, external: &ExternalTables) -> Result<bool> {
        let read_state = self.current.state_full();
        let mut generations = read_state.generations();
        generations.try_fold(false, |has_overlap, generation| {
            Ok(has_overlap || external.overlaps(generation)?)
        })
    }

    /// Freezes the active generation and waits until no memtable overlaps `external`. Returns with
    /// the commit lock held.
    pub(crate) fn flush_overlapping(
        &self,
        external: &ExternalTables,
    ) -> Result<MutexGuard<'_, CommitState>> {
        // Do most of the flushing before taking the commit lock, so that other writes can continue.
        // With a change log, flush everything: the manifest marks change files as live by a single
        // sequence number, so all older changes must already be in files.
        let flushes_all = self.change_log.is_some();
        if flushes_all || self.overlaps_memtables(external)? {
            self.flush_all()?;
        }
        let mut commit = self.commit.lock();
        loop {
            self.check_modifiable()?;
            if !commit.active.is_empty() {
                if (self.schedule.frozen_count() as u64) < MEMTABLE_COUNT_MAX - 1 {
                    self.freeze(&mut commit, 0)?;
                } else {
                    commit = self.wait_for_flush(commit)?;
                }
                continue;
            }
            let mut state = self.schedule.state.lock();
            let mut frozen = state.frozen.iter();
            if !frozen.try_fold(false, |found, it| {
                Ok::<_, Error>(found || flushes_all || external.overlaps(&it.generation)?)
            })? {
                drop(state);
                return Ok(commit);
            }
            if self.is_manual() {
                drop(state);
                drop(commit);
                self.flush_step()?;
                commit = self.commit.lock();
                continue;
            }
            // Keep the commit lock while waiting, so that no writer touches these keys again before
            // the tables are installed. The flush does not need this lock.
            if state.closing {
                return Err(Error::Closed);
            }
            if let Some(error) = &state.flush_error {
                return Err(error.clone());
            }
            let _bypass = self.jobs.cpu_throttle.bypass();
            self.schedule.job_finished.wait_for(&mut state, RECHECK_INTERVAL);
        }
    }
}
