//! Corrupt peer messages and invalid client requests. A node must reject or drop them and keep
//! running.
#![allow(clippy::unwrap_used, reason = "test code")]

mod common;

use bytes::Bytes;
use common::{MiniCluster, entry, invalid, key, read, write};
use treering_replication::base::ids::NodeId;
use treering_replication::engine::{ENTRY_COUNT_MAX, Entry, Level, VALUE_BYTES_MAX, What};
use treering_replication::node::make_engine;
use treering_replication::sim::Chance;
use treering_replication::store::Key;
use treering_replication::version::Seen;

#[test]
fn whatever_bytes_arrive_no_node_ends() {
    for seed in 0..20 {
        let mut chance = Chance::new(seed);
        let mut mini = MiniCluster::new(make_engine, 3);
        let keyspace = mini.create("quorum", 3, 4);
        // Hold back every message, then deliver a corrupt copy followed by the original.
        for node in 1..=3 {
            mini.divide(&[node], &(1..=3).filter(|it| *it != node).collect::<Vec<u64>>());
        }
        for step in 0..300 {
            let tree = key(&format!("tree {}", chance.below(5)), "");
            let node = 1 + chance.below(3);
            let level = [Level::Quorum, Level::Linearizable][chance.below(2) as usize];
            let value = [None, Some("oak")][chance.below(2) as usize];
            mini.begin(
                node,
                keyspace,
                match step % 3 {
                    0 => read(What::Keys(vec![tree]), level),
                    _ => write(vec![entry(&tree, value)], level, false),
                },
            );
            mini.pass_time(10_000);
            for (from, to, message) in std::mem::take(&mut mini.held) {
                let mut damaged = message.to_vec();
                for _ in 0..=chance.below(2) {
                    let at = chance.below(damaged.len().min(40) as u64) as usize;
                    damaged[at] =
                        [0, 1, 0x7f, 0xff, chance.below(256) as u8][chance.below(5) as usize];
                }
                mini.deliver(from, to, Bytes::from(damaged));
                mini.deliver(from, to, message);
            }
        }
    }
}

#[test]
fn a_key_that_no_client_could_have_made_is_not_taken() {
    // A key whose token does not match its partition key would be stored where no read finds it.
    let tree = key("tree", "ring");
    let bytes = postcard::to_allocvec(&tree).unwrap();
    assert_eq!(postcard::from_bytes::<Key>(&bytes).unwrap(), tree);
    for at in 1..12 {
        let mut damaged = bytes.clone();
        damaged[at] ^= 1;
        assert!(postcard::from_bytes::<Key>(&damaged).is_err(), "byte {at}");
    }
}

#[test]
fn writes_that_make_no_sense_are_refused_whatever_the_engine() {
    for engine in ["quorum", "local"] {
        let mut mini = MiniCluster::new(make_engine, 2);
        let keyspace = mini.create(engine, 1, 4);
        let one = |value: Option<Bytes>| Entry { value, ..entry(&key("tree", ""), None) };
        let numbered = |number: usize| entry(&key("tree", &number.to_string()), Some("oak"));
        let large = Bytes::from(vec![0; VALUE_BYTES_MAX]);
        let many_large = (0..40).map(|at| Entry { value: Some(large.clone()), ..numbered(at) });
        for (entries, why) in [
            (vec![], "without entries"),
            (vec![entry(&key("tree", ""), None), entry(&key("ring", ""), None)], "one partition"),
            (vec![one(None), one(None)], "twice"),
            (vec![one(Some(vec![0; VALUE_BYTES_MAX + 1].into()))], "bytes; the limit is"),
            ((0..=ENTRY_COUNT_MAX).map(numbered).collect(), "entries; the limit is"),
            (many_large.collect(), "bytes; the limit is"),
        ] {
            for node in 1..=2 {
                let refused =
                    invalid(mini.ask(node, keyspace, write(entries.clone(), Level::ONE, false)));
                assert!(refused.contains(why), "{engine}: {refused}");
            }
        }
    }
}

#[test]
fn values_that_stand_side_by_side_are_never_too_large_to_be_stored_together() {
    // The store would reject an oversized record, so its replicas could never converge.
    let mut mini = MiniCluster::new(make_engine, 3);
    let keyspace = mini.create("quorum", 3, 1);
    let value = Some(Bytes::from(vec![0; VALUE_BYTES_MAX / 2 + 1]));
    let entry = Entry { value, seen: Some(Seen::NOTHING), ..entry(&key("tree", ""), None) };
    let mut answers = Vec::new();
    for _ in 0..3 {
        answers.push(mini.ask(1, keyspace, write(vec![entry.clone()], Level::Quorum, false)));
    }
    let refused_count = answers.iter().filter(|it| format!("{it:?}").contains("Siblings")).count();
    assert_eq!(refused_count, 2, "only 1 of the values fits in the record");
    let without_context = Entry { seen: None, ..entry };
    let answer = mini.ask(1, keyspace, write(vec![without_context], Level::Quorum, false));
    assert!(format!("{answer:?}").starts_with("Written"), "a write without a context must replace the siblings");
    assert_eq!(mini.nodes.len(), 3, "{:?}", NodeId(1));
}
