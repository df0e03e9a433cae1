//! Routes the messages of peers to the parts of the engine.

use super::events::{Quorum, has_no_sloppy_writes};
use crate::base::ids::{Epoch, NodeId};
use crate::protocol::EngineContext;
use crate::quorum::coordinator::{Ack, ForwardedWrite};
use crate::quorum::message::{Message, Records, StoreStatus};
use crate::quorum::peer_requests::{Difference, PeerResponse, RoundReport};
use crate::quorum::repair::{CompareRequest, DigestRequest, PurgeRequest};
use crate::quorum::replica::JobOwner;
use crate::quorum::replica::fetch::FetchRequest;
use crate::quorum::replica::incoming::{self, IncomingRecords};
use crate::quorum::substitute::requests::{self, HeldFetch, HoldRequest};
use crate::request::Response;
use crate::version::Actor;

impl Quorum {
    #[inline(always)]
    pub(super) fn on_message(
        &mut self,
        cx: &mut EngineContext<'_>,
        from: NodeId,
        epoch: Epoch,
        message: Message,
    ) {
        let Quorum { shared, replica, coordinator, repair, .. } = self;
        let io = &mut shared.io(cx);
        // The role in which this node coordinates a forwarded write.
        let actor = match message {
            Message::ForwardSloppy { as_substitute: true, .. } => Actor::Substitute,
            Message::ForwardSloppy { .. } => Actor::Sloppy,
            _ => Actor::Strict,
        };
        match message {
            Message::Forward { id, incarnation, sent_us, write, receiver_incarnation }
            | Message::ForwardSloppy {
                id,
                incarnation,
                sent_us,
                write,
                receiver_incarnation,
                ..
            } => {
                let forwarded = ForwardedWrite {
                    from,
                    id,
                    incarnation,
                    sent_us,
                    write,
                    receiver_incarnation,
                    actor,
                };
                coordinator.on_forward(io, replica, forwarded);
            }
            Message::Forwarded { id, response } => {
                coordinator.on_forward_response(io, replica, (from, id), response)
            }
            Message::ForwardedSloppy { id, mut response, substitute_count } => {
                if let Response::Written(receipt) = &mut response {
                    receipt.substitute_count = substitute_count;
                }
                coordinator.on_forward_response(io, replica, (from, id), response)
            }
            Message::Replicate { id, records, is_synced, watermark, is_blind } => {
                let transitions = None;
                let request =
                    IncomingRecords { id, records, transitions, watermark, is_synced, is_blind };
                incoming::accept(io, replica, from, epoch, request);
            }
            Message::ReplicateIf { id, records, transitions, is_synced, is_blind } => {
                let (transitions, watermark) = (Some(transitions), None);
                let request =
                    IncomingRecords { id, records, transitions, watermark, is_synced, is_blind };
                incoming::accept(io, replica, from, epoch, request);
            }
            Message::Replicated { id, status, siblings } => {
                self.on_ack(cx, id, epoch, Ack { node: from, status, siblings, is_held: false })
            }
            Message::Synced { ids } => {
                for id in ids {
                    let (status, siblings) = (StoreStatus::SYNCED, Some(Records::new()));
                    self.on_ack(
                        cx,
                        id,
                        epoch,
                        Ack { node: from, status, siblings, is_held: false },
                    );
                }
            }
            Message::Fetch { target, .. }
                if repair.rebuilds.source_checks.ignores(io.cx, &target) => {}
            Message::Fetch { id, target } => {
                let request = FetchRequest { peer: from, id, is_digest: false };
                self.fetch_server.on_request(io, replica, request, epoch, target)
            }
            Message::FetchDigest { id, target } => {
                let request = FetchRequest { peer: from, id, is_digest: true };
                self.fetch_server.on_request(io, replica, request, epoch, target)
            }
            Message::FetchedDigest { id, digest } => {
                coordinator.on_read_digest(io, replica, id, from, digest)
            }
            Message::Fetched { id, page } if coordinator.has_read(id) => {
                coordinator.on_read_response(io, replica, id, from, page)
            }
            Message::Fetched { id, page } => {
                self.on_response(cx, from, id, PeerResponse::Page(page))
            }
            Message::ProposeRun(proposal) => {
                coordinator.record_run_contact(from);
                replica.propose_run(io, proposal);
            }
            Message::FindRuns { id, query } => {
                let runs = replica.find_runs(io.cx, epoch, &query);
                io.cx.send(from, &Message::FoundRuns { id, runs }.encode());
            }
            Message::FoundRuns { id, runs } => {
                coordinator.on_runs_found(io, replica, (from, id), runs)
            }
            Message::Digest { id, tablet, first_leaves, width } => {
                let request = DigestRequest { from, epoch, id, tablet, first_leaves, width };
                repair.merkle.on_digest(io, &replica.tablets, request);
            }
            Message::Digests { id, digests, watermark } => {
                self.on_response(cx, from, id, PeerResponse::Digests(digests, watermark))
            }
            Message::Compare { id, span, versions } => {
                let request = CompareRequest { from, epoch, id, span, versions };
                repair.merkle.on_compare(io, &replica.tablets, request);
            }
            Message::Compared { id, records, missing_keys, until, watermark } => {
                let difference = Difference { records, missing_keys, until, watermark };
                self.on_response(cx, from, id, PeerResponse::Difference(difference));
            }
            Message::BeginRound { id, tablet, watermark, expired_before_ms } => {
                let (request, waiter) = (PurgeRequest::new(tablet, watermark), Some((from, id)));
                self.on_watermark(
                    cx,
                    (from, epoch),
                    PurgeRequest { expired_before_ms, waiter, ..request },
                );
            }
            Message::RoundBegun { id, last_dots, wall_ms, has_tombstones } => {
                let report = RoundReport { last_dots, wall_ms, has_tombstones };
                self.on_response(cx, from, id, PeerResponse::RoundBegun(report));
            }
            Message::RaiseWatermark {
                tablet,
                watermark,
                expired_before_ms,
                is_handoff_complete,
            } => {
                let request = PurgeRequest::new(tablet, watermark);
                let request = PurgeRequest { expired_before_ms, is_handoff_complete, ..request };
                self.on_watermark(cx, (from, epoch), request);
            }
            Message::CheckHandoff { id, tablet } => {
                self.handoffs.on_check(io.cx, from, epoch, id, tablet)
            }
            Message::Hold { id, records, terms, is_synced, is_blind } => {
                let request = HoldRequest { id, records, terms, is_synced, is_blind };
                requests::on_hold(io, replica, from, request);
            }
            Message::Held { id, status, siblings } => {
                let ack = Ack { node: from, status, siblings: Some(siblings), is_held: true };
                let missed = coordinator.on_write_ack(io, replica, id, epoch, ack);
                self.store_hints(cx, missed);
            }
            Message::FetchHeld { id, target } => {
                HeldFetch::start(io, &mut self.held_fetches, (from, id), &target)
            }
            Message::HandBack { id, tablet, entries } => {
                let owner = JobOwner::HandBack { peer: from, id };
                if !requests::accept_handback(io, replica, owner, (tablet, epoch), &entries) {
                    io.cx.send(from, &Message::confirmation(id, false).encode());
                }
            }
            Message::CheckHeld { id, tablet, watermark } => {
                let is_clear = io.cx.keyspace().has_tablet(tablet)
                    && io.cx.is_current(tablet, epoch)
                    && self.handoffs.is_complete(io.cx, tablet)
                    && has_no_sloppy_writes(replica, coordinator, tablet, &watermark);
                io.cx.send(from, &Message::confirmation(id, is_clear).encode());
            }
        }
    }

    /// Handles a replica's response to the request `id`, sent in `epoch`.
    #[inline(always)]
    fn on_ack(&mut self, cx: &mut EngineContext<'_>, id: u64, epoch: Epoch, ack: Ack) {
        let Quorum { shared, replica, coordinator, .. } = self;
        let io = &mut shared.io(cx);
        if coordinator.has_write(id) {
            let missed = coordinator.on_write_ack(io, replica, id, epoch, ack);
            self.store_hints(cx, missed);
        } else if coordinator.has_read(id) {
            coordinator.on_read_repaired(io, replica, id, ack.node, ack.status);
        } else {
            self.on_response(cx, ack.node, id, PeerResponse::Status(ack.status));
        }
    }

    fn on_watermark(
        &mut self,
        cx: &mut EngineContext<'_>,
        (leader, epoch): (NodeId, Epoch),
        request: PurgeRequest,
    ) {
        if self.replica.tablets.can_adopt_watermark(cx, request.tablet, epoch) {
            self.repair.on_watermark(&mut self.shared.io(cx), &mut self.replica, leader, request);
        }
    }

    /// Handles a response to a background request.
    fn on_response(
        &mut self,
        cx: &mut EngineContext<'_>,
        from: NodeId,
        id: u64,
        response: PeerResponse,
    ) {
        if let Some(completed) = self.shared.peer_requests.complete(from, id, response) {
            self.on_request_completed(cx, completed);
        }
    }
}
