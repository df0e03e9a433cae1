//! Reads the Merkle tree of a tablet (a token range), and serves the `Digest` and `Compare`
//! requests of anti-entropy exchanges.
//!
//! A [`Watermark`] covers the writes that all replicas have received. The watermark in a response
//! is always taken *before* the data is read. A later one could cover a write that arrived in
//! between, which would then look deleted. The simulator cannot show this, because a watermark
//! rises only `retry_ms` after all replicas have the writes below it. That delay exists for
//! clients, though, and correctness must not depend on it.

use super::tree::Tree;
use crate::base::ids::{Epoch, NodeId, TabletId};
use crate::protocol::EngineContext;
use crate::quorum::io::{Io, StoreCalls};
use crate::quorum::message::{Message, Records};
use crate::quorum::records::{digest_span, next_page_start};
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
    Digests(DigestRequest, Watermark),
    Compare(CompareRequest, TabletId, Watermark),
}

/// The responding side of exchanges.
#[derive(Debug, Default)]
pub(crate) struct MerkleServer {
    pub(super) calls: StoreCalls<MerkleCall>,
}

impl MerkleServer {
    /// Starts reading digests. A new replica gets them only once its migration is durable here. A
    /// source that forgot the migration would accept later writes without sending them there.
    pub(crate) fn on_digest(
        &mut self,
        cx: &mut EngineContext<'_>,
        io: &mut Io,
        tablets: &TabletStates,
        request: DigestRequest,
    ) {
        if request.first_leaves.len() > LEAVES_PER_TABLET as usize
            || !tablets.can_serve_repair(cx, request.tablet, request.epoch)
        {
            return;
        }
        if !cx.is_copy_epoch_unsynced(request.tablet, request.from) {
            return self.read_digests(cx, io, tablets, request);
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
            self.calls.issue(cx, io, MerkleCall::Sync(request), StoreRequest::sync());
        }
    }

    fn read_digests(
        &mut self,
        cx: &mut EngineContext<'_>,
        io: &mut Io,
        tablets: &TabletStates,
        request: DigestRequest,
    ) {
        let call = match (&request.first_leaves[..], u32::from(request.width)) {
            ([0], LEAVES_PER_TABLET) => {
                StoreRequest::sum_digests(cx.id, digest_span(request.tablet))
            }
            _ => scan_digests(cx, request.tablet),
        };
        let watermark = tablets.watermark(request.tablet);
        self.calls.issue(cx, io, MerkleCall::Digests(request, watermark), call);
    }

    pub(crate) fn on_compare(
        &mut self,
        cx: &mut EngineContext<'_>,
        io: &mut Io,
        tablets: &TabletStates,
        request: CompareRequest,
    ) {
        let tablet = cx.keyspace().tablet_of(request.span.first_token());
        if tablets.can_serve_repair(cx, tablet, request.epoch) {
            // Read at least as far as the requester did, if both sides hold the same records.
            let call = StoreRequest::Scan(
                ColumnFamily::Records(cx.id),
                request.span.clone(),
                PageLimits::bytes(2 * COMPARE_BYTES),
            );
            let continuation = MerkleCall::Compare(request, tablet, tablets.watermark(tablet));
            self.calls.issue(cx, io, continuation, call);
        }
    }

    /// Returns the tablet whose data a store call reads.
    pub(super) fn tablet_of_call(&self, token: u64) -> Option<TabletId> {
        match self.calls.get(token)? {
            MerkleCall::Sync(_) => None,
            MerkleCall::Digests(request, _) => Some(request.tablet),
            MerkleCall::Compare(_, tablet, _) => Some(*tablet),
        }
    }

    pub(super) fn on_store_reply(
        &mut self,
        cx: &mut EngineContext<'_>,
        io: &mut Io,
        tablets: &TabletStates,
        call: MerkleCall,
        reply: StoreResult,
    ) {
        match (call, reply) {
            // If the sync came too early, the request will be retransmitted. A failing disk is not
            // waited for, because its tablets must be able to migrate away.
            (MerkleCall::Sync(request), reply)
                if tablets.can_serve_repair(cx, request.tablet, request.epoch)
                    && !(reply.is_ok()
                        && cx.is_copy_epoch_unsynced(request.tablet, request.from)) =>
            {
                self.read_digests(cx, io, tablets, request);
            }
            (MerkleCall::Digests(request, watermark), Ok(StoreResponse::Page { entries, .. })) => {
                let DigestRequest { from, id, tablet, first_leaves, width, .. } = request;
                // As after a failed read, the requester times out.
                let Some(tree) = Tree::decode(tablet, &entries) else { return };
                let digests = first_leaves.into_iter().map(|it| tree.digest(it, width)).collect();
                cx.send(from, &Message::Digests { id, digests, watermark }.encode());
            }
            (
                MerkleCall::Compare(request, _, watermark),
                Ok(StoreResponse::Page { entries, is_last }),
            ) => {
                cx.send(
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

/// Returns the store call that reads all leaf digests of a tablet from the digest table.
pub(super) fn scan_digests(cx: &EngineContext<'_>, tablet: TabletId) -> StoreRequest {
    StoreRequest::Scan(
        ColumnFamily::LeafDigests(cx.id),
        digest_span(tablet),
        PageLimits::bytes(1 << 20),
    )
}
