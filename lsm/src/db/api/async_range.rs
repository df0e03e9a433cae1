//! Asynchronous range and prefix scans of a keyspace.

use crate::base::error::Result;
use crate::base::key_range::{KeyRange, half_open_bounds};
use crate::base::process::ProcessLocal;
use crate::base::slice::PinnedSlice;
use crate::db::api::keyspace::Keyspace;
use crate::db::api::range::prefix_range;
use crate::db::read::{AsyncScan, ReadOptions};
use std::fmt;
use std::future::poll_fn;
use std::task::{Context, Poll, ready};

/// An owned key and a pinned value.
type Entry = (Vec<u8>, PinnedSlice);

/// An asynchronous iterator over the entries of a key range. Returned by [`Keyspace::range_async`]
/// and [`Keyspace::prefix_async`].
///
/// It returns the same items as a [`Range`](crate::Range), and ends after the first error. It works
/// with any executor and may move between threads. To get a `Stream`, pass
/// [`poll_next`](AsyncRange::poll_next) to `futures::stream::poll_fn`.
///
/// # Threads
/// The polling thread reads the entries that are in the memtables, the block cache or the operating
/// system's page cache, and yields to the executor after at most 256 of them. Threads of the
/// database open files, read from disk, and skip long runs of deleted entries. They start on
/// demand, up to 16, or 4 with [`SharedResources`](crate::SharedResources). With
/// [`Background::Manual`](crate::Background::Manual), the polling thread does all of this.
///
/// # Memory
/// Like a [`Cursor`](crate::Cursor), the scan pins memtables and tables until it ends or is
/// dropped. It also buffers the entries that one of those threads has read: 4 KiB at first, then
/// 1/4 of the bytes returned so far, up to 256 KiB, plus one entry. They count against
/// [`Options::memory_limit`](crate::Options::memory_limit). A scan that is not polled starts no
/// read.
///
/// # Closing
/// The scan keeps the database open, like a handle. After [`Db::close`](crate::Db::close), it
/// returns [`Error::Closed`](crate::Error::Closed) as soon as it needs one of those threads.
pub struct AsyncRange {
    /// `None` once the scan has ended.
    scan: Option<ProcessLocal<Box<AsyncScan>>>,
    keyspace: Keyspace,
}

impl AsyncRange {
    /// Returns the next entry, or `None` at the end of the range.
    ///
    /// This method is cancel safe: if its future is dropped, the next call returns the entry.
    ///
    /// # Errors
    /// Same as [`Keyspace::get_with`].
    pub async fn next(&mut self) -> Option<Result<Entry>> {
        poll_fn(|context| self.poll_next(context)).await
    }

    /// Polls for the result of [`next`](AsyncRange::next), with the contract of
    /// `Stream::poll_next`. After the end, it keeps returning `None`.
    pub fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Entry>>> {
        let Some(scan) = &mut self.scan else { return Poll::Ready(None) };
        let step = match scan.process().check() {
            Ok(()) => ready!(scan.poll(context.waker())),
            Err(error) => Err(error),
        };
        if !matches!(step, Ok(Some(_))) {
            self.scan = None;
        }
        Poll::Ready(step.transpose())
    }

    /// Reverses the direction, like [`Iterator::rev`]. The scan continues at the other end of the
    /// entries that it has not returned yet.
    #[must_use]
    pub fn rev(mut self) -> AsyncRange {
        if let Some(scan) = self.scan.as_mut().filter(|scan| scan.process().is_current()) {
            scan.reverse();
        }
        self
    }
}

impl fmt::Debug for AsyncRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "AsyncRange({:?}, ended: {})", self.keyspace, self.scan.is_none())
    }
}

impl Keyspace {
    /// Like [`Keyspace::range`], but returns an [`AsyncRange`], which never blocks the calling
    /// thread on the disk. Use [`rev`](AsyncRange::rev) to scan backwards.
    ///
    /// The scan reads [`ReadOptions::snapshot`] if it is set, and otherwise the state at the time
    /// of this call, not of the first poll.
    ///
    /// # Errors
    /// Same as [`Keyspace::cursor`], except that this call opens no table. Read errors are returned
    /// as items.
    ///
    /// # Examples
    ///
    /// ```
    /// # let directory = tempfile::tempdir()?;
    /// # let db = treering_lsm::Db::open(directory.path(), Default::default())?;
    /// # tokio::runtime::Builder::new_current_thread().build()?.block_on(async {
    /// let keyspace = db.default_keyspace();
    /// for name in [b"ann", b"bob", b"cyd"] {
    ///     keyspace.put_async(name, b"1", &Default::default()).await?;
    /// }
    /// let mut entries = keyspace.range_async("b".., &Default::default())?.rev();
    /// let mut names = Vec::new();
    /// while let Some(entry) = entries.next().await {
    ///     names.push(entry?.0);
    /// }
    /// assert_eq!(names, [b"cyd", b"bob"]);
    /// # Ok::<(), treering_lsm::Error>(()) })?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn range_async(&self, range: impl KeyRange, options: &ReadOptions) -> Result<AsyncRange> {
        let options = options.clone().with_narrowed_bounds(half_open_bounds(&range));
        let scan = AsyncScan::new(&self.handle.inner, self.id, options)?;
        Ok(AsyncRange { scan: Some(ProcessLocal::new(Box::new(scan))), keyspace: self.clone() })
    }

    /// Like [`Keyspace::prefix`], but returns an [`AsyncRange`]. See [`Keyspace::range_async`].
    ///
    /// # Errors
    /// Same as [`Keyspace::range_async`].
    pub fn prefix_async(&self, prefix: &[u8], options: &ReadOptions) -> Result<AsyncRange> {
        self.range_async(prefix_range(prefix), options)
    }
}
