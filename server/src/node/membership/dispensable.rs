//! Decides whether the cluster can do without the data of a corrupt node.
//!
//! Most of that data is still readable, so it is discarded only if every other replica of it is up
//! and intact. A node evaluates this again after it has stopped responding. Of two corrupt nodes
//! that share a tablet, at most one can therefore discard its data.

use crate::node::monitoring::health::RAFT_UNLOADABLE;
use treering_dataplane::base::wire::v1::{KeyspaceStatus, NodeStatus, StatusResponse};
use treering_replication::cluster::RAFT;
use treering_replication::quorum::metrics::TABLETS_REBUILDING;
use treering_status::availability::{sets_with_data, unfitness};
use treering_status::health::fold_gauge;

const CORRUPT: &str = "has corrupt data too";

/// Returns why the data of `node` is still needed, or `None` if the other nodes can replace it.
pub(crate) fn obstacle(status: &StatusResponse, node: u64) -> Option<String> {
    let voters = || status.nodes.iter().filter(|it| it.is_voter);
    if 2 * voters().filter(|it| it.id != node && !it.is_down).count() <= voters().count() {
        return Some("the other nodes have no metadata majority".to_owned());
    }
    first_cause(status.keyspaces.iter().filter_map(|it| keyspace_obstacle(status, it, node)))
}

/// Prefers corruption, because 2 corrupt replicas also make the node of the third degraded.
fn first_cause(obstacles: impl Iterator<Item = String>) -> Option<String> {
    obstacles.min_by_key(|obstacle| !obstacle.ends_with(CORRUPT))
}

fn keyspace_obstacle(
    status: &StatusResponse,
    keyspace: &KeyspaceStatus,
    node: u64,
) -> Option<String> {
    let (name, is_raft) = (&keyspace.name, keyspace.engine == RAFT);
    // A Raft group needs both sets until its move ends.
    let replica_sets = keyspace.tablets.iter().flat_map(|tablet| sets_with_data(tablet, is_raft));
    let own_sets = replica_sets.filter(|set| set.contains(&node));
    if keyspace.engine == "local" {
        return Some(format!("no other node has its entries of the local keyspace {name:?}"));
    }
    first_cause(own_sets.filter_map(|set| {
        if set.len() == 1 {
            return Some(format!("it has the only replica of tablets of keyspace {name:?}"));
        }
        if is_raft && set.len() == 2 {
            return Some(format!("tablets of keyspace {name:?} would lose their majority"));
        }
        first_cause(set.iter().filter(|id| **id != node).filter_map(|id| {
            let fault = fault(status.nodes.iter().find(|it| it.id == *id))?;
            Some(format!("node {id} shares tablets of keyspace {name:?} with it, and {fault}"))
        }))
    }))
}

fn fault(node: Option<&NodeStatus>) -> Option<&'static str> {
    let Some(node) = node else { return Some("has not been replaced yet") };
    let has = |name| fold_gauge(node, name, u64::max) > 0;
    if node.corrupt_ranges > Some(0) || has(TABLETS_REBUILDING) || has(RAFT_UNLOADABLE) {
        return Some(CORRUPT);
    }
    let is_old = node.corrupt_ranges.is_none();
    unfitness(node).or(is_old.then_some("cannot report corruption until all nodes are upgraded"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use treering_dataplane::base::wire::v1::{Gauge, TabletStatus};
    use treering_status::health::RAFT_COPYING;

    fn gauge(name: &str) -> Gauge {
        Gauge { keyspace: "trees".to_owned(), name: name.to_owned(), value: 1 }
    }

    /// Returns the obstacle for node 1 of 5, after `change`. Its tablet is also on nodes 2 and 3.
    fn obstacle_after(engine: &str, change: impl FnOnce(&mut StatusResponse)) -> String {
        let node =
            |id| NodeStatus { id, is_voter: true, corrupt_ranges: Some(0), ..<_>::default() };
        let tablets = vec![TabletStatus { members: vec![1, 2, 3], ..<_>::default() }];
        let (name, engine) = ("trees".to_owned(), engine.to_owned());
        let keyspaces = vec![KeyspaceStatus { name, engine, tablets, ..<_>::default() }];
        let nodes = (1..=5).map(node).collect();
        let mut status = StatusResponse { nodes, keyspaces, ..<_>::default() };
        change(&mut status);
        obstacle(&status, 1).unwrap_or_default()
    }

    fn placed(engine: &str, members: &[u64], moves_to: &[u64], is_switched: bool) -> String {
        let (members, moves_to) = (members.to_vec(), moves_to.to_vec());
        let tablet = TabletStatus { members, moves_to, is_switched };
        obstacle_after(engine, |status| status.keyspaces[0].tablets = vec![tablet])
    }

    #[test]
    fn every_other_replica_must_be_up_and_intact() {
        let faults: [fn(&mut NodeStatus); 8] = [
            |node| node.is_down = true,
            |node| node.is_starting = true,
            |node| node.corrupt_ranges = Some(1),
            |node| node.corrupt_ranges = None,
            |node| node.trouble = "slow disk".to_owned(),
            |node| node.gauges.push(gauge(TABLETS_REBUILDING)),
            |node| node.gauges.push(gauge(RAFT_COPYING)),
            |node| node.gauges.push(gauge(RAFT_UNLOADABLE)),
        ];
        for fault in faults {
            let at = |index: usize| obstacle_after("quorum", |it| fault(&mut it.nodes[index]));
            assert!(at(2).starts_with("node 3 shares tablets"), "{}", at(2));
            assert_eq!([at(0), at(3)], ["", ""]);
        }
    }

    #[test]
    fn corrupt_replica_is_named_before_a_degraded_one() {
        let obstacle = obstacle_after(RAFT, |status| {
            status.nodes[1].trouble = "raft replicas without a leader: 1".to_owned();
            status.nodes[2].corrupt_ranges = Some(1);
            let earlier = TabletStatus { members: vec![1, 2, 4], ..<_>::default() };
            status.keyspaces[0].tablets.insert(0, earlier);
        });
        assert!(obstacle.starts_with("node 3 ") && obstacle.ends_with(CORRUPT), "{obstacle}");
    }

    #[test]
    fn last_copies_and_majorities_are_kept() {
        assert!(placed("local", &[2], &[], false).contains("local keyspace"));
        assert!(placed("quorum", &[1], &[], false).contains("only replica"));
        assert_eq!(placed("quorum", &[1, 2], &[], false), "");
        assert!(placed(RAFT, &[1, 2], &[], false).contains("lose their majority"));
        let without_majority = |status: &mut StatusResponse| {
            status.nodes[3..].iter_mut().for_each(|node| node.is_down = true);
        };
        assert!(obstacle_after("quorum", without_majority).contains("metadata majority"));
    }

    #[test]
    fn replacement_of_another_node_must_finish_first() {
        assert!(placed("quorum", &[1, 2, 9], &[1, 2, 3], false).contains("not been replaced"));
        assert_eq!(placed("quorum", &[1, 2, 9], &[1, 2, 3], true), "");
        assert!(placed(RAFT, &[1, 2, 9], &[1, 2, 3], true).contains("not been replaced"));
        // A replica that is still copying has nothing that the others lack.
        assert_eq!(placed(RAFT, &[2, 3, 9], &[1, 2, 3], false), "");
    }
}
