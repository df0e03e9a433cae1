//! Raises the watermark of a tablet (a token range) and purges the tombstones below it.
//!
//! The [`Watermark`] covers the writes that all replicas have received, so a tombstone below it is
//! no longer needed. A purge walks the tablet's tombstone index page by page.
//! Each tablet has at most one walk, because a walk can outlast the request that started it, and
//! the retransmission then joins it.

use crate::base::ids::{NodeId, TabletId};
use crate::quorum::io::{Io, StoreCalls};
use crate::quorum::records::tablet_span;
use crate::quorum::replica::{Job, JobOwner, Replica};
use crate::quorum::system_keys;
use crate::storage::{ColumnFamily, PageLimits, Span, StoreRequest, StoreResponse, StoreResult};
use crate::version::{Record, Watermark};
use bytes::Bytes;
use std::collections::BTreeMap;

/// The size of the index entries that one job purges.
const PAGE_BYTES: usize = 4 << 10;

/// A request to purge `tablet`. This replica must have received all writes below `watermark`.
#[derive(Debug)]
pub(crate) struct PurgeRequest {
    pub(crate) tablet: TabletId,
    pub(crate) watermark: Watermark,
    /// Values that expired before this time count as deleted.
    pub(crate) expired_before_ms: u64,
    /// No node outside the replica set has data of the tablet.
    pub(crate) is_handoff_complete: bool,
    /// A round leader that waits for the purge, and its request id. For this node's own round, the
    /// id is that of the round.
    pub(crate) waiter: Option<(NodeId, u64)>,
}

impl PurgeRequest {
    /// Returns a request that only raises the watermark.
    pub(crate) fn new(tablet: TabletId, watermark: Watermark) -> PurgeRequest {
        PurgeRequest {
            tablet,
            watermark,
            expired_before_ms: 0,
            is_handoff_complete: false,
            waiter: None,
        }
    }
}

/// A walk that has ended.
#[derive(Debug)]
pub(crate) struct FinishedPurge {
    pub(super) tablet: TabletId,
    /// The latest request id of each waiting round leader.
    pub(super) waiters: BTreeMap<NodeId, u64>,
    /// Some tombstones had to be kept.
    pub(super) has_tombstones: bool,
    /// The index could not be read.
    pub(super) has_failed: bool,
}

#[derive(Debug, Default)]
struct Walk {
    /// The unread part of the index, or `None` at its end.
    remaining_span: Option<Span>,
    entry_count: u64,
    has_tombstones: bool,
    expired_before_ms: u64,
    is_handoff_complete: bool,
    /// More has become purgeable since the walk began, so it has to be repeated.
    must_repeat: bool,
    waiters: BTreeMap<NodeId, u64>,
}

/// The running purges, by tablet.
#[derive(Debug, Default)]
pub(crate) struct Purges {
    walks: BTreeMap<TabletId, Walk>,
    pub(super) calls: StoreCalls<TabletId>,
    pub(crate) purged_count: u64,
    /// The number of index entries that the last finished walk has read.
    pub(super) last_entry_count: u64,
}

impl Purges {
    /// Abandons all walks.
    pub(super) fn reset(&mut self) {
        *self = Purges { purged_count: self.purged_count, ..Purges::default() };
    }

    /// Returns whether a [waiter](PurgeRequest::waiter) waits for the walk of `tablet`.
    pub(super) fn is_awaited(&self, tablet: TabletId, (node, id): (NodeId, u64)) -> bool {
        self.walks.get(&tablet).is_some_and(|walk| walk.waiters.get(&node) == Some(&id))
    }

    /// Raises the tablet's watermark, and starts a walk or extends the running one.
    pub(crate) fn request(
        &mut self,
        io: &mut Io<'_, '_>,
        replica: &mut Replica,
        request: PurgeRequest,
    ) {
        let PurgeRequest { tablet, expired_before_ms, is_handoff_complete, .. } = request;
        let watermark = replica.tablets.watermark_mut(tablet);
        let old_watermark = watermark.clone();
        watermark.merge(&request.watermark);
        let is_raised = *watermark != old_watermark;
        if is_raised {
            let change = system_keys::put_watermark(io.cx, tablet, watermark);
            io.write_detached(vec![change, crate::storage::Change::AllowReserve]);
        }
        let is_running = self.walks.contains_key(&tablet);
        let walk = self.walks.entry(tablet).or_default();
        walk.waiters.extend(request.waiter);
        let can_purge_more =
            is_raised || is_handoff_complete || expired_before_ms > walk.expired_before_ms;
        walk.must_repeat |= is_running && can_purge_more;
        walk.is_handoff_complete |= is_handoff_complete;
        walk.expired_before_ms = walk.expired_before_ms.max(expired_before_ms);
        if !is_running {
            walk.remaining_span = Some(tablet_span(io.cx, tablet));
            // With a span left to read, the walk cannot finish here.
            self.advance(io, tablet);
        }
    }

    /// Reads the next page of the index, or ends the walk.
    fn advance(&mut self, io: &mut Io<'_, '_>, tablet: TabletId) -> Option<FinishedPurge> {
        let walk = self.walks.get_mut(&tablet)?;
        if walk.remaining_span.is_none() && std::mem::take(&mut walk.must_repeat) {
            (walk.remaining_span, walk.has_tombstones) = (Some(tablet_span(io.cx, tablet)), false);
        }
        let Some(remaining_span) = walk.remaining_span.clone() else {
            return self.finish(tablet, false);
        };
        self.calls.issue(
            io,
            tablet,
            StoreRequest::Scan(
                ColumnFamily::EngineState(io.cx.id),
                remaining_span,
                PageLimits::bytes(PAGE_BYTES),
            ),
        );
        None
    }

    fn finish(&mut self, tablet: TabletId, has_failed: bool) -> Option<FinishedPurge> {
        let Walk { waiters, has_tombstones, entry_count, .. } = self.walks.remove(&tablet)?;
        self.last_entry_count = entry_count;
        Some(FinishedPurge { tablet, waiters, has_tombstones, has_failed })
    }

    /// Submits a page of the index to the replica.
    pub(super) fn on_store_reply(
        &mut self,
        io: &mut Io<'_, '_>,
        replica: &mut Replica,
        tablet: TabletId,
        reply: StoreResult,
    ) -> Option<FinishedPurge> {
        let Ok(StoreResponse::Page { entries, is_last }) = reply else {
            return self.finish(tablet, true);
        };
        let walk = self.walks.get_mut(&tablet)?;
        walk.entry_count += entries.len() as u64;
        let last_entry = entries.last().filter(|_| !is_last);
        walk.remaining_span =
            last_entry.and_then(|(key, _)| Some(walk.remaining_span.as_ref()?.after(key)));
        if !entries.is_empty() {
            let keys = entries.into_iter().map(|(key, _)| key).collect();
            let Walk { expired_before_ms, is_handoff_complete, .. } = *walk;
            let job = Job::Purge { keys, expired_before_ms, is_handoff_complete };
            if replica.submit(io, JobOwner::Purge(tablet), job).is_ok() {
                return None;
            }
        }
        self.advance(io, tablet)
    }

    /// Continues after the replica has processed a page. Purged records are empty.
    pub(super) fn on_purged(
        &mut self,
        io: &mut Io<'_, '_>,
        tablet: TabletId,
        records: &[(Bytes, Record)],
    ) -> Option<FinishedPurge> {
        let purged_count = records.iter().filter(|(_, record)| record.is_empty()).count();
        self.purged_count += purged_count as u64;
        self.walks.get_mut(&tablet)?.has_tombstones |= purged_count < records.len();
        self.advance(io, tablet)
    }
}
