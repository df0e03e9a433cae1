//! Write retries. All attempts with the same operation id must count as one write.

use crate::common::{MiniCluster, entry, key, page, write};
use crate::helpers::{all_values, gauge, get, members, named, put, receipt};
use treering_replication::base::ids::NodeId;
use treering_replication::engine::{Answer, Entry, Level, Refusal, Request, Write};
use treering_replication::node::make_engine;
use treering_replication::version::{OperationId, Seen};

#[test]
fn a_write_that_is_looked_up_tells_the_contexts_in_the_order_of_its_entries() {
    let mut mini = MiniCluster::new(make_engine, 3);
    let keyspace = mini.create("quorum", 3, 1);
    let keys = ["b", "a"].map(|sort| key("tree", sort));
    // Give the two keys different contexts.
    receipt(mini.ask(1, keyspace, put(&keys[0], "oak", Level::Linearizable)));
    let entries = keys.iter().map(|key| entry(key, Some("elm"))).collect();
    let Request::Write(first) = write(entries, Level::Linearizable, true) else { unreachable!() };
    let first = Write { operation: OperationId(7), ..first };
    let again = Write { age_ms: Some(1), ..first.clone() };
    let told = receipt(mini.ask(1, keyspace, Request::Write(first))).seen;
    assert_ne!(told[0], told[1]);
    assert_eq!(receipt(mini.ask(2, keyspace, Request::Write(again))).seen, told);
}

#[test]
fn what_one_member_may_have_written_no_other_member_calls_refused() {
    let mut mini = MiniCluster::new(make_engine, 4);
    let keyspace = mini.create("quorum", 3, 1);
    let members = members(&mini, keyspace, 0);
    let outside = (1..=4).find(|node| !members.contains(node)).unwrap();
    let tree = key("tree", "");
    let new = || {
        let entry = Entry { seen: Some(Seen::NOTHING), ..entry(&tree, Some("oak")) };
        write(vec![entry], Level::ONE, true)
    };
    // Isolate the second replica and fill its record up to the sibling limit, so that it rejects
    // the write.
    mini.divide(&[members[1]], &[members[0], members[2]]);
    for _ in 0..100 {
        receipt(mini.ask(members[1], keyspace, new()));
    }
    // The first replica applies the write, but its response is lost.
    mini.cut.insert((NodeId(members[0]), NodeId(outside)));
    let request = mini.begin(outside, keyspace, new());
    mini.pass_time(3_000_000);
    let answer = mini.answer(request);
    assert!(matches!(answer, Some(Answer::Refused(Refusal::Unknown { .. }))), "{answer:?}");
}

#[test]
fn a_write_that_is_tried_again_where_nobody_has_heard_of_it_is_not_made_twice() {
    // The write is applied and then overwritten so often that the replicas evict its operation id.
    // The retry goes to a replica that missed all of these writes.
    let mut mini = MiniCluster::new(make_engine, 3);
    let keyspace = mini.create("quorum", 3, 1);
    let tree = key("tree", "");
    let first = named(&tree, "old", Level::Quorum, 7);
    mini.divide(&[3], &[1, 2]);
    receipt(mini.ask(1, keyspace, Request::Write(first.clone())));
    for _ in 0..12 {
        receipt(mini.ask(1, keyspace, put(&tree, "new", Level::Quorum)));
    }
    mini.cut.clear();
    mini.held.clear();
    let again = Write { age_ms: Some(1000), ..first };
    let answer = mini.ask(3, keyspace, Request::Write(again));
    assert_eq!(answer, Answer::Refused(Refusal::Forgotten));
    assert_eq!(all_values(mini.ask(1, keyspace, get(&tree, Level::All))), ["new"]);
}

#[test]
fn a_key_that_was_written_often_takes_second_tries() {
    // Operations that were evicted before the first attempt began cannot be this write, so they
    // must not block the retry.
    let mut mini = MiniCluster::new(make_engine, 3);
    let keyspace = mini.create("quorum", 3, 1);
    let tree = key("tree", "");
    for _ in 0..50 {
        receipt(mini.ask(1, keyspace, put(&tree, "old", Level::Quorum)));
    }
    mini.pass_time(5_000_000);
    let again = Write { age_ms: Some(1000), ..named(&tree, "new", Level::Quorum, 7) };
    receipt(mini.ask(2, keyspace, Request::Write(again)));
    assert_eq!(all_values(mini.ask(1, keyspace, get(&tree, Level::All))), ["new"]);
}

#[test]
fn what_was_made_by_its_second_try_does_not_come_back_from_its_first() {
    let mut mini = MiniCluster::new(make_engine, 3);
    let keyspace = mini.create("quorum", 3, 1);
    let tree = key("tree", "");
    let first = named(&tree, "old", Level::Quorum, 7);
    mini.divide(&[3], &[1, 2]);
    mini.begin(3, keyspace, Request::Write(first.clone()));
    mini.pass_time(1_000_000);
    let again = Write { age_ms: Some(1000), ..first };
    receipt(mini.ask(1, keyspace, Request::Write(again)));
    for _ in 0..20 {
        receipt(mini.ask(1, keyspace, put(&tree, "new", Level::Quorum)));
    }
    mini.cut.clear();
    mini.pass_time(30_000_000);
    assert_eq!(all_values(mini.ask(3, keyspace, get(&tree, Level::All))), ["new"]);
}

#[test]
fn two_writes_that_replace_each_others_first_try_do_not_both_vanish() {
    let mut mini = MiniCluster::new(make_engine, 3);
    let keyspace = mini.create("quorum", 3, 1);
    let tree = key("tree", "");
    let [one, other] =
        [("one", 7), ("other", 8)].map(|(value, id)| named(&tree, value, Level::Quorum, id));
    mini.divide(&[3], &[1, 2]);
    for write in [&one, &other] {
        mini.begin(3, keyspace, Request::Write(write.clone()));
    }
    mini.pass_time(1_000_000);
    for write in [other, one] {
        let again = Write { age_ms: Some(1000), ..write };
        receipt(mini.ask(1, keyspace, Request::Write(again)));
    }
    let beside = Entry { seen: Some(Seen::NOTHING), ..entry(&tree, Some("beside")) };
    receipt(mini.ask(1, keyspace, write(vec![beside], Level::Quorum, true)));
    mini.cut.clear();
    mini.pass_time(200_000_000);
    // The two writes were concurrent, so either may win.
    let found = all_values(mini.ask(3, keyspace, get(&tree, Level::All)));
    assert_eq!(found.len(), 2, "{found:?}");
    assert_eq!(all_values(mini.ask(1, keyspace, get(&tree, Level::All))), found);
}

#[test]
fn a_second_try_of_several_keys_names_only_those_that_lack_it() {
    let mut mini = MiniCluster::new(make_engine, 3);
    let keyspace = mini.create("quorum", 3, 1);
    let keys = ["a", "b"].map(|sort| key("tree", sort));
    let entries = keys.iter().map(|key| entry(key, Some("old"))).collect();
    let Request::Write(first) = write(entries, Level::Quorum, true) else { unreachable!() };
    let first = Write { operation: OperationId(7), ..first };
    mini.divide(&[3], &[1, 2]);
    mini.begin(3, keyspace, Request::Write(first.clone()));
    mini.cut.clear();
    // Read repair copies only the first key to the other replicas.
    mini.ask(3, keyspace, get(&keys[0], Level::All));
    mini.divide(&[3], &[1, 2]);
    receipt(mini.ask(1, keyspace, put(&keys[0], "new", Level::Quorum)));
    let again = Write { age_ms: Some(1000), ..first };
    receipt(mini.ask(1, keyspace, Request::Write(again)));
    assert_eq!(all_values(mini.ask(2, keyspace, get(&keys[0], Level::Quorum))), ["new"]);
    assert_eq!(all_values(mini.ask(2, keyspace, get(&keys[1], Level::Quorum))), ["old"]);
}

#[test]
fn after_a_restart_second_tries_are_taken_as_before() {
    let mut mini = MiniCluster::new(make_engine, 3);
    let keyspace = mini.create("quorum", 3, 1);
    let tree = key("tree", "");
    for _ in 0..50 {
        receipt(mini.ask(1, keyspace, put(&tree, "old", Level::Quorum)));
    }
    for node in 1..=3 {
        mini.stop(NodeId(node), false, 0);
        mini.start(NodeId(node));
    }
    mini.pass_time(20_000_000);
    let again = Write { age_ms: Some(1000), ..named(&tree, "new", Level::Quorum, 7) };
    receipt(mini.ask(2, keyspace, Request::Write(again)));
}

#[test]
fn a_second_try_that_had_to_wait_knows_how_old_it_is() {
    // The age must include the time spent waiting. Otherwise dots assigned after the first attempt
    // would appear to predate it.
    let mut mini = MiniCluster::new(make_engine, 3);
    let keyspace = mini.create("quorum", 3, 1);
    let tree = key("tree", "");
    let first = Write { timeout_ms: 5000, ..named(&tree, "old", Level::Quorum, 7) };
    mini.pass_time(5_000_000);
    receipt(mini.ask(1, keyspace, Request::Write(first.clone())));
    for _ in 0..12 {
        receipt(mini.ask(1, keyspace, put(&tree, "new", Level::Quorum)));
    }
    mini.pass_time(1_000_000);
    mini.divide(&[3], &[1, 2]);
    let again = mini.begin(3, keyspace, Request::Write(Write { age_ms: Some(1000), ..first }));
    mini.pass_time(1_700_000);
    mini.cut.clear();
    assert_eq!(mini.wait(again), Answer::Refused(Refusal::Forgotten));
    assert_eq!(all_values(mini.ask(1, keyspace, get(&tree, Level::All))), ["new"]);
}

#[test]
fn of_many_writes_that_were_tried_twice_none_comes_back() {
    let mut mini = MiniCluster::new(make_engine, 3);
    let keyspace = mini.create("quorum", 3, 1);
    let tree = key("tree", "");
    let writes = (1..=12).map(|operation| {
        let entry = Entry { seen: Some(Seen::NOTHING), ..entry(&tree, Some("old")) };
        let Request::Write(write) = write(vec![entry], Level::Quorum, true) else { unreachable!() };
        Write { operation: OperationId(operation), ..write }
    });
    let writes: Vec<Write> = writes.collect();
    mini.divide(&[3], &[1, 2]);
    for write in &writes {
        mini.begin(3, keyspace, Request::Write(write.clone()));
    }
    mini.pass_time(1_000_000);
    for write in writes {
        let again = Write { age_ms: Some(1000), ..write };
        receipt(mini.ask(1, keyspace, Request::Write(again)));
    }
    let found = page(mini.ask(2, keyspace, get(&tree, Level::Quorum)));
    assert_eq!(found.entries[0].values.len(), 12);
    let entry = Entry { seen: Some(found.entries[0].seen.clone()), ..entry(&tree, Some("new")) };
    receipt(mini.ask(1, keyspace, write(vec![entry], Level::Quorum, true)));
    mini.cut.clear();
    mini.pass_time(30_000_000);
    assert_eq!(all_values(mini.ask(3, keyspace, get(&tree, Level::All))), ["new"]);
    assert!(gauge(&mini, "rounds completed") > 0);
}

#[test]
fn nobody_says_of_a_second_try_that_the_write_was_not_made() {
    let mut mini = MiniCluster::new(make_engine, 3);
    let keyspace = mini.create("quorum", 3, 1);
    let tree = key("tree", "");
    for level in [Level::All, Level::Linearizable] {
        let first = named(&tree, "oak", level, 7);
        mini.divide(&[1], &[2, 3]);
        mini.ask(1, keyspace, Request::Write(first.clone()));
        mini.pass_time(10_000_000);
        let again = Write { age_ms: Some(1000), ..first };
        let answer = mini.ask(1, keyspace, Request::Write(again));
        assert!(matches!(answer, Answer::Refused(Refusal::Unknown { .. })), "{answer:?}");
        mini.cut.clear();
        mini.pass_time(10_000_000);
    }
}

#[test]
fn no_request_goes_on_for_longer_than_writes_are_remembered() {
    // A longer request could resend a replaced value after the key's tombstone was purged, and
    // resurrect the value.
    let mut mini = MiniCluster::new(make_engine, 3);
    let keyspace = mini.create("quorum", 3, 1);
    mini.divide(&[1], &[2, 3]);
    let Request::Write(patient) = put(&key("tree", ""), "oak", Level::All) else { unreachable!() };
    let patient = Request::Write(Write { timeout_ms: u32::MAX, ..patient });
    let request = mini.begin(1, keyspace, patient);
    mini.pass_time(61_000_000);
    assert!(mini.answer(request).is_some());
}
