//! The global allocator of the `treering` binary. Linking this crate installs it.
//!
//! Small blocks come from mimalloc, which saves about 10% of the time of a call. However, mimalloc
//! retains freed memory for 1 s, and in that time a stream of large values can allocate far more
//! than the node's memory limit. Large blocks therefore come from the system allocator, which maps
//! and unmaps each one and grows it without copying. A bounded number of them is kept for reuse.

use libmimalloc_sys::{mi_malloc, mi_zalloc};
use mimalloc::MiMalloc;
use std::alloc::{GlobalAlloc, Layout, System};
use treering_dataplane::base::spare_blocks::{SpareBlocks, block_bytes};

/// Blocks of this size and above come from the system allocator.
const LARGE_BYTES: usize = 512 << 10;
/// The alignment of the large blocks that can be reused.
const LARGE_ALIGN: usize = 16;

#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

struct Allocator;

/// Fixes glibc's mmap threshold. By default, glibc raises it whenever a mapped block is freed.
pub fn configure() {
    #[cfg(target_env = "gnu")]
    // SAFETY: `mallopt` has no preconditions. If it fails, the default threshold stays.
    unsafe {
        libc::mallopt(libc::M_MMAP_THRESHOLD, LARGE_BYTES as libc::c_int);
    }
}

/// Returns the layout that the system allocator knows a large block by.
fn large_layout(layout: Layout) -> Layout {
    // Rounding applies only to sizes that are far from overflowing.
    Layout::from_size_align(block_bytes(layout.size()), layout.align().max(LARGE_ALIGN))
        .unwrap_or(layout)
}

#[inline(never)]
fn alloc_large(layout: Layout) -> *mut u8 {
    let layout = large_layout(layout);
    let is_reusable = layout.align() == LARGE_ALIGN;
    match is_reusable.then(|| SpareBlocks::lock().take(layout.size())).flatten() {
        Some(address) => std::ptr::with_exposed_provenance_mut(address),
        // SAFETY: the size is not 0.
        None => unsafe { System.alloc(layout) },
    }
}

/// # Safety
/// As for [`GlobalAlloc::dealloc`].
#[inline(never)]
unsafe fn dealloc_large(block: *mut u8, layout: Layout) {
    let layout = large_layout(layout);
    if layout.align() != LARGE_ALIGN {
        // SAFETY: the block was allocated with this layout.
        return unsafe { System.dealloc(block, layout) };
    }
    let block = (block.expose_provenance(), layout.size());
    // The closure releases the lock before a block is unmapped.
    let try_add = || SpareBlocks::lock().try_add(block);
    while let Err(excess @ (address, bytes)) = try_add() {
        // SAFETY: every spare block is unused, and was allocated with its size and this alignment.
        unsafe {
            let layout = Layout::from_size_align_unchecked(bytes, LARGE_ALIGN);
            System.dealloc(std::ptr::with_exposed_provenance_mut(address), layout);
        }
        if excess == block {
            return;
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
                LARGE_BYTES.. => alloc_large(layout),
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
                LARGE_BYTES.. => System.alloc_zeroed(large_layout(layout)),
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
                false => dealloc_large(block, layout),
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
                (false, false) if block_bytes(layout.size()) == block_bytes(new_size) => block,
                (false, false) => {
                    System.realloc(block, large_layout(layout), block_bytes(new_size))
                }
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
