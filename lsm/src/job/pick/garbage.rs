//! Picks the compactions whose purpose is to free garbage. Each must free a share of what it
//! rewrites, which the keyspace's [`Effort`](reclaim::Effort) sets.

use crate::base::limits::LEVEL_COUNT;
use crate::job::blob_gc::Collection;
use crate::job::pick::inputs::{key_range_of, push_down_inputs};
use crate::job::pick::level_size::weight;
use crate::job::pick::{CompactionPlan, Picker};
use crate::job::reclaim;
use crate::version::table::Table;
use std::sync::Arc;

/// Unless space is short, a merge must free the table size divided by this.
const YIELD_MIN_DIVISOR: u64 = 64;
/// When space is short, hidden entries go before blob files if they are at least the garbage
/// divided by this. Collecting a file earlier would relocate many dead values.
const HIDDEN_DIVISOR: u64 = 4;

impl Picker<'_> {
    pub(super) fn free_garbage(&self) -> Option<CompactionPlan> {
        let Some(percent) = self.context.effort.rewrite_percent() else {
            return self.collect_blob_files();
        };
        let merge =
            || self.rewrite_wasteful_table(percent).or_else(|| self.merge_hiding_table(percent));
        if self.context.effort.is_urgent() {
            let garbage_bytes = self.version.size(self.context.oldest_snapshot).garbage_bytes;
            let hidden_bytes = garbage_bytes - self.version.blob_files().garbage_bytes();
            if hidden_bytes < garbage_bytes / HIDDEN_DIVISOR {
                return self.collect_blob_files().or_else(merge);
            }
        }
        // Blob files come last, because the merges turn more of their values into garbage.
        merge().or_else(|| self.collect_blob_files())
    }

    fn rewrite_wasteful_table(&self, percent: u64) -> Option<CompactionPlan> {
        let wasteful = self.version.tables().filter_map(|(level, table)| {
            let bytes =
                reclaim::freed_by_rewrite(self.version, table, self.context.oldest_snapshot)
                    + u64::from(level == LEVEL_COUNT - 1) * self.blocking_tombstone_count(table);
            let freed_percent = bytes.saturating_mul(100) / table.info().file_bytes.max(1);
            (bytes > 0 && freed_percent >= percent).then_some((freed_percent, level, table))
        });
        best_first(wasteful).find_map(|(level, table)| self.rewrite(level, table, &[]))
    }

    /// Pushes down the tables that hide the most data for the cost of merging them with it.
    fn merge_hiding_table(&self, percent: u64) -> Option<CompactionPlan> {
        let version = self.version;
        let bytes_min = match self.context.effort.is_urgent() {
            true => 1,
            false => self.options.table_bytes / YIELD_MIN_DIVISOR,
        };
        let upper_tables = version
            .tables()
            .filter(|(level, table)| (1..LEVEL_COUNT - 1).contains(level) && !table.is_busy());
        let sorted = upper_tables.map(|(level, table)| {
            let merged = version.tables_below(level, table).chain([table]);
            (self.may_free(level, table), self.weight(merged), level, table)
        });
        let hiding = self.level0_yield().into_iter().chain(sorted).filter_map(
            |(hidden_bytes, cost, level, table)| {
                let freed_percent = hidden_bytes.saturating_mul(100) / cost.max(1);
                (hidden_bytes >= bytes_min && freed_percent >= percent).then_some((
                    freed_percent,
                    level,
                    table,
                ))
            },
        );
        best_first(hiding).find_map(|(level, table)| {
            if level == 0 {
                return self.compact_level(0);
            }
            let (output_level, inputs) = push_down_inputs(version, level, table)?;
            self.push_down(level, output_level, inputs)
        })
    }

    /// Returns what pushing down `table` may free.
    fn may_free(&self, level: usize, table: &Table) -> u64 {
        reclaim::may_hide(self.version, level, table) + self.blocking_tombstone_count(table)
    }

    /// Returns the tombstones of `table` that a merge must drop because deletes wait for space.
    /// Even those that hide nothing hold the share of the deletes.
    pub(super) fn blocking_tombstone_count(&self, table: &Table) -> u64 {
        let has_waiting_deletes = self.context.effort == reclaim::Effort::Exhaustive;
        u64::from(has_waiting_deletes && table.info().is_unpinned(self.context.oldest_snapshot))
            * table.droppable_tombstone_count()
    }

    /// Returns the data that L0 may hide, the cost of freeing it, the level and one of its tables.
    fn level0_yield(&self) -> Option<(u64, u64, usize, &Arc<Table>)> {
        let (version, level0) = (self.version, self.version.level(0));
        let (smallest, largest) = key_range_of(level0.tables().iter())?;
        let hidden_bytes: u64 = level0.tables().iter().map(|table| self.may_free(0, table)).sum();
        // Deletes often concern few tables of the last level, which only shows once they have left
        // L0.
        let deepest_level =
            if hidden_bytes > 2 * level0.bytes() { self.base_level() } else { LEVEL_COUNT - 1 };
        let levels = version.levels()[..=deepest_level].iter();
        let merged = levels.flat_map(|level| level.overlapping_tables(smallest, largest));
        Some((hidden_bytes, self.weight(merged), 0, level0.tables().first()?))
    }

    fn weight<'t>(&self, tables: impl Iterator<Item = &'t Arc<Table>>) -> u64 {
        tables.map(|table| weight(self.version, table)).sum()
    }

    fn collect_blob_files(&self) -> Option<CompactionPlan> {
        let (effort, spare_bytes) = (self.context.effort, self.relocation_bytes_max());
        let (number, table_bytes) = (self.context.reclaim_file_number, self.options.table_bytes);
        let collection = Collection::new(self.version, effort, number, spare_bytes, table_bytes);
        collection.rewrites().into_iter().find_map(|(level, table)| {
            self.rewrite(level, table, &collection.relocated_files(table))
        })
    }

    /// Returns the disk space that relocated values may take. The rest is for their tables.
    pub(super) fn relocation_bytes_max(&self) -> u64 {
        self.context.room.preferred_bytes / 4 * 3
    }
}

/// Orders `(yield, level, table)` candidates by descending yield.
fn best_first<'t>(
    candidates: impl Iterator<Item = (u64, usize, &'t Arc<Table>)>,
) -> impl Iterator<Item = (usize, &'t Arc<Table>)> {
    let mut candidates: Vec<_> = candidates.collect();
    tiny_sort::stable::sort_by_key(&mut candidates, |(freed_percent, ..)| {
        std::cmp::Reverse(*freed_percent)
    });
    candidates.into_iter().map(|(_, level, table)| (level, table))
}
