//! The top level of the quorum engine: routes events to its parts, and their outcomes onward.

use super::coordinator::{Ack, Coordinator, ForwardedWrite, MissedWrite, Origin};
use super::io::{Io, StoreResult};
use super::limits::{BACKLOG_COUNT_MAX, OVERLOADED, REQUEST_COUNT_MAX};
use super::message::Message;
use super::metrics;
use super::peer_requests::{Completed, Difference, PeerResponse, Requester, RoundReport};
use super::repair::{CompareRequest, DigestRequest, PurgeRequest, Repair, RepairOutcome, rebuild};
use super::replica::fetch::FetchServer;
use super::replica::incoming::{self, Incoming};
use super::replica::{FinishedJob, JobOwner, JobResult, Replica};
use super::startup::{Loaded, Section, Startup};
use super::transfer::{Copies, Handoffs};
use crate::base::ids::{Epoch, NodeId, TabletId};
use crate::base::planted::{Bug, planted};
use crate::engine::{Capabilities, DirectReads, Engine, EngineContext, Request, RequestId};
use crate::store::{Reply, StoreError};
use bytes::Bytes;
use std::sync::Arc;

/// The interval at which the parts check their timeouts.
const TICK_US: u64 = 20_000;
/// The token of the engine's only timer.
const TICK_TOKEN: u64 = 0;

/// The quorum replication engine for one keyspace on one node.
#[derive(Debug, Default)]
pub struct Quorum {
    io: Io,
    startup: Startup,
    replica: Replica,
    fetch_server: FetchServer,
    coordinator: Coordinator,
    repair: Repair,
    copies: Copies,
    handoffs: Handoffs,
}

impl Quorum {
    /// Creates an engine. It loads its state from the store when it starts.
    pub fn new() -> Quorum {
        Quorum::default()
    }

    /// Makes the engine return [`UnknownNoSpace`](crate::engine::RequestError::UnknownNoSpace)
    /// instead of [`Unknown`](crate::engine::RequestError::Unknown) when full disks are the cause,
    /// and check its own disk when it starts.
    #[must_use]
    pub fn reporting_full_disks(mut self) -> Quorum {
        self.coordinator.report_full_disks();
        self
    }

    /// Returns the number of store calls and replica jobs in flight.
    fn backlog_count(&self) -> usize {
        self.replica.job_count()
            + self.io.detached_writes.len()
            + self.fetch_server.calls.len()
            + self.coordinator.store_call_count()
            + self.repair.store_call_count()
            + self.handoffs.calls.len()
    }

    fn on_message(
        &mut self,
        scope: &mut EngineContext<'_>,
        from: NodeId,
        epoch: Epoch,
        message: Message,
    ) {
        let Quorum { io, replica, coordinator, repair, .. } = self;
        match message {
            Message::Forward { id, incarnation, sent_us, write, to } => {
                let forwarded = ForwardedWrite { from, id, incarnation, sent_us, write, to };
                coordinator.on_forward(scope, io, replica, forwarded);
            }
            Message::Forwarded { id, response } => {
                coordinator.on_forward_response(scope, io, from, id, response)
            }
            Message::Replicate { id, records, is_synced, watermark, is_blind } => {
                let transitions = None;
                let request = Incoming { id, records, transitions, watermark, is_synced, is_blind };
                incoming::accept(scope, io, replica, from, epoch, request);
            }
            Message::ReplicateIf { id, records, transitions, is_synced, is_blind } => {
                let (transitions, watermark) = (Some(transitions), None);
                let request = Incoming { id, records, transitions, watermark, is_synced, is_blind };
                incoming::accept(scope, io, replica, from, epoch, request);
            }
            Message::Replicated { id, status, siblings } if coordinator.has_write(id) => {
                let ack = Ack { node: from, status, siblings };
                let missed = coordinator.on_write_ack(scope, io, replica, id, epoch, ack);
                self.store_hints(scope, missed);
            }
            Message::Replicated { id, status, .. } if coordinator.has_read(id) => {
                coordinator.on_read_repaired(scope, io, replica, id, from, status)
            }
            Message::Replicated { id, status, .. } => {
                self.on_response(scope, from, id, PeerResponse::Status(status))
            }
            Message::Fetch { id, target } => {
                self.fetch_server.on_request(scope, io, replica, (from, id), epoch, &target)
            }
            Message::Fetched { id, page } if coordinator.has_read(id) => {
                coordinator.on_read_response(scope, io, replica, id, from, page)
            }
            Message::Fetched { id, page } => {
                self.on_response(scope, from, id, PeerResponse::Page(page))
            }
            Message::Digest { id, tablet, firsts, width } => {
                let request = DigestRequest { from, epoch, id, tablet, firsts, width };
                repair.merkle.on_digest(scope, io, &replica.tablets, request);
            }
            Message::Digests { id, digests, watermark } => {
                self.on_response(scope, from, id, PeerResponse::Digests(digests, watermark))
            }
            Message::Compare { id, span, versions } => {
                let request = CompareRequest { from, epoch, id, span, versions };
                repair.merkle.on_compare(scope, io, &replica.tablets, request);
            }
            Message::Compared { id, records, wanted, until, watermark } => {
                let difference = Difference { records, wanted, until, watermark };
                self.on_response(scope, from, id, PeerResponse::Difference(difference));
            }
            Message::BeginRound { id, tablet, watermark, expired_before_ms } => {
                let (request, waiter) = (PurgeRequest::new(tablet, watermark), Some((from, id)));
                self.on_watermark(
                    scope,
                    epoch,
                    PurgeRequest { expired_before_ms, waiter, ..request },
                );
            }
            Message::RoundBegun { id, last_dots, wall_ms, has_tombstones } => {
                let report = RoundReport { last_dots, wall_ms, has_tombstones };
                self.on_response(scope, from, id, PeerResponse::RoundBegun(report));
            }
            Message::RaiseWatermark {
                tablet,
                watermark,
                expired_before_ms,
                is_handoff_complete,
            } => {
                let request = PurgeRequest::new(tablet, watermark);
                let request = PurgeRequest { expired_before_ms, is_handoff_complete, ..request };
                self.on_watermark(scope, epoch, request);
            }
            Message::CheckHandoff { id, tablet } => {
                self.handoffs.on_check(scope, from, epoch, id, tablet)
            }
        }
    }

    fn on_watermark(&mut self, scope: &mut EngineContext<'_>, epoch: Epoch, request: PurgeRequest) {
        if self.replica.tablets.can_adopt_watermark(scope, request.tablet, epoch) {
            self.repair.purges.request(scope, &mut self.io, &mut self.replica, request);
        }
    }

    /// Handles a response to a background request.
    fn on_response(
        &mut self,
        scope: &mut EngineContext<'_>,
        from: NodeId,
        id: u64,
        response: PeerResponse,
    ) {
        if let Some(completed) = self.io.peer_requests.complete(from, id, response) {
            self.on_request_completed(scope, completed);
        }
    }

    fn on_request_completed(&mut self, scope: &mut EngineContext<'_>, completed: Completed) {
        let Quorum { io, replica, coordinator, repair, copies, .. } = self;
        match completed.requester {
            Requester::DiskProbe => {
                coordinator.full_disks().on_probe(scope, completed.peer, completed.status())
            }
            Requester::Copy(id) => copies.on_page(scope, io, replica, id, completed.response),
            Requester::Exchange
            | Requester::Hints
            | Requester::RoundBegin(_)
            | Requester::RoundHandoffCheck(_)
            | Requester::RoundSync(_) => {
                let outcome = repair.on_response(scope, io, replica, completed);
                self.on_repair_outcome(scope, outcome);
            }
        }
    }

    fn on_job_finished(&mut self, scope: &mut EngineContext<'_>, job: FinishedJob) {
        let Quorum { io, replica, coordinator, repair, copies, .. } = self;
        match (job.owner, job.result) {
            (JobOwner::Write(id), result) => {
                let missed = coordinator.on_write_job(scope, io, replica, id, result);
                self.store_hints(scope, missed);
            }
            (owner, JobResult::Rejected(error)) => {
                unreachable!("only writes are rejected, but {owner:?} got {error:?}")
            }
            (owner, JobResult::Executed { status, records }) => match owner {
                JobOwner::Peer(sender) => {
                    incoming::acknowledge(scope, replica, sender, status, &records)
                }
                JobOwner::ReadRepair(id) => {
                    coordinator.on_read_repaired(scope, io, replica, id, scope.node, status)
                }
                JobOwner::DiskProbe(id) => {
                    coordinator.full_disks().on_local_probe(scope, id, status)
                }
                JobOwner::CopyPage(id) => {
                    let request = copies.on_page_stored(scope, io, replica, id, status);
                    repair.exchanges.start(scope, io, request);
                }
                JobOwner::CopySync(id) => {
                    let Some(copy) = copies.on_synced(id, status) else { return };
                    if replica.tablets.is_rebuilding(copy.tablet) {
                        copies.discard(copy.tablet);
                        self.finish_rebuild(scope, copy.tablet);
                    }
                    copy.report(scope);
                }
                _ => {
                    let outcome = repair.on_job_finished(
                        scope,
                        io,
                        replica,
                        (job.id, owner),
                        status,
                        records,
                    );
                    self.on_repair_outcome(scope, outcome);
                }
            },
        }
    }

    fn store_hints(&mut self, scope: &mut EngineContext<'_>, missed: Option<MissedWrite>) {
        if let Some(MissedWrite { nodes, tablet, records }) = missed {
            self.repair.hints.store(scope, &mut self.io, &nodes, tablet, &records);
        }
    }

    fn on_repair_outcome(&mut self, scope: &mut EngineContext<'_>, outcome: Option<RepairOutcome>) {
        let Quorum { io, replica, coordinator, repair, copies, handoffs, .. } = self;
        match outcome {
            Some(RepairOutcome::CopyExchanged { id, source, is_equal }) => {
                let request = copies.on_exchanged(scope, io, replica, id, source, is_equal);
                repair.exchanges.start(scope, io, request);
            }
            Some(RepairOutcome::HandoffExchanged { tablet, is_equal }) => {
                handoffs.on_exchanged(scope, io, replica, tablet, is_equal)
            }
            Some(RepairOutcome::Purged(purge)) => {
                let first_unstored = coordinator.first_unstored_dot(scope.node);
                repair.report_purge(scope, io, replica, purge, first_unstored);
            }
            Some(RepairOutcome::TabletDropped { tablet, has_succeeded }) => {
                if has_succeeded {
                    coordinator.on_tablet_dropped(scope, io, replica, tablet);
                }
                self.plan_transfers(scope);
            }
            None => {}
        }
    }

    fn on_startup_reply(
        &mut self,
        scope: &mut EngineContext<'_>,
        section: Section,
        reply: StoreResult,
    ) {
        match self.startup.on_store_reply(scope, &mut self.io, section, reply) {
            Some(Loaded::Watermarks(watermarks)) => {
                for (tablet, watermark) in watermarks {
                    *self.replica.tablets.watermark_mut(tablet) = watermark;
                }
            }
            Some(Loaded::HintedNode(node)) => self.repair.hints.restore(node),
            Some(Loaded::Rebuilds(tablets)) => {
                self.replica.tablets.restore_rebuilds(tablets);
                self.plan_transfers(scope);
            }
            None => {}
        }
        if self.startup.is_done() {
            self.replica.tablets.set_loaded(scope);
        }
    }

    /// Starts a rebuild if the store call `token` found a tablet's data to be corrupt.
    fn on_corruption(&mut self, scope: &EngineContext<'_>, token: u64) {
        let tablet = (self.replica.tablet_of_job(scope, token))
            .or_else(|| self.coordinator.tablet_of_call(token))
            .or_else(|| self.fetch_server.tablet_of_call(token))
            .or_else(|| self.repair.tablet_of_call(token))
            .or_else(|| self.handoffs.tablet_of_call(token));
        if let Some(tablet) = tablet
            && self.repair.on_corruption(scope, &mut self.replica.tablets, tablet)
        {
            self.copies.discard(tablet);
        }
    }

    fn finish_rebuild(&mut self, scope: &mut EngineContext<'_>, tablet: TabletId) {
        rebuild::finish(scope, &mut self.io, &mut self.replica.tablets, tablet);
        self.plan_transfers(scope);
    }

    fn plan_transfers(&mut self, scope: &mut EngineContext<'_>) {
        self.handoffs.plan(scope);
        self.copies.plan(scope, &mut self.io, &self.replica.tablets);
    }

    fn tick(&mut self, scope: &mut EngineContext<'_>) {
        for timed_out in self.io.peer_requests.tick(scope) {
            self.on_request_completed(scope, timed_out);
        }
        let Quorum { io, replica, coordinator, repair, .. } = self;
        coordinator.tick(scope, io, replica, |scope, io, missed| {
            repair.hints.store(scope, io, &missed.nodes, missed.tablet, &missed.records);
        });
        repair.hints.tick(scope, io);
        repair.scrubber.tick(scope, io);
        if let Some(tablet) = rebuild::find_obsolete(scope, &replica.tablets) {
            self.finish_rebuild(scope, tablet);
        }
        let Quorum { io, replica, coordinator, repair, copies, handoffs, .. } = self;
        for tablet in repair.rebuilds.drop_idle(scope, io, replica) {
            coordinator.on_tablet_dropping(scope, tablet);
        }
        for tablet in copies.due(scope.now.steady_us) {
            let request = copies.advance(scope, io, replica, tablet);
            repair.exchanges.start(scope, io, request);
        }
        handoffs.tick(scope, io, replica);
        repair.tick_rounds(scope, io, replica);
    }
}

impl Engine for Quorum {
    fn capabilities(&self) -> Capabilities {
        Capabilities { siblings: true, linearizable: true, datacenters: true, scans: true }
    }

    fn start(&mut self, scope: &mut EngineContext<'_>) {
        self.io.start(scope);
        self.replica.start(scope);
        self.startup.start(scope, &mut self.io);
        scope.wake_after(TICK_US, TICK_TOKEN);
        self.plan_transfers(scope);
    }

    fn request(&mut self, scope: &mut EngineContext<'_>, id: RequestId, request: Request) {
        let Quorum { io, startup, replica, coordinator, .. } = self;
        if !startup.is_done() || coordinator.request_count() >= REQUEST_COUNT_MAX {
            return scope.respond_error(id, OVERLOADED);
        }
        match request {
            Request::Write(write) => {
                coordinator.write(scope, io, replica, Origin::Client(id), write)
            }
            Request::Read(read) => coordinator.read(scope, io, replica, id, read),
        }
    }

    fn receive(
        &mut self,
        scope: &mut EngineContext<'_>,
        from: NodeId,
        epoch: Epoch,
        message: Bytes,
    ) {
        // Undecodable messages are corrupt or from a newer version. The sender will time out.
        let Ok(message) = Message::decode(&message) else { return };
        let is_shed = message.is_request() && self.backlog_count() >= BACKLOG_COUNT_MAX;
        if self.startup.is_done() && !is_shed {
            self.on_message(scope, from, epoch, message);
        }
    }

    fn stored(
        &mut self,
        scope: &mut EngineContext<'_>,
        token: u64,
        reply: Result<Reply, StoreError>,
    ) {
        if reply == Err(StoreError::Damaged) && !planted(Bug::CorruptionReadAsMissing) {
            self.on_corruption(scope, token);
        }
        // Each token belongs to one part. The parts on the read and write paths come first.
        let Quorum { io, replica, coordinator, repair, .. } = self;
        if replica.has_job(token) {
            let (prepared, finished) = replica.on_store_reply(scope, token, reply);
            if let Some(prepared) = prepared {
                coordinator.on_write_prepared(scope, io, replica, prepared);
            }
            if let Some(finished) = finished {
                self.on_job_finished(scope, finished);
            }
        } else if let Some(call) = coordinator.take_call(token) {
            coordinator.on_store_reply(scope, io, replica, call, reply);
        } else if let Some(call) = self.fetch_server.calls.take(token) {
            self.fetch_server.on_store_reply(scope, io, replica, call, reply);
        } else if let Some(call) = self.handoffs.calls.take(token) {
            let request = self.handoffs.on_store_reply(scope, io, replica, call, reply);
            repair.exchanges.start(scope, io, request);
        } else if let Some(section) = self.startup.calls.take(token) {
            self.on_startup_reply(scope, section, reply);
        } else if io.detached_writes.take(token).is_none() {
            let outcome = repair.on_store_reply(scope, io, replica, token, reply);
            self.on_repair_outcome(scope, outcome);
        }
    }

    fn wake(&mut self, scope: &mut EngineContext<'_>, _token: u64) {
        scope.wake_after(TICK_US, TICK_TOKEN);
        if self.startup.is_done() {
            self.tick(scope);
        } else {
            self.startup.retry_failed(scope, &mut self.io);
        }
    }

    fn direct_reads(&self) -> Option<Arc<dyn DirectReads>> {
        self.replica.tablets.direct_reads()
    }

    fn cluster_changed(&mut self, scope: &mut EngineContext<'_>) {
        self.replica.tablets.refresh_direct_reads(scope);
        self.coordinator.on_cluster_changed(scope, &mut self.io, &mut self.replica);
        for aborted in self.repair.abort_outdated_exchanges(scope) {
            let outcome =
                self.repair.on_exchange_finished(scope, &mut self.io, &mut self.replica, aborted);
            self.on_repair_outcome(scope, outcome);
        }
        self.plan_transfers(scope);
    }

    fn other_keyspace_changed(&mut self, _scope: &mut EngineContext<'_>) {}

    fn has_started(&self) -> bool {
        self.startup.is_done()
    }

    fn dropped(&mut self, scope: &mut EngineContext<'_>) {
        self.replica.tablets.close_direct_reads();
        self.coordinator.on_keyspace_dropped(scope);
    }

    fn gauges(&self) -> Vec<(&'static str, u64)> {
        vec![
            (metrics::REQUESTS_IN_FLIGHT, self.coordinator.request_count() as u64),
            (metrics::RECORDS_IN_FLIGHT, self.replica.job_count() as u64),
            (metrics::OLDEST_UNVERIFIED_MS, self.repair.rounds.oldest_unverified_ms()),
        ]
    }

    fn counters(&self) -> Vec<(&'static str, u64)> {
        let repair = &self.repair;
        vec![
            (metrics::READ_REPAIRS, self.coordinator.read_repair_count()),
            (metrics::HINTS_STORED, repair.hints.stored_count),
            (metrics::HINTS_DELIVERED, repair.hints.delivered_count),
            (metrics::EXCHANGES, repair.exchanges.started_count),
            (metrics::ENTRIES_EXCHANGED, repair.exchanges.entry_count),
            (metrics::ROUNDS_COMPLETED, repair.rounds.completed_count),
            (metrics::TOMBSTONES_PURGED, repair.purges.purged_count),
            (metrics::TABLETS_COPIED, self.copies.copied_count),
            (metrics::TABLETS_REBUILT, repair.rebuilds.started_count),
        ]
    }
}
