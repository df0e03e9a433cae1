//! Tracks the replicas whose disks are full.
//!
//! Once a write has been sent to any replica, a failure leaves its outcome unknown. So a
//! coordinator remembers which replicas reported a full disk, and rejects writes that cannot reach
//! their level without them before it sends anything. It probes each such replica with an empty
//! synced write until one succeeds. Every release understands that message.

use crate::base::ids::NodeId;
use crate::engine::EngineContext;
use crate::quorum::io::Io;
use crate::quorum::message::{Message, Records, StoreStatus};
use crate::quorum::peer_requests::Requester;
use crate::quorum::replica::{JobOwner, Replica};
use std::collections::BTreeMap;

/// Pause between two probes of a replica.
const PROBE_INTERVAL_US: u64 = 250_000;
/// How long this node coordinates no writes after its own disk rejected one.
const LOCAL_BACKOFF_US: u64 = 500_000;

/// The replicas that reported a full disk, including this one.
#[derive(Debug, Default)]
pub(crate) struct FullDisks {
    /// When to probe each replica next. `None` while a probe is in flight.
    next_probe_us: BTreeMap<NodeId, Option<u64>>,
    /// The id of the probe in flight on the local store.
    local_probe: Option<u64>,
    /// The local store may be full, and the next tick probes it.
    is_local_suspect: bool,
    local_backoff_until_us: u64,
}

impl FullDisks {
    pub(super) fn contains(&self, node: NodeId) -> bool {
        self.next_probe_us.contains_key(&node)
    }

    pub(super) fn is_local_full(&self, scope: &EngineContext<'_>) -> bool {
        self.local_backoff_until_us > scope.now.steady_us || self.contains(scope.node)
    }

    pub(super) fn insert(&mut self, scope: &EngineContext<'_>, node: NodeId) {
        self.next_probe_us.entry(node).or_insert(Some(scope.now.steady_us + PROBE_INTERVAL_US));
    }

    pub(super) fn start_local_backoff(&mut self, scope: &EngineContext<'_>) {
        self.local_backoff_until_us = scope.now.steady_us + LOCAL_BACKOFF_US;
    }

    pub(super) fn suspect_local(&mut self) {
        self.is_local_suspect = true;
    }

    /// Sends the probes that are due.
    pub(super) fn tick(
        &mut self,
        scope: &mut EngineContext<'_>,
        io: &mut Io,
        replica: &mut Replica,
    ) {
        self.next_probe_us.retain(|node, _| scope.cluster.node(*node).is_some());
        let mut due = Vec::new();
        for (node, next_us) in &mut self.next_probe_us {
            if next_us.take_if(|next_us| *next_us <= scope.now.steady_us).is_some() {
                due.push(*node);
            }
        }
        let is_local_due = std::mem::take(&mut self.is_local_suspect) || due.contains(&scope.node);
        if is_local_due && self.local_probe.is_none() {
            let id = io.next_id();
            self.local_probe = Some(id);
            replica.sync(scope, io, JobOwner::DiskProbe(id));
        }
        due.retain(|node| *node != scope.node);
        for node in due {
            let message = |id| Message::replicate_synced(id, Records::new());
            io.request(scope, node, Requester::DiskProbe, message);
        }
    }

    pub(crate) fn on_local_probe(
        &mut self,
        scope: &EngineContext<'_>,
        id: u64,
        status: StoreStatus,
    ) {
        if self.local_probe.take_if(|probe| *probe == id).is_some() {
            self.on_probe(scope, scope.node, Some(status));
        }
    }

    /// Handles the result of a probe. `None` means that the replica did not respond.
    pub(crate) fn on_probe(
        &mut self,
        scope: &EngineContext<'_>,
        node: NodeId,
        status: Option<StoreStatus>,
    ) {
        if status == Some(StoreStatus::NoSpace) {
            self.next_probe_us.insert(node, Some(scope.now.steady_us + PROBE_INTERVAL_US));
        } else {
            self.next_probe_us.remove(&node);
        }
    }
}
