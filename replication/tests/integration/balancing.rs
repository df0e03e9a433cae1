//! Replica swaps, the planner that chooses them, and the limit on the bandwidth of moves.

use crate::common::{TestCluster, entry, key, read, set_weight, write};
use std::collections::BTreeMap;
use treering_random::Random;
use treering_replication::balance::{
    MoveLimit, NodeReport, Rates, Resource, Schedule, TabletReport, looks_unbalanced, plan,
};
use treering_replication::base::ids::{KeyspaceId, NodeId, TabletId};
use treering_replication::cluster::{Cluster, Command, ReplicaSwap};
use treering_replication::membership::NodeLoad;
use treering_replication::node::builtin_engine;
use treering_replication::placement::NodeSpec;
use treering_replication::request::{Entry, Level, ReadTarget, Response};

const KEYSPACE: KeyspaceId = KeyspaceId(1);
const GIB: u64 = 1 << 30;

/// Returns a cluster of (weight, datacenter, rack) nodes with one keyspace.
fn cluster_of(nodes: &[(u32, &str, &str)], replicas: u16, tablets: u32) -> Cluster {
    let mut cluster = Cluster::default();
    for &(weight, datacenter, rack) in nodes {
        let (datacenter, rack) = (datacenter.to_owned(), rack.to_owned());
        cluster.apply(&Command::AddNode { weight, datacenter, rack }).unwrap();
    }
    let settings = TestCluster::settings("quorum", replicas, tablets);
    cluster.apply(&Command::CreateKeyspace(settings)).unwrap();
    cluster
}

fn equal_nodes(count: usize, replicas: u16) -> Cluster {
    cluster_of(&vec![(100, "dc", "r"); count], replicas, 256)
}

/// Reports every copy and epoch until no tablet moves.
fn finish_moves(cluster: &mut Cluster) {
    while cluster.is_moving() {
        let (mut reports, epoch) = (Vec::new(), cluster.epoch());
        for (tablet, state) in cluster.keyspace(KEYSPACE).unwrap().tablets() {
            let (keyspace, since) = (KEYSPACE, state.members().since);
            let copied = |node| Command::Copied { keyspace, tablet, node, since };
            reports.extend(state.copying().map(copied));
        }
        reports.extend(cluster.nodes().map(|node| Command::Adopted { node: node.id, epoch }));
        for report in reports {
            cluster.apply(&report).unwrap();
        }
    }
}

fn replicas(cluster: &Cluster, tablet: TabletId) -> &[NodeId] {
    cluster.keyspace(KEYSPACE).unwrap().tablet(tablet).members().read
}

/// The load of each replica of each tablet.
type Loads = Vec<TabletReport>;

/// Returns loads that depend on whether node 1 holds the tablet.
fn skewed(cluster: &Cluster, on_first: (f64, u64), elsewhere: (f64, u64)) -> Loads {
    let tablets = cluster.keyspace(KEYSPACE).unwrap().tablets();
    let load = |is_on_first| if is_on_first { on_first } else { elsewhere };
    let loads = tablets.map(|(_, tablet)| load(tablet.members().contains(NodeId(1))));
    loads.map(|(requests_per_s, disk_bytes)| TabletReport { requests_per_s, disk_bytes }).collect()
}

/// Returns what the nodes would report, with the random error of an average over 8 s.
fn measure(cluster: &Cluster, loads: &Loads, random: &mut Random) -> BTreeMap<NodeId, NodeReport> {
    let mut reports: BTreeMap<_, _> =
        cluster.nodes().map(|node| (node.id, NodeReport::default())).collect();
    for (tablet, load) in (0..).map(TabletId).zip(loads) {
        let normal = (0..12).map(|_| random.below(1000) as f64 / 1000.0).sum::<f64>() - 6.0;
        let noisy = load.requests_per_s + normal * (load.requests_per_s / 8.0).sqrt();
        for node in replicas(cluster, tablet) {
            let report = reports.get_mut(node).unwrap();
            let load = TabletReport { requests_per_s: noisy.max(0.0), ..*load };
            report.tablets.insert((KEYSPACE, tablet), load);
            report.disk_used_bytes += load.disk_bytes;
        }
    }
    reports
}

/// Plans 100 times under a steady load. Returns the number of swaps in each plan that had any.
fn run_balancer(cluster: &mut Cluster, loads: &Loads) -> Vec<usize> {
    let mut random = Random::new(1);
    let rounds = (0..100).filter_map(|_| {
        let swaps = plan(cluster, &measure(cluster, loads, &mut random))?.swaps;
        cluster.apply_swaps(&swaps).unwrap();
        finish_moves(cluster);
        (!swaps.is_empty()).then_some(swaps.len())
    });
    rounds.collect()
}

/// Returns each node's amount of a resource, relative to its share by weight.
fn ratios(cluster: &Cluster, loads: &Loads, resource: Resource) -> Vec<f64> {
    let mut amounts = vec![0.0; cluster.nodes().count()];
    for (tablet, load) in (0..).map(TabletId).zip(loads) {
        let is_data = resource == Resource::Data;
        let amount = if is_data { load.disk_bytes as f64 } else { load.requests_per_s };
        replicas(cluster, tablet).iter().for_each(|node| amounts[node.0 as usize - 1] += amount);
    }
    let weights = || cluster.nodes().map(|node| f64::from(node.weight));
    let per_weight = amounts.iter().sum::<f64>() / weights().sum::<f64>();
    amounts.iter().zip(weights()).map(|(amount, weight)| amount / weight / per_weight).collect()
}

fn assert_within_20_percent(cluster: &Cluster, loads: &Loads, resource: Resource) {
    let ratios = ratios(cluster, loads, resource);
    assert!(ratios.iter().all(|ratio| (0.8..=1.2).contains(ratio)), "{ratios:?}");
}

#[test]
fn twice_the_mean_ends_within_20_percent_and_stays() {
    for (node_count, replica_count, tablet_count) in
        [(3, 1, 256), (6, 3, 256), (8, 3, 64), (10, 3, 256), (40, 3, 256)]
    {
        let nodes = vec![(100, "dc", "r"); node_count];
        let mut cluster = cluster_of(&nodes, replica_count, tablet_count);
        // The rate elsewhere at which node 1 has twice the mean.
        let held = f64::from(replica_count) / node_count as f64;
        let loads = skewed(&cluster, (100.0, GIB), (100.0 * (0.5 - held) / (1.0 - held), GIB));
        assert!(ratios(&cluster, &loads, Resource::Requests)[0] > 1.95);
        let rounds = run_balancer(&mut cluster, &loads);
        let after = ratios(&cluster, &loads, Resource::Requests);
        println!("{node_count} nodes: swaps {rounds:?}, relative to the mean {after:.2?}");
        assert!((1..=2).contains(&rounds.len()), "{node_count} nodes: {rounds:?}");
        assert!(
            rounds.iter().sum::<usize>() as f64 <= f64::from(tablet_count) * held * 1.5,
            "{rounds:?}"
        );
        assert_within_20_percent(&cluster, &loads, Resource::Requests);
    }
}

#[test]
fn nodes_of_a_small_rack_are_balanced_at_their_higher_share() {
    let racks = ["a", "a", "b", "b", "c", "c", "c", "c", "c", "c"];
    let mut cluster = cluster_of(&racks.map(|rack| (100, "dc", rack)), 3, 256);
    let uniform = skewed(&cluster, (50.0, GIB), (50.0, GIB));
    assert_eq!(plan(&cluster, &measure(&cluster, &uniform, &mut Random::new(1))), None);
    let loads = skewed(&cluster, (100.0, GIB), (50.0, GIB));
    assert!(ratios(&cluster, &loads, Resource::Requests)[0] > 2.2);
    run_balancer(&mut cluster, &loads);
    // Each rack serves a third of the requests, so these 4 nodes must average 5/3 of the mean.
    let after = ratios(&cluster, &loads, Resource::Requests);
    assert!(after[..4].iter().all(|ratio| (ratio * 0.6 - 1.0).abs() < 0.1), "{after:?}");
}

#[test]
fn large_plan_waits_for_a_lasting_imbalance() {
    let cluster = equal_nodes(6, 3);
    let plan_for = |tablet_bytes| {
        let loads = skewed(&cluster, (100.0, tablet_bytes), (10.0, tablet_bytes));
        plan(&cluster, &measure(&cluster, &loads, &mut Random::new(1)))
    };
    let (small, large) = (plan_for(1000), plan_for(GIB));
    assert!(Schedule::default().confirm(0, small.as_ref()));
    let mut schedule = Schedule::default();
    let steps = [(0, &large), (300, &None), (400, &large), (900, &large), (1000, &large)];
    let confirmed = steps.map(|(now_s, plan)| schedule.confirm(now_s * 1_000_000, plan.as_ref()));
    assert_eq!(confirmed, [false, false, false, false, true]);
}

#[test]
fn full_node_gives_away_large_tablets() {
    let mut cluster = equal_nodes(8, 3);
    let loads = skewed(&cluster, (20.0, 5 * GIB), (20.0, GIB));
    assert!(ratios(&cluster, &loads, Resource::Data)[0] > 1.95);
    assert_eq!(run_balancer(&mut cluster, &loads).len(), 1);
    assert_within_20_percent(&cluster, &loads, Resource::Data);
    assert_within_20_percent(&cluster, &loads, Resource::Requests);
}

#[test]
fn uniform_light_and_single_key_loads_cause_no_moves() {
    for (node_count, replica_count) in [(4, 1), (5, 3), (100, 3)] {
        let mut cluster = equal_nodes(node_count, replica_count);
        let uniform = |rate| skewed(&cluster, (rate, GIB), (rate, GIB));
        let mut cases = vec![uniform(0.5), uniform(20.0), uniform(5000.0)];
        cases.push(skewed(&cluster, (0.8, 1 << 20), (0.0, 0)));
        for mut loads in [uniform(0.0), uniform(20.0)] {
            loads[7].requests_per_s = 50_000.0;
            cases.push(loads);
        }
        for (index, loads) in cases.iter().enumerate() {
            let rounds = run_balancer(&mut cluster, loads);
            assert!(rounds.is_empty(), "{node_count} nodes, case {index}: {rounds:?}");
        }
    }
}

#[test]
fn clients_that_prefer_one_node_cause_no_moves() {
    let cluster = equal_nodes(4, 3);
    let loads = skewed(&cluster, (0.0, 0), (100.0, 0));
    let mut reports = measure(&cluster, &loads, &mut Random::new(1));
    let preferred = &mut reports.get_mut(&NodeId(1)).unwrap().tablets;
    preferred.values_mut().for_each(|tablet| tablet.requests_per_s = 300.0);
    assert_eq!(plan(&cluster, &reports), None);
}

#[test]
fn full_disks_receive_no_additional_data() {
    let cluster = equal_nodes(3, 1);
    let loads = skewed(&cluster, (100.0, 3 * GIB / 2), (10.0, GIB));
    let mut reports = measure(&cluster, &loads, &mut Random::new(1));
    let receives = |reports: &BTreeMap<_, _>, node| {
        let swaps = plan(&cluster, reports).unwrap().swaps;
        swaps.iter().any(|swap| swap.replicas.map(|(_, node)| node.0) == [1, node])
    };
    assert!(receives(&reports, 2) && receives(&reports, 3));
    let full = reports.get_mut(&NodeId(2)).unwrap();
    full.disk_capacity_bytes = full.disk_used_bytes * 10 / 9;
    assert!(!receives(&reports, 2) && receives(&reports, 3));
}

/// Placement is the oracle: it moves nothing only if zones and shares are still satisfied.
#[test]
fn random_loads_converge_and_placement_keeps_the_result() {
    let mut swap_count = 0;
    for seed in 0..40 {
        let mut random = Random::new(seed);
        let (datacenter_count, rack_count) = (1 + random.below(2), 1 + random.below(4));
        let nodes: Vec<_> = (0..5 + random.below(10))
            .map(|_| {
                let datacenter = ["east", "west"][random.below(datacenter_count) as usize];
                let rack = ["a", "b", "c", "d"][random.below(rack_count) as usize];
                (50 + random.below(100) as u32, datacenter, rack)
            })
            .collect();
        let mut cluster = cluster_of(&nodes, 1 + random.below(4) as u16, 64);
        let mut heavy_tail = || 1 + 100 / (1 + random.below(100));
        let loads: Loads = (0..64)
            .map(|_| (50.0 * heavy_tail() as f64, GIB * heavy_tail()))
            .map(|(requests_per_s, disk_bytes)| TabletReport { requests_per_s, disk_bytes })
            .collect();
        let rounds = run_balancer(&mut cluster, &loads);
        assert!(rounds.len() <= 12, "seed {seed}: {rounds:?}");
        swap_count += rounds.iter().sum::<usize>();
        let unchanged = cluster.node(NodeId(1)).unwrap().clone();
        cluster.apply(&Command::ChangeNode(unchanged)).unwrap();
        assert!(!cluster.is_moving(), "seed {seed}");
    }
    assert!(swap_count > 100, "{swap_count}");
}

#[test]
fn gossiped_loads_are_compared_by_weight_within_a_datacenter() {
    let cluster = cluster_of(&[(100, "a", "r"), (200, "a", "r"), (100, "b", "r")], 1, 16);
    let is_unbalanced = |loads: &[(u32, u64)]| {
        let loads = (1..).map(NodeId).zip(loads).map(|(node, amounts)| {
            let mut load = NodeLoad::default();
            (load.requests_per_s, load.disk_used_bytes) = *amounts;
            (node, load)
        });
        looks_unbalanced(&cluster, &loads.collect())
    };
    assert!(!is_unbalanced(&[(1000, 10 * GIB), (2100, 21 * GIB), (9000, 0)]));
    assert!(!is_unbalanced(&[(190, GIB), (0, 0), (0, 0)]), "light load");
    assert!(!is_unbalanced(&[(2000, 0), (2000, 0)]), "a node has not reported");
    assert!(is_unbalanced(&[(2000, 0), (2000, 0), (0, 0)]));
    assert!(is_unbalanced(&[(0, 20 * GIB), (0, 20 * GIB), (0, 0)]));
}

#[test]
fn invalid_or_late_swaps_change_nothing() {
    let nodes = [("x", "a"), ("x", "a"), ("x", "b"), ("x", "b"), ("y", "a"), ("y", "a")];
    let mut cluster = cluster_of(&nodes.map(|(datacenter, rack)| (100, datacenter, rack)), 4, 16);
    let on = |node: u64, not: u64| {
        let holds = |tablet, node| replicas(&cluster, tablet).contains(&NodeId(node));
        let tablet = (0..16).map(TabletId).find(|it| holds(*it, node) && !holds(*it, not));
        (tablet.unwrap(), NodeId(node))
    };
    let swap = |one, other| ReplicaSwap { keyspace: KEYSPACE, replicas: [one, other] };
    let valid = swap(on(1, 2), on(2, 1));
    let assert_rejected = |cluster: &Cluster, swaps: &[ReplicaSwap], cause: &str| {
        let mut changed = cluster.clone();
        let message = changed.apply_swaps(swaps).unwrap_err().to_string();
        assert!(message.contains(cause), "{message}");
        assert_eq!(changed, *cluster);
    };
    for (invalid, cause) in [
        (swap(on(1, 3), on(3, 1)), "rack"),
        (swap(on(1, 2), on(5, 1)), "already a replica"),
        (swap(on(5, 1), on(1, 2)), "datacenters"),
        (swap((TabletId(16), NodeId(1)), on(2, 1)), "tablet does not exist"),
        (swap(on(1, 2), (TabletId(0), NodeId(9))), "nodes does not exist"),
        (ReplicaSwap { keyspace: KeyspaceId(9), ..valid.clone() }, "tablet does not exist"),
    ] {
        assert_rejected(&cluster, &[invalid], cause);
    }
    assert_rejected(&cluster, &[valid.clone(), valid.clone()], "listed twice");

    let (valid, before) = ([valid], cluster.clone());
    cluster.apply_swaps(&valid).unwrap();
    assert_eq!(cluster.epoch().0, before.epoch().0 + 1);
    assert_eq!(cluster.keyspace(KEYSPACE).unwrap().moves_left(), 2);
    assert_eq!(before.clone().apply_delta(&cluster.encode_delta(&before)).unwrap(), cluster);
    assert_rejected(&cluster, &valid, "tablets are moving");
    finish_moves(&mut cluster);
    assert_rejected(&cluster, &valid, "not a replica");

    let mut stopped = before;
    stopped.apply(&Command::ChangeNode(NodeSpec::new(NodeId(2), 0, "x", "a"))).unwrap();
    stopped.apply(&Command::StopMoves).unwrap();
    assert_rejected(&stopped, &valid, "draining");
}

#[test]
fn replicas_count_client_requests_but_not_moves() {
    let mut mini = TestCluster::new(builtin_engine, 4);
    let keyspace = mini.create("quorum", 3, 4);
    let take_count = |mini: &mut TestCluster| {
        let mut rates = Rates::default();
        rates.add(1.0, mini.nodes.values_mut().map(|(node, _)| node.take_traffic()));
        rates.requests_per_s()
    };
    for number in 0..20 {
        let key = key(&number.to_string(), "");
        mini.execute(1, keyspace, write(vec![entry(&key, Some("oak"))], Level::All, true));
        mini.execute(2, keyspace, read(ReadTarget::key(key), Level::Quorum));
    }
    // 3 replicas serve each write and 2 each read. A retransmission counts again.
    let count = take_count(&mut mini);
    assert!((100.0..=105.0).contains(&count), "{count}");
    set_weight(&mut mini, 1, 0);
    mini.advance_time(5_000_000);
    assert!(!mini.cluster.keyspace(keyspace).unwrap().is_held_by(NodeId(1)));
    assert_eq!(take_count(&mut mini), 0.0);
}

/// Stores 4 MB on node 1, in partitions of 100 KB.
fn write_4_mb(mini: &mut TestCluster, keyspace: KeyspaceId) {
    for partition in 0..40 {
        let entries = (0..10).map(|sort: u8| Entry {
            value: Some(vec![sort; 10_000].into()),
            ..entry(&key(&partition.to_string(), &sort.to_string()), None)
        });
        let response = mini.execute(1, keyspace, write(entries.collect(), Level::ONE, true));
        assert!(matches!(response, Response::Written(_)), "{response:?}");
    }
}

/// Returns the simulated seconds until no tablet moves.
fn seconds_to_finish(mini: &mut TestCluster) -> f64 {
    let start_us = mini.now_us;
    while mini.cluster.is_moving() {
        assert!(mini.now_us < start_us + 100_000_000, "the moves do not finish");
        mini.advance_time(100_000);
    }
    (mini.now_us - start_us) as f64 / 1e6
}

#[test]
fn bulk_copies_of_all_keyspaces_share_the_limit() {
    let seconds_at = |limit| {
        let mut mini = TestCluster::new(builtin_engine, 2);
        set_weight(&mut mini, 2, 0);
        for name in ["one", "other"] {
            let mut settings = TestCluster::settings("quorum", 1, 8);
            settings.name = name.to_owned();
            let keyspace = mini.create_with(settings);
            write_4_mb(&mut mini, keyspace);
        }
        mini.nodes.get_mut(&NodeId(2)).unwrap().0.limit_moves(limit);
        set_weight(&mut mini, 2, 100);
        set_weight(&mut mini, 1, 0);
        seconds_to_finish(&mut mini)
    };
    let [unlimited, limited] = [MoveLimit::None, MoveLimit::Bytes(800_000)].map(seconds_at);
    assert!(unlimited < 3.0 && (9.5..13.0).contains(&limited), "{unlimited} s, {limited} s");
}

#[test]
fn only_an_explicit_limit_slows_the_replacement_of_a_dead_node() {
    let seconds_at = |limit| {
        let mut mini = TestCluster::new(builtin_engine, 3);
        set_weight(&mut mini, 3, 0);
        let keyspace = mini.create("quorum", 2, 8);
        write_4_mb(&mut mini, keyspace);
        mini.nodes.get_mut(&NodeId(3)).unwrap().0.limit_moves(limit);
        mini.stop(NodeId(2), false, 0);
        let third = mini.cluster.node(NodeId(3)).unwrap().clone();
        mini.command(&Command::ChangeNode(treering_replication::placement::NodeSpec {
            weight: 100,
            ..third
        }));
        mini.command(&Command::RemoveNode { node: NodeId(2), is_dead: true });
        mini.broadcast_state();
        seconds_to_finish(&mut mini)
    };
    let [automatic, explicit] =
        [MoveLimit::Work(400_000), MoveLimit::Bytes(400_000)].map(seconds_at);
    assert!(automatic < 5.0 && explicit > 9.0, "{automatic} s, {explicit} s");
}

#[test]
fn throttled_copies_share_their_epochs() {
    let mut mini = TestCluster::new(builtin_engine, 2);
    set_weight(&mut mini, 2, 0);
    mini.create("quorum", 1, 32);
    mini.nodes.get_mut(&NodeId(2)).unwrap().0.limit_moves(MoveLimit::Work(2 << 20));
    mini.proposed = Some(Vec::new());
    set_weight(&mut mini, 2, 100);
    let is_copy = |command: &&Command| matches!(command, Command::Copied { .. });
    let report_counts = (0..1000).map(|_| {
        mini.advance_time(1000);
        mini.proposed.iter().flatten().filter(is_copy).count()
    });
    assert_eq!(report_counts.filter(|count| *count > 0).take(1).sum::<usize>(), 4);
}

/// A replica that stays when the factor falls from 3 to 1 copies by exchanges alone.
#[test]
fn exchanges_of_a_copy_observe_the_limit() {
    let seconds_at = |limit| {
        let mut mini = TestCluster::new(builtin_engine, 3);
        let keyspace = mini.create("quorum", 3, 1);
        mini.partition(&[1], &[2, 3]);
        write_4_mb(&mut mini, keyspace);
        mini.nodes.values_mut().for_each(|(node, _)| node.limit_moves(limit));
        let factor = treering_replication::placement::ReplicationFactor::Total(1);
        mini.command(&Command::SetFactor { keyspace, factor });
        [1, 3].into_iter().for_each(|node| set_weight(&mut mini, node, 0));
        mini.cut.clear();
        seconds_to_finish(&mut mini)
    };
    let [unlimited, limited] = [MoveLimit::None, MoveLimit::Bytes(200_000)].map(seconds_at);
    assert!(unlimited < 3.0 && limited > 8.0, "{unlimited} s, {limited} s");
}
