//! Tests adding a fourth node while clients read and write.

use super::many::three;
use super::node::Node;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use treering_random::Random;
use treering_server::client::Client;

/// Each client has its own keys, so it knows which value each must hold.
const CLIENT_COUNT: u64 = 8;
const KEY_COUNT: u64 = 1000;
/// A record remembers the IDs of its last 8 replaced writes. With more writes per key, a retry
/// could fail with `Forgotten` instead of being deduplicated.
const WRITES_PER_KEY: i32 = 8;

#[test]
fn a_fourth_node_takes_its_share_and_no_client_notices() {
    let nodes = three();
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let addresses = nodes.each_ref().map(|node| node.client.clone());
    let client = runtime.block_on(Client::connect(addresses)).unwrap();
    let is_over = Arc::new(AtomicBool::new(false));
    let work = |number: u64| {
        let (keys, is_over) = (client.keyspace("default").unsynced(), Arc::clone(&is_over));
        async move {
            let (mut chance, mut written) = (Random::new(number), vec![0; KEY_COUNT as usize]);
            while !is_over.load(Ordering::Relaxed) || written.contains(&0) {
                let at = chance.below(KEY_COUNT) as usize;
                let key = format!("{number}/{at}");
                // 50% reads and 50% updates, as in YCSB workload A.
                if written[at] == 0 || chance.below(2) == 0 && written[at] < WRITES_PER_KEY {
                    written[at] += 1;
                    keys.put(key, written[at].to_string()).await.unwrap();
                } else {
                    let found = keys.get(key.clone()).await.unwrap();
                    assert_eq!(
                        found.value(),
                        Some(written[at].to_string().as_bytes()),
                        "{key}: {found:?}"
                    );
                }
            }
            for (at, written) in written.iter().enumerate() {
                let found = keys.get(format!("{number}/{at}")).await.unwrap();
                assert_eq!(found.value(), Some(written.to_string().as_bytes()), "{number}/{at}");
            }
        }
    };
    let clients: Vec<_> = (0..CLIENT_COUNT).map(|number| runtime.spawn(work(number))).collect();

    let fourth = Node::start(&["--join", &nodes[1].peer]);
    let status = fourth.status_at_rest();
    let tablets = status["keyspaces"][0]["tablets"].as_array().unwrap().iter();
    let members = |tablet: &serde_json::Value| tablet["members"].as_array().unwrap().clone();
    assert!(tablets.clone().any(|tablet| members(tablet).contains(&4.into())));
    assert!(tablets.clone().all(|tablet| members(tablet).len() == 3));
    is_over.store(true, Ordering::Relaxed);
    clients.into_iter().for_each(|client| runtime.block_on(client).unwrap());
}
