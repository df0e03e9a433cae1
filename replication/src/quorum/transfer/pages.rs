//! Tracks the pages of a bulk copy: which one to fetch next, how large it may be, and when the
//! collected ones are stored.

use crate::balance::MoveThrottle;
use crate::base::bulk_buffer::{BulkBuffer, BulkLimits};
use crate::quorum::message::{RecordPage, Records};
use crate::storage::Span;
use bytes::Bytes;

/// The page size of a copy that is not throttled. Pages of 1 MiB are slower, because each of their
/// buffers is mapped and faulted in.
const PAGE_BYTES: u32 = 256 << 10;

/// The pages of one tablet's copy.
#[derive(Debug, Default)]
pub(super) struct Pages {
    /// The span that remains to be fetched, or `None` when the last page has arrived.
    remaining_span: Option<Span>,
    /// When the latest page was requested, and its size limit.
    request: (u64, u32),
    /// The time that the latest page took to arrive.
    last_page_us: u64,
    /// The records that have arrived, and are not being stored yet.
    buffer: BulkBuffer,
}

impl Pages {
    pub(super) fn new(span: Option<Span>) -> Pages {
        Pages { remaining_span: span, ..Pages::default() }
    }

    /// Returns false if the copy must wait for memory before its next step.
    pub(super) fn reserve(&mut self, limits: &BulkLimits, is_throttled: bool) -> bool {
        self.buffer.is_empty() || self.buffer.reserve(limits, is_throttled)
    }

    /// Returns the span and the size limit of the next page, or `None` if all have arrived.
    /// `throttle` is `None` if the copy runs at full speed.
    pub(super) fn request(
        &mut self,
        throttle: Option<&mut MoveThrottle>,
        now_us: u64,
    ) -> Option<(Span, u32)> {
        let span = self.remaining_span.clone()?;
        let bytes_max =
            throttle.map_or(PAGE_BYTES, |it| it.reserve_page(now_us, self.last_page_us));
        self.request = (now_us, bytes_max);
        Some((span, bytes_max))
    }

    /// Returns the size limit of the latest requested page.
    pub(super) fn requested_bytes(&self) -> u32 {
        self.request.1
    }

    /// Moves past a page, and returns the records that are due to be stored.
    pub(super) fn accept(
        &mut self,
        limits: &BulkLimits,
        now_us: u64,
        (records, until): RecordPage,
    ) -> Records {
        let end = self.remaining_span.take().and_then(|span| span.end);
        self.remaining_span = until.map(|start: Bytes| Span { start, end });
        self.last_page_us = now_us.saturating_sub(self.request.0);
        self.buffer.extend(records);
        match self.remaining_span {
            Some(_) => self.buffer.take_full(limits).unwrap_or_default().into(),
            None => self.take_all(),
        }
    }

    /// Returns all collected records. A copy that stalls stores them, to free its memory.
    pub(super) fn take_all(&mut self) -> Records {
        self.buffer.take_all().into()
    }

    /// Records that no records are being stored.
    pub(super) fn on_stored(&mut self) {
        self.buffer.release();
    }
}
