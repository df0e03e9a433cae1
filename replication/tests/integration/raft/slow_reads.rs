//! Store reads that complete after the state of their replica has changed.

use super::driver::SLOW_REQUEST;
use super::fixture::{Fixture, SECOND_US, increment_step, oak, put_step, steps};
use crate::common::{TestCluster, key, values};
use treering_replication::base::ids::NodeId;
use treering_replication::cluster::RAFT;
use treering_replication::node::builtin_engine;
use treering_replication::request::{Level, Read, Request, Response, Step, Version};
use treering_replication::storage::{Change, ColumnFamily, StoreError, StoreRequest};

fn fail_record_writes(request: &StoreRequest) -> Option<StoreError> {
    let StoreRequest::Write { changes, .. } = request else { return None };
    let is_record = |it: &Change| matches!(it, Change::Put(ColumnFamily::Records(_), ..));
    changes.iter().any(is_record).then_some(StoreError::NoSpace)
}

#[test]
fn read_that_outlasts_a_failed_write_reports_the_version_of_its_data() {
    for (factor, level) in [(3, Level::ONE), (1, Level::Linearizable)] {
        let mut it = Fixture::with(TestCluster::new(builtin_engine, 3), RAFT, factor, 1);
        let node = *it.replicas().last().unwrap();
        let old_version = it.put(node, &oak(), "old").unwrap();
        it.mini.advance_time(SECOND_US);
        let old_records = it.records(node);
        it.mini.failing.insert(NodeId(node), fail_record_writes);
        let write = Request::Transaction(steps([put_step(&oak(), "new")]));
        it.mini.submit(node, it.keyspace, write);
        it.wait_until(|it| it.gauge("raft unusable") == 1);
        let (read, min_version) = (Read::keys(vec![oak()], level), Version(0));
        let delayed = it.submit_with_slow_store(node, read.in_session(min_version).into());
        it.mini.failing.clear();
        it.wait_until(|it| it.records(node) != old_records);
        it.deliver(node, delayed);
        let response = it.mini.wait(SLOW_REQUEST);
        let Response::Read(page) = response else { panic!("{response:?}") };
        let version = page.version.unwrap();
        assert_eq!((values(&page), version), (vec![Some("old")], old_version));
    }
}

#[test]
fn expiry_survives_a_batch_that_an_aborted_transfer_interrupts() {
    let mut it = Fixture::new(3);
    let [preferred, leader, _] = it.replicas()[..] else { unreachable!() };
    it.mini.stop(NodeId(preferred), false, 0);
    it.wait_until(|it| it.gauge_on(leader, "raft leaders") == 1);
    let expires = Some(it.mini.wall_ms(NodeId(leader)) + 1000);
    it.transact(leader, steps([Step::Put { key: oak(), value: "leaf".into(), expires }])).unwrap();
    let write = Request::Transaction(steps([increment_step(&key("tree", "elm"), 1)]));
    let delayed = it.submit_with_slow_store(leader, write);
    // The scan of the expiry index completes while the batch waits.
    it.mini.advance_time(60 * SECOND_US);
    it.mini.start(NodeId(preferred));
    it.wait_until(|it| !it.records(preferred).is_empty());
    it.mini.stop(NodeId(preferred), false, 0);
    it.mini.advance_time(200_000);
    assert_eq!(it.deliver(leader, delayed), 0, "a transfer must keep the batch out of the log");
    it.wait_until(|it| it.gauge("raft keys expired") == 1);
    assert_eq!(it.gauge_on(leader, "raft elections"), 1);
}
