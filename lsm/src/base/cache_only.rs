//! Runs reads that give up instead of waiting for the disk.
//!
//! A cursor reads from disk in many places. Each of them checks a thread-local flag after a cache
//! miss, so a read that finds everything in memory pays nothing.

use crate::base::error::{Error, Result};
use std::cell::Cell;
use std::io;
use std::path::Path;

thread_local! {
    static IS_CACHE_ONLY: Cell<bool> = const { Cell::new(false) };
}

/// Restores the flag, also after a panic.
struct Restore(bool);

impl Drop for Restore {
    fn drop(&mut self) {
        IS_CACHE_ONLY.set(self.0);
    }
}

/// Runs `scan`, in which cursors and ranges use only the memtables and the block cache. Returns
/// `None` if they would have to wait for the disk.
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
    let _restore = Restore(IS_CACHE_ONLY.replace(true));
    match scan() {
        Err(Error::Io { source, .. }) if source.kind() == io::ErrorKind::WouldBlock => Ok(None),
        result => result.map(Some),
    }
}

/// Returns true if this thread is within [`scan_cached`].
pub(crate) fn is_cache_only() -> bool {
    IS_CACHE_ONLY.get()
}

/// Fails if this thread must not wait for the disk.
pub(crate) fn check_may_block() -> io::Result<()> {
    if is_cache_only() { Err(io::ErrorKind::WouldBlock.into()) } else { Ok(()) }
}

/// Like [`check_may_block`], with an error that names `path`.
pub(crate) fn check_may_read(path: &Path) -> Result<()> {
    check_may_block().map_err(|error| Error::io("read", path, error))
}
