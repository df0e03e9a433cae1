//! Synchronization primitives. Every lock, atomic, thread and futex that affects the storage
//! engine's correctness comes from this module, so that model checkers can replace them.
//!
//! In a normal build these are re-exports of `parking_lot`, `std` and `arc_swap`, and [`Access`] is
//! a zero-sized no-op. Two test builds substitute instrumented versions:
//!
//! - `--cfg loom`: the `loom_models` modules run the real data structures under every interleaving
//!   of a few threads, with all behaviours that the memory model allows for `Relaxed`, `Acquire`
//!   and `Release`. This is feasible only for small components: the skiplist, commit publication,
//!   table lifetime, group sync and the WAL ring buffer.
//! - `--cfg shuttle`: the `shuttle` integration test runs whole databases, including their
//!   background threads, under random and adversarial schedules. Shuttle is sequentially
//!   consistent, so it does not check memory orderings. It does find lock order inversions, lost
//!   wakeups and unhandled states that small models cannot reach.
//!
//! Invariants:
//! 1. Under a model checker, a timed wait ends after the other threads have taken a few steps, so
//!    no test depends on real time.
//! 2. No uninstrumented lock is held across a point at which the checker may switch threads.
//!
//! `Arc` and `OnceLock` are trusted and not instrumented. Neither are counters that are used only
//! for statistics.

#[cfg(any(loom, shuttle))]
mod model;

#[cfg(any(loom, shuttle))]
pub use model::{ArcSwap, Condvar, LoadGuard, Mutex, MutexGuard, RwLock};

#[cfg(not(any(loom, shuttle)))]
pub use arc_swap::ArcSwap;
#[cfg(not(any(loom, shuttle)))]
pub use parking_lot::{Condvar, Mutex, MutexGuard, RwLock};

/// The guard returned by loading an [`ArcSwap`]. It borrows the value without updating the
/// reference count.
#[cfg(not(any(loom, shuttle)))]
pub type LoadGuard<T> = arc_swap::Guard<std::sync::Arc<T>>;

#[cfg(shuttle)]
pub use model::Mutex as DeviceMutex;
/// The mutex used by the simulated disk. Loom does not instrument it, because the loom models check
/// the storage engine rather than the disk.
#[cfg(not(shuttle))]
pub use parking_lot::Mutex as DeviceMutex;

/// Atomic types, instrumented under loom and shuttle.
pub mod atomic {
    #[cfg(loom)]
    pub use loom::sync::atomic::{
        AtomicBool, AtomicPtr, AtomicU8, AtomicU32, AtomicU64, AtomicUsize, Ordering,
    };
    #[cfg(shuttle)]
    pub use shuttle::sync::atomic::{
        AtomicBool, AtomicPtr, AtomicU8, AtomicU32, AtomicU64, AtomicUsize, Ordering,
    };
    #[cfg(not(any(loom, shuttle)))]
    pub use std::sync::atomic::{
        AtomicBool, AtomicPtr, AtomicU8, AtomicU32, AtomicU64, AtomicUsize, Ordering,
    };
}

/// Atomic types for fine-grained operations, such as those inside the memtable. Only loom
/// instruments them. A whole database performs enough of them that they would dominate shuttle's
/// schedules, so shuttle treats an insert or a search as a single step.
pub mod fine {
    #[cfg(loom)]
    pub use super::atomic::*;
    #[cfg(not(loom))]
    pub use std::sync::atomic::{
        AtomicBool, AtomicPtr, AtomicU8, AtomicU32, AtomicU64, AtomicUsize, Ordering,
    };
}

/// Thread functions, instrumented under loom and shuttle.
pub mod thread {
    #[cfg(loom)]
    pub use loom::thread::{Builder, JoinHandle, current, yield_now};
    #[cfg(shuttle)]
    pub use shuttle::thread::{Builder, JoinHandle, current, yield_now};
    #[cfg(not(any(loom, shuttle)))]
    pub use std::thread::{Builder, JoinHandle, current, yield_now};
}

/// A data race detector for non-atomic memory that one thread writes and others then read. Loom
/// fails a model in which a read and a write are not ordered. In other builds this is a zero-sized
/// no-op.
#[derive(Debug)]
pub struct Access {
    #[cfg(loom)]
    cell: loom::cell::UnsafeCell<()>,
}

impl Access {
    /// Creates a tracker for memory that the calling thread has just written.
    #[inline]
    pub fn written() -> Access {
        Access {
            #[cfg(loom)]
            cell: loom::cell::UnsafeCell::new(()),
        }
    }

    /// Records a write by the calling thread.
    #[inline]
    pub fn write(&self) {
        #[cfg(loom)]
        self.cell.with_mut(|_| ());
    }

    /// Records a read by the calling thread.
    #[inline]
    pub fn read(&self) {
        #[cfg(loom)]
        self.cell.with(|_| ());
    }
}

/// Like [`Access`], but for a memory region that is read and written in arbitrary byte ranges.
#[derive(Debug, Default)]
pub struct RangeAccess {
    #[cfg(loom)]
    written: std::sync::Mutex<Vec<(std::ops::Range<u64>, Access)>>,
    /// Loaded before every access to create a scheduling point. Loom reorders only operations that
    /// are separated by one.
    #[cfg(loom)]
    step: atomic::AtomicU32,
}

impl RangeAccess {
    /// Records that the calling thread writes `length` bytes at offset `start`.
    #[inline]
    pub fn write(&self, start: u64, length: usize) {
        #[cfg(loom)]
        {
            let range = start..start + length as u64;
            self.step.load(atomic::Ordering::Relaxed);
            let mut written = self.written.lock().unwrap_or_else(|poisoned| poisoned.into_inner());
            written
                .iter()
                .filter(|(old, _)| overlaps(old, &range))
                .for_each(|(_, access)| access.write());
            written.retain(|(old, _)| !(range.start <= old.start && old.end <= range.end));
            written.push((range, Access::written()));
        }
        #[cfg(not(loom))]
        let _ = (start, length);
    }

    /// Records that the calling thread reads `length` bytes at offset `start`.
    #[inline]
    pub fn read(&self, start: u64, length: usize) {
        #[cfg(loom)]
        {
            let range = start..start + length as u64;
            self.step.load(atomic::Ordering::Relaxed);
            let written = self.written.lock().unwrap_or_else(|poisoned| poisoned.into_inner());
            written
                .iter()
                .filter(|(old, _)| overlaps(old, &range))
                .for_each(|(_, access)| access.read());
        }
        #[cfg(not(loom))]
        let _ = (start, length);
    }
}

#[cfg(loom)]
fn overlaps(left: &std::ops::Range<u64>, right: &std::ops::Range<u64>) -> bool {
    left.start < right.end && right.start < left.end
}

/// A futex: an atomic `u32` on which threads can sleep until its value changes.
#[derive(Debug)]
pub struct Futex {
    number: atomic::AtomicU32,
    #[cfg(any(loom, shuttle))]
    sleepers: (Mutex<()>, Condvar),
}

impl Futex {
    /// Creates a futex with the initial value `number`.
    pub fn new(number: u32) -> Futex {
        Futex {
            number: atomic::AtomicU32::new(number),
            #[cfg(any(loom, shuttle))]
            sleepers: Default::default(),
        }
    }

    /// Loads the value.
    #[inline]
    pub fn load(&self, ordering: atomic::Ordering) -> u32 {
        self.number.load(ordering)
    }

    /// Stores `number`. Call [`wake_all`](Futex::wake_all) afterwards to wake the waiters.
    #[inline]
    pub fn store(&self, number: u32, ordering: atomic::Ordering) {
        self.number.store(number, ordering);
    }

    /// Blocks if the value still equals `expected`. May wake spuriously, so callers must recheck.
    #[cfg(not(any(loom, shuttle)))]
    pub fn sleep_while(&self, expected: u32) {
        // SAFETY: the atomic outlives the call, and the kernel only reads it. The errors (`EAGAIN`
        // if the value has changed, and `EINTR`) can be ignored because the caller rechecks.
        unsafe {
            libc::syscall(
                libc::SYS_futex,
                self.number.as_ptr(),
                libc::FUTEX_WAIT | libc::FUTEX_PRIVATE_FLAG,
                expected,
                std::ptr::null::<libc::timespec>(),
            );
        }
    }

    /// Wakes all threads that are blocked on the futex.
    #[cfg(not(any(loom, shuttle)))]
    pub fn wake_all(&self) {
        // SAFETY: the atomic outlives the call. `FUTEX_WAKE` has no failure that needs handling.
        unsafe {
            libc::syscall(
                libc::SYS_futex,
                self.number.as_ptr(),
                libc::FUTEX_WAKE | libc::FUTEX_PRIVATE_FLAG,
                i32::MAX,
            );
        }
    }

    /// Emulates `FUTEX_WAIT`. Like the kernel, it compares the value under a lock that `wake_all`
    /// also takes.
    #[cfg(any(loom, shuttle))]
    pub fn sleep_while(&self, seen: u32) {
        let mut gate = self.sleepers.0.lock();
        if self.number.load(atomic::Ordering::Relaxed) == seen {
            self.sleepers.1.wait(&mut gate);
        }
    }

    /// Emulates `FUTEX_WAKE`.
    #[cfg(any(loom, shuttle))]
    pub fn wake_all(&self) {
        drop(self.sleepers.0.lock());
        self.sleepers.1.notify_all();
    }
}

#[cfg(all(test, loom))]
pub(crate) use model::check;
