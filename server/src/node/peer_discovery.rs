//! Peer discovery while there is no metadata leader.
//!
//! If most nodes restart with new addresses, the Raft log holds only the old ones, and cannot
//! record the new ones without a majority. A node that has no leader therefore sends `Hello` to
//! every known address and seed, and both sides exchange the node addresses that they know. One
//! correct address is enough to reconnect the cluster.
//!
//! A node that has a leader still greets a few peers every second, because that leader may be an
//! old voter that a recovery has removed.

use crate::base::wire::peer::HelloResponse;
use crate::meta::Meta;
use crate::net::dial::Dialer;
use crate::net::hello::hello;
use futures_util::future::join_all;
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::task::JoinSet;
use treering_replication::base::ids::{Epoch, NodeId};

// Former names, kept so that existing programs still compile.
#[doc(hidden)]
pub use self::PeerDiscovery as Neighbours;

/// The interval between discovery rounds, which spans several Raft heartbeats.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(1);
/// The number of peers that a node with a leader greets in each round.
const GREETING_COUNT: usize = 8;

/// A peer reported that this node has been removed from the cluster.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Removed;

/// Discovers the current addresses of the other nodes.
#[derive(Clone)]
pub struct PeerDiscovery {
    /// The metadata service, which holds the known addresses.
    pub meta: Meta,
    /// Opens connections to peers.
    pub dialer: Dialer,
    /// The seed addresses from `--join`.
    pub seeds: Vec<String>,
    /// This node's peer address.
    pub own: String,
    /// This node's ID.
    pub node: NodeId,
}

impl PeerDiscovery {
    /// Exchanges node addresses with all known peers and seeds.
    ///
    /// # Errors
    /// [`Removed`] if a peer reports that this node was removed. A node that was removed while it
    /// was down no longer receives the Raft log, so it can only find out this way.
    pub async fn exchange_addresses(&self) -> Result<(), Removed> {
        self.poll_peers().await.map(drop)
    }

    /// Like [`PeerDiscovery::exchange_addresses`], and returns the latest epoch among the peers
    /// that respond.
    pub(crate) async fn poll_peers(&self) -> Result<Epoch, Removed> {
        let known_addresses = self.meta.addresses().into_values().map(|address| address.peer);
        let mut addresses: BTreeSet<String> =
            known_addresses.chain(self.seeds.iter().cloned()).collect();
        addresses.remove(&self.own);
        let requests = addresses.into_iter().map(|address| {
            let (dialer, request) = (self.dialer.clone(), self.meta.hello_request());
            async move { hello(&dialer, &address, request).await }
        });
        let mut requests: JoinSet<_> = requests.collect();
        let mut responses = Vec::new();
        while let Some(response) = requests.join_next().await {
            // Ignore unreachable addresses: another peer may know the node's current one.
            if let Ok(Ok(mut response)) = response
                && response.cluster == self.meta.cluster()
            {
                let places = std::mem::take(&mut response.places);
                self.meta.merge_gossip(NodeId(response.node), response.stamp.as_ref(), places);
                responses.push(response);
            }
        }
        // The old voters may have removed this node, but only the newest generation counts.
        responses.sort_by_key(|response| Reverse(response.stamp.as_ref().map(|it| it.generation)));
        responses.retain(|response| self.meta.fence().admit(response.stamp.as_ref()));
        if responses.iter().any(|response| response.was_removed) {
            return Err(Removed);
        }
        let epochs = join_all(responses.iter().map(|response| self.meta.epoch_of(response))).await;
        Ok(epochs.into_iter().flatten().max().unwrap_or_default())
    }

    /// Exchanges addresses every second. Returns only if this node has been removed from the
    /// cluster.
    pub async fn run(self) -> Removed {
        let mut greetings: JoinSet<Option<HelloResponse>> = JoinSet::new();
        let mut next_peer = 0;
        loop {
            tokio::time::sleep(DISCOVERY_INTERVAL).await;
            let mut must_poll = !self.meta.has_leader();
            while let Some(response) = greetings.try_join_next() {
                let Ok(Some(response)) = response else { continue };
                must_poll |=
                    response.was_removed && self.meta.fence().admit(response.stamp.as_ref());
            }
            if must_poll {
                match self.exchange_addresses().await {
                    Ok(()) => continue,
                    Err(removed) => return removed,
                }
            }
            let state = self.meta.state();
            let peers: Vec<NodeId> =
                state.addresses.keys().copied().filter(|node| *node != self.node).collect();
            for _ in 0..peers.len().min(GREETING_COUNT) {
                next_peer = (next_peer + 1) % peers.len();
                let (meta, peer) = (self.meta.clone(), peers[next_peer]);
                greetings.spawn(async move { meta.greet(peer).await });
            }
        }
    }
}
