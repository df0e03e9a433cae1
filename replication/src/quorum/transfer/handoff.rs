//! Hands off and drops the tablets (token ranges) that this node no longer replicates, one at a
//! time.
//!
//! The node runs a Merkle tree exchange with a current replica before it drops a tablet. This
//! preserves the writes that only this node acknowledged; the new replicas have copied all others.

use crate::base::ids::{Epoch, NodeId, TabletId};
use crate::base::planted::{Bug, planted};
use crate::cluster::Tablet;
use crate::engine::EngineContext;
use crate::quorum::exchange_request::{ExchangeOwner, ExchangeRequest};
use crate::quorum::io::{Io, StoreCalls, StoreResult};
use crate::quorum::message::{Message, StoreStatus};
use crate::quorum::records::tablet_span;
use crate::quorum::replica::Replica;
use crate::store::{Call, Reply, Table};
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
    empty: BTreeSet<TabletId>,
    /// Tablets that were dropped during this node's current incarnation, which may have assigned
    /// dots (write versions) in them.
    dropped: BTreeSet<TabletId>,
    is_busy: bool,
    /// The tablet tried last. Trying them in turn keeps a stuck one from blocking the others.
    last: Option<TabletId>,
    next_attempt_us: u64,
}

impl Handoffs {
    /// Updates the state of the tablets that this node replicates again.
    pub(crate) fn plan(&mut self, scope: &mut EngineContext<'_>) {
        for (id, tablet) in scope.keyspace().tablets() {
            if !tablet.members().contains(scope.node) {
                continue;
            }
            self.empty.remove(&id);
            if self.dropped.contains(&id) {
                // The tablet may come back without some writes of this incarnation. A later dot of
                // the same incarnation would wrongly claim to have seen them.
                self.dropped.clear();
                if !planted(Bug::IncarnationNotRenewed) {
                    scope.identity.end();
                }
            }
        }
    }

    pub(crate) fn tick(&mut self, scope: &mut EngineContext<'_>, io: &mut Io, replica: &Replica) {
        if !self.is_busy && self.next_attempt_us <= scope.now.steady_us {
            self.probe_next(scope, io, replica);
        }
    }

    /// Checks whether the next tablet of another node still has records here.
    fn probe_next(&mut self, scope: &mut EngineContext<'_>, io: &mut Io, replica: &Replica) {
        let is_candidate = |(id, tablet): &(TabletId, &Tablet)| {
            !tablet.members().contains(scope.node) && !self.empty.contains(id)
        };
        let mut following = scope.keyspace().tablets().filter(|(id, _)| Some(*id) > self.last);
        let next =
            following.find(is_candidate).or_else(|| scope.keyspace().tablets().find(is_candidate));
        let Some((tablet, _)) = next else { return self.back_off(scope) };
        self.last = Some(tablet);
        if replica.is_busy(scope, tablet) {
            // A job that began while this node was a replica may still add records.
            return self.back_off(scope);
        }
        self.is_busy = true;
        let call = Call::Scan(Table::Records(scope.id), tablet_span(scope, tablet), 0);
        self.calls.issue(scope, io, HandoffCall::Probe(tablet), call);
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
        scope: &mut EngineContext<'_>,
        io: &mut Io,
        replica: &Replica,
        call: HandoffCall,
        reply: StoreResult,
    ) -> Option<ExchangeRequest> {
        let (HandoffCall::Probe(tablet) | HandoffCall::Drop(tablet)) = call;
        let replicas = scope.members(tablet);
        let is_replica = replicas.contains(scope.node);
        match (call, reply) {
            (HandoffCall::Probe(_), _) if is_replica => self.is_busy = false,
            (HandoffCall::Probe(_), Ok(Reply::Page { entries, .. })) if entries.is_empty() => {
                self.empty.insert(tablet);
                // Most tablets are empty, so continue without waiting for the next tick.
                self.probe_next(scope, io, replica);
            }
            (HandoffCall::Probe(_), Ok(_)) => match replicas
                .all()
                .find(|it| scope.is_reachable(*it))
            {
                Some(peer) => {
                    return Some(ExchangeRequest { tablet, peer, owner: ExchangeOwner::Handoff });
                }
                None => self.back_off(scope),
            },
            (HandoffCall::Drop(_), Ok(_)) if !is_replica => {
                self.is_busy = false;
                self.empty.insert(tablet);
            }
            _ => self.back_off(scope),
        }
        None
    }

    /// Drops the tablet if a current replica now has all its records.
    pub(crate) fn on_exchanged(
        &mut self,
        scope: &mut EngineContext<'_>,
        io: &mut Io,
        replica: &mut Replica,
        tablet: TabletId,
        is_equal: bool,
    ) {
        // After a restart with an older epoch, this node would be a replica with an empty tablet.
        let is_epoch_stored = scope.is_current(tablet, scope.saved_epoch);
        if !is_equal
            || !is_epoch_stored
            || replica.is_busy(scope, tablet)
            || scope.members(tablet).contains(scope.node)
        {
            return self.back_off(scope);
        }
        self.dropped.insert(tablet);
        let changes = replica.tablets.drop_tablet(scope, tablet);
        self.calls.issue(
            scope,
            io,
            HandoffCall::Drop(tablet),
            Call::Write { changes, is_synced: false },
        );
    }

    /// Reports to a round leader whether this node has handed off all its records of the tablet.
    pub(crate) fn on_check(
        &self,
        scope: &mut EngineContext<'_>,
        from: NodeId,
        epoch: Epoch,
        id: u64,
        tablet: TabletId,
    ) {
        if scope.keyspace().has_tablet(tablet)
            && !scope.members(tablet).contains(scope.node)
            && scope.is_current(tablet, epoch)
        {
            let status = match self.empty.contains(&tablet) {
                true => StoreStatus::Stored { is_synced: false, is_superseded: false },
                false => StoreStatus::Failed,
            };
            scope.send(from, &Message::Replicated { id, status, siblings: None }.encode());
        }
    }

    fn back_off(&mut self, scope: &EngineContext<'_>) {
        self.is_busy = false;
        self.next_attempt_us = scope.now.steady_us + RETRY_US;
    }
}
