//! Checks of a placement's guarantees that are independent of the placement algorithm.

use super::cluster::Cluster;
use std::collections::{BTreeSet, HashMap};
use treering_replication::base::ids::{NodeId, TabletId};
use treering_replication::placement::{Placement, ReplicationFactor, Share};

/// The replica counts of one tablet per datacenter and per rack.
pub(crate) type Counts = (Vec<usize>, Vec<usize>);

/// The zones (datacenters and racks) of a cluster and their sizes, for checking the spreading rule.
pub(crate) struct Zones {
    /// The datacenter and rack index of each node that can hold data.
    pub(crate) node_zones: HashMap<NodeId, (usize, usize)>,
    pub(crate) datacenter_sizes: Vec<usize>,
    /// The datacenter index and node count of each rack.
    pub(crate) racks: Vec<(usize, usize)>,
    /// The required replica count of each datacenter, if the replication factor sets one.
    pub(crate) required_counts: Option<Vec<usize>>,
}

impl Zones {
    pub(crate) fn new(cluster: &Cluster) -> Zones {
        let mut datacenters: Vec<&str> = Vec::new();
        let mut names: Vec<(&str, &str)> = Vec::new();
        let mut zones = Zones {
            node_zones: HashMap::new(),
            datacenter_sizes: vec![],
            racks: vec![],
            required_counts: None,
        };
        for node in cluster.nodes.iter().filter(|node| node.weight > 0) {
            if let ReplicationFactor::PerDatacenter(counts) = &cluster.factor
                && !counts.contains_key(&node.datacenter)
            {
                continue;
            }
            let datacenter = datacenters.iter().position(|name| *name == node.datacenter);
            let datacenter = datacenter.unwrap_or_else(|| {
                datacenters.push(&node.datacenter);
                zones.datacenter_sizes.push(0);
                datacenters.len() - 1
            });
            let name = (node.datacenter.as_str(), node.rack.as_str());
            let rack = names.iter().position(|other| *other == name).unwrap_or_else(|| {
                names.push(name);
                zones.racks.push((datacenter, 0));
                names.len() - 1
            });
            zones.datacenter_sizes[datacenter] += 1;
            zones.racks[rack].1 += 1;
            zones.node_zones.insert(node.id, (datacenter, rack));
        }
        if let ReplicationFactor::PerDatacenter(counts) = &cluster.factor {
            zones.required_counts =
                Some(datacenters.iter().map(|name| usize::from(counts[*name])).collect());
        }
        zones
    }

    pub(crate) fn count(&self, list: &[NodeId]) -> Counts {
        let mut counts = (vec![0; self.datacenter_sizes.len()], vec![0; self.racks.len()]);
        for node in list {
            let (datacenter, rack) = self.node_zones[node];
            counts.0[datacenter] += 1;
            counts.1[rack] += 1;
        }
        counts
    }

    /// Checks the spreading rule for every pair of zones. A zone may hold 2 more replicas than
    /// another only if that other zone has no unused node.
    pub(crate) fn is_spread(&self, (datacenters, racks): &Counts) -> bool {
        if let Some(exact) = &self.required_counts
            && datacenters != exact
        {
            return false;
        }
        let is_unbalanced =
            |most: usize, least: usize, node_count: usize| most >= least + 2 && least < node_count;
        let by_datacenter = (0..datacenters.len()).any(|a| {
            (0..datacenters.len())
                .any(|b| is_unbalanced(datacenters[a], datacenters[b], self.datacenter_sizes[b]))
        });
        let by_rack = (0..racks.len()).any(|a| {
            (0..racks.len()).any(|b| {
                self.racks[a].0 == self.racks[b].0
                    && is_unbalanced(racks[a], racks[b], self.racks[b].1)
            })
        });
        !(by_rack || self.required_counts.is_none() && by_datacenter)
    }
}

/// Checks 3 guarantees of the `placement` module: 1 (distinct nodes, spread over zones), 2 (shares
/// by weight) and 4 (balanced order). Also checks that `Shares` reports the same counts.
pub(crate) fn check_placement(cluster: &Cluster, placement: &Placement) {
    let zones = Zones::new(cluster);
    for (tablet, list) in placement.lists() {
        assert_eq!(list.len() as u32, cluster.factor.replica_count());
        assert!(
            (1..list.len()).all(|position| !list[..position].contains(&list[position])),
            "{tablet}: {list:?}"
        );
        assert!(list.iter().all(|node| zones.node_zones.contains_key(node)), "{tablet}: {list:?}");
        assert!(zones.is_spread(&zones.count(list)), "{tablet}: {list:?}");
    }
    let width = u32::from(placement.replica_count());
    for share in cluster.shares(placement) {
        let tablets: Vec<_> = placement.tablets_of(share.node.id).collect();
        assert_eq!(tablets.len() as u32, share.replicas);
        let error = (f64::from(share.replicas) - share.ideal).abs();
        assert!(error < 1.0 + 1e-9, "{share:?}");
        if share.ideal >= 32.0 {
            assert!(share.error_percent().abs() <= 5.0, "{share:?}");
        }
        let primary_count = tablets.iter().filter(|(_, position)| *position == 0).count() as u32;
        assert_eq!(primary_count, share.primaries);
        assert!(
            primary_count == share.replicas / width
                || primary_count == share.replicas.div_ceil(width)
        );
    }
}

pub(crate) fn copies(previous: &Placement, next: &Placement) -> u32 {
    let new_replica_count = |(tablet, list): (TabletId, &[NodeId])| {
        let old_replicas = previous.replicas(tablet);
        list.iter().filter(|node| !old_replicas.contains(node)).count() as u32
    };
    next.lists().map(new_replica_count).sum()
}

/// Returns whether a placement with the same spreading rule and shares could copy fewer replicas.
///
/// The check builds a graph with a vertex for each node and an extra vertex for the rounding of
/// shares. An edge from a to b means that one replica can move from a to b, and its cost is the
/// change in the number of copies. The difference between two placements is a sum of cycles in this
/// graph. A cheaper placement therefore exists if and only if there is a cycle of negative cost
/// (Klein, 1967).
pub(crate) fn could_copy_fewer(cluster: &Cluster, previous: &Placement, next: &Placement) -> bool {
    let zones = Zones::new(cluster);
    let nodes: Vec<NodeId> = cluster
        .nodes
        .iter()
        .map(|node| node.id)
        .filter(|id| zones.node_zones.contains_key(id))
        .collect();
    let index: HashMap<NodeId, usize> = nodes.iter().copied().zip(0..).collect();
    let rounding = nodes.len();
    let no_edge = i32::MAX / 2;
    let mut costs = vec![vec![no_edge; rounding + 1]; rounding + 1];
    let mut spread_cache: HashMap<(Vec<usize>, usize, usize), bool> = HashMap::new();
    for (tablet, list) in next.lists() {
        let old_replicas = previous.replicas(tablet);
        let counts = zones.count(list);
        for &from in list {
            for &to in nodes.iter().filter(|node| !list.contains(node)) {
                let (from_zone, to_zone) = (zones.node_zones[&from], zones.node_zones[&to]);
                let allowed = from_zone.1 == to_zone.1
                    || *spread_cache
                        .entry((counts.1.clone(), from_zone.1, to_zone.1))
                        .or_insert_with(|| {
                            let mut counts = counts.clone();
                            counts.0[from_zone.0] -= 1;
                            counts.1[from_zone.1] -= 1;
                            counts.0[to_zone.0] += 1;
                            counts.1[to_zone.1] += 1;
                            zones.is_spread(&counts)
                        });
                if allowed {
                    let cost = i32::from(old_replicas.contains(&from))
                        - i32::from(old_replicas.contains(&to));
                    let edge = &mut costs[index[&from]][index[&to]];
                    *edge = cost.min(*edge);
                }
            }
        }
    }
    for share in cluster.shares(next) {
        let Some(&vertex) = index.get(&share.node.id) else { continue };
        // An integer share allows no rounding. Denominators are small, so a fractional share is
        // never within 1e-6 of an integer.
        let (low, high) = ((share.ideal + 1e-6).floor(), (share.ideal - 1e-6).ceil());
        let replica_count = f64::from(share.replicas);
        if replica_count > low {
            costs[rounding][vertex] = 0;
        }
        if replica_count < high {
            costs[vertex][rounding] = 0;
        }
    }
    // Detect a negative cycle with Bellman-Ford, starting from all vertices.
    let mut distances = vec![0; rounding + 1];
    for _ in 0..=rounding + 1 {
        let mut has_improved = false;
        for from in 0..=rounding {
            for to in 0..=rounding {
                let new_distance = distances[from] + costs[from][to];
                if costs[from][to] < no_edge && new_distance < distances[to] {
                    distances[to] = new_distance;
                    has_improved = true;
                }
            }
        }
        if !has_improved {
            return false;
        }
    }
    true
}

impl Zones {
    /// Returns every distribution of one tablet's replicas over the racks that the spreading rule
    /// allows.
    pub(crate) fn all_counts(&self, replica_count: usize) -> BTreeSet<Counts> {
        let mut distributions = BTreeSet::new();
        let mut racks = vec![0; self.racks.len()];
        self.extend_counts(0, replica_count, &mut racks, &mut distributions);
        distributions
    }

    fn extend_counts(
        &self,
        rack: usize,
        remaining_count: usize,
        racks: &mut Vec<usize>,
        distributions: &mut BTreeSet<Counts>,
    ) {
        if rack == racks.len() {
            let mut datacenters = vec![0; self.datacenter_sizes.len()];
            for (count, (datacenter, _)) in racks.iter().zip(&self.racks) {
                datacenters[*datacenter] += count;
            }
            let counts = (datacenters, racks.clone());
            if remaining_count == 0 && self.is_spread(&counts) {
                distributions.insert(counts);
            }
            return;
        }
        for count in 0..=remaining_count.min(self.racks[rack].1) {
            racks[rack] = count;
            self.extend_counts(rack + 1, remaining_count - count, racks, distributions);
        }
        racks[rack] = 0;
    }
}

/// Checks that the shares are fair: no fraction of a replica could move to a node with a lower
/// share per unit of weight. Returns the number of node pairs whose shares the constraints keep
/// unequal.
///
/// A move is blocked if the receiving node already holds every tablet. It is also blocked if it
/// would enter a zone that is at its upper bound or leave a zone that is at its lower bound.
/// Because the bounds are nested, checking single moves suffices (Murota, "Discrete Convex
/// Analysis", 2003).
pub(crate) fn check_fair(cluster: &Cluster, shares: &[Share]) -> usize {
    let zones = Zones::new(cluster);
    let tablets = f64::from(cluster.tablets.count());
    let eligible: Vec<&Share> =
        shares.iter().filter(|share| zones.node_zones.contains_key(&share.node.id)).collect();
    let counts = zones.all_counts(cluster.factor.replica_count() as usize);
    let bounds = |of: &dyn Fn(&Counts) -> usize| {
        let low = counts.iter().map(of).min().unwrap();
        let high = counts.iter().map(of).max().unwrap();
        (low as f64 * tablets, high as f64 * tablets)
    };
    // For each zone, whether it is at its lower bound and whether it is at its upper bound.
    let at_bounds = |sum: f64, (low, high): (f64, f64)| (sum < low + 1e-6, sum > high - 1e-6);
    let sum = |is_in: &dyn Fn(&(usize, usize)) -> bool| {
        let inside = eligible.iter().filter(|share| is_in(&zones.node_zones[&share.node.id]));
        inside.map(|share| share.ideal).sum::<f64>()
    };
    let datacenters: Vec<_> = (0..zones.datacenter_sizes.len())
        .map(|zone| at_bounds(sum(&|of| of.0 == zone), bounds(&|counts| counts.0[zone])))
        .collect();
    let racks: Vec<_> = (0..zones.racks.len())
        .map(|zone| at_bounds(sum(&|of| of.1 == zone), bounds(&|counts| counts.1[zone])))
        .collect();
    let total: f64 = eligible.iter().map(|share| share.ideal).sum();
    let expected = tablets * f64::from(cluster.factor.replica_count());
    assert!(
        (total - expected).abs() < 1e-6 * expected,
        "the shares total {total}, expected {expected}"
    );
    let mut blocked_count = 0;
    for receiver in &eligible {
        for donor in &eligible {
            let level = |share: &Share| share.ideal / f64::from(share.node.weight);
            if level(receiver) + 1e-9 * level(donor) >= level(donor) {
                continue;
            }
            let (to, from) =
                (zones.node_zones[&receiver.node.id], zones.node_zones[&donor.node.id]);
            let by_datacenter = to.0 != from.0 && (datacenters[to.0].1 || datacenters[from.0].0);
            let by_rack = to.1 != from.1 && (racks[to.1].1 || racks[from.1].0);
            let holds_all = receiver.ideal > tablets - 1e-6;
            assert!(holds_all || by_datacenter || by_rack, "{receiver:?} {donor:?} {cluster:?}");
            blocked_count += 1;
        }
    }
    blocked_count
}
