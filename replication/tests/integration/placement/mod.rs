//! Checks the guarantees of the `placement` module on thousands of random clusters: zone spreading,
//! fair shares, minimal copying, replica order, input validation and encoding.

mod cluster;
mod encoding;
mod oracle;
mod validation;

use cluster::Cluster;
use oracle::{Zones, check_fair, check_placement, copies, could_copy_fewer};
use std::collections::HashMap;
use treering_random::Random;
use treering_replication::Error;
use treering_replication::base::ids::NodeId;
use treering_replication::base::token::Tablets;
use treering_replication::placement::{
    NodeSpec, Placement, ReplicationFactor, Request, Shares, place,
};

/// Returns a lower bound on the copies that ignores zones: the replicas that nodes lack of their
/// shares, or the replicas on removed and drained nodes, whichever is larger.
fn copies_lower_bound(cluster: &Cluster, previous: &Placement) -> u32 {
    let shares = cluster.shares(previous);
    let lacking =
        shares.iter().map(|share| (share.ideal.floor() as u32).saturating_sub(share.replicas));
    let stranded = shares.iter().filter(|share| share.ideal == 0.0).map(|share| share.replicas);
    let factor_did_not_shrink =
        u32::from(previous.replica_count()) <= cluster.factor.replica_count();
    lacking.sum::<u32>().max(if factor_did_not_shrink { stranded.sum() } else { 0 })
}

#[test]
fn rebalancing_cost_does_not_grow_after_many_changes() {
    // A placement that results from many changes must be as cheap to rebalance as a fresh one.
    let mut random = Random::new(7);
    let nodes = (0..24).map(|id| {
        NodeSpec::new(NodeId(id), 100, &format!("dc{}", id % 2), &format!("r{}", id / 2 % 4))
    });
    let mut cluster = Cluster {
        nodes: nodes.collect(),
        factor: ReplicationFactor::Total(3),
        tablets: Tablets::new(512).unwrap(),
        racks: 4,
        datacenters: 2,
        next_id: 24,
    };
    let mut placement = cluster.place(None).unwrap();
    let (mut copied, mut minimum) = (0, 0);
    for _ in 0..60 {
        let event = if cluster.nodes.len() < 20 { 0 } else { random.below(2) };
        cluster.change(event, &mut random);
        let next = cluster.place(Some(&placement)).unwrap();
        check_placement(&cluster, &next);
        copied += copies(&placement, &next);
        minimum += copies_lower_bound(&cluster, &placement);
        placement = next;
    }
    println!("{copied} copies, lower bound {minimum}");
    assert!(copied * 100 <= minimum * 105);
}

#[test]
fn copy_count_matches_exhaustive_search() {
    // Compares the number of copies with an exhaustive search on tiny clusters.
    let seed = 2;
    println!("seed {seed}");
    let mut random = Random::new(seed);
    let mut copied = 0;
    for _ in 0..150 {
        let mut cluster = Cluster::generate(&mut random);
        cluster.nodes.truncate(5);
        cluster.tablets = Tablets::new(4).unwrap();
        cluster.factor = ReplicationFactor::Total(1 + random.below(2) as u16);
        let previous = cluster.place(None).unwrap();
        let event = random.below(6);
        cluster.change(event, &mut random);
        if cluster.nodes.len() > 5 {
            cluster.nodes.remove(0);
        }
        let Ok(next) = cluster.place(Some(&previous)) else { continue };
        assert_eq!(copies(&previous, &next), minimum_copies(&cluster, &previous), "{cluster:?}");
        copied += copies(&previous, &next);
    }
    assert!(copied > 100, "the changes must move some replicas");
}

/// Returns the fewest copies of any placement that satisfies zone spreading and the shares, by
/// exhaustive search.
fn minimum_copies(cluster: &Cluster, previous: &Placement) -> u32 {
    let zones = Zones::new(cluster);
    let eligible: Vec<NodeId> = zones.node_zones.keys().copied().collect();
    let width = cluster.factor.replica_count();
    let sets: Vec<Vec<NodeId>> = (0u32..1 << eligible.len())
        .filter(|set| set.count_ones() == width)
        .map(|set| {
            (0..eligible.len())
                .filter(|index| set >> index & 1 == 1)
                .map(|index| eligible[index])
                .collect()
        })
        .filter(|set: &Vec<NodeId>| zones.is_spread(&zones.count(set)))
        .collect();
    let shares = cluster.shares(previous);
    let mut minimum = u32::MAX;
    let tablets: Vec<_> = cluster.tablets.all().collect();
    let mut digits = vec![0; tablets.len()];
    loop {
        let mut replica_count: HashMap<NodeId, u32> = HashMap::new();
        let mut copied = 0;
        for (&tablet, &digit) in tablets.iter().zip(&digits) {
            for node in &sets[digit] {
                *replica_count.entry(*node).or_default() += 1;
                copied += u32::from(!previous.replicas(tablet).contains(node));
            }
        }
        let is_fair = shares.iter().all(|share| {
            let replica_count = f64::from(replica_count.get(&share.node.id).copied().unwrap_or(0));
            (replica_count - share.ideal).abs() < 1.0 - 1e-6
        });
        if is_fair {
            minimum = minimum.min(copied);
        }
        let Some(index) = digits.iter().position(|&digit| digit + 1 < sets.len()) else {
            return minimum;
        };
        digits[..index].fill(0);
        digits[index] += 1;
    }
}

#[test]
#[ignore = "ci"]
fn shares_deviate_from_weights_only_as_zones_require() {
    // Each node's ideal share is as close to proportional to its weight as the zones allow, and
    // exactly proportional if no zone constrains it.
    let seed = 3;
    println!("seed {seed}");
    let mut random = Random::new(seed);
    let (mut constrained_pairs, mut unconstrained) = (0, 0);
    for _ in 0..400 {
        let cluster = Cluster::generate(&mut random);
        let placement = cluster.place(None).unwrap();
        let shares = cluster.shares(&placement);
        let pairs = check_fair(&cluster, &shares);
        if pairs == 0 && matches!(cluster.factor, ReplicationFactor::Total(_)) {
            assert!(shares.iter().all(|share| !share.is_constrained()), "{shares:?}");
            unconstrained += 1;
        }
        constrained_pairs += pairs;
    }
    println!(
        "{constrained_pairs} node pairs constrained by zones; {unconstrained} unconstrained \
         clusters"
    );
    assert!(constrained_pairs > 1000 && unconstrained > 50);
}

#[test]
#[ignore = "ci"]
fn placement_is_independent_of_node_order() {
    let mut random = Random::new(4);
    for _ in 0..100 {
        let mut cluster = Cluster::generate(&mut random);
        let first = cluster.place(None).unwrap();
        cluster.change(4, &mut random);
        let second = cluster.place(Some(&first)).unwrap();
        let mut shuffled = cluster.clone();
        for index in (1..shuffled.nodes.len()).rev() {
            shuffled.nodes.swap(index, random.below(index as u64 + 1) as usize);
        }
        assert_eq!(shuffled.place(Some(&first)).unwrap(), second);
    }
}

#[test]
fn unchanged_cluster_keeps_its_placement() {
    // Neither the replicas nor their order may change.
    let mut random = Random::new(5);
    for _ in 0..100 {
        let cluster = Cluster::generate(&mut random);
        let placement = cluster.place(None).unwrap();
        assert_eq!(cluster.place(Some(&placement)).unwrap(), placement);
    }
}

#[test]
fn repair_of_a_lost_node_is_spread_over_many_sources() {
    // Tablets are scattered, so that no single node is the source for a whole repair.
    let nodes: Vec<NodeSpec> =
        (0..24).map(|id| NodeSpec::new(NodeId(id), 100, "dc", &format!("r{}", id % 3))).collect();
    let factor = ReplicationFactor::Total(3);
    let tablets = Tablets::new(1024).unwrap();
    let request = Request { nodes: &nodes, factor: &factor, tablets, holders: &[] };
    let placement = place(&request).unwrap();
    for node in &nodes {
        let mut partners: HashMap<NodeId, u32> = HashMap::new();
        for (tablet, _) in placement.tablets_of(node.id) {
            for partner in placement.replicas(tablet).iter().filter(|id| **id != node.id) {
                *partners.entry(*partner).or_default() += 1;
            }
        }
        // Each of the node's 128 tablets has 2 other replicas among the 16 nodes of the other
        // racks. A perfectly even placement shares 16 tablets with each of those nodes.
        assert_eq!(partners.len(), 16, "{partners:?}");
        assert!(partners.values().all(|&shared| shared <= 40), "{partners:?}");
    }
}

#[test]
fn shares_table_shows_errors_constraints_and_drains() {
    // The table shows each node's weight, ideal share and error, and marks constrained and draining
    // nodes.
    let mut nodes = vec![
        NodeSpec::new(NodeId(1), 100, "east", "a"),
        NodeSpec::new(NodeId(2), 300, "east", "b"),
        NodeSpec::new(NodeId(3), 100, "east", "b"),
    ];
    let factor = ReplicationFactor::Total(2);
    let tablets = Tablets::new(64).unwrap();
    let request = Request { nodes: &nodes, factor: &factor, tablets, holders: &[] };
    let placement = place(&request).unwrap();
    nodes[2].weight = 0;
    let shares = Shares::of(&placement, &nodes, &factor).unwrap();
    assert_eq!(
        shares.to_string(),
        "\
datacenter  rack    node   weight  primaries  replicas      ideal    error
east        a         n1      100         32        64       64.0*   +0.0%  ████████████████████████
            b         n2      300         24        48       64.0*  -25.0%  ██████████████████
                      n3        0          8        16        0.0   drains  ██████
64 tablets x 2 replicas on 3 nodes; largest error 25.0%
* not proportional to weight, because of zone spreading or the limit of one replica per tablet
"
    );
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long"]
    fn random_changes_copy_the_minimum_number_of_replicas() {
        // Checks zone spreading, shares, order and minimal copying after every kind of change.
        let seed = 1;
        println!("seed {seed}");
        let mut random = Random::new(seed);
        let (mut changes, mut rejected, mut copied, mut lower_bound) = (0, 0, 0u64, 0u64);
        for number in 0..700 {
            let mut cluster = Cluster::generate(&mut random);
            let mut placement = cluster.place(None).unwrap();
            check_placement(&cluster, &placement);
            for step in 0..2 {
                let previous = cluster.clone();
                let event = (number + step * 3) % 7;
                cluster.change(event, &mut random);
                let next = match cluster.place(Some(&placement)) {
                    Ok(next) => next,
                    Err(Error::TooFewNodes { .. } | Error::InvalidSetting { .. }) => {
                        cluster = previous;
                        rejected += 1;
                        continue;
                    }
                    Err(error) => panic!("{error}"),
                };
                check_placement(&cluster, &next);
                let copy_count = copies(&placement, &next);
                let has_cheaper_placement = could_copy_fewer(&cluster, &placement, &next);
                assert!(
                    !has_cheaper_placement,
                    "cluster {number}, event {event}: {copy_count} copies; {cluster:?}"
                );
                lower_bound += u64::from(copies_lower_bound(&cluster, &placement));
                copied += u64::from(copy_count);
                changes += 1;
                placement = next;
            }
        }
        println!(
            "{changes} changes, {rejected} rejected; {copied} copies, lower bound {lower_bound}"
        );
        assert!(changes > 1200 && rejected > 3);
        assert!(copied * 100 <= lower_bound * 110);
    }
}
