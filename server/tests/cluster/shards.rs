//! Tests nodes that have different numbers of threads, and so of shards.

use super::half_alive::gauge;
use super::node::{NodeProcess, wait_until};
use super::recover::status;
use super::three_nodes::block_on;
use futures_util::future::join_all;
use treering_replication::quorum::metrics::{HINTS_DELIVERED, HINTS_STORED};
use treering_server::client::Client;

const KEY_COUNT: u64 = 300;

/// Returns the sum of a gauge over the nodes that are up.
fn gauge_total(node: &NodeProcess, name: &str) -> u64 {
    let status = status(node);
    (1..=status["nodes"].as_array().unwrap().len()).map(|id| gauge(&status, id, name)).sum()
}

fn restart(node: &mut NodeProcess, threads: &str) {
    node.kill();
    let position = node.flags.iter().position(|flag| flag == "--threads").unwrap();
    node.flags[position + 1] = threads.to_owned();
    node.launch();
}

#[test]
fn hints_and_data_survive_a_change_of_the_thread_count() {
    let first = NodeProcess::start(&["--threads", "1"]);
    let seed = first.peer_address.clone();
    let [second, third] =
        ["3", "2"].map(|it| NodeProcess::start(&["--join", &seed, "--threads", it]));
    let mut nodes = [first, second, third];
    nodes[2].wait_for_rebalancing();
    nodes[2].kill();
    let addresses = [0, 1].map(|index| nodes[index].client_address.clone());
    block_on(async {
        let keyspace = Client::connect(addresses.clone()).await.unwrap().keyspace("default");
        let puts = (0..KEY_COUNT).map(|number| keyspace.put(number.to_string(), "600"));
        join_all(puts).await.into_iter().for_each(|result| drop(result.unwrap()));
    });
    wait_until("all hints are stored", || gauge_total(&nodes[0], HINTS_STORED) >= KEY_COUNT);

    // Each delivery now spans several shards of the receiver.
    for (node, threads) in nodes.iter_mut().zip(["4", "1", "5"]) {
        restart(node, threads);
    }
    wait_until("all hints are delivered", || gauge_total(&nodes[0], HINTS_DELIVERED) >= KEY_COUNT);
    nodes[0].cli_ok(&["compare", "--wait"]);
    nodes[0].kill();
    block_on(async {
        let client = Client::connect([nodes[2].client_address.clone()]).await.unwrap();
        for number in 0..KEY_COUNT {
            let response = client.keyspace("default").get(number.to_string()).await.unwrap();
            assert_eq!(response.value(), Some(&b"600"[..]));
        }
    });
}
