//! Chooses the replica swaps that even out requests and data.
//!
//! The planner models a node's load as the sum of its tablets, and gives a tablet the same load on
//! each of its replicas. The model thus depends only on the placement, and not on which replica the
//! clients prefer, which no move could change.
//!
//! Deviations from a node's share are measured in *tolerances* (see the `spread` module). Planning
//! starts at [`START`] and continues greedily to [`GOAL`]. A plan is returned only if it reduces
//! the total deviation beyond [`ACCEPTABLE`] for one resource, and it never raises that of the
//! other. Under a steady load the moves therefore end, even if no placement is balanced.

use super::spread::{Level, Resource, levels};
use crate::base::ids::{KeyspaceId, NodeId, TabletId};
use crate::base::into_map::IntoMap;
use crate::cluster::{Cluster, ReplicaSwap};
use std::collections::{BTreeMap, BTreeSet};

const START: f64 = 1.0;
const ACCEPTABLE: f64 = 0.7;
const GOAL: f64 = 0.3;
/// The smallest reduction of the total deviation that is worth a plan.
const GAIN_MIN: f64 = 0.2;
/// A swap must stay this far below the transfer that would just reverse the two nodes' roles. This
/// keeps a single hot tablet in place.
const TRANSFER_SHARE_MAX: f64 = 0.75;
/// The maximum number of swaps in a plan, and of node pairs that are searched in vain.
const SWAP_COUNT_MAX: usize = 256;
const PAIR_COUNT_MAX: usize = 4096;
/// Swaps do not fill a disk beyond this share.
const FULL_SHARE: f64 = 0.85;

/// The load of one replica.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct TabletReport {
    /// Reads and writes per second.
    pub requests_per_s: f64,
    /// The size on disk.
    pub disk_bytes: u64,
}

/// The load of one node's replicas.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct NodeReport {
    /// The replicas that can move. A keyspace that no node lists is ignored.
    pub tablets: BTreeMap<(KeyspaceId, TabletId), TabletReport>,
    /// The size of all the node's data.
    pub disk_used_bytes: u64,
    /// `disk_used_bytes` plus the free space, or 0 if that is unknown.
    pub disk_capacity_bytes: u64,
}

/// The expected effect of a [`Plan`] on one unbalanced node.
#[derive(Clone, Copy, Debug, PartialEq)]
#[non_exhaustive]
pub struct Correction {
    /// The node.
    pub node: NodeId,
    /// The amount that the node's weight warrants.
    pub share: f64,
    /// The node's amount now.
    pub before: f64,
    /// The node's amount after the swaps.
    pub after: f64,
}

/// A decision of the planner, with its reasons.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Plan {
    /// The unbalanced resource.
    pub resource: Resource,
    /// The swaps for [`Cluster::apply_swaps`]. Empty if no swap helps enough.
    pub swaps: Vec<ReplicaSwap>,
    /// The unbalanced nodes, the one with the largest excess first.
    pub corrections: Vec<Correction>,
    /// The estimated size of the replicas to copy.
    pub moved_bytes: u64,
}

/// Plans the swaps for one unbalanced resource. Returns `None` if the cluster is balanced, if
/// tablets are moving or splitting, or if a node has no report.
///
/// # Cost
/// Each swap sorts the tablets of two nodes. Do not call this on a thread that serves requests.
pub fn plan(cluster: &Cluster, reports: &BTreeMap<NodeId, NodeReport>) -> Option<Plan> {
    if cluster.is_moving()
        || cluster.is_splitting()
        || cluster.nodes().any(|node| !reports.contains_key(&node.id))
    {
        return None;
    }
    let model = Model::new(cluster, reports);
    let mut futile_plan = None;
    for plan in Resource::ALL.into_iter().filter_map(|it| model.clone().balance(it)) {
        if !plan.swaps.is_empty() {
            return Some(plan);
        }
        futile_plan.get_or_insert(plan);
    }
    futile_plan
}

/// The amount of each [`Resource`].
type Amounts = [f64; 2];
const DATA: usize = Resource::Data as usize;

#[derive(Clone, Copy, Debug)]
struct Replica {
    tablet: TabletId,
    amounts: Amounts,
}

#[derive(Clone, Debug)]
struct NodeModel {
    levels: [Level; 2],
    /// The node's replicas before the plan.
    replicas: BTreeMap<KeyspaceId, Vec<Replica>>,
    /// The bytes that the node may still receive. Outgoing tablets free their space only later.
    incoming_bytes_max: f64,
    /// The bytes by which the node may still grow. Negative if it is too full already.
    growth_bytes_max: f64,
}

#[derive(Clone, Debug)]
struct Model<'a> {
    cluster: &'a Cluster,
    nodes: BTreeMap<NodeId, NodeModel>,
    /// One plan moves at most one replica of a tablet.
    moved: BTreeSet<(KeyspaceId, TabletId)>,
}

/// A swap of `heavy`, on the node with the higher level, against `light`.
#[derive(Clone, Copy, Debug)]
struct Candidate {
    keyspace: KeyspaceId,
    heavy: Replica,
    light: Replica,
    /// The distance from the transfer that would equalize the two nodes.
    error: f64,
}

/// Returns the load of a tablet on each of its `replicas`: their mean rate and their median size.
fn tablet_amounts(replicas: &mut [TabletReport]) -> Amounts {
    tiny_sort::stable::sort_by_key(replicas, |replica| replica.disk_bytes);
    let requests_per_s: f64 = replicas.iter().map(|replica| replica.requests_per_s).sum();
    [requests_per_s / replicas.len() as f64, replicas[(replicas.len() - 1) / 2].disk_bytes as f64]
}

/// Returns whether two tablets differ by more than the error of their measurement.
fn is_distinguishable(resource: Resource, heavy: f64, light: f64) -> bool {
    match resource {
        // Arrivals are random, and a rate covers about 8 s. This is 4 standard deviations.
        Resource::Requests => heavy - light > (0.2 * heavy).max((2.0 * (heavy + light)).sqrt()),
        // The size on disk includes old versions that compaction has not dropped yet.
        Resource::Data => heavy > 2.0 * light,
    }
}

impl NodeModel {
    /// Returns whether the node can take `incoming` for `outgoing` without running out of space,
    /// and without unbalancing a resource other than `resource`.
    fn accepts(&self, resource: Resource, incoming: Amounts, outgoing: Amounts) -> bool {
        let is_unharmed = |other: Resource| {
            let (level, index) = (self.levels[other as usize], other as usize);
            let deviation = level.deviation(incoming[index] - outgoing[index]).abs();
            other == resource || deviation <= level.deviation(0.0).abs().max(ACCEPTABLE)
        };
        incoming[DATA] <= self.incoming_bytes_max
            && incoming[DATA] - outgoing[DATA] <= self.growth_bytes_max.max(0.0)
            && Resource::ALL.into_iter().all(is_unharmed)
    }

    fn exchange(&mut self, incoming: Amounts, outgoing: Amounts) {
        for (index, level) in self.levels.iter_mut().enumerate() {
            level.amount += incoming[index] - outgoing[index];
        }
        self.incoming_bytes_max -= incoming[DATA];
        self.growth_bytes_max -= incoming[DATA] - outgoing[DATA];
    }
}

impl<'a> Model<'a> {
    fn new(cluster: &'a Cluster, reports: &BTreeMap<NodeId, NodeReport>) -> Model<'a> {
        let mut held: BTreeMap<NodeId, BTreeMap<KeyspaceId, Vec<Replica>>> = BTreeMap::new();
        for (id, keyspace) in cluster.keyspaces() {
            for (tablet, nodes) in keyspace.goal().lists() {
                let report = |node| reports.get(node)?.tablets.get(&(id, tablet)).copied();
                let Some(mut replicas) = nodes.iter().map(report).collect::<Option<Vec<_>>>()
                else {
                    continue;
                };
                let replica = Replica { tablet, amounts: tablet_amounts(&mut replicas) };
                for node in nodes {
                    held.entry(*node).or_default().entry(id).or_default().push(replica);
                }
            }
        }
        let [requests, data] = Resource::ALL.map(|resource| {
            levels(cluster, resource, |node| {
                let replicas = held.get(&node).into_iter().flat_map(BTreeMap::values).flatten();
                let amount = replicas.map(|replica| replica.amounts[resource as usize]).sum();
                (amount, reports[&node].disk_capacity_bytes)
            })
        });
        let nodes = requests.into_iter().map(|(id, requests)| {
            let used_bytes = reports[&id].disk_used_bytes as f64;
            let capacity_bytes = match reports[&id].disk_capacity_bytes {
                0 => f64::INFINITY,
                bytes => bytes as f64,
            };
            let node = NodeModel {
                levels: [requests, data[&id]],
                replicas: held.remove(&id).unwrap_or_default(),
                incoming_bytes_max: (capacity_bytes - used_bytes) / 2.0,
                growth_bytes_max: FULL_SHARE * capacity_bytes - used_bytes,
            };
            (id, node)
        });
        Model { cluster, nodes: nodes.into_map(), moved: BTreeSet::new() }
    }

    fn level(&self, node: NodeId, resource: Resource) -> Level {
        self.nodes[&node].levels[resource as usize]
    }

    /// Returns the nodes with their deviations, highest first.
    fn ranking(&self, resource: Resource) -> Vec<(NodeId, f64)> {
        let deviation = |node: &NodeId| (*node, self.level(*node, resource).deviation(0.0));
        let mut ranking: Vec<_> = self.nodes.keys().map(deviation).collect();
        tiny_sort::stable::sort_by(&mut ranking, |one, other| other.1.total_cmp(&one.1));
        ranking
    }

    fn excess(&self, resource: Resource) -> f64 {
        self.ranking(resource).iter().map(|(_, it)| (it.abs() - ACCEPTABLE).max(0.0)).sum()
    }

    fn balance(mut self, resource: Resource) -> Option<Plan> {
        let unbalanced = self.ranking(resource).into_iter().filter(|(_, it)| it.abs() > START);
        let corrections = unbalanced.map(|(node, _)| {
            let Level { amount, share, .. } = self.level(node, resource);
            Correction { node, share, before: amount, after: amount }
        });
        let corrections: Vec<Correction> = corrections.collect();
        if corrections.is_empty() {
            return None;
        }
        let mut plan = Plan { resource, swaps: Vec::new(), corrections, moved_bytes: 0 };
        let (initial_excess, mut exhausted) = (self.excess(resource), BTreeSet::new());
        while plan.swaps.len() < SWAP_COUNT_MAX
            && let Some((from, to, candidate)) = self.next_swap(resource, &mut exhausted)
        {
            plan.swaps.push(self.swap(from, to, candidate));
            plan.moved_bytes +=
                (candidate.heavy.amounts[DATA] + candidate.light.amounts[DATA]) as u64;
        }
        // With very many tablets, even a full plan is only a small step.
        let gain_min = if plan.swaps.len() == SWAP_COUNT_MAX { f64::EPSILON } else { GAIN_MIN };
        if initial_excess - self.excess(resource) < gain_min {
            return Some(Plan { swaps: Vec::new(), moved_bytes: 0, ..plan });
        }
        for correction in &mut plan.corrections {
            correction.after = self.level(correction.node, resource).amount;
        }
        Some(plan)
    }

    /// Returns the best swap between the most different nodes that have one.
    fn next_swap(
        &self,
        resource: Resource,
        exhausted: &mut BTreeSet<(NodeId, NodeId)>,
    ) -> Option<(NodeId, NodeId, Candidate)> {
        let ranking = self.ranking(resource);
        let datacenter = |node| self.cluster.node(node).map(|node| &node.datacenter);
        for &(from, high) in &ranking {
            for &(to, low) in ranking.iter().rev().take_while(|(_, low)| *low < high - GOAL) {
                if high.max(-low) <= GOAL
                    || datacenter(from) != datacenter(to)
                    || exhausted.contains(&(from, to))
                {
                    continue;
                }
                if let Some(candidate) = self.best_swap(resource, from, to) {
                    return Some((from, to, candidate));
                }
                exhausted.insert((from, to));
                if exhausted.len() == PAIR_COUNT_MAX {
                    return None;
                }
            }
        }
        None
    }

    /// Returns the replicas of a keyspace that may move between two nodes.
    fn movable(&self, keyspace: KeyspaceId, from: NodeId, to: NodeId) -> Vec<Replica> {
        let is_movable = |replica: &Replica| {
            !self.moved.contains(&(keyspace, replica.tablet))
                && self.cluster.move_obstacle(keyspace, replica.tablet, from, to).is_none()
        };
        let replicas = self.nodes[&from].replicas.get(&keyspace).into_iter().flatten();
        replicas.copied().filter(is_movable).collect()
    }

    /// Returns the swap that brings two nodes closest to the same deviation.
    fn best_swap(&self, resource: Resource, from: NodeId, to: NodeId) -> Option<Candidate> {
        let (high, low) = (self.level(from, resource), self.level(to, resource));
        let gap = high.deviation(0.0) - low.deviation(0.0);
        let ideal = gap / (high.tolerance.recip() + low.tolerance.recip());
        let amount = |replica: &Replica| replica.amounts[resource as usize];
        let mut best: Option<Candidate> = None;
        for &keyspace in self.nodes[&from].replicas.keys() {
            let mut lights = self.movable(keyspace, to, from);
            tiny_sort::stable::sort_by(&mut lights, |one, other| {
                amount(one).total_cmp(&amount(other))
            });
            for heavy in self.movable(keyspace, from, to) {
                // The other resource may rule out the nearest tablets, so try several.
                let nearest = lights.partition_point(|it| amount(it) < amount(&heavy) - ideal);
                for &light in lights.iter().skip(nearest.saturating_sub(8)).take(16) {
                    let transfer = amount(&heavy) - amount(&light);
                    let error = (transfer - ideal).abs();
                    if best.is_none_or(|best| error < best.error)
                        && transfer <= TRANSFER_SHARE_MAX * 2.0 * ideal
                        && is_distinguishable(resource, amount(&heavy), amount(&light))
                        && self.nodes[&from].accepts(resource, light.amounts, heavy.amounts)
                        && self.nodes[&to].accepts(resource, heavy.amounts, light.amounts)
                    {
                        best = Some(Candidate { keyspace, heavy, light, error });
                    }
                }
            }
        }
        best
    }

    fn swap(&mut self, from: NodeId, to: NodeId, candidate: Candidate) -> ReplicaSwap {
        let Candidate { keyspace, heavy, light, .. } = candidate;
        for (node, incoming, outgoing) in [(from, light, heavy), (to, heavy, light)] {
            self.moved.insert((keyspace, outgoing.tablet));
            self.nodes.entry(node).and_modify(|it| it.exchange(incoming.amounts, outgoing.amounts));
        }
        ReplicaSwap { keyspace, replicas: [(heavy.tablet, from), (light.tablet, to)] }
    }
}
