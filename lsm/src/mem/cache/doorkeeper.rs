//! Admits a value from a blob file to a full cache only when it is read a second time, like the
//! doorkeeper of TinyLFU.
//!
//! Values are many and large, while the table blocks that point to them are few and needed by every
//! read. Values that are read once would otherwise evict those blocks, and each such read would pay
//! for an eviction and for writing to cold memory.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU16, Ordering};

/// Fingerprints of the keys that recently missed the cache.
#[derive(Debug)]
pub(super) struct Doorkeeper {
    /// Allocated when the cache first fills up.
    slots: OnceLock<Box<[AtomicU16]>>,
    slot_count: usize,
}

impl Doorkeeper {
    /// Creates a doorkeeper that remembers about `slot_count` misses.
    pub(super) fn new(slot_count: usize) -> Doorkeeper {
        Doorkeeper { slots: OnceLock::new(), slot_count: slot_count.max(1) }
    }

    /// Records a miss of `key`, and returns true if it has missed recently.
    pub(super) fn admits(&self, key: u64) -> bool {
        let slots =
            self.slots.get_or_init(|| (0..self.slot_count).map(|_| AtomicU16::new(0)).collect());
        let hash = xxhash_rust::xxh3::xxh3_64(&key.to_le_bytes());
        let slot = &slots[((u128::from(hash) * slots.len() as u128) >> 64) as usize];
        let fingerprint = hash as u16 | 1;
        let has_missed = slot.load(Ordering::Relaxed) == fingerprint;
        slot.store(fingerprint, Ordering::Relaxed);
        has_missed
    }
}
