//! Exchanges: pairwise anti-entropy sessions that make a tablet (a token range) equal on two nodes.
//!
//! The initiator compares the root digest, then 64 groups of 64 leaves, then the leaves of the
//! groups that differ. For those leaves it sends keys and version hashes, so that only the records
//! that one side lacks are transferred. This follows Merkle (1987) and Dynamo (2007, section 4.7),
//! except that inner nodes are sums, so a write updates the tree with one addition. After a split,
//! the leaves have the width of the coarser of the two trees.
//!
//! A write in flight makes its leaf differ for a moment, and a leaf can have megabytes of records.
//! Both sides therefore read the digests of the differing leaves again before they read records.
//!
//! Guarantee: after a successful exchange, each side holds everything that the other held when it
//! began. So the peer's [`Watermark`] from that time, which covers the writes that all replicas
//! have received, is also valid here. For a tablet copy, a peer with a full disk may still lack
//! records. A handoff only sends records.

use super::merkle::COMPARE_BYTES;
use super::tree::{Tree, scan_digests};
use crate::base::id_table::IdTable;
use crate::base::ids::{Epoch, TabletId};
use crate::base::planted::{Bug, planted};
use crate::protocol::EngineContext;
use crate::quorum::exchange_request::{ExchangeOwner, ExchangeRequest};
use crate::quorum::io::{Io, StoreCalls};
use crate::quorum::leaves::{LeafState, Levels};
use crate::quorum::message::{Message, Records, StoreStatus};
use crate::quorum::peer_requests::{CompletedRequest, Difference, PeerResponse, Requester};
use crate::quorum::records::{self, DecodedRecords, next_page_start};
use crate::quorum::replica::{JobOwner, Merge, Replica, version_hash};
use crate::storage::{
    ColumnFamily, LEAVES_PER_TABLET, Leaf, PageLimits, Span, StoreRequest, StoreResponse,
    StoreResult,
};
use crate::version::{Record, Watermark};
use bytes::Bytes;
use std::collections::BTreeMap;

const ROOT_WIDTH: u16 = LEAVES_PER_TABLET as u16;

/// The number of groups in the root, and of leaves in a group.
const FANOUT: u16 = 64;
/// How many leaves an exchange compares concurrently.
const ACTIVE_LEAF_COUNT_MAX: usize = 16;

/// An exchange that has ended.
#[derive(Debug)]
pub(crate) struct FinishedExchange {
    pub(super) request: ExchangeRequest,
    /// The peer's watermark if the exchange succeeded, `None` if it failed.
    pub(super) watermark: Option<Watermark>,
    /// The number of stored leaf digests that each side has read.
    pub(super) leaf_count: usize,
    /// Records were compared, because the trees differed.
    pub(super) has_compared_records: bool,
}

/// The continuation of a store call for the exchange `id`.
#[derive(Debug)]
pub(crate) struct ExchangeCall {
    id: u64,
    /// The part of a leaf whose records are read, or `None` for a level of the tablet's digests.
    span: Option<Span>,
}

/// The response that an exchange is waiting for. `remaining_span` is the part of a leaf that has
/// not been compared yet.
#[derive(Debug)]
enum ExpectedResponse {
    RootDigest,
    /// The digests of runs of `width` leaves.
    Digests {
        first_leaves: Vec<u16>,
        width: u16,
    },
    /// The records that differ, in a leaf that ends at `leaf_end`.
    Difference {
        remaining_span: Option<Span>,
        leaf_end: Option<Bytes>,
    },
    /// The acknowledgement of the records that the peer lacked.
    PushAck {
        remaining_span: Option<Span>,
    },
}

/// The continuation of a replica job that merges the peer's records.
#[derive(Debug)]
struct PendingMerge {
    id: u64,
    /// The records as the peer holds them.
    received: BTreeMap<Bytes, Bytes>,
    remaining_span: Option<Span>,
    /// The local watermark from before the job read its records.
    watermark: Watermark,
}

#[derive(Debug)]
struct Exchange {
    request: ExchangeRequest,
    replica_set_epoch: Epoch,
    /// The local tree when the exchange began, or when it found the leaves that differ.
    tree: Tree,
    is_tree_reread: bool,
    /// The peer's watermark when the exchange began.
    peer_watermark: Watermark,
    /// The length of the shortest runs of leaves whose digests are exact in both trees.
    leaf_width: u16,
    /// The first leaves of the differing runs that wait to be compared.
    queued_leaves: Vec<u16>,
    active_leaf_count: usize,
    has_compared_records: bool,
    has_failed: bool,
}

impl Exchange {
    fn is_handoff(&self) -> bool {
        matches!(self.request.owner, ExchangeOwner::Handoff)
    }

    fn finish(self) -> FinishedExchange {
        FinishedExchange {
            request: self.request,
            watermark: (!self.has_failed).then_some(self.peer_watermark),
            leaf_count: self.tree.nonempty_leaf_count(),
            has_compared_records: self.has_compared_records,
        }
    }
}

/// The exchanges that this node has started, by id.
#[derive(Debug, Default)]
pub(crate) struct Exchanges {
    running: BTreeMap<u64, Exchange>,
    pub(super) calls: StoreCalls<ExchangeCall>,
    /// The exchange and its step, by the id of the peer request.
    requests: IdTable<(u64, ExpectedResponse)>,
    /// Keyed by the id of the replica job.
    merges: IdTable<PendingMerge>,
    /// The active leaves that wait for the move throttle, each with the id of its exchange.
    throttled_spans: Vec<(u64, Span)>,
    /// The replica's state at the latest response. An older one only causes needless reads.
    leaves: LeafState,
    pub(crate) started_count: u64,
    pub(crate) entry_count: u64,
}

impl Exchanges {
    /// Discards all exchanges without notifying their owners.
    pub(crate) fn reset(&mut self) {
        let Exchanges { started_count, entry_count, .. } = *self;
        *self = Exchanges { started_count, entry_count, ..Exchanges::default() };
    }

    /// Starts the exchange that another part returned as its outcome, if any.
    pub(crate) fn start(&mut self, io: &mut Io<'_, '_>, request: Option<ExchangeRequest>) {
        let Some(request) = request else { return };
        if request.is_throttled() {
            io.cx.shared.moves().charge_exchange(io.cx.now.steady_us);
        }
        let id = io.next_id();
        let tree = self.read_tree(io, id, request.tablet);
        let exchange = Exchange {
            replica_set_epoch: io.cx.members(request.tablet).since,
            request,
            tree,
            is_tree_reread: false,
            leaf_width: 1,
            peer_watermark: Watermark::NONE,
            queued_leaves: Vec::new(),
            active_leaf_count: 0,
            has_compared_records: false,
            has_failed: false,
        };
        self.running.insert(id, exchange);
        self.started_count += 1;
    }

    /// Starts reading the digests for the exchange `id`, and returns the empty tree for them.
    fn read_tree(&mut self, io: &mut Io<'_, '_>, id: u64, tablet: TabletId) -> Tree {
        let (tree, spans) = Tree::plan(Levels::of(io.cx.keyspace()), &self.leaves, tablet);
        for span in spans {
            let call = scan_digests(io.cx, span);
            self.calls.issue(io, ExchangeCall { id, span: None }, call);
        }
        tree
    }

    /// Returns the tablet whose data a store call reads.
    pub(super) fn tablet_of_call(&self, token: u64) -> Option<TabletId> {
        Some(self.running.get(&self.calls.get(token)?.id)?.request.tablet)
    }

    pub(super) fn on_store_reply(
        &mut self,
        io: &mut Io<'_, '_>,
        call: ExchangeCall,
        reply: StoreResult,
    ) -> Option<FinishedExchange> {
        let ExchangeCall { id, span } = call;
        let exchange = self.running.get_mut(&id)?;
        let Ok(StoreResponse::Page { entries, is_last }) = reply else {
            return self.fail(id, span.is_some());
        };
        let Some(Span { start, end: leaf_end }) = span else {
            let (levels, expected) = (Levels::of(io.cx.keyspace()), ExpectedResponse::RootDigest);
            return match exchange.tree.add_level(levels, exchange.request.tablet, &entries) {
                Some(true) if exchange.is_tree_reread => {
                    let leaves = std::mem::take(&mut exchange.queued_leaves);
                    let width = exchange.leaf_width;
                    let expected =
                        ExpectedResponse::Digests { first_leaves: leaves.clone(), width };
                    self.request_digests(io, id, expected, leaves, width)
                }
                Some(true) => self.request_digests(io, id, expected, vec![0], ROOT_WIDTH),
                Some(false) => None,
                None => self.fail(id, false),
            };
        };
        let version = |(key, record): &(Bytes, Bytes)| {
            Some((key.clone(), version_hash(key, &Record::decode_stored(record).ok()?)))
        };
        let Some(versions) = entries.iter().map(version).collect() else {
            return self.fail(id, true);
        };
        let next_start = next_page_start(&entries, is_last);
        let remaining_span = next_start.clone().map(|start| Span { start, end: leaf_end.clone() });
        let span = Span { start, end: next_start.or(leaf_end.clone()) };
        let message = |id| Message::Compare { id, span, versions };
        self.send_request(
            io,
            id,
            ExpectedResponse::Difference { remaining_span, leaf_end },
            message,
        )
    }

    /// Sends a request to the peer. Always returns `None`, because the exchange continues.
    fn send_request(
        &mut self,
        io: &mut Io<'_, '_>,
        id: u64,
        expected: ExpectedResponse,
        message: impl FnOnce(u64) -> Message,
    ) -> Option<FinishedExchange> {
        let peer = self.running.get(&id)?.request.peer;
        self.requests.insert(io.request(peer, Requester::Exchange, message), (id, expected));
        None
    }

    fn request_digests(
        &mut self,
        io: &mut Io<'_, '_>,
        id: u64,
        expected: ExpectedResponse,
        first_leaves: Vec<u16>,
        width: u16,
    ) -> Option<FinishedExchange> {
        let tablet = self.running.get(&id)?.request.tablet;
        self.send_request(io, id, expected, |id| Message::Digest {
            id,
            tablet,
            first_leaves,
            width,
        })
    }

    pub(super) fn on_response(
        &mut self,
        io: &mut Io<'_, '_>,
        replica: &mut Replica,
        completed: CompletedRequest,
    ) -> Option<FinishedExchange> {
        self.leaves = replica.tablets.leaves;
        let (id, expected) = self.requests.remove(&completed.id)?;
        let exchange = self.running.get_mut(&id)?;
        match (expected, completed.response) {
            (ExpectedResponse::RootDigest, Some(PeerResponse::Digests(remote, watermark))) => {
                let (root, depth) = match remote[..] {
                    [root] => (root, 0),
                    [root, depth] if depth <= u64::from(ROOT_WIDTH.ilog2()) => (root, depth as u32),
                    _ => return self.fail(id, false),
                };
                exchange.peer_watermark = watermark;
                exchange.leaf_width = 1 << depth.max(exchange.tree.depth);
                if root == exchange.tree.digest(0, ROOT_WIDTH) || exchange.has_failed {
                    return self.finish(id);
                }
                self.descend(io, id, vec![0], ROOT_WIDTH)
            }
            (
                ExpectedResponse::Digests { first_leaves, width },
                Some(PeerResponse::Digests(remote, _)),
            ) if remote.len() == first_leaves.len() => {
                let pairs = first_leaves.into_iter().zip(remote);
                let differing =
                    pairs.filter(|(first, it)| exchange.tree.digest(*first, width) != *it);
                let differing = differing.map(|(first, _)| first).collect();
                self.descend(io, id, differing, width)
            }
            (
                ExpectedResponse::Difference { remaining_span, leaf_end },
                Some(PeerResponse::Difference(mut difference)),
            ) => {
                // The peer may have covered less than the request did.
                let remaining_span = difference
                    .until
                    .take()
                    .map(|start| Span { start, end: leaf_end })
                    .or(remaining_span);
                self.merge(io, replica, id, difference, remaining_span)
            }
            (
                ExpectedResponse::PushAck { remaining_span },
                Some(PeerResponse::Status(StoreStatus::Stored { .. })),
            ) => self.continue_leaf(io, id, remaining_span),
            // A copy only needs the peer's records, and may be what makes room there.
            (
                ExpectedResponse::PushAck { remaining_span },
                Some(PeerResponse::Status(StoreStatus::NoSpace)),
            ) if matches!(exchange.request.owner, ExchangeOwner::Copy(_)) => {
                self.continue_leaf(io, id, remaining_span)
            }
            (expected, _) => {
                let is_leaf = matches!(
                    expected,
                    ExpectedResponse::Difference { .. } | ExpectedResponse::PushAck { .. }
                );
                self.fail(id, is_leaf)
            }
        }
    }

    /// Continues with the runs of `width` leaves that differ: compares the digests of their parts,
    /// or else their records.
    fn descend(
        &mut self,
        io: &mut Io<'_, '_>,
        id: u64,
        differing: Vec<u16>,
        width: u16,
    ) -> Option<FinishedExchange> {
        let exchange = self.running.get_mut(&id)?;
        if width == exchange.leaf_width {
            exchange.queued_leaves = differing;
            let has_differences = !exchange.queued_leaves.is_empty();
            // The peer would take a second request for the root for a new exchange.
            if has_differences
                && width < ROOT_WIDTH
                && !std::mem::replace(&mut exchange.is_tree_reread, true)
            {
                let tablet = exchange.request.tablet;
                let tree = self.read_tree(io, id, tablet);
                self.running.get_mut(&id)?.tree = tree;
                return None;
            }
            exchange.has_compared_records = has_differences;
            return self.start_leaves(io, id);
        }
        let part_width = exchange.leaf_width.max(width / FANOUT);
        let parts = |first: u16| (first..first + width).step_by(part_width.into());
        let parts: Vec<u16> = differing.into_iter().flat_map(parts).collect();
        let expected = ExpectedResponse::Digests { first_leaves: parts.clone(), width: part_width };
        self.request_digests(io, id, expected, parts, part_width)
    }

    /// Merges the peer's records. The same job reads the records that the peer lacks.
    fn merge(
        &mut self,
        io: &mut Io<'_, '_>,
        replica: &mut Replica,
        id: u64,
        difference: Difference,
        remaining_span: Option<Span>,
    ) -> Option<FinishedExchange> {
        let Difference { records: received, missing_keys, watermark, .. } = difference;
        if received.is_empty() && missing_keys.is_empty() {
            return self.continue_leaf(io, id, remaining_span);
        }
        self.charge(io.cx, id, &received);
        self.entry_count += (received.len() + missing_keys.len()) as u64;
        let Some(mut records) = records::decode(&received) else { return self.fail(id, true) };
        // Merging an empty record under the peer's watermark removes what the peer has purged.
        records.extend(missing_keys.into_iter().map(|key| (key, Record::default())));
        // Both sides sync, because tombstones may be purged once the replicas are reported equal.
        let mut merge = Merge { records, watermark, is_synced: true, ..Merge::default() };
        if self.running.get(&id)?.is_handoff() {
            // This job only reads. The disk may stay full until the tablet is dropped.
            merge.records.iter_mut().for_each(|(_, record)| *record = Record::default());
            merge = Merge { records: merge.records, ..Merge::default() };
        }
        // Taken before the job reads the records, for the reason given in the `merkle` module.
        let watermark = replica.tablets.watermark(self.running.get(&id)?.request.tablet);
        let Ok(job_id) = replica.submit(io, JobOwner::Exchange, merge.into()) else {
            return self.fail(id, true);
        };
        let received = received.into_iter().collect();
        self.merges.insert(job_id, PendingMerge { id, received, remaining_span, watermark });
        None
    }

    /// Pushes the merged records that differ from the peer's.
    pub(super) fn on_merged(
        &mut self,
        io: &mut Io<'_, '_>,
        job_id: u64,
        status: StoreStatus,
        mut merged: DecodedRecords,
    ) -> Option<FinishedExchange> {
        let PendingMerge { id, received, remaining_span, watermark } =
            self.merges.remove(&job_id)?;
        // The exchange may have been aborted during the merge.
        let is_handoff = self.running.get(&id)?.is_handoff();
        if !status.is_stored() {
            return self.fail(id, true);
        }
        merged.retain(|(key, record)| {
            match received.get(key).and_then(|encoded| Record::decode(encoded).ok()) {
                _ if is_handoff && record.is_empty() => false,
                Some(remote) => !remote.is_same_version(record),
                None => !record.is_empty(),
            }
        });
        if merged.is_empty() || planted(Bug::AntiEntropyOneWay) {
            return self.continue_leaf(io, id, remaining_span);
        }
        let (records, watermark) = (records::encode(&merged), Some(watermark));
        self.charge(io.cx, id, &records);
        let message =
            |id| Message::Replicate { id, records, is_synced: true, watermark, is_blind: false };
        self.send_request(io, id, ExpectedResponse::PushAck { remaining_span }, message)
    }

    /// Compares the rest of a leaf, or moves on to the next leaf.
    fn continue_leaf(
        &mut self,
        io: &mut Io<'_, '_>,
        id: u64,
        remaining_span: Option<Span>,
    ) -> Option<FinishedExchange> {
        let exchange = self.running.get_mut(&id)?;
        if let Some(remaining_span) = remaining_span.filter(|_| !exchange.has_failed) {
            self.read_records(io, id, remaining_span);
            return None;
        }
        exchange.active_leaf_count -= 1;
        self.start_leaves(io, id)
    }

    /// Starts comparing queued leaves, and ends the exchange if none is left.
    fn start_leaves(&mut self, io: &mut Io<'_, '_>, id: u64) -> Option<FinishedExchange> {
        let tablets = io.cx.keyspace().settings().tablets;
        let exchange = self.running.get_mut(&id)?;
        let mut spans = Vec::new();
        while exchange.active_leaf_count < ACTIVE_LEAF_COUNT_MAX
            && !exchange.has_failed
            && let Some(leaf) = exchange.queued_leaves.pop()
        {
            exchange.active_leaf_count += 1;
            let first = Leaf::first(exchange.request.tablet).0 + u32::from(leaf);
            spans.push(Leaf::span_of(tablets, &(first..first + u32::from(exchange.leaf_width))));
        }
        if exchange.active_leaf_count == 0 {
            return self.finish(id);
        }
        spans.into_iter().for_each(|span| self.read_records(io, id, span));
        None
    }

    /// Reads the local records in a part of a leaf, once the move throttle allows it.
    fn read_records(&mut self, io: &mut Io<'_, '_>, id: u64, span: Span) {
        let Some(exchange) = self.running.get(&id) else { return };
        if exchange.request.is_throttled()
            && !io.cx.shared.moves().allows_exchange(io.cx.now.steady_us)
        {
            return self.throttled_spans.push((id, span));
        }
        let call = StoreRequest::Scan(
            ColumnFamily::Records(io.cx.id),
            span.clone(),
            PageLimits::bytes(COMPARE_BYTES),
        );
        self.calls.issue(io, ExchangeCall { id, span: Some(span) }, call);
    }

    /// Continues with the leaves that have waited for the move throttle.
    pub(crate) fn resume_throttled(&mut self, io: &mut Io<'_, '_>) {
        for (id, span) in std::mem::take(&mut self.throttled_spans) {
            self.read_records(io, id, span);
        }
    }

    /// Charges the move throttle for records that the exchange `id` transfers.
    fn charge(&self, cx: &mut EngineContext<'_>, id: u64, records: &Records) {
        if self.running.get(&id).is_some_and(|exchange| exchange.request.is_throttled()) {
            cx.shared.moves().charge(cx.now.steady_us, records, 0);
        }
    }

    /// Records a failed step. If `is_leaf`, the step was comparing a leaf, which is then no longer
    /// active. The exchange ends once no leaf is active.
    fn fail(&mut self, id: u64, is_leaf: bool) -> Option<FinishedExchange> {
        let exchange = self.running.get_mut(&id)?;
        exchange.has_failed = true;
        exchange.active_leaf_count -= usize::from(is_leaf);
        if exchange.active_leaf_count == 0 { self.finish(id) } else { None }
    }

    fn finish(&mut self, id: u64) -> Option<FinishedExchange> {
        self.running.remove(&id).map(Exchange::finish)
    }

    /// Marks the exchanges of a tablet as failed, because its local records are being dropped.
    pub(super) fn invalidate(&mut self, tablet: TabletId) {
        let affected =
            self.running.values_mut().filter(|exchange| exchange.request.tablet == tablet);
        affected.for_each(|exchange| exchange.has_failed = true);
    }

    /// Ends and returns the exchanges whose replica set has changed.
    pub(super) fn abort_outdated(&mut self, cx: &EngineContext<'_>) -> Vec<FinishedExchange> {
        let outdated = self.running.iter().filter(|(_, exchange)| {
            cx.members(exchange.request.tablet).since != exchange.replica_set_epoch
        });
        let ids: Vec<u64> = outdated.map(|(id, _)| *id).collect();
        let aborted = ids.iter().filter_map(|id| self.running.remove(id));
        aborted.map(|exchange| Exchange { has_failed: true, ..exchange }.finish()).collect()
    }
}
