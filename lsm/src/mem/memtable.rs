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
//! Range tombstones are stored separately, in a map behind a lock that readers take only if the map
//! is not empty.
//!
//! Entries are never removed: a delete inserts a tombstone. The memtable does not decide which
//! sequence numbers are visible; each reader supplies its own bound.

use std::sync::Arc;

use crate::base::key::{Kind, SequenceNumber, Tag};
use crate::base::range_tombstones::{Fragment, RangeTombstones};
use crate::base::sync::RwLock;
use crate::base::sync::atomic::{AtomicU64, Ordering};
use crate::mem::arena::Arena;
use crate::mem::entry::EntryOffset;
use crate::mem::lookup::Lookup;
use crate::mem::memtable_cursor::MemtableCursor;
use crate::mem::prefix::Prefix;
use crate::mem::skiplist::Skiplist;

/// The sorted in-memory entries of one keyspace.
pub struct Memtable {
    skiplist: Skiplist,
    /// Range tombstones. They are separate from the entries, because a lookup of any key in a range
    /// must find it.
    range_tombstones: RwLock<RangeTombstones>,
    range_tombstone_bytes: AtomicU64,
    newest_sequence: AtomicU64,
    prefix_hint: Prefix,
    tombstone_count: AtomicU64,
    operand_count: AtomicU64,
    data_bytes: AtomicU64,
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
            newest_sequence: AtomicU64::new(0),
            prefix_hint,
            tombstone_count: AtomicU64::new(0),
            operand_count: AtomicU64::new(0),
            data_bytes: AtomicU64::new(0),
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
            self.newest_sequence.store(tag.sequence(), Ordering::Relaxed);
            match tag.kind() {
                Kind::Delete => add_to_counter(&self.tombstone_count, 1),
                Kind::Merge => add_to_counter(&self.operand_count, 1),
                _ => {}
            }
        }
        offset
    }

    /// Deletes the keys in `start..end`. An empty `end` means no upper bound. The caller must be
    /// the only writer.
    ///
    /// Where range tombstones with sequence numbers of at least `coalesce_from` overlap, only the
    /// newest is kept. The caller must ensure that no reader ever reads at a sequence number
    /// between two of them.
    ///
    /// Range tombstones use heap memory rather than the arena; see
    /// [`range_tombstone_bytes`](Memtable::range_tombstone_bytes).
    pub fn delete_range(
        &self,
        start: &[u8],
        end: &[u8],
        sequence: SequenceNumber,
        coalesce_from: SequenceNumber,
    ) {
        let mut range_tombstones = self.range_tombstones.write();
        range_tombstones.add_superseding(start, end, sequence, coalesce_from);
        add_to_counter(&self.data_bytes, (start.len() + end.len()) as u64);
        self.range_tombstone_bytes.store(range_tombstones.bytes() as u64, Ordering::Relaxed);
    }

    /// Returns the memory used by range tombstones, or 0 if there are none.
    #[inline]
    pub fn range_tombstone_bytes(&self) -> u64 {
        self.range_tombstone_bytes.load(Ordering::Relaxed)
    }

    /// Calls `visit` with the range tombstones that cover `key`. They include all that were
    /// published before the call, and possibly later ones.
    pub fn with_fragment_at<T>(&self, key: &[u8], visit: impl FnOnce(Fragment<'_>) -> T) -> T {
        visit(self.range_tombstones.read().fragment_at(key))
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

    /// Returns a copy of the current range tombstones.
    pub fn range_tombstones(&self) -> RangeTombstones {
        if self.range_tombstone_bytes() == 0 {
            RangeTombstones::default()
        } else {
            self.range_tombstones.read().clone()
        }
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
        self.operand_count.load(Ordering::Relaxed) == self.len()
    }

    /// Returns the total size of keys and values.
    pub fn data_bytes(&self) -> u64 {
        self.data_bytes.load(Ordering::Relaxed)
    }

    /// Returns the heap bytes used by the skiplist's towers, usually less than 1% of the arena
    /// bytes used.
    pub fn index_bytes(&self) -> usize {
        self.skiplist.index_bytes()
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
