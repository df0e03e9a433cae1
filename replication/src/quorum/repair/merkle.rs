//! Reads the Merkle tree of a tablet (a token range), and serves the `Digest` and `Compare`
//! requests of anti-entropy exchanges.
//!
//! A [`Watermark`] covers the writes that all replicas have received. The watermark in a response
//! is always taken *before* the data is read. A later one could cover a write that arrived in
//! between, which would then look deleted. The simulator cannot show this, because a watermark
//! rises only `retry_ms` after all replicas have the writes below it. That delay exists for
//! clients, though, and correctness must not depend on it.

use super::tree::{Tree, scan_digests};
use crate::base::id_table::IdTable;
use crate::base::ids::{Epoch, NodeId, TabletId};
use crate::protocol::EngineContext;
use crate::quorum::io::{Io, StoreCalls};
use crate::quorum::leaves::Levels;
use crate::quorum::message::{Message, Records};
use crate::quorum::records::next_page_start;
use crate::quorum::replica::{TabletStates, version_hash};
use crate::storage::{
    ColumnFamily, LEAVES_PER_TABLET, PageLimits, Span, StoreRequest, StoreResponse, StoreResult,
};
use crate::version::{Record, Watermark, to_wire};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};

/// The size of the records that one `Compare` request covers.
pub(super) const COMPARE_BYTES: usize = 64 << 10;

/// A `Digest` message and its sender.
#[derive(Debug)]
pub(crate) struct DigestRequest {
    pub(crate) from: NodeId,
    pub(crate) epoch: Epoch,
    pub(crate) id: u64,
    pub(crate) tablet: TabletId,
    pub(crate) first_leaves: Vec<u16>,
    pub(crate) width: u16,
}

impl DigestRequest {
    /// Returns true for the first request of an exchange. The root in its response is followed by
    /// the depth of the tree, unless that is 0.
    fn is_root(&self) -> bool {
        self.first_leaves == [0] && u32::from(self.width) == LEAVES_PER_TABLET
    }
}

/// A `Compare` message and its sender.
#[derive(Debug)]
pub(crate) struct CompareRequest {
    pub(crate) from: NodeId,
    pub(crate) epoch: Epoch,
    pub(crate) id: u64,
    pub(crate) span: Span,
    pub(crate) versions: Vec<(Bytes, u64)>,
}

/// The continuation of a store call.
#[derive(Debug)]
pub(crate) enum MerkleCall {
    /// Makes a migration durable before its new replica gets a response.
    Sync(DigestRequest),
    /// Reads one level for the read with this id.
    Digests(u64, TabletId),
    Compare(CompareRequest, TabletId, Watermark),
}

/// The responding side of exchanges.
#[derive(Debug, Default)]
pub(crate) struct MerkleServer {
    pub(super) calls: StoreCalls<MerkleCall>,
    /// The requests whose trees are being read.
    reads: IdTable<(DigestRequest, Tree, Watermark)>,
}

impl MerkleServer {
    /// Starts reading digests. A new replica gets them only once its migration is durable here. A
    /// source that forgot the migration would accept later writes without sending them there.
    pub(crate) fn on_digest(
        &mut self,
        io: &mut Io<'_, '_>,
        tablets: &TabletStates,
        request: DigestRequest,
    ) {
        if request.first_leaves.len() > LEAVES_PER_TABLET as usize
            || !tablets.can_serve_repair(io.cx, request.tablet, request.epoch)
        {
            return;
        }
        if !io.cx.is_copy_epoch_unsynced(request.tablet, request.from) {
            return self.read_digests(io, tablets, request);
        }
        // Retransmissions must not pile up syncs while the disk hangs.
        let is_same = |pending: &DigestRequest| {
            (pending.from, pending.tablet) == (request.from, request.tablet)
        };
        if !self
            .calls
            .iter()
            .any(|call| matches!(call, MerkleCall::Sync(pending) if is_same(pending)))
        {
            self.calls.issue(io, MerkleCall::Sync(request), StoreRequest::sync());
        }
    }

    fn read_digests(
        &mut self,
        io: &mut Io<'_, '_>,
        tablets: &TabletStates,
        request: DigestRequest,
    ) {
        let (tree, spans) =
            Tree::plan(Levels::of(io.cx.keyspace()), &tablets.leaves, request.tablet);
        let (id, watermark) = (io.next_id(), tablets.watermark(request.tablet));
        for span in spans {
            let call = match request.is_root() {
                true => StoreRequest::sum_digests(io.cx.id, span),
                false => scan_digests(io.cx, span),
            };
            self.calls.issue(io, MerkleCall::Digests(id, request.tablet), call);
        }
        self.reads.insert(id, (request, tree, watermark));
    }

    /// Adds a level to the tree of the read `id`, and responds after the last one. After a failure,
    /// the requester retransmits or times out.
    fn on_level(&mut self, cx: &mut EngineContext<'_>, id: u64, reply: StoreResult) {
        let Some((request, mut tree, watermark)) = self.reads.remove(&id) else { return };
        let Ok(StoreResponse::Page { entries, .. }) = reply else { return };
        match tree.add_level(Levels::of(cx.keyspace()), request.tablet, &entries) {
            Some(true) => {
                let digests = request.first_leaves.iter().map(|it| tree.digest(*it, request.width));
                let depth = (request.is_root() && tree.depth > 0).then_some(u64::from(tree.depth));
                let (id, digests) = (request.id, digests.chain(depth).collect());
                cx.send(request.from, &Message::Digests { id, digests, watermark }.encode());
            }
            Some(false) => self.reads.insert(id, (request, tree, watermark)),
            None => {}
        }
    }

    pub(crate) fn on_compare(
        &mut self,
        io: &mut Io<'_, '_>,
        tablets: &TabletStates,
        request: CompareRequest,
    ) {
        let tablet = io.cx.keyspace().tablet_of(request.span.first_token());
        if tablets.can_serve_repair(io.cx, tablet, request.epoch) {
            // Read at least as far as the requester did, if both sides hold the same records.
            let call = StoreRequest::Scan(
                ColumnFamily::Records(io.cx.id),
                request.span.clone(),
                PageLimits::bytes(2 * COMPARE_BYTES),
            );
            let continuation = MerkleCall::Compare(request, tablet, tablets.watermark(tablet));
            self.calls.issue(io, continuation, call);
        }
    }

    /// Returns the tablet whose data a store call reads.
    pub(super) fn tablet_of_call(&self, token: u64) -> Option<TabletId> {
        match self.calls.get(token)? {
            MerkleCall::Sync(_) => None,
            MerkleCall::Digests(_, tablet) | MerkleCall::Compare(_, tablet, _) => Some(*tablet),
        }
    }

    pub(super) fn on_store_reply(
        &mut self,
        io: &mut Io<'_, '_>,
        tablets: &TabletStates,
        call: MerkleCall,
        reply: StoreResult,
    ) {
        match (call, reply) {
            // If the sync came too early, the request will be retransmitted. A failing disk is not
            // waited for, because its tablets must be able to migrate away.
            (MerkleCall::Sync(request), reply)
                if tablets.can_serve_repair(io.cx, request.tablet, request.epoch)
                    && !(reply.is_ok()
                        && io.cx.is_copy_epoch_unsynced(request.tablet, request.from)) =>
            {
                self.read_digests(io, tablets, request);
            }
            (MerkleCall::Digests(id, _), reply) => self.on_level(io.cx, id, reply),
            (
                MerkleCall::Compare(request, _, watermark),
                Ok(StoreResponse::Page { entries, is_last }),
            ) => {
                io.cx.send(
                    request.from,
                    &compare(&request, entries.into(), is_last, watermark).encode(),
                );
            }
            // Without a response, the requester retransmits or times out.
            _ => {}
        }
    }
}

/// Builds the response to `request` from a page of local records.
fn compare(
    request: &CompareRequest,
    local: Records,
    is_last: bool,
    watermark: Watermark,
) -> Message {
    let until = next_page_start(&local, is_last);
    let remote: BTreeMap<&Bytes, u64> =
        request.versions.iter().map(|(key, hash)| (key, *hash)).collect();
    let local_keys: BTreeSet<Bytes> = local.iter().map(|(key, _)| key.clone()).collect();
    let differs = |(key, record): &(Bytes, Bytes)| {
        let hash = Record::decode_stored(record).map_or(0, |record| version_hash(key, &record));
        remote.get(key) != Some(&hash)
    };
    let differing = local.into_iter().filter(differs);
    let records: Records = differing.map(|(key, record)| (key, to_wire(record))).collect();
    let is_covered = |key: &Bytes| until.as_ref().is_none_or(|until| key < until);
    let keys = request.versions.iter().map(|(key, _)| key);
    let missing_keys =
        keys.filter(|key| is_covered(key) && !local_keys.contains(*key)).cloned().collect();
    Message::Compared { id: request.id, records, missing_keys, until, watermark }
}
