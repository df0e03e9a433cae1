//! Tests nodes that restart after the cluster has removed them, or with new addresses.

use super::node::{NodeProcess, run, wait_until};
use super::recover::status;
use super::three_nodes::start_three_nodes;
use std::collections::BTreeSet;

/// Creates a keyspace, retrying until the cluster has a metadata leader.
fn create_keyspace(node: &NodeProcess, name: &str) {
    let create = ["keyspace", "create", name, "--node", &node.client_address];
    wait_until("the cluster accepts a metadata change", || {
        let output = run(&create);
        let error = String::from_utf8(output.stderr).unwrap();
        // An earlier attempt may have succeeded even though its response was lost.
        output.status.success() || error.contains("already")
    });
}

#[test]
#[ignore = "ci"]
fn node_removed_while_down_refuses_to_restart() {
    let mut nodes = start_three_nodes();
    let error = nodes[0].cli_err(&["node", "remove", "3", "--dead"]);
    assert!(error.contains("is not dead"), "{error}");
    nodes[2].kill();
    nodes[0].cli_ok(&["keyspace", "factor", "default", "2"]);
    nodes[0].cli_ok(&["node", "remove", "3", "--dead"]);
    // The node must detect its removal with and without `--join`.
    for flags in [&["--join", &nodes[1].peer_address.clone()][..], &[]] {
        nodes[2].set_flags(flags);
        let error = nodes[2].launch_expecting_failure();
        assert!(error.contains("was removed from the cluster"), "{error}");
    }
}

#[test]
#[ignore = "ci"]
fn cluster_recovers_through_one_seed_after_all_addresses_change() {
    let mut nodes = start_three_nodes();
    nodes[1].cli_ok(&["put", "oak", "600 years"]);
    for node in &mut nodes {
        node.kill();
        node.assign_new_addresses();
    }
    let seed = nodes[0].peer_address.clone();
    nodes[1].set_flags(&["--join", &seed]);
    nodes[2].set_flags(&["--join", &seed]);
    nodes.iter_mut().for_each(NodeProcess::launch);
    create_keyspace(&nodes[2], "forest");
    let addresses: BTreeSet<String> = nodes.iter().map(|node| node.peer_address.clone()).collect();
    for node in &nodes {
        wait_until("the metadata has the new addresses", || {
            let status = status(node);
            let nodes = status["nodes"].as_array().unwrap().iter();
            let known_addresses =
                nodes.map(|entry| entry["peer_address"].as_str().unwrap().to_owned());
            known_addresses.collect::<BTreeSet<_>>() == addresses
        });
        wait_until("the data is readable", || {
            run(&["get", "oak", "--node", &node.client_address]).stdout == b"600 years\n"
        });
    }
}
