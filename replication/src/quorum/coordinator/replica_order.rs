//! The order in which a read asks the replicas of a tablet.

use crate::base::ids::NodeId;
use crate::protocol::EngineContext;
use smallvec::SmallVec;

/// The number of replica sets whose order is remembered.
const CACHED_COUNT_MAX: usize = 8;

#[derive(Clone, Copy, Debug)]
pub(super) struct Candidate {
    pub(super) node: NodeId,
    /// The node is in another datacenter.
    pub(super) is_remote: bool,
}

/// Remembers the orders of one burst, whose reads mostly have the same few sets of replicas.
#[derive(Debug, Default)]
pub(super) struct ReplicaOrders {
    /// The time and the rotation for which the orders are valid.
    key: (u64, usize),
    orders: Vec<SmallVec<[Candidate; 3]>>,
}

impl ReplicaOrders {
    /// Returns this node if it is one of `replicas`, followed by the others: reachable before
    /// unreachable, then healthy before impaired, then near before remote. `rotation` selects among
    /// equals.
    pub(super) fn nearest_first(
        &mut self,
        cx: &EngineContext<'_>,
        replicas: &[NodeId],
        rotation: usize,
    ) -> &[Candidate] {
        let key = (cx.now.steady_us, rotation);
        if std::mem::replace(&mut self.key, key) != key || self.orders.len() > CACHED_COUNT_MAX {
            self.orders.clear();
        }
        let has_same_nodes = |order: &[Candidate]| {
            order.len() == replicas.len() && order.iter().all(|it| replicas.contains(&it.node))
        };
        let index = self.orders.iter().position(|order| has_same_nodes(order));
        let index = index.unwrap_or_else(|| {
            self.orders.push(sort(cx, replicas, rotation));
            self.orders.len() - 1
        });
        &self.orders[index]
    }
}

fn sort(cx: &EngineContext<'_>, replicas: &[NodeId], rotation: usize) -> SmallVec<[Candidate; 3]> {
    let candidate = |node| Candidate { node, is_remote: !cx.is_in_same_datacenter(node) };
    let mut order: SmallVec<[Candidate; 3]> = replicas.iter().copied().map(candidate).collect();
    order.sort_unstable_by_key(|it| (it.node != cx.node, it.node));
    let peers = &mut order[usize::from(replicas.contains(&cx.node))..];
    peers.rotate_left(rotation % peers.len().max(1));
    peers.sort_by_key(|it| (!cx.is_reachable(it.node), cx.is_impaired(it.node), it.is_remote));
    order
}
