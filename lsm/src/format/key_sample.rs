//! A sample of a table's keys, from which the engine estimates overwritten and deleted data without
//! reading any table.
//!
//! Every table samples the keys with the smallest hashes (a bottom-k sketch; Cohen and Kaplan,
//! "Summarizing data using bottom-k sketches", 2007). A key that two tables share is therefore in
//! both samples if its hash is below both of their limits.
//!
//! ```text
//! | uncompressed bytes | count | per key, ascending: hash minus the previous one, stored bytes |
//!   varint each
//! ```

use crate::base::coding::{put_varint, take_varint, take_varint32};
use crate::base::limits::NUMBER_MAX;
use crate::format::blob::BlobPointer;

/// The bounds on the size of a full sample. The standard error of a share is at most 6% with 64
/// keys, and 3% with 256.
const KEYS_MIN: usize = 64;
const KEYS_MAX: usize = 256;
/// Within those bounds, a sample has one key for this many uncompressed bytes.
const BYTES_PER_KEY: u64 = 64 << 10;
/// The number of distinct hashes.
pub const HASH_COUNT: u64 = 1 << 32;

/// The newest entry of a sampled key.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct SampledKey {
    /// The upper half of the key's hash.
    pub hash: u32,
    /// The disk space of the entry, including its value in a blob file.
    pub bytes: u32,
}

/// The sample of one table. It is empty if the table was written in format 1 or 2.
#[derive(Clone, Default, Eq, PartialEq)]
pub struct KeySample {
    /// The estimated size of all keys and values, including those in blob files, uncompressed.
    pub uncompressed_bytes: u64,
    /// The keys in ascending order of their hashes.
    pub keys: Box<[SampledKey]>,
}

/// Omits the keys, because error messages include a table's info.
impl std::fmt::Debug for KeySample {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("KeySample")
            .field("uncompressed_bytes", &self.uncompressed_bytes)
            .field("count", &self.keys.len())
            .field("limit", &self.limit())
            .finish()
    }
}

impl KeySample {
    /// Returns the hash below which the sample has every key of the table.
    pub fn limit(&self) -> u64 {
        match self.keys.last() {
            None if self.uncompressed_bytes == 0 => 0,
            Some(last) if self.keys.len() >= KEYS_MIN => u64::from(last.hash) + 1,
            _ => HASH_COUNT,
        }
    }

    /// Appends the encoding to `out`.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        put_varint(out, self.uncompressed_bytes);
        put_varint(out, self.keys.len() as u64);
        let mut previous_hash = 0;
        for key in &self.keys {
            put_varint(out, (key.hash - previous_hash).into());
            put_varint(out, key.bytes.into());
            previous_hash = key.hash;
        }
    }

    /// Decodes a sample from the front of `input`. Returns `None` if it is malformed.
    pub(crate) fn decode(input: &mut &[u8]) -> Option<KeySample> {
        let uncompressed_bytes =
            take_varint(input).filter(|bytes| (1..=NUMBER_MAX).contains(bytes))?;
        let count = take_varint(input).filter(|&count| count <= KEYS_MAX as u64)?;
        let mut hash = 0u32;
        let keys = (0..count).map(|index| {
            hash =
                hash.checked_add(take_varint32(input).filter(|&step| step > 0 || index == 0)?)?;
            Some(SampledKey { hash, bytes: take_varint32(input)? })
        });
        Some(KeySample { uncompressed_bytes, keys: keys.collect::<Option<_>>()? })
    }
}

#[derive(Debug)]
struct Candidate {
    hash: u32,
    /// The uncompressed size of the entry in the table.
    entry_bytes: usize,
    pointer: Option<BlobPointer>,
}

/// Samples the keys of a table while it is written.
#[derive(Debug)]
pub(crate) struct KeySampler {
    /// In ascending order of their hashes.
    candidates: Vec<Candidate>,
    hash_max: u32,
}

impl KeySampler {
    pub(crate) fn new() -> KeySampler {
        KeySampler { candidates: Vec::with_capacity(KEYS_MAX + 1), hash_max: u32::MAX }
    }

    /// Returns true if a key with this hash belongs in the sample so far.
    #[inline]
    pub(crate) fn accepts(&self, hash: u64) -> bool {
        (hash >> 32) as u32 <= self.hash_max
    }

    /// Adds the newest entry of a key that the sample accepts.
    #[cold]
    pub(crate) fn add(&mut self, hash: u64, entry_bytes: usize, pointer: Option<BlobPointer>) {
        let hash = (hash >> 32) as u32;
        if let Err(index) = self.candidates.binary_search_by_key(&hash, |other| other.hash) {
            self.candidates.insert(index, Candidate { hash, entry_bytes, pointer });
            self.candidates.truncate(KEYS_MAX);
            self.hash_max = self.candidates.get(KEYS_MAX - 1).map_or(u32::MAX, |last| last.hash);
        }
    }

    /// Returns the sample of a table whose entries of `raw_bytes` take `stored_bytes` in the table,
    /// and refer to `blob_bytes` in blob files.
    pub(crate) fn finish(&self, raw_bytes: u64, stored_bytes: u64, blob_bytes: u64) -> KeySample {
        let pointers = || self.candidates.iter().filter_map(|candidate| candidate.pointer);
        let value_bytes: u64 = pointers().map(|pointer| u64::from(pointer.value_bytes)).sum();
        let record_bytes: u64 = pointers().map(|pointer| pointer.record_bytes()).sum();
        let expansion = (value_bytes as f64 / record_bytes.max(1) as f64).max(1.0);
        let compression = stored_bytes as f64 / raw_bytes.max(1) as f64;
        let keys = self.candidates.iter().map(|candidate| {
            let record_bytes = candidate.pointer.map_or(0, |pointer| pointer.record_bytes());
            let bytes = candidate.entry_bytes as f64 * compression + record_bytes as f64;
            SampledKey { hash: candidate.hash, bytes: bytes.round() as u32 }
        });
        let uncompressed_bytes = raw_bytes.max(1) + (blob_bytes as f64 * expansion) as u64;
        let count = (uncompressed_bytes / BYTES_PER_KEY).clamp(KEYS_MIN as u64, KEYS_MAX as u64);
        KeySample { uncompressed_bytes, keys: keys.take(count as usize).collect() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sample_keeps_the_smallest_hashes_and_round_trips() {
        let mut sampler = KeySampler::new();
        for hash in (0..1000u64).map(|number| (number * 7 % 1000) << 32) {
            if sampler.accepts(hash) {
                sampler.add(hash, 100, None);
            }
        }
        let sample = sampler.finish(100_000, 50_000, 0);
        assert!(sample.keys.iter().copied().eq((0..64).map(|hash| SampledKey { hash, bytes: 50 })));
        assert_eq!(sample.limit(), 64);
        assert_eq!(sampler.finish(8 << 20, 1, 0).limit(), 128);
        let largest = sampler.finish(1 << 30, 1 << 29, 0);
        assert_eq!(largest.limit(), 256);
        for sample in [sample, largest] {
            let mut bytes = Vec::new();
            sample.encode(&mut bytes);
            assert_eq!(KeySample::decode(&mut &bytes[..]), Some(sample));
            assert!((0..bytes.len()).all(|end| KeySample::decode(&mut &bytes[..end]).is_none()));
        }
        let two_keys = |step: u8| KeySample::decode(&mut &[1, 2, 0, 9, step, 9][..]);
        assert!(two_keys(1).is_some() && two_keys(0).is_none(), "the hashes must be distinct");
    }
}
