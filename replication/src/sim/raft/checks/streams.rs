//! Checks that a change stream has each change once and in the order of its key, that its
//! consistent points are states of the keyspace, and that each gap has a cause.

use super::model::Model;
use super::{Rules, check_banks};
use crate::bulk::{StreamChange, StreamStart};
use crate::request::Version;
use crate::sim::raft::feed::{Feed, GapRule};
use crate::sim::raft::history::Call;
use crate::sim::raft::keys::keyspace_of;
use crate::storage::{Key, Span};
use std::collections::BTreeMap;

/// No step adds more to a stream, even with its old value and its expiry.
const STEP_BYTES_MAX: u64 = 128;

/// For each key, the last state that the consumer has received, and whether it has expired since.
type Received<'a> = BTreeMap<&'a Key, (usize, bool)>;

pub(super) fn check(model: &Model<'_>, feed: &Feed, rules: &Rules) -> Result<(), String> {
    let (mut received, mut newest) = (Received::new(), Version(0));
    for page in &feed.pages {
        for it in page.changes.iter().filter(|it| rules.losses.spares(&it.change.key)) {
            newest = newest.max(it.change.version);
            let previous = received.get(&it.change.key).copied();
            let next = follow(model, (feed, rules), previous, (it, page.at_us));
            received.insert(&it.change.key, next.map_err(|reason| format!("{reason}: {it:?}"))?);
        }
        if let Some(begin_us) = page.consistent_since_us {
            check_point(model, (feed, rules), &received, (newest, begin_us))?;
        }
    }
    Ok(())
}

/// Returns whether the stream must have the write that led to a state.
fn is_owed(model: &Model<'_>, feed: &Feed, key: &Key, state: usize) -> bool {
    model
        .call(key, state)
        .is_some_and(|it| feed.has_all_changes || it.begin_us > feed.pages[0].at_us)
}

/// Returns the state of a key after a change.
fn follow(
    model: &Model<'_>,
    (feed, rules): (&Feed, &Rules),
    previous: Option<(usize, bool)>,
    (StreamChange { change, old, is_scanned }, at_us): (&StreamChange, u64),
) -> Result<(usize, bool), &'static str> {
    let (states, index) = (model.states(&change.key), model.state_at(&change.key, change.version));
    let may_expire = |state: usize| rules.clock.may_expire(states[state].value.as_ref(), at_us);
    let is_purge = states[index].version < change.version;
    let exists = match is_purge {
        true => change.value.is_none() && may_expire(index),
        false => index > 0 && states[index].has_value_of(change),
    };
    if !exists || !feed.selects(&change.key) {
        return Err("a change is invented");
    }
    let before = index - usize::from(!is_purge);
    if previous >= Some((index, is_purge)) {
        return Err("a change is repeated or out of order");
    }
    if previous.map_or(is_owed(model, feed, &change.key, before), |it| it.0 != before) {
        return Err("the change before this one is missing");
    }
    let is_old_correct = match (old, previous) {
        (None, _) => *is_scanned || !feed.has_old_values,
        (Some(old), Some((_, true))) => old.is_none(),
        (Some(None), None) if !is_purge && may_expire(before) => true,
        (Some(old), _) => *old == states[before].value,
    };
    if is_old_correct { Ok((index, is_purge)) } else { Err("the old value is wrong") }
}

/// Checks that the consumer has all writes up to its newest one, and those that were acknowledged
/// before `begin_us`.
fn check_point(
    model: &Model<'_>,
    (feed, rules): (&Feed, &Rules),
    received: &Received<'_>,
    (newest, begin_us): (Version, u64),
) -> Result<(), String> {
    let is_selected = |call: &Call| {
        call.request.transaction().is_some_and(|it| it.keys().any(|key| feed.selects(key)))
    };
    let acknowledged = model.calls.iter().rev().filter(|it| it.end_us < begin_us);
    let cut = acknowledged.fold(newest, |cut, call| {
        call.committed_version().filter(|it| *it > cut && is_selected(call)).unwrap_or(cut)
    });
    for key in model.keys(&Span::prefix(&[])).filter(|key| feed.selects(key)) {
        let index = model.state_at(key, cut);
        let is_lasting =
            model.states(key)[index].value.as_ref().is_some_and(|it| it.expires.is_none());
        let is_missing = match received.get(key) {
            Some((state, _)) => *state != index,
            None => {
                is_owed(model, feed, key, index)
                    || feed.options.start == StreamStart::Scan && is_lasting
            }
        };
        if let Some(write) = model.call(key, index).filter(|_| is_missing) {
            return Err(format!("the consistent point at {cut:?} lacks {key:?} of\n  {write}"));
        }
    }
    let value = |key: &Key| model.states(key)[received.get(key)?.0].value.clone();
    check_banks(rules, u64::MAX, |key| (feed.is_replica() && feed.selects(key)).then(|| value(key)))
}

/// Checks that the keyspace may have deleted a change that the consumer lacked at its gap.
pub(super) fn check_gap(history: &[Call], feed: &Feed, rules: &Rules) -> Result<(), String> {
    let Some((gap_us, rule)) = feed.gap else { return Ok(()) };
    let start_us = if feed.options.start == StreamStart::Oldest { 0 } else { feed.begin_us };
    let current_us =
        feed.pages.iter().rev().find_map(|it| it.consistent_since_us).unwrap_or(start_us);
    let has_cause = match rule {
        GapRule::Never => false,
        GapRule::Always => true,
        GapRule::AfterMs(keep_ms) => rules.clock.may_measure(keep_ms, gap_us - current_us),
        GapRule::AfterBytes(tablet_bytes) => {
            let calls =
                history.iter().filter(|it| it.end_us >= current_us && it.begin_us <= gap_us);
            let writes =
                calls.filter_map(|it| it.request.transaction().filter(|it| it.has_writes()));
            let steps =
                writes.flat_map(|it| &it.steps).filter(|it| keyspace_of(it.key()) == feed.keyspace);
            steps.count() as u64 * STEP_BYTES_MAX >= tablet_bytes / 2
        }
    };
    match has_cause || rules.losses.has_hit(feed.keyspace, gap_us) {
        true => Ok(()),
        false => Err(format!(
            "the gap at {gap_us} us is spurious: the consumer was current at {current_us} us, and \
             the rule is {rule:?}"
        )),
    }
}
