//! A keyspace: a named, separately sorted map inside a database, with options of its own.

use crate::base::error::Result;
use crate::base::guard_keys::GuardKeys;
use crate::base::key::{KeyspaceId, Kind, SequenceNumber};
use crate::base::key_range::{KeyRange, bounds_of, range_to_delete};
use crate::base::options::{Durability, KeyspaceOptions};
use crate::base::slice::PinnedSlice;
use crate::db::cursor::{Cursor, Range};
use crate::db::database::Handle;
use crate::db::estimate::Estimate;
use crate::db::get_future::{GetFuture, MultiGetFuture};
use crate::db::histograms::Timed;
use crate::db::ingest::IngestOptions;
use crate::db::level_shape::LevelShape;
use crate::db::read::{Cached, Place};
use crate::db::snapshot::Snapshot;
use crate::db::sorted_file::SortedFile;
use std::fmt;
use std::path::Path;
use std::sync::Arc;

/// Choices for one write.
#[derive(Clone, Copy, Debug, Default)]
pub struct WriteOptions {
    /// What `Ok` means; `None` takes the database's [`Options::durability`](crate::Options::durability).
    pub durability: Option<Durability>,
}

impl WriteOptions {
    /// Writes that survive power loss once `Ok` is returned.
    pub fn sync() -> WriteOptions {
        WriteOptions { durability: Some(Durability::Sync) }
    }
}

/// Choices for one read.
#[derive(Clone, Debug)]
pub struct ReadOptions {
    /// Read as of this snapshot; `None` reads the newest state.
    pub snapshot: Option<Snapshot>,
    /// Cursors: smallest key shown. `range`, `prefix` and `export` narrow both bounds further.
    pub lower_bound: Option<Vec<u8>>,
    /// Cursors: first key no longer shown.
    pub upper_bound: Option<Vec<u8>>,
    /// Put blocks that had to be read into the block cache. Default true; switch it off for large scans.
    pub fill_cache: bool,
    /// Cursors: read ahead once the scan is seen to be sequential. Default true.
    pub read_ahead: bool,
}

impl Default for ReadOptions {
    fn default() -> Self {
        ReadOptions {
            snapshot: None,
            lower_bound: None,
            upper_bound: None,
            fill_cache: true,
            read_ahead: true,
        }
    }
}

impl ReadOptions {
    /// Narrows the bounds to their intersection with `lower..upper`.
    pub(crate) fn within(mut self, (lower, upper): (Option<Vec<u8>>, Option<Vec<u8>>)) -> Self {
        // `None` sorts first, which is right for a lower bound only.
        self.lower_bound = self.lower_bound.max(lower);
        self.upper_bound = self.upper_bound.into_iter().chain(upper).min();
        self
    }
}

/// A handle on a keyspace. Cheap to clone, usable from any thread. It keeps the database open.
#[derive(Clone)]
pub struct Keyspace {
    pub(crate) handle: Arc<Handle>,
    pub(crate) id: KeyspaceId,
}

impl Keyspace {
    /// Its number in this database.
    pub fn id(&self) -> KeyspaceId {
        self.id
    }

    /// Its name.
    pub fn name(&self) -> String {
        self.handle.engine.keyspace_name(self.id)
    }

    /// The sequence number of the snapshot to read at.
    #[inline]
    fn sequence(&self, options: &ReadOptions) -> Result<Option<SequenceNumber>> {
        let snapshot = options.snapshot.as_ref();
        snapshot.map(|snapshot| snapshot.sequence_in(&self.handle.engine.snapshots)).transpose()
    }

    fn durability(&self, options: &WriteOptions) -> Durability {
        options.durability.unwrap_or(self.handle.engine.options.durability)
    }

    /// Sets `key` to `value` with the database's default durability. See [`Keyspace::put_with`].
    pub fn put(&self, key: &[u8], value: &[u8]) -> Result<()> {
        self.put_with(key, value, &WriteOptions::default())
    }

    /// Sets `key` to `value`.
    ///
    /// # Errors
    /// [`Error::KeyTooLarge`](crate::Error::KeyTooLarge) and [`Error::ValueTooLarge`](crate::Error::ValueTooLarge) change nothing;
    /// [`Error::NoSpace`](crate::Error::NoSpace): not acknowledged; with [`Durability::Sync`] it may have been made all the same, so repeat what can be repeated;
    /// [`Error::Poisoned`](crate::Error::Poisoned) and I/O errors: reopen the database; the write may or may not be there then.
    ///
    /// # Cost
    /// About a third of a microsecond for small values without sync; a device write with [`Durability::Sync`], shared with all concurrent ones.
    #[inline]
    pub fn put_with(&self, key: &[u8], value: &[u8], options: &WriteOptions) -> Result<()> {
        let (engine, durability) = (&self.handle.engine, self.durability(options));
        engine.timed(Timed::Write, || engine.write_one(Kind::Put, self.id, key, value, durability))
    }

    /// Removes `key`, if it is there, with the default durability. Errors as [`Keyspace::put_with`].
    pub fn delete(&self, key: &[u8]) -> Result<()> {
        self.delete_with(key, &WriteOptions::default())
    }

    /// Removes `key`, if it is there. Errors as [`Keyspace::put_with`].
    #[inline]
    pub fn delete_with(&self, key: &[u8], options: &WriteOptions) -> Result<()> {
        let (engine, durability) = (&self.handle.engine, self.durability(options));
        engine.timed(Timed::Write, || engine.write_one(Kind::Delete, self.id, key, &[], durability))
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

    /// How much the tables hold of a key range, about: nothing but the indexes of tables at its ends is looked at.
    ///
    /// Right to about a block of each table that an end of the range lies in. Versions and tombstones that compaction has not yet
    /// dropped count; what is still in memory does not ([`flush`](Keyspace::flush) first to have it in).
    ///
    /// # Errors
    /// [`Error::Closed`](crate::Error::Closed), or the error of opening a table.
    ///
    /// ```
    /// # let directory = tempfile::tempdir()?;
    /// # let db = treering_lsm::Db::open(directory.path(), Default::default())?;
    /// let keyspace = db.default_keyspace();
    /// keyspace.put(b"oak", b"600 years")?;
    /// keyspace.flush()?;
    /// assert_eq!(keyspace.estimate(..)?.entries, 1);
    /// assert_eq!(keyspace.estimate("p"..)?.file_bytes, 0);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn estimate(&self, range: impl KeyRange) -> Result<Estimate> {
        let (lower, upper) = bounds_of(&range);
        self.handle.engine.estimate(self.id, lower.as_deref(), upper.as_deref())
    }

    /// How its levels are filled, as of now. Looks at what the manifest says of each table; no table is opened, nothing is read.
    ///
    /// ```
    /// # let directory = tempfile::tempdir()?;
    /// # let db = treering_lsm::Db::open(directory.path(), Default::default())?;
    /// let keyspace = db.default_keyspace();
    /// keyspace.put(b"oak", b"600 years")?;
    /// keyspace.delete(b"elm")?;
    /// keyspace.flush()?;
    /// let shape = keyspace.shape();
    /// assert_eq!((shape.tables(), shape.levels[0].tombstone_share()), (1, 0.5));
    /// println!("{shape}");
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn shape(&self) -> LevelShape {
        self.handle.engine.level_shape(self.id)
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

    /// The entries that are both in `range` and within the bounds of `options`, from both ends.
    ///
    /// # Errors
    /// As [`Keyspace::cursor`]; the iterator yields the errors of reading.
    ///
    /// ```
    /// # let directory = tempfile::tempdir()?;
    /// # let db = treering_lsm::Db::open(directory.path(), Default::default())?;
    /// let keyspace = db.default_keyspace();
    /// for name in ["ann", "bob", "cyd"] {
    ///     keyspace.put(name.as_bytes(), b"1")?;
    /// }
    /// let names = keyspace.range("b".., &Default::default())?;
    /// let names: Result<Vec<_>, _> = names.map(|entry| entry.map(|(key, _)| key)).collect();
    /// assert_eq!(names?, [b"bob", b"cyd"]);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn range(&self, range: impl KeyRange, options: &ReadOptions) -> Result<Range> {
        Range::new(self, options.clone().within(bounds_of(&range)))
    }

    /// The entries within the bounds of `options` whose keys begin with `prefix`.
    /// Errors as [`Keyspace::range`].
    ///
    /// In a keyspace with [`KeyspaceOptions::prefix_bytes`](crate::KeyspaceOptions::prefix_bytes) tables that hold no such key are passed over, if `prefix`
    /// has at least so many bytes.
    ///
    /// ```
    /// # let directory = tempfile::tempdir()?;
    /// let mut options = treering_lsm::Options::default();
    /// options.default_keyspace.prefix_bytes = Some(5);
    /// let db = treering_lsm::Db::open(directory.path(), options)?;
    /// let keyspace = db.default_keyspace();
    /// for key in ["user1/mail", "user1/name", "user2/name"] {
    ///     keyspace.put(key.as_bytes(), b"1")?;
    /// }
    /// assert_eq!(keyspace.prefix(b"user1", &Default::default())?.count(), 2);
    /// assert_eq!(keyspace.prefix(b"user3", &Default::default())?.count(), 0);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn prefix(&self, prefix: &[u8], options: &ReadOptions) -> Result<Range> {
        Range::new(self, options.clone().within((Some(prefix.to_vec()), prefix_end(prefix))))
    }

    /// Adds `operand` to the value of `key`, with the default durability. See [`Keyspace::merge_with`].
    pub fn merge(&self, key: &[u8], operand: &[u8]) -> Result<()> {
        self.merge_with(key, operand, &WriteOptions::default())
    }

    /// Adds `operand` to the value of `key` as the keyspace's [merge operator](crate::MergeOperator) does it, without reading the value.
    ///
    /// # Errors
    /// As [`Keyspace::put_with`]: a synced merge that met a full disk may count twice if it is repeated. [`Error::InvalidOption`](crate::Error::InvalidOption) for a keyspace without an operator. Whether the
    /// operator can do it shows when the key is read: [`Error::Merge`](crate::Error::Merge).
    ///
    /// # Cost
    /// That of a put. A read of the key puts together all operands since its last put; flushes and compactions make them one.
    #[inline]
    pub fn merge_with(&self, key: &[u8], operand: &[u8], options: &WriteOptions) -> Result<()> {
        let (engine, durability) = (&self.handle.engine, self.durability(options));
        engine.timed(Timed::Write, || {
            engine.write_one(Kind::Merge, self.id, key, operand, durability)
        })
    }

    /// Removes all keys of a range at once, with the default durability. See [`Keyspace::delete_range_with`].
    pub fn delete_range(&self, range: impl KeyRange) -> Result<()> {
        self.delete_range_with(range, &WriteOptions::default())
    }

    /// Removes all keys of a range at once. An empty range removes nothing.
    ///
    /// # Errors
    /// As [`Keyspace::put_with`]; [`Error::InvalidOption`](crate::Error::InvalidOption) for a range that ends before it begins.
    ///
    /// # Cost
    /// A write of the two bounds, however many keys lie between them. Tables that lie in the range are forgotten whole by the next compaction
    /// step; a reader passes what is left of it by one seek. The bounds are kept in memory (about 100 bytes and the keys) until the
    /// tables that they cut into have been rewritten; while there are any, a read of a key asks for it first.
    ///
    /// ```
    /// # let directory = tempfile::tempdir()?;
    /// # let db = treering_lsm::Db::open(directory.path(), Default::default())?;
    /// let log = db.default_keyspace();
    /// for day in ["2026-01-01", "2026-01-02", "2026-01-03"] {
    ///     log.put(day.as_bytes(), b"...")?;
    /// }
    /// log.delete_range(.."2026-01-03")?;
    /// assert!(log.get(b"2026-01-02")?.is_none());
    /// assert!(log.get(b"2026-01-03")?.is_some());
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn delete_range_with(&self, range: impl KeyRange, options: &WriteOptions) -> Result<()> {
        let engine = &self.handle.engine;
        match range_to_delete(&range)? {
            Some((start, end)) => {
                let durability = self.durability(options);
                engine.timed(Timed::Write, || {
                    engine.write_range_delete(self.id, &start, &end, durability)
                })
            }
            None => engine.check_writable(),
        }
    }

    /// Its options, as they are now.
    ///
    /// # Errors
    /// [`Error::KeyspaceDropped`](crate::Error::KeyspaceDropped).
    pub fn options(&self) -> Result<KeyspaceOptions> {
        self.handle.engine.keyspace_options(self.id)
    }

    /// Changes its options: all but [`merge_operator`](KeyspaceOptions::merge_operator) can change while it is in use. Durable when it returns, and whole or not
    /// at all after a crash.
    ///
    /// Block size, compression, filter and prefixes are those of tables made from now on; the others stay as they are until a compaction rewrites them. Sizes of tables and levels steer the next
    /// compactions, which may have much to do. A new [time to live](KeyspaceOptions::ttl) holds for what is there, too: a longer one does not bring back what has expired, a shorter one
    /// lets go of older entries after that time at the latest, and where there was none all that is there counts as written now.
    ///
    /// Two threads that read, change and set them at once may undo each other's change.
    ///
    /// # Errors
    /// [`Error::InvalidOption`](crate::Error::InvalidOption) for another merge operator or a value that is not possible: nothing is changed. Others as [`Keyspace::put_with`].
    ///
    /// # Cost
    /// One record of the manifest, for which writes wait; and a flush, where a database with a [change log](crate::Options::change_log_bytes) gets a first time to live.
    ///
    /// ```
    /// use std::time::Duration;
    /// # let directory = tempfile::tempdir()?;
    /// # let db = treering_lsm::Db::open(directory.path(), Default::default())?;
    /// let sessions = db.create_keyspace("sessions", Default::default())?;
    /// let mut options = sessions.options()?;
    /// options.ttl = Some(Duration::from_secs(24 * 3600));
    /// options.table_bytes = 16 << 20;
    /// sessions.set_options(options.clone())?;
    /// assert_eq!(db.keyspace("sessions")?.options()?, options);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn set_options(&self, options: KeyspaceOptions) -> Result<()> {
        self.handle.engine.set_keyspace_options(self.id, options)
    }

    /// Has tables cut before each of these keys, in the place of the guard keys before: from now on no flush and no compaction writes a table that goes
    /// over one. So a range from one guard key to another is made of whole tables: it can be deleted, exported or moved without touching the neighbours'.
    /// Tables that are there go over a new guard key until they are rewritten: [`Keyspace::compact_range`] does that. Durable when it returns.
    ///
    /// # Errors
    /// [`Error::KeyTooLarge`](crate::Error::KeyTooLarge) for one that cannot be a key, [`Error::InvalidOption`](crate::Error::InvalidOption) for more than
    /// 65,536 of them or 4 MiB together: nothing is changed. Others as [`Keyspace::put_with`].
    ///
    /// # Cost
    /// One record of the manifest with all the keys. Each range between two keys has at least one table in each level that it has data in: keep ranges
    /// well above [`KeyspaceOptions::table_bytes`](crate::KeyspaceOptions::table_bytes) times the fanout.
    ///
    /// ```
    /// # let directory = tempfile::tempdir()?;
    /// # let db = treering_lsm::Db::open(directory.path(), Default::default())?;
    /// let keyspace = db.default_keyspace();
    /// keyspace.set_guard_keys(["a/", "b/", "c/"])?;
    /// keyspace.put(b"a/1", b"ann")?;
    /// keyspace.put(b"b/1", b"bob")?;
    /// db.flush()?;
    /// assert_eq!(db.stats().keyspaces[0].levels[0].files, 2);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn set_guard_keys(&self, keys: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Result<()> {
        let keys: Vec<_> = keys.into_iter().collect();
        let guards = GuardKeys::new(keys.iter().map(AsRef::as_ref))?;
        self.handle.engine.set_guards(self.id, guards)
    }

    /// The guard keys, ascending.
    pub fn guard_keys(&self) -> Vec<Vec<u8>> {
        let view = self.handle.engine.current.view();
        view.shape(self.id).map_or_else(Vec::new, |shape| shape.guards().keys().to_vec())
    }

    /// Writes a range as sorted files into `directory`, for [`ingest`](Keyspace::ingest) elsewhere: as it is now, or in the snapshot of
    /// `options`. The files are named 000001.sst and so on, in the order of their keys; none is made where there is nothing. The directory is made if
    /// needed. The files are durable when this returns.
    ///
    /// # Errors
    /// As [`Keyspace::cursor`] and the reads of a cursor; [`Error::InvalidOption`](crate::Error::InvalidOption) where a file of such a name is there already,
    /// [`Error::NoSpace`](crate::Error::NoSpace). What this call made is removed then.
    ///
    /// # Cost
    /// That of a scan and of writing tables: each of them is merged, compressed and written in the calling thread. Reads and writes go on. No log, no
    /// memtable and no block cache is involved; the tables of this moment are kept until it is done.
    ///
    /// ```
    /// use treering_lsm::{Db, IngestOptions, ReadOptions};
    /// # let home = tempfile::tempdir()?;
    /// # let path = |name: &str| home.path().join(name);
    /// let (here, there) = (Db::open(path("a"), Default::default())?, Db::open(path("b"), Default::default())?);
    /// here.put(b"oak", b"600 years")?;
    /// here.put(b"yew", b"2000 years")?;
    /// let files = here.default_keyspace().export("p".., path("files"), &ReadOptions::default())?;
    /// let paths: Vec<_> = files.iter().map(|file| &file.path).collect();
    /// there.default_keyspace().ingest(&paths, &IngestOptions::default())?;
    /// assert!(there.get(b"yew")?.is_some() && there.get(b"oak")?.is_none());
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn export(
        &self,
        range: impl KeyRange,
        directory: impl AsRef<Path>,
        options: &ReadOptions,
    ) -> Result<Vec<SortedFile>> {
        let engine = &self.handle.engine;
        let directory = engine.absolute(directory.as_ref())?;
        engine.export(self, &directory, &options.clone().within(bounds_of(&range)))
    }

    /// Takes sorted files in as tables, all at once or not at all, as if all their entries had been written in one batch now. Their entries win over
    /// what the keys had before; what else is in the keyspace stays. Returns the sequence number of the commit.
    ///
    /// The files are those of [`SortedFileWriter`](crate::SortedFileWriter) or [`Keyspace::export`], of any database. They are shared by hard links where
    /// the file system allows it, else copied, and may be removed afterwards.
    ///
    /// # Errors
    /// [`Error::InvalidOption`](crate::Error::InvalidOption) for files that overlap one another or that were not made for this (most tables out of a database's directory were not; of one that passes, what range deletes had hidden comes back),
    /// [`Error::Corruption`](crate::Error::Corruption) for damaged ones, [`Error::Io`](crate::Error::Io) where one cannot be read: nothing was
    /// changed. Others as [`Keyspace::put_with`].
    ///
    /// # Durability
    /// Durable when it returns, and with it everything that was committed before it but writes of class None.
    ///
    /// # Cost
    /// Each file is read once ([`IngestOptions::verify`](crate::IngestOptions)); nothing is written but a link, an edit of the manifest and a memtable that was begun. No
    /// compaction is needed where nothing in the keyspace lies between the keys of a file. Reads go on; writes wait for some milliseconds at the end, or for
    /// a flush if they go to the same keys.
    pub fn ingest(&self, files: &[impl AsRef<Path>], options: &IngestOptions) -> Result<u64> {
        let engine = &self.handle.engine;
        let files = files.iter().map(|file| engine.absolute(file.as_ref()));
        engine.ingest(self.id, &files.collect::<Result<Vec<_>>>()?, options)
    }

    /// Writes what is in memory to tables. All keyspaces are flushed together.
    ///
    /// # Errors
    /// The error of the flush; it is tried again in the background.
    pub fn flush(&self) -> Result<()> {
        self.handle.engine.flush_all()
    }

    /// Merges everything that meets `smallest..=largest` (`None`: all keys) into the last level and returns when done.
    ///
    /// Needs free space for a copy of what it merges. Runs in the calling thread; reads and writes go on.
    ///
    /// # Errors
    /// As a flush or a read of all tables concerned; nothing is changed then.
    pub fn compact_range(&self, range: Option<(&[u8], &[u8])>) -> Result<()> {
        self.handle.engine.compact_range(self.id, range)
    }
}

impl fmt::Debug for Keyspace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Keyspace({})", self.id.0)
    }
}

/// The first key after all that begin with `prefix`; `None` if there is none.
fn prefix_end(prefix: &[u8]) -> Option<Vec<u8>> {
    let last = prefix.iter().rposition(|&byte| byte != 0xff)?;
    let mut end = prefix[..=last].to_vec();
    end[last] += 1;
    Some(end)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_of_high_bytes_has_no_end() {
        assert_eq!(prefix_end(b"ab"), Some(b"ac".to_vec()));
        assert_eq!(prefix_end(b"a\xff\xff"), Some(b"b".to_vec()));
        assert_eq!(prefix_end(b"\xff"), None);
        assert_eq!(prefix_end(b""), None);
    }
}
