//! Corrupt peer messages and invalid client requests. A node must reject or drop them and keep
//! running.
//!
//! The tests drive a `TestCluster`. The last argument of `write` is `is_synced`. `held` collects
//! the messages sent over links that are down. The field `seen` is the causal context.

use crate::common::{TestCluster, entry, invalid_message, key, read, write};
use bytes::Bytes;
use treering_replication::base::ids::NodeId;
use treering_replication::node::builtin_engine;
use treering_replication::request::{ENTRY_COUNT_MAX, Entry, Level, ReadTarget, VALUE_BYTES_MAX};
use treering_replication::sim::SimRandom;
use treering_replication::storage::Key;
use treering_replication::version::CausalContext;

#[test]
fn corrupt_messages_do_not_crash_a_node() {
    for seed in 0..20 {
        let mut random = SimRandom::new(seed);
        let mut mini = TestCluster::new(builtin_engine, 3);
        let keyspace = mini.create("quorum", 3, 4);
        // Hold back every message, then deliver a corrupt copy followed by the original.
        for node in 1..=3 {
            mini.partition(&[node], &(1..=3).filter(|other| *other != node).collect::<Vec<u64>>());
        }
        for step in 0..300 {
            let tree_key = key(&format!("tree {}", random.below(5)), "");
            let node = 1 + random.below(3);
            let level = [Level::Quorum, Level::Linearizable][random.below(2) as usize];
            let value = [None, Some("oak")][random.below(2) as usize];
            mini.submit(
                node,
                keyspace,
                match step % 3 {
                    0 => read(ReadTarget::key(tree_key), level),
                    _ => write(vec![entry(&tree_key, value)], level, false),
                },
            );
            mini.advance_time(10_000);
            for (from, to, message) in std::mem::take(&mut mini.held) {
                let mut corrupt = message.to_vec();
                for _ in 0..=random.below(2) {
                    let index = random.below(corrupt.len().min(40) as u64) as usize;
                    corrupt[index] =
                        [0, 1, 0x7f, 0xff, random.below(256) as u8][random.below(5) as usize];
                }
                mini.deliver(from, to, Bytes::from(corrupt));
                mini.deliver(from, to, message);
            }
        }
    }
}

#[test]
fn state_from_a_peer_is_ignored_if_it_contradicts_the_current_one() {
    let mut mini = TestCluster::new(builtin_engine, 3);
    mini.create("quorum", 3, 4);
    let current = mini.cluster.clone();
    // Returns the state of node 1 after it has received that of another history from node 2.
    let mut after = |engine, tablets, extra_count| {
        let mut other = TestCluster::new(builtin_engine, 3);
        other.create(engine, 3, tablets);
        (0..extra_count).for_each(|_| _ = other.create("local", 1, 1));
        // The epoch, the control keyspace, and the variant that carries a state.
        let message = postcard::to_allocvec(&(0_u8, 0_u8, 3_u8, other.cluster.encode())).unwrap();
        mini.deliver(NodeId(2), NodeId(1), message.into());
        mini.nodes[&NodeId(1)].0.cluster().clone()
    };
    for (engine, tablets, count) in [("quorum", 8, 0), ("quorum", 8, 1), ("raft", 4, 1)] {
        assert!(after(engine, tablets, count) == current, "{engine} {tablets} {count}");
    }
    assert!(after("quorum", 4, 1).epoch() > current.epoch());
}

#[test]
fn corrupt_key_fails_to_decode() {
    // A key whose token does not match its partition key would be stored where no read finds it.
    let tree_key = key("tree", "ring");
    let bytes = postcard::to_allocvec(&tree_key).unwrap();
    assert_eq!(postcard::from_bytes::<Key>(&bytes).unwrap(), tree_key);
    for index in 1..12 {
        let mut corrupt = bytes.clone();
        corrupt[index] ^= 1;
        assert!(postcard::from_bytes::<Key>(&corrupt).is_err(), "byte {index}");
    }
}

#[test]
fn every_engine_rejects_invalid_writes() {
    for engine in ["quorum", "local"] {
        let mut mini = TestCluster::new(builtin_engine, 2);
        let keyspace = mini.create(engine, 1, 4);
        let with_value = |value: Option<Bytes>| Entry { value, ..entry(&key("tree", ""), None) };
        let numbered_entry = |number: usize| entry(&key("tree", &number.to_string()), Some("oak"));
        let large = Bytes::from(vec![0; VALUE_BYTES_MAX]);
        let many_large =
            (0..40).map(|index| Entry { value: Some(large.clone()), ..numbered_entry(index) });
        for (entries, expected) in [
            (vec![], "without entries"),
            (vec![entry(&key("tree", ""), None), entry(&key("ring", ""), None)], "one partition"),
            (vec![with_value(None), with_value(None)], "twice"),
            (vec![with_value(Some(vec![0; VALUE_BYTES_MAX + 1].into()))], "bytes; the limit is"),
            ((0..=ENTRY_COUNT_MAX).map(numbered_entry).collect(), "entries; the limit is"),
            (many_large.collect(), "bytes; the limit is"),
        ] {
            for node in 1..=2 {
                let message = invalid_message(mini.execute(
                    node,
                    keyspace,
                    write(entries.clone(), Level::ONE, false),
                ));
                assert!(message.contains(expected), "{engine}: {message}");
            }
        }
    }
}

#[test]
fn total_size_of_siblings_is_limited() {
    // The store would reject an oversized record, so its replicas could never converge.
    let mut mini = TestCluster::new(builtin_engine, 3);
    let keyspace = mini.create("quorum", 3, 1);
    let value = Some(Bytes::from(vec![0; VALUE_BYTES_MAX / 2 + 1]));
    let entry = Entry { value, seen: Some(CausalContext::EMPTY), ..entry(&key("tree", ""), None) };
    let mut responses = Vec::new();
    for _ in 0..3 {
        responses.push(mini.execute(1, keyspace, write(vec![entry.clone()], Level::Quorum, false)));
    }
    let rejected_count =
        responses.iter().filter(|response| format!("{response:?}").contains("Siblings")).count();
    assert_eq!(rejected_count, 2, "only 1 of the values fits in the record");
    let without_context = Entry { seen: None, ..entry };
    let response = mini.execute(1, keyspace, write(vec![without_context], Level::Quorum, false));
    assert!(
        format!("{response:?}").starts_with("Written"),
        "a write without a context must replace the siblings"
    );
}
