//! This node's part in the group of one tablet: loads its replica, and creates, recovers or deletes
//! it as the cluster state requires.

use super::commit::CommitMessage;
use super::config::{Config, Member};
use super::confirmation::Claim;
use super::consensus::RaftMessage;
use super::io::{Call, Io, Purpose};
use super::layout::{self, Applied, ReplicaState, StoredGroup, decode_entries};
use super::message::Message;
use super::opening::Opening;
use super::reads;
use super::recovery::Survey;
use super::replica::Replica;
use super::writer::Writer;
use crate::base::ids::{Epoch, NodeId};
use crate::cluster::{FOUNDING_EPOCH, Phase};
use crate::storage::{
    Change, ColumnFamily, PageLimits, Span, StoreError, StoreRequest, StoreResponse, StoreResult,
};

/// After this time, a corrupt range that is still reported may be a new one with the same bounds.
const REPAIR_INTERVAL_US: u64 = 3_600_000_000;

#[derive(Debug, Default)]
enum Role {
    #[default]
    Unloaded,
    Loading(Option<Box<Opening>>),
    /// A read has failed, and the next tick repeats it.
    LoadFailed,
    /// The node has no replica. If it had one, it deleted it in this epoch.
    Absent(Option<Epoch>),
    /// The replica's votes or log are corrupt, so it could break its promises. It stays silent
    /// until the tablet moves away.
    Unloadable,
    Replica(Box<Replica>),
}

#[derive(Debug, Default)]
pub(super) struct Group {
    role: Role,
    /// It outlives the replica, so that a successor's writes follow the deletion.
    writer: Writer,
    survey: Option<Survey>,
    /// The corrupt ranges that include other tablets, and when this one started to delete its part.
    /// They are reported until the last tablet has done so.
    shared_repairs: Vec<((ColumnFamily, Span), u64)>,
    /// The group is in the engine's list for the next tick.
    pub(super) is_active: bool,
}

fn read_page(io: &mut Io<'_, '_>, purpose: Purpose, span: Span) {
    let limits = PageLimits::bulk(io.shared.limits.page_bytes as usize);
    io.store(purpose, StoreRequest::Scan(io.state(), span, limits));
}

fn read_log(io: &mut Io<'_, '_>, opening: &Opening) {
    read_page(io, Purpose::Load, layout::log_span(io.tablet, opening.next_index(), u64::MAX));
}

/// Handles a page of the resident data, or its corruption, and continues loading.
fn load_resident(io: &mut Io<'_, '_>, opening: &mut Opening, response: StoreResult) {
    if let Ok(StoreResponse::Page { entries, is_last }) = response {
        opening.resident.load(&entries);
        if let Some((key, _)) = entries.last().filter(|_| !is_last) {
            let rest = layout::resident_span(io.tablet).after(key);
            return read_page(io, Purpose::LoadResident, rest);
        }
    } else {
        (opening.is_corrupt, opening.resident.is_corrupt) =
            (true, io.cx.cluster.has_extended_raft());
    }
    read_log(io, opening);
}

impl Group {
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

    /// Starts covering all keys of the tablet with range deletes, which lets the store discard a
    /// corrupt range. `shared` is that range if it includes other tablets.
    pub(super) fn on_corruption(&mut self, io: &Io<'_, '_>, shared: Option<(ColumnFamily, Span)>) {
        self.shared_repairs.retain(|(_, since_us)| io.now_us() < since_us + REPAIR_INTERVAL_US);
        if self.shared_repairs.iter().any(|(range, _)| Some(range) == shared.as_ref()) {
            return;
        }
        match &mut self.role {
            Role::Replica(replica) => {
                replica.mark_corrupt();
                // The range deletes of a copy in progress may be older than the corrupt data.
                if replica.state().lacks_data {
                    return;
                }
            }
            &mut Role::Absent(retired) if self.writer.error().is_none() => self.erase(io, retired),
            _ => return,
        }
        self.shared_repairs.extend(shared.map(|range| (range, io.now_us())));
    }

    pub(super) fn load(&mut self, io: &mut Io<'_, '_>) {
        self.role = Role::Loading(None);
        let keys = [layout::group_key(io.tablet), io.key(&layout::applied_key(io.tablet))];
        io.store(Purpose::Load, StoreRequest::read(io.state(), keys.into_iter().collect()));
    }

    /// Continues loading. Returns `None` if the stored state is corrupt.
    fn on_loaded(&mut self, io: &mut Io<'_, '_>, response: StoreResponse) -> Option<Role> {
        let opening = match (std::mem::take(&mut self.role), response) {
            (Role::Loading(None), StoreResponse::Values(values)) => {
                let [stored, applied] = &values[..] else { return None };
                let Some(stored) = stored else { return Some(Role::Absent(None)) };
                let (state, log) = match layout::decode_state(stored)? {
                    StoredGroup::Retired(epoch) => return Some(Role::Absent(Some(epoch))),
                    StoredGroup::Replica(state, log) => (state, log),
                };
                let applied = applied.as_ref().map(|it| layout::decode_state(it));
                let applied = applied.unwrap_or(Some(Applied::default()))?;
                read_page(io, Purpose::LoadResident, layout::resident_span(io.tablet));
                let opening = Opening { state, log, applied, ..Opening::default() };
                return Some(Role::Loading(Some(Box::new(opening))));
            }
            (Role::Loading(Some(mut opening)), StoreResponse::Page { entries, is_last }) => {
                let entries = decode_entries(&entries)?;
                let expected = opening.next_index();
                entries.first().is_none_or(|it| it.position.index == expected).then_some(())?;
                opening.entries.extend(entries);
                if is_last {
                    let keys = opening.receipt_keys(io.tablet);
                    if keys.is_empty() {
                        return self.open(io, *opening);
                    }
                    io.store(Purpose::LoadReceipts, StoreRequest::read(io.state(), keys));
                    return Some(Role::Loading(Some(opening)));
                }
                opening
            }
            (Role::Loading(Some(mut opening)), StoreResponse::Values(receipts)) => {
                opening.on_receipts(&receipts);
                return self.open(io, *opening);
            }
            _ => return None,
        };
        read_log(io, &opening);
        Some(Role::Loading(Some(opening)))
    }

    fn open(&mut self, io: &Io<'_, '_>, opening: Opening) -> Option<Role> {
        Some(Role::Replica(Box::new(Replica::open(io, &mut self.writer, opening)?)))
    }

    /// Creates, recovers or deletes the replica according to the cluster state. That state may be
    /// older than the replica after a restart, and then has no effect.
    pub(super) fn follow_placement(&mut self, io: &mut Io<'_, '_>) {
        if !self.is_loaded() {
            return;
        }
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
            replica.close(io);
        }
        self.writer.drop_held();
        self.erase(io, Some(since));
    }

    /// Deletes all keys of the tablet, apart from the marker of a retired replica.
    fn erase(&mut self, io: &Io<'_, '_>, retired: Option<Epoch>) {
        self.writer.push(Change::DeleteSpan(io.records(), io.record_span()));
        self.writer.push(Change::DeleteSpan(io.state(), io.state_span()));
        if let Some(since) = retired {
            let marker = layout::encode_state(&StoredGroup::Retired(since));
            self.writer.push(Change::Put(io.state(), layout::group_key(io.tablet), marker));
        }
    }

    pub(super) fn submit(&mut self, io: &mut Io<'_, '_>, call: Call, prefers_leader: bool) {
        match &mut self.role {
            Role::Replica(replica) => replica.submit(io, &self.writer, call, prefers_leader),
            _ => io.decline(call.caller),
        }
    }

    #[inline]
    pub(super) fn receive_raft(&mut self, io: &Io<'_, '_>, from: NodeId, message: RaftMessage) {
        if let Role::Replica(replica) = &mut self.role
            && message.sender().node() == from
        {
            replica.receive_raft(io, &self.writer, message);
        }
    }

    pub(super) fn receive_commit(&mut self, io: &mut Io<'_, '_>, message: CommitMessage) {
        if let Role::Replica(replica) = &mut self.role {
            replica.receive_commit(io, &self.writer, message);
        }
    }

    /// Handles a message that does not carry a client request or its reply.
    pub(super) fn receive(&mut self, io: &mut Io<'_, '_>, from: NodeId, message: Message) {
        if let Message::Survivor { since, recency } = message {
            return self.survey.iter_mut().for_each(|survey| survey.record(from, since, recency));
        }
        let Role::Replica(replica) = &mut self.role else { return };
        match message {
            Message::Probe => replica.on_probe(),
            Message::PageRequest(request) => replica.on_page_request(io, from, request),
            Message::Page(page) => replica.on_page(io, &mut self.writer, page),
            Message::Commit(message) => replica.receive_commit(io, &self.writer, *message),
            Message::LogRequest { end } => replica.on_log_request(io, from, end),
            Message::LogPage(page) => replica.on_log_page(page),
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

    /// Handles the result of a read that loads the group.
    #[cold]
    pub(super) fn on_load_read(
        &mut self,
        io: &mut Io<'_, '_>,
        purpose: Purpose,
        response: Result<StoreResponse, StoreError>,
    ) {
        match (purpose, &mut self.role) {
            (Purpose::LoadReceipts, Role::Loading(Some(opening)))
                if response == Err(StoreError::Corruption) =>
            {
                opening.on_corrupt_receipts();
                let opening = std::mem::take(&mut **opening);
                self.role = self.open(io, opening).unwrap_or(Role::Unloadable);
                self.follow_placement(io);
            }
            (Purpose::LoadResident, Role::Loading(Some(opening)))
                if matches!(response, Ok(_) | Err(StoreError::Corruption)) =>
            {
                load_resident(io, opening, response);
            }
            // A scan reads a block of every table, even one with only applied or deleted entries.
            // A lookup skips those tables, and the log has no gaps.
            (Purpose::Load, Role::Loading(Some(opening)))
                if response == Err(StoreError::Corruption) =>
            {
                let key = io.key(&layout::log_key(io.tablet, opening.next_index()));
                let keys = std::iter::once(key).collect();
                io.store(Purpose::LoadEntry, StoreRequest::read(io.state(), keys));
            }
            (Purpose::LoadEntry, Role::Loading(Some(opening))) if response.is_ok() => {
                let Ok(StoreResponse::Values(values)) = response else {
                    unreachable!("a read returns values")
                };
                let key = io.key(&layout::log_key(io.tablet, opening.next_index()));
                let entries = Vec::from_iter(values[0].clone().map(|entry| (key, entry)));
                let page = StoreResponse::Page { is_last: entries.is_empty(), entries };
                self.on_load_read(io, Purpose::Load, Ok(page));
            }
            _ => {
                self.role = match response {
                    Ok(response) => self.on_loaded(io, response).unwrap_or(Role::Unloadable),
                    Err(StoreError::Corruption) => Role::Unloadable,
                    Err(_) => Role::LoadFailed,
                };
                self.follow_placement(io);
            }
        }
    }

    /// Handles the result of any other read.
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
            (purpose, _) => purpose.abandon(io),
        }
    }

    /// Does the periodic work. Returns whether the group needs the next tick.
    pub(super) fn tick(&mut self, io: &mut Io<'_, '_>, is_idle_check: bool) -> bool {
        if is_idle_check {
            // The replica may have applied a configuration that a recovery must override.
            self.follow_placement(io);
        }
        self.writer.tick(io);
        let recency = self.replica().map(Replica::recency).unwrap_or_default();
        self.survey.iter_mut().for_each(|survey| survey.tick(io, recency));
        let is_busy = match &mut self.role {
            Role::LoadFailed => {
                self.load(io);
                false
            }
            Role::Replica(replica) => replica.tick(io, &mut self.writer, is_idle_check),
            _ => false,
        };
        is_busy || self.survey.is_some() || !self.writer.is_idle()
    }

    /// Does all work that the last event has made possible. It must follow every other call.
    #[inline]
    pub(super) fn advance(&mut self, io: &mut Io<'_, '_>) {
        while self.step(io) {}
    }

    /// Inside the loop, the compiler would compute the addresses of all parts on every call.
    #[inline(never)]
    fn step(&mut self, io: &mut Io<'_, '_>) -> bool {
        if let Role::Replica(replica) = &mut self.role
            && replica.step(io, &mut self.writer)
        {
            return true;
        }
        self.writer.start(io);
        false
    }
}
