//! An array of atomic integers that a parent and a child process share, in a memory-mapped file
//! outside the database.
//!
//! The child's stores remain visible to the parent, in program order, even if the child is killed.

use std::io;
use std::ops::Deref;
use std::path::Path;
use std::sync::atomic::AtomicU64;
use treering_lsm::io::posix::PosixDisk;
use treering_lsm::io::{Disk, SharedMap};

/// A memory-mapped file that dereferences to a slice of `AtomicU64`.
#[derive(Debug)]
pub struct SharedWords {
    map: Box<dyn SharedMap>,
}

impl SharedWords {
    /// Opens or creates a file of `count` words. New words are 0.
    ///
    /// # Errors
    /// Returns an I/O error if the file cannot be created or mapped.
    pub fn open(path: &Path, count: usize) -> io::Result<SharedWords> {
        let map = PosixDisk::new().map_shared(path, count * size_of::<AtomicU64>())?;
        Ok(SharedWords { map })
    }
}

impl Deref for SharedWords {
    type Target = [AtomicU64];

    fn deref(&self) -> &[AtomicU64] {
        let count = self.map.length() / size_of::<AtomicU64>();
        // SAFETY: the mapping is page-aligned and lives as long as `self`, and all processes access
        // it only through atomics.
        unsafe { std::slice::from_raw_parts(self.map.pointer().cast(), count) }
    }
}
