//! A leader's part in transactions across tablets; see [`commit`](crate::raft::state::commit).
//!
//! Every write passes the lock table before it enters the proposer's queue, which keeps its order.
//! Only a participant holds locks. A write within this tablet, and a coordinator's own keys, merely
//! wait until they are free.
//!
//! A group *drains* before it splits, because it must end without an intent or a decision. It
//! withdraws the attempts that are not decided yet: 2 groups that prepare in each other would
//! deadlock if they only waited.

mod coordination;
mod coordinator;
mod locks;
mod participant;
mod routing;
mod scheduler;

use super::outcome::Outcome;
use super::proposer::Proposer;
use super::work::Work;
use crate::base::ids::Epoch;
use crate::base::planted::{Bug, planted};
use crate::raft::io::{Call, Io};
use crate::raft::requests::evaluate::accesses;
use crate::raft::state::commit::{Access, Body, CommitMessage, Vote};
use crate::raft::state::resident::Resident;
use crate::request::{AbortCause, Request, Verdict};
use crate::storage::Key;
use coordinator::Coordinator;
use locks::Locks;
use participant::Participant;
use scheduler::{Scheduler, Waiter, merge_accesses};

fn are_valid(io: &Io<'_, '_>, keys: &[Access]) -> bool {
    let is_own = |key: Key| io.tokens().contains(&key.token().0);
    keys.is_sorted_by(|one, next| one.key < next.key)
        && keys.iter().all(|it| Key::from_stored(it.key.clone()).is_ok_and(is_own))
}

/// Responds for a group whose end is committed, which proves that it has no open transaction.
pub(in crate::raft) fn answer_for_ended(io: &mut Io<'_, '_>, message: CommitMessage) {
    let body = match message.body {
        Body::Prepare { .. } => Body::Retry { has_ended: true },
        Body::Resolve(Some(_)) => Body::Resolved,
        Body::Vote(_) | Body::Inquire { .. } => Body::Resolve(None),
        Body::Resolve(None) | Body::Resolved | Body::Retry { .. } => return,
    };
    routing::send(io, message.from, message.attempt, body);
}

/// Refuses a `Prepare` for a half of a split that does not serve yet. Its coordinator would
/// otherwise hold other locks until it repeats the message.
pub(in crate::raft) fn answer_for_newborn(io: &mut Io<'_, '_>, message: &CommitMessage) {
    if matches!(message.body, Body::Prepare { .. }) && io.cx.keyspace().awaits_split(io.tablet) {
        routing::send(io, message.from, message.attempt, Body::Retry { has_ended: false });
    }
}

#[derive(Debug)]
pub(super) struct Transactions {
    locks: Locks<Waiter>,
    coordinator: Coordinator,
    participant: Participant,
    is_draining: bool,
}

impl Transactions {
    /// Takes over the open transactions. All entries of earlier leaders must be applied. Returns
    /// `None` if the records of the transactions are corrupt.
    pub(super) fn new(
        io: &Io<'_, '_>,
        proposer: &mut Proposer,
        resident: &Resident,
        leader: (u64, Epoch),
    ) -> Option<Transactions> {
        let mut locks = Locks::new();
        let scheduler = &mut Scheduler { locks: &mut locks, proposer, wounded: Vec::new() };
        let participant = Participant::new(resident, scheduler).filter(|_| !resident.is_corrupt)?;
        Some(Transactions {
            locks,
            coordinator: Coordinator::new(io, resident, leader)?,
            participant,
            is_draining: false,
        })
    }

    pub(super) fn is_idle(&self) -> bool {
        self.coordinator.is_idle() && self.participant.is_idle()
    }

    pub(super) fn is_locked(&self, key: &[u8]) -> bool {
        self.locks.contains(key)
    }

    /// Runs `event`, and then continues the requests that it has unblocked.
    fn step(
        &mut self,
        io: &mut Io<'_, '_>,
        proposer: &mut Proposer,
        event: impl FnOnce(&mut Io<'_, '_>, &mut Scheduler<'_>, &mut Coordinator, &mut Participant),
    ) {
        let Transactions { locks, coordinator, participant, .. } = self;
        let scheduler = &mut Scheduler { locks, proposer, wounded: Vec::new() };
        event(io, scheduler, coordinator, participant);
        while let Some((attempt, (keys, waiter))) = scheduler.locks.next_granted() {
            match waiter {
                Waiter::Call(call) => scheduler.proposer.submit(Work::Call(call)),
                Waiter::Prepare { from, charge, .. } => {
                    participant.lock(io, scheduler, (from, attempt), keys, charge);
                }
                Waiter::Decide => {
                    coordinator.find(attempt).into_iter().for_each(|it| it.decide(scheduler, None));
                }
            }
        }
        scheduler.wounded.iter().for_each(|attempt| participant.wound(io, *attempt));
    }

    /// Starts or stops refusing transactions across tablets. Those that are open then end soon,
    /// unless another of their groups is unavailable.
    pub(super) fn set_draining(
        &mut self,
        io: &mut Io<'_, '_>,
        proposer: &mut Proposer,
        is_draining: bool,
    ) {
        self.is_draining = is_draining;
        if is_draining {
            self.step(io, proposer, |io, scheduler, coordinator, participant| {
                coordinator.withdraw_all(io, scheduler);
                participant.drain(io, scheduler);
            });
        }
    }

    /// Accepts a transaction of either kind.
    #[inline(always)]
    pub(super) fn submit(&mut self, io: &mut Io<'_, '_>, proposer: &mut Proposer, call: Call) {
        let is_free = self.locks.is_empty() || planted(Bug::TxnWriteIgnoresLocks);
        match is_free && matches!(*call.request, Request::Transaction(_)) {
            true => proposer.submit(Work::Call(call)),
            false => self.submit_with_locks(io, proposer, call),
        }
    }

    #[inline(never)]
    fn submit_with_locks(&mut self, io: &mut Io<'_, '_>, proposer: &mut Proposer, call: Call) {
        let is_draining = self.is_draining;
        self.step(io, proposer, |io, scheduler, coordinator, _| match &*call.request {
            Request::Distributed(_) if is_draining => io.decline(call.caller),
            Request::Distributed(it) => {
                coordinator.submit(io, scheduler, (it.transaction.operation, call));
            }
            Request::Transaction(it)
                if it.keys().any(|it| scheduler.locks.contains(it.stored())) =>
            {
                let id = coordinator.new_attempt(io, it.operation);
                let keys = merge_accesses(accesses(it));
                match scheduler.locks.is_blocked(id, &keys) {
                    true => scheduler.wait(io, id, keys, Waiter::Call(call)),
                    false => scheduler.proposer.submit(Work::Call(call)),
                }
            }
            _ => scheduler.proposer.submit(Work::Call(call)),
        });
    }

    /// Handles a message from another group. `lacks_room` is whether this one rejects new data.
    pub(super) fn receive(
        &mut self,
        io: &mut Io<'_, '_>,
        proposer: &mut Proposer,
        CommitMessage { from, attempt, body, .. }: CommitMessage,
        lacks_room: bool,
    ) {
        let is_draining = self.is_draining;
        self.step(io, proposer, |io, scheduler, coordinator, participant| match body {
            _ if from.address == io.address() => {}
            body if attempt.home == io.address() => {
                coordinator.receive(io, scheduler, (from, attempt), body);
            }
            Body::Prepare { .. } if is_draining => {
                routing::send(io, from, attempt, Body::Retry { has_ended: false });
            }
            Body::Prepare { adds_data: true, .. } if lacks_room => {
                let vote = Vote::Refused(Verdict::Aborted(AbortCause::NoSpace));
                routing::send(io, from, attempt, Body::Vote(vote));
            }
            Body::Prepare { keys, .. } if are_valid(io, &keys) => {
                participant.on_prepare(io, scheduler, (from, attempt), keys);
            }
            Body::Resolve(commit) => participant.on_resolve(scheduler, (from, attempt), commit),
            _ => {}
        });
    }

    /// Continues after a task has been applied, or has failed.
    #[inline(never)]
    pub(super) fn on_outcome(&mut self, io: &mut Io<'_, '_>, outcome: Outcome) {
        match outcome {
            Outcome::Prepared(task, vote) => self.participant.on_prepared(io, task, vote),
            Outcome::Decided(operation, it) => self.coordinator.on_decided(io, operation, it),
            Outcome::Resolved(attempt, coordinator) => coordinator
                .into_iter()
                .for_each(|to| routing::send(io, to, attempt, Body::Resolved)),
        }
    }

    pub(super) fn tick(&mut self, io: &mut Io<'_, '_>, proposer: &mut Proposer) {
        self.step(io, proposer, |io, scheduler, coordinator, participant| {
            scheduler.locks.cancel_if(|waiter| match waiter {
                Waiter::Call(Call { deadline_us, .. }) | Waiter::Prepare { deadline_us, .. } => {
                    io.now_us() >= *deadline_us
                }
                Waiter::Decide => false,
            });
            coordinator.tick(io, scheduler);
            participant.tick(io, scheduler);
        });
    }

    /// Returns all calls to their callers, because the leadership has ended.
    pub(super) fn abandon(self, io: &mut Io<'_, '_>) {
        self.coordinator.abandon(io);
        for waiter in self.locks.into_waiting() {
            if let Waiter::Call(call) = waiter {
                io.decline(call.caller);
            }
        }
    }
}
