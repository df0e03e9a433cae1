//! A classic Bloom filter over the 64-bit key hash, implemented by the `bloomfilter` crate.
//!
//! The encoding is the crate's own: a header with the version, probe count and seed, followed by
//! the bits. The enclosing block frame provides the checksum. A query costs several cache misses
//! and two SipHash computations, so it is slower than the blocked filter, but has slightly fewer
//! false positives.

use bloomfilter::Bloom;

/// A fixed seed, so that the same keys produce the same bytes. A secret seed would not stop an
/// attacker, who could already choose keys that collide in XXH3.
const SEED: [u8; 32] = *b"treering standard filter seed 01";
/// Size of the crate's header: version u8, byte count u64, probe count u32 and seed.
const HEADER_BYTES: usize = 1 + 8 + 4 + 32;
/// Sanity limit, higher than any valid number of bits per key requires.
const PROBES_MAX: u32 = 64;

pub(super) fn build(hashes: impl Iterator<Item = u64>, count: usize, bits_per_key: u8) -> Vec<u8> {
    let items = count.max(1);
    let bytes = (items * usize::from(bits_per_key)).div_ceil(8).max(8);
    let mut bloom = Bloom::<u64>::new_with_seed(bytes, items, &SEED)
        .expect("both sizes are nonzero, which is all that the crate requires");
    for hash in hashes {
        bloom.set(&hash);
    }
    bloom.into_bytes()
}

/// A parsed standard Bloom filter.
#[derive(Debug)]
pub(super) struct Standard {
    bloom: Bloom<u64>,
}

impl Standard {
    pub(super) fn parse(bytes: &[u8]) -> Result<Standard, String> {
        if bytes.len() <= HEADER_BYTES {
            return Err(format!("standard filter of {} bytes is too short", bytes.len()));
        }
        let bloom = Bloom::from_slice(bytes)
            .map_err(|error| format!("invalid standard filter: {error}"))?;
        if bloom.number_of_hash_functions() > PROBES_MAX {
            let probes = bloom.number_of_hash_functions();
            return Err(format!("standard filter has too many probes: {probes}"));
        }
        Ok(Standard { bloom })
    }

    pub(super) fn may_contain(&self, hash: u64) -> bool {
        self.bloom.check(&hash)
    }

    pub(super) fn heap_bytes(&self) -> usize {
        self.bloom.as_slice().len() + size_of::<Standard>()
    }
}
