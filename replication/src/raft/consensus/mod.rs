//! The Raft protocol of one replica. This is the only module that uses raft-rs.
//!
//! raft-rs decides votes, replicates the log, commits, confirms reads and changes voters by joint
//! consensus. Its clock never ticks: the engine decides when to campaign and to send heartbeats. An
//! idle group therefore costs nothing, and no random timeout affects a simulation.

pub(super) mod config;
mod log;
mod wire;

pub(super) use log::{Entry, Position, StoredLog};
pub(super) use wire::{Class, RaftMessage};

use crate::base::planted::{Bug, planted};
use bytes::Bytes;
use config::{Config, Member};
use log::Log;
use raft_rs::eraftpb::{
    ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2, ConfState, Message,
    MessageType,
};
use raft_rs::{ProgressState, RawNode, SnapshotStatus, StateRole};
use std::ops::Range;

/// The size at which an append message is full.
const APPEND_BYTES_MAX: u64 = 256 << 10;
/// The number of unacknowledged append messages per follower.
const IN_FLIGHT_COUNT_MAX: usize = 64;
/// The size of the entries that one store write applies.
const APPLY_BYTES_MAX: u64 = 1 << 20;
/// An idle group keeps the memory for this many messages.
const KEPT_MESSAGE_COUNT: usize = 4;

/// The work that has accumulated since the last [`Consensus::take_ready`]. Its entries are those of
/// [`Consensus::entry`], and its other outputs are left for `take_message` and `take_reads`.
#[derive(Debug)]
pub(super) struct Ready {
    /// The indexes of the entries to store. Pass the last to [`Consensus::on_durable`] afterwards.
    pub(super) appended: Range<u64>,
    /// The indexes of stored entries that are no longer part of the log.
    pub(super) discarded: Range<u64>,
    /// [`Consensus::stored`] has changed.
    pub(super) is_state_changed: bool,
    /// The indexes of the entries to apply.
    pub(super) committed: Range<u64>,
}

/// What a leader knows about the log of a member.
#[derive(Clone, Copy, Debug)]
pub(super) struct Progress {
    pub(super) member: Member,
    /// The member has synced the leader's log up to this index.
    pub(super) matched: u64,
    /// The commit index that it has reported.
    pub(super) committed: u64,
}

pub(super) struct Consensus {
    node: RawNode<Log>,
    /// The commit index at the last [`Ready`], and the last entry that one has asked to apply.
    ready_commit: u64,
    delivered_index: u64,
    /// The term in which this replica has proposed the last entry of its group, or 0.
    sealed_term: u64,
}

impl std::fmt::Debug for Consensus {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let raft = &self.node.raft;
        let (role, term, leader) = (raft.state, raft.term, Member(raft.leader_id).node());
        write!(f, "{role:?} in term {term}, leader {leader}, {}", raft.raft_log.to_string())
    }
}

impl Consensus {
    /// Starts a follower. `entries` are those after `applied`, without gaps.
    pub(super) fn new(
        id: Member,
        config: &Config,
        stored: StoredLog,
        applied: u64,
        entries: Vec<Entry>,
    ) -> Option<Consensus> {
        let last_index = applied + entries.len() as u64;
        let log = Log { stored, last_index, cache: entries.into(), ..Log::default() };
        let is_valid = log.stored.base.index <= applied && log.stored.commit <= last_index;
        is_valid.then(|| Consensus::start(id, config, log, applied))?
    }

    fn start(id: Member, config: &Config, mut log: Log, applied: u64) -> Option<Consensus> {
        let ids = |members: &std::collections::BTreeSet<Member>| -> Vec<u64> {
            members.iter().map(|member| member.0).collect()
        };
        log.stored.commit = log.stored.commit.max(applied);
        log.initial_config = ConfState {
            voters: ids(&config.voters),
            voters_outgoing: ids(&config.outgoing),
            learners: ids(&config.learners),
            ..ConfState::default()
        };
        let settings = raft_rs::Config {
            applied,
            pre_vote: true,
            // The next append or heartbeat carries the commit index.
            skip_bcast_commit: true,
            max_size_per_msg: APPEND_BYTES_MAX,
            max_inflight_msgs: IN_FLIGHT_COUNT_MAX,
            ..raft_rs::Config::new(id.0)
        };
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let (ready_commit, node) = (log.stored.commit, RawNode::new(&settings, log, &logger).ok()?);
        Some(Consensus { node, ready_commit, delivered_index: applied, sealed_term: 0 })
    }

    /// Restarts as a follower with `config`, at least in `term`, that has applied up to `applied`.
    /// If `is_snapshot`, the log then starts there. The caller must store and sync the new state
    /// before it sends any message.
    pub(super) fn restart(
        &mut self,
        config: &Config,
        term: u64,
        applied: Position,
        is_snapshot: bool,
    ) {
        let (id, raft) = (self.id(), &self.node.raft);
        let (term, vote) = if term > raft.term { (term, 0) } else { (raft.term, raft.vote) };
        let mut log = std::mem::take(self.node.mut_store());
        if is_snapshot {
            log.truncate(applied);
        }
        (log.stored.term, log.stored.vote) = (term, vote);
        *self = Consensus::start(id, config, log, applied.index)
            .expect("a committed configuration is valid");
    }

    pub(super) fn id(&self) -> Member {
        Member(self.node.raft.id)
    }

    pub(super) fn term(&self) -> u64 {
        self.node.raft.term
    }

    pub(super) fn is_leader(&self) -> bool {
        self.node.raft.state == StateRole::Leader
    }

    pub(super) fn leader(&self) -> Option<Member> {
        Some(Member(self.node.raft.leader_id)).filter(|leader| leader.0 != 0)
    }

    /// Returns whether this replica has voted for another one in its term.
    pub(super) fn has_voted_for_other(&self) -> bool {
        ![0, self.node.raft.id].contains(&self.node.raft.vote)
    }

    pub(super) fn last_index(&self) -> u64 {
        self.node.raft.raft_log.last_index()
    }

    /// Like [`Consensus::last_index`], without the entries that a restart drops.
    pub(super) fn stored_last_index(&self) -> u64 {
        self.node.store().last_index
    }

    pub(super) fn last(&self) -> Position {
        let log = &self.node.raft.raft_log;
        Position { term: log.last_term(), index: log.last_index() }
    }

    pub(super) fn committed(&self) -> u64 {
        self.node.raft.raft_log.committed
    }

    /// Returns the last entry that was truncated.
    pub(super) fn base(&self) -> Position {
        self.stored().base
    }

    /// Returns whether the retained log, or its base, has this entry.
    pub(super) fn contains(&self, position: Position) -> bool {
        position.term > 0 && self.node.raft.raft_log.match_term(position.index, position.term)
    }

    pub(super) fn stored(&self) -> &StoredLog {
        &self.node.store().stored
    }

    /// Returns the whole log. None of its entries may be applied, as after a snapshot.
    pub(super) fn entries(&self) -> impl Iterator<Item = &Entry> {
        let log = self.node.store();
        assert_eq!(log.first_cached(), self.base().index + 1, "unapplied entries stay in memory");
        log.cache.iter()
    }

    /// Returns the progress of the other members. It is meaningful only on a leader.
    pub(super) fn followers(&self) -> impl Iterator<Item = Progress> + '_ {
        let others = self.node.raft.prs().iter().filter(|(id, _)| **id != self.node.raft.id);
        others.map(|(id, it)| Progress {
            member: Member(*id),
            matched: it.matched,
            committed: it.committed_index,
        })
    }

    /// Processes a message. With `follows_only`, a heartbeat names the leader but commits nothing.
    pub(super) fn step(&mut self, message: RaftMessage, follows_only: bool) {
        let (class, mut message) = (message.class(), message.into_raft());
        let raft = &mut self.node.raft;
        let (last_index, is_current) = (raft.raft_log.last_index(), message.term == raft.term);
        match class {
            // The leader assumes that this log still holds the entries that it has acknowledged,
            // but a disk can be restored from a copy. Only an entry of the leader's own term proves
            // that the logs match.
            Class::Heartbeat
                if follows_only
                    || message.commit > last_index
                    || raft.raft_log.last_term() != message.term =>
            {
                message.commit = 0;
            }
            Class::Progress if is_current && message.index > last_index => return,
            Class::Progress if is_current && raft.state == StateRole::Leader => {
                self.correct_progress(&message);
            }
            // raft-rs requires that a new leader's log is durable.
            Class::Transfer if raft.raft_log.persisted < last_index => return,
            _ => {}
        }
        // The only error is a response from a former member, which has no effect.
        let _ = self.node.step(message);
    }

    /// Handles the responses after which raft-rs would never bring a follower up to date.
    fn correct_progress(&mut self, response: &Message) {
        let raft = &mut self.node.raft;
        let (last_index, committed) = (raft.raft_log.last_index(), raft.raft_log.committed);
        let first_cached = raft.store().first_cached();
        let Some(progress) = raft.mut_prs().get_mut(response.from) else { return };
        if response.reject {
            let missing = (response.reject_hint + 1).min(response.index)..=response.index;
            if missing.contains(&progress.matched) {
                // The follower has lost entries. Its hint may be an entry of another leader, so
                // only its commit index is known to match.
                progress.matched = progress.matched.min(response.commit);
                progress.become_probe();
            }
        } else if response.msg_type == MessageType::MsgHeartbeatResponse {
            if progress.state == ProgressState::Replicate && progress.next_idx < first_cached {
                // raft-rs detects lost appends with another one, which needs cached entries.
                progress.become_probe();
            } else if progress.matched == last_index && response.commit < committed {
                // The follower has ignored the commit index. An empty append checks its log.
                raft.send_append(response.from);
            }
        }
    }

    /// Commits up to `position` if the log has it. Another replica has applied that entry.
    pub(super) fn learn_commit(&mut self, position: Position) {
        if self.contains(position) {
            self.node.raft.raft_log.commit_to(position.index);
        }
    }

    /// Becomes a follower in `term`, if that is a later one.
    pub(super) fn raise_term(&mut self, term: u64) {
        if term > self.term() && term < 1 << 63 {
            self.node.raft.become_follower(term, 0);
        }
    }

    /// Appends and commits consecutive entries that another replica has applied. Returns false
    /// unless they continue the committed log.
    pub(super) fn append_committed(&mut self, mut entries: Vec<Entry>) -> bool {
        let index = self.committed();
        entries.retain(|entry| entry.position.index > index);
        let Ok(term) = self.node.raft.raft_log.term(index) else { return false };
        let terms = entries.iter().map(|entry| entry.position.term);
        if entries.first().is_none_or(|first| first.position.index != index + 1)
            || ![term.max(1)].into_iter().chain(terms).chain([self.term()]).is_sorted()
        {
            return false;
        }
        self.step_down();
        let entries = Vec::from_iter(entries.into_iter().map(Entry::into_raft));
        self.node.raft.raft_log.maybe_append(index, term, u64::MAX, &entries).is_some()
    }

    /// Returns the state of a child: the term and the vote, and the log up to `end` or else none.
    pub(super) fn stored_until(&self, end: Option<Position>) -> StoredLog {
        let mut stored = StoredLog::default();
        if let Some(end) = end {
            stored = StoredLog { commit: end.index, ..self.stored().clone() };
            stored.term_starts.retain(|start| start.index <= end.index);
        }
        (stored.term, stored.vote) = match planted(Bug::SplitVoteForgotten) && !self.is_leader() {
            true => (self.term().saturating_sub(1), 0),
            false => (self.term(), self.node.raft.vote),
        };
        stored
    }

    /// Becomes the leader of a child in the `term` in which this process has led the parent up to
    /// `end`. The voters have inherited their votes, so the term can have no other leader. Returns
    /// false if the child has advanced since.
    pub(super) fn continue_leading(&mut self, term: u64, end: Position) -> bool {
        let is_unchanged =
            (self.term(), self.node.raft.vote, self.last()) == (term, self.id().0, end);
        if is_unchanged {
            let raft = &mut self.node.raft;
            // Only a candidate can become the leader, and becoming one increments the term.
            raft.term -= 1;
            raft.become_candidate();
            raft.become_leader();
            raft.bcast_append();
        }
        is_unchanged
    }

    /// Starts a pre-vote. The caller must be a voter, and its log must be durable.
    pub(super) fn campaign(&mut self) {
        if self.node.raft.raft_log.persisted == self.last().index {
            self.node.campaign().expect("a campaign is a local step");
        }
    }

    /// Becomes a follower without a leader, in the same term.
    pub(super) fn step_down(&mut self) {
        self.node.raft.become_follower(self.term(), 0);
    }

    pub(super) fn send_heartbeats(&mut self) {
        self.node.ping();
    }

    /// Appends an entry on the leader, and returns its index.
    pub(super) fn propose(&mut self, is_config: bool, data: Bytes) -> u64 {
        debug_assert!(self.is_leader());
        let entry = Entry { position: Position::default(), is_config, data };
        let raft = &mut self.node.raft;
        let is_appended = raft.append_entry(&mut [entry.into_raft()]);
        assert!(is_appended, "the size of uncommitted entries is not limited in raft-rs");
        let index = raft.raft_log.last_index();
        if is_config {
            raft.pending_conf_index = index;
        }
        raft.bcast_append();
        index
    }

    /// Returns whether the leader's log may hold a configuration that is not applied yet.
    pub(super) fn has_pending_config(&self) -> bool {
        self.node.raft.has_pending_conf()
    }

    /// Starts confirming the leadership for a read. `context` must never have been used before.
    pub(super) fn confirm_leadership(&mut self, context: u64) {
        self.node.read_index(context.to_le_bytes().to_vec());
    }

    pub(super) fn transfer_leadership(&mut self, to: Member) {
        self.node.transfer_leader(to.0);
    }

    pub(super) fn is_transferring(&self) -> bool {
        self.node.raft.lead_transferee.is_some()
    }

    /// Returns false during a transfer, whose target must get the whole log, and after
    /// [`Consensus::seal`].
    #[inline]
    pub(super) fn accepts_proposals(&self) -> bool {
        !self.is_transferring() && self.sealed_term != self.term()
    }

    /// Records that this leader has proposed the last entry of its group.
    pub(super) fn seal(&mut self) {
        self.sealed_term = self.term();
    }

    pub(super) fn abort_transfer(&mut self) {
        self.node.raft.abort_leader_transfer();
    }

    /// Replaces the configuration `old` with its successor `new`. Returns false if it is none.
    pub(super) fn apply_config(&mut self, old: &Config, new: &Config) -> bool {
        let change = |change_type| {
            move |member: &Member| ConfChangeSingle {
                change_type,
                node_id: member.0,
                ..ConfChangeSingle::default()
            }
        };
        let mut request = ConfChangeV2::default();
        if !old.is_joint() {
            let stays = |it: &&Member| new.voters.contains(it) || new.learners.contains(it);
            let removed = old.voters.union(&old.learners).filter(|it| !stays(it));
            request.changes = (removed.map(change(ConfChangeType::RemoveNode)))
                .chain(new.voters.difference(&old.voters).map(change(ConfChangeType::AddNode)))
                .chain(new.learners.iter().map(change(ConfChangeType::AddLearnerNode)))
                .collect();
        }
        let is_applied = if old.is_joint() || new.is_joint() {
            if new.is_joint() {
                request.transition = ConfChangeTransition::Explicit;
            }
            self.node.apply_conf_change(&request).is_ok()
        } else {
            // Several changes at once would enter joint consensus, which learners do not need.
            request.take_changes().into_iter().all(|change| {
                request.changes = vec![change].into();
                self.node.apply_conf_change(&request).is_ok()
            })
        };
        if self.is_leader() && !new.is_voter(self.id()) {
            self.step_down();
        }
        is_applied
    }

    /// Returns the last entry that may be applied. It must also be durable here.
    fn applicable_index(&self) -> u64 {
        self.committed().min(self.node.raft.raft_log.persisted)
    }

    /// Returns whether [`Consensus::take_ready`] has any work.
    #[inline]
    pub(super) fn has_ready(&self) -> bool {
        let (raft, stored) = (&self.node.raft, self.stored());
        self.has_messages()
            || !raft.raft_log.unstable.entries.is_empty()
            || self.committed() != self.ready_commit
            || self.applicable_index() > self.delivered_index
            || !raft.read_states.is_empty()
            || (stored.term, stored.vote) != (raft.term, raft.vote)
    }

    /// Takes the accumulated work.
    ///
    /// This reads the state of raft-rs directly. Its own `Ready` copies every entry twice, and
    /// costs more than the protocol itself.
    pub(super) fn take_ready(&mut self) -> Ready {
        let (term, vote, commit) = (self.term(), self.node.raft.vote, self.committed());
        let applicable_index = self.applicable_index();
        let raft_log = &mut self.node.raft.raft_log;
        let (log, unstable) = (&mut raft_log.store, &mut raft_log.unstable);
        let (old_end, first) = (log.last_index + 1, unstable.offset);
        let mut is_state_changed = (log.stored.term, log.stored.vote) != (term, vote);
        for entry in &mut unstable.entries {
            is_state_changed |= log.append(Entry::from_raft(entry));
        }
        if let Some(last) = unstable.entries.last() {
            unstable.stable_entries(last.index, last.term);
        }
        // A replica that forgot that a configuration is committed could campaign with an outdated
        // one, so the commit index is durable before the replica reports it.
        let is_unsaved_config =
            |entry: &Entry| entry.is_config && entry.position.index > log.stored.commit;
        is_state_changed |= commit > log.stored.commit && log.cache.iter().any(is_unsaved_config);
        if is_state_changed {
            (log.stored.term, log.stored.vote, log.stored.commit) = (term, vote, commit);
        }
        let (first_committed, mut bytes) = (self.delivered_index + 1, 0);
        while self.delivered_index < applicable_index && bytes < APPLY_BYTES_MAX {
            self.delivered_index += 1;
            bytes += log.cached(self.delivered_index).data.len() as u64;
        }
        self.ready_commit = commit;
        Ready {
            appended: first..unstable.offset,
            discarded: log.last_index + 1..old_end,
            is_state_changed,
            committed: first_committed..self.delivered_index + 1,
        }
    }

    /// Returns an entry that is not applied yet.
    pub(super) fn entry(&self, index: u64) -> &Entry {
        self.node.store().cached(index)
    }

    pub(super) fn has_messages(&self) -> bool {
        !self.node.raft.msgs.is_empty()
    }

    /// Takes the message at `position` among those of the last [`Consensus::take_ready`]. The
    /// caller must take all of them in order, until this returns `None`.
    #[inline(always)]
    pub(super) fn take_message(&mut self, position: usize) -> Option<RaftMessage> {
        let messages = &mut self.node.raft.msgs;
        let Some(message) = messages.get_mut(position).map(RaftMessage::from_raft) else {
            messages.clear();
            messages.shrink_to(KEPT_MESSAGE_COUNT);
            return None;
        };
        if message.starts_log {
            // The follower pulls its snapshot, so the leader only keeps probing.
            self.node.report_snapshot(message.recipient().0, SnapshotStatus::Failure);
        }
        Some(message)
    }

    /// Takes the context and the index of each confirmed read.
    #[inline]
    pub(super) fn take_reads(&mut self, mut on_read: impl FnMut(u64, u64)) {
        if !self.node.raft.read_states.is_empty() {
            for read in std::mem::take(&mut self.node.raft.read_states) {
                if let Ok(context) = read.request_ctx.try_into() {
                    on_read(u64::from_le_bytes(context), read.index);
                }
            }
        }
    }

    /// Records that the log is durable up to an entry, unless that has been replaced since.
    pub(super) fn on_durable(&mut self, Position { term, index }: Position) {
        self.node.raft.on_persist_entries(index, term);
    }

    pub(super) fn on_applied(&mut self, index: u64) {
        self.node.advance_apply_to(index);
    }

    /// Drops the applied entries up to `index` from memory.
    pub(super) fn evict(&mut self, index: u64) {
        self.node.mut_store().evict(index);
    }

    /// Drops the applied entries up to `base` from the log.
    pub(super) fn truncate(&mut self, base: Position) {
        self.node.mut_store().truncate(base);
    }

    /// See [`Log::prepend`].
    pub(super) fn prepend(&mut self, base: Position, entries: &[Entry]) -> bool {
        self.node.mut_store().prepend(base, entries)
    }

    /// Returns the position of a stored entry, or of the one before the first.
    pub(super) fn position(&self, index: u64) -> Option<Position> {
        Some(Position { term: self.node.store().term_of(index)?, index })
    }

    /// Returns a follower that awaits entries from the store, and their indexes.
    pub(super) fn missing_entries(&self) -> Option<(Member, Range<u64>)> {
        let log = self.node.store();
        let on_disk = log.stored.base.index + 1..log.first_cached();
        let mut followers = self.node.raft.prs().iter().filter(|(id, _)| **id != self.node.raft.id);
        let (id, progress) = followers.find(|(_, it)| {
            on_disk.contains(&it.next_idx) && !it.is_paused() && it.ins.count() < 2
        })?;
        Some((Member(*id), progress.next_idx..on_disk.end))
    }

    /// Sends `entries`, which were read from the store, to a follower.
    pub(super) fn send_entries(&mut self, to: Member, entries: Vec<Entry>) {
        if self.is_leader() && self.node.raft.prs().get(to.0).is_some() {
            self.node.mut_store().fetched = entries;
            self.node.raft.send_append(to.0);
            self.node.mut_store().fetched = Vec::new();
        }
    }
}
