//! Assigns tables to levels during repair, so that every read finds the newest version of its key
//! first.
//!
//! A read searches the L0 tables by descending largest sequence number, then each lower level, and
//! stops at the first table that has the key. Putting all tables in L0 would therefore be wrong. A
//! compaction output can be newer than another table for one key and older for another. Also, the
//! bottommost compaction resets an entry's sequence number to 0, which is older than everything.
//!
//! The order must come from the entries: if two tables share a key, the one with the newer version
//! must be searched first. Repair merges all tables of a keyspace key by key to collect these
//! constraints. It then stacks the tables, oldest first, each in the deepest level that is above
//! all overlapping tables placed so far:
//!
//! ```text
//! L4              ┌───────┐          searched before everything below it
//! L5      ┌───────┴───┐   │          key ranges within a level are disjoint
//! L6  ┌───┴──┐  ┌─────┴───┴──┐
//! ```
//!
//! The result is the layout in the lost manifest or an equivalent one, and the stack is as deep as
//! the number of levels that were in use. A table that does not fit below L0 may go in L0 only if a
//! flush wrote it, because only those tables cover a contiguous range of commits.
//!
//! There may be no valid assignment, for example if leftover inputs of a compaction conflict with
//! its outputs. The affected tables are then merged into new tables in the last level, keeping the
//! newest version of each key. Overlapping tables are also merged if one of them has lost values
//! in blob files, because another may hold an intact copy of the same version.

use super::inventory::{IntactTable, Inventory};
use crate::database::Database;
use crate::progress::Progress;
use crate::table::SCAN_OPTIONS;
use std::collections::{BTreeMap, BTreeSet};
use treering_lsm::Result;
use treering_lsm::base::cursor::EntryCursor;
use treering_lsm::base::key::{KeyspaceId, Kind, Tag};
use treering_lsm::file::table_cursor::TableCursor;
use treering_lsm::format::table_info::TableInfo;
use treering_lsm::limits::LEVEL_COUNT;

/// Tables that must be merged into new tables in the last level.
#[derive(Clone, Debug)]
pub(super) struct PlannedMerge {
    pub(super) keyspace: KeyspaceId,
    pub(super) inputs: Vec<TableInfo>,
}

/// The tables assigned to a level, as (keyspace, level, table), and those that must be merged.
#[derive(Clone, Debug, Default)]
pub(super) struct Placement {
    pub(super) placed: Vec<(KeyspaceId, u8, TableInfo)>,
    /// Tables that keep their level, but are rewritten because they or their blob files are
    /// corrupt.
    pub(super) rewrites: Vec<(KeyspaceId, u8, TableInfo)>,
    pub(super) merges: Vec<PlannedMerge>,
}

impl Placement {
    /// Returns every table whose entries are kept.
    pub(super) fn source_tables(&self) -> impl Iterator<Item = &TableInfo> {
        let assigned = self.placed.iter().chain(&self.rewrites).map(|(_, _, info)| info);
        assigned.chain(self.merges.iter().flat_map(|merge| &merge.inputs))
    }
}

/// Assigns every live table to a level or to a merge, and appends warnings to `notes`. If the
/// manifest is complete, its levels are kept.
pub(super) fn place_tables(
    database: &Database,
    inventory: &Inventory,
    notes: &mut Vec<String>,
) -> Result<Placement> {
    let mut placement = Placement::default();
    let is_affected = |info: &TableInfo| inventory.blobs.affected_tables.contains(&info.table_id);
    if let Some(base) = inventory.base.as_ref().filter(|_| inventory.base_is_complete) {
        for (keyspace, level, info) in base.state.tables() {
            if inventory.tables.iter().any(|table| table.info == *info) {
                let tables =
                    if is_affected(info) { &mut placement.rewrites } else { &mut placement.placed };
                tables.push((keyspace.record.id, level as u8, info.clone()));
            } else if inventory
                .salvaged_tables
                .get(&info.table_id)
                .is_some_and(|it| it.contents.entry_count > 0)
            {
                placement.rewrites.push((keyspace.record.id, level as u8, info.clone()));
            }
        }
        return Ok(placement);
    }
    let mut keyspaces: BTreeMap<u32, Vec<&IntactTable>> = BTreeMap::new();
    for table in inventory.tables.iter().filter(|table| !inventory.is_removed(table)) {
        keyspaces.entry(table.keyspace).or_default().push(table);
    }
    for (id, mut tables) in keyspaces {
        tables.sort_by(|a, b| a.info.smallest.cmp(&b.info.smallest));
        for group in overlap_groups(&tables) {
            let (order_constraints, duplicates) = compare_tables(database, &group)?;
            for (left, right) in duplicates {
                let (left, right) = (group[left].info.table_id, group[right].info.table_id);
                notes.push(format!(
                    "tables {left} and {right} contain duplicate entries, so one is the output of \
                     a possibly unfinished compaction of the other; both are kept, and deleted or \
                     overwritten entries may reappear"
                ));
            }
            let keyspace = KeyspaceId(id);
            let must_merge = group.iter().any(|table| is_affected(&table.info));
            match levels(&group, &order_constraints).filter(|_| !must_merge) {
                Some(levels) => {
                    let placed = group.iter().zip(levels);
                    let placed = placed.map(|(table, level)| (keyspace, level, table.info.clone()));
                    placement.placed.extend(placed);
                }
                None => {
                    // Merging costs time and space, but avoids wrong reads.
                    let inputs = group.iter().map(|table| table.info.clone()).collect();
                    placement.merges.push(PlannedMerge { keyspace, inputs });
                }
            }
        }
    }
    let newest_first = |info: &TableInfo| std::cmp::Reverse((info.sequence_max, info.table_id));
    placement.placed.sort_by_key(|(id, level, info)| (*id, *level, newest_first(info)));
    Ok(placement)
}

/// Splits `tables`, which are sorted by smallest key, into groups with disjoint key ranges.
fn overlap_groups<'a>(tables: &[&'a IntactTable]) -> Vec<Vec<&'a IntactTable>> {
    let mut overlap_groups: Vec<Vec<&IntactTable>> = Vec::new();
    let mut largest: &[u8] = &[];
    for table in tables {
        match overlap_groups.last_mut() {
            Some(group) if table.info.smallest[..] <= *largest => group.push(table),
            _ => overlap_groups.push(vec![table]),
        }
        largest = largest.max(&table.info.largest);
    }
    overlap_groups
}

/// Pairs of indexes into a group of tables.
type TablePairs = BTreeSet<(usize, usize)>;

/// Reads all tables of a group together. Returns the pairs in which the first table must be
/// searched before the second, and the pairs that contain the same entry.
fn compare_tables(database: &Database, group: &[&IntactTable]) -> Result<(TablePairs, TablePairs)> {
    let (mut order_constraints, mut duplicates) = (TablePairs::new(), TablePairs::new());
    if group.len() < 2 {
        return Ok((order_constraints, duplicates));
    }
    let total_bytes = group.iter().map(|table| table.info.file_bytes).sum();
    let progress = Progress::new("comparing", total_bytes);
    let mut merge = MergingIterator::open(database, group.iter().map(|table| &table.info))?;
    let mut versions: Vec<(Tag, usize)> = Vec::new();
    let mut unreported_entries = 0u64;
    while let Some(key) = merge.next_key(&mut versions)? {
        debug_assert!(!key.is_empty());
        let Some(&(newest_tag, _)) = versions.first() else { continue };
        let newest_tables =
            versions.iter().filter(|(tag, _)| *tag == newest_tag).map(|(_, table)| *table);
        let newest_tables: BTreeSet<usize> = newest_tables.collect();
        for &(_, lower) in versions.iter().filter(|(_, table)| !newest_tables.contains(table)) {
            order_constraints.extend(newest_tables.iter().map(|&upper| (upper, lower)));
        }
        // A merge operand depends on the older versions of its key, so all of them must be in
        // order.
        if newest_tag.kind() == Kind::Merge {
            let pairs = versions.windows(2).filter(|pair| pair[0].0 != pair[1].0);
            order_constraints
                .extend(pairs.map(|pair| (pair[0].1, pair[1].1)).filter(|(a, b)| a != b));
        }
        if newest_tag.sequence() > 0 && newest_tables.len() > 1 {
            let table_indexes: Vec<usize> = newest_tables.into_iter().collect();
            duplicates.insert((table_indexes[0], table_indexes[1]));
        }
        unreported_entries += versions.len() as u64;
        if unreported_entries >= 4096 {
            let total_entries: u64 = group.iter().map(|table| table.info.entry_count).sum();
            progress.add(
                (total_bytes as f64 * unreported_entries as f64 / total_entries.max(1) as f64)
                    as u64,
            );
            unreported_entries = 0;
        }
    }
    Ok((order_constraints, duplicates))
}

/// Returns a level for each table in the group, or `None` if it finds no assignment that satisfies
/// `order_constraints`.
fn levels(group: &[&IntactTable], order_constraints: &TablePairs) -> Option<Vec<u8>> {
    let mut levels: Vec<Option<usize>> = vec![None; group.len()];
    // For each table, the number of unplaced tables that must be below it.
    let mut blocker_counts = vec![0usize; group.len()];
    order_constraints.iter().for_each(|(upper, _)| blocker_counts[*upper] += 1);
    for _ in 0..group.len() {
        // Among the unblocked tables, pick the one written for the deepest level, then the oldest.
        let priority = |&index: &usize| {
            let IntactTable { info, properties, .. } = group[index];
            (std::cmp::Reverse(properties.level), info.sequence_max, info.table_id)
        };
        let unblocked = (0..group.len()).filter(|&i| levels[i].is_none() && blocker_counts[i] == 0);
        let next_index = unblocked.min_by_key(priority)?;
        let info = &group[next_index].info;
        let overlaps =
            |other: &TableInfo| other.smallest <= info.largest && info.smallest <= other.largest;
        let overlapping = levels.iter().enumerate().filter(|(i, _)| overlaps(&group[*i].info));
        let top_level = overlapping.filter_map(|(_, level)| *level).min().unwrap_or(LEVEL_COUNT);
        levels[next_index] = Some(top_level.saturating_sub(1));
        order_constraints
            .iter()
            .filter(|(_, lower)| *lower == next_index)
            .for_each(|(i, _)| blocker_counts[*i] -= 1);
    }
    let levels: Vec<usize> = levels.into_iter().collect::<Option<_>>()?;
    let in_l0 = |index: usize| levels[index] == 0;
    // Only flushed tables may go in L0. They cover contiguous ranges of commits, so the tables that
    // the next WAL replay writes sort correctly among them.
    let is_flush_output = |index: usize| group[index].properties.level == 0;
    let recency = |index: usize| (group[index].info.sequence_max, group[index].info.table_id);
    let is_satisfied = |&(upper, lower): &(usize, usize)| {
        !in_l0(upper) || !in_l0(lower) || recency(upper) > recency(lower)
    };
    let is_valid = (0..group.len()).all(|i| !in_l0(i) || is_flush_output(i))
        && order_constraints.iter().all(is_satisfied);
    is_valid.then(|| levels.into_iter().map(|level| level as u8).collect())
}

/// An iterator that merges several tables and returns one user key at a time.
pub(super) struct MergingIterator {
    cursors: Vec<TableCursor>,
    /// The current key and index of each cursor that is not exhausted.
    heads: BTreeSet<(Vec<u8>, usize)>,
    /// The versions of the last returned key, newest first. Only blob pointers can repeat a tag.
    pub(super) values: Vec<(Tag, Vec<u8>)>,
}

impl MergingIterator {
    /// Opens the tables, positioned before the first key.
    pub(super) fn open<'a>(
        database: &Database,
        tables: impl Iterator<Item = &'a TableInfo>,
    ) -> Result<MergingIterator> {
        let (mut cursors, mut heads) = (Vec::new(), BTreeSet::new());
        for (index, info) in tables.enumerate() {
            let mut cursor = database.open_table_with_info(info)?.cursor(SCAN_OPTIONS);
            cursor.seek_to_first()?;
            if cursor.valid() {
                heads.insert((cursor.key().to_vec(), index));
            }
            cursors.push(cursor);
        }
        Ok(MergingIterator { cursors, heads, values: Vec::new() })
    }

    /// Returns the next key, and fills `versions` with the tag and table index of each of its
    /// versions, newest first.
    pub(super) fn next_key(&mut self, versions: &mut Vec<(Tag, usize)>) -> Result<Option<Vec<u8>>> {
        versions.clear();
        let Some((key, _)) = self.heads.first().cloned() else { return Ok(None) };
        self.values.clear();
        while let Some((_, index)) = self.heads.first().filter(|(head, _)| *head == key).cloned() {
            self.heads.pop_first();
            let cursor = &mut self.cursors[index];
            while cursor.valid() && cursor.key() == &key[..] {
                let tag = cursor.tag();
                self.values.push((tag, cursor.value().to_vec()));
                versions.push((tag, index));
                cursor.next()?;
            }
            if cursor.valid() {
                self.heads.insert((cursor.key().to_vec(), index));
            }
        }
        versions.sort_by_key(|(tag, index)| (std::cmp::Reverse(*tag), *index));
        self.values.sort_by_key(|(tag, _)| std::cmp::Reverse(*tag));
        self.values.dedup_by(|a, b| a.0 == b.0 && (!a.0.is_blob_pointer() || a.1 == b.1));
        Ok(Some(key))
    }
}
