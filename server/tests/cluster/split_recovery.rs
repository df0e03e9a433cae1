//! Tests that tablets split by themselves, and that `treering recover` keeps their splits.

use super::clock;
use super::node::{NodeProcess, wait_until};
use super::recover::{
    KEYSPACE, Nodes, keys, lose, missing_keys, put_keys_at, recover, start_cluster, status,
};
use serde_json::Value;
use treering_replication::base::token::Token;
use treering_server::base::wire::v1::Level;

fn tablet_counts(status: &Value) -> Vec<usize> {
    let keyspaces = status["keyspaces"].as_array().unwrap();
    keyspaces.iter().map(|it| it["tablets"].as_array().unwrap().len()).collect()
}

/// Writes the keys, and waits until the replicas of `node` have them.
fn put_keys(node: &NodeProcess, keys: &[String]) {
    put_keys_at(node, keys, Level::Quorum);
    wait_until("the node has every key", || missing_keys(node, keys, Level::One).is_empty());
}

fn split(nodes: &Nodes, count: usize) {
    nodes[&1].cli_ok(&["keyspace", "set-tablets", KEYSPACE, &count.to_string()]);
    for node in nodes.values() {
        wait_until("the tablets have split", || tablet_counts(&status(node)) == [count]);
    }
}

#[test]
#[ignore = "ci"]
fn fourth_node_splits_the_keyspaces_that_have_no_fixed_count() {
    let first = NodeProcess::start(&[]);
    let join = || NodeProcess::start(&["--join", &first.peer_address]);
    let _others = [join(), join()];
    first.cli_ok(&["keyspace", "create", KEYSPACE, "--engine", "raft"]);
    first.cli_ok(&["keyspace", "create", "willows", "--tablets", "2"]);
    assert_eq!(tablet_counts(&first.wait_for_rebalancing()), [8, 8, 2]);
    let keys = keys("oak", 200);
    put_keys(&first, &keys);
    let fourth = join();
    wait_until("the tablets have split", || {
        tablet_counts(&first.wait_for_rebalancing()) == [16, 16, 2]
    });
    assert_eq!(missing_keys(&fourth, &keys, Level::Quorum), [""; 0]);
}

#[test]
#[ignore = "ci"]
fn tablets_split_when_they_exceed_the_tablet_size() {
    clock::enable();
    let mut node = NodeProcess::start(&["--tablet-size", "1MiB"]);
    node.cli_ok(&["keyspace", "create", KEYSPACE, "--replication-factor", "1", "--tablets", "1"]);
    node.cli_ok(&["keyspace", "set-tablets", KEYSPACE, "1", "--automatic"]);
    // Hashes compress poorly.
    let hash = |number: u32| format!("{:016x}", Token::of(&number.to_le_bytes()).0);
    let keys: Vec<String> =
        (0..3000).map(|key| (60 * key..60 * (key + 1)).map(hash).collect()).collect();
    put_keys(&node, &keys);
    // Only flushed data counts.
    assert!(node.stop());
    node.launch();
    let has_split = || tablet_counts(&status(&node))[1] > 1;
    clock::skip_until(std::slice::from_ref(&node), "the tablets have split", has_split);
    assert!(matches!(tablet_counts(&status(&node))[..], [8, 2..=8]));
    assert_eq!(missing_keys(&node, &keys, Level::One), [""; 0]);
}

#[test]
#[ignore = "ci"]
fn split_keyspace_keeps_its_keys_in_both_kinds_of_recovery_and_splits_again() {
    for (engine, dead) in [("quorum", &[2, 3][..]), ("raft", &[2, 3]), ("raft", &[3])] {
        let mut nodes = start_cluster(3, 2);
        nodes[&1].cli_ok(&["keyspace", "drop", KEYSPACE]);
        nodes[&1].cli_ok(&["keyspace", "create", KEYSPACE, "--tablets", "2", "--engine", engine]);
        let keys = keys("oak", 200);
        put_keys(&nodes[&1], &keys[..100]);
        split(&nodes, 8);
        put_keys(&nodes[&1], &keys[100..]);
        lose(&mut nodes, dead);
        assert_eq!(recover(&nodes[&1], dead)["keeps_metadata"], dead.len() == 1);
        let keyspace = &nodes[&1].wait_for_rebalancing()["keyspaces"][0];
        assert_eq!(keyspace["splits_automatically"], false);
        split(&nodes, 16);
        let survivor = nodes.get_mut(&1).unwrap();
        survivor.kill();
        survivor.launch();
        assert_eq!(missing_keys(survivor, &keys, Level::Quorum), [""; 0], "{engine} {dead:?}");
    }
}

#[test]
#[ignore = "ci"]
fn node_with_a_split_that_a_recovery_has_lost_exits_and_can_be_restored() {
    let mut nodes = start_cluster(5, 2);
    nodes[&1].cli_ok(&["keyspace", "factor", KEYSPACE, "5"]);
    nodes[&1].wait_for_rebalancing();
    let mut behind = lose(&mut nodes, &[5]).remove(0);
    split(&nodes, 4);
    nodes[&2].cli_ok(&["put", "oak", "acorn", "--keyspace", KEYSPACE]);
    let mut ahead = nodes.remove(&2).unwrap();
    assert!(ahead.stop());
    drop(nodes);
    behind.launch();
    recover(&behind, &[1, 3, 4]);
    let error = ahead.launch_expecting_failure();
    assert!(error.contains("metadata without that split"), "{error}");

    let _new = NodeProcess::start(&["--join", &behind.peer_address, "--replace", "2"]);
    assert_eq!(tablet_counts(&behind.wait_for_rebalancing()), [2]);
    behind.cli_ok(&["restore", ahead.data_path().to_str().unwrap(), "--merge"]);
    assert_eq!(behind.cli_ok(&["get", "oak", "--keyspace", KEYSPACE]).trim(), "acorn");
}
