//! Keeps processes out of the cluster that have a valid node ID but must not act under it:
//!
//! - old voters, whose [`Generation`] a recovery has ended;
//! - stale copies, whose disk lacks a progress mark (see [`Marks`]);
//! - duplicates, which are not at the node's address. That address changes only after the old one
//!   has stopped responding;
//! - binaries that do not support the cluster version. A node that stops before it has stored a
//!   raise can still start on its old release.
//!
//! Every Raft message, proposal, link and `Hello` carries a [`Stamp`] that describes the sending
//! process. Nodes of the first release send none.

use crate::net::addresses::Addresses;
use crate::net::protocol::{PROTOCOL, version_of};
use crate::state::MetaState;
use crate::state::generation::Generation;
use crate::storage::marks::Marks;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::watch;
use treering_dataplane::base::wire::peer::Stamp;
use treering_replication::base::ids::NodeId;
use treering_replication::cluster::{ClusterVersion, Feature};

/// Stamps this node's messages, and checks the stamps of its peers.
pub struct Fence {
    node: NodeId,
    /// The peer address of this process, or empty if it is unknown.
    address: String,
    addresses: Arc<Addresses>,
    pub(crate) marks: Marks,
    state: watch::Receiver<Arc<MetaState>>,
    /// The highest generation of any admitted peer. It may not have reached the state yet.
    seen_generation: AtomicU64,
}

impl Fence {
    pub(crate) fn new(
        node: NodeId,
        address: String,
        addresses: Arc<Addresses>,
        marks: Marks,
        state: watch::Receiver<Arc<MetaState>>,
    ) -> Fence {
        Fence { node, address, addresses, marks, state, seen_generation: AtomicU64::new(0) }
    }

    fn generation(&self) -> u64 {
        Generation::of(self.state.borrow().cluster.epoch()).0
    }

    pub(crate) fn cluster_version(&self) -> ClusterVersion {
        self.state.borrow().cluster.version()
    }

    /// Returns the stamp for this node's next message.
    pub fn stamp(&self) -> Stamp {
        Stamp {
            node: self.node.0,
            generation: self.generation(),
            run: self.marks.run,
            history: self.marks.history(),
            address: self.address.clone(),
            protocol: PROTOCOL,
        }
    }

    /// Returns true if the sender has missed a recovery. It is either an old voter, or a survivor
    /// that has yet to receive the recovered state.
    pub fn is_outdated(&self, stamp: Option<&Stamp>) -> bool {
        let generation = stamp.map_or(0, |stamp| stamp.generation);
        generation < self.generation().max(self.seen_generation.load(Ordering::Relaxed))
    }

    /// Returns true if messages with this stamp may take effect, and if so records its progress.
    pub fn admit(&self, stamp: Option<&Stamp>) -> bool {
        let (required, protocol) = (self.cluster_version(), stamp.map_or(0, |it| it.protocol));
        let is_too_old = required.allows(Feature::Fencing) && version_of(protocol) < required;
        if is_too_old || self.is_outdated(stamp) || self.marks.is_stale(stamp) {
            return false;
        }
        let Some(stamp) = stamp else { return true };
        let known = self.addresses.get(NodeId(stamp.node)).filter(|_| !stamp.address.is_empty());
        if known.is_some_and(|known| known.peer != stamp.address) {
            return false;
        }
        self.seen_generation.fetch_max(stamp.generation, Ordering::Relaxed);
        self.marks.record(stamp);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use treering_dataplane::base::clock::Clock;
    use treering_lsm::{Db, Options};

    #[test]
    fn older_binary_is_fenced_once_the_upgrade_is_finalized() {
        let directory = tempfile::tempdir().unwrap();
        let db = Db::open(directory.path(), Options::default()).unwrap();
        let marks = Marks::load(db.clone(), db.default_keyspace().clone(), Clock::start()).unwrap();
        let (sender, state) = watch::channel(Arc::<MetaState>::default());
        let addresses = Arc::new(Addresses::new(state.clone()));
        let fence = Fence::new(NodeId(1), String::new(), addresses, marks, state);
        let stamp = |protocol| Some(Stamp { node: 2, protocol, ..Stamp::default() });
        for (version, expected) in
            [(ClusterVersion::V3, [true; 3]), (ClusterVersion::NEWEST, [false, false, true])]
        {
            sender.send_modify(|state| Arc::make_mut(state).cluster.raise(version));
            let stamps = [None, stamp(0), stamp(PROTOCOL)];
            assert_eq!(stamps.map(|it| fence.admit(it.as_ref())), expected, "{version}");
        }
    }
}
