//! Tests nodes that start from a copy of their data directory that has no marker file.

use super::node::{NodeProcess, wait_until};
use super::recover::{Nodes, keys, missing_keys, put_keys, start_cluster, status};
use std::time::Duration;
use treering_server::base::wire::v1::Level;

/// Returns a stopped node, with other ports, that holds a snapshot of a running node's disk.
fn snapshot(node: &NodeProcess) -> NodeProcess {
    let mut copy = NodeProcess::new(&[]);
    node.signal(libc::SIGSTOP);
    copy.restore(node.data_path().to_str().unwrap());
    node.signal(libc::SIGCONT);
    copy
}

/// Waits until the nodes have exchanged and saved the marks of their last writes.
fn await_marks() {
    // Saving a mark, sending it and saving it on the peer take up to 1 s each.
    std::thread::sleep(Duration::from_secs(4));
}

fn peer_addresses(node: &NodeProcess) -> Vec<String> {
    let status = status(node);
    let nodes = status["nodes"].as_array().unwrap().iter().filter(|it| it["is_down"] == false);
    nodes.map(|node| node["peer_address"].as_str().unwrap().to_owned()).collect()
}

fn assert_serves_at_its_addresses(nodes: &Nodes, keys: &[String]) {
    let addresses: Vec<String> = nodes.values().map(|node| node.peer_address.clone()).collect();
    for node in nodes.values() {
        wait_until("all nodes are up at their addresses", || peer_addresses(node) == addresses);
        assert_eq!(missing_keys(node, keys, Level::All), [""; 0]);
    }
}

/// Configures the copies to join only each other.
fn join_each_other(copies: &mut [NodeProcess]) {
    let seeds: Vec<String> = copies.iter().map(|copy| copy.peer_address.clone()).collect();
    let flags: Vec<&str> = seeds.iter().flat_map(|seed| ["--join", seed]).collect();
    copies.iter_mut().for_each(|copy| copy.set_flags(&flags));
}

#[test]
#[ignore = "ci"]
fn copies_of_live_nodes_are_refused_and_a_rolled_back_node_is_rebuilt() {
    let mut nodes = start_cluster(3, 4);
    let keys = keys("oak", 40);
    put_keys(&nodes[&1], &keys[..20]);
    let mut copies: Vec<NodeProcess> = nodes.values().map(snapshot).collect();
    join_each_other(&mut copies);
    for (copy, original) in copies.iter().zip(nodes.values()) {
        let error = copy.launch_expecting_failure();
        assert!(error.contains(&format!("running at {}", original.peer_address)), "{error}");
    }
    put_keys(&nodes[&1], &keys[20..]);
    assert_serves_at_its_addresses(&nodes, &keys);

    // The founder is the leader and has no `--join`. A crash alone is not taken for a rollback.
    let mut first = nodes.remove(&1).unwrap();
    first.kill();
    first.launch();
    assert_eq!(status(&first)["node"], 1);
    first.kill();
    first.restore(copies[0].data_path().to_str().unwrap());
    first.launch();
    assert_eq!(status(&first)["node"], 4);
    assert!(first.data_path().join(".stale-1/CURRENT").exists());
    first.wait_for_rebalancing();
    nodes.insert(4, first);
    assert_serves_at_its_addresses(&nodes, &keys);

    // A copy is not rebuilt if it has the only replica of a tablet.
    nodes[&2].cli_ok(&["keyspace", "create", "single", "--factor", "1", "--tablets", "4"]);
    let third = nodes.get_mut(&3).unwrap();
    third.kill();
    third.launch();
    third.kill();
    let error = copies[2].launch_expecting_failure();
    assert!(error.contains("\"single\"") && error.contains("treering restore"), "{error}");
    third.launch();
    assert_serves_at_its_addresses(&nodes, &keys);
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long"]
    fn copies_that_meet_the_live_cluster_only_later_do_not_affect_it() {
        let nodes = start_cluster(3, 4);
        let keys = keys("oak", 40);
        put_keys(&nodes[&1], &keys[..20]);
        let mut copies: Vec<NodeProcess> = nodes.values().map(snapshot).collect();
        put_keys(&nodes[&1], &keys[20..]);
        await_marks();
        // While the originals are frozen, the copies form a cluster and change its metadata.
        nodes.values().for_each(|node| node.signal(libc::SIGSTOP));
        join_each_other(&mut copies);
        copies.iter_mut().for_each(NodeProcess::launch);
        let create = ["keyspace", "create", "drill", "--tablets", "1"];
        wait_until("the copies have a leader", || {
            copies[0].cli(&create).status.success()
                || copies[0].cli_ok(&["keyspace", "list"]).contains("drill")
        });
        nodes.values().for_each(|node| node.signal(libc::SIGCONT));
        copies[0].kill();
        copies[0].set_flags(&["--join", &nodes[&2].peer_address]);
        // It exits if it finds its original, and otherwise serves with the other copies.
        let mut command = copies[0].command();
        command.stdout(std::process::Stdio::piped());
        let _ = copies[0].spawn(command).wait_until_serving();
        await_marks();
        assert_serves_at_its_addresses(&nodes, &keys);
        assert!(!nodes[&2].cli_ok(&["keyspace", "list"]).contains("drill"));
    }

    #[test]
    #[ignore = "long"]
    fn copies_taken_at_different_times_lose_nothing() {
        let nodes = start_cluster(3, 4);
        let keys = keys("oak", 60);
        let mut copies = Vec::new();
        for (node, keys) in nodes.values().zip(keys.chunks(20)) {
            put_keys(node, keys);
            await_marks();
            copies.push(snapshot(node));
        }
        drop(nodes);
        join_each_other(&mut copies);
        // The oldest starts first, so each one learns only later that it is stale.
        copies[0].launch_capturing_errors();
        for index in [0, 1] {
            copies[index + 1].launch_capturing_errors();
            let error = copies[index].wait_for_failure();
            assert!(error.contains("older copy"), "{error}");
        }
        let error = copies[0].launch_expecting_failure();
        assert!(
            error.contains("no metadata majority") && error.contains("treering restore"),
            "{error}"
        );
        copies[2].cli_ok(&["recover", "--dead", "1,2", "--yes"]);
        copies[2].wait_for_rebalancing();
        assert_eq!(missing_keys(&copies[2], &keys, Level::All), [""; 0]);
    }
}
