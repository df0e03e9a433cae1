//! What clients are told.
//!
//! A write ends in one of three ways: it was made ([`Answer::Written`]), it was not made and never will be (most [`Refusal`]s), or nobody can say ([`Refusal::Unknown`], [`Refusal::Forgotten`]). What is said
//! of a write that was tried before holds for all of its tries.

use crate::base::time::Timestamp;
use crate::store::Key;
use crate::version::{OperationId, SIBLING_COUNT_WARNED, Seen};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// The end of a request.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum Answer {
    /// The write has reached its level.
    Written(Receipt),
    /// What was found.
    Read(Page),
    /// It was not done, or not surely.
    Refused(Refusal),
}

/// Who has a write.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub struct Receipt {
    /// By entry what its client has seen, this write included: to be passed back with the next one. Values that stand beside it and were not read stay. Nothing from engines without contexts, nor of a write that is deferred.
    pub seen: Vec<Seen>,
    /// Replicas, each on a node of its own, that had it when this was said.
    pub replica_count: u8,
    /// In so many racks.
    pub rack_count: u8,
    /// So many of them have it on the device.
    pub synced_count: u8,
    /// No replica has it yet; a node has promised to pass it on.
    pub is_deferred: bool,
    /// The last writer wins in this keyspace, and it was somebody else: reads show another value.
    pub is_superseded: bool,
    /// Of the write. What the client writes later gets a later one if it says so ([`Write::after`](super::Write::after)). 0 from engines without times, and of a write that is deferred.
    pub time: Timestamp,
}

/// One value of a key.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Value {
    /// The bytes.
    pub value: Bytes,
    /// When it was written, by the clock of its coordinator.
    pub time: Timestamp,
    /// When it goes by itself, in milliseconds since 1970.
    pub expires: Option<u64>,
}

/// A key with its values.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Found {
    /// Which.
    pub key: Key,
    /// The latest first; more than one if they were written without knowing of each other. Empty if the key is deleted or was never written.
    pub values: Vec<Value>,
    /// The context: to be passed back ([`Entry::seen`](super::Entry::seen)) with a write that replaces them all. Engines without contexts take none back.
    pub seen: Seen,
    /// Of the latest write, also if that was a deletion; 0 if there was none. For [`Write::after`](super::Write::after).
    pub time: Timestamp,
}

impl Found {
    /// A warning: so many values stand side by side that writes cannot be passing back what they have read. Beyond
    /// [`SIBLING_COUNT_MAX`](crate::version::SIBLING_COUNT_MAX) they are refused.
    pub fn has_too_many_values(&self) -> bool {
        self.values.len() > SIBLING_COUNT_WARNED
    }
}

/// What a read found.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub struct Page {
    /// Of a read of keys one for each, in the order of the question; of a scan those that have values, in order.
    pub entries: Vec<Found>,
    /// Where to go on: the start of the span for the next page. `None` at the end.
    pub next: Option<Bytes>,
    /// Replicas that were heard.
    pub replica_count: u8,
}

/// Why a request was not carried out.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize, thiserror::Error)]
#[non_exhaustive]
pub enum Refusal {
    /// Nobody can say whether the write was made, or will be.
    #[error(
        "the write may or may not have been made: {acknowledged} replicas had it when the time was up; read the key to find out, or send the same request again with the same operation id"
    )]
    Unknown {
        /// The client's name for it.
        operation: OperationId,
        /// Replicas that surely have it.
        acknowledged: u8,
    },
    /// Too few replicas can be reached.
    #[error(
        "{reachable} of {members} replicas can be reached, too few for this level: try again later, or ask for less"
    )]
    Unavailable {
        /// Replicas that can be reached from the node that was asked.
        reachable: u8,
        /// All of them.
        members: u8,
    },
    /// There is too much to do.
    #[error("the node has too much to do: try again in {retry_after_ms} ms")]
    Overloaded {
        /// When to try again.
        retry_after_ms: u32,
    },
    /// The replicas did not answer in time. Nothing was written.
    #[error("the time was up: {heard} replicas had answered")]
    TimedOut {
        /// Replicas that were heard.
        heard: u8,
    },
    /// Writes do not pass back what they have read.
    #[error(
        "the key has {count} concurrent values: read it and pass the context back with the write that replaces them"
    )]
    TooManySiblings {
        /// How many there are.
        count: u32,
    },
    /// The write was tried before, so long ago or so many writes ago that nobody remembers how it ended.
    #[error("nobody remembers whether this operation was made: read the key to find out")]
    Forgotten,
    /// The keyspace lets the last writer win, and no node that could say who that is can be reached.
    #[error(
        "the clock of the node is {skew_ms} ms off: set it right; until then it takes no writes of this keyspace"
    )]
    ClockSkew {
        /// By how much.
        skew_ms: i64,
    },
    /// Too few replicas have disk space to reach the level. Nothing was written.
    #[error("no space left, the disks are full: free space, or add nodes")]
    NoSpace,
    /// The store of the node has failed, or what it read is damaged.
    #[error("the store of the node has failed: {detail}")]
    StoreFailed {
        /// What it said.
        detail: String,
    },
    /// What was asked makes no sense here.
    #[error("{detail}")]
    Invalid {
        /// What was given and what is possible.
        detail: String,
    },
    /// Like [`Refusal::Unknown`], when full disks kept the write from reaching its level.
    ///
    /// Engines return it only after `reporting_full_disks`, and never send it to other nodes.
    #[error(
        "no space left on the disks of too many replicas; the write may or may not have been applied: free space or add nodes, then send the same request again with the same operation id"
    )]
    UnknownNoSpace {
        /// The client's id for the write.
        operation: OperationId,
        /// Replicas that are known to have the write.
        acknowledged: u8,
    },
}

impl Refusal {
    /// For those who wait for a keyspace that is no more.
    pub fn dropped() -> Refusal {
        Refusal::invalid("the keyspace was dropped, and everything in it")
    }

    /// Something that makes no sense.
    pub fn invalid(detail: impl Into<String>) -> Refusal {
        Refusal::Invalid { detail: detail.into() }
    }
}
