//! Checks that the operations on several partitions are strictly serializable.
//!
//! Versions order only the writes of one key here, so the model of a partition does not apply. The
//! search executes the operations one at a time, in an order that respects real time and those
//! versions, and compares every response. It runs a read as soon as the state matches, which never
//! rules out an order. It therefore branches only on writes, of which each key enables about one.
//!
//! Writes with an unknown outcome are resolved as for a single partition.

#[cfg(test)]
mod tests;

use super::{State, committed_writes};
use crate::check::{Check, Verdict};
use crate::raft::history::{Consistency, Entry, Id, Key, Operation, Outcome, Version};
use std::collections::HashSet;

/// The limit of the search. A valid history usually needs about one prefix per write.
const PREFIX_COUNT_MAX: usize = 100_000;

#[derive(Clone, Copy, Eq, PartialEq)]
enum Kind {
    /// A read, or a write whose condition failed.
    Read,
    Write(Version),
    /// A write that may or may not have been applied.
    Anonymous,
}

struct Transaction<'a> {
    id: Id,
    kind: Kind,
    operation: &'a Operation,
    entries: Vec<(Key, Option<Entry>)>,
}

impl Transaction<'_> {
    fn must_precede(&self, other: &Transaction<'_>) -> bool {
        let (own, next) = (&self.operation.request, &other.operation.request);
        if let Consistency::Session(token) = next.consistency {
            return matches!(self.kind, Kind::Write(version) if version <= token)
                && next.keys().any(|key| own.writes(key));
        }
        if self.operation.outcome != Outcome::Unknown && self.operation.end < other.operation.start
        {
            return true;
        }
        let Kind::Write(version) = other.kind else { return false };
        let is_overwritten = matches!(self.kind, Kind::Write(it) if it <= version)
            && own.keys().any(|key| own.writes(key) && next.writes(key));
        let mut older =
            self.entries.iter().filter(|it| it.1.is_some_and(|it| it.version < version));
        is_overwritten || older.any(|it| next.writes(it.0))
    }

    /// Returns the state after a write, unless `state` contradicts its response.
    fn write(&self, state: &State) -> Option<State> {
        let Operation { request, outcome, .. } = self.operation;
        let version = if let Kind::Write(version) = self.kind { Some(version) } else { None };
        let results =
            if let Outcome::Committed { results, .. } = outcome { &results[..] } else { &[] };
        let mut next = state.satisfies(&request.conditions).then(|| state.clone())?;
        next.run(&request.steps, version, results).then_some(next)
    }
}

/// The start of a serial order.
#[derive(Clone, Eq, Hash, PartialEq)]
struct Prefix {
    has_run: Vec<bool>,
    state: State,
}

struct Search<'a> {
    transactions: Vec<Transaction<'a>>,
    /// For each transaction, the indexes of those that must run before it.
    predecessors: Vec<Vec<usize>>,
}

impl<'a> Search<'a> {
    fn new(operations: &'a [Operation]) -> Search<'a> {
        let writes = committed_writes(operations);
        let transactions = operations.iter().enumerate().filter_map(|(id, operation)| {
            let kind = match (writes.get(&id), &operation.outcome) {
                (Some(version), _) => Kind::Write(*version),
                (None, Outcome::Unknown) if operation.request.is_anonymous() => Kind::Anonymous,
                (None, Outcome::Unknown | Outcome::Rejected) => return None,
                (None, _) => Kind::Read,
            };
            Some(Transaction { id, kind, operation, entries: operation.entries() })
        });
        let transactions: Vec<_> = transactions.collect();
        let predecessors = transactions.iter().map(|next| {
            // The latest come first, because they are the least likely to have run.
            let others = transactions.iter().enumerate().rev().filter(|it| it.1.id != next.id);
            others.filter(|it| it.1.must_precede(next)).map(|it| it.0).collect()
        });
        Search { predecessors: predecessors.collect(), transactions }
    }

    fn pending(&self, prefix: &Prefix) -> impl Iterator<Item = (usize, &Transaction<'a>)> {
        self.transactions.iter().enumerate().filter(|it| !prefix.has_run[it.0])
    }

    fn enabled(&self, prefix: &Prefix) -> impl Iterator<Item = (usize, &Transaction<'a>)> {
        self.pending(prefix)
            .filter(|it| self.predecessors[it.0].iter().all(|it| prefix.has_run[*it]))
    }

    fn matching_read(&self, prefix: &Prefix) -> Option<usize> {
        let mut reads = self.enabled(prefix).filter(|it| it.1.kind == Kind::Read);
        Some(reads.find(|it| it.1.entries.iter().all(|it| prefix.state.contains(it.0, it.1)))?.0)
    }

    /// Returns the prefixes with one more write. Anonymous writes come first, and are tried last.
    fn extensions(&self, prefix: &Prefix) -> impl Iterator<Item = Prefix> {
        let mut writes: Vec<_> =
            self.enabled(prefix).filter(|it| it.1.kind != Kind::Read).collect();
        writes.sort_by_key(|it| it.1.kind != Kind::Anonymous);
        writes.into_iter().filter_map(|(index, write)| {
            let (state, mut has_run) = (write.write(&prefix.state)?, prefix.has_run.clone());
            has_run[index] = true;
            Some(Prefix { has_run, state })
        })
    }
}

/// Checks a history that ends with a final read.
pub(super) fn check(operations: &[Operation]) -> Verdict {
    let search = Search::new(operations);
    let has_run = vec![false; search.transactions.len()];
    let (mut stack, mut visited) =
        (vec![Prefix { has_run, state: State::default() }], HashSet::new());
    let mut unexplained = Vec::new();
    while let Some(mut prefix) = stack.pop() {
        while let Some(index) = search.matching_read(&prefix) {
            prefix.has_run[index] = true;
            prefix.state.learn_versions(&search.transactions[index].entries);
        }
        let required = search.pending(&prefix).filter(|it| it.1.kind != Kind::Anonymous);
        let required: Vec<Id> = required.map(|it| it.1.id).collect();
        if required.is_empty() {
            return Verdict::Valid;
        }
        if unexplained.is_empty() || required.len() < unexplained.len() {
            unexplained = required;
        }
        if visited.len() == PREFIX_COUNT_MAX {
            return Verdict::Undecided;
        }
        if visited.insert(prefix.clone()) {
            stack.extend(search.extensions(&prefix));
        }
    }
    unexplained.truncate(5);
    let description =
        format!("the longest serial order ends before the operations {unexplained:?}");
    Verdict::Violated(Check::NotSerializable, description)
}
