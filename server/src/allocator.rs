//! The global allocator of the `treering` binary.
//!
//! Small blocks come from mimalloc, which saves about 10% of the time of a call. However, mimalloc
//! retains freed memory for 1 s, and in that time a stream of large values can allocate far more
//! than the node's memory limit. Large blocks therefore come from the system allocator, which maps
//! and unmaps each one and grows it without copying.

use libmimalloc_sys::{mi_malloc, mi_zalloc};
use mimalloc::MiMalloc;
use std::alloc::{GlobalAlloc, Layout, System};

/// Blocks of this size and above come from the system allocator.
const LARGE_BYTES: usize = 512 << 10;

pub(crate) struct Allocator;

impl Allocator {
    /// Fixes glibc's mmap threshold. By default, glibc raises it whenever a mapped block is freed.
    pub(crate) fn configure() {
        #[cfg(target_env = "gnu")]
        // SAFETY: `mallopt` has no preconditions. If it fails, the default threshold stays.
        unsafe {
            libc::mallopt(libc::M_MMAP_THRESHOLD, LARGE_BYTES as libc::c_int);
        }
    }
}

// SAFETY: the size in a block's layout selects the allocator, so every block is resized and freed
// by the allocator that allocated it. The callers' obligations are passed on unchanged.
unsafe impl GlobalAlloc for Allocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: see above.
        unsafe {
            match layout.size() {
                LARGE_BYTES.. => System.alloc(layout),
                // Every block has this alignment, and the aligned call costs twice as much.
                size if layout.align() <= size_of::<usize>() => mi_malloc(size).cast(),
                _ => MiMalloc.alloc(layout),
            }
        }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: see above.
        unsafe {
            match layout.size() {
                LARGE_BYTES.. => System.alloc_zeroed(layout),
                size if layout.align() <= size_of::<usize>() => mi_zalloc(size).cast(),
                _ => MiMalloc.alloc_zeroed(layout),
            }
        }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: see above.
        unsafe {
            match layout.size() < LARGE_BYTES {
                true => MiMalloc.dealloc(block, layout),
                false => System.dealloc(block, layout),
            }
        }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        // SAFETY: see above. The caller guarantees that `new_size` and the old alignment form a
        // valid layout. A block that changes allocators is copied to a distinct new block.
        unsafe {
            match (layout.size() < LARGE_BYTES, new_size < LARGE_BYTES) {
                (true, true) => MiMalloc.realloc(block, layout, new_size),
                (false, false) => System.realloc(block, layout, new_size),
                _ => {
                    let new =
                        self.alloc(Layout::from_size_align_unchecked(new_size, layout.align()));
                    if !new.is_null() {
                        new.copy_from_nonoverlapping(block, layout.size().min(new_size));
                        self.dealloc(block, layout);
                    }
                    new
                }
            }
        }
    }
}
