//! Refinement: recomputes the [Merkle leaves](crate::quorum::leaves) of split tablets from their
//! records, so that anti-entropy compares narrower ranges.
//!
//! A *pass* searches the store for coarse leaves, oldest level first, and refines their tablets one
//! at a time. It takes no locks. Each page reads some leaves and the sums of their records at one
//! moment. The differences stay valid, because a later write changes both terms equally. A final
//! batch adds them to the leaves, and deletes the coarse ones. Nothing else is stored, so an
//! interrupted tablet starts again.

use super::tree::scan_digests;
use crate::base::ids::TabletId;
use crate::base::planted::{Bug, planted};
use crate::protocol::EngineContext;
use crate::quorum::io::{Io, StoreCalls};
use crate::quorum::leaves::{LeafState, Levels};
use crate::quorum::records::tablet_of;
use crate::quorum::replica::Replica;
use crate::storage::{
    Change, ColumnFamily, LEAVES_PER_TABLET, Leaf, PageLimits, RecordSums, StoreRequest,
    StoreResponse, StoreResult,
};
use std::collections::BTreeMap;
use std::ops::Range;

const PAGE_BYTES: usize = 1 << 20;

/// Pause between two pages of a keyspace on this node. The rate is about 32 MiB/s.
const PAUSE_US: u64 = 30_000;

/// Pause after a pass in which a tablet has failed. It doubles, up to about 9 minutes.
const RETRY_US: u64 = 250_000;
const RETRY_DOUBLINGS_MAX: u32 = 11;

/// The continuation of a store call.
#[derive(Clone, Copy, Debug)]
pub(crate) enum RefineCall {
    /// Finds the next coarse leaf.
    Search,
    Digests,
    Records,
    Commit,
}

/// The refinement of one tablet.
#[derive(Debug)]
struct Refinement {
    tablet: TabletId,
    /// The leaves of the next page, or of the one in flight. Empty after the last page.
    page: Range<u32>,
    bytes_max: usize,
    /// The result of whichever call of the page has completed first.
    first_reply: Option<StoreResult>,
    /// The amount that each leaf before `page` lacks.
    corrections: BTreeMap<Leaf, u64>,
}

impl Refinement {
    fn new(tablet: TabletId) -> Refinement {
        let (page, corrections) = (Leaf::all_of(tablet), BTreeMap::new());
        Refinement { tablet, page, bytes_max: PAGE_BYTES, first_reply: None, corrections }
    }

    /// Compares the digests of a page with its records. Returns `None` if either is unreadable.
    fn add_page(
        &mut self,
        levels: Levels,
        digests: StoreResult,
        records: StoreResult,
    ) -> Option<()> {
        let StoreResponse::Page { entries, is_last: true } = digests.ok()? else { return None };
        let RecordSums { mut sums, end } = RecordSums::decode(levels.tablets, records.ok()?)?;
        let end = end.map_or(self.page.end, |end| end.0);
        for (key, digest) in entries {
            let (_, leaf) = levels.locate(Leaf::from_stored(&key)?)?;
            if leaf.0 < end && !planted(Bug::RefineOverwritesLeaves) {
                let sum = sums.entry(leaf).or_default();
                *sum = sum.wrapping_sub(Leaf::decode_digest(&digest)?);
            }
        }
        self.corrections.extend(sums.into_iter().filter(|(_, sum)| *sum != 0));
        let leaf_count = end.checked_sub(self.page.start)?;
        // A store that returns the records themselves needs a page that holds a whole leaf.
        self.bytes_max = if leaf_count > 0 { PAGE_BYTES } else { self.bytes_max.saturating_mul(2) };
        // The digests far beyond the end of a page would be read in vain.
        self.page = end..Leaf::all_of(self.tablet).end.min(end + 8 * leaf_count.max(1));
        Some(())
    }

    fn changes(self, cx: &EngineContext<'_>) -> Vec<Change> {
        let levels = Levels::of(cx.keyspace());
        let kept_level_count = usize::from(!planted(Bug::RefineOverwritesLeaves));
        let spans = levels.spans(self.tablet).skip(kept_level_count);
        let deletions = spans.map(|it| Change::DeleteSpan(ColumnFamily::LeafDigests(cx.id), it));
        let add =
            |(leaf, delta): (Leaf, u64)| Change::Add(cx.id, levels.stored(0, leaf.0), delta as i64);
        deletions.chain(self.corrections.into_iter().map(add)).collect()
    }
}

/// Refines the tablets of one engine.
#[derive(Debug, Default)]
pub(crate) struct Refiner {
    pub(crate) calls: StoreCalls<RefineCall>,
    /// The replica's jobs with lower ids may have begun before the split.
    first_job_id: Option<u64>,
    /// The stored leaf at which the search continues.
    next_leaf: u32,
    current: Option<Refinement>,
    /// The current pass has left a tablet unrefined.
    has_failed: bool,
    failed_pass_count: u32,
    next_step_us: u64,
    pub(crate) refined_count: u64,
}

impl Refiner {
    /// Discards the current pass.
    pub(crate) fn reset(&mut self) {
        *self = Refiner { refined_count: self.refined_count, ..Refiner::default() };
    }

    /// Returns the tablet whose data a store call reads.
    pub(super) fn tablet_of_call(&self, token: u64) -> Option<TabletId> {
        self.calls.get(token).and(self.current.as_ref()).map(|current| current.tablet)
    }

    pub(crate) fn tick(&mut self, io: &mut Io<'_, '_>, replica: &Replica) {
        let levels = Levels::of(io.cx.keyspace());
        if replica.tablets.leaves.is_refined(levels)
            || self.calls.len() > 0
            || self.next_step_us > io.cx.now.steady_us
        {
            return;
        }
        // A load takes effect at an unknown time. One from before the split adds coarse leaves, and
        // one of the current tablet could come between the two reads of a page.
        let first_job_id = *self.first_job_id.get_or_insert_with(|| io.next_id());
        let tablet = self.current.as_ref().map(|current| current.tablet);
        let mut loads = replica.bulk_loads();
        if loads.any(|(id, key)| id < first_job_id || Some(tablet_of(io.cx, key)) == tablet) {
            return;
        }
        let Some(Refinement { page, bytes_max, .. }) = &self.current else {
            return self.search(io);
        };
        let records = StoreRequest::SumRecords {
            keyspace: io.cx.id,
            span: Leaf::span_of(levels.tablets, page),
            tablets: levels.tablets,
            bytes_max: *bytes_max,
        };
        let digests = scan_digests(io.cx, levels.span(0, page));
        self.calls.issue(io, RefineCall::Digests, digests);
        self.calls.issue(io, RefineCall::Records, records);
    }

    fn search(&mut self, io: &mut Io<'_, '_>) {
        let span = Levels::of(io.cx.keyspace()).coarser_span(Leaf(self.next_leaf));
        let call =
            StoreRequest::Scan(ColumnFamily::LeafDigests(io.cx.id), span, PageLimits::bytes(0));
        self.calls.issue(io, RefineCall::Search, call);
    }

    pub(super) fn on_store_reply(
        &mut self,
        io: &mut Io<'_, '_>,
        state: &mut LeafState,
        call: RefineCall,
        reply: StoreResult,
    ) {
        match call {
            RefineCall::Search => return self.on_searched(io, state, reply),
            RefineCall::Commit if reply.is_ok() => self.refined_count += 1,
            RefineCall::Commit => self.has_failed = true,
            RefineCall::Digests | RefineCall::Records => self.on_page(io, state, call, reply),
        }
        self.next_step_us = io.cx.now.steady_us + PAUSE_US * io.cx.engine_count() as u64;
    }

    fn on_searched(&mut self, io: &mut Io<'_, '_>, state: &mut LeafState, reply: StoreResult) {
        let (levels, start) = (Levels::of(io.cx.keyspace()), Leaf(self.next_leaf));
        // Unreadable leaves count as found, because refinement replaces them without reading them.
        let found = match reply {
            Ok(StoreResponse::Page { entries, .. }) => {
                entries.first().map(|(key, _)| Leaf::from_stored(key).unwrap_or(start))
            }
            _ => Some(start),
        };
        let Some((depth @ 1.., leaf)) = found.and_then(|stored| levels.locate(stored)) else {
            return self.end_pass(io.cx, state);
        };
        let (tablet, count) = (leaf.tablet(), levels.tablets.count());
        let next = (tablet.0 + 1..count).find(|next| io.cx.owns(TabletId(*next))).unwrap_or(count);
        self.next_leaf = levels.stored(depth, next * LEAVES_PER_TABLET).0;
        if !io.cx.owns(tablet) {
            return self.search(io);
        }
        state.refining = Some(tablet);
        self.current = Some(Refinement::new(tablet));
    }

    fn end_pass(&mut self, cx: &EngineContext<'_>, state: &mut LeafState) {
        self.next_leaf = 0;
        if std::mem::take(&mut self.has_failed) {
            self.next_step_us = cx.now.steady_us + (RETRY_US << self.failed_pass_count);
            self.failed_pass_count = RETRY_DOUBLINGS_MAX.min(self.failed_pass_count + 1);
        } else {
            state.refined = Some(cx.keyspace().settings().tablets);
        }
    }

    fn on_page(
        &mut self,
        io: &mut Io<'_, '_>,
        state: &LeafState,
        call: RefineCall,
        reply: StoreResult,
    ) {
        let Some(current) = &mut self.current else { return };
        let (digests, records) = match (current.first_reply.take(), call) {
            (Some(records), RefineCall::Digests) => (reply, records),
            (Some(digests), _) => (digests, reply),
            (None, _) => {
                current.first_reply = Some(reply);
                return;
            }
        };
        if state.refining != Some(current.tablet)
            || current.add_page(Levels::of(io.cx.keyspace()), digests, records).is_none()
        {
            (self.current, self.has_failed) = (None, true);
        } else if let Some(done) = self.current.take_if(|current| current.page.is_empty()) {
            let commit = StoreRequest::write(done.changes(io.cx), false);
            self.calls.issue(io, RefineCall::Commit, commit);
        }
    }
}
