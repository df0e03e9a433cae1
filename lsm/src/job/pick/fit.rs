//! Divides a compaction into steps when its output does not fit in the free disk space.
//!
//! A compaction needs space for its whole output before it frees any input. The smallest step
//! merges one table with little more than one below it, so any amount of data can be compacted in
//! the space of about 2 tables:
//!
//! - A large ingested table is first rewritten alone, which splits it.
//! - A table that overlaps too much of the next level is first split at that level's boundaries.
//! - L0 is merged a few tables at a time. If its output level is too large for that, the output
//!   level is pushed down first. If it is the last level, L0 goes to the level above it.

use crate::base::key::SEQUENCE_MAX;
use crate::base::limits::LEVEL_COUNT;
use crate::job::pick::inputs::pick_level0;
use crate::job::pick::{CompactionAction, CompactionPlan, Picker};
use crate::job::space::Room;

impl Picker<'_> {
    /// Estimates the disk space that `plan` takes while it runs.
    pub fn output_bytes(&self, plan: &CompactionPlan) -> u64 {
        let has_snapshots = self.context.oldest_snapshot < SEQUENCE_MAX;
        if !has_snapshots && plan.has_only_obsolete_tombstones() {
            return 0;
        }
        plan.output_bytes(has_snapshots || !self.context.room.trusts_estimates) + plan.edit_bytes()
    }

    /// Returns true if `plan` leaves enough disk space to writers and other compactions.
    pub(super) fn fits(&self, plan: &CompactionPlan) -> bool {
        self.output_bytes(plan) <= self.context.room.preferred_bytes
            && plan.output_bytes(true) <= self.context.room.safe_bytes
            && self.spares_manifest(plan)
    }

    /// Returns false if `plan` would take the room for a rewrite of the manifest, to no benefit.
    fn spares_manifest(&self, plan: &CompactionPlan) -> bool {
        plan.edit_bytes() <= self.context.room.edit_bytes || !plan.frees_nothing()
    }

    /// Returns `plan` if it fits, or else its first step. Returns `None` if there is no room for
    /// that either.
    pub(super) fn fit(&self, plan: CompactionPlan) -> Option<CompactionPlan> {
        if plan.action == CompactionAction::TrivialMove {
            return Some(plan).filter(|plan| self.spares_manifest(plan));
        }
        if self.fits(&plan) {
            return Some(plan);
        }
        // Only a step that may free space can take the last of it.
        let Room { safe_bytes, max_bytes, .. } = self.context.room;
        let is_possible = |plan: &CompactionPlan| {
            self.output_bytes(plan)
                <= if plan.is_growing() { safe_bytes.min(max_bytes) } else { max_bytes }
                && self.spares_manifest(plan)
        };
        self.first_step(&plan).filter(is_possible).or(Some(plan).filter(is_possible))
    }

    fn first_step(&self, plan: &CompactionPlan) -> Option<CompactionPlan> {
        let (level, table) = plan.inputs.first()?;
        // Other tables may owe their size to one key, so that rewriting them would never end.
        let oversized = plan.inputs.iter().find(|(level, table)| {
            let info = table.info();
            *level > 0 && info.ingested.is_some() && info.file_bytes > 2 * self.options.table_bytes
        });
        if let Some(input) = oversized.filter(|_| plan.inputs.len() > 1) {
            return Some(self.plan(input.0, vec![input.clone()], CompactionAction::Merge));
        }
        let lower_tables = || plan.inputs.iter().filter(|(other, _)| other > level);
        let lower_bytes: u64 = lower_tables().map(|(_, table)| table.info().file_bytes).sum();
        // Splitting at every boundary could take more disk blocks than the reserve has.
        let overlap_bytes_max = self.context.room.step_bytes / 2;
        if *level > 0 {
            let inputs = vec![(*level, table.clone())];
            let split = || CompactionPlan {
                overlap_bytes_max: Some(overlap_bytes_max),
                ..self.plan(*level, inputs, CompactionAction::Merge)
            };
            let last_bytes = lower_tables().next_back()?.1.info().file_bytes;
            return (lower_bytes - last_bytes > overlap_bytes_max).then(split);
        }
        let step_bytes = self.context.room.preferred_bytes.max(self.options.table_bytes);
        let output_level = match plan.output_level {
            level if lower_bytes <= step_bytes / 2 => level,
            level if level < LEVEL_COUNT - 1 => return self.compact_level(level),
            level => level - 1,
        };
        let mut count = self.level0_count();
        loop {
            let (level, inputs) = pick_level0(self.version, output_level, count)?;
            let step = CompactionPlan {
                overlap_bytes_max: (output_level < plan.output_level).then_some(overlap_bytes_max),
                ..self.plan(level, inputs, CompactionAction::Merge)
            };
            if count == 1 || self.fits(&step) {
                return Some(step);
            }
            count = count * 2 / 3;
        }
    }
}
