//! The datacenter-aware consistency levels: which replicas are contacted, which count toward a
//! quorum, and what is guaranteed while replicas change.
//!
//! The tests drive a `TestCluster`. `stop(node, loses_power, seed)` crashes a node. The last
//! argument of `write` is `is_synced`. `held` collects the messages sent over links that are down.

use crate::common::{TestCluster, entry, key, page, read, values, write};
use std::collections::BTreeMap;
use treering_replication::base::ids::{KeyspaceId, NodeId, TabletId};
use treering_replication::cluster::{Command, Settings};
use treering_replication::node::builtin_engine;
use treering_replication::placement::{NodeSpec, ReplicationFactor};
use treering_replication::request::{Level, ReadTarget, Request, Response};
use treering_replication::storage::Key;

const WEST: [u64; 4] = [1, 2, 3, 4];
const EAST: [u64; 4] = [5, 6, 7, 8];

/// Returns a cluster with 4 nodes in each of 2 datacenters, and a keyspace with 3 replicas in each.
fn two_datacenters(tablets: u32) -> (TestCluster, KeyspaceId) {
    let datacenters = ["west", "west", "west", "west", "east", "east", "east", "east"];
    let mut mini = TestCluster::in_datacenters(builtin_engine, &datacenters);
    let counts = BTreeMap::from([("east".to_owned(), 3), ("west".to_owned(), 3)]);
    let factor = ReplicationFactor::PerDatacenter(counts);
    let keyspace =
        mini.create_with(Settings { factor, ..TestCluster::settings("quorum", 3, tablets) });
    (mini, keyspace)
}

fn put(key: &Key, value: &'static str, level: Level) -> Request {
    write(vec![entry(key, Some(value))], level, true)
}

fn get(key: &Key, level: Level) -> Request {
    read(ReadTarget::key(key.clone()), level)
}

/// Returns the replicas of the first tablet in a datacenter, and the node there that is not a
/// replica.
fn replicas_and_spare(
    mini: &TestCluster,
    keyspace: KeyspaceId,
    datacenter: [u64; 4],
) -> (Vec<u64>, u64) {
    let tablet = mini.cluster.keyspace(keyspace).unwrap().tablet(TabletId(0));
    let replicas = tablet.members().read;
    let (replicas_here, non_replicas): (Vec<u64>, Vec<u64>) =
        datacenter.into_iter().partition(|node| replicas.contains(&NodeId(*node)));
    (replicas_here, non_replicas[0])
}

#[test]
fn local_quorum_uses_the_datacenter_of_the_receiving_node() {
    let (mut mini, keyspace) = two_datacenters(16);
    let keys: Vec<Key> = (0..60).map(|number| key(&format!("tree {number}"), "")).collect();
    for (number, key) in keys.iter().enumerate() {
        let node = EAST[number % 4];
        // Only this node, which may or may not be a replica of the key, can reach the other
        // datacenter.
        mini.cut.clear();
        mini.held.clear();
        let others: Vec<u64> = EAST.into_iter().filter(|other| *other != node).collect();
        mini.partition(&WEST, &others);
        let response = mini.execute(node, keyspace, put(key, "oak", Level::LocalQuorum));
        assert!(matches!(response, Response::Written(_)), "{response:?}");
        mini.partition(&WEST, &EAST);
        for reader in EAST {
            let result = page(mini.execute(reader, keyspace, get(key, Level::LocalQuorum)));
            assert_eq!(
                values(&result),
                [Some("oak")],
                "written through n{node}, read at n{reader}"
            );
        }
    }
}

#[test]
fn local_quorum_read_contacts_no_remote_replica() {
    let (mut mini, keyspace) = two_datacenters(16);
    mini.partition(&WEST, &EAST);
    mini.held.clear();
    for number in 0..50 {
        let request = get(&key(&format!("tree {number}"), ""), Level::LocalQuorum);
        assert!(matches!(mini.execute(5, keyspace, request), Response::Read(_)));
    }
    assert_eq!(mini.held.len(), 0, "no message may go to the other datacenter");
}

#[test]
fn datacenter_quorums_succeed_while_a_dead_replica_is_replaced() {
    let (mut mini, keyspace) = two_datacenters(1);
    let (replicas, _) = replicas_and_spare(&mini, keyspace, EAST);
    mini.stop(NodeId(replicas[0]), true, 0);
    mini.command(&Command::RemoveNode { node: NodeId(replicas[0]), is_dead: true });
    mini.broadcast_state();
    assert!(mini.cluster.is_moving(), "the dead replica must not have been replaced yet");
    let tree_key = key("tree", "");
    for level in [Level::EachQuorum, Level::LocalQuorum] {
        let response = mini.execute(replicas[1], keyspace, put(&tree_key, "oak", level));
        assert!(matches!(response, Response::Written(_)), "{level:?}: {response:?}");
        let result = page(mini.execute(replicas[2], keyspace, get(&tree_key, level)));
        assert_eq!(values(&result), [Some("oak")]);
    }
}

#[test]
fn new_replica_receives_local_quorum_writes() {
    // A majority of all replicas is not a sufficient source. It could consist of replicas, mostly
    // remote, that have not received the write.
    let (mut mini, keyspace) = two_datacenters(1);
    let (replicas, new_replica) = replicas_and_spare(&mini, keyspace, EAST);
    let (writers, other) = (&replicas[..2], replicas[2]);
    let elsewhere: Vec<u64> = WEST.into_iter().chain([other, new_replica]).collect();
    mini.partition(writers, &elsewhere);
    let tree_key = key("tree", "");
    let response = mini.execute(writers[0], keyspace, put(&tree_key, "oak", Level::LocalQuorum));
    assert!(matches!(response, Response::Written(_)), "{response:?}");
    mini.command(&Command::ChangeNode(NodeSpec::new(NodeId(writers[1]), 0, "east", "a")));
    mini.broadcast_state();
    mini.advance_time(20_000_000);
    for is_healed in [false, true] {
        for reader in [other, new_replica] {
            match mini.execute(reader, keyspace, get(&tree_key, Level::LocalQuorum)) {
                Response::Read(page) => assert_eq!(values(&page), [Some("oak")], "n{reader}"),
                response => assert!(!is_healed, "{response:?}"),
            }
        }
        mini.cut.clear();
        mini.advance_time(20_000_000);
    }
    assert!(!mini.cluster.is_moving());
}
