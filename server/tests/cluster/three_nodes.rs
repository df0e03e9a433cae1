//! Tests a three-node cluster: node failure and replacement, write ordering and restores.

use super::formation::wait_for_voters;
use super::node::NodeProcess;
use bytes::Bytes;
use futures_util::future::join_all;
use std::cell::{Cell, RefCell};
use treering_server::base::wire::v1::admin_client::AdminClient;
use treering_server::base::wire::v1::kv_client::KvClient;
use treering_server::base::wire::v1::{
    DeleteRequest, GetRequest, PutRequest, StatusRequest, WriteOptions,
};
use treering_server::client::Client;

/// Starts 3 nodes, and waits until each has a replica of every tablet (partition of a keyspace).
pub(crate) fn start_three_nodes() -> [NodeProcess; 3] {
    let first = NodeProcess::start(&[]);
    let seed = first.peer_address.clone();
    let [second, third] = [(); 2].map(|()| NodeProcess::start(&["--join", &seed]));
    let nodes = [first, second, third];
    assert_fully_replicated(&nodes[2]);
    wait_for_voters(&nodes.each_ref());
    nodes
}

/// Waits until rebalancing has finished, and asserts that each tablet has 3 replicas. `last_node`
/// must be the node that joined last, whose metadata is certain to include all nodes.
fn assert_fully_replicated(last_node: &NodeProcess) {
    let status = last_node.wait_for_rebalancing();
    assert_eq!(status["nodes"].as_array().unwrap().len(), 3);
    for tablet in status["keyspaces"][0]["tablets"].as_array().unwrap() {
        assert_eq!(tablet["members"].as_array().unwrap().len(), 3, "{tablet}");
        assert!(tablet["moves_to"].as_array().unwrap().is_empty(), "{tablet}");
    }
}

pub(crate) fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(future)
}

/// Returns a runtime for connections that outlive a `block_on`. Its worker answers the node's pings
/// while the test blocks; the node would otherwise close them.
pub(crate) fn background_runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap()
}

/// Returns the number of keys to write. Set `TREERING_KEYS` for a longer run.
fn key_count() -> usize {
    let text = std::env::var("TREERING_KEYS");
    text.map_or(3000, |text| text.parse().expect("TREERING_KEYS=NUMBER"))
}

fn key(number: usize) -> String {
    format!("key{number}")
}

/// Runs `work` for each number below `count`, 32 at a time.
async fn for_each<F: Future<Output = ()>>(count: usize, work: impl Fn(usize) -> F) {
    let next = Cell::new(0);
    let worker = || async {
        while next.get() < count {
            let number = next.replace(next.get() + 1);
            work(number).await;
        }
    };
    join_all((0..32).map(|_| worker())).await;
}

async fn read_all(addresses: [String; 3], count: usize) {
    let client = Client::connect(addresses).await.unwrap();
    let keyspace = client.keyspace("default");
    for_each(count, async |number| {
        let response = keyspace.get(key(number)).await.unwrap();
        assert_eq!(response.value(), Some(number.to_string().as_bytes()), "{}", key(number));
    })
    .await;
}

#[test]
fn acknowledged_writes_survive_a_node_crash_and_a_lost_disk() {
    let _turn = crate::overlap::take_busy_turn();
    let mut nodes = start_three_nodes();
    let addresses = nodes.each_ref().map(|node| node.client_address.clone());
    let count = key_count();
    let victim = RefCell::new(&mut nodes[1]);
    let is_written: Vec<Cell<bool>> = vec![Cell::new(false); count];
    block_on(async {
        let client = Client::connect(addresses.clone()).await.unwrap();
        let keyspace = client.keyspace("default");
        for_each(count, async |number| {
            if number == count / 3 {
                victim.borrow_mut().kill();
            }
            keyspace.put(key(number), number.to_string()).await.unwrap();
            is_written[number].set(true);
            // Read an earlier key, which may have been written before the node was killed.
            let earlier = number / 2;
            if is_written[earlier].get() {
                let response = keyspace.get(key(earlier)).await.unwrap();
                let expected = earlier.to_string();
                assert_eq!(response.value(), Some(expected.as_bytes()), "{}", key(earlier));
            }
        })
        .await;
        read_all(addresses.clone(), count).await;
    });

    // After a restart, the node catches up on the writes that it missed.
    nodes[1].launch();
    nodes[0].cli_ok(&["compare", "--wait"]);

    // A node that has lost its data rejoins as a new node, which replaces the old one.
    nodes[2].kill();
    nodes[2].wipe();
    let seed = nodes[0].peer_address.clone();
    nodes[2].set_flags(&["--join", &seed, "--replace", "3"]);
    nodes[2].launch();
    assert_fully_replicated(&nodes[2]);
    let comparison = nodes[0].cli_ok(&["compare", "--wait"]);
    assert!(comparison.contains("equal"), "{comparison}");
    nodes[0].kill();
    let error = nodes[1].cli_err(&["compare"]);
    assert!(error.contains("differ"), "{error}");
    let output = nodes[1].cli(&["compare", "--json"]).stdout;
    let output: serde_json::Value = serde_json::from_slice(&output).unwrap();
    // `silent` lists tablets with an unreachable replica, and `differ` those that have diverged.
    let mut keyspaces = output["keyspaces"].as_array().unwrap().iter();
    assert!(
        keyspaces.any(|keyspace_report| keyspace_report["silent"][0].is_object()
            && keyspace_report["differ"][0].is_null()),
        "{output}"
    );
    block_on(read_all(addresses, count));
}

#[test]
fn cluster_node_refuses_to_start_from_a_checkpoint_or_backup() {
    let first = NodeProcess::start(&[]);
    let mut second = NodeProcess::start(&["--join", &first.peer_address]);
    let backup_directory = tempfile::tempdir().unwrap();
    let backup = backup_directory.path().join("monday").display().to_string();
    second.cli_ok(&["backup", &backup]);
    let checkpoint = second.cli_ok(&["checkpoint", "monday"]);
    // The node's own data directory is not marked as a copy, so it still restarts.
    second.kill();
    second.launch();
    second.kill();
    for copy in [checkpoint.trim(), &backup] {
        second.restore(copy);
        let output = second.launch_expecting_failure();
        assert!(output.contains("--replace") && output.contains("COPY"), "{output}");
    }
}

#[test]
#[ignore = "ci"]
fn waiting_for_the_status_of_a_joining_node_includes_its_start() {
    let first = NodeProcess::start(&[]);
    let mut second = NodeProcess::new(&["--join", &first.peer_address]);
    let _log = second.launch_in_background();
    // The command would pause between its attempts, and miss the start.
    let attempt = async || {
        let client = AdminClient::connect(format!("http://{}", second.client_address)).await;
        client.ok()?.status(StatusRequest { at_rest: true, ..StatusRequest::default() }).await.ok()
    };
    let mut attempts = (0..100_000).filter_map(|_| block_on(attempt()));
    let nodes = attempts.next().unwrap().into_inner().nodes;
    assert_eq!(Vec::from_iter(nodes.iter().map(|it| it.is_starting)), [false; 2]);
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long"]
    fn last_write_of_a_client_wins_across_coordinators() {
        // Regression test: a write must supersede the client's previous one, even if its
        // coordinator receives it immediately afterwards and has not seen the previous one yet.
        let nodes = start_three_nodes();
        block_on(async {
            let connect =
                |node: &NodeProcess| KvClient::connect(format!("http://{}", node.client_address));
            let clients: Vec<_> = join_all(nodes.iter().map(connect)).await;
            let clients: Vec<_> = clients.into_iter().map(Result::unwrap).collect();
            let write_sequence = async |number: usize| {
                let (key, mut last_timestamp) = (Bytes::from(key(number)), 0);
                // Use a different coordinator for each request, and pass it the last timestamp.
                let mut nodes = clients.iter().cycle().skip(number % 3).cloned();
                for text in [Some("one"), Some("two"), Some("three"), None] {
                    let options = WriteOptions {
                        after: last_timestamp,
                        unsynced: true,
                        ..Default::default()
                    };
                    let (key, options) = (key.clone(), Some(options));
                    let mut client = nodes.next().unwrap();
                    let write_result = match text {
                        Some(text) => {
                            let (key, value) = (key.clone(), text.into());
                            client
                                .put(PutRequest { key, value, options, ..Default::default() })
                                .await
                        }
                        None => {
                            let key = key.clone();
                            client
                                .delete(DeleteRequest { key, options, ..Default::default() })
                                .await
                        }
                    };
                    last_timestamp = write_result.unwrap().into_inner().time;
                    if matches!(text, Some("three") | None) {
                        let get = GetRequest { key, ..Default::default() };
                        let response = nodes.next().unwrap().get(get).await.unwrap().into_inner();
                        let values = response.values.iter().map(|sibling| &sibling.value[..]);
                        assert!(values.eq(text.map(str::as_bytes)), "{number}: {response:?}");
                    }
                }
            };
            // Low concurrency minimizes the gap between consecutive writes to a key.
            for number in (0..key_count()).step_by(3) {
                join_all((number..number + 3).map(&write_sequence)).await;
            }
        });
    }
}
