//! Small histories with known verdicts. An operation's ID is its position, and times are in ms.
//! The version of a write is its start time.

use super::check;
use crate::check::Check::{BadResponse, NotLinearizable, WrongTotal};
use crate::check::{Check, Verdict};
use crate::raft::history::Key::{Data, Marker};
use crate::raft::history::Step::{Delete, Get, Increment, Put};
use crate::raft::history::Value::{Number, Of};
use crate::raft::history::Workload::{Bank, CompareAndSet, Counter};
use crate::raft::history::{
    Consistency, Entry, Expectation, Id, Key, Operation, Outcome, Request, Step, Value, Version,
    Workload,
};
use std::time::Duration;

pub(super) const A: Key = Data(0);
pub(super) const B: Key = Data(1);

pub(super) fn entry(value: Value, version: Version) -> Option<Entry> {
    Some(Entry { value, version })
}

pub(super) fn operation(start: u64, steps: &[Step], outcome: Outcome) -> Operation {
    let [start, end] = [start, start + 5].map(Duration::from_millis);
    Operation { outcome, end, ..Operation::new(Request::of(steps.to_vec()), start) }
}

pub(super) fn committed(start: u64, steps: &[Step], results: &[Option<Entry>]) -> Operation {
    operation(start, steps, Outcome::Committed { results: results.to_vec(), version: start })
}

pub(super) fn put(start: u64, id: Id) -> Operation {
    committed(start, &[Put(A, Of(id))], &[None])
}

pub(super) fn read(start: u64, found: &[(Key, Option<Entry>)]) -> Operation {
    let (steps, results): (Vec<_>, Vec<_>) = found.iter().map(|it| (Get(it.0), it.1)).unzip();
    committed(start, &steps, &results)
}

pub(super) fn at(consistency: Consistency, mut operation: Operation) -> Operation {
    operation.request.consistency = consistency;
    operation
}

pub(super) fn provided(expectation: Expectation, mut operation: Operation) -> Operation {
    operation.request.conditions.push((A, expectation));
    operation
}

/// Returns the check that `history` violates if its final read finds `state`.
pub(super) fn violation(
    workload: Workload,
    history: &[Operation],
    state: &[(Key, Option<Entry>)],
) -> Option<Check> {
    match check(workload, &[history, &[at(Consistency::Final, read(1000, state))]].concat()) {
        Verdict::Valid => None,
        Verdict::Violated(check, _) => Some(check),
        Verdict::Undecided => panic!("the checker ran out of time"),
    }
}

/// Checks `last` after the puts with versions 10 and 20.
fn after_two_puts(last: Operation) -> Option<Check> {
    violation(CompareAndSet, &[put(10, 0), put(20, 1), last], &[])
}

#[test]
fn stale_read_is_rejected_unless_it_overlaps_the_write() {
    let old = [(A, entry(Of(0), 10))];
    assert_eq!(after_two_puts(read(30, &[(A, entry(Of(1), 20))])), None);
    assert_eq!(after_two_puts(read(22, &old)), None);
    assert_eq!(after_two_puts(read(30, &old)), Some(NotLinearizable));
    assert_eq!(after_two_puts(read(30, &[(A, None)])), Some(NotLinearizable));
    assert_eq!(after_two_puts(read(30, &[(A, entry(Of(1), 21))])), Some(NotLinearizable));
}

#[test]
fn one_bad_read_among_equal_ones_is_rejected() {
    let history = [put(10, 0), committed(20, &[Delete(A)], &[None]), put(50, 2)];
    // The token is the same, so the reads differ only in their times.
    let verdict = |found: Option<Entry>, version, starts: &[u64]| {
        let outcome = Outcome::Committed { results: vec![found], version };
        let reads = starts.iter().map(|start| operation(*start, &[Get(A)], outcome.clone()));
        violation(CompareAndSet, &[&history[..], &reads.collect::<Vec<_>>()].concat(), &[])
    };
    assert_eq!(verdict(entry(Of(0), 10), 10, &[12, 16, 18]), None);
    assert_eq!(verdict(entry(Of(0), 10), 10, &[12, 30, 18]), Some(NotLinearizable));
    assert_eq!(verdict(entry(Of(0), 10), 10, &[12, 1, 18]), Some(NotLinearizable));
    assert_eq!(verdict(None, 20, &[1, 30, 40]), None);
    assert_eq!(verdict(None, 20, &[1, 60, 40]), Some(NotLinearizable));
}

#[test]
fn session_read_may_be_stale_but_not_older_than_its_token() {
    let verdict =
        |token, found| after_two_puts(at(Consistency::Session(token), read(30, &[(A, found)])));
    assert_eq!([verdict(0, None), verdict(19, entry(Of(0), 10))], [None; 2]);
    assert_eq!(verdict(20, entry(Of(1), 20)), None);
    assert_eq!(verdict(10, None), Some(NotLinearizable));
    assert_eq!(verdict(25, entry(Of(0), 10)), Some(NotLinearizable));
}

#[test]
fn token_must_cover_the_entries_of_its_response() {
    let outcome = Outcome::Committed { results: vec![entry(Of(1), 20)], version: 19 };
    assert_eq!(after_two_puts(operation(30, &[Get(A)], outcome)), Some(BadResponse));
}

#[test]
fn versions_must_grow_with_each_write() {
    for (version, verdict) in [(21, None), (20, Some(NotLinearizable)), (15, Some(NotLinearizable))]
    {
        let outcome = Outcome::Committed { results: vec![None], version };
        assert_eq!(after_two_puts(operation(30, &[Put(A, Of(2))], outcome)), verdict);
    }
}

#[test]
fn conditional_write_commits_exactly_if_its_condition_holds() {
    let failed = |expectation, current| {
        let outcome = Outcome::ConditionFailed { index: 0, current: vec![current], version: 20 };
        after_two_puts(provided(expectation, operation(30, &[Put(A, Of(2))], outcome)))
    };
    for stale in [Expectation::Absent, Expectation::Version(10), Expectation::Value(Of(0))] {
        assert_eq!(after_two_puts(provided(stale, put(30, 2))), Some(NotLinearizable));
        assert_eq!(failed(stale, entry(Of(1), 20)), None);
    }
    for fresh in [Expectation::Present, Expectation::Version(20), Expectation::Value(Of(1))] {
        assert_eq!(after_two_puts(provided(fresh, put(30, 2))), None);
        assert_eq!(failed(fresh, entry(Of(1), 20)), Some(BadResponse));
        assert_eq!(failed(fresh, None), Some(NotLinearizable));
    }
}

#[test]
fn only_a_write_with_an_unknown_outcome_may_take_effect_late() {
    let verdict = |outcome, state| {
        let history = [operation(0, &[Put(A, Of(0))], outcome), put(10, 1)];
        violation(CompareAndSet, &history, &[(A, state)])
    };
    assert_eq!(verdict(Outcome::Unknown, entry(Of(0), 500)), None);
    assert_eq!(verdict(Outcome::Unknown, entry(Of(1), 10)), None);
    assert_eq!(verdict(Outcome::Rejected, entry(Of(0), 500)), Some(NotLinearizable));
}

#[test]
fn increment_that_is_applied_twice_or_lost_is_rejected() {
    let history = [
        operation(0, &[Increment(A, 100)], Outcome::Unknown),
        committed(10, &[Increment(A, 1)], &[entry(Number(1), 10)]),
    ];
    let verdict =
        |count, version| violation(Counter, &history, &[(A, entry(Number(count), version))]);
    assert_eq!([verdict(1, 10), verdict(101, 50)], [None; 2]);
    for count in [2, 100, 102, 201] {
        assert_eq!(verdict(count, 50), Some(NotLinearizable));
    }
    let doubled = [committed(10, &[Increment(A, 1)], &[entry(Number(2), 10)])];
    assert_eq!(violation(Counter, &doubled, &[]), Some(NotLinearizable));
}

#[test]
fn transfer_that_is_lost_partial_or_repeated_is_rejected() {
    let steps = [Increment(A, -7), Increment(B, 7), Put(Marker(0), Of(0))];
    let acknowledged =
        [committed(10, &steps, &[entry(Number(-7), 10), entry(Number(7), 10), None])];
    let unknown = [operation(0, &steps, Outcome::Unknown)];
    let state = |from, to| {
        [(A, entry(Number(from), 10)), (B, entry(Number(to), 10)), (Marker(0), entry(Of(0), 10))]
    };
    let empty = [(A, None), (B, None), (Marker(0), None)];
    for history in [&acknowledged, &unknown] {
        assert_eq!(violation(Bank, history, &state(-7, 7)), None);
        assert_eq!(violation(Bank, history, &state(-7, 0)), Some(WrongTotal));
        assert_eq!(violation(Bank, history, &state(-14, 14)), Some(NotLinearizable));
    }
    assert_eq!(violation(Bank, &unknown, &empty), None);
    assert_eq!(violation(Bank, &acknowledged, &empty), Some(NotLinearizable));
    let torn = at(Consistency::Session(0), read(12, &[(A, None), (B, entry(Number(7), 10))]));
    assert_eq!(violation(Bank, &[unknown[0].clone(), torn], &state(-7, 7)), Some(WrongTotal));
}

/// After an outage, the retries of many writes and reads complete together.
#[test]
fn many_concurrent_reads_of_different_versions_are_decided() {
    let concurrent = |start, operation| {
        let [start, end] = [start, 900].map(Duration::from_millis);
        Operation { start, end, ..operation }
    };
    let writes = (1..=60).map(|it| concurrent(it, put(it, it as Id - 1)));
    // The reads start after all writes, and their tokens do not reveal their versions.
    let reads = (1..=60).map(|it| (100 + it, [(A, entry(Of(it as Id - 1), it))]));
    let reads = reads.map(|(start, found)| concurrent(start, read(start, &found)));
    let history: Vec<_> = writes.chain(reads).collect();
    assert_eq!(violation(CompareAndSet, &history, &[(A, entry(Of(59), 60))]), None);
    let stale = [(A, entry(Of(58), 59))];
    assert_eq!(violation(CompareAndSet, &history, &stale), Some(NotLinearizable));
}

#[test]
fn history_without_a_final_read_does_not_pass() {
    for workload in Workload::LOCAL.into_iter().chain(Workload::CROSS) {
        assert_eq!(check(workload, &[put(10, 0)]), Verdict::Undecided);
    }
}
