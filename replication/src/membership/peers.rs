//! This node's view of its peers, derived from heartbeats: reachability, message delay and clock
//! skew.
//!
//! The `probes` module decides when heartbeats are exchanged. While one is awaited, a phi accrual
//! failure detector compares the peer's silence with its mean heartbeat interval, so that a slow
//! network is not mistaken for a failure. A peer whose heartbeats arrived on time becomes
//! unreachable after 1.8 s, and one whose heartbeats arrived every 400 ms after 7.4 s.
//!
//! Time during which this node itself was paused (a suspended VM, a long step) does not count as
//! silence. A peer's process is identified by its first *incarnation number*, which grows with
//! every restart.

mod impairment;
mod probes;
#[cfg(test)]
mod tests;
mod transit;
mod versions;

use super::clock::{ClusterTime, Estimate, JUMP_MS, PeerClock, SKEW_MAX_MS, Samples, offset_ms};
use crate::base::ids::NodeId;
use crate::cluster::ClusterVersion;
use crate::version::Dot;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
pub(crate) use transit::Echo;
use transit::Transits;

/// The interval between two ticks, and so between the heartbeats to a peer that is being probed.
pub const HEARTBEAT_US: u64 = 100_000;
/// The phi value at which a peer becomes unreachable. A live peer is silent for that long with
/// probability 10^-8.
const PHI_MAX: f64 = 8.0;
/// The weight of a new interval in the exponential moving average.
const INTERVAL_WEIGHT: f64 = 0.1;
/// A longer gap between ticks means that this node was paused and could not observe its peers.
const PAUSE_THRESHOLD_US: u64 = 2 * HEARTBEAT_US;
/// How long overtaken heartbeats must keep pace with the local clock to count as current.
const PACE_US: u64 = 5 * HEARTBEAT_US;

#[derive(Clone, Copy, Debug)]
struct Peer {
    /// When the last heartbeat arrived, or when this node began to await the next one.
    silent_since_us: u64,
    /// Whether a heartbeat is expected. Only then does silence count.
    is_awaited: bool,
    /// The version that the peer's latest heartbeat implies, or `None` before its first one.
    version: Option<ClusterVersion>,
    /// Whether the peer is due for a probe, usually because of other traffic.
    is_probe_due: bool,
    /// The number of the peer's consecutive probes that reported this node as unreachable.
    unanswered_count: u8,
    /// Whether the peer's latest heartbeat asked other nodes to avoid it.
    is_impaired: bool,
    /// The moving average of the heartbeat interval. It is at least [`HEARTBEAT_US`], because
    /// otherwise a burst of delayed heartbeats would make the next one overdue immediately.
    mean_interval_us: f64,
    /// The first incarnation number of the peer's current process, or 0 before its first heartbeat.
    process: u64,
    /// When the peer sent the last recorded heartbeat, on its own monotonic clock.
    sent_us: u64,
    /// The arrival and send times of the first in a series of overtaken heartbeats with one delay.
    overtaken_us: Option<(u64, u64)>,
    clock: PeerClock,
    /// False for a sender that is not in the cluster as this node knows it. Its clock has no vote.
    is_member: bool,
    transits: Transits,
}

/// The message that shows a peer that the sender is alive, and carries its clocks.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Heartbeat {
    /// The first incarnation number of the sender's process. It identifies the process, and so the
    /// monotonic clock that `steady_us` refers to.
    pub birth: u64,
    /// The sender's wall clock, in milliseconds since the Unix epoch.
    pub wall_ms: u64,
    /// The sender's monotonic clock, in microseconds.
    pub steady_us: u64,
    /// The last dot that the sender has assigned to a write.
    pub named: Option<Dot>,
}

/// Tracks the reachability and the clocks of the other nodes, and estimates the cluster time.
#[derive(Clone, Debug, Default)]
pub struct Peers {
    by_node: BTreeMap<NodeId, Peer>,
    last_tick_us: u64,
    /// The local wall clock minus the monotonic clock, as of the last time that a majority of the
    /// reachable clocks agreed with it.
    verified_offset_ms: Option<i64>,
    /// The number of other nodes in the cluster, or `None` before the cluster is known.
    member_count: Option<usize>,
    estimate: Estimate,
    /// How far the latest reachable clock is ahead of a provisional estimate.
    uncertainty_ms: u64,
    /// The offset of the local wall clock when the peers last received it.
    announced_offset_ms: Option<i64>,
    rotations: probes::Rotations,
    /// Whether this node asks the others to avoid it.
    is_impaired: bool,
    cluster_version: ClusterVersion,
    /// A version that all nodes have reported, even if the cluster cannot store it.
    common_version: ClusterVersion,
}

impl Peers {
    /// Records a heartbeat from `node`. Heartbeats from an earlier process of that node are
    /// ignored.
    pub fn record_heartbeat(&mut self, node: NodeId, monotonic_us: u64, heartbeat: Heartbeat) {
        self.record_heartbeat_with_trailer(node, monotonic_us, heartbeat, &[]);
    }

    /// Like [`Peers::record_heartbeat`], with the bytes that [`Peers::put_trailer`] appended to the
    /// heartbeat.
    pub fn record_heartbeat_with_trailer(
        &mut self,
        node: NodeId,
        monotonic_us: u64,
        heartbeat: Heartbeat,
        trailer: &[u8],
    ) {
        let peer = self.by_node.entry(node).or_insert_with(|| Peer::new(monotonic_us));
        if heartbeat.birth < peer.process {
            return;
        }
        if heartbeat.birth > peer.process {
            (peer.process, peer.transits) = (heartbeat.birth, Transits::default());
        }
        if peer.is_awaited {
            let interval = monotonic_us.saturating_sub(peer.silent_since_us);
            let interval = (interval as f64).min(4.0 * HEARTBEAT_US as f64);
            let mean = peer.mean_interval_us + INTERVAL_WEIGHT * (interval - peer.mean_interval_us);
            peer.mean_interval_us = mean.max(HEARTBEAT_US as f64);
        }
        (peer.silent_since_us, peer.sent_us) = (monotonic_us, heartbeat.steady_us);
        (peer.is_awaited, peer.version) = (true, Some(ClusterVersion::V1));
        peer.transits.record(monotonic_us, heartbeat.steady_us);
        let confirmed = trailer.first_chunk().map(|bytes| i64::from_le_bytes(*bytes));
        peer.clock.record_sample(monotonic_us, heartbeat.steady_us, heartbeat.wall_ms, confirmed);
    }

    /// Returns whether `heartbeat` is from an earlier process of `node`, or was overtaken by
    /// another. After a partition, a closed connection may still deliver its backlog.
    ///
    /// A wrong send time must not last, so the order is ignored once the process has timed out and
    /// its heartbeats keep pace with this node's clock. A backlog arrives all at once.
    pub(crate) fn is_outdated(
        &mut self,
        node: NodeId,
        monotonic_us: u64,
        heartbeat: &Heartbeat,
    ) -> bool {
        let Some(peer) = self.by_node.get_mut(&node) else { return false };
        if heartbeat.birth != peer.process || heartbeat.steady_us >= peer.sent_us {
            peer.overtaken_us = None;
            return heartbeat.birth < peer.process;
        }
        peer.overtaken_us.take_if(|(arrived_us, sent_us)| {
            let expected_us = sent_us.saturating_add(monotonic_us.saturating_sub(*arrived_us));
            expected_us.abs_diff(heartbeat.steady_us) > PACE_US / 2
        });
        let (arrived_us, _) = *peer.overtaken_us.get_or_insert((monotonic_us, heartbeat.steady_us));
        monotonic_us < arrived_us + PACE_US || self.is_reachable(node, monotonic_us)
    }

    /// Appends this node's confirmed cluster time, if it has one, to an encoded heartbeat.
    ///
    /// The trailer is the cluster time minus the monotonic clock, in milliseconds, as a
    /// little-endian `i64`. Older versions ignore bytes after a heartbeat.
    pub fn put_trailer(&self, message: &mut Vec<u8>) {
        if let Estimate::Confirmed(offset) = self.estimate {
            message.extend_from_slice(&offset.to_le_bytes());
        }
    }

    /// Returns the first incarnation number of the node's current process, or 0 if no heartbeat has
    /// arrived.
    pub fn process(&self, node: NodeId) -> u64 {
        self.by_node.get(&node).map_or(0, |peer| peer.process)
    }

    /// Detects pauses of this node, and excludes them from each peer's silence. Must be called at
    /// least every [`HEARTBEAT_US`].
    pub fn tick(&mut self, monotonic_us: u64) {
        let paused_us =
            monotonic_us.saturating_sub(self.last_tick_us).saturating_sub(PAUSE_THRESHOLD_US);
        if paused_us > 0 {
            for peer in self.by_node.values_mut() {
                peer.silent_since_us =
                    peer.silent_since_us.saturating_add(paused_us).min(monotonic_us);
            }
        }
        self.last_tick_us = monotonic_us;
    }

    /// Returns false if a heartbeat from `node` is overdue.
    ///
    /// A node that has never sent one counts as reachable until [`Peers::expect`] starts its
    /// timeout.
    pub fn is_reachable(&self, node: NodeId, monotonic_us: u64) -> bool {
        self.by_node.get(&node).is_none_or(|peer| self.phi(peer, monotonic_us) < PHI_MAX)
    }

    /// Returns whether `node` has timed out without ever sending a heartbeat.
    pub fn is_silent(&self, node: NodeId) -> bool {
        self.process(node) == 0 && !self.is_reachable(node, self.last_tick_us)
    }

    /// Registers `node` as a member of the cluster, and starts its timeout if it has not sent a
    /// heartbeat yet.
    pub fn expect(&mut self, node: NodeId, monotonic_us: u64) {
        let peer = self.by_node.entry(node).or_insert_with(|| Peer::new(monotonic_us));
        if !std::mem::replace(&mut peer.is_member, true) {
            *self.member_count.get_or_insert(0) += 1;
            peer.is_probe_due = true;
        }
    }

    /// Removes the nodes that are no longer in the cluster.
    pub fn retain(&mut self, is_member: impl Fn(NodeId) -> bool) {
        self.by_node.retain(|node, _| is_member(*node));
        self.member_count = Some(self.by_node.values().filter(|peer| peer.is_member).count());
    }

    /// Returns how far the local wall clock is from the median of all reachable clocks, including
    /// itself. The result is positive if the local clock is behind.
    pub fn skew_ms(&self, monotonic_us: u64, wall_ms: u64) -> i64 {
        // Compare offsets from the monotonic clock, so that a jump of the local wall clock shows
        // immediately.
        let local_offset_ms = offset_ms(monotonic_us, wall_ms);
        let reachable = self.by_node.values().filter(|peer| self.phi(peer, monotonic_us) < PHI_MAX);
        let reachable = reachable.filter(|peer| peer.has_clock());
        let offsets = reachable.map(|peer| peer.skew_ms(local_offset_ms));
        let mut offsets: Vec<i64> = offsets.chain([0]).collect();
        offsets.sort_unstable();
        let (low, high) = (offsets[(offsets.len() - 1) / 2], offsets[offsets.len() / 2]);
        let (smaller_skew, larger_skew) = match low.unsigned_abs() <= high.unsigned_abs() {
            true => (low, high),
            false => (high, low),
        };
        // If the two middle clocks disagree, either could be wrong. Assume that the local clock is,
        // unless it was confirmed earlier and has not jumped since.
        let was_verified = self
            .verified_offset_ms
            .is_some_and(|verified| verified.abs_diff(local_offset_ms) <= SKEW_MAX_MS);
        if low.abs_diff(high) <= SKEW_MAX_MS || was_verified { smaller_skew } else { larger_skew }
    }

    /// Returns the cluster time in microseconds, or the local wall clock while that is unknown.
    pub fn wall_us(&self, monotonic_us: u64, wall_us: u64) -> u64 {
        self.cluster_time().wall_us(monotonic_us, wall_us).unwrap_or(wall_us)
    }

    /// Returns by how much the cluster time may be too early while no majority has confirmed it.
    /// New expiries add this, so that a slow clock cannot make a value expire before its time.
    pub fn time_uncertainty_ms(&self) -> u64 {
        self.uncertainty_ms
    }

    /// Returns the current estimate of the cluster time.
    pub fn cluster_time(&self) -> ClusterTime {
        match self.estimate {
            _ if self.member_count == Some(0) => ClusterTime::Local,
            Estimate::None => ClusterTime::Unknown,
            Estimate::Provisional(offset) | Estimate::Confirmed(offset) => {
                ClusterTime::Offset(offset)
            }
        }
    }

    /// Returns the time before which expired values may be purged, in milliseconds since 1970.
    ///
    /// A purge cannot be undone, so both the local clock and a confirmed cluster time must have
    /// passed it. The result is 0 if there is no confirmed cluster time.
    pub(crate) fn purge_horizon_ms(&self, monotonic_us: u64, wall_us: u64) -> u64 {
        match self.estimate {
            Estimate::Confirmed(_) => self.wall_us(monotonic_us, wall_us).min(wall_us) / 1000,
            Estimate::None | Estimate::Provisional(_) => 0,
        }
    }

    /// Returns how many milliseconds the local wall clock is ahead of the cluster time.
    ///
    /// The result is negative if the clock is behind, and `None` if the cluster time is unknown.
    pub fn own_clock_skew_ms(&self, monotonic_us: u64, wall_ms: u64) -> Option<i64> {
        match self.cluster_time() {
            ClusterTime::Unknown => None,
            ClusterTime::Local => Some(0),
            ClusterTime::Offset(offset) => {
                Some(offset_ms(monotonic_us, wall_ms).wrapping_sub(offset))
            }
        }
    }

    /// Like [`Peers::own_clock_skew_ms`], for a peer. Returns `None` if the peer is unreachable.
    pub fn peer_clock_skew_ms(&self, node: NodeId, monotonic_us: u64) -> Option<i64> {
        let ClusterTime::Offset(offset) = self.cluster_time() else { return None };
        let peer = self.by_node.get(&node).filter(|peer| peer.has_clock())?;
        (self.phi(peer, monotonic_us) < PHI_MAX).then(|| peer.skew_ms(offset))
    }

    fn clock_samples(&self, monotonic_us: u64, wall_ms: u64, member_count: usize) -> Samples {
        let local_offset_ms = offset_ms(monotonic_us, wall_ms);
        let clocks = vec![local_offset_ms];
        let mut samples = Samples { clocks, node_count: member_count + 1, ..Samples::default() };
        let members = self.by_node.values().filter(|peer| peer.is_member);
        for peer in members.filter(|peer| self.phi(peer, monotonic_us) < PHI_MAX) {
            if peer.has_clock() {
                samples.clocks.push(peer.offset_ms(local_offset_ms));
                samples.confirmed.extend(peer.clock.confirmed_offset_ms());
            } else {
                samples.is_incomplete = true;
            }
        }
        samples
    }

    /// Updates the cluster time and records whether most reachable clocks agree with the local one.
    /// To be called at every tick.
    pub fn check_clock(&mut self, monotonic_us: u64, wall_ms: u64) {
        let local_offset_ms = offset_ms(monotonic_us, wall_ms);
        if self.announced_offset_ms.is_none_or(|old| old.abs_diff(local_offset_ms) > JUMP_MS) {
            // The peers' samples of this clock are outdated, and their clocks may have jumped too.
            self.announced_offset_ms = Some(local_offset_ms);
            self.by_node.values_mut().for_each(|peer| peer.is_probe_due = true);
        }
        if let Some(member_count) = self.member_count {
            let samples = self.clock_samples(monotonic_us, wall_ms, member_count);
            let latest = samples.clocks.iter().copied().max();
            self.estimate = self.estimate.next(samples);
            self.uncertainty_ms = match (self.estimate, latest) {
                (Estimate::Provisional(offset), Some(latest)) => latest.abs_diff(offset),
                _ => 0,
            };
        }
        let reachable = self.by_node.values().filter(|peer| self.phi(peer, monotonic_us) < PHI_MAX);
        let agrees = |peer: &&Peer| {
            peer.has_clock() && peer.skew_ms(local_offset_ms).unsigned_abs() <= SKEW_MAX_MS
        };
        let (mut clock_count, mut agreeing_count) = (1, 1);
        for peer in reachable {
            clock_count += 1;
            agreeing_count += usize::from(agrees(&peer));
        }
        if agreeing_count > clock_count / 2 && agreeing_count > 1 {
            self.verified_offset_ms = Some(local_offset_ms);
        } else if clock_count - agreeing_count > clock_count / 2 {
            self.verified_offset_ms = None;
        }
    }

    /// Returns whether the local clock is accurate enough to order writes.
    pub fn can_trust_clock(&self, monotonic_us: u64, wall_ms: u64) -> bool {
        self.skew_ms(monotonic_us, wall_ms).unsigned_abs() <= SKEW_MAX_MS
    }

    /// Returns the suspicion level: -log10 of the probability that a live peer is silent for this
    /// long, assuming exponentially distributed heartbeat intervals.
    fn phi(&self, peer: &Peer, monotonic_us: u64) -> f64 {
        self.silence_us(peer, monotonic_us) as f64
            / (peer.mean_interval_us * std::f64::consts::LN_10)
    }

    /// Returns for how long this node has awaited a heartbeat from `peer`.
    fn silence_us(&self, peer: &Peer, monotonic_us: u64) -> u64 {
        // The first step after a pause runs before `tick` has detected the pause.
        let observed_us = monotonic_us.min(self.last_tick_us.saturating_add(PAUSE_THRESHOLD_US));
        if peer.is_awaited { observed_us.saturating_sub(peer.silent_since_us) } else { 0 }
    }
}

impl Peer {
    /// Creates the state for a peer that has not sent a heartbeat yet.
    fn new(monotonic_us: u64) -> Peer {
        Peer {
            silent_since_us: monotonic_us,
            is_awaited: true,
            version: None,
            is_probe_due: false,
            unanswered_count: 0,
            is_impaired: false,
            mean_interval_us: HEARTBEAT_US as f64,
            process: 0,
            sent_us: 0,
            overtaken_us: None,
            clock: PeerClock::default(),
            is_member: false,
            transits: Transits::default(),
        }
    }

    /// Returns the offset of the peer's wall clock. Late heartbeats make that clock look slow, by
    /// at most the round trip, so the result is the possible offset nearest to `expected_ms`.
    fn offset_ms(&self, expected_ms: i64) -> i64 {
        let error_ms = self.transits.round_trip_us().unwrap_or(0) / 1000;
        let measured_ms = self.clock.offset_ms();
        expected_ms.clamp(measured_ms, measured_ms.saturating_add_unsigned(error_ms))
    }

    /// Returns how far the peer's wall clock is ahead of a clock with the offset `reference_ms`.
    fn skew_ms(&self, reference_ms: i64) -> i64 {
        self.offset_ms(reference_ms).wrapping_sub(reference_ms)
    }

    /// Returns true once a heartbeat has supplied a reading of the peer's clocks.
    fn has_clock(&self) -> bool {
        self.transits.inbound_us().is_some()
    }
}
