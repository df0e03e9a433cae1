//! A generation: the memtables of all keyspaces between two switches of the WAL segment.
//!
//! All memtables of a generation share one arena and are frozen and flushed together, so that one point of the log divides
//! what is in tables from what must be replayed, and one idle keyspace never holds old log segments back.

use crate::base::key::{KeyspaceId, Kind, SequenceNumber, Tag};
use crate::base::sync::atomic::{AtomicU64, Ordering};
use crate::mem::arena::Arena;
use crate::mem::entry::Entry;
use crate::mem::key_filter::KeyFilter;
use crate::mem::key_index::KeyIndex;
use crate::mem::memtable::Memtable;
use std::sync::Arc;

/// See the head of the file.
#[derive(Debug)]
pub struct Generation {
    number: u64,
    arena: Arc<Arena>,
    memtables: Vec<Arc<Memtable>>,
    filter: KeyFilter,
    index: KeyIndex,
    /// Memory of the range deletes of all memtables: readers ask it before they ask a memtable.
    range_bytes: AtomicU64,
}

/// Range deletes may take one part in so many of a generation's size before it counts as full.
const RANGE_SHARE: u64 = 8;

/// The hash by which the filter of all keyspaces knows a key of this one.
#[inline]
fn filter_hash(keyspace: KeyspaceId, hash: u64) -> u64 {
    hash ^ u64::from(keyspace.0).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

impl Generation {
    /// An empty generation with one memtable per keyspace; `prefixes[i]` is the hint for keyspace `i`.
    pub fn new(number: u64, arena: Arc<Arena>, prefixes: &[Vec<u8>]) -> Generation {
        let memtable = |prefix: &Vec<u8>| Arc::new(Memtable::new(Arc::clone(&arena), prefix));
        let memtables = prefixes.iter().map(memtable).collect();
        let filter = KeyFilter::new(arena.capacity());
        let index = KeyIndex::new(arena.capacity());
        Generation { number, arena, memtables, filter, index, range_bytes: AtomicU64::new(0) }
    }

    /// Its number; later generations have larger ones.
    pub fn number(&self) -> u64 {
        self.number
    }

    /// The memtable of a keyspace; `None` for one made after this generation.
    #[inline]
    pub fn memtable(&self, keyspace: KeyspaceId) -> Option<&Arc<Memtable>> {
        self.memtables.get(keyspace.0 as usize)
    }

    /// Inserts the newest version of a key, as [`Memtable::insert`]; `hash` is the key's. `None` if there is no memtable for the keyspace.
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
        self.prefetch(keyspace, hash);
        // An operand answers no read by itself: it takes a slot only so that no older version stays there. A keyspace of counters takes none.
        let is_indexed = tag.kind() != Kind::Merge || !memtable.has_only_operands();
        if is_indexed {
            self.index.prefetch(keyspace, hash);
        }
        let Some(entry) = memtable.insert_entry(key, tag, value) else { return Some(false) };
        // Also before the version is published: readers ask these first.
        self.filter.add(filter_hash(keyspace, hash));
        if is_indexed {
            self.index.set(keyspace, hash, entry);
        }
        Some(true)
    }

    /// What [`Memtable::get`] finds, where that is known without a search; `None` says nothing. `sequence` is published.
    #[inline]
    pub fn get_indexed(
        &self,
        keyspace: KeyspaceId,
        key: &[u8],
        hash: u64,
        sequence: SequenceNumber,
    ) -> Option<(Tag, &[u8])> {
        let unit = self.index.get(keyspace, hash)?;
        // SAFETY: the index names entries of this arena only, after they were written (Release and Acquire). Test:
        // loom_a_reader_sees_all_of_a_batch_and_every_acknowledged_commit.
        let entry = unsafe { Entry::at(self.arena.base(), unit) };
        let is_it = entry.tag().sequence() <= sequence && entry.key() == key;
        is_it.then(|| (entry.tag(), entry.value()))
    }

    /// Asks the CPU for the first thing that [`get_indexed`](Self::get_indexed) looks at.
    #[inline]
    pub fn prefetch_slot(&self, keyspace: KeyspaceId, hash: u64) {
        self.index.prefetch(keyspace, hash);
    }

    /// And for the second.
    #[inline]
    pub fn prefetch_entry(&self, keyspace: KeyspaceId, hash: u64) {
        if let Some(unit) = self.index.get(keyspace, hash) {
            Entry::prefetch_with_value(self.arena.base(), unit);
        }
    }

    /// Deletes a range of keys, as [`Memtable::delete_range`]. `None` if there is no memtable for the keyspace.
    pub fn delete_range(
        &self,
        keyspace: KeyspaceId,
        start: &[u8],
        end: &[u8],
        sequence: SequenceNumber,
        unseen_from: SequenceNumber,
    ) -> Option<()> {
        let memtable = self.memtable(keyspace)?;
        let before = memtable.range_bytes();
        memtable.delete_range(start, end, sequence, unseen_from);
        let others = self.range_bytes() - before;
        // One applier; published with the sequence number.
        self.range_bytes.store(others + memtable.range_bytes(), Ordering::Relaxed);
        Some(())
    }

    /// Memory of all range deletes; 0 if there are none.
    #[inline]
    pub fn range_bytes(&self) -> u64 {
        self.range_bytes.load(Ordering::Relaxed)
    }

    /// True if entries that cost so much fit, and there is room for range deletes.
    #[inline]
    pub fn has_room(&self, cost: usize) -> bool {
        self.capacity() - self.used() >= cost
            && self.range_bytes() <= self.capacity() as u64 / RANGE_SHARE
    }

    /// Asks the CPU for what [`may_hold`](Self::may_hold) looks at.
    #[inline]
    pub fn prefetch(&self, keyspace: KeyspaceId, hash: u64) {
        self.filter.prefetch(filter_hash(keyspace, hash));
    }

    /// False only if no published version of a key with this hash is in the memtable of the keyspace.
    #[inline]
    pub fn may_hold(&self, keyspace: KeyspaceId, hash: u64) -> bool {
        self.filter.may_hold(filter_hash(keyspace, hash))
    }

    /// All memtables with their keyspaces.
    pub fn memtables(&self) -> impl Iterator<Item = (KeyspaceId, &Arc<Memtable>)> {
        self.memtables
            .iter()
            .enumerate()
            .map(|(index, memtable)| (KeyspaceId(index as u32), memtable))
    }

    /// Bytes taken from the arena.
    #[inline]
    pub fn used(&self) -> usize {
        self.arena.used()
    }

    /// Bytes of the arena.
    #[inline]
    pub fn capacity(&self) -> usize {
        self.arena.capacity()
    }

    /// Returns true if the generation was enlarged for a batch that no standard one could hold.
    pub(crate) fn is_oversized(&self) -> bool {
        self.arena.is_oversized()
    }

    /// Heap bytes beside the arena: filter, index, and the towers of the memtables.
    pub fn index_bytes(&self) -> usize {
        let memtables = self.memtables.iter().map(|memtable| memtable.index_bytes());
        self.filter.bytes()
            + self.index.bytes()
            + memtables.sum::<usize>()
            + self.range_bytes() as usize
    }

    /// Bytes of keys and values.
    pub fn data_bytes(&self) -> u64 {
        self.memtables.iter().map(|memtable| memtable.data_bytes()).sum()
    }

    /// True if nothing was written.
    pub fn is_empty(&self) -> bool {
        self.memtables.iter().all(|memtable| memtable.is_empty())
    }

    /// Hints for the next generation.
    pub fn prefixes(&self) -> Vec<Vec<u8>> {
        self.memtables.iter().map(|memtable| memtable.common_prefix()).collect()
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;
    use crate::base::random::Random;
    use crate::mem::arena::ArenaPool;

    #[test]
    fn the_index_shows_no_other_key_keyspace_or_version_than_a_search() {
        let arena = ArenaPool::new(256 << 10, 0).take(0).expect("memory for an arena");
        let generation = Generation::new(1, arena, &[const { Vec::new() }; 3]);
        let mut random = Random::new(1);
        // Keys share slots, with each other and with other keyspaces, and some have theirs behind the end.
        let draw = |random: &mut Random| {
            let (keyspace, number) = (KeyspaceId(random.below(3) as u32), random.below(12));
            (keyspace, number.to_be_bytes(), u64::MAX - (number << 52) - ((number % 3) << 30))
        };
        let mut known_count = 0;
        for sequence in 1..1000_u64 {
            let (keyspace, key, hash) = draw(&mut random);
            let kind = if sequence < 50 || random.one_in(3) { Kind::Merge } else { Kind::Put };
            let (tag, value) = (Tag::new(sequence, kind), sequence.to_le_bytes());
            assert_eq!(generation.insert(keyspace, &key, hash, tag, &value), Some(true));
            let (keyspace, key, hash) = draw(&mut random);
            for bound in [sequence, sequence.saturating_sub(5)] {
                let Some(known) = generation.get_indexed(keyspace, &key, hash, bound) else {
                    continue;
                };
                assert_eq!(Some(known), generation.memtables[keyspace.0 as usize].get(&key, bound));
                known_count += 1;
            }
        }
        assert!(known_count > 100, "only {known_count} were known");
    }
}
