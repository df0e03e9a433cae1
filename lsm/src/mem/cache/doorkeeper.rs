//! Admits a value from a blob file to a full cache only when it is read a second time, like the
//! doorkeeper of TinyLFU.
//!
//! Values are many and large, while the table blocks that point to them are few and needed by every
//! read. Values that are read once would otherwise evict those blocks, and each such read would pay
//! for an eviction and for writing to cold memory. The same holds for a value that would be evicted
//! before its next read, so the misses of larger values are forgotten sooner.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU16, Ordering};

/// The doorkeeper has one slot for this many bytes of the memory limit.
const BYTES_PER_SLOT: usize = 4 << 10;

/// Fingerprints of the keys that recently missed the cache.
pub(super) struct Doorkeeper {
    /// Allocated when the cache first fills up.
    slots: OnceLock<Box<[AtomicU16]>>,
    slot_count: usize,
}

impl Doorkeeper {
    /// Creates the doorkeeper of a cache with this memory limit.
    pub(super) fn new(limit_bytes: u64) -> Doorkeeper {
        let slot_count = limit_bytes as usize / BYTES_PER_SLOT;
        Doorkeeper { slots: OnceLock::new(), slot_count: slot_count.max(1) }
    }

    /// Records a miss of `key`, and returns true if it has missed recently: within about as many
    /// misses as values of its size fit into a quarter of the memory limit.
    pub(super) fn admits(&self, key: u64, value_bytes: usize) -> bool {
        let slots =
            self.slots.get_or_init(|| (0..self.slot_count).map(|_| AtomicU16::new(0)).collect());
        let hash = xxhash_rust::xxh3::xxh3_64(&key.to_le_bytes());
        let used_count = slots.len().div_ceil((4 * value_bytes / BYTES_PER_SLOT).max(1));
        let slot = &slots[((u128::from(hash) * used_count as u128) >> 64) as usize];
        let fingerprint = hash as u16 | 1;
        let has_missed = slot.load(Ordering::Relaxed) == fingerprint;
        slot.store(fingerprint, Ordering::Relaxed);
        has_missed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Misses `key_count` keys twice in turn, and returns how many the second pass admits.
    fn admitted_count(key_count: u64, value_bytes: usize) -> usize {
        let doorkeeper = Doorkeeper::new(64 << 20);
        let pass = || (0..key_count).filter(|key| doorkeeper.admits(*key, value_bytes)).count();
        assert!(pass() < 5);
        pass()
    }

    #[test]
    fn value_is_admitted_only_if_its_reuse_distance_fits_the_cache() {
        assert!(admitted_count(100, 10_000) > 90);
        assert!(admitted_count(10_000, 1_000) > 5_000);
        assert!(admitted_count(10_000, 10_000) < 200);
    }
}
