//! Decides when the watermark of a tablet (a token range) may cover sloppy writes.
//!
//! A replica discards a write that is below its [`Watermark`] and that it does not hold, as purged.
//! A sloppy write may exist only on substitutes, which can be any nodes. So a round may include the
//! dots (write versions) of such writes only after these steps:
//!
//! 1. A replica reports them, because they keep a tombstone from being purged.
//! 2. The retry window passes. After that, no substitute accepts another attempt of those writes,
//!    which would revive a deleted value if the tombstone were gone.
//! 3. Every node of the cluster confirms that it holds no record of the tablet.
//!
//! Strict writes have other dots, so a node that is down does not delay their purging.

use crate::base::ids::{Epoch, NodeId, TabletId};
use crate::base::planted::{Bug, planted};
use crate::protocol::EngineContext;
use crate::quorum::io::Io;
use crate::quorum::message::Message;
use crate::quorum::peer_requests::Requester;
use crate::version::Watermark;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug)]
struct Candidate {
    watermark: Watermark,
    replica_set_epoch: Epoch,
    /// When to ask the nodes next.
    due_us: u64,
    /// Identifies the latest attempt to ask them.
    attempt: u64,
    /// The nodes that have confirmed in that attempt.
    confirmed: BTreeSet<NodeId>,
}

impl Candidate {
    fn is_confirmed(&self, cx: &EngineContext<'_>) -> bool {
        cx.cluster.nodes().all(|node| self.confirmed.contains(&node.id))
    }
}

/// The sloppy dots that the rounds of this node want to cover, by tablet.
#[derive(Debug, Default)]
pub(crate) struct SloppyDots {
    candidates: BTreeMap<TabletId, Candidate>,
}

impl SloppyDots {
    /// Starts the steps for `watermark`, unless they are under way for an earlier one.
    pub(super) fn propose(
        &mut self,
        cx: &EngineContext<'_>,
        tablet: TabletId,
        watermark: Watermark,
    ) {
        self.candidates.entry(tablet).or_insert_with(|| Candidate {
            watermark,
            replica_set_epoch: cx.members(tablet).since,
            due_us: cx.now.steady_us + retry_window_us(cx),
            attempt: 0,
            confirmed: BTreeSet::new(),
        });
    }

    /// Returns the dots that a round which starts now may cover. Discards them once the tablet's
    /// `watermark` does.
    pub(super) fn confirmed(
        &mut self,
        cx: &EngineContext<'_>,
        tablet: TabletId,
        watermark: &Watermark,
    ) -> Option<Watermark> {
        let candidate = self.candidates.get(&tablet)?;
        if watermark.covers_all(&candidate.watermark) {
            self.candidates.remove(&tablet);
            return None;
        }
        let is_current = candidate.replica_set_epoch == cx.members(tablet).since;
        let is_confirmed = candidate.is_confirmed(cx) || planted(Bug::HeldRecordsIgnored);
        (is_current && is_confirmed).then(|| candidate.watermark.clone())
    }

    /// Asks the nodes about the candidates that are due. `is_clear` answers for this node.
    pub(crate) fn tick(
        &mut self,
        io: &mut Io<'_, '_>,
        is_clear: impl Fn(TabletId, &Watermark) -> bool,
    ) {
        self.candidates.retain(|tablet, it| it.replica_set_epoch == io.cx.members(*tablet).since);
        for (&tablet, candidate) in &mut self.candidates {
            if candidate.due_us > io.cx.now.steady_us {
                continue;
            }
            candidate.due_us = io.cx.now.steady_us + retry_window_us(io.cx) / 4;
            let peers =
                io.cx.cluster.nodes().map(|node| node.id).filter(|node| *node != io.cx.node);
            let peers: Vec<NodeId> = peers.collect();
            if candidate.is_confirmed(io.cx)
                || !peers.iter().all(|node| io.cx.is_reachable(*node))
                || !is_clear(tablet, &candidate.watermark)
            {
                continue;
            }
            (candidate.attempt, candidate.confirmed) = (io.next_id(), BTreeSet::from([io.cx.node]));
            for peer in peers {
                let watermark = candidate.watermark.clone();
                let message = |id| Message::CheckHeld { id, tablet, watermark };
                io.request(peer, Requester::HeldCheck(candidate.attempt), message);
            }
        }
    }

    /// Records that `node` has confirmed in the attempt with this id.
    pub(super) fn on_confirmed(&mut self, attempt: u64, node: NodeId) {
        if let Some(candidate) = self.candidates.values_mut().find(|it| it.attempt == attempt) {
            candidate.confirmed.insert(node);
        }
    }
}

fn retry_window_us(cx: &EngineContext<'_>) -> u64 {
    u64::from(cx.keyspace().settings().retry_ms) * 1000
}
