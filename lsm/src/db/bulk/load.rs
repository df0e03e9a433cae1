//! Bulk loads: writes sorted entries straight to tables in a deep level, and commits those together
//! with an ordinary batch.
//!
//! ```text
//! choose a level → write tables → sync WAL → take commit lock → check for conflicts
//!   → write manifest → log and insert the batch → publish both → release commit lock
//! ```
//!
//! An ingest must be newer than everything in its key *range*, so it flushes the memtables and
//! stays above every table that overlaps it. A load looks at the individual keys instead. It passes
//! below the memtables and tables that have only other keys, so concurrent writes to its range cost
//! it neither a flush nor a compaction. Where that is impossible, it declines.
//!
//! Guarantees:
//! 1. Readers see all of the entries and the batch, or none of them. A backup of a database that
//!    cannot flush may have only the entries, as after a crash.
//! 2. The entries are durable on return, as is every logged commit from before the WAL sync. A
//!    crash may lose the batch, and the commits between that sync and the load.
//! 3. No memtable has a range tombstone for the keyspace at the commit, as for an ingest.

use crate::base::error::{Error, Result};
use crate::base::hash::key_hash;
use crate::base::key::{KeyspaceId, Kind, SEQUENCE_MAX, SequenceNumber};
use crate::base::limits::LEVEL_COUNT;
use crate::base::options::KeyspaceOptions;
use crate::base::sync::atomic::Ordering;
use crate::db::lookup::ConflictChecker;
use crate::db::observability::span;
use crate::db::state::{CommitState, DbInner};
use crate::db::write::WriteClass;
use crate::format::batch::{BatchBuilder, OperationHeader};
use crate::format::edit::VersionEdit;
use crate::format::table_info::TableInfo;
use crate::job::ingest_level::deepest_free_level;
use crate::job::output::remove_files;
use crate::version::read_state::ReadState;
use crate::version::tables::Version;

/// Keys and values in ascending key order. There is at least one.
#[derive(Clone, Copy)]
struct Entries<'a>(&'a [(&'a [u8], &'a [u8])]);

impl<'a> Entries<'a> {
    fn keys(self) -> impl Iterator<Item = &'a [u8]> {
        self.0.iter().map(|entry| entry.0)
    }

    /// Returns the smallest and the largest key.
    fn range(self) -> (&'a [u8], &'a [u8]) {
        (self.0[0].0, self.0[self.0.len() - 1].0)
    }

    /// Returns true if a table of `level` has an entry or a tombstone for any of the keys.
    fn are_in_level(self, version: &Version, level: usize) -> Result<bool> {
        let (smallest, largest) = self.range();
        for table in version.level(level).overlapping_tables(smallest, largest) {
            let reader = table.reader()?;
            for key in self.keys().filter(|key| table.covers(key)) {
                let (hash, fill_cache) = (key_hash(key), true);
                if reader.may_contain(hash)
                    && reader.get(key, hash, SEQUENCE_MAX, fill_cache)?.is_some()
                {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// Returns true if a memtable has an entry or a tombstone for any of the keys.
    fn are_in_memtables(self, state: &ReadState, keyspace: KeyspaceId) -> bool {
        state.generations().any(|generation| {
            let memtable = generation.memtable(keyspace).filter(|it| !it.is_empty());
            memtable.is_some_and(|memtable| {
                let mut keys = self.keys();
                keys.any(|key| {
                    generation.may_contain(keyspace, key_hash(key))
                        && memtable.get(key, SEQUENCE_MAX).is_some()
                })
            })
        })
    }
}

fn has_unflushed_range_delete(state: &ReadState, keyspace: KeyspaceId) -> bool {
    let mut memtables = state.generations().filter_map(|it| it.memtable(keyspace));
    memtables.any(|memtable| memtable.range_tombstone_bytes() > 0)
}

/// A load whose tables are written.
struct Staged<'a> {
    keyspace: KeyspaceId,
    entries: Entries<'a>,
    tables: Vec<TableInfo>,
    /// The older versions of the keys were all below this level at `sequence`.
    level_max: usize,
    sequence: SequenceNumber,
}

impl DbInner {
    /// Implements [`Keyspace::bulk_load`](crate::Keyspace::bulk_load).
    pub(crate) fn bulk_load(
        &self,
        keyspace: KeyspaceId,
        entries: &[(&[u8], &[u8])],
        batch: &BatchBuilder,
        before_commit: impl FnOnce() -> Result<()>,
    ) -> Result<bool> {
        let _span = span!("load", keyspace = keyspace.0, entries = entries.len());
        if entries.is_empty() || !entries.is_sorted_by(|a, b| a.0 < b.0) {
            let detail = "a load needs at least one entry, and keys in ascending order";
            return Err(Error::invalid_option("entries", detail));
        }
        for (key, value) in entries {
            OperationHeader::put(keyspace, key, value)?;
        }
        self.check_writable()?;
        let state = self.versions.lock().live_keyspace(keyspace).cloned();
        let state = state.ok_or_else(|| self.keyspace_dropped_error(keyspace))?;
        // The conflict check needs the snapshot. It also keeps the older versions of the keys while
        // the tables are installed but not visible yet.
        let (snapshot, entries) = (self.snapshots.take(&self.current), Entries(entries));
        let Some(level_max) = self.level_for_load(keyspace, &state.record.options, entries)? else {
            return Ok(false);
        };
        let bytes = entries.0.iter().map(|(key, value)| (key.len() + value.len()) as u64).sum();
        let overhead_bytes =
            self.table_overhead_bytes(entries.0.iter().map(|it| (keyspace, it.0, it.1)));
        let _reservation = self.admit_files(bytes, bytes + overhead_bytes, WriteClass::Ordinary)?;
        let _file_operation = self.begin_file_operation()?;
        self.throttle_write(bytes as usize);
        let puts = entries.0.iter().map(|(key, value)| (*key, Kind::Put, *value));
        // The tables would push the working set out of the page cache, unless they belong to it.
        let is_direct = self.jobs.direct || !self.jobs.read_activity.is_active();
        // No commit between the snapshot and the load has any of the keys, so the files can record
        // a sequence number that orders them correctly. A repair without a manifest uses it.
        let sequence = snapshot.sequence();
        let tables = self.write_tables(&state, puts, is_direct, sequence + 1);
        let tables = tables.inspect_err(|error| self.record_job_error(error))?;
        let staged = Staged { keyspace, entries, tables, level_max, sequence };
        let mut edit = None;
        let result = before_commit().and_then(|()| {
            self.wal.sync(self.wal.appended_lsn()).map_err(|error| self.record_failure(error))?;
            self.write_batch_after(batch, |commit| self.install_load(commit, &staged, &mut edit))
        });
        let Some(edit) = edit else {
            remove_files(&*self.environment.disk, &self.table_paths(staged.tables.iter()));
            return result;
        };
        self.schedule.wake();
        result?;
        self.write_counters.record_ingest(edit.added_tables.len() as u64, bytes);
        self.write_counters.record_write(entries.0.len() as u64, bytes);
        self.notify_large_batch_written(&edit);
        self.events.dispatch_pending();
        Ok(true)
    }

    /// Returns the deepest level that has room for the entries and lies above the older versions of
    /// their keys, or `None` if they have to go through the memtables.
    fn level_for_load(
        &self,
        keyspace: KeyspaceId,
        options: &KeyspaceOptions,
        entries: Entries<'_>,
    ) -> Result<Option<usize>> {
        let state = self.current.state_full();
        let Some(version) = state.version(keyspace) else { return Ok(None) };
        let free_level =
            |level_max| deepest_free_level(version, options, entries.range(), level_max);
        let Some(deepest) = free_level(LEVEL_COUNT - 1) else { return Ok(None) };
        // The change log and the TTL take their order from the memtables.
        if self.change_log.is_some()
            || self.is_checkpointing()
            || options.ttl.is_some()
            || has_unflushed_range_delete(&state, keyspace)
            || entries.are_in_memtables(&state, keyspace)
        {
            return Ok(None);
        }
        for level in 0..deepest {
            if entries.are_in_level(version, level)? {
                return Ok(free_level(level));
            }
        }
        Ok(Some(deepest))
    }

    /// Adds the tables of a load to its keyspace, under the next sequence number. Returns false if
    /// a commit or a compaction has got in their way. Sets `edit` before it writes the manifest.
    fn install_load(
        &self,
        commit: &mut CommitState,
        &Staged { keyspace, entries, ref tables, level_max, sequence }: &Staged<'_>,
        edit: &mut Option<VersionEdit>,
    ) -> Result<bool> {
        let (smallest, largest) = entries.range();
        let mut checker = ConflictChecker::new(sequence, self.current.state_full());
        let end = [largest, &[0]].concat();
        if checker.find_modified_key(keyspace, Some(smallest), Some(&end))?.is_some() {
            for key in entries.keys() {
                if checker.is_modified(keyspace, key)? {
                    return Ok(false);
                }
            }
        }
        if self.is_checkpointing() || has_unflushed_range_delete(&self.current.state(), keyspace) {
            return Ok(false);
        }
        let mut versions = self.versions.lock();
        let state = versions.live_keyspace(keyspace).filter(|it| it.record.options.ttl.is_none());
        let level = state.and_then(|state| {
            deepest_free_level(&state.version, &state.record.options, entries.range(), level_max)
        });
        let Some(level) = level else { return Ok(false) };
        commit.last_sequence += 1;
        let sequence = commit.last_sequence;
        assert!(sequence <= SEQUENCE_MAX, "the 56-bit sequence number space is exhausted");
        let place =
            |info: &TableInfo| (keyspace, level as u8, info.clone().with_global_sequence(sequence));
        let edit = edit.insert(VersionEdit {
            last_sequence: Some(sequence),
            durable_lsn: Some(self.wal.durable_lsn()),
            next_file_number: Some(self.jobs.next_file_number.load(Ordering::Relaxed)),
            added_tables: tables.iter().map(place).collect(),
            valid_changes_sequence: self.disabled_change_log_sequence(&versions).map(|_| sequence),
            ..VersionEdit::default()
        });
        commit.active.exclude_from_empty_ranges(keyspace, entries.keys());
        versions.record_ingest(commit.active.number() + 1);
        let result = self.install_locked(&mut versions, edit, ReadState::with_versions);
        self.current.record_bulk_load(sequence);
        result.map(|()| true)
    }
}
