//! Checks the history of a Raft run: linearizability, the bank's total, watches and expiry.

use super::history::{Call, Partition, number_of};
use super::linearizability;
use super::model::Model;
use super::workload::{EXPIRING, accounts, reads_all_accounts};
use crate::request::{KeyChange, Request, Response, Step};
use crate::sim::run::wall_ms;
use std::collections::BTreeMap;

/// The error of the time by which a node decides expiry, if no clock jumps.
const EXPIRY_SLACK_MS: u64 = 20;

/// Checks each partition. An error starts with the partition's name. Values may expire late by
/// `time_lag_ms`, and expiry is not checked without it.
pub(super) fn check(history: &[Call], time_lag_ms: Option<u64>) -> Result<(), String> {
    let mut partitions: BTreeMap<Partition, Vec<&Call>> = BTreeMap::new();
    for call in history {
        partitions.entry(call.partition).or_default().push(call);
    }
    for (partition, calls) in partitions {
        let result = match partition {
            EXPIRING => time_lag_ms.map_or(Ok(()), |lag_ms| check_expiry(&calls, lag_ms)),
            _ => calls.iter().try_for_each(|call| check_total(call)).and_then(|()| {
                let model = linearizability::check(&calls)?;
                calls.iter().try_for_each(|call| check_changes(&model, call))
            }),
        };
        result.map_err(|failure| format!("{:?} {}: {failure}", partition.0, partition.1))?;
    }
    Ok(())
}

/// Checks that a response with all accounts has the bank's total. Accounts start empty and may be
/// overdrawn, so the total is 0.
fn check_total(call: &Call) -> Result<(), String> {
    if !reads_all_accounts(call) {
        return Ok(());
    }
    let accounts = accounts(call.partition);
    let balances = call.observations().into_iter().filter(|(key, _)| accounts.contains(key));
    match balances.map(|(_, value)| number_of(value.as_ref())).sum::<Option<i64>>() {
        Some(0) => Ok(()),
        total => Err(format!("the accounts total {total:?} instead of 0\n  {call}")),
    }
}

/// Checks that a page of a watch has exactly the changes between its two versions, in order.
fn check_changes(model: &Model, call: &Call) -> Result<(), String> {
    let Request::Changes(request) = &call.request else { return Ok(()) };
    let page = match call.response() {
        Some(Response::Changes(page)) => page,
        Some(Response::Gap { oldest }) if request.after.is_none_or(|it| it >= *oldest) => {
            return Err(format!("a watch reports a gap before its start\n  {call}"));
        }
        _ => return Ok(()),
    };
    let after = request.after.unwrap_or(page.version);
    if page.version < after || !page.changes.is_sorted_by_key(|change| change.version) {
        return Err(format!("a watch goes backwards\n  {call}"));
    }
    let mut expected = model.changes(&request.span);
    expected.retain(|change| after < change.version && change.version <= page.version);
    // The order within a transaction is not specified.
    let mut changes: Vec<&KeyChange> = page.changes.iter().collect();
    changes.sort_by_key(|change| (change.version, &change.key));
    match changes.into_iter().eq(&expected) {
        true => Ok(()),
        false => Err(format!("a watch does not return the changes {expected:?}\n  {call}")),
    }
}

/// Checks that a key that is written once is visible from its acknowledgement to its expiry, and
/// never after that.
fn check_expiry(calls: &[&Call], time_lag_ms: u64) -> Result<(), String> {
    let mut writes = BTreeMap::new();
    for call in calls {
        if let Request::Transaction(transaction) = &call.request
            && let [Step::Put { key, expires: Some(expires), .. }] = &transaction.steps[..]
        {
            writes.insert(key, (*call, *expires));
        }
    }
    for read in calls.iter().filter(|call| !call.request.has_writes()) {
        for (key, value) in read.observations() {
            let Some((write, expires)) = writes.get(&key) else { continue };
            let is_expired = wall_ms(read.begin_us) > expires + EXPIRY_SLACK_MS + time_lag_ms;
            let is_live = write.committed_version().is_some()
                && write.end_us < read.begin_us
                && wall_ms(read.end_us) + EXPIRY_SLACK_MS < *expires;
            match value {
                Some(_) if is_expired => return Err(format!("a value outlives its TTL\n  {read}")),
                None if is_live && !read.is_session_read() => {
                    return Err(format!(
                        "a value is absent before it expires\n  {write}\n  {read}"
                    ));
                }
                _ => {}
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::history::{Outcome, unique_value};
    use super::super::workload::{PARTITIONS, key};
    use super::*;
    use crate::request::{
        ChangePage, ChangesRequest, Level, LogHint, Transaction, TransactionResult, Verdict,
        Version, VersionedValue,
    };
    use crate::storage::{Key, Span};

    fn register() -> Key {
        key(PARTITIONS[0], "r0")
    }

    fn value(id: u64, version: u64) -> Option<VersionedValue> {
        Some(VersionedValue { value: unique_value(id), version: Version(version), expires: None })
    }

    /// Returns a transaction of its own client that lasts for 5 microseconds.
    fn call(begin_us: u64, steps: Vec<Step>, found: Vec<Option<VersionedValue>>) -> Call {
        let (verdict, version) = (Verdict::Committed(found), Version(begin_us));
        Call {
            id: begin_us,
            client: begin_us as usize,
            partition: PARTITIONS[0],
            request: Request::Transaction(Transaction::new(Vec::new(), steps)),
            begin_us,
            end_us: begin_us + 5,
            outcome: Outcome::Done(Response::Transaction(TransactionResult { verdict, version })),
        }
    }

    /// Returns a put whose id and version equal its start time.
    fn put(at_us: u64) -> Call {
        let step = Step::Put { key: register(), value: unique_value(at_us), expires: None };
        call(at_us, vec![step], vec![None])
    }

    /// Returns a read that finds the put of `put_us`.
    fn get(at_us: u64, put_us: u64) -> Call {
        Call { outcome: get_at_version(put_us, put_us).outcome, ..get_at_version(at_us, put_us) }
    }

    /// Like `get`, but the read reports its start time as its version.
    fn get_at_version(at_us: u64, put_us: u64) -> Call {
        call(at_us, vec![Step::Get(register())], vec![value(put_us, put_us)])
    }

    fn session_get(client: usize, at_us: u64, put_us: u64) -> Call {
        let mut call = Call { client, ..get(at_us, put_us) };
        if let Request::Transaction(transaction) = &mut call.request {
            transaction.level = Level::ONE;
        }
        call
    }

    fn unfinished(call: Call, outcome: Outcome) -> Call {
        Call { outcome, end_us: u64::MAX, ..call }
    }

    #[track_caller]
    fn assert_fails(history: &[Call], reason: &str) {
        let failure = check(history, Some(0)).unwrap_err();
        assert!(failure.contains(reason), "{failure}");
    }

    #[test]
    fn concurrent_and_unknown_writes_may_take_effect_or_not() {
        let unknown = |at_us| unfinished(put(at_us), Outcome::Unknown);
        check(&[put(10), put(20), get(21, 10), get(22, 20)], Some(0)).unwrap();
        check(&[put(10), unknown(20), unknown(30), get(40, 10), get(50, 20)], Some(0)).unwrap();
    }

    #[test]
    fn reads_of_old_future_and_refused_values_fail() {
        assert_fails(&[put(10), put(20), get(30, 10)], "stale");
        let unknown = unfinished(put(20), Outcome::Unknown);
        assert_fails(&[put(10), unknown, get(30, 20), get(40, 10)], "stale");
        assert_fails(&[get(10, 20), put(20)], "ordered before");
        assert_fails(&[put(10), get(20, 11)], "matches no state");
        assert_fails(&[unfinished(put(10), Outcome::Refused), get(20, 10)], "failed took effect");
    }

    #[test]
    fn read_that_reports_an_earlier_or_later_version_than_its_data_fails() {
        check(&[put(10), put(20), get_at_version(19, 10), get_at_version(21, 20)], None).unwrap();
        assert_fails(&[put(10), put(20), get_at_version(19, 20)], "reports another version");
        assert_fails(&[put(10), put(20), get_at_version(21, 10)], "reports another version");
    }

    #[test]
    fn versions_that_contradict_real_time_fail() {
        assert_fails(&[Call { begin_us: 1, end_us: 2, ..put(20) }, put(10)], "ordered before");
    }

    #[test]
    fn session_read_may_miss_only_the_operations_of_other_clients() {
        check(&[put(10), put(20), session_get(1, 30, 10)], Some(0)).unwrap();
        assert_fails(&[put(10), put(20), session_get(20, 30, 10)], "session read is stale");
        let reads = [session_get(1, 30, 20), session_get(1, 40, 10)];
        assert_fails(&[&[put(10), put(20)], &reads[..]].concat(), "session read is stale");
    }

    #[test]
    fn increment_that_applies_twice_fails() {
        let step = Step::Increment { key: key(PARTITIONS[0], "c0"), delta: 1, expires: None };
        let sum = VersionedValue { value: "2".into(), version: Version(10), expires: None };
        assert_fails(&[call(10, vec![step], vec![Some(sum)])], "where its result is");
    }

    #[test]
    fn wrong_total_fails() {
        let steps = accounts(PARTITIONS[0]).map(Step::Get).to_vec();
        let mut found = vec![None; steps.len()];
        found[0] = Some(VersionedValue { value: "7".into(), version: Version(1), expires: None });
        assert_fails(&[call(10, steps, found)], "total Some(7)");
    }

    #[test]
    fn watch_that_omits_or_repeats_a_change_fails() {
        let history = |ids: &[u64]| {
            let change = |id: &u64| KeyChange {
                key: register(),
                version: Version(*id),
                value: Some(unique_value(*id)),
                expires: None,
            };
            let changes = ids.iter().map(change).collect();
            let page = ChangePage { changes, version: Version(20), hint: LogHint::default() };
            let request = ChangesRequest::new(Span::prefix(register().stored()), Some(Version(0)));
            let outcome = Outcome::Done(Response::Changes(page));
            [put(10), put(20), Call { request: Request::Changes(request), outcome, ..put(30) }]
        };
        check(&history(&[10, 20]), Some(0)).unwrap();
        assert_fails(&history(&[20]), "does not return");
        assert_fails(&history(&[10, 10, 20]), "does not return");
        assert_fails(&history(&[20, 10]), "backwards");
    }
}
