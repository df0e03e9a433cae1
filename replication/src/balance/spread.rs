//! How one resource is spread over the nodes, compared with the shares that their weights warrant.

use crate::base::ids::NodeId;
use crate::base::into_map::IntoMap;
use crate::cluster::Cluster;
use std::collections::BTreeMap;
use std::fmt;

/// The deviation from a node's share that counts as unbalanced: one *tolerance*.
const TOLERANCE: f64 = 0.15;
/// Requests are not balanced until some node serves this many per second.
const BUSY_PER_S: f64 = 200.0;
/// The smallest tolerance for requests per second, which is well above their random variation.
const TOLERANCE_MIN_PER_S: f64 = 50.0;
/// The smallest tolerance for data. Nodes differ by less merely because they compact at different
/// times. Small disks use a share of their capacity instead.
const TOLERANCE_MIN_BYTES: u64 = 1 << 30;
const TOLERANCE_MIN_CAPACITY_PERCENT: u64 = 5;

/// A quantity that the balancer evens out.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum Resource {
    /// Reads and writes per second.
    Requests,
    /// Bytes on disk.
    Data,
}

impl Resource {
    pub(super) const ALL: [Resource; 2] = [Resource::Requests, Resource::Data];
}

impl fmt::Display for Resource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Resource::Requests => "requests/s",
            Resource::Data => "bytes",
        })
    }
}

/// One node's amount of a resource.
#[derive(Clone, Copy, Debug)]
pub(super) struct Level {
    pub(super) amount: f64,
    /// The node's part of its datacenter's total, in proportion to its replicas.
    pub(super) share: f64,
    pub(super) tolerance: f64,
}

impl Level {
    /// Returns the distance from the share in tolerances, after adding `change`.
    pub(super) fn deviation(&self, change: f64) -> f64 {
        (self.amount + change - self.share) / self.tolerance
    }
}

/// Returns the level of each node that has a weight. `measure` returns a node's amount and its disk
/// capacity, which is 0 if unknown.
///
/// Nodes are compared within their datacenter, because replicas are never swapped between two.
pub(super) fn levels(
    cluster: &Cluster,
    resource: Resource,
    measure: impl Fn(NodeId) -> (f64, u64),
) -> BTreeMap<NodeId, Level> {
    let nodes = || cluster.nodes().filter(|node| node.weight > 0);
    // Replica counts follow the weights, as far as the rack rules allow.
    let mut replica_counts: BTreeMap<NodeId, f64> = BTreeMap::new();
    for (_, list) in cluster.keyspaces().flat_map(|(_, keyspace)| keyspace.goal().lists()) {
        list.iter().for_each(|node| *replica_counts.entry(*node).or_default() += 1.0);
    }
    let weight = |node| replica_counts.get(&node).copied().unwrap_or(0.0);
    let mut totals: BTreeMap<&str, (f64, f64, f64)> = BTreeMap::new();
    // The space of such a node decides how much data it has.
    let is_exempt = |node| resource == Resource::Data && cluster.is_limited(node);
    for node in nodes() {
        let (total, total_weight, largest) = totals.entry(&node.datacenter).or_default();
        if is_exempt(node.id) {
            continue;
        }
        let (amount, _) = measure(node.id);
        *total += amount;
        *total_weight += weight(node.id);
        *largest = largest.max(amount);
    }
    let levels = nodes().map(|node| {
        let (total, total_weight, largest) = totals[&node.datacenter[..]];
        let (amount, capacity_bytes) = measure(node.id);
        let share = if is_exempt(node.id) {
            amount
        } else {
            total * weight(node.id) / total_weight.max(1.0)
        };
        let tolerance_min = match (resource, capacity_bytes / 100) {
            (Resource::Requests, _) if largest < BUSY_PER_S => 2.0 * BUSY_PER_S,
            (Resource::Requests, _) => TOLERANCE_MIN_PER_S,
            (Resource::Data, 0) => TOLERANCE_MIN_BYTES as f64,
            (Resource::Data, percent_bytes) => {
                TOLERANCE_MIN_BYTES.min(percent_bytes * TOLERANCE_MIN_CAPACITY_PERCENT) as f64
            }
        };
        (node.id, Level { amount, share, tolerance: tolerance_min.max(TOLERANCE * share) })
    });
    levels.into_map()
}
