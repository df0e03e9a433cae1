//! Tests the background traffic and the failure detection of a large cluster of real processes. The
//! nodes share a network namespace, whose counters then show all of their traffic. Requires root.

use crate::network::Network;
use crate::node::{NodeProcess, wait_until};
use crate::recover::status;
use std::time::{Duration, Instant};

/// Returns the IP packets and bytes per second that each node sends, on average.
fn idle_traffic(nodes: &[NodeProcess]) -> [u64; 2] {
    let read = || {
        let path = format!("/proc/{}/net/dev", nodes[0].process().id());
        let table = std::fs::read_to_string(path).unwrap();
        let loopback = table.lines().find_map(|line| line.trim().strip_prefix("lo:")).unwrap();
        let mut counters = loopback.split_whitespace().map(|it| it.parse::<u64>().unwrap());
        let bytes = counters.next().unwrap();
        ([counters.next().unwrap(), bytes], Instant::now())
    };
    std::thread::sleep(Duration::from_secs(10));
    let (before, start) = read();
    std::thread::sleep(Duration::from_secs(20));
    let (after, end) = read();
    let node_seconds = (end - start).as_secs_f64() * nodes.len() as f64;
    [0, 1].map(|index| ((after[index] - before[index]) as f64 / node_seconds) as u64)
}

#[test]
#[ignore = "runs 45 nodes for several minutes"]
fn idle_traffic_does_not_grow_from_10_to_45_nodes() {
    let Some(network) = Network::new(1) else { return };
    let mut nodes: Vec<NodeProcess> = Vec::new();
    let mut baseline = None;
    for node_count in [10, 45] {
        while nodes.len() < node_count {
            let seed = nodes.first().map(|first| first.peer_address.clone()).unwrap_or_default();
            let mut node = NodeProcess::new(&["--join", &seed]);
            node.namespace = Some(network.machine(0).namespace.clone());
            node.launch();
            if nodes.is_empty() {
                node.cli_ok(&["keyspace", "drop", "default"]);
            }
            nodes.push(node);
        }
        // The keyspace exists only for the measurement. On 2 cores, moving its tablets to 35 nodes
        // takes 10 minutes, and its idle replicas leave too little CPU time for an election.
        nodes[0].cli_ok(&["keyspace", "create", "idle"]);
        nodes[node_count - 1].wait_for_rebalancing();
        let [packets, bytes] = idle_traffic(&nodes);
        println!("{node_count} nodes: each sends {packets} packets and {bytes} bytes per second");
        let [base_packets, base_bytes] = *baseline.get_or_insert([packets, bytes]);
        assert!(2 * packets < 3 * base_packets && 2 * bytes < 3 * base_bytes);
        nodes[0].cli_ok(&["keyspace", "drop", "idle"]);
    }

    // Learners keep their leader although its heartbeats pause for longer than their timeout of
    // 2 s, and they follow its successor.
    let leader = status(&nodes[39])["leader"].as_u64().unwrap();
    assert!(nodes.iter().all(|node| status(node)["leader"] == leader));
    nodes.remove(leader as usize - 1).kill();
    for node in &nodes {
        wait_until("the node has a new leader", || {
            status(node)["leader"].as_u64().is_some_and(|id| ![0, leader].contains(&id))
        });
    }
    nodes[38].cli_ok(&["keyspace", "create", "orders"]);
    nodes[20].cli_ok(&["put", "oak", "600 years", "--keyspace", "orders"]);
}
