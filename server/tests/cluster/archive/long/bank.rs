//! A bank whose transfers span partitions and keyspaces, archived under faults.

use super::*;
use crate::backup::assert_contains;
use crate::http::metric;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tokio::runtime::Runtime;
use treering_client::{Client, Transaction};

const KEYSPACES: [&str; 2] = ["accounts", "transfers"];
const ACCOUNT_COUNT: u64 = 32;
const OPENING_BALANCE: i64 = 1000;
const RESTORE_COUNT: u64 = 20;
const TOLERANCE_MS: u64 = 100;

/// A transaction that changes 2 accounts, and adds its index in the history to `transfers`.
#[derive(Debug)]
struct Transfer {
    from: u64,
    to: u64,
    amount: i64,
    begun_ms: u64,
    acknowledged_ms: Option<u64>,
}

type History = Arc<Mutex<Vec<Transfer>>>;

async fn keep_transferring(client: Client, history: History, mut random: Random) {
    let [accounts, transfers] = KEYSPACES.map(|name| client.keyspace(name));
    loop {
        let (from, amount) = (random.below(ACCOUNT_COUNT), 1 + random.below(999) as i64);
        let to = (from + 1 + random.below(ACCOUNT_COUNT - 1)) % ACCOUNT_COUNT;
        let index = {
            let mut history = history.lock();
            history.push(Transfer { from, to, amount, begun_ms: now_ms(), acknowledged_ms: None });
            history.len() - 1
        };
        let transaction = Transaction::new(from.to_string())
            .increment("", -amount)
            .partition(to.to_string())
            .increment("", amount)
            .partition_in(&transfers, index.to_string())
            .put("", amount.to_string());
        if accounts.transact(transaction).await.is_ok() {
            history.lock()[index].acknowledged_ms = Some(now_ms());
        }
        tokio::time::sleep(Duration::from_millis(random.below(40))).await;
    }
}

/// Runs transfers until the result is dropped.
fn start_load(nodes: &[NodeProcess], history: &History) -> Runtime {
    let runtime = Runtime::new().unwrap();
    let client = runtime.block_on(Client::connect(nodes.iter().map(|it| &it.client_address)));
    let client = client.unwrap();
    for seed in 0..4 {
        let random = Random::scrambled(seed);
        runtime.spawn(keep_transferring(client.clone(), Arc::clone(history), random));
    }
    runtime
}

fn wait_for_transfers(node: &NodeProcess, history: &History) {
    let start = history.lock().len();
    let count = || history.lock()[start..].iter().filter_map(|it| it.acknowledged_ms).count();
    wait_for_status(node, |_| count() >= 30);
}

/// Waits until new transfers are archived. Returns the only window of each keyspace.
#[track_caller]
fn wait_for_progress(node: &NodeProcess, history: &History) -> [Window; 2] {
    wait_for_transfers(node, history);
    [wait_for_windows::<1>(node, KEYSPACES[0])[0], wait_for_windows::<1>(node, KEYSPACES[1])[0]]
}

/// Waits until each node has uploaded more, so that its test of the target does not count.
#[track_caller]
fn wait_for_uploads(nodes: &[NodeProcess]) {
    let before = Vec::from_iter(nodes.iter().map(|node| metric(node, UPLOADED)));
    for (node, bytes) in nodes.iter().zip(before) {
        wait_for_status(node, |_| metric(node, UPLOADED) > bytes);
    }
}

/// Returns the index of the metadata leader.
fn find_leader(node: &NodeProcess) -> usize {
    let mut id = 0;
    wait_until("there is a leader", || {
        id = json(node, "status")["leader"].as_u64().unwrap();
        id > 0
    });
    id as usize - 1
}

fn interrupt_bucket(s3: &mut S3Server, nodes: &[NodeProcess], history: &History) {
    let is_in_status = || ok(&nodes[0], "status").contains("s3://backups/treering/");
    s3.kill();
    let status = wait_for_status(&nodes[0], |it| has_problems(it) && is_in_status());
    assert_contains(status["problems"].to_string(), "s3://backups/treering/");
    for node in nodes {
        wait_for_status(node, |_| metric(node, "archive_problems") > 0);
    }
    wait_for_transfers(&nodes[0], history);
    s3.launch();
    for node in nodes {
        wait_for_status(node, |it| !has_problems(it) && metric(node, "archive_problems") == 0);
    }
    wait_for_status(&nodes[0], |_| !is_in_status());
}

/// Reads a restored keyspace, and drops it.
fn take_numbers(node: &NodeProcess, keyspace: &str) -> BTreeMap<u64, i64> {
    let number = |bytes: &[u8]| str::from_utf8(bytes).unwrap().parse::<i64>().unwrap();
    let entries = scan(node, keyspace);
    node.cli_ok(&["keyspace", "drop", keyspace]);
    entries.iter().map(|((key, _), values)| (number(key) as u64, number(&values[0].0))).collect()
}

/// Restores the bank, compares it with the history, and returns the number of its transfers.
fn check_restore(target: &Target, node: &NodeProcess, history: &[Transfer], at_ms: u64) -> usize {
    node.cli_ok(&target.open(&format!("restore --at {}", format_time(at_ms))));
    let [balances, restored] = KEYSPACES.map(|name| take_numbers(node, name));
    let total: i64 = balances.values().sum();
    assert_eq!(total, ACCOUNT_COUNT as i64 * OPENING_BALANCE, "at {at_ms}");
    let mut expected = BTreeMap::from_iter((0..ACCOUNT_COUNT).map(|it| (it, OPENING_BALANCE)));
    for (index, amount) in &restored {
        let transfer = &history[*index as usize];
        assert!(transfer.begun_ms <= at_ms + TOLERANCE_MS, "{at_ms} has {transfer:?}");
        assert_eq!(*amount, transfer.amount);
        *expected.get_mut(&transfer.from).unwrap() -= amount;
        *expected.get_mut(&transfer.to).unwrap() += amount;
    }
    assert_eq!(balances, expected, "at {at_ms}");
    for (index, transfer) in (0..).zip(history) {
        let is_due = transfer.acknowledged_ms.is_some_and(|it| it + TOLERANCE_MS < at_ms);
        assert!(!is_due || restored.contains_key(&index), "{at_ms} lacks {transfer:?}");
    }
    restored.len()
}

#[test]
#[ignore = "long"]
fn restores_to_random_times_match_the_history_despite_kills_splits_a_join_and_an_outage() {
    let _turn = crate::overlap::take_busy_turn();
    let Some(mut s3) = S3Server::start() else { return };
    let (target, history) = (Target::bucket(&s3).encrypted(KEY), History::default());
    let mut nodes = Vec::from(target.start_cluster::<3>());
    ok(&nodes[0], "keyspace create accounts --engine raft --tablets 8 --factor 3");
    ok(&nodes[0], "keyspace create transfers --engine raft --tablets 4 --factor 3");
    let balances = (0..ACCOUNT_COUNT).map(|it| (it, OPENING_BALANCE.to_string().into_bytes()));
    put_all(&nodes[0], "accounts", balances);
    let load = start_load(&nodes, &history);
    wait_for_transfers(&nodes[0], &history);
    nodes[1].cli_ok(&target.start(SCHEDULE));
    let first_windows = wait_for_progress(&nodes[0], &history);
    wait_for_uploads(&nodes);

    for (distance_from_leader, tablets) in [(1, 8), (0, 16)] {
        let victim = (find_leader(&nodes[0]) + distance_from_leader) % 3;
        ok(&nodes[victim], &format!("keyspace set-tablets transfers {tablets}"));
        nodes[victim].kill();
        wait_for_progress(&nodes[(victim + 1) % 3], &history);
        nodes[victim].launch();
        wait_for_progress(&nodes[victim], &history);
    }
    ok(&nodes[0], "keyspace set-tablets accounts 16");
    // The tablets move during the outage, with the changes that wait for their upload.
    nodes.push(target.join(&nodes[0]));
    interrupt_bucket(&mut s3, &nodes, &history);
    nodes[3].wait_for_rebalancing();
    wait_for_uploads(&nodes);
    let windows = wait_for_progress(&nodes[3], &history);
    assert_eq!(windows.map(|it| it.first_ms), first_windows.map(|it| it.first_ms));
    drop((load, nodes));

    let [node] = target.start_cluster();
    node.cli_ok(&target.open("restore --verify"));
    // Each time is from another part of the window, so that they cover all faults.
    let first_ms = windows[0].first_ms.max(windows[1].first_ms);
    let part_ms = (windows[0].last_ms.min(windows[1].last_ms) - first_ms) / RESTORE_COUNT;
    let (mut random, history) = (Random::scrambled(first_ms), history.lock());
    let times = (0..RESTORE_COUNT).map(|part| first_ms + part * part_ms + random.below(part_ms));
    let counts = BTreeSet::from_iter(times.map(|it| check_restore(&target, &node, &history, it)));
    println!("restored {counts:?} of {} transfers, about {part_ms} ms apart", history.len());
    assert!(counts.len() >= 5, "the bank was mostly unavailable");
}
