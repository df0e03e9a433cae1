//! A Bloom filter over the keys in the memtables of one generation (the memtables of all keyspaces
//! that are flushed together). A read of a key that was not written recently skips the memtables
//! with one CPU cache miss, instead of a skiplist search (about 300 ns in a 64 MiB memtable).
//!
//! It is a blocked Bloom filter with 64-bit blocks (Putze, Sanders and Singler, Cache-, Hash- and
//! Space-Efficient Bloom Filters, 2007). All bits of a key are in one word, so a query needs one
//! load. With 100-byte entries there are about 20 bits per key, and the false positive rate is 1 to
//! 2%.
//!
//! Guarantee: there are no false negatives for published writes, because the writer adds a key
//! before it publishes the write's sequence number. There is only one writer and bits are never
//! cleared, so a relaxed load and store suffice.

use crate::base::prefetch::prefetch;
use crate::base::sync::fine::{AtomicU64, Ordering};
use crate::mem::zeroed::zeroed_slice;

/// The filter has one word per this many arena bytes, so its size is 1/64 of the arena.
const ARENA_BYTES_PER_WORD: usize = 512;
/// The number of bits set per key.
const PROBE_COUNT: u32 = 4;

/// A Bloom filter with one writer and lock-free readers.
#[derive(Debug)]
pub(super) struct KeyFilter {
    words: Box<[AtomicU64]>,
}

impl KeyFilter {
    /// Creates an empty filter sized for the keys that fit in an arena of `arena_bytes`.
    pub(super) fn new(arena_bytes: usize) -> KeyFilter {
        let count = (arena_bytes / ARENA_BYTES_PER_WORD).max(1);
        // SAFETY: the default `AtomicU64` is 8 zero bytes.
        KeyFilter { words: unsafe { zeroed_slice(count) } }
    }

    /// Returns the size of the filter in bytes.
    pub(super) fn bytes(&self) -> usize {
        size_of_val(&*self.words)
    }

    #[inline]
    fn word(&self, hash: u64) -> &AtomicU64 {
        // The high half of the product maps the hash uniformly onto any number of words.
        &self.words[((u128::from(hash) * self.words.len() as u128) >> 64) as usize]
    }

    /// Returns a key's bit mask. It uses the low bits of the hash, because the high bits select the
    /// word.
    #[inline]
    fn bits(hash: u64) -> u64 {
        (0..PROBE_COUNT).fold(0, |bits, probe| bits | 1 << (hash >> (6 * probe) & 63))
    }

    /// Prefetches the word for `hash`.
    #[inline]
    pub(super) fn prefetch(&self, hash: u64) {
        prefetch(std::ptr::from_ref(self.word(hash)).cast());
    }

    /// Adds a key. Calls must not be concurrent.
    #[inline]
    pub(super) fn add(&self, hash: u64) {
        let word = self.word(hash);
        word.store(word.load(Ordering::Relaxed) | Self::bits(hash), Ordering::Relaxed);
    }

    /// Returns false only if the key was never added.
    #[inline]
    pub(super) fn may_contain(&self, hash: u64) -> bool {
        let bits = Self::bits(hash);
        self.word(hash).load(Ordering::Relaxed) & bits == bits
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;
    use crate::base::hash::key_hash;

    #[test]
    fn no_false_negatives_and_few_false_positives() {
        let filter = KeyFilter::new(1 << 20);
        // Fill the filter to its design load. A 100-byte entry uses about 175 arena bytes.
        let hashes: Vec<u64> = (0..6000_u64).map(|i| key_hash(&i.to_be_bytes())).collect();
        hashes.iter().for_each(|&hash| filter.add(hash));
        assert!(hashes.iter().all(|&hash| filter.may_contain(hash)));
        let absent_hashes = (6000..106_000_u64).map(|i| key_hash(&i.to_be_bytes()));
        let false_positives = absent_hashes.filter(|&hash| filter.may_contain(hash)).count();
        assert!(false_positives < 3000, "{false_positives} false positives in 100,000 lookups");
    }
}
