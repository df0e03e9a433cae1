//! Limits the number of L0 tables that one compaction merges.
//!
//! L0 tables overlap, so a merge keeps buffers for all of them at once, and nothing bounds their
//! number while compaction is behind. A compaction therefore takes only the oldest tables whose
//! buffers fit in its share of the memory limit. The newer ones stay above its output.
//!
//! Once L0 has more tables than that, its compaction is due, and writes are throttled earlier.

use crate::base::options::KeyspaceOptions;
use crate::format::table_info::TableInfo;
use crate::job::compact::{BUFFERS_PER_SOURCE, CHUNK_BYTES_MIN};
use crate::version::table::Table;
use std::borrow::Borrow;
use std::sync::Arc;

/// A compaction may always merge this many tables, which keeps write amplification bounded.
const TABLE_COUNT_MIN: usize = 4;
/// Copies of a key in a reader and its cursor, and in a block that long keys have enlarged.
const KEY_COPIES: u64 = 12;

/// Returns how many of the oldest `tables` can be merged within `bytes_max`. `tables` are in L0 and
/// ordered newest first.
pub(crate) fn mergeable_count(
    tables: &[impl Borrow<Arc<Table>>],
    options: &KeyspaceOptions,
    bytes_max: u64,
) -> usize {
    let mut total_bytes = 0u64;
    let fitting = tables.iter().rev().take_while(|&table| {
        total_bytes += source_bytes(table.borrow().info(), options);
        total_bytes <= bytes_max
    });
    fitting.count().max(TABLE_COUNT_MIN).min(tables.len())
}

/// Estimates the memory that a merge needs for one table. Blocks with large values are not counted,
/// because a merge releases them.
fn source_bytes(info: &TableInfo, options: &KeyspaceOptions) -> u64 {
    let read_ahead_bytes = info.file_bytes.min(BUFFERS_PER_SOURCE * CHUNK_BYTES_MIN);
    let raw_bytes = info.raw_key_bytes.saturating_add(info.raw_value_bytes);
    let block_bytes = raw_bytes.min(options.block_bytes.into());
    let tail_bytes = info.file_bytes.saturating_sub(info.tail_offset);
    let key_bytes = info.smallest.len().max(info.largest.len()) as u64;
    read_ahead_bytes + 2 * block_bytes + tail_bytes + KEY_COPIES * key_bytes
}
