//! Reads: as many replicas as the level needs are asked, their records joined, and the result
//! written back to those that lack some of it before the client hears it.
//!
//! Writing back first is what makes reads monotonic: a value that was seen once is held by a
//! majority, which every later read of a majority meets (Attiya, Bar-Noy and Dolev, "Sharing Memory
//! Robustly in Message-Passing Systems", 1995). Whoever holds the result counts, also a replica
//! that was not asked at first; so one that cannot write does not fail reads.
//!
//! While a tablet moves, the next read may ask the other set of members: those who have not heard
//! of a switch still read from the old ones, and new ones may have copied before the value came. So
//! what a read shows must be held by so many of both sets, as what a write has written. It mostly
//! is, for most members are in both.

use super::level;
use super::message::{Joined, Message, Records};
use super::replica::Keyed;
use super::work::{Concern, Work};
use super::writing::{encode, reached};
use super::{OVER_BUDGET, Origin, Purpose, Quorum, RESEND_US, size_of_records, within_timeout};
use crate::base::budget::Charge;
use crate::base::ids::{Epoch, NodeId, TabletId};
use crate::base::planted::{Bug, planted};
use crate::engine::{
    EngineContext, Found, Level, PAGE_BYTES_MAX, Page, Read, ReadTarget, RequestError, Response,
    Value,
};
use crate::store::{Call, Key, Reply, StoreError, Table};
use crate::version::{Conflict, Record, Watermark};
use bytes::Bytes;
use std::collections::BTreeMap;

/// After so long without an answer the other replicas are asked too.
const HEDGE_US: u64 = 40_000;

/// Whom a read asks now.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Whom {
    /// As many as are needed.
    Enough,
    /// All that were not asked before.
    Others,
    /// All that have not answered.
    Silent,
}

/// What one replica holds of what was asked.
#[derive(Debug)]
struct Holding {
    node: NodeId,
    records: Records,
    until: Option<Bytes>,
}

#[derive(Debug)]
pub(super) struct Reading {
    origin: Origin,
    read: Read,
    tablet: TabletId,
    since: Epoch,
    asked: Vec<NodeId>,
    heard: Vec<Holding>,
    /// The joined records, once enough were heard, and up to where they reach.
    joined: Option<(Keyed, Option<Bytes>)>,
    /// Who holds what was joined.
    holders: Vec<NodeId>,
    /// The result is complete, but has a value with a TTL and the cluster time is not known yet.
    awaits_time: bool,
    resend_us: u64,
    answer_us: u64,
    /// For the records in `heard`.
    charge: Charge,
}

impl Reading {
    pub(super) fn origin(&self) -> Origin {
        self.origin
    }

    pub(super) fn tablet(&self) -> TabletId {
        self.tablet
    }

    /// A replica has dropped what it had.
    pub(super) fn lose(&mut self, node: NodeId) {
        self.holders.retain(|holder| *holder != node);
    }
}

/// What a replica shows: its records, and up to where they reach.
pub(super) type Shown = (Records, Option<Bytes>);

/// A replica's answer out of its store's; `None` if it could not be read.
pub(super) fn page_of(keys: &[Bytes], reply: Result<Reply, StoreError>) -> Option<Shown> {
    match reply.ok()? {
        Reply::Values(values) => {
            let found = keys.iter().zip(values);
            let found = found.filter_map(|(key, value)| Some((key.clone(), value?)));
            let mut records: Records = found.collect();
            // As a scan has them, whatever the order in which the client asked.
            records.sort_unstable_by(|one, other| one.0.cmp(&other.0));
            Some((records, None))
        }
        Reply::Page { entries, is_last } => {
            let last = entries.last().filter(|_| !is_last);
            let until = last.map(|(key, _)| Bytes::from([&key[..], &[0]].concat()));
            Some((entries, until))
        }
        Reply::Written => None,
    }
}

/// Returns how much longer than usual a read waits before it asks again.
fn delay_us(scope: &EngineContext<'_>, read: &Read) -> u64 {
    within_timeout(scope.budgets.read_delay_us(), read.timeout_ms)
}

/// The tablet that a read looks at, if it is one.
fn tablet_of(scope: &EngineContext<'_>, what: &ReadTarget) -> Option<TabletId> {
    let tablet = |token| scope.keyspace().tablet_of(token);
    match what {
        ReadTarget::Keys(keys) => {
            let first = tablet(keys.first()?.token());
            keys.iter().all(|key| tablet(key.token()) == first).then_some(first)
        }
        ReadTarget::Span { span, .. } => {
            let first = tablet(span.first_token());
            (tablet(span.last_token()) == first).then_some(first)
        }
    }
}

impl Quorum {
    pub(super) fn begin_read(&mut self, scope: &mut EngineContext<'_>, origin: Origin, read: Read) {
        let Some(tablet) = tablet_of(scope, &read.what) else {
            let refusal = RequestError::invalid("a read must name keys, or a span, of one tablet");
            return self.end_read(scope, origin, Err(refusal));
        };
        let members = scope.members(tablet);
        if let Err(refusal) = level::check(read.level, members.read) {
            return self.end_read(scope, origin, Err(refusal));
        }
        let is_whole = !self.recoveries.contains(tablet);
        let can_answer =
            |node| if node == scope.node { is_whole } else { scope.is_reachable(node) };
        if !reached(scope, read.level, members.read, can_answer) {
            let reachable = members.read.iter().filter(|node| can_answer(**node)).count();
            let (reachable, members) = (reachable as u8, members.read.len() as u8);
            let refusal = RequestError::Unavailable { reachable, members };
            return self.end_read(scope, origin, Err(refusal));
        }
        let (id, now) = (self.next_id(), scope.now.steady_us);
        let reading = Reading {
            origin,
            tablet,
            since: members.since,
            asked: Vec::new(),
            heard: Vec::new(),
            joined: None,
            holders: Vec::new(),
            awaits_time: false,
            resend_us: now + HEDGE_US + delay_us(scope, &read),
            charge: scope.budgets.records.empty_charge(),
            answer_us: now + u64::from(read.timeout_ms) * 1000,
            read,
        };
        self.reads.insert(id, reading);
        self.ask_replicas(scope, id, Whom::Enough);
    }

    /// Asks replicas, the nearest first.
    fn ask_replicas(&mut self, scope: &mut EngineContext<'_>, id: u64, whom: Whom) {
        let Some(reading) = self.reads.get_mut(&id) else { return };
        let mut order = scope.members(reading.tablet).read.to_vec();
        if self.recoveries.contains(reading.tablet) {
            order.retain(|node| *node != scope.node);
        }
        if reading.read.level == Level::LocalQuorum {
            order.retain(|node| scope.is_in_same_datacenter(*node));
        }
        // Each read begins with another member, so that all have their share.
        let first = id as usize % order.len().max(1);
        order.rotate_left(first);
        order.sort_by_key(|node| {
            (*node != scope.node, !scope.is_reachable(*node), !scope.is_in_same_datacenter(*node))
        });
        let is_done = |node: &NodeId| {
            reading.heard.iter().any(|holding| holding.node == *node)
                || whom == Whom::Others && reading.asked.contains(node)
        };
        let mut targets: Vec<NodeId> = Vec::new();
        for node in &order {
            let is_enough = whom == Whom::Enough
                && reached(scope, reading.read.level, &order, |node| targets.contains(&node));
            if is_enough {
                break;
            }
            if !is_done(node) {
                targets.push(*node);
            }
        }
        let message = Message::Fetch { id, what: reading.read.what.clone() };
        let bytes = if targets == [scope.node] { Vec::new() } else { message.encode() };
        let Message::Fetch { what, .. } = message else { return };
        for node in targets {
            if node != scope.node {
                scope.send(node, &bytes);
            } else if !reading.asked.contains(&node) {
                let (keys, call) = call(scope, &what);
                let token = self.last_id + 1;
                self.last_id = token;
                self.purposes.insert(token, Purpose::OwnRead(id, keys));
                scope.store(token, call);
            }
            if !reading.asked.contains(&node) {
                reading.asked.push(node);
            }
        }
    }

    /// Another node, or a new member that copies, asks what is held here.
    pub(super) fn take_fetch(
        &mut self,
        scope: &mut EngineContext<'_>,
        from: NodeId,
        epoch: Epoch,
        id: u64,
        what: &ReadTarget,
    ) {
        let token = match what {
            ReadTarget::Keys(keys) => keys.first().map(Key::token),
            ReadTarget::Span { span, .. } => Some(span.first_token()),
        };
        let Some(tablet) = token.map(|token| scope.keyspace().tablet_of(token)) else { return };
        let members = scope.members(tablet);
        let is_whole = !self.recoveries.contains(tablet) || planted(Bug::ReadDuringRebuild);
        let is_served = members.read.contains(&scope.node) && is_whole;
        if !is_served || !scope.is_current(tablet, epoch) {
            return;
        }
        let (keys, call) = call(scope, what);
        self.ask_store(scope, Purpose::Fetch { to: from, id, keys, tablet }, call);
    }

    /// Shows what is stored here, once it is on the device: a value that was read counts as held by
    /// whoever has shown it, and must not go with the power.
    pub(super) fn show_synced(
        &mut self,
        scope: &mut EngineContext<'_>,
        to: NodeId,
        id: u64,
        page: Option<Shown>,
    ) {
        let is_one = |reading: &Reading| reading.read.level == Level::ONE;
        let promises = to != scope.node || !self.reads.get(&id).is_some_and(is_one);
        let is_unsynced = |(records, _): &Shown| {
            promises && records.iter().any(|(key, _)| self.replica.is_unsynced(key))
        };
        if !page.as_ref().is_some_and(is_unsynced) {
            return self.show(scope, to, id, page);
        }
        let sync = Call::Write { changes: Vec::new(), is_synced: true };
        self.ask_store(scope, Purpose::Shown { to, id, page }, sync);
    }

    pub(super) fn show(
        &mut self,
        scope: &mut EngineContext<'_>,
        to: NodeId,
        id: u64,
        page: Option<Shown>,
    ) {
        if to == scope.node {
            self.read_answered(scope, id, to, page);
        } else {
            scope.send_all([to], |bytes| Message::Fetched { id, page }.put(bytes));
        }
    }

    pub(super) fn read_answered(
        &mut self,
        scope: &mut EngineContext<'_>,
        id: u64,
        node: NodeId,
        page: Option<Shown>,
    ) {
        let Some(reading) = self.reads.get_mut(&id) else { return };
        let is_known = reading.heard.iter().any(|holding| holding.node == node);
        if is_known || reading.joined.is_some() {
            return;
        }
        let Some((records, until)) = page else {
            // Damaged, or its store has failed: the others have it. It is not asked again at once,
            // or two such replicas would answer for as long as there is time.
            return self.ask_replicas(scope, id, Whom::Others);
        };
        reading.heard.push(Holding { node, records, until });
        let bytes = reading.heard.iter().map(|holding| size_of_records(&holding.records)).sum();
        if !reading.charge.try_grow_to(bytes) {
            let origin = reading.origin;
            self.reads.remove(&id);
            return self.end_read(scope, origin, Err(OVER_BUDGET));
        }
        let heard = |node| reading.heard.iter().any(|holding| holding.node == node);
        let members = scope.members(reading.tablet).read;
        if reached(scope, reading.read.level, members, heard) || planted(Bug::ReadQuorumOfOne) {
            self.join_read(scope, id);
        }
    }

    /// Enough replicas were heard.
    fn join_read(&mut self, scope: &mut EngineContext<'_>, id: u64) {
        let origin = self.reads.get(&id).map(|reading| reading.origin);
        let is_lookup = matches!(origin, Some(Origin::Write(id)) if self.is_lookup(id));
        let Some(reading) = self.reads.get_mut(&id) else { return };
        let conflict = scope.keyspace().settings().conflict;
        let Some((joined, until)) = join(&reading.heard, conflict) else {
            // A record that cannot be decoded passed the checksums of its replica: nothing here can
            // mend that.
            let refusal = RequestError::StoreFailed { detail: "a record is damaged".to_owned() };
            let origin = reading.origin;
            self.reads.remove(&id);
            return self.end_read(scope, origin, Err(refusal));
        };
        let is_learning = matches!(reading.origin, Origin::Write(_)) && !is_lookup;
        let mut behind: Vec<(NodeId, Vec<(Bytes, Record)>)> = Vec::new();
        if !is_learning && reading.heard.len() > 1 && !planted(Bug::ReadRepairSkipped) {
            for holding in &reading.heard {
                let lacks = lacks(holding, &joined);
                if !lacks.is_empty() {
                    behind.push((holding.node, lacks));
                }
            }
        }
        let up_to_date = |node: &NodeId| behind.iter().all(|lacking| lacking.0 != *node);
        reading.holders =
            reading.heard.iter().map(|holding| holding.node).filter(up_to_date).collect();
        reading.joined = Some((joined, until));
        reading.resend_us = scope.now.steady_us + RESEND_US + delay_us(scope, &reading.read);
        let is_one = reading.read.level == Level::ONE;
        let is_nothing = reading.joined.as_ref().is_some_and(|(joined, _)| joined.is_empty());
        if behind.is_empty() && (is_one || is_nothing || is_learning || is_held(scope, reading)) {
            return self.finish_read(scope, id);
        }
        if let Some((joined, _)) = reading.joined.as_ref().filter(|_| !is_one) {
            // Of the others only those are written to whom a move makes necessary.
            let members = scope.members(reading.tablet);
            let is_heard = |node: &NodeId| reading.heard.iter().any(|it| it.node == *node);
            let others = members.all().filter(|node| !is_heard(node));
            let is_moving = members.write_sets().nth(1).is_some();
            behind.extend(others.filter(|_| is_moving).map(|node| (node, joined.clone())));
        }
        self.counts.read_repairs += 1;
        for (node, records) in behind {
            self.repair(scope, id, node, records);
        }
        if planted(Bug::ReadRepairNotAwaited) {
            self.finish_read(scope, id);
        }
    }

    /// Brings a replica up to date.
    fn repair(
        &mut self,
        scope: &mut EngineContext<'_>,
        id: u64,
        node: NodeId,
        records: Vec<(Bytes, Record)>,
    ) {
        // Synced, because what was read once must be there for every later read.
        if node == scope.node {
            let work = Work::Join {
                records,
                encoded: Records::new(),
                floor: Watermark::NONE,
                is_synced: true,
            };
            return self.work(scope, Concern::Repair(id), work);
        }
        let records = encode(&records);
        let message =
            Message::Replicate { id, records, is_synced: true, floor: None, is_blind: false };
        scope.send_all([node], |bytes| message.put(bytes));
    }

    pub(super) fn read_repaired(
        &mut self,
        scope: &mut EngineContext<'_>,
        id: u64,
        node: NodeId,
        joined: Joined,
    ) {
        let Some(reading) = self.reads.get_mut(&id) else { return };
        if matches!(joined, Joined::Yes { .. }) && !reading.holders.contains(&node) {
            reading.holders.push(node);
        }
        if reading.joined.is_some() && is_held(scope, reading) {
            self.finish_read(scope, id);
        }
    }

    fn finish_read(&mut self, scope: &mut EngineContext<'_>, id: u64) {
        let Some(reading) = self.reads.remove(&id) else { return };
        let now_ms = cluster_time_ms(scope);
        if now_ms.is_none() && reading.depends_on_time() {
            self.reads.insert(id, Reading { awaits_time: true, ..reading });
            return;
        }
        let Some((joined, until)) = reading.joined else { return };
        if let Origin::Write(write) = reading.origin {
            if self.is_lookup(write) {
                self.found_held(write, &reading.holders);
            }
            return self.learnt(scope, write, Ok(joined));
        }
        let is_one = reading.read.level == Level::Linearizable
            || scope.keyspace().settings().conflict == Conflict::LastWriterWins;
        let found = |key: Key, record: &Record| found(key, record, is_one, now_ms.unwrap_or(0));
        let entries = match &reading.read.what {
            ReadTarget::Keys(keys) => keys
                .iter()
                .map(|key| {
                    let at = joined.binary_search_by(|entry| entry.0.cmp(key.stored()));
                    let none = Record::default();
                    found(key.clone(), at.map_or(&none, |at| &joined[at].1))
                })
                .collect(),
            ReadTarget::Span { .. } => joined
                .iter()
                .filter_map(|(key, record)| {
                    let found = found(Key::from_stored(key.clone()).ok()?, record);
                    (!found.values.is_empty()).then_some(found)
                })
                .collect(),
        };
        let replica_count = reading.heard.len() as u8;
        let page = Page { entries, next: until, replica_count };
        self.end_read(scope, reading.origin, Ok(page));
    }

    fn end_read(
        &mut self,
        scope: &mut EngineContext<'_>,
        origin: Origin,
        end: Result<Page, RequestError>,
    ) {
        match (origin, end) {
            (Origin::Write(id), Err(refusal)) => self.learnt(scope, id, Err(refusal)),
            (origin, Ok(page)) => self.reply(scope, origin, Response::Read(page)),
            (origin, Err(refusal)) => self.reply(scope, origin, Response::Refused(refusal)),
        }
    }

    pub(super) fn sweep_reads(&mut self, scope: &mut EngineContext<'_>) {
        if cluster_time_ms(scope).is_some() {
            let waiting = self.reads.iter().filter(|(_, it)| it.awaits_time).map(|(id, _)| *id);
            for id in waiting.collect::<Vec<u64>>() {
                self.finish_read(scope, id);
            }
        }
        let now = scope.now.steady_us;
        let due = self.reads.iter().filter(|(_, it)| it.resend_us.min(it.answer_us) <= now);
        let due: Vec<u64> = due.map(|(id, _)| *id).collect();
        for id in due {
            let Some(reading) = self.reads.get_mut(&id) else { continue };
            if reading.answer_us <= now {
                let (origin, heard) = (reading.origin, reading.heard.len() as u8);
                self.reads.remove(&id);
                self.end_read(scope, origin, Err(RequestError::TimedOut { heard }));
                continue;
            }
            reading.resend_us = scope.now.steady_us + RESEND_US + delay_us(scope, &reading.read);
            if reading.awaits_time {
                continue;
            }
            let Some((joined, _)) = &reading.joined else {
                self.ask_replicas(scope, id, Whom::Silent);
                continue;
            };
            // Any replica may make up the number, also one that was not asked.
            let joined = joined.clone();
            let holders = reading.holders.clone();
            let members = scope.members(reading.tablet).all();
            for node in members.filter(|node| !holders.contains(node)) {
                self.repair(scope, id, node, joined.clone());
            }
        }
    }

    /// A read whose tablet has other members now begins anew.
    pub(super) fn replan_reads(&mut self, scope: &mut EngineContext<'_>) {
        let moved = self.reads.iter().filter(|(_, it)| scope.members(it.tablet).since != it.since);
        let moved: Vec<u64> = moved.map(|(id, _)| *id).collect();
        for id in moved {
            // Under a new name, so that late answers of old members are not taken for new ones.
            let Some(reading) = self.reads.remove(&id) else { continue };
            let new = self.next_id();
            let since = scope.members(reading.tablet).since;
            let (asked, heard, holders) = (Vec::new(), Vec::new(), Vec::new());
            let (joined, awaits_time) = (None, false);
            let reading = Reading { since, asked, heard, holders, joined, awaits_time, ..reading };
            self.reads.insert(new, reading);
            self.ask_replicas(scope, new, Whom::Enough);
        }
    }
}

impl Reading {
    /// Returns true if the response to the client depends on whether a value has expired.
    fn depends_on_time(&self) -> bool {
        let records = self.joined.iter().flat_map(|(joined, _)| joined.iter());
        let mut siblings = records.flat_map(|(_, record)| record.siblings());
        !matches!(self.origin, Origin::Write(_)) && siblings.any(|it| it.expires.is_some())
    }
}

fn cluster_time_ms(scope: &EngineContext<'_>) -> Option<u64> {
    let wall_us = scope.peers.cluster_time().wall_us(scope.now.steady_us, scope.now.wall_us)?;
    Some(wall_us / 1000)
}

/// True if so many members hold what was joined that every later read of the level meets it.
fn is_held(scope: &EngineContext<'_>, reading: &Reading) -> bool {
    let holds = |node| reading.holders.contains(&node);
    let level = reading.read.level;
    let members = scope.members(reading.tablet);
    if planted(Bug::ReadRepairOneReplicaSet) {
        return reached(scope, level, members.read, holds);
    }
    members.write_sets().all(|set| {
        // In a set without members in this datacenter nobody reads at LOCAL_QUORUM.
        reached(scope, level, set, holds) || !reached(scope, level, set, |_| true)
    })
}

fn call(scope: &EngineContext<'_>, what: &ReadTarget) -> (Vec<Bytes>, Call) {
    let table = Table::Records(scope.id);
    match what {
        ReadTarget::Keys(keys) => {
            let keys: Vec<Bytes> = keys.iter().map(|key| key.stored().clone()).collect();
            (keys.clone(), Call::Read(table, keys.into()))
        }
        ReadTarget::Span { span, bytes_max } => {
            let bytes_max = (*bytes_max).min(PAGE_BYTES_MAX) as usize;
            (Vec::new(), Call::Scan(table, span.clone(), bytes_max))
        }
    }
}

/// The records of all replicas joined, up to where every one of them has answered.
fn join(heard: &[Holding], conflict: Conflict) -> Option<(Keyed, Option<Bytes>)> {
    let until = heard.iter().filter_map(|holding| holding.until.clone()).min();
    let is_within = |key: &Bytes| until.as_ref().is_none_or(|until| key < until);
    let mut joined: BTreeMap<Bytes, (Bytes, Record)> = BTreeMap::new();
    for (key, bytes) in heard.iter().flat_map(|holding| &holding.records) {
        if !is_within(key) {
            continue;
        }
        match joined.get_mut(key) {
            Some((first, _)) if first == bytes => {}
            Some((_, record)) => {
                record.merge(
                    &Record::decode(bytes).ok()?,
                    conflict,
                    &Watermark::NONE,
                    &Watermark::NONE,
                );
            }
            None => {
                joined.insert(key.clone(), (bytes.clone(), Record::decode(bytes).ok()?));
            }
        }
    }
    let joined = joined.into_iter().map(|(key, (_, record))| (key, record)).collect();
    Some((joined, until))
}

/// What a replica does not hold as it was joined.
fn lacks(holding: &Holding, joined: &[(Bytes, Record)]) -> Vec<(Bytes, Record)> {
    let is_lacking = |(key, record): &&(Bytes, Record)| {
        let at = holding.records.binary_search_by(|entry| entry.0.cmp(key));
        let own = at.ok().and_then(|at| Record::decode(&holding.records[at].1).ok());
        own.is_none_or(|own| !own.is_same_version(record))
    };
    joined.iter().filter(is_lacking).cloned().collect()
}

/// What clients see of a record; `is_one`: only the latest value.
fn found(key: Key, record: &Record, is_one: bool, wall_ms: u64) -> Found {
    let value = |sibling: &crate::version::Sibling| {
        let value = sibling.value.clone()?;
        Some(Value { value, time: sibling.time, expires: sibling.expires })
    };
    let values = if is_one {
        let latest = record.latest().filter(|sibling| sibling.is_live(wall_ms));
        latest.and_then(value).into_iter().collect()
    } else {
        record.live(wall_ms).into_iter().filter_map(value).collect()
    };
    let time = record.latest().map(|sibling| sibling.time).unwrap_or_default();
    Found { key, values, seen: record.causal_context(), time }
}
