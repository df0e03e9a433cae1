//! Collects the key hashes for a filter while a table is written.
//!
//! A table of small entries can have a million hashes. They are stored in fixed-size chunks, which
//! are returned to the operating system when dropped. A single `Vec` could take twice the memory
//! needed after growing, and three times as much while it grows.

use crate::io::AlignedBuffer;

/// Size of each chunk.
const PIECE_BYTES: usize = 256 << 10;
const HASH_BYTES: usize = size_of::<u64>();

/// A list of hashes, in insertion order.
#[derive(Debug, Default)]
pub struct Hashes {
    /// All chunks except the last are full.
    pieces: Vec<AlignedBuffer>,
    count: usize,
}

impl Hashes {
    /// Appends a hash.
    #[inline]
    pub fn push(&mut self, hash: u64) {
        if self.count.is_multiple_of(PIECE_BYTES / HASH_BYTES) {
            self.pieces.push(AlignedBuffer::with_capacity(PIECE_BYTES));
        }
        if let Some(piece) = self.pieces.last_mut() {
            piece.extend(&hash.to_ne_bytes());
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
        let hashes = self.pieces.iter().flat_map(|piece| piece.as_chunks::<HASH_BYTES>().0);
        hashes.map(|bytes| u64::from_ne_bytes(*bytes))
    }
}

impl FromIterator<u64> for Hashes {
    fn from_iter<I: IntoIterator<Item = u64>>(hashes: I) -> Hashes {
        let mut all = Hashes::default();
        hashes.into_iter().for_each(|hash| all.push(hash));
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_come_back_in_order_however_many_pieces_they_fill() {
        let piece = (PIECE_BYTES / HASH_BYTES) as u64;
        for count in [0, 1, piece - 1, piece, piece + 1, 3 * piece] {
            let hashes: Hashes = (0..count).collect();
            assert!(hashes.iter().eq(0..count));
            assert_eq!((hashes.len() as u64, hashes.is_empty()), (count, count == 0));
        }
    }
}
