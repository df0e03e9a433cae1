//! Speeds up repeated scans over long runs of deleted entries, such as the head of a queue.
//!
//! Until a compaction removes them, a scan must visit each deleted entry, at about 0.5 s per
//! million. A scan that skips a run therefore records it in the active memtable as an *empty
//! range*, which later scans pass with one seek. An empty range is not a write. It has no sequence
//! number, so snapshots, conflict checks, the WAL and the change feed are unaffected.
//!
//! The range must not have been written since the scan's sequence number. Every write goes
//! through the active memtable, starts a new one (an ingest or a large batch), or is a load. It is
//! therefore enough that the active memtable and the last load are older than that sequence number,
//! and that the memtable has no newer entry in the range. If this does not hold, or the scan would
//! have to wait for the commit lock, the run is left to the next scan.

use crate::base::key::{KeyspaceId, SequenceNumber};
use crate::base::options::MEMTABLE_COUNT_MAX;
use crate::db::state::DbInner;
use crate::mem::generation::RangeWrites;
use crate::mem::memtable::ReadPoint;

/// The most entries that a scan examines under the commit lock, which takes about 1 ms.
const CHECKED_ENTRIES_MAX: usize = 64 << 10;

/// A run of consecutive deleted keys that a scan skipped.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TombstoneRun<'a> {
    pub(crate) keyspace: KeyspaceId,
    /// The smallest deleted key.
    pub(crate) smallest: &'a [u8],
    /// The largest deleted key.
    pub(crate) largest: &'a [u8],
    /// The number of entries that the scan stepped over.
    pub(crate) count: usize,
    /// The point at which the scan read.
    pub(crate) reader: ReadPoint,
    /// The scan saw every write up to this sequence number.
    pub(crate) complete_through: SequenceNumber,
}

impl DbInner {
    /// Records a run as an empty range, if it is provably still empty and that requires no waiting.
    #[cold]
    pub(crate) fn record_tombstone_run(&self, run: &TombstoneRun<'_>) {
        let Some(commit) = self.commit.try_lock() else { return };
        let sequence = run.complete_through.min(run.reader.sequence);
        if commit.active_base_sequence.max(self.current.bulk_load_sequence()) > sequence {
            return;
        }
        let (start, end) = (run.smallest, &[run.largest, &[0]].concat()[..]);
        // The check may cost a few times as much as the scan did.
        let steps_max = run.count.saturating_mul(4).min(CHECKED_ENTRIES_MAX);
        let bounds = (Some(start), Some(end));
        let writes = commit.active.writes_since(run.keyspace, bounds, sequence, steps_max);
        if writes == RangeWrites::None {
            commit.active.add_empty_range(run.keyspace, start, end, run.reader);
        }
    }

    /// Requests a flush and a compaction after a scan has skipped many deleted entries. Gives up
    /// instead of waiting for the commit lock, the `versions` lock or a flush, because the next
    /// scan repeats the request.
    #[cold]
    pub(crate) fn request_tombstone_compaction(&self, keyspace: KeyspaceId) {
        if self.check_modifiable().is_err() {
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
                && self.freeze(&mut commit, 0).is_ok()
        });
        if newly_marked == Some(true) || did_freeze {
            self.schedule.wake();
        }
    }
}
