//! Derives the recovered cluster state, and the losses that it implies, from the last known state.

use crate::state::MetaState;
use crate::state::generation::Generation;
use crate::state::raft_keyspaces;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use treering_dataplane::base::wire::peer::PlannedKeyspace;
use treering_replication::base::ids::{Epoch, KeyspaceId, NodeId};
use treering_replication::cluster::{Cluster, Command, Keyspace, Phase};
use treering_replication::placement::{NodeSpec, ReplicationFactor};

/// A recovery skips this many node IDs and keyspace IDs, because lost changes may have used them.
const SKIPPED_ID_COUNT: u32 = 100;
/// The weight that the survivors get if all of them are drained.
const FALLBACK_WEIGHT: u32 = 100;

/// The stored format of a [`Cluster`], which a recovery edits in ways that no command can.
#[derive(Deserialize, Serialize)]
struct StoredCluster {
    epoch: Epoch,
    nodes: BTreeMap<NodeId, NodeSpec>,
    keyspaces: BTreeMap<KeyspaceId, Keyspace>,
    adopted: BTreeMap<NodeId, Epoch>,
    last_node: u64,
    last_keyspace: u32,
}

fn transcode<T: serde::de::DeserializeOwned>(value: &impl Serialize) -> Result<T, String> {
    let decoded = postcard::to_allocvec(value).and_then(|bytes| postcard::from_bytes(&bytes));
    decoded.map_err(|error| format!("cannot convert the cluster state: {error}"))
}

/// Returns the nodes that stay. At least one of them has a weight.
fn remaining_nodes(cluster: &Cluster, dead: &BTreeSet<NodeId>) -> Vec<NodeSpec> {
    let mut nodes: Vec<NodeSpec> =
        cluster.nodes().filter(|node| !dead.contains(&node.id)).cloned().collect();
    if nodes.iter().all(|node| node.weight == 0) {
        nodes.iter_mut().for_each(|node| node.weight = FALLBACK_WEIGHT);
    }
    nodes
}

/// Lowers `factor` as far as `nodes` require.
fn feasible_factor(factor: &ReplicationFactor, nodes: &[NodeSpec]) -> ReplicationFactor {
    let data_nodes = || nodes.iter().filter(|node| node.weight > 0);
    if let ReplicationFactor::PerDatacenter(counts) = factor {
        let counts = counts.iter().map(|(name, count)| {
            let available = data_nodes().filter(|node| node.datacenter == *name).count();
            (name.clone(), available.min(usize::from(*count)) as u16)
        });
        let counts: BTreeMap<String, u16> = counts.filter(|(_, count)| *count > 0).collect();
        if !counts.is_empty() {
            return ReplicationFactor::PerDatacenter(counts);
        }
    }
    ReplicationFactor::Total(data_nodes().count().min(factor.replica_count() as usize) as u16)
}

/// Formats a replication factor as the command line accepts it.
fn format_factor(factor: &ReplicationFactor) -> String {
    match factor {
        ReplicationFactor::Total(count) => count.to_string(),
        ReplicationFactor::PerDatacenter(counts) => {
            let counts = counts.iter().map(|(name, count)| format!("{name}={count}"));
            counts.collect::<Vec<_>>().join(",")
        }
    }
}

/// Returns what the removal of `dead` does to each keyspace.
pub(crate) fn plan_keyspaces(cluster: &Cluster, dead: &BTreeSet<NodeId>) -> Vec<PlannedKeyspace> {
    let nodes = remaining_nodes(cluster, dead);
    let stays = |node: &&NodeId| cluster.node(**node).is_some() && !dead.contains(node);
    let plan = |keyspace: &Keyspace| {
        let settings = keyspace.settings();
        let mut planned = PlannedKeyspace {
            name: settings.name.clone(),
            tablet_count: settings.tablets.count(),
            old_factor: format_factor(&settings.factor),
            new_factor: format_factor(&feasible_factor(&settings.factor, &nodes)),
            uses_consensus: settings.uses_consensus(),
            ..PlannedKeyspace::default()
        };
        for (id, tablet) in keyspace.tablets() {
            let replicas = tablet.members().read;
            let mut count = replicas.iter().filter(stays).count();
            let mut loses_majority = 2 * count < replicas.len();
            if planned.uses_consensus {
                loses_majority = tablet.has_lost_majority(|node| stays(&&node));
                if tablet.phase() == Phase::Switched {
                    count += tablet.sources().iter().filter(stays).count();
                }
            }
            if count == 0 {
                planned.lost_all.push(id.0);
            } else if loses_majority {
                planned.lost_majority.push(id.0);
            }
        }
        planned
    };
    cluster.keyspaces().map(|(_, keyspace)| plan(keyspace)).collect()
}

/// Returns whether a raft keyspace rules out an ordinary removal of `dead`: a tablet would lose its
/// majority, or the factor would have to be lowered while a replica is down.
pub(crate) fn blocks_removal(cluster: &Cluster, dead: &BTreeSet<NodeId>) -> bool {
    let (nodes, is_dead) = (remaining_nodes(cluster, dead), |node| dead.contains(&node));
    raft_keyspaces::of(cluster).any(|keyspace| {
        let factor = &keyspace.settings().factor;
        feasible_factor(factor, &nodes) != *factor
            || keyspace.tablets().any(|it| raft_keyspaces::loses_majority(cluster, it.1, is_dead))
    })
}

/// Returns `state` without the `dead` nodes, with migrations that replace their replicas. It is the
/// first state of `generation`, if there is one.
///
/// Without a generation this applies a log entry, so every version must compute the same result.
pub(crate) fn recovered(
    mut state: MetaState,
    dead: &BTreeSet<NodeId>,
    generation: Option<Generation>,
) -> Result<MetaState, String> {
    let nodes = remaining_nodes(&state.cluster, dead);
    // All dead nodes leave at once. If commands removed them one by one, or lowered a factor first,
    // a tablet could move from its last live replica to a node that is about to be removed.
    let mut stored: StoredCluster = transcode(&state.cluster)?;
    stored.nodes = nodes.iter().map(|node| (node.id, node.clone())).collect();
    stored.adopted.retain(|node, _| !dead.contains(node));
    if let Some(generation) = generation {
        stored.epoch = Epoch(generation.base());
        stored.last_node += u64::from(SKIPPED_ID_COUNT);
        stored.last_keyspace += SKIPPED_ID_COUNT;
    }
    let old_cluster = std::mem::replace(&mut state.cluster, transcode(&stored)?);
    // `StoredCluster` has only the fields of 0.2.0.
    state.cluster.copy_features(&old_cluster);
    for (id, keyspace) in &stored.keyspaces {
        // This recomputes the placement even if the factor stays the same.
        let factor = feasible_factor(&keyspace.settings().factor, &nodes);
        let command = Command::SetFactor { keyspace: *id, factor };
        state.cluster.apply(&command).map_err(|error| error.to_string())?;
    }
    state.last_node = stored.last_node;
    state.addresses.retain(|node, _| stored.nodes.contains_key(node));
    state.tickets.retain(|_, node| stored.nodes.contains_key(node));
    Ok(state)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::raft_keyspaces::tests::state_with;
    use treering_replication::base::ids::TabletId;
    use treering_replication::cluster::RAFT;

    /// Returns how many tablets of "locks" lose a majority, and how many lose all replicas.
    fn losses(state: &MetaState, dead: &[u64]) -> (usize, usize) {
        let dead = dead.iter().copied().map(NodeId).collect();
        let planned = plan_keyspaces(&state.cluster, &dead).pop().unwrap();
        (planned.lost_majority.len(), planned.lost_all.len())
    }

    #[test]
    fn half_of_the_replicas_is_a_loss_only_for_raft() {
        assert_eq!(losses(&state_with("quorum", 4), &[3, 4]), (0, 0));
        assert_eq!(losses(&state_with(RAFT, 4), &[3, 4]), (2, 0));
        assert_eq!(losses(&state_with(RAFT, 4), &[4]), (0, 0));
    }

    #[test]
    fn old_and_new_voters_count_after_a_switch() {
        let mut state = state_with(RAFT, 3);
        let keyspace = state.cluster.find_keyspace("locks").unwrap();
        let factor = ReplicationFactor::Total(2);
        state.cluster.apply(&Command::SetFactor { keyspace, factor }).unwrap();
        // The group of tablet 0 reports that it exists, which lets it move.
        let (tablet, node, since) = (TabletId(0), NodeId(0), Epoch(0));
        state.cluster.apply(&Command::Copied { keyspace, tablet, node, since }).unwrap();
        let tablet = state.cluster.keyspace(keyspace).unwrap().tablet(tablet);
        assert_eq!(tablet.phase(), Phase::Switched);
        let new: Vec<u64> = tablet.members().read.iter().map(|node| node.0).collect();
        assert_eq!(losses(&state, &new[..1]), (1, 0));
        assert_eq!(losses(&state, &new), (2, 0), "the old replica still has the data");
    }

    #[test]
    fn factor_is_lowered_only_where_nodes_are_missing() {
        let nodes = [(1, 100, "east"), (2, 100, "east"), (3, 0, "west")]
            .map(|(id, weight, datacenter)| NodeSpec::new(NodeId(id), weight, datacenter, "a"));
        let lowered = |counts: &[(&str, u16)]| {
            let counts = counts.iter().map(|(name, count)| ((*name).to_owned(), *count));
            let factor = ReplicationFactor::PerDatacenter(counts.collect());
            format_factor(&feasible_factor(&factor, &nodes))
        };
        assert_eq!(lowered(&[("east", 1)]), "east=1");
        assert_eq!(lowered(&[("east", 3), ("west", 1)]), "east=2");
        assert_eq!(lowered(&[("west", 3)]), "2");
    }
}
