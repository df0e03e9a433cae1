//! The [`File`] implementation for real files, used by both the `posix` and `uring` backends.

#![allow(clippy::disallowed_types, reason = "only the I/O backend may use std::fs")]

use super::retry;
use crate::base::limits::IO_ALIGN;
use crate::io::{Advice, File, OpenMode};
use std::io;
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

/// Opens a file for reading and writing, creating it if needed.
pub(super) fn open_for_update(path: &Path) -> io::Result<std::fs::File> {
    retry(|| {
        std::fs::OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path)
    })
}

/// Returns the alignment for direct reads that `statx` reports (Linux 6.1 and later), or
/// [`IO_ALIGN`] if it reports none.
fn direct_read_unit(file: &std::fs::File) -> usize {
    let mut stat = std::mem::MaybeUninit::<libc::statx>::zeroed();
    // SAFETY: the path is an empty NUL-terminated string, the descriptor is open, and the output
    // pointer is valid for one `statx`.
    let result = unsafe {
        let (path, flags) = (c"".as_ptr(), libc::AT_EMPTY_PATH);
        libc::statx(file.as_raw_fd(), path, flags, libc::STATX_DIOALIGN, stat.as_mut_ptr())
    };
    // SAFETY: the value was zeroed, and all zeros is a valid `statx` even if the call failed.
    let stat = unsafe { stat.assume_init() };
    if result != 0 || stat.stx_mask & libc::STATX_DIOALIGN == 0 {
        return IO_ALIGN;
    }
    let unit = stat.stx_dio_offset_align.max(stat.stx_dio_mem_align) as usize;
    // An alignment of 0 means that the file does not support direct I/O.
    if unit.is_power_of_two() { unit.min(IO_ALIGN) } else { IO_ALIGN }
}

#[derive(Debug)]
pub(super) struct PosixFile {
    file: std::fs::File,
    path: PathBuf,
    direct: bool,
    read_unit: usize,
    /// Set if the kernel or file system does not support `RWF_DSYNC`.
    dsync_unsupported: AtomicBool,
}

impl PosixFile {
    pub(super) fn open(path: &Path, mode: OpenMode) -> io::Result<PosixFile> {
        let open = |direct: bool, exclusive: bool| {
            let mut options = std::fs::OpenOptions::new();
            options.read(true).write(mode.write || mode.create).create(mode.create);
            options.create_new(exclusive);
            if direct {
                options.custom_flags(libc::O_DIRECT);
            }
            retry(|| options.open(path))
        };
        let exclusive = mode.create && mode.exclusive;
        let (file, direct) = match open(mode.direct, exclusive) {
            // The kernel may create the file before it rejects O_DIRECT, so the retry must not be
            // exclusive.
            Err(error) if mode.direct && error.raw_os_error() == Some(libc::EINVAL) => {
                (open(false, false)?, false)
            }
            result => (result?, mode.direct),
        };
        let dsync_unsupported = AtomicBool::new(false);
        let read_unit = if direct { direct_read_unit(&file) } else { 1 };
        Ok(PosixFile { file, path: path.to_owned(), direct, read_unit, dsync_unsupported })
    }

    /// Calls `sync_file_range`. Does nothing where the call is unsupported.
    fn sync_range(&self, offset: u64, length: u64, flags: libc::c_uint) -> io::Result<()> {
        let (Ok(offset), Ok(length)) = (offset.try_into(), length.try_into()) else {
            return Ok(());
        };
        // SAFETY: the descriptor is open, and the call takes no pointers.
        if unsafe { libc::sync_file_range(self.file.as_raw_fd(), offset, length, flags) } == 0 {
            return Ok(());
        }
        let error = io::Error::last_os_error();
        match error.raw_os_error() {
            // Some kernels, sandboxes and file systems do not support the call.
            Some(
                libc::ENOSYS
                | libc::EINVAL
                | libc::EPERM
                | libc::ESPIPE
                | libc::EOPNOTSUPP
                | libc::EINTR,
            ) => Ok(()),
            _ => Err(error),
        }
    }

    /// Issues one `pwritev2` with `RWF_DSYNC`.
    fn write_durable(&self, offset: u64, bytes: &[u8]) -> io::Result<usize> {
        let vector =
            libc::iovec { iov_base: bytes.as_ptr().cast_mut().cast(), iov_len: bytes.len() };
        let offset = libc::off64_t::try_from(offset)
            .map_err(|_| io::Error::from_raw_os_error(libc::EINVAL))?;
        let descriptor = self.file.as_raw_fd();
        retry(|| {
            // SAFETY: the single iovec describes `bytes`, which outlives the call and is only read.
            let count = unsafe { libc::pwritev2(descriptor, &vector, 1, offset, libc::RWF_DSYNC) };
            usize::try_from(count).map_err(|_| io::Error::last_os_error())
        })
    }
}

impl File for PosixFile {
    fn path(&self) -> &Path {
        &self.path
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
        retry(|| self.file.read_at(buffer, offset))
    }

    fn read_cached_at(&self, offset: u64, buffer: &mut [u8]) -> bool {
        // A direct read waits for the device even with `RWF_NOWAIT`.
        let (Ok(offset), false) = (libc::off64_t::try_from(offset), self.direct()) else {
            return false;
        };
        let vector = libc::iovec { iov_base: buffer.as_mut_ptr().cast(), iov_len: buffer.len() };
        let descriptor = self.file.as_raw_fd();
        // SAFETY: the single iovec describes `buffer`, which is exclusively borrowed for the call.
        let count = unsafe { libc::preadv2(descriptor, &vector, 1, offset, libc::RWF_NOWAIT) };
        usize::try_from(count).is_ok_and(|count| count == buffer.len())
    }

    fn write_at(&self, offset: u64, bytes: &[u8], durable: bool) -> io::Result<usize> {
        if durable && !self.dsync_unsupported.load(Ordering::Relaxed) {
            match self.write_durable(offset, bytes) {
                Err(error)
                    if matches!(error.raw_os_error(), Some(libc::ENOSYS | libc::EOPNOTSUPP)) =>
                {
                    self.dsync_unsupported.store(true, Ordering::Relaxed);
                }
                result => return result,
            }
        }
        let count = retry(|| self.file.write_at(bytes, offset))?;
        if durable {
            self.sync_data()?;
        }
        Ok(count)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    fn start_writeback(&self, offset: u64, length: u64) -> io::Result<()> {
        self.sync_range(offset, length, libc::SYNC_FILE_RANGE_WRITE)
    }

    fn check_writeback(&self) -> io::Result<()> {
        // Waiting on any range reports the writeback errors of the whole file. This range is far
        // past the end of the file, so there is nothing to wait for.
        self.sync_range(1 << 40, 1, libc::SYNC_FILE_RANGE_WAIT_BEFORE)
    }

    fn advise(&self, offset: u64, length: u64, advice: Advice) {
        // A length of 0 would mean "to the end of the file".
        let (Ok(offset), Ok(length @ 1..)) = (offset.try_into(), libc::off_t::try_from(length))
        else {
            return;
        };
        let descriptor = self.file.as_raw_fd();
        let advice = match advice {
            Advice::WillNeed => libc::POSIX_FADV_WILLNEED,
            Advice::DontNeed => libc::POSIX_FADV_DONTNEED,
            Advice::Random => libc::POSIX_FADV_RANDOM,
        };
        // SAFETY: the descriptor is open, and the call takes no pointers.
        let _best_effort = unsafe { libc::posix_fadvise(descriptor, offset, length, advice) };
    }

    fn size(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn identity(&self) -> Option<(u64, u64)> {
        self.file.metadata().ok().map(|metadata| (metadata.dev(), metadata.ino()))
    }

    fn set_size(&self, size: u64) -> io::Result<()> {
        self.file.set_len(size)
    }

    fn allocate(&self, size: u64) -> io::Result<()> {
        let length = libc::off_t::try_from(size).map_err(io::Error::other)?;
        // SAFETY: the descriptor is open, and the call takes no pointers.
        if unsafe { libc::fallocate(self.file.as_raw_fd(), 0, 0, length) } == 0 {
            return Ok(());
        }
        match io::Error::last_os_error() {
            error if matches!(error.raw_os_error(), Some(libc::ENOSPC | libc::EDQUOT)) => {
                Err(error)
            }
            // Not every file system supports the call.
            _ => crate::io::write_zeros(self.size()?, size, |offset, zeros| {
                self.write_at(offset, zeros, false)
            }),
        }
    }

    fn reserve(&self, size: u64) -> io::Result<()> {
        let length = libc::off_t::try_from(size).map_err(io::Error::other)?;
        let (descriptor, mode) = (self.file.as_raw_fd(), libc::FALLOC_FL_KEEP_SIZE);
        // SAFETY: the descriptor is open, and the call takes no pointers.
        retry(|| match unsafe { libc::fallocate(descriptor, mode, 0, length) } {
            0 => Ok(()),
            _ => Err(io::Error::last_os_error()),
        })
    }

    fn direct(&self) -> bool {
        self.direct
    }

    fn read_unit(&self) -> usize {
        self.read_unit
    }

    fn descriptor(&self) -> Option<RawFd> {
        Some(self.file.as_raw_fd())
    }
}
