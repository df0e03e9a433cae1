//! Swaps of replicas between two nodes, which balance load without changing replica counts.

use super::Cluster;
use crate::base::error::{Error, Result};
use crate::base::ids::{KeyspaceId, NodeId, TabletId};
use serde::{Deserialize, Serialize};

/// An exchange of two replicas of one keyspace: each node takes over the other's tablet.
///
/// The field names are part of the stored JSON format.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct ReplicaSwap {
    /// The keyspace of both tablets.
    pub keyspace: KeyspaceId,
    /// The two replicas.
    pub replicas: [(TabletId, NodeId); 2],
}

impl Cluster {
    /// Changes the target placement by `swaps`, and starts the moves.
    pub fn apply_swaps(&mut self, _swaps: &[ReplicaSwap]) -> Result<()> {
        Err(Error::invalid_setting("swap", "not implemented yet"))
    }
}
