//! The search for one key in a memtable, in three steps: towers, leaf, entry.
//!
//! Each step asks the CPU for what the next one looks at. Whoever has many keys takes a step with all of them before the next, and so waits
//! for their misses at once (group prefetching).

use crate::base::key::Tag;
use crate::mem::entry::Entry;
use crate::mem::skiplist::{Position, Skiplist, Target};

/// Equal heads in a leaf from which a search by comparisons is better than a look at each.
const MANY: u32 = 8;

/// A search that has found its leaf. [`narrow`](Lookup::narrow) comes next, then [`finish`](Lookup::finish).
pub(crate) struct Lookup<'a, 'k> {
    list: &'a Skiplist,
    target: Target<'k>,
    position: Position<'a>,
    /// Slots of the leaf that were looked at, and which of them have the key's head.
    count: usize,
    matches: u128,
}

impl<'a, 'k> Lookup<'a, 'k> {
    /// Begins to look for the newest version of `key` with a tag not above `tag`; `None` if the list is empty.
    #[inline]
    pub(super) fn begin(list: &'a Skiplist, key: &'k [u8], tag: Tag) -> Option<Self> {
        let root = list.root()?;
        let target = Target { head: root.prefix.head(key), key, tag };
        let position = list.descend_to(root, &target);
        position.leaf.prefetch_heads();
        Some(Lookup { list, target, position, count: 0, matches: 0 })
    }

    /// Finds the slots that may have the key.
    #[inline]
    pub(crate) fn narrow(&mut self) {
        let leaf = self.position.leaf;
        self.count = leaf.count();
        self.matches = leaf.matches(self.count, leaf.head(self.target.key, self.target.head));
        if let Some(latest) = self.matches.checked_ilog2() {
            Entry::prefetch(self.list.base(), leaf.entries(self.count)[latest as usize]);
        }
    }

    /// The version; a tombstone is an answer, too.
    #[inline]
    pub(crate) fn finish(&self) -> Option<(Tag, &'a [u8])> {
        let entry = self.find_in_leaf().or_else(|| self.find_behind_leaf())?;
        Some((entry.tag(), entry.value()))
    }

    #[inline]
    fn find_in_leaf(&self) -> Option<Entry<'a>> {
        let mut matches = self.matches;
        if matches.count_ones() > MANY {
            return self.find_among_many();
        }
        let entries = self.position.leaf.entries(self.count);
        let mut best = None;
        while matches != 0 {
            let entry = self.list.entry(entries[matches.trailing_zeros() as usize]);
            matches &= matches - 1;
            best = better(best, entry, &self.target);
        }
        best
    }

    /// The same where heads say little, as in a leaf full of versions of one key. The slots in order of arrival are looked at from
    /// the newest; as long as tags have come in order, the first that fits is the answer. The sorted slots are older (promise 2 of
    /// leaf.rs: they were there at the split, or came first) and are searched by comparison.
    #[cold]
    fn find_among_many(&self) -> Option<Entry<'a>> {
        let (list, target, leaf) = (self.list, &self.target, self.position.leaf);
        let (count, matches) = (self.count, self.matches);
        let sorted = leaf.sorted(count);
        let entries = leaf.entries(count);
        let disordered = list.is_disordered();
        let mut best = None;
        for slot in (sorted..count).rev().filter(|&slot| matches >> slot & 1 == 1) {
            best = better(best, list.entry(entries[slot]), target);
            if best.is_some() && !disordered {
                return best;
            }
        }
        let at = entries[..sorted]
            .partition_point(|&unit| list.entry(unit).compare(target.key, target.tag).is_lt());
        match entries[..sorted].get(at) {
            Some(&unit) => better(best, list.entry(unit), target),
            None => best,
        }
    }

    /// All versions in the leaf are newer: then the next one, if there is one, is the next separator.
    #[inline]
    fn find_behind_leaf(&self) -> Option<Entry<'a>> {
        let next = self.position.next.filter(|next| next.head() == self.target.head)?;
        better(None, self.list.entry(next.entry()), &self.target)
    }
}

/// The newer of `best` and `entry`, if `entry` is a version of the target's key that it may see.
#[inline]
fn better<'a>(best: Option<Entry<'a>>, entry: Entry<'a>, target: &Target<'_>) -> Option<Entry<'a>> {
    let fits = entry.key() == target.key && entry.tag() <= target.tag;
    match best {
        _ if !fits => best,
        Some(other) if other.tag() >= entry.tag() => best,
        _ => Some(entry),
    }
}
