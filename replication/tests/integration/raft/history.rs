//! The versions from which a watch can resume.

use super::fixture::{Fixture, SECOND_US, oak};
use crate::common::set_weight;
use treering_replication::base::ids::NodeId;
use treering_replication::cluster::{Command, RAFT};
use treering_replication::request::{ChangesRequest, Level, Response, Version};
use treering_replication::storage::{Change, ColumnFamily, Span, StoreRequest};

/// Returns the versions of all changes after `after`, or `None` for a gap.
pub(super) fn watch(it: &mut Fixture, node: u64, after: Version) -> Option<Vec<Version>> {
    let mut request = ChangesRequest::new(Span::partition(b"tree"), Some(after));
    let mut versions = Vec::new();
    loop {
        match it.execute(node, request.clone().into()) {
            Response::Gap { .. } => return None,
            Response::Changes(page) if request.after == Some(page.version) => {
                return Some(versions);
            }
            Response::Changes(page) => {
                versions.extend(page.changes.iter().map(|change| change.version));
                request.continue_after(&page);
            }
            other => panic!("{other:?}"),
        }
    }
}

/// Returns a write that restores the current data of the keyspace on `node`.
pub(super) fn copy_of(it: &Fixture, node: u64) -> StoreRequest {
    let mut copy = Vec::new();
    for family in [ColumnFamily::Records(it.keyspace), ColumnFamily::EngineState(it.keyspace)] {
        copy.push(Change::DeleteSpan(family, Span::prefix(&[])));
        copy.extend(it.stored(node, family).into_iter().map(|it| Change::Put(family, it.0, it.1)));
    }
    StoreRequest::write(copy, true)
}

/// Checks that `lost` is a gap, before and after a new write, and that a new watch works.
#[track_caller]
pub(super) fn assert_lost(it: &mut Fixture, node: u64, lost: Version) {
    assert_eq!(watch(it, node, lost), None);
    let (_, current) = it.read(node, &oak(), (Level::Linearizable, Version(0))).unwrap();
    let next = it.put(node, &oak(), "next").unwrap();
    assert_eq!([lost, current].map(|after| watch(it, node, after)), [None, Some(vec![next])]);
}

#[test]
fn watch_resumes_after_its_only_replica_has_moved_and_restarted() {
    let mut it = Fixture::extended(2, 1, 1);
    let (old, value) = (it.replicas()[0], "x".repeat(100_000));
    let mut versions = Vec::new();
    for _ in 0..3 {
        versions.extend((0..4).map(|_| it.put(old, &oak(), &value).unwrap()));
        it.restart(old);
    }
    set_weight(&mut it.mini, old, 0);
    it.settle();
    assert_eq!(it.records(old), []);
    it.restart(3 - old);
    assert_eq!(watch(&mut it, 1, versions[0]).unwrap(), versions[1..]);
    assert_eq!(watch(&mut it, 1, Version(1)).unwrap(), versions);
}

#[test]
fn version_of_a_dropped_keyspace_is_a_gap() {
    let mut it = Fixture::extended(3, 3, 1);
    let lost = it.put(1, &oak(), "lost").unwrap();
    it.mini.command(&Command::DropKeyspace(it.keyspace));
    it.mini.advance_time(10_000);
    assert_lost(&mut Fixture::with(it.mini, RAFT, 3, 1), 2, lost);
}

#[test]
fn version_that_a_recovery_has_lost_is_a_gap() {
    let mut it = Fixture::extended(5, 3, 1);
    let replicas = it.replicas();
    it.isolate(&replicas[2..]);
    let lost = it.put(replicas[0], &oak(), "lost").unwrap();
    it.remove_dead(&replicas[..2]);
    it.heal();
    it.settle();
    assert_lost(&mut it, replicas[2], lost);
}

#[test]
fn version_after_the_copy_from_which_a_node_starts_is_a_gap() {
    let mut it = Fixture::extended(1, 1, 1);
    it.put(1, &oak(), "kept").unwrap();
    let copy = copy_of(&it, 1);
    let lost = it.put(1, &oak(), "lost").unwrap();
    it.mini.advance_time(SECOND_US);
    it.mini.nodes[&NodeId(1)].1.execute(&copy).unwrap();
    it.restart(1);
    assert_eq!(it.get(1, &oak()).unwrap(), "kept");
    assert_lost(&mut it, 1, lost);
}
