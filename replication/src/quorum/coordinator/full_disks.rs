//! Tracks the replicas whose disks are full.
//!
//! Once a write has been sent to any replica, a failure leaves its outcome unknown. So a
//! coordinator remembers which replicas reported a full disk, and rejects writes that cannot reach
//! their level without them before it sends anything. It probes each such replica until it has room
//! again. Deletes are exempt, because they may use the reserve of a full disk.

use crate::base::ids::NodeId;
use crate::protocol::EngineContext;
use crate::quorum::io::Io;
use crate::quorum::message::{Message, StoreStatus};
use crate::quorum::peer_requests::Requester;
use crate::quorum::replica::{JobOwner, Replica};
use std::collections::BTreeMap;

/// Pause between two probes of a replica.
const PROBE_INTERVAL_US: u64 = 250_000;
/// How long this node coordinates no writes after its own disk rejected one.
const LOCAL_BACKOFF_US: u64 = 500_000;
/// How long a substitute without space is avoided.
const SUBSTITUTE_BACKOFF_US: u64 = 2_000_000;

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
    /// Until when each node that refused to hold a write is not chosen as a substitute.
    refusing_until_us: BTreeMap<NodeId, u64>,
}

impl FullDisks {
    pub(super) fn contains(&self, node: NodeId) -> bool {
        self.next_probe_us.contains_key(&node)
    }

    pub(super) fn is_local_full(&self, cx: &EngineContext<'_>) -> bool {
        self.local_backoff_until_us > cx.now.steady_us || self.contains(cx.node)
    }

    pub(super) fn insert(&mut self, cx: &EngineContext<'_>, node: NodeId) {
        self.next_probe_us.entry(node).or_insert(Some(cx.now.steady_us + PROBE_INTERVAL_US));
    }

    /// Records that `node` has no space as a substitute. Its own replicas may still have some.
    pub(super) fn insert_substitute(&mut self, cx: &EngineContext<'_>, node: NodeId) {
        self.refusing_until_us.insert(node, cx.now.steady_us + SUBSTITUTE_BACKOFF_US);
    }

    pub(super) fn refuses_to_hold(&self, cx: &EngineContext<'_>, node: NodeId) -> bool {
        self.contains(node)
            || self.refusing_until_us.get(&node).is_some_and(|until| *until > cx.now.steady_us)
    }

    pub(super) fn start_local_backoff(&mut self, cx: &EngineContext<'_>) {
        self.local_backoff_until_us = cx.now.steady_us + LOCAL_BACKOFF_US;
    }

    pub(super) fn suspect_local(&mut self) {
        self.is_local_suspect = true;
    }

    /// Sends the probes that are due.
    pub(super) fn tick(&mut self, io: &mut Io<'_, '_>, replica: &mut Replica) {
        self.next_probe_us.retain(|node, _| io.cx.cluster.node(*node).is_some());
        self.refusing_until_us.retain(|_, until_us| *until_us > io.cx.now.steady_us);
        let mut due = Vec::new();
        for (node, next_us) in &mut self.next_probe_us {
            if next_us.take_if(|next_us| *next_us <= io.cx.now.steady_us).is_some() {
                due.push(*node);
            }
        }
        let is_local_due = std::mem::take(&mut self.is_local_suspect) || due.contains(&io.cx.node);
        if is_local_due && self.local_probe.is_none() {
            let id = io.next_id();
            self.local_probe = Some(id);
            replica.sync(io, JobOwner::DiskProbe(id));
        }
        due.retain(|node| *node != io.cx.node);
        for node in due {
            io.request(node, Requester::DiskProbe, Message::probe_disk);
        }
    }

    pub(crate) fn on_local_probe(&mut self, cx: &EngineContext<'_>, id: u64, status: StoreStatus) {
        if self.local_probe.take_if(|probe| *probe == id).is_some() {
            self.on_probe(cx, cx.node, Some(status));
        }
    }

    /// Handles the result of a probe. `None` means that the replica did not respond.
    pub(crate) fn on_probe(
        &mut self,
        cx: &EngineContext<'_>,
        node: NodeId,
        status: Option<StoreStatus>,
    ) {
        if status == Some(StoreStatus::NoSpace) {
            self.next_probe_us.insert(node, Some(cx.now.steady_us + PROBE_INTERVAL_US));
        } else {
            self.next_probe_us.remove(&node);
        }
    }
}
