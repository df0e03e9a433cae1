//! The placement of leaders, failover, and the cost of idle groups.

use super::fixture::{Fixture, SECOND_US, oak, put_step, steps};
use crate::common::{TestCluster, key, set_weight};
use treering_replication::base::ids::{NodeId, TabletId};
use treering_replication::cluster::{Command, Phase, RAFT};
use treering_replication::node::builtin_engine;
use treering_replication::request::{Request, Response};
use treering_replication::storage::StoreRequest;

fn cluster(node_count: u64, tablets: u32) -> Fixture {
    Fixture::with(TestCluster::new(builtin_engine, node_count), RAFT, 3, tablets)
}

fn leader_counts(it: &Fixture) -> Vec<u64> {
    it.others(&[]).into_iter().map(|node| it.gauge_on(node, "raft leaders")).collect()
}

#[test]
fn leaders_are_spread_evenly_and_return_to_a_restarted_node() {
    let mut it = cluster(4, 64);
    assert_eq!(leader_counts(&it), [16; 4]);
    it.mini.stop(NodeId(1), true, 0);
    it.wait_until(|it| it.gauge("raft leaders") == 64);
    assert!(leader_counts(&it).iter().all(|count| *count < 32), "{:?}", leader_counts(&it));
    it.mini.start(NodeId(1));
    it.wait_until(|it| leader_counts(it) == [16; 4]);
}

#[test]
fn all_tablets_accept_writes_within_3_seconds_of_a_crash() {
    for (victim, idle_us) in [(1, 0), (2, 300_000), (3, 60 * SECOND_US)] {
        let mut it = cluster(3, 16);
        let keys: Vec<_> = (0..100).map(|number| key(&format!("tree {number}"), "")).collect();
        keys.iter().for_each(|key| assert!(it.put(victim, key, "old").is_ok()));
        it.mini.advance_time(idle_us);
        it.mini.stop(NodeId(victim), true, 0);
        let (crash_us, node) = (it.mini.now_us, victim % 3 + 1);
        let mut remaining = keys;
        while !remaining.is_empty() {
            let submit = |key| {
                let request = Request::Transaction(steps([put_step(key, "new")]));
                it.mini.submit(node, it.keyspace, request)
            };
            let mut ids = remaining.iter().map(submit).collect::<Vec<_>>().into_iter();
            it.mini.advance_time(100_000);
            remaining.retain(|_| {
                let response = it.mini.take_response(ids.next().unwrap());
                !matches!(response, Some(Response::Transaction(_)))
            });
            assert!(it.mini.now_us <= crash_us + 3 * SECOND_US, "{} keys wait", remaining.len());
        }
    }
}

#[test]
fn impaired_node_hands_over_so_that_stopping_it_delays_no_write() {
    // With 5 nodes, some requests arrive at a node without a replica.
    for node_count in [3, 5] {
        let mut it = cluster(node_count, 16);
        let (keys, leaders): (Vec<_>, _) = (
            (0..50).map(|number| key(&format!("tree {number}"), "")).collect(),
            leader_counts(&it),
        );
        let write_all = |it: &mut Fixture| {
            for (key, node) in keys.iter().zip((2..=node_count).cycle()) {
                let started_us = it.mini.now_us;
                it.put(node, key, "leaf").unwrap();
                assert!(it.mini.now_us - started_us < 100_000, "{node_count} nodes: {key:?}");
                it.mini.advance_time(10_000);
            }
        };
        it.set_impaired(1, true);
        write_all(&mut it);
        assert_eq!([it.gauge_on(1, "raft leaders"), it.gauge("raft leaders")], [0, 16]);
        it.mini.stop(NodeId(1), false, 0);
        (0..6).for_each(|_| write_all(&mut it));
        it.mini.start(NodeId(1));
        it.wait_until(|it| leader_counts(it) == leaders);
    }
}

#[test]
fn leader_whose_syncs_hang_is_replaced_once_it_is_impaired() {
    let mut it = Fixture::new(3);
    let replicas = it.replicas();
    let is_sync = |request: &_| matches!(request, StoreRequest::Write { is_synced: true, .. });
    it.mini.stuck.insert(NodeId(replicas[0]), is_sync);
    let write = it.mini.submit(replicas[1], it.keyspace, steps([put_step(&oak(), "leaf")]));
    it.mini.advance_time(SECOND_US);
    assert_eq!(it.mini.take_response(write), None);
    it.set_impaired(replicas[0], true);
    it.mini.advance_time(SECOND_US);
    assert!(matches!(it.mini.take_response(write), Some(Response::Transaction(_))));
}

#[test]
fn request_that_is_stuck_at_an_impaired_leader_is_repeated_soon() {
    let mut it = Fixture::new(3);
    let replicas = it.replicas();
    it.put(replicas[0], &oak(), "leaf").unwrap();
    it.mini.cut.extend(replicas[1..].iter().map(|id| (NodeId(*id), NodeId(replicas[0]))));
    let request = it.mini.submit(replicas[1], it.keyspace, steps([put_step(&oak(), "stuck")]));
    // Without the impairment, the attempts at 2.1 s and at 4.5 s would be consecutive.
    for step in 0..350 {
        it.set_impaired(replicas[0], step >= 230);
        it.mini.advance_time(10_000);
        for (from, to, message) in std::mem::take(&mut it.mini.held) {
            if !message.windows(5).any(|it| it == b"stuck") {
                it.mini.deliver(from, to, message);
            }
        }
    }
    let response = it.mini.take_response(request);
    assert!(matches!(response, Some(Response::Transaction(_))), "{response:?}");
}

/// A transfer needs a round trip, and is aborted before this leader has completed one.
#[test]
fn impaired_leader_that_is_too_slow_to_hand_over_is_replaced() {
    [None, Some(1), Some(2)].into_iter().for_each(replace_slow_leader);
}

/// The replica with the index `lagging` receives the log late, so it cannot win an election.
fn replace_slow_leader(lagging: Option<usize>) {
    const DELAY_STEP_COUNT: usize = 14;
    let mut it = Fixture::new(3);
    let replicas = it.replicas();
    it.put(replicas[0], &oak(), "leaf").unwrap();
    it.mini.cut.extend(replicas[1..].iter().map(|id| (NodeId(*id), NodeId(replicas[0]))));
    it.mini.cut.extend(lagging.map(|index| (NodeId(replicas[0]), NodeId(replicas[index]))));
    let mut delayed = std::collections::VecDeque::from(vec![Vec::new(); DELAY_STEP_COUNT]);
    for step in 0..150 {
        if step == 50 {
            assert_eq!(it.gauge_on(replicas[0], "raft leaders"), 1);
            it.set_impaired(replicas[0], true);
        }
        it.mini.submit(replicas[0], it.keyspace, steps([put_step(&oak(), "leaf")]));
        it.mini.advance_time(50_000);
        delayed.push_back(std::mem::take(&mut it.mini.held));
        for (from, to, message) in delayed.pop_front().unwrap() {
            it.mini.deliver(from, to, message);
        }
    }
    assert_eq!([it.gauge_on(replicas[0], "raft leaders"), it.gauge("raft leaders")], [0, 1]);
}

#[test]
fn groups_keep_their_leaders_while_all_nodes_are_impaired() {
    let mut it = cluster(3, 16);
    assert_eq!(it.gauge("raft movable leaders"), 16);
    let elections = it.gauge("raft elections");
    (1..=3).for_each(|node| it.set_impaired(node, true));
    it.mini.advance_time(SECOND_US);
    assert_eq!([it.gauge("raft movable leaders"), it.gauge("raft elections")], [0, elections]);
    it.put(1, &oak(), "leaf").unwrap();
    let message_count = it.mini.message_count;
    it.mini.advance_time(5 * SECOND_US);
    // A heartbeat of each group at every tick would take 3,200 messages.
    assert!(it.mini.message_count - message_count < 800);
}

#[test]
fn survivor_of_a_lost_majority_counts_every_tablet_as_leaderless() {
    for (tablets, survivor) in [(1, 1), (1, 2), (1, 3), (16, 1)] {
        let mut it = cluster(3, tablets);
        assert_eq!(it.gauge("raft leaderless"), 0);
        it.others(&[survivor]).into_iter().for_each(|node| it.mini.stop(NodeId(node), false, 0));
        it.mini.advance_time(3 * SECOND_US);
        assert_eq!(it.gauge("raft leaderless"), tablets.into());
    }
}

#[test]
fn idle_groups_send_rare_heartbeats_and_elect_nobody() {
    let idle_traffic = |tablets| {
        let mut it = cluster(3, tablets);
        it.mini.advance_time(10 * SECOND_US);
        let (count, elections) = (it.mini.message_count, it.gauge("raft elections"));
        it.mini.advance_time(10 * SECOND_US);
        assert_eq!(it.gauge("raft elections"), elections);
        it.mini.message_count - count
    };
    let (one, many) = (idle_traffic(1), idle_traffic(256));
    // Every 5 s, a leader sends a heartbeat to 2 followers, which respond. Probes add a few.
    assert!(many <= one + 256 * 10, "1 tablet takes {one} messages, and 256 take {many}");
}

#[test]
fn deposed_leader_does_not_end_a_move_back_to_its_own_voters() {
    let mut it = Fixture::new(4);
    let tablet =
        |it: &Fixture| it.mini.cluster.keyspace(it.keyspace).unwrap().tablet(TabletId(0)).clone();
    let replicas = it.replicas();
    let (leader, follower, spare) = (replicas[0], replicas[2], it.others(&replicas)[0]);
    it.put(leader, &oak(), "before").unwrap();
    it.mini.advance_time(SECOND_US);
    let paused = it.mini.nodes.remove(&NodeId(leader)).unwrap();
    set_weight(&mut it.mini, follower, 0);
    it.wait_until(|it| !tablet(it).members().contains(NodeId(follower)));

    // The follower copies the tablet again, but a partition keeps it from becoming a voter.
    it.mini.proposed = Some(Vec::new());
    set_weight(&mut it.mini, follower, 100);
    set_weight(&mut it.mini, spare, 0);
    it.mini.advance_time(SECOND_US);
    it.mini.nodes.insert(NodeId(leader), paused);
    (1..=4).for_each(|node| it.mini.partition(&[node], &it.others(&[node])));
    it.mini.resume_metadata_log();
    it.mini.advance_time(SECOND_US);
    assert_eq!(tablet(&it).phase(), Phase::Switched);

    it.heal();
    it.settle();
    it.isolate(&[leader]);
    it.put(follower, &oak(), "after").unwrap();
}

#[test]
fn move_ends_if_the_metadata_repeats_a_switch_that_the_group_has_made() {
    let mut it = Fixture::new(4);
    let replicas = it.replicas();
    it.mini.proposed = Some(Vec::new());
    set_weight(&mut it.mini, replicas[2], 0);
    // Applies only the first report: that of the founding, and then that of the copy.
    let mut report = || {
        it.mini.advance_time(2 * SECOND_US);
        let mut proposed = it.mini.proposed.replace(Vec::new()).unwrap().into_iter();
        let command = proposed.find(|it| matches!(it, Command::Copied { .. })).unwrap();
        let before = it.mini.cluster.clone();
        it.mini.command(&command);
        it.mini.broadcast_state();
        (before, command)
    };
    report();
    let (copying, copied) = report();
    it.mini.advance_time(2 * SECOND_US);

    // The metadata loses the switch, and repeats it in a later epoch.
    (it.mini.cluster, it.mini.proposed) = (copying, None);
    it.mini.command(&Command::CreateKeyspace(TestCluster::settings("quorum", 1, 1)));
    it.mini.command(&copied);
    it.mini.broadcast_state();
    it.settle();
    assert!(!it.replicas().contains(&replicas[2]));
    it.put(replicas[0], &oak(), "after").unwrap();
}

#[test]
fn distant_follower_of_a_busy_group_can_take_over() {
    let mut it = Fixture::new(3);
    let [leader, near, distant] = it.replicas()[..] else { unreachable!() };
    it.set_impaired(near, true);
    it.mini.advance_time(5 * SECOND_US);
    it.mini.cut.insert((NodeId(leader), NodeId(distant)));
    for step in 0.. {
        assert!(step < 100, "the impaired leader has kept the leadership");
        if step == 4 {
            it.set_impaired(leader, true);
        }
        // The distant follower always lacks the last 70 entries.
        let earlier = std::mem::take(&mut it.mini.held);
        for _ in 0..70 {
            let put = steps([put_step(&oak(), "leaf")]);
            it.mini.submit(leader, it.keyspace, put);
        }
        earlier.into_iter().for_each(|(from, to, message)| it.mini.deliver(from, to, message));
        it.mini.advance_time(40_000);
        if it.gauge_on(distant, "raft leaders") == 1 {
            break;
        }
    }
}
