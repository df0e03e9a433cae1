//! The coordinator: serves client reads and writes at their consistency level.
//!
//! A write passes `admission`, and is then replicated by `write`, sent to a replica by `forward`,
//! or stored for later by `deferred`. Some writes first need a quorum read from `read`.
//! `skipping` narrows the reads of a partition that has long runs of tombstones.
//! For a sloppy quorum, `substitutes` chooses the nodes that stand in for unavailable replicas.
//! [`Coordinator`] connects these steps. Its only outcome for the rest of the engine is a
//! [`MissedWrite`], for which hints have to be stored.

mod admission;
mod deferred;
mod forward;
mod full_disks;
mod origin;
mod pending_read;
mod pending_write;
mod read;
mod read_result;
mod replay_window;
mod replica_order;
mod run_bounds;
mod skipping;
mod sloppy_write;
mod substitutes;
mod write;

pub(super) use forward::{ForwardFilter, ForwardedWrite};
pub(super) use origin::Origin;
pub(super) use pending_write::Ack;
pub(super) use write::MissedWrite;

use crate::base::ids::{Epoch, NodeId, TabletId};
use crate::base::planted::{Bug, planted};
use crate::protocol::{EngineContext, RequestId};
use crate::quorum::io::Io;
use crate::quorum::level::required_count;
use crate::quorum::message::{RecordPage, Run, StoreStatus};
use crate::quorum::replica::{JobResult, PreparedWrite, Replica};
use crate::request::{Level, Read, ReadTarget, RequestError, Response, Write};
use crate::storage::StoreResult;
use crate::version::{Actor, Dot, OperationId, Watermark};
use admission::Admission;
use deferred::DeferredCall;
use forward::{ForwardRequest, Forwards};
use full_disks::FullDisks;
use origin::Responder;
use pending_read::ReadOwner;
use pending_write::PendingWrite;
use read::{ReadCall, ReadOutcome, Reads};
use skipping::{PartitionScan, ScannedWindow, Skipping};
use std::sync::Arc;
use write::Writes;
use xxhash_rust::xxh3::xxh3_64;

/// The continuation of a store call that the coordinator issued.
#[derive(Debug)]
pub(super) enum CoordinatorCall {
    Read(ReadCall),
    Deferred(DeferredCall),
}

/// The client requests in flight on this node.
#[derive(Debug, Default)]
pub(super) struct Coordinator {
    reads: Reads,
    skipping: Skipping,
    writes: Writes,
    forwards: Forwards,
    pub(super) forward_filter: ForwardFilter,
    responder: Responder,
}

impl Coordinator {
    /// Reports full disks to clients as the cause of unknown outcomes, and probes the local disk.
    pub(super) fn enable_full_disk_errors(&mut self) {
        self.responder.reports_full_disks = true;
        self.writes.full_disks.suspect_local();
    }

    #[cfg(feature = "sim")]
    pub(super) fn use_short_runs(&mut self) {
        self.skipping.thresholds =
            run_bounds::RunThresholds { new_count: 1, extension_count: 1, margin_count: 0 };
    }

    pub(super) fn full_disks(&mut self) -> &mut FullDisks {
        &mut self.writes.full_disks
    }

    pub(super) fn read(
        &mut self,
        io: &mut Io<'_, '_>,
        replica: &mut Replica,
        client: RequestId,
        read: Read,
        is_sloppy: bool,
    ) {
        if read.level == Level::Any {
            let detail = "level ANY is valid only for writes; read at level ONE or higher";
            return io.cx.respond_error(client, RequestError::invalid(detail));
        }
        if let ReadTarget::Span { span, .. } = &read.target
            && replica.runs.touch(span.first_token())
            && let Some(scan) = PartitionScan::new(io.cx, client, &read, is_sloppy)
        {
            let scan = self.skipping.start(io, replica, scan);
            return self.read_window(io, replica, scan);
        }
        let outcome =
            self.reads.start(io, replica, (ReadOwner::Client(client), read), is_sloppy, None);
        self.on_read_outcome(io, replica, outcome);
    }

    /// Reads the keys that a scan cannot skip.
    fn read_window(
        &mut self,
        io: &mut Io<'_, '_>,
        replica: &mut Replica,
        scan: Option<Box<PartitionScan>>,
    ) {
        let Some(scan) = scan else { return };
        let read = (ReadOwner::Client(scan.client), scan.window_read(io.cx));
        let outcome = self.reads.start(io, replica, read, scan.is_sloppy, Some(scan));
        self.on_read_outcome(io, replica, outcome);
    }

    #[inline(never)]
    fn on_scanned(&mut self, io: &mut Io<'_, '_>, replica: &mut Replica, scanned: ScannedWindow) {
        let scan = self.skipping.on_scanned(io, replica, scanned);
        self.read_window(io, replica, scan);
    }

    pub(super) fn on_runs_found(
        &mut self,
        io: &mut Io<'_, '_>,
        replica: &mut Replica,
        response: (NodeId, u64),
        runs: Vec<Run>,
    ) {
        let scan = self.skipping.on_report(io.cx, response, runs);
        self.read_window(io, replica, scan);
    }

    /// Records that `peer` responds to queries for runs of tombstones.
    pub(super) fn record_run_contact(&mut self, peer: NodeId) {
        self.skipping.record_contact(peer);
    }

    /// Starts a write, which this node coordinates in the role `actor` if it can.
    pub(super) fn write(
        &mut self,
        io: &mut Io<'_, '_>,
        replica: &mut Replica,
        origin: Origin,
        mut write: Write,
        actor: Actor,
    ) {
        if write.operation == OperationId::NONE {
            write.operation = new_operation_id(io);
        }
        let full_disks = &mut self.writes.full_disks;
        let admission = admission::admit(io.cx, replica, full_disks, origin, &write, actor);
        let is_sloppy = actor != Actor::Strict;
        let (tablet, charge, sloppy) = match admission {
            Admission::Coordinate(tablet, charge, sloppy) => (tablet, charge, sloppy),
            Admission::Forward(local_error) => {
                let request = ForwardRequest { origin, write, is_sloppy, local_error };
                return self.forward(io, replica, Some(request));
            }
            Admission::Fail(error) => return self.responder.fail(io, origin, error),
            Admission::RejectAttempt(error) => {
                return self.responder.reject_attempt(io, origin, &write, error);
            }
        };
        let id = io.next_id();
        let pre_read = plan_pre_read(id, &write, io.cx.members(tablet).read.len());
        let write = Arc::new(write);
        self.writes
            .insert_with(id, || PendingWrite::new(io.cx, origin, write, tablet, charge, sloppy));
        if let Some(pre_read) = pre_read {
            let outcome = self.reads.start(io, replica, pre_read, is_sloppy, None);
            return self.on_read_outcome(io, replica, outcome);
        }
        let request = self.writes.assign_dots(io, replica, &mut self.responder, id, Vec::new());
        self.forward(io, replica, request);
    }

    /// Continues the write or the scan that was waiting for a read.
    #[inline]
    fn on_read_outcome(
        &mut self,
        io: &mut Io<'_, '_>,
        replica: &mut Replica,
        outcome: Option<ReadOutcome>,
    ) {
        let (writes, responder) = (&mut self.writes, &mut self.responder);
        match outcome {
            Some(ReadOutcome::PreRead { write_id, records }) => {
                let request = writes.assign_dots(io, replica, responder, write_id, records);
                self.forward(io, replica, request);
            }
            Some(ReadOutcome::Lookup { write_id, records, holders }) => {
                writes.finish_lookup(io, responder, write_id, &records, &holders);
            }
            Some(ReadOutcome::Scanned(scanned)) => self.on_scanned(io, replica, *scanned),
            Some(ReadOutcome::Failed { write_id, error }) => {
                writes.reject(io, responder, write_id, error);
            }
            None => {}
        }
    }

    #[inline]
    fn forward(
        &mut self,
        io: &mut Io<'_, '_>,
        replica: &mut Replica,
        request: Option<ForwardRequest>,
    ) {
        if let Some(request) = request {
            self.forwards.start(io, &mut self.responder, request);
            self.coordinate_as_substitute(io, replica);
        }
    }

    /// Starts the writes whose forwarding has ended at this node.
    fn coordinate_as_substitute(&mut self, io: &mut Io<'_, '_>, replica: &mut Replica) {
        for (origin, write) in std::mem::take(&mut self.forwards.local_writes) {
            self.write(io, replica, origin, write, Actor::Substitute);
        }
    }

    /// Coordinates a write that a peer forwarded.
    pub(super) fn on_forward(
        &mut self,
        io: &mut Io<'_, '_>,
        replica: &mut Replica,
        forwarded: ForwardedWrite,
    ) {
        let (origin, actor) = (Origin::Peer(forwarded.from, forwarded.id), forwarded.actor);
        match self.forward_filter.screen(io.cx, forwarded) {
            Some(Ok(write)) => self.write(io, replica, origin, write, actor),
            Some(Err(error)) => self.responder.fail(io, origin, error),
            None => {}
        }
    }

    pub(super) fn on_forward_response(
        &mut self,
        io: &mut Io<'_, '_>,
        replica: &mut Replica,
        message: (NodeId, u64),
        response: Response,
    ) {
        self.forwards.on_response(io, &mut self.responder, message, response);
        self.coordinate_as_substitute(io, replica);
    }

    pub(super) fn has_write(&self, id: u64) -> bool {
        self.writes.get(id).is_some()
    }

    pub(super) fn has_read(&self, id: u64) -> bool {
        self.reads.contains(id)
    }

    /// Returns the state of a write that the local replica fills before `on_write_prepared`.
    #[inline]
    pub(super) fn prepared_of(&mut self, id: u64) -> Option<&mut PreparedWrite> {
        self.writes.prepared_of(id)
    }

    #[inline]
    pub(super) fn on_write_prepared(
        &mut self,
        io: &mut Io<'_, '_>,
        replica: &mut Replica,
        id: u64,
    ) {
        self.writes.on_prepared(io, replica, &mut self.responder, id);
    }

    /// Handles the result of the local replica's job for a write.
    #[inline]
    pub(super) fn on_write_job(
        &mut self,
        io: &mut Io<'_, '_>,
        replica: &mut Replica,
        id: u64,
        result: JobResult,
    ) -> Option<Box<MissedWrite>> {
        let is_held = self.writes.get(id).is_some_and(|it| it.actor() == Actor::Substitute);
        match result {
            JobResult::Executed { status, .. }
                if !status.is_stored()
                    && self.writes.get(id).is_some_and(|pending| !pending.has_dots()) =>
            {
                // The old records could not be read. Nothing was sent, so another replica can try.
                let detail = "the key's stored record could not be read".to_owned();
                let error = RequestError::StoreFailed { detail };
                if is_held {
                    // Forwarding would choose this node again.
                    self.writes.reject(io, &mut self.responder, id, error);
                    return None;
                }
                let request = self.writes.take_for_forwarding(io.cx, id, Some(error));
                self.forward(io, replica, request);
                None
            }
            JobResult::Executed { status, .. } => {
                let ack = Ack::local(io.cx, status, is_held);
                self.writes.on_ack(io, replica, &mut self.responder, id, ack)
            }
            JobResult::Rejected(error) => {
                self.writes.reject(io, &mut self.responder, id, error);
                None
            }
        }
    }

    /// Handles a peer's response to a write, sent in `epoch`.
    #[inline]
    pub(super) fn on_write_ack(
        &mut self,
        io: &mut Io<'_, '_>,
        replica: &mut Replica,
        id: u64,
        epoch: Epoch,
        ack: Ack,
    ) -> Option<Box<MissedWrite>> {
        if !self.writes.accepts_epoch(id, epoch) {
            return None;
        }
        self.writes.on_ack(io, replica, &mut self.responder, id, ack)
    }

    pub(super) fn on_read_response(
        &mut self,
        io: &mut Io<'_, '_>,
        replica: &mut Replica,
        id: u64,
        node: NodeId,
        page: Option<RecordPage>,
    ) {
        let outcome = self.reads.on_response(io, replica, id, node, page);
        self.on_read_outcome(io, replica, outcome);
    }

    pub(super) fn on_read_digest(
        &mut self,
        io: &mut Io<'_, '_>,
        replica: &mut Replica,
        id: u64,
        node: NodeId,
        digest: Option<u64>,
    ) {
        let outcome = self.reads.on_digest(io, replica, id, node, digest);
        self.on_read_outcome(io, replica, outcome);
    }

    pub(super) fn on_read_repaired(
        &mut self,
        io: &mut Io<'_, '_>,
        replica: &mut Replica,
        id: u64,
        node: NodeId,
        status: StoreStatus,
    ) {
        let outcome = self.reads.on_repaired(io.cx, id, node, status);
        self.on_read_outcome(io, replica, outcome);
    }

    /// Returns the tablet whose records a store call reads.
    pub(super) fn tablet_of_call(&self, token: u64) -> Option<TabletId> {
        self.reads.tablet_of_call(token)
    }

    #[inline]
    pub(super) fn take_call(&mut self, token: u64) -> Option<CoordinatorCall> {
        let read = self.reads.calls.take(token).map(CoordinatorCall::Read);
        read.or_else(|| self.responder.deferred.calls.take(token).map(CoordinatorCall::Deferred))
    }

    pub(super) fn on_store_reply(
        &mut self,
        io: &mut Io<'_, '_>,
        replica: &mut Replica,
        call: CoordinatorCall,
        reply: StoreResult,
    ) {
        match call {
            CoordinatorCall::Read(call) => {
                let outcome = self.reads.on_store_reply(io, replica, call, reply);
                self.on_read_outcome(io, replica, outcome);
            }
            CoordinatorCall::Deferred(call) => {
                for write in self.responder.deferred.on_store_reply(io.cx, call, reply) {
                    self.write(
                        io,
                        replica,
                        Origin::Deferred(write.operation),
                        write,
                        Actor::Strict,
                    );
                }
            }
        }
    }

    /// Runs the timers of all requests. Calls `on_missed` for each write that needs hints.
    pub(super) fn tick(
        &mut self,
        io: &mut Io<'_, '_>,
        replica: &mut Replica,
        mut on_missed: impl FnMut(&mut Io<'_, '_>, Box<MissedWrite>),
    ) {
        let now_us = io.cx.now.steady_us;
        self.writes.full_disks.tick(io, replica);
        for id in self.writes.due_ids(now_us) {
            if let Some(missed) = self.writes.on_timer(io, replica, &mut self.responder, id) {
                on_missed(io, missed);
            }
        }
        self.forwards.tick(io, &mut self.responder);
        self.coordinate_as_substitute(io, replica);
        self.responder.deferred.tick(io);
        for outcome in self.reads.finish_awaiting_time(io.cx) {
            self.on_read_outcome(io, replica, Some(outcome));
        }
        for id in self.skipping.due_ids(now_us) {
            let scan = self.skipping.on_timer(io.cx, id);
            self.read_window(io, replica, scan);
        }
        for id in self.reads.due_ids(now_us) {
            let outcome = self.reads.on_timer(io, replica, id);
            self.on_read_outcome(io, replica, outcome);
        }
    }

    /// Assigns the requests their new tablets. Returns the writes that need hints.
    pub(super) fn on_split(&mut self, io: &mut Io<'_, '_>) -> Vec<MissedWrite> {
        self.reads.on_split(io.cx);
        self.writes.on_split(io, &mut self.responder)
    }

    pub(super) fn end_stragglers(&mut self, cx: &EngineContext<'_>) -> Vec<MissedWrite> {
        self.writes.end_stragglers(cx)
    }

    pub(super) fn is_idle(&self) -> bool {
        self.request_count() == 0 && !self.responder.deferred.has_attempts()
    }

    pub(super) fn on_cluster_changed(&mut self, io: &mut Io<'_, '_>, replica: &mut Replica) {
        self.writes.on_cluster_changed(io, replica, &mut self.responder);
        self.reads.on_cluster_changed(io, replica);
    }

    /// Stops counting the local replica for a tablet that is being dropped for a rebuild.
    pub(super) fn on_tablet_dropping(&mut self, cx: &EngineContext<'_>, tablet: TabletId) {
        self.writes.discard_local_acks(cx, tablet);
        self.reads.discard_local_holder(cx, tablet);
    }

    /// Stores the tablet's pending writes again, now that it is empty and accepts writes.
    pub(super) fn on_tablet_dropped(
        &mut self,
        io: &mut Io<'_, '_>,
        replica: &mut Replica,
        tablet: TabletId,
    ) {
        self.writes.restore_local_acks(io, replica, &mut self.responder, tablet);
    }

    /// Fails all waiting clients, because the keyspace is being dropped.
    pub(super) fn on_keyspace_dropped(&self, cx: &mut EngineContext<'_>) {
        let mut clients: Vec<RequestId> = (self.responder.deferred.waiting_clients())
            .chain(self.writes.waiting_clients())
            .chain(self.reads.waiting_clients())
            .chain(self.skipping.waiting_clients())
            .chain(self.forwards.waiting_clients())
            .collect();
        clients.sort_unstable();
        clients.into_iter().for_each(|client| cx.respond_error(client, RequestError::dropped()));
    }

    /// Returns the first dot (write version) assigned by this node that peers may receive although
    /// it is not stored here.
    pub(super) fn first_unstored_dot(&self, node: NodeId) -> Option<Dot> {
        self.writes.first_unstored_dot(node)
    }

    /// Returns true if a sloppy write below `watermark` may still be acknowledged.
    pub(super) fn has_sloppy_write(&self, tablet: TabletId, watermark: &Watermark) -> bool {
        self.writes.has_sloppy_write(tablet, watermark)
    }

    pub(super) fn request_count(&self) -> usize {
        self.reads.len() + self.skipping.len() + self.writes.len() + self.forwards.len()
    }

    pub(super) fn store_call_count(&self) -> usize {
        self.reads.calls.len() + self.responder.deferred.calls.len()
    }

    pub(super) fn read_repair_count(&self) -> u64 {
        self.reads.repair_count
    }

    pub(super) fn skipped_run_count(&self) -> u64 {
        self.skipping.skipped_count
    }

    pub(super) fn digest_mismatch_count(&self) -> u64 {
        self.reads.mismatch_count
    }
}

/// Creates an id for a write that has none, so that this node can retry it on another replica.
fn new_operation_id(io: &mut Io<'_, '_>) -> OperationId {
    let words = [u64::from(io.cx.id.0), io.cx.node.0, io.next_id()];
    OperationId(xxh3_64(words.map(u64::to_le_bytes).as_flattened()).max(1))
}

/// Returns the read that must precede the write `id`, if any.
fn plan_pre_read(id: u64, write: &Write, replica_count: usize) -> Option<(ReadOwner, Read)> {
    let is_retry = write.age_ms.is_some() && !planted(Bug::RetryNotDeduplicated);
    let (reader, level) = match write.level {
        Level::Linearizable if planted(Bug::ReadPhaseSkipped) => return None,
        // A linearizable retry is only looked up. If two coordinators applied it, another write
        // could fall between them, and its value would appear twice.
        Level::Linearizable if is_retry => (ReadOwner::Lookup(id), write.level),
        // The write must be ordered after every completed write, whichever node coordinated it.
        Level::Linearizable => (ReadOwner::PreRead(id), write.level),
        _ if !is_retry => return None,
        // The first attempt may have been applied and overwritten so often that its id was evicted.
        // Only the replicas that saw those writes can detect that.
        Level::LocalQuorum | Level::EachQuorum => (ReadOwner::PreRead(id), write.level),
        level if required_count(level, replica_count) > replica_count / 2 => {
            (ReadOwner::PreRead(id), Level::Quorum)
        }
        _ => return None,
    };
    let keys = write.entries.iter().map(|entry| entry.key.clone()).collect();
    Some((
        reader,
        Read { timeout_ms: write.timeout_ms, ..Read::new(ReadTarget::Keys(keys), level) },
    ))
}
