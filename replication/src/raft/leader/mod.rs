//! The work of a replica for the duration of one term as the leader.

mod blocked_reads;
mod draft;
mod evaluation;
mod outcome;
mod proposer;
mod read_barrier;
mod receipt_filter;
mod steward;
mod tasks;
mod transactions;
mod upkeep;
mod view;
mod work;

pub(super) use steward::FollowerStatus;
pub(super) use transactions::{answer_for_ended, answer_for_newborn};
pub(super) use view::ReplicaView;

use super::consensus::Consensus;
use super::consensus::config::{Config, Member};
use super::io::lineage::Stage;
use super::io::{Call, Input, Io, Purpose};
use super::requests::reads;
use super::split::ending::Ending;
use super::state::commit::CommitMessage;
use super::state::layout::{expiry_span, split_key};
use crate::base::ids::NodeId;
use crate::base::planted::{Bug, planted};
use crate::request::Request;
use crate::storage::{PageLimits, StoreError, StoreRequest, Values};
use blocked_reads::BlockedReads;
use bytes::Bytes;
use draft::earliest;
use proposer::Proposer;
use read_barrier::ReadBarrier;
use steward::Steward;
use transactions::Transactions;
use upkeep::Upkeep;
use work::Work;

/// The number of expired keys that one entry deletes.
const EXPIRY_COUNT_MAX: u32 = 128;
/// A group with an expiry this close stays active, which must cover the interval of idle checks.
const EXPIRY_LEAD_MS: u64 = 10_000;
/// The delay before the deletion of an expired key that is locked is tried again.
const EXPIRY_RETRY_MS: u64 = 100;
/// A generation of receipts lasts this many times the keyspace's `retry_ms`: once each for the age
/// of a retry, its timeout, and the delay of a message.
const GENERATION_FACTOR: u64 = 3;

/// The parts of a leader that start from the replicated state.
#[derive(Debug)]
struct Serving {
    transactions: Transactions,
    upkeep: Upkeep,
    /// Set once the tablet has split.
    ending: Option<Box<Ending>>,
}

#[derive(Debug)]
pub(super) struct Leadership {
    pub(super) term: u64,
    /// The first entry of this term. The store lacks writes of earlier leaders until it is applied.
    start_index: u64,
    /// When the replica was opened or founded.
    started_us: Option<u64>,
    /// `None` until the first entry is applied. The calls wait in `early` meanwhile.
    serving: Option<Box<Serving>>,
    early: Vec<Call>,
    proposer: Proposer,
    reads: ReadBarrier,
    blocked: BlockedReads,
    steward: Steward,
    /// A lower bound of the times in the expiry index, or `None` if no check is due.
    next_expiry_ms: Option<u64>,
    is_reading_expiries: bool,
    /// The end of the log at the previous tick.
    ticked_index: u64,
}

impl Leadership {
    pub(super) fn new(
        io: &mut Io<'_, '_>,
        consensus: &Consensus,
        started_us: Option<u64>,
    ) -> Leadership {
        let start_index = consensus.last().index;
        Leadership {
            term: consensus.term(),
            start_index,
            started_us,
            serving: None,
            early: Vec::new(),
            proposer: Proposer::default(),
            blocked: BlockedReads::default(),
            reads: ReadBarrier::default(),
            steward: Steward::new(io.now_us(), start_index),
            next_expiry_ms: Some(0),
            is_reading_expiries: false,
            ticked_index: start_index,
        }
    }

    fn is_ready(&self, replica: ReplicaView<'_>) -> bool {
        replica.visible.position.index >= self.start_index
    }

    /// Accepts a write or a linearizable read.
    pub(super) fn submit(&mut self, io: &mut Io<'_, '_>, replica: ReplicaView<'_>, call: Call) {
        let Some(serving) = &mut self.serving else { return self.early.push(call) };
        match &*call.request {
            Request::Bounds(_) => serving.upkeep.submit(call),
            request if request.has_writes() || matches!(request, Request::Distributed(_)) => {
                serving.transactions.submit(io, &mut self.proposer, call);
            }
            // A sole voter cannot have been deposed, so it also serves reads while its disk is
            // full. A failed write may have resolved an intent in memory only, though.
            _ if (replica.config.has_voters(&[io.cx.node])
                || planted(Bug::RaftReadWithoutQuorum))
                && (replica.visible == replica.applied || !self.proposer.has_unapplied_tasks()) =>
            {
                self.read(io, replica, call);
            }
            _ => self.reads.submit(call),
        }
    }

    #[inline]
    fn read(&mut self, io: &mut Io<'_, '_>, replica: ReplicaView<'_>, call: Call) {
        if let Some(call) = self.blocked.start(io, replica, call)
            && let Some(serving) = &mut self.serving
        {
            serving.transactions.submit(io, &mut self.proposer, call);
        }
    }

    /// Handles a message from another group. Its sender repeats it if it comes too early.
    pub(super) fn receive_commit(
        &mut self,
        io: &mut Io<'_, '_>,
        message: CommitMessage,
        lacks_room: bool,
    ) {
        let Some(serving) = &mut self.serving else { return answer_for_newborn(io, &message) };
        serving.transactions.receive(io, &mut self.proposer, message, lacks_room);
    }

    /// Starts serving once the entries of earlier leaders are applied.
    #[cold]
    fn start(&mut self, io: &mut Io<'_, '_>, consensus: &mut Consensus, replica: ReplicaView<'_>) {
        if planted(Bug::RaftLeaderServesEarly) {
            let is_local = |it: &mut Call| matches!(*it.request, Request::Transaction(_));
            self.early.extract_if(.., is_local).for_each(|it| self.proposer.submit(Work::Call(it)));
            self.proposer.start(replica.applied, &replica.inherited.layers, io.wall_us() / 1000);
            self.proposer.advance(io, consensus);
        }
        if !self.is_ready(replica) || replica.visible != replica.applied || !io.knows_time() {
            return;
        }
        self.proposer.start(replica.applied, &replica.inherited.layers, io.wall_us() / 1000);
        self.blocked = BlockedReads::after(replica.applied.version);
        let leader = (self.term, replica.config.epoch);
        let transactions = Transactions::new(io, &mut self.proposer, replica.resident, leader);
        let upkeep = Upkeep::new(replica.resident, self.started_us);
        self.serving = transactions
            .map(|transactions| Box::new(Serving { transactions, upkeep, ending: None }));
        for call in std::mem::take(&mut self.early) {
            match self.serving {
                Some(_) => self.submit(io, replica, call),
                None => reads::fail(io, call, StoreError::Corruption),
            }
        }
    }

    /// Continues the client requests as far as possible. While the replica `is_writing` to the
    /// store, new writes collect for one entry.
    #[inline]
    pub(super) fn advance(
        &mut self,
        io: &mut Io<'_, '_>,
        consensus: &mut Consensus,
        replica: ReplicaView<'_>,
        is_writing: bool,
    ) {
        if self.serving.is_none() {
            self.start(io, consensus, replica);
        }
        let Some(serving) = &mut self.serving else { return };
        let index = replica.visible.position.index;
        let may_propose = !is_writing && consensus.accepts_proposals();
        let is_ending = serving.ending.is_some();
        if let expires_ms @ Some(_) = self.proposer.on_applied(io, index) {
            self.next_expiry_ms = earliest(self.next_expiry_ms, expires_ms);
        }
        if may_propose {
            self.proposer.keep_up(io, consensus, &mut serving.upkeep);
        }
        if serving.upkeep.has_logged()
            || !self.blocked.is_empty()
            || !self.proposer.outcomes.is_empty()
        {
            self.resume_waiting(io, replica);
        }
        if !self.reads.is_idle() {
            while replica.visible == replica.applied
                && let Some(call) = self.reads.release(index)
            {
                self.read(io, replica, call);
            }
            self.reads.advance(io, consensus, replica.config);
        }
        if may_propose && !(is_ending && self.try_end(io, consensus, replica.config)) {
            self.proposer.advance(io, consensus);
        }
    }

    /// Proposes the last entry of the group if that is due, and returns whether it was.
    #[cold]
    fn try_end(&mut self, io: &mut Io<'_, '_>, consensus: &mut Consensus, config: &Config) -> bool {
        let Some(Serving { transactions, upkeep, ending: Some(ending) }) =
            self.serving.as_deref_mut()
        else {
            return false;
        };
        if ending.start_drain(io) {
            transactions.set_draining(io, &mut self.proposer, true);
        }
        if !ending.is_draining() {
            return false;
        }
        // A queued resolution no longer holds its locks.
        let is_drained = transactions.is_idle() && !self.proposer.has_tasks()
            || planted(Bug::SplitEndsBeforeResolve);
        let epoch = ending.advance(io, (consensus, config), is_drained);
        if epoch.is_none() && !ending.is_draining() {
            transactions.set_draining(io, &mut self.proposer, false);
        }
        epoch.inspect(|epoch| self.proposer.end(io, consensus, upkeep, *epoch)).is_some()
    }

    pub(super) fn on_split_ready(&mut self, from: NodeId) {
        if let Some(ending) = self.serving.as_mut().and_then(|serving| serving.ending.as_mut()) {
            ending.on_ready(from);
        }
    }

    /// Continues the requests for bounds, the blocked reads and the transactions across tablets.
    #[inline(never)]
    fn resume_waiting(&mut self, io: &mut Io<'_, '_>, replica: ReplicaView<'_>) {
        let Some(serving) = &mut self.serving else { return };
        while let Some(call) = serving.upkeep.release(replica.visible.position.index) {
            self.reads.submit(call);
        }
        // A read must see all changes up to its version, or a watch from it would miss some.
        if !self.blocked.is_empty() && replica.visible == replica.applied {
            self.proposer.outcomes.extend(self.blocked.advance(io, replica));
        }
        while let Some(outcome) = self.proposer.outcomes.pop_front() {
            if let Some(outcome) = self.blocked.admit(io.now_us(), outcome) {
                serving.transactions.on_outcome(io, outcome);
            }
        }
    }

    pub(super) fn on_read_confirmed(&mut self, context: u64, index: u64) {
        self.reads.on_confirmed(context, index);
    }

    /// Counts the claim about `member` that has held in `round`. `id` is this replica.
    pub(super) fn on_claim_held(
        &mut self,
        round: u64,
        member: Member,
        id: Member,
        config: &Config,
    ) {
        self.reads.on_claim_held(round, member, id, config);
    }

    pub(super) fn on_response(&mut self, from: Member, status: FollowerStatus) {
        self.steward.on_response(from, status);
    }

    pub(super) fn steward(&self) -> &Steward {
        &self.steward
    }

    /// See [`Proposer::on_input`].
    pub(super) fn on_input(
        &mut self,
        io: &mut Io<'_, '_>,
        consensus: &mut Consensus,
        batch: (u64, Input),
        input: Result<Values, StoreError>,
    ) -> Result<(), StoreError> {
        let result = self.proposer.on_input(io, consensus, batch, input);
        // The failed batch may have held expiries.
        result.inspect_err(|_| self.note_expiry(Some(io.wall_us() / 1000 + EXPIRY_LEAD_MS)))
    }

    /// Returns whether all voters on other nodes than `node` are healthy.
    pub(super) fn can_spare(
        &self,
        io: &Io<'_, '_>,
        consensus: &Consensus,
        config: &Config,
        node: NodeId,
    ) -> bool {
        let is_healthy =
            |it: &Member| it.node() == node || self.steward.is_healthy(io, consensus, *it);
        !config.is_joint() && config.voters.iter().all(is_healthy)
    }

    /// Returns whether another voter could become the leader, as of the last tick.
    pub(super) fn has_successor(&self) -> bool {
        self.steward.has_successor
    }

    pub(super) fn note_expiry(&mut self, expires_ms: Option<u64>) {
        self.next_expiry_ms = earliest(self.next_expiry_ms, expires_ms);
    }

    /// Handles the first keys of the expiry index, or `None` if the read failed.
    pub(super) fn on_expiries(&mut self, io: &Io<'_, '_>, entries: Option<Vec<(Bytes, Bytes)>>) {
        self.is_reading_expiries = false;
        let Some(entries) = entries else {
            return self.note_expiry(Some(io.wall_us() / 1000 + EXPIRY_LEAD_MS));
        };
        let horizon_ms = purge_horizon_ms(io);
        let expiries = entries.iter().filter_map(|(key, _)| split_key(key));
        let (mut due, later): (Vec<_>, Vec<_>) = expiries.partition(|it| it.0 <= horizon_ms);
        self.note_expiry(later.first().map(|(expires_ms, _)| *expires_ms));
        // A transaction that has locked a key may write it with an earlier version than this purge.
        let is_locked = |key: &Bytes| {
            self.serving.as_ref().is_some_and(|it| it.transactions.is_locked(key))
                || self.proposer.is_resolving(key)
        };
        if due.extract_if(.., |(_, key)| is_locked(key)).count() > 0 {
            self.note_expiry(Some(horizon_ms + EXPIRY_RETRY_MS));
        }
        self.proposer.expire(due);
    }

    /// Starts reading the expiry index if an entry may be due.
    #[inline(never)]
    pub(super) fn purge_expired(&mut self, io: &mut Io<'_, '_>) {
        if self.serving.is_some()
            && !self.is_reading_expiries
            && self.next_expiry_ms.take_if(|due_ms| *due_ms <= purge_horizon_ms(io)).is_some()
        {
            self.is_reading_expiries = true;
            let limits = PageLimits { count_max: EXPIRY_COUNT_MAX, ..PageLimits::bytes(256 << 10) };
            let scan = StoreRequest::Scan(io.state(), expiry_span(io.range), limits);
            io.store(Purpose::Expiries(self.term), scan);
        }
    }

    /// Returns whether the last purge left more entries that may be due.
    pub(super) fn has_expiry_backlog(&self) -> bool {
        self.next_expiry_ms == Some(0)
    }

    /// Advances a move of the tablet. Returns whether it still needs this leader.
    #[inline(never)]
    pub(super) fn change_members(
        &mut self,
        io: &mut Io<'_, '_>,
        consensus: &mut Consensus,
        replica: ReplicaView<'_>,
    ) -> bool {
        !self.is_ready(replica) || self.steward.change_members(io, consensus, replica.config)
    }

    /// Does the periodic work. Sends heartbeats if `is_idle_check`, or if the group has work in
    /// progress. Returns whether it needs the next tick.
    pub(super) fn tick(
        &mut self,
        io: &mut Io<'_, '_>,
        consensus: &mut Consensus,
        replica: ReplicaView<'_>,
        is_idle_check: bool,
    ) -> bool {
        let now_us = io.now_us();
        self.proposer.drop_expired(now_us);
        self.reads.tick(now_us, consensus);
        self.early.retain(|call| now_us < call.deadline_us);
        self.blocked.drop_expired(now_us);
        if let Some(serving) = &mut self.serving {
            if !serving.transactions.is_idle() {
                serving.transactions.tick(io, &mut self.proposer);
            }
            if let Some(epoch) = io.split_epoch().filter(|_| io.stage() == Stage::Pending) {
                let create = || Box::new(Ending::new(epoch, now_us));
                serving.ending.get_or_insert_with(create).tick(io, (consensus, replica.config));
            }
            if is_idle_check {
                serving.upkeep.schedule(self.steward.lacks_room(
                    io,
                    consensus.id(),
                    replica.config,
                ));
            }
        }
        self.purge_expired(io);
        let applied = replica.applied;
        let generation_us =
            GENERATION_FACTOR * 1000 * u64::from(io.cx.keyspace().settings().retry_ms);
        if self.serving.is_some()
            && applied.generation < applied.empty_generation
            && now_us >= replica.generation_since_us + generation_us
        {
            self.proposer.advance_generation(io, consensus, applied);
        }
        self.steward.note_commit(consensus.committed());
        let is_moving = self.change_members(io, consensus, replica);
        let is_intact = replica.is_intact && self.proposer.retry_us().is_none();
        let ending = self.serving.as_ref().and_then(|serving| serving.ending.as_ref());
        let state = (is_intact, ending.is_some_and(|ending| ending.is_imminent(now_us)));
        let is_misplaced = self.steward.place_leader(io, consensus, replica.config, state);
        let (last, committed) = (consensus.last_index(), consensus.committed());
        let has_lagging_follower = consensus
            .followers()
            .any(|it| (it.matched < last || it.committed < committed) && !io.is_suspect(it.member));
        let is_busy = is_moving
            || is_misplaced
            || has_lagging_follower
            || committed < last
            || self.reads.needs_heartbeats();
        // While appends keep informing every follower of new commits, they replace heartbeats.
        let ticked_index = std::mem::replace(&mut self.ticked_index, last);
        let is_streaming = !is_moving
            && !self.reads.needs_heartbeats()
            && consensus
                .followers()
                .all(|it| it.matched > ticked_index && it.committed >= ticked_index);
        if is_busy && !is_streaming || is_idle_check {
            consensus.send_heartbeats();
        }
        let expires_soon =
            self.next_expiry_ms.is_some_and(|it| it <= io.wall_us() / 1000 + EXPIRY_LEAD_MS);
        let has_transactions = self.serving.as_ref().is_none_or(|it| !it.transactions.is_idle());
        is_busy
            || expires_soon
            || has_transactions
            || !self.proposer.is_idle()
            || !self.reads.is_idle()
    }

    /// Ends the leadership. The result has the queued reads and writes, and the other calls return
    /// to their callers.
    #[must_use]
    pub(super) fn abandon(self, io: &mut Io<'_, '_>) -> Vec<Call> {
        let mut calls = self.proposer.abandon(io);
        calls.extend(self.reads.into_calls().chain(self.blocked.into_calls()).chain(self.early));
        if let Some(serving) = self.serving {
            serving.transactions.abandon(io);
            serving.upkeep.abandon(io);
            serving.ending.into_iter().for_each(|ending| ending.finish(io));
        }
        calls
    }
}

fn purge_horizon_ms(io: &Io<'_, '_>) -> u64 {
    io.cx.peers.purge_horizon_ms(io.cx.now.steady_us, io.cx.now.wall_us)
}
