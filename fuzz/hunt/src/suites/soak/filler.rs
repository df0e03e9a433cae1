//! A file that competes with the database for disk space.

#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "not a database file")]

use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::AsRawFd;
use std::path::PathBuf;
use treering_lsm::io::posix::PosixDisk;
use treering_lsm::io::{Disk, parent};

/// The size of the first allocation attempt. Each out-of-space error halves it.
const CHUNK_BYTES: u64 = 4 << 20;
const BLOCK_BYTES: u64 = 4 << 10;

/// A file that can grow until the disk is full and then be deleted.
#[derive(Debug)]
pub(super) struct Filler {
    path: PathBuf,
    file: Option<File>,
    bytes: u64,
}

impl Filler {
    pub(super) fn new(path: PathBuf) -> Filler {
        Filler { path, file: None, bytes: 0 }
    }

    /// Allocates `bytes` more, or as much as fits on the disk.
    pub(super) fn allocate(&mut self, bytes: u64) -> io::Result<()> {
        let (mut chunk_bytes, mut remaining_bytes) = (CHUNK_BYTES, bytes);
        while chunk_bytes >= BLOCK_BYTES && remaining_bytes >= BLOCK_BYTES {
            match self.grow(chunk_bytes.min(remaining_bytes)) {
                Ok(()) => remaining_bytes -= chunk_bytes.min(remaining_bytes),
                Err(error) if error.raw_os_error() == Some(libc::ENOSPC) => chunk_bytes /= 2,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Returns the free space of the file system.
    pub(super) fn free_bytes(&self) -> io::Result<u64> {
        PosixDisk::new().free_bytes(&parent(&self.path))
    }

    fn grow(&mut self, bytes: u64) -> io::Result<()> {
        let file = match &self.file {
            Some(file) => file,
            None => {
                let file = OpenOptions::new().create(true).append(true).open(&self.path)?;
                self.file.insert(file)
            }
        };
        // SAFETY: `fallocate` takes no pointers, and `file` keeps the descriptor open.
        let result =
            unsafe { libc::fallocate(file.as_raw_fd(), 0, self.bytes as i64, bytes as i64) };
        if result != 0 {
            return Err(io::Error::last_os_error());
        }
        self.bytes += bytes;
        Ok(())
    }

    /// Deletes the file, which frees all of its space.
    pub(super) fn release(&mut self) -> io::Result<()> {
        if self.file.take().is_some() {
            self.bytes = 0;
            std::fs::remove_file(&self.path)?;
        }
        Ok(())
    }
}
