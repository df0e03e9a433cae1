//! A [`Disk`] that has no files and rejects every change.

use super::{Disk, File, Lock, OpenMode, Queue, SharedMap};
use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::Arc;

/// The disk behind the placeholder WAL of a database that does not accept writes: one that is
/// read-only, or whose recovery is deferred until there is free space.
#[derive(Debug)]
pub(crate) struct EmptyDisk;

fn read_only_error<T>() -> io::Result<T> {
    Err(ErrorKind::ReadOnlyFilesystem.into())
}

impl Disk for EmptyDisk {
    fn name(&self) -> &'static str {
        "empty"
    }

    fn create_directory(&self, _path: &Path) -> io::Result<()> {
        read_only_error()
    }

    fn list(&self, _path: &Path) -> io::Result<Vec<String>> {
        Ok(Vec::new())
    }

    fn open(&self, _path: &Path, _mode: OpenMode) -> io::Result<Arc<dyn File>> {
        read_only_error()
    }

    fn remove(&self, _path: &Path) -> io::Result<()> {
        read_only_error()
    }

    fn rename(&self, _from: &Path, _to: &Path) -> io::Result<()> {
        read_only_error()
    }

    fn hard_link(&self, _from: &Path, _to: &Path) -> io::Result<()> {
        read_only_error()
    }

    fn sync_directory(&self, _path: &Path) -> io::Result<()> {
        read_only_error()
    }

    fn lock(&self, _path: &Path) -> io::Result<Box<dyn Lock>> {
        read_only_error()
    }

    fn lock_shared(&self, _path: &Path) -> io::Result<Box<dyn Lock>> {
        read_only_error()
    }

    fn map_shared(&self, _path: &Path, _length: usize) -> io::Result<Box<dyn SharedMap>> {
        read_only_error()
    }

    fn queue(&self, _depth: usize) -> Box<dyn Queue> {
        unreachable!("an empty disk has no files to queue requests for")
    }

    fn free_bytes(&self, _path: &Path) -> io::Result<u64> {
        Ok(0)
    }
}
