//! The independent writes of `BulkLoad` and `BatchWrite` calls, and their outcomes over several
//! attempts.

use super::bulk_loads::{LoadSize, weight};
use super::errors::{Effect, classify_status};
use super::routes::Routes;
use crate::base::limits::ENTRY_COUNT_MAX;
use prost::Message;
use std::cell::{Cell, RefCell, RefMut};
use std::collections::HashMap;
use std::ops::Range;
use std::time::Instant;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};
use treering_client::proto::batch_write_response::outcome::Outcome;
use treering_client::proto::bulk_load_request::Row;
use treering_client::proto::{
    BatchWriteRequest, BatchWriteResponse, BulkLoadRequest, Error, ErrorReason, Mutation,
    WriteRequest, WriteResponse,
};
use treering_client::unstable::{CallError, Failover, WriteAttempts, reason};
use treering_client::wire::kv_client;

/// The size of a `BatchWrite` call, unless it has a single write. Nodes queue larger messages
/// separately.
const CALL_BYTES_MAX: usize = 448 << 10;

/// Returns how many of the first `writes` fit in a `BatchWrite` call. The first always does.
pub(crate) fn call_length<'a>(writes: impl Iterator<Item = &'a WriteRequest>) -> usize {
    let mut bytes = 0;
    let fits = |(index, write): &(usize, &WriteRequest)| {
        bytes += write.encoded_len();
        *index == 0 || bytes <= CALL_BYTES_MAX
    };
    writes.take(ENTRY_COUNT_MAX).enumerate().take_while(fits).count()
}

/// A write, and its outcome so far.
#[derive(Debug)]
pub(crate) struct Write {
    /// The request, with an operation ID and without a keyspace.
    pub(crate) request: WriteRequest,
    attempts: WriteAttempts,
    /// The receipt, or the latest error.
    pub(crate) outcome: Result<WriteResponse, Error>,
}

impl Write {
    pub(crate) fn new(request: WriteRequest) -> Write {
        Write { request, attempts: WriteAttempts::default(), outcome: Err(no_response("")) }
    }

    /// Returns the weight of a write with one mutation in a load.
    fn weight(&self) -> usize {
        let Mutation { sort, value, .. } = &self.request.mutations[0];
        weight(self.request.key.len() + sort.len() + value.as_ref().map_or(0, |value| value.len()))
    }

    /// Returns true if a further attempt can succeed.
    pub(crate) fn is_pending(&self) -> bool {
        self.outcome.as_ref().is_err_and(|error| error.retry_after_ms > 0)
    }

    /// Returns true if the write is not acknowledged, but may have been applied.
    pub(crate) fn is_uncertain(&self) -> bool {
        self.outcome.is_err() && self.attempts.is_uncertain()
    }

    /// Returns the error if no further attempt can succeed.
    pub(crate) fn permanent_error(&self) -> Option<&Error> {
        self.outcome.as_ref().err().filter(|error| error.retry_after_ms == 0)
    }
}

fn no_response(message: &str) -> Error {
    Error { message: message.to_owned(), retry_after_ms: 1, ..Error::default() }
}

/// The writes for one node. They are shared, so that an interrupted command can report their state.
#[derive(Debug)]
pub(crate) struct Writes {
    pub(crate) list: RefCell<Vec<Write>>,
    /// The writes of the current `BatchWrite` call.
    call: RefCell<Range<usize>>,
    is_stopped: Cell<bool>,
}

impl Writes {
    pub(crate) fn new(requests: impl IntoIterator<Item = WriteRequest>) -> Writes {
        let list: Vec<Write> = requests.into_iter().map(Write::new).collect();
        let call = RefCell::new(0..list.len());
        Writes { list: RefCell::new(list), call, is_stopped: Cell::new(false) }
    }

    fn of_call(&self) -> RefMut<'_, [Write]> {
        RefMut::map(self.list.borrow_mut(), |list| &mut list[self.call.borrow().clone()])
    }

    /// Makes [`Writes::send`] return after its current attempt.
    pub(crate) fn stop(&self) {
        self.is_stopped.set(true);
    }

    fn acknowledged_count(&self) -> usize {
        self.of_call().iter().filter(|write| write.outcome.is_ok()).count()
    }

    pub(crate) fn pending_count(&self) -> usize {
        self.list.borrow().iter().filter(|write| write.is_pending()).count()
    }

    /// Starts an attempt of each pending write of the call. [`Writes::record`] must follow.
    pub(crate) fn begin(&self, keyspace: &str, group: bool) -> BatchWriteRequest {
        let mut writes = self.of_call();
        let writes = writes.iter_mut().filter(|write| write.is_pending()).map(|write| {
            write.request.options.get_or_insert_default().age_ms = write.attempts.begin();
            write.request.clone()
        });
        let (keyspace, writes) = (keyspace.to_owned(), writes.collect());
        BatchWriteRequest { keyspace, writes, options: None, group }
    }

    /// Records the result of an attempt. Fails if the whole call has.
    pub(crate) fn record(&self, result: Result<BatchWriteResponse, Status>) -> Result<(), Status> {
        let mut writes = self.of_call();
        let pending = writes.iter_mut().filter(|write| write.is_pending());
        let mut outcomes = match result {
            Ok(response) => response.outcomes.into_iter().map(|it| it.outcome),
            Err(status) => {
                let error = no_response(&classify_status(&status, Effect::Write).message);
                let reason = reason(&status);
                for write in pending {
                    write.attempts.on_error(reason);
                    write.outcome = Err(error.clone());
                }
                return Err(status);
            }
        };
        for write in pending {
            write.outcome = match outcomes.next().flatten() {
                Some(Outcome::Written(receipt)) => Ok(receipt),
                Some(Outcome::Error(error)) => Err(error),
                None => {
                    let message = "the node's response has no outcome for this write".to_owned();
                    Err(Error { message, ..Error::default() })
                }
            };
            write.attempts.on_error(write.outcome.as_ref().err().map(Error::reason));
        }
        Ok(())
    }

    /// Makes the first attempt of the writes with `BulkLoad` calls, and leaves those that fail to
    /// [`Writes::send`]. The writes must be in one tablet, and have one put each, equal contexts
    /// and consecutive operation IDs.
    pub(crate) async fn load(
        &self,
        failover: &mut Failover,
        keyspace: &str,
        size: &LoadSize,
        routes: &Routes,
    ) -> Result<(), CallError> {
        let mut start = 0;
        while !self.is_stopped.get() && !size.is_refused() {
            let count = size.first_count(self.list.borrow()[start..].iter().map(Write::weight));
            if count < 2 {
                break;
            }
            let (range, node) = (start..start + count, failover.next().await?);
            let mut client = kv_client(node.clone());
            let (request, sent_at) = (self.begin_load(keyspace, range.clone()), Instant::now());
            let result = failover.receive(client.bulk_load(failover.request(request)?)).await;
            let status = match result {
                Ok(response) => {
                    let receipt = WriteResponse { time: response.get_ref().time, ..<_>::default() };
                    let mut writes = self.list.borrow_mut();
                    writes[range].iter_mut().for_each(|it| it.outcome = Ok(receipt.clone()));
                    size.observe(Some(sent_at.elapsed()));
                    failover.succeed();
                    start += count;
                    continue;
                }
                Err(status) => status,
            };
            // Nodes of version 0.2.0 lack the call.
            let is_unknown_call = status.code() == Code::Unimplemented;
            let reason = reason(&status).or(is_unknown_call.then_some(ErrorReason::Invalid));
            self.list.borrow_mut()[range].iter_mut().for_each(|it| it.attempts.on_error(reason));
            if self.list.borrow()[start].is_uncertain() {
                size.observe(None);
                return failover.fail(status);
            } else if reason != Some(ErrorReason::Overloaded) {
                // The cause may concern only loads, or only one write.
                if reason == Some(ErrorReason::Invalid) {
                    size.observe_refusal(is_unknown_call);
                }
                routes.refresh(failover, node, keyspace).await;
                failover.succeed();
                break;
            }
            failover.fail(status)?;
        }
        Ok(())
    }

    /// Starts the first attempt of the writes in `range`.
    fn begin_load(&self, keyspace: &str, range: Range<usize>) -> BulkLoadRequest {
        let writes = &mut self.list.borrow_mut()[range];
        let (request, mut attempts) = (&writes[0].request, writes[0].attempts);
        let (options, keeps_values) = (request.options, request.mutations[0].context.is_some());
        attempts.begin();
        let rows = writes.iter_mut().map(|write| {
            write.attempts = attempts;
            let WriteRequest { key, mutations, expires_ms, .. } = &write.request;
            let Mutation { sort, value, ttl_ms, .. } = &mutations[0];
            let (value, expires_ms) = (value.clone().unwrap_or_default(), expires_ms.iter().sum());
            Row { key: key.clone(), sort: sort.clone(), value, ttl_ms: *ttl_ms, expires_ms }
        });
        BulkLoadRequest {
            keyspace: keyspace.to_owned(),
            rows: rows.collect(),
            options,
            keeps_values,
        }
    }

    /// Sends the writes, in as many calls as the limits require, until all are acknowledged or one
    /// has a permanent error. `replica` is a node that may replicate them in groups.
    pub(crate) async fn send(
        &self,
        failover: &mut Failover,
        keyspace: &str,
        replica: Option<&str>,
    ) -> Result<(), CallError> {
        loop {
            let Some(start) = self.list.borrow().iter().position(|it| it.outcome.is_err()) else {
                return Ok(());
            };
            let count = call_length(self.list.borrow()[start..].iter().map(|it| &it.request));
            self.call.replace(start..start + count);
            self.send_call(failover, keyspace, replica).await?;
            if self.is_stopped.get() || self.acknowledged_count() < count {
                return Ok(());
            }
        }
    }

    async fn send_call(
        &self,
        failover: &mut Failover,
        keyspace: &str,
        replica: Option<&str>,
    ) -> Result<(), CallError> {
        loop {
            let mut client = kv_client(failover.next().await?);
            let request = self.begin(keyspace, replica == Some(failover.address()));
            let count = self.acknowledged_count();
            let result = failover.receive(client.batch_write(failover.request(request)?)).await;
            let recorded = self.record(result.map(tonic::Response::into_inner));
            let has_progressed = self.acknowledged_count() > count;
            if has_progressed {
                failover.record_progress();
            }
            match recorded.err().or_else(|| self.cause_of_retry()) {
                Some(_) if self.is_stopped.get() => return Ok(()),
                Some(status) => failover.fail(status)?,
                None => {
                    // The time limit keeps running for a caller that renews a failed write.
                    if has_progressed {
                        failover.succeed();
                    }
                    return Ok(());
                }
            }
        }
    }

    /// Returns the most serious temporary error, unless there is a permanent one.
    fn cause_of_retry(&self) -> Option<Status> {
        let writes = self.of_call();
        let errors = writes.iter().filter_map(|write| write.outcome.as_ref().err());
        let rank = |it: &&Error| (it.retry_after_ms > 0, it.reason() == ErrorReason::Overloaded);
        let error = errors.min_by_key(rank).filter(|error| error.retry_after_ms > 0)?;
        Some(temporary_status(error.code.into(), error.reason(), &error.message))
    }
}

/// Returns a status that makes a [`Failover`] retry.
pub(crate) fn temporary_status(code: Code, reason: ErrorReason, message: &str) -> Status {
    let reason = reason.as_str_name().trim_start_matches("ERROR_REASON_");
    let mut details = ErrorDetails::with_error_info(reason, "treering", HashMap::new());
    details.set_retry_info(None);
    Status::with_error_details(code, message, details)
}

#[cfg(test)]
mod tests {
    use super::*;
    use treering_client::proto::batch_write_response;

    #[test]
    fn retry_omits_acknowledged_writes_and_ages_uncertain_ones() {
        let error = |reason: ErrorReason| {
            Outcome::Error(Error { reason: reason.into(), ..no_response("") })
        };
        let outcomes = [
            Outcome::Written(WriteResponse::default()),
            error(ErrorReason::Overloaded),
            error(ErrorReason::UnknownOutcome),
        ];
        let outcomes = outcomes.map(|it| batch_write_response::Outcome { outcome: Some(it) });
        let writes = Writes::new(vec![WriteRequest::default(); 3]);
        let are_retries = || -> Vec<bool> {
            let requests = writes.begin("trees", false).writes;
            requests.iter().map(|write| write.options.unwrap().age_ms > 0).collect()
        };
        assert_eq!(are_retries(), [false; 3]);
        writes.record(Ok(BatchWriteResponse { outcomes: outcomes.into() })).unwrap();
        let cause = writes.cause_of_retry().unwrap();
        assert_eq!(reason(&cause), Some(ErrorReason::UnknownOutcome));
        assert!(cause.get_details_retry_info().is_some());
        assert_eq!(are_retries(), [false, true]);
        writes.record(Err(Status::unavailable("the connection was lost"))).unwrap_err();
        assert_eq!(are_retries(), [true, true]);
    }

    #[test]
    fn simulated_attempts_follow_the_same_rule_as_real_ones() {
        use treering_replication::{bulk::Attempts, version::OperationId};
        for rejections in 0..16 {
            let (mut real, mut simulated) =
                (WriteAttempts::default(), Attempts::new(OperationId(1)));
            for index in 0..4 {
                assert_eq!(real.begin() > 0, simulated.begin(index).age_ms.is_some());
                if rejections >> index & 1 == 1 {
                    real.on_error(Some(ErrorReason::Overloaded));
                    simulated.on_rejected();
                }
                assert_eq!(real.is_uncertain(), simulated.is_uncertain());
            }
        }
    }
}
