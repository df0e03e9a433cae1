//! The data block of a table: the unit of reading, checksumming, compression and caching.
//!
//! ```text
//! entries      entry ...                contiguous
//! suffixes     u16 or u32 per entry     suffix length; `parse` replaces it with the header offset
//! tags         0 to 8 bytes per entry   (sequence << 3 | kind) - smallest tag in the block
//! heads        u64 per restart          8 key bytes after the block's common prefix, as an integer
//! fingerprints u8 per entry             a byte of the key's hash
//! footer       32 bytes:
//!   | smallest tag u64 | entries bytes u32 | count u32 | common prefix u32 |
//!   | offset width u8 | tag width u8 | restart shift u8 | 0 u8 | zeros 8 |
//!
//! entry:   | suffix | shared varint | suffix length varint | value length varint | value |
//! ```
//!
//! Every 16th entry (0, 16, 32, ...) is a *restart point*, which stores its whole key. For other
//! entries, `shared` is the length of the prefix shared with the restart point's key, rather than
//! with the previous key as in LevelDB. Each entry can therefore be decoded on its own, so binary
//! search within a restart group and reverse iteration never replay earlier entries. A restart
//! interval of 8 was no faster, and 16 gives smaller blocks.
//!
//! A *tag* is an entry's sequence number and kind. Tags are stored in a separate column with one
//! width per block. They need no varint decoding, and take no space if all are equal, as in the
//! last level.
//!
//! A point read compares the key's *fingerprint* (one byte of its hash) with 16 entries per SIMD
//! instruction, then verifies the candidates. A seek binary-searches the *heads* (abbreviated keys:
//! 8 key bytes as an integer) of the restart points, and then one restart group.
//!
//! The layout keeps repetitive bytes together for LZ-style compressors. The entry header is placed
//! between the end of the key and the start of the value, and the block stores suffix lengths,
//! which rarely vary, instead of offsets. With LZ4 this makes 116-byte entries 5% smaller.
//!
//! Invariants:
//! 1. All versions of a user key are in one block, newest first.
//! 2. `parse` validates the whole block in one pass. A parsed block is never read out of bounds and
//!    its entries are sorted, even if it was malformed under a valid checksum. Later reads rely on
//!    this and are unchecked. With unsorted entries, a search could loop forever.
//!
//! The checksum is in the enclosing [`frame`].

pub mod builder;
mod cursor;
pub mod frame;

pub use builder::BlockBuilder;
pub use cursor::{BlockCursor, BlockPosition};

use crate::base::coding::take_varint32;
use crate::base::key::{Kind, SEQUENCE_MAX, SequenceNumber, Tag, abbreviated_key};
use crate::base::limits::KEY_BYTES_MAX;
use crate::base::prefetch::prefetch;
use std::cmp::Ordering;
use std::panic::{RefUnwindSafe, UnwindSafe};

/// Entries per restart group.
pub const RESTART_INTERVAL: usize = 1 << RESTART_SHIFT;
const RESTART_SHIFT: u8 = 4;
const KIND_BITS: u32 = 3;
const FOOTER_BYTES: usize = 32;
/// `FIRST_BYTES[n]` is a mask of the `n` most significant bytes of a `u64`.
const FIRST_BYTES: [u64; 9] = {
    let mut masks = [u64::MAX; 9];
    let mut count = 0;
    while count < 8 {
        masks[count] = !(u64::MAX >> (8 * count));
        count += 1;
    }
    masks
};
/// Above this number of entries a point read uses binary search, because the fingerprint scan is
/// linear.
const FINGERPRINT_COUNT_MAX: usize = 512;

/// Returns the byte of a key's hash that blocks store, bits 32 to 39. Filters select a cache line
/// by the top bits of the hash, so the fingerprint is nearly independent of them.
#[inline]
pub fn fingerprint(hash: u64) -> u8 {
    (hash >> 32) as u8
}

/// Frees the buffer of a large block when the block is dropped.
pub(crate) trait Reclaim:
    std::fmt::Debug + Send + Sync + UnwindSafe + RefUnwindSafe
{
    fn reclaim(&self, bytes: Vec<u8>);
}

/// A validated, immutable data block.
#[derive(Debug)]
#[repr(C)]
pub struct Block {
    bytes: Vec<u8>,
    tag_min: u64,
    tag_mask: u64,
    entries_bytes: u32,
    count: u32,
    tags_offset: u32,
    heads_offset: u32,
    fingerprints_offset: u32,
    prefix_length: u32,
    offset_width: u8,
    tag_width: u8,
    restart_shift: u8,
    /// Double-boxed to one word and placed last, so that the fields above stay within the
    /// prefetched cache lines.
    reclaim: Option<Box<Box<dyn Reclaim>>>,
}

impl Drop for Block {
    #[inline]
    fn drop(&mut self) {
        if let Some(reclaim) = &self.reclaim {
            reclaim.reclaim(std::mem::take(&mut self.bytes));
        }
    }
}

/// The decoded header of an entry: offsets and lengths of its parts within the block.
#[derive(Clone, Copy, Debug, Default)]
struct Entry {
    shared: u32,
    suffix_offset: u32,
    suffix_length: u32,
    value_offset: u32,
    value_length: u32,
}

impl Block {
    /// Parses the uncompressed bytes of a block, validating every length and the order of the
    /// entries.
    ///
    /// # Errors
    /// Returns a description of the problem if the block is malformed.
    pub fn parse(bytes: Vec<u8>) -> Result<Block, String> {
        let Some((body, footer)) = bytes.split_last_chunk::<FOOTER_BYTES>() else {
            return Err(format!("block of {} bytes is too short for its footer", bytes.len()));
        };
        let word = |offset: usize| {
            u32::from_le_bytes([
                footer[offset],
                footer[offset + 1],
                footer[offset + 2],
                footer[offset + 3],
            ])
        };
        let tag_min = u64::from(word(0)) | u64::from(word(4)) << 32;
        let (entries_bytes, count, prefix_length) = (word(8), word(12), word(16));
        let [offset_width, tag_width, restart_shift, _] = word(20).to_le_bytes();
        let is_wide_enough = offset_width == 4 || offset_width == 2 && entries_bytes <= 1 << 16;
        if !is_wide_enough || tag_width > 8 || restart_shift > 8 || count == 0 {
            return Err(format!(
                "invalid block footer: offset width {offset_width}, tag width {tag_width}, restart \
                 shift {restart_shift}, {count} entries in {entries_bytes} bytes"
            ));
        }
        let wide_count = u64::from(count);
        let restart_count = ((wide_count - 1) >> restart_shift) + 1;
        let tags_offset = u64::from(entries_bytes) + wide_count * u64::from(offset_width);
        let heads_offset = tags_offset + wide_count * u64::from(tag_width);
        let fingerprints_offset = heads_offset + restart_count * 8;
        let body_bytes = fingerprints_offset + wide_count;
        if body_bytes != body.len() as u64 || bytes.len() > super::compression::BLOCK_BYTES_MAX {
            return Err(format!(
                "block body has {} bytes, but its footer implies {body_bytes}",
                body.len()
            ));
        }
        let tag_mask = match tag_width {
            8 => u64::MAX,
            width => (1 << (8 * width)) - 1,
        };
        let mut block = Block {
            tag_min,
            tag_mask,
            entries_bytes,
            count,
            tags_offset: tags_offset as u32,
            heads_offset: heads_offset as u32,
            fingerprints_offset: fingerprints_offset as u32,
            prefix_length,
            offset_width,
            tag_width,
            restart_shift,
            bytes,
            reclaim: None,
        };
        block.validate_entries()?;
        Ok(block)
    }

    /// Wraps a value from a blob file, so that the block cache can hold it. The result has no
    /// entries, so no search finds anything in it.
    pub(crate) fn from_value(bytes: Vec<u8>) -> Block {
        Block {
            bytes,
            tag_min: 0,
            tag_mask: 0,
            entries_bytes: 0,
            count: 0,
            tags_offset: 0,
            heads_offset: 0,
            fingerprints_offset: 0,
            prefix_length: 0,
            offset_width: 0,
            tag_width: 0,
            restart_shift: 0,
            reclaim: None,
        }
    }

    /// Returns the value that was passed to [`Block::from_value`].
    #[inline]
    pub(crate) fn as_value(&self) -> &[u8] {
        &self.bytes
    }

    /// Checks in one pass that the entries are contiguous, in bounds and sorted, and share no more
    /// bytes than their restart key has. Also overwrites each length in the suffix column with the
    /// offset of that entry's header.
    fn validate_entries(&mut self) -> Result<(), String> {
        let restart_mask = (1u32 << self.restart_shift) - 1;
        let count = self.count;
        let mut end = 0u32;
        let (mut restart_offset, mut restart_length) = (0, 0);
        // The previous entry. A restart point is treated as sharing its whole key with itself.
        let (mut previous, mut previous_head) = (Entry::default(), 0);
        for index in 0..count {
            let corrupt = |problem: &str| Err(format!("block entry {index} of {count}: {problem}"));
            let suffix_length = self.header_offset(index);
            let Some(header_offset) = end
                .checked_add(suffix_length)
                .filter(|&header_offset| header_offset < self.entries_bytes)
            else {
                return corrupt("key extends past the end of the block");
            };
            // The footer follows the entries, so 4 bytes are always readable.
            let entry = match self.read_u32(header_offset) {
                word if word & 0x0080_8080 == 0 => short_entry(header_offset, word),
                _ => match checked_entry(self.entries(), header_offset) {
                    Some(entry) => entry,
                    None => return corrupt("header extends past the end of the block"),
                },
            };
            if entry.suffix_length != suffix_length {
                return corrupt("suffix length in the header does not match the suffix column");
            }
            let length = u64::from(entry.shared) + u64::from(suffix_length);
            let value_end = u64::from(entry.value_offset) + u64::from(entry.value_length);
            if length > KEY_BYTES_MAX as u64 || value_end > u64::from(self.entries_bytes) {
                return corrupt("key is too long or value extends past the end of the block");
            }
            let is_after = if index & restart_mask == 0 {
                let key = self.slice(end, suffix_length);
                if entry.shared != 0 || self.prefix_length > suffix_length {
                    return corrupt("restart point does not store its whole key");
                }
                if self.head(index >> self.restart_shift)
                    != abbreviated_key(key, self.prefix_length as usize)
                {
                    return corrupt("stored head does not match the restart key");
                }
                let is_after =
                    index == 0 || self.restart_is_after(index, key, restart_offset, previous);
                (restart_offset, restart_length) = (end, suffix_length);
                previous = Entry {
                    shared: suffix_length,
                    suffix_offset: header_offset,
                    ..Entry::default()
                };
                previous_head = 0;
                is_after
            } else {
                if entry.shared > restart_length {
                    return corrupt("shared prefix is longer than the restart key");
                }
                let head = self.suffix_head(entry);
                let is_after = if entry.shared == previous.shared {
                    head > previous_head
                        || head == previous_head && self.is_after(index, entry, previous)
                } else {
                    // The key must diverge from the restart key earlier than the previous key did,
                    // and with a greater byte.
                    let restart_byte = self.bytes[(restart_offset + entry.shared) as usize];
                    entry.shared < previous.shared && head >> 56 > u64::from(restart_byte)
                };
                (previous, previous_head) = (entry, head);
                is_after
            };
            if !is_after {
                return corrupt("out of order with the previous entry");
            }
            let tag = self.tag(index);
            if Kind::from_entry_byte(tag.kind_byte()).is_none() || tag.sequence() > SEQUENCE_MAX {
                return corrupt("unknown entry kind or invalid sequence number");
            }
            self.set_header_offset(index, header_offset);
            end = value_end as u32;
        }
        if previous.shared < self.prefix_length
            || self.slice(restart_offset, self.prefix_length) != self.slice(0, self.prefix_length)
        {
            return Err(format!(
                "block keys do not share the declared prefix of {} bytes",
                self.prefix_length
            ));
        }
        if end == self.entries_bytes {
            Ok(())
        } else {
            Err(format!("block entries end at offset {end}, expected {}", self.entries_bytes))
        }
    }

    /// Returns the first 8 bytes of a suffix as a zero-padded big-endian integer. Needs no branch
    /// on the length, because the footer makes 8 bytes readable.
    #[inline]
    fn suffix_head(&self, entry: Entry) -> u64 {
        self.read_u64(entry.suffix_offset).swap_bytes()
            & FIRST_BYTES[entry.suffix_length.min(8) as usize]
    }

    /// Returns true if `entry` sorts after the previous entry, `previous`. Both must have the same
    /// `shared` length.
    #[inline(never)]
    fn is_after(&self, index: u32, entry: Entry, previous: Entry) -> bool {
        let suffix = |entry: Entry| self.slice(entry.suffix_offset, entry.suffix_length);
        let order = suffix(entry).cmp(suffix(previous));
        order.then_with(|| self.tag(index - 1).cmp(&self.tag(index))).is_gt()
    }

    /// Returns true if the restart point with `key` sorts after the previous entry, `previous`,
    /// whose restart key is at `restart_offset`.
    fn restart_is_after(
        &self,
        index: u32,
        key: &[u8],
        restart_offset: u32,
        previous: Entry,
    ) -> bool {
        let (start, rest) = key.split_at(key.len().min(previous.shared as usize));
        let order = start.cmp(self.slice(restart_offset, previous.shared));
        let order = order
            .then_with(|| rest.cmp(self.slice(previous.suffix_offset, previous.suffix_length)));
        order.then_with(|| self.tag(index - 1).cmp(&self.tag(index))).is_gt()
    }

    /// Assigns the global sequence number of an ingested table to all entries.
    ///
    /// # Errors
    /// Fails if an entry's stored sequence number is not 0.
    pub fn with_global_sequence(mut self, sequence: SequenceNumber) -> Result<Block, String> {
        match (0..self.count).find(|&index| self.tag(index).sequence() != 0) {
            Some(index) => {
                let stored_sequence = self.tag(index).sequence();
                Err(format!(
                    "block entry {index} of an ingested table has sequence number \
                     {stored_sequence}, expected 0"
                ))
            }
            None => {
                self.tag_min = self.tag_min.wrapping_add(sequence << KIND_BITS);
                Ok(self)
            }
        }
    }

    /// Returns the stored fingerprint of entry `index`.
    ///
    /// # Panics
    /// If `index` is out of range.
    pub fn fingerprint_of(&self, index: usize) -> u8 {
        assert!(index < self.count());
        self.bytes[self.fingerprints_offset as usize + index]
    }

    /// Returns the number of entries, which is at least 1.
    pub fn count(&self) -> usize {
        self.count as usize
    }

    /// Returns the uncompressed size in bytes.
    pub fn byte_length(&self) -> usize {
        self.bytes.len()
    }

    /// Returns the size of the block's heap buffer, excluding the `Block` itself.
    pub fn heap_bytes(&self) -> usize {
        self.bytes.capacity()
    }

    /// Returns the buffer for reuse. The buffer of a large block from a table is freed instead,
    /// and the result is empty.
    pub fn into_bytes(mut self) -> Vec<u8> {
        if self.reclaim.is_some() { Vec::new() } else { std::mem::take(&mut self.bytes) }
    }

    /// Passes the buffer to `reclaim` when the block is dropped.
    pub(crate) fn with_reclaim(mut self, reclaim: impl Reclaim + 'static) -> Block {
        self.reclaim = Some(Box::new(Box::new(reclaim)));
        self
    }

    /// Returns the tag and value of the newest version of `key` whose sequence number is at most
    /// `sequence`. `hash` is the hash of `key`.
    #[inline]
    pub fn find(&self, key: &[u8], hash: u64, sequence: u64) -> Option<(Tag, &[u8])> {
        if self.count as usize > FINGERPRINT_COUNT_MAX {
            return self.find_by_binary_search(key, sequence);
        }
        let needle = fingerprint(hash);
        self.prefetch_columns();
        let mut base = 0;
        while base < self.count {
            let mut candidates = self.match_fingerprints(base, needle);
            while candidates != 0 {
                let index = base + candidates.trailing_zeros();
                let entry = self.entry(index);
                if self.key_equals(index, entry, key) {
                    return self.first_visible(index, entry, key, sequence);
                }
                candidates &= candidates - 1;
            }
            base += 16;
        }
        None
    }

    #[cold]
    fn find_by_binary_search(&self, key: &[u8], sequence: u64) -> Option<(Tag, &[u8])> {
        let index = self.lower_bound(key);
        if index == self.count {
            return None;
        }
        let entry = self.entry(index);
        if self.key_equals(index, entry, key) {
            self.first_visible(index, entry, key, sequence)
        } else {
            None
        }
    }

    /// Returns the first version of `key` that is visible at `sequence`, starting from its newest
    /// version at `index`.
    #[inline]
    fn first_visible(
        &self,
        mut index: u32,
        mut entry: Entry,
        key: &[u8],
        sequence: u64,
    ) -> Option<(Tag, &[u8])> {
        loop {
            let tag = self.tag(index);
            if tag.sequence() <= sequence {
                return Some((tag, self.slice(entry.value_offset, entry.value_length)));
            }
            index += 1;
            if index == self.count {
                return None;
            }
            entry = self.entry(index);
            if !self.key_equals(index, entry, key) {
                return None;
            }
        }
    }

    /// Returns the index of the first entry whose user key is at least `key`, or `count` if there
    /// is none.
    pub fn lower_bound(&self, key: &[u8]) -> u32 {
        self.prefetch_columns();
        let prefix = self.prefix_length as usize;
        if prefix > 0 {
            let first = self.entry(0);
            let common = self.slice(first.suffix_offset, self.prefix_length);
            match key[..prefix.min(key.len())].cmp(common) {
                Ordering::Less => return 0,
                Ordering::Greater => return self.count,
                Ordering::Equal => {}
            }
        }
        let needle = abbreviated_key(key, prefix);
        let restart_count = ((self.count - 1) >> self.restart_shift) + 1;
        // Restart keys before `low` are less than `key`. Those from `high` onwards are not.
        let (mut low, mut high) = (0, restart_count);
        while low < high {
            let middle = (low + high) / 2;
            let order = self.head(middle).cmp(&needle).then_with(|| {
                let entry = self.entry(middle << self.restart_shift);
                self.slice(entry.suffix_offset, entry.suffix_length).cmp(key)
            });
            if order == Ordering::Less {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        if low == 0 {
            return 0;
        }
        self.lower_bound_in_group(low - 1, key)
    }

    /// Like `lower_bound`, given that the restart key of `group` is less than `key` and the next
    /// restart key, if any, is not.
    fn lower_bound_in_group(&self, group: u32, key: &[u8]) -> u32 {
        let start = group << self.restart_shift;
        let end = (start + (1 << self.restart_shift)).min(self.count);
        for index in start..end {
            self.prefetch(self.header_offset(index));
        }
        let restart = self.entry(start);
        let restart_key = self.slice(restart.suffix_offset, restart.suffix_length);
        let shared_with_key = crate::base::key::common_prefix_len(restart_key, key) as u32;
        let (mut low, mut high) = (start + 1, end);
        while low < high {
            let middle = (low + high) / 2;
            let entry = self.entry(middle);
            // An entry that shares more with the restart key than `key` does compares like the
            // restart key: it is less than `key`.
            let is_less = entry.shared > shared_with_key
                || self.slice(entry.suffix_offset, entry.suffix_length)
                    < &key[entry.shared as usize..];
            if is_less {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        low
    }

    /// Returns the index of the first entry at or after (`key`, `tag`), or `count` if there is
    /// none.
    pub fn lower_bound_version(&self, key: &[u8], tag: Tag) -> u32 {
        let mut index = self.lower_bound(key);
        while index < self.count
            && self.tag(index) > tag
            && self.key_equals(index, self.entry(index), key)
        {
            index += 1;
        }
        index
    }

    #[inline]
    fn key_equals(&self, index: u32, entry: Entry, key: &[u8]) -> bool {
        let shared = entry.shared as usize;
        if key.len() != shared + entry.suffix_length as usize
            || self.slice(entry.suffix_offset, entry.suffix_length) != &key[shared..]
        {
            return false;
        }
        shared == 0 || {
            let restart = self.entry(index >> self.restart_shift << self.restart_shift);
            self.slice(restart.suffix_offset, entry.shared) == &key[..shared]
        }
    }

    /// Prefetches the columns together, so that their CPU cache misses overlap. Stops after 8 cache
    /// lines, because a search touches only a few lines of a large block.
    #[inline]
    pub(crate) fn prefetch_columns(&self) {
        let mut offset = self.entries_bytes;
        let end = (self.bytes.len() as u32).min(offset + 8 * 64);
        while offset < end {
            self.prefetch(offset);
            offset += 64;
        }
    }

    #[inline]
    fn prefetch(&self, offset: u32) {
        prefetch(self.bytes.as_ptr().wrapping_add(offset as usize));
    }

    /// Returns a mask in which bit `i` is set if entry `base + i` has the fingerprint `needle`.
    #[inline]
    fn match_fingerprints(&self, base: u32, needle: u8) -> u32 {
        let at = (self.fingerprints_offset + base) as usize;
        let valid_count = (self.count - base).min(16);
        debug_assert!(at + 16 <= self.bytes.len());
        #[cfg(target_arch = "x86_64")]
        let equal = {
            use std::arch::x86_64::{
                _mm_cmpeq_epi8, _mm_loadu_si128, _mm_movemask_epi8, _mm_set1_epi8,
            };
            // SAFETY: `base < count`, so `at` is within the fingerprints, and the footer after them
            // makes 16 bytes readable (invariant 2). SSE2 is part of x86-64.
            unsafe {
                let group = _mm_loadu_si128(self.bytes.as_ptr().add(at).cast());
                _mm_movemask_epi8(_mm_cmpeq_epi8(group, _mm_set1_epi8(needle as i8))) as u32
            }
        };
        #[cfg(not(target_arch = "x86_64"))]
        let equal = {
            let group = &self.bytes[at..at + 16];
            (0..16).fold(0, |bits, i| bits | u32::from(group[i] == needle) << i)
        };
        equal & ((1 << valid_count) - 1)
    }

    /// Decodes entry `index`, which must be less than `count`.
    #[inline]
    fn entry(&self, index: u32) -> Entry {
        self.entry_at(self.header_offset(index))
    }

    /// Decodes the entry whose header is at `offset`.
    #[inline]
    fn entry_at(&self, offset: u32) -> Entry {
        let word = self.read_u32(offset);
        if word & 0x0080_8080 == 0 { short_entry(offset, word) } else { self.long_entry(offset) }
    }

    #[cold]
    fn long_entry(&self, offset: u32) -> Entry {
        // Cannot fail, because `parse` decoded the same bytes. An empty entry would be harmless.
        checked_entry(self.entries(), offset).unwrap_or_default()
    }

    fn entries(&self) -> &[u8] {
        &self.bytes[..self.entries_bytes as usize]
    }

    /// Returns the offset of an entry's header.
    #[inline]
    fn header_offset(&self, index: u32) -> u32 {
        debug_assert!(index < self.count);
        let position = self.entries_bytes + index * u32::from(self.offset_width);
        let word = self.read_u32(position);
        if self.offset_width == 2 { word & 0xffff } else { word }
    }

    #[inline]
    fn set_header_offset(&mut self, index: u32, offset: u32) {
        let position = (self.entries_bytes + index * u32::from(self.offset_width)) as usize;
        if self.offset_width == 2 {
            self.bytes[position..position + 2].copy_from_slice(&(offset as u16).to_le_bytes());
        } else {
            self.bytes[position..position + 4].copy_from_slice(&offset.to_le_bytes());
        }
    }

    #[inline]
    pub(crate) fn tag(&self, index: u32) -> Tag {
        debug_assert!(index < self.count);
        let delta =
            self.read_u64(self.tags_offset + index * u32::from(self.tag_width)) & self.tag_mask;
        let packed = self.tag_min.wrapping_add(delta);
        Tag(packed >> KIND_BITS << 8 | packed & ((1 << KIND_BITS) - 1))
    }

    #[inline]
    fn head(&self, restart: u32) -> u64 {
        self.read_u64(self.heads_offset + restart * 8)
    }

    #[inline]
    fn read_u32(&self, offset: u32) -> u32 {
        debug_assert!(offset as usize + 4 <= self.bytes.len());
        // SAFETY: `offset` is the start of a header, column offset or tag, which precede the
        // footer. The footer is longer than 4 bytes (invariant 2).
        u32::from_le(unsafe {
            self.bytes.as_ptr().add(offset as usize).cast::<u32>().read_unaligned()
        })
    }

    #[inline]
    fn read_u64(&self, offset: u32) -> u64 {
        debug_assert!(offset as usize + 8 <= self.bytes.len());
        // SAFETY: `offset` is the start of a suffix, tag or head, which precede the footer. The
        // footer is longer than 8 bytes (invariant 2).
        u64::from_le(unsafe {
            self.bytes.as_ptr().add(offset as usize).cast::<u64>().read_unaligned()
        })
    }

    #[inline]
    fn slice(&self, offset: u32, length: u32) -> &[u8] {
        debug_assert!(offset as usize + length as usize <= self.bytes.len());
        // SAFETY: `offset` and `length` come from an entry that `parse` found to be in bounds
        // (invariant 2). Test: `malformed_block_is_rejected_or_read_in_bounds`.
        unsafe { self.bytes.get_unchecked(offset as usize..offset as usize + length as usize) }
    }
}

/// Decodes the entry whose header is at `offset` and consists of three 1-byte varints, the low
/// bytes of `word`. The suffix offset can wrap around, but `parse` rejects such an entry.
#[inline]
fn short_entry(offset: u32, word: u32) -> Entry {
    let suffix_length = word >> 8 & 0x7f;
    Entry {
        shared: word & 0x7f,
        suffix_offset: offset.wrapping_sub(suffix_length),
        suffix_length,
        value_offset: offset + 3,
        value_length: word >> 16 & 0x7f,
    }
}

/// Like [`short_entry`], for varints of any length.
fn checked_entry(entries: &[u8], offset: u32) -> Option<Entry> {
    let mut input = entries.get(offset as usize..)?;
    let shared = take_varint32(&mut input)?;
    let suffix_length = take_varint32(&mut input)?;
    let value_length = take_varint32(&mut input)?;
    Some(Entry {
        shared,
        suffix_offset: offset.wrapping_sub(suffix_length),
        suffix_length,
        value_offset: (entries.len() - input.len()) as u32,
        value_length,
    })
}

#[cfg(test)]
mod tests;
