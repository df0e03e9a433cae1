//! External SST files: tables that are built outside a database and added to it by
//! [`Keyspace::ingest`](crate::Keyspace::ingest).
//!
//! An external file uses the normal table format, with two differences. All entries have sequence
//! number 0, and the checksums are seeded with a hash of the file's path instead of a file number.
//! The ingesting database records the real sequence number and the seed in its manifest, so it can
//! hard-link the file without rewriting it.
//!
//! Guarantees:
//! 1. An unfinished file is removed when its writer is dropped. A finished file is durable,
//!    including its directory entry.
//! 2. Keys are unique and ascending, and keys and values are within the size limits. A call that
//!    would violate this fails and changes nothing.

use crate::base::error::{Error, IoContext, Result};
use crate::base::hash::key_hash;
use crate::base::key::{KeyspaceId, Kind, Tag};
use crate::base::limits::{LEVEL_COUNT, NUMBER_MAX};
use crate::base::options::{IoBackend, KeyspaceOptions};
use crate::base::process::ProcessLocal;
use crate::db::state::Environment;
use crate::file::table_writer::{TableSpec, TableWriter};
use crate::format::batch::OperationHeader;
use crate::format::footer::TABLE_BYTES_MAX;
use crate::io::{Disk, absolute, parent};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The size above which a file accepts no more entries. Half of the format's limit leaves room for
/// the index and the filter.
const FILE_BYTES_SOFT_MAX: u64 = TABLE_BYTES_MAX / 2;

/// Describes a finished SST file that is ready for [`Keyspace::ingest`](crate::Keyspace::ingest).
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct SstFile {
    /// The absolute path of the file.
    pub path: PathBuf,
    /// The smallest key in the file.
    pub smallest: Vec<u8>,
    /// The largest key in the file.
    pub largest: Vec<u8>,
    /// The number of entries, including tombstones.
    pub entries: u64,
    /// The file size in bytes.
    pub bytes: u64,
}

/// Builds an SST file from sorted entries, for bulk loading with
/// [`Keyspace::ingest`](crate::Keyspace::ingest). Bulk loading bypasses the WAL and the memtables,
/// and can avoid compactions.
///
/// Add keys in strictly ascending order, then call [`finish`](Self::finish). Dropping an unfinished
/// writer removes the file.
///
/// # Examples
///
/// ```
/// use treering_lsm::{Db, IngestOptions, KeyspaceOptions, SstFileWriter};
/// # let directory = tempfile::tempdir()?;
/// # let (path, file) = (directory.path().join("db"), directory.path().join("trees.sst"));
/// let mut writer = SstFileWriter::create(&file, &KeyspaceOptions::default())?;
/// writer.put(b"oak", b"600 years")?;
/// writer.put(b"yew", b"2000 years")?;
/// let sst = writer.finish()?;
/// assert_eq!(sst.entries, 2);
///
/// let db = Db::open(path, Default::default())?;
/// db.default_keyspace().ingest(&[sst.path], &IngestOptions::default())?;
/// assert_eq!(db.get(b"yew")?.as_deref(), Some(&b"2000 years"[..]));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
pub struct SstFileWriter {
    disk: ProcessLocal<Arc<dyn Disk>>,
    path: PathBuf,
    /// `None` once the file is finished.
    writer: ProcessLocal<Option<TableWriter>>,
    last_key: Vec<u8>,
}

impl SstFileWriter {
    /// Creates a file at `path`, which must not exist. The file uses the block size, filter, prefix
    /// length and last-level compression from `options`.
    ///
    /// # Errors
    /// [`Error::InvalidOption`] if an option is invalid. [`Error::Io`] or [`Error::NoSpace`] if the
    /// file cannot be created.
    pub fn create(path: impl AsRef<Path>, options: &KeyspaceOptions) -> Result<SstFileWriter> {
        // Use POSIX I/O: an io_uring queue is bound to the thread that created it, but the writer
        // may move to another thread.
        let disk = Environment::system(IoBackend::Posix)?.disk;
        SstFileWriter::create_on(&disk, path.as_ref(), options)
    }

    /// Like [`create`](Self::create), but writes through the given [`Disk`]. With an io_uring disk,
    /// the writer must stay on the thread that first uses it.
    ///
    /// # Errors
    /// Same as [`create`](Self::create).
    pub fn create_on(
        disk: &Arc<dyn Disk>,
        path: &Path,
        options: &KeyspaceOptions,
    ) -> Result<SstFileWriter> {
        options.validate()?;
        let path = &absolute(&**disk, path)?;
        let table_id = key_hash(path.as_os_str().as_bytes()) & NUMBER_MAX;
        let mut spec = TableSpec::new(table_id, KeyspaceId(0), LEVEL_COUNT as u8 - 1, options);
        spec.direct = true;
        let writer = ProcessLocal::new(Some(TableWriter::create(disk, path, spec)?));
        let (disk, path) = (ProcessLocal::new(Arc::clone(disk)), path.to_owned());
        Ok(SstFileWriter { disk, path, writer, last_key: Vec::new() })
    }

    /// Appends an entry that sets `key` to `value`. `key` must be greater than every key added
    /// before.
    ///
    /// # Errors
    /// - [`Error::InvalidOption`] if `key` is out of order, or if the file already exceeds 1.5 GiB.
    ///   In the latter case, finish this file and start another.
    /// - [`Error::KeyTooLarge`] or [`Error::ValueTooLarge`] if a size limit is violated.
    ///
    /// After these errors, nothing has been added and the writer remains usable. After
    /// [`Error::Io`] or [`Error::NoSpace`], discard the writer.
    pub fn put(&mut self, key: &[u8], value: &[u8]) -> Result<()> {
        self.add(key, Kind::Put, value)
    }

    /// Appends a tombstone, which deletes any existing value of `key` when the file is ingested.
    /// `key` must be greater than every key added before.
    ///
    /// # Errors
    /// Same as [`put`](Self::put).
    pub fn delete(&mut self, key: &[u8]) -> Result<()> {
        self.add(key, Kind::Delete, &[])
    }

    fn add(&mut self, key: &[u8], kind: Kind, value: &[u8]) -> Result<()> {
        self.writer.process().check()?;
        // The size limits are those of a write.
        OperationHeader::put(KeyspaceId(0), key, value)?;
        if key <= &self.last_key[..] {
            let detail = format!(
                "key b\"{}\" does not come after b\"{}\"; add keys in ascending order, without \
                 duplicates",
                key.escape_ascii(),
                self.last_key.escape_ascii()
            );
            return Err(Error::invalid_option("key", detail));
        }
        let writer = self.writer.as_mut().ok_or(Error::Closed)?;
        if writer.file_bytes() > FILE_BYTES_SOFT_MAX {
            let detail = format!(
                "the SST file is full at {} bytes; finish it and start a new file",
                writer.file_bytes()
            );
            return Err(Error::invalid_option("file", detail));
        }
        writer.add(key, Tag::new(0, kind), value)?;
        self.last_key.clear();
        self.last_key.extend_from_slice(key);
        Ok(())
    }

    /// Returns the approximate size of the file so far in bytes, excluding the index and the
    /// filter.
    pub fn file_bytes(&self) -> u64 {
        self.writer.as_ref().map_or(0, TableWriter::file_bytes)
    }

    /// Writes the filter, index and footer, then syncs the file and its directory. Returns a
    /// description of the finished file.
    ///
    /// # Errors
    /// [`Error::InvalidOption`] if no entry was added. [`Error::Io`] or [`Error::NoSpace`] if a
    /// write or sync fails. On error, the file is removed.
    pub fn finish(mut self) -> Result<SstFile> {
        self.writer.process().check()?;
        let writer = self.writer.take().ok_or(Error::Closed)?;
        let directory = parent(&self.path);
        let sync =
            |info| self.disk.sync_directory(&directory).context("sync", &directory).map(|()| info);
        let info = writer.finish().and_then(sync).inspect_err(|_| {
            let _best_effort = self.disk.remove(&self.path);
        })?;
        Ok(SstFile {
            path: self.path.clone(),
            smallest: info.smallest,
            largest: info.largest,
            entries: info.entry_count,
            bytes: info.file_bytes,
        })
    }
}

impl Drop for SstFileWriter {
    fn drop(&mut self) {
        if self.writer.process().is_current() && self.writer.take().is_some() {
            let _best_effort = self.disk.remove(&self.path);
        }
    }
}
