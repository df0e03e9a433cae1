//! Corruption on one node heals without an operator, and never costs the last copy of a tablet.

use super::healing::{Load, settled_replicas, start};
use super::node::{NodeProcess, free_address, run, wait_until};
use super::recover::status;
use std::collections::BTreeSet;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use treering_lsm::{Db, Options, ReadOptions};
use treering_server::client::Client;

/// The state of the raft keyspace, which [`start`] creates third. Its first key is a vote.
const RAFT_STATE: &str = "k3.graves";
const DAMAGE: [u8; 16] = [0xa5; 16];

fn files(node: &NodeProcess, part: &str) -> BTreeSet<PathBuf> {
    let paths = node.data_path().read_dir().unwrap().map(|file| file.unwrap().path());
    paths.filter(|path| path.file_name().unwrap().to_str().unwrap().contains(part)).collect()
}

fn overwrite(path: &Path, offset: u64) {
    let file = std::fs::File::options().write(true).open(path).unwrap();
    file.write_all_at(&DAMAGE, offset).unwrap();
}

/// Compacts a column family of a stopped node into one table, and corrupts its first block.
fn corrupt_column_family(node: &NodeProcess, name: &str) -> PathBuf {
    let table = compact_column_family(node, name);
    overwrite(&table, 0);
    table
}

fn compact_column_family(node: &NodeProcess, name: &str) -> PathBuf {
    let db = Db::open(node.data_path(), Options::default()).unwrap();
    let keyspace = db.keyspace(name).unwrap();
    db.keyspace_names().iter().for_each(|it| db.keyspace(it).unwrap().flush().unwrap());
    db.wait_for_compactions().unwrap();
    let others = files(node, ".sst");
    // The write makes the compaction create a table, instead of moving one.
    let (key, value) =
        keyspace.range(.., &ReadOptions::default()).unwrap().next().unwrap().unwrap();
    keyspace.put(&key, &value).unwrap();
    keyspace.compact_range(None).unwrap();
    db.close().unwrap();
    files(node, ".sst").difference(&others).last().unwrap().clone()
}

pub(super) fn await_member_file(node: &NodeProcess) {
    let text = || std::fs::read_to_string(node.data_path().join(".member")).unwrap_or_default();
    wait_until("the node has recorded its peers", || text().matches("127.0.0.1").count() == 3);
}

/// Waits until the corrupt `file` is gone, and the cluster has 3 healthy nodes with all replicas.
fn await_healing(nodes: &[NodeProcess], index: usize, file: &Path) {
    // The new database of a node that has rejoined may reuse the name.
    let is_damaged = |bytes: Vec<u8>| bytes.windows(DAMAGE.len()).any(|it| it == DAMAGE);
    let observer = &nodes[(index + 1) % 3];
    wait_until("the node has healed", || {
        let status = status(observer);
        let members = status["nodes"].as_array().unwrap().iter();
        let healthy = members.filter(|it| it["is_down"] == false && it["trouble"] == "");
        !std::fs::read(file).is_ok_and(is_damaged)
            && healthy.count() == 3
            && settled_replicas(observer).is_some()
            && files(&nodes[index], ".corrupt-").is_empty()
    });
}

#[test]
fn node_with_an_unreadable_database_rejoins_once_all_other_replicas_are_up() {
    let mut nodes = start(3);
    let load = Load::start(&nodes);
    nodes[0].cli_ok(&["checkpoint", "monday"]);
    nodes[0].cli_ok(&["keyspace", "create", "single", "--factor", "1", "--tablets", "4"]);
    await_member_file(&nodes[0]);
    // The founder has no `--join`.
    nodes[0].kill();
    let manifest = files(&nodes[0], "MANIFEST").pop_last().unwrap();
    overwrite(&manifest, 100);
    nodes[2].kill();
    let log = nodes[0].launch_in_background();
    log.expect("waiting to rebuild this node, because the other nodes have no metadata");
    let data = nodes[0].data_path().to_str().unwrap();
    let [listen, peer] = [(); 2].map(|()| free_address());
    let second = run(&["serve", "--data", data, "--listen", &listen, "--peer-listen", &peer]);
    assert!(
        String::from_utf8_lossy(&second.stderr).contains("another process is starting"),
        "{second:?}"
    );
    nodes[2].launch();
    log.expect("because it has the only replica of tablets of keyspace \"single\"");
    assert!(manifest.exists());

    nodes[1].cli_ok(&["keyspace", "drop", "single"]);
    log.expect("treering node 4 ");
    log.expect("this node has rejoined because its database was corrupt");
    await_healing(&nodes, 0, &manifest);
    assert!(nodes[0].data_path().join("checkpoints/monday/CURRENT").exists());
    nodes[1].kill();
    load.verify();
}

/// Writes `count` values to the keyspace `followed`, and waits until `node` has applied them.
fn put_followed(node: &NodeProcess, prefix: &str, count: usize) {
    let value = |number| format!("{prefix}{number:04}");
    let runtime = super::three_nodes::background_runtime();
    let client = runtime.block_on(Client::connect([node.client_address.clone()])).unwrap();
    for number in 0..count {
        let put = || async { client.keyspace("followed").put("oak", value(number)).await };
        wait_until("the put succeeds", || runtime.block_on(put()).is_ok());
    }
    wait_until("the node has the last value", || {
        let output = node.cli(&["get", "oak", "-k", "followed", "--level", "one"]);
        output.stdout.starts_with(value(count - 1).as_bytes())
    });
}

/// Corrupts an old table with a log, receipts and retained changes, and requires a repair in place.
/// `choose` gets the offsets of the last log entry and of the first change.
fn assert_old_raft_state_is_repaired(choose: fn(usize, usize) -> usize) {
    let mut nodes = start(3);
    let create = "keyspace create followed --engine raft --tablets 1 --keep-changes 1h";
    let create = Vec::from_iter(create.split(' '));
    wait_until("the keyspace exists", || nodes[0].cli(&create).status.success());
    // The receipts fill the blocks between the log and the changes.
    put_followed(&nodes[2], "leaf", 400);
    // A restart flushes the WAL to an uncompressed table.
    nodes[2].kill();
    nodes[2].launch();
    // These writes move the stored applied position past that table.
    put_followed(&nodes[2], "twig", 70);
    assert!(nodes[2].stop());
    let last = |bytes: &[u8], text: &[u8]| bytes.windows(text.len()).rposition(|it| it == text);
    let found = files(&nodes[2], ".sst").into_iter().find_map(|path| {
        let bytes = std::fs::read(&path).unwrap();
        let first_change = last(&bytes, b"leaf0000")?;
        Some((path, choose(last(&bytes[..first_change], b"leaf0399")?, first_change)))
    });
    let (table, offset) = found.expect("a table has the log and the changes");
    // A block may end near the offset.
    [offset - 200, offset, offset + 200].into_iter().for_each(|it| overwrite(&table, it as u64));
    let log = nodes[2].launch_in_background();
    log.expect_serving();
    await_healing(&nodes, 2, &table);
    assert!(!log.text().contains("rejoin"), "{}", log.text());
    nodes[1].kill();
    put_followed(&nodes[2], "bud", 1);
    assert!(nodes[2].cli_ok(&["changes", "-k", "followed", "--json"]).contains("leaf0000"));
}

#[test]
fn single_node_with_an_unreadable_database_fails_and_keeps_its_files() {
    let mut node = NodeProcess::start(&[]);
    wait_until("the member file exists", || node.data_path().join(".member").exists());
    node.kill();
    let manifest = files(&node, "MANIFEST").pop_last().unwrap();
    overwrite(&manifest, 100);
    let error = node.launch_expecting_failure();
    assert!(error.contains("corrupt data in") && manifest.exists(), "{error}");
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long"]
    fn running_node_with_corrupt_votes_rejoins_in_the_same_process() {
        assert_node_with_corrupt_votes_rejoins("tablets", |_| {});
    }

    #[test]
    #[ignore = "long"]
    fn node_rejoins_although_a_split_has_deleted_its_corrupt_votes() {
        assert_node_with_corrupt_votes_rejoins("Raft votes or logs", |other| {
            let split = ["keyspace", "set-tablets", "raft", "32"];
            wait_until("the split starts", || other.cli(&split).status.success());
        });
    }

    /// Calls `while_stopped` with another node. `part` is what the node must name as corrupt.
    fn assert_node_with_corrupt_votes_rejoins(part: &str, while_stopped: fn(&NodeProcess)) {
        let mut nodes = start(3);
        let load = Load::start(&nodes);
        await_member_file(&nodes[2]);
        assert!(nodes[2].stop());
        let table = corrupt_column_family(&nodes[2], RAFT_STATE);
        while_stopped(&nodes[0]);
        let log = nodes[2].launch_in_background();
        log.expect("treering node 3 ");
        log.expect("treering node 4 ");
        log.expect(&format!("corrupt data in the node's {part}"));
        await_healing(&nodes, 2, &table);
        nodes[1].kill();
        load.verify();
        assert!(nodes[2].stop());
    }

    #[test]
    #[ignore = "long"]
    fn corrupt_applied_raft_log_heals() {
        let mut nodes = start(3);
        let load = Load::start(&nodes);
        await_member_file(&nodes[2]);
        let has_key = |key| nodes[0].cli(&["get", key, "--keyspace", "raft"]).status.success();
        wait_until("the logs fill most of the column family", || has_key("tree1000"));
        assert!(nodes[2].stop());
        let table = compact_column_family(&nodes[2], RAFT_STATE);
        overwrite(&table, table.metadata().unwrap().len() / 2);
        // Only a compaction reads applied entries. Each restart adds a table, until one is due.
        let mut log = nodes[2].launch_in_background();
        for _ in 0..40 {
            log.expect_serving();
            std::thread::sleep(std::time::Duration::from_secs(2));
            if log.text().contains("corrupt") {
                break;
            }
            nodes[2].kill();
            log = nodes[2].launch_in_background();
        }
        assert!(log.text().contains("corrupt"), "no compaction has found the corruption");
        await_healing(&nodes, 2, &table);
        nodes[1].kill();
        load.verify();
    }

    #[test]
    #[ignore = "long"]
    fn corrupt_retained_changes_are_repaired_in_place() {
        assert_old_raft_state_is_repaired(|_, first_change| first_change);
    }

    #[test]
    #[ignore = "long"]
    fn corrupt_end_of_an_applied_log_is_repaired_in_place() {
        assert_old_raft_state_is_repaired(|last_entry, _| last_entry);
    }

    #[test]
    #[ignore = "long"]
    fn corrupt_identity_metadata_and_own_state_heal() {
        let mut nodes = start(3);
        let load = Load::start(&nodes);
        for (round, name) in ["identity", "meta", "system"].into_iter().enumerate() {
            await_member_file(&nodes[round]);
            nodes[round].kill();
            let table = corrupt_column_family(&nodes[round], name);
            let log = nodes[round].launch_in_background();
            log.expect(&format!("treering node {} ", round + 4));
            await_healing(&nodes, round, &table);
        }
        load.verify();
    }

    #[test]
    #[ignore = "long"]
    fn two_corrupt_nodes_keep_their_data_and_report_why() {
        let mut nodes = start(3);
        let mut tables = Vec::new();
        for node in &mut nodes[1..] {
            await_member_file(node);
            assert!(node.stop());
            tables.push(corrupt_column_family(node, RAFT_STATE));
        }
        let logs = [1, 2].map(|index| nodes[index].launch_in_background());
        logs.iter().for_each(|log| log.expect("has corrupt data too"));
        wait_until("the status has the reason", || {
            let text = nodes[0].cli_ok(&["status"]);
            text.matches("the node keeps it, because node").count() == 2
        });
        assert!(tables.iter().all(|table| table.exists()));
    }
}
