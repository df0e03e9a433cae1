//! Measures the disk space that the database uses and may use, for the policy in
//! [`job::space`](crate::job::space).

use crate::base::sync::atomic::Ordering;
use crate::db::state::inner::DbInner;
use crate::db::state::space_accounts::ReserveBaseline;
use crate::file::name::DataFile;
use crate::job::space::{Assessment, DISK_BLOCK_BYTES, RESERVE_FLOOR_BYTES_MAX, Usage};
use crate::mem::generation::Generation;
use crate::version::keyspace::KeyspaceState;
use crate::version::set::VersionSet;

/// Range deletes may exceed the share of the deletes by the reserve divided by this.
const OVERDRAFT_DIVISOR: u64 = 16;
/// The number of evenly spaced bytes of the data whose files are examined for hard links.
const LINK_SAMPLE_COUNT: u64 = 7;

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
        state.manifest_bytes = versions.manifest_bytes();
    }

    /// Measures the disk space, and applies the result to the write delay and to the WAL. Makes one
    /// system call.
    pub(crate) fn assess_space(&self) -> Assessment {
        // Space moves from pending to files, and from files to free. Reading the amounts in this
        // order can only underestimate the headroom.
        let (active_bytes, frozen_bytes) = self.unflushed_bytes();
        let pending_bytes = frozen_bytes + self.wal.undrained_bytes() + self.space.reserved_bytes();
        let change_bytes = self.change_log.as_ref().map_or(0, |changes| changes.file_bytes());
        let mut state = self.space.state.lock();
        let free_bytes = self.environment.disk.free_bytes(&self.directory);
        let wal_bytes = self.wal.segment_file_bytes() + self.wal.ring_bytes();
        let usage = Usage {
            data: state.data,
            overhead_bytes: wal_bytes + state.manifest_bytes + self.ballast.bytes(),
            manifest_bytes: state.manifest_bytes,
            retained_bytes: change_bytes
                + self.table_context.obsolete_bytes.load(Ordering::Relaxed),
            pending_bytes,
            active_bytes,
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
        if !space.capacity.is_below(space.resume_bytes()) {
            state.reserve_baseline = None;
        }
        let is_compacting = self.space.is_compacting.load(Ordering::Relaxed);
        self.write_controller.set_space_pressure(if is_compacting {
            space.pressure()
        } else {
            0.0
        });
        self.wal.set_space_tight(!space.allows_preallocation());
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

    /// Returns the disk space that flushing the active and the frozen memtables will take.
    pub(crate) fn unflushed_bytes(&self) -> (u64, u64) {
        let (read_state, copies) = (self.current.state(), 1 + u64::from(self.change_log.is_some()));
        // Range tombstones are outside the arena, and a flush writes them to the manifest.
        let size = |generation: &Generation| {
            (generation.used_bytes() as u64 + generation.range_tombstone_bytes()) * copies
        };
        (size(&read_state.active), read_state.frozen.iter().map(|frozen| size(frozen)).sum())
    }

    /// Returns true if the writes that use the reserve, with `bytes` more, have taken at most 1/4
    /// of it.
    pub(crate) fn fits_delete_share(&self, space: &Assessment, bytes: u64) -> bool {
        self.with_baseline(space, |baseline, taken_bytes| {
            let fits = taken_bytes + bytes <= baseline.reserve_bytes / 4;
            if fits {
                baseline.overdraft_bytes = 0;
            }
            fits
        })
    }

    /// Takes `bytes` from the 1/8 of the reserve that marked writes have, whatever deletes have
    /// taken of their own share. Returns false if it is exhausted.
    pub(crate) fn take_marked_share(&self, space: &Assessment, bytes: u64) -> bool {
        self.with_baseline(space, |baseline, taken_bytes| {
            let marked_bytes = baseline.marked_bytes.min(taken_bytes) + bytes;
            let share_bytes = baseline.reserve_bytes / 8;
            // The count misses the overhead of tiny writes and files, which the total includes.
            let fits = marked_bytes <= share_bytes && taken_bytes + bytes <= 3 * share_bytes;
            if fits {
                baseline.marked_bytes = marked_bytes;
            }
            fits
        })
    }

    /// Gives deletes their whole share again if nothing is left of the earlier ones. Compactions
    /// can have taken it, because each table that they split takes more disk blocks. Returns true
    /// if the share has grown.
    pub(crate) fn renew_delete_share(&self, space: &Assessment) -> bool {
        let read_state = self.current.state_full();
        let has_tombstones = read_state.versions.iter().any(|version| {
            !version.range_tombstones().is_empty()
                || version.tables().any(|(_, table)| table.info().tombstone_count > 0)
        });
        let is_settled = !has_tombstones
            && read_state.generations().all(|generation| generation.is_empty())
            && self.table_context.obsolete_bytes.load(Ordering::Relaxed) == 0;
        is_settled
            && self.with_baseline(space, |baseline, taken_bytes| {
                let other_bytes = taken_bytes.saturating_sub(baseline.marked_bytes);
                baseline.used_bytes += other_bytes;
                other_bytes > 0
            })
    }

    /// Calls `check` with the baseline, and with the space that writes have taken since.
    fn with_baseline(
        &self,
        space: &Assessment,
        check: impl FnOnce(&mut ReserveBaseline, u64) -> bool,
    ) -> bool {
        // Waiting deletes cause many tiny flushes, and each of their tables takes a disk block.
        let used_bytes = space.usage.committed_bytes().saturating_sub(self.space.reserved_bytes())
            + space.usage.data.table_count * DISK_BLOCK_BYTES;
        let usable_bytes = space.disk_available_bytes + self.ballast.bytes();
        // Writes share a part of the reserve even if the disk seems to have no space.
        let reserve_bytes =
            space.capacity.reserve_bytes.min(usable_bytes.max(RESERVE_FLOOR_BYTES_MAX));
        let mut state = self.space.state.lock();
        let baseline = state.reserve_baseline.get_or_insert(ReserveBaseline {
            used_bytes,
            reserve_bytes,
            marked_bytes: 0,
            overdraft_bytes: 0,
        });
        let taken_bytes = used_bytes.saturating_sub(baseline.used_bytes);
        check(baseline, taken_bytes)
    }

    /// Returns true if a range delete of `bytes` may exceed the share of the deletes. The first one
    /// always may, whatever has taken that share.
    pub(crate) fn take_overdraft(&self, bytes: u64) -> bool {
        self.space.state.lock().reserve_baseline.as_mut().is_none_or(|baseline| {
            let taken_bytes = baseline.overdraft_bytes;
            // Each one is flushed alone, which writes to the manifest and creates a change file.
            baseline.overdraft_bytes += bytes + DISK_BLOCK_BYTES;
            taken_bytes < baseline.reserve_bytes / OVERDRAFT_DIVISOR
        })
    }
}
