//! The independent writes of `BulkLoad` and `BatchWrite` calls, and their outcomes over several
//! attempts.

use super::errors::{Effect, classify_status};
use crate::base::limits::ENTRY_COUNT_MAX;
use prost::Message;
use std::collections::HashMap;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};
use treering_client::proto::batch_write_response::outcome::Outcome;
use treering_client::proto::{
    BatchWriteRequest, BatchWriteResponse, Error, ErrorReason, WriteRequest, WriteResponse,
};
use treering_client::unstable::{WriteAttempts, reason};

/// The size of a `BatchWrite` call, unless it has a single write. Nodes queue larger messages
/// separately.
const CALL_BYTES_MAX: usize = 448 << 10;

/// Returns how many of the first `writes` fit in a `BatchWrite` call. The first always does.
pub(super) fn call_length(writes: &[Write]) -> usize {
    let mut bytes = 0;
    let fits = |(index, write): &(usize, &Write)| {
        bytes += write.request.encoded_len();
        *index == 0 || bytes <= CALL_BYTES_MAX
    };
    writes.iter().take(ENTRY_COUNT_MAX).enumerate().take_while(fits).count()
}

/// A write, and its outcome so far.
#[derive(Debug)]
pub(crate) struct Write {
    /// The place in the input of its first mutation. The others follow it.
    pub(crate) index: usize,
    /// The request, with an operation ID and without a keyspace.
    pub(crate) request: WriteRequest,
    pub(super) attempts: WriteAttempts,
    /// The receipt, or the latest error.
    pub(crate) outcome: Result<WriteResponse, Error>,
}

impl Write {
    pub(crate) fn new(index: usize, request: WriteRequest) -> Write {
        Write { index, request, attempts: WriteAttempts::default(), outcome: Err(no_response("")) }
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

/// Starts an attempt of each pending write. [`record`] must follow.
pub(crate) fn begin(writes: &mut [Write], keyspace: &str, group: bool) -> BatchWriteRequest {
    let writes = writes.iter_mut().filter(|write| write.is_pending()).map(|write| {
        write.request.options.get_or_insert_default().age_ms = write.attempts.begin();
        write.request.clone()
    });
    let (keyspace, writes) = (keyspace.to_owned(), writes.collect());
    BatchWriteRequest { keyspace, writes, options: None, group }
}

/// Records the result of an attempt. Fails if the whole call has.
pub(crate) fn record(
    writes: &mut [Write],
    result: Result<BatchWriteResponse, Status>,
) -> Result<(), Status> {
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

/// Returns the most serious temporary error, unless there is a permanent one.
pub(super) fn cause_of_retry(writes: &[Write]) -> Option<Status> {
    let errors = writes.iter().filter_map(|write| write.outcome.as_ref().err());
    let rank = |it: &&Error| (it.retry_after_ms > 0, it.reason() == ErrorReason::Overloaded);
    let error = errors.min_by_key(rank).filter(|error| error.retry_after_ms > 0)?;
    Some(temporary_status(error.code.into(), error.reason(), &error.message))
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
        let writes = &mut [0, 1, 2].map(|index| Write::new(index, WriteRequest::default()));
        let are_retries = |writes: &mut [Write]| -> Vec<bool> {
            let requests = begin(writes, "trees", false).writes;
            requests.iter().map(|write| write.options.unwrap().age_ms > 0).collect()
        };
        assert_eq!(are_retries(writes), [false; 3]);
        record(writes, Ok(BatchWriteResponse { outcomes: outcomes.into() })).unwrap();
        let cause = cause_of_retry(writes).unwrap();
        assert_eq!(reason(&cause), Some(ErrorReason::UnknownOutcome));
        assert!(cause.get_details_retry_info().is_some());
        assert_eq!(are_retries(writes), [false, true]);
        record(writes, Err(Status::unavailable("the connection was lost"))).unwrap_err();
        assert_eq!(are_retries(writes), [true, true]);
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
