//! The crate's error type for invalid configuration, cluster changes and malformed data.
//!
//! Each message states what failed and, where possible, how to fix it. Programmer errors panic. Bad
//! input from an operator, a client or a peer never does. Failed reads and writes are reported as
//! `engine::RequestError`.

use crate::base::ids::NodeId;

/// A result whose error is this crate's [`Error`].
pub type Result<T> = std::result::Result<T, Error>;

/// An invalid setting, a rejected cluster change or malformed data.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A setting is out of range or conflicts with another.
    #[error("{setting}: {detail}")]
    InvalidSetting {
        /// Name of the setting.
        setting: &'static str,
        /// The rejected value and the allowed values.
        detail: String,
    },
    /// Data from a peer or from disk could not be decoded.
    #[error("malformed {what}: {detail}")]
    Malformed {
        /// The structure that was being decoded.
        what: &'static str,
        /// Why decoding failed.
        detail: String,
    },
    /// There are too few nodes to put each replica on a different one.
    #[error(
        "{place} would have {found} nodes with a nonzero weight, too few for {wanted} replicas; \
         add nodes, give drained nodes a weight, or lower the replication factor"
    )]
    TooFewNodes {
        /// Where nodes are missing: the whole cluster or one datacenter.
        place: String,
        /// The requested number of replicas per tablet.
        wanted: u32,
        /// The number of nodes that can hold a replica.
        found: u32,
    },
    /// A node id appears twice in the node list, which could put two replicas on one node.
    #[error("node {} is listed twice; give each node its own id, and never reuse an id", node.0)]
    NodeTwice {
        /// The duplicate id.
        node: NodeId,
    },
    /// The cluster has no node with this id.
    #[error("node {} is not in the cluster; see the cluster status for the list of nodes", node.0)]
    NoSuchNode {
        /// The unknown id.
        node: NodeId,
    },
    /// The node cannot be removed because it is still a replica of some tablets.
    #[error(
        "node {} still holds data; set its weight to 0 and wait until it is drained, or remove it \
         as dead",
        node.0
    )]
    NodeHoldsData {
        /// The node that was to be removed.
        node: NodeId,
    },
    /// No keyspace has this name or id.
    #[error("keyspace {name:?} does not exist; check the name or create the keyspace")]
    NoSuchKeyspace {
        /// The name or id that was looked up.
        name: String,
    },
    /// A keyspace with this name already exists.
    #[error("keyspace {name:?} already exists; creating it again cannot change its settings")]
    KeyspaceExists {
        /// The duplicate name.
        name: String,
    },
}

impl Error {
    /// Creates an [`Error::InvalidSetting`].
    pub fn invalid_setting(setting: &'static str, detail: impl Into<String>) -> Error {
        Error::InvalidSetting { setting, detail: detail.into() }
    }

    /// Creates an [`Error::Malformed`].
    pub fn malformed(what: &'static str, detail: impl Into<String>) -> Error {
        Error::Malformed { what, detail: detail.into() }
    }
}
