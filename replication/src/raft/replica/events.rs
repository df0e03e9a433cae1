//! The state of a replica, which passes each event to its parts.

use super::catch_up::CatchUp;
use super::election::Election;
use super::links;
use super::repair_backoff::RepairBackoff;
use super::retention::Retention;
use super::snapshot::{Backfill, Download, keep_own_changes};
use super::watch::{self, Retained, Watchers};
use crate::base::ids::{Epoch, NodeId};
use crate::base::planted::{Bug, planted};
use crate::cluster::Phase;
use crate::raft::consensus::config::{Config, Member};
use crate::raft::consensus::{Class, Consensus, Entry, Position, RaftMessage};
use crate::raft::io::confirmation::Claim;
use crate::raft::io::full_disk::adds_data;
use crate::raft::io::message::{Message, PageRequest, Reply};
use crate::raft::io::writer::Writer;
use crate::raft::io::{Call, Input, Io, Purpose, timeline_version};
use crate::raft::leader::{FollowerStatus, Leadership, ReplicaView, answer_for_newborn};
use crate::raft::requests::reads;
use crate::raft::split::layer_copy::LayerCopy;
use crate::raft::split::layers::Stack;
use crate::raft::split::tail::TailFetch;
use crate::raft::state::commit::{Body, CommitMessage};
use crate::raft::state::layout::{
    self, Applied, Inherited, Recency, ReplicaState, StoredGroup, decode_entries,
};
use crate::raft::state::opening::{Opening, UnsavedEntries};
use crate::raft::state::resident::Resident;
use crate::request::{RequestError, Response};
use crate::storage::{Change, StoreError, StoreResponse, StoreResult};

#[derive(Debug)]
pub(crate) struct Replica {
    pub(super) state: ReplicaState,
    pub(super) consensus: Consensus,
    /// The entries whose changes are issued to the store, and those whose changes are complete.
    pub(super) applied: Applied,
    pub(super) visible: Applied,
    /// It corresponds to `applied`.
    pub(super) resident: Resident,
    /// When it, or the parent that it continues, was opened or founded. `None` if it has joined an
    /// existing group.
    pub(super) started_us: Option<u64>,
    pub(super) unsaved: UnsavedEntries,
    pub(super) generation_since_us: u64,
    /// The term in the last stored state, and the number of the write that stored it.
    pub(super) stored_term: (u64, u64),
    /// The latest term whose leader was added to the engine's `new_leaders`.
    announced_term: u64,
    pub(super) leadership: Option<Leadership>,
    pub(super) election: Election,
    pub(super) retention: Retention,
    pub(super) watchers: Watchers,
    pub(super) download: Option<Download>,
    pub(super) backfill: Option<Box<Backfill>>,
    /// False only for a new replica that waits for the first page of its snapshot.
    pub(super) has_records: bool,
    /// The leader's log starts here, and this replica's log did not reach it.
    pub(super) missed_start: Option<Position>,
    pub(super) catch_up: CatchUp,
    /// Reads that wait for the outcome of the write in flight, which determines their version.
    deferred_reads: Vec<Call>,
    /// A read of the data has found corruption.
    pub(super) is_corrupt: bool,
    pub(super) repair_backoff: RepairBackoff,
    /// The group has lost its majority, and the log must not change until the recovery.
    pub(super) is_frozen: bool,
    pub(super) next_report_us: u64,
    pub(super) inherited: Inherited,
    pub(super) layer_copy: LayerCopy,
    /// The layers may have parts to release or to copy.
    pub(super) are_layers_due: bool,
    /// Set once the tablet has split in the cluster state.
    pub(super) tail: Option<Box<TailFetch>>,
    /// Set once the last entry of the group is applied.
    pub(super) split_epoch: Option<Epoch>,
}

/// Splits the borrow of a replica for a call to its leadership.
macro_rules! view {
    ($replica:ident) => {
        ReplicaView {
            config: &$replica.state.config,
            applied: &$replica.applied,
            visible: &$replica.visible,
            resident: &$replica.resident,
            inherited: &$replica.inherited,
            generation_since_us: $replica.generation_since_us,
            is_intact: !$replica.is_corrupt && !$replica.state.lacks_data,
        }
    };
}

/// Splits the borrow of a replica for a call to its watchers.
macro_rules! history {
    ($replica:ident) => {
        Retained {
            resident: &$replica.resident,
            stack: Stack::new(&$replica.inherited, &$replica.resident),
            consensus: &$replica.consensus,
            retention: &$replica.retention,
            truncated_version: $replica.state.truncated_version,
            visible: &$replica.visible,
            is_applying: $replica.applied != $replica.visible,
        }
    };
}

pub(super) fn save_entry(io: &mut Io<'_, '_>, writer: &mut Writer, entry: &Entry) {
    let key = layout::log_key(io.range, entry.position.index);
    let mut value = io.cx.bytes(|bytes| {
        bytes.extend_from_slice(&key);
        entry.encode(bytes);
    });
    writer.push(Change::Put(io.state(), value.split_to(key.len()), value));
}

impl Replica {
    /// Starts a replica from its stored state. Returns `None` if that is inconsistent.
    pub(crate) fn open(io: &Io<'_, '_>, writer: &mut Writer, opening: Opening) -> Option<Replica> {
        let Opening { state, log, applied, resident, entries, unsaved, is_corrupt, .. } = opening;
        let id = Member::new(io.cx.node, state.created);
        let consensus = Consensus::new(id, &state.config, log, applied.position.index, entries)?;
        let replica = Replica {
            // The previous process may have written more than it synced.
            stored_term: (consensus.term(), writer.require_sync()),
            announced_term: 0,
            election: Election::new(consensus.term()),
            state,
            consensus,
            applied,
            visible: applied,
            resident,
            started_us: Some(io.now_us()),
            unsaved,
            generation_since_us: io.now_us(),
            leadership: None,
            retention: Retention::default(),
            watchers: Watchers::default(),
            download: None,
            backfill: None,
            has_records: true,
            missed_start: None,
            catch_up: CatchUp::default(),
            deferred_reads: Vec::new(),
            is_corrupt,
            repair_backoff: RepairBackoff::default(),
            is_frozen: false,
            next_report_us: 0,
            are_layers_due: !opening.inherited.is_empty(),
            inherited: opening.inherited,
            layer_copy: LayerCopy::default(),
            tail: None,
            split_epoch: None,
        };
        if is_corrupt {
            // Replaying entries over newer data makes the receipts of later ones meaningless.
            replica.save_state(io, writer);
        }
        Some(replica)
    }

    /// Creates an empty replica. Without the first configuration, it starts from a snapshot.
    pub(crate) fn create(
        io: &Io<'_, '_>,
        writer: &mut Writer,
        created: Epoch,
        founders: Option<Config>,
    ) -> Replica {
        let (lacks_data, config) = (founders.is_none(), founders.unwrap_or_default());
        let state = ReplicaState { created, config, lacks_data, ..Default::default() };
        let replica = Replica::open(io, writer, Opening { state, ..Opening::default() });
        let replica = replica.expect("an empty replica is consistent");
        replica.save_state(io, writer);
        let started_us = replica.started_us.filter(|_| !lacks_data);
        Replica { has_records: !lacks_data, started_us, ..replica }
    }

    pub(crate) fn resident(&self) -> &Resident {
        &self.resident
    }

    pub(crate) fn state(&self) -> &ReplicaState {
        &self.state
    }

    pub(crate) fn is_leader(&self) -> bool {
        self.leadership.is_some()
    }

    /// Returns whether this replica is the leader, and another one could take over.
    pub(crate) fn can_hand_over(&self) -> bool {
        self.leadership.as_ref().is_some_and(Leadership::has_successor)
    }

    /// Returns whether this replica is the leader, follows one that seems alive, or has just
    /// split.
    pub(crate) fn knows_leader(&self) -> bool {
        self.consensus.leader().is_some() && !self.election.has_lost_leader()
            || self.election.expects_leader() && !self.is_frozen
    }

    pub(crate) fn is_corrupt(&self) -> bool {
        self.is_corrupt
    }

    pub(crate) fn recency(&self) -> Recency {
        let own = (!self.state.lacks_data, !self.is_corrupt, self.consensus.last());
        self.inherited.stale.unwrap_or(own)
    }

    pub(crate) fn mark_corrupt(&mut self) {
        self.is_corrupt = true;
    }

    pub(crate) fn set_frozen(&mut self, is_frozen: bool) {
        if is_frozen {
            self.consensus.step_down();
        }
        self.is_frozen = is_frozen;
    }

    pub(super) fn is_consistent(&self) -> bool {
        !self.state.lacks_data && self.visible.position.index >= self.state.consistent_index
    }

    /// Returns whether this replica would make a good leader.
    #[inline]
    fn is_fit(&self, io: &Io<'_, '_>) -> bool {
        self.is_consistent() && !self.is_corrupt && !io.is_impaired()
    }

    /// Returns the leader, if it is another node that seems alive.
    pub(super) fn remote_leader(&self, io: &Io<'_, '_>) -> Option<NodeId> {
        let leader = self.election.live_leader(io, &self.consensus).map(Member::node);
        leader.filter(|leader| *leader != io.cx.node)
    }

    pub(super) fn save_state(&self, io: &Io<'_, '_>, writer: &mut Writer) {
        let (state, log) = (self.state.clone(), self.consensus.stored().clone());
        let stored = match self.inherited.is_empty() {
            true => StoredGroup::Replica(state, log),
            false => StoredGroup::Child(state, log, self.inherited.clone()),
        };
        let (key, value) = (layout::group_key(io.range), layout::encode_state(&stored));
        writer.push(Change::Put(io.state(), key, value));
    }

    pub(super) fn save_applied(&mut self, io: &mut Io<'_, '_>, writer: &mut Writer) {
        self.unsaved = UnsavedEntries::default();
        let key = io.key(&layout::applied_key(io.range));
        let value = io.cx.bytes(|bytes| layout::put_state(bytes, &self.applied));
        writer.push(Change::Put(io.state(), key, value));
    }

    /// Serves a client request or returns it. With `prefers_leader`, a follower also returns a
    /// watch, because it learns of commits later.
    pub(crate) fn submit(
        &mut self,
        io: &mut Io<'_, '_>,
        writer: &Writer,
        call: Call,
        prefers_leader: bool,
    ) {
        let knows_time = io.knows_time();
        let leader = if self.is_leader() { None } else { self.remote_leader(io) };
        let min_version = timeline_version(&call.request);
        let is_watch = call.request.feed().is_some();
        if self.applied != self.visible
            && !writer.has_failed_write()
            && !is_watch
            && !call.request.has_writes()
            && (min_version.is_some() || self.state.config.has_voters(&[io.cx.node]))
        {
            return self.deferred_reads.push(call);
        }
        if let Some(min_version) = min_version {
            // A failed write may have resolved an intent in memory only.
            let knows_intents =
                !self.resident.is_corrupt && self.resident.cleared_version <= self.visible.version;
            // The token may be the version of a transaction that is only prepared here.
            let is_current = self.visible.version >= min_version
                && reads::find_intent(&self.resident, &call.request, min_version).is_none()
                && (knows_intents || min_version.0 == 0)
                || planted(Bug::RaftSessionTokenIgnored);
            let is_intact = !self.is_corrupt || leader.is_none();
            // A replica that is cut off would report that nothing changes.
            let is_following = leader.is_some() && writer.error().is_none() && !prefers_leader;
            if is_watch && self.has_history_for(&call) && (self.is_leader() || is_following) {
                return self.watchers.submit(io, history!(self), call);
            }
            let is_readable = self.is_consistent() || planted(Bug::RaftReadDuringSnapshot);
            if !is_watch && knows_time && is_readable && is_current && is_intact {
                return reads::start(io, call, self.visible.version);
            }
        }
        if self.lacks_room(io, || adds_data(&call.request)) {
            return io.respond(call, Response::Error(RequestError::NoSpace));
        }
        // A leader that is behind a session confirms that no later version exists.
        if let Some(leadership) = &mut self.leadership
            && !is_watch
            && knows_time
            && (writer.error().is_none() || !call.request.has_writes())
        {
            return leadership.submit(io, view!(self), call);
        }
        self.election.doubt_leader(io.now_us());
        let is_disk_full = writer.error() == Some(StoreError::NoSpace);
        io.reply(call.caller, Reply::Retry { leader, was_proposed: false, is_disk_full });
    }

    fn has_history_for(&self, call: &Call) -> bool {
        let after = watch::request(call).poll.after;
        let is_copying = self.backfill.as_ref().zip(after).is_some_and(|(it, at)| at < it.version);
        self.is_consistent() && !self.resident.is_corrupt && !is_copying
    }

    /// Returns whether this replica is the leader, and must reject a request for lack of space.
    #[inline]
    fn lacks_room(&mut self, io: &Io<'_, '_>, adds_data: impl FnOnce() -> bool) -> bool {
        let is_full =
            |it: &Leadership| it.steward().lacks_room(io, self.consensus.id(), &self.state.config);
        let lacks_room = self.leadership.as_ref().is_some_and(is_full) && adds_data();
        if lacks_room {
            // The responses show when the followers have room again.
            self.consensus.send_heartbeats();
        }
        lacks_room
    }

    /// Handles a message for the leader, or passes it on.
    pub(crate) fn receive_commit(
        &mut self,
        io: &mut Io<'_, '_>,
        writer: &Writer,
        message: CommitMessage,
    ) {
        let adds_data = || matches!(message.body, Body::Prepare { adds_data: true, .. });
        let lacks_room = self.lacks_room(io, adds_data);
        if let Some(leadership) = self.leadership.as_mut().filter(|_| writer.error().is_none()) {
            return leadership.receive_commit(io, message, lacks_room);
        }
        self.election.doubt_leader(io.now_us());
        if let Some(leader) = self.remote_leader(io).filter(|_| !message.is_relayed) {
            let relayed = CommitMessage { is_relayed: true, ..message };
            io.send(leader, &Message::Commit(Box::new(relayed)));
        } else {
            answer_for_newborn(io, &message);
        }
    }

    pub(crate) fn receive_raft(
        &mut self,
        io: &mut Io<'_, '_>,
        writer: &Writer,
        message: RaftMessage,
    ) {
        let (class, from, term) = (message.class(), message.sender(), message.term());
        if message.recipient() != self.consensus.id() || self.is_frozen || writer.error().is_some()
        {
            return;
        }
        match class {
            // A pre-vote names the term after its sender's. If the sender's is later than this one,
            // the leader is outdated, and may not know the sender or any other live member.
            Class::PreVote if term > self.consensus.term() + 1 => self.consensus.step_down(),
            // A replica that cannot reach a working leader must not depose it.
            Class::PreVote if self.consensus.is_leader() => {
                return self.consensus.send_heartbeats();
            }
            Class::PreVote
                if self.consensus.leader() == Some(from) && term > self.consensus.term() =>
            {
                self.consensus.step_down();
            }
            Class::PreVote if self.remote_leader(io).is_some() => {
                return self.election.doubt_leader(io.now_us());
            }
            Class::Transfer if !self.is_fit(io) => return,
            Class::Append if self.state.lacks_data => return,
            Class::Append if message.is_optional && io.shared.disk.is_full() => return,
            _ => {}
        }
        let RaftMessage { declines_leadership, is_disk_full, .. } = message;
        let status = FollowerStatus { at_us: io.now_us(), declines_leadership, is_disk_full };
        let (log_start, last) = (message.log_start(), message.last());
        self.consensus.step(message, self.state.lacks_data);
        if term != self.consensus.term() {
            return;
        }
        match (class, &mut self.leadership) {
            (Class::Append | Class::Heartbeat, _) => {
                self.election.on_leader_heard(io.now_us(), term);
                self.missed_start = log_start.or(self.missed_start);
                if std::mem::replace(&mut self.announced_term, term) != term {
                    io.shared.new_leaders.insert(io.tablet, from.node());
                }
            }
            (Class::Vote, None)
                if !self.consensus.has_voted_for_other()
                    && (last, from) < (self.consensus.last(), self.consensus.id()) =>
            {
                self.election.on_worse_candidate(term);
            }
            (Class::Progress, Some(leadership)) => {
                leadership.on_response(from, status);
                self.catch_up.check_followers();
                self.retention.on_follower_heard(io.now_us(), from.node());
            }
            _ => {}
        }
    }

    /// Returns whether a leader may count this replica towards a read, like its heartbeat response.
    pub(crate) fn confirms(&self, claim: Claim) -> bool {
        (self.consensus.id(), self.consensus.term()) == (claim.member, claim.term)
            && !self.is_frozen
            && !self.state.lacks_data
    }

    pub(crate) fn on_claim_held(&mut self, round: u64, claim: Claim) {
        if let Some(leadership) = self.leadership.as_mut().filter(|it| it.term == claim.term) {
            leadership.on_claim_held(round, claim.member, self.consensus.id(), &self.state.config);
        }
    }

    pub(crate) fn on_probe(&mut self) {
        self.consensus.send_heartbeats();
    }

    pub(crate) fn on_page_request(&mut self, io: &Io<'_, '_>, from: NodeId, request: PageRequest) {
        if request.is_repair {
            // The responses show whether the group can spare that replica.
            self.consensus.send_heartbeats();
        }
        // A new leader may need the requester's acknowledgement to learn that by itself.
        self.consensus.learn_commit(request.min_position);
        self.retention.on_follower_heard(io.now_us(), from);
        self.catch_up.on_page_request(from, request);
        self.are_layers_due |= !self.inherited.is_empty();
    }

    /// Records that a write has succeeded or failed. Entries are applied only while the writer is
    /// not busy, so no later write has any.
    pub(crate) fn on_written(&mut self, io: &mut Io<'_, '_>, writer: &Writer) {
        if !writer.has_failed_write() && self.visible != self.applied {
            self.visible = self.applied;
            if !self.watchers.is_empty() {
                self.watchers.on_applied(io, history!(self));
            }
        }
        if !self.deferred_reads.is_empty() {
            for call in std::mem::take(&mut self.deferred_reads) {
                self.submit(io, writer, call, false);
            }
        }
    }

    /// Handles the response to a point read for the leader's next batch.
    #[inline]
    pub(crate) fn on_input(
        &mut self,
        io: &mut Io<'_, '_>,
        batch: (u64, Input),
        response: StoreResult,
    ) {
        let Some(leadership) = &mut self.leadership else { return };
        let values = response.and_then(|response| match response {
            StoreResponse::Values(values) => Ok(values),
            _ => Err(StoreError::Failed),
        });
        let result = leadership.on_input(io, &mut self.consensus, batch, values);
        self.is_corrupt |= result == Err(StoreError::Corruption);
    }

    /// Handles the response to a scan that the replica or one of its parts has started.
    pub(crate) fn on_read(
        &mut self,
        io: &mut Io<'_, '_>,
        writer: &mut Writer,
        purpose: Purpose,
        response: Result<StoreResponse, StoreError>,
    ) {
        let leadership = self.leadership.as_mut();
        let page = response.and_then(|response| match response {
            StoreResponse::Page { entries, is_last } => Ok((entries, is_last)),
            _ => Err(StoreError::Failed),
        });
        let stack = Stack::new(&self.inherited, &self.resident);
        let Some((purpose, page)) = links::follow(io, stack, purpose, page) else {
            return;
        };
        let log_entries = |page: Result<(Vec<_>, bool), StoreError>| {
            decode_entries(&page?.0).filter(|it| !it.is_empty()).ok_or(StoreError::Corruption)
        };
        let (mut data_error, mut log_error) = (None, None);
        match purpose {
            Purpose::Expiries(term) => {
                data_error = page.as_ref().err().copied();
                if let Some(leadership) = leadership.filter(|it| it.term == term) {
                    leadership.on_expiries(io, page.ok().map(|page| page.0));
                }
            }
            Purpose::LayerCopy(id) => {
                data_error = page.as_ref().err().copied();
                self.on_layer_page(io, writer, (id, page.ok()));
            }
            Purpose::Page(to, mut reply, is_shared) => match page {
                Ok(page) => {
                    (reply.entries, reply.is_last) = page;
                    if is_shared {
                        keep_own_changes(io, &mut reply.entries);
                    }
                    io.send(to, &Message::Page(*reply));
                }
                Err(error) => data_error = Some(error),
            },
            Purpose::Entries(to, term) => {
                let (consensus, entries) = (&mut self.consensus, log_entries(page));
                log_error = self.catch_up.on_entries(io, consensus, (to, term), entries).err();
            }
            Purpose::LogPage(to, end) => {
                self.send_log_page(io, (to, end), page.map(|page| page.0).unwrap_or_default());
            }
            Purpose::Changes(call, range) => {
                let is_stream = watch::request(&call).is_stream;
                let error = watch::on_read(io, call, range, page).err();
                *(if is_stream { &mut data_error } else { &mut log_error }) = error;
            }
            purpose => unreachable!("the group handles the response for {purpose:?}"),
        }
        self.is_corrupt |= data_error == Some(StoreError::Corruption);
        if log_error == Some(StoreError::Corruption) {
            match self.resident.stream.log_needed_after() {
                Some(_) => self.is_corrupt = true,
                // Only links need applied entries. Followers get a snapshot, and watches a gap.
                None => self.truncate_log(io, writer, self.visible.position, self.visible.version),
            }
        }
    }

    /// Does work that the last event has made possible. Returns whether there may be more.
    #[inline]
    pub(crate) fn step(&mut self, io: &mut Io<'_, '_>, writer: &mut Writer) -> bool {
        while let Some(end) = writer.release_end() {
            self.consensus.on_durable(end);
        }
        while let Some(message) = writer.release_message() {
            self.send(io, message);
        }
        self.update_leadership(io, writer);
        if let Some(leadership) = &mut self.leadership {
            leadership.advance(io, &mut self.consensus, view!(self), writer.is_busy());
            if leadership.has_expiry_backlog() {
                leadership.purge_expired(io);
            }
            if io.placement().phase() != Phase::Settled {
                leadership.change_members(io, &mut self.consensus, view!(self));
            }
        }
        if !writer.is_busy() {
            if self.are_layers_due {
                self.tend_layers(io, writer);
            }
            if self.catch_up.has_page_requests() && !self.awaits_layer_copy() {
                let data = (&self.state, self.applied, Stack::new(&self.inherited, &self.resident));
                let leader = self.leadership.as_ref().filter(|_| !self.is_corrupt);
                self.catch_up.serve_pages(io, &self.consensus, data, leader);
            }
            if self.backfill.is_some() {
                self.advance_backfill(io, writer);
            }
            if self.consensus.has_ready() {
                self.handle_ready(io, writer);
                return true;
            }
            if let Some(tail) = &mut self.tail
                && self.leadership.is_none()
                && (self.state.lacks_data
                    || self.applied.position.index == self.consensus.committed())
            {
                tail.advance(io, self.consensus.committed(), &self.state);
            }
        }
        let stack = Stack::new(&self.inherited, &self.resident);
        self.catch_up.fetch_entries(io, &self.consensus, stack);
        if self.download.is_some() || self.missed_start.is_some() || self.snapshot_start().is_some()
        {
            self.advance_download(io, writer);
        }
        if io.placement().phase() == Phase::Copying {
            self.report_copied(io);
        }
        false
    }

    #[inline]
    pub(super) fn update_leadership(&mut self, io: &mut Io<'_, '_>, writer: &Writer) {
        let term = self.consensus.is_leader().then(|| self.consensus.term());
        if self.leadership.as_ref().map(|it| it.term) != term || writer.error().is_some() {
            self.change_leadership(io, writer);
        }
    }

    #[cold]
    fn change_leadership(&mut self, io: &mut Io<'_, '_>, writer: &Writer) {
        if self.consensus.is_leader()
            && writer.error().is_some()
            && !self.state.config.has_voters(&[io.cx.node])
        {
            self.consensus.step_down();
        }
        let term = self.consensus.is_leader().then(|| self.consensus.term());
        if let Some(ended) = self.leadership.take_if(|it| Some(it.term) != term) {
            let calls = ended.abandon(io);
            io.decline_all(calls);
        }
        if term.is_some() && self.leadership.is_none() {
            io.shared.counters.elections += 1;
            self.election = Election::new(self.consensus.term());
            self.start_leading(io);
        }
    }

    pub(super) fn start_leading(&mut self, io: &mut Io<'_, '_>) {
        io.shared.new_leaders.insert(io.tablet, io.cx.node);
        self.leadership = Some(Leadership::new(io, &self.consensus, self.started_us));
    }

    #[inline]
    pub(super) fn send(&self, io: &mut Io<'_, '_>, mut message: RaftMessage) {
        // The leader must not count on a replica without data, or send it entries.
        if self.state.lacks_data && message.class() == Class::Progress && !message.is_term_notice()
        {
            return;
        }
        message.declines_leadership = !self.is_fit(io);
        message.is_disk_full = io.shared.disk.is_full();
        message.is_optional = self.leadership.as_ref().is_some_and(|it| {
            it.steward().can_skip(io, &self.consensus, &self.state.config, message.recipient())
        });
        io.send_raft(&message);
    }

    /// Does the periodic work. Returns whether the replica needs the next tick.
    pub(crate) fn tick(
        &mut self,
        io: &mut Io<'_, '_>,
        writer: &mut Writer,
        is_idle_check: bool,
    ) -> bool {
        self.watchers.release(io, io.now_us());
        self.are_layers_due |= is_idle_check && !self.inherited.is_empty();
        self.catch_up.check_followers();
        if !self.is_corrupt {
            self.repair_backoff.on_intact(io.now_us());
        }
        if is_idle_check && !self.unsaved.is_empty() {
            self.save_applied(io, writer);
        }
        if !self.state.lacks_data {
            self.trim_log(io, writer);
        }
        self.consensus.evict(self.applied.position.index);
        if self.leadership.is_some()
            && !self.state.config.has_majority(|it| io.cx.is_reachable(it.node()))
        {
            self.consensus.step_down();
            self.update_leadership(io, writer);
        }
        let status = (self.is_fit(io), writer.is_idle());
        let is_busy = match &mut self.leadership {
            Some(leadership) => {
                leadership.tick(io, &mut self.consensus, view!(self), is_idle_check)
            }
            None if self.is_frozen || writer.error().is_some() => false,
            None => self.election.tick(io, &mut self.consensus, &self.state.config, status),
        };
        self.report_copied(io)
            || is_busy
            || !self.watchers.is_empty()
            || self.backfill.is_some()
            || self.tail.is_some()
            || self.snapshot_start().is_some()
    }

    /// Prepares the replica's deletion. The result has the queued reads and writes, and the other
    /// calls return to their callers.
    #[must_use]
    pub(crate) fn close(mut self, io: &mut Io<'_, '_>) -> Vec<Call> {
        self.end_download(io);
        self.watchers.abandon(io);
        let mut calls = self.deferred_reads;
        calls.extend(self.leadership.into_iter().flat_map(|leadership| leadership.abandon(io)));
        calls
    }
}
