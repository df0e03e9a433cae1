//! Selects the global allocator at process start, so that each engine runs with the one that is
//! faster for it: the system allocator or mimalloc.

use mimalloc::MiMalloc;
use std::alloc::{GlobalAlloc, Layout, System};
use std::ffi::CStr;
use std::sync::atomic::{AtomicU8, Ordering};

/// The environment variable that makes a child process use mimalloc.
pub(crate) const MIMALLOC_ENV: &str = "TREERING_COMPARE_MIMALLOC";
const MIMALLOC_ENV_C: &CStr = c"TREERING_COMPARE_MIMALLOC";

const SYSTEM: u8 = 1;
const MIMALLOC: u8 = 2;

/// The selected allocator, or 0 before the first allocation. It never changes afterwards.
static CHOICE: AtomicU8 = AtomicU8::new(0);

/// A global allocator that forwards to mimalloc if `MIMALLOC_ENV` is set, and to the system
/// allocator otherwise.
pub(crate) struct SelectedAllocator;

#[inline]
fn is_system() -> bool {
    match CHOICE.load(Ordering::Relaxed) {
        0 => choose() == SYSTEM,
        choice => choice == SYSTEM,
    }
}

#[cold]
fn choose() -> u8 {
    // SAFETY: the first allocation happens before any thread is spawned, so nothing modifies the
    // environment concurrently.
    let is_set = !unsafe { libc::getenv(MIMALLOC_ENV_C.as_ptr()) }.is_null();
    let choice = if is_set { MIMALLOC } else { SYSTEM };
    CHOICE.store(choice, Ordering::Relaxed);
    choice
}

// SAFETY: all calls in a process are forwarded unchanged to the same allocator.
unsafe impl GlobalAlloc for SelectedAllocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller upholds the `GlobalAlloc` contract.
        unsafe { if is_system() { System.alloc(layout) } else { MiMalloc.alloc(layout) } }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller upholds the `GlobalAlloc` contract.
        unsafe {
            if is_system() { System.alloc_zeroed(layout) } else { MiMalloc.alloc_zeroed(layout) }
        }
    }

    #[inline]
    unsafe fn dealloc(&self, memory: *mut u8, layout: Layout) {
        // SAFETY: the caller upholds the `GlobalAlloc` contract.
        unsafe {
            if is_system() {
                System.dealloc(memory, layout)
            } else {
                MiMalloc.dealloc(memory, layout)
            }
        }
    }

    #[inline]
    unsafe fn realloc(&self, memory: *mut u8, layout: Layout, length: usize) -> *mut u8 {
        // SAFETY: the caller upholds the `GlobalAlloc` contract.
        unsafe {
            if is_system() {
                System.realloc(memory, layout, length)
            } else {
                MiMalloc.realloc(memory, layout, length)
            }
        }
    }
}
