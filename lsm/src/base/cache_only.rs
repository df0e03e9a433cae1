//! Runs reads that give up instead of waiting for the disk.
//!
//! A cursor reads from disk in many places. Each of them checks a thread-local variable after a
//! block cache miss, so a read that finds everything there pays nothing.

use crate::base::error::{Error, Result};
use std::cell::Cell;
use std::io;
use std::path::Path;

/// The number of bytes that one scan may load from the page cache, after decompression. Without a
/// limit, a scan over many deleted keys could load whole tables on a thread that must not block.
pub(crate) const PAGE_CACHE_BYTES_MAX: usize = 512 << 10;

/// The number of deleted or newer entries that one scan may skip, which takes about 1 ms. Each
/// counts as an equal share of [`PAGE_CACHE_BYTES_MAX`].
pub(crate) const SKIPPED_ENTRIES_MAX: usize = 2048;

thread_local! {
    /// The remainder of [`PAGE_CACHE_BYTES_MAX`], or `None` outside of [`scan_cached`].
    static REMAINING_BYTES: Cell<Option<usize>> = const { Cell::new(None) };
}

/// Restores the variable, also after a panic.
struct Restore(Option<usize>);

impl Drop for Restore {
    fn drop(&mut self) {
        REMAINING_BYTES.set(self.0);
    }
}

/// Runs `scan`, in which cursors and ranges use only the memtables, the block cache, and up to
/// 512 KiB from the operating system's page cache. Returns `None` if they need more than that, or
/// would have to open a file, use direct I/O, load a large value (above 128 KiB), or skip more than
/// 2,048 deleted entries.
///
/// Use it on an asynchronous executor, and repeat the scan on a thread that may block if it returns
/// `None`. `scan` must pass on the errors of its cursors, and must not write or call anything else
/// of a database. For point reads, see [`Keyspace::get_cached`](crate::Keyspace::get_cached).
///
/// # Errors
/// Any other error that `scan` returns.
///
/// # Examples
///
/// ```
/// # let directory = tempfile::tempdir()?;
/// # let db = treering_lsm::Db::open(directory.path(), Default::default())?;
/// db.put(b"oak", b"600 years")?;
/// let is_empty = || Ok(!db.default_keyspace().cursor(&Default::default())?.seek_to_first()?);
/// assert_eq!(treering_lsm::scan_cached(is_empty)?, Some(false));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub fn scan_cached<T>(scan: impl FnOnce() -> Result<T>) -> Result<Option<T>> {
    scan_cached_counting(scan).0
}

/// Like [`scan_cached`], and also returns the bytes that were counted against its limit.
#[inline]
pub(crate) fn scan_cached_counting<T>(
    scan: impl FnOnce() -> Result<T>,
) -> (Result<Option<T>>, usize) {
    let _restore = Restore(REMAINING_BYTES.replace(Some(PAGE_CACHE_BYTES_MAX)));
    let result = match scan() {
        Err(Error::Io { source, .. }) if source.kind() == io::ErrorKind::WouldBlock => Ok(None),
        result => result.map(Some),
    };
    (result, PAGE_CACHE_BYTES_MAX - REMAINING_BYTES.get().unwrap_or_default())
}

/// Returns true if this thread is within [`scan_cached`].
#[inline]
pub(crate) fn is_cache_only() -> bool {
    REMAINING_BYTES.get().is_some()
}

/// Counts a read of `bytes` from the page cache. Returns false if it would exceed the scan's limit.
pub(crate) fn try_charge_read(bytes: usize) -> bool {
    let remaining = REMAINING_BYTES.get().and_then(|remaining| remaining.checked_sub(bytes));
    remaining.inspect(|_| REMAINING_BYTES.set(remaining)).is_some()
}

/// Uses up the limit, which tells the caller of [`scan_cached_counting`] that a read has given up.
/// Without it, that would go unnoticed where the reader ignores errors, as it does for filters.
pub(crate) fn record_miss() {
    REMAINING_BYTES.set(REMAINING_BYTES.get().map(|_| 0));
}

/// Counts the bytes by which decompression has enlarged a block of `path`. Fails if they exceed the
/// scan's limit: one read-ahead can supply many blocks, so the next read would be too late.
#[inline]
pub(crate) fn charge_expansion(path: &Path, stored_bytes: usize, bytes: usize) -> Result<()> {
    if try_charge_read(bytes.saturating_sub(stored_bytes)) { Ok(()) } else { check_may_read(path) }
}

/// Counts an entry that a cursor skips. Fails if that exceeds the limit of a cache-only scan.
#[inline]
pub(crate) fn charge_skipped_entry() -> Result<()> {
    if !is_cache_only() || try_charge_read(PAGE_CACHE_BYTES_MAX / SKIPPED_ENTRIES_MAX) {
        return Ok(());
    }
    check_may_read(Path::new("."))
}

/// Fails within [`scan_cached`]. Call it before opening `path` or loading a large block from it.
pub(crate) fn check_may_read(path: &Path) -> Result<()> {
    match is_cache_only() {
        true => Err(Error::io("read", path, io::ErrorKind::WouldBlock.into())),
        false => Ok(()),
    }
}
