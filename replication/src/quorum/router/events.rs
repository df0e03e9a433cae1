//! The parts of the engine, and the routing of requests, store responses, timers and outcomes.

use crate::base::ids::{Epoch, NodeId, TabletId};
use crate::base::planted::{Bug, planted};
use crate::base::token::Tablets;
use crate::protocol::{
    Capabilities, DirectReads, Engine, EngineContext, Handover, MessageClassifier, MessageSubject,
    RequestId,
};
use crate::quorum::coordinator::{Coordinator, MissedWrite, Origin};
use crate::quorum::io::{Shared, StoreCalls};
use crate::quorum::level;
use crate::quorum::limits::{OVERLOADED, REQUEST_COUNT_MAX, backlog_count_max};
use crate::quorum::message::Message;
use crate::quorum::metrics;
use crate::quorum::peer_requests::{CompletedRequest, Requester};
use crate::quorum::repair::{Repair, RepairOutcome, rebuild};
use crate::quorum::replica::fetch::FetchServer;
use crate::quorum::replica::incoming;
use crate::quorum::replica::{FinishedJob, JobOwner, JobResult, Progress, Replica};
use crate::quorum::startup::{Section, Startup};
use crate::quorum::subject::{classify, foreign_tablet, subject_of};
use crate::quorum::substitute::Handbacks;
use crate::quorum::substitute::requests::{self, HeldFetch};
use crate::quorum::timing::{COPY_TOKEN, TICK_TOKEN, TICK_US};
use crate::quorum::transfer::{Copies, Handoffs};
use crate::request::{Request, RequestError};
use crate::storage::{
    ColumnFamily, LARGE_RECORD_BYTES, Span, StoreError, StoreResponse, StoreResult,
};
use crate::version::{Actor, Watermark};
use bytes::Bytes;
use std::sync::Arc;

/// The quorum replication engine for one keyspace on one node.
#[derive(Debug, Default)]
pub struct Quorum {
    pub(super) shared: Shared,
    pub(super) startup: Startup,
    pub(super) replica: Replica,
    pub(super) fetch_server: FetchServer,
    pub(super) coordinator: Coordinator,
    pub(super) repair: Repair,
    copies: Copies,
    pub(super) handoffs: Handoffs,
    pub(super) handbacks: Handbacks,
    pub(super) held_fetches: StoreCalls<HeldFetch>,
    /// The tablets to which the numbers in all parts refer. Set when the engine starts.
    pub(super) tablets: Option<Tablets>,
    /// The engine has replaced others, so an input may have taken their routes.
    pub(super) is_resharded: bool,
    /// The counters of the engine that it has replaced on this shard.
    pub(super) earlier_counters: Vec<(&'static str, u64)>,
}

impl Quorum {
    /// Creates an engine. It loads its state from the store when it starts.
    pub fn new() -> Quorum {
        Quorum::default()
    }

    /// Creates an engine with the options of the server.
    pub(crate) fn for_server() -> Quorum {
        Quorum::new().reporting_full_disks().with_record_heads(LARGE_RECORD_BYTES)
    }

    /// Makes the engine store records of at least `min_bytes` with their version data first, and
    /// update them after a read of their [heads](crate::storage::ReadLimit::Heads). Messages and
    /// Merkle digests are unaffected.
    ///
    /// Only [`Record::decode_stored`](crate::version::Record::decode_stored) reads such records.
    #[must_use]
    pub fn with_record_heads(mut self, min_bytes: u32) -> Quorum {
        self.replica.heads.min_bytes = Some(min_bytes as usize);
        self
    }

    /// Makes the engine return [`UnknownNoSpace`](crate::request::RequestError::UnknownNoSpace)
    /// instead of [`Unknown`](crate::request::RequestError::Unknown) when full disks are the cause,
    /// and check its own disk when it starts.
    #[must_use]
    pub fn reporting_full_disks(mut self) -> Quorum {
        self.coordinator.enable_full_disk_errors();
        self
    }

    /// Makes scans skip even single tombstones, so that small workloads exercise that protocol.
    #[cfg(feature = "sim")]
    pub(crate) fn with_short_runs(mut self) -> Quorum {
        self.coordinator.use_short_runs();
        self
    }

    /// Returns the number of store calls and replica jobs in flight.
    pub(super) fn backlog_count(&self) -> usize {
        self.replica.job_count()
            + self.shared.detached_writes.len()
            + self.fetch_server.calls.len()
            + self.coordinator.store_call_count()
            + self.repair.store_call_count()
            + self.handoffs.calls.len()
            + self.replica.held.job_count()
            + self.held_fetches.len()
    }

    pub(super) fn on_request_completed(
        &mut self,
        cx: &mut EngineContext<'_>,
        completed: CompletedRequest,
    ) {
        let Quorum { shared, replica, coordinator, repair, copies, .. } = self;
        let io = &mut shared.io(cx);
        match completed.requester {
            Requester::DiskProbe => {
                coordinator.full_disks().on_probe(io.cx, completed.peer, completed.status())
            }
            Requester::Source(tablet) => {
                if repair.on_source_probed(io.cx, &mut replica.tablets, tablet, &completed) {
                    copies.discard(tablet);
                }
            }
            Requester::Copy(id) => {
                let request = copies.on_page(io, replica, id, completed.response);
                repair.exchanges.start(io, request);
            }
            Requester::Handback(id) => {
                let is_stored = completed.is_acknowledged();
                self.handbacks.on_response(io, replica, (id, completed.peer), is_stored)
            }
            Requester::Exchange
            | Requester::HeldCheck(_)
            | Requester::Hints
            | Requester::RoundBegin(_)
            | Requester::RoundHandoffCheck(_)
            | Requester::RoundSync(_) => {
                let outcome = repair.on_response(io, replica, completed);
                self.on_repair_outcome(cx, outcome);
            }
        }
    }

    /// Advances a job of the replica after the store has replied to its call.
    fn on_job_reply(&mut self, cx: &mut EngineContext<'_>, id: u64, reply: &StoreResult) {
        let Quorum { shared, replica, coordinator, .. } = self;
        let io = &mut shared.io(cx);
        let progress = match reply {
            Ok(StoreResponse::Values(values)) => {
                match replica
                    .overwrite(io.cx, id, values, |write_id| coordinator.prepared_of(write_id))
                {
                    Some(write_id) => {
                        return coordinator.on_write_prepared(io, replica, write_id);
                    }
                    None => replica.execute(io.cx, id, values),
                }
            }
            Ok(StoreResponse::Written) => {
                let Some(finished) = replica.on_written(io, id) else { return };
                return self.on_job_finished(cx, finished);
            }
            Ok(StoreResponse::Page { .. }) => unreachable!("jobs do not scan"),
            Err(error) => replica.on_store_error(io.cx, id, *error),
        };
        self.on_progress(cx, progress);
    }

    fn on_progress(&mut self, cx: &mut EngineContext<'_>, (prepared, finished): Progress) {
        if let Some((id, prepared)) = prepared
            && let Some(target) = self.coordinator.prepared_of(id)
        {
            *target = prepared;
            self.coordinator.on_write_prepared(&mut self.shared.io(cx), &mut self.replica, id);
        }
        if let Some(finished) = finished {
            self.on_job_finished(cx, finished);
        }
    }

    fn on_job_finished(&mut self, cx: &mut EngineContext<'_>, job: FinishedJob) {
        let Quorum { shared, replica, coordinator, repair, copies, .. } = self;
        let io = &mut shared.io(cx);
        match (job.owner, job.result) {
            (JobOwner::Write(id), result) => {
                let missed = coordinator.on_write_job(io, replica, id, result);
                self.store_hints(cx, missed);
            }
            (owner, JobResult::Rejected(error)) => {
                unreachable!("only writes are rejected, but {owner:?} got {error:?}")
            }
            (owner, JobResult::Executed { status, records }) => match owner {
                JobOwner::Abandoned => {}
                JobOwner::Peer(sender) => {
                    incoming::acknowledge(io.cx, replica, (job.id, sender), status, &records)
                }
                JobOwner::ReadRepair(id) => {
                    coordinator.on_read_repaired(io, replica, id, io.cx.node, status)
                }
                JobOwner::DiskProbe(id) => {
                    coordinator.full_disks().on_local_probe(io.cx, id, status)
                }
                JobOwner::Hold { peer, id, is_blind } => {
                    let records = if is_blind { &records[..] } else { &[] };
                    requests::acknowledge_hold(io.cx, peer, id, status, records)
                }
                JobOwner::HandBack { peer, id } => {
                    io.cx.send(peer, &Message::confirmation(id, status.is_stored()).encode())
                }
                JobOwner::LocalHandBack(id) => {
                    self.handbacks.on_response(io, replica, (id, io.cx.node), status.is_stored())
                }
                JobOwner::Release(id) => {
                    self.handbacks.on_page_done(io, replica, id, status.is_stored())
                }
                JobOwner::CopyPage(id) => {
                    let request = copies.on_page_stored(io, replica, id, status);
                    repair.exchanges.start(io, request);
                    // Other copies may be waiting for its buffer.
                    self.advance_copies(cx);
                }
                JobOwner::CopySync(id) => {
                    let Some(copy) = copies.on_synced(id, status) else { return };
                    if replica.tablets.is_rebuilding(copy.tablet) {
                        copies.discard(copy.tablet);
                        self.finish_rebuild(cx, copy.tablet);
                    }
                    self.copies.report(cx, copy);
                }
                _ => {
                    let outcome =
                        repair.on_job_finished(io, replica, (job.id, owner), status, records);
                    self.on_repair_outcome(cx, outcome);
                }
            },
        }
    }

    #[inline]
    pub(super) fn store_hints(
        &mut self,
        cx: &mut EngineContext<'_>,
        missed: Option<Box<MissedWrite>>,
    ) {
        if let Some(missed) = missed {
            let MissedWrite { nodes, tablet, records } = *missed;
            self.repair.hints.store(&mut self.shared.io(cx), &nodes, tablet, &records);
        }
    }

    fn on_repair_outcome(&mut self, cx: &mut EngineContext<'_>, outcome: Option<RepairOutcome>) {
        let Quorum { shared, replica, coordinator, repair, copies, handoffs, .. } = self;
        let io = &mut shared.io(cx);
        match outcome {
            Some(RepairOutcome::CopyExchanged { id, source, is_equal }) => {
                let request = copies.on_exchanged(io, replica, id, source, is_equal);
                repair.exchanges.start(io, request);
            }
            Some(RepairOutcome::HandoffExchanged { tablet, is_equal }) => {
                let request = handoffs.on_exchanged(io, replica, tablet, is_equal);
                repair.exchanges.start(io, request);
            }
            Some(RepairOutcome::Purged(purge)) => {
                let first_unstored = coordinator.first_unstored_dot(io.cx.node);
                repair.report_purge(io, replica, purge, first_unstored);
            }
            Some(RepairOutcome::TabletDropped { tablet, has_succeeded }) => {
                if has_succeeded {
                    coordinator.on_tablet_dropped(io, replica, tablet);
                }
                self.plan_transfers(cx);
            }
            None => {}
        }
    }

    fn on_startup_reply(
        &mut self,
        cx: &mut EngineContext<'_>,
        section: Section,
        reply: StoreResult,
    ) {
        let Some(loaded) = self.startup.on_store_reply(&mut self.shared.io(cx), section, reply)
        else {
            return;
        };
        for (tablet, watermark) in loaded.watermarks {
            *self.replica.tablets.watermark_mut(tablet) = watermark;
        }
        loaded.hinted_nodes.into_iter().for_each(|node| self.repair.hints.restore(node));
        for (id, tablet) in loaded.held_tablets {
            self.replica.held.restore(cx, id, tablet);
        }
        self.replica.tablets.restore_rebuilds(loaded.rebuilds);
        self.plan_transfers(cx);
        self.replica.tablets.set_loaded(cx);
    }

    /// Starts a rebuild if the store call `token` found a tablet's data to be corrupt.
    fn on_corruption(&mut self, cx: &mut EngineContext<'_>, token: u64) {
        let tablet = (self.replica.tablet_of_job(cx, token))
            .or_else(|| self.coordinator.tablet_of_call(token))
            .or_else(|| self.fetch_server.tablet_of_call(token))
            .or_else(|| self.repair.tablet_of_call(token))
            .or_else(|| self.handoffs.tablet_of_call(token));
        if let Some(tablet) = tablet {
            self.repair.rebuilds.request(&mut self.shared.io(cx), &self.replica.tablets, tablet);
        }
    }

    fn finish_rebuild(&mut self, cx: &mut EngineContext<'_>, tablet: TabletId) {
        rebuild::finish(&mut self.shared.io(cx), &mut self.replica.tablets, tablet);
        self.plan_transfers(cx);
    }

    fn plan_transfers(&mut self, cx: &mut EngineContext<'_>) {
        self.handoffs.plan(cx);
        self.copies.plan(&mut self.shared.io(cx), &self.replica.tablets);
    }

    fn advance_copies(&mut self, cx: &mut EngineContext<'_>) {
        let Quorum { shared, replica, repair, copies, .. } = self;
        let io = &mut shared.io(cx);
        for tablet in copies.due_tablets(io.cx.now.steady_us) {
            let request = copies.advance(io, replica, tablet);
            repair.exchanges.start(io, request);
        }
    }

    fn tick(&mut self, cx: &mut EngineContext<'_>) {
        for timed_out in self.shared.peer_requests.tick(cx) {
            self.on_request_completed(cx, timed_out);
        }
        let Quorum { shared, replica, coordinator, repair, .. } = self;
        let io = &mut shared.io(cx);
        coordinator.tick(io, replica, |io, missed| {
            repair.hints.store(io, &missed.nodes, missed.tablet, &missed.records);
        });
        replica.runs.tick(io.cx.now.steady_us);
        repair.hints.tick(io);
        repair.scrubber.tick(io);
        repair.refiner.tick(io, replica);
        repair.rebuilds.tick(io);
        if let Some(tablet) = rebuild::find_obsolete(io.cx, &replica.tablets) {
            self.finish_rebuild(cx, tablet);
        }
        let Quorum { shared, replica, coordinator, repair, .. } = self;
        let io = &mut shared.io(cx);
        for tablet in repair.rebuilds.drop_idle(io, replica) {
            coordinator.on_tablet_dropping(io.cx, tablet);
        }
        repair.exchanges.resume_throttled(io);
        self.advance_copies(cx);
        let Quorum { shared, replica, coordinator, repair, handoffs, .. } = self;
        let io = &mut shared.io(cx);
        handoffs.tick(io, replica);
        self.handbacks.tick(io, replica);
        repair.rounds.sloppy_dots.tick(io, |tablet, watermark| {
            has_no_sloppy_writes(replica, coordinator, tablet, watermark)
        });
        repair.tick_rounds(io, replica);
    }
}

/// Returns true if this node holds no record of the tablet as a substitute, and coordinates no
/// sloppy write below `watermark`.
pub(super) fn has_no_sloppy_writes(
    replica: &Replica,
    coordinator: &Coordinator,
    tablet: TabletId,
    watermark: &Watermark,
) -> bool {
    replica.held.is_empty(tablet) && !coordinator.has_sloppy_write(tablet, watermark)
}

impl Engine for Quorum {
    fn capabilities(&self) -> Capabilities {
        Capabilities {
            siblings: true,
            linearizable: true,
            datacenters: true,
            scans: true,
            reverse_scans: true,
            sloppy_quorums: true,
            groups: true,
            versions: false,
            distributed_transactions_and_feeds: false,
        }
    }

    fn message_classifier(&self) -> Option<MessageClassifier> {
        Some(classify)
    }

    fn start(&mut self, cx: &mut EngineContext<'_>) {
        self.tablets = Some(cx.keyspace().settings().tablets);
        self.shared.start(cx);
        self.replica.start(cx);
        self.startup.start(&mut self.shared.io(cx));
        cx.wake_after(TICK_US, TICK_TOKEN);
        self.plan_transfers(cx);
    }

    fn request(&mut self, cx: &mut EngineContext<'_>, id: RequestId, request: Request) {
        let is_foreign = |token| foreign_tablet(cx, MessageSubject::Token(token)).is_some();
        if self.is_resharded && request.token().is_some_and(is_foreign) {
            return cx.respond_error(id, RequestError::Overloaded { retry_after_ms: 1 });
        }
        let Quorum { shared, startup, replica, coordinator, .. } = self;
        let io = &mut shared.io(cx);
        if !startup.is_done() || coordinator.request_count() >= REQUEST_COUNT_MAX {
            return io.cx.respond_error(id, OVERLOADED);
        }
        let result = match request {
            Request::Read(read) => level::is_sloppy(io.cx, read.level, read.mode)
                .map(|is_sloppy| coordinator.read(io, replica, id, read, is_sloppy)),
            Request::Write(write) => {
                level::is_sloppy(io.cx, write.level, write.mode).map(|is_sloppy| {
                    let actor = if is_sloppy { Actor::Sloppy } else { Actor::Strict };
                    coordinator.write(io, replica, Origin::Client(id), write, actor)
                })
            }
            Request::Group(write) => {
                return coordinator.write(io, replica, Origin::Group(id), write, Actor::Strict);
            }
            _ => unreachable!("the node rejects requests beyond the capabilities"),
        };
        if let Err(error) = result {
            io.cx.respond_error(id, error);
        }
    }

    fn receive(&mut self, cx: &mut EngineContext<'_>, from: NodeId, epoch: Epoch, bytes: Bytes) {
        // Undecodable messages are corrupt or from a newer version. The sender will time out.
        let Some(message) = Message::decode(&bytes) else { return };
        if self.is_resharded
            && let Some(tablet) = foreign_tablet(cx, subject_of(&message))
        {
            return cx.pass_on(tablet, (from, epoch), &bytes);
        }
        let should_shed =
            message.is_request() && self.backlog_count() >= backlog_count_max(cx.engine_count());
        if self.startup.is_done() && !should_shed {
            self.on_message(cx, from, epoch, message);
        }
    }

    fn stored(&mut self, cx: &mut EngineContext<'_>, token: u64, reply: StoreResult) {
        if matches!(reply, Err(StoreError::Corruption)) && !planted(Bug::CorruptionReadAsMissing) {
            self.on_corruption(cx, token);
        }
        // Each token belongs to one part. The parts on the read and write paths come first.
        let Quorum { shared, replica, coordinator, repair, .. } = self;
        let io = &mut shared.io(cx);
        if replica.has_job(token) {
            self.on_job_reply(cx, token, &reply);
        } else if let Some(call) = coordinator.take_call(token) {
            coordinator.on_store_reply(io, replica, call, reply);
        } else if let Some(call) = self.fetch_server.calls.take(token) {
            self.fetch_server.on_store_reply(io, replica, call, reply);
        } else if let Some(ids) = replica.syncs.complete(token) {
            let error = reply.err();
            for id in ids {
                if let Some(finished) = self.replica.finish(cx, id, error) {
                    self.on_job_finished(cx, finished);
                }
            }
        } else if replica.held.has_job(token) {
            let progress = replica.held.on_store_reply(io.cx, token, reply);
            self.on_progress(cx, progress);
        } else if let Some(call) = self.handoffs.calls.take(token) {
            let request = self.handoffs.on_store_reply(io, replica, call, reply);
            repair.exchanges.start(io, request);
        } else if let Some(fetch) = self.held_fetches.take(token) {
            fetch.respond(io.cx, reply);
        } else if let Some(id) = self.handbacks.calls.take(token) {
            self.handbacks.on_store_reply(io, replica, id, reply);
        } else if replica.runs.has_check(token) {
            replica.runs.on_store_reply(token, reply);
        } else if let Some(section) = self.startup.calls.take(token) {
            self.on_startup_reply(cx, section, reply);
        } else if io.shared.detached_writes.take(token).is_none() {
            let outcome = repair.on_store_reply(io, replica, token, reply);
            self.on_repair_outcome(cx, outcome);
        }
        self.replica.acks.flush(cx);
    }

    fn wake(&mut self, cx: &mut EngineContext<'_>, token: u64) {
        if token == COPY_TOKEN {
            return self.advance_copies(cx);
        }
        cx.wake_after(TICK_US, TICK_TOKEN);
        if self.startup.is_done() {
            self.tick(cx);
        } else {
            self.startup.retry_failed(&mut self.shared.io(cx));
        }
    }

    fn direct_reads(&self) -> Option<Arc<dyn DirectReads>> {
        self.replica.tablets.direct_reads()
    }

    fn cluster_changed(&mut self, cx: &mut EngineContext<'_>) {
        self.follow_splits(cx);
        self.replica.tablets.refresh_direct_reads(cx);
        self.coordinator.on_cluster_changed(&mut self.shared.io(cx), &mut self.replica);
        for aborted in self.repair.abort_outdated_exchanges(cx) {
            let outcome = self.repair.on_exchange_finished(
                &mut self.shared.io(cx),
                &mut self.replica,
                aborted,
            );
            self.on_repair_outcome(cx, outcome);
        }
        self.plan_transfers(cx);
    }

    fn other_keyspace_changed(&mut self, _scope: &mut EngineContext<'_>) {}

    fn corruption_found(&mut self, cx: &mut EngineContext<'_>, family: ColumnFamily, span: &Span) {
        if self.startup.is_done() {
            for tablet in rebuild::Rebuilds::plan_range(cx, family, span) {
                self.repair.rebuilds.request(
                    &mut self.shared.io(cx),
                    &self.replica.tablets,
                    tablet,
                );
            }
        }
    }

    fn has_started(&self) -> bool {
        self.startup.is_done()
    }

    fn dropped(&mut self, cx: &mut EngineContext<'_>) {
        self.replica.tablets.close_direct_reads();
        self.coordinator.on_keyspace_dropped(cx);
        cx.shared.resize_held(self.replica.held.bytes(), 0);
    }

    fn suspend(&mut self, cx: &mut EngineContext<'_>) -> Option<Handover> {
        self.hand_over(cx)
    }

    fn take_over(&mut self, handover: &Handover, is_same_shard: bool) {
        self.succeed(handover, is_same_shard);
    }

    fn gauges(&self) -> Vec<(&'static str, u64)> {
        vec![
            (metrics::REQUESTS_IN_FLIGHT, self.coordinator.request_count() as u64),
            (metrics::RECORDS_IN_FLIGHT, self.replica.job_count() as u64),
            (metrics::OLDEST_UNVERIFIED_MS, self.repair.rounds.oldest_unverified_ms()),
            (metrics::HELD_RECORDS, self.replica.held.record_count()),
            (metrics::HELD_BYTES, self.replica.held.bytes()),
            (metrics::TABLETS_REBUILDING, self.replica.tablets.rebuild_count() as u64),
        ]
    }

    fn counters(&self) -> Vec<(&'static str, u64)> {
        let repair = &self.repair;
        let mut counters = vec![
            (metrics::READ_REPAIRS, self.coordinator.read_repair_count()),
            (metrics::DIGEST_MISMATCHES, self.coordinator.digest_mismatch_count()),
            (metrics::RUNS_SKIPPED, self.coordinator.skipped_run_count()),
            (metrics::HINTS_STORED, repair.hints.stored_count),
            (metrics::HINTS_DELIVERED, repair.hints.delivered_count),
            (metrics::EXCHANGES, repair.exchanges.started_count),
            (metrics::ENTRIES_EXCHANGED, repair.exchanges.entry_count),
            (metrics::ROUNDS_COMPLETED, repair.rounds.completed_count),
            (metrics::TOMBSTONES_PURGED, repair.purges.purged_count),
            (metrics::TABLETS_COPIED, self.copies.copied_count),
            (metrics::TABLETS_REBUILT, repair.rebuilds.started_count),
            (metrics::RECORDS_HANDED_BACK, self.replica.held.released_count),
            (metrics::HOLDS_REFUSED, self.replica.held.refused_count),
            (metrics::HEAD_UPDATES, self.replica.heads.hit_count),
            (metrics::HEAD_FALLBACKS, self.replica.heads.miss_count),
            (metrics::TABLETS_REFINED, repair.refiner.refined_count),
        ];
        counters
            .iter_mut()
            .zip(&self.earlier_counters)
            .for_each(|(own, earlier)| own.1 += earlier.1);
        counters
    }
}
