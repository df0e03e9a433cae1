//! Speeds up scans over long runs of point tombstones by covering each run with a range tombstone.
//!
//! Until a compaction removes them, every scan must visit each point tombstone, at about 0.5 s per
//! million. A range tombstone is skipped with a few seeks. A scan that finds a long run therefore
//! writes a range tombstone over it.
//!
//! This changes no visible data, provided that nothing was written to the range after the scan's
//! sequence number. That is cheap to prove if the active memtable was started before that sequence
//! number and holds no newer entry for the keyspace: every write either goes through the active
//! memtable or starts a new one (an ingest or a large batch). If this does not hold, or the scan
//! would have to wait for a lock, the run is left for compaction.
//!
//! No tombstone is written while any other snapshot is live, because a transaction would treat it
//! as a conflicting write. None is written if the change log is enabled either.

use crate::base::key::{KeyspaceId, SEQUENCE_MAX, SequenceNumber};
use crate::base::options::MEMTABLE_COUNT_MAX;
use crate::db::state::DbInner;
use crate::format::batch::OperationHeader;

/// The run length that justifies a range tombstone in a database with large memtables.
const RUN_THRESHOLD_MAX: u64 = 4096;

/// The run length for the smallest memtables. The threshold scales with the memtable size, so that
/// small databases, including those in tests, also exercise this code.
const RUN_THRESHOLD_MIN: u64 = 16;

/// A run of consecutive point tombstones that a scan skipped.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TombstoneRun<'a> {
    pub(crate) keyspace: KeyspaceId,
    /// The first deleted key.
    pub(crate) start: &'a [u8],
    /// The first live key after the run, or the scan's upper bound. Empty if the run is unbounded.
    pub(crate) end: &'a [u8],
    /// The number of tombstones in the run.
    pub(crate) count: usize,
    /// The scan saw every write up to this sequence number.
    pub(crate) scan_sequence: SequenceNumber,
    /// The number of live snapshots that belong to the scan itself.
    pub(crate) scan_snapshot_count: usize,
}

impl DbInner {
    /// Writes a range tombstone over a run, if that provably changes no visible data and requires
    /// no waiting.
    ///
    /// The tombstone is not written to the WAL. The deletes that it covers may have skipped the WAL
    /// too, and must not survive a crash without the writes that accompanied them. If a crash loses
    /// the tombstone, the next scan writes another.
    #[cold]
    pub(crate) fn cover_tombstone_run(&self, run: &TombstoneRun<'_>) {
        let run_length_min =
            (self.options.write_buffer_bytes() / 1024).clamp(RUN_THRESHOLD_MIN, RUN_THRESHOLD_MAX);
        if (run.count as u64) < run_length_min || self.change_log.is_some() {
            return;
        }
        let Some(mut commit) = self.commit.try_lock() else { return };
        // Block new snapshots from the check below until the tombstone is published.
        let Some(_snapshot_guard) = self.snapshots.try_block_creation() else { return };
        let (keyspace, scan_sequence) = (run.keyspace, run.scan_sequence);
        let Some(memtable) = commit.active.memtable(keyspace) else { return };
        let end = (!run.end.is_empty()).then_some(run.end);
        let is_covered = memtable.first_covered_key(Some(run.start), end, scan_sequence).is_some();
        let is_unchanged = commit.active_base_sequence <= scan_sequence
            && memtable.newest_sequence() <= scan_sequence;
        let can_write = self.check_writable().is_ok()
            && commit.active.has_room(0)
            && !commit.dropped_keyspaces.contains(&keyspace)
            && commit.last_sequence < SEQUENCE_MAX
            && OperationHeader::delete_range(keyspace, run.start, run.end).is_ok();
        if is_covered
            || !is_unchanged
            || !can_write
            || self.snapshots.count() > run.scan_snapshot_count
        {
            return;
        }
        let sequence = commit.last_sequence + 1;
        // This cannot fail, because the memtable was found above.
        let _result = commit.active.delete_range(keyspace, run.start, run.end, sequence, sequence);
        commit.last_sequence = sequence;
        self.current.publish(sequence);
    }

    /// Requests a flush and a compaction after a scan has skipped many deleted entries. Gives up
    /// instead of waiting for the commit lock, the `versions` lock or a flush, because the next
    /// scan repeats the request.
    #[cold]
    pub(crate) fn request_tombstone_compaction(&self, keyspace: KeyspaceId) {
        if self.check_writable().is_err() {
            return;
        }
        let newly_marked =
            self.versions.try_lock().map(|mut versions| versions.record_slow_scan(keyspace));
        let did_freeze = self.commit.try_lock().is_some_and(|mut commit| {
            let memtable = commit.active.memtable(keyspace);
            let slows_scans = memtable.is_some_and(|memtable| {
                memtable.tombstone_count() * 2 > memtable.len()
                    || memtable.range_tombstone_bytes() > 0
            });
            // A failure here can be ignored: the next writer gets it from the health state or by
            // retrying the switch.
            slows_scans
                && (self.schedule.frozen_count() as u64) < MEMTABLE_COUNT_MAX - 1
                && self.freeze(&mut commit, 0, 0).is_ok()
        });
        if newly_marked == Some(true) || did_freeze {
            self.schedule.wake();
        }
    }
}
