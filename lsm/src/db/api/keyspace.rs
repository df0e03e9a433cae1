//! A keyspace: a named, separately sorted map inside a database, with options of its own.

use crate::base::error::Result;
use crate::base::guard_keys::GuardKeys;
use crate::base::key::{KeyspaceId, Kind};
use crate::base::key_range::{KeyRange, bounds_of, range_to_delete};
use crate::base::options::{Durability, KeyspaceOptions};
use crate::db::bulk::{IngestOptions, SortedFile};
use crate::db::observability::Timed;
use crate::db::open::Handle;
use crate::db::read::{Estimate, ReadOptions};
use crate::db::stats::LevelShape;
use crate::db::write::WriteOptions;
use std::fmt;
use std::path::Path;
use std::sync::Arc;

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
        engine.export(self.id, &directory, &options.clone().within(bounds_of(&range)))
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
