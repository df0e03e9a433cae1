//! Divides the disk space reserve among the writes that may use it.
//!
//! Deletes proceed while at most 1/4 of it is taken, and marked writes have another 1/8. The rest
//! is left to compactions. Other programs, or the deletes before a restart, may have taken that
//! rest. Deletes then pause at intervals, so that compactions can use what is left.

use crate::base::sync::atomic::Ordering;
use crate::db::state::inner::DbInner;
use crate::db::state::space_accounts::ReserveBaseline;
use crate::job::space::{
    Assessment, DELETE_SHARE_DIVISOR, DISK_BLOCK_BYTES, MARKED_SHARE_DIVISOR,
    RESERVE_FLOOR_BYTES_MAX,
};

/// Range deletes may exceed the share of the deletes by the reserve divided by this.
const OVERDRAFT_DIVISOR: u64 = 16;
/// Between two pauses, deletes take the reserve divided by this.
const PAUSE_DIVISOR: u64 = 16;

impl DbInner {
    /// Returns true if the writes that use the reserve, with `bytes` more, have taken at most 1/4
    /// of it.
    pub(crate) fn fits_delete_share(&self, space: &Assessment, bytes: u64) -> bool {
        self.with_baseline(space, |baseline, taken_bytes| {
            let fits = taken_bytes + bytes <= baseline.reserve_bytes / DELETE_SHARE_DIVISOR;
            if fits {
                baseline.overdraft_bytes = 0;
            }
            fits
        })
    }

    /// Counts an admitted delete of `bytes`, and returns true if it should pause.
    pub(crate) fn charge_delete(&self, space: &Assessment, bytes: u64) -> bool {
        space.is_reserve_short(bytes)
            && self.with_baseline(space, |baseline, _| {
                let left_bytes = baseline.unpaused_bytes.checked_sub(bytes);
                baseline.unpaused_bytes =
                    left_bytes.unwrap_or(baseline.reserve_bytes / PAUSE_DIVISOR);
                left_bytes.is_none()
            })
    }

    /// Returns true if `bytes` fit in the share of the marked writes, whatever deletes have taken
    /// of their own.
    pub(crate) fn fits_marked_share(&self, space: &Assessment, bytes: u64) -> bool {
        self.with_baseline(space, |baseline, taken_bytes| {
            baseline.marked_bytes = baseline.marked_bytes.min(taken_bytes);
            let share_bytes = baseline.reserve_bytes / MARKED_SHARE_DIVISOR;
            let total_bytes_max = share_bytes + baseline.reserve_bytes / DELETE_SHARE_DIVISOR;
            // The count misses the overhead of tiny writes and files, which the total includes.
            baseline.marked_bytes + bytes <= share_bytes && taken_bytes + bytes <= total_bytes_max
        })
    }

    /// Counts an admitted marked write of `bytes`.
    pub(crate) fn record_marked_write(&self, bytes: u64) {
        if let Some(baseline) = &mut self.space.state.lock().reserve_baseline {
            baseline.marked_bytes += bytes;
        }
    }

    /// Gives deletes their share again if no tombstone is left of the earlier ones. Compactions can
    /// have taken it, because each table that they split takes more disk blocks. Returns true if
    /// the share has grown.
    pub(crate) fn renew_delete_share(&self, space: &Assessment) -> bool {
        let read_state = self.current.state_full();
        let has_tombstones = read_state.versions.iter().any(|version| {
            !version.range_tombstones().is_empty()
                || version.tables().any(|(_, table)| table.info().tombstone_count > 0)
        });
        let is_settled = !has_tombstones
            && read_state.frozen.is_empty()
            && !read_state.active.has_deletes()
            && self.table_context.obsolete_bytes.load(Ordering::Relaxed) == 0;
        is_settled
            && self.with_baseline(space, |baseline, taken_bytes| {
                // Deletes do keep their change files.
                let change_bytes =
                    space.usage.retained_bytes.saturating_sub(baseline.retained_bytes);
                let other_bytes = taken_bytes.saturating_sub(baseline.marked_bytes + change_bytes);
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
        let used_bytes = space.usage.committed_bytes() - space.usage.reserved_bytes;
        let usable_bytes = space.disk_available_bytes + self.ballast.bytes();
        // Writes share a part of the reserve even if the disk seems to have no space.
        let reserve_bytes =
            space.capacity.reserve_bytes.min(usable_bytes.max(RESERVE_FLOOR_BYTES_MAX));
        let mut state = self.space.state.lock();
        let baseline = state.reserve_baseline.get_or_insert(ReserveBaseline {
            used_bytes,
            reserve_bytes,
            retained_bytes: space.usage.retained_bytes,
            marked_bytes: 0,
            overdraft_bytes: 0,
            unpaused_bytes: 0,
        });
        let taken_bytes = used_bytes.saturating_sub(baseline.used_bytes);
        check(baseline, taken_bytes)
    }

    /// Returns true if a range delete of `bytes` may exceed the share of the deletes. The first one
    /// always may, whatever has taken that share.
    pub(crate) fn take_overdraft(&self, bytes: u64) -> bool {
        // Each one is flushed alone, which writes to the manifest and creates a change file, unless
        // an earlier flush is still waiting for space.
        let flush_bytes = if self.schedule.frozen_count() == 0 { DISK_BLOCK_BYTES } else { 0 };
        self.space.state.lock().reserve_baseline.as_mut().is_none_or(|baseline| {
            let taken_bytes = baseline.overdraft_bytes;
            baseline.overdraft_bytes += bytes + flush_bytes;
            taken_bytes < baseline.reserve_bytes / OVERDRAFT_DIVISOR
        })
    }
}
