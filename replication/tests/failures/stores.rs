//! Stores that fail, hang, fill up or return corrupt data.

use crate::common::{MiniCluster, entry, key, page, values, write};
use crate::helpers::{all_values, gauge, get, put, receipt};
use treering_replication::base::ids::NodeId;
use treering_replication::engine::{Answer, Level, Refusal};
use treering_replication::node::make_engine;
use treering_replication::store::{Call, StoreError, Table};

#[test]
fn a_replica_that_has_lost_its_records_does_not_say_that_there_was_nothing_to_replace() {
    // If only replicas without the value acknowledged the deletion, the value would reappear later.
    let mut mini = MiniCluster::new(make_engine, 3);
    let keyspace = mini.create("quorum", 3, 1);
    let tree = key("tree", "");
    mini.divide(&[1], &[2, 3]);
    receipt(mini.ask(2, keyspace, put(&tree, "oak", Level::Quorum)));
    mini.cut.clear();
    mini.held.clear();
    mini.divide(&[2], &[1, 3]);
    mini.failing.insert(NodeId(3), |call| {
        matches!(call, Call::Read(Table::Records(_), _) | Call::WriteIf { .. })
            .then_some(StoreError::Damaged)
    });
    mini.ask(3, keyspace, get(&tree, Level::ONE));
    mini.failing.clear();
    mini.pass_time(1_000_000);
    assert!(gauge(&mini, "tablets begun anew after damage") > 0);
    let delete = |level| write(vec![entry(&tree, None)], level, true);
    let deleted = mini.ask(1, keyspace, delete(Level::Quorum));
    assert!(matches!(deleted, Answer::Refused(_)), "{deleted:?}");
    mini.cut.clear();
    mini.pass_time(20_000_000);
    receipt(mini.ask(1, keyspace, delete(Level::Quorum)));
    assert_eq!(all_values(mini.ask(3, keyspace, get(&tree, Level::All))), [""; 0]);
}

#[test]
fn a_store_that_fails_once_does_not_end_anti_entropy_for_ever() {
    let mut mini = MiniCluster::new(make_engine, 3);
    mini.create("quorum", 3, 4);
    mini.pass_time(5_000_000);
    let fails = |call: &Call| {
        matches!(call, Call::Scan(Table::Graves(_), ..)).then_some(StoreError::Failed)
    };
    mini.failing = [1, 2, 3].map(|node| (NodeId(node), fails as fn(&Call) -> _)).into();
    mini.pass_time(5_000_000);
    mini.failing.clear();
    mini.pass_time(5_000_000);
    let before = gauge(&mini, "rounds completed");
    mini.pass_time(5_000_000);
    assert!(gauge(&mini, "rounds completed") > before + 4, "anti-entropy stalled after {before} rounds");
}

#[test]
fn replicas_whose_stores_fail_are_not_asked_again_and_again() {
    let mut mini = MiniCluster::new(make_engine, 3);
    let keyspace = mini.create("quorum", 3, 1);
    let fails = |call: &Call| {
        matches!(call, Call::Read(Table::Records(_), _) | Call::WriteIf { .. })
            .then_some(StoreError::Failed)
    };
    mini.failing = [2, 3].map(|node| (NodeId(node), fails as fn(&Call) -> _)).into();
    let before = mini.message_count;
    let answer = mini.ask(1, keyspace, get(&key("tree", ""), Level::Quorum));
    assert!(matches!(answer, Answer::Refused(Refusal::TimedOut { .. })), "{answer:?}");
    let count = mini.message_count - before;
    assert!(count < 1000, "{count} messages in 1 second, including heartbeats");
}

#[test]
fn a_replica_whose_store_is_stuck_does_not_pile_up_what_it_is_sent_again() {
    let mut mini = MiniCluster::new(make_engine, 3);
    let keyspace = mini.create("quorum", 3, 1);
    mini.stuck.insert(NodeId(3), |_| true);
    for number in 0..15_000 {
        mini.begin(1, keyspace, put(&key(&format!("{number}"), ""), "oak", Level::Quorum));
    }
    mini.pass_time(2_500_000);
    let gauges = mini.nodes[&NodeId(3)].0.gauges().remove(0).1;
    let count = gauges.iter().find(|gauge| gauge.0 == "records in work").unwrap().1;
    assert!((15_000..=100_000).contains(&count), "{count} records in flight");
}

/// Returns true for a call that syncs earlier writes to disk.
fn is_sync(call: &Call) -> bool {
    matches!(call, Call::Write { is_synced: true, .. })
}

#[test]
fn a_read_shows_nothing_that_a_loss_of_power_may_take_back() {
    for is_full in [false, true] {
        let mut mini = MiniCluster::new(make_engine, 3);
        let keyspace = mini.create("quorum", 3, 1);
        let tree = key("tree", "");
        receipt(mini.ask(1, keyspace, put(&tree, "oak", Level::All)));
        // Only the first replica receives the next value, and its disk is hung or full.
        if is_full {
            mini.failing.insert(NodeId(1), |call| is_sync(call).then_some(StoreError::NoSpace));
        } else {
            mini.stuck.insert(NodeId(1), is_sync);
        }
        mini.divide(&[1], &[2, 3]);
        mini.begin(1, keyspace, put(&tree, "elm", Level::Quorum));
        mini.held.clear();
        mini.cut.clear();
        let read = mini.begin(1, keyspace, get(&tree, Level::Quorum));
        mini.pass_time(100_000);
        let shown = mini.answer(read).expect("the other two replicas are a quorum");
        assert_eq!(all_values(shown), ["oak"]);
        assert_eq!(all_values(mini.ask(1, keyspace, get(&tree, Level::ONE))), ["elm"]);
    }
}

#[test]
fn a_key_that_is_being_synced_can_be_written() {
    // Otherwise a hot key would need a separate sync for each write.
    let mut mini = MiniCluster::new(make_engine, 1);
    let keyspace = mini.create("quorum", 1, 1);
    let tree = key("tree", "");
    mini.stuck.insert(NodeId(1), is_sync);
    let slow = mini.begin(1, keyspace, put(&tree, "oak", Level::ONE));
    let entry = entry(&tree, Some("elm"));
    receipt(mini.ask(1, keyspace, write(vec![entry], Level::ONE, false)));
    assert_eq!(mini.answer(slow), None);
}

#[test]
fn a_write_whose_key_cannot_be_read_is_made_by_another_replica() {
    // The failed read must not leave the write in flight without a response.
    let mut mini = MiniCluster::new(make_engine, 3);
    let keyspace = mini.create("quorum", 3, 1);
    let tree = key("tree", "");
    receipt(mini.ask(1, keyspace, put(&tree, "oak", Level::All)));
    mini.failing.insert(NodeId(1), |call| {
        matches!(call, Call::Read(Table::Records(_), _) | Call::WriteIf { .. })
            .then_some(StoreError::Failed)
    });
    receipt(mini.ask(1, keyspace, put(&tree, "elm", Level::Quorum)));
    mini.pass_time(5_000_000);
    assert_eq!(gauge(&mini, "requests in work"), 0);
    assert_eq!(all_values(mini.ask(2, keyspace, get(&tree, Level::Quorum))), ["elm"]);
}

#[test]
fn damage_of_sums_and_graves_is_mended_as_that_of_records() {
    let fails: [fn(&Call) -> Option<StoreError>; 2] = [
        |call| matches!(call, Call::Scan(Table::Graves(_), ..)).then_some(StoreError::Damaged),
        |call| matches!(call, Call::Scan(Table::Sums(_), ..)).then_some(StoreError::Damaged),
    ];
    for fails in fails {
        let mut mini = MiniCluster::new(make_engine, 3);
        let keyspace = mini.create("quorum", 3, 1);
        let tree = key("tree", "");
        receipt(mini.ask(1, keyspace, put(&tree, "oak", Level::All)));
        mini.failing.insert(NodeId(3), fails);
        mini.pass_time(5_000_000);
        mini.failing.clear();
        mini.pass_time(20_000_000);
        assert!(gauge(&mini, "tablets begun anew after damage") > 0);
        assert_eq!(all_values(mini.ask(3, keyspace, get(&tree, Level::All))), ["oak"]);
    }
}

#[test]
fn a_node_with_a_full_disk_reads_and_passes_writes_on() {
    let mut mini = MiniCluster::new(make_engine, 3);
    let keyspace = mini.create("quorum", 3, 1);
    let tree = key("tree", "");
    receipt(mini.ask(1, keyspace, put(&tree, "oak", Level::All)));
    let fails = |call: &Call| {
        matches!(call, Call::Write { .. } | Call::WriteIf { .. }).then_some(StoreError::NoSpace)
    };
    mini.failing.insert(NodeId(1), fails);
    mini.ask(1, keyspace, put(&key("the last straw", ""), "", Level::Quorum));
    mini.pass_time(1_000_000);
    let found = mini.ask(1, keyspace, get(&tree, Level::Quorum));
    assert_eq!(values(&page(found)), [Some("oak")]);
    receipt(mini.ask(1, keyspace, put(&tree, "elm", Level::Quorum)));
    assert_eq!(all_values(mini.ask(1, keyspace, get(&tree, Level::Quorum))), ["elm"]);
}

#[test]
fn a_store_that_cannot_be_read_at_the_start_is_read_later() {
    let mut mini = MiniCluster::new(make_engine, 1);
    let keyspace = mini.create("quorum", 1, 1);
    let tree = key("tree", "");
    receipt(mini.ask(1, keyspace, put(&tree, "oak", Level::ONE)));
    mini.stop(NodeId(1), false, 0);
    let fails =
        |call: &Call| matches!(call, Call::Scan(Table::System, ..)).then_some(StoreError::Failed);
    mini.failing.insert(NodeId(1), fails);
    mini.start(NodeId(1));
    mini.pass_time(1_000_000);
    let answer = mini.ask(1, keyspace, get(&tree, Level::ONE));
    assert!(matches!(answer, Answer::Refused(Refusal::Overloaded { .. })), "{answer:?}");
    mini.failing.clear();
    mini.pass_time(1_000_000);
    assert_eq!(all_values(mini.ask(1, keyspace, get(&tree, Level::ONE))), ["oak"]);
}
