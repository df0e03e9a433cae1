//! Nodes that still run, but cannot send, cannot receive, or have asked to be avoided.

use super::helpers::{all_values, get, put, receipt};
use crate::common::{TestCluster, key};
use treering_replication::base::ids::NodeId;
use treering_replication::cluster::RAFT;
use treering_replication::node::builtin_engine;
use treering_replication::request::{Level, RequestError, Response};

const SECOND_US: u64 = 1_000_000;

#[test]
fn mute_or_deaf_node_refuses_at_once_and_without_effect() {
    for (engine, is_mute) in [("quorum", true), ("quorum", false), (RAFT, true), (RAFT, false)] {
        let mut mini = TestCluster::new(builtin_engine, 3);
        let keyspace = mini.create(engine, 3, 8);
        let keys: Vec<_> = (0..20).map(|number| key(&format!("tree {number}"), "")).collect();
        mini.advance_time(3 * SECOND_US);
        for key in &keys {
            receipt(mini.execute(1, keyspace, put(key, "old", Level::Quorum)));
        }
        let links = [2, 3].map(|peer| if is_mute { (1, peer) } else { (peer, 1) });
        mini.cut.extend(links.map(|(from, to)| (NodeId(from), NodeId(to))));
        mini.advance_time(3 * SECOND_US);
        for key in &keys {
            let write = mini.submit(1, keyspace, put(key, "refused", Level::Quorum));
            let error = RequestError::Unavailable { reachable: 1, members: 3 };
            assert_eq!(mini.take_response(write), Some(Response::Error(error)), "{engine}");
            assert_eq!(all_values(mini.execute(2, keyspace, get(key, Level::Quorum))), ["old"]);
        }
        mini.cut.clear();
        mini.advance_time(SECOND_US);
        for key in &keys {
            assert_eq!(all_values(mini.execute(1, keyspace, get(key, Level::Quorum))), ["old"]);
        }
    }
}

#[test]
fn first_heartbeat_after_a_one_way_cut_repairs_the_link_at_both_ends() {
    let (deaf, peer) = (NodeId(1), NodeId(2));
    let mut repair_count = 0;
    // The last messages include both probes and answers.
    for age in 1..=6 {
        let mut mini = TestCluster::new(builtin_engine, 2);
        mini.advance_time(3 * SECOND_US);
        mini.cut.insert((peer, deaf));
        mini.advance_time(3 * SECOND_US);
        let are_broken = |mini: &TestCluster| {
            [(deaf, peer), (peer, deaf)]
                .map(|(from, to)| mini.nodes[&from].0.peers().is_link_broken(to, mini.now_us))
        };
        assert_eq!(are_broken(&mini), [true, true]);
        let (_, _, message) = mini.held.remove(mini.held.len() - age);
        mini.deliver(peer, deaf, message);
        let [at_deaf, at_peer] = are_broken(&mini);
        assert_eq!(at_deaf, at_peer, "message {age} from the end");
        repair_count += usize::from(!at_deaf);
    }
    assert!(repair_count >= 2, "{repair_count}");
}

#[test]
fn backlog_of_a_partition_that_arrives_late_breaks_no_link() {
    let mut mini = TestCluster::new(builtin_engine, 3);
    let (keyspace, oak) = (mini.create("quorum", 3, 8), key("oak", ""));
    mini.advance_time(3 * SECOND_US);
    receipt(mini.execute(1, keyspace, put(&oak, "leaf", Level::All)));
    mini.partition(&[1, 2], &[3]);
    mini.advance_time(5 * SECOND_US);
    mini.cut.clear();
    mini.advance_time(SECOND_US);
    let mut backlog = std::mem::take(&mut mini.held);
    // The responses to the other direction would repair the links at once.
    backlog.retain(|(_, to, _)| *to == NodeId(3));
    assert!(backlog.len() > 50, "{}", backlog.len());
    backlog.into_iter().for_each(|(from, to, message)| mini.deliver(from, to, message));
    for node in 1..=3 {
        assert_eq!(all_values(mini.execute(node, keyspace, get(&oak, Level::All))), ["leaf"]);
    }
}

#[test]
fn quorum_requests_do_not_wait_for_a_node_that_was_impaired_when_it_stopped() {
    let mut mini = TestCluster::new(builtin_engine, 5);
    let keyspace = mini.create("quorum", 3, 16);
    mini.advance_time(3 * SECOND_US);
    mini.nodes.get_mut(&NodeId(1)).unwrap().0.set_impaired(true);
    mini.advance_time(200_000);
    mini.stop(NodeId(1), false, 0);
    let stopped_us = mini.now_us;
    for (number, node) in (0..100).zip((2..=5).cycle()) {
        let key = key(&format!("tree {number}"), "");
        receipt(mini.execute(node, keyspace, put(&key, "leaf", Level::Quorum)));
        assert_eq!(all_values(mini.execute(node, keyspace, get(&key, Level::Quorum))), ["leaf"]);
    }
    assert_eq!(mini.now_us, stopped_us);
}
