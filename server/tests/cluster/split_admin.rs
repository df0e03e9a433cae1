//! Tablet splits as an operator requests and observes them.

use super::formation::start_array;
use super::http::metric;
use super::node::{NodeProcess, wait_until};
use super::three_nodes::block_on;
use serde_json::Value;
use treering_client::proto::StatusRequest;
use treering_client::proto::admin_client::AdminClient;

fn ok(node: &NodeProcess, line: &str) -> String {
    node.cli_ok(&Vec::from_iter(line.split(' ')))
}

/// Returns the line of `keyspace list --json` for `name`.
fn keyspace(node: &NodeProcess, name: &str) -> Value {
    let lines = ok(node, "keyspace list --json");
    let mut keyspaces = lines.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    keyspaces.find(|it| it["name"] == name).unwrap()
}

fn await_output(node: &NodeProcess, line: &str, expected: &str) {
    wait_until(expected, || ok(node, line).contains(expected));
}

#[test]
fn split_appears_in_the_status_the_events_and_the_metrics() {
    let mut node = NodeProcess::start(&[]);
    for engine in ["quorum", "raft"] {
        ok(&node, &format!("keyspace create {engine} --engine {engine} --tablets 2"));
        ok(&node, &format!("put -k {engine} oak 600"));
        ok(&node, &format!("keyspace set-tablets {engine} 8"));
        node.wait_for_rebalancing();
        let found = keyspace(&node, engine);
        let counts = ["tablet_count", "target_tablets", "splits_left"].map(|it| &found[it]);
        assert_eq!(counts, [8, 8, 0]);
        assert_eq!(found["splits_automatically"], false);
        assert_eq!(metric(&node, &format!("keyspace_tablets{{keyspace=\"{engine}\"}}")), 8);
        for event in ["will split from 2 to 8 tablets", "has 8 tablets after"] {
            await_output(&node, "status --events", &format!("keyspace \"{engine}\" {event}"));
        }
    }
    // The restart flushes the only key, so 1 of the 8 tablets has all the data.
    assert!(node.stop());
    node.launch();
    await_output(&node, "status", "on average, and the largest");
    let found = keyspace(&node, "quorum");
    let [mean, max] = ["tablet_bytes_mean", "tablet_bytes_max"].map(|it| found[it].as_u64());
    assert!(mean > Some(0) && mean == max.map(|max| max / 8), "{found}");
}

#[test]
fn merges_and_other_invalid_counts_are_refused() {
    let node = NodeProcess::start(&[]);
    ok(&node, "keyspace create oaks --tablets 4");
    ok(&node, "keyspace create cache --engine local --tablets 4");
    for (arguments, cause) in [
        ("oaks 2 --automatic", "merging tablets is not supported"),
        ("oaks 0", "power of two"),
        ("oaks 12", "power of two"),
        ("oaks 131072", "power of two"),
        ("oaks 8 --fixed --automatic", "cannot be used with"),
        ("cache 8", "cannot split"),
        ("elms 8", "does not exist"),
    ] {
        let line = format!("keyspace set-tablets {arguments}");
        let error = node.cli_err(&Vec::from_iter(line.split(' ')));
        assert!(error.contains(cause), "{arguments}: {error}");
    }
    let found = keyspace(&node, "oaks");
    assert!(found["target_tablets"] == 4 && found["splits_automatically"] == false, "{found}");
}

#[test]
fn only_automatic_keyspaces_split_for_a_new_node() {
    let first = NodeProcess::start(&[]);
    ok(&first, "keyspace create fixed --tablets 1");
    ok(&first, "keyspace create automatic");
    assert_eq!(keyspace(&first, "automatic")["tablet_count"], 8);
    let _second = NodeProcess::start(&["--join", &first.peer_address]);
    wait_until("the keyspace splits", || keyspace(&first, "automatic")["tablet_count"] == 16);
    assert_eq!(ok(&first, "status --wait").matches("too few tablets").count(), 1);
    assert_eq!(keyspace(&first, "fixed")["tablet_count"], 1);

    ok(&first, "keyspace set-tablets fixed 1 --automatic");
    wait_until("the keyspace splits", || keyspace(&first, "fixed")["tablet_count"] == 16);
    assert!(!ok(&first, "status --wait").contains("too few tablets"));
    assert!(ok(&first, "compare --wait").contains("fixed: the replicas of all 16 tablets"));
}

#[test]
#[ignore = "ci"]
fn setting_postpones_automatic_splits_until_keyspaces_are_fixed() {
    let mut first = NodeProcess::start(&["--auto-split=false"]);
    assert!(ok(&first, "status").contains("metadata leader (--auto-split=false)"));
    ok(&first, "keyspace create kept");
    ok(&first, "keyspace create other");
    let _second = NodeProcess::start(&["--auto-split=false", "--join", &first.peer_address]);
    first.wait_for_rebalancing();
    ok(&first, "keyspace set-tablets kept 8 --fixed");
    assert_eq!(keyspace(&first, "other")["target_tablets"], 8);
    assert!(first.stop());
    first.set_flags(&[]);
    first.launch();
    await_output(&first, "status --events", "\"other\" needs 16 tablets instead of 8");
    assert_eq!(keyspace(&first, "kept")["target_tablets"], 8);
    // The second node still has the flag.
    await_output(&first, "status", "--auto-split=false");
    assert_eq!(ok(&first, "status").matches("--auto-split=false").count(), 1);
}

#[test]
#[ignore = "ci"]
fn raft_keyspace_splits_automatically_only_with_its_majorities() {
    let [first, second, mut third] = start_array();
    for engine in ["raft", "quorum"] {
        ok(&first, &format!("keyspace create {engine} --engine {engine} --factor 1 --tablets 4"));
    }
    first.wait_for_rebalancing();
    third.kill();
    [&first, &second].into_iter().for_each(|it| await_output(it, "status --events", "is down"));
    let error = first.cli_err(&["keyspace", "set-tablets", "raft", "8"]);
    assert!(error.contains("some of its tablets lack a majority"), "{error}");
    // The policy considers the keyspaces in the order of their creation.
    for name in ["raft", "quorum"] {
        ok(&first, &format!("keyspace set-tablets {name} 4 --automatic"));
    }
    wait_until("the keyspace splits", || keyspace(&first, "quorum")["tablet_count"] == 32);
    assert_eq!(keyspace(&first, "raft")["target_tablets"], 4);
    third.launch();
    wait_until("the keyspace splits", || keyspace(&first, "raft")["tablet_count"] == 32);
}

#[test]
fn node_spreads_split_tablets_over_its_threads() {
    let node = NodeProcess::start(&[]);
    ok(&node, "keyspace create oaks --tablets 1");
    ok(&node, "put -k oaks oak 600");
    ok(&node, "keyspace set-tablets oaks 8");
    await_output(&node, "status --events", "over its threads");
    assert_eq!(ok(&node, "get -k oaks oak").trim(), "600");
}

#[test]
#[ignore = "ci"]
fn split_waits_for_a_move_and_can_be_cancelled() {
    let [first, _second, mut third] = start_array();
    ok(&first, "keyspace create oaks --factor 1 --tablets 4");
    third.kill();
    ok(&first, "keyspace set-replication-factor oaks 3");
    ok(&first, "keyspace set-tablets oaks 64");
    assert!(ok(&first, "status").contains("splits to 64 tablets after its moves"));
    assert!(ok(&first, "keyspace list").contains("4 (splitting to 64)"));
    assert_eq!(metric(&first, "keyspace_target_tablets{keyspace=\"oaks\"}"), 64);
    ok(&first, "keyspace set-tablets oaks 4");
    assert!(ok(&first, "keyspace list").contains("4 (fixed)"));

    ok(&first, "keyspace set-tablets oaks 8");
    third.launch();
    assert!(ok(&first, "compare --wait").contains("oaks: the replicas of all 8 tablets"));
}

#[test]
fn caller_that_knows_no_splits_sees_the_same_tablets_and_roots_as_before() {
    let node = NodeProcess::start(&[]);
    (0..8).for_each(|number| drop(ok(&node, &format!("put key{number} value"))));
    let observe = |knows_splits| {
        let request = StatusRequest { with_roots: true, knows_splits, ..<_>::default() };
        let mut status = block_on(async {
            let admin = AdminClient::connect(format!("http://{}", node.client_address)).await;
            admin.unwrap().status(request).await.unwrap().into_inner()
        });
        (status.keyspaces.remove(0).tablets, status.nodes.remove(0).roots.remove(0).by_tablet)
    };
    let before = observe(false);
    assert!(before.1.iter().any(|root| *root != 0));
    ok(&node, "keyspace set-tablets default 64");
    node.wait_for_rebalancing();
    assert_eq!(observe(false), before);
    let (tablets, roots) = observe(true);
    assert_eq!([tablets.len(), roots.len()], [64, 64]);
}
