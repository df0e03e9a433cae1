//! Corrupt blocks, which a server reports every second until range deletes cover them.

use super::fixture::{Fixture, SECOND_US, oak, put_step, steps};
use crate::common::{TestCluster, key, set_weight};
use std::cell::RefCell;
use std::rc::Rc;
use treering_replication::base::ids::NodeId;
use treering_replication::cluster::RAFT;
use treering_replication::node::builtin_engine;
use treering_replication::request::{Level, Request, Version};
use treering_replication::storage::{
    Change, ColumnFamily, Span, Store, StoreError, StoreRequest, StoreResponse,
};

type Deletes = Rc<RefCell<Vec<(ColumnFamily, Span)>>>;

/// A store that records its range deletes.
struct Recorder(Box<dyn Store>, Deletes);

impl Store for Recorder {
    fn execute(&self, request: &StoreRequest) -> Result<StoreResponse, StoreError> {
        if let StoreRequest::Write { changes, .. } = request {
            self.1.borrow_mut().extend(changes.iter().filter_map(|change| match change {
                Change::DeleteSpan(family, span) => Some((*family, span.clone())),
                _ => None,
            }));
        }
        self.0.execute(request)
    }
}

/// Reports all keys of `family` as corrupt, and returns their span.
fn report(it: &mut Fixture, node: u64, family: ColumnFamily) -> Span {
    let prefix_bytes = if matches!(family, ColumnFamily::Records(_)) { 8 } else { 4 };
    let span = Span { start: vec![0; prefix_bytes].into(), end: None };
    it.report_corruption(node, family, span.clone());
    span
}

/// Reports all keys of `family` for 30 s, and asserts that range deletes then cover them.
pub(super) fn assert_deleted(it: &mut Fixture, node: u64, family: ColumnFamily) {
    let (process, store) = it.mini.nodes.remove(&NodeId(node)).unwrap();
    let deletes = Deletes::default();
    it.mini.nodes.insert(NodeId(node), (process, Box::new(Recorder(store, deletes.clone()))));
    let mut next = None;
    for _ in 0..30 {
        next = Some(report(it, node, family).start);
        it.mini.advance_time(SECOND_US);
    }
    let deletes = deletes.borrow();
    while let Some(key) = next {
        let covering = deletes.iter().find(|it| it.0 == family && it.1.contains(&key));
        next = covering.unwrap_or_else(|| panic!("{key:?} is not deleted")).1.end.clone();
    }
}

#[test]
fn block_across_held_and_absent_tablets_is_deleted_with_one_snapshot_each() {
    for family in [ColumnFamily::Records, ColumnFamily::EngineState] {
        let mut it = Fixture::with(TestCluster::new(builtin_engine, 5), RAFT, 3, 8);
        for number in 0..40 {
            it.put(1, &key(&number.to_string(), ""), "leaf").unwrap();
        }
        it.mini.advance_time(SECOND_US);
        let (records, held_count) = (it.records(1), it.gauge_on(1, "raft replicas"));
        assert!((1..8).contains(&held_count));
        let family = family(it.keyspace);
        assert_deleted(&mut it, 1, family);
        assert_eq!(it.gauge("raft snapshots"), held_count);
        it.mini.stop(NodeId(1), true, 0);
        it.mini.start(NodeId(1));
        it.mini.advance_time(10 * SECOND_US);
        assert_eq!([it.gauge("raft unusable"), it.gauge("raft snapshots")], [0, 0]);
        assert_eq!(it.records(1), records);
    }
}

#[test]
fn replica_backs_off_while_its_repairs_do_not_help() {
    let mut it = Fixture::new(3);
    let node = it.replicas()[2];
    it.put(node, &oak(), "leaf").unwrap();
    for _ in 0..2 {
        let earlier_count = it.gauge("raft snapshots");
        it.mini.failing.insert(NodeId(node), |request| {
            let reads_records = matches!(request, StoreRequest::Read(ColumnFamily::Records(_), ..));
            reads_records.then_some(StoreError::Corruption)
        });
        for _ in 0..100 {
            it.read(node, &oak(), (Level::ONE, Version(0))).unwrap();
            it.mini.advance_time(SECOND_US);
        }
        let count = it.gauge("raft snapshots") - earlier_count;
        assert!((7..=10).contains(&count), "{count} snapshots");
        assert_eq!(it.gauge("raft unloadable"), 0);
        it.mini.failing.clear();
        it.mini.advance_time(35 * SECOND_US);
        assert_eq!(it.gauge("raft unusable"), 0);
        it.mini.advance_time(60 * SECOND_US);
    }
}

#[test]
fn replica_with_corrupt_votes_is_reported_as_unloadable() {
    let mut it = Fixture::new(3);
    it.mini.stop(NodeId(1), false, 0);
    it.mini.failing.insert(NodeId(1), |request| {
        let reads_state = matches!(request, StoreRequest::Read(ColumnFamily::EngineState(_), ..));
        reads_state.then_some(StoreError::Corruption)
    });
    it.mini.start(NodeId(1));
    it.mini.advance_time(SECOND_US);
    assert_eq!(it.gauge("raft unloadable"), 1);
}

#[test]
fn repair_keeps_the_marker_of_a_retired_replica() {
    let mut it = Fixture::new(4);
    let (node, family) = (it.replicas()[0], ColumnFamily::EngineState(it.keyspace));
    set_weight(&mut it.mini, node, 0);
    it.settle();
    let marker = it.stored(node, family);
    assert_eq!(marker.len(), 1);
    assert_deleted(&mut it, node, family);
    assert_eq!(it.stored(node, family), marker);
}

#[test]
fn repair_keeps_the_entries_after_the_snapshot() {
    let mut it = Fixture::new(3);
    let [leader, damaged, other] = it.replicas()[..] else { unreachable!() };
    let family = ColumnFamily::EngineState(it.keyspace);
    // A repair requires a recent response from the other follower.
    it.put(leader, &oak(), "bud").unwrap();
    it.mini.advance_time(200_000);
    // Only one replica syncs the entry, so the leader's snapshot does not include it.
    for node in [leader, other] {
        let is_sync = |it: &_| matches!(it, StoreRequest::Write { is_synced: true, .. });
        it.mini.stuck.insert(NodeId(node), is_sync);
    }
    let write = Request::Transaction(steps([put_step(&oak(), "leaf")]));
    it.mini.submit(leader, it.keyspace, write);
    let has_entry = |it: &Fixture| {
        it.stored(damaged, family).iter().any(|it| it.1.windows(4).any(|it| it == b"leaf"))
    };
    assert!(has_entry(&it));
    report(&mut it, damaged, family);
    it.wait_until(|it| it.gauge("raft snapshots") == 1);
    it.mini.stop(NodeId(damaged), true, 0);
    it.mini.partition(&[damaged], &[leader, other]);
    it.mini.start(NodeId(damaged));
    assert!(has_entry(&it));
    assert_eq!(it.gauge("raft unusable"), 0);
}
