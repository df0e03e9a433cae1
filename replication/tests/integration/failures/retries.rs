//! Write retries. All attempts with the same operation id must count as one write.
//!
//! A write with `age_ms` set is a retry. `RequestError::Forgotten` means that it is too late to
//! deduplicate the retry.
//!
//! The tests drive a `TestCluster`. `stop(node, loses_power, seed)` crashes a node. The last
//! argument of `write` is `is_synced`. `held` collects the messages sent over links that are down.
//! The field `seen` is the causal context.

use super::helpers::{all_values, gauge, get, put, put_with_id, receipt, replica_ids};
use crate::common::{TestCluster, entry, key, page, write};
use treering_replication::base::ids::NodeId;
use treering_replication::node::builtin_engine;
use treering_replication::request::{Entry, Level, Request, RequestError, Response, Write};
use treering_replication::version::{CausalContext, OperationId};

#[test]
fn deduplicated_retry_returns_contexts_in_entry_order() {
    let mut mini = TestCluster::new(builtin_engine, 3);
    let keyspace = mini.create("quorum", 3, 1);
    let keys = ["b", "a"].map(|sort| key("tree", sort));
    // Give the two keys different contexts.
    receipt(mini.execute(1, keyspace, put(&keys[0], "oak", Level::Linearizable)));
    let entries = keys.iter().map(|key| entry(key, Some("elm"))).collect();
    let Request::Write(first) = write(entries, Level::Linearizable, true) else { unreachable!() };
    let first = first.with_operation(OperationId(7));
    let retry = first.clone().retried_after_ms(1);
    let contexts = receipt(mini.execute(1, keyspace, Request::Write(first))).seen;
    assert_ne!(contexts[0], contexts[1]);
    assert_eq!(receipt(mini.execute(2, keyspace, Request::Write(retry))).seen, contexts);
}

#[test]
fn outcome_is_unknown_if_one_replica_rejects_and_another_may_have_written() {
    let mut mini = TestCluster::new(builtin_engine, 4);
    let keyspace = mini.create("quorum", 3, 1);
    let replicas = replica_ids(&mini, keyspace, 0);
    let non_replica = (1..=4).find(|node| !replicas.contains(node)).unwrap();
    let tree_key = key("tree", "");
    let new_sibling = || {
        let entry = Entry { seen: Some(CausalContext::EMPTY), ..entry(&tree_key, Some("oak")) };
        write(vec![entry], Level::ONE, true)
    };
    // Isolate the second replica and fill its record up to the sibling limit, so that it rejects
    // the write.
    mini.partition(&[replicas[1]], &[replicas[0], replicas[2]]);
    for _ in 0..100 {
        receipt(mini.execute(replicas[1], keyspace, new_sibling()));
    }
    // The first replica applies the write, but its response is lost.
    mini.cut.insert((NodeId(replicas[0]), NodeId(non_replica)));
    let request = mini.submit(non_replica, keyspace, new_sibling());
    mini.advance_time(3_000_000);
    let response = mini.take_response(request);
    assert!(
        matches!(response, Some(Response::Error(RequestError::Unknown { .. }))),
        "{response:?}"
    );
}

#[test]
fn blind_write_replaces_earlier_values_although_it_was_replaced_itself() {
    let mut mini = TestCluster::new(builtin_engine, 3);
    let (keyspace, tree_key) = (mini.create("quorum", 3, 1), key("tree", ""));
    mini.partition(&[3], &[1, 2]);
    receipt(mini.execute(1, keyspace, put(&tree_key, "old", Level::Quorum)));
    mini.advance_time(10_000);
    // Neither of these writes reaches a replica that has the old value.
    let first = put_with_id(&tree_key, "first", Level::ONE, 7);
    for write in [first.clone(), put_with_id(&tree_key, "second", Level::ONE, 8)] {
        receipt(mini.execute(3, keyspace, Request::Write(write)));
    }
    mini.cut.clear();
    mini.held.clear();
    let values =
        |mini: &mut TestCluster| all_values(mini.execute(1, keyspace, get(&tree_key, Level::All)));
    assert_eq!(values(&mut mini), ["old", "second"]);
    let retry = first.retried_after_ms(1).with_level(Level::Quorum);
    receipt(mini.execute(1, keyspace, Request::Write(retry)));
    assert_eq!(values(&mut mini), ["second"]);
}

#[test]
fn retry_through_a_stale_replica_is_not_applied_twice() {
    // The write is applied and then overwritten so often that the replicas evict its operation id.
    // The retry goes to a replica that missed all of these writes.
    let mut mini = TestCluster::new(builtin_engine, 3);
    let keyspace = mini.create("quorum", 3, 1);
    let tree_key = key("tree", "");
    let first = put_with_id(&tree_key, "old", Level::Quorum, 7);
    mini.partition(&[3], &[1, 2]);
    receipt(mini.execute(1, keyspace, Request::Write(first.clone())));
    for _ in 0..12 {
        receipt(mini.execute(1, keyspace, put(&tree_key, "new", Level::Quorum)));
    }
    mini.cut.clear();
    mini.held.clear();
    let retry = first.retried_after_ms(1000);
    let response = mini.execute(3, keyspace, Request::Write(retry));
    assert_eq!(response, Response::Error(RequestError::Forgotten));
    assert_eq!(all_values(mini.execute(1, keyspace, get(&tree_key, Level::All))), ["new"]);
}

#[test]
fn evictions_before_the_first_attempt_do_not_block_a_retry() {
    // Operations that were evicted before the first attempt began cannot be this write, so they
    // must not block the retry.
    let mut mini = TestCluster::new(builtin_engine, 3);
    let keyspace = mini.create("quorum", 3, 1);
    let tree_key = key("tree", "");
    for _ in 0..50 {
        receipt(mini.execute(1, keyspace, put(&tree_key, "old", Level::Quorum)));
    }
    mini.advance_time(5_000_000);
    let retry = put_with_id(&tree_key, "new", Level::Quorum, 7).retried_after_ms(1000);
    receipt(mini.execute(2, keyspace, Request::Write(retry)));
    assert_eq!(all_values(mini.execute(1, keyspace, get(&tree_key, Level::All))), ["new"]);
}

#[test]
fn late_first_attempt_does_not_resurrect_a_replaced_retry() {
    let mut mini = TestCluster::new(builtin_engine, 3);
    let keyspace = mini.create("quorum", 3, 1);
    let tree_key = key("tree", "");
    let first = put_with_id(&tree_key, "old", Level::Quorum, 7);
    mini.partition(&[3], &[1, 2]);
    mini.submit(3, keyspace, Request::Write(first.clone()));
    mini.advance_time(1_000_000);
    let retry = first.retried_after_ms(1000);
    receipt(mini.execute(1, keyspace, Request::Write(retry)));
    for _ in 0..20 {
        receipt(mini.execute(1, keyspace, put(&tree_key, "new", Level::Quorum)));
    }
    mini.cut.clear();
    mini.advance_time(30_000_000);
    assert_eq!(all_values(mini.execute(3, keyspace, get(&tree_key, Level::All))), ["new"]);
}

#[test]
fn one_of_two_retried_writes_that_replace_each_other_survives() {
    let mut mini = TestCluster::new(builtin_engine, 3);
    let keyspace = mini.create("quorum", 3, 1);
    let tree_key = key("tree", "");
    let [one, other] = [("one", 7), ("other", 8)]
        .map(|(value, id)| put_with_id(&tree_key, value, Level::Quorum, id));
    mini.partition(&[3], &[1, 2]);
    for write in [&one, &other] {
        mini.submit(3, keyspace, Request::Write(write.clone()));
    }
    mini.advance_time(1_000_000);
    for write in [other, one] {
        let retry = write.retried_after_ms(1000);
        receipt(mini.execute(1, keyspace, Request::Write(retry)));
    }
    let sibling = Entry { seen: Some(CausalContext::EMPTY), ..entry(&tree_key, Some("beside")) };
    receipt(mini.execute(1, keyspace, write(vec![sibling], Level::Quorum, true)));
    mini.cut.clear();
    mini.advance_time(200_000_000);
    // The two writes were concurrent, so either may win.
    let result = all_values(mini.execute(3, keyspace, get(&tree_key, Level::All)));
    assert_eq!(result.len(), 2, "{result:?}");
    assert_eq!(all_values(mini.execute(1, keyspace, get(&tree_key, Level::All))), result);
}

#[test]
fn multi_key_retry_writes_only_keys_that_lack_the_operation() {
    let mut mini = TestCluster::new(builtin_engine, 3);
    let keyspace = mini.create("quorum", 3, 1);
    let keys = ["a", "b"].map(|sort| key("tree", sort));
    let entries = keys.iter().map(|key| entry(key, Some("old"))).collect();
    let Request::Write(first) = write(entries, Level::Quorum, true) else { unreachable!() };
    let first = first.with_operation(OperationId(7));
    mini.partition(&[3], &[1, 2]);
    mini.submit(3, keyspace, Request::Write(first.clone()));
    mini.cut.clear();
    // Read repair copies only the first key to the other replicas.
    mini.execute(3, keyspace, get(&keys[0], Level::All));
    mini.partition(&[3], &[1, 2]);
    receipt(mini.execute(1, keyspace, put(&keys[0], "new", Level::Quorum)));
    let retry = first.retried_after_ms(1000);
    receipt(mini.execute(1, keyspace, Request::Write(retry)));
    assert_eq!(all_values(mini.execute(2, keyspace, get(&keys[0], Level::Quorum))), ["new"]);
    assert_eq!(all_values(mini.execute(2, keyspace, get(&keys[1], Level::Quorum))), ["old"]);
}

#[test]
fn retries_are_accepted_after_a_restart() {
    let mut mini = TestCluster::new(builtin_engine, 3);
    let keyspace = mini.create("quorum", 3, 1);
    let tree_key = key("tree", "");
    for _ in 0..50 {
        receipt(mini.execute(1, keyspace, put(&tree_key, "old", Level::Quorum)));
    }
    for node in 1..=3 {
        mini.stop(NodeId(node), false, 0);
        mini.start(NodeId(node));
    }
    mini.advance_time(20_000_000);
    let retry = put_with_id(&tree_key, "new", Level::Quorum, 7).retried_after_ms(1000);
    receipt(mini.execute(2, keyspace, Request::Write(retry)));
}

#[test]
fn retry_age_includes_time_spent_waiting() {
    // The age must include the time spent waiting. Otherwise dots assigned after the first attempt
    // would appear to predate it.
    let mut mini = TestCluster::new(builtin_engine, 3);
    let keyspace = mini.create("quorum", 3, 1);
    let tree_key = key("tree", "");
    let first = put_with_id(&tree_key, "old", Level::Quorum, 7).with_timeout_ms(5000);
    mini.advance_time(5_000_000);
    receipt(mini.execute(1, keyspace, Request::Write(first.clone())));
    for _ in 0..12 {
        receipt(mini.execute(1, keyspace, put(&tree_key, "new", Level::Quorum)));
    }
    mini.advance_time(1_000_000);
    mini.partition(&[3], &[1, 2]);
    let retry = mini.submit(3, keyspace, Request::Write(first.retried_after_ms(1000)));
    mini.advance_time(1_700_000);
    mini.cut.clear();
    assert_eq!(mini.wait(retry), Response::Error(RequestError::Forgotten));
    assert_eq!(all_values(mini.execute(1, keyspace, get(&tree_key, Level::All))), ["new"]);
}

#[test]
fn many_retried_writes_are_not_resurrected() {
    let mut mini = TestCluster::new(builtin_engine, 3);
    let keyspace = mini.create("quorum", 3, 1);
    let tree_key = key("tree", "");
    let writes = (1..=12).map(|operation| {
        let entry = Entry { seen: Some(CausalContext::EMPTY), ..entry(&tree_key, Some("old")) };
        let Request::Write(write) = write(vec![entry], Level::Quorum, true) else { unreachable!() };
        write.with_operation(OperationId(operation))
    });
    let writes: Vec<Write> = writes.collect();
    mini.partition(&[3], &[1, 2]);
    for write in &writes {
        mini.submit(3, keyspace, Request::Write(write.clone()));
    }
    mini.advance_time(1_000_000);
    for write in writes {
        let retry = write.retried_after_ms(1000);
        receipt(mini.execute(1, keyspace, Request::Write(retry)));
    }
    let result = page(mini.execute(2, keyspace, get(&tree_key, Level::Quorum)));
    assert_eq!(result.entries[0].values.len(), 12);
    let entry =
        Entry { seen: Some(result.entries[0].seen.clone()), ..entry(&tree_key, Some("new")) };
    receipt(mini.execute(1, keyspace, write(vec![entry], Level::Quorum, true)));
    mini.cut.clear();
    mini.advance_time(30_000_000);
    assert_eq!(all_values(mini.execute(3, keyspace, get(&tree_key, Level::All))), ["new"]);
    assert!(gauge(&mini, "rounds completed") > 0);
}

#[test]
fn failed_retry_reports_an_unknown_outcome() {
    let mut mini = TestCluster::new(builtin_engine, 3);
    let keyspace = mini.create("quorum", 3, 1);
    let tree_key = key("tree", "");
    for level in [Level::All, Level::Linearizable] {
        let first = put_with_id(&tree_key, "oak", level, 7);
        mini.partition(&[1], &[2, 3]);
        mini.execute(1, keyspace, Request::Write(first.clone()));
        mini.advance_time(10_000_000);
        let retry = first.retried_after_ms(1000);
        let response = mini.execute(1, keyspace, Request::Write(retry));
        assert!(matches!(response, Response::Error(RequestError::Unknown { .. })), "{response:?}");
        mini.cut.clear();
        mini.advance_time(10_000_000);
    }
}

#[test]
fn request_timeout_is_capped_at_the_retry_window() {
    // A longer request could resend a replaced value after the key's tombstone was purged, and
    // resurrect the value.
    let mut mini = TestCluster::new(builtin_engine, 3);
    let keyspace = mini.create("quorum", 3, 1);
    mini.partition(&[1], &[2, 3]);
    let Request::Write(long_write) = put(&key("tree", ""), "oak", Level::All) else {
        unreachable!()
    };
    let long_write = Request::Write(long_write.with_timeout_ms(u32::MAX));
    let request = mini.submit(1, keyspace, long_write);
    mini.advance_time(61_000_000);
    assert!(mini.take_response(request).is_some());
}
