//! A hash index from a key to its newest entry in a generation (the memtables of all keyspaces that
//! are flushed together). It lets reads of recently written keys skip the skiplist search,
//! including the search among the many versions of a hot key.
//!
//! Each key maps to one bucket of 4 slots, with no chaining. A fifth key evicts the slot with the
//! oldest entry, and reads of the evicted key fall back to the skiplist. An insert therefore reads
//! one cache line and stores one word. The bits of a slot that the arena offset does not need hold
//! a fingerprint of the key. Keys with the same bucket and fingerprint share a slot.
//!
//! Invariants:
//! 1. If a key's slot refers to an entry with that key, the entry is at least as new as every
//!    published version, because a later version would have replaced it. A reader can see a key in
//!    two slots if it was evicted and reinserted between two loads. The reader then gets the older
//!    entry, which was the newest when it was loaded.
//! 2. That entry belongs to the same keyspace. Entries do not record their keyspace, but a key maps
//!    to a different bucket in each keyspace.

use crate::base::key::KeyspaceId;
use crate::base::prefetch::prefetch;
use crate::base::sync::fine::{AtomicU32, Ordering};
use crate::mem::arena::UNIT_BYTES;
use crate::mem::entry::EntryOffset;
use crate::mem::zeroed::zeroed_slice;
use std::hint::select_unpredictable;

/// The number of slots per bucket. It is smaller under loom, where every load multiplies the
/// interleavings.
const WAYS: usize = if cfg!(loom) { 2 } else { 4 };
/// The index has one bucket per this many arena bytes, so its size is 1/32 of the arena. It is
/// smaller under loom, where every bucket slows the model.
const ARENA_BYTES_PER_BUCKET: usize = if cfg!(loom) { 8 << 10 } else { 512 };
/// Caps the index at 2 MiB, because writers wait while a new index is initialised. In a larger
/// arena, it covers only the most recent writes.
const BUCKET_COUNT_MAX: usize = 128 << 10;

/// Each slot holds a fingerprint and the entry's offset plus 1, or 0 if it is empty.
#[derive(Debug, Default)]
#[repr(align(16))]
struct Bucket([AtomicU32; WAYS]);

/// A lossy hash index with one writer and lock-free readers.
#[derive(Debug)]
pub(super) struct KeyIndex {
    buckets: Box<[Bucket]>,
    /// The bits of a slot that hold the entry offset.
    entry_mask: u32,
}

impl KeyIndex {
    /// Creates an empty index for an arena of `arena_bytes`.
    pub(super) fn new(arena_bytes: usize) -> KeyIndex {
        let count = (arena_bytes / ARENA_BYTES_PER_BUCKET).min(BUCKET_COUNT_MAX);
        let entry_mask = (arena_bytes / UNIT_BYTES).next_power_of_two() - 1;
        KeyIndex {
            // SAFETY: the default bucket is an array of atomic zeros.
            buckets: unsafe { zeroed_slice(count) },
            entry_mask: u32::try_from(entry_mask).unwrap_or(u32::MAX),
        }
    }

    /// Returns the size of the index in bytes.
    pub(super) fn bytes(&self) -> usize {
        size_of_val(&*self.buckets)
    }

    /// Returns the bucket of a key. The same key maps to consecutive buckets in consecutive
    /// keyspaces. Returns `None` past the last bucket, in which case the key is not indexed.
    #[inline]
    fn bucket(&self, keyspace: KeyspaceId, hash: u64) -> Option<&Bucket> {
        let first = ((u128::from(hash) * self.buckets.len() as u128) >> 64) as usize;
        self.buckets.get(first + keyspace.0 as usize)
    }

    #[inline]
    fn has_fingerprint(&self, slot: u32, hash: u64) -> bool {
        (slot ^ hash as u32) & !self.entry_mask == 0
    }

    /// Prefetches the bucket of a key.
    #[inline]
    pub(super) fn prefetch(&self, keyspace: KeyspaceId, hash: u64) {
        if let Some(bucket) = self.bucket(keyspace, hash) {
            prefetch(std::ptr::from_ref(bucket).cast());
        }
    }

    /// Records `entry` as the newest version of a key. Must be called after the entry is written
    /// and before its sequence number is published. Calls must not be concurrent.
    #[inline]
    pub(super) fn set(&self, keyspace: KeyspaceId, hash: u64, entry: EntryOffset) {
        debug_assert!(entry < self.entry_mask);
        let Some(Bucket(slots)) = self.bucket(keyspace, hash) else { return };
        // Choose the key's own slot, else an empty one, else the oldest. Slots fill from the front
        // and are never cleared, so the key's own slot precedes any empty one.
        let best = (0..WAYS).fold(u64::MAX, |best, way| {
            let slot = slots[way].load(Ordering::Relaxed);
            let rank =
                select_unpredictable(self.has_fingerprint(slot, hash), 0, slot & self.entry_mask);
            best.min(u64::from(rank) << 8 | way as u64)
        });
        slots[usize::from(best as u8)]
            .store(hash as u32 & !self.entry_mask | (entry + 1), Ordering::Release);
    }

    /// Returns the entry in the key's slot. It may belong to another key with the same fingerprint.
    #[inline]
    pub(super) fn get(&self, keyspace: KeyspaceId, hash: u64) -> Option<EntryOffset> {
        let slots = self.bucket(keyspace, hash)?.0.iter().map(|slot| slot.load(Ordering::Acquire));
        // XOR removes the fingerprint, so only a matching slot yields a value below `entry_mask`.
        let entry =
            slots.map(|slot| (slot ^ (hash as u32 & !self.entry_mask)).wrapping_sub(1)).min()?;
        (entry < self.entry_mask).then_some(entry)
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    #[test]
    fn bucket_keeps_the_four_most_recent_keys() {
        // All hashes map to one bucket. The first has the same fingerprint as an empty slot (0),
        // and the second has fingerprint 1.
        let hashes = [0, (4 << 10) / UNIT_BYTES as u64, 1 << 29, 1 << 30, u64::from(u32::MAX)];
        for order in 0..if cfg!(miri) { 30 } else { 5_usize.pow(7) } {
            let (index, keyspace) = (KeyIndex::new(4 << 10), KeyspaceId(0));
            let mut model: Vec<(u64, EntryOffset)> = Vec::new();
            for entry in 0..7 {
                let hash = hashes[order / 5_usize.pow(entry) % 5];
                index.set(keyspace, hash, entry);
                model.retain(|slot| slot.0 != hash);
                model.insert(0, (hash, entry));
                model.truncate(WAYS);
                let expected = |hash| model.iter().find(|slot| slot.0 == hash).map(|slot| slot.1);
                assert_eq!(hashes.map(|hash| index.get(keyspace, hash)), hashes.map(expected));
            }
        }
    }
}

/// Loom models. The `base::sync` module explains how to run them.
#[cfg(all(test, loom))]
mod loom_models {
    use super::*;
    use crate::base::sync::check;
    use std::sync::Arc;

    #[test]
    fn loom_key_that_changes_slot_is_never_stale() {
        check("a key that changes its slot", 3, || {
            let (keyspace, [key, second, third]) = (KeyspaceId(0), [1 << 28, 2 << 28, 3 << 28]);
            let shared = Arc::new((KeyIndex::new(ARENA_BYTES_PER_BUCKET), AtomicU32::new(0)));
            let (index, published) = &*shared;
            index.set(keyspace, key, 0);
            index.set(keyspace, second, 1);
            let writer_shared = Arc::clone(&shared);
            let writer = loom::thread::spawn(move || {
                let (index, published) = &*writer_shared;
                index.set(keyspace, third, 2);
                index.set(keyspace, key, 3);
                published.store(3, Ordering::Release);
            });
            let newest = published.load(Ordering::Acquire);
            assert!(index.get(keyspace, key).is_none_or(|entry| entry == newest || entry == 3));
            writer.join().expect("the writer thread panicked");
        });
    }
}
