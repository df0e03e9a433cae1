//! The datacenter-aware consistency levels: which replicas are contacted, which count toward a
//! quorum, and what is guaranteed while replicas change.
#![allow(clippy::unwrap_used, reason = "test code")]

mod common;

use common::{MiniCluster, entry, key, page, read, values, write};
use std::collections::BTreeMap;
use treering_replication::base::ids::{KeyspaceId, NodeId, TabletId};
use treering_replication::cluster::{Command, Settings};
use treering_replication::engine::{Answer, Level, Request, What};
use treering_replication::node::make_engine;
use treering_replication::placement::{Factor, Node as Place};
use treering_replication::store::Key;

const WEST: [u64; 4] = [1, 2, 3, 4];
const EAST: [u64; 4] = [5, 6, 7, 8];

/// Returns a cluster with 4 nodes in each of 2 datacenters, and a keyspace with 3 replicas in each.
fn two(tablets: u32) -> (MiniCluster, KeyspaceId) {
    let places = ["west", "west", "west", "west", "east", "east", "east", "east"];
    let mut mini = MiniCluster::in_datacenters(make_engine, &places);
    let counts = BTreeMap::from([("east".to_owned(), 3), ("west".to_owned(), 3)]);
    let factor = Factor::PerDatacenter(counts);
    let keyspace =
        mini.create_with(Settings { factor, ..MiniCluster::settings("quorum", 3, tablets) });
    (mini, keyspace)
}

fn put(key: &Key, value: &'static str, level: Level) -> Request {
    write(vec![entry(key, Some(value))], level, true)
}

fn get(key: &Key, level: Level) -> Request {
    read(What::Keys(vec![key.clone()]), level)
}

/// Returns the replicas of the first tablet in a datacenter, and the node there that is not a
/// replica.
fn sides(mini: &MiniCluster, keyspace: KeyspaceId, datacenter: [u64; 4]) -> (Vec<u64>, u64) {
    let tablet = mini.cluster.keyspace(keyspace).unwrap().tablet(TabletId(0));
    let members = tablet.members().read;
    let (inside, outside): (Vec<u64>, Vec<u64>) =
        datacenter.into_iter().partition(|node| members.contains(&NodeId(*node)));
    (inside, outside[0])
}

#[test]
fn a_local_quorum_is_one_of_the_datacenter_that_was_asked_whoever_coordinates() {
    let (mut mini, keyspace) = two(16);
    let keys: Vec<Key> = (0..60).map(|number| key(&format!("tree {number}"), "")).collect();
    for (number, key) in keys.iter().enumerate() {
        let node = EAST[number % 4];
        // Only this node, which may or may not be a replica of the key, can reach the other
        // datacenter.
        mini.cut.clear();
        mini.held.clear();
        let others: Vec<u64> = EAST.into_iter().filter(|other| *other != node).collect();
        mini.divide(&WEST, &others);
        let answer = mini.ask(node, keyspace, put(key, "oak", Level::LocalQuorum));
        assert!(matches!(answer, Answer::Written(_)), "{answer:?}");
        mini.divide(&WEST, &EAST);
        for reader in EAST {
            let found = page(mini.ask(reader, keyspace, get(key, Level::LocalQuorum)));
            assert_eq!(values(&found), [Some("oak")], "written through n{node}, read at n{reader}");
        }
    }
}

#[test]
fn a_local_quorum_asks_nobody_far_away() {
    let (mut mini, keyspace) = two(16);
    mini.divide(&WEST, &EAST);
    mini.held.clear();
    for number in 0..50 {
        let request = get(&key(&format!("tree {number}"), ""), Level::LocalQuorum);
        assert!(matches!(mini.ask(5, keyspace, request), Answer::Read(_)));
    }
    assert_eq!(mini.held.len(), 0, "no message may go to the other datacenter");
}

#[test]
fn a_dead_member_does_not_fail_the_quorums_of_datacenters_until_it_is_replaced() {
    let (mut mini, keyspace) = two(1);
    let (members, _) = sides(&mini, keyspace, EAST);
    mini.stop(NodeId(members[0]), true, 0);
    mini.command(&Command::RemoveNode { node: NodeId(members[0]), is_dead: true });
    mini.tell_all();
    assert!(mini.cluster.is_moving(), "the dead replica must not have been replaced yet");
    let tree = key("tree", "");
    for level in [Level::EachQuorum, Level::LocalQuorum] {
        let answer = mini.ask(members[1], keyspace, put(&tree, "oak", level));
        assert!(matches!(answer, Answer::Written(_)), "{level:?}: {answer:?}");
        let found = page(mini.ask(members[2], keyspace, get(&tree, level)));
        assert_eq!(values(&found), [Some("oak")]);
    }
}

#[test]
fn a_new_member_has_what_a_local_quorum_had() {
    // A majority of all replicas is not a sufficient source. It could consist of replicas, mostly
    // remote, that have not received the write.
    let (mut mini, keyspace) = two(1);
    let (members, new) = sides(&mini, keyspace, EAST);
    let (writers, other) = (&members[..2], members[2]);
    let elsewhere: Vec<u64> = WEST.into_iter().chain([other, new]).collect();
    mini.divide(writers, &elsewhere);
    let tree = key("tree", "");
    let answer = mini.ask(writers[0], keyspace, put(&tree, "oak", Level::LocalQuorum));
    assert!(matches!(answer, Answer::Written(_)), "{answer:?}");
    mini.command(&Command::ChangeNode(Place::new(NodeId(writers[1]), 0, "east", "a")));
    mini.tell_all();
    mini.pass_time(20_000_000);
    for is_whole in [false, true] {
        for reader in [other, new] {
            match mini.ask(reader, keyspace, get(&tree, Level::LocalQuorum)) {
                Answer::Read(page) => assert_eq!(values(&page), [Some("oak")], "n{reader}"),
                answer => assert!(!is_whole, "{answer:?}"),
            }
        }
        mini.cut.clear();
        mini.pass_time(20_000_000);
    }
    assert!(!mini.cluster.is_moving());
}
