//! A generation: the memtables of all keyspaces between two WAL segment switches.
//!
//! The memtables of a generation share one arena and are frozen and flushed together. A single WAL
//! position therefore separates flushed data from data that must be replayed, and an idle keyspace
//! never prevents old WAL segments from being deleted.
//!
//! Only one thread writes at a time, under the commit lock. A write is *published*, and so visible
//! to readers, when the database's sequence number advances past it.

use crate::base::key::{KeyspaceId, Kind, SequenceNumber, Tag};
use crate::base::sync::atomic::{AtomicU64, Ordering};
use crate::mem::arena::Arena;
use crate::mem::entry::Entry;
use crate::mem::key_filter::KeyFilter;
use crate::mem::key_index::KeyIndex;
use crate::mem::memtable::Memtable;
use std::sync::Arc;

/// One memtable per keyspace, with a shared arena, Bloom filter and hash index.
#[derive(Debug)]
pub struct Generation {
    number: u64,
    arena: Arc<Arena>,
    memtables: Vec<Arc<Memtable>>,
    filter: KeyFilter,
    index: KeyIndex,
    /// The memory used by range tombstones in all memtables. Readers check it first, to skip the
    /// range tombstone lookup when it is 0.
    range_tombstone_bytes: AtomicU64,
}

/// A generation is full when its range tombstones exceed its capacity divided by this.
const RANGE_TOMBSTONE_DIVISOR: u64 = 8;

/// Mixes the keyspace into a key's hash, because all keyspaces share one filter.
#[inline]
fn filter_hash(keyspace: KeyspaceId, hash: u64) -> u64 {
    hash ^ u64::from(keyspace.0).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

impl Generation {
    /// Creates an empty generation with one memtable per keyspace. `prefixes[i]` is the expected
    /// common key prefix of keyspace `i`.
    pub fn new(number: u64, arena: Arc<Arena>, prefixes: &[Vec<u8>]) -> Generation {
        let memtable = |prefix: &Vec<u8>| Arc::new(Memtable::new(Arc::clone(&arena), prefix));
        let memtables = prefixes.iter().map(memtable).collect();
        let filter = KeyFilter::new(arena.capacity());
        let index = KeyIndex::new(arena.capacity());
        Generation {
            number,
            arena,
            memtables,
            filter,
            index,
            range_tombstone_bytes: AtomicU64::new(0),
        }
    }

    /// Returns the generation's number. Later generations have larger numbers.
    pub fn number(&self) -> u64 {
        self.number
    }

    /// Returns the memtable of a keyspace, or `None` if the keyspace was created after this
    /// generation.
    #[inline]
    pub fn memtable(&self, keyspace: KeyspaceId) -> Option<&Arc<Memtable>> {
        self.memtables.get(keyspace.0 as usize)
    }

    /// Inserts the newest version of a key, like [`Memtable::insert`]. `hash` is the key's hash.
    /// Returns `None` if the keyspace has no memtable, and `Some(false)` if the arena is full.
    #[inline]
    pub fn insert(
        &self,
        keyspace: KeyspaceId,
        key: &[u8],
        hash: u64,
        tag: Tag,
        value: &[u8],
    ) -> Option<bool> {
        let memtable = self.memtable(keyspace)?;
        self.prefetch_filter(keyspace, hash);
        // A merge operand cannot satisfy a read by itself. It is indexed only to displace an older
        // version of its key, which is unnecessary if the memtable holds only operands.
        let is_indexed = tag.kind() != Kind::Merge || !memtable.has_only_operands();
        if is_indexed {
            self.index.prefetch(keyspace, hash);
        }
        let Some(entry) = memtable.insert_entry(key, tag, value) else { return Some(false) };
        // Readers consult the filter and the index first, so both must be updated before the
        // version is published.
        self.filter.add(filter_hash(keyspace, hash));
        if is_indexed {
            self.index.set(keyspace, hash, entry);
        }
        Some(true)
    }

    /// Looks up `key` in the hash index. A hit equals the result of [`Memtable::get`]. `None` is
    /// inconclusive, and the caller must then search the memtable. `sequence` must already be
    /// published.
    #[inline]
    pub fn get_indexed(
        &self,
        keyspace: KeyspaceId,
        key: &[u8],
        hash: u64,
        sequence: SequenceNumber,
    ) -> Option<(Tag, &[u8])> {
        let offset = self.index.get(keyspace, hash)?;
        // SAFETY: the index holds only offsets of entries in this arena. They are stored with
        // Release after the entry is written, and loaded with Acquire. The loom models of the `db`
        // module check this.
        let entry = unsafe { Entry::from_offset(self.arena.base(), offset) };
        let is_match = entry.tag().sequence() <= sequence && entry.key() == key;
        is_match.then(|| (entry.tag(), entry.value()))
    }

    /// Prefetches the index bucket, the first memory that [`get_indexed`](Self::get_indexed) reads.
    #[inline]
    pub fn prefetch_bucket(&self, keyspace: KeyspaceId, hash: u64) {
        self.index.prefetch(keyspace, hash);
    }

    /// Prefetches the indexed entry, which [`get_indexed`](Self::get_indexed) reads after the
    /// bucket.
    #[inline]
    pub fn prefetch_entry(&self, keyspace: KeyspaceId, hash: u64) {
        if let Some(offset) = self.index.get(keyspace, hash) {
            Entry::prefetch_with_value(self.arena.base(), offset);
        }
    }

    /// Deletes a range of keys, like [`Memtable::delete_range`]. Returns `None` if the keyspace has
    /// no memtable.
    pub fn delete_range(
        &self,
        keyspace: KeyspaceId,
        start: &[u8],
        end: &[u8],
        sequence: SequenceNumber,
        coalesce_from: SequenceNumber,
    ) -> Option<()> {
        let memtable = self.memtable(keyspace)?;
        let old_bytes = memtable.range_tombstone_bytes();
        memtable.delete_range(start, end, sequence, coalesce_from);
        let other_memtable_bytes = self.range_tombstone_bytes() - old_bytes;
        // Relaxed is enough: there is one writer, and publishing the sequence number also publishes
        // this store.
        self.range_tombstone_bytes
            .store(other_memtable_bytes + memtable.range_tombstone_bytes(), Ordering::Relaxed);
        Some(())
    }

    /// Returns the memory used by all range tombstones, or 0 if there are none.
    #[inline]
    pub fn range_tombstone_bytes(&self) -> u64 {
        self.range_tombstone_bytes.load(Ordering::Relaxed)
    }

    /// Returns true if entries with a total `cost` fit, and range tombstones are within their
    /// limit.
    #[inline]
    pub fn has_room(&self, cost: usize) -> bool {
        self.capacity() - self.used_bytes() >= cost
            && self.range_tombstone_bytes() <= self.capacity() as u64 / RANGE_TOMBSTONE_DIVISOR
    }

    /// Prefetches the filter word that [`may_contain`](Self::may_contain) reads.
    #[inline]
    pub fn prefetch_filter(&self, keyspace: KeyspaceId, hash: u64) {
        self.filter.prefetch(filter_hash(keyspace, hash));
    }

    /// Checks the Bloom filter. Returns false only if the keyspace's memtable has no published
    /// version of a key with this hash.
    #[inline]
    pub fn may_contain(&self, keyspace: KeyspaceId, hash: u64) -> bool {
        self.filter.may_contain(filter_hash(keyspace, hash))
    }

    /// Iterates over all keyspaces and their memtables.
    pub fn memtables(&self) -> impl Iterator<Item = (KeyspaceId, &Arc<Memtable>)> {
        self.memtables
            .iter()
            .enumerate()
            .map(|(index, memtable)| (KeyspaceId(index as u32), memtable))
    }

    /// Returns the number of arena bytes in use.
    #[inline]
    pub fn used_bytes(&self) -> usize {
        self.arena.used_bytes()
    }

    /// Returns the size of the arena in bytes.
    #[inline]
    pub fn capacity(&self) -> usize {
        self.arena.capacity()
    }

    /// Returns true if the generation was enlarged for a batch that no standard one could hold.
    pub(crate) fn is_oversized(&self) -> bool {
        self.arena.is_oversized()
    }

    /// Returns the heap bytes used outside the arena: the filter, the hash index, the skiplist
    /// towers and the range tombstones.
    pub fn index_bytes(&self) -> usize {
        let memtables = self.memtables.iter().map(|memtable| memtable.index_bytes());
        self.filter.bytes()
            + self.index.bytes()
            + memtables.sum::<usize>()
            + self.range_tombstone_bytes() as usize
    }

    /// Returns the total size of keys and values.
    pub fn data_bytes(&self) -> u64 {
        self.memtables.iter().map(|memtable| memtable.data_bytes()).sum()
    }

    /// Returns true if nothing has been written.
    pub fn is_empty(&self) -> bool {
        self.memtables.iter().all(|memtable| memtable.is_empty())
    }

    /// Returns each keyspace's common key prefix, to pass to the next generation.
    pub fn prefixes(&self) -> Vec<Vec<u8>> {
        self.memtables.iter().map(|memtable| memtable.common_prefix()).collect()
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;
    use crate::mem::arena::ArenaPool;
    use treering_random::Random;

    #[test]
    fn index_hits_agree_with_skiplist_search() {
        let arena = ArenaPool::new(256 << 10, 0).take(0).expect("failed to allocate an arena");
        let generation = Generation::new(1, arena, &[const { Vec::new() }; 3]);
        let mut random = Random::new(1);
        // These hashes collide within and across keyspaces, and some map past the last bucket.
        let random_key = |random: &mut Random| {
            let (keyspace, number) = (KeyspaceId(random.below(3) as u32), random.below(12));
            (keyspace, number.to_be_bytes(), u64::MAX - (number << 52) - ((number % 3) << 30))
        };
        let mut hit_count = 0;
        for sequence in 1..1000_u64 {
            let (keyspace, key, hash) = random_key(&mut random);
            let kind = if sequence < 50 || random.one_in(3) { Kind::Merge } else { Kind::Put };
            let (tag, value) = (Tag::new(sequence, kind), sequence.to_le_bytes());
            assert_eq!(generation.insert(keyspace, &key, hash, tag, &value), Some(true));
            let (keyspace, key, hash) = random_key(&mut random);
            for read_sequence in [sequence, sequence.saturating_sub(5)] {
                let Some(hit) = generation.get_indexed(keyspace, &key, hash, read_sequence) else {
                    continue;
                };
                assert_eq!(
                    Some(hit),
                    generation.memtables[keyspace.0 as usize].get(&key, read_sequence)
                );
                hit_count += 1;
            }
        }
        assert!(hit_count > 100, "only {hit_count} index hits");
    }
}
