//! Orders the replicas of each tablet into a preference list.
//!
//! The first replica is the tablet's primary, which an engine uses when it needs one node to lead
//! or to contact first. To balance that load, a node with q replicas under replication factor N is
//! the primary of q / N tablets, rounded down or up. The second position matters when the primary
//! is down, and so on, so every position is balanced in the same way.
//!
//! Each position is a bipartite flow problem. Giving every remaining replica an equal fraction of
//! the position is a feasible fractional flow, so an integral flow exists within rounding of it.
//! Among those, the minimum-cost flow keeps the most replicas in their previous position, because a
//! change of leader causes a pause. Earlier positions take priority.

use super::assign::{shuffled_tablets, tablet_hash};
use super::flow::Network;
use super::zones::Zones;
use crate::base::ids::{NodeId, TabletId};
use crate::base::token::Tablets;

const SOURCE: usize = 0;
const SINK: usize = 1;
const SPARE: usize = 2;
const FIRST_NODE: usize = 3;

/// Orders the replicas of every tablet and returns the concatenated lists. `previous` holds the
/// previous lists.
pub(super) fn preference_lists(
    zones: &Zones,
    tablets: Tablets,
    mut holders: Vec<Vec<u16>>,
    previous: &[&[NodeId]],
) -> Vec<NodeId> {
    let width = zones.replica_count as usize;
    let mut lists = vec![NodeId(0); holders.len() * width];
    for position in 0..width {
        let chosen = choose_for_position(zones, tablets, &holders, |tablet| {
            previous.get(tablet.0 as usize).and_then(|list| list.get(position).copied())
        });
        for (tablet, node) in chosen.into_iter().enumerate() {
            lists[tablet * width + position] = zones.nodes[usize::from(node)].id;
            holders[tablet].retain(|&holder| holder != node);
        }
    }
    lists
}

/// Chooses one of each tablet's remaining `holders` for the next position, in proportion to the
/// number of replicas per node. `previous` returns the node that previously had the position.
fn choose_for_position(
    zones: &Zones,
    tablets: Tablets,
    holders: &[Vec<u16>],
    previous: impl Fn(TabletId) -> Option<NodeId>,
) -> Vec<u16> {
    let node_count = zones.nodes.len();
    let first_tablet = FIRST_NODE + node_count;
    let mut network = Network::new(first_tablet + holders.len());
    let mut replica_count = vec![0u32; node_count];
    let mut choices = Vec::new();
    for tablet in shuffled_tablets(tablets) {
        let index = tablet.0 as usize;
        network.add_edge(SOURCE, first_tablet + index, 1, 0);
        let previous = previous(tablet);
        let mut candidates = holders[index].clone();
        tiny_sort::stable::sort_by_key(&mut candidates, |&node| {
            // Use a different salt than `assign`, so that the order is independent of the
            // assignment.
            tablet_hash(tablet, !zones.nodes[usize::from(node)].id.0)
        });
        for node in candidates {
            let node_index = usize::from(node);
            replica_count[node_index] += 1;
            let cost = i8::from(previous.is_some_and(|id| id != zones.nodes[node_index].id));
            choices.push((
                index,
                node,
                network.add_edge(first_tablet + index, FIRST_NODE + node_index, 1, cost),
            ));
        }
    }
    let positions_left = holders.first().map_or(1, |holders| holders.len() as u32);
    let mut spare = holders.len() as u32;
    for (index, replica_count) in replica_count.into_iter().enumerate() {
        let node = FIRST_NODE + index;
        network.add_edge(node, SINK, replica_count / positions_left, 0);
        network.add_edge(node, SPARE, u32::from(replica_count % positions_left > 0), 0);
        spare -= replica_count / positions_left;
    }
    network.add_edge(SPARE, SINK, spare, 0);
    let total_flow = network.run(SOURCE, SINK);
    assert_eq!(
        total_flow,
        holders.len() as u64,
        "an equal split among the replicas is a feasible flow, so a full flow must exist"
    );

    let mut chosen = vec![0; holders.len()];
    for (tablet, node, edge) in choices {
        if network.flow(edge) == 1 {
            chosen[tablet] = node;
        }
    }
    chosen
}
