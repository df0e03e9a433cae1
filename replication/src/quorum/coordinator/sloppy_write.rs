//! The part of a coordinated write that concerns its substitutes.

use super::full_disks::FullDisks;
use super::substitutes::Substitutes;
use crate::base::ids::{NodeId, TabletId};
use crate::base::time::Timestamp;
use crate::protocol::EngineContext;
use crate::quorum::message::HoldTerms;
use crate::request::{Level, Write};
use crate::version::{Actor, CLOCK_MARGIN_MS, Conflict};
use bytes::Bytes;

/// The substitutes of a sloppy write.
#[derive(Debug)]
pub(super) struct SloppyWrite {
    /// This node is a substitute. It sends nothing to the replicas, which get the write through
    /// handbacks.
    pub(super) is_on_substitute: bool,
    pub(super) substitutes: Substitutes,
    /// See [`HoldTerms`].
    blind_keys: Vec<Bytes>,
    replaces_before: Timestamp,
}

impl SloppyWrite {
    /// Returns `None` if this node is to be a substitute, and the level does not allow that.
    pub(super) fn new(
        cx: &EngineContext<'_>,
        tablet: TabletId,
        write: &Write,
        actor: Actor,
    ) -> Option<SloppyWrite> {
        let is_on_substitute = actor == Actor::Substitute;
        let substitutes = match is_on_substitute {
            true => Substitutes::of_this_node(cx, tablet, write.level)?,
            false => Substitutes::default(),
        };
        let has_siblings = cx.keyspace().settings().conflict == Conflict::Siblings;
        let blind = write.entries.iter().filter(|entry| has_siblings && entry.seen.is_none());
        let mut blind_keys: Vec<Bytes> = blind.map(|entry| entry.key.stored().clone()).collect();
        blind_keys.sort_unstable();
        // This is 0 without a confirmed cluster time, so that a wrong clock replaces nothing.
        let now_ms = cx.peers.purge_horizon_ms(cx.now.steady_us, cx.now.wall_us);
        let margin_ms = CLOCK_MARGIN_MS + u64::from(write.age_ms.unwrap_or(0));
        let replaces_before = Timestamp::from_millis(now_ms.saturating_sub(margin_ms));
        Some(SloppyWrite { is_on_substitute, substitutes, blind_keys, replaces_before })
    }

    /// Returns the terms for the substitute of `replica`.
    pub(super) fn terms(&self, replica: NodeId) -> HoldTerms {
        let (blind_keys, replaces_before) = (self.blind_keys.clone(), self.replaces_before);
        HoldTerms { replica, blind_keys, replaces_before }
    }

    /// Returns true if the write can reach `replica`, and it has space.
    pub(super) fn can_write_to(
        &self,
        cx: &EngineContext<'_>,
        full_disks: &FullDisks,
        replica: NodeId,
    ) -> bool {
        !self.is_on_substitute && cx.is_reachable(replica) && !full_disks.contains(replica)
    }

    /// Assigns substitutes for the replicas that cannot store the write. `outcome` returns whether
    /// a node has stored it, if it has responded. Returns true if a substitute was added.
    pub(super) fn assign(
        &mut self,
        cx: &EngineContext<'_>,
        full_disks: &FullDisks,
        (tablet, level): (TabletId, Level),
        outcome: impl Fn(NodeId) -> Option<bool>,
    ) -> bool {
        let mut substitutes = std::mem::take(&mut self.substitutes);
        let is_absent = |node| !outcome(node).unwrap_or(self.can_write_to(cx, full_disks, node));
        let can_hold = |node| cx.is_reachable(node) && !full_disks.refuses_to_hold(cx, node);
        let is_usable = |node| outcome(node).unwrap_or(node == cx.node || can_hold(node));
        // Only a write that began on a substitute has a local job to hold it.
        let is_usable = |node| is_usable(node) && (node != cx.node || self.is_on_substitute);
        let has_added = substitutes.assign(cx, tablet, level, is_absent, is_usable);
        self.substitutes = substitutes;
        has_added
    }
}
