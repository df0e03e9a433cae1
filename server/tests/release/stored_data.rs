//! Data directories and backups that the release wrote open with all their contents.

use crate::fixture::{Entry, Expected, Fixture};
use crate::json::Keys;
use crate::lists::assert_kept;
use crate::process::{Node, output, output_with_code, wait_until};
use serde_json::Value;
use std::collections::BTreeMap;
use treering_server::base::wire::v1::kv_client::KvClient;
use treering_server::base::wire::v1::{self, GetRequest, Level, ReadOptions, ScanRequest};

/// First bytes of the keys of hints and of deferred `ANY` writes in the released `system` keyspace.
const HINT: u8 = b'h';
const DEFERRED_WRITE: u8 = b'w';

fn hex(values: &[v1::Value]) -> Vec<String> {
    values.iter().map(|it| format!("{:x}", it.value)).collect()
}

fn items(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().unwrap().iter()
}

fn read_options(level: Level) -> Option<ReadOptions> {
    Some(ReadOptions { level: level.into(), timeout_ms: 30_000, ..ReadOptions::default() })
}

/// Reads each of `entries`, deleted ones included.
async fn verify_gets(node: &Node, entries: impl IntoIterator<Item = &Entry>, level: Level) {
    let mut client = KvClient::new(node.channel().await);
    for entry in entries {
        let request = GetRequest {
            keyspace: entry.keyspace.clone(),
            key: entry.key.clone().into(),
            sort: entry.sort.clone().into(),
            options: read_options(level),
        };
        let values = client.get(request).await.unwrap().into_inner().values;
        assert_eq!(hex(&values), entry.values, "{entry:?} through {}", node.address);
        assert!(values.iter().all(|it| (it.expires_ms > 0) == entry.expires), "{entry:?}");
    }
}

/// Checks that the cluster has exactly the expected keyspaces, settings and live entries.
async fn verify_keyspaces(node: &Node, expected: &Expected) {
    let status = node.status();
    assert_eq!(status["cluster"], "fixture");
    assert_eq!(items(&status["keyspaces"]).count(), expected.keyspaces.len());
    let mut client = KvClient::new(node.channel().await);
    for (name, settings) in &expected.keyspaces {
        let mut found = items(&status["keyspaces"]).find(|it| it["name"] == *name).unwrap().clone();
        found["tablets"] = items(&found["tablets"]).count().into();
        for (setting, value) in settings {
            assert_eq!(found[setting], *value, "{setting} of {name}");
        }

        let options = read_options(Level::One);
        let request = ScanRequest { keyspace: name.clone(), options, ..ScanRequest::default() };
        let mut pages = client.scan(request).await.unwrap().into_inner();
        let mut scanned = BTreeMap::new();
        while let Some(page) = pages.message().await.unwrap() {
            scanned.extend(page.entries.into_iter().map(|it| ((it.key, it.sort), hex(&it.values))));
        }
        let live = expected.entries.iter().filter(|it| it.keyspace == *name);
        let live = live.filter(|it| !it.values.is_empty());
        let live =
            live.map(|it| ((it.key.clone().into(), it.sort.clone().into()), it.values.clone()));
        assert_eq!(scanned, live.collect(), "scan of {name}");
    }
}

/// Checks that a causal context from before the upgrade still replaces the siblings it covers.
fn resolve_siblings(node: &Node, expected: &Expected) {
    let siblings: Vec<_> = expected.entries.iter().filter(|it| it.values.len() > 1).collect();
    assert!(!siblings.is_empty(), "the fixture has no siblings");
    for Entry { key, context, .. } in siblings {
        let context = context.as_ref().unwrap();
        output(&mut node.command(&format!("put {key} resolved --context {context}")));
        let found = output(&mut node.command(&format!("get {key} --json")));
        let found: Value = serde_json::from_str(&found).unwrap();
        let values: Vec<_> = items(&found["values"]).map(|it| &it["value"]).collect();
        assert_eq!(values, ["resolved"], "{key}");
    }
}

/// Asserts that the first node stores a tombstone for each deleted key of the default keyspace.
fn assert_has_tombstones(fixture: &Fixture) {
    let tombstones = fixture.stored_keys(0, ".graves");
    let entries = fixture.expected.entries.iter();
    let deleted: Vec<_> =
        entries.filter(|it| it.keyspace == "default" && it.values.is_empty()).collect();
    assert!(!deleted.is_empty(), "the fixture has no deletes");
    for Entry { key, .. } in deleted {
        let has_key = |stored: &Vec<u8>| stored.windows(key.len()).any(|it| it == key.as_bytes());
        assert!(tombstones.iter().any(has_key), "the fixture has no tombstone for {key}");
    }
}

async fn verify_single_node(node: &Node, expected: &Expected) {
    verify_gets(node, &expected.entries, Level::Quorum).await;
    verify_keyspaces(node, expected).await;
    resolve_siblings(node, expected);
    // The metadata log accepts new entries, and a dropped keyspace's data stays dropped.
    output(&mut node.command("keyspace create dropped --tablets 1"));
    output(&mut node.command("put -k dropped new value"));
    assert_eq!(output(&mut node.command("scan -k dropped")), "new = value\n");
}

#[tokio::test]
async fn killed_single_node_opens_with_every_entry() {
    let mut fixture = Fixture::unpack("single");
    assert_has_tombstones(&fixture);
    let [node] = fixture.start([0]);
    verify_single_node(&node, &fixture.expected).await;
    drop(node);

    // The directory opens again after this version has written to it.
    let [node] = fixture.start([0]);
    let unchanged = fixture.expected.entries.iter().filter(|it| it.context.is_none());
    verify_gets(&node, unchanged, Level::Quorum).await;
    assert_eq!(output(&mut node.command("get -k dropped new")), "value\n");
}

#[tokio::test]
async fn backup_restores_on_another_address() {
    let fixture = Fixture::unpack("backup");
    assert_has_tombstones(&fixture);
    let node = Node::start(&fixture.data(0));
    verify_single_node(&node, &fixture.expected).await;
}

#[tokio::test]
async fn cluster_delivers_hints_and_completes_moves() {
    let mut fixture = Fixture::unpack("cluster");
    assert_has_tombstones(&fixture);
    let system = [0, 1].map(|index| fixture.stored_keys(index, "system"));
    let count = |keys: &[Vec<u8>], kind| keys.iter().filter(|key| key[0] == kind).count();
    assert!(system.iter().all(|keys| count(keys, HINT) > 0), "the fixture has no hints");
    assert!(count(&system.concat(), DEFERRED_WRITE) > 0, "the fixture has no deferred writes");
    // Hints for a tablet that moves away are dropped, so only the default keyspace is counted.
    let default_hints = [HINT, 0, 0, 0, 1];
    let hint_count = system.concat().iter().filter(|key| key.starts_with(&default_hints)).count();
    assert!(hint_count >= 10, "the fixture has only {hint_count} hints");

    // Without node 3, which is the source or target of each move, none can complete.
    let [first, second] = fixture.start([0, 1]);
    let status = first.status();
    let growing = items(&status["keyspaces"]).find(|it| it["name"] == "growing").unwrap();
    let is_moving = |tablet: &Value| items(&tablet["moves_to"]).count() == 3;
    assert!(items(&growing["tablets"]).any(is_moving), "the fixture has no move: {growing}");
    let mut keys = Keys::default();
    keys.add("ring", &output(&mut first.command("ring -k growing --json")));
    keys.add("compare", &output_with_code(&mut first.command("compare --json"), 1));
    assert_kept("treering-json-degraded", &keys.lines);

    let [third] = fixture.start([2]);
    wait_until("every stored hint is delivered", || {
        let status = first.status();
        let gauges = items(&status["nodes"]).flat_map(|node| items(&node["gauges"]));
        let delivered =
            gauges.filter(|it| it["keyspace"] == "default" && it["name"] == "hints delivered");
        delivered.map(|it| it["value"].as_u64().unwrap()).sum::<u64>() >= hint_count as u64
    });
    let nodes = [first, second, third];
    for node in &nodes {
        wait_until("all moves are complete", || {
            items(&node.status()["keyspaces"]).all(|keyspace| {
                let has_factor = |it: &Value| keyspace["replicas"] == items(&it["members"]).count();
                keyspace["moves_left"] == 0 && items(&keyspace["tablets"]).all(has_factor)
            })
        });
    }
    let expected = &fixture.expected;
    for Entry { key, .. } in expected.entries.iter().filter(|it| it.key.starts_with("any-")) {
        wait_until("deferred writes are delivered", || {
            let mut get = nodes[0].command(&format!("get -k unreplicated {key}"));
            get.output().unwrap().status.success()
        });
    }
    wait_until("all replicas are equal", || {
        nodes[0].command("compare").output().unwrap().status.success()
    });

    // A read at ONE repairs nothing, so it shows what the replica itself has.
    for node in &nodes {
        verify_gets(node, &expected.entries, Level::One).await;
    }
    verify_gets(&nodes[2], &expected.entries, Level::All).await;
    verify_keyspaces(&nodes[2], expected).await;
    resolve_siblings(&nodes[2], expected);
}
