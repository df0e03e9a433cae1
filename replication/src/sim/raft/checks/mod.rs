//! Checks the history of a Raft run: strict serializability, the totals of the banks, expiry,
//! watches and change streams.

mod expiry;
mod losses;
mod model;
mod precedence;
mod serializability;
mod streams;
#[cfg(test)]
mod tests;
mod watches;

pub(super) use expiry::Clock;
pub(super) use losses::Losses;

use super::feed::Feed;
use super::history::{Call, number_of};
use super::keys::{BANKS, partition_of};
use crate::request::{Read, ReadTarget, Request, Response, VersionedValue};
use crate::storage::Key;
use model::Model;
use std::collections::BTreeMap;

/// The circumstances of a history.
#[derive(Debug)]
pub(super) struct Rules {
    pub(super) clock: Clock,
    pub(super) losses: Losses,
    /// The records before its first operation.
    pub(super) initial: BTreeMap<Key, VersionedValue>,
}

/// An error about an operation starts with the name of its partition.
pub(super) fn check(history: &[Call], feeds: &[&Feed], rules: &Rules) -> Result<(), String> {
    history.iter().try_for_each(|call| check_totals(call, rules).map_err(|it| call.failure(it)))?;
    let calls: Vec<Call> = history.iter().flat_map(|call| rules.losses.project(call)).collect();
    let mut model = Model::new(&calls, &rules.initial);
    let streamed = feeds.iter().flat_map(|feed| feed.observations());
    let read = history.iter().flat_map(|call| rules.losses.spared_reads(call));
    serializability::check(&mut model, streamed.chain(read).collect(), rules.clock)?;
    watches::check(&model, rules.clock)?;
    feeds.iter().try_for_each(|feed| {
        let result =
            streams::check(&model, feed, rules).and(streams::check_gap(history, feed, rules));
        result.map_err(|failure| format!("{feed}: {failure}"))
    })
}

/// Checks the total of each bank of which a response has all accounts.
fn check_totals(call: &Call, rules: &Rules) -> Result<(), String> {
    let scanned = match (&call.request, call.response()) {
        (Request::Feed(_), _) => return Ok(()),
        (
            Request::Read(Read { target: ReadTarget::Span { span, .. }, .. }),
            Some(Response::Read(page)),
        ) => page.next.is_none().then_some(span),
        _ => None,
    };
    let found: BTreeMap<_, _> = call.observations().into_iter().collect();
    let is_scanned = |key: &Key| scanned.is_some_and(|span| span.contains(key.stored()));
    check_banks(rules, call.end_us, |key| {
        found.get(key).cloned().or(is_scanned(key).then_some(None))
    })
}

/// Checks the total of each bank for which `find` knows the state of every account at `at_us`.
fn check_banks(
    rules: &Rules,
    at_us: u64,
    find: impl Fn(&Key) -> Option<Option<VersionedValue>>,
) -> Result<(), String> {
    // Any partition can coordinate a transfer between 2 others.
    let is_before_losses = rules.losses.partitions.values().all(|lost_us| at_us < *lost_us);
    let is_spared = |bank: &[Key]| {
        partition_of(&bank[0]) == partition_of(&bank[1]) && rules.losses.spares(&bank[0])
    };
    for bank in BANKS.iter().filter(|bank| is_before_losses || is_spared(bank)) {
        let Some(balances) = bank.iter().map(&find).collect::<Option<Vec<_>>>() else { continue };
        let total: Option<i64> = balances.iter().map(|it| number_of(it.as_ref())).sum();
        let initial = bank.iter().map(|key| number_of(rules.initial.get(key))).sum();
        if total != initial {
            return Err(format!("the accounts {bank:?} total {total:?} instead of {initial:?}"));
        }
    }
    Ok(())
}
