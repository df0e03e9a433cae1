//! Rounds of anti-entropy: all replicas of a tablet are made equal, and after that what was deleted
//! can be forgotten.
//!
//! ```text
//! Begin     every replica says up to which of its own writes it has stored everything        F = these dots
//! Leave     nodes that are no members say whether they have handed over all that they had       if not, F goes without what they wrote
//! exchange  the one who leads, with each of the others, and again with all but the last      now all hold, or have seen replaced, every write up to F
//! sync      every replica has what it stored on the device: none may come back from a loss of power without it
//! wait      until no client tries a write again that is as old
//! Raise     every replica raises its floor to F and forgets the deletions under it
//! ```
//!
//! No clock decides when a deletion may go, so none can bring a deleted key back: neither a replica
//! that was away for a month, for then no round was complete, nor a message that was under way as
//! long (it is under the floor). A tablet is led by the first of its members that can be reached.
//! Where one cannot, the others are made equal all the same, and the floor stays.
//!
//! One tablet at a time, each as soon as it is its turn: what this costs when nothing differs is
//! three short messages and a look at 4096 sums a replica.

use super::asking::{self, Topic};
use super::exchange::Party;
use super::message::Message;
use super::work::{Concern, Work};
use super::{Purpose, Quorum, saved};
use crate::base::ids::{Epoch, NodeId, TabletId};
use crate::cluster::Phase;
use crate::engine::EngineContext;
use crate::membership::SKEW_MAX_MS;
use crate::store::{Call, Reply, Span, StoreError, Table};
use crate::version::{Dot, Watermark};
use std::collections::BTreeMap;

/// Pause between two rounds of one node.
const PAUSE_US: u64 = 100_000;
/// Graves that are looked at together.
const PAGE_BYTES: usize = 4 << 10;

/// A walk over the graves of a tablet. There is one at a time of each: it may take longer than
/// those who wait for it have patience, and then they ask again.
#[derive(Clone, Debug)]
pub(super) struct Burial {
    pub(super) tablet: TabletId,
    /// What is left of it; `None` at the end.
    rest: Option<Span>,
    /// Some had to stay.
    pub(super) has_graves: bool,
}

/// What is known of a walk besides where it is.
#[derive(Debug, Default)]
struct Wanted {
    expired_before_ms: u64,
    settles_names: bool,
    /// More may go since it began: it is made once more.
    again: bool,
    /// Who waits for it to begin a round, with the question. The last one of each.
    asked_by: BTreeMap<NodeId, u64>,
}

#[derive(Debug)]
struct Round {
    /// So that what belongs to an earlier one is not taken for this one's.
    id: u64,
    tablet: TabletId,
    since: Epoch,
    /// Where the exchanges go, in this order.
    path: Vec<NodeId>,
    /// Members that have not begun, or that have not synced at the end.
    missing: usize,
    /// There is something to be forgotten.
    has_graves: bool,
    /// All members take part.
    is_full: bool,
    /// No other node has anything of the tablet.
    has_all: bool,
    /// The floor, if it is.
    floor: Watermark,
    wall_ms: u64,
}

#[derive(Debug)]
struct Proven {
    since: Epoch,
    ripe_us: u64,
    floor: Watermark,
    expired_before_ms: u64,
    has_all: bool,
}

#[derive(Debug, Default)]
pub(super) struct Rounds {
    current: Option<Round>,
    next_us: u64,
    /// When each tablet last had its turn, and up to when expired values could go then.
    verified: BTreeMap<TabletId, (u64, u64)>,
    /// When each tablet whose rounds begin here was last equal on all members, or came here.
    equal_us: BTreeMap<TabletId, u64>,
    /// Since when each tablet has had the members that it has, where no other node had anything of
    /// it any more: none will get anything.
    left: BTreeMap<TabletId, Epoch>,
    /// Floors that are proven, and wait until nobody tries a write again that is under them.
    proven: BTreeMap<TabletId, Proven>,
    burials: BTreeMap<TabletId, Wanted>,
    /// When this was last looked at.
    seen_us: u64,
}

impl Rounds {
    /// This replica has lost something of the tablet.
    pub(super) fn forget(&mut self, tablet: TabletId) {
        self.proven.remove(&tablet);
        self.current.take_if(|round| round.tablet == tablet);
    }

    /// For how long the tablet that has waited longest was not known to be equal on all members.
    pub(super) fn oldest_ms(&self) -> u64 {
        let ages = self.equal_us.values().map(|at| self.seen_us.saturating_sub(*at));
        ages.max().unwrap_or(0) / 1000
    }
}

/// This replica's limit for purging expired values. A round uses the lowest of all replicas.
fn purge_horizon_ms(scope: &EngineContext<'_>) -> u64 {
    scope.peers.purge_horizon_ms(scope.now.steady_us, scope.now.wall_us)
}

impl Quorum {
    pub(super) fn sweep_rounds(&mut self, scope: &mut EngineContext<'_>) {
        self.rounds.seen_us = scope.now.steady_us;
        self.raise_ripe(scope);
        if let Some(round) = &self.rounds.current {
            if scope.members(round.tablet).since != round.since {
                self.rounds.current = None;
            }
            return;
        }
        if self.rounds.next_us > scope.now.steady_us {
            return;
        }
        let (now, verified, equal_us) =
            (scope.now.steady_us, &self.rounds.verified, &self.rounds.equal_us);
        let led = scope.keyspace().tablets().filter(|(id, tablet)| {
            let members = tablet.members().read;
            tablet.phase() == Phase::Settled
                && !self.recoveries.contains(*id)
                && members.iter().find(|node| scope.is_reachable(**node)) == Some(&scope.node)
        });
        let led: BTreeMap<TabletId, u64> =
            led.map(|(id, _)| (id, equal_us.get(&id).copied().unwrap_or(now))).collect();
        let turn = |id: &&TabletId| verified.get(id).map_or(0, |verified| verified.0);
        let oldest = led.keys().min_by_key(turn).copied();
        self.rounds.equal_us = led;
        if let Some(tablet) = oldest {
            self.begin_round(scope, tablet);
        }
    }

    fn begin_round(&mut self, scope: &mut EngineContext<'_>, tablet: TabletId) {
        let members = scope.members(tablet);
        let others = members.read.iter().copied().filter(|node| *node != scope.node);
        let others: Vec<NodeId> = others.collect();
        let reachable: Vec<NodeId> =
            others.iter().copied().filter(|node| scope.is_reachable(*node)).collect();
        // Of all, not of all that can be reached: a floor would have one that was away call deleted
        // what it has missed. Hints mostly come first, which hides that, but they may be lost.
        let is_full = reachable.len() == others.len();
        let mut path = reachable.clone();
        if is_full {
            // What a later one brought must come to the earlier ones too.
            path.extend_from_slice(&others[..others.len().saturating_sub(1)]);
        }
        path.reverse();
        let since = members.since;
        let missing = others.len() + 1;
        let wall_ms = purge_horizon_ms(scope);
        let (has_graves, has_all) = (false, true);
        let floor = Watermark::NONE;
        let id = self.next_id();
        let round = Round {
            id,
            tablet,
            since,
            path,
            missing,
            has_graves,
            is_full,
            has_all,
            floor,
            wall_ms,
        };
        self.rounds.current = Some(round);
        if !is_full {
            return self.next_exchange(scope);
        }
        // This node begins as the others do.
        let floor = self.floor(tablet);
        let expired_before_ms = self.rounds.verified.get(&tablet).map_or(0, |verified| verified.1);
        self.raise(scope, tablet, &floor, expired_before_ms, false, Some((scope.node, id)));
        for node in others {
            let floor = floor.clone();
            let message = |id| Message::Begin { id, tablet, floor, expired_before_ms };
            self.ask(scope, node, Topic::Begin(id), message);
        }
    }

    /// Another node begins a round: it is answered when the graves under its floor are gone, so
    /// that trees differ only where something else does.
    #[expect(clippy::too_many_arguments, reason = "the fields of one message")]
    pub(super) fn take_begin(
        &mut self,
        scope: &mut EngineContext<'_>,
        from: NodeId,
        epoch: Epoch,
        id: u64,
        tablet: TabletId,
        floor: &Watermark,
        expired_before_ms: u64,
    ) {
        if self.may_take_floor(scope, tablet, epoch) {
            self.raise(scope, tablet, floor, expired_before_ms, false, Some((from, id)));
        }
    }

    pub(super) fn round_begun(
        &mut self,
        scope: &mut EngineContext<'_>,
        id: u64,
        reply: Option<asking::Reply>,
    ) {
        let Some(round) = self.rounds.current.as_mut().filter(|round| round.id == id) else {
            return;
        };
        let Some(asking::Reply::Begun { last, wall_ms, has_graves }) = reply else {
            return self.end_round(scope, false);
        };
        last.into_iter().for_each(|dot| round.floor.raise(dot));
        round.wall_ms = round.wall_ms.min(wall_ms);
        round.has_graves |= has_graves;
        round.missing -= 1;
        if round.missing == 0 {
            self.ask_leavers(scope);
        }
    }

    /// Nodes that are members no more may be the only ones to have some of their writes. Until they
    /// have handed them over, nothing that they wrote counts as seen by all.
    fn ask_leavers(&mut self, scope: &mut EngineContext<'_>) {
        let Some(round) = &mut self.rounds.current else { return };
        let (id, tablet, members) = (round.id, round.tablet, scope.members(round.tablet));
        let writes = |node| round.floor.dots().any(|dot| dot.incarnation.node == node);
        // Where something is to be forgotten, others may still know it, too. Who is gone for good
        // is waited for by nobody.
        let others = scope.cluster.nodes().map(|node| node.id);
        let is_asked = round.has_graves
            && !self.rounds.proven.contains_key(&tablet)
            && self.rounds.left.get(&tablet) != Some(&round.since);
        let leavers = others.filter(|it| !members.contains(*it) && (is_asked || writes(*it)));
        let (asked, silent): (Vec<NodeId>, Vec<NodeId>) =
            leavers.partition(|node| scope.is_reachable(*node));
        round.has_all = silent.is_empty();
        silent.into_iter().for_each(|node| round.floor.remove_node(node));
        round.missing = asked.len();
        if asked.is_empty() {
            return self.next_exchange(scope);
        }
        for node in asked {
            self.ask(scope, node, Topic::Left(id, node), |id| Message::Leave { id, tablet });
        }
    }

    pub(super) fn leaver_answered(
        &mut self,
        scope: &mut EngineContext<'_>,
        id: u64,
        node: NodeId,
        has_left: bool,
    ) {
        let Some(round) = self.rounds.current.as_mut().filter(|round| round.id == id) else {
            return;
        };
        if !has_left {
            round.has_all = false;
            round.floor.remove_node(node);
        }
        round.missing -= 1;
        if round.missing == 0 {
            self.next_exchange(scope);
        }
    }

    fn next_exchange(&mut self, scope: &mut EngineContext<'_>) {
        let Some(round) = &mut self.rounds.current else { return };
        match round.path.pop() {
            Some(node) => {
                let (id, tablet) = (round.id, round.tablet);
                self.begin_exchange(scope, tablet, node, Party::Round(id));
            }
            None if round.is_full
                && round.has_graves
                && !self.rounds.proven.contains_key(&round.tablet) =>
            {
                self.sync_members(scope);
            }
            None => self.end_round(scope, true),
        }
    }

    /// Has every member put on the device what it has stored.
    fn sync_members(&mut self, scope: &mut EngineContext<'_>) {
        let Some(round) = &mut self.rounds.current else { return };
        let (round_id, members) = (round.id, scope.members(round.tablet));
        round.missing = members.all().count();
        for node in members.all() {
            let (records, floor) = (Vec::new(), None);
            if node == scope.node {
                let work = Work::sync();
                self.work(scope, Concern::Round(round_id), work);
            } else {
                let message = |id| Message::Replicate {
                    id,
                    records,
                    is_synced: true,
                    floor,
                    is_blind: false,
                };
                self.ask(scope, node, Topic::Sync(round_id), message);
            }
        }
    }

    pub(super) fn round_synced(&mut self, scope: &mut EngineContext<'_>, id: u64, is_synced: bool) {
        let Some(round) = self.rounds.current.as_mut().filter(|round| round.id == id) else {
            return;
        };
        round.missing -= 1;
        if !is_synced {
            self.end_round(scope, false);
        } else if round.missing == 0 {
            self.end_round(scope, true);
        }
    }

    pub(super) fn round_exchanged(
        &mut self,
        scope: &mut EngineContext<'_>,
        id: u64,
        is_equal: bool,
    ) {
        match &self.rounds.current {
            Some(round) if round.id == id && is_equal => self.next_exchange(scope),
            Some(round) if round.id == id => self.end_round(scope, false),
            _ => {}
        }
    }

    fn end_round(&mut self, scope: &mut EngineContext<'_>, is_equal: bool) {
        let Some(round) = self.rounds.current.take() else { return };
        let now = scope.now.steady_us;
        self.rounds.next_us = now + PAUSE_US;
        let verified = self.rounds.verified.entry(round.tablet).or_default();
        // Also after a failure: the others have their turn first.
        verified.0 = now;
        if !is_equal || !round.is_full {
            return;
        }
        self.rounds.equal_us.insert(round.tablet, now);
        self.counts.rounds += 1;
        if !round.has_graves || self.rounds.proven.contains_key(&round.tablet) {
            return;
        }
        let retry_us = u64::from(scope.keyspace().settings().retry_ms) * 1000;
        let expired_before_ms = round.wall_ms.saturating_sub(SKEW_MAX_MS);
        let Round { since, floor, has_all, .. } = round;
        if has_all {
            self.rounds.left.insert(round.tablet, since);
        }
        let ripe_us = now + retry_us;
        let proven = Proven { since, ripe_us, floor, expired_before_ms, has_all };
        self.rounds.proven.insert(round.tablet, proven);
    }

    /// Tells all members of floors whose time has come.
    fn raise_ripe(&mut self, scope: &mut EngineContext<'_>) {
        let now = scope.now.steady_us;
        let ripe = self.rounds.proven.iter().filter(|(_, proven)| proven.ripe_us <= now);
        let ripe: Vec<TabletId> = ripe.map(|(tablet, _)| *tablet).collect();
        for tablet in ripe {
            let Some(proven) = self.rounds.proven.remove(&tablet) else { continue };
            let Proven { since, floor, expired_before_ms, has_all, .. } = proven;
            let members = scope.members(tablet);
            if members.since != since {
                continue;
            }
            self.rounds.verified.entry(tablet).or_default().1 = expired_before_ms;
            let raise = Message::Raise { tablet, floor: floor.clone(), expired_before_ms, has_all };
            let raise = raise.encode();
            for node in members.all() {
                if node != scope.node {
                    scope.send(node, &raise);
                }
            }
            self.raise(scope, tablet, &floor, expired_before_ms, has_all, None);
        }
    }

    /// Everything under the floor has been seen here: deletions under it are forgotten.
    pub(super) fn raise(
        &mut self,
        scope: &mut EngineContext<'_>,
        tablet: TabletId,
        floor: &Watermark,
        expired_before_ms: u64,
        has_all: bool,
        asked_by: Option<(NodeId, u64)>,
    ) {
        let own = self.replica.floors.entry(tablet.0.into()).or_default();
        let before = own.clone();
        own.merge(floor);
        let is_higher = *own != before;
        if is_higher {
            let changes = vec![saved::floor(scope.id, tablet, own)];
            self.ask_store(scope, Purpose::Nobody, Call::Write { changes, is_synced: false });
        }
        let is_under_way = self.rounds.burials.contains_key(&tablet);
        let wanted = self.rounds.burials.entry(tablet).or_default();
        wanted.asked_by.extend(asked_by);
        let wants_more = is_higher || has_all || expired_before_ms > wanted.expired_before_ms;
        wanted.again |= is_under_way && wants_more;
        wanted.settles_names |= has_all;
        wanted.expired_before_ms = wanted.expired_before_ms.max(expired_before_ms);
        if !is_under_way {
            self.begin_burial(scope, tablet);
        }
    }

    fn begin_burial(&mut self, scope: &mut EngineContext<'_>, tablet: TabletId) {
        let rest = Some(Span::tablet(scope.keyspace().settings().tablets, tablet));
        self.bury(scope, Burial { tablet, rest, has_graves: false });
    }

    /// Looks at the next graves, or ends.
    pub(super) fn bury(&mut self, scope: &mut EngineContext<'_>, burial: Burial) {
        if let Some(rest) = burial.rest.clone() {
            let call = Call::Scan(Table::Graves(scope.id), rest, PAGE_BYTES);
            return self.ask_store(scope, Purpose::Graves(burial), call);
        }
        let Some(wanted) = self.rounds.burials.get_mut(&burial.tablet) else { return };
        if std::mem::take(&mut wanted.again) {
            return self.begin_burial(scope, burial.tablet);
        }
        let asked_by = std::mem::take(&mut wanted.asked_by);
        self.rounds.burials.remove(&burial.tablet);
        // Its store may have refused what others still get.
        let elsewhere = self.first_dot_elsewhere(scope.node);
        let before = |dot: Dot| Dot { counter: dot.counter - 1, ..dot };
        let own = self.replica.last_settled(scope.identity);
        let own = own.map(|own| elsewhere.map_or(own, |dot| own.min(before(dot))));
        let foreign = self.replica.foreign.get(&burial.tablet);
        let foreign = foreign.into_iter().flat_map(|floor| floor.dots());
        let last: Vec<Dot> = own.into_iter().chain(foreign).collect();
        let (wall_ms, has_graves) = (purge_horizon_ms(scope), burial.has_graves);
        for (node, id) in asked_by {
            let last = last.clone();
            if node == scope.node {
                let reply = asking::Reply::Begun { last, wall_ms, has_graves };
                self.round_begun(scope, id, Some(reply));
            } else {
                scope.send(node, &Message::Begun { id, last, wall_ms, has_graves }.encode());
            }
        }
    }

    pub(super) fn graves_found(
        &mut self,
        scope: &mut EngineContext<'_>,
        mut burial: Burial,
        reply: Result<Reply, StoreError>,
    ) {
        let Ok(Reply::Page { entries, is_last }) = reply else {
            // Others ask again. A round of this node would wait for ever, and all that come after
            // it.
            let wanted = self.rounds.burials.remove(&burial.tablet).unwrap_or_default();
            if let Some(round) = wanted.asked_by.get(&scope.node) {
                self.round_begun(scope, *round, None);
            }
            return;
        };
        let last = entries.last().filter(|_| !is_last);
        burial.rest = last.and_then(|(key, _)| Some(burial.rest.as_ref()?.after(key)));
        let keys: Vec<_> = entries.into_iter().map(|(key, _)| key).collect();
        if keys.is_empty() {
            return self.bury(scope, burial);
        }
        let wanted = self.rounds.burials.get(&burial.tablet);
        let (expired_before_ms, settles_names) =
            wanted.map_or((0, false), |wanted| (wanted.expired_before_ms, wanted.settles_names));
        let work = Work::Forget { keys, expired_before_ms, settles_names };
        self.work(scope, Concern::Burial(Box::new(burial)), work);
    }
}
