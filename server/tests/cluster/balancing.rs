//! Tests balancing by load, the report of hot spots, and the cost of moves on real processes.

use super::node::{Node, run};
use super::three_nodes::block_on;
use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use serde_json::Value;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use treering_random::Random;
use treering_replication::base::token::{Tablets, Token};
use treering_server::client::{Client, Level};

const TABLET_COUNT: u32 = 64;

/// Starts `count` nodes, with a keyspace "data" of the given replication factor.
fn start_cluster(count: usize, factor: &str, flags: &[&str]) -> Vec<Node> {
    let mut nodes = vec![Node::start(flags)];
    nodes[0].cli_ok(&["keyspace", "drop", "default"]);
    let seed = nodes[0].peer_address.clone();
    nodes.extend((1..count).map(|_| Node::start(&[flags, &["--join", &seed]].concat())));
    let tablets = TABLET_COUNT.to_string();
    let create = ["keyspace", "create", "data", "--factor", factor, "--tablets", &tablets];
    nodes[count - 1].cli_ok(&create);
    nodes
}

fn status(node: &Node) -> Value {
    serde_json::from_str(&node.cli_ok(&["status", "--json"])).unwrap()
}

/// Polls `check` twice a second until it returns a value.
fn poll<T>(description: &str, mut check: impl FnMut() -> Option<T>) -> T {
    let attempt = |_| {
        std::thread::sleep(Duration::from_millis(500));
        check()
    };
    (0..600).find_map(attempt).unwrap_or_else(|| panic!("gave up waiting until {description}"))
}

/// Returns one key in each tablet.
fn key_per_tablet() -> Vec<String> {
    let tablet_of =
        |key: &String| Tablets::new(TABLET_COUNT).unwrap().of(Token::of(key.as_bytes()));
    let find = |tablet| (0..).map(|n| format!("key{n}")).find(|key| tablet_of(key).0 == tablet);
    (0..TABLET_COUNT).filter_map(find).collect()
}

/// Reads a list of keys up to 20 times a second, and checks their values, until it is dropped.
struct Readers {
    should_stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Readers {
    fn start(node: &Node, keys: Vec<String>, level: Level) -> Readers {
        let (address, should_stop) = (node.client_address.clone(), Arc::<AtomicBool>::default());
        let is_stopped = Arc::clone(&should_stop);
        let read = async move {
            let keyspace = Client::connect([address]).await.unwrap().keyspace("data").at(level);
            for key in std::collections::BTreeSet::from_iter(&keys) {
                keyspace.put(key.clone(), key.clone()).await.unwrap();
            }
            let mut interval = tokio::time::interval(Duration::from_millis(50));
            while !is_stopped.load(Ordering::Relaxed) {
                interval.tick().await;
                let entries = join_all(keys.iter().map(|key| keyspace.get(key.clone()))).await;
                for (key, entry) in keys.iter().zip(entries) {
                    assert_eq!(entry.unwrap().value(), Some(key.as_bytes()));
                }
            }
        };
        Readers { should_stop, thread: Some(std::thread::spawn(move || block_on(read))) }
    }
}

impl Drop for Readers {
    fn drop(&mut self) {
        self.should_stop.store(true, Ordering::Relaxed);
        let result = self.thread.take().unwrap().join();
        assert!(result.is_ok() || std::thread::panicking(), "a read failed");
    }
}

/// Returns keys that put twice the mean load on node 1, which must hold 25% of the tablets.
fn skewed_keys(status: &Value) -> Vec<String> {
    let tablets = status["keyspaces"][0]["tablets"].as_array().unwrap();
    let keys = tablets.iter().zip(key_per_tablet()).flat_map(|(tablet, key)| {
        let is_on_first = tablet["members"].as_array().unwrap().contains(&1.into());
        vec![key; if is_on_first { 3 } else { 1 }]
    });
    keys.collect()
}

/// Returns each node's requests per second relative to the mean, once there are enough to balance.
fn load_ratios(status: &Value) -> Option<Vec<f64>> {
    let nodes = status["nodes"].as_array().unwrap().iter();
    let rates: Vec<f64> =
        nodes.map(|node| node["load"]["requests_per_s"].as_f64()).collect::<Option<_>>()?;
    let mean = rates.iter().sum::<f64>() / rates.len() as f64;
    (mean > 200.0).then(|| rates.iter().map(|rate| rate / mean).collect())
}

/// Asserts that the epoch stays the same for longer than the balancer takes to act.
fn assert_no_moves(node: &Node) {
    let epoch = status(node)["epoch"].clone();
    std::thread::sleep(Duration::from_secs(16));
    assert_eq!(status(node)["epoch"], epoch);
}

#[test]
fn twice_the_mean_ends_within_20_percent_and_stays() {
    let nodes = start_cluster(4, "1", &[]);
    let _readers = Readers::start(&nodes[0], skewed_keys(&status(&nodes[0])), Level::Quorum);
    let before = poll("node 1 has twice the mean load", || {
        load_ratios(&status(&nodes[0])).filter(|ratios| ratios[0] > 1.9)
    });
    let after = poll("the load is balanced", || {
        let ratios = load_ratios(&nodes[0].wait_for_rebalancing());
        ratios.filter(|ratios| ratios.iter().all(|ratio| (0.8..=1.2).contains(ratio)))
    });
    assert_no_moves(&nodes[0]);
    let end = load_ratios(&status(&nodes[0]));
    println!("load relative to the mean: {before:.2?}, then {after:.2?}, finally {end:.2?}");
}

#[test]
#[ignore = "takes about a minute"]
fn balancer_waits_for_down_nodes_and_for_the_operator() {
    let mut nodes = start_cluster(4, "1", &[]);
    nodes[2].cli_ok(&["node", "stop-rebalancing"]);
    assert!(nodes[0].cli_ok(&["status"]).contains("suspends balancing by load for another 59 min"));
    let mut keys = skewed_keys(&status(&nodes[0]));
    let tablets = status(&nodes[0])["keyspaces"][0]["tablets"].clone();
    for (tablet, key) in tablets.as_array().unwrap().iter().zip(key_per_tablet()) {
        keys.retain(|it| *it != key || tablet["members"][0] != 3);
    }
    let _readers = Readers::start(&nodes[0], keys, Level::Quorum);
    poll("the load is skewed", || load_ratios(&status(&nodes[0])).filter(|it| it[0] > 1.9));
    let epoch = status(&nodes[0])["epoch"].clone();
    assert_no_moves(&nodes[0]);
    nodes[2].kill();
    assert_no_moves(&nodes[0]);
    // The restart also ends the operator's pause.
    nodes[2].launch();
    poll("tablets move", || (status(&nodes[0])["epoch"] != epoch).then_some(()));
    nodes[0].wait_for_rebalancing();
}

#[test]
fn status_names_the_hot_key_and_its_tablet() {
    let nodes = start_cluster(1, "1", &[]);
    let hot_key = format!("hot\x1b[2J{}", "x".repeat(100));
    let tablet = Tablets::new(TABLET_COUNT).unwrap().of(Token::of(hot_key.as_bytes())).0;
    // These reads take the direct path.
    let keys = [key_per_tablet(), vec![hot_key; 64]].concat();
    let _readers = Readers::start(&nodes[0], keys, Level::One);
    let load = poll("the key is hot", || {
        let load = status(&nodes[0])["nodes"][0]["load"].clone();
        (load["hot_keys"][0].is_object() && load["hot_tablets"][0].is_object()).then_some(load)
    });
    let shown = format!(r"hot\x1b[2J{}", "x".repeat(57));
    assert_eq!(load["hot_keys"][0]["key"], shown);
    assert_eq!(load["hot_tablets"][0]["tablet"], tablet);
    assert!(load["hot_tablets"][0]["bytes_per_s"].as_u64().unwrap() > 0);
    let text = nodes[0].cli_ok(&["status"]);
    assert!(text.contains(&format!("hot key \"{shown}\"... in tablet {tablet} of")), "{text}");
    assert!(text.contains(&format!("hot tablet {tablet} of \"data\"")), "{text}");
    println!("{text}");
}

#[test]
fn token_for_one_keyspace_cannot_see_hot_keys() {
    let output = run(&["token", "shop", "--rights", "read"]);
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("tokens.toml");
    std::fs::write(&path, [&output.stdout[..], b"keyspaces = [\"orders\"]\n"].concat()).unwrap();
    let message = String::from_utf8(output.stderr).unwrap();
    let node = Node::start(&["--tokens", path.to_str().unwrap()]);
    let error = node.cli_err(&["status", "--token", message.trim().rsplit(' ').next().unwrap()]);
    assert!(error.contains("lacks the required permission"), "{error}");
}

fn sst_bytes(node: &Node) -> u64 {
    let files = std::fs::read_dir(node.data_path()).unwrap().flatten();
    let tables = files.filter(|file| file.path().extension().is_some_and(|it| it == "sst"));
    // A compaction may delete a file meanwhile.
    tables.filter_map(|file| Some(file.metadata().ok()?.len())).sum()
}

#[test]
fn move_observes_the_bandwidth_and_frees_the_space_of_the_source() {
    const DATA_BYTES: u64 = 2400 * 10_000;
    let mut nodes = start_cluster(1, "1", &[]);
    let address = nodes[0].client_address.clone();
    let value = |number: u64| {
        let mut random = Random::new(number);
        (0..1250).flat_map(|_| random.next_u64().to_le_bytes()).collect::<Vec<u8>>()
    };
    block_on(async {
        let keyspace = Client::connect([&address]).await.unwrap().keyspace("data").unsynced();
        let put = async |number: u64| {
            keyspace.put(number.to_string(), value(number)).await.unwrap();
        };
        stream::iter(0..2400).for_each_concurrent(32, &put).await;
    });
    // The restart flushes the memtables.
    nodes[0].kill();
    nodes[0].launch();
    assert!(sst_bytes(&nodes[0]) >= DATA_BYTES);

    let start = Instant::now();
    let joiner = Node::start(&["--join", &nodes[0].peer_address, "--move-bandwidth", "3MiB"]);
    joiner.wait_for_rebalancing();
    // A busy machine can only make this slower.
    assert!(start.elapsed() > Duration::from_secs(3), "12 MB moved in {:?}", start.elapsed());
    let move_time = start.elapsed();
    let remaining_bytes = poll("the source has freed the space", || {
        Some(sst_bytes(&nodes[0])).filter(|bytes| *bytes < DATA_BYTES * 6 / 10)
    });
    let free_time = start.elapsed() - move_time;
    println!("moved in {move_time:.1?}; {free_time:.1?} later {remaining_bytes} bytes remain");
    block_on(async {
        let keyspace = Client::connect([&address]).await.unwrap().keyspace("data");
        let check = async |number: u64| {
            let entry = keyspace.get(number.to_string()).await.unwrap();
            assert_eq!(entry.value(), Some(&value(number)[..]), "{number}");
        };
        stream::iter(0..2400).for_each_concurrent(32, &check).await;
    });
}
