//! The requests with which a watch follows the changes of a key range.

use super::Version;
use crate::storage::{Key, Span};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// The longest time that a [`ChangesRequest`] waits for a change.
pub const CHANGES_WAIT_MS_MAX: u32 = 5000;

/// Where the changes after a version start in a tablet's log. It only makes the search cheaper.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub struct LogHint {
    pub(crate) index: u64,
    pub(crate) term: u64,
}

/// A request for the next changes of a key range. A watch repeats it.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub struct ChangesRequest {
    /// The key range, within one tablet.
    pub span: Span,
    /// Returns the changes with later versions. For `None`, the response has no changes and comes
    /// at once, with the version at which to start.
    pub after: Option<Version>,
    /// The hint from the response that returned `after`, or the default.
    pub hint: LogHint,
    /// How long to wait if there is no change yet, at most [`CHANGES_WAIT_MS_MAX`].
    pub wait_ms: u32,
    /// How much longer than `wait_ms` the request may take.
    pub timeout_ms: u32,
}

impl ChangesRequest {
    /// Creates a request that waits for 1 s, with a further timeout of 5 s.
    pub fn new(span: Span, after: Option<Version>) -> ChangesRequest {
        ChangesRequest { span, after, hint: LogHint::default(), wait_ms: 1000, timeout_ms: 5000 }
    }

    /// Advances the request past `page`.
    pub fn continue_after(&mut self, page: &ChangePage) {
        (self.after, self.hint) = (Some(page.version), page.hint);
    }
}

/// A committed put, deletion or expiry of one key.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct KeyChange {
    /// The key that changed.
    pub key: Key,
    /// The version of the write.
    pub version: Version,
    /// The new value, or `None` if the key was deleted or has expired.
    pub value: Option<Bytes>,
    /// The expiry time of the new value, in milliseconds since the Unix epoch. Without a value, it
    /// marks an expiry in a keyspace with a change stream, from cluster version 4 on.
    pub expires: Option<u64>,
}

/// The response to a [`ChangesRequest`]. It never divides the changes of one transaction.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct ChangePage {
    /// The changes, oldest first. There may be none.
    pub changes: Vec<KeyChange>,
    /// The page is complete up to this version.
    pub version: Version,
    /// The hint for the next request.
    pub hint: LogHint,
}
