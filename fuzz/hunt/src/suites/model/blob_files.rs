//! Chooses the blob options of a `model` case, and checks reads through `Keyspace::inline_only`.

use super::harness::{Harness, unexpected_error};
use super::oracle::format_bytes;
use crate::runner::{Random, TestFailure};
use crate::workload::BlobOptions;
use treering_lsm::{Cached, Cursor, Error, ReadOptions};

/// The regression seeds that failed on a database without blob files, and that still run on one.
const SEEDS_WITHOUT_BLOB_FILES: [u64; 4] = [22, 40, 1047, 5069];
/// One in this many gets is repeated through the inline view.
const INLINE_GET_ONE_IN: u64 = 4;
/// One in this many of those also compares cursors.
const INLINE_SCAN_ONE_IN: u64 = 16;
/// The number of entries that the cursors compare.
const SCANNED_ENTRIES: usize = 8;

/// The blob options that a case has used.
#[derive(Debug)]
pub(super) struct BlobModel {
    /// A separate generator, so that blob files do not change the operations of a seed.
    random: Random,
    has_blob_files: bool,
    used_options: Vec<BlobOptions>,
}

impl BlobModel {
    pub(super) fn new(seed: u64) -> BlobModel {
        let has_blob_files = !seed.is_multiple_of(4) && !SEEDS_WITHOUT_BLOB_FILES.contains(&seed);
        BlobModel { random: Random::scrambled(!seed), has_blob_files, used_options: Vec::new() }
    }

    /// Returns the blob options for a new keyspace or for a change of options.
    pub(super) fn next_options(&mut self) -> BlobOptions {
        if !self.has_blob_files {
            return BlobOptions::OFF;
        }
        let options = BlobOptions::random_or_off(&mut self.random);
        self.used_options.push(options);
        options
    }

    /// Returns true if the inline view may return `inline` for the value `whole`.
    fn allows(&self, whole: &[u8], inline: &[u8]) -> bool {
        let separates = |options: &BlobOptions| {
            options.min_bytes.is_some_and(|bytes| whole.len() >= bytes as usize)
                && inline.len() == usize::from(options.inline_bytes)
        };
        inline == whole || whole.starts_with(inline) && self.used_options.iter().any(separates)
    }

    fn check(
        &self,
        method: &str,
        key: &[u8],
        whole: Option<&[u8]>,
        inline: Option<&[u8]>,
    ) -> Result<(), TestFailure> {
        match (whole, inline) {
            (None, None) => Ok(()),
            (Some(whole), Some(inline)) if self.allows(whole, inline) => Ok(()),
            _ => Err(format!(
                "inline {method} of {}: found {:?} for the value {:?}",
                format_bytes(key),
                inline.map(format_bytes),
                whole.map(format_bytes)
            )),
        }
    }
}

impl Harness {
    /// Sometimes repeats a get of the current key through the inline view. The oracle has confirmed
    /// that the key's value is `whole`.
    pub(super) fn check_inline_reads(
        &mut self,
        keyspace_index: usize,
        options: &ReadOptions,
        whole: Option<&[u8]>,
    ) -> Result<(), TestFailure> {
        if !self.blobs.random.one_in(INLINE_GET_ONE_IN) {
            return Ok(());
        }
        let (view, key) = (self.keyspaces[keyspace_index].inline_only(), &self.key[..]);
        let inline = view.get_with(key, options).map_err(unexpected_error)?;
        self.blobs.check("get", key, whole, inline.as_deref())?;
        self.coverage.record("inline_prefixes", u64::from(inline.as_deref() != whole));
        match view.get_cached(key, options).map_err(unexpected_error)? {
            Cached::Value(value) => self.blobs.check("get_cached", key, whole, Some(&value))?,
            Cached::Nothing => self.blobs.check("get_cached", key, whole, None)?,
            Cached::Unknown => {}
        }
        match self.blobs.random.one_in(INLINE_SCAN_ONE_IN) {
            true => self.check_inline_cursor(keyspace_index, options),
            false => Ok(()),
        }
    }

    /// Moves an inline cursor and an ordinary one in step, starting at the current key.
    fn check_inline_cursor(
        &mut self,
        keyspace_index: usize,
        options: &ReadOptions,
    ) -> Result<(), TestFailure> {
        let (keyspace, is_forward) = (&self.keyspaces[keyspace_index], self.blobs.random.one_in(2));
        let scan = |cursor: Result<Cursor, Error>| {
            let (mut cursor, mut entries) = (cursor?, Vec::new());
            let mut valid = if is_forward {
                cursor.seek(&self.key)?
            } else {
                cursor.seek_for_prev(&self.key)?
            };
            while valid && entries.len() < SCANNED_ENTRIES {
                entries.push((cursor.key().to_vec(), cursor.pin_value()));
                valid = if is_forward { cursor.next()? } else { cursor.prev()? };
            }
            Ok(entries)
        };
        let whole = scan(keyspace.cursor(options)).map_err(unexpected_error)?;
        let inline = scan(keyspace.inline_only().cursor(options)).map_err(unexpected_error)?;
        if whole.iter().map(|(key, _)| key).ne(inline.iter().map(|(key, _)| key)) {
            return Err(format!(
                "an inline cursor at {} found other keys",
                format_bytes(&self.key)
            ));
        }
        whole.iter().zip(&inline).try_for_each(|((key, whole), (_, inline))| {
            self.blobs.check("cursor", key, Some(whole), Some(inline))
        })
    }
}
