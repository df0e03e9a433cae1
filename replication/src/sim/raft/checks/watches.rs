//! Checks that a watch gets every change between 2 gaps once, in order.

use super::expiry::Clock;
use super::model::Model;
use crate::request::{FeedChange, Response, Version};
use crate::sim::raft::history::Call;
use std::collections::{BTreeMap, BTreeSet};

pub(super) fn check(model: &Model<'_>, clock: Clock) -> Result<(), String> {
    let mut watchers: BTreeMap<usize, Vec<&Call>> = BTreeMap::new();
    for call in model.calls.iter().filter(|it| it.response().is_some()) {
        let Some(request) = call.request.feed() else { continue };
        if let Some(Response::Gap { oldest }) = call.response()
            && request.poll.after.is_none_or(|after| after >= *oldest)
        {
            return Err(call.failure("a watch reports a gap before its start"));
        }
        watchers.entry(call.client).or_default().push(call);
    }
    let is_gap = |call: &&Call| matches!(call.response(), Some(Response::Gap { .. }));
    watchers
        .values()
        .flat_map(|calls| calls.split(is_gap))
        .try_for_each(|polls| check_polls(model, polls, clock))
}

/// Checks polls of which each continues the one before.
fn check_polls(model: &Model<'_>, polls: &[&Call], clock: Clock) -> Result<(), String> {
    let (mut received, mut start, mut last) = (BTreeSet::new(), None, None);
    for call in polls {
        let (Some(request), Some(Response::Feed(page))) = (call.request.feed(), call.response())
        else {
            continue;
        };
        let after = request.poll.after.unwrap_or(page.position);
        let positions = page.changes.iter().map(|change| change.position);
        if !([after].into_iter().chain(positions).chain([page.position])).is_sorted() {
            return Err(call.failure("a watch goes backwards"));
        }
        for &FeedChange { ref change, position, .. } in &page.changes {
            let index = model.state_at(&change.key, position);
            let state = &model.states(&change.key)[index];
            let is_late = state.version < position;
            let is_purge = is_late
                && change.value.is_none()
                && clock.may_expire(state.value.as_ref(), call.end_us);
            let is_write = state.has_value_of(change)
                && model.call(&change.key, index).is_some_and(|it| !is_late || it.is_distributed());
            let is_requested = position > after && request.poll.span.contains(change.key.stored());
            if !((is_purge || is_write)
                && is_requested
                && received.insert((&change.key, index, is_purge)))
            {
                return Err(call.failure(format!("a watch invents or repeats {change:?}")));
            }
        }
        (start, last) = (start.or(Some(after)), Some((call, &request.poll.span, page.position)));
    }
    let Some((start, (call, span, end))) = start.zip(last) else { return Ok(()) };
    let is_passed = |it: &&Call| {
        it.partition == call.partition && it.committed_version().unwrap_or(Version(u64::MAX)) <= end
    };
    let passed_us = model.calls.iter().filter(is_passed).map(|it| it.begin_us).max();
    for key in model.keys(span) {
        let last = model.state_at(key, end);
        for index in model.state_at(key, start) + 1..=last {
            let write = model.call(key, index).expect("only the initial state has no writer");
            // The position of a transaction across tablets may be after its version.
            let may_follow =
                index == last && write.is_distributed() && Some(write.end_us) >= passed_us;
            if !may_follow && !received.contains(&(key, index, false)) {
                return Err(call.failure(format!("a watch does not return {key:?} of\n  {write}")));
            }
        }
    }
    Ok(())
}
