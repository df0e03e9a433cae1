//! Computes each node's fair share of the replicas: proportional to its weight, as far as the zone
//! bounds allow.
//!
//! Without constraints, a share is replicas x weight / total weight. But a node cannot hold a
//! tablet twice, and zones (datacenters and racks) have bounds. For example, with 3 racks and
//! replication factor 3, each rack holds one replica of every tablet regardless of its weight.
//!
//! The constrained optimum is unique: it is the allocation in which no replica could move to a node
//! with a lower load per weight. It simultaneously minimizes the highest load, maximizes the lowest
//! load, and minimizes the sum of squared errors per weight, because nested bounds form a base
//! polyhedron (Fujishige, "Lexicographically optimal base of a polymatroid with respect to a weight
//! vector", 1980). Balance is always measured against this share.
//!
//! The algorithm is water-filling. At a given level, a node holds level x weight and a zone holds
//! the sum of its nodes, each clamped to its bounds. Each iteration estimates the level from the
//! nodes that are not fixed yet. If the total is too small, every zone above its upper bound is
//! fixed at that bound. If it is too large, every zone below its lower bound is. The arithmetic
//! uses exact fractions, so every machine computes the same shares.
//!
//! Placement rounds each share down or up, so a node with at least 32 replicas is within 1/32
//! (3.2%) of its share.

use super::Limits;
use super::zones::Zones;
use std::cmp::Ordering;

/// The number of replicas that a node should hold, as an exact fraction.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct FairShare {
    numerator: u64,
    denominator: u64,
}

impl FairShare {
    pub(super) fn floor(self) -> u32 {
        (self.numerator / self.denominator) as u32
    }

    pub(super) fn ceil(self) -> u32 {
        self.numerator.div_ceil(self.denominator) as u32
    }

    pub(super) fn value(self) -> f64 {
        self.numerator as f64 / self.denominator as f64
    }
}

/// Returns the fair share of each node in `zones.nodes`, for a keyspace of `tablet_count` tablets.
/// A share exceeds the node's entry in `limits` only if its zone cannot do without that.
pub(super) fn fair_shares(zones: &Zones, tablet_count: u32, limits: &Limits) -> Vec<FairShare> {
    let mut tree = Tree::new(zones, tablet_count);
    if !limits.is_empty() {
        tree.limit(tablet_count.into(), |index| limits.get(&zones.nodes[index].id).copied());
    }
    tree.distribute(0, u64::from(zones.replica_count) * u64::from(tablet_count));
    tree.shares
}

/// A zone or a node in the topology tree.
struct Vertex {
    parent: usize,
    /// One past the last descendant. Vertices are stored in preorder.
    end: usize,
    low: u64,
    high: u64,
    /// The weight and index of a node, or `None` for a zone.
    node: Option<(u64, usize)>,
    /// The bound at which the vertex is fixed, independently of the level.
    fixed: Option<u64>,
}

struct Tree {
    vertices: Vec<Vertex>,
    shares: Vec<FairShare>,
}

impl Tree {
    fn new(zones: &Zones, tablet_count: u32) -> Tree {
        let tablets = u64::from(tablet_count);
        let mut vertices: Vec<Vertex> = Vec::new();
        let mut push = |parent: usize, low: u32, high: u32, node| {
            let (low, high) = (u64::from(low) * tablets, u64::from(high) * tablets);
            vertices.push(Vertex { parent, end: 0, low, high, node, fixed: None });
            vertices.len() - 1
        };
        let root = push(0, zones.replica_count, zones.replica_count, None);
        for datacenter in &zones.datacenters {
            let zone = push(root, datacenter.bounds.low, datacenter.bounds.high, None);
            for rack in &zones.racks[datacenter.racks.clone()] {
                let zone = push(zone, rack.bounds.low, rack.bounds.high, None);
                for index in rack.nodes.clone() {
                    push(zone, 0, 1, Some((u64::from(zones.nodes[index].weight), index)));
                }
            }
        }
        for vertex_index in (0..vertices.len()).rev() {
            let end = vertices[vertex_index].end.max(vertex_index + 1);
            vertices[vertex_index].end = end;
            let parent = vertices[vertex_index].parent;
            vertices[parent].end = vertices[parent].end.max(end);
        }
        let shares = vec![FairShare { numerator: 0, denominator: 1 }; zones.nodes.len()];
        Tree { vertices, shares }
    }

    /// Lowers the upper bounds of nodes. Where a zone would miss its lower bound, the limits of all
    /// its nodes rise together.
    fn limit(&mut self, tablet_count: u64, limit: impl Fn(usize) -> Option<u32>) {
        for index in (0..self.vertices.len()).rev() {
            let Vertex { end, low, node, .. } = self.vertices[index];
            if let Some(limit) = node.and_then(|(_, node)| limit(node)) {
                self.vertices[index].high = tablet_count.min(limit.into());
            }
            // This terminates because the bounds admit `low` without any limit.
            while self.capacity(index) < low {
                let nodes = self.vertices[index..end].iter_mut().filter(|it| it.node.is_some());
                nodes.for_each(|it| it.high = tablet_count.min(it.high + 1));
            }
        }
    }

    /// Returns the most replicas that a vertex and its descendants can hold.
    fn capacity(&self, index: usize) -> u64 {
        let Vertex { end, high, node, .. } = self.vertices[index];
        let (mut child, mut sum) = (index + 1, 0);
        while child < end {
            sum += self.capacity(child);
            child = self.vertices[child].end;
        }
        if node.is_some() { high } else { high.min(sum) }
    }

    /// Distributes `total` replicas among the nodes below the zone `root`.
    fn distribute(&mut self, root: usize, total: u64) {
        let end = self.vertices[root].end;
        self.vertices[root + 1..end].iter_mut().for_each(|vertex| vertex.fixed = None);
        // This terminates because every iteration but the last fixes a vertex.
        while self.refine_level(root, total) {}
        let (unfixed_amount, weight) = self.unfixed_totals(root, total);
        let mut vertex_index = root + 1;
        while vertex_index < end {
            let vertex = &self.vertices[vertex_index];
            match (vertex.fixed, vertex.node) {
                (None, None) => vertex_index += 1,
                (None, Some((node_weight, index))) => {
                    self.shares[index] =
                        FairShare { numerator: node_weight * unfixed_amount, denominator: weight };
                    vertex_index += 1;
                }
                (Some(amount), Some((_, index))) => {
                    self.shares[index] = FairShare { numerator: amount, denominator: 1 };
                    vertex_index += 1;
                }
                (Some(amount), None) => {
                    let next = vertex.end;
                    self.distribute(vertex_index, amount);
                    vertex_index = next;
                }
            }
        }
    }

    /// Returns the part of `total` that is not fixed, and the total weight of the nodes that share
    /// it.
    fn unfixed_totals(&self, root: usize, total: u64) -> (u64, u64) {
        let (mut unfixed_amount, mut weight) = (total, 0);
        let mut vertex_index = root + 1;
        while vertex_index < self.vertices[root].end {
            let vertex = &self.vertices[vertex_index];
            if let Some(amount) = vertex.fixed {
                unfixed_amount -= amount;
                vertex_index = vertex.end;
                continue;
            }
            weight += vertex.node.map_or(0, |(weight, _)| weight);
            vertex_index += 1;
        }
        (unfixed_amount, weight)
    }

    /// Estimates the level and fixes the vertices that must end at a bound. Returns false once the
    /// level is exact.
    fn refine_level(&mut self, root: usize, total: u64) -> bool {
        let (unfixed_amount, weight) = self.unfixed_totals(root, total);
        if weight == 0 {
            debug_assert_eq!(unfixed_amount, 0, "the bounds must admit the total");
            return false;
        }
        let end = self.vertices[root].end;
        // The amount below each vertex before its own bounds apply, in units of 1 / `weight`.
        let mut sums = vec![0u64; end - root];
        for vertex_index in (root + 1..end).rev() {
            let vertex = &self.vertices[vertex_index];
            if let Some((node_weight, _)) = vertex.node {
                sums[vertex_index - root] = node_weight * unfixed_amount;
            }
            let clamped_amount = match vertex.fixed {
                Some(amount) => amount * weight,
                None => sums[vertex_index - root].clamp(vertex.low * weight, vertex.high * weight),
            };
            sums[vertex.parent - root] += clamped_amount;
        }
        let order = sums[0].cmp(&(total * weight));
        self.fix_at_bounds(root, order, &sums, weight);
        order != Ordering::Equal
    }

    /// Fixes the topmost vertices that must stay at a bound. `order` compares the clamped sum with
    /// the required total.
    fn fix_at_bounds(&mut self, root: usize, order: Ordering, sums: &[u64], weight: u64) {
        let mut vertex_index = root + 1;
        while vertex_index < self.vertices[root].end {
            let vertex = &mut self.vertices[vertex_index];
            let sum = sums[vertex_index - root];
            if vertex.fixed.is_none() {
                if order != Ordering::Greater && sum > vertex.high * weight {
                    vertex.fixed = Some(vertex.high);
                } else if order != Ordering::Less && sum < vertex.low * weight {
                    vertex.fixed = Some(vertex.low);
                }
            }
            vertex_index = if vertex.fixed.is_some() { vertex.end } else { vertex_index + 1 };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::zones::{NodeSpec, ReplicationFactor};
    use super::*;
    use crate::base::ids::NodeId;

    fn shares(nodes: &[(u32, &str, &str)], factor: u16) -> Vec<f64> {
        let nodes: Vec<NodeSpec> = nodes
            .iter()
            .enumerate()
            .map(|(id, (weight, datacenter, rack))| {
                NodeSpec::new(NodeId(id as u64), *weight, datacenter, rack)
            })
            .collect();
        let zones = Zones::new(&nodes, &ReplicationFactor::Total(factor)).unwrap();
        fair_shares(&zones, 1024, &Limits::new())
            .iter()
            .map(|share| share.value() / 1024.0)
            .collect()
    }

    #[test]
    fn unconstrained_shares_are_proportional_to_weight() {
        let unconstrained = shares(&[(1, "a", "1"), (2, "a", "1"), (3, "a", "1")], 1);
        assert_eq!(unconstrained, [1.0 / 6.0, 2.0 / 6.0, 3.0 / 6.0]);
    }

    #[test]
    fn heavy_node_is_capped_at_one_replica_per_tablet() {
        let constrained = shares(&[(9, "a", "1"), (1, "a", "1"), (2, "a", "1")], 2);
        assert_eq!(constrained, [1.0, 1.0 / 3.0, 2.0 / 3.0]);
    }

    #[test]
    fn light_zone_holds_every_tablet_when_zone_count_equals_factor() {
        let constrained = shares(&[(4, "a", "1"), (4, "a", "1"), (1, "a", "2"), (1, "a", "2")], 2);
        assert_eq!(constrained, [0.5; 4]);
        let constrained = shares(&[(4, "a", "1"), (4, "a", "2"), (1, "b", "1"), (3, "b", "1")], 2);
        assert_eq!(constrained, [0.5, 0.5, 0.25, 0.75]);
    }

    #[test]
    fn nested_zone_bounds_distribute_all_replicas() {
        // Each datacenter holds 2 replicas. In datacenter a, each rack holds 1, so the only node of
        // rack 2 holds every tablet.
        let constrained =
            shares(&[(1, "a", "1"), (1, "a", "1"), (9, "a", "2"), (5, "b", "1"), (5, "b", "1")], 4);
        assert_eq!(constrained, [0.5, 0.5, 1.0, 1.0, 1.0]);
    }
}
