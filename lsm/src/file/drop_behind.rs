//! Drop-behind for compaction inputs. A table that is read only by its compaction is evicted from
//! the page cache as the compaction advances. If a user read arrives after all, the evicted pages
//! are read back in.
//!
//! The compaction's output then reuses the input's pages instead of evicting other data. It also
//! avoids freeing gigabytes at once when the inputs are deleted, which stalls a virtual machine
//! that returns free pages to its host.
//!
//! All of this is advisory and never affects results. A compaction that fails, or is interrupted by
//! a close, leaves the evicted ranges uncached.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// Eviction granularity. Equals the size of the table writer's write requests.
const EVICT_BYTES: u64 = 512 << 10;
/// Largest page cache folio. The kernel evicts only whole folios, so evicted ranges start at a
/// multiple of this size.
const FOLIO_BYTES_MAX: u64 = 2 << 20;

/// Tracks how much of one table was evicted from the page cache. Used only by the job that has
/// reserved the table.
#[derive(Debug, Default)]
pub(crate) struct DropBehind {
    /// Everything before this offset has been evicted.
    evicted_end: AtomicU64,
    /// Set by `undo`. Nothing is evicted afterwards.
    is_undone: AtomicBool,
}

impl DropBehind {
    /// Records that everything before `offset` has been read, and returns the range to evict, if
    /// any.
    #[inline]
    pub(crate) fn advance(&self, offset: u64) -> Option<Range<u64>> {
        let evicted_end = self.evicted_end.load(Ordering::Relaxed);
        let end = offset / EVICT_BYTES * EVICT_BYTES;
        if end <= evicted_end || self.is_undone.load(Ordering::Relaxed) {
            return None;
        }
        self.evicted_end.store(end, Ordering::Relaxed);
        Some(evicted_end / FOLIO_BYTES_MAX * FOLIO_BYTES_MAX..end)
    }

    /// Stops further eviction and returns the range to read back in.
    pub(crate) fn undo(&self) -> Range<u64> {
        self.is_undone.store(true, Ordering::Relaxed);
        0..self.evicted_end.swap(0, Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn evicts_only_read_ranges_and_undo_reloads_them_once() {
        let drop_behind = DropBehind::default();
        let read_offsets =
            [0, EVICT_BYTES - 1, EVICT_BYTES + 1, 7, 5 * EVICT_BYTES, 6 * EVICT_BYTES];
        let evicted: Vec<_> =
            read_offsets.into_iter().filter_map(|offset| drop_behind.advance(offset)).collect();
        assert_eq!(evicted, [0..EVICT_BYTES, 0..5 * EVICT_BYTES, FOLIO_BYTES_MAX..6 * EVICT_BYTES]);
        assert_eq!(drop_behind.undo(), 0..6 * EVICT_BYTES);
        assert_eq!((drop_behind.advance(9 * EVICT_BYTES), drop_behind.undo()), (None, 0..0));
    }
}
