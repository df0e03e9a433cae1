//! Per-thread performance counters, collected during [`Db::measure`](crate::db::Db::measure).
//!
//! The counters are thread-local. When a thread is not being measured, each instrumentation point
//! costs one thread-local load and one branch.

use crate::base::clock::Clock;
use std::cell::{Cell, RefCell};
use std::mem::ManuallyDrop;
use std::sync::Arc;
use std::time::Duration;

/// Performance counters for the operations that one thread ran inside
/// [`Db::measure`](crate::db::Db::measure). Work done by the database's background threads is not
/// included.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub struct PerfContext {
    /// Number of memtables searched by gets.
    pub memtables_searched: u64,
    /// Number of memtables skipped because their key filter ruled out the key.
    pub memtables_passed: u64,
    /// Number of tables whose key range contained the key, in single-key gets.
    pub tables_considered: u64,
    /// Number of considered tables that were skipped because their filter ruled out the key.
    pub filter_negatives: u64,
    /// Number of considered tables that were searched without finding the key, including tables
    /// that have no filter.
    pub filter_false_positives: u64,
    /// Number of tables that scans skipped because their prefix filter ruled out the prefix shared
    /// by all keys within the scan's bounds.
    pub prefix_negatives: u64,
    /// Number of blocks read from disk individually. Excludes blocks read in a batch for several
    /// keys or sources.
    pub blocks_read: u64,
    /// On-disk size in bytes of the blocks counted in `blocks_read`.
    pub bytes_read: u64,
    /// Number of blocks counted in `blocks_read` that had to be decompressed.
    pub decompressions: u64,
    /// Time spent reading, verifying and decompressing the blocks counted in `blocks_read`.
    pub read_time: Duration,
    /// Time that writes were delayed by write throttling.
    pub pace_time: Duration,
    /// Time that writes were stalled waiting for a free memtable or for disk space.
    pub memtable_time: Duration,
    /// Time that [`Durability::Sync`](crate::Durability::Sync) writes waited for the WAL to be
    /// synced.
    pub sync_time: Duration,
    /// Number of deleted entries that scans stepped over.
    pub deleted_entries_skipped: u64,
    /// Number of operands that were passed to merge operators to compute values.
    pub merge_operands_applied: u64,
    /// Number of range tombstone fragments that were visited by range deletes, by conflict checks,
    /// and by reads that predate a range delete.
    pub range_tombstone_steps: u64,
    /// Number of entries that were examined to find out whether a key range has been written, as
    /// the conflict check of a transaction does.
    pub conflict_check_steps: u64,
}

/// The counters of a thread, and the clock that times its work.
type Counting = (PerfContext, Arc<dyn Clock>);

thread_local! {
    static IS_MEASURED: Cell<bool> = const { Cell::new(false) };
    /// It is `None` outside of `measure`, so it needs no destructor, and stays usable in those of
    /// other variables.
    static MEASUREMENT: RefCell<ManuallyDrop<Option<Counting>>> =
        const { RefCell::new(ManuallyDrop::new(None)) };
}

/// Calls `add` to update the counters if this thread is being measured.
#[inline(always)]
pub(crate) fn count(add: impl FnOnce(&mut PerfContext)) {
    if IS_MEASURED.get() {
        count_measured(add);
    }
}

#[cold]
fn count_measured(add: impl FnOnce(&mut PerfContext)) {
    MEASUREMENT.with_borrow_mut(|measured| {
        if let Some((context, _)) = &mut **measured {
            add(context);
        }
    });
}

/// Runs `work` and, if this thread is being measured, passes the elapsed time to `add`.
#[inline(always)]
pub(crate) fn timed<T>(
    add: impl FnOnce(&mut PerfContext, Duration),
    work: impl FnOnce() -> T,
) -> T {
    if !IS_MEASURED.get() {
        return work();
    }
    let now = || {
        let clock = MEASUREMENT.with_borrow(|m| m.as_ref().map(|(_, clock)| Arc::clone(clock)));
        clock.map_or(Duration::ZERO, |clock| clock.now())
    };
    let start = now();
    let result = work();
    let elapsed = now().saturating_sub(start);
    count_measured(|context| add(context, elapsed));
    result
}

/// A guard that ends a measurement and restores the enclosing one, even if the measured code
/// panics.
struct Measurement {
    outer: Option<(PerfContext, Arc<dyn Clock>)>,
}

impl Drop for Measurement {
    fn drop(&mut self) {
        IS_MEASURED.set(self.outer.is_some());
        MEASUREMENT.with_borrow_mut(|measured| **measured = self.outer.take());
    }
}

/// Runs `work` and returns its result with the counters for the calling thread. The counts of a
/// nested measurement are not added to the enclosing one.
pub(crate) fn measure<T>(clock: Arc<dyn Clock>, work: impl FnOnce() -> T) -> (T, PerfContext) {
    let outer = MEASUREMENT.with_borrow_mut(|it| it.replace((PerfContext::default(), clock)));
    IS_MEASURED.set(true);
    let _measurement = Measurement { outer };
    let result = work();
    (
        result,
        MEASUREMENT.with_borrow_mut(|it| it.take()).map(|(context, _)| context).unwrap_or_default(),
    )
}
