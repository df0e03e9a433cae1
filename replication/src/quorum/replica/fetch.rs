//! Reads local records for a read coordinator or for a replica that is copying a tablet.
//!
//! A replica that returns a value counts as holding it, so the value must survive a power failure.
//! If a record is still waiting for its sync, the response waits too.

use super::local::Replica;
use crate::base::ids::{Epoch, NodeId, TabletId};
use crate::base::planted::{Bug, planted};
use crate::engine::{EngineContext, PAGE_BYTES_MAX, ReadTarget};
use crate::quorum::io::{Io, StoreCalls, StoreResult, sync_call};
use crate::quorum::message::{Message, RecordPage, Records};
use crate::quorum::records::next_page_start;
use crate::store::{ColumnFamily, Key, StoreRequest, StoreResponse};
use crate::version::to_wire;
use bytes::Bytes;

/// The continuation of a store call that serves the request `id` of `peer`.
#[derive(Debug)]
pub(crate) enum FetchCall {
    Read { peer: NodeId, id: u64, keys: Vec<Bytes>, tablet: TabletId },
    Sync { peer: NodeId, id: u64, page: RecordPage },
}

/// Serves the `Fetch` requests of peers.
#[derive(Debug, Default)]
pub(crate) struct FetchServer {
    pub(crate) calls: StoreCalls<FetchCall>,
}

impl FetchServer {
    /// Starts reading, unless this node has no complete copy or the request is outdated.
    pub(crate) fn on_request(
        &mut self,
        cx: &mut EngineContext<'_>,
        io: &mut Io,
        replica: &Replica,
        (peer, id): (NodeId, u64),
        epoch: Epoch,
        target: &ReadTarget,
    ) {
        let token = match target {
            ReadTarget::Keys(keys) => keys.first().map(Key::token),
            ReadTarget::Span { span, .. } => Some(span.first_token()),
        };
        let Some(tablet) = token.map(|token| cx.keyspace().tablet_of(token)) else { return };
        let is_complete = !replica.tablets.is_rebuilding(tablet) || planted(Bug::ReadDuringRebuild);
        if cx.members(tablet).read.contains(&cx.node) && is_complete && cx.is_current(tablet, epoch)
        {
            let (keys, call) = read_call(cx, target);
            self.calls.issue(cx, io, FetchCall::Read { peer, id, keys, tablet }, call);
        }
    }

    /// Returns the tablet whose records a store call reads.
    pub(crate) fn tablet_of_call(&self, token: u64) -> Option<TabletId> {
        match self.calls.get(token)? {
            FetchCall::Read { tablet, .. } => Some(*tablet),
            FetchCall::Sync { .. } => None,
        }
    }

    pub(crate) fn on_store_reply(
        &mut self,
        cx: &mut EngineContext<'_>,
        io: &mut Io,
        replica: &Replica,
        call: FetchCall,
        reply: StoreResult,
    ) {
        if let FetchCall::Read { peer, keys, tablet, .. } = &call {
            let is_copy = || cx.keyspace().tablet(*tablet).copying().any(|node| node == *peer);
            if !keys.is_empty() || !is_copy() {
                cx.count_read(keys, &reply);
            }
        }
        let (peer, id, page) = match call {
            FetchCall::Read { peer, id, keys, .. } => match page_of(&keys, reply) {
                Some(page) if replica.has_unsynced(&page.0) => {
                    let continuation = FetchCall::Sync { peer, id, page };
                    return self.calls.issue(cx, io, continuation, sync_call());
                }
                page => (peer, id, page),
            },
            FetchCall::Sync { peer, id, page } => (peer, id, reply.is_ok().then_some(page)),
        };
        cx.send_all([peer], |bytes| Message::Fetched { id, page }.encode_to(bytes));
    }
}

/// Returns the store call that reads `target`, and the keys to pass to [`page_of`].
pub(crate) fn read_call(cx: &EngineContext<'_>, target: &ReadTarget) -> (Vec<Bytes>, StoreRequest) {
    let table = ColumnFamily::Records(cx.id);
    match target {
        ReadTarget::Keys(keys) => {
            let keys: Vec<Bytes> = keys.iter().map(|key| key.stored().clone()).collect();
            (keys.clone(), StoreRequest::Read(table, keys.into()))
        }
        ReadTarget::Span { span, bytes_max } => {
            let bytes_max = (*bytes_max).min(PAGE_BYTES_MAX) as usize;
            (Vec::new(), StoreRequest::Scan(table, span.clone(), bytes_max))
        }
    }
}

/// Converts the reply to a [`read_call`] into a page of records in the wire encoding. Returns
/// `None` if the read failed.
pub(crate) fn page_of(keys: &[Bytes], reply: StoreResult) -> Option<RecordPage> {
    let (mut records, until) = stored_page_of(keys, reply)?;
    records.iter_mut().for_each(|(_, record)| *record = to_wire(std::mem::take(record)));
    Some((records, until))
}

/// Like [`page_of`], but returns the entries as they are stored.
pub(super) fn stored_page_of(keys: &[Bytes], reply: StoreResult) -> Option<RecordPage> {
    match reply.ok()? {
        StoreResponse::Values(values) => {
            let entries = keys.iter().zip(values);
            let entries = entries.filter_map(|(key, value)| Some((key.clone(), value?)));
            let mut records: Records = entries.collect();
            // Pages are in key order, regardless of the order of the requested keys.
            records.sort_unstable_by(|a, b| a.0.cmp(&b.0));
            Some((records, None))
        }
        StoreResponse::Page { entries, is_last } => {
            let until = next_page_start(&entries, is_last);
            Some((entries, until))
        }
        StoreResponse::Written => None,
    }
}
