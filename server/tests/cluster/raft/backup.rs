//! Backups of a bank whose transfers span partitions and keyspaces.

mod paused;

use crate::node::{NodeProcess, run, wait_until};
use crate::three_nodes::block_on;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tempfile::TempDir;
use tokio::runtime::Runtime;
use tonic::transport::Channel;
use treering_client::proto::changes_request::{Hold, Start};
use treering_client::proto::kv_client::KvClient;
use treering_client::proto::step::{Action, Increment};
use treering_client::proto::{ChangesRequest, Step, TransactRequest, Verdict};

/// Only the second one keeps its changes.
const BANK: [&str; 2] = ["checking", "savings"];
const ACCOUNT_COUNT: u64 = 32;

fn start_empty() -> NodeProcess {
    let node = NodeProcess::start(&[]);
    node.cli_ok(&["keyspace", "drop", "default"]);
    node
}

fn create(node: &NodeProcess, name: &str, flags: &[&str]) {
    let create = ["keyspace", "create", name, "--engine", "raft", "--tablets", "8"];
    node.cli_ok(&[&create, flags].concat());
}

fn open_bank(node: &NodeProcess) {
    create(node, BANK[0], &["--factor", "1"]);
    create(node, BANK[1], &["--factor", "1", "--keep-changes", "2h", "--old-values"]);
    transfer_all(node, BANK);
}

async fn connect(node: &NodeProcess) -> KvClient<Channel> {
    KvClient::connect(format!("http://{}", node.client_address)).await.unwrap()
}

/// Moves money between accounts of the two keyspaces. Returns whether that has committed.
async fn transfer(client: &mut KvClient<Channel>, keyspaces: [&str; 2], number: u64) -> bool {
    let step = |side: u64, account: u64, delta| Step {
        keyspace: keyspaces[side as usize % 2].to_owned(),
        key: format!("a{}", account % ACCOUNT_COUNT).into(),
        action: Some(Action::Increment(Increment { delta, ttl_ms: 0 })),
        ..Step::default()
    };
    let amount = 1 + (number * number % 9973) as i64;
    let steps = vec![step(number, number, amount), step(number + 1, number * 7, -amount)];
    let request = TransactRequest { keyspace: BANK[0].to_owned(), steps, ..Default::default() };
    client.transact(request).await.is_ok_and(|it| it.get_ref().verdict() == Verdict::Committed)
}

/// Changes every account.
fn transfer_all(node: &NodeProcess, keyspaces: [&str; 2]) {
    let runtime = Runtime::new().unwrap();
    let mut client = runtime.block_on(connect(node));
    for number in 0..ACCOUNT_COUNT {
        wait_until("it commits", || runtime.block_on(transfer(&mut client, keyspaces, number)));
    }
}

/// Runs transfers until the result is dropped.
fn start_load(node: &NodeProcess) -> Runtime {
    let (runtime, count) = (Runtime::new().unwrap(), Arc::new(AtomicU64::new(0)));
    for worker in 0..8 {
        let (mut client, count) = (runtime.block_on(connect(node)), Arc::clone(&count));
        runtime.spawn(async move {
            for number in (worker..1_000_000).step_by(8) {
                let has_committed = transfer(&mut client, BANK, number).await;
                count.fetch_add(has_committed.into(), Ordering::Relaxed);
            }
        });
    }
    wait_until("transfers run", || count.load(Ordering::Relaxed) > 16);
    runtime
}

/// Starts a change stream of the first keyspace. Returns whether that was possible.
fn open_changes(node: &NodeProcess, hold: Option<Hold>) -> bool {
    let (keyspace, start) = (BANK[0].to_owned(), Start::Now.into());
    let request = ChangesRequest { keyspace, start, hold, ..Default::default() };
    block_on(async { connect(node).await.changes(request).await?.get_mut().message().await })
        .is_ok()
}

fn balances(node: &NodeProcess, keyspaces: &[&str]) -> BTreeMap<String, i64> {
    let mut balances = BTreeMap::new();
    for name in keyspaces {
        for line in node.cli_ok(&["export", "-k", name]).lines() {
            let row: Value = serde_json::from_str(line).unwrap();
            let balance = row["value"].as_str().unwrap().parse().unwrap();
            balances.insert(format!("{name} {}", row["key"]), balance);
        }
    }
    balances
}

/// Restores over the accounts in `target`, and returns their sum.
fn restored_total(target: &NodeProcess, arguments: &[&str]) -> i64 {
    target.cli_ok(&[&["restore", "--overwrite"], arguments].concat());
    let balances = balances(target, &BANK);
    assert_eq!(balances.len() as u64, 2 * ACCOUNT_COUNT);
    balances.values().sum()
}

fn new_path(directory: &TempDir) -> String {
    format!("{}/{}", directory.path().display(), directory.path().read_dir().unwrap().count())
}

fn back_up(node: &NodeProcess, path: &str, flags: &[&str]) -> Value {
    let output = node.cli_ok(&[&["backup", "--cluster", "--json", path], flags].concat());
    serde_json::from_str(&output).unwrap()
}

fn read_manifest(path: &str) -> Value {
    let text = std::fs::read_to_string(path).unwrap();
    serde_json::from_str(&text[text.find('{').unwrap()..=text.rfind('}').unwrap()]).unwrap()
}

fn assert_has_retention(node: &NodeProcess, directory: &TempDir) {
    let path = new_path(directory);
    back_up(node, &path, &["--no-snapshot"]);
    let keyspaces = &read_manifest(&format!("{path}/MANIFEST"))["keyspaces"];
    let kept = json!({"keep_ms": 7_200_000, "bytes_max": 16u64 << 30, "old_values": true});
    let found = [0, 1].map(|index| &keyspaces[index]["definition"]["change_retention"]);
    assert_eq!(found, [&Value::Null, &kept]);
}

/// Leaves a backup that has failed to write its last file, and then changes every account.
fn interrupt_backup(node: &NodeProcess, directory: &TempDir) -> String {
    let path = new_path(directory);
    back_up(node, &path, &["--no-snapshot"]);
    std::fs::rename(&path, format!("{path}.partial")).unwrap();
    let obstacle = format!("{path}.partial/000016.tmp");
    std::fs::create_dir(&obstacle).unwrap();
    assert!(node.cli_err(&["backup", "--cluster", &path]).contains("same command to resume"));
    std::fs::remove_dir(&obstacle).unwrap();
    transfer_all(node, BANK);
    path
}

#[test]
#[ignore = "ci"]
fn cluster_backups_under_load_keep_the_total() {
    let _turn = crate::overlap::take_busy_turn();
    let (node, target, directory) = (start_empty(), start_empty(), TempDir::new().unwrap());
    open_bank(&node);
    let total = |flags: &[&str]| {
        let (path, load) = (new_path(&directory), start_load(&node));
        assert_eq!(back_up(&node, &path, flags)["keyspaces"][0]["is_snapshot"], flags.is_empty());
        drop(load);
        restored_total(&target, &[&path])
    };
    assert!((0..20).any(|_| total(&["--no-snapshot"]) != 0), "no scan has divided a transfer");
    assert_eq!([total(&[]), total(&[])], [0, 0]);
    assert_has_retention(&target, &directory);

    // Other holds have the effect of a full disk. All 16 fit only if the backups released theirs.
    assert!((1..=16).all(|id| open_changes(&node, Some(Hold { id, ttl_ms: 3_600_000 }))));
    let load = start_load(&node);
    let mut attempts = (0..20).map(|_| new_path(&directory));
    let refused = attempts.find(|path| {
        let output = node.cli(&["backup", "--cluster", path]);
        let error = String::from_utf8(output.stderr).unwrap();
        match output.status.success() {
            true => assert_eq!(restored_total(&target, &[path]), 0),
            false => assert!(error.contains("too many") && error.contains("--no-snap"), "{error}"),
        }
        !output.status.success()
    });
    drop(load);
    transfer_all(&node, BANK);
    let path = refused.unwrap();
    assert_eq!(back_up(&node, &path, &[])["keyspaces"][0]["is_snapshot"], true);
    assert_eq!(restored_total(&target, &[&path]), 0);
}

#[test]
fn resumed_backup_is_a_snapshot_of_its_last_run() {
    let (node, target, directory) = (start_empty(), start_empty(), TempDir::new().unwrap());
    open_bank(&node);
    let path = interrupt_backup(&node, &directory);
    let plan = read_manifest(&format!("{path}.partial/PLAN"));
    let id = plan["snapshot"]["held"]["id"].as_u64().unwrap();
    assert!(open_changes(&node, Some(Hold { id, ttl_ms: 0 })));
    assert_eq!(back_up(&node, &path, &[])["resumed_files"], 0);
    target.cli_ok(&["restore", &path]);
    assert_eq!(balances(&target, &BANK), balances(&node, &BANK));

    let path = interrupt_backup(&node, &directory);
    create(&node, "loans", &[]);
    transfer_all(&node, [BANK[0], "loans"]);
    for number in 0..4 {
        node.cli_ok(&["delete", &format!("a{number}"), "-k", BANK[0]]);
        node.cli_ok(&["put", &format!("b{number}"), "7", "-k", BANK[0]]);
    }
    assert!(back_up(&node, &path, &[])["resumed_files"].as_u64().unwrap() >= 8);
    target.cli_ok(&["keyspace", "drop", BANK[0]]);
    target.cli_ok(&["restore", &path, "--overwrite"]);
    let all = [BANK[0], BANK[1], "loans"];
    assert_eq!(balances(&target, &all), balances(&node, &all));
}

#[test]
fn node_backups_keep_the_total_or_are_refused() {
    let (first, target, directory) = (start_empty(), start_empty(), TempDir::new().unwrap());
    let mut nodes = [NodeProcess::start(&["--join", &first.peer_address]), first];
    open_bank(&nodes[0]);
    let copy = |node: &NodeProcess| {
        let path = new_path(&directory);
        node.cli_ok(&["backup", &path]);
        path
    };
    let both = nodes.each_ref().map(|node| node.client_address.as_str()).join(",");
    let refused = run(&["backup", &new_path(&directory), "--node", &both]);
    assert!(String::from_utf8(refused.stderr).unwrap().contains("pass --cluster"));
    let [early, other] = nodes.each_ref().map(copy);
    assert_eq!(restored_total(&target, &[&early, &other]), 0);
    assert_has_retention(&target, &directory);

    transfer_all(&nodes[0], BANK);
    let late = copy(&nodes[1]);
    let error = target.cli_err(&["restore", "--overwrite", &early, &late]);
    assert!(error.contains("backup --cluster") && error.contains("--accept-loss"), "{error}");
    assert_eq!(run(&["restore", "--verify", &early, &late]).status.code(), Some(4));
    assert_ne!(restored_total(&target, &[&early, &late, "--accept-loss"]), 0);

    let load = start_load(&nodes[0]);
    nodes.iter_mut().for_each(NodeProcess::kill);
    drop(load);
    let stopped = nodes.each_ref().map(|node| node.data_path().to_str().unwrap());
    assert_eq!(restored_total(&target, &stopped), 0);

    let load = start_load(&target);
    let single = copy(&target);
    drop(load);
    assert_eq!(restored_total(&start_empty(), &[&single]), 0);
}
