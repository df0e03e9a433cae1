//! Hands the records that this node holds as a substitute back to the replicas.
//!
//! A *pass* reads the held records of one tablet (a token range) page by page, and sends each page
//! to all reachable replicas. A page is deleted once these have synced it:
//!
//! - a majority of the replicas, so that it is as safe as a `QUORUM` write, and
//! - every replica that this node stood in for. If one of them has left the tablet, all replicas.
//!
//! Until then the records stay, and passes serve only to update the replicas that are back. Nothing
//! is deleted while the tablet moves, because a new replica may already have copied its sources.

use super::requests::accept_handback;
use crate::base::ids::{Epoch, NodeId, TabletId};
use crate::base::planted::{Bug, planted};
use crate::cluster::Phase;
use crate::protocol::EngineContext;
use crate::quorum::io::{Io, StoreCalls};
use crate::quorum::level::is_satisfied;
use crate::quorum::message::{Message, Records};
use crate::quorum::peer_requests::Requester;
use crate::quorum::records::tablet_span;
use crate::quorum::replica::held_format::HeldTablet;
use crate::quorum::replica::held_read::{held_entries_of, read_held_call};
use crate::quorum::replica::{HeldJob, JobOwner, Replica};
use crate::request::{Level, ReadTarget};
use crate::storage::{PageLimits, Span, StoreResult};
use bytes::Bytes;
use std::collections::BTreeMap;

const PAGE_BYTES: u32 = 256 << 10;
/// The number of concurrent passes. A replica that hangs then delays the others less.
const PASS_COUNT_MAX: usize = 4;
/// The interval at which idle tablets are considered.
const POLL_US: u64 = 100_000;
/// The least pause after a pass in which a step failed, and between two refreshes.
const RETRY_US: u64 = 1_000_000;
/// A failed pass is followed by a pause of this many times its duration.
const RETRY_PAUSE_FACTOR: u64 = 4;
/// A refresh repeats a pass that cannot delete. It is followed by a pause of this many times its
/// duration, because it sends the same records again.
const REFRESH_PAUSE_FACTOR: u64 = 20;

#[derive(Debug)]
struct Pass {
    tablet: TabletId,
    replica_set_epoch: Epoch,
    /// The [`HeldTablet::version`] when the pass began.
    version: u64,
    /// The replicas that have acknowledged every page so far, or may still.
    targets: Vec<NodeId>,
    /// The entries in flight.
    page: Records,
    /// The number of responses to `page` that are outstanding.
    pending_count: usize,
    /// The start of the next page. `None` after the last one.
    next_key: Option<Bytes>,
    has_sent: bool,
    is_refresh: bool,
    started_us: u64,
}

/// The outcome of a tablet's latest pass.
#[derive(Debug, Default)]
struct LastPass {
    /// The replicas that have been reachable since it began.
    reachable: Vec<NodeId>,
    /// The version that all of them received, if they did.
    delivered_version: Option<u64>,
    not_before_us: u64,
}

/// The handbacks of a keyspace.
#[derive(Debug, Default)]
pub(crate) struct Handbacks {
    /// By id.
    passes: BTreeMap<u64, Pass>,
    /// The page reads, with the id of their pass.
    pub(crate) calls: StoreCalls<u64>,
    history: BTreeMap<TabletId, LastPass>,
    /// The tablet started last. Tablets take turns.
    last_tablet: Option<TabletId>,
    next_poll_us: u64,
    next_refresh_us: u64,
}

impl Handbacks {
    pub(crate) fn tick(&mut self, io: &mut Io<'_, '_>, replica: &Replica) {
        if self.next_poll_us <= io.cx.now.steady_us {
            self.next_poll_us = io.cx.now.steady_us + POLL_US;
            self.history.retain(|tablet, _| replica.held.tablets().contains_key(tablet));
            self.start_passes(io, replica);
        }
    }

    fn start_passes(&mut self, io: &mut Io<'_, '_>, replica: &Replica) {
        let (tablets, last_tablet) = (replica.held.tablets().iter(), self.last_tablet);
        let following = tablets.clone().filter(|(tablet, _)| Some(**tablet) > last_tablet);
        let preceding = tablets.filter(|(tablet, _)| Some(**tablet) <= last_tablet);
        for (&tablet, held) in following.chain(preceding) {
            if self.passes.len() >= PASS_COUNT_MAX {
                return;
            }
            if let Some(pass) = self.plan_pass(io.cx, tablet, held) {
                let id = io.next_id();
                self.last_tablet = Some(tablet);
                self.passes.insert(id, pass);
                self.read_page(io, id, tablet_span(io.cx, tablet));
            }
        }
    }

    /// Returns the pass to start for a tablet, if one is due.
    fn plan_pass(
        &mut self,
        cx: &EngineContext<'_>,
        tablet: TabletId,
        held: &HeldTablet,
    ) -> Option<Pass> {
        let (now_us, replicas) = (cx.now.steady_us, cx.members(tablet));
        let last = self.history.entry(tablet).or_default();
        // A replica that fails during a pass counts as a new target when it returns.
        last.reachable.retain(|node| cx.is_reachable(*node));
        if self.passes.values().any(|pass| pass.tablet == tablet) {
            return None;
        }
        let targets: Vec<NodeId> =
            replicas.read.iter().copied().filter(|node| cx.is_reachable(*node)).collect();
        let has_new_target = targets.iter().any(|node| !last.reachable.contains(node));
        last.reachable.clone_from(&targets);
        if !has_new_target && last.not_before_us > now_us {
            return None;
        }
        let is_refresh = !has_new_target && !can_release(cx, tablet, held, &targets);
        if is_refresh {
            let is_current = last.delivered_version == Some(held.version);
            if targets.is_empty() || is_current || self.next_refresh_us > now_us {
                return None;
            }
            self.next_refresh_us = u64::MAX;
        }
        Some(Pass {
            tablet,
            replica_set_epoch: replicas.since,
            version: held.version,
            targets,
            page: Records::new(),
            pending_count: 0,
            next_key: None,
            has_sent: false,
            is_refresh,
            started_us: now_us,
        })
    }

    fn read_page(&mut self, io: &mut Io<'_, '_>, id: u64, span: Span) {
        let (_, call) = read_held_call(
            io.cx,
            &ReadTarget::Span { span, limits: PageLimits::bytes(PAGE_BYTES as usize) },
        );
        self.calls.issue(io, id, call);
    }

    /// Sends a page that was read for the pass `id` to the replicas.
    pub(crate) fn on_store_reply(
        &mut self,
        io: &mut Io<'_, '_>,
        replica: &mut Replica,
        id: u64,
        reply: StoreResult,
    ) {
        let Some(pass) = self.passes.get_mut(&id) else { return };
        let Some((entries, next_key)) = held_entries_of(&[], false, reply) else {
            return self.finish(io, replica, id, false);
        };
        let tablet = pass.tablet;
        if entries.is_empty() {
            if !pass.has_sent {
                replica.held.on_found_empty(io, tablet, pass.version);
            }
            return self.finish(io, replica, id, true);
        }
        pass.targets.retain(|&node| {
            if node == io.cx.node {
                // This node has become a replica since it stored the records.
                let (owner, epoch) = (JobOwner::LocalHandBack(id), io.cx.cluster.epoch());
                return accept_handback(io, replica, owner, (tablet, epoch), &entries);
            }
            let message = |id| Message::HandBack { id, tablet, entries: entries.clone() };
            io.request(node, Requester::Handback(id), message);
            true
        });
        (pass.page, pass.next_key, pass.has_sent) = (entries, next_key, true);
        pass.pending_count = pass.targets.len();
        if pass.targets.is_empty() {
            self.finish(io, replica, id, false);
        }
    }

    /// Handles a replica's response to the current page of the pass `id`.
    pub(crate) fn on_response(
        &mut self,
        io: &mut Io<'_, '_>,
        replica: &mut Replica,
        (id, node): (u64, NodeId),
        is_stored: bool,
    ) {
        let Some(pass) = self.passes.get_mut(&id) else { return };
        if !is_stored && !planted(Bug::ReleasedUndelivered) {
            pass.targets.retain(|target| *target != node);
        }
        pass.pending_count -= 1;
        if pass.pending_count > 0 {
            return;
        }
        if pass.targets.is_empty() || io.cx.members(pass.tablet).since != pass.replica_set_epoch {
            return self.finish(io, replica, id, false);
        }
        let page = std::mem::take(&mut pass.page);
        let held = replica.held.tablets().get(&pass.tablet);
        if held.is_some_and(|held| can_release(io.cx, pass.tablet, held, &pass.targets)) {
            replica.held.submit(io, JobOwner::Release(id), HeldJob::Release(page));
        } else {
            self.on_page_done(io, replica, id, true);
        }
    }

    /// Continues the pass `id` after its current page.
    pub(crate) fn on_page_done(
        &mut self,
        io: &mut Io<'_, '_>,
        replica: &Replica,
        id: u64,
        has_succeeded: bool,
    ) {
        let Some(pass) = self.passes.get_mut(&id) else { return };
        match pass.next_key.take().filter(|_| has_succeeded) {
            Some(start) => {
                let span = Span { start, ..tablet_span(io.cx, pass.tablet) };
                self.read_page(io, id, span);
            }
            None => self.finish(io, replica, id, has_succeeded),
        }
    }

    fn finish(&mut self, io: &mut Io<'_, '_>, replica: &Replica, id: u64, has_succeeded: bool) {
        let Some(pass) = self.passes.remove(&id) else { return };
        let (now_us, last) = (io.cx.now.steady_us, self.history.entry(pass.tablet).or_default());
        let is_delivered = has_succeeded && pass.targets == last.reachable;
        last.delivered_version = is_delivered.then_some(pass.version);
        let retry_us = RETRY_US.max(RETRY_PAUSE_FACTOR * (now_us - pass.started_us));
        last.not_before_us = now_us + if is_delivered { POLL_US } else { retry_us };
        if pass.is_refresh {
            let pause_us = REFRESH_PAUSE_FACTOR * (now_us - pass.started_us);
            self.next_refresh_us = now_us + pause_us.max(RETRY_US);
        }
        self.start_passes(io, replica);
    }
}

/// Returns true if held records may be deleted once the `holders` have synced them.
fn can_release(
    cx: &EngineContext<'_>,
    tablet: TabletId,
    held: &HeldTablet,
    holders: &[NodeId],
) -> bool {
    let replicas = cx.members(tablet).read;
    let has_same_replicas = held.owed.iter().all(|node| replicas.contains(node));
    let is_required = |node: &&NodeId| !has_same_replicas || held.owed.contains(node);
    cx.keyspace().tablet(tablet).phase() == Phase::Settled
        && is_satisfied(cx, Level::Quorum, replicas, |node| holders.contains(&node))
        && replicas.iter().filter(is_required).all(|node| holders.contains(node))
}
