//! Classifies the failure of one attempt of an operation, and converts it for the caller.

use crate::attempts::is_outcome_unknown;
use crate::failover::reason;
use crate::{Error, ErrorReason};
use tonic::Status;

/// The failure of one attempt of an operation.
#[derive(Clone, Debug)]
pub(crate) enum AttemptError {
    /// The node returned an error, which includes a retry delay if it is retryable.
    Returned(crate::proto::Error),
    /// The node could not be reached, so the request was not sent.
    NotSent(String),
    /// The request may have been sent, but no response arrived.
    NoResponse(String),
    /// The address now belongs to a node of another cluster.
    OtherCluster(String),
}

impl AttemptError {
    /// Returns true if a write may have been applied, or may still be.
    pub(crate) fn is_outcome_unknown(&self) -> bool {
        match self {
            AttemptError::Returned(error) => is_outcome_unknown(error.reason()),
            AttemptError::NoResponse(_) => true,
            AttemptError::NotSent(_) | AttemptError::OtherCluster(_) => false,
        }
    }

    /// Returns true if a retry cannot succeed.
    pub(crate) fn is_permanent(&self) -> bool {
        matches!(self, AttemptError::Returned(error) if error.retry_after_ms == 0)
    }

    /// Converts the last attempt's failure to the error for the caller. If an earlier attempt of a
    /// write may have been applied, a later rejection does not prove otherwise, so it is reported
    /// as an unknown outcome. `Invalid` and `Forgotten` (the retry is too old to be deduplicated)
    /// are reported unchanged.
    pub(crate) fn into_final_error(self, may_be_applied: bool) -> Error {
        let is_definitive = |error: &crate::proto::Error| {
            matches!(error.reason(), ErrorReason::Forgotten | ErrorReason::Invalid)
        };
        match self {
            AttemptError::Returned(error) if may_be_applied && !is_definitive(&error) => {
                let message = format!(
                    "the write may or may not have been applied, because the outcome of an earlier \
                     attempt is unknown; the last attempt failed with: {}",
                    error.message
                );
                Error::Refused { reason: ErrorReason::UnknownOutcome, message }
            }
            AttemptError::OtherCluster(message) if may_be_applied => {
                Error::Refused { reason: ErrorReason::UnknownOutcome, message }
            }
            error => error.into_error(),
        }
    }

    pub(crate) fn into_status(self) -> Status {
        match self.into_error() {
            Error::Unreachable(detail) => Status::unavailable(detail),
            error => Status::unavailable(error.to_string()),
        }
    }

    pub(crate) fn into_error(self) -> Error {
        match self {
            AttemptError::Returned(error) => convert_error(error),
            AttemptError::NotSent(detail) | AttemptError::NoResponse(detail) => {
                Error::Unreachable(detail)
            }
            AttemptError::OtherCluster(message) => {
                Error::Refused { reason: ErrorReason::OtherCluster, message }
            }
        }
    }
}

/// Converts the status of a failed `Route` call, or of a stream that failed to open.
pub(crate) fn convert_status(address: &str, status: &Status) -> AttemptError {
    let detail = format!("{address}: {}", status.message());
    match reason(status) {
        Some(ErrorReason::OtherCluster) => AttemptError::OtherCluster(detail),
        _ => AttemptError::NotSent(detail),
    }
}

fn convert_error(error: crate::proto::Error) -> Error {
    Error::Refused { reason: error.reason(), message: error.message }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejection_after_an_unanswered_attempt_is_an_unknown_outcome() {
        let returned = |reason: ErrorReason| {
            let (reason, message) = (reason as i32, "no".to_owned());
            AttemptError::Returned(crate::proto::Error { reason, message, ..Default::default() })
        };
        let final_reason =
            |reason, may_be_applied| match returned(reason).into_final_error(may_be_applied) {
                Error::Refused { reason, .. } => reason,
                other => panic!("{other}"),
            };
        assert_eq!(final_reason(ErrorReason::Overloaded, false), ErrorReason::Overloaded);
        assert_eq!(final_reason(ErrorReason::Overloaded, true), ErrorReason::UnknownOutcome);
        assert_eq!(final_reason(ErrorReason::Forgotten, true), ErrorReason::Forgotten);
    }
}
