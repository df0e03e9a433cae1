//! The rules that start a rebuild, or that forbid it.

use super::Outages;
use crate::base::ids::{KeyspaceId, NodeId};
use crate::cluster::{Cluster, HealingCommand, Keyspace, Tablet};
use crate::membership::NodeLoad;
use crate::placement::NodeSpec;
use std::collections::{BTreeMap, BTreeSet};

/// A rebuild fills no disk beyond this share. Compaction needs the rest.
const DISK_SHARE_MAX: f64 = 0.8;

/// What to do about the nodes that are down or have returned.
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct Plan {
    /// The change to commit, if one is due.
    pub command: Option<HealingCommand>,
    /// The nodes that count as permanently dead, even if their replicas cannot be rebuilt yet.
    pub dead: BTreeSet<NodeId>,
    /// Why the replicas of a node that is down are not all rebuilt after the delay. The texts can
    /// contain the names of keyspaces and datacenters, unescaped.
    pub obstacles: BTreeMap<NodeId, String>,
}

impl Plan {
    /// Derives the plan. `cluster` must be the state that `outages` has last observed.
    ///
    /// # Cost
    /// Computes placements while a rebuild is due, as [`Cluster::apply`] does for a change of the
    /// nodes.
    pub fn new(cluster: &Cluster, outages: &Outages, loads: &BTreeMap<NodeId, NodeLoad>) -> Plan {
        let readmitted = cluster.excluded().into_iter().filter(|it| outages.has_returned(*it));
        let readmitted: Vec<NodeId> = readmitted.collect();
        let (mut plan, mut excluded) = (Plan::default(), Vec::new());
        // The state after the exclusions so far.
        let mut next = cluster.clone();
        for node in cluster.nodes() {
            let Some(down_for) = outages.down_for(node.id) else { continue };
            if let Some(obstacle) = doubt(cluster, outages, node) {
                plan.obstacles.insert(node.id, obstacle);
            } else if outages.delay.is_some_and(|delay| down_for >= delay) {
                plan.dead.insert(node.id);
                let (keyspaces, mut obstacle) = choose_keyspaces(&next, outages, node.id);
                match try_exclusions(&next, &keyspaces, node.id, loads) {
                    Ok(after) => {
                        next = after;
                        excluded.extend(keyspaces.into_iter().map(|id| (id, node.id)));
                    }
                    Err(cause) => obstacle = Some(cause),
                }
                plan.obstacles.extend(obstacle.map(|obstacle| (node.id, obstacle)));
            }
        }
        if !excluded.is_empty() || !readmitted.is_empty() {
            plan.command = Some(HealingCommand::Exclude { excluded, readmitted });
        }
        plan
    }
}

/// Returns all keyspaces but those of the `local` engine, whose data never moves.
fn movable(cluster: &Cluster) -> impl Iterator<Item = (KeyspaceId, &Keyspace)> {
    cluster.keyspaces().filter(|(_, keyspace)| keyspace.settings().engine != "local")
}

/// Returns why `node`, which is down, must not count as permanently dead.
fn doubt(cluster: &Cluster, outages: &Outages, node: &NodeSpec) -> Option<String> {
    if outages.delay.is_none() {
        return Some("--rebuild-after is never".to_owned());
    }
    if cluster.maintenance().contains(&node.id) {
        return Some("it is in maintenance".to_owned());
    }
    // An observer that has just started sees all old outages begin together.
    let is_rebuilt = |id| movable(cluster).all(|(_, keyspace)| keyspace.excluded().contains(&id));
    if is_rebuilt(node.id) {
        return None;
    }
    let others = || cluster.nodes().filter(|other| other.id != node.id);
    let mut neighbors = others().filter(|other| other.datacenter == node.datacenter);
    if neighbors.all(|other| outages.down_for(other.id).is_some()) {
        return Some(format!("all of datacenter \"{}\" is down", node.datacenter));
    }
    let is_expected = |id| is_rebuilt(id) || cluster.maintenance().contains(&id);
    let other =
        others().find(|it| !is_expected(it.id) && outages.are_simultaneous(node.id, it.id))?;
    Some(format!("node {} went down at the same time, which suggests a network split", other.id.0))
}

/// Returns the keyspaces that can exclude `node` now, and the first obstacle in the others.
fn choose_keyspaces(
    cluster: &Cluster,
    outages: &Outages,
    node: NodeId,
) -> (Vec<KeyspaceId>, Option<String>) {
    let (mut chosen, mut first_obstacle) = (Vec::new(), None);
    for (id, keyspace) in movable(cluster) {
        let obstacle = match keyspace.excluded().contains(&node) {
            true => stranded_tablets(cluster, keyspace, node),
            false => placement_obstacle(cluster, outages, keyspace, node).or_else(|| {
                chosen.push(id);
                None
            }),
        };
        first_obstacle = first_obstacle.or(obstacle);
    }
    (chosen, first_obstacle)
}

fn placement_obstacle(
    cluster: &Cluster,
    outages: &Outages,
    keyspace: &Keyspace,
    node: NodeId,
) -> Option<String> {
    let name = &keyspace.settings().name;
    let excluded: BTreeSet<_> = keyspace.excluded().iter().copied().chain([node]).collect();
    // A node that is down in maintenance cannot receive replicas either.
    let stopped =
        cluster.maintenance().iter().copied().filter(|it| outages.down_for(*it).is_some());
    let absent = &excluded | &stopped.collect();
    let has_room = absent == excluded || cluster.spread(keyspace, &absent).is_some();
    let Some(after) = cluster.spread(keyspace, &excluded).filter(|_| has_room) else {
        return Some(format!("too few nodes remain for the replication factor of \"{name}\""));
    };
    if cluster.spread(keyspace, keyspace.excluded()).is_some_and(|before| !after.is_within(&before))
    {
        return Some(format!("more replicas of \"{name}\" would share a rack or a datacenter"));
    }
    (keyspace.settings().factor.replica_count() < 3 && keyspace.is_held_by(node))
        .then(|| format!("\"{name}\" has fewer than 3 replicas, so the others are no majority"))
}

/// Describes the tablets of an excluded node that cannot move, if there are any.
fn stranded_tablets(cluster: &Cluster, keyspace: &Keyspace, node: NodeId) -> Option<String> {
    let is_stranded = |tablet: &Tablet| {
        tablet.sources().contains(&node)
            && keyspace.awaits_excluded(tablet, |it| cluster.datacenter(it))
    };
    let count = keyspace.tablets().filter(|(_, tablet)| is_stranded(tablet)).count();
    let name = &keyspace.settings().name;
    (count > 0).then(|| format!("{count} tablets of \"{name}\" have no live majority"))
}

/// Returns the state in which `keyspaces` exclude `node`, or why the disks cannot take that.
fn try_exclusions(
    cluster: &Cluster,
    keyspaces: &[KeyspaceId],
    node: NodeId,
    loads: &BTreeMap<NodeId, NodeLoad>,
) -> Result<Cluster, String> {
    let mut after = cluster.clone();
    if !keyspaces.is_empty() {
        let excluded = keyspaces.iter().map(|id| (*id, node)).collect();
        let command = HealingCommand::Exclude { excluded, readmitted: Vec::new() };
        after.apply_healing(&command).map_err(|error| error.to_string())?;
        if cluster.keyspaces().any(|(id, it)| keyspaces.contains(&id) && it.is_held_by(node)) {
            check_disks(&after, loads)?;
        }
    }
    Ok(after)
}

/// Checks the nodes that receive replicas in `cluster`. It assumes that a node's new replicas are
/// as large as the cluster's are on average.
fn check_disks(cluster: &Cluster, loads: &BTreeMap<NodeId, NodeLoad>) -> Result<(), String> {
    let (mut held, mut incoming) = (BTreeMap::<NodeId, f64>::new(), BTreeMap::<NodeId, f64>::new());
    for (_, keyspace) in cluster.keyspaces() {
        for (id, tablet) in keyspace.tablets() {
            let current = tablet.members().read;
            current.iter().for_each(|node| *held.entry(*node).or_default() += 1.0);
            let new = keyspace.goal().replicas(id).iter().filter(|node| !current.contains(node));
            new.for_each(|node| *incoming.entry(*node).or_default() += 1.0);
        }
    }
    let reports = || held.iter().filter_map(|(node, count)| Some((loads.get(node)?, count)));
    let total_bytes: f64 = reports().map(|(load, _)| load.disk_used_bytes as f64).sum();
    let replica_bytes = total_bytes / reports().map(|(_, count)| count).sum::<f64>().max(1.0);
    for (NodeId(id), count) in incoming {
        let load = loads.get(&NodeId(id)).filter(|load| load.disk_capacity_bytes > 0);
        let load = load.ok_or_else(|| format!("node {id} has not reported its free space"))?;
        let share =
            (load.disk_used_bytes as f64 + count * replica_bytes) / load.disk_capacity_bytes as f64;
        if share > DISK_SHARE_MAX {
            let [share, limit] = [share, DISK_SHARE_MAX].map(|share| 100.0 * share);
            return Err(format!(
                "the disk of node {id} would be {share:.0}% full, and the limit is {limit:.0}%"
            ));
        }
    }
    Ok(())
}
