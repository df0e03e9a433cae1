//! Control messages, which nodes exchange independently of any keyspace: heartbeats, gossip and the
//! cluster state.

use super::io::Io;
use crate::base::coding::put_postcard;
use crate::base::ids::{Epoch, KeyspaceId, NodeId};
use crate::membership::{Heartbeat, LoadReport};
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
    // Version 0.1.0 cannot decode the following variants, so it is never sent them.
    /// A heartbeat with the sender's load.
    HeartbeatWithLoad(Heartbeat, LoadReport),
    /// The recent changes of the cluster state.
    Deltas(Deltas),
    /// Requests the whole cluster state, because the deltas did not apply.
    NeedsState,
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
