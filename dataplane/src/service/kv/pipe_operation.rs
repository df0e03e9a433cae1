//! One decoded operation of a `Pipe` stream, from its admission to its response.

use super::operation::OperationExt;
use super::scan_page::{next_response, to_scan_response};
use super::state::{KvService, Timing, draining_error};
use super::transaction;
use crate::admission::{Cost, Reservation};
use crate::base::planted::{Bug, planted};
use crate::base::semaphore::Permit;
use crate::base::task;
use crate::base::wire::v1::{Error, ScanRequest, TransactRequest};
use crate::base::wire::{MESSAGE_BYTES_MAX, Operation, Outcome, PipeResponse};
use crate::keyspace_names::ResolvedKeyspace;
use crate::metrics::MethodLabel;
use crate::service::convert::request;
use crate::service::convert::response::{self, reject_overloaded};
use crate::service::stream::outbox::{Outbox, RESPONSE_OVERHEAD_BYTES};
use prost::Message;
use std::sync::Arc;
use std::time::Duration;
use treering_replication::request::Response;

/// Memory of a task that waits for an unknown keyspace, excluding its operation.
const TASK_BYTES: usize = 2 << 10;

/// The state that the reader of a stream shares with its operations in flight.
pub(super) struct Stream {
    pub(super) service: KvService,
    pub(super) outbox: Outbox,
    /// The deadline from `grpc-timeout`, as a reading of the node's clock.
    pub(super) deadline: Option<Duration>,
}

impl Stream {
    /// Returns the longest timeout of an operation that starts at `now`. The stream's deadline
    /// shortens the timeout of an operation, but never extends it.
    pub(super) fn timeout_ms_max(&self, now: Duration) -> u32 {
        request::timeout_ms(u32::MAX, self.deadline.map(|deadline| deadline.saturating_sub(now)))
    }
}

/// Returns the id that the response to the operation `id` carries.
#[inline]
pub(super) fn response_id(id: u64) -> u64 {
    if planted(Bug::PipeIdTruncated) { id & 0xff } else { id }
}

/// An operation that has not received its response yet.
pub(super) struct PendingOperation {
    pub(super) stream: Arc<Stream>,
    pub(super) id: u64,
    pub(super) method: MethodLabel,
    pub(super) started_at: Duration,
    /// The memory reservation of a large request message.
    pub(super) _memory: Option<Permit>,
}

impl PendingOperation {
    pub(super) fn complete(self, outcome: Result<Outcome, Error>) {
        self.complete_reserved(outcome, None);
    }

    /// Converts and sends the response to a get or a write.
    pub(super) fn respond(self, response: Response, keyspace: ResolvedKeyspace, is_get: bool) {
        self.complete(match is_get {
            true => response::into_get_response(response, keyspace).map(Outcome::Found),
            false => response::into_write_response(response, keyspace).map(Outcome::Written),
        });
    }

    /// Sends the response. `reservation` is its memory, if the caller has reserved that already.
    fn complete_reserved(
        self,
        outcome: Result<Outcome, Error>,
        mut reservation: Option<Reservation>,
    ) {
        let Stream { service, outbox, .. } = &*self.stream;
        let id = response_id(self.id);
        let respond = |outcome| PipeResponse { id, outcome: Some(outcome) };
        let mut response = respond(outcome.unwrap_or_else(Outcome::Error));
        if let Some(Outcome::Found(_) | Outcome::Scanned(_)) = response.outcome {
            let bytes = response.encoded_len();
            if bytes > MESSAGE_BYTES_MAX {
                // An oversized message would fail the stream and every operation on it.
                response = respond(Outcome::Error(response::too_many_siblings_error(bytes)));
            } else {
                reservation =
                    outbox.response_memory.try_reserve_for_stream(RESPONSE_OVERHEAD_BYTES + bytes);
                if reservation.is_none() {
                    let error = reject_overloaded(service.admission(), "unsent responses");
                    response = respond(Outcome::Error(error));
                }
            }
        }
        // Write acknowledgements bypass the memory limit: a stored write must never be reported as
        // rejected.
        let reservation = reservation.unwrap_or_else(|| {
            outbox.response_memory.reserve(RESPONSE_OVERHEAD_BYTES + response.encoded_len())
        });
        let error = match &response.outcome {
            Some(Outcome::Error(error)) => Some(error),
            _ => None,
        };
        service.metrics.end_with(self.method, self.started_at, error);
        outbox.send(response, reservation);
    }

    /// Queues an admitted operation. Returns true if the caller must then call
    /// `Driver::process_inbox`.
    #[must_use]
    pub(super) fn submit(
        self,
        keyspace: ResolvedKeyspace,
        operation: Operation,
        admitted: (Cost, Permit),
    ) -> bool {
        let stream = Arc::clone(&self.stream);
        let (service, now) = (&stream.service, stream.service.clock.elapsed());
        let requested_ms = request::timeout_ms(operation.timeout_ms(), None);
        let timeout_ms = requested_ms.min(stream.timeout_ms_max(now));
        let timing = Timing { waited: now.saturating_sub(self.started_at), timeout_ms };
        let is_get = matches!(operation, Operation::Get(_));
        let request = match operation {
            _ if service.driver.is_draining() => Err(draining_error()),
            Operation::Scan(scan) => return self.submit_scan(keyspace, scan, timeout_ms, admitted),
            Operation::Transact(request) => {
                return self.submit_transaction(keyspace, request, timing, admitted);
            }
            operation => service.build_request(operation, timing),
        };
        match request {
            Ok(request) => service.submit(keyspace, request, admitted, move |response| {
                self.respond(response, keyspace, is_get)
            }),
            Err(error) => {
                self.complete(Err(error));
                false
            }
        }
    }

    /// Like [`PendingOperation::submit`], for a transaction.
    fn submit_transaction(
        self,
        keyspace: ResolvedKeyspace,
        request: TransactRequest,
        timing: Timing,
        admitted: (Cost, Permit),
    ) -> bool {
        let stream = Arc::clone(&self.stream);
        let memory = (Arc::clone(&stream.outbox.response_memory), transaction::Delivery::Stream);
        stream.service.submit_transaction(keyspace, (request, timing), admitted, memory, |result| {
            match result {
                Ok((response, reservation)) => {
                    self.complete_reserved(Ok(Outcome::Transacted(response)), Some(reservation));
                }
                Err(error) => self.complete(Err(error)),
            }
        })
    }

    /// Like [`PendingOperation::submit`], for the first page of a scan.
    fn submit_scan(
        self,
        keyspace: ResolvedKeyspace,
        request: ScanRequest,
        timeout_ms: u32,
        admitted: (Cost, Permit),
    ) -> bool {
        let (stream, options) = (Arc::clone(&self.stream), request.options);
        let is_one_partition = !request.key.is_empty();
        let prepared = stream.service.new_scan(keyspace, request).and_then(|mut scan| {
            let read =
                scan.next_target(1).map(|(_, it)| request::build_read(it, options, timeout_ms));
            Ok((scan, read.transpose()?))
        });
        let outcome = match prepared {
            Ok((mut scan, Some(read))) => {
                let callback = move |response| {
                    let page = response::into_page(response, keyspace);
                    let page = page.map(|page| next_response(&mut scan, page, is_one_partition));
                    self.complete(page.map(Outcome::Scanned));
                };
                return stream.service.submit(keyspace, read, admitted, callback);
            }
            Ok((scan, None)) => Ok(Outcome::Scanned(to_scan_response(scan.empty_page(), None))),
            Err(error) => Err(error),
        };
        self.complete(outcome);
        false
    }

    /// Waits in a separate task for a keyspace that may have just been created, so that the stream
    /// is not blocked.
    pub(super) fn await_keyspace(self, operation: Operation, cost: Cost) {
        let service = self.stream.service.clone();
        let admission = service.admission();
        let bytes = TASK_BYTES + operation.keyspace().len() + admission.window.bytes_of(cost);
        let Some(slot) = admission.calls.try_acquire(bytes) else {
            return self.complete(Err(reject_overloaded(admission, "open calls")));
        };
        task::spawn(async move {
            let admitting = async {
                let keyspace = match &operation {
                    Operation::Transact(request) => service.resolve_transaction(request).await?,
                    operation => service.resolve_keyspace(operation.keyspace()).await?,
                };
                Ok((keyspace, service.admit(cost, Duration::MAX).await?.0))
            };
            match admitting.await {
                Ok((keyspace, permit)) => {
                    if self.submit(keyspace, operation, (cost, permit)) {
                        service.driver.process_inbox();
                    }
                }
                Err(error) => self.complete(Err(error)),
            }
            drop(slot);
        });
    }
}
