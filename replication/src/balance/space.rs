//! Keeps replicas off disks that they would fill.
//!
//! The policy projects the *fill* of each disk: the share of it that the node's replicas will use
//! once the target placement is reached. It thus acts before a small node has copied its tablets.
//! If a fill is too high, it looks for the lowest level to which limits can bring that node without
//! raising another one above the level. Limits are lifted only well below the fill at which they
//! are set, so the moves end while the data is constant.

mod model;

use super::NodeReport;
use crate::base::ids::NodeId;
use crate::base::into_map::IntoMap;
use crate::cluster::{Cluster, FeatureCommand};
use crate::membership::NodeLoad;
use model::{Disk, FILL_RETURN_MAX, GAIN_MIN, Model};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// Data that belongs to no replica counts once it has lasted this long. Until then, it may be a
/// tablet that has moved away. The data that a node has when it gains a replica counts at once.
const OVERHEAD_WINDOW_US: u64 = 150_000_000;
/// Limits are lifted only after this long without moves, and are examined at this interval.
const REST_US: u64 = 30_000_000;
/// The data keeps growing for about this long before a move has freed any space.
const HORIZON_US: u64 = 10_000_000;
/// Its rate is measured over periods from this long, which spans 2 reports, to the horizon.
const RATE_SPAN_US_MIN: u64 = 2_000_000;
/// Gossip does not carry the reserve of the storage engine. To decide whether to fetch reports, it
/// is taken to be this large, or half of a smaller disk.
const RESERVE_BYTES_ESTIMATE: u64 = 512 << 20;
/// The intervals of planning, normally and while data moves or grows fast.
const INTERVAL: Duration = Duration::from_secs(10);
const URGENT_INTERVAL: Duration = Duration::from_secs(1);

/// A change of the limits, with its reason.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct SpacePlan {
    /// The change to commit.
    pub command: FeatureCommand,
    /// A line for the log.
    pub reason: String,
}

/// One report of a node.
#[derive(Debug)]
struct Sample {
    time_us: u64,
    replica_count: usize,
    /// The size of the replicas, and of all data.
    held_bytes: f64,
    used_bytes: f64,
}

/// Sets and lifts the limits on the replicas of nodes. Times are monotonic microseconds.
#[derive(Debug, Default)]
pub struct SpacePolicy {
    /// The recent reports of each node, which show its data that belongs to no replica.
    samples: BTreeMap<NodeId, Vec<Sample>>,
    /// The recently gossiped sizes of the nodes' data, oldest first.
    usage: VecDeque<(u64, BTreeMap<NodeId, u64>)>,
    /// The share by which the cluster's data grows within [`HORIZON_US`], at its highest recent
    /// rate.
    growth: f64,
    resting_since_us: Option<u64>,
    plan_count: usize,
}

impl SpacePolicy {
    /// Records the gossiped `loads` of the live nodes, which are `None` until a node has reported.
    /// Returns how often [`SpacePolicy::plan`] is worthwhile, or `None` if no disk is at risk.
    pub fn observe(
        &mut self,
        now_us: u64,
        cluster: &Cluster,
        loads: &BTreeMap<NodeId, Option<NodeLoad>>,
    ) -> Option<Duration> {
        let known = || loads.iter().filter_map(|(node, load)| Some((*node, (*load)?)));
        self.usage.retain(|(time_us, _)| now_us <= time_us + HORIZON_US);
        self.usage.push_back((now_us, known().map(|it| (it.0, it.1.disk_used_bytes)).into_map()));
        let total_bytes: u64 = known().map(|(_, it)| it.disk_used_bytes).sum();
        let is_moving = has_moves_left(cluster);
        self.growth = self.measure_growth();
        let may_fill = |(_, load): (NodeId, NodeLoad)| {
            let bytes = if is_moving { total_bytes } else { load.disk_used_bytes };
            let reserve_bytes = RESERVE_BYTES_ESTIMATE.min(load.disk_capacity_bytes / 2);
            let capacity_bytes = (load.disk_capacity_bytes - reserve_bytes) as f64;
            (1.0 + self.growth) * bytes as f64 > FILL_RETURN_MAX * capacity_bytes
        };
        let is_needed = known().filter(|it| it.1.disk_capacity_bytes > 0).any(may_fill)
            || cluster.keyspaces().any(|(_, it)| !it.limits().is_empty());
        let is_urgent = is_moving || self.is_growing_fast();
        is_needed.then_some(if is_urgent { URGENT_INTERVAL } else { INTERVAL })
    }

    /// Returns true if the data grows so fast that a late plan could let a disk fill.
    pub fn is_growing_fast(&self) -> bool {
        self.growth > GAIN_MIN
    }

    fn measure_growth(&self) -> f64 {
        let Some((now_us, newest)) = self.usage.back() else { return 0.0 };
        let earlier = self.usage.iter().filter(|it| it.0 + RATE_SPAN_US_MIN <= *now_us);
        let rates = earlier.map(|(time_us, usage)| {
            let pairs = usage.iter().filter_map(|(node, old)| Some((*old, *newest.get(node)?)));
            pairs.map(|(old, new)| new as f64 - old as f64).sum::<f64>() / (now_us - time_us) as f64
        });
        let total_bytes = newest.values().sum::<u64>().max(1);
        rates.fold(0.0, f64::max) * HORIZON_US as f64 / total_bytes as f64
    }

    /// Returns the change that the disks need, if any. A node without a report receives no more
    /// replicas through it. The capacities should exclude the reserve of the storage engine.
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
        self.plan_count += 1;
        let mut may_lift = false;
        if has_moves_left(cluster) {
            self.resting_since_us = None;
        } else if now_us >= *self.resting_since_us.get_or_insert(now_us) + REST_US {
            (self.resting_since_us, may_lift) = (Some(now_us), true);
        }
        let growth = 1.0 + self.growth;
        // If the cluster has no room for all of the growth, a part of it is still worth a move.
        let mut lesser = [growth.sqrt(), 1.0].into_iter().filter(|_| self.is_growing_fast());
        let plan = model.grown(growth).plan(self.plan_count, may_lift);
        plan.or_else(|| lesser.find_map(|it| model.grown(it).plan(self.plan_count, false)))
    }

    fn measure<'a>(
        &mut self,
        now_us: u64,
        cluster: &'a Cluster,
        reports: &BTreeMap<NodeId, NodeReport>,
    ) -> Model<'a> {
        let sizes = cluster.keyspaces().map(|(id, keyspace)| {
            let sizes = keyspace.tablets().map(|(tablet, state)| {
                let size = |node| Some(reports.get(node)?.tablets.get(&(id, tablet))?.disk_bytes);
                let replicas = state.members().read.iter().filter_map(size);
                let (count, sum) = replicas.fold((0, 0), |it, bytes| (it.0 + 1, it.1 + bytes));
                sum as f64 / f64::from(count.max(1))
            });
            (id, sizes.collect::<Vec<f64>>())
        });
        let mut sizes: BTreeMap<_, _> = sizes.into_map();
        // This includes the replicas that are being copied.
        let held =
            |it: &NodeReport| it.tablets.values().map(|it| it.disk_bytes as f64).sum::<f64>();
        // Raft logs, change streams and garbage move with the tablets, but are not in their sizes.
        let ratios = reports.values().filter(|it| held(it) > 0.0);
        let ratios = ratios.map(|it| it.disk_used_bytes as f64 / held(it));
        let ratio = ratios.reduce(f64::min).unwrap_or(1.0).max(1.0);
        sizes.values_mut().flatten().for_each(|bytes| *bytes *= ratio);

        self.samples.retain(|node, _| cluster.node(*node).is_some());
        let disks =
            reports.iter().filter(|(_, it)| it.disk_capacity_bytes > 0).map(|(node, it)| {
                let (samples, replica_count) =
                    (self.samples.entry(*node).or_default(), it.tablets.len());
                samples.retain(|old| {
                    now_us < old.time_us + OVERHEAD_WINDOW_US && old.replica_count >= replica_count
                });
                let (held_bytes, used_bytes) = (held(it), it.disk_used_bytes as f64);
                samples.push(Sample { time_us: now_us, replica_count, held_bytes, used_bytes });
                // Old samples use the current ratio, so a lower ratio raises the overhead at once.
                let overheads = samples.iter().map(|it| it.used_bytes - ratio * it.held_bytes);
                let overhead_bytes = overheads.fold(f64::INFINITY, f64::min).max(0.0);
                let (held_bytes, capacity_bytes) =
                    (ratio * held_bytes, it.disk_capacity_bytes as f64);
                (*node, Disk { capacity_bytes, held_bytes, overhead_bytes })
            });
        Model { cluster, disks: disks.into_map(), sizes }
    }
}

fn has_moves_left(cluster: &Cluster) -> bool {
    cluster.keyspaces().any(|(_, it)| it.moves_left() > 0)
}

#[cfg(test)]
mod tests;
