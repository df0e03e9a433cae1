//! Deletes a partition, or a range of its sort keys, one page at a time.
//!
//! Each page of a keys-only scan becomes one atomic write. It deletes every entry with the causal
//! context that the scan returned, so a value that the scan did not see survives.

use super::scan::{Scan, ScanOptions, ScanPage};
use super::selection::Selection;
use crate::base::planted::{Bug, planted};
use crate::base::token::Tablets;
use crate::request::{ENTRY_COUNT_MAX, Entry, Page, ReadEntry, ReadTarget, RequestError, Write};

/// Separates the cursors of range deletes from those of scans.
const SCOPE: u64 = 0x6465_6c65_7465;

/// A range delete in progress.
///
/// Its driver executes [`RangeDelete::next_target`], passes the response to
/// [`RangeDelete::consume`], and executes the write. If a write fails, the driver starts a new
/// range delete from the cursor of the last page whose write succeeded.
#[derive(Debug)]
pub struct RangeDelete {
    scan: Scan,
}

impl RangeDelete {
    /// Starts a range delete. Of `options`, only the cursor and the page limits apply. See
    /// [`Scan::new`] for the other arguments.
    ///
    /// # Errors
    /// [`RequestError::Invalid`] if the selection has no partition key, or the cursor is invalid.
    pub fn new(
        scope: u64,
        tablets: Tablets,
        selection: &Selection,
        options: ScanOptions,
    ) -> Result<RangeDelete, RequestError> {
        if selection.partition.is_empty() {
            return Err(RequestError::invalid(
                "a range delete requires a partition key; to delete all partitions, drop the \
                 keyspace",
            ));
        }
        let page_count = Some(options.page_count.unwrap_or(u32::MAX).min(ENTRY_COUNT_MAX as u32));
        let options = ScanOptions {
            is_reverse: false,
            is_keys_only: true,
            limit: None,
            page_count,
            ..options
        };
        Ok(RangeDelete { scan: Scan::new(scope ^ SCOPE, tablets, selection, options)? })
    }

    /// Returns the read of the next page, or `None` at the end. It returns the same read until
    /// [`RangeDelete::consume`] is called.
    pub fn next_target(&mut self) -> Option<ReadTarget> {
        self.scan.rewind();
        self.scan.next_target(1).map(|(_, target)| target)
    }

    /// Returns the only page of a range delete that has no read.
    pub fn empty_page(&self) -> ScanPage {
        self.scan.empty_page()
    }

    /// Consumes the response to the read, and adds the deletions to `write`, which must have no
    /// entries. Returns the page that is deleted once `write` has succeeded. The write must be
    /// skipped if the page is empty.
    pub fn consume(&mut self, page: Page, write: &mut Write) -> ScanPage {
        let page = self.scan.consume(page);
        let deletion = |entry: &ReadEntry| {
            // An engine without causal contexts returns empty ones, and accepts none.
            let has_context = !entry.seen.context.is_empty() && !planted(Bug::RangeDeleteBlind);
            Entry { seen: has_context.then(|| entry.seen.clone()), ..Entry::delete(&entry.key) }
        };
        write.entries = page.entries.iter().map(deletion).collect();
        // Under last-writer-wins, the deletions must be later than the values.
        write.after = write.after.max(page.time);
        page
    }
}
