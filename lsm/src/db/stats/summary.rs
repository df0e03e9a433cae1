//! [`Stats`], the counters and gauges of a database, for monitoring and for `db_bench`.

use crate::base::error::Error;
use crate::base::limits::LEVEL_COUNT;
use crate::db::state::DbInner;
use crate::job::counters::JobStats;
use crate::job::pick;
use crate::mem::budget::MemoryCategory;
use std::fmt;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The current size of one level, and cumulative counters for the jobs that wrote to it. These jobs
/// are flushes for L0 and compactions for the other levels.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct LevelStats {
    /// The level number, from 0 to 6.
    pub level: usize,
    /// The number of tables.
    pub files: u64,
    /// The size in bytes of the tables and of the values in blob files that they point to.
    pub bytes: u64,
    /// The compaction score. A level with a score of 1 or more is due for compaction.
    pub score: f64,
    /// The number of flushes or compactions that wrote to this level.
    pub compactions: u64,
    /// Bytes that the jobs read from the levels above this one.
    pub read_bytes_upper: u64,
    /// Bytes that the jobs read from this level.
    pub read_bytes_lower: u64,
    /// Bytes that the jobs wrote to this level.
    pub write_bytes: u64,
    /// The number of `compactions` that were trivial moves, which reassign tables to this level
    /// without rewriting them.
    pub moves: u64,
    /// Bytes that trivial moves added to this level.
    pub moved_bytes: u64,
    /// The total wall-clock time of the jobs.
    pub time: Duration,
    /// The total CPU time of the jobs.
    pub cpu: Duration,
    /// Entries that the jobs read.
    pub keys_in: u64,
    /// Entries that the jobs dropped.
    pub keys_dropped: u64,
    /// The number of `keys_dropped` that were tombstones with no older version left to hide.
    pub tombstones_dropped: u64,
    /// Tombstones that the jobs kept, because a deeper level may hold an older version or a
    /// snapshot predates the tombstone.
    pub tombstones_kept: u64,
    /// Old versions that the jobs kept because a snapshot can see them. This measures the cost of
    /// snapshots.
    pub versions_kept: u64,
    /// Entries that a [compaction filter](crate::CompactionFilter) removed.
    pub filter_removed: u64,
    /// Entries whose value a compaction filter replaced.
    pub filter_replaced: u64,
}

/// The statistics of one keyspace.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct KeyspaceStats {
    /// The name of the keyspace.
    pub name: String,
    /// The statistics of each level, starting with L0.
    pub levels: Vec<LevelStats>,
    /// The number of range tombstone fragments that compaction has yet to apply to tables. Excludes
    /// range tombstones that are still in memtables.
    pub range_deletes: usize,
    /// The number of blob files.
    pub blob_files: u64,
    /// The total size of the blob files in bytes.
    pub blob_file_bytes: u64,
    /// The part of `blob_file_bytes` that no table points to, and that no level therefore counts.
    pub blob_garbage_bytes: u64,
    /// The estimated size of the overwritten, deleted and expired data in the tables and blob
    /// files. It includes `blob_garbage_bytes`, but not what unflushed writes have made garbage.
    pub garbage_bytes: u64,
}

/// The statistics of a database at one point in time. Returned by [`Db::stats`](crate::Db::stats).
///
/// Counters start at 0 when the database is opened. [`Db::reset_stats`](crate::Db::reset_stats)
/// resets all except the WAL and block cache counters. The `Display` output is a human-readable
/// summary.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Stats {
    /// The I/O backend in use: "uring", or "posix: " followed by the reason for that choice.
    pub io_backend: String,
    /// The time since the database was opened.
    pub uptime: Duration,
    /// The number of puts, deletes, merges and range deletes, including those in batches.
    pub operations_written: u64,
    /// Bytes of keys and values that the application wrote, including a small header per operation.
    pub user_bytes_written: u64,
    /// The number of ingested files.
    pub ingested_files: u64,
    /// The total size of the ingested files in bytes.
    pub ingested_bytes: u64,
    /// Bytes appended to the WAL.
    pub wal_bytes: u64,
    /// The number of WAL syncs.
    pub wal_syncs: u64,
    /// Bytes written by flushes.
    pub flush_bytes: u64,
    /// The number of memtables flushed.
    pub flush_count: u64,
    /// Bytes read by compactions.
    pub compaction_read_bytes: u64,
    /// Bytes written by compactions.
    pub compaction_write_bytes: u64,
    /// The number of compactions.
    pub compaction_count: u64,
    /// The current size of the change log's files in bytes.
    pub change_log_bytes: u64,
    /// The disk space of the database's files in bytes, without the outputs of running jobs. Each
    /// file counts as whole blocks of 4 KiB.
    pub disk_bytes: u64,
    /// The disk space in bytes that writes may still take: what the disk and the
    /// [quota](crate::Options::disk_quota) leave after pending flushes and compactions, and the
    /// reserve. A write needs room for 3 times its size.
    pub disk_headroom_bytes: u64,
    /// The disk space in bytes that is reserved for compactions and deletes.
    pub disk_reserve_bytes: u64,
    /// Entries that were kept because the compaction filter failed on them.
    pub filter_failures: u64,
    /// Compactions that were rerun without their compaction filter because a snapshot was taken
    /// while they ran.
    pub filter_redone: u64,
    /// The total time that writers were throttled, or waited for a free memtable or for disk space.
    pub stall: Duration,
    /// The number of throttling sleeps and write stalls.
    pub stall_count: u64,
    /// The current write throttling delay in nanoseconds per byte, or 0 if writes are not
    /// throttled.
    pub pace_nanos_per_byte: f64,
    /// The compaction debt: the number of bytes that must be compacted to bring all levels within
    /// their targets.
    pub debt_bytes: u64,
    /// Block reads served from the block cache.
    pub block_cache_hits: u64,
    /// Block reads that missed the block cache.
    pub block_cache_misses: u64,
    /// The current size of the block cache in bytes.
    pub block_cache_bytes: u64,
    /// The resident memory of the memtables in bytes.
    pub memtable_bytes: u64,
    /// The memory used by table filters and indexes in bytes.
    pub table_metadata_bytes: u64,
    /// The memory budget in bytes, from [`Options::memory_limit`](crate::Options::memory_limit).
    pub memory_limit: u64,
    /// The number of bytes currently charged to the memory budget.
    ///
    /// With [`SharedResources`](crate::SharedResources), this field, `memory_limit`,
    /// `block_cache_bytes` and `table_metadata_bytes` cover all databases. The memtables of the
    /// others count with their reserved size.
    pub memory_used: u64,
    /// The number of live snapshots.
    pub snapshot_count: usize,
    /// The most recent flush or compaction error. It is cleared when the job succeeds.
    pub background_error: Option<Error>,
    /// The statistics of each keyspace.
    pub keyspaces: Vec<KeyspaceStats>,
}

impl DbInner {
    pub(crate) fn stats(&self) -> Stats {
        if self.is_forked() {
            return Stats::default();
        }
        let (space, oldest_snapshot) = (self.assess_space(), self.snapshots.oldest());
        let versions = self.versions.lock();
        let keyspaces: Vec<_> = versions
            .keyspaces()
            .iter()
            .map(|keyspace| {
                let job_stats = self.job_counters.for_keyspace(keyspace.record.id);
                let scores = pick::scores(&keyspace.version, &keyspace.record.options);
                let level = |level: usize| {
                    let level_tables = keyspace.version.level(level);
                    level_stats(
                        level,
                        level_tables.tables().len() as u64,
                        level_tables.bytes(),
                        scores[level],
                        &job_stats[level],
                    )
                };
                KeyspaceStats {
                    name: keyspace.record.name.clone(),
                    levels: (0..LEVEL_COUNT).map(level).collect(),
                    range_deletes: keyspace.version.range_tombstones().fragments().count(),
                    blob_files: keyspace.version.blob_files().files().len() as u64,
                    blob_file_bytes: keyspace.version.blob_files().file_bytes(),
                    blob_garbage_bytes: keyspace.version.blob_files().garbage_bytes(),
                    garbage_bytes: keyspace.version.size(oldest_snapshot).garbage_bytes,
                }
            })
            .collect();
        let job_total = self.job_counters.total();
        let (filter_failures, filter_redone) = (job_total.filter_failures, job_total.filter_reruns);
        let debt_bytes = versions
            .keyspaces()
            .iter()
            .map(|keyspace| pick::compaction_debt(&keyspace.version, &keyspace.record.options))
            .sum();
        drop(versions);
        let flushes = keyspaces.iter().map(|keyspace| &keyspace.levels[0]);
        let (flush_bytes, flush_count) = flushes.fold((0, 0), |totals, level| {
            (totals.0 + level.write_bytes, totals.1 + level.compactions)
        });
        let compacted_levels = || keyspaces.iter().flat_map(|keyspace| &keyspace.levels[1..]);
        let wal = self.wal.stats();
        let (throttle_time, throttle_count) = self.write_controller.sleep_stats();
        let stall_time =
            Duration::from_nanos(self.write_counters.stalled_nanos.load(Ordering::Relaxed));
        let memtable_bytes = self.arenas.resident_bytes() as u64;
        let (flush_error, compaction_error) = self.schedule.errors();
        let cache = &self.table_context.cache;
        let other_memtable_bytes = {
            let own_charge = self.memtable_charge.lock();
            self.memory_budget.used_bytes(MemoryCategory::Memtables) - own_charge.bytes()
        };
        Stats {
            io_backend: self.environment.disk_reason.clone(),
            uptime: self.environment.clock.now().saturating_sub(self.opened_at),
            operations_written: self.write_counters.operations.load(Ordering::Relaxed),
            user_bytes_written: self.write_counters.bytes.load(Ordering::Relaxed),
            ingested_files: self.write_counters.ingested_files.load(Ordering::Relaxed),
            ingested_bytes: self.write_counters.ingested_bytes.load(Ordering::Relaxed),
            wal_bytes: wal.appended_bytes,
            wal_syncs: wal.syncs,
            flush_bytes,
            flush_count,
            compaction_read_bytes: compacted_levels()
                .map(|level| level.read_bytes_upper + level.read_bytes_lower)
                .sum(),
            compaction_write_bytes: compacted_levels().map(|level| level.write_bytes).sum(),
            compaction_count: compacted_levels().map(|level| level.compactions).sum(),
            change_log_bytes: self.change_log.as_ref().map_or(0, |changes| changes.file_bytes()),
            disk_bytes: space.usage.file_bytes() + self.replayed_wal_bytes(),
            disk_headroom_bytes: space.capacity.headroom_bytes.max(0) as u64,
            disk_reserve_bytes: space.capacity.reserve_bytes,
            filter_failures,
            filter_redone,
            stall: throttle_time + stall_time,
            stall_count: throttle_count + self.write_counters.stalls.load(Ordering::Relaxed),
            pace_nanos_per_byte: self.write_controller.delay_nanos_per_byte(),
            debt_bytes,
            block_cache_hits: cache.hits(),
            block_cache_misses: cache.misses(),
            block_cache_bytes: cache.used_bytes(),
            memtable_bytes,
            table_metadata_bytes: self.memory_budget.used_bytes(MemoryCategory::TableMetadata),
            memory_limit: self.memory_budget.limit(),
            memory_used: cache.used_bytes()
                + cache.shared_pool_bytes()
                + memtable_bytes
                + self.memtable_index_bytes()
                + other_memtable_bytes
                + self.memory_budget.used_bytes(MemoryCategory::TableMetadata)
                + self.memory_budget.used_bytes(MemoryCategory::Jobs),
            snapshot_count: self.snapshots.count(),
            background_error: flush_error.or(compaction_error),
            keyspaces,
        }
    }

    pub(crate) fn reset_stats(&self) {
        self.write_counters.reset();
        self.job_counters.reset();
        self.write_controller.reset();
        self.histograms.iter().for_each(|histograms| histograms.reset());
    }
}

fn level_stats(
    level: usize,
    files: u64,
    bytes: u64,
    score: f64,
    job_stats: &JobStats,
) -> LevelStats {
    LevelStats {
        level,
        files,
        bytes,
        score,
        compactions: job_stats.jobs,
        read_bytes_upper: job_stats.read_upper_bytes,
        read_bytes_lower: job_stats.read_lower_bytes,
        write_bytes: job_stats.write_bytes,
        moves: job_stats.trivial_moves,
        moved_bytes: job_stats.moved_bytes,
        time: job_stats.elapsed,
        cpu: job_stats.cpu_time,
        keys_in: job_stats.keys_in,
        keys_dropped: job_stats.keys_dropped,
        tombstones_dropped: job_stats.tombstones_dropped,
        tombstones_kept: job_stats.tombstones_kept,
        versions_kept: job_stats.versions_kept,
        filter_removed: job_stats.filter_removed,
        filter_replaced: job_stats.filter_replaced,
    }
}

impl fmt::Display for Stats {
    /// Writes a human-readable summary of memory usage, write throttling and each keyspace's
    /// levels.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const MIB: f64 = (1 << 20) as f64;
        let mib = |bytes: u64| bytes as f64 / MIB;
        writeln!(f, "I/O backend {}, uptime {:.1} s", self.io_backend, self.uptime.as_secs_f64())?;
        writeln!(
            f,
            "memory {:.1} of {:.1} MiB (cache {:.1}, memtables {:.1}, filters and indexes {:.1})",
            mib(self.memory_used),
            mib(self.memory_limit),
            mib(self.block_cache_bytes),
            mib(self.memtable_bytes),
            mib(self.table_metadata_bytes)
        )?;
        writeln!(
            f,
            "compaction debt {:.1} MiB, write delay {:.2} ns/byte, blocked {:.3} s in {} stalls",
            mib(self.debt_bytes),
            self.pace_nanos_per_byte,
            self.stall.as_secs_f64(),
            self.stall_count
        )?;
        let garbage_bytes = self.keyspaces.iter().map(|keyspace| keyspace.garbage_bytes).sum();
        writeln!(
            f,
            "disk {:.1} MiB, of which about {:.1} MiB is garbage; {:.1} MiB left for writes",
            mib(self.disk_bytes),
            mib(garbage_bytes),
            mib(self.disk_headroom_bytes)
        )?;
        if let Some(error) = &self.background_error {
            writeln!(f, "background error: {error}")?;
        }
        for keyspace in &self.keyspaces {
            write!(f, "keyspace {:?}", keyspace.name)?;
            match keyspace.range_deletes {
                0 => writeln!(f)?,
                count => writeln!(f, ", {count} pending range deletes")?,
            }
            for level in
                keyspace.levels.iter().filter(|level| level.files > 0 || level.write_bytes > 0)
            {
                writeln!(
                    f,
                    "  L{} {:>6} tables {:>10.1} MiB  score {:>5.2}  wrote {:>10.1} MiB in {} jobs",
                    level.level,
                    level.files,
                    mib(level.bytes),
                    level.score,
                    mib(level.write_bytes),
                    level.compactions
                )?;
            }
            if keyspace.blob_files > 0 {
                writeln!(
                    f,
                    "  {} blob files, {:.1} MiB, of which {:.1} MiB is garbage",
                    keyspace.blob_files,
                    mib(keyspace.blob_file_bytes),
                    mib(keyspace.blob_garbage_bytes)
                )?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::io::sim::SimDisk;
    use crate::{Db, Environment, Options};
    use std::sync::Arc;

    #[test]
    fn stats_count_versions_kept_for_snapshots_and_dropped_entries() {
        let environment = Environment::manual(Arc::new(SimDisk::new(1)));
        let db = Db::open_in(environment, "/db", Options::default()).unwrap();
        let last_level = |db: &Db| db.stats().keyspaces[0].levels[LEVEL_COUNT - 1].clone();
        db.put(b"kept", b"1").unwrap();
        db.put(b"gone", b"1").unwrap();
        let snapshot = db.snapshot();
        db.put(b"kept", b"2").unwrap();
        db.delete(b"gone").unwrap();
        db.compact().unwrap();
        let with_snapshot = last_level(&db);
        assert_eq!(
            (
                with_snapshot.versions_kept,
                with_snapshot.tombstones_kept,
                with_snapshot.keys_dropped
            ),
            (2, 1, 0)
        );
        drop(snapshot);
        db.compact().unwrap();
        let after_release = last_level(&db);
        assert_eq!((after_release.versions_kept, after_release.tombstones_kept), (2, 1));
        // The dropped entries are the old value of each key and the tombstone.
        assert_eq!((after_release.keys_dropped, after_release.tombstones_dropped), (3, 1));
        db.put(b"other", b"1").unwrap();
        db.flush().unwrap();
        assert_eq!((last_level(&db).moves, last_level(&db).compactions), (0, 2));
    }
}
