//! Identifiers of writes: dots, which coordinators assign, and operation ids, which clients choose.

use crate::base::ids::NodeId;
use serde::{Deserialize, Serialize};
use std::fmt;

/// A period during which a node assigns dots from one counter.
///
/// An incarnation ends when the process exits, when a local write fails, or when the node's data is
/// lost or restored from a backup. The next incarnation uses dots that no replica has seen. Reusing
/// an actor id after data loss is how Riak lost acknowledged writes (Riak issue 679): a new write
/// got a version that other replicas had already seen.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Hash, Ord, PartialEq, PartialOrd, Serialize)]
pub struct Incarnation {
    /// The node that assigns the dots.
    pub node: NodeId,
    /// The incarnation number, which is larger than all earlier ones of the node. It is the
    /// wall-clock time in seconds, or the previous number plus 1 if that is larger.
    pub birth: u64,
}

/// The id of a write, assigned by the replica that coordinates it. It is unique within its tablet.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Hash, Ord, PartialEq, PartialOrd, Serialize)]
pub struct Dot {
    /// The coordinator's incarnation.
    pub incarnation: Incarnation,
    /// The sequence number of the write within the incarnation, across all keys. It is at least 1.
    pub counter: u64,
}

impl Dot {
    /// Returns a fixed-length encoding for hashing.
    #[inline]
    pub(super) fn to_bytes(self) -> [u8; 24] {
        let mut bytes = [0; 24];
        bytes[..8].copy_from_slice(&self.incarnation.node.0.to_le_bytes());
        bytes[8..16].copy_from_slice(&self.incarnation.birth.to_le_bytes());
        bytes[16..].copy_from_slice(&self.counter.to_le_bytes());
        bytes
    }
}

/// A random id that a client chooses for a write and reuses when it retries the write. 0 means that
/// the write has no id.
#[derive(
    Clone, Copy, Debug, Default, Deserialize, Eq, Hash, Ord, PartialEq, PartialOrd, Serialize,
)]
pub struct OperationId(pub u64);

impl OperationId {
    /// The id of a write that is never retried.
    pub const NONE: OperationId = OperationId(0);

    /// Returns whether both ids identify the same operation. [`OperationId::NONE`] matches nothing,
    /// not even itself.
    #[inline]
    pub fn is(self, other: OperationId) -> bool {
        self == other && self != OperationId::NONE
    }

    /// Returns the id `count` places after this one. [`OperationId::NONE`] stays unchanged.
    pub(crate) fn offset(self, count: usize) -> OperationId {
        match self {
            OperationId::NONE => OperationId::NONE,
            OperationId(first) => OperationId(first.wrapping_add(count as u64).max(1)),
        }
    }
}

impl fmt::Display for Incarnation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}+{}", self.node, self.birth)
    }
}

impl fmt::Display for Dot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.incarnation, self.counter)
    }
}
