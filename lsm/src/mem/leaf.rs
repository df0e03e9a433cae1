//! A leaf of the memtable's unrolled skiplist. It holds up to 128 entries in insertion order.
//!
//! Each slot stores an entry's arena offset and its *head* (abbreviated key): 8 bytes of its key as
//! an order-preserving integer, which decides most comparisons without reading the entry.
//!
//! ```text
//!   0           4            8          12            64                 1088                 1600
//!   +-----------+------------+----------+-------------+------------------+--------------------+
//!   | count u32 | sorted u32 | skip u32 | extended u8 | heads [u64; 128] | entries [u32; 128] |
//!   +-----------+------------+----------+-------------+------------------+--------------------+
//! ```
//!
//! A leaf is append-only, so an insert moves nothing and readers need no lock. A reader loads
//! `count` and then scans that many slots as ordinary memory, using SIMD. A sorted leaf would need
//! a seqlock and an atomic load for every slot, and would speed up only iteration.
//!
//! Invariants:
//! 1. Slots below `count` never change. The writer increments `count` with Release after writing
//!    the slot, and readers load it with Acquire.
//! 2. Slots below `sorted` (which never exceeds `count`) are in entry order: user key ascending,
//!    then tag descending.
//! 3. All heads in a leaf start at the same key offset. If `skip` is [`SKIP_PREFIX`], they start
//!    after the memtable's common prefix. Otherwise they start after the first `skip` bytes, which
//!    are the same for every key that can be looked up in this leaf.

use std::cell::UnsafeCell;
use std::mem::MaybeUninit;

use crate::base::key;
use crate::base::prefetch::prefetch;
use crate::base::sync::Access;
use crate::base::sync::fine::{AtomicBool, AtomicU32, Ordering};
use crate::mem::entry::EntryOffset;

/// The number of slots per leaf. It is small under loom, so that a model can reach a split.
pub(super) const LEAF_SLOTS: usize = if cfg!(loom) { 4 } else { 128 };

/// The number of entries in each half after a split.
pub(super) const HALF_LEAF_SLOTS: usize = LEAF_SLOTS / 2;

/// The value of `skip` for a leaf whose heads start after the memtable's common prefix.
pub(super) const SKIP_PREFIX: u32 = u32::MAX;

/// A skiplist leaf. It is stored in the arena or in the list's `TowerMemory`, and is accessed only
/// through shared references.
#[repr(C, align(64))]
pub(super) struct Leaf {
    count: AtomicU32,
    sorted: AtomicU32,
    skip: u32,
    /// Set once this leaf was full and a new leaf for larger keys was started to its right, instead
    /// of splitting it. Only the writer uses this flag.
    extended: AtomicBool,
    heads: Heads,
    entries: UnsafeCell<[MaybeUninit<EntryOffset>; LEAF_SLOTS]>,
    accesses: [Access; LEAF_SLOTS],
}

#[repr(C, align(64))]
struct Heads(UnsafeCell<[MaybeUninit<u64>; LEAF_SLOTS]>);

const _: () = assert!(size_of::<Leaf>() == 64 + LEAF_SLOTS * 12 || cfg!(loom));

// SAFETY: the single writer fills a slot before publishing it through `count`, and the slot is
// immutable afterwards (invariant 1). Tested by `concurrent_readers_see_all_published_entries`.
unsafe impl Sync for Leaf {}

impl Leaf {
    /// Initialises a leaf at `pointer` from (head, entry) pairs, which must be in entry order.
    ///
    /// # Safety
    /// `pointer` must be aligned and valid for a `Leaf`, must not be accessible to any other code
    /// yet, and must stay valid for `'a`.
    pub(super) unsafe fn create<'a>(
        pointer: *mut Leaf,
        skip: u32,
        pairs: impl ExactSizeIterator<Item = (u64, EntryOffset)>,
    ) -> &'a Leaf {
        let count = pairs.len();
        assert!(count <= LEAF_SLOTS);
        // SAFETY: the caller provides exclusive, aligned memory for a leaf. Unused slots are
        // `MaybeUninit`, so they need no initialisation.
        unsafe {
            (&raw mut (*pointer).count).write(AtomicU32::new(count as u32));
            (&raw mut (*pointer).sorted).write(AtomicU32::new(count as u32));
            (&raw mut (*pointer).skip).write(skip);
            (&raw mut (*pointer).extended).write(AtomicBool::new(false));
            for slot in 0..LEAF_SLOTS {
                (&raw mut (*pointer).accesses[slot]).write(Access::written());
            }
            let leaf = &*pointer;
            for (slot, (head, entry)) in pairs.enumerate() {
                leaf.write_slot(slot, head, entry);
            }
            leaf
        }
    }

    /// Writes one slot without publishing it.
    ///
    /// # Safety
    /// `slot` must be below [`LEAF_SLOTS`] and unpublished, and the caller must be the only writer.
    #[inline]
    unsafe fn write_slot(&self, slot: usize, head: u64, entry: EntryOffset) {
        self.accesses[slot].write();
        // SAFETY: the caller guarantees that the slot is in bounds and unpublished, and readers
        // never access unpublished slots.
        unsafe {
            self.heads.0.get().cast::<u64>().add(slot).write(head);
            self.entries.get().cast::<EntryOffset>().add(slot).write(entry);
        }
    }

    /// Appends an entry and publishes it. `ascending` means that all existing slots are sorted and
    /// the new entry sorts after them.
    ///
    /// # Safety
    /// The caller must be the only writer. `count` must be the current count and below
    /// [`LEAF_SLOTS`].
    #[inline]
    pub(super) unsafe fn append(
        &self,
        count: usize,
        head: u64,
        entry: EntryOffset,
        ascending: bool,
    ) {
        debug_assert!(count < LEAF_SLOTS && count == self.count());
        // SAFETY: slot `count` is in bounds and unpublished, and the caller is the only writer.
        unsafe { self.write_slot(count, head, entry) };
        self.count.store(count as u32 + 1, Ordering::Release);
        if ascending {
            self.sorted.store(count as u32 + 1, Ordering::Release);
        }
    }

    /// Returns the number of published slots.
    #[inline]
    pub(super) fn count(&self) -> usize {
        self.count.load(Ordering::Acquire) as usize
    }

    /// Returns the length of the sorted prefix of the first `count` slots.
    #[inline]
    pub(super) fn sorted_count(&self, count: usize) -> usize {
        (self.sorted.load(Ordering::Acquire) as usize).min(count)
    }

    /// Returns the key offset at which this leaf's heads start, or [`SKIP_PREFIX`] (invariant 3).
    #[inline]
    pub(super) fn head_offset(&self) -> u32 {
        self.skip
    }

    /// Returns the head of `key` in this leaf. `prefix_head` is its head after the memtable's
    /// common prefix.
    #[inline]
    pub(super) fn head(&self, key: &[u8], prefix_head: u64) -> u64 {
        if self.skip == SKIP_PREFIX {
            prefix_head
        } else {
            key::abbreviated_key(key, self.skip as usize)
        }
    }

    /// Returns true if a new leaf was started to the right of this one instead of splitting it.
    pub(super) fn is_extended(&self) -> bool {
        self.extended.load(Ordering::Relaxed)
    }

    /// Records that a new leaf was started to the right of this one.
    pub(super) fn set_extended(&self) {
        self.extended.store(true, Ordering::Relaxed);
    }

    /// Prefetches all heads at once, which is faster than relying on the hardware prefetcher.
    #[inline]
    pub(super) fn prefetch_heads(&self) {
        prefetch(std::ptr::from_ref(self).cast());
        let heads = self.heads.0.get().cast::<u8>();
        for line in 0..LEAF_SLOTS * 8 / 64 {
            prefetch(heads.wrapping_add(line * 64));
        }
    }

    /// Returns the heads of the first `count` slots. `count` must not exceed a value that
    /// [`count`](Self::count) has returned.
    #[inline]
    pub(super) fn heads(&self, count: usize) -> &[u64] {
        self.track_reads(count);
        // SAFETY: the first `count` slots are published, so they are initialised and immutable
        // (invariant 1).
        unsafe { std::slice::from_raw_parts(self.heads.0.get().cast(), count) }
    }

    /// Returns the entry offsets of the first `count` slots. `count` must not exceed a value that
    /// [`count`](Self::count) has returned.
    #[inline]
    pub(super) fn entries(&self, count: usize) -> &[EntryOffset] {
        self.track_reads(count);
        // SAFETY: the first `count` slots are published, so they are initialised and immutable
        // (invariant 1).
        unsafe { std::slice::from_raw_parts(self.entries.get().cast(), count) }
    }

    #[inline]
    fn track_reads(&self, count: usize) {
        debug_assert!(count <= self.count());
        self.accesses[..count].iter().for_each(Access::read);
    }

    /// Returns a bit mask in which bit `i` is set if slot `i` is below `count` and has this head.
    #[inline]
    pub(super) fn matching_slots(&self, count: usize, head: u64) -> u128 {
        matches(self.heads(count), head)
    }
}

#[inline]
fn matches(heads: &[u64], head: u64) -> u128 {
    let mut mask = 0u128;
    let (chunks, rest) = heads.as_chunks::<8>();
    for (index, chunk) in chunks.iter().enumerate() {
        let bits = matches_of_8(chunk, head);
        if bits != 0 {
            mask |= u128::from(bits) << (index * 8);
        }
    }
    for (index, &other) in rest.iter().enumerate() {
        mask |= u128::from(other == head) << (chunks.len() * 8 + index);
    }
    mask
}

/// Compares 8 heads with `head`. SSE2, the x86-64 baseline, has no 64-bit comparison, so this
/// compares 32-bit halves and ANDs each pair of results.
#[cfg(target_arch = "x86_64")]
#[inline]
fn matches_of_8(heads: &[u64; 8], head: u64) -> u8 {
    use std::arch::x86_64::*;
    // SAFETY: every x86-64 CPU supports SSE2, and the 4 unaligned loads cover exactly the 8 heads.
    unsafe {
        let needle = _mm_set1_epi64x(head as i64);
        let vectors = heads.as_ptr().cast::<__m128i>();
        let equal = |index: usize| {
            let halves = _mm_cmpeq_epi32(_mm_loadu_si128(vectors.add(index)), needle);
            _mm_and_si128(halves, _mm_shuffle_epi32::<0b10_11_00_01>(halves))
        };
        let low = _mm_packs_epi32(equal(0), equal(1));
        let high = _mm_packs_epi32(equal(2), equal(3));
        // After packing, each head corresponds to 2 of the 16 bytes, either both set or both clear.
        let pairs = _mm_movemask_epi8(_mm_packs_epi16(low, high)) as u32;
        if pairs == 0 {
            return 0;
        }
        (0..8).fold(0, |bits, index| bits | (((pairs >> (2 * index)) & 1) as u8) << index)
    }
}

#[cfg(not(target_arch = "x86_64"))]
#[inline]
fn matches_of_8(heads: &[u64; 8], head: u64) -> u8 {
    heads
        .iter()
        .enumerate()
        .fold(0, |bits, (index, &other)| bits | u8::from(other == head) << index)
}

#[cfg(test)]
mod tests {
    use super::*;
    use treering_random::Random;

    #[test]
    fn simd_scan_matches_scalar_scan_for_every_count() {
        let mut random = Random::new(3);
        for count in 0..=LEAF_SLOTS {
            // Heads that match in only one 32-bit half would expose a faulty SIMD comparison.
            let heads: Vec<u64> =
                (0..count).map(|_| random.below(2) << 32 | random.below(2)).collect();
            for head in [0, 1, 1 << 32, 1 << 32 | 1, 2] {
                let expected = heads
                    .iter()
                    .enumerate()
                    .fold(0u128, |bits, (index, &other)| bits | u128::from(other == head) << index);
                assert_eq!(matches(&heads, head), expected);
            }
        }
    }
}
