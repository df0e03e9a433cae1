//! The accounts of disk space: the last measurement, and the space reserved for running jobs.

use crate::base::sync::Mutex;
use crate::base::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use crate::file::table_writer::SpaceMeter;
use crate::job::pick::CompactionPlan;
use crate::job::space::{Assessment, step_bytes};
use crate::version::garbage::DataSize;
use std::sync::Arc;

/// The accounts of disk space. Its lock is taken last.
#[derive(Debug, Default)]
pub(crate) struct SpaceAccounts {
    pub(super) state: Mutex<State>,
    /// The sum of the reservations of compactions.
    compaction_bytes: AtomicU64,
    /// What that sum may grow to, as of the last measurement.
    compaction_bytes_max: AtomicU64,
    /// The part of that space that must be free again once the compactions have ended.
    kept_bytes: AtomicU64,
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
    /// What deletes may take of a short reserve before the next one pauses.
    pub(super) unpaused_bytes: u64,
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

/// The reservation of a compaction. It grows with the output, for as long as the capacity allows.
#[derive(Debug)]
pub(crate) struct CompactionSpace {
    accounts: Arc<SpaceAccounts>,
    /// See [`CompactionPlan::steady_bytes`]. The picker has allowed for this much.
    steady_bytes: u64,
    usage: Mutex<CompactionUsage>,
}

#[derive(Debug, Default)]
struct CompactionUsage {
    reserved_bytes: u64,
    written_bytes: u64,
    /// The optional writes that have been admitted.
    optional_bytes: u64,
    has_overflowed: bool,
}

impl CompactionSpace {
    /// Records that the files written so far have been removed.
    pub(crate) fn restart(&self) {
        let mut usage = self.usage.lock();
        (usage.written_bytes, usage.optional_bytes) = (0, 0);
    }

    /// Returns true if the output may grow to `bytes`, which exceed the steady size.
    fn may_grow_to(&self, usage: &CompactionUsage, bytes: u64) -> bool {
        let accounts = &self.accounts;
        // The inputs are freed at the end, and restore that much of the reserve.
        let kept_bytes = accounts.kept_bytes.load(Ordering::Relaxed);
        let other_bytes = accounts.compaction_bytes.load(Ordering::Relaxed) - usage.reserved_bytes;
        other_bytes + bytes + kept_bytes.saturating_sub(self.steady_bytes)
            <= accounts.compaction_bytes_max.load(Ordering::Relaxed)
    }

    /// Returns the size that the output would have reached, if that was refused.
    pub(crate) fn overflow_bytes(&self) -> Option<u64> {
        let usage = self.usage.lock();
        usage.has_overflowed.then_some(usage.written_bytes)
    }
}

impl SpaceMeter for CompactionSpace {
    fn charge(&self, bytes: u64) -> bool {
        let (mut usage, accounts) = (self.usage.lock(), &self.accounts);
        usage.written_bytes += bytes;
        let extra_bytes = usage.written_bytes.saturating_sub(usage.reserved_bytes);
        if usage.written_bytes > self.steady_bytes {
            usage.has_overflowed |= !self.may_grow_to(&usage, usage.written_bytes);
        }
        if !usage.has_overflowed {
            usage.reserved_bytes += extra_bytes;
            accounts.compaction_bytes.fetch_add(extra_bytes, Ordering::Relaxed);
        }
        !usage.has_overflowed
    }

    fn admit_optional(&self, bytes: u64) -> bool {
        let mut usage = self.usage.lock();
        // Half of the room is a margin for other jobs and writes, since nothing is reserved yet.
        let fits = self.may_grow_to(&usage, self.steady_bytes + 2 * (usage.optional_bytes + bytes));
        usage.optional_bytes += if fits { bytes } else { 0 };
        fits
    }
}

impl Drop for CompactionSpace {
    fn drop(&mut self) {
        let bytes = self.usage.lock().reserved_bytes;
        self.accounts.compaction_bytes.fetch_sub(bytes, Ordering::Relaxed);
    }
}

impl SpaceAccounts {
    /// Reserves `bytes` for the output of `plan`.
    pub(crate) fn reserve_for_compaction(
        self: &Arc<Self>,
        plan: &CompactionPlan,
        bytes: u64,
    ) -> Arc<CompactionSpace> {
        self.compaction_bytes.fetch_add(bytes, Ordering::Relaxed);
        let usage = Mutex::new(CompactionUsage { reserved_bytes: bytes, ..Default::default() });
        Arc::new(CompactionSpace {
            accounts: Arc::clone(self),
            steady_bytes: plan.steady_bytes(),
            usage,
        })
    }

    /// Applies a measurement, at which compactions had reserved `compaction_bytes`.
    pub(super) fn set_growth_limit(&self, space: &Assessment, compaction_bytes: u64) {
        // Reservations can exceed the capacity.
        let excess_bytes = space.capacity.excess_bytes();
        let bytes_max = (compaction_bytes + space.growth_bytes()).saturating_sub(excess_bytes);
        self.compaction_bytes_max.store(bytes_max, Ordering::Relaxed);
        self.kept_bytes.store(space.capacity.reserve_bytes / 4 * 3, Ordering::Relaxed);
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
