//! `bulk::ChangeStream` on a `TestCluster`.

use crate::common::{key, set_weight};
use crate::raft::fixture::{Fixture, SECOND_US, increment_step, oak, steps};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use treering_replication::base::ids::NodeId;
use treering_replication::bulk::{
    ChangeStream, GapCause, Segment, StreamChange, StreamError, StreamOptions, StreamPage,
    StreamRequestId, StreamStart,
};
use treering_replication::cluster::{ChangeRetention, Command, FeatureCommand, Settings};
use treering_replication::membership::NodeLoad;
use treering_replication::protocol::RequestId;
use treering_replication::request::{
    ChangeHold, DistributedTransaction, KeyChange, Request, RequestError, Response, Version,
};
use treering_replication::storage::ColumnFamily;
use xxhash_rust::xxh3::xxh3_64;

const SCOPE: u64 = 7;
const KEEP_MS: u64 = 60_000;

pub(crate) fn keep_changes(it: &mut Fixture, is_on: bool) {
    let mut retention = ChangeRetention::new(KEEP_MS);
    retention.has_old_values = true;
    it.mini.feature(&FeatureCommand::KeepChanges(it.keyspace, is_on.then_some(retention)));
}

fn start_cluster(factor: u16) -> Fixture {
    let mut it = Fixture::extended(3, factor, 4);
    keep_changes(&mut it, true);
    it
}

pub(crate) fn options(set: impl FnOnce(&mut StreamOptions)) -> StreamOptions {
    let mut options = StreamOptions::default();
    set(&mut options);
    options
}

pub(crate) fn after(cursor: &Bytes) -> StreamOptions {
    options(|it| it.cursor = cursor.clone())
}

/// Appends the checksum to the body of a cursor.
fn seal(body: &[u8]) -> Bytes {
    [body, &(xxh3_64(body) as u32).to_le_bytes()].concat().into()
}

/// Writes 20 keys, which lie in all tablets. Returns the last version.
pub(crate) fn fill(it: &mut Fixture, prefix: &str) -> Version {
    let put = |number| {
        it.mini.advance_time(1000);
        it.put(1, &key(&format!("{prefix}{number}"), ""), "x").unwrap()
    };
    (0..20).map(put).max().unwrap()
}

/// Drives a stream through one node.
pub(crate) struct Call {
    pub(crate) stream: ChangeStream,
    node: u64,
    outstanding: Vec<(StreamRequestId, RequestId)>,
    request_count: usize,
    closed: BTreeSet<Version>,
    /// It has read a change whose position is after its version.
    saw_overtaken: bool,
}

impl Call {
    pub(crate) fn new(
        it: &Fixture,
        node: u64,
        options: StreamOptions,
    ) -> Result<Call, StreamError> {
        Call::with_settings(
            it.mini.cluster.keyspace(it.keyspace).unwrap().settings(),
            node,
            options,
        )
    }

    pub(crate) fn with_settings(
        settings: &Settings,
        node: u64,
        options: StreamOptions,
    ) -> Result<Call, StreamError> {
        let stream = ChangeStream::new(SCOPE, settings, options)?;
        let (outstanding, closed) = Default::default();
        Ok(Call { stream, node, outstanding, request_count: 0, closed, saw_overtaken: false })
    }

    /// Submits the due requests, and consumes at most one response. Returns whether it had one.
    fn step(&mut self, it: &mut Fixture) -> Result<bool, StreamError> {
        while let Some((id, request)) = self.stream.next_request(2) {
            if let Request::Bounds(bounds) = &request {
                self.closed.extend(Some(bounds.close).filter(|it| it.0 > 0));
            }
            self.request_count += 1;
            self.outstanding.push((id, it.mini.submit(self.node, it.keyspace, request)));
        }
        let mut indexes = (0..self.outstanding.len()).rev();
        let ready =
            indexes.find_map(|at| Some((at, it.mini.take_response(self.outstanding[at].1)?)));
        let Some((index, response)) = ready else { return Ok(false) };
        if response == Response::Error(RequestError::Split) {
            self.outstanding.clear();
            self.stream.set_tablets(it.mini.tablets(it.keyspace));
            return Ok(true);
        }
        if let Response::Feed(page) = &response {
            self.saw_overtaken |= page.changes.iter().any(|it| it.position > it.change.version);
        }
        self.stream.consume(self.outstanding.remove(index).0, response).map(|()| true)
    }

    /// Returns the pages until the stream ends, or those of 20 s.
    pub(crate) fn run(&mut self, it: &mut Fixture) -> Result<Vec<StreamPage>, StreamError> {
        let (mut pages, end_us) = (Vec::new(), it.mini.now_us + 20 * SECOND_US);
        while !self.stream.is_done() && it.mini.now_us < end_us {
            if self.stream.has_page() {
                pages.extend(self.stream.take_page());
            } else if !self.step(it)? {
                it.mini.advance_time(50_000);
            }
        }
        Ok(pages)
    }
}

/// Returns the changes of a whole call, and its last cursor.
pub(crate) fn read(
    it: &mut Fixture,
    options: StreamOptions,
) -> Result<(Vec<StreamChange>, Bytes), StreamError> {
    let pages = Call::new(it, 1, options)?.run(it)?;
    assert!(pages[0].changes.is_empty() && pages[0].latest.is_some());
    assert_eq!(pages.iter().position(|page| page.is_consistent), Some(pages.len() - 1));
    let cursor = pages[pages.len() - 1].cursor.clone();
    Ok((pages.into_iter().flat_map(|page| page.changes).collect(), cursor))
}

#[track_caller]
fn assert_invalid<T>(result: Result<T, StreamError>, expected: &str) {
    match result.err() {
        Some(StreamError::Request(RequestError::Invalid { detail })) => {
            assert!(detail.contains(expected), "{detail}");
        }
        other => panic!("{other:?}"),
    }
}

/// A copy of a keyspace of counters. The old values reveal any lost or repeated change.
#[derive(Default)]
struct Replica(BTreeMap<Bytes, KeyChange>);

impl Replica {
    fn apply(&mut self, changes: Vec<StreamChange>, start: StreamStart) {
        for StreamChange { change, old, .. } in changes {
            let previous = self.0.insert(change.key.stored().clone(), change);
            if previous.is_some() || start == StreamStart::Oldest {
                assert_eq!(previous.map(|it| it.version), old.flatten().map(|it| it.version));
            }
        }
    }

    fn total(&self) -> i64 {
        let values = self.0.values().flat_map(|change| &change.value);
        values.map(|value| str::from_utf8(value).unwrap().parse::<i64>().unwrap()).sum()
    }
}

#[test]
fn any_cursor_continues_exactly_and_consistent_points_have_whole_transfers() {
    let mut it = start_cluster(3);
    let account = |number: u64| key(&format!("account {}", number % 64), "");
    let mut counter = 0u64;
    let mut random = || {
        counter += 1;
        xxh3_64(&counter.to_le_bytes())
    };
    let (mut point_count, mut carried_count, mut saw_overtaken) = (0, 0, false);
    for start in [StreamStart::Oldest, StreamStart::Scan, StreamStart::Scan, StreamStart::Scan] {
        let mut next = options(|it| (it.start, it.follows) = (start, true));
        let (mut call, mut replica) =
            (Call::new(&it, 1, next.clone()).unwrap(), Replica::default());
        // Each message takes one round, so that the transfers overlap each other and the stream.
        it.mini.partition(&[1, 2, 3], &[1, 2, 3]);
        for round in 0..1200 {
            if round % 3 == 0 {
                let transfer = steps([1, -1].map(|by| increment_step(&account(random()), by)));
                let transfer = DistributedTransaction::within(it.keyspace, transfer);
                it.mini.submit(1 + random() % 3, it.keyspace, Request::from(transfer));
            }
            for (from, to, message) in std::mem::take(&mut it.mini.held) {
                it.mini.deliver(from, to, message);
            }
            it.mini.advance_time(1000);
            call.step(&mut it).unwrap();
            let Some(page) = call.stream.take_page() else { continue };
            let has_changes = !page.changes.is_empty();
            replica.apply(page.changes, start);
            if page.is_consistent {
                assert_eq!(replica.total(), 0, "{start:?}, round {round}");
                point_count += 1;
                carried_count += usize::from(call.closed.len() > 1);
            }
            next.cursor = page.cursor;
            if has_changes && random() % 4 == 0 {
                saw_overtaken |= call.saw_overtaken;
                call = Call::new(&it, 1 + random() % 3, next.clone()).unwrap();
            }
        }
        it.heal();
        it.mini.held.clear();
        replica.apply(read(&mut it, after(&next.cursor)).unwrap().0, start);
        for key in (0..64).map(account) {
            assert_eq!(replica.0[key.stored()].value, it.get(1, &key).map(Bytes::from));
        }
    }
    assert!(point_count > 10 && carried_count > 5, "{point_count} {carried_count}");
    assert!(saw_overtaken);
}

#[test]
fn large_write_is_divided_and_each_cursor_continues_it_exactly() {
    let mut it = start_cluster(3);
    fill(&mut it, "ash");
    for partition in ["elm", "oak", "elm"] {
        // The sort keys are not in order.
        let keys = (0..30).map(|number| key(partition, &(number * 7 % 30).to_string()));
        it.transact(1, steps(Vec::from_iter(keys.map(|key| increment_step(&key, 1))))).unwrap();
    }
    fill(&mut it, "yew");
    let sorted = |mut changes: Vec<StreamChange>| {
        changes.sort_by_key(|it| (it.change.key.stored().clone(), it.change.version));
        changes
    };
    let expected = sorted(read(&mut it, StreamOptions::default()).unwrap().0);
    assert_eq!(expected.len(), 130);
    let pages =
        Call::new(&it, 1, options(|it| it.page_bytes_max = Some(1000))).unwrap().run(&mut it);
    let (pages, mut received) = (pages.unwrap(), Vec::new());
    assert!(pages.iter().all(|page| page.changes.len() <= 8));
    assert!(pages.iter().filter(|page| page.cursor[0] == 3).count() > 6);
    assert_eq!(pages[pages.len() - 1].cursor[0], 2);
    for (index, page) in pages.into_iter().enumerate() {
        received.extend(page.changes);
        let mut options = after(&page.cursor);
        options.page_bytes_max = (index % 2 == 0).then_some(500);
        let rest = read(&mut it, options).unwrap().0;
        assert_eq!(sorted([&received[..], &rest].concat()), expected, "after page {index}");
    }
}

#[test]
fn segments_and_a_prefix_select_each_change_once() {
    let mut it = start_cluster(3);
    fill(&mut it, "elm");
    fill(&mut it, "oak");
    for start in [StreamStart::Oldest, StreamStart::Scan] {
        let mut keys = Vec::new();
        for index in 0..7 {
            let mut options = options(|it| (it.start, it.prefix) = (start, "oak".into()));
            options.segment = Some(Segment { index, count: 7 });
            let changes;
            (changes, options.cursor) = read(&mut it, options.clone()).unwrap();
            assert!(changes.iter().all(|it| it.is_scanned == (start == StreamStart::Scan)));
            keys.extend(changes.iter().map(|it| it.change.key.parts().unwrap().0.to_vec()));
            assert_eq!(read(&mut it, options).unwrap().0, []);
        }
        assert!(keys.iter().all(|key| key.starts_with(b"oak")));
        assert_eq!((keys.len(), BTreeSet::from_iter(&keys).len()), (20, 20));
    }
}

#[test]
fn hold_keeps_changes_up_to_a_chosen_version_until_it_is_released() {
    let mut it = Fixture::extended(3, 3, 4);
    fill(&mut it, "ash");
    let refused = read(&mut it, StreamOptions::default()).unwrap_err();
    assert!(refused.to_string().contains("--keep-changes"), "{refused}");
    let hold = |ttl_ms| {
        options(|it| (it.start, it.hold) = (StreamStart::Now, Some(ChangeHold::new(1, ttl_ms))))
    };
    let (changes, start) = read(&mut it, hold(60_000)).unwrap();
    assert_eq!(changes, []);
    let until = Some(fill(&mut it, "elm"));
    fill(&mut it, "oak");
    let (first, middle) =
        read(&mut it, options(|it| (it.cursor, it.until) = (start, until))).unwrap();
    let (second, end) = read(&mut it, after(&middle)).unwrap();
    assert_eq!((first.len(), second.len()), (20, 20));
    assert_invalid(
        read(&mut it, options(|it| (it.cursor, it.until) = (end.clone(), until))),
        "after until_version",
    );
    assert_invalid(
        read(&mut it, options(|it| (it.start, it.until) = (StreamStart::Scan, until))),
        "a scan",
    );
    assert_eq!(Call::new(&it, 2, hold(0)).unwrap().run(&mut it), Ok(Vec::new()));
    assert_eq!(read(&mut it, after(&end)), Err(StreamError::Gap(GapCause::TurnedOff)));
}

#[test]
fn held_changes_are_stored_once_and_outlast_the_log_and_moves() {
    let mut it = Fixture::extended(2, 1, 1);
    let hold = |ttl_ms| {
        options(|it| (it.start, it.hold) = (StreamStart::Now, Some(ChangeHold::new(1, ttl_ms))))
    };
    let copy_count = |it: &Fixture| {
        let state = it.stored(it.replicas()[0], ColumnFamily::EngineState(it.keyspace));
        state.iter().filter(|(_, value)| value.len() > 100_000).count()
    };
    let (cursor, mut versions) = (read(&mut it, hold(3_600_000)).unwrap().1, Vec::new());
    for round in 0..3 {
        if round > 0 {
            let old = it.replicas()[0];
            set_weight(&mut it.mini, 3 - old, 1);
            set_weight(&mut it.mini, old, 0);
            it.settle();
            assert_eq!(it.records(old), []);
        }
        let earlier_count = copy_count(&it);
        versions.extend((0..8).map(|_| it.put(1, &oak(), &"x".repeat(100_000)).unwrap()));
        it.restart(it.replicas()[0]);
        it.mini.advance_time(400 * SECOND_US);
        assert_eq!(copy_count(&it), earlier_count + 8);
        let (changes, _) = read(&mut it, after(&cursor)).unwrap();
        assert_eq!(Vec::from_iter(changes.iter().map(|it| it.change.version)), versions);
    }
    Call::new(&it, 1, hold(0)).unwrap().run(&mut it).unwrap();
    it.mini.advance_time(10 * SECOND_US);
    assert_eq!(copy_count(&it), 0);
}

#[test]
fn hold_ends_before_its_changes_fill_the_disk() {
    let mut it = Fixture::extended(3, 3, 1);
    let mut load = NodeLoad::default();
    load.disk_capacity_bytes = 64 << 10;
    it.mini.nodes.values_mut().for_each(|(node, _)| node.report_load(load));
    let hold = Some(ChangeHold::new(1, 600_000));
    let start = options(|it| (it.start, it.hold) = (StreamStart::Now, hold));
    let (_, cursor) = read(&mut it, start).unwrap();
    for expected in [Ok(1), Err(StreamError::Gap(GapCause::TurnedOff))] {
        it.put(1, &oak(), &"x".repeat(40_000)).unwrap();
        it.mini.advance_time(20 * SECOND_US);
        assert_eq!(read(&mut it, after(&cursor)).map(|(changes, _)| changes.len()), expected);
    }
}

#[test]
fn recheck_finds_a_gap_before_the_scan_ends() {
    for pause_us in [0, 2000 * KEEP_MS] {
        let mut it = start_cluster(3);
        fill(&mut it, "ash");
        let mut call = Call::new(&it, 1, options(|it| it.start = StreamStart::Scan)).unwrap();
        while !call.stream.has_page() {
            call.step(&mut it).unwrap();
            it.mini.advance_time(1000);
        }
        it.put(1, &oak(), "during the scan").unwrap();
        it.mini.advance_time(pause_us);
        call.stream.recheck();
        let earlier_count = call.request_count;
        let result = call.run(&mut it).map(|pages| pages.last().unwrap().is_consistent);
        if pause_us == 0 {
            assert_eq!(result, Ok(true));
        } else {
            assert_eq!(result, Err(StreamError::Gap(GapCause::NotRetained)));
            assert_eq!(call.request_count - earlier_count, call.stream.tablet_count());
        }
    }
}

#[test]
fn missed_write_is_a_gap_before_the_first_page() {
    for is_turned_off in [false, true] {
        let mut it = start_cluster(3);
        let (_, cursor) = read(&mut it, StreamOptions::default()).unwrap();
        keep_changes(&mut it, !is_turned_off);
        it.put(1, &oak(), "missed").unwrap();
        keep_changes(&mut it, true);
        it.mini.advance_time(if is_turned_off { 0 } else { 2000 * KEEP_MS });
        let mut call = Call::new(&it, 2, after(&cursor)).unwrap();
        assert_eq!(call.run(&mut it), Err(StreamError::Gap(GapCause::NotRetained)));
        assert_eq!(call.stream.take_page(), None);
    }
}

#[test]
fn cursor_ahead_of_an_idle_tablet_is_a_gap() {
    let (mut it, mut earlier_copy) = (start_cluster(3), start_cluster(3));
    fill(&mut it, "oak");
    let (_, cursor) = read(&mut it, StreamOptions::default()).unwrap();
    assert_eq!(
        read(&mut earlier_copy, after(&cursor)),
        Err(StreamError::Gap(GapCause::NotRetained))
    );
}

#[test]
fn keyspace_that_was_idle_beyond_its_retention_has_no_gap() {
    for (start, count) in [(StreamStart::Oldest, 0), (StreamStart::Now, 0), (StreamStart::Scan, 20)]
    {
        let mut it = start_cluster(3);
        fill(&mut it, "oak");
        it.mini.advance_time(2000 * KEEP_MS);
        assert_eq!(read(&mut it, options(|it| it.start = start)).unwrap().0.len(), count);
    }
}

#[test]
fn foreign_and_corrupt_cursors_are_rejected() {
    let mut it = start_cluster(3);
    fill(&mut it, "oak");
    let (_, cursor) = read(&mut it, StreamOptions::default()).unwrap();
    assert!(cursor.len() < 48, "tablets at one position share a range: {cursor:?}");
    let settings = it.mini.cluster.keyspace(it.keyspace).unwrap().settings().clone();
    let (mut renamed, mut prefixed, mut halved) =
        (settings.clone(), after(&cursor), after(&cursor));
    (renamed.name, prefixed.prefix) = ("other".to_owned(), "o".into());
    halved.segment = Some(Segment { index: 0, count: 2 });
    assert_invalid(ChangeStream::new(SCOPE + 1, &renamed, after(&cursor)), "another change stream");
    assert_invalid(read(&mut it, prefixed), "another change stream");
    assert_invalid(read(&mut it, halved), "another change stream");
    let replaced = ChangeStream::new(SCOPE + 1, &settings, after(&cursor));
    assert_eq!(replaced.unwrap_err(), StreamError::Gap(GapCause::Replaced));
    let body = &cursor[..cursor.len() - 4];
    assert_eq!(cursor, seal(body));
    for index in 0..body.len() {
        let mut flipped = cursor.to_vec();
        flipped[index] ^= 1;
        for bad in [Bytes::from(flipped), seal(&body[..index]), seal(&[body, &[0; 3]].concat())] {
            assert_invalid(read(&mut it, after(&bad)), "malformed");
        }
    }
}

#[test]
fn cursor_divides_its_segment_only_where_tablets_can_start() {
    let mut it = start_cluster(3);
    let mut resumed = options(|it| it.segment = Some(Segment { index: 0, count: 4 }));
    let (_, cursor) = read(&mut it, resumed.clone()).unwrap();
    // Each start is the varint of a token with its bits reversed.
    let [eighth, sixteenth, quarter] = [&[4u8][..], &[8], &[2]];
    let [finest, too_fine] = [&[0x80u8, 0x80, 2][..], &[0x80, 0x80, 4]];
    for (starts, is_valid) in [
        ([sixteenth, eighth], true),
        ([finest, eighth], true),
        ([eighth, sixteenth], false),
        ([eighth, eighth], false),
        ([eighth, quarter], false),
        ([too_fine, eighth], false),
    ] {
        let body = [&cursor[..cursor.len() - 4], starts[0], &[0; 2], starts[1], &[0; 2]].concat();
        resumed.cursor = seal(&body);
        match read(&mut it, resumed.clone()) {
            result if is_valid => assert_eq!(result.unwrap().0, []),
            result => assert_invalid(result, "malformed"),
        }
    }
}

#[test]
fn follower_idles_cheaply_and_reports_a_lost_tablet_and_a_drop() {
    let mut it = start_cluster(1);
    let mut call = Call::new(&it, 1, options(|it| it.follows = true)).unwrap();
    call.run(&mut it).unwrap();
    call.request_count = 0;
    assert_eq!(call.run(&mut it), Ok(Vec::new()));
    assert!(call.request_count <= 4 * 4, "one probe per tablet in 5 s: {}", call.request_count);
    it.mini.stop(NodeId(2), false, 0);
    assert!(matches!(call.run(&mut it), Err(StreamError::Request(_))));
    it.mini.start(NodeId(2));
    it.heal();
    while call.run(&mut it).is_err() {}
    fill(&mut it, "oak");
    assert_eq!(call.run(&mut it).unwrap().iter().map(|it| it.changes.len()).sum::<usize>(), 20);
    it.mini.command(&Command::DropKeyspace(it.keyspace));
    it.mini.broadcast_state();
    assert_eq!(call.run(&mut it), Err(StreamError::Gap(GapCause::Replaced)));
}

#[test]
fn follower_on_an_isolated_node_fails() {
    for rank in [0, 1] {
        let mut it = Fixture::extended(3, 3, 1);
        keep_changes(&mut it, true);
        let node = it.replicas()[rank];
        let mut call = Call::new(&it, node, options(|it| it.follows = true)).unwrap();
        call.run(&mut it).unwrap();
        it.isolate(&[node]);
        assert!(matches!(call.run(&mut it), Err(StreamError::Request(_))), "replica {rank}");
    }
}
