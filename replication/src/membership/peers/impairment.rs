//! Tracks the nodes that are *impaired*: they still respond, but have asked the others to avoid
//! them. Impairment affects only the choice of leaders and of replicas to contact first.

use super::Peers;
use crate::base::ids::NodeId;

impl Peers {
    /// Sets whether this node is impaired. After a change, it probes all peers to notify them.
    pub(crate) fn set_locally_impaired(&mut self, is_impaired: bool) {
        if std::mem::replace(&mut self.is_impaired, is_impaired) != is_impaired {
            self.by_node.values_mut().for_each(|peer| peer.is_probe_due = true);
        }
    }

    pub(crate) fn is_locally_impaired(&self) -> bool {
        self.is_impaired
    }

    /// Records whether the latest heartbeat of `node` reports that it is impaired.
    pub(crate) fn record_impairment(&mut self, node: NodeId, is_impaired: bool) {
        if let Some(peer) = self.by_node.get_mut(&node) {
            peer.is_impaired = is_impaired;
        }
    }

    pub(crate) fn is_impaired(&self, node: NodeId) -> bool {
        self.by_node.get(&node).is_some_and(|peer| peer.is_impaired)
    }
}
