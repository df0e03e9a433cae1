//! Builds data blocks, reusing its buffers from one block to the next.

use super::{FOOTER_BYTES, KIND_BITS, RESTART_INTERVAL, RESTART_SHIFT, fingerprint};
use crate::base::coding::{VARINT32_BYTES_MAX, write_varint};
use crate::base::key::{Tag, abbreviated_key, common_prefix_len};
use crate::format::compression::BLOCK_BYTES_MAX;
use std::ops::Range;

/// Encodes sorted entries (user key ascending, tag descending) in the layout described in
/// [`super`].
#[derive(Debug, Default)]
pub struct BlockBuilder {
    block: Vec<u8>,
    suffix_lengths: Vec<u32>,
    tags: Vec<u64>,
    fingerprints: Vec<u8>,
    /// Range of each restart key within `block`.
    restarts: Vec<Range<usize>>,
    tag_min: u64,
    tag_max: u64,
    /// Bytes of values that belong to the block but are not in the buffer.
    omitted_bytes: usize,
}

impl BlockBuilder {
    /// Creates an empty builder.
    pub fn new() -> BlockBuilder {
        BlockBuilder::default()
    }

    /// Returns the number of entries added.
    pub fn count(&self) -> usize {
        self.suffix_lengths.len()
    }

    /// Returns the approximate uncompressed size so far.
    #[inline]
    pub fn bytes(&self) -> usize {
        self.block.len() + self.count() * 8
    }

    /// Returns true if no entry has been added.
    pub fn is_empty(&self) -> bool {
        self.suffix_lengths.is_empty()
    }

    /// Estimates the block size after adding an entry with these lengths. The estimate can be low
    /// by 1 or 2 bytes per entry.
    #[inline]
    pub fn bytes_with(&self, key_length: usize, value_length: usize) -> usize {
        let entries_bytes = self.block.len()
            + self.omitted_bytes
            + 3 * VARINT32_BYTES_MAX
            + key_length
            + value_length;
        let count = self.count() + 1;
        let offset_width = if entries_bytes <= 1 << 16 { 2 } else { 4 };
        let tag_width = byte_width(self.tag_max.wrapping_sub(self.tag_min));
        entries_bytes
            + count * (offset_width + tag_width + 1)
            + (count / RESTART_INTERVAL + 1) * 8
            + FOOTER_BYTES
    }

    /// Returns true if an entry with these lengths keeps the block within the format's size limit,
    /// regardless of the target block size.
    pub fn fits(&self, key_length: usize, value_length: usize) -> bool {
        self.bytes_with(key_length, value_length) + 8 * self.count() < BLOCK_BYTES_MAX
    }

    /// Appends an entry. The caller must check `fits` and add entries in order.
    #[inline]
    pub fn add(&mut self, key: &[u8], hash: u64, tag: Tag, value: &[u8]) {
        self.block.reserve(3 * VARINT32_BYTES_MAX + key.len() + value.len());
        self.add_key(key, hash, tag, value.len());
        self.block.extend_from_slice(value);
    }

    /// Appends an entry without copying its value, and returns the buffer so far. The value belongs
    /// directly after these bytes. [`finish`](Self::finish) also returns the block without it.
    pub(crate) fn add_without_value(
        &mut self,
        key: &[u8],
        hash: u64,
        tag: Tag,
        value_length: usize,
    ) -> &[u8] {
        self.add_key(key, hash, tag, value_length);
        self.omitted_bytes += value_length;
        &self.block
    }

    /// Reserves room for `bytes` more, without the doubling that would copy a large buffer.
    pub(crate) fn reserve_exact(&mut self, bytes: usize) {
        self.block.reserve_exact(bytes);
    }

    /// Resets the builder and takes its buffer.
    pub(crate) fn take_buffer(&mut self) -> Vec<u8> {
        self.reset();
        std::mem::take(&mut self.block)
    }

    #[inline(always)]
    fn add_key(&mut self, key: &[u8], hash: u64, tag: Tag, value_length: usize) {
        let packed = tag.sequence() << KIND_BITS | u64::from(tag.kind_byte());
        let index = self.suffix_lengths.len();
        if index == 0 {
            (self.tag_min, self.tag_max) = (packed, packed);
        } else {
            self.tag_min = self.tag_min.min(packed);
            self.tag_max = self.tag_max.max(packed);
        }
        let shared = match self.restarts.last() {
            Some(restart) if !index.is_multiple_of(RESTART_INTERVAL) => {
                common_prefix_len(&self.block[restart.clone()], key)
            }
            _ => {
                self.restarts.push(self.block.len()..self.block.len() + key.len());
                0
            }
        };
        self.suffix_lengths.push((key.len() - shared) as u32);
        self.tags.push(packed);
        self.fingerprints.push(fingerprint(hash));

        let suffix = &key[shared..];
        self.block.extend_from_slice(suffix);
        if (shared | suffix.len() | value_length) < 0x80 {
            self.block.extend_from_slice(&[shared as u8, suffix.len() as u8, value_length as u8]);
        } else {
            self.add_long_header(shared, suffix.len(), value_length);
        }
    }

    #[cold]
    fn add_long_header(&mut self, shared: usize, suffix: usize, value: usize) {
        let mut bytes = [0; 10];
        for length in [shared, suffix, value] {
            let varint_bytes = write_varint(&mut bytes, length as u64);
            self.block.extend_from_slice(&bytes[..varint_bytes]);
        }
    }

    /// Completes the block and returns its bytes. `first` and `last` are its first and last user
    /// keys. Call [`reset`](Self::reset) before the next block.
    pub fn finish(&mut self, first: &[u8], last: &[u8]) -> &[u8] {
        debug_assert!(!self.is_empty());
        let prefix = common_prefix_len(first, last);
        let entries_bytes = self.block.len() + self.omitted_bytes;
        let offset_width = if entries_bytes <= 1 << 16 { 2 } else { 4 };
        let tag_width = byte_width(self.tag_max - self.tag_min);

        for &suffix in &self.suffix_lengths {
            self.block.extend_from_slice(&suffix.to_le_bytes()[..offset_width]);
        }
        for &tag in &self.tags {
            let bytes = (tag - self.tag_min).to_le_bytes();
            self.block.extend_from_slice(&bytes[..tag_width]);
        }
        for restart in &self.restarts {
            let head = abbreviated_key(&self.block[restart.clone()], prefix);
            self.block.extend_from_slice(&head.to_le_bytes());
        }
        self.block.extend_from_slice(&self.fingerprints);

        self.block.extend_from_slice(&self.tag_min.to_le_bytes());
        self.block.extend_from_slice(&(entries_bytes as u32).to_le_bytes());
        self.block.extend_from_slice(&(self.suffix_lengths.len() as u32).to_le_bytes());
        self.block.extend_from_slice(&(prefix as u32).to_le_bytes());
        self.block.extend_from_slice(&[offset_width as u8, tag_width as u8, RESTART_SHIFT, 0]);
        self.block.extend_from_slice(&[0; 8]);
        &self.block
    }

    /// Empties the builder, but keeps its buffers.
    pub fn reset(&mut self) {
        self.block.clear();
        self.suffix_lengths.clear();
        self.restarts.clear();
        self.tags.clear();
        self.fingerprints.clear();
        (self.tag_min, self.tag_max, self.omitted_bytes) = (0, 0, 0);
    }
}

/// Returns the number of bytes needed to store values up to `max`, which is 0 for 0.
fn byte_width(max: u64) -> usize {
    (64 - max.leading_zeros() as usize).div_ceil(8)
}
