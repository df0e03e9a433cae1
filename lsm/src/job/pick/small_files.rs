//! Merges small tables and blob files, which frequent flushes create. No other compaction touches
//! them if their keys do not overlap, and each costs memory, a descriptor and time in every edit.
//!
//! Only files of similar size are merged, so the number of times that a byte is rewritten is
//! logarithmic.

use crate::base::disk_blocks::{DISK_BLOCK_BYTES, allocated_bytes};
use crate::base::limits::LEVEL_COUNT;
use crate::base::options::KeyspaceOptions;
use crate::job::new_tables::is_crowded;
use crate::job::pick::inputs::Inputs;
use crate::job::pick::level_size::weight;
use crate::job::pick::{CompactionAction, CompactionPlan, PickContext, Picker};
use crate::version::table::Table;
use crate::version::tables::Version;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The number of small files that are merged at once.
pub(super) const RUN_MIN: usize = 8;
/// Until a level has this many tables, a loaded or ingested table must be 8 times smaller than
/// others to count as small. Otherwise all loaded data would be written twice.
const LOADED_TABLE_COUNT_MAX: usize = 1024;
/// A blob file of this size is never small, so that flushes of full memtables are not rewritten.
const SMALL_BLOB_FILE_BYTES: u64 = 256 << 10;

/// The tiny L0 tables of a crowded database are merged once they waste the size of their keyspace's
/// tables divided by this.
const WASTE_DIVISOR: u64 = 16;

/// Returns true if L0 should be merged because the blocks of its tables are mostly unused, or are a
/// large part of the keyspace. Their handles also take more memory than their data.
pub(super) fn wastes_blocks(
    version: &Version,
    options: &KeyspaceOptions,
    context: PickContext,
) -> bool {
    let level0_count = version.level(0).tables().len();
    if level0_count == 0 || !is_crowded(context.keyspace_count) {
        return false;
    }
    let is_due = match context.effort.is_urgent() || context.writes_idle {
        true => version.table_count() > 1,
        false => level0_count >= options.level0_tables as usize,
    };
    let table_bytes = version.levels().iter().map(|it| it.bytes() - it.blob_bytes()).sum::<u64>();
    is_due && level0_count as u64 * DISK_BLOCK_BYTES / 2 >= table_bytes / WASTE_DIVISOR
}

impl Picker<'_> {
    /// Returns the small blob files that a merge of `inputs` relocates, in ascending order. No
    /// other table refers to them, so the merge releases them.
    pub(super) fn small_blob_files(&self, inputs: &Inputs) -> Vec<u64> {
        let bytes_max = SMALL_BLOB_FILE_BYTES.min(self.options.table_bytes / RUN_MIN as u64);
        let mut referenced_bytes: BTreeMap<u64, u64> = BTreeMap::new();
        let references = inputs.iter().flat_map(|(_, table)| &table.info().blob_references);
        for reference in references.filter(|reference| reference.file_bytes < bytes_max) {
            *referenced_bytes.entry(reference.number).or_default() += reference.bytes;
        }
        let mut size_classes: BTreeMap<u32, Vec<u64>> = BTreeMap::new();
        // The merge may be the smallest step that frees space, so this must not keep it from
        // fitting.
        let mut spare_bytes = self.context.room.preferred_bytes / 4;
        for (number, bytes) in referenced_bytes {
            if self.version.blob_files().get(number).is_some_and(|usage| usage.live_bytes == bytes)
                && bytes <= spare_bytes
            {
                spare_bytes -= bytes;
                let share = (bytes_max / allocated_bytes(bytes)).max(1);
                size_classes.entry(share.ilog(RUN_MIN as u64)).or_default().push(number);
            }
        }
        let mut files: Vec<u64> =
            size_classes.into_values().filter(|files| files.len() >= RUN_MIN).flatten().collect();
        files.sort_unstable();
        files
    }

    /// Plans to merge `count` adjacent small tables of a sorted level.
    pub(super) fn merge_small_tables(&self, count: usize) -> Option<CompactionPlan> {
        (1..LEVEL_COUNT).find_map(|level| {
            let mut runs = self.version.level(level).tables().windows(count);
            let run = runs.find(|run| self.is_small_run(level, run))?;
            let inputs = run.iter().map(|table| (level, Arc::clone(table))).collect();
            Some(self.plan(level, inputs, CompactionAction::Merge)).filter(|plan| self.fits(plan))
        })
    }

    /// Returns true if adjacent tables are small, and merging them should give a single table.
    fn is_small_run(&self, level: usize, run: &[Arc<Table>]) -> bool {
        let weights = || run.iter().map(|table| weight(self.version, table));
        let has_room = self.version.level(level).tables().len() < LOADED_TABLE_COUNT_MAX;
        let is_small = |(table, bytes): (&Arc<Table>, u64)| {
            let is_spared = has_room && table.info().ingested.is_some();
            bytes < self.options.table_bytes / (RUN_MIN as u64).pow(if is_spared { 2 } else { 1 })
        };
        if !run.iter().zip(weights()).all(is_small) {
            return false;
        }
        let (smallest, largest) = (&run[0].info().smallest, &run[run.len() - 1].info().largest);
        // A table that is being built keeps a hash per key, and 3 copies of its index. Those have
        // up to a whole key per block, which the tail omits if the keys share a prefix.
        let metadata_bytes = run.iter().map(|table| {
            let info = table.info();
            let raw_bytes = info.raw_key_bytes.saturating_add(info.raw_value_bytes);
            let block_count = info.entry_count.min(raw_bytes / u64::from(self.options.block_bytes));
            let index_bytes = info.raw_key_bytes / info.entry_count.max(1) * block_count;
            let index_bytes = index_bytes.max(info.file_bytes - info.tail_offset);
            info.entry_count.saturating_mul(16).saturating_add(index_bytes.saturating_mul(4))
        });
        let next_level = self.version.levels().get(level + 1);
        let has_similar_sizes =
            run.len() < RUN_MIN || weights().max() <= Some(weights().sum::<u64>() / 3);
        let overlapping = next_level.map(|next| next.overlapping_tables(smallest, largest));
        // Tables are split on purpose where the tables of the next level end.
        let spans_boundary = overlapping.is_some_and(|mut tables| tables.nth(1).is_some());
        has_similar_sizes
            && !spans_boundary
            && run
                .iter()
                .all(|table| !table.is_busy() && !table.ends_at_split(self.options.table_bytes))
            && metadata_bytes.fold(0, u64::saturating_add) <= self.context.table_metadata_bytes_max
            && !self.version.guard_keys().splits(smallest, largest)
    }
}
