//! Scans, change streams, watches and sessions across tablet splits.

use crate::change_stream::{Call, after, fill, keep_changes, options, read};
use crate::common::{self, TestCluster, key, page, set_weight};
use crate::raft::fixture::{Fixture, SECOND_US};
use bytes::Bytes;
use treering_replication::base::ids::TabletId;
use treering_replication::base::token::Tablets;
use treering_replication::bulk::{
    GapCause, Scan, ScanOptions, Segment, Selection, StreamChange, StreamError, StreamOptions,
    StreamStart,
};
use treering_replication::cluster::{ChangeRetention, FeatureCommand, RAFT};
use treering_replication::node::builtin_engine;
use treering_replication::request::{
    BoundsRequest, ChangeHold, ChangesRequest, Entry, Level, RequestError, Response, Version,
};
use treering_replication::storage::{Key, Span};

fn start_streaming(tablet_count: u32) -> Fixture {
    let mut it = Fixture::extended(3, 3, tablet_count);
    keep_changes(&mut it, true);
    it
}

fn split(it: &mut Fixture, count: u32) {
    it.mini.split(it.keyspace, count);
    it.wait_until(|it| !it.mini.cluster.is_splitting());
    assert_eq!(it.mini.tablets(it.keyspace).count(), count);
}

/// Returns a key in each half of the ring.
fn halves() -> [Key; 2] {
    [0, 1].map(|half| {
        let mut keys = (0..100).map(|number| key(&number.to_string(), ""));
        keys.find(|key| key.token().0 >> 63 == half).unwrap()
    })
}

fn sorted_keys(changes: impl IntoIterator<Item = StreamChange>) -> Vec<Key> {
    let mut keys = Vec::from_iter(changes.into_iter().map(|it| it.change.key));
    keys.sort();
    keys
}

/// Returns the keys that [`fill`] writes, in token order.
fn filled(prefixes: &[&str]) -> Vec<Key> {
    let names = prefixes.iter().flat_map(|it| (0..20).map(move |number| format!("{it}{number}")));
    let mut keys = Vec::from_iter(names.map(|name| key(&name, "")));
    keys.sort();
    keys
}

/// Follows a keyspace that splits after `step_count` responses and pages. Returns false if the
/// stream had already passed its consistent point by then.
fn follow_across_split(mut options: StreamOptions, count: u32, step_count: usize) -> bool {
    let mut it = start_streaming(2);
    let context = format!("{options:?} to {count} tablets at step {step_count}");
    let Segment { index, count: segment_count } = options.segment.unwrap();
    if options.start == StreamStart::Now {
        options.cursor = read(&mut it, options.clone()).unwrap().1;
    }
    fill(&mut it, "ash");
    options.follows = true;
    let (mut call, mut pages) = (Call::new(&it, 1, options).unwrap(), Vec::new());
    call.stream.recheck();
    for _ in 0..step_count {
        if call.stream.has_page() {
            pages.extend(call.stream.take_page());
        } else {
            let (id, request) = call.stream.next_request(1).unwrap();
            call.stream.consume(id, it.execute(1, request)).unwrap();
        }
    }
    let is_early = !pages.iter().any(|page| page.is_consistent);
    split(&mut it, count);
    fill(&mut it, "elm");
    pages.extend(call.run(&mut it).unwrap());

    let point = pages.iter().position(|page| page.is_consistent).expect(&context);
    let [before, later] = [&pages[..=point], &pages[point + 1..]]
        .map(|pages| pages.iter().flat_map(|page| &page.changes).map(|it| it.change.version));
    assert!(before.max().unwrap() < later.min().unwrap_or(Version(u64::MAX)), "{context}");
    let mut expected = filled(&["ash", "elm"]);
    expected
        .retain(|key| key.token().0 / (u64::MAX / u64::from(segment_count)) == u64::from(index));
    assert_eq!(sorted_keys(pages.into_iter().flat_map(|it| it.changes)), expected, "{context}");
    is_early
}

#[test]
fn stream_survives_a_split_before_each_response() {
    for start in [StreamStart::Oldest, StreamStart::Now, StreamStart::Scan] {
        for (tablet_count, index, count) in [(4, 0, 1), (16, 1, 3)] {
            let options =
                options(|it| (it.start, it.segment) = (start, Some(Segment { index, count })));
            let steps =
                (0..100).take_while(|at| follow_across_split(options.clone(), tablet_count, *at));
            assert!((8..100).contains(&steps.count()));
        }
    }
}

#[test]
fn bounds_of_both_halves_are_refused() {
    let mut it = start_streaming(2);
    split(&mut it, 4);
    let mut bounds = |first, last| it.execute(1, BoundsRequest::of_range(first..=last).into());
    assert!(matches!(bounds(0, u64::MAX / 4), Response::Bounds(_)));
    assert_eq!(bounds(0, u64::MAX / 2), Response::Error(RequestError::Split));
    for response in [bounds(0, u64::MAX), bounds(1, 0)] {
        assert!(matches!(response, Response::Error(RequestError::Invalid { .. })), "{response:?}");
    }
}

#[test]
fn finer_cursor_resumes_on_a_lagging_node() {
    let mut it = start_streaming(1);
    let old = it.mini.cluster.keyspace(it.keyspace).unwrap().settings().clone();
    split(&mut it, 8);
    fill(&mut it, "ash");
    let pages = Call::new(&it, 1, StreamOptions::default()).unwrap().run(&mut it).unwrap();
    let mut range_count_max = 0;
    for (index, page) in pages.iter().enumerate() {
        let mut call = Call::with_settings(&old, 2, after(&page.cursor)).unwrap();
        range_count_max = call.stream.tablet_count().max(range_count_max);
        let all = [&pages[..=index], &call.run(&mut it).unwrap()[..]].concat();
        assert_eq!(sorted_keys(all.into_iter().flat_map(|it| it.changes)), filled(&["ash"]));
    }
    assert!(range_count_max > 1, "no cursor was finer than the old tablets");
}

#[test]
fn scan_continues_after_a_child_has_moved() {
    for (engine, is_reverse) in [("quorum", false), ("quorum", true), (RAFT, false), (RAFT, true)] {
        let mut mini = TestCluster::new(builtin_engine, 4);
        mini.feature(&FeatureCommand::ExtendRaft);
        let (mut it, mut expected) = (Fixture::with(mini, engine, 1, 1), filled(&["ash", "elm"]));
        for key in &expected {
            it.execute(1, common::write(vec![Entry::put(key, "x")], Level::Quorum, true));
        }
        let mut options = ScanOptions::default();
        (options.is_reverse, options.page_count) = (is_reverse, Some(3));
        let mut scan =
            Scan::new(1, it.mini.tablets(it.keyspace), &Selection::default(), options).unwrap();
        let (mut keys, mut refusal_count) = (Vec::new(), 0);
        while let Some((_, target)) = scan.next_target(1) {
            if !keys.is_empty() && it.mini.tablets(it.keyspace).count() == 1 {
                split(&mut it, 4);
                it.settle();
                assert!((1..=4).all(|node| it.records(node).len() < expected.len()), "no move");
            }
            match it.execute(1, common::read(target, Level::Quorum)) {
                Response::Error(RequestError::Split) if refusal_count == 0 => {
                    refusal_count += 1;
                    scan.set_tablets(it.mini.tablets(it.keyspace));
                }
                other => {
                    keys.extend(scan.consume(page(other)).entries.into_iter().map(|it| it.key))
                }
            }
        }
        if is_reverse {
            expected.reverse();
        }
        assert_eq!((keys, refusal_count), (expected, 1), "{engine}");
    }
}

#[test]
fn watch_resumes_from_before_two_splits_and_a_move() {
    let (mut it, keys) = (Fixture::extended(4, 3, 1), halves());
    let put_both = |it: &mut Fixture| keys.each_ref().map(|key| it.put(1, key, "x").unwrap());
    let start = put_both(&mut it)[1];
    let mut versions = vec![put_both(&mut it)];
    for count in [2, 4] {
        split(&mut it, count);
        versions.push(put_both(&mut it));
    }
    let drained = it.replicas()[0];
    set_weight(&mut it.mini, drained, 0);
    it.settle();
    assert_eq!(it.records(drained), []);
    for node in 1..=4 {
        for (index, key) in keys.iter().enumerate() {
            let mut poll = ChangesRequest::new(Span::prefix(key.stored()), Some(start));
            let mut found = Vec::new();
            for _ in 0..8 {
                let response = it.execute(node, poll.clone().into());
                let Response::Changes(page) = response else { panic!("node {node}: {response:?}") };
                poll.continue_after(&page);
                found.extend(page.changes.iter().map(|it| it.version));
            }
            assert_eq!(found, Vec::from_iter(versions.iter().map(|it| it[index])), "node {node}");
        }
    }
}

#[test]
fn full_stream_keeps_its_oldest_position() {
    let (mut it, mut retention) = (Fixture::extended(3, 3, 1), ChangeRetention::new(3_600_000));
    retention.bytes_max = 4 << 20;
    it.mini.feature(&FeatureCommand::KeepChanges(it.keyspace, Some(retention)));
    for number in 0..120 {
        it.put(1, &key(&number.to_string(), ""), &"x".repeat(50_000)).unwrap();
        it.mini.advance_time(SECOND_US / 2);
    }
    it.mini.advance_time(20 * SECOND_US);
    let mut pages = Call::new(&it, 1, StreamOptions::default()).unwrap().run(&mut it).unwrap();
    let oldest = pages.remove(0).cursor;
    let retained = sorted_keys(pages.into_iter().flat_map(|it| it.changes));
    assert!((40..120).contains(&retained.len()), "the stream is not full: {}", retained.len());
    split(&mut it, 8);
    it.mini.advance_time(20 * SECOND_US);
    assert_eq!(sorted_keys(read(&mut it, after(&oldest)).unwrap().0), retained);
}

#[test]
fn release_of_one_half_keeps_the_other() {
    let (mut it, mut hold) = (Fixture::extended(3, 3, 1), ChangeHold::new(1, 3_600_000));
    let half = |index, cursor: &Bytes| {
        options(|it| (it.segment, it.cursor) = (Some(Segment { index, count: 2 }), cursor.clone()))
    };
    let cursors = [0, 1].map(|index| {
        let mut start = half(index, &Bytes::new());
        (start.start, start.hold) = (StreamStart::Now, Some(hold));
        read(&mut it, start).unwrap().1
    });
    for key in halves().iter().cycle().take(4) {
        hold.released = it.put(1, key, "x").unwrap();
        it.mini.advance_time(100 * SECOND_US);
    }
    let mut release = BoundsRequest::of_range(Tablets::new(2).unwrap().tokens(TabletId(0)));
    release.hold = Some(hold);
    for (count, first_half) in [(1, Ok(2)), (2, Err(StreamError::Gap(GapCause::NotRetained)))] {
        split(&mut it, count);
        assert!(matches!(it.execute(1, release.clone().into()), Response::Bounds(_)));
        it.mini.advance_time(100 * SECOND_US);
        let found =
            [0, 1].map(|at| read(&mut it, half(at, &cursors[at as usize])).map(|it| it.0.len()));
        assert_eq!(found, [first_half, Ok(2)], "{count} tablets");
    }
}

#[test]
fn token_of_a_sibling_is_served() {
    let (mut it, [left, right]) = (Fixture::extended(3, 3, 1), halves());
    it.put(1, &left, "old").unwrap();
    split(&mut it, 2);
    it.settle();
    let follower = it.replicas()[2];
    it.mini.partition(&[follower], &it.others(&[follower]));
    let leader = it.replicas()[0];
    it.put(leader, &left, "new").unwrap();
    it.mini.advance_time(5 * SECOND_US);
    let token = it.put(leader, &right, "later").unwrap();
    assert!(it.read(follower, &left, (Level::ONE, token)).is_err(), "it has only the old value");
    it.heal();
    let token = it.put(leader, &right, "latest").unwrap();
    for node in 1..=3 {
        assert_eq!(it.read(node, &left, (Level::ONE, token)).unwrap().0.unwrap(), "new");
    }
}
