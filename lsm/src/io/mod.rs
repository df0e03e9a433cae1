//! The I/O abstraction. All higher layers access storage through [`Disk`], [`File`] and [`Queue`].
//!
//! There are four backends:
//! - `uring`: real files, with queued requests submitted to an io_uring.
//! - `posix`: real files, with queued requests executed by a thread pool.
//! - `sim`: an in-memory disk for tests, which distinguishes volatile from durable state.
//! - `fault`: a wrapper that injects faults into any other backend.
//!
//! Both real backends use an ordinary system call for a single blocking read or write, which is
//! faster than io_uring at queue depth 1.
//!
//! Guarantees of every backend:
//! 1. A queued request owns its buffer from `push` until its completion returns the buffer.
//! 2. `read_at` and `write_at` may be short, like the system calls; [`read_full`] and
//!    [`write_full`] are not. A queued request is executed in full. It completes with fewer bytes
//!    than requested only if it is a read that reached the end of the file.
//! 3. File data is durable after `sync_data`. A write with `durable` set makes only its own bytes
//!    durable. A directory entry is durable after `sync_directory` on its parent. A directory is
//!    durable once it is created. No other call makes anything durable.
//! 4. EINTR is never returned to callers. All other errors from blocking calls are returned
//!    unchanged. That includes EAGAIN and ECANCELED: a blocking call on a regular file should not
//!    return them, so a retry would not help. If an io_uring completion reports one of these three,
//!    the request was not executed. It is retried once as a blocking call, whose result is final.
//! 5. A transfer that advances by less than one alignment unit is retried [`STALL_COUNT_MAX`] times
//!    and then fails with `WriteZero`.

pub mod buffer;
pub(crate) mod doorbell;
pub(crate) mod empty;
#[cfg(any(test, feature = "sim"))]
pub mod fault;
pub(crate) mod file_cache;
pub mod posix;
#[cfg(any(test, feature = "sim"))]
pub mod sim;
pub mod uring;

mod choose;

use crate::base::cache_only::{is_cache_only, try_charge_read};
use crate::base::error::{Error, IoContext, Result};
use crate::base::limits::IO_ALIGN;
use crate::base::planted::{Bug, planted};
use std::any::Any;
use std::fmt::Debug;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub use buffer::AlignedBuffer;
pub(crate) use buffer::MAPPED_BYTES_MIN;
pub use choose::choose;

/// The number of consecutive retries of a transfer that makes no progress before it fails.
pub const STALL_COUNT_MAX: usize = 8;

/// How a file is opened.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct OpenMode {
    /// Allow writes.
    pub write: bool,
    /// Create the file if it does not exist.
    pub create: bool,
    /// With `create`, fail with `AlreadyExists` if the file exists.
    pub exclusive: bool,
    /// Bypass the page cache. Offsets, lengths and buffer addresses must then be multiples of
    /// [`IO_ALIGN`] for writes, and of [`File::read_unit`] for reads. If the file system rejects
    /// `O_DIRECT` with EINVAL, the file is opened for buffered I/O instead.
    pub direct: bool,
}

impl OpenMode {
    /// Read an existing file through the page cache.
    pub const READ: OpenMode =
        OpenMode { write: false, create: false, exclusive: false, direct: false };
    /// Read an existing file with direct I/O.
    pub const READ_DIRECT: OpenMode = OpenMode { direct: true, ..OpenMode::READ };
    /// Create a new file and write it through the page cache.
    pub const CREATE: OpenMode =
        OpenMode { write: true, create: true, exclusive: true, direct: false };
    /// Create a new file and write it with direct I/O.
    pub const CREATE_DIRECT: OpenMode = OpenMode { direct: true, ..OpenMode::CREATE };
}

/// A real or simulated file system.
pub trait Disk: Send + Sync + Debug {
    /// Returns the backend's name for statistics and logs: "uring", "posix", "sim" or "fault".
    fn name(&self) -> &'static str;
    /// Returns an equivalent path that depends neither on the working directory nor on symbolic
    /// links. The target need not exist. The default implementation, for disks that have neither,
    /// returns `path`. A disk that wraps another one must forward the call.
    fn resolve(&self, path: &Path) -> io::Result<PathBuf> {
        Ok(path.to_owned())
    }
    /// Durably creates a directory and its missing parents. Succeeds if the directory exists.
    fn create_directory(&self, path: &Path) -> io::Result<()>;
    /// Returns the sorted names (not paths) of the entries in a directory.
    fn list(&self, path: &Path) -> io::Result<Vec<String>>;
    /// Opens or creates a file.
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn File>>;
    /// Unlinks a file.
    fn remove(&self, path: &Path) -> io::Result<()>;
    /// Renames a file, replacing the target.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Creates a hard link within one file system. Fails with `AlreadyExists` if `to` exists.
    fn hard_link(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Makes creates, links, renames and unlinks in this directory durable.
    fn sync_directory(&self, path: &Path) -> io::Result<()>;
    /// Acquires an exclusive lock on a lock file, creating the file if needed. Fails with
    /// `WouldBlock` if the file is already locked. The lock is released on drop.
    fn lock(&self, path: &Path) -> io::Result<Box<dyn Lock>>;
    /// Acquires a shared lock on an existing lock file without modifying anything. Any number of
    /// shared locks can coexist. Fails with `WouldBlock` if the file is locked exclusively.
    fn lock_shared(&self, path: &Path) -> io::Result<Box<dyn Lock>>;
    /// Creates a shared mapping of the first `length` bytes of a file. The file is created if
    /// needed and extended by writing zeros, so that it has no holes. Stores into the mapping
    /// survive a process crash. Fails with `Unsupported` if the file system cannot safely support
    /// shared mappings.
    fn map_shared(&self, path: &Path, length: usize) -> io::Result<Box<dyn SharedMap>>;
    /// Creates a queue for up to `depth` requests in flight. Only the creating thread may use it.
    fn queue(&self, depth: usize) -> Box<dyn Queue>;
    /// Like `queue`, but a request that blocks for a long time does not delay the others, as with
    /// io_uring. Returns `None` if the backend has no such queue.
    fn ring(&self, depth: usize) -> Option<Box<dyn Queue>> {
        let _ = depth;
        None
    }
    /// Returns the bytes available to this user on the file system that contains `path`. Fails if
    /// the file system reports no size.
    fn free_bytes(&self, path: &Path) -> io::Result<u64>;
    /// Returns the number of names that the file at `path` has. The default is 1.
    fn link_count(&self, _path: &Path) -> io::Result<u64> {
        Ok(1)
    }
}

/// Implements the methods of [`Disk`] that take a path, except `open`, by calling those of the
/// field `$inner`.
macro_rules! forward_path_calls {
    ($inner:ident) => {
        fn resolve(&self, path: &Path) -> io::Result<std::path::PathBuf> {
            self.$inner.resolve(path)
        }

        fn create_directory(&self, path: &Path) -> io::Result<()> {
            self.$inner.create_directory(path)
        }

        fn list(&self, path: &Path) -> io::Result<Vec<String>> {
            self.$inner.list(path)
        }

        fn remove(&self, path: &Path) -> io::Result<()> {
            self.$inner.remove(path)
        }

        fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
            self.$inner.rename(from, to)
        }

        fn hard_link(&self, from: &Path, to: &Path) -> io::Result<()> {
            self.$inner.hard_link(from, to)
        }

        fn sync_directory(&self, path: &Path) -> io::Result<()> {
            self.$inner.sync_directory(path)
        }

        fn lock(&self, path: &Path) -> io::Result<Box<dyn $crate::io::Lock>> {
            self.$inner.lock(path)
        }

        fn lock_shared(&self, path: &Path) -> io::Result<Box<dyn $crate::io::Lock>> {
            self.$inner.lock_shared(path)
        }

        fn map_shared(
            &self,
            path: &Path,
            length: usize,
        ) -> io::Result<Box<dyn $crate::io::SharedMap>> {
            self.$inner.map_shared(path, length)
        }

        fn link_count(&self, path: &Path) -> io::Result<u64> {
            self.$inner.link_count(path)
        }

        fn free_bytes(&self, path: &Path) -> io::Result<u64> {
            self.$inner.free_bytes(path)
        }
    };
}
pub(crate) use forward_path_calls;

/// A page cache hint for [`File::advise`], named as in `posix_fadvise`.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Advice {
    /// The range will be read soon.
    WillNeed,
    /// The range will not be read again.
    DontNeed,
    /// The whole file is read in no predictable order, so the kernel should not read ahead.
    Random,
}

/// An open file. Reads and writes take explicit offsets, so any number of threads may use it
/// concurrently. The `Any` bound lets a queue recognize the files of its own disk.
pub trait File: Any + Send + Sync + Debug {
    /// Returns the path that the file was opened with, for error messages.
    fn path(&self) -> &Path;
    /// Reads up to `buffer.len()` bytes and returns the count, which is 0 at the end of the file.
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize>;
    /// Fills `buffer` from the page cache without waiting for the disk. Returns false if that is
    /// not possible for any reason, and the buffer's contents are then unspecified. The default
    /// implementation always returns false.
    fn read_cached_at(&self, _offset: u64, _buffer: &mut [u8]) -> bool {
        false
    }
    /// Writes a prefix of `bytes` and returns its length. If `durable` is set, the written bytes
    /// are durable on return, as is the file size if they extend it. Earlier non-durable writes are
    /// not synced.
    fn write_at(&self, offset: u64, bytes: &[u8], durable: bool) -> io::Result<usize>;
    /// Makes all completed writes durable (`fdatasync`). After an error, the file must not be used
    /// for durable data again.
    fn sync_data(&self) -> io::Result<()>;
    /// Starts writeback of a range without waiting for it, so that a later sync has less to do. It
    /// does not guarantee durability. After an error the data may be lost, and a later sync may not
    /// report that. The default implementation does nothing.
    fn start_writeback(&self, _offset: u64, _length: u64) -> io::Result<()> {
        Ok(())
    }
    /// Returns an error if writeback of buffered data has failed. Each such error is reported once.
    /// The call does not block and is not a sync: data that has not been written back yet can still
    /// fail later. The default implementation does nothing.
    fn check_writeback(&self) -> io::Result<()> {
        Ok(())
    }
    /// Gives the page cache a hint about future use of a range. It affects neither the contents nor
    /// durability. The default implementation does nothing.
    fn advise(&self, _offset: u64, _length: u64, _advice: Advice) {}
    /// Returns the file size in bytes.
    fn size(&self) -> io::Result<u64>;
    /// Returns the device and inode numbers, which no other file has while this one is open. The
    /// default implementation returns `None`.
    fn identity(&self) -> Option<(u64, u64)> {
        None
    }
    /// Truncates the file or extends it with zeros.
    fn set_size(&self, size: u64) -> io::Result<()>;
    /// Extends the file to `size` with zeros that take disk space. The default implementation
    /// writes them.
    fn allocate(&self, size: u64) -> io::Result<()> {
        write_zeros(self.size()?, size, |offset, zeros| self.write_at(offset, zeros, false))
    }

    /// Allocates disk space for the first `size` bytes without changing the file's size, so that
    /// later appends succeed on a full disk. The default implementation does nothing.
    fn reserve(&self, _size: u64) -> io::Result<()> {
        Ok(())
    }

    /// Returns true if the file uses direct I/O, which requires aligned offsets, lengths and
    /// addresses.
    fn direct(&self) -> bool;
    /// Returns the required alignment of read offsets, lengths and addresses: a power of two up to
    /// [`IO_ALIGN`]. It is smaller than that if the device allows, so that reading a block that
    /// straddles two pages does not fetch both in full.
    fn read_unit(&self) -> usize {
        if self.direct() { IO_ALIGN } else { 1 }
    }
    /// Returns the descriptor for use with io_uring, or `None` if io_uring must not access the
    /// file.
    fn descriptor(&self) -> Option<std::os::fd::RawFd>;
    /// For a file that a cache may close at any time, returns the underlying file, which stays open
    /// while the caller holds it. Returns `None` for other files, or if the file cannot be kept
    /// open.
    fn pinned(&self) -> Option<Arc<dyn File>> {
        None
    }
}

/// A lock on a lock file, released on drop.
pub trait Lock: Send + Sync + Debug {}

/// A shared memory mapping of a file. Stores survive a process crash, and the kernel writes them to
/// disk at an unspecified time.
pub trait SharedMap: Send + Sync + Debug {
    /// Returns the start of the mapping, aligned to 4096 bytes. It is valid for `length` bytes
    /// until the mapping is dropped.
    fn pointer(&self) -> *mut u8;
    /// Returns the length in bytes.
    fn length(&self) -> usize;
    /// Makes the pages of `range` resident and writable, so that stores into them do not fault one
    /// by one. This is only a hint, and changes no contents.
    fn populate(&self, _range: std::ops::Range<usize>) {}
}

/// The operation that a queued request performs.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Operation {
    /// Fill the whole length of the buffer from the file.
    Read,
    /// Write the whole buffer to the file.
    Write,
}

/// A request for a [`Queue`].
#[derive(Debug)]
pub struct Request {
    /// A caller-defined value that is returned in the completion.
    pub token: u64,
    /// The file, which the request keeps open.
    pub file: Arc<dyn File>,
    /// Read or write.
    pub operation: Operation,
    /// The file offset in bytes. It must be aligned if the file uses direct I/O.
    pub offset: u64,
    /// The source or destination buffer. Its length is the length of the request.
    pub buffer: AlignedBuffer,
}

impl Request {
    /// Keeps the file's descriptor, if it has one, open until the request ends. If a cached file
    /// cannot be reopened here, the transfer tries again and reports the error.
    pub(crate) fn pin_file(&mut self) {
        if let Some(file) = self.file.pinned() {
            self.file = file;
        }
    }
}

/// Returns this process's soft limit on open descriptors.
pub(crate) fn descriptor_limit() -> usize {
    // If the call fails, assume the usual default.
    let mut limit = libc::rlimit { rlim_cur: 1024, rlim_max: 1024 };
    // SAFETY: the pointer is valid for one `rlimit`.
    unsafe { libc::getrlimit(libc::RLIMIT_NOFILE, &mut limit) };
    usize::try_from(limit.rlim_cur).unwrap_or(usize::MAX)
}

/// The result of a finished request.
#[derive(Debug)]
pub struct Completion {
    /// The request's token.
    pub token: u64,
    /// The request's buffer.
    pub buffer: AlignedBuffer,
    /// The number of bytes transferred: the buffer's length, or less for a read that reached the
    /// end of the file.
    pub result: io::Result<usize>,
}

/// An I/O queue that lets one thread keep several requests in flight. Dropping it waits for those
/// requests.
///
/// The trait is `Send` so that an idle owner, such as a cursor or a table writer, can move between
/// threads before it creates its queue. A queue must be used and dropped by the thread that created
/// it.
pub trait Queue: Debug + Send {
    /// Adds a request, which starts either immediately or at the next `submit` or `wait`. Blocks
    /// while the queue is at its maximum depth.
    fn push(&mut self, request: Request);
    /// Starts all pushed requests without waiting for them.
    fn submit(&mut self);
    /// Waits for one completion. Requests complete in any order. Returns `None` if no request is in
    /// flight.
    fn wait(&mut self) -> Option<Completion>;
    /// Returns the number of pushed requests that `wait` has not yet returned.
    fn in_flight(&self) -> usize;
    /// Returns the number of completions that `wait` is known to be able to return immediately.
    /// Makes no system call.
    fn ready(&self) -> usize {
        0
    }
}

/// The state of a transfer after a possibly short read or write.
pub(crate) enum Progress {
    /// The transfer must resume after this many bytes.
    More(usize),
    /// Less than one alignment unit was transferred. The caller retries a bounded number of times.
    Stalled,
    /// The transfer finished with this many bytes.
    Done(usize),
}

/// Returns the alignment that `operation` on `file` requires.
pub(crate) fn transfer_unit(file: &dyn File, operation: Operation) -> usize {
    match operation {
        Operation::Read => file.read_unit(),
        Operation::Write if file.direct() => IO_ALIGN,
        Operation::Write => 1,
    }
}

/// Decides how to continue a transfer of `length` bytes. `transferred` bytes were complete before
/// the last call, which transferred `count` more.
///
/// Direct I/O can resume only at an aligned offset. A transfer that stopped inside an alignment
/// unit has therefore either reached the end of the file or must repeat that unit.
pub(crate) fn progress(
    file: &dyn File,
    operation: Operation,
    offset: u64,
    length: usize,
    transferred: usize,
    count: usize,
) -> io::Result<Progress> {
    let total = transferred + count;
    if total >= length {
        return Ok(Progress::Done(total));
    }
    if count == 0 {
        return Ok(if operation == Operation::Read {
            Progress::Done(total)
        } else {
            Progress::Stalled
        });
    }
    let transfer_unit = transfer_unit(file, operation);
    if total.is_multiple_of(transfer_unit) {
        return Ok(Progress::More(total));
    }
    if operation == Operation::Read && offset + total as u64 >= file.size()? {
        return Ok(Progress::Done(total));
    }
    let aligned_total = total / transfer_unit * transfer_unit;
    Ok(if aligned_total > transferred { Progress::More(aligned_total) } else { Progress::Stalled })
}

fn no_progress_error() -> io::Error {
    io::Error::new(
        io::ErrorKind::WriteZero,
        "I/O made no progress after repeated attempts; check the storage device",
    )
}

/// Calls `transfer` until `length` bytes are done or the file ends. `transfer` receives the number
/// of bytes already done, and returns how many more it transferred.
fn transfer_all(
    file: &dyn File,
    operation: Operation,
    offset: u64,
    length: usize,
    mut transfer: impl FnMut(usize) -> io::Result<usize>,
) -> io::Result<usize> {
    let (mut transferred, mut stalls) = (0, 0);
    while transferred < length {
        let count = transfer(transferred)?;
        let planted_bug = match operation {
            Operation::Read => Bug::ShortReadIgnored,
            Operation::Write => Bug::ShortWriteIgnored,
        };
        if planted(planted_bug) {
            return Ok(length);
        }
        match progress(file, operation, offset, length, transferred, count)? {
            Progress::More(total) => (transferred, stalls) = (total, 0),
            Progress::Stalled if stalls < STALL_COUNT_MAX => stalls += 1,
            Progress::Stalled => return Err(no_progress_error()),
            Progress::Done(total) => return Ok(total),
        }
    }
    Ok(transferred)
}

/// Starts to read `range` into the page cache.
pub(crate) fn prefetch(file: &dyn File, range: Range<u64>) {
    // Linux caps one request at its read-ahead size, which defaults to this value.
    const REQUEST_BYTES_MAX: u64 = 128 << 10;
    for start in range.clone().step_by(REQUEST_BYTES_MAX as usize) {
        file.advise(start, REQUEST_BYTES_MAX.min(range.end - start), Advice::WillNeed);
    }
}

/// Reads until `buffer` is full or the file ends. Returns the number of bytes read.
pub fn read_full(file: &dyn File, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
    if is_cache_only() {
        let is_read = try_charge_read(buffer.len()) && file.read_cached_at(offset, buffer);
        return if is_read { Ok(buffer.len()) } else { Err(io::ErrorKind::WouldBlock.into()) };
    }
    transfer_all(file, Operation::Read, offset, buffer.len(), |transferred| {
        file.read_at(offset + transferred as u64, &mut buffer[transferred..])
    })
}

/// Like [`read_full`], but the error names the file.
#[inline]
pub(crate) fn read_at(file: &dyn File, offset: u64, buffer: &mut [u8]) -> Result<usize> {
    read_full(file, offset, buffer).map_err(|error| Error::io("read", file.path(), error))
}

/// Writes all of `bytes`.
pub fn write_full(file: &dyn File, offset: u64, bytes: &[u8], durable: bool) -> io::Result<()> {
    transfer_all(file, Operation::Write, offset, bytes.len(), |transferred| {
        file.write_at(offset + transferred as u64, &bytes[transferred..], durable)
    })
    .map(|_all| ())
}

/// Fills the bytes from `offset` to `end` with zeros by calling `write_at`.
pub(crate) fn write_zeros(
    mut offset: u64,
    end: u64,
    write_at: impl Fn(u64, &[u8]) -> io::Result<usize>,
) -> io::Result<()> {
    let zeros = vec![0; 64 << 10];
    while offset < end {
        match write_at(offset, &zeros[..zeros.len().min((end - offset) as usize)])? {
            0 => return Err(no_progress_error()),
            count => offset += count as u64,
        }
    }
    Ok(())
}

/// Executes the rest of a request with blocking calls, skipping the first `transferred` bytes.
pub(crate) fn execute_blocking(request: &mut Request, transferred: usize) -> io::Result<usize> {
    let offset = request.offset + transferred as u64;
    match request.operation {
        Operation::Read => read_full(&*request.file, offset, &mut request.buffer[transferred..])
            .map(|count| transferred + count),
        Operation::Write => {
            write_full(&*request.file, offset, &request.buffer[transferred..], false)
                .map(|()| request.buffer.len())
        }
    }
}

impl Completion {
    /// Builds the completion for `request`. Releases the request's file reference first, so that
    /// the receiver of the completion can hold the last one.
    pub(crate) fn from_request(request: Request, result: io::Result<usize>) -> Completion {
        let Request { token, file, buffer, .. } = request;
        drop(file);
        Completion { token, buffer, result }
    }
}

/// Reads a whole file. Fails with `InvalidData` if it is larger than `limit` bytes.
pub fn read_whole(disk: &dyn Disk, path: &Path, limit: u64) -> io::Result<Vec<u8>> {
    let file = disk.open(path, OpenMode::READ)?;
    let size = file.size()?;
    if size > limit {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            format!("file size of {size} bytes exceeds the limit of {limit} bytes"),
        ));
    }
    let mut bytes = vec![0; size as usize];
    let count = read_full(&*file, 0, &mut bytes)?;
    bytes.truncate(count);
    Ok(bytes)
}

/// Resolves `path` if it is relative, so that a later `chdir` has no effect on it.
pub(crate) fn absolute(disk: &dyn Disk, path: &Path) -> Result<PathBuf> {
    if path.is_absolute() {
        Ok(path.to_owned())
    } else {
        disk.resolve(path).context("resolve", path)
    }
}

/// Returns the parent directory of `path`, for use with `sync_directory`.
pub fn parent(path: &Path) -> PathBuf {
    match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent.to_owned(),
        _ => PathBuf::from("."),
    }
}
