//! Failure detection, load reports and metadata changes in clusters of up to 500 nodes.
//!
//! All times are simulated. To print the figures of the benchmarks page:
//!
//! ```text
//! cargo test --release -p treering-replication gossip:: -- --ignored --nocapture
//! ```

mod network;

use crate::common;
use network::{Network, SECOND_US, Traffic};
use treering_replication::base::ids::NodeId;
use treering_replication::cluster::Command;
use treering_replication::membership::NodeLoad;
use treering_replication::node::Input;
use treering_replication::request::{Level, Response};
use treering_replication::sim::TestCluster;

fn load(cpu_permille: u32) -> NodeLoad {
    let mut load = NodeLoad::default();
    (load.cpu_permille, load.disk_capacity_bytes) = (cpu_permille, 1 << 40);
    load
}

/// Returns the messages and the bytes per second of the node that sends the most, over 30 s.
fn idle_traffic(network: &mut Network) -> [u64; 2] {
    for second in 0..40 {
        if second == 10 {
            network.traffic.clear();
        }
        for id in network.ids() {
            network.node(id).report_load(load(5 + second % 7));
        }
        network.run_for(SECOND_US);
    }
    let largest = |field: fn(&Traffic) -> u64| network.traffic.values().map(field).max().unwrap();
    [largest(|it| it.messages) / 30, largest(|it| it.bytes) / 30]
}

fn has_no_down_nodes(network: &Network) -> bool {
    network.running().all(|node| node.down().next().is_none())
}

/// Kills and restarts a node. Returns how long it took until all others reported it as down.
fn detection_time_us(network: &mut Network, victim: NodeId) -> u64 {
    network.kill(victim);
    let time_us = network.run_until(|it| it.running().all(|node| node.down().eq([victim])));
    network.start_node(victim);
    network.run_until(has_no_down_nodes);
    network.run_for(3 * SECOND_US);
    time_us
}

/// Returns how often any node reports another as down, checking every 100 ms under 1% packet loss.
fn false_verdict_count(network: &mut Network, seconds: u64) -> usize {
    network.lost_per_mille = 10;
    let count = (0..10 * seconds).map(|_| {
        network.run_for(SECOND_US / 10);
        network.running().map(|node| node.down().count()).sum::<usize>()
    });
    count.sum()
}

/// Checks the targets at each size, with `kill_count` failures and `loss_s` of packet loss.
fn check_sizes(node_counts: &[u64], kill_count: u64, loss_s: u64) {
    println!("nodes | messages/s | bytes/s | detection: median, worst | false verdicts");
    let mut baseline = None;
    for &node_count in node_counts {
        let mut network = Network::start(node_count, node_count);
        let [messages, bytes] = idle_traffic(&mut network);
        let false_count = false_verdict_count(&mut network, loss_s);
        let victims = (0..kill_count).map(|index| NodeId(1 + index * 37 % node_count));
        let mut times_us: Vec<u64> =
            victims.map(|it| detection_time_us(&mut network, it)).collect();
        times_us.sort_unstable();
        let [median_s, worst_s] =
            [times_us.len() / 2, times_us.len() - 1].map(|index| times_us[index] as f64 / 1e6);
        println!("{node_count} | {messages} | {bytes} | {median_s} s, {worst_s} s | {false_count}");
        let [base_messages, base_bytes] = *baseline.get_or_insert([messages, bytes]);
        assert!(messages <= 3 * base_messages && bytes <= 3 * base_bytes);
        assert!(worst_s <= 10.0);
        assert_eq!(false_count, 0);
    }
}

#[test]
fn one_node_with_a_broken_network_cannot_declare_others_down() {
    let mut network = Network::start(12, 1);
    let deaf = NodeId(4);
    network.cut.extend(network.ids().into_iter().map(|id| (id, deaf)));
    let mut has_accused = false;
    for _ in 0..400 {
        network.run_for(SECOND_US / 10);
        has_accused |= network.node(deaf).down().next().is_some();
        for node in network.running().filter(|node| node.id() != deaf) {
            assert_eq!(node.down().next(), None, "node {}", node.id());
        }
    }
    assert!(has_accused);
}

#[test]
fn broken_link_makes_its_ends_unreachable_but_not_down() {
    let mut network = Network::start(12, 2);
    network.cut.extend([(NodeId(1), NodeId(2)), (NodeId(2), NodeId(1))]);
    for tick in 0..300 {
        // Node 1 learns of the new process of node 2 only from the others.
        if tick == 100 {
            network.kill(NodeId(2));
            network.run_until(|it| it.running().all(|node| node.down().eq([NodeId(2)])));
            network.start_node(NodeId(2));
            network.run_for(2 * SECOND_US);
        }
        network.run_for(SECOND_US / 10);
        assert!(has_no_down_nodes(&network));
    }
    let now_us = network.now_us;
    assert!(!network.node(NodeId(1)).peers().is_reachable(NodeId(2), now_us));
}

#[test]
fn link_that_fails_in_one_direction_is_reported_at_its_sender() {
    let mut network = Network::start(12, 6);
    let is_broken =
        |it: &Network| it.running().next().unwrap().peers().is_link_broken(NodeId(2), it.now_us);
    assert!(!is_broken(&network));
    network.cut.insert((NodeId(1), NodeId(2)));
    assert!(network.run_until(is_broken) <= 4 * SECOND_US);
    network.cut.clear();
    assert!(network.run_until(|it| !is_broken(it)) <= SECOND_US);
}

#[test]
#[ignore = "ci"]
fn small_side_of_a_partition_finds_all_unreachable_nodes_within_3_seconds() {
    let mut network = Network::start(100, 7);
    let ids = network.ids();
    let (small, large) = ids.split_at(3);
    network.cut.extend(small.iter().flat_map(|one| large.iter().map(move |other| (*other, *one))));
    network.run_for(3 * SECOND_US);
    for node in network.running().take(3) {
        let is_reachable = |id: &&NodeId| node.peers().is_reachable(**id, network.now_us);
        assert!(ids.iter().filter(is_reachable).eq(small));
    }
}

#[test]
fn both_sides_of_a_partition_recover() {
    let mut network = Network::start(30, 3);
    let ids = network.ids();
    let (left, right) = ids.split_at(12);
    let pairs = left.iter().flat_map(|one| right.iter().map(move |other| (*one, *other)));
    network.cut.extend(pairs.flat_map(|(one, other)| [(one, other), (other, one)]));
    network.run_until(|it| {
        let others = |id| if left.contains(&id) { right } else { left };
        it.running().all(|node| node.down().eq(others(node.id()).iter().copied()))
    });
    network.cut.clear();
    assert!(network.run_until(has_no_down_nodes) <= 2 * SECOND_US);
    network.run_for(5 * SECOND_US);
    assert!(detection_time_us(&mut network, NodeId(7)) <= 10 * SECOND_US);
}

#[test]
#[ignore = "ci"]
fn load_and_clock_changes_reach_every_node_before_the_idle_probes_do() {
    // An idle node needs 5 s to exchange heartbeats with 100 others.
    let mut network = Network::start(100, 4);
    let (busy, skewed) = (NodeId(9), NodeId(60));
    network.node(busy).report_load(load(900));
    let time_us = network.run_until(|it| it.running().all(|it| it.load(busy) == Some(load(900))));
    assert!(time_us <= 2 * SECOND_US, "{time_us}");

    network.clock_offsets_us.insert(skewed, 3600 * SECOND_US);
    network.run_for(SECOND_US / 2);
    for node in network.running().filter(|node| node.id() != skewed) {
        let skew_ms = node.peers().peer_clock_skew_ms(skewed, network.now_us).unwrap();
        assert!(skew_ms.abs_diff(3_600_000) < 10, "{skew_ms}");
    }

    // A restarted node learns the load at once, and its first writes are forwarded without delay.
    let restarted = NodeId(30);
    network.kill(restarted);
    network.start_node(restarted);
    network.run_for(SECOND_US / 2);
    assert_eq!(network.node(restarted).load(busy), Some(load(900)));
    for index in 0..40 {
        let (start_us, node) = (network.now_us, [restarted, NodeId(1 + index)][index as usize % 2]);
        let entry = common::entry(&common::key(&format!("key{index}"), ""), Some("value"));
        let write = common::write(vec![entry], Level::Quorum, true);
        assert!(matches!(network.execute(node, write), Response::Written(_)));
        assert!(network.now_us - start_us < SECOND_US / 20);
    }
}

#[test]
fn metadata_changes_travel_as_deltas() {
    let mut network = Network::start(12, 5);
    let state_bytes = network.cluster.encode().len();
    let change = |network: &mut Network, name: &str, receiver: u64| {
        let mut settings = TestCluster::settings("quorum", 3, 1);
        settings.name = name.to_owned();
        network.cluster.apply(&Command::CreateKeyspace(settings)).unwrap();
        network.step(NodeId(receiver), Input::Cluster(network.cluster.clone()));
    };
    let spread = |network: &mut Network| {
        network.traffic.clear();
        network.run_until(|it| it.running().all(|node| *node.cluster() == it.cluster));
        network.traffic.values().map(|traffic| traffic.largest_bytes).max().unwrap()
    };
    // Node 1 skips the epoch that node 2 is at.
    change(&mut network, "first", 2);
    change(&mut network, "second", 1);
    change(&mut network, "third", 1);
    assert!(spread(&mut network) < state_bytes / 4);

    // The first state of an epoch that node 1 sees has a progress report that all others lack. Its
    // next delta omits the report, so they must fall back to the whole state.
    network.cut.extend(network.ids().into_iter().map(|id| (NodeId(1), id)));
    change(&mut network, "fourth", 2);
    network.cut.extend(network.ids().into_iter().map(|id| (id, NodeId(1))));
    network.run_until(|it| it.running().skip(1).all(|node| *node.cluster() == it.cluster));
    let report = Command::Adopted { node: NodeId(3), epoch: network.cluster.epoch() };
    network.cluster.apply(&report).unwrap();
    network.step(NodeId(1), Input::Cluster(network.cluster.clone()));
    change(&mut network, "fifth", 1);
    network.cut.clear();
    assert!(spread(&mut network) >= state_bytes);
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long"]
    fn idle_traffic_and_detection_time_hold_at_100_nodes() {
        check_sizes(&[10, 100], 2, 20);
    }

    #[test]
    #[ignore = "takes 15 to 45 minutes"]
    fn idle_traffic_and_detection_time_hold_at_500_nodes() {
        check_sizes(&[10, 100, 500], 20, 120);
    }
}
