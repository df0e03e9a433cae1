//! Peer discovery while there is no metadata leader.
//!
//! If most nodes restart with new addresses, the Raft log holds only the old ones, and cannot
//! record the new ones without a majority. A node that has no leader therefore sends `Hello` to
//! every known address and seed, and both sides exchange the node addresses that they know. One
//! correct address is enough to reconnect the cluster.

use crate::base::wire::peer::HelloRequest;
use crate::meta::Meta;
use crate::net::dial::Dialer;
use crate::net::hello::hello;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::task::JoinSet;
use treering_replication::base::ids::{Epoch, NodeId};

// Former names, kept so that existing programs still compile.
#[doc(hidden)]
pub use self::PeerDiscovery as Neighbours;

/// The interval between discovery rounds, which spans several Raft heartbeats.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(1);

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
        let mut requests: JoinSet<_> = addresses
            .into_iter()
            .map(|address| {
                let (cluster, gossip) = (self.meta.cluster(), self.meta.gossip_addresses());
                let request =
                    HelloRequest { cluster, places: gossip, node: self.node.0, await_epoch: 0 };
                let dialer = self.dialer.clone();
                async move { hello(&dialer, &address, request).await }
            })
            .collect();
        let (mut newest_epoch, mut epochs) = (Epoch(0), JoinSet::new());
        while let Some(response) = requests.join_next().await {
            // Ignore unreachable addresses: another peer may know the node's current one.
            if let Ok(Ok(mut hello_response)) = response
                && hello_response.cluster == self.meta.cluster()
            {
                if hello_response.was_removed {
                    return Err(Removed);
                }
                self.meta.merge_gossip(std::mem::take(&mut hello_response.places));
                let meta = self.meta.clone();
                epochs.spawn(async move { meta.epoch_of(&hello_response).await });
            }
        }
        while let Some(epoch) = epochs.join_next().await {
            newest_epoch = newest_epoch.max(epoch.ok().flatten().unwrap_or_default());
        }
        Ok(newest_epoch)
    }

    /// Exchanges addresses every second while there is no leader. Returns only if this node has
    /// been removed from the cluster.
    pub async fn run(self) -> Removed {
        loop {
            if !self.meta.has_leader()
                && let Err(removed) = self.exchange_addresses().await
            {
                return removed;
            }
            tokio::time::sleep(DISCOVERY_INTERVAL).await;
        }
    }
}
