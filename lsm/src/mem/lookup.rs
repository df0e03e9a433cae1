//! A memtable point lookup in three steps: descend the towers (skiplist nodes), scan the leaf, and
//! read the entry. The leaf scan compares *heads*, which are 8-byte abbreviations of keys.
//!
//! Each step prefetches the memory that the next step reads. A caller with many keys runs each step
//! for all of them before starting the next, so that their cache misses overlap (group
//! prefetching).

use crate::base::key::Tag;
use crate::mem::entry::Entry;
use crate::mem::skiplist::{Position, SearchTarget, Skiplist};

/// If more slots than this match the head, a binary search is faster than checking each one.
const LINEAR_MATCHES_MAX: u32 = 8;

/// A lookup that has found its leaf. Call [`scan_leaf`](Lookup::scan_leaf) and then
/// [`finish`](Lookup::finish).
pub(crate) struct Lookup<'a, 'k> {
    list: &'a Skiplist,
    target: SearchTarget<'k>,
    position: Position<'a>,
    /// The number of leaf slots that were scanned. `matches` marks those that have the key's head.
    count: usize,
    matches: u128,
}

impl<'a, 'k> Lookup<'a, 'k> {
    /// Starts a lookup of the newest version of `key` whose tag is at most `tag`. Returns `None` if
    /// the list is empty.
    #[inline]
    pub(super) fn begin(list: &'a Skiplist, key: &'k [u8], tag: Tag) -> Option<Self> {
        let root = list.root()?;
        let target = SearchTarget { head: root.prefix.head(key), key, tag };
        let position = list.descend_to(root, &target);
        position.leaf.prefetch_heads();
        Some(Lookup { list, target, position, count: 0, matches: 0 })
    }

    /// Finds the slots that may hold the key, and prefetches the most recently inserted one's
    /// entry.
    #[inline]
    pub(crate) fn scan_leaf(&mut self) {
        let leaf = self.position.leaf;
        self.count = leaf.count();
        self.matches =
            leaf.matching_slots(self.count, leaf.head(self.target.key, self.target.head));
        if let Some(latest_slot) = self.matches.checked_ilog2() {
            Entry::prefetch::<3>(self.list.base(), leaf.entries(self.count)[latest_slot as usize]);
        }
    }

    /// Returns the tag and value of the version found, which may be a tombstone.
    #[inline]
    pub(crate) fn finish(&self) -> Option<(Tag, &'a [u8])> {
        let entry = self.find_in_leaf().or_else(|| self.find_in_next_separator())?;
        Some((entry.tag(), entry.value()))
    }

    #[inline]
    fn find_in_leaf(&self) -> Option<Entry<'a>> {
        let mut matches = self.matches;
        if matches.count_ones() > LINEAR_MATCHES_MAX {
            return self.find_among_many();
        }
        let entries = self.position.leaf.entries(self.count);
        let mut best = None;
        while matches != 0 {
            let entry = self.list.entry(entries[matches.trailing_zeros() as usize]);
            matches &= matches - 1;
            best = newest_visible(best, entry, &self.target);
        }
        best
    }

    /// Like `find_in_leaf`, for when many heads match, as in a leaf full of versions of one key.
    ///
    /// The unsorted slots are checked first, newest to oldest. If tags were inserted in order, the
    /// first visible version is the result. The sorted slots (invariant 2 of `leaf`) are older,
    /// because they date from the split or were inserted first. They are binary searched.
    #[cold]
    fn find_among_many(&self) -> Option<Entry<'a>> {
        let (list, target, leaf) = (self.list, &self.target, self.position.leaf);
        let (count, matches) = (self.count, self.matches);
        let sorted_count = leaf.sorted_count(count);
        let entries = leaf.entries(count);
        let has_out_of_order_tags = list.has_out_of_order_tags();
        let mut best = None;
        for slot in (sorted_count..count).rev().filter(|&slot| matches >> slot & 1 == 1) {
            best = newest_visible(best, list.entry(entries[slot]), target);
            if best.is_some() && !has_out_of_order_tags {
                return best;
            }
        }
        let index = entries[..sorted_count]
            .partition_point(|&offset| list.entry(offset).compare(target.key, target.tag).is_lt());
        match entries[..sorted_count].get(index) {
            Some(&offset) => newest_visible(best, list.entry(offset), target),
            None => best,
        }
    }

    /// Checks the next tower's separator (the smallest entry of the next leaf). If every version in
    /// this leaf is too new, that is the only place where the next older version can be.
    #[inline]
    fn find_in_next_separator(&self) -> Option<Entry<'a>> {
        let next = self.position.next.filter(|next| next.head() == self.target.head)?;
        newest_visible(None, self.list.entry(next.separator()), &self.target)
    }
}

/// Returns the newer of `best` and `entry`. Ignores `entry` unless it is a version of the target's
/// key with a tag at most the target's.
#[inline]
fn newest_visible<'a>(
    best: Option<Entry<'a>>,
    entry: Entry<'a>,
    target: &SearchTarget<'_>,
) -> Option<Entry<'a>> {
    let is_visible = entry.key() == target.key && entry.tag() <= target.tag;
    match best {
        _ if !is_visible => best,
        Some(other) if other.tag() >= entry.tag() => best,
        _ => Some(entry),
    }
}
