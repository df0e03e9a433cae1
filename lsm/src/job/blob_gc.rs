//! Chooses the blob files to garbage collect, as a pure function of a [`Version`].
//!
//! A blob file is released by rewriting each table that refers to it, with its values *relocated*
//! to new files. Tables of pointers are small, and one rewrite serves all chosen files at once. It
//! also puts their values in key order, which helps scans.
//!
//! A file is chosen if enough of it is garbage. Relocating some of its values only adds to its
//! garbage, so it stays due until it is gone, and the collector needs no state. When space is
//! short, a due file waits if its replacements would take more disk blocks.

use crate::base::disk_blocks::allocated_blob_bytes;
use crate::format::blob::HEADER_BYTES;
use crate::format::table_info::TableInfo;
use crate::job::reclaim::Effort;
use crate::version::blob_files::BlobUsage;
use crate::version::table::Table;
use crate::version::tables::Version;
use std::sync::Arc;

/// A routine collection starts when it would free this percentage of the blob files, so that one
/// rewrite of the tables serves many files.
const YIELD_PERCENT_MIN: u64 = 10;

/// A table with more small references than this is rewritten, and keeps only the largest half of
/// that many references. This bounds the manifest, the number of files and the cost of scans.
const REFERENCES_MAX: usize = 512;

/// The blob files of a version that are due for collection.
pub(super) struct Collection<'a> {
    version: &'a Version,
    /// In ascending order.
    files: Vec<u64>,
    /// The size at which new files end. Relocating that much cannot save a reference.
    file_bytes: u64,
}

impl<'a> Collection<'a> {
    /// Chooses files whose live values take at most `spare_bytes`. The user has asked for the
    /// garbage in the files below `requested_number`.
    pub(super) fn new(
        version: &'a Version,
        effort: Effort,
        requested_number: u64,
        spare_bytes: u64,
        file_bytes: u64,
    ) -> Collection<'a> {
        let all_files = version.blob_files();
        let effort_for = |usage: &BlobUsage| match effort {
            Effort::Routine if usage.file.number().0 < requested_number => Effort::Thorough,
            effort => effort,
        };
        let is_due = |usage: &&BlobUsage| {
            usage.garbage_bytes() * 100
                >= (usage.file.file_bytes() * effort_for(usage).blob_percent()).max(1)
        };
        let due: Vec<&BlobUsage> = all_files.files().iter().filter(is_due).collect();
        let garbage_bytes: u64 = due.iter().map(|usage| usage.garbage_bytes()).sum();
        let files = due.iter().map(|usage| usage.file.number().0).collect();
        let mut collection = Collection { version, files, file_bytes };
        let table_bytes = collection.rewritten_table_bytes();
        let is_worthwhile = match due.iter().find_map(|usage| effort_for(usage).rewrite_percent()) {
            Some(percent) => garbage_bytes * 100 >= table_bytes * percent,
            None => {
                garbage_bytes >= table_bytes
                    && garbage_bytes * 100 >= all_files.file_bytes() * YIELD_PERCENT_MIN
            }
        };
        collection.files = if is_worthwhile { batch(due, spare_bytes) } else { Vec::new() };
        if effort.is_urgent() && collection.takes_space() {
            let due = all_files.files().iter().filter(is_due).collect();
            collection.files = batch(freeing_alone(version, due), spare_bytes);
        }
        // The intact values leave a corrupt file, so that it disappears with the corrupt ones.
        let corrupt_files =
            all_files.files().iter().filter(|usage| usage.file.reader_if_corrupt().is_some());
        collection.files.extend(corrupt_files.map(|usage| usage.file.number().0));
        collection.files.sort_unstable();
        collection.files.dedup();
        collection
    }

    /// Returns the size of the tables that refer to the chosen files.
    fn rewritten_table_bytes(&self) -> u64 {
        if self.files.is_empty() {
            return 0;
        }
        let rewritten = self.version.tables().filter(|(_, table)| self.holds_chosen_file(table));
        rewritten.map(|(_, table)| table.info().file_bytes).sum()
    }

    /// Returns true if the chosen files take fewer disk blocks than their replacements would. Each
    /// table that refers to them gets a new file.
    fn takes_space(&self) -> bool {
        if self.files.is_empty() {
            return false;
        }
        let new_files = self
            .version
            .tables()
            .map(|(_, table)| relocated_file_bytes(table.info().bytes_in(&self.files)));
        let old_files = self.files.iter().filter_map(|it| self.version.blob_files().get(*it));
        let old_bytes = old_files.map(|usage| allocated_blob_bytes(usage.file.file_bytes()));
        new_files.sum::<u64>() > old_bytes.sum()
    }

    fn is_stuck(&self, table: &Table, file: u64) -> bool {
        let usage = self.version.blob_files().get(file);
        usage.is_some_and(|usage| usage.file.is_stuck_in(table.number()))
    }

    fn holds_chosen_file(&self, table: &Table) -> bool {
        !self.files.is_empty()
            && table.info().blob_references.iter().any(|reference| {
                self.files.binary_search(&reference.number).is_ok()
                    && !self.is_stuck(table, reference.number)
            })
    }

    fn has_too_many_references(&self, table: &Table) -> bool {
        let references = &table.info().blob_references;
        let movable = references.iter().filter(|reference| {
            reference.bytes < self.file_bytes / 2 && !self.is_stuck(table, reference.number)
        });
        references.len() > REFERENCES_MAX && movable.count() > REFERENCES_MAX
    }

    /// Returns the tables to rewrite, with their levels. The oldest come first, so that every table
    /// gets its turn even if more files keep being chosen.
    pub(super) fn rewrites(&self) -> Vec<(usize, &'a Arc<Table>)> {
        if self.version.blob_files().files().is_empty() {
            return Vec::new();
        }
        let is_due = |(_, table): &(usize, &Arc<Table>)| {
            self.holds_chosen_file(table) || self.has_too_many_references(table)
        };
        let mut rewrites: Vec<_> = self.version.tables().filter(is_due).collect();
        tiny_sort::stable::sort_by_key(&mut rewrites, |(_, table)| table.number());
        rewrites
    }

    /// Returns the files whose values a rewrite of `table` relocates, in ascending order.
    pub(super) fn relocated_files(&self, table: &Table) -> Vec<u64> {
        let mut files = self.files.clone();
        if self.has_too_many_references(table) {
            files.extend(smallest_references(table.info()));
            files.sort_unstable();
            files.dedup();
        }
        files
    }
}

/// Returns the disk space of a new file for values of `bytes`, if there are any.
fn relocated_file_bytes(bytes: u64) -> u64 {
    if bytes == 0 { 0 } else { allocated_blob_bytes(HEADER_BYTES as u64 + bytes) }
}

/// Returns those `files` whose collection frees a disk block even if no other file is chosen.
/// `files` must be in ascending order.
fn freeing_alone<'a>(version: &Version, files: Vec<&'a BlobUsage>) -> Vec<&'a BlobUsage> {
    let mut new_bytes = vec![0; files.len()];
    for reference in version.tables().flat_map(|(_, table)| &table.info().blob_references) {
        if let Ok(index) = files.binary_search_by_key(&reference.number, |it| it.file.number().0) {
            new_bytes[index] += relocated_file_bytes(reference.bytes);
        }
    }
    let files = files.into_iter().zip(new_bytes);
    let freeing = files.filter(|(it, bytes)| *bytes < allocated_blob_bytes(it.file.file_bytes()));
    freeing.map(|(usage, _)| usage).collect()
}

/// Returns the files behind all but the largest references of a table.
fn smallest_references(info: &TableInfo) -> impl Iterator<Item = u64> {
    let mut references = info.blob_references.clone();
    tiny_sort::stable::sort_by_key(&mut references, |reference| std::cmp::Reverse(reference.bytes));
    references.into_iter().skip(REFERENCES_MAX / 2).map(|reference| reference.number)
}

/// Returns the numbers of those `files` whose live values take at most `bytes_max` together, in
/// ascending order. If none fits, returns the one that needs the least.
///
/// No file is freed until all its values have moved. The emptiest files go first, and make room for
/// the others.
pub(super) fn batch(mut files: Vec<&BlobUsage>, bytes_max: u64) -> Vec<u64> {
    tiny_sort::stable::sort_by_key(&mut files, |usage| {
        (usage.live_bytes << 20) / usage.file.file_bytes()
    });
    let mut spare_bytes =
        bytes_max.max(files.iter().map(|usage| usage.live_bytes).min().unwrap_or(0));
    files.retain(|usage| {
        spare_bytes.checked_sub(usage.live_bytes).map(|rest| spare_bytes = rest).is_some()
    });
    let mut numbers: Vec<u64> = files.iter().map(|usage| usage.file.number().0).collect();
    numbers.sort_unstable();
    numbers
}
