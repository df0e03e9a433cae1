//! Where the newest version of a key lies in a generation, by the key's hash: a read of what was written lately needs no search through
//! towers and leaves, nor among the many versions of a key that everybody writes.
//!
//! One slot for each key, without chains: who comes later takes the slot, and the earlier key is searched for as if there were no index. So an
//! insert costs one store. In a full generation of entries of 100 bytes three keys in four still have their slot.
//!
//! Promises:
//! 1. If the slot of a key names an entry with that key, it is the newest version that was published: a later one would have taken the slot.
//! 2. That entry is of the same keyspace. Entries do not say theirs, but one key has another slot in each.

use crate::base::key::KeyspaceId;
use crate::base::prefetch::prefetch;
use crate::base::sync::fine::{AtomicU32, Ordering};
use crate::mem::entry::EntryUnit;

/// Arena bytes for each slot: the index takes a thirty-second of the arena. In a model every slot costs time.
const ARENA_BYTES_PER_SLOT: usize = if cfg!(loom) { 8 << 10 } else { 128 };
/// Writers wait while a new index is filled, so beyond 2 MiB it knows only what was written last.
const SLOT_COUNT_MAX: usize = 512 << 10;
/// No entry begins in the last unit of the largest arena.
const EMPTY: EntryUnit = EntryUnit::MAX;

/// See the head of the file.
#[derive(Debug)]
pub(super) struct KeyIndex {
    slots: Box<[AtomicU32]>,
}

impl KeyIndex {
    /// An empty index for an arena of this size.
    pub(super) fn new(arena_bytes: usize) -> KeyIndex {
        let count = (arena_bytes / ARENA_BYTES_PER_SLOT).min(SLOT_COUNT_MAX);
        KeyIndex { slots: (0..count).map(|_| AtomicU32::new(EMPTY)).collect() }
    }

    /// Bytes of the index.
    pub(super) fn bytes(&self) -> usize {
        size_of_val(&*self.slots)
    }

    /// The slots of a key in one keyspace after the other lie side by side; behind the end there are none.
    #[inline]
    fn slot(&self, keyspace: KeyspaceId, hash: u64) -> Option<&AtomicU32> {
        let first = ((u128::from(hash) * self.slots.len() as u128) >> 64) as usize;
        self.slots.get(first + keyspace.0 as usize)
    }

    /// Asks the CPU for the slot of a key.
    #[inline]
    pub(super) fn prefetch(&self, keyspace: KeyspaceId, hash: u64) {
        if let Some(slot) = self.slot(keyspace, hash) {
            prefetch(std::ptr::from_ref(slot).cast());
        }
    }

    /// Notes the newest version of a key, which is written, before it is published. One caller at a time.
    #[inline]
    pub(super) fn set(&self, keyspace: KeyspaceId, hash: u64, entry: EntryUnit) {
        if let Some(slot) = self.slot(keyspace, hash) {
            slot.store(entry, Ordering::Release);
        }
    }

    /// The entry in the slot of a key; it may be that of another key.
    #[inline]
    pub(super) fn get(&self, keyspace: KeyspaceId, hash: u64) -> Option<EntryUnit> {
        Some(self.slot(keyspace, hash)?.load(Ordering::Acquire)).filter(|entry| *entry != EMPTY)
    }
}
