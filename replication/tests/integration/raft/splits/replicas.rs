//! Replicas that crash during a split, miss it, or are repaired or recovered after it.

use super::setup::{
    assert_all, assert_converges, drain, keyspace, put_all, restart_with, split, spread,
};
use crate::common::set_weight;
use crate::raft::corruption::assert_deleted;
use crate::raft::distributed::replicas_of;
use crate::raft::fixture::{Fixture, SECOND_US, put_step, steps};
use treering_replication::base::ids::NodeId;
use treering_replication::cluster::Command;
use treering_replication::storage::{ColumnFamily, Key, Span};

/// Reports a record as corrupt, and waits for the snapshot of its tablet.
fn repair(it: &mut Fixture, node: u64, key: &Key) {
    it.report_corruption(node, ColumnFamily::Records(it.keyspace), Span::prefix(key.stored()));
    it.wait_until(|it| it.gauge("raft snapshots") == 1);
}

#[test]
#[ignore = "ci"]
fn power_loss_after_any_message_of_a_split_loses_nothing() {
    for victims in [0..1, 1..2, 0..3] {
        for count in 0.. {
            let (mut it, keys) = (Fixture::extended(3, 3, 1), spread::<2>());
            let victims = it.replicas()[victims.clone()].to_vec();
            put_all(&mut it, 1, &keys, "leaf");
            it.hold_messages();
            it.mini.split(it.keyspace, 2);
            (0..count).for_each(|_| it.deliver_next());
            let is_complete = !keyspace(&it).is_splitting();
            victims.iter().for_each(|node| it.mini.stop(NodeId(*node), true, count + node));
            it.mini.cut.clear();
            victims.iter().for_each(|node| it.mini.start(NodeId(*node)));
            it.mini.broadcast_state();
            assert_converges(&mut it, 2);
            assert_all(&mut it, 1, &keys, "leaf");
            assert_eq!(it.gauge("raft snapshots"), 0, "after {count} messages");
            if is_complete {
                break;
            }
        }
    }
}

#[test]
fn node_that_misses_3_splits_needs_snapshots_only_once_the_logs_are_gone() {
    for (down_s, snapshot_count) in [(5, 0), (700, 8)] {
        let (mut it, keys) = (Fixture::extended(3, 3, 1), spread::<8>());
        put_all(&mut it, 1, &keys, "old");
        it.mini.stop(NodeId(3), true, 0);
        for count in [2, 4, 8] {
            put_all(&mut it, 1, &keys, &count.to_string());
            split(&mut it, count);
        }
        it.mini.advance_time(down_s * SECOND_US);
        it.mini.start(NodeId(3));
        assert_converges(&mut it, 8);
        assert_eq!(it.gauge("raft snapshots"), snapshot_count);
    }
}

#[test]
fn node_catches_up_after_the_other_replicas_of_its_parent_have_left() {
    let (mut it, keys) = (Fixture::extended(5, 3, 1), spread::<4>());
    let [one, other, absent] = it.replicas()[..] else { unreachable!() };
    put_all(&mut it, one, &keys, "old");
    it.mini.stop(NodeId(absent), true, 0);
    put_all(&mut it, one, &keys, "new");
    split(&mut it, 4);
    // A tablet that has left the absent node returns only once that runs again.
    for node in [one, other] {
        set_weight(&mut it.mini, node, 0);
    }
    it.mini.advance_time(60 * SECOND_US);
    it.mini.start(NodeId(absent));
    drain(&mut it, &[one, other]);
    it.wait_until(|it| it.gauge("raft unsplit") + it.gauge("raft copying") == 0);
    let remaining = it.others(&[one, other, absent]);
    assert_eq!(it.records(absent), it.records(remaining[0]));
    assert_all(&mut it, absent, &keys, "new");
}

#[test]
fn child_snapshot_keeps_its_sibling() {
    for damaged in spread::<2>() {
        let mut it = Fixture::extended(3, 3, 1);
        put_all(&mut it, 1, &spread::<2>(), "leaf");
        split(&mut it, 2);
        it.settle();
        let follower = replicas_of(&it, &damaged)[2].0;
        repair(&mut it, follower, &damaged);
        it.restart(follower);
        assert_converges(&mut it, 2);
        assert_eq!(it.gauge("raft snapshots"), 0, "the sibling has kept its log");
    }
}

#[test]
fn node_that_restarts_with_an_old_count_keeps_its_children() {
    let (mut it, keys) = (Fixture::extended(3, 3, 2), spread::<8>());
    let system = it.stored(3, ColumnFamily::System);
    split(&mut it, 8);
    put_all(&mut it, 1, &keys, "leaf");
    it.settle();
    restart_with(&mut it, 3, system);
    it.heal();
    assert_converges(&mut it, 8);
    assert_eq!(it.gauge("raft snapshots"), 0);
}

#[test]
fn corrupt_block_across_all_generations_is_deleted() {
    for family in [ColumnFamily::Records, ColumnFamily::EngineState] {
        let mut it = Fixture::extended(3, 3, 1);
        put_all(&mut it, 1, &spread::<4>(), "leaf");
        split(&mut it, 4);
        it.settle();
        let family = family(it.keyspace);
        assert_deleted(&mut it, 1, family);
        assert_eq!(it.gauge("raft snapshots"), 4);
        it.restart(1);
        assert_converges(&mut it, 4);
    }
}

#[test]
fn survivor_that_missed_the_split_recovers_both_halves() {
    for has_split in [false, true] {
        let (mut it, keys) = (Fixture::extended(5, 3, 1), spread::<2>());
        let [one, other, survivor] = it.replicas()[..] else { unreachable!() };
        put_all(&mut it, one, &keys, "kept");
        it.mini.proposed = Some(Vec::new());
        it.isolate(&[survivor]);
        it.mini.split(it.keyspace, 2);
        // Only the report of the founding reaches the metadata log, so nothing moves.
        it.wait_until(|it| it.mini.proposed != Some(Vec::new()));
        let founding = it.mini.proposed.as_mut().unwrap().remove(0);
        it.mini.command(&founding);
        if has_split {
            it.mini.broadcast_state();
            it.wait_until(|it| it.gauge("raft splits") == 2);
        }
        it.remove_dead(&[one, other]);
        it.mini.proposed = None;
        it.heal();
        it.settle();
        assert_eq!(it.gauge("raft recoveries"), 2);
        assert_all(&mut it, survivor, &keys, "kept");
        split(&mut it, 4);
    }
}

#[test]
fn recovery_of_one_half_leaves_the_other_intact() {
    let (mut it, keys) = (Fixture::extended(4, 3, 1), spread::<8>());
    let [stale, one, _] = it.replicas()[..] else { unreachable!() };
    put_all(&mut it, one, &keys, "committed");
    it.mini.partition(&[stale], &it.others(&[stale]));
    for key in &keys {
        it.mini.submit(stale, it.keyspace, steps([put_step(key, "never committed")]));
    }
    it.mini.stop(NodeId(stale), false, 0);
    split(&mut it, 8);
    it.settle();

    let peers = |key| {
        let mut nodes = Vec::from_iter(replicas_of(&it, key).into_iter().map(|node| node.0));
        nodes.retain(|node| *node != stale);
        nodes
    };
    let doomed = keys.iter().map(peers).find(|nodes| nodes.len() == 2).unwrap();
    let is_spared = |key| !doomed.iter().all(|node| peers(key).contains(node));
    let spared = Vec::from_iter(keys.iter().filter(|key| is_spared(*key)).cloned());
    assert!(spared.iter().any(|key| replicas_of(&it, key).contains(&NodeId(stale))));
    let (datacenter, rack) = ("east".to_owned(), "a".to_owned());
    it.mini.command(&Command::AddNode { weight: 100, datacenter, rack });
    it.mini.start(NodeId(5));
    it.remove_dead(&doomed);
    it.mini.cut.clear();
    it.mini.start(NodeId(stale));
    it.settle();
    assert!(it.gauge("raft recoveries") > 0);
    for (stored, record) in it.others(&[]).into_iter().flat_map(|node| it.records(node)) {
        let is_spared = spared.iter().any(|key| *key.stored() == stored);
        assert!(!(is_spared && record.ends_with(b"never committed")));
    }
    assert_all(&mut it, stale, &spared, "committed");
    assert!(keys.iter().all(|key| it.get(stale, key).is_some()));
}
