//! Reads all local records in the background, to find corruption while other replicas still have
//! the data.
//!
//! The scrubber cycles through the tablets (token ranges) one page at a time. A corrupt page
//! triggers a rebuild, like any other corrupt read.

use crate::base::ids::TabletId;
use crate::quorum::io::{Io, StoreCalls};
use crate::quorum::records::tablet_span;
use crate::storage::{ColumnFamily, PageLimits, Span, StoreRequest, StoreResponse, StoreResult};

const PAGE_BYTES: usize = 256 << 10;
/// Pause between two pages of a keyspace. The rate is 1 MiB/s, or 1 TB in 12 days.
const PAUSE_US: u64 = 250_000;

/// The position of the background scan.
#[derive(Debug, Default)]
pub(crate) struct Scrubber {
    /// At most one call is in flight.
    pub(super) calls: StoreCalls<TabletId>,
    tablet: u32,
    /// The unread part of the tablet, or `None` to move on to the next one.
    remaining_span: Option<Span>,
    next_page_us: u64,
    pause_us: u64,
}

impl Scrubber {
    pub(crate) fn tick(&mut self, io: &mut Io<'_, '_>) {
        if self.calls.len() > 0 || self.next_page_us > io.cx.now.steady_us {
            return;
        }
        self.next_page_us = io.cx.now.steady_us + self.pause_us.max(PAUSE_US);
        if self.remaining_span.is_none() {
            let tablets = io.cx.keyspace().settings().tablets.all();
            let mut local: Vec<_> =
                tablets.filter(|id| io.cx.members(*id).contains(io.cx.node)).collect();
            let local_count = local.len() as u64;
            local.retain(|id| io.cx.owns(*id));
            let next = local.iter().find(|id| id.0 > self.tablet).or(local.first());
            let Some(next) = next else { return };
            // Each shard takes the share of the node's rate that it has of the tablets.
            (self.tablet, self.pause_us) = (next.0, PAUSE_US * local_count / local.len() as u64);
        }
        let tablet = TabletId(self.tablet);
        let remaining_span =
            self.remaining_span.get_or_insert_with(|| tablet_span(io.cx, tablet)).clone();
        self.calls.issue(
            io,
            tablet,
            StoreRequest::Scan(
                ColumnFamily::Records(io.cx.id),
                remaining_span,
                PageLimits::bytes(PAGE_BYTES),
            ),
        );
    }

    pub(super) fn on_store_reply(&mut self, reply: StoreResult) {
        let remaining_span = self.remaining_span.take();
        if let Ok(StoreResponse::Page { entries, is_last: false }) = reply {
            self.remaining_span = remaining_span
                .zip(entries.last())
                .map(|(remaining_span, (key, _))| remaining_span.after(key));
        }
    }
}
