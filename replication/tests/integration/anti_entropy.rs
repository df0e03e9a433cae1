//! The cost of anti-entropy. Traffic must be proportional to the differences between replicas, not
//! to the amount of data.
//!
//! `TREERING_KEYS` sets the number of keys. The default is 100000.
//!
//! The tests drive a `TestCluster`. `stop(node, loses_power, seed)` crashes a node. `nodes` holds
//! (node, store) pairs. The field `seen` is the causal context.

use crate::common::{TestCluster, key, process};
use bytes::Bytes;
use std::collections::BTreeMap;
use treering_replication::base::ids::{KeyspaceId, NodeId, TabletId};
use treering_replication::base::time::Timestamp;
use treering_replication::base::token::Tablets;
use treering_replication::node::{Input, builtin_engine};
use treering_replication::protocol::Output;
use treering_replication::request::{Entry, Level, Response, Write};
use treering_replication::sim::NodeStores;
use treering_replication::storage::{
    Change, ColumnFamily, Key, Leaf, PageLimits, Span, StoreRequest, StoreResponse,
};
use treering_replication::version::{
    Conflict, Dot, Incarnation, OperationId, Put, Record, Sibling,
};

const DIFFERING_KEY_COUNT: u64 = 100;

fn key_count() -> u64 {
    std::env::var("TREERING_KEYS").map_or(100_000, |count| count.parse().unwrap())
}

fn numbered_key(number: u64) -> Key {
    key(&format!("key {number:08}"), "")
}

/// Returns the record of key `number` after `write_count` writes.
fn record(number: u64, write_count: u64) -> Record {
    let mut record = Record::default();
    for write in 1..=write_count {
        let incarnation = Incarnation { node: NodeId(1), birth: 1 };
        let dot = Dot { incarnation, counter: 4 * number + write };
        let value = Some(Bytes::from(vec![write as u8; 100]));
        let (time, operation) = (Timestamp(write), OperationId::NONE);
        let sibling = Sibling { dot, time, operation, is_again: false, expires: None, value };
        record.put(Put { sibling, seen: None }, Conflict::Siblings);
    }
    record
}

struct Replicas {
    mini: TestCluster,
    keyspace: KeyspaceId,
    tablets: Tablets,
}

impl Replicas {
    /// Creates identical replicas in which every key was written twice.
    fn identical(node_count: u16, tablet_count: u32) -> Replicas {
        let mut mini = TestCluster::new(builtin_engine, u64::from(node_count));
        let keyspace = mini.create("quorum", node_count, tablet_count);
        let tablets = Tablets::new(tablet_count).unwrap();
        let replicas = Replicas { mini, keyspace, tablets };
        let numbers: Vec<u64> = (0..key_count()).collect();
        for chunk in numbers.chunks(1000) {
            let change = |number| replicas.changes(number, 0, 2);
            let changes = chunk.iter().flat_map(|number| change(*number)).collect();
            let request = StoreRequest::write(changes, true);
            for (_, store) in replicas.mini.nodes.values() {
                store.execute(&request).unwrap();
            }
        }
        replicas
    }

    /// Returns the store changes that take a key from `old_count` to `new_count` writes: the new
    /// record, and the update to its Merkle leaf digest.
    fn changes(&self, number: u64, old_count: u64, new_count: u64) -> [Change; 2] {
        let (key, column_family) = (numbered_key(number), ColumnFamily::Records(self.keyspace));
        let hash = |write_count| match write_count {
            0 => 0,
            count => record(number, count).version_hash(key.stored()),
        };
        let leaf = Leaf::of(self.tablets, key.token());
        let difference = hash(new_count).wrapping_sub(hash(old_count)) as i64;
        let stored = key.stored().clone();
        let change = match new_count {
            0 => Change::Delete(column_family, stored),
            count => {
                Change::Put(column_family, stored, Bytes::from(record(number, count).encode()))
            }
        };
        [change, Change::Add(self.keyspace, leaf, difference)]
    }

    fn scan(&self, node: NodeId, column_family: ColumnFamily) -> BTreeMap<Bytes, Bytes> {
        let full_span = Span { start: Bytes::new(), end: None };
        match self.mini.nodes[&node].1.execute(&StoreRequest::Scan(
            column_family,
            full_span,
            PageLimits::UNLIMITED,
        )) {
            Ok(StoreResponse::Page { entries, .. }) => entries.into_iter().collect(),
            other => panic!("expected a page, got {other:?}"),
        }
    }

    fn are_equal(&self, column_family: ColumnFamily) -> bool {
        let mut nodes = self.mini.nodes.keys();
        let first = self.scan(*nodes.next().unwrap(), column_family);
        nodes.all(|node| self.scan(*node, column_family) == first)
    }

    /// Returns the sum of a gauge or counter over all nodes.
    fn gauge(&self, name: &str) -> u64 {
        let gauges = self.mini.nodes.values().flat_map(|(node, _)| node.gauges());
        gauges
            .flat_map(|keyspace_gauges| keyspace_gauges.1)
            .filter(|gauge| gauge.0 == name)
            .map(|gauge| gauge.1)
            .sum()
    }

    fn empty(node_count: u16) -> Replicas {
        let mut mini = TestCluster::new(builtin_engine, node_count.into());
        let keyspace = mini.create("quorum", node_count, 1);
        mini.advance_time(3_000_000);
        Replicas { mini, keyspace, tablets: Tablets::new(1).unwrap() }
    }

    /// Returns the leader of the first tablet's rounds, and its peers.
    fn roles<const N: usize>(&self) -> [NodeId; N] {
        let tablet = self.mini.cluster.keyspace(self.keyspace).unwrap().tablet(TabletId(0));
        tablet.members().read.try_into().unwrap()
    }

    /// Advances time. The result of each store request arrives after the delay that `delay_us`
    /// returns for it.
    fn run(&mut self, span_us: u64, mut delay_us: impl FnMut(&Self, NodeId, &StoreRequest) -> u64) {
        let mut inputs = Vec::new();
        for _ in 0..span_us / 10_000 {
            self.mini.now_us += 10_000;
            let steady_us = self.mini.now_us;
            inputs.extend(self.mini.nodes.keys().map(|id| (steady_us, *id, Input::Time)));
            while let Some(index) = inputs.iter().position(|it| it.0 <= steady_us) {
                let (_, id, input) = inputs.remove(index);
                for output in process(&mut self.mini, id, [input]) {
                    inputs.push(match output {
                        Output::Store { ticket, request } => {
                            let due_us = steady_us + delay_us(self, id, &request);
                            let result = self.mini.nodes[&id].1.execute(&request);
                            (due_us, id, Input::Stored { ticket, result })
                        }
                        Output::Send { to, .. } if !self.mini.nodes.contains_key(&to) => continue,
                        Output::Send { to, message } => {
                            (0, to, Input::Message { from: id, message })
                        }
                        other => panic!("unexpected output {other:?}"),
                    });
                }
            }
        }
    }
}

#[test]
fn round_waits_for_a_peer_that_reads_its_tombstones_up_to_3_times_as_long_as_the_leader() {
    for (leader_s, peer_s, completes) in [(5, 14, true), (0, 600, false)] {
        let mut replicas = Replicas::empty(2);
        let ([leader, _], before) = (replicas.roles(), replicas.gauge("rounds completed"));
        let mut walk_count = 0;
        replicas.run(16_000_000, |_, node, request| match request {
            StoreRequest::Scan(ColumnFamily::EngineState(_), ..) if node == leader => {
                walk_count += 1;
                leader_s * 1_000_000
            }
            StoreRequest::Scan(ColumnFamily::EngineState(_), ..) => peer_s * 1_000_000,
            _ => 0,
        });
        assert_eq!(replicas.gauge("rounds completed") > before, completes);
        assert_eq!(walk_count <= 2, completes, "{walk_count} rounds have started");
    }
}

#[test]
fn round_does_not_wait_for_the_tombstones_of_a_peer_that_is_down() {
    let mut replicas = Replicas::empty(3);
    let [leader, peer, down] = replicas.roles();
    let write = StoreRequest::write(replicas.changes(0, 0, 1).into(), true);
    replicas.mini.nodes[&peer].1.execute(&write).unwrap();
    replicas.mini.stop(down, false, 0);
    let mut walk_count = 0;
    replicas.run(12_000_000, |_, node, request| match request {
        StoreRequest::Scan(ColumnFamily::EngineState(_), ..) if node == leader => {
            walk_count += 1;
            5_000_000
        }
        _ => 0,
    });
    assert!(walk_count > 0);
    assert!(replicas.are_equal(ColumnFamily::Records(replicas.keyspace)));
}

#[test]
fn write_in_flight_makes_no_exchange_read_records() {
    for does_arrive in [true, false] {
        let mut replicas = Replicas::empty(2);
        let [leader, peer] = replicas.roles();
        let write = StoreRequest::write(replicas.changes(0, 0, 1).into(), true);
        replicas.mini.nodes[&peer].1.execute(&write).unwrap();
        let (mut is_in_flight, mut has_compared) = (does_arrive, false);
        replicas.run(1_000_000, |replicas, node, request| {
            match request {
                StoreRequest::Scan(ColumnFamily::LeafDigests(_), ..)
                    if node == peer && std::mem::take(&mut is_in_flight) =>
                {
                    replicas.mini.nodes[&leader].1.execute(&write).unwrap();
                }
                StoreRequest::Scan(ColumnFamily::Records(_), span, _) => {
                    // The scrubber reads the whole tablet.
                    has_compared |= span.end.is_some();
                }
                _ => {}
            }
            0
        });
        assert!(replicas.are_equal(ColumnFamily::Records(replicas.keyspace)));
        assert_eq!(has_compared, !does_arrive);
    }
}

#[test]
#[ignore = "ci"]
fn comparing_equal_replicas_sends_few_bytes() {
    let mut replicas = Replicas::identical(3, 16);
    let rounds = |replicas: &Replicas| replicas.gauge("rounds completed");
    while rounds(&replicas) == 0 {
        replicas.mini.advance_time(100_000);
    }
    let (round_count, bytes) = (rounds(&replicas), replicas.mini.message_bytes);
    replicas.mini.advance_time(10_000_000);
    let round_count = rounds(&replicas) - round_count;
    assert!(round_count >= 16, "{round_count} rounds are too few to cover every tablet");
    // This includes heartbeats.
    let bytes = (replicas.mini.message_bytes - bytes) / round_count;
    println!("{bytes} bytes per round over {round_count} rounds");
    assert!(bytes < 10_000, "{bytes} bytes per round");
    assert_eq!(replicas.gauge("entries exchanged"), 0);
}

#[test]
#[ignore = "ci"]
fn repair_traffic_is_proportional_to_the_differences() {
    for (node_count, tablet_count) in [(2, 1), (3, 16)] {
        let mut replicas = Replicas::identical(node_count, tablet_count);
        let node = NodeId(u64::from(node_count));
        replicas.mini.stop(node, false, 0);
        let key_stride = key_count() / DIFFERING_KEY_COUNT;
        let (mut changes, mut different_bytes) = (Vec::new(), 0);
        for index in 0..DIFFERING_KEY_COUNT {
            // On this replica the key is missing, is 1 write behind, or is 1 write ahead.
            let write_count = [0, 1, 3][index as usize % 3];
            let newest = record(index * key_stride, write_count.max(2)).encode();
            different_bytes +=
                (numbered_key(index * key_stride).stored().len() + newest.len()) as u64;
            changes.extend(replicas.changes(index * key_stride, 2, write_count));
        }
        let store = replicas.mini.stores.open_store(node);
        store.execute(&StoreRequest::write(changes, true)).unwrap();
        let bytes_at_start = replicas.mini.message_bytes;
        replicas.mini.start(node);
        let (digests, records) = (
            ColumnFamily::LeafDigests(replicas.keyspace),
            ColumnFamily::Records(replicas.keyspace),
        );
        assert!(!replicas.are_equal(digests));
        let begin_us = replicas.mini.now_us;
        while !replicas.are_equal(digests) {
            replicas.mini.advance_time(100_000);
            assert!(
                replicas.mini.now_us < begin_us + 60_000_000,
                "the replicas did not converge within 60 s"
            );
        }
        let bytes = replicas.mini.message_bytes - bytes_at_start;
        println!("{node_count} nodes: sent {bytes} bytes to repair {different_bytes} bytes");
        assert!(
            bytes <= 3 * different_bytes + 1_000_000,
            "sent {bytes} bytes to repair {different_bytes} bytes"
        );
        assert!(replicas.are_equal(records), "the digests match but the records differ");
        let newest = &replicas.scan(NodeId(1), records)[numbered_key(2 * key_stride).stored()];
        assert_eq!(*newest, record(2 * key_stride, 3).encode(), "the newest version must win");
    }
}

#[test]
fn rounds_of_few_tablets_slow_down_with_their_writes_and_tombstones() {
    // Puts with a TTL go to distinct partitions. `expected` is the number of rounds in 60 s.
    for (tablet_count, put_count, entry_count, has_ttl, expected) in [
        (2, 10, 1, false, 500..610),
        (2, 4000, 1, false, 35..45),
        (2, 40, 100, false, 35..45),
        (2, 4000, 1, true, 35..45),
        (64, 50_000, 1, false, 140..160),
    ] {
        let mut mini = TestCluster::new(builtin_engine, 1);
        let (node, keyspace) = (NodeId(1), mini.create("quorum", 1, tablet_count));
        for number in 0..put_count {
            let partition = format!("key {:08}", if has_ttl { number } else { 0 });
            let expires = has_ttl.then(|| mini.wall_ms(node) + 3_600_000);
            let keys = (0..entry_count).map(|sort| key(&partition, &format!("{sort:03}")));
            let entries = keys.map(|key| Entry { expires, ..Entry::put(&key, "leaf") });
            let put = Write::new(entries.collect::<Vec<_>>(), Level::ONE);
            assert!(matches!(mini.execute(node, keyspace, put), Response::Written(_)));
        }
        if has_ttl {
            // A new process has counted no writes.
            mini.stop(node, false, 0);
            mini.start(node);
        }
        mini.advance_time(5_000_000);
        let mut replicas =
            Replicas { mini, keyspace, tablets: Tablets::new(tablet_count).unwrap() };
        let before = replicas.gauge("rounds completed");
        replicas.mini.advance_time(60_000_000);
        let round_count = replicas.gauge("rounds completed") - before;
        assert!(expected.contains(&round_count), "{round_count} rounds after {put_count} puts");
    }
}
