//! What a replica knows without having stored it: its applied position, and its receipts.

use super::fixture::{Fixture, SECOND_US, increment_step, oak, put_step, steps};
use treering_replication::base::ids::NodeId;
use treering_replication::request::{Level, Request, Version};
use treering_replication::storage::{ColumnFamily, StoreError, StoreRequest};
use treering_replication::version::OperationId;

const STALE: (Level, Version) = (Level::ONE, Version(0));

fn fail_receipt_reads(request: &StoreRequest) -> Option<StoreError> {
    let StoreRequest::Read(ColumnFamily::EngineState(_), keys, _) = request else { return None };
    keys.iter().any(|key| key[4] == 3).then_some(StoreError::Corruption)
}

fn stored_position(it: &Fixture, node: u64) -> bytes::Bytes {
    it.stored(node, ColumnFamily::EngineState(it.keyspace)).swap_remove(1).1
}

#[test]
fn isolated_replica_restarts_at_exactly_the_entries_that_it_has_applied() {
    for (count, value_bytes) in [(1, 1), (32, 1), (33, 1), (70, 1), (8, 30_000)] {
        let mut it = Fixture::new(3);
        let leader = it.replicas()[0];
        let (position, mut expected) = (stored_position(&it, leader), (None, Version(0)));
        for number in 0..count {
            let value = number.to_string().repeat(value_bytes);
            let version = it.put(leader, &oak(), &value).unwrap();
            expected = (Some(value), version);
        }
        assert_eq!(stored_position(&it, leader) == position, count * value_bytes <= 32);
        it.mini.partition(&[leader], &it.others(&[leader]));
        let uncommitted = Request::Transaction(steps([put_step(&oak(), "uncommitted")]));
        it.mini.submit(leader, it.keyspace, uncommitted);
        for _ in 0..2 {
            it.mini.stop(NodeId(leader), false, 0);
            it.mini.start(NodeId(leader));
            it.mini.advance_time(10 * SECOND_US);
            assert_eq!(it.read(leader, &oak(), STALE).unwrap(), expected);
        }
    }
}

#[test]
fn replica_that_restarts_with_corrupt_receipts_serves_nothing_until_it_has_caught_up() {
    let mut it = Fixture::new(3);
    let node = it.replicas()[0];
    let version = it.put(node, &oak(), "leaf").unwrap();
    it.mini.stop(NodeId(node), false, 0);
    it.mini.partition(&[node], &it.others(&[node]));
    it.mini.failing.insert(NodeId(node), fail_receipt_reads);
    it.mini.start(NodeId(node));
    it.mini.advance_time(10 * SECOND_US);
    assert!(it.read(node, &oak(), STALE).is_err());
    it.mini.failing.clear();
    it.heal();
    it.wait_until(|it| it.gauge("raft snapshots") == 1 && it.gauge("raft unusable") == 0);
    assert_eq!(it.read(node, &oak(), STALE).unwrap(), (Some("leaf".into()), version));
}

#[test]
fn new_write_reads_no_receipts_but_every_leader_finds_its_repetition() {
    let mut it = Fixture::new(3);
    let [leader, follower, _] = it.replicas()[..] else { unreachable!() };
    let mut increment = steps([increment_step(&oak(), 1)]);
    increment.operation = OperationId(7);
    it.mini.failing.insert(NodeId(leader), fail_receipt_reads);
    let result = it.transact(leader, increment.clone()).unwrap();
    assert_eq!(it.gauge("raft unusable"), 0);
    it.mini.failing.clear();
    assert_eq!(it.transact(leader, increment.clone()).unwrap(), result);
    it.isolate(&[leader]);
    assert_eq!(it.transact(follower, increment).unwrap(), result);
}
