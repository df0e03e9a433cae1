//! The metadata group's part of the `Hello` exchange: addresses, log positions, removals and
//! progress marks.

use crate::base::observations::Latencies;
use crate::group::handle::Meta;
use crate::net::addresses::{from_place, to_place};
use crate::net::protocol::{HANDSHAKE_VERSION, PROTOCOL};
use crate::state::Address;
use futures_util::future::join_all;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;
use treering_dataplane::base::supervisor::report_error;
use treering_dataplane::base::task;
use treering_dataplane::base::wire::peer::{HelloRequest, HelloResponse, Place, Stamp};
use treering_dataplane::net::hello::hello;
use treering_replication::base::ids::NodeId;

/// Timeout of a `Hello` on an open connection.
const GREETING_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a node's old address may take to respond. It is less than the timeout of the `Hello`
/// that waits for the result.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// The interval between two saves of the progress marks.
const MARK_INTERVAL: Duration = Duration::from_secs(1);

impl Meta {
    /// Returns the `Hello` with which this node announces itself and the addresses that it knows.
    pub fn hello_request(&self) -> HelloRequest {
        HelloRequest {
            cluster: self.cluster,
            places: self.gossip_addresses(),
            node: self.node.0,
            await_epoch: 0,
            stamp: Some(self.fence().stamp()),
            ..HelloRequest::default()
        }
    }

    /// Sends a brief `Hello`, whose size does not depend on the number of nodes, over the Raft
    /// connection to `node`.
    pub async fn greet(&self, node: NodeId) -> Option<HelloResponse> {
        let (state, mut request) = (self.state(), self.hello_request());
        request.is_brief = true;
        request.places.retain(|place| {
            let logged = state.addresses.get(&NodeId(place.node));
            // A node that is not in the log has been removed, or will appear there shortly.
            place.node == self.node.0 || logged.is_some_and(|logged| logged.moves < place.moves)
        });
        self.peers.hello(node, request, GREETING_TIMEOUT).await
    }

    /// Handles a `Hello`, and returns the fields of the response that the metadata determines.
    pub async fn handle_hello(&self, request: HelloRequest) -> HelloResponse {
        let caller = NodeId(request.node);
        let mut response = HelloResponse::default();
        if request.round_trip_us > 0 && self.state().addresses.contains_key(&caller) {
            let report = (request.round_trip_us, self.clock.elapsed());
            self.observations().reported_round_trips.insert(caller, report);
        }
        if request.cluster == self.cluster {
            // A separate task, so that the probes finish even if the caller stops waiting.
            let merging =
                task::spawn(self.clone().merge_gossip(caller, request.stamp, request.places));
            response.duplicate_address = merging.await.ok().flatten().unwrap_or_default();
            response.seen_mark = self.fence().marks.of(caller);
            response.was_removed = self.state().was_removed(caller);
            if !request.is_brief {
                response.places = self.gossip_addresses();
                // The caller has just started or has no leader, so it needs a heartbeat.
                self.peers.end_pause(caller);
            }
        }
        let (state, (leader, _)) = (self.state(), self.leader_and_voters());
        let Latencies { sync_us, round_trip_us } = self.observations().latencies;
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        HelloResponse {
            sync_us,
            round_trip_us,
            cluster: self.cluster,
            cluster_name: state.name.clone(),
            node: self.node.0,
            protocol: PROTOCOL,
            version: HANDSHAKE_VERSION.to_owned(),
            epoch: state.cluster.epoch().0,
            stamp: Some(self.fence().stamp()),
            leader: leader.map_or(0, |leader| leader.0),
            term: metrics.current_term,
            log_index: metrics.last_log_index.unwrap_or(0),
            ..response
        }
    }

    /// Returns [`Meta::addresses`] in the form that is gossiped to other nodes.
    fn gossip_addresses(&self) -> Vec<Place> {
        self.addresses.all().into_iter().map(to_place).collect()
    }

    /// Merges the addresses that `sender`, a node of this cluster, has gossiped. A node that still
    /// responds at its known address keeps it. If that is the sender's node, the sender is a
    /// duplicate: nothing is merged, and the address of the original is returned.
    pub async fn merge_gossip(
        self,
        sender: NodeId,
        stamp: Option<Stamp>,
        places: Vec<Place>,
    ) -> Option<String> {
        let stamp = stamp.as_ref();
        if sender == self.node || self.fence().marks.is_stale(stamp) {
            return None;
        }
        let mut places: Vec<_> = places.into_iter().map(from_place).collect();
        if self.fence().is_outdated(stamp) {
            // A survivor that missed a recovery must be reachable in order to catch up.
            let is_member = self.state().addresses.contains_key(&sender);
            places.retain(|(node, _)| is_member && *node == sender);
        }
        // This node is the authority on its own address.
        places.retain(|(node, _)| *node != self.node);
        // When all nodes move, every peer gossips the same changes. One probe of each is enough.
        let _guard = match places.iter().any(|(node, new)| self.moved_from(*node, new).is_some()) {
            true => Some(self.probe_lock.lock().await),
            false => None,
        };
        let probes = places.iter().map(|(node, new)| self.find_original(*node, new));
        let originals = join_all(probes).await;
        let own_place = places.iter().position(|(node, _)| *node == sender);
        if let Some(original) = own_place.and_then(|index| originals[index].clone()) {
            return Some(original);
        }
        for ((node, address), original) in places.into_iter().zip(originals) {
            if original.is_none() {
                self.addresses.record_gossip(node, address);
            }
        }
        self.fence().admit(stamp);
        None
    }

    /// Returns the peer address of `node` that `new` would replace.
    fn moved_from(&self, node: NodeId, new: &Address) -> Option<String> {
        let old = self.addresses.get(node)?;
        (old.moves < new.moves && old.peer != new.peer).then_some(old.peer)
    }

    /// Returns the address that `new` would replace, if a different process of `node` runs there.
    async fn find_original(&self, node: NodeId, new: &Address) -> Option<String> {
        let old = self.moved_from(node, new)?;
        let request = HelloRequest { cluster: self.cluster, ..HelloRequest::default() };
        let response =
            timeout(PROBE_TIMEOUT, hello(&self.dialer, &old, request)).await.ok()?.ok()?;
        // Both addresses may lead to the same process, as after a change from an IP to a name.
        let has_moved = response.places.iter().any(|it| it.node == node.0 && it.peer == new.peer);
        ((response.cluster, response.node) == (self.cluster, node.0) && !has_moved).then_some(old)
    }

    /// Returns true if the responder has seen progress of this node that the local disk lacks.
    pub fn lacks_seen_mark(&self, response: &HelloResponse) -> bool {
        self.fence().marks.lacks(response.seen_mark.as_ref())
    }

    /// Returns true if the responder knows this node from a process that started after this one.
    pub fn is_incumbent(&self, response: &HelloResponse) -> bool {
        response.seen_mark.is_some_and(|mark| mark.run > self.fence().marks.run)
    }

    /// Saves the progress marks. Calls must not overlap.
    pub async fn save_marks(&self) {
        if self.state().is_alone(self.node) {
            return;
        }
        let fence = Arc::clone(self.fence());
        if let Err(error) = task::run_blocking(move || fence.marks.save()).await {
            // The last durable mark stays valid, and storage faults are reported elsewhere.
            tracing::debug!(%error, "cannot save the progress marks");
            report_error(error);
        }
    }

    /// Saves the progress marks every second. Never returns.
    pub async fn maintain_marks(self) {
        loop {
            tokio::time::sleep(MARK_INTERVAL).await;
            self.save_marks().await;
        }
    }
}
