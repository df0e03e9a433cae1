//! Enables sloppy quorums once every node understands them.
//!
//! Version 0.1.0 would ignore their messages, and could purge the writes that substitutes hold. So
//! nodes report their support in the last byte of each heartbeat, which that version ignores. The
//! decision is stored, because it must hold after a restart while other nodes are down.

use crate::base::ids::NodeId;
use crate::cluster::Cluster;
use std::collections::BTreeMap;

/// The system key that exists once sloppy quorums are enabled.
pub(super) const SLOPPY_KEY: &[u8] = b"sloppy";

// The flags in the last byte of a heartbeat.
const IS_SUPPORTED: u8 = 1;
const IS_ENABLED: u8 = 2;
/// The sender answers probes, and understands deltas and load reports.
pub(super) const ANSWERS_PROBES: u8 = 4;
/// The heartbeat is a probe.
pub(super) const IS_PROBE: u8 = 8;
/// The sender considers the receiver unreachable.
pub(super) const IS_UNANSWERED: u8 = 16;
/// The sender is [impaired](super::Node::set_impaired).
pub(super) const IS_IMPAIRED: u8 = 32;
/// The sender serves digests, and pages with [`PageLimits`](crate::storage::PageLimits).
pub(super) const SERVES_DIGESTS: u8 = 64;
/// The sender understands the messages that claim the terms of many Raft groups, and those that
/// acknowledge many quorum writes.
pub(super) const ACCEPTS_BATCHES: u8 = 128;

/// Reads the flags from the bytes after a heartbeat. The cluster time, if present, precedes them
/// and takes 8 bytes.
pub(super) fn flags_of(trailer: &[u8]) -> u8 {
    trailer.get(trailer.len() / 8 * 8).copied().unwrap_or(0)
}

/// The optional protocol features of this node and its peers.
#[derive(Debug, Default)]
pub(super) struct Features {
    pub(super) is_enabled: bool,
    /// The flags in each peer's latest heartbeat.
    flags: BTreeMap<NodeId, u8>,
}

impl Features {
    /// Returns the byte to append to a heartbeat.
    pub(super) fn trailer(&self) -> u8 {
        IS_SUPPORTED
            | ANSWERS_PROBES
            | SERVES_DIGESTS
            | ACCEPTS_BATCHES
            | (u8::from(self.is_enabled) * IS_ENABLED)
    }

    /// Records the flags of a heartbeat from `peer`.
    pub(super) fn record(&mut self, peer: NodeId, flags: u8) {
        self.flags.insert(peer, flags);
    }

    /// Enables sloppy quorums if all nodes support them, and disables them if an older node has
    /// joined since. Returns true if that has changed.
    pub(super) fn update(&mut self, node: NodeId, cluster: &Cluster) -> bool {
        self.flags.retain(|peer, _| cluster.node(*peer).is_some());
        if cluster.node(node).is_none() {
            return false;
        }
        let has = |peer, flag| self.flags.get(&peer).is_some_and(|flags| flags & flag != 0);
        let mut peers = cluster.nodes().map(|peer| peer.id).filter(|peer| *peer != node);
        let is_enabled = self.flags.keys().all(|peer| has(*peer, IS_SUPPORTED))
            && (self.is_enabled
                || self.flags.keys().any(|peer| has(*peer, IS_ENABLED))
                || peers.all(|peer| has(peer, IS_SUPPORTED)));
        std::mem::replace(&mut self.is_enabled, is_enabled) != is_enabled
    }
}
