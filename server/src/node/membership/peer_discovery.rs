//! Peer discovery while there is no metadata leader.
//!
//! If most nodes restart with new addresses, the Raft log holds only the old ones, and cannot
//! record the new ones without a majority. A node that has no leader therefore sends `Hello` to
//! the seeds and, in turn, to every known address, and both sides exchange the node addresses that
//! they know. One correct address is enough to reconnect the cluster.
//!
//! A node that has a leader still greets a few peers every second, because that leader may be an
//! old voter that a recovery has removed. The greetings also spread its progress mark.

use futures_util::future::join_all;
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::task::JoinSet;
use treering_dataplane::base::error::Error;
use treering_dataplane::base::wire::peer::HelloResponse;
use treering_dataplane::net::dial::Dialer;
use treering_dataplane::net::hello::hello;
use treering_meta::Meta;
use treering_replication::base::ids::{Epoch, NodeId};

// Former names, kept so that existing programs still compile.
#[doc(hidden)]
pub use self::PeerDiscovery as Neighbours;

/// The interval between discovery rounds, which spans several Raft heartbeats.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(1);
/// The number of peers that a node with a leader greets in each round.
const GREETING_COUNT: usize = 8;
/// The number of peers that a node without a leader polls in each round, besides the seeds.
const POLL_COUNT: usize = 16;

/// A peer reported that this node has been removed from the cluster.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Removed;

/// The reason why this process must not act as its node.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub(crate) enum Eviction {
    #[error(
        "this node was removed from the cluster (by `treering node remove`, a replacement or \
         `treering recover`) and its data directory cannot be reused; to add it as a new node, \
         start it with an empty data directory and --join"
    )]
    Removed,
    #[error(
        "this data directory is an older copy: node {0} has seen later changes of this node; \
         start the node again to rebuild it from its peers"
    )]
    Stale(u64),
    #[error(
        "this data directory is a copy of a node that is running at {0}; to add a node, start \
         with an empty data directory and --join, and to read the copy, use `treering restore` \
         on a separate cluster"
    )]
    Duplicate(String),
    #[error(
        "this node has split tablets, but `treering recover` has restarted the cluster from \
         metadata without that split; replace the node by starting one with an empty data \
         directory and --replace, and load this directory with `treering restore --merge`"
    )]
    LostSplit,
}

impl From<Eviction> for Error {
    fn from(eviction: Eviction) -> Error {
        Error::Refused(eviction.to_string())
    }
}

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
        match self.poll_peers().await {
            Err(Eviction::Removed) => Err(Removed),
            _ => Ok(()),
        }
    }

    /// Like [`PeerDiscovery::exchange_addresses`], and returns the latest epoch among the peers
    /// that respond.
    pub(crate) async fn poll_peers(&self) -> Result<Epoch, Eviction> {
        self.poll(self.known_addresses()).await
    }

    fn known_addresses(&self) -> Vec<String> {
        self.meta.addresses().into_values().map(|address| address.peer).collect()
    }

    /// Polls the seeds and `peers`.
    async fn poll(&self, peers: Vec<String>) -> Result<Epoch, Eviction> {
        let mut addresses: BTreeSet<String> =
            peers.into_iter().chain(self.seeds.iter().cloned()).collect();
        addresses.remove(&self.own);
        let requests = addresses.into_iter().map(|address| {
            let (dialer, meta) = (self.dialer.clone(), self.meta.clone());
            async move {
                // Ignore unreachable addresses: another peer may know the node's current one.
                let response = hello(&dialer, &address, meta.hello_request()).await.ok();
                let mut response = response.filter(|it| it.cluster == meta.cluster())?;
                let places = std::mem::take(&mut response.places);
                meta.merge_gossip(NodeId(response.node), response.stamp.clone(), places).await;
                Some(response)
            }
        });
        let responses = requests.collect::<JoinSet<_>>().join_all().await;
        let mut responses: Vec<HelloResponse> = responses.into_iter().flatten().collect();
        // The old voters may have removed this node, but only the newest generation counts.
        responses.sort_by_key(|response| Reverse(response.stamp.as_ref().map(|it| it.generation)));
        responses.retain(|response| self.meta.fence().admit(response.stamp.as_ref()));
        if let Some(eviction) = responses.iter().find_map(|response| self.eviction(response)) {
            return Err(eviction);
        }
        let epochs = join_all(responses.iter().map(|response| self.meta.epoch_of(response))).await;
        Ok(epochs.into_iter().flatten().max().unwrap_or_default())
    }

    /// Returns the reason to stop, if any, that the response of an admitted peer gives.
    fn eviction(&self, response: &HelloResponse) -> Option<Eviction> {
        if response.was_removed {
            return Some(Eviction::Removed);
        }
        let eviction = match &response.duplicate_address[..] {
            "" if self.meta.lacks_seen_mark(response) => Eviction::Stale(response.node),
            "" => return None,
            address => Eviction::Duplicate(address.to_owned()),
        };
        // A copy that was started later must not be able to stop the original.
        if self.meta.is_incumbent(response) {
            tracing::warn!(
                "node {} rejects this node, because it has met a process that was started later \
                 from a copy of this node's data; stop the copies",
                response.node
            );
            return None;
        }
        Some(eviction)
    }

    /// Exchanges addresses every second. Returns only if this node has been removed from the
    /// cluster, or must stop because it is a copy.
    pub async fn run(self) -> Removed {
        self.run_until_evicted().await;
        Removed
    }

    /// Like [`PeerDiscovery::run`], and returns the reason.
    pub(crate) async fn run_until_evicted(self) -> Eviction {
        let mut greetings: JoinSet<Option<HelloResponse>> = JoinSet::new();
        // Each node starts at a different peer, so that the calls of all nodes spread evenly.
        let mut next_peer = self.node.0 as usize;
        loop {
            tokio::time::sleep(DISCOVERY_INTERVAL).await;
            let mut must_poll_all = false;
            while let Some(response) = greetings.try_join_next() {
                let Ok(Some(response)) = response else { continue };
                must_poll_all |= self.meta.fence().admit(response.stamp.as_ref())
                    && self.eviction(&response).is_some();
            }
            if must_poll_all || !self.meta.has_leader() {
                let mut peers = self.known_addresses();
                if !must_poll_all && peers.len() > POLL_COUNT {
                    next_peer = (next_peer + POLL_COUNT) % peers.len();
                    peers.rotate_left(next_peer);
                    peers.truncate(POLL_COUNT);
                }
                match self.poll(peers).await {
                    Ok(_) => continue,
                    Err(eviction) => return eviction,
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
