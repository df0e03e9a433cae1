//! The conditions under which this node must not lead the metadata group.

use crate::storage::log::DiskFullRetry;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use treering_replication::base::ids::NodeId;

/// The state of this node's disk and network, as the watchdog reports it.
#[derive(Debug, Default)]
pub(crate) struct Fitness {
    /// A disk operation does not return.
    pub(crate) is_stalled: AtomicBool,
    pub(crate) disk_retry: DiskFullRetry,
    /// This node cannot exchange messages with a majority of the voters.
    pub(crate) is_isolated: AtomicBool,
    pub(crate) is_stopping: AtomicBool,
    /// The other voters follow a leader, so this node campaigns only on request.
    pub(crate) would_lose: AtomicBool,
    pub(crate) unreachable: Mutex<BTreeSet<NodeId>>,
    /// The nodes that have asked the others to avoid them.
    pub(crate) impaired: Mutex<BTreeSet<NodeId>>,
}

impl Fitness {
    /// Returns whether this node could not commit changes as the leader, or not receive them. It
    /// then sends no Raft RPCs, whose heartbeats would keep the others from replacing it.
    pub(crate) fn is_suspended(&self) -> bool {
        self.is_stalled.load(Relaxed)
            || self.disk_retry.is_blocked()
            || self.is_isolated.load(Relaxed)
    }

    pub(crate) fn may_campaign(&self) -> bool {
        !self.is_suspended() && !self.is_stopping.load(Relaxed)
    }

    pub(crate) fn is_unreachable(&self, node: NodeId) -> bool {
        self.unreachable.lock().contains(&node)
    }

    pub(crate) fn live(&self, nodes: impl IntoIterator<Item = NodeId>) -> Vec<NodeId> {
        let mut live = Vec::from_iter(nodes.into_iter().filter(|node| !self.is_unreachable(*node)));
        let impaired = self.impaired.lock();
        live.sort_by_key(|node| impaired.contains(node));
        live
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn impaired_node_is_chosen_only_if_no_healthy_one_is_reachable() {
        let choose = |impaired: &[u64], unreachable: &[u64]| {
            let fitness = Fitness::default();
            fitness.impaired.lock().extend(impaired.iter().copied().map(NodeId));
            fitness.unreachable.lock().extend(unreachable.iter().copied().map(NodeId));
            fitness.live([3, 1, 2].map(NodeId)).first().map(|node| node.0)
        };
        assert_eq!(choose(&[], &[]), Some(3));
        assert_eq!(choose(&[3], &[]), Some(1));
        assert_eq!(choose(&[3], &[1]), Some(2));
        assert_eq!(choose(&[1, 2], &[3]), Some(1));
        assert_eq!(choose(&[], &[1, 2, 3]), None);
    }
}
