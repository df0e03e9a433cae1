//! Writes the changes of one group to the store, and holds messages until they are durable.
//!
//! One unsynced write is in flight at a time, and a failed one is repeated. A later write can
//! therefore never succeed in place of an earlier one. The sync is a separate request, which does
//! not delay the next write and which the groups share.

use super::context::Io;
use crate::protocol::WriteNumber;
use crate::raft::consensus::{Position, RaftMessage};
use crate::storage::{BulkLoad, Change, Span, StoreError, StoreRequest};
use bytes::Bytes;
use std::collections::VecDeque;
use std::sync::Arc;

const RETRY_US: u64 = 500_000;

/// An idle group keeps the memory for this many changes or messages.
const KEPT_COUNT: usize = 4;

/// Writes are numbered from 1.
#[derive(Debug, Default)]
pub(crate) struct Writer {
    queued: Vec<Change>,
    /// The changes of the write in flight, if `is_writing`. The store request shares them.
    in_flight: Arc<Vec<Change>>,
    is_writing: bool,
    /// The write in flight, if it is a load. A failed one is repeated as an ordinary write.
    load: Option<Arc<BulkLoad>>,
    /// The position of its last attempt among the writes of all groups.
    attempt_number: WriteNumber,
    /// Whether the last attempt of the write in flight could use the reserve.
    uses_reserve: bool,
    last_started: u64,
    /// The last write that must become durable, that a sync was requested for, and that is durable.
    sync_needed: u64,
    sync_requested: u64,
    synced: u64,
    /// The ends of the log, and the messages, that wait for the sync of a write.
    held_ends: VecDeque<(u64, Position)>,
    held_messages: VecDeque<(u64, RaftMessage)>,
    /// The last error, until the writer has recovered.
    error: Option<StoreError>,
    /// When to repeat the write in flight, or the sync, after its failure.
    write_retry_us: Option<u64>,
    sync_retry_us: Option<u64>,
}

impl Writer {
    pub(crate) fn error(&self) -> Option<StoreError> {
        self.error
    }

    /// Returns whether the last write has failed, and has not been repeated yet.
    pub(crate) fn has_failed_write(&self) -> bool {
        self.write_retry_us.is_some()
    }

    /// Returns whether a change has yet to be written.
    pub(crate) fn is_busy(&self) -> bool {
        self.is_writing || self.has_next_write()
    }

    fn has_next_write(&self) -> bool {
        !self.queued.is_empty() || self.sync_needed > self.last_started
    }

    /// Returns whether everything is written, and synced if it has to be.
    pub(crate) fn is_idle(&self) -> bool {
        !self.is_busy() && self.synced >= self.sync_needed
    }

    /// Returns whether the write with this number is durable.
    pub(crate) fn is_durable(&self, write: u64) -> bool {
        self.synced >= write
    }

    #[inline]
    pub(crate) fn push(&mut self, change: Change) {
        self.queued.push(change);
    }

    /// Writes records, in key order, whose keys have no value. No other write may be pending.
    pub(crate) fn add_records(&mut self, io: &mut Io<'_, '_>, records: Vec<(Bytes, Bytes)>) {
        let sizes = records.iter().map(|(key, value)| key.len() + value.len());
        debug_assert!(records.is_empty() || !self.is_busy(), "a load must not overtake a change");
        if !io.cx.budgets.bulk_loads.is_worthwhile(sizes, true) {
            let puts =
                records.into_iter().map(|(key, value)| Change::Put(io.records(), key, value));
            return self.queued.extend(puts);
        }
        let load = self.load.insert(Arc::new(BulkLoad::of_records(io.cx.id, records)));
        self.attempt_number = io.write(StoreRequest::BulkLoad(Arc::clone(load)));
        (self.last_started, self.is_writing, self.uses_reserve) =
            (self.last_started + 1, true, false);
    }

    /// Requires a sync of all changes so far. Returns the number of their write.
    pub(crate) fn require_sync(&mut self) -> u64 {
        self.sync_needed = self.last_started + 1;
        self.sync_needed
    }

    /// Holds the new end of the log until every sync that has been required is complete.
    pub(crate) fn hold_end(&mut self, end: Position) {
        self.held_ends.push_back((self.sync_needed, end));
    }

    /// Like [`Writer::hold_end`], for a message.
    pub(crate) fn hold_message(&mut self, message: RaftMessage) {
        self.held_messages.push_back((self.sync_needed, message));
    }

    #[inline]
    pub(crate) fn release_end(&mut self) -> Option<Position> {
        self.held_ends.front().filter(|(write, _)| *write <= self.synced)?;
        self.held_ends.pop_front().map(|(_, end)| end)
    }

    #[inline]
    pub(crate) fn release_message(&mut self) -> Option<RaftMessage> {
        self.held_messages.front().filter(|(write, _)| *write <= self.synced)?;
        self.held_messages.pop_front().map(|(_, message)| message)
    }

    /// Drops the held outputs, because their Raft state machine is gone.
    pub(crate) fn drop_held(&mut self) {
        self.held_ends.clear();
        self.held_messages.clear();
    }

    /// Starts writing the queued changes, unless a write is in flight.
    #[inline]
    pub(crate) fn start(&mut self, io: &mut Io<'_, '_>) {
        if !self.is_writing && self.is_busy() {
            (self.last_started, self.is_writing) = (self.last_started + 1, true);
            std::mem::swap(Arc::make_mut(&mut self.in_flight), &mut self.queued);
            self.attempt(io);
        }
    }

    fn attempt(&mut self, io: &mut Io<'_, '_>) {
        let mut changes = Arc::clone(&self.in_flight);
        self.uses_reserve = io.shared.disk.is_full();
        if self.uses_reserve {
            io.shared.disk.set_full(io.now_us(), &changes);
            Arc::make_mut(&mut changes).push(Change::AllowReserve);
        }
        self.attempt_number =
            io.write(StoreRequest::Write { changes: changes.into(), is_synced: false });
    }

    /// Handles the result of an attempt. Returns false if it has started the next one already.
    pub(crate) fn on_written(&mut self, io: &mut Io<'_, '_>, error: Option<StoreError>) -> bool {
        if let Some(load) = self.load.take().filter(|_| error.is_some()) {
            self.in_flight = load.changes().into();
        }
        if error == Some(StoreError::NoSpace) && !self.uses_reserve {
            io.shared.disk.set_full(io.now_us(), &self.in_flight);
            self.attempt(io);
            return false;
        }
        if error.is_some() {
            (self.error, self.write_retry_us) = (error, Some(io.now_us() + RETRY_US));
            return true;
        }
        self.is_writing = false;
        match Arc::get_mut(&mut self.in_flight) {
            Some(written) => {
                written.clear();
                written.shrink_to(KEPT_COUNT);
            }
            None => self.in_flight = Arc::default(),
        }
        if (self.sync_requested + 1..=self.last_started).contains(&self.sync_needed) {
            self.request_sync(io, self.last_started);
        }
        self.clear_error();
        true
    }

    pub(crate) fn on_synced(&mut self, io: &Io<'_, '_>, write: u64, error: Option<StoreError>) {
        if error.is_some() {
            (self.error, self.sync_retry_us) = (error, Some(io.now_us() + RETRY_US));
            return;
        }
        self.synced = self.synced.max(write);
        self.clear_error();
    }

    fn clear_error(&mut self) {
        if self.error.is_some() && self.is_idle() {
            self.error = None;
        }
    }

    fn request_sync(&mut self, io: &mut Io<'_, '_>, write: u64) {
        self.sync_requested = write;
        io.sync(self.attempt_number, write);
    }

    /// Joins a write that has failed for lack of space with the queued changes, and omits the puts
    /// that a later range delete undoes. They would otherwise keep it from freeing any space.
    pub(crate) fn omit_deleted(&mut self) {
        if !self.has_failed_write() || self.error != Some(StoreError::NoSpace) {
            return;
        }
        self.last_started += u64::from(self.has_next_write());
        let changes = Arc::make_mut(&mut self.in_flight);
        changes.append(&mut self.queued);
        omit_deleted(changes);
    }

    /// Repeats failed requests that are due.
    pub(crate) fn tick(&mut self, io: &mut Io<'_, '_>) {
        let now_us = io.now_us();
        if self.held_messages.is_empty() {
            self.held_messages.shrink_to(KEPT_COUNT);
        }
        if self.write_retry_us.take_if(|due_us| *due_us <= now_us).is_some() {
            self.attempt(io);
        }
        if self.sync_retry_us.take_if(|due_us| *due_us <= now_us).is_some() {
            self.request_sync(io, self.sync_requested);
        }
    }
}

fn omit_deleted(changes: &mut Vec<Change>) {
    let mut later_spans = Vec::new();
    changes.reverse();
    changes.retain(|change| match change {
        Change::Put(family, key, _) | Change::Delete(family, key) => {
            !later_spans.iter().any(|it: &(_, Span)| it.0 == *family && it.1.contains(key))
        }
        Change::DeleteSpan(family, span) => {
            later_spans.push((*family, span.clone()));
            true
        }
        _ => true,
    });
    changes.reverse();
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::KeyspaceId;
    use crate::storage::ColumnFamily;

    #[test]
    fn failed_write_takes_over_the_range_delete_that_makes_it_obsolete() {
        let records = ColumnFamily::Records(KeyspaceId(1));
        let put = |family, key: &'static str| Change::Put(family, key.into(), "leaf".into());
        let kept = [put(records, "elm"), put(ColumnFamily::System, "oak")];
        let erasure = [Change::DeleteSpan(records, Span::prefix(b"o")), put(records, "olive")];
        let mut writer = Writer {
            in_flight: Arc::new([&[put(records, "oak")], &kept[..]].concat()),
            queued: erasure.to_vec(),
            is_writing: true,
            error: Some(StoreError::NoSpace),
            write_retry_us: Some(0),
            last_started: 7,
            ..Writer::default()
        };
        (0..2).for_each(|_| writer.omit_deleted());
        assert_eq!((&*writer.in_flight, writer.last_started), (&[kept, erasure].concat(), 8));
    }
}
