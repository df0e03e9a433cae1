//! Memory management for large values: returning their buffers to the kernel, and limiting how many
//! compactions hold such buffers at once.
//!
//! Allocators cache freed memory per thread. With buffers of several MiB in each reader, flush and
//! compaction thread, those caches alone would exceed the memory limit.

use crate::base::sync::{Condvar, Mutex};
use crate::format::block::Reclaim;
use crate::mem::budget::Charge;
use std::panic::AssertUnwindSafe;
use std::time::Duration;

/// Flushes and compactions bypass their reusable buffers for values of at least this size.
pub(crate) const HUGE_VALUE_BYTES: usize = 1 << 20;

/// When a buffer of at least this size is freed, its pages are returned to the kernel.
const RELEASE_BYTES_MIN: usize = 256 << 10;

/// Frees a buffer. If it is large, its pages leave the resident set immediately.
pub(crate) fn free(mut buffer: Vec<u8>) {
    if buffer.capacity() < RELEASE_BYTES_MIN || cfg!(miri) {
        return;
    }
    // SAFETY: sysconf has no preconditions.
    let page_bytes = unsafe { libc::sysconf(libc::_SC_PAGESIZE) } as usize;
    let start = buffer.as_mut_ptr();
    let lead_bytes = start.addr().next_multiple_of(page_bytes) - start.addr();
    let length = buffer.capacity().saturating_sub(lead_bytes) / page_bytes * page_bytes;
    // SAFETY: the range consists of whole pages inside the buffer, which this function owns and
    // never reads again. If the call fails, the pages merely stay resident.
    unsafe { libc::madvise(start.wrapping_add(lead_bytes).cast(), length, libc::MADV_DONTNEED) };
}

/// Holds the memory charge of a large block. It frees the block's buffer with [`free`] and then
/// releases the charge.
#[derive(Debug)]
pub(crate) struct LargeBlockLease {
    _charge: AssertUnwindSafe<Charge>,
}

impl LargeBlockLease {
    pub(crate) fn new(charge: Charge) -> LargeBlockLease {
        LargeBlockLease { _charge: AssertUnwindSafe(charge) }
    }
}

impl Reclaim for LargeBlockLease {
    fn reclaim(&self, bytes: Vec<u8>) {
        free(bytes);
    }
}

/// A semaphore that counts bytes. A request that exceeds the capacity is admitted only when no
/// other permit is held.
pub(crate) struct ByteSemaphore {
    capacity: u64,
    used: Mutex<u64>,
    released: Condvar,
}

impl ByteSemaphore {
    pub(crate) fn new(capacity: u64) -> ByteSemaphore {
        ByteSemaphore { capacity, used: Mutex::new(0), released: Condvar::default() }
    }

    /// Acquires `bytes`. If they are unavailable, waits for one release or for `timeout` and tries
    /// once more. Returns `None` if that also fails.
    pub(crate) fn acquire(&self, bytes: u64, timeout: Duration) -> Option<BytePermit<'_>> {
        let fits = |used: u64| used == 0 || used + bytes <= self.capacity;
        let mut used = self.used.lock();
        if !fits(*used) && !timeout.is_zero() {
            self.released.wait_for(&mut used, timeout);
        }
        fits(*used).then(|| {
            *used += bytes;
            BytePermit { semaphore: self, bytes }
        })
    }
}

/// Bytes acquired from a [`ByteSemaphore`]. Dropping the permit releases them.
pub(crate) struct BytePermit<'a> {
    semaphore: &'a ByteSemaphore,
    bytes: u64,
}

impl BytePermit<'_> {
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }
}

impl Drop for BytePermit<'_> {
    fn drop(&mut self) {
        *self.semaphore.used.lock() -= self.bytes;
        self.semaphore.released.notify_all();
    }
}

#[cfg(all(test, not(any(loom, shuttle))))]
mod tests {
    use super::*;

    #[test]
    fn a_request_above_the_capacity_is_admitted_only_alone() {
        let semaphore = ByteSemaphore::new(100);
        let acquire = |bytes| semaphore.acquire(bytes, Duration::ZERO);
        let small = [acquire(60).unwrap(), acquire(40).unwrap()];
        assert!(acquire(1).is_none() && acquire(500).is_none());
        drop(small);
        let _large = acquire(500).unwrap();
        assert!(acquire(1).is_none());
    }
}
