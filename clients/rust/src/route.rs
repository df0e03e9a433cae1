//! The routing table, which maps a partition key to its replicas. A keyspace's hash range is
//! divided into tablets, each with its own set of replicas.

use super::nodes::{self, Node, Nodes};
use crate::proto::RouteResponse;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;
use xxhash_rust::xxh3::xxh3_64;

/// The routing table of one keyspace.
#[derive(Debug, Default)]
pub(super) struct Routes {
    /// The replicas of each tablet.
    members: Vec<Vec<Arc<Node>>>,
    /// All nodes of the cluster.
    pub(super) nodes: Vec<Arc<Node>>,
    /// The cluster ID, or 0 if the node did not report one.
    pub(super) cluster: u64,
    /// The largest timestamp that the client has received from this keyspace, for
    /// `WriteOptions::after`. It is shared with the tables that replace this one.
    pub(super) told: Arc<AtomicU64>,
}

impl Routes {
    pub(super) fn new(response: RouteResponse, known: &Nodes) -> Routes {
        let node = |id: &u64| Some(known.at(response.addresses.get(id)?));
        let members =
            response.tablets.iter().map(|tablet| tablet.members.iter().filter_map(node).collect());
        let members = members.collect();
        let nodes = response.addresses.values().map(|address| known.at(address)).collect();
        Routes { members, nodes, cluster: response.cluster, told: Arc::default() }
    }

    /// Returns the nodes to try for `key`: its replicas in order of preference, then all other
    /// nodes.
    pub(super) fn of(&self, key: &[u8], now: Duration) -> Vec<&Arc<Node>> {
        let members = self.members.get(tablet_of(key, self.members.len()));
        let mut nodes: Vec<&Arc<Node>> = members.into_iter().flatten().collect();
        nodes::sort(&mut nodes, now);
        let member_count = nodes.len();
        for node in &self.nodes {
            if !nodes[..member_count].iter().any(|member| Arc::ptr_eq(member, node)) {
                nodes.push(node);
            }
        }
        nodes
    }
}

/// Returns the index of the tablet that holds a partition key. The key's token is its XXH3 hash,
/// and the tablets divide the token range equally.
fn tablet_of(key: &[u8], tablet_count: usize) -> usize {
    ((u128::from(xxh3_64(key)) * tablet_count as u128) >> 64) as usize
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::route_response::Tablet;
    use std::collections::HashMap;
    use treering_replication::base::token::{Tablets, Token};

    #[test]
    fn keys_map_to_the_same_tablets_as_on_the_server() {
        for count in [1, 2, 256, 1 << 16] {
            for key in (0..1000_u32).map(u32::to_be_bytes) {
                let expected = Tablets::new(count).unwrap().of(Token::of(&key));
                assert_eq!(tablet_of(&key, count as usize), expected.0 as usize);
            }
        }
    }

    #[test]
    fn every_node_is_asked_before_one_gives_up() {
        let addresses = (1..=4).map(|id| (id, format!("n{id}"))).collect::<HashMap<_, _>>();
        let tablets = [[1, 2], [3, 4]].map(|members| Tablet { members: members.to_vec() });
        let tablets = tablets.to_vec();
        let response = RouteResponse { epoch: 1, addresses, tablets, cluster: 7 };
        let now = Duration::ZERO;
        for seed in 0..3 {
            let routes = Routes::new(response.clone(), &Nodes::new(seed));
            let asked = routes.of(b"oak", now);
            let tablet = Tablets::new(2).unwrap().of(Token::of(b"oak")).0 as usize;
            let is_member =
                |node: &Arc<Node>| routes.members[tablet].iter().any(|it| Arc::ptr_eq(it, node));
            assert!(is_member(asked[0]) && is_member(asked[1]));
            let mut asked: Vec<&str> = asked.iter().map(|node| &node.address[..]).collect();
            asked.sort_unstable();
            assert_eq!(asked, ["n1", "n2", "n3", "n4"]);
        }
        assert!(Routes::default().of(b"oak", now).is_empty());
    }
}
