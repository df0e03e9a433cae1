//! Long runs of deleted keys: whoever has walked over one writes down that there is nothing, as one range delete.
//!
//! A scan must look at each tombstone of different keys, a million of them in half a second, and so must the next scan, until a compaction has cleared them away. Ranges are passed by a few seeks. So a scan that has found a run puts a range
//! delete over it. That changes nothing that anybody sees, provided that nothing was written there since the scan's moment. This is known for sure, at no cost, if the memtable that takes writes now was begun before that moment, and holds
//! nothing newer of the keyspace: everything that comes into a keyspace comes through it, or begins another one (an ingest, a large batch). Otherwise, and whenever somebody would have to wait, the run stays for the compaction.
//!
//! Nobody who relies on a snapshot may take it for a change: with a transaction about nothing is written. Nor where commits are kept for those who follow the database.

use crate::base::key::{KeyspaceId, SEQUENCE_MAX, SequenceNumber};
use crate::base::options::MEMTABLE_COUNT_MAX;
use crate::db::state::Engine;
use crate::format::batch::OperationHeader;

/// Tombstones in a row that are worth a range delete, in a database with large memtables.
const RUN_MAX: u64 = 4096;

/// The same in the smallest ones: what is rare in a large database is common there, for tests too.
const RUN_MIN: u64 = 16;

/// What a scan has gone over.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TombstoneRun<'a> {
    pub(crate) keyspace: KeyspaceId,
    /// The first deleted key.
    pub(crate) start: &'a [u8],
    /// The first key behind the run that is there; empty if there is none.
    pub(crate) end: &'a [u8],
    /// So many.
    pub(crate) count: usize,
    /// The scan saw everything that was there up to here.
    pub(crate) since: SequenceNumber,
    /// Snapshots that are the scan's own.
    pub(crate) own_snapshots: usize,
}

impl Engine {
    /// Puts a range delete over a run, if that is sure to change nothing and nobody is waited for.
    ///
    /// It is no part of the log: the deletes that it stands for may not be, either, and must not come back without what was written with them. If a crash takes it, the next scan writes another one.
    #[cold]
    pub(crate) fn cover_run(&self, run: &TombstoneRun<'_>) {
        let worth = (self.options.write_buffer_bytes() / 1024).clamp(RUN_MIN, RUN_MAX);
        if (run.count as u64) < worth || self.changes.is_some() {
            return;
        }
        let Some(mut commit) = self.commit.try_lock() else { return };
        // From the look at the snapshots on until the delete is there nobody takes one.
        let Some(_quiet) = self.snapshots.try_hold() else { return };
        let (keyspace, since) = (run.keyspace, run.since);
        let Some(memtable) = commit.active.memtable(keyspace) else { return };
        let end = (!run.end.is_empty()).then_some(run.end);
        let is_known = memtable.first_range_newer(Some(run.start), end, since).is_some();
        let is_empty = commit.active_since <= since && memtable.newest() <= since;
        let is_possible = self.check_writable().is_ok()
            && commit.active.has_room(0)
            && !commit.dropped.contains(&keyspace)
            && commit.sequence < SEQUENCE_MAX
            && OperationHeader::delete_range(keyspace, run.start, run.end).is_ok();
        if is_known || !is_empty || !is_possible || self.snapshots.count() > run.own_snapshots {
            return;
        }
        let sequence = commit.sequence + 1;
        // There is a memtable for it, as was seen above.
        let _deleted = commit.active.delete_range(keyspace, run.start, run.end, sequence, sequence);
        commit.sequence = sequence;
        self.current.publish(sequence);
    }

    /// A scan went over very many deleted entries: they are worth being flushed and compacted away. Waits
    /// for no lock and no flush: the next scan asks again.
    #[cold]
    pub(crate) fn clear_the_way_of_scans(&self, keyspace: KeyspaceId) {
        if self.check_writable().is_err() {
            return;
        }
        let noted = self.versions.try_lock().map(|mut versions| versions.note_scanned(keyspace));
        let frozen = self.commit.try_lock().is_some_and(|mut commit| {
            let memtable = commit.active.memtable(keyspace);
            let in_the_way = memtable.is_some_and(|memtable| {
                memtable.tombstones() * 2 > memtable.len() || memtable.range_bytes() > 0
            });
            // What fails here is told by the health, and to the next writer.
            in_the_way
                && (self.schedule.frozen_count() as u64) < MEMTABLE_COUNT_MAX - 1
                && self.freeze(&mut commit, 0, 0).is_ok()
        });
        if noted == Some(true) || frozen {
            self.schedule.wake();
        }
    }
}
