//! The `Transact` call and its `Pipe` operation: converts a transaction and its result.

use super::state::{KvService, Timing, draining_error};
use crate::admission::{Admission, Cost, Reservation, ResponseMemory};
use crate::base::planted::{Bug, planted};
use crate::base::semaphore::Permit;
use crate::base::wire::v1::condition::Expected;
use crate::base::wire::v1::step::Action;
use crate::base::wire::v1::{
    self, Error, ErrorReason, StepResult, TransactRequest, TransactResponse,
};
use crate::driver::Driver;
use crate::net::tokens::Right;
use crate::node::keyspace_names::ResolvedKeyspace;
use crate::node::monitoring::metrics::MethodLabel;
use crate::service::convert::request::{self, build_key, expiry_ms, invalid_argument};
use crate::service::convert::response::{self, Access, new_error, reject_overloaded, to_status};
use crate::service::stream::outbox::RESPONSE_OVERHEAD_BYTES;
use prost::Message;
use std::sync::Arc;
use tokio::sync::oneshot;
use tonic::{Code, Status};
use treering_replication::request::{
    Condition, Expectation, QuorumMode, RESULT_BYTES_MAX, Response, Step, Transaction,
    TransactionResult, Verdict, Version, VersionedValue,
};
use treering_replication::version::OperationId;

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
        let (request, call) = self.authorize(request, right, |it| &it.keyspace)?;
        let started_at = self.metrics.begin();
        let executing = async {
            let cost = self.transaction_cost(&request)?;
            let keyspace = self.resolve_keyspace(&request.keyspace).await?;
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
        let transaction = match build_transaction(request, &self.driver, timing) {
            Ok(transaction) => transaction,
            Err(error) => {
                callback(Err(error));
                return false;
            }
        };
        let (admission, has_writes) = (Arc::clone(self.admission()), transaction.has_writes());
        self.driver.enqueue(keyspace.id, transaction.into(), move |response| {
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

fn build_transaction(
    request: TransactRequest,
    driver: &Driver,
    timing: Timing,
) -> Result<Transaction, Error> {
    if request::write_mode(request.options)? == QuorumMode::Sloppy {
        return Err(invalid_argument("a transaction cannot use a sloppy quorum"));
    }
    let partition = &request.key;
    let conditions = request.conditions.into_iter().enumerate().map(|(index, condition)| {
        let expectation = match condition.expected {
            Some(Expected::Exists(false)) => Expectation::Absent,
            Some(Expected::Exists(true)) => Expectation::Present,
            Some(Expected::Version(version)) => Expectation::Version(Version(version)),
            Some(Expected::Value(value)) => Expectation::Value(value),
            None => {
                let message = format!("condition {index} must set exists, version or value");
                return Err(invalid_argument(message));
            }
        };
        Ok(Condition { key: build_key(partition, &condition.sort)?, expectation })
    });
    let steps = request.steps.into_iter().enumerate().map(|(index, step)| {
        let key = build_key(partition, &step.sort)?;
        Ok(match step.action {
            Some(Action::Get(_)) => Step::Get(key),
            Some(Action::Put(put)) => {
                Step::Put { key, value: put.value, expires: expiry_ms(put.ttl_ms, driver)? }
            }
            Some(Action::Delete(_)) => Step::Delete(key),
            Some(Action::Increment(it)) => {
                Step::Increment { key, delta: it.delta, expires: expiry_ms(it.ttl_ms, driver)? }
            }
            None => {
                let message = format!("step {index} must set get, put, delete or increment");
                return Err(invalid_argument(message));
            }
        })
    });
    let mut transaction = Transaction::new(
        conditions.collect::<Result<_, Error>>()?,
        steps.collect::<Result<_, Error>>()?,
    );
    let options = request.options.unwrap_or_default();
    transaction.level = request::require_level(options.level, options.replicas)?;
    transaction.min_version = Version(request.min_version);
    transaction.timeout_ms = timing.timeout_ms;
    if !planted(Bug::OperationIdDropped) {
        transaction.operation = OperationId(options.operation);
        // Deduplication relies on the age of a retry, so add the time spent waiting for admission.
        let age_ms = options.age_ms.saturating_add(timing.waited.as_millis() as u32);
        transaction.age_ms = (options.age_ms > 0).then_some(age_ms);
    }
    Ok(transaction)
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
        Verdict::ResultTooLarge => {
            return Err(invalid_argument(format!(
                "the values that the transaction would return exceed {} MiB, or those that it \
                 tests are too large to load, so nothing was written; read or test fewer entries",
                RESULT_BYTES_MAX >> 20
            )));
        }
        _ => return Err(response::mismatched_response_error()),
    };
    Ok(TransactResponse { verdict: verdict.into(), failed_index, ..response })
}
