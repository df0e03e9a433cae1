//! The state of one coordinated read: which replicas to ask, and how to merge their responses.
//!
//! A read stays within one tablet, a token range with its own replica set. A record may hold
//! several siblings (concurrent values), each identified by a dot (a unique version).

use super::read_result::{MergedResponses, ReplicaResponse};
use super::replica_order::{Candidate, ReplicaOrders};
use super::skipping::PartitionScan;
use super::substitutes::Substitutes;
use crate::base::budget::Charge;
use crate::base::ids::{Epoch, NodeId, TabletId};
use crate::base::planted::{Bug, planted};
use crate::cluster::Feature;
use crate::protocol::{EngineContext, RequestId};
use crate::quorum::level::is_satisfied;
use crate::quorum::message::RecordPage;
use crate::quorum::records::{DecodedRecords, size_bytes};
use crate::quorum::timing::{HEDGE_DELAY_US, cap_queueing_delay_us, read_resend_us};
use crate::request::{Level, PAGE_BYTES_MAX, Page, Read, ReadTarget};
use crate::storage::{PageLimits, Span};
use crate::version::Conflict;
use smallvec::SmallVec;

/// The hedge delay of a full page of many partitions, which is slower and more costly to repeat.
const BULK_HEDGE_DELAY_US: u64 = 400_000;
/// Reads prefer the same replicas for this long, so that their messages share packets.
const ROTATION_US: u64 = 8_000;
/// How long a read with substitutes waits for more responses than its level requires, at most.
const PATIENCE_US: u64 = 1_000_000;

pub(super) type Nodes = SmallVec<[NodeId; 3]>;

/// The requester of a read.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum ReadOwner {
    Client(RequestId),
    /// The write with this id merges the result before it gets its dots, so no repair is needed.
    PreRead(u64),
    /// The linearizable retry with this id looks for its first attempt.
    Lookup(u64),
}

/// Which replicas to ask.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Fanout {
    /// As many as the level requires.
    Minimal,
    /// All that were not asked yet.
    Unasked,
    /// All that have not responded.
    Unanswered,
}

#[derive(Debug)]
pub(super) struct PendingRead {
    pub(super) owner: ReadOwner,
    pub(super) read: Read,
    /// The request of which `read` is a window, if its partition has runs of tombstones.
    pub(super) scan: Option<Box<PartitionScan>>,
    pub(super) tablet: TabletId,
    /// The epoch of the replica set that the responses refer to.
    pub(super) replica_set_epoch: Epoch,
    /// Only the first node in `asked` returns records, and the others return digests. The records
    /// may then lack their values, so they are never used for a repair.
    pub(super) uses_digests: bool,
    pub(super) asked: Nodes,
    /// Selects among equally near replicas.
    rotation: usize,
    pub(super) is_sloppy: bool,
    /// Empty unless the read is sloppy, and too few replicas are available for its level.
    pub(super) substitutes: Substitutes,
    /// Until this time, a read with substitutes waits for every reachable node. Any of them may
    /// have the only copy.
    patience_end_us: u64,
    responses: SmallVec<[ReplicaResponse; 1]>,
    digests: SmallVec<[(NodeId, u64); 1]>,
    /// Set once enough replicas have responded.
    pub(super) merged: Option<MergedResponses>,
    /// The replicas that are known to store the merged records.
    pub(super) holders: Nodes,
    /// The result is complete, but has a value with a TTL and the cluster time is not known yet.
    pub(super) awaits_time: bool,
    pub(super) resend_us: u64,
    pub(super) deadline_us: u64,
    /// Covers the records in `responses`.
    charge: Charge,
}

impl PendingRead {
    #[inline(always)]
    pub(super) fn new(
        cx: &EngineContext<'_>,
        owner: ReadOwner,
        read: Read,
        tablet: TabletId,
        is_sloppy: bool,
    ) -> Self {
        let timeout_us = u64::from(read.timeout_ms) * 1000;
        PendingRead {
            owner,
            scan: None,
            tablet,
            replica_set_epoch: cx.members(tablet).since,
            uses_digests: false,
            asked: Nodes::new(),
            rotation: (cx.now.steady_us / ROTATION_US) as usize,
            is_sloppy,
            substitutes: Substitutes::default(),
            patience_end_us: cx.now.steady_us + PATIENCE_US.min(timeout_us / 2),
            responses: SmallVec::new(),
            digests: SmallVec::new(),
            merged: None,
            holders: Nodes::new(),
            awaits_time: false,
            resend_us: 0,
            deadline_us: cx.now.steady_us + timeout_us,
            charge: cx.budgets.records.empty_charge(),
            read,
        }
    }

    /// Discards all progress, for a new replica set.
    pub(super) fn reset(&mut self, cx: &EngineContext<'_>) {
        self.replica_set_epoch = cx.members(self.tablet).since;
        (self.asked, self.responses, self.holders, self.substitutes) = Default::default();
        (self.merged, self.awaits_time, self.digests) = Default::default();
        self.choose_method(cx);
    }

    /// Uses digests unless the read needs the records of several replicas. A write needs their
    /// superseded operations, and during a move the result is usually written to further replicas.
    pub(super) fn choose_method(&mut self, cx: &EngineContext<'_>) {
        self.uses_digests = matches!(self.owner, ReadOwner::Client(_))
            && cx.members(self.tablet).write_sets().nth(1).is_none();
        if !self.uses_digests {
            self.stop_digests();
        }
    }

    /// Returns true if the read can go on with digests when it asks `targets`.
    pub(super) fn can_use_digests(
        &self,
        cx: &EngineContext<'_>,
        fanout: Fanout,
        targets: &[NodeId],
    ) -> bool {
        let can_respond = |node: &NodeId| match *node == cx.node {
            true => self.asked.is_empty(),
            false => cx.peers.supports(*node, Feature::Digests),
        };
        // A hedge must not depend on the node that has not delivered the records.
        (fanout == Fanout::Minimal || !self.responses.is_empty())
            && self.substitutes.pairs().is_empty()
            && targets.iter().all(can_respond)
    }

    /// Switches to whole records from every replica. Returns true if the read had asked for records
    /// without values. It then needs a new id, so that no such response is taken for whole records.
    pub(super) fn stop_digests(&mut self) -> bool {
        (self.uses_digests, self.merged) = (false, None);
        self.digests.clear();
        self.asked.truncate(1);
        match &mut self.read.target {
            ReadTarget::Span { limits, .. } if limits.reads_heads => limits.reads_heads = false,
            _ => return false,
        }
        (self.asked, self.responses) = Default::default();
        true
    }

    /// Returns what a digest must cover: the keys, or exactly the span of the page that has
    /// arrived. Returns `None` for a scan until then.
    pub(super) fn digest_target(&self) -> Option<ReadTarget> {
        let ReadTarget::Span { span, .. } = &self.read.target else {
            return Some(self.read.target.clone());
        };
        let page = self.responses.first()?;
        let span = match page.until.clone() {
            None => span.clone(),
            Some(start) if self.read.target.is_reverse() => Span { start, end: span.end.clone() },
            end => Span { start: span.start.clone(), end },
        };
        // A replica with more records differs anyway, and need not read them all.
        let count_max = u32::try_from(page.records.len() + 1).unwrap_or(u32::MAX);
        let limits = PageLimits { count_max, ..PageLimits::bytes(PAGE_BYTES_MAX as usize) };
        Some(ReadTarget::Span { span, limits })
    }

    /// Returns the target of a request for records, as far as `node` understands it.
    pub(super) fn target_for(&self, cx: &EngineContext<'_>, node: NodeId) -> ReadTarget {
        let mut target = self.read.target.clone();
        if !cx.peers.supports(node, Feature::Digests) {
            target.keep_only_byte_limit();
        }
        target
    }

    /// Schedules the request to the remaining replicas.
    pub(super) fn schedule_hedge(&mut self, cx: &EngineContext<'_>) {
        let is_wide = matches!(&self.read.target, ReadTarget::Span { span, .. }
            if span.first_token() != span.last_token());
        // A hedge of a read without values starts again with them, which is slower still.
        let is_bulk = self
            .read
            .target
            .page_limits()
            .is_some_and(|limits| !limits.is_short() && (limits.reads_heads || is_wide));
        let bulk_delay_us = cap_queueing_delay_us(BULK_HEDGE_DELAY_US, self.read.timeout_ms);
        self.schedule_resend(cx, if is_bulk { bulk_delay_us } else { HEDGE_DELAY_US });
    }

    /// Schedules the next retransmission, allowing for the current queueing delay.
    pub(super) fn schedule_resend(&mut self, cx: &EngineContext<'_>, after_us: u64) {
        self.resend_us = read_resend_us(cx, after_us, self.read.timeout_ms);
    }

    /// Assigns substitutes if the read is sloppy and needs them. Returns whether the available
    /// nodes satisfy the level. `skips_local` is set if the local replica cannot respond.
    pub(super) fn assign_substitutes(&mut self, cx: &EngineContext<'_>, skips_local: bool) -> bool {
        let (level, replicas) = (self.read.level, cx.members(self.tablet).read);
        let (responses, digests) = (&self.responses, &self.digests);
        let is_up = |node| {
            cx.is_reachable(node)
                || responses.iter().any(|it| it.node == node)
                || digests.iter().any(|it| it.0 == node)
        };
        let is_available = |node| is_up(node) && !(skips_local && node == cx.node);
        if is_satisfied(cx, level, replicas, is_available) {
            return true;
        }
        if self.is_sloppy {
            let is_absent = |node| replicas.contains(&node) && !is_available(node);
            self.substitutes.assign(cx, self.tablet, level, is_absent, is_up);
        }
        is_satisfied(cx, level, replicas, |node| self.substitutes.either(node, is_available))
    }

    /// Returns the number of substitutes that have responded.
    pub(super) fn substitute_count(&self) -> u8 {
        self.responses.iter().filter(|it| self.substitutes.contains(it.node)).count() as u8
    }

    /// Returns the nodes to ask, nearest first.
    pub(super) fn select_targets(
        &self,
        cx: &EngineContext<'_>,
        orders: &mut ReplicaOrders,
        fanout: Fanout,
        skips_local: bool,
    ) -> Nodes {
        let (level, replicas) = (self.read.level, cx.members(self.tablet).read);
        let (pairs, is_reverse) = (self.substitutes.pairs(), self.read.target.is_reverse());
        let mut targets = Nodes::new();
        for &Candidate { node, is_remote } in orders.nearest_first(cx, replicas, self.rotation) {
            if is_remote && level == Level::LocalQuorum || skips_local && node == cx.node {
                continue;
            }
            let is_chosen = |node| targets.contains(&node) || self.asked.contains(&node);
            if fanout == Fanout::Minimal
                && pairs.is_empty()
                && is_satisfied(cx, level, replicas, is_chosen)
            {
                break;
            }
            if self.may_ask(cx, node, fanout, is_reverse) {
                targets.push(node);
            }
        }
        for &(_, substitute) in pairs {
            if self.may_ask(cx, substitute, fanout, is_reverse) {
                targets.push(substitute);
            }
        }
        targets
    }

    fn may_ask(
        &self,
        cx: &EngineContext<'_>,
        node: NodeId,
        fanout: Fanout,
        is_reverse: bool,
    ) -> bool {
        !self.has_responded(node)
            && (fanout == Fanout::Unanswered || !self.asked.contains(&node))
            && (!is_reverse || node == cx.node || cx.peers.supports(node, Feature::Digests))
    }

    pub(super) fn has_responded(&self, node: NodeId) -> bool {
        self.responses.iter().any(|response| response.node == node)
            || self.digests.iter().any(|digest| digest.0 == node)
    }

    pub(super) fn response_count(&self) -> u8 {
        (self.responses.len() + self.digests.len()) as u8
    }

    pub(super) fn add_digest(&mut self, node: NodeId, digest: u64) {
        self.digests.push((node, digest));
    }

    /// Returns whom to ask for records after a digest differed. `unrecorded_count` replicas have
    /// responded without being recorded. A replica that is silent must not delay the read again.
    pub(super) fn fanout_after_mismatch(&self, unrecorded_count: usize) -> Fanout {
        match self.asked.len() > usize::from(self.response_count()) + unrecorded_count {
            true => Fanout::Unanswered,
            false => Fanout::Minimal,
        }
    }

    /// Returns true if every digest equals that of the merged records.
    pub(super) fn digests_match(&self) -> bool {
        if self.digests.is_empty() || planted(Bug::DigestMismatchIgnored) {
            return true;
        }
        let expected = self.merged.as_ref().map(MergedResponses::digest);
        self.digests.iter().all(|(_, digest)| Some(*digest) == expected)
    }

    /// Adds a response. Returns false if it exceeds the memory budget.
    pub(super) fn add_response(&mut self, node: NodeId, (records, until): RecordPage) -> bool {
        self.responses.push(ReplicaResponse { node, records, until });
        self.charge
            .try_grow_to(self.responses.iter().map(|response| size_bytes(&response.records)).sum())
    }

    pub(super) fn has_enough_responses(&self, cx: &EngineContext<'_>) -> bool {
        if self.responses.is_empty() {
            return false;
        }
        let replicas = cx.members(self.tablet).read;
        let has_responded = |node| self.has_responded(node);
        let is_done_waiting = || {
            self.patience_end_us <= cx.now.steady_us
                || self.asked.iter().all(|node| has_responded(*node) || !cx.is_reachable(*node))
        };
        let counts = |node| self.substitutes.either(node, has_responded);
        is_satisfied(cx, self.read.level, replicas, has_responded)
            || self.is_sloppy
                && is_satisfied(cx, self.read.level, replicas, counts)
                && is_done_waiting()
            || planted(Bug::ReadQuorumOfOne)
    }

    /// Merges the responses, and returns the records that each stale replica lacks. Returns `None`
    /// if a record cannot be decoded.
    pub(super) fn merge(
        &mut self,
        cx: &EngineContext<'_>,
    ) -> Option<Vec<(NodeId, DecodedRecords)>> {
        let conflict = cx.keyspace().settings().conflict;
        let merged =
            MergedResponses::new(&self.responses, &self.read.target, conflict, self.uses_digests)?;
        let mut stale = Vec::new();
        if !matches!(self.owner, ReadOwner::PreRead(_))
            && self.responses.len() > 1
            && !planted(Bug::ReadRepairSkipped)
        {
            for response in &self.responses {
                let missing = response.missing(&merged.records);
                if !missing.is_empty() {
                    stale.push((response.node, missing));
                }
            }
        }
        let is_current = |node: &NodeId| stale.iter().all(|(stale, _)| stale != node);
        let responders = self.responses.iter().map(|response| response.node);
        self.holders.clear();
        responders.filter(is_current).for_each(|node| self.holders.push(node));
        self.digests.iter().for_each(|digest| self.holders.push(digest.0));
        self.merged = Some(merged);
        Some(stale)
    }

    /// Returns true if enough replicas store the result for later reads at this level to see it.
    pub(super) fn is_replicated(&self, cx: &EngineContext<'_>) -> bool {
        let holds = |node| self.holders.contains(&node);
        let (level, replicas) = (self.read.level, cx.members(self.tablet));
        if planted(Bug::ReadRepairOneReplicaSet) {
            return is_satisfied(cx, level, replicas.read, holds);
        }
        replicas.write_sets().all(|set| {
            // A set without replicas in this datacenter is never read at `LOCAL_QUORUM`.
            is_satisfied(cx, level, set, holds) || !is_satisfied(cx, level, set, |_| true)
        })
    }

    /// Returns true if the response to the client depends on whether a value has expired.
    pub(super) fn depends_on_time(&self) -> bool {
        let records = self.merged.iter().flat_map(|merged| &merged.records);
        let mut siblings = records.flat_map(|(_, record)| record.siblings());
        matches!(self.owner, ReadOwner::Client(_))
            && siblings.any(|sibling| sibling.expires.is_some())
    }

    /// Builds the client's view of `merged`, without the values that have expired by `wall_ms`.
    pub(super) fn build_page(
        &self,
        cx: &EngineContext<'_>,
        merged: &MergedResponses,
        wall_ms: u64,
    ) -> Page {
        let latest_only = self.read.level == Level::Linearizable
            || cx.keyspace().settings().conflict == Conflict::LastWriterWins;
        let entries = merged.entries(&self.read.target, latest_only, wall_ms);
        Page {
            entries,
            next: merged.until.clone(),
            replica_count: self.response_count(),
            substitute_count: self.substitute_count(),
            version: None,
        }
    }
}
