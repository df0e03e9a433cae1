//! Watches, change streams and holds across splits.

use super::setup::{drain, split, spread};
use crate::common::raft_with;
use crate::raft::fixture::{Fixture, SECOND_US, oak};
use crate::raft::history::{assert_lost, copy_of, watch};
use std::ops::RangeInclusive;
use treering_replication::base::ids::NodeId;
use treering_replication::cluster::RAFT;
use treering_replication::raft::RaftLimits;
use treering_replication::request::{
    BoundsRequest, ChangeHold, ChangesRequest, FeedRequest, HOLD_MS_MAX, Response, StreamBounds,
    Version,
};
use treering_replication::sim::TestCluster;
use treering_replication::storage::Span;

type Tokens = RangeInclusive<u64>;

const WHOLE: Tokens = 0..=u64::MAX;
const LEFT: Tokens = 0..=u64::MAX / 2;
const RIGHT: Tokens = u64::MAX / 2 + 1..=u64::MAX;

fn bounds(it: &mut Fixture, tokens: Tokens, hold: Option<ChangeHold>) -> StreamBounds {
    let mut request = BoundsRequest::of_range(tokens);
    request.hold = hold;
    match it.execute(1, request.into()) {
        Response::Bounds(bounds) => bounds,
        other => panic!("{other:?}"),
    }
}

/// Returns the versions of the stream's changes after `after`, or `None` for a gap.
fn stream(it: &mut Fixture, tokens: Tokens, after: Version) -> Option<Vec<Version>> {
    let span = Span::tokens(*tokens.start(), *tokens.end());
    let mut request = FeedRequest::of_stream(ChangesRequest::new(span, Some(after)));
    let mut versions = Vec::new();
    loop {
        match it.execute(1, request.clone().into()) {
            Response::Gap { .. } => return None,
            Response::Feed(page) if request.poll.after == Some(page.position) => {
                return Some(versions);
            }
            Response::Feed(page) => {
                versions.extend(page.changes.iter().map(|it| it.change.version));
                request.continue_after(&page);
            }
            other => panic!("{other:?}"),
        }
    }
}

/// Writes to both halves in turn, and returns the versions of each.
fn fill(it: &mut Fixture, count: usize, value_bytes: usize) -> [Vec<Version>; 2] {
    let (keys, mut versions) = (spread::<2>(), [Vec::new(), Vec::new()]);
    for half in (0..2 * count).map(|number| number % 2) {
        versions[half].push(it.put(1, &keys[half], &"x".repeat(value_bytes)).unwrap());
    }
    versions
}

#[test]
fn every_node_serves_a_watch_from_the_logs_of_3_generations() {
    let (mut it, mut versions) = (Fixture::extended(6, 3, 1), Vec::new());
    let (founders, value) = (it.replicas(), "x".repeat(100_000));
    for count in [2, 4] {
        versions.extend((0..4).map(|_| it.put(1, &oak(), &value).unwrap()));
        split(&mut it, count);
    }
    versions.push(it.put(1, &oak(), "last").unwrap());
    for drained in [&[][..], &founders] {
        drain(&mut it, drained);
        for node in 1..=6 {
            assert_eq!(watch(&mut it, node, versions[0]).unwrap(), versions[1..]);
        }
    }
}

#[test]
fn waiting_watch_ends_with_its_group_and_keeps_its_position() {
    let mut it = Fixture::extended(3, 3, 1);
    let after = it.put(1, &oak(), "old").unwrap();
    let mut request = ChangesRequest::new(Span::partition(b"tree"), Some(after));
    request.wait_ms = 5000;
    let ids = [1, 2, 3].map(|node| it.mini.submit(node, it.keyspace, request.clone()));
    split(&mut it, 2);
    let version = it.put(1, &oak(), "new").unwrap();
    for id in ids {
        let Some(Response::Changes(page)) = it.mini.take_response(id) else { panic!("no page") };
        assert_eq!(watch(&mut it, 1, page.version).unwrap(), [version]);
    }
}

#[test]
fn slow_consumer_of_one_half_misses_nothing() {
    let (mut it, hold) = (Fixture::extended(6, 3, 1), ChangeHold::new(1, HOLD_MS_MAX));
    let (start, founders) = (bounds(&mut it, WHOLE, Some(hold)).latest, it.replicas());
    let [_, right] = fill(&mut it, 20, 100_000);
    let mut advanced = hold;
    advanced.released = right[19];
    // The consumer knows of the split before the group does.
    let whole_bytes = bounds(&mut it, WHOLE, Some(hold)).held_bytes;
    let half_bytes = bounds(&mut it, LEFT, Some(advanced)).held_bytes;
    assert!(half_bytes > 0 && half_bytes.abs_diff(whole_bytes / 2) < 1000);
    // The end of the hold in one half waits for the split.
    let mut release = BoundsRequest::of_range(LEFT);
    release.hold = Some(ChangeHold::new(1, 0));
    let id = it.mini.submit(1, it.keyspace, release);
    it.mini.advance_time(100_000);
    assert_eq!(it.mini.take_response(id), None);
    split(&mut it, 2);
    assert!(matches!(it.mini.wait(id), Response::Bounds(_)));
    it.mini.advance_time(700 * SECOND_US);
    assert_eq!(stream(&mut it, LEFT, start), None);
    for drained in [&[][..], &founders] {
        drain(&mut it, drained);
        assert_eq!(stream(&mut it, RIGHT, start).unwrap(), right);
    }
}

#[test]
fn forced_split_of_one_half_leaves_the_inherited_log_to_the_other() {
    let with_short_logs =
        |_: &str| raft_with(RaftLimits { retained_log_bytes: 10_000, ..RaftLimits::default() });
    for hot_half in 0..2 {
        let mut it = Fixture::with(TestCluster::new(with_short_logs, 3), RAFT, 3, 1);
        let keys = spread::<2>();
        let (hot, quiet) = (&keys[hot_half], &keys[1 - hot_half]);
        let start = it.put(1, quiet, "seed").unwrap();
        let versions = ["bud", "leaf"].map(|value| it.put(1, quiet, value).unwrap());
        split(&mut it, 2);
        it.settle();
        it.mini.stop(NodeId(3), false, 0);
        // The hot half truncates its log, so node 3 cannot reach its end.
        for _ in 0..200 {
            it.put(1, hot, &"x".repeat(10_000)).unwrap();
        }
        split(&mut it, 4);
        it.mini.advance_time(10 * SECOND_US);
        it.mini.partition(&[3], &[1, 2]);
        it.mini.start(NodeId(3));
        it.mini.broadcast_state();
        let deadline_us = it.mini.now_us + 60 * SECOND_US;
        while it.gauge_on(3, "raft forced splits") == 0 {
            assert!(it.mini.now_us < deadline_us, "no split was forced");
            it.deliver_next();
        }
        // Its blank children get no snapshot before the ancestors have checked their layers.
        it.mini.advance_time(15 * SECOND_US);
        assert_eq!(["raft splits", "raft forced splits"].map(|name| it.gauge_on(3, name)), [1, 1]);
        it.heal();
        (1..=2).for_each(|node| it.set_impaired(node, true));
        it.wait_until(|it| it.gauge_on(3, "raft leaders") == 4);
        let request = ChangesRequest::new(Span::prefix(quiet.stored()), Some(start));
        let Response::Changes(page) = it.execute(3, request.into()) else { panic!("no page") };
        assert_eq!(Vec::from_iter(page.changes.iter().map(|change| change.version)), versions);
    }
}

#[test]
fn version_after_a_copy_from_during_a_split_is_a_gap() {
    for write_count in 0.. {
        let mut it = Fixture::extended(3, 3, 1);
        it.put(1, &oak(), "kept").unwrap();
        it.hold_messages();
        it.mini.split(it.keyspace, 2);
        while it.mini.tablets(it.keyspace).count() == 1 {
            it.deliver_next();
        }
        // Without the reports of the halves, the cluster state suits the copies too.
        it.mini.proposed = Some(Vec::new());
        let copy_all = |it: &Fixture| [1, 2, 3].map(|node| copy_of(it, node));
        let mut copies = copy_all(&it);
        for _ in 0..write_count {
            while copies == copy_all(&it) {
                assert!(it.mini.now_us < 60 * SECOND_US, "the split is stuck");
                it.deliver_next();
            }
            copies = copy_all(&it);
        }
        let is_complete = it.gauge("raft splits") == 3;
        it.heal();
        let lost = it.put(1, &oak(), "lost").unwrap();
        it.mini.advance_time(SECOND_US);
        for (node, copy) in (1..).map(NodeId).zip(&copies) {
            it.mini.nodes[&node].1.execute(copy).unwrap();
            it.mini.stop(node, false, 0);
        }
        (1..=3).for_each(|node| it.mini.start(NodeId(node)));
        it.mini.advance_time(10 * SECOND_US);
        assert_lost(&mut it, 1, lost);
        if is_complete {
            break;
        }
    }
}
