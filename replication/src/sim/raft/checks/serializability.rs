//! Checks that a history is strictly serializable.
//!
//! A general checker searches for the order of the operations, which takes exponential time. Here
//! the versions propose the order of each key's writes, and the checker verifies the proposal.
//! Wrong versions can therefore fail a run, but cannot make it pass:
//!
//! 1. Every write stores a unique value. A write with an unknown outcome took effect if any
//!    response, such as the final scan, contains that value.
//! 2. The writes run on the [`Model`] in the proposed order. Each must get the result that its
//!    client received.
//! 3. Each other operation must match a state of each of its keys, at the version that it reports.
//! 4. An operation follows the writes that it saw, and precedes the next ones. These dependencies
//!    and real time must have no cycle (Adya, "Weak Consistency", 1999).
//!
//! If several states of a key match, such as 2 deletions during one read, the operation only has to
//! lie between the first and the last of them.

use super::expiry::Clock;
use super::model::{Model, State, evaluate, holds};
use super::precedence::Precedence;
use crate::request::{
    Expectation, ReadTarget, Request, Response, Step, Transaction, Verdict, Version, VersionedValue,
};
use crate::sim::raft::history::{Call, KeyState, Outcome, number_of, unique_value};
use crate::sim::raft::keys::is_marker;
use crate::storage::Key;
use std::collections::{BTreeMap, BTreeSet};

/// What a response reveals about a key.
#[derive(Debug)]
enum Fact<'a> {
    Is(Option<VersionedValue>),
    Meets(&'a Expectation),
    IsCounter(bool),
}

impl Fact<'_> {
    fn matches(&self, value: Option<&VersionedValue>) -> bool {
        match self {
            Fact::Is(found) => found.as_ref() == value,
            Fact::Meets(expectation) => holds(expectation, value),
            Fact::IsCounter(is_counter) => number_of(value).is_some() == *is_counter,
        }
    }
}

/// Checks the calls of `model`, and adds their writes to it. `witnessed` has further states that
/// clients have seen, such as those in change streams.
pub(super) fn check(
    model: &mut Model<'_>,
    witnessed: Vec<KeyState>,
    clock: Clock,
) -> Result<(), String> {
    let (calls, mut accesses) = (model.calls, Vec::new());
    let writes = find_writes(calls, witnessed)?;
    for &(version, index, transaction) in &writes {
        accesses.extend(transaction.keys().map(|key| (index, key, model.states(key).len() - 1)));
        replay(model, (version, index, transaction), clock)?;
    }
    let mut graph = Precedence::in_real_time(calls);
    for (index, key, state) in accesses {
        model.writer(key, state).into_iter().for_each(|seen| graph.add(seen, index));
        model.writer(key, state + 1).into_iter().for_each(|missed| graph.add(index, missed));
    }
    let tokens = check_versions(calls)?;
    for (index, call) in calls.iter().enumerate().filter(|it| it.1.committed_version().is_none()) {
        let (mut seen, mut missed) = (BTreeSet::new(), BTreeSet::new());
        for (key, facts) in facts(model, call)? {
            let (first, last) = find_states(model, (call, tokens[index]), (&key, &facts), clock)?;
            seen.extend(model.writer(&key, first));
            missed.extend(model.writer(&key, last + 1));
        }
        if let Some(write) = seen.intersection(&missed).next() {
            return Err(
                call.failure(format!("a read sees a part of this write:\n  {}", calls[*write]))
            );
        }
        seen.into_iter().for_each(|write| graph.add(write, index));
        if !call.is_session_read() {
            missed.into_iter().for_each(|write| graph.add(index, write));
        }
    }
    graph.check()
}

/// A write that took effect, with its index in the history.
type Write<'a> = (Version, usize, &'a Transaction);

fn find_writes(calls: &[Call], witnessed: Vec<KeyState>) -> Result<Vec<Write<'_>>, String> {
    let mut observed = BTreeMap::new();
    for (key, value) in calls.iter().flat_map(Call::observations).chain(witnessed) {
        let Some(VersionedValue { value, version, .. }) = value else { continue };
        // A watch reports a position, which may be later.
        let earliest = observed.entry((key, value)).or_insert(version);
        *earliest = version.min(*earliest);
    }
    let mut writes = Vec::new();
    for (index, call) in calls.iter().enumerate() {
        let Some(transaction) = call.request.transaction() else { continue };
        let proofs =
            transaction.keys().filter(|key| is_marker(key) || transaction.steps.len() == 1);
        let proven =
            proofs.filter_map(|key| observed.get(&(key.clone(), unique_value(call.id)))).min();
        match (call.committed_version(), proven) {
            (Some(version), _) => writes.push((version, index, transaction)),
            (None, Some(version)) if call.outcome == Outcome::Unknown => {
                writes.push((*version, index, transaction))
            }
            (None, Some(_)) => return Err(call.failure("a write that failed took effect")),
            (None, None) => {}
        }
    }
    writes.sort_by_key(|(version, ..)| *version);
    Ok(writes)
}

/// Runs a write on the latest states, of which it may have found some expired.
fn replay(
    model: &mut Model<'_>,
    (version, index, transaction): Write<'_>,
    clock: Clock,
) -> Result<(), String> {
    let (call, mut inputs) = (&model.calls[index], vec![BTreeMap::new()]);
    for key in BTreeSet::from_iter(transaction.keys()) {
        let state = model.states(key).last().expect("a key has an initial state");
        if state.version >= version {
            return Err(call.failure(format!("2 writes of {key:?} share a version")));
        }
        let before = std::mem::take(&mut inputs);
        for view in clock.views(state.value.as_ref(), call) {
            for mut input in before.iter().cloned() {
                input.extend(view.map(|value| (key.clone(), value.clone())));
                inputs.push(input);
            }
        }
    }
    let mut verdicts = Vec::new();
    for input in inputs {
        let mut writes = BTreeMap::new();
        let verdict = evaluate(&input, transaction, version, &mut writes);
        if matches!(verdict, Verdict::Committed(_))
            && call.verdict().is_none_or(|it| *it == verdict)
        {
            for (key, value) in writes {
                model.push(key, State { version, value, writer: Some(index) });
            }
            return Ok(());
        }
        verdicts.push(verdict);
    }
    Err(call
        .failure(format!("a write committed with {version:?}, where its result is {verdicts:?}")))
}

/// Checks that the reported versions of each partition follow real time, or for a session read its
/// client's operations. Returns for each call the version up to which it must see every write.
fn check_versions(calls: &[Call]) -> Result<Vec<Version>, String> {
    let events = calls
        .iter()
        .zip(0..)
        .flat_map(|(it, index)| [(it.begin_us, false, index), (it.end_us, true, index)]);
    let (mut latest, mut tokens) = (BTreeMap::new(), vec![Version(0); calls.len()]);
    for (_, is_end, index) in BTreeSet::<(u64, bool, usize)>::from_iter(events) {
        let call = &calls[index];
        let Some(version) = call.reported_version() else { continue };
        for partition in call.partitions() {
            if is_end {
                for session in [None, Some(call.client)] {
                    let known: &mut Version = latest.entry((partition, session)).or_default();
                    *known = version.max(*known);
                }
                continue;
            }
            let session = call.is_session_read().then_some(call.client);
            let token = latest.get(&(partition, session)).copied().unwrap_or_default();
            if version <= token && call.committed_version().is_some() {
                return Err(
                    call.failure(format!("a write is ordered before the earlier {token:?}"))
                );
            } else if version < token {
                let kind = if session.is_some() { "a session read" } else { "a response" };
                return Err(call.failure(format!("{kind} is stale, because it misses {token:?}")));
            }
            tokens[index] = token;
        }
    }
    Ok(tokens)
}

/// Returns what the response of an operation that wrote nothing reveals.
fn facts<'a>(model: &Model<'_>, call: &'a Call) -> Result<BTreeMap<Key, Vec<Fact<'a>>>, String> {
    let mut facts: BTreeMap<Key, Vec<Fact<'a>>> = BTreeMap::new();
    let mut add = |key: &Key, fact| facts.entry(key.clone()).or_default().push(fact);
    let found = if call.request.feed().is_some() { Vec::new() } else { call.observations() };
    found.iter().for_each(|(key, value)| add(key, Fact::Is(value.clone())));
    let mut is_well_formed = true;
    if let (Request::Read(read), Some(Response::Read(page))) = (&call.request, call.response()) {
        let mut keys: Vec<&Key> = found.iter().map(|(key, _)| key).collect();
        is_well_formed = match &read.target {
            ReadTarget::Keys(requested) => requested.iter().eq(keys),
            ReadTarget::Span { span, .. } => {
                let mut covered = span.clone();
                if read.target.is_reverse() {
                    covered.start = page.next.clone().unwrap_or(covered.start);
                    keys.reverse();
                } else {
                    covered.end = page.next.clone().or(covered.end);
                }
                let absent = model.keys(&covered).filter(|key| keys.binary_search(key).is_err());
                absent.for_each(|key| add(key, Fact::Is(None)));
                keys.is_sorted_by(|one, next| one < next)
                    && keys.iter().all(|key| covered.contains(key.stored()))
            }
        };
    } else if let Some((Transaction { conditions, steps, .. }, verdict)) =
        call.request.transaction().zip(call.verdict())
    {
        if matches!(verdict, Verdict::Committed(_) | Verdict::NotACounter(_)) {
            conditions.iter().for_each(|it| add(&it.key, Fact::Meets(&it.expectation)));
        }
        is_well_formed = match verdict {
            Verdict::Committed(results) => results.len() == steps.len(),
            Verdict::ConditionFailed { index, current } => {
                let mut tested = conditions.iter().zip(current);
                current.len() == conditions.len()
                    && tested.position(|(it, value)| !holds(&it.expectation, value.as_ref()))
                        == Some(*index as usize)
            }
            &Verdict::NotACounter(failed) => {
                let is_increment = |step: &Step| matches!(step, Step::Increment { .. });
                for (index, step) in (0..=failed).zip(steps).filter(|it| is_increment(it.1)) {
                    add(step.key(), Fact::IsCounter(index < failed));
                }
                steps.get(failed as usize).is_some_and(is_increment)
            }
            Verdict::Aborted(_) => call.is_distributed(),
            Verdict::ProgramRefused => false,
            Verdict::Overflow(_) | Verdict::ResultTooLarge => false,
        };
    }
    is_well_formed
        .then_some(facts)
        .ok_or_else(|| call.failure("a response does not fit its request"))
}

/// Returns the first and the last state of `key` that `call` can have read.
fn find_states(
    model: &Model<'_>,
    (call, token): (&Call, Version),
    (key, facts): (&Key, &[Fact<'_>]),
    clock: Clock,
) -> Result<(usize, usize), String> {
    let (states, reported) = (model.states(key), call.reported_version());
    let matches = |state: &usize| {
        clock
            .views(states[*state].value.as_ref(), call)
            .any(|view| facts.iter().all(|fact| fact.matches(view)))
    };
    let possible = match reported.map(|version| model.state_at(key, version)) {
        // Other writes may have passed a transaction that has only an intent so far. Its version
        // is the token of a session only after its response.
        Some(last)
            if model.call(key, last).is_some_and(Call::is_distributed)
                && (states[last].version > token || !call.is_session_read()) =>
        {
            last - 1..=last
        }
        Some(last) => last..=last,
        None => 0..=states.len() - 1,
    };
    let is_timely = |state: &usize| {
        reported.is_some()
            || model.call(key, *state).is_none_or(|it| it.begin_us <= call.end_us)
                && model.call(key, state + 1).is_none_or(|it| it.end_us >= call.begin_us)
    };
    let mut found = possible.filter(matches).filter(is_timely);
    let first = found.next().ok_or_else(|| {
        let (reason, next) = match (0..states.len()).rfind(matches) {
            None => ("matches no state", None),
            Some(state) if reported.is_some() => {
                ("reports another version than that", model.call(key, state + 1))
            }
            Some(state) => ("has a stale or future state", model.call(key, state + 1)),
        };
        let next = next.map(|it| format!("; the next write is\n  {it}")).unwrap_or_default();
        call.failure(format!("a response {reason} of {key:?}, {facts:?}{next}"))
    })?;
    Ok((first, found.next_back().unwrap_or(first)))
}
