//! The `uring` backend: real files, with queued requests submitted to an io_uring.
//!
//! Blocking calls use the system calls of the `posix` backend, which are faster than io_uring at
//! queue depth 1. So does a queued request if it is the only one. Buffered writes never use
//! io_uring, because ext4 hands each one to a kernel worker, which takes 68 us instead of 1 us.
//!
//! Guarantees in addition to those of [`Disk`]:
//! 1. A ring belongs to the thread that created it, as `SINGLE_ISSUER` and `DEFER_TASKRUN` require.
//!    That thread's next queue reuses it, and it never moves to another thread.
//! 2. The number of requests in flight never exceeds the ring's entry count, so the completion
//!    queue, which is twice as large, cannot overflow.
//! 3. The kernel never writes to freed memory, because the queue's slab owns every request in
//!    flight. If the ring itself fails, the buffers in flight are leaked and their requests
//!    complete with the error, except as in 4.
//! 4. If a ring cannot be created later (because of the locked memory limit or the descriptor
//!    budget), that queue falls back to `posix`. If a policy refuses a ring that already exists,
//!    its requests are repeated as blocking calls.
//!
//! Features that are deliberately not used:
//! - `SQPOLL`, which occupies a core.
//! - Linked write and fsync, because a short write breaks the chain.
//! - Registered files and buffers. Others report gains of 0 to 2% for most workloads (not measured
//!   here), and the unregistered path would still be needed.

#[cfg(any(test, feature = "sim"))]
pub mod contract;
mod queue;
mod ring;
#[cfg(test)]
mod tests;

use super::posix::PosixDisk;
use super::{Disk, File, OpenMode, Queue};
use crate::io::forward_path_calls;
use queue::UringQueue;
use ring::{Kernel, Ring};
use std::io;
use std::path::Path;
use std::sync::Arc;

/// A [`Disk`] that accesses real files and uses io_uring for queued requests.
#[derive(Debug)]
pub struct UringDisk {
    posix: PosixDisk,
}

impl UringDisk {
    /// Creates the disk after checking that io_uring works, by creating a ring and reading through
    /// it.
    ///
    /// # Errors
    /// Returns the kernel's error unchanged: EPERM (seccomp or `kernel.io_uring_disabled`), ENOSYS,
    /// ENOMEM (locked memory limit) or EINVAL (kernel too old).
    pub fn probe() -> io::Result<UringDisk> {
        let mut ring = Ring::take_if(1, || true)?;
        ring.probe()?;
        ring.recycle();
        Ok(UringDisk { posix: PosixDisk::new() })
    }
}

impl Disk for UringDisk {
    fn name(&self) -> &'static str {
        "uring"
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn File>> {
        self.posix.open(path, mode)
    }

    fn queue(&self, depth: usize) -> Box<dyn Queue> {
        match Ring::take(depth) {
            Ok(ring) => Box::new(UringQueue::new(ring, depth)),
            Err(_unavailable) => self.posix.queue(depth),
        }
    }

    fn ring(&self, depth: usize) -> Option<Box<dyn Queue>> {
        Ring::take(depth).ok().map(|ring| Box::new(UringQueue::new(ring, depth)) as Box<dyn Queue>)
    }

    forward_path_calls!(posix);
}
