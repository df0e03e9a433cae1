//! Checks a key whose concurrent writes are kept as siblings against the guarantees of `QUORUM`.
//!
//! The clients share the `time` of their responses, so a blind write is ordered after every write
//! that was acknowledged before it began, whatever the clocks show.

use super::{Check, Verdict, reads};
use crate::history::{Action, Context, Id, Operation, Outcome};
use std::time::Duration;

/// A retry that is in transit for longer than this may be applied twice, provided that the key is
/// overwritten more than [`REMEMBERED_COUNT`] times meanwhile. See "Known gaps" in the manual.
const RETRY_TRANSIT_MAX: Duration = Duration::from_secs(1);
const REMEMBERED_COUNT: usize = 8;

#[derive(Clone, Copy, Eq, PartialEq)]
pub(super) enum Quorum {
    Strict,
    /// A read may be stale or empty, so only the final state is guaranteed.
    Sloppy,
}

/// Checks the reads that the guarantees apply to. Every value must be the ID of a put.
pub(super) fn check(operations: &[Operation], quorum: Quorum) -> Verdict {
    let is_checked =
        |read: &Operation| quorum == Quorum::Strict || read.action == Action::FinalRead;
    let may_repeat = (0..operations.len()).map(|id| may_repeat(operations, id)).collect();
    let reads = reads(operations).filter(|it| is_checked(it.1)).collect();
    let key = KeyHistory { operations, quorum, reads, may_repeat };
    let violation = key.reads.iter().find_map(|&(id, read, values)| {
        let (check, problem) =
            key.find_stale(read, values).or_else(|| key.find_missing(read, values))?;
        Some(Verdict::Violated(check, format!("read {id} {problem}")))
    });
    violation.unwrap_or(Verdict::Valid)
}

/// Returns true if the manual allows the write to be applied twice. The client does not know the
/// transit time of a retry, so this uses the time until the response.
fn may_repeat(operations: &[Operation], id: Id) -> bool {
    let write = &operations[id];
    let Some(retried_at) = write.retried_at else { return false };
    let overlapping = operations.iter().enumerate().filter(|(other_id, other)| {
        let is_overlapping = other.start < write.end && other.end > write.start;
        *other_id != id && other.write_context().is_some() && is_overlapping
    });
    write.end - retried_at > RETRY_TRANSIT_MAX && overlapping.count() > REMEMBERED_COUNT
}

struct KeyHistory<'a> {
    operations: &'a [Operation],
    quorum: Quorum,
    /// The reads that the guarantees apply to.
    reads: Vec<(Id, &'a Operation, &'a [Id])>,
    may_repeat: Vec<bool>,
}

impl KeyHistory<'_> {
    /// Finds a value that the read must not have returned.
    fn find_stale(&self, read: &Operation, values: &[Id]) -> Option<(Check, String)> {
        values.iter().filter(|value| !self.may_repeat[**value]).find_map(|&value| {
            if values.iter().filter(|other| **other == value).count() > 1 {
                return Some((Check::Duplicated, format!("returned {value} twice")));
            }
            if self.may_return(value) {
                return None;
            }
            if let Some(write) = self.operations.iter().position(|write| {
                write.is_acknowledged_before(read.start) && self.must_replace(write, value)
            }) {
                let problem = format!("returned {value}, which write {write} had replaced");
                return Some((Check::Revived, problem));
            }
            let visible_at = self.visible_at(value)?;
            let (earlier, ..) = self.reads.iter().find(|(_, earlier, values)| {
                visible_at < earlier.start && earlier.end < read.start && !values.contains(&value)
            })?;
            let problem = format!("returned {value}, which read {earlier} had seen replaced");
            Some((Check::NotMonotonic, problem))
        })
    }

    /// Returns true if `value` is from a sloppy retry whose operation ID may have been evicted
    /// before its attempts were merged. See "Sloppy retries" in the manual.
    fn may_return(&self, value: Id) -> bool {
        if self.quorum == Quorum::Strict || self.operations[value].retried_at.is_none() {
            return false;
        }
        // Each replacement lists the ID again, so the last one counts.
        let acknowledged = self.operations.iter().filter(|it| it.outcome == Outcome::Acknowledged);
        let replacing = acknowledged.filter(|write| self.must_replace(write, value));
        let Some(replaced_at) = replacing.map(|write| write.start).max() else { return false };
        // A lower bound: a context may also name deletes and earlier writes.
        let overwrite_count = |write: &Operation| match write.write_context() {
            Some(Context::Of(source)) => self.operations[source].values().map_or(1, <[Id]>::len),
            _ => 0,
        };
        let later = self.operations.iter().filter(|write| write.end > replaced_at);
        later.map(overwrite_count).sum::<usize>() > REMEMBERED_COUNT
    }

    /// Finds a value for which the read returned neither the value nor a successor.
    fn find_missing(&self, read: &Operation, values: &[Id]) -> Option<(Check, String)> {
        let writes = self.operations.iter().enumerate();
        let writes = writes.filter(|(_, it)| it.write_context().is_some() && it.start < read.end);
        // Start from the returned values and from the deletes, which a read does not show. Then
        // account for every write that one of these may have replaced, directly or not.
        let (mut successors, mut missing): (Vec<_>, Vec<_>) = writes
            .partition(|(id, it)| values.contains(id) || matches!(it.action, Action::Delete(_)));
        while let Some((successor, _)) = successors.pop() {
            successors.extend(missing.extract_if(.., |(id, _)| self.may_replace(successor, *id)));
        }
        missing.into_iter().find_map(|(id, put)| {
            let (check, reason) = match put.is_acknowledged_before(read.start) {
                true => (Check::Lost, "which was acknowledged"),
                false if self.visible_at(id)? < read.start => {
                    (Check::NotMonotonic, "which an earlier read returned")
                }
                false => return None,
            };
            Some((check, format!("returned neither {id}, {reason}, nor a write that replaced it")))
        })
    }

    /// Returns the time after which every read must account for `value`.
    fn visible_at(&self, value: Id) -> Option<Duration> {
        let put = &self.operations[value];
        let acknowledged_at = (put.outcome == Outcome::Acknowledged).then_some(put.end);
        let reads = self.reads.iter().filter(|(.., values)| values.contains(&value));
        reads.map(|(_, read, _)| read.end).chain(acknowledged_at).min()
    }

    /// Returns true if `write` replaces `value` once it is acknowledged.
    fn must_replace(&self, write: &Operation, value: Id) -> bool {
        match write.write_context() {
            Some(Context::Blind) => self.operations[value].is_acknowledged_before(write.start),
            Some(Context::Of(source)) => {
                source == value
                    || self.operations[source].values().is_some_and(|it| it.contains(&value))
            }
            Some(Context::Empty) | None => false,
        }
    }

    /// Returns true if the write `id` is allowed to replace `value` directly.
    fn may_replace(&self, id: Id, value: Id) -> bool {
        let write = &self.operations[id];
        match write.write_context() {
            Some(Context::Blind) => {
                self.may_repeat[id] || !write.is_acknowledged_before(self.operations[value].start)
            }
            _ => self.must_replace(write, value),
        }
    }
}
