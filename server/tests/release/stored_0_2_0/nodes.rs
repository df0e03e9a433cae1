//! Nodes start on data directories with Raft keyspaces, blob files and held records.

use crate::contents::{
    await_tablets, gauge_sum, items, resolve_siblings, split_keyspaces, verify_gets,
    verify_keyspaces,
};
use crate::fixture::{Expected, Fixture, files_of};
use crate::json::Keys;
use crate::lists::assert_kept;
use crate::process::{ServerProcess, output, wait_until};
use serde_json::Value;
use treering_server::base::wire::v1::kv_client::KvClient;
use treering_server::base::wire::v1::step::{Action, Increment};
use treering_server::base::wire::v1::{Level, Step, TransactRequest, WriteOptions};

/// The first byte of the key of a held record in the `system` keyspace.
const HELD_RECORD: u8 = b'x';
/// The byte that follows the tablet in the keys of the Raft engine's state.
const RECEIPT: u8 = 3;
const EXPIRY: u8 = 4;
/// The increments of `counter` in the keyspace `receipts`.
const INCREMENT_COUNT: usize = 5;

/// The IDs of the keyspaces `raft` and `receipts` in a fixture.
struct RaftIds {
    raft: u32,
    receipts: u32,
}

const SINGLE_IDS: RaftIds = RaftIds { raft: 4, receipts: 7 };
const CLUSTER_IDS: RaftIds = RaftIds { raft: 2, receipts: 6 };

/// Asserts that the first node stores blob files, an expiry index and receipts. Returns the
/// operation IDs of the receipts.
fn inspect(fixture: &Fixture, ids: RaftIds) -> Vec<u64> {
    assert!(!files_of(&fixture.data(0), ".blob").is_empty(), "the fixture has no blob files");
    let state = |id: u32, kind: u8| {
        fixture.stored_keys(0, &format!("k{id}.graves")).into_iter().filter(move |it| it[4] == kind)
    };
    let expiring = fixture.expected.entries.iter().filter(|it| it.keyspace == "raft" && it.expires);
    assert_eq!(state(ids.raft, EXPIRY).count(), expiring.count(), "entries of the expiry index");
    assert_ne!(state(ids.raft, EXPIRY).count(), 0, "the fixture has no TTLs");
    let receipts = state(ids.receipts, RECEIPT);
    let operations: Vec<_> =
        receipts.map(|key| u64::from_be_bytes(*key.last_chunk().unwrap())).collect();
    assert_eq!(operations.len(), INCREMENT_COUNT, "receipts in the fixture");
    operations
}

/// Retries the increments that the release applied. Each must return its original result.
///
/// The lifetime of a receipt starts again with the node, so the age of the fixture is irrelevant.
async fn retry_increments(node: &ServerProcess, operations: &[u64]) {
    let mut client = KvClient::new(node.channel().await);
    let mut results = Vec::new();
    for &operation in operations {
        let action = Some(Action::Increment(Increment { delta: 1, ..Increment::default() }));
        let options =
            WriteOptions { operation, age_ms: 1, timeout_ms: 30_000, ..WriteOptions::default() };
        let request = TransactRequest {
            keyspace: "receipts".to_owned(),
            key: "counter".into(),
            steps: vec![Step { action, ..Step::default() }],
            options: Some(options),
            ..TransactRequest::default()
        };
        let mut response = client.transact(request).await.unwrap().into_inner();
        results.push(response.results.remove(0).value.unwrap().value);
    }
    results.sort();
    assert_eq!(results, (1..=INCREMENT_COUNT).map(|it| it.to_string()).collect::<Vec<_>>());
}

/// Checks that the Raft log still serves a watch, and accepts a write at a released version.
fn continue_raft_log(node: &ServerProcess, expected: &Expected) {
    let watch = format!("watch -k receipts counter --after 0 --limit {INCREMENT_COUNT}");
    let changes = output(&mut node.command(&watch));
    let values: Vec<_> = changes.lines().map(|it| it.rsplit_once(' ').unwrap().1).collect();
    assert_eq!(values, (1..=INCREMENT_COUNT).map(|it| it.to_string()).collect::<Vec<_>>());

    let counter = expected.entries.iter().find(|it| it.keyspace == "receipts").unwrap();
    let version = counter.version.unwrap();
    output(&mut node.command(&format!("put -k receipts counter 70 --if-version {version}")));
    assert_eq!(output(&mut node.command("increment -k receipts counter")), "71\n");
}

async fn verify_and_write(node: &ServerProcess, expected: &Expected) {
    verify_gets(node, &expected.entries, Level::Quorum).await;
    verify_keyspaces(node, expected).await;
    resolve_siblings(node, expected);
    continue_raft_log(node, expected);
}

#[tokio::test]
async fn killed_single_node_opens_with_every_entry_and_receipt() {
    let mut fixture = Fixture::unpack("0.2.0/single");
    let operations = inspect(&fixture, SINGLE_IDS);
    let [node] = fixture.start([0]);
    retry_increments(&node, &operations).await;
    verify_and_write(&node, &fixture.expected).await;
    drop(node);

    // The directory opens again after this version has written to it.
    let [node] = fixture.start([0]);
    let entries = fixture.expected.entries.iter();
    let unchanged = entries.filter(|it| it.context.is_none() && it.keyspace != "receipts");
    verify_gets(&node, unchanged, Level::Quorum).await;
    assert_eq!(output(&mut node.command("get -k receipts counter")), "71\n");
}

#[tokio::test]
async fn node_backup_starts_on_another_address() {
    let fixture = Fixture::unpack("0.2.0/backup");
    let operations = inspect(&fixture, SINGLE_IDS);
    let node = ServerProcess::start(&fixture.data(0));
    retry_increments(&node, &operations).await;
    verify_and_write(&node, &fixture.expected).await;
}

#[tokio::test]
async fn single_node_and_its_backup_split_with_every_entry_and_receipt() {
    for name in ["0.2.0/single", "0.2.0/backup"] {
        let mut fixture = Fixture::unpack(name);
        let operations = inspect(&fixture, SINGLE_IDS);
        let node = ServerProcess::start(&fixture.data(0));
        split_keyspaces(&node, &mut fixture.expected);
        verify_keyspaces(&node, &fixture.expected).await;
        drop(node);
        let node = ServerProcess::start(&fixture.data(0));
        retry_increments(&node, &operations).await;
        verify_and_write(&node, &fixture.expected).await;
    }
}

#[tokio::test]
async fn cluster_hands_back_held_records_completes_raft_moves_and_splits() {
    let mut fixture = Fixture::unpack("0.2.0/cluster");
    let operations = inspect(&fixture, CLUSTER_IDS);
    let held_count = fixture.expected.entries.iter().filter(|it| it.is_held).count();
    assert_ne!(held_count, 0, "the fixture has no held records");
    let system = [0, 1].map(|index| fixture.stored_keys(index, "system")).concat();
    assert_eq!(system.iter().filter(|key| key[0] == HELD_RECORD).count(), held_count);

    // Without node 3, which is the source or target of each move, none can complete.
    let [first, second] = fixture.start([0, 1]);
    let status = first.status();
    let growing = items(&status["keyspaces"]).find(|it| it["name"] == "growing").unwrap();
    assert_eq!(growing["engine"], "raft");
    let is_moving = |tablet: &Value| items(&tablet["moves_to"]).count() == 3;
    assert!(items(&growing["tablets"]).any(is_moving), "the fixture has no move: {growing}");
    retry_increments(&first, &operations).await;
    // At least one of the nodes has to forward the command to the metadata leader.
    for node in [&first, &second] {
        let mut keys = Keys::default();
        keys.add("recover", &output(&mut node.command("recover --dead 3 --dry-run --json")));
        assert_kept("treering-json-recover", &keys.lines);
    }

    let [third] = fixture.start([2]);
    for node in [&first, &second, &third] {
        wait_until("all moves are complete and all held records are handed back", || {
            let status = node.status();
            let is_complete = |keyspace: &Value| {
                let has_factor = |it: &Value| keyspace["replicas"] == items(&it["members"]).count();
                keyspace["moves_left"] == 0 && items(&keyspace["tablets"]).all(has_factor)
            };
            status["is_healthy"] == true
                && items(&status["keyspaces"]).all(is_complete)
                && gauge_sum(&status, "records handed back") >= held_count as u64
                && gauge_sum(&status, "raft copying") == 0
        });
    }
    // This keyspace has too few tablets for 3 nodes.
    fixture.expected.set_tablets("sloppy", 32);
    await_tablets(&third, &fixture.expected);
    verify_keyspaces(&third, &fixture.expected).await;
    split_keyspaces(&third, &mut fixture.expected);
    verify_and_write(&third, &fixture.expected).await;
}
