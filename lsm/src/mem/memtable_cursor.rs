//! A cursor over a memtable. Skiplist leaves are unsorted, so the cursor copies and sorts the slots
//! of one leaf at a time.
//!
//! Guarantees:
//! 1. The cursor moves strictly forward or backward in entry order, even during concurrent inserts.
//! 2. It visits every entry that was inserted before it was created. It loads a leaf and then the
//!    next tower (the skiplist node of the following leaf). Entries at or after that tower's
//!    separator (its smallest entry) are removed from the copy, because they will be visited in the
//!    following leaf.
//! 3. Keys and values point into the arena, which the cursor keeps alive.

use std::sync::Arc;

use crate::base::cursor::{EntryCursor, SeekTarget};
use crate::base::error::Result;
use crate::base::key::{SequenceNumber, Tag};
use crate::base::prefetch::prefetch;
use crate::base::slice::PinnedSlice;
use crate::mem::entry::Entry;
use crate::mem::leaf::{LEAF_SLOTS, Leaf};
use crate::mem::leaf_sort::{Pair, pair_entry, pair_head};
use crate::mem::memtable::Memtable;
use crate::mem::skiplist::{Position, Root};
use crate::mem::tower::Tower;

/// The number of entries to prefetch ahead of the cursor.
const PREFETCH_DISTANCE: usize = 12;

/// A cursor over a [`Memtable`]; see [`Memtable::cursor`].
pub struct MemtableCursor {
    memtable: Arc<Memtable>,
    leaf_position: Option<LeafPosition>,
    /// The sorted slots of the current leaf, each an abbreviated key (*head*) and an entry offset.
    /// Only the first `count` are valid.
    pairs: Box<[Pair; LEAF_SLOTS]>,
    count: usize,
    /// The current slot. The cursor is valid while this is below `count`.
    index: usize,
}

/// The position of the copied leaf in the skiplist. The pointers are valid as long as the memtable.
#[derive(Clone, Copy)]
struct LeafPosition {
    root: *const Root,
    tower: Tower,
    next: Option<Tower>,
    /// The leaf and the number of its slots that were copied. Those slots never change.
    slots: (*const Leaf, usize),
}

// SAFETY: the raw pointers point into the memtable, which is `Sync` and which the cursor keeps
// alive.
unsafe impl Send for MemtableCursor {}
// SAFETY: methods that take `&self` only read, and the memtable is `Sync`.
unsafe impl Sync for MemtableCursor {}

impl MemtableCursor {
    pub(super) fn new(memtable: Arc<Memtable>) -> MemtableCursor {
        MemtableCursor {
            memtable,
            leaf_position: None,
            pairs: Box::new([0; LEAF_SLOTS]),
            count: 0,
            index: 0,
        }
    }

    /// Returns the sequence number of the memtable's newest entry.
    pub fn newest_sequence(&self) -> SequenceNumber {
        self.memtable.newest_sequence()
    }

    fn invalidate(&mut self) {
        (self.count, self.index) = (0, 0);
    }

    fn entry(&self) -> Entry<'_> {
        assert!(self.valid(), "the cursor is not positioned on an entry");
        self.memtable.skiplist().entry(pair_entry(self.pairs[self.index]))
    }

    /// Copies and sorts the leaf at `position`, keeping only the entries before the next tower.
    fn load_leaf(&mut self, root: *const Root, position: Position<'_>) {
        let list = self.memtable.skiplist();
        let Position { tower, leaf, next } = position;
        self.count = leaf.count();
        let slots = (std::ptr::from_ref(leaf), self.count);
        // A scan skips the old versions of a key with a seek, which often stays in its leaf.
        if self.leaf_position.is_none_or(|copied| copied.slots != slots) {
            list.sort_leaf(leaf, self.count, &mut self.pairs);
        }
        if let Some(next) = next {
            prefetch_leaf(next.leaf());
            let separator = list.entry(next.separator());
            let (key, tag) = (separator.key(), separator.tag());
            // Usually all entries precede the separator, so check the last one first.
            let is_below = |pair: &Pair| list.entry(pair_entry(*pair)).compare(key, tag).is_lt();
            if !self.pairs[..self.count].last().is_none_or(is_below) {
                self.count = self.pairs[..self.count].partition_point(is_below);
            }
        }
        self.leaf_position = Some(LeafPosition { root, tower, next, slots });
    }

    fn load_tower(&mut self, tower: Tower) {
        let memtable = Arc::clone(&self.memtable);
        if let Some(leaf_position) = self.leaf_position {
            self.load_leaf(leaf_position.root, memtable.skiplist().position_of(tower));
        }
    }

    /// Moves to the first entry after the current leaf.
    fn load_next_leaf(&mut self) {
        while let Some(LeafPosition { next: Some(next), .. }) = self.leaf_position {
            self.load_tower(next);
            if self.count > 0 {
                self.index = 0;
                self.prefetch_from(0);
                return;
            }
        }
        self.invalidate();
    }

    /// Moves to the last entry before the current leaf.
    fn load_previous_leaf(&mut self) {
        let memtable = Arc::clone(&self.memtable);
        let list = memtable.skiplist();
        let Some(LeafPosition { root, tower, .. }) = self.leaf_position else {
            return self.invalidate();
        };
        // SAFETY: roots are freed only with the memtable, which the cursor keeps alive.
        let root_ref = unsafe { &*root };
        if tower == list.first(root_ref).tower {
            return self.invalidate();
        }
        let separator = list.entry(tower.separator());
        // Find the previous tower by searching for the position just before this tower's separator.
        let seek_tag = Tag(separator.tag().0.saturating_add(1));
        let position = list.descend(root_ref, separator.key(), seek_tag);
        self.load_leaf(root, Position { next: Some(tower), ..position });
        if self.count == 0 {
            return self.invalidate();
        }
        self.index = self.count - 1;
    }

    #[inline]
    fn prefetch_from(&self, index: usize) {
        let base = self.memtable.skiplist().base();
        for &pair in self.pairs[..self.count].iter().skip(index).take(PREFETCH_DISTANCE) {
            Entry::prefetch::<3>(base, pair_entry(pair));
        }
    }

    /// Loads the leaf for (`key`, `tag`) and returns the index of the first entry at or after that
    /// position, which may be `count`. Returns `None` if the memtable is empty.
    fn locate(&mut self, key: &[u8], tag: Tag) -> Option<usize> {
        let memtable = Arc::clone(&self.memtable);
        let list = memtable.skiplist();
        let root = list.root()?;
        let position = list.descend(root, key, tag);
        self.load_leaf(root, position);
        let head = list.leaf_head(root, position.leaf, key);
        Some(self.pairs[..self.count].partition_point(|&pair| {
            if pair_head(pair) != head {
                return pair_head(pair) < head;
            }
            list.entry(pair_entry(pair)).compare(key, tag).is_lt()
        }))
    }

    /// Moves to entry `index` of the loaded leaf, or to the next leaf if that is its end.
    #[inline]
    fn position_at(&mut self, index: usize) {
        self.index = index;
        if index == self.count { self.load_next_leaf() } else { self.prefetch_from(index) }
    }

    /// Moves to the entry before `index`, which may be in the previous leaf.
    #[inline]
    fn position_before(&mut self, index: usize) {
        match index {
            0 => self.load_previous_leaf(),
            _ => self.index = index - 1,
        }
    }
}

fn prefetch_leaf(leaf: *const Leaf) {
    for line in 0..size_of::<Leaf>() / 64 {
        prefetch(leaf.cast::<u8>().wrapping_add(line * 64));
    }
}

impl EntryCursor for MemtableCursor {
    #[inline]
    fn valid(&self) -> bool {
        self.index < self.count
    }

    #[inline]
    fn key(&self) -> &[u8] {
        self.entry().key()
    }

    #[inline]
    fn tag(&self) -> Tag {
        self.entry().tag()
    }

    #[inline]
    fn value(&self) -> &[u8] {
        self.entry().value()
    }

    fn pin_value(&self) -> PinnedSlice {
        let owner = Arc::clone(&self.memtable);
        // SAFETY: the value is immutable and is stored in the arena, which `owner` keeps alive.
        unsafe { PinnedSlice::new(owner, self.entry().value()) }
    }

    fn seek_to(&mut self, target: SeekTarget<'_>) -> Result<()> {
        self.invalidate();
        match target {
            SeekTarget::First | SeekTarget::Last => {
                let memtable = Arc::clone(&self.memtable);
                let list = memtable.skiplist();
                let Some(root) = list.root() else { return Ok(()) };
                if target.is_forward() {
                    self.load_leaf(root, list.first(root));
                    self.position_at(0);
                } else {
                    self.load_leaf(root, list.last(root));
                    self.position_before(self.count);
                }
            }
            SeekTarget::At(key, tag) => {
                if let Some(index) = self.locate(key, tag) {
                    self.position_at(index);
                }
            }
            SeekTarget::Before(key) => {
                if let Some(index) = self.locate(key, Tag::MAX) {
                    self.position_before(index);
                }
            }
        }
        Ok(())
    }

    #[inline]
    fn next(&mut self) -> Result<()> {
        assert!(self.valid(), "the cursor is not positioned on an entry");
        self.index += 1;
        if self.index == self.count {
            self.load_next_leaf();
        } else if let Some(&pair) = self.pairs[..self.count].get(self.index + PREFETCH_DISTANCE) {
            Entry::prefetch::<3>(self.memtable.skiplist().base(), pair_entry(pair));
        }
        Ok(())
    }

    fn prev(&mut self) -> Result<()> {
        assert!(self.valid(), "the cursor is not positioned on an entry");
        if self.index > 0 {
            self.index -= 1;
        } else {
            self.load_previous_leaf();
        }
        Ok(())
    }
}

impl std::fmt::Debug for MemtableCursor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("MemtableCursor").field("valid", &self.valid()).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::key::Kind;
    use crate::mem::arena::ArenaPool;

    #[test]
    fn concurrent_split_does_not_repeat_entries() {
        // Guarantee 2, in an interleaving that stress tests rarely hit: the leaf is loaded before
        // the split, and the next tower after it.
        let memtable = Arc::new(Memtable::new(ArenaPool::new(1 << 20, 0).take(0).unwrap(), b""));
        let insert = |n: u64| {
            let key = (n.wrapping_mul(0x9e37_79b9_7f4a_7c15)).to_be_bytes();
            assert!(memtable.insert(&key, Tag::new(n, Kind::Put), b""));
        };
        (0..LEAF_SLOTS as u64).for_each(insert);
        let list = memtable.skiplist();
        let root = list.root().unwrap();
        let old_position = list.first(root);
        (LEAF_SLOTS as u64..600).for_each(insert);
        let next = list.first(root).next;
        assert!(old_position.next.is_none() && next.is_some());
        let mut cursor = memtable.cursor();
        cursor.load_leaf(root, Position { next, ..old_position });
        assert!((1..=LEAF_SLOTS / 2).contains(&cursor.count));
        let mut previous_key = Vec::new();
        let mut visited = 0;
        while cursor.valid() {
            assert!(visited == 0 || cursor.key() > &previous_key[..]);
            previous_key = cursor.key().to_vec();
            visited += 1;
            cursor.next().unwrap();
        }
        assert!(visited >= LEAF_SLOTS);
    }
}
