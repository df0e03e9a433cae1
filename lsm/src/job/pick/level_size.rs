//! The target sizes of the levels, and how far the levels exceed them.

use super::WRITE_ONLY_TRIGGER_FACTOR;
use super::inputs::unreserved_tables;
use crate::base::limits::LEVEL_COUNT;
use crate::base::options::KeyspaceOptions;
use crate::version::table::Table;
use crate::version::tables::Version;

/// The values in blob files count with their size divided by this.
///
/// A compaction does not rewrite them, so counting them in full would cause needless compactions.
/// Ignoring them would let the upper levels hide any amount of overwritten data.
const BLOB_WEIGHT_DIVISOR: u64 = 16;

/// The target sizes of the levels.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct LevelTargets {
    /// The level that L0 is compacted into.
    pub base_level: usize,
    /// Target size of each level in bytes. It is `u64::MAX` for L0 and the levels above the base
    /// level.
    pub bytes: [u64; LEVEL_COUNT],
}

/// Computes the target sizes from the current level sizes.
pub fn targets(level_bytes: &[u64; LEVEL_COUNT], options: &KeyspaceOptions) -> LevelTargets {
    let last = LEVEL_COUNT - 1;
    let fanout = u64::from(options.level_fanout);
    let base_max = options.level_base_bytes;
    let base_min = base_max / fanout;
    let mut bytes = [u64::MAX; LEVEL_COUNT];
    let Some(first_nonempty_level) = (1..LEVEL_COUNT).find(|&level| level_bytes[level] > 0) else {
        bytes[last] = base_max;
        return LevelTargets { base_level: last, bytes };
    };
    let largest_level_bytes =
        (first_nonempty_level..LEVEL_COUNT).map(|level| level_bytes[level]).max().unwrap_or(0);
    let mut size = largest_level_bytes;
    for _ in first_nonempty_level..last {
        size /= fanout;
    }
    let mut base_level = first_nonempty_level;
    if size <= base_min {
        size = base_min + 1;
    } else {
        while base_level > 1 && size > base_max {
            base_level -= 1;
            size /= fanout;
        }
        size = size.min(base_max);
    }
    for target in &mut bytes[base_level..] {
        // No level gets a target smaller than `level_base_bytes`.
        *target = size.max(base_max);
        size = size.saturating_mul(fanout);
    }
    LevelTargets { base_level, bytes }
}

/// Returns the compaction score of each level. A level needs compaction if its score is at least 1.
/// The L0 score assumes that reads are active. Busy tables below L0 are not counted.
pub fn scores(version: &Version, options: &KeyspaceOptions) -> [f64; LEVEL_COUNT] {
    let targets = targets(&level_bytes(version), options);
    let mut scores = [0.0; LEVEL_COUNT];
    scores[0] = level0_score(version, options, options.level0_tables);
    for (level, score) in scores.iter_mut().enumerate().take(LEVEL_COUNT - 1).skip(1) {
        let unreserved_bytes: u64 =
            unreserved_tables(version, level).map(|table| weight(version, table)).sum();
        *score = match level < targets.base_level {
            // These tables are left over from when the base level was higher, and must move down.
            true if unreserved_bytes > 0 => 2.0,
            true => 0.0,
            false => unreserved_bytes as f64 / targets.bytes[level] as f64,
        };
    }
    scores
}

pub(super) fn level0_score(version: &Version, options: &KeyspaceOptions, tables_max: u32) -> f64 {
    let by_count = version.level(0).tables().len() as f64 / f64::from(tables_max);
    by_count.max(level_bytes(version)[0] as f64 / options.level_base_bytes as f64)
}

/// Returns the power of 2 by which the size of values in blob files is divided in a weight. A
/// compaction filter reads the values, so they then count in full.
pub(in crate::job) fn blob_weight_divisor(version: &Version) -> u64 {
    if version.compaction_filter().is_some() { 1 } else { BLOB_WEIGHT_DIVISOR }
}

pub(super) fn weight(version: &Version, table: &Table) -> u64 {
    table.info().file_bytes + table.info().blob_bytes / blob_weight_divisor(version)
}

/// Returns the weight of each level in bytes.
pub fn level_bytes(version: &Version) -> [u64; LEVEL_COUNT] {
    version.levels().each_ref().map(|level| {
        level.bytes() - level.blob_bytes() + level.blob_bytes() / blob_weight_divisor(version)
    })
}

/// Estimates the compaction debt: the bytes that must be rewritten to bring every level within its
/// target. Write throttling is based on it.
pub fn compaction_debt(version: &Version, options: &KeyspaceOptions) -> u64 {
    let bytes = level_bytes(version);
    let targets = targets(&bytes, options);
    let level0_needs_compaction =
        level0_score(version, options, options.level0_tables * WRITE_ONLY_TRIGGER_FACTOR) >= 1.0;
    let mut incoming_bytes = if level0_needs_compaction { bytes[0] } else { 0 };
    let mut debt_bytes =
        if level0_needs_compaction { bytes[0] + bytes[targets.base_level] } else { 0 };
    for level in targets.base_level..LEVEL_COUNT - 1 {
        let excess = (bytes[level] + incoming_bytes).saturating_sub(targets.bytes[level]);
        incoming_bytes = excess;
        if excess > 0 && bytes[level] > 0 {
            let ratio = bytes[level + 1] as f64 / bytes[level] as f64;
            debt_bytes +=
                (excess as f64 * (ratio.min(f64::from(options.level_fanout)) + 1.0)) as u64;
        }
    }
    debt_bytes
}
