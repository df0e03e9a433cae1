//! Detects that a value is being used in a forked child.
//!
//! A child inherits the memory, descriptors and shared maps of an open database, but none of its
//! threads, and any lock may have been held at the moment of the fork. So the child must neither
//! use nor drop such a value. A `pthread_atfork` handler counts forks, which makes the check a
//! single load. Children created by a raw `clone` system call or by `_Fork` are not detected.

use crate::base::error::{Error, Result};
use std::mem::ManuallyDrop;
use std::ops::{Deref, DerefMut};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

/// Changes in a child before `fork` returns, and never in the parent.
static FORKS: AtomicU32 = AtomicU32::new(0);
static IS_HANDLER_INSTALLED: AtomicBool = AtomicBool::new(false);

extern "C" fn count_fork() {
    FORKS.fetch_add(1, Ordering::Relaxed);
}

/// Returns the stack size for a new thread: Rust's default, and a little more after each fork.
///
/// The C library reuses the stacks of the threads that a child did not inherit, if they are large
/// enough. Those threads may still be linked into the wait queues of `parking_lot` through their
/// stacks, and reusing one would corrupt the queue.
pub(crate) fn thread_stack_bytes() -> usize {
    (2 << 20) + (64 << 10) * FORKS.load(Ordering::Relaxed) as usize
}

/// Distinguishes a process from its forked descendants.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Process(u32);

impl Process {
    /// Returns the calling process.
    pub(crate) fn current() -> Process {
        // Not a `Once`, which a fork could leave locked. Installing the handler twice is harmless.
        if !cfg!(miri) && !IS_HANDLER_INSTALLED.load(Ordering::Acquire) {
            // SAFETY: the handler only increments an atomic, which is async-signal-safe.
            let result = unsafe { libc::pthread_atfork(None, None, Some(count_fork)) };
            IS_HANDLER_INSTALLED.store(result == 0, Ordering::Release);
        }
        Process(FORKS.load(Ordering::Relaxed))
    }

    /// Returns true unless the caller runs in a forked descendant of this process.
    #[inline]
    pub(crate) fn is_current(self) -> bool {
        self.0 == FORKS.load(Ordering::Relaxed)
    }

    /// Returns [`Error::Forked`] in a forked descendant of this process.
    #[inline]
    pub(crate) fn check(self) -> Result<()> {
        if self.is_current() { Ok(()) } else { Err(Error::Forked) }
    }
}

impl Default for Process {
    fn default() -> Process {
        Process::current()
    }
}

/// A value that only the process that created it drops. A forked child leaks its copy.
#[derive(Debug)]
pub(crate) struct ProcessLocal<T> {
    value: ManuallyDrop<T>,
    process: Process,
}

impl<T> ProcessLocal<T> {
    pub(crate) fn new(value: T) -> ProcessLocal<T> {
        ProcessLocal { value: ManuallyDrop::new(value), process: Process::current() }
    }

    /// Returns the process that created the value.
    #[inline]
    pub(crate) fn process(&self) -> Process {
        self.process
    }
}

impl<T> Deref for ProcessLocal<T> {
    type Target = T;

    #[inline]
    fn deref(&self) -> &T {
        &self.value
    }
}

impl<T> DerefMut for ProcessLocal<T> {
    #[inline]
    fn deref_mut(&mut self) -> &mut T {
        &mut self.value
    }
}

impl<T> Drop for ProcessLocal<T> {
    fn drop(&mut self) {
        if self.process.is_current() {
            // SAFETY: the value is dropped only here, and is not used afterwards.
            unsafe { ManuallyDrop::drop(&mut self.value) };
        }
    }
}
