//! One level of the LSM tree: an ordered list of tables, with an index for finding a key's table.
//!
//! L0 is ordered newest first, and its tables may overlap. Every other level is sorted by key and
//! its tables are disjoint, so a binary search finds the only table that can contain a key. The
//! search runs over *fences*: for each table, the first 8 bytes of its largest key after the prefix
//! that all largest keys share.

use crate::base::key::{abbreviated_key, common_prefix_len};
use crate::version::table::Table;
use std::sync::Arc;

/// The tables of one level.
#[derive(Clone, Debug, Default)]
pub struct Level {
    tables: Vec<Arc<Table>>,
    bytes: u64,
    blob_bytes: u64,
    prefix: Vec<u8>,
    fences: Vec<u64>,
}

impl Level {
    /// Creates L0 from tables that may overlap, ordering them newest first.
    pub fn from_overlapping(mut tables: Vec<Arc<Table>>) -> Level {
        tiny_sort::stable::sort_by_key(&mut tables, |table| {
            std::cmp::Reverse((table.info().sequence_max, table.number()))
        });
        let bytes = tables.iter().map(|table| table.info().total_bytes()).sum();
        let blob_bytes = tables.iter().map(|table| table.info().blob_bytes).sum();
        Level { tables, bytes, blob_bytes, ..Level::default() }
    }

    /// Creates a sorted level from disjoint tables.
    pub fn from_disjoint(mut tables: Vec<Arc<Table>>) -> Level {
        tables.sort_by(|a, b| a.info().smallest.cmp(&b.info().smallest));
        let bytes = tables.iter().map(|table| table.info().total_bytes()).sum();
        let blob_bytes = tables.iter().map(|table| table.info().blob_bytes).sum();
        let prefix = match (tables.first(), tables.last()) {
            (Some(first), Some(last)) => {
                let (first, last) = (&first.info().largest, &last.info().largest);
                first[..common_prefix_len(first, last)].to_vec()
            }
            _ => Vec::new(),
        };
        let fences = tables
            .iter()
            .map(|table| abbreviated_key(&table.info().largest, prefix.len()))
            .collect();
        Level { tables, bytes, blob_bytes, prefix, fences }
    }

    /// Returns the tables: newest first for L0, and in key order for the other levels.
    #[inline]
    pub fn tables(&self) -> &[Arc<Table>] {
        &self.tables
    }

    /// Returns the size in bytes of the tables and of the values that they point to.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the part of [`Level::bytes`] that is in blob files.
    pub fn blob_bytes(&self) -> u64 {
        self.blob_bytes
    }

    /// Returns true if the level has no tables.
    pub fn is_empty(&self) -> bool {
        self.tables.is_empty()
    }

    /// Returns the index of the first table whose largest key is at least `key`. Not valid for L0.
    #[inline]
    pub fn lower_bound(&self, key: &[u8]) -> usize {
        if !key.starts_with(&self.prefix) {
            // All largest keys share the prefix, so `key` sorts before or after all of them.
            return if key < &self.prefix[..] { 0 } else { self.tables.len() };
        }
        let target = abbreviated_key(key, self.prefix.len());
        let mut index = self.fences.partition_point(|&fence| fence < target);
        while index < self.fences.len()
            && self.fences[index] == target
            && &self.tables[index].info().largest[..] < key
        {
            index += 1;
        }
        index
    }

    /// Returns the table whose key range contains `key`, if any. Not valid for L0.
    #[inline]
    pub fn find(&self, key: &[u8]) -> Option<&Arc<Table>> {
        let table = self.tables.get(self.lower_bound(key))?;
        (&table.info().smallest[..] <= key).then_some(table)
    }

    /// Returns the tables that overlap `smallest..=largest`, in the level's order.
    pub fn overlapping_tables(
        &self,
        smallest: &[u8],
        largest: &[u8],
    ) -> impl Iterator<Item = &Arc<Table>> {
        let start = if self.fences.is_empty() { 0 } else { self.lower_bound(smallest) };
        let is_sorted = !self.fences.is_empty();
        self.tables[start..]
            .iter()
            .take_while(move |table| !is_sorted || &table.info().smallest[..] <= largest)
            .filter(move |table| table.overlaps(smallest, largest))
    }
}
