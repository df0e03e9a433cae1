//! An owned buffer that is aligned for direct I/O. Ownership moves from the caller to a queued
//! request and back.
//!
//! Large buffers are mapped with `mmap` and unmapped on drop. Compactions allocate and free
//! hundreds of them, and a general-purpose allocator would retain that memory (under sustained
//! overwrites, mimalloc held about 33% more than was in use).

use crate::base::limits::IO_ALIGN;
use std::alloc::{Layout, alloc_zeroed, dealloc, handle_alloc_error};
use std::fmt;
use std::ops::{Deref, DerefMut};
use std::ptr::NonNull;

/// A byte buffer whose address and capacity are multiples of [`IO_ALIGN`].
pub struct AlignedBuffer {
    pointer: NonNull<u8>,
    capacity: usize,
    length: usize,
    is_mapped: bool,
}

/// Buffers with at least this capacity get their own anonymous mapping. A page fault costs about as
/// much as copying a page, which is small compared with the I/O.
pub(crate) const MAPPED_BYTES_MIN: usize = 64 << 10;

// SAFETY: the buffer owns its memory exclusively, like a `Vec<u8>`.
unsafe impl Send for AlignedBuffer {}
// SAFETY: shared references only read the memory. A caller that stores other data through
// `base_ptr` must synchronize those accesses itself.
unsafe impl Sync for AlignedBuffer {}

impl AlignedBuffer {
    /// Creates a buffer of `length` zero bytes.
    pub fn zeroed(length: usize) -> AlignedBuffer {
        let capacity = length.max(1).next_multiple_of(IO_ALIGN);
        // The kernel limits the number of mappings. If `mmap` fails, fall back to the allocator.
        if capacity >= MAPPED_BYTES_MIN
            && let Some(pointer) = system::map(capacity)
        {
            return AlignedBuffer { pointer, capacity, length, is_mapped: true };
        }
        AlignedBuffer::zeroed_on_heap(length)
    }

    /// Like [`AlignedBuffer::zeroed`], but never maps the buffer. For one that is filled only a few
    /// times from the page cache, the page faults would cost more than the reads.
    pub(crate) fn zeroed_on_heap(length: usize) -> AlignedBuffer {
        let capacity = length.max(1).next_multiple_of(IO_ALIGN);
        let layout = Self::layout(capacity);
        // SAFETY: the layout has a non-zero size.
        let pointer = unsafe { alloc_zeroed(layout) };
        let Some(pointer) = NonNull::new(pointer) else { handle_alloc_error(layout) };
        AlignedBuffer { pointer, capacity, length, is_mapped: false }
    }

    /// Creates an empty buffer that can hold `capacity` bytes, rounded up to [`IO_ALIGN`].
    pub fn with_capacity(capacity: usize) -> AlignedBuffer {
        let mut buffer = AlignedBuffer::zeroed(capacity);
        buffer.length = 0;
        buffer
    }

    /// Creates a buffer that contains a copy of `bytes`.
    pub fn copy_of(bytes: &[u8]) -> AlignedBuffer {
        let mut buffer = AlignedBuffer::with_capacity(bytes.len());
        buffer.extend(bytes);
        buffer
    }

    /// Reconstructs a buffer that was leaked with `mem::forget`.
    ///
    /// # Safety
    /// `pointer` must come from a buffer that [`zeroed`](AlignedBuffer::zeroed) created with the
    /// same `length`. Its capacity must be below `MAPPED_BYTES_MIN`, and no other owner may drop
    /// it.
    #[cfg(any(test, feature = "sim"))]
    pub(in crate::io) unsafe fn reclaim(pointer: *mut u8, length: usize) -> AlignedBuffer {
        let capacity = length.max(1).next_multiple_of(IO_ALIGN);
        let pointer = NonNull::new(pointer).expect("a buffer pointer is never null");
        AlignedBuffer { pointer, capacity, length, is_mapped: false }
    }

    /// Returns the start of the allocation, for callers that use it as raw memory.
    pub(crate) fn base_ptr(&self) -> NonNull<u8> {
        self.pointer
    }

    /// Returns the number of bytes that the buffer can hold.
    pub fn capacity(&self) -> usize {
        self.capacity
    }

    /// Sets the length. Bytes beyond the old length keep their previous contents (initially zeros).
    ///
    /// # Panics
    /// If `length` exceeds the capacity.
    pub fn set_length(&mut self, length: usize) {
        assert!(length <= self.capacity, "length {length} exceeds capacity {}", self.capacity);
        self.length = length;
    }

    /// Appends `bytes`.
    ///
    /// # Panics
    /// If the new length exceeds the capacity.
    pub fn extend(&mut self, bytes: &[u8]) {
        let start = self.length;
        self.set_length(start + bytes.len());
        self[start..].copy_from_slice(bytes);
    }

    fn layout(capacity: usize) -> Layout {
        Layout::from_size_align(capacity, IO_ALIGN).expect("capacity is below isize::MAX")
    }
}

impl Drop for AlignedBuffer {
    fn drop(&mut self) {
        if self.is_mapped {
            return system::unmap(self.pointer, self.capacity);
        }
        // SAFETY: `zeroed` allocated the memory with this layout, and it is freed only here.
        unsafe { dealloc(self.pointer.as_ptr(), Self::layout(self.capacity)) }
    }
}

#[cfg(not(miri))]
mod system {
    use std::ptr::{self, NonNull};

    /// Maps `bytes` of zeroed, page-aligned, private anonymous memory.
    pub(super) fn map(bytes: usize) -> Option<NonNull<u8>> {
        let (protection, flags) =
            (libc::PROT_READ | libc::PROT_WRITE, libc::MAP_PRIVATE | libc::MAP_ANONYMOUS);
        // SAFETY: an anonymous mapping at an address chosen by the kernel affects no existing
        // memory.
        let start = unsafe { libc::mmap(ptr::null_mut(), bytes, protection, flags, -1, 0) };
        if start == libc::MAP_FAILED { None } else { NonNull::new(start.cast()) }
    }

    pub(super) fn unmap(start: NonNull<u8>, bytes: usize) {
        // SAFETY: the range is the whole mapping that `map` returned, and the buffer that owns it
        // is being dropped.
        unsafe { libc::munmap(start.as_ptr().cast(), bytes) };
    }
}

#[cfg(miri)]
mod system {
    use std::ptr::NonNull;

    pub(super) fn map(_bytes: usize) -> Option<NonNull<u8>> {
        None
    }

    pub(super) fn unmap(_start: NonNull<u8>, _bytes: usize) {}
}

impl Deref for AlignedBuffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        // SAFETY: `length <= capacity`, and all `capacity` bytes are allocated and initialised
        // (they were zeroed on allocation).
        unsafe { std::slice::from_raw_parts(self.pointer.as_ptr(), self.length) }
    }
}

impl DerefMut for AlignedBuffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        // SAFETY: `length <= capacity` bytes are allocated and initialised, and `&mut self`
        // guarantees exclusive access.
        unsafe { std::slice::from_raw_parts_mut(self.pointer.as_ptr(), self.length) }
    }
}

impl fmt::Debug for AlignedBuffer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "AlignedBuffer({} of {} bytes)", self.length, self.capacity)
    }
}
