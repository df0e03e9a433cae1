//! Verdicts, retries, expiry, watches, snapshots and dropped keyspaces.

use super::fixture::{Fixture, SECOND_US, increment_step, oak, put_step, steps};
use crate::common::{TestCluster, key, raft_with};
use bytes::Bytes;
use treering_replication::base::ids::NodeId;
use treering_replication::cluster::{Command, RAFT, RETRY_MS};
use treering_replication::raft::RaftLimits;
use treering_replication::request::{
    ChangePage, ChangesRequest, Condition, Expectation, Level, Request, RequestError, Response,
    Step, Transaction, VALUE_BYTES_MAX, Verdict, Version, VersionedValue,
};
use treering_replication::storage::{ColumnFamily, Span, StoreRequest};
use treering_replication::version::OperationId;

fn watch(after: Option<Version>) -> Request {
    Request::Changes(ChangesRequest::new(Span::partition(b"tree"), after))
}

fn changes(response: Response) -> ChangePage {
    let Response::Changes(page) = response else { panic!("no changes: {response:?}") };
    page
}

#[test]
fn failed_condition_writes_nothing_and_returns_the_current_values() {
    let mut it = Fixture::new(3);
    let version = it.put(1, &oak(), "leaf").unwrap();
    let (elm, value) = (key("tree", "elm"), Bytes::from("leaf"));
    let found = Some(VersionedValue { value: value.clone(), version, expires: None });
    for (expectation, holds) in [
        (Expectation::Absent, false),
        (Expectation::Version(Version(version.0 - 1)), false),
        (Expectation::Value("root".into()), false),
        (Expectation::Present, true),
        (Expectation::Version(version), true),
        (Expectation::Value(value), true),
    ] {
        let is_new = Condition { key: elm.clone(), expectation: Expectation::Absent };
        let conditions = vec![is_new, Condition { key: oak(), expectation }];
        let result = it.transact(2, Transaction::new(conditions, vec![put_step(&elm, "bud")]));
        let expected = match holds {
            true => Verdict::Committed(vec![None]),
            false => Verdict::ConditionFailed { index: 1, current: vec![None, found.clone()] },
        };
        assert_eq!(result.unwrap().verdict, expected);
        assert_eq!(it.get(3, &elm).is_some(), holds);
        it.transact(3, steps([Step::Delete(elm.clone())])).unwrap();
    }
}

#[test]
fn failed_increment_undoes_its_transaction() {
    let mut it = Fixture::new(3);
    let elm = key("tree", "elm");
    for (stored, delta, verdict) in [
        ("9223372036854775807", 1, Verdict::Overflow(1)),
        ("-9223372036854775808", -1, Verdict::Overflow(1)),
        ("9223372036854775808", -1, Verdict::NotACounter(1)),
        ("1.5", 1, Verdict::NotACounter(1)),
        ("", 1, Verdict::NotACounter(1)),
    ] {
        it.put(1, &oak(), stored).unwrap();
        let result = it.transact(2, steps([put_step(&elm, "bud"), increment_step(&oak(), delta)]));
        assert_eq!(result.unwrap().verdict, verdict, "{stored:?}");
        assert_eq!([it.get(3, &oak()).unwrap(), it.get(3, &elm).unwrap_or_default()], [stored, ""]);
    }
    it.transact(1, steps([increment_step(&elm, i64::MIN), increment_step(&elm, 1)])).unwrap();
    assert_eq!(it.get(2, &elm).unwrap(), "-9223372036854775807");
}

#[test]
fn largest_value_is_replicated_and_too_large_a_result_is_refused() {
    let mut it = Fixture::new(3);
    it.transact(2, steps([put_step(&oak(), vec![b'x'; VALUE_BYTES_MAX])])).unwrap();
    assert_eq!(it.get(3, &oak()).unwrap().len(), VALUE_BYTES_MAX);
    let mut all = vec![Step::Get(oak()); 3];
    all.push(Step::Delete(oak()));
    assert_eq!(it.transact(1, steps(all)).unwrap().verdict, Verdict::ResultTooLarge);
    assert!((1..=3).all(|node| it.records(node).len() == 1));
}

#[test]
fn retry_returns_the_first_result_after_a_failover_until_it_is_too_old() {
    let mut it = Fixture::new(3);
    let [leader, follower, _] = it.replicas()[..] else { unreachable!() };
    let mut transaction = steps([increment_step(&oak(), 5)]);
    transaction.operation = OperationId(7);
    let first = it.transact(leader, transaction.clone()).unwrap();
    it.mini.stop(NodeId(leader), true, 0);
    it.mini.advance_time(3 * SECOND_US);
    transaction.age_ms = Some(3000);
    assert_eq!(it.transact(follower, transaction.clone()), Ok(first));
    transaction.age_ms = Some(RETRY_MS + 1);
    assert_eq!(it.transact(follower, transaction), Err(RequestError::Forgotten));
    assert_eq!(it.get(follower, &oak()).unwrap(), "5");
}

#[test]
fn expired_key_is_absent_then_purged_and_watched_as_a_deletion() {
    let mut it = Fixture::new(3);
    let expires = Some(it.mini.wall_ms(NodeId(1)) + 2000);
    let put = Step::Put { key: oak(), value: "leaf".into(), expires };
    let version = it.transact(1, steps([put])).unwrap().version;
    it.put(1, &key("tree", "elm"), "bud").unwrap();
    it.mini.advance_time(1_900_000);
    assert_eq!(it.get(2, &oak()).unwrap(), "leaf");
    it.mini.advance_time(101_000);
    assert_eq!(it.get(2, &oak()), None);
    it.wait_until(|it| (1..=3).all(|node| it.records(node).len() == 1));
    let page = changes(it.execute(3, watch(Some(version))));
    let events: Vec<_> = page.changes.into_iter().map(|it| (it.key, it.value)).collect();
    assert_eq!(events, [(key("tree", "elm"), Some("bud".into())), (oak(), None)]);
}

#[test]
fn watch_waits_for_the_next_change_in_its_range() {
    let mut it = Fixture::new(4);
    let node = it.others(&it.replicas())[0];
    it.put(1, &oak(), "before").unwrap();
    let start = changes(it.execute(node, watch(None)));
    assert_eq!(start.changes, []);
    let id = it.mini.submit(node, it.keyspace, watch(Some(start.version)));
    it.put(1, &key("other", ""), "unrelated").unwrap();
    let (version, written_us) = (it.put(1, &oak(), "after").unwrap(), it.mini.now_us);
    let page = changes(it.mini.wait(id));
    assert_eq!(page.changes.iter().map(|it| it.version).collect::<Vec<_>>(), [version]);
    assert!(it.mini.now_us < written_us + 200_000);
}

#[test]
fn truncated_log_gives_a_replica_a_snapshot_and_a_watch_a_gap() {
    const LIMITS: RaftLimits =
        RaftLimits { retained_log_bytes: 200, retained_log_us: 1000, page_bytes: 200 };
    let mut it = Fixture::with(TestCluster::new(|_| raft_with(LIMITS), 3), RAFT, 3, 1);
    let [leader, _, lagging] = it.replicas()[..] else { unreachable!() };
    let first = it.put(leader, &oak(), "leaf").unwrap();
    it.mini.stop(NodeId(lagging), false, 0);
    it.transact(leader, steps([Step::Delete(oak())])).unwrap();
    for number in 0..100 {
        it.put(leader, &key("tree", &number.to_string()), "leaf").unwrap();
        it.mini.advance_time(100_000);
    }
    it.mini.start(NodeId(lagging));
    it.wait_until(|it| it.records(lagging) == it.records(leader));
    assert!(it.gauge("raft snapshots") > 0);
    let response = it.execute(leader, watch(Some(first)));
    let Response::Gap { oldest } = response else { panic!("no gap: {response:?}") };
    changes(it.execute(leader, watch(Some(oldest))));
}

#[test]
fn dropping_the_keyspace_ends_its_requests_and_deletes_its_data() {
    let mut it = Fixture::new(3);
    let version = it.put(1, &oak(), "leaf").unwrap();
    it.mini.partition(&[1], &[2, 3]);
    it.mini.partition(&[2], &[3]);
    let write = Request::Transaction(steps([put_step(&oak(), "bud")]));
    let mut ids = Vec::new();
    for node in 1..=3 {
        for request in [write.clone(), watch(Some(version))] {
            ids.push(it.mini.submit(node, it.keyspace, request));
        }
    }
    it.mini.command(&Command::DropKeyspace(it.keyspace));
    it.mini.broadcast_state();
    for id in ids {
        let response = it.mini.take_response(id);
        assert!(matches!(response, Some(Response::Error(_))), "{response:?}");
    }
    it.heal();
    for node in 1..=3 {
        assert_eq!(it.records(node), []);
        assert_eq!(it.stored(node, ColumnFamily::EngineState(it.keyspace)), []);
    }
}

#[test]
fn session_token_that_the_tablet_never_reached_is_rejected() {
    let mut it = Fixture::new(3);
    let version = it.put(1, &oak(), "leaf").unwrap();
    for node in 1..=3 {
        assert_eq!(it.read(node, &oak(), (Level::ONE, version)).unwrap().1, version);
        let error = it.read(node, &oak(), (Level::ONE, Version(version.0 + 1))).unwrap_err();
        assert!(error.to_string().contains("is ahead of the tablet"), "{error}");
    }
}

#[test]
fn follower_of_a_busy_tablet_needs_a_snapshot_only_after_a_long_outage_or_a_huge_log() {
    const LIMITS: RaftLimits =
        RaftLimits { retained_log_bytes: 1000, retained_log_us: 30 * SECOND_US, page_bytes: 2000 };
    for (put_count, down_s, snapshot_count) in [(50, 20, 0), (50, 50, 1), (150, 20, 1)] {
        let mut it = Fixture::with(TestCluster::new(|_| raft_with(LIMITS), 3), RAFT, 3, 1);
        let [leader, _, follower] = it.replicas()[..] else { unreachable!() };
        it.mini.stop(NodeId(follower), false, 0);
        for _ in 0..put_count {
            it.put(leader, &oak(), &"x".repeat(1000)).unwrap();
        }
        it.mini.advance_time(down_s * SECOND_US);
        it.mini.start(NodeId(follower));
        it.wait_until(|it| it.records(follower) == it.records(leader));
        it.mini.advance_time(SECOND_US);
        assert_eq!(it.gauge("raft snapshots"), snapshot_count, "{put_count} puts, {down_s} s");
        let state = it.stored(leader, ColumnFamily::EngineState(it.keyspace));
        let entry_count = state.iter().filter(|(_, value)| value.len() > 1000).count();
        assert!(entry_count < 5, "the leader still has {entry_count} entries");
    }
}

#[test]
fn leader_repeats_a_read_of_its_log_that_has_no_result() {
    let mut it = Fixture::new(3);
    let [leader, other, follower] = it.replicas()[..] else { unreachable!() };
    it.mini.stop(NodeId(follower), false, 0);
    for _ in 0..100 {
        it.put(leader, &oak(), "leaf").unwrap();
    }
    // New processes have the old entries only in their stores.
    for node in [other, leader] {
        it.restart(node);
    }
    it.wait_until(|it| it.gauge("raft leaders") == 1);
    it.mini.advance_time(5 * SECOND_US);
    for node in [other, leader] {
        it.mini.stuck.insert(NodeId(node), |request| {
            matches!(request, StoreRequest::Scan(ColumnFamily::EngineState(_), ..))
        });
    }
    it.mini.start(NodeId(follower));
    it.mini.advance_time(3 * SECOND_US);
    assert!(it.records(follower).is_empty(), "no read of the log was lost");
    it.mini.stuck.clear();
    it.wait_until(|it| it.records(follower) == it.records(leader));
    assert_eq!(it.gauge("raft snapshots"), 0);
}
