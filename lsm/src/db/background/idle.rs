//! Prepares the compactions with which an idle database returns disk space.
//!
//! The compaction picker sees only tables and their manifest metadata. This step flushes the
//! deletes that are still in the memtables, frees unused WAL segments, and marks the tables that
//! range deletes have emptied in large part.

use crate::base::error::Result;
use crate::base::key::SequenceNumber;
use crate::db::state::DbInner;
use crate::job::reclaim::{REWRITE_YIELD_DIVISOR, Totals};
use crate::mem::memtable::Memtable;
use crate::version::table::Table;
use crate::version::tables::Version;
use std::sync::Arc;

/// An idle database does not flush to free less than this.
const FLUSH_YIELD_BYTES_MIN: u64 = 1 << 20;

impl DbInner {
    /// Does nothing unless the database is idle. Returns true if it started a flush.
    pub(super) fn prepare_idle_compactions(&self) -> bool {
        if !self.is_idle(&mut self.schedule.state.lock()) || self.check_writable().is_err() {
            return false;
        }
        if self.flush_if_it_frees_space() {
            return true;
        }
        self.free_unused_wal();
        let keyspaces: Vec<(Arc<Version>, SequenceNumber)> = {
            let versions = self.versions.lock();
            let keyspaces = versions.keyspaces().iter();
            let with_ranges =
                keyspaces.filter(|state| !state.version.range_tombstones().is_empty());
            with_ranges.map(|state| (Arc::clone(&state.version), state.expired_sequence)).collect()
        };
        for (version, expired_sequence) in keyspaces {
            let newest = version.range_tombstones().newest_visible(SequenceNumber::MAX);
            for (_, table) in version.tables_with_unapplied_tombstones() {
                // A table that cannot be read stays unmarked. Reads of it report the error.
                if table.begin_measuring(newest)
                    && is_much_deleted(&version, table, expired_sequence).unwrap_or(false)
                {
                    table.mark_much_deleted();
                }
            }
        }
        false
    }

    /// Frees the WAL files that hold no live records.
    pub(super) fn free_unused_wal(&self) {
        // A failure poisons the WAL or marks the disk as full, and the health state reports it.
        if self.wal.has_undrained_release() {
            let _recorded = self.wal.drain().map_err(|error| self.record_failure(error));
        }
        self.wal.free_unused_space();
    }

    fn flush_if_it_frees_space(&self) -> bool {
        let Some(mut commit) = self.commit.try_lock() else { return false };
        let read_state = self.current.state_full();
        let frees_space = commit.active.dropped_bytes() >= FLUSH_YIELD_BYTES_MIN
            || commit.active.memtables().any(|(id, memtable)| {
                !memtable.is_empty() && flush_frees_space(memtable, read_state.version(id))
            });
        // A failure here can be ignored: the next writer gets it from the health state or by
        // retrying the switch.
        frees_space
            && self.schedule.frozen_count() == 0
            && self.check_writable().is_ok()
            && self.freeze(&mut commit, 0).is_ok()
    }
}

/// Returns true if flushing `memtable` is likely to free a part of the WAL or of the tables.
/// `version` is `None` if the keyspace was dropped.
fn flush_frees_space(memtable: &Memtable, version: Option<&Arc<Version>>) -> bool {
    let Some(version) = version else { return memtable.data_bytes() >= FLUSH_YIELD_BYTES_MIN };
    let tables = version.levels().iter().flat_map(|level| level.tables());
    let older = Totals::of(tables.map(|table| table.info()));
    if memtable.range_tombstone_bytes() > 0 {
        return older.bytes + memtable.data_bytes() >= FLUSH_YIELD_BYTES_MIN;
    }
    let (entries, tombstones) = (memtable.len(), memtable.tombstone_count());
    let hidden_in_memtable = memtable.data_bytes() / (entries - tombstones).max(1) * tombstones;
    older.hidden_by(entries, tombstones) >= FLUSH_YIELD_BYTES_MIN.max(older.bytes / 10)
        || hidden_in_memtable.min(memtable.data_bytes()) >= FLUSH_YIELD_BYTES_MIN
}

/// Returns true if range deletes may free enough of the table, or of the values that it points to,
/// to justify a rewrite.
///
/// TTL expiries, which have sequence numbers up to `expired_sequence`, do not count. They soon
/// cover the whole table, which is then dropped at no cost.
fn is_much_deleted(
    version: &Version,
    table: &Table,
    expired_sequence: SequenceNumber,
) -> Result<bool> {
    let info = table.info();
    let applied = info.applied.max(info.sequence_min).max(expired_sequence);
    let (mut key, mut deleted_bytes, mut counted_end) = (&info.smallest[..], 0, 0);
    loop {
        let fragment = version.range_tombstones().fragment_at(key);
        let end = fragment.end.filter(|end| *end <= &info.largest[..]);
        if fragment.newest_visible(SequenceNumber::MAX) > applied {
            let reader = table.reader()?;
            let start_offset = reader.locate(key)?.map_or(counted_end, |block| block.offset.into());
            let last_block = reader.locate(end.unwrap_or(&info.largest))?;
            let end_offset = last_block.map_or(counted_end, |block| block.end());
            deleted_bytes += end_offset.saturating_sub(start_offset.max(counted_end));
            counted_end = end_offset;
        }
        match end {
            Some(end) => key = end,
            None => break,
        }
    }
    // Assume that the deleted entries are the pointers, as far as there are any.
    let deleted_entries = deleted_bytes as f64 / info.tail_offset as f64 * info.entry_count as f64;
    let blob_share = (deleted_entries / info.blob_count.max(1) as f64).min(1.0);
    let freed_bytes = deleted_bytes + (blob_share * info.blob_bytes as f64) as u64;
    Ok(freed_bytes >= info.tail_offset / REWRITE_YIELD_DIVISOR)
}
