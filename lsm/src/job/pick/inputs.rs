//! Selects the input tables of a compaction from one level and those that they overlap.

use crate::base::limits::LEVEL_COUNT;
use crate::base::options::KeyspaceOptions;
use crate::version::table::Table;
use crate::version::tables::Version;
use std::sync::Arc;

/// Minimum number of tombstones in a tombstone-dense table.
const DENSE_TOMBSTONES_MIN: u64 = 256;

/// Tables with their levels.
pub(super) type Inputs = Vec<(usize, Arc<Table>)>;

/// Picks the `count` oldest L0 tables for compaction into the base level, or into a higher level
/// that has leftover tables in the same key range. Returns the output level and the inputs.
pub(super) fn pick_level0(
    version: &Version,
    base_level: usize,
    count: usize,
) -> Option<(usize, Inputs)> {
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
pub(super) fn extend_to_next_level(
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

pub(super) fn total_bytes(inputs: &Inputs) -> u64 {
    inputs.iter().map(|(_, table)| table.info().file_bytes).sum()
}

/// Picks the table of a sorted level that overlaps the fewest bytes in the next level relative to
/// its own size. Tombstone-dense tables take priority.
pub(super) fn pick_sorted_level(version: &Version, level: usize) -> Option<(usize, Inputs)> {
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
    tiny_sort::stable::sort_by_key(&mut candidates, |(cost, _)| *cost);
    candidates.into_iter().find_map(|(_, table)| {
        let info = table.info();
        let inputs = vec![(level, Arc::clone(table))];
        add_output_level_inputs(version, output_level, &info.smallest, &info.largest, inputs)
    })
}

/// Adds the tables of the output level that overlap the key range. Returns `None` if one is busy.
pub(super) fn add_output_level_inputs(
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
pub(super) fn can_trivially_move(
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
    tiny_sort::stable::sort(&mut ranges);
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
pub(super) fn spans_guard_key(version: &Version, table: &Table) -> bool {
    version.guard_keys().splits(&table.info().smallest, &table.info().largest)
}

pub(super) fn unreserved_tables(
    version: &Version,
    level: usize,
) -> impl Iterator<Item = &Arc<Table>> {
    version.level(level).tables().iter().filter(|table| !table.is_busy())
}

pub(super) fn key_range_of<'a>(
    tables: impl Iterator<Item = &'a Arc<Table>>,
) -> Option<(&'a [u8], &'a [u8])> {
    tables
        .map(|table| (&table.info().smallest[..], &table.info().largest[..]))
        .reduce(|combined, range| (combined.0.min(range.0), combined.1.max(range.1)))
}

/// Returns true if more than half of the table's entries are tombstones, and there are enough of
/// them to matter.
pub(super) fn is_tombstone_dense(table: &Table) -> bool {
    let info = table.info();
    info.tombstone_count >= DENSE_TOMBSTONES_MIN && info.tombstone_count * 2 > info.entry_count
}

/// Returns the output level and the inputs that push `table` down from `level`, which is not L0.
pub(super) fn push_down_inputs(
    version: &Version,
    level: usize,
    table: &Arc<Table>,
) -> Option<(usize, Inputs)> {
    let (info, inputs) = (table.info(), vec![(level, Arc::clone(table))]);
    add_output_level_inputs(version, level + 1, &info.smallest, &info.largest, inputs)
}
