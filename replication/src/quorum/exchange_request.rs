//! A request for a Merkle tree exchange (a pairwise anti-entropy session). Parts of the engine
//! return it, and the `repair` module runs the exchange.

use crate::base::ids::{NodeId, TabletId};
use bytes::Bytes;

/// A request to make the records of `tablet` (a token range) equal on this node and `peer`.
#[derive(Debug)]
pub(crate) struct ExchangeRequest {
    pub(crate) tablet: TabletId,
    pub(crate) peer: NodeId,
    pub(crate) owner: ExchangeOwner,
}

impl ExchangeRequest {
    /// Returns whether the exchange counts against the node's limit on tablet moves.
    pub(crate) fn is_throttled(&self) -> bool {
        matches!(self.owner, ExchangeOwner::Copy(_) | ExchangeOwner::Handoff)
    }
}

/// The activity that receives the result of an exchange.
#[derive(Debug)]
pub(crate) enum ExchangeOwner {
    /// The repair round with this id.
    Round(u64),
    /// The incoming tablet copy with this id.
    Copy(u64),
    /// The handoff of a tablet that this node no longer replicates.
    Handoff,
    /// The adoption of a peer's watermark, which needs proof that this replica has its writes.
    CatchUp,
    /// The delivery of the tablet hint stored under this key.
    Hint(Bytes),
}
