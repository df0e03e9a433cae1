//! A real shared map.
//!
//! A store into a map cannot return an error: if it needs a disk block and the disk is full, the
//! process gets SIGBUS. So the file has no holes, and it is mapped only on file systems that are
//! known to overwrite in place and never to share extents. Checking the file itself would not be
//! enough, because a reflink copy or a snapshot can share its extents at any time. The pages are
//! populated for writing, so that the first stores do not fault one by one.

use super::{file::open_for_update, retry};
use crate::io::SharedMap;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::ptr::NonNull;

/// Zeros written at a time.
const FILL_BYTES: u64 = 256 << 10;

#[derive(Debug)]
pub(super) struct PosixMap {
    pointer: NonNull<u8>,
    length: usize,
}

// SAFETY: the map is memory that lives until drop, whichever thread that is.
unsafe impl Send for PosixMap {}
// SAFETY: nothing here touches the bytes; who stores through `pointer` answers for it.
unsafe impl Sync for PosixMap {}

/// True if a store into an allocated block of `file` never needs a new block.
fn overwrites_in_place(file: &std::fs::File) -> io::Result<bool> {
    let mut about = std::mem::MaybeUninit::<libc::statfs>::uninit();
    // SAFETY: an open file, and room for the result.
    if unsafe { libc::fstatfs(file.as_raw_fd(), about.as_mut_ptr()) } != 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the call has succeeded and so has filled it.
    match unsafe { about.assume_init() }.f_type {
        libc::EXT4_SUPER_MAGIC | libc::TMPFS_MAGIC => Ok(true),
        // It depends on how XFS was formatted, and on the upper layer of an overlay.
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
    // SAFETY: an open file, and the argument type of this request.
    let result = unsafe { libc::ioctl(file.as_raw_fd(), libc::FICLONERANGE, &range) };
    // Any other error, for example about alignment, comes from a file system that has them.
    Ok(result == 0 || io::Error::last_os_error().raw_os_error() != Some(libc::EOPNOTSUPP))
}

impl PosixMap {
    pub(super) fn new(path: &Path, length: usize) -> io::Result<PosixMap> {
        let file = open_for_update(path)?;
        if !overwrites_in_place(&file)? {
            let detail = "a store into a shared map could meet a full disk here";
            return Err(io::Error::new(io::ErrorKind::Unsupported, detail));
        }
        fill(&file, length as u64)?;
        let protection = libc::PROT_READ | libc::PROT_WRITE;
        // SAFETY: a new map at an address of the kernel's choice; the arguments are checked by it.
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
                    "this file system has no shared maps",
                ),
                _ => error,
            });
        }
        // SAFETY: the whole of a map that was just made. Kernels before 5.14 refuse; the pages then fault in as they are
        // touched, which is slower and nothing else.
        unsafe { libc::madvise(address, length, libc::MADV_POPULATE_WRITE) };
        let pointer = NonNull::new(address.cast()).expect("mmap without MAP_FIXED never gives 0");
        Ok(PosixMap { pointer, length })
    }
}

/// Allocates the holes of the file, and writes zeros from its end up to `length`.
fn fill(file: &std::fs::File, length: u64) -> io::Result<()> {
    let metadata = file.metadata()?;
    let mut offset = metadata.len();
    // A sparse copy has holes, and so may a file that was last used without a map.
    if metadata.blocks() * 512 < offset {
        let existing = offset.min(length) as libc::off_t;
        // SAFETY: a plain system call on an open file.
        retry(|| match unsafe { libc::fallocate(file.as_raw_fd(), 0, 0, existing) } {
            0 => Ok(()),
            _ => Err(io::Error::last_os_error()),
        })?;
    }
    if offset >= length {
        return Ok(());
    }
    let zeros = vec![0; FILL_BYTES as usize];
    while offset < length {
        let piece = (length - offset).min(FILL_BYTES) as usize;
        let count = retry(|| file.write_at(&zeros[..piece], offset))?;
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
}

impl Drop for PosixMap {
    fn drop(&mut self) {
        // SAFETY: made by `new` with this address and length, unmapped once.
        unsafe { libc::munmap(self.pointer.as_ptr().cast(), self.length) };
    }
}
