//! [`Keyspace`] and its methods for writes, options, bulk data movement and compaction. The read
//! methods are in the `keyspace_reads` and `range` modules.

use crate::base::error::{Error, Result};
use crate::base::guard_keys::GuardKeys;
use crate::base::key::{KeyspaceId, Kind};
use crate::base::key_range::{KeyRange, half_open_bounds, range_delete_bounds};
use crate::base::options::{Durability, KeyspaceOptions};
use crate::db::bulk::{IngestOptions, SstFile};
use crate::db::observability::TimedOperation;
use crate::db::open::DbHandle;
use crate::db::read::{Estimate, ReadOptions};
use crate::db::stats::LevelSummary;
use crate::db::write::WriteOptions;
use std::fmt;
use std::path::Path;
use std::sync::Arc;

/// A handle to a keyspace: a named, ordered map from keys to values within a database, like a
/// RocksDB column family.
///
/// Each keyspace has its own LSM tree and [`KeyspaceOptions`]. Keys and values are byte strings,
/// and keys are ordered lexicographically.
///
/// A handle is cheap to clone, is safe to use from many threads, and keeps the database open.
/// Obtain one from [`Db::keyspace`](crate::Db::keyspace),
/// [`Db::create_keyspace`](crate::Db::create_keyspace) or
/// [`Db::default_keyspace`](crate::Db::default_keyspace).
#[derive(Clone)]
pub struct Keyspace {
    pub(crate) handle: Arc<DbHandle>,
    pub(crate) id: KeyspaceId,
}

impl Keyspace {
    /// Returns the keyspace's id, which is unique within the database and is never reused.
    pub fn id(&self) -> KeyspaceId {
        self.id
    }

    /// Returns the keyspace's name.
    pub fn name(&self) -> String {
        self.handle.inner.keyspace_name(self.id)
    }

    pub(super) fn durability(&self, options: &WriteOptions) -> Durability {
        options.durability.unwrap_or(self.handle.inner.options.durability)
    }

    /// Fails unless the keyspace belongs to `owner`, the database of a batch or transaction.
    pub(crate) fn check_owner(&self, owner: &DbHandle, kind: &'static str) -> Result<()> {
        owner.inner.check_process()?;
        let is_same_db = Arc::ptr_eq(&self.handle.inner, &owner.inner);
        if is_same_db { Ok(()) } else { Err(wrong_database_error(kind)) }
    }

    /// Sets `key` to `value`, using the database's default durability mode. See
    /// [`Keyspace::put_with`].
    pub fn put(&self, key: &[u8], value: &[u8]) -> Result<()> {
        self.put_with(key, value, &WriteOptions::default())
    }

    /// Sets `key` to `value`, replacing any existing value.
    ///
    /// # Errors
    /// - [`Error::KeyTooLarge`] if `key` is empty or exceeds 64 KiB, or [`Error::ValueTooLarge`] if
    ///   `value` exceeds 64 MiB. Nothing is written.
    /// - [`Error::KeyspaceDropped`], [`Error::ReadOnly`] or [`Error::Closed`] if the keyspace
    ///   cannot be written to.
    /// - [`Error::NoSpace`] if the disk is full. The database accepts writes again once space is
    ///   available. A [`Durability::Sync`] write may have been applied despite this error, so retry
    ///   only idempotent writes.
    /// - [`Error::Io`] or [`Error::Poisoned`] if the WAL or the manifest has failed. Reopen the
    ///   database to resume writing. The write may or may not be present afterwards.
    ///
    /// # Durability
    /// [`WriteOptions::durability`] determines what `Ok` guarantees. If it is not set,
    /// [`Options::durability`](crate::Options::durability) applies.
    ///
    /// | Mode | The write survives |
    /// | --- | --- |
    /// | [`Durability::Sync`] | a process crash or a power failure |
    /// | [`Durability::Buffered`] | a process crash, but not necessarily a power failure |
    /// | [`Durability::None`] | a crash or a close only once it has been flushed |
    ///
    /// In every mode, readers can see the write before it is durable.
    ///
    /// # Cost
    /// About 0.3 µs for a small value without a sync. A `Sync` write also waits for one disk write,
    /// which concurrent writers share (group commit). Any write can be throttled if flushes or
    /// compactions fall behind.
    ///
    /// [`Error::KeyTooLarge`]: crate::Error::KeyTooLarge
    /// [`Error::ValueTooLarge`]: crate::Error::ValueTooLarge
    /// [`Error::KeyspaceDropped`]: crate::Error::KeyspaceDropped
    /// [`Error::ReadOnly`]: crate::Error::ReadOnly
    /// [`Error::Closed`]: crate::Error::Closed
    /// [`Error::NoSpace`]: crate::Error::NoSpace
    /// [`Error::Io`]: crate::Error::Io
    /// [`Error::Poisoned`]: crate::Error::Poisoned
    #[inline]
    pub fn put_with(&self, key: &[u8], value: &[u8], options: &WriteOptions) -> Result<()> {
        let (db, durability) = (&self.handle.inner, self.durability(options));
        db.timed(TimedOperation::Write, || db.write_one(Kind::Put, self.id, key, value, durability))
    }

    /// Deletes `key`, using the database's default durability mode. See [`Keyspace::delete_with`].
    pub fn delete(&self, key: &[u8]) -> Result<()> {
        self.delete_with(key, &WriteOptions::default())
    }

    /// Deletes `key`. It is not an error if the key does not exist.
    ///
    /// # Errors
    /// Same as [`Keyspace::put_with`].
    #[inline]
    pub fn delete_with(&self, key: &[u8], options: &WriteOptions) -> Result<()> {
        let (db, durability) = (&self.handle.inner, self.durability(options));
        db.timed(TimedOperation::Write, || {
            db.write_one(Kind::Delete, self.id, key, &[], durability)
        })
    }

    /// Returns the approximate file size and entry count of the data in `range`.
    ///
    /// The estimate is accurate to about one block for each table that contains a bound of the
    /// range. It includes old versions and tombstones that compaction has not yet dropped. It
    /// excludes the memtables, so call [`flush`](Keyspace::flush) first to count recent writes.
    ///
    /// # Errors
    /// [`Error::Closed`](crate::Error::Closed),
    /// [`Error::KeyspaceDropped`](crate::Error::KeyspaceDropped), or the error from opening a
    /// table.
    ///
    /// # Cost
    /// Only the indexes of the tables that contain a bound are consulted. No data block is read.
    ///
    /// # Examples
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
        let (lower, upper) = half_open_bounds(&range);
        self.handle.inner.estimate(self.id, lower.as_deref(), upper.as_deref())
    }

    /// Returns the current table count, size and compaction score of each level. The summary comes
    /// from manifest metadata in memory, so this call reads no files.
    ///
    /// # Examples
    ///
    /// ```
    /// # let directory = tempfile::tempdir()?;
    /// # let db = treering_lsm::Db::open(directory.path(), Default::default())?;
    /// let keyspace = db.default_keyspace();
    /// keyspace.put(b"oak", b"600 years")?;
    /// keyspace.delete(b"elm")?;
    /// keyspace.flush()?;
    /// let summary = keyspace.level_summary();
    /// assert_eq!((summary.tables(), summary.levels[0].tombstone_ratio()), (1, 0.5));
    /// println!("{summary}");
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn level_summary(&self) -> LevelSummary {
        self.handle.inner.level_summary(self.id)
    }

    /// Merges `operand` into the value of `key`, using the database's default durability mode. See
    /// [`Keyspace::merge_with`].
    pub fn merge(&self, key: &[u8], operand: &[u8]) -> Result<()> {
        self.merge_with(key, operand, &WriteOptions::default())
    }

    /// Merges `operand` into the value of `key` with the keyspace's [merge
    /// operator](crate::MergeOperator), without reading the current value.
    ///
    /// The operand is stored and applied later. If the operator rejects it, reads of the key return
    /// [`Error::Merge`](crate::Error::Merge).
    ///
    /// # Errors
    /// [`Error::InvalidOption`](crate::Error::InvalidOption) if the keyspace has no merge operator.
    /// Otherwise the same as [`Keyspace::put_with`]. Merges are not idempotent: retrying a `Sync`
    /// merge that failed on a full disk may apply the operand twice.
    ///
    /// # Cost
    /// Same as a put. A read of the key combines all operands written since its last put, until a
    /// flush or compaction collapses them.
    #[inline]
    pub fn merge_with(&self, key: &[u8], operand: &[u8], options: &WriteOptions) -> Result<()> {
        let (db, durability) = (&self.handle.inner, self.durability(options));
        db.timed(TimedOperation::Write, || {
            db.write_one(Kind::Merge, self.id, key, operand, durability)
        })
    }

    /// Atomically deletes all keys in `range`, using the database's default durability mode. See
    /// [`Keyspace::delete_range_with`].
    pub fn delete_range(&self, range: impl KeyRange) -> Result<()> {
        self.delete_range_with(range, &WriteOptions::default())
    }

    /// Atomically deletes all keys in `range`. An empty range deletes nothing.
    ///
    /// # Errors
    /// [`Error::InvalidOption`](crate::Error::InvalidOption) if the start of the range is greater
    /// than its end. Otherwise the same as [`Keyspace::put_with`].
    ///
    /// # Cost
    /// Writes one range tombstone, regardless of how many keys the range contains. The next
    /// compaction drops tables that lie entirely within the range, and a scan skips the remaining
    /// deleted keys with one seek.
    ///
    /// The tombstone stays in memory (about 100 bytes plus its bounds) until the tables that it
    /// overlaps have been rewritten. Until then, each point read checks it first.
    ///
    /// # Examples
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
        let db = &self.handle.inner;
        match range_delete_bounds(&range)? {
            Some((start, end)) => {
                let durability = self.durability(options);
                db.timed(TimedOperation::Write, || {
                    db.write_range_delete(self.id, &start, &end, durability)
                })
            }
            None => db.check_modifiable(),
        }
    }

    /// Returns the keyspace's current options.
    ///
    /// # Errors
    /// [`Error::KeyspaceDropped`](crate::Error::KeyspaceDropped) if the keyspace has been dropped.
    pub fn options(&self) -> Result<KeyspaceOptions> {
        self.handle.inner.keyspace_options(self.id)
    }

    /// Replaces the keyspace's options. Every option except
    /// [`merge_operator`](KeyspaceOptions::merge_operator) can be changed while the keyspace is in
    /// use. The change is atomic, and durable on return.
    ///
    /// - The block size, compression, filter and prefix length apply to new tables. Existing tables
    ///   keep their settings until a compaction rewrites them.
    /// - Table and level sizes apply to future compactions, and can trigger a lot of compaction
    ///   work.
    /// - A new [TTL](KeyspaceOptions::ttl) also applies to existing entries. A longer TTL does not
    ///   restore expired entries. With a shorter TTL, existing entries expire at most that long
    ///   after the change. If the keyspace had no TTL, existing entries count as written now.
    ///
    /// This call replaces all options, so two threads that each read, modify and set them can
    /// overwrite each other's changes.
    ///
    /// # Errors
    /// [`Error::InvalidOption`](crate::Error::InvalidOption) if an option is invalid or the merge
    /// operator differs. The options are then unchanged. Otherwise the same as
    /// [`Keyspace::put_with`].
    ///
    /// # Cost
    /// One manifest write, during which writes are blocked. Adding a TTL also forces a flush if the
    /// [change log](crate::Options::change_log_bytes) is enabled.
    ///
    /// # Examples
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
        self.handle.inner.set_keyspace_options(self.id, options)
    }

    /// Replaces the keyspace's guard keys. The change is durable on return.
    ///
    /// A guard key forces a table boundary: flushes and compactions start a new table at each one.
    /// The range between two guard keys therefore consists of whole tables, and can be deleted,
    /// exported or moved without touching the tables of neighbouring ranges. Existing tables can
    /// span a new guard key until they are rewritten, which [`Keyspace::compact_range`] forces.
    ///
    /// # Errors
    /// - [`Error::KeyTooLarge`](crate::Error::KeyTooLarge) if a guard key is not a valid key.
    /// - [`Error::InvalidOption`](crate::Error::InvalidOption) if there are more than 65,536 guard
    ///   keys or they total more than 4 MiB.
    ///
    /// In both cases the guard keys are unchanged. Other errors are the same as for
    /// [`Keyspace::put_with`].
    ///
    /// # Cost
    /// One manifest write that contains all the keys. Each range needs at least one table in every
    /// level where it has data, so keep ranges much larger than [`KeyspaceOptions::table_bytes`]
    /// times the level fanout.
    ///
    /// # Examples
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
        let guard_keys = GuardKeys::new(keys.iter().map(AsRef::as_ref))?;
        self.handle.inner.set_guard_keys(self.id, guard_keys)
    }

    /// Returns the guard keys in ascending order. See [`Keyspace::set_guard_keys`].
    pub fn guard_keys(&self) -> Vec<Vec<u8>> {
        let read_state = self.handle.inner.current.state();
        read_state
            .version(self.id)
            .map_or_else(Vec::new, |version| version.guard_keys().keys().to_vec())
    }

    /// Exports `range` to SST files in `directory`, for use with [`ingest`](Keyspace::ingest).
    /// Returns the files in key order.
    ///
    /// The files contain the current state of the range, or its state at the snapshot in `options`.
    /// They are named `000001.sst`, `000002.sst` and so on, and are durable on return. A range
    /// without entries produces no files. `directory` is created if necessary.
    ///
    /// # Errors
    /// - [`Error::InvalidOption`](crate::Error::InvalidOption) if an output file already exists.
    /// - [`Error::NoSpace`](crate::Error::NoSpace) or [`Error::Io`](crate::Error::Io) if a file
    ///   cannot be written.
    /// - The errors of [`Keyspace::cursor`] and of reading from a cursor.
    ///
    /// On error, the files that this call created are removed.
    ///
    /// # Cost
    /// The calling thread scans the range, then compresses and writes the files. Reads and writes
    /// continue meanwhile. The export does not write to the WAL or the memtables, and does not fill
    /// the block cache. The tables that it reads are not deleted until it finishes.
    ///
    /// # Examples
    ///
    /// ```
    /// use treering_lsm::{Db, IngestOptions, ReadOptions};
    /// # let directory = tempfile::tempdir()?;
    /// # let path = |name: &str| directory.path().join(name);
    /// let source = Db::open(path("source"), Default::default())?;
    /// let target = Db::open(path("target"), Default::default())?;
    /// source.put(b"oak", b"600 years")?;
    /// source.put(b"yew", b"2000 years")?;
    /// let options = ReadOptions::default();
    /// let files = source.default_keyspace().export("p".., path("files"), &options)?;
    /// let paths: Vec<_> = files.iter().map(|file| &file.path).collect();
    /// target.default_keyspace().ingest(&paths, &IngestOptions::default())?;
    /// assert!(target.get(b"yew")?.is_some() && target.get(b"oak")?.is_none());
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn export(
        &self,
        range: impl KeyRange,
        directory: impl AsRef<Path>,
        options: &ReadOptions,
    ) -> Result<Vec<SstFile>> {
        let db = &self.handle.inner;
        let directory = db.absolute_path(directory.as_ref())?;
        let options = options.clone().with_narrowed_bounds(half_open_bounds(&range));
        db.export(self.id, &directory, &options)
    }

    /// Atomically adds SST files to the keyspace, as if all their entries had been written in one
    /// batch. Returns the sequence number of that commit.
    ///
    /// Ingested entries replace existing values of the same keys. Other keys are unaffected.
    ///
    /// The files must come from [`SstFileWriter`](crate::SstFileWriter) or from
    /// [`Keyspace::export`] on any database, and their key ranges must not overlap each other. They
    /// are hard-linked if the file system allows it and copied otherwise. The caller may delete
    /// them afterwards, but must not modify them (see [`IngestOptions::copy`]).
    ///
    /// Do not ingest table files from a database directory. Most are rejected, and one that is
    /// accepted can bring back keys that a range delete had removed.
    ///
    /// # Errors
    /// - [`Error::InvalidOption`](crate::Error::InvalidOption) if the files overlap or were not
    ///   created for ingestion.
    /// - [`Error::Corruption`](crate::Error::Corruption) if a file is corrupt.
    /// - [`Error::Io`](crate::Error::Io) if a file cannot be read.
    ///
    /// In these cases the keyspace is unchanged. Other errors are the same as for
    /// [`Keyspace::put_with`].
    ///
    /// # Durability
    /// On return, the ingest is durable, as is every earlier commit that did not use
    /// [`Durability::None`].
    ///
    /// # Cost
    /// Each file is read once if [`IngestOptions::verify`] is set. Apart from linking or copying
    /// the files, the ingest writes one manifest record and triggers a flush of the active
    /// memtables. A file needs no compaction if no existing data overlaps its key range. Like other
    /// writes, the ingest may wait while compactions catch up with overwritten data.
    ///
    /// Reads continue meanwhile. Writes are blocked for a few milliseconds at the end, or for a
    /// flush if concurrent writes overlap the files' key ranges.
    pub fn ingest(&self, files: &[impl AsRef<Path>], options: &IngestOptions) -> Result<u64> {
        let db = &self.handle.inner;
        let files = files.iter().map(|file| db.absolute_path(file.as_ref()));
        db.ingest(self.id, &files.collect::<Result<Vec<_>>>()?, options)
    }

    /// Flushes the memtables to tables and waits for the flush to finish. All keyspaces are flushed
    /// together, so this is equivalent to [`Db::flush`](crate::Db::flush).
    ///
    /// # Errors
    /// Returns the error of a failed flush, which the database keeps retrying in the background.
    /// Also fails if the database does not accept writes, as for [`Keyspace::put_with`].
    pub fn flush(&self) -> Result<()> {
        self.handle.inner.flush_all()
    }

    /// Makes background compactions free the space of all range deletes so far, and returns at
    /// once.
    ///
    /// Otherwise a table that is only partly deleted keeps its size until new writes cause its
    /// compaction. A range delete takes effect on tables once it is flushed and older than every
    /// snapshot. The request lasts until the database is closed.
    ///
    /// # Errors
    /// Fails if the database does not accept writes, as for [`Keyspace::put_with`].
    ///
    /// # Cost
    /// Each table that overlaps a deleted range is rewritten once, after more urgent compactions.
    pub fn reclaim_deleted_ranges(&self) -> Result<()> {
        self.handle.inner.reclaim_deleted_ranges(self.id)
    }

    /// Compacts all tables that overlap the inclusive key range `(smallest, largest)` into the last
    /// level, and waits for completion. `None` compacts the whole keyspace.
    ///
    /// This reclaims the space of overwritten and deleted entries that no snapshot needs. Automatic
    /// compaction normally makes the call unnecessary. With `None`, it also rewrites the blob files
    /// from before a raise to [`FormatVersion::V4`](crate::FormatVersion::V4), which lack parity.
    ///
    /// # Errors
    /// Fails if the flush fails, an input table cannot be read, or the output cannot be written.
    /// The keyspace's contents are then unchanged.
    ///
    /// # Cost
    /// Flushes the memtables, then compacts on the calling thread. Reads and writes continue
    /// meanwhile, but automatic compactions do not, so sustained writes are throttled. If disk
    /// space is short, the work is divided into steps that fit.
    pub fn compact_range(&self, range: Option<(&[u8], &[u8])>) -> Result<()> {
        self.handle.inner.compact_range(self.id, range)
    }
}

impl fmt::Debug for Keyspace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Keyspace({})", self.id.0)
    }
}

#[cold]
pub(super) fn wrong_database_error(kind: &'static str) -> Error {
    let detail = format!(
        "the keyspace belongs to another database or to an earlier open of this one; create a new \
         {kind} with keyspace handles from this database"
    );
    Error::invalid_option(kind, detail)
}
