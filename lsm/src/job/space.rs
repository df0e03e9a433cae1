//! The disk space policy, as pure functions of what the database uses and what it may use.
//!
//! ```text
//! | files | committed | headroom                         | reserve |
//! 0                     collect eagerly ▲   throttle ▲   ▲ reject  limit
//! ```
//!
//! *Committed* space will be taken by the flushes of the memtables and by the running compactions.
//! Writes that add data take *headroom*. The *reserve* is left to everything that frees space. As
//! the headroom shrinks relative to the garbage, compactions become urgent, and then writers are
//! throttled to the rate at which space is freed.
//!
//! The same rules apply to 2 limits:
//! - The *capacity* is what the disk and the quota allow. Writes are rejected when it leaves no
//!   headroom and nothing can be freed.
//! - The *target* is a multiple of the live data. It bounds space amplification, and only ever
//!   slows writes down.
//!
//! Every compaction can be divided into steps of about 2 tables (see `pick::fit`). On a small disk,
//! tables and memtables shrink so that the reserve for them stays at 1/16 of the capacity. The
//! reserve grows while there are larger files, as after an ingest or when the disk has shrunk.

pub use crate::base::disk_blocks::DISK_BLOCK_BYTES;

use crate::base::options::KeyspaceOptions;
use crate::job::new_tables::{self, TABLE_OVERHEAD_BYTES_MAX, TableCounts};
use crate::version::garbage::DataSize;
use std::borrow::Cow;

const MIB: u64 = 1 << 20;
/// Tables and memtables are at most the capacity divided by this.
const STEP_DIVISOR: u64 = 64;
/// Memtables that are flushed to many tables are at most the capacity divided by this.
const CROWDED_MEMTABLE_DIVISOR: u64 = 8;
/// The smallest size to which they shrink.
const STEP_BYTES_MIN: u64 = 16 << 10;
/// The reserve holds this many tables: 2 for a compaction step, and the rest for deletes, marked
/// writes, the manifest and errors of estimation.
const RESERVE_STEPS: u64 = 4;
/// Deletes may take the reserve divided by this.
pub(crate) const DELETE_SHARE_DIVISOR: u64 = 4;
/// Marked writes may take the reserve divided by this.
pub(crate) const MARKED_SHARE_DIVISOR: u64 = 8;
/// Whatever the table size, the reserve is at least 1/16 of the capacity within these bounds. The
/// lower one covers the WAL, whose segments grow in frames of 32 KiB.
const RESERVE_BYTES_MIN: u64 = 256 << 10;
pub const RESERVE_FLOOR_BYTES_MAX: u64 = MIB;
/// The reserve has room for a compaction step of up to the capacity divided by this.
const LARGE_STEP_DIVISOR: u64 = 4;
/// The WAL preallocates up to this much at once, for the current segment and a spare one.
const WAL_PREALLOCATION_BYTES: u64 = 8 * MIB;
/// The reserve is at least the data divided by this. Collecting blob files rewrites every table of
/// pointers, so a large database must collect many files at once.
const RESERVE_DATA_DIVISOR: u64 = 64;
/// The smallest target. Below it, the WAL and the memtables matter more than the data.
const TARGET_BYTES_MIN: u64 = 540 * MIB;
/// The smallest part of the target that is left to compactions.
const TARGET_RESERVE_BYTES_MIN: u64 = 80 * MIB;
/// The target applies only while the garbage is at least the data divided by this.
const TARGET_GARBAGE_DIVISOR: u64 = 10;
/// Memtables of large values are at most the distance from the live data to the target, divided by
/// this.
const BLOB_MEMTABLE_DIVISOR: u64 = 16;

/// What a database uses at one moment.
#[derive(Clone, Copy, Debug, Default)]
pub struct Usage {
    /// The tables and blob files of the current versions.
    pub data: DataSize,
    /// The WAL, the manifest and the ballast.
    pub overhead_bytes: u64,
    /// The manifest, which needs as much again while it is rewritten.
    pub manifest_bytes: u64,
    /// The files that no compaction can free: change files, and obsolete files that readers hold.
    pub retained_bytes: u64,
    /// The obsolete files that no reader holds. Deleting them takes time.
    pub deleting_bytes: u64,
    /// The space that running compactions, flushes of frozen memtables and WAL writes will take.
    /// They may have written a part of it.
    pub pending_bytes: u64,
    /// The part of `pending_bytes` that running compactions and admitted writes have reserved.
    pub reserved_bytes: u64,
    /// The part of `reserved_bytes` that belongs to compactions.
    pub compaction_bytes: u64,
    /// The space that the flush of the active memtables will take.
    pub active_bytes: u64,
    /// The tables that that flush will write.
    pub active_tables: TableCounts,
    /// The size of a memtable.
    pub memtable_bytes: u64,
    /// The largest table size of any keyspace.
    pub table_bytes: u64,
}

impl Usage {
    /// Returns the disk space of the database's files, without the outputs of running jobs.
    pub fn file_bytes(&self) -> u64 {
        self.data.file_bytes + self.data.padding_bytes + self.overhead_bytes + self.retained_bytes
    }

    /// Returns the size of the files once all committed space is taken.
    pub fn committed_bytes(&self) -> u64 {
        self.file_bytes() + self.pending_bytes + self.active_bytes
    }

    /// Returns the space that counts against the target.
    fn target_used_bytes(&self) -> u64 {
        self.committed_bytes() - self.retained_bytes + self.deleting_bytes
    }

    /// Returns how large the database can become on a disk with `free_bytes`.
    ///
    /// It is unknown how much of the pending space is already taken, so there is a range of
    /// answers. The one closest to `previous_bytes` is chosen, which assumes that other programs
    /// did nothing.
    pub fn disk_capacity(&self, free_bytes: u64, previous_bytes: u64) -> u64 {
        let bytes_min = self.file_bytes().saturating_add(free_bytes);
        previous_bytes.clamp(bytes_min, bytes_min.saturating_add(self.pending_bytes))
    }

    /// Returns the space that the database should stay within. For live data of size L, that is
    /// 2.8 L - 60 MiB up to 644 MiB, L + 1100 MiB up to 928 MiB, and then 2.25 L - 60 MiB. It is at
    /// least `TARGET_BYTES_MIN`, and at least L plus 6 memtables. The documented bound is higher,
    /// because a compaction step can exceed the target's reserve, and L is an estimate.
    ///
    /// The target falls below `previous_bytes` only as fast as space is freed. Deleting most of a
    /// database would otherwise throttle writers until all of its garbage was collected.
    pub fn target(&self, previous_bytes: u64) -> u64 {
        let live_bytes = self.data.live_bytes.min(u64::MAX / 32);
        let slack_bytes =
            (live_bytes * 18 / 10).min(1160 * MIB).max(live_bytes * 5 / 4).saturating_sub(60 * MIB);
        let bytes = (live_bytes + slack_bytes.max(6 * self.memtable_bytes)).max(TARGET_BYTES_MIN);
        let unthrottled_bytes =
            self.target_used_bytes() + self.target_reserve_bytes() + self.data.garbage_bytes / 4;
        bytes.max(previous_bytes.min(unthrottled_bytes))
    }

    /// Returns a smaller size for the memtables, if the database overwrites large values and full
    /// ones would leave little room for garbage under the target. Blob files would then be
    /// collected while most of their values are live. More flushes cost little, because compactions
    /// rewrite only the pointers.
    pub fn blob_memtable_bytes(&self) -> Option<u64> {
        let DataSize { file_bytes, blob_bytes, garbage_bytes, live_bytes, .. } = self.data;
        let bytes = self.target(0).saturating_sub(live_bytes) / BLOB_MEMTABLE_DIVISOR;
        let overwrites_blobs = garbage_bytes > file_bytes / 32 && blob_bytes > file_bytes / 8 * 7;
        (overwrites_blobs && bytes < self.memtable_bytes).then_some(bytes)
    }

    /// Returns the size of the reserve under `capacity_bytes`, given the size of a step.
    fn reserve_bytes(&self, capacity_bytes: u64, step_bytes: u64) -> u64 {
        let excess_bytes = self
            .data
            .largest_step_bytes
            .min(capacity_bytes / LARGE_STEP_DIVISOR)
            .saturating_sub(2 * step_bytes);
        let floor_bytes = (capacity_bytes / STEP_DIVISOR * RESERVE_STEPS)
            .clamp(RESERVE_BYTES_MIN, RESERVE_FLOOR_BYTES_MAX);
        let usual_bytes = (RESERVE_STEPS * step_bytes).max(floor_bytes);
        // Splitting a table or collecting blob files can create a tiny file for each table.
        let block_bytes = (self.data.table_count * DISK_BLOCK_BYTES).min(capacity_bytes / 16);
        // Deletes and marked writes may take 3/8 of the reserve.
        (usual_bytes + (excess_bytes + block_bytes + self.manifest_bytes) * 8 / 5)
            .max(self.data.file_bytes / RESERVE_DATA_DIVISOR)
    }

    /// Returns the part of the target that is left to compactions. The largest step writes 2
    /// tables, and the distance from the target to the documented bound covers the rest of it.
    fn full_target_reserve_bytes(&self) -> u64 {
        let table_bytes = self.table_bytes.max(self.memtable_bytes);
        (self.data.live_bytes / 16)
            .max(table_bytes.saturating_mul(7) / 4)
            .max(TARGET_RESERVE_BYTES_MIN)
    }

    /// Returns the part of the target's reserve that compactions neither count towards nor plan
    /// with. It covers errors of estimation.
    fn target_floor_bytes(&self) -> u64 {
        self.full_target_reserve_bytes() / 4
    }

    /// Returns the part of the target that writers must still leave free. Running compactions
    /// count towards it, and so do the inputs of finished ones: that space is about to return.
    fn target_reserve_bytes(&self) -> u64 {
        let taken_bytes = self.compaction_bytes + self.deleting_bytes;
        self.full_target_reserve_bytes().saturating_sub(taken_bytes).max(self.target_floor_bytes())
    }
}

/// The disk space that a compaction may take.
#[derive(Clone, Copy, Debug)]
pub struct Room {
    /// A larger compaction is divided into steps.
    pub preferred_bytes: u64,
    /// So is a compaction that would be larger than this if it dropped no entry.
    pub safe_bytes: u64,
    /// A larger step cannot run.
    pub max_bytes: u64,
    /// A compaction that frees nothing may add only this much to the manifest.
    pub edit_bytes: u64,
    /// If false, sizes assume that a compaction drops no entry.
    pub trusts_estimates: bool,
    /// The largest size of a new table or blob file.
    pub step_bytes: u64,
}

impl Room {
    /// No limit.
    pub const UNLIMITED: Room = Room {
        preferred_bytes: u64::MAX,
        safe_bytes: u64::MAX,
        max_bytes: u64::MAX,
        edit_bytes: u64::MAX,
        trusts_estimates: true,
        step_bytes: u64::MAX,
    };
}

/// The state of one limit.
#[derive(Clone, Copy, Debug)]
pub struct Margin {
    /// The space that writes may still take. It is negative once the reserve is in use.
    pub headroom_bytes: i64,
    /// The size of the reserve.
    pub reserve_bytes: u64,
}

impl Margin {
    fn new(limit_bytes: u64, used_bytes: u64, reserve_bytes: u64) -> Margin {
        let headroom_bytes = limit_bytes.min(1 << 62) as i64 - (used_bytes + reserve_bytes) as i64;
        Margin { headroom_bytes, reserve_bytes }
    }

    /// Returns true if the headroom is less than `bytes`.
    pub fn is_below(&self, bytes: u64) -> bool {
        self.headroom_bytes < bytes as i64
    }

    /// Returns by how much the limit is exceeded.
    pub fn excess_bytes(&self) -> u64 {
        (-self.headroom_bytes).saturating_sub_unsigned(self.reserve_bytes).max(0) as u64
    }

    /// Returns the headroom plus the unused part of the reserve.
    pub fn available_bytes(&self) -> u64 {
        self.reserve_bytes.saturating_add_signed(self.headroom_bytes)
    }
}

/// The decisions that follow from a [`Usage`] and its limits.
#[derive(Clone, Copy, Debug)]
pub struct Assessment {
    /// The measurement.
    pub usage: Usage,
    /// What the disk and the quota allow.
    capacity_bytes: u64,
    /// The margin under the capacity.
    pub capacity: Margin,
    /// The margin under the target, or `None` while there is too little garbage for it to apply.
    pub target: Option<Margin>,
    /// The uncommitted space on the disk, whatever the quota.
    pub disk_available_bytes: u64,
    /// The largest size of a new table, blob file or memtable.
    pub step_bytes: u64,
}

impl Assessment {
    /// Assesses `usage` under the given limits. `disk_bytes` is the capacity without the quota.
    pub fn new(
        usage: Usage,
        capacity_bytes: u64,
        disk_bytes: u64,
        target_bytes: u64,
    ) -> Assessment {
        let step_bytes =
            step_bytes(capacity_bytes).min(usage.table_bytes.max(usage.memtable_bytes));
        let reserve_bytes = usage.reserve_bytes(capacity_bytes, step_bytes);
        let has_garbage = usage.data.garbage_bytes > usage.data.file_bytes / TARGET_GARBAGE_DIVISOR;
        let target =
            Margin::new(target_bytes, usage.target_used_bytes(), usage.target_reserve_bytes());
        let capacity = Margin::new(capacity_bytes, usage.committed_bytes(), reserve_bytes);
        let disk_available_bytes = disk_bytes.saturating_sub(usage.committed_bytes());
        Assessment {
            usage,
            capacity_bytes,
            capacity,
            disk_available_bytes,
            target: has_garbage.then_some(target),
            step_bytes,
        }
    }

    fn margins(&self) -> impl Iterator<Item = Margin> {
        self.target.into_iter().chain([self.capacity])
    }

    /// Returns the smaller of the 2 headrooms, or 0.
    pub fn headroom_bytes(&self) -> u64 {
        self.margins().map(|margin| margin.headroom_bytes.max(0) as u64).min().unwrap_or(0)
    }

    /// Returns the headroom from which writers are throttled. The target uses half of it.
    fn throttle_bytes(&self) -> u64 {
        self.usage.data.garbage_bytes / 4 + self.step_bytes / 4
    }

    /// Returns the headroom that urgent compactions restore.
    pub fn urgent_bytes(&self) -> u64 {
        2 * self.throttle_bytes()
    }

    /// Returns true if garbage must be collected now to keep writers going.
    pub fn is_urgent(&self) -> bool {
        self.headroom_bytes() < self.urgent_bytes()
    }

    /// Returns true if the capacity leaves no room for unused WAL space and a large ballast.
    pub fn is_tight(&self) -> bool {
        self.capacity.is_below(self.tight_bytes())
    }

    /// Returns true if a write of `bytes` would leave compactions less than half of the reserve.
    pub(crate) fn is_reserve_short(&self, bytes: u64) -> bool {
        self.capacity.available_bytes() + self.usage.reserved_bytes
            < bytes + self.capacity.reserve_bytes / 2
    }

    /// Returns true if the disk is a lower limit than the quota.
    pub fn is_limited_by_disk(&self) -> bool {
        self.disk_available_bytes <= self.capacity.available_bytes()
    }

    /// Returns true if the WAL may preallocate space, which no write is admitted for.
    pub fn allows_preallocation(&self) -> bool {
        !self.capacity.is_below(self.tight_bytes() + WAL_PREALLOCATION_BYTES)
    }

    fn tight_bytes(&self) -> u64 {
        self.urgent_bytes() + 2 * self.capacity.reserve_bytes
    }

    /// Returns how much to throttle writers while garbage is collected, from 0 to 1. It rises
    /// slowly at first, so that writers settle at the rate of the collection.
    pub fn pressure(&self) -> f64 {
        let share =
            |margin: Margin| margin.headroom_bytes as f64 / self.throttle_bytes().max(1) as f64;
        // The target rejects no write, so its throttling can start at half the headroom. Later
        // throttling allows larger compactions, which write less.
        let target_share = self.target.map_or(1.0, |target| 2.0 * share(target));
        (1.0 - share(self.capacity).min(target_share).clamp(0.0, 1.0)).powi(3)
    }

    /// Returns the size at which the active memtables are flushed, if it is below their capacity.
    pub fn flush_bytes(&self) -> Option<u64> {
        // The WAL and the flushes take up to 6 memtables of the space that garbage could take.
        let is_near_target = self.target.is_some() && self.is_urgent();
        let target_share = self.usage.committed_bytes().max(TARGET_BYTES_MIN) / 32;
        let usual_bytes = self.step_bytes.min(self.usage.blob_memtable_bytes().unwrap_or(u64::MAX));
        let bytes = if is_near_target { usual_bytes.min(target_share) } else { usual_bytes };
        // Early flushes of many keyspaces would write a file for every few bytes.
        let bytes_min = new_tables::flush_bytes_min(self.usage.active_tables.written);
        let bytes = bytes.max(bytes_min.min(self.capacity_bytes / CROWDED_MEMTABLE_DIVISOR));
        (bytes < self.usage.memtable_bytes).then_some(bytes)
    }

    /// Returns the space into which compactions may grow beyond their estimates. Writers keep the
    /// part of the headroom that their credit can cover.
    pub fn growth_bytes(&self) -> u64 {
        self.capacity.available_bytes() - self.capacity.headroom_bytes.max(0) as u64 / 4
    }

    /// Returns the most that the reserve grows by for new tables of `total_bytes`, of which
    /// `linked_bytes` also add to the capacity, and the largest has `table_bytes`.
    pub fn reserve_growth(&self, total_bytes: u64, linked_bytes: u64, table_bytes: u64) -> u64 {
        let mut usage = self.usage;
        usage.data.file_bytes += total_bytes;
        usage.data.largest_step_bytes += table_bytes;
        let capacity_bytes = self.capacity_bytes.saturating_add(linked_bytes);
        let grown = Assessment::new(usage, capacity_bytes, capacity_bytes, 0);
        grown.capacity.reserve_bytes.saturating_sub(self.capacity.reserve_bytes)
    }

    /// Returns by how much `quota_bytes` exceeds the capacity. Files that are on the disk already
    /// can join the database up to this size without taking headroom.
    pub fn quota_excess_bytes(&self, quota_bytes: Option<u64>) -> u64 {
        quota_bytes.map_or(u64::MAX, |bytes| bytes.saturating_sub(self.capacity_bytes))
    }

    /// Returns the headroom at which a database that rejects writes accepts them again.
    pub fn resume_bytes(&self) -> u64 {
        self.step_bytes / 8 + TABLE_OVERHEAD_BYTES_MAX
    }

    /// Returns the space that a compaction may take without getting in the way of writers.
    pub fn preferred_job_bytes(&self) -> u64 {
        let job_bytes = |margin: Margin, kept_bytes: u64, writer_divisor: u64| {
            let writer_bytes = margin.headroom_bytes.max(0) as u64 / writer_divisor;
            margin.available_bytes().saturating_sub(kept_bytes + writer_bytes)
        };
        // Deletes keep their share of the reserve, and writers half of the headroom.
        let bytes = job_bytes(self.capacity, self.capacity.reserve_bytes / DELETE_SHARE_DIVISOR, 2);
        // Under the target, writers keep 1/4. A divided compaction costs them more than being
        // throttled does: it writes the data once more, and leaves more of it in the upper levels.
        let floor_bytes = self.usage.target_floor_bytes();
        self.target.map_or(bytes, |target| job_bytes(target, floor_bytes, 4).min(bytes))
    }
}

/// Returns the largest size of a table, blob file or memtable under `capacity_bytes`.
pub fn step_bytes(capacity_bytes: u64) -> u64 {
    (capacity_bytes / STEP_DIVISOR).max(STEP_BYTES_MIN)
}

/// Returns `options` with the table size reduced to `step_bytes`, and the base level in proportion.
pub fn scale(options: &KeyspaceOptions, step_bytes: u64) -> Cow<'_, KeyspaceOptions> {
    if options.table_bytes <= step_bytes {
        return Cow::Borrowed(options);
    }
    let level_base_bytes = options.level_base_bytes.min(4 * step_bytes);
    Cow::Owned(KeyspaceOptions { table_bytes: step_bytes, level_base_bytes, ..options.clone() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_target_stays_9_percent_below_the_documented_bound() {
        for live_mib in (0..3000).step_by(8) {
            let data = DataSize { live_bytes: live_mib * MIB, ..DataSize::default() };
            let target_mib = Usage { data, ..Usage::default() }.target(0) / MIB;
            let bound_mib = if live_mib < 1024 { 3 * live_mib.max(200) } else { live_mib * 5 / 2 };
            assert!((2 * live_mib..=bound_mib * 91 / 100).contains(&target_mib), "{live_mib}");
        }
    }

    #[test]
    fn memtables_shrink_only_in_a_small_database_that_overwrites_large_values() {
        let flush_mib = |live_mib: u64, garbage_mib: u64, blob_percent: u64| {
            let file_bytes = (live_mib + garbage_mib) * MIB;
            let data = DataSize {
                file_bytes,
                blob_bytes: file_bytes / 100 * blob_percent,
                garbage_bytes: garbage_mib * MIB,
                live_bytes: live_mib * MIB,
                ..DataSize::default()
            };
            let usage = Usage { data, memtable_bytes: 64 * MIB, ..Usage::default() };
            let space = Assessment::new(usage, u64::MAX, u64::MAX, usage.target(0));
            space.flush_bytes().map(|bytes| bytes / MIB)
        };
        assert_eq!(flush_mib(100, 20, 98), Some(27));
        assert_eq!(flush_mib(100, 1, 98), None);
        assert_eq!(flush_mib(100, 20, 50), None);
        assert_eq!(flush_mib(700, 140, 98), None);
    }

    #[test]
    fn freezing_the_memtables_takes_no_headroom_under_the_target() {
        let data = DataSize { file_bytes: 2 * MIB, garbage_bytes: MIB, ..DataSize::default() };
        let headroom_bytes = |active_bytes, pending_bytes| {
            let usage = Usage { data, active_bytes, pending_bytes, ..Usage::default() };
            Assessment::new(usage, u64::MAX, u64::MAX, usage.target(0)).headroom_bytes()
        };
        assert_eq!(headroom_bytes(MIB, 0), headroom_bytes(0, 0) - MIB);
        assert_eq!(headroom_bytes(MIB, 0), headroom_bytes(0, MIB));
    }

    #[test]
    fn a_compaction_of_the_preferred_size_leaves_headroom_under_the_target() {
        let data = DataSize {
            file_bytes: 400 * MIB,
            garbage_bytes: 200 * MIB,
            live_bytes: 200 * MIB,
            ..DataSize::default()
        };
        let idle = Usage { data, memtable_bytes: 16 * MIB, ..Usage::default() };
        let assess = |usage| Assessment::new(usage, u64::MAX, u64::MAX, idle.target(0));
        let job_bytes = assess(idle).preferred_job_bytes();
        assert!(job_bytes > assess(idle).headroom_bytes(), "the job takes a part of the reserve");
        let busy = assess(Usage { pending_bytes: job_bytes, compaction_bytes: job_bytes, ..idle });
        assert_eq!(busy.headroom_bytes(), assess(idle).headroom_bytes() / 4);
        assert!(busy.preferred_job_bytes() < busy.headroom_bytes(), "a second job takes none");
        let finished = assess(Usage { deleting_bytes: job_bytes, ..idle });
        assert_eq!(finished.headroom_bytes(), busy.headroom_bytes());
    }
}
