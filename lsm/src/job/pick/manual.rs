//! Plans the steps of a manual compaction.

use super::{
    CompactionAction, CompactionPlan, Inputs, can_trivially_move, key_range_of, level_bytes,
    pick_level0, spans_guard_key, targets,
};
use crate::base::key::{KeyspaceId, SequenceNumber};
use crate::base::limits::LEVEL_COUNT;
use crate::base::options::KeyspaceOptions;
use crate::job::fan_in::mergeable_count;
use crate::version::table::Table;
use crate::version::tables::Version;
use std::sync::Arc;

/// Plans a compaction of the oldest L0 tables, if those that end at or before `sequence` are too
/// many for a manual compaction to merge at once. No table may be busy.
pub fn pick_level0_surplus(
    keyspace: KeyspaceId,
    version: &Arc<Version>,
    options: &KeyspaceOptions,
    merge_bytes_max: u64,
    sequence: SequenceNumber,
) -> Option<CompactionPlan> {
    let tables = version.level(0).tables();
    let count = mergeable_count(tables, options, merge_bytes_max);
    tables.iter().rev().nth(count).filter(|table| table.info().sequence_max <= sequence)?;
    let base_level = targets(&level_bytes(version), options).base_level;
    let (output_level, inputs) = pick_level0(version, base_level, count)?;
    Some(CompactionPlan {
        keyspace,
        output_level,
        inputs,
        action: CompactionAction::Merge,
        relocated_files: Vec::new(),
        version: Arc::clone(version),
        options: options.clone(),
    })
}

/// Plans a manual compaction into the last level of all tables that overlap `range`, or of the
/// whole keyspace if `range` is `None`. Returns `None` if the tables are already in the last level
/// and rewriting them would change nothing.
///
/// The range widens from level to level. Tables in deeper levels that overlap a chosen table are
/// older and must be included, while tables in higher levels are newer and may stay. The caller
/// must ensure that no table is busy. Only the oldest L0 tables that fit in `merge_bytes_max` are
/// included, so first run the plans of [`pick_level0_surplus`].
pub fn pick_manual_compaction(
    keyspace: KeyspaceId,
    version: &Arc<Version>,
    options: &KeyspaceOptions,
    range: Option<(&[u8], &[u8])>,
    merge_bytes_max: u64,
) -> Option<CompactionPlan> {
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
                        tables.len() - mergeable_count(&tables, options, merge_bytes_max),
                    )
                } else {
                    overlapping_in_level(version, level, low, high)
                };
                inputs.extend(chosen.into_iter().map(|table| (level, Arc::clone(table))));
                break;
            }
        }
    }
    let last = LEVEL_COUNT - 1;
    let is_clean = |table: &Table| {
        let info = table.info();
        info.tombstone_count == 0
            && info.snapshot_bytes == 0
            && !version.has_unapplied_tombstones(table)
    };
    // With a compaction filter, always rewrite: its decisions may have changed.
    let is_fully_compacted = |(level, table): &(usize, Arc<Table>)| {
        *level == last
            && is_clean(table)
            && !spans_guard_key(version, table)
            && version.compaction_filter().is_none()
    };
    if inputs.iter().all(is_fully_compacted) {
        return None;
    }
    let level = inputs.iter().map(|(level, _)| *level).min().unwrap_or(0);
    // L0 tables may hold several versions of a key for snapshots that no longer exist, so merge
    // them.
    let is_move = level > 0
        && can_trivially_move(version, level, last, &inputs, options)
        && inputs.iter().all(|(_, table)| is_clean(table));
    let action = if is_move { CompactionAction::TrivialMove } else { CompactionAction::Merge };
    let (version, options) = (Arc::clone(version), options.clone());
    let (output_level, relocated_files) = (last, Vec::new());
    Some(CompactionPlan {
        keyspace,
        output_level,
        inputs,
        action,
        relocated_files,
        version,
        options,
    })
}

/// Plans the next step of relocating all values out of `files`, which must be in ascending order:
/// the rewrite of one table that refers to them and has a number below `number_limit`.
pub fn pick_manual_relocation(
    keyspace: KeyspaceId,
    version: &Arc<Version>,
    options: &KeyspaceOptions,
    files: &[u64],
    number_limit: u64,
) -> Option<CompactionPlan> {
    let refers_to_files = |table: &&Arc<Table>| {
        let mut references = table.info().blob_references.iter();
        table.number().0 < number_limit
            && references.any(|reference| files.binary_search(&reference.number).is_ok())
    };
    let (level, table) = (1..LEVEL_COUNT).find_map(|level| {
        version.level(level).tables().iter().find(refers_to_files).map(|table| (level, table))
    })?;
    Some(CompactionPlan {
        keyspace,
        output_level: level,
        inputs: vec![(level, Arc::clone(table))],
        action: CompactionAction::Merge,
        relocated_files: files.to_vec(),
        version: Arc::clone(version),
        options: options.clone(),
    })
}

fn overlapping_in_level<'a>(
    version: &'a Version,
    level: usize,
    smallest: &[u8],
    largest: &[u8],
) -> Vec<&'a Arc<Table>> {
    version.level(level).overlapping_tables(smallest, largest).collect()
}
