//! Drops the tables that unflushed range deletes cover.
//!
//! A range delete normally frees space once it has been flushed. If other programs have left no
//! room for that flush, or for the recovery, dropping the tables first provides it. The range
//! delete must be durable in the WAL by then, or a crash would undo only a part of it.

use crate::base::error::{Error, Result};
use crate::base::key::{FileNumber, KeyspaceId, SequenceNumber};
use crate::base::range_tombstones::RangeTombstones;
use crate::db::background::threads::DISK_FULL_CHECK_INTERVAL;
use crate::db::state::DbInner;
use crate::format::edit::VersionEdit;
use crate::version::keyspace::KeyspaceState;
use crate::version::read_state::ReadState;
use crate::version::set::VersionSet;
use std::ops::RangeInclusive;

/// The number of tables that one edit drops. It must fit in the manifest's reserved space.
const DROPS_PER_EDIT: usize = 256;

type Tombstones = Vec<(KeyspaceId, RangeTombstones)>;

impl DbInner {
    /// Returns the flushed range tombstones of each keyspace, and the unflushed ones that have one
    /// of `sequences`.
    pub(crate) fn range_tombstones(
        &self,
        versions: &VersionSet,
        snapshots: &[SequenceNumber],
        sequences: RangeInclusive<SequenceNumber>,
    ) -> Tombstones {
        let read_state = self.current.state_full();
        let tombstones_of = |keyspace: &KeyspaceState| {
            let oldest_first = read_state.frozen.iter().rev().chain([&read_state.active]);
            let memtables = oldest_first.filter_map(|it| it.memtable(keyspace.record.id));
            let mut tombstones = RangeTombstones::clone(keyspace.version.range_tombstones());
            for unflushed in memtables.map(|it| it.range_tombstones(snapshots)) {
                let wanted =
                    unflushed.iter_tombstones().filter(|it| sequences.contains(&it.sequence));
                wanted.for_each(|it| tombstones.add(&it.start, &it.end, it.sequence));
            }
            (!tombstones.is_empty()).then_some((keyspace.record.id, tombstones))
        };
        versions.keyspaces().iter().filter_map(tombstones_of).collect()
    }

    /// Returns the tables that `tombstones` cover, and that no snapshot or compaction needs.
    fn deleted_tables(
        &self,
        versions: &VersionSet,
        tombstones: &Tombstones,
    ) -> Vec<(KeyspaceId, u8, FileNumber)> {
        let (oldest_reader, mut deleted_tables) = (self.snapshots.oldest(), Vec::new());
        for (id, tombstones) in tombstones {
            let tables =
                versions.keyspaces().get(*id).into_iter().flat_map(|it| it.version.tables());
            let deleted = tables.filter(|(_, table)| {
                !table.is_busy()
                    && table.covered_since(tombstones).is_some_and(|since| since <= oldest_reader)
            });
            deleted_tables.extend(deleted.map(|(level, table)| (*id, level as u8, table.number())));
        }
        deleted_tables
    }

    /// Drops the tables that `tombstones` cover, which must be durable. `has_wal` is false while
    /// the WAL is a placeholder. Returns true if there were any.
    pub(crate) fn drop_deleted_tables(
        &self,
        versions: &mut VersionSet,
        tombstones: &Tombstones,
        has_wal: bool,
    ) -> Result<bool> {
        let deleted_tables = self.deleted_tables(versions, tombstones);
        for tables in deleted_tables.chunks(DROPS_PER_EDIT) {
            let edit = VersionEdit {
                removed_tables: tables.to_vec(),
                // A secondary must know which commits precede the drop, and the next open must
                // notice if they are lost.
                last_sequence: Some(self.current.visible_sequence()),
                durable_lsn: has_wal.then(|| self.wal.durable_lsn()),
                ..VersionEdit::default()
            };
            self.install_locked(versions, &edit, ReadState::with_versions)?;
            self.delete_obsolete_tables();
        }
        Ok(!deleted_tables.is_empty())
    }

    /// Drops the deleted tables if a flush waits for disk space. Returns true if there were any.
    /// Must be called without any lock.
    pub(super) fn make_room_for_flush(&self) -> Result<bool> {
        if !self.health.is_disk_full()
            || self.schedule.frozen_count() == 0
            || self.current.state().generations().all(|it| it.range_tombstone_bytes() == 0)
            || self.environment.clock.now() < self.schedule.state.lock().activity.next_drop_at
        {
            return Ok(false);
        }
        let commit = self.commit.lock();
        let logged_sequences = commit.unlogged_range_delete_sequence + 1..=commit.last_sequence;
        drop(commit);
        let tombstones =
            self.range_tombstones(&self.versions.lock(), &self.snapshots.list(), logged_sequences);
        if self.deleted_tables(&self.versions.lock(), &tombstones).is_empty() {
            return Ok(false);
        }
        match self.sync_and_drop(&tombstones) {
            // The failure has woken the threads, which would repeat it at once.
            Err(Error::NoSpace { .. }) => {
                let next_drop_at = self.environment.clock.now() + DISK_FULL_CHECK_INTERVAL;
                self.schedule.state.lock().activity.next_drop_at = next_drop_at;
                Ok(false)
            }
            result => result.inspect(|_| self.schedule.wake()),
        }
    }

    fn sync_and_drop(&self, tombstones: &Tombstones) -> Result<bool> {
        self.wal.sync(self.wal.appended_lsn()).map_err(|error| self.record_failure(error))?;
        let mut versions = self.versions.lock();
        // As after an ingest, the tables are ahead of the memtables, so a checkpoint must flush.
        versions.record_ingest(self.current.state().active.number() + 1);
        self.drop_deleted_tables(&mut versions, tombstones, true)
    }
}
