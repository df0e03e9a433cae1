//! The routing table, which maps a partition key to its replicas. A keyspace's hash range is
//! divided into tablets, each with its own set of replicas.

use super::nodes::{self, NodeHealth, Nodes};
use crate::health::HealthStatus;
use crate::proto::RouteResponse;
use smallvec::SmallVec;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use xxhash_rust::xxh3::xxh3_64;

/// The nodes to try for an operation, in order.
type Candidates<'a> = SmallVec<[&'a Arc<NodeHealth>; 6]>;

/// The routing table of one keyspace.
#[derive(Debug, Default)]
pub(super) struct Routes {
    /// The replicas of each tablet.
    replicas: Vec<Vec<Arc<NodeHealth>>>,
    /// All nodes of the cluster.
    pub(super) nodes: Vec<Arc<NodeHealth>>,
    /// The cluster ID, or 0 if the node did not report one.
    pub(super) cluster: u64,
    /// Whether each tablet has a leader, which is normally its first reachable replica.
    pub(super) is_raft: bool,
    /// Whether the keyspace uses the `local` engine, in which each node has its own entries.
    pub(super) is_local: bool,
    /// The nodes that the caller passed to `Client::connect`, in the same order.
    contact_points: Vec<Arc<NodeHealth>>,
    /// The largest timestamp that the client has received from this keyspace, for
    /// `WriteOptions::after`. It is shared with the tables that replace this one.
    pub(super) latest_timestamp: Arc<AtomicU64>,
}

impl Routes {
    pub(super) fn new(response: RouteResponse, known_nodes: &Nodes, seeds: &[String]) -> Routes {
        let node = |id: &u64| Some(known_nodes.get_or_insert(response.addresses.get(id)?));
        let replicas =
            response.tablets.iter().map(|tablet| tablet.members.iter().filter_map(node).collect());
        let replicas = replicas.collect();
        let nodes =
            response.addresses.values().map(|address| known_nodes.get_or_insert(address)).collect();
        let contact_points = seeds.iter().map(|seed| known_nodes.get_or_insert(seed)).collect();
        let RouteResponse { cluster, is_raft, is_local, .. } = response;
        let latest_timestamp = Arc::default();
        Routes { replicas, nodes, cluster, is_raft, is_local, contact_points, latest_timestamp }
    }

    /// Raises [`Routes::latest_timestamp`].
    pub(super) fn observe_timestamp(&self, time: u64) {
        // Most reads return an older one, and then leave the cache line shared.
        if time > self.latest_timestamp.load(Ordering::Relaxed) {
            self.latest_timestamp.fetch_max(time, Ordering::Relaxed);
        }
    }

    pub(super) fn tablet_count(&self) -> usize {
        self.replicas.len()
    }

    /// Returns the index of the tablet that holds a partition key.
    pub(super) fn tablet_of(&self, key: &[u8]) -> usize {
        tablet_of(token_of(key), self.replicas.len())
    }

    /// Returns the nodes to try for `tablet`: its replicas in order of preference, then all other
    /// nodes. With `needs_leader`, the healthy replicas keep the order of the routing table.
    /// Calls `check` with the nodes whose health affects the choice.
    ///
    /// Even an impaired replica precedes the other nodes. They could only forward to it, and it may
    /// be cut off from them.
    ///
    /// In a `local` keyspace, returns the contact points in order. Load and health differ between
    /// clients, which must agree on the node.
    pub(super) fn nodes_for(
        &self,
        tablet: usize,
        needs_leader: bool,
        now: Duration,
        check: impl Fn(&Arc<NodeHealth>),
    ) -> Candidates<'_> {
        if self.is_local {
            return self.contact_points.iter().collect();
        }
        let replicas = self.replicas.get(tablet).map_or(&[][..], Vec::as_slice);
        let mut nodes: Candidates<'_> = replicas.iter().collect();
        match needs_leader {
            true => nodes::sort_by_health(&mut nodes, now),
            false => nodes::sort(&mut nodes, now),
        }
        let replica_count = nodes.len();
        for node in &self.nodes {
            if !nodes[..replica_count].iter().any(|replica| Arc::ptr_eq(replica, node)) {
                nodes.push(node);
            }
        }
        if nodes.len() > 1 {
            let is_unresponsive =
                |node: &&Arc<NodeHealth>| node.check.status() == HealthStatus::Unresponsive;
            let mut candidate_count = replica_count;
            if is_unresponsive(&nodes[0]) {
                nodes.sort_by_cached_key(is_unresponsive);
                candidate_count = nodes.len();
            }
            nodes[..candidate_count].iter().copied().for_each(check);
        }
        nodes
    }
}

/// Returns the token of a partition key, which is its XXH3 hash.
pub fn token_of(key: &[u8]) -> u64 {
    xxh3_64(key)
}

/// Returns the index of the tablet that holds a token. The tablets divide the range equally.
pub fn tablet_of(token: u64, tablet_count: usize) -> usize {
    ((u128::from(token) * tablet_count as u128) >> 64) as usize
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock::Clock;
    use crate::proto::route_response::Tablet;
    use std::collections::HashMap;
    use treering_replication::base::token::{Tablets, Token};

    #[test]
    fn keys_map_to_the_same_tablets_as_on_the_server() {
        for count in [1, 2, 256, 1 << 16] {
            for key in (0..1000_u32).map(u32::to_be_bytes) {
                let expected = Tablets::new(count).unwrap().of(Token::of(&key));
                assert_eq!(tablet_of(token_of(&key), count as usize), expected.0 as usize);
            }
        }
    }

    #[test]
    fn local_keyspace_keeps_the_order_of_the_contact_points() {
        let addresses = (1..=4).map(|id| (id, format!("n{id}"))).collect::<HashMap<_, _>>();
        let response = RouteResponse { addresses, is_local: true, ..RouteResponse::default() };
        let (nodes, seeds, now) = (Nodes::new(0), ["n3", "n1"].map(String::from), Duration::ZERO);
        let routes = Routes::new(response, &nodes, &seeds);
        nodes.get_or_insert("n3").begin(Clock::start(), now, Duration::ZERO, true).fail();
        let candidates = routes.nodes_for(routes.tablet_of(b"oak"), false, now, |_| {});
        assert!(candidates.iter().map(|node| &node.address).eq(&seeds));
    }

    #[test]
    fn candidates_are_the_replicas_followed_by_all_other_nodes() {
        let addresses = (1..=4).map(|id| (id, format!("n{id}"))).collect::<HashMap<_, _>>();
        let tablets = [[1, 2], [3, 4]].map(|members| Tablet { members: members.to_vec() });
        let tablets = tablets.to_vec();
        let response = RouteResponse { addresses, tablets, ..RouteResponse::default() };
        let now = Duration::ZERO;
        for seed in 0..3 {
            let routes = Routes::new(response.clone(), &Nodes::new(seed), &[]);
            let candidates = routes.nodes_for(routes.tablet_of(b"oak"), false, now, |_| {});
            let tablet = Tablets::new(2).unwrap().of(Token::of(b"oak")).0 as usize;
            let is_replica = |node: &Arc<NodeHealth>| {
                routes.replicas[tablet].iter().any(|replica| Arc::ptr_eq(replica, node))
            };
            assert!(is_replica(candidates[0]) && is_replica(candidates[1]));
            let leader = routes.nodes_for(routes.tablet_of(b"oak"), true, now, |_| {})[0];
            assert!(Arc::ptr_eq(leader, &routes.replicas[tablet][0]));
            let mut candidates: Vec<&str> =
                candidates.iter().map(|node| &node.address[..]).collect();
            candidates.sort_unstable();
            assert_eq!(candidates, ["n1", "n2", "n3", "n4"]);
        }
        assert!(Routes::default().nodes_for(0, false, now, |_| {}).is_empty());
    }

    #[test]
    fn only_replica_is_bypassed_if_it_is_unresponsive_but_not_if_it_is_impaired() {
        let addresses = (1..=2).map(|id| (id, format!("n{id}"))).collect::<HashMap<_, _>>();
        let tablets = vec![Tablet { members: vec![1] }];
        let response = RouteResponse { addresses, tablets, ..RouteResponse::default() };
        let (nodes, now) = (Nodes::new(0), Duration::ZERO);
        let routes = Routes::new(response, &nodes, &[]);
        for (status, first) in [(HealthStatus::Impaired, "n1"), (HealthStatus::Unresponsive, "n2")]
        {
            nodes.get_or_insert("n1").record_check(status, now);
            let is_checked = std::cell::Cell::new(false);
            let check =
                |node: &Arc<NodeHealth>| is_checked.set(is_checked.get() || node.address == "n1");
            assert_eq!(
                routes.nodes_for(routes.tablet_of(b"oak"), false, now, check)[0].address,
                first
            );
            assert!(is_checked.get(), "only a check can end the avoidance");
        }
    }
}
