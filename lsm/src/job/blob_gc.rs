//! Chooses the blob files to garbage collect, as a pure function of a [`Version`].
//!
//! A blob file is released by rewriting each table that refers to it, with its values *relocated*
//! to new files. Tables of pointers are small, and one rewrite serves all chosen files at once. It
//! also puts their values in key order, which helps scans.
//!
//! A file is chosen if enough of it is garbage. Relocating some of its values only adds to its
//! garbage, so it stays chosen until it is gone, and the collector needs no state.

use crate::format::table_info::TableInfo;
use crate::job::reclaim::REWRITE_YIELD_DIVISOR;
use crate::version::blob_files::BlobUsage;
use crate::version::table::Table;
use crate::version::tables::Version;
use std::sync::Arc;

/// Under writes, a file is collected once this percentage of it is garbage. Each value is then
/// relocated once on average, and evenly overwritten data takes 1.4 times its size.
const GARBAGE_PERCENT: u64 = 50;
/// The threshold when writes are idle, or the user has asked for space.
const IDLE_GARBAGE_PERCENT: u64 = 20;
/// Collection starts when it would free this percentage of the blob files, so that one rewrite of
/// the tables serves many files.
const YIELD_PERCENT_MIN: u64 = 5;

/// A table that refers to more files than this is rewritten, and keeps only the largest half of
/// that many references. This bounds the manifest, the number of files and the cost of scans.
const REFERENCES_MAX: usize = 512;

/// The conditions that decide how much is collected.
#[derive(Clone, Copy, Debug, Default)]
pub struct Thoroughness {
    /// The idle threshold applies to the files with a smaller number than this.
    pub below_number: u64,
    /// The disk space that relocated values may take.
    pub spare_bytes: u64,
}

/// A table to rewrite.
#[derive(Debug)]
pub(super) struct Rewrite<'a> {
    pub(super) level: usize,
    pub(super) table: &'a Arc<Table>,
}

/// The blob files of a version that are due for collection.
#[derive(Debug)]
pub(super) struct Collection<'a> {
    version: &'a Version,
    /// In ascending order.
    files: Vec<u64>,
}

impl<'a> Collection<'a> {
    pub(super) fn new(version: &'a Version, thoroughness: Thoroughness) -> Collection<'a> {
        let all_files = version.blob_files();
        let is_thorough = |usage: &BlobUsage| usage.file.number().0 < thoroughness.below_number;
        let is_due = |usage: &&BlobUsage| {
            let percent = if is_thorough(usage) { IDLE_GARBAGE_PERCENT } else { GARBAGE_PERCENT };
            usage.garbage_bytes() * 100 >= usage.file.file_bytes() * percent
        };
        let mut due: Vec<&BlobUsage> = all_files.files().iter().filter(is_due).collect();
        let garbage_bytes: u64 = due.iter().map(|usage| usage.garbage_bytes()).sum();
        let numbers = |files: &[&BlobUsage]| files.iter().map(|u| u.file.number().0).collect();
        let mut collection = Collection { version, files: numbers(&due) };
        let cost_divisor =
            if due.iter().any(|u| is_thorough(u)) { REWRITE_YIELD_DIVISOR } else { 1 };
        let is_worthwhile = garbage_bytes > 0
            && garbage_bytes * 100 >= all_files.file_bytes() * YIELD_PERCENT_MIN
            && garbage_bytes >= collection.rewritten_table_bytes() / cost_divisor;
        // No file is freed until all its values have moved. If space is short, the emptiest files
        // go first, and make room for the others.
        due.sort_by_key(|usage| (usage.live_bytes << 20) / usage.file.file_bytes());
        let mut needed_bytes = 0;
        due.retain(|usage| {
            needed_bytes += usage.live_bytes;
            is_worthwhile && needed_bytes <= thoroughness.spare_bytes
        });
        collection.files = numbers(&due);
        // The intact values leave a corrupt file, so that it disappears with the corrupt ones.
        let corrupt_files =
            all_files.files().iter().filter(|usage| usage.file.reader_if_corrupt().is_some());
        collection.files.extend(corrupt_files.map(|usage| usage.file.number().0));
        collection.files.sort_unstable();
        collection.files.dedup();
        collection
    }

    fn rewritten_table_bytes(&self) -> u64 {
        let tables = self.version.levels().iter().flat_map(|level| level.tables());
        let rewritten = tables.filter(|table| self.holds_chosen_file(table));
        rewritten.map(|table| table.info().file_bytes).sum()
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
        let movable = references.iter().filter(|reference| !self.is_stuck(table, reference.number));
        references.len() > REFERENCES_MAX && movable.count() > REFERENCES_MAX
    }

    /// Returns the tables to rewrite. The oldest come first, so that every table gets its turn even
    /// if more files keep being chosen.
    pub(super) fn rewrites(&self) -> Vec<Rewrite<'a>> {
        if self.version.blob_files().files().is_empty() {
            return Vec::new();
        }
        let levels = self.version.levels().iter().enumerate();
        let mut rewrites: Vec<Rewrite<'a>> = levels
            .flat_map(|(level, tables)| tables.tables().iter().map(move |t| (level, t)))
            .filter(|(_, table)| {
                self.holds_chosen_file(table) || self.has_too_many_references(table)
            })
            .map(|(level, table)| Rewrite { level, table })
            .collect();
        rewrites.sort_by_key(|rewrite| rewrite.table.number());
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

/// Returns the files behind all but the largest references of a table.
fn smallest_references(info: &TableInfo) -> impl Iterator<Item = u64> {
    let mut references = info.blob_references.clone();
    references.sort_by_key(|reference| std::cmp::Reverse(reference.bytes));
    references.into_iter().skip(REFERENCES_MAX / 2).map(|reference| reference.number)
}

/// Returns true if the blob files hold more garbage than live values, so the collector has fallen
/// behind.
pub(super) fn is_overdue(version: &Version) -> bool {
    2 * version.blob_files().garbage_bytes() > version.blob_files().file_bytes()
}
