//! Two replicas of a tablet find out what differs and make it equal.
//!
//! Each leaf of a tablet's Merkle tree has the sum of the version hashes of its records, kept up to
//! date by every write (`replica`). The one who begins compares the sum over all leaves, then over
//! 64 groups of 64, then over the leaves of the groups that differ; and for these it sends keys and
//! version hashes, so that only records cross which the other side lacks. Three questions tell that
//! two tablets are equal or where they are not (Merkle 1987; as in Dynamo, 2007, 4.7, but with a
//! sum in place of the inner nodes, which costs one addition a write).
//!
//! A floor that goes with records or sums is always the one from *before* these were read: one from
//! after could cover a write that came in between, and would call it deleted. (No simulated cluster
//! shows the difference: a floor rises only `retry_ms` after all members had everything under it.
//! That wait is for clients, though, and the order of reading has to hold without it.)
//!
//! What it promises when it ends well: everything that the other side held when it began is held
//! here, and the other way round; so the floor that the other side had then holds here too.

use super::asking::{self, Topic};
use super::message::{Joined, Message, Records};
use super::replica::hash;
use super::work::{Concern, Work};
use super::writing::encode;
use super::{Purpose, Quorum};
use crate::base::ids::{Epoch, NodeId, TabletId};
use crate::base::planted::{Bug, planted};
use crate::engine::EngineContext;
use crate::store::{Call, LEAVES_PER_TABLET, Leaf, Reply, Span, StoreError, Table};
use crate::version::{Record, Watermark};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};

/// Leaves in a group.
const GROUP: u16 = 64;
/// Leaves that are compared at a time.
const LEAVES_AT_ONCE: usize = 16;
/// Records that are compared in one message.
const PART_BYTES: usize = 64 << 10;

/// Who wants the two to be equal.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Party {
    /// A round of anti-entropy.
    Round(u64),
    /// A member that copies.
    Transfer(u64),
    /// A node that is no member any more hands over what it has.
    Leaver(TabletId),
    /// Hints that there was no room for.
    Hint(Bytes),
}

/// Where an exchange, or one of its leaves, is.
#[derive(Clone, Debug)]
pub(super) enum Step {
    /// Reads the own sums.
    Sums,
    /// Has asked for the sum over everything.
    Root,
    /// Has asked for the groups.
    Groups,
    /// Has asked for the leaves of these groups.
    Leaves(Vec<u16>),
    /// Reads the own records of a leaf, from here on.
    Own(Span),
    /// Has asked what differs up to here; the rest comes after.
    Compare { rest: Option<Span>, leaf: Span },
    /// Joins what the other side had: this is how it had it.
    Join { received: BTreeMap<Bytes, Bytes>, rest: Option<Span>, floor: Watermark },
    /// Sends what the other side lacks.
    Push { rest: Option<Span> },
}

#[derive(Debug)]
pub(super) struct Exchange {
    party: Party,
    tablet: TabletId,
    peer: NodeId,
    since: Epoch,
    /// By leaf.
    own: Vec<u64>,
    /// The other side's when it began.
    floor: Watermark,
    /// To be compared.
    leaves: Vec<Leaf>,
    /// Being compared.
    open: usize,
    has_failed: bool,
}

impl Exchange {
    pub(super) fn tablet(&self) -> TabletId {
        self.tablet
    }
}

/// A [`Message::Digest`] that waits for its answer.
#[derive(Debug)]
pub(super) struct Digest {
    pub(super) from: NodeId,
    pub(super) epoch: Epoch,
    pub(super) id: u64,
    pub(super) tablet: TabletId,
    pub(super) firsts: Vec<u16>,
    pub(super) width: u16,
}

impl Quorum {
    pub(super) fn begin_exchange(
        &mut self,
        scope: &mut EngineContext<'_>,
        tablet: TabletId,
        peer: NodeId,
        party: Party,
    ) {
        let id = self.next_id();
        let since = scope.members(tablet).since;
        let (own, leaves, floor) = (Vec::new(), Vec::new(), Watermark::NONE);
        let exchange =
            Exchange { party, tablet, peer, since, own, floor, leaves, open: 0, has_failed: false };
        self.exchanges.insert(id, exchange);
        self.counts.exchanges += 1;
        let call = scan_sums(scope, tablet);
        self.ask_store(scope, Purpose::Exchange(id, Step::Sums), call);
    }

    /// The store has answered a step.
    pub(super) fn exchange_read(
        &mut self,
        scope: &mut EngineContext<'_>,
        id: u64,
        step: Step,
        reply: Result<Reply, StoreError>,
    ) {
        let Some(exchange) = self.exchanges.get_mut(&id) else { return };
        let Ok(Reply::Page { entries, is_last }) = reply else {
            return self.leaf_failed(scope, id, matches!(step, Step::Own(_)));
        };
        let (peer, tablet) = (exchange.peer, exchange.tablet);
        match step {
            Step::Sums => {
                exchange.own = sums(tablet, &entries);
                let (firsts, width) = (vec![0], LEAVES_PER_TABLET as u16);
                let message = |id| Message::Digest { id, tablet, firsts, width };
                self.ask(scope, peer, Topic::Exchange(id, Step::Root), message);
            }
            Step::Own(leaf) => {
                let last = entries.last().filter(|_| !is_last);
                let end = last.map(|(key, _)| Bytes::from([&key[..], &[0]].concat()));
                let rest = end.clone().map(|start| Span { start, end: leaf.end.clone() });
                let span = Span { start: leaf.start.clone(), end: end.or(leaf.end.clone()) };
                let Some(versions) = versions(&entries) else {
                    return self.leaf_failed(scope, id, true);
                };
                let message = |id| Message::Compare { id, span, versions };
                let topic = Topic::Exchange(id, Step::Compare { rest, leaf });
                self.ask(scope, peer, topic, message);
            }
            step => unreachable!("{step:?} reads nothing"),
        }
    }

    /// The other side has answered a step, or has not.
    pub(super) fn exchange_answered(
        &mut self,
        scope: &mut EngineContext<'_>,
        id: u64,
        step: Step,
        reply: Option<asking::Reply>,
    ) {
        let Some(exchange) = self.exchanges.get_mut(&id) else { return };
        let (peer, tablet) = (exchange.peer, exchange.tablet);
        match (step, reply) {
            (Step::Root, Some(asking::Reply::Sums(theirs, floor))) => {
                exchange.floor = floor;
                let own = exchange.own.iter().fold(0u64, |sum, leaf| sum.wrapping_add(*leaf));
                if theirs == [own] || exchange.has_failed {
                    return self.end_exchange(scope, id);
                }
                let firsts = (0..LEAVES_PER_TABLET as u16).step_by(usize::from(GROUP)).collect();
                let message = |id| Message::Digest { id, tablet, firsts, width: GROUP };
                self.ask(scope, peer, Topic::Exchange(id, Step::Groups), message);
            }
            (Step::Groups, Some(asking::Reply::Sums(theirs, _)))
                if theirs.len() == exchange.own.len() / usize::from(GROUP) =>
            {
                let groups = exchange.own.chunks(usize::from(GROUP)).zip(&theirs).enumerate();
                let differ = groups.filter(|(_, (own, theirs))| {
                    own.iter().fold(0u64, |sum, leaf| sum.wrapping_add(*leaf)) != **theirs
                });
                let leaves = differ.flat_map(|(at, _)| {
                    let first = at as u16 * GROUP;
                    first..first + GROUP
                });
                let firsts: Vec<u16> = leaves.collect();
                let topic = Topic::Exchange(id, Step::Leaves(firsts.clone()));
                self.ask(scope, peer, topic, |id| Message::Digest { id, tablet, firsts, width: 1 });
            }
            (Step::Leaves(firsts), Some(asking::Reply::Sums(theirs, _)))
                if theirs.len() == firsts.len() =>
            {
                let differ = firsts.iter().zip(&theirs);
                let differ =
                    differ.filter(|(leaf, sum)| exchange.own[usize::from(**leaf)] != **sum);
                let first = Leaf::first(tablet).0;
                exchange.leaves = differ.map(|(leaf, _)| Leaf(first + u32::from(*leaf))).collect();
                self.next_leaves(scope, id);
            }
            (
                Step::Compare { rest, leaf },
                Some(asking::Reply::Difference { records, wanted, until, floor }),
            ) => {
                // The other side may have looked at less than it was asked for.
                let rest = match until {
                    Some(start) => Some(Span { start, end: leaf.end }),
                    None => rest,
                };
                self.join_difference(scope, id, records, wanted, floor, rest);
            }
            (Step::Push { rest }, Some(asking::Reply::Joined(Joined::Yes { .. }))) => {
                self.next_part(scope, id, rest);
            }
            (step, _) => {
                let is_leaf = matches!(step, Step::Compare { .. } | Step::Push { .. });
                self.leaf_failed(scope, id, is_leaf);
            }
        }
    }

    /// What differs is joined here; what the other side wants is looked up on the way.
    fn join_difference(
        &mut self,
        scope: &mut EngineContext<'_>,
        id: u64,
        received: Records,
        wanted: Vec<Bytes>,
        floor: Watermark,
        rest: Option<Span>,
    ) {
        if received.is_empty() && wanted.is_empty() {
            return self.next_part(scope, id, rest);
        }
        self.counts.entries_exchanged += (received.len() + wanted.len()) as u64;
        let mut records = Vec::with_capacity(received.len() + wanted.len());
        for (key, record) in &received {
            match Record::decode(record) {
                Ok(record) => records.push((key.clone(), record)),
                Err(_) => return self.leaf_failed(scope, id, true),
            }
        }
        // An empty record under the floor of who has none: what lies under it is gone there, not
        // missing.
        records.extend(wanted.into_iter().map(|key| (key, Record::default())));
        let received = received.into_iter().collect();
        let own =
            self.exchanges.get(&id).map_or(Watermark::NONE, |exchange| self.floor(exchange.tablet));
        let concern = Concern::Exchange(id, Box::new(Step::Join { received, rest, floor: own }));
        // Synced on both sides: whoever is told that the two are equal may forget something for it.
        self.work(
            scope,
            concern,
            Work::Join { records, encoded: Records::new(), floor, is_synced: true },
        );
    }

    pub(super) fn exchange_joined(
        &mut self,
        scope: &mut EngineContext<'_>,
        id: u64,
        step: Step,
        joined: Joined,
        records: Vec<(Bytes, Record)>,
    ) {
        let Some(exchange) = self.exchanges.get(&id) else { return };
        let peer = exchange.peer;
        let Step::Join { received, rest, floor } = step else {
            unreachable!("{step:?} joins nothing")
        };
        if !matches!(joined, Joined::Yes { .. }) {
            return self.leaf_failed(scope, id, true);
        }
        let is_news = |(key, record): &(Bytes, Record)| {
            let theirs = received.get(key).and_then(|bytes| Record::decode(bytes).ok());
            match theirs {
                Some(theirs) => !theirs.is_same_version(record),
                None => !record.is_empty(),
            }
        };
        let records: Vec<(Bytes, Record)> = records.into_iter().filter(is_news).collect();
        if records.is_empty() || planted(Bug::AntiEntropyOneWay) {
            return self.next_part(scope, id, rest);
        }
        let (records, floor) = (encode(&records), Some(floor));
        let message =
            |id| Message::Replicate { id, records, is_synced: true, floor, is_blind: false };
        self.ask(scope, peer, Topic::Exchange(id, Step::Push { rest }), message);
    }

    /// Goes on in a leaf, or with the next one.
    fn next_part(&mut self, scope: &mut EngineContext<'_>, id: u64, rest: Option<Span>) {
        let Some(exchange) = self.exchanges.get_mut(&id) else { return };
        match rest {
            Some(rest) if !exchange.has_failed => self.compare(scope, id, rest),
            _ => {
                exchange.open -= 1;
                self.next_leaves(scope, id);
            }
        }
    }

    fn next_leaves(&mut self, scope: &mut EngineContext<'_>, id: u64) {
        let tablets = scope.keyspace().settings().tablets;
        while let Some(exchange) = self.exchanges.get_mut(&id)
            && exchange.open < LEAVES_AT_ONCE
            && !exchange.has_failed
            && let Some(leaf) = exchange.leaves.pop()
        {
            exchange.open += 1;
            self.compare(scope, id, leaf.span(tablets));
        }
        if self.exchanges.get(&id).is_some_and(|exchange| exchange.open == 0) {
            self.end_exchange(scope, id);
        }
    }

    fn compare(&mut self, scope: &mut EngineContext<'_>, id: u64, span: Span) {
        let call = Call::Scan(Table::Records(scope.id), span.clone(), PART_BYTES);
        self.ask_store(scope, Purpose::Exchange(id, Step::Own(span)), call);
    }

    fn leaf_failed(&mut self, scope: &mut EngineContext<'_>, id: u64, is_leaf: bool) {
        let Some(exchange) = self.exchanges.get_mut(&id) else { return };
        exchange.has_failed = true;
        exchange.open -= usize::from(is_leaf);
        if exchange.open == 0 {
            self.end_exchange(scope, id);
        }
    }

    fn end_exchange(&mut self, scope: &mut EngineContext<'_>, id: u64) {
        let Some(exchange) = self.exchanges.remove(&id) else { return };
        let is_equal = !exchange.has_failed;
        if is_equal && scope.members(exchange.tablet).contains(scope.node) {
            self.raise(scope, exchange.tablet, &exchange.floor, 0, false, None);
        }
        match exchange.party {
            Party::Round(round) => self.round_exchanged(scope, round, is_equal),
            Party::Transfer(copy) => self.copy_exchanged(scope, copy, exchange.peer, is_equal),
            Party::Leaver(tablet) => self.handed_over(scope, tablet, is_equal),
            Party::Hint(hint) => self.hinted_tablet_done(scope, exchange.peer, hint, is_equal),
        }
    }

    /// What was compared is not there any more.
    pub(super) fn fail_exchanges(&mut self, tablet: TabletId) {
        let of_tablet = self.exchanges.values_mut().filter(|exchange| exchange.tablet == tablet);
        of_tablet.for_each(|exchange| exchange.has_failed = true);
    }

    /// Exchanges of tablets whose members have changed have come to nothing.
    pub(super) fn replan_exchanges(&mut self, scope: &mut EngineContext<'_>) {
        let moved =
            self.exchanges.iter().filter(|(_, it)| scope.members(it.tablet).since != it.since);
        let moved: Vec<u64> = moved.map(|(id, _)| *id).collect();
        for id in moved {
            if let Some(exchange) = self.exchanges.get_mut(&id) {
                exchange.has_failed = true;
                self.end_exchange(scope, id);
            }
        }
    }

    /// A new member is answered once its move is on the device: a source that forgot the move would
    /// take writes behind the copy that are not sent there.
    pub(super) fn take_digest(&mut self, scope: &mut EngineContext<'_>, digest: Digest) {
        let is_possible = digest.firsts.len() <= LEAVES_PER_TABLET as usize;
        if !is_possible || !self.is_asked_rightly(scope, digest.tablet, digest.epoch) {
            return;
        }
        if !scope.is_copy_epoch_unsynced(digest.tablet, digest.from) {
            return self.read_digest(scope, digest);
        }
        // However often it asks while the device hangs.
        let is_same = |it: &Digest| (it.from, it.tablet) == (digest.from, digest.tablet);
        if !self.purposes.values().any(|it| matches!(it, Purpose::DigestSync(it) if is_same(it))) {
            let sync = Call::Write { changes: Vec::new(), is_synced: true };
            self.ask_store(scope, Purpose::DigestSync(digest), sync);
        }
    }

    /// If the sync came too early, the question comes again. A device that fails is not waited for:
    /// its tablets have to get away from it.
    pub(super) fn digest_synced(
        &mut self,
        scope: &mut EngineContext<'_>,
        digest: Digest,
        is_ok: bool,
    ) {
        if self.is_asked_rightly(scope, digest.tablet, digest.epoch)
            && !(is_ok && scope.is_copy_epoch_unsynced(digest.tablet, digest.from))
        {
            self.read_digest(scope, digest);
        }
    }

    fn read_digest(&mut self, scope: &mut EngineContext<'_>, digest: Digest) {
        let (call, floor) = (scan_sums(scope, digest.tablet), self.floor(digest.tablet));
        self.ask_store(scope, Purpose::Digest(digest, floor), call);
    }

    pub(super) fn take_compare(
        &mut self,
        scope: &mut EngineContext<'_>,
        to: NodeId,
        epoch: Epoch,
        id: u64,
        span: Span,
        versions: Vec<(Bytes, u64)>,
    ) {
        let tablet = scope.keyspace().tablet_of(span.first_token());
        if self.is_asked_rightly(scope, tablet, epoch) {
            // At least as much as the other side has looked at, if it is the same.
            let call = Call::Scan(Table::Records(scope.id), span, 2 * PART_BYTES);
            let floor = self.floor(tablet);
            let purpose = Purpose::Compare { to, id, versions, tablet, floor };
            self.ask_store(scope, purpose, call);
        }
    }

    /// As `is_asked_rightly`, for a floor. A member that still copies has not seen what is under
    /// it, but may be asked what it was asked when it was a member before: it would take what it
    /// copies for old news.
    pub(super) fn may_take_floor(
        &self,
        scope: &EngineContext<'_>,
        tablet: TabletId,
        epoch: Epoch,
    ) -> bool {
        self.is_asked_rightly(scope, tablet, epoch)
            && scope.members(tablet).read.contains(&scope.node)
    }

    /// Only members answer, and only who knows the same members; and only if they have everything.
    pub(super) fn is_asked_rightly(
        &self,
        scope: &EngineContext<'_>,
        tablet: TabletId,
        epoch: Epoch,
    ) -> bool {
        scope.keyspace().has_tablet(tablet)
            && scope.members(tablet).contains(scope.node)
            && scope.is_current(tablet, epoch)
            && !self.recoveries.contains(tablet)
    }
}

pub(super) fn answer_digest(
    scope: &mut EngineContext<'_>,
    digest: &Digest,
    floor: Watermark,
    reply: Result<Reply, StoreError>,
) {
    let Digest { from, id, tablet, ref firsts, width, .. } = *digest;
    let Ok(Reply::Page { entries, .. }) = reply else { return };
    let own = sums(tablet, &entries);
    let sum = |first: &u16| {
        let leaves = own.iter().skip(usize::from(*first)).take(usize::from(width));
        leaves.fold(0u64, |sum, leaf| sum.wrapping_add(*leaf))
    };
    let sums = firsts.iter().map(sum).collect();
    scope.send(from, &Message::Digested { id, sums, floor }.encode());
}

pub(super) fn answer_compare(
    scope: &mut EngineContext<'_>,
    to: NodeId,
    id: u64,
    versions: &[(Bytes, u64)],
    floor: Watermark,
    reply: Result<Reply, StoreError>,
) {
    let Ok(Reply::Page { entries, is_last }) = reply else { return };
    let last = entries.last().filter(|_| !is_last);
    let until = last.map(|(key, _)| Bytes::from([&key[..], &[0]].concat()));
    let theirs: BTreeMap<&Bytes, u64> = versions.iter().map(|(key, hash)| (key, *hash)).collect();
    let own_keys: BTreeSet<Bytes> = entries.iter().map(|(key, _)| key.clone()).collect();
    let differs = |(key, record): &(Bytes, Bytes)| {
        let own = Record::decode(record).map_or(0, |record| hash(key, &record));
        theirs.get(key) != Some(&own)
    };
    let records: Records = entries.into_iter().filter(differs).collect();
    let is_within = |key: &Bytes| until.as_ref().is_none_or(|until| key < until);
    let wanted = versions.iter().map(|(key, _)| key);
    let wanted = wanted.filter(|key| is_within(key) && !own_keys.contains(*key));
    let wanted = wanted.cloned().collect();
    scope.send(to, &Message::Compared { id, records, wanted, until, floor }.encode());
}

fn scan_sums(scope: &EngineContext<'_>, tablet: TabletId) -> Call {
    let (first, next) = (Leaf::first(tablet), Leaf(Leaf::first(tablet).0 + LEAVES_PER_TABLET));
    let span = Span { start: first.stored(), end: Some(next.stored()) };
    Call::Scan(Table::Sums(scope.id), span, 1 << 20)
}

/// The sums of a tablet by leaf, out of those that are stored.
fn sums(tablet: TabletId, entries: &[(Bytes, Bytes)]) -> Vec<u64> {
    let mut sums = vec![0; LEAVES_PER_TABLET as usize];
    for (key, value) in entries {
        let leaf =
            Leaf::from_stored(key).and_then(|leaf| leaf.0.checked_sub(Leaf::first(tablet).0));
        let place = leaf.and_then(|leaf| sums.get_mut(leaf as usize));
        if let (Some(place), Ok(sum)) = (place, value[..].try_into()) {
            *place = u64::from_le_bytes(sum);
        }
    }
    sums
}

fn versions(entries: &[(Bytes, Bytes)]) -> Option<Vec<(Bytes, u64)>> {
    let version = |(key, record): &(Bytes, Bytes)| {
        Some((key.clone(), hash(key, &Record::decode(record).ok()?)))
    };
    entries.iter().map(version).collect()
}
