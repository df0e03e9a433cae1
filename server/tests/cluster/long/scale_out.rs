//! Tests adding a fourth node while clients read and write.

use crate::node::NodeProcess;
use crate::three_nodes::start_three_nodes;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use treering_random::Random;
use treering_server::client::Client;

/// Each client has its own keys, so it knows which value each must hold.
const CLIENT_COUNT: u64 = 8;
const KEY_COUNT: u64 = 1000;
/// A record remembers the IDs of its last 8 replaced writes. With more writes per key, a retry
/// could fail with `Forgotten` (too old to deduplicate).
const WRITES_PER_KEY: i32 = 8;

#[test]
#[ignore = "long"]
fn adding_a_node_rebalances_without_client_errors() {
    let nodes = start_three_nodes();
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let addresses = nodes.each_ref().map(|node| node.client_address.clone());
    let client = runtime.block_on(Client::connect(addresses)).unwrap();
    let should_stop = Arc::new(AtomicBool::new(false));
    let run_client = |number: u64| {
        let (keyspace, should_stop) =
            (client.keyspace("default").unsynced(), Arc::clone(&should_stop));
        async move {
            let (mut random, mut write_counts) = (Random::new(number), vec![0; KEY_COUNT as usize]);
            while !should_stop.load(Ordering::Relaxed) || write_counts.contains(&0) {
                let index = random.below(KEY_COUNT) as usize;
                let key = format!("{number}/{index}");
                // 50% reads and 50% updates, as in YCSB workload A.
                if write_counts[index] == 0
                    || random.below(2) == 0 && write_counts[index] < WRITES_PER_KEY
                {
                    write_counts[index] += 1;
                    keyspace.put(key, write_counts[index].to_string()).await.unwrap();
                } else {
                    let response = keyspace.get(key.clone()).await.unwrap();
                    assert_eq!(
                        response.value(),
                        Some(write_counts[index].to_string().as_bytes()),
                        "{key}: {response:?}"
                    );
                }
            }
            for (index, write_counts) in write_counts.iter().enumerate() {
                let response = keyspace.get(format!("{number}/{index}")).await.unwrap();
                assert_eq!(
                    response.value(),
                    Some(write_counts.to_string().as_bytes()),
                    "{number}/{index}"
                );
            }
        }
    };
    let clients: Vec<_> =
        (0..CLIENT_COUNT).map(|number| runtime.spawn(run_client(number))).collect();

    let fourth = NodeProcess::start(&["--join", &nodes[1].peer_address]);
    let status = fourth.wait_for_rebalancing();
    // A tablet is a partition of the keyspace, and `members` lists its replicas.
    let tablets = status["keyspaces"][0]["tablets"].as_array().unwrap().iter();
    let replicas = |tablet: &serde_json::Value| tablet["members"].as_array().unwrap().clone();
    assert!(tablets.clone().any(|tablet| replicas(tablet).contains(&4.into())));
    assert!(tablets.clone().all(|tablet| replicas(tablet).len() == 3));
    should_stop.store(true, Ordering::Relaxed);
    clients.into_iter().for_each(|client| runtime.block_on(client).unwrap());
}
