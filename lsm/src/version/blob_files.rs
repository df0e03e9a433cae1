//! The blob files of a version.
//!
//! The manifest does not list blob files. Each table records the files that it refers to and how
//! many of their bytes, and a version's blob files are derived from its tables. Whatever removes a
//! table therefore also releases its values.
//!
//! Guarantees:
//! 1. A blob file belongs to a version exactly as long as one of the version's tables refers to it.
//! 2. Like a table, it is deleted only after the edit that removes it is durable and the last
//!    version that contains it has been dropped.

use crate::base::cache_only::check_may_read;
use crate::base::disk_blocks::allocated_blob_bytes;
use crate::base::error::{Error, Result};
use crate::base::format_version::FormatVersion;
use crate::base::key::FileNumber;
use crate::base::sync::Mutex;
use crate::base::sync::atomic::{AtomicBool, Ordering};
use crate::file::blob::{self, BlobReader};
use crate::file::damaged::read_sectors;
use crate::file::name;
use crate::format::blob::{BlobPointer, HEADER_BYTES, header_version};
use crate::io::{Disk, OpenMode};
use crate::mem::budget::{Charge, MemoryCategory};
use crate::version::table::{ObsoleteFile, Table, TableContext};
use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;
use std::sync::{Arc, OnceLock};

/// A handle to one blob file, shared by all versions that contain it.
pub struct BlobFile {
    number: FileNumber,
    file_bytes: u64,
    context: Arc<TableContext>,
    reader: OnceLock<Arc<BlobReader>>,
    obsolete: AtomicBool,
    /// Tables that still refer to this file because a compaction could not read their values.
    stuck_tables: Mutex<Vec<FileNumber>>,
    _charge: Charge,
}

impl BlobFile {
    /// Returns the file's number.
    pub fn number(&self) -> FileNumber {
        self.number
    }

    /// Returns the size of the file.
    pub fn file_bytes(&self) -> u64 {
        self.file_bytes
    }

    /// Returns the file's reader, opening the file on first use.
    ///
    /// # Errors
    /// Fails if the file cannot be opened. The next call tries again.
    #[inline]
    pub fn reader(&self) -> Result<&Arc<BlobReader>> {
        if let Some(reader) = self.reader.get() {
            return Ok(reader);
        }
        let TableContext { disk, directory, direct, cache, .. } = &*self.context;
        let path = name::blob(directory, self.number);
        check_may_read(&path)?;
        let reader = BlobReader::open(disk, &path, self.number.0, *direct, Arc::clone(cache))?;
        Ok(self.reader.get_or_init(|| Arc::new(reader)))
    }

    /// Returns the reader if the file was found to be corrupt.
    pub(crate) fn reader_if_corrupt(&self) -> Option<&Arc<BlobReader>> {
        self.reader.get().filter(|reader| reader.is_corrupt())
    }

    /// Returns true if the file has an older format than `version`. Reads its header, and returns
    /// false if that fails: reads and checks report such a file.
    pub(crate) fn is_older_than(&self, version: FormatVersion) -> bool {
        let path = name::blob(&self.context.directory, self.number);
        let Ok(file) = self.context.disk.open(&path, OpenMode::READ) else { return false };
        let header = read_sectors(&*file, 0..HEADER_BYTES as u64);
        let found = header.first_chunk().and_then(|it| header_version(self.number.0, it));
        found.is_some_and(|found| found < version.number())
    }

    /// Reads the whole file and verifies its checksums and its size.
    ///
    /// # Errors
    /// Same as [`blob::verify`].
    pub fn verify(&self) -> Result<()> {
        let path = name::blob(&self.context.directory, self.number);
        let result = self.verify_file(&self.context.disk, &path);
        if let Err(Error::Corruption { .. }) = result {
            self.reader()?.mark_corrupt();
        }
        result
    }

    /// Verifies that the file at `path` is this blob file or an intact copy of it.
    pub(crate) fn verify_file(&self, disk: &Arc<dyn Disk>, path: &Path) -> Result<()> {
        let bytes = blob::verify(disk, path, self.number.0)?.bytes;
        if bytes != self.file_bytes {
            let detail = format!("the file has {bytes} bytes, expected {}", self.file_bytes);
            return Err(Error::corruption(path, bytes, detail));
        }
        Ok(())
    }

    /// Records that rewriting `table` again would not release this file.
    pub(crate) fn mark_stuck_in(&self, table: FileNumber) {
        let mut tables = self.stuck_tables.lock();
        // A table is replaced sooner or later, so only the recent ones matter.
        if tables.len() >= STUCK_TABLES_MAX {
            tables.remove(0);
        }
        tables.push(table);
    }

    /// Returns true if `table` was passed to [`BlobFile::mark_stuck_in`].
    pub(crate) fn is_stuck_in(&self, table: FileNumber) -> bool {
        self.reader_if_corrupt().is_some() && self.stuck_tables.lock().contains(&table)
    }

    /// Marks the file as removed, so that it is deleted after the last reference is dropped.
    pub fn mark_obsolete(&self) {
        if !self.obsolete.swap(true, Ordering::Release) {
            self.context
                .obsolete_bytes
                .fetch_add(allocated_blob_bytes(self.file_bytes), Ordering::Relaxed);
        }
    }
}

const STUCK_TABLES_MAX: usize = 1 << 16;
/// The memory of an open file apart from its path: its entry in the file cache, and the backend's
/// state.
const OPEN_FILE_BYTES: usize = 256;

/// Charges the memory that a blob file takes once it has been read. An edit copies the version's
/// entry for it, and the file cache and the backend each keep its path.
fn charge_handle(context: &TableContext) -> Charge {
    let entry_bytes = size_of::<BlobUsage>() + size_of::<u64>();
    let path_bytes = context.directory.as_os_str().len() + "/000000.blob".len();
    let bytes = size_of::<BlobFile>() + size_of::<BlobReader>() + OPEN_FILE_BYTES;
    let bytes = bytes + 2 * (entry_bytes + path_bytes);
    context.budget.charge(MemoryCategory::TableMetadata, bytes as u64)
}

impl Drop for BlobFile {
    fn drop(&mut self) {
        if self.obsolete.load(Ordering::Acquire) {
            let file = ObsoleteFile::Blob(self.number, self.reader.take());
            self.context.queue_deletion(file, allocated_blob_bytes(self.file_bytes));
        }
    }
}

impl fmt::Debug for BlobFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:06}.blob[{} bytes]", self.number.0, self.file_bytes)
    }
}

/// A blob file, and how much of it the tables of one version refer to.
#[derive(Clone, Debug)]
pub struct BlobUsage {
    /// The file.
    pub file: Arc<BlobFile>,
    /// The size of the records that tables refer to. It includes overwritten and deleted values
    /// until a compaction drops their pointers.
    pub live_bytes: u64,
}

impl BlobUsage {
    /// Returns the size of the records that no table refers to.
    pub fn garbage_bytes(&self) -> u64 {
        self.file.file_bytes.saturating_sub(self.live_bytes + HEADER_BYTES as u64)
    }
}

/// The immutable set of blob files that the tables of one version refer to.
#[derive(Clone, Debug, Default)]
pub struct BlobFiles {
    /// In ascending order, and parallel to `files`. Kept apart so that a search touches few cache
    /// lines.
    numbers: Vec<u64>,
    files: Vec<BlobUsage>,
    file_bytes: u64,
    garbage_bytes: u64,
}

impl BlobFiles {
    /// Returns the files in the order of their numbers.
    pub fn files(&self) -> &[BlobUsage] {
        &self.files
    }

    /// Returns the total size of the files.
    pub fn file_bytes(&self) -> u64 {
        self.file_bytes
    }

    /// Returns the total size of the records that no table refers to.
    pub fn garbage_bytes(&self) -> u64 {
        self.garbage_bytes
    }

    /// Returns blob file `number`, if it is in the set.
    #[inline]
    pub fn get(&self, number: u64) -> Option<&BlobUsage> {
        self.numbers.binary_search(&number).ok().map(|index| &self.files[index])
    }

    /// Decodes the value of a table entry that is a blob pointer. Returns the pointer's file, the
    /// pointer and its inline bytes.
    ///
    /// # Errors
    /// [`Error::Corruption`] if the pointer is malformed or lies outside the version's files.
    #[inline]
    pub fn locate<'a>(
        &self,
        key: &[u8],
        encoded: &'a [u8],
    ) -> Result<(&BlobFile, BlobPointer, &'a [u8])> {
        let (index, pointer, inline) = self.locate_index(key, encoded)?;
        Ok((&self.files[index].file, pointer, inline))
    }

    /// Like [`BlobFiles::locate`], but returns the file's index in [`BlobFiles::files`].
    #[inline(always)]
    pub fn locate_index<'a>(
        &self,
        key: &[u8],
        encoded: &'a [u8],
    ) -> Result<(usize, BlobPointer, &'a [u8])> {
        let located = BlobPointer::decode(encoded).and_then(|(pointer, inline)| {
            let index = self.numbers.binary_search(&pointer.file).ok()?;
            let is_inside = pointer.frame.end() <= self.files[index].file.file_bytes;
            is_inside.then_some((index, pointer, inline))
        });
        located.ok_or_else(|| self.invalid_pointer(key))
    }

    #[cold]
    fn invalid_pointer(&self, key: &[u8]) -> Error {
        let directory = self.files.first().map(|usage| &*usage.file.context.directory);
        let detail = format!(
            "a table has an invalid blob pointer for key b\"{}\"; run `treering-tool check` to \
             find it",
            key.escape_ascii()
        );
        Error::corruption(directory.unwrap_or(Path::new(".")), 0, detail)
    }

    /// Returns the set that results from replacing the `removed` tables with the `added` ones.
    ///
    /// # Errors
    /// Returns [`Error::Corruption`] for the path `manifest` if tables disagree on a file's size.
    pub(super) fn apply<'a>(
        &self,
        removed: impl Iterator<Item = &'a Arc<Table>>,
        added: impl Iterator<Item = &'a Arc<Table>>,
        manifest: &Path,
    ) -> Result<BlobFiles> {
        let mut files = self.files.clone();
        let mut new_files: BTreeMap<u64, BlobUsage> = BTreeMap::new();
        for table in added {
            for reference in &table.info().blob_references {
                let usage = match self.numbers.binary_search(&reference.number) {
                    Ok(index) => &mut files[index],
                    Err(_) => new_files.entry(reference.number).or_insert_with(|| BlobUsage {
                        file: Arc::new(BlobFile {
                            number: FileNumber(reference.number),
                            file_bytes: reference.file_bytes,
                            context: Arc::clone(table.context()),
                            reader: OnceLock::new(),
                            obsolete: AtomicBool::new(false),
                            stuck_tables: Mutex::new(Vec::new()),
                            _charge: charge_handle(table.context()),
                        }),
                        live_bytes: 0,
                    }),
                };
                if usage.file.file_bytes != reference.file_bytes {
                    let detail =
                        format!("tables disagree on the size of blob file {}", reference.number);
                    return Err(Error::corruption(manifest, 0, detail));
                }
                usage.live_bytes += reference.bytes;
            }
        }
        for reference in removed.flat_map(|table| &table.info().blob_references) {
            if let Ok(index) = self.numbers.binary_search(&reference.number) {
                files[index].live_bytes -= reference.bytes;
            }
        }
        files.retain(|usage| usage.live_bytes > 0);
        files.extend(new_files.into_values());
        files.sort_by_key(|usage| usage.file.number);
        Ok(BlobFiles {
            numbers: files.iter().map(|usage| usage.file.number.0).collect(),
            file_bytes: files.iter().map(|usage| usage.file.file_bytes).sum(),
            garbage_bytes: files.iter().map(BlobUsage::garbage_bytes).sum(),
            files,
        })
    }

    /// Returns the files of this set that `newer` lacks.
    pub(super) fn removed_in(&self, newer: &BlobFiles) -> impl Iterator<Item = Arc<BlobFile>> {
        let files = if std::ptr::eq(self, newer) { &[] } else { &self.files[..] };
        let removed = files.iter().filter(|usage| newer.get(usage.file.number.0).is_none());
        removed.map(|usage| Arc::clone(&usage.file))
    }
}
