//! Reads local records, or their digest, for a read coordinator or for a replica that is copying a
//! tablet.
//!
//! A replica that returns a value or its digest counts as holding it, so the value must survive a
//! power failure. If a record is still waiting for its sync, the response waits too.
//!
//! The digest of a span is the sum of its records' version hashes, as is that of a Merkle leaf. For
//! a span of whole leaves, the replica therefore adds up their digests and reads no records, unless
//! it has yet to refine them after a split.

use super::local::Replica;
use super::local_read::{LocalPage, LocalRead, digest_of};
use crate::base::ids::{Epoch, NodeId, TabletId};
use crate::base::planted::{Bug, planted};
use crate::protocol::EngineContext;
use crate::quorum::io::{Io, StoreCalls};
use crate::quorum::leaves::Levels;
use crate::quorum::message::{Message, RecordPage};
use crate::request::ReadTarget;
use crate::storage::{Key, Leaf, StoreRequest, StoreResponse, StoreResult};
use crate::version::{hash_only_version, head_of, to_wire};

/// A peer's `Fetch` or `FetchDigest` request, without its target.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FetchRequest {
    pub(crate) peer: NodeId,
    pub(crate) id: u64,
    pub(crate) is_digest: bool,
}

/// The continuation of a store call that serves a request.
#[derive(Debug)]
pub(crate) enum FetchCall {
    Read { request: FetchRequest, read: LocalRead, tablet: TabletId },
    Sync { request: FetchRequest, page: RecordPage },
    ReadLeaves { request: FetchRequest, tablet: TabletId },
    SyncLeaves { request: FetchRequest, digest: u64 },
}

/// Serves the `Fetch` and `FetchDigest` requests of peers.
#[derive(Debug, Default)]
pub(crate) struct FetchServer {
    pub(crate) calls: StoreCalls<FetchCall>,
}

impl FetchServer {
    /// Starts reading, unless this node has no complete copy or the request is outdated.
    pub(crate) fn on_request(
        &mut self,
        io: &mut Io<'_, '_>,
        replica: &Replica,
        request: FetchRequest,
        epoch: Epoch,
        target: ReadTarget,
    ) {
        let token = match &target {
            ReadTarget::Keys(keys) => keys.first().map(Key::token),
            ReadTarget::Span { span, .. } => Some(span.first_token()),
        };
        let Some(tablet) = token.map(|token| io.cx.keyspace().tablet_of(token)) else { return };
        let is_complete = !replica.tablets.is_rebuilding(tablet) || planted(Bug::ReadDuringRebuild);
        if io.cx.members(tablet).read.contains(&io.cx.node)
            && is_complete
            && io.cx.is_current(tablet, epoch)
        {
            if let (true, ReadTarget::Span { span, .. }) = (request.is_digest, &target)
                && let levels = Levels::of(io.cx.keyspace())
                && replica.tablets.leaves.is_refined(levels)
                && let Some(leaves) = Leaf::all_in(levels.tablets, span)
            {
                let call = StoreRequest::sum_digests(io.cx.id, levels.span(0, &leaves));
                return self.calls.issue(io, FetchCall::ReadLeaves { request, tablet }, call);
            }
            let read = match request.is_digest && replica.heads.min_bytes.is_some() {
                true => LocalRead::of_heads(target),
                false => LocalRead::new(target),
            };
            let call = read.call(io.cx);
            self.calls.issue(io, FetchCall::Read { request, read, tablet }, call);
        }
    }

    /// Returns the tablet whose records a store call reads.
    pub(crate) fn tablet_of_call(&self, token: u64) -> Option<TabletId> {
        match self.calls.get(token)? {
            FetchCall::Read { tablet, .. } | FetchCall::ReadLeaves { tablet, .. } => Some(*tablet),
            FetchCall::Sync { .. } | FetchCall::SyncLeaves { .. } => None,
        }
    }

    pub(crate) fn on_store_reply(
        &mut self,
        io: &mut Io<'_, '_>,
        replica: &Replica,
        call: FetchCall,
        reply: StoreResult,
    ) {
        let (request, mut read, tablet) = match call {
            FetchCall::Read { request, read, tablet } => (request, read, tablet),
            FetchCall::Sync { request, page } => {
                return respond(io.cx, request, reply.is_ok().then_some(page));
            }
            FetchCall::ReadLeaves { request, .. } => {
                return match sum_of_leaves(reply) {
                    // The keys of the span are unknown, so any unsynced record may be among them.
                    Some(digest) if replica.has_any_unsynced() => {
                        let call = FetchCall::SyncLeaves { request, digest };
                        self.calls.issue(io, call, StoreRequest::sync())
                    }
                    digest => send_digest(io.cx, request, digest),
                };
            }
            FetchCall::SyncLeaves { request, digest } => {
                return send_digest(io.cx, request, reply.is_ok().then_some(digest));
            }
        };
        let is_copy = || io.cx.keyspace().tablet(tablet).copying().any(|node| node == request.peer);
        if !read.is_scan() || !is_copy() {
            read.count(io.cx, &reply);
        }
        if request.is_digest
            && let Some((key, stored)) = read.only_record(&reply)
            && !replica.is_unsynced(key)
            && let Some(digest) = hash_only_version(key, head_of(stored))
        {
            return send_digest(io.cx, request, Some(digest));
        }
        match read.on_reply(reply) {
            LocalPage::Repeat => {
                let call = read.call(io.cx);
                self.calls.issue(io, FetchCall::Read { request, read, tablet }, call);
            }
            LocalPage::Done(Some(page)) if replica.has_unsynced(&page.0) => {
                self.calls.issue(io, FetchCall::Sync { request, page }, StoreRequest::sync());
            }
            LocalPage::Done(page) => respond(io.cx, request, page),
        }
    }
}

fn respond(cx: &mut EngineContext<'_>, request: FetchRequest, mut page: Option<RecordPage>) {
    if request.is_digest {
        return send_digest(cx, request, page.and_then(digest_of));
    }
    for (_, record) in page.iter_mut().flat_map(|page| &mut page.0) {
        *record = to_wire(std::mem::take(record));
    }
    let message = Message::Fetched { id: request.id, page };
    cx.send_all([request.peer], |bytes| message.encode_to(bytes));
}

fn send_digest(cx: &mut EngineContext<'_>, request: FetchRequest, digest: Option<u64>) {
    let message = Message::FetchedDigest { id: request.id, digest };
    cx.send_all([request.peer], |bytes| message.encode_to(bytes));
}

/// Returns the sum of the leaf digests in `reply`, or `None` if they could not all be read.
fn sum_of_leaves(reply: StoreResult) -> Option<u64> {
    let Ok(StoreResponse::Page { entries, is_last: true }) = reply else { return None };
    entries
        .iter()
        .try_fold(0u64, |sum, (_, digest)| Some(sum.wrapping_add(Leaf::decode_digest(digest)?)))
}
