//! The mirror: a second copy of the manifest, from which repair takes the records that are corrupt
//! in the manifest itself. A database has one from format version 4 on.
//!
//! It receives only records that are durable in the manifest, so whatever validates in it is
//! correct. Nothing else depends on it, which makes its errors safe to ignore: a failed write is
//! repeated with the next one. The kernel writes it back, and only a close or a new manifest waits
//! for that.

use crate::base::key::FileNumber;
use crate::file::name;
use crate::io::{self, Disk, File, OpenMode};
use crate::mem::large;
use std::path::Path;
use std::sync::Arc;

#[derive(Debug)]
pub(super) struct Mirror {
    file: Arc<dyn File>,
    /// The number of bytes that have been written.
    offset: u64,
    /// The bytes from `offset` on.
    unwritten: Vec<u8>,
    /// The kernel drops the pages of a failed sync, so a second one would achieve nothing.
    has_failed_sync: bool,
}

impl Mirror {
    /// Opens or creates the mirror of manifest `number`, and makes `contents` its contents.
    pub(super) fn open(
        disk: &dyn Disk,
        directory: &Path,
        number: FileNumber,
        contents: Vec<u8>,
    ) -> Option<Mirror> {
        let mode = OpenMode { exclusive: false, ..OpenMode::CREATE };
        let file = disk.open(&name::mirror(directory, number), mode).ok()?;
        if file.size().ok()? > contents.len() as u64 {
            file.set_size(contents.len() as u64).ok()?;
        }
        Some(Mirror { file, offset: 0, unwritten: contents, has_failed_sync: false })
    }

    pub(super) fn append(&mut self, bytes: &[u8]) {
        self.unwritten.extend_from_slice(bytes);
        if io::write_full(&*self.file, self.offset, &self.unwritten, false).is_ok() {
            self.offset += self.unwritten.len() as u64;
            large::free(std::mem::take(&mut self.unwritten));
        }
    }

    /// Frees the disk space of the mirror until the next append, if that is at least `bytes_min`.
    /// Returns true if it did.
    pub(super) fn free_space(&mut self, bytes_min: u64) -> bool {
        if self.offset < bytes_min {
            return false;
        }
        let mut contents = vec![0; self.offset as usize];
        let is_read =
            io::read_full(&*self.file, 0, &mut contents).is_ok_and(|bytes| bytes == contents.len());
        if !is_read {
            return false;
        }
        contents.append(&mut self.unwritten);
        (self.offset, self.unwritten) = (0, contents);
        self.file.set_size(0).is_ok()
    }

    pub(super) fn sync(&mut self) {
        self.append(&[]);
        self.has_failed_sync = self.has_failed_sync || self.file.sync_data().is_err();
    }
}
