//! The transactions that a leader coordinates, because their first key is in its tablet.

use super::coordination::Coordination;
use super::routing;
use super::scheduler::Scheduler;
use crate::base::ids::Epoch;
use crate::base::planted::{Bug, planted};
use crate::raft::io::lineage::Stage;
use crate::raft::io::{Call, Io};
use crate::raft::leader::outcome::Decided;
use crate::raft::requests::reads;
use crate::raft::state::commit::{AttemptId, Body, Decision, Peer, Vote};
use crate::raft::state::layout::Slot;
use crate::raft::state::resident::{FreeSlots, Resident};
use crate::request::Verdict;
use crate::version::OperationId;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

#[derive(Debug)]
pub(super) struct Coordinator {
    /// The term of this leader, and the epoch of the configuration with which it started.
    term: u64,
    epoch: Epoch,
    open: BTreeMap<OperationId, Box<Coordination>>,
    slots: FreeSlots,
}

impl Coordinator {
    /// Takes over the decisions of earlier leaders. Returns `None` if one is malformed.
    pub(super) fn new(
        io: &Io<'_, '_>,
        resident: &Resident,
        (term, epoch): (u64, Epoch),
    ) -> Option<Coordinator> {
        let mut open = BTreeMap::new();
        for (slot, bytes) in resident.of_kind(Slot::DECISIONS) {
            let decision: Decision = postcard::from_bytes(bytes).ok()?;
            let operation = decision.attempt.operation;
            if !planted(Bug::TxnDecisionNotInherited) {
                open.insert(operation, Box::new(Coordination::inherit(io, slot, decision)));
            }
        }
        Some(Coordinator { term, epoch, open, slots: FreeSlots::new(resident, Slot::DECISIONS) })
    }

    pub(super) fn is_idle(&self) -> bool {
        self.open.is_empty()
    }

    /// Returns a new id, which also gives a transaction its place in the queues for locks.
    pub(super) fn new_attempt(&self, io: &mut Io<'_, '_>, operation: OperationId) -> AttemptId {
        let (started_us, home, number) = (io.wall_us(), io.address(), io.shared.next_id());
        AttemptId { started_us, operation, home, term: self.term, epoch: self.epoch, number }
    }

    pub(super) fn submit(
        &mut self,
        io: &mut Io<'_, '_>,
        scheduler: &mut Scheduler<'_>,
        (operation, call): (OperationId, Call),
    ) {
        let attempt = self.new_attempt(io, operation);
        match self.open.entry(operation) {
            Entry::Occupied(earlier) => {
                io.shared.counters.deduplicated += 1;
                let calls = &mut earlier.into_mut().calls;
                calls.retain(|earlier| earlier.caller != call.caller);
                calls.push(call);
            }
            Entry::Vacant(entry) => {
                let coordination = Coordination::new(io, attempt, self.slots.take(), call);
                entry.insert(Box::new(coordination)).start(io, scheduler);
            }
        }
    }

    pub(super) fn find(&mut self, attempt: AttemptId) -> Option<&mut Coordination> {
        self.open.get_mut(&attempt.operation).map(Box::as_mut).filter(|it| it.attempt == attempt)
    }

    /// Handles a message from a participant.
    pub(super) fn receive(
        &mut self,
        io: &mut Io<'_, '_>,
        scheduler: &mut Scheduler<'_>,
        (from, attempt): (Peer, AttemptId),
        body: Body,
    ) {
        // A deposed leader does not know the attempts of later ones. Only a recovery can combine an
        // earlier term with a later configuration.
        let is_authority = self.term >= attempt.term
            || self.epoch > attempt.epoch
            || planted(Bug::TxnDeposedLeaderAborts);
        let Some(open) = self.find(attempt) else {
            if is_authority && !matches!(body, Body::Resolved | Body::Retry { .. }) {
                routing::send(io, from, attempt, Body::Resolve(None));
            }
            return;
        };
        match (body, open.is_preparing()) {
            (Body::Vote(Vote::Prepared(vote)), true) => {
                open.on_prepared(io, scheduler, (from, vote))
            }
            (Body::Vote(Vote::Waiting), true) => open.on_waiting(from),
            (Body::Vote(Vote::Refused(verdict)), true) => open.abort(io, scheduler, verdict),
            (Body::Inquire { wounds: true }, true) => open.wound(io, scheduler),
            (Body::Inquire { .. }, false) => open.on_inquiry(io, from),
            (Body::Resolved, false) => open.on_resolved(from),
            (Body::Retry { has_ended }, true) => {
                let stage = routing::stage(io, from.address).filter(|_| has_ended);
                if matches!(stage, Some(Stage::Pending)) {
                    io.shared.ended.insert(from.address);
                }
                let knows_halves = matches!(stage, Some(Stage::Pending | Stage::Superseded));
                return self.withdraw(io, scheduler, attempt.operation, knows_halves);
            }
            _ => {}
        }
        if open.is_resolved() {
            self.finish(io, scheduler, attempt.operation);
        }
    }

    fn matching(&self, matches: impl Fn(&Coordination) -> bool) -> Vec<OperationId> {
        self.open.iter().filter(|(_, open)| matches(open)).map(|(id, _)| *id).collect()
    }

    /// Ends an attempt that is preparing, without a verdict. The transaction `restarts` with its
    /// keys located again, or else its callers retry it after a pause.
    fn withdraw(
        &mut self,
        io: &mut Io<'_, '_>,
        scheduler: &mut Scheduler<'_>,
        id: OperationId,
        restarts: bool,
    ) {
        let Some(open) = self.open.remove(&id) else { return };
        io.shared.counters.withdrawn += 1;
        scheduler.locks.cancel(open.attempt);
        self.slots.release(open.slot);
        open.release(io);
        match restarts {
            true => open.calls.into_iter().for_each(|call| self.submit(io, scheduler, (id, call))),
            false => open.respond(io, None),
        }
    }

    /// Returns all transactions that are still preparing to their callers.
    pub(super) fn withdraw_all(&mut self, io: &mut Io<'_, '_>, scheduler: &mut Scheduler<'_>) {
        for operation in self.matching(Coordination::is_preparing) {
            self.withdraw(io, scheduler, operation, false);
        }
    }

    pub(super) fn on_decided(&mut self, io: &mut Io<'_, '_>, id: OperationId, decided: Decided) {
        let Entry::Occupied(mut entry) = self.open.entry(id) else { return };
        if let Decided::Committed(result, _) | Decided::Ended(result) = &decided {
            let is_aborted = matches!(result.verdict, Verdict::Aborted(_));
            io.shared.counters.transactions += 1;
            io.shared.counters.aborted += u64::from(is_aborted);
        }
        if let Decided::Committed(result, decision) = decided {
            return entry.get_mut().resolve(io, result, decision);
        }
        let ended = entry.remove();
        self.slots.release(ended.slot);
        ended.release(io);
        match decided {
            Decided::Ended(result) => ended.respond(io, Some(result)),
            Decided::Failed(error) => {
                ended.calls.into_iter().for_each(|call| reads::fail(io, call, error));
            }
            _ => ended.respond(io, None),
        }
    }

    fn finish(&mut self, io: &mut Io<'_, '_>, scheduler: &mut Scheduler<'_>, id: OperationId) {
        if let Some(resolved) = self.open.remove(&id) {
            scheduler.proposer.clear_later(resolved.slot);
            self.slots.release(resolved.slot);
            resolved.respond(io, None);
        }
    }

    pub(super) fn tick(&mut self, io: &mut Io<'_, '_>, scheduler: &mut Scheduler<'_>) {
        for operation in self.matching(|open| open.awaits_superseded(io)) {
            self.withdraw(io, scheduler, operation, true);
        }
        self.open.values_mut().for_each(|open| open.tick(io, scheduler));
        for operation in self.matching(Coordination::is_resolved) {
            self.finish(io, scheduler, operation);
        }
    }

    /// Returns all calls to their callers, because the leadership has ended.
    pub(super) fn abandon(self, io: &mut Io<'_, '_>) {
        for open in self.open.into_values() {
            if open.is_preparing() {
                open.release(io);
            }
            open.calls.iter().for_each(|call| io.return_proposed(call.caller));
        }
    }
}
