//! Backs up a cluster under write load, restores it into 1 node and into 5, and checks every key.
//!
//! `TREERING_BACKUP_MB` sets the amount of data. The default is 2000.

use super::*;
use futures_util::stream::{self, StreamExt};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::Instant;

const MEAN_VALUE_BYTES: u64 = 5500;
const PARALLEL_COUNT: usize = 64;

/// Returns the incompressible value of a key, 1 to 10 KB long.
fn value(number: u64) -> Vec<u8> {
    let mut state = (number + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let mut next = || {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state
    };
    let word_count = 125 + next() % 1126;
    (0..word_count).map(|_| next().to_le_bytes()).collect::<Vec<_>>().into_flattened()
}

fn start_cluster(size: usize) -> Vec<NodeProcess> {
    let memory = ["--memory", "512MiB"];
    let mut nodes = vec![NodeProcess::start(&memory)];
    let seed = nodes[0].peer_address.clone();
    nodes
        .extend((1..size).map(|_| NodeProcess::start(&[&memory[..], &["--join", &seed]].concat())));
    nodes[size - 1].wait_for_rebalancing();
    nodes
}

fn timed<T>(description: &str, work: impl FnOnce() -> T) -> T {
    let start = Instant::now();
    let result = work();
    println!("{description}: {:.1} s", start.elapsed().as_secs_f64());
    result
}

/// Calls `work` concurrently for each number in `numbers`.
fn for_each(
    node: &NodeProcess,
    numbers: impl Iterator<Item = u64>,
    work: impl AsyncFn(&Keyspace, u64),
) {
    block_on(async {
        let keyspace = connect(node, "default").await;
        stream::iter(numbers).for_each_concurrent(PARALLEL_COUNT, |it| work(&keyspace, it)).await;
    });
}

#[test]
#[ignore = "long"]
fn loaded_cluster_is_restored_into_one_node_and_into_five() {
    let megabytes = std::env::var("TREERING_BACKUP_MB").map_or(2000, |it| it.parse().unwrap());
    let count = megabytes * 1_000_000 / MEAN_VALUE_BYTES;
    let put = async |keyspace: &Keyspace, number: u64| {
        keyspace.put(number.to_string(), value(number)).await.unwrap();
    };
    let (nodes, directory) = (start_cluster(3), tempfile::tempdir().unwrap());
    let backup = path_in(&directory, "backup");
    timed(&format!("load {count} keys"), || for_each(&nodes[0], 0..count, put));

    // The load alternates between rewriting an old key and adding a new one.
    let (is_done, write_count) = (AtomicBool::new(false), AtomicU64::new(0));
    let output = std::thread::scope(|scope| {
        let steps = std::iter::repeat_with(|| write_count.fetch_add(1, SeqCst));
        let steps = steps.take_while(|_| !is_done.load(SeqCst));
        let numbers = steps.map(|it| if it % 2 == 0 { it * 7919 % count } else { count + it / 2 });
        scope.spawn(|| for_each(&nodes[1], numbers, put));
        let output = timed("backup", || nodes[0].cli(&["backup", "--cluster", &backup, "--json"]));
        is_done.store(true, SeqCst);
        output
    });
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let result: Value = serde_json::from_slice(&output.stdout).unwrap();
    let write_count = write_count.into_inner();
    println!("{write_count} concurrent writes; {result}");
    assert!(write_count > PARALLEL_COUNT as u64, "no write completed during the backup");
    drop(nodes);

    for size in [1, 5] {
        let nodes = start_cluster(size);
        timed(&format!("restore into {size}"), || nodes[0].cli_ok(&["restore", &backup]));
        let found_count = AtomicU64::new(0);
        let check = async |keyspace: &Keyspace, number: u64| {
            let entry = keyspace.get(number.to_string()).await.unwrap();
            // Keys that were added during the backup may be absent.
            assert!(number >= count || !entry.values().is_empty(), "key {number} is missing");
            // A rewrite that was in flight may have left a sibling with the same value.
            assert!(entry.values().iter().all(|it| it.value == value(number)), "key {number}");
            found_count.fetch_add(entry.value().is_some().into(), SeqCst);
        };
        let numbers = 0..count + write_count / 2 + 1;
        timed(&format!("verify {size}"), || for_each(&nodes[size - 1], numbers, check));
        assert_eq!(result["entries"], found_count.into_inner());
    }
}
