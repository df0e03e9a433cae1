//! Change streams through the CLI, gRPC and the client.

use super::{KEYSPACE, connect, grpc, start_node};
use crate::formation::start_nodes;
use crate::node::NodeProcess;
use futures_util::future::try_join_all;
use serde_json::{Value, json};
use tonic::{Code, Status};
use treering_client::proto::changes_request::Hold;
use treering_client::proto::kv_client::KvClient;
use treering_client::proto::{ChangesRequest, ChangesResponse, Segment};
use treering_client::{ChangePages, ChangeStream, Error, Mutation};

const CREATE: [&str; 9] =
    ["keyspace", "create", KEYSPACE, "--engine", "raft", "--tablets", "4", "--keep-changes", "1h"];

fn command<'a>(flags: &[&'a str]) -> Vec<&'a str> {
    [&["changes", "-k", KEYSPACE], flags].concat()
}

/// Returns the members `names` of each line that `changes --json` prints.
fn printed(node: &NodeProcess, flags: &[&str], names: &[&str]) -> Value {
    let select = |line| {
        let change: Value = serde_json::from_str(line).unwrap();
        Value::from_iter(names.iter().map(|name| change[name].clone()))
    };
    let output = node.cli_ok(&command(&[flags, &["--json"]].concat()));
    output.lines().map(select).collect()
}

/// Returns the values of the next `count` changes.
async fn receive(pages: &mut ChangePages, count: usize) -> Result<Vec<Vec<u8>>, Error> {
    let mut values = Vec::new();
    while values.len() < count {
        let changes = pages.next_page().await?.unwrap().changes;
        values.extend(changes.into_iter().map(|it| it.value.unwrap().value.to_vec()));
    }
    Ok(values)
}

#[test]
fn command_prints_each_change_once_and_exits_with_9_on_a_gap() {
    let (node, directory) = (NodeProcess::start(&[]), tempfile::tempdir().unwrap());
    let path = directory.path().join("cursor");
    let resume = ["--cursor-file", path.to_str().unwrap()];
    assert!(node.cli_err(&["changes"]).contains("--keep-changes"));
    node.cli_ok(&[&CREATE[..], &["--old-values"]].concat());
    for write in [&["put", "oak", "1"][..], &["put", "oak", "2"], &["delete", "oak"]] {
        node.cli_ok(&[write, &["-k", KEYSPACE]].concat());
    }
    assert_eq!(
        printed(&node, &resume, &["value", "old_value", "is_deleted"]),
        json!([["1", null, false], ["2", "1", false], [null, "2", true]])
    );
    node.cli_ok(&["put", "-k", KEYSPACE, "elm", "a\nb"]);
    let cursor = std::fs::read_to_string(&path).unwrap();
    let text = node.cli_ok(&command(&["--cursor", cursor.trim()]));
    assert_eq!(text.split_once(' ').unwrap().1, "put elm = a\\nb\n");
    assert_eq!(printed(&node, &resume, &["key"]), json!([["elm"]]));
    assert_eq!(printed(&node, &resume, &["key"]), json!([]));
    assert_eq!(printed(&node, &["--from", "now"], &["key"]), json!([]));
    assert_eq!(printed(&node, &["--from", "scan"], &["key", "is_scanned"]), json!([["elm", true]]));
    assert_eq!(printed(&node, &["--prefix", "e"], &["key"]), json!([["elm"]]));
    let halves = ["0/2", "1/2"].map(|half| node.cli_ok(&command(&["--segment", half])));
    assert_eq!(halves.concat().lines().count(), 4);

    node.cli_ok(&["keyspace", "keep-changes", KEYSPACE, "off"]);
    assert_eq!(node.cli(&command(&resume)).status.code(), Some(9));
    node.cli_ok(&["keyspace", "drop", KEYSPACE]);
    node.cli_ok(&CREATE);
    assert_eq!(node.cli(&command(&resume)).status.code(), Some(9));
    std::fs::write(&path, "my notes").unwrap();
    assert!(node.cli_err(&command(&resume)).contains("with a cursor"));
    assert_eq!(std::fs::read_to_string(&path).unwrap(), "my notes");
}

#[tokio::test]
async fn stream_until_the_near_future_does_not_move_versions_ahead_of_the_time() {
    let node = NodeProcess::start(&[]);
    node.cli_ok(&CREATE);
    let keyspace = connect(&node).await.keyspace(KEYSPACE);
    let until = keyspace.put("oak", "1").await.unwrap().version + 1_500_000;
    let request = ChangesRequest {
        keyspace: KEYSPACE.into(),
        until_version: Some(until),
        ..Default::default()
    };
    let mut pages = grpc::connect(&node).await.changes(request).await.unwrap().into_inner();
    while !pages.message().await.unwrap().unwrap().is_consistent {}
    let version = keyspace.put("oak", "2").await.unwrap().version;
    let now_us = std::time::UNIX_EPOCH.elapsed().unwrap().as_micros() as u64;
    assert!((until + 1..now_us + 100_000).contains(&version), "{until} {version} {now_us}");
}

#[tokio::test]
async fn invalid_requests_name_their_cause() {
    let node = start_node(&[]);
    let client = grpc::connect(&node).await;
    let hold = |ttl_ms| ChangesRequest {
        keyspace: KEYSPACE.into(),
        hold: Some(Hold { id: 1, ttl_ms }),
        ..Default::default()
    };
    let first = async |request: ChangesRequest| -> Result<Option<ChangesResponse>, Status> {
        client.clone().changes(request).await?.into_inner().message().await
    };
    let held = || hold(600_000);
    let cursor = first(held()).await.unwrap().unwrap().cursor;
    let version = connect(&node).await.keyspace(KEYSPACE).put("oak", "1").await.unwrap().version;
    for (request, cause) in [
        (ChangesRequest { hold: None, ..held() }, "--keep-changes"),
        (ChangesRequest { until_version: Some(version + 3_600_000_000), ..held() }, "future"),
        (ChangesRequest { until_version: Some(u64::MAX), ..held() }, "future"),
        (ChangesRequest { start: 9, ..held() }, "start 9"),
        (ChangesRequest { cursor: "oak".into(), ..held() }, "malformed"),
        (ChangesRequest { key_prefix: vec![0; 40_000].into(), ..held() }, "prefix"),
        (ChangesRequest { segment: Some(Segment::default()), ..held() }, "segment 0 of 0"),
        (hold(u32::MAX), "hold"),
    ] {
        let status = first(request).await.unwrap_err();
        assert_eq!(status.code(), Code::InvalidArgument, "{status}");
        assert!(status.message().contains(cause), "{status}");
    }
    assert_eq!(first(held()).await.unwrap().unwrap().latest_version, version);
    assert_eq!(first(hold(0)).await.unwrap(), None);
    let released = first(ChangesRequest { cursor, hold: None, ..held() }).await;
    assert_eq!(released.unwrap_err().code(), Code::OutOfRange);
}

#[tokio::test]
#[ignore = "ci"]
async fn followers_continue_on_another_node_and_a_drop_is_a_gap() {
    let mut nodes = start_nodes(3, &[]);
    nodes[0].cli_ok(&CREATE);
    nodes[0].wait_for_rebalancing();
    let ledger = connect(&nodes[0]).await.keyspace(KEYSPACE);
    ledger.increment("hits", 1).await.unwrap();
    // A client picks a random node. Some of these use the one that is killed.
    let follow = async |_| {
        let ledger = connect(&nodes[2]).await.keyspace(KEYSPACE);
        let mut pages = ledger.changes(ChangeStream::from_scan().follow()).await?;
        assert_eq!(receive(&mut pages, 1).await?, [b"1"]);
        Ok::<_, Error>(pages)
    };
    let mut followers = try_join_all((0..12).map(follow)).await.unwrap();
    ledger.increment("hits", 1).await.unwrap();
    nodes[2].kill();
    ledger.increment("hits", 1).await.unwrap();
    for pages in &mut followers {
        assert_eq!(receive(pages, 2).await.unwrap(), [b"2", b"3"]);
    }
    nodes[0].cli_ok(&["keyspace", "drop", KEYSPACE]);
    let result = receive(&mut followers[0], 1).await;
    assert!(matches!(result, Err(Error::ChangesGap { .. })), "{result:?}");
}

#[tokio::test]
async fn default_grpc_client_receives_a_large_write_and_tells_an_expiry_from_a_delete() {
    let node = NodeProcess::start(&[]);
    node.cli_ok(&CREATE);
    let put = |number: u32| Mutation {
        sort: number.to_string().into(),
        value: Some(vec![7; 10_000].into()),
        ..Mutation::default()
    };
    let keyspace = connect(&node).await.keyspace(KEYSPACE);
    keyspace.write("forest", Vec::from_iter((0..500).map(put))).await.unwrap();
    for write in [
        &["put", "oak", "1", "--ttl", "3600"][..],
        &["delete", "oak"],
        &["put", "elm", "1", "--ttl", "1"],
    ] {
        node.cli_ok(&[write, &["-k", KEYSPACE]].concat());
    }
    let mut client = KvClient::connect(format!("http://{}", node.client_address)).await.unwrap();
    let request = ChangesRequest { keyspace: KEYSPACE.into(), follow: true, ..Default::default() };
    let (mut pages, mut changes) =
        (client.changes(request).await.unwrap().into_inner(), Vec::new());
    while changes.len() < 504 {
        changes.extend(pages.message().await.unwrap().unwrap().changes);
    }
    changes.retain(|it| it.value.is_none() || it.is_expired);
    changes.sort_by_key(|it| it.key.clone());
    let removals = Vec::from_iter(changes.iter().map(|it| (&it.key[..], it.is_expired)));
    assert_eq!(removals, [(&b"elm"[..], true), (b"oak", false)]);
}
