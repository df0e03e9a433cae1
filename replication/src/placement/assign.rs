//! Assigns tablets (token ranges) to nodes while moving as few replicas as possible, by solving a
//! minimum-cost flow problem.
//!
//! In the network below, N is the replication factor and T the number of tablets. `low` and `high`
//! bound the replicas of one tablet in a zone (a datacenter or a rack), and `floor` is a node's
//! fair share rounded down. The edge labels are capacities.
//!
//! ```text
//!        N - sum(low)      high - low     high - low          1          floor
//! source -----------> tablet -------> (t,dc) -------> (t,rack) ---> node --------> sink
//!   |                                   ^                ^           |              ^
//!   |   low - sum(low of its racks)     |                |           | 1 if share   |
//!   +-----------------------------------+                |           v is not whole |
//!   |   low                                              |         spare -----------+
//!   +----------------------------------------------------+          N T - sum(floor)
//! ```
//!
//! One unit of flow is one replica. Each zone's minimum comes directly from the source, so a flow
//! that saturates the source satisfies every lower bound. The sink's capacity equals the number of
//! replicas, so each node gets its fair share rounded down or up. [`super::zones`] proves that the
//! source can always be saturated.
//!
//! The edge from a rack to a node costs 0 if the node already holds the tablet, and 1 otherwise.
//! The cost of the flow is therefore the number of replica moves, and no placement with the same
//! bounds and shares needs fewer.
//!
//! The network is based on Garage's ("Optimal partition assignment in Garage", Mendes 2022), which
//! splits each partition into replicas that must and replicas that may share a zone. There are 3
//! differences:
//!
//! - Racks are nested in datacenters, and both have exact bounds.
//! - Shares are exact, instead of as large as the smallest node allows.
//! - Moves are part of the cost from the start, whereas Garage cancels negative cycles afterwards.
//!
//! Tablets, zones and nodes are tried in hash order, which decorrelates the replica sets. Two nodes
//! then have few tablets in common, so a lost node is rebuilt from many sources. Each node also
//! holds a varied mix of tablets. With a fixed order, some nodes have no tablet that may move to a
//! new node's rack, and a join costs up to 20% more moves.
//!
//! A candidate's hash is divided by its weight, as in rendezvous hashing (Thaler and Ravishankar,
//! 1998), so that heavier nodes come early for more tablets.

use super::fair_share::FairShare;
use super::flow::Network;
use super::zones::{Bounds, WeightedNode, Zones};
use crate::base::ids::{NodeId, TabletId};
use crate::base::token::Tablets;
use std::ops::Range;
use xxhash_rust::xxh3::xxh3_64;

/// Returns a hash of `tablet` and `salt` that is the same on every platform.
pub(super) fn tablet_hash(tablet: TabletId, salt: u64) -> u64 {
    let mut bytes = [0; 12];
    bytes[..4].copy_from_slice(&tablet.0.to_le_bytes());
    bytes[4..].copy_from_slice(&salt.to_le_bytes());
    xxh3_64(&bytes)
}

/// Returns all tablets in a deterministic pseudorandom order.
pub(super) fn shuffled_tablets(tablets: Tablets) -> Vec<TabletId> {
    let mut order: Vec<TabletId> = tablets.all().collect();
    tiny_sort::stable::sort_by_key(&mut order, |&tablet| tablet_hash(tablet, u64::MAX));
    order
}

/// The numbering of the vertices: source, sink, spare, the nodes, then one block per tablet.
struct Vertices {
    node_count: usize,
    first_tablet: usize,
    /// The size of a tablet's block: one vertex for the tablet, and one per datacenter and rack.
    stride: usize,
}

impl Vertices {
    const SOURCE: usize = 0;
    const SINK: usize = 1;
    const SPARE: usize = 2;
    const FIRST_NODE: usize = 3;

    fn new(zones: &Zones) -> Vertices {
        let node_count = zones.nodes.len();
        let stride = 1 + zones.datacenters.len() + zones.racks.len();
        Vertices { node_count, first_tablet: Self::FIRST_NODE + node_count, stride }
    }

    fn count(&self, tablets: Tablets) -> usize {
        self.first_tablet + tablets.count() as usize * self.stride
    }
}

/// Returns the replicas of each tablet as unordered indices into `zones.nodes`.
///
/// `previous` lists the current replicas of each tablet, and is empty for a new keyspace.
pub(super) fn assign(
    zones: &Zones,
    shares: &[FairShare],
    tablets: Tablets,
    previous: &[&[NodeId]],
) -> Vec<Vec<u16>> {
    let vertices = Vertices::new(zones);
    let mut network = Network::new(vertices.count(tablets));
    let order = shuffled_tablets(tablets);
    let mut choices = Vec::with_capacity(order.len());
    for (position, &tablet) in order.iter().enumerate() {
        let current_replicas = previous.get(tablet.0 as usize).copied().unwrap_or_default();
        let tablet_vertex = vertices.first_tablet + position * vertices.stride;
        let mut costs = vec![i8::from(!previous.is_empty()); vertices.node_count];
        for (cost, node) in costs.iter_mut().zip(&zones.nodes) {
            if current_replicas.contains(&node.id) {
                *cost = 0;
            }
        }
        choices.push(add_tablet(&mut network, zones, tablet, tablet_vertex, &costs));
    }
    let replica_count = u64::from(zones.replica_count) * u64::from(tablets.count());
    add_shares(&mut network, shares, replica_count);
    let total_flow = network.run(Vertices::SOURCE, Vertices::SINK);
    assert_eq!(total_flow, replica_count, "the bounds of nested zones are always satisfiable");

    let mut holders = vec![Vec::new(); order.len()];
    for (tablet, choices) in order.into_iter().zip(choices) {
        let chosen = choices.into_iter().filter(|&(edge, _)| network.flow(edge) == 1);
        holders[tablet.0 as usize] = chosen.map(|(_, node)| node).collect();
    }
    holders
}

/// Returns the rank of `node` for `tablet`: a hash divided by the node's weight. Lower ranks are
/// tried first.
fn rank(tablet: TabletId, node: &WeightedNode) -> (u64, NodeId) {
    (tablet_hash(tablet, node.id.0) / u64::from(node.weight), node.id)
}

fn sorted<K: Ord>(indices: Range<usize>, key: impl Fn(&usize) -> K) -> Vec<usize> {
    let mut sorted: Vec<_> = indices.map(|index| (key(&index), index)).collect();
    tiny_sort::unstable::sort(&mut sorted);
    sorted.into_iter().map(|(_, index)| index).collect()
}

/// Adds the edges of one tablet, whose block starts at `tablet_vertex`. Returns (edge, node index)
/// for each edge that leads to a node.
fn add_tablet(
    network: &mut Network,
    zones: &Zones,
    tablet: TabletId,
    tablet_vertex: usize,
    costs: &[i8],
) -> Vec<(usize, u16)> {
    let slack = |bounds: Bounds| bounds.high - bounds.low;
    let first_datacenter = tablet_vertex + 1;
    let first_rack = first_datacenter + zones.datacenters.len();
    let ranks: Vec<(u64, NodeId)> = zones.nodes.iter().map(|node| rank(tablet, node)).collect();
    // A zone has the best rank of its nodes.
    let rack_rank = |&rack: &usize| zones.racks[rack].nodes.clone().map(|node| ranks[node]).min();
    let datacenter_rank = |&datacenter: &usize| {
        zones.datacenters[datacenter].racks.clone().map(|rack| rack_rank(&rack)).min()
    };
    let mut choices = Vec::with_capacity(zones.nodes.len());
    let mut unconstrained_count = zones.replica_count;
    for datacenter in sorted(0..zones.datacenters.len(), datacenter_rank) {
        let datacenter_vertex = first_datacenter + datacenter;
        let datacenter = &zones.datacenters[datacenter];
        let mut unassigned_low = datacenter.bounds.low;
        unconstrained_count -= unassigned_low;
        for rack in sorted(datacenter.racks.clone(), rack_rank) {
            let rack_vertex = first_rack + rack;
            let rack = &zones.racks[rack];
            network.add_edge(Vertices::SOURCE, rack_vertex, rack.bounds.low, 0);
            network.add_edge(datacenter_vertex, rack_vertex, slack(rack.bounds), 0);
            unassigned_low -= rack.bounds.low;
            for node in sorted(rack.nodes.clone(), |&node| ranks[node]) {
                let edge =
                    network.add_edge(rack_vertex, Vertices::FIRST_NODE + node, 1, costs[node]);
                choices.push((edge, node as u16));
            }
        }
        network.add_edge(Vertices::SOURCE, datacenter_vertex, unassigned_low, 0);
        network.add_edge(tablet_vertex, datacenter_vertex, slack(datacenter.bounds), 0);
    }
    network.add_edge(Vertices::SOURCE, tablet_vertex, unconstrained_count, 0);
    choices
}

/// Adds the edges that limit each node to its fair share, rounded down or up.
fn add_shares(network: &mut Network, shares: &[FairShare], replica_count: u64) {
    let mut spare = replica_count;
    for (index, share) in shares.iter().enumerate() {
        let node = Vertices::FIRST_NODE + index;
        network.add_edge(node, Vertices::SINK, share.floor(), 0);
        network.add_edge(node, Vertices::SPARE, share.ceil() - share.floor(), 0);
        spare -= u64::from(share.floor());
    }
    // The cast is safe because `spare` is less than the number of nodes.
    network.add_edge(Vertices::SPARE, Vertices::SINK, spare as u32, 0);
}
