//! Checks that a partition behaves as one linearizable object, with porcupine-rs. [`serial`]
//! orders the operations of the key sets that have several partitions.
//!
//! Writes must take effect in the order of their versions. A session read may take effect before
//! it began, but not before a write that its token covers.
//!
//! A write with an unknown outcome may take effect at any later time. The search is exponential in
//! the number of such writes, so most of them are resolved first:
//!
//! - If a response has shown one of its values, the write has committed with that version.
//! - Otherwise, a write with a value of its own is omitted. The final read would have shown its
//!   marker, and a put of a register has no effect unless a response shows it.
//! - The rest are *anonymous* increments and deletes, whose number the workloads limit.
//!
//! The search is also exponential in the number of concurrent reads. Entries never return to an
//! earlier version, so of the reads that found the same ones, only the first to end and the last to
//! start are kept. A write also waits for the reads that cannot follow it. Otherwise the search
//! would notice a skipped read only at its end, and then try every subset of the reads in between.

mod serial;
#[cfg(test)]
mod tests;

use super::history::{
    Consistency, Entry, Expectation, Id, Key, Operation, Outcome, Request, Step, Value, Version,
    Workload,
};
use crate::check::{Check, Verdict, linearize};
use porcupine_rs::Model;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A stored value and its version, which after an anonymous write is unknown until it is read.
type Stored = (Value, Option<Version>);

#[derive(Clone, Debug, Default, Eq, Hash, PartialEq)]
struct State {
    entries: BTreeMap<Key, Stored>,
    /// The latest version that is known.
    version: Version,
    /// The number of reads that have taken effect, by the newest version that they allow.
    read_counts: BTreeMap<Version, usize>,
}

impl State {
    fn contains(&self, key: Key, entry: Option<Entry>) -> bool {
        match (self.entries.get(&key), entry) {
            (Some(&(value, version)), Some(entry)) => {
                value == entry.value && version.is_none_or(|it| it == entry.version)
            }
            (stored, entry) => stored.is_none() && entry.is_none(),
        }
    }

    /// Adopts the versions of entries that the state contains, so that conditions can name them.
    fn learn_versions(&mut self, entries: &[(Key, Option<Entry>)]) {
        for (key, entry) in entries {
            if let Some((stored, entry)) = self.entries.get_mut(key).zip(*entry) {
                stored.1.get_or_insert(entry.version);
            }
        }
    }

    fn satisfies(&self, conditions: &[(Key, Expectation)]) -> bool {
        conditions.iter().all(|(key, it)| holds(*it, self.entries.get(key).copied()))
    }

    /// Executes steps, and returns true if they produce `results`, which is empty if unknown.
    fn run(&mut self, steps: &[Step], version: Option<Version>, results: &[Option<Entry>]) -> bool {
        steps.iter().enumerate().all(|(index, step)| {
            let result = self.execute(*step, version).zip(results.get(index));
            result.is_none_or(|(key, entry)| {
                self.learn_versions(&[(key, *entry)]);
                self.contains(key, *entry)
            })
        })
    }

    /// Executes a step, and returns its key if it has a result.
    fn execute(&mut self, step: Step, version: Option<Version>) -> Option<Key> {
        match step {
            Step::Get(key) => return Some(key),
            Step::Put(key, value) => drop(self.entries.insert(key, (value, version))),
            Step::Delete(key) => drop(self.entries.remove(&key)),
            Step::Increment(key, delta) => {
                let sum = match self.entries.get(&key) {
                    None => Value::Number(delta),
                    Some((Value::Number(count), _)) => Value::Number(count.wrapping_add(delta)),
                    Some(_) => Value::Garbage,
                };
                self.entries.insert(key, (sum, version));
                return Some(key);
            }
        }
        None
    }
}

fn holds(expectation: Expectation, stored: Option<Stored>) -> bool {
    match expectation {
        Expectation::Absent => stored.is_none(),
        Expectation::Present => stored.is_some(),
        Expectation::Version(version) => stored.is_some_and(|it| it.1 == Some(version)),
        Expectation::Value(value) => stored.is_some_and(|it| it.0 == value),
    }
}

/// The entries that a read or a failed condition found, and the bounds of the state's version.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
struct Observation {
    entries: Vec<(Key, Option<Entry>)>,
    oldest: Version,
    newest: Version,
}

#[derive(Clone, Debug)]
enum Action {
    Read(Observation),
    /// A committed write, which follows the version `previous`. Its results may be unknown.
    Write {
        request: Request,
        previous: Version,
        /// The number of reads that allow no newer version than `previous`.
        read_count: usize,
        version: Version,
        results: Vec<Option<Entry>>,
    },
    Anonymous(Request),
}

#[derive(Clone)]
struct Partition;

impl Model for Partition {
    type State = State;
    type Op = Action;
    type Metadata = ();

    fn init() -> State {
        State::default()
    }

    fn step(state: &State, action: &Action) -> (bool, State) {
        let is_enabled = match action {
            Action::Read(Observation { entries, oldest, newest }) => {
                (*oldest..=*newest).contains(&state.version)
                    && entries.iter().all(|(key, entry)| state.contains(*key, *entry))
            }
            Action::Write { request, previous, read_count, .. } => {
                state.version == *previous
                    && state.read_counts.get(previous).unwrap_or(&0) == read_count
                    && state.satisfies(&request.conditions)
            }
            Action::Anonymous(_) => true,
        };
        if !is_enabled {
            return (false, State::default());
        }
        let (mut next, mut is_legal) = (state.clone(), true);
        match action {
            Action::Read(read) => {
                next.learn_versions(&read.entries);
                *next.read_counts.entry(read.newest).or_default() += 1;
            }
            Action::Write { request, version, results, .. } => {
                next.read_counts.remove(&state.version);
                next.version = *version;
                is_legal = next.run(&request.steps, Some(*version), results);
            }
            Action::Anonymous(request) if state.satisfies(&request.conditions) => {
                is_legal = next.run(&request.steps, None, &[]);
            }
            Action::Anonymous(_) => {}
        }
        (is_legal, next)
    }
}

/// Checks the operations on one key set. Without a final read, the verdict is never `Valid`.
pub(super) fn check(workload: Workload, operations: &[Operation]) -> Verdict {
    for (id, operation) in operations.iter().enumerate() {
        if let Some(problem) = find_inconsistency(workload, operation) {
            return Verdict::Violated(Check::BadResponse, format!("operation {id} {problem}"));
        }
        let request = &operation.request;
        let is_single = workload.is_cross() && !request.spans_partitions(workload);
        if workload.is_bank() && !request.is_write() && !is_single {
            let total = total(operation);
            if total != 0 {
                let description = format!("read {id} found a total of {total} instead of 0");
                return Verdict::Violated(Check::WrongTotal, description);
            }
        }
    }
    let is_complete = operations.iter().any(|it| it.request.consistency == Consistency::Final);
    if !is_complete && workload != Workload::CompareAndSet {
        return Verdict::Undecided;
    }
    if workload.is_cross() {
        return serial::check(operations);
    }
    match linearize::<Partition>(actions(operations)) {
        Verdict::Valid if !is_complete => Verdict::Undecided,
        verdict => verdict,
    }
}

/// Describes how a response contradicts its request or itself.
fn find_inconsistency(workload: Workload, operation: &Operation) -> Option<&'static str> {
    let Request { conditions, steps, .. } = &operation.request;
    let is_matching = match &operation.outcome {
        Outcome::Unknown | Outcome::Rejected => true,
        Outcome::Committed { results, .. } => results.len() == steps.len(),
        Outcome::ConditionFailed { index, current, .. } => {
            let mut pairs = conditions.iter().zip(current);
            let first = pairs.position(|((_, expectation), entry)| {
                !holds(*expectation, entry.map(|it| (it.value, Some(it.version))))
            });
            current.len() == conditions.len() && first == Some(*index)
        }
    };
    let newest = operation.entries().into_iter().filter_map(|it| Some(it.1?.version)).max();
    let has_token = !operation.request.spans_partitions(workload)
        || operation.is_committed() && operation.request.is_write();
    match is_matching {
        false => Some("has a response that does not match its request"),
        true if has_token && newest > operation.version() => {
            Some("returned a version beyond its session token")
        }
        true => None,
    }
}

fn total(read: &Operation) -> i128 {
    let balances = read.entries().into_iter().filter_map(|(_, entry)| match entry?.value {
        Value::Number(balance) => Some(i128::from(balance)),
        Value::Of(_) | Value::Garbage => None,
    });
    balances.sum()
}

/// Returns the version of each write that is known to have committed.
fn committed_writes(operations: &[Operation]) -> BTreeMap<Id, Version> {
    let mut versions = BTreeMap::new();
    for (id, operation) in operations.iter().enumerate() {
        if operation.request.is_write() && operation.is_committed() {
            versions.extend(operation.version().map(|version| (id, version)));
        }
        for entry in operation.entries().into_iter().filter_map(|it| it.1) {
            if let Value::Of(writer) = entry.value
                && operations.get(writer).is_some_and(|it| it.outcome == Outcome::Unknown)
            {
                versions.insert(writer, entry.version);
            }
        }
    }
    versions
}

/// Returns the actions to order, each with its earliest and its latest time.
fn actions(operations: &[Operation]) -> Vec<(Duration, Duration, Action)> {
    let writes = committed_writes(operations);
    let versions: BTreeSet<Version> = writes.values().copied().collect();
    let changes = changed_keys(operations, &writes);
    let latest_up_to = |version| versions.range(..=version).next_back().copied().unwrap_or(0);
    let mut actions = Vec::new();
    let mut reads: BTreeMap<Observation, Vec<Interval>> = BTreeMap::new();
    for (_, operation) in operations.iter().enumerate().filter(|it| !writes.contains_key(&it.0)) {
        let Operation { ref request, ref outcome, start, end, .. } = *operation;
        if let Some(token) = operation.version() {
            let (start, oldest) = match request.consistency {
                Consistency::Session(token) => (Duration::ZERO, latest_up_to(token)),
                Consistency::Linearizable | Consistency::Final => (start, 0),
            };
            let entries = operation.entries();
            // The token may be newer than the state, but no entry outlasts its next write.
            let replaced = entries.iter().filter_map(|(key, entry)| {
                let next = changes.range((*key, (*entry)?.version.saturating_add(1))..).next()?;
                (next.0 == *key).then(|| next.1 - 1)
            });
            let newest = latest_up_to(replaced.fold(token, Version::min));
            reads.entry(Observation { entries, oldest, newest }).or_default().push((start, end));
        } else if *outcome == Outcome::Unknown && request.is_anonymous() {
            actions.push((start, Duration::MAX, Action::Anonymous(request.clone())));
        }
    }
    let mut read_counts = BTreeMap::new();
    for (observation, intervals) in reads {
        // A key can become absent more than once.
        let can_recur = observation.entries.iter().any(|it| it.1.is_none());
        let intervals = if can_recur { innermost(&intervals) } else { extremes(&intervals) };
        *read_counts.entry(observation.newest).or_default() += intervals.len();
        actions.extend(
            intervals.into_iter().map(|it| (it.0, it.1, Action::Read(observation.clone()))),
        );
    }
    for (&id, &version) in &writes {
        let Operation { ref request, ref outcome, start, end, .. } = operations[id];
        let (results, end) = match outcome {
            Outcome::Committed { results, .. } => (results.clone(), end),
            _ => (Vec::new(), Duration::MAX),
        };
        let (request, previous) = (request.clone(), latest_up_to(version.saturating_sub(1)));
        let read_count = read_counts.get(&previous).copied().unwrap_or(0);
        let write = Action::Write { request, previous, read_count, version, results };
        actions.push((start, end, write));
    }
    actions
}

/// Returns each key that a committed write has changed, with that write's version.
fn changed_keys(
    operations: &[Operation],
    writes: &BTreeMap<Id, Version>,
) -> BTreeSet<(Key, Version)> {
    let changes = writes.iter().flat_map(|(&id, &version)| {
        operations[id].request.steps.iter().filter_map(move |step| match *step {
            Step::Get(_) => None,
            Step::Put(key, _) | Step::Delete(key) | Step::Increment(key, _) => Some((key, version)),
        })
    });
    changes.collect()
}

type Interval = (Duration, Duration);

/// Returns the intervals that contain no other. Nested reads can take effect at the same instant.
fn innermost(intervals: &[Interval]) -> BTreeSet<Interval> {
    let contains = |outer: &Interval, it: &Interval| outer.0 <= it.0 && it.1 <= outer.1;
    let is_innermost = |outer| intervals.iter().all(|it| it == outer || !contains(outer, it));
    intervals.iter().filter(|it| is_innermost(*it)).copied().collect()
}

/// Returns the first interval to end and the last to start.
fn extremes(intervals: &[Interval]) -> BTreeSet<Interval> {
    let first = intervals.iter().min_by_key(|it| it.1);
    first.into_iter().chain(intervals.iter().max_by_key(|it| it.0)).copied().collect()
}
