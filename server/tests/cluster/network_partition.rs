//! Tests a network partition. Each node runs in its own network namespace, which requires root.

use super::formation::wait_for_voters;
use super::network::Network;
use super::node::{NodeProcess, wait_until};

/// Reads `key` at `QUORUM`, and returns its sorted siblings (concurrent values) and its causal
/// context.
fn values(node: &NodeProcess, key: &str) -> (Vec<String>, String) {
    let response: serde_json::Value =
        serde_json::from_str(&node.cli_ok(&["get", key, "--json", "--level", "quorum"])).unwrap();
    let values = response["values"].as_array().unwrap().iter();
    let mut values: Vec<String> =
        values.map(|sibling| sibling["value"].as_str().unwrap().to_owned()).collect();
    values.sort_unstable();
    (values, response["context"].as_str().unwrap().to_owned())
}

#[test]
#[ignore = "ci"]
fn writes_on_both_sides_of_a_partition_are_kept() {
    let Some(network) = Network::new(3) else { return };
    let first = NodeProcess::start_on(network.machine(0), &[]);
    let seed = first.peer_address.clone();
    let [second, third] =
        [1, 2].map(|index| NodeProcess::start_on(network.machine(index), &["--join", &seed]));
    third.wait_for_rebalancing();
    wait_for_voters(&[&first, &second, &third]);
    first.cli_ok(&["put", "ash", "here"]);
    first.cli_ok(&["put", "elm", "here", "--level", "all"]);

    network.disconnect(2);
    let level_one = ["--level", "one"];
    third.cli_ok(&[&["put", "oak", "from the third"], &level_one[..]].concat());
    second.cli_ok(&[&["put", "oak", "from the second"], &level_one[..]].concat());
    // This side has a majority of the replicas, so a quorum write succeeds.
    first.cli_ok(&["delete", "elm"]);
    wait_until("the third node detects that it is isolated", || {
        let output = third.cli(&["get", "ash"]);
        String::from_utf8(output.stderr).unwrap().contains("1 of 3 replicas")
    });

    network.reconnect(2);
    wait_until("all nodes can reach each other", || {
        let read_all = ["get", "ash", "--level", "all"];
        [&first, &second, &third].iter().all(|node| node.cli(&read_all).status.success())
    });
    let expected_siblings = ["from the second", "from the third"];
    let (siblings, context) = values(&third, "oak");
    assert_eq!(siblings, expected_siblings);
    second.cli_ok(&["put", "oak", "both have seen it", "--context", &context]);
    for node in [&first, &second, &third] {
        assert_eq!(values(node, "oak").0, ["both have seen it"]);
        assert_eq!(values(node, "ash").0, ["here"]);
        assert!(values(node, "elm").0.is_empty());
    }
    wait_until("the delete reaches the third node", || {
        third.cli_err(&["get", "elm", "--level", "one"]).contains("no value")
    });
}
