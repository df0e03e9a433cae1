//! Divides a scan into the reads of its pages, and returns their entries in order with a cursor.
//!
//! Where a page ends is known only once it has been read. To read ahead nevertheless, a scan of
//! many partitions cuts the token ring into *slices* that are expected to fill 25% of a page each.
//! Tokens are hashes, so the size of one slice predicts that of the next. A slice that exceeds a
//! page is continued before any later one is returned. Slices consist of whole Merkle leaves where
//! possible, so that the other replicas can confirm them without reading records.

use super::cursor::Cursors;
use super::selection::Selection;
use crate::base::planted::{Bug, planted};
use crate::base::time::Timestamp;
use crate::base::token::Tablets;
use crate::request::{PAGE_BYTES_MAX, Page, ReadEntry, ReadTarget, RequestError};
use crate::storage::{Leaf, PageLimits, Span, token_of};
use bytes::Bytes;
use std::collections::VecDeque;

/// The estimated size of a record's version data.
const RECORD_OVERHEAD_BYTES: usize = 48;
/// The width of a slice changes by at most this factor from one page to the next.
const WIDTH_FACTOR_MAX: u128 = 16;
/// A slice then rarely overflows its page, and the allocator reuses its buffers instead of mapping
/// them.
const SLICES_PER_PAGE: u128 = 4;

/// How a scan reads its [`Selection`].
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct ScanOptions {
    /// Return the entries in descending order.
    pub is_reverse: bool,
    /// Return entries without their values.
    pub is_keys_only: bool,
    /// The maximum number of entries to return from the cursor on, or `None` for no limit.
    pub limit: Option<u64>,
    /// The [`ScanPage::cursor`] after which to continue, or empty to start at the beginning.
    pub cursor: Bytes,
    /// The size limit of a page, which is rounded down to a power of 2. The default is 1 MiB.
    pub page_bytes: u32,
    /// The maximum number of entries in a page, or `None` for no limit.
    pub page_count: Option<u32>,
}

impl Default for ScanOptions {
    fn default() -> ScanOptions {
        ScanOptions {
            is_reverse: false,
            is_keys_only: false,
            limit: None,
            cursor: Bytes::new(),
            page_bytes: 1 << 20,
            page_count: None,
        }
    }
}

/// Identifies the read of a page within its scan.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct PageId(u64);

/// A page for the client.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct ScanPage {
    /// The entries, in the order of the scan. There may be none, even if more pages follow.
    pub entries: Vec<ReadEntry>,
    /// The largest timestamp of the entries.
    pub time: Timestamp,
    /// Continues the scan after this page, through any node. Never empty.
    pub cursor: Bytes,
    /// Whether the selection is known to have no further entries.
    pub is_last: bool,
}

/// A part of the remaining span, with its read if that has been issued.
#[derive(Debug)]
struct Part {
    span: Span,
    read: Option<PageId>,
}

/// A scan in progress.
///
/// Until [`Scan::is_done`], its driver executes each [`Scan::next_target`], waits for the response
/// to [`Scan::awaited`], and passes it to [`Scan::consume`].
#[derive(Debug)]
pub struct Scan {
    tablets: Tablets,
    options: ScanOptions,
    cursors: Cursors,
    /// The span that has not been returned yet, without gaps, in the order of the scan.
    parts: VecDeque<Part>,
    last_read: u64,
    /// The number of tokens in a slice.
    slice_width: u128,
    /// The number of reads that may be outstanding. It grows while slices fit their pages.
    depth: usize,
    /// The least number of records to request. It grows while pages hold too few live entries.
    count_min: u64,
}

impl Scan {
    /// Starts a scan of a keyspace with these `tablets`. `scope` identifies the keyspace, so that
    /// its cursors are rejected elsewhere.
    ///
    /// # Errors
    /// [`RequestError::Invalid`] if the selection or the cursor is invalid.
    pub fn new(
        scope: u64,
        tablets: Tablets,
        selection: &Selection,
        mut options: ScanOptions,
    ) -> Result<Scan, RequestError> {
        let span = selection.span(tablets)?;
        let cursors = Cursors::new(scope, &span, options.is_reverse);
        let span = match std::mem::take(&mut options.cursor) {
            cursor if cursor.is_empty() => Some(span),
            cursor => cursors.resume(span, &cursor)?,
        };
        options.page_bytes = 1 << options.page_bytes.clamp(1, PAGE_BYTES_MAX).ilog2();
        let parts = span.filter(|span| !is_empty(span)).map(|span| Part { span, read: None });
        Ok(Scan {
            tablets,
            options,
            cursors,
            parts: parts.into_iter().collect(),
            last_read: 0,
            slice_width: tablet_width(tablets),
            depth: 1,
            count_min: 1,
        })
    }

    /// Returns true if the scan has reached its limit or its end.
    pub fn is_done(&self) -> bool {
        self.parts.is_empty() || self.options.limit == Some(0)
    }

    /// Returns the only page of a scan that is done from the start.
    pub fn empty_page(&self) -> ScanPage {
        let (cursor, is_last) = (self.cursors.encode(None), true);
        ScanPage { entries: Vec::new(), time: Timestamp(0), cursor, is_last }
    }

    /// Returns the next read to execute, unless enough are outstanding. At most `depth_max` are,
    /// but the read of the next page is never held back.
    pub fn next_target(&mut self, depth_max: usize) -> Option<(PageId, ReadTarget)> {
        let index = self.parts.iter().position(|part| part.read.is_none())?;
        let outstanding_count = self.parts.iter().filter(|part| part.read.is_some()).count();
        if self.is_done() || index > 0 && outstanding_count >= self.depth.min(depth_max) {
            return None;
        }
        self.cut_slice(index);
        self.last_read += 1;
        let count_max = self.count_max().map_or(u64::MAX, |count| count.max(self.count_min));
        let limits = PageLimits {
            count_max: count_max.min(PageLimits::NO_COUNT.into()) as u32,
            is_reverse: self.options.is_reverse,
            reads_heads: self.options.is_keys_only,
            counts_values: true,
            ..PageLimits::bytes(self.options.page_bytes as usize)
        };
        let (id, part) = (PageId(self.last_read), &mut self.parts[index]);
        part.read = Some(id);
        Some((id, ReadTarget::Span { span: part.span.clone(), limits }))
    }

    /// Returns the read whose response is the next page.
    pub fn awaited(&self) -> Option<PageId> {
        self.parts.front()?.read
    }

    /// Abandons all outstanding reads, after one has failed. They will be issued again.
    pub fn rewind(&mut self) {
        self.parts.iter_mut().for_each(|part| part.read = None);
        self.depth = 1;
    }

    /// Continues with more `tablets`, after a read has failed with [`RequestError::Split`]. It
    /// ignores a lower count, and always [rewinds](Scan::rewind). Cursors stay valid.
    pub fn set_tablets(&mut self, tablets: Tablets) {
        if tablets.count() > self.tablets.count() {
            self.tablets = tablets;
            self.slice_width = self.slice_width.min(tablet_width(tablets));
        }
        self.rewind();
    }

    /// Returns the largest division of the keyspace that the scan knows.
    pub(crate) fn tablets(&self) -> Tablets {
        self.tablets
    }

    /// Consumes the response to [`Scan::awaited`], and returns the page for the client.
    ///
    /// # Panics
    /// If no read is awaited.
    pub fn consume(&mut self, page: Page) -> ScanPage {
        let part = self.parts.pop_front().filter(|part| part.read.is_some());
        let Part { span, .. } = part.expect("a response follows its read");
        let Page { mut entries, mut next, .. } = page;
        match self.count_max() {
            None => self.adapt_slices(&span, &entries, next.as_deref()),
            // Replicas with different keys can return more entries together than each was asked.
            Some(count_max) if entries.len() as u64 > count_max => {
                entries.truncate(count_max as usize);
                self.count_min = 1;
                next = entries.last().map(|entry| match self.options.is_reverse {
                    true => entry.key.stored().clone(),
                    false => span.after(entry.key.stored()).start,
                });
            }
            // Expired or stale values took the place of live ones, and more may follow.
            Some(count_max) if next.is_some() && (entries.len() as u64) < count_max => {
                self.count_min = self.count_min.max(count_max).saturating_mul(4);
            }
            Some(_) => {}
        }
        let rest = next.map(|boundary| match self.options.is_reverse {
            true => Span { end: Some(boundary), ..span },
            false => Span { start: boundary, ..span },
        });
        if let Some(span) = rest.filter(|span| !is_empty(span)) {
            self.parts.push_front(Part { span, read: None });
        }
        if let Some(limit) = &mut self.options.limit {
            *limit -= entries.len() as u64;
        }
        if self.options.is_keys_only {
            entries.iter_mut().for_each(|entry| entry.values.clear());
        }
        let time = entries.iter().map(|entry| entry.time).max().unwrap_or_default();
        ScanPage { entries, time, cursor: self.cursor(), is_last: self.parts.is_empty() }
    }

    fn cursor(&self) -> Bytes {
        let is_returned = |part: &&Part| planted(Bug::CursorAfterReadAhead) && part.read.is_some();
        let rest = self.parts.iter().find(|part| !is_returned(part)).map(|part| &part.span);
        self.cursors.encode(rest.and_then(|span| match self.options.is_reverse {
            true => span.end.as_deref(),
            false => Some(&span.start[..]),
        }))
    }

    /// Returns how many entries the next page may have.
    fn count_max(&self) -> Option<u64> {
        self.options.limit.into_iter().chain(self.options.page_count.map(u64::from)).min()
    }

    /// Splits the part at `index`, so that it is at most one slice within one tablet.
    fn cut_slice(&mut self, index: usize) {
        let span = &mut self.parts[index].span;
        let (first, last) = (span.first_token(), span.last_token());
        let step = (self.slice_width - 1) as u64;
        // Slices are widened to a leaf boundary, unless they are narrower than a leaf.
        let leaf_mask = Some(Leaf::width(self.tablets) - 1).filter(|it| *it <= step).unwrap_or(0);
        let bound = |token: u64| Bytes::copy_from_slice(&token.to_be_bytes());
        let rest = if self.options.is_reverse {
            let tablet = self.tablets.tokens(self.tablets.of(last));
            let start = (last.0.saturating_sub(step) & !leaf_mask).max(*tablet.start());
            (start > first.0).then(|| Span {
                start: std::mem::replace(&mut span.start, bound(start)),
                end: Some(bound(start)),
            })
        } else {
            let tablet = self.tablets.tokens(self.tablets.of(first));
            let end = (first.0.saturating_add(step) | leaf_mask).min(*tablet.end());
            (end < last.0)
                .then(|| Span { start: bound(end + 1), end: span.end.replace(bound(end + 1)) })
        };
        if let Some(span) = rest {
            self.parts.insert(index + 1, Part { span, read: None });
        }
    }

    /// Derives the width of the next slices from a page of `span` that ended at `boundary`.
    fn adapt_slices(&mut self, span: &Span, entries: &[ReadEntry], boundary: Option<&[u8]>) {
        let (first, last) = (span.first_token().0, span.last_token().0);
        let width = match boundary.map(|key| token_of(key).0) {
            Some(token) => {
                self.depth = 1;
                let covered = token.abs_diff(if self.options.is_reverse { last } else { first });
                if covered == 0 {
                    // The page lies within one partition, which says nothing about the others.
                    return;
                }
                u128::from(covered) / SLICES_PER_PAGE
            }
            None => {
                self.depth = self.depth.saturating_add(1);
                let entry_bytes = |entry: &ReadEntry| {
                    let value_bytes: usize = entry.values.iter().map(|it| it.value.len()).sum();
                    RECORD_OVERHEAD_BYTES + entry.key.stored().len() + value_bytes
                };
                let bytes = entries.iter().map(entry_bytes).sum::<usize>().max(1);
                let covered = u128::from(last.saturating_sub(first)) + 1;
                if covered < self.slice_width / 2 {
                    // The end of a tablet is too small a sample.
                    return;
                }
                covered * u128::from(self.options.page_bytes) / SLICES_PER_PAGE / bytes as u128
            }
        };
        let (min, max) = (self.slice_width / WIDTH_FACTOR_MAX, self.slice_width * WIDTH_FACTOR_MAX);
        self.slice_width = width.clamp(min, max).clamp(1, tablet_width(self.tablets));
    }
}

fn tablet_width(tablets: Tablets) -> u128 {
    (1 << 64) / u128::from(tablets.count())
}

fn is_empty(span: &Span) -> bool {
    span.end.as_ref().is_some_and(|end| *end <= span.start)
}
