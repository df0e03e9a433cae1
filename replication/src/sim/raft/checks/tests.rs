//! Histories that the checks must accept or reject.

use super::{Clock, Losses, Rules};
use crate::bulk::{StreamChange, StreamOptions, StreamStart};
use crate::request::{
    AbortCause, ChangePage, ChangesRequest, Condition, Expectation, FeedRequest, KeyChange, Level,
    LogHint, Request, Response, Step, Transaction, TransactionResult, Verdict, Version,
    VersionedValue,
};
use crate::sim::raft::feed::{Feed, GapRule, ReceivedPage};
use crate::sim::raft::history::{Call, Outcome, unique_value};
use crate::sim::raft::keys::{
    BANKS, KEYSPACES, PARTITIONS, accounts, distributed, key, marker, partition_of,
};
use crate::sim::run::wall_ms;
use crate::storage::{Key, Span};

fn rules() -> Rules {
    Rules { clock: Clock { lag_ms: Some(0) }, losses: Losses::default(), initial: [].into() }
}

fn check(history: &[Call]) -> Result<(), String> {
    super::check(history, &[], &rules())
}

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
        partition: partition_of(steps[0].key()),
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
    let failure = check(history).unwrap_err();
    assert!(failure.contains(reason), "{failure}");
}

#[test]
fn concurrent_and_unknown_writes_may_take_effect_or_not() {
    let unknown = |at_us| unfinished(put(at_us), Outcome::Unknown);
    check(&[put(10), put(20), get(21, 10), get(22, 20)]).unwrap();
    check(&[put(10), unknown(20), unknown(30), get(40, 10), get(50, 20)]).unwrap();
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
    check(&[put(10), put(20), get_at_version(19, 10), get_at_version(21, 20)]).unwrap();
    assert_fails(&[put(10), put(20), get_at_version(19, 20)], "reports another version");
    assert_fails(&[put(10), put(20), get_at_version(21, 10)], "reports another version");
}

#[test]
fn versions_that_contradict_real_time_fail() {
    assert_fails(&[Call { begin_us: 1, end_us: 2, ..put(20) }, put(10)], "ordered before");
}

#[test]
fn session_read_may_miss_only_the_operations_of_other_clients() {
    check(&[put(10), put(20), session_get(1, 30, 10)]).unwrap();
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
        let outcome = Outcome::Done(Response::Feed(page.into()));
        [
            put(10),
            put(20),
            Call { request: FeedRequest::of_log(request).into(), outcome, ..put(30) },
        ]
    };
    check(&history(&[10, 20])).unwrap();
    assert_fails(&history(&[20]), "does not return");
    assert_fails(&history(&[10, 10, 20]), "repeats");
    assert_fails(&history(&[20, 10]), "backwards");
}

/// Returns the register of a partition.
fn register_of(partition: usize) -> Key {
    key(PARTITIONS[partition], "r0")
}

fn put_step(key: Key, id: u64) -> Step {
    Step::Put { key, value: unique_value(id), expires: None }
}

fn across(call: Call) -> Call {
    Call { request: distributed(call.request.transaction().unwrap().clone()), ..call }
}

/// Like `put`, for the registers and the markers of `partitions`.
fn put_all(at_us: u64, partitions: &[usize]) -> Call {
    let keys = partitions.iter().flat_map(|it| [register_of(*it), marker(PARTITIONS[*it], at_us)]);
    across(call(
        at_us,
        keys.map(|key| put_step(key, at_us)).collect(),
        vec![None; 2 * partitions.len()],
    ))
}

/// Returns a read of the registers of partitions, each with the put that it finds, or 0.
fn get_all(at_us: u64, found: &[(usize, u64)]) -> Call {
    let reads = found
        .iter()
        .map(|&(it, id)| (Step::Get(register_of(it)), value(id, id).filter(|_| id > 0)));
    let (steps, found) = reads.unzip();
    across(call(at_us, steps, found))
}

/// Makes a call concurrent with all others.
fn slow(call: Call) -> Call {
    Call { begin_us: 0, end_us: 1000, ..call }
}

#[test]
fn half_of_a_transaction_fails_in_one_read_and_in_consecutive_ones() {
    let write = || slow(put_all(10, &[0, 3]));
    check(&[write(), get_all(20, &[(0, 0), (3, 0)]), get_all(30, &[(0, 10), (3, 10)])]).unwrap();
    check(&[write(), get_all(20, &[(0, 10)]), get_all(21, &[(3, 0)])]).unwrap();
    assert_fails(&[write(), get_all(20, &[(0, 10), (3, 0)])], "a part of this write");
    assert_fails(&[write(), get_all(20, &[(0, 10)]), get_all(30, &[(3, 0)])], "cycle");
    assert_fails(&[put_all(10, &[0, 3]), get_all(20, &[(0, 0), (3, 0)])], "stale");
}

#[test]
fn reads_that_disagree_on_the_order_of_independent_writes_fail() {
    let history = [
        put_all(10, &[0]),
        put_all(20, &[1]),
        get_all(30, &[(0, 0), (1, 20)]),
        get_all(40, &[(0, 10), (1, 0)]),
    ]
    .map(slow);
    check(&history[..3]).unwrap();
    assert_fails(&history, "cycle");
}

#[test]
fn serializable_history_that_reverses_real_time_fails() {
    assert_fails(
        &[put_all(10, &[0]), put_all(20, &[1]), slow(get_all(30, &[(0, 0), (1, 20)]))],
        "cycle",
    );
}

#[test]
fn write_skew_fails() {
    let write = |id, read, written, found| {
        let steps = vec![Step::Get(register_of(read)), put_step(register_of(written), id)];
        slow(across(call(id, steps, vec![found, None])))
    };
    check(&[write(10, 0, 1, None), write(20, 1, 0, value(10, 10))]).unwrap();
    assert_fails(&[write(10, 0, 1, None), write(20, 1, 0, None)], "where its result is");
}

fn get_marker(at_us: u64, partition: usize, id: u64) -> Call {
    call(at_us, vec![Step::Get(marker(PARTITIONS[partition], id))], vec![value(id, id)])
}

#[test]
fn aborted_transaction_that_takes_effect_fails() {
    let result =
        TransactionResult { verdict: Verdict::Aborted(AbortCause::Conflict), version: Version(0) };
    let aborted =
        Call { outcome: Outcome::Done(Response::Transaction(result)), ..put_all(10, &[0, 1]) };
    assert_fails(&[aborted, get_marker(20, 1, 10)], "failed took effect");
}

#[test]
fn wrong_total_across_keyspaces_fails() {
    let steps: Vec<Step> = BANKS.last().unwrap().iter().cloned().map(Step::Get).collect();
    let found = vec![value(1, 1).map(|it| VersionedValue { value: "1".into(), ..it }); steps.len()];
    assert_fails(&[across(call(10, steps, found))], "total Some(5)");
}

#[test]
fn value_that_expires_early_or_late_fails() {
    let expires = Some(wall_ms(500_000));
    let write = || {
        call(10, vec![Step::Put { key: register(), value: unique_value(10), expires }], vec![None])
    };
    let read = |at_us, is_found: bool| {
        let found = value(10, 10).filter(|_| is_found).map(|it| VersionedValue { expires, ..it });
        call(at_us, vec![Step::Get(register())], vec![found])
    };
    check(&[write(), read(400_000, true), read(600_000, false)]).unwrap();
    assert_fails(&[write(), read(400_000, false)], "another version");
    assert_fails(&[write(), read(600_000, true)], "matches no state");
}

#[test]
fn recovery_excuses_only_its_own_partitions_and_the_transactions_that_they_coordinate() {
    let passes = |lost: usize, write: Call| {
        let mut rules = rules();
        rules.losses.partitions.insert(PARTITIONS[lost], 18);
        super::check(&[write, get_marker(20, 1, 10), get_all(30, &[(2, 0)])], &[], &rules).is_ok()
    };
    let write = || put_all(10, &[0, 1, 2, 3]);
    let unknown = || unfinished(write(), Outcome::Unknown);
    assert!(passes(2, write()) && passes(0, unknown()));
    assert!(!passes(0, write()) && !passes(3, unknown()));
}

#[test]
fn acknowledgement_of_a_lost_coordinator_does_not_prove_its_writes() {
    let mut rules = rules();
    rules.losses.partitions.insert(PARTITIONS[0], 12);
    super::check(&[put_all(10, &[0, 1]), get_all(30, &[(1, 0)])], &[], &rules).unwrap();
}

#[test]
fn response_that_a_recovery_excuses_still_proves_the_writes_that_it_has_read() {
    let mut rules = rules();
    rules.losses.partitions.insert(PARTITIONS[1], 18);
    let steps = vec![put_step(register_of(1), 20), Step::Get(register())];
    let witness = across(call(20, steps, vec![None, value(10, 10)]));
    let mut swap = put(30);
    let Request::Transaction(transaction) = &mut swap.request else { unreachable!() };
    let expectation = Expectation::Version(Version(10));
    transaction.conditions.push(Condition { key: register(), expectation });
    let history = [unfinished(put(10), Outcome::Unknown), swap, witness];
    super::check(&history, &[], &rules).unwrap();
    super::check(&history[..2], &[], &rules).unwrap_err();
}

/// Returns a stream from the first write with these puts, and a consistent point.
fn feed(puts: &[(Key, u64)], consistent_since_us: u64) -> Feed {
    let changes = puts.iter().cloned().map(|(key, id)| {
        let change =
            KeyChange { key, version: Version(id), value: Some(unique_value(id)), expires: None };
        StreamChange { change, old: None, is_scanned: false }
    });
    let page = ReceivedPage {
        changes: changes.collect(),
        at_us: 100,
        consistent_since_us: Some(consistent_since_us),
    };
    Feed {
        has_all_changes: true,
        pages: vec![page],
        ..Feed::new(KEYSPACES[0], StreamOptions::default(), 0)
    }
}

/// Returns the failure of a stream of 2 puts and a transaction, or an empty string.
fn stream_failure(feed: &Feed) -> String {
    super::check(&[put(10), put(20), put_all(30, &[1, 2])], &[feed], &rules())
        .err()
        .unwrap_or_default()
}

#[test]
fn stream_that_omits_repeats_or_invents_a_change_fails() {
    let failure = |ids: &[u64]| {
        stream_failure(&feed(&Vec::from_iter(ids.iter().map(|id| (register(), *id))), 28))
    };
    assert_eq!(failure(&[10, 20]), "");
    assert!(failure(&[20]).contains("is missing"));
    assert!(failure(&[10]).contains("consistent point"));
    assert!(failure(&[10, 20, 10]).contains("repeated"));
    assert!(failure(&[10, 15]).contains("invented"));
}

#[test]
fn consistent_point_within_a_transaction_or_without_a_scanned_key_fails() {
    let half = feed(&[(register(), 10), (register(), 20), (register_of(1), 30)], 0);
    assert!(stream_failure(&half).contains("consistent point"));
    let mut empty = Feed { has_all_changes: false, ..feed(&[], 28) };
    assert_eq!(stream_failure(&empty), "");
    empty.options.start = StreamStart::Scan;
    assert!(stream_failure(&empty).contains("consistent point"));
}

#[test]
fn wrong_old_value_spurious_gap_and_differing_replica_fail() {
    let mut feed = feed(&[(register(), 10), (register(), 20)], 28);
    feed.check_equals(&[(register(), value(20, 20).unwrap())].into()).unwrap();
    feed.check_equals(&[].into()).unwrap_err();
    for (rule, is_spurious) in [
        (GapRule::Never, true),
        (GapRule::AfterMs(900), true),
        (GapRule::AfterBytes(9000), true),
        (GapRule::AfterMs(300), false),
        (GapRule::AfterBytes(100), false),
    ] {
        feed.gap = Some((500_000, rule));
        assert_eq!(stream_failure(&feed).contains("spurious"), is_spurious, "{rule:?}");
    }
    feed.pages[0].changes[1].old = Some(None);
    assert!(stream_failure(&feed).contains("old value"));
}
