//! A raft keyspace on three nodes, of which first one and then two are down.

use super::{KEYSPACE, cli, connect, describe, grpc, receive};
use crate::formation::start_nodes;
use crate::node::{NodeProcess, wait_until};
use futures_util::future::join_all;
use serde_json::Value;
use std::time::Instant;
use treering_server::base::wire::v1::{self, GetRequest, ReadOptions, RouteRequest};
use treering_server::client::{Keyspace, Level, Transaction, Watch};

/// Starts 3 nodes with a raft keyspace of one tablet. Returns them in the order of its members.
async fn start_cluster() -> Vec<NodeProcess> {
    let mut nodes = start_nodes(3, &[]);
    nodes[2].cli_ok(&["keyspace", "create", KEYSPACE, "--engine", "raft", "--tablets", "1"]);
    nodes[2].wait_for_rebalancing();
    let request = RouteRequest { keyspace: KEYSPACE.into(), knows_splits: true };
    let route = grpc::connect(&nodes[2]).await.route(request).await.unwrap().into_inner();
    let members = &route.tablets[0].members;
    assert_eq!(members.len(), 3);
    nodes.sort_by_key(|node| {
        members.iter().position(|id| route.addresses[id] == node.client_address)
    });
    nodes
}

/// Asserts that each read has seen exactly the writes up to its tablet version. A watch that starts
/// there then misses no change.
async fn check_tablet_versions(ledger: &Keyspace) {
    let write = async |_| {
        let mut versions = Vec::new();
        for _ in 0..100 {
            let increment = Transaction::new("rings").increment("", 1);
            versions.push(ledger.transact(increment).await.unwrap().version());
        }
        versions
    };
    let read = async |_| {
        let mut reads = Vec::new();
        for _ in 0..100 {
            reads.push(ledger.get("rings").await.unwrap());
        }
        reads
    };
    let (versions, reads) = tokio::join!(join_all((0..8).map(write)), join_all((0..8).map(read)));
    let versions = versions.concat();
    for read in reads.concat() {
        let latest = versions.iter().filter(|version| **version <= read.tablet_version()).max();
        assert_eq!(read.version(), latest.copied());
    }
}

#[tokio::test]
async fn a_majority_continues_and_a_minority_serves_only_level_one() {
    let mut nodes = start_cluster().await;
    let ledger = connect(&nodes[2]).await.keyspace(KEYSPACE);
    cli::check_remove_suggests_drain(&nodes[2]);
    check_tablet_versions(&ledger).await;
    let session = ledger.session();
    for count in 1..=50 {
        session.put("oak", count.to_string()).await.unwrap();
        let read = session.at(Level::One).get("oak").await.unwrap();
        assert_eq!(read.value(), Some(count.to_string().as_bytes()));
    }

    // A client picks a random node for a watch. Some of these use the node that is killed.
    let mut watches = Vec::new();
    for _ in 0..12 {
        let client = connect(&nodes[2]).await;
        watches.push(client.keyspace(KEYSPACE).watch(Watch::key("hits")).await.unwrap());
    }
    let started_at = Instant::now();
    let request = grpc::increment(41, 0);
    let first = grpc::connect(&nodes[0]).await.transact(request).await.unwrap().into_inner();
    for watch in &mut watches {
        assert_eq!(describe(&receive(watch, 1).await), ["=1"]);
    }

    nodes[0].kill();
    let retry = grpc::increment(41, started_at.elapsed().as_millis() as u32 + 1);
    let retried = grpc::connect(&nodes[1]).await.transact(retry).await.unwrap().into_inner();
    assert_eq!(retried, first, "the new leader must return the first result");
    for count in 2..=4 {
        assert_eq!(session.increment("hits", 1).await.unwrap(), count);
    }
    for watch in &mut watches {
        assert_eq!(describe(&receive(watch, 3).await), ["=2", "=3", "=4"]);
    }

    let (mut survivor, min_version) =
        (grpc::connect(&nodes[2]).await, session.get("hits").await.unwrap().version().unwrap());
    drop(watches);
    let get = |level: v1::Level, min_version, timeout_ms| GetRequest {
        keyspace: KEYSPACE.into(),
        key: "hits".into(),
        options: Some(ReadOptions {
            level: level.into(),
            min_version,
            timeout_ms,
            ..<_>::default()
        }),
        ..GetRequest::default()
    };
    survivor.get(get(v1::Level::One, min_version, 50_000)).await.unwrap();
    // With the session's version, another replica could serve the read.
    let mut has_applied = async || {
        let found = survivor.get(get(v1::Level::One, 0, 50_000)).await.unwrap().into_inner();
        found.values.first().is_some_and(|it| it.value == "4")
    };
    while !has_applied().await {
        assert!(started_at.elapsed().as_secs() < 200, "the survivor has not applied the write");
    }
    nodes[1].kill();
    let mut write = grpc::increment(42, 0);
    write.options.get_or_insert_default().timeout_ms = 500;
    survivor.transact(write).await.unwrap_err();
    survivor.get(get(v1::Level::Unspecified, 0, 500)).await.unwrap_err();
    survivor.get(get(v1::Level::One, min_version + 3_600_000_000, 500)).await.unwrap_err();
    assert_eq!(ledger.at(Level::One).get("hits").await.unwrap().value(), Some(&b"4"[..]));
    cli::check_errors_without_majority(&nodes[2]);
}

mod long {
    use super::*;

    #[tokio::test]
    #[ignore = "waits for a metadata election"]
    async fn recovery_waits_for_the_next_metadata_leader() {
        let mut nodes = start_cluster().await;
        let run = |node: &NodeProcess, arguments: &[&str]| -> Value {
            serde_json::from_str(&node.cli_ok(&[arguments, &["--json"]].concat())).unwrap()
        };
        let status = |node: &NodeProcess| run(node, &["status"]);
        wait_until("the leader is killed", || {
            let leader = nodes.iter().map(status).position(|it| it["leader"] == it["node"]);
            leader.map(|index| nodes.remove(index)).is_some()
        });
        for node in &nodes {
            assert_eq!(run(node, &["recover", "--dry-run"])["keeps_metadata"], true);
        }
    }
}
