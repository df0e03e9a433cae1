//! The state that results from applying a manifest's version edits: keyspaces, levels, tables and
//! the start of the WAL.
//!
//! The engine's `VersionSet` computes the same state over open tables. [`ManifestState`] is for
//! inspection and repair: it opens no files, remembers removed tables, and rejects an edit that is
//! inconsistent with earlier ones.

use std::collections::{BTreeMap, BTreeSet};
use treering_lsm::KeyspaceOptions;
use treering_lsm::base::guard_keys::GuardKeys;
use treering_lsm::base::key::FileNumber;
use treering_lsm::base::range_tombstones::{RangeTombstone, RangeTombstones};
use treering_lsm::format::blob::HEADER_BYTES;
use treering_lsm::format::edit::{KeyspaceRecord, TimeMark, VersionEdit, WalPosition};
use treering_lsm::format::table_info::TableInfo;
use treering_lsm::limits::LEVEL_COUNT;

/// A keyspace and its tables.
#[derive(Clone, Debug)]
pub(crate) struct KeyspaceState {
    pub(crate) record: KeyspaceRecord,
    /// The tables of each level. L0 is ordered newest first, and the other levels by key.
    pub(crate) levels: [Vec<TableInfo>; LEVEL_COUNT],
    /// Range tombstones that may still cover entries in the tables.
    pub(crate) range_tombstones: RangeTombstones,
    /// Sequence number of the newest TTL expiry.
    pub(crate) expiry_sequence: u64,
    /// Whether the keyspace was dropped, in which case it is empty.
    pub(crate) is_dropped: bool,
    /// Guard keys, at which the keyspace's tables are split.
    pub(crate) guard_keys: GuardKeys,
}

/// The size of a blob file, and how much of it the tables refer to.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct BlobUsage {
    pub(crate) file_bytes: u64,
    pub(crate) live_bytes: u64,
}

impl BlobUsage {
    /// Returns the size of the records that no table refers to.
    pub(crate) fn garbage_bytes(self) -> u64 {
        self.file_bytes.saturating_sub(self.live_bytes + HEADER_BYTES as u64)
    }
}

impl KeyspaceState {
    fn new(record: KeyspaceRecord) -> KeyspaceState {
        KeyspaceState {
            record,
            levels: std::array::from_fn(|_| Vec::new()),
            range_tombstones: RangeTombstones::default(),
            expiry_sequence: 0,
            guard_keys: GuardKeys::default(),
            is_dropped: false,
        }
    }

    /// Returns the blob files that the keyspace's tables refer to, by number.
    pub(crate) fn blob_files(&self) -> BTreeMap<u64, BlobUsage> {
        let mut files: BTreeMap<u64, BlobUsage> = BTreeMap::new();
        for reference in self.levels.iter().flatten().flat_map(|info| &info.blob_references) {
            let usage = files.entry(reference.number).or_default();
            usage.file_bytes = reference.file_bytes;
            usage.live_bytes += reference.bytes;
        }
        files
    }
}

/// The cumulative result of a sequence of version edits.
#[derive(Clone, Debug, Default)]
pub(crate) struct ManifestState {
    /// The keyspaces that the manifest names, by id.
    pub(crate) keyspaces: BTreeMap<u32, KeyspaceState>,
    pub(crate) next_file: u64,
    pub(crate) last_sequence: u64,
    pub(crate) wal_start: WalPosition,
    pub(crate) durable_lsn: u64,
    /// Change files, which retain flushed commits for the change feed, are live if their first
    /// sequence number is at most this value.
    pub(crate) change_log_sequence: u64,
    pub(crate) time_marks: Vec<TimeMark>,
    /// Tables that were removed and not added again.
    pub(crate) removed_tables: BTreeSet<u64>,
    /// Every table that any edit added.
    pub(crate) added_tables: BTreeSet<u64>,
}

impl ManifestState {
    /// Applies `edit`.
    ///
    /// # Errors
    /// Returns a description if the edit is inconsistent with the state, which is then unchanged.
    pub(crate) fn apply(&mut self, edit: &VersionEdit) -> Result<(), String> {
        let mut next = self.clone();
        for record in &edit.keyspaces {
            let existing = next.keyspaces.get_mut(&record.id.0);
            if let Some(state) = existing.filter(|state| !state.is_dropped) {
                // A record for an existing keyspace changes its options.
                state.record = record.clone();
                continue;
            }
            // The first edit skips the ids of dropped keyspaces.
            let may_skip = self.keyspaces.is_empty() && !next.keyspaces.is_empty();
            let id = u64::from(record.id.0);
            if id < next.id_count() || id > next.id_count() && !may_skip {
                return Err(format!("the edit creates keyspace {id} out of order"));
            }
            next.keyspaces.insert(record.id.0, KeyspaceState::new(record.clone()));
        }
        for id in &edit.dropped_keyspaces {
            let state = next.keyspaces.get_mut(&id.0).filter(|state| !state.is_dropped);
            let state = state
                .ok_or_else(|| format!("the edit drops keyspace {}, which does not exist", id.0))?;
            let tables = state.levels.iter_mut().flat_map(std::mem::take);
            next.removed_tables.extend(tables.map(|table| table.table_id));
            state.record.options = KeyspaceOptions::default();
            state.record.expires_from = 0;
            *state = KeyspaceState { is_dropped: true, ..KeyspaceState::new(state.record.clone()) };
        }
        for (keyspace, level, number) in &edit.removed_tables {
            let tables = next.level_mut(keyspace.0, *level)?;
            let previous_count = tables.len();
            tables.retain(|table| table.table_id != number.0);
            if tables.len() == previous_count {
                return Err(format!(
                    "the edit removes table {}, which is not in L{level}",
                    number.0
                ));
            }
            next.removed_tables.insert(number.0);
        }
        for (keyspace, level, info) in &edit.added_tables {
            if next.is_dropped(keyspace.0) {
                return Err(format!(
                    "the edit adds a table to keyspace {}, which was dropped",
                    keyspace.0
                ));
            }
            let tables = next.level_mut(keyspace.0, *level)?;
            if tables.iter().any(|table| table.table_id == info.table_id) {
                return Err(format!(
                    "the edit adds table {}, which is already in L{level}",
                    info.table_id
                ));
            }
            tables.push(info.clone());
            if *level == 0 {
                tables.sort_by_key(|table| std::cmp::Reverse((table.sequence_max, table.table_id)));
            } else {
                tables.sort_by(|a, b| a.smallest.cmp(&b.smallest));
            }
            next.removed_tables.remove(&info.table_id);
            next.added_tables.insert(info.table_id);
        }
        for (keyspace, RangeTombstone { start, end, sequence }) in &edit.removed_range_deletes {
            let state = next.keyspace_mut(keyspace.0, "has a range delete for")?;
            state.range_tombstones.remove_up_to(start, end, *sequence);
        }
        for (keyspace, RangeTombstone { start, end, sequence }) in &edit.range_deletes {
            let state = next.keyspace_mut(keyspace.0, "has a range delete for")?;
            state.range_tombstones.add_superseding(start, end, *sequence, 0);
        }
        for (keyspace, sequence) in &edit.expiry_sequences {
            let state = next.keyspace_mut(keyspace.0, "expires entries in")?;
            state.expiry_sequence = state.expiry_sequence.max(*sequence);
        }
        for (keyspace, guards) in &edit.guard_keys {
            next.keyspace_mut(keyspace.0, "sets guard keys for")?.guard_keys = guards.clone();
        }
        next.time_marks.extend(&edit.time_marks);
        next.next_file = next.next_file.max(edit.next_file_number.unwrap_or(0));
        next.last_sequence = next.last_sequence.max(edit.last_sequence.unwrap_or(0));
        next.wal_start = edit.wal_start.unwrap_or(next.wal_start);
        next.durable_lsn = next.durable_lsn.max(edit.durable_lsn.unwrap_or(0));
        next.change_log_sequence =
            next.change_log_sequence.max(edit.valid_changes_sequence.unwrap_or(0));
        *self = next;
        Ok(())
    }

    /// Returns the number of keyspace ids that have been assigned.
    pub(crate) fn id_count(&self) -> u64 {
        self.keyspaces.last_key_value().map_or(0, |(id, _)| u64::from(*id) + 1)
    }

    /// Returns true if keyspace `id` existed and was dropped.
    pub(crate) fn is_dropped(&self, id: u32) -> bool {
        self.keyspaces.get(&id).map_or(u64::from(id) < self.id_count(), |state| state.is_dropped)
    }

    /// Returns keyspace `id`, or an error that names the edit's `action` on it.
    fn keyspace_mut(&mut self, id: u32, action: &str) -> Result<&mut KeyspaceState, String> {
        let state = self.keyspaces.get_mut(&id);
        state.ok_or_else(|| format!("the edit {action} keyspace {id}, which does not exist"))
    }

    fn level_mut(&mut self, keyspace: u32, level: u8) -> Result<&mut Vec<TableInfo>, String> {
        let keyspace_count = self.keyspaces.len();
        let state = self.keyspaces.get_mut(&keyspace);
        let levels = state.map(|state| &mut state.levels);
        levels.and_then(|levels| levels.get_mut(usize::from(level))).ok_or_else(|| {
            format!(
                "the edit refers to L{level} of keyspace {keyspace}, which does not exist \
                 (keyspace count: {keyspace_count})"
            )
        })
    }

    /// Returns every table with its keyspace and level.
    pub(crate) fn tables(&self) -> impl Iterator<Item = (&KeyspaceState, usize, &TableInfo)> {
        self.keyspaces.values().flat_map(|keyspace| {
            let levels = keyspace.levels.iter().enumerate();
            levels.flat_map(move |(level, tables)| {
                tables.iter().map(move |table| (keyspace, level, table))
            })
        })
    }

    /// Returns the keyspace id and metadata of table `number`, if it is a live ingested table.
    pub(crate) fn ingested_table(&self, number: FileNumber) -> Option<(u32, &TableInfo)> {
        let mut tables = self.tables().map(|(keyspace, _, info)| (keyspace.record.id.0, info));
        tables.find(|(_, info)| info.table_id == number.0 && info.ingested.is_some())
    }

    /// Returns the adjacent tables that overlap in levels below L0, as (keyspace name, level, left
    /// table number, right table number).
    pub(crate) fn overlaps(&self) -> Vec<(String, usize, u64, u64)> {
        let mut overlapping_pairs = Vec::new();
        for keyspace in self.keyspaces.values() {
            for (level, tables) in keyspace.levels.iter().enumerate().skip(1) {
                for pair in tables.windows(2).filter(|pair| pair[0].largest >= pair[1].smallest) {
                    let name = keyspace.record.name.clone();
                    overlapping_pairs.push((name, level, pair[0].table_id, pair[1].table_id));
                }
            }
        }
        overlapping_pairs
    }
}
