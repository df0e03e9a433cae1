//! One transaction at its coordinator, from its arrival until every participant has resolved it.

use super::routing;
use super::scheduler::{Scheduler, Waiter, merge_accesses};
use crate::base::budget::Charge;
use crate::base::planted::{Bug, planted};
use crate::raft::io::full_disk::adds_data;
use crate::raft::io::lineage::Stage;
use crate::raft::io::{Call, Io, request_bytes};
use crate::raft::leader::tasks::{Decide, Task, distributed};
use crate::raft::requests::evaluate::{accesses, value_bytes};
use crate::raft::state::commit::{
    Access, Address, AttemptId, Body, Commit, Decision, Peer, Prepared,
};
use crate::raft::state::layout::Slot;
use crate::request::{AbortCause, Request, Response, TransactionResult, Verdict};
use crate::storage::bounded_read::READ_BYTES_MAX;
use crate::storage::token_of;
use std::sync::Arc;

/// The time after which a message is repeated. It doubles twice.
const RESEND_US: u64 = 150_000;
/// The longest time to wait for locks and votes.
const PREPARE_US_MAX: u64 = 4_000_000;

#[derive(Debug)]
struct Part {
    peer: Peer,
    keys: Vec<Access>,
    vote: Option<Prepared>,
    is_waiting: bool,
    /// The writes that the participant has yet to acknowledge.
    commit: Option<Commit>,
}

impl Part {
    fn new(address: Address, keys: Vec<Access>, commit: Option<Commit>) -> Part {
        Part { peer: Peer { address, node: None }, keys, vote: None, is_waiting: false, commit }
    }
}

#[derive(Debug)]
enum Phase {
    /// It waits for votes, and then for the locks on its own keys.
    Preparing { request: Arc<Request>, own_keys: Vec<Access>, end_us: u64 },
    /// The proposer has it, so it can no longer be aborted.
    Deciding,
    /// The result is `None` if an earlier leader has decided it.
    Resolving(Option<TransactionResult>),
}

#[derive(Debug)]
pub(super) struct Coordination {
    pub(super) attempt: AttemptId,
    /// The slot for its decision.
    pub(super) slot: Slot,
    pub(super) calls: Vec<Call>,
    phase: Phase,
    /// In the order of their addresses.
    parts: Vec<Part>,
    /// How often the messages of this phase have been sent, and when they are due again.
    turn: u32,
    resend_us: u64,
    was_wounded: bool,
    /// The size of the values in the votes, and their memory.
    loaded: (usize, Charge),
}

impl Coordination {
    /// Divides a transaction between its tablets. [`Coordination::start`] must follow.
    pub(super) fn new(io: &Io<'_, '_>, attempt: AttemptId, slot: Slot, call: Call) -> Coordination {
        let request = Arc::clone(&call.request);
        let transaction = distributed(&request);
        let locate = |(&keyspace, access): (_, Access)| {
            (routing::locate(io, keyspace, token_of(&access.key)), access)
        };
        let keys = transaction.keyspaces.iter().zip(accesses(&transaction.transaction));
        let mut keys: Vec<_> = keys.map(locate).collect();
        keys.sort_unstable_by_key(|(address, _)| *address);
        let (mut own_keys, mut parts) = (Vec::new(), Vec::new());
        for group in keys.chunk_by(|one, next| one.0 == next.0) {
            let keys = merge_accesses(group.iter().map(|(_, access)| access.clone()));
            match group[0].0 {
                address if address == attempt.home => own_keys = keys,
                address => parts.push(Part::new(address, keys, None)),
            }
        }
        // The rest of the time is for logging the verdict.
        let wait_us = call.deadline_us.saturating_sub(io.now_us()) / 4 * 3;
        let end_us = io.now_us() + wait_us.min(PREPARE_US_MAX);
        let phase = Phase::Preparing { request, own_keys, end_us };
        let empty = Coordination::inherit(io, slot, Decision { attempt, commits: Vec::new() });
        Coordination { calls: vec![call], phase, parts, ..empty }
    }

    /// Continues the decision of an earlier leader at the next tick.
    pub(super) fn inherit(io: &Io<'_, '_>, slot: Slot, decision: Decision) -> Coordination {
        let commits = decision.commits.into_iter();
        Coordination {
            attempt: decision.attempt,
            slot,
            calls: Vec::new(),
            phase: Phase::Resolving(None),
            parts: commits.map(|(address, it)| Part::new(address, Vec::new(), Some(it))).collect(),
            turn: 0,
            resend_us: 0,
            was_wounded: false,
            loaded: (0, io.cx.budgets.records.empty_charge()),
        }
    }

    pub(super) fn start(&mut self, io: &mut Io<'_, '_>, scheduler: &mut Scheduler<'_>) {
        self.turn = 0;
        self.send_pending(io);
        self.decide_if_prepared(io, scheduler);
    }

    fn part(&mut self, from: Peer) -> Option<&mut Part> {
        let index = self.parts.binary_search_by_key(&from.address, |it| it.peer.address).ok()?;
        self.parts[index].peer = from;
        Some(&mut self.parts[index])
    }

    pub(super) fn is_preparing(&self) -> bool {
        matches!(self.phase, Phase::Preparing { .. })
    }

    /// Returns whether it waits for the vote of a group whose halves have replaced it.
    pub(super) fn awaits_superseded(&self, io: &Io<'_, '_>) -> bool {
        let is_superseded =
            |part: &Part| matches!(routing::stage(io, part.peer.address), Some(Stage::Superseded));
        self.is_preparing() && self.parts.iter().any(|it| it.vote.is_none() && is_superseded(it))
    }

    pub(super) fn is_resolved(&self) -> bool {
        matches!(self.phase, Phase::Resolving(_)) && self.parts.iter().all(|it| it.commit.is_none())
    }

    /// Sends the message of this phase to each participant that has not answered it.
    fn send_pending(&mut self, io: &mut Io<'_, '_>) {
        let adds_data =
            matches!(&self.phase, Phase::Preparing { request, .. } if adds_data(request));
        for part in &self.parts {
            let body = match &part.commit {
                Some(commit) => Body::Resolve(Some(commit.clone())),
                None if self.is_preparing() && part.vote.is_none() => {
                    Body::Prepare { keys: part.keys.clone(), adds_data }
                }
                None => continue,
            };
            routing::send_in_turn(io, (part.peer, self.turn), self.attempt, body);
        }
        let delay_us = (RESEND_US << self.turn.min(2)) + io.cx.budgets.write_delay_us();
        (self.turn, self.resend_us) = (self.turn + 1, io.now_us() + delay_us);
    }

    /// Unlocks the keys in all other tablets. A participant that misses this will inquire.
    pub(super) fn release(&self, io: &mut Io<'_, '_>) {
        for part in &self.parts {
            routing::send(io, part.peer, self.attempt, Body::Resolve(None));
        }
    }

    pub(super) fn on_waiting(&mut self, from: Peer) {
        self.part(from).into_iter().for_each(|part| part.is_waiting = true);
    }

    pub(super) fn on_prepared(
        &mut self,
        io: &mut Io<'_, '_>,
        scheduler: &mut Scheduler<'_>,
        (from, vote): (Peer, Prepared),
    ) {
        let is_awaited = |part: &&mut Part| part.vote.is_none() && part.keys.len() == vote.1.len();
        let Some(part) = self.part(from).filter(is_awaited) else { return };
        let bytes = value_bytes(&part.vote.insert(vote).1);
        self.loaded.0 += bytes;
        if self.loaded.0 > READ_BYTES_MAX {
            self.abort(io, scheduler, Verdict::ResultTooLarge);
        } else if self.loaded.1.try_grow_to(self.loaded.0) {
            self.decide_if_prepared(io, scheduler);
        } else {
            self.abort(io, scheduler, Verdict::Aborted(AbortCause::Unavailable));
        }
    }

    fn decide_if_prepared(&mut self, io: &mut Io<'_, '_>, scheduler: &mut Scheduler<'_>) {
        let Phase::Preparing { own_keys, .. } = &self.phase else { return };
        if self.parts.iter().all(|part| part.vote.is_some()) {
            match scheduler.locks.is_blocked(self.attempt, own_keys) {
                true => scheduler.wait(io, self.attempt, own_keys.clone(), Waiter::Decide),
                false => self.decide(scheduler, None),
            }
        }
    }

    /// Has the proposer evaluate the transaction, or log `refusal` as its verdict.
    pub(super) fn decide(&mut self, scheduler: &mut Scheduler<'_>, refusal: Option<Verdict>) {
        let Phase::Preparing { request, own_keys, .. } = &mut self.phase else { return };
        let keys = if refusal.is_none() { std::mem::take(own_keys) } else { Vec::new() };
        let take =
            |it: &mut Part| Some((it.peer.address, std::mem::take(&mut it.keys), it.vote.take()?));
        let votes =
            refusal.map_or_else(|| Ok(self.parts.iter_mut().filter_map(take).collect()), Err);
        let (attempt, slot, request) = (self.attempt, self.slot, Arc::clone(request));
        scheduler.run(Task::Decide(Decide { attempt, slot, request, keys, votes }));
        self.phase = Phase::Deciding;
    }

    /// Ends a transaction that is preparing. An earlier attempt may have committed, so only the
    /// proposer, which reads the receipts, can make `verdict` final.
    pub(super) fn abort(
        &mut self,
        io: &mut Io<'_, '_>,
        scheduler: &mut Scheduler<'_>,
        verdict: Verdict,
    ) {
        scheduler.locks.cancel(self.attempt);
        self.release(io);
        self.parts.clear();
        self.decide(scheduler, Some(verdict));
    }

    /// Gives up the locks in favour of an older transaction, and starts the next attempt.
    pub(super) fn wound(&mut self, io: &mut Io<'_, '_>, scheduler: &mut Scheduler<'_>) {
        self.release(io);
        if planted(Bug::TxnLateCommit) {
            return;
        }
        scheduler.locks.cancel(self.attempt);
        self.parts.iter_mut().for_each(|part| (part.vote, part.is_waiting) = (None, false));
        (self.attempt.number, self.was_wounded, self.loaded.0) = (io.shared.next_id(), true, 0);
        self.start(io, scheduler);
    }

    /// Sends the writes of a decision that is committed.
    pub(super) fn resolve(&mut self, io: &mut Io<'_, '_>, result: TransactionResult, it: Decision) {
        for (part, (_, commit)) in self.parts.iter_mut().zip(it.commits) {
            part.commit = Some(commit);
        }
        // The writes may outlive the calls and their memory.
        self.loaded.1.grow_to(self.calls.first().map_or(0, |call| request_bytes(&call.request)));
        (self.phase, self.turn) = (Phase::Resolving(Some(result)), 0);
        self.send_pending(io);
    }

    /// Repeats the outcome for a participant, if there is one.
    pub(super) fn on_inquiry(&mut self, io: &mut Io<'_, '_>, from: Peer) {
        if matches!(self.phase, Phase::Resolving(_)) {
            let commit = self.part(from).and_then(|part| part.commit.clone());
            routing::send(io, from, self.attempt, Body::Resolve(commit));
        }
    }

    pub(super) fn on_resolved(&mut self, from: Peer) {
        self.part(from).into_iter().for_each(|part| part.commit = None);
        if planted(Bug::TxnDecisionDeletedEarly) {
            self.parts.iter_mut().for_each(|part| part.commit = None);
        }
    }

    pub(super) fn tick(&mut self, io: &mut Io<'_, '_>, scheduler: &mut Scheduler<'_>) {
        self.calls.retain(|call| io.now_us() < call.deadline_us);
        if let Phase::Preparing { end_us, .. } = self.phase {
            let missing = || self.parts.iter().filter(|part| part.vote.is_none());
            let timeout = match self.was_wounded || missing().all(|part| part.is_waiting) {
                true => AbortCause::Conflict,
                false => AbortCause::Unavailable,
            };
            let obstacle = missing().find_map(|part| routing::obstacle(io, part.peer.address));
            if let Some(cause) = obstacle.or((io.now_us() >= end_us).then_some(timeout)) {
                return self.abort(io, scheduler, Verdict::Aborted(cause));
            }
        }
        if io.now_us() >= self.resend_us {
            for part in &mut self.parts {
                part.commit.take_if(|_| routing::is_gone(io, part.peer.address));
            }
            self.send_pending(io);
        }
    }

    /// Responds to the calls of a transaction that is resolved, or that has ended with `result`.
    pub(super) fn respond(self, io: &mut Io<'_, '_>, result: Option<TransactionResult>) {
        let result = if let Phase::Resolving(result) = self.phase { result } else { result };
        let results = std::iter::repeat_n(result, self.calls.len());
        for (call, result) in self.calls.into_iter().zip(results) {
            match result {
                Some(result) => io.respond(call, Response::Transaction(result)),
                // The next attempt finds the receipt.
                None => io.return_proposed(call.caller),
            }
        }
    }
}
