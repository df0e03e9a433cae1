//! The compaction picker, which chooses the next compaction as a pure function of a [`Version`].
//!
//! It implements leveled compaction with dynamic level sizes, like RocksDB's
//! `level_compaction_dynamic_level_bytes`. The size of the last level determines the targets, and
//! each level above it is `level_fanout` times smaller. L0 is compacted directly into the first
//! level that has a target, the *base level*. The last level thus holds about 90% of the data, and
//! space amplification stays near 1.1. A table is *busy* while a compaction has reserved it.
//!
//! Sizes are *weights*: a table's own bytes, plus a fraction of the values that it points to.
//!
//! Guarantees:
//! 1. No input of a plan is busy, and the inputs are closed under overlap. They include every older
//!    L0 table that overlaps a chosen one, and every table down to the output level that overlaps
//!    the range chosen above it. A newer version of a key therefore never moves below an older one.
//! 2. A level needs compaction if its score is at least 1. The highest score is picked first.
//! 3. The estimated output of a plan fits in the disk space that the context allows.
//! 4. Every plan makes progress. A new kind of plan needs its measure in `job::progress`.

mod fit;
mod garbage;
mod inputs;
mod level_size;
mod manual;
mod plan;
mod small_files;

pub(super) use level_size::blob_weight_divisor;
pub use level_size::{LevelTargets, compaction_debt, level_bytes, scores, targets};
pub use manual::{ManualScope, ManualStep};
pub use plan::{CompactionAction, CompactionPlan};

use crate::base::key::{KeyspaceId, SequenceNumber};
use crate::base::limits::LEVEL_COUNT;
use crate::base::options::KeyspaceOptions;
use crate::job::fan_in::mergeable_count;
use crate::job::new_tables::separates_values;
use crate::job::reclaim::{self, Effort};
use crate::job::space::{self, Room};
use crate::version::table::Table;
use crate::version::tables::Version;
use inputs::{
    Inputs, can_trivially_move, extend_to_next_level, is_tombstone_dense, pick_level0,
    pick_sorted_level,
};
use level_size::{level0_score, weight};
use std::borrow::Cow;
use std::sync::Arc;

/// Once a keyspace's range tombstones use more memory than this, tables are rewritten just to apply
/// them, so that they can be discarded.
const RANGE_TOMBSTONE_BYTES_SOFT: usize = 1 << 20;

/// Multiplier for the L0 compaction trigger under a write-only workload. Compacting more tables at
/// once reduces write amplification (puts were 25% faster with 21 MiB memtables), and a large L0
/// hurts only reads.
pub(crate) const WRITE_ONLY_TRIGGER_FACTOR: u32 = 4;

/// An idle database compacts L0 at this many times smaller a share of the data than other levels.
const IDLE_LEVEL0_FACTOR: u64 = 4;

/// Score for dropping tables that are entirely covered by range tombstones.
const SCORE_DROP: f64 = 1000.0;

/// Score for freeing garbage when disk space is short.
const SCORE_URGENT_GARBAGE: f64 = 2.0;

/// The inputs of the picker other than the version and the options.
#[derive(Clone, Copy, Debug)]
pub struct PickContext {
    /// Lower bound on the sequence numbers of all live snapshots.
    pub oldest_reader: SequenceNumber,
    /// The same for the snapshots that a merge preserves, which include overdue expiry cutoffs.
    pub oldest_snapshot: SequenceNumber,
    /// True if scans have skipped long runs of deleted entries, which makes it worthwhile to
    /// compact just to remove them.
    pub has_slow_scans: bool,
    /// The user has asked for the space of the range tombstones up to this sequence number.
    pub reclaim_sequence: SequenceNumber,
    /// True if tables are currently being read.
    pub reads_active: bool,
    /// True if writes are idle, so there is no benefit in deferring compactions.
    pub writes_idle: bool,
    /// How much rewriting garbage is worth.
    pub effort: Effort,
    /// The user has asked for the garbage in the blob files with a smaller number than this.
    pub reclaim_file_number: u64,
    /// The disk space that a compaction may take.
    pub room: Room,
    /// The memory that a compaction may use for the filter and index of one table.
    pub table_metadata_bytes_max: u64,
    /// The memory that a compaction may use for the buffers of its L0 inputs.
    pub merge_bytes_max: u64,
    /// The number of keyspaces in the database.
    pub keyspace_count: usize,
}

/// Picks the compactions of one keyspace.
#[derive(Debug)]
pub struct Picker<'a> {
    keyspace: KeyspaceId,
    version: &'a Arc<Version>,
    /// The keyspace's options, with their sizes scaled to the disk.
    options: Cow<'a, KeyspaceOptions>,
    context: PickContext,
}

impl<'a> Picker<'a> {
    /// Creates a picker for the current version of a keyspace.
    pub fn new(
        keyspace: KeyspaceId,
        version: &'a Arc<Version>,
        options: &'a KeyspaceOptions,
        context: PickContext,
    ) -> Picker<'a> {
        Picker {
            keyspace,
            version,
            options: space::scale(options, context.room.step_bytes),
            context,
        }
    }

    /// Returns the most urgent compaction and its score. Returns `None` if no compaction is needed,
    /// or if the required inputs are busy or their output does not fit on the disk.
    pub fn pick(&self) -> Option<(f64, CompactionPlan)> {
        // Dropping tables frees space at almost no cost, so it takes priority.
        if let Some(plan) = self.drop_covered_tables() {
            return Some((SCORE_DROP, plan));
        }
        let scores = adjusted_scores(self.version, &self.options, self.context);
        // When space is short, garbage goes first, unless a level has fallen far behind too.
        if self.context.effort.is_urgent()
            && scores.iter().all(|score| *score < SCORE_URGENT_GARBAGE)
            && let Some(plan) = self.free_garbage()
        {
            return Some((SCORE_URGENT_GARBAGE, plan));
        }
        let mut levels_by_score: Vec<usize> =
            (0..LEVEL_COUNT - 1).filter(|&level| scores[level] >= 1.0).collect();
        tiny_sort::stable::sort_by(&mut levels_by_score, |&a, &b| scores[b].total_cmp(&scores[a]));
        levels_by_score
            .into_iter()
            .find_map(|level| Some((scores[level], self.compact_level(level)?)))
            .or_else(|| {
                let plan = self.apply_tombstones().or_else(|| self.free_garbage());
                Some((1.0, plan.or_else(|| self.merge_small_tables(small_files::RUN_MIN))?))
            })
    }

    fn plan(
        &self,
        output_level: usize,
        inputs: Inputs,
        action: CompactionAction,
    ) -> CompactionPlan {
        let relocated_files = match action {
            CompactionAction::Merge => self.small_blob_files(&inputs),
            _ => Vec::new(),
        };
        let mut options = self.options.clone().into_owned();
        if let Cow::Owned(_) = self.options {
            // A scaled table size varies with the capacity. Whenever it fell, the rewrite of a full
            // table would leave a tiny second one.
            let bytes: u64 = inputs.iter().map(|(_, table)| weight(self.version, table)).sum();
            let table_count = ((bytes + options.table_bytes / 4 * 3) / options.table_bytes).max(1);
            options.table_bytes = options.table_bytes.max(bytes / table_count);
        }
        let value_bytes =
            inputs.iter().map(|(_, it)| it.info().raw_value_bytes + it.info().blob_bytes);
        let is_large = separates_values(value_bytes.sum(), self.context.keyspace_count);
        options.blob_min_bytes.take_if(|_| !is_large);
        let oldest_snapshot = self.context.oldest_snapshot;
        CompactionPlan {
            keyspace: self.keyspace,
            output_level,
            is_unpinned: inputs.iter().all(|(_, table)| table.info().is_unpinned(oldest_snapshot)),
            inputs,
            action,
            relocated_files,
            overlap_bytes_max: None,
            version: Arc::clone(self.version),
            options,
        }
    }

    fn base_level(&self) -> usize {
        targets(&level_bytes(self.version), &self.options).base_level
    }

    /// Returns the number of L0 tables that one compaction can merge.
    fn level0_count(&self) -> usize {
        mergeable_count(self.version.level(0).tables(), &self.options, self.context.merge_bytes_max)
    }

    fn drop_covered_tables(&self) -> Option<CompactionPlan> {
        let covered = self.version.covered_tables().iter();
        let inputs: Inputs = covered
            .filter(|covered| {
                covered.covered_since <= self.context.oldest_reader && !covered.table.is_busy()
            })
            .map(|covered| (covered.level, Arc::clone(&covered.table)))
            .collect();
        Some(self.plan(inputs.last()?.0, inputs, CompactionAction::Drop))
    }

    fn compact_level(&self, level: usize) -> Option<CompactionPlan> {
        let (output_level, inputs) = match level {
            0 => pick_level0(self.version, self.base_level(), self.level0_count())?,
            _ => pick_sorted_level(self.version, level)?,
        };
        self.push_down(level, output_level, inputs)
    }

    /// Plans to move or merge `inputs`, of which the newest are in `level`, into `output_level`.
    fn push_down(
        &self,
        level: usize,
        output_level: usize,
        inputs: Inputs,
    ) -> Option<CompactionPlan> {
        let must_merge = inputs.iter().any(|(_, table)| self.blocking_tombstone_count(table) > 0);
        if !must_merge
            && can_trivially_move(self.version, level, output_level, &inputs, &self.options)
        {
            return self.fit(self.plan(output_level, inputs, CompactionAction::TrivialMove));
        }
        let extended =
            (level == 0).then(|| extend_to_next_level(self.version, output_level, &inputs));
        let merge = |(level, inputs)| self.plan(level, inputs, CompactionAction::Merge);
        let extended = extended.flatten().map(merge).filter(|plan| self.fits(plan));
        extended.or_else(|| self.fit(merge((output_level, inputs))))
    }

    /// Plans to rewrite a table, and to relocate its values in `files`. The table stays in its
    /// level, so the order of versions cannot change. L0 is ordered by age, so it is compacted as
    /// usual.
    fn rewrite(&self, level: usize, table: &Arc<Table>, files: &[u64]) -> Option<CompactionPlan> {
        let (output_level, inputs) = match level {
            _ if table.is_busy() => return None,
            0 => pick_level0(self.version, self.base_level(), self.level0_count())?,
            _ => (level, vec![(level, Arc::clone(table))]),
        };
        let mut plan = self.plan(output_level, inputs, CompactionAction::Merge);
        plan.relocated_files.extend(files);
        plan.relocated_files.sort_unstable();
        plan.relocated_files.dedup();
        self.fit(plan)
    }

    fn apply_tombstones(&self) -> Option<CompactionPlan> {
        let sequence = tombstones_to_apply(self.version, self.context)?;
        let tables = self.version.tables_with_unapplied_tombstones().iter();
        tables
            .filter(|(_, table)| self.version.can_apply_tombstones(table, sequence))
            .find_map(|(level, table)| self.rewrite(*level, table, &[]))
    }
}

/// Returns the sequence number up to which range tombstones are worth rewriting tables for, if any.
fn tombstones_to_apply(version: &Version, context: PickContext) -> Option<SequenceNumber> {
    let bytes = version.range_tombstones().bytes();
    if bytes > if context.has_slow_scans { 0 } else { RANGE_TOMBSTONE_BYTES_SOFT } {
        return Some(context.oldest_snapshot);
    }
    let is_requested = bytes > 0 && context.reclaim_sequence > 0;
    is_requested.then_some(context.reclaim_sequence.min(context.oldest_snapshot))
}

/// Returns the scores adjusted for the workload. A write-only workload raises the L0 trigger. A
/// score is raised to 1 if the level has tombstone-dense tables that slow scans down, if writes are
/// idle and the level is oversized, or if L0 has more tables than one compaction can merge, or
/// tiny ones.
fn adjusted_scores(
    version: &Version,
    options: &KeyspaceOptions,
    context: PickContext,
) -> [f64; LEVEL_COUNT] {
    let mut scores = scores(version, options);
    // Keep the lower trigger if there is a compaction filter, so that it sees new data promptly.
    if !context.reads_active && !context.writes_idle && version.compaction_filter().is_none() {
        scores[0] =
            level0_score(version, options, options.level0_tables * WRITE_ONLY_TRIGGER_FACTOR);
    }
    let level0 = version.level(0).tables();
    if mergeable_count(level0, options, context.merge_bytes_max) < level0.len() {
        scores[0] = scores[0].max(1.0);
    }
    if small_files::wastes_blocks(version, options, context) {
        scores[0] = scores[0].max(1.0);
    }
    for (level, score) in scores.iter_mut().enumerate().take(LEVEL_COUNT - 1) {
        if context.has_slow_scans
            && version.level(level).tables().iter().any(|table| is_tombstone_dense(table))
        {
            *score = score.max(1.0);
        }
        if context.writes_idle && is_oversized(version, options, level) {
            *score = score.max(1.0);
        }
    }
    scores
}

/// Returns true if `level` has a table that overlaps other data, and exceeds `1 / level_fanout` of
/// the next level or may hide that much. The former happens in small databases under writes,
/// because every level may grow to `level_base_bytes`.
fn is_oversized(version: &Version, options: &KeyspaceOptions, level: usize) -> bool {
    let bytes = level_bytes(version);
    let next_level = if level == 0 { targets(&bytes, options).base_level } else { level + 1 };
    let overlaps_level = |other: usize, table: &Table| {
        let info = table.info();
        let mut overlapping =
            version.level(other).overlapping_tables(&info.smallest, &info.largest);
        overlapping.any(|overlapping| overlapping.number() != table.number())
    };
    let first_level = if level == 0 { 0 } else { level + 1 };
    // Each L0 table also costs every read a probe, so less of L0 is tolerated.
    let ratio = u64::from(options.level_fanout) * if level == 0 { IDLE_LEVEL0_FACTOR } else { 1 };
    (bytes[level].saturating_mul(ratio) > bytes[next_level]
        || bytes[level] > 0 && reclaim::hides_much_data(version, level, options.level_fanout))
        && version.level(level).tables().iter().any(|table| {
            (first_level..LEVEL_COUNT).any(|other_level| overlaps_level(other_level, table))
        })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::job::ingest_level::tests::version_of;

    /// Picks a compaction with 2 L0 tables for "d" to "m" above the tables in `below`, while table
    /// number `busy` is reserved. Returns the output level and the input file numbers.
    fn pick_level0_inputs(below: &[(usize, u64, &[u8], &[u8])], busy: u64) -> (usize, Vec<u64>) {
        let level0: [(usize, u64, &[u8], &[u8]); 2] = [(0, 101, b"d", b"m"), (0, 102, b"d", b"m")];
        let version = Arc::new(version_of(&[&level0, below].concat()));
        let tables = version.levels().iter().flat_map(|level| level.tables());
        tables
            .filter(|table| table.number().0 == busy)
            .for_each(|table| assert!(table.try_reserve()));
        let options = KeyspaceOptions { level0_tables: 1, ..KeyspaceOptions::default() };
        let context = PickContext {
            oldest_reader: 0,
            oldest_snapshot: 0,
            has_slow_scans: false,
            reclaim_sequence: 0,
            reads_active: true,
            writes_idle: false,
            merge_bytes_max: u64::MAX,
            keyspace_count: 1,
            effort: Effort::Routine,
            reclaim_file_number: 0,
            room: Room::UNLIMITED,
            table_metadata_bytes_max: u64::MAX,
        };
        let (_, plan) = Picker::new(KeyspaceId(0), &version, &options, context).pick().unwrap();
        let mut numbers: Vec<u64> = plan.inputs.iter().map(|(_, table)| table.number().0).collect();
        numbers.sort_unstable();
        (plan.output_level, numbers)
    }

    #[test]
    fn level0_compaction_extends_to_small_next_level() {
        // The output must not overlap any table that remains in its level. Table 2 overlaps only
        // table 1, not the L0 tables.
        let below: [(usize, u64, &[u8], &[u8]); 4] =
            [(5, 1, b"b", b"e"), (6, 2, b"a", b"c"), (6, 3, b"f", b"g"), (6, 4, b"x", b"z")];
        assert_eq!(pick_level0_inputs(&below, 0), (6, vec![1, 2, 3, 101, 102]));
        assert_eq!(
            pick_level0_inputs(&below, 2),
            (5, vec![1, 101, 102]),
            "table 2 is reserved by another job"
        );
    }

    #[test]
    fn level0_compaction_excludes_large_or_disjoint_next_level() {
        let keys: [&[u8]; 4] = [b"e", b"f", b"g", b"h"];
        let mut below: Vec<_> = keys.iter().zip(2..).map(|(key, id)| (6, id, *key, *key)).collect();
        below.push((5, 1, b"b", b"e"));
        assert_eq!(pick_level0_inputs(&below, 0), (5, vec![1, 101, 102]));
        let disjoint: [(usize, u64, &[u8], &[u8]); 2] = [(5, 1, b"b", b"e"), (6, 2, b"x", b"z")];
        assert_eq!(pick_level0_inputs(&disjoint, 0), (5, vec![1, 101, 102]));
    }
}
