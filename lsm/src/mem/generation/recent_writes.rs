//! The most recent entries of a generation, in commit order.
//!
//! They show whether a key range was written after a recent sequence number, at a cost that depends
//! on the number of writes since then and not on the size of the range. All access happens under
//! the commit lock, or after the generation has been frozen.

use crate::base::key::KeyspaceId;
use crate::base::sync::fine::{AtomicU64, AtomicUsize, Ordering};
use crate::mem::entry::EntryOffset;

/// The number of entries that are kept. It is smaller under loom, where every atomic slows the
/// model.
const CAPACITY: usize = if cfg!(loom) { 2 } else { 1024 };

/// A ring buffer of entries. The alignment keeps it out of the cache lines that readers use.
#[derive(Debug)]
#[repr(align(64))]
pub(super) struct RecentWrites {
    /// The number of entries ever pushed.
    count: AtomicUsize,
    /// Each slot holds a keyspace id in its high half and an entry offset in its low half.
    slots: [AtomicU64; CAPACITY],
}

impl RecentWrites {
    pub(super) fn new() -> RecentWrites {
        let slots = std::array::from_fn(|_| AtomicU64::new(0));
        RecentWrites { count: AtomicUsize::new(0), slots }
    }

    /// Appends an entry, which replaces the oldest one if the buffer is full.
    #[inline]
    pub(super) fn push(&self, keyspace: KeyspaceId, entry: EntryOffset) {
        let count = self.count.load(Ordering::Relaxed);
        let slot = u64::from(keyspace.0) << 32 | u64::from(entry);
        self.slots[count % CAPACITY].store(slot, Ordering::Release);
        self.count.store(count + 1, Ordering::Release);
    }

    /// Returns true if no entry has been replaced.
    pub(super) fn is_complete(&self) -> bool {
        self.count.load(Ordering::Acquire) <= CAPACITY
    }

    /// Iterates over the entries, oldest first.
    pub(super) fn iter(&self) -> impl DoubleEndedIterator<Item = (KeyspaceId, EntryOffset)> {
        let count = self.count.load(Ordering::Acquire);
        (count.saturating_sub(CAPACITY)..count).map(|index| {
            let slot = self.slots[index % CAPACITY].load(Ordering::Acquire);
            (KeyspaceId((slot >> 32) as u32), slot as EntryOffset)
        })
    }
}
