//! Tracks the replicas whose disks are full.
//!
//! Once a write has been sent to any replica, a failure leaves its outcome unknown. So a
//! coordinator remembers which replicas reported a full disk, and rejects writes that cannot reach
//! their level without them before it sends anything. It probes each such replica with an empty
//! synced write until one succeeds. Every release understands that message.

use crate::base::ids::NodeId;
use crate::engine::{EngineContext, RequestError};
use crate::quorum::asking::Topic;
use crate::quorum::message::{Joined, Message, Records};
use crate::quorum::work::{Concern, Work};
use crate::quorum::{Origin, Quorum};
use std::collections::BTreeMap;

/// Pause between two probes of a replica.
const PROBE_INTERVAL_US: u64 = 250_000;

/// The replicas that reported a full disk, including this one.
#[derive(Debug, Default)]
pub(in crate::quorum) struct FullDisks {
    /// When to probe each replica next. `None` while a probe is in flight.
    next_probe_us: BTreeMap<NodeId, Option<u64>>,
    /// The id of the probe in flight on the local store.
    local_probe: Option<u64>,
    /// The local store may be full, and the next sweep probes it.
    is_local_suspect: bool,
    /// Clients understand [`Refusal::UnknownNoSpace`].
    is_reported: bool,
}

impl Quorum {
    /// Makes the engine return [`Refusal::UnknownNoSpace`] instead of [`Refusal::Unknown`] when
    /// full disks are the cause, and check its own disk when it starts.
    #[must_use]
    pub fn reporting_full_disks(mut self) -> Quorum {
        self.forwards.full_disks.is_reported = true;
        self.suspect_local_disk();
        self
    }

    pub(super) fn is_disk_full(&self, node: NodeId) -> bool {
        self.forwards.full_disks.next_probe_us.contains_key(&node)
    }

    pub(super) fn note_full_disk(&mut self, scope: &EngineContext<'_>, node: NodeId) {
        let next_us = Some(scope.now.steady_us + PROBE_INTERVAL_US);
        self.forwards.full_disks.next_probe_us.entry(node).or_insert(next_us);
    }

    pub(super) fn suspect_local_disk(&mut self) {
        self.forwards.full_disks.is_local_suspect = true;
    }

    pub(super) fn is_local_probe(&self, id: u64) -> bool {
        self.forwards.full_disks.local_probe == Some(id)
    }

    /// Sends the probes that are due.
    pub(super) fn sweep_full_disks(&mut self, scope: &mut EngineContext<'_>) {
        let disks = &mut self.forwards.full_disks;
        disks.next_probe_us.retain(|node, _| scope.cluster.node(*node).is_some());
        let mut due = Vec::new();
        for (node, next_us) in &mut disks.next_probe_us {
            if next_us.take_if(|next_us| *next_us <= scope.now.steady_us).is_some() {
                due.push(*node);
            }
        }
        let is_local_due = std::mem::take(&mut disks.is_local_suspect) || due.contains(&scope.node);
        if is_local_due && disks.local_probe.is_none() {
            let id = self.next_id();
            self.forwards.full_disks.local_probe = Some(id);
            self.work(scope, Concern::Write(id), Work::sync());
        }
        due.retain(|node| *node != scope.node);
        for node in due {
            self.ask(scope, node, Topic::DiskProbe(node), |id| Message::Replicate {
                id,
                records: Records::new(),
                is_synced: true,
                floor: None,
                is_blind: false,
            });
        }
    }

    /// Handles the result of a probe. `None` means that the replica did not respond.
    pub(in crate::quorum) fn disk_probed(
        &mut self,
        scope: &EngineContext<'_>,
        node: NodeId,
        result: Option<Joined>,
    ) {
        let disks = &mut self.forwards.full_disks;
        if node == scope.node {
            disks.local_probe = None;
        }
        if result == Some(Joined::NoSpace) {
            disks.next_probe_us.insert(node, Some(scope.now.steady_us + PROBE_INTERVAL_US));
        } else {
            disks.next_probe_us.remove(&node);
        }
    }

    /// Adds the cause to an unknown outcome that is due to full disks, if `origin` understands it.
    pub(in crate::quorum) fn blame_full_disks(
        &self,
        origin: Origin,
        refusal: RequestError,
    ) -> RequestError {
        match (origin, refusal) {
            (Origin::Client(_), RequestError::Unknown { operation, acknowledged })
                if self.forwards.full_disks.is_reported =>
            {
                RequestError::UnknownNoSpace { operation, acknowledged }
            }
            (_, refusal) => refusal,
        }
    }
}
