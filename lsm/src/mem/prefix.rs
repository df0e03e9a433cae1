//! The prefix that most keys of a memtable share, and the key heads derived from it.
//!
//! A key's *head* (abbreviated key) is the 8 bytes after the prefix, read as a big-endian integer.
//! Comparing heads decides nearly every key comparison, provided that those are the bytes in which
//! keys differ. Skipping the common prefix makes inserts of keys like "user000123..." 1.7 times
//! faster. The prefix is a prediction about future keys.
//!
//! Invariants:
//! 1. Heads preserve order: `head(a) < head(b)` implies `a < b`, for all keys and any prefix. A key
//!    that sorts below the prefix has head 0, and one that sorts above it has head `u64::MAX`. If
//!    heads are equal, the full keys must be compared.
//! 2. A wrong prediction therefore affects only performance, never correctness.

use crate::base::key;

/// The minimum number of distinct keys needed to learn a prefix.
const SAMPLE_MIN: usize = 64;

/// How many bytes a head should cover beyond those that distinguish a random sample, because keys
/// become denser as the memtable grows.
const MARGIN_BYTES: usize = 6;

/// A predicted common key prefix.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(crate) struct Prefix {
    bytes: Box<[u8]>,
}

impl Prefix {
    /// Creates a prefix from `bytes`.
    pub(crate) fn new(bytes: &[u8]) -> Prefix {
        Prefix { bytes: bytes.into() }
    }

    /// Returns the bytes of the prefix.
    pub(crate) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns true if `key` starts with the prefix.
    #[inline]
    pub(crate) fn matches(&self, key: &[u8]) -> bool {
        // Skip the comparison for an empty prefix. An empty box has a dangling address, and a
        // vectorised memcmp on it costs 60 ns, because a masked load from an unmapped page needs a
        // microcode assist.
        self.bytes.is_empty() || key.starts_with(&self.bytes)
    }

    /// Returns the order-preserving head of `key` (invariant 1).
    #[inline(always)]
    pub(crate) fn head(&self, key: &[u8]) -> u64 {
        if self.matches(key) {
            key::abbreviated_key(key, self.bytes.len())
        } else {
            self.clamped_head(key)
        }
    }

    #[cold]
    fn clamped_head(&self, key: &[u8]) -> u64 {
        if key < &self.bytes[..] { 0 } else { u64::MAX }
    }

    /// Returns true if the prefix works well for the sorted `sample`: at least 7/8 of the keys
    /// match it, and at least 7/8 of adjacent distinct keys have different heads.
    pub(crate) fn is_effective(&self, sample: &[&[u8]]) -> bool {
        let match_count = sample.iter().filter(|key| self.matches(key)).count();
        let (mut distinct, mut distinguished) = (0, 0);
        for pair in sample.windows(2).filter(|pair| pair[0] != pair[1]) {
            distinct += 1;
            distinguished += usize::from(self.head(pair[0]) != self.head(pair[1]));
        }
        match_count * 8 >= sample.len() * 7 && distinguished * 8 >= distinct * 7
    }

    /// Learns a prefix from `sample`, the sorted keys of a full leaf. `smallest` and `largest`
    /// bound all keys in the memtable. Returns `None` if the sample has too few distinct keys.
    ///
    /// The result is the shortest prefix whose heads reach the bytes that distinguish most adjacent
    /// keys, plus a margin for denser keys later. A longer one would be more likely to mismatch
    /// future keys. Keys inserted in ascending order (`arrived_ascending`) get no margin: they are
    /// already as dense as they will be, and they soon diverge from a long prefix.
    pub(crate) fn learn(
        sample: &[&[u8]],
        smallest: &[u8],
        largest: &[u8],
        arrived_ascending: bool,
    ) -> Option<Prefix> {
        let mut common_lengths: Vec<usize> = sample
            .windows(2)
            .filter(|pair| pair[0] != pair[1])
            .map(|pair| key::common_prefix_len(pair[0], pair[1]))
            .collect();
        if common_lengths.len() + 1 < SAMPLE_MIN {
            return None;
        }
        let index = common_lengths.len() * 7 / 8;
        let (_, common_length, _) = common_lengths.select_nth_unstable(index);
        let margin = if arrived_ascending { 0 } else { MARGIN_BYTES };
        let useful_length = (*common_length + 1 + margin).saturating_sub(8);
        let shared_length = key::common_prefix_len(smallest, largest);
        Some(Prefix::new(&smallest[..useful_length.min(shared_length)]))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use treering_random::Random;

    #[test]
    fn a_wrong_prefix_never_reverses_two_keys() {
        // Invariant 1. The alphabet is small, so that keys are often prefixes of each other.
        let mut random = Random::new(11);
        let mut key = || -> Vec<u8> {
            (0..random.below(5)).map(|_| [0, b'a', 0xff][random.below(3) as usize]).collect()
        };
        for _ in 0..20_000 {
            let (prefix, left, right) = (Prefix::new(&key()), key(), key());
            if prefix.head(&left) < prefix.head(&right) {
                assert!(left < right, "{prefix:?} {left:?} {right:?}");
            }
        }
    }

    fn learned_length(keys: &mut [Vec<u8>], ascending: bool) -> usize {
        keys.sort();
        let sample: Vec<&[u8]> = keys.iter().map(|key| &key[..]).collect();
        let prefix = Prefix::learn(&sample, sample[0], sample[127], ascending).unwrap();
        assert!(prefix.is_effective(&sample));
        prefix.bytes().len()
    }

    #[test]
    fn ascending_keys_get_the_shortest_useful_prefix() {
        // The 128 keys share 13 of their 16 digits, but the head only needs to reach the last
        // digit.
        let mut keys: Vec<_> = (0..128).map(|n| format!("{n:016}").into_bytes()).collect();
        assert_eq!(learned_length(&mut keys, true), 8);
    }

    #[test]
    fn random_keys_skip_only_the_useful_common_prefix() {
        let mut random = Random::new(5);
        let mut keys: Vec<_> =
            (0..128).map(|_| format!("user{:012}", random.below(1e12 as u64)).into()).collect();
        assert_eq!(learned_length(&mut keys, false), 4);
        let mut keys: Vec<_> = (0..128)
            .map(|_| [&random.below(5_000_000).to_be_bytes()[..], b"00000000"].concat())
            .collect();
        assert!((2..=5).contains(&learned_length(&mut keys, false)));
    }

    #[test]
    fn no_prefix_is_learned_from_few_distinct_keys() {
        let keys: Vec<&[u8]> = [vec![&b"aa"[..]; 100], vec![&b"ab"[..]; 28]].concat();
        assert_eq!(Prefix::learn(&keys, b"aa", b"ab", false), None);
    }
}
