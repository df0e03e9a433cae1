//! Turns the failures of calls into exit codes and messages.

use crate::base::exit::{CommandError, Exit};
use std::error::Error as _;
use tonic::{Code, Status};
use tonic_types::StatusExt;
use treering_client::unstable::{CallError, Failure, FailureKind, is_connection_error, reason};
use treering_client::wire::{CHANGES_GAP_REASON, WATCH_GAP_REASON};
use treering_client::{DialError, ErrorReason, proto};

/// The side effect of a request, which determines whether it may be retried on another node.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum Effect {
    /// Changes nothing. It is resent after a lost connection or a temporary rejection.
    Read,
    /// Writes a key. It is resent only after a rejection that guarantees that nothing was written.
    Write,
    /// Changes the cluster or a node. It is resent only after a rejection with a retry delay.
    Change,
}

/// Explains why a call to the nodes in `--node` has failed.
pub(crate) fn explain(error: CallError) -> CommandError {
    let failures = match error {
        CallError::Failed(failure) => return classify_status(&failure.status, Effect::Read),
        CallError::Exhausted(failures) => failures,
        CallError::Dial(error @ DialError::Invalid { .. }) => {
            return Exit::Usage.with_message(error.to_string());
        }
        error => return Exit::Failed.with_message(error.to_string()),
    };
    if let Some(rejection) = last_rejection(&failures) {
        return classify_status(&rejection.status, Effect::Read);
    }
    let causes = failures.iter().map(|it| format!("{} ({})", it.address, cause(&it.status)));
    let causes = causes.collect::<Vec<_>>().join(", ");
    // rustls reports an expiry in both spellings, for the node's and for the client's certificate.
    let remedy =
        match ["certificate expired", "CertificateExpired"].iter().any(|it| causes.contains(it)) {
            true => "renew the expired certificate, or correct the clock",
            false => {
                "start one with `treering serve`, or specify another with --node HOST:PORT. If the \
                  node uses TLS, pass --ca and connect by a name in its certificate. A running \
                  node may be waiting for its cluster; see its log"
            }
        };
    Exit::Unreachable.with_message(format!("cannot reach any node: {causes}; {remedy}"))
}

/// Like [`explain`], but returns `remedy` if the node is too old for the request.
pub(crate) fn explain_or_upgrade(error: CallError, remedy: &str) -> CommandError {
    match error {
        CallError::Failed(Failure { kind: FailureKind::Unsupported, .. }) => {
            Exit::Failed.with_message(remedy)
        }
        error => explain(error),
    }
}

/// Explains why a part of a transfer has failed, or returns `None` if all its nodes are too old.
pub(crate) fn explain_transfer(error: CallError) -> Option<CommandError> {
    let failure = match &error {
        CallError::Failed(failure) => failure,
        CallError::Exhausted(failures) if !failures.is_empty() => last_rejection(failures)
            .or_else(|| failures.iter().rfind(|it| it.kind != FailureKind::Unsupported))?,
        _ => return Some(Exit::Failed.with_message(error.to_string())),
    };
    let CommandError { exit, message, .. } = classify_transfer_status(&failure.status);
    Some(exit.with_message(format!("{}: {message}", failure.address)))
}

/// Omits a node's remedy for an unknown outcome, which is meant for the sender of a single write.
fn classify_transfer_status(status: &Status) -> CommandError {
    let error = classify_status(status, Effect::Read);
    match (reason(status), error.message.rsplit_once("; ")) {
        (Some(ErrorReason::UnknownOutcome), Some((cause, _))) => error.exit.with_message(cause),
        _ => error,
    }
}

/// Returns the last temporary error, which explains more than a later failure to reach a node.
fn last_rejection(failures: &[Failure]) -> Option<&Failure> {
    failures.iter().rfind(|it| classify_status(&it.status, Effect::Read).exit == Exit::Unavailable)
}

/// Classifies the permanent error of one write of a batch.
pub(crate) fn classify_write_error(error: &proto::Error) -> CommandError {
    let exit = if error.reason() == ErrorReason::NotAllowed { Exit::Denied } else { Exit::Failed };
    exit.with_message(&error.message)
}

/// Returns the innermost cause of a connection error, such as "Connection refused".
fn cause(status: &Status) -> String {
    let innermost = std::iter::successors(status.source(), |error| (*error).source()).last();
    innermost.map_or_else(|| status.message().to_owned(), ToString::to_string)
}

/// Classifies the failure of a request that was sent.
pub(crate) fn classify_status(status: &Status, effect: Effect) -> CommandError {
    if is_connection_error(status) {
        let message = format!("the connection to the node was lost ({})", cause(status));
        return match effect {
            Effect::Read => Exit::Unreachable.with_message(message),
            _ => Exit::UnknownOutcome
                .with_message(format!("{message}: the request may have been applied")),
        };
    }
    let reason = status.get_details_error_info().map(|info| info.reason);
    let exit = match (status.code(), reason.as_deref()) {
        (Code::Unimplemented, _) if status.message().is_empty() => {
            return Exit::Failed.with_message(
                "the server does not support this command; check that --node is a client port \
                 (default 4200) and not a peer port (default 4201)",
            );
        }
        (_, Some("UNKNOWN_OUTCOME" | "FORGOTTEN"))
        | (Code::DeadlineExceeded | Code::Cancelled, None)
        | (Code::Unknown | Code::Internal, _)
            if effect != Effect::Read =>
        {
            Exit::UnknownOutcome
        }
        (Code::Unavailable | Code::ResourceExhausted | Code::DeadlineExceeded, _) => {
            Exit::Unavailable
        }
        (_, Some(WATCH_GAP_REASON | CHANGES_GAP_REASON)) => Exit::WatchGap,
        (Code::Unauthenticated | Code::PermissionDenied, _) => Exit::Denied,
        _ => Exit::Failed,
    };
    exit.with_message(status.message())
}

/// Returns a function that replaces the message of `UNIMPLEMENTED`, with which an earlier version
/// rejects the calls of `features`.
pub fn requires_upgrade(features: &'static str) -> impl Fn(Status) -> Status {
    move |status| match status.code() {
        Code::Unimplemented => Status::unimplemented(format!(
            "{features} require every node to run a version later than 0.2.0; upgrade the nodes, \
             and check that --node is a client port"
        )),
        _ => status,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tonic_types::ErrorDetails;

    #[test]
    fn transfer_omits_only_the_remedy_for_an_unknown_outcome() {
        for (reason, expected) in [("UNKNOWN_OUTCOME", "cause"), ("NO_SPACE", "cause; remedy")] {
            let details = ErrorDetails::with_error_info(reason, "treering", []);
            let status = Status::with_error_details(Code::Unavailable, "cause; remedy", details);
            assert_eq!(classify_transfer_status(&status).message, expected);
        }
    }

    #[test]
    fn a_write_that_may_have_been_applied_is_never_reported_as_retryable() {
        let from_node = |code, reason: &str| {
            let details = ErrorDetails::with_error_info(reason, "treering", []);
            Status::with_error_details(code, "message", details)
        };
        let broken = Status::from_error(Box::new(std::io::Error::other("reset")));
        for (status, exit) in [
            (broken.clone(), Exit::UnknownOutcome),
            (from_node(Code::DeadlineExceeded, "UNKNOWN_OUTCOME"), Exit::UnknownOutcome),
            (from_node(Code::Aborted, "FORGOTTEN"), Exit::UnknownOutcome),
            (Status::deadline_exceeded("proxy"), Exit::UnknownOutcome),
            (from_node(Code::DeadlineExceeded, "TIMED_OUT"), Exit::Unavailable),
            (from_node(Code::ResourceExhausted, "OVERLOADED"), Exit::Unavailable),
            (from_node(Code::NotFound, "NO_SUCH_KEYSPACE"), Exit::Failed),
        ] {
            assert_eq!(classify_status(&status, Effect::Write).exit, exit, "{status:?}");
        }
        assert_eq!(classify_status(&broken, Effect::Read).exit, Exit::Unreachable);
    }
}
