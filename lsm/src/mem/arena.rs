//! Arenas, which store the entries and skiplist leaves of a generation (the memtables of all
//! keyspaces that are flushed together).
//!
//! An arena is one contiguous anonymous mapping with a bump allocator. Allocations are never freed
//! individually. When the last [`Arc<Arena>`] is dropped, the whole mapping returns to its
//! [`ArenaPool`], and the next generation reuses it with its pages still resident.
//!
//! The pool exists to avoid page faults on the write path. A fault on a huge page zeroes 2 MiB,
//! which stalls a put for about 220 us. Once resident, however, huge pages are the fastest memory:
//! copying an entry takes 18 ns, against 54 ns on fresh 4 KiB pages. [`ArenaPool::prefault_spare`]
//! pre-faults an arena in the background.
//!
//! Both techniques make memory resident before it is needed, so a pool starts to use them only when
//! writes justify it. A lightly used database costs just the 4 KiB pages that it has written.
//!
//! ```text
//!   base                cursor                                       capacity
//!    | entries and leaves |  free  ...                  | reserved     |
//!    +--------------------+-----------------------------+--------------+
//!    |<------------------ used = cursor + reserved ------------------->|
//! ```
//!
//! Reserved bytes are only a count and have no address. They are set aside for future leaf splits.
//! This gives each insert a fixed cost, so a caller that has checked that a whole batch fits cannot
//! run out of space in the middle of it.
//!
//! Invariants:
//! 1. Memory is not zeroed. A recycled mapping contains data from earlier generations, and no code
//!    may depend on it.
//! 2. Only allocated memory is touched, except by `prefault_spare`.
//! 3. Allocation requires a `WriterGuard`, and at most one exists at a time. Creating a second one
//!    is a programmer error and panics.
//! 4. Addresses are stable until the arena is dropped.
//! 5. `resident_bytes` is never less than the memory that has been touched.
//!
//! Not supported: NUMA placement, and shrinking a pool whose arena size is no longer used (drop the
//! pool instead).

use std::mem::ManuallyDrop;
use std::ops::Deref;
use std::path::Path;
use std::ptr::NonNull;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::base::error::{Error, Result};
use crate::base::sync::Mutex;
use crate::base::sync::atomic::AtomicBool;

/// Offsets within an arena are counted in units of this many bytes, so that they fit in a `u32`.
pub(crate) const UNIT_BYTES: usize = 8;

/// The maximum arena size (32 GiB): the range of a `u32` offset in 8-byte units.
pub const ARENA_BYTES_MAX: usize = UNIT_BYTES << 32;

/// Mappings of at least this size request huge pages.
const HUGE_MAPPING_BYTES_MIN: usize = 4 << 20;
const HUGE_PAGE_BYTES: usize = 2 << 20;
const PAGE_BYTES: usize = 4096;

/// Allocates arenas and keeps the mappings of dropped ones as spares for later generations.
#[derive(Debug)]
pub struct ArenaPool {
    arena_bytes: usize,
    spares_max: usize,
    spares: Mutex<Vec<Region>>,
    resident_bytes: AtomicUsize,
}

impl ArenaPool {
    /// Creates a pool of arenas of `arena_bytes` each (rounded up to whole pages) that keeps up to
    /// `spares_max` spare mappings. No memory is mapped yet.
    pub fn new(arena_bytes: usize, spares_max: usize) -> Arc<ArenaPool> {
        let arena_bytes = arena_bytes.clamp(PAGE_BYTES, ARENA_BYTES_MAX);
        Arc::new(ArenaPool {
            arena_bytes: Region::round_up(arena_bytes),
            spares_max,
            spares: Mutex::new(Vec::new()),
            resident_bytes: AtomicUsize::new(0),
        })
    }

    /// Returns an empty arena with a capacity of at least `bytes_min`.
    ///
    /// If the pool's standard size is enough, reuses the spare with the most resident pages, if
    /// there is one. Otherwise maps an oversized arena, which is unmapped when it is dropped.
    ///
    /// # Errors
    /// [`Error::Io`] if the memory cannot be mapped or `bytes_min` exceeds [`ARENA_BYTES_MAX`]. It
    /// is safe to retry.
    pub fn take(self: &Arc<Self>, bytes_min: usize) -> Result<Arc<Arena>> {
        let region = if bytes_min <= self.arena_bytes {
            match take_most_resident(&mut self.spares.lock()) {
                Some(region) => region,
                None => Region::map(self.arena_bytes, !self.is_in_heavy_use())?,
            }
        } else {
            // Unmap the spares, because a series of large values would leave them unused.
            for spare in std::mem::take(&mut *self.spares.lock()) {
                self.resident_bytes.fetch_sub(spare.touched_bytes(), Ordering::Relaxed);
            }
            Region::map(Region::round_up(bytes_min), false)?
        };
        Ok(Arc::new(Arena {
            pool: Arc::clone(self),
            region: ManuallyDrop::new(region),
            writer: WriterState {
                cursor: AtomicUsize::new(0),
                reserved_bytes: AtomicUsize::new(0),
                is_guard_held: AtomicBool::new(false),
            },
        }))
    }

    /// Returns the resident memory of the pool's mappings, both in use and spare.
    pub fn resident_bytes(&self) -> usize {
        self.resident_bytes.load(Ordering::Relaxed)
    }

    /// Returns true if writes have made at least half an arena resident.
    fn is_in_heavy_use(&self) -> bool {
        self.resident_bytes() >= self.arena_bytes / 2
    }

    /// Returns the pool's target size: the spares plus one arena in use.
    fn resident_bytes_max(&self) -> usize {
        (self.spares_max + 1) * self.arena_bytes
    }

    /// Pre-faults every page of one spare arena, mapping it first if needed, so that puts into it
    /// incur no page faults. Does nothing if a fully resident spare exists, the pool keeps no
    /// spares, or less than half an arena is resident so far.
    ///
    /// This takes milliseconds, so call it from a background thread. A failure to map memory is
    /// ignored: `take` retries when an arena is needed, and reports the error.
    pub fn prefault_spare(&self) {
        let existing_spare = {
            let mut spares = self.spares.lock();
            if self.spares_max == 0
                || !self.is_in_heavy_use()
                || spares.iter().any(|spare| spare.touched_bytes() == spare.bytes)
            {
                return;
            }
            take_most_resident(&mut spares)
        };
        // If the pool is at its target size, the next flush will free an arena to use as a spare.
        let is_full = self.resident_bytes() + self.arena_bytes > self.resident_bytes_max();
        let Some(region) = existing_spare.or_else(|| match is_full {
            true => None,
            false => Region::map(self.arena_bytes, false).ok(),
        }) else {
            return;
        };
        region.touch_all();
        self.record_touched(&region, region.bytes);
        self.recycle(region);
    }

    /// Raises the high-water mark of `region` to `end` bytes, rounded up to its page size.
    #[cold]
    fn record_touched(&self, region: &Region, end: usize) {
        let old_bytes = region.touched_bytes();
        let page_bytes = if end > region.huge_pages_from { HUGE_PAGE_BYTES } else { PAGE_BYTES };
        let new_bytes = end.next_multiple_of(page_bytes).min(region.bytes);
        if new_bytes > old_bytes {
            region.touched_bytes.store(new_bytes, Ordering::Relaxed);
            self.resident_bytes.fetch_add(new_bytes - old_bytes, Ordering::Relaxed);
        }
    }

    /// Keeps a standard-size region as a spare, and unmaps the least resident spare if the pool is
    /// then too large. An oversized region is always unmapped.
    fn recycle(&self, region: Region) {
        let surplus = if region.bytes == self.arena_bytes {
            let mut spares = self.spares.lock();
            spares.push(region);
            let too_many =
                spares.len() > self.spares_max || self.resident_bytes() > self.resident_bytes_max();
            if too_many { take_least_resident(&mut spares) } else { None }
        } else {
            Some(region)
        };
        if let Some(region) = surplus {
            self.resident_bytes.fetch_sub(region.touched_bytes(), Ordering::Relaxed);
        }
    }
}

fn take_most_resident(spares: &mut Vec<Region>) -> Option<Region> {
    let index = (0..spares.len()).max_by_key(|&index| spares[index].touched_bytes())?;
    Some(spares.swap_remove(index))
}

fn take_least_resident(spares: &mut Vec<Region>) -> Option<Region> {
    let index = (0..spares.len()).min_by_key(|&index| spares[index].touched_bytes())?;
    Some(spares.swap_remove(index))
}

/// The memory of one generation. It returns to its pool when the last reference is dropped.
#[derive(Debug)]
pub struct Arena {
    pool: Arc<ArenaPool>,
    region: ManuallyDrop<Region>,
    writer: WriterState,
}

/// The fields that every insert modifies. They are aligned to avoid false sharing with readers.
#[derive(Debug)]
#[repr(align(128))]
struct WriterState {
    cursor: AtomicUsize,
    reserved_bytes: AtomicUsize,
    is_guard_held: AtomicBool,
}

impl Arena {
    /// Returns the number of bytes allocated or reserved.
    #[inline]
    pub fn used_bytes(&self) -> usize {
        self.writer.cursor.load(Ordering::Relaxed)
            + self.writer.reserved_bytes.load(Ordering::Relaxed)
    }

    /// Returns the total size in bytes.
    pub fn capacity(&self) -> usize {
        self.region.bytes
    }

    /// Returns true if the arena is larger than the standard size of its pool.
    pub(crate) fn is_oversized(&self) -> bool {
        self.region.bytes > self.pool.arena_bytes
    }

    /// Acquires the exclusive right to allocate. Panics if another guard exists.
    #[inline]
    pub(super) fn writer_guard(&self) -> WriterGuard<'_> {
        let was_held = self.writer.is_guard_held.swap(true, Ordering::Acquire);
        assert!(
            !was_held,
            "two threads insert into one arena at once; the commit lock must be held"
        );
        WriterGuard { arena: self }
    }

    /// Returns the page-aligned address of offset 0.
    #[inline]
    pub(super) fn base(&self) -> NonNull<u8> {
        self.region.base
    }
}

impl Drop for Arena {
    fn drop(&mut self) {
        // SAFETY: the region is taken once, here, and not used afterwards.
        let region = unsafe { ManuallyDrop::take(&mut self.region) };
        self.pool.recycle(region);
    }
}

/// The exclusive right to allocate from an arena and to modify the structures in it.
pub(super) struct WriterGuard<'a> {
    arena: &'a Arena,
}

impl Deref for WriterGuard<'_> {
    type Target = Arena;

    #[inline]
    fn deref(&self) -> &Arena {
        self.arena
    }
}

impl WriterGuard<'_> {
    /// Allocates `bytes` (a multiple of 8) aligned to `align` (a power of two from 8 to 4096).
    /// Returns `None` if there is not enough unreserved space.
    #[inline]
    pub(super) fn allocate(&self, bytes: usize, align: usize) -> Option<NonNull<u8>> {
        debug_assert!(bytes.is_multiple_of(UNIT_BYTES) && align >= UNIT_BYTES);
        let writer = &self.arena.writer;
        let start = writer.cursor.load(Ordering::Relaxed).next_multiple_of(align);
        let end = start.checked_add(bytes)?;
        let region = &self.arena.region;
        if end > region.bytes - writer.reserved_bytes.load(Ordering::Relaxed) {
            return None;
        }
        writer.cursor.store(end, Ordering::Relaxed);
        if end > region.touched_bytes() {
            self.arena.pool.record_touched(region, end);
        }
        // SAFETY: `start <= end <= region.bytes`, so the pointer stays within the mapping.
        Some(unsafe { region.base.add(start) })
    }

    /// Returns true if `bytes` more can be allocated or reserved.
    #[inline]
    pub(super) fn has_room(&self, bytes: usize) -> bool {
        bytes <= self.arena.capacity() - self.arena.used_bytes()
    }

    /// Reserves `bytes`. The caller must have checked `has_room`.
    #[inline]
    pub(super) fn reserve(&self, bytes: usize) {
        debug_assert!(self.has_room(bytes));
        let reserved_bytes = &self.arena.writer.reserved_bytes;
        reserved_bytes.store(reserved_bytes.load(Ordering::Relaxed) + bytes, Ordering::Relaxed);
    }

    /// Releases `bytes` that were reserved earlier.
    #[inline]
    pub(super) fn release(&self, bytes: usize) {
        let reserved_bytes = &self.arena.writer.reserved_bytes;
        debug_assert!(reserved_bytes.load(Ordering::Relaxed) >= bytes);
        reserved_bytes
            .store(reserved_bytes.load(Ordering::Relaxed).saturating_sub(bytes), Ordering::Relaxed);
    }
}

impl Drop for WriterGuard<'_> {
    #[inline]
    fn drop(&mut self) {
        self.arena.writer.is_guard_held.store(false, Ordering::Release);
    }
}

/// An anonymous mapping and the high-water mark of its touched bytes.
#[derive(Debug)]
struct Region {
    base: NonNull<u8>,
    bytes: usize,
    /// The offset at which huge pages start, or `bytes` if there are none.
    huge_pages_from: usize,
    touched_bytes: AtomicUsize,
}

// SAFETY: the region owns its mapping exclusively, and the mapping is not tied to a thread. The
// data structures stored in it synchronize their own accesses.
unsafe impl Send for Region {}
// SAFETY: a shared region exposes only its base address. The data structures stored in it
// synchronize their own accesses.
unsafe impl Sync for Region {}

impl Region {
    fn touched_bytes(&self) -> usize {
        self.touched_bytes.load(Ordering::Relaxed)
    }

    fn round_up(bytes: usize) -> usize {
        let page = if bytes >= HUGE_MAPPING_BYTES_MIN { HUGE_PAGE_BYTES } else { PAGE_BYTES };
        bytes.checked_next_multiple_of(page).unwrap_or(usize::MAX)
    }

    /// Maps `bytes`. If `starts_small`, the first 2 MiB use ordinary pages even in a large mapping.
    fn map(bytes: usize, starts_small: bool) -> Result<Region> {
        let map_error = |source| Error::io("map memory for", Path::new("a memtable arena"), source);
        if bytes > ARENA_BYTES_MAX {
            return Err(map_error(std::io::Error::from(std::io::ErrorKind::OutOfMemory)));
        }
        let huge = bytes >= HUGE_MAPPING_BYTES_MIN;
        let base = system::map(bytes, if huge { HUGE_PAGE_BYTES } else { PAGE_BYTES })
            .map_err(map_error)?;
        let small_bytes = if starts_small { HUGE_PAGE_BYTES } else { 0 };
        let huge = huge && system::advise_huge(base, small_bytes..bytes);
        let huge_pages_from = if huge { small_bytes } else { bytes };
        Ok(Region { base, bytes, huge_pages_from, touched_bytes: AtomicUsize::new(0) })
    }

    /// Faults in every page for writing. The region must not be in use.
    fn touch_all(&self) {
        if !system::populate(self.base, self.bytes) {
            for offset in (0..self.bytes).step_by(PAGE_BYTES) {
                // SAFETY: the offset is within the mapping. No other thread can access it, because
                // the region is neither in an arena nor in the pool.
                unsafe { self.base.add(offset).write_volatile(0) };
            }
        }
    }
}

impl Drop for Region {
    fn drop(&mut self) {
        system::unmap(self.base, self.bytes);
    }
}

#[cfg(not(miri))]
mod system {
    use std::io;
    use std::ptr::{self, NonNull};

    /// Maps `bytes` of private anonymous memory aligned to `align`, a multiple of the page size.
    pub(super) fn map(bytes: usize, align: usize) -> io::Result<NonNull<u8>> {
        let padded_bytes = bytes + align;
        // SAFETY: an anonymous mapping at an address chosen by the kernel affects no existing
        // memory.
        let start = unsafe {
            libc::mmap(
                ptr::null_mut(),
                padded_bytes,
                libc::PROT_READ | libc::PROT_WRITE,
                libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_NORESERVE,
                -1,
                0,
            )
        };
        if start == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }
        let start = start.cast::<u8>();
        let lead_bytes = start.addr().next_multiple_of(align) - start.addr();
        let base = start.wrapping_add(lead_bytes);
        // SAFETY: both trimmed ranges are within the new mapping and outside `base..base + bytes`.
        unsafe {
            if lead_bytes > 0 {
                libc::munmap(start.cast(), lead_bytes);
            }
            libc::munmap(base.add(bytes).cast(), align - lead_bytes);
        }
        NonNull::new(base).ok_or_else(|| io::Error::from(io::ErrorKind::OutOfMemory))
    }

    /// Requests huge pages for `range` of a mapping, and ordinary pages before it. Returns true if
    /// the kernel accepts the advice.
    pub(super) fn advise_huge(base: NonNull<u8>, range: std::ops::Range<usize>) -> bool {
        // SAFETY: both ranges are within a mapping that the caller owns, and the advice does not
        // change its contents.
        unsafe {
            libc::madvise(base.as_ptr().cast(), range.start, libc::MADV_NOHUGEPAGE);
            let start = base.add(range.start).as_ptr();
            libc::madvise(start.cast(), range.len(), libc::MADV_HUGEPAGE) == 0
        }
    }

    /// Faults in all pages for writing. Returns false on kernels before 5.14.
    pub(super) fn populate(base: NonNull<u8>, bytes: usize) -> bool {
        // SAFETY: the range is a mapping that the caller owns, and the advice does not change its
        // contents.
        unsafe { libc::madvise(base.as_ptr().cast(), bytes, libc::MADV_POPULATE_WRITE) == 0 }
    }

    pub(super) fn unmap(base: NonNull<u8>, bytes: usize) {
        // SAFETY: the region that owns this mapping is being dropped. Unmapping a whole mapping
        // cannot fail.
        unsafe { libc::munmap(base.as_ptr().cast(), bytes) };
    }
}

#[cfg(miri)]
mod system {
    use std::alloc::{Layout, alloc, dealloc};
    use std::io;
    use std::ptr::NonNull;

    fn layout(bytes: usize) -> Layout {
        Layout::from_size_align(bytes, 4096).expect("a region is below 32 GiB")
    }

    pub(super) fn map(bytes: usize, _align: usize) -> io::Result<NonNull<u8>> {
        // SAFETY: the size is not zero, because a region is at least one page long.
        let base = unsafe { alloc(layout(bytes)) };
        NonNull::new(base).ok_or_else(|| io::Error::from(io::ErrorKind::OutOfMemory))
    }

    pub(super) fn advise_huge(_base: NonNull<u8>, _range: std::ops::Range<usize>) -> bool {
        false
    }

    pub(super) fn populate(_base: NonNull<u8>, _bytes: usize) -> bool {
        false
    }

    pub(super) fn unmap(base: NonNull<u8>, bytes: usize) {
        // SAFETY: `map` allocated this memory with the same layout.
        unsafe { dealloc(base.as_ptr(), layout(bytes)) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_allocated_pages_are_resident() {
        // Invariant 2: only allocated memory is resident and counted.
        let pool = ArenaPool::new(64 << 10, 2);
        let arena = pool.take(1).unwrap();
        assert_eq!((arena.used_bytes(), arena.capacity(), pool.resident_bytes()), (0, 64 << 10, 0));
        arena.writer_guard().allocate(100 * 8, 8).unwrap();
        assert_eq!((arena.used_bytes(), pool.resident_bytes()), (800, 4096));
        drop(arena);
        pool.prefault_spare();
        assert_eq!(pool.resident_bytes(), 4096, "light use must not cause pre-faulting");
        pool.take(1).unwrap().writer_guard().allocate(32 << 10, 8).unwrap();
        pool.prefault_spare();
        assert_eq!(pool.resident_bytes(), 64 << 10);
        pool.prefault_spare();
        assert_eq!(pool.resident_bytes(), 64 << 10);
    }

    #[test]
    fn a_recycled_arena_is_empty_but_keeps_its_stale_bytes() {
        // Invariant 1. Other tests rely on this to show that stale bytes are never read.
        let pool = ArenaPool::new(1 << 16, 1);
        let arena = pool.take(0).unwrap();
        let pointer = arena.writer_guard().allocate(8, 8).unwrap();
        // SAFETY: these 8 bytes were just allocated.
        unsafe { pointer.write_bytes(0xee, 8) };
        drop(arena);
        let arena = pool.take(0).unwrap();
        assert_eq!(arena.used_bytes(), 0);
        let pointer = arena.writer_guard().allocate(8, 8).unwrap();
        // SAFETY: the recycled arena returns the same address, which was initialised above.
        assert_eq!(unsafe { pointer.read() }, 0xee);
    }

    #[test]
    fn an_oversized_arena_is_never_pooled() {
        let pool = ArenaPool::new(1 << 16, 2);
        let arena = pool.take((1 << 16) + 1).unwrap();
        assert!(arena.capacity() > 1 << 16);
        arena.writer_guard().allocate(1 << 16, 4096).unwrap();
        assert_eq!(pool.resident_bytes(), 1 << 16);
        drop(arena);
        assert_eq!(pool.resident_bytes(), 0);
        assert!(pool.take(usize::MAX).is_err());
    }

    #[test]
    fn an_oversized_arena_unmaps_the_spares() {
        let pool = ArenaPool::new(1 << 16, 2);
        pool.take(1).unwrap().writer_guard().allocate(1 << 16, 8).unwrap();
        assert_eq!(pool.resident_bytes(), 1 << 16);
        assert!(pool.take(1 << 17).unwrap().is_oversized());
        assert_eq!(pool.resident_bytes(), 0);
    }

    #[test]
    fn pool_respects_its_spare_limit() {
        let pool = ArenaPool::new(1 << 16, 1);
        let (first, second) = (pool.take(0).unwrap(), pool.take(0).unwrap());
        first.writer_guard().allocate(8192, 8).unwrap();
        second.writer_guard().allocate(4096, 8).unwrap();
        drop(first);
        drop(second);
        assert_eq!(pool.resident_bytes(), 8192, "the less resident spare must be unmapped");
    }

    #[test]
    fn reserved_bytes_cannot_be_allocated() {
        let pool = ArenaPool::new(4096, 0);
        let arena = pool.take(0).unwrap();
        let guard = arena.writer_guard();
        guard.reserve(96);
        assert_eq!(arena.used_bytes(), 96);
        assert!(guard.allocate(4096, 8).is_none());
        assert!(!guard.has_room(4001) && guard.has_room(4000));
        guard.allocate(4000, 8).unwrap();
        assert!(guard.allocate(8, 8).is_none());
        guard.release(96);
        guard.allocate(96, 8).unwrap();
        assert!(!guard.has_room(1));
    }

    #[test]
    #[cfg(not(miri))]
    fn a_large_arena_is_aligned_for_huge_pages() {
        let pool = ArenaPool::new(HUGE_MAPPING_BYTES_MIN, 1);
        let arena = pool.take(0).unwrap();
        assert_eq!(arena.base().addr().get() % HUGE_PAGE_BYTES, 0);
        arena.writer_guard().allocate(8, 8).unwrap();
        assert_eq!(pool.resident_bytes(), PAGE_BYTES);
    }

    #[test]
    #[should_panic(expected = "two threads insert")]
    fn second_writer_guard_panics() {
        let pool = ArenaPool::new(4096, 0);
        let arena = pool.take(0).unwrap();
        let _first = arena.writer_guard();
        let _second = arena.writer_guard();
    }
}
