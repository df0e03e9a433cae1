//! The former names of renamed methods.

use crate::meta::{Address, Meta};
use crate::node::backup::streamer::{BackupChunks, BackupStreamer};
use crate::node::balancing::rebalance_progress::RebalanceProgress;
use crate::node::membership::peer_discovery::{PeerDiscovery, Removed};
use bytes::Bytes;
use std::io;
use std::time::Duration;
use treering_dataplane::base::wire::peer::{ProposeRequest, ProposeResponse, RaftRequest};
use treering_lsm::Db;
use treering_replication::base::ids::KeyspaceId;

#[doc(hidden)]
impl BackupStreamer {
    pub fn begin(&self, db: Db, is_alone: bool) -> io::Result<Option<BackupChunks>> {
        self.start(db, is_alone)
    }
}

#[doc(hidden)]
impl Meta {
    pub fn is_led(&self) -> bool {
        self.has_leader()
    }

    pub async fn found(&self, address: &Address) -> Result<(), String> {
        self.bootstrap(address).await
    }

    pub async fn take_proposal(&self, request: &ProposeRequest) -> Option<ProposeResponse> {
        self.handle_proposal(request).await
    }

    pub async fn take_raft(&self, request: RaftRequest) -> Option<Bytes> {
        self.handle_raft(request).await
    }

    pub async fn keep_voters(self) {
        self.maintain_voters().await
    }
}

#[doc(hidden)]
impl PeerDiscovery {
    pub async fn greet(&self) -> Result<(), Removed> {
        self.exchange_addresses().await
    }

    pub async fn keep(self) -> Removed {
        self.run().await
    }
}

#[doc(hidden)]
impl RebalanceProgress {
    pub fn note(&self, now: Duration, left: impl IntoIterator<Item = (KeyspaceId, usize)>) {
        self.record(now, left)
    }
}
