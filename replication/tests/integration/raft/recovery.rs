//! Groups whose voters have been removed from the cluster.

use super::fixture::{Fixture, SECOND_US, oak, steps};
use crate::common::{TestCluster, key, set_weight};
use treering_replication::base::ids::{NodeId, TabletId};
use treering_replication::cluster::{Phase, RAFT, Tablet};
use treering_replication::node::builtin_engine;
use treering_replication::request::Step;
use treering_replication::storage::{ColumnFamily, Span};

fn tablet(it: &Fixture) -> &Tablet {
    it.mini.cluster.keyspace(it.keyspace).unwrap().tablet(TabletId(0))
}

/// Checks that the tablet gets all of its replicas back, has `value`, and accepts writes.
#[track_caller]
fn assert_recovers(it: &mut Fixture, value: Option<&str>) {
    it.settle();
    let replicas = it.replicas();
    assert_eq!(it.get(replicas[1], &oak()).as_deref(), value);
    it.put(replicas[2], &key("tree", "elm"), "bud").unwrap();
    it.mini.advance_time(SECOND_US);
    assert!(replicas.iter().all(|node| it.records(*node) == it.records(replicas[0])));
    assert!(it.others(&replicas).iter().all(|node| it.records(*node).is_empty()));
    assert_eq!([it.gauge("raft leaders"), it.gauge("raft unusable")], [1, 0]);
}

#[test]
fn removing_a_minority_needs_no_recovery() {
    let mut it = Fixture::new(4);
    it.put(1, &oak(), "leaf").unwrap();
    it.remove_dead(&it.replicas()[..1]);
    assert_recovers(&mut it, Some("leaf"));
    assert_eq!(it.gauge("raft recoveries"), 0);
}

#[test]
fn only_survivor_takes_over_once_the_majority_is_removed() {
    for survivor in 0..3 {
        let mut it = Fixture::new(5);
        let old = it.put(1, &oak(), "leaf").unwrap();
        let mut dead = it.replicas();
        let survivor = dead.remove(survivor);
        dead.iter().for_each(|node| it.mini.stop(NodeId(*node), true, 0));
        it.mini.advance_time(20 * SECOND_US);
        it.put(survivor, &oak(), "refused").unwrap_err();
        it.remove_dead(&dead);
        assert_recovers(&mut it, Some("leaf"));
        assert!(it.gauge("raft recoveries") > 0);
        assert!(it.put(survivor, &oak(), "new").unwrap() > old);
    }
}

#[test]
fn survivor_with_the_most_recent_data_wins() {
    for (current, lagging) in [(3, 4), (4, 3)] {
        let mut it = Fixture::with(TestCluster::new(builtin_engine, 8), RAFT, 5, 1);
        let replicas = it.replicas();
        it.put(replicas[0], &oak(), "old").unwrap();
        it.isolate(&[replicas[lagging]]);
        it.put(replicas[current], &oak(), "new").unwrap();
        it.remove_dead(&replicas[..3]);
        it.heal();
        assert_recovers(&mut it, Some("new"));
    }
}

#[test]
fn tablet_without_survivors_restarts_empty() {
    let mut it = Fixture::new(6);
    it.put(1, &oak(), "leaf").unwrap();
    it.remove_dead(&it.replicas());
    assert_recovers(&mut it, None);
}

#[test]
fn majority_can_be_lost_in_each_phase_of_a_move() {
    for (phase, dead) in
        [(Phase::Copying, [0, 1]), (Phase::Switched, [0, 1]), (Phase::Switched, [1, 2])]
    {
        let mut it = Fixture::new(6);
        it.put(1, &oak(), "leaf").unwrap();
        let old = it.replicas();
        // Apply the reports one by one, to stop in `phase`.
        it.mini.proposed = Some(Vec::new());
        set_weight(&mut it.mini, old[0], 0);
        while tablet(&it).phase() != phase {
            it.wait_until(|it| it.mini.proposed != Some(Vec::new()));
            let command = it.mini.proposed.as_mut().unwrap().remove(0);
            it.mini.command(&command);
            it.mini.broadcast_state();
        }
        it.remove_dead(&dead.map(|index| old[index]));
        it.mini.resume_metadata_log();
        assert_recovers(&mut it, Some("leaf"));
    }
}

#[test]
fn records_of_an_incomplete_snapshot_expire_after_a_recovery() {
    let mut incomplete_count = 0;
    for message_count in 0.. {
        let mut it = Fixture::new(5);
        let [leader, other, survivor] = it.replicas()[..] else { unreachable!() };
        let expires = Some(it.mini.wall_ms(NodeId(leader)) + 10_000);
        let put = Step::Put { key: oak(), value: "leaf".into(), expires };
        it.transact(leader, steps([put])).unwrap();
        it.mini.advance_time(SECOND_US);
        it.hold_messages();
        it.report_corruption(
            survivor,
            ColumnFamily::Records(it.keyspace),
            Span::prefix(oak().stored()),
        );
        (0..message_count).for_each(|_| it.deliver_next());
        if it.gauge("raft snapshots") == 1 {
            break;
        }
        if it.gauge("raft copying") == 0 {
            continue;
        }
        incomplete_count += 1;
        it.remove_dead(&[leader, other]);
        it.heal();
        it.wait_until(|it| it.gauge("raft keys expired") == 1);
        it.settle();
        assert!(it.others(&[]).iter().all(|node| it.records(*node).is_empty()));
    }
    assert!(incomplete_count > 0);
}
