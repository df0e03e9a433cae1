//! The pages in which a new replica copies a tablet: their size, their number in flight, and what
//! happens when one is lost. In each test, all tablets move from node 1 to node 2.

use crate::common::{TestCluster, entry, key, set_weight, write};
use bytes::Bytes;
use std::sync::atomic::{AtomicUsize, Ordering};
use treering_replication::balance::MoveLimit;
use treering_replication::base::ids::{KeyspaceId, NodeId};
use treering_replication::node::builtin_engine;
use treering_replication::request::{Entry, Level, Response};
use treering_replication::storage::{
    Change, ColumnFamily, PageLimits, Span, StoreError, StoreRequest, StoreResponse,
};

const SOURCE: NodeId = NodeId(1);
const TARGET: NodeId = NodeId(2);

/// Returns a cluster whose source has `keyspace_count` keyspaces with one tablet of `record_count`
/// records each, and the stored records of the last keyspace.
fn loaded(
    keyspace_count: usize,
    record_count: usize,
    value_bytes: usize,
) -> (TestCluster, KeyspaceId, StoreResponse) {
    let mut mini = TestCluster::new(builtin_engine, 2);
    set_weight(&mut mini, TARGET.0, 0);
    let value = Bytes::from(vec![7; value_bytes]);
    let mut keyspace = KeyspaceId(0);
    for number in 0..keyspace_count {
        let mut settings = TestCluster::settings("quorum", 1, 1);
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
    mini.nodes.get_mut(&TARGET).unwrap().0.limit_moves(limit);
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

fn writes_records(request: &StoreRequest) -> bool {
    matches!(request, StoreRequest::Write { changes, .. }
        if matches!(changes.first(), Some(Change::Put(ColumnFamily::Records(_), ..))))
}

/// Finishes the move, and asserts that the pages alone delivered `records`.
fn assert_copied_in_bulk(mini: &mut TestCluster, keyspace: KeyspaceId, records: &StoreResponse) {
    mini.advance_time(10_000_000);
    assert!(!mini.cluster.is_moving());
    assert!(stored(mini, TARGET, keyspace) == *records, "the records differ");
    let counters = mini.nodes[&TARGET].0.gauges().remove(0).1;
    assert!(counters.contains(&("entries exchanged", 0)), "{counters:?}");
}

#[test]
fn pages_hold_256_kib_unless_the_limit_is_low() {
    for limit in [MoveLimit::None, MoveLimit::Bytes(1 << 30)] {
        let (mut mini, keyspace, records) = loaded(1, 1000, 3900);
        start_move(&mut mini, limit);
        assert_copied_in_bulk(&mut mini, keyspace, &records);
        assert_eq!(page_sizes(&mini), [1; 15], "{limit:?}");
    }
}

/// While the target's disk hangs, every page that it has fetched stays in memory.
#[test]
fn only_4_copies_of_a_node_fetch_a_second_page_and_none_does_under_a_limit() {
    for (limit, page_count) in [(MoveLimit::None, 6 + 4), (MoveLimit::Bytes(1 << 30), 6)] {
        let (mut mini, ..) = loaded(6, 500, 3900);
        mini.stuck.insert(TARGET, writes_records);
        start_move(&mut mini, limit);
        mini.advance_time(5_000_000);
        assert_eq!(page_sizes(&mini).len(), page_count, "{limit:?}");
        assert!(mini.cluster.is_moving(), "a copy finished before its pages were stored");
    }
}

/// The next page is already in flight when the write fails, and must not move the copy past it.
#[test]
fn page_that_could_not_be_stored_is_fetched_again() {
    static WRITES_UNTIL_FAILURE: AtomicUsize = AtomicUsize::new(0);
    for failing_page in [1, 2, 3, 14, 15] {
        let (mut mini, keyspace, records) = loaded(1, 1000, 3900);
        WRITES_UNTIL_FAILURE.store(failing_page, Ordering::Relaxed);
        mini.failing.insert(TARGET, |request| {
            let is_due = || WRITES_UNTIL_FAILURE.fetch_sub(1, Ordering::Relaxed) == 1;
            (writes_records(request) && is_due()).then_some(StoreError::Failed)
        });
        start_move(&mut mini, MoveLimit::None);
        assert_copied_in_bulk(&mut mini, keyspace, &records);
        assert!(page_sizes(&mini).len() > 15, "no write failed for page {failing_page}");
    }
}
