//! [`Db`], the handle to an open database: opening and closing, batch writes, and operations that
//! span all keyspaces.

use crate::base::error::{Error, Result};
use crate::base::format_version::FormatVersion;
use crate::base::key::KeyspaceId;
use crate::base::options::Options;
use crate::db::api::keyspace::Keyspace;
use crate::db::api::write_batch::WriteBatch;
use crate::db::change_feed::ChangeFeed;
use crate::db::observability::TimedOperation;
use crate::db::open::{self, AccessMode, DbHandle};
use crate::db::snapshot::Snapshot;
use crate::db::state::{DbInner, Environment};
use crate::db::write::WriteOptions;
use std::fmt;
use std::path::Path;
use std::sync::Arc;

/// An open database: one or more [`Keyspace`]s, each a persistent ordered map from byte strings to
/// byte strings. The keyspaces share one write-ahead log (WAL), so a batch, snapshot or transaction
/// can span several of them.
///
/// A `Db` is cheap to clone and safe to use from many threads without external synchronization. The
/// database stays open until [`Db::close`] is called or its last handle is dropped. Keyspaces,
/// transactions and change feeds count as handles.
///
/// # Examples
///
/// ```
/// use treering_lsm::{Db, Options};
/// # let directory = tempfile::tempdir()?;
/// # let path = directory.path();
/// let db = Db::open(path, Options::default())?;
/// db.put(b"tree", b"oak")?;
/// assert_eq!(db.get(b"tree")?.as_deref(), Some(&b"oak"[..]));
/// db.delete(b"tree")?;
/// assert!(db.get(b"tree")?.is_none());
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone)]
pub struct Db {
    pub(super) default: Keyspace,
}

impl Db {
    /// Opens the database in the directory `path` for reading and writing. If there is none and
    /// [`Options::create_if_missing`] is set (the default), creates it.
    ///
    /// Opening replays the WAL and flushes its contents to tables. Existing tables are opened
    /// lazily. If the disk is too full for the flush, the open still succeeds: the database serves
    /// reads, rejects writes with [`Error::NoSpace`], and completes its recovery when space is
    /// available.
    ///
    /// A new database needs a directory that is missing or empty, apart from `lost+found` and names
    /// that start with a dot. `path` is resolved once, so a later `chdir` or a changed symbolic
    /// link has no effect. The directory must not be renamed while the database is open.
    ///
    /// Handles do not survive `fork`. In the child, every fallible call returns [`Error::Forked`],
    /// the other calls return empty results, and dropping a handle changes no file.
    ///
    /// # Errors
    /// - [`Error::InvalidOption`] if an option is out of range.
    /// - [`Error::Locked`] if the database is already open, in this or another process.
    /// - [`Error::NotADatabase`] if the directory contains other files instead of a database, or
    ///   an unfinished restore or checkpoint.
    /// - [`Error::NewerFormat`] if the database was written in a newer file format.
    /// - [`Error::Corruption`], with the file and offset, if recovery finds corrupt data.
    /// - [`Error::NoSpace`] or [`Error::Io`] if a file operation fails.
    ///
    /// A failed open does not change the database's contents. It may delete files orphaned by an
    /// earlier crash.
    pub fn open(path: impl AsRef<Path>, options: Options) -> Result<Db> {
        let environment = Environment::system(options.io)?;
        Db::open_in(environment, path, options)
    }

    /// Like [`Db::open`], but uses the given [`Environment`]. Use it to register an event listener,
    /// or to test with a simulated disk, a manual clock or manually driven background work.
    ///
    /// # Errors
    /// Same as [`Db::open`].
    pub fn open_in(
        environment: Environment,
        path: impl AsRef<Path>,
        options: Options,
    ) -> Result<Db> {
        open::open(environment, path.as_ref(), options, AccessMode::ReadWrite).map(Db::from_handle)
    }

    pub(super) fn from_handle(handle: DbHandle) -> Db {
        Db { default: Keyspace { handle: Arc::new(handle), id: KeyspaceId(0) } }
    }

    /// Opens an existing database for reading only.
    ///
    /// No file is created or modified, so the directory need not be writable. Any number of
    /// read-only opens can coexist, but not with an open for writing. To read a database while it
    /// is being written, use [`Db::open_secondary`].
    ///
    /// The WAL is replayed into memory. Every operation that would modify the database, including a
    /// flush, compaction or checkpoint, returns [`Error::ReadOnly`]. [`Keyspace::export`] is
    /// allowed. Expired entries are hidden but not deleted, and the only background thread is that
    /// of the event listener, if any.
    ///
    /// # Errors
    /// Same as [`Db::open`], and in particular:
    /// - [`Error::NotADatabase`] if `path` contains no database.
    /// - [`Error::Locked`] if the database is open for writing.
    /// - [`Error::InvalidOption`] if the contents of the WAL do not fit in
    ///   [`Options::memory_limit`].
    ///
    /// # Examples
    ///
    /// ```
    /// use treering_lsm::{Db, Error, Options};
    /// # let directory = tempfile::tempdir()?;
    /// # let path = directory.path();
    /// let db = Db::open(path, Options::default())?;
    /// db.put(b"oak", b"600 years")?;
    /// db.close()?;
    /// let db = Db::open_read_only(path, Options::default())?;
    /// let other = Db::open_read_only(path, Options::default())?;
    /// assert_eq!(db.get(b"oak")?, other.get(b"oak")?);
    /// assert!(matches!(db.put(b"yew", b"2000 years"), Err(Error::ReadOnly)));
    /// assert!(matches!(Db::open(path, Options::default()), Err(Error::Locked { .. })));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn open_read_only(path: impl AsRef<Path>, options: Options) -> Result<Db> {
        let environment = Environment::system(options.io)?;
        Db::open_read_only_in(environment, path, options)
    }

    /// Like [`Db::open_read_only`], but uses the given [`Environment`].
    ///
    /// # Errors
    /// Same as [`Db::open_read_only`].
    pub fn open_read_only_in(
        environment: Environment,
        path: impl AsRef<Path>,
        options: Options,
    ) -> Result<Db> {
        open::open(environment, path.as_ref(), options, AccessMode::ReadOnly).map(Db::from_handle)
    }

    /// Deletes all files of the database in `path`. The directory itself is kept.
    ///
    /// # Errors
    /// - [`Error::Locked`] if the database is open. Nothing is deleted.
    /// - [`Error::NotADatabase`] if `path` contains no database, or also contains a file that does
    ///   not belong to the database. Nothing is deleted.
    /// - [`Error::Io`] if a file operation fails. Some files may have been deleted.
    pub fn destroy(path: impl AsRef<Path>) -> Result<()> {
        open::destroy(path.as_ref())
    }

    pub(super) fn inner(&self) -> &Arc<DbInner> {
        &self.default.handle.inner
    }

    /// Returns the keyspace named "default", which every database has. [`Db::put`], [`Db::get`] and
    /// the other shorthand methods operate on it.
    pub fn default_keyspace(&self) -> &Keyspace {
        &self.default
    }

    /// Applies `batch` atomically. Readers, and recovery after a crash, see either all of its
    /// operations or none, even if they span several keyspaces.
    ///
    /// # Errors
    /// [`Error::InvalidOption`] if the batch was built with keyspaces of another database.
    /// Otherwise the same as [`Keyspace::put_with`]. A batch needs disk space for 3 times its size,
    /// so a large one can get [`Error::NoSpace`] while its parts would fit.
    ///
    /// # Durability
    /// `options` selects the durability mode, as for [`Keyspace::put_with`].
    ///
    /// A batch larger than a memtable ([`Options::write_buffer_bytes`]) is written directly to
    /// tables, and is durable on return in every mode. This does not apply if the batch contains
    /// merges or the change log is enabled ([`Options::change_log_bytes`]).
    ///
    /// # Examples
    ///
    /// ```
    /// use treering_lsm::{Db, WriteBatch, WriteOptions};
    /// # let directory = tempfile::tempdir()?;
    /// # let db = Db::open(directory.path(), Default::default())?;
    /// let names = db.default_keyspace();
    /// let ages = db.create_keyspace("ages", Default::default())?;
    /// let mut batch = WriteBatch::new();
    /// batch.put(names, b"1", b"ann")?;
    /// batch.put(&ages, b"1", b"52")?;
    /// db.write(&batch, &WriteOptions::sync())?;
    /// assert_eq!(ages.get(b"1")?.as_deref(), Some(&b"52"[..]));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn write(&self, batch: &WriteBatch, options: &WriteOptions) -> Result<()> {
        let db = self.inner();
        batch.check_owner(db)?;
        let durability = options.durability.unwrap_or(db.options.durability);
        db.timed(TimedOperation::Write, || {
            db.write_batch(&batch.operations, batch.class(), durability)
        })
    }

    /// Syncs the WAL, so that every write acknowledged before the call survives a power failure.
    /// Unlogged ([`Durability::None`](crate::Durability::None)) writes need [`Db::flush`] instead.
    ///
    /// # Errors
    /// Same as a `Sync` write with [`Keyspace::put_with`].
    ///
    /// # Cost
    /// One disk write, which concurrent `Sync` writers share, or none if the WAL is already synced.
    pub fn sync_wal(&self) -> Result<()> {
        let db = self.inner();
        db.check_loggable()?;
        db.timed(TimedOperation::SyncWait, || db.wal.sync(db.wal.appended_lsn()))
            .map_err(|error| db.record_failure(error))
    }

    /// Creates a checkpoint in `directory`: a consistent copy of the database that can be opened
    /// and modified independently. Returns the sequence number of the last commit before the call.
    ///
    /// The checkpoint contains every write acknowledged before the call, including unlogged
    /// ([`Durability::None`](crate::Durability::None)) writes. It may also contain a prefix of the
    /// writes committed during the call. It is durable on return.
    ///
    /// `directory` must be missing, empty or an unfinished checkpoint or restore, and on the same
    /// file system as the database. Tables and blob files are hard-linked, so a file's space is
    /// freed only when neither database uses it. For a copy on another disk, use a
    /// [`BackupEngine`](crate::BackupEngine).
    ///
    /// # Errors
    /// - [`Error::InvalidOption`] if `directory` holds anything else, is being written to, or is
    ///   on another file system.
    /// - [`Error::NoSpace`] or [`Error::Io`] if a file cannot be created.
    /// - The errors of [`Db::flush`].
    ///
    /// On error, the files created so far are removed. After a crash, create the checkpoint again
    /// in the same directory. Until then, [`Db::open`] rejects it. On a full disk the flush uses
    /// the reserve; if that fails, use a [`BackupEngine`](crate::BackupEngine).
    ///
    /// # Cost
    /// One flush, one hard link per table, and a few syncs. Reads and writes continue meanwhile.
    ///
    /// # Examples
    ///
    /// ```
    /// use treering_lsm::Db;
    /// # let directory = tempfile::tempdir()?;
    /// # let (path, copy) = (directory.path().join("db"), directory.path().join("copy"));
    /// let db = Db::open(path, Default::default())?;
    /// db.put(b"oak", b"600 years")?;
    /// db.checkpoint(&copy)?;
    /// db.delete(b"oak")?;
    /// let copy = Db::open(&copy, Default::default())?;
    /// assert!(copy.get(b"oak")?.is_some());
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn checkpoint(&self, directory: impl AsRef<Path>) -> Result<u64> {
        self.inner().checkpoint(&self.inner().absolute_path(directory.as_ref())?)
    }

    /// Returns a feed of the commits after sequence number `after`, for change data capture.
    ///
    /// The feed returns whole commits, in order and exactly once. If `after` falls inside a batch,
    /// the feed starts with that entire batch. The change log must be enabled with
    /// [`Options::change_log_bytes`]. It persists across reopens. To resume a feed from its
    /// [`position`](ChangeFeed::position), use [`Db::changes_from`] instead.
    ///
    /// The feed does not report TTL expiry, changes by a compaction filter, or dropped keyspaces.
    /// For an ingest it reports only the key range of each file.
    ///
    /// # Maintaining a copy
    /// Take a [`snapshot`](Db::snapshot), copy its contents, and start the feed at its
    /// [`sequence`](Snapshot::sequence). A [`checkpoint`](Db::checkpoint) also works, but it may
    /// contain commits after the sequence number that it returns. The feed repeats those commits,
    /// which is harmless except for merges.
    ///
    /// # Durability
    /// The feed returns a commit once it is visible to readers, which may be before it is durable,
    /// so a crash can lose a commit that a consumer has already received. That consumer gets
    /// [`Error::ChangesGone`] when it next starts a feed. The sequence numbers of lost commits are
    /// never reused: every open skips some numbers if the database has ever had a change log.
    ///
    /// A database that is restored from a backup does reuse sequence numbers, for different
    /// commits. After a restore, consumers must start again from a new copy of the data.
    ///
    /// # Errors
    /// - [`Error::ChangesGone`] if the commit after `after` is not in the change log, if `after` is
    ///   beyond the last commit, or if a crash lost commit `after`. Gaps are never skipped
    ///   silently.
    /// - [`Error::InvalidOption`] if the change log is disabled or the database is read-only.
    /// - [`Error::Io`] or [`Error::Corruption`] if a change file cannot be read.
    ///
    /// # Examples
    ///
    /// ```
    /// use treering_lsm::{Change, Db, Options};
    /// # let directory = tempfile::tempdir()?;
    /// let mut options = Options::default();
    /// options.change_log_bytes = 64 << 20;
    /// let db = Db::open(directory.path(), options)?;
    /// let start_sequence = db.snapshot().sequence();
    /// db.put(b"oak", b"600 years")?;
    /// let mut feed = db.changes(start_sequence)?;
    /// let commit = feed.next()?.expect("the put was committed");
    /// for change in commit.changes() {
    ///     assert!(matches!(change?, Change::Put { key: b"oak", value: b"600 years", .. }));
    /// }
    /// assert!(feed.next()?.is_none());
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn changes(&self, after: u64) -> Result<ChangeFeed> {
        let db = self.inner();
        db.health.check_open()?;
        if db.health.is_recovery_deferred() {
            // Commits in the WAL reach the change log only when recovery completes.
            db.check_writable()?;
        }
        let change_log = db.change_log.as_ref().ok_or_else(|| {
            let detail =
                "the change log is disabled; set this option above 0 and open the database for \
                 writing";
            Error::invalid_option("change_log_bytes", detail)
        })?;
        ChangeFeed::new(Arc::clone(&self.default.handle), Arc::clone(change_log), after)
    }

    /// Returns a feed that continues at `position`, which [`ChangeFeed::position`] returned
    /// earlier, also before the database was reopened. No commit is skipped or repeated.
    ///
    /// Unlike the argument of [`Db::changes`], `position` is inclusive. Sequence numbers start at
    /// 1, so 0 means the same as 1.
    ///
    /// # Errors
    /// Same as [`Db::changes`]. After a crash that lost a commit that was not in the WAL, even a
    /// consumer that missed nothing can get [`Error::ChangesGone`], because a position does not
    /// show whether its consumer received the lost commit.
    ///
    /// # Examples
    ///
    /// ```
    /// # let directory = tempfile::tempdir()?;
    /// # let mut options = treering_lsm::Options::default();
    /// # options.change_log_bytes = 64 << 20;
    /// # let db = treering_lsm::Db::open(directory.path(), options)?;
    /// let position = db.changes(db.snapshot().sequence())?.position();
    /// db.put(b"oak", b"600 years")?;
    /// assert!(db.changes_from(position)?.next()?.is_some());
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn changes_from(&self, position: u64) -> Result<ChangeFeed> {
        self.changes(position.saturating_sub(1))
    }

    /// Takes a [`Snapshot`] of the current state of all keyspaces. To read from it, set
    /// [`ReadOptions::snapshot`](crate::ReadOptions::snapshot). Dropping the snapshot releases it.
    pub fn snapshot(&self) -> Snapshot {
        self.inner().snapshots.take(&self.inner().current)
    }

    /// Flushes the memtables of all keyspaces to tables and waits for the flush to finish. On
    /// success, every earlier write is durable, regardless of its durability mode.
    ///
    /// # Errors
    /// Same as [`Keyspace::flush`].
    pub fn flush(&self) -> Result<()> {
        self.inner().flush_all()
    }

    /// Compacts each keyspace entirely into its last level and waits for completion.
    ///
    /// # Errors
    /// Same as [`Keyspace::compact_range`]. The call stops at the first keyspace that fails.
    pub fn compact(&self) -> Result<()> {
        self.inner().check_process()?;
        let ids: Vec<KeyspaceId> = self.inner().versions.lock().keyspaces().ids().collect();
        ids.into_iter().try_for_each(|id| match self.inner().compact_range(id, None) {
            // The keyspace was dropped after the list was built.
            Err(Error::KeyspaceDropped { .. }) => Ok(()),
            other => other,
        })
    }

    /// Blocks until no flush or compaction is pending or running.
    ///
    /// While a caller waits, the database also runs the compactions that it normally defers until
    /// there have been no writes for at least 10 seconds. These compact L0 and any level that is
    /// too large relative to the next, given `level_fanout`. Afterwards the database uses little
    /// more space than the latest versions and live snapshots need, and reads touch few tables.
    ///
    /// If disk space is short, only the compactions that free space or that a level needs run.
    ///
    /// # Errors
    /// Returns the most recent background error if the work cannot complete.
    pub fn wait_for_compactions(&self) -> Result<()> {
        self.inner().wait_for_compactions()
    }

    /// Reads every table and blob file and verifies its checksums, its key order, and its metadata
    /// in the manifest. The reads bypass the block cache.
    ///
    /// # Errors
    /// [`Error::Corruption`] for the first corruption found, or [`Error::Io`] if a read fails.
    pub fn verify(&self) -> Result<()> {
        self.inner().check_process()?;
        let read_state = self.inner().current.state_full();
        for version in read_state.versions.iter() {
            for table in version.levels().iter().flat_map(|level| level.tables()) {
                table.verify()?;
            }
            version.verify_blob_files()?;
        }
        Ok(())
    }

    /// Returns the database's [`FormatVersion`].
    ///
    /// A secondary returns the version as of its last catch-up. A database of version 1 or 2 that
    /// is not open for writing reports version 3. The call waits if the manifest is being written.
    pub fn format_version(&self) -> FormatVersion {
        self.inner().format_version()
    }

    /// Durably raises the database's format version to at least `version`. This cannot be undone:
    /// releases that lack `version` can no longer open the database, or its later checkpoints and
    /// backups. Does nothing if the database already has that version or a higher one.
    ///
    /// After a crash during the call, the database has either the old version or the new one.
    ///
    /// # Errors
    /// - [`Error::NoSpace`] if a new manifest does not fit, even in the reserve, or if a full disk
    ///   has deferred the recovery. The version is unchanged, and the call can be repeated.
    /// - [`Error::ReadOnly`] for a read-only database or a secondary, whatever its version.
    /// - [`Error::Poisoned`] or [`Error::Closed`]. If the call itself fails to write, it poisons
    ///   the database, which has either version when it is reopened.
    ///
    /// # Cost
    /// One rewrite of the manifest. No data is converted, and reads and writes continue.
    ///
    /// # Examples
    ///
    /// ```
    /// use treering_lsm::{Db, FormatVersion, Options};
    /// # let directory = tempfile::tempdir()?;
    /// let mut options = Options::default();
    /// options.format_version = Some(FormatVersion::V3);
    /// let db = Db::open(directory.path(), options)?;
    /// assert_eq!(db.format_version(), FormatVersion::V3);
    /// db.raise_format_version(FormatVersion::V4)?;
    /// assert_eq!(db.format_version(), FormatVersion::V4);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn raise_format_version(&self, version: FormatVersion) -> Result<()> {
        self.inner().raise_format_version(version)
    }

    /// Returns the largest value ever passed to [`Db::raise_high_water_mark`], or 0 if there is
    /// none.
    ///
    /// # Errors
    /// [`Error::Io`] if the directory cannot be listed, or [`Error::Closed`].
    pub fn high_water_mark(&self) -> Result<u64> {
        self.inner().high_water_mark()
    }

    /// Durably raises the database's high-water mark to at least `value`, even on a full disk.
    ///
    /// The mark is intended for a counter that must never repeat and that an application must
    /// advance in order to start, such as an incarnation number. It is stored as a file name, so it
    /// needs no data block. Checkpoints do not include it.
    ///
    /// # Errors
    /// - [`Error::InvalidOption`] if `value` exceeds
    ///   [`limits::NUMBER_MAX`](crate::limits::NUMBER_MAX).
    /// - [`Error::NoSpace`] if there is no space even for a directory entry.
    /// - [`Error::Io`], [`Error::ReadOnly`], [`Error::Poisoned`] or [`Error::Closed`].
    ///
    /// # Cost
    /// Each call lists and syncs the database directory.
    pub fn raise_high_water_mark(&self, value: u64) -> Result<()> {
        self.inner().raise_high_water_mark(value)
    }

    /// Runs one unit of background work, such as a flush or a compaction, on the calling thread.
    /// Returns `false` if there was nothing to do.
    ///
    /// Use it to drive a database that was opened with
    /// [`Background::Manual`](crate::Background::Manual).
    ///
    /// # Errors
    /// Returns the job's error if it fails. The next call retries the job.
    pub fn step(&self) -> Result<bool> {
        self.inner().step()
    }

    /// Stops background work, syncs the WAL and closes the database.
    ///
    /// Closing does not flush, so unlogged ([`Durability::None`](crate::Durability::None)) writes
    /// that are still in a memtable are lost. Call [`Db::flush`] first to keep them.
    ///
    /// Afterwards, operations on other handles return [`Error::Closed`], and further calls to
    /// `close` return the same result as the first. Existing cursors and pinned slices remain
    /// readable. Dropping the last handle also closes the database, but discards any error.
    ///
    /// # Errors
    /// Returns the error of the final sync, or [`Error::Poisoned`] if the WAL or the manifest
    /// failed earlier. In both cases the database is closed, and `Sync` writes are safe, but
    /// `Buffered` writes may not survive a power failure. The sync returns [`Error::NoSpace`] if
    /// other programs have filled the disk, and the next open still recovers those writes.
    pub fn close(self) -> Result<()> {
        self.inner().close()
    }
}

impl fmt::Debug for Db {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Db({})", self.inner().directory.display())
    }
}
