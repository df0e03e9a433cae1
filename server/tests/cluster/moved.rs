//! Tests nodes that restart after the cluster has removed them, or with new addresses.

use super::many::three;
use super::node::{Node, run, until};
use std::collections::BTreeSet;

fn status(node: &Node) -> serde_json::Value {
    serde_json::from_str(&node.say(&["status", "--json"])).unwrap()
}

/// Creates a keyspace, retrying until the cluster has a metadata leader.
fn change(node: &Node, name: &str) {
    let create = ["keyspace", "create", name, "--node", &node.client];
    until("the cluster accepts a metadata change", || {
        let output = run(&create);
        let said = String::from_utf8(output.stderr).unwrap();
        // An earlier attempt may have succeeded even though its response was lost.
        output.status.success() || said.contains("already")
    });
}

#[test]
fn a_node_that_was_removed_while_it_was_down_is_told_so() {
    let mut nodes = three();
    let refused = nodes[0].refuse(&["node", "remove", "3", "--dead"]);
    assert!(refused.contains("is not dead"), "{refused}");
    nodes[2].kill();
    nodes[0].say(&["keyspace", "factor", "default", "2"]);
    nodes[0].say(&["node", "remove", "3", "--dead"]);
    // The node must detect its removal with and without `--join`.
    for flags in [&["--join", &nodes[1].peer.clone()][..], &[]] {
        nodes[2].set_flags(flags);
        let said = nodes[2].begin_in_vain();
        assert!(said.contains("was removed from the cluster"), "{said}");
    }
}

#[test]
fn nodes_that_have_all_moved_at_once_find_each_other_by_one_address() {
    let mut nodes = three();
    until("all nodes are voters", || {
        let status = status(&nodes[0]);
        status["nodes"].as_array().unwrap().iter().all(|node| node["is_voter"] == true)
    });
    nodes[1].say(&["put", "oak", "600 years"]);
    for node in &mut nodes {
        node.kill();
        node.change_place();
    }
    let seed = nodes[0].peer.clone();
    nodes[1].set_flags(&["--join", &seed]);
    nodes[2].set_flags(&["--join", &seed]);
    nodes.iter_mut().for_each(Node::begin);
    change(&nodes[2], "forest");
    let places: BTreeSet<String> = nodes.iter().map(|node| node.peer.clone()).collect();
    for node in &nodes {
        until("the metadata has the new addresses", || {
            let status = status(node);
            let nodes = status["nodes"].as_array().unwrap().iter();
            let known = nodes.map(|it| it["peer_address"].as_str().unwrap().to_owned());
            known.collect::<BTreeSet<_>>() == places
        });
        until("the data is readable", || {
            run(&["get", "oak", "--node", &node.client]).stdout == b"600 years\n"
        });
    }
}
