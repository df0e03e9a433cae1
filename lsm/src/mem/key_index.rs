//! Where the newest version of a key lies in a generation, by the key's hash: a read of what was written lately needs no search through
//! towers and leaves, nor among the many versions of a key that everybody writes.
//!
//! A key has one bucket of two slots, without chains: a third key drives out the one that was written longer ago, which is then searched for as if
//! there were no index. So an insert costs one load and one store. The bits of a slot that no place in the arena needs hold a fingerprint of the key;
//! keys of one bucket with the same fingerprint share a slot.
//!
//! Promises:
//! 1. If the slot of a key names an entry with that key, it is the newest version that was published: a later one would have taken the slot.
//! 2. That entry is of the same keyspace. Entries do not say theirs, but one key has another bucket in each.

use crate::base::key::KeyspaceId;
use crate::base::prefetch::prefetch;
use crate::base::sync::fine::{AtomicU64, Ordering};
use crate::mem::arena::UNIT_BYTES;
use crate::mem::entry::EntryUnit;

/// Arena bytes for each bucket: the index takes a thirty-second of the arena. In a model every bucket costs time.
const ARENA_BYTES_PER_BUCKET: usize = if cfg!(loom) { 8 << 10 } else { 256 };
/// Writers wait while a new index is filled, so beyond 2 MiB it knows only what was written last.
const BUCKET_COUNT_MAX: usize = 256 << 10;
/// No entry begins in the last unit of an arena, or behind it.
const EMPTY: u32 = u32::MAX;

/// See the head of the file.
#[derive(Debug)]
pub(super) struct KeyIndex {
    /// The slot that was set last is the low half.
    buckets: Box<[AtomicU64]>,
    /// The bits of a slot that name an entry.
    entry_mask: u32,
}

impl KeyIndex {
    /// An empty index for an arena of this size.
    pub(super) fn new(arena_bytes: usize) -> KeyIndex {
        let count = (arena_bytes / ARENA_BYTES_PER_BUCKET).min(BUCKET_COUNT_MAX);
        let entry_mask = (arena_bytes / UNIT_BYTES).next_power_of_two() - 1;
        KeyIndex {
            buckets: (0..count).map(|_| AtomicU64::new(join(EMPTY, EMPTY))).collect(),
            entry_mask: u32::try_from(entry_mask).unwrap_or(u32::MAX),
        }
    }

    /// Bytes of the index.
    pub(super) fn bytes(&self) -> usize {
        size_of_val(&*self.buckets)
    }

    /// The buckets of a key in one keyspace after the other lie side by side; behind the end there are none.
    #[inline]
    fn bucket(&self, keyspace: KeyspaceId, hash: u64) -> Option<&AtomicU64> {
        let first = ((u128::from(hash) * self.buckets.len() as u128) >> 64) as usize;
        self.buckets.get(first + keyspace.0 as usize)
    }

    #[inline]
    fn has_fingerprint(&self, slot: u32, hash: u64) -> bool {
        (slot ^ hash as u32) & !self.entry_mask == 0
    }

    /// The slot that a key has or would take, and the other one.
    #[inline]
    fn choose(&self, bucket: u64, hash: u64) -> (u32, u32) {
        let (newer, older) = (bucket as u32, (bucket >> 32) as u32);
        if self.has_fingerprint(newer, hash) { (newer, older) } else { (older, newer) }
    }

    /// Asks the CPU for the bucket of a key.
    #[inline]
    pub(super) fn prefetch(&self, keyspace: KeyspaceId, hash: u64) {
        if let Some(bucket) = self.bucket(keyspace, hash) {
            prefetch(std::ptr::from_ref(bucket).cast());
        }
    }

    /// Notes the newest version of a key, which is written, before it is published. One caller at a time.
    #[inline]
    pub(super) fn set(&self, keyspace: KeyspaceId, hash: u64, entry: EntryUnit) {
        debug_assert!(entry < self.entry_mask);
        if let Some(bucket) = self.bucket(keyspace, hash) {
            let (_, other) = self.choose(bucket.load(Ordering::Relaxed), hash);
            bucket.store(join(hash as u32 & !self.entry_mask | entry, other), Ordering::Release);
        }
    }

    /// The entry in the slot of a key; it may be that of another key.
    #[inline]
    pub(super) fn get(&self, keyspace: KeyspaceId, hash: u64) -> Option<EntryUnit> {
        let (slot, _) = self.choose(self.bucket(keyspace, hash)?.load(Ordering::Acquire), hash);
        (slot != EMPTY && self.has_fingerprint(slot, hash)).then_some(slot & self.entry_mask)
    }
}

#[inline]
fn join(newer: u32, older: u32) -> u64 {
    u64::from(older) << 32 | u64::from(newer)
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    #[test]
    fn a_bucket_keeps_the_two_keys_that_were_written_last() {
        let (index, keyspace) = (KeyIndex::new(4 << 10), KeyspaceId(0));
        // The first has the fingerprint of an empty slot.
        let hashes = [u64::from(EMPTY), 1 << 30, 0];
        let steps = [
            (1, [None, Some(0), None]),
            (0, [Some(1), Some(0), None]),
            (0, [Some(2), Some(0), None]),
            (1, [Some(2), Some(3), None]),
            (2, [None, Some(3), Some(4)]),
        ];
        for (entry, (key, wanted)) in (0..).zip(steps) {
            index.set(keyspace, hashes[key], entry);
            assert_eq!(hashes.map(|hash| index.get(keyspace, hash)), wanted);
        }
    }
}
