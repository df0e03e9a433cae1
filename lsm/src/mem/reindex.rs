//! Learns a skiplist's common key prefix, and rebuilds its index (the skiplist nodes, or *towers*,
//! and their leaves) when the prefix changes. Slots abbreviate each key to its *head*, the 8 bytes
//! after the prefix, so a new prefix requires new slots.
//!
//! This code runs whenever a leaf is full, but rarely does any work: once for the first leaf, and
//! whenever more than 1/16 of the entries do not match the prefix. A rebuilt index has
//! heap-allocated leaves of 64 entries. The old index is left intact for concurrent readers.

use crate::base::key;
use crate::base::sync::fine::AtomicUsize;
use crate::mem::arena::WriterGuard;
use crate::mem::entry::EntryOffset;
use crate::mem::leaf::{HALF_LEAF_SLOTS, LEAF_SLOTS, Leaf, SKIP_PREFIX};
use crate::mem::leaf_sort::pair_entry;
use crate::mem::prefix::Prefix;
use crate::mem::skiplist::{Position, Root, Skiplist, WriterState, random_height};
use crate::mem::tower::{HEIGHT_MAX, Tower, TowerMemory};
use treering_random::Random;

impl Skiplist {
    /// Called when `leaf` is full. Learns a prefix if none is confirmed yet, or a shorter one if
    /// too many keys do not match the current one. Returns the new root if the index was rebuilt.
    #[cold]
    pub(super) fn improve_prefix(
        &self,
        guard: &WriterGuard<'_>,
        writer: &mut WriterState,
        root: &Root,
        leaf: &Leaf,
    ) -> Option<&Root> {
        let len = self.len();
        let too_many_mismatches = writer.prefix_mismatches >= HALF_LEAF_SLOTS as u64
            && writer.prefix_mismatches * 16 > len;
        if writer.is_prefix_confirmed && !too_many_mismatches || len < writer.next_learn_len {
            return None;
        }
        let mut pairs = [0; LEAF_SLOTS];
        self.sort_leaf(leaf, LEAF_SLOTS, &mut pairs);
        let sample = pairs.map(|pair| self.entry(pair_entry(pair)).key());
        if !writer.is_prefix_confirmed
            && !root.prefix.bytes().is_empty()
            && root.prefix.is_effective(&sample)
        {
            writer.is_prefix_confirmed = true;
            return None;
        }
        let (smallest, largest) = self.key_bounds(root);
        let ascending = leaf.sorted_count(LEAF_SLOTS) == LEAF_SLOTS;
        let prefix = match Prefix::learn(&sample, smallest, largest, ascending) {
            Some(prefix) => {
                writer.is_prefix_confirmed = true;
                prefix
            }
            None if too_many_mismatches => {
                let shared_length = key::common_prefix_len(smallest, largest);
                Prefix::new(&root.prefix.bytes()[..shared_length.min(root.prefix.bytes().len())])
            }
            None => {
                writer.next_learn_len = len * 2;
                return None;
            }
        };
        (prefix != root.prefix).then(|| self.rebuild(guard, writer, root, prefix))
    }

    /// Returns the smallest and the largest key.
    fn key_bounds<'a>(&'a self, root: &'a Root) -> (&'a [u8], &'a [u8]) {
        let keys = |leaf: &'a Leaf| {
            leaf.entries(leaf.count()).iter().map(|&offset| self.entry(offset).key())
        };
        let smallest = keys(self.first(root).leaf).min().unwrap_or_default();
        (smallest, keys(self.last(root).leaf).max().unwrap_or_default())
    }

    /// Rebuilds the index for `prefix`. The new leaves are half full, so they need no arena space
    /// reserved for splits yet.
    fn rebuild(
        &self,
        guard: &WriterGuard<'_>,
        writer: &mut WriterState,
        old_root: &Root,
        prefix: Prefix,
    ) -> &Root {
        let mut builder =
            IndexBuilder { memory: &mut writer.memory, height: 1, tails: None, slots: Vec::new() };
        let mut prefix_mismatches = 0;
        let mut pairs = [0; LEAF_SLOTS];
        let mut tower = Some(old_root.first);
        while let Some(current_tower) = tower {
            let Position { leaf, next, .. } = self.position_of(current_tower);
            let count = leaf.count();
            self.sort_leaf(leaf, count, &mut pairs);
            for &pair in &pairs[..count] {
                let entry = pair_entry(pair);
                let key = self.entry(entry).key();
                prefix_mismatches += u64::from(!prefix.matches(key));
                builder.slots.push((prefix.head(key), entry));
                if builder.slots.len() == HALF_LEAF_SLOTS {
                    builder.finish_leaf(&mut writer.random);
                }
            }
            tower = next;
        }
        builder.finish_leaf(&mut writer.random);
        let height = AtomicUsize::new(builder.height);
        let first = builder.first_tower();
        writer.prefix_mismatches = prefix_mismatches;
        guard.release(std::mem::take(&mut writer.reserved_bytes));
        self.publish_root(writer, Root { prefix, first, height })
    }
}

/// Builds an index from sorted slots.
struct IndexBuilder<'w> {
    memory: &'w mut TowerMemory,
    height: usize,
    /// The first tower, and the last tower on each level.
    tails: Option<(Tower, [Tower; HEIGHT_MAX])>,
    slots: Vec<(u64, EntryOffset)>,
}

impl IndexBuilder<'_> {
    /// Turns the pending slots into a leaf and links its tower. Does nothing if there are none.
    fn finish_leaf(&mut self, random: &mut Random) {
        let Some(&(head, entry)) = self.slots.first() else { return };
        // SAFETY: the memory was just allocated for a leaf, is not yet shared, and lives as long as
        // the list.
        let leaf =
            unsafe { Leaf::create(self.memory.allocate_leaf(), SKIP_PREFIX, self.slots.drain(..)) };
        let Some((_, tails)) = &mut self.tails else {
            let first = self.memory.allocate_tower(HEIGHT_MAX, 0, 0, leaf);
            self.tails = Some((first, [first; HEIGHT_MAX]));
            return;
        };
        let height = random_height(random);
        self.height = self.height.max(height);
        let tower = self.memory.allocate_tower(height, head, entry, leaf);
        for (level, tail) in tails.iter_mut().enumerate().take(height) {
            // SAFETY: the last tower on a level has a link on that level.
            unsafe { tail.link(level) }.publish(tower);
            *tail = tower;
        }
    }

    fn first_tower(&mut self) -> Tower {
        match &self.tails {
            Some((first, _)) => *first,
            None => {
                // SAFETY: the memory was just allocated for a leaf, is not yet shared, and lives as
                // long as the list.
                let leaf = unsafe {
                    Leaf::create(self.memory.allocate_leaf(), SKIP_PREFIX, [].into_iter())
                };
                self.memory.allocate_tower(HEIGHT_MAX, 0, 0, leaf)
            }
        }
    }
}
