//! Stores that fail, hang, fill up or return corrupt data (`StoreError::Corruption`). `LeafDigests`
//! holds the Merkle leaf digests, and `EngineState` the tombstone index.
//!
//! The tests drive a `TestCluster`. `stop(node, loses_power, seed)` crashes a node. The last
//! argument of `write` is `is_synced`. `held` collects the messages sent over links that are down.
//! `nodes` holds (node, store) pairs.

use super::helpers::{all_values, gauge, get, put, receipt};
use crate::common::{TestCluster, entry, key, page, values, write};
use treering_replication::base::ids::{KeyspaceId, NodeId};
use treering_replication::node::builtin_engine;
use treering_replication::quorum::metrics::TABLETS_REBUILT;
use treering_replication::request::{Level, RequestError, Response};
use treering_replication::storage::{ColumnFamily, StoreError, StoreRequest};

#[test]
fn rebuilding_replica_does_not_count_toward_a_quorum_delete() {
    // If only replicas without the value acknowledged the deletion, the value would reappear later.
    let mut mini = TestCluster::new(builtin_engine, 3);
    let keyspace = mini.create("quorum", 3, 1);
    let tree_key = key("tree", "");
    mini.partition(&[1], &[2, 3]);
    receipt(mini.execute(2, keyspace, put(&tree_key, "oak", Level::Quorum)));
    mini.cut.clear();
    mini.held.clear();
    mini.failing.insert(NodeId(3), |request| {
        matches!(
            request,
            StoreRequest::Read(ColumnFamily::Records(_), _, _) | StoreRequest::WriteIf { .. }
        )
        .then_some(StoreError::Corruption)
    });
    mini.execute(3, keyspace, get(&key("other", ""), Level::ONE));
    mini.failing.clear();
    mini.partition(&[2], &[1, 3]);
    mini.advance_time(1_000_000);
    assert!(gauge(&mini, TABLETS_REBUILT) > 0);
    let delete = |level| write(vec![entry(&tree_key, None)], level, true);
    let response = mini.execute(1, keyspace, delete(Level::Quorum));
    assert!(matches!(response, Response::Error(_)), "{response:?}");
    mini.cut.clear();
    mini.advance_time(20_000_000);
    receipt(mini.execute(1, keyspace, delete(Level::Quorum)));
    assert_eq!(all_values(mini.execute(3, keyspace, get(&tree_key, Level::All))), [""; 0]);
}

/// Makes one read on `node` fail as corrupt.
fn find_corruption(mini: &mut TestCluster, node: u64, keyspace: KeyspaceId) {
    mini.failing.insert(NodeId(node), |request| {
        matches!(request, StoreRequest::Read(ColumnFamily::Records(_), _, _))
            .then_some(StoreError::Corruption)
    });
    mini.execute(node, keyspace, get(&key("other", ""), Level::ONE));
    mini.failing.clear();
}

#[test]
fn corrupt_tablet_is_kept_until_its_sources_return() {
    let mut mini = TestCluster::new(builtin_engine, 3);
    let (keyspace, tree_key) = (mini.create("quorum", 3, 1), key("tree", ""));
    receipt(mini.execute(1, keyspace, put(&tree_key, "oak", Level::All)));
    mini.stop(NodeId(2), false, 0);
    find_corruption(&mut mini, 3, keyspace);
    mini.advance_time(10_000_000);
    assert_eq!(gauge(&mini, TABLETS_REBUILT), 0);
    assert_eq!(all_values(mini.execute(3, keyspace, get(&tree_key, Level::Quorum))), ["oak"]);
    mini.start(NodeId(2));
    mini.advance_time(10_000_000);
    assert_eq!(gauge(&mini, TABLETS_REBUILT), 1);
    assert_eq!(all_values(mini.execute(3, keyspace, get(&tree_key, Level::All))), ["oak"]);
}

#[test]
fn corruption_on_both_replicas_does_not_drop_both() {
    let mut mini = TestCluster::new(builtin_engine, 2);
    let (keyspace, tree_key) = (mini.create("quorum", 2, 1), key("tree", ""));
    receipt(mini.execute(1, keyspace, put(&tree_key, "oak", Level::All)));
    find_corruption(&mut mini, 1, keyspace);
    find_corruption(&mut mini, 2, keyspace);
    mini.advance_time(20_000_000);
    assert_eq!(gauge(&mini, TABLETS_REBUILT), 2, "one after the other");
    assert_eq!(all_values(mini.execute(1, keyspace, get(&tree_key, Level::All))), ["oak"]);
}

#[test]
fn anti_entropy_resumes_after_a_store_failure() {
    let mut mini = TestCluster::new(builtin_engine, 3);
    mini.create("quorum", 3, 4);
    mini.advance_time(5_000_000);
    let fails = |request: &StoreRequest| {
        matches!(request, StoreRequest::Scan(ColumnFamily::EngineState(_), ..))
            .then_some(StoreError::Failed)
    };
    mini.failing = [1, 2, 3].map(|node| (NodeId(node), fails as fn(&StoreRequest) -> _)).into();
    mini.advance_time(5_000_000);
    mini.failing.clear();
    mini.advance_time(5_000_000);
    let count_at_start = gauge(&mini, "rounds completed");
    mini.advance_time(5_000_000);
    assert!(
        gauge(&mini, "rounds completed") > count_at_start + 4,
        "anti-entropy stalled after {count_at_start} rounds"
    );
}

#[test]
fn failing_replicas_do_not_cause_a_retry_storm() {
    let mut mini = TestCluster::new(builtin_engine, 3);
    let keyspace = mini.create("quorum", 3, 1);
    let fails = |request: &StoreRequest| {
        matches!(
            request,
            StoreRequest::Read(ColumnFamily::Records(_), _, _) | StoreRequest::WriteIf { .. }
        )
        .then_some(StoreError::Failed)
    };
    mini.failing = [2, 3].map(|node| (NodeId(node), fails as fn(&StoreRequest) -> _)).into();
    let count_at_start = mini.message_count;
    let response = mini.execute(1, keyspace, get(&key("tree", ""), Level::Quorum));
    assert!(matches!(response, Response::Error(RequestError::TimedOut { .. })), "{response:?}");
    let count = mini.message_count - count_at_start;
    assert!(count < 1000, "{count} messages in 1 second, including heartbeats");
}

#[test]
fn replica_with_a_hung_store_bounds_retransmitted_records() {
    let mut mini = TestCluster::new(builtin_engine, 3);
    let keyspace = mini.create("quorum", 3, 1);
    mini.stuck.insert(NodeId(3), |_| true);
    for number in 0..15_000 {
        mini.submit(1, keyspace, put(&key(&format!("{number}"), ""), "oak", Level::Quorum));
    }
    mini.advance_time(2_500_000);
    let gauges = mini.nodes[&NodeId(3)].0.gauges().remove(0).1;
    let count = gauges.iter().find(|gauge| gauge.0 == "records in work").unwrap().1;
    assert!((15_000..=100_000).contains(&count), "{count} records in flight");
}

/// Returns true for a call that syncs earlier writes to disk.
fn is_sync(request: &StoreRequest) -> bool {
    matches!(request, StoreRequest::Write { is_synced: true, .. })
}

#[test]
fn quorum_read_does_not_return_an_unsynced_value() {
    for is_full in [false, true] {
        let mut mini = TestCluster::new(builtin_engine, 3);
        let keyspace = mini.create("quorum", 3, 1);
        let tree_key = key("tree", "");
        receipt(mini.execute(1, keyspace, put(&tree_key, "oak", Level::All)));
        // Only the first replica receives the next value, and its disk is hung or full.
        if is_full {
            mini.failing
                .insert(NodeId(1), |request| is_sync(request).then_some(StoreError::NoSpace));
        } else {
            mini.stuck.insert(NodeId(1), is_sync);
        }
        mini.partition(&[1], &[2, 3]);
        mini.submit(1, keyspace, put(&tree_key, "elm", Level::Quorum));
        mini.held.clear();
        mini.cut.clear();
        let read = mini.submit(1, keyspace, get(&tree_key, Level::Quorum));
        mini.advance_time(100_000);
        let response = mini.take_response(read).expect("the other two replicas are a quorum");
        assert_eq!(all_values(response), ["oak"]);
        assert_eq!(all_values(mini.execute(1, keyspace, get(&tree_key, Level::ONE))), ["elm"]);
    }
}

#[test]
fn pending_sync_does_not_block_writes_to_the_key() {
    // Otherwise a hot key would need a separate sync for each write.
    let mut mini = TestCluster::new(builtin_engine, 1);
    let keyspace = mini.create("quorum", 1, 1);
    let tree_key = key("tree", "");
    mini.stuck.insert(NodeId(1), is_sync);
    let slow = mini.submit(1, keyspace, put(&tree_key, "oak", Level::ONE));
    let entry = entry(&tree_key, Some("elm"));
    receipt(mini.execute(1, keyspace, write(vec![entry], Level::ONE, false)));
    assert_eq!(mini.take_response(slow), None);
}

#[test]
fn another_replica_coordinates_a_write_if_the_local_read_fails() {
    // The failed read must not leave the write in flight without a response.
    let mut mini = TestCluster::new(builtin_engine, 3);
    let keyspace = mini.create("quorum", 3, 1);
    let tree_key = key("tree", "");
    receipt(mini.execute(1, keyspace, put(&tree_key, "oak", Level::All)));
    mini.failing.insert(NodeId(1), |request| {
        matches!(
            request,
            StoreRequest::Read(ColumnFamily::Records(_), _, _) | StoreRequest::WriteIf { .. }
        )
        .then_some(StoreError::Failed)
    });
    receipt(mini.execute(1, keyspace, put(&tree_key, "elm", Level::Quorum)));
    mini.advance_time(5_000_000);
    assert_eq!(gauge(&mini, "requests in work"), 0);
    assert_eq!(all_values(mini.execute(2, keyspace, get(&tree_key, Level::Quorum))), ["elm"]);
}

#[test]
fn corrupt_digests_or_tombstone_index_trigger_a_rebuild() {
    let fails: [fn(&StoreRequest) -> Option<StoreError>; 2] = [
        |request| {
            matches!(request, StoreRequest::Scan(ColumnFamily::EngineState(_), ..))
                .then_some(StoreError::Corruption)
        },
        |request| {
            matches!(request, StoreRequest::Scan(ColumnFamily::LeafDigests(_), ..))
                .then_some(StoreError::Corruption)
        },
    ];
    for fails in fails {
        let mut mini = TestCluster::new(builtin_engine, 3);
        let keyspace = mini.create("quorum", 3, 1);
        let tree_key = key("tree", "");
        receipt(mini.execute(1, keyspace, put(&tree_key, "oak", Level::All)));
        mini.failing.insert(NodeId(3), fails);
        mini.advance_time(5_000_000);
        mini.failing.clear();
        mini.advance_time(20_000_000);
        assert!(gauge(&mini, TABLETS_REBUILT) > 0);
        assert_eq!(all_values(mini.execute(3, keyspace, get(&tree_key, Level::All))), ["oak"]);
    }
}

#[test]
fn node_with_a_full_disk_serves_reads_and_forwards_writes() {
    let mut mini = TestCluster::new(builtin_engine, 3);
    let keyspace = mini.create("quorum", 3, 1);
    let tree_key = key("tree", "");
    receipt(mini.execute(1, keyspace, put(&tree_key, "oak", Level::All)));
    let fails = |request: &StoreRequest| {
        matches!(request, StoreRequest::Write { .. } | StoreRequest::WriteIf { .. })
            .then_some(StoreError::NoSpace)
    };
    mini.failing.insert(NodeId(1), fails);
    mini.execute(1, keyspace, put(&key("the last straw", ""), "", Level::Quorum));
    mini.advance_time(1_000_000);
    let response = mini.execute(1, keyspace, get(&tree_key, Level::Quorum));
    assert_eq!(values(&page(response)), [Some("oak")]);
    receipt(mini.execute(1, keyspace, put(&tree_key, "elm", Level::Quorum)));
    assert_eq!(all_values(mini.execute(1, keyspace, get(&tree_key, Level::Quorum))), ["elm"]);
}

#[test]
fn failed_store_read_at_startup_is_retried() {
    let mut mini = TestCluster::new(builtin_engine, 1);
    let keyspace = mini.create("quorum", 1, 1);
    let tree_key = key("tree", "");
    receipt(mini.execute(1, keyspace, put(&tree_key, "oak", Level::ONE)));
    mini.stop(NodeId(1), false, 0);
    let fails = |request: &StoreRequest| {
        matches!(request, StoreRequest::Scan(ColumnFamily::System, ..))
            .then_some(StoreError::Failed)
    };
    mini.failing.insert(NodeId(1), fails);
    mini.start(NodeId(1));
    mini.advance_time(1_000_000);
    let response = mini.execute(1, keyspace, get(&tree_key, Level::ONE));
    assert!(matches!(response, Response::Error(RequestError::Overloaded { .. })), "{response:?}");
    mini.failing.clear();
    mini.advance_time(1_000_000);
    assert_eq!(all_values(mini.execute(1, keyspace, get(&tree_key, Level::ONE))), ["oak"]);
}
