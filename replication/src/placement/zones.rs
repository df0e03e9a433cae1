//! The cluster topology, and the bounds on how many replicas of a tablet each zone holds.
//!
//! A *zone* is a datacenter or a rack. A rack is identified by its datacenter and its name. The
//! replication factor and the zone sizes determine each zone's minimum and maximum number of
//! replicas of *any* tablet. The two differ by at most 1, and they fully express the spreading
//! rule: a zone holds 2 more replicas of a tablet than another zone with the same parent only if
//! that zone has no unused node.
//!
//! So a rack never gets a second replica while another rack in its datacenter has none, or a third
//! while another has 1 and a node to spare. Formally, let L be the largest level with sum(min(size,
//! L)) <= replicas. Each zone then holds min(size, L) or min(size, L + 1).
//!
//! Placement relies on a property of bounds over nested sets (a laminar family). If real-valued
//! node shares satisfy the bounds summed over all T tablets, then some assignment satisfies the
//! bounds for each tablet and gives each node its share, rounded down or up. To construct it, lay
//! the nodes on a line in tree order, each as long as its share, and give tablet t the points t,
//! t + T, t + 2T and so on. A zone of length xT is hit x times, rounded down or up (systematic
//! sampling, Madow 1949). Any input that passes [`Zones::new`] can therefore be placed.
//!
//! A node of weight 0 holds nothing and does not count towards its zone's size. This is how a node
//! is drained.

use crate::base::error::{Error, Result};
use crate::base::ids::NodeId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::Range;

/// Maximum number of nodes in a placement.
pub const NODE_COUNT_MAX: usize = 1024;
/// Maximum weight of a node.
pub const WEIGHT_MAX: u32 = 1_000_000;
/// Maximum number of replicas of a tablet, across all datacenters.
pub const REPLICA_COUNT_MAX: u16 = 16;

/// A node's weight and location, as input to placement.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct NodeSpec {
    /// The node's id.
    pub id: NodeId,
    /// The node's share of the data relative to other nodes, at most [`WEIGHT_MAX`]. Weight 0
    /// drains the node.
    pub weight: u32,
    /// The node's datacenter.
    pub datacenter: String,
    /// The node's rack within that datacenter.
    pub rack: String,
}

impl NodeSpec {
    /// Creates a node description.
    pub fn new(id: NodeId, weight: u32, datacenter: &str, rack: &str) -> NodeSpec {
        NodeSpec { id, weight, datacenter: datacenter.to_owned(), rack: rack.to_owned() }
    }
}

/// The replication factor: the number of replicas of each tablet in a keyspace.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum ReplicationFactor {
    /// The total number of replicas, spread over the datacenters as evenly as their sizes allow.
    Total(u16),
    /// The number of replicas in each named datacenter. Other datacenters hold none.
    PerDatacenter(BTreeMap<String, u16>),
}

impl ReplicationFactor {
    /// Returns the number of replicas per tablet, across all datacenters.
    pub fn replica_count(&self) -> u32 {
        match self {
            ReplicationFactor::Total(count) => u32::from(*count),
            ReplicationFactor::PerDatacenter(counts) => {
                counts.values().fold(0, |sum: u32, &count| sum.saturating_add(u32::from(count)))
            }
        }
    }
}

/// The minimum and maximum number of replicas of one tablet in a zone.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct Bounds {
    pub(super) low: u32,
    pub(super) high: u32,
}

#[derive(Debug)]
pub(super) struct Datacenter {
    pub(super) racks: Range<usize>,
    pub(super) bounds: Bounds,
}

#[derive(Debug)]
pub(super) struct Rack {
    pub(super) nodes: Range<usize>,
    pub(super) bounds: Bounds,
}

#[derive(Debug)]
pub(super) struct WeightedNode {
    pub(super) id: NodeId,
    pub(super) weight: u32,
}

/// The nodes that can hold data, sorted by datacenter, rack and id, and the bounds of their zones.
#[derive(Debug)]
pub(super) struct Zones {
    pub(super) datacenters: Vec<Datacenter>,
    pub(super) racks: Vec<Rack>,
    pub(super) nodes: Vec<WeightedNode>,
    pub(super) replica_count: u32,
}

impl Zones {
    /// Builds the zones for `nodes` and `factor`. The order of `nodes` does not matter.
    ///
    /// # Errors
    /// Fails if there are too few nodes for the replication factor, if a node is listed twice, or
    /// if a value is out of range.
    pub(super) fn new(nodes: &[NodeSpec], factor: &ReplicationFactor) -> Result<Zones> {
        check_nodes(nodes)?;
        check_factor(factor)?;
        let mut tree: BTreeMap<&str, BTreeMap<&str, Vec<&NodeSpec>>> = BTreeMap::new();
        for node in nodes.iter().filter(|node| node.weight > 0) {
            let racks = tree.entry(&node.datacenter).or_default();
            racks.entry(&node.rack).or_default().push(node);
        }
        let datacenter_bounds = match factor {
            ReplicationFactor::Total(count) => total_factor_bounds(*count, &tree)?,
            ReplicationFactor::PerDatacenter(counts) => per_datacenter_bounds(counts, &mut tree)?,
        };
        let mut zones = Zones {
            datacenters: Vec::new(),
            racks: Vec::new(),
            nodes: Vec::new(),
            replica_count: factor.replica_count(),
        };
        for (racks, bounds) in tree.into_values().zip(datacenter_bounds) {
            zones.push_datacenter(racks, bounds);
        }
        Ok(zones)
    }

    fn push_datacenter(&mut self, racks: BTreeMap<&str, Vec<&NodeSpec>>, bounds: Bounds) {
        let sizes: Vec<u32> = racks.values().map(|nodes| nodes.len() as u32).collect();
        let first_rack = self.racks.len();
        for (mut nodes, bounds) in racks.into_values().zip(even_bounds(&sizes, bounds)) {
            tiny_sort::stable::sort_by_key(&mut nodes, |node| node.id);
            let first = self.nodes.len();
            self.nodes
                .extend(nodes.iter().map(|node| WeightedNode { id: node.id, weight: node.weight }));
            self.racks.push(Rack { nodes: first..self.nodes.len(), bounds });
        }
        self.datacenters.push(Datacenter { racks: first_rack..self.racks.len(), bounds });
    }
}

/// The most replicas of one tablet that each datacenter can hold, in total and in one rack.
#[derive(Debug)]
pub(crate) struct Spread(Vec<[u32; 2]>);

impl Spread {
    /// # Errors
    /// As for [`place`](super::place), if no placement exists.
    pub(crate) fn of(nodes: &[NodeSpec], factor: &ReplicationFactor) -> Result<Spread> {
        let zones = Zones::new(nodes, factor)?;
        let highs = zones.datacenters.iter().map(|datacenter| {
            let racks = zones.racks[datacenter.racks.clone()].iter();
            [datacenter.bounds.high, racks.map(|rack| rack.bounds.high).max().unwrap_or(0)]
        });
        Ok(Spread(highs.collect()))
    }

    /// Returns whether no zone holds more replicas than in `other`, which must have the same nodes
    /// or more, and whether no datacenter is missing.
    pub(crate) fn is_within(&self, other: &Spread) -> bool {
        let mut pairs = self.0.as_flattened().iter().zip(other.0.as_flattened());
        self.0.len() == other.0.len() && pairs.all(|(own, other)| own <= other)
    }
}

/// Returns the bounds for zones with the given numbers of nodes, spreading `total` replicas as
/// evenly as the sizes allow.
fn even_bounds(sizes: &[u32], total: Bounds) -> Vec<Bounds> {
    let at_level = |level: u32| sizes.iter().map(|&node_count| node_count.min(level)).sum::<u32>();
    let largest = sizes.iter().copied().max().unwrap_or(0);
    // Find the highest level that `total.low` replicas fill. One more replica does not exceed the
    // next level.
    let level = (0..=largest).rev().find(|&level| at_level(level) <= total.low).unwrap_or(0);
    let next = if at_level(level) == total.high { level } else { level + 1 };
    sizes
        .iter()
        .map(|&node_count| Bounds { low: node_count.min(level), high: node_count.min(next) })
        .collect()
}

type Tree<'a> = BTreeMap<&'a str, BTreeMap<&'a str, Vec<&'a NodeSpec>>>;

fn node_count(racks: &BTreeMap<&str, Vec<&NodeSpec>>) -> u32 {
    racks.values().map(|nodes| nodes.len() as u32).sum()
}

/// Returns the bounds of each datacenter for [`ReplicationFactor::Total`].
fn total_factor_bounds(count: u16, tree: &Tree<'_>) -> Result<Vec<Bounds>> {
    let sizes: Vec<u32> = tree.values().map(node_count).collect();
    let (required, available) = (u32::from(count), sizes.iter().sum());
    if available < required {
        return Err(Error::TooFewNodes {
            place: "the cluster".to_owned(),
            wanted: required,
            found: available,
        });
    }
    Ok(even_bounds(&sizes, Bounds { low: required, high: required }))
}

/// Returns the bounds of each datacenter for [`ReplicationFactor::PerDatacenter`], and removes the
/// datacenters that `counts` does not list from `tree`.
fn per_datacenter_bounds(
    counts: &BTreeMap<String, u16>,
    tree: &mut Tree<'_>,
) -> Result<Vec<Bounds>> {
    for (name, &count) in counts {
        let (required, available) =
            (u32::from(count), tree.get(name.as_str()).map_or(0, node_count));
        if available < required {
            return Err(Error::TooFewNodes {
                place: format!("datacenter {name}"),
                wanted: required,
                found: available,
            });
        }
    }
    tree.retain(|name, _| counts.contains_key(*name));
    let bounds = |count: u16| Bounds { low: u32::from(count), high: u32::from(count) };
    Ok(tree.keys().map(|name| bounds(counts[*name])).collect())
}

fn check_nodes(nodes: &[NodeSpec]) -> Result<()> {
    if nodes.len() > NODE_COUNT_MAX {
        let detail = format!("at most {NODE_COUNT_MAX} are supported, got {}", nodes.len());
        return Err(Error::invalid_setting("nodes", detail));
    }
    let mut ids: Vec<NodeId> = nodes.iter().map(|node| node.id).collect();
    ids.sort_unstable();
    if let Some(pair) = ids.windows(2).find(|pair| pair[0] == pair[1]) {
        return Err(Error::NodeTwice { node: pair[0] });
    }
    if let Some(node) = nodes.iter().find(|node| node.weight > WEIGHT_MAX) {
        let detail = format!(
            "node {} has weight {}, but the range is 0 to {WEIGHT_MAX}",
            node.id.0, node.weight
        );
        return Err(Error::invalid_setting("weight", detail));
    }
    if !nodes.is_empty() && nodes.iter().all(|node| node.weight == 0) {
        let detail = format!("all {} nodes have weight 0, so none can hold data", nodes.len());
        return Err(Error::invalid_setting("weight", detail));
    }
    Ok(())
}

fn check_factor(factor: &ReplicationFactor) -> Result<()> {
    let invalid = |detail: String| Err(Error::invalid_setting("replication factor", detail));
    let count = factor.replica_count();
    if count == 0 || count > u32::from(REPLICA_COUNT_MAX) {
        return invalid(format!("must be 1 to {REPLICA_COUNT_MAX}, got {count}"));
    }
    if let ReplicationFactor::PerDatacenter(counts) = factor
        && let Some((name, _)) = counts.iter().find(|(_, count)| **count == 0)
    {
        return invalid(format!(
            "must not be 0 for datacenter {name}; omit the datacenter instead"
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bounds(sizes: &[u32], low: u32, high: u32) -> Vec<(u32, u32)> {
        even_bounds(sizes, Bounds { low, high }).iter().map(|b| (b.low, b.high)).collect()
    }

    #[test]
    fn rack_bounds_are_as_even_as_sizes_allow() {
        // The bounds must be as even as the rack sizes allow.
        assert_eq!(bounds(&[4, 4, 4], 3, 3), [(1, 1), (1, 1), (1, 1)]);
        assert_eq!(bounds(&[4, 4, 4, 4], 3, 3), [(0, 1); 4]);
        assert_eq!(bounds(&[4, 4], 3, 3), [(1, 2), (1, 2)]);
        assert_eq!(bounds(&[9, 1], 5, 5), [(4, 4), (1, 1)], "the small rack is full");
        assert_eq!(
            bounds(&[3, 3], 2, 3),
            [(1, 2), (1, 2)],
            "the same bounds admit one more replica"
        );
        assert_eq!(bounds(&[2, 1], 3, 3), [(2, 2), (1, 1)], "all nodes are needed");
    }
}
