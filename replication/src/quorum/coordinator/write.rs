//! Replicates the writes that this node coordinates.
//!
//! ```text
//! read, assign dots ─┬─► store locally ───────────────────────────┬─► level reached? respond
//!                    └─► Replicate ─► merge, store ─► Replicated ─┘
//! ```
//!
//! A dot is the unique version that the coordinator assigns to each entry of a write. Records are
//! sent as soon as they are submitted to the local store, so all disks work in parallel. A write
//! continues after the response, even if the client has gone, until every replica has it or is
//! known to have missed it.

use super::forward::ForwardRequest;
use super::full_disks::FullDisks;
use super::origin::Responder;
use super::pending_write::{Ack, LevelStatus, PendingWrite};
use super::substitutes::Substitutes;
use crate::base::id_table::IdTable;
use crate::base::ids::{Epoch, NodeId, TabletId};
use crate::base::planted::{Bug, planted};
use crate::protocol::{EngineContext, RequestId};
use crate::quorum::io::Io;
use crate::quorum::limits::OVERLOADED;
use crate::quorum::message::{Records, StoreStatus};
use crate::quorum::records::{self, DecodedRecords, spans_tablets, tablet_of};
use crate::quorum::replica::{HeldJob, Job, JobOwner, PreparedWrite, Replica};
use crate::request::{RequestError, Response};
use crate::version::{Actor, Dot, Watermark};
use std::sync::Arc;

/// A replica that has not acknowledged a write after this long gets a hint.
const HINT_AFTER_US: u64 = 2_000_000;
/// How long the pre-read of a retry stays valid.
const PRE_READ_VALID_US: u64 = 200_000;

/// A finished write that some replicas have missed. They need hints.
#[derive(Debug)]
pub(crate) struct MissedWrite {
    pub(crate) nodes: Vec<NodeId>,
    pub(crate) tablet: TabletId,
    pub(crate) records: Records,
}

/// The writes that this node is coordinating, by id.
#[derive(Debug, Default)]
pub(super) struct Writes {
    pending: IdTable<PendingWrite>,
    pub(super) full_disks: FullDisks,
}

impl Writes {
    pub(super) fn len(&self) -> usize {
        self.pending.len()
    }

    pub(super) fn get(&self, id: u64) -> Option<&PendingWrite> {
        self.pending.get(&id)
    }

    #[inline(always)]
    pub(super) fn insert_with(&mut self, id: u64, build: impl FnOnce() -> PendingWrite) {
        self.pending.insert_with(id, build);
    }

    #[inline]
    pub(super) fn prepared_of(&mut self, id: u64) -> Option<&mut PreparedWrite> {
        Some(&mut self.pending.get_mut(&id)?.prepared)
    }

    pub(super) fn waiting_clients(&self) -> impl Iterator<Item = RequestId> {
        self.pending.values().filter_map(|pending| pending.origin?.client())
    }

    /// Has the local replica assign dots to a write, after merging `pre_read`. Returns the write
    /// for forwarding if the tablet has left this node in the meantime.
    #[inline(always)]
    pub(super) fn assign_dots(
        &mut self,
        io: &mut Io<'_, '_>,
        replica: &mut Replica,
        responder: &mut Responder,
        id: u64,
        pre_read: DecodedRecords,
    ) -> Option<ForwardRequest> {
        let pending = self.pending.get(&id)?;
        let actor = pending.actor();
        if !io.cx.members(pending.tablet).read.contains(&io.cx.node)
            && actor != Actor::Substitute
            && !planted(Bug::IncarnationNotRenewed)
        {
            return self.take_for_forwarding(io.cx, id, None);
        }
        let deadline_us = match pending.write.age_ms {
            // After the pre-read, the first attempt may still be applied and then overwritten.
            Some(_) => pending.deadline_us.min(io.cx.now.steady_us + PRE_READ_VALID_US),
            None => pending.deadline_us,
        };
        let (write, arrived_us) = (Arc::clone(&pending.write), pending.arrived_us);
        let is_group = pending.is_group;
        let job = Job::Coordinate { write, is_group, actor, pre_read, arrived_us, deadline_us };
        if !submit(io, replica, id, pending, job) {
            self.reject(io, responder, id, OVERLOADED);
        }
        None
    }

    /// Removes a write that no replica has received, to forward it in the time that remains.
    pub(super) fn take_for_forwarding(
        &mut self,
        cx: &EngineContext<'_>,
        id: u64,
        local_error: Option<RequestError>,
    ) -> Option<ForwardRequest> {
        let pending = self.pending.remove(&id)?;
        let (origin, is_sloppy) = (pending.origin?, pending.sloppy.is_some());
        let mut write = Arc::unwrap_or_clone(pending.write);
        let remaining_ms = pending.deadline_us.saturating_sub(cx.now.steady_us) / 1000;
        let remaining_ms = u32::try_from(remaining_ms).unwrap_or(u32::MAX).max(1);
        write.timeout_ms = write.timeout_ms.min(remaining_ms);
        Some(ForwardRequest { origin, write, is_sloppy, local_error })
    }

    /// Ends a write that no replica has received.
    pub(super) fn reject(
        &mut self,
        io: &mut Io<'_, '_>,
        responder: &mut Responder,
        id: u64,
        error: RequestError,
    ) {
        if let Some(PendingWrite { origin: Some(origin), write, .. }) = self.pending.remove(&id) {
            responder.reject_attempt(io, origin, &write, error);
        }
    }

    /// Ends a linearizable retry with the result of looking for its first attempt.
    pub(super) fn finish_lookup(
        &mut self,
        io: &mut Io<'_, '_>,
        responder: &mut Responder,
        id: u64,
        records: &DecodedRecords,
        holders: &[NodeId],
    ) {
        let Some(mut pending) = self.pending.remove(&id) else { return };
        let Some(origin) = pending.origin else { return };
        let result = pending.find_earlier_attempt(io.cx, records, holders);
        responder.respond(io, origin, result.map_or_else(Response::Error, Response::Written));
    }

    /// Sends a write that now has its dots to the other replicas.
    #[inline(always)]
    pub(super) fn on_prepared(
        &mut self,
        io: &mut Io<'_, '_>,
        replica: &mut Replica,
        responder: &mut Responder,
        id: u64,
    ) {
        let Some(pending) = self.pending.get_mut(&id) else { return };
        pending.charge_records();
        if pending.sloppy.is_none()
            && io.cx.members(pending.tablet).since == pending.replica_set_epoch
        {
            return pending.send(io.cx, id);
        }
        self.check_replica_set(io, replica, responder, id);
        self.send(io.cx, id);
    }

    fn send(&mut self, cx: &mut EngineContext<'_>, id: u64) {
        if let Some(pending) = self.pending.get_mut(&id) {
            pending.assign_substitutes(cx, &self.full_disks);
            pending.send(cx, id);
        }
    }

    /// Returns true if a response sent in `epoch` counts for the write. A node that knew an older
    /// replica set may since have left it, dropped the tablet and rejoined.
    pub(super) fn accepts_epoch(&self, id: u64, epoch: Epoch) -> bool {
        self.pending.get(&id).is_some_and(|pending| pending.replica_set_epoch <= epoch)
    }

    #[inline(always)]
    pub(super) fn on_ack(
        &mut self,
        io: &mut Io<'_, '_>,
        replica: &mut Replica,
        responder: &mut Responder,
        id: u64,
        ack: Ack,
    ) -> Option<Box<MissedWrite>> {
        let (is_disk_full, has_failed) =
            (ack.status == StoreStatus::NoSpace, !ack.status.is_stored());
        if is_disk_full && ack.is_held {
            self.full_disks.insert_substitute(io.cx, ack.node);
        } else if is_disk_full {
            self.full_disks.insert(io.cx, ack.node);
        }
        let pending = self.pending.get_mut(&id)?;
        if is_disk_full && ack.node == io.cx.node {
            self.full_disks.start_local_backoff(io.cx);
        }
        pending.record_ack(ack);
        if has_failed && pending.assign_substitutes(io.cx, &self.full_disks) {
            pending.send(io.cx, id);
        }
        self.advance(io, replica, responder, id)
    }

    /// Responds once the level is reached or has become impossible, and ends the write when no
    /// replica is left to wait for.
    fn advance(
        &mut self,
        io: &mut Io<'_, '_>,
        replica: &mut Replica,
        responder: &mut Responder,
        id: u64,
    ) -> Option<Box<MissedWrite>> {
        let pending = self.pending.get_mut(&id)?;
        if let Some(origin) = pending.origin {
            let response = match pending.level_status(io.cx) {
                LevelStatus::Undecided => return None,
                LevelStatus::Reached if pending.cover_siblings() => {
                    self.restart(io, replica, responder, id);
                    return None;
                }
                LevelStatus::Reached => Response::Written(pending.take_receipt(io.cx)),
                LevelStatus::Impossible => {
                    let is_full =
                        |node: &NodeId| match io.cx.members(pending.tablet).contains(*node) {
                            true => self.full_disks.contains(*node),
                            false => self.full_disks.refuses_to_hold(io.cx, *node),
                        };
                    let is_disk_full = pending.failed_replicas.iter().any(is_full);
                    let (operation, ack_count) = (pending.write.operation, pending.ack_count());
                    Response::Error(responder.unknown_outcome(
                        origin,
                        operation,
                        ack_count,
                        is_disk_full,
                    ))
                }
            };
            pending.origin = None;
            responder.respond(io, origin, response);
        }
        if pending.try_finish(io.cx) { self.finish(io.cx, id) } else { None }
    }

    /// Replicates a write whose records have changed. It gets a new id, so that acknowledgements of
    /// the old records do not count.
    #[cold]
    fn restart(
        &mut self,
        io: &mut Io<'_, '_>,
        replica: &mut Replica,
        responder: &mut Responder,
        old_id: u64,
    ) {
        let Some(pending) = self.pending.remove(&old_id) else { return };
        let is_stored_here =
            io.cx.members(pending.tablet).contains(io.cx.node) || pending.is_substitute(io.cx.node);
        let id = io.next_id();
        self.pending.insert(id, pending);
        if is_stored_here {
            self.store_locally(io, replica, responder, id);
        }
        self.send(io.cx, id);
    }

    /// Removes a write and returns the replicas that need hints for it, if any.
    fn finish(&mut self, cx: &EngineContext<'_>, id: u64) -> Option<Box<MissedWrite>> {
        let pending = self.pending.get_mut(&id)?;
        let (tablet, replicas) = (pending.tablet, cx.members(pending.tablet));
        let has_missed = |node: &NodeId| *node != cx.node && !pending.is_acked_by(*node);
        let mut missed = None;
        // Hints need the local record. Without it, the replicas repair each other instead.
        if replicas.any(|node| has_missed(&node)) && replicas.contains(cx.node) {
            let nodes = replicas.all().filter(has_missed).collect();
            let records = std::mem::take(&mut pending.prepared.records);
            missed = Some(Box::new(MissedWrite { nodes, tablet, records }));
        }
        self.pending.discard(&id);
        missed
    }

    /// Returns the writes for which [`Self::on_timer`] has something to do.
    pub(super) fn due_ids(&self, now_us: u64) -> Vec<u64> {
        self.pending.matching_ids(|pending| {
            pending.resend_us <= now_us
                || pending.arrived_us + HINT_AFTER_US <= now_us
                || (pending.origin.is_some() && pending.deadline_us <= now_us)
        })
    }

    /// Times out, ends or retransmits a write.
    pub(super) fn on_timer(
        &mut self,
        io: &mut Io<'_, '_>,
        replica: &mut Replica,
        responder: &mut Responder,
        id: u64,
    ) -> Option<Box<MissedWrite>> {
        let now_us = io.cx.now.steady_us;
        let pending = self.pending.get_mut(&id)?;
        if pending.deadline_us <= now_us
            && let Some(origin) = pending.origin.take()
        {
            let (operation, acknowledged) = (pending.write.operation, pending.ack_count());
            responder.fail(io, origin, RequestError::Unknown { operation, acknowledged });
        }
        let is_overdue = pending.arrived_us + HINT_AFTER_US <= now_us;
        if is_overdue && pending.origin.is_none() && pending.has_dots() {
            self.finish(io.cx, id)
        } else if pending.resend_us <= now_us {
            self.send(io.cx, id);
            self.advance(io, replica, responder, id)
        } else {
            None
        }
    }

    /// Assigns each write its new tablet. A group that spans several ends, because they may have
    /// different replicas. Returns its records that need hints.
    pub(super) fn on_split(
        &mut self,
        io: &mut Io<'_, '_>,
        responder: &mut Responder,
    ) -> Vec<MissedWrite> {
        for pending in self.pending.values_mut() {
            let tablet = tablet_of(io.cx, pending.keys().next().expect("a write has a key"));
            pending.tablet = tablet;
        }
        let is_wide = |it: &PendingWrite| spans_tablets(io.cx, it.keys());
        let mut missed = Vec::new();
        for id in self.pending.matching_ids(is_wide) {
            let Some(pending) = self.pending.remove(&id) else { continue };
            let error = match pending.has_dots() {
                true => {
                    RequestError::Unknown { operation: pending.write.operation, acknowledged: 0 }
                }
                false => RequestError::Split,
            };
            if let Some(origin) = pending.origin {
                responder.fail(io, origin, error);
            }
            for records in pending
                .prepared
                .records
                .chunk_by(|one, next| tablet_of(io.cx, &one.0) == tablet_of(io.cx, &next.0))
            {
                let tablet = tablet_of(io.cx, &records[0].0);
                let nodes = io
                    .cx
                    .members(tablet)
                    .all()
                    .filter(|it| *it != io.cx.node && !pending.is_acked_by(*it));
                missed.push(MissedWrite {
                    nodes: nodes.collect(),
                    tablet,
                    records: records.into(),
                });
            }
        }
        missed
    }

    /// Ends the writes that only wait for slow replicas, and returns those that need hints.
    pub(super) fn end_stragglers(&mut self, cx: &EngineContext<'_>) -> Vec<MissedWrite> {
        let ids = self.pending.matching_ids(|it| it.origin.is_none() && it.is_acked_by(cx.node));
        ids.into_iter().filter_map(|id| Some(*self.finish(cx, id)?)).collect()
    }

    pub(super) fn on_cluster_changed(
        &mut self,
        io: &mut Io<'_, '_>,
        replica: &mut Replica,
        responder: &mut Responder,
    ) {
        for id in self.pending.matching_ids(PendingWrite::has_dots) {
            self.check_replica_set(io, replica, responder, id);
        }
    }

    /// If the replica set has changed, replicates the write to all replicas again. One that had
    /// acknowledged it may have left and rejoined.
    #[cold]
    fn check_replica_set(
        &mut self,
        io: &mut Io<'_, '_>,
        replica: &mut Replica,
        responder: &mut Responder,
        id: u64,
    ) {
        let Some(pending) = self.pending.get_mut(&id) else { return };
        let replicas = io.cx.members(pending.tablet);
        if replicas.since == pending.replica_set_epoch {
            return;
        }
        if pending.actor() == Actor::Substitute {
            // Its substitutes may be replicas by now. They hand back what they have stored.
            let error =
                RequestError::Unknown { operation: pending.write.operation, acknowledged: 0 };
            if let Some(origin) = self.pending.remove(&id).and_then(|pending| pending.origin) {
                responder.fail(io, origin, error);
            }
            return;
        }
        pending.replica_set_epoch = replicas.since;
        pending.discard_responses();
        if let Some(sloppy) = &mut pending.sloppy {
            sloppy.substitutes = Substitutes::default();
        }
        if replicas.contains(io.cx.node) {
            self.store_locally(io, replica, responder, id);
            self.send(io.cx, id);
        } else if pending.origin.is_some() {
            // The write already has dots, so this node keeps coordinating it. Another coordinator
            // could only assign new ones, and might not know whether the write was applied.
            self.send(io.cx, id);
        } else {
            // An acknowledged write is handed off with the tablet.
            self.pending.remove(&id);
        }
    }

    /// Stores the records of a write on the local replica, which has not acknowledged them.
    #[cold]
    fn store_locally(
        &mut self,
        io: &mut Io<'_, '_>,
        replica: &mut Replica,
        responder: &mut Responder,
        id: u64,
    ) {
        let Some(pending) = self.pending.get(&id) else { return };
        let records =
            records::decode(&pending.prepared.records).expect("this node encoded the records");
        let job = Job::merge(records, pending.write.is_synced);
        if !submit(io, replica, id, pending, job) {
            let ack = Ack::local(io.cx, StoreStatus::Failed, false);
            let missed = self.on_ack(io, replica, responder, id, ack);
            debug_assert!(missed.is_none(), "a write cannot finish without its local replica");
        }
    }

    /// Discards the local acknowledgements for a tablet whose records are being dropped.
    pub(super) fn discard_local_acks(&mut self, cx: &EngineContext<'_>, tablet: TabletId) {
        let affected = self.pending.values_mut().filter(|pending| pending.tablet == tablet);
        affected.for_each(|pending| pending.discard_ack(cx.node));
    }

    /// Stores the tablet's pending writes locally again, after its records were dropped.
    pub(super) fn restore_local_acks(
        &mut self,
        io: &mut Io<'_, '_>,
        replica: &mut Replica,
        responder: &mut Responder,
        tablet: TabletId,
    ) {
        let node = io.cx.node;
        for id in self.pending.matching_ids(|pending| {
            pending.tablet == tablet && pending.has_dots() && !pending.is_acked_by(node)
        }) {
            self.store_locally(io, replica, responder, id);
        }
    }

    /// Returns the first dot of this node that other replicas may receive although the local store
    /// has not acknowledged it.
    pub(super) fn first_unstored_dot(&self, node: NodeId) -> Option<Dot> {
        let unstored = self.pending.values().filter(|pending| !pending.is_acked_by(node));
        unstored.filter_map(|pending| pending.prepared.first_dot).min()
    }

    /// Returns true if a sloppy write below `watermark` may still be acknowledged.
    pub(super) fn has_sloppy_write(&self, tablet: TabletId, watermark: &Watermark) -> bool {
        self.pending.values().any(|pending| {
            let dot = pending.prepared.first_dot.map(|dot| dot.with_actor(pending.actor()));
            pending.tablet == tablet
                && dot.is_some_and(|dot| dot.is_sloppy() && watermark.covers(dot))
        })
    }
}

/// Submits a job of the write `id` to the local replica, or to the held records on a substitute.
/// Returns false if the tablet is closed.
#[inline(always)]
fn submit(
    io: &mut Io<'_, '_>,
    replica: &mut Replica,
    id: u64,
    pending: &PendingWrite,
    job: Job,
) -> bool {
    let owner = JobOwner::Write(id);
    let Some(sloppy) = pending.sloppy.as_ref().filter(|sloppy| sloppy.is_on_substitute) else {
        return replica.submit(io, owner, job).is_ok();
    };
    let own_pair = sloppy.substitutes.pairs().iter().find(|pair| pair.1 == io.cx.node);
    let Some(&(absent, _)) = own_pair else { return false };
    replica.held.submit(io, owner, HeldJob::Store(job, sloppy.terms(absent)));
    true
}
