//! Measures the disk space that the database uses and may use, for the policy in
//! [`job::space`](crate::job::space).

use crate::base::key::KeyspaceId;
use crate::base::sync::atomic::Ordering;
use crate::db::state::inner::DbInner;
use crate::file::name::{self, DataFile, FileKind};
use crate::io::OpenMode;
use crate::job::new_tables::{Entries, TableCounts};
use crate::job::space::{Assessment, DISK_BLOCK_BYTES, Usage};
use crate::mem::generation::Generation;
use crate::version::keyspace::KeyspaceState;
use crate::version::read_state::ReadState;
use crate::version::set::VersionSet;
use std::collections::BTreeMap;

/// The number of evenly spaced bytes of the data whose files are examined for hard links.
const LINK_SAMPLE_COUNT: u64 = 7;

/// What the flushes of the memtables will write.
struct Unflushed {
    active_bytes: u64,
    active_tables: TableCounts,
    frozen_bytes: u64,
}

impl DbInner {
    /// Records the sizes of the current versions. Call it after they change, and before the
    /// memtables or the reservation that they replace are released.
    pub(crate) fn update_data_size(&self, versions: &VersionSet) {
        let (keyspaces, oldest_snapshot) = (versions.keyspaces(), self.snapshots.oldest());
        let data = keyspaces.iter().map(|keyspace| keyspace.version.size(oldest_snapshot)).sum();
        let table_bytes =
            keyspaces.iter().map(|keyspace| keyspace.record.options.table_bytes).max();
        let mut state = self.space.state.lock();
        (state.data, state.table_bytes) = (data, table_bytes.unwrap_or(0));
        state.manifest_bytes = versions.manifest_disk_bytes();
    }

    /// Measures the disk space, and applies the result to the write delay and to the WAL. Makes one
    /// system call.
    pub(crate) fn assess_space(&self) -> Assessment {
        // Space moves from pending to files, and from files to free. Reading the amounts in this
        // order can only underestimate the headroom.
        let Unflushed { active_bytes, active_tables, frozen_bytes } = self.unflushed();
        let buffered_bytes = frozen_bytes + self.wal.undrained_bytes();
        let (compaction_bytes, write_bytes) = self.space.reservations();
        let change_bytes = self.change_log.as_ref().map_or(0, |changes| changes.disk_bytes());
        let mut state = self.space.state.lock();
        let free_bytes = self.environment.disk.free_bytes(&self.directory);
        let wal_bytes = self.wal.segment_file_bytes() + self.wal.ring_bytes();
        let usage = Usage {
            data: state.data,
            overhead_bytes: wal_bytes + state.manifest_bytes + self.ballast.bytes(),
            manifest_bytes: state.manifest_bytes,
            retained_bytes: change_bytes
                + self.table_context.obsolete_bytes.load(Ordering::Relaxed),
            deleting_bytes: self.table_context.deleting_bytes.load(Ordering::Relaxed),
            pending_bytes: buffered_bytes + compaction_bytes + write_bytes,
            reserved_bytes: compaction_bytes + write_bytes,
            compaction_bytes,
            active_bytes,
            active_tables,
            memtable_bytes: self.options.write_buffer_bytes(),
            table_bytes: state.table_bytes,
        };
        // If the file system does not report its free space, writes fail when it has none.
        state.disk_capacity_bytes = free_bytes
            .map_or(u64::MAX, |bytes| usage.disk_capacity(bytes, state.disk_capacity_bytes));
        let capacity_bytes =
            state.disk_capacity_bytes.min(self.options.disk_quota.unwrap_or(u64::MAX));
        let target_bytes = usage.target(state.target_bytes.unwrap_or(u64::MAX));
        (state.capacity_bytes, state.target_bytes) = (Some(capacity_bytes), Some(target_bytes));
        let space = Assessment::new(usage, capacity_bytes, state.disk_capacity_bytes, target_bytes);
        self.space.set_growth_limit(&space, compaction_bytes);
        if !space.capacity.is_below(space.resume_bytes()) {
            state.reserve_baseline = None;
        }
        let is_compacting = self.space.is_compacting.load(Ordering::Relaxed);
        self.write_controller.set_space_pressure(if is_compacting {
            space.pressure()
        } else {
            0.0
        });
        // A segment also holds the write that fills the memtables, and preallocated space.
        let spare_bytes_max = usage.blob_memtable_bytes().map_or(u64::MAX, |bytes| bytes / 2 * 3);
        self.wal.limit_space(!space.allows_preallocation(), spare_bytes_max);
        space
    }

    /// Returns true if most of the data is in files with other hard links, as after a checkpoint on
    /// the same file system. Deleting those files frees no disk space. Examines only a sample.
    pub(crate) fn is_data_linked(&self, versions: &VersionSet) -> bool {
        let files = || {
            versions.keyspaces().iter().flat_map(|KeyspaceState { version, .. }| {
                let tables = version
                    .tables()
                    .map(|(_, it)| (DataFile::Table(it.number()), it.info().file_bytes));
                let blobs = version.blob_files().files().iter().map(|usage| &usage.file);
                tables.chain(blobs.map(|it| (DataFile::Blob(it.number()), it.file_bytes())))
            })
        };
        let stride = (files().map(|(_, bytes)| bytes).sum::<u64>() / LINK_SAMPLE_COUNT).max(1);
        let (mut position, mut linked_count) = (stride / 2, 0);
        for (file, bytes) in files() {
            let sample_count = (position + bytes) / stride - position / stride;
            position += bytes;
            // A file that cannot be examined counts as unlinked, which permits more compaction.
            let link_count = || self.environment.disk.link_count(&file.path(&self.directory));
            if sample_count > 0 && link_count().is_ok_and(|count| count > 1) {
                linked_count += sample_count;
            }
        }
        2 * linked_count > LINK_SAMPLE_COUNT
    }

    /// Returns the disk space of the WAL segments if they were only replayed into memory. The WAL
    /// of a writable database counts its own.
    pub(crate) fn replayed_wal_bytes(&self) -> u64 {
        if !self.health.is_read_only() {
            return 0;
        }
        // A writer may delete any of the files meanwhile.
        let disk = &self.environment.disk;
        let names = disk.list(&self.directory).unwrap_or_default();
        let segments = names.iter().filter(|it| matches!(name::parse(it), Some(FileKind::Wal(_))));
        let size = |it| disk.open(&self.directory.join(it), OpenMode::READ)?.size();
        segments.flat_map(size).map(|bytes| bytes.next_multiple_of(DISK_BLOCK_BYTES)).sum()
    }

    /// Returns the disk space that flushing all memtables will take.
    pub(crate) fn unflushed_bytes(&self) -> u64 {
        let Unflushed { active_bytes, frozen_bytes, .. } = self.unflushed();
        active_bytes + frozen_bytes
    }

    fn unflushed(&self) -> Unflushed {
        let read_state = self.current.state();
        let (active_bytes, active_tables) = self.flush_size(&read_state, &read_state.active);
        let frozen_sizes = read_state.frozen.iter().map(|it| self.flush_size(&read_state, it).0);
        Unflushed { active_bytes, active_tables, frozen_bytes: frozen_sizes.sum() }
    }

    /// Returns the disk space and the tables that the flush of `generation` will take.
    fn flush_size(&self, read_state: &ReadState, generation: &Generation) -> (u64, TableCounts) {
        // Range tombstones are outside the arena, and a flush writes them to the manifest.
        let data_bytes = generation.used_bytes() as u64 + generation.range_tombstone_bytes();
        let mut bytes = data_bytes * (1 + u64::from(self.change_log.is_some()));
        let mut tables = TableCounts::default();
        for (id, memtable) in generation.memtables() {
            let entries = Entries {
                count: memtable.len(),
                bytes: memtable.data_bytes(),
                longest_key_bytes: memtable.longest_key_bytes(),
            };
            let guard_count = guard_count(read_state, id);
            bytes += entries.overhead_bytes(guard_count, read_state.versions.len());
            tables.written += entries.table_count(guard_count);
            tables.possible += guard_count as u64 + 1;
        }
        (bytes, tables)
    }

    /// Returns the most that the tables for `operations` can take in addition to their entries.
    pub(crate) fn table_overhead_bytes<'a>(
        &self,
        operations: impl Iterator<Item = (KeyspaceId, &'a [u8], &'a [u8])>,
    ) -> u64 {
        let mut keyspaces: BTreeMap<KeyspaceId, Entries> = BTreeMap::new();
        operations.for_each(|(id, key, value)| keyspaces.entry(id).or_default().add(key, value));
        let read_state = self.current.state();
        let overhead_bytes = |(id, entries): (KeyspaceId, Entries)| {
            entries.overhead_bytes(guard_count(&read_state, id), read_state.versions.len())
        };
        keyspaces.into_iter().map(overhead_bytes).sum()
    }
}

fn guard_count(read_state: &ReadState, id: KeyspaceId) -> usize {
    read_state.version(id).map_or(0, |version| version.guard_keys().keys().len())
}
