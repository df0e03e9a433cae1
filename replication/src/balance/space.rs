//! Keeps replicas off disks that they would fill.
//!
//! The policy projects the *fill* of each disk: the share of it that the node's replicas will use
//! once the target placement is reached. It thus acts before a small node has copied its tablets.
//! If a fill is too high, it looks for the lowest level to which limits can bring that node without
//! raising another one above the level. Limits are lifted only well below the fill at which they
//! are set, so the moves end while the data is constant.

use super::NodeReport;
use crate::base::ids::{KeyspaceId, NodeId};
use crate::base::into_map::IntoMap;
use crate::cluster::{Cluster, FeatureCommand, Keyspace, ReplicaLimits};
use crate::membership::NodeLoad;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Replicas leave a disk above this fill.
const FILL_HIGH: f64 = 0.7;
/// They return to a disk below this fill, or if no limit is needed to stay at `FILL_RETURN_MAX`.
const FILL_LOW: f64 = 0.35;
const FILL_RETURN_MAX: f64 = 0.6;
/// The fills to aim for, in the order of preference.
const LEVELS: [f64; 4] = [0.5, 0.6, 0.7, 0.8];
/// A node gives up replicas only if it is this far above the level.
const GAIN_MIN: f64 = 0.1;
/// A node that receives replicas may end this far above the level, because tablets differ in size.
const OVERSHOOT_MAX: f64 = 0.05;
/// The limit of one node can raise others above the level, which then need limits too.
const PASS_COUNT_MAX: usize = 4;
/// Data that belongs to no replica counts once it has lasted this long. Until then, it may be a
/// tablet that has moved away, or one that is being copied.
const OVERHEAD_WINDOW_US: u64 = 150_000_000;
/// Limits are lifted only after this long without moves, and are examined at this interval.
const REST_US: u64 = 30_000_000;

/// A change of the limits, with its reason.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct SpacePlan {
    /// The change to commit.
    pub command: FeatureCommand,
    /// A line for the log.
    pub reason: String,
}

/// Sets and lifts the limits on the replicas of nodes. Times are monotonic microseconds.
#[derive(Debug, Default)]
pub struct SpacePolicy {
    /// The recent measurements of each node's data that belongs to no replica, oldest first.
    overheads: BTreeMap<NodeId, VecDeque<(u64, f64)>>,
    resting_since_us: Option<u64>,
}

impl SpacePolicy {
    /// Returns whether the gossiped `loads` make a call of [`SpacePolicy::plan`] worthwhile. A node
    /// that has not reported its load has `None`.
    pub fn needs_reports(cluster: &Cluster, loads: &[Option<NodeLoad>]) -> bool {
        let known = || loads.iter().flatten().filter(|it| it.disk_capacity_bytes > 0);
        let total_bytes: u64 = known().map(|it| it.disk_used_bytes).sum();
        let is_moving = cluster.keyspaces().any(|(_, it)| it.moves_left() > 0);
        let may_fill = |load: &NodeLoad| {
            let bytes = if is_moving { total_bytes } else { load.disk_used_bytes };
            bytes as f64 > FILL_RETURN_MAX * load.disk_capacity_bytes as f64
        };
        known().any(may_fill)
            || is_moving && total_bytes > 0 && loads.contains(&None)
            || cluster.keyspaces().any(|(_, it)| !it.limits().is_empty())
    }

    /// Returns the change that the disks need, if any. A node without a report receives no more
    /// replicas through it.
    ///
    /// # Cost
    /// Computes several placements if a disk is too full. Do not call this on a thread that serves
    /// requests.
    pub fn plan(
        &mut self,
        now_us: u64,
        cluster: &Cluster,
        reports: &BTreeMap<NodeId, NodeReport>,
    ) -> Option<SpacePlan> {
        let model = self.measure(now_us, cluster, reports);
        if cluster.keyspaces().any(|(_, it)| it.moves_left() > 0) {
            self.resting_since_us = None;
        } else if now_us >= *self.resting_since_us.get_or_insert(now_us) + REST_US {
            self.resting_since_us = Some(now_us);
            return model.relieve().or_else(|| model.lift());
        }
        model.relieve()
    }

    fn measure<'a>(
        &mut self,
        now_us: u64,
        cluster: &'a Cluster,
        reports: &BTreeMap<NodeId, NodeReport>,
    ) -> Model<'a> {
        let mut held_bytes = BTreeMap::<NodeId, f64>::new();
        let sizes = cluster.keyspaces().map(|(id, keyspace)| {
            let sizes = keyspace.tablets().map(|(tablet, state)| {
                let replicas = state.members().read.iter().filter_map(|node| {
                    let bytes = reports.get(node)?.tablets.get(&(id, tablet))?.disk_bytes as f64;
                    *held_bytes.entry(*node).or_default() += bytes;
                    Some(bytes)
                });
                let (count, sum) =
                    replicas.fold((0.0, 0.0), |it, bytes| (it.0 + 1.0, it.1 + bytes));
                sum / f64::max(count, 1.0)
            });
            (id, sizes.collect::<Vec<f64>>())
        });
        let mut sizes: BTreeMap<_, _> = sizes.into_map();
        // Raft logs, change streams and garbage move with the tablets, but are not in their sizes.
        let ratios = held_bytes.iter().filter(|(_, bytes)| **bytes > 0.0);
        let ratios = ratios.map(|(node, bytes)| reports[node].disk_used_bytes as f64 / bytes);
        let ratio = ratios.reduce(f64::min).unwrap_or(1.0).max(1.0);
        sizes.values_mut().flatten().for_each(|bytes| *bytes *= ratio);

        self.overheads.retain(|node, _| cluster.node(*node).is_some());
        let disks =
            reports.iter().filter(|(_, it)| it.disk_capacity_bytes > 0).map(|(node, it)| {
                let held_bytes = ratio * held_bytes.get(node).copied().unwrap_or(0.0);
                let samples = self.overheads.entry(*node).or_default();
                samples.retain(|(time_us, _)| now_us < time_us + OVERHEAD_WINDOW_US);
                samples.push_back((now_us, (it.disk_used_bytes as f64 - held_bytes).max(0.0)));
                let overhead_bytes = samples.iter().map(|it| it.1).fold(f64::INFINITY, f64::min);
                (*node, Disk { capacity_bytes: it.disk_capacity_bytes as f64, overhead_bytes })
            });
        Model { cluster, disks: disks.into_map(), sizes }
    }
}

struct Disk {
    capacity_bytes: f64,
    overhead_bytes: f64,
}

/// The replicas of one keyspace on one node.
#[derive(Clone, Copy, Default)]
struct Holding {
    count: u32,
    bytes: f64,
}

/// A state of the cluster, and what each node holds in its target placement.
#[derive(Clone)]
struct Projection {
    cluster: Cluster,
    holdings: BTreeMap<NodeId, BTreeMap<KeyspaceId, Holding>>,
}

impl Projection {
    fn bytes(&self, node: NodeId) -> f64 {
        self.holdings[&node].values().map(|it| it.bytes).sum()
    }
}

struct Model<'a> {
    cluster: &'a Cluster,
    disks: BTreeMap<NodeId, Disk>,
    /// The size of one replica of each tablet.
    sizes: BTreeMap<KeyspaceId, Vec<f64>>,
}

impl Model<'_> {
    fn project(&self, cluster: Cluster) -> Projection {
        let mut holdings: BTreeMap<_, BTreeMap<_, Holding>> =
            cluster.nodes().map(|node| (node.id, BTreeMap::new())).into_map();
        for (id, keyspace) in cluster.keyspaces() {
            // A change of the limits can start a split that was waiting.
            let (sizes, count) = (&self.sizes[&id], keyspace.goal().tablets().count() as usize);
            let part_count = count / sizes.len();
            for (tablet, nodes) in keyspace.goal().lists() {
                let bytes = sizes[tablet.0 as usize / part_count] / part_count as f64;
                for node in nodes {
                    let holding = holdings.entry(*node).or_default().entry(id).or_default();
                    *holding = Holding { count: holding.count + 1, bytes: holding.bytes + bytes };
                }
            }
        }
        Projection { cluster, holdings }
    }

    fn fill(&self, projection: &Projection, node: NodeId) -> Option<f64> {
        let disk = self.disks.get(&node)?;
        Some((projection.bytes(node) + disk.overhead_bytes) / disk.capacity_bytes)
    }

    /// Returns the bytes of replicas that bring `node` to `level`, or 0 if its disk is unknown.
    fn room(&self, node: NodeId, level: f64) -> f64 {
        self.disks.get(&node).map_or(0.0, |it| level * it.capacity_bytes - it.overhead_bytes)
    }

    fn relieve(&self) -> Option<SpacePlan> {
        let before = self.project(self.cluster.clone());
        let nodes = || self.cluster.nodes().map(|node| node.id);
        let known = || nodes().filter(|node| self.disks.contains_key(node));
        let total_bytes: f64 = known().map(|node| before.bytes(node)).sum();
        let has_room =
            |level: &f64| known().map(|it| self.room(it, *level)).sum::<f64>() >= total_bytes;
        LEVELS.into_iter().filter(has_room).find_map(|level| {
            let is_full = |node: &NodeId| {
                self.fill(&before, *node) > Some(FILL_HIGH.max(level + GAIN_MIN))
                    && before.bytes(*node) > 0.0
            };
            let full: BTreeSet<NodeId> = nodes().filter(is_full).collect();
            full.first()?;
            let budget = |node, level| match full.contains(&node) {
                true => self.room(node, level).max(0.0),
                false => self.room(node, level).max(before.bytes(node)),
            };
            let after = self.fit(before.clone(), |node| budget(node, level))?;
            let is_harmed = |node| {
                after.bytes(node) > budget(node, level + OVERSHOOT_MAX).max(before.bytes(node))
            };
            let relieved = full.iter().find(|node| after.bytes(**node) < before.bytes(**node));
            let node = *relieved.filter(|_| !nodes().any(is_harmed))?;
            self.describe(node, "gives up replicas", &before, &after)
        })
    }

    fn lift(&self) -> Option<SpacePlan> {
        let before = self.project(self.cluster.clone());
        let nodes = || self.cluster.nodes().map(|node| node.id);
        nodes().filter(|node| self.cluster.is_limited(*node)).find_map(|node| {
            let lifted = self.cluster.keyspaces().map(|(id, keyspace)| {
                let mut limits = keyspace.limits().clone();
                limits.retain(|it| it != node);
                (id, limits)
            });
            let mut after = self.project(self.apply(lifted)?);
            if self.fill(&after, node)? > FILL_RETURN_MAX {
                self.fill(&before, node).filter(|fill| *fill < FILL_LOW)?;
                let room = |it| if it == node { self.room(it, LEVELS[0]) } else { f64::INFINITY };
                after = self.fit(after, room).filter(|it| it.bytes(node) > before.bytes(node))?;
            }
            let is_harmed =
                |it| after.bytes(it) > self.room(it, FILL_RETURN_MAX).max(before.bytes(it));
            let plan = self.describe(node, "has room for more replicas", &before, &after);
            plan.filter(|_| !nodes().any(is_harmed))
        })
    }

    /// Lowers the limits until each node's replicas are within `budget`, as far as that is possible.
    fn fit(&self, mut current: Projection, budget: impl Fn(NodeId) -> f64) -> Option<Projection> {
        for _ in 0..PASS_COUNT_MAX {
            let mut limits: BTreeMap<_, _> =
                current.cluster.keyspaces().map(|(id, it)| (id, it.limits().clone())).into_map();
            let mut is_changed = false;
            for (node, holdings) in &current.holdings {
                for (id, count) in shed(holdings.clone(), current.bytes(*node) - budget(*node)) {
                    let tablets = current.cluster.keyspace(id).ok()?.goal().tablets();
                    limits.get_mut(&id)?.set(*node, count, tablets.count());
                    is_changed = true;
                }
            }
            if !is_changed {
                break;
            }
            current = self.project(self.apply(limits.into_iter())?);
        }
        Some(current)
    }

    fn command(&self, limits: impl Iterator<Item = (KeyspaceId, ReplicaLimits)>) -> FeatureCommand {
        let old = |id| self.cluster.keyspace(id).ok().map(Keyspace::limits);
        FeatureCommand::Limit(limits.filter(|(id, new)| old(*id) != Some(new)).collect())
    }

    fn apply(&self, limits: impl Iterator<Item = (KeyspaceId, ReplicaLimits)>) -> Option<Cluster> {
        let mut cluster = self.cluster.clone();
        cluster.apply_feature(&self.command(limits)).ok().map(|_| cluster)
    }

    fn describe(
        &self,
        node: NodeId,
        predicate: &str,
        before: &Projection,
        after: &Projection,
    ) -> Option<SpacePlan> {
        let (from, to) = (100.0 * self.fill(before, node)?, 100.0 * self.fill(after, node)?);
        let limits = after.cluster.keyspaces().map(|(id, it)| (id, it.limits().clone()));
        let state = match after.cluster.is_limited(node) {
            true => {
                format!("{predicate}: they will fill {to:.0}% of its disk instead of {from:.0}%")
            }
            false => "is no longer limited by its disk space".to_owned(),
        };
        Some(SpacePlan {
            command: self.command(limits),
            reason: format!("node {} {state}", node.0),
        })
    }
}

/// Returns the replica counts that free `excess_bytes`, for the keyspaces whose count changes. Each
/// replica is taken from the keyspace that is then the largest.
fn shed(
    mut holdings: BTreeMap<KeyspaceId, Holding>,
    mut excess_bytes: f64,
) -> BTreeMap<KeyspaceId, u32> {
    let mut counts = BTreeMap::new();
    while excess_bytes >= 1.0
        && let Some((id, largest)) =
            holdings.iter_mut().max_by(|one, other| one.1.bytes.total_cmp(&other.1.bytes))
        && largest.bytes >= 1.0
    {
        let replica_bytes = largest.bytes / f64::from(largest.count);
        *largest = Holding { count: largest.count - 1, bytes: largest.bytes - replica_bytes };
        excess_bytes -= replica_bytes;
        counts.insert(*id, largest.count);
    }
    counts
}

#[cfg(test)]
mod tests;
