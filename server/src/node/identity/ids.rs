//! The IDs of a node and its cluster.

use serde::{Deserialize, Serialize};
use treering_dataplane::base::error::{Error, Result};
use treering_replication::base::ids::NodeId;

/// The persistent identity of a node.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Identity {
    /// The cluster ID, chosen at random by the first node.
    pub cluster: u64,
    /// The node's ID within the cluster.
    pub node: NodeId,
    /// True if this node bootstrapped the cluster.
    pub is_founder: bool,
}

/// Returns a nonzero random number from the operating system, for use as a unique ID.
pub fn random_id() -> Result<u64> {
    let value = getrandom::u64()
        .map_err(|error| Error::Refused(format!("cannot generate a random number: {error}")))?;
    Ok(value.max(1))
}
