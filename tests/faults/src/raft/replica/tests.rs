//! Streams with known verdicts. The history has two transfers of 1 from account 0 to account 1,
//! with the versions 1 and 2. They are acknowledged at 10 and 20 ms.

use super::Replica;
use crate::check::Check::{
    self, BadResponse, ChangeMissing, ChangeOutOfOrder, InconsistentPoint, ReplicaDiffers,
    WrongTotal,
};
use crate::check::Verdict;
use crate::raft::history::{
    self, Key, KeySet, Operation, Outcome, Request, Step, Version, Workload,
};
use crate::raft::wire::full_key;
use std::time::Duration;
use treering_client::proto::changes_response::Change;
use treering_client::proto::{Value, scan_response};

fn balance(account: u64, version: Version) -> i64 {
    [-1, 1][account as usize] * version as i64
}

fn value(account: u64, version: Version) -> Option<Value> {
    let value = balance(account, version).to_string().into();
    (version > 0).then(|| Value { value, version, ..Value::default() })
}

fn transfer(version: Version) -> Operation {
    let put = |it| Step::Put(Key::Data(it), history::Value::Number(balance(it, version)));
    Operation {
        outcome: Outcome::Committed { results: vec![None; 2], version },
        end: Duration::from_millis(10 * version),
        ..Operation::new(Request::of([0, 1].map(put)), Duration::ZERO)
    }
}

struct Stream {
    set: KeySet,
    replica: Replica,
}

impl Stream {
    fn of(workload: Workload) -> Stream {
        Stream { set: KeySet { workload, number: 0 }, replica: Replica::default() }
    }

    fn altered(mut self, account: u64, version: Version, alter: fn(&mut Change)) -> Stream {
        let (key, sort) = full_key(self.set, Key::Data(account));
        let (value, old_value) = (value(account, version), value(account, version - 1));
        let mut change = Change { key, sort, value, version, old_value, ..Change::default() };
        change.is_old_value_known = true;
        alter(&mut change);
        self.replica.apply(change);
        self
    }

    /// Delivers the changes of one account.
    fn send(self, account: u64, versions: &[Version]) -> Stream {
        versions.iter().fold(self, |stream, version| stream.altered(account, *version, |_| ()))
    }

    fn point(mut self, called_at_ms: u64) -> Stream {
        self.replica.mark_consistent(Duration::from_millis(called_at_ms));
        self
    }

    fn verdict(&self) -> Verdict {
        self.replica.check(&[(self.set, vec![transfer(1), transfer(2)])].into())
    }

    /// Returns the violated check, if the final scan finds both transfers in `accounts`.
    fn compare(mut self, accounts: &[u64]) -> Option<Check> {
        let entries = accounts.iter().map(|&account| {
            let (key, sort) = full_key(self.set, Key::Data(account));
            let values = Vec::from_iter(value(account, 2));
            scan_response::Entry { key, sort, values, ..Default::default() }
        });
        self.replica.finish(&entries.collect::<Vec<_>>());
        match self.point(100).verdict() {
            Verdict::Valid => None,
            Verdict::Violated(check, _) => Some(check),
            Verdict::Undecided => panic!("the replica is finished"),
        }
    }

    fn end(self) -> Option<Check> {
        self.compare(&[0, 1])
    }
}

/// Returns a stream that has delivered all changes of account 0.
fn half() -> Stream {
    Stream::of(Workload::CrossBank).send(0, &[1, 2])
}

#[test]
fn changes_of_a_key_arrive_once_and_in_order() {
    assert_eq!(half().send(1, &[1, 2]).end(), None);
    assert_eq!(half().send(1, &[1, 1, 2]).end(), Some(ChangeOutOfOrder));
    assert_eq!(half().send(1, &[1, 2, 1, 2]).end(), Some(ChangeOutOfOrder));
    assert_eq!(half().send(1, &[2, 1]).end(), Some(ChangeMissing));
}

#[test]
fn skipped_change_is_found_even_if_the_old_values_match() {
    assert_eq!(half().altered(1, 2, |it| it.old_value = None).end(), Some(ChangeMissing));
}

#[test]
fn change_has_its_old_value_and_one_version() {
    let last = |alter| half().send(1, &[1]).altered(1, 2, alter).end();
    assert_eq!(last(|it| it.old_value = value(0, 1)), Some(ChangeMissing));
    assert_eq!(last(|it| it.is_old_value_known = false), Some(BadResponse));
    assert_eq!(last(|it| it.version = 3), Some(BadResponse));
}

#[test]
fn consistent_point_has_whole_transactions() {
    let divided = |it| Stream::of(it).send(0, &[1, 2]).send(1, &[1]).point(5).send(1, &[2]).end();
    assert_eq!(divided(Workload::CrossBank), Some(WrongTotal));
    assert_eq!(divided(Workload::CrossTransaction), Some(InconsistentPoint));
}

#[test]
fn consistent_point_has_the_writes_before_its_call() {
    let first = || Stream::of(Workload::CrossBank).send(0, &[1]).send(1, &[1]);
    let called_at = |ms| first().point(ms).send(0, &[2]).send(1, &[2]).end();
    assert_eq!(called_at(19), None);
    assert_eq!(called_at(21), Some(InconsistentPoint));
}

#[test]
fn replica_equals_the_final_scan() {
    let wrong_value = half().send(1, &[1]).altered(1, 2, |it| it.value = value(0, 2));
    assert_eq!(wrong_value.end(), Some(ReplicaDiffers));
    assert_eq!(half().end(), Some(ReplicaDiffers));
    assert_eq!(half().send(1, &[1, 2]).compare(&[0]), Some(ReplicaDiffers));
    assert_eq!(half().send(1, &[1, 2]).point(100).verdict(), Verdict::Undecided);
}

#[test]
fn only_points_between_changes_are_counted() {
    assert_eq!(half().point(1).point(2).send(1, &[1, 2]).point(3).replica.counts(), (4, 1));
}
