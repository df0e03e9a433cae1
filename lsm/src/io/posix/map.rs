//! Shared memory mappings of real files.
//!
//! A store into a mapping cannot return an error: if it needs a disk block and the disk is full,
//! the process gets SIGBUS. The file therefore has no holes, and it is mapped only on file systems
//! that are known to overwrite in place and never to share extents. Checking the file itself would
//! not be enough, because a reflink copy or a snapshot can share its extents at any time.

use super::{file::open_for_update, retry};
use crate::io::SharedMap;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::ptr::NonNull;

/// The size of each write when a file is extended with zeros.
const FILL_BYTES: u64 = 256 << 10;

#[derive(Debug)]
pub(super) struct PosixMap {
    pointer: NonNull<u8>,
    length: usize,
}

// SAFETY: the mapping stays valid until drop, and any thread may unmap it.
unsafe impl Send for PosixMap {}
// SAFETY: this type never accesses the mapped bytes. Callers that use `pointer` must synchronize
// their own accesses.
unsafe impl Sync for PosixMap {}

/// Returns true if a store into an allocated block of `file` never needs a new block.
fn overwrites_in_place(file: &std::fs::File) -> io::Result<bool> {
    let mut stat = std::mem::MaybeUninit::<libc::statfs>::uninit();
    // SAFETY: the descriptor is open, and the output pointer is valid for one `statfs`.
    if unsafe { libc::fstatfs(file.as_raw_fd(), stat.as_mut_ptr()) } != 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the call succeeded, so it initialised the value.
    match unsafe { stat.assume_init() }.f_type {
        libc::EXT4_SUPER_MAGIC | libc::TMPFS_MAGIC => Ok(true),
        // Reflink support depends on how XFS was formatted, or on the upper layer of an overlay.
        libc::XFS_SUPER_MAGIC | libc::OVERLAYFS_SUPER_MAGIC => Ok(!supports_reflinks(file)?),
        _ => Ok(false),
    }
}

/// Tests for reflinks by cloning the empty range at the end of `file` onto itself.
fn supports_reflinks(file: &std::fs::File) -> io::Result<bool> {
    let end = file.metadata()?.len();
    let range = libc::file_clone_range {
        src_fd: file.as_raw_fd().into(),
        src_offset: end,
        src_length: 0,
        dest_offset: end,
    };
    // SAFETY: the descriptor is open, and `range` has the argument type that FICLONERANGE expects.
    let result = unsafe { libc::ioctl(file.as_raw_fd(), libc::FICLONERANGE, &range) };
    // Any other error, for example about alignment, implies that reflinks are supported.
    Ok(result == 0 || io::Error::last_os_error().raw_os_error() != Some(libc::EOPNOTSUPP))
}

impl PosixMap {
    pub(super) fn new(path: &Path, length: usize) -> io::Result<PosixMap> {
        let file = open_for_update(path)?;
        if !overwrites_in_place(&file)? {
            let detail = "shared mappings are unsafe on this file system: a store could fail if \
                the disk is full";
            return Err(io::Error::new(io::ErrorKind::Unsupported, detail));
        }
        allocate_and_extend(&file, length as u64)?;
        let protection = libc::PROT_READ | libc::PROT_WRITE;
        // SAFETY: a new mapping at an address chosen by the kernel affects no existing memory, and
        // the kernel validates the other arguments.
        let address = unsafe {
            libc::mmap(
                std::ptr::null_mut(),
                length,
                protection,
                libc::MAP_SHARED,
                file.as_raw_fd(),
                0,
            )
        };
        if address == libc::MAP_FAILED {
            let error = io::Error::last_os_error();
            return Err(match error.raw_os_error() {
                Some(libc::ENODEV) => io::Error::new(
                    io::ErrorKind::Unsupported,
                    "this file system does not support shared mappings",
                ),
                _ => error,
            });
        }
        let pointer =
            NonNull::new(address.cast()).expect("mmap without MAP_FIXED never returns null");
        Ok(PosixMap { pointer, length })
    }
}

/// Allocates blocks for any holes in the file, and extends it to `length` by writing zeros.
fn allocate_and_extend(file: &std::fs::File, length: u64) -> io::Result<()> {
    let metadata = file.metadata()?;
    let mut offset = metadata.len();
    // A sparse copy has holes, and so may a file that was last used without a mapping.
    if metadata.blocks() * 512 < offset {
        let existing_bytes = offset.min(length) as libc::off_t;
        // SAFETY: the descriptor is open, and the call takes no pointers.
        retry(|| match unsafe { libc::fallocate(file.as_raw_fd(), 0, 0, existing_bytes) } {
            0 => Ok(()),
            _ => Err(io::Error::last_os_error()),
        })?;
    }
    if offset >= length {
        return Ok(());
    }
    let zeros = vec![0; FILL_BYTES as usize];
    while offset < length {
        let chunk_bytes = (length - offset).min(FILL_BYTES) as usize;
        let count = retry(|| file.write_at(&zeros[..chunk_bytes], offset))?;
        if count == 0 {
            return Err(io::Error::from_raw_os_error(libc::ENOSPC));
        }
        offset += count as u64;
    }
    Ok(())
}

impl SharedMap for PosixMap {
    fn pointer(&self) -> *mut u8 {
        self.pointer.as_ptr()
    }

    fn length(&self) -> usize {
        self.length
    }

    fn populate(&self, range: std::ops::Range<usize>) {
        // SAFETY: sysconf has no preconditions.
        let page_bytes = unsafe { libc::sysconf(libc::_SC_PAGESIZE) } as usize;
        let (start, end) = (range.start / page_bytes * page_bytes, range.end.min(self.length));
        if start < end {
            // SAFETY: the range is within the mapping, and the advice does not change its contents.
            // Kernels before 5.14 reject it; pages then fault in on first access, which is only
            // slower.
            unsafe {
                let address = self.pointer.add(start).as_ptr().cast();
                libc::madvise(address, end - start, libc::MADV_POPULATE_WRITE);
            }
        }
    }
}

impl Drop for PosixMap {
    fn drop(&mut self) {
        // SAFETY: `new` created the mapping with this address and length, and it is unmapped only
        // here.
        unsafe { libc::munmap(self.pointer.as_ptr().cast(), self.length) };
    }
}
