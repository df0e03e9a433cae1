//! Hinted handoff, and writes at level `ANY` that a node holds for an unreachable replica.
//!
//! The tests drive a `TestCluster`. `stop(node, loses_power, seed)` crashes a node. The last
//! argument of `write` is `is_synced`.

use super::helpers::{get, keys_by_node, put, receipt, replica_ids, scan_store};
use crate::common::{TestCluster, entry, key, page, write};
use bytes::Bytes;
use treering_replication::base::ids::NodeId;
use treering_replication::cluster::Settings;
use treering_replication::node::builtin_engine;
use treering_replication::request::{Entry, Level, Request, RequestError, Response};
use treering_replication::sim::NodeStores;
use treering_replication::storage::{Change, ColumnFamily, Span, StoreRequest};
use treering_replication::version::{Conflict, OperationId};

#[test]
fn tablet_hint_on_a_non_replica_is_removed_without_fetching_the_tablet() {
    let mut mini = TestCluster::new(builtin_engine, 4);
    let keyspace = mini.create("quorum", 3, 1);
    let replicas = replica_ids(&mini, keyspace, 0);
    let non_replica = (1..=4).find(|node| !replicas.contains(node)).unwrap();
    receipt(mini.execute(1, keyspace, put(&key("tree", ""), "oak", Level::All)));
    // A hint key is 'h', keyspace, target node and tablet. The suffix 't' marks the whole tablet.
    let (id, node) = (keyspace.0.to_be_bytes(), replicas[0].to_be_bytes());
    let hint = Bytes::from([&b"h"[..], &id, &node, &[0; 4], b"t"].concat());
    mini.stop(NodeId(non_replica), false, 0);
    let changes = vec![Change::Put(ColumnFamily::System, hint.clone(), Bytes::new())];
    let store = mini.stores.open_store(NodeId(non_replica));
    store.execute(&StoreRequest::write(changes, true)).unwrap();
    mini.start(NodeId(non_replica));
    mini.advance_time(10_000_000);
    let full_span = Span { start: Bytes::new(), end: None };
    assert_eq!(scan_store(&mini, non_replica, ColumnFamily::Records(keyspace), full_span), []);
    assert_eq!(
        scan_store(&mini, non_replica, ColumnFamily::System, Span::prefix(&hint)),
        [],
        "the hint must be removed"
    );
}

#[test]
fn skewed_node_does_not_defer_last_writer_wins_writes() {
    let mut mini = TestCluster::new(builtin_engine, 4);
    let conflict = Conflict::LastWriterWins;
    let keyspace =
        mini.create_with(Settings { conflict, ..TestCluster::settings("quorum", 1, 16) });
    let keys = keys_by_node(&mini, keyspace, 100);
    mini.clock_offsets_ms.insert(NodeId(1), 3_600_000);
    mini.stop(NodeId(4), false, 0);
    mini.advance_time(10_000_000);
    let tree_key = &keys[&4][0];
    let response = mini.execute(1, keyspace, put(tree_key, "of the future", Level::Any));
    assert!(matches!(response, Response::Error(RequestError::ClockSkew { .. })), "{response:?}");
    assert!(receipt(mini.execute(2, keyspace, put(tree_key, "oak", Level::Any))).is_deferred);
}

#[test]
fn deferred_writes_for_a_dead_node_do_not_block_other_nodes() {
    let mut mini = TestCluster::new(builtin_engine, 3);
    let keyspace = mini.create("quorum", 1, 16);
    let keys = keys_by_node(&mini, keyspace, 200);
    mini.stop(NodeId(2), false, 0);
    mini.stop(NodeId(3), false, 0);
    mini.advance_time(10_000_000);
    let value = Some(Bytes::from(vec![1; 30_000]));
    let dead_node_keys = keys[&2].iter().take(20).zip(1..);
    for (key, operation) in dead_node_keys.chain([(&keys[&3][0], u64::MAX)]) {
        let entry = Entry { value: value.clone(), ..entry(key, None) };
        let Request::Write(deferred_write) = write(vec![entry], Level::Any, true) else {
            unreachable!()
        };
        let deferred_write = deferred_write.with_operation(OperationId(operation));
        assert!(receipt(mini.execute(1, keyspace, Request::Write(deferred_write))).is_deferred);
    }
    mini.start(NodeId(3));
    mini.advance_time(30_000_000);
    let result = page(mini.execute(3, keyspace, get(&keys[&3][0], Level::ONE)));
    assert_eq!(result.entries[0].values.len(), 1, "the deferred write must be forwarded");
    mini.start(NodeId(2));
    mini.advance_time(60_000_000);
    for key in keys[&2].iter().take(20) {
        let result = page(mini.execute(2, keyspace, get(key, Level::ONE)));
        assert_eq!(result.entries[0].values.len(), 1, "the deferred write must be forwarded");
    }
}

#[test]
fn missed_large_values_are_sent_in_bounded_messages() {
    let mut mini = TestCluster::new(builtin_engine, 3);
    let keyspace = mini.create("quorum", 3, 1);
    mini.stop(NodeId(3), false, 0);
    mini.advance_time(10_000_000);
    let value = Some(Bytes::from(vec![1; 256 << 10]));
    for number in 0..60 {
        let entry = Entry { value: value.clone(), ..entry(&key(&format!("{number}"), ""), None) };
        receipt(mini.execute(1, keyspace, write(vec![entry], Level::Quorum, true)));
    }
    mini.start(NodeId(3));
    mini.advance_time(10_000_000);
    let full_span = Span { start: Bytes::new(), end: None };
    assert_eq!(scan_store(&mini, 3, ColumnFamily::Records(keyspace), full_span).len(), 60);
    assert!(mini.message_bytes_max < 4 << 20, "{} bytes", mini.message_bytes_max);
}
