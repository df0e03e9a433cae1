//! The `posix` backend: real files through blocking system calls, with a small thread pool for
//! queued requests.
//!
//! It works on any Linux system and is the fallback when io_uring is unavailable. The `uring`
//! backend uses the same file implementation.
//!
//! Guarantees in addition to those of [`Disk`]:
//! 1. Every descriptor is close-on-exec.
//! 2. A lock is a `flock` on a dedicated descriptor. It therefore also excludes other handles in
//!    the same process, and it is released when the process exits. When it is acquired, the locked
//!    file is the one that the path currently refers to.
//! 3. No thread outlives the disk and its queues.

mod file;
mod map;
mod pool;
mod queue;
#[cfg(test)]
mod tests;

use super::{Disk, File, Lock, OpenMode, Queue, SharedMap, parent};
use crate::base::process::Process;
use file::PosixFile;
use map::PosixMap;
use pool::Pool;
use queue::PosixQueue;
use std::ffi::CString;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Runs `operation`, retrying on EINTR.
fn retry<T>(mut operation: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    loop {
        match operation() {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            result => return result,
        }
    }
}

/// A [`Disk`] that accesses real files through blocking system calls.
#[derive(Debug, Default)]
pub struct PosixDisk {
    pool: Arc<Pool>,
}

impl PosixDisk {
    /// Creates the disk. Its worker threads start lazily, when a queue first needs them.
    pub fn new() -> PosixDisk {
        PosixDisk::default()
    }
}

#[allow(
    clippy::disallowed_methods,
    reason = "the I/O backend is the only layer that may use std::fs"
)]
impl Disk for PosixDisk {
    fn name(&self) -> &'static str {
        "posix"
    }

    fn resolve(&self, path: &Path) -> io::Result<PathBuf> {
        let path = std::path::absolute(path)?;
        // Resolve the longest prefix that exists, and append the rest. If the rest is invalid, the
        // operation that uses the path reports the error.
        let resolved = path.ancestors().find_map(|ancestor| {
            let mut resolved = std::fs::canonicalize(ancestor).ok()?;
            resolved.extend(path.strip_prefix(ancestor).ok()?);
            Some(resolved)
        });
        Ok(resolved.unwrap_or(path))
    }

    fn create_directory(&self, path: &Path) -> io::Result<()> {
        let mut missing: Vec<&Path> = Vec::new();
        for directory in path.ancestors().filter(|ancestor| !ancestor.as_os_str().is_empty()) {
            match retry(|| std::fs::create_dir(directory)) {
                Ok(()) => {
                    self.sync_directory(&parent(directory))?;
                    break;
                }
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                    if !directory.is_dir() {
                        return Err(io::Error::from_raw_os_error(libc::ENOTDIR));
                    }
                    if missing.is_empty() {
                        // A process may have created the directory and crashed before syncing it.
                        // If the parent cannot be opened, the directory's creator is responsible
                        // for its durability.
                        let _best_effort = self.sync_directory(&parent(directory));
                    }
                    break;
                }
                Err(error) if error.kind() == io::ErrorKind::NotFound => missing.push(directory),
                Err(error) => return Err(error),
            }
        }
        for directory in missing.into_iter().rev() {
            match retry(|| std::fs::create_dir(directory)) {
                Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
                _ => self.sync_directory(&parent(directory))?,
            }
        }
        Ok(())
    }

    fn list(&self, path: &Path) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in retry(|| std::fs::read_dir(path))? {
            names.push(entry?.file_name().to_string_lossy().into_owned());
        }
        tiny_sort::stable::sort(&mut names);
        Ok(names)
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn File>> {
        Ok(Arc::new(PosixFile::open(path, mode)?))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        retry(|| std::fs::remove_file(path))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        retry(|| std::fs::rename(from, to))
    }

    fn hard_link(&self, from: &Path, to: &Path) -> io::Result<()> {
        // Link to the target file. A hard link to a symbolic link would itself be a symbolic link.
        retry(|| std::fs::hard_link(std::fs::canonicalize(from)?, to))
    }

    fn sync_directory(&self, path: &Path) -> io::Result<()> {
        let directory = retry(|| std::fs::File::open(path))?;
        match directory.sync_all() {
            // File systems that do not need directory syncs return EINVAL.
            Err(error) if error.raw_os_error() == Some(libc::EINVAL) => Ok(()),
            result => result,
        }
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn Lock>> {
        PosixLock::acquire(path, libc::LOCK_EX, || file::open_for_update(path))
    }

    fn lock_shared(&self, path: &Path) -> io::Result<Box<dyn Lock>> {
        PosixLock::acquire(path, libc::LOCK_SH, || retry(|| std::fs::File::open(path)))
    }

    fn map_shared(&self, path: &Path, length: usize) -> io::Result<Box<dyn SharedMap>> {
        Ok(Box::new(PosixMap::new(path, length)?))
    }

    fn queue(&self, depth: usize) -> Box<dyn Queue> {
        Box::new(PosixQueue::new(self.pool.clone(), depth))
    }

    fn link_count(&self, path: &Path) -> io::Result<u64> {
        Ok(std::os::unix::fs::MetadataExt::nlink(&std::fs::metadata(path)?))
    }

    fn free_bytes(&self, path: &Path) -> io::Result<u64> {
        let path = CString::new(path.as_os_str().as_bytes())?;
        retry(|| {
            // SAFETY: all zeros is a valid statvfs.
            let mut stat: libc::statvfs = unsafe { std::mem::zeroed() };
            // SAFETY: the path is NUL-terminated, and `stat` is valid for writes.
            match unsafe { libc::statvfs(path.as_ptr(), &mut stat) } {
                // As on ramfs, on a tmpfs without a limit, and on some FUSE file systems.
                0 if stat.f_blocks == 0 => Err(io::Error::new(
                    io::ErrorKind::Unsupported,
                    "the file system reports no size",
                )),
                0 => Ok(stat.f_bavail.saturating_mul(stat.f_frsize)),
                _ => Err(io::Error::last_os_error()),
            }
        })
    }
}

/// The maximum number of attempts to lock a file that keeps being unlinked between open and
/// `flock`.
const LOCK_TRIES_MAX: u32 = 100;

/// A held `flock`.
#[derive(Debug)]
struct PosixLock {
    file: std::fs::File,
    process: Process,
}

impl PosixLock {
    fn acquire(
        path: &Path,
        kind: i32,
        open: impl Fn() -> io::Result<std::fs::File>,
    ) -> io::Result<Box<dyn Lock>> {
        for _ in 0..LOCK_TRIES_MAX {
            let file = open()?;
            retry(|| {
                // SAFETY: `file` owns the open descriptor, and the call takes no pointers.
                match unsafe { libc::flock(file.as_raw_fd(), kind | libc::LOCK_NB) } {
                    0 => Ok(()),
                    _ => Err(io::Error::last_os_error()),
                }
            })?;
            let lock = PosixLock { file, process: Process::current() };
            if lock.is_linked_at(path)? {
                return Ok(Box::new(lock));
            }
        }
        Err(io::ErrorKind::WouldBlock.into())
    }

    /// Returns true if `path` still refers to the locked file. Destroying a database unlinks the
    /// lock file before releasing the lock, and a lock on an unlinked file excludes no other
    /// process.
    fn is_linked_at(&self, path: &Path) -> io::Result<bool> {
        let locked = self.file.metadata()?;
        match retry(|| std::fs::metadata(path)) {
            Ok(linked) => Ok((linked.dev(), linked.ino()) == (locked.dev(), locked.ino())),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(error),
        }
    }
}

impl Lock for PosixLock {}

impl Drop for PosixLock {
    /// Unlocks explicitly. Closing the descriptor is not enough, because a child process shares the
    /// open file between `fork` and `exec`.
    fn drop(&mut self) {
        if !self.process.is_current() {
            // A forked child shares the lock with its parent, and would release it for both.
            return;
        }
        // SAFETY: `self.file` owns the open descriptor, and the call takes no pointers. If it
        // fails, closing the descriptor is the only remaining way to unlock.
        unsafe { libc::flock(self.file.as_raw_fd(), libc::LOCK_UN) };
    }
}
