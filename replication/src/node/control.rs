//! Control messages, which nodes exchange independently of any keyspace: heartbeats, gossip and the
//! cluster state.

use super::io::Io;
use crate::base::coding::put_postcard;
use crate::base::ids::{Epoch, KeyspaceId, NodeId};
use crate::cluster::ClusterVersion;
use crate::membership::{Echo, Heartbeat, LoadReport};
use crate::protocol::put_envelope;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

#[derive(Debug, Deserialize, Serialize)]
pub(super) enum Control {
    /// Shows that the sender is alive, and carries its clocks.
    Heartbeat(Heartbeat),
    /// A packet of the SWIM gossip protocol.
    Gossip(Bytes),
    /// Requests the cluster state, because the sender's epoch is older than the recipient's.
    Behind,
    /// The encoded cluster state.
    Cluster(Bytes),
    // The following variants require `Feature::Probes` or `Feature::Deltas`.
    /// A heartbeat with the sender's load.
    HeartbeatWithLoad(Heartbeat, LoadReport),
    /// The recent changes of the cluster state.
    Deltas(Deltas),
    /// Requests the whole cluster state, because the deltas did not apply.
    NeedsState,
    /// A heartbeat from which the recipient learns the round trip. Requires `Feature::RoundTrips`.
    HeartbeatWithEcho(Heartbeat, Option<LoadReport>, Echo),
}

// The flags in the byte after a heartbeat. 0.1.0 neither sends nor reads it.
/// The sender has seen every node support cluster version 2.
pub(super) const ALL_SUPPORT_V2: u8 = 2;
/// The heartbeat is a probe.
pub(super) const IS_PROBE: u8 = 8;
/// The sender considers the receiver unreachable.
pub(super) const IS_UNANSWERED: u8 = 16;
/// The sender is [impaired](super::Node::set_impaired).
pub(super) const IS_IMPAIRED: u8 = 32;
/// The flags that 0.2.0 always sets, one for each of its features.
const V2_FLAGS: u8 = 1 | 4 | 64;
/// The flags that 0.3.0 and all later releases always set.
pub(super) const V3_FLAGS: u8 = V2_FLAGS | 128;

/// Reads the flags from the bytes after a heartbeat. The cluster time, if present, precedes them
/// and takes 8 bytes.
pub(super) fn flags_of(trailer: &[u8]) -> u8 {
    trailer.get(trailer.len() / 8 * 8).copied().unwrap_or(0)
}

/// Returns the version that the sender of `flags` supports at least.
pub(super) fn version_of(flags: u8) -> ClusterVersion {
    match flags {
        _ if flags & V3_FLAGS == V3_FLAGS => ClusterVersion::V3,
        _ if flags & V2_FLAGS == V2_FLAGS => ClusterVersion::V2,
        _ => ClusterVersion::V1,
    }
}

/// Consecutive deltas that lead to the sender's epoch.
#[derive(Debug, Deserialize, Serialize)]
pub(super) struct Deltas {
    /// The epoch that each delta leads to, and the delta.
    pub(super) steps: Vec<(Epoch, Bytes)>,
    /// The checksum of the resulting state.
    pub(super) checksum: u64,
}

impl Control {
    /// Encodes the message of a node that is at `epoch`.
    pub(super) fn encode(&self, epoch: Epoch) -> Vec<u8> {
        let mut bytes = Vec::new();
        put_envelope(&mut bytes, epoch, KeyspaceId(0));
        put_postcard(&mut bytes, self);
        bytes
    }

    pub(super) fn send(&self, io: &mut Io, to: NodeId, epoch: Epoch) {
        io.outputs.send(to, self.encode(epoch).into());
    }
}

#[cfg(feature = "sim")]
impl crate::base::coding::Reencode {
    /// Re-encodes a control message, without its envelope and trailer.
    pub fn control_message(bytes: &Bytes) -> Option<Vec<u8>> {
        postcard::to_allocvec(&postcard::from_bytes::<Control>(bytes).ok()?).ok()
    }
}
