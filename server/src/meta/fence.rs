//! Keeps processes out of the cluster that have a valid node ID but must not act under it.
//!
//! Every Raft message, proposal, link and `Hello` carries a [`Stamp`] that describes the sending
//! process. Nodes of the first release send none.

use super::generation::Generation;
use super::state::MetaState;
use crate::base::wire::peer::Stamp;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::watch;
use treering_replication::base::ids::NodeId;

/// Stamps this node's messages, and checks the stamps of its peers.
pub(crate) struct Fence {
    node: NodeId,
    state: watch::Receiver<Arc<MetaState>>,
    /// The highest generation of any admitted peer. It may not have reached the state yet.
    seen_generation: AtomicU64,
}

impl Fence {
    pub(super) fn new(node: NodeId, state: watch::Receiver<Arc<MetaState>>) -> Fence {
        Fence { node, state, seen_generation: AtomicU64::new(0) }
    }

    fn generation(&self) -> u64 {
        Generation::of(self.state.borrow().cluster.epoch()).0
    }

    /// Returns the stamp for this node's next message.
    pub(crate) fn stamp(&self) -> Stamp {
        Stamp { node: self.node.0, generation: self.generation() }
    }

    /// Returns true if the sender has missed a recovery. It is either an old voter, or a survivor
    /// that has yet to receive the recovered state.
    pub(crate) fn is_outdated(&self, stamp: Option<&Stamp>) -> bool {
        let generation = stamp.map_or(0, |stamp| stamp.generation);
        generation < self.generation().max(self.seen_generation.load(Ordering::Relaxed))
    }

    /// Returns true if messages with this stamp may take effect.
    pub(crate) fn admit(&self, stamp: Option<&Stamp>) -> bool {
        if self.is_outdated(stamp) {
            return false;
        }
        let Some(stamp) = stamp else { return true };
        self.seen_generation.fetch_max(stamp.generation, Ordering::Relaxed);
        true
    }
}
