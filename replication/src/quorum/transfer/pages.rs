//! Tracks the pages of a bulk copy: which one to fetch next, when, and how large it may be.
//!
//! By default a copy stores each page before it fetches the next. While moves have no limit, a few
//! copies per node *read ahead*: they fetch a page while the previous one is being stored.

use crate::balance::MoveThrottle;
use crate::base::budget::Charge;
use crate::quorum::message::RecordPage;
use crate::quorum::records::size_bytes;
use crate::storage::Span;
use bytes::Bytes;

/// The page size of a copy that is not throttled. Pages of 1 MiB are slower, because each of their
/// buffers is mapped and faulted in.
const PAGE_BYTES: u32 = 256 << 10;
/// A copy that reads ahead holds this many pages, including the one that it is fetching.
const PAGE_COUNT_MAX: usize = 2;
/// Leaves room for the last record of each page, which may end beyond the page size.
const READ_AHEAD_BYTES: usize = PAGE_COUNT_MAX << 20;

/// The pages of one tablet's copy.
#[derive(Debug, Default)]
pub(super) struct Pages {
    /// The span that remains to be fetched, or `None` when the last page has arrived.
    remaining_span: Option<Span>,
    /// The start of the latest requested page, when it was requested, and its size limit.
    request: (Bytes, u64, u32),
    /// The time that the latest page took to arrive.
    last_page_us: u64,
    /// The number of pages that the replica is storing.
    storing_count: usize,
    /// This copy's share of the node's read-ahead memory.
    read_ahead: Option<Charge>,
}

impl Pages {
    pub(super) fn new(span: Option<Span>) -> Pages {
        Pages { remaining_span: span, ..Pages::default() }
    }

    /// Returns whether the copy must wait for the replica before its next step.
    pub(super) fn is_blocked(&self) -> bool {
        let is_reading_ahead = self.read_ahead.is_some() && self.remaining_span.is_some();
        self.storing_count >= if is_reading_ahead { PAGE_COUNT_MAX } else { 1 }
    }

    pub(super) fn is_storing(&self) -> bool {
        self.storing_count > 0
    }

    /// Returns the span and the size limit of the next page, or `None` if all have arrived.
    pub(super) fn request(
        &mut self,
        throttle: &mut MoveThrottle,
        now_us: u64,
        is_throttled: bool,
    ) -> Option<(Span, u32)> {
        let span = self.remaining_span.clone()?;
        self.read_ahead = match throttle.is_limited() {
            true => None,
            false => self.read_ahead.take().or_else(|| throttle.try_read_ahead(READ_AHEAD_BYTES)),
        };
        let bytes_max = match self.read_ahead {
            None if is_throttled => throttle.reserve_page(now_us, self.last_page_us),
            _ => PAGE_BYTES,
        };
        self.request = (span.start.clone(), now_us, bytes_max);
        Some((span, bytes_max))
    }

    /// Returns the size limit of the latest requested page.
    pub(super) fn requested_bytes(&self) -> u32 {
        self.request.2
    }

    /// Moves past a page that the replica is about to store. Returns false, and ignores the page,
    /// if the copy has restarted since it was requested.
    pub(super) fn accept(&mut self, now_us: u64, (records, until): &RecordPage) -> bool {
        let (start, requested_us, _) = &self.request;
        let Some(span) = self.remaining_span.take_if(|span| span.start == *start) else {
            return false;
        };
        self.remaining_span = until.clone().map(|start| Span { start, end: span.end });
        self.storing_count += 1;
        self.last_page_us = now_us.saturating_sub(*requested_us);
        if size_bytes(records) > READ_AHEAD_BYTES {
            // A huge record has exceeded the reservation, so no second page may join it.
            self.read_ahead = None;
        }
        true
    }

    /// Records that the replica has finished with a page, successfully or not.
    pub(super) fn on_stored(&mut self) {
        self.storing_count -= 1;
        if self.storing_count == 0 && self.remaining_span.is_none() {
            self.read_ahead = None;
        }
    }

    /// Leaves the read-ahead memory to copies that make progress.
    pub(super) fn on_stalled(&mut self) {
        self.read_ahead = None;
    }

    /// Starts again at the beginning of `span`, so that a lost page is fetched again.
    pub(super) fn restart(&mut self, span: Span) {
        self.remaining_span = Some(span);
        self.on_stalled();
    }
}
