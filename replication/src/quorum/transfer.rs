//! Tablets that come and go.
//!
//! A new member copies the records of one old member in large pages, then makes itself equal to
//! every old member that answers, and at least to a majority of them and of those in its own
//! datacenter, by exchanges, which cost little where the copy was good. A majority, because an
//! acknowledged write may be missing on any one member. All old members serve nothing to those who
//! do not know of the move, so nothing is added behind the copy but what is also sent here. Then it
//! tells the cluster.
//!
//! A member that is none any more hands what it has to one that is, and drops the tablet. That
//! matters for writes that only it had acknowledged; the others do not need it.

use super::asking::{self, Topic};
use super::exchange::Party;
use super::message::{Joined, Message, Records};
use super::work::{Concern, Work};
use super::{Purpose, Quorum};
use crate::base::ids::{Epoch, NodeId, TabletId};
use crate::base::planted::{Bug, planted};
use crate::cluster::{Command, Tablet};
use crate::engine::{EngineContext, ReadTarget};
use crate::store::{Call, Reply, Span, StoreError, Table};
use crate::version::{Record, Watermark};
use std::collections::{BTreeMap, BTreeSet};

/// Records that are copied together.
const PAGE_BYTES: u32 = 256 << 10;
/// After a step that failed, and between two reports of the same success.
const RETRY_US: u64 = 500_000;
/// A source with which so many exchanges have failed is not waited for, if the others are enough: a
/// node whose device hangs can still be reached.
const FAILURE_COUNT_MAX: u64 = 3;

#[derive(Debug)]
struct Copying {
    /// So that what belongs to an earlier one is not taken for this one's.
    id: u64,
    since: Epoch,
    /// Who has what is wanted.
    sources: Vec<NodeId>,
    /// So many of them, together, have every acknowledged write.
    needed: usize,
    /// And so many of those in this node's datacenter every write that a quorum there has
    /// acknowledged.
    needed_near: usize,
    /// What is left to be copied in bulk; `None` at the end.
    rest: Option<Span>,
    /// Sources that have nothing that is not here.
    equal: Vec<NodeId>,
    /// Exchanges that have failed, by source.
    failure_counts: BTreeMap<NodeId, u64>,
    is_busy: bool,
    next_us: u64,
}

#[derive(Debug, Default)]
pub(super) struct Transfers {
    copies: BTreeMap<TabletId, Copying>,
    /// Tablets that were looked through and have nothing here that should not be here.
    clean: BTreeSet<TabletId>,
    /// Tablets that were handed over in this life, with writes that it had named.
    left: BTreeSet<TabletId>,
    leaving: Option<TabletId>,
    /// The last one that was looked through: one that cannot be handed over does not hold up the
    /// others.
    last: Option<TabletId>,
    next_us: u64,
}

impl Transfers {
    /// The copy of this name, if it still goes on.
    fn find(&mut self, id: u64) -> Option<(TabletId, &mut Copying)> {
        let found = self.copies.iter_mut().find(|(_, copying)| copying.id == id);
        found.map(|(tablet, copying)| (*tablet, copying))
    }

    /// What was copied of a tablet is gone.
    pub(super) fn begin_anew(&mut self, tablet: TabletId) {
        self.copies.remove(&tablet);
    }
}

impl Quorum {
    pub(super) fn sweep_transfers(&mut self, scope: &mut EngineContext<'_>) {
        let now = scope.now.steady_us;
        let due = self.transfers.copies.iter_mut();
        let due = due.filter(|(_, copying)| !copying.is_busy && copying.next_us <= now);
        let due: Vec<TabletId> = due.map(|(tablet, _)| *tablet).collect();
        for tablet in due {
            self.copy_on(scope, tablet);
        }
        if self.transfers.leaving.is_none() && self.transfers.next_us <= now {
            self.leave_next(scope);
        }
    }

    /// Which tablets come here, and which may have left something.
    pub(super) fn look_for_transfers(&mut self, scope: &mut EngineContext<'_>) {
        let tablets = scope.keyspace().settings().tablets;
        let mut copies = std::mem::take(&mut self.transfers.copies);
        for (id, tablet) in scope.keyspace().tablets() {
            let members = tablet.members();
            if members.contains(scope.node) {
                self.transfers.clean.remove(&id);
                if self.transfers.left.contains(&id) {
                    // It comes back, and may lack some of what this life has named: no later write
                    // of this life may be taken for one that has seen all before it.
                    self.transfers.left.clear();
                    if !planted(Bug::IncarnationNotRenewed) {
                        scope.identity.end();
                    }
                }
            }
            let is_new = tablet.copying().any(|node| node == scope.node);
            let is_recovering = self.recoveries.is_copying(id);
            if !members.contains(scope.node) || !is_new && !is_recovering {
                continue;
            }
            let known = copies.remove(&id).filter(|copying| copying.since == members.since);
            let copying = known.unwrap_or_else(|| {
                let sources = if is_new { tablet.sources() } else { members.read };
                // Who was a member before has most of it, and itself to copy from.
                let has_own = sources.contains(&scope.node) && !is_recovering;
                let others = sources.iter().copied().filter(|node| *node != scope.node);
                let mut others: Vec<NodeId> = others.collect();
                others.sort_by_key(|node| !scope.is_in_same_datacenter(*node));
                let near_count =
                    sources.iter().filter(|node| scope.is_in_same_datacenter(**node)).count();
                let needed = |count: usize| match is_recovering {
                    _ if planted(Bug::CopiedFromOneReplica) => 1,
                    _ if count == 0 => 0,
                    true => count - (count / 2 + 1) + 1,
                    false => count / 2 + 1 - usize::from(has_own),
                };
                self.last_id += 1;
                Copying {
                    id: self.last_id,
                    since: members.since,
                    sources: others,
                    needed: needed(sources.len()),
                    needed_near: needed(near_count),
                    rest: (!has_own).then(|| Span::tablet(tablets, id)),
                    equal: Vec::new(),
                    failure_counts: BTreeMap::new(),
                    is_busy: false,
                    next_us: 0,
                }
            });
            self.transfers.copies.insert(id, copying);
        }
    }

    /// The next step of a copy.
    fn copy_on(&mut self, scope: &mut EngineContext<'_>, tablet: TabletId) {
        let Some(copying) = self.transfers.copies.get_mut(&tablet) else { return };
        let can_be_asked =
            |node: &&NodeId| scope.is_reachable(**node) && !copying.equal.contains(node);
        let is_enough = planted(Bug::CopiedFromOneReplica) && !copying.equal.is_empty();
        // What only members had that are gone for good is gone with them: nobody waits for it.
        let is_left = |node: &&NodeId| scope.cluster.node(**node).is_some();
        let is_near = |node: &&NodeId| scope.is_in_same_datacenter(**node);
        let left = copying.sources.iter().filter(is_left);
        let needed = copying.needed.min(left.clone().count());
        let needed_near = copying.needed_near.min(left.filter(is_near).count());
        let has_enough = copying.equal.len() >= needed
            && copying.equal.iter().filter(is_near).count() >= needed_near;
        let failure_count = |node: &&NodeId| copying.failure_counts.get(node).copied().unwrap_or(0);
        let next = copying.sources.iter().filter(can_be_asked).min_by_key(failure_count);
        let is_given_up = |node: &&NodeId| has_enough && failure_count(node) >= FAILURE_COUNT_MAX;
        let next = next.filter(|node| !is_enough && !is_given_up(node));
        copying.next_us = scope.now.steady_us + RETRY_US;
        match (&copying.rest, next.copied()) {
            (Some(rest), Some(source)) => {
                copying.is_busy = true;
                let what = ReadTarget::Span { span: rest.clone(), bytes_max: PAGE_BYTES };
                let topic = Topic::Copy(copying.id);
                self.ask(scope, source, topic, |id| Message::Fetch { id, what });
            }
            (None, Some(source)) => {
                copying.is_busy = true;
                let id = copying.id;
                self.begin_exchange(scope, tablet, source, Party::Transfer(id));
            }
            (_, None) if has_enough => {
                copying.is_busy = true;
                let concern = Concern::Copied(copying.id);
                let work = Work::sync();
                self.work(scope, concern, work);
            }
            // Too few can be reached: later.
            _ => {}
        }
    }

    pub(super) fn copy_answered(
        &mut self,
        scope: &mut EngineContext<'_>,
        id: u64,
        reply: Option<asking::Reply>,
    ) {
        let Some((_, copying)) = self.transfers.find(id) else { return };
        copying.is_busy = false;
        let Some(asking::Reply::Page(Some((records, until)))) = reply else { return };
        let decode = |(key, bytes): (bytes::Bytes, bytes::Bytes)| {
            Record::decode(&bytes).map(|record| (key, record))
        };
        let Ok(records) = records.into_iter().map(decode).collect::<Result<Vec<_>, _>>() else {
            return;
        };
        let end = copying.rest.take().and_then(|rest| rest.end);
        copying.rest = until.map(|start| Span { start, end });
        copying.is_busy = true;
        let work = Work::Join {
            records,
            encoded: Records::new(),
            floor: Watermark::NONE,
            is_synced: false,
        };
        self.work(scope, Concern::Copy(id), work);
    }

    pub(super) fn copy_joined(&mut self, scope: &mut EngineContext<'_>, id: u64, joined: Joined) {
        let tablets = scope.keyspace().settings().tablets;
        let Some((tablet, copying)) = self.transfers.find(id) else { return };
        copying.is_busy = false;
        if matches!(joined, Joined::Yes { .. }) {
            self.copy_on(scope, tablet);
        } else {
            // What was not stored is fetched again, with the rest.
            copying.rest = Some(Span::tablet(tablets, tablet));
        }
    }

    /// Nothing that was copied can be lost with the power any more: the cluster may count on it.
    pub(super) fn copy_synced(&mut self, scope: &mut EngineContext<'_>, id: u64, joined: Joined) {
        let Some((tablet, copying)) = self.transfers.find(id) else { return };
        copying.is_busy = false;
        if !matches!(joined, Joined::Yes { .. }) {
            return;
        }
        let (keyspace, node, since) = (scope.id, scope.node, copying.since);
        if self.recoveries.contains(tablet) {
            self.transfers.copies.remove(&tablet);
            self.recovered(scope, tablet);
        }
        // It may have been one of its own sources.
        if scope.keyspace().tablet(tablet).copying().any(|copying| copying == node)
            && !scope.is_copy_epoch_unsynced(tablet, node)
        {
            scope.propose(Command::Copied { keyspace, tablet, node, since });
        }
    }

    pub(super) fn copy_exchanged(
        &mut self,
        scope: &mut EngineContext<'_>,
        id: u64,
        source: NodeId,
        is_equal: bool,
    ) {
        let Some((tablet, copying)) = self.transfers.find(id) else { return };
        copying.is_busy = false;
        if is_equal {
            copying.equal.push(source);
            if copying.equal.len() == 1 {
                self.counts.tablets_copied += 1;
            }
            self.copy_on(scope, tablet);
        } else {
            *copying.failure_counts.entry(source).or_default() += 1;
        }
    }

    /// Looks whether a tablet that lives elsewhere has left something here.
    fn leave_next(&mut self, scope: &mut EngineContext<'_>) {
        let (clean, last) = (&self.transfers.clean, self.transfers.last);
        let elsewhere = |(id, tablet): &(TabletId, &Tablet)| {
            !tablet.members().contains(scope.node) && !clean.contains(id)
        };
        let mut behind = scope.keyspace().tablets().filter(|(id, _)| Some(*id) > last);
        let next = behind.find(elsewhere).or_else(|| scope.keyspace().tablets().find(elsewhere));
        let Some((tablet, _)) = next else { return self.leave_later(scope) };
        self.transfers.last = Some(tablet);
        let span = Span::tablet(scope.keyspace().settings().tablets, tablet);
        if self.replica.is_busy(&span) {
            // Begun while this node was a member, it may still add something.
            return self.leave_later(scope);
        }
        self.transfers.leaving = Some(tablet);
        let call = Call::Scan(Table::Records(scope.id), span, 0);
        self.ask_store(scope, Purpose::Left(tablet), call);
    }

    pub(super) fn left_found(
        &mut self,
        scope: &mut EngineContext<'_>,
        tablet: TabletId,
        reply: Result<Reply, StoreError>,
    ) {
        let members = scope.members(tablet);
        if members.contains(scope.node) {
            self.transfers.leaving = None;
            return;
        }
        match reply {
            Ok(Reply::Page { entries, .. }) if entries.is_empty() => {
                self.transfers.leaving = None;
                self.transfers.clean.insert(tablet);
                // Mostly there is nothing in any of them.
                self.leave_next(scope);
            }
            Ok(_) => match members.all().find(|node| scope.is_reachable(*node)) {
                Some(node) => self.begin_exchange(scope, tablet, node, Party::Leaver(tablet)),
                None => self.leave_later(scope),
            },
            Err(_) => self.leave_later(scope),
        }
    }

    fn leave_later(&mut self, scope: &EngineContext<'_>) {
        self.transfers.leaving = None;
        self.transfers.next_us = scope.now.steady_us + RETRY_US;
    }

    /// A member asks whether this node, which is none, has handed over everything.
    pub(super) fn take_leave(
        &mut self,
        scope: &mut EngineContext<'_>,
        from: NodeId,
        epoch: Epoch,
        id: u64,
        tablet: TabletId,
    ) {
        let is_known = scope.keyspace().has_tablet(tablet);
        if is_known
            && !scope.members(tablet).contains(scope.node)
            && scope.is_current(tablet, epoch)
        {
            let joined = match self.transfers.clean.contains(&tablet) {
                true => Joined::Yes { is_synced: false, is_superseded: false },
                false => Joined::Failed,
            };
            scope.send(from, &Message::Replicated { id, joined, beside: None }.encode());
        }
    }

    /// The members have everything that this node has: it drops the tablet.
    pub(super) fn handed_over(
        &mut self,
        scope: &mut EngineContext<'_>,
        tablet: TabletId,
        is_equal: bool,
    ) {
        let tablets = scope.keyspace().settings().tablets;
        let span = Span::tablet(tablets, tablet);
        let is_in_work = self.replica.is_busy(&span);
        // A process that came back under an older epoch would be a member with an empty tablet.
        let is_saved = scope.is_current(tablet, scope.saved_epoch);
        if !is_equal || is_in_work || !is_saved || scope.members(tablet).contains(scope.node) {
            return self.leave_later(scope);
        }
        self.transfers.left.insert(tablet);
        let changes = self.drop_tablet(scope, tablet);
        let call = Call::Write { changes, is_synced: false };
        self.ask_store(scope, Purpose::HandedOver(tablet), call);
    }

    pub(super) fn left(
        &mut self,
        scope: &EngineContext<'_>,
        tablet: TabletId,
        reply: Result<Reply, StoreError>,
    ) {
        if reply.is_err() || scope.members(tablet).contains(scope.node) {
            return self.leave_later(scope);
        }
        self.transfers.leaving = None;
        self.transfers.clean.insert(tablet);
    }
}
