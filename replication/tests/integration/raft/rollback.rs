//! Followers that restart from an older copy of their store, which their leader does not notice.

use super::fixture::{Fixture, SECOND_US, oak, put_step, steps};
use crate::common::{TestCluster, key};
use crate::failures::rollback::{restore, snapshot};
use treering_replication::base::ids::NodeId;
use treering_replication::cluster::RAFT;
use treering_replication::node::builtin_engine;

/// Restores a follower to a log that ends with `stale_count` entries of a deposed leader, after the
/// next leader has replaced them with `new_count` writes. Returns whether the follower catches up.
fn restored_follower_converges(stale_count: usize, new_count: usize, is_idle: bool) -> bool {
    let mut it = Fixture::with(TestCluster::new(builtin_engine, 5), RAFT, 5, 1);
    let replicas = it.replicas();
    let (deposed, leader, follower) = (replicas[0], replicas[1], replicas[4]);
    it.put(deposed, &oak(), "leaf").unwrap();
    it.mini.partition(&[deposed, follower], &replicas[1..4]);
    for number in 0..stale_count {
        let uncommitted = put_step(&key("stale", &number.to_string()), "lost");
        it.mini.submit(deposed, it.keyspace, steps([uncommitted]));
    }
    let copy = snapshot(&it.mini, follower, it.keyspace);
    it.mini.stop(NodeId(deposed), false, 0);
    it.mini.advance_time(5 * SECOND_US);
    it.heal();
    for number in 0..new_count {
        it.put(leader, &key("new", &number.to_string()), "kept").unwrap();
    }
    it.mini.advance_time(SECOND_US);
    assert_eq!(it.records(follower), it.records(leader));

    restore(&mut it.mini, NodeId(follower), copy);
    if !is_idle {
        it.mini.advance_time(200_000);
        it.put(leader, &oak(), "bud").unwrap();
    }
    it.mini.advance_time(20 * SECOND_US);
    it.records(follower) == it.records(leader)
}

#[test]
fn restored_follower_catches_up_without_applying_entries_of_a_deposed_leader() {
    let mut failures = Vec::new();
    for (stale_count, new_count) in [(0, 3), (1, 3), (2, 1), (5, 1), (5, 0)] {
        for is_idle in [false, true] {
            if !restored_follower_converges(stale_count, new_count, is_idle) {
                failures.push((stale_count, new_count, is_idle));
            }
        }
    }
    assert_eq!(failures, []);
}
