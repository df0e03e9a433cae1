//! Data directories and backups that 0.1.0 wrote open with all their contents.

use crate::contents::{
    await_tablets, items, resolve_siblings, split_keyspaces, verify_gets, verify_keyspaces,
};
use crate::fixture::{Entry, Expected, Fixture};
use crate::json::Keys;
use crate::lists::assert_kept;
use crate::process::{ServerProcess, output, output_with_code, wait_until};
use serde_json::Value;
use treering_server::base::wire::v1::Level;

/// First bytes of the keys of hints and of deferred `ANY` writes in the released `system` keyspace.
const HINT: u8 = b'h';
const DEFERRED_WRITE: u8 = b'w';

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

async fn verify_single_node(node: &ServerProcess, expected: &Expected) {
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
async fn single_node_and_its_backup_split_with_every_entry() {
    for name in ["single", "backup"] {
        let mut fixture = Fixture::unpack(name);
        let node = ServerProcess::start(&fixture.data(0));
        split_keyspaces(&node, &mut fixture.expected);
        verify_keyspaces(&node, &fixture.expected).await;
        drop(node);
        verify_single_node(&ServerProcess::start(&fixture.data(0)), &fixture.expected).await;
    }
}

#[tokio::test]
async fn backup_restores_on_another_address() {
    let fixture = Fixture::unpack("backup");
    assert_has_tombstones(&fixture);
    let node = ServerProcess::start(&fixture.data(0));
    verify_single_node(&node, &fixture.expected).await;
}

#[tokio::test]
async fn cluster_delivers_hints_completes_moves_and_splits() {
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
    let expected = &mut fixture.expected;
    // These keyspaces have too few tablets for 3 nodes.
    expected.set_tablets("shrinking", 16);
    expected.set_tablets("unreplicated", 32);
    nodes.iter().for_each(|node| await_tablets(node, expected));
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

    split_keyspaces(&nodes[2], expected);
    output(&mut nodes[2].command("compare --wait"));
    verify_gets(&nodes[2], &expected.entries, Level::All).await;
    verify_keyspaces(&nodes[2], expected).await;
    resolve_siblings(&nodes[2], expected);
}
