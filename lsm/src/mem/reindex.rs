//! Learns a skiplist's common key prefix, and rebuilds its index (towers and leaves) when the
//! prefix changes. Slots abbreviate each key to the 8 bytes after the prefix, so a new prefix
//! requires new slots.
//!
//! This code runs whenever a leaf is full, but rarely does any work: once for the first leaf, and
//! whenever more than 1/16 of the entries do not match the prefix. A rebuilt index has
//! heap-allocated leaves of 64 entries. The old index is left intact for concurrent readers.

use crate::base::key;
use treering_random::Random;
use crate::base::sync::fine::AtomicUsize;
use crate::mem::arena::Applier;
use crate::mem::entry::EntryUnit;
use crate::mem::leaf::{HALF, LEAF_SLOTS, Leaf, SKIP_PREFIX};
use crate::mem::prefix::Prefix;
use crate::mem::skiplist::{Position, Root, Skiplist, Writer, pair_entry, random_height};
use crate::mem::tower::{HEIGHT_MAX, Tower, TowerMemory};

impl Skiplist {
    /// Called when `leaf` is full. Learns a prefix if none is confirmed yet, or a shorter one if
    /// too many keys do not match the current one. Returns the new root if the index was rebuilt.
    #[cold]
    pub(super) fn improve_prefix(
        &self,
        applier: &Applier<'_>,
        writer: &mut Writer,
        root: &Root,
        leaf: &Leaf,
    ) -> Option<&Root> {
        let len = self.len();
        let left_behind = writer.strangers >= HALF as u64 && writer.strangers * 16 > len;
        if writer.settled && !left_behind || len < writer.learn_at {
            return None;
        }
        let mut pairs = [0; LEAF_SLOTS];
        self.sort_leaf(leaf, LEAF_SLOTS, &mut pairs);
        let sample = pairs.map(|pair| self.entry(pair_entry(pair)).key());
        if !writer.settled && !root.prefix.bytes().is_empty() && root.prefix.serves(&sample) {
            writer.settled = true;
            return None;
        }
        let (smallest, largest) = self.ends(root);
        let ascending = leaf.sorted(LEAF_SLOTS) == LEAF_SLOTS;
        let prefix = match Prefix::learn(&sample, smallest, largest, ascending) {
            Some(prefix) => {
                writer.settled = true;
                prefix
            }
            None if left_behind => {
                let shared = key::common_prefix(smallest, largest);
                Prefix::new(&root.prefix.bytes()[..shared.min(root.prefix.bytes().len())])
            }
            None => {
                writer.learn_at = len * 2;
                return None;
            }
        };
        (prefix != root.prefix).then(|| self.rebuild(applier, writer, root, prefix))
    }

    /// Returns the smallest and the largest key.
    fn ends<'a>(&'a self, root: &'a Root) -> (&'a [u8], &'a [u8]) {
        let keys =
            |leaf: &'a Leaf| leaf.entries(leaf.count()).iter().map(|&unit| self.entry(unit).key());
        let smallest = keys(self.first(root).leaf).min().unwrap_or_default();
        (smallest, keys(self.last(root).leaf).max().unwrap_or_default())
    }

    /// Rebuilds the index for `prefix`. The new leaves are half full, so they need no arena space
    /// reserved for splits yet.
    fn rebuild(
        &self,
        applier: &Applier<'_>,
        writer: &mut Writer,
        old: &Root,
        prefix: Prefix,
    ) -> &Root {
        let mut build =
            Builder { memory: &mut writer.memory, height: 1, tails: None, slots: Vec::new() };
        let mut strangers = 0;
        let mut pairs = [0; LEAF_SLOTS];
        let mut tower = Some(old.first);
        while let Some(at) = tower {
            let Position { leaf, next, .. } = self.at(at);
            let count = leaf.count();
            self.sort_leaf(leaf, count, &mut pairs);
            for &pair in &pairs[..count] {
                let entry = pair_entry(pair);
                let key = self.entry(entry).key();
                strangers += u64::from(!prefix.fits(key));
                build.slots.push((prefix.head(key), entry));
                if build.slots.len() == HALF {
                    build.finish_leaf(&mut writer.random);
                }
            }
            tower = next;
        }
        build.finish_leaf(&mut writer.random);
        let height = AtomicUsize::new(build.height);
        let first = build.first();
        writer.strangers = strangers;
        applier.release(std::mem::take(&mut writer.reserved));
        self.publish_root(writer, Root { prefix, first, height })
    }
}

/// Builds an index from sorted slots.
struct Builder<'w> {
    memory: &'w mut TowerMemory,
    height: usize,
    /// The first tower, and the last tower on each level.
    tails: Option<(Tower, [Tower; HEIGHT_MAX])>,
    slots: Vec<(u64, EntryUnit)>,
}

impl Builder<'_> {
    /// Turns the pending slots into a leaf and links its tower. Does nothing if there are none.
    fn finish_leaf(&mut self, random: &mut Random) {
        let Some(&(head, entry)) = self.slots.first() else { return };
        // SAFETY: the memory was just allocated for a leaf, is not yet shared, and lives as long as
        // the list.
        let leaf = unsafe { Leaf::create(self.memory.leaf(), SKIP_PREFIX, self.slots.drain(..)) };
        let Some((_, tails)) = &mut self.tails else {
            let first = self.memory.tower(HEIGHT_MAX, 0, 0, leaf);
            self.tails = Some((first, [first; HEIGHT_MAX]));
            return;
        };
        let height = random_height(random);
        self.height = self.height.max(height);
        let tower = self.memory.tower(height, head, entry, leaf);
        for (level, tail) in tails.iter_mut().enumerate().take(height) {
            // SAFETY: the last tower on a level has a link on that level.
            unsafe { tail.link(level) }.publish(tower);
            *tail = tower;
        }
    }

    fn first(&mut self) -> Tower {
        match &self.tails {
            Some((first, _)) => *first,
            None => {
                // SAFETY: the memory was just allocated for a leaf, is not yet shared, and lives as
                // long as the list.
                let leaf = unsafe { Leaf::create(self.memory.leaf(), SKIP_PREFIX, [].into_iter()) };
                self.memory.tower(HEIGHT_MAX, 0, 0, leaf)
            }
        }
    }
}
