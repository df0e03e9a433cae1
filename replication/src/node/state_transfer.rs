//! Sends the cluster state to peers that are behind, as deltas where possible.
//!
//! Two nodes can hold slightly different states of one epoch, because progress reports do not
//! change the epoch. The receiver of deltas therefore verifies a checksum of the result, and asks
//! for the whole state if it differs.

use super::Node;
use super::control::Control;
use crate::base::ids::{Epoch, NodeId};
use crate::cluster::Cluster;
use crate::engine::{Action, Now};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use xxhash_rust::xxh3::xxh3_64;

/// Limits on the deltas that a node keeps. A peer that is further behind gets the whole state.
const DELTA_BYTES_MAX: usize = 1 << 20;
const DELTA_COUNT_MAX: usize = 1024;

/// Consecutive deltas that lead to the sender's epoch.
#[derive(Debug, Deserialize, Serialize)]
pub(super) struct Deltas {
    /// The epoch that each delta leads to, and the delta.
    steps: Vec<(Epoch, Bytes)>,
    /// The checksum of the resulting state.
    checksum: u64,
}

/// The deltas between the states that this node has adopted recently.
#[derive(Debug, Default)]
pub(super) struct DeltaLog {
    /// The epoch that the oldest delta applies to.
    base_epoch: Epoch,
    steps: VecDeque<(Epoch, Bytes)>,
    bytes: usize,
}

impl DeltaLog {
    /// Appends the change from `previous` to `next`.
    pub(super) fn push(&mut self, previous: &Cluster, next: &Cluster) {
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

impl Node {
    /// Updates a peer that is at the outdated `epoch`, if an update is due.
    pub(super) fn update_lagging_peer(
        &mut self,
        now: Now,
        to: NodeId,
        epoch: Epoch,
        actions: &mut Vec<Action>,
    ) {
        if epoch >= self.cluster.epoch() {
            return;
        }
        // The next probe shows whether the peer has caught up.
        self.peers.request_probe(to);
        // The peer defers this node's messages until it has the epoch, so deltas must not wait.
        let tablet_count = self.cluster.tablet_count();
        let is_prompt = self.peers.answers_probes(to)
            && self.lagging_peers.should_prompt(to, self.cluster.epoch(), tablet_count);
        if !self.lagging_peers.should_send(now.steady_us, to, epoch, tablet_count) && !is_prompt {
            return;
        }
        let state = self.announced_cluster.encode();
        let steps = self.deltas.since(epoch, state.len());
        let control = match steps.filter(|_| self.peers.answers_probes(to)) {
            Some(steps) => Control::Deltas(Deltas { steps, checksum: xxh3_64(&state) }),
            None => Control::Cluster(Bytes::from(self.cluster.encode())),
        };
        self.send_control(to, &control, actions);
    }

    /// Applies the deltas of a peer that is at `epoch`, or asks it for the whole state.
    pub(super) fn receive_deltas(
        &mut self,
        now: Now,
        (from, epoch): (NodeId, Epoch),
        Deltas { steps, checksum }: Deltas,
        actions: &mut Vec<Action>,
    ) {
        if epoch <= self.cluster.epoch() {
            return;
        }
        let mut steps = steps.iter().filter(|(target, _)| *target > self.cluster.epoch());
        let result = steps.try_fold(self.cluster.clone(), |state, (_, delta)| {
            state.apply_overlapping_delta(delta)
        });
        match result {
            Ok(cluster) if xxh3_64(&cluster.encode()) == checksum => {
                self.adopt(now, cluster, actions);
            }
            _ => self.send_control(from, &Control::NeedsState, actions),
        }
    }
}
