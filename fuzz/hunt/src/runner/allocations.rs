//! Tracks each thread's largest allocation. The corruption suites use it to detect that the storage
//! engine allocated memory for a corrupt length before validating it.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

thread_local! {
    // Const-initialized and without a destructor, so the allocator can access it at any time.
    static LARGEST_ALLOCATION_BYTES: Cell<usize> = const { Cell::new(0) };
}

/// Wraps the system allocator and records each thread's largest request.
#[derive(Debug)]
struct TrackingAllocator;

#[global_allocator]
static ALLOCATOR: TrackingAllocator = TrackingAllocator;

/// Returns the size in bytes of this thread's largest allocation since the previous call.
pub fn take_largest_allocation() -> u64 {
    LARGEST_ALLOCATION_BYTES.with(|largest| largest.take()) as u64
}

#[inline]
fn record_allocation(bytes: usize) {
    LARGEST_ALLOCATION_BYTES.with(|largest| {
        if bytes > largest.get() {
            largest.set(bytes);
        }
    });
}

// SAFETY: every call is forwarded unchanged to the system allocator.
unsafe impl GlobalAlloc for TrackingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        record_allocation(layout.size());
        // SAFETY: the caller upholds the same contract that `System` requires.
        unsafe { System.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        record_allocation(layout.size());
        // SAFETY: as above.
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn realloc(&self, pointer: *mut u8, layout: Layout, bytes: usize) -> *mut u8 {
        record_allocation(bytes);
        // SAFETY: as above.
        unsafe { System.realloc(pointer, layout, bytes) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        // SAFETY: as above.
        unsafe { System.dealloc(pointer, layout) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn largest_allocation_resets_when_taken() {
        take_largest_allocation();
        drop(Vec::<u8>::with_capacity(3 << 20));
        drop(vec![0u8; 1000]);
        assert_eq!(take_largest_allocation(), 3 << 20);
        assert!(take_largest_allocation() < 3 << 20);
    }
}
