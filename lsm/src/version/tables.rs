//! Defines [`Version`], the immutable set of tables and range tombstones that make up a keyspace at
//! one point in time.
//!
//! Each version edit produces a new version, and readers keep the one that they started with.
//! Unlike in RocksDB, range tombstones belong to the version rather than to individual tables. Each
//! table records the sequence number up to which range tombstones have been *applied* to it,
//! meaning that the entries they cover were removed.

use crate::base::compaction_filter::CompactionFilter;
use crate::base::error::{Error, Result};
use crate::base::guard_keys::GuardKeys;
use crate::base::key::{FileNumber, SequenceNumber};
use crate::base::limits::LEVEL_COUNT;
use crate::base::merge::MergeOperator;
use crate::base::range_tombstones::{Fragment, RangeTombstones};
use crate::file::name::DataFile;
use crate::io::File;
use crate::version::blob_files::BlobFiles;
use crate::version::garbage::TableSums;
use crate::version::level::Level;
use crate::version::table::Table;
use crate::version::timeline::CutoffTimer;
use std::path::Path;
use std::sync::{Arc, OnceLock};

/// An immutable snapshot of the levels and range tombstones of one keyspace.
#[derive(Clone, Debug)]
pub struct Version {
    levels: [Level; LEVEL_COUNT],
    blob_files: Arc<BlobFiles>,
    range_tombstones: Arc<RangeTombstones>,
    covered_tables: OnceLock<Vec<CoveredTable>>,
    tables_with_unapplied_tombstones: OnceLock<Vec<(usize, Arc<Table>)>>,
    pub(super) table_sums: OnceLock<TableSums>,
    rules: Arc<KeyspaceRules>,
}

/// Keyspace-wide settings that affect how entries are read and how tables are written.
#[derive(Clone, Debug, Default)]
pub struct KeyspaceRules {
    /// The merge operator.
    pub operator: Option<Arc<dyn MergeOperator>>,
    /// The compaction filter.
    pub filter: Option<Arc<dyn CompactionFilter>>,
    /// The guard keys: user-chosen keys at which tables are always split.
    pub guards: GuardKeys,
    /// See [`ReadPoint::epoch`](crate::mem::memtable::ReadPoint::epoch).
    pub epoch: u64,
    /// Reads ignore the entries below this sequence number, which are long past their TTL. It is 0
    /// in the version set, and reads raise it in the read state.
    pub(crate) expiry_cutoff: SequenceNumber,
    /// `None` if the keyspace has no TTL.
    pub(crate) cutoff_timer: Option<CutoffTimer>,
    /// In a secondary, keeps the version's files open, because the primary may delete them.
    pub(crate) _open_files: Option<Arc<[Arc<dyn File>]>>,
}

/// A table whose entries are all covered by range tombstones.
#[derive(Clone, Debug)]
pub struct CoveredTable {
    /// The table's level.
    pub level: usize,
    /// The table.
    pub table: Arc<Table>,
    /// The oldest snapshot at which the whole table is deleted.
    pub covered_since: SequenceNumber,
}

impl Default for Version {
    fn default() -> Self {
        let levels = std::array::from_fn(|_| Level::default());
        Version {
            levels,
            blob_files: Arc::default(),
            range_tombstones: Arc::default(),
            covered_tables: OnceLock::new(),
            tables_with_unapplied_tombstones: OnceLock::new(),
            table_sums: OnceLock::new(),
            rules: Arc::default(),
        }
    }
}

impl Version {
    /// Returns the levels, starting with L0.
    #[inline]
    pub fn levels(&self) -> &[Level; LEVEL_COUNT] {
        &self.levels
    }

    /// Returns level number `level`.
    #[inline]
    pub fn level(&self, level: usize) -> &Level {
        &self.levels[level]
    }

    /// Returns the blob files that the tables refer to.
    #[inline]
    pub fn blob_files(&self) -> &Arc<BlobFiles> {
        &self.blob_files
    }

    /// Returns the range tombstones that may still cover entries in the tables.
    #[inline]
    pub fn range_tombstones(&self) -> &Arc<RangeTombstones> {
        &self.range_tombstones
    }

    /// Returns a copy of this version with its range tombstones replaced by `range_tombstones`.
    pub fn with_range_tombstones(&self, range_tombstones: RangeTombstones) -> Version {
        let (covered_tables, tables_with_unapplied_tombstones) = (OnceLock::new(), OnceLock::new());
        Version {
            range_tombstones: Arc::new(range_tombstones),
            covered_tables,
            tables_with_unapplied_tombstones,
            ..self.clone()
        }
    }

    /// Returns the keyspace's merge operator.
    #[inline]
    pub fn merge_operator(&self) -> Option<&Arc<dyn MergeOperator>> {
        self.rules.operator.as_ref()
    }

    /// Returns the keyspace's compaction filter.
    pub fn compaction_filter(&self) -> Option<&Arc<dyn CompactionFilter>> {
        self.rules.filter.as_ref()
    }

    /// Returns the keyspace's guard keys.
    pub fn guard_keys(&self) -> &GuardKeys {
        &self.rules.guards
    }

    /// Returns the merge operator, compaction filter and guard keys together.
    pub fn rules(&self) -> &Arc<KeyspaceRules> {
        &self.rules
    }

    /// Returns a copy of this version with its rules replaced by `rules`.
    pub fn with_rules(&self, rules: Arc<KeyspaceRules>) -> Version {
        Version { rules, ..self.clone() }
    }

    /// Returns true if the range tombstone `sequence` may still cover a table entry within
    /// `fragment`.
    ///
    /// `out_of_order` is true if the range tombstone may have been added after newer ones. A
    /// table's `applied` sequence number then does not prove that it was applied.
    pub fn needs_range_tombstone(
        &self,
        fragment: Fragment<'_>,
        sequence: SequenceNumber,
        out_of_order: bool,
    ) -> bool {
        // The fragment's end is exclusive, so stop at the last table that starts before it.
        let (from, to) = (fragment.start.unwrap_or_default(), fragment.end);
        self.levels.iter().enumerate().any(|(level_index, level)| {
            let start = if level_index == 0 { 0 } else { level.lower_bound(from) };
            let overlaps = |table: &&Arc<Table>| {
                let info = table.info();
                &info.largest[..] >= from && to.is_none_or(|to| &info.smallest[..] < to)
            };
            let tables = level.tables()[start..].iter();
            let starts_before_end = |table: &&Arc<Table>| {
                level_index == 0 || to.is_none_or(|to| &table.info().smallest[..] < to)
            };
            let mut tables = tables.take_while(starts_before_end).filter(overlaps);
            tables.any(|table| {
                let info = table.info();
                info.sequence_min < sequence && (info.applied < sequence || out_of_order)
            })
        })
    }

    /// Returns true if a range tombstone that has not been applied to `table` may cover one of its
    /// entries. `table` must belong to this version.
    pub fn has_unapplied_tombstones(&self, table: &Table) -> bool {
        let info = table.info();
        !self.range_tombstones.is_empty()
            && self.range_tombstones.has_newer_than(
                &info.smallest,
                &info.largest,
                info.applied.max(info.sequence_min),
            )
    }

    /// Returns true if rewriting `table` would apply a range tombstone, given that no snapshot is
    /// older than `oldest_snapshot`.
    pub fn can_apply_tombstones(&self, table: &Table, oldest_snapshot: SequenceNumber) -> bool {
        let info = table.info();
        let applied_up_to = info.applied.max(info.sequence_min);
        self.range_tombstones.count_fragments_between(
            &info.smallest,
            &info.largest,
            applied_up_to,
            oldest_snapshot,
        ) > 0
    }

    /// Returns the tables that have unapplied range tombstones, with their levels. Tables that
    /// overlap the most fragments come first. The result is computed on the first call and cached.
    pub fn tables_with_unapplied_tombstones(&self) -> &[(usize, Arc<Table>)] {
        self.tables_with_unapplied_tombstones.get_or_init(|| {
            if self.range_tombstones.is_empty() {
                return Vec::new();
            }
            let tables = self.tables().map(|(level, table)| (level, Arc::clone(table)));
            let overlaps = tables.map(|(level, table)| {
                let info = table.info();
                let applied_up_to = info.applied.max(info.sequence_min);
                let overlaps = self.range_tombstones.count_fragments_between(
                    &info.smallest,
                    &info.largest,
                    applied_up_to,
                    SequenceNumber::MAX,
                );
                (overlaps, level, table)
            });
            let mut overlaps: Vec<_> = overlaps.filter(|(overlaps, ..)| *overlaps > 0).collect();
            tiny_sort::stable::sort_by_key(&mut overlaps, |(overlaps, level, table)| {
                std::cmp::Reverse((*overlaps, *level, table.number()))
            });
            overlaps.into_iter().map(|(_, level, table)| (level, table)).collect()
        })
    }

    /// Returns the tables that are entirely covered by range tombstones. The result is computed on
    /// the first call and cached.
    pub fn covered_tables(&self) -> &[CoveredTable] {
        if self.range_tombstones.is_empty() {
            return &[];
        }
        self.covered_tables.get_or_init(|| {
            let mut covered_tables = Vec::new();
            for (level, tables) in self.levels.iter().enumerate() {
                for table in tables.tables() {
                    let covered_since = table.covered_since(&self.range_tombstones);
                    let covered_table = |covered_since| CoveredTable {
                        level,
                        table: Arc::clone(table),
                        covered_since,
                    };
                    covered_tables.extend(covered_since.map(covered_table));
                }
            }
            covered_tables
        })
    }

    /// Returns all tables with their levels.
    pub fn tables(&self) -> impl Iterator<Item = (usize, &Arc<Table>)> {
        let levels = self.levels.iter().enumerate();
        levels.flat_map(|(index, level)| level.tables().iter().map(move |table| (index, table)))
    }

    /// Returns all tables and blob files.
    pub fn files(&self) -> impl Iterator<Item = DataFile> {
        let tables = self.levels.iter().flat_map(Level::tables);
        let blobs = self.blob_files.files().iter().map(|usage| DataFile::Blob(usage.file.number()));
        tables.map(|table| DataFile::Table(table.number())).chain(blobs)
    }

    /// Returns the number of tables.
    pub fn table_count(&self) -> usize {
        self.levels.iter().map(|level| level.tables().len()).sum()
    }

    /// Returns the size in bytes of the tables and of the values that they point to.
    pub fn bytes(&self) -> u64 {
        self.levels.iter().map(Level::bytes).sum()
    }

    /// Returns a copy of this version without the `removed` tables and with the `added` ones.
    ///
    /// # Errors
    /// Returns [`Error::Corruption`] for the path `manifest` if a removed table is missing, an
    /// added table is already present, or tables in a sorted level overlap.
    pub fn apply(
        &self,
        removed: &[(usize, FileNumber)],
        added: &[(usize, Arc<Table>)],
        manifest: &Path,
    ) -> Result<Version> {
        let corruption = |detail: String| Error::corruption(manifest, 0, detail);
        let mut version = self.clone();
        (version.covered_tables, version.tables_with_unapplied_tombstones) =
            (OnceLock::new(), OnceLock::new());
        version.table_sums = OnceLock::new();
        let mut removed_tables: Vec<Arc<Table>> = Vec::new();
        for level in 0..LEVEL_COUNT {
            let to_remove: Vec<_> = removed
                .iter()
                .filter(|(table_level, _)| *table_level == level)
                .map(|(_, number)| *number)
                .collect();
            let to_add: Vec<_> = added
                .iter()
                .filter(|(table_level, _)| *table_level == level)
                .map(|(_, table)| table)
                .collect();
            if to_remove.is_empty() && to_add.is_empty() {
                continue;
            }
            let mut tables = self.levels[level].tables().to_vec();
            for number in to_remove {
                let Some(index) = tables.iter().position(|table| table.number() == number) else {
                    return Err(corruption(format!(
                        "an edit removes table {} from L{level}, which does not contain it",
                        number.0
                    )));
                };
                removed_tables.push(tables.remove(index));
            }
            for table in to_add {
                if tables.iter().any(|existing| existing.number() == table.number()) {
                    return Err(corruption(format!(
                        "table {} is added twice to L{level}",
                        table.number().0
                    )));
                }
                tables.push(Arc::clone(table));
            }
            version.levels[level] = if level == 0 {
                Level::from_overlapping(tables)
            } else {
                Level::from_disjoint(tables)
            };
            let sorted = version.levels[level].tables();
            if level > 0
                && sorted.windows(2).any(|pair| pair[0].info().largest >= pair[1].info().smallest)
            {
                return Err(corruption(format!("tables in L{level} overlap")));
            }
        }
        let added_tables = || added.iter().map(|(_, table)| table);
        if added_tables().chain(&removed_tables).any(|table| table.info().blob_count > 0) {
            let files = self.blob_files.apply(removed_tables.iter(), added_tables(), manifest)?;
            version.blob_files = Arc::new(files);
        }
        Ok(version)
    }
}
