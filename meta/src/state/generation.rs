//! Generations of the metadata group. A cluster starts in generation 0, and each recovery from a
//! lost majority starts a higher one.
//!
//! The epochs, Raft terms and log indexes of a generation all start at [`Generation::base`]. They
//! therefore exceed everything that the old voters have committed or will ever commit, and the
//! usual rules of Raft and of the replication layer prefer the recovered state.

use treering_replication::base::ids::{Epoch, NodeId};

/// The range of epochs, terms and log indexes that belongs to one generation.
const STRIDE: u64 = 10_000_000_000;
/// The last digits of a generation identify the node that started it.
const NODE_MODULUS: u64 = 1000;

/// The number of a generation.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) struct Generation(pub(crate) u64);

impl Generation {
    /// Returns the generation that `epoch` belongs to.
    pub(crate) fn of(epoch: Epoch) -> Generation {
        Generation(epoch.0 / STRIDE)
    }

    /// Returns the generation that `node` starts, given the highest epoch or term in use. Two nodes
    /// that recover concurrently choose different generations, so one of them fences the other.
    pub(crate) fn after(highest: u64, node: NodeId) -> Generation {
        let round = highest / STRIDE / NODE_MODULUS + 1;
        Generation(round * NODE_MODULUS + node.0 % NODE_MODULUS)
    }

    /// Returns the first epoch, term and log index of this generation.
    pub(crate) fn base(self) -> u64 {
        self.0 * STRIDE
    }
}
