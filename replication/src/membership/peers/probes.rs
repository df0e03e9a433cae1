//! Chooses the peers to probe. A *probe* is a heartbeat that the receiver answers with its own.
//!
//! At each tick a node probes:
//!
//! | peers | how many |
//! | --- | --- |
//! | those it has sent other messages to since the last exchange of heartbeats | all |
//! | those that have not answered yet, until they become unreachable | all |
//! | unreachable ones, in turn | [`UNREACHABLE_COUNT`] |
//! | the others, in turn, which refreshes their clocks and load | [`IDLE_COUNT`] |
//!
//! A node also probes every peer once when it starts and when its wall clock jumps. So the traffic
//! of an idle node does not depend on the size of the cluster.
//!
//! Version 0.1.0 does not answer probes. It sends and expects a heartbeat at every tick.

use super::{HEARTBEAT_US, PHI_MAX, Peer, Peers};
use crate::base::ids::NodeId;

const UNREACHABLE_COUNT: usize = 4;
const IDLE_COUNT: usize = 1;
/// A peer that has not answered for this long confirms a report from gossip that it is down.
const CONFIRMATION_US: u64 = 1_000_000;

/// The last peer that was probed in each of the two rotations.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Rotations {
    unreachable: Option<NodeId>,
    idle: Option<NodeId>,
}

/// Returns up to `count` of the sorted `nodes` that follow `last`, wrapping around at the end.
fn rotate(nodes: &[NodeId], last: &mut NodeId, count: usize) -> Vec<NodeId> {
    let (before, after) = nodes.split_at(nodes.partition_point(|node| node <= last));
    let chosen: Vec<NodeId> = after.iter().chain(before).copied().take(count).collect();
    *last = chosen.last().copied().unwrap_or(*last);
    chosen
}

impl Peer {
    /// Returns whether the peer runs a version that needs a heartbeat at every tick.
    fn needs_heartbeats(&self) -> bool {
        self.process != 0 && !self.answers_probes
    }
}

impl Peers {
    /// Returns the peers that `local_node` must probe at this tick, and starts their timeouts.
    pub(crate) fn start_probes(&mut self, local_node: NodeId, monotonic_us: u64) -> Vec<NodeId> {
        let (mut chosen, mut unreachable, mut idle) = (Vec::new(), Vec::new(), Vec::new());
        for (node, peer) in self.by_node.iter().filter(|(_, peer)| peer.is_member) {
            let list = match peer.is_awaited {
                _ if peer.needs_heartbeats() => &mut chosen,
                true if self.phi(peer, monotonic_us) < PHI_MAX => &mut chosen,
                true if peer.wants_probe => &mut chosen,
                true => &mut unreachable,
                false if monotonic_us < peer.silent_since_us + HEARTBEAT_US => continue,
                false if peer.wants_probe => &mut chosen,
                false => &mut idle,
            };
            list.push(*node);
        }
        // Each node starts after itself, so that the probes of all nodes spread evenly.
        let last = self.rotations.unreachable.get_or_insert(local_node);
        chosen.extend(rotate(&unreachable, last, UNREACHABLE_COUNT));
        chosen.extend(rotate(&idle, self.rotations.idle.get_or_insert(local_node), IDLE_COUNT));
        for node in &chosen {
            let Some(peer) = self.by_node.get_mut(node) else { continue };
            peer.wants_probe = false;
            if !std::mem::replace(&mut peer.is_awaited, true) {
                // Count the silence as if the peer had sent a heartbeat one tick ago.
                peer.silent_since_us = monotonic_us.saturating_sub(HEARTBEAT_US);
            }
        }
        chosen
    }

    /// Schedules a probe of `node`.
    #[inline]
    pub(crate) fn request_probe(&mut self, node: NodeId) {
        if let Some(peer) = self.by_node.get_mut(&node) {
            peer.wants_probe = true;
        }
    }

    /// Records that the process whose heartbeat has just arrived answers probes. If that heartbeat
    /// was a probe, the caller must answer it.
    pub(crate) fn record_probe_support(&mut self, node: NodeId, is_probe: bool) {
        if let Some(peer) = self.by_node.get_mut(&node) {
            (peer.answers_probes, peer.is_awaited) = (true, false);
            peer.wants_probe &= !is_probe;
        }
    }

    /// Returns whether `node` has shown that it runs a version after 0.1.0.
    pub(crate) fn answers_probes(&self, node: NodeId) -> bool {
        self.by_node.get(&node).is_some_and(|peer| peer.answers_probes)
    }

    /// Returns whether any peer has shown that it runs version 0.1.0.
    pub(crate) fn has_old_peer(&self) -> bool {
        self.by_node.values().any(|peer| peer.is_member && peer.needs_heartbeats())
    }

    /// Returns whether this node's own probes of `node` have recently failed.
    pub(crate) fn has_failed_probes(&self, node: NodeId) -> bool {
        self.by_node.get(&node).is_some_and(|peer| {
            // A peer that has never answered may still be starting, so it gets the full timeout.
            peer.process != 0 && self.silence_us(peer, self.last_tick_us) >= CONFIRMATION_US
                || self.phi(peer, self.last_tick_us) >= PHI_MAX
        })
    }
}
