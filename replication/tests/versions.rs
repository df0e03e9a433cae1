//! Tests of `Record` and its encoding. The numbered guarantees are those in the `record` module.
//!
//! The main test compares records with an explicit model of causality, in which each write carries
//! the set of all writes that it has seen. The surviving siblings must be exactly the writes that
//! no other write has seen.
#![allow(clippy::unwrap_used, reason = "test code")]

use bytes::Bytes;
use std::collections::BTreeSet;
use treering_replication::base::ids::NodeId;
use treering_replication::base::time::Timestamp;
use treering_replication::version::{
    Conflict, Context, Dot, Floor, Glance, Incarnation, OperationId, Put, Record,
    SETTLED_COUNT_MAX, Seen, Sibling,
};
use treering_random::Random;

type History = BTreeSet<Dot>;

fn dot(node: u64, birth: u64, counter: u64) -> Dot {
    Dot { incarnation: Incarnation { node: NodeId(node), birth }, counter }
}

fn write(dot: Dot, time: u64, operation: u64, value: Option<&'static [u8]>) -> Sibling {
    let value = value.map(Bytes::from_static);
    let operation = OperationId(operation);
    Sibling { dot, time: Timestamp(time), operation, is_again: false, expires: None, value }
}

fn dots(record: &Record) -> Vec<Dot> {
    record.siblings().iter().map(|sibling| sibling.dot).collect()
}

fn join(record: &mut Record, other: &Record) {
    record.join(other, Conflict::Siblings, &Floor::NONE, &Floor::NONE);
}

/// A replica of one key, with the explicit set of writes that it has seen.
#[derive(Clone, Default)]
struct Replica {
    record: Record,
    history: History,
    birth: u64,
    counter: u64,
}

#[test]
fn what_remains_is_what_nobody_has_seen() {
    // Guarantees 1 and 2.
    let mut siblings_max = 0;
    for seed in 0..3000 {
        let mut random = Random::new(seed);
        let mut replicas = vec![Replica::default(); 3];
        let mut clients: Vec<(Seen, History)> = vec![Default::default(); 3];
        let mut writes: Vec<(Dot, History)> = Vec::new();
        for time in 1..=random.below(40) + 2 {
            let at = random.below(3) as usize;
            let client = random.below(3) as usize;
            match random.below(8) {
                0..=1 => {
                    let replica = &replicas[at];
                    clients[client] = (replica.record.seen(), replica.history.clone());
                }
                2..=4 => {
                    let replica = &mut replicas[at];
                    replica.counter += 1;
                    let dot = dot(at as u64, replica.birth, replica.counter);
                    let (seen, history) = match random.below(2) {
                        0 => (None, replica.history.clone()),
                        _ => (Some(clients[client].0.clone()), clients[client].1.clone()),
                    };
                    let sibling = write(dot, time, 0, Some(b"value"));
                    replica.record.put(Put { sibling, seen }, Conflict::Siblings);
                    replica.history.extend(history.iter().copied());
                    replica.history.insert(dot);
                    writes.push((dot, history));
                }
                5 => {
                    // The replica loses all state and starts a new incarnation.
                    let birth = replicas[at].birth + 1;
                    let lost = std::mem::take(&mut replicas[at]);
                    replicas[at].birth = birth;
                    // Copy its data to another replica, so that no write is lost.
                    let next = (at + 1) % 3;
                    join(&mut replicas[next].record, &lost.record);
                    replicas[next].history.extend(lost.history);
                }
                _ => {
                    let from = replicas[(at + 1) % 3].clone();
                    join(&mut replicas[at].record, &from.record);
                    replicas[at].history.extend(from.history);
                }
            }
            siblings_max = siblings_max.max(replicas[at].record.siblings().len());
        }
        // Merge in several orders, and merge each replica twice.
        let mut orders = [[0, 1, 2], [2, 0, 1], [1, 2, 0]].map(|order| {
            let mut record = Record::default();
            for at in order.iter().chain(&order) {
                join(&mut record, &replicas[*at].record);
            }
            record
        });
        let mut expected: Vec<Dot> = writes
            .iter()
            .map(|(dot, _)| *dot)
            .filter(|dot| !writes.iter().any(|(_, history)| history.contains(dot)))
            .collect();
        expected.sort_unstable();
        for record in &mut orders {
            assert_eq!(dots(record), expected, "seed {seed}");
            let bytes = Bytes::from(record.encode());
            assert_eq!(&Record::decode(&bytes).unwrap(), record, "seed {seed}");
        }
        assert_eq!(orders[0].version_hash(b"k"), orders[1].version_hash(b"k"));
    }
    assert!(siblings_max >= 4, "at most {siblings_max} siblings occurred; the test needs more concurrency");
}

#[test]
fn a_hundred_writers_who_take_turns_leave_two_values() {
    // Guarantee 3. With plain version vectors, this interleaving keeps every value (Baquero et al.,
    // `sib.erl`).
    let mut record = Record::default();
    let mut stale = [Seen::NOTHING, Seen::NOTHING];
    for counter in 1..=100 {
        let client = counter as usize % 2;
        let sibling = write(dot(1, 1, counter), counter, 0, Some(b"v"));
        record.put(Put { sibling, seen: Some(stale[client].clone()) }, Conflict::Siblings);
        stale[client] = record.seen();
    }
    assert!(record.siblings().len() <= 2, "{record:?}");
}

#[test]
fn a_retry_through_another_replica_is_one_value() {
    // Guarantee 4, including when the first attempt arrives after the second was replaced.
    let mut first = Record::default();
    first.put(
        Put { sibling: write(dot(1, 1, 1), 1, 77, Some(b"a")), seen: None },
        Conflict::Siblings,
    );
    let mut second = Record::default();
    second.put(
        Put { sibling: write(dot(2, 1, 1), 2, 77, Some(b"a")), seen: None },
        Conflict::Siblings,
    );
    let mut both = first.clone();
    join(&mut both, &second);
    assert_eq!(both.live(0).len(), 1, "both attempts must count as 1 value");
    assert_eq!(both.knows(OperationId(77)), Some(true));

    second.put(
        Put { sibling: write(dot(2, 1, 2), 3, 78, Some(b"b")), seen: None },
        Conflict::Siblings,
    );
    assert_eq!(second.knows(OperationId(77)), Some(false));
    join(&mut second, &first);
    assert_eq!(
        dots(&second),
        [dot(2, 1, 2)],
        "the first attempt must not reappear as a sibling of the new value"
    );
    join(&mut both, &second);
    assert_eq!(dots(&both), dots(&second));
}

#[test]
fn a_value_that_was_tried_twice_is_replaced_as_one() {
    // The client has read the dot of one attempt, but the coordinator of its next write holds only
    // the other.
    let put = |dot, value| {
        let mut record = Record::default();
        let sibling = write(dot, 1, 77, Some(value));
        record.put(Put { sibling, seen: None }, Conflict::Siblings);
        record
    };
    let (mut first, second) = (put(dot(1, 1, 1), b"a"), put(dot(2, 1, 1), b"a"));
    let sibling = write(dot(1, 1, 2), 2, 78, Some(b"b"));
    first.put(Put { sibling, seen: Some(second.seen()) }, Conflict::Siblings);
    assert_eq!(dots(&first), [dot(1, 1, 2)]);
    join(&mut first, &second);
    assert_eq!(dots(&first), [dot(1, 1, 2)]);
}

#[test]
fn operations_are_forgotten_one_by_one_and_never_the_living() {
    let mut record = Record::default();
    for counter in 1..=20u64 {
        // The number of superseded operations that have been evicted.
        let gone = (counter - 1).saturating_sub(1 + SETTLED_COUNT_MAX as u64);
        let mut before = Floor::NONE;
        assert_eq!(record.may_have_forgotten(&before), gone > 0);
        before.raise(dot(1, 1, gone));
        assert!(!record.may_have_forgotten(&before), "all evicted dots predate the first attempt");
        before = Floor::NONE;
        before.raise(dot(1, 1, gone.saturating_sub(1)));
        assert_eq!(record.may_have_forgotten(&before), gone > 0);
        let sibling = write(dot(1, 1, counter), counter, counter, None);
        record.put(Put { sibling, seen: None }, Conflict::Siblings);
    }
    assert_eq!(record.knows(OperationId(20)), Some(true));
    assert_eq!(record.knows(OperationId(19)), Some(false));
    assert_eq!(record.knows(OperationId(1)), None);
    assert_eq!(record.knows(OperationId::NONE), None);
}

#[test]
fn what_was_tried_twice_is_remembered_longer_than_what_was_not() {
    // The first attempt has its own dot, on a replica that is unreachable while the key is
    // overwritten many times.
    let (mut away, mut record) = (Record::default(), Record::default());
    let sibling = write(dot(1, 1, 1), 1, 77, Some(b"old"));
    away.put(Put { sibling: sibling.clone(), seen: None }, Conflict::Siblings);
    let again = Sibling { dot: dot(2, 1, 1), is_again: true, ..sibling };
    record.put(Put { sibling: again, seen: None }, Conflict::Siblings);
    for counter in 2..50 {
        let sibling = write(dot(2, 1, counter), counter, 100 + counter, Some(b"new"));
        record.put(Put { sibling, seen: None }, Conflict::Siblings);
    }
    let mut floor = Floor::NONE;
    floor.raise(dot(2, 1, 49));
    let mut later = record.clone();
    join(&mut record, &away);
    assert_eq!(dots(&record), [dot(2, 1, 49)]);
    assert!(record.awaits_names());
    later.settle_names(&floor);
    assert!(!later.awaits_names(), "all replicas have seen every dot of the operation");
    let bytes = Bytes::from(record.encode());
    assert_eq!(Record::decode(&bytes).unwrap(), record);
}

#[test]
fn however_writes_are_tried_again_replicas_agree_and_something_stays() {
    // Two retried writes can each replace the other's first attempt. The merge must not remove
    // both.
    for seed in 0..40_000 {
        let mut random = Random::new(seed);
        let conflict = [Conflict::Siblings, Conflict::LastWriterWins][random.below(2) as usize];
        let join = |record: &mut Record, other: &Record| {
            record.join(other, conflict, &Floor::NONE, &Floor::NONE);
        };
        let mut records = vec![Record::default(); 3];
        let mut sent: Vec<Record> = Vec::new();
        for counter in 1..=3 + random.below(8) {
            let at = random.below(3) as usize;
            let operation = 1 + random.below(4);
            if records[at].knows(OperationId(operation)).is_none() {
                let latest = records[at].latest().map_or(0, |it| it.time.0);
                let time = (counter * 10 + random.below(30)).max(latest + 1);
                let sibling = Sibling {
                    is_again: random.below(2) == 0,
                    ..write(dot(at as u64 + 1, 1, counter), time, operation, Some(b"a"))
                };
                let blind = random.below(3) > 0;
                let seen = (!blind).then_some(Seen::NOTHING);
                records[at].put(Put { sibling, seen }, conflict);
                sent.push(records[at].clone());
            }
            // Messages may be reordered, delayed or lost.
            if random.below(2) == 0 && !sent.is_empty() {
                let message = sent[random.below(sent.len() as u64) as usize].clone();
                join(&mut records[random.below(3) as usize], &message);
            }
        }
        for _ in 0..3 {
            for at in 0..3 {
                let others = [(at + 1) % 3, (at + 2) % 3];
                for other in others {
                    let other = records[other].clone();
                    join(&mut records[at], &other);
                }
            }
        }
        assert!(!dots(&records[0]).is_empty(), "seed {seed} {conflict:?}: no sibling survived");
        for record in &records[1..] {
            assert!(record.is_same_version(&records[0]), "seed {seed} {conflict:?}: {records:#?}");
        }
    }
}

#[test]
fn the_last_writer_wins_whoever_joins_whom() {
    let put = |node, time, value| {
        let mut record = Record::default();
        let sibling = write(dot(node, 1, 1), time, node, value);
        record.put(Put { sibling, seen: None }, Conflict::LastWriterWins);
        record
    };
    let (early, late, deletion) = (put(1, 5, Some(b"e")), put(2, 9, Some(b"l")), put(3, 7, None));
    for order in
        [[&early, &late, &deletion], [&deletion, &early, &late], [&late, &deletion, &early]]
    {
        let mut record = Record::default();
        for other in order {
            record.join(other, Conflict::LastWriterWins, &Floor::NONE, &Floor::NONE);
        }
        assert_eq!(dots(&record), [dot(2, 1, 1)]);
    }
}

#[test]
fn a_deleted_key_that_was_forgotten_does_not_come_back() {
    // The watermark lets a replica without any record recognize an old copy as obsolete.
    let mut old = Record::default();
    old.put(Put { sibling: write(dot(1, 1, 4), 4, 0, Some(b"v")), seen: None }, Conflict::Siblings);
    let mut deleted = old.clone();
    deleted.put(Put { sibling: write(dot(2, 3, 1), 5, 0, None), seen: None }, Conflict::Siblings);
    let mut floor = Floor::NONE;
    assert!(!deleted.can_be_forgotten(&floor, u64::MAX));
    floor.raise(dot(1, 2, 1));
    floor.raise(dot(2, 3, 1));
    assert!(deleted.can_be_forgotten(&floor, u64::MAX));
    assert!(!old.can_be_forgotten(&floor, u64::MAX), "a live value must not be purged");

    // The old copy reaches a replica that has purged the key.
    let mut forgotten = Record::default();
    forgotten.join(&old, Conflict::Siblings, &floor, &Floor::NONE);
    assert_eq!(dots(&forgotten), []);
    // A replica with the old copy merges from one that has purged the key.
    let mut behind = old.clone();
    behind.join(&Record::default(), Conflict::Siblings, &Floor::NONE, &floor);
    assert_eq!(dots(&behind), []);
    // The key is written again by a coordinator that does not know the old value.
    let mut again = Record::default();
    again.put(
        Put { sibling: write(dot(3, 1, 1), 9, 0, Some(b"n")), seen: None },
        Conflict::Siblings,
    );
    again.join(&old, Conflict::Siblings, &floor, &Floor::NONE);
    assert_eq!(dots(&again), [dot(3, 1, 1)]);
}

#[test]
fn a_glance_sees_what_decoding_does_whichever_byte_is_changed() {
    let mut record = Record::default();
    for number in [1, 1 << 20, 1 << 62] {
        let sibling = write(dot(number, number, number), number, number, Some(b"some value"));
        record.put(Put { sibling, seen: Some(record.seen()) }, Conflict::Siblings);
    }
    let bytes = record.encode();
    assert!(Glance::of(&bytes, 0).is_some());
    for at in 0..bytes.len() {
        assert_eq!(Glance::of(&bytes[..at], 0), None);
        for byte in 0..=u8::MAX {
            let changed = Bytes::from([&bytes[..at], &[byte], &bytes[at + 1..]].concat());
            if let (Some(glance), Ok(record)) = (Glance::of(&changed, 0), Record::decode(&changed))
            {
                let [sibling] = record.siblings() else { panic!("{record:?}") };
                assert_eq!((glance.value, glance.time), (sibling.value.as_deref(), sibling.time));
                assert_eq!(glance.context, record.context().encode());
            }
        }
    }
}

#[test]
fn damaged_bytes_are_an_error_and_never_a_panic() {
    let mut record = Record::default();
    for node in 1..=3 {
        let mut sibling = write(dot(node, node, node), node, node, Some(b"some value"));
        sibling.expires = (node == 2).then_some(99);
        record.put(Put { sibling, seen: Some(Seen::NOTHING) }, Conflict::Siblings);
    }
    let bytes = record.encode();
    for length in 0..bytes.len() {
        assert!(Record::decode(&Bytes::copy_from_slice(&bytes[..length])).is_err(), "{length}");
    }
    let mut random = Random::new(1);
    for _ in 0..100_000 {
        let mut damaged = bytes.clone();
        for _ in 0..=random.below(3) {
            let at = random.below(damaged.len() as u64) as usize;
            damaged[at] = random.below(256) as u8;
        }
        if let Ok(decoded) = Record::decode(&Bytes::from(damaged)) {
            let again = Bytes::from(decoded.encode());
            assert_eq!(Record::decode(&again).unwrap(), decoded);
        }
    }
    let context = record.context().encode();
    assert_eq!(&Context::decode(&context).unwrap(), record.context());
    assert!(Context::decode(&context[1..]).is_err());
    let mut floor = Floor::NONE;
    floor.raise(dot(7, 8, 9));
    assert_eq!(Floor::decode(&floor.encode()).unwrap(), floor);
}

#[test]
fn a_write_replaces_what_is_earlier_beside_it_and_nothing_that_has_replaced_it() {
    let put = |record: &mut Record, sibling: Sibling, seen: Option<Seen>| {
        record.put(Put { sibling, seen }, Conflict::Siblings);
    };
    let operation = OperationId(1);
    let mut blind = Record::default();
    put(&mut blind, write(dot(1, 1, 1), 100, 1, Some(b"blind")), None);
    // One replica holds 2 siblings of the write: an earlier one and a later one.
    let mut held = blind.clone();
    put(&mut held, write(dot(2, 1, 1), 99, 2, Some(b"earlier")), Some(Seen::NOTHING));
    put(&mut held, write(dot(3, 1, 1), 101, 3, Some(b"later")), Some(Seen::NOTHING));
    let mut told = blind.clone();
    assert!(told.replace_earlier(operation, &held.without_values()));
    assert!(!told.replace_earlier(operation, &held.without_values()), "a second call must change nothing");
    join(&mut held, &told);
    assert_eq!(dots(&held), [dot(1, 1, 1), dot(3, 1, 1)]);
    // On another replica, a write from a node with a slow clock has replaced it.
    let mut held = blind.clone();
    put(&mut held, write(dot(2, 1, 1), 90, 2, Some(b"over it")), None);
    put(&mut held, write(dot(3, 1, 1), 91, 3, Some(b"beside")), Some(Seen::NOTHING));
    assert!(!blind.clone().replace_earlier(operation, &held.without_values()));
}
