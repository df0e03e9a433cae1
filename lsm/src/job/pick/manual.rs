//! Plans the steps of a manual compaction. No table may be busy.

use crate::base::key::SequenceNumber;
use crate::base::limits::LEVEL_COUNT;
use crate::job::blob_gc;
use crate::job::fan_in::mergeable_count;
use crate::job::pick::inputs::{
    Inputs, can_trivially_move, key_range_of, push_down_inputs, spans_guard_key,
};
use crate::job::pick::small_files::RUN_MIN;
use crate::job::pick::{CompactionAction, CompactionPlan, Picker};
use crate::version::table::Table;
use std::collections::BTreeSet;
use std::sync::Arc;

const LAST_LEVEL: usize = LEVEL_COUNT - 1;
/// A manual compaction merges the blob files below the table size divided by this.
const SMALL_BLOB_FILE_DIVISOR: u64 = 64;

/// The tables that a manual compaction concerns.
#[derive(Clone, Copy, Debug)]
pub struct ManualScope<'k> {
    /// The smallest and largest key, or `None` for all keys.
    pub range: Option<(&'k [u8], &'k [u8])>,
    /// The last sequence number at the start. Newer L0 tables may stay in L0.
    pub sequence: SequenceNumber,
    /// The next file number at the start. Newer tables of the last level are the outputs.
    pub file_number: u64,
}

/// The next step of a manual compaction.
#[derive(Debug)]
pub enum ManualStep {
    /// Run the plan, and ask again.
    Next(CompactionPlan),
    /// Run the plan, which completes the work.
    Last(CompactionPlan),
    /// Nothing is left to do.
    Done,
    /// The smallest possible step does not fit on the disk.
    NoSpace,
}

impl Picker<'_> {
    /// Returns the next step of compacting `scope` into the last level. If the memory and the disk
    /// allow, a single merge does it.
    pub fn manual_step(&self, scope: ManualScope<'_>) -> ManualStep {
        let is_pending = |(level, table): &(usize, &Arc<Table>)| {
            scope.range.is_none_or(|(smallest, largest)| table.overlaps(smallest, largest))
                && match *level {
                    0 => table.info().sequence_min <= scope.sequence,
                    LAST_LEVEL => {
                        table.number().0 < scope.file_number && !self.is_fully_compacted(table)
                    }
                    _ => true,
                }
        };
        let Some((level, table)) = self.version.tables().find(is_pending) else {
            let merge = [RUN_MIN, 2]
                .into_iter()
                .filter(|_| scope.range.is_none())
                .find_map(|count| self.merge_small_tables(count));
            return merge.map_or(ManualStep::Done, ManualStep::Next);
        };
        let level0 = self.version.level(0).tables();
        let surplus = level0.iter().rev().nth(self.level0_count());
        let has_surplus =
            level == 0 && surplus.is_some_and(|table| table.info().sequence_max <= scope.sequence);
        if !has_surplus
            && let Some(plan) = self.merge_all(scope.range).filter(|plan| self.fits(plan))
        {
            return ManualStep::Last(plan);
        }
        let step = self.drop_covered_tables().or_else(|| match level {
            0 | LAST_LEVEL => self.rewrite(level, table, &[]),
            _ => {
                let (output_level, inputs) = push_down_inputs(self.version, level, table)?;
                self.fit(self.plan(output_level, inputs, CompactionAction::Merge))
            }
        });
        step.map_or(ManualStep::NoSpace, ManualStep::Next)
    }

    /// Plans one compaction into the last level of all tables that overlap `range`.
    ///
    /// The range widens from level to level. Tables in deeper levels that overlap a chosen table
    /// are older and must be included, while tables in higher levels are newer and may stay. Only
    /// the oldest L0 tables that fit in memory are included.
    fn merge_all(&self, range: Option<(&[u8], &[u8])>) -> Option<CompactionPlan> {
        let (version, options) = (self.version, &*self.options);
        let all_tables = version.levels().iter().flat_map(|level| level.tables());
        let (mut smallest, mut largest) = match range {
            Some(range) => range,
            None => key_range_of(all_tables)?,
        };
        let mut inputs: Inputs = Vec::new();
        for level in 0..LEVEL_COUNT {
            loop {
                let overlapping = || version.level(level).overlapping_tables(smallest, largest);
                let Some((low, high)) = key_range_of(overlapping()) else { break };
                let range_grew = low < smallest || high > largest;
                (smallest, largest) = (low.min(smallest), high.max(largest));
                // In L0 a wider range may overlap more tables. A sorted level needs only one pass.
                if !range_grew || level > 0 {
                    let chosen: Vec<_> = if level == 0 {
                        let mut tables: Vec<_> = overlapping().collect();
                        tables.split_off(
                            tables.len()
                                - mergeable_count(&tables, options, self.context.merge_bytes_max),
                        )
                    } else {
                        version.level(level).overlapping_tables(low, high).collect()
                    };
                    inputs.extend(chosen.into_iter().map(|table| (level, Arc::clone(table))));
                    break;
                }
            }
        }
        let level = inputs.first()?.0;
        // L0 tables may hold several versions of a key for snapshots that no longer exist, so merge
        // them.
        let is_move = (1..LAST_LEVEL).contains(&level)
            && can_trivially_move(version, level, LAST_LEVEL, &inputs, options)
            && inputs.iter().all(|(_, table)| self.is_fully_compacted(table));
        let action = if is_move { CompactionAction::TrivialMove } else { CompactionAction::Merge };
        Some(self.plan(LAST_LEVEL, inputs, action))
    }

    /// Returns true if rewriting `table` in the last level would change nothing. With a compaction
    /// filter that is never known, because its decisions may have changed.
    fn is_fully_compacted(&self, table: &Table) -> bool {
        let info = table.info();
        // An external table holds all of its values itself, without a dictionary.
        let may_have_large_values = info.ingested.is_some()
            && info.blob_count == 0
            && self.options.blob_min_bytes.is_some_and(|bytes| {
                info.raw_value_bytes / info.entry_count.max(1) >= u64::from(bytes) / 4
            });
        info.tombstone_count == 0
            && !may_have_large_values
            && info.snapshot_bytes == 0
            && !self.version.has_unapplied_tombstones(table)
            && !spans_guard_key(self.version, table)
            && self.version.compaction_filter().is_none()
    }

    /// Returns the blob files that a manual compaction of all keys releases: those with garbage,
    /// small ones that can be merged, and all of them if the keyspace no longer separates values.
    pub fn manual_blob_files(&self) -> BTreeSet<u64> {
        let is_disabled = self.options.blob_min_bytes.is_none();
        let usages = self.version.blob_files().files().iter();
        let wasteful = usages.filter(|usage| is_disabled || usage.garbage_bytes() > 0);
        let mut files: BTreeSet<u64> = wasteful.map(|usage| usage.file.number().0).collect();
        let bytes_max = self.options.table_bytes / SMALL_BLOB_FILE_DIVISOR;
        for (_, table) in self.version.tables().filter(|(level, _)| *level > 0) {
            let references = table.info().blob_references.iter();
            let small = references.filter(|reference| reference.file_bytes < bytes_max);
            if small.clone().nth(1).is_some() {
                files.extend(small.map(|reference| reference.number));
            }
        }
        files
    }

    /// Returns those of `files` whose values fit on the disk together, in ascending order.
    pub fn relocation_batch(&self, files: &BTreeSet<u64>) -> Vec<u64> {
        let usages = files.iter().filter_map(|&number| self.version.blob_files().get(number));
        blob_gc::batch(usages.collect(), self.relocation_bytes_max())
    }

    /// Returns the next step of relocating all values out of `files`, which must be in ascending
    /// order: the rewrite of one table that refers to them and has a number below `number_limit`.
    ///
    /// Values can grow when they lose their dictionary. It skips a table without room for that.
    pub fn relocation_step(&self, files: &[u64], number_limit: u64) -> ManualStep {
        let is_pending = |(level, table): &(usize, &Arc<Table>)| {
            let mut references = table.info().blob_references.iter();
            *level > 0
                && table.number().0 < number_limit
                && references.any(|reference| files.binary_search(&reference.number).is_ok())
        };
        let step = self.version.tables().filter(is_pending).find_map(|(level, table)| {
            let step = self.rewrite(level, table, files).map(ManualStep::Next);
            step.or((table.growth_factor() == 1).then_some(ManualStep::NoSpace))
        });
        step.unwrap_or(ManualStep::Done)
    }
}
