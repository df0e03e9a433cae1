//! Keeps a replica from adopting a watermark whose writes it lacks.
//!
//! A leader announces a watermark some time after its round. If this node has restarted from an
//! older copy of its disk, it no longer has the writes that the round saw here. With the watermark,
//! it would treat them as deleted, and anti-entropy would erase them from every replica. An
//! exchange with the leader restores them, and then adopts the leader's watermark.

use crate::base::ids::{NodeId, TabletId};
use crate::quorum::exchange_request::{ExchangeOwner, ExchangeRequest};
use std::collections::BTreeSet;

/// The exchanges that prove a watermark to be valid on this replica.
#[derive(Debug, Default)]
pub(super) struct CatchUps {
    /// The peers with which this process has completed an exchange of a tablet.
    exchanged: BTreeSet<(TabletId, NodeId)>,
    running: BTreeSet<TabletId>,
}

impl CatchUps {
    /// Returns true if this replica has the writes of every round that `leader` has completed. Such
    /// a round either included this process, or ended before it exchanged with the leader.
    pub(super) fn has_seen_rounds_of(&self, tablet: TabletId, leader: NodeId) -> bool {
        self.exchanged.contains(&(tablet, leader))
    }

    /// Returns the exchange that catches up with `peer`, unless one is running for the tablet.
    pub(super) fn start(&mut self, tablet: TabletId, peer: NodeId) -> Option<ExchangeRequest> {
        let owner = ExchangeOwner::CatchUp;
        self.running.insert(tablet).then_some(ExchangeRequest { tablet, peer, owner })
    }

    pub(super) fn on_finished(&mut self, tablet: TabletId, peer: NodeId, is_equal: bool) {
        self.running.remove(&tablet);
        if is_equal {
            self.exchanged.insert((tablet, peer));
        }
    }
}
