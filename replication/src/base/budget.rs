//! Byte budgets that bound the memory of requests in flight, across all keyspaces of a node.

use super::bulk_buffer::BulkLimits;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// A number of bytes that [`Charge`]s share.
///
/// A charge counts for at most 75% of the limit. An oversized request can therefore run, but only
/// one at a time, and it leaves room for small requests.
#[derive(Debug)]
pub(crate) struct Budget {
    limit_bytes: usize,
    /// Shards that charge at the same moment can exceed the limit by one charge each.
    used_bytes: AtomicUsize,
}

/// Bytes taken from a [`Budget`], returned on drop.
#[derive(Debug)]
pub(crate) struct Charge {
    budget: Arc<Budget>,
    bytes: usize,
}

impl Budget {
    pub(crate) fn new(limit_bytes: usize) -> Arc<Budget> {
        Arc::new(Budget { limit_bytes, used_bytes: AtomicUsize::new(0) })
    }

    /// Takes `bytes`, or returns `None` if they do not fit.
    pub(crate) fn try_charge(self: &Arc<Budget>, bytes: usize) -> Option<Charge> {
        let mut charge = self.empty_charge();
        charge.try_grow_to(bytes).then_some(charge)
    }

    /// Like [`Budget::try_charge`], but never admits an oversized charge.
    pub(crate) fn try_charge_whole(self: &Arc<Budget>, bytes: usize) -> Option<Charge> {
        self.try_charge(bytes).filter(|charge| charge.bytes == bytes)
    }

    /// Returns a charge of 0 bytes that can grow later.
    pub(crate) fn empty_charge(self: &Arc<Budget>) -> Charge {
        Charge { budget: Arc::clone(self), bytes: 0 }
    }

    fn used_bytes(&self) -> usize {
        self.used_bytes.load(Ordering::Relaxed)
    }

    fn cap_charge(&self, bytes: usize) -> usize {
        bytes.min(self.limit_bytes / 4 * 3)
    }
}

impl Charge {
    /// Grows the charge to `bytes` in total. Returns false if they do not fit.
    pub(crate) fn try_grow_to(&mut self, bytes: usize) -> bool {
        let extra_bytes = self.budget.cap_charge(bytes).saturating_sub(self.bytes);
        let fits = extra_bytes == 0
            || self.budget.used_bytes().saturating_add(extra_bytes) <= self.budget.limit_bytes;
        if fits {
            self.grow_to(bytes);
        }
        fits
    }

    /// Grows the charge to `bytes` in total, even past the limit: the memory is already in use.
    pub(crate) fn grow_to(&mut self, bytes: usize) {
        let extra_bytes = self.budget.cap_charge(bytes).saturating_sub(self.bytes);
        if extra_bytes > 0 {
            self.budget.used_bytes.fetch_add(extra_bytes, Ordering::Relaxed);
            self.bytes += extra_bytes;
        }
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        if self.bytes > 0 {
            self.budget.used_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
        }
    }
}

/// The budgets of a node. Clones share them.
#[derive(Clone, Debug)]
pub(crate) struct Budgets {
    /// Writes that this node coordinates, until the response is sent and they are stored locally.
    pub(crate) writes: Arc<Budget>,
    /// Writes forwarded to another coordinator. They have a budget of their own, so that nodes
    /// that forward to each other still have room to coordinate.
    pub(crate) forwards: Arc<Budget>,
    /// Writes that were acknowledged to the client but not yet by a slow replica.
    pub(crate) stragglers: Arc<Budget>,
    /// Records that peers have sent, until they are stored. A replica that is slower than the
    /// quorum would otherwise collect them without limit.
    pub(crate) received: Arc<Budget>,
    /// Records that reads and read-modify-write steps hold.
    pub(crate) records: Arc<Budget>,
    /// The filters of the receipts of Raft leaders.
    pub(crate) filters: Arc<Budget>,
    /// The runs of tombstones that scans skip.
    pub(crate) tombstone_runs: Arc<Budget>,
    pub(crate) bulk_loads: BulkLimits,
}

impl Budgets {
    /// Splits `bytes` between the budgets of requests. Received records get 2/7 on top, tablet
    /// copies 1/14, filters 1/28, and runs of tombstones 1/56.
    pub(crate) fn new(bytes: usize) -> Budgets {
        let share = bytes / 7;
        Budgets {
            writes: Budget::new(2 * share),
            forwards: Budget::new(2 * share),
            stragglers: Budget::new(share),
            received: Budget::new(2 * share),
            records: Budget::new(2 * share),
            filters: Budget::new(share / 4),
            tombstone_runs: Budget::new(share / 8),
            bulk_loads: BulkLimits::new(share / 2),
        }
    }

    /// Estimates how long the writes in flight delay a response.
    ///
    /// Retransmission timers add this. Otherwise a loaded node would send everything in its queues
    /// again, and the extra load would lengthen the queues further.
    pub(crate) fn write_delay_us(&self) -> u64 {
        delay_us(self.writes.used_bytes() + self.forwards.used_bytes())
    }

    /// Like `write_delay_us`, for a replica that lags behind.
    pub(crate) fn straggler_delay_us(&self) -> u64 {
        delay_us(self.writes.used_bytes() + self.stragglers.used_bytes())
    }

    /// Like `write_delay_us`, for reads. Writes do not count, so that reads still avoid a slow
    /// replica quickly.
    pub(crate) fn read_delay_us(&self) -> u64 {
        delay_us(self.records.used_bytes())
    }
}

fn delay_us(queued_bytes: usize) -> u64 {
    /// Fewer bytes cause no noticeable delay.
    const FREE_BYTES: usize = 256 << 10;
    /// A pessimistic rate: 2 MB/s.
    const BYTES_PER_US: usize = 2;
    const DELAY_US_MAX: u64 = 1_500_000;
    ((queued_bytes.saturating_sub(FREE_BYTES) / BYTES_PER_US) as u64).min(DELAY_US_MAX)
}

impl Default for Budgets {
    /// Budgets without a limit.
    fn default() -> Budgets {
        Budgets::new(usize::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_oversized_charge_fits_and_leaves_room_for_small_ones() {
        let budget = Budget::new(1000);
        let oversized = budget.try_charge(5000).unwrap();
        assert!(budget.try_charge(5000).is_none());
        let mut small = budget.try_charge(200).unwrap();
        assert!(!small.try_grow_to(300));
        drop(oversized);
        assert!(small.try_grow_to(300));
        drop(small);
        assert_eq!(budget.used_bytes(), 0);
    }
}
