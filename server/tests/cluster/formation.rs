//! The test harness: forms clusters.

use super::node::{NodeProcess, wait_until};
use super::recover::voters;

/// Starts a cluster without keyspaces, so that no tablets move, and waits for its voters.
pub(crate) fn start_nodes(count: usize, flags: &[&str]) -> Vec<NodeProcess> {
    let mut nodes = vec![NodeProcess::start(flags)];
    nodes[0].cli_ok(&["keyspace", "drop", "default"]);
    while nodes.len() < count {
        nodes.push(NodeProcess::start(&[flags, &["--join", &nodes[0].peer_address]].concat()));
    }
    wait_for_voters(&Vec::from_iter(&nodes));
    nodes
}

/// Like [`start_nodes`], without flags.
pub(crate) fn start_array<const N: usize>() -> [NodeProcess; N] {
    start_nodes(N, &[]).try_into().ok().unwrap()
}

/// Waits until the cluster can lose a minority. A node serves before it is promoted to a voter.
pub(crate) fn wait_for_voters(nodes: &[&NodeProcess]) {
    let count = if nodes.len() < 5 { 3 } else { 5 };
    for node in nodes.iter().filter(|_| nodes.len() >= count) {
        wait_until("all voters are promoted", || voters(node).len() == count);
    }
}
