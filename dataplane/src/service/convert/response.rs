//! Converts the replication layer's responses and errors to those of the gRPC API.
//!
//! An error has 3 forms. The replication layer returns a [`RequestError`]. It is converted to the
//! protobuf message [`Error`], which holds a gRPC code, a machine-readable reason and a retry
//! delay. `Pipe` and `MultiGet` embed that message in their responses, so that one operation can
//! fail on its own. A call that fails as a whole converts it to a [`Status`].
//!
//! A key can have several concurrent values, called siblings. A causal context (the `seen` field of
//! the replication layer's types) identifies the values that a client has read. The client passes
//! it back with a write to replace them.

use crate::admission::Admission;
use crate::base::planted::{Bug, planted};
use crate::base::wire::v1::{Error, ErrorReason, GetResponse, Value, WriteResponse, scan_response};
use crate::keyspace_names::ResolvedKeyspace;
use crate::net::tokens::Denial;
use bytes::Bytes;
use std::time::Duration;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};
use treering_replication::request::{self, Page, RequestError, Response, Version};
use treering_replication::storage::Key;
use treering_replication::version::{CausalContext, OperationId, RecordView};

/// The `domain` of the `google.rpc.ErrorInfo` that is attached to errors.
pub(crate) const DOMAIN: &str = "treering";
/// The initial capacity for an encoded causal context. A typical context covers the writes of one
/// node and holds one operation ID.
const ESTIMATED_CONTEXT_BYTES: usize = 48;

/// Creates an error without a retry delay. Clients do not retry such an error.
pub fn new_error(code: Code, reason: ErrorReason, message: impl Into<String>) -> Error {
    let (code, reason) = (code as i32, reason as i32);
    Error { code, reason, message: message.into(), retry_after_ms: 0 }
}

/// Counts a rejection by admission control, and returns the error for it. `limit` names the limit
/// that the node has reached.
pub(crate) fn reject_overloaded(admission: &Admission, limit: &str) -> Error {
    admission.count_rejected_request(limit);
    let message = format!(
        "the node is overloaded (limit: {limit}) and did not execute the request; retry later"
    );
    Error {
        retry_after_ms: 100,
        ..new_error(Code::ResourceExhausted, ErrorReason::Overloaded, message)
    }
}

/// Returns the error for a key whose siblings do not fit in one response.
pub(crate) fn too_many_siblings_error(bytes: usize) -> Error {
    let message = format!(
        "the values of this key total {bytes} bytes, which exceeds the response size limit; \
         overwrite the key to replace them"
    );
    new_error(Code::FailedPrecondition, ErrorReason::TooManySiblings, message)
}

/// Converts an error to a gRPC status. The reason and the retry delay become `google.rpc.ErrorInfo`
/// and `google.rpc.RetryInfo` details.
pub fn to_status(error: Error) -> Status {
    let mut details = ErrorDetails::new();
    let reason = error.reason().as_str_name().trim_start_matches("ERROR_REASON_");
    details.set_error_info(reason, DOMAIN, std::collections::HashMap::new());
    if error.retry_after_ms > 0 {
        let retry_delay = Duration::from_millis(error.retry_after_ms.into());
        details.set_retry_info(Some(retry_delay));
    }
    Status::with_error_details(Code::from(error.code), error.message, details)
}

/// Converts an error of the replication layer, choosing its gRPC code, reason and retry delay.
pub(crate) fn from_request_error(cause: &RequestError) -> Error {
    let (code, reason, retry_after_ms) = match cause {
        RequestError::Unknown { .. } if planted(Bug::UnknownReportedAsTimedOut) => {
            (Code::DeadlineExceeded, ErrorReason::TimedOut, 50)
        }
        // The write may or may not have been applied.
        RequestError::Unknown { .. } => (Code::DeadlineExceeded, ErrorReason::UnknownOutcome, 50),
        RequestError::UnknownNoSpace { .. } => {
            (Code::DeadlineExceeded, ErrorReason::UnknownOutcome, 1000)
        }
        RequestError::Unavailable { .. } => (Code::Unavailable, ErrorReason::Unavailable, 200),
        RequestError::Split => (Code::Unavailable, ErrorReason::Unavailable, 10),
        RequestError::Overloaded { retry_after_ms } => {
            (Code::ResourceExhausted, ErrorReason::Overloaded, (*retry_after_ms).max(1))
        }
        RequestError::TimedOut { .. } => (Code::DeadlineExceeded, ErrorReason::TimedOut, 50),
        RequestError::TooManySiblings { .. } => {
            (Code::FailedPrecondition, ErrorReason::TooManySiblings, 0)
        }
        // The retry is too old to be deduplicated.
        RequestError::Forgotten => (Code::Aborted, ErrorReason::Forgotten, 0),
        RequestError::ClockSkew { .. } => (Code::Unavailable, ErrorReason::ClockSkew, 1000),
        RequestError::NoSpace => (Code::ResourceExhausted, ErrorReason::NoSpace, 1000),
        RequestError::StoreFailed { .. } => (Code::Unavailable, ErrorReason::StoreFailed, 1000),
        RequestError::Invalid { .. } => (Code::InvalidArgument, ErrorReason::Invalid, 0),
        _ => (Code::Unknown, ErrorReason::Unspecified, 0),
    };
    Error { retry_after_ms, ..new_error(code, reason, cause.to_string()) }
}

/// Returns whether `error` was converted from [`RequestError::Split`].
pub(crate) fn is_split(error: &Error) -> bool {
    *error == from_request_error(&RequestError::Split)
}

/// The kind of a request to a raft keyspace, which determines the remedy for its failure.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Access {
    Read,
    Write,
    Watch,
    Changes,
}

/// Like [`from_request_error`], for a raft keyspace. Its requests depend on a leader and a
/// majority, and not on a number of responses.
pub(crate) fn from_raft_error(cause: &RequestError, access: Access) -> Error {
    const NO_LEADER: &str = "the tablet is overloaded or has no reachable leader, which needs a \
        majority of its replicas";
    let error = from_request_error(cause);
    let message = match (cause, access) {
        (RequestError::Unavailable { reachable, members }, _) => {
            let can_read_one = access == Access::Read && *reachable > 0;
            format!(
                "only {reachable} of {members} replicas are reachable, and a raft keyspace needs \
                 a majority; retry later{}",
                if can_read_one { " or use level ONE" } else { "" }
            )
        }
        (RequestError::TimedOut { .. }, Access::Read) => format!(
            "the read timed out, probably because {NO_LEADER}. At level ONE, the likely cause is \
             that no reachable replica has reached the session token"
        ),
        (RequestError::TimedOut { .. }, Access::Write) => {
            format!("the write timed out and was not applied, probably because {NO_LEADER}")
        }
        (RequestError::TimedOut { .. }, Access::Watch) => {
            format!("the watch timed out, probably because {NO_LEADER}")
        }
        (RequestError::TimedOut { .. }, Access::Changes) => {
            format!("the change stream timed out, probably because {NO_LEADER}")
        }
        (RequestError::Unknown { .. }, _) => {
            "the write may or may not have been applied: a majority of the replicas did not \
             confirm it in time; read the key to find out, or retry with the same operation id"
                .to_owned()
        }
        _ => return error,
    };
    Error { message, ..error }
}

/// Converts a response that is not of the expected kind, which is normally an error.
fn into_error(response: Response, keyspace: ResolvedKeyspace, access: Access) -> Error {
    match response {
        Response::Error(cause) if keyspace.is_raft => from_raft_error(&cause, access),
        Response::Error(cause) => from_request_error(&cause),
        _ => mismatched_response_error(),
    }
}

/// Returns the error for a write whose node shuts down before it responds.
pub(crate) fn shutdown_error() -> Error {
    from_request_error(&RequestError::Unknown { operation: OperationId::NONE, acknowledged: 0 })
}

/// Converts an authentication or authorization failure to an error.
pub fn denial_error(denial: &Denial) -> Error {
    let code = match denial {
        Denial::Unknown => Code::Unauthenticated,
        Denial::NotAllowed { .. } => Code::PermissionDenied,
    };
    new_error(code, ErrorReason::NotAllowed, denial.to_string())
}

/// Encodes a causal context as the opaque bytes that clients pass back with a write.
pub(crate) fn encode_context(context: &CausalContext) -> Bytes {
    let bytes = postcard::to_extend(context, Vec::with_capacity(ESTIMATED_CONTEXT_BYTES));
    Bytes::from(bytes.expect("a causal context is serializable"))
}

/// Converts one of a key's values to its protobuf message. An expiry time of 0 means no expiry.
pub(crate) fn to_proto_value(value: request::Value, has_version: bool) -> Value {
    let expires_ms = value.expires.unwrap_or(0);
    let version = if has_version { Version::from_timestamp(value.time).0 } else { 0 };
    Value { value: value.value, written_ms: value.time.millis(), expires_ms, version }
}

/// Converts an entry without its context. Its key and its values are not copied.
#[inline]
pub(crate) fn to_scan_entry(
    key: &Key,
    values: impl IntoIterator<Item = request::Value>,
    has_version: bool,
) -> scan_response::Entry {
    let (partition, sort) = key.parts().unwrap_or_default();
    scan_response::Entry {
        key: key.stored().slice_ref(partition),
        sort: key.stored().slice_ref(sort),
        context: Bytes::new(),
        values: values.into_iter().map(|value| to_proto_value(value, has_version)).collect(),
    }
}

/// Builds the response to a direct read, which the local replica served from memory on its own.
pub(crate) fn direct_get_response(view: &RecordView<'_>) -> GetResponse {
    let RecordView { time, expires, .. } = *view;
    let copy_value = |bytes| {
        to_proto_value(
            request::Value { value: Bytes::copy_from_slice(bytes), time, expires },
            false,
        )
    };
    let mut context = Vec::with_capacity(ESTIMATED_CONTEXT_BYTES);
    view.put_causal_context(&mut context);
    GetResponse {
        values: view.value.map(copy_value).into_iter().collect(),
        context: context.into(),
        replicas: 1,
        substitutes: 0,
        has_too_many_values: false,
        time: time.0,
        tablet_version: 0,
    }
}

pub(crate) fn mismatched_response_error() -> Error {
    new_error(
        Code::Internal,
        ErrorReason::Unspecified,
        "internal error: the response does not match the type of the request",
    )
}

/// Converts the response to a point read, which is a page with one entry.
pub(crate) fn into_get_response(
    response: Response,
    keyspace: ResolvedKeyspace,
) -> Result<GetResponse, Error> {
    let page = into_page(response, keyspace)?;
    let entry = page.entries.into_iter().next().ok_or_else(mismatched_response_error)?;
    let convert = |value| to_proto_value(value, page.version.is_some());
    Ok(GetResponse {
        has_too_many_values: entry.has_too_many_values(),
        context: encode_context(&entry.seen),
        time: entry.time.0,
        values: entry.values.into_iter().map(convert).collect(),
        tablet_version: page.version.unwrap_or_default().0,
        replicas: page.replica_count.into(),
        substitutes: page.substitute_count.into(),
    })
}

/// Extracts the page of entries from the response to a point read or a scan.
pub(crate) fn into_page(response: Response, keyspace: ResolvedKeyspace) -> Result<Page, Error> {
    match response {
        Response::Read(page) => Ok(page),
        response => Err(into_error(response, keyspace, Access::Read)),
    }
}

/// Converts the response to a write, which has one causal context per written entry.
pub(crate) fn into_write_response(
    response: Response,
    keyspace: ResolvedKeyspace,
) -> Result<WriteResponse, Error> {
    let Response::Written(receipt) = response else {
        return Err(into_error(response, keyspace, Access::Write));
    };
    Ok(WriteResponse {
        contexts: receipt.seen.iter().map(encode_context).collect(),
        replicas: receipt.replica_count.into(),
        racks: receipt.rack_count.into(),
        synced: receipt.synced_count.into(),
        is_deferred: receipt.is_deferred,
        is_superseded: receipt.is_superseded,
        time: receipt.time.0,
        version: receipt.version.unwrap_or_default().0,
        substitutes: receipt.substitute_count.into(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn split_is_recognized_after_every_conversion() {
        let accesses = [Access::Read, Access::Write, Access::Watch, Access::Changes];
        assert!(accesses.iter().all(|it| is_split(&from_raft_error(&RequestError::Split, *it))));
        let unavailable = RequestError::Unavailable { reachable: 0, members: 3 };
        assert!(!is_split(&from_request_error(&unavailable)));
    }
}
