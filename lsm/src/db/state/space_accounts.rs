//! The accounts of disk space: the last measurement, and the space reserved for running jobs.

use crate::base::sync::Mutex;
use crate::base::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use crate::job::space::step_bytes;
use crate::version::garbage::DataSize;

/// The accounts of disk space. Its lock is taken last.
#[derive(Debug, Default)]
pub(crate) struct SpaceAccounts {
    pub(super) state: Mutex<State>,
    /// The sum of the [`Reservation`]s of compactions.
    compaction_bytes: AtomicU64,
    /// The sum of the [`Reservation`]s of ingests, large batches and stalled writes.
    write_bytes: AtomicU64,
    /// True if an automatic compaction is running or due and the last one has not failed. With
    /// background threads, it is also true during a manual compaction. While it is false,
    /// throttling writers gains nothing.
    pub(crate) is_compacting: AtomicBool,
    /// True if data has been deleted from a full database, and no write has waited for its space.
    pub(crate) has_new_garbage: AtomicBool,
    /// The number of deletes that wait for space.
    pub(crate) waiting_deletes: AtomicU64,
}

#[derive(Debug, Default)]
pub(super) struct State {
    pub(super) data: DataSize,
    pub(super) table_bytes: u64,
    pub(super) manifest_bytes: u64,
    pub(super) disk_capacity_bytes: u64,
    /// The limits of the last assessment, if there was one.
    pub(super) capacity_bytes: Option<u64>,
    pub(super) target_bytes: Option<u64>,
    /// Set while the headroom is exhausted.
    pub(super) reserve_baseline: Option<ReserveBaseline>,
}

/// The state at the time when writes began to use the reserve. Their shares are counted from here,
/// so they remain if other programs take the disk space.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReserveBaseline {
    pub(super) used_bytes: u64,
    pub(super) reserve_bytes: u64,
    pub(super) retained_bytes: u64,
    /// An upper bound on what marked writes have taken.
    pub(super) marked_bytes: u64,
    /// What range deletes have taken since the share of the deletes was last sufficient.
    pub(super) overdraft_bytes: u64,
}

/// Counts disk space as committed until it is dropped, for files that are about to be written.
#[derive(Debug)]
pub(crate) struct Reservation<'a> {
    sum: &'a AtomicU64,
    bytes: u64,
}

impl<'a> Reservation<'a> {
    fn new(sum: &'a AtomicU64, bytes: u64) -> Reservation<'a> {
        sum.fetch_add(bytes, Ordering::Relaxed);
        Reservation { sum, bytes }
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.sum.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

impl SpaceAccounts {
    pub(crate) fn reserve_for_compaction(&self, bytes: u64) -> Reservation<'_> {
        Reservation::new(&self.compaction_bytes, bytes)
    }

    pub(crate) fn reserve_for_write(&self, bytes: u64) -> Reservation<'_> {
        Reservation::new(&self.write_bytes, bytes)
    }

    /// Returns how much the manifest may grow before it is rewritten to save space.
    pub(crate) fn manifest_spare_bytes(&self) -> u64 {
        self.step_bytes() / 8
    }

    /// Returns the largest size of a new file under the capacity that was last measured.
    pub(crate) fn step_bytes(&self) -> u64 {
        self.state.lock().capacity_bytes.map_or(u64::MAX, step_bytes)
    }

    /// Returns the bytes reserved for compactions and for writes.
    pub(crate) fn reservations(&self) -> (u64, u64) {
        (self.compaction_bytes.load(Ordering::Relaxed), self.write_bytes.load(Ordering::Relaxed))
    }
}
