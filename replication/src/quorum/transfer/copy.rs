//! Copies a tablet (a token range) to this node, when the node becomes a replica or rebuilds a
//! corrupt tablet.
//!
//! A new replica first fetches the records of one old replica in pages, and bulk loads them. Then
//! it runs a Merkle tree exchange with every old replica that responds, which is cheap where the
//! bulk copy was complete. It needs at least a majority of them, and a majority of those in its own
//! datacenter, because any single replica may lack an acknowledged write. Old replicas reject
//! requests from nodes that do not know of the migration, so every later write is also sent here.
//! Finally it syncs and reports the copy to the cluster.
//!
//! The pages and exchanges of a migration wait for the node's move throttle.

use super::pages::Pages;
use crate::base::ids::{Epoch, NodeId, TabletId};
use crate::base::planted::{Bug, planted};
use crate::cluster::Command;
use crate::protocol::EngineContext;
use crate::quorum::exchange_request::{ExchangeOwner, ExchangeRequest};
use crate::quorum::io::Io;
use crate::quorum::message::{Message, Records, StoreStatus};
use crate::quorum::peer_requests::{PeerResponse, Requester};
use crate::quorum::records::{self, tablet_span};
use crate::quorum::replica::{Job, JobOwner, Merge, RebuildStage, Replica, TabletStates};
use crate::quorum::timing::{COPY_TOKEN, TICK_US};
use crate::request::ReadTarget;
use crate::storage::PageLimits;
use std::collections::BTreeMap;

/// Pause after a failed step, and between two reports of the same finished copy.
const RETRY_US: u64 = 500_000;
/// After this many failed exchanges a source is skipped, if the others suffice. A node whose disk
/// hangs is still reachable.
const FAILURE_COUNT_MAX: u64 = 3;

/// A copy that is complete and synced, so the cluster may rely on it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FinishedCopy {
    pub(crate) tablet: TabletId,
    replica_set_epoch: Epoch,
}

impl FinishedCopy {
    /// Reports the copy to the cluster if it belongs to a migration. This node may have been one of
    /// its own sources, so the migration has to be durable here first.
    fn report(self, cx: &mut EngineContext<'_>) {
        let (FinishedCopy { tablet, replica_set_epoch }, keyspace, node) = (self, cx.id, cx.node);
        if cx.keyspace().tablet(tablet).copying().any(|copying| copying == node)
            && !cx.is_copy_epoch_unsynced(tablet, node)
        {
            cx.propose(Command::Copied { keyspace, tablet, node, since: replica_set_epoch });
        }
    }
}

#[derive(Debug)]
struct TabletCopy {
    /// Distinguishes this copy's responses from those of earlier copies.
    id: u64,
    replica_set_epoch: Epoch,
    /// The nodes to copy from, nearest first.
    sources: Vec<NodeId>,
    /// This many sources together have every write that a quorum acknowledged.
    required_count: usize,
    /// The same for the sources in this datacenter and writes at a local quorum.
    required_local_count: usize,
    /// A migration whose local majority is all sources in this datacenter. It does not wait for
    /// one that is excluded as dead.
    needs_all_local: bool,
    pages: Pages,
    /// Sources whose records are all here.
    verified: Vec<NodeId>,
    /// The number of failed exchanges per source.
    failure_counts: BTreeMap<NodeId, u64>,
    is_throttled: bool,
    /// The copy is complete and synced.
    is_finished: bool,
    /// A fetch, a store of pages, an exchange or the sync is in flight.
    is_busy: bool,
    next_step_us: u64,
}

/// Returns the number of replicas, of `count`, that together have every write that a majority has.
pub(crate) fn rebuild_source_count(count: usize) -> usize {
    if planted(Bug::CopiedFromOneReplica) { 1 } else { count - count / 2 }
}

impl TabletCopy {
    fn new(
        cx: &EngineContext<'_>,
        id: u64,
        tablet: TabletId,
        sources: &[NodeId],
        is_rebuild: bool,
    ) -> TabletCopy {
        // A node that was already a replica has most of the data, and counts as one source.
        let is_own_source = sources.contains(&cx.node) && !is_rebuild;
        let mut others: Vec<NodeId> =
            sources.iter().copied().filter(|node| *node != cx.node).collect();
        tiny_sort::stable::sort_by_key(&mut others, |node| !cx.is_in_same_datacenter(*node));
        let local_count = sources.iter().filter(|node| cx.is_in_same_datacenter(**node)).count();
        let required = |count: usize| match is_rebuild {
            _ if planted(Bug::CopiedFromOneReplica) => 1,
            _ if count == 0 => 0,
            true => rebuild_source_count(count),
            false => count / 2 + 1 - usize::from(is_own_source),
        };
        TabletCopy {
            id,
            replica_set_epoch: cx.members(tablet).since,
            sources: others,
            required_count: required(sources.len()),
            required_local_count: required(local_count),
            needs_all_local: !is_rebuild && local_count <= 2,
            pages: Pages::new((!is_own_source).then(|| tablet_span(cx, tablet))),
            verified: Vec::new(),
            failure_counts: BTreeMap::new(),
            is_throttled: !is_rebuild,
            is_finished: false,
            is_busy: false,
            next_step_us: 0,
        }
    }

    /// Starts again at the first page, because records were lost.
    fn restart(&mut self, cx: &EngineContext<'_>, tablet: TabletId) {
        self.pages = Pages::new(Some(tablet_span(cx, tablet)));
    }

    /// Submits fetched records, if there are any. Returns false if that has failed.
    fn store(
        &mut self,
        io: &mut Io<'_, '_>,
        replica: &mut Replica,
        tablet: TabletId,
        encoded: Records,
    ) -> bool {
        if encoded.is_empty() {
            self.pages.on_stored();
            return true;
        }
        // The replica stores the received bytes of each record that the merge leaves unchanged.
        self.is_busy = records::decode(&encoded).is_some_and(|records| {
            let job = Job::from(Merge { records, encoded, ..Merge::default() });
            replica.submit(io, JobOwner::CopyPage(self.id), job).is_ok()
        });
        if !self.is_busy {
            self.restart(io.cx, tablet);
        }
        self.is_busy
    }

    fn has_enough_sources(&self, cx: &EngineContext<'_>) -> bool {
        // Data that only removed nodes had is lost, so the copy does not wait for them.
        let remaining = self.sources.iter().filter(|node| cx.cluster.node(**node).is_some());
        let is_local = |node: &&NodeId| cx.is_in_same_datacenter(**node);
        let required = self.required_count.min(remaining.clone().count());
        let is_excluded = |node: &NodeId| cx.keyspace().excluded().contains(node);
        let is_waived =
            self.needs_all_local && self.sources.iter().filter(is_local).any(is_excluded);
        let required_local = self.required_local_count.saturating_sub(is_waived.into());
        let required_local = required_local.min(remaining.filter(is_local).count());
        self.verified.len() >= required
            && self.verified.iter().filter(is_local).count() >= required_local
    }

    /// Returns the reachable, unverified source with the fewest failures.
    fn next_source(&self, cx: &EngineContext<'_>, has_enough: bool) -> Option<NodeId> {
        if planted(Bug::CopiedFromOneReplica) && !self.verified.is_empty() {
            return None;
        }
        let failure_count = |node: &NodeId| self.failure_counts.get(node).copied().unwrap_or(0);
        let is_candidate = |node: &NodeId| cx.is_reachable(*node) && !self.verified.contains(node);
        let best = self.sources.iter().copied().filter(is_candidate).min_by_key(failure_count);
        best.filter(|node| !has_enough || failure_count(node) < FAILURE_COUNT_MAX)
    }
}

/// The tablets that are being copied to this node.
#[derive(Debug, Default)]
pub(crate) struct Copies {
    running: BTreeMap<TabletId, TabletCopy>,
    /// When the latest timer for a throttled copy expires.
    wake_us: u64,
    pub(crate) copied_count: u64,
}

impl Copies {
    /// Starts the copies that migrations and rebuilds require, and discards outdated ones.
    pub(crate) fn plan(&mut self, io: &mut Io<'_, '_>, tablets: &TabletStates) {
        let mut previous = std::mem::take(&mut self.running);
        for (id, tablet) in io.cx.keyspace().tablets() {
            let replicas = tablet.members();
            let is_migration = tablet.copying().any(|node| node == io.cx.node);
            let is_rebuild = tablets.rebuild_stage(id) == Some(RebuildStage::Copying);
            if replicas.contains(io.cx.node) && (is_migration || is_rebuild) && io.cx.owns(id) {
                let running =
                    previous.remove(&id).filter(|copy| copy.replica_set_epoch == replicas.since);
                let copy = running.unwrap_or_else(|| {
                    let sources = if is_migration { tablet.sources() } else { replicas.read };
                    let copy_id = io.next_id();
                    TabletCopy::new(io.cx, copy_id, id, sources, is_rebuild)
                });
                self.running.insert(id, copy);
            }
        }
    }

    /// Discards the progress of a tablet's copy.
    pub(crate) fn discard(&mut self, tablet: TabletId) {
        self.running.remove(&tablet);
    }

    /// Returns the tablets whose copy is ready for [`Self::advance`].
    pub(crate) fn due_tablets(&self, now_us: u64) -> Vec<TabletId> {
        let due =
            self.running.iter().filter(|(_, copy)| !copy.is_busy && copy.next_step_us <= now_us);
        due.map(|(tablet, _)| *tablet).collect()
    }

    /// Takes the next step: fetches a page, requests an exchange, or syncs.
    pub(crate) fn advance(
        &mut self,
        io: &mut Io<'_, '_>,
        replica: &mut Replica,
        tablet: TabletId,
    ) -> Option<ExchangeRequest> {
        let copy = self.running.get_mut(&tablet).filter(|copy| !copy.is_busy)?;
        let has_enough = copy.has_enough_sources(io.cx);
        let source = copy.next_source(io.cx, has_enough);
        let now_us = io.cx.now.steady_us;
        let delay_us = io.cx.shared.moves().delay_us(now_us);
        copy.is_throttled &= !io.cx.is_urgent_move(tablet);
        if copy.is_throttled && source.is_some() && delay_us > 0 {
            // The limit may change, so every tick checks again.
            copy.next_step_us = now_us;
            if delay_us < TICK_US && self.wake_us <= now_us {
                self.wake_us = now_us + delay_us;
                io.cx.wake_after(delay_us, COPY_TOKEN);
            }
            return None;
        }
        let is_limited = copy.is_throttled && io.cx.shared.moves().is_limited();
        if source.is_some() && !copy.pages.reserve(&io.cx.budgets.bulk_loads, is_limited) {
            copy.next_step_us = now_us;
            return None;
        }
        copy.next_step_us = now_us + RETRY_US;
        let Some(peer) = source else {
            // If too few sources are reachable, a later tick retries.
            let records = copy.pages.take_all();
            if copy.store(io, replica, tablet, records) && has_enough && !copy.is_busy {
                copy.is_busy = true;
                replica.sync(io, JobOwner::CopySync(copy.id));
            }
            return None;
        };
        copy.is_busy = true;
        let page = copy.pages.request(is_limited.then_some(&mut io.cx.shared.moves()), now_us);
        let Some((span, bytes_max)) = page else {
            return Some(ExchangeRequest { tablet, peer, owner: ExchangeOwner::Copy(copy.id) });
        };
        let target = ReadTarget::Span { span, limits: PageLimits::bytes(bytes_max as usize) };
        io.request(peer, Requester::Copy(copy.id), |id| Message::Fetch { id, target });
        None
    }

    /// Marks the current step of the copy `id` as ended, and returns the copy if it still runs.
    fn end_step(&mut self, id: u64) -> Option<(TabletId, &mut TabletCopy)> {
        let (tablet, copy) = self.running.iter_mut().find(|(_, copy)| copy.id == id)?;
        copy.is_busy = false;
        Some((*tablet, copy))
    }

    /// Collects a fetched page, and fetches the next one unless a load is due.
    pub(crate) fn on_page(
        &mut self,
        io: &mut Io<'_, '_>,
        replica: &mut Replica,
        id: u64,
        response: Option<PeerResponse>,
    ) -> Option<ExchangeRequest> {
        let (tablet, copy) = self.end_step(id)?;
        let Some(PeerResponse::Page(Some(page))) = response else {
            let records = copy.pages.take_all();
            copy.store(io, replica, tablet, records);
            return None;
        };
        let now_us = io.cx.now.steady_us;
        if copy.is_throttled {
            io.cx.shared.moves().charge(now_us, &page.0, copy.pages.requested_bytes());
        }
        let records = copy.pages.accept(&io.cx.budgets.bulk_loads, now_us, page);
        if !copy.store(io, replica, tablet, records) {
            return None;
        }
        self.advance(io, replica, tablet)
    }

    pub(crate) fn on_page_stored(
        &mut self,
        io: &mut Io<'_, '_>,
        replica: &mut Replica,
        id: u64,
        status: StoreStatus,
    ) -> Option<ExchangeRequest> {
        let (tablet, copy) = self.end_step(id)?;
        copy.pages.on_stored();
        if !status.is_stored() {
            copy.restart(io.cx, tablet);
            return None;
        }
        self.advance(io, replica, tablet)
    }

    pub(crate) fn on_exchanged(
        &mut self,
        io: &mut Io<'_, '_>,
        replica: &mut Replica,
        id: u64,
        source: NodeId,
        is_equal: bool,
    ) -> Option<ExchangeRequest> {
        let (tablet, copy) = self.end_step(id)?;
        if !is_equal {
            *copy.failure_counts.entry(source).or_default() += 1;
            return None;
        }
        copy.verified.push(source);
        if copy.verified.len() == 1 {
            self.copied_count += 1;
        }
        self.advance(io, replica, tablet)
    }

    /// Reports a finished copy to the cluster.
    ///
    /// Each report causes new epochs, which delay requests until every node has them. Throttled
    /// copies are therefore reported together, when the last one finishes or one is due to repeat
    /// its report.
    pub(crate) fn report(&mut self, cx: &mut EngineContext<'_>, finished: FinishedCopy) {
        let copy =
            self.running.get_mut(&finished.tablet).filter(|_| cx.shared.moves().is_limited());
        let Some(copy) = copy else { return finished.report(cx) };
        let is_repeated = std::mem::replace(&mut copy.is_finished, true);
        if is_repeated || self.running.values().all(|copy| copy.is_finished) {
            for (&tablet, copy) in self.running.iter().filter(|(_, copy)| copy.is_finished) {
                FinishedCopy { tablet, replica_set_epoch: copy.replica_set_epoch }.report(cx);
            }
        }
    }

    pub(crate) fn on_synced(&mut self, id: u64, status: StoreStatus) -> Option<FinishedCopy> {
        let (tablet, copy) = self.end_step(id)?;
        status
            .is_stored()
            .then_some(FinishedCopy { tablet, replica_set_epoch: copy.replica_set_epoch })
    }
}
