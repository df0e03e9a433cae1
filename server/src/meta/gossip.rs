//! The metadata group's part of the `Hello` exchange: addresses, log positions and removals.

use super::{Meta, PROTOCOL};
use crate::base::wire::peer::{HelloRequest, HelloResponse, Place, Stamp};
use std::time::Duration;
use treering_replication::base::ids::NodeId;

/// Timeout of a `Hello` on an open connection.
const GREETING_TIMEOUT: Duration = Duration::from_secs(5);

impl Meta {
    /// Returns the `Hello` with which this node announces itself and the addresses that it knows.
    pub(crate) fn hello_request(&self) -> HelloRequest {
        HelloRequest {
            cluster: self.cluster,
            places: self.gossip_addresses(),
            node: self.node.0,
            await_epoch: 0,
            stamp: Some(self.fence().stamp()),
        }
    }

    /// Sends [`Meta::hello_request`] over the Raft connection to `node`.
    pub(crate) async fn greet(&self, node: NodeId) -> Option<HelloResponse> {
        let request = self.hello_request();
        let call =
            self.peers.call(node, None, |mut client| async move { client.hello(request).await });
        let response = tokio::time::timeout(GREETING_TIMEOUT, call).await.ok()?.ok()?;
        (response.cluster == self.cluster).then_some(response)
    }

    /// Handles a `Hello`, and returns the fields of the response that the metadata determines.
    pub(crate) async fn handle_hello(&self, request: HelloRequest) -> HelloResponse {
        let caller = NodeId(request.node);
        let mut response = HelloResponse::default();
        if request.cluster == self.cluster {
            self.merge_gossip(caller, request.stamp.as_ref(), request.places);
            response.was_removed = self.state().was_removed(caller);
            response.places = self.gossip_addresses();
        }
        let (state, (leader, _)) = (self.state(), self.leader_and_voters());
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        HelloResponse {
            cluster: self.cluster,
            cluster_name: state.name.clone(),
            node: self.node.0,
            protocol: PROTOCOL,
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
        self.addresses.all().into_iter().map(|(node, address)| Place::new(node, address)).collect()
    }

    /// Merges the addresses that `sender`, a node of this cluster, has gossiped.
    pub(crate) fn merge_gossip(
        &self,
        sender: NodeId,
        stamp: Option<&Stamp>,
        mut places: Vec<Place>,
    ) {
        if self.fence().is_outdated(stamp) {
            // A survivor that missed a recovery must be reachable in order to catch up.
            let is_member = self.state().addresses.contains_key(&sender);
            places.retain(|place| is_member && place.node == sender.0);
        }
        for (node, address) in places.into_iter().map(Place::into_parts) {
            // This node is the authority on its own address.
            if node != self.node {
                self.addresses.record_gossip(node, address);
            }
        }
    }
}
