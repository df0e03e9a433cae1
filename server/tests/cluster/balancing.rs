//! Tests balancing by load, the report of hot spots, and the cost of moves on real processes.

use super::node::{NodeProcess, run};
use super::recover::status;
use super::three_nodes::block_on;
use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use serde_json::Value;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use treering_random::Random;
use treering_replication::base::token::{Tablets, Token};
use treering_server::client::{Client, Level};

const TABLET_COUNT: u32 = 64;

/// Starts `count` nodes, with a keyspace "data" of the given replication factor.
fn start_cluster(
    count: usize,
    factor: &str,
    mut start: impl FnMut(&[&str]) -> NodeProcess,
) -> Vec<NodeProcess> {
    let mut nodes = vec![start(&[])];
    nodes[0].cli_ok(&["keyspace", "drop", "default"]);
    let seed = nodes[0].peer_address.clone();
    nodes.extend((1..count).map(|_| start(&["--join", &seed])));
    let tablets = TABLET_COUNT.to_string();
    let create = ["keyspace", "create", "data", "--factor", factor, "--tablets", &tablets];
    nodes[count - 1].cli_ok(&create);
    nodes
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
    fn start(node: &NodeProcess, keys: Vec<String>, level: Level) -> Readers {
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

/// Returns one key in each tablet that `node` holds, and one in each of the others.
fn keys_by_holder(status: &Value, node: u64) -> (Vec<String>, Vec<String>) {
    let mut tablets = status["keyspaces"][0]["tablets"].as_array().unwrap().iter();
    let mut is_held =
        || tablets.next().unwrap()["members"].as_array().unwrap().contains(&node.into());
    key_per_tablet().into_iter().partition(|_| is_held())
}

/// Returns keys that put twice the mean load on node 1, which must hold less than half of the
/// tablets.
fn skewed_keys(status: &Value) -> Vec<String> {
    let (held, others) = keys_by_holder(status, 1);
    let repeat_count = 2 * others.len() / (others.len() - held.len());
    [vec![held; repeat_count].concat(), others].concat()
}

/// Returns each node's requests per second, which is 0 if it reports none.
fn request_rates(status: &Value) -> Vec<f64> {
    let nodes = status["nodes"].as_array().unwrap().iter();
    nodes.map(|node| node["load"]["requests_per_s"].as_f64().unwrap_or(0.0)).collect()
}

fn relative_to_mean(rates: &[f64]) -> Vec<f64> {
    let mean = rates.iter().sum::<f64>() / rates.len() as f64;
    rates.iter().map(|rate| rate / mean).collect()
}

/// Returns each node's requests relative to the mean, once there are enough to balance.
fn load_ratios(status: &Value) -> Option<Vec<f64>> {
    let rates = request_rates(status);
    rates.iter().any(|rate| *rate > 200.0).then(|| relative_to_mean(&rates))
}

/// Watches the cluster for longer than the balancer takes to act. Returns each node's requests
/// relative to the mean, or `None` if a tablet has moved.
fn ratios_without_moves(node: &NodeProcess) -> Option<Vec<f64>> {
    let first = status(node);
    let mut sums = request_rates(&first);
    for _ in 0..4 {
        std::thread::sleep(Duration::from_secs(4));
        let next = Some(status(node)).filter(|next| next["epoch"] == first["epoch"])?;
        sums.iter_mut().zip(request_rates(&next)).for_each(|(sum, rate)| *sum += rate);
    }
    Some(relative_to_mean(&sums))
}

fn balance_skewed_load(node_count: usize, factor: &str) {
    let nodes = start_cluster(node_count, factor, NodeProcess::start);
    // At lower levels, the client's preference among the replicas would add a skew of its own.
    let keys = skewed_keys(&status(&nodes[0]));
    let _readers = Readers::start(&nodes[0], keys.clone(), Level::All);
    let before = poll("node 1 has twice the mean load", || {
        load_ratios(&status(&nodes[0])).filter(|ratios| ratios[0] > 1.9)
    });
    let is_balanced = |ratios: &Vec<f64>| ratios.iter().all(|ratio| (0.8..=1.2).contains(ratio));
    // A plan moves one replica of a tablet, so a second plan may follow.
    let after = (0..3).find_map(|_| {
        poll("the load is balanced", || {
            load_ratios(&nodes[0].wait_for_rebalancing()).filter(is_balanced)
        });
        ratios_without_moves(&nodes[0]).filter(is_balanced)
    });
    let after = after.expect("the tablets keep moving, or the load does not stay balanced");
    // The same figures from the placement, which does not depend on the nodes' own counts.
    let end = status(&nodes[0]);
    let offered = (1..=node_count as u64).map(|node| {
        let (held, _) = keys_by_holder(&end, node);
        keys.iter().filter(|key| held.contains(key)).count() as f64
    });
    let offered = relative_to_mean(&offered.collect::<Vec<_>>());
    println!("relative to the mean: {before:.2?}, then {after:.2?}, by placement {offered:.2?}");
    assert!(is_balanced(&offered));
}

#[test]
fn node_with_all_requests_gives_away_hot_tablets() {
    let nodes = start_cluster(2, "1", NodeProcess::start);
    let (hot_keys, _) = keys_by_holder(&status(&nodes[0]), 1);
    let _readers = Readers::start(&nodes[0], hot_keys.clone(), Level::All);
    poll("node 2 has a third of the hot tablets", || {
        let (held, _) = keys_by_holder(&nodes[0].wait_for_rebalancing(), 2);
        (3 * hot_keys.iter().filter(|it| held.contains(it)).count() >= hot_keys.len()).then_some(())
    });
}

#[test]
fn status_names_the_hot_key_and_its_tablet() {
    let nodes = start_cluster(1, "1", NodeProcess::start);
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
    let node = NodeProcess::start(&["--tokens", path.to_str().unwrap()]);
    let error = node.cli_err(&["status", "--token", message.trim().rsplit(' ').next().unwrap()]);
    assert!(error.contains("permission (read without a restriction to keyspaces)"), "{error}");
}

/// Returns 10,000 incompressible bytes.
fn value(seed: u64) -> Vec<u8> {
    let mut random = Random::new(seed);
    (0..1250).flat_map(|_| random.next_u64().to_le_bytes()).collect()
}

fn data_file_bytes(node: &NodeProcess) -> u64 {
    let files = std::fs::read_dir(node.data_path()).unwrap().flatten();
    let files =
        files.filter(|file| file.path().extension().is_some_and(|it| it == "sst" || it == "blob"));
    // A compaction may delete a file meanwhile.
    files.filter_map(|file| Some(file.metadata().ok()?.len())).sum()
}

#[test]
#[ignore = "ci"]
fn move_observes_the_bandwidth_and_frees_the_space_of_the_source() {
    const DATA_BYTES: u64 = 2400 * 10_000;
    // The data fits in a memtable, so the writes never wait for a flush.
    let mut nodes = start_cluster(1, "1", |_| NodeProcess::start(&["--memory", "512MiB"]));
    let address = nodes[0].client_address.clone();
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
    assert!(data_file_bytes(&nodes[0]) >= DATA_BYTES);

    let start = Instant::now();
    let joiner = NodeProcess::start(&[
        "--join",
        &nodes[0].peer_address,
        "--move-bandwidth",
        "3MiB",
        "--memory",
        "512MiB",
    ]);
    joiner.wait_for_rebalancing();
    // A busy machine can only make this slower.
    assert!(start.elapsed() > Duration::from_secs(3), "12 MB moved in {:?}", start.elapsed());
    let move_time = start.elapsed();
    let remaining_bytes = poll("the source has freed the space", || {
        Some(data_file_bytes(&nodes[0])).filter(|bytes| *bytes < DATA_BYTES * 6 / 10)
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

/// A tmpfs mount, which is removed on drop.
struct Volume(PathBuf);

impl Drop for Volume {
    fn drop(&mut self) {
        // The node may still have files open.
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long"]
    fn twice_the_mean_ends_within_20_percent_and_stays() {
        balance_skewed_load(4, "1");
    }

    #[test]
    #[ignore = "runs 8 nodes for about a minute"]
    fn twice_the_mean_is_balanced_with_three_replicas() {
        balance_skewed_load(8, "3");
    }

    #[test]
    #[ignore = "takes about a minute"]
    fn balancer_waits_for_the_operator_and_for_down_nodes() {
        let mut nodes = start_cluster(4, "1", NodeProcess::start);
        nodes[2].cli_ok(&["node", "stop-rebalancing"]);
        assert!(
            nodes[0].cli_ok(&["status"]).contains("suspends balancing by load for another 59 min")
        );
        let mut keys = skewed_keys(&status(&nodes[0]));
        let (keys_on_third, _) = keys_by_holder(&status(&nodes[0]), 3);
        keys.retain(|key| !keys_on_third.contains(key));
        let _readers = Readers::start(&nodes[0], keys, Level::Quorum);
        poll("the load is skewed", || load_ratios(&status(&nodes[0])).filter(|it| it[0] > 1.9));
        let epoch = status(&nodes[0])["epoch"].clone();
        assert!(ratios_without_moves(&nodes[0]).is_some());
        nodes[2].kill();
        assert!(ratios_without_moves(&nodes[0]).is_some());
        // The restart also ends the operator's pause.
        nodes[2].launch();
        poll("tablets move", || (status(&nodes[0])["epoch"] != epoch).then_some(()));
        nodes[0].wait_for_rebalancing();
    }

    #[test]
    #[ignore = "needs root to mount small file systems"]
    fn full_node_gives_away_data_without_any_requests() {
        const DISK_BYTES: u64 = 160 << 20;
        let mut volumes = Vec::new();
        let mut nodes = start_cluster(3, "1", |flags| {
            let mut node = NodeProcess::new(flags);
            let mut mount = Command::new("mount");
            mount.args(["-t", "tmpfs", "-o", &format!("size={DISK_BYTES}"), "none"]);
            mount.arg(node.data_path());
            assert!(mount.status().unwrap().success());
            volumes.push(Volume(node.data_path().to_owned()));
            node.launch();
            node
        });
        // Dropped before the nodes, which delete their directories.
        let _volumes = volumes;
        let (held, _) = keys_by_holder(&status(&nodes[0]), 1);
        let tablets = Tablets::new(TABLET_COUNT).unwrap();
        let tablet_of = |key: &String| tablets.of(Token::of(key.as_bytes()));
        let held: Vec<_> = held.iter().map(tablet_of).collect();
        let keys = (0u64..).map(|it| (it.to_string(), it));
        let keys = keys.filter(|(key, _)| held.contains(&tablet_of(key))).take(3600);
        block_on(async {
            let client = Client::connect([&nodes[0].client_address]).await.unwrap();
            let keyspace = client.keyspace("data").unsynced();
            let put = async |(key, seed): (String, u64)| {
                // On a busy machine, a write can time out while it waits for a flush.
                for _ in 0..10 {
                    if keyspace.put(key.clone(), value(seed)).await.is_ok() {
                        return;
                    }
                }
                panic!("cannot write {key}");
            };
            stream::iter(keys).for_each_concurrent(32, &put).await;
        });
        // The restart flushes the memtables.
        nodes[0].kill();
        nodes[0].launch();
        let before: Vec<u64> = nodes.iter().map(data_file_bytes).collect();
        // The balancer tolerates a deviation from the mean of 5% of a small disk.
        let bytes_max = before.iter().sum::<u64>() / 3 + DISK_BYTES / 20;
        assert!(before[0] > bytes_max, "{before:?}");
        let after = poll("the data of node 1 is within the tolerance", || {
            Some(nodes.iter().map(data_file_bytes).collect::<Vec<u64>>())
                .filter(|it| it[0] < bytes_max)
        });
        println!("bytes in SST and blob files: {before:?}, then {after:?}");
    }
}
