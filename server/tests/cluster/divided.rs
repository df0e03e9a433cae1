//! Tests a network partition. Each node runs in its own network namespace, which requires root.

use super::node::{Node, until};
use super::wires::Wires;

/// Reads `key` at `QUORUM`, and returns its sorted values and its causal context.
fn values(node: &Node, key: &str) -> (Vec<String>, String) {
    let found: serde_json::Value =
        serde_json::from_str(&node.say(&["get", key, "--json", "--level", "quorum"])).unwrap();
    let values = found["values"].as_array().unwrap().iter();
    let mut values: Vec<String> =
        values.map(|it| it["value"].as_str().unwrap().to_owned()).collect();
    values.sort_unstable();
    (values, found["context"].as_str().unwrap().to_owned())
}

#[test]
fn both_sides_of_a_cut_write_and_nothing_is_lost() {
    let Some(wires) = Wires::new(3) else { return };
    let first = Node::start_on(wires.machine(0), &[]);
    let seed = first.peer.clone();
    let [second, third] = [1, 2].map(|at| Node::start_on(wires.machine(at), &["--join", &seed]));
    third.status_at_rest();
    first.say(&["put", "ash", "here"]);
    first.say(&["put", "elm", "here", "--level", "all"]);

    wires.cut(2);
    let at_one = ["--level", "one"];
    third.say(&[&["put", "oak", "from the third"], &at_one[..]].concat());
    second.say(&[&["put", "oak", "from the second"], &at_one[..]].concat());
    // This side has a majority of the replicas, so a quorum write succeeds.
    first.say(&["delete", "elm"]);
    until("the third node detects that it is isolated", || {
        let output = third.ask(&["get", "ash"]);
        String::from_utf8(output.stderr).unwrap().contains("1 of 3 replicas")
    });

    wires.mend(2);
    until("all nodes can reach each other", || {
        let read_all = ["get", "ash", "--level", "all"];
        [&first, &second, &third].iter().all(|node| node.ask(&read_all).status.success())
    });
    let both = ["from the second", "from the third"];
    let (found, context) = values(&third, "oak");
    assert_eq!(found, both);
    second.say(&["put", "oak", "both have seen it", "--context", &context]);
    for node in [&first, &second, &third] {
        assert_eq!(values(node, "oak").0, ["both have seen it"]);
        assert_eq!(values(node, "ash").0, ["here"]);
        assert!(values(node, "elm").0.is_empty());
    }
    until("the delete reaches the third node", || {
        third.refuse(&["get", "elm", "--level", "one"]).contains("no value")
    });
}
