//! A wakeup signal for a thread that waits for io_uring completions.
//!
//! The waiting thread queues a read of the [`Doorbell`] together with its file reads. That read
//! completes when another thread rings the doorbell, which ends the wait.

use super::File;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::path::Path;

/// The size of every eventfd read and write.
pub(crate) const DOORBELL_BYTES: usize = 8;

/// An eventfd that implements [`File`]. A read blocks until the doorbell is rung. Signals sent
/// before the read are not lost, and several of them are coalesced into one.
#[derive(Debug)]
pub(crate) struct Doorbell {
    eventfd: OwnedFd,
}

impl Doorbell {
    /// Creates a doorbell with no pending signal.
    ///
    /// # Errors
    /// Fails if the kernel cannot allocate a file descriptor.
    pub(crate) fn new() -> io::Result<Doorbell> {
        // SAFETY: `eventfd` takes no pointers.
        let descriptor = unsafe { libc::eventfd(0, libc::EFD_CLOEXEC) };
        if descriptor < 0 {
            return Err(io::Error::last_os_error());
        }
        // SAFETY: the descriptor was just created, so it is open and has no other owner.
        Ok(Doorbell { eventfd: unsafe { OwnedFd::from_raw_fd(descriptor) } })
    }

    /// Wakes the current reader, or makes the next read return immediately.
    pub(crate) fn ring(&self) {
        // The write can fail only if the counter is full, and then a signal is already pending.
        let _best_effort = self.write_at(0, &1u64.to_ne_bytes(), false);
    }
}

fn byte_count(result: isize) -> io::Result<usize> {
    usize::try_from(result).map_err(|_negative| io::Error::last_os_error())
}

impl File for Doorbell {
    fn path(&self) -> &Path {
        Path::new("doorbell")
    }

    fn read_at(&self, _offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
        // SAFETY: the pointer and length describe `buffer`, which is valid for writes.
        byte_count(unsafe {
            libc::read(self.eventfd.as_raw_fd(), buffer.as_mut_ptr().cast(), buffer.len())
        })
    }

    fn write_at(&self, _offset: u64, bytes: &[u8], _durable: bool) -> io::Result<usize> {
        // SAFETY: the pointer and length describe `bytes`, which is valid for reads.
        byte_count(unsafe {
            libc::write(self.eventfd.as_raw_fd(), bytes.as_ptr().cast(), bytes.len())
        })
    }

    fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }

    fn size(&self) -> io::Result<u64> {
        Ok(0)
    }

    fn set_size(&self, _size: u64) -> io::Result<()> {
        Err(io::Error::from(io::ErrorKind::Unsupported))
    }

    fn direct(&self) -> bool {
        false
    }

    fn descriptor(&self) -> Option<RawFd> {
        Some(self.eventfd.as_raw_fd())
    }
}
