//! Responses to client requests.
//!
//! A write has one of three outcomes:
//!
//! - It was applied: [`Response::Written`].
//! - It was not applied and never will be: most [`RequestError`]s.
//! - The outcome is unknown: [`RequestError::Unknown`], [`RequestError::UnknownNoSpace`] and
//!   [`RequestError::Forgotten`].
//!
//! The outcome of a retried write covers all of its attempts.

use super::{ChangePage, FeedPage, StreamBounds, TransactionResult, Version};
use crate::base::time::Timestamp;
use crate::storage::Key;
use crate::storage::bounded_read::READ_BYTES_MAX;
use crate::version::{CausalContext, OperationId, SIBLING_COUNT_WARNED};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

/// The result of a [`Request`](super::Request).
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum Response {
    /// The read succeeded.
    Read(Page),
    /// The write or the group reached its consistency level.
    Written(WriteReceipt),
    /// The transaction has a verdict.
    Transaction(TransactionResult),
    /// The next changes of a watch.
    Changes(ChangePage),
    /// Some of the requested changes are no longer retained.
    Gap {
        /// The earliest version after which all changes are available.
        oldest: Version,
    },
    /// The request failed, or its outcome is unknown.
    Error(RequestError),
    /// The next changes of a watch or a change stream.
    Feed(FeedPage),
    /// The extent of a tablet's change stream.
    Bounds(StreamBounds),
}

impl Response {
    /// Returns how many of the nodes that the response counts were substitutes.
    pub fn substitute_count(&self) -> u8 {
        match self {
            Response::Read(page) => page.substitute_count,
            Response::Written(receipt) => receipt.substitute_count,
            _ => 0,
        }
    }
}

/// The causal contexts of a write's entries. The common case of one entry needs no allocation.
pub type Contexts = SmallVec<[CausalContext; 1]>;

/// The acknowledgement of a successful write.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub struct WriteReceipt {
    /// For each entry, the causal context to pass with the next write of that key. It covers this
    /// write and what the client had read, but not siblings that the client has never read.
    ///
    /// Empty if the engine does not support contexts, or if the write is deferred.
    pub seen: Contexts,
    /// The number of replicas, each on a different node, that had stored the write when the
    /// response was sent.
    pub replica_count: u8,
    /// The number of racks that those replicas are in.
    pub rack_count: u8,
    /// The number of those replicas that had synced the write to disk.
    pub synced_count: u8,
    /// Whether no replica has the write yet. A node has stored it and will forward it later.
    pub is_deferred: bool,
    /// Whether the write lost to a later one in a last-writer-wins keyspace, so that reads return
    /// another value.
    pub is_superseded: bool,
    /// The timestamp of the write. Pass it as [`Write::after`](super::Write::after) to give
    /// subsequent writes a later one.
    ///
    /// 0 if the engine does not use timestamps, or if the write is deferred.
    pub time: Timestamp,
    /// How many of `replica_count` were substitutes in a sloppy quorum.
    pub substitute_count: u8,
    /// The version of the write, if the engine has versions. It is a session token.
    pub version: Option<Version>,
}

/// One value of a key.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Value {
    /// The value's bytes.
    pub value: Bytes,
    /// The write timestamp, assigned by the coordinator.
    pub time: Timestamp,
    /// The expiry time, in milliseconds since the Unix epoch.
    pub expires: Option<u64>,
}

/// The result of reading one key.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct ReadEntry {
    /// The key that was read.
    pub key: Key,
    /// The values, newest first. Concurrent writes leave more than one (*siblings*). Empty if the
    /// key is deleted or was never written.
    pub values: Vec<Value>,
    /// The causal context. Pass it as [`Entry::seen`](super::Entry::seen) to replace all of these
    /// values. Engines that do not support contexts reject such writes.
    pub seen: CausalContext,
    /// The timestamp of the latest write or deletion, or 0 if there was none. Pass it as
    /// [`Write::after`](super::Write::after).
    pub time: Timestamp,
}

impl ReadEntry {
    /// Returns whether the key has unusually many siblings, a sign that writers are not
    /// passing back causal contexts.
    ///
    /// Writes that would exceed [`SIBLING_COUNT_MAX`](crate::version::SIBLING_COUNT_MAX) siblings
    /// are rejected.
    pub fn has_too_many_values(&self) -> bool {
        self.values.len() > SIBLING_COUNT_WARNED
    }
}

/// The result of a read, or one page of a scan.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub struct Page {
    /// For a point read, one entry per key, in request order. For a scan, the keys that have
    /// values, in the order of the scan.
    pub entries: Vec<ReadEntry>,
    /// The start of the span for the next page, or its end in a reverse scan. `None` if this is the
    /// last page.
    pub next: Option<Bytes>,
    /// The number of replicas that responded.
    pub replica_count: u8,
    /// How many of those were substitutes in a sloppy quorum.
    pub substitute_count: u8,
    /// The session token for later reads of the tablet, if the engine has versions. The `time` of
    /// each value then [carries its version](Version::from_timestamp).
    pub version: Option<Version>,
}

impl Page {
    /// Creates a last page that one replica has served.
    pub fn new(entries: Vec<ReadEntry>) -> Page {
        Page { entries, replica_count: 1, ..Page::default() }
    }
}

/// Why a request failed, or why its outcome is unknown.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize, thiserror::Error)]
#[non_exhaustive]
pub enum RequestError {
    /// The outcome of the write is unknown. It may have been applied, or may be applied later.
    #[error(
        "the write may or may not have been applied: {acknowledged} replicas acknowledged it in \
         time; read the key to find out, or retry with the same operation id"
    )]
    Unknown {
        /// The client's id for the write.
        operation: OperationId,
        /// The number of replicas that are known to have the write.
        acknowledged: u8,
    },
    /// Too few replicas are reachable for the consistency level.
    #[error(
        "only {reachable} of {members} replicas are reachable, too few for the consistency level; \
         retry later or use a lower level"
    )]
    Unavailable {
        /// The number of replicas that the coordinating node can reach.
        reachable: u8,
        /// The total number of replicas.
        members: u8,
    },
    /// The node is overloaded or temporarily unable to serve the request.
    #[error("the node is overloaded; retry in {retry_after_ms} ms")]
    Overloaded {
        /// How long to wait before retrying. Only above 10 ms does the autoscaler count it as load.
        retry_after_ms: u32,
    },
    /// Too few replicas responded before the timeout. Nothing was written.
    #[error("the request timed out after {heard} replicas responded")]
    TimedOut {
        /// The number of replicas that responded.
        heard: u8,
    },
    /// The write would leave too many siblings, usually because writers do not pass back causal
    /// contexts.
    #[error(
        "the key has {count} concurrent values; read it, then pass the returned context with a \
         write that replaces them"
    )]
    TooManySiblings {
        /// The number of siblings.
        count: u32,
    },
    /// The write is a retry, but its deduplication window has expired: too much time has passed, or
    /// the key has been written too often since. An earlier attempt may have been applied.
    #[error(
        "the retry is too old to be deduplicated, and an earlier attempt may have been applied; \
         read the key to find out"
    )]
    Forgotten,
    /// The keyspace uses last-writer-wins, and no reachable coordinator has a clock that is
    /// accurate enough to order writes.
    #[error(
        "the node's clock is off by {skew_ms} ms, so it rejects writes to this last-writer-wins \
         keyspace; correct the clock"
    )]
    ClockSkew {
        /// The difference from the other nodes' clocks. Positive if this clock is behind.
        skew_ms: i64,
    },
    /// Too few replicas have disk space to reach the level. Nothing was written.
    #[error("no space left on the disks of too many replicas; free space or add nodes")]
    NoSpace,
    /// The node's store has failed or returned corrupt data.
    #[error("the node's store failed: {detail}")]
    StoreFailed {
        /// The store's error message.
        detail: String,
    },
    /// The request is invalid or not supported.
    #[error("{detail}")]
    Invalid {
        /// What is wrong with the request.
        detail: String,
    },
    /// Like [`RequestError::Unknown`], when full disks kept the write from reaching its consistency
    /// level.
    ///
    /// An engine never sends it to other nodes.
    #[error(
        "no space left on the disks of too many replicas; the write may or may not have been \
         applied: free space or add nodes, then retry with the same operation id"
    )]
    UnknownNoSpace {
        /// The client's id for the write.
        operation: OperationId,
        /// The number of replicas that are known to have the write.
        acknowledged: u8,
    },
    /// The request covers several tablets, because its tablet has split. It had no effect.
    #[error("the tablet has split; divide the request by the current tablets, and retry")]
    Split,
}

impl RequestError {
    /// The error of a node that is changing its routes or its tablets, and has capacity.
    pub(crate) const PAUSED: RequestError = RequestError::Overloaded { retry_after_ms: 10 };

    /// Returns whether the node lacks capacity. One that pauses briefly, such as after a split,
    /// also responds with [`RequestError::Overloaded`], but with a delay of at most 10 ms.
    #[doc(hidden)]
    pub fn is_from_load(&self) -> bool {
        matches!(self, RequestError::Overloaded { retry_after_ms: 11.. })
    }

    /// Returns the error for requests that are in flight when their keyspace is dropped.
    pub fn dropped() -> RequestError {
        RequestError::invalid("the keyspace was dropped")
    }

    /// Returns the error for a point read of a Raft keyspace whose values exceed the limit.
    pub fn read_too_large() -> RequestError {
        RequestError::invalid(format!(
            "the values of the requested keys exceed {} MiB; read fewer keys at a time",
            READ_BYTES_MAX >> 20
        ))
    }

    /// Returns whether the write may have been applied, or may be applied later.
    pub fn is_unknown_outcome(&self) -> bool {
        use RequestError::{Forgotten, Unknown, UnknownNoSpace};
        matches!(self, Unknown { .. } | UnknownNoSpace { .. } | Forgotten)
    }

    /// Returns the error for a request that needs versions, in a keyspace whose engine has none.
    pub(crate) fn no_versions(keyspace: &str, engine: &str) -> RequestError {
        RequestError::invalid(format!(
            "keyspace {keyspace:?} uses the replication engine {engine:?}, which has no versions, \
             conditions, counters, transactions or watches; create a keyspace with `--engine \
             raft` for these"
        ))
    }

    /// Creates a [`RequestError::Invalid`].
    pub fn invalid(detail: impl Into<String>) -> RequestError {
        RequestError::Invalid { detail: detail.into() }
    }

    /// Creates the error for a request that needs a `feature` that the `engine` lacks.
    pub(crate) fn unsupported(engine: &str, feature: &str) -> RequestError {
        RequestError::invalid(format!(
            "the replication engine {engine:?} of this keyspace does not support {feature}"
        ))
    }
}
