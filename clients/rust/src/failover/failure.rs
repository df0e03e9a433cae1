//! The failures of attempts and of whole calls.

use crate::wire::{CHANGES_GAP_REASON, OLDEST_VERSION_KEY, WATCH_GAP_REASON};
use crate::{DialError, Error, ErrorReason};
use std::error::Error as _;
use tonic::{Code, Status};
use tonic_types::StatusExt;

/// The kind of a [`Failure`]. Later variants explain more.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
#[non_exhaustive]
pub enum FailureKind {
    /// The node is too old for the request.
    Unsupported,
    /// The node did not respond, or is not in this cluster.
    Unreachable,
    /// The node returned an error with a retry delay.
    Temporary,
    /// The node returned any other error.
    Permanent,
}

/// The failure of one attempt.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Failure {
    /// What the status means for a retry.
    pub kind: FailureKind,
    /// The node of the attempt.
    pub address: String,
    /// The response of the node, or the error of the transport.
    pub status: Status,
}

/// The reason why a call has no further attempt.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CallError {
    /// A retry cannot succeed.
    #[error("{}: {}", .0.address, .0.status.message())]
    Failed(Failure),
    /// No node or no time is left. Has the latest failure of each node, oldest first.
    #[error("no node could serve the call")]
    Exhausted(Vec<Failure>),
    /// An address or the TLS configuration is invalid.
    #[error(transparent)]
    Dial(#[from] DialError),
    /// The request could not be prepared or continued.
    #[error(transparent)]
    Other(#[from] Error),
}

/// Returns the error reason in `status`, or `None` if the status did not come from a Treering node.
pub fn reason(status: &Status) -> Option<ErrorReason> {
    let info = status.get_details_error_info()?;
    ErrorReason::from_str_name(&format!("ERROR_REASON_{}", info.reason))
}

/// Returns true if the status comes from the transport or a proxy instead of a node.
pub fn is_connection_error(status: &Status) -> bool {
    status.source().is_some() || (status.code() == Code::Unavailable && status.details().is_empty())
}

/// Returns the error if `status` reports a gap in a watch or a change stream.
fn gap(status: &Status) -> Option<Error> {
    let info = status.get_details_error_info()?;
    match &*info.reason {
        WATCH_GAP_REASON => {
            let oldest_version = info.metadata.get(OLDEST_VERSION_KEY)?.parse().ok()?;
            Some(Error::WatchGap { oldest_version })
        }
        CHANGES_GAP_REASON => Some(Error::ChangesGap { message: status.message().to_owned() }),
        _ => None,
    }
}

impl Failure {
    pub(super) fn new(address: &str, status: Status) -> Failure {
        let kind = match reason(&status) {
            _ if gap(&status).is_some() => FailureKind::Permanent,
            None if status.code() == Code::Unimplemented => FailureKind::Unsupported,
            None | Some(ErrorReason::OtherCluster) => FailureKind::Unreachable,
            _ if status.get_details_retry_info().is_some() => FailureKind::Temporary,
            _ => FailureKind::Permanent,
        };
        Failure { kind, address: address.to_owned(), status }
    }

    /// Returns true if the node could not be reached, or cannot serve requests at the moment.
    pub(super) fn is_unavailable(&self) -> bool {
        use Code::{DeadlineExceeded, ResourceExhausted, Unavailable};
        is_connection_error(&self.status)
            || matches!(self.status.code(), Unavailable | ResourceExhausted | DeadlineExceeded)
    }

    /// Returns true if every node would fail in the same way.
    pub(super) fn is_definitive(&self) -> bool {
        reason(&self.status) == Some(ErrorReason::Invalid) || gap(&self.status).is_some()
    }

    fn into_error(self) -> Error {
        let Failure { kind, address, status } = self;
        if let Some(error) = gap(&status) {
            return error;
        }
        if kind == FailureKind::Unsupported {
            let message = format!(
                "{address} runs an older version, which lacks this feature (change streams, \
                 watches, range deletes, cursors, reverse order, prefixes, key-only scans or \
                 segments); upgrade the nodes"
            );
            return Error::Refused { reason: ErrorReason::Invalid, message };
        }
        let message = format!("{address}: {}", status.message());
        match reason(&status) {
            Some(reason) => Error::Refused { reason, message },
            None => Error::Unreachable(message),
        }
    }
}

impl CallError {
    pub(crate) fn into_error(self) -> Error {
        let no_nodes = || Error::Unreachable("the routing table has no nodes".to_owned());
        match self {
            CallError::Failed(failure) => failure.into_error(),
            CallError::Exhausted(failures) => {
                let worst = failures.into_iter().max_by_key(|failure| failure.kind);
                worst.map_or_else(no_nodes, Failure::into_error)
            }
            CallError::Dial(error) => Error::Unreachable(error.to_string()),
            CallError::Other(error) => error,
        }
    }
}
