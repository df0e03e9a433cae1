//! Chooses the substitutes of a sloppy request (Dynamo, 2007, section 4.6).
//!
//! Each unavailable replica gets one substitute: a usable node outside the replica set. Candidates
//! are preferred in this order, which extends the tablet's preference list:
//!
//! 1. The datacenter of the replica. The per-datacenter levels accept no other.
//! 2. A rack that no other node of the request is in.
//! 3. A hash of the tablet and the node (rendezvous hashing), which spreads the load. So that a
//!    split changes no substitute, the tablet's ancestor at the first count stands for it. In a
//!    cluster that has outgrown those ancestors, the hash includes the replica too. That
//!    change hides the writes that are held at the time from reads, until their handback.
//!
//! Nodes that see the same failures choose the same substitutes, so reads find earlier writes.

use crate::base::ids::{NodeId, TabletId};
use crate::placement::NodeSpec;
use crate::protocol::EngineContext;
use crate::request::Level;
use xxhash_rust::xxh3::xxh3_64;

/// A cluster of up to this many nodes never counts as having outgrown its first tablets.
const SMALL_NODE_COUNT: usize = 16;

/// The substitutes of one request.
#[derive(Clone, Debug, Default)]
pub(super) struct Substitutes {
    /// (replica, substitute), with each node at most once.
    pairs: Vec<(NodeId, NodeId)>,
}

impl Substitutes {
    /// Returns an assignment in which this node stands in for a replica, or `None` if the level
    /// allows it to stand in for none.
    pub(super) fn of_this_node(
        cx: &EngineContext<'_>,
        tablet: TabletId,
        level: Level,
    ) -> Option<Substitutes> {
        let replicas = replicas_by_priority(cx, tablet);
        let nearby = replicas.iter().find(|replica| cx.is_in_same_datacenter(**replica));
        let replica = nearby.or(replicas.first().filter(|_| !is_per_datacenter(level)))?;
        Some(Substitutes { pairs: vec![(*replica, cx.node)] })
    }

    /// Returns the (replica, substitute) pairs, in the order in which they were chosen.
    pub(super) fn pairs(&self) -> &[(NodeId, NodeId)] {
        &self.pairs
    }

    pub(super) fn contains(&self, node: NodeId) -> bool {
        self.pairs.iter().any(|(_, substitute)| *substitute == node)
    }

    /// Returns true if `replica` has a substitute.
    pub(super) fn replaces(&self, replica: NodeId) -> bool {
        self.pairs.iter().any(|pair| pair.0 == replica)
    }

    /// Returns true if `replica` or its substitute matches `predicate`.
    pub(super) fn either(&self, replica: NodeId, predicate: impl Fn(NodeId) -> bool) -> bool {
        predicate(replica) || self.pairs.iter().any(|pair| pair.0 == replica && predicate(pair.1))
    }

    /// Replaces the substitutes that are no longer usable, and assigns one to each absent replica,
    /// as far as there are nodes. Returns true if it added any.
    pub(super) fn assign(
        &mut self,
        cx: &EngineContext<'_>,
        tablet: TabletId,
        level: Level,
        is_absent: impl Fn(NodeId) -> bool,
        is_usable: impl Fn(NodeId) -> bool,
    ) -> bool {
        self.pairs.retain(|(_, substitute)| is_usable(*substitute));
        let replicas = cx.members(tablet);
        if !replicas.all().any(&is_absent) {
            return false;
        }
        let (absent, present): (Vec<NodeId>, Vec<NodeId>) =
            replicas_by_priority(cx, tablet).into_iter().partition(|node| is_absent(*node));
        let is_candidate = |node: &&NodeSpec| node.weight > 0 && !replicas.contains(node.id);
        let candidates: Vec<&NodeSpec> =
            cx.cluster.nodes().filter(is_candidate).filter(|node| is_usable(node.id)).collect();
        let (tablets, first) = (cx.keyspace().settings().tablets, cx.keyspace().first_tablets());
        let root = u64::from(tablets.overlapping(tablet, first).start);
        let is_outgrown = tablets > first
            && cx.cluster.nodes().count() > SMALL_NODE_COUNT.max(first.count() as usize);
        let old_count = self.pairs.len();
        // Every replica gets its turn in its own datacenter before any takes a node from another.
        for stays_in_datacenter in [true, is_per_datacenter(level)] {
            for &replica in &absent {
                if self.replaces(replica) {
                    continue;
                }
                let taken = present.iter().chain(self.pairs.iter().map(|pair| &pair.1));
                let taken: Vec<&NodeSpec> =
                    taken.filter_map(|node| cx.cluster.node(*node)).collect();
                let is_eligible = |node: &&&NodeSpec| {
                    !self.contains(node.id)
                        && (!stays_in_datacenter
                            || cx.datacenter(replica) == Some(&node.datacenter))
                };
                let seed = if is_outgrown { root | replica.0 << 32 } else { root };
                let cost = |node: &&&NodeSpec| {
                    let shares_rack = |other: &&NodeSpec| {
                        (&other.datacenter, &other.rack) == (&node.datacenter, &node.rack)
                    };
                    let words = [cx.id.0.into(), seed, node.id.0].map(u64::to_le_bytes);
                    (taken.iter().any(shares_rack), xxh3_64(words.as_flattened()))
                };
                let best = candidates.iter().filter(is_eligible).min_by_key(cost);
                self.pairs.extend(best.map(|node| (replica, node.id)));
            }
        }
        self.pairs.len() > old_count
    }
}

fn is_per_datacenter(level: Level) -> bool {
    matches!(level, Level::LocalQuorum | Level::EachQuorum)
}

/// Returns the replicas of a tablet. While it moves, those in both replica sets come first, because
/// their substitutes count in both.
fn replicas_by_priority(cx: &EngineContext<'_>, tablet: TabletId) -> Vec<NodeId> {
    let replicas = cx.members(tablet);
    let mut nodes: Vec<NodeId> = replicas.all().collect();
    tiny_sort::stable::sort_by_key(&mut nodes, |node| {
        !replicas.write_sets().all(|set| set.contains(node))
    });
    nodes
}
