//! Grows a cluster from 3 to 300 nodes by demand alone. The autoscaler adds the nodes, and the
//! split policy the tablets.

use super::model::{Model, config};
use crate::split_state::{ID, count, keyspace, replica_counts, reports, tablets};
use treering_replication::autoscale::Controller;
use treering_replication::balance::{SplitPolicy, initial_count};
use treering_replication::base::ids::NodeId;
use treering_replication::base::token::Token;
use treering_replication::cluster::{Cluster, Command, RAFT};
use treering_replication::node::builtin_engine;
use treering_replication::placement::ReplicationFactor;
use treering_replication::request::{Entry, Level, Read, Response, Write};
use treering_replication::sim::{SimRandom, TestCluster};
use treering_replication::storage::Key;

const THREAD_COUNT: usize = 4;

/// Applies the joins and the weights of the model, and spreads its nodes over 3 racks.
fn follow_model(cluster: &mut Cluster, model: &Model) {
    let mut weights = Vec::new();
    for node in model.view.nodes.iter().map(|it| &it.node) {
        if cluster.node(node.id).is_none() {
            let (datacenter, rack) = (node.datacenter.clone(), (node.id.0 % 3).to_string());
            cluster.apply(&Command::AddNode { weight: 0, datacenter, rack }).unwrap();
        }
        if cluster.node(node.id).unwrap().weight != node.weight {
            weights.push((node.id, node.weight));
        }
    }
    cluster.set_weights(&weights).unwrap();
}

/// Raises the demand until the cluster is at rest with `node_count` nodes, and checks its balance.
/// `work` makes progress on the moves and splits.
fn grow(engine: &str, node_count: u32, mut work: impl FnMut(&mut TestCluster)) -> TestCluster {
    let (mut model, mut mini) =
        (Model::new(3, config(3, node_count)), TestCluster::new(builtin_engine, 0));
    model.move_s = 0;
    follow_model(&mut mini.cluster, &model);
    mini.create(
        engine,
        3,
        initial_count(&mini.cluster, &ReplicationFactor::Total(3), THREAD_COUNT).count(),
    );
    let new_policy = || SplitPolicy::new(5 << 30, THREAD_COUNT);
    let mut policy = new_policy();
    for tick in 0..2000 {
        if tick % 37 == 0 {
            // Another node has become the metadata leader.
            (model.controller, policy) = (Controller::default(), new_policy());
        }
        model.tick(30, 1.03_f64.powi(tick).min(node_count.into()));
        follow_model(&mut mini.cluster, &model);
        if let Some(split) = policy.next(model.now_s * 1_000_000, &mini.cluster, |_| tablets(4096))
        {
            mini.feature(&split.command);
        }
        model.has_other_moves =
            mini.cluster.is_splitting() || keyspace(&mini.cluster).moves_left() > 0;
        if !model.has_other_moves && model.data_node_count() == node_count as usize {
            check_balance(&mini.cluster);
            return mini;
        }
        work(&mut mini);
    }
    panic!(
        "{engine} is stuck at {} nodes and {} tablets",
        model.data_node_count(),
        count(&mini.cluster)
    );
}

fn check_balance(cluster: &Cluster) {
    let (keyspace, mut key_counts) = (keyspace(cluster), vec![0; cluster.nodes().count()]);
    for key in 0..1_000_000_u32 {
        let tablet = keyspace.tablet(keyspace.tablet_of(Token::of(&key.to_le_bytes())));
        tablet.members().read.iter().for_each(|node| key_counts[node.0 as usize - 1] += 1);
    }
    for counts in [replica_counts(cluster), key_counts] {
        let mean = counts.iter().sum::<usize>() as f64 / counts.len() as f64;
        let deviation = counts.iter().map(|it| (*it as f64 / mean - 1.0).abs()).fold(0.0, f64::max);
        println!("the largest deviation from the mean of {mean:.1} is {:.1}%", 100.0 * deviation);
        assert!(deviation < 0.2, "{counts:?}");
    }
}

/// Grows a cluster of running nodes under writes, and reads every key back.
fn grow_with_data(engine: &str, node_count: u32) {
    let mut keys = Vec::new();
    let mut mini = grow(engine, node_count, |mini| {
        for id in mini.nodes.len() + 1..=mini.cluster.nodes().count() {
            mini.start(NodeId(id as u64));
        }
        // Proposals commit in batches, because each new state costs time on all nodes.
        mini.proposed.get_or_insert_default();
        for _ in 0..5 {
            mini.broadcast_state();
            mini.advance_time(100_000);
            for command in mini.proposed.replace(Vec::new()).unwrap() {
                mini.command(&command);
            }
        }
        mini.broadcast_state();
        for _ in 0..10 {
            let key = Key::new(&keys.len().to_le_bytes(), b"").unwrap();
            let write = Write::new(vec![Entry::put(&key, "leaf")], Level::Quorum);
            let response = mini.execute(NodeId(1), ID, write);
            assert!(matches!(response, Response::Written(_)), "{engine}: {response:?}");
            keys.push(key);
        }
    });
    for (key, node) in keys.into_iter().zip((1..=node_count.into()).map(NodeId).cycle()) {
        match mini.execute(node, ID, Read::keys([key], Level::Quorum)) {
            Response::Read(page) => assert_eq!(page.entries[0].values[0].value, "leaf"),
            response => panic!("{engine}: {response:?}"),
        }
    }
}

#[test]
fn running_nodes_keep_their_keys_while_they_grow_to_15() {
    ["quorum", RAFT].into_iter().for_each(|engine| grow_with_data(engine, 15));
}

mod long {
    use super::*;

    #[test]
    #[ignore = "runs 300 nodes in one thread"]
    fn running_quorum_nodes_keep_their_keys_while_they_grow_to_300() {
        grow_with_data("quorum", 300);
    }

    #[test]
    #[ignore = "runs 300 nodes in one thread"]
    fn running_raft_nodes_keep_their_keys_while_they_grow_to_300() {
        grow_with_data(RAFT, 300);
    }

    #[test]
    #[ignore = "long"]
    fn three_nodes_grow_to_300_that_are_within_a_fifth_of_the_mean() {
        for engine in ["quorum", RAFT] {
            let (mut random, mut in_flight) = (SimRandom::new(1), Vec::new());
            let mini = grow(engine, 300, |mini| {
                // Reports arrive a tick late, and some are lost.
                for report in std::mem::replace(&mut in_flight, reports(&mini.cluster)) {
                    if random.per_mille(900) {
                        mini.command(&report);
                    }
                }
            });
            assert_eq!(
                (keyspace(&mini.cluster).first_tablets().count(), count(&mini.cluster)),
                (8, 1024)
            );
        }
    }
}
