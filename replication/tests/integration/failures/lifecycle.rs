//! Node restarts, replica set changes and dropped keyspaces, with work in flight.
//!
//! The tests drive a `TestCluster`. `stop(node, loses_power, seed)` crashes a node. The last
//! argument of `write` is `is_synced`. `held` collects the messages sent over links that are down.

use super::helpers::{get, put, receipt, replica_ids, scan_store};
use crate::common::{TestCluster, entry, key, page, values, write};
use bytes::Bytes;
use treering_replication::base::ids::NodeId;
use treering_replication::cluster::Command;
use treering_replication::node::builtin_engine;
use treering_replication::placement::NodeSpec;
use treering_replication::protocol::RequestId;
use treering_replication::request::Level;
use treering_replication::storage::{ColumnFamily, Span, StoreError, StoreRequest};

#[test]
fn late_responses_to_a_previous_process_acknowledge_no_write() {
    // If message ids restarted with the process, a late response could acknowledge a different
    // write.
    let mut mini = TestCluster::new(builtin_engine, 3);
    let keyspace = mini.create("quorum", 3, 1);
    mini.cut = [2, 3].map(|node| (NodeId(node), NodeId(1))).into();
    for number in 0..100 {
        mini.submit(1, keyspace, put(&key(&format!("old {number}"), ""), "oak", Level::Quorum));
    }
    let late_messages = std::mem::take(&mut mini.held);
    assert!(late_messages.len() >= 200);
    mini.stop(NodeId(1), false, 0);
    mini.partition(&[1], &[2, 3]);
    mini.start(NodeId(1));
    let new_write = |number| put(&key(&format!("new {number}"), ""), "elm", Level::Quorum);
    let in_flight: Vec<RequestId> =
        (0..100).map(|number| mini.submit(1, keyspace, new_write(number))).collect();
    for (from, to, message) in late_messages {
        mini.deliver(from, to, message);
    }
    for request in in_flight {
        assert_eq!(mini.take_response(request), None, "no other replica has the write");
    }
}

#[test]
fn acknowledgement_from_before_a_replica_set_change_is_ignored() {
    // A replica could acknowledge the write, leave the replica set, drop the tablet, and then
    // rejoin without the write.
    let mut mini = TestCluster::new(builtin_engine, 4);
    let keyspace = mini.create("quorum", 3, 1);
    let old_replicas = replica_ids(&mini, keyspace, 0);
    let (coordinator, silent, leaving) = (old_replicas[0], old_replicas[1], old_replicas[2]);
    mini.cut.insert((NodeId(silent), NodeId(coordinator)));
    let request = mini.submit(coordinator, keyspace, put(&key("tree", ""), "oak", Level::All));
    let late_messages = std::mem::take(&mut mini.held);
    mini.partition(&[coordinator], &[silent]);
    mini.command(&Command::ChangeNode(NodeSpec::new(NodeId(leaving), 0, "east", "a")));
    mini.broadcast_state();
    for (from, to, message) in late_messages {
        mini.deliver(from, to, message);
    }
    assert_eq!(
        mini.take_response(request),
        None,
        "n{silent} has not acknowledged the write in the current epoch"
    );
}

#[test]
fn write_held_only_by_a_former_replica_survives_tombstone_purging() {
    let mut mini = TestCluster::new(builtin_engine, 4);
    let keyspace = mini.create("quorum", 3, 1);
    let old_replicas = replica_ids(&mini, keyspace, 0);
    let leaving_node = old_replicas[0];
    let (unreplicated_key, deleted_key) = (key("only", ""), key("grave", ""));
    // One write reaches only this node. A later deletion reaches all replicas.
    mini.partition(&[leaving_node], &old_replicas[1..]);
    receipt(mini.execute(leaving_node, keyspace, put(&unreplicated_key, "oak", Level::ONE)));
    mini.cut.clear();
    mini.held.clear();
    receipt(mini.execute(
        leaving_node,
        keyspace,
        write(vec![entry(&deleted_key, None)], Level::All, true),
    ));
    mini.stop(NodeId(leaving_node), false, 0);
    mini.command(&Command::ChangeNode(NodeSpec::new(NodeId(leaving_node), 0, "east", "a")));
    mini.broadcast_state();
    mini.advance_time(200_000_000);
    assert!(!replica_ids(&mini, keyspace, 0).contains(&leaving_node));
    mini.start(NodeId(leaving_node));
    mini.advance_time(20_000_000);
    let full_span = Span { start: Bytes::new(), end: None };
    let records = ColumnFamily::Records(keyspace);
    assert_eq!(
        scan_store(&mini, leaving_node, records, full_span.clone()),
        [],
        "the former replica must have handed over its records"
    );
    let result =
        page(mini.execute(old_replicas[1], keyspace, get(&unreplicated_key, Level::Quorum)));
    assert_eq!(values(&result), [Some("oak")]);
    // After the handover, the tombstone can be purged.
    mini.advance_time(200_000_000);
    for node in replica_ids(&mini, keyspace, 0) {
        assert_eq!(
            scan_store(&mini, node, ColumnFamily::EngineState(keyspace), full_span.clone()),
            []
        );
    }
}

#[test]
fn dropping_a_keyspace_completes_in_flight_requests() {
    for engine in ["quorum", "local"] {
        let mut mini = TestCluster::new(builtin_engine, 4);
        let keyspace = mini.create(engine, 3, 1);
        let tree_key = key("tree", "");
        for node in 1..=4 {
            let others: Vec<u64> = (1..=4).filter(|other| *other != node).collect();
            mini.partition(&[node], &others);
        }
        let submit = |mini: &mut TestCluster, node, request| mini.submit(node, keyspace, request);
        let level = if engine == "quorum" { Level::All } else { Level::ONE };
        let mut in_flight = Vec::new();
        for node in 1..=4 {
            in_flight.push(submit(&mut mini, node, put(&tree_key, "oak", level)));
            in_flight.push(submit(&mut mini, node, get(&tree_key, level)));
        }
        mini.command(&Command::DropKeyspace(keyspace));
        mini.broadcast_state();
        mini.advance_time(5_000_000);
        for request in in_flight {
            assert!(
                mini.take_response(request).is_some(),
                "{engine}: {request:?} never received a response"
            );
        }
    }
}

#[test]
fn dropped_keyspace_is_removed_from_every_store() {
    // When the keyspace is dropped, one node has a full disk and another is down.
    let mut mini = TestCluster::new(builtin_engine, 4);
    let keyspace = mini.create("quorum", 3, 8);
    mini.stop(NodeId(4), false, 0);
    for number in 0..50 {
        let request = write(vec![entry(&key(&format!("{number}"), ""), None)], Level::TWO, true);
        mini.execute(1, keyspace, request);
    }
    mini.advance_time(3_000_000);
    let prefix_range = |column_family, prefix: &[u8]| (column_family, Span::prefix(prefix));
    let id = keyspace.0.to_be_bytes();
    let mut ranges = vec![
        prefix_range(ColumnFamily::Records(keyspace), b""),
        prefix_range(ColumnFamily::LeafDigests(keyspace), b""),
        prefix_range(ColumnFamily::EngineState(keyspace), b""),
    ];
    ranges.extend(
        b"fhrw".map(|kind| prefix_range(ColumnFamily::System, &[&[kind], &id[..]].concat())),
    );
    let remaining = |mini: &TestCluster| -> Vec<(u64, ColumnFamily, usize)> {
        let all = mini.nodes.keys().flat_map(|node| ranges.iter().map(|range| (node.0, range)));
        let count = |(node, (column_family, span)): (u64, &(ColumnFamily, Span))| {
            (node, *column_family, scan_store(mini, node, *column_family, span.clone()).len())
        };
        all.map(count).filter(|count_entry| count_entry.2 > 0).collect()
    };
    assert!(
        remaining(&mini).iter().any(|count_entry| count_entry.1 == ColumnFamily::System),
        "the setup must create hints"
    );
    let fails = |request: &StoreRequest| {
        matches!(request, StoreRequest::Write { .. } | StoreRequest::WriteIf { .. })
            .then_some(StoreError::NoSpace)
    };
    mini.failing.insert(NodeId(1), fails);
    mini.command(&Command::DropKeyspace(keyspace));
    mini.broadcast_state();
    mini.advance_time(1_000_000);
    mini.failing.clear();
    mini.start(NodeId(4));
    mini.advance_time(5_000_000);
    assert_eq!(remaining(&mini), []);
}
