//! Compares the contents of a running cluster or a database with those that a fixture expects.

use crate::fixture::{Entry, Expected};
use crate::process::{ServerProcess, output, wait_until};
use bytes::Bytes;
use serde_json::Value;
use std::collections::BTreeMap;
use std::path::Path;
use treering_lsm::Db;
use treering_server::base::wire::v1::kv_client::KvClient;
use treering_server::base::wire::v1::{self, GetRequest, Level, ReadOptions, ScanRequest};

fn hex(values: &[v1::Value]) -> Vec<String> {
    values.iter().map(|it| format!("{:x}", it.value)).collect()
}

pub(crate) fn items(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().unwrap().iter()
}

/// Returns whether `found` equals `expected`, except that its objects may have further members.
pub(crate) fn includes(found: &Value, expected: &Value) -> bool {
    match (found, expected) {
        (_, Value::Object(members)) => members.iter().all(|(key, it)| includes(&found[key], it)),
        (Value::Array(found), Value::Array(all)) => {
            found.len() == all.len() && found.iter().zip(all).all(|(a, b)| includes(a, b))
        }
        _ => found == expected,
    }
}

/// Returns the keyspaces of `status`, without that of the DynamoDB API.
fn keyspaces_of(status: &Value) -> impl Iterator<Item = &Value> {
    items(&status["keyspaces"]).filter(|it| it["name"] != "dynamodb")
}

pub(crate) fn gauge_sum(status: &Value, name: &str) -> u64 {
    let gauges = items(&status["nodes"]).flat_map(|node| items(&node["gauges"]));
    gauges.filter(|it| it["name"] == name).map(|it| it["value"].as_u64().unwrap()).sum()
}

fn read_options(level: Level) -> Option<ReadOptions> {
    Some(ReadOptions { level: level.into(), timeout_ms: 30_000, ..ReadOptions::default() })
}

/// Reads each of `entries`, deleted ones included.
pub(crate) async fn verify_gets(
    node: &ServerProcess,
    entries: impl IntoIterator<Item = &Entry>,
    level: Level,
) {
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
        if let Some(version) = entry.version {
            assert_eq!(values[0].version, version, "{entry:?}");
        }
        if let Some(expires_ms) = entry.expires_ms {
            assert_eq!(values[0].expires_ms, expires_ms, "{entry:?}");
        }
    }
}

/// Checks that the cluster has exactly the expected keyspaces, settings and live entries.
pub(crate) async fn verify_keyspaces(node: &ServerProcess, expected: &Expected) {
    let status = node.status();
    assert_eq!(status["cluster"], "fixture");
    assert_eq!(keyspaces_of(&status).count(), expected.keyspaces.len());
    let mut client = KvClient::new(node.channel().await);
    for (name, settings) in &expected.keyspaces {
        let mut found = items(&status["keyspaces"]).find(|it| it["name"] == *name).unwrap().clone();
        found["tablets"] = items(&found["tablets"]).count().into();
        for (setting, value) in settings {
            assert!(includes(&found[setting], value), "{setting} is not {value}: {found}");
        }

        // A replica of a Raft keyspace may lag behind its leader.
        let is_raft = found["engine"] == "raft";
        let options = read_options(if is_raft { Level::Quorum } else { Level::One });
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
pub(crate) fn resolve_siblings(node: &ServerProcess, expected: &Expected) {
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

/// Splits each tablet of the replicated keyspaces into 4, and updates `expected`.
pub(crate) fn split_keyspaces(node: &ServerProcess, expected: &mut Expected) {
    for keyspace in keyspaces_of(&node.status()).filter(|it| it["engine"] != "local") {
        let name = keyspace["name"].as_str().unwrap();
        let count = 4 * keyspace["target_tablets"].as_u64().unwrap();
        wait_until("all nodes have reported that they support splits", || {
            let mut split = node.command(&format!("keyspace set-tablets {name} {count} --fixed"));
            split.output().unwrap().status.success()
        });
        expected.set_tablets(name, count);
    }
    await_tablets(node, expected);
}

/// Waits until each keyspace has the expected tablets, and none of them splits or moves.
pub(crate) fn await_tablets(node: &ServerProcess, expected: &Expected) {
    wait_until("the tablets have split", || {
        keyspaces_of(&node.status()).all(|it| {
            let settings = &expected.keyspaces[it["name"].as_str().unwrap()];
            let has_count = settings["tablets"] == items(&it["tablets"]).count();
            has_count && it["splits_left"] == 0 && it["moves_left"] == 0
        })
    });
}

/// Checks that `db` has exactly `keyspaces`, and the entries in the file `expected`.
pub(crate) fn verify_database(db: &Db, keyspaces: &[&str], expected: &Path) {
    db.verify().unwrap();
    let mut names = db.keyspace_names();
    names.sort();
    assert_eq!(names, keyspaces);
    let mut found = Vec::new();
    for name in keyspaces {
        let keyspace = db.keyspace(name).unwrap();
        for entry in keyspace.range(.., &treering_lsm::ReadOptions::default()).unwrap() {
            let (key, value) = entry.unwrap();
            assert_eq!(keyspace.get(&key).unwrap().as_deref(), Some(&value[..]));
            let (key, value) = (String::from_utf8_lossy(&key), Bytes::copy_from_slice(&value));
            found.push(format!("{name} {key} {value:x}"));
        }
    }
    let expected = std::fs::read_to_string(expected).unwrap();
    for (found, expected) in found.iter().zip(expected.lines()) {
        assert_eq!(found, expected);
    }
    assert_eq!(found.len(), expected.lines().count());
}
