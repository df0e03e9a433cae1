//! [`CompactionPlan`], the description of one compaction.

use crate::base::key::KeyspaceId;
use crate::base::options::KeyspaceOptions;
use crate::job::new_tables::TABLE_OVERHEAD_BYTES_MAX;
use crate::job::pick::inputs::key_range_of;
use crate::job::space::DISK_BLOCK_BYTES;
use crate::version::garbage::share_of;
use crate::version::table::Table;
use crate::version::tables::Version;
use std::sync::Arc;

/// Keeps estimates from overflowing. No disk holds a table that grows this much.
const GROWTH_FACTOR_MAX: u64 = 1 << 24;

/// What a compaction does with its inputs.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum CompactionAction {
    /// Merge the inputs into new tables.
    Merge,
    /// Move the inputs to the output level without reading them (a trivial move).
    TrivialMove,
    /// Drop the inputs, because range tombstones cover all of their entries.
    Drop,
}

/// A description of one compaction.
#[derive(Clone, Debug)]
pub struct CompactionPlan {
    /// The keyspace to compact.
    pub keyspace: KeyspaceId,
    /// The level that receives the output.
    pub output_level: usize,
    /// The input tables with their levels. L0 tables come first, newest first.
    pub inputs: Vec<(usize, Arc<Table>)>,
    /// Whether the inputs are merged, moved or dropped.
    pub action: CompactionAction,
    /// The blob files whose values are relocated to new files, in ascending order.
    pub relocated_files: Vec<u64>,
    /// If set, an output table overlaps at most this much of the level below it, and 1 more table.
    pub overlap_bytes_max: Option<u64>,
    /// True if no snapshot is older than an entry of the inputs.
    pub is_unpinned: bool,
    /// The version from which the plan was picked.
    pub version: Arc<Version>,
    /// The keyspace's options.
    pub options: KeyspaceOptions,
}

impl CompactionPlan {
    /// Reserves all inputs. Returns false, with none reserved, if any input is busy.
    pub fn reserve(&self) -> bool {
        for (index, (_, table)) in self.inputs.iter().enumerate() {
            if !table.try_reserve() {
                self.inputs[..index].iter().for_each(|(_, reserved)| reserved.release());
                return false;
            }
        }
        true
    }

    /// Releases the reservation of all inputs.
    pub fn release(&self) {
        self.inputs.iter().for_each(|(_, table)| table.release());
    }

    /// Returns true if the inputs stay in their level.
    pub(crate) fn is_in_place(&self) -> bool {
        self.inputs.iter().all(|(level, _)| *level == self.output_level)
    }

    /// Returns true if no table below the output level overlaps the inputs.
    pub fn is_bottommost(&self) -> bool {
        let Some((smallest, largest)) = self.key_range() else { return true };
        let lower_levels = &self.version.levels()[self.output_level + 1..];
        lower_levels
            .iter()
            .all(|level| level.overlapping_tables(smallest, largest).next().is_none())
    }

    /// Estimates the size of the files that the compaction writes. If `keeps_all` is set, it
    /// assumes that every entry is kept.
    pub fn output_bytes(&self, keeps_all: bool) -> u64 {
        if self.action != CompactionAction::Merge {
            return 0;
        }
        let (mut written_bytes, mut total_bytes, mut dropped_bytes) = (0, 0, 0u64);
        // Otherwise the entries that the inputs hide may be in other tables.
        let is_bottommost = self.is_bottommost();
        for (level, table) in &self.inputs {
            let info = table.info();
            written_bytes += self.rewritten_bytes(table).saturating_mul(table.growth_factor());
            total_bytes += info.total_bytes();
            dropped_bytes += share_of(info, table.deleted_bytes());
            if is_bottommost {
                dropped_bytes += self.version.hidden_by(*level, table);
            }
        }
        // The estimate of the dropped entries has an error, so a part of them counts as kept.
        let dropped_share = (dropped_bytes as f64 / total_bytes.max(1) as f64).min(1.0) * 0.875;
        let kept_share = if keeps_all { 1.0 } else { 1.0 - dropped_share };
        (written_bytes as f64 * kept_share) as u64 + self.split_count() * DISK_BLOCK_BYTES
    }

    /// Estimates the whole blocks that the first and last keys of the outputs add to the manifest
    /// and its mirror. The reserve covers smaller edits until the manifest is rewritten.
    pub(crate) fn edit_bytes(&self) -> u64 {
        let infos = self.inputs.iter().map(|(_, table)| table.info());
        let key_bytes: usize = infos.map(|info| info.smallest.len() + info.largest.len()).sum();
        let bytes = key_bytes as u64 / (self.inputs.len() as u64).max(1) * self.output_count();
        2 * (bytes - bytes % DISK_BLOCK_BYTES)
    }

    /// Returns true if the compaction is expected to leave as many tables and tombstones, and to
    /// free far less than it adds to the manifest.
    pub(crate) fn frees_nothing(&self) -> bool {
        let drops_tombstones = self.action == CompactionAction::Merge
            && self.is_unpinned
            && self.inputs.iter().any(|(_, table)| table.droppable_tombstone_count() > 0)
            && self.is_bottommost();
        !drops_tombstones
            && self.output_count() >= self.inputs.len() as u64
            && self.output_bytes(true) - self.output_bytes(false) <= self.edit_bytes() / 4
    }

    /// Returns true if this merge reads only tombstones, and there is nothing for them to hide.
    pub(crate) fn has_only_obsolete_tombstones(&self) -> bool {
        let mut infos = self.inputs.iter().map(|(_, table)| table.info());
        self.action == CompactionAction::Merge
            && infos.all(|info| info.tombstone_count == info.entry_count)
            && self.is_bottommost()
    }

    /// Estimates the number of output tables.
    fn output_count(&self) -> u64 {
        let entry_count: u64 = self.inputs.iter().map(|(_, it)| it.info().entry_count).sum();
        match self.action {
            CompactionAction::Merge => {
                entry_count.min(1 + self.output_bytes(true) / self.options.table_bytes)
            }
            CompactionAction::TrivialMove => self.inputs.len() as u64,
            CompactionAction::Drop => 0,
        }
    }

    /// Returns the size of `table` and of those of its values that are relocated.
    fn rewritten_bytes(&self, table: &Table) -> u64 {
        table.info().file_bytes + table.info().bytes_in(&self.relocated_files)
    }

    /// Returns the most that the compaction writes if its entries keep their size. They can grow
    /// through new options, a merge operator or a compaction filter.
    pub(crate) fn steady_bytes(&self) -> u64 {
        let bytes: u64 = self.inputs.iter().map(|(_, table)| self.rewritten_bytes(table)).sum();
        let table_count = self.inputs.len() as u64 + self.split_count();
        // An output may also end wherever a table of the next level does.
        let next_level = self.version.levels().get(self.output_level + 1).zip(self.key_range());
        let boundary_count = next_level.map_or(0, |(level, (smallest, largest))| {
            level.overlapping_tables(smallest, largest).count() as u64
        });
        bytes
            + bytes / 64
            + table_count * TABLE_OVERHEAD_BYTES_MAX
            + boundary_count * DISK_BLOCK_BYTES
    }

    /// Returns true if an earlier compaction of an input has outgrown its space.
    pub(crate) fn is_growing(&self) -> bool {
        self.inputs.iter().any(|(_, table)| table.growth_factor() > 1)
    }

    /// Records that the compaction had no room for more than `written_bytes`. The estimates for its
    /// inputs at least double, so a compaction that cannot fit is soon no longer picked.
    pub(crate) fn record_overflow(&self, written_bytes: u64) {
        let bytes: u64 = self.inputs.iter().map(|(_, table)| self.rewritten_bytes(table)).sum();
        for (_, table) in &self.inputs {
            let factor = 2 * table.growth_factor().max(written_bytes / bytes.max(1));
            table.set_growth_factor(factor.min(GROWTH_FACTOR_MAX));
        }
    }

    /// Returns how often `overlap_bytes_max` splits the output at most.
    fn split_count(&self) -> u64 {
        let Some((bytes_max, (smallest, largest))) = self.overlap_bytes_max.zip(self.key_range())
        else {
            return 0;
        };
        let tables =
            self.version.level(self.output_level + 1).overlapping_tables(smallest, largest);
        tables.map(|table| table.info().file_bytes.min(bytes_max)).sum::<u64>() / bytes_max
    }

    /// Returns the smallest and largest key of the inputs, or `None` if there are no inputs.
    pub fn key_range(&self) -> Option<(&[u8], &[u8])> {
        key_range_of(self.inputs.iter().map(|(_, table)| table))
    }
}
