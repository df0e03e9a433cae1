//! Answers of the node as messages, and its refusals as errors that programs can tell apart.

use crate::admission::Admission;
use crate::base::wire::v1::{Error, ErrorReason, GetResponse, Value, WriteResponse};
use crate::net::tokens::Denial;
use bytes::Bytes;
use std::time::Duration;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};
use treering_replication::engine::{self, Answer, Found, Page, Receipt, Refusal};
use treering_replication::version::{Glance, Seen};

/// Where the reasons of errors are defined.
const DOMAIN: &str = "treering";
/// Room for a context: mostly it is of one life and one operation.
const CONTEXT_BYTES: usize = 48;

/// An error with a reason.
pub(super) fn error(code: Code, reason: ErrorReason, message: impl Into<String>) -> Error {
    let (code, reason) = (code as i32, reason as i32);
    Error { code, reason, message: message.into(), retry_after_ms: 0 }
}

/// Counts and returns the rejection of a request because the node has reached `limit`.
pub(super) fn overloaded(admission: &Admission, limit: &str) -> Error {
    admission.count_rejection(limit);
    let message = format!(
        "the node is overloaded (limit: {limit}) and did not execute the request; retry later"
    );
    Error {
        retry_after_ms: 100,
        ..error(Code::ResourceExhausted, ErrorReason::Overloaded, message)
    }
}

/// The error for a record that does not fit in a message.
pub(super) fn too_many_siblings(bytes: usize) -> Error {
    let message = format!(
        "the values of this key take {bytes} bytes, which exceeds the size of a response; \
         overwrite the key to replace them"
    );
    error(Code::FailedPrecondition, ErrorReason::TooManySiblings, message)
}

/// The error as the status of a call.
pub(super) fn status(error: Error) -> Status {
    let mut details = ErrorDetails::new();
    let reason = error.reason().as_str_name().trim_start_matches("ERROR_REASON_");
    details.set_error_info(reason, DOMAIN, std::collections::HashMap::new());
    if error.retry_after_ms > 0 {
        let after = Duration::from_millis(error.retry_after_ms.into());
        details.set_retry_info(Some(after));
    }
    Status::with_error_details(Code::from(error.code), error.message, details)
}

/// Why the node did not do what it was asked.
pub(super) fn refused(refusal: &Refusal) -> Error {
    let (code, reason, retry_after_ms) = match refusal {
        Refusal::Unknown { .. } => (Code::DeadlineExceeded, ErrorReason::UnknownOutcome, 50),
        Refusal::UnknownNoSpace { .. } => {
            (Code::DeadlineExceeded, ErrorReason::UnknownOutcome, 1000)
        }
        Refusal::Unavailable { .. } => (Code::Unavailable, ErrorReason::Unavailable, 200),
        Refusal::Overloaded { retry_after_ms } => {
            (Code::ResourceExhausted, ErrorReason::Overloaded, (*retry_after_ms).max(1))
        }
        Refusal::TimedOut { .. } => (Code::DeadlineExceeded, ErrorReason::TimedOut, 50),
        Refusal::TooManySiblings { .. } => {
            (Code::FailedPrecondition, ErrorReason::TooManySiblings, 0)
        }
        Refusal::Forgotten => (Code::Aborted, ErrorReason::Forgotten, 0),
        Refusal::ClockSkew { .. } => (Code::Unavailable, ErrorReason::ClockSkew, 1000),
        Refusal::NoSpace => (Code::ResourceExhausted, ErrorReason::NoSpace, 1000),
        Refusal::StoreFailed { .. } => (Code::Unavailable, ErrorReason::StoreFailed, 1000),
        Refusal::Invalid { .. } => (Code::InvalidArgument, ErrorReason::Invalid, 0),
        _ => (Code::Unknown, ErrorReason::Unspecified, 0),
    };
    Error { retry_after_ms, ..error(code, reason, refusal.to_string()) }
}

/// Why a caller is not let through.
pub(super) fn denied(denial: &Denial) -> Error {
    let code = match denial {
        Denial::Unknown => Code::Unauthenticated,
        Denial::NotAllowed { .. } => Code::PermissionDenied,
    };
    error(code, ErrorReason::NotAllowed, denial.to_string())
}

/// A context as clients carry it.
pub(super) fn context(seen: &Seen) -> Bytes {
    let bytes = postcard::to_extend(seen, Vec::with_capacity(CONTEXT_BYTES));
    Bytes::from(bytes.expect("a context can be encoded"))
}

/// A value as clients see it.
pub(super) fn value(value: engine::Value) -> Value {
    let expires_ms = value.expires.unwrap_or(0);
    Value { value: value.value, written_ms: value.time.millis(), expires_ms }
}

fn found(found: Found, replica_count: u8) -> GetResponse {
    GetResponse {
        has_too_many_values: found.has_too_many_values(),
        context: context(&found.seen),
        time: found.time.0,
        values: found.values.into_iter().map(value).collect(),
        replicas: replica_count.into(),
    }
}

/// What this replica has found alone.
pub(super) fn glanced(glance: &Glance<'_>) -> GetResponse {
    let Glance { time, expires, .. } = *glance;
    let copy = |bytes| value(engine::Value { value: Bytes::copy_from_slice(bytes), time, expires });
    let mut context = Vec::with_capacity(CONTEXT_BYTES);
    glance.put_seen(&mut context);
    GetResponse {
        values: glance.value.map(copy).into_iter().collect(),
        context: context.into(),
        replicas: 1,
        has_too_many_values: false,
        time: time.0,
    }
}

fn unexpected() -> Error {
    error(Code::Internal, ErrorReason::Unspecified, "the node gave an answer to another question")
}

/// What a read of one key ended with.
pub(super) fn get(answer: Answer) -> Result<GetResponse, Error> {
    let page = page(answer)?;
    let entry = page.entries.into_iter().next().ok_or_else(unexpected)?;
    Ok(found(entry, page.replica_count))
}

/// What a scan ended with.
pub(super) fn page(answer: Answer) -> Result<Page, Error> {
    match answer {
        Answer::Read(page) => Ok(page),
        Answer::Refused(refusal) => Err(refused(&refusal)),
        Answer::Written(_) => Err(unexpected()),
    }
}

/// What a write ended with.
pub(super) fn write(answer: Answer) -> Result<WriteResponse, Error> {
    match answer {
        Answer::Written(receipt) => Ok(written(&receipt)),
        Answer::Refused(refusal) => Err(refused(&refusal)),
        Answer::Read(_) => Err(unexpected()),
    }
}

fn written(receipt: &Receipt) -> WriteResponse {
    WriteResponse {
        contexts: receipt.seen.iter().map(context).collect(),
        replicas: receipt.replica_count.into(),
        racks: receipt.rack_count.into(),
        synced: receipt.synced_count.into(),
        is_deferred: receipt.is_deferred,
        is_superseded: receipt.is_superseded,
        time: receipt.time.0,
    }
}
