//! The `Peer` gRPC service, which other nodes call for Raft RPCs, forwarded proposals and `Hello`.

use std::sync::Arc;
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status};
use treering_dataplane::base::wire::peer::peer_server::Peer;
use treering_dataplane::base::wire::peer::{
    HelloRequest, HelloResponse, ProposeRequest, ProposeResponse, RaftRequest, RaftResponse, Stamp,
};
use treering_dataplane::driver::Driver;
use treering_dataplane::net::links::{CLUSTER_HEADER, NODE_HEADER, TARGET_HEADER};
use treering_dataplane::service::LinkGuard;
use treering_dataplane::service::stream::framing::header_u64;
use treering_meta::{Meta, PROTOCOL};
use treering_replication::base::ids::{Epoch, NodeId};

/// A node's implementation of the `Peer` service.
#[derive(Clone)]
pub struct PeerService {
    pub(super) driver: Arc<Driver>,
    pub(super) meta: Meta,
    node: NodeId,
    cluster: u64,
    /// A random number, chosen at startup, that identifies this run of the process.
    incarnation: u64,
}

impl PeerService {
    /// Creates the service. `incarnation` identifies this run of the process.
    pub fn new(
        driver: Arc<Driver>,
        meta: Meta,
        node: NodeId,
        cluster: u64,
        incarnation: u64,
    ) -> PeerService {
        PeerService { driver, meta, node, cluster, incarnation }
    }

    /// Handles a `Hello`.
    pub(super) async fn answer_hello(&self, request: HelloRequest) -> HelloResponse {
        let served_epoch = self.meta.await_served(Epoch(request.await_epoch)).await.0;
        let response = self.meta.handle_hello(request).await;
        HelloResponse {
            epoch: served_epoch.max(response.epoch),
            served_epoch,
            life: self.incarnation,
            ..response
        }
    }
}

impl LinkGuard for PeerService {
    fn sender(&self, headers: &MetadataMap) -> Result<NodeId, Status> {
        if header_u64(headers, TARGET_HEADER) != Some(self.node.0) {
            return Err(Status::permission_denied(
                "the link is addressed to a different node, which may have used this address \
                 before",
            ));
        }
        if header_u64(headers, CLUSTER_HEADER) != Some(self.cluster) {
            return Err(Status::permission_denied("this node belongs to a different cluster"));
        }
        header_u64(headers, NODE_HEADER).map(NodeId).ok_or_else(undecodable_error)
    }

    fn admits(&self, stamp: Option<&Stamp>) -> bool {
        self.meta.fence().admit(stamp)
    }
}

fn undecodable_error() -> Status {
    Status::invalid_argument(
        "cannot decode the peer message; run the same version of Treering on all nodes",
    )
}

#[tonic::async_trait]
impl Peer for PeerService {
    async fn raft(&self, request: Request<RaftRequest>) -> Result<Response<RaftResponse>, Status> {
        // Do not return INVALID_ARGUMENT here: the leader interprets it as a sign of an older
        // version.
        if !self.meta.accepts(request.get_ref()) {
            return Err(Status::unavailable(
                "this node is not the target, has fenced the sender, or is unfit for the request",
            ));
        }
        let result =
            self.meta.handle_raft(request.into_inner()).await.ok_or_else(undecodable_error)?;
        Ok(Response::new(RaftResponse {
            result,
            protocol: PROTOCOL,
            stamp: Some(self.meta.fence().stamp()),
        }))
    }

    async fn propose(
        &self,
        request: Request<ProposeRequest>,
    ) -> Result<Response<ProposeResponse>, Status> {
        let proposed = self.meta.handle_proposal(request.get_ref()).await;
        let no_leader = || Status::unavailable("no metadata leader is reachable");
        proposed.map(Response::new).ok_or_else(no_leader)
    }

    async fn hello(
        &self,
        request: Request<HelloRequest>,
    ) -> Result<Response<HelloResponse>, Status> {
        Ok(Response::new(self.answer_hello(request.into_inner()).await))
    }
}
