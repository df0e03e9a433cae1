//! Tests of `Record`, the dotted version vector set that a replica stores for each key, and of its
//! encoding.
//!
//! Terms:
//!
//! - A *dot* is the unique id of a write: (coordinator node, its incarnation number, counter).
//! - The *siblings* of a record are its concurrent values.
//! - A *causal context* (`Put::seen`) lists the writes that a client has read and replaces. `None`
//!   is a *blind write*, which replaces all siblings in the record. An empty context replaces
//!   nothing.
//! - An *operation id* is the client's id for a write. The attempts of a retried write share it,
//!   but can have different dots.
//! - A *watermark* holds the latest dot of each node that all replicas have seen.
//!
//! The numbered guarantees are those in the `record` module. The main test compares records with an
//! explicit model of causality, in which each write carries the set of all writes that it has seen.
//! The surviving siblings must be exactly the writes that no other write has seen.

use bytes::Bytes;
use std::collections::BTreeSet;
use treering_random::Random;
use treering_replication::base::ids::NodeId;
use treering_replication::base::time::Timestamp;
use treering_replication::version::{
    CausalContext, Conflict, Dot, Incarnation, OperationId, Put, Record, RecordView,
    SUPERSEDED_COUNT_MAX, Sibling, VersionVector, Watermark,
};

/// The model's causal history: the dots of all writes that have been seen.
type CausalHistory = BTreeSet<Dot>;

fn dot(node: u64, incarnation_number: u64, counter: u64) -> Dot {
    Dot { incarnation: Incarnation { node: NodeId(node), birth: incarnation_number }, counter }
}

/// Creates a sibling that was not retried. `operation` 0 means no operation id, and a `value` of
/// `None` is a tombstone.
fn new_sibling(dot: Dot, time: u64, operation: u64, value: Option<&'static [u8]>) -> Sibling {
    let value = value.map(Bytes::from_static);
    let operation = OperationId(operation);
    Sibling { dot, time: Timestamp(time), operation, is_again: false, expires: None, value }
}

fn sibling_dots(record: &Record) -> Vec<Dot> {
    record.siblings().iter().map(|sibling| sibling.dot).collect()
}

/// Merges `other` into `record`, keeping siblings and using no watermarks.
fn merge(record: &mut Record, other: &Record) {
    record.merge(other, Conflict::Siblings, &Watermark::NONE, &Watermark::NONE);
}

/// A replica of one key, with the explicit set of writes that it has seen.
#[derive(Clone, Default)]
struct ModelReplica {
    record: Record,
    history: CausalHistory,
    incarnation_number: u64,
    counter: u64,
}

#[test]
fn siblings_match_the_causal_history_model() {
    // Guarantees 1 (merging converges) and 2 (no unseen value is lost).
    let mut siblings_max = 0;
    for seed in 0..3000 {
        let mut random = Random::new(seed);
        let mut replicas = vec![ModelReplica::default(); 3];
        // Each client's last read, as the record's context and as the model's history.
        let mut clients: Vec<(CausalContext, CausalHistory)> = vec![Default::default(); 3];
        // Every write, with the writes that it had seen.
        let mut writes: Vec<(Dot, CausalHistory)> = Vec::new();
        for time in 1..=random.below(40) + 2 {
            let replica_index = random.below(3) as usize;
            let client = random.below(3) as usize;
            match random.below(8) {
                // The client reads from the replica.
                0..=1 => {
                    let replica = &replicas[replica_index];
                    clients[client] = (replica.record.causal_context(), replica.history.clone());
                }
                // The client writes, either blindly or with the context of its last read.
                2..=4 => {
                    let replica = &mut replicas[replica_index];
                    replica.counter += 1;
                    let dot =
                        dot(replica_index as u64, replica.incarnation_number, replica.counter);
                    let (causal_context, history) = match random.below(2) {
                        0 => (None, replica.history.clone()),
                        _ => (Some(clients[client].0.clone()), clients[client].1.clone()),
                    };
                    let sibling = new_sibling(dot, time, 0, Some(b"value"));
                    replica.record.put(Put { sibling, seen: causal_context }, Conflict::Siblings);
                    replica.history.extend(history.iter().copied());
                    replica.history.insert(dot);
                    writes.push((dot, history));
                }
                5 => {
                    // The replica loses all state and starts a new incarnation.
                    let incarnation_number = replicas[replica_index].incarnation_number + 1;
                    let lost_replica = std::mem::take(&mut replicas[replica_index]);
                    replicas[replica_index].incarnation_number = incarnation_number;
                    // Copy its data to another replica, so that no write is lost.
                    let next_index = (replica_index + 1) % 3;
                    merge(&mut replicas[next_index].record, &lost_replica.record);
                    replicas[next_index].history.extend(lost_replica.history);
                }
                // The replica merges the record of the next replica.
                _ => {
                    let source = replicas[(replica_index + 1) % 3].clone();
                    merge(&mut replicas[replica_index].record, &source.record);
                    replicas[replica_index].history.extend(source.history);
                }
            }
            siblings_max = siblings_max.max(replicas[replica_index].record.siblings().len());
        }
        // Merge in several orders, and merge each replica twice.
        let mut merged_records = [[0, 1, 2], [2, 0, 1], [1, 2, 0]].map(|order| {
            let mut record = Record::default();
            for replica_index in order.iter().chain(&order) {
                merge(&mut record, &replicas[*replica_index].record);
            }
            record
        });
        let mut expected: Vec<Dot> = writes
            .iter()
            .map(|(dot, _)| *dot)
            .filter(|dot| !writes.iter().any(|(_, history)| history.contains(dot)))
            .collect();
        expected.sort_unstable();
        for record in &mut merged_records {
            assert_eq!(sibling_dots(record), expected, "seed {seed}");
            let bytes = Bytes::from(record.encode());
            assert_eq!(&Record::decode(&bytes).unwrap(), record, "seed {seed}");
        }
        assert_eq!(merged_records[0].version_hash(b"k"), merged_records[1].version_hash(b"k"));
    }
    assert!(
        siblings_max >= 4,
        "at most {siblings_max} siblings occurred; the test needs more concurrency"
    );
}

#[test]
fn alternating_writers_leave_at_most_two_siblings() {
    // Guarantee 3 (siblings are bounded by concurrency). With plain version vectors, this
    // interleaving keeps every value (Baquero et al., `sib.erl`).
    let mut record = Record::default();
    let mut last_read_contexts = [CausalContext::EMPTY, CausalContext::EMPTY];
    for counter in 1..=100 {
        let client = counter as usize % 2;
        let sibling = new_sibling(dot(1, 1, counter), counter, 0, Some(b"v"));
        record.put(
            Put { sibling, seen: Some(last_read_contexts[client].clone()) },
            Conflict::Siblings,
        );
        last_read_contexts[client] = record.causal_context();
    }
    assert!(record.siblings().len() <= 2, "{record:?}");
}

#[test]
fn retry_through_another_replica_yields_one_value() {
    // Guarantee 4 (retries are idempotent), including when the first attempt arrives after the
    // second was replaced. Operation 77 is attempted on nodes 1 and 2, and operation 78 replaces
    // it. `find_operation` returns `Some(true)` for a current sibling, and `Some(false)` for a
    // superseded one.
    let mut first_replica = Record::default();
    first_replica.put(
        Put { sibling: new_sibling(dot(1, 1, 1), 1, 77, Some(b"a")), seen: None },
        Conflict::Siblings,
    );
    let mut second_replica = Record::default();
    second_replica.put(
        Put { sibling: new_sibling(dot(2, 1, 1), 2, 77, Some(b"a")), seen: None },
        Conflict::Siblings,
    );
    let mut merged = first_replica.clone();
    merge(&mut merged, &second_replica);
    assert_eq!(merged.live(0).len(), 1, "both attempts must count as 1 value");
    assert_eq!(merged.find_operation(OperationId(77)), Some(true));

    second_replica.put(
        Put { sibling: new_sibling(dot(2, 1, 2), 3, 78, Some(b"b")), seen: None },
        Conflict::Siblings,
    );
    assert_eq!(second_replica.find_operation(OperationId(77)), Some(false));
    merge(&mut second_replica, &first_replica);
    assert_eq!(
        sibling_dots(&second_replica),
        [dot(2, 1, 2)],
        "the first attempt must not reappear as a sibling of the new value"
    );
    merge(&mut merged, &second_replica);
    assert_eq!(sibling_dots(&merged), sibling_dots(&second_replica));
}

#[test]
fn replacing_one_attempt_replaces_all_attempts() {
    // The client has read the dot of one attempt, but the coordinator of its next write holds only
    // the other.
    let put = |dot, value| {
        let mut record = Record::default();
        let sibling = new_sibling(dot, 1, 77, Some(value));
        record.put(Put { sibling, seen: None }, Conflict::Siblings);
        record
    };
    let (mut first_replica, second_replica) = (put(dot(1, 1, 1), b"a"), put(dot(2, 1, 1), b"a"));
    let sibling = new_sibling(dot(1, 1, 2), 2, 78, Some(b"b"));
    first_replica
        .put(Put { sibling, seen: Some(second_replica.causal_context()) }, Conflict::Siblings);
    assert_eq!(sibling_dots(&first_replica), [dot(1, 1, 2)]);
    merge(&mut first_replica, &second_replica);
    assert_eq!(sibling_dots(&first_replica), [dot(1, 1, 2)]);
}

#[test]
fn only_the_oldest_superseded_operations_are_evicted() {
    let mut record = Record::default();
    for counter in 1..=20u64 {
        // A record remembers only its last `SUPERSEDED_COUNT_MAX` replaced operations, and evicts
        // older ones. This is the number evicted so far.
        let evicted_count = (counter - 1).saturating_sub(1 + SUPERSEDED_COUNT_MAX as u64);
        // A retry is safe only if every evicted write is known to predate its first attempt.
        let mut earlier_writes = Watermark::NONE;
        assert_eq!(record.may_have_evicted(&earlier_writes), evicted_count > 0);
        earlier_writes.raise(dot(1, 1, evicted_count));
        assert!(
            !record.may_have_evicted(&earlier_writes),
            "all evicted dots predate the first attempt"
        );
        earlier_writes = Watermark::NONE;
        earlier_writes.raise(dot(1, 1, evicted_count.saturating_sub(1)));
        assert_eq!(record.may_have_evicted(&earlier_writes), evicted_count > 0);
        let sibling = new_sibling(dot(1, 1, counter), counter, counter, None);
        record.put(Put { sibling, seen: None }, Conflict::Siblings);
    }
    assert_eq!(record.find_operation(OperationId(20)), Some(true));
    assert_eq!(record.find_operation(OperationId(19)), Some(false));
    assert_eq!(record.find_operation(OperationId(1)), None);
    assert_eq!(record.find_operation(OperationId::NONE), None);
}

#[test]
fn retried_operation_is_retained_until_its_dots_are_stable() {
    // The first attempt has its own dot, on a replica that is unreachable while the key is
    // overwritten many times.
    let (mut isolated, mut record) = (Record::default(), Record::default());
    let sibling = new_sibling(dot(1, 1, 1), 1, 77, Some(b"old"));
    isolated.put(Put { sibling: sibling.clone(), seen: None }, Conflict::Siblings);
    let retry = Sibling { dot: dot(2, 1, 1), is_again: true, ..sibling };
    record.put(Put { sibling: retry, seen: None }, Conflict::Siblings);
    for counter in 2..50 {
        let sibling = new_sibling(dot(2, 1, counter), counter, 100 + counter, Some(b"new"));
        record.put(Put { sibling, seen: None }, Conflict::Siblings);
    }
    let mut watermark = Watermark::NONE;
    watermark.raise(dot(2, 1, 49));
    let mut resolved = record.clone();
    merge(&mut record, &isolated);
    assert_eq!(sibling_dots(&record), [dot(2, 1, 49)]);
    assert!(record.has_unresolved_retries());
    resolved.resolve_retries(&watermark);
    assert!(
        !resolved.has_unresolved_retries(),
        "all replicas have seen every dot of the operation"
    );
    let bytes = Bytes::from(record.encode());
    assert_eq!(Record::decode(&bytes).unwrap(), record);
}

#[test]
fn sloppy_write_replaces_a_retry_from_the_other_side_of_a_partition() {
    let put = |record: &mut Record, (node, counter): (u64, u64), operation, is_again, seen| {
        // Bit 32 of the node marks a sloppy write.
        let sibling = new_sibling(dot(node | 1 << 32, 1, counter), counter, operation, Some(b"x"));
        record.put(Put { sibling: Sibling { is_again, ..sibling }, seen }, Conflict::Siblings);
    };
    let (mut first_side, mut other_side) = (Record::default(), Record::default());
    put(&mut first_side, (1, 1), 77, false, None);
    // This sibling keeps the dot of the retry out of its writer's context.
    put(&mut other_side, (2, 1), 70, false, None);
    put(&mut other_side, (2, 2), 77, true, Some(CausalContext::EMPTY));
    let seen = other_side.causal_context_for_writer(OperationId(77), || None);
    put(&mut first_side, (1, 2), 78, false, Some(seen));
    (3..20).for_each(|counter| put(&mut first_side, (1, counter), 100 + counter, false, None));
    for (mut record, other) in
        [(first_side.clone(), &other_side), (other_side.clone(), &first_side)]
    {
        merge(&mut record, other);
        assert_eq!(Vec::from_iter(record.siblings().iter().map(|it| it.operation.0)), [119, 70]);
    }
}

#[test]
fn random_retries_converge_and_keep_a_value() {
    // Two retried writes can each replace the other's first attempt. The merge must not remove
    // both.
    for seed in 0..40_000 {
        let mut random = Random::new(seed);
        let conflict = [Conflict::Siblings, Conflict::LastWriterWins][random.below(2) as usize];
        let merge = |record: &mut Record, other: &Record| {
            record.merge(other, conflict, &Watermark::NONE, &Watermark::NONE);
        };
        let mut records = vec![Record::default(); 3];
        let mut messages: Vec<Record> = Vec::new();
        for counter in 1..=3 + random.below(8) {
            let replica_index = random.below(3) as usize;
            let operation = 1 + random.below(4);
            if records[replica_index].find_operation(OperationId(operation)).is_none() {
                let latest = records[replica_index].latest().map_or(0, |sibling| sibling.time.0);
                let time = (counter * 10 + random.below(30)).max(latest + 1);
                let sibling = Sibling {
                    is_again: random.below(2) == 0,
                    ..new_sibling(
                        dot(replica_index as u64 + 1, 1, counter),
                        time,
                        operation,
                        Some(b"a"),
                    )
                };
                let is_blind = random.below(3) > 0;
                let causal_context = (!is_blind).then_some(CausalContext::EMPTY);
                records[replica_index].put(Put { sibling, seen: causal_context }, conflict);
                messages.push(records[replica_index].clone());
            }
            // Messages may be reordered, delayed or lost.
            if random.below(2) == 0 && !messages.is_empty() {
                let message = messages[random.below(messages.len() as u64) as usize].clone();
                merge(&mut records[random.below(3) as usize], &message);
            }
        }
        // Anti-entropy: every replica repeatedly merges the others' records.
        for _ in 0..3 {
            for replica_index in 0..3 {
                let others = [(replica_index + 1) % 3, (replica_index + 2) % 3];
                for other in others {
                    let other = records[other].clone();
                    merge(&mut records[replica_index], &other);
                }
            }
        }
        assert!(
            !sibling_dots(&records[0]).is_empty(),
            "seed {seed} {conflict:?}: no sibling survived"
        );
        for record in &records[1..] {
            assert!(record.is_same_version(&records[0]), "seed {seed} {conflict:?}: {records:#?}");
        }
    }
}

#[test]
fn last_writer_wins_in_any_merge_order() {
    let put = |node, time, value| {
        let mut record = Record::default();
        let sibling = new_sibling(dot(node, 1, 1), time, node, value);
        record.put(Put { sibling, seen: None }, Conflict::LastWriterWins);
        record
    };
    let (early, late, deletion) = (put(1, 5, Some(b"e")), put(2, 9, Some(b"l")), put(3, 7, None));
    for order in
        [[&early, &late, &deletion], [&deletion, &early, &late], [&late, &deletion, &early]]
    {
        let mut record = Record::default();
        for other in order {
            record.merge(other, Conflict::LastWriterWins, &Watermark::NONE, &Watermark::NONE);
        }
        assert_eq!(sibling_dots(&record), [dot(2, 1, 1)]);
    }
}

#[test]
fn purged_key_is_not_resurrected() {
    // The watermark lets a replica without any record recognize an old copy as obsolete.
    let mut old_copy = Record::default();
    old_copy.put(
        Put { sibling: new_sibling(dot(1, 1, 4), 4, 0, Some(b"v")), seen: None },
        Conflict::Siblings,
    );
    let mut deleted = old_copy.clone();
    deleted.put(
        Put { sibling: new_sibling(dot(2, 3, 1), 5, 0, None), seen: None },
        Conflict::Siblings,
    );
    let mut watermark = Watermark::NONE;
    // The tombstone can be purged only once the watermark covers both writes.
    assert!(!deleted.can_be_purged(&watermark, u64::MAX));
    watermark.raise(dot(1, 2, 1));
    watermark.raise(dot(2, 3, 1));
    assert!(deleted.can_be_purged(&watermark, u64::MAX));
    assert!(!old_copy.can_be_purged(&watermark, u64::MAX), "a live value must not be purged");

    // The old copy reaches a replica that has purged the key.
    let mut purged = Record::default();
    purged.merge(&old_copy, Conflict::Siblings, &watermark, &Watermark::NONE);
    assert_eq!(sibling_dots(&purged), []);
    // A replica with the old copy merges from one that has purged the key.
    let mut stale_replica = old_copy.clone();
    stale_replica.merge(&Record::default(), Conflict::Siblings, &Watermark::NONE, &watermark);
    assert_eq!(sibling_dots(&stale_replica), []);
    // The key is written again by a coordinator that does not know the old value.
    let mut rewritten = Record::default();
    rewritten.put(
        Put { sibling: new_sibling(dot(3, 1, 1), 9, 0, Some(b"n")), seen: None },
        Conflict::Siblings,
    );
    rewritten.merge(&old_copy, Conflict::Siblings, &watermark, &Watermark::NONE);
    assert_eq!(sibling_dots(&rewritten), [dot(3, 1, 1)]);
}

#[test]
fn record_view_agrees_with_decode_on_mutated_bytes() {
    let mut record = Record::default();
    for number in [1, 1 << 20, 1 << 62] {
        let sibling = new_sibling(dot(number, number, number), number, number, Some(b"some value"));
        record.put(Put { sibling, seen: Some(record.causal_context()) }, Conflict::Siblings);
    }
    let bytes = record.encode();
    assert!(RecordView::parse(&bytes, 0).is_some());
    for offset in 0..bytes.len() {
        assert_eq!(RecordView::parse(&bytes[..offset], 0), None);
        for byte in 0..=u8::MAX {
            let mutated = Bytes::from([&bytes[..offset], &[byte], &bytes[offset + 1..]].concat());
            if let (Some(view), Ok(record)) =
                (RecordView::parse(&mutated, 0), Record::decode(&mutated))
            {
                let [sibling] = record.siblings() else { panic!("{record:?}") };
                assert_eq!((view.value, view.time), (sibling.value.as_deref(), sibling.time));
                assert_eq!(view.context, record.context().encode());
            }
        }
    }
}

#[test]
fn decoding_corrupt_bytes_never_panics() {
    let mut record = Record::default();
    for node in 1..=3 {
        let mut sibling = new_sibling(dot(node, node, node), node, node, Some(b"some value"));
        sibling.expires = (node == 2).then_some(99);
        record.put(Put { sibling, seen: Some(CausalContext::EMPTY) }, Conflict::Siblings);
    }
    let bytes = record.encode();
    for length in 0..bytes.len() {
        assert!(Record::decode(&Bytes::copy_from_slice(&bytes[..length])).is_err(), "{length}");
    }
    let mut random = Random::new(1);
    for _ in 0..100_000 {
        let mut corrupt = bytes.clone();
        for _ in 0..=random.below(3) {
            let offset = random.below(corrupt.len() as u64) as usize;
            corrupt[offset] = random.below(256) as u8;
        }
        if let Ok(decoded) = Record::decode(&Bytes::from(corrupt)) {
            let reencoded = Bytes::from(decoded.encode());
            assert_eq!(Record::decode(&reencoded).unwrap(), decoded);
        }
    }
    let context = record.context().encode();
    assert_eq!(&VersionVector::decode(&context).unwrap(), record.context());
    assert!(VersionVector::decode(&context[1..]).is_err());
    let mut watermark = Watermark::NONE;
    watermark.raise(dot(7, 8, 9));
    assert_eq!(Watermark::decode(&watermark.encode()).unwrap(), watermark);
}

#[test]
fn blind_write_replaces_only_earlier_siblings() {
    let put = |record: &mut Record, sibling: Sibling, causal_context: Option<CausalContext>| {
        record.put(Put { sibling, seen: causal_context }, Conflict::Siblings);
    };
    let operation = OperationId(1);
    let mut coordinator = Record::default();
    put(&mut coordinator, new_sibling(dot(1, 1, 1), 100, 1, Some(b"blind")), None);
    // Another replica holds the blind write and 2 concurrent values, one with an earlier timestamp
    // and one with a later one. Only the earlier one may be replaced.
    let mut remote = coordinator.clone();
    put(
        &mut remote,
        new_sibling(dot(2, 1, 1), 99, 2, Some(b"earlier")),
        Some(CausalContext::EMPTY),
    );
    put(&mut remote, new_sibling(dot(3, 1, 1), 101, 3, Some(b"later")), Some(CausalContext::EMPTY));
    let mut updated = coordinator.clone();
    assert!(updated.replace_earlier(operation, &remote.without_values()));
    assert!(
        !updated.replace_earlier(operation, &remote.without_values()),
        "a second call must change nothing"
    );
    merge(&mut remote, &updated);
    assert_eq!(sibling_dots(&remote), [dot(1, 1, 1), dot(3, 1, 1)]);
    // On a third replica, a write from a node with a slow clock has replaced the blind write, which
    // must then replace nothing.
    let mut remote = coordinator.clone();
    put(&mut remote, new_sibling(dot(2, 1, 1), 90, 2, Some(b"over it")), None);
    put(&mut remote, new_sibling(dot(3, 1, 1), 91, 3, Some(b"beside")), Some(CausalContext::EMPTY));
    assert!(!coordinator.clone().replace_earlier(operation, &remote.without_values()));
}
