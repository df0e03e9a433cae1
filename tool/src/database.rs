//! File-level access to a database directory, without opening the database: listing its files,
//! locking it, and opening individual tables and blob files.
//!
//! I/O goes through the engine's `Disk` trait with the POSIX backend. The tool does not need
//! io_uring.

use crate::error::{CommandError, CommandResult};
use crate::unreadable::UnreadableFiles;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use treering_lsm::FormatVersion;
use treering_lsm::base::error::IoContext;
use treering_lsm::base::key::FileNumber;
use treering_lsm::base::key::Tag;
use treering_lsm::file::blob::{BlobReader, BlobWriter};
use treering_lsm::file::database_copy::check_finished;
use treering_lsm::file::name::{self, FileKind};
use treering_lsm::file::table_reader::TableReader;
use treering_lsm::file::table_salvage::{Salvage, salvage};
use treering_lsm::format::table_info::TableInfo;
use treering_lsm::io::posix::PosixDisk;
use treering_lsm::io::{Disk, Lock};
use treering_lsm::mem::budget::MemoryBudget;
use treering_lsm::mem::cache::BlockCache;
use treering_lsm::{Compression, Error, Result};

/// Block cache size. It is small because few blocks are read more than once.
const CACHE_BYTES: u64 = 16 << 20;

/// A database directory.
pub(crate) struct Database {
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) path: PathBuf,
    pub(crate) unreadable_files: UnreadableFiles,
    budget: Arc<MemoryBudget>,
    cache: Arc<BlockCache>,
    lock: Option<Box<dyn Lock>>,
}

/// An entry in a database directory.
#[derive(Clone, Debug)]
pub(crate) struct DirectoryEntry {
    pub(crate) name: String,
    /// `None` if the entry is not a database file.
    pub(crate) kind: Option<FileKind>,
}

impl Database {
    /// Creates a handle for the directory `path`, which must exist. Opens no files.
    pub(crate) fn from_directory(path: &Path) -> CommandResult<Database> {
        if !path.is_dir() {
            let problem = if path.exists() { "is not a directory" } else { "does not exist" };
            return CommandError::usage(format!(
                "{} {problem}; pass a database directory",
                path.display()
            ));
        }
        let budget = MemoryBudget::new(CACHE_BYTES);
        let cache = BlockCache::new(Arc::clone(&budget));
        let disk: Arc<dyn Disk> = Arc::new(PosixDisk::new());
        let unreadable_files = UnreadableFiles::default();
        Ok(Database { disk, path: path.to_owned(), unreadable_files, budget, cache, lock: None })
    }

    /// Returns the directory that contains `file`, and the file's kind as parsed from its name. The
    /// file must exist.
    pub(crate) fn from_file(file: &Path) -> CommandResult<(Database, Option<FileKind>)> {
        if !file.is_file() {
            let problem = match file.is_dir() {
                true => "is a directory; pass one of its files, or `check` the whole database",
                false => "does not exist",
            };
            return CommandError::usage(format!("{} {problem}", file.display()));
        }
        let database = Database::from_directory(&treering_lsm::io::parent(file))?;
        let name = file.file_name().map(|name| name.to_string_lossy().into_owned());
        Ok((database, name.and_then(|name| name::parse(&name))))
    }

    /// Locks the database until `self` is dropped. Fails if the database is open.
    ///
    /// A directory without a `LOCK` file, such as a checkpoint that was never opened, cannot be in
    /// use. In that case no lock is taken and no file is created.
    pub(crate) fn lock(&mut self) -> CommandResult<()> {
        let path = self.path.join(name::LOCK);
        if !path.exists() {
            return Ok(());
        }
        match self.disk.lock(&path) {
            Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => {
                return Err(Error::Locked { path: self.path.clone() }.into());
            }
            lock => self.lock = Some(lock.context("lock", &path)?),
        }
        Ok(())
    }

    /// Like `from_directory`, but fails if the directory contains no database files.
    pub(crate) fn open(path: &Path) -> CommandResult<Database> {
        let database = Database::from_directory(path)?;
        let entries = database.entries()?;
        if entries.iter().all(|entry| entry.kind.is_none()) {
            let detail = "it contains no database files".to_owned();
            return Err(Error::NotADatabase { path: database.path, detail }.into());
        }
        let names: Vec<String> = entries.iter().map(|entry| entry.name.clone()).collect();
        check_finished(path, &names)?;
        Ok(database)
    }

    /// Lists the directory, sorted by name.
    pub(crate) fn entries(&self) -> Result<Vec<DirectoryEntry>> {
        let names = self.disk.list(&self.path).context("list", &self.path)?;
        Ok(names
            .into_iter()
            .filter(|name| !name::is_ignored(name))
            .map(|name| {
                let is_file = !self.path.join(&name).is_dir();
                DirectoryEntry { kind: name::parse(&name).filter(|_| is_file), name }
            })
            .collect())
    }

    /// Opens a table using the metadata in the file itself.
    ///
    /// An external or ingested SST file does not store the file number and sequence number that the
    /// manifest assigns to it. It is opened with sequence number 0.
    pub(crate) fn open_table(&self, number: FileNumber) -> Result<Arc<TableReader>> {
        let path = name::table(&self.path, number);
        let info = TableReader::info_from_file(&self.disk, &path)?;
        if info.table_id != number.0 && info.sequence_max == 0 {
            return self.open_table_with_info(&info.ingested_as(number.0, 0));
        }
        if info.table_id != number.0 {
            let detail =
                format!("the file contains table {}, which does not match its name", info.table_id);
            return Err(Error::corruption(&path, info.file_bytes, detail));
        }
        self.open_table_with_info(&info)
    }

    /// Passes the readable entries of a table, which may be corrupt, to `visit`.
    pub(crate) fn salvage_table(
        &self,
        info: &TableInfo,
        visit: impl FnMut(&[u8], Tag, &[u8]) -> Result<()>,
    ) -> Result<Salvage> {
        let blocks = self.open_table_with_info(info).map_or(Vec::new(), |it| it.known_blocks());
        let path = name::table(&self.path, FileNumber(info.table_id));
        salvage(&self.disk, &path, info, &blocks, visit)
    }

    /// Like [`Database::salvage_table`], but fails unless the table has `entry_count` readable
    /// entries, as an earlier read has found.
    pub(crate) fn reread_table(
        &self,
        info: &TableInfo,
        entry_count: u64,
        visit: impl FnMut(&[u8], Tag, &[u8]) -> Result<()>,
    ) -> Result<()> {
        if self.salvage_table(info, visit)?.entry_count == entry_count {
            return Ok(());
        }
        let detail = "the file has changed between two reads; check the disk, and repair a copy";
        Err(Error::corruption(&name::table(&self.path, FileNumber(info.table_id)), 0, detail))
    }

    /// Opens a table and checks that its metadata matches `info`, its manifest entry.
    pub(crate) fn open_table_with_info(&self, info: &TableInfo) -> Result<Arc<TableReader>> {
        let path = name::table(&self.path, FileNumber(info.table_id));
        let cache = Arc::clone(&self.cache);
        // `false` selects buffered I/O instead of direct I/O.
        let reader = TableReader::open(&self.disk, &path, info, false, cache, &self.budget)?;
        let stored_info = &reader.properties().info;
        if stored_info != info {
            let detail = format!(
                "the table's metadata {stored_info:?} does not match the manifest entry {info:?}"
            );
            return Err(Error::corruption(&path, info.tail_offset, detail));
        }
        Ok(reader)
    }

    /// Opens blob file `number` without reading from it.
    pub(crate) fn open_blob_file(&self, number: u64) -> Result<BlobReader> {
        let path = name::blob(&self.path, FileNumber(number));
        let direct = false;
        BlobReader::open(&self.disk, &path, number, direct, Arc::clone(&self.cache))
    }

    /// Creates blob file `number`, which must not exist.
    pub(crate) fn create_blob_file(
        &self,
        number: u64,
        format: (FormatVersion, Compression),
    ) -> Result<BlobWriter> {
        let path = name::blob(&self.path, FileNumber(number));
        let direct = false;
        BlobWriter::create(&self.disk, &path, number, format, direct, &self.budget)
    }
}

/// Returns the last component of `path`, or the whole path if it has none.
pub(crate) fn file_name(path: &Path) -> String {
    match path.file_name() {
        Some(name) => name.to_string_lossy().into_owned(),
        None => path.display().to_string(),
    }
}

/// Returns the usage error for a `path` that is not named like a file of the given `kind`.
pub(crate) fn wrong_name<T>(path: &Path, kind: &str, example: &str) -> CommandResult<T> {
    let name = file_name(path);
    CommandError::usage(format!("{name} is not a {kind} file name; expected a name like {example}"))
}
