//! The requests that are in flight during a split.

use super::fixture::{Fixture, SECOND_US, keys};
use crate::common::{entry, read};
use crate::failures::helpers::{all_values, get, put, receipt};
use std::collections::BTreeSet;
use treering_replication::base::ids::NodeId;
use treering_replication::bulk::batch_operation;
use treering_replication::request::{
    Entry, Level, ReadTarget, Request, RequestError, Response, Write,
};
use treering_replication::storage::{PageLimits, Span, StoreError, StoreRequest};
use treering_replication::version::{CausalContext, OperationId};

#[test]
fn requests_for_one_key_succeed_without_waiting_for_a_timer() {
    for level in [Level::Quorum, Level::Linearizable] {
        let (mut it, keys) = (Fixture::new(4), keys("oak", 20));
        it.mini.partition(&[1], &[2, 3]);
        it.mini.partition(&[2], &[3]);
        let mut ids = Vec::new();
        for (key, node) in keys.iter().zip((1..=4).cycle()) {
            ids.push(it.mini.submit(node, it.id, put(key, "leaf", level)));
            ids.push(it.mini.submit(node.min(3), it.id, get(key, level)));
        }
        assert!(ids.iter().all(|id| it.mini.take_response(*id).is_none()));
        it.mini.cut.clear();
        it.split(8);
        for id in ids {
            let response = it.mini.take_response(id);
            assert!(
                matches!(response, Some(Response::Written(_) | Response::Read(_))),
                "{response:?}"
            );
        }
        for key in &keys {
            assert_eq!(all_values(it.mini.execute(2, it.id, get(key, level))), ["leaf"]);
        }
    }
}

#[test]
fn read_of_both_halves_is_rejected_on_arrival_and_in_flight() {
    let span = ReadTarget::Span { span: Span::tokens(0, u64::MAX), limits: PageLimits::bytes(999) };
    for target in [span, ReadTarget::Keys(keys("oak", 20).into_iter().collect())] {
        let mut it = Fixture::new(3);
        it.mini.partition(&[1], &[2, 3]);
        let pending = it.mini.submit(1, it.id, read(target.clone(), Level::Quorum));
        it.mini.cut.clear();
        it.split(2);
        let late = it.mini.submit(1, it.id, read(target, Level::Quorum));
        for id in [pending, late] {
            assert_eq!(it.mini.wait(id), Response::Error(RequestError::Split));
        }
    }
}

#[test]
fn group_in_flight_ends_and_its_writes_are_retried_once() {
    let (mut it, keys) = (Fixture::new(3), keys("oak", 20));
    let sibling = |key| Entry { seen: Some(CausalContext::EMPTY), ..entry(key, Some("leaf")) };
    let operation = OperationId(7);
    let group = Write::new(keys.iter().map(sibling).collect(), Level::Quorum);
    let group = Request::Group(group.with_operation(operation));
    it.mini.partition(&[1], &[2, 3]);
    let id = it.mini.submit(1, it.id, group.clone());
    it.mini.cut.clear();
    it.split(4);
    let response = it.mini.wait(id);
    assert!(matches!(response, Response::Error(RequestError::Unknown { .. })), "{response:?}");
    assert_eq!(it.mini.execute(1, it.id, group), Response::Error(RequestError::Split));
    for (key, index) in keys.iter().zip(0..) {
        let write = Write::new(vec![sibling(key)], Level::Quorum).retried_after_ms(1);
        receipt(it.mini.execute(1, it.id, write.with_operation(batch_operation(operation, index))));
        assert_eq!(all_values(it.mini.execute(2, it.id, get(key, Level::All))), ["leaf"]);
    }
}

#[test]
fn lost_background_request_is_not_resent_for_another_range() {
    let mut it = Fixture::new(3);
    it.split(2);
    it.mini.partition(&[1], &[2, 3]);
    // Returns the lost messages of the engine without their epoch, which is the first byte.
    let take_lost = |it: &mut Fixture| {
        it.mini.advance_time(SECOND_US / 3);
        let messages = it.mini.held.drain(..).map(|(.., message)| message.slice(1..));
        messages.filter(|message| message[0] != 0).collect::<BTreeSet<_>>()
    };
    let (first, second) = (take_lost(&mut it), take_lost(&mut it));
    assert!(!first.is_disjoint(&second), "without a split, requests are resent");
    it.split(4);
    assert!(take_lost(&mut it).is_disjoint(&second));
}

#[test]
fn stale_handle_does_not_read_a_dropped_child() {
    let (mut it, keys) = (Fixture::new(4), keys("oak", 20));
    it.write(&keys, Some("leaf"));
    let handle = |it: &Fixture| it.mini.nodes[&NodeId(3)].0.direct_reads().remove(&it.id).unwrap();
    let (old, key) = (handle(&it), keys[19].stored());
    let token = old.begin(key, Level::ONE).unwrap();
    it.split(2);
    assert!(handle(&it).begin(key, Level::ONE).is_some());
    it.move_replicas(3, 4);
    assert!(old.end(token, key, Level::ONE, None, 0).is_none());
    assert_eq!([old, handle(&it)].map(|reads| reads.begin(key, Level::ONE)), [None; 2]);
}

#[test]
fn split_on_full_disks_keeps_serving_reads() {
    let (mut it, keys) = (Fixture::new(3), keys("oak", 20));
    it.write(&keys, Some("leaf"));
    for node in 1..=3 {
        it.mini.failing.insert(NodeId(node), |call| {
            matches!(call, StoreRequest::Write { .. }).then_some(StoreError::NoSpace)
        });
    }
    it.split(4);
    for key in &keys {
        assert_eq!(all_values(it.mini.execute(1, it.id, get(key, Level::All))), ["leaf"]);
        it.mini.advance_time(SECOND_US / 10);
    }
}
