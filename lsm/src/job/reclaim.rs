//! Finds the space that an idle database can free by compacting, as pure functions of a
//! [`Version`].
//!
//! Under writes, compaction is driven by the sizes of the levels. That overlooks small entries that
//! hide large ones, such as tombstones, so these rules estimate what would be dropped instead.

use crate::base::key::SequenceNumber;
use crate::base::limits::LEVEL_COUNT;
use crate::format::table_info::TableInfo;
use crate::version::table::Table;
use crate::version::tables::Version;

/// A table is rewritten if that frees at least its size divided by this.
pub(crate) const REWRITE_YIELD_DIVISOR: u64 = 5;

/// The totals of a set of tables.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Totals {
    /// Including the values in blob files.
    pub(crate) bytes: u64,
    entries: u64,
    tombstones: u64,
    /// The largest mean size of a value in a blob file, over the tables.
    blob_value_bytes: u64,
}

impl Totals {
    pub(crate) fn of<'a>(infos: impl Iterator<Item = &'a TableInfo>) -> Totals {
        infos.fold(Totals::default(), |totals, info| Totals {
            bytes: totals.bytes + info.total_bytes(),
            entries: totals.entries.saturating_add(info.entry_count),
            tombstones: totals.tombstones.saturating_add(info.tombstone_count),
            blob_value_bytes: totals.blob_value_bytes.max(info.blob_bytes / info.blob_count.max(1)),
        })
    }

    /// Estimates how many of these tables' bytes are hidden by newer entries, some of which are
    /// tombstones. A tombstone is assumed to delete a large value if there are any.
    pub(crate) fn hidden_by(&self, entries: u64, tombstones: u64) -> u64 {
        let mean_bytes = self.bytes / self.entries.saturating_sub(self.tombstones).max(1);
        let overwritten = entries.saturating_sub(tombstones).saturating_mul(mean_bytes);
        let deleted = tombstones.saturating_mul(mean_bytes.max(self.blob_value_bytes));
        overwritten.saturating_add(deleted).min(self.bytes)
    }
}

/// Returns true if the entries of `level` may hide more than `1 / fanout` of the data below it.
pub(super) fn hides_much_data(version: &Version, level: usize, fanout: u32) -> bool {
    let tables = version.level(level).tables();
    let lower_tables = |first_level: usize| {
        (first_level..LEVEL_COUNT).flat_map(|lower| version.level(lower).tables())
    };
    let newer = Totals::of(tables.iter().map(|table| table.info()));
    let older = Totals::of(lower_tables(level + 1).map(|table| table.info()));
    older.hidden_by(newer.entries, newer.tombstones).saturating_mul(fanout.into()) > older.bytes
}

/// Returns true if rewriting `table` alone would free much of it, because it holds versions for
/// snapshots that no longer exist, or range tombstones cover much of it.
pub(super) fn is_worth_rewriting(
    version: &Version,
    table: &Table,
    oldest_snapshot: SequenceNumber,
) -> bool {
    let info = table.info();
    let raw_bytes = info.raw_key_bytes + info.raw_value_bytes + info.blob_bytes;
    let has_released_versions = info.snapshot_bytes > 0
        && info.snapshot_bytes >= raw_bytes / REWRITE_YIELD_DIVISOR
        && info.sequence_max <= oldest_snapshot;
    has_released_versions
        || table.is_much_deleted() && version.can_apply_tombstones(table, oldest_snapshot)
}
