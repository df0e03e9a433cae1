//! Stores writes at level `ANY` that could reach no replica, and resubmits them later.
//!
//! The receipt marks the write as deferred. The write gets its dots (unique versions) when a
//! replica accepts it, which may be hours later. Until then no read finds it.

use crate::protocol::{EngineContext, RequestId};
use crate::quorum::io::{Io, StoreCalls};
use crate::quorum::system_keys;
use crate::quorum::timing::{age_ms, clock_error};
use crate::request::{Level, RequestError, Response, Write, WriteReceipt, codec};
use crate::storage::{
    Change, ColumnFamily, PageLimits, Span, StoreRequest, StoreResponse, StoreResult,
};
use crate::version::{CausalContext, OperationId};
use bytes::Bytes;
use std::collections::BTreeMap;

/// Pause between two scans of the deferred writes.
const SCAN_INTERVAL_US: u64 = 1_000_000;
const PAGE_BYTES: usize = 64 << 10;
/// The timeout of one attempt to resubmit a write.
const ATTEMPT_TIMEOUT_MS: u32 = 2000;

/// The continuation of a store call.
#[derive(Debug)]
pub(crate) enum DeferredCall {
    /// Stores a client's write.
    Put(RequestId, OperationId),
    /// Reads a page of deferred writes.
    Scan,
}

#[derive(Debug)]
struct Attempts {
    first_attempt_us: u64,
    is_in_flight: bool,
}

/// The queue of deferred writes in the system table.
#[derive(Debug, Default)]
pub(super) struct DeferredWrites {
    pub(super) calls: StoreCalls<DeferredCall>,
    /// A scan from the start found nothing, and nothing was deferred since.
    is_known_empty: bool,
    attempts: BTreeMap<OperationId, Attempts>,
    next_scan_us: u64,
    /// Where the next scan resumes, or `None` for the start. Resuming keeps writes that no replica
    /// accepts from blocking the others.
    remaining_span: Option<Span>,
    /// A write was stored after the latest scan was issued.
    has_grown: bool,
}

impl DeferredWrites {
    /// Stores a write, and responds to the client when that is done.
    pub(super) fn defer(&mut self, io: &mut Io<'_, '_>, client: RequestId, mut write: Write) {
        if let Some(error) = clock_error(io.cx) {
            return io.cx.respond_error(client, error);
        }
        // Fix the timestamp (`deferred_at`) and the causal context (`seen`) now, so that the write
        // cannot overwrite later ones.
        write.deferred_at = Some(io.cx.time_after(write.after));
        for entry in &mut write.entries {
            entry.seen.get_or_insert(CausalContext::EMPTY);
        }
        let key = system_keys::deferred_write(io.cx.id, write.operation);
        let value = codec::encode_write(&write);
        let changes = vec![Change::Put(ColumnFamily::System, key, Bytes::from(value))];
        let call = StoreRequest::write(changes, write.is_synced);
        self.calls.issue(io, DeferredCall::Put(client, write.operation), call);
    }

    /// Returns the clients whose writes are being stored.
    pub(super) fn waiting_clients(&self) -> impl Iterator<Item = RequestId> {
        self.calls.iter().filter_map(|call| match call {
            DeferredCall::Put(client, _) => Some(*client),
            DeferredCall::Scan => None,
        })
    }

    /// Returns true if a stored write has been submitted, and must count as a retry from now on.
    pub(super) fn has_attempts(&self) -> bool {
        !self.attempts.is_empty()
    }

    pub(super) fn tick(&mut self, io: &mut Io<'_, '_>) {
        let now_us = io.cx.now.steady_us;
        if !self.is_known_empty && self.next_scan_us <= now_us {
            self.next_scan_us = now_us + SCAN_INTERVAL_US;
            self.has_grown = false;
            let span = self
                .remaining_span
                .clone()
                .unwrap_or_else(|| system_keys::deferred_writes(io.cx.id));
            let call =
                StoreRequest::Scan(ColumnFamily::System, span, PageLimits::bytes(PAGE_BYTES));
            self.calls.issue(io, DeferredCall::Scan, call);
        }
    }

    /// Handles a store reply and returns the writes to resubmit.
    pub(super) fn on_store_reply(
        &mut self,
        cx: &mut EngineContext<'_>,
        call: DeferredCall,
        reply: StoreResult,
    ) -> Vec<Write> {
        match (call, reply) {
            (DeferredCall::Put(client, _), Ok(_)) => {
                (self.is_known_empty, self.has_grown) = (false, true);
                let receipt = WriteReceipt { is_deferred: true, ..WriteReceipt::default() };
                cx.send_response(client, Response::Written(receipt));
            }
            (DeferredCall::Put(client, operation), Err(_)) => {
                cx.respond_error(client, RequestError::Unknown { operation, acknowledged: 0 });
            }
            (DeferredCall::Scan, Ok(StoreResponse::Page { entries, is_last })) => {
                if self.remaining_span.is_none() {
                    self.is_known_empty = entries.is_empty() && !self.has_grown;
                }
                let last_entry = entries.last().filter(|_| !is_last);
                self.remaining_span =
                    last_entry.map(|(key, _)| system_keys::deferred_writes(cx.id).after(key));
                let attempt = |(_, value): &(Bytes, Bytes)| self.start_attempt(cx, value);
                return entries.iter().filter_map(attempt).collect();
            }
            // A later tick repeats a failed scan.
            (DeferredCall::Scan, _) => {}
        }
        Vec::new()
    }

    /// Prepares a stored write for resubmission, unless an attempt is in flight or the write
    /// belongs to another shard.
    fn start_attempt(&mut self, cx: &EngineContext<'_>, encoded: &[u8]) -> Option<Write> {
        let mut write = codec::decode_write(encoded).ok()?;
        if !cx.owns(cx.keyspace().tablet_of(write.entries.first()?.key.token())) {
            return None;
        }
        let now_us = cx.now.steady_us;
        let initial = Attempts { first_attempt_us: now_us, is_in_flight: false };
        let attempts = self.attempts.entry(write.operation).or_insert(initial);
        if std::mem::replace(&mut attempts.is_in_flight, true) {
            return None;
        }
        // The write was acknowledged. Once the deduplication window has expired it is sent as a new
        // write, because applying it twice is better than losing it.
        let age_ms = age_ms(None, attempts.first_attempt_us, now_us);
        let is_in_window = age_ms <= cx.keyspace().settings().retry_ms;
        write.age_ms = (attempts.first_attempt_us < now_us && is_in_window).then_some(age_ms);
        write.level = Level::ONE;
        write.timeout_ms = ATTEMPT_TIMEOUT_MS;
        Some(write)
    }

    /// Deletes the write if the attempt succeeded or no attempt ever can.
    pub(super) fn on_attempt_finished(
        &mut self,
        io: &mut Io<'_, '_>,
        operation: OperationId,
        response: &Response,
    ) {
        if matches!(response, Response::Written(_) | Response::Error(RequestError::Invalid { .. }))
        {
            self.attempts.remove(&operation);
            let key = system_keys::deferred_write(io.cx.id, operation);
            io.write_detached(vec![Change::Delete(ColumnFamily::System, key)]);
        } else if let Some(attempts) = self.attempts.get_mut(&operation) {
            attempts.is_in_flight = false;
        }
    }
}
