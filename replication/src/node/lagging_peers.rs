//! Decides when to send the cluster state, or its deltas, to a peer that is behind.
//!
//! During rebalancing some peer is always a few epochs behind, and the metadata log updates it
//! within milliseconds. A large state is therefore sent only to a peer that makes no progress.

use crate::base::ids::{Epoch, NodeId};
use std::collections::BTreeMap;

/// A state of up to this many tablets takes a few KiB and is sent without delay.
const SMALL_TABLET_COUNT_MAX: usize = 512;
/// Minimum interval between two copies of a small state to one peer.
const SMALL_INTERVAL_US: u64 = 50_000;
/// A large state is sent after the peer has stayed at one epoch for this long.
const STALL_US: u64 = 1_000_000;
/// The interval between repeated copies doubles up to this value.
const BACKOFF_MAX_US: u64 = 16_000_000;

/// Up to this many tablets, verifying a delta is cheap enough to do for every epoch.
const PROMPT_TABLET_COUNT_MAX: usize = 8192;

#[derive(Debug)]
struct LaggingPeer {
    epoch: Epoch,
    due_us: u64,
    backoff_us: u64,
}

/// The peers that have reported an older epoch.
#[derive(Debug, Default)]
pub(super) struct LaggingPeers {
    peers: BTreeMap<NodeId, LaggingPeer>,
    /// The latest epoch that each peer was sent without delay.
    prompted: BTreeMap<NodeId, Epoch>,
}

impl LaggingPeers {
    /// Returns true once per `epoch` of this node for a `peer` that lacks it.
    pub(super) fn should_prompt(
        &mut self,
        peer: NodeId,
        epoch: Epoch,
        tablet_count: usize,
    ) -> bool {
        tablet_count <= PROMPT_TABLET_COUNT_MAX && self.prompted.insert(peer, epoch) != Some(epoch)
    }

    /// Records that `peer` is at the outdated `epoch`. Returns whether to send it the state, which
    /// has `tablet_count` tablets.
    pub(super) fn should_send(
        &mut self,
        now_us: u64,
        peer: NodeId,
        epoch: Epoch,
        tablet_count: usize,
    ) -> bool {
        let is_small = tablet_count <= SMALL_TABLET_COUNT_MAX;
        let due_us = if is_small { now_us } else { now_us + STALL_US };
        let initial_state = || LaggingPeer { epoch, due_us, backoff_us: STALL_US };
        let state = self.peers.entry(peer).or_insert_with(initial_state);
        if !is_small && epoch > state.epoch {
            *state = initial_state();
        }
        if now_us < state.due_us {
            return false;
        }
        state.backoff_us = (2 * state.backoff_us).min(BACKOFF_MAX_US);
        state.due_us = now_us + if is_small { SMALL_INTERVAL_US } else { state.backoff_us };
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the times, in ms, at which a peer that reports every 100 ms for 10 s gets the state.
    fn send_times_ms(tablet_count: usize, epoch_at: fn(u64) -> u64) -> Vec<u64> {
        let mut lagging_peers = LaggingPeers::default();
        let mut should_send = |ms: &u64| {
            lagging_peers.should_send(ms * 1000, NodeId(2), Epoch(epoch_at(*ms)), tablet_count)
        };
        (0..10_000).step_by(100).filter(&mut should_send).collect()
    }

    #[test]
    fn large_state_goes_only_to_a_stalled_peer() {
        assert_eq!(send_times_ms(10_000, |ms| ms / 500), [0; 0]);
        assert_eq!(send_times_ms(10_000, |_| 7), [1000, 3000, 7000]);
        assert_eq!(send_times_ms(256, |ms| ms / 500).len(), 100);
    }
}
