//! Automatic rebuilds of dead nodes, and the commands for planned work.

use super::clock;
use super::formation::start_nodes;
use super::http;
use super::node::{NodeProcess, wait_until};
use super::recover::status;
use super::three_nodes::start_three_nodes;
use serde_json::Value;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;
use treering_server::client::Client;

const ENGINES: [&str; 2] = ["quorum", "raft"];

/// Starts `count` nodes that rebuild after 5 s, with a keyspace of each engine.
pub(crate) fn start(count: usize) -> Vec<NodeProcess> {
    let nodes = start_nodes(count, &["--rebuild-after", "5s"]);
    for engine in ENGINES {
        nodes[0].cli_ok(&["keyspace", "create", engine, "--engine", engine, "--tablets", "16"]);
    }
    nodes
}

/// Returns the replicas of all tablets, or `None` while some have to move.
pub(crate) fn settled_replicas(node: &NodeProcess) -> Option<Vec<Vec<u64>>> {
    let status = status(node);
    let keyspaces = status["keyspaces"].as_array().unwrap();
    let tablets = keyspaces.iter().flat_map(|it| it["tablets"].as_array().unwrap());
    let replicas = tablets.map(|it| serde_json::from_value(it["members"].clone()).unwrap());
    keyspaces.iter().all(|it| it["moves_left"] == 0).then(|| replicas.collect())
}

fn voters(status: &Value) -> Vec<u64> {
    serde_json::from_value(status["voters"].clone()).unwrap()
}

/// One writer for each engine, which writes new keys until it is stopped.
pub(crate) struct Load {
    runtime: Runtime,
    client: Client,
    should_stop: Arc<AtomicBool>,
    /// Each returns the keys whose writes were acknowledged.
    writers: [JoinHandle<Vec<String>>; 2],
}

fn value_of(key: &str) -> String {
    key.repeat(200)
}

impl Load {
    pub(crate) fn start(nodes: &[NodeProcess]) -> Load {
        let runtime = super::three_nodes::background_runtime();
        let addresses = nodes.iter().map(|node| node.client_address.clone());
        let client = runtime.block_on(Client::connect(addresses)).unwrap();
        let should_stop = Arc::new(AtomicBool::new(false));
        let writers = ENGINES.map(|engine| {
            let (keyspace, should_stop) = (client.keyspace(engine), Arc::clone(&should_stop));
            runtime.spawn(async move {
                let mut written = Vec::new();
                let keys = (0..).map(|number| format!("tree{number}"));
                for key in keys.take_while(|_| !should_stop.load(Ordering::Relaxed)) {
                    if keyspace.put(key.clone(), value_of(&key)).await.is_ok() {
                        written.push(key);
                    }
                    tokio::time::sleep(std::time::Duration::from_millis(5)).await;
                }
                written
            })
        });
        Load { runtime, client, should_stop, writers }
    }

    /// Stops the writers, and asserts that every acknowledged write can be read.
    pub(crate) fn verify(self) {
        self.should_stop.store(true, Ordering::Relaxed);
        for (engine, writer) in ENGINES.into_iter().zip(self.writers) {
            let written = self.runtime.block_on(writer).unwrap();
            assert!(written.len() > 20, "{engine}: {written:?}");
            for key in written {
                let get = async { self.client.keyspace(engine).get(key.clone()).await };
                let response = self.runtime.block_on(get).unwrap();
                assert_eq!(response.value(), Some(value_of(&key).as_bytes()), "{engine}: {key}");
            }
        }
    }
}

#[test]
fn maintenance_suspends_the_rebuild_and_can_stop_protects_majorities() {
    clock::enable();
    let mut nodes = start(4);
    let placement = settled_replicas(&nodes[0]).unwrap();
    nodes[1].cli_ok(&["node", "maintenance", "4", "on"]);
    nodes[0].cli_ok(&["node", "can-stop", "4", "--wait"]);
    assert!(nodes[3].stop());
    let refusal = nodes[0].cli(&["node", "can-stop", "3"]);
    let error = String::from_utf8(refusal.stderr).unwrap();
    assert_eq!(refusal.status.code(), Some(1), "{error}");
    assert!(error.contains("of \"raft\" would lack a majority") && error.contains("4 is down"));
    assert!(nodes[0].cli_err(&["node", "can-stop", "9"]).contains("not in the cluster"));

    clock::skip_until(&nodes, "the delay has passed", || {
        status(&nodes[0])["nodes"][3]["down_s"].as_u64() > Some(6)
    });
    let text = nodes[0].cli_ok(&["status"]);
    assert!(text.contains("not rebuilt: it is in maintenance"), "{text}");
    assert!(text.contains("16 tablets (12 under-replicated)"), "{text}");
    let (_, metrics) = http::get(&nodes[0].client_address, "/metrics");
    for sample in [
        "keyspace_under_replicated_tablets{keyspace=\"raft\"} 12\n",
        "keyspace_unavailable_tablets{keyspace=\"raft\"} 0\n",
        "peer_down_seconds{peer=\"4\"} ",
        "nodes_in_maintenance 1",
    ] {
        assert!(metrics.contains(&format!("\ntreering_{sample}")), "{sample}");
    }
    assert_eq!(settled_replicas(&nodes[0]), Some(placement));

    nodes[1].cli_ok(&["node", "maintenance", "4", "off"]);
    nodes[0].cli_ok(&["node", "can-stop", "3", "--wait"]);
}

#[test]
#[ignore = "ci"]
fn lower_factor_keeps_the_live_replicas() {
    let mut nodes = start_three_nodes();
    nodes[0].cli_ok(&["keyspace", "create", "locks", "--engine", "raft", "--tablets", "8"]);
    let entries = || (0..10).flat_map(|it| ["default", "locks"].map(|name| (name, it.to_string())));
    entries().for_each(|(name, key)| drop(nodes[0].cli_ok(&["put", &key, &key, "-k", name])));
    nodes[2].kill();
    for (name, factor) in [("default", "2"), ("locks", "1")] {
        nodes[1].cli_ok(&["keyspace", "set-replication-factor", name, factor]);
    }
    nodes[1].wait_for_rebalancing();
    assert!(settled_replicas(&nodes[1]).unwrap().iter().all(|it| it.len() < 3 && !it.contains(&3)));
    for (name, key) in entries() {
        assert_eq!(nodes[1].cli_ok(&["get", &key, "-k", name]).trim(), key);
    }
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long"]
    fn five_loaded_nodes_rebuild_two_losses_and_readmit_a_node_that_returns() {
        let mut nodes = start(5);
        let load = Load::start(&nodes);
        // Node 1 is the metadata leader.
        for lost_id in [1, 2] {
            nodes[lost_id as usize - 1].kill();
            wait_until("every tablet has 3 live replicas, and only live nodes vote", || {
                let is_live = |ids: &Vec<u64>| ids.len() == 3 && ids.iter().all(|id| *id > lost_id);
                settled_replicas(&nodes[4]).is_some_and(|tablets| tablets.iter().all(is_live))
                    && is_live(&voters(&status(&nodes[4])))
            });
        }
        let text = nodes[4].cli_ok(&["status"]);
        assert!(text.contains("Every tablet has all of its replicas"), "{text}");
        let events = nodes[4].cli_ok(&["status", "--events"]);
        assert!(events.contains("node 1 stays down, so the other nodes rebuild"), "{events}");

        nodes[1].launch();
        wait_until("node 2 has its share again", || {
            let share =
                |tablets: Vec<Vec<u64>>| tablets.iter().filter(|it| it.contains(&2)).count();
            settled_replicas(&nodes[4]).map(share) == Some(24)
        });
        nodes[2].kill();
        load.verify();
    }
}
