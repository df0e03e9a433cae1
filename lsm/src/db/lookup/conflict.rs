//! Conflict detection for transactions and loads: checks whether a key or range was modified after
//! a snapshot.
//!
//! Guarantees:
//! 1. The result is exact as long as the caller holds that snapshot and the commit lock. Compaction
//!    neither drops an entry or tombstone that is newer than a live snapshot nor zeroes its
//!    sequence number, and the lock excludes new commits.
//! 2. Only tables with entries newer than the snapshot are opened. A short transaction usually has
//!    no such tables, so its validation does no I/O.
//!
//! A generation is the set of memtables, one per keyspace, that are flushed together.

use crate::base::cursor::EntryCursor;
use crate::base::error::Result;
use crate::base::hash::key_hash;
use crate::base::key::{KeyspaceId, SEQUENCE_MAX, SequenceNumber, Tag};
use crate::base::perf;
use crate::file::table_cursor::{ReadAhead, TableCursorOptions};
use crate::mem::generation::RangeWrites;
use crate::version::read_state::ReadState;
use crate::version::table::Table;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Finds writes newer than `snapshot_sequence` in one read state. Every key of a dropped keyspace
/// counts as modified.
pub(crate) struct ConflictChecker {
    read_state: Arc<ReadState>,
    snapshot_sequence: SequenceNumber,
    /// The tables with entries newer than the snapshot, computed lazily for each keyspace.
    newer_tables: BTreeMap<KeyspaceId, Vec<Arc<Table>>>,
}

impl ConflictChecker {
    /// Creates a checker over `read_state`, which must be the current one.
    pub(crate) fn new(
        snapshot_sequence: SequenceNumber,
        read_state: Arc<ReadState>,
    ) -> ConflictChecker {
        ConflictChecker { read_state, snapshot_sequence, newer_tables: BTreeMap::new() }
    }

    /// Returns `true` if a commit after the snapshot wrote or deleted `key`.
    ///
    /// # Errors
    /// Fails if a table cannot be read.
    pub(crate) fn is_modified(&mut self, keyspace: KeyspaceId, key: &[u8]) -> Result<bool> {
        let is_dropped = self.read_state.version(keyspace).is_none();
        if is_dropped
            || self.read_state.written_tombstone_sequence(keyspace, key, SEQUENCE_MAX)
                > self.snapshot_sequence
        {
            return Ok(true);
        }
        let hash = key_hash(key);
        for generation in self.read_state.generations() {
            let memtable = generation.memtable(keyspace);
            let memtable = memtable.filter(|_| generation.may_contain(keyspace, hash));
            if let Some((tag, _)) = memtable.and_then(|memtable| memtable.get(key, SEQUENCE_MAX)) {
                return Ok(tag.sequence() > self.snapshot_sequence);
            }
        }
        let snapshot_sequence = self.snapshot_sequence;
        for table in self.newer_tables(keyspace).iter().filter(|table| table.covers(key)) {
            let reader = table.reader()?;
            // The `true` is `fill_cache`.
            if reader.may_contain(hash)
                && let Some((tag, _)) = reader.get(key, hash, SEQUENCE_MAX, true)?
                && tag.sequence() > snapshot_sequence
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns a key in `lower..upper` that a commit after the snapshot wrote or deleted, if there
    /// is one. For a range delete, returns the first key of the overlap, whether or not that key
    /// existed.
    ///
    /// # Errors
    /// Fails if a table cannot be read.
    pub(crate) fn find_modified_key(
        &mut self,
        keyspace: KeyspaceId,
        lower: Option<&[u8]>,
        upper: Option<&[u8]>,
    ) -> Result<Option<Vec<u8>>> {
        let snapshot_sequence = self.snapshot_sequence;
        if self.read_state.version(keyspace).is_none() {
            return Ok(Some(lower.unwrap_or_default().to_vec()));
        }
        let deleted_key =
            self.read_state.find_range_deleted_key(keyspace, lower, upper, snapshot_sequence);
        if deleted_key.is_some() {
            return Ok(deleted_key);
        }
        for generation in self.read_state.generations() {
            match generation.writes_since(keyspace, (lower, upper), snapshot_sequence, usize::MAX) {
                RangeWrites::None => {}
                RangeWrites::First(key) => return Ok(Some(key)),
                RangeWrites::Unknown => unreachable!("the search has no step limit"),
            }
        }
        let options = TableCursorOptions { fill_cache: false, read_ahead: ReadAhead::Auto };
        for table in self.newer_tables(keyspace) {
            let info = table.info();
            let is_below = lower.is_some_and(|lower| &info.largest[..] < lower);
            if is_below || upper.is_some_and(|upper| &info.smallest[..] >= upper) {
                continue;
            }
            let cursor = &mut table.reader()?.cursor(options);
            let modified_key = first_modified_key(cursor, lower, upper, snapshot_sequence)?;
            if modified_key.is_some() {
                return Ok(modified_key);
            }
        }
        Ok(None)
    }

    fn newer_tables(&mut self, keyspace: KeyspaceId) -> &[Arc<Table>] {
        let (read_state, snapshot_sequence) = (&self.read_state, self.snapshot_sequence);
        self.newer_tables.entry(keyspace).or_insert_with(|| {
            let levels =
                read_state.version(keyspace).into_iter().flat_map(|version| version.levels());
            let tables = levels.flat_map(|level| level.tables());
            tables.filter(|table| table.info().sequence_max > snapshot_sequence).cloned().collect()
        })
    }
}

/// Returns the first key in `lower..upper` that has an entry newer than `snapshot_sequence`.
fn first_modified_key(
    cursor: &mut impl EntryCursor,
    lower: Option<&[u8]>,
    upper: Option<&[u8]>,
    snapshot_sequence: SequenceNumber,
) -> Result<Option<Vec<u8>>> {
    match lower {
        Some(lower) => cursor.seek(lower, Tag::MAX)?,
        None => cursor.seek_to_first()?,
    }
    while cursor.valid() && upper.is_none_or(|upper| cursor.key() < upper) {
        perf::count(|counts| counts.conflict_check_steps += 1);
        if cursor.tag().sequence() > snapshot_sequence {
            return Ok(Some(cursor.key().to_vec()));
        }
        cursor.next()?;
    }
    Ok(None)
}
