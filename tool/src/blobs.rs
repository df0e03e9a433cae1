//! Checks blob files and the pointers that tables hold into them, for `check`, `verify` and
//! `repair`.

use crate::database::Database;
use crate::key_text::escape_short;
use crate::table::SCAN_OPTIONS;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io::ErrorKind;
use std::sync::Arc;
use treering_lsm::base::cursor::EntryCursor;
use treering_lsm::base::key::{FileNumber, Tag};
use treering_lsm::file::blob::{self, BlobCheck, BlobReader};
use treering_lsm::file::name;
use treering_lsm::file::table_reader::TableReader;
use treering_lsm::format::blob::BlobPointer;
use treering_lsm::format::table_info::TableInfo;
use treering_lsm::{Error, PinnedSlice, Result};

/// The maximum number of blob files that are open at once.
const OPEN_FILES_MAX: usize = 256;

/// Returns the name of blob file `number`.
pub(crate) fn blob_name(number: u64) -> String {
    format!("{number:06}.blob")
}

/// Returns the size of each blob file that `tables` refer to, by file number. A file has several
/// sizes if the tables disagree.
pub(crate) fn referenced_files<'a>(
    tables: impl Iterator<Item = &'a TableInfo>,
) -> BTreeMap<u64, Vec<u64>> {
    let mut files: BTreeMap<u64, Vec<u64>> = BTreeMap::new();
    for reference in tables.flat_map(|info| &info.blob_references) {
        let sizes = files.entry(reference.number).or_default();
        if !sizes.contains(&reference.file_bytes) {
            sizes.push(reference.file_bytes);
        }
    }
    files
}

/// Verifies blob file `number`, and checks that its size equals each of `recorded_sizes`.
pub(crate) fn verify_file(
    database: &Database,
    number: u64,
    recorded_sizes: &[u64],
) -> Result<BlobCheck> {
    let path = name::blob(&database.path, FileNumber(number));
    let check = blob::verify(&database.disk, &path, number).map_err(missing_as_corruption)?;
    match recorded_sizes.iter().find(|&&bytes| bytes != check.bytes) {
        Some(bytes) => {
            let detail = format!("the file has {} bytes, but a table records {bytes}", check.bytes);
            Err(Error::corruption(&path, check.bytes.min(*bytes), detail))
        }
        None => Ok(check),
    }
}

fn missing_as_corruption(error: Error) -> Error {
    match error {
        Error::Io { path, source, .. } if source.kind() == ErrorKind::NotFound => {
            Error::corruption(&path, 0, "a table refers to this blob file, but it does not exist")
        }
        error => error,
    }
}

/// A value that was read through a blob pointer.
pub(crate) struct BlobValue<'a> {
    pub(crate) pointer: BlobPointer,
    /// The start of the value, as stored with the pointer.
    pub(crate) inline: &'a [u8],
    pub(crate) value: PinnedSlice,
}

/// Reads the values that blob pointers locate.
pub(crate) struct ValueReader<'a> {
    database: &'a Database,
    readers: BTreeMap<u64, BlobReader>,
}

impl<'a> ValueReader<'a> {
    pub(crate) fn new(database: &'a Database) -> ValueReader<'a> {
        ValueReader { database, readers: BTreeMap::new() }
    }

    /// Reads the value behind the pointer `encoded`. The inner error means that the value is lost:
    /// its file is missing, or its bytes are corrupt or unreadable.
    ///
    /// # Errors
    /// Fails if an existing file cannot be opened, which says nothing about its contents.
    pub(crate) fn read<'e>(
        &mut self,
        key: &[u8],
        encoded: &'e [u8],
    ) -> Result<Result<BlobValue<'e>>> {
        let Some((pointer, inline)) = BlobPointer::decode(encoded) else {
            let detail = format!("key \"{}\" has a malformed blob pointer", escape_short(key));
            return Ok(Err(Error::corruption(&self.database.path, 0, detail)));
        };
        if self.readers.len() >= OPEN_FILES_MAX && !self.readers.contains_key(&pointer.file) {
            self.readers.pop_first();
        }
        let reader = match self.readers.entry(pointer.file) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                match self.database.open_blob_file(pointer.file).map_err(missing_as_corruption) {
                    Err(error @ Error::Corruption { .. }) => return Ok(Err(error)),
                    opened => entry.insert(opened?),
                }
            }
        };
        Ok(reader.get(key, pointer, /* fill_cache */ false).and_then(|value| {
            if value.starts_with(inline) {
                return Ok(BlobValue { pointer, inline, value });
            }
            let path = name::blob(&self.database.path, FileNumber(pointer.file));
            let detail = "the value does not start with the inline bytes of its pointer";
            Err(Error::corruption(&path, pointer.frame.offset.into(), detail))
        }))
    }
}

/// Calls `visit` with the key, tag and stored value of each entry of a table.
pub(crate) fn for_each_entry(
    table: &Arc<TableReader>,
    mut visit: impl FnMut(&[u8], Tag, &[u8]) -> Result<()>,
) -> Result<()> {
    let mut cursor = table.cursor(SCAN_OPTIONS);
    cursor.seek_to_first()?;
    while cursor.valid() {
        visit(cursor.key(), cursor.tag(), cursor.value())?;
        cursor.next()?;
    }
    Ok(())
}
