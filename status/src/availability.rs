//! Derives from the status of a cluster which tablets lack replicas, or would if a node stopped.

use crate::health::{RAFT_COPYING, fold_gauge};
use std::collections::BTreeSet;
use treering_client::proto::{KeyspaceStatus, NodeStatus, StatusResponse, TabletStatus};

/// Counts the tablets that lack replicas, given the nodes that are live.
pub struct Availability {
    live: BTreeSet<u64>,
}

impl Availability {
    /// Counts all nodes of `status` as live that are not down. A removed node is not in the status.
    pub fn of(status: &StatusResponse) -> Availability {
        Availability {
            live: status.nodes.iter().filter(|it| !it.is_down).map(|it| it.id).collect(),
        }
    }

    /// Counts the tablets of `keyspace` that have a replica that is not live.
    pub fn under_replicated(&self, keyspace: &KeyspaceStatus) -> usize {
        self.count(keyspace, false, |live_count, count| live_count < count)
    }

    /// Counts the tablets of `keyspace` that have no majority of live replicas.
    pub fn unavailable(&self, keyspace: &KeyspaceStatus) -> usize {
        // A Raft group needs a majority of its old replicas until its move ends.
        self.count(keyspace, keyspace.engine == "raft", |live_count, count| 2 * live_count <= count)
    }

    /// Counts the tablets of `keyspace` that have no live replica.
    pub fn unreadable(&self, keyspace: &KeyspaceStatus) -> usize {
        self.count(keyspace, false, |live_count, _| live_count == 0)
    }

    /// Counts the tablets for whose numbers of live replicas and of all replicas `counts` holds.
    fn count(
        &self,
        keyspace: &KeyspaceStatus,
        with_old: bool,
        counts: fn(usize, usize) -> bool,
    ) -> usize {
        let holds =
            |set: &[u64]| counts(set.iter().filter(|id| self.live.contains(id)).count(), set.len());
        let is_counted = |tablet: &&TabletStatus| sets_with_data(tablet, with_old).any(holds);
        replicated_tablets(keyspace).iter().filter(is_counted).count()
    }
}

/// Returns the replicated keyspaces that have a replica on the node `id`.
pub(crate) fn keyspaces_on(
    status: &StatusResponse,
    id: u64,
) -> impl Iterator<Item = &KeyspaceStatus> + Clone {
    let has_replica =
        move |it: &&KeyspaceStatus| it.tablets.iter().any(|it| it.members.contains(&id));
    status.keyspaces.iter().filter(|it| it.engine != "local").filter(has_replica)
}

/// Returns the replica sets that have the data of `tablet`. Replicas that are still copying are in
/// none, and the old replicas of a switched tablet count only `with_old`.
pub fn sets_with_data(tablet: &TabletStatus, with_old: bool) -> impl Iterator<Item = &[u64]> {
    let old = (with_old || !tablet.is_switched).then_some(&tablet.members[..]);
    old.into_iter().chain(tablet.is_switched.then_some(&tablet.moves_to[..]))
}

/// Every node serves its own entries of a local keyspace, so its tablets need no majority.
fn replicated_tablets(keyspace: &KeyspaceStatus) -> &[TabletStatus] {
    if keyspace.engine == "local" { &[] } else { &keyspace.tablets }
}

/// Returns why the other nodes cannot rely on `node` for a majority, if they cannot.
pub fn unfitness(node: &NodeStatus) -> Option<&'static str> {
    let reasons = [
        (node.is_down, "is down"),
        (node.is_starting, "is starting"),
        (!node.trouble.is_empty(), "is degraded"),
        (fold_gauge(node, RAFT_COPYING, u64::max) > 0, "receives raft snapshots"),
    ];
    reasons.into_iter().find(|(holds, _)| *holds).map(|(_, reason)| reason)
}

/// Returns true if neither node reports that it lacks a direct link to the other.
fn is_linked(one: &NodeStatus, other: &NodeStatus) -> bool {
    let lacks = |from: &NodeStatus, id| from.relayed.contains(id) || from.unreachable.contains(id);
    !lacks(one, &other.id) && !lacks(other, &one.id)
}

/// Returns the `fit` nodes that `node` would reach neither directly nor through one of them.
fn cut_off_from(node: &NodeStatus, fit: &[&NodeStatus]) -> BTreeSet<u64> {
    let has_path = |peer: &NodeStatus| {
        is_linked(node, peer) || fit.iter().any(|it| is_linked(node, it) && is_linked(it, peer))
    };
    fit.iter().filter(|peer| !has_path(peer)).map(|peer| peer.id).collect()
}

/// Returns what would lack a majority if the node `id` stopped, followed by the nodes that cannot
/// count towards one. The result is empty if stopping the node is safe.
pub fn stop_obstacles(status: &StatusResponse, id: u64) -> Vec<String> {
    let node = |id: u64| status.nodes.iter().find(|it| it.id == id);
    // A node that seems down may be serving on the other side of a partition.
    let Some(stopped) = node(id) else { return Vec::new() };
    let fit = status.nodes.iter().filter(|it| it.id != id && unfitness(it).is_none());
    let fit = Vec::from_iter(fit);
    // Any node may coordinate a request, and the stopped one may be its only relay.
    let views = fit.iter().map(|it| (it.id, cut_off_from(it, &fit)));
    let views = Vec::from_iter(views.filter(|(_, cut_off)| !cut_off.is_empty()));
    let fit: BTreeSet<u64> = fit.iter().map(|it| it.id).collect();
    let needs_it = |set: &[u64]| {
        let lacks_majority = |cut_off: &BTreeSet<u64>| {
            let reached = set.iter().filter(|it| fit.contains(it) && !cut_off.contains(it));
            set.iter().any(|it| *it == id || cut_off.contains(it))
                && 2 * reached.count() <= set.len()
        };
        lacks_majority(&BTreeSet::new()) || views.iter().any(|(_, it)| lacks_majority(it))
    };
    let needs_it_locally = |set: &[u64]| {
        let is_local = |id: &u64| node(*id).is_some_and(|it| it.datacenter == stopped.datacenter);
        let local: Vec<u64> = set.iter().copied().filter(is_local).collect();
        // With fewer replicas, a datacenter never tolerates a stop.
        local.len() >= 3 && needs_it(&local)
    };
    let mut obstacles = Vec::new();
    for keyspace in &status.keyspaces {
        // During a move, a write needs a majority of the old and of the new replicas.
        let loses_majority = |tablet: &&TabletStatus| {
            [&tablet.members, &tablet.moves_to]
                .into_iter()
                .any(|set| needs_it(set) || keyspace.engine != "raft" && needs_it_locally(set))
        };
        let count = replicated_tablets(keyspace).iter().filter(loses_majority).count();
        if count > 0 {
            let (name, total) = (&keyspace.name, keyspace.tablets.len());
            obstacles
                .push(format!("{count} of {total} tablets of \"{name}\" would lack a majority"));
        }
    }
    if needs_it(&Vec::from_iter(status.nodes.iter().filter(|it| it.is_voter).map(|it| it.id))) {
        obstacles.push("the metadata voters would lack a majority".to_owned());
    }
    if !obstacles.is_empty() {
        let others = status.nodes.iter().filter(|it| it.id != id);
        obstacles
            .extend(others.filter_map(|it| Some(format!("node {} {}", it.id, unfitness(it)?))));
        for (one, cut_off) in &views {
            let describe = |other| format!("node {one} would not reach node {other}");
            obstacles.extend(cut_off.range(one..).map(describe));
        }
    }
    obstacles
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns 5 voters, and one tablet on the nodes 1 to 3.
    fn cluster(change: impl Fn(&mut StatusResponse)) -> StatusResponse {
        let node = |id| NodeStatus { id, is_voter: true, ..NodeStatus::default() };
        let tablets = vec![TabletStatus { members: vec![1, 2, 3], ..TabletStatus::default() }];
        let keyspaces = vec![KeyspaceStatus { tablets, ..KeyspaceStatus::default() }];
        let nodes = (1..=5).map(node).collect();
        let mut status = StatusResponse { nodes, keyspaces, ..StatusResponse::default() };
        change(&mut status);
        status
    }

    #[test]
    fn node_can_stop_unless_a_majority_needs_it() {
        let blocked = |status: StatusResponse| {
            Vec::from_iter((1..=5).filter(|id| !stop_obstacles(&status, *id).is_empty()))
        };
        assert_eq!(blocked(cluster(|_| {})), [0; 0]);
        assert_eq!(blocked(cluster(|it| it.nodes[0].is_down = true)), [2, 3]);
        assert_eq!(blocked(cluster(|it| it.nodes[0].is_starting = true)), [2, 3]);
        assert_eq!(blocked(cluster(|it| it.nodes[0].trouble = "full".to_owned())), [2, 3]);
        assert_eq!(blocked(cluster(|it| drop(it.nodes.remove(0)))), [2, 3]);
        let voters_down = cluster(|it| it.nodes[3..].iter_mut().for_each(|it| it.is_down = true));
        assert_eq!(blocked(voters_down), [1, 2, 3]);
        let cut_off = cluster(|it| it.nodes[1..].iter_mut().for_each(|it| it.is_down = true));
        assert_eq!(blocked(cut_off), [1, 2, 3, 4, 5]);
        let moving = cluster(|it| {
            it.keyspaces[0].tablets[0].moves_to = vec![1, 4, 5];
            it.nodes[4].is_down = true;
        });
        assert_eq!(blocked(moving), [1, 4]);
    }

    #[test]
    fn only_relay_of_a_broken_link_cannot_stop() {
        let mut status = cluster(|it| it.nodes[0].relayed = vec![2]);
        assert_eq!(stop_obstacles(&status, 3), [""; 0]);
        status.nodes.truncate(3);
        let obstacles = stop_obstacles(&status, 3);
        assert_eq!(
            obstacles[1..],
            ["the metadata voters would lack a majority", "node 1 would not reach node 2"]
        );
        assert!([1, 2].iter().all(|id| stop_obstacles(&status, *id).is_empty()));
        // Node 4 is the only relay, and has no replica.
        let status = cluster(|it| {
            it.nodes.truncate(4);
            it.nodes[0].relayed = vec![2, 3];
        });
        assert!(stop_obstacles(&status, 4)[0].starts_with("1 of 1 tablets"));
    }

    #[test]
    fn switched_raft_tablet_needs_its_old_majority() {
        let counts = ["quorum", "raft"].map(|engine| {
            let status = cluster(|it| {
                it.nodes[..2].iter_mut().for_each(|it| it.is_down = true);
                it.keyspaces[0].engine = engine.to_owned();
                let tablet = &mut it.keyspaces[0].tablets[0];
                (tablet.moves_to, tablet.is_switched) = (vec![3, 4, 5], true);
            });
            Availability::of(&status).unavailable(&status.keyspaces[0])
        });
        assert_eq!(counts, [0, 1]);
    }

    #[test]
    fn replica_on_a_removed_node_is_not_live() {
        let status = cluster(|it| {
            it.nodes[1].is_down = true;
            it.nodes.remove(0);
        });
        let (availability, keyspace) = (Availability::of(&status), &status.keyspaces[0]);
        assert_eq!(
            [availability.under_replicated(keyspace), availability.unavailable(keyspace)],
            [1, 1]
        );
    }
}
