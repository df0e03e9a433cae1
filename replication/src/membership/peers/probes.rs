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
//! A node also probes every peer once when it starts, when its wall clock jumps, and when several
//! peers stop answering, which may be a partition. So the traffic of an idle node does not depend
//! on the size of the cluster.
//!
//! Version 0.1.0 does not answer probes. It sends and expects a heartbeat at every tick.

use super::{HEARTBEAT_US, PHI_MAX, Peer, Peers};
use crate::base::ids::NodeId;
use crate::cluster::{ClusterVersion, Feature};

const UNREACHABLE_COUNT: usize = 4;
const IDLE_COUNT: usize = 1;
/// The phi value that confirms a report from gossip that a peer is down. It takes 1 s of silence on
/// a steady network.
const CONFIRMATION_PHI: f64 = 4.3;
/// All peers are probed if this many more than before have been silent for [`LATE_US`].
const SWEEP_LATE_COUNT: usize = 3;
const LATE_US: u64 = 400_000;
const SWEEP_INTERVAL_US: u64 = 5_000_000;
/// A link is broken if this many consecutive probes of the peer report that it gets no answer.
const UNANSWERED_COUNT_MAX: u8 = 3;

/// The state that spreads probes over time.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Rotations {
    /// The last peer that was probed in each of the two rotations.
    unreachable: Option<NodeId>,
    idle: Option<NodeId>,
    /// The lowest number of late peers since all peers were last probed, and when to do so again.
    late_count: usize,
    next_sweep_us: u64,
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
        self.process != 0 && !self.version.is_some_and(|it| it.allows(Feature::Probes))
    }
}

impl Peers {
    /// Returns the peers that `local_node` must probe at this tick, and starts their timeouts.
    pub(crate) fn start_probes(&mut self, local_node: NodeId, monotonic_us: u64) -> Vec<NodeId> {
        self.sweep_after_failures(monotonic_us);
        let (mut chosen, mut unreachable, mut idle) = (Vec::new(), Vec::new(), Vec::new());
        for (node, peer) in self.by_node.iter().filter(|(_, peer)| peer.is_member) {
            let list = match peer.is_awaited {
                _ if peer.needs_heartbeats() => &mut chosen,
                true if self.phi(peer, monotonic_us) < PHI_MAX => &mut chosen,
                true if peer.is_probe_due => &mut chosen,
                true => &mut unreachable,
                false if monotonic_us < peer.silent_since_us + HEARTBEAT_US => continue,
                false if peer.is_probe_due => &mut chosen,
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
            peer.is_probe_due = false;
            if !std::mem::replace(&mut peer.is_awaited, true) {
                // Count the silence as if the peer had sent a heartbeat one tick ago.
                peer.silent_since_us = monotonic_us.saturating_sub(HEARTBEAT_US);
            }
        }
        chosen
    }

    /// Schedules a probe of all peers if several have stopped answering. The small side of a
    /// partition learns little from gossip, and must not choose substitutes on the other side.
    fn sweep_after_failures(&mut self, monotonic_us: u64) {
        let is_late =
            |peer: &&Peer| peer.is_member && self.silence_us(peer, monotonic_us) >= LATE_US;
        let late_count = self.by_node.values().filter(is_late).count();
        let rotations = &mut self.rotations;
        rotations.late_count = rotations.late_count.min(late_count);
        if late_count >= rotations.late_count + SWEEP_LATE_COUNT
            && monotonic_us >= rotations.next_sweep_us
        {
            rotations.late_count = late_count;
            rotations.next_sweep_us = monotonic_us + SWEEP_INTERVAL_US;
            self.by_node.values_mut().for_each(|peer| peer.is_probe_due |= !peer.is_awaited);
        }
    }

    /// Records whether the latest heartbeat of `node` reports that it cannot reach this node.
    pub(crate) fn record_unanswered(&mut self, node: NodeId, is_unanswered: bool) {
        if let Some(peer) = self.by_node.get_mut(&node) {
            peer.unanswered_count =
                if is_unanswered { peer.unanswered_count.saturating_add(1) } else { 0 };
            // The answer to this probe resets the count once the link works again.
            peer.is_probe_due |= is_unanswered;
        }
    }

    /// Returns whether the messages to `node` may be getting lost: it is unreachable, or it reports
    /// that this node is. A driver should then reopen its connection.
    pub fn is_link_broken(&self, node: NodeId, monotonic_us: u64) -> bool {
        self.by_node.get(&node).is_some_and(|peer| {
            peer.unanswered_count >= UNANSWERED_COUNT_MAX || self.phi(peer, monotonic_us) >= PHI_MAX
        })
    }

    /// Schedules a probe of `node`.
    #[inline]
    pub(crate) fn request_probe(&mut self, node: NodeId) {
        if let Some(peer) = self.by_node.get_mut(&node) {
            peer.is_probe_due = true;
        }
    }

    /// Records the version of the process whose heartbeat has just arrived. If that heartbeat was a
    /// probe, the caller must answer it.
    pub(crate) fn record_version(&mut self, node: NodeId, version: ClusterVersion, is_probe: bool) {
        if let Some(peer) = self.by_node.get_mut(&node) {
            (peer.version, peer.is_awaited) = (Some(version), !version.allows(Feature::Probes));
            peer.is_probe_due &= !is_probe;
        }
    }

    /// Returns whether any peer has shown that it does not answer probes.
    pub(crate) fn has_peer_without_probes(&self) -> bool {
        self.by_node.values().any(|peer| peer.is_member && peer.needs_heartbeats())
    }

    /// Returns whether this node's own probes of `node` have recently failed.
    pub(crate) fn has_failed_probes(&self, node: NodeId) -> bool {
        self.by_node.get(&node).is_some_and(|peer| {
            // A peer that has never answered may still be starting, so it gets the full timeout.
            let threshold = if peer.process == 0 { PHI_MAX } else { CONFIRMATION_PHI };
            self.phi(peer, self.last_tick_us) >= threshold
        })
    }
}
