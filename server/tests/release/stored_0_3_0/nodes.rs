//! Nodes start on data directories with splits, transactions, change streams and DynamoDB tables.

use crate::contents::{
    gauge_sum, items, resolve_siblings, split_keyspaces, verify_gets, verify_keyspaces,
};
use crate::dynamodb::DynamoDbNode;
use crate::fixture::{Expected, Fixture};
use crate::json::Keys;
use crate::lists::assert_kept;
use crate::metrics;
use crate::process::{ServerProcess, output, output_with_code, wait_until};
use bytes::Bytes;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use treering_server::base::wire::v1::admin_client::AdminClient;
use treering_server::base::wire::v1::{Level, StatusRequest};

/// The IDs of the Raft keyspaces in the cluster fixture.
const RAFT: u32 = 3;
const TRUNCATED: u32 = 4;
const LEDGER: u32 = 5;
/// The byte that follows the range in the keys of the Raft engine's state.
const LOG: u8 = 2;
const RESIDENT: u8 = 5;
const CHANGES: u8 = 6;
/// The high 32 bits of the slot of a resident item.
const INTENT: u64 = 1;
const DECISION: u64 = 2;
const GAP_EXIT_CODE: i32 = 9;

/// Returns the range and the number in each key of one kind in the Raft state of a stopped node.
fn state(fixture: &Fixture, node: usize, keyspace: u32, kind: u8) -> Vec<(u32, u64)> {
    let keys = fixture.stored_keys(node, &format!("k{keyspace}.graves"));
    let parse = |key: &Vec<u8>| {
        let (range, number) = (key.first_chunk().unwrap(), key.last_chunk().unwrap());
        (u32::from_be_bytes(*range), u64::from_be_bytes(*number))
    };
    keys.iter().filter(|key| key[4] == kind).map(parse).collect()
}

/// Asserts that the files have the state that the fixture is for.
fn inspect(fixture: &Fixture) {
    for (node, open_items) in [DECISION, INTENT, INTENT].into_iter().enumerate() {
        let slots = state(fixture, node, LEDGER, RESIDENT).into_iter().map(|it| it.1 >> 32);
        assert_eq!(slots.filter(|it| *it != 0).collect::<Vec<_>>(), [open_items], "node {node}");
        let first_index = state(fixture, node, TRUNCATED, LOG)[0].1;
        assert!(first_index > 10, "the log of node {node} starts at {first_index}");
        // The 4 children inherit the changes of their 2 parents, and have their own.
        let ranges: BTreeSet<_> =
            state(fixture, node, RAFT, CHANGES).iter().map(|it| it.0).collect();
        assert_eq!(ranges, (0..6).collect(), "ranges with changes on node {node}");
    }
}

/// Checks the change stream from its start, and from a cursor that precedes the split.
fn verify_changes(node: &ServerProcess, expected: &Expected) {
    let stream = &expected.more["stream"];
    let after = format!("--cursor {}", stream["cursor"].as_str().unwrap());
    let cursor_index = stream["cursor_index"].as_u64().unwrap() as usize;
    let hex = |value: &Value| {
        Vec::from_iter(value.as_str().map(|it| format!("{:x}", Bytes::from(it.to_owned()))))
    };
    for (start, skipped) in [("--from oldest", 0), (&after, cursor_index)] {
        let lines = output(&mut node.command(&format!("changes -k raft --json {start}")));
        let found = lines.lines().map(|line| {
            let it: Value = serde_json::from_str(line).unwrap();
            json!([it["key"], it["sort"], hex(&it["old_value"]), hex(&it["value"])])
        });
        let mut lists =
            [found.collect(), items(&stream["changes"]).skip(skipped).cloned().collect()];
        // Only the changes of one entry have an order.
        lists.iter_mut().for_each(|list: &mut Vec<Value>| {
            list.sort_by_key(|it| (it[0].to_string(), it[1].to_string()));
        });
        assert_eq!(lists[0], lists[1], "changes {start}");
    }
}

/// Writes every entry of `ledger` in one transaction, which needs all of their locks.
fn rewrite_ledger(node: &ServerProcess, fixture: &mut Fixture) {
    let (mut steps, file) = (Vec::new(), fixture.path().join("transaction.json"));
    for entry in fixture.expected.entries.iter_mut().filter(|it| it.keyspace == "ledger") {
        steps.push(json!({"key": entry.key, "put": "", "value": "0"}));
        (entry.values, entry.version) = (vec!["30".to_owned()], None);
    }
    std::fs::write(&file, json!({"then": steps}).to_string()).unwrap();
    output(node.command("transaction -k ledger").stdin(std::fs::File::open(file).unwrap()));
}

#[tokio::test]
async fn cluster_ends_its_transactions_continues_its_stream_and_splits_again() {
    let mut fixture = Fixture::unpack("0.3.0/cluster");
    inspect(&fixture);

    // Without their coordinator, both transactions keep their locks.
    let [second, _third] = fixture.start([1, 2]);
    let mut status = Value::Null;
    wait_until("the participants have their intents, and node 1 is down", || {
        status = second.status();
        gauge_sum(&status, "raft intents") == 2 && status["nodes"][0]["down_s"].is_number()
    });
    let mut keys = Keys::default();
    keys.add("node", &status["nodes"][0].to_string());
    assert_kept("treering-json-down", &keys.lines);
    let mut lines = metrics::observe(&second, &["peer_down_seconds{", "peer_unreachable{"]);
    lines.retain(|line| line.starts_with("treering_peer_"));
    assert_kept("metrics-down", &lines);

    let [first] = fixture.start([0]);
    wait_until("both transactions have ended", || {
        let status = first.status();
        let gauges = ["raft intents", "raft leaderless"].map(|it| gauge_sum(&status, it));
        status["is_healthy"] == true && gauges == [0, 0]
    });
    // A request that predates splits gets the tablets that a keyspace was created with.
    let created = AdminClient::new(first.channel().await).status(StatusRequest::default()).await;
    let created = created.unwrap().into_inner().keyspaces;
    assert_eq!(created.iter().map(|it| it.tablets.len()).collect::<Vec<_>>(), [2, 2, 1, 4]);
    verify_gets(&first, &fixture.expected.entries, Level::Quorum).await;
    verify_keyspaces(&first, &fixture.expected).await;
    verify_changes(&first, &fixture.expected);
    output_with_code(&mut first.command("watch -k truncated early --after 1"), GAP_EXIT_CODE);

    rewrite_ledger(&second, &mut fixture);
    split_keyspaces(&second, &mut fixture.expected);
    verify_keyspaces(&second, &fixture.expected).await;
    verify_changes(&second, &fixture.expected);
    resolve_siblings(&second, &fixture.expected);
    assert_eq!(output(&mut second.command("increment -k truncated count")), "1\n");
}

#[test]
fn dynamodb_table_keeps_its_indexes_and_stream_and_splits_again() {
    let mut fixture = Fixture::unpack("0.3.0/dynamodb");
    let tables = DynamoDbNode::start(&fixture.data(0));
    let orders = &mut fixture.expected.more["dynamodb"];
    assert_eq!(items(&orders["events"]).count(), 72);
    assert_eq!(tables.shard_count(orders), 2 + 4);
    tables.verify_orders(orders);

    output(&mut tables.node.command("keyspace set-tablets dynamodb 8"));
    output(&mut tables.node.command("status --wait"));
    tables.change_order(orders);
    tables.verify_orders(orders);
}
