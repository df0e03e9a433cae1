//! Moves of tablets (fixed token ranges) between nodes, and the guarantees that clients keep during
//! a move.
//!
//! A move has 3 phases. While it is `Copying`, reads use the old replicas. Once it is `Switched`,
//! they use the new ones. Writes go to both sets until it is `Settled`.
//!
//! The tests drive a `TestCluster`. `stop(node, loses_power, seed)` crashes a node. The last
//! argument of `write` is `is_synced`. `nodes` holds (node, store) pairs.

use crate::common::{TestCluster, entry, key, page, read, set_weight, values, write};
use std::collections::BTreeMap;
use treering_replication::base::ids::{KeyspaceId, NodeId};
use treering_replication::base::token::Tablets;
use treering_replication::cluster::{Command, Outcome, Phase, RETRY_MS, Settings};
use treering_replication::node::builtin_engine;
use treering_replication::placement::{NodeSpec, ReplicationFactor};
use treering_replication::request::{Level, ReadTarget, RequestError, Response};
use treering_replication::storage::{
    Change, ColumnFamily, StoreError, StoreRequest, StoreResponse,
};
use treering_replication::version::Conflict;

const WEST: &str = "west";

/// Returns a cluster with `node_count` nodes in each of 2 datacenters, east first, and a keyspace
/// of 1 tablet with `replicas` replicas in each.
fn two_datacenters(node_count: u64, replicas: u16) -> (TestCluster, KeyspaceId) {
    let mut mini = TestCluster::new(builtin_engine, 2 * node_count);
    for node in node_count + 1..=2 * node_count {
        let node_info = mini.cluster.node(NodeId(node)).unwrap().clone();
        mini.command(&Command::ChangeNode(NodeSpec { datacenter: WEST.to_owned(), ..node_info }));
    }
    let counts = ["east", WEST].map(|name| (name.to_owned(), replicas));
    let settings = Settings {
        name: "both".to_owned(),
        engine: "quorum".to_owned(),
        factor: ReplicationFactor::PerDatacenter(BTreeMap::from(counts)),
        tablets: Tablets::new(1).unwrap(),
        conflict: Conflict::Siblings,
        retry_ms: RETRY_MS,
    };
    let Outcome::Keyspace(keyspace) = mini.command(&Command::CreateKeyspace(settings)) else {
        panic!("expected a new keyspace")
    };
    mini.broadcast_state();
    (mini, keyspace)
}

/// Returns the phase of the keyspace's only tablet, and the replicas that serve its reads.
fn phase_and_replicas(mini: &TestCluster, keyspace: KeyspaceId) -> (Phase, Vec<u64>) {
    let keyspace = mini.cluster.keyspace(keyspace).unwrap();
    let (_, tablet) = keyspace.tablets().next().unwrap();
    (tablet.phase(), tablet.members().read.iter().map(|node| node.0).collect())
}

/// Reads must stay monotonic even if the next read uses the new replicas.
#[test]
fn reads_stay_monotonic_across_a_move() {
    let mut mini = TestCluster::new(builtin_engine, 2);
    set_weight(&mut mini, 2, 0);
    let keyspace = mini.create("quorum", 1, 1);
    let tree_key = key("tree", "");
    let read_through = |mini: &mut TestCluster, node| {
        let target = ReadTarget::key(tree_key.clone());
        mini.execute(node, keyspace, read(target, Level::Quorum))
    };
    let request = write(vec![entry(&tree_key, Some("oak"))], Level::Quorum, true);
    assert!(matches!(mini.execute(1, keyspace, request), Response::Written(_)));
    // The tablet is copied, but the metadata log does not learn of it. Then the new replica goes
    // down and misses a write.
    mini.proposed = Some(Vec::new());
    set_weight(&mut mini, 2, 100);
    set_weight(&mut mini, 1, 0);
    mini.advance_time(1_000_000);
    assert_eq!(phase_and_replicas(&mini, keyspace), (Phase::Copying, vec![1]));
    mini.stop(NodeId(2), false, 0);
    let request = write(vec![entry(&tree_key, Some("elm"))], Level::Quorum, true);
    let response = mini.execute(1, keyspace, request);
    assert!(matches!(response, Response::Error(RequestError::Unknown { .. })), "{response:?}");
    let response = read_through(&mut mini, 1);
    assert!(
        matches!(response, Response::Error(_)),
        "{response:?}: a later read might not see this value"
    );
    mini.start(NodeId(2));
    mini.advance_time(500_000);
    assert_eq!(values(&page(read_through(&mut mini, 1))), [Some("elm")]);
    mini.resume_metadata_log();
    assert_eq!(phase_and_replicas(&mini, keyspace), (Phase::Settled, vec![2]));
    assert_eq!(values(&page(read_through(&mut mini, 2))), [Some("elm")]);
}

/// `LOCAL_QUORUM` refers to the datacenter of the node that received the request, regardless of
/// which node coordinates it.
#[test]
fn remote_replicas_do_not_count_toward_local_quorum() {
    let (mut mini, keyspace) = two_datacenters(2, 1);
    let (_, replicas) = phase_and_replicas(&mini, keyspace);
    let local = *replicas.iter().find(|node| **node <= 2).unwrap();
    let entry_node = 3 - local;
    let request = || write(vec![entry(&key("tree", ""), Some("oak"))], Level::LocalQuorum, true);
    let response = mini.execute(entry_node, keyspace, request());
    assert!(matches!(response, Response::Written(_)), "{response:?}");
    mini.stop(NodeId(local), false, 0);
    mini.advance_time(5_000_000);
    let response = mini.execute(entry_node, keyspace, request());
    assert!(matches!(response, Response::Error(_)), "{response:?}: no local replica has the write");
}

/// Otherwise the new replica could miss a write that only its own datacenter acknowledged.
#[test]
fn new_replica_copies_from_a_majority_of_its_datacenter() {
    let (mut mini, keyspace) = two_datacenters(4, 3);
    let (_, replicas) = phase_and_replicas(&mini, keyspace);
    let local: Vec<u64> = replicas.into_iter().filter(|node| *node <= 4).collect();
    for node in &local[..2] {
        mini.stop(NodeId(*node), false, 0);
    }
    mini.advance_time(5_000_000);
    set_weight(&mut mini, local[2], 0);
    mini.advance_time(5_000_000);
    // 4 of the 6 replicas are reachable, but only 1 of them is in this datacenter.
    assert_eq!(phase_and_replicas(&mini, keyspace).0, Phase::Copying);
    mini.start(NodeId(local[0]));
    mini.advance_time(5_000_000);
    let (phase, replicas) = phase_and_replicas(&mini, keyspace);
    assert!(phase == Phase::Settled && !replicas.contains(&local[2]), "{phase:?} {replicas:?}");
}

/// A datacenter that has not learned of the move keeps reading from its old replicas.
#[test]
fn move_settles_once_no_datacenter_can_read_from_old_replicas() {
    let (mut mini, keyspace) = two_datacenters(4, 3);
    mini.proposed = Some(Vec::new());
    let (_, old) = phase_and_replicas(&mini, keyspace);
    set_weight(&mut mini, old[0], 0);
    mini.advance_time(1_000_000);
    let copied = mini.proposed.take().unwrap();
    let copied = copied.iter().find(|command| matches!(command, Command::Copied { .. })).unwrap();
    mini.command(copied);
    let epoch = mini.cluster.epoch();
    let adopted = |mini: &mut TestCluster, node: &u64| {
        mini.command(&Command::Adopted { node: NodeId(*node), epoch });
        phase_and_replicas(mini, keyspace).0
    };
    let (east, west): (Vec<u64>, Vec<u64>) = old.iter().partition(|node| **node <= 4);
    for node in east.iter().chain(&west[..1]) {
        assert_eq!(
            adopted(&mut mini, node),
            Phase::Switched,
            "{node}: the west can still read from its old replicas"
        );
    }
    assert_eq!(adopted(&mut mini, &west[1]), Phase::Settled);
}

/// An old replica that lost the switch in a power failure would serve stale reads.
#[test]
fn move_waits_for_old_replica_to_sync_the_switch_unless_its_disk_is_full() {
    for is_full in [false, true] {
        let mut mini = TestCluster::new(builtin_engine, 2);
        set_weight(&mut mini, 2, 0);
        let keyspace = mini.create("quorum", 1, 1);
        mini.proposed = Some(Vec::new());
        set_weight(&mut mini, 2, 100);
        set_weight(&mut mini, 1, 0);
        mini.advance_time(1_000_000);
        if is_full {
            mini.failing.insert(NodeId(1), |call| {
                matches!(call, StoreRequest::Write { .. }).then_some(StoreError::NoSpace)
            });
        } else {
            mini.stuck.insert(NodeId(1), |call| {
                matches!(call, StoreRequest::Write { is_synced: true, .. })
            });
        }
        mini.resume_metadata_log();
        mini.advance_time(2_000_000);
        let phase = if is_full { Phase::Settled } else { Phase::Switched };
        assert_eq!(phase_and_replicas(&mini, keyspace), (phase, vec![2]));
    }
}

#[test]
fn copy_finishes_although_full_sources_lack_a_record() {
    let mut mini = TestCluster::new(builtin_engine, 4);
    set_weight(&mut mini, 4, 0);
    let (tree_key, keyspace) = (key("tree", ""), mini.create("quorum", 3, 1));
    for node in [2, 3] {
        mini.failing.insert(NodeId(node), |call| {
            let StoreRequest::Write { changes, .. } = call else { return None };
            (!changes.is_empty() && !changes.contains(&Change::AllowReserve))
                .then_some(StoreError::NoSpace)
        });
    }
    mini.execute(1, keyspace, write(vec![entry(&tree_key, Some("oak"))], Level::ONE, true));
    set_weight(&mut mini, 4, 100);
    set_weight(&mut mini, 1, 0);
    mini.advance_time(10_000_000);
    let (phase, replicas) = phase_and_replicas(&mini, keyspace);
    assert!(phase == Phase::Settled && !replicas.contains(&1), "{phase:?} {replicas:?}");
}

#[test]
fn full_node_drops_a_tablet_whose_later_writes_it_has_missed() {
    let mut mini = TestCluster::new(builtin_engine, 4);
    set_weight(&mut mini, 4, 0);
    let ([oak, elm], keyspace) =
        (["oak", "elm"].map(|it| key(it, "")), mini.create("quorum", 3, 1));
    mini.execute(2, keyspace, write(vec![entry(&oak, Some("old"))], Level::All, true));
    mini.failing.insert(NodeId(1), |call| {
        let (StoreRequest::Write { changes, .. } | StoreRequest::WriteIf { changes, .. }) = call
        else {
            return None;
        };
        (!changes.is_empty() && !changes.contains(&Change::AllowReserve))
            .then_some(StoreError::NoSpace)
    });
    for key in [&oak, &elm] {
        mini.execute(2, keyspace, write(vec![entry(key, Some("new"))], Level::Quorum, true));
    }
    set_weight(&mut mini, 4, 100);
    set_weight(&mut mini, 1, 0);
    mini.advance_time(10_000_000);
    let stored = StoreRequest::read(ColumnFamily::Records(keyspace), [oak.stored().clone()].into());
    let stored = mini.nodes[&NodeId(1)].1.execute(&stored).unwrap();
    assert_eq!(stored, StoreResponse::Values(vec![None].into()));
    let response = mini.execute(4, keyspace, read(ReadTarget::key(oak), Level::All));
    assert_eq!(values(&page(response)), [Some("new")]);
}

/// Otherwise the node could restart as a replica of the dropped tablet and report its keys as
/// missing.
#[test]
fn tablet_is_dropped_only_after_the_new_epoch_is_stored() {
    let mut mini = TestCluster::new(builtin_engine, 2);
    set_weight(&mut mini, 2, 0);
    let (tree_key, keyspace) = (key("tree", ""), mini.create("quorum", 1, 1));
    mini.execute(1, keyspace, write(vec![entry(&tree_key, Some("oak"))], Level::Quorum, true));
    mini.failing.insert(NodeId(1), |call| {
        let StoreRequest::Write { changes, .. } = call else { return None };
        matches!(changes[..], [Change::Put(ColumnFamily::System, ..), ..])
            .then_some(StoreError::NoSpace)
    });
    set_weight(&mut mini, 2, 100);
    set_weight(&mut mini, 1, 0);
    let read =
        StoreRequest::read(ColumnFamily::Records(keyspace), [tree_key.stored().clone()].into());
    for is_dropped in [false, true] {
        mini.advance_time(5_000_000);
        assert_eq!(phase_and_replicas(&mini, keyspace), (Phase::Settled, vec![2]));
        let stored = mini.nodes[&NodeId(1)].1.execute(&read).unwrap();
        assert_eq!(stored == StoreResponse::Values(vec![None].into()), is_dropped);
        mini.failing.clear();
    }
}

/// A source that lost the start of the move in a power failure would accept writes that the new
/// replica never receives.
#[test]
fn copy_waits_for_source_to_sync_the_move_unless_it_cannot_write() {
    for is_failing in [false, true] {
        let mut mini = TestCluster::new(builtin_engine, 2);
        set_weight(&mut mini, 2, 0);
        let keyspace = mini.create("quorum", 1, 1);
        if is_failing {
            mini.failing.insert(NodeId(1), |call| {
                matches!(call, StoreRequest::Write { .. }).then_some(StoreError::Failed)
            });
        } else {
            mini.stuck.insert(NodeId(1), |call| {
                matches!(call, StoreRequest::Write { is_synced: true, .. })
            });
        }
        set_weight(&mut mini, 2, 100);
        set_weight(&mut mini, 1, 0);
        mini.advance_time(2_000_000);
        let phase = if is_failing { Phase::Switched } else { Phase::Copying };
        assert_eq!(phase_and_replicas(&mini, keyspace).0, phase);
    }
}

/// The copy must not wait for a hung source when the other sources form a majority.
#[test]
fn node_with_a_hung_disk_can_be_drained() {
    for hung_node in 1..=3 {
        let mut mini = TestCluster::new(builtin_engine, 4);
        set_weight(&mut mini, 4, 0);
        let keyspace = mini.create("quorum", 3, 1);
        mini.stuck.insert(NodeId(hung_node), |call| {
            matches!(call, StoreRequest::Write { is_synced: true, .. })
        });
        set_weight(&mut mini, 4, 100);
        set_weight(&mut mini, hung_node, 0);
        mini.advance_time(60_000_000);
        let (phase, replicas) = phase_and_replicas(&mini, keyspace);
        assert!(
            phase == Phase::Settled && !replicas.contains(&hung_node),
            "{phase:?} on {replicas:?}"
        );
    }
}
