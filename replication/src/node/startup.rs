//! Loads the node's own state, and holds the cluster states that arrive until the node can use
//! them.

use super::compat::INFERRED_KEY;
use super::incarnations::INCARNATION_KEY;
use super::io::{Io, LOAD_TOKEN};
use super::journal::Journal;
use crate::cluster::Cluster;
use crate::membership::HEARTBEAT_US;
use crate::storage::{ColumnFamily, StoreRequest, StoreResponse, StoreResult};
use bytes::Bytes;

/// A part of the saved state.
#[derive(Debug)]
pub(super) enum Loaded {
    Keys {
        incarnation: Option<Bytes>,
        has_inferred_key: bool,
    },
    /// The entries of the [`Journal`], which are loaded last.
    Journal(Vec<(Bytes, Bytes)>),
}

#[derive(Debug, Default)]
pub(super) struct Startup {
    is_loaded: bool,
    saved_cluster: Option<Cluster>,
    newest_cluster: Option<Cluster>,
}

impl Startup {
    pub(super) fn is_loaded(&self) -> bool {
        self.is_loaded
    }

    pub(super) fn start_loading(io: &mut Io) {
        // A point read, because a store may keep the number elsewhere while its disk is full.
        let keys = [INCARNATION_KEY, INFERRED_KEY].map(Bytes::from_static).into_iter().collect();
        io.request_store(LOAD_TOKEN, StoreRequest::read(ColumnFamily::System, keys));
    }

    pub(super) fn on_stored(io: &mut Io, result: StoreResult) -> Option<Loaded> {
        match result {
            Ok(StoreResponse::Values(values)) => {
                io.request_store(LOAD_TOKEN, Journal::load_request());
                let has_inferred_key = values.get(1).is_some_and(Option::is_some);
                let incarnation = values.into_iter().next().flatten();
                Some(Loaded::Keys { incarnation, has_inferred_key })
            }
            Ok(StoreResponse::Page { entries, .. }) => Some(Loaded::Journal(entries)),
            // The store may recover, so retry. The node serves no requests until then.
            _ => {
                io.wake_after(HEARTBEAT_US, LOAD_TOKEN);
                None
            }
        }
    }

    pub(super) fn finish_loading(&mut self, saved_cluster: Option<Cluster>) {
        (self.is_loaded, self.saved_cluster) = (true, saved_cluster);
    }

    /// Holds `cluster` if it is the newest state so far.
    pub(super) fn hold(&mut self, cluster: Cluster) {
        if self.newest_cluster.as_ref().is_none_or(|newest| newest.epoch() <= cluster.epoch()) {
            self.newest_cluster = Some(cluster);
        }
    }

    /// Returns the states to adopt, in order. The saved one comes first, because comparing the two
    /// reveals the keyspaces that were dropped in between.
    pub(super) fn take_clusters(&mut self) -> impl Iterator<Item = Cluster> + use<> {
        self.saved_cluster.take().into_iter().chain(self.newest_cluster.take())
    }
}
