//! Invalid requests and corrupt peer messages. A node must refuse or drop them and keep running.

use super::fixture::{Fixture, increment_step, oak, put_step, steps};
use crate::common::{TestCluster, entry, invalid_message, key, write};
use bytes::Bytes;
use treering_replication::cluster::RAFT;
use treering_replication::node::builtin_engine;
use treering_replication::request::{
    ChangesRequest, ENTRY_COUNT_MAX, Entry, Level, QuorumMode, Read, Request, Step,
    VALUE_BYTES_MAX, Version,
};
use treering_replication::sim::{Sent, SimRandom};
use treering_replication::storage::Span;
use treering_replication::version::CausalContext;

/// The epoch, and the keyspace, which is 0 for messages that are not for an engine.
const ENVELOPE_BYTES: usize = 2;

#[test]
fn transactions_beyond_the_limits_are_refused() {
    let mut it = Fixture::new(3);
    let large = Bytes::from(vec![0; VALUE_BYTES_MAX + 1]);
    for (invalid, reason) in [
        (vec![], "at least one"),
        (vec![Step::Get(oak()), Step::Get(key("ring", ""))], "one partition"),
        (vec![Step::Get(oak()); ENTRY_COUNT_MAX + 1], "steps; the limit is"),
        (vec![put_step(&oak(), large.clone())], "a value has"),
        (vec![put_step(&oak(), large.slice(1..)); 5], "total"),
    ] {
        let message = it.transact(1, steps(invalid)).unwrap_err().to_string();
        assert!(message.contains(reason), "{message}");
    }
    it.transact(1, steps(vec![increment_step(&oak(), 1); ENTRY_COUNT_MAX])).unwrap();
    assert_eq!(it.get(2, &oak()), Some(ENTRY_COUNT_MAX.to_string()));
}

#[test]
fn features_of_quorum_keyspaces_are_refused() {
    let mut it = Fixture::new(3);
    let plain = entry(&oak(), Some("leaf"));
    let with_context = Entry { seen: Some(CausalContext::EMPTY), ..plain.clone() };
    for (entry, level, mode) in [
        (with_context, Level::Quorum, QuorumMode::Default),
        (plain.clone(), Level::All, QuorumMode::Default),
        (plain, Level::Quorum, QuorumMode::Sloppy),
    ] {
        let request = write(vec![entry], level, true);
        invalid_message(it.mini.execute(1, it.keyspace, request.with_mode(mode)));
    }
    assert_eq!(it.get(1, &oak()), None);
}

#[test]
fn other_engines_refuse_transactions_and_name_raft() {
    for (engine, factor) in [("quorum", 3), ("local", 1)] {
        let mut it = Fixture::with(TestCluster::new(builtin_engine, 3), engine, factor, 1);
        let message = it.put(1, &oak(), "leaf").unwrap_err().to_string();
        assert!(message.contains("--engine raft"), "{message}");
    }
}

/// Runs requests of every kind with all messages held back. Delivers the copies that `corrupt`
/// makes of each message, and then the message itself.
fn run_with_corruption(mut corrupt: impl FnMut(&Bytes) -> Vec<Bytes>) -> Fixture {
    let mut it = Fixture::with(TestCluster::new(builtin_engine, 4), RAFT, 3, 2);
    (1..=4).for_each(|node| it.mini.partition(&[node], &it.others(&[node])));
    for step in 0..120 {
        let request = match step % 3 {
            0 => Request::Transaction(steps([increment_step(&oak(), 1)])),
            1 => Request::Changes(ChangesRequest::new(Span::partition(b"tree"), None)),
            _ => {
                let read = Read::keys(vec![oak()], Level::Linearizable);
                Request::Read(read.in_session(Version(0)))
            }
        };
        it.mini.submit(1 + step % 4, it.keyspace, request);
        if step == 40 {
            // A move adds snapshots, membership changes and an election.
            let leader = it.replicas()[0];
            crate::common::set_weight(&mut it.mini, leader, 0);
        }
        it.mini.advance_time(20_000);
        let held: Vec<Sent> = std::mem::take(&mut it.mini.held);
        for (from, to, message) in held.into_iter().take(100) {
            corrupt(&message).into_iter().for_each(|copy| it.mini.deliver(from, to, copy));
            it.mini.deliver(from, to, message);
        }
    }
    it
}

#[test]
fn truncated_messages_are_dropped() {
    let truncate =
        |message: &Bytes| (0..message.len().min(200)).map(|end| message.slice(..end)).collect();
    let mut it = run_with_corruption(truncate);
    it.heal();
    it.settle();
    let count: u64 = it.get(1, &oak()).unwrap().parse().unwrap();
    assert!((1..=40).contains(&count), "{count} of 40 increments");
}

#[test]
fn corrupt_messages_do_not_crash_a_node() {
    for seed in 0..20 {
        let mut random = SimRandom::new(seed);
        let mut it = run_with_corruption(|message| {
            let mut copy = message.to_vec();
            let index =
                ENVELOPE_BYTES + random.below((copy.len() - ENVELOPE_BYTES) as u64) as usize;
            copy[index] = [0, 1, 0x7f, 0xff, random.below(256) as u8][random.below(5) as usize];
            // Rare corruption lets the protocol reach its later stages.
            let is_due = random.below(1 + seed) == 0;
            if is_due && message[1] != 0 { vec![copy.into()] } else { Vec::new() }
        });
        it.heal();
    }
}
