//! The files of a backup directory: their names, and the order in which they become durable.

use crate::base::error::{Error, IoContext, Result};
use crate::db::backup::catalog::{BackupFile, Catalog, corrupt_catalog};
use crate::file::copy::{copy_between, read_chunks};
use crate::file::name;
use crate::io::{self, Disk, Lock, OpenMode};
use crate::job::output::remove_files;
use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use xxhash_rust::xxh3::Xxh3;

const MARKER: &str = "TREERING-BACKUPS";
const TEMPORARY: &str = "INCOMPLETE.tmp";
/// The subdirectory in which tables are written under their names in the database.
const STAGING: &str = "STAGING";
/// Size limit for reading a catalog, which is the same as for a manifest.
const CATALOG_BYTES_MAX: u64 = 1 << 30;

/// The size and hash of the bytes that have been read from a file.
#[derive(Default)]
struct Digest {
    bytes: u64,
    hasher: Xxh3,
}

impl Digest {
    fn add(&mut self, chunk: &[u8]) {
        self.bytes += chunk.len() as u64;
        self.hasher.update(chunk);
    }

    fn finish(&self, name: &str) -> BackupFile {
        BackupFile { name: name.to_owned(), bytes: self.bytes, hash: self.hasher.digest128() }
    }
}

/// An immutable file of an open database.
pub(super) struct SourceFile<'a> {
    pub(super) disk: &'a Arc<dyn Disk>,
    pub(super) directory: &'a Path,
    pub(super) name: &'a str,
    /// Fails once the database is closing, after which its files may be deleted.
    pub(super) check_open: &'a dyn Fn() -> Result<()>,
}

impl SourceFile<'_> {
    /// Reads the whole file and returns its identity.
    pub(super) fn identify(&self) -> Result<BackupFile> {
        let mut digest = Digest::default();
        read_chunks(self.disk, &self.directory.join(self.name), |chunk| {
            digest.add(chunk);
            (self.check_open)()
        })?;
        Ok(digest.finish(self.name))
    }
}

/// A backup directory. Methods that modify it require the exclusive lock.
pub(super) struct Store {
    pub(super) disk: Arc<dyn Disk>,
    pub(super) directory: PathBuf,
}

impl Store {
    /// Returns the names in the directory, which are none if it does not exist. Fails if the
    /// directory holds something other than backups.
    fn names(&self) -> Result<Vec<String>> {
        let foreign = |problem: String| {
            let path = self.directory.display();
            let detail = format!(
                "{path} is not a backup directory: {problem}; check the path, or use an empty or \
                 new directory"
            );
            Err(Error::invalid_option("directory", detail))
        };
        let names = match self.disk.list(&self.directory) {
            Ok(names) => names,
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            Err(error) if error.kind() == ErrorKind::NotADirectory => {
                return foreign("the path is a file".to_owned());
            }
            Err(error) => return Err(Error::io("list", &self.directory, error)),
        };
        match names.iter().find(|entry| !name::is_ignored(entry)) {
            Some(entry) if !names.iter().any(|entry| entry == MARKER) => {
                foreign(format!("it contains {entry:?} but no file named {MARKER}"))
            }
            _ => Ok(names),
        }
    }

    /// Returns the ids of the backups in ascending order.
    pub(super) fn ids(&self) -> Result<Vec<u64>> {
        let mut ids: Vec<u64> = self.names()?.iter().filter_map(|name| parse_id(name)).collect();
        ids.sort_unstable();
        Ok(ids)
    }

    /// Returns the database file names of which the directory has a copy, with any contents.
    pub(super) fn original_names(&self) -> Result<BTreeSet<String>> {
        let names = self.names()?;
        Ok(names.iter().filter_map(|name| original_name(name)).map(str::to_owned).collect())
    }

    /// Takes the exclusive lock. Creates the directory and its marker if necessary.
    pub(super) fn lock(&self) -> Result<Box<dyn Lock>> {
        // Check first, because locking creates the marker.
        self.names()?;
        self.disk.create_directory(&self.directory).context("create", &self.directory)?;
        let lock = self.check_lock(self.disk.lock(&self.directory.join(MARKER)))?;
        // The marker must be durable before any other name. This also makes the deletions of an
        // interrupted earlier call durable.
        self.sync()?;
        Ok(lock)
    }

    /// Takes a shared lock, which keeps files from being deleted. Writes nothing.
    pub(super) fn lock_shared(&self) -> Result<Box<dyn Lock>> {
        self.check_lock(self.disk.lock_shared(&self.directory.join(MARKER)))
    }

    fn check_lock(&self, result: std::io::Result<Box<dyn Lock>>) -> Result<Box<dyn Lock>> {
        result.map_err(|error| match error.kind() {
            ErrorKind::WouldBlock => Error::Locked { path: self.directory.clone() },
            _ => Error::io("lock", &self.directory.join(MARKER), error),
        })
    }

    fn sync(&self) -> Result<()> {
        self.disk.sync_directory(&self.directory).context("sync", &self.directory)
    }

    fn catalog_path(&self, id: u64) -> PathBuf {
        self.directory.join(catalog_name(id))
    }

    fn path_of(&self, file: &BackupFile) -> PathBuf {
        self.directory.join(stored_name(file))
    }

    /// Reads the catalog of backup `id`. Returns `None` if there is no such backup.
    pub(super) fn read_catalog(&self, id: u64) -> Result<Option<Catalog>> {
        let path = self.catalog_path(id);
        match io::read_whole(&*self.disk, &path, CATALOG_BYTES_MAX) {
            Ok(bytes) => Catalog::decode(&bytes, id, &path).map(Some),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) if error.kind() == ErrorKind::InvalidData => {
                Err(corrupt_catalog(&path, id, "is too long"))
            }
            Err(error) => Err(Error::io("read", &path, error)),
        }
    }

    /// Durably adds the catalog of backup `id`, which completes the backup.
    pub(super) fn add_catalog(&self, id: u64, catalog: &Catalog) -> Result<()> {
        self.sync()?;
        let path = self.prepare_temporary()?;
        let file = self.disk.open(&path, OpenMode::CREATE).context("create", &path)?;
        io::write_full(&*file, 0, &catalog.encode(id), false).context("write", &path)?;
        file.sync_data().context("sync", &path)?;
        self.rename(&path, &self.catalog_path(id))?;
        self.sync()
    }

    /// Removes the catalog of backup `id`. The removal is durable after `remove_unused_files`.
    pub(super) fn remove_catalog(&self, id: u64) -> Result<()> {
        self.remove(&self.catalog_path(id))
    }

    /// Returns true if the directory has a copy of `file` with the right size. The cause of an
    /// error does not matter, because a copy that cannot be opened is replaced.
    pub(super) fn contains(&self, file: &BackupFile) -> bool {
        let copy = self.disk.open(&self.path_of(file), OpenMode::READ);
        copy.and_then(|copy| copy.size()).is_ok_and(|bytes| bytes == file.bytes)
    }

    /// Copies `source` into the directory and returns its identity. The copy is kept only if
    /// `verify` accepts it.
    pub(super) fn add_file(
        &self,
        source: &SourceFile<'_>,
        verify: impl FnOnce(&Path) -> Result<()>,
    ) -> Result<BackupFile> {
        let (from, to) = (source.directory.join(source.name), self.prepare_temporary()?);
        let mut digest = Digest::default();
        copy_between((source.disk, &from), (&self.disk, &to), |chunk| {
            digest.add(chunk);
            (source.check_open)()
        })?;
        verify(&to)?;
        let file = digest.finish(source.name);
        self.rename(&to, &self.path_of(&file))?;
        Ok(file)
    }

    /// Returns the path of the staging directory, which exists and is empty.
    pub(super) fn prepare_staging(&self) -> Result<PathBuf> {
        let path = self.directory.join(STAGING);
        self.disk.create_directory(&path).context("create", &path)?;
        self.clear_staging()?;
        Ok(path)
    }

    fn clear_staging(&self) -> Result<()> {
        let path = self.directory.join(STAGING);
        let names = self.disk.list(&path).context("list", &path)?;
        let mut names = names.iter().filter(|entry| name::parse(entry).is_some());
        names.try_for_each(|entry| self.remove(&path.join(entry)))
    }

    /// Moves the file `name`, whose contents must be durable, out of the staging directory if
    /// `verify` accepts it. Returns its identity.
    pub(super) fn add_staged_file(
        &self,
        name: &str,
        verify: impl FnOnce(&Path) -> Result<()>,
    ) -> Result<BackupFile> {
        let directory = &self.directory.join(STAGING);
        let source = SourceFile { disk: &self.disk, directory, name, check_open: &|| Ok(()) };
        let (file, path) = (source.identify()?, directory.join(name));
        verify(&path)?;
        self.rename(&path, &self.path_of(&file))?;
        Ok(file)
    }

    /// Reads the copy of `file` and checks its size and hash. If `target` is given, also writes the
    /// contents to that new file, which the caller must remove after an error.
    pub(super) fn read_file(&self, file: &BackupFile, target: Option<&Path>) -> Result<()> {
        let path = self.path_of(file);
        let corrupt = |problem: String| {
            let detail = format!(
                "the backup's copy of {} {problem} (the next backup replaces the copy if the \
                 database still has that file)",
                file.name
            );
            Err(Error::corruption(&path, 0, detail))
        };
        let mut digest = Digest::default();
        let add = |chunk: &[u8]| {
            digest.add(chunk);
            Ok(())
        };
        let result = match target {
            Some(target) => copy_between((&self.disk, &path), (&self.disk, target), add),
            None => read_chunks(&self.disk, &path, add),
        };
        let found = digest.finish(&file.name);
        match result {
            Err(Error::Io { operation: "open", source, .. })
                if source.kind() == ErrorKind::NotFound =>
            {
                corrupt("is missing".to_owned())
            }
            Err(error) => Err(error),
            Ok(()) if found.bytes != file.bytes => {
                corrupt(format!("has {} bytes instead of {}", found.bytes, file.bytes))
            }
            Ok(()) if found.hash != file.hash => corrupt("has the wrong checksum".to_owned()),
            Ok(()) => Ok(()),
        }
    }

    /// Deletes the files that no catalog lists. Deletes no copy if a catalog cannot be read, and
    /// never deletes a file that this module did not create.
    pub(super) fn remove_unused_files(&self) -> Result<()> {
        remove_files(&*self.disk, &[self.directory.join(TEMPORARY)]);
        // Otherwise a crash could bring back a catalog whose files are gone.
        self.sync()?;
        let names = self.names()?;
        if names.iter().any(|name| name == STAGING) {
            self.clear_staging()?;
        }
        let mut unused: BTreeSet<&str> =
            names.iter().map(String::as_str).filter(|name| original_name(name).is_some()).collect();
        for id in names.iter().filter_map(|name| parse_id(name)) {
            // The backup may need any file. `BackupEngine::list_unreadable` reports the error.
            let Ok(catalog) = self.read_catalog(id) else { return Ok(()) };
            for file in catalog.into_iter().flat_map(|catalog| catalog.files) {
                unused.remove(stored_name(&file).as_str());
            }
        }
        unused.into_iter().try_for_each(|name| self.remove(&self.directory.join(name)))
    }

    /// Returns the path of the temporary file, after removing one that a crash left behind.
    fn prepare_temporary(&self) -> Result<PathBuf> {
        let path = self.directory.join(TEMPORARY);
        match self.disk.remove(&path) {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                Err(Error::io("remove", &path, error))
            }
            _ => Ok(path),
        }
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<()> {
        self.disk.rename(from, to).context("rename", to)
    }

    fn remove(&self, path: &Path) -> Result<()> {
        self.disk.remove(path).context("remove", path)
    }
}

fn catalog_name(id: u64) -> String {
    format!("{id:06}.backup")
}

/// Returns the id in the name of a catalog, or `None` for any other name.
fn parse_id(name: &str) -> Option<u64> {
    let id: u64 = name.strip_suffix(".backup")?.parse().ok()?;
    (id < u64::MAX && catalog_name(id) == name).then_some(id)
}

fn stored_name(file: &BackupFile) -> String {
    format!("{}.{:032x}", file.name, file.hash)
}

/// Returns the database file name within a name that `stored_name` made, or `None` for any other.
fn original_name(stored_name: &str) -> Option<&str> {
    let (original, hash) = stored_name.rsplit_once('.')?;
    let is_hash = hash.len() == 32 && hash.bytes().all(|byte| byte.is_ascii_hexdigit());
    (is_hash && name::parse(original).is_some()).then_some(original)
}
