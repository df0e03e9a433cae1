//! The inputs of the autoscaler: the nodes with their load, and the provisioner's machines.

use crate::base::ids::NodeId;
use crate::membership::NodeLoad;
use crate::placement::{NodeSpec, ReplicationFactor};
use serde::{Deserialize, Serialize};

/// A machine that runs, or is about to run, one node.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Machine {
    /// The provisioner's name for the machine.
    pub name: String,
    /// The peer address (`HOST:PORT`) that the machine's node advertises.
    pub peer_address: String,
}

/// The machines of a provisioner.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq)]
pub struct Inventory {
    /// The existing machines, oldest first. Only the last one can be removed.
    pub machines: Vec<Machine>,
    /// The machine that can be added next.
    pub next: Machine,
}

/// One member of the cluster.
#[derive(Clone, Debug)]
pub struct NodeView {
    /// Its ID, weight and location.
    pub node: NodeSpec,
    /// Its peer address, which links it to a [`Machine`].
    pub peer_address: String,
    /// Its latest load report.
    pub load: Option<NodeLoad>,
    /// Whether it is considered down.
    pub is_down: bool,
    /// Whether it is a replica of any tablet.
    pub holds_data: bool,
}

impl NodeView {
    /// Returns whether the node is known to run. One that is merely not down may be unknown yet.
    pub(super) fn is_up(&self) -> bool {
        !self.is_down && self.load.is_some()
    }
}

/// The cluster as the metadata leader sees it.
#[derive(Clone, Debug, Default)]
pub struct View {
    /// All members.
    pub nodes: Vec<NodeView>,
    /// The replication factor of each keyspace.
    pub factors: Vec<ReplicationFactor>,
    /// The name of a keyspace whose data stays on each node, if there is one.
    pub local_keyspace: Option<String>,
    /// Whether any tablet is moving.
    pub is_moving: bool,
}

impl View {
    /// Returns the nodes with a nonzero weight.
    pub fn data_nodes(&self) -> impl Iterator<Item = &NodeView> + Clone {
        self.nodes.iter().filter(|view| view.node.weight > 0)
    }

    pub(super) fn node(&self, id: NodeId) -> Option<&NodeView> {
        self.nodes.iter().find(|view| view.node.id == id)
    }

    pub(super) fn node_on(&self, machine: &Machine) -> Option<&NodeView> {
        self.nodes.iter().find(|view| view.peer_address == machine.peer_address)
    }

    /// Returns the highest replication factor.
    pub(super) fn replica_count(&self) -> usize {
        self.factors.iter().map(|factor| factor.replica_count() as usize).max().unwrap_or(1)
    }
}

/// Rejections count as saturation from this rate per second, and from this share of the requests.
const REJECTED_PER_S_MIN: u32 = 5;
const REJECTED_SHARE_MIN: f64 = 0.01;
/// Rejections are attributed to a key that gets this share of the busiest node's requests.
const DOMINANT_KEY_PERMILLE: u32 = 250;

/// Returns the rejections per request served, if they show that the node is at its limit.
fn saturation(load: &NodeLoad) -> Option<f64> {
    let rejected = f64::from(load.rejected_per_s) / f64::from(load.requests_per_s.max(1));
    (load.rejected_per_s >= REJECTED_PER_S_MIN && rejected >= REJECTED_SHARE_MIN)
        .then_some(rejected)
}

/// The mean load of the live nodes that have reported. A utilization of 1 is a node's capacity.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Usage {
    pub(super) reporting_count: usize,
    /// Whether any node rejects requests.
    pub(super) is_saturated: bool,
    pub(super) cpu: f64,
    /// The utilization that the offered load, including rejected requests, would cause.
    pub(super) demand: f64,
    /// The demand without each node's busiest key, which more nodes would not relieve.
    pub(super) spreadable: f64,
    /// The used share of the disks.
    pub(super) disk: f64,
    /// Sums over the nodes.
    pub(super) requests_per_s: u64,
    pub(super) rejected_per_s: u64,
}

impl Usage {
    pub(super) fn of<'a>(nodes: impl Iterator<Item = &'a NodeView>) -> Usage {
        let mut sum = Usage::default();
        let (mut disk_used, mut disk_capacity) = (0.0, 0.0);
        let loads: Vec<NodeLoad> =
            nodes.filter(|it| !it.is_down).filter_map(|it| it.load).collect();
        // The nodes that forward the requests for such a key pass its rejections on.
        let busiest = loads.iter().max_by_key(|load| load.requests_per_s);
        let has_dominant_key =
            busiest.is_some_and(|it| it.hot_key_permille >= DOMINANT_KEY_PERMILLE);
        for load in &loads {
            let cpu = f64::from(load.cpu_permille) / 1000.0;
            // A node that rejects requests is at its limit, even if that limit is not the CPU.
            // Retries inflate the rejections, so they count for at most one more node.
            let demand =
                saturation(load).map_or(cpu, |rejected| cpu.max(1.0) * (1.0 + rejected.min(1.0)));
            sum.reporting_count += 1;
            sum.cpu += cpu;
            sum.demand += demand;
            sum.is_saturated |= saturation(load).is_some();
            let relevant = if has_dominant_key { cpu } else { demand };
            sum.spreadable +=
                relevant * (1.0 - f64::from(load.hot_key_permille.min(1000)) / 1000.0);
            sum.requests_per_s += u64::from(load.requests_per_s);
            sum.rejected_per_s += u64::from(load.rejected_per_s);
            // A capacity of 0 is unknown.
            if load.disk_capacity_bytes > 0 {
                disk_used += load.disk_used_bytes as f64;
                disk_capacity += load.disk_capacity_bytes as f64;
            }
        }
        let count = sum.reporting_count.max(1) as f64;
        Usage {
            cpu: sum.cpu / count,
            demand: sum.demand / count,
            spreadable: sum.spreadable / count,
            disk: disk_used / f64::max(disk_capacity, 1.0),
            ..sum
        }
    }
}
