//! Reads a flat index that is not in memory, one *slice* of consecutive entries at a time.
//!
//! A slice serves as a partition, but is not stored as one. Its entries are in three of the index's
//! arrays (key offsets, block offsets and separators), and the heads are recomputed.

use super::{FOOTER_BYTES, Index};
use crate::base::key::abbreviated_key;
use crate::io::AlignedBuffer;
use std::ops::Range;
use std::sync::Arc;

/// Target size of a decoded slice.
const SLICE_BYTES: usize = 4 << 10;
/// Encoded size of an entry, excluding its separator.
const ENTRY_BYTES: usize = 16;

#[derive(Debug)]
struct Slice {
    entries: Range<u32>,
    /// The slice's part of the separator bytes.
    separators: Range<u32>,
    /// Covers the slice's three pieces. The file has a checksum only for the whole index.
    checksum: u32,
}

/// The location and checksum of every slice of a flat index.
#[derive(Debug)]
pub struct IndexSlices {
    entry_count: usize,
    prefix: Vec<u8>,
    slices: Vec<Slice>,
}

impl IndexSlices {
    /// Divides `index` into slices. Also returns a top-level index over them, whose handles have
    /// consecutive offsets from `first_offset`. Those identify the slices in the block cache.
    ///
    /// # Errors
    /// Returns a description of the problem if the index is malformed.
    pub fn of(index: &Index, first_offset: u32) -> Result<(IndexSlices, Index), String> {
        let prefix = index.prefix.clone();
        // Every slice repeats the prefix, so a long one needs larger slices.
        let bytes_max = SLICE_BYTES.max(4 * prefix.len()) - prefix.len() - 2 * FOOTER_BYTES;
        let mut this = IndexSlices { entry_count: index.count, prefix, slices: Vec::new() };
        let mut first = 0;
        while first < index.count {
            let bytes_until = |next: usize| {
                let separator_bytes = index.key_offset(next) - index.key_offset(first);
                (next - first) * ENTRY_BYTES + separator_bytes as usize
            };
            let next = (first + 1..index.count).find(|&next| bytes_until(next + 1) > bytes_max);
            let next = next.unwrap_or(index.count);
            let separators = index.key_offset(first)..index.key_offset(next);
            let mut slice = Slice { entries: first as u32..next as u32, separators, checksum: 0 };
            let stored = &index.bytes[index.start..];
            slice.checksum = checksum(this.ranges_of(&slice).map(|range| &stored[range]));
            this.slices.push(slice);
            first = next;
        }
        this.slices.shrink_to_fit();
        let last_separator = |slice: &Slice| index.separator(slice.entries.end as usize - 1);
        let separators: Vec<_> = this.slices.iter().map(last_separator).collect();
        let offsets = (0..=separators.len() as u32).flat_map(|i| (first_offset + i).to_le_bytes());
        let top = assemble(&this.prefix, &separators, &offsets.collect::<Vec<_>>(), 0..u64::MAX)?;
        Ok((this, top))
    }

    /// Returns the bytes of the stored index that [`decode`](Self::decode) needs for a slice.
    pub fn ranges(&self, number: usize) -> [Range<usize>; 3] {
        self.ranges_of(&self.slices[number])
    }

    fn ranges_of(&self, slice: &Slice) -> [Range<usize>; 3] {
        let (heads_bytes, array_bytes) = (self.entry_count * 8, (self.entry_count + 1) * 4);
        let (first, next) = (slice.entries.start as usize, slice.entries.end as usize);
        let words = |array_start: usize| array_start + first * 4..array_start + (next + 1) * 4;
        let separator = |offset: u32| heads_bytes + 2 * array_bytes + offset as usize;
        let separators = separator(slice.separators.start)..separator(slice.separators.end);
        [words(heads_bytes), words(heads_bytes + array_bytes), separators]
    }

    /// Verifies the pieces of slice `number` and builds an index of its entries. All of their
    /// blocks must be within the file range `blocks`.
    ///
    /// # Errors
    /// Returns a description of the problem if the pieces are corrupt.
    pub fn decode(
        &self,
        number: usize,
        pieces: [&[u8]; 3],
        blocks: Range<u64>,
    ) -> Result<Index, String> {
        let slice = &self.slices[number];
        let corrupt = || format!("checksum mismatch in index entries {:?}", slice.entries);
        if checksum(pieces) != slice.checksum {
            return Err(corrupt());
        }
        let [key_offsets, block_offsets, separator_bytes] = pieces;
        let offset = |i: usize| {
            let word = u32::from_le_bytes(*key_offsets.get(i * 4..)?.first_chunk()?);
            Some(word.checked_sub(slice.separators.start)? as usize)
        };
        let separator = |i: usize| separator_bytes.get(offset(i)?..offset(i + 1)?);
        let separators: Option<Vec<_>> = (0..slice.entries.len()).map(separator).collect();
        assemble(&self.prefix, &separators.ok_or_else(corrupt)?, block_offsets, blocks)
    }

    /// Returns the heap memory held.
    pub fn heap_bytes(&self) -> usize {
        self.prefix.len() + size_of_val(&*self.slices)
    }
}

fn checksum(pieces: [&[u8]; 3]) -> u32 {
    pieces.into_iter().fold(0, crc32c::crc32c_append)
}

/// Builds an index from separators without their prefix, and an encoded array of block offsets.
fn assemble(
    prefix: &[u8],
    separators: &[&[u8]],
    block_offsets: &[u8],
    blocks: Range<u64>,
) -> Result<Index, String> {
    let entry_bytes: usize = separators.iter().map(|it| ENTRY_BYTES + it.len()).sum();
    let mut out = AlignedBuffer::with_capacity(entry_bytes + prefix.len() + 2 * FOOTER_BYTES);
    separators.iter().for_each(|it| out.extend(&abbreviated_key(it, 0).to_le_bytes()));
    let mut key_offset = 0u32;
    out.extend(&key_offset.to_le_bytes());
    for separator in separators {
        key_offset += separator.len() as u32;
        out.extend(&key_offset.to_le_bytes());
    }
    out.extend(block_offsets);
    separators.iter().for_each(|separator| out.extend(separator));
    out.extend(prefix);
    out.extend(&(separators.len() as u32).to_le_bytes());
    out.extend(&(prefix.len() as u32).to_le_bytes());
    let range = 0..out.len();
    Index::parse(Arc::new(out), range, blocks)
}
