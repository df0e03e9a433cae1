//! The anomalies of weaker isolation levels, each beside the valid history that it differs from.
//! `A` and `B` are in different partitions.

use crate::check::Check::{self, NotSerializable, WrongTotal};
use crate::raft::check::tests::{
    A, B, at, committed, entry, operation, provided, put, read, violation,
};
use crate::raft::history::Key::Marker;
use crate::raft::history::Step::{Delete, Get, Increment, Put};
use crate::raft::history::Value::{Number, Of};
use crate::raft::history::Workload::{CrossBank, CrossTransaction};
use crate::raft::history::{Consistency, Expectation, Operation, Outcome, Version};

const REJECTED: Option<Check> = Some(NotSerializable);

fn anomaly(history: &[Operation]) -> Option<Check> {
    violation(CrossTransaction, history, &[])
}

fn with_version(new: Version, mut operation: Operation) -> Operation {
    if let Outcome::Committed { version, .. } = &mut operation.outcome {
        *version = new;
    }
    operation
}

/// Returns operation 0, which writes both keys from 10 to 15 ms.
fn put_both() -> Operation {
    committed(10, &[Put(A, Of(0)), Put(B, Of(0))], &[None, None])
}

#[test]
fn read_of_half_a_transaction_is_rejected() {
    let found = |a, b| anomaly(&[put_both(), with_version(0, read(11, &[(A, a), (B, b)]))]);
    assert_eq!(found(entry(Of(0), 10), entry(Of(0), 10)), None);
    assert_eq!(found(None, None), None);
    assert_eq!(found(entry(Of(0), 10), None), REJECTED);
}

#[test]
fn single_reads_see_a_transaction_take_effect_at_one_instant() {
    let write = Operation { outcome: Outcome::Unknown, ..put_both() };
    let missed_at =
        |ms| anomaly(&[write.clone(), read(20, &[(A, entry(Of(0), 10))]), read(ms, &[(B, None)])]);
    assert_eq!(missed_at(24), None);
    assert_eq!(missed_at(26), REJECTED);
}

#[test]
fn only_a_session_read_with_an_old_token_may_be_stale() {
    let stale = |consistency| anomaly(&[put_both(), at(consistency, read(20, &[(B, None)]))]);
    assert_eq!(stale(Consistency::Session(9)), None);
    assert_eq!(stale(Consistency::Session(10)), REJECTED);
    assert_eq!(stale(Consistency::Linearizable), REJECTED);
}

#[test]
fn write_skew_is_rejected() {
    let first = provided(Expectation::Absent, committed(10, &[Put(B, Of(0))], &[None]));
    let found = |b| anomaly(&[first.clone(), committed(11, &[Get(B), Put(A, Of(1))], &[b, None])]);
    assert_eq!(found(entry(Of(0), 10)), None);
    assert_eq!(found(None), REJECTED);
}

#[test]
fn long_fork_is_rejected() {
    let writes = [put(10, 0), committed(11, &[Put(B, Of(1))], &[None])];
    let only_a = read(12, &[(A, entry(Of(0), 10)), (B, None)]);
    let only_b = read(12, &[(A, None), (B, entry(Of(1), 11))]);
    let with =
        |reads: [&Operation; 2]| anomaly(&[writes.clone(), reads.map(Clone::clone)].concat());
    assert_eq!(with([&only_a, &only_a]), None);
    assert_eq!(with([&only_b, &only_b]), None);
    assert_eq!(with([&only_a, &only_b]), REJECTED);
}

#[test]
fn versions_ascend_only_within_a_key() {
    let then = |key, version| {
        anomaly(&[put(10, 0), with_version(version, committed(20, &[Put(key, Of(1))], &[None]))])
    };
    assert_eq!(then(B, 5), None);
    assert_eq!(then(A, 5), REJECTED);
    assert_eq!(then(A, 10), REJECTED);
}

#[test]
fn single_write_that_ignores_a_lock_is_rejected() {
    let single = committed(10, &[Increment(A, 1)], &[entry(Number(1), 10)]);
    let both = |sum| committed(11, &[Increment(A, 2), Delete(B)], &[entry(Number(sum), 11), None]);
    assert_eq!(anomaly(&[single.clone(), both(3)]), None);
    assert_eq!(anomaly(&[single, both(2)]), REJECTED);
}

#[test]
fn failed_condition_reports_a_current_state() {
    let outcome = Outcome::ConditionFailed { index: 0, current: vec![None], version: 0 };
    let failed = |ms| provided(Expectation::Present, operation(ms, &[Delete(B)], outcome.clone()));
    assert_eq!(anomaly(&[put_both(), failed(11)]), None);
    assert_eq!(anomaly(&[put_both(), failed(20)]), REJECTED);
}

#[test]
fn unknown_delete_takes_effect_at_most_once() {
    let delete = operation(0, &[Delete(A)], Outcome::Unknown);
    let history = [put_both(), delete, read(20, &[(A, None)]), put(30, 3), read(40, &[(A, None)])];
    assert_eq!(anomaly(&history[..4]), None);
    assert_eq!(anomaly(&history), REJECTED);
}

#[test]
fn condition_can_name_the_version_of_an_unknown_increment() {
    let increment = operation(0, &[Increment(A, 7)], Outcome::Unknown);
    let requiring = |version| {
        let write =
            provided(Expectation::Version(version), committed(30, &[Put(B, Of(2))], &[None]));
        anomaly(&[increment.clone(), read(20, &[(A, entry(Number(7), 3))]), write])
    };
    assert_eq!([3, 4].map(requiring), [None, REJECTED]);
}

#[test]
fn transfer_is_applied_wholly_once_or_never() {
    let steps = [Increment(A, -7), Increment(B, 7), Put(Marker(0), Of(0))];
    let ends_with = |outcome, balances: [i64; 2], is_marked: bool| {
        let [a, b] = balances.map(|it| entry(Number(it), 10).filter(|_| it != 0));
        let state = [(A, a), (B, b), (Marker(0), entry(Of(0), 10).filter(|_| is_marked))];
        violation(CrossBank, &[operation(10, &steps, outcome), read(30, &[(A, a)])], &state)
    };
    assert_eq!(ends_with(Outcome::Unknown, [-7, 7], true), None);
    assert_eq!(ends_with(Outcome::Unknown, [0, 0], false), None);
    assert_eq!(ends_with(Outcome::Unknown, [-7, 0], true), Some(WrongTotal));
    assert_eq!(ends_with(Outcome::Unknown, [-7, 7], false), REJECTED);
    assert_eq!(ends_with(Outcome::Unknown, [-14, 14], true), REJECTED);
    assert_eq!(ends_with(Outcome::Rejected, [-7, 7], true), REJECTED);
}

#[test]
fn many_concurrent_operations_are_decided() {
    let mut history = Vec::new();
    for id in (0..120).step_by(2) {
        let (key, version) = ([A, B][id / 2 % 2], id as Version + 1);
        let write = committed(10, &[Put(key, Of(id))], &[None]);
        let found = read(10, &[(key, entry(Of(id), version))]);
        history.extend([write, found].map(|it| with_version(version, it)));
    }
    assert_eq!(anomaly(&history), None);
    assert_eq!(violation(CrossTransaction, &history, &[(A, None)]), REJECTED);
}
