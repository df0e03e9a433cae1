//! Hinted handoff: a coordinator records the writes that a replica missed, and delivers them later.
//!
//! A hint holds a key and no value. Delivery sends the key's latest record, however often it was
//! written in between. Hints are limited in bytes per node. Beyond the limit only the key's tablet
//! (token range) is recorded, and a Merkle tree exchange repairs it. Hints never fail a client's
//! write. If one is lost, for example in a crash, the next repair round makes up for it.
//!
//! All shards keep their hints in one key range, and each delivers those of its own tablets. A hint
//! from before a split belongs to the shard of the first tablet in its range.

use crate::base::id_table::IdTable;
use crate::base::ids::{NodeId, RangeId, TabletId};
use crate::protocol::EngineContext;
use crate::quorum::exchange_request::{ExchangeOwner, ExchangeRequest};
use crate::quorum::io::{Io, StoreCalls};
use crate::quorum::message::{Message, Records};
use crate::quorum::peer_requests::{CompletedRequest, Requester};
use crate::quorum::records::tablet_of;
use crate::quorum::split::{has_split, range_of_tablet, tablets_of_range};
use crate::quorum::system_keys::{self, HintTarget};
use crate::storage::{Change, ColumnFamily, PageLimits, StoreRequest, StoreResponse, StoreResult};
use crate::version::to_wire;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};

/// The maximum total size of the key hints for one node.
const HINT_BYTES_MAX: usize = 64 << 20;
/// The size of the hints that are read for one delivery.
const PAGE_BYTES: usize = 16 << 10;
/// The size of the records in one delivery. The last record may exceed it.
const MESSAGE_BYTES: usize = 1 << 20;
/// How many records the first delivery reads. Later ones adapt to the record size.
const INITIAL_KEY_COUNT: usize = 16;
/// Pause after a failed delivery.
const RETRY_US: u64 = 1_000_000;

/// The continuation of a store call.
#[derive(Debug)]
pub(crate) enum HintCall {
    /// Reads a page of a node's hints.
    Scan(NodeId),
    /// Reads the records under `keys`. `hints` holds the matching system keys.
    Records { node: NodeId, hints: Vec<Bytes>, keys: Vec<Bytes> },
    /// Replaces a tablet hint from before a split by those of the tablets in its range.
    Divide(NodeId, RangeId),
}

impl HintCall {
    fn node(&self) -> NodeId {
        let (HintCall::Scan(node) | HintCall::Records { node, .. } | HintCall::Divide(node, _)) =
            self;
        *node
    }
}

/// The hints for one node.
#[derive(Debug, Default)]
struct Backlog {
    /// The bytes stored since this process started, minus those delivered.
    bytes: usize,
    /// This shard has no hints for ranges below this id.
    first_range: u32,
    is_delivering: bool,
    next_attempt_us: u64,
    /// Hints that were stored during the current delivery. It must not delete them.
    renewed: BTreeSet<Bytes>,
    /// How many records the next delivery reads, once their size is known.
    key_count: Option<usize>,
}

impl Backlog {
    fn scan(&self, cx: &EngineContext<'_>, node: NodeId) -> StoreRequest {
        let span = system_keys::hints_from(cx.id, node, RangeId(self.first_range));
        StoreRequest::Scan(ColumnFamily::System, span, PageLimits::bytes(PAGE_BYTES))
    }

    /// Removes the hints of other shards from a page, and makes the next scan skip the leading
    /// ones.
    fn skip_other_shards(&mut self, cx: &EngineContext<'_>, entries: &mut Records) {
        let range_of = |hint: &Bytes| system_keys::parse_hint(hint).map(|(_, range, _)| range);
        let after_page = entries.last().and_then(|(hint, _)| Some(range_of(hint)?.0 + 1));
        let first_tablet = |hint: &Bytes| tablets_of_range(cx, range_of(hint)?).next();
        entries.retain(|(hint, _)| first_tablet(hint).is_none_or(|tablet| cx.owns(tablet)));
        let next = entries.first().map_or(after_page, |(hint, _)| Some(range_of(hint)?.0));
        let renewed = self.renewed.first().and_then(range_of).map_or(u32::MAX, |range| range.0);
        self.first_range = next.unwrap_or(self.first_range).min(renewed);
    }
}

/// The hints that this node holds for other replicas.
#[derive(Debug, Default)]
pub(crate) struct Hints {
    backlogs: BTreeMap<NodeId, Backlog>,
    pub(super) calls: StoreCalls<HintCall>,
    /// The hints that are being delivered, by the id of the peer request.
    in_flight: IdTable<Vec<Bytes>>,
    pub(crate) stored_count: u64,
    pub(crate) delivered_count: u64,
}

impl Hints {
    /// Records that each of `nodes` has missed the keys of `records`.
    pub(crate) fn store(
        &mut self,
        io: &mut Io<'_, '_>,
        nodes: &[NodeId],
        tablet: TabletId,
        records: &Records,
    ) {
        let range = range_of_tablet(io.cx, tablet);
        for &node in nodes {
            let backlog = self.backlogs.entry(node).or_default();
            backlog.first_range = backlog.first_range.min(range.0);
            let mut changes = Vec::new();
            for (key, _) in records {
                let target = match backlog.bytes < HINT_BYTES_MAX / io.cx.engine_count() {
                    true => HintTarget::Key(key.clone()),
                    false => HintTarget::Tablet,
                };
                let hint = system_keys::hint(io.cx.id, node, range, &target);
                backlog.bytes += hint.len();
                if backlog.is_delivering {
                    backlog.renewed.insert(hint.clone());
                }
                changes.push(Change::Put(ColumnFamily::System, hint, Bytes::new()));
                self.stored_count += 1;
            }
            io.write_detached(changes);
        }
    }

    /// Schedules the delivery of hints that an earlier process stored for `node`.
    pub(crate) fn restore(&mut self, node: NodeId) {
        self.backlogs.entry(node).or_default();
    }

    /// Ends the deliveries that wait for a peer, whose requests and exchanges a split abandons.
    pub(super) fn on_split(&mut self) {
        self.in_flight = IdTable::default();
        for node in Vec::from_iter(self.backlogs.keys().copied()) {
            if self.calls.iter().all(|call| call.node() != node) {
                self.end_delivery(node);
            }
        }
    }

    /// Makes the next scans find the hints that [`HintCall::Divide`] has stored for this shard.
    fn accept_passed(&mut self, cx: &EngineContext<'_>) {
        if let Some(nodes) = cx.shared.passed_hints().get_mut(&(cx.id, cx.shard.index)) {
            nodes.retain(|node| {
                let backlog = self.backlogs.entry(*node).or_default();
                if !backlog.is_delivering {
                    backlog.first_range = 0;
                }
                backlog.is_delivering
            });
        }
    }

    /// Starts the deliveries that are due.
    pub(crate) fn tick(&mut self, io: &mut Io<'_, '_>) {
        if has_split(io.cx) {
            self.accept_passed(io.cx);
        }
        for (&node, backlog) in &mut self.backlogs {
            // The hints of a removed node are scanned too, in order to delete them.
            let can_drain = || io.cx.is_reachable(node) || io.cx.cluster.node(node).is_none();
            if !backlog.is_delivering
                && backlog.next_attempt_us <= io.cx.now.steady_us
                && can_drain()
            {
                backlog.is_delivering = true;
                self.calls.issue(io, HintCall::Scan(node), backlog.scan(io.cx, node));
            }
        }
    }

    /// Continues a delivery. Returns the exchange that a tablet hint requires.
    pub(super) fn on_store_reply(
        &mut self,
        io: &mut Io<'_, '_>,
        call: HintCall,
        reply: StoreResult,
    ) -> Option<ExchangeRequest> {
        match (call, reply) {
            (HintCall::Scan(node), Ok(StoreResponse::Page { entries, .. })) => {
                return self.on_page(io, node, entries.into());
            }
            (HintCall::Records { node, hints, keys }, Ok(StoreResponse::Values(values))) => {
                self.send(io, node, hints, keys, values.into_vec())
            }
            (HintCall::Divide(node, range), Ok(_)) => {
                let mut passed = io.cx.shared.passed_hints();
                for tablet in tablets_of_range(io.cx, range) {
                    passed.entry((io.cx.id, io.cx.shard_of(tablet))).or_default().insert(node);
                }
                self.end_delivery(node);
            }
            (call, _) => self.back_off(io.cx, call.node()),
        }
        None
    }

    fn on_page(
        &mut self,
        io: &mut Io<'_, '_>,
        node: NodeId,
        mut entries: Records,
    ) -> Option<ExchangeRequest> {
        let backlog = self.backlogs.get_mut(&node)?;
        let is_end = entries.is_empty();
        backlog.skip_other_shards(io.cx, &mut entries);
        // Hints that were stored after the scan was issued are still pending.
        if entries.is_empty() && backlog.renewed.is_empty() {
            match is_end {
                true => drop(self.backlogs.remove(&node)),
                false => self.calls.issue(io, HintCall::Scan(node), backlog.scan(io.cx, node)),
            }
            return None;
        }
        // A hint is obsolete once either node has left the replica set. The migration carried over
        // the missed writes.
        let is_shared = |tablet| {
            let replicas = io.cx.members(tablet);
            replicas.contains(node) && replicas.contains(io.cx.node)
        };
        let (mut hints, mut keys, mut obsolete) = (Vec::new(), Vec::new(), Vec::new());
        for (hint, _) in entries {
            match system_keys::parse_hint(&hint) {
                Some((_, _, HintTarget::Key(key))) if is_shared(tablet_of(io.cx, &key)) => {
                    keys.push(key);
                    hints.push(hint);
                }
                // A tablet hint is handled first, and on its own.
                Some((_, range, HintTarget::Tablet))
                    if tablets_of_range(io.cx, range).any(is_shared) =>
                {
                    return self.on_tablet_hint(io, node, range, hint);
                }
                _ => obsolete.push(hint),
            }
        }
        if !obsolete.is_empty() {
            self.delete(io, node, obsolete);
        }
        if keys.is_empty() {
            self.end_delivery(node);
            return None;
        }
        let key_count = self
            .backlogs
            .get(&node)
            .and_then(|backlog| backlog.key_count)
            .unwrap_or(INITIAL_KEY_COUNT);
        keys.truncate(key_count);
        hints.truncate(key_count);
        let call = StoreRequest::read(ColumnFamily::Records(io.cx.id), keys.clone().into());
        self.calls.issue(io, HintCall::Records { node, hints, keys }, call);
        None
    }

    /// Returns the exchange for a tablet hint, or divides the hint if its range has split.
    fn on_tablet_hint(
        &mut self,
        io: &mut Io<'_, '_>,
        node: NodeId,
        range: RangeId,
        hint: Bytes,
    ) -> Option<ExchangeRequest> {
        let mut tablets = tablets_of_range(io.cx, range);
        if tablets.len() == 1 {
            return Some(ExchangeRequest {
                tablet: tablets.next()?,
                peer: node,
                owner: ExchangeOwner::Hint(hint),
            });
        }
        let mut changes = vec![Change::Delete(ColumnFamily::System, hint)];
        for tablet in tablets {
            let key = system_keys::hint(
                io.cx.id,
                node,
                range_of_tablet(io.cx, tablet),
                &HintTarget::Tablet,
            );
            changes.push(Change::Put(ColumnFamily::System, key, Bytes::new()));
        }
        self.calls.issue(io, HintCall::Divide(node, range), StoreRequest::write(changes, false));
        None
    }

    /// Sends as many of the hinted records as fit into one message.
    fn send(
        &mut self,
        io: &mut Io<'_, '_>,
        node: NodeId,
        mut hints: Vec<Bytes>,
        keys: Vec<Bytes>,
        values: Vec<Option<Bytes>>,
    ) {
        let value_bytes = |value: &Option<Bytes>| value.as_ref().map_or(0, Bytes::len);
        if let Some(backlog) = self.backlogs.get_mut(&node) {
            // Grow gradually, because the next records may be larger.
            let bytes: usize = values.iter().map(value_bytes).sum();
            let fitting = values.len() * MESSAGE_BYTES / bytes.max(1);
            backlog.key_count = Some(fitting.clamp(1, 4 * values.len().max(1)));
        }
        let mut sent_bytes = 0;
        let fitting = values.iter().take_while(|value| {
            let has_room = sent_bytes < MESSAGE_BYTES;
            sent_bytes += value_bytes(value);
            has_room
        });
        let count = fitting.count();
        hints.truncate(count);
        let entries = keys.into_iter().zip(values).take(count);
        let records: Records =
            entries.filter_map(|(key, value)| Some((key, to_wire(value?)))).collect();
        let message = |id| Message::replicate_synced(id, records);
        self.in_flight.insert(io.request(node, Requester::Hints, message), hints);
    }

    pub(super) fn on_response(&mut self, io: &mut Io<'_, '_>, completed: &CompletedRequest) {
        let Some(hints) = self.in_flight.remove(&completed.id) else { return };
        if completed.is_acknowledged() {
            self.delivered_count += hints.len() as u64;
        }
        self.finish(io, completed.peer, hints, completed.is_acknowledged());
    }

    /// Ends the delivery of `hints`, and deletes them if it succeeded.
    pub(super) fn finish(
        &mut self,
        io: &mut Io<'_, '_>,
        node: NodeId,
        hints: Vec<Bytes>,
        is_delivered: bool,
    ) {
        if is_delivered {
            self.delete(io, node, hints);
            self.end_delivery(node);
        } else {
            self.back_off(io.cx, node);
        }
    }

    fn delete(&mut self, io: &mut Io<'_, '_>, node: NodeId, mut hints: Vec<Bytes>) {
        if let Some(backlog) = self.backlogs.get_mut(&node) {
            hints.retain(|hint| !backlog.renewed.contains(hint));
            backlog.bytes = backlog.bytes.saturating_sub(hints.iter().map(Bytes::len).sum());
        }
        let changes =
            hints.into_iter().map(|hint| Change::Delete(ColumnFamily::System, hint)).collect();
        io.write_detached(changes);
    }

    fn end_delivery(&mut self, node: NodeId) {
        if let Some(backlog) = self.backlogs.get_mut(&node) {
            backlog.is_delivering = false;
            backlog.renewed.clear();
        }
    }

    fn back_off(&mut self, cx: &EngineContext<'_>, node: NodeId) {
        self.end_delivery(node);
        if let Some(backlog) = self.backlogs.get_mut(&node) {
            backlog.next_attempt_us = cx.now.steady_us + RETRY_US;
        }
    }
}
