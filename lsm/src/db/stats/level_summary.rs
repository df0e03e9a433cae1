//! A per-level summary of a keyspace's LSM tree, and its rendering as a text table.

use crate::base::key::KeyspaceId;
use crate::base::limits::LEVEL_COUNT;
use crate::db::state::DbInner;
use crate::format::edit::KeyspaceRecord;
use crate::job::pick;
use crate::version::keyspace::KeyspaceState;
use std::fmt;

/// The width in characters of the bar for the largest level.
const BAR_WIDTH: u64 = 24;

/// One level of a [`LevelSummary`].
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct LevelInfo {
    /// The level number, from 0 to 6.
    pub level: usize,
    /// The number of tables.
    pub tables: u64,
    /// The number of tables that are currently being compacted.
    pub busy_tables: u64,
    /// The total size of the tables in bytes.
    pub bytes: u64,
    /// The level's target size in bytes. `None` for L0, which is limited by its table count, and
    /// for levels that should be empty.
    pub target_bytes: Option<u64>,
    /// The compaction score. A level with a score of 1 or more is due for compaction.
    pub score: f64,
    /// The number of entries, including tombstones and overwritten versions.
    pub entries: u64,
    /// The number of tombstones.
    pub tombstones: u64,
}

impl LevelInfo {
    /// Returns the fraction of entries that are tombstones, from 0 to 1.
    pub fn tombstone_ratio(&self) -> f64 {
        self.tombstones as f64 / self.entries.max(1) as f64
    }
}

/// The levels of a keyspace at one point in time. Returned by
/// [`Keyspace::level_summary`](crate::Keyspace::level_summary).
///
/// The `Display` output is a human-readable table of the non-empty levels, with a bar for the size
/// of each.
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct LevelSummary {
    /// The name of the keyspace.
    pub keyspace: String,
    /// All 7 levels, starting with L0.
    pub levels: Vec<LevelInfo>,
}

impl LevelSummary {
    /// Returns the total size of all tables in bytes.
    pub fn bytes(&self) -> u64 {
        self.levels.iter().map(|level| level.bytes).sum()
    }

    /// Returns the total number of tables.
    pub fn tables(&self) -> u64 {
        self.levels.iter().map(|level| level.tables).sum()
    }
}

impl DbInner {
    /// Implements [`Keyspace::level_summary`](crate::Keyspace::level_summary).
    pub(crate) fn level_summary(&self, id: KeyspaceId) -> LevelSummary {
        if self.is_forked() {
            return LevelSummary::default();
        }
        let keyspace = self.versions.lock().live_keyspace(id).cloned();
        // A dropped keyspace is reported as empty.
        let KeyspaceState { record, version, .. } = keyspace.unwrap_or_else(|| {
            let (name, options) = (self.keyspace_name(id), Default::default());
            KeyspaceState::new(KeyspaceRecord { id, name, options, expires_from: 0 })
        });
        let targets = pick::targets(&pick::level_bytes(&version), &record.options);
        let scores = pick::scores(&version, &record.options);
        let level = |level: usize| {
            let tables = version.level(level).tables();
            let sum = |field: fn(&crate::format::table_info::TableInfo) -> u64| {
                tables.iter().map(|table| field(table.info())).sum()
            };
            LevelInfo {
                level,
                tables: tables.len() as u64,
                busy_tables: tables.iter().filter(|table| table.is_busy()).count() as u64,
                bytes: version.level(level).bytes(),
                target_bytes: Some(targets.bytes[level]).filter(|&bytes| bytes < u64::MAX),
                score: scores[level],
                entries: sum(|info| info.entry_count),
                tombstones: sum(|info| info.tombstone_count),
            }
        };
        LevelSummary { keyspace: record.name, levels: (0..LEVEL_COUNT).map(level).collect() }
    }
}

impl fmt::Display for LevelSummary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "keyspace {:?}: {} tables, {}",
            self.keyspace,
            self.tables(),
            format_size(self.bytes())
        )?;
        writeln!(f, "level  tables  compacting       size     target  score  tombstones")?;
        let largest_bytes = self.levels.iter().map(|level| level.bytes).max().unwrap_or(0).max(1);
        for level in self.levels.iter().filter(|level| level.tables > 0) {
            let target = level.target_bytes.map_or("-".to_owned(), format_size);
            let width = (level.bytes.saturating_mul(BAR_WIDTH) / largest_bytes).max(1) as usize;
            writeln!(
                f,
                "L{:<4} {:>7} {:>11} {:>10} {target:>10} {:>6.2} {:>10.1}%  {}",
                level.level,
                level.tables,
                level.busy_tables,
                format_size(level.bytes),
                level.score,
                level.tombstone_ratio() * 100.0,
                "#".repeat(width)
            )?;
        }
        Ok(())
    }
}

/// Formats a byte count in KiB, MiB or GiB.
fn format_size(bytes: u64) -> String {
    let kib = bytes as f64 / 1024.0;
    match bytes {
        0..0x10_0000 => format!("{kib:.1} KiB"),
        0x10_0000..0x4000_0000 => format!("{:.1} MiB", kib / 1024.0),
        _ => format!("{:.1} GiB", kib / (1024.0 * 1024.0)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn display_renders_non_empty_levels_with_bars() {
        let level = |level, tables, bytes, target_bytes, tombstones| LevelInfo {
            level,
            tables,
            bytes,
            target_bytes,
            entries: 100,
            tombstones,
            score: 0.5,
            busy_tables: 0,
        };
        let levels = vec![
            level(0, 2, 1 << 20, None, 0),
            level(5, 0, 0, None, 0),
            level(6, 7, 96 << 20, Some(256 << 20), 25),
        ];
        let summary = LevelSummary { keyspace: "oaks".to_owned(), levels };
        let expected = "keyspace \"oaks\": 9 tables, 97.0 MiB\n\
            level  tables  compacting       size     target  score  tombstones\n\
            L0          2           0    1.0 MiB          -   0.50        0.0%  #\n\
            L6          7           0   96.0 MiB  256.0 MiB   0.50       25.0%  \
            ########################\n";
        assert_eq!(summary.to_string(), expected);
    }
}
