//! Starts splits, and checks their results.

use crate::common::{key, set_weight};
use crate::raft::fixture::{Fixture, SECOND_US};
use bytes::Bytes;
use treering_replication::base::ids::NodeId;
use treering_replication::base::token::Tablets;
use treering_replication::cluster::Keyspace;
use treering_replication::storage::{Change, ColumnFamily, Key, Span, StoreRequest};

/// Returns a key in each of `COUNT` tablets.
pub(super) fn spread<const COUNT: usize>() -> [Key; COUNT] {
    let tablets = Tablets::new(COUNT as u32).unwrap();
    std::array::from_fn(|index| {
        let mut keys = (0..10_000).map(|number| key(&format!("tree {number}"), ""));
        keys.find(|key| tablets.of(key.token()).0 as usize == index).unwrap()
    })
}

pub(super) fn keyspace(it: &Fixture) -> &Keyspace {
    it.mini.cluster.keyspace(it.keyspace).unwrap()
}

/// Waits until the keyspace has split into `count` tablets, but not for the moves that follow.
#[track_caller]
pub(super) fn split(it: &mut Fixture, count: u32) {
    it.mini.split(it.keyspace, count);
    it.wait_until(|it| !keyspace(it).is_splitting());
}

/// Moves all replicas off `nodes`.
#[track_caller]
pub(super) fn drain(it: &mut Fixture, nodes: &[u64]) {
    nodes.iter().for_each(|node| set_weight(&mut it.mini, *node, 0));
    it.settle();
    assert!(nodes.iter().all(|node| it.records(*node).is_empty()));
}

#[track_caller]
pub(super) fn put_all(it: &mut Fixture, node: u64, keys: &[Key], value: &str) {
    for key in keys {
        it.put(node, key, value).unwrap();
    }
}

#[track_caller]
pub(super) fn assert_all(it: &mut Fixture, node: u64, keys: &[Key], value: &str) {
    for key in keys {
        assert_eq!(it.get(node, key).as_deref(), Some(value), "{key:?}");
    }
}

/// Checks that the nodes of a cluster of 3 have split, and have the same `count` records.
#[track_caller]
pub(super) fn assert_converges(it: &mut Fixture, count: usize) {
    it.wait_until(|it| !keyspace(it).is_splitting() && it.gauge("raft unsplit") == 0);
    it.mini.advance_time(10 * SECOND_US);
    assert_eq!(it.records(1).len(), count);
    assert!([2, 3].iter().all(|node| it.records(*node) == it.records(1)));
    assert_eq!(it.gauge("raft leaders"), u64::from(keyspace(it).settings().tablets.count()));
}

/// Cuts a node off, and restarts it with an earlier copy of its `system` column family, as if it
/// had not saved the later cluster states.
pub(super) fn restart_with(it: &mut Fixture, node: u64, system: Vec<(Bytes, Bytes)>) {
    let family = ColumnFamily::System;
    let mut changes = vec![Change::DeleteSpan(family, Span::prefix(&[]))];
    changes.extend(system.into_iter().map(|(key, value)| Change::Put(family, key, value)));
    it.isolate(&[node]);
    it.mini.nodes[&NodeId(node)].1.execute(&StoreRequest::write(changes, true)).unwrap();
    it.restart(node);
    it.mini.advance_time(20 * SECOND_US);
    assert!(it.mini.nodes[&NodeId(node)].0.cluster().epoch() < it.mini.cluster.epoch());
}
