//! Infers cluster version 2 in a cluster that has not reached version 3, as 0.2.0 and 0.3.0 do.
//!
//! 0.1.0 would ignore the messages of sloppy quorums, and could purge the writes that substitutes
//! hold. So they wait until the heartbeats of all nodes show a later release. The result is stored,
//! because it must hold after a restart while other nodes are down, and after a rollback to 0.3.0.

use super::control::{ALL_SUPPORT_V2, version_of};
use super::io::{DETACHED_TOKEN, Io};
use crate::base::ids::NodeId;
use crate::cluster::{Cluster, ClusterVersion};
use crate::storage::{Change, ColumnFamily, StoreRequest};
use bytes::Bytes;
use std::collections::BTreeMap;

/// The system key that exists while all nodes support version 2.
pub(super) const INFERRED_KEY: &[u8] = b"sloppy";

#[derive(Debug, Default)]
pub(super) struct InferredVersion {
    /// Whether [`INFERRED_KEY`] exists.
    pub(super) is_v2: bool,
    /// The flags in each peer's latest heartbeat.
    flags: BTreeMap<NodeId, u8>,
}

impl InferredVersion {
    pub(super) fn get(&self) -> ClusterVersion {
        if self.is_v2 { ClusterVersion::V2 } else { ClusterVersion::V1 }
    }

    /// Returns the flags with which a heartbeat spreads the result.
    pub(super) fn flags(&self) -> u8 {
        u8::from(self.is_v2) * ALL_SUPPORT_V2
    }

    /// Records the flags of a heartbeat from `peer`.
    pub(super) fn record(&mut self, peer: NodeId, flags: u8) {
        self.flags.insert(peer, flags);
    }

    /// Updates and stores the result. It falls again if a node of 0.1.0 has joined.
    pub(super) fn update(&mut self, io: &mut Io, node: NodeId, cluster: &Cluster) {
        self.flags.retain(|peer, _| cluster.node(*peer).is_some());
        if cluster.node(node).is_none() {
            return;
        }
        let mut peers = cluster.nodes().map(|peer| peer.id).filter(|peer| *peer != node);
        let is_v2 = self.flags.values().all(|flags| version_of(*flags) >= ClusterVersion::V2)
            && (self.is_v2
                || self.flags.values().any(|flags| flags & ALL_SUPPORT_V2 != 0)
                || peers.all(|peer| self.flags.contains_key(&peer)));
        if std::mem::replace(&mut self.is_v2, is_v2) != is_v2 {
            // If this write fails, the node learns the result from its peers again.
            let change = match is_v2 {
                true => Change::Put(ColumnFamily::System, INFERRED_KEY.into(), Bytes::new()),
                false => Change::Delete(ColumnFamily::System, INFERRED_KEY.into()),
            };
            io.request_store(DETACHED_TOKEN, StoreRequest::write(vec![change], true));
        }
    }
}
