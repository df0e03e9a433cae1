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

mod level_size;
mod manual;

pub(super) use level_size::blob_weight_divisor;
pub use level_size::{LevelTargets, compaction_debt, level_bytes, scores, targets};
pub use manual::{pick_level0_surplus, pick_manual_compaction, pick_manual_relocation};

use crate::base::key::{KeyspaceId, SequenceNumber};
use crate::base::limits::LEVEL_COUNT;
use crate::base::options::KeyspaceOptions;
use crate::job::blob_gc::{self, Collection, Thoroughness};
use crate::job::fan_in::mergeable_count;
use crate::job::reclaim;
use crate::version::table::Table;
use crate::version::tables::Version;
use level_size::level0_score;
use std::sync::Arc;

/// Once a keyspace's range tombstones use more memory than this, tables are rewritten just to apply
/// them, so that they can be discarded.
const RANGE_TOMBSTONE_BYTES_SOFT: usize = 1 << 20;

/// Minimum number of tombstones in a tombstone-dense table.
const DENSE_TOMBSTONES_MIN: u64 = 256;

/// Multiplier for the L0 compaction trigger under a write-only workload. Compacting more tables at
/// once reduces write amplification (puts were 25% faster with 21 MiB memtables), and a large L0
/// hurts only reads.
pub(crate) const WRITE_ONLY_TRIGGER_FACTOR: u32 = 4;

/// An idle database compacts L0 at this many times smaller a share of the data than other levels.
const IDLE_LEVEL0_FACTOR: u64 = 4;

/// Score for dropping tables that are entirely covered by range tombstones.
const SCORE_DROP: f64 = 1000.0;

/// Score for collecting blob files that hold more garbage than live values.
const SCORE_OVERDUE_GARBAGE: f64 = 2.0;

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

    /// Returns the smallest and largest key of the inputs, or `None` if there are no inputs.
    pub fn key_range(&self) -> Option<(&[u8], &[u8])> {
        key_range_of(self.inputs.iter().map(|(_, table)| table))
    }
}

/// The inputs of the picker other than the version and the options.
#[derive(Clone, Copy, Debug)]
pub struct PickContext {
    /// Lower bound on the sequence numbers of all live snapshots.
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
    /// How thoroughly blob files are garbage collected.
    pub thoroughness: Thoroughness,
    /// The memory that a compaction may use for the buffers of its L0 inputs.
    pub merge_bytes_max: u64,
}

/// Returns true if the keyspace needs a compaction, even if the inputs are currently busy.
pub fn needs_compaction(
    version: &Version,
    options: &KeyspaceOptions,
    context: PickContext,
) -> bool {
    adjusted_scores(version, options, context).iter().any(|score| *score >= 1.0)
        || version
            .covered_tables()
            .iter()
            .any(|covered| covered.covered_since <= context.oldest_snapshot)
        || tombstones_to_apply(version, context).is_some_and(|sequence| {
            let mut tables = version.tables_with_unapplied_tombstones().iter();
            tables.any(|(_, table)| version.can_apply_tombstones(table, sequence))
        })
        || wasteful_tables(version, context).next().is_some()
        || !Collection::new(version, context.thoroughness).rewrites().is_empty()
}

/// Returns the tables, with their levels, that an idle database rewrites to free their space.
fn wasteful_tables(
    version: &Version,
    context: PickContext,
) -> impl Iterator<Item = (usize, &Arc<Table>)> {
    let level_count = if context.writes_idle { LEVEL_COUNT } else { 0 };
    (0..level_count)
        .flat_map(|level| version.level(level).tables().iter().map(move |table| (level, table)))
        .filter(move |(_, table)| {
            reclaim::is_worth_rewriting(version, table, context.oldest_snapshot)
        })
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
/// idle and the level is oversized, or if L0 has more tables than one compaction can merge.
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

/// Returns true if more than half of the table's entries are tombstones, and there are enough of
/// them to matter.
fn is_tombstone_dense(table: &Table) -> bool {
    let info = table.info();
    info.tombstone_count >= DENSE_TOMBSTONES_MIN && info.tombstone_count * 2 > info.entry_count
}

/// Returns the most urgent compaction of a keyspace and its score. Returns `None` if no compaction
/// is needed or the required inputs are busy.
pub fn pick(
    keyspace: KeyspaceId,
    version: &Arc<Version>,
    options: &KeyspaceOptions,
    context: PickContext,
) -> Option<(f64, CompactionPlan)> {
    let plan = |output_level, inputs, action| CompactionPlan {
        keyspace,
        output_level,
        inputs,
        action,
        relocated_files: Vec::new(),
        version: Arc::clone(version),
        options: options.clone(),
    };
    let covered = version
        .covered_tables()
        .iter()
        .filter(|covered| covered.covered_since <= context.oldest_snapshot);
    let covered: Inputs = covered
        .filter(|covered| !covered.table.is_busy())
        .map(|covered| (covered.level, Arc::clone(&covered.table)))
        .collect();
    if let Some((level, _)) = covered.last() {
        // Dropping tables frees space at almost no cost, so it takes priority.
        return Some((SCORE_DROP, plan(*level, covered, CompactionAction::Drop)));
    }
    let scores = adjusted_scores(version, options, context);
    let mut levels_by_score: Vec<usize> =
        (0..LEVEL_COUNT - 1).filter(|&level| scores[level] >= 1.0).collect();
    levels_by_score.sort_by(|&a, &b| scores[b].total_cmp(&scores[a]));
    let base_level = targets(&level_bytes(version), options).base_level;
    let level0_count = mergeable_count(version.level(0).tables(), options, context.merge_bytes_max);
    // A table is rewritten within its level, so the order of versions cannot change. L0 is ordered
    // by age, so it is compacted as usual.
    let rewrite = |level: usize, table: &Arc<Table>| {
        let (output_level, inputs) = match level {
            _ if table.is_busy() => return None,
            0 => pick_level0(version, base_level, level0_count)?,
            _ => (level, vec![(level, Arc::clone(table))]),
        };
        Some(plan(output_level, inputs, CompactionAction::Merge))
    };
    let collect_garbage = || {
        let collection = Collection::new(version, context.thoroughness);
        collection.rewrites().into_iter().find_map(|candidate| {
            let relocated_files = collection.relocated_files(candidate.table);
            Some(CompactionPlan { relocated_files, ..rewrite(candidate.level, candidate.table)? })
        })
    };
    // A collector that has fallen behind goes first, unless a level has fallen far behind too. L0
    // then grows until it throttles the writers.
    if blob_gc::is_overdue(version)
        && scores.iter().all(|score| *score < SCORE_OVERDUE_GARBAGE)
        && let Some(plan) = collect_garbage()
    {
        return Some((SCORE_OVERDUE_GARBAGE, plan));
    }
    for level in levels_by_score {
        let inputs = if level == 0 {
            pick_level0(version, base_level, level0_count)
        } else {
            pick_sorted_level(version, level)
        };
        if let Some((output_level, inputs)) = inputs {
            let is_move = can_trivially_move(version, level, output_level, &inputs, options);
            let action =
                if is_move { CompactionAction::TrivialMove } else { CompactionAction::Merge };
            let (output_level, inputs) = match level == 0 && !is_move {
                true => extend_to_next_level(version, output_level, &inputs)
                    .unwrap_or((output_level, inputs)),
                false => (output_level, inputs),
            };
            return Some((scores[level], plan(output_level, inputs, action)));
        }
    }
    let apply_tombstones = || {
        let sequence = tombstones_to_apply(version, context)?;
        let tables = version.tables_with_unapplied_tombstones().iter();
        tables
            .filter(|(_, table)| version.can_apply_tombstones(table, sequence))
            .find_map(|(level, table)| rewrite(*level, table))
    };
    // Garbage collection comes last, because the other rewrites turn more values into garbage.
    let plan = apply_tombstones()
        .or_else(|| wasteful_tables(version, context).find_map(|(level, t)| rewrite(level, t)))
        .or_else(collect_garbage)?;
    Some((1.0, plan))
}

type Inputs = Vec<(usize, Arc<Table>)>;

/// Picks the `count` oldest L0 tables for compaction into the base level, or into a higher level
/// that has leftover tables in the same key range. Returns the output level and the inputs.
fn pick_level0(version: &Version, base_level: usize, count: usize) -> Option<(usize, Inputs)> {
    let level0_tables = version.level(0).tables();
    if level0_tables.iter().any(|table| table.is_busy()) {
        return None;
    }
    let level0_tables = &level0_tables[level0_tables.len() - count..];
    let (smallest, largest) = key_range_of(level0_tables.iter())?;
    // Output to the first level that overlaps the range, so that newer data never moves below
    // older.
    let output_level = (1..base_level)
        .find(|&level| version.level(level).overlapping_tables(smallest, largest).next().is_some())
        .unwrap_or(base_level);
    let inputs = level0_tables.iter().map(|table| (0, Arc::clone(table))).collect();
    add_output_level_inputs(version, output_level, smallest, largest, inputs)
}

/// Extends a compaction to the level below its output level, like Pebble's multilevel compactions,
/// which saves rewriting the output a second time. Returns `None` unless that level overlaps the
/// inputs and adding it at most doubles the size of the job.
fn extend_to_next_level(
    version: &Version,
    output_level: usize,
    inputs: &Inputs,
) -> Option<(usize, Inputs)> {
    let (smallest, largest) = key_range_of(inputs.iter().map(|(_, table)| table))?;
    let next = Some(output_level + 1).filter(|&next| next < LEVEL_COUNT)?;
    let (_, extended_inputs) =
        add_output_level_inputs(version, next, smallest, largest, inputs.clone())?;
    let bytes = total_bytes(inputs);
    (bytes + 1..=2 * bytes)
        .contains(&total_bytes(&extended_inputs))
        .then_some((next, extended_inputs))
}

fn total_bytes(inputs: &Inputs) -> u64 {
    inputs.iter().map(|(_, table)| table.info().file_bytes).sum()
}

/// Picks the table of a sorted level that overlaps the fewest bytes in the next level relative to
/// its own size. Tombstone-dense tables take priority.
fn pick_sorted_level(version: &Version, level: usize) -> Option<(usize, Inputs)> {
    let output_level = level + 1;
    let cost = |table: &Arc<Table>| {
        let info = table.info();
        let overlap = version.level(output_level).overlapping_tables(&info.smallest, &info.largest);
        let overlap: u64 = overlap.map(|lower| lower.info().file_bytes).sum();
        (
            !is_tombstone_dense(table),
            overlap.saturating_mul(1024) / info.file_bytes.max(1),
            info.table_id,
        )
    };
    let mut candidates: Vec<_> =
        unreserved_tables(version, level).map(|table| (cost(table), table)).collect();
    candidates.sort_by_key(|(cost, _)| *cost);
    candidates.into_iter().find_map(|(_, table)| {
        let info = table.info();
        let inputs = vec![(level, Arc::clone(table))];
        add_output_level_inputs(version, output_level, &info.smallest, &info.largest, inputs)
    })
}

/// Adds the tables of the output level that overlap the key range. Returns `None` if one is busy.
fn add_output_level_inputs(
    version: &Version,
    output_level: usize,
    smallest: &[u8],
    largest: &[u8],
    mut inputs: Inputs,
) -> Option<(usize, Inputs)> {
    for table in version.level(output_level).overlapping_tables(smallest, largest) {
        if table.is_busy() {
            return None;
        }
        inputs.push((output_level, Arc::clone(table)));
    }
    Some((output_level, inputs))
}

/// Returns true if a trivial move is possible. That requires disjoint inputs from one level, the
/// same compression in both levels, and limited overlap with the grandparent level.
fn can_trivially_move(
    version: &Version,
    level: usize,
    output_level: usize,
    inputs: &Inputs,
    options: &KeyspaceOptions,
) -> bool {
    if options.compression[level] != options.compression[output_level] {
        return false;
    }
    // The compaction filter must see the entries, and tables that span a guard key (a user-chosen
    // table boundary) must be split.
    let spans_guard_key = inputs.iter().any(|(_, table)| spans_guard_key(version, table));
    if version.compaction_filter().is_some() || spans_guard_key {
        return false;
    }
    // Flush outputs are the size of a memtable, not the target table size. Merge them if they are
    // too large, or too small: every table is a file that readers keep open.
    let mean_bytes = total_bytes(inputs) / inputs.len().max(1) as u64;
    if level == 0 && !(options.table_bytes / 4..=options.table_bytes).contains(&mean_bytes) {
        return false;
    }
    // Merge tombstone-dense tables instead of moving them, because a merge may drop the tombstones.
    if inputs.iter().any(|(table_level, table)| *table_level != level || is_tombstone_dense(table))
    {
        return false;
    }
    let mut ranges: Vec<_> =
        inputs.iter().map(|(_, t)| (&t.info().smallest, &t.info().largest)).collect();
    ranges.sort();
    if ranges.windows(2).any(|pair| pair[0].1 >= pair[1].0) {
        return false;
    }
    let Some((smallest, largest)) = key_range_of(inputs.iter().map(|(_, table)| table)) else {
        return false;
    };
    let grandparent_overlap_bytes: u64 = match version.levels().get(output_level + 1) {
        Some(grandparents) => grandparents
            .overlapping_tables(smallest, largest)
            .map(|table| table.info().file_bytes)
            .sum(),
        None => 0,
    };
    grandparent_overlap_bytes <= options.table_bytes.saturating_mul(u64::from(options.level_fanout))
}

/// Returns true if the table spans a guard key.
fn spans_guard_key(version: &Version, table: &Table) -> bool {
    version.guard_keys().splits(&table.info().smallest, &table.info().largest)
}

fn unreserved_tables(version: &Version, level: usize) -> impl Iterator<Item = &Arc<Table>> {
    version.level(level).tables().iter().filter(|table| !table.is_busy())
}

fn key_range_of<'a>(tables: impl Iterator<Item = &'a Arc<Table>>) -> Option<(&'a [u8], &'a [u8])> {
    tables
        .map(|table| (&table.info().smallest[..], &table.info().largest[..]))
        .reduce(|combined, range| (combined.0.min(range.0), combined.1.max(range.1)))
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
            oldest_snapshot: 0,
            has_slow_scans: false,
            reclaim_sequence: 0,
            reads_active: true,
            writes_idle: false,
            merge_bytes_max: u64::MAX,
            thoroughness: Thoroughness::default(),
        };
        let (_, plan) = pick(KeyspaceId(0), &version, &options, context).unwrap();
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
