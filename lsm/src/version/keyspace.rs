//! The version set's state for one keyspace, and the application of a version edit to it.

use crate::base::error::Result;
use crate::base::key::{FileNumber, KeyspaceId, SEQUENCE_MAX, SequenceNumber};
use crate::base::planted::{Bug, planted};
use crate::base::range_tombstones::{Fragment, RangeTombstone, RangeTombstones};
use crate::format::edit::{KeyspaceRecord, VersionEdit};
use crate::version::table::{Table, TableContext};
use crate::version::tables::Version;
use std::path::Path;
use std::sync::Arc;

/// Range tombstones are pruned on every change while there are about this many fragments or fewer.
/// With n times as many, they are pruned on every nth change.
const PRUNE_FRAGMENTS_PER_CHANGE: usize = 4096;

/// The state of one keyspace in the version set.
#[derive(Clone, Debug)]
pub struct KeyspaceState {
    /// The keyspace's id, name and options.
    pub record: KeyspaceRecord,
    /// The keyspace's current tables and range tombstones.
    pub version: Arc<Version>,
    /// True if a scan has skipped a long run of deleted entries since the database was opened.
    pub has_slow_scans: bool,
    /// Tables are rewritten just to apply the range tombstones up to this sequence number.
    pub reclaim_sequence: SequenceNumber,
    /// Blob files with a smaller number are collected as thoroughly as in an idle database.
    pub reclaim_file_number: u64,
    /// Number of changes since the range tombstones were last pruned.
    changes_since_prune: usize,
    /// Sequence number of the newest TTL expiry. Range tombstones up to this number may have been
    /// added after newer ones.
    pub expired_sequence: SequenceNumber,
}

impl KeyspaceState {
    /// Creates the state for an empty keyspace.
    pub fn new(record: KeyspaceRecord) -> KeyspaceState {
        // Start with a large change count, so that the first pruning, at open, is never deferred.
        KeyspaceState {
            record,
            version: Arc::default(),
            has_slow_scans: false,
            reclaim_sequence: 0,
            reclaim_file_number: 0,
            changes_since_prune: usize::MAX / 2,
            expired_sequence: 0,
        }
    }

    /// Discards the range tombstones that no snapshot or table needs, and appends them to
    /// `discarded`. `snapshots` must be in ascending order. See
    /// [`VersionSet::prune_range_tombstones`](super::set::VersionSet::prune_range_tombstones).
    pub fn prune_range_tombstones(
        &mut self,
        snapshots: &[SequenceNumber],
        discarded: &mut Vec<(KeyspaceId, RangeTombstone)>,
    ) {
        let oldest_snapshot = snapshots.first().copied().unwrap_or(SEQUENCE_MAX);
        let fragment_count = self.version.range_tombstones().len();
        self.changes_since_prune += 1;
        if fragment_count == 0
            || fragment_count / PRUNE_FRAGMENTS_PER_CHANGE > self.changes_since_prune
        {
            return;
        }
        self.changes_since_prune = 0;
        let (version, id, expired_sequence) =
            (&self.version, self.record.id, self.expired_sequence);
        let is_needed_by_tables = |fragment: Fragment<'_>, sequence| {
            version.needs_range_tombstone(fragment, sequence, sequence <= expired_sequence)
        };
        let mut range_tombstones = RangeTombstones::clone(version.range_tombstones());
        let mut unneeded: Vec<(KeyspaceId, RangeTombstone)> = Vec::new();
        range_tombstones.prune(snapshots, |fragment, sequence| {
            // Keep range tombstones that are newer than a snapshot. The snapshot may belong to a
            // transaction, which needs them for conflict detection. `planted` is always false
            // except in mutation-testing builds.
            let drop_early = planted(Bug::RangeTombstoneDroppedEarly);
            let is_needed = sequence > oldest_snapshot
                || is_needed_by_tables(fragment, sequence) && !drop_early;
            let start = fragment.start.unwrap_or_default();
            // Sequence numbers arrive newest first, and one record also discards the older ones in
            // the same fragment.
            if !is_needed && unneeded.last().is_none_or(|(_, last)| last.start != start) {
                let end = fragment.end.unwrap_or_default().to_vec();
                unneeded.push((id, RangeTombstone { start: start.to_vec(), end, sequence }));
            }
            is_needed
        });
        discarded.append(&mut unneeded);
        if range_tombstones != **version.range_tombstones() {
            self.version = Arc::new(version.with_range_tombstones(range_tombstones));
        }
    }
}

/// Returns the version of keyspace `id` that results from applying `edit` to `old`. `manifest` is
/// the path for error messages. See [`RangeTombstones::add_superseding`] for `supersede_from`.
///
/// # Errors
/// Returns [`Error::Corruption`](crate::Error::Corruption) if the edit is inconsistent with `old`.
pub fn apply_edit(
    old: &Version,
    id: KeyspaceId,
    edit: &VersionEdit,
    supersede_from: SequenceNumber,
    context: &Arc<TableContext>,
    manifest: &Path,
) -> Result<Version> {
    let removed: Vec<_> =
        edit.removed_tables.iter().filter(|(keyspace, _, _)| *keyspace == id).collect();
    let removed: Vec<_> =
        removed.iter().map(|(_, level, number)| (usize::from(*level), *number)).collect();
    let added = edit.added_tables.iter().filter(|(keyspace, _, _)| *keyspace == id);
    let added: Vec<_> = added
        .map(|(_, level, info)| {
            // Reuse a trivially moved table, so that it keeps its reader and cached blocks.
            let number = FileNumber(info.table_id);
            let moved = removed.iter().find(|(_, removed_number)| *removed_number == number);
            let moved = moved.and_then(|(from_level, _)| {
                old.level(*from_level).tables().iter().find(|table| table.number() == number)
            });
            let new_table = || Arc::new(Table::new(info.clone(), Arc::clone(context)));
            (usize::from(*level), moved.map_or_else(new_table, Arc::clone))
        })
        .collect();
    let mut version = old.apply(&removed, &added, manifest)?;
    let mut removed_tombstones =
        edit.removed_range_deletes.iter().filter(|(keyspace, _)| *keyspace == id).peekable();
    let mut added_tombstones =
        edit.range_deletes.iter().filter(|(keyspace, _)| *keyspace == id).peekable();
    if removed_tombstones.peek().is_some() || added_tombstones.peek().is_some() {
        let mut range_tombstones = RangeTombstones::clone(version.range_tombstones());
        for (_, RangeTombstone { start, end, sequence }) in removed_tombstones {
            range_tombstones.remove_up_to(start, end, *sequence);
        }
        for (_, RangeTombstone { start, end, sequence }) in added_tombstones {
            range_tombstones.add_superseding(start, end, *sequence, supersede_from);
        }
        version = version.with_range_tombstones(range_tombstones);
    }
    Ok(version)
}
