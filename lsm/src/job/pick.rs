//! The compaction picker, which chooses the next compaction as a pure function of a [`Version`].
//!
//! It implements leveled compaction with dynamic level sizes, like RocksDB's
//! `level_compaction_dynamic_level_bytes`. The size of the last level determines the targets, and
//! each level above it is `level_fanout` times smaller. L0 is compacted directly into the first
//! level that has a target, the *base level*. The last level thus holds about 90% of the data, and
//! space amplification stays near 1.1. A table is *busy* while a compaction has reserved it.
//!
//! Guarantees:
//! 1. No input of a plan is busy, and the inputs are closed under overlap. They include every older
//!    L0 table that overlaps a chosen one, and every table down to the output level that overlaps
//!    the range chosen above it. A newer version of a key therefore never moves below an older one.
//! 2. A level needs compaction if its score is at least 1. The highest score is picked first.

use crate::base::key::{KeyspaceId, SequenceNumber};
use crate::base::limits::LEVEL_COUNT;
use crate::base::options::KeyspaceOptions;
use crate::version::shape::Shape;
use crate::version::table::Table;
use std::sync::Arc;

/// Once a keyspace's range deletes use more memory than this, tables are rewritten just to apply
/// them, so that they can be discarded.
const RANGE_BYTES_SOFT: usize = 1 << 20;

/// Minimum number of tombstones in a tombstone-dense table.
const DENSE_TOMBSTONES_MIN: u64 = 256;

/// Multiplier for the L0 compaction trigger under a write-only workload. Compacting more tables at
/// once reduces write amplification (puts were 25% faster with 21 MiB memtables), and a large L0
/// hurts only reads.
const UNREAD_TABLES: u32 = 4;

/// Score for dropping tables that are entirely covered by range deletes.
const SCORE_DROP: f64 = 1000.0;

/// What a compaction does with its inputs.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Action {
    /// Merge the inputs into new tables.
    Merge,
    /// Move the inputs to the output level without reading them (a trivial move).
    Move,
    /// Drop the inputs, because range deletes cover all of their entries.
    Drop,
}

/// A description of one compaction.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The keyspace to compact.
    pub keyspace: KeyspaceId,
    /// The level that receives the output.
    pub output_level: usize,
    /// The input tables with their levels. L0 tables come first, newest first.
    pub inputs: Vec<(usize, Arc<Table>)>,
    /// Whether the inputs are merged, moved or dropped.
    pub action: Action,
    /// The version from which the plan was picked.
    pub shape: Arc<Shape>,
    /// The keyspace's options.
    pub options: KeyspaceOptions,
}

impl Plan {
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
        range_of(self.inputs.iter().map(|(_, table)| table))
    }
}

/// The target sizes of the levels.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Targets {
    /// The level that L0 is compacted into.
    pub base_level: usize,
    /// Target size of each level in bytes. It is `u64::MAX` for L0 and the levels above the base
    /// level.
    pub bytes: [u64; LEVEL_COUNT],
}

/// Computes the target sizes from the current level sizes.
pub fn targets(level_bytes: &[u64; LEVEL_COUNT], options: &KeyspaceOptions) -> Targets {
    let last = LEVEL_COUNT - 1;
    let fanout = u64::from(options.level_fanout);
    let base_max = options.level_base_bytes;
    let base_min = base_max / fanout;
    let mut bytes = [u64::MAX; LEVEL_COUNT];
    let Some(first) = (1..LEVEL_COUNT).find(|&level| level_bytes[level] > 0) else {
        bytes[last] = base_max;
        return Targets { base_level: last, bytes };
    };
    let largest = (first..LEVEL_COUNT).map(|level| level_bytes[level]).max().unwrap_or(0);
    let mut size = largest;
    for _ in first..last {
        size /= fanout;
    }
    let mut base_level = first;
    if size <= base_min {
        size = base_min + 1;
    } else {
        while base_level > 1 && size > base_max {
            base_level -= 1;
            size /= fanout;
        }
        size = size.min(base_max);
    }
    for slot in &mut bytes[base_level..] {
        // No level gets a target smaller than `level_base_bytes`.
        *slot = size.max(base_max);
        size = size.saturating_mul(fanout);
    }
    Targets { base_level, bytes }
}

/// Returns the compaction score of each level. A level needs compaction if its score is at least 1.
/// The L0 score assumes that reads are active. Busy tables below L0 are not counted.
pub fn scores(shape: &Shape, options: &KeyspaceOptions) -> [f64; LEVEL_COUNT] {
    let targets = targets(&level_bytes(shape), options);
    let mut scores = [0.0; LEVEL_COUNT];
    scores[0] = level0_score(shape, options, options.level0_tables);
    for (level, score) in scores.iter_mut().enumerate().take(LEVEL_COUNT - 1).skip(1) {
        let free: u64 = free_tables(shape, level).map(|table| table.info().file_bytes).sum();
        *score = match level < targets.base_level {
            // These tables are left over from when the base level was higher, and must move down.
            true if free > 0 => 2.0,
            true => 0.0,
            false => free as f64 / targets.bytes[level] as f64,
        };
    }
    scores
}

fn level0_score(shape: &Shape, options: &KeyspaceOptions, tables_max: u32) -> f64 {
    let level0 = shape.level(0);
    let by_count = level0.tables().len() as f64 / f64::from(tables_max);
    by_count.max(level0.bytes() as f64 / options.level_base_bytes as f64)
}

/// Returns the size of each level in bytes.
pub fn level_bytes(shape: &Shape) -> [u64; LEVEL_COUNT] {
    std::array::from_fn(|level| shape.level(level).bytes())
}

/// Estimates the compaction debt: the bytes that must be rewritten to bring every level within its
/// target. Write throttling is based on it.
pub fn debt(shape: &Shape, options: &KeyspaceOptions) -> u64 {
    let bytes = level_bytes(shape);
    let targets = targets(&bytes, options);
    let l0_due = level0_score(shape, options, options.level0_tables * UNREAD_TABLES) >= 1.0;
    let mut coming = if l0_due { bytes[0] } else { 0 };
    let mut debt = if l0_due { bytes[0] + bytes[targets.base_level] } else { 0 };
    for level in targets.base_level..LEVEL_COUNT - 1 {
        let excess = (bytes[level] + coming).saturating_sub(targets.bytes[level]);
        coming = excess;
        if excess > 0 && bytes[level] > 0 {
            let ratio = bytes[level + 1] as f64 / bytes[level] as f64;
            debt += (excess as f64 * (ratio.min(f64::from(options.level_fanout)) + 1.0)) as u64;
        }
    }
    debt
}

/// The inputs of the picker other than the version and the options.
#[derive(Clone, Copy, Debug)]
pub struct Circumstances {
    /// Lower bound on the sequence numbers of all live snapshots.
    pub oldest: SequenceNumber,
    /// True if scans have skipped long runs of deleted entries, which makes it worthwhile to
    /// compact just to remove them.
    pub is_scanned: bool,
    /// True if tables are currently being read.
    pub is_read: bool,
    /// True if writes are idle, so there is no benefit in deferring compactions.
    pub is_quiet: bool,
}

/// Returns true if the keyspace needs a compaction, even if the inputs are currently busy.
pub fn is_due(shape: &Shape, options: &KeyspaceOptions, now: Circumstances) -> bool {
    urgencies(shape, options, now).iter().any(|score| *score >= 1.0)
        || shape.covered().iter().any(|covered| covered.since <= now.oldest)
        || applies_ranges(shape, now)
            && shape.cut_into().iter().any(|(_, table)| shape.has_to_apply(table, now.oldest))
}

/// Returns true if tables should be rewritten just to apply range deletes.
fn applies_ranges(shape: &Shape, now: Circumstances) -> bool {
    shape.ranges().bytes() > if now.is_scanned { 0 } else { RANGE_BYTES_SOFT }
}

/// Returns the scores adjusted for the workload. A write-only workload raises the L0 trigger. A
/// score is raised to 1 if the level has tombstone-dense tables that slow scans down, or if writes
/// are idle and the level is oversized.
fn urgencies(shape: &Shape, options: &KeyspaceOptions, now: Circumstances) -> [f64; LEVEL_COUNT] {
    let mut scores = scores(shape, options);
    // Keep the lower trigger if there is a compaction filter, so that it sees new data promptly.
    if !now.is_read && !now.is_quiet && shape.filter().is_none() {
        scores[0] = level0_score(shape, options, options.level0_tables * UNREAD_TABLES);
    }
    for (level, score) in scores.iter_mut().enumerate().take(LEVEL_COUNT - 1) {
        if now.is_scanned && shape.level(level).tables().iter().any(|table| is_dense(table)) {
            *score = score.max(1.0);
        }
        if now.is_quiet && is_large_for_next(shape, options, level) {
            *score = score.max(1.0);
        }
    }
    scores
}

/// Returns true if `level` exceeds `1 / level_fanout` of the next level and has a table that
/// overlaps other data. This happens in small databases under writes, because every level may grow
/// to `level_base_bytes`.
fn is_large_for_next(shape: &Shape, options: &KeyspaceOptions, level: usize) -> bool {
    let bytes = level_bytes(shape);
    let next = if level == 0 { targets(&bytes, options).base_level } else { level + 1 };
    let meets = |other: usize, table: &Table| {
        let info = table.info();
        let mut met = shape.level(other).overlapping_tables(&info.smallest, &info.largest);
        met.any(|met| met.number() != table.number())
    };
    let from = if level == 0 { 0 } else { level + 1 };
    bytes[level].saturating_mul(options.level_fanout.into()) > bytes[next]
        && shape.level(level).tables().iter().any(|it| (from..LEVEL_COUNT).any(|at| meets(at, it)))
}

/// Returns true if more than half of the table's entries are tombstones, and there are enough of
/// them to matter.
fn is_dense(table: &Table) -> bool {
    let info = table.info();
    info.tombstone_count >= DENSE_TOMBSTONES_MIN && info.tombstone_count * 2 > info.entry_count
}

/// Returns the most urgent compaction of a keyspace and its score. Returns `None` if no compaction
/// is needed or the required inputs are busy.
pub fn pick(
    keyspace: KeyspaceId,
    shape: &Arc<Shape>,
    options: &KeyspaceOptions,
    now: Circumstances,
) -> Option<(f64, Plan)> {
    let plan = |output_level, inputs, action| Plan {
        keyspace,
        output_level,
        inputs,
        action,
        shape: Arc::clone(shape),
        options: options.clone(),
    };
    let covered = shape.covered().iter().filter(|covered| covered.since <= now.oldest);
    let covered: Inputs = covered
        .filter(|covered| !covered.table.is_busy())
        .map(|covered| (covered.level, Arc::clone(&covered.table)))
        .collect();
    if let Some((level, _)) = covered.last() {
        // Dropping tables frees space at almost no cost, so it takes priority.
        return Some((SCORE_DROP, plan(*level, covered, Action::Drop)));
    }
    let scores = urgencies(shape, options, now);
    let mut order: Vec<usize> =
        (0..LEVEL_COUNT - 1).filter(|&level| scores[level] >= 1.0).collect();
    order.sort_by(|&a, &b| scores[b].total_cmp(&scores[a]));
    let base_level = targets(&level_bytes(shape), options).base_level;
    for level in order {
        let inputs =
            if level == 0 { pick_level0(shape, base_level) } else { pick_sorted(shape, level) };
        if let Some((output_level, inputs)) = inputs {
            let is_move = can_move(shape, level, output_level, &inputs, options);
            let action = if is_move { Action::Move } else { Action::Merge };
            let (output_level, inputs) = match level == 0 && !is_move {
                true => deepen(shape, output_level, &inputs).unwrap_or((output_level, inputs)),
                false => (output_level, inputs),
            };
            return Some((scores[level], plan(output_level, inputs, action)));
        }
    }
    if applies_ranges(shape, now) {
        let cut_into = shape
            .cut_into()
            .iter()
            .filter(|(_, table)| !table.is_busy() && shape.has_to_apply(table, now.oldest));
        for &(level, ref table) in cut_into {
            if level > 0 {
                // The output stays in the same level, so the order of versions cannot change.
                return Some((1.0, plan(level, vec![(level, Arc::clone(table))], Action::Merge)));
            }
            if let Some((output_level, inputs)) = pick_level0(shape, base_level) {
                return Some((1.0, plan(output_level, inputs, Action::Merge)));
            }
        }
    }
    None
}

type Inputs = Vec<(usize, Arc<Table>)>;

/// Picks all of L0 for compaction into the base level, or into a higher level that has leftover
/// tables in the same key range. Returns the output level and the inputs.
fn pick_level0(shape: &Shape, base_level: usize) -> Option<(usize, Inputs)> {
    let upper = shape.level(0).tables();
    if upper.iter().any(|table| table.is_busy()) {
        return None;
    }
    let (smallest, largest) = range_of(upper.iter())?;
    // Output to the first level that overlaps the range, so that newer data never moves below
    // older.
    let output_level = (1..base_level)
        .find(|&level| shape.level(level).overlapping_tables(smallest, largest).next().is_some())
        .unwrap_or(base_level);
    let inputs = upper.iter().map(|table| (0, Arc::clone(table))).collect();
    with_lower(shape, output_level, smallest, largest, inputs)
}

/// Extends a compaction to the level below its output level, like Pebble's multilevel compactions,
/// which saves rewriting the output a second time. Returns `None` unless that level overlaps the
/// inputs and adding it at most doubles the size of the job.
fn deepen(shape: &Shape, output_level: usize, inputs: &Inputs) -> Option<(usize, Inputs)> {
    let (smallest, largest) = range_of(inputs.iter().map(|(_, table)| table))?;
    let next = Some(output_level + 1).filter(|&next| next < LEVEL_COUNT)?;
    let (_, deeper) = with_lower(shape, next, smallest, largest, inputs.clone())?;
    let bytes = bytes_of(inputs);
    (bytes + 1..=2 * bytes).contains(&bytes_of(&deeper)).then_some((next, deeper))
}

fn bytes_of(inputs: &Inputs) -> u64 {
    inputs.iter().map(|(_, table)| table.info().file_bytes).sum()
}

/// Picks the table of a sorted level that overlaps the fewest bytes in the next level relative to
/// its own size. Tombstone-dense tables take priority.
fn pick_sorted(shape: &Shape, level: usize) -> Option<(usize, Inputs)> {
    let output_level = level + 1;
    let cost = |table: &Arc<Table>| {
        let info = table.info();
        let below = shape.level(output_level).overlapping_tables(&info.smallest, &info.largest);
        let below: u64 = below.map(|lower| lower.info().file_bytes).sum();
        (!is_dense(table), below.saturating_mul(1024) / info.file_bytes.max(1), info.table_id)
    };
    let mut candidates: Vec<_> =
        free_tables(shape, level).map(|table| (cost(table), table)).collect();
    candidates.sort_by_key(|(cost, _)| *cost);
    candidates.into_iter().find_map(|(_, table)| {
        let info = table.info();
        let inputs = vec![(level, Arc::clone(table))];
        with_lower(shape, output_level, &info.smallest, &info.largest, inputs)
    })
}

/// Adds the tables of the output level that overlap the key range. Returns `None` if one is busy.
fn with_lower(
    shape: &Shape,
    output_level: usize,
    smallest: &[u8],
    largest: &[u8],
    mut inputs: Inputs,
) -> Option<(usize, Inputs)> {
    for table in shape.level(output_level).overlapping_tables(smallest, largest) {
        if table.is_busy() {
            return None;
        }
        inputs.push((output_level, Arc::clone(table)));
    }
    Some((output_level, inputs))
}

/// Returns true if a trivial move is possible. That requires disjoint inputs from one level, the
/// same compression in both levels, and limited overlap with the grandparent level.
fn can_move(
    shape: &Shape,
    level: usize,
    output: usize,
    inputs: &Inputs,
    options: &KeyspaceOptions,
) -> bool {
    if options.compression[level] != options.compression[output] {
        return false;
    }
    // The compaction filter must see the entries, and tables that span a guard key must be split.
    let is_to_be_cut = inputs.iter().any(|(_, table)| is_to_be_cut(shape, table));
    if shape.filter().is_some() || is_to_be_cut {
        return false;
    }
    // Flush outputs are the size of a memtable, not the target table size. Merge them if they are
    // too large, or too small: every table is a file that readers keep open.
    let mean = bytes_of(inputs) / inputs.len().max(1) as u64;
    if level == 0 && !(options.table_bytes / 4..=options.table_bytes).contains(&mean) {
        return false;
    }
    // Merge tombstone-dense tables instead of moving them, because a merge may drop the tombstones.
    if inputs.iter().any(|(at, table)| *at != level || is_dense(table)) {
        return false;
    }
    let mut ranges: Vec<_> =
        inputs.iter().map(|(_, t)| (&t.info().smallest, &t.info().largest)).collect();
    ranges.sort();
    if ranges.windows(2).any(|pair| pair[0].1 >= pair[1].0) {
        return false;
    }
    let Some((smallest, largest)) = range_of(inputs.iter().map(|(_, table)| table)) else {
        return false;
    };
    let below: u64 = match shape.levels().get(output + 1) {
        Some(grandparents) => grandparents
            .overlapping_tables(smallest, largest)
            .map(|table| table.info().file_bytes)
            .sum(),
        None => 0,
    };
    below <= options.table_bytes.saturating_mul(u64::from(options.level_fanout))
}

/// Returns true if the table spans a guard key.
fn is_to_be_cut(shape: &Shape, table: &Table) -> bool {
    shape.guards().cut(&table.info().smallest, &table.info().largest)
}

/// Plans a manual compaction into the last level of all tables that overlap `range`, or of the
/// whole keyspace if `range` is `None`. Returns `None` if the tables are already in the last level
/// and rewriting them would change nothing.
///
/// The range widens from level to level. Tables in deeper levels that overlap a chosen table are
/// older and must be included, while tables in higher levels are newer and may stay. The caller
/// must ensure that no table is busy.
pub fn whole_range(
    keyspace: KeyspaceId,
    shape: &Arc<Shape>,
    options: &KeyspaceOptions,
    range: Option<(&[u8], &[u8])>,
) -> Option<Plan> {
    let all = shape.levels().iter().flat_map(|level| level.tables());
    let (mut smallest, mut largest) = match range {
        Some(range) => range,
        None => range_of(all)?,
    };
    let mut inputs: Inputs = Vec::new();
    for level in 0..LEVEL_COUNT {
        loop {
            let met = || shape.level(level).overlapping_tables(smallest, largest);
            let Some((low, high)) = range_of(met()) else { break };
            let grown = low < smallest || high > largest;
            (smallest, largest) = (low.min(smallest), high.max(largest));
            // In L0 a wider range may overlap more tables. A sorted level needs only one pass.
            if !grown || level > 0 {
                let chosen: Vec<_> =
                    if level == 0 { met().collect() } else { exact(shape, level, low, high) };
                inputs.extend(chosen.into_iter().map(|table| (level, Arc::clone(table))));
                break;
            }
        }
    }
    let last = LEVEL_COUNT - 1;
    let is_clean = |table: &Table| table.info().tombstone_count == 0 && !shape.is_cut_into(table);
    // With a compaction filter, always rewrite: its decisions may have changed.
    let is_settled = |(level, table): &(usize, Arc<Table>)| {
        *level == last && is_clean(table) && !is_to_be_cut(shape, table) && shape.filter().is_none()
    };
    if inputs.iter().all(is_settled) {
        return None;
    }
    let level = inputs.iter().map(|(level, _)| *level).min().unwrap_or(0);
    // L0 tables may hold several versions of a key for snapshots that no longer exist, so merge
    // them.
    let is_move = level > 0
        && can_move(shape, level, last, &inputs, options)
        && inputs.iter().all(|(_, table)| is_clean(table));
    let action = if is_move { Action::Move } else { Action::Merge };
    let (shape, options) = (Arc::clone(shape), options.clone());
    Some(Plan { keyspace, output_level: last, inputs, action, shape, options })
}

fn exact<'a>(
    shape: &'a Shape,
    level: usize,
    smallest: &[u8],
    largest: &[u8],
) -> Vec<&'a Arc<Table>> {
    shape.level(level).overlapping_tables(smallest, largest).collect()
}

fn free_tables(shape: &Shape, level: usize) -> impl Iterator<Item = &Arc<Table>> {
    shape.level(level).tables().iter().filter(|table| !table.is_busy())
}

fn range_of<'a>(tables: impl Iterator<Item = &'a Arc<Table>>) -> Option<(&'a [u8], &'a [u8])> {
    tables
        .map(|table| (&table.info().smallest[..], &table.info().largest[..]))
        .reduce(|all, one| (all.0.min(one.0), all.1.max(one.1)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::job::place::tests::shape_of;

    /// Picks a compaction with 2 L0 tables for "d" to "m" above the tables in `below`, while table
    /// number `busy` is reserved. Returns the output level and the input file numbers.
    fn picked(below: &[(usize, u64, &[u8], &[u8])], busy: u64) -> (usize, Vec<u64>) {
        let level0: [(usize, u64, &[u8], &[u8]); 2] = [(0, 101, b"d", b"m"), (0, 102, b"d", b"m")];
        let shape = Arc::new(shape_of(&[&level0, below].concat()));
        let tables = shape.levels().iter().flat_map(|level| level.tables());
        tables.filter(|it| it.number().0 == busy).for_each(|it| assert!(it.try_reserve()));
        let options = KeyspaceOptions { level0_tables: 1, ..KeyspaceOptions::default() };
        let now = Circumstances { oldest: 0, is_scanned: false, is_read: true, is_quiet: false };
        let (_, plan) = pick(KeyspaceId(0), &shape, &options, now).unwrap();
        let mut numbers: Vec<u64> = plan.inputs.iter().map(|(_, it)| it.number().0).collect();
        numbers.sort_unstable();
        (plan.output_level, numbers)
    }

    #[test]
    fn level0_takes_a_small_next_level_along_with_all_that_the_level_between_meets() {
        // The output must not overlap any table that remains in its level. Table 2 overlaps only
        // table 1, not the L0 tables.
        let below: [(usize, u64, &[u8], &[u8]); 4] =
            [(5, 1, b"b", b"e"), (6, 2, b"a", b"c"), (6, 3, b"f", b"g"), (6, 4, b"x", b"z")];
        assert_eq!(picked(&below, 0), (6, vec![1, 2, 3, 101, 102]));
        assert_eq!(picked(&below, 2), (5, vec![1, 101, 102]), "table 2 is reserved by another job");
    }

    #[test]
    fn level0_leaves_a_next_level_alone_that_is_larger_or_holds_nothing_of_its_keys() {
        let keys: [&[u8]; 4] = [b"e", b"f", b"g", b"h"];
        let mut below: Vec<_> = keys.iter().zip(2..).map(|(key, id)| (6, id, *key, *key)).collect();
        below.push((5, 1, b"b", b"e"));
        assert_eq!(picked(&below, 0), (5, vec![1, 101, 102]));
        let apart: [(usize, u64, &[u8], &[u8]); 2] = [(5, 1, b"b", b"e"), (6, 2, b"x", b"z")];
        assert_eq!(picked(&apart, 0), (5, vec![1, 101, 102]));
    }
}
