//! DynamoDB's errors.

use serde::{Deserialize, Serialize};
use treering_replication::request::RequestError;

pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;

/// The type of an error. Receipts store it, so variants may only be appended.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) enum ErrorKind {
    Validation,
    Internal,
    Serialization,
    UnknownOperation,
    ResourceNotFound,
    ResourceInUse,
    TableNotFound,
    LimitExceeded,
    ConditionalCheckFailed,
    DuplicateItem,
    TransactionCanceled,
    IdempotentParameterMismatch,
    ExpiredIterator,
    TrimmedDataAccess,
    AccessDenied,
    MissingAuthenticationToken,
    IncompleteSignature,
    InvalidSignature,
    UnrecognizedClient,
    RequestTooLarge,
    Throttling,
    Unavailable,
    /// A cached schema is outdated. The gateway repeats the whole operation.
    StaleSchema,
    TableAlreadyExists,
    TableInUse,
    InvalidRestoreTime,
    RecoveryUnavailable,
}

/// A distinction within an [`ErrorKind`] that clients do not see. Receipts store it too.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) enum Cause {
    /// The items together exceed a limit, so a request with fewer may succeed.
    TooLarge,
    /// A part of a canceled transaction has failed validation.
    InvalidPart,
    /// The keys of a read are no longer in one tablet.
    Split,
}

#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct Error {
    pub(crate) kind: ErrorKind,
    pub(crate) cause: Option<Cause>,
    pub(crate) message: String,
    /// A further member of the response, such as `"Item":{}`, or nothing.
    pub(crate) member: Vec<u8>,
}

impl Error {
    #[cold]
    pub(crate) fn new(kind: ErrorKind, message: impl Into<String>) -> Error {
        Error { kind, cause: None, message: message.into(), member: Vec::new() }
    }

    pub(crate) fn validation(message: impl Into<String>) -> Error {
        Error::new(ErrorKind::Validation, message)
    }

    /// Like [`Error::validation`], with DynamoDB's most common prefix.
    pub(crate) fn invalid_parameter(detail: impl std::fmt::Display) -> Error {
        Error::validation(format!("One or more parameter values were invalid: {detail}"))
    }

    /// Like [`Error::validation`], with [`Cause::TooLarge`].
    pub(crate) fn too_large(message: impl Into<String>) -> Error {
        Error { cause: Some(Cause::TooLarge), ..Error::validation(message) }
    }

    pub(crate) fn not_found() -> Error {
        Error::new(ErrorKind::ResourceNotFound, "Requested resource not found")
    }

    pub(crate) fn stale_schema() -> Error {
        Error::new(ErrorKind::StaleSchema, "The table is being changed; retry the request")
    }

    pub(crate) fn malformed_record() -> Error {
        let message = "The keyspace has a record that this version of the DynamoDB API cannot read";
        Error::new(ErrorKind::Internal, message)
    }

    pub(crate) fn with_member(self, name: &str, json: &[u8]) -> Error {
        Error { member: [b"\"", name.as_bytes(), b"\":", json].concat(), ..self }
    }

    /// Returns whether this attempt had no effect, and the same request may succeed later.
    pub(crate) fn is_transient(&self) -> bool {
        matches!(self.kind, ErrorKind::Throttling | ErrorKind::Unavailable)
    }
}

impl From<RequestError> for Error {
    fn from(error: RequestError) -> Error {
        let kind = match error {
            RequestError::Overloaded { .. } => ErrorKind::Throttling,
            RequestError::Invalid { .. } if error == RequestError::read_too_large() => {
                return Error::too_large(error.to_string());
            }
            RequestError::Invalid { .. } => ErrorKind::Validation,
            RequestError::Unavailable { .. } | RequestError::TimedOut { .. } => {
                ErrorKind::Unavailable
            }
            RequestError::Split => {
                let error = Error::new(ErrorKind::Unavailable, error.to_string());
                return Error { cause: Some(Cause::Split), ..error };
            }
            RequestError::Unknown { .. } => {
                let message =
                    "Too few replicas responded; the write may or may not have been applied";
                return Error::new(ErrorKind::Internal, message);
            }
            // As in DynamoDB, a write with this error may have been applied.
            _ => ErrorKind::Internal,
        };
        Error::new(kind, error.to_string())
    }
}
