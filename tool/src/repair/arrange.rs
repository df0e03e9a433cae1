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
//! newest version of each key.

use super::evidence::{Evidence, SoundTable};
use crate::database::Database;
use crate::progress::Progress;
use crate::table::SCAN;
use std::collections::{BTreeMap, BTreeSet};
use treering_lsm::Result;
use treering_lsm::base::cursor::EntryCursor;
use treering_lsm::base::key::{KeyspaceId, Kind, Tag};
use treering_lsm::file::table_cursor::TableCursor;
use treering_lsm::format::table_info::TableInfo;
use treering_lsm::limits::LEVEL_COUNT;

/// Tables that must be merged into new tables in the last level.
#[derive(Clone, Debug)]
pub(super) struct Merge {
    pub(super) keyspace: KeyspaceId,
    pub(super) inputs: Vec<TableInfo>,
}

/// The tables assigned to a level, as (keyspace, level, table), and those that must be merged.
#[derive(Clone, Debug, Default)]
pub(super) struct Arrangement {
    pub(super) placed: Vec<(KeyspaceId, u8, TableInfo)>,
    pub(super) merges: Vec<Merge>,
}

/// Assigns every live table to a level or to a merge, and appends warnings to `notes`. If the
/// manifest is complete, its levels are kept.
pub(super) fn arrange(
    database: &Database,
    evidence: &Evidence,
    notes: &mut Vec<String>,
) -> Result<Arrangement> {
    let mut arrangement = Arrangement::default();
    if let Some(base) = evidence.base.as_ref().filter(|_| evidence.base_is_whole) {
        for (keyspace, level, info) in base.state.tables() {
            if evidence.tables.iter().any(|table| table.info == *info) {
                arrangement.placed.push((keyspace.record.id, level as u8, info.clone()));
            }
        }
        return Ok(arrangement);
    }
    let mut keyspaces: BTreeMap<u32, Vec<&SoundTable>> = BTreeMap::new();
    for table in evidence.tables.iter().filter(|table| !evidence.is_removed(table)) {
        keyspaces.entry(table.keyspace).or_default().push(table);
    }
    for (id, mut tables) in keyspaces {
        tables.sort_by(|a, b| a.info.smallest.cmp(&b.info.smallest));
        for pile in piles(&tables) {
            let (above, doubles) = compare(database, &pile)?;
            for (left, right) in doubles {
                let (left, right) = (pile[left].info.table_id, pile[right].info.table_id);
                notes.push(format!(
                    "tables {left} and {right} contain duplicate entries, so one is the output of a possibly unfinished compaction of the other; both are kept, and deleted or overwritten entries may reappear"
                ));
            }
            let keyspace = KeyspaceId(id);
            match levels(&pile, &above) {
                Some(levels) => {
                    let placed = pile.iter().zip(levels);
                    let placed = placed.map(|(table, level)| (keyspace, level, table.info.clone()));
                    arrangement.placed.extend(placed);
                }
                None => {
                    // Merging costs time and space, but avoids wrong reads.
                    let inputs = pile.iter().map(|table| table.info.clone()).collect();
                    arrangement.merges.push(Merge { keyspace, inputs });
                }
            }
        }
    }
    let newest = |info: &TableInfo| std::cmp::Reverse((info.sequence_max, info.table_id));
    arrangement.placed.sort_by_key(|(id, level, info)| (*id, *level, newest(info)));
    Ok(arrangement)
}

/// Splits `tables`, which are sorted by smallest key, into groups with disjoint key ranges.
fn piles<'a>(tables: &[&'a SoundTable]) -> Vec<Vec<&'a SoundTable>> {
    let mut piles: Vec<Vec<&SoundTable>> = Vec::new();
    let mut largest: &[u8] = &[];
    for table in tables {
        match piles.last_mut() {
            Some(pile) if table.info.smallest[..] <= *largest => pile.push(table),
            _ => piles.push(vec![table]),
        }
        largest = largest.max(&table.info.largest);
    }
    piles
}

/// Pairs of indexes into a group of tables.
type Pairs = BTreeSet<(usize, usize)>;

/// Reads all tables of a group together. Returns the pairs in which the first table must be
/// searched before the second, and the pairs that contain the same entry.
fn compare(database: &Database, pile: &[&SoundTable]) -> Result<(Pairs, Pairs)> {
    let (mut above, mut doubles) = (Pairs::new(), Pairs::new());
    if pile.len() < 2 {
        return Ok((above, doubles));
    }
    let total = pile.iter().map(|table| table.info.file_bytes).sum();
    let progress = Progress::new("comparing", total);
    let mut merge = TableMerge::open(database, pile.iter().map(|table| &table.info))?;
    let mut versions: Vec<(Tag, usize)> = Vec::new();
    let mut entries = 0u64;
    while let Some(key) = merge.next_key(&mut versions)? {
        debug_assert!(!key.is_empty());
        let Some(&(newest, _)) = versions.first() else { continue };
        let holders = versions.iter().filter(|(tag, _)| *tag == newest).map(|(_, table)| *table);
        let holders: BTreeSet<usize> = holders.collect();
        for &(_, below) in versions.iter().filter(|(_, table)| !holders.contains(table)) {
            above.extend(holders.iter().map(|&holder| (holder, below)));
        }
        // A merge operand depends on the older versions of its key, so all of them must be in
        // order.
        if newest.kind() == Kind::Merge {
            let pairs = versions.windows(2).filter(|pair| pair[0].0 != pair[1].0);
            above.extend(pairs.map(|pair| (pair[0].1, pair[1].1)).filter(|(a, b)| a != b));
        }
        if newest.sequence() > 0 && holders.len() > 1 {
            let list: Vec<usize> = holders.into_iter().collect();
            doubles.insert((list[0], list[1]));
        }
        entries += versions.len() as u64;
        if entries >= 4096 {
            let all: u64 = pile.iter().map(|table| table.info.entry_count).sum();
            progress.add((total as f64 * entries as f64 / all.max(1) as f64) as u64);
            entries = 0;
        }
    }
    Ok((above, doubles))
}

/// Returns a level for each table in the group, or `None` if it finds no assignment that satisfies
/// all constraints in `above`.
fn levels(pile: &[&SoundTable], above: &Pairs) -> Option<Vec<u8>> {
    let mut levels: Vec<Option<usize>> = vec![None; pile.len()];
    // For each table, the number of unplaced tables that must be below it.
    let mut waiting = vec![0usize; pile.len()];
    above.iter().for_each(|(upper, _)| waiting[*upper] += 1);
    for _ in 0..pile.len() {
        // Among the unblocked tables, pick the one written for the deepest level, then the oldest.
        let order = |&index: &usize| {
            let SoundTable { info, properties, .. } = pile[index];
            (std::cmp::Reverse(properties.level), info.sequence_max, info.table_id)
        };
        let free = (0..pile.len()).filter(|&i| levels[i].is_none() && waiting[i] == 0);
        let next = free.min_by_key(order)?;
        let info = &pile[next].info;
        let meets =
            |other: &TableInfo| other.smallest <= info.largest && info.smallest <= other.largest;
        let laid = levels.iter().enumerate().filter(|(i, _)| meets(&pile[*i].info));
        let lowest = laid.filter_map(|(_, level)| *level).min().unwrap_or(LEVEL_COUNT);
        levels[next] = Some(lowest.saturating_sub(1));
        above.iter().filter(|(_, lower)| *lower == next).for_each(|(i, _)| waiting[*i] -= 1);
    }
    let levels: Vec<usize> = levels.into_iter().collect::<Option<_>>()?;
    let in_l0 = |index: usize| levels[index] == 0;
    // Only flushed tables may go in L0. They cover contiguous ranges of commits, so the tables that
    // the next WAL replay writes sort correctly among them.
    let flushed = |index: usize| pile[index].properties.level == 0;
    let age = |index: usize| (pile[index].info.sequence_max, pile[index].info.table_id);
    let kept = |&(upper, lower): &(usize, usize)| {
        !in_l0(upper) || !in_l0(lower) || age(upper) > age(lower)
    };
    let right = (0..pile.len()).all(|i| !in_l0(i) || flushed(i)) && above.iter().all(kept);
    right.then(|| levels.into_iter().map(|level| level as u8).collect())
}

/// An iterator that merges several tables and returns one user key at a time.
#[derive(Debug)]
pub(super) struct TableMerge {
    cursors: Vec<TableCursor>,
    /// The current key and index of each cursor that is not exhausted.
    heads: BTreeSet<(Vec<u8>, usize)>,
    /// The versions of the last returned key, newest first and without duplicates.
    pub(super) values: Vec<(Tag, Vec<u8>)>,
}

impl TableMerge {
    /// Opens the tables, positioned before the first key.
    pub(super) fn open<'a>(
        database: &Database,
        tables: impl Iterator<Item = &'a TableInfo>,
    ) -> Result<TableMerge> {
        let (mut cursors, mut heads) = (Vec::new(), BTreeSet::new());
        for (index, info) in tables.enumerate() {
            let mut cursor = database.open_table_as(info)?.cursor(SCAN);
            cursor.seek_to_first()?;
            if cursor.valid() {
                heads.insert((cursor.key().to_vec(), index));
            }
            cursors.push(cursor);
        }
        Ok(TableMerge { cursors, heads, values: Vec::new() })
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
        self.values.dedup_by_key(|(tag, _)| *tag);
        Ok(Some(key))
    }
}
