//! The former names of renamed methods.

use crate::node::backup::streamer::{BackupChunks, BackupStreamer};
use crate::node::balancing::rebalance_progress::RebalanceProgress;
use crate::node::membership::peer_discovery::{PeerDiscovery, Removed};
use std::io;
use std::time::Duration;
use treering_lsm::Db;
use treering_replication::base::ids::KeyspaceId;

#[doc(hidden)]
impl BackupStreamer {
    pub fn begin(&self, db: Db, is_alone: bool) -> io::Result<Option<BackupChunks>> {
        self.start(db, is_alone)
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
