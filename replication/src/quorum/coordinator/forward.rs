//! Forwards writes that this node cannot coordinate, and screens the writes that peers forward.
//!
//! The sender tries one replica at a time and moves on after a rejection or a timeout. All attempts
//! carry the same operation id, so the write is applied once. If no replica can coordinate a sloppy
//! write, a substitute does.

use super::admission::estimate_memory_bytes;
use super::origin::{Origin, Responder, is_final};
use super::replay_window::ReplayWindow;
use super::substitutes::Substitutes;
use crate::base::budget::Charge;
use crate::base::ids::{NodeId, TabletId};
use crate::base::planted::{Bug, planted};
use crate::cluster::Feature;
use crate::protocol::{EngineContext, RequestId, shard_of_id};
use crate::quorum::io::Io;
use crate::quorum::limits::OVERLOADED;
use crate::quorum::message::Message;
use crate::quorum::timing::{RESEND_US, age_ms, cap_queueing_delay_us};
use crate::request::{Level, RequestError, Response, Write};
use crate::version::Actor;
use std::collections::BTreeMap;

/// How long to wait for a replica before trying the next one.
const ATTEMPT_TIMEOUT_US: u64 = 2 * RESEND_US;
/// A message that is delayed this much more than usual counts as a retry.
const LATE_THRESHOLD_US: u64 = ATTEMPT_TIMEOUT_US / 2;

/// A write that another replica has to coordinate.
#[derive(Debug)]
pub(super) struct ForwardRequest {
    pub(super) origin: Origin,
    pub(super) write: Write,
    pub(super) is_sloppy: bool,
    /// Why this node cannot coordinate it. Reported if no other replica is available.
    pub(super) local_error: Option<RequestError>,
}

#[derive(Debug)]
struct PendingForward {
    origin: Origin,
    write: Write,
    is_sloppy: bool,
    tried: Vec<NodeId>,
    /// One id per attempt.
    message_ids: Vec<u64>,
    /// An earlier attempt may have applied the write.
    may_be_applied: bool,
    arrived_us: u64,
    next_attempt_us: u64,
    deadline_us: u64,
    _charge: Charge,
}

/// The writes that other nodes are coordinating for this one.
#[derive(Debug, Default)]
pub(super) struct Forwards {
    pending: BTreeMap<u64, PendingForward>,
    /// Maps the id of a message to the id of its write.
    by_message: BTreeMap<u64, u64>,
    /// The writes for which this node turned out to be the substitute. The caller must coordinate
    /// them after each call.
    pub(super) local_writes: Vec<(Origin, Write)>,
}

impl Forwards {
    pub(super) fn len(&self) -> usize {
        self.pending.len()
    }

    pub(super) fn waiting_clients(&self) -> impl Iterator<Item = RequestId> {
        self.pending.values().filter_map(|forward| forward.origin.client())
    }

    pub(super) fn start(
        &mut self,
        io: &mut Io<'_, '_>,
        responder: &mut Responder,
        request: ForwardRequest,
    ) {
        let ForwardRequest { origin, write, is_sloppy, local_error } = request;
        if let Origin::Peer(..) = origin {
            // Writes are forwarded only once. The sender can try other replicas itself.
            return responder.fail(io, origin, OVERLOADED);
        }
        if let Origin::Group(_) = origin {
            // The receiver would treat the group as one write with one operation id.
            let detail = "this node cannot coordinate the group; send its writes one by one";
            return responder.fail(io, origin, RequestError::invalid(detail));
        }
        let Some(charge) = io.cx.budgets.forwards.try_charge(estimate_memory_bytes(&write)) else {
            return responder.reject_attempt(io, origin, &write, OVERLOADED);
        };
        let (id, now_us) = (io.next_id(), io.cx.now.steady_us);
        let forward = PendingForward {
            origin,
            is_sloppy,
            tried: Vec::new(),
            message_ids: Vec::new(),
            may_be_applied: write.age_ms.is_some(),
            arrived_us: now_us,
            next_attempt_us: 0,
            deadline_us: now_us + u64::from(write.timeout_ms) * 1000,
            write,
            _charge: charge,
        };
        self.pending.insert(id, forward);
        self.try_next(io, responder, id, local_error);
    }

    /// Sends the write to the next replica. If none is left, fails it with `last_error`.
    fn try_next(
        &mut self,
        io: &mut Io<'_, '_>,
        responder: &mut Responder,
        id: u64,
        last_error: Option<RequestError>,
    ) {
        let message_id = io.next_id();
        let Some(forward) = self.pending.get_mut(&id) else { return };
        let tablet = io.cx.keyspace().tablet_of(forward.write.entries[0].key.token());
        let replicas = io.cx.members(tablet).read;
        // `LOCAL_QUORUM` refers to the coordinator's datacenter, which must be the client's.
        let is_local_quorum = forward.write.level == Level::LocalQuorum;
        let is_candidate = |node: &NodeId| {
            *node != io.cx.node
                && !forward.tried.contains(node)
                && io.cx.is_reachable(*node)
                && (!is_local_quorum || io.cx.is_in_same_datacenter(*node))
        };
        let candidates = replicas.iter().copied().filter(is_candidate);
        let replica =
            candidates.min_by_key(|it| (io.cx.is_impaired(*it), !io.cx.is_in_same_datacenter(*it)));
        match replica.or_else(|| forward.next_substitute(io.cx, tablet, last_error.as_ref())) {
            Some(node) if node == io.cx.node => {
                let write = forward.next_attempt(io.cx, forward.may_be_applied);
                let origin = self.remove(id).map(|forward| forward.origin);
                return self.local_writes.extend(origin.map(|origin| (origin, write)));
            }
            Some(node) => {
                // Otherwise the receiver has one replay window for all shards of the sender.
                let has_window = io.cx.peers.supports(node, Feature::ShardedForwarding);
                let message_id = match io.cx.shard.index == 0 || has_window {
                    true => message_id,
                    false => io
                        .cx
                        .shared
                        .next_sequential_id(io.cx.identity.process() << 24, io.cx.shard.index),
                };
                self.by_message.insert(message_id, id);
                return forward.send(io.cx, node, message_id, replica.is_none());
            }
            None => {}
        }
        let was_sent = !forward.tried.is_empty();
        if was_sent && last_error.is_none() {
            // A replica may still respond. If not, start over; the operation id makes that safe.
            forward.tried.clear();
            forward.next_attempt_us = io.cx.now.steady_us + ATTEMPT_TIMEOUT_US;
            return;
        }
        let Some(PendingForward { origin, write, may_be_applied, .. }) = self.remove(id) else {
            return;
        };
        if let Origin::Client(client) = origin
            && !was_sent
            && write.level == Level::Any
        {
            return responder.deferred.defer(io, client, write);
        }
        let error = if may_be_applied {
            let is_disk_full = matches!(last_error, Some(RequestError::NoSpace));
            responder.unknown_outcome(origin, write.operation, 0, is_disk_full)
        } else {
            let replica_count = replicas.len() as u8;
            last_error.unwrap_or(RequestError::Unavailable { reachable: 0, members: replica_count })
        };
        responder.fail(io, origin, error);
    }

    pub(super) fn on_response(
        &mut self,
        io: &mut Io<'_, '_>,
        responder: &mut Responder,
        (from, message_id): (NodeId, u64),
        response: Response,
    ) {
        let Some(&id) = self.by_message.get(&message_id) else { return };
        let Some(forward) = self.pending.get_mut(&id) else { return };
        let response = match response {
            // A later attempt may still learn the outcome.
            Response::Error(RequestError::Unknown { .. })
                if forward.deadline_us > io.cx.now.steady_us =>
            {
                forward.may_be_applied = true;
                return;
            }
            // Another replica would treat it as a retry, only look it up, and report it as unknown.
            Response::Error(RequestError::Overloaded { .. })
                if forward.write.level == Level::Linearizable
                    && !forward.may_be_applied
                    && forward.tried == [from] =>
            {
                response
            }
            // The replica wrote nothing, and another one may succeed.
            Response::Error(
                error @ (RequestError::Overloaded { .. }
                | RequestError::Unavailable { .. }
                | RequestError::ClockSkew { .. }
                | RequestError::NoSpace),
            ) => {
                if forward.tried.last() == Some(&from) {
                    self.try_next(io, responder, id, Some(error));
                }
                return;
            }
            // This replica did not apply the write, but an earlier one may have.
            Response::Error(error) if forward.may_be_applied && !is_final(&error) => {
                Response::Error(unknown_outcome(&forward.write))
            }
            response => response,
        };
        if let Some(forward) = self.remove(id) {
            responder.respond(io, forward.origin, response);
        }
    }

    /// Retries or fails the writes whose current attempt has timed out.
    pub(super) fn tick(&mut self, io: &mut Io<'_, '_>, responder: &mut Responder) {
        let now_us = io.cx.now.steady_us;
        let due = self
            .pending
            .iter()
            .filter(|(_, forward)| forward.next_attempt_us.min(forward.deadline_us) <= now_us);
        for id in due.map(|(id, _)| *id).collect::<Vec<u64>>() {
            let Some(forward) = self.pending.get_mut(&id) else { continue };
            forward.may_be_applied = true;
            if forward.deadline_us > now_us {
                self.try_next(io, responder, id, None);
            } else if let Some(forward) = self.remove(id) {
                responder.fail(io, forward.origin, unknown_outcome(&forward.write));
            }
        }
    }

    fn remove(&mut self, id: u64) -> Option<PendingForward> {
        let forward = self.pending.remove(&id)?;
        for message_id in &forward.message_ids {
            self.by_message.remove(message_id);
        }
        Some(forward)
    }
}

impl PendingForward {
    /// Returns the next substitute to try, if the write is sloppy and the replicas are unavailable
    /// rather than slow or busy.
    fn next_substitute(
        &self,
        cx: &EngineContext<'_>,
        tablet: TabletId,
        last_error: Option<&RequestError>,
    ) -> Option<NodeId> {
        let level = self.write.level;
        let is_near = |node| level != Level::LocalQuorum || cx.is_in_same_datacenter(node);
        let can_coordinate =
            |node: &NodeId| *node != cx.node && cx.is_reachable(*node) && is_near(*node);
        let has_failed =
            matches!(last_error, Some(RequestError::NoSpace | RequestError::Unavailable { .. }));
        // A write at `ANY` is deferred instead, which cannot be refused.
        if !self.is_sloppy
            || level == Level::Any
            || !has_failed && cx.members(tablet).read.iter().any(can_coordinate)
        {
            return None;
        }
        let mut substitutes = Substitutes::default();
        let is_usable =
            |node| cx.is_reachable(node) && is_near(node) && !self.tried.contains(&node);
        // This node comes last if it would refuse, because its refusal is final.
        let would_refuse =
            cx.shared.is_substitute_space_full() || cx.identity.incarnation().is_none();
        let is_preferred = |node| is_usable(node) && !(node == cx.node && would_refuse);
        if !substitutes.assign(cx, tablet, level, |_| true, is_preferred) {
            substitutes.assign(cx, tablet, level, |_| true, is_usable);
        }
        substitutes.pairs().first().map(|(_, substitute)| *substitute)
    }

    /// Returns the write with the time that remains, marked as a retry if `is_retry` is set.
    fn next_attempt(&self, cx: &EngineContext<'_>, is_retry: bool) -> Write {
        let now_us = cx.now.steady_us;
        let mut write = self.write.clone();
        if is_retry {
            write.age_ms = Some(age_ms(write.age_ms, self.arrived_us, now_us));
        }
        let remaining_ms = self.deadline_us.saturating_sub(now_us) / 1000;
        write.timeout_ms = u32::try_from(remaining_ms).unwrap_or(u32::MAX);
        write
    }

    fn send(&mut self, cx: &mut EngineContext<'_>, node: NodeId, id: u64, as_substitute: bool) {
        let write = self.next_attempt(cx, self.may_be_applied || !self.tried.is_empty());
        self.tried.push(node);
        self.message_ids.push(id);
        let sent_us = cx.now.steady_us;
        let delay_us = cap_queueing_delay_us(cx.budgets.write_delay_us(), self.write.timeout_ms);
        self.next_attempt_us = sent_us + ATTEMPT_TIMEOUT_US + delay_us;
        let (incarnation, receiver_incarnation) = (cx.identity.process(), cx.peers.process(node));
        let message = match self.is_sloppy {
            true => Message::ForwardSloppy {
                id,
                incarnation,
                sent_us,
                write,
                receiver_incarnation,
                as_substitute,
            },
            false => Message::Forward { id, incarnation, sent_us, write, receiver_incarnation },
        };
        cx.send_all([node], |bytes| message.encode_to(bytes));
    }
}

/// The fields of a [`Message::Forward`] or a [`Message::ForwardSloppy`], and its sender.
#[derive(Debug)]
pub(crate) struct ForwardedWrite {
    pub(crate) from: NodeId,
    pub(crate) id: u64,
    pub(crate) incarnation: u64,
    pub(crate) sent_us: u64,
    pub(crate) write: Write,
    pub(crate) receiver_incarnation: u64,
    /// The role in which the receiver is to coordinate the write.
    pub(crate) actor: Actor,
}

/// Filters duplicate and stale messages out of the writes that peers forward to this node.
#[derive(Clone, Debug, Default)]
pub(crate) struct ForwardFilter {
    /// By sender and its shard.
    windows: BTreeMap<(NodeId, usize), ReplayWindow>,
}

impl ForwardFilter {
    /// Also drops the duplicates of the messages that `other` has received.
    pub(crate) fn merge(&mut self, other: &ForwardFilter) {
        for (sender, window) in &other.windows {
            self.windows
                .entry(*sender)
                .and_modify(|it| it.merge(window))
                .or_insert_with(|| window.clone());
        }
    }

    /// Returns the write to coordinate, an error for the sender, or `None` to drop the message.
    pub(super) fn screen(
        &mut self,
        cx: &EngineContext<'_>,
        forwarded: ForwardedWrite,
    ) -> Option<Result<Write, RequestError>> {
        let ForwardedWrite {
            from,
            id,
            incarnation,
            sent_us,
            mut write,
            receiver_incarnation,
            actor,
        } = forwarded;
        let window = self.windows.entry((from, shard_of_id(id))).or_insert_with(ReplayWindow::new);
        if !window.accept(incarnation, id) && !planted(Bug::DuplicateCoordinated) {
            return None;
        }
        if receiver_incarnation != cx.identity.process() && !planted(Bug::DuplicateCoordinated) {
            // An earlier process may have received this message and rejected it, which is final.
            return Some(Err(unknown_outcome(&write)));
        }
        // The sender may have given up on a late message and tried another replica.
        let delay_us = cx.peers.delay_us(from, incarnation, cx.now.steady_us, sent_us)?;
        // In a lasting backlog, `delay_us` is small, because the heartbeats are as late.
        let round_trip_us = cx.peers.round_trip_us(from);
        let transit_us = delay_us.saturating_add(round_trip_us.unwrap_or(0));
        // A sloppy write replaces the values that are older than it, so it needs its true age too.
        let is_old_sloppy = actor != Actor::Strict && transit_us > ATTEMPT_TIMEOUT_US;
        if delay_us > LATE_THRESHOLD_US || is_old_sloppy || write.age_ms.is_some() {
            // A retry that looks too young can be applied twice.
            if round_trip_us.is_none() && cx.peers.supports(from, Feature::RoundTrips) {
                return None;
            }
            let transit_ms = u32::try_from(transit_us / 1000).unwrap_or(u32::MAX);
            write.age_ms = Some(write.age_ms.unwrap_or(0).saturating_add(transit_ms));
        }
        Some(write.check().map(|()| write))
    }
}

fn unknown_outcome(write: &Write) -> RequestError {
    RequestError::Unknown { operation: write.operation, acknowledged: 0 }
}
