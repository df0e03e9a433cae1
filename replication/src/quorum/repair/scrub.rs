//! Reads all local records in the background, to find corruption while other replicas still have
//! the data.
//!
//! The scrubber cycles through the tablets (token ranges) one page at a time. A corrupt page
//! triggers a rebuild, like any other corrupt read.

use crate::base::ids::TabletId;
use crate::engine::EngineContext;
use crate::quorum::io::{Io, StoreCalls, StoreResult};
use crate::quorum::records::tablet_span;
use crate::store::{Call, Reply, Span, Table};

const PAGE_BYTES: usize = 256 << 10;
/// Pause between two pages. The rate is 1 MiB/s, or 1 TB in 12 days.
const PAUSE_US: u64 = 250_000;

/// The position of the background scan.
#[derive(Debug, Default)]
pub(crate) struct Scrubber {
    /// At most one call is in flight.
    pub(super) calls: StoreCalls<TabletId>,
    tablet: u32,
    /// The unread part of the tablet, or `None` to move on to the next one.
    rest: Option<Span>,
    next_page_us: u64,
}

impl Scrubber {
    pub(crate) fn tick(&mut self, scope: &mut EngineContext<'_>, io: &mut Io) {
        if self.calls.len() > 0 || self.next_page_us > scope.now.steady_us {
            return;
        }
        self.next_page_us = scope.now.steady_us + PAUSE_US;
        if self.rest.is_none() {
            let count = scope.keyspace().settings().tablets.count();
            let mut following = (1..=count).map(|step| (self.tablet + step) % count);
            let is_local = |id: &u32| scope.members(TabletId(*id)).contains(scope.node);
            let Some(next) = following.find(is_local) else { return };
            self.tablet = next;
        }
        let tablet = TabletId(self.tablet);
        let rest = self.rest.get_or_insert_with(|| tablet_span(scope, tablet)).clone();
        self.calls.issue(scope, io, tablet, Call::Scan(Table::Records(scope.id), rest, PAGE_BYTES));
    }

    pub(super) fn on_store_reply(&mut self, reply: StoreResult) {
        let rest = self.rest.take();
        if let Ok(Reply::Page { entries, is_last: false }) = reply {
            self.rest = rest.zip(entries.last()).map(|(rest, (key, _))| rest.after(key));
        }
    }
}
