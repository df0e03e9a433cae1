//! Small histories with known verdicts. An operation's ID is its position, and times are in ms.

use super::{Check, Verdict, check};
use crate::history::Action::{Delete, FinalRead, Put, Read};
use crate::history::Context::{Blind, Empty, Of};
use crate::history::Outcome::{Acknowledged, Rejected, Unknown, Values};
use crate::history::Workload::{Mixed, Register, Sloppy};
use crate::history::{Action, Id, Operation, Outcome, Workload};
use std::time::Duration;

fn operation(start: u64, end: u64, action: Action, outcome: Outcome) -> Operation {
    let [start, end] = [start, end].map(Duration::from_millis);
    Operation { action, outcome, start, end, retried_at: None, attempts: Vec::new() }
}

fn acked(start: u64, action: Action) -> Operation {
    operation(start, start + 5, action, Acknowledged)
}

fn unknown(start: u64, action: Action) -> Operation {
    operation(start, start + 5, action, Unknown)
}

fn read(start: u64, values: &[Id]) -> Operation {
    operation(start, start + 5, Read, Values(values.to_vec()))
}

/// Returns the check that `prefix`, followed by `last`, violates.
fn violation(workload: Workload, prefix: &[Operation], last: Operation) -> Option<Check> {
    match check(workload, &[prefix, &[last]].concat()) {
        Verdict::Valid => None,
        Verdict::Violated(check, _) => Some(check),
        Verdict::Undecided => panic!("the checker ran out of time"),
    }
}

#[test]
fn unwritten_rejected_and_future_values_are_invented_in_every_workload() {
    let prefix = [operation(0, 5, Put(Empty), Rejected), unknown(20, Put(Empty))];
    for workload in Workload::ALL {
        for invented in [read(30, &[7]), read(30, &[0]), read(10, &[1]), read(30, &[2])] {
            assert_eq!(violation(workload, &prefix, invented), Some(Check::Invented));
        }
        assert_eq!(violation(workload, &prefix, read(30, &[1])), None);
    }
}

#[test]
fn context_replaces_exactly_the_values_that_were_read() {
    let prefix =
        [acked(0, Put(Empty)), read(10, &[0]), acked(20, Put(Empty)), acked(30, Put(Of(1)))];
    let verdict = |values| violation(Mixed, &prefix, read(40, values));
    assert_eq!(verdict(&[3, 2]), None);
    assert_eq!(verdict(&[3]), Some(Check::Lost));
    assert_eq!(verdict(&[2]), Some(Check::Lost));
    assert_eq!(verdict(&[3, 2, 0]), Some(Check::Revived));
    assert_eq!(verdict(&[3, 2, 2]), Some(Check::Duplicated));
}

#[test]
fn blind_write_replaces_earlier_writes_and_may_replace_concurrent_ones() {
    let prefix = [acked(0, Put(Blind)), acked(10, Put(Blind)), acked(12, Put(Blind))];
    let verdict = |values| violation(Mixed, &prefix, read(40, values));
    assert_eq!([verdict(&[1]), verdict(&[2]), verdict(&[2, 1])], [None; 3]);
    assert_eq!(verdict(&[2, 0]), Some(Check::Revived));
    assert_eq!(verdict(&[]), Some(Check::Lost));
}

#[test]
fn delete_removes_only_the_values_in_its_context() {
    let prefix = [acked(0, Put(Empty)), acked(10, Put(Empty)), acked(20, Delete(Of(0)))];
    let verdict = |values| violation(Mixed, &prefix, read(40, values));
    assert_eq!(verdict(&[1]), None);
    assert_eq!(verdict(&[]), Some(Check::Lost));
    assert_eq!(verdict(&[1, 0]), Some(Check::Revived));
}

#[test]
fn unknown_write_may_appear_late_but_reads_stay_monotonic() {
    let put = [acked(0, Put(Empty)), unknown(10, Put(Of(0))), read(20, &[0]), read(30, &[1])];
    assert_eq!(violation(Mixed, &put, read(40, &[1])), None);
    assert_eq!(violation(Mixed, &put, read(32, &[0])), None);
    assert_eq!(violation(Mixed, &put, read(40, &[0])), Some(Check::NotMonotonic));
    // An unknown write explains a missing value only if the read shows that write.
    assert_eq!(violation(Mixed, &put[..2], read(40, &[])), Some(Check::Lost));
    let first = [unknown(0, Put(Empty)), read(10, &[0])];
    assert_eq!(violation(Mixed, &first, read(20, &[])), Some(Check::NotMonotonic));
}

#[test]
fn only_a_slow_retry_of_a_busy_key_may_be_applied_twice() {
    let verdict = |retried_at_ms, overwrite_count: u64| {
        let retried_at = Some(Duration::from_millis(retried_at_ms));
        let mut prefix =
            vec![Operation { retried_at, ..operation(0, 2000, Put(Blind), Acknowledged) }];
        prefix.extend((1..=overwrite_count).map(|index| acked(index * 10, Put(Blind))));
        violation(Mixed, &prefix, read(3000, &[0, 0]))
    };
    assert_eq!(verdict(5, 9), None);
    assert_eq!(verdict(5, 8), Some(Check::Duplicated));
    assert_eq!(verdict(1500, 9), Some(Check::Duplicated));
}

#[test]
fn sloppy_reads_may_be_stale_but_the_final_state_is_exact() {
    let prefix = [
        acked(0, Put(Empty)),
        acked(10, Put(Of(0))),
        read(20, &[]),
        read(30, &[0]),
        acked(40, Put(Of(2))),
    ];
    let verdict = |values: &[Id]| {
        violation(Sloppy, &prefix, operation(50, 55, FinalRead, Values(values.to_vec())))
    };
    assert_eq!(verdict(&[4, 1]), None);
    assert_eq!(verdict(&[4]), Some(Check::Lost));
    assert_eq!(verdict(&[4, 1, 0]), Some(Check::Revived));
}

#[test]
fn only_a_sloppy_retry_may_return_and_only_after_more_than_8_overwrites() {
    let verdict = |workload, is_retried: bool, last: Id, values: &[Id]| {
        let retried_at = is_retried.then_some(Duration::from_millis(1));
        let mut prefix = vec![Operation { retried_at, ..acked(0, Put(Empty)) }];
        prefix.extend((1..=last).map(|id| acked(id as u64 * 10, Put(Of(id - 1)))));
        violation(workload, &prefix, operation(500, 505, FinalRead, Values(values.to_vec())))
    };
    assert_eq!(verdict(Sloppy, true, 9, &[9, 0]), None);
    assert_eq!(verdict(Sloppy, true, 8, &[8, 0]), Some(Check::Revived));
    assert_eq!(verdict(Sloppy, false, 9, &[9, 0]), Some(Check::Revived));
    assert_eq!(verdict(Mixed, true, 9, &[9, 0]), Some(Check::Revived));
    assert_eq!(verdict(Sloppy, true, 9, &[9, 0, 0]), Some(Check::Duplicated));
    assert_eq!(verdict(Sloppy, true, 9, &[0]), Some(Check::Lost));
}

#[test]
fn overwrites_before_its_replacement_do_not_let_a_sloppy_retry_return() {
    let retried_at = Some(Duration::from_millis(1));
    let mut prefix = vec![Operation { retried_at, ..acked(0, Put(Empty)) }, acked(10, Put(Empty))];
    prefix.extend((2..=12).map(|id| acked(id as u64 * 10, Put(Of(id - 1)))));
    prefix.push(acked(200, Put(Of(0))));
    let last = operation(500, 505, FinalRead, Values(vec![13, 12, 0]));
    assert_eq!(violation(Sloppy, &prefix, last), Some(Check::Revived));
}

#[test]
fn sloppy_retry_that_is_replaced_again_must_not_return_again() {
    let retried_at = Some(Duration::from_millis(1));
    let mut prefix = vec![Operation { retried_at, ..acked(0, Put(Empty)) }];
    prefix.extend((1..=9).map(|id| acked(id as u64 * 10, Put(Of(id - 1)))));
    prefix.extend([read(200, &[9, 0]), acked(210, Put(Of(10)))]);
    let last = operation(500, 505, FinalRead, Values(vec![11, 0]));
    assert_eq!(violation(Sloppy, &prefix, last), Some(Check::Revived));
}

#[test]
fn register_orders_concurrent_writes_once() {
    let prefix = [acked(0, Put(Blind)), acked(2, Put(Blind)), read(10, &[0])];
    assert_eq!(violation(Register, &prefix, read(20, &[0])), None);
    for illegal in [read(20, &[1]), read(20, &[]), read(20, &[0, 1])] {
        assert_eq!(violation(Register, &prefix, illegal), Some(Check::NotLinearizable));
    }
}

#[test]
fn unknown_register_write_takes_effect_at_any_later_time_but_only_once() {
    for (write, values) in [(Put(Blind), &[0][..]), (Delete(Blind), &[])] {
        let prefix = [unknown(0, write), acked(10, Put(Blind)), read(20, &[1]), read(30, values)];
        assert_eq!(violation(Register, &prefix, read(40, values)), None);
        assert_eq!(violation(Register, &prefix, read(40, &[1])), Some(Check::NotLinearizable));
    }
}

#[test]
fn unknown_register_delete_explains_one_later_empty_state() {
    let mut history = vec![acked(0, Put(Blind)), unknown(20, Delete(Blind))];
    assert_eq!(violation(Register, &history, read(10, &[])), Some(Check::NotLinearizable));
    history.extend([read(30, &[]), acked(40, Put(Blind))]);
    assert_eq!(violation(Register, &history, read(50, &[3])), None);
    assert_eq!(violation(Register, &history, read(50, &[])), Some(Check::NotLinearizable));
}
