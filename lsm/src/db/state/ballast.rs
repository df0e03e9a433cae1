//! The ballast: a file that holds disk space for flushes and deletes, in case other programs fill
//! the disk. It is deleted when a write fails for lack of space.

use crate::base::sync::Mutex;
use crate::base::sync::atomic::{AtomicU64, Ordering};
use crate::file::name;
use crate::io::{Disk, OpenMode};
use crate::job::space::Assessment;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The ballast is at most the live data divided by this, or its minimum size.
const LIVE_DATA_DIVISOR: u64 = 5;

/// The ballast file. Its errors are ignored, because the database works without it.
#[derive(Debug)]
pub(crate) struct Ballast {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    bytes: AtomicU64,
    /// Held while the file changes.
    lock: Mutex<()>,
}

impl Ballast {
    pub(crate) fn new(disk: Arc<dyn Disk>, directory: &Path) -> Ballast {
        Ballast {
            disk,
            path: directory.join(name::BALLAST),
            bytes: AtomicU64::new(0),
            lock: Mutex::new(()),
        }
    }

    /// Returns the size that lets memtables of `unflushed_bytes` be flushed, and deletes be
    /// recorded.
    pub(crate) fn size_for(space: &Assessment, unflushed_bytes: u64) -> u64 {
        let bytes_min =
            (space.usage.memtable_bytes.min(space.step_bytes) / 4).clamp(4096, 16 << 20);
        let bytes = unflushed_bytes.min(space.usage.data.live_bytes / LIVE_DATA_DIVISOR);
        bytes_min * (1 + bytes / bytes_min)
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Creates, extends or truncates the file. If there is no space, it keeps its size.
    pub(crate) fn resize(&self, bytes: u64) {
        let _guard = self.lock.lock();
        let old_bytes = self.bytes();
        if old_bytes == bytes {
            return;
        }
        let mode = OpenMode { exclusive: false, ..OpenMode::CREATE };
        let Ok(file) = self.disk.open(&self.path, mode) else { return };
        let result = file.size().and_then(|size| match size < bytes {
            true => file.allocate(bytes),
            false => {
                self.bytes.store(bytes, Ordering::Relaxed);
                file.set_size(bytes)
            }
        });
        match result {
            Ok(()) => self.bytes.store(bytes, Ordering::Relaxed),
            Err(_) if old_bytes > 0 => drop(file.set_size(old_bytes.min(bytes))),
            Err(_) => drop(self.disk.remove(&self.path)),
        }
    }

    /// Deletes the file.
    pub(crate) fn release(&self) {
        let _guard = self.lock.lock();
        self.bytes.store(0, Ordering::Relaxed);
        let _best_effort = self.disk.remove(&self.path);
    }
}
