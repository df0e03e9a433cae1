//! Hands off and drops the tablets (token ranges) that this node no longer replicates, one at a
//! time in each shard.
//!
//! The node runs a Merkle tree exchange with 2 current replicas before it drops a tablet. This
//! preserves the writes that only a minority acknowledged; the new replicas have copied all others.
//! With a single exchange, a write that was on this node and on that replica would lose a copy.

use crate::base::ids::{Epoch, NodeId, TabletId};
use crate::base::planted::{Bug, planted};
use crate::cluster::Tablet;
use crate::protocol::EngineContext;
use crate::quorum::exchange_request::{ExchangeOwner, ExchangeRequest};
use crate::quorum::io::{Io, StoreCalls};
use crate::quorum::message::Message;
use crate::quorum::records::tablet_span;
use crate::quorum::replica::Replica;
use crate::quorum::split::Split;
use crate::storage::{ColumnFamily, PageLimits, StoreRequest, StoreResponse, StoreResult};
use std::collections::BTreeSet;

/// Pause after a failed step, or when no tablet needs a handoff.
const RETRY_US: u64 = 500_000;

/// The continuation of a store call.
#[derive(Clone, Copy, Debug)]
pub(crate) enum HandoffCall {
    /// Checks whether any record of the tablet is stored here.
    Probe(TabletId),
    /// Deletes the tablet.
    Drop(TabletId),
}

/// The progress of removing the tablets that belong to other nodes.
#[derive(Debug, Default)]
pub(crate) struct Handoffs {
    pub(crate) calls: StoreCalls<HandoffCall>,
    /// Tablets of other nodes that are known to have no records here.
    empty_tablets: BTreeSet<TabletId>,
    /// Tablets that were dropped during this node's current incarnation, which may have assigned
    /// dots (write versions) in them.
    dropped_tablets: BTreeSet<TabletId>,
    is_busy: bool,
    /// The replica for the second exchange of the current handoff, if that is still to come.
    second_peer: Option<NodeId>,
    /// The tablet tried last. Trying them in turn keeps a stuck one from blocking the others.
    last_tried: Option<TabletId>,
    next_attempt_us: u64,
}

impl Handoffs {
    /// Updates the state of the tablets that this node replicates again.
    pub(crate) fn plan(&mut self, cx: &mut EngineContext<'_>) {
        for (id, tablet) in cx.keyspace().tablets() {
            if !tablet.members().contains(cx.node) {
                continue;
            }
            self.empty_tablets.remove(&id);
            if self.dropped_tablets.contains(&id) {
                // The tablet may come back without some writes of this incarnation. A later dot of
                // the same incarnation would wrongly claim to have seen them.
                self.forget_dropped(cx);
            }
        }
    }

    /// Ends the incarnation if it has dropped tablets, so that they need not be remembered.
    pub(crate) fn forget_dropped(&mut self, cx: &mut EngineContext<'_>) {
        if !std::mem::take(&mut self.dropped_tablets).is_empty()
            && !planted(Bug::IncarnationNotRenewed)
        {
            cx.identity.end();
        }
    }

    /// Abandons the running handoff, and gives the children of each tablet its state.
    pub(crate) fn on_split(&mut self, split: Split) {
        let Handoffs { mut empty_tablets, mut dropped_tablets, .. } = std::mem::take(self);
        split.inherit_set(&mut empty_tablets);
        split.inherit_set(&mut dropped_tablets);
        *self = Handoffs { empty_tablets, dropped_tablets, ..Handoffs::default() };
    }

    pub(crate) fn tick(&mut self, io: &mut Io<'_, '_>, replica: &Replica) {
        let now_us = io.cx.now.steady_us;
        if !self.is_busy
            && self.next_attempt_us <= now_us
            && io.cx.shared.moves().allows_exchange(now_us)
        {
            self.probe_next(io, replica);
        }
    }

    /// Checks whether the next tablet of another node still has records here.
    fn probe_next(&mut self, io: &mut Io<'_, '_>, replica: &Replica) {
        let is_candidate = |(id, tablet): &(TabletId, &Tablet)| {
            !tablet.members().contains(io.cx.node)
                && io.cx.owns(*id)
                && !self.empty_tablets.contains(id)
        };
        let mut following =
            io.cx.keyspace().tablets().filter(|(id, _)| Some(*id) > self.last_tried);
        let next =
            following.find(is_candidate).or_else(|| io.cx.keyspace().tablets().find(is_candidate));
        let Some((tablet, _)) = next else { return self.back_off(io.cx) };
        self.last_tried = Some(tablet);
        if replica.is_busy(io.cx, tablet) {
            // A job that began while this node was a replica may still add records.
            return self.back_off(io.cx);
        }
        self.is_busy = true;
        let call = StoreRequest::Scan(
            ColumnFamily::Records(io.cx.id),
            tablet_span(io.cx, tablet),
            PageLimits::bytes(0),
        );
        self.calls.issue(io, HandoffCall::Probe(tablet), call);
    }

    /// Returns the tablet whose records a store call reads.
    pub(crate) fn tablet_of_call(&self, token: u64) -> Option<TabletId> {
        match self.calls.get(token)? {
            HandoffCall::Probe(tablet) => Some(*tablet),
            HandoffCall::Drop(_) => None,
        }
    }

    /// Continues a handoff. Returns the exchange that is needed if the tablet has records here.
    pub(crate) fn on_store_reply(
        &mut self,
        io: &mut Io<'_, '_>,
        replica: &Replica,
        call: HandoffCall,
        reply: StoreResult,
    ) -> Option<ExchangeRequest> {
        let (HandoffCall::Probe(tablet) | HandoffCall::Drop(tablet)) = call;
        let replicas = io.cx.members(tablet);
        let is_replica = replicas.contains(io.cx.node);
        match (call, reply) {
            (HandoffCall::Probe(_), _) if is_replica => self.is_busy = false,
            (HandoffCall::Probe(_), Ok(StoreResponse::Page { entries, .. }))
                if entries.is_empty() =>
            {
                self.empty_tablets.insert(tablet);
                // Most tablets are empty, so continue without waiting for the next tick.
                self.probe_next(io, replica);
            }
            (HandoffCall::Probe(_), Ok(_)) => {
                let mut reachable = replicas.all().filter(|node| io.cx.is_reachable(*node));
                if let Some(peer) = reachable.next() {
                    self.second_peer = reachable.next();
                    return Some(ExchangeRequest { tablet, peer, owner: ExchangeOwner::Handoff });
                }
                self.back_off(io.cx);
            }
            (HandoffCall::Drop(_), Ok(_)) if !is_replica => {
                self.is_busy = false;
                self.empty_tablets.insert(tablet);
            }
            _ => self.back_off(io.cx),
        }
        None
    }

    /// Returns the second exchange, or drops the tablet if the replicas now have all its records.
    pub(crate) fn on_exchanged(
        &mut self,
        io: &mut Io<'_, '_>,
        replica: &mut Replica,
        tablet: TabletId,
        is_equal: bool,
    ) -> Option<ExchangeRequest> {
        // After a restart with an older epoch, this node would be a replica with an empty tablet.
        let is_epoch_stored = io.cx.is_current(tablet, io.cx.saved_epoch);
        if !is_equal
            || !is_epoch_stored
            || replica.is_busy(io.cx, tablet)
            || io.cx.members(tablet).contains(io.cx.node)
        {
            self.back_off(io.cx);
            return None;
        }
        if let Some(peer) = self.second_peer.take() {
            if !io.cx.members(tablet).contains(peer) {
                self.back_off(io.cx);
                return None;
            }
            return Some(ExchangeRequest { tablet, peer, owner: ExchangeOwner::Handoff });
        }
        self.dropped_tablets.insert(tablet);
        let changes = replica.tablets.drop_tablet(io.cx, tablet);
        self.calls.issue(io, HandoffCall::Drop(tablet), StoreRequest::write(changes, false));
        None
    }

    /// Reports to a round leader whether this node has handed off all its records of the tablet.
    pub(crate) fn on_check(
        &self,
        cx: &mut EngineContext<'_>,
        from: NodeId,
        epoch: Epoch,
        id: u64,
        tablet: TabletId,
    ) {
        if cx.keyspace().has_tablet(tablet)
            && !cx.members(tablet).contains(cx.node)
            && cx.is_current(tablet, epoch)
        {
            cx.send(from, &Message::confirmation(id, self.is_complete(cx, tablet)).encode());
        }
    }

    /// Returns true unless this node is a former replica that may still have records of the tablet.
    pub(crate) fn is_complete(&self, cx: &EngineContext<'_>, tablet: TabletId) -> bool {
        cx.members(tablet).contains(cx.node) || self.empty_tablets.contains(&tablet)
    }

    fn back_off(&mut self, cx: &EngineContext<'_>) {
        self.is_busy = false;
        self.next_attempt_us = cx.now.steady_us + RETRY_US;
    }
}
