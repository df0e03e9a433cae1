//! The `Transact` call and its `Pipe` operation: submits a transaction, and converts its result.

mod request;

pub(super) use request::named_keyspaces;

use super::state::{KvService, Timing, draining_error};
use crate::admission::{Admission, Cost, Reservation, ResponseMemory};
use crate::base::semaphore::Permit;
use crate::base::wire::v1::{
    self, Error, ErrorReason, StepResult, TransactRequest, TransactResponse,
};
use crate::keyspace_names::ResolvedKeyspace;
use crate::keyspace_names::keyspace_name;
use crate::metrics::MethodLabel;
use crate::net::tokens::Right;
use crate::service::convert::request::invalid_argument;
use crate::service::convert::response::{self, Access, new_error, reject_overloaded, to_status};
use crate::service::stream::outbox::RESPONSE_OVERHEAD_BYTES;
use prost::Message;
use std::sync::Arc;
use tokio::sync::oneshot;
use tonic::{Code, Status};
use treering_replication::request::{
    AbortCause, RESULT_BYTES_MAX, Response, TransactionResult, Verdict, VersionedValue,
};

/// The response to a write bypasses the limit on response memory up to this size.
const ACKNOWLEDGEMENT_BYTES_MAX: usize = 4 << 10;

/// The kind of call that sends a response, which determines the limit on its memory.
#[derive(Clone, Copy, Debug)]
pub(super) enum Delivery {
    Unary,
    Stream,
}

impl KvService {
    pub(super) async fn transact(
        &self,
        request: tonic::Request<TransactRequest>,
    ) -> Result<tonic::Response<TransactResponse>, Status> {
        // The permission to write includes the permission to read.
        let has_writes = request.get_ref().has_writes();
        let right = if has_writes { Right::Write } else { Right::Read };
        let (request, call) = self.authorize_with(request, |request, grant| {
            let check = |(name, right)| grant.check(right, Some(keyspace_name(name)));
            match named_keyspaces(request) {
                Some(mut keyspaces) => keyspaces.try_for_each(check),
                None => check((&request.keyspace, right)),
            }
        })?;
        let started_at = self.metrics.begin();
        let executing = async {
            let cost = self.transaction_cost(&request)?;
            let keyspace = self.resolve_transaction(&request).await?;
            let timeout_ms = request.options.map_or(0, |options| options.timeout_ms);
            let (permit, waited) = self.admit(cost, call.max_wait(timeout_ms)).await?;
            if self.driver.is_draining() {
                return Err(draining_error());
            }
            let request = (request, call.timing(timeout_ms, waited));
            let memory = (Arc::clone(&call.response_memory), Delivery::Unary);
            let (sender, result) = oneshot::channel();
            // Sending fails only if the client has gone.
            let callback = move |result| drop(sender.send(result));
            if self.submit_transaction(keyspace, request, (cost, permit), memory, callback) {
                self.driver.process_inbox();
            }
            // The node may shut down before it responds.
            let lost = || if has_writes { response::shutdown_error() } else { draining_error() };
            result.await.unwrap_or_else(|_| Err(lost()))
        };
        let result = executing.await;
        self.metrics.end_with(MethodLabel::TRANSACT, started_at, result.as_ref().err());
        let (response, reservation) = result.map_err(to_status)?;
        call.keep_reservation(reservation);
        Ok(tonic::Response::new(response))
    }

    /// Like [`KvService::resolve_keyspace`], for all keyspaces of `request`. Returns the first.
    pub(super) async fn resolve_transaction(
        &self,
        request: &TransactRequest,
    ) -> Result<ResolvedKeyspace, Error> {
        while let Some(name) = self.unknown_named_keyspace(request) {
            self.resolve_keyspace(name).await?;
        }
        self.resolve_keyspace(request.first_partition().0).await
    }

    /// Returns the first of the [`named_keyspaces`] that this node does not know.
    pub(super) fn unknown_named_keyspace<'a>(
        &self,
        request: &'a TransactRequest,
    ) -> Option<&'a str> {
        named_keyspaces(request)?.map(|it| it.0).find(|name| self.names.resolve(name).is_none())
    }

    /// Like [`KvService::submit`], for a transaction. `callback` receives the response with its
    /// reservation of `memory`.
    #[must_use]
    pub(super) fn submit_transaction(
        &self,
        keyspace: ResolvedKeyspace,
        (request, timing): (TransactRequest, Timing),
        (cost, permit): (Cost, Permit),
        (memory, delivery): (Arc<ResponseMemory>, Delivery),
        callback: impl FnOnce(Result<(TransactResponse, Reservation), Error>) + Send + 'static,
    ) -> bool {
        let transaction = match request::build(self, keyspace.id, request, timing) {
            Ok(transaction) => transaction,
            Err(error) => {
                callback(Err(error));
                return false;
            }
        };
        let (admission, has_writes) = (Arc::clone(self.admission()), transaction.has_writes());
        self.driver.enqueue(keyspace.id, transaction, move |response| {
            let access = if has_writes { Access::Write } else { Access::Read };
            let result = into_transact_response(response, access).map(|it| (it.encoded_len(), it));
            admission.window.complete_transaction(
                cost,
                permit,
                result.as_ref().ok().map(|it| it.0),
            );
            callback(result.and_then(|(bytes, response)| {
                let bytes = RESPONSE_OVERHEAD_BYTES + bytes;
                let reservation = match delivery {
                    _ if has_writes && bytes <= ACKNOWLEDGEMENT_BYTES_MAX => {
                        Some(memory.reserve(bytes))
                    }
                    Delivery::Unary => memory.try_reserve(bytes),
                    Delivery::Stream => memory.try_reserve_for_stream(bytes),
                };
                Ok((response, reservation.ok_or_else(|| no_memory(&admission, has_writes))?))
            }));
        })
    }
}

/// Returns the error for a result that does not fit in the node's response memory. A transaction
/// that may have written must not be reported as rejected.
fn no_memory(admission: &Admission, has_writes: bool) -> Error {
    let rejection = reject_overloaded(admission, "unsent responses");
    if !has_writes {
        return rejection;
    }
    let message = "the node has no memory for the result of the transaction, which may have been \
        applied; if it had an operation id, retry with that id to get the result";
    let unknown = new_error(Code::DeadlineExceeded, ErrorReason::UnknownOutcome, message);
    Error { retry_after_ms: rejection.retry_after_ms, ..unknown }
}

/// Converts a value of a raft keyspace.
pub(super) fn to_proto_value(stored: VersionedValue) -> v1::Value {
    let VersionedValue { value, version, expires } = stored;
    let (written_ms, expires_ms) = (version.to_timestamp().millis(), expires.unwrap_or(0));
    v1::Value { value, written_ms, expires_ms, version: version.0 }
}

fn into_transact_response(response: Response, access: Access) -> Result<TransactResponse, Error> {
    let TransactionResult { verdict, version } = match response {
        Response::Transaction(result) => result,
        Response::Error(cause) => return Err(response::from_raft_error(&cause, access)),
        _ => return Err(response::mismatched_response_error()),
    };
    let to_results = |values: Vec<Option<VersionedValue>>| {
        values.into_iter().map(|value| StepResult { value: value.map(to_proto_value) }).collect()
    };
    let mut response = TransactResponse { version: version.0, ..TransactResponse::default() };
    let (verdict, failed_index) = match verdict {
        Verdict::Committed(values) => {
            response.results = to_results(values);
            (v1::Verdict::Committed, 0)
        }
        Verdict::ConditionFailed { index, current } => {
            response.current = to_results(current);
            (v1::Verdict::ConditionFailed, index)
        }
        Verdict::NotACounter(index) => (v1::Verdict::NotACounter, index),
        Verdict::Overflow(index) => (v1::Verdict::Overflow, index),
        Verdict::Aborted(AbortCause::Conflict) => (v1::Verdict::Conflict, 0),
        Verdict::Aborted(AbortCause::Unavailable) => (v1::Verdict::Unavailable, 0),
        Verdict::Aborted(AbortCause::NoSpace) => {
            // There is no retry delay, because the same operation id would get the same result.
            let message = "too few replicas of one of the transaction's partitions have disk \
                space, so nothing was written; free some, and retry with a new operation id";
            return Err(new_error(Code::ResourceExhausted, ErrorReason::NoSpace, message));
        }
        Verdict::Aborted(AbortCause::KeyspaceDropped) => {
            let message = "one of the transaction's keyspaces was dropped, so nothing was written";
            return Err(new_error(Code::NotFound, ErrorReason::NoSuchKeyspace, message));
        }
        Verdict::ResultTooLarge => {
            return Err(invalid_argument(format!(
                "the values that the transaction would return exceed {} MiB, or those that it \
                 tests or replaces are too large, so nothing was written; use fewer entries",
                RESULT_BYTES_MAX >> 20
            )));
        }
        _ => return Err(response::mismatched_response_error()),
    };
    Ok(TransactResponse { verdict: verdict.into(), failed_index, ..response })
}
