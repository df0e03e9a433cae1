//! A generation: the memtables of all keyspaces between two WAL segment switches.
//!
//! The memtables of a generation share one arena and are frozen and flushed together. A single WAL
//! position therefore separates flushed data from data that must be replayed, and an idle keyspace
//! never prevents old WAL segments from being deleted.
//!
//! Only one thread writes at a time, under the commit lock. A write is *published*, and so visible
//! to readers, when the database's sequence number advances past it.

mod recent_writes;

use crate::base::cursor::EntryCursor;
use crate::base::key::{KeyspaceId, Kind, SequenceNumber, Tag, is_same_key};
use crate::base::keyspace_map::KeyspaceMap;
use crate::base::perf;
use crate::base::sync::atomic::{AtomicU64, Ordering};
use crate::base::sync::fine;
use crate::mem::arena::Arena;
use crate::mem::entry::{Entry, EntryOffset};
use crate::mem::key_filter::KeyFilter;
use crate::mem::key_index::KeyIndex;
use crate::mem::memtable::{Memtable, ReadPoint};
use recent_writes::RecentWrites;
use std::sync::Arc;

/// One memtable per keyspace, with a shared arena, Bloom filter and hash index.
///
/// The set of memtables is immutable. Creating or dropping a keyspace replaces the active
/// generation with a copy that has the same number and shares all data, so it needs no flush.
#[derive(Clone, Debug)]
pub struct Generation {
    number: u64,
    arena: Arc<Arena>,
    members: KeyspaceMap<Member>,
    shared: Arc<Shared>,
    /// The next unused index id at or above `DIRECT_INDEX_IDS`.
    next_index_id: u32,
    /// Every keyspace with a smaller id has a memtable.
    first_missing_id: u32,
    /// The data bytes of the memtables that were removed because their keyspaces were dropped.
    dropped_bytes: u64,
}

/// A keyspace's part of a generation.
#[derive(Clone, Debug)]
struct Member {
    memtable: Arc<Memtable>,
    /// Identifies the keyspace in the hash index, which works well only for small ids.
    index_id: KeyspaceId,
}

/// The mutable state that the copies of a generation share.
#[derive(Debug)]
struct Shared {
    filter: KeyFilter,
    index: KeyIndex,
    /// The memory used by range tombstones in all memtables. Readers check it first, to skip the
    /// range tombstone lookup when it is 0.
    range_tombstone_bytes: AtomicU64,
    /// The sequence number of the newest range delete, or 0.
    range_delete_sequence: AtomicU64,
    /// The memory used by the empty ranges of all memtables.
    empty_range_bytes: fine::AtomicUsize,
    recent_writes: RecentWrites,
}

/// The result of [`Generation::writes_since`].
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum RangeWrites {
    /// The range has no newer entry.
    None,
    /// This is the first key in the range that has a newer entry.
    First(Vec<u8>),
    /// The search was abandoned.
    Unknown,
}

/// A keyspace whose id is below this uses that id in the hash index, which saves a lookup.
const DIRECT_INDEX_IDS: u32 = 32;

/// The empty ranges are discarded when they exceed the capacity divided by this.
const EMPTY_RANGE_DIVISOR: usize = 64;

/// The limit for the empty ranges of a small generation.
const EMPTY_RANGE_BYTES_MIN: usize = 16 << 10;

/// A search for newer entries steps over this many before it turns to the recent writes.
const STEPS_BEFORE_RECENT_WRITES: usize = 16;

/// A generation is full when its range tombstones exceed its capacity divided by this.
const RANGE_TOMBSTONE_DIVISOR: u64 = 8;

/// Mixes the keyspace into a key's hash, because all keyspaces share one filter.
#[inline]
fn filter_hash(keyspace: KeyspaceId, hash: u64) -> u64 {
    hash ^ u64::from(keyspace.0).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

impl Generation {
    /// Creates an empty generation with a memtable for each of `keyspaces`.
    pub fn new(
        number: u64,
        arena: Arc<Arena>,
        keyspaces: impl IntoIterator<Item = KeyspaceId>,
    ) -> Generation {
        let shared = Arc::new(Shared {
            filter: KeyFilter::new(arena.capacity()),
            index: KeyIndex::new(arena.capacity()),
            range_tombstone_bytes: AtomicU64::new(0),
            range_delete_sequence: AtomicU64::new(0),
            empty_range_bytes: fine::AtomicUsize::new(0),
            recent_writes: RecentWrites::new(),
        });
        let mut generation = Generation {
            number,
            arena,
            members: KeyspaceMap::default(),
            shared,
            next_index_id: DIRECT_INDEX_IDS,
            first_missing_id: 0,
            dropped_bytes: 0,
        };
        keyspaces.into_iter().for_each(|keyspace| generation.add_memtable(keyspace, &[]));
        generation
    }

    /// Creates the next generation, which is empty and has the same keyspaces.
    pub fn successor(&self, arena: Arc<Arena>) -> Generation {
        let mut next = Generation::new(self.number + 1, arena, []);
        for (keyspace, memtable) in self.memtables() {
            next.add_memtable(keyspace, &memtable.common_prefix());
        }
        next
    }

    /// Returns a copy of this generation that has a memtable for `keyspace`. The keyspace must not
    /// have been dropped.
    pub fn with_keyspace(&self, keyspace: KeyspaceId) -> Generation {
        let mut copy = self.clone();
        if copy.memtable(keyspace).is_none() {
            copy.add_memtable(keyspace, &[]);
        }
        copy
    }

    /// Returns a copy of this generation without the memtable of `keyspace`. Its entries occupy the
    /// arena and the WAL until the generation is flushed.
    pub fn without_keyspace(&self, keyspace: KeyspaceId) -> Generation {
        let mut copy = self.clone();
        let removed = copy.members.remove(keyspace);
        copy.dropped_bytes += removed.map_or(0, |member| member.memtable.data_bytes());
        copy.first_missing_id = copy.first_missing_id.min(keyspace.0);
        copy
    }

    fn add_memtable(&mut self, keyspace: KeyspaceId, prefix_hint: &[u8]) {
        let mut index_id = keyspace;
        if keyspace.0 >= DIRECT_INDEX_IDS {
            index_id = KeyspaceId(self.next_index_id);
            self.next_index_id += 1;
        }
        let memtable = Arc::new(Memtable::new(Arc::clone(&self.arena), prefix_hint));
        self.members.insert(keyspace, Member { memtable, index_id });
        self.first_missing_id += u32::from(keyspace.0 == self.first_missing_id);
    }

    /// Returns true only if `keyspace` and every keyspace with a smaller id have a memtable.
    #[inline]
    pub fn has_all_keyspaces_up_to(&self, keyspace: KeyspaceId) -> bool {
        keyspace.0 < self.first_missing_id
    }

    #[inline]
    fn index_id(&self, keyspace: KeyspaceId) -> Option<KeyspaceId> {
        if keyspace.0 < DIRECT_INDEX_IDS {
            return Some(keyspace);
        }
        self.members.get(keyspace).map(|member| member.index_id)
    }

    /// Returns the generation's number. Later generations have larger numbers.
    pub fn number(&self) -> u64 {
        self.number
    }

    /// Returns the memtable of a keyspace, or `None` if the keyspace was created after this
    /// generation was frozen, or dropped before then.
    #[inline]
    pub fn memtable(&self, keyspace: KeyspaceId) -> Option<&Arc<Memtable>> {
        self.members.get(keyspace).map(|member| &member.memtable)
    }

    /// Inserts the newest version of a key, like [`Memtable::insert`]. `hash` is the key's hash.
    /// Returns `None` if the keyspace has no memtable, and `Some(false)` if the arena is full.
    #[inline(always)]
    pub fn insert(
        &self,
        keyspace: KeyspaceId,
        key: &[u8],
        hash: u64,
        tag: Tag,
        value: &[u8],
    ) -> Option<bool> {
        let Member { memtable, index_id } = self.members.get(keyspace)?;
        self.prefetch_filter(keyspace, hash);
        // A merge operand cannot satisfy a read by itself. It is indexed only to displace an older
        // version of its key, which is unnecessary if the memtable holds only operands.
        let is_indexed = tag.kind() != Kind::Merge || !memtable.has_only_operands();
        if is_indexed {
            self.shared.index.prefetch(*index_id, hash);
        }
        let Some(entry) = memtable.insert_entry(key, tag, value) else { return Some(false) };
        // Readers consult the filter and the index first, so both must be updated before the
        // version is published.
        self.shared.filter.add(filter_hash(keyspace, hash));
        if is_indexed {
            self.shared.index.set(*index_id, hash, entry);
        }
        self.shared.recent_writes.push(keyspace, entry);
        if memtable.has_empty_ranges() && tag.kind() != Kind::Delete {
            self.update_empty_ranges(memtable, || memtable.exclude_from_empty_ranges(key));
        }
        Some(true)
    }

    /// Records that `start..end` has no visible keys from `since` on, in any memtable or table. The
    /// caller must hold the commit lock, and this must be the active generation.
    pub fn add_empty_range(
        &self,
        keyspace: KeyspaceId,
        start: &[u8],
        end: &[u8],
        since: ReadPoint,
    ) {
        if let Some(memtable) = self.memtable(keyspace) {
            self.update_empty_ranges(memtable, || memtable.add_empty_range(start, end, since));
        }
    }

    /// Removes keys that enter the keyspace without a memtable from its empty ranges. The rules of
    /// [`Generation::add_empty_range`] apply.
    pub(crate) fn exclude_from_empty_ranges<'a>(
        &self,
        keyspace: KeyspaceId,
        keys: impl Iterator<Item = &'a [u8]>,
    ) {
        if let Some(memtable) = self.memtable(keyspace).filter(|it| it.has_empty_ranges()) {
            let exclude = || keys.for_each(|key| memtable.exclude_from_empty_ranges(key));
            self.update_empty_ranges(memtable, exclude);
        }
    }

    /// Takes over the empty ranges of `previous`. No write may come between the two generations.
    pub fn inherit_empty_ranges(&self, previous: &Generation) {
        for (keyspace, old) in previous.memtables().filter(|(_, old)| old.has_empty_ranges()) {
            if let Some(memtable) = self.memtable(keyspace) {
                self.update_empty_ranges(memtable, || memtable.inherit_empty_ranges(old));
            }
        }
    }

    /// Runs `update`, which changes the empty ranges of `memtable`, and enforces their limit.
    #[cold]
    fn update_empty_ranges(&self, memtable: &Memtable, update: impl FnOnce()) {
        let total = &self.shared.empty_range_bytes;
        let other_memtable_bytes = total.load(Ordering::Relaxed) - memtable.empty_range_bytes();
        update();
        let mut bytes = other_memtable_bytes + memtable.empty_range_bytes();
        if bytes > (self.capacity() / EMPTY_RANGE_DIVISOR).max(EMPTY_RANGE_BYTES_MIN) {
            // Scans record the ranges that they still need again.
            self.memtables().for_each(|(_, memtable)| memtable.clear_empty_ranges());
            bytes = 0;
        }
        total.store(bytes, Ordering::Relaxed);
    }

    /// Finds out whether the keyspace has an entry in `lower..upper` that is newer than `sequence`.
    /// Range tombstones are not considered. The caller must hold the commit lock.
    ///
    /// If `sequence` is recent, the cost does not depend on the size of the range. Otherwise the
    /// range is scanned, and the search is abandoned after `steps_max` entries.
    pub fn writes_since(
        &self,
        keyspace: KeyspaceId,
        (lower, upper): (Option<&[u8]>, Option<&[u8]>),
        sequence: SequenceNumber,
        steps_max: usize,
    ) -> RangeWrites {
        let memtable = self.memtable(keyspace);
        let Some(memtable) = memtable.filter(|memtable| memtable.newest_sequence() > sequence)
        else {
            return RangeWrites::None;
        };
        let is_below_upper = |key: &[u8]| upper.is_none_or(|upper| key < upper);
        let is_newer = |entry: &Entry<'_>| {
            perf::count(|counts| counts.conflict_check_steps += 1);
            entry.tag().sequence() > sequence
        };
        let recent = &self.shared.recent_writes;
        let is_recent = recent.is_complete()
            || recent.iter().next().is_some_and(|(_, oldest)| !is_newer(&self.entry(oldest)));
        let mut cursor = memtable.cursor();
        let mut moved = cursor.seek(lower.unwrap_or_default(), Tag::MAX);
        // Scan the range for as long as that may be cheaper than visiting the newer writes.
        let newer_count = ((memtable.newest_sequence() - sequence) as usize).min(steps_max);
        for _ in 0..if is_recent { STEPS_BEFORE_RECENT_WRITES.max(newer_count) } else { steps_max }
        {
            assert!(moved.is_ok(), "memtable cursors are infallible");
            if !cursor.valid() || !is_below_upper(cursor.key()) {
                return RangeWrites::None;
            }
            perf::count(|counts| counts.conflict_check_steps += 1);
            if cursor.tag().sequence() > sequence {
                return RangeWrites::First(cursor.key().to_vec());
            }
            moved = cursor.next();
        }
        if !is_recent {
            return RangeWrites::Unknown;
        }
        let entries = recent.iter().rev().map(|(id, offset)| (id, self.entry(offset)));
        let newer = entries.take_while(|(_, entry)| is_newer(entry));
        let keys = newer.filter(|(id, _)| *id == keyspace).map(|(_, entry)| entry.key());
        let first = keys.filter(|&key| lower <= Some(key) && is_below_upper(key)).min();
        first.map_or(RangeWrites::None, |key| RangeWrites::First(key.to_vec()))
    }

    /// Returns the entry at `offset`, which must come from the hash index or the recent writes.
    #[inline]
    fn entry(&self, offset: EntryOffset) -> Entry<'_> {
        // SAFETY: both hold only offsets of entries in this arena. They are stored with Release
        // after the entry is written, and loaded with Acquire. The loom models of the `db` module
        // check this for the index.
        unsafe { Entry::from_offset(self.arena.base(), offset) }
    }

    /// Looks up `key` in the hash index. A hit equals the result of [`Memtable::get`]. `None` is
    /// inconclusive, and the caller must then search the memtable. `sequence` must already be
    /// published.
    #[inline(always)]
    pub fn get_indexed(
        &self,
        keyspace: KeyspaceId,
        key: &[u8],
        hash: u64,
        sequence: SequenceNumber,
    ) -> Option<(Tag, &[u8])> {
        let entry = self.entry(self.shared.index.get(self.index_id(keyspace)?, hash)?);
        let is_match = entry.tag().sequence() <= sequence && is_same_key(entry.key(), key);
        is_match.then(|| (entry.tag(), entry.value()))
    }

    /// Prefetches the index bucket, the first memory that [`get_indexed`](Self::get_indexed) reads.
    #[inline]
    pub fn prefetch_bucket(&self, keyspace: KeyspaceId, hash: u64) {
        if let Some(index_id) = self.index_id(keyspace) {
            self.shared.index.prefetch(index_id, hash);
        }
    }

    /// Prefetches the indexed entry, which [`get_indexed`](Self::get_indexed) reads after the
    /// bucket.
    #[inline(always)]
    pub fn prefetch_entry(&self, keyspace: KeyspaceId, hash: u64) {
        if let Some(offset) = self.index_id(keyspace).and_then(|id| self.shared.index.get(id, hash))
        {
            Entry::prefetch::<4>(self.arena.base(), offset);
        }
    }

    /// Deletes a range of keys, like [`Memtable::delete_range`]. Does nothing if the keyspace has
    /// no memtable.
    pub fn delete_range(
        &self,
        keyspace: KeyspaceId,
        start: &[u8],
        end: &[u8],
        sequence: SequenceNumber,
    ) {
        let Some(memtable) = self.memtable(keyspace) else { return };
        let old_bytes = memtable.range_tombstone_bytes();
        memtable.delete_range(start, end, sequence);
        self.shared.range_delete_sequence.store(sequence, Ordering::Relaxed);
        let other_memtable_bytes = self.range_tombstone_bytes() - old_bytes;
        // Relaxed is enough: there is one writer, and publishing the sequence number also publishes
        // this store.
        self.shared
            .range_tombstone_bytes
            .store(other_memtable_bytes + memtable.range_tombstone_bytes(), Ordering::Relaxed);
    }

    /// Returns the sequence number of the newest range delete, or 0.
    pub(crate) fn range_delete_sequence(&self) -> SequenceNumber {
        self.shared.range_delete_sequence.load(Ordering::Relaxed)
    }

    /// Returns true if any memtable has a tombstone or a range tombstone.
    pub(crate) fn has_deletes(&self) -> bool {
        self.range_tombstone_bytes() > 0
            || self.memtables().any(|(_, memtable)| memtable.tombstone_count() > 0)
    }

    /// Returns the memory used by all range tombstones, or 0 if there are none.
    #[inline]
    pub fn range_tombstone_bytes(&self) -> u64 {
        self.shared.range_tombstone_bytes.load(Ordering::Relaxed)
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
        self.shared.filter.prefetch(filter_hash(keyspace, hash));
    }

    /// Checks the Bloom filter. Returns false only if the keyspace's memtable has no published
    /// version of a key with this hash.
    #[inline]
    pub fn may_contain(&self, keyspace: KeyspaceId, hash: u64) -> bool {
        self.shared.filter.may_contain(filter_hash(keyspace, hash))
    }

    /// Iterates over all keyspaces and their memtables.
    pub fn memtables(&self) -> impl Iterator<Item = (KeyspaceId, &Arc<Memtable>)> {
        self.members.entries().map(|(keyspace, member)| (keyspace, &member.memtable))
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
    /// towers, the memtables' caches and the range tombstones.
    pub fn index_bytes(&self) -> usize {
        let memtables = self.memtables().map(|(_, memtable)| memtable.index_bytes());
        self.shared.filter.bytes()
            + self.shared.index.bytes()
            + memtables.sum::<usize>()
            + self.range_tombstone_bytes() as usize
    }

    /// Returns the total size of keys and values, including those of dropped keyspaces.
    pub fn data_bytes(&self) -> u64 {
        let live_bytes: u64 = self.memtables().map(|(_, memtable)| memtable.data_bytes()).sum();
        live_bytes + self.dropped_bytes
    }

    /// Returns the size of the keys and values whose keyspaces have been dropped.
    pub fn dropped_bytes(&self) -> u64 {
        self.dropped_bytes
    }

    /// Returns true if nothing has been written.
    pub fn is_empty(&self) -> bool {
        self.dropped_bytes == 0 && self.memtables().all(|(_, memtable)| memtable.is_empty())
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;
    use crate::mem::arena::ArenaPool;
    use treering_random::Random;

    const IDS: [KeyspaceId; 3] = [KeyspaceId(0), KeyspaceId(1), KeyspaceId(1 << 20)];

    #[test]
    fn index_hits_agree_with_skiplist_search() {
        let arena = ArenaPool::new(256 << 10, 0).take(0).expect("failed to allocate an arena");
        let generation = Generation::new(1, arena, IDS);
        let mut random = Random::new(1);
        // These hashes collide within and across keyspaces, and some map past the last bucket.
        let random_key = |random: &mut Random| {
            let (keyspace, number) = (IDS[random.below(3) as usize], random.below(12));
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
                    generation.memtable(keyspace).unwrap().get(&key, read_sequence)
                );
                hit_count += 1;
            }
        }
        assert!(hit_count > 100, "only {hit_count} index hits");
    }

    #[test]
    fn writes_since_finds_the_first_newer_key() {
        let arena = ArenaPool::new(1 << 20, 0).take(0).expect("failed to allocate an arena");
        let generation = Generation::new(1, arena, IDS);
        let mut random = Random::new(1);
        let key = |random: &mut Random| random.below(1000).to_be_bytes();
        let mut written = Vec::new();
        for sequence in 1..=3000 {
            let (keyspace, new_key) = (IDS[random.below(3) as usize], key(&mut random));
            generation.insert(keyspace, &new_key, sequence, Tag::new(sequence, Kind::Put), b"");
            written.push((keyspace, new_key));
            let (lower, upper) = (key(&mut random), key(&mut random));
            let since = sequence - (random.below(sequence + 1) >> random.below(10));
            let newer = written[since as usize..].iter().filter(|(id, _)| *id == IDS[2]);
            let first = newer.map(|(_, key)| key).filter(|key| (lower..upper).contains(key)).min();
            assert_eq!(
                generation.writes_since(IDS[2], (Some(&lower), Some(&upper)), since, usize::MAX),
                first.map_or(RangeWrites::None, |key| RangeWrites::First(key.to_vec()))
            );
        }
    }
}
