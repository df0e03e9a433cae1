//! The memtable's unrolled skiplist: a skiplist whose nodes each point to a leaf of many entries.
//!
//! Terms:
//! - A *tower* is a skiplist node, with one link per level. Its height is geometric with p = 1/2.
//! - A tower's *separator* is the smallest entry that its leaf can hold.
//! - A *leaf* has 128 slots in insertion order. Each slot holds a head and an entry's arena offset.
//! - A *head* (abbreviated key) is 8 bytes of a key, taken after the common prefix, as an
//!   order-preserving integer.
//!
//! ```text
//!   level 2   [first]--------------------------------------->[k57]------------------>
//!   level 1   [first]--------------->[k31]------------------>[k57]------------------>
//!   level 0   [first]------>[k12]--->[k31]------>[k40]------>[k57]------>[k88]------>  towers
//!                |            |        |           |           |           |
//!             k3 k9 k1     k12 k30   k31 k35    k40 k44     k57 k80     k88 k90        leaves
//!                            k19                  k41         k60
//! ```
//!
//! A classic skiplist with one node per key is dominated by dependent cache misses: about 1,300 ns
//! per insert at 500,000 entries. Here there is one tower per roughly 90 entries, so the towers fit
//! in L2, and a leaf is searched with one SIMD scan of its heads.
//!
//! A tower's leaf holds the entries from its separator up to the next tower's separator. An insert
//! appends to the leaf. A full leaf is split: the writer sorts its slots, creates two leaves of 64,
//! links a tower for the right one, and then points the old tower at the left one. As an exception,
//! a full sorted leaf is *extended* when it receives a larger entry: it stays as it is, and the
//! entry starts a new leaf. Each leaf is extended at most once. This lets ascending inserts fill
//! their leaves.
//!
//! Invariants (one writer, any number of lock-free readers):
//! 1. A published slot, separator or prefix never changes (see `leaf` and `tower`). A leaf replaced
//!    by a split stays intact until the memtable is dropped, and contains all entries of both
//!    halves as of the split.
//! 2. A split links the right tower (level 0 first) before it installs the left leaf. A reader
//!    loads a tower's leaf (Acquire) before its level 0 link. If the reader sees the new left leaf,
//!    it therefore also sees the link to the right tower, and follows it for a larger key.
//! 3. Consequently, a reader finds every entry whose insert happens-before the read, for example
//!    through the published sequence number. It may or may not find concurrently inserted entries.
//! 4. An insert succeeds if `used_bytes() + insert_bytes(..) <= capacity()`, even if it causes a
//!    split. Space for splits is reserved in advance: each entry after the 64th in a leaf reserves
//!    its share of three leaves in the arena (two for a split and one for an extension).
//! 5. The prefix (see `prefix`) is the caller's hint until the first leaf is full, at which point
//!    it is confirmed or replaced. When more than 1/16 of the entries do not match it, the index is
//!    rebuilt with a shorter prefix under a new [`Root`]. Readers on the old root still see every
//!    entry inserted before the rebuild. Prefixes only get shorter, so the number of rebuilds is
//!    bounded. Rebuilt leaves are allocated on the heap, not in the arena, to preserve invariant 4.
//!
//! Not supported:
//! - Concurrent writers. On two cores, one writer on this structure is faster than two on a classic
//!   skiplist.
//! - Removal of entries.
//! - A search finger for ascending inserts. The rightmost towers are already in the CPU cache.

use std::cell::UnsafeCell;
use std::ptr::NonNull;
use std::sync::Arc;

use crate::base::key::{self, Tag};
use crate::base::sync::fine::{AtomicBool, AtomicPtr, AtomicU64, AtomicUsize, Ordering};
use crate::mem::arena::{Arena, WriterGuard};
use crate::mem::entry::{Entry, EntryOffset};
use crate::mem::leaf::{HALF_LEAF_SLOTS, LEAF_SLOTS, Leaf, SKIP_PREFIX};
use crate::mem::leaf_sort::{self, Pair, pair, pair_entry, pair_head};
use crate::mem::prefix::Prefix;
use crate::mem::tower::{HEIGHT_MAX, Link, Tower, TowerMemory};
use treering_random::Random;

/// The maximum arena bytes that a leaf needs, including alignment padding.
const LEAF_BYTES_MAX: usize = size_of::<Leaf>() + align_of::<Leaf>() - 8;

/// The arena bytes that an entry reserves for future splits (invariant 4).
const SPLIT_RESERVE_BYTES: usize = (3 * LEAF_BYTES_MAX).div_ceil(HALF_LEAF_SLOTS);

/// If this many of a leaf's 128 slots have the same head as a neighbour with a different key, a
/// split recomputes the heads at a deeper key offset. Each half is tested against half this value.
const HEAD_COLLISION_THRESHOLD: usize = 16;

/// The sorted entries of one keyspace, stored in an arena.
pub(super) struct Skiplist {
    arena: Arc<Arena>,
    root: AtomicPtr<Root>,
    len: AtomicU64,
    index_bytes: AtomicUsize,
    /// Set once an entry was inserted with a tag that is not above all earlier tags. Insertion
    /// order then no longer implies tag order.
    has_out_of_order_tags: AtomicBool,
    writer: UnsafeCell<WriterState>,
}

/// The entry point to the towers and leaves that were built for one prefix.
pub(super) struct Root {
    pub(super) prefix: Prefix,
    pub(super) first: Tower,
    /// The number of levels in use. A reader may see a stale value, which only slows its search.
    pub(super) height: AtomicUsize,
}

/// State that only the writer accesses.
pub(super) struct WriterState {
    pub(super) memory: TowerMemory,
    /// All roots created so far. They are freed with the list.
    pub(super) roots: Vec<NonNull<Root>>,
    pub(super) prefix_hint: Prefix,
    pub(super) tag_max: Tag,
    pub(super) random: Random,
    /// Bytes reserved in the arena for the splits of this list's leaves.
    pub(super) reserved_bytes: usize,
    /// The number of entries whose key does not start with the prefix.
    pub(super) prefix_mismatches: u64,
    /// True once the prefix has been confirmed or learned.
    pub(super) is_prefix_confirmed: bool,
    /// The entry count at which to retry learning a prefix.
    pub(super) next_learn_len: u64,
}

/// The result of a search: the leaf that covers the target, its tower, and the next tower.
#[derive(Clone, Copy)]
pub(super) struct Position<'a> {
    pub(super) tower: Tower,
    pub(super) leaf: &'a Leaf,
    pub(super) next: Option<Tower>,
}

// SAFETY: `writer` is accessed only while holding the arena's `WriterGuard`, which excludes other
// threads. Everything that readers share is either atomic or immutable once published (invariants 1
// and 2). Tested by `concurrent_readers_see_all_published_entries`.
unsafe impl Sync for Skiplist {}
// SAFETY: the list owns its roots and towers, and none of its state is tied to a thread.
unsafe impl Send for Skiplist {}

impl Skiplist {
    /// Creates an empty list. Nothing is allocated until the first insert.
    pub(super) fn new(arena: Arc<Arena>, prefix_hint: Prefix) -> Skiplist {
        Skiplist {
            arena,
            root: AtomicPtr::new(std::ptr::null_mut()),
            len: AtomicU64::new(0),
            index_bytes: AtomicUsize::new(0),
            has_out_of_order_tags: AtomicBool::new(false),
            writer: UnsafeCell::new(WriterState {
                memory: TowerMemory::default(),
                roots: Vec::new(),
                prefix_hint,
                tag_max: Tag(0),
                random: Random::new(0x7472_6565_7269_6e67),
                reserved_bytes: 0,
                prefix_mismatches: 0,
                is_prefix_confirmed: false,
                next_learn_len: 0,
            }),
        }
    }

    /// Returns the number of free arena bytes that guarantees that an insert fits (invariant 4).
    pub(super) const fn insert_bytes(key_len: usize, value_len: usize) -> usize {
        Entry::bytes(key_len, value_len) + SPLIT_RESERVE_BYTES
    }

    /// Returns the number of entries.
    pub(super) fn len(&self) -> u64 {
        self.len.load(Ordering::Acquire)
    }

    /// Returns the heap bytes used by towers and rebuilt leaves.
    pub(super) fn index_bytes(&self) -> usize {
        self.index_bytes.load(Ordering::Relaxed)
    }

    /// Returns the base address of the arena.
    #[inline]
    pub(super) fn base(&self) -> NonNull<u8> {
        self.arena.base()
    }

    /// Returns the entry at `offset`, which must come from a published slot or tower of this list.
    #[inline]
    pub(super) fn entry(&self, offset: EntryOffset) -> Entry<'_> {
        // SAFETY: offsets come from this list's slots and towers, which are published with Release
        // after the entry is written. The list keeps the arena alive.
        unsafe { Entry::from_offset(self.arena.base(), offset) }
    }

    /// Returns the current root, or `None` before the first insert.
    #[inline]
    pub(super) fn root(&self) -> Option<&Root> {
        // SAFETY: a root is fully initialised before it is published with Release, and is freed
        // only with the list.
        unsafe { self.root.load(Ordering::Acquire).as_ref() }
    }

    /// Returns the current prefix, or `None` before the first insert.
    pub(super) fn prefix(&self) -> Option<&Prefix> {
        self.root().map(|root| &root.prefix)
    }

    /// Returns the position of the first leaf.
    pub(super) fn first<'a>(&'a self, root: &'a Root) -> Position<'a> {
        self.position_of(root.first)
    }

    /// Returns the position of the last leaf.
    pub(super) fn last<'a>(&'a self, root: &'a Root) -> Position<'a> {
        let mut tower = root.first;
        for level in (1..root.height.load(Ordering::Acquire)).rev() {
            // SAFETY: `tower` is the first tower, which has every level, or was reached on this
            // level or a higher one.
            while let Some(next) = unsafe { tower.link(level) }.next() {
                tower = next;
            }
        }
        loop {
            let position = self.position_of(tower);
            match position.next {
                Some(next) => tower = next,
                None => return position,
            }
        }
    }

    /// Returns the head of `key` in `leaf`.
    pub(super) fn leaf_head(&self, root: &Root, leaf: &Leaf, key: &[u8]) -> u64 {
        leaf.head(key, root.prefix.head(key))
    }

    /// Returns the position of `tower`, which must belong to this list. Loads the leaf before the
    /// next tower, as invariant 2 requires.
    #[inline]
    pub(super) fn position_of(&self, tower: Tower) -> Position<'_> {
        let leaf = self.leaf(tower);
        // SAFETY: every tower has a link on level 0.
        Position { tower, leaf, next: unsafe { tower.link(0) }.next() }
    }

    #[inline]
    fn leaf(&self, tower: Tower) -> &Leaf {
        // SAFETY: a leaf is fully initialised before it is published with Release, and lives as
        // long as the list and its arena (invariant 1).
        unsafe { &*tower.leaf() }
    }

    /// Finds the last tower whose separator is not after (`key`, `tag`).
    #[inline]
    pub(super) fn descend<'a>(&'a self, root: &'a Root, key: &[u8], tag: Tag) -> Position<'a> {
        self.descend_to(root, &SearchTarget { head: root.prefix.head(key), key, tag })
    }

    #[inline]
    pub(super) fn descend_to<'a>(
        &'a self,
        root: &'a Root,
        target: &SearchTarget<'_>,
    ) -> Position<'a> {
        let mut tower = root.first;
        let mut overshoot = None;
        for level in (1..root.height.load(Ordering::Acquire)).rev() {
            // SAFETY: `tower` is the first tower, which has every level, or was reached on this
            // level or a higher one.
            while let Ok(next) = self.step(unsafe { tower.link(level) }, &mut overshoot, target) {
                tower = next;
            }
        }
        loop {
            let leaf = self.leaf(tower);
            // SAFETY: every tower has a link on level 0. The leaf was loaded before this link, as
            // invariant 2 requires.
            match self.step(unsafe { tower.link(0) }, &mut overshoot, target) {
                Ok(next) => tower = next,
                Err(next) => return Position { tower, leaf, next },
            }
        }
    }

    /// Like `descend_to`, and passes the last tower of each level to `on_level`. The writer sees
    /// the exact `next_head` of every link, so it loads a tower's separator only for an equal head.
    #[inline(always)]
    fn descend_as_writer(
        &self,
        _: &mut WriterState,
        root: &Root,
        target: &SearchTarget<'_>,
        mut on_level: impl FnMut(usize, Tower),
    ) -> Tower {
        let (mut tower, mut overshoot, head) = (root.first, None, target.head);
        for level in (0..root.height.load(Ordering::Relaxed)).rev() {
            loop {
                // SAFETY: `tower` is the first tower, which has every level, or was reached on this
                // level or a higher one.
                let link = unsafe { tower.link(level) };
                let next_head = link.next_head();
                if next_head > head {
                    break;
                }
                let Some(next) = link.next() else { break };
                if next_head == head && self.overshoots(next, &mut overshoot, target) {
                    break;
                }
                tower = next;
            }
            on_level(level, tower);
        }
        tower
    }

    /// Like `sorts_after`, and remembers in `last` the tower for which that was true.
    #[cold]
    #[inline(never)]
    fn overshoots(
        &self,
        tower: Tower,
        last: &mut Option<Tower>,
        target: &SearchTarget<'_>,
    ) -> bool {
        let is_after = *last == Some(tower) || self.sorts_after(tower, target);
        if is_after {
            *last = Some(tower);
        }
        is_after
    }

    /// Tries to follow `link`. Returns `Ok` with the next tower if it is not after the target, and
    /// otherwise `Err` with that tower, if any. `overshoot` remembers the last tower found to be
    /// after the target, to avoid comparing it again on a lower level.
    #[inline]
    fn step(
        &self,
        link: &Link,
        overshoot: &mut Option<Tower>,
        target: &SearchTarget<'_>,
    ) -> Result<Tower, Option<Tower>> {
        let next = link.next();
        match next {
            Some(tower) if target.head >= link.next_head() && next != *overshoot => {
                if self.sorts_after(tower, target) {
                    *overshoot = next;
                    return Err(next);
                }
                Ok(tower)
            }
            _ => Err(next),
        }
    }

    /// Returns true if the separator of `tower` sorts after the target.
    #[inline]
    fn sorts_after(&self, tower: Tower, target: &SearchTarget<'_>) -> bool {
        if tower.head() != target.head {
            return tower.head() > target.head;
        }
        self.entry(tower.separator()).compare(target.key, target.tag).is_gt()
    }

    /// Returns true if entries were not inserted in ascending tag order.
    pub(super) fn has_out_of_order_tags(&self) -> bool {
        self.has_out_of_order_tags.load(Ordering::Relaxed)
    }

    /// Copies the first `count` slots of `leaf` into `pairs`, sorted in entry order. Returns false
    /// only if no 2 different keys among them have the same head.
    pub(super) fn sort_leaf(
        &self,
        leaf: &Leaf,
        count: usize,
        pairs: &mut [Pair; LEAF_SLOTS],
    ) -> bool {
        let base = self.base();
        // SAFETY: as in `Skiplist::entry`.
        let entry = move |offset| unsafe { Entry::from_offset(base, offset) };
        leaf_sort::sort(leaf, &mut pairs[..count], base, entry)
    }

    /// Inserts an entry and returns its offset. Returns `None`, without changing anything, if the
    /// arena is full.
    pub(super) fn insert(&self, key: &[u8], tag: Tag, value: &[u8]) -> Option<EntryOffset> {
        let guard = self.arena.writer_guard();
        if !guard.has_room(Self::insert_bytes(key.len(), value.len())) {
            return None;
        }
        let entry = Entry::write(&guard, key, tag, value)?;
        // SAFETY: the arena's `WriterGuard` excludes all other inserts, and only inserts access
        // `self.writer`.
        let writer = unsafe { &mut *self.writer.get() };
        if tag <= writer.tag_max {
            self.has_out_of_order_tags.store(true, Ordering::Relaxed);
        }
        writer.tag_max = writer.tag_max.max(tag);
        let mut root = self.root().unwrap_or_else(|| self.create_root(writer));
        let mut target = SearchTarget { head: root.prefix.head(key), key, tag };
        let mut position =
            self.position_of(self.descend_as_writer(writer, root, &target, |_, _| {}));
        let mut count = position.leaf.count();
        if count == LEAF_SLOTS {
            if let Some(new_root) = self.improve_prefix(&guard, writer, root, position.leaf) {
                root = new_root;
                target.head = root.prefix.head(key);
                position = self.descend_to(root, &target);
                count = position.leaf.count();
            }
            if count == LEAF_SLOTS {
                match self.split(&guard, writer, root, position, entry, &target) {
                    SplitResult::Halves(half) => (position, count) = (half, half.leaf.count()),
                    SplitResult::Extended => {
                        self.record_insert(writer, root, &target);
                        return Some(entry);
                    }
                    SplitResult::Full => return None,
                }
            }
        }
        let leaf = position.leaf;
        let head = leaf.head(key, target.head);
        let ascending = leaf.sorted_count(count) == count
            && self.sorts_after_last_slot(leaf, count, head, &target);
        if count >= HALF_LEAF_SLOTS {
            guard.reserve(SPLIT_RESERVE_BYTES);
            writer.reserved_bytes += SPLIT_RESERVE_BYTES;
        }
        // SAFETY: this thread holds the `WriterGuard`, so it is the only writer. `count` is the
        // leaf's current count, and the leaf is not full.
        unsafe { leaf.append(count, head, entry, ascending) };
        self.record_insert(writer, root, &target);
        Some(entry)
    }

    #[inline]
    fn record_insert(&self, writer: &mut WriterState, root: &Root, target: &SearchTarget<'_>) {
        // A key that does not match the prefix always has the minimum or maximum head.
        let is_extreme_head = target.head == 0 || target.head == u64::MAX;
        writer.prefix_mismatches += u64::from(is_extreme_head && !root.prefix.matches(target.key));
        self.len.store(self.len.load(Ordering::Relaxed) + 1, Ordering::Release);
    }

    /// Returns true if the target sorts after the last of `count` sorted slots.
    #[inline]
    fn sorts_after_last_slot(
        &self,
        leaf: &Leaf,
        count: usize,
        head: u64,
        target: &SearchTarget<'_>,
    ) -> bool {
        let Some(&last) = leaf.heads(count).last() else { return true };
        if last != head {
            return last < head;
        }
        let entry = self.entry(leaf.entries(count)[count - 1]);
        entry.compare(target.key, target.tag).is_lt()
    }

    /// Creates the first root, with one tower, one empty leaf, and the hint as its prefix.
    #[cold]
    fn create_root(&self, writer: &mut WriterState) -> &Root {
        let pointer = writer.memory.allocate_leaf();
        // SAFETY: the memory was just allocated for a leaf, is not yet shared, and lives as long as
        // the list.
        let leaf = unsafe { Leaf::create(pointer, SKIP_PREFIX, [].into_iter()) };
        let first = writer.memory.allocate_tower(HEIGHT_MAX, 0, 0, leaf);
        let prefix = writer.prefix_hint.clone();
        self.publish_root(writer, Root { prefix, first, height: AtomicUsize::new(1) })
    }

    pub(super) fn publish_root(&self, writer: &mut WriterState, root: Root) -> &Root {
        let root = NonNull::from(Box::leak(Box::new(root)));
        writer.roots.push(root);
        self.index_bytes.store(writer.memory.bytes(), Ordering::Relaxed);
        self.root.store(root.as_ptr(), Ordering::Release);
        // SAFETY: the root was just allocated, and is freed only with the list.
        unsafe { &*root.as_ptr() }
    }

    /// Makes room for the target by splitting or extending the full leaf at `position`.
    #[cold]
    fn split<'a>(
        &'a self,
        guard: &WriterGuard<'_>,
        writer: &mut WriterState,
        root: &'a Root,
        position: Position<'a>,
        entry: EntryOffset,
        target: &SearchTarget<'_>,
    ) -> SplitResult<'a> {
        let Position { tower, leaf, next } = position;
        let head = leaf.head(target.key, target.head);
        if !leaf.is_extended()
            && leaf.sorted_count(LEAF_SLOTS) == LEAF_SLOTS
            && self.sorts_after_last_slot(leaf, LEAF_SLOTS, head, target)
        {
            let slots = [pair(head, entry)];
            let Some(right) =
                self.new_leaf(guard, writer, LEAF_BYTES_MAX, leaf.head_offset(), &slots)
            else {
                return SplitResult::Full;
            };
            leaf.set_extended();
            self.link_tower(writer, root, entry, right);
            return SplitResult::Extended;
        }
        let mut pairs = [0; LEAF_SLOTS];
        let may_collide = self.sort_leaf(leaf, LEAF_SLOTS, &mut pairs);
        let (lower, upper) = pairs.split_at_mut(HALF_LEAF_SLOTS);
        let separator = pair_entry(upper[0]);
        let (mut lower_skip, mut upper_skip) = (leaf.head_offset(), leaf.head_offset());
        if may_collide
            && (self.has_many_head_collisions(lower) || self.has_many_head_collisions(upper))
        {
            let middle = self.entry(separator).key();
            if tower != root.first {
                let low = self.entry(tower.separator()).key();
                self.recompute_heads(lower, low, middle, &mut lower_skip);
            }
            if let Some(next) = next {
                let high = self.entry(next.separator()).key();
                self.recompute_heads(upper, middle, high, &mut upper_skip);
            }
        }
        // The leaf has reserved 64 shares, enough for three leaves. An extension has used one of
        // them.
        let reserved_bytes = HALF_LEAF_SLOTS * SPLIT_RESERVE_BYTES
            - if leaf.is_extended() { LEAF_BYTES_MAX } else { 0 };
        let Some(left) =
            self.new_leaf(guard, writer, reserved_bytes - LEAF_BYTES_MAX, lower_skip, lower)
        else {
            return SplitResult::Full;
        };
        let Some(right) = self.new_leaf(guard, writer, LEAF_BYTES_MAX, upper_skip, upper) else {
            return SplitResult::Full;
        };
        let new_tower = self.link_tower(writer, root, separator, right);
        tower.set_leaf(left);
        if self.sorts_after(new_tower, target) {
            SplitResult::Halves(Position { tower, leaf: left, next: Some(new_tower) })
        } else {
            SplitResult::Halves(Position { tower: new_tower, leaf: right, next })
        }
    }

    /// Allocates a leaf from this list's reserved arena space, releasing `reserved_bytes` of it.
    fn new_leaf(
        &self,
        guard: &WriterGuard<'_>,
        writer: &mut WriterState,
        reserved_bytes: usize,
        skip: u32,
        pairs: &[Pair],
    ) -> Option<&Leaf> {
        debug_assert!(reserved_bytes >= LEAF_BYTES_MAX && writer.reserved_bytes >= reserved_bytes);
        guard.release(reserved_bytes);
        writer.reserved_bytes -= reserved_bytes;
        let pointer = guard.allocate(size_of::<Leaf>(), align_of::<Leaf>())?;
        let slots = pairs.iter().map(|&pair| (pair_head(pair), pair_entry(pair)));
        // SAFETY: the memory was just allocated with the size and alignment of a leaf, and is not
        // yet shared. The list keeps the arena alive.
        Some(unsafe { Leaf::create(pointer.cast().as_ptr(), skip, slots) })
    }

    /// Returns true if many adjacent slots in the sorted `pairs` have equal heads but different
    /// keys.
    fn has_many_head_collisions(&self, pairs: &[Pair]) -> bool {
        let has_equal_heads = |pair: &&[Pair]| pair_head(pair[0]) == pair_head(pair[1]);
        let key = |pair: Pair| self.entry(pair_entry(pair)).key();
        let mut collisions =
            pairs.windows(2).filter(has_equal_heads).filter(|pair| key(pair[0]) != key(pair[1]));
        collisions.nth(HEAD_COLLISION_THRESHOLD / 2 - 1).is_some()
    }

    /// Recomputes the heads of a leaf that covers the keys from `low` to `high`, skipping the
    /// common prefix of those two. Every key between them shares that prefix.
    fn recompute_heads(&self, pairs: &mut [Pair], low: &[u8], high: &[u8], skip: &mut u32) {
        let shared_length = key::common_prefix_len(low, high);
        *skip = shared_length as u32;
        for slot in pairs {
            let entry = pair_entry(*slot);
            *slot = pair(key::abbreviated_key(self.entry(entry).key(), shared_length), entry);
        }
    }

    /// Creates a tower for `leaf` and links it into each of its levels, lowest first.
    fn link_tower(
        &self,
        writer: &mut WriterState,
        root: &Root,
        separator: EntryOffset,
        leaf: &Leaf,
    ) -> Tower {
        let entry = self.entry(separator);
        let target = SearchTarget {
            head: root.prefix.head(entry.key()),
            key: entry.key(),
            tag: entry.tag(),
        };
        let height = random_height(&mut writer.random);
        let new_tower = writer.memory.allocate_tower(height, target.head, separator, leaf);
        let mut previous = [root.first; HEIGHT_MAX];
        self.descend_as_writer(writer, root, &target, |level, tower| previous[level] = tower);
        for (level, previous) in previous.iter().enumerate().take(height) {
            // SAFETY: `new_tower` has `height` levels. `previous` is either the first tower, which
            // has every level, or was reached on this level or a higher one.
            let (link, new_link) = unsafe { (previous.link(level), new_tower.link(level)) };
            new_link.copy_from(link);
            link.publish(new_tower);
        }
        if height > root.height.load(Ordering::Relaxed) {
            root.height.store(height, Ordering::Release);
        }
        self.index_bytes.store(writer.memory.bytes(), Ordering::Relaxed);
        new_tower
    }
}

impl Drop for Skiplist {
    fn drop(&mut self) {
        for &root in &self.writer.get_mut().roots {
            // SAFETY: `publish_root` leaked this box. It is freed only here, when the list is no
            // longer reachable.
            drop(unsafe { Box::from_raw(root.as_ptr()) });
        }
    }
}

/// The key and tag that a search is looking for.
pub(super) struct SearchTarget<'k> {
    /// The head of `key` after the root's prefix.
    pub(super) head: u64,
    pub(super) key: &'k [u8],
    pub(super) tag: Tag,
}

enum SplitResult<'a> {
    /// The leaf was split, and the entry belongs at this position.
    Halves(Position<'a>),
    /// A new leaf was started, and it already contains the entry.
    Extended,
    /// The arena is full. Invariant 4 rules this out.
    Full,
}

/// Returns a random tower height, geometrically distributed with p = 1/2.
pub(super) fn random_height(random: &mut Random) -> usize {
    (1 + random.next_u64().trailing_ones() as usize).min(HEIGHT_MAX)
}
