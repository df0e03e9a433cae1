//! Reads, writes, retries and expiry across splits.

use super::setup::{assert_all, assert_converges, drain, keyspace, put_all, split, spread};
use crate::common::{TestCluster, page, read};
use crate::raft::distributed::{assert_committed, increments};
use crate::raft::fixture::{Fixture, SECOND_US, increment_step, put_step, steps};
use treering_replication::base::ids::NodeId;
use treering_replication::cluster::RAFT;
use treering_replication::node::builtin_engine;
use treering_replication::request::{
    BoundsRequest, Level, ReadTarget, Request, RequestError, Response, Step, Version,
};
use treering_replication::storage::{Change, ColumnFamily, PageLimits, Span, StoreRequest};
use treering_replication::version::OperationId;

#[test]
fn split_under_load_needs_no_snapshot_no_election_and_no_long_pause() {
    let (mut it, keys) = (Fixture::extended(3, 3, 4), spread::<32>());
    let (election_count, mut round) = (it.gauge("raft elections"), 0);
    it.mini.split(it.keyspace, 32);
    while keyspace(&it).is_splitting() {
        round += 1;
        assert!(round < 100, "the split does not finish");
        for (number, pair) in (round..).zip(keys.chunks(2)) {
            let singles = pair.iter().map(|key| steps([increment_step(key, 1)]).into());
            for request in singles.chain([increments(&it, 0, pair)]) {
                let start_us = it.mini.now_us;
                assert_committed(it.execute(1 + number % 3, request));
                assert!(it.mini.now_us - start_us < 200_000);
                it.mini.advance_time(1000);
            }
        }
    }
    assert_all(&mut it, 1, &keys, &(2 * round).to_string());
    assert_eq!([it.gauge("raft snapshots"), it.gauge("raft elections")], [0, election_count]);
    assert_converges(&mut it, keys.len());
    assert_eq!(it.gauge("raft splits"), 3 * (4 + 8 + 16));
}

/// Runs `check` with the leader after each number of messages of a split, while it holds the rest.
fn after_any_message(check: impl Fn(&mut Fixture, u64, usize)) {
    for count in 0.. {
        let mut it = Fixture::extended(3, 3, 1);
        let leader = it.replicas()[0];
        put_all(&mut it, leader, &spread::<2>(), "leaf");
        it.hold_messages();
        it.mini.split(it.keyspace, 2);
        (0..count).for_each(|_| it.deliver_next());
        if !keyspace(&it).is_splitting() {
            return assert!(count > 10);
        }
        check(&mut it, leader, count);
    }
}

#[test]
fn requests_at_the_leader_wait_for_no_timer_during_a_split() {
    after_any_message(|it, leader, count| {
        let writes = spread::<2>().map(|key| steps([put_step(&key, "bud")]));
        let ids = writes.map(|write| it.mini.submit(leader, it.keyspace, write));
        while !it.mini.held.is_empty() {
            it.deliver_next();
        }
        for id in ids {
            let response = it.mini.take_response(id);
            assert_committed(response.unwrap_or_else(|| panic!("after {count} messages")));
        }
    });
}

#[test]
fn requests_leave_a_leader_whose_store_hangs_during_a_split() {
    after_any_message(|it, leader, _| {
        let [key, _] = spread::<2>();
        let id = it.mini.submit(leader, it.keyspace, steps([put_step(&key, "bud")]));
        it.mini.stuck.insert(NodeId(leader), |_| true);
        it.set_impaired(leader, true);
        it.heal();
        assert_committed(it.mini.wait(id));
    });
}

#[test]
fn leader_hands_over_only_if_its_group_cannot_end_soon() {
    let mut it = Fixture::extended(3, 3, 1);
    let leader = it.replicas()[0];
    // No node stores the new count.
    for node in it.replicas() {
        it.mini.stuck.insert(NodeId(node), |request| {
            let is_system = |it: &_| matches!(it, Change::Put(ColumnFamily::System, ..));
            matches!(request, StoreRequest::Write { changes, .. } if changes.iter().any(is_system))
        });
    }
    it.mini.split(it.keyspace, 2);
    it.mini.advance_time(SECOND_US);
    let preferred = it.replicas()[0];
    assert_ne!(preferred, leader);
    for (span_s, expected) in [(8, leader), (3, preferred)] {
        it.mini.advance_time(span_s * SECOND_US);
        assert_eq!([it.gauge_on(expected, "raft leaders"), it.gauge("raft splits")], [1, 0]);
    }
}

/// Returns the time from the first split of a doubling to its last, if each message takes `hop_ms`.
fn doubling_ms(tablets: u32, hop_ms: u64) -> u64 {
    let (mut it, mut elapsed_ms) = (Fixture::extended(3, 3, tablets), 0);
    it.hold_messages();
    it.mini.split(it.keyspace, 2 * tablets);
    let deadline_us = it.mini.now_us + 20 * SECOND_US;
    loop {
        assert!(it.mini.now_us < deadline_us, "the split does not finish");
        it.mini.advance_time(1000 * hop_ms);
        for (from, to, message) in std::mem::take(&mut it.mini.held) {
            it.mini.deliver(from, to, message);
        }
        match it.gauge_on(1, "raft splits") {
            0 => {}
            count if count < tablets.into() => elapsed_ms += hop_ms,
            _ => return elapsed_ms,
        }
    }
}

#[test]
fn slow_replicas_stretch_a_doubling_to_at_most_about_4_s() {
    for (tablets, hop_ms, expected_ms) in
        [(64, 1, 200..400), (64, 5, 900..1600), (64, 30, 2000..3200), (128, 30, 3000..4200)]
    {
        let elapsed_ms = doubling_ms(tablets, hop_ms);
        assert!(expected_ms.contains(&elapsed_ms), "{tablets}, {hop_ms}: {elapsed_ms} ms");
    }
}

#[test]
fn keyspace_splits_right_after_its_creation() {
    let mut mini = TestCluster::new(builtin_engine, 3);
    let mut it = Fixture { keyspace: mini.create(RAFT, 3, 1), mini };
    split(&mut it, 4);
    put_all(&mut it, 1, &spread::<4>(), "leaf");
    assert_converges(&mut it, 4);
}

#[test]
fn retry_applies_once_after_a_split_and_a_move() {
    let (mut it, keys) = (Fixture::extended(6, 3, 1), spread::<4>());
    let mut requests = vec![increments(&it, 9, &keys)];
    for (operation, key) in (1..).zip(&keys) {
        let mut increment = steps([increment_step(key, 1)]);
        increment.operation = OperationId(operation);
        requests.push(increment.into());
    }
    let run = |it: &mut Fixture| {
        Vec::from_iter(requests.iter().map(|request| it.execute(1, request.clone())))
    };
    let (first, founders) = (run(&mut it), it.replicas());
    split(&mut it, 4);
    assert_eq!(run(&mut it), first);
    drain(&mut it, &founders);
    assert_eq!(run(&mut it), first);
    assert_all(&mut it, 1, &keys, "2");
}

#[test]
fn retry_of_a_write_to_both_halves_applies_in_neither() {
    let (mut it, keys) = (Fixture::extended(3, 3, 1), spread::<2>());
    let request = increments(&it, 7, &keys);
    assert_committed(it.execute(1, request.clone()));
    split(&mut it, 2);
    (1..=3).for_each(|node| it.restart(node));
    assert_committed(it.execute(2, request));
    assert_all(&mut it, 3, &keys, "1");
}

#[test]
fn request_for_both_halves_is_refused_and_not_clipped() {
    let mut it = Fixture::extended(4, 3, 1);
    put_all(&mut it, 1, &spread::<2>(), "leaf");
    split(&mut it, 2);
    let scan = |last, level| {
        let limits = PageLimits::bytes(1000);
        read(ReadTarget::Span { span: Span::tokens(0, last), limits }, level)
    };
    for node in 1..=4 {
        let bounds = Request::from(BoundsRequest::of_range(0..=u64::MAX));
        for request in [scan(u64::MAX, Level::ONE), scan(u64::MAX, Level::Linearizable), bounds] {
            assert_eq!(it.execute(node, request), Response::Error(RequestError::Split));
        }
        let half = page(it.execute(node, scan(u64::MAX / 2, Level::Linearizable)));
        assert_eq!(half.entries.len(), 1);
    }
}

#[test]
fn token_of_a_sibling_is_served_and_never_by_a_lagging_follower() {
    let (mut it, [left, right]) = (Fixture::extended(3, 3, 1), spread());
    split(&mut it, 2);
    it.settle();
    let [leader, other, lagging] = it.replicas()[..] else { unreachable!() };
    it.isolate(&[lagging]);
    it.put(leader, &left, "new").unwrap();
    it.mini.advance_time(SECOND_US);
    let token = it.put(leader, &right, "new").unwrap();
    it.read(lagging, &left, (Level::ONE, token)).unwrap_err();
    for node in [leader, other] {
        assert_eq!(it.read(node, &left, (Level::ONE, token)).unwrap().0.unwrap(), "new");
    }
}

#[test]
fn deposed_parent_serves_no_stale_read() {
    let (mut it, keys) = (Fixture::extended(3, 3, 1), spread::<2>());
    let [deposed, next, _] = it.replicas()[..] else { unreachable!() };
    put_all(&mut it, deposed, &keys, "old");
    let paused = it.mini.nodes.remove(&NodeId(deposed)).unwrap();
    split(&mut it, 2);
    put_all(&mut it, next, &keys, "new");
    it.mini.nodes.insert(NodeId(deposed), paused);
    let found = it.read(deposed, &keys[0], (Level::Linearizable, Version(0)));
    assert_eq!(found.unwrap().0.unwrap(), "new");
    assert_converges(&mut it, 2);
}

#[test]
fn inherited_values_expire_and_only_the_markers_of_ancestors_remain() {
    for is_moved in [false, true] {
        let (mut it, keys) = (Fixture::extended(6, 3, 1), spread::<8>());
        let (founders, now_ms) = (it.replicas(), it.mini.wall_ms(NodeId(1)));
        for (key, ttl_ms) in keys.iter().zip([20_000, 200_000].into_iter().cycle()) {
            let expires = Some(now_ms + ttl_ms);
            let put = Step::Put { key: key.clone(), value: "leaf".into(), expires };
            it.transact(1, steps([put])).unwrap();
        }
        split(&mut it, 4);
        assert!(it.gauge("raft layers") > 0);
        drain(&mut it, if is_moved { &founders } else { &[] });
        for (span_s, expired_count) in [(60, 4), (200, 8), (400, 8)] {
            it.mini.advance_time(span_s * SECOND_US);
            assert_eq!(it.gauge("raft keys expired"), expired_count);
        }
        assert_eq!(it.gauge("raft layers"), 0);
        for node in 1..=6 {
            let state = it.stored(node, ColumnFamily::EngineState(it.keyspace));
            assert_eq!(state.iter().filter(|(key, _)| key[3] < 3).count(), 3, "{state:?}");
            assert_eq!(it.records(node), []);
        }
    }
}
