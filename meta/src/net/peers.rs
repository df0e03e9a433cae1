//! Connections to the other members of the metadata Raft group, with each member's version and
//! liveness.
//!
//! Connections outlive openraft's replication streams, which are rebuilt at every membership
//! change. On a high-latency link, a handshake takes longer than several heartbeat intervals.

use crate::net::addresses::Addresses;
use crate::net::fence::Fence;
use crate::net::fitness::Fitness;
use parking_lot::Mutex;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::time::timeout;
use tonic::Status;
use tonic::transport::Channel;
use treering_dataplane::base::clock::Clock;
use treering_dataplane::base::poll::poll_until;
use treering_dataplane::base::thread_safe::thread_safe;
use treering_dataplane::base::wire::MESSAGE_BYTES_MAX;
use treering_dataplane::base::wire::peer::peer_client::PeerClient;
use treering_dataplane::base::wire::peer::{HelloRequest, HelloResponse};
use treering_dataplane::net::dial::{Dialer, Route};
use treering_replication::base::ids::NodeId;
use treering_replication::cluster::{ClusterVersion, Feature};

/// The heartbeats per second that the leader sends to all learners together.
const LEARNER_HEARTBEATS_PER_S: u32 = 16;
/// How often a pending call checks whether its link has been replaced by a relay.
const RELAY_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The version and liveness of one peer. Times are readings of [`Clock::elapsed`].
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Contact {
    /// The version that its last message reported; the first one if there was none.
    pub(crate) version: ClusterVersion,
    /// When the newest append that it acknowledged was sent.
    pub(crate) acknowledged_at: Option<Duration>,
    /// When the newest append that failed was sent.
    pub(crate) failed_at: Option<Duration>,
    /// Until when this learner needs no heartbeat.
    pub(crate) paused_until: Option<Duration>,
}

#[derive(Default)]
struct Peer {
    contact: Contact,
    connection: Option<(Route, Channel)>,
}

/// The other members of the metadata group.
pub(crate) struct Peers {
    pub(crate) cluster: u64,
    pub(crate) clock: Clock,
    pub(crate) fence: Arc<Fence>,
    pub(crate) fitness: Fitness,
    dialer: Dialer,
    addresses: Arc<Addresses>,
    /// Runs the connections, so that client load on a serving thread does not delay them.
    runtime: Handle,
    peers: Mutex<HashMap<NodeId, Peer>>,
    has_rejected_batch: AtomicBool,
    learners: Mutex<BTreeSet<NodeId>>,
}

thread_safe!(Peers {
    cluster,
    clock,
    fence,
    fitness,
    dialer,
    addresses,
    runtime,
    peers,
    has_rejected_batch,
    learners
});

impl Peers {
    pub(crate) fn new(
        cluster: u64,
        clock: Clock,
        dialer: Dialer,
        addresses: Arc<Addresses>,
        fence: Arc<Fence>,
        fitness: Fitness,
        runtime: Handle,
    ) -> Peers {
        let (peers, has_rejected_batch) = (Mutex::default(), AtomicBool::new(false));
        let learners = Mutex::default();
        Peers {
            cluster,
            clock,
            fence,
            fitness,
            dialer,
            addresses,
            runtime,
            peers,
            has_rejected_batch,
            learners,
        }
    }

    /// Returns a connection to the node's current address, or to `fallback` if none is known.
    pub(crate) fn channel(&self, node: NodeId, fallback: Option<&str>) -> Result<Channel, Status> {
        let route = self.addresses.route(node).or(fallback.map(Route::direct));
        let route = route
            .ok_or_else(|| Status::unavailable("the address of the target node is unknown"))?;
        let mut peers = self.peers.lock();
        let connection = &mut peers.entry(node).or_default().connection;
        if let Some((_, channel)) = connection.as_ref().filter(|(used, _)| *used == route) {
            return Ok(channel.clone());
        }
        let _entered = self.runtime.enter();
        let endpoint = self.dialer.endpoint_of(&route);
        let endpoint = endpoint.map_err(|error| Status::unavailable(error.to_string()))?;
        // Pings on idle connections would grow with the cluster.
        let channel = endpoint.keep_alive_while_idle(false).connect_lazy();
        *connection = Some((route, channel.clone()));
        Ok(channel)
    }

    /// Runs one call on the node's connection. After a failure the next call dials again, which
    /// also picks up renewed certificates. A direct call fails once the node needs a relay.
    pub(crate) async fn call<T, F>(
        &self,
        node: NodeId,
        fallback: Option<&str>,
        call: impl FnOnce(PeerClient<Channel>) -> F,
    ) -> Result<T, Status>
    where
        F: Future<Output = Result<tonic::Response<T>, Status>>,
    {
        let was_relayed = self.addresses.is_relayed(node);
        let client = PeerClient::new(self.channel(node, fallback)?);
        let needs_relay = || !was_relayed && self.addresses.is_relayed(node);
        let response = tokio::select! {
            biased;
            response = call(client.max_encoding_message_size(MESSAGE_BYTES_MAX)) => response,
            () = poll_until(RELAY_POLL_INTERVAL, needs_relay) => {
                return Err(Status::unavailable("the direct link to the node has failed"));
            }
        };
        if response.is_err()
            && let Some(peer) = self.peers.lock().get_mut(&node)
        {
            peer.connection = None;
        }
        response.map(tonic::Response::into_inner)
    }

    /// Sends a `Hello` to the address of `node`. Returns `None` unless a node of this cluster
    /// responds within `limit`. That may be another node, which has taken over the address.
    pub(crate) async fn hello(
        &self,
        node: NodeId,
        request: HelloRequest,
        limit: Duration,
    ) -> Option<HelloResponse> {
        let call = self.call(node, None, |mut client| async move { client.hello(request).await });
        timeout(limit, call).await.ok()?.ok().filter(|it| it.cluster == self.cluster)
    }

    pub(crate) fn contact(&self, node: NodeId) -> Contact {
        self.peers.lock().get(&node).map(|peer| peer.contact).unwrap_or_default()
    }

    /// Returns whether `node` is known to support `feature`. Only the cluster version enables a
    /// feature that waits for the operator, because the node may still return to its old release.
    pub(crate) fn supports(&self, node: NodeId, feature: Feature) -> bool {
        self.fence.cluster_version().allows(feature)
            || feature.version().is_automatic() && self.contact(node).version.allows(feature)
    }

    pub(crate) fn update(&self, node: NodeId, update: impl FnOnce(&mut Contact)) {
        update(&mut self.peers.lock().entry(node).or_default().contact);
    }

    /// Sets the learners, whose heartbeats may be paused. All other nodes get every heartbeat.
    pub(crate) fn set_learners(&self, learners: BTreeSet<NodeId>) {
        *self.learners.lock() = learners;
    }

    /// Returns how long the leader may pause the heartbeats to `node`, so that its traffic does not
    /// grow with the number of learners.
    pub(crate) fn heartbeat_pause(&self, node: NodeId) -> Duration {
        let learners = self.learners.lock();
        let pause = Duration::from_secs(learners.len() as u64) / LEARNER_HEARTBEATS_PER_S;
        // An older version would take a pause for the loss of the leader.
        let can_pause = learners.contains(&node) && self.supports(node, Feature::PausedHeartbeats);
        if can_pause { pause } else { Duration::ZERO }
    }

    /// Makes the next heartbeat reach `node`.
    pub(crate) fn end_pause(&self, node: NodeId) {
        if let Some(peer) = self.peers.lock().get_mut(&node) {
            peer.contact.paused_until = None;
        }
    }

    /// Closes the connections to nodes that have left the group.
    pub(crate) fn retain(&self, is_member: impl Fn(NodeId) -> bool) {
        self.peers.lock().retain(|node, _| is_member(*node));
    }

    /// Records that an older node could not decode a batched entry. That happens when it
    /// joins after the entry was written.
    pub(crate) fn record_rejected_batch(&self) {
        self.has_rejected_batch.store(true, Ordering::Relaxed);
    }

    /// Returns whether a batched entry was rejected since the last call.
    pub(crate) fn take_rejected_batch(&self) -> bool {
        self.has_rejected_batch.swap(false, Ordering::Relaxed)
    }
}
