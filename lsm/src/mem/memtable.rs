//! The memtable, which holds the unflushed writes of one keyspace.
//!
//! It is an unrolled skiplist (`skiplist`) in an [`Arena`], which the keyspaces of one
//! [generation](super::generation) share. One writer at a time inserts, under the commit lock.
//! Entry lookups take no locks and update no reference counts.
//!
//! Guarantees:
//! 1. If `insert` returned true, every `get` and cursor that starts afterwards (in the
//!    happens-before order) finds the entry.
//! 2. `insert` returns true whenever `arena.used_bytes() + insert_cost(..) <= arena.capacity()`.
//!    This also holds for each insert of a batch whose costs were summed in advance. If it returns
//!    false, nothing has changed.
//! 3. Slices returned by `get` and by cursors stay valid until the last reference to the memtable
//!    is dropped.
//!
//! With a 16-byte key and a 100-byte value, an entry uses about 194 arena bytes for random keys and
//! 175 for ascending keys, including the space reserved for splits.
//!
//! Range tombstones are stored separately (`range_deletes`). So are two caches of the results of
//! earlier reads: key ranges without visible keys (`empty_ranges`) and merge results
//! (`merged_values`). Each of the three is behind a lock that is taken only if it is not empty.
//!
//! Entries are never removed: a delete inserts a tombstone. The memtable does not decide which
//! sequence numbers are visible; each reader supplies its own bound.

mod empty_ranges;
mod merged_values;
mod range_deletes;

use std::sync::Arc;

use crate::base::cursor::EntryCursor;
use crate::base::key::{Kind, SequenceNumber, Tag};
use crate::base::range_tombstones::{Fragment, RangeTombstones};
use crate::base::slice::PinnedSlice;
use crate::base::sync::atomic::{AtomicU64, Ordering};
use crate::base::sync::{RwLock, fine};
use crate::mem::arena::Arena;
use crate::mem::entry::EntryOffset;
use crate::mem::lookup::Lookup;
use crate::mem::memtable_cursor::MemtableCursor;
use crate::mem::prefix::Prefix;
use crate::mem::skiplist::Skiplist;
use empty_ranges::EmptyRanges;
use merged_values::MergedValues;
use range_deletes::RangeDeletes;

/// A key has a long chain if its newest versions are this many operands.
const LONG_CHAIN_OPERANDS: usize = 256;

/// Writers stop merging long chains while reads of them have cost more than this per operand, in
/// units of one applied operand. That happens if the results are large, or are errors.
const MERGE_WORK_PER_OPERAND: u64 = 4;

/// Producing this many bytes of a merged value counts as much work as applying one operand.
const MERGED_BYTES_PER_WORK: usize = 64;

/// Identifies the state of a keyspace that a read sees.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct ReadPoint {
    /// The read sees the writes up to this sequence number.
    pub sequence: SequenceNumber,
    /// Counts the events that can change or remove values without a write: TTL expiry and the work
    /// of compaction filters. No such event makes a deleted key visible.
    pub epoch: u64,
}

/// The sorted in-memory entries of one keyspace.
pub struct Memtable {
    skiplist: Skiplist,
    /// Range tombstones. They are separate from the entries, because a lookup of any key in a range
    /// must find it.
    range_tombstones: RwLock<RangeDeletes>,
    range_tombstone_bytes: AtomicU64,
    empty_ranges: RwLock<EmptyRanges>,
    empty_range_bytes: fine::AtomicUsize,
    /// True if a scan has added or used an empty range.
    uses_empty_ranges: fine::AtomicBool,
    merged_values: RwLock<MergedValues>,
    merged_value_bytes: fine::AtomicUsize,
    /// The work that reads have spent on long operand chains. See `MERGE_WORK_PER_OPERAND`.
    merge_work: fine::AtomicU64,
    newest_sequence: AtomicU64,
    prefix_hint: Prefix,
    tombstone_count: AtomicU64,
    operand_count: AtomicU64,
    data_bytes: AtomicU64,
    longest_key_bytes: AtomicU64,
}

impl Memtable {
    /// Creates an empty memtable in `arena`. Nothing is allocated until the first insert.
    ///
    /// `prefix_hint` is the prefix that the keys are expected to share: the previous memtable's
    /// [`common_prefix`](Memtable::common_prefix), or empty. A wrong hint affects only performance.
    pub fn new(arena: Arc<Arena>, prefix_hint: &[u8]) -> Memtable {
        let prefix_hint = Prefix::new(prefix_hint);
        Memtable {
            skiplist: Skiplist::new(arena, prefix_hint.clone()),
            range_tombstones: RwLock::default(),
            range_tombstone_bytes: AtomicU64::new(0),
            empty_ranges: RwLock::default(),
            empty_range_bytes: fine::AtomicUsize::new(0),
            uses_empty_ranges: fine::AtomicBool::new(false),
            merged_values: RwLock::default(),
            merged_value_bytes: fine::AtomicUsize::new(0),
            merge_work: fine::AtomicU64::new(0),
            newest_sequence: AtomicU64::new(0),
            prefix_hint,
            tombstone_count: AtomicU64::new(0),
            operand_count: AtomicU64::new(0),
            data_bytes: AtomicU64::new(0),
            longest_key_bytes: AtomicU64::new(0),
        }
    }

    /// Returns the number of free arena bytes that guarantees that an insert fits, including leaf
    /// splits. The costs of several inserts can be summed.
    pub fn insert_cost(key_len: usize, value_len: usize) -> usize {
        Skiplist::insert_bytes(key_len, value_len)
    }

    /// Inserts a version of a key. Returns false, without changing anything, if the arena is full.
    ///
    /// The caller must be the arena's only writer, which means holding the commit lock. The key and
    /// value must be within the crate's limits, and (`key`, `tag`) must not already be present.
    ///
    /// # Panics
    /// If another thread is inserting into the same arena.
    pub fn insert(&self, key: &[u8], tag: Tag, value: &[u8]) -> bool {
        self.insert_entry(key, tag, value).is_some()
    }

    /// Like `insert`, but returns the entry's offset, or `None` if the arena is full.
    #[inline]
    pub(super) fn insert_entry(&self, key: &[u8], tag: Tag, value: &[u8]) -> Option<EntryOffset> {
        let offset = self.skiplist.insert(key, tag, value);
        if offset.is_some() {
            let bytes = (key.len() + value.len()) as u64;
            add_to_counter(&self.data_bytes, bytes);
            if key.len() as u64 > self.longest_key_bytes() {
                self.longest_key_bytes.store(key.len() as u64, Ordering::Relaxed);
            }
            self.newest_sequence.store(tag.sequence(), Ordering::Relaxed);
            match tag.kind() {
                Kind::Delete => add_to_counter(&self.tombstone_count, 1),
                Kind::Merge => add_to_counter(&self.operand_count, 1),
                _ => {}
            }
        }
        offset
    }

    /// Returns the length of the longest key that was inserted.
    #[inline]
    pub(crate) fn longest_key_bytes(&self) -> u64 {
        self.longest_key_bytes.load(Ordering::Relaxed)
    }

    /// Deletes the keys in `start..end`. An empty `end` means no upper bound. The caller must be
    /// the only writer, and sequence numbers must not decrease.
    ///
    /// Range tombstones use heap memory rather than the arena; see
    /// [`range_tombstone_bytes`](Memtable::range_tombstone_bytes).
    pub fn delete_range(&self, start: &[u8], end: &[u8], sequence: SequenceNumber) {
        let mut range_tombstones = self.range_tombstones.write();
        range_tombstones.add(start, end, sequence);
        add_to_counter(&self.data_bytes, (start.len() + end.len()) as u64);
        self.range_tombstone_bytes.store(range_tombstones.bytes() as u64, Ordering::Relaxed);
    }

    /// Returns the memory used by range tombstones, or 0 if there are none.
    #[inline]
    pub fn range_tombstone_bytes(&self) -> u64 {
        self.range_tombstone_bytes.load(Ordering::Relaxed)
    }

    /// Calls `visit` with the newest range tombstone that covers `key` at `snapshot`, and with a
    /// key range in which the same result holds.
    pub fn with_fragment_at<T>(
        &self,
        key: &[u8],
        snapshot: SequenceNumber,
        visit: impl FnOnce(Fragment<'_>) -> T,
    ) -> T {
        visit(self.range_tombstones.read().fragment_at(key, snapshot))
    }

    /// Returns the first key in `lower..upper` that is covered by a range tombstone with a sequence
    /// number above `newer_than`.
    pub fn first_covered_key(
        &self,
        lower: Option<&[u8]>,
        upper: Option<&[u8]>,
        newer_than: SequenceNumber,
    ) -> Option<Vec<u8>> {
        self.range_tombstones.read().first_covered_key(lower, upper, newer_than)
    }

    /// Returns the range tombstones that are needed for reads at `snapshots`, which must be in
    /// ascending order, and for reads of the latest state.
    pub fn range_tombstones(&self, snapshots: &[SequenceNumber]) -> RangeTombstones {
        self.range_tombstones.read().for_snapshots(snapshots)
    }

    /// Returns true if any key range is known to be empty.
    #[inline]
    pub fn has_empty_ranges(&self) -> bool {
        self.empty_range_bytes() > 0
    }

    /// Returns the start and the exclusive end of a range around `key` that has no visible keys in
    /// any memtable or table. This must be the active memtable of the reader's read state.
    pub fn empty_range_around(&self, key: &[u8], reader: ReadPoint) -> Option<(Vec<u8>, Vec<u8>)> {
        let ranges = self.empty_ranges.read();
        let (start, end) = ranges.around(key, reader)?;
        self.uses_empty_ranges.store(true, Ordering::Relaxed);
        Some((start.to_vec(), end.to_vec()))
    }

    #[inline]
    pub(super) fn empty_range_bytes(&self) -> usize {
        self.empty_range_bytes.load(Ordering::Relaxed)
    }

    /// Records that `start..end` has no visible keys from `since` on.
    pub(super) fn add_empty_range(&self, start: &[u8], end: &[u8], since: ReadPoint) {
        self.update_empty_ranges(|ranges| ranges.add(start, end, since));
        self.uses_empty_ranges.store(true, Ordering::Relaxed);
    }

    /// Removes `key` from the empty ranges.
    pub(super) fn exclude_from_empty_ranges(&self, key: &[u8]) {
        let is_inside = self.empty_ranges.read().contains(key);
        if is_inside {
            self.update_empty_ranges(|ranges| ranges.exclude(key));
        }
    }

    pub(super) fn clear_empty_ranges(&self) {
        self.update_empty_ranges(|ranges| *ranges = EmptyRanges::default());
    }

    /// Copies the empty ranges of the keyspace's previous memtable, unless scans have stopped using
    /// them. They slow down writes a little.
    pub(super) fn inherit_empty_ranges(&self, previous: &Memtable) {
        if previous.uses_empty_ranges.load(Ordering::Relaxed) {
            let inherited = previous.empty_ranges.read().clone();
            self.update_empty_ranges(|ranges| *ranges = inherited);
        }
    }

    /// Only the writer may change the empty ranges.
    fn update_empty_ranges(&self, update: impl FnOnce(&mut EmptyRanges)) {
        let mut ranges = self.empty_ranges.write();
        update(&mut ranges);
        self.empty_range_bytes.store(ranges.bytes(), Ordering::Relaxed);
    }

    /// Returns true if any merge result is cached.
    #[inline]
    pub fn has_merged_values(&self) -> bool {
        self.merged_value_bytes.load(Ordering::Relaxed) > 0
    }

    /// Returns the newest cached merge result for `key` that `reader` can use: the sequence number
    /// of an operand in this memtable, and the key's value just after that operand.
    pub fn merged_value(
        &self,
        key: &[u8],
        reader: ReadPoint,
    ) -> Option<(SequenceNumber, PinnedSlice)> {
        if self.has_merged_values() { self.merged_values.read().get(key, reader) } else { None }
    }

    /// Caches the value of `key` just after the operand at `point`, which took `operand_count`
    /// operands to compute. The cache is limited to about 1/4 of the memtable's size.
    pub fn cache_merged_value(
        &self,
        key: &[u8],
        point: ReadPoint,
        value: PinnedSlice,
        operand_count: usize,
    ) {
        self.record_merge_work(value.len() / MERGED_BYTES_PER_WORK);
        let bytes_max = 1024 + 8 * self.operand_count() + self.data_bytes() / 4;
        let mut values = self.merged_values.write();
        values.insert(key, point, value, operand_count, bytes_max as usize);
        self.merged_value_bytes.store(values.bytes(), Ordering::Relaxed);
    }

    /// Records that a read collected a chain of `operand_count` operands from this memtable.
    pub fn record_merge_work(&self, operand_count: usize) {
        self.merge_work.fetch_add(operand_count as u64, Ordering::Relaxed);
    }

    /// Returns true if a writer should read `key` just to cache its merged value.
    pub fn is_worth_merging(self: &Arc<Self>, key: &[u8]) -> bool {
        if self.merge_work.load(Ordering::Relaxed) > MERGE_WORK_PER_OPERAND * self.operand_count() {
            return false;
        }
        if self.has_merged_values() && self.merged_values.read().contains(key) {
            return true;
        }
        let mut cursor = self.cursor();
        let mut moved = cursor.seek(key, Tag::MAX);
        for _ in 0..LONG_CHAIN_OPERANDS {
            let is_on_key = moved.is_ok() && cursor.valid() && cursor.key() == key;
            if !is_on_key || cursor.tag().kind() != Kind::Merge {
                return false;
            }
            moved = cursor.next();
        }
        true
    }

    fn operand_count(&self) -> u64 {
        self.operand_count.load(Ordering::Relaxed)
    }

    /// Returns the sequence number of the newest entry, or 0 if there is none. Range tombstones are
    /// not considered.
    #[inline]
    pub fn newest_sequence(&self) -> SequenceNumber {
        self.newest_sequence.load(Ordering::Relaxed)
    }

    /// Returns the newest version of `key` with a sequence number of at most `sequence`. It may be
    /// a tombstone.
    #[inline]
    pub fn get(&self, key: &[u8], sequence: SequenceNumber) -> Option<(Tag, &[u8])> {
        let mut lookup = self.lookup(key, sequence)?;
        lookup.scan_leaf();
        lookup.finish()
    }

    /// Runs the first step of [`get`](Memtable::get). Returns `None` if there are no entries.
    #[inline]
    pub(crate) fn lookup<'k>(
        &self,
        key: &'k [u8],
        sequence: SequenceNumber,
    ) -> Option<Lookup<'_, 'k>> {
        Lookup::begin(&self.skiplist, key, Tag::seek(sequence))
    }

    /// Returns the number of entries, counting each version of a key.
    pub fn len(&self) -> u64 {
        self.skiplist.len()
    }

    /// Returns true if there are no entries and no range tombstones.
    pub fn is_empty(&self) -> bool {
        self.len() == 0 && self.range_tombstone_bytes() == 0
    }

    /// Returns the number of tombstone entries.
    pub fn tombstone_count(&self) -> u64 {
        self.tombstone_count.load(Ordering::Relaxed)
    }

    /// Returns true if every entry is a merge operand. Only the writer may rely on the result.
    pub(super) fn has_only_operands(&self) -> bool {
        self.operand_count() == self.len()
    }

    /// Returns the total size of keys and values.
    pub fn data_bytes(&self) -> u64 {
        self.data_bytes.load(Ordering::Relaxed)
    }

    /// Returns the heap bytes used by the caches and by the skiplist's towers. The towers usually
    /// take less than 1% of the arena bytes used.
    pub fn index_bytes(&self) -> usize {
        self.skiplist.index_bytes()
            + self.empty_range_bytes()
            + self.merged_value_bytes.load(Ordering::Relaxed)
    }

    /// Returns the common key prefix that comparisons skip. Pass it as the hint for the keyspace's
    /// next memtable.
    pub fn common_prefix(&self) -> Vec<u8> {
        self.skiplist.prefix().unwrap_or(&self.prefix_hint).bytes().to_vec()
    }

    /// Returns a cursor over all entries inserted before this call. Later entries may or may not
    /// appear, so the caller must filter by sequence number.
    pub fn cursor(self: &Arc<Self>) -> MemtableCursor {
        MemtableCursor::new(Arc::clone(self))
    }

    pub(super) fn skiplist(&self) -> &Skiplist {
        &self.skiplist
    }
}

impl std::fmt::Debug for Memtable {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Memtable")
            .field("len", &self.len())
            .field("data_bytes", &self.data_bytes())
            .finish_non_exhaustive()
    }
}

/// Adds to a counter without an atomic read-modify-write. Only the single writer may call this.
#[inline]
fn add_to_counter(counter: &AtomicU64, amount: u64) {
    counter.store(counter.load(Ordering::Relaxed) + amount, Ordering::Relaxed);
}
