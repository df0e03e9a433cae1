//! Checks that the history of a partition is linearizable, by constructing a linearization.
//!
//! A general checker searches for the order of the operations, which takes exponential time when
//! many outcomes are unknown. Here the versions propose the order of the writes, and the checker
//! verifies the proposal. Wrong versions can therefore fail a run, but cannot make it pass:
//!
//! 1. Every write stores a unique value. A write with an unknown outcome took effect if any
//!    response, such as the final scan, contains that value.
//! 2. The writes run on the [`Model`] in the proposed order. Each must get the result that its
//!    client received.
//! 3. Each other operation is placed at the earliest state that explains its response and follows
//!    all operations that ended before it began. The earliest state constrains later operations the
//!    least, so no search is needed. A session read follows only its own client's operations.
//! 4. Each write must follow all operations that ended before it began.
//! 5. A read must also match the state at the version that it reports.

use super::history::{Call, KeyState, Outcome, unique_value, value_of};
use super::model::Model;
use crate::request::{ReadTarget, Request, Response, Verdict, Version};
use bytes::Bytes;
use std::collections::BTreeMap;

/// The writes that took effect, in order.
type Writes<'a> = Vec<(Version, &'a Call)>;

/// Checks the operations of one partition, and returns the states that it went through.
pub(super) fn check(calls: &[&Call]) -> Result<Model, String> {
    let writes = find_writes(calls)?;
    let model = replay(&writes)?;
    let write_states: BTreeMap<u64, usize> =
        writes.iter().zip(1..).map(|((_, call), state)| (call.id, state)).collect();
    let mut calls = calls.to_vec();
    calls.sort_by_key(|call| (call.begin_us, call.id));
    // The states of the operations that are placed and may not have ended yet, by their end.
    let mut open: BTreeMap<(u64, u64), usize> = BTreeMap::new();
    // The latest state of an operation that has ended, overall and for each client.
    let (mut ended_state, mut session_states) = (0, BTreeMap::new());
    for call in calls {
        while let Some(entry) = open.first_entry().filter(|it| it.key().0 < call.begin_us) {
            ended_state = entry.remove().max(ended_state);
        }
        let session_state: &mut usize = session_states.entry(call.client).or_default();
        let state = match (write_states.get(&call.id), call.response()) {
            (Some(&state), _) if state > ended_state => state,
            (Some(_), _) => {
                let later = writes[ended_state - 1].1;
                return Err(format!(
                    "a write is ordered before one that was visible before it began\n  {call}\n  \
                     {later}"
                ));
            }
            (None, None | Some(Response::Changes(_) | Response::Gap { .. })) => {
                continue;
            }
            (None, Some(_)) => {
                let first = if call.is_session_read() { *session_state } else { ended_state };
                let state = (first..=model.last_state()).find(|it| explains(&model, *it, call));
                let state = state.ok_or_else(|| describe_misfit(&model, &writes, first, call))?;
                check_reported_version(&model, &writes, call)?;
                state
            }
        };
        if call.response().is_some() {
            *session_state = state.max(*session_state);
            open.insert((call.end_us, call.id), state);
        }
    }
    Ok(model)
}

/// Sessions and watches continue from the version of a read, so it must be that of its data.
fn check_reported_version(model: &Model, writes: &Writes<'_>, call: &Call) -> Result<(), String> {
    let reported = match call.response() {
        Some(Response::Transaction(result)) => Some(result.version),
        Some(Response::Read(page)) => page.version,
        _ => None,
    };
    let state =
        reported.map(|reported| writes.partition_point(|(version, _)| *version <= reported));
    match state.is_none_or(|state| explains(model, state, call)) {
        true => Ok(()),
        false => Err(format!("a read reports another version than that of its data\n  {call}")),
    }
}

fn find_writes<'a>(calls: &[&'a Call]) -> Result<Writes<'a>, String> {
    let values = calls.iter().flat_map(|call| call.observations()).filter_map(|(_, value)| value);
    let observed: BTreeMap<Bytes, Version> = values.map(|it| (it.value, it.version)).collect();
    let mut writes = Vec::new();
    for call in calls.iter().copied().filter(|call| call.request.has_writes()) {
        match (call.committed_version(), observed.get(&unique_value(call.id))) {
            (Some(version), _) => writes.push((version, call)),
            (None, Some(version)) if call.outcome == Outcome::Unknown => {
                writes.push((*version, call));
            }
            (None, Some(_)) => return Err(format!("a write that failed took effect\n  {call}")),
            (None, None) => {}
        }
    }
    writes.sort_by_key(|(version, _)| *version);
    match writes.windows(2).find(|pair| pair[0].0 == pair[1].0) {
        Some([(_, one), (_, other)]) => {
            Err(format!("2 writes share a version\n  {one}\n  {other}"))
        }
        _ => Ok(writes),
    }
}

fn replay(writes: &Writes<'_>) -> Result<Model, String> {
    let mut model = Model::default();
    for (version, call) in writes {
        let Request::Transaction(transaction) = &call.request else { continue };
        let expected = model.apply(transaction, *version);
        let is_correct = match call.response() {
            Some(Response::Transaction(result)) => result.verdict == expected,
            _ => matches!(expected, Verdict::Committed(_)),
        };
        if !is_correct {
            return Err(format!(
                "a write committed with {version:?}, where its result is {expected:?}\n  {call}"
            ));
        }
    }
    Ok(model)
}

/// Returns whether an operation that wrote nothing gets its response in `state`.
fn explains(model: &Model, state: usize, call: &Call) -> bool {
    match (&call.request, call.response()) {
        (Request::Transaction(transaction), Some(Response::Transaction(result))) => {
            model.verdict(state, transaction, result.version) == result.verdict
        }
        (Request::Read(read), Some(Response::Read(page))) => {
            let expected: Vec<KeyState> = match &read.target {
                ReadTarget::Keys(keys) => {
                    keys.iter().map(|key| (key.clone(), model.get(state, key).cloned())).collect()
                }
                ReadTarget::Span { span, .. } => {
                    let mut covered = span.clone();
                    match (page.next.clone(), read.target.is_reverse()) {
                        (Some(next), true) => covered.start = next,
                        (Some(next), false) => covered.end = Some(next),
                        (None, _) => {}
                    }
                    let mut entries = model.scan(state, &covered);
                    if read.target.is_reverse() {
                        entries.reverse();
                    }
                    entries
                }
            };
            page.entries.iter().map(|entry| (entry.key.clone(), value_of(entry))).eq(expected)
        }
        _ => false,
    }
}

fn describe_misfit(model: &Model, writes: &Writes<'_>, first: usize, call: &Call) -> String {
    let kind = if call.is_session_read() { "a session read" } else { "a response" };
    match (0..first).rev().find(|state| explains(model, *state, call)) {
        Some(state) => {
            format!("{kind} is stale\n  {call}\nit misses this write:\n  {}", writes[state].1)
        }
        None => {
            let is_wrong = |(key, value): &KeyState| {
                (0..=model.last_state()).all(|state| model.get(state, key) != value.as_ref())
            };
            let wrong: Vec<KeyState> = call.observations().into_iter().filter(is_wrong).collect();
            format!("{kind} matches no state; values that never existed: {wrong:?}\n  {call}")
        }
    }
}
