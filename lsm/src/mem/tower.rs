//! The nodes ("towers") of the memtable's skiplist, and their allocator.
//!
//! A tower points to one leaf of entries. Its *separator* is the smallest entry that the leaf can
//! ever hold, and `head` is the separator's key abbreviated to an order-preserving 8-byte integer.
//! The header is followed by one link per level, level 0 first.
//!
//! ```text
//!   0          8             16       24                       40
//!   +----------+-------------+--------+------------------------+------------------------+---
//!   | head u64 | entry u32.. | leaf * | next_head u64 | next * | next_head u64 | next * | ...
//!   +----------+-------------+--------+------------------------+------------------------+---
//! ```
//!
//! There is about one tower per 90 entries. Towers are allocated separately from the entries, so
//! together they fit in the L2 cache. `next_head` caches the head of the tower that `next` points
//! to, so that a search does not load towers that are beyond its target.
//!
//! Invariants:
//! 1. `head` and `entry` (the separator) never change.
//! 2. A link's `next_head` only decreases. The writer stores `next_head` and then `next` (Release).
//!    A reader loads `next` (Acquire) and then `next_head`. A reader may therefore see a
//!    `next_head` that is too small for its `next`, which costs an unnecessary tower load, but
//!    never one that is too large.
//! 3. Towers are not freed before the memtable.

use std::alloc::{Layout, alloc, dealloc, handle_alloc_error};
use std::ptr::NonNull;

use crate::base::sync::Access;
use crate::base::sync::fine::{AtomicPtr, AtomicU64, Ordering};
use crate::mem::entry::EntryOffset;
use crate::mem::leaf::Leaf;

/// The maximum tower height, which keeps searches logarithmic for up to 2^20 leaves.
pub(super) const HEIGHT_MAX: usize = if cfg!(loom) { 2 } else { 20 };

/// A pointer to a tower. It is valid as long as the skiplist's [`TowerMemory`] that allocated it.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct Tower(NonNull<Header>);

#[derive(Debug)]
#[repr(C)]
struct Header {
    head: u64,
    entry: EntryOffset,
    leaf: AtomicPtr<Leaf>,
    access: Access,
}

#[derive(Debug)]
#[repr(C)]
pub(super) struct Link {
    next_head: AtomicU64,
    next: AtomicPtr<Header>,
}

impl Link {
    /// Returns the next tower on this level.
    #[inline]
    pub(super) fn next(&self) -> Option<Tower> {
        NonNull::new(self.next.load(Ordering::Acquire)).map(Tower)
    }

    /// Returns a lower bound on the head of the tower that a preceding call to `next` returned, or
    /// `u64::MAX` if the link has no next tower.
    #[inline]
    pub(super) fn next_head(&self) -> u64 {
        self.next_head.load(Ordering::Relaxed)
    }

    /// Copies `other` into this link, whose tower must not be published yet.
    pub(super) fn copy_from(&self, other: &Link) {
        self.next_head.store(other.next_head(), Ordering::Relaxed);
        self.next.store(other.next.load(Ordering::Relaxed), Ordering::Relaxed);
    }

    /// Publishes `tower` on this level by pointing the link at it. Its head must not exceed that of
    /// the current next tower.
    pub(super) fn publish(&self, tower: Tower) {
        self.next_head.store(tower.head(), Ordering::Relaxed);
        self.next.store(tower.0.as_ptr(), Ordering::Release);
    }
}

impl Tower {
    fn header(&self) -> &Header {
        // SAFETY: only `TowerMemory::allocate_tower` creates towers, and they live as long as that
        // memory (invariant 3). Every holder of a `Tower` keeps the owning list alive.
        unsafe { self.0.as_ref() }
    }

    /// Returns the head of the separator, taken after the list's prefix.
    #[inline]
    pub(super) fn head(&self) -> u64 {
        let header = self.header();
        header.access.read();
        header.head
    }

    /// Returns the separator. It is meaningless for the first tower of a list, which sorts before
    /// every entry.
    #[inline]
    pub(super) fn separator(&self) -> EntryOffset {
        let header = self.header();
        header.access.read();
        header.entry
    }

    /// Returns the current leaf. Readers must call this before loading `link(0)`; otherwise they
    /// could miss entries that a concurrent split moved to a new tower.
    #[inline]
    pub(super) fn leaf(&self) -> *const Leaf {
        self.header().leaf.load(Ordering::Acquire)
    }

    /// Replaces the leaf with one that holds the same entries below the next tower's separator.
    pub(super) fn set_leaf(&self, leaf: &Leaf) {
        self.header().leaf.store(std::ptr::from_ref(leaf).cast_mut(), Ordering::Release);
    }

    /// Returns the link on `level`.
    ///
    /// # Safety
    /// `level` must be below the tower's height. That holds for any tower reached on that level.
    #[inline]
    pub(super) unsafe fn link(&self, level: usize) -> &Link {
        // SAFETY: the links follow the header in the same allocation, and the caller guarantees
        // that `level` is below the height.
        unsafe { self.0.add(1).cast::<Link>().add(level).as_ref() }
    }
}

const CHUNK_BYTES_MIN: usize = 2 << 10;
const CHUNK_BYTES_MAX: usize = 64 << 10;
const CHUNK_ALIGN: usize = 64;

/// A bump allocator over heap chunks. It holds the towers, and the few leaves for which no arena
/// space is reserved (the first leaf and rebuilt ones). Everything is freed together on drop.
#[derive(Debug, Default)]
pub(super) struct TowerMemory {
    chunks: Vec<(NonNull<u8>, Layout)>,
    /// The number of bytes used in the last chunk.
    used_bytes: usize,
}

impl TowerMemory {
    /// Returns the total size of all chunks.
    pub(super) fn bytes(&self) -> usize {
        self.chunks.iter().map(|(_, layout)| layout.size()).sum()
    }

    /// Allocates uninitialised memory for a leaf.
    pub(super) fn allocate_leaf(&mut self) -> *mut Leaf {
        self.allocate(Layout::new::<Leaf>()).cast().as_ptr()
    }

    /// Allocates a tower with `height` levels, all of them unlinked.
    pub(super) fn allocate_tower(
        &mut self,
        height: usize,
        head: u64,
        entry: EntryOffset,
        leaf: &Leaf,
    ) -> Tower {
        assert!((1..=HEIGHT_MAX).contains(&height));
        let bytes = size_of::<Header>() + height * size_of::<Link>();
        let layout = Layout::from_size_align(bytes, align_of::<Header>())
            .expect("a tower is small and its alignment a power of two");
        let pointer = self.allocate(layout).cast::<Header>();
        let leaf = AtomicPtr::new(std::ptr::from_ref(leaf).cast_mut());
        // SAFETY: `allocate` returned aligned space for the header and `height` links.
        unsafe {
            pointer.write(Header { head, entry, leaf, access: Access::written() });
            for level in 0..height {
                pointer.add(1).cast::<Link>().add(level).write(Link {
                    next_head: AtomicU64::new(u64::MAX),
                    next: AtomicPtr::new(std::ptr::null_mut()),
                });
            }
        }
        Tower(pointer)
    }

    fn allocate(&mut self, layout: Layout) -> NonNull<u8> {
        let chunk_bytes = self.chunks.last().map_or(0, |(_, layout)| layout.size());
        let mut start = self.used_bytes.next_multiple_of(layout.align());
        if start + layout.size() > chunk_bytes {
            self.add_chunk(chunk_bytes * 2, layout.size());
            start = 0;
        }
        self.used_bytes = start + layout.size();
        let (chunk, _) = self.chunks[self.chunks.len() - 1];
        // SAFETY: `start + size` is within the last chunk.
        unsafe { chunk.add(start) }
    }

    #[cold]
    fn add_chunk(&mut self, preferred_bytes: usize, required_bytes: usize) {
        let bytes = preferred_bytes.clamp(CHUNK_BYTES_MIN, CHUNK_BYTES_MAX).max(required_bytes);
        let layout = Layout::from_size_align(bytes, CHUNK_ALIGN)
            .expect("a chunk is small and its alignment a power of two");
        // SAFETY: the layout has a non-zero size.
        let Some(chunk) = NonNull::new(unsafe { alloc(layout) }) else {
            handle_alloc_error(layout)
        };
        self.chunks.push((chunk, layout));
        self.used_bytes = 0;
    }
}

impl Drop for TowerMemory {
    fn drop(&mut self) {
        for &(chunk, layout) in &self.chunks {
            // SAFETY: `add_chunk` allocated the chunk with this layout, and it is freed only here.
            unsafe { dealloc(chunk.as_ptr(), layout) };
        }
    }
}
