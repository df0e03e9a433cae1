//! The state that the halves of a tablet inherit, in memory and after a restart.

use super::fixture::{Fixture, SECOND_US, keys};
use crate::common::{TestCluster, set_weight};
use crate::failures::helpers::{all_values, get, put, receipt, replica_ids, scan_store};
use crate::failures::rollback::{restore, snapshot};
use bytes::Bytes;
use treering_replication::base::ids::NodeId;
use treering_replication::node::builtin_engine;
use treering_replication::quorum::metrics::{HELD_RECORDS, TABLETS_REBUILDING};
use treering_replication::request::{Level, QuorumMode, RequestError, Response};
use treering_replication::storage::{Change, ColumnFamily, Span, StoreError, StoreRequest};
use treering_replication::version::Record;

#[test]
fn purged_value_stays_deleted_in_both_halves() {
    for restarts in [false, true] {
        let (mut it, keys) = (Fixture::new(3), keys("oak", 20));
        it.write(&keys, Some("leaf"));
        let old_store = snapshot(&it.mini, 3, it.id);
        it.purge(&keys);
        it.split(4);
        if restarts {
            (1..=2).for_each(|node| it.restart(node));
        }
        restore(&mut it.mini, NodeId(3), old_store);
        assert_eq!(it.records(3).len(), keys.len());
        it.wait("anti-entropy", |it| (1..=3).all(|node| it.records(node).is_empty()));
    }
}

#[test]
fn child_that_leaves_and_returns_keeps_its_records() {
    let (mut it, kept) = (Fixture::new(4), keys("oak", 20));
    it.write(&kept, Some("leaf"));
    // The parent's watermark now covers the kept records.
    it.purge(&keys("elm", 20));
    it.split(2);
    it.move_replicas(3, 4);
    it.restart(3);
    it.move_replicas(4, 3);
    assert_eq!([1, 2, 3].map(|node| it.records(node).len()), [kept.len(); 3]);
}

/// Random simulations rarely reach the sequence of the previous test.
#[cfg(planted)]
#[test]
fn planted_bug_loses_the_records_of_a_returning_child() {
    crate::common::assert_catches(
        ("split-parent-watermark-wins", "planted_bug_loses_the_records_of_a_returning_child"),
        child_that_leaves_and_returns_keeps_its_records,
        "right: [20, 20, 20]",
    );
}

#[test]
fn returning_child_ends_the_incarnation() {
    let (mut it, keys) = (Fixture::new(4), keys("oak", 20));
    let write = |it: &mut Fixture| {
        it.write(&keys[19..], Some("leaf"));
        Record::decode_stored(&it.records(1)[0].1).unwrap().siblings()[0].dot.incarnation
    };
    let before = write(&mut it);
    it.move_replicas(1, 4);
    it.split(2);
    it.move_replicas(4, 1);
    let after = write(&mut it);
    assert!(after.node == before.node && after.birth > before.birth, "{before:?} {after:?}");
}

#[test]
fn split_in_each_rebuild_stage_serves_no_incomplete_half() {
    for stage in ["checking", "closing", "dropping", "copying", "restarted"] {
        let (mut it, keys) = (Fixture::new(3), keys("oak", 20));
        it.write(&keys, Some("leaf"));
        if stage == "checking" {
            it.mini.partition(&[3], &[1]);
        }
        it.find_corruption(3, &keys[0]);
        it.mini.partition(&[3], &[1, 2]);
        if stage == "dropping" {
            it.mini.stuck.insert(NodeId(3), |call| matches!(call, StoreRequest::Write { .. }));
        }
        it.mini.advance_time(if stage == "closing" { 0 } else { 100_000 });
        it.mini.stuck.clear();
        it.split(2);
        if stage == "checking" {
            it.mini.cut.clear();
            it.wait("the sources", |it| it.gauge(TABLETS_REBUILDING) > 0);
            it.mini.partition(&[3], &[1, 2]);
        } else if stage == "restarted" {
            it.restart(3);
        }
        it.wait("the drop", |it| it.records(3).is_empty());
        for key in [&keys[0], &keys[19]] {
            let response = it.mini.execute(3, it.id, get(key, Level::ONE));
            assert!(matches!(response, Response::Error(_)), "{stage}: {response:?}");
        }
        it.mini.cut.clear();
        it.wait("the rebuild", |it| it.gauge(TABLETS_REBUILDING) == 0);
        it.restart(3);
        assert_eq!((it.records(3), it.gauge(TABLETS_REBUILDING)), (it.records(1), 0), "{stage}");
    }
}

#[test]
fn held_records_of_both_halves_are_read_and_handed_back() {
    for restarts in [false, true] {
        let (mut it, keys) = (Fixture::new(8), keys("oak", 20));
        // With so little weight, the substitutes get no replicas.
        (4..=8).for_each(|node| set_weight(&mut it.mini, node, 1));
        it.stop(&[1, 2, 3]);
        for key in &keys {
            let request = put(key, "leaf", Level::Quorum).with_mode(QuorumMode::Sloppy);
            receipt(it.mini.execute(4, it.id, request));
        }
        it.split(4);
        if restarts {
            (4..=8).for_each(|node| it.restart(node));
            it.stop(&[1, 2, 3]);
        }
        for key in &keys {
            let request = get(key, Level::Quorum).with_mode(QuorumMode::Sloppy);
            assert_eq!(all_values(it.mini.execute(5, it.id, request)), ["leaf"]);
        }
        (1..=3).for_each(|node| it.mini.start(NodeId(node)));
        it.wait("the handback", |it| it.gauge(HELD_RECORDS) == 0);
        assert_eq!(it.records(replica_ids(&it.mini, it.id, 0)[0]).len(), keys.len());
        (4..=8).for_each(|node| it.restart(node));
        assert_eq!(it.gauge(HELD_RECORDS), 0, "the parent's summary must not apply again");
    }
}

#[test]
fn substitutes_spread_once_the_cluster_has_outgrown_the_first_tablets() {
    let mut mini = TestCluster::new(builtin_engine, 24);
    let id = mini.create("quorum", 3, 1);
    mini.advance_time(5 * SECOND_US);
    let mut it = Fixture { mini, id };
    it.split(64);
    it.wait("the moves", |it| it.keyspace().moves_left() == 0);
    it.stop(&Vec::from_iter(17..=24));
    for key in keys("oak", 200) {
        let request = put(&key, "leaf", Level::Quorum).with_mode(QuorumMode::Sloppy);
        receipt(it.mini.execute(1, id, request));
    }
    it.mini.advance_time(SECOND_US);
    let gauges = it.mini.nodes.values().flat_map(|(node, _)| node.gauges()).flat_map(|it| it.1);
    let largest = gauges.filter(|it| it.0 == HELD_RECORDS).map(|it| it.1).max().unwrap();
    let total = it.gauge(HELD_RECORDS);
    assert!(total > 100 && largest < total / 2, "{largest} of {total}");
}

#[test]
fn both_kinds_of_hint_repair_all_halves() {
    for (is_tablet_hint, restarts) in [(false, false), (false, true), (true, false), (true, true)] {
        let (mut it, keys) = (Fixture::new(3), keys("oak", 20));
        it.stop(&[3]);
        it.write(&keys, Some("leaf"));
        if is_tablet_hint {
            let hint = [&b"h"[..], &it.id.0.to_be_bytes(), &3u64.to_be_bytes(), &[0; 4], b"t"];
            let changes = vec![
                Change::DeleteSpan(ColumnFamily::System, Span::prefix(b"h")),
                Change::Put(ColumnFamily::System, hint.concat().into(), Bytes::new()),
            ];
            it.mini.nodes[&NodeId(1)].1.execute(&StoreRequest::write(changes, true)).unwrap();
        }
        it.split(8);
        if restarts {
            it.restart(1);
        }
        // No repair round gets past its purge.
        it.mini.failing.insert(NodeId(3), |call| {
            matches!(call, StoreRequest::Scan(ColumnFamily::EngineState(_), ..))
                .then_some(StoreError::Failed)
        });
        it.mini.start(NodeId(3));
        it.wait("the delivery", |it| {
            scan_store(&it.mini, 1, ColumnFamily::System, Span::prefix(b"h")).is_empty()
        });
        assert_eq!(it.records(3), it.records(1));
    }
}

#[test]
fn crash_before_the_split_is_saved_waits_for_it() {
    let (mut it, keys) = (Fixture::new(3), keys("oak", 20));
    it.write(&keys, Some("leaf"));
    it.fail_state_writes(3);
    it.split(2);
    it.write(&keys, Some("bud"));
    it.mini.partition(&[3], &[1, 2]);
    it.restart(3);
    it.mini.advance_time(SECOND_US);
    let response = it.mini.execute(3, it.id, get(&keys[0], Level::ONE));
    assert!(matches!(response, Response::Error(RequestError::Overloaded { .. })), "{response:?}");
    // A peer supplies the split.
    it.mini.cut.clear();
    it.wait("the start", |it| it.mini.nodes[&NodeId(3)].0.is_ready());
    assert_eq!(all_values(it.mini.execute(3, it.id, get(&keys[0], Level::ONE))), ["bud"]);
}

#[test]
fn split_during_startup_loads_the_state_again() {
    let (mut it, keys) = (Fixture::new(3), keys("oak", 20));
    it.write(&keys, Some("leaf"));
    it.find_corruption(3, &keys[0]);
    it.mini.partition(&[3], &[1, 2]);
    it.wait("the drop", |it| it.records(3).is_empty());
    it.mini.failing.insert(NodeId(3), |call| {
        matches!(call, StoreRequest::Scan(ColumnFamily::System, span, _) if span.start[0] == b'f')
            .then_some(StoreError::Failed)
    });
    it.restart(3);
    it.split(4);
    assert!(!it.mini.nodes[&NodeId(3)].0.is_ready());
    it.mini.failing.clear();
    it.wait("the start", |it| it.mini.nodes[&NodeId(3)].0.is_ready());
    assert_eq!(it.gauge(TABLETS_REBUILDING), 4);
}
