//! Where the newest version of a key lies in a generation, by the key's hash: a read of what was written lately needs no search through
//! towers and leaves, nor among the many versions of a key that everybody writes.
//!
//! A key has one bucket of four slots, without chains: a fifth key drives out the one that lies first in the arena, which is then searched for as if
//! there were no index. So an insert looks at one cache line and stores one word. The bits of a slot that no place in the arena needs hold a fingerprint of the key;
//! keys of one bucket with the same fingerprint share a slot.
//!
//! Promises:
//! 1. If the slot of a key names an entry with that key, it is the newest version that was published: a later one would have taken the slot. Who meets the key in two slots, driven
//!    out and back between two loads, has the older one from a time when it was the newest.
//! 2. That entry is of the same keyspace. Entries do not say theirs, but one key has another bucket in each.

use crate::base::key::KeyspaceId;
use crate::base::prefetch::prefetch;
use crate::base::sync::fine::{AtomicU32, Ordering};
use crate::mem::arena::UNIT_BYTES;
use crate::mem::entry::EntryUnit;
use std::hint::select_unpredictable;

/// Slots of a bucket. In a model each look multiplies the orders.
const WAYS: usize = if cfg!(loom) { 2 } else { 4 };
/// Arena bytes for each bucket: the index takes a thirty-second of the arena. In a model every bucket costs time.
const ARENA_BYTES_PER_BUCKET: usize = if cfg!(loom) { 8 << 10 } else { 512 };
/// Writers wait while a new index is filled, so beyond 2 MiB it knows only what was written last.
const BUCKET_COUNT_MAX: usize = 128 << 10;

/// A slot names the unit after the first one of its entry; 0 is empty.
#[derive(Debug, Default)]
#[repr(align(16))]
struct Bucket([AtomicU32; WAYS]);

/// See the head of the file.
#[derive(Debug)]
pub(super) struct KeyIndex {
    buckets: Box<[Bucket]>,
    /// The bits of a slot that name an entry.
    entry_mask: u32,
}

impl KeyIndex {
    /// An empty index for an arena of this size.
    pub(super) fn new(arena_bytes: usize) -> KeyIndex {
        let count = (arena_bytes / ARENA_BYTES_PER_BUCKET).min(BUCKET_COUNT_MAX);
        let entry_mask = (arena_bytes / UNIT_BYTES).next_power_of_two() - 1;
        KeyIndex {
            buckets: (0..count).map(|_| Bucket::default()).collect(),
            entry_mask: u32::try_from(entry_mask).unwrap_or(u32::MAX),
        }
    }

    /// Bytes of the index.
    pub(super) fn bytes(&self) -> usize {
        size_of_val(&*self.buckets)
    }

    /// The buckets of a key in one keyspace after the other lie side by side; behind the end there are none.
    #[inline]
    fn bucket(&self, keyspace: KeyspaceId, hash: u64) -> Option<&Bucket> {
        let first = ((u128::from(hash) * self.buckets.len() as u128) >> 64) as usize;
        self.buckets.get(first + keyspace.0 as usize)
    }

    #[inline]
    fn has_fingerprint(&self, slot: u32, hash: u64) -> bool {
        (slot ^ hash as u32) & !self.entry_mask == 0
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
        let Some(Bucket(slots)) = self.bucket(keyspace, hash) else { return };
        // Slots fill from the front and stay full, so the key's own comes before any that is empty.
        let first = (0..WAYS).fold(u64::MAX, |first, way| {
            let slot = slots[way].load(Ordering::Relaxed);
            let rank =
                select_unpredictable(self.has_fingerprint(slot, hash), 0, slot & self.entry_mask);
            first.min(u64::from(rank) << 8 | way as u64)
        });
        slots[usize::from(first as u8)]
            .store(hash as u32 & !self.entry_mask | (entry + 1), Ordering::Release);
    }

    /// The entry in the slot of a key; it may be that of another key.
    #[inline]
    pub(super) fn get(&self, keyspace: KeyspaceId, hash: u64) -> Option<EntryUnit> {
        let slots = self.bucket(keyspace, hash)?.0.iter().map(|slot| slot.load(Ordering::Acquire));
        // Without the key's fingerprint only its own slot is a small number.
        let entry =
            slots.map(|slot| (slot ^ (hash as u32 & !self.entry_mask)).wrapping_sub(1)).min()?;
        (entry < self.entry_mask).then_some(entry)
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    #[test]
    fn a_bucket_keeps_the_four_keys_that_were_written_last() {
        // Of one bucket. The first has the fingerprint of an empty slot, the second the one after it.
        let hashes = [0, (4 << 10) / UNIT_BYTES as u64, 1 << 29, 1 << 30, u64::from(u32::MAX)];
        for order in 0..if cfg!(miri) { 30 } else { 5_usize.pow(7) } {
            let (index, keyspace) = (KeyIndex::new(4 << 10), KeyspaceId(0));
            let mut kept: Vec<(u64, EntryUnit)> = Vec::new();
            for entry in 0..7 {
                let hash = hashes[order / 5_usize.pow(entry) % 5];
                index.set(keyspace, hash, entry);
                kept.retain(|it| it.0 != hash);
                kept.insert(0, (hash, entry));
                kept.truncate(WAYS);
                let wanted = |hash| kept.iter().find(|it| it.0 == hash).map(|it| it.1);
                assert_eq!(hashes.map(|hash| index.get(keyspace, hash)), hashes.map(wanted));
            }
        }
    }
}

/// See base/sync.rs for how to run it.
#[cfg(all(test, loom))]
mod loom_models {
    use super::*;
    use crate::base::sync::check;
    use std::sync::Arc;

    #[test]
    fn loom_a_key_that_changes_its_slot_is_never_older_than_was_published() {
        check("a key that changes its slot", 3, || {
            let (keyspace, [key, second, third]) = (KeyspaceId(0), [1 << 28, 2 << 28, 3 << 28]);
            let shared = Arc::new((KeyIndex::new(ARENA_BYTES_PER_BUCKET), AtomicU32::new(0)));
            let (index, published) = &*shared;
            index.set(keyspace, key, 0);
            index.set(keyspace, second, 1);
            let of_writer = Arc::clone(&shared);
            let writer = loom::thread::spawn(move || {
                let (index, published) = &*of_writer;
                index.set(keyspace, third, 2);
                index.set(keyspace, key, 3);
                published.store(3, Ordering::Release);
            });
            let newest = published.load(Ordering::Acquire);
            assert!(index.get(keyspace, key).is_none_or(|entry| entry == newest || entry == 3));
            writer.join().expect("it does not panic");
        });
    }
}
