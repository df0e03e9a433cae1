//! Background repair: brings replicas back in sync after missed writes or corruption.
//!
//! Repair works on one tablet (token range) at a time. A tablet's watermark covers the writes that
//! all its replicas have received.
//!
//! | module | job |
//! | --- | --- |
//! | `hints` | delivers the writes that a replica missed |
//! | `exchange`, `merkle` | the initiating and the responding side of a Merkle tree comparison |
//! | `tree` | the Merkle tree of a tablet |
//! | `refine` | recomputes the leaves of a tablet after a split |
//! | `round` | runs exchanges among all replicas of a tablet and establishes a watermark |
//! | `pace` | spaces the rounds by their cost |
//! | `sloppy_dots` | decides when a watermark may cover sloppy writes |
//! | `catch_up` | checks that this replica has the writes below a peer's watermark |
//! | `purge` | removes the tombstones below a watermark |
//! | `scrub`, `rebuild` | find corrupt tablets and replace them |
//! | `source_check` | delays a rebuild until other replicas can supply the tablet |
//!
//! [`Repair`] connects these parts, and returns a [`RepairOutcome`] for anything that concerns the
//! rest of the engine.

mod catch_up;
mod exchange;
mod hints;
mod merkle;
mod pace;
mod purge;
pub(super) mod rebuild;
mod refine;
mod round;
mod scrub;
mod sloppy_dots;
mod source_check;
mod tree;

pub(super) use merkle::{CompareRequest, DigestRequest};
pub(super) use purge::PurgeRequest;

use crate::base::ids::{NodeId, TabletId};
use crate::protocol::EngineContext;
use crate::quorum::exchange_request::{ExchangeOwner, ExchangeRequest};
use crate::quorum::io::Io;
use crate::quorum::message::{Message, StoreStatus};
use crate::quorum::peer_requests::{CompletedRequest, PeerResponse, Requester, RoundReport};
use crate::quorum::records::DecodedRecords;
use crate::quorum::replica::{JobOwner, Replica, TabletStates};
use crate::quorum::split::Split;
use crate::storage::StoreResult;
use crate::version::Dot;
use catch_up::CatchUps;
use exchange::{Exchanges, FinishedExchange};
use hints::Hints;
use merkle::MerkleServer;
use purge::{FinishedPurge, Purges};
use rebuild::Rebuilds;
use refine::Refiner;
use round::Rounds;
use scrub::Scrubber;

/// An event that another part of the engine has to handle.
#[derive(Debug)]
pub(super) enum RepairOutcome {
    /// An exchange for the incoming copy `id` has ended.
    CopyExchanged { id: u64, source: NodeId, is_equal: bool },
    /// An exchange for the handoff of a tablet has ended.
    HandoffExchanged { tablet: TabletId, is_equal: bool },
    /// A purge has ended. [`Repair::report_purge`] needs the coordinator's state to report it.
    Purged(FinishedPurge),
    /// The store has dropped a corrupt tablet, or has failed to.
    TabletDropped { tablet: TabletId, has_succeeded: bool },
}

/// The state of all background repair on this node.
#[derive(Debug, Default)]
pub(super) struct Repair {
    pub(super) hints: Hints,
    pub(super) exchanges: Exchanges,
    pub(super) merkle: MerkleServer,
    pub(super) rounds: Rounds,
    pub(super) purges: Purges,
    pub(super) scrubber: Scrubber,
    pub(super) rebuilds: Rebuilds,
    pub(super) refiner: Refiner,
    catch_ups: CatchUps,
}

impl Repair {
    pub(super) fn store_call_count(&self) -> usize {
        self.hints.calls.len()
            + self.exchanges.calls.len()
            + self.merkle.calls.len()
            + self.purges.calls.len()
            + self.scrubber.calls.len()
            + self.rebuilds.calls.len()
            + self.refiner.calls.len()
    }

    /// Abandons the work on the old tablets. Its responses are ignored, as their ids are unknown.
    pub(super) fn on_split(&mut self, split: Split) {
        self.hints.on_split();
        self.rebuilds.on_split(split);
        self.exchanges.reset();
        self.rounds.reset();
        self.purges.reset();
        self.refiner.reset();
        (self.merkle, self.scrubber, self.catch_ups) = Default::default();
    }

    /// Returns the tablet whose data a store call reads.
    pub(super) fn tablet_of_call(&self, token: u64) -> Option<TabletId> {
        (self.exchanges.tablet_of_call(token))
            .or_else(|| self.merkle.tablet_of_call(token))
            .or_else(|| self.purges.calls.get(token).copied())
            .or_else(|| self.scrubber.calls.get(token).copied())
            .or_else(|| self.refiner.tablet_of_call(token))
    }

    /// Handles a store reply. Ignores tokens that repair did not issue.
    pub(super) fn on_store_reply(
        &mut self,
        io: &mut Io<'_, '_>,
        replica: &mut Replica,
        token: u64,
        reply: StoreResult,
    ) -> Option<RepairOutcome> {
        if let Some(call) = self.exchanges.calls.take(token) {
            let finished = self.exchanges.on_store_reply(io, call, reply)?;
            return self.on_exchange_finished(io, replica, finished);
        } else if let Some(tablet) = self.purges.calls.take(token) {
            return self
                .purges
                .on_store_reply(io, replica, tablet, reply)
                .map(RepairOutcome::Purged);
        } else if let Some(tablet) = self.rebuilds.calls.take(token) {
            self.rebuilds.on_dropped(io.cx, &mut replica.tablets, tablet, reply.is_ok());
            return Some(RepairOutcome::TabletDropped { tablet, has_succeeded: reply.is_ok() });
        } else if let Some(call) = self.hints.calls.take(token) {
            let request = self.hints.on_store_reply(io, call, reply);
            self.exchanges.start(io, request);
        } else if let Some(call) = self.merkle.calls.take(token) {
            self.merkle.on_store_reply(io, &replica.tablets, call, reply);
        } else if let Some(call) = self.refiner.calls.take(token) {
            self.refiner.on_store_reply(io, &mut replica.tablets.leaves, call, reply);
        } else if self.scrubber.calls.take(token).is_some() {
            self.scrubber.on_store_reply(reply);
        }
        None
    }

    /// Handles the response to a peer request that repair sent.
    pub(super) fn on_response(
        &mut self,
        io: &mut Io<'_, '_>,
        replica: &mut Replica,
        completed: CompletedRequest,
    ) -> Option<RepairOutcome> {
        let (peer, is_acknowledged) = (completed.peer, completed.is_acknowledged());
        match completed.requester {
            Requester::Exchange => {
                let finished = self.exchanges.on_response(io, replica, completed)?;
                return self.on_exchange_finished(io, replica, finished);
            }
            Requester::Hints => self.hints.on_response(io, &completed),
            Requester::RoundBegin(id) => {
                let report = match completed.response {
                    Some(PeerResponse::RoundBegun(report)) => Some(report),
                    _ => None,
                };
                let request = self.rounds.on_report(io, replica, id, report);
                self.exchanges.start(io, request);
            }
            Requester::RoundHandoffCheck(id) => {
                let request =
                    self.rounds.on_handoff_checked(io, replica, id, peer, is_acknowledged);
                self.exchanges.start(io, request);
            }
            Requester::RoundSync(id) => self.rounds.on_synced(io.cx, id, is_acknowledged),
            Requester::HeldCheck(id) if is_acknowledged => {
                self.rounds.sloppy_dots.on_confirmed(id, peer)
            }
            Requester::HeldCheck(_) => {}
            other => unreachable!("{other:?} is not a repair request"),
        }
        None
    }

    /// Handles the result of a replica job that repair submitted.
    pub(super) fn on_job_finished(
        &mut self,
        io: &mut Io<'_, '_>,
        replica: &mut Replica,
        (job_id, owner): (u64, JobOwner),
        status: StoreStatus,
        records: DecodedRecords,
    ) -> Option<RepairOutcome> {
        match owner {
            JobOwner::Exchange => {
                let finished = self.exchanges.on_merged(io, job_id, status, records)?;
                self.on_exchange_finished(io, replica, finished)
            }
            JobOwner::Purge(tablet) => {
                self.purges.on_purged(io, tablet, &records).map(RepairOutcome::Purged)
            }
            JobOwner::RoundSync(id) => {
                self.rounds.on_synced(io.cx, id, status.is_stored());
                None
            }
            other => unreachable!("{other:?} is not a repair job"),
        }
    }

    /// Adopts the peer's watermark after a successful exchange, and notifies the exchange's owner.
    pub(super) fn on_exchange_finished(
        &mut self,
        io: &mut Io<'_, '_>,
        replica: &mut Replica,
        finished: FinishedExchange,
    ) -> Option<RepairOutcome> {
        let ExchangeRequest { tablet, peer, owner } = finished.request;
        let is_equal = finished.watermark.is_some();
        if let Some(watermark) = finished.watermark
            && io.cx.members(tablet).contains(io.cx.node)
        {
            self.purges.request(io, replica, PurgeRequest::new(tablet, watermark));
        }
        match owner {
            ExchangeOwner::Round(id) => {
                if !finished.has_compared_records {
                    self.rounds.pace.on_digests_equal(finished.leaf_count);
                }
                let request = self.rounds.on_exchanged(io, replica, id, is_equal);
                self.exchanges.start(io, request);
                None
            }
            ExchangeOwner::Hint(hint) => {
                self.hints.finish(io, peer, vec![hint], is_equal);
                None
            }
            ExchangeOwner::Copy(id) => {
                Some(RepairOutcome::CopyExchanged { id, source: peer, is_equal })
            }
            ExchangeOwner::Handoff => Some(RepairOutcome::HandoffExchanged { tablet, is_equal }),
            ExchangeOwner::CatchUp => {
                self.catch_ups.on_finished(tablet, peer, is_equal);
                None
            }
        }
    }

    /// Purges a tablet for the round leader `leader`. If this replica may lack writes below the
    /// leader's watermark, it keeps its own until an exchange has completed.
    pub(super) fn on_watermark(
        &mut self,
        io: &mut Io<'_, '_>,
        replica: &mut Replica,
        leader: NodeId,
        mut request: PurgeRequest,
    ) {
        let (tablet, own) = (request.tablet, replica.tablets.watermark(request.tablet));
        // `BeginRound` repeats the leader's watermark, which may come from the rounds of others.
        let is_from_own_round = request.waiter.is_none();
        let is_proven = is_from_own_round && self.catch_ups.has_seen_rounds_of(tablet, leader);
        if !is_proven && !own.covers_all(&request.watermark) {
            request.watermark = own;
            self.exchanges.start(io, self.catch_ups.start(tablet, leader));
        }
        self.purges.request(io, replica, request);
    }

    /// Responds to the round leaders that wait for a purge. `first_unstored` is the first dot
    /// (write version) assigned by this node that peers may receive although it is not stored here.
    pub(super) fn report_purge(
        &mut self,
        io: &mut Io<'_, '_>,
        replica: &mut Replica,
        purge: FinishedPurge,
        first_unstored: Option<Dot>,
    ) {
        let report =
            (!purge.has_failed).then(|| round::report(io.cx, replica, &purge, first_unstored));
        for (node, id) in purge.waiters {
            // After a failure, peers retransmit. The local round would wait forever, so it fails.
            if node == io.cx.node {
                let request = self.rounds.on_report(io, replica, id, report.clone());
                self.exchanges.start(io, request);
            } else if let Some(RoundReport { last_dots, wall_ms, has_tombstones }) = report.clone()
            {
                io.cx.send(
                    node,
                    &Message::RoundBegun { id, last_dots, wall_ms, has_tombstones }.encode(),
                );
            }
        }
    }

    pub(super) fn tick_rounds(&mut self, io: &mut Io<'_, '_>, replica: &mut Replica) {
        let request = self.rounds.tick(io, replica, &mut self.purges);
        self.exchanges.start(io, request);
    }

    /// Ends the exchanges whose replica set has changed. The caller must pass each of them to
    /// [`Self::on_exchange_finished`].
    pub(super) fn abort_outdated_exchanges(
        &mut self,
        cx: &EngineContext<'_>,
    ) -> Vec<FinishedExchange> {
        self.exchanges.abort_outdated(cx)
    }

    /// Handles the end of a probe of a corrupt tablet's source. Returns true if a rebuild starts.
    pub(super) fn on_source_probed(
        &mut self,
        cx: &EngineContext<'_>,
        tablets: &mut TabletStates,
        tablet: TabletId,
        probe: &CompletedRequest,
    ) -> bool {
        let has_started = self.rebuilds.source_checks.on_response(tablet, probe)
            && self.rebuilds.start(cx, tablets, tablet);
        if has_started {
            self.rounds.invalidate(tablet);
            self.exchanges.invalidate(tablet);
        }
        has_started
    }
}
