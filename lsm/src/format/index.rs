//! The index of a table. For each data block (or index partition), it holds a separator user key
//! and the block's location.
//!
//! ```text
//! heads          u64 x n        8 separator bytes after the common prefix, as an integer
//! key offsets    u32 x (n + 1)  into the separator bytes
//! block offsets  u32 x (n + 1)  in the file; blocks are contiguous, so a size is a difference
//! separators     bytes          each without the common prefix
//! prefix         bytes          common to all separators
//! footer         | n u32 | prefix length u32 |
//! ```
//!
//! Separator `i` is a short key that is at least every key in block `i`, and less than every key in
//! block `i + 1`. The on-disk arrays are used in place, so opening a table decodes nothing.
//!
//! A search compares *heads* (abbreviated keys: 8 separator bytes as an integer), and reads the
//! separators only if heads are equal. If the heads grow evenly, as they do for hashes, counters
//! and dates, a linear model fitted at open predicts the position. The binary search then covers
//! only the window given by the model's maximum error, which is a few cache lines instead of the
//! whole array.
//!
//! An index of up to [`FLAT_BYTES_MAX`] is *flat*: a single block. A larger one is split into
//! partitions of about [`PARTITION_BYTES`], which are stored like blocks after the data blocks. A
//! top-level index over the partitions stays in memory.
//!
//! Invariant: once `parse` has succeeded, no search reads out of bounds, regardless of the input.

mod builder;
mod slices;

pub use builder::{BuiltIndex, IndexBuilder, separator};
pub use slices::IndexSlices;

use crate::base::key::abbreviated_key;
use crate::base::prefetch::prefetch;
use crate::io::AlignedBuffer;
use std::cmp::Ordering;
use std::ops::Range;
use std::sync::Arc;

/// Maximum size of a flat (unpartitioned) index.
pub const FLAT_BYTES_MAX: usize = 1 << 20;
/// Target size of an index partition.
pub const PARTITION_BYTES: usize = 64 << 10;

const FOOTER_BYTES: usize = 8;
/// A linear model whose maximum error exceeds this number of entries is not used.
const MODEL_ERROR_MAX: usize = 512;

/// Maximum number of cache lines of heads to prefetch. A wider window is searched from its middle
/// and benefits less.
const PREFETCH_LINES_MAX: usize = 8;

/// The location of a block in its table, including the frame trailer.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub struct BlockHandle {
    /// Offset in bytes from the start of the file.
    pub offset: u32,
    /// Stored size, including the trailer.
    pub bytes: u32,
}

impl BlockHandle {
    /// Returns the offset just past the block.
    pub fn end(self) -> u64 {
        u64::from(self.offset) + u64::from(self.bytes)
    }
}

/// A parsed index or index partition. Its buffer may be shared with the table's other metadata.
#[derive(Debug)]
pub struct Index {
    bytes: Arc<AlignedBuffer>,
    start: usize,
    count: usize,
    prefix: Vec<u8>,
    separators_offset: usize,
    separators_length: usize,
    model: Option<LinearModel>,
}

/// Predicts an entry's position as `(head - origin) / 2 * slope`, to within `error` entries.
#[derive(Debug)]
struct LinearModel {
    origin: u64,
    slope: f64,
    error: usize,
}

impl LinearModel {
    #[inline]
    fn position(&self, head: u64) -> usize {
        // Half the distance fits in an `i64`, which converts to `f64` in one instruction.
        let half = (head.saturating_sub(self.origin) >> 1) as i64;
        (half as f64 * self.slope) as usize
    }
}

impl Index {
    /// Parses and validates the index in `bytes[range]`. All of its blocks must be within the file
    /// range `blocks`.
    ///
    /// # Errors
    /// Returns a description of the problem if the index is malformed.
    pub fn parse(
        bytes: Arc<AlignedBuffer>,
        range: Range<usize>,
        blocks: Range<u64>,
    ) -> Result<Index, String> {
        let index_bytes =
            bytes.get(range.clone()).ok_or("index extends past the end of the file")?;
        let Some((_, footer)) = index_bytes.split_last_chunk::<FOOTER_BYTES>() else {
            return Err(format!(
                "index of {} bytes is too short for its footer",
                index_bytes.len()
            ));
        };
        let count = u32::from_le_bytes([footer[0], footer[1], footer[2], footer[3]]) as usize;
        let prefix = u32::from_le_bytes([footer[4], footer[5], footer[6], footer[7]]) as usize;
        let arrays_bytes = count * 8 + 2 * (count + 1) * 4;
        let Some(separators_length) =
            (index_bytes.len() - FOOTER_BYTES).checked_sub(arrays_bytes + prefix)
        else {
            return Err(format!(
                "index of {} bytes is too short for {count} entries",
                index_bytes.len()
            ));
        };
        if count == 0 {
            return Err("index has no entries".into());
        }
        let prefix_offset = arrays_bytes + separators_length;
        let mut index = Index {
            start: range.start,
            count,
            prefix: index_bytes[prefix_offset..prefix_offset + prefix].to_vec(),
            separators_offset: range.start + arrays_bytes,
            separators_length,
            model: None,
            bytes,
        };
        index.check(blocks)?;
        index.model = index.fit_model();
        Ok(index)
    }

    fn check(&self, blocks: Range<u64>) -> Result<(), String> {
        let offset = |i| u64::from(self.block_offset(i));
        if self.key_offset(0) != 0 || self.key_offset(self.count) as usize != self.separators_length
        {
            return Err("index key offsets do not match the size of the separators".into());
        }
        if offset(0) < blocks.start || offset(self.count) > blocks.end {
            return Err(format!(
                "index covers bytes {} to {}, outside the valid range {blocks:?}",
                offset(0),
                offset(self.count)
            ));
        }
        for i in 0..self.count {
            let (start, end) = (self.key_offset(i), self.key_offset(i + 1));
            if start > end || end as usize > self.separators_length || offset(i) >= offset(i + 1) {
                return Err(format!("index entry {i} of {} is out of order", self.count));
            }
            if self.head(i) != abbreviated_key(self.separator(i), 0)
                || i > 0 && self.head(i - 1) > self.head(i)
            {
                return Err(format!("index entry {i} of {} has an invalid head", self.count));
            }
        }
        Ok(())
    }

    fn fit_model(&self) -> Option<LinearModel> {
        let (first, last) = (self.head(0), self.head(self.count - 1));
        if self.count < 32 || last - first < 2 {
            return None;
        }
        let slope = (self.count - 1) as f64 / ((last - first) >> 1) as f64;
        let mut model = LinearModel { origin: first, slope, error: 0 };
        for i in 0..self.count {
            model.error = model.error.max(model.position(self.head(i)).abs_diff(i));
        }
        (model.error <= MODEL_ERROR_MAX && model.error * 4 < self.count).then_some(model)
    }

    /// Moves the index into a buffer of its own, which releases a shared one.
    pub fn into_own_buffer(self) -> Index {
        let end = self.separators_offset + self.separators_length;
        let bytes = Arc::new(AlignedBuffer::copy_of(&self.bytes[self.start..end]));
        Index { bytes, start: 0, separators_offset: self.separators_offset - self.start, ..self }
    }

    /// Returns the number of entries, which is at least 1.
    pub fn count(&self) -> usize {
        self.count
    }

    /// Returns the memory held in addition to the shared buffer.
    pub fn heap_bytes(&self) -> usize {
        size_of::<Index>() + self.prefix.capacity()
    }

    /// Returns the size of the underlying buffer, which a partition owns exclusively.
    pub fn partition_bytes(&self) -> usize {
        self.bytes.capacity()
    }

    /// Prefetches the memory that [`search`](Self::search) reads first: the heads and block offsets
    /// around the predicted position.
    #[inline]
    pub fn prefetch(&self, key: &[u8]) {
        let prefix = self.prefix.len();
        let Some(model) = &self.model else { return };
        if !key.starts_with(&self.prefix) {
            return;
        }
        let predicted =
            model.position(abbreviated_key(key, prefix)).min(self.count.saturating_sub(1));
        let low = predicted.saturating_sub(model.error + 1);
        let high = (predicted + model.error + 2).min(self.count);
        let end = self.start + high * 8;
        let mut offset = self.start + low * 8;
        for _ in 0..PREFETCH_LINES_MAX {
            if offset >= end {
                break;
            }
            prefetch(self.bytes.as_ptr().wrapping_add(offset));
            offset += 64;
        }
        let offsets = self.start + self.count * 8 + (self.count + 1) * 4;
        prefetch(self.bytes.as_ptr().wrapping_add(offsets + predicted * 4));
    }

    /// Returns the position of the first separator that is at least `key`, which identifies the
    /// only block that can contain `key`. Returns `None` if `key` is greater than all separators.
    #[inline]
    pub fn search(&self, key: &[u8]) -> Option<usize> {
        let prefix = self.prefix.len();
        if prefix > 0 {
            match key[..prefix.min(key.len())].cmp(&self.prefix) {
                Ordering::Less => return Some(0),
                Ordering::Greater => return None,
                Ordering::Equal => {}
            }
        }
        let needle = abbreviated_key(key, prefix);
        let (mut low, mut high) = (0, self.count);
        if let Some(model) = &self.model {
            // The model is monotonic, so the result is within its maximum error, plus 1, of the
            // prediction.
            let predicted = model.position(needle);
            low = predicted.saturating_sub(model.error + 1).min(self.count);
            high = predicted.saturating_add(model.error + 2).min(self.count);
        }
        let mut position = self.lower_bound_of_head(low, high, needle);
        if position < self.count && self.head(position) == needle {
            position = self.search_equal_heads(position, needle, &key[prefix..]);
        }
        (position < self.count).then_some(position)
    }

    /// Returns the first entry in `low..high` whose head is at least `needle`, or `high` if there
    /// is none.
    #[inline]
    fn lower_bound_of_head(&self, low: usize, high: usize, needle: u64) -> usize {
        let (mut base, mut size) = (low, high - low);
        if size == 0 {
            return base;
        }
        // Branchless binary search: a mispredicted branch costs more than the load.
        while size > 1 {
            let half = size / 2;
            base = if self.head(base + half - 1) < needle { base + half } else { base };
            size -= half;
        }
        base + usize::from(self.head(base) < needle)
    }

    #[inline]
    fn search_equal_heads(&self, first: usize, needle: u64, rest: &[u8]) -> usize {
        if self.separator(first) >= rest {
            return first;
        }
        let (mut low, mut high) = (first + 1, self.count);
        while low < high {
            let middle = (low + high) / 2;
            let is_less = match self.head(middle).cmp(&needle) {
                Ordering::Less => true,
                Ordering::Equal => self.separator(middle) < rest,
                Ordering::Greater => false,
            };
            if is_less {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        low
    }

    /// Returns the handle of block `i`, which must be less than `count`.
    #[inline]
    pub fn handle(&self, i: usize) -> BlockHandle {
        let offset = self.block_offset(i);
        BlockHandle { offset, bytes: self.block_offset(i + 1) - offset }
    }

    /// Returns the offset just past the last block.
    pub fn blocks_end(&self) -> u64 {
        u64::from(self.block_offset(self.count))
    }

    /// Returns the full separator of entry `i`, including the common prefix. Used for verification.
    pub fn separator_key(&self, i: usize) -> Vec<u8> {
        [&self.prefix, self.separator(i)].concat()
    }

    #[inline]
    fn head(&self, i: usize) -> u64 {
        debug_assert!(i < self.count);
        // SAFETY: `parse` found `8 * count` bytes of heads at `start`. Callers ensure `i < count`,
        // which debug builds assert.
        u64::from_le(unsafe {
            self.bytes.as_ptr().add(self.start + i * 8).cast::<u64>().read_unaligned()
        })
    }

    #[inline]
    fn key_offset(&self, i: usize) -> u32 {
        self.word(self.start + self.count * 8 + i * 4)
    }

    #[inline]
    fn block_offset(&self, i: usize) -> u32 {
        assert!(
            i <= self.count,
            "block {i} is out of range for an index of {} entries",
            self.count
        );
        self.word(self.start + self.count * 8 + (self.count + 1) * 4 + i * 4)
    }

    #[inline]
    fn word(&self, offset: usize) -> u32 {
        self.bytes[offset..].first_chunk::<4>().map_or(0, |bytes| u32::from_le_bytes(*bytes))
    }

    #[inline]
    fn separator(&self, i: usize) -> &[u8] {
        let (start, end) = (self.key_offset(i) as usize, self.key_offset(i + 1) as usize);
        &self.bytes[self.separators_offset + start..self.separators_offset + end]
    }
}

#[cfg(test)]
mod tests;
