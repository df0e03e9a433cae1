//! Collects separators and block offsets while a table is written, and encodes them.

use super::{FOOTER_BYTES, PARTITION_BYTES};
use crate::base::key::{abbreviated_key, common_prefix_len};

/// Encoded size of an index entry, excluding its separator.
const ENTRY_BYTES: usize = 16;

/// Builds the index of a table.
#[derive(Debug, Default)]
pub struct IndexBuilder {
    separators: Vec<u8>,
    separator_ends: Vec<usize>,
    block_offsets: Vec<u32>,
}

/// An encoded index.
#[derive(Debug)]
pub enum BuiltIndex {
    /// An unpartitioned index.
    Flat(Vec<u8>),
    /// The partitions, as (largest separator, encoded bytes). The caller writes them consecutively
    /// and builds a top-level index over them.
    Partitioned(Vec<(Vec<u8>, Vec<u8>)>),
}

/// Sets `out` to a short key such that `last <= out < next`. Requires `last < next`.
pub fn separator(last: &[u8], next: &[u8], out: &mut Vec<u8>) {
    debug_assert!(last < next);
    let shared = common_prefix_len(last, next);
    out.clear();
    if shared + 1 < next.len() {
        // The prefix of `next` through the first differing byte is greater than `last` and less
        // than `next`.
        out.extend_from_slice(&next[..=shared]);
    } else if last.len() > shared + 1 && last[shared] + 1 < next[shared] {
        out.extend_from_slice(&last[..shared]);
        out.push(last[shared] + 1);
    } else {
        out.extend_from_slice(last);
    }
}

impl IndexBuilder {
    /// Creates an empty builder.
    pub fn new() -> IndexBuilder {
        IndexBuilder::default()
    }

    /// Adds the next block, which starts at `offset` and has no key greater than `separator`.
    pub fn add(&mut self, separator: &[u8], offset: u32) {
        self.separators.extend_from_slice(separator);
        self.separator_ends.push(self.separators.len());
        self.block_offsets.push(offset);
    }

    /// Returns the approximate encoded size in bytes.
    pub fn byte_length(&self) -> usize {
        self.separator_ends.len() * ENTRY_BYTES + self.separators.len() + 2 * FOOTER_BYTES
    }

    /// Encodes the index, partitioning it if it exceeds `flat_bytes_max`. The last block ends at
    /// `blocks_end`. At least one block must have been added.
    pub fn finish(&self, blocks_end: u32, flat_bytes_max: usize) -> BuiltIndex {
        if self.byte_length() <= flat_bytes_max {
            return BuiltIndex::Flat(self.encode(0, self.separator_ends.len(), blocks_end));
        }
        let partition_bytes = PARTITION_BYTES.min(flat_bytes_max);
        let mut partitions = Vec::new();
        let mut first = 0;
        while first < self.separator_ends.len() {
            let mut next = first + 1;
            let bytes = |next: usize| {
                (next - first) * ENTRY_BYTES + self.separator_ends[next - 1]
                    - self.separator_start(first)
            };
            while next < self.separator_ends.len() && bytes(next + 1) <= partition_bytes {
                next += 1;
            }
            let end = self.block_offsets.get(next).copied().unwrap_or(blocks_end);
            partitions.push((self.separator(next - 1).to_vec(), self.encode(first, next, end)));
            first = next;
        }
        BuiltIndex::Partitioned(partitions)
    }

    /// Returns the buffer of the separators, for the caller to free.
    pub(crate) fn into_buffer(self) -> Vec<u8> {
        self.separators
    }

    fn separator_start(&self, i: usize) -> usize {
        if i == 0 { 0 } else { self.separator_ends[i - 1] }
    }

    fn separator(&self, i: usize) -> &[u8] {
        &self.separators[self.separator_start(i)..self.separator_ends[i]]
    }

    fn encode(&self, first: usize, next: usize, end: u32) -> Vec<u8> {
        let count = next - first;
        let prefix = common_prefix_len(self.separator(first), self.separator(next - 1));
        let length = self.separator_ends[next - 1] - self.separator_start(first);
        let mut out = Vec::with_capacity(count * ENTRY_BYTES + length + 2 * FOOTER_BYTES);
        for i in first..next {
            out.extend_from_slice(&abbreviated_key(self.separator(i), prefix).to_le_bytes());
        }
        let mut key_offset = 0u32;
        out.extend_from_slice(&key_offset.to_le_bytes());
        for i in first..next {
            key_offset += (self.separator(i).len() - prefix) as u32;
            out.extend_from_slice(&key_offset.to_le_bytes());
        }
        for offset in &self.block_offsets[first..next] {
            out.extend_from_slice(&offset.to_le_bytes());
        }
        out.extend_from_slice(&end.to_le_bytes());
        for i in first..next {
            out.extend_from_slice(&self.separator(i)[prefix..]);
        }
        out.extend_from_slice(&self.separator(first)[..prefix]);
        out.extend_from_slice(&(count as u32).to_le_bytes());
        out.extend_from_slice(&(prefix as u32).to_le_bytes());
        out
    }
}
