//! Values of 10 KB, which are stored in blob files: overwrites, space, corruption and backups.

use super::formation::start_nodes;
use super::http::metric;
use super::node::{NodeProcess, wait_until};
use super::three_nodes::block_on;
use futures_util::{StreamExt, stream};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use treering_client::{Client, Keyspace, Level, Options};
use treering_random::Random;

const KEY_COUNT: u64 = 300;
const VALUE_BYTES: u64 = 10_000;
const DATA_BYTES: u64 = KEY_COUNT * VALUE_BYTES;

/// Returns the incompressible value that round `round` writes to key `number`.
fn value(round: u64, number: u64) -> Vec<u8> {
    let mut random = Random::new(round << 32 | number);
    (0..VALUE_BYTES / 8).flat_map(|_| random.next_u64().to_le_bytes()).collect()
}

/// Starts nodes that each have a replica of the keyspace `data`.
fn start(count: usize) -> Vec<NodeProcess> {
    let nodes = start_nodes(count, &[]);
    let factor = count.to_string();
    let create = ["keyspace", "create", "data", "--tablets", "4", "--replication-factor", &factor];
    nodes[count - 1].cli_ok(&create);
    for node in &nodes {
        wait_until("the keyspace exists", || node.cli_ok(&["keyspace", "list"]).contains("data"));
    }
    nodes
}

fn for_each_key(node: &NodeProcess, level: Level, work: impl AsyncFn(&Keyspace, u64)) {
    block_on(async {
        let mut options = Options::default();
        options.timeout = Duration::from_secs(50);
        let client = Client::connect_with([&node.client_address], options).await.unwrap();
        let keyspace = client.keyspace("data").at(level);
        stream::iter(0..KEY_COUNT).for_each_concurrent(8, |number| work(&keyspace, number)).await;
    });
}

fn write_round(node: &NodeProcess, level: Level, round: u64) {
    for_each_key(node, level, async |keyspace, number| {
        keyspace.put(number.to_string(), value(round, number)).await.unwrap();
    });
}

fn assert_round(node: &NodeProcess, level: Level, round: u64) {
    for_each_key(node, level, async |keyspace, number| {
        let entry = keyspace.get(number.to_string()).await.unwrap();
        assert!(entry.value() == Some(&value(round, number)[..]), "wrong value of key {number}");
    });
}

/// Restarts the node, which flushes its memtables and empties its cache.
fn restart(node: &mut NodeProcess) {
    node.kill();
    node.launch();
}

fn files(directory: &Path, extension: &str) -> Vec<PathBuf> {
    let paths = directory.read_dir().unwrap().map(|file| file.unwrap().path());
    paths.filter(|path| path.extension().is_some_and(|it| it == extension)).collect()
}

fn file_bytes(node: &NodeProcess, extension: &str) -> u64 {
    // A compaction may delete a file meanwhile.
    files(node.data_path(), extension).iter().filter_map(|it| Some(it.metadata().ok()?.len())).sum()
}

/// Flips a bit in each copy of `value` in the blob files of `directory`, and returns one such file.
fn corrupt(directory: &Path, value: &[u8]) -> PathBuf {
    let part = &value[5000..5032];
    let corrupted = files(directory, "blob").into_iter().filter(|path| {
        let bytes = std::fs::read(path).unwrap();
        let Some(offset) = bytes.windows(part.len()).position(|it| it == part) else {
            return false;
        };
        let file = std::fs::File::options().write(true).open(path).unwrap();
        file.write_all_at(&[bytes[offset] ^ 1], offset as u64).unwrap();
        true
    });
    corrupted.collect::<Vec<_>>().pop().expect("the value is in no blob file")
}

#[test]
#[ignore = "ci"]
fn overwrites_read_no_old_value_while_a_node_is_down() {
    let mut nodes = start(3);
    write_round(&nodes[0], Level::All, 1);
    nodes.iter_mut().for_each(restart);
    nodes[2].kill();
    write_round(&nodes[0], Level::Quorum, 2);
    for node in &nodes[..2] {
        assert!(metric(node, "replication_head_updates") >= KEY_COUNT);
        assert_eq!(metric(node, "replication_head_fallbacks"), 0);
    }
    assert_round(&nodes[1], Level::Quorum, 2);

    nodes[2].launch();
    nodes[2].cli_ok(&["compare", "--wait"]);
    assert!(metric(&nodes[2], "replication_head_updates") > 0);
    nodes[0].kill();
    nodes[1].kill();
    assert_round(&nodes[2], Level::One, 2);
}

#[test]
fn blob_files_are_reported_and_freed_after_a_keyspace_is_dropped() {
    let mut node = start(1).remove(0);
    write_round(&node, Level::All, 1);
    restart(&mut node);
    assert!(file_bytes(&node, "blob") >= DATA_BYTES);
    assert_eq!(metric(&node, "engine_blob_file_bytes"), file_bytes(&node, "blob"));
    assert_eq!(metric(&node, "engine_blob_garbage_bytes"), 0);
    assert!(node.wait_for_rebalancing()["nodes"][0]["bytes"].as_u64().unwrap() >= DATA_BYTES);

    // These values are not flushed when the keyspace is dropped.
    write_round(&node, Level::All, 2);
    node.cli_ok(&["keyspace", "drop", "data"]);
    let start = Instant::now();
    wait_until("the space is free", || {
        file_bytes(&node, "blob") == 0 && file_bytes(&node, "sst") < DATA_BYTES / 100
    });
    println!("freed in {:.1?}", start.elapsed());
    assert_eq!(metric(&node, "engine_blob_file_bytes"), 0);
}

#[test]
#[ignore = "ci"]
fn corrupt_blob_value_is_repaired_from_the_other_replicas() {
    let mut nodes = start(3);
    write_round(&nodes[0], Level::All, 1);
    restart(&mut nodes[2]);
    nodes[2].kill();
    corrupt(nodes[2].data_path(), &value(1, 7));
    let log = nodes[2].launch_in_background();
    log.expect_serving();
    assert_round(&nodes[2], Level::Quorum, 1);
    log.expect("removed a corrupt block");
    wait_until("the tablet is rebuilt", || metric(&nodes[2], "replication_tablets_copied") > 0);

    nodes[0].kill();
    nodes[1].kill();
    assert_round(&nodes[2], Level::One, 1);
}

#[test]
#[ignore = "ci"]
fn node_backup_with_blob_files_is_verified_and_restored() {
    let (source, mut target) = (start(1).remove(0), NodeProcess::start(&[]));
    write_round(&source, Level::All, 1);
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("backup");
    let backup = path.to_str().unwrap();
    source.cli_ok(&["backup", backup]);
    target.cli_ok(&["restore", backup]);
    assert_round(&target, Level::Quorum, 1);

    // The backup of a single node is also a data directory.
    target.kill();
    target.restore(backup);
    target.launch();
    assert_round(&target, Level::Quorum, 1);

    let file = corrupt(&path, &value(1, 7));
    let name = file.file_name().unwrap().to_str().unwrap();
    assert!(target.cli_err(&["restore", "--verify", backup]).contains(name));
    std::fs::remove_file(&file).unwrap();
    assert!(target.cli_err(&["restore", "--verify", backup]).contains(name));
}
