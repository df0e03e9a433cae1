//! Collects the key hashes for a filter while a table is written.
//!
//! A table of small entries can have a million hashes. They are stored in fixed-size chunks, which
//! are returned to the operating system when dropped. A single `Vec` could take twice the memory
//! needed after growing, and three times as much while it grows.

use crate::io::AlignedBuffer;

/// Size of each chunk.
const CHUNK_BYTES: usize = 256 << 10;
const HASH_BYTES: usize = size_of::<u64>();

/// A list of hashes, in insertion order.
#[derive(Debug, Default)]
pub struct Hashes {
    /// All chunks except the last are full.
    chunks: Vec<AlignedBuffer>,
    count: usize,
}

impl Hashes {
    /// Appends a hash.
    #[inline]
    pub fn push(&mut self, hash: u64) {
        if self.count.is_multiple_of(CHUNK_BYTES / HASH_BYTES) {
            self.chunks.push(AlignedBuffer::with_capacity(CHUNK_BYTES));
        }
        if let Some(chunk) = self.chunks.last_mut() {
            chunk.extend(&hash.to_ne_bytes());
            self.count += 1;
        }
    }

    /// Returns the number of hashes.
    pub fn len(&self) -> usize {
        self.count
    }

    /// Returns true if there are no hashes.
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Iterates over the hashes in insertion order.
    pub fn iter(&self) -> impl Iterator<Item = u64> + Clone {
        let hashes = self.chunks.iter().flat_map(|chunk| chunk.as_chunks::<HASH_BYTES>().0);
        hashes.map(|bytes| u64::from_ne_bytes(*bytes))
    }
}

impl FromIterator<u64> for Hashes {
    fn from_iter<I: IntoIterator<Item = u64>>(hashes: I) -> Hashes {
        let mut collected = Hashes::default();
        hashes.into_iter().for_each(|hash| collected.push(hash));
        collected
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn iteration_preserves_order_across_chunks() {
        let chunk = (CHUNK_BYTES / HASH_BYTES) as u64;
        for count in [0, 1, chunk - 1, chunk, chunk + 1, 3 * chunk] {
            let hashes: Hashes = (0..count).collect();
            assert!(hashes.iter().eq(0..count));
            assert_eq!((hashes.len() as u64, hashes.is_empty()), (count, count == 0));
        }
    }
}
