//! Measures how long the messages of a peer are in transit, without synchronized clocks.
//!
//! A *transit* is the arrival time on the receiver's monotonic clock minus the send time on the
//! sender's: the latency plus the offset between the clocks. One direction therefore shows only
//! changes of the latency, and a lasting backlog looks like an offset. In the sum of both
//! directions, the offset cancels out.

use super::Peers;
use crate::base::ids::NodeId;
use serde::{Deserialize, Serialize};

/// The length of a window of samples. Old samples expire because the clocks drift.
const WINDOW_US: u64 = 5_000_000;
/// A window lasts until it has this many samples, so that a few delayed heartbeats of a rarely
/// probed peer do not become its baseline.
const SAMPLE_COUNT_MIN: u32 = 4;

/// Tells a node the shortest recent transit of its heartbeats to the sender.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(crate) struct Echo {
    /// The process that sent those heartbeats.
    process: u64,
    transit_us: i64,
}

/// The shortest recent transits between this process and one process of a peer.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Transits {
    /// From the peer, in the current window and in the previous one.
    inbound_us: [Option<i64>; 2],
    window_end_us: u64,
    sample_count: u32,
    /// To the peer, from its latest [`Echo`].
    outbound_us: Option<i64>,
}

fn transit_us(monotonic_us: u64, sent_us: u64) -> i64 {
    (monotonic_us as i64).wrapping_sub(sent_us as i64)
}

impl Transits {
    /// Records a heartbeat that arrived at `monotonic_us`.
    pub(super) fn record(&mut self, monotonic_us: u64, sent_us: u64) {
        self.sample_count = self.sample_count.saturating_add(1);
        if monotonic_us >= self.window_end_us && self.sample_count >= SAMPLE_COUNT_MIN {
            (self.sample_count, self.window_end_us) = (0, monotonic_us + WINDOW_US);
            self.inbound_us = [None, self.inbound_us[0]];
        }
        let sample_us = transit_us(monotonic_us, sent_us);
        self.inbound_us[0] = Some(self.inbound_us[0].map_or(sample_us, |it| it.min(sample_us)));
    }

    /// Returns the shortest recent transit from the peer, or `None` before its first heartbeat.
    pub(super) fn inbound_us(&self) -> Option<i64> {
        self.inbound_us.into_iter().flatten().min()
    }

    /// Returns the shortest recent round trip, or `None` before the peer's first [`Echo`].
    pub(super) fn round_trip_us(&self) -> Option<u64> {
        // The sum is too small for a few seconds after one of the clocks was suspended.
        Some(self.inbound_us()?.saturating_add(self.outbound_us?).max(0).unsigned_abs())
    }
}

impl Peers {
    /// Returns how much longer a message was in transit than the fastest recent heartbeat.
    ///
    /// `process` identifies the sender's process by its first incarnation number, and `sent_us` is
    /// the send time on that process's monotonic clock. Returns `None` if no heartbeat has arrived
    /// from that process, or if one has arrived from a later process.
    pub fn delay_us(
        &self,
        node: NodeId,
        process: u64,
        monotonic_us: u64,
        sent_us: u64,
    ) -> Option<u64> {
        let peer = self.by_node.get(&node).filter(|peer| peer.process == process)?;
        let delay_us =
            transit_us(monotonic_us, sent_us).saturating_sub(peer.transits.inbound_us()?);
        Some(delay_us.max(0).unsigned_abs())
    }

    /// Returns the shortest recent round trip to `node`, if it is known. It bounds the latency of
    /// the fastest recent heartbeat, which [`Peers::delay_us`] leaves out.
    pub(crate) fn round_trip_us(&self, node: NodeId) -> Option<u64> {
        self.by_node.get(&node)?.transits.round_trip_us()
    }

    /// Returns the echo for the next heartbeat to `node`, or `None` before the first one from it.
    pub(crate) fn echo(&self, node: NodeId) -> Option<Echo> {
        let peer = self.by_node.get(&node)?;
        Some(Echo { process: peer.process, transit_us: peer.transits.inbound_us()? })
    }

    /// Records the echo in the heartbeat that was just recorded for `node`, unless it refers to the
    /// clock of another process than `local_process`.
    pub(crate) fn record_echo(&mut self, node: NodeId, local_process: u64, echo: Echo) {
        if let Some(peer) = self.by_node.get_mut(&node).filter(|_| echo.process == local_process) {
            peer.transits.outbound_us = Some(echo.transit_us);
        }
    }
}
