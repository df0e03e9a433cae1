//! Transactions across tablets.

use super::fixture::{Fixture, SECOND_US, increment_step, put_step, steps};
use crate::change_stream;
use crate::common::{TestCluster, invalid_message, key, set_weight};
use treering_replication::base::ids::{NodeId, TabletId};
use treering_replication::cluster::{Command, RAFT, Settings};
use treering_replication::request::{
    AbortCause, Condition, DistributedTransaction, Expectation, Request, Response, Step,
    Transaction, Verdict,
};
use treering_replication::storage::{ColumnFamily, Key, StoreError, StoreRequest};
use treering_replication::version::OperationId;

pub(super) fn replicas_of(it: &Fixture, key: &Key) -> Vec<NodeId> {
    let keyspace = it.mini.cluster.keyspace(it.keyspace).unwrap();
    keyspace.tablet(keyspace.tablet_of(key.token())).members().read.to_vec()
}

/// Returns a key whose tablet has `leader`.
pub(super) fn key_led_by(it: &Fixture, leader: u64) -> Key {
    let mut keys = (0..1000).map(|number| key(&format!("account {number}"), ""));
    keys.find(|key| replicas_of(it, key)[0].0 == leader).unwrap()
}

fn across(it: &Fixture, operation: u64, mut transaction: Transaction) -> Request {
    transaction.operation = OperationId(operation);
    DistributedTransaction::within(it.keyspace, transaction).into()
}

pub(super) fn increments(it: &Fixture, operation: u64, keys: &[Key]) -> Request {
    across(it, operation, steps(Vec::from_iter(keys.iter().map(|key| increment_step(key, 1)))))
}

#[track_caller]
fn verdict(response: Response) -> Verdict {
    let Response::Transaction(result) = response else { panic!("{response:?}") };
    result.verdict
}

#[track_caller]
pub(super) fn assert_committed(response: Response) {
    let verdict = verdict(response);
    assert!(matches!(verdict, Verdict::Committed(_)), "{verdict:?}");
}

/// Submits a request to node 1, and delivers only its first `count` messages. Returns whether it
/// has completed. The other messages remain in `held`.
pub(super) fn run_partly(it: &mut Fixture, request: Request, count: usize) -> bool {
    let nodes = it.others(&[]);
    it.mini.partition(&nodes, &nodes);
    let id = it.mini.submit(1, it.keyspace, request);
    for _ in 0..count {
        let (from, to, message) = it.mini.held.remove(0);
        it.mini.deliver(from, to, message);
    }
    it.mini.cut.clear();
    it.mini.take_response(id).is_some()
}

#[test]
fn crash_after_any_message_leaves_all_or_nothing_within_10_s_and_a_retry_applies_once() {
    for victim in [1, 2] {
        let mut outcomes = Vec::new();
        for count in 0.. {
            let mut it = Fixture::extended(3, 3, 4);
            let keys = [1, 2, 3].map(|leader| key_led_by(&it, leader));
            let request = increments(&it, 7, &keys);
            let is_complete = run_partly(&mut it, request.clone(), count);
            it.mini.stop(NodeId(victim), true, 0);
            it.mini.advance_time(10 * SECOND_US);
            assert_eq!(it.gauge("raft intents"), 0, "after {count} messages");
            let values = keys.each_ref().map(|key| it.get(3, key));
            assert!(values.iter().all(|value| *value == values[0]), "{count}: {values:?}");
            outcomes.push(values[0].is_some());
            assert_committed(it.execute(3, request));
            for (from, to, message) in std::mem::take(&mut it.mini.held) {
                it.mini.deliver(from, to, message);
            }
            assert_eq!(keys.each_ref().map(|key| it.get(3, key).unwrap()), ["1"; 3]);
            if is_complete {
                break;
            }
        }
        assert!(outcomes.is_sorted() && outcomes.ends_with(&[true]), "{outcomes:?}");
        assert_eq!(outcomes[0], victim != 1, "only a live coordinator continues");
    }
}

type Failure = fn(&StoreRequest) -> Option<StoreError>;

/// Makes a participant's reads fail for `failure_s` after it has voted for 2 transactions. Returns
/// how many of their changes there have the old value.
fn old_value_count(factor: u16, fail: Failure, failure_s: u64) -> usize {
    let mut it = Fixture::extended(3, factor, 4);
    change_stream::keep_changes(&mut it, true);
    let home = key_led_by(&it, 1);
    let mut pairs = (0..1000).map(|number| ["a", "b"].map(|sort| key(&number.to_string(), sort)));
    let keys = pairs.find(|keys| replicas_of(&it, &keys[0])[0] == NodeId(2)).unwrap();
    for key in &keys {
        it.put(2, key, "41").unwrap();
    }
    it.mini.partition(&[1, 2, 3], &[1, 2, 3]);
    for (operation, key) in (7..).zip(&keys) {
        it.mini.submit(1, it.keyspace, increments(&it, operation, &[home.clone(), key.clone()]));
    }
    while !it.mini.held.is_empty() {
        if it.gauge_on(2, "raft intents") == 2 {
            it.mini.failing.insert(NodeId(2), fail);
        }
        let (from, to, message) = it.mini.held.remove(0);
        it.mini.deliver(from, to, message);
    }
    assert_eq!(it.gauge_on(2, "raft intents"), 2);
    it.mini.cut.clear();
    it.mini.advance_time(failure_s * SECOND_US);
    it.mini.failing.clear();
    it.mini.advance_time(SECOND_US);
    assert_eq!(it.gauge("raft intents"), 0);
    let (mut changes, _) = change_stream::read(&mut it, Default::default()).unwrap();
    changes.retain(|it| it.change.value.as_deref() == Some(b"42"));
    assert_eq!(changes.len(), 2);
    changes.into_iter().filter_map(|it| it.old?).filter(|old| old.value == "41").count()
}

#[test]
fn commit_loses_its_old_value_only_if_no_replica_can_read_it() {
    fn reads_records(request: &StoreRequest) -> bool {
        matches!(request, StoreRequest::Read(ColumnFamily::Records(_), ..))
    }
    let corrupt: Failure = |it| reads_records(it).then_some(StoreError::Corruption);
    let failed: Failure = |it| reads_records(it).then_some(StoreError::Failed);
    for fail in [corrupt, failed] {
        assert_eq!(old_value_count(3, fail, 12), 2);
        assert_eq!([4, 6, 12].map(|failure_s| old_value_count(1, fail, failure_s)), [2, 1, 0]);
    }
}

#[test]
fn write_does_not_join_an_open_read_with_its_operation_id() {
    let mut it = Fixture::extended(3, 3, 4);
    let keys = [1, 2].map(|leader| key_led_by(&it, leader));
    let read = across(&it, 7, steps(keys.clone().map(Step::Get)));
    assert!(!run_partly(&mut it, read, 0));
    assert_committed(it.execute(1, increments(&it, 7, &keys)));
    assert_eq!(it.get(3, &keys[1]).as_deref(), Some("1"));
}

#[test]
fn replaying_all_messages_changes_nothing() {
    let mut it = Fixture::extended(3, 3, 4);
    let keys = [1, 2].map(|leader| key_led_by(&it, leader));
    it.mini.sent = Some(Vec::new());
    assert_committed(it.execute(1, increments(&it, 7, &keys)));
    let sent = it.mini.sent.take().unwrap();
    it.put(2, &keys[1], "later").unwrap();
    // The coordinator would abort the second intent before the commit arrives again.
    it.mini.cut.insert((NodeId(2), NodeId(1)));
    let mut intent_count = 0;
    for (from, to, message) in sent.into_iter().filter(|sent| sent.1 == NodeId(2)) {
        it.mini.deliver(from, to, message);
        intent_count += it.gauge("raft intents");
    }
    it.heal();
    assert!(intent_count > 0 && it.gauge("raft intents") == 0);
    assert_eq!(it.get(1, &keys[1]).unwrap(), "later");
}

#[test]
fn transactions_that_lock_in_opposite_orders_all_commit_without_a_timeout() {
    let mut it = Fixture::extended(3, 3, 4);
    let mut keys = [1, 2, 3].map(|leader| key_led_by(&it, leader));
    it.mini.partition(&[1, 2, 3], &[1, 2, 3]);
    let mut ids = Vec::new();
    for number in 0..60 {
        ids.push(it.mini.submit(1 + number % 3, it.keyspace, increments(&it, 1 + number, &keys)));
        keys.rotate_left(1);
    }
    while !it.mini.held.is_empty() {
        let (from, to, message) = it.mini.held.remove(0);
        it.mini.deliver(from, to, message);
    }
    ids.into_iter().for_each(|id| assert_committed(it.mini.take_response(id).unwrap()));
    it.heal();
    assert_eq!(keys.each_ref().map(|key| it.get(3, key).unwrap()), ["60"; 3]);
    assert!(it.gauge("raft lock waits") > 0);
}

#[test]
fn lock_of_an_unavailable_coordinator_survives_a_move_and_causes_final_conflicts() {
    let mut it = Fixture::extended(3, 1, 4);
    let [home, locked, free] = [1, 2, 3].map(|leader| key_led_by(&it, leader));
    let request = increments(&it, 7, &[home.clone(), locked.clone()]);
    assert!(!run_partly(&mut it, request, 2));
    it.mini.stop(NodeId(1), true, 0);
    set_weight(&mut it.mini, 1, 0);
    set_weight(&mut it.mini, 2, 0);
    it.wait_until(|it| replicas_of(it, &locked) == [NodeId(3)]);
    it.mini.advance_time(5 * SECOND_US);
    let blocked = increments(&it, 8, &[free.clone(), locked.clone()]);
    assert_eq!(verdict(it.execute(3, blocked.clone())), Verdict::Aborted(AbortCause::Conflict));
    let unreachable = it.execute(3, increments(&it, 9, &[free.clone(), home.clone()]));
    assert_eq!(verdict(unreachable), Verdict::Aborted(AbortCause::Unavailable));
    it.transact(3, steps([Step::Get(locked.clone())])).unwrap_err();
    it.mini.start(NodeId(1));
    it.settle();
    assert_eq!(verdict(it.execute(3, blocked)), Verdict::Aborted(AbortCause::Conflict));
    let values = [home, locked, free].map(|key| it.get(3, &key).unwrap_or_default());
    assert_eq!(values, ["1", "1", ""]);
}

#[test]
fn equal_keys_of_two_keyspaces_are_distinct_and_dropping_one_leaves_no_lock() {
    let mut it = Fixture::extended(3, 1, 4);
    let settings = Settings { name: "other".to_owned(), ..TestCluster::settings(RAFT, 3, 1) };
    let (other, stock) = (it.mini.create_with(settings), key_led_by(&it, 1));
    it.put(1, &stock, "5").unwrap();
    let enough =
        Condition { key: stock.clone(), expectation: Expectation::Range { min: 3, max: 5 } };
    let sale = Transaction::new(vec![enough], [-3, 3].map(|by| increment_step(&stock, by)).into());
    let sale =
        Request::from(DistributedTransaction::new(sale, vec![it.keyspace, it.keyspace, other]));
    let Verdict::Committed(counts) = verdict(it.execute(2, sale.clone())) else { panic!() };
    assert!(counts.iter().flatten().map(|it| &it.value).eq(["2", "3"]));
    let refused = verdict(it.execute(2, sale.clone()));
    assert!(matches!(refused, Verdict::ConditionFailed { index: 0, .. }));
    it.mini.advance_time(SECOND_US);

    let leader = it.mini.cluster.keyspace(other).unwrap().tablet(TabletId(0)).members().read[0];
    let remote = key_led_by(&it, leader.0 % 3 + 1);
    let puts = steps([put_step(&stock, "x"), put_step(&remote, "x")]);
    it.mini.cut.insert((NodeId(leader.0 % 3 + 1), leader));
    it.mini.submit(leader, other, DistributedTransaction::new(puts, vec![other, it.keyspace]));
    assert_eq!(it.gauge("raft intents"), 1);
    it.mini.command(&Command::DropKeyspace(other));
    it.mini.broadcast_state();
    it.heal();
    assert_ne!(it.get(1, &remote).as_deref(), Some("x"));
    assert_eq!(verdict(it.execute(2, sale)), Verdict::Aborted(AbortCause::KeyspaceDropped));
}

#[test]
fn touch_moves_the_expiry_and_replace_keeps_it() {
    let mut it = Fixture::extended(3, 3, 4);
    let keys = &[1, 2].map(|leader| key_led_by(&it, leader));
    let [soon, later] = [2000, 20_000].map(|ms| Some(it.mini.wall_ms(NodeId(1)) + ms));
    let mut run = |step: &dyn Fn(Key) -> Step| {
        verdict(it.execute(1, across(&it, 0, steps(keys.clone().map(step)))))
    };
    assert_eq!(run(&|key| Step::Touch { key, expires: None }), Verdict::Committed(vec![None; 2]));
    run(&|key| Step::Replace { key, value: "old".into(), expires: soon });
    run(&|key| Step::Touch { key, expires: later });
    run(&|key| Step::Replace { key, value: "new".into(), expires: None });
    it.mini.advance_time(10 * SECOND_US);
    assert_eq!(keys.each_ref().map(|key| it.get(3, key).unwrap()), ["new"; 2]);
    it.mini.advance_time(20 * SECOND_US);
    assert_eq!(it.records(3), []);
}

#[test]
fn new_requests_are_refused_until_every_node_is_upgraded() {
    let mut it = Fixture::new(3);
    let touch = steps([Step::Touch { key: key("a", ""), expires: None }]);
    for request in [increments(&it, 1, &[key("a", ""), key("b", "")]), touch.into()] {
        assert!(invalid_message(it.execute(1, request)).contains("later than 0.2.0"));
    }
}
