//! Handles the blob pointers in the input of a compaction.
//!
//! A compaction normally copies a pointer and leaves the value where it is. It *relocates* the
//! value to a new blob file if the plan names the value's file. It reads the value for a merge
//! operator or a compaction filter. Relocation recompresses a value only if the old file or the new
//! one needs a dictionary for it, or the keyspace's options have changed.
//!
//! A corrupt value never fails the compaction. Its pointer is kept, so reads of that key report the
//! corruption and all other keys are unaffected.

use crate::base::error::{Error, Result};
use crate::base::key::{FileNumber, Kind, Tag};
use crate::file::blob::BlobReadAhead;
use crate::format::blob::BlobPointer;
use crate::format::blob::dictionary::StoredValue;
use crate::format::block::Block;
use crate::format::table_info::{BlobReference, TableInfo};
use crate::job::output::{JobContext, Output};
use crate::mem::large::HUGE_VALUE_BYTES;
use crate::version::blob_files::BlobFiles;
use std::collections::BTreeSet;

/// The blob files that a job's input refers to.
#[derive(Debug)]
pub struct BlobInput<'a> {
    files: &'a BlobFiles,
    /// The files whose values are relocated, in ascending order.
    relocated_files: &'a [u64],
    read_ahead: BlobReadAhead,
    /// The files with a value that could not be relocated.
    stuck_files: BTreeSet<u64>,
    /// The size of the records that were read.
    pub read_bytes: u64,
}

impl<'a> BlobInput<'a> {
    /// Creates the state for a job that relocates the values in `relocated_files`, which must be in
    /// ascending order.
    pub fn new(
        context: &JobContext,
        files: &'a BlobFiles,
        relocated_files: &'a [u64],
    ) -> BlobInput<'a> {
        let read_ahead = BlobReadAhead::new(context.cache.budget());
        BlobInput {
            files,
            relocated_files,
            read_ahead,
            stuck_files: BTreeSet::new(),
            read_bytes: 0,
        }
    }

    /// Returns the size of the value behind the pointer `encoded` if it is huge, and the job
    /// relocates it or `is_needed` is set. Otherwise returns 0.
    #[inline]
    pub(super) fn huge_bytes_to_read(&self, encoded: &[u8], is_needed: bool) -> usize {
        if !is_needed && self.relocated_files.is_empty() {
            return 0;
        }
        let is_read = |(pointer, _): &(BlobPointer, _)| {
            pointer.value_bytes as usize >= HUGE_VALUE_BYTES
                && (is_needed || self.relocated_files.binary_search(&pointer.file).is_ok())
        };
        let pointer = BlobPointer::decode(encoded).filter(is_read);
        pointer.map_or(0, |(pointer, _)| pointer.value_bytes as usize)
    }

    /// Reads the value behind the pointer `encoded`. Returns `None` if it is corrupt.
    pub(super) fn read(&mut self, key: &[u8], encoded: &[u8]) -> Result<Option<Block>> {
        let (file, pointer, _) = self.files.locate(key, encoded)?;
        let reader = file.reader()?;
        self.read_bytes += pointer.record_bytes();
        let decode = |stored: &[u8]| unless_corrupt(reader.decode(key, pointer, stored));
        self.read_ahead.with_frame(reader, pointer, decode)
    }

    /// Adds an entry whose value is the pointer `encoded` to `output`.
    pub(super) fn write(
        &mut self,
        output: &mut Output<'_>,
        key: &[u8],
        tag: Tag,
        encoded: &[u8],
    ) -> Result<()> {
        let (index, pointer, inline) = self.files.locate_index(key, encoded)?;
        let file = &self.files.files()[index].file;
        if self.relocated_files.binary_search(&pointer.file).is_ok() {
            let reader = file.reader()?;
            self.read_bytes += pointer.record_bytes();
            let relocated = self.read_ahead.with_frame(reader, pointer, |stored| {
                let Some(stored) = unless_corrupt(reader.open_frame(key, pointer, stored))? else {
                    return Ok(None);
                };
                let value_bytes = pointer.value_bytes;
                if let StoredValue::Alone(kind, payload) = stored
                    && output.can_copy_stored(value_bytes, inline)
                {
                    let frame = (kind, payload);
                    return output.add_stored_blob(key, tag, frame, value_bytes, inline).map(Some);
                }
                let value = unless_corrupt(reader.decompress(key, pointer, stored))?;
                let put = Tag::new(tag.sequence(), Kind::Put);
                value.map(|value| output.add_relocated(key, put, value.as_value())).transpose()
            })?;
            if relocated.is_some() {
                return Ok(());
            }
            self.stuck_files.insert(pointer.file);
        }
        let (number, file_bytes, bytes) = (pointer.file, file.file_bytes(), pointer.record_bytes());
        output.add_blob_pointer(
            key,
            tag,
            encoded,
            index,
            BlobReference { number, file_bytes, bytes },
        )
    }

    /// Keeps the garbage collector from retrying the corrupt values in the job's `outputs`.
    pub fn finish(self, outputs: &[TableInfo]) {
        for usage in self.stuck_files.iter().filter_map(|&number| self.files.get(number)) {
            let tables = outputs.iter().filter(|info| info.refers_to(usage.file.number().0));
            tables.for_each(|info| usage.file.mark_stuck_in(FileNumber(info.table_id)));
        }
    }
}

/// Turns corruption, which the reader has recorded, into `None`.
fn unless_corrupt<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(Error::Corruption { .. }) => Ok(None),
        result => result.map(Some),
    }
}
