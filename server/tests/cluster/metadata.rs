//! Tests the metadata Raft group: voters, limits, the cost of changes, high-latency links and stale
//! state. The group stores the cluster's nodes and keyspaces, and the placement of tablets (the
//! partitions of a keyspace that are replicated and moved as a unit).

mod delay;

use super::formation::start_array;
use super::http::metric;
use super::node::{NodeProcess, wait_until};
use delay::Proxy;
use std::process::Stdio;
use std::time::{Duration, Instant};
use tokio::runtime::Runtime;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};
use treering_lsm::{Db, Options, ReadOptions as ScanOptions};
use treering_server::base::wire::v1::admin_client::AdminClient;
use treering_server::base::wire::v1::kv_client::KvClient;
use treering_server::base::wire::v1::{
    CreateKeyspaceRequest, DropKeyspaceRequest, GetRequest, Level, PutRequest, ReadOptions,
    StatusRequest, StatusResponse, StopMovesRequest,
};

const ROUND_TRIP: Duration = Duration::from_millis(500);

/// A connection to one node, without the retries and routing of the real client.
struct DirectClient {
    channel: Channel,
    runtime: Runtime,
}

impl DirectClient {
    fn connect(node: &NodeProcess) -> DirectClient {
        let runtime = super::three_nodes::background_runtime();
        let endpoint = Endpoint::from_shared(format!("http://{}", node.client_address)).unwrap();
        let channel = runtime.block_on(async { endpoint.connect_lazy() });
        DirectClient { channel, runtime }
    }

    fn admin(&self) -> AdminClient<Channel> {
        AdminClient::new(self.channel.clone()).max_decoding_message_size(usize::MAX)
    }

    fn create_keyspace(&self, name: &str, tablets: u32) -> Result<(), Status> {
        self.runtime.block_on(self.admin().create_keyspace(create_request(name, tablets))).map(drop)
    }

    fn drop_keyspace(&self, name: &str) {
        let request = DropKeyspaceRequest { name: name.to_owned(), refuse_loss: false };
        self.runtime.block_on(self.admin().drop_keyspace(request)).unwrap();
    }

    /// If `is_local` is true, the response describes only this node and omits the keyspaces.
    fn status(&self, is_local: bool) -> StatusResponse {
        let request = StatusRequest { is_local, ..StatusRequest::default() };
        self.runtime.block_on(self.admin().status(request)).unwrap().into_inner()
    }

    fn voters(&self) -> Vec<u64> {
        self.status(false).nodes.iter().filter(|node| node.is_voter).map(|node| node.id).collect()
    }

    fn put(&self, keyspace: &str, key: &'static str) -> Result<(), Status> {
        let (keyspace, key, value) = (keyspace.to_owned(), key.into(), "value".into());
        let request = PutRequest { keyspace, key, value, ..PutRequest::default() };
        self.runtime.block_on(KvClient::new(self.channel.clone()).put(request)).map(drop)
    }

    /// Reads at level ONE.
    fn contains(&self, keyspace: &str, key: &'static str) -> Result<bool, Status> {
        let options = Some(ReadOptions { level: Level::One.into(), ..ReadOptions::default() });
        let (keyspace, key) = (keyspace.to_owned(), key.into());
        let request = GetRequest { keyspace, key, options, ..GetRequest::default() };
        let response = self.runtime.block_on(KvClient::new(self.channel.clone()).get(request))?;
        Ok(!response.get_ref().values.is_empty())
    }
}

fn create_request(name: &str, tablets: u32) -> CreateKeyspaceRequest {
    CreateKeyspaceRequest { name: name.to_owned(), tablets, ..CreateKeyspaceRequest::default() }
}

/// Starts the process without waiting until it serves.
fn spawn(node: &mut NodeProcess) {
    let mut command = node.command();
    command.stdout(Stdio::null());
    node.spawn(command);
}

/// Stops the node and returns the indexes of the entries in its metadata log.
fn log_indexes(node: &mut NodeProcess) -> Vec<u64> {
    assert!(node.stop());
    let db = Db::open(node.data_path(), Options::default()).unwrap();
    let entries = db.keyspace("meta").unwrap().prefix(b"log/", &ScanOptions::default());
    let index = |key: &[u8]| u64::from_be_bytes(key[4..].try_into().unwrap());
    entries.unwrap().map(|entry| index(&entry.unwrap().0)).collect()
}

#[test]
#[ignore = "ci"]
fn removing_a_voter_while_two_are_dead_keeps_a_leader() {
    let [mut first, mut second, third, _fourth, fifth] = start_array();
    let client = DirectClient::connect(&third);
    client.create_keyspace("small", 4).unwrap();
    third.cli_ok(&["node", "drain", "5"]);
    third.wait_for_rebalancing();
    first.kill();
    second.kill();
    wait_until("a new leader is elected", || client.status(true).leader > 2);

    third.cli_ok(&["node", "remove", "5"]);
    drop(fifth);
    let voters = client.voters();
    assert!(voters.len() == 3 && voters.ends_with(&[3, 4]), "{voters:?}");
    wait_until("a change commits", || third.cli(&["node", "weigh", "3", "50"]).status.success());
}

#[test]
fn removal_of_the_leader_succeeds_once() {
    let [_leader, second, _third] = start_array();
    second.cli_ok(&["node", "drain", "1"]);
    second.cli_ok(&["node", "remove", "1"]);
    assert!(second.cli_err(&["node", "remove", "1"]).contains("is not in the cluster"));
}

#[test]
fn invalid_names_are_rejected_before_the_commit() {
    let mut misnamed = NodeProcess::new(&["--cluster", "a\nb"]);
    assert!(misnamed.launch_expecting_failure().contains("control character"));
    misnamed.set_flags(&[]);
    misnamed.launch();
    let node = misnamed;

    let error = DirectClient::connect(&node).create_keyspace("a\u{1b}[2J", 1).unwrap_err();
    assert!(error.message().contains("control character"), "{error}");
    let long_name = "r".repeat(129);
    assert!(
        node.cli_err(&["node", "place", "1", "--rack", &long_name]).contains("the limit is 128")
    );
    let joining = NodeProcess::new(&["--join", &node.peer_address, "--datacenter", "a\tb"]);
    assert!(joining.launch_expecting_failure().contains("control character"));
    assert_eq!(DirectClient::connect(&node).status(false).nodes.len(), 1);
}

#[test]
#[ignore = "ci"]
fn distant_nodes_replicate_the_log_and_elect_a_leader() {
    let start = |flags: &[&str]| {
        let mut node = NodeProcess::new(&[flags, &["--advertise", delay::HOST]].concat());
        let link = Proxy::start(&node.peer_address, ROUND_TRIP);
        spawn(&mut node);
        (node, link)
    };
    let (mut first, _link) = start(&[]);
    let client = DirectClient::connect(&first);
    wait_until("the first node serves", || client.contains("", "key").is_ok());
    client.drop_keyspace("default");
    for _ in 0..100 {
        client.runtime.block_on(client.admin().stop_moves(StopMovesRequest {})).unwrap();
    }
    let (seed, join_start) = (first.peer_address.replace("127.0.0.1", delay::HOST), Instant::now());
    let others = [(); 2].map(|()| start(&["--join", &seed]));
    wait_until("all nodes are voters", || client.voters().len() == 3);
    let second = DirectClient::connect(&others[0].0);
    // A change that commits after the joint configuration also commits that configuration.
    second.create_keyspace("before", 1).unwrap();
    println!("3 voters after {:.1?}", join_start.elapsed());
    assert!(second.status(false).nodes.iter().all(|node| !node.is_down));

    first.kill();
    let kill_time = Instant::now();
    wait_until("a new leader is elected", || second.status(true).leader > 1);
    println!("new leader after {:.1?}", kill_time.elapsed());
    second.create_keyspace("after", 1).unwrap();
}

#[test]
#[ignore = "ci"]
fn rebalancing_cost_is_proportional_to_the_moves() {
    const KEYSPACE_COUNT: u64 = 20;
    // The fourth node takes 25% of the replicas.
    const MOVE_COUNT: u64 = KEYSPACE_COUNT * 32 * 3 / 4;
    let [mut first, _second, _third] = start_array();
    let client = DirectClient::connect(&first);
    for number in 0..KEYSPACE_COUNT {
        client.create_keyspace(&format!("k{number}"), 32).unwrap();
    }
    let initial_bytes = metric(&first, "engine_written_bytes_total");
    let _fourth = NodeProcess::start(&["--join", &first.peer_address]);
    let status = first.wait_for_rebalancing();
    assert_eq!(status["nodes"].as_array().unwrap().len(), 4);

    // The state takes about 8 KB in binary and 20 KB as JSON.
    let bytes_per_move =
        (metric(&first, "engine_written_bytes_total") - initial_bytes) / MOVE_COUNT;
    let entry_count = *log_indexes(&mut first).last().unwrap();
    println!("{MOVE_COUNT} moves: {entry_count} log entries, {bytes_per_move} bytes per move");
    assert!(bytes_per_move < 3000, "{bytes_per_move} bytes per move");
    assert!(entry_count < MOVE_COUNT, "{entry_count} log entries");
}

#[test]
#[ignore = "ci"]
fn restarted_node_never_serves_a_dropped_keyspace() {
    let [mut first, mut second, mut third] = start_array();
    let client = DirectClient::connect(&first);
    for _ in 0..3 {
        client.create_keyspace("reused", 1).unwrap();
        first.cli_ok(&["put", "old", "value", "--keyspace", "reused", "--level", "all"]);
        third.kill();
        client.drop_keyspace("reused");
        client.create_keyspace("reused", 1).unwrap();

        let start = Instant::now();
        spawn(&mut third);
        let restarted = DirectClient::connect(&third);
        wait_until("the node serves", || match restarted.contains("reused", "old") {
            Ok(is_found) => {
                assert!(!is_found, "the node returned dropped data");
                true
            }
            Err(status) => {
                assert_ne!(status.code(), Code::NotFound, "{status}");
                false
            }
        });
        println!("caught up after {:.1?}", start.elapsed());
        client.drop_keyspace("reused");
    }

    // With no peer reachable, the node serves from its local metadata.
    client.create_keyspace("kept", 1).unwrap();
    first.cli_ok(&["put", "key", "value", "--keyspace", "kept", "--level", "all"]);
    for node in [&mut first, &mut second, &mut third] {
        node.kill();
    }
    third.launch();
    assert!(DirectClient::connect(&third).contains("kept", "key").unwrap());
}

#[test]
#[ignore = "ci"]
fn keyspace_changes_are_visible_on_every_node_when_they_return() {
    let nodes: [NodeProcess; 3] = start_array();
    let clients = nodes.each_ref().map(DirectClient::connect);
    for round in 0..30 {
        let (creator, reader) = (&clients[round % 3], &clients[(round + 1 + round / 3) % 3]);
        creator.create_keyspace("reused", 4).unwrap();
        assert!(
            !reader.contains("reused", "key").unwrap(),
            "a value of the dropped keyspace is visible"
        );
        for client in &clients {
            client.put("reused", "key").unwrap();
        }
        creator.drop_keyspace("reused");
        if round % 10 == 0 {
            assert_eq!(reader.put("reused", "key").unwrap_err().code(), Code::NotFound);
        }
    }
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long"]
    fn distant_node_installs_the_largest_state() {
        let mut near = NodeProcess::new(&["--advertise", delay::HOST, "--memory", "256MiB"]);
        let _near_link = Proxy::start(&near.peer_address, ROUND_TRIP);
        near.launch();
        let client = DirectClient::connect(&near);
        client.drop_keyspace("default");
        // Enough entries to purge the start of the log, so that the new node needs a snapshot.
        let no_op = |_| async { client.admin().stop_moves(StopMovesRequest {}).await.unwrap() };
        for _ in 0..12 {
            client.runtime.block_on(futures_util::future::join_all((0..100).map(no_op)));
        }
        // Of these concurrent requests, only those that fit within the tablet limit succeed.
        let create = |name| {
            let mut admin = client.admin();
            async move { admin.create_keyspace(create_request(name, 65536)).await }
        };
        let names = ["a", "b", "c", "d"];
        let results = client.runtime.block_on(futures_util::future::join_all(names.map(create)));
        let errors: Vec<&Status> =
            results.iter().filter_map(|response| response.as_ref().err()).collect();
        assert_eq!(errors.len(), 2, "{errors:?}");
        assert!(
            errors.iter().all(|response| response.message().contains("the limit is 131072")),
            "{errors:?}"
        );
        let name = names[results.iter().position(Result::is_ok).unwrap()];

        let seed = near.peer_address.replace("127.0.0.1", delay::HOST);
        let mut far = NodeProcess::new(&[
            "--advertise",
            delay::HOST,
            "--memory",
            "256MiB",
            "--weight",
            "0",
            "--join",
            &seed,
        ]);
        let _far_link = Proxy::start(&far.peer_address, ROUND_TRIP);
        let start = Instant::now();
        spawn(&mut far);
        let far_client = DirectClient::connect(&far);
        wait_until("the distant node serves", || far_client.contains(name, "key").is_ok());
        println!("joined in {:.1?}", start.elapsed());
        assert!(log_indexes(&mut near)[0] > 0, "the log was complete, so no snapshot was sent");
    }
}
