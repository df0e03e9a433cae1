//! Estimates what a compaction would free, and defines how much it must free to be worthwhile.
//!
//! Compaction is otherwise driven by the sizes of the levels. That overlooks small entries that
//! hide large ones, such as tombstones, and it never touches data that receives no writes.

use crate::base::key::SequenceNumber;
use crate::base::limits::LEVEL_COUNT;
use crate::format::table_info::TableInfo;
use crate::version::table::Table;
use crate::version::tables::Version;

/// A blob file of a busy keyspace is collected once this percentage of it is garbage. Half of the
/// values are then relocated on average, and evenly overwritten data takes 1.65 times its size.
const ROUTINE_PERCENT: u64 = 67;
/// The percentage of its input that a rewrite must free when writes leave time for it.
const THOROUGH_PERCENT: u64 = 20;
/// When space is short, a blob file needs at most this percentage of garbage.
const URGENT_PERCENT_MAX: u64 = 50;
/// The percentage of its input that a rewrite must free even on a full disk.
const URGENT_PERCENT_MIN: u64 = 2;

/// How much rewriting the garbage of a keyspace is worth.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Effort {
    /// Overwrites keep producing garbage, so it is cheaper to let it accumulate.
    Routine,
    /// The keyspace receives few writes, or much of its garbage has another cause.
    Thorough,
    /// Space is short. The files with the most garbage are rewritten until it is not.
    Urgent {
        /// The percentage of the whole database that is garbage.
        garbage_percent: u64,
    },
    /// Even deletes wait for space, so any garbage is worth any rewrite.
    Exhaustive,
}

impl Effort {
    pub(super) fn is_urgent(self) -> bool {
        matches!(self, Effort::Urgent { .. } | Effort::Exhaustive)
    }

    /// Returns the percentage of a blob file that must be garbage before it is collected.
    pub(super) fn blob_percent(self) -> u64 {
        match self {
            Effort::Routine => ROUTINE_PERCENT,
            Effort::Thorough => THOROUGH_PERCENT,
            // Some file always has as much garbage as the average, unless the garbage is hidden.
            Effort::Urgent { garbage_percent } => {
                (garbage_percent * 3 / 4).clamp(URGENT_PERCENT_MIN, URGENT_PERCENT_MAX)
            }
            Effort::Exhaustive => 0,
        }
    }

    /// Returns the percentage of its tables that a compaction must free, or `None` if tables are
    /// not compacted for their garbage.
    pub(super) fn rewrite_percent(self) -> Option<u64> {
        match self {
            Effort::Routine => None,
            Effort::Thorough => Some(THOROUGH_PERCENT),
            // The garbage of a table can be hidden by several levels, each of which frees only a
            // part.
            Effort::Urgent { garbage_percent } => {
                Some((garbage_percent / 3).clamp(URGENT_PERCENT_MIN, THOROUGH_PERCENT))
            }
            Effort::Exhaustive => Some(0),
        }
    }
}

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

/// Returns a generous estimate of the data that `table`, which is in `level`, hides.
///
/// Key samples miss a few large values among many small ones, and tables of older formats have no
/// sample. So every tombstone is assumed to delete something, and without samples, every entry.
pub(super) fn may_hide(version: &Version, level: usize, table: &Table) -> u64 {
    let info = table.info();
    let below = || version.tables_below(level, table).map(|table| table.info());
    let is_sampled = below().chain([info]).all(|info| info.sample.limit() > 0);
    let entries = if is_sampled { info.tombstone_count } else { info.entry_count };
    let assumed_bytes = match entries {
        0 => 0,
        _ => Totals::of(below()).hidden_by(entries, info.tombstone_count),
    };
    version.hidden_by(level, table).max(assumed_bytes)
}

/// Returns a generous estimate of what rewriting `table` alone would free: the versions for
/// snapshots that no longer exist, and the entries that range tombstones cover.
pub(super) fn freed_by_rewrite(
    version: &Version,
    table: &Table,
    oldest_snapshot: SequenceNumber,
) -> u64 {
    let info = table.info();
    let is_deleted =
        table.deleted_bytes() > 0 && version.can_apply_tombstones(table, oldest_snapshot);
    u64::from(info.is_unpinned(oldest_snapshot)) * info.stored_snapshot_bytes()
        + u64::from(is_deleted) * freed_by_deleting(info, table.deleted_bytes())
}

/// Returns the space that deleting `block_bytes` of a table's data blocks frees, if their entries
/// are the blob pointers, as far as there are any.
pub(crate) fn freed_by_deleting(info: &TableInfo, block_bytes: u64) -> u64 {
    let entries = block_bytes as f64 / info.tail_offset.max(1) as f64 * info.entry_count as f64;
    let blob_share = (entries / info.blob_count.max(1) as f64).min(1.0);
    block_bytes + (blob_share * info.blob_bytes as f64) as u64
}
