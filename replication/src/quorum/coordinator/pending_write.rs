//! The state of one coordinated write, and the rules for when it succeeds, fails and ends.
//!
//! Each entry of a write gets a dot (a unique version), and replaces the values that its causal
//! context (`Entry::seen`) covers. Other values remain as siblings.
//!
//! A *blind* write has no causal context and must overwrite all earlier values, including those
//! that the coordinator lacks. So replicas report the siblings that they hold. If any of them is
//! earlier, the write is sent once more with a context that covers it, before the client gets a
//! response. This overwrites every value that a majority held when the write began, because at
//! least one responding replica has it.

use super::admission::overhead_bytes;
use super::full_disks::FullDisks;
use super::origin::Origin;
use super::sloppy_write::SloppyWrite;
use crate::base::budget::Charge;
use crate::base::ids::{Epoch, NodeId, TabletId};
use crate::base::planted::{Bug, planted};
use crate::protocol::EngineContext;
use crate::quorum::level::{intersects_quorums, is_satisfied};
use crate::quorum::message::{Message, Records, StoreStatus};
use crate::quorum::records::{index_of_key, size_bytes};
use crate::quorum::replica::PreparedWrite;
use crate::quorum::timing::{RESEND_US, cap_queueing_delay_us};
use crate::quorum::wire::{WriteFlags, put_replicate, put_replicate_if};
use crate::request::{Contexts, Level, RequestError, Write, WriteReceipt};
use crate::version::{Actor, Conflict, Record};
use bytes::Bytes;
use smallvec::SmallVec;
use std::sync::Arc;

/// A replica's response to the records of a write.
#[derive(Debug)]
pub(crate) struct Ack {
    pub(crate) node: NodeId,
    pub(crate) status: StoreStatus,
    /// See [`Message::Replicated`].
    pub(crate) siblings: Option<Records>,
    /// The node stored the records as a substitute.
    pub(crate) is_held: bool,
}

impl Ack {
    pub(super) fn local(cx: &EngineContext<'_>, status: StoreStatus, is_held: bool) -> Ack {
        Ack { node: cx.node, status, siblings: Some(Records::new()), is_held }
    }
}

/// Whether a write has reached its consistency level.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum LevelStatus {
    Undecided,
    Reached,
    /// Too many replicas have failed.
    Impossible,
}

#[derive(Debug)]
pub(super) struct PendingWrite {
    /// `None` once the response was sent.
    pub(super) origin: Option<Origin>,
    pub(super) write: Arc<Write>,
    /// Each entry has its own operation id.
    pub(super) is_group: bool,
    pub(super) tablet: TabletId,
    /// The epoch of the replica set that the acknowledgements refer to.
    pub(super) replica_set_epoch: Epoch,
    /// `None` for a strict write.
    pub(super) sloppy: Option<Box<SloppyWrite>>,
    /// Empty until the write has its dots.
    pub(super) prepared: PreparedWrite,
    /// Replicas that acknowledged the write, and whether each has synced it.
    acks: SmallVec<[(NodeId, bool); 3]>,
    /// Replicas that could not store the write.
    pub(super) failed_replicas: Vec<NodeId>,
    is_superseded: bool,
    /// The write is blind and was not yet resent to cover siblings.
    is_blind: bool,
    /// The siblings that replicas reported.
    siblings: Vec<(Bytes, Bytes)>,
    /// Replicas that could not report their siblings.
    siblings_unknown: Vec<NodeId>,
    pub(super) arrived_us: u64,
    pub(super) deadline_us: u64,
    pub(super) resend_us: u64,
    /// Memory charged to the write budget at first, and to the straggler budget once
    /// `is_straggling` is set.
    charge: Charge,
    is_straggling: bool,
}

impl PendingWrite {
    #[inline(always)]
    pub(super) fn new(
        cx: &EngineContext<'_>,
        origin: Origin,
        write: Arc<Write>,
        tablet: TabletId,
        charge: Charge,
        sloppy: Option<Box<SloppyWrite>>,
    ) -> PendingWrite {
        // Last-writer-wins has no siblings, and a linearizable write reads them beforehand.
        let is_blind = cx.keyspace().settings().conflict == Conflict::Siblings
            && write.level != Level::Linearizable
            && write.entries.iter().any(|entry| entry.seen.is_none())
            && !planted(Bug::BlindWriteKeepsSiblings);
        let now_us = cx.now.steady_us;
        let delay_us = cap_queueing_delay_us(cx.budgets.write_delay_us(), write.timeout_ms);
        PendingWrite {
            origin: Some(origin),
            is_group: matches!(origin, Origin::Group(_)),
            tablet,
            replica_set_epoch: cx.members(tablet).since,
            sloppy,
            prepared: PreparedWrite::default(),
            acks: SmallVec::new(),
            failed_replicas: Vec::new(),
            is_superseded: false,
            is_blind,
            siblings: Vec::new(),
            siblings_unknown: Vec::new(),
            arrived_us: now_us,
            deadline_us: now_us + u64::from(write.timeout_ms) * 1000,
            resend_us: now_us + RESEND_US + delay_us,
            write,
            charge,
            is_straggling: false,
        }
    }

    pub(super) fn has_dots(&self) -> bool {
        !self.prepared.records.is_empty()
    }

    /// Returns the stored keys, possibly twice. A straggler has only its records left.
    pub(super) fn keys(&self) -> impl Iterator<Item = &Bytes> {
        let entries = self.write.entries.iter().map(|entry| entry.key.stored());
        entries.chain(self.prepared.records.iter().map(|(key, _)| key))
    }

    /// Returns the role in which this node coordinates the write.
    pub(super) fn actor(&self) -> Actor {
        match &self.sloppy {
            None => Actor::Strict,
            Some(sloppy) if sloppy.is_on_substitute => Actor::Substitute,
            Some(_) => Actor::Sloppy,
        }
    }

    pub(super) fn is_substitute(&self, node: NodeId) -> bool {
        self.sloppy.as_ref().is_some_and(|sloppy| sloppy.substitutes.contains(node))
    }

    /// Returns the number of substitutes that have acknowledged the write.
    pub(super) fn substitute_count(&self) -> u8 {
        let Some(sloppy) = &self.sloppy else { return 0 };
        self.acks.iter().filter(|ack| sloppy.substitutes.contains(ack.0)).count() as u8
    }

    /// Finds substitutes for the nodes that have failed since the last call, while the client
    /// waits. Returns true if there is a new one to send the write to.
    pub(super) fn assign_substitutes(
        &mut self,
        cx: &EngineContext<'_>,
        full_disks: &FullDisks,
    ) -> bool {
        let Some(sloppy) = self.sloppy.as_mut().filter(|_| self.origin.is_some()) else {
            return false;
        };
        let outcome = |node| match self.acks.iter().any(|ack| ack.0 == node) {
            true => Some(true),
            false => self.failed_replicas.contains(&node).then_some(false),
        };
        sloppy.assign(cx, full_disks, (self.tablet, self.write.level), outcome)
    }

    /// Returns the replicas that the write is sent to.
    fn replicas<'a>(&self, cx: &EngineContext<'a>) -> impl Iterator<Item = NodeId> + use<'a> {
        let is_sent = self.actor() != Actor::Substitute;
        cx.members(self.tablet).all().filter(move |_| is_sent)
    }

    fn substitute_pairs(&self) -> &[(NodeId, NodeId)] {
        self.sloppy.as_ref().map_or(&[], |sloppy| sloppy.substitutes.pairs())
    }

    /// Accounts for the prepared records. With their siblings, they can far exceed the write.
    pub(super) fn charge_records(&mut self) {
        self.charge.grow_to(size_bytes(&self.prepared.records));
    }

    /// Sends the records to the reachable replicas and substitutes that have not acknowledged them.
    pub(super) fn send(&mut self, cx: &mut EngineContext<'_>, id: u64) {
        if !self.has_dots() {
            return;
        }
        // A replica that could not report its siblings may be able to by now.
        let is_done = |node: NodeId| {
            self.is_acked_by(node) && !(self.is_blind && self.siblings_unknown.contains(&node))
        };
        if let Some(sloppy) = &self.sloppy {
            for &(replica, node) in sloppy.substitutes.pairs() {
                if node != cx.node && !is_done(node) {
                    let (records, terms) = (self.prepared.records.clone(), sloppy.terms(replica));
                    let (is_synced, is_blind) = (self.write.is_synced, self.is_blind);
                    cx.send(
                        node,
                        &Message::Hold { id, records, terms, is_synced, is_blind }.encode(),
                    );
                }
            }
        }
        if cx.members(self.tablet).any(|node| node != cx.node) {
            let mut targets = SmallVec::<[NodeId; 4]>::new();
            self.replicas(cx).for_each(|node| {
                if node != cx.node && !is_done(node) && cx.is_reachable(node) {
                    targets.push(node);
                }
            });
            let flags = WriteFlags { is_synced: self.write.is_synced, is_blind: self.is_blind };
            let PreparedWrite { records, transitions, .. } = &self.prepared;
            cx.send_all(targets.iter().copied(), |bytes| match transitions.is_empty() {
                true => put_replicate(bytes, id, flags, None, records),
                false => put_replicate_if(bytes, id, flags, records, transitions),
            });
        }
        let delay_us = match self.origin {
            Some(_) => cap_queueing_delay_us(cx.budgets.write_delay_us(), self.write.timeout_ms),
            None => cx.budgets.straggler_delay_us(),
        };
        self.resend_us = cx.now.steady_us + RESEND_US + delay_us;
    }

    #[inline(always)]
    pub(super) fn record_ack(&mut self, Ack { node, status, siblings, is_held }: Ack) {
        if is_held != self.is_substitute(node) {
            // The node has had another role in this write.
            return;
        }
        match siblings {
            Some(siblings) if status.is_stored() => {
                if !siblings.is_empty() {
                    self.siblings.extend(siblings);
                }
                if !self.siblings_unknown.is_empty() {
                    self.siblings_unknown.retain(|other| *other != node);
                }
            }
            Some(_) => {}
            None => self.siblings_unknown.push(node),
        }
        match status {
            StoreStatus::Stored { is_synced, is_superseded } => {
                self.is_superseded |= is_superseded;
                if !self.is_acked_by(node) {
                    self.acks.push((node, is_synced));
                }
            }
            StoreStatus::NoSpace | StoreStatus::Failed => self.failed_replicas.push(node),
        }
    }

    pub(super) fn is_acked_by(&self, node: NodeId) -> bool {
        self.acks.iter().any(|ack| ack.0 == node)
    }

    pub(super) fn ack_count(&self) -> u8 {
        self.acks.len() as u8
    }

    pub(super) fn discard_ack(&mut self, node: NodeId) {
        self.acks.retain(|ack| ack.0 != node);
    }

    pub(super) fn discard_responses(&mut self) {
        self.acks.clear();
        self.failed_replicas.clear();
    }

    /// Returns true if `node` has stored the write as durably as the client requested.
    fn counts_toward_level(&self, cx: &EngineContext<'_>, node: NodeId) -> bool {
        self.acks.iter().any(|ack| ack.0 == node && (ack.1 || !self.write.is_synced))
            || planted(Bug::HintCountsAsAck) && !cx.is_reachable(node)
    }

    pub(super) fn level_status(&self, cx: &EngineContext<'_>) -> LevelStatus {
        let (replicas, level) = (cx.members(self.tablet), self.write.level);
        let is_reached = |predicate: &dyn Fn(NodeId) -> bool| {
            let counts = |replica| match &self.sloppy {
                Some(sloppy) => sloppy.substitutes.either(replica, predicate),
                None => predicate(replica),
            };
            replicas.write_sets().all(|set| is_satisfied(cx, level, set, counts))
        };
        let has_reported =
            |node| self.counts_toward_level(cx, node) && !self.siblings_unknown.contains(&node);
        let knows_siblings = || {
            !self.is_blind
                || self.siblings_unknown.is_empty()
                || is_reached(&has_reported)
                || replicas.write_sets().all(|set| intersects_quorums(level, set, has_reported))
        };
        if is_reached(&|node| self.counts_toward_level(cx, node)) && knows_siblings()
            || planted(Bug::WriteQuorumOfOne) && !self.acks.is_empty()
        {
            LevelStatus::Reached
        } else if !self.failed_replicas.is_empty()
            && !is_reached(&|node| {
                // A sloppy write gave up on the unavailable replicas when it chose substitutes.
                let is_awaited = self.sloppy.is_none()
                    || self.is_substitute(node)
                    || self.replicas(cx).any(|it| it == node && cx.is_reachable(it));
                self.is_acked_by(node) || is_awaited && !self.failed_replicas.contains(&node)
            })
        {
            LevelStatus::Impossible
        } else {
            LevelStatus::Undecided
        }
    }

    /// Extends a blind write's context to cover the earlier siblings that replicas reported.
    /// Returns true if that changed the records, which then have to be replicated again.
    pub(super) fn cover_siblings(&mut self) -> bool {
        if self.siblings.is_empty() {
            return false;
        }
        let mut siblings = std::mem::take(&mut self.siblings);
        if !std::mem::take(&mut self.is_blind) {
            return false;
        }
        let (write, mut is_changed) = (&self.write, false);
        tiny_sort::stable::sort_by(&mut siblings, |a, b| a.0.cmp(&b.0));
        for (index, entry) in write.entries.iter().enumerate().filter(|it| it.1.seen.is_none()) {
            let key = entry.key.stored();
            let Some(position) = index_of_key(&self.prepared.records, key) else { continue };
            let encoded = &mut self.prepared.records[position].1;
            let mut record = Record::decode(encoded).expect("this node encoded the record");
            let reported = siblings[siblings.partition_point(|it| it.0 < *key)..].iter();
            let reported = reported.take_while(|reported| reported.0 == *key);
            let (operation, mut has_earlier) = (write.operation_of(index, self.is_group), false);
            for reported in reported.filter_map(|(_, bytes)| Record::decode(bytes).ok()) {
                has_earlier |= record.replace_earlier(operation, &reported);
            }
            if has_earlier {
                is_changed = true;
                *encoded = Bytes::from(record.encode());
                if let Some(context) = self.prepared.contexts.get_mut(index) {
                    *context = record.causal_context_for_writer(operation, || None);
                }
            }
        }
        if is_changed {
            self.discard_responses();
            self.prepared.transitions.clear();
        }
        is_changed
    }

    /// Returns true if the response was sent and no replica is worth waiting for. If the response
    /// was sent but slow replicas remain, a locally stored write moves to the straggler budget.
    pub(super) fn try_finish(&mut self, cx: &EngineContext<'_>) -> bool {
        if self.origin.is_some() {
            return false;
        }
        self.is_blind = false;
        let replicas = cx.members(self.tablet);
        let is_stored_here = self.is_acked_by(cx.node);
        let is_awaited = |node| !self.counts_toward_level(cx, node) && cx.is_reachable(node);
        let has_stragglers = self.actor() != Actor::Substitute && replicas.any(is_awaited)
            || self.substitute_pairs().iter().any(|(_, substitute)| is_awaited(*substitute));
        (is_stored_here || !replicas.contains(cx.node))
            && (!has_stragglers || is_stored_here && !self.keep_for_stragglers(cx))
    }

    /// Moves the write to the straggler budget after its response, so that a slow replica does not
    /// hold up new writes. Returns false if that budget is exhausted: the replica then gets a hint
    /// instead.
    fn keep_for_stragglers(&mut self, cx: &EngineContext<'_>) -> bool {
        if self.is_straggling {
            return true;
        }
        // Retransmissions need only the encoded records.
        if let Some(write) = Arc::get_mut(&mut self.write) {
            write.entries = Vec::new();
        }
        let bytes =
            overhead_bytes(self.prepared.records.len()) + size_bytes(&self.prepared.records);
        let Some(charge) = cx.budgets.stragglers.try_charge(bytes) else { return false };
        (self.charge, self.is_straggling) = (charge, true);
        true
    }

    /// Looks for an earlier attempt of this write in `records`, which the replicas in `holders`
    /// store. Returns its receipt if found. Otherwise the outcome is unknown, because that attempt
    /// may still be in flight.
    pub(super) fn find_earlier_attempt(
        &mut self,
        cx: &EngineContext<'_>,
        records: &[(Bytes, Record)],
        holders: &[NodeId],
    ) -> Result<WriteReceipt, RequestError> {
        let operation = self.write.operation;
        let contexts = self.write.entries.iter().map(|entry| {
            let record = &records[index_of_key(records, entry.key.stored())?].1;
            record.find_operation(operation)?;
            Some(record.causal_context_for_writer(operation, || entry.seen.clone()))
        });
        let contexts: Option<Contexts> = contexts.collect();
        self.prepared.contexts =
            contexts.ok_or(RequestError::Unknown { operation, acknowledged: 0 })?;
        let latest = records.iter().filter_map(|(_, record)| record.latest());
        self.prepared.time = latest.map(|sibling| sibling.time).max().unwrap_or_default();
        // If the write is to be synced, the read has already waited for that.
        self.acks = holders.iter().map(|node| (*node, self.write.is_synced)).collect();
        Ok(self.take_receipt(cx))
    }

    /// Builds the receipt, which takes the causal contexts.
    #[inline(always)]
    pub(super) fn take_receipt(&mut self, cx: &EngineContext<'_>) -> WriteReceipt {
        let rack_count = match self.acks[..] {
            [(node, _)] if node == cx.node => 1,
            _ => cx.cluster.rack_count(self.acks.iter().map(|ack| ack.0)),
        };
        WriteReceipt {
            seen: std::mem::take(&mut self.prepared.contexts),
            replica_count: self.ack_count(),
            rack_count,
            synced_count: self.acks.iter().filter(|ack| ack.1).count() as u8,
            is_deferred: false,
            is_superseded: self.is_superseded,
            time: self.prepared.time,
            substitute_count: self.substitute_count(),
            version: None,
        }
    }
}
