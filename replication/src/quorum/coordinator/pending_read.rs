//! The state of one coordinated read: which replicas to ask, and how to merge their responses.
//!
//! A read stays within one tablet, a token range with its own replica set. A record may hold
//! several siblings (concurrent values), each identified by a dot (a unique version).

use super::substitutes::Substitutes;
use crate::base::budget::Charge;
use crate::base::ids::{Epoch, NodeId, TabletId};
use crate::base::planted::{Bug, planted};
use crate::engine::{EngineContext, Level, Page, Read, ReadEntry, ReadTarget, RequestId, Value};
use crate::quorum::level::is_satisfied;
use crate::quorum::message::{RecordPage, Records};
use crate::quorum::records::{DecodedRecords, index_of_key, size_bytes};
use crate::quorum::timing::cap_queueing_delay_us;
use crate::store::Key;
use crate::version::{Conflict, Record, Sibling, Watermark};
use bytes::Bytes;
use std::collections::BTreeMap;

/// After this long without enough responses, the remaining replicas are asked too.
const HEDGE_DELAY_US: u64 = 40_000;
/// How long a read with substitutes waits for more responses than its level requires, at most.
const PATIENCE_US: u64 = 1_000_000;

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
struct ReplicaResponse {
    node: NodeId,
    records: Records,
    until: Option<Bytes>,
}

/// The merged responses, which cover the keys below `until`.
#[derive(Debug)]
pub(super) struct MergedResponses {
    pub(super) records: DecodedRecords,
    until: Option<Bytes>,
}

#[derive(Debug)]
pub(super) struct PendingRead {
    pub(super) owner: ReadOwner,
    pub(super) read: Read,
    pub(super) tablet: TabletId,
    /// The epoch of the replica set that the responses refer to.
    pub(super) replica_set_epoch: Epoch,
    pub(super) asked: Vec<NodeId>,
    is_sloppy: bool,
    /// Empty unless the read is sloppy, and too few replicas are available for its level.
    pub(super) substitutes: Substitutes,
    /// Until this time, a read with substitutes waits for every reachable node. Any of them may
    /// have the only copy.
    patience_end_us: u64,
    responses: Vec<ReplicaResponse>,
    /// Set once enough replicas have responded.
    pub(super) merged: Option<MergedResponses>,
    /// The replicas that are known to store the merged records.
    pub(super) holders: Vec<NodeId>,
    /// The result is complete, but has a value with a TTL and the cluster time is not known yet.
    pub(super) awaits_time: bool,
    pub(super) resend_us: u64,
    pub(super) deadline_us: u64,
    /// Covers the records in `responses`.
    charge: Charge,
}

impl PendingRead {
    pub(super) fn new(
        cx: &EngineContext<'_>,
        owner: ReadOwner,
        read: Read,
        tablet: TabletId,
        is_sloppy: bool,
    ) -> Self {
        let timeout_us = u64::from(read.timeout_ms) * 1000;
        let mut pending = PendingRead {
            owner,
            tablet,
            replica_set_epoch: cx.members(tablet).since,
            asked: Vec::new(),
            is_sloppy,
            substitutes: Substitutes::default(),
            patience_end_us: cx.now.steady_us + PATIENCE_US.min(timeout_us / 2),
            responses: Vec::new(),
            merged: None,
            holders: Vec::new(),
            awaits_time: false,
            resend_us: 0,
            deadline_us: cx.now.steady_us + timeout_us,
            charge: cx.budgets.records.empty_charge(),
            read,
        };
        pending.schedule_resend(cx, HEDGE_DELAY_US);
        pending
    }

    /// Discards all progress, for a new replica set.
    pub(super) fn reset(&mut self, cx: &EngineContext<'_>) {
        self.replica_set_epoch = cx.members(self.tablet).since;
        (self.asked, self.responses, self.holders, self.substitutes) = Default::default();
        (self.merged, self.awaits_time) = (None, false);
    }

    /// Schedules the next retransmission, allowing for the current queueing delay.
    pub(super) fn schedule_resend(&mut self, cx: &EngineContext<'_>, after_us: u64) {
        let delay_us = cap_queueing_delay_us(cx.budgets.read_delay_us(), self.read.timeout_ms);
        self.resend_us = cx.now.steady_us + after_us + delay_us;
    }

    /// Assigns substitutes if the read is sloppy and needs them. Returns whether the available
    /// nodes satisfy the level. `skips_local` is set if the local replica cannot respond.
    pub(super) fn assign_substitutes(&mut self, cx: &EngineContext<'_>, skips_local: bool) -> bool {
        let (level, replicas) = (self.read.level, cx.members(self.tablet).read);
        let responses = &self.responses;
        let is_up = |node| cx.is_reachable(node) || responses.iter().any(|it| it.node == node);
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

    /// Returns the nodes to ask, nearest first. `id` spreads the load over equally near ones.
    pub(super) fn select_targets(
        &self,
        cx: &EngineContext<'_>,
        id: u64,
        fanout: Fanout,
        skips_local: bool,
    ) -> Vec<NodeId> {
        let mut candidates = cx.members(self.tablet).read.to_vec();
        if skips_local {
            candidates.retain(|node| *node != cx.node);
        }
        if self.read.level == Level::LocalQuorum {
            candidates.retain(|node| cx.is_in_same_datacenter(*node));
        }
        let start_index = id as usize % candidates.len().max(1);
        candidates.rotate_left(start_index);
        candidates.sort_by_key(|node| {
            (*node != cx.node, !cx.is_reachable(*node), !cx.is_in_same_datacenter(*node))
        });
        let pairs = self.substitutes.pairs();
        candidates.extend(pairs.iter().map(|(_, substitute)| substitute));
        let mut targets: Vec<NodeId> = Vec::new();
        for node in &candidates {
            if fanout == Fanout::Minimal
                && pairs.is_empty()
                && is_satisfied(cx, self.read.level, &candidates, |node| targets.contains(&node))
            {
                break;
            }
            let is_skipped =
                self.has_responded(*node) || fanout == Fanout::Unasked && self.asked.contains(node);
            if !is_skipped {
                targets.push(*node);
            }
        }
        targets
    }

    pub(super) fn has_responded(&self, node: NodeId) -> bool {
        self.responses.iter().any(|response| response.node == node)
    }

    pub(super) fn response_count(&self) -> u8 {
        self.responses.len() as u8
    }

    /// Adds a response. Returns false if it exceeds the memory budget.
    pub(super) fn add_response(&mut self, node: NodeId, (records, until): RecordPage) -> bool {
        self.responses.push(ReplicaResponse { node, records, until });
        self.charge
            .try_grow_to(self.responses.iter().map(|response| size_bytes(&response.records)).sum())
    }

    pub(super) fn has_enough_responses(&self, cx: &EngineContext<'_>) -> bool {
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
        let merged = merge_responses(&self.responses, cx.keyspace().settings().conflict)?;
        let mut stale = Vec::new();
        if !matches!(self.owner, ReadOwner::PreRead(_))
            && self.responses.len() > 1
            && !planted(Bug::ReadRepairSkipped)
        {
            for response in &self.responses {
                let missing = missing_from(response, &merged.records);
                if !missing.is_empty() {
                    stale.push((response.node, missing));
                }
            }
        }
        let is_current = |node: &NodeId| stale.iter().all(|(stale, _)| stale != node);
        self.holders =
            self.responses.iter().map(|response| response.node).filter(is_current).collect();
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
        merged: MergedResponses,
        wall_ms: u64,
    ) -> Page {
        let MergedResponses { records, until } = merged;
        let latest_only = self.read.level == Level::Linearizable
            || cx.keyspace().settings().conflict == Conflict::LastWriterWins;
        let view = |key: Key, record: &Record| client_view(key, record, latest_only, wall_ms);
        let entries = match &self.read.what {
            ReadTarget::Keys(keys) => keys
                .iter()
                .map(|key| match index_of_key(&records, key.stored()) {
                    Some(index) => view(key.clone(), &records[index].1),
                    None => view(key.clone(), &Record::default()),
                })
                .collect(),
            ReadTarget::Span { .. } => records
                .iter()
                .filter_map(|(key, record)| {
                    let entry = view(Key::from_stored(key.clone()).ok()?, record);
                    (!entry.values.is_empty()).then_some(entry)
                })
                .collect(),
        };
        Page { entries, next: until, replica_count: self.response_count() }
    }
}

/// Merges the records in the key range that all responses cover.
fn merge_responses(responses: &[ReplicaResponse], conflict: Conflict) -> Option<MergedResponses> {
    let until = responses.iter().filter_map(|response| response.until.clone()).min();
    let mut merged: BTreeMap<Bytes, (Bytes, Record)> = BTreeMap::new();
    for (key, bytes) in responses.iter().flat_map(|response| &response.records) {
        if until.as_ref().is_some_and(|until| key >= until) {
            continue;
        }
        match merged.get_mut(key) {
            Some((first_encoding, _)) if first_encoding == bytes => {}
            Some((_, record)) => {
                record.merge(
                    &Record::decode(bytes).ok()?,
                    conflict,
                    &Watermark::NONE,
                    &Watermark::NONE,
                );
            }
            None => {
                merged.insert(key.clone(), (bytes.clone(), Record::decode(bytes).ok()?));
            }
        }
    }
    let records = merged.into_iter().map(|(key, (_, record))| (key, record)).collect();
    Some(MergedResponses { records, until })
}

/// Returns the merged records that a replica lacks or has in another version.
fn missing_from(response: &ReplicaResponse, merged: &[(Bytes, Record)]) -> DecodedRecords {
    let is_missing = |(key, record): &&(Bytes, Record)| {
        let index = index_of_key(&response.records, key);
        let stored = index.and_then(|index| Record::decode(&response.records[index].1).ok());
        stored.is_none_or(|stored| !stored.is_same_version(record))
    };
    merged.iter().filter(is_missing).cloned().collect()
}

/// Returns the live values of a record, or only the latest one.
fn client_view(key: Key, record: &Record, latest_only: bool, wall_ms: u64) -> ReadEntry {
    let value = |sibling: &Sibling| {
        let value = sibling.value.clone()?;
        Some(Value { value, time: sibling.time, expires: sibling.expires })
    };
    let values = if latest_only {
        let latest = record.latest().filter(|sibling| sibling.is_live(wall_ms));
        latest.and_then(value).into_iter().collect()
    } else {
        record.live(wall_ms).into_iter().filter_map(value).collect()
    };
    let time = record.latest().map(|sibling| sibling.time).unwrap_or_default();
    ReadEntry { key, values, seen: record.causal_context(), time }
}
