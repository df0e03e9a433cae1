//! The independent writes of a `BatchWrite` call, and their outcomes over several attempts.

use super::errors::{Effect, classify_status};
use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};
use treering_client::proto::batch_write_response::outcome::Outcome;
use treering_client::proto::{
    BatchWriteRequest, BatchWriteResponse, Error, ErrorReason, WriteRequest, WriteResponse,
};
use treering_client::unstable::{CallError, Failover, WriteAttempts, reason};
use treering_client::wire::kv_client;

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

/// The writes of one call. They are shared, so that an interrupted command can report their state.
#[derive(Debug)]
pub(crate) struct Writes {
    pub(crate) list: RefCell<Vec<Write>>,
    is_stopped: Cell<bool>,
}

impl Writes {
    pub(crate) fn new(requests: impl IntoIterator<Item = WriteRequest>) -> Writes {
        let list = RefCell::new(requests.into_iter().map(Write::new).collect());
        Writes { list, is_stopped: Cell::new(false) }
    }

    /// Makes [`Writes::send`] return after its current attempt.
    pub(crate) fn stop(&self) {
        self.is_stopped.set(true);
    }

    fn acknowledged_count(&self) -> usize {
        self.list.borrow().iter().filter(|write| write.outcome.is_ok()).count()
    }

    pub(crate) fn pending_count(&self) -> usize {
        self.list.borrow().iter().filter(|write| write.is_pending()).count()
    }

    /// Starts an attempt of each pending write. [`Writes::record`] must follow.
    pub(crate) fn begin(&self, keyspace: &str, group: bool) -> BatchWriteRequest {
        let mut writes = self.list.borrow_mut();
        let writes = writes.iter_mut().filter(|write| write.is_pending()).map(|write| {
            write.request.options.get_or_insert_default().age_ms = write.attempts.begin();
            write.request.clone()
        });
        let (keyspace, writes) = (keyspace.to_owned(), writes.collect());
        BatchWriteRequest { keyspace, writes, options: None, group }
    }

    /// Records the result of an attempt. Fails if the whole call has.
    pub(crate) fn record(&self, result: Result<BatchWriteResponse, Status>) -> Result<(), Status> {
        let mut writes = self.list.borrow_mut();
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

    /// Sends the writes until all are acknowledged, or one has a permanent error. `replica` is a
    /// node that may replicate them in groups.
    pub(crate) async fn send(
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
        let writes = self.list.borrow();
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
