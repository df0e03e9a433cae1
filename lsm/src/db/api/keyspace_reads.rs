//! The methods of [`Keyspace`] for point reads and cursors.

use crate::base::error::Result;
use crate::base::key::SequenceNumber;
use crate::base::slice::PinnedSlice;
use crate::db::api::keyspace::Keyspace;
use crate::db::async_read::{GetFuture, MultiGetFuture};
use crate::db::observability::Timed;
use crate::db::read::{Cached, Cursor, Place, ReadOptions};

impl Keyspace {
    /// The sequence number of the snapshot to read at.
    #[inline]
    fn sequence(&self, options: &ReadOptions) -> Result<Option<SequenceNumber>> {
        let snapshot = options.snapshot.as_ref();
        snapshot.map(|snapshot| snapshot.sequence_in(&self.handle.engine.snapshots)).transpose()
    }

    /// The newest value of `key`. See [`Keyspace::get_with`].
    #[inline]
    pub fn get(&self, key: &[u8]) -> Result<Option<PinnedSlice>> {
        let engine = &self.handle.engine;
        engine.timed(Timed::Get, || engine.get(self.id, key, None, true))
    }

    /// The value of `key`, without copying it.
    ///
    /// # Errors
    /// [`Error::Corruption`](crate::Error::Corruption) names the damaged table; an I/O error may pass.
    ///
    /// # Cost
    /// At most one device read per level that may hold the key; none for cached blocks, and for absent keys in 99 of 100 cases (filter).
    #[inline]
    pub fn get_with(&self, key: &[u8], options: &ReadOptions) -> Result<Option<PinnedSlice>> {
        let sequence = self.sequence(options)?;
        let engine = &self.handle.engine;
        engine.timed(Timed::Get, || engine.get(self.id, key, sequence, options.fill_cache))
    }

    /// The value of `key`, without keeping the thread while a block is read.
    ///
    /// What memtables and cache hold is known when this returns. Everything else is read by a thread of the database that keeps many
    /// reads in flight, so one caller with many futures gets what the device has to give. It needs no particular runtime.
    /// Dropping the future abandons the read. The answer is as of the call, not of the first poll.
    ///
    /// # Errors
    /// As [`Keyspace::get_with`]; [`Error::Closed`](crate::Error::Closed) if the database is closed before the block is read.
    ///
    /// # Cost
    /// A get that is answered from memory costs what [`Keyspace::get_with`] does. One that reads costs two allocations and a wake-up
    /// more; alone in flight it is slower than a get. A table that nobody has read yet is opened in the call, and so is a part of the
    /// index of a very large one. At most 127 reads are in flight, further ones wait.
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
    /// let value = block_on(async move { keyspace.get_async(b"yew", &Default::default()).await })?;
    /// assert_eq!(value.as_deref(), Some(&b"2000"[..]));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn get_async(&self, key: &[u8], options: &ReadOptions) -> GetFuture {
        match self.sequence(options) {
            Ok(sequence) => self.handle.engine.get_async(self.id, key, sequence, options),
            Err(error) => GetFuture::known(Err(error)),
        }
    }

    /// The value of `key` if memtables and block cache can tell it: for who has a thread that may not wait, and another one that may.
    ///
    /// # Errors
    /// As [`Keyspace::get_with`].
    ///
    /// # Cost
    /// That of a get which is answered from memory. A table that nobody has read yet is opened in the call.
    ///
    /// ```
    /// use treering_lsm::Cached;
    /// # let directory = tempfile::tempdir()?;
    /// # let db = treering_lsm::Db::open(directory.path(), Default::default())?;
    /// let keyspace = db.default_keyspace();
    /// keyspace.put(b"yew", b"2000")?;
    /// assert!(matches!(keyspace.get_cached(b"yew", &Default::default())?, Cached::Value(value) if value == b"2000"));
    /// db.flush()?;
    /// // Now it is on the device, and nobody has read its block yet.
    /// assert!(matches!(keyspace.get_cached(b"yew", &Default::default())?, Cached::Unknown));
    /// keyspace.get(b"yew")?;
    /// assert!(matches!(keyspace.get_cached(b"yew", &Default::default())?, Cached::Value(_)));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn get_cached(&self, key: &[u8], options: &ReadOptions) -> Result<Cached> {
        self.handle.engine.get_cached(self.id, key, self.sequence(options)?)
    }

    /// As [`get_cached`](Keyspace::get_cached) for several keys, all as of one moment, in the order of `keys`.
    ///
    /// # Errors
    /// Each key has its own result; errors as [`Keyspace::get_with`].
    ///
    /// # Cost
    /// Less than that of as many gets: the searches wait for the CPU's caches together.
    ///
    /// ```
    /// use treering_lsm::Cached;
    /// # let directory = tempfile::tempdir()?;
    /// # let db = treering_lsm::Db::open(directory.path(), Default::default())?;
    /// db.put(b"oak", b"600")?;
    /// db.flush()?;
    /// db.put(b"yew", b"2000")?;
    /// let found = db.default_keyspace().multi_get_cached(&[b"yew", b"oak", b"ash"], &Default::default());
    /// assert!(matches!(found[..], [Ok(Cached::Value(_)), Ok(Cached::Unknown), Ok(Cached::Nothing)]));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn multi_get_cached(&self, keys: &[&[u8]], options: &ReadOptions) -> Vec<Result<Cached>> {
        let search = |sequence| self.handle.engine.multi_get_cached(self.id, keys, sequence);
        self.sequence(options).and_then(search).unwrap_or_else(|error| vec![Err(error); keys.len()])
    }

    /// As [`multi_get_cached`](Keyspace::multi_get_cached), for who only looks at the values: `visit` gets the place in `keys` and the value
    /// of each key that memory can tell of, once and in no promised order. It should be brief, and must not write to this database or wait for
    /// it: the memtables of this moment are held meanwhile.
    ///
    /// # Errors
    /// As [`Keyspace::get_with`]. The first one ends the visits; those before it were right.
    ///
    /// # Cost
    /// Values that were written lately are not pinned, and the next ones come into the CPU's cache while `visit` works.
    ///
    /// ```
    /// # let directory = tempfile::tempdir()?;
    /// # let db = treering_lsm::Db::open(directory.path(), Default::default())?;
    /// db.put(b"oak", b"600")?;
    /// db.flush()?;
    /// db.put(b"yew", b"2000")?;
    /// let mut lengths = [None; 3];
    /// db.default_keyspace().visit_cached(&[b"yew", b"oak", b"ash"], &Default::default(), |at, value| {
    ///     lengths[at] = Some(value.map_or(0, <[u8]>::len));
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
        self.handle.engine.visit_cached(self.id, keys, self.sequence(options)?, &mut visit)
    }

    /// Where a get of `key` is decided: in memory or at which level; `None` if nothing was ever written, or nothing is left
    /// of it. For looking into a database; as costly as a get.
    ///
    /// # Errors
    /// As [`Keyspace::get_with`].
    pub fn locate(&self, key: &[u8], options: &ReadOptions) -> Result<Option<Place>> {
        self.handle.engine.locate(self.id, key, self.sequence(options)?)
    }

    /// The values of several keys, all as of one moment, in the order of `keys`.
    ///
    /// Blocks that are not cached are read together, many in flight at once: on a device that serves several requests at
    /// a time this is several times faster than as many gets.
    ///
    /// # Errors
    /// Each key has its own result; errors as [`Keyspace::get_with`].
    pub fn multi_get(
        &self,
        keys: &[&[u8]],
        options: &ReadOptions,
    ) -> Vec<Result<Option<PinnedSlice>>> {
        let (engine, fill_cache) = (&self.handle.engine, options.fill_cache);
        let search = |sequence| {
            engine.timed(Timed::MultiGet, || engine.multi_get(self.id, keys, sequence, fill_cache))
        };
        self.sequence(options).and_then(search).unwrap_or_else(|error| vec![Err(error); keys.len()])
    }

    /// As [`multi_get`](Keyspace::multi_get), without keeping the thread: blocks that are not cached are read by the database's own
    /// thread, as for [`get_async`](Keyspace::get_async), all of them in flight from the call on.
    ///
    /// # Errors
    /// Each key has its own result; errors as [`get_async`](Keyspace::get_async).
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
    /// let found = block_on(async move { keyspace.multi_get_async(&[b"oak", b"yew"], &Default::default()).await });
    /// assert!(matches!(&found[0], Ok(None)));
    /// assert!(matches!(&found[1], Ok(Some(value)) if value == b"2000"));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn multi_get_async(&self, keys: &[&[u8]], options: &ReadOptions) -> MultiGetFuture {
        let engine = &self.handle.engine;
        let mut options = options.clone();
        // All as of one moment, although each begins at its own.
        options.snapshot.get_or_insert_with(|| engine.snapshots.take(&engine.current));
        let parts = keys.iter().map(|key| self.get_async(key, &options)).collect();
        MultiGetFuture::new(parts, options.snapshot)
    }

    /// A cursor over the keyspace as of now (or the snapshot), not yet positioned.
    ///
    /// It keeps the memtables and tables of that moment alive until it is dropped.
    ///
    /// # Errors
    /// [`Error::Closed`](crate::Error::Closed), or the error of opening a table.
    pub fn cursor(&self, options: &ReadOptions) -> Result<Cursor> {
        self.handle.engine.cursor(self.id, options)
    }
}
