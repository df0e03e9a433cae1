//! Writes the changes of one group to the store, and holds messages until they are durable.
//!
//! One unsynced write is in flight at a time, and a failed one is repeated. A later write can
//! therefore never succeed in place of an earlier one. The sync is a separate request, which does
//! not delay the next write and which the driver shares between all groups.

use super::consensus::RaftMessage;
use super::io::{Io, Purpose};
use crate::base::planted::{Bug, planted};
use crate::storage::{Change, StoreError, StoreRequest};
use std::collections::VecDeque;

const RETRY_US: u64 = 500_000;

/// The outputs of a step of the Raft protocol that wait for a sync.
#[derive(Debug)]
pub(super) struct Held {
    write: u64,
    pub(super) ready_number: u64,
    pub(super) messages: Vec<RaftMessage>,
}

/// Writes are numbered from 1.
#[derive(Debug, Default)]
pub(super) struct Writer {
    queued: Vec<Change>,
    in_flight: Option<Vec<Change>>,
    /// Whether the last attempt of the write in flight could use the reserve.
    uses_reserve: bool,
    last_started: u64,
    /// The last write that must become durable, that a sync was requested for, and that is durable.
    sync_needed: u64,
    sync_requested: u64,
    synced: u64,
    held: VecDeque<Held>,
    /// The last error, until the writer has recovered.
    error: Option<StoreError>,
    /// When to repeat the write in flight, or the sync, after its failure.
    write_retry_us: Option<u64>,
    sync_retry_us: Option<u64>,
}

impl Writer {
    pub(super) fn error(&self) -> Option<StoreError> {
        self.error
    }

    /// Returns whether the last write has failed, and has not been repeated yet.
    pub(super) fn has_failed_write(&self) -> bool {
        self.write_retry_us.is_some()
    }

    /// Returns whether a change has yet to be written.
    pub(super) fn is_busy(&self) -> bool {
        self.in_flight.is_some() || !self.queued.is_empty() || self.sync_needed > self.last_started
    }

    /// Returns whether everything is written, and synced if it has to be.
    pub(super) fn is_idle(&self) -> bool {
        !self.is_busy() && self.synced >= self.sync_needed
    }

    /// Returns whether the write with this number is durable.
    pub(super) fn is_durable(&self, write: u64) -> bool {
        self.synced >= write
    }

    pub(super) fn push(&mut self, change: Change) {
        self.queued.push(change);
    }

    /// Requires a sync of all changes so far. Returns the number of their write.
    pub(super) fn require_sync(&mut self) -> u64 {
        self.sync_needed = self.last_started + 1;
        self.sync_needed
    }

    /// Holds the outputs of a step until every sync that has been required is complete.
    pub(super) fn hold(&mut self, ready_number: u64, messages: Vec<RaftMessage>) {
        self.held.push_back(Held { write: self.sync_needed, ready_number, messages });
    }

    pub(super) fn release(&mut self) -> Option<Held> {
        self.held.front().filter(|held| held.write <= self.synced)?;
        self.held.pop_front()
    }

    /// Drops the held outputs, because their Raft state machine is gone.
    pub(super) fn drop_held(&mut self) {
        self.held.clear();
    }

    /// Starts writing the queued changes, unless a write is in flight.
    pub(super) fn start(&mut self, io: &mut Io<'_, '_>) {
        if self.in_flight.is_none() && self.is_busy() {
            self.last_started += 1;
            self.in_flight = Some(std::mem::take(&mut self.queued));
            self.attempt(io);
        }
    }

    fn attempt(&mut self, io: &mut Io<'_, '_>) {
        let Some(mut changes) = self.in_flight.clone() else { return };
        self.uses_reserve = io.shared.disk.is_full();
        changes.extend(self.uses_reserve.then_some(Change::AllowReserve));
        io.store(Purpose::Write, StoreRequest::Write { changes, is_synced: false });
    }

    /// Handles the result of an attempt. Returns false if it has started the next one already.
    pub(super) fn on_written(&mut self, io: &mut Io<'_, '_>, error: Option<StoreError>) -> bool {
        if error == Some(StoreError::NoSpace) && !self.uses_reserve {
            io.shared.disk.set_full(io.now_us());
            self.attempt(io);
            return false;
        }
        if error.is_some() {
            (self.error, self.write_retry_us) = (error, Some(io.now_us() + RETRY_US));
            return true;
        }
        self.in_flight = None;
        if (self.sync_requested + 1..=self.last_started).contains(&self.sync_needed) {
            self.request_sync(io, self.last_started);
        }
        self.clear_error();
        true
    }

    pub(super) fn on_synced(&mut self, io: &Io<'_, '_>, write: u64, error: Option<StoreError>) {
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
        let is_synced = !planted(Bug::RaftAckBeforeSync);
        io.store(Purpose::Sync(write), StoreRequest::Write { changes: Vec::new(), is_synced });
    }

    /// Repeats failed requests that are due.
    pub(super) fn tick(&mut self, io: &mut Io<'_, '_>) {
        let now_us = io.now_us();
        if self.write_retry_us.take_if(|due_us| *due_us <= now_us).is_some() {
            self.attempt(io);
        }
        if self.sync_retry_us.take_if(|due_us| *due_us <= now_us).is_some() {
            self.request_sync(io, self.sync_requested);
        }
    }
}
