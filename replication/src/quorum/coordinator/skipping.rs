//! Lets scans of a partition skip long runs of tombstones, such as the deleted head of a queue.
//!
//! A read that has passed many tombstones proposes them to the replicas as a
//! [run](crate::quorum::replica::tombstone_runs). Later scans of that partition first query the
//! replicas for their runs, and read only the keys outside those that enough replicas report.
//!
//! This equals a read of the skipped keys at the same level. None of those replicas has a value
//! there, so merging their records would yield none. The earlier read has already repaired their
//! tombstones, so reads stay monotonic. It is a separate read, though, so a page is not atomic.
//!
//! A query is retransmitted on the schedule of a read. After the hedge delay, it waits for silent
//! replicas only if the read would need them too.
//!
//! A query does not wait for a process that has left an earlier one unanswered, until that process
//! sends one of these messages.

use super::read_result::MergedResponses;
use super::run_bounds::{RunThresholds, Window, between, sides};
use crate::base::coding::put_postcard;
use crate::base::id_table::IdTable;
use crate::base::ids::NodeId;
use crate::base::planted::{Bug, planted};
use crate::cluster::Feature;
use crate::protocol::{EngineContext, RequestId};
use crate::quorum::io::Io;
use crate::quorum::level::is_satisfied;
use crate::quorum::message::{Message, Run, RunProposal, RunQuery, RunScope};
use crate::quorum::records::tablet_of;
use crate::quorum::replica::Replica;
use crate::quorum::timing::{HEDGE_DELAY_US, RESEND_US, read_resend_us};
use crate::request::{Level, Page, Read, ReadTarget, Response};
use crate::storage::{Span, token_of};
use std::collections::BTreeMap;
use xxhash_rust::xxh3::xxh3_64;

/// A query may take this fraction of a read's timeout. The read then skips nothing.
const TIMEOUT_DIVISOR: u64 = 4;
/// The number of runs that one page proposes.
const PROPOSAL_COUNT_MAX: usize = 4;

/// Returns whether `peer` understands the messages of runs.
fn has_runs(cx: &EngineContext<'_>, peer: NodeId) -> bool {
    cx.peers.supports(peer, Feature::TombstoneRuns) || planted(Bug::OldPeerQueried)
}

/// A client's request for one page of a partition.
#[derive(Debug)]
pub(super) struct PartitionScan {
    pub(super) client: RequestId,
    pub(super) is_sloppy: bool,
    read: Read,
    start_us: u64,
    /// The range that the page has not passed yet.
    remaining: Run,
    window: Window,
}

impl PartitionScan {
    /// Returns `None` unless `read` is a scan within one partition.
    pub(super) fn new(
        cx: &EngineContext<'_>,
        client: RequestId,
        read: &Read,
        is_sloppy: bool,
    ) -> Option<Box<PartitionScan>> {
        let ReadTarget::Span { span, .. } = &read.target else { return None };
        let remaining = span.start.clone()..span.end.clone()?;
        (!remaining.is_empty() && span.first_token() == token_of(&remaining.end)).then(|| {
            let (read, start_us) = (read.clone(), cx.now.steady_us);
            let window = Window::whole(remaining.clone());
            Box::new(PartitionScan { client, is_sloppy, read, start_us, remaining, window })
        })
    }

    /// Returns the read of the window, with the rest of the timeout.
    pub(super) fn window_read(&self, cx: &EngineContext<'_>) -> Read {
        let (mut read, Run { start, end }) = (self.read.clone(), self.window.range.clone());
        if let ReadTarget::Span { span, .. } = &mut read.target {
            *span = Span { start, end: Some(end) };
        }
        let elapsed_ms = cx.now.steady_us.saturating_sub(self.start_us) / 1000;
        read.timeout_ms = u64::from(read.timeout_ms).saturating_sub(elapsed_ms) as u32;
        read
    }

    fn patience_us(&self) -> u64 {
        u64::from(self.read.timeout_ms) * 1000 / TIMEOUT_DIVISOR
    }

    fn query(&self, cx: &EngineContext<'_>) -> RunQuery {
        let (range, is_reverse) = (self.remaining.clone(), self.read.target.is_reverse());
        RunQuery { scope: self.scope(cx), range, is_reverse }
    }

    /// Hashes everything that decides which replicas are enough for the read.
    fn scope(&self, cx: &EngineContext<'_>) -> RunScope {
        let (level, replicas) = (self.read.level, cx.members(tablet_of(cx, &self.remaining.start)));
        let home = cx.datacenter(cx.node).filter(|_| level == Level::LocalQuorum);
        let mut bytes = Vec::with_capacity(64);
        put_postcard(&mut bytes, &(level, replicas.since, home));
        for node in replicas.all() {
            put_postcard(&mut bytes, &(node, cx.datacenter(node)));
        }
        RunScope(xxh3_64(&bytes))
    }

    fn is_enough(&self, cx: &EngineContext<'_>, nodes: &[NodeId]) -> bool {
        let replicas = cx.members(tablet_of(cx, &self.remaining.start)).read;
        !nodes.is_empty() && is_satisfied(cx, self.read.level, replicas, |it| nodes.contains(&it))
    }

    /// Returns the replicas whose runs are of use.
    fn replicas(&self, cx: &EngineContext<'_>) -> Vec<NodeId> {
        if self.is_enough(cx, &[cx.node]) {
            return vec![cx.node];
        }
        let counts = |node| self.read.level != Level::LocalQuorum || cx.is_in_same_datacenter(node);
        let replicas = cx.members(tablet_of(cx, &self.remaining.start)).read.iter().copied();
        replicas.filter(|node| counts(*node) && cx.is_reachable(*node)).collect()
    }
}

/// A completed read of a window, which the client has not received yet.
#[derive(Debug)]
pub(super) struct ScannedWindow {
    pub(super) scan: Box<PartitionScan>,
    pub(super) merged: MergedResponses,
    pub(super) page: Page,
}

#[derive(Debug)]
struct PendingQuery {
    scan: Box<PartitionScan>,
    query: RunQuery,
    resend_us: u64,
    deadline_us: u64,
    /// The hedge delay has passed.
    is_late: bool,
    reports: Vec<(NodeId, Vec<Run>)>,
}

impl PendingQuery {
    fn has_reported(&self, node: NodeId) -> bool {
        self.reports.iter().any(|it| it.0 == node)
    }

    /// Returns the reachable peers whose reports are missing.
    fn silent_peers(&self, cx: &EngineContext<'_>) -> Vec<NodeId> {
        let mut nodes = self.scan.replicas(cx);
        nodes.retain(|node| *node != cx.node && !self.has_reported(*node));
        nodes
    }

    /// Sends the query to the silent peers, and schedules its retransmission.
    fn send(&mut self, cx: &mut EngineContext<'_>, id: u64, resend_after_us: u64) {
        for node in self.silent_peers(cx) {
            if has_runs(cx, node) {
                cx.send(node, &Message::FindRuns { id, query: self.query.clone() }.encode());
            }
        }
        self.resend_us = read_resend_us(cx, resend_after_us, self.scan.read.timeout_ms);
    }

    fn is_done(&self, cx: &EngineContext<'_>, is_awaited: impl Fn(NodeId) -> bool) -> bool {
        let (awaited, others): (Vec<_>, Vec<_>) =
            self.silent_peers(cx).into_iter().partition(|node| is_awaited(*node));
        let is_enough_with = |mut nodes: Vec<NodeId>| {
            nodes.extend(self.reports.iter().map(|it| it.0));
            self.scan.is_enough(cx, &nodes)
        };
        awaited.is_empty()
            || self.deadline_us <= cx.now.steady_us
            || self.reports.windows(2).all(|it| it[0].1 == it[1].1) && is_enough_with(Vec::new())
            || self.is_late && is_enough_with(others)
            || !is_enough_with(awaited)
    }
}

/// The queries for runs that are in flight. A method that returns a scan has chosen its window,
/// which the caller must read.
#[derive(Debug, Default)]
pub(super) struct Skipping {
    pending: IdTable<PendingQuery>,
    /// For each peer that has left a query unanswered, the process that did so.
    silent: BTreeMap<NodeId, u64>,
    pub(super) thresholds: RunThresholds,
    pub(super) skipped_count: u64,
}

impl Skipping {
    pub(super) fn len(&self) -> usize {
        self.pending.len()
    }

    pub(super) fn waiting_clients(&self) -> impl Iterator<Item = RequestId> {
        self.pending.values().map(|pending| pending.scan.client)
    }

    pub(super) fn record_contact(&mut self, peer: NodeId) {
        self.silent.remove(&peer);
    }

    fn is_silent(&self, cx: &EngineContext<'_>, peer: NodeId) -> bool {
        self.silent.get(&peer) == Some(&cx.peers.process(peer))
    }

    /// Queries the replicas for their runs.
    pub(super) fn start(
        &mut self,
        io: &mut Io<'_, '_>,
        replica: &mut Replica,
        scan: Box<PartitionScan>,
    ) -> Option<Box<PartitionScan>> {
        let (id, query, mut reports) = (io.next_id(), scan.query(io.cx), Vec::new());
        if scan.replicas(io.cx).contains(&io.cx.node) {
            reports.push((io.cx.node, replica.find_runs(io.cx, io.cx.cluster.epoch(), &query)));
        }
        let deadline_us = io.cx.now.steady_us + scan.patience_us();
        let mut pending =
            PendingQuery { scan, query, resend_us: 0, deadline_us, is_late: false, reports };
        pending.send(io.cx, id, HEDGE_DELAY_US);
        self.pending.insert(id, pending);
        self.finish_if_done(io.cx, id)
    }

    pub(super) fn on_report(
        &mut self,
        cx: &EngineContext<'_>,
        (node, id): (NodeId, u64),
        runs: Vec<Run>,
    ) -> Option<Box<PartitionScan>> {
        self.record_contact(node);
        let pending = self.pending.get_mut(&id).filter(|it| !it.has_reported(node))?;
        pending.reports.push((node, runs));
        self.finish_if_done(cx, id)
    }

    /// Returns the queries for which [`Self::on_timer`] has something to do.
    pub(super) fn due_ids(&self, now_us: u64) -> Vec<u64> {
        self.pending.matching_ids(|pending| pending.resend_us.min(pending.deadline_us) <= now_us)
    }

    /// Retransmits a query, and ends it unless its read needs a silent replica.
    pub(super) fn on_timer(
        &mut self,
        cx: &mut EngineContext<'_>,
        id: u64,
    ) -> Option<Box<PartitionScan>> {
        let pending = self.pending.get_mut(&id)?;
        pending.is_late = true;
        // Even if the query ends now, a response makes the next one wait for that peer again.
        pending.send(cx, id, RESEND_US);
        self.finish_if_done(cx, id)
    }

    fn finish_if_done(&mut self, cx: &EngineContext<'_>, id: u64) -> Option<Box<PartitionScan>> {
        let is_awaited = |node| has_runs(cx, node) && !self.is_silent(cx, node);
        self.pending.get(&id).filter(|it| it.is_done(cx, is_awaited))?;
        let pending = self.pending.remove(&id)?;
        if pending.is_late {
            self.silent.retain(|node, _| cx.cluster.node(*node).is_some());
            let silent = pending.silent_peers(cx).into_iter();
            self.silent.extend(silent.map(|node| (node, cx.peers.process(node))));
        }
        let PendingQuery { mut scan, query, reports, .. } = pending;
        scan.window = match scan.scope(cx) == query.scope {
            true => Window::first(&query, &reports, |nodes| scan.is_enough(cx, nodes)),
            false => Window::whole(query.range),
        };
        self.skipped_count += u64::from(scan.window.follows_run);
        Some(scan)
    }

    /// Proposes the runs that a read has found. Then responds to the client, unless the read has
    /// reached the next run without finding an entry.
    pub(super) fn on_scanned(
        &mut self,
        io: &mut Io<'_, '_>,
        replica: &mut Replica,
        ScannedWindow { mut scan, merged, mut page }: ScannedWindow,
    ) -> Option<Box<PartitionScan>> {
        let query = scan.query(io.cx);
        // A read with substitutes has repaired nothing.
        if page.substitute_count == 0 {
            let proposals = scan.window.proposals(&query, &merged, self.thresholds);
            for proposal in proposals.into_iter().take(PROPOSAL_COUNT_MAX) {
                self.propose(io, replica, &scan, proposal);
            }
        }
        if scan.window.precedes_run && page.next.is_none() {
            let (_, next) = sides(&scan.window.range, query.is_reverse);
            let has_time = io.cx.now.steady_us < scan.start_us + scan.patience_us();
            if page.entries.is_empty() && page.substitute_count == 0 && has_time {
                let (_, far) = sides(&query.range, query.is_reverse);
                scan.remaining = between(next, far, query.is_reverse);
                return self.start(io, replica, scan);
            }
            page.next = Some(next.clone());
        }
        io.cx.send_response(scan.client, Response::Read(page));
        None
    }

    fn propose(
        &self,
        io: &mut Io<'_, '_>,
        replica: &mut Replica,
        scan: &PartitionScan,
        proposal: RunProposal,
    ) {
        if !replica.runs.track(io.cx, token_of(&proposal.run.start)) {
            return;
        }
        for node in scan.replicas(io.cx) {
            if node == io.cx.node {
                replica.propose_run(io, proposal.clone());
                continue;
            } else if !has_runs(io.cx, node) {
                continue;
            }
            io.cx.send(node, &Message::ProposeRun(proposal.clone()).encode());
            if self.is_silent(io.cx, node) {
                // A response shows that the next scan can wait for this replica.
                let message = Message::FindRuns { id: io.next_id(), query: scan.query(io.cx) };
                io.cx.send(node, &message.encode());
            }
        }
    }
}
