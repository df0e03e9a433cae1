//! Transactions across tablets that are open during a split.

use super::setup::{assert_all, keyspace, put_all, restart_with, split, spread};
use crate::common::TestCluster;
use crate::raft::distributed::{assert_committed, increments, key_led_by, replicas_of, run_partly};
use crate::raft::fixture::{Fixture, SECOND_US, increment_step, steps};
use treering_replication::base::ids::NodeId;
use treering_replication::cluster::{RAFT, Settings};
use treering_replication::request::DistributedTransaction;
use treering_replication::storage::ColumnFamily;

#[test]
fn split_after_any_message_of_opposed_transactions_aborts_none() {
    for count in 0.. {
        let (mut it, mut keys) = (Fixture::extended(3, 3, 1), spread::<4>());
        split(&mut it, 2);
        it.settle();
        // The leaders ask their followers at the first tick, and start to drain at the second.
        it.mini.split(it.keyspace, 4);
        it.mini.advance_time(100_000);
        it.hold_messages();
        let ids = [1, 2].map(|operation| {
            keys.reverse();
            it.mini.submit(operation, it.keyspace, increments(&it, operation, &keys))
        });
        (0..count).for_each(|_| it.deliver_next());
        let is_complete = it.mini.held.is_empty();
        it.mini.advance_time(100_000);
        (0..500).for_each(|_| it.deliver_next());
        it.heal();
        ids.into_iter().for_each(|id| assert_committed(it.mini.wait(id)));
        assert_all(&mut it, 3, &keys, "2");
        assert!(!keyspace(&it).is_splitting() && it.gauge("raft intents") == 0);
        assert!(count > 0 || it.gauge("raft transactions withdrawn") > 0);
        if is_complete {
            break;
        }
    }
}

#[test]
fn group_with_the_lock_of_an_unavailable_coordinator_serves_and_splits_later() {
    let mut it = Fixture::extended(3, 1, 2);
    split(&mut it, 4);
    it.settle();
    let keys = [1, 2].map(|leader| key_led_by(&it, leader));
    let request = increments(&it, 7, &keys);
    assert!(!run_partly(&mut it, request, 2));
    it.mini.stop(NodeId(1), true, 0);
    it.mini.split(it.keyspace, 8);
    it.mini.advance_time(10 * SECOND_US);
    assert_eq!(it.gauge("raft intents"), 1);

    // These keys are in the locked group, and in the halves of the others.
    let is_available = |key: &_| replicas_of(&it, key) != [NodeId(1)];
    let mut others = Vec::from_iter(spread::<8>().into_iter().filter(is_available));
    put_all(&mut it, 2, &others, "10");
    for _ in 0..others.len() {
        assert_committed(it.execute(3, increments(&it, 0, &others)));
        others.rotate_left(1);
    }
    assert_all(&mut it, 2, &others, &(10 + others.len()).to_string());

    it.mini.start(NodeId(1));
    it.wait_until(|it| !keyspace(it).is_splitting());
    assert_all(&mut it, 3, &keys, "1");
}

#[test]
fn transactions_find_the_halves_while_the_metadata_log_is_down() {
    let (mut it, mut keys) = (Fixture::extended(3, 3, 1), spread::<8>());
    split(&mut it, 4);
    it.settle();
    it.mini.proposed = Some(Vec::new());
    it.mini.split(it.keyspace, 8);
    for round in 0..40 {
        assert_committed(it.execute(1 + round % 3, increments(&it, 0, &keys)));
        keys.rotate_left(1);
        it.mini.advance_time(20_000);
    }
    assert_eq!((keyspace(&it).splits_left(), it.gauge("raft unsplit")), (8, 0));
    assert_all(&mut it, 1, &keys, "40");
}

#[test]
fn participant_keeps_its_intent_if_it_does_not_know_the_coordinator_yet() {
    let mut it = Fixture::extended(2, 1, 2);
    let settings = Settings { name: "other".to_owned(), ..TestCluster::settings(RAFT, 1, 2) };
    let keyspaces = vec![it.keyspace, it.mini.create_with(settings)];
    it.settle();
    let system = it.stored(2, ColumnFamily::System);
    split(&mut it, 4);
    it.settle();
    let home = key_led_by(&it, 1);
    it.keyspace = keyspaces[1];
    let remote = key_led_by(&it, 2);

    it.hold_messages();
    let both = steps([&home, &remote].map(|key| increment_step(key, 1)));
    it.mini.submit(1, keyspaces[0], DistributedTransaction::new(both, keyspaces));
    (0..2).for_each(|_| it.deliver_next());
    restart_with(&mut it, 2, system);
    assert_eq!(it.gauge_on(2, "raft intents"), 1);
    it.heal();
    assert_all(&mut it, 2, &[remote], "1");
}
