//! TTLs and write timestamps when some wall clocks are wrong. Both use the *cluster time*, the wall
//! time that a majority of the nodes agree on.
//!
//! The tests drive a `TestCluster`. `stop(node, loses_power, seed)` crashes a node. The last
//! argument of `write` is `is_synced`. `nodes` holds (node, store) pairs.

use crate::common::{TestCluster, entry, key, page, read, write};
use treering_replication::base::ids::{KeyspaceId, NodeId};
use treering_replication::cluster::{Command, Outcome, Settings};
use treering_replication::node::builtin_engine;
use treering_replication::request::{Entry, Level, ReadTarget, Response};
use treering_replication::storage::{ColumnFamily, PageLimits, Span, StoreRequest, StoreResponse};
use treering_replication::version::Conflict;

const HOUR_MS: i64 = 3_600_000;
const SECOND_US: u64 = 1_000_000;
const LONG_TTL_MS: u64 = 600_000;
const SHORT_TTL_MS: u64 = 1000;

/// Writes a value with a TTL through `node`, computing the expiry as the server does.
fn put_with_ttl(mini: &mut TestCluster, node: u64, keyspace: KeyspaceId, name: &str, ttl_ms: u64) {
    let expires = Some(mini.cluster_time_ms(NodeId(node)).unwrap() + ttl_ms);
    let entry = Entry { expires, ..entry(&key(name, ""), Some("value")) };
    let response = mini.execute(node, keyspace, write(vec![entry], Level::All, true));
    assert!(matches!(response, Response::Written(_)), "{response:?}");
}

/// Returns a cluster with one tablet that holds the keys "live" and, past its TTL, "expired".
fn cluster_with_ttls(node_count: u64, replicas: u16) -> (TestCluster, KeyspaceId) {
    let mut mini = TestCluster::new(builtin_engine, node_count);
    let keyspace = mini.create("quorum", replicas, 1);
    mini.advance_time(SECOND_US);
    put_with_ttl(&mut mini, 1, keyspace, "live", LONG_TTL_MS);
    put_with_ttl(&mut mini, 1, keyspace, "expired", SHORT_TTL_MS);
    mini.advance_time(2 * SECOND_US);
    (mini, keyspace)
}

/// Asserts that gets and a scan through `node` return the key "live" and not the key "expired".
#[track_caller]
fn assert_ttls_hold(mini: &mut TestCluster, node: u64, keyspace: KeyspaceId, level: Level) {
    let context = format!("node {node}, {level:?}, {:?}", mini.clock_offsets_ms);
    for (name, value_count) in [("live", 1), ("expired", 0)] {
        let key = key(name, "");
        let span = Span::partition(name.as_bytes());
        for target in
            [ReadTarget::key(key), ReadTarget::Span { span, limits: PageLimits::bytes(1000) }]
        {
            let result = page(mini.execute(node, keyspace, read(target, level)));
            let values = result.entries.iter().flat_map(|entry| &entry.values);
            assert_eq!(values.count(), value_count, "{name}: {context}");
        }
    }
}

fn restart(mini: &mut TestCluster, node: u64) {
    mini.stop(NodeId(node), false, 0);
    mini.start(NodeId(node));
}

/// Returns which of the keys "live" and "expired" have a record in the store of `node`.
fn stored_keys(mini: &TestCluster, node: NodeId, keyspace: KeyspaceId) -> [bool; 2] {
    ["live", "expired"].map(|name| {
        let request = StoreRequest::read(
            ColumnFamily::Records(keyspace),
            [key(name, "").stored().clone()].into(),
        );
        let response = mini.nodes[&node].1.execute(&request);
        let Ok(StoreResponse::Values(values)) = response else { panic!("{response:?}") };
        values[0].is_some()
    })
}

#[test]
fn skewed_coordinator_or_replica_neither_hides_nor_revives_values() {
    // With 3 replicas, `ONE` is a direct read. With 1 replica, `QUORUM` is a direct read too, and
    // the other 2 nodes are not replicas.
    for (replicas, offset_ms) in [(3, HOUR_MS), (3, -HOUR_MS), (1, HOUR_MS), (1, -HOUR_MS)] {
        let (mut mini, keyspace) = cluster_with_ttls(3, replicas);
        for skewed in 1..=3 {
            mini.clock_offsets_ms = [(NodeId(skewed), offset_ms)].into();
            // Check right after the jump, and again after heartbeats have reported it.
            for _ in 0..2 {
                for node in 1..=3 {
                    assert_ttls_hold(&mut mini, node, keyspace, Level::ONE);
                    assert_ttls_hold(&mut mini, node, keyspace, Level::Quorum);
                }
                mini.advance_time(SECOND_US);
            }
            mini.clock_offsets_ms.clear();
            mini.advance_time(SECOND_US);
        }
    }
}

#[test]
fn skewed_node_computes_the_right_expiry() {
    for offset_ms in [HOUR_MS, -HOUR_MS] {
        let (mut mini, keyspace) = cluster_with_ttls(3, 3);
        mini.clock_offsets_ms.insert(NodeId(3), offset_ms);
        mini.advance_time(SECOND_US);
        put_with_ttl(&mut mini, 3, keyspace, "live", LONG_TTL_MS);
        put_with_ttl(&mut mini, 3, keyspace, "expired", SHORT_TTL_MS);
        mini.advance_time(2 * SECOND_US);
        assert_ttls_hold(&mut mini, 1, keyspace, Level::Quorum);
    }
}

#[test]
fn node_that_starts_with_a_skewed_clock_waits_for_the_cluster_time() {
    for offset_ms in [HOUR_MS, -HOUR_MS] {
        for level in [Level::ONE, Level::Quorum] {
            let (mut mini, keyspace) = cluster_with_ttls(3, 3);
            mini.clock_offsets_ms.insert(NodeId(3), offset_ms);
            restart(&mut mini, 3);
            assert_eq!(mini.cluster_time_ms(NodeId(3)), None);
            assert_ttls_hold(&mut mini, 3, keyspace, level);
        }
    }
}

#[test]
fn skewed_node_keeps_the_cluster_time_during_a_partition() {
    for offset_ms in [HOUR_MS, -HOUR_MS] {
        let (mut mini, keyspace) = cluster_with_ttls(3, 3);
        mini.clock_offsets_ms.insert(NodeId(3), offset_ms);
        mini.partition(&[1, 2], &[3]);
        mini.advance_time(10 * SECOND_US);
        assert_ttls_hold(&mut mini, 3, keyspace, Level::ONE);
    }
}

#[test]
fn two_disagreeing_nodes_keep_the_cluster_time_across_restarts() {
    for offset_ms in [HOUR_MS, -HOUR_MS] {
        let (mut mini, keyspace) = cluster_with_ttls(3, 3);
        mini.stop(NodeId(1), false, 0);
        mini.clock_offsets_ms.insert(NodeId(3), offset_ms);
        for restarted in [2, 3] {
            restart(&mut mini, restarted);
            mini.advance_time(3 * SECOND_US);
            for node in [2, 3] {
                assert_ttls_hold(&mut mini, node, keyspace, Level::Quorum);
            }
        }
    }
}

#[test]
fn unconfirmed_time_covers_the_later_clock() {
    let (mut mini, _) = cluster_with_ttls(3, 3);
    (1..=3).for_each(|node| mini.stop(NodeId(node), false, 0));
    mini.clock_offsets_ms.insert(NodeId(3), -HOUR_MS);
    (2..=3).for_each(|node| mini.start(NodeId(node)));
    mini.advance_time(5 * SECOND_US);
    for node in [2, 3].map(NodeId) {
        let uncertainty_ms = mini.nodes[&node].0.peers().time_uncertainty_ms();
        let latest_ms = mini.cluster_time_ms(node).unwrap() + uncertainty_ms;
        assert!(latest_ms.abs_diff(mini.wall_ms(NodeId(2))) < 1000, "{node:?}: {latest_ms}");
    }
}

#[test]
fn only_replica_with_a_clock_ahead_purges_only_expired_values() {
    for is_isolated in [false, true] {
        let (mut mini, keyspace) = cluster_with_ttls(3, 1);
        let state = mini.cluster.keyspace(keyspace).unwrap();
        let replica = state.tablets().next().unwrap().1.members().read[0];
        let purge_us = 2 * u64::from(state.settings().retry_ms) * 1000 + 10 * SECOND_US;
        mini.clock_offsets_ms.insert(replica, HOUR_MS);
        if is_isolated {
            // Restart the replica in isolation, so that it has no other clock to compare with.
            let others: Vec<u64> = (1..=3).filter(|node| *node != replica.0).collect();
            mini.partition(&[replica.0], &others);
            restart(&mut mini, replica.0);
            mini.advance_time(purge_us);
            assert_eq!(stored_keys(&mini, replica, keyspace), [true, true]);
            mini.cut.clear();
        }
        mini.advance_time(purge_us);
        assert_eq!(stored_keys(&mini, replica, keyspace), [true, false]);
        mini.clock_offsets_ms.clear();
        assert_ttls_hold(&mut mini, replica.0, keyspace, Level::Quorum);
    }
}

#[test]
fn every_node_measures_the_skew_until_the_clock_is_corrected() {
    let (mut mini, _) = cluster_with_ttls(3, 3);
    for offset_ms in [HOUR_MS, -HOUR_MS, 0] {
        mini.clock_offsets_ms.insert(NodeId(3), offset_ms);
        mini.advance_time(SECOND_US);
        let peers = |node| mini.nodes[&NodeId(node)].0.peers();
        let own_skew_ms =
            |node| peers(node).own_clock_skew_ms(mini.now_us, mini.wall_ms(NodeId(node)));
        assert_eq!(
            [own_skew_ms(1), own_skew_ms(2), own_skew_ms(3)],
            [Some(0), Some(0), Some(offset_ms)]
        );
        assert_eq!(peers(1).peer_clock_skew_ms(NodeId(3), mini.now_us), Some(offset_ms));
        assert_eq!(peers(3).peer_clock_skew_ms(NodeId(1), mini.now_us), Some(0));
    }
}

#[test]
fn corrected_clock_does_not_leave_future_timestamps() {
    // A timestamp from a fast clock is harmless in a keyspace with siblings. It must not advance
    // the node's later timestamps in a last-writer-wins keyspace.
    let mut mini = TestCluster::new(builtin_engine, 3);
    let siblings_keyspace = mini.create("quorum", 3, 1);
    let settings = mini.cluster.keyspace(siblings_keyspace).unwrap().settings().clone();
    let (name, conflict) = ("last".to_owned(), Conflict::LastWriterWins);
    let outcome = mini.command(&Command::CreateKeyspace(Settings { name, conflict, ..settings }));
    let Outcome::Keyspace(lww_keyspace) = outcome else { panic!("{outcome:?}") };
    mini.broadcast_state();
    mini.advance_time(1_000_000);

    let tree_key = key("tree", "");
    let put = |value| write(vec![entry(&tree_key, Some(value))], Level::ONE, false);
    mini.clock_offsets_ms.insert(NodeId(1), HOUR_MS);
    assert!(matches!(mini.execute(1, siblings_keyspace, put("oak")), Response::Written(_)));
    mini.clock_offsets_ms.clear();
    assert!(matches!(mini.execute(1, lww_keyspace, put("elm")), Response::Written(_)));
    let result =
        page(mini.execute(1, lww_keyspace, read(ReadTarget::key(tree_key.clone()), Level::ONE)));
    let written_ms = result.entries[0].values[0].time.millis();
    assert!(written_ms <= mini.wall_ms(NodeId(1)), "{written_ms}");
}

#[test]
fn skewed_node_timestamps_writes_with_the_cluster_time() {
    // A value timestamped 1 hour ahead would outrank the writes that follow it.
    let mut mini = TestCluster::new(builtin_engine, 3);
    let keyspace = mini.create("quorum", 3, 1);
    mini.advance_time(1_000_000);
    let tree_key = key("tree", "");
    for offset_ms in [HOUR_MS, -HOUR_MS] {
        mini.clock_offsets_ms.insert(NodeId(1), offset_ms);
        // Check right after the jump, and again after heartbeats have been exchanged.
        for _ in 0..2 {
            let response =
                mini.execute(1, keyspace, write(vec![entry(&tree_key, None)], Level::ONE, false));
            let Response::Written(receipt) = response else { panic!("{response:?}") };
            assert!(receipt.time.millis().abs_diff(mini.wall_ms(NodeId(2))) < 1000, "{offset_ms}");
            mini.advance_time(1_000_000);
        }
    }
}
