//! Tests of the `local` replication engine, which keeps a separate, unreplicated map on each node.
//!
//! The tests drive a `TestCluster`. `stop(node, loses_power, seed)` crashes a node. The last
//! argument of `write` is `is_synced`. The field `seen` is the causal context.

use crate::common::{TestCluster, entry, invalid_message, key, page, read, values, write};
use treering_replication::base::ids::{KeyspaceId, NodeId};
use treering_replication::cluster::Command;
use treering_replication::node::builtin_engine;
use treering_replication::placement::NodeSpec;
use treering_replication::request::{
    Entry, Level, ReadTarget, RequestError, Response, VALUE_BYTES_MAX,
};
use treering_replication::storage::{
    Key, PageLimits, Span, Store, StoreError, StoreRequest, StoreResponse,
};
use treering_replication::version::CausalContext;

fn local_cluster(node_count: u64) -> (TestCluster, KeyspaceId) {
    let mut mini = TestCluster::new(builtin_engine, node_count);
    let keyspace = mini.create("local", 1, 4);
    (mini, keyspace)
}

fn put(
    mini: &mut TestCluster,
    keyspace: KeyspaceId,
    key: &Key,
    value: &'static str,
    is_synced: bool,
) {
    let request = write(vec![entry(key, Some(value))], Level::ONE, is_synced);
    let response = mini.execute(1, keyspace, request);
    let Response::Written(receipt) = response else { panic!("{response:?}") };
    assert_eq!(receipt.replica_count, 1);
}

fn get(mini: &mut TestCluster, node: u64, keyspace: KeyspaceId, key: &Key) -> Option<String> {
    let target = ReadTarget::key(key.clone());
    let page = page(mini.execute(node, keyspace, read(target, Level::ONE)));
    assert_eq!(&page.entries[0].key, key);
    values(&page)[0].map(str::to_owned)
}

#[test]
fn put_and_delete_affect_only_the_local_node() {
    let (mut mini, keyspace) = local_cluster(2);
    let (tree_key, ring_key) = (key("tree", ""), key("ring", ""));
    put(&mut mini, keyspace, &tree_key, "oak", false);
    put(&mut mini, keyspace, &tree_key, "elm", false);
    assert_eq!(
        get(&mut mini, 1, keyspace, &tree_key).as_deref(),
        Some("elm"),
        "the last write wins"
    );
    assert_eq!(get(&mut mini, 1, keyspace, &ring_key), None);
    mini.advance_time(10_000_000);
    assert_eq!(
        get(&mut mini, 2, keyspace, &tree_key),
        None,
        "the write must not reach another node"
    );
    mini.execute(1, keyspace, write(vec![entry(&tree_key, None)], Level::ONE, false));
    assert_eq!(get(&mut mini, 1, keyspace, &tree_key), None);
}

#[test]
fn paged_scan_returns_each_key_once() {
    let (mut mini, keyspace) = local_cluster(1);
    let sort_keys: Vec<String> = (0..100).map(|number| format!("{number:03}")).collect();
    let entries = sort_keys.iter().map(|sort| entry(&key("tree", sort), Some("oak"))).collect();
    mini.execute(1, keyspace, write(entries, Level::ONE, false));
    put(&mut mini, keyspace, &key("tre", "e"), "of another partition", false);
    put(&mut mini, keyspace, &key("treee", ""), "of another partition", false);
    for bytes_max in [0, 1, 100, 333, 1 << 20] {
        let mut span = Span::partition(b"tree");
        let (mut scanned, mut page_count) = (Vec::new(), 0);
        loop {
            let target =
                ReadTarget::Span { span: span.clone(), limits: PageLimits::bytes(bytes_max) };
            let page = page(mini.execute(1, keyspace, read(target, Level::ONE)));
            assert!(values(&page).iter().all(|value| *value == Some("oak")));
            scanned.extend(page.entries.into_iter().map(|scanned| scanned.key));
            page_count += 1;
            let Some(next) = page.next else { break };
            span.start = next;
        }
        let expected: Vec<Key> = sort_keys.iter().map(|sort| key("tree", sort)).collect();
        assert_eq!(scanned, expected, "in pages of {bytes_max} bytes");
        let page_count_expected = match bytes_max {
            0 | 1 => 100..=100,
            1_048_576 => 1..=1,
            _ => 2..=99,
        };
        assert!(
            page_count_expected.contains(&page_count),
            "{page_count} pages of {bytes_max} bytes"
        );
    }
}

#[test]
fn unsupported_requests_are_rejected_without_writing() {
    let (mut mini, keyspace) = local_cluster(2);
    let tree_key = key("tree", "");
    let plain = || entry(&tree_key, Some("oak"));
    let with_context = Entry { seen: Some(CausalContext::EMPTY), ..plain() };
    let with_ttl = Entry { expires: Some(u64::MAX), ..plain() };
    for (entry, level, missing) in [
        (plain(), Level::Linearizable, "linearizable"),
        (plain(), Level::LocalQuorum, "datacenter-aware"),
        (plain(), Level::EachQuorum, "datacenter-aware"),
        (plain(), Level::TWO, "has only 1"),
        (with_context, Level::ONE, "contexts"),
        (with_ttl, Level::ONE, "does not support TTLs"),
    ] {
        let message = invalid_message(mini.execute(1, keyspace, write(vec![entry], level, false)));
        assert!(message.contains("\"local\"") && message.contains(missing), "{message}");
    }
    for level in [Level::Linearizable, Level::LocalQuorum, Level::EachQuorum, Level::TWO] {
        let target = ReadTarget::key(tree_key.clone());
        let message = invalid_message(mini.execute(1, keyspace, read(target, level)));
        assert!(message.contains("\"local\""), "{message}");
    }
    assert_eq!(get(&mut mini, 1, keyspace, &tree_key), None);
}

#[test]
fn node_can_be_drained_without_copying() {
    // A tablet move must not wait forever for a report that the copy is complete.
    let (mut mini, keyspace) = local_cluster(3);
    for node in [1, 2].map(NodeId) {
        mini.command(&Command::ChangeNode(NodeSpec::new(node, 0, "east", "a")));
        mini.broadcast_state();
        mini.advance_time(5_000_000);
        assert!(!mini.cluster.is_moving(), "{:?}", mini.cluster);
        mini.command(&Command::RemoveNode { node, is_dead: false });
    }
    assert!(mini.cluster.keyspace(keyspace).unwrap().is_held_by(NodeId(3)));
}

#[test]
fn receipt_reports_one_replica_and_whether_it_synced() {
    let (mut mini, keyspace) = local_cluster(1);
    for is_synced in [false, true] {
        let request = write(vec![entry(&key("tree", ""), Some("oak"))], Level::ONE, is_synced);
        let response = mini.execute(1, keyspace, request);
        let Response::Written(receipt) = response else { panic!("{response:?}") };
        let counts = (receipt.replica_count, receipt.rack_count, receipt.synced_count);
        assert_eq!(counts, (1, 1, u8::from(is_synced)));
    }
}

/// A store that fails every call.
struct FailingStore;

impl Store for FailingStore {
    fn execute(&self, _: &StoreRequest) -> Result<StoreResponse, StoreError> {
        Err(StoreError::Failed)
    }
}

#[test]
fn failed_store_write_reports_an_unknown_outcome() {
    let (mut mini, keyspace) = local_cluster(1);
    mini.nodes.get_mut(&NodeId(1)).unwrap().1 = Box::new(FailingStore);
    let request = || write(vec![entry(&key("tree", ""), Some("oak"))], Level::ONE, false);
    let response = mini.execute(1, keyspace, request());
    assert!(matches!(response, Response::Error(RequestError::Unknown { .. })), "{response:?}");
    let response = mini.execute(1, keyspace, read(ReadTarget::key(key("tree", "")), Level::ONE));
    assert!(matches!(response, Response::Error(RequestError::StoreFailed { .. })), "{response:?}");
}

#[test]
fn write_limits_are_enforced() {
    let (mut mini, keyspace) = local_cluster(1);
    let put = |partition| entry(&key(partition, ""), Some("oak"));
    let large = Entry::put(&key("tree", ""), vec![0; VALUE_BYTES_MAX + 1]);
    for (entries, limit) in [
        (vec![], "without entries"),
        (vec![put("tree"), put("ring")], "one partition"),
        (vec![put("tree"), put("tree")], "twice"),
        (vec![large], "bytes; the limit is"),
    ] {
        let message = invalid_message(mini.execute(1, keyspace, write(entries, Level::ONE, false)));
        assert!(message.contains(limit), "{message}");
    }
}

#[test]
fn single_node_keeps_keyspace_and_data_across_a_restart() {
    // A process crash loses no writes, synced or not. With no peers, the node must recover its
    // keyspaces from its own store.
    let (mut mini, keyspace) = local_cluster(1);
    let tree_key = key("tree", "");
    put(&mut mini, keyspace, &tree_key, "oak", false);
    mini.stop(NodeId(1), false, 0);
    mini.start(NodeId(1));
    assert_eq!(get(&mut mini, 1, keyspace, &tree_key).as_deref(), Some("oak"));
}

#[test]
fn power_loss_discards_only_a_suffix_of_unsynced_writes() {
    let mut survivor_counts = std::collections::BTreeSet::new();
    for seed in 0..40 {
        let (mut mini, keyspace) = local_cluster(1);
        let keys: Vec<Key> = (0..6).map(|number| key(&format!("tree {number}"), "")).collect();
        for (number, key) in keys.iter().enumerate() {
            put(&mut mini, keyspace, key, "oak", number == 2);
        }
        mini.stop(NodeId(1), true, seed);
        mini.start(NodeId(1));
        let survived = keys.iter().map(|key| get(&mut mini, 1, keyspace, key).is_some());
        let survived: Vec<bool> = survived.collect();
        let count = survived.iter().take_while(|has_survived| **has_survived).count();
        assert!(
            count >= 3,
            "seed {seed}: the synced third write and all earlier writes must survive"
        );
        assert!(!survived[count..].contains(&true), "seed {seed}: {survived:?}");
        survivor_counts.insert(count);
    }
    assert_eq!(
        survivor_counts,
        (3..=6).collect(),
        "every possible number of surviving writes must occur"
    );
}
