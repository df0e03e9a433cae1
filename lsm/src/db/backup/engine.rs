//! [`BackupEngine`], the public interface to a backup directory.

use crate::base::error::{Error, Result};
use crate::base::options::IoBackend;
use crate::db::api::Db;
use crate::db::backup::catalog::{BackupFile, Catalog};
use crate::db::backup::info::{BackupInfo, UnreadableBackup};
use crate::db::backup::store::{SourceFile, Store};
use crate::db::backup::unflushed;
use crate::db::bulk::PinnedFile;
use crate::db::state::{DbInner, Environment};
use crate::file::database_copy::DatabaseCopy;
use crate::io::{Lock, absolute};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io::ErrorKind;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

/// How often a backup catches up a secondary. Each further attempt copies only the new files.
const CATCH_UPS_MAX: usize = 16;

/// A directory of incremental backups, on any file system.
///
/// Each backup restores a complete database, but a file that several backups have in common is
/// copied and stored once. Files are matched by a hash of their contents, so one directory can hold
/// backups of several databases, or of a database before and after a restore.
///
/// The directory is locked only during a call. [`create`](Self::create) and the calls that delete
/// need it to themselves, while [`verify`](Self::verify) and [`restore`](Self::restore) can share
/// it. A call that cannot get the lock returns [`Error::Locked`].
///
/// # Examples
///
/// ```
/// use treering_lsm::{BackupEngine, Db};
/// # let directory = tempfile::tempdir()?;
/// # let path = |name: &str| directory.path().join(name);
/// let db = Db::open(path("db"), Default::default())?;
/// let mut backups = BackupEngine::open(path("backups"))?;
/// db.put(b"oak", b"600 years")?;
/// let first = backups.create(&db)?;
/// db.delete(b"oak")?;
/// backups.create(&db)?;
/// assert_eq!(backups.list()?.len(), 2);
///
/// backups.restore(first.id, path("restored"))?;
/// assert!(Db::open(path("restored"), Default::default())?.contains_key(b"oak")?);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct BackupEngine {
    store: Store,
    /// The open database that was last backed up. It never reuses a file name while it is open.
    source: Weak<DbInner>,
    /// The files of the last backup of `source` by name, which need not be hashed again.
    known_files: BTreeMap<String, BackupFile>,
    /// Set when a copy fails its check, so that the next backup does not trust `known_files`.
    found_bad_copy: AtomicBool,
}

impl BackupEngine {
    /// Opens the backup directory `directory`. It may be empty or missing, and is created by the
    /// first backup. Listing, verifying and restoring do not write to it.
    ///
    /// # Errors
    /// - [`Error::InvalidOption`] if the path holds something other than backups.
    /// - [`Error::Io`] if the directory cannot be listed.
    pub fn open(directory: impl AsRef<Path>) -> Result<BackupEngine> {
        // Sequential copies gain nothing from io_uring, which the process may not be allowed to
        // call.
        BackupEngine::open_in(&Environment::system(IoBackend::Posix)?, directory)
    }

    /// Like [`BackupEngine::open`], but keeps the backups on the disk of `environment`, and
    /// restores them to that disk.
    ///
    /// # Errors
    /// Same as [`BackupEngine::open`].
    pub fn open_in(environment: &Environment, directory: impl AsRef<Path>) -> Result<BackupEngine> {
        let disk = Arc::clone(&environment.disk);
        let store = Store { directory: absolute(&*disk, directory.as_ref())?, disk };
        store.ids()?;
        let (known_files, found_bad_copy) = Default::default();
        Ok(BackupEngine { store, source: Weak::new(), known_files, found_bad_copy })
    }

    /// Creates a backup of `db`, with the same contents as a [checkpoint](Db::checkpoint): all
    /// keyspaces with their options, and every write acknowledged before the call. It excludes the
    /// change log and the high-water mark. The backup is durable on return.
    ///
    /// If `db` is read-only, poisoned or out of disk space, nothing is written to its disk. Its
    /// memtables are written to the backup directory instead, as they are if the flush fails. The
    /// backup of a poisoned database has what reads see, which can include writes that failed.
    ///
    /// A [secondary](Db::open_secondary) with more files than it can keep open may lose some to its
    /// primary. This call then [catches it up](Db::catch_up), and backs up the newer state.
    ///
    /// # Errors
    /// - [`Error::Corruption`] if a database file that has to be copied, or its copy, is corrupt.
    /// - [`Error::NoSpace`] or [`Error::Io`] if a file cannot be read or written.
    /// - [`Error::Locked`] if the backup directory is in use.
    /// - [`Error::Closed`], or the errors of [`BackupEngine::open`].
    ///
    /// After an error or a crash, the new backup is either complete or absent, and earlier backups
    /// are intact.
    ///
    /// # Cost
    /// One flush. Each file that the directory lacks is copied and verified. The other files and
    /// their copies are read to compare their hashes, and a corrupt copy is replaced. That check is
    /// skipped for files that this `BackupEngine` has seen since `db` was opened, until
    /// [`verify`](Self::verify) or [`restore`](Self::restore) finds a corrupt copy. Reads and
    /// writes continue meanwhile, but the database keeps the files that compactions replace until
    /// the backup ends.
    pub fn create(&mut self, db: &Db) -> Result<BackupInfo> {
        let handle = &db.default_keyspace().handle;
        handle.inner.health.check_open()?;
        let _lock = self.store.lock()?;
        let mut result = self.add_backup(&handle.inner);
        let directory = Some(handle.inner.directory.as_path());
        let is_missing_source = |error: &Error| {
            is_missing_file(error)
                && matches!(error, Error::Io { path, .. } if path.parent() == directory)
        };
        for _ in 0..CATCH_UPS_MAX {
            if handle.secondary.is_some() && result.as_ref().is_err_and(is_missing_source) {
                result = db.catch_up().and_then(|()| self.add_backup(&handle.inner));
            }
        }
        // Remove what this attempt or an interrupted one left behind. A failure only wastes space
        // until the next attempt, and the calls that delete backups report it.
        let _best_effort = self.store.remove_unused_files();
        result
    }

    fn add_backup(&mut self, db: &Arc<DbInner>) -> Result<BackupInfo> {
        let found_bad_copy = std::mem::take(self.found_bad_copy.get_mut());
        if found_bad_copy || !Weak::ptr_eq(&self.source, &Arc::downgrade(db)) {
            self.source = Arc::downgrade(db);
            self.known_files.clear();
        }
        let id = self.store.ids()?.last().map_or(1, |id| id + 1);
        let created_ms = db.environment.clock.wall().as_millis() as u64;
        // Flushed tables can be shared with later backups. A flush error is safe to drop: the
        // database reports it in its health, and the memtables still hold the data.
        let (checkpoint, memtable_files) =
            match db.check_writable().and_then(|()| db.capture_checkpoint()) {
                Ok(checkpoint) => (checkpoint, Vec::new()),
                Err(_) => unflushed::capture(db, &self.store)?,
            };
        let stored_names = self.store.original_names()?;
        let mut files = Vec::with_capacity(checkpoint.files.len());
        let mut missing_file = None;
        for data_file in &checkpoint.files {
            match self.add_file(db, data_file, &stored_names) {
                Ok(file) => files.push(file),
                // The next attempt of a secondary needs most of the other files.
                Err(error) if is_missing_file(&error) => missing_file = Some(error),
                Err(error) => return Err(error),
            }
        }
        // The database may use the names of the memtable files for other contents.
        self.known_files = files.iter().map(|file| (file.name.clone(), file.clone())).collect();
        missing_file.map_or(Ok(()), Err)?;
        files.extend(memtable_files);
        let catalog = Catalog {
            sequence: checkpoint.sequence,
            created_ms,
            manifest_number: checkpoint.manifest_number,
            manifest_edit: checkpoint.manifest_edit,
            files,
        };
        self.store.add_catalog(id, &catalog)?;
        Ok(BackupInfo::new(id, &catalog))
    }

    /// Copies a file of `db`, unless the directory has an intact copy.
    fn add_file(
        &self,
        db: &DbInner,
        data_file: &PinnedFile,
        stored_names: &BTreeSet<String>,
    ) -> Result<BackupFile> {
        let name = &data_file.name();
        let source = SourceFile {
            // A secondary keeps the files that its primary has deleted open here.
            disk: &db.jobs.disk,
            directory: &db.directory,
            name,
            check_open: &|| db.jobs.check_open(),
        };
        let reusable = match self.known_files.get(name) {
            Some(file) => self.store.contains(file).then(|| file.clone()),
            None if stored_names.contains(name) => {
                let file = source.identify()?;
                // A copy that cannot be read is replaced, like a corrupt one.
                self.store.read_file(&file, None).is_ok().then_some(file)
            }
            None => None,
        };
        // Without the check, a corrupt backup could displace the last good one unnoticed.
        let verify = |copy: &Path| data_file.verify_copy(&self.store.disk, copy);
        reusable.map_or_else(|| self.store.add_file(&source, verify), Ok)
    }

    /// Returns the complete backups, oldest first. Takes no lock.
    ///
    /// A backup whose description cannot be read is left out, even if it is the newest.
    /// [`list_unreadable`](Self::list_unreadable) returns those.
    ///
    /// # Errors
    /// - [`Error::Io`] if that is the reason why no backup can be read.
    /// - The errors of [`BackupEngine::open`].
    pub fn list(&self) -> Result<Vec<BackupInfo>> {
        let (readable, unreadable) = self.read_descriptions()?;
        // An empty list would hide a cause such as missing permissions.
        match unreadable.into_iter().find(|backup| matches!(backup.error, Error::Io { .. })) {
            Some(backup) if readable.is_empty() => Err(backup.error),
            _ => Ok(readable),
        }
    }

    /// Returns the backups whose description is corrupt, cannot be read or is from a newer release,
    /// oldest first. Takes no lock. Only [`verify`](Self::verify) finds corrupt data files.
    ///
    /// Such a backup may need any data file, so none is removed until the backup is deleted.
    ///
    /// # Errors
    /// Same as [`BackupEngine::open`].
    pub fn list_unreadable(&self) -> Result<Vec<UnreadableBackup>> {
        Ok(self.read_descriptions()?.1)
    }

    fn read_descriptions(&self) -> Result<(Vec<BackupInfo>, Vec<UnreadableBackup>)> {
        let (mut readable, mut unreadable) = (Vec::new(), Vec::new());
        for id in self.store.ids()? {
            match self.store.read_catalog(id) {
                Ok(catalog) => readable.extend(catalog.map(|it| BackupInfo::new(id, &it))),
                Err(error) => unreadable.push(UnreadableBackup { id, error }),
            }
        }
        Ok((readable, unreadable))
    }

    /// Reads every file of backup `id`, and checks that it still has the contents that were copied.
    ///
    /// # Errors
    /// - [`Error::Corruption`] for the first file that is missing or has changed.
    /// - [`Error::InvalidOption`] if there is no such backup.
    /// - [`Error::NewerFormat`], [`Error::Locked`] or [`Error::Io`].
    pub fn verify(&self, id: u64) -> Result<()> {
        let (catalog, _lock) = self.read_backup(id)?;
        catalog.files.iter().try_for_each(|file| self.read_copy(file, None))
    }

    /// Copies backup `id` to `directory`, and verifies each file on the way. The result is an
    /// independent database, which is durable on return. `directory` must be missing or empty, or
    /// hold an unfinished restore or checkpoint, which is replaced.
    ///
    /// The restored database reuses the sequence numbers that followed the backup, so consumers of
    /// its [change feed](Db::changes) must start again from a new copy of the data.
    ///
    /// # Errors
    /// - [`Error::InvalidOption`] if `directory` holds anything else, or is being written to.
    /// - [`Error::NoSpace`] or [`Error::Io`] if a file cannot be written.
    /// - The errors of [`BackupEngine::verify`].
    ///
    /// On error, the files created so far are removed. After a crash, restore again into the same
    /// directory. Until then, [`Db::open`] and `treering-tool repair` reject it.
    pub fn restore(&self, id: u64, directory: impl AsRef<Path>) -> Result<()> {
        let disk = &self.store.disk;
        let directory = absolute(&**disk, directory.as_ref())?;
        let (catalog, _lock) = self.read_backup(id)?;
        DatabaseCopy { disk, directory: &directory, purpose: "restore" }.create(|| {
            for file in &catalog.files {
                self.read_copy(file, Some(&directory.join(&file.name)))?;
            }
            Ok((catalog.manifest_number, catalog.manifest_edit))
        })
    }

    /// Deletes backup `id`, even if it is corrupt, and the files that no other backup needs. The
    /// files are kept as long as another backup is [unreadable](Self::list_unreadable).
    ///
    /// # Errors
    /// - [`Error::InvalidOption`] if there is no such backup.
    /// - [`Error::Locked`] or [`Error::Io`].
    pub fn delete(&self, id: u64) -> Result<()> {
        self.check_exists(id)?;
        let _lock = self.store.lock()?;
        self.store.remove_catalog(id)?;
        self.store.remove_unused_files()
    }

    /// Deletes all backups except the newest `keep`, and returns the ids of the deleted ones.
    ///
    /// [Unreadable](Self::list_unreadable) backups do not count toward `keep`. Like any other, one
    /// is deleted once there are `keep` newer readable backups.
    ///
    /// # Errors
    /// Same as [`BackupEngine::delete`]. Some of the backups may have been deleted.
    pub fn delete_old(&self, keep: usize) -> Result<Vec<u64>> {
        if self.store.ids()?.is_empty() {
            return Ok(Vec::new());
        }
        let _lock = self.store.lock()?;
        let mut ids = self.store.ids()?;
        if keep > 0 {
            let readable = self.list()?;
            let oldest_kept = readable.iter().nth_back(keep - 1).map_or(0, |backup| backup.id);
            ids.retain(|id| *id < oldest_kept);
        }
        ids.iter().try_for_each(|id| self.store.remove_catalog(*id))?;
        self.store.remove_unused_files()?;
        Ok(ids)
    }

    /// Like [`Store::read_file`], but also makes the next backup check its copies after a failure.
    fn read_copy(&self, file: &BackupFile, target: Option<&Path>) -> Result<()> {
        let result = self.store.read_file(file, target);
        result.inspect_err(|_| self.found_bad_copy.store(true, Ordering::Relaxed))
    }

    /// Returns the catalog of backup `id`, and a lock that keeps its files from being deleted.
    fn read_backup(&self, id: u64) -> Result<(Catalog, Box<dyn Lock>)> {
        self.check_exists(id)?;
        let lock = self.store.lock_shared()?;
        let deleted = || Error::invalid_option("id", format!("backup {id} has just been deleted"));
        Ok((self.store.read_catalog(id)?.ok_or_else(deleted)?, lock))
    }

    fn check_exists(&self, id: u64) -> Result<()> {
        let ids = self.store.ids()?;
        let hint = match ids.first().zip(ids.last()) {
            _ if ids.contains(&id) => return Ok(()),
            Some((oldest, newest)) => format!("its oldest is {oldest} and its newest is {newest}"),
            None => "it has no backups at all, so check the path".to_owned(),
        };
        let detail = format!("{} has no backup {id}; {hint}", self.store.directory.display());
        Err(Error::invalid_option("id", detail))
    }
}

fn is_missing_file(error: &Error) -> bool {
    matches!(error, Error::Io { source, .. } if source.kind() == ErrorKind::NotFound)
}

impl fmt::Debug for BackupEngine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "BackupEngine({})", self.store.directory.display())
    }
}

#[cfg(feature = "sim")]
impl BackupEngine {
    /// Decodes the catalog of backup `id` and encodes the result, for the fuzz targets.
    #[doc(hidden)]
    pub fn reencode_catalog(bytes: &[u8], id: u64) -> Option<Vec<u8>> {
        Some(Catalog::decode(bytes, id, Path::new("")).ok()?.encode(id))
    }
}
