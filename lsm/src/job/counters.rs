//! Flush and compaction statistics, by keyspace and level. They are used only for reporting.

use crate::base::key::KeyspaceId;
use crate::base::limits::LEVEL_COUNT;
use crate::base::sync::Mutex;
use crate::format::table_info::TableInfo;
use std::collections::BTreeMap;
use std::time::Duration;

/// Statistics for the jobs that wrote to one level.
#[derive(Clone, Copy, Debug, Default)]
pub struct JobStats {
    /// Number of flushes and compactions that wrote to this level.
    pub jobs: u64,
    /// Bytes read from the levels above.
    pub read_upper_bytes: u64,
    /// Bytes read from this level.
    pub read_lower_bytes: u64,
    /// Bytes written to this level.
    pub write_bytes: u64,
    /// Number of jobs that were trivial moves.
    pub trivial_moves: u64,
    /// Bytes that trivial moves added to this level.
    pub moved_bytes: u64,
    /// Elapsed time.
    pub elapsed: Duration,
    /// CPU time of the job threads.
    pub cpu_time: Duration,
    /// Number of entries read.
    pub keys_in: u64,
    /// Number of entries dropped because no reader could see them.
    pub keys_dropped: u64,
    /// Number of dropped entries that were tombstones with no older version left to shadow.
    pub tombstones_dropped: u64,
    /// Number of tombstones written, because an older version may exist in a deeper level or is
    /// visible to a snapshot.
    pub tombstones_kept: u64,
    /// Number of older versions written because they are visible to a snapshot.
    pub versions_kept: u64,
    /// Number of entries that the compaction filter removed.
    pub filter_removed: u64,
    /// Number of entries whose value the compaction filter replaced.
    pub filter_replaced: u64,
    /// Number of entries kept because the compaction filter failed.
    pub filter_failures: u64,
    /// Number of compactions rerun without the filter because a snapshot was taken while they ran.
    pub filter_reruns: u64,
}

impl JobStats {
    /// Adds the bytes and tombstones of a job's output tables.
    pub fn record_output(&mut self, tables: &[TableInfo]) {
        self.write_bytes += tables.iter().map(TableInfo::written_bytes).sum::<u64>();
        self.tombstones_kept += tables.iter().map(|info| info.tombstone_count).sum::<u64>();
    }

    /// Subtracts `count` from the dropped entries. Merge operands are counted as dropped when they
    /// are read, and this corrects the count when they, or their merged value, are written.
    pub fn record_operands_written(&mut self, count: u64) {
        self.keys_dropped = self.keys_dropped.saturating_sub(count);
    }

    fn add(&mut self, other: &JobStats) {
        self.jobs += other.jobs;
        self.read_upper_bytes += other.read_upper_bytes;
        self.read_lower_bytes += other.read_lower_bytes;
        self.write_bytes += other.write_bytes;
        self.trivial_moves += other.trivial_moves;
        self.moved_bytes += other.moved_bytes;
        self.elapsed += other.elapsed;
        self.cpu_time += other.cpu_time;
        self.keys_in += other.keys_in;
        self.keys_dropped += other.keys_dropped;
        self.tombstones_dropped += other.tombstones_dropped;
        self.tombstones_kept += other.tombstones_kept;
        self.versions_kept += other.versions_kept;
        self.filter_removed += other.filter_removed;
        self.filter_replaced += other.filter_replaced;
        self.filter_failures += other.filter_failures;
        self.filter_reruns += other.filter_reruns;
    }
}

/// The flush and compaction statistics of a database.
#[derive(Debug, Default)]
pub struct JobCounters {
    stats: Mutex<BTreeMap<KeyspaceId, [JobStats; LEVEL_COUNT]>>,
    /// The sum over all levels of the keyspaces that have been dropped.
    dropped: Mutex<JobStats>,
}

impl JobCounters {
    /// Adds the statistics of a finished job.
    pub fn add(&self, keyspace: KeyspaceId, level: usize, stats: &JobStats) {
        self.stats.lock().entry(keyspace).or_default()[level].add(stats);
    }

    /// Returns the accumulated statistics for each level of `keyspace`.
    pub fn for_keyspace(&self, keyspace: KeyspaceId) -> [JobStats; LEVEL_COUNT] {
        self.stats.lock().get(&keyspace).copied().unwrap_or_default()
    }

    /// Frees the statistics of a dropped keyspace. They still count towards [`total`](Self::total).
    pub fn retire(&self, keyspace: KeyspaceId) {
        let mut stats = self.stats.lock();
        let mut dropped = self.dropped.lock();
        stats.remove(&keyspace).iter().flatten().for_each(|level| dropped.add(level));
    }

    /// Returns the sum over all keyspaces and levels.
    pub fn total(&self) -> JobStats {
        let stats = self.stats.lock();
        let mut total = *self.dropped.lock();
        stats.values().flatten().for_each(|level| total.add(level));
        total
    }

    /// Resets all statistics to zero.
    pub fn reset(&self) {
        self.stats.lock().clear();
        *self.dropped.lock() = JobStats::default();
    }
}
