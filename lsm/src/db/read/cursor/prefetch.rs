//! Prefetches the blob values of a scan whose length is known.
//!
//! Read-ahead must guess where a scan ends, so it starts late and grows slowly. Here a second
//! cursor collects the exact pointers, and the kernel reads all of their values at once.

use super::Cursor;
use crate::base::cache_only::is_cache_only;
use crate::base::error::{Error, Result};
use crate::format::blob::BlobPointer;
use crate::version::blob_scan::ValueMode;

/// One prefetch covers at most this many bytes and entries. Read-ahead serves a longer scan.
const BYTES_MAX: usize = 8 << 20;
const COUNT_MAX: usize = 4096;

impl Cursor {
    /// Starts to read the blob values of the next `count` entries into the page cache, in parallel.
    /// It stops early once their keys and values reach `bytes`, or 8 MiB. Call it when you know how
    /// far a scan of large values will go: the cursor otherwise reads the first few dozen values
    /// one at a time. It does not move the cursor, and leaves errors to the moves that follow.
    ///
    /// Returns false, at almost no cost, if the cursor has not yet had to read a blob value since
    /// its last seek. Repeat the call after each move until it returns true. Prefetching has no
    /// effect with direct I/O or a merge operator, or within [`scan_cached`](crate::scan_cached).
    pub fn prefetch_next(&mut self, count: usize, bytes: usize) -> bool {
        self.prefetch(count, bytes, Cursor::next)
    }

    /// Like [`Cursor::prefetch_next`], for the entries before the cursor.
    pub fn prefetch_prev(&mut self, count: usize, bytes: usize) -> bool {
        self.prefetch(count, bytes, Cursor::prev)
    }

    fn prefetch(&mut self, count: usize, bytes: usize, step: Step) -> bool {
        if !self.valid() || !self.inner.blobs().is_some_and(|blobs| blobs.has_missed()) {
            return false;
        }
        // The second cursor would apply the merge operator again, which reads values.
        if !is_cache_only() && self.version.merge_operator().is_none() {
            // The scan meets the same error if it gets that far.
            let _hint = self.try_prefetch(count.min(COUNT_MAX), bytes.min(BYTES_MAX), step);
        }
        true
    }

    fn try_prefetch(&self, count: usize, bytes_max: usize, step: Step) -> Result<()> {
        let db = self.origin.db.upgrade().ok_or(Error::Closed)?;
        let mut scout = db.cursor(self.origin.keyspace, &self.origin.options, ValueMode::Locate)?;
        scout.inner.seek(self.key())?;
        let take_pointer = |scout: &mut Cursor| scout.inner.blobs()?.located.take();
        take_pointer(&mut scout);
        let (mut pointers, mut bytes) = (Vec::<BlobPointer>::new(), 0);
        for _ in 0..count {
            if bytes >= bytes_max || !step(&mut scout)? {
                break;
            }
            let pointer = take_pointer(&mut scout);
            let value_bytes = pointer.map_or(scout.value().len(), |it| it.value_bytes as usize);
            bytes += scout.key().len() + value_bytes;
            pointers.extend(pointer);
        }
        pointers.sort_unstable_by_key(|pointer| (pointer.file, pointer.frame.offset));
        for pointers in pointers.chunk_by(|a, b| a.file == b.file) {
            // After a relocation, the 2 cursors can differ. Only this one's files are of use.
            if let Some(usage) = self.version.blob_files().get(pointers[0].file) {
                usage.file.reader()?.prefetch_values(pointers);
            }
        }
        Ok(())
    }
}

type Step = fn(&mut Cursor) -> Result<bool>;
