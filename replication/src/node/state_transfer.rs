//! Sends the cluster state to peers that are behind, as deltas where possible, and defers the
//! messages of peers that are ahead.
//!
//! Two nodes can hold slightly different states of one epoch, because progress reports do not
//! change the epoch. The receiver of deltas therefore verifies a checksum of the result, and asks
//! for the whole state if it differs.

use super::control::{Control, Deltas};
use super::io::Io;
use super::lagging_peers::LaggingPeers;
use crate::base::ids::{Epoch, NodeId};
use crate::cluster::{Cluster, Feature};
use crate::membership::Peers;
use bytes::Bytes;
use std::collections::VecDeque;
use xxhash_rust::xxh3::xxh3_64;

/// Limits on the deltas that a node keeps. A peer that is further behind gets the whole state.
const DELTA_BYTES_MAX: usize = 1 << 20;
const DELTA_COUNT_MAX: usize = 1024;

/// Maximum total size of the deferred messages from newer epochs, not counting the last one.
/// Further messages are dropped, and their senders retransmit them.
const DEFERRED_BYTES_MAX: usize = 16 << 20;
/// The memory of a deferred message in addition to its bytes.
const DEFERRED_OVERHEAD_BYTES: usize = 512;

/// The deltas between the states that this node has adopted recently.
#[derive(Debug, Default)]
struct DeltaLog {
    /// The epoch that the oldest delta applies to.
    base_epoch: Epoch,
    steps: VecDeque<(Epoch, Bytes)>,
    bytes: usize,
}

impl DeltaLog {
    /// Appends the change from `previous` to `next`.
    fn push(&mut self, previous: &Cluster, next: &Cluster) {
        if previous.epoch() == Epoch(0) {
            self.base_epoch = next.epoch();
            return;
        }
        let delta = Bytes::from(next.encode_delta(previous));
        self.bytes += delta.len();
        self.steps.push_back((next.epoch(), delta));
        while (self.bytes > DELTA_BYTES_MAX || self.steps.len() > DELTA_COUNT_MAX)
            && let Some((epoch, delta)) = self.steps.pop_front()
        {
            self.base_epoch = epoch;
            self.bytes -= delta.len();
        }
    }

    /// Returns the deltas for a peer at `epoch`, unless they exceed `bytes_max` or are gone.
    fn since(&self, epoch: Epoch, bytes_max: usize) -> Option<Vec<(Epoch, Bytes)>> {
        let steps = self.steps.iter().filter(|(target, _)| *target > epoch);
        let bytes: usize = steps.clone().map(|(_, delta)| delta.len()).sum();
        (epoch >= self.base_epoch && bytes < bytes_max).then(|| steps.cloned().collect())
    }
}

#[derive(Debug, Default)]
pub(super) struct StateTransfer {
    /// The state at the start of the current epoch, which the deltas lead to.
    epoch_start: Cluster,
    deltas: DeltaLog,
    lagging_peers: LaggingPeers,
    /// Messages from newer epochs, held until this node learns their epoch.
    deferred_messages: VecDeque<(NodeId, Bytes)>,
    deferred_bytes: usize,
}

impl StateTransfer {
    /// Records the state of a new epoch. Returns the state at the start of the previous one.
    pub(super) fn on_new_epoch(&mut self, cluster: &Cluster) -> Cluster {
        let previous = std::mem::replace(&mut self.epoch_start, cluster.clone());
        self.deltas.push(&previous, cluster);
        previous
    }

    /// Holds a message from a newer epoch, and asks its sender for that epoch.
    pub(super) fn defer(&mut self, io: &mut Io, from: NodeId, message: Bytes) {
        if self.deferred_bytes < DEFERRED_BYTES_MAX {
            self.deferred_bytes += message.len() + DEFERRED_OVERHEAD_BYTES;
            self.deferred_messages.push_back((from, message));
        }
        Control::Behind.send(io, from, self.epoch_start.epoch());
    }

    pub(super) fn take_deferred(&mut self) -> VecDeque<(NodeId, Bytes)> {
        self.deferred_bytes = 0;
        std::mem::take(&mut self.deferred_messages)
    }

    /// Updates a peer that is at `epoch`, if that is outdated and an update is due.
    pub(super) fn update_peer(
        &mut self,
        io: &mut Io,
        cluster: &Cluster,
        peers: &mut Peers,
        (to, epoch): (NodeId, Epoch),
    ) {
        if epoch >= cluster.epoch() {
            return;
        }
        // The next probe shows whether the peer has caught up.
        peers.request_probe(to);
        // The peer defers this node's messages until it has the epoch, so deltas must not wait.
        let tablet_count = cluster.tablet_count();
        let accepts_deltas = peers.supports(to, Feature::Deltas);
        let is_prompt =
            accepts_deltas && self.lagging_peers.should_prompt(to, cluster.epoch(), tablet_count);
        if !self.lagging_peers.should_send(io.now.steady_us, to, epoch, tablet_count) && !is_prompt
        {
            return;
        }
        let state = self.epoch_start.encode();
        let control = match self.deltas.since(epoch, state.len()).filter(|_| accepts_deltas) {
            Some(steps) => Control::Deltas(Deltas { steps, checksum: xxh3_64(&state) }),
            None => Control::Cluster(Bytes::from(cluster.encode())),
        };
        control.send(io, to, cluster.epoch());
    }
}

/// Returns the result of a peer's deltas, or `None` if they do not lead to its state.
pub(super) fn apply_deltas(
    cluster: &Cluster,
    Deltas { steps, checksum }: Deltas,
) -> Option<Cluster> {
    let mut steps = steps.iter().filter(|(target, _)| *target > cluster.epoch());
    let result =
        steps.try_fold(cluster.clone(), |state, (_, delta)| state.apply_overlapping_delta(delta));
    result.ok().filter(|cluster| xxh3_64(&cluster.encode()) == checksum)
}
