//! Resolves the blob pointers that a cursor meets.

use crate::base::cache_only::is_cache_only;
use crate::base::error::Result;
use crate::base::slice::PinnedSlice;
use crate::file::blob::{BlobReadAhead, pin_value};
use crate::format::blob::BlobPointer;
use crate::mem::budget::MemoryBudget;
use crate::mem::large::HUGE_VALUE_BYTES;
use crate::version::blob_files::BlobFiles;
use std::sync::Arc;

/// Read-ahead starts after this many uncached values since the last seek.
const READ_AHEAD_AFTER_MISSES: u32 = 32;

/// What a read returns for a value that is stored in a blob file.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum ValueMode {
    /// The whole value.
    Whole,
    /// Only the bytes that are stored with its pointer.
    Inline,
    /// Nothing. The cursor records the pointer instead, for a prefetch.
    Locate,
}

/// The blob files of one cursor, and how it reads them.
#[derive(Debug)]
pub struct BlobScan {
    files: Arc<BlobFiles>,
    mode: ValueMode,
    fill_cache: bool,
    /// The budget for read-ahead buffers, or `None` if read-ahead is disabled.
    budget: Option<Arc<MemoryBudget>>,
    read_ahead: Option<Box<BlobReadAhead>>,
    miss_count: u32,
    /// The last pointer that [`ValueMode::Locate`] has recorded.
    pub(crate) located: Option<BlobPointer>,
}

impl BlobScan {
    /// Creates the state of a cursor. It reads ahead only if `budget` is given.
    pub fn new(
        files: Arc<BlobFiles>,
        mode: ValueMode,
        fill_cache: bool,
        budget: Option<Arc<MemoryBudget>>,
    ) -> BlobScan {
        BlobScan { files, mode, fill_cache, budget, read_ahead: None, miss_count: 0, located: None }
    }

    /// Returns true if a value since the last seek was not in the block cache.
    pub(crate) fn has_missed(&self) -> bool {
        self.miss_count > 0
    }

    /// Ends the read-ahead, because the cursor has moved to another place.
    #[inline]
    pub(super) fn reset(&mut self) {
        (self.read_ahead, self.miss_count) = (None, 0);
    }

    /// Returns what the cursor presents for the entry with the blob pointer `encoded`.
    pub(super) fn value(&mut self, key: &[u8], encoded: &[u8]) -> Result<PinnedSlice> {
        match self.mode {
            ValueMode::Whole => self.whole_value(key, encoded),
            ValueMode::Inline => Ok(self.files.locate(key, encoded)?.2.to_vec().into()),
            ValueMode::Locate => {
                self.located = Some(self.files.locate(key, encoded)?.1);
                Ok(PinnedSlice::empty())
            }
        }
    }

    /// Reads the value that the blob pointer `encoded` locates.
    pub(super) fn whole_value(&mut self, key: &[u8], encoded: &[u8]) -> Result<PinnedSlice> {
        let (file, pointer, _) = self.files.locate(key, encoded)?;
        let reader = file.reader()?;
        let cached =
            if self.fill_cache { reader.cached(pointer) } else { reader.cached_in_bulk(pointer) };
        if let Some(block) = cached {
            return Ok(pin_value(block));
        }
        self.miss_count = self.miss_count.saturating_add(1);
        let is_huge = pointer.value_bytes as usize >= HUGE_VALUE_BYTES;
        // A cache-only scan would spend its byte limit on values that it may not need.
        let reads_ahead = self.miss_count > READ_AHEAD_AFTER_MISSES && !is_huge && !is_cache_only();
        let block = match &self.budget {
            Some(budget) if reads_ahead => self
                .read_ahead
                .get_or_insert_with(|| Box::new(BlobReadAhead::new(budget)))
                .with_frame(reader, pointer, |stored| reader.decode(key, pointer, stored)),
            _ => reader.load(key, pointer),
        };
        let block = Arc::new(block?);
        reader.fill_cache_if(self.fill_cache, pointer, &block);
        Ok(pin_value(block))
    }
}
