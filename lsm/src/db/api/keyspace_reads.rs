//! The methods of [`Keyspace`] for point reads and cursors.

use crate::base::error::Result;
use crate::base::key::SequenceNumber;
use crate::base::slice::PinnedSlice;
use crate::db::api::keyspace::Keyspace;
use crate::db::async_read::{GetFuture, MultiGetFuture};
use crate::db::observability::TimedOperation;
use crate::db::read::{Cached, Cursor, KeyLocation, ReadOptions};
use crate::version::blob_scan::ValueMode::Whole;

impl Keyspace {
    /// Returns the sequence number of the snapshot in `options`, if there is one. Fails if the
    /// snapshot belongs to another database.
    #[inline]
    pub(super) fn snapshot_sequence(
        &self,
        options: &ReadOptions,
    ) -> Result<Option<SequenceNumber>> {
        let snapshot = options.snapshot.as_ref();
        snapshot.map(|snapshot| snapshot.sequence_in(&self.handle.inner.snapshots)).transpose()
    }

    /// Returns the latest value of `key`, or `None` if the key does not exist. See
    /// [`Keyspace::get_with`].
    #[inline]
    pub fn get(&self, key: &[u8]) -> Result<Option<PinnedSlice>> {
        let db = &self.handle.inner;
        // No snapshot, and `fill_cache` enabled, as in the default `ReadOptions`.
        db.timed(TimedOperation::Get, || db.get(self.id, key, None, true, Whole))
    }

    /// Returns the value of `key`, or `None` if the key does not exist. Reads from
    /// [`ReadOptions::snapshot`] if it is set, and from the latest state otherwise.
    ///
    /// The value is not copied: the [`PinnedSlice`] keeps its memory alive until it is dropped.
    ///
    /// # Errors
    /// - [`Error::Corruption`](crate::Error::Corruption), with the file name, if a table is
    ///   corrupt.
    /// - [`Error::Io`](crate::Error::Io) if a read fails. The failure may be transient.
    /// - [`Error::Merge`](crate::Error::Merge) if the merge operator rejects an operand.
    /// - [`Error::InvalidOption`](crate::Error::InvalidOption) if the snapshot belongs to another
    ///   database.
    /// - [`Error::KeyspaceDropped`](crate::Error::KeyspaceDropped) or
    ///   [`Error::Closed`](crate::Error::Closed).
    ///
    /// # Cost
    /// At most one data block read for each L0 table and each deeper level that may contain the
    /// key. Cached blocks need no I/O, and the default filter skips about 99% of the tables that do
    /// not contain the key. A value in a blob file costs one more read.
    #[inline]
    pub fn get_with(&self, key: &[u8], options: &ReadOptions) -> Result<Option<PinnedSlice>> {
        let sequence = self.snapshot_sequence(options)?;
        let db = &self.handle.inner;
        db.timed(TimedOperation::Get, || db.get(self.id, key, sequence, options.fill_cache, Whole))
    }

    /// Returns true if `key` exists in the latest state. See [`Keyspace::contains_key_with`].
    pub fn contains_key(&self, key: &[u8]) -> Result<bool> {
        self.contains_key_with(key, &ReadOptions::default())
    }

    /// Returns true if `key` exists, in [`ReadOptions::snapshot`] if that is set. The answer is
    /// exact, unlike that of RocksDB's `KeyMayExist`.
    ///
    /// # Errors
    /// Same as [`Keyspace::get_with`].
    ///
    /// # Cost
    /// Same as a get, except that a value in a blob file is not read.
    pub fn contains_key_with(&self, key: &[u8], options: &ReadOptions) -> Result<bool> {
        Ok(self.inline_only().get_with(key, options)?.is_some())
    }

    /// Starts reading the value of `key` and returns a future for the result, so that the calling
    /// thread does not wait for the disk.
    ///
    /// The call itself searches the memtables and the block cache. It also takes blocks of up to
    /// 16 KiB from the operating system's page cache, as long as that usually succeeds. Threads of
    /// the database open tables and read all other blocks. They keep many reads in flight, so a
    /// single caller with many futures can saturate the disk.
    ///
    /// A future that needs no thread is ready at once, except that about every 256th yields first,
    /// so that other tasks can run.
    ///
    /// The result reflects the state at the time of this call, not of the first poll. The future
    /// works with any executor, and dropping it abandons the read.
    ///
    /// # Errors
    /// Same as [`Keyspace::get_with`]. The future returns [`Error::Closed`](crate::Error::Closed)
    /// if the database is closed before the read completes.
    ///
    /// # Cost
    /// A read served from memory costs the same as [`Keyspace::get_with`]. A read from disk adds
    /// two allocations and a wakeup, so it is slower than a blocking get unless several are in
    /// flight. At most 127 reads are in flight at once, and further reads are queued.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::future::Future;
    /// # use std::task::{Context, Poll, Waker};
    /// # let directory = tempfile::tempdir()?;
    /// # let db = treering_lsm::Db::open(directory.path(), Default::default())?;
    /// # fn block_on<F: Future>(future: F) -> F::Output {
    /// #     let mut future = Box::pin(future);
    /// #     loop {
    /// #         match future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
    /// #             Poll::Ready(output) => return output,
    /// #             Poll::Pending => std::thread::yield_now(),
    /// #         }
    /// #     }
    /// # }
    /// let keyspace = db.default_keyspace().clone();
    /// keyspace.put(b"yew", b"2000")?;
    /// let value = block_on(keyspace.get_async(b"yew", &Default::default()))?;
    /// assert_eq!(value.as_deref(), Some(&b"2000"[..]));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn get_async(&self, key: &[u8], options: &ReadOptions) -> GetFuture {
        self.handle.inner.get_async(self.id, key, options, Whole)
    }

    /// Looks up `key` in the memtables and the block cache only. Returns [`Cached::Unknown`] if the
    /// result depends on a block, or a part of a filter or index, that is not cached.
    ///
    /// An event loop can use this as a fast path, and pass the misses to a thread that may block.
    ///
    /// # Errors
    /// Same as [`Keyspace::get_with`].
    ///
    /// # Cost
    /// Same as a get that is served from memory. The call can block to open a table on its first
    /// use.
    ///
    /// # Examples
    ///
    /// ```
    /// use treering_lsm::Cached;
    /// # let directory = tempfile::tempdir()?;
    /// # let db = treering_lsm::Db::open(directory.path(), Default::default())?;
    /// let keyspace = db.default_keyspace();
    /// keyspace.put(b"yew", b"2000")?;
    /// let result = keyspace.get_cached(b"yew", &Default::default())?;
    /// assert!(matches!(result, Cached::Value(value) if value == b"2000"));
    /// db.flush()?;
    /// // The key is now in a table, and its block is not cached yet.
    /// assert!(matches!(keyspace.get_cached(b"yew", &Default::default())?, Cached::Unknown));
    /// keyspace.get(b"yew")?;
    /// assert!(matches!(keyspace.get_cached(b"yew", &Default::default())?, Cached::Value(_)));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn get_cached(&self, key: &[u8], options: &ReadOptions) -> Result<Cached> {
        self.handle.inner.get_cached(self.id, key, options, Whole)
    }

    /// Like [`get_cached`](Keyspace::get_cached) for several keys. Returns one result per key, in
    /// the order of `keys`. All results come from the same point in time.
    ///
    /// # Errors
    /// Each key succeeds or fails separately, with the errors of [`Keyspace::get_with`].
    ///
    /// # Cost
    /// Less than one get per key, because the lookups are interleaved to overlap their CPU cache
    /// misses.
    ///
    /// # Examples
    ///
    /// ```
    /// use treering_lsm::Cached;
    /// # let directory = tempfile::tempdir()?;
    /// # let db = treering_lsm::Db::open(directory.path(), Default::default())?;
    /// db.put(b"oak", b"600")?;
    /// db.flush()?;
    /// db.put(b"yew", b"2000")?;
    /// let keyspace = db.default_keyspace();
    /// let results = keyspace.multi_get_cached(&[b"yew", b"oak", b"ash"], &Default::default());
    /// assert!(matches!(results[0], Ok(Cached::Value(_))));
    /// assert!(matches!(results[1], Ok(Cached::Unknown)));
    /// assert!(matches!(results[2], Ok(Cached::Nothing)));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn multi_get_cached(&self, keys: &[&[u8]], options: &ReadOptions) -> Vec<Result<Cached>> {
        let search = |sequence| self.handle.inner.multi_get_cached(self.id, keys, sequence, Whole);
        self.snapshot_sequence(options)
            .and_then(search)
            .unwrap_or_else(|error| vec![Err(error); keys.len()])
    }

    /// Like [`multi_get_cached`](Keyspace::multi_get_cached), but lends each value to a callback
    /// instead of returning it.
    ///
    /// `visit` receives the index of a key in `keys` and its value, or `None` if the key does not
    /// exist. It is called once for each key that can be resolved from memory, in unspecified
    /// order, and is not called for the other keys.
    ///
    /// The current memtables stay referenced during the call. `visit` should therefore return
    /// quickly, and must not write to this database or wait for it.
    ///
    /// # Errors
    /// Same as [`Keyspace::get_with`]. The call stops at the first error. Values visited before the
    /// error are valid.
    ///
    /// # Cost
    /// Memtable values are borrowed, not pinned, and the next values are prefetched into the CPU
    /// cache while `visit` runs.
    ///
    /// # Examples
    ///
    /// ```
    /// # let directory = tempfile::tempdir()?;
    /// # let db = treering_lsm::Db::open(directory.path(), Default::default())?;
    /// db.put(b"oak", b"600")?;
    /// db.flush()?;
    /// db.put(b"yew", b"2000")?;
    /// let mut lengths = [None; 3];
    /// let keyspace = db.default_keyspace();
    /// keyspace.visit_cached(&[b"yew", b"oak", b"ash"], &Default::default(), |index, value| {
    ///     lengths[index] = Some(value.map_or(0, <[u8]>::len));
    /// })?;
    /// assert_eq!(lengths, [Some(4), None, Some(0)]);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn visit_cached(
        &self,
        keys: &[&[u8]],
        options: &ReadOptions,
        mut visit: impl FnMut(usize, Option<&[u8]>),
    ) -> Result<()> {
        self.handle.inner.visit_cached(self.id, keys, self.snapshot_sequence(options)?, &mut visit)
    }

    /// Returns the location of the newest entry for `key`: a memtable or a level. The entry can be
    /// a tombstone. Returns `None` if the key has no entry or a range tombstone covers it.
    ///
    /// This is a diagnostic, and costs about as much as a get.
    ///
    /// # Errors
    /// Same as [`Keyspace::get_with`].
    pub fn locate(&self, key: &[u8], options: &ReadOptions) -> Result<Option<KeyLocation>> {
        self.handle.inner.locate(self.id, key, self.snapshot_sequence(options)?)
    }

    /// Returns the values of several keys, in the order of `keys`. All results come from the same
    /// point in time.
    ///
    /// # Errors
    /// Each key succeeds or fails separately, with the errors of [`Keyspace::get_with`].
    ///
    /// # Cost
    /// Blocks that are not cached are read in parallel. On a disk that serves concurrent requests,
    /// this is several times faster than one get per key.
    pub fn multi_get(
        &self,
        keys: &[&[u8]],
        options: &ReadOptions,
    ) -> Vec<Result<Option<PinnedSlice>>> {
        let (db, fill_cache) = (&self.handle.inner, options.fill_cache);
        let search = |sequence| {
            db.timed(TimedOperation::MultiGet, || db.multi_get(self.id, keys, sequence, fill_cache))
        };
        self.snapshot_sequence(options)
            .and_then(search)
            .unwrap_or_else(|error| vec![Err(error); keys.len()])
    }

    /// Like [`multi_get`](Keyspace::multi_get), but returns a future. This call submits all the
    /// reads to the database's I/O thread, as [`get_async`](Keyspace::get_async) does.
    ///
    /// # Errors
    /// Each key succeeds or fails separately, with the errors of
    /// [`get_async`](Keyspace::get_async).
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::future::Future;
    /// # use std::task::{Context, Poll, Waker};
    /// # let directory = tempfile::tempdir()?;
    /// # let db = treering_lsm::Db::open(directory.path(), Default::default())?;
    /// # fn block_on<F: Future>(future: F) -> F::Output {
    /// #     let mut future = Box::pin(future);
    /// #     loop {
    /// #         match future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
    /// #             Poll::Ready(output) => return output,
    /// #             Poll::Pending => std::thread::yield_now(),
    /// #         }
    /// #     }
    /// # }
    /// let keyspace = db.default_keyspace().clone();
    /// keyspace.put(b"yew", b"2000")?;
    /// let results = block_on(keyspace.multi_get_async(&[b"oak", b"yew"], &Default::default()));
    /// assert!(matches!(&results[0], Ok(None)));
    /// assert!(matches!(&results[1], Ok(Some(value)) if value == b"2000"));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn multi_get_async(&self, keys: &[&[u8]], options: &ReadOptions) -> MultiGetFuture {
        self.handle.inner.multi_get_async(self.id, keys, options, Whole)
    }

    /// Returns a [`Cursor`] over the current state of the keyspace, or over
    /// [`ReadOptions::snapshot`] if it is set. The cursor starts unpositioned, so seek before
    /// reading from it.
    ///
    /// The cursor does not see later writes. It pins the current memtables and tables until it is
    /// dropped, so a long-lived cursor holds memory and disk space.
    ///
    /// # Errors
    /// - [`Error::InvalidOption`](crate::Error::InvalidOption) if the snapshot belongs to another
    ///   database.
    /// - [`Error::KeyspaceDropped`](crate::Error::KeyspaceDropped) or
    ///   [`Error::Closed`](crate::Error::Closed).
    /// - The error from opening a table.
    pub fn cursor(&self, options: &ReadOptions) -> Result<Cursor> {
        self.handle.inner.cursor(self.id, options, Whole)
    }
}
