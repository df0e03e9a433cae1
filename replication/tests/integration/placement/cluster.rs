//! Generates random clusters and random changes to them.

use std::collections::BTreeMap;
use treering_random::Random;
use treering_replication::Error;
use treering_replication::base::ids::NodeId;
use treering_replication::base::token::Tablets;
use treering_replication::placement::{
    Node, Placement, ReplicationFactor, Request, Share, Shares, place,
};

/// The inputs of a placement, and the parameters for generating more nodes.
#[derive(Clone, Debug)]
pub(crate) struct Cluster {
    pub(crate) nodes: Vec<Node>,
    pub(crate) factor: ReplicationFactor,
    pub(crate) tablets: Tablets,
    pub(crate) racks: u64,
    pub(crate) datacenters: u64,
    pub(crate) next_id: u64,
}

impl Cluster {
    /// Generates a cluster of 3 to 64 nodes in 1 to 3 datacenters of 1 to 5 racks, with replication
    /// factor 1 to 5 and 64 to 4096 tablets. Small clusters are more likely.
    pub(crate) fn generate(random: &mut Random) -> Cluster {
        let (datacenters, racks) = (1 + random.below(3), 1 + random.below(5));
        let exponent = [6, 6, 6, 7, 7, 7, 8, 8, 8, 9, 9, 10, 11, 12][random.below(14) as usize];
        let extra_nodes_bound = [3, 6, 14, 30, 62][random.below(5) as usize];
        let mut cluster = Cluster {
            nodes: Vec::new(),
            factor: ReplicationFactor::Total(1),
            tablets: Tablets::new(1 << exponent).unwrap(),
            racks,
            datacenters,
            next_id: 1,
        };
        for _ in 0..3 + random.below(extra_nodes_bound) {
            cluster.join(random);
        }
        cluster.factor = cluster.random_factor(random);
        cluster
    }

    pub(crate) fn random_factor(&self, random: &mut Random) -> ReplicationFactor {
        let mut sizes: BTreeMap<String, u64> = BTreeMap::new();
        for node in &self.nodes {
            *sizes.entry(node.datacenter.clone()).or_default() += 1;
        }
        if random.below(2) == 0 {
            return ReplicationFactor::Total(
                1 + random.below(5.min(self.nodes.len() as u64)) as u16,
            );
        }
        let mut counts = BTreeMap::new();
        let mut remaining_count = 5;
        for (name, size) in sizes {
            let count = random.below(1 + remaining_count.min(size)) as u16;
            remaining_count -= u64::from(count);
            if count > 0 {
                counts.insert(name, count);
            }
        }
        if counts.is_empty() {
            ReplicationFactor::Total(1)
        } else {
            ReplicationFactor::PerDatacenter(counts)
        }
    }

    pub(crate) fn random_weight(random: &mut Random) -> u32 {
        match random.below(4) {
            0 => 1 + random.below(1000) as u32,
            1 => [50, 200, 300][random.below(3) as usize],
            _ => 100,
        }
    }

    pub(crate) fn join(&mut self, random: &mut Random) {
        let node = Node::new(
            NodeId(self.next_id),
            Self::random_weight(random),
            &format!("dc{}", random.below(self.datacenters)),
            &format!("r{}", random.below(self.racks)),
        );
        self.next_id += 1 + random.below(3);
        self.nodes.push(node);
    }

    pub(crate) fn place(&self, previous: Option<&Placement>) -> Result<Placement, Error> {
        let holders = previous.map(Placement::holders).unwrap_or_default();
        let (nodes, factor, tablets) = (&self.nodes, &self.factor, self.tablets);
        place(&Request { nodes, factor, tablets, holders: &holders })
    }

    pub(crate) fn shares(&self, placement: &Placement) -> Vec<Share> {
        Shares::of(placement, &self.nodes, &self.factor).unwrap().nodes
    }

    /// Applies a random change of the kind `event`: 0 join, 1 leave, 2 drain, 3 replace, 4 new
    /// weight, 5 new rack, otherwise a new replication factor.
    pub(crate) fn change(&mut self, event: u64, random: &mut Random) {
        let index = random.below(self.nodes.len() as u64) as usize;
        match event {
            0 => self.join(random),
            1 => drop(self.nodes.remove(index)),
            2 => self.nodes[index].weight = 0,
            3 => {
                self.nodes[index].id = NodeId(self.next_id);
                self.next_id += 1;
            }
            4 => self.nodes[index].weight = Self::random_weight(random),
            5 => self.nodes[index].rack = format!("r{}", random.below(self.racks + 1)),
            _ => self.factor = self.random_factor(random),
        }
    }
}
