//! Chooses limits on replicas, from the sizes of the disks and the tablets.

use super::SpacePlan;
use crate::base::ids::{KeyspaceId, NodeId};
use crate::base::into_map::IntoMap;
use crate::cluster::{Cluster, FeatureCommand, ReplicaLimits};
use std::collections::BTreeMap;

/// Replicas leave a disk above this fill.
const FILL_HIGH: f64 = 0.7;
/// They return to a disk below this fill, or if no limit is needed to stay at `FILL_RETURN_MAX`.
const FILL_LOW: f64 = 0.35;
pub(super) const FILL_RETURN_MAX: f64 = 0.6;
/// The fills to aim for, in the order of preference.
const LEVELS: [f64; 4] = [0.5, 0.6, 0.7, 0.8];
/// A node gives up replicas only if it is this far above the level.
pub(super) const GAIN_MIN: f64 = 0.1;
/// A node that receives replicas may end this far above the level, because tablets differ in size.
const OVERSHOOT_MAX: f64 = 0.05;
/// The limit of one node can raise others above the level, which then need limits too.
const PASS_COUNT_MAX: usize = 4;

#[derive(Clone)]
pub(super) struct Disk {
    pub(super) capacity_bytes: f64,
    /// The replicas that the node has now, and its other data.
    pub(super) held_bytes: f64,
    pub(super) overhead_bytes: f64,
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

#[derive(Clone)]
pub(super) struct Model<'a> {
    pub(super) cluster: &'a Cluster,
    pub(super) disks: BTreeMap<NodeId, Disk>,
    /// The size of one replica of each tablet.
    pub(super) sizes: BTreeMap<KeyspaceId, Vec<f64>>,
}

impl Model<'_> {
    /// Returns the model after every replica has grown by `factor`.
    pub(super) fn grown(&self, factor: f64) -> Self {
        let mut model = self.clone();
        let held = model.disks.values_mut().map(|it| &mut it.held_bytes);
        model.sizes.values_mut().flatten().chain(held).for_each(|bytes| *bytes *= factor);
        model
    }

    /// Relieves the full nodes. If none can be relieved and it `may_lift`, lifts the limits of one.
    pub(super) fn plan(&self, turn: usize, may_lift: bool) -> Option<SpacePlan> {
        let before = self.project(self.cluster.clone());
        self.relieve(turn, &before).or_else(|| may_lift.then(|| self.lift(&before))?)
    }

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

    /// Tries the full nodes together and, in case some cannot be relieved, the one at `turn` alone.
    fn relieve(&self, turn: usize, before: &Projection) -> Option<SpacePlan> {
        LEVELS.into_iter().find_map(|level| {
            let is_full = |node: &NodeId| {
                self.fill(before, *node) > Some(FILL_HIGH.max(level + GAIN_MIN))
                    && before.bytes(*node) > 0.0
            };
            let full: Vec<NodeId> = self.nodes().filter(is_full).collect();
            let alone = &full[turn.checked_rem(full.len())?..][..1];
            let plan = self.relieve_to(level, &full, before);
            plan.or_else(|| (full.len() > 1).then(|| self.relieve_to(level, alone, before))?)
        })
    }

    /// Returns the limits that bring the `full` nodes towards `level`, and harm no other node.
    fn relieve_to(&self, level: f64, full: &[NodeId], before: &Projection) -> Option<SpacePlan> {
        let budget = |node, level| {
            // A node may keep the replicas that a join would have taken from it.
            let disk = self.disks.get(&node).filter(|_| !self.cluster.is_limited(node));
            let kept_bytes = disk.map_or(0.0, |it| it.held_bytes).max(before.bytes(node));
            self.room(node, level).max(if full.contains(&node) { 0.0 } else { kept_bytes })
        };
        if self.nodes().map(|node| budget(node, level) - before.bytes(node)).sum::<f64>() < 0.0 {
            return None;
        }
        let attempt = |start| {
            let after = self.fit(start, |node| budget(node, level))?;
            let is_harmed = |node| {
                after.bytes(node) > budget(node, level + OVERSHOOT_MAX).max(before.bytes(node))
            };
            let relieved = full.iter().find(|node| after.bytes(**node) < before.bytes(**node));
            let node = *relieved.filter(|_| !self.nodes().any(is_harmed))?;
            self.describe(node, "gives up replicas", before, &after)
        };
        attempt(before.clone()).or_else(|| {
            // Nodes with a lower limit than this level requires may have to take more.
            self.nodes().find(|node| self.cluster.is_limited(*node) && !full.contains(node))?;
            attempt(self.keeping_limits(|node| full.contains(&node))?)
        })
    }

    fn nodes(&self) -> impl Iterator<Item = NodeId> {
        self.cluster.nodes().map(|node| node.id)
    }

    /// Projects the cluster with only the limits of some nodes.
    fn keeping_limits(&self, keeps: impl Fn(NodeId) -> bool) -> Option<Projection> {
        let kept = self.cluster.keyspaces().map(|(id, keyspace)| {
            let mut limits = keyspace.limits().clone();
            limits.retain(&keeps);
            (id, limits)
        });
        Some(self.project(self.apply(kept)?))
    }

    fn lift(&self, before: &Projection) -> Option<SpacePlan> {
        self.nodes().filter(|node| self.cluster.is_limited(*node)).find_map(|node| {
            let mut after = self.keeping_limits(|it| it != node)?;
            if self.fill(&after, node)? > FILL_RETURN_MAX {
                self.fill(before, node).filter(|fill| *fill < FILL_LOW)?;
                let room = |it| if it == node { self.room(it, LEVELS[0]) } else { f64::INFINITY };
                after = self.fit(after, room).filter(|it| it.bytes(node) > before.bytes(node))?;
            }
            let is_harmed =
                |it| after.bytes(it) > self.room(it, FILL_RETURN_MAX).max(before.bytes(it));
            let plan = self.describe(node, "has room for more replicas", before, &after);
            plan.filter(|_| !self.nodes().any(is_harmed))
        })
    }

    /// Lowers the limits until each node's replicas are within `budget`, as far as possible.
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
        // After `stop-rebalancing`, the target placement can exceed an unchanged limit.
        let has_effect = |(id, new): &(KeyspaceId, ReplicaLimits)| {
            self.cluster.keyspace(*id).is_ok_and(|it| it.limits() != new || it.exceeds_limits())
        };
        FeatureCommand::Limit(limits.filter(has_effect).collect())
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
                format!("{predicate}: they will fill {to:.0}% of its space instead of {from:.0}%")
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
