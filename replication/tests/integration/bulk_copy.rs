//! The pages in which a new replica copies a tablet: their size, the loads that store them, and
//! what happens when one fails. In each test, all tablets move from node 1 to node 2.

use crate::common::{TestCluster, entry, key, raft_with, set_weight, write};
use bytes::Bytes;
use std::sync::atomic::{AtomicIsize, Ordering};
use treering_replication::balance::MoveLimit;
use treering_replication::base::ids::{KeyspaceId, NodeId};
use treering_replication::node::builtin_engine;
use treering_replication::raft::RaftLimits;
use treering_replication::request::{Entry, Level, Response};
use treering_replication::storage::{
    Change, ColumnFamily, PageLimits, Span, StoreError, StoreRequest, StoreResponse,
};

const SOURCE: NodeId = NodeId(1);
const TARGET: NodeId = NodeId(2);
/// With this much memory for requests, a load is full at 1 MiB.
const REQUEST_BYTES: usize = 56 << 20;
const PAGES_PER_LOAD: usize = 4;

/// Returns a cluster whose source has `keyspace_count` keyspaces with one tablet of `record_count`
/// records each, and the stored records of the last keyspace.
fn loaded(
    engine: &str,
    keyspace_count: usize,
    record_count: usize,
    value_bytes: usize,
) -> (TestCluster, KeyspaceId, StoreResponse) {
    let mut mini = TestCluster::new(builtin_engine, 2);
    set_weight(&mut mini, TARGET.0, 0);
    let value = Bytes::from(vec![7; value_bytes]);
    let mut keyspace = KeyspaceId(0);
    for number in 0..keyspace_count {
        let mut settings = TestCluster::settings(engine, 1, 1);
        settings.name = format!("k{number}");
        keyspace = mini.create_with(settings);
        for partition in 0..record_count / 100 {
            let entries = (0..100).map(|sort| Entry {
                value: Some(value.clone()),
                ..entry(&key(&partition.to_string(), &sort.to_string()), None)
            });
            let request = write(entries.collect(), Level::ONE, true);
            let response = mini.execute(SOURCE, keyspace, request);
            assert!(matches!(response, Response::Written(_)), "{response:?}");
        }
    }
    let records = stored(&mini, SOURCE, keyspace);
    (mini, keyspace, records)
}

fn stored(mini: &TestCluster, node: NodeId, keyspace: KeyspaceId) -> StoreResponse {
    let all = Span { start: Bytes::new(), end: None };
    let scan = StoreRequest::Scan(ColumnFamily::Records(keyspace), all, PageLimits::UNLIMITED);
    mini.nodes[&node].1.execute(&scan).unwrap()
}

fn start_move(mini: &mut TestCluster, limit: MoveLimit) {
    let target = &mut mini.nodes.get_mut(&TARGET).unwrap().0;
    target.limit_moves(limit);
    target.limit_request_memory(REQUEST_BYTES);
    mini.sent = Some(Vec::new());
    set_weight(mini, TARGET.0, 100);
    set_weight(mini, SOURCE.0, 0);
}

/// Returns the sizes of the pages that were sent, rounded to multiples of 256 KiB.
fn page_sizes(mini: &TestCluster) -> Vec<usize> {
    let to_target = mini.sent.iter().flatten().filter(|(_, to, _)| *to == TARGET);
    let sizes = to_target.map(|(.., message)| (message.len() + (128 << 10)) / (256 << 10));
    sizes.filter(|size| *size > 0).collect()
}

fn is_load(request: &StoreRequest) -> bool {
    matches!(request, StoreRequest::BulkLoad(_))
}

/// Finishes the move, and asserts that the pages alone delivered `records`.
fn assert_copied_in_bulk(mini: &mut TestCluster, keyspace: KeyspaceId, records: &StoreResponse) {
    mini.advance_time(10_000_000);
    assert!(!mini.cluster.is_moving());
    assert!(stored(mini, TARGET, keyspace) == *records, "the records differ");
    let counters = mini.nodes[&TARGET].0.gauges().remove(0).1;
    assert!(counters.iter().all(|it| it.0 != "entries exchanged" || it.1 == 0), "{counters:?}");
}

#[test]
fn pages_hold_256_kib_unless_the_limit_is_low() {
    for limit in [MoveLimit::None, MoveLimit::Bytes(1 << 30)] {
        let (mut mini, keyspace, records) = loaded("quorum", 1, 1000, 3900);
        start_move(&mut mini, limit);
        assert_copied_in_bulk(&mut mini, keyspace, &records);
        assert_eq!(page_sizes(&mini), [1; 15], "{limit:?}");
    }
}

/// While the target's disk hangs, every page that it has fetched stays in memory.
#[test]
fn only_4_copies_of_a_node_collect_pages_and_only_3_under_a_limit() {
    for (limit, copy_count) in [(MoveLimit::None, 4), (MoveLimit::Bytes(1 << 30), 3)] {
        let (mut mini, ..) = loaded("quorum", 6, 500, 3900);
        mini.stuck.insert(TARGET, is_load);
        start_move(&mut mini, limit);
        mini.advance_time(5_000_000);
        assert_eq!(page_sizes(&mini).len(), 6 + copy_count * (PAGES_PER_LOAD - 1), "{limit:?}");
        assert!(mini.cluster.is_moving(), "a copy finished before its pages were stored");
    }
}

/// The leader would not keep its log for a copy that waits after its first page.
#[test]
fn throttled_raft_copy_starts_only_once_it_has_a_buffer() {
    let (mut mini, ..) = loaded("raft", 6, 500, 3900);
    mini.stuck.insert(TARGET, is_load);
    start_move(&mut mini, MoveLimit::Bytes(1 << 30));
    mini.advance_time(5_000_000);
    assert_eq!(page_sizes(&mini).len(), 3 * PAGES_PER_LOAD);
}

#[test]
fn started_raft_copy_stores_single_pages_under_a_limit_if_no_buffer_is_free() {
    let (mut mini, keyspace, records) = loaded("raft", 5, 500, 3900);
    mini.stuck.insert(TARGET, is_load);
    start_move(&mut mini, MoveLimit::None);
    mini.advance_time(1_000_000);
    assert_eq!(page_sizes(&mini).len(), 4 * PAGES_PER_LOAD + 1);
    // The loads that hang stay lost, so their copies keep their buffers.
    mini.stuck.clear();
    mini.nodes.get_mut(&TARGET).unwrap().0.limit_moves(MoveLimit::Bytes(1 << 30));
    mini.advance_time(1_000_000);
    assert!(stored(&mini, TARGET, keyspace) == records, "the records differ");
}

#[test]
fn raft_copy_that_is_too_slow_for_the_log_exceeds_only_the_automatic_limit() {
    let with_short_log =
        |_: &str| raft_with(RaftLimits { retained_log_bytes: 1000, ..RaftLimits::default() });
    // A throttled copy takes about 20 s, and the log lasts for 6 s.
    for (limit, has_moved) in [(MoveLimit::Work(20_000), true), (MoveLimit::Bytes(20_000), false)] {
        let mut mini = TestCluster::new(with_short_log, 2);
        set_weight(&mut mini, TARGET.0, 0);
        let keyspace = mini.create("raft", 1, 1);
        let put = |mini: &mut TestCluster, number: usize, bytes: usize| {
            let entry = Entry::put(&key("tree", &number.to_string()), vec![7; bytes]);
            let response = mini.execute(SOURCE, keyspace, write(vec![entry], Level::ONE, true));
            assert!(matches!(response, Response::Written(_)), "{response:?}");
        };
        (0..100).for_each(|number| put(&mut mini, number, 4000));
        start_move(&mut mini, limit);
        for step in 0..300 {
            assert!(step != 150 || mini.cluster.is_moving(), "the first copy was not throttled");
            put(&mut mini, 0, 2000);
            mini.advance_time(100_000);
        }
        assert_eq!(!mini.cluster.is_moving(), has_moved, "{limit:?}");
        mini.advance_time(50_000_000);
        assert!(!mini.cluster.is_moving());
    }
}

#[test]
fn all_records_of_all_copies_arrive_in_loads() {
    for engine in ["quorum", "raft"] {
        let (mut mini, keyspace, records) = loaded(engine, 6, 500, 3900);
        mini.failing.insert(TARGET, |request| {
            let StoreRequest::Write { changes, .. } = request else { return None };
            let changes_records = |change: &Change| {
                use {Change::*, ColumnFamily::Records};
                matches!(change, Put(Records(_), ..) | DeleteSpan(Records(_), _))
            };
            assert!(!changes.iter().any(changes_records));
            None
        });
        start_move(&mut mini, MoveLimit::None);
        assert_copied_in_bulk(&mut mini, keyspace, &records);
    }
}

#[test]
fn records_of_a_failed_load_are_not_lost() {
    static LOADS_UNTIL_FAILURE: AtomicIsize = AtomicIsize::new(0);
    for (engine, failing_load) in ["quorum", "raft"].map(|it| [(it, 1), (it, 2), (it, 7)]).concat()
    {
        let (mut mini, keyspace, records) = loaded(engine, 1, 1000, 3900);
        LOADS_UNTIL_FAILURE.store(failing_load, Ordering::Relaxed);
        mini.failing.insert(TARGET, |request| {
            let is_due = || LOADS_UNTIL_FAILURE.fetch_sub(1, Ordering::Relaxed) == 1;
            (is_load(request) && is_due()).then_some(StoreError::Failed)
        });
        start_move(&mut mini, MoveLimit::None);
        assert_copied_in_bulk(&mut mini, keyspace, &records);
        assert!(LOADS_UNTIL_FAILURE.load(Ordering::Relaxed) <= 0, "{engine}: no load has failed");
    }
}

#[test]
fn raft_copy_that_a_full_disk_suspends_fetches_its_collected_records_again() {
    static LOAD_COUNT: AtomicIsize = AtomicIsize::new(0);
    let (mut mini, keyspace, records) = loaded("raft", 1, 1000, 3900);
    // A full buffer keeps some records when it starts a load.
    mini.failing.insert(TARGET, |request| {
        let is_first = || LOAD_COUNT.fetch_add(1, Ordering::Relaxed) == 0;
        (is_load(request) && is_first()).then_some(StoreError::NoSpace)
    });
    start_move(&mut mini, MoveLimit::None);
    assert_copied_in_bulk(&mut mini, keyspace, &records);
    assert!(LOAD_COUNT.load(Ordering::Relaxed) > 1, "no load has followed the failed one");
}
