//! Verifies the blob files of a version, and maps their corrupt values to keys.

use crate::base::cursor::EntryCursor;
use crate::base::error::{Error, Result};
use crate::base::key::{SequenceNumber, Tag};
use crate::file::table_cursor::{ReadAhead, TableCursor, TableCursorOptions};
use crate::format::blob::BlobPointer;
use crate::version::blob_files::BlobFile;
use crate::version::table::Table;
use crate::version::tables::Version;
use std::ops::RangeInclusive;
use std::sync::Arc;

impl Version {
    /// Reads and verifies every blob file.
    ///
    /// # Errors
    /// Same as [`BlobFile::verify`]. The keys of a corrupt file's unreadable values are recorded.
    pub fn verify_blob_files(&self) -> Result<()> {
        self.blob_files().files().iter().try_for_each(|usage| {
            let result = usage.file.verify();
            if let Err(Error::Corruption { .. }) = result {
                // The corruption is the error to report, even if this search fails.
                let _best_effort = self.find_corrupt_values(&usage.file);
            }
            result
        })
    }

    /// Reads every value in `file` that a table refers to. The reader records the corrupt ones.
    fn find_corrupt_values(&self, file: &BlobFile) -> Result<()> {
        let reader = file.reader()?;
        for table in self.tables_referring_to(file) {
            let mut cursor = uncached_cursor(table, ReadAhead::Auto)?;
            cursor.seek_to_first()?;
            while is_on_entry(&mut cursor)? {
                if let Some(pointer) = pointer_into(file, &cursor) {
                    let _recorded = reader.load(cursor.key(), pointer);
                }
                cursor.next()?;
            }
        }
        Ok(())
    }

    /// Returns the inclusive key ranges with values in blob files that were found to be corrupt and
    /// are still referred to, each with the largest sequence number of the referring table. A range
    /// is a single key, unless its file has too many corrupt values to list.
    pub(crate) fn corrupt_blob_ranges(&self) -> Vec<(Vec<u8>, Vec<u8>, SequenceNumber)> {
        let mut ranges = Vec::new();
        for file in self.blob_files().files().iter().map(|usage| &*usage.file) {
            let Some(reader) = file.reader_if_corrupt() else { continue };
            let values = reader.corrupt_values();
            let listed = values.listed.iter().map(|(offset, key)| (key, key, Some(*offset)));
            let unlisted = values.unlisted_range.iter().map(|(first, last)| (first, last, None));
            for (first, last, offset) in listed.chain(unlisted) {
                for table in self.tables_referring_to(file) {
                    let info = table.info();
                    let (first, last) = (first.max(&info.smallest), last.min(&info.largest));
                    // A table that cannot be read may hold the pointer.
                    if first <= last
                        && holds_pointer(table, &first[..]..=&last[..], file, offset)
                            .unwrap_or(true)
                    {
                        ranges.push((first.clone(), last.clone(), info.sequence_max));
                    }
                }
            }
        }
        ranges
    }

    fn tables_referring_to(&self, file: &BlobFile) -> impl Iterator<Item = &Arc<Table>> {
        let tables = self.levels().iter().flat_map(|level| level.tables());
        tables.filter(|table| table.info().refers_to(file.number().0))
    }
}

fn uncached_cursor(table: &Table, read_ahead: ReadAhead) -> Result<TableCursor> {
    table.cursor(TableCursorOptions { fill_cache: false, read_ahead })
}

/// Returns true if the cursor is valid, after loading its entry if that is in a large block.
fn is_on_entry(cursor: &mut TableCursor) -> Result<bool> {
    if cursor.is_released() {
        cursor.load_value()?;
    }
    Ok(cursor.valid())
}

/// Returns the cursor's entry if it is a pointer into `file`.
fn pointer_into(file: &BlobFile, cursor: &TableCursor) -> Option<BlobPointer> {
    let (pointer, _) =
        BlobPointer::decode(cursor.tag().is_blob_pointer().then(|| cursor.value())?)?;
    (pointer.file == file.number().0).then_some(pointer)
}

/// Returns true if an entry of `table` with one of `keys` points into `file`, and to `offset` if
/// that is given.
fn holds_pointer(
    table: &Table,
    keys: RangeInclusive<&[u8]>,
    file: &BlobFile,
    offset: Option<u32>,
) -> Result<bool> {
    let is_match = |pointer: BlobPointer| offset.is_none_or(|it| it == pointer.frame.offset);
    let mut cursor = uncached_cursor(table, ReadAhead::Off)?;
    cursor.seek(keys.start(), Tag::MAX)?;
    while is_on_entry(&mut cursor)? && cursor.key() <= *keys.end() {
        if pointer_into(file, &cursor).is_some_and(is_match) {
            return Ok(true);
        }
        cursor.next()?;
    }
    Ok(false)
}
