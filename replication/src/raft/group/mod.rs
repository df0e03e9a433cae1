//! This node's part in the group of one tablet: creates, recovers, splits or deletes its replica as
//! the cluster state requires.

mod loading;
mod recovery;

use super::consensus::RaftMessage;
use super::consensus::config::{Config, Member};
use super::io::confirmation::Claim;
use super::io::lineage::Stage;
use super::io::message::{Birth, Message};
use super::io::writer::Writer;
use super::io::{Call, Io, Purpose};
use super::leader::{answer_for_ended, answer_for_newborn};
use super::replica::Replica;
use super::requests::reads;
use super::split::ancestor::{Ancestor, Succession};
use super::split::held::HeldCalls;
use super::state::commit::CommitMessage;
use super::state::layout::{self, ReplicaState, StoredGroup};
use crate::base::ids::{Epoch, NodeId, TabletId};
use crate::cluster::{FOUNDING_EPOCH, Phase};
use crate::storage::{Change, ColumnFamily, Span, StoreError, StoreResponse, StoreResult};
use loading::{Loaded, Loading};
use recovery::Survey;

/// After this time, a corrupt range that is still reported may be a new one with the same bounds.
const REPAIR_INTERVAL_US: u64 = 3_600_000_000;

#[derive(Debug, Default)]
enum Role {
    #[default]
    Unloaded,
    Loading(Loading),
    /// A read has failed, and the next tick repeats it.
    LoadFailed,
    /// The node has no replica. If it had one, it deleted it in this epoch.
    Absent(Option<Epoch>),
    /// The replica's votes or log are corrupt, so it could break its promises. It stays silent
    /// until the tablet moves away.
    Unloadable,
    Replica(Box<Replica>),
    /// The parent has not split on this node, and is responsible for the records.
    Unborn,
    /// The group has split on this node, and its children are responsible for the records.
    Ended(Box<Ancestor>),
}

/// The parent's report of its split.
#[derive(Clone, Copy, Debug)]
enum BirthReport {
    Missing,
    /// The group acts on it once it has loaded its state.
    Received {
        birth: Option<Birth>,
        precedes_load: bool,
    },
    /// The group has acted on it. A repetition would postpone its elections.
    Followed,
}

#[derive(Debug)]
pub(super) struct Group {
    /// See [`Io::tablet`].
    pub(super) tablet: TabletId,
    role: Role,
    /// It outlives the replica, so that a successor's writes follow the deletion.
    writer: Writer,
    survey: Option<Survey>,
    /// The corrupt ranges that include other tablets, and when this one started to delete its part.
    /// They are reported until the last tablet has done so.
    shared_repairs: Vec<((ColumnFamily, Span), u64)>,
    /// The group is in the engine's list for the next tick.
    pub(super) is_active: bool,
    /// Its first load has finished.
    pub(super) was_loaded: bool,
    birth_report: BirthReport,
    held: HeldCalls,
}

/// Returns the spans of the group's future descendants, and for the last group also all that follow
/// them. They have no keys, but the bounds of a corrupt block can include them.
fn vacant_spans(io: &Io<'_, '_>) -> Vec<Span> {
    let (ranges, mut spans) = (io.cx.keyspace().ranges(), Vec::new());
    let (mut first, mut last) = (io.range, io.range);
    while let Some(([low, _], [_, high])) = ranges.children(first).zip(ranges.children(last)) {
        (first, last) = (low, high);
        spans.push(layout::groups_span(first, last));
    }
    let rest = layout::group_span(last).end.filter(|_| *io.tokens().end() == u64::MAX);
    spans.extend(rest.map(|start| Span { start, end: None }));
    spans
}

impl Group {
    pub(super) fn new() -> Group {
        Group {
            tablet: TabletId(0),
            role: Role::Unloaded,
            writer: Writer::default(),
            survey: None,
            shared_repairs: Vec::new(),
            is_active: false,
            was_loaded: false,
            birth_report: BirthReport::Missing,
            held: HeldCalls::default(),
        }
    }

    pub(super) fn replica(&self) -> Option<&Replica> {
        if let Role::Replica(replica) = &self.role { Some(replica) } else { None }
    }

    pub(super) fn is_loaded(&self) -> bool {
        !matches!(self.role, Role::Unloaded | Role::Loading(_) | Role::LoadFailed)
    }

    /// Returns whether the replica has corruption that no snapshot can repair.
    pub(super) fn is_unloadable(&self) -> bool {
        matches!(self.role, Role::Unloadable)
    }

    pub(super) fn is_unusable(&self) -> bool {
        self.is_unloadable()
            || self.writer.error().is_some()
            || self.replica().is_some_and(Replica::is_corrupt)
    }

    /// Returns whether the parent may still have the group's keys on this node.
    #[inline]
    fn may_be_unborn(&self) -> bool {
        !self.is_loaded() || self.is_unborn()
    }

    /// Returns whether the group loads its state to continue as the leader of its parent.
    fn is_about_to_lead(&self) -> bool {
        let BirthReport::Received { birth, .. } = self.birth_report else { return false };
        birth.is_some_and(|birth| birth.leader.is_some())
    }

    /// Returns whether the group's calls go to its parent.
    #[inline]
    pub(super) fn defers_to_parent(&self) -> bool {
        self.may_be_unborn() && !self.is_about_to_lead()
    }

    /// Returns whether the cluster state has a split that this node has yet to make.
    pub(super) fn is_unborn(&self) -> bool {
        matches!(self.role, Role::Unborn)
    }

    /// Returns whether the group keeps or uses state from before a split.
    pub(super) fn has_layers(&self) -> bool {
        matches!(&self.role, Role::Ended(ancestor) if ancestor.has_layers())
            || self.replica().is_some_and(|replica| !replica.layers().is_empty())
    }

    /// Starts covering the group's part of a corrupt range with range deletes, which lets the store
    /// discard it. Returns whether it has a part.
    pub(super) fn on_corruption(
        &mut self,
        io: &Io<'_, '_>,
        family: ColumnFamily,
        span: &Span,
    ) -> bool {
        self.shared_repairs.retain(|(_, since_us)| io.now_us() < since_us + REPAIR_INTERVAL_US);
        if self.shared_repairs.iter().any(|(range, _)| (range.0, &range.1) == (family, span)) {
            return false;
        }
        let overlaps = |it: &Span| it.contains(&span.start) || span.contains(&it.start);
        let is_state = !matches!(family, ColumnFamily::Records(_));
        let own = if is_state { io.state_span() } else { io.record_span() };
        let mut layers = self.replica().into_iter().flat_map(Replica::layers);
        let is_hit = overlaps(&own)
            || is_state && layers.any(|layer| overlaps(&layout::group_span(layer.range)));
        let is_owner = matches!(self.role, Role::Replica(_) | Role::Absent(_));
        let mut vacant = if is_state && is_owner { vacant_spans(io) } else { Vec::new() };
        vacant.retain(overlaps);
        let is_writable = self.writer.error().is_none();
        let mut is_covered = is_writable || vacant.is_empty();
        match &mut self.role {
            _ if !is_hit && vacant.is_empty() => return false,
            _ if !is_hit => {}
            Role::Replica(replica) => {
                replica.mark_corrupt();
                // The range deletes of a copy in progress may be older than the corrupt data.
                is_covered &= !replica.state().lacks_data;
            }
            &mut Role::Absent(retired) if is_writable => self.erase(io, retired),
            Role::Ended(ancestor) if is_state => ancestor.mark_corrupt(),
            _ => return false,
        }
        for span in vacant.into_iter().filter(|_| is_writable) {
            self.writer.push(Change::DeleteSpan(io.state(), span));
        }
        let is_shared = !own.contains(&span.start) || own.end.is_some_and(|it| span.contains(&it));
        if is_shared && is_covered {
            self.shared_repairs.push(((family, span.clone()), io.now_us()));
        }
        true
    }

    pub(super) fn load(&mut self, io: &mut Io<'_, '_>) {
        self.role = Role::Loading(Loading::start(io));
        if let BirthReport::Received { precedes_load, .. } = &mut self.birth_report {
            *precedes_load = true;
        }
    }

    /// Handles the result of a read that loads the group.
    #[cold]
    pub(super) fn on_load_read(&mut self, io: &mut Io<'_, '_>, response: StoreResult) {
        let Role::Loading(loading) = std::mem::take(&mut self.role) else {
            unreachable!("only this read ends a load")
        };
        let is_born =
            matches!(self.birth_report, BirthReport::Received { precedes_load: true, .. });
        self.role = match loading.on_read(io, response, is_born) {
            Loaded::Pending(loading) => Role::Loading(loading),
            Loaded::Failed => Role::LoadFailed,
            Loaded::Unborn => Role::Unborn,
            Loaded::Absent(retired) => Role::Absent(retired),
            Loaded::Unloadable => Role::Unloadable,
            Loaded::Replica(opening) => Replica::open(io, &mut self.writer, *opening)
                .map_or(Role::Unloadable, |replica| Role::Replica(Box::new(replica))),
            Loaded::Ended(ancestor) => Role::Ended(ancestor),
        };
        self.follow_placement(io);
        self.follow_birth(io);
    }

    /// Acts on the parent's report of its split, unless a load is in progress.
    fn follow_birth(&mut self, io: &mut Io<'_, '_>) {
        let BirthReport::Received { birth, .. } = self.birth_report else { return };
        if !self.is_loaded() {
            return;
        }
        match &mut self.role {
            Role::Unborn => return self.load(io),
            Role::Replica(replica) => replica.on_born(io, birth),
            _ => {}
        }
        self.birth_report = BirthReport::Followed;
        self.held.take().into_iter().for_each(|call| self.submit(io, call, false));
    }

    /// Replaces the group with its children.
    #[cold]
    fn split(&mut self, io: &mut Io<'_, '_>) {
        let leader = self.replica().filter(|replica| replica.is_leader());
        let followers = leader.map(|leader| leader.state().config.clone()).unwrap_or_default();
        let without_replica = |child| (Succession::without_replica(child), Vec::new());
        let (succession, calls) = match std::mem::take(&mut self.role) {
            Role::Replica(replica) => replica.split(io, &mut self.writer),
            Role::Absent(retired) => {
                without_replica(retired.map_or(StoredGroup::Vacant, StoredGroup::Retired))
            }
            _ => without_replica(StoredGroup::Unloadable),
        };
        self.writer.drop_held();
        let ancestor = Ancestor::create(io, &mut self.writer, succession);
        ancestor.broadcast_end(io, &followers);
        (self.role, self.survey) = (Role::Ended(Box::new(ancestor)), None);
        calls.into_iter().for_each(|call| self.submit(io, call, false));
    }

    fn split_if_stuck(&mut self, io: &mut Io<'_, '_>) {
        if self.replica().is_some_and(|replica| replica.cannot_end(io)) {
            self.split(io);
        }
    }

    /// Brings the group in line with the cluster state.
    pub(super) fn follow_placement(&mut self, io: &mut Io<'_, '_>) {
        if self.may_be_unborn() || matches!(self.role, Role::Ended(_)) {
            return;
        }
        let stage = io.stage();
        // The halves of any other group may have different replicas, and are recovered separately.
        let is_live = stage == Stage::Current || stage == Stage::Pending && !io.has_lost_majority();
        if is_live {
            self.follow_replicas(io);
        }
        if stage == Stage::Current {
            return;
        }
        self.survey = None;
        if let Role::Replica(replica) = &mut self.role {
            replica.set_frozen(!is_live);
            replica.expect_end(io);
            self.split_if_stuck(io);
        } else if !is_live {
            self.split(io);
        }
    }

    /// Creates, recovers or deletes the replica according to the cluster state. That state may be
    /// older than the replica after a restart, and then has no effect.
    fn follow_replicas(&mut self, io: &mut Io<'_, '_>) {
        let (node, tablet) = (io.cx.node, io.placement());
        let ([old, new], since) = (tablet.members().write, tablet.members().since);
        let is_voter =
            old.contains(&node) || tablet.phase() == Phase::Switched && new.contains(&node);
        let is_outdated = match &self.role {
            Role::Replica(it) => since > it.state().created && since >= it.state().config.epoch,
            role => matches!(role, Role::Unloadable) && !new.contains(&node),
        };
        if is_outdated && !is_voter {
            self.retire(io, since);
        }
        let is_sole_voter = old == [node] && tablet.phase() != Phase::Switched;
        if let Role::Absent(retired) = self.role {
            let is_new = tablet.phase() == Phase::Copying && !is_voter && new.contains(&node);
            let replica = match retired {
                Some(retired) if since < retired => None,
                None if old.contains(&node) => {
                    let founders = old.iter().map(|node| Member::new(*node, FOUNDING_EPOCH));
                    let config =
                        (since == FOUNDING_EPOCH).then(|| Config::of_voters(since, founders));
                    Some((FOUNDING_EPOCH, config))
                }
                _ => (is_new || is_sole_voter).then_some((since, None)),
            };
            if let Some((created, founders)) = replica {
                let replica = Replica::create(io, &mut self.writer, created, founders);
                self.role = Role::Replica(Box::new(replica));
            }
        }
        let is_lost = io.has_lost_majority();
        self.survey.take_if(|survey| !is_lost || survey.since != since);
        if is_lost {
            self.survey.get_or_insert_with(|| Survey::new(since));
        }
        if let Role::Replica(replica) = &mut self.role {
            replica.set_frozen(is_lost);
            let ReplicaState { created, config, .. } = replica.state();
            if is_sole_voter && since >= config.epoch.max(*created) && !config.has_voters(&[node]) {
                replica.recover(io, &mut self.writer, since);
            }
        }
    }

    fn retire(&mut self, io: &mut Io<'_, '_>, since: Epoch) {
        if let Role::Replica(replica) = std::mem::replace(&mut self.role, Role::Absent(Some(since)))
        {
            let calls = replica.close(io);
            io.decline_all(calls);
        }
        self.writer.drop_held();
        self.erase(io, Some(since));
    }

    /// Deletes all keys of the tablet, apart from the marker of a retired replica or of a child.
    fn erase(&mut self, io: &Io<'_, '_>, retired: Option<Epoch>) {
        self.writer.push(Change::DeleteSpan(io.records(), io.record_span()));
        self.writer.push(Change::DeleteSpan(io.state(), io.state_span()));
        let vacant = io.parent().map(|_| StoredGroup::Vacant);
        if let Some(marker) = retired.map(StoredGroup::Retired).or(vacant) {
            let marker = layout::encode_state(&marker);
            self.writer.push(Change::Put(io.state(), layout::group_key(io.range), marker));
        }
    }

    pub(super) fn submit(&mut self, io: &mut Io<'_, '_>, call: Call, prefers_leader: bool) {
        let is_held = match &mut self.role {
            Role::Replica(it) => return it.submit(io, &self.writer, call, prefers_leader),
            Role::Ended(ancestor) => {
                // An unborn child may have passed it on because the report was lost.
                ancestor.repeat_birth();
                ancestor.has_led()
            }
            _ => self.is_about_to_lead(),
        };
        if is_held { self.held.push(io, call) } else { io.decline(call.caller) }
    }

    #[inline]
    pub(super) fn receive_raft(&mut self, io: &mut Io<'_, '_>, from: NodeId, message: RaftMessage) {
        if let Role::Replica(replica) = &mut self.role
            && message.sender().node() == from
        {
            replica.receive_raft(io, &self.writer, message);
        } else if let Role::Ended(ancestor) = &self.role {
            ancestor.send_end(io, from);
        } else if self.is_unborn() {
            io.query_birth();
        }
    }

    pub(super) fn receive_commit(&mut self, io: &mut Io<'_, '_>, message: CommitMessage) {
        match &mut self.role {
            Role::Replica(replica) => replica.receive_commit(io, &self.writer, message),
            Role::Ended(ancestor) if ancestor.end().is_some() => answer_for_ended(io, message),
            _ => answer_for_newborn(io, &message),
        }
    }

    /// Handles a message that does not carry a client request or its reply.
    pub(super) fn receive(&mut self, io: &mut Io<'_, '_>, from: NodeId, message: Message) {
        match (message, &mut self.role) {
            (Message::Survivor { since, recency }, _) => {
                self.survey.iter_mut().for_each(|survey| survey.record(from, since, recency));
            }
            (Message::Commit(message), _) => self.receive_commit(io, *message),
            (Message::Born(birth), _)
                if from == io.cx.node && matches!(self.birth_report, BirthReport::Missing) =>
            {
                self.birth_report = BirthReport::Received { birth, precedes_load: false };
                self.follow_birth(io);
            }
            (message, Role::Replica(replica)) => match message {
                Message::Probe => replica.on_probe(),
                Message::PageRequest(request) => replica.on_page_request(io, from, request),
                Message::Page(page) => replica.on_page(io, &mut self.writer, page),
                Message::LogRequest { end } => replica.on_log_request(io, from, end),
                Message::LogPage(page) => replica.on_log_page(page),
                Message::SplitQuery => replica.on_split_query(io, from),
                Message::SplitReady => replica.on_split_ready(from),
                Message::Tail(tail) if self.writer.error().is_none() => {
                    replica.on_tail(io, from, tail)
                }
                _ => {}
            },
            (Message::TailRequest { first }, Role::Ended(it)) => {
                it.on_tail_request(io, from, first)
            }
            (Message::Probe, Role::Unborn) => io.query_birth(),
            (Message::BirthQuery, Role::Ended(it)) if from == io.cx.node => it.repeat_birth(),
            _ => {}
        }
    }

    /// Returns whether this node's replica is the member of `claim`, and is in its term.
    pub(super) fn confirms(&self, claim: Claim) -> bool {
        self.writer.error().is_none() && self.replica().is_some_and(|it| it.confirms(claim))
    }

    pub(super) fn on_claim_held(&mut self, round: u64, claim: Claim) {
        if let Role::Replica(replica) = &mut self.role {
            replica.on_claim_held(round, claim);
        }
    }

    /// Handles the result of the write in flight.
    pub(super) fn on_written(&mut self, io: &mut Io<'_, '_>, error: Option<StoreError>) {
        if self.writer.on_written(io, error)
            && let Role::Replica(replica) = &mut self.role
        {
            replica.on_written(io, &self.writer);
        }
    }

    /// Handles the result of the sync that the write with this number has waited for.
    pub(super) fn on_synced(&mut self, io: &Io<'_, '_>, write: u64, error: Option<StoreError>) {
        self.writer.on_synced(io, write, error);
    }

    /// Handles the result of a read that does not load the group.
    #[inline]
    pub(super) fn stored(
        &mut self,
        io: &mut Io<'_, '_>,
        purpose: Purpose,
        response: Result<StoreResponse, StoreError>,
    ) {
        match (purpose, &mut self.role) {
            (Purpose::Read(call, version), role) => {
                match response.and_then(|it| reads::finish(io, &call.request, version, it)) {
                    Ok(response) => io.respond(call, response),
                    Err(error) => {
                        if let (StoreError::Corruption, Role::Replica(replica)) = (error, role) {
                            replica.mark_corrupt();
                        }
                        reads::fail(io, call, error);
                    }
                }
            }
            (Purpose::Input(id, input), Role::Replica(replica)) => {
                replica.on_input(io, (id, input), response);
            }
            (purpose, Role::Replica(replica)) => {
                replica.on_read(io, &mut self.writer, purpose, response);
            }
            (purpose, Role::Ended(it)) => it.on_read(io, &mut self.writer, purpose, response),
            (purpose, _) => purpose.abandon(io),
        }
    }

    /// Does the periodic work. Returns whether the group needs the next tick.
    pub(super) fn tick(&mut self, io: &mut Io<'_, '_>, is_idle_check: bool) -> bool {
        if is_idle_check {
            // The replica may have applied a configuration that a recovery must override.
            self.follow_placement(io);
        }
        self.split_if_stuck(io);
        if matches!(self.role, Role::Absent(Some(_))) {
            self.writer.omit_deleted();
        }
        self.writer.tick(io);
        self.held.decline_if_late(io);
        let recency = self.replica().map(Replica::recency).unwrap_or_default();
        self.survey.iter_mut().for_each(|survey| survey.tick(io, recency));
        let is_busy = match &mut self.role {
            Role::LoadFailed => {
                self.load(io);
                false
            }
            Role::Replica(replica) => replica.tick(io, &mut self.writer, is_idle_check),
            Role::Unborn if is_idle_check => {
                io.query_birth();
                false
            }
            Role::Ended(ancestor) if is_idle_check => {
                ancestor.check_children(io, &self.writer);
                false
            }
            _ => false,
        };
        is_busy || self.survey.is_some() || !self.writer.is_idle() || !self.held.is_empty()
    }

    /// Does all work that the last event has made possible. It must follow every other call.
    #[inline]
    pub(super) fn advance(&mut self, io: &mut Io<'_, '_>) {
        while self.step(io) {}
    }

    /// Inside the loop, the compiler would compute the addresses of all parts on every call.
    #[inline(never)]
    fn step(&mut self, io: &mut Io<'_, '_>) -> bool {
        if let Role::Replica(replica) = &mut self.role {
            if replica.step(io, &mut self.writer) {
                if replica.has_ended() {
                    self.split(io);
                }
                return true;
            }
        } else if let Role::Ended(ancestor) = &mut self.role
            && ancestor.step(io, &self.writer)
        {
            self.held.pass_on(io);
        }
        self.writer.start(io);
        false
    }
}
