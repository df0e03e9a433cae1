//! A blocked Bloom filter, in which all probes of a key fall in one cache line (Putze, Sanders,
//! Singler 2007). It uses the layout and probing of RocksDB's FastLocalBloom. A query costs one
//! cache miss, and 8 probes take a few AVX2 instructions.
//!
//! The leading bits of the hash's high half select the line. For each probe, the low half is
//! multiplied by a golden-ratio constant, and the top 9 bits of the product select one of the
//! line's 512 bits. At 10 bits per key and 6 probes, the theoretical false positive rate is 0.96%.
//! A test checks that the scalar and AVX2 implementations agree.

use super::FILTER_ALIGN;
use crate::base::prefetch::prefetch;
use crate::io::AlignedBuffer;
use std::ops::Range;
use std::sync::Arc;

const LINE_BYTES: usize = FILTER_ALIGN;
const MULTIPLIER: u32 = 0x9e37_79b9;
const PROBES_MAX: u8 = 24;

/// Returns the number of probes that minimizes false positives in a 512-bit line, from RocksDB's
/// measured table.
pub(super) fn probes(bits_per_key: u8) -> u8 {
    match bits_per_key {
        0..=2 => 1,
        3 => 2,
        4..=5 => 3,
        6 => 4,
        7..=8 => 5,
        9..=10 => 6,
        11 => 7,
        12..=14 => 8,
        15..=16 => 9,
        17..=18 => 10,
        19..=22 => 11,
        23..=25 => 12,
        _ => ((bits_per_key - 1) / 2).min(PROBES_MAX),
    }
}

/// Returns the index of the cache line for `hash`.
#[inline]
pub(super) fn line_of(hash: u64, lines: u32) -> usize {
    (((hash >> 32) * u64::from(lines)) >> 32) as usize
}

/// Builds the filter bits for `hashes`, which yields `count` items.
pub(super) fn build(
    hashes: impl Iterator<Item = u64> + Clone,
    count: usize,
    bits_per_key: u8,
    probes: u8,
) -> Vec<u8> {
    let bits = count as u64 * u64::from(bits_per_key);
    let lines = u32::try_from(bits.div_ceil(LINE_BYTES as u64 * 8)).unwrap_or(u32::MAX).max(1);
    let mut out = vec![0u8; lines as usize * LINE_BYTES];
    // Lines are accessed at random, so prefetch several keys ahead.
    const PREFETCH_DISTANCE: usize = 8;
    let mut lookahead = hashes.clone().skip(PREFETCH_DISTANCE);
    for hash in hashes {
        if let Some(upcoming_hash) = lookahead.next() {
            prefetch(out.as_ptr().wrapping_add(line_of(upcoming_hash, lines) * LINE_BYTES));
        }
        let start = line_of(hash, lines) * LINE_BYTES;
        let line = &mut out[start..start + LINE_BYTES];
        let mut mixed = hash as u32;
        for _ in 0..probes {
            mixed = mixed.wrapping_mul(MULTIPLIER);
            let bit = (mixed >> 23) as usize;
            line[bit / 8] |= 1 << (bit % 8);
        }
    }
    out
}

/// A parsed blocked Bloom filter.
#[derive(Debug)]
pub(super) struct Blocked {
    bytes: Arc<AlignedBuffer>,
    start: usize,
    lines: u32,
    probes: u8,
    avx2: bool,
}

impl Blocked {
    pub(super) fn parse(
        bytes: Arc<AlignedBuffer>,
        range: Range<usize>,
        probes: u8,
    ) -> Result<Blocked, String> {
        let lines = range.len() / LINE_BYTES;
        if !range.len().is_multiple_of(LINE_BYTES)
            || lines == 0
            || !(1..=PROBES_MAX).contains(&probes)
        {
            return Err(format!(
                "invalid blocked filter: {} bytes with {probes} probes",
                range.len()
            ));
        }
        let lines = u32::try_from(lines).map_err(|_| "blocked filter has more than 2^32 lines")?;
        #[cfg(target_arch = "x86_64")]
        let avx2 = is_x86_feature_detected!("avx2");
        #[cfg(not(target_arch = "x86_64"))]
        let avx2 = false;
        Ok(Blocked { bytes, start: range.start, lines, probes, avx2 })
    }

    /// Returns the filter bits and the number of probes per key.
    pub(super) fn bits_and_probes(&self) -> (&[u8], u8) {
        (&self.bytes[self.start..][..self.lines as usize * LINE_BYTES], self.probes)
    }

    #[inline]
    fn line(&self, hash: u64) -> *const u8 {
        // SAFETY: `parse` was given `lines` whole lines within `bytes`, and `line_of` returns less
        // than `lines`.
        unsafe { self.bytes.as_ptr().add(self.start + line_of(hash, self.lines) * LINE_BYTES) }
    }

    #[inline]
    pub(super) fn prefetch(&self, hash: u64) {
        prefetch(self.line(hash));
    }

    #[inline]
    pub(super) fn may_contain(&self, hash: u64) -> bool {
        #[cfg(target_arch = "x86_64")]
        if self.avx2 {
            // SAFETY: `avx2` is set only if the CPU supports AVX2. `line` points to `LINE_BYTES`
            // readable bytes.
            return unsafe { probe_avx2(self.line(hash), hash as u32, self.probes) };
        }
        // SAFETY: `line` points to `LINE_BYTES` readable bytes, which are valid as long as
        // `self.bytes`.
        let line = unsafe { &*self.line(hash).cast::<[u8; LINE_BYTES]>() };
        probe_scalar(line, hash as u32, self.probes)
    }
}

#[inline]
pub(super) fn probe_scalar(line: &[u8; LINE_BYTES], mut mixed: u32, probes: u8) -> bool {
    (0..probes).all(|_| {
        mixed = mixed.wrapping_mul(MULTIPLIER);
        let bit = (mixed >> 23) as usize;
        line[bit / 8] >> (bit % 8) & 1 != 0
    })
}

/// Tests 8 probes at a time by multiplying the hash by 8 powers of the multiplier. In each product,
/// 4 bits select one of the line's 16 words and 5 bits select a bit in that word.
///
/// # Safety
/// The CPU must support AVX2, and `line` must point to [`LINE_BYTES`] readable bytes.
#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx2")]
unsafe fn probe_avx2(line: *const u8, mut mixed: u32, probes: u8) -> bool {
    use std::arch::x86_64::*;
    const fn power(n: u32) -> i32 {
        MULTIPLIER.wrapping_pow(n) as i32
    }
    // SAFETY: the caller guarantees that the line is readable, and these loads need no alignment.
    let (low, high) =
        unsafe { (_mm256_loadu_si256(line.cast()), _mm256_loadu_si256(line.add(32).cast())) };
    let powers = _mm256_setr_epi32(
        power(1),
        power(2),
        power(3),
        power(4),
        power(5),
        power(6),
        power(7),
        power(8),
    );
    let mut remaining_probes = i32::from(probes);
    loop {
        let hashes = _mm256_mullo_epi32(_mm256_set1_epi32(mixed as i32), powers);
        // The top bit of each hash selects a half of the line, and the next 3 bits a word in that
        // half.
        let word = _mm256_srli_epi32(hashes, 28);
        let from_low = _mm256_permutevar8x32_epi32(low, word);
        let from_high = _mm256_permutevar8x32_epi32(high, word);
        let upper_half = _mm256_srai_epi32(hashes, 31);
        let words = _mm256_blendv_epi8(from_low, from_high, upper_half);
        let bit = _mm256_srli_epi32(_mm256_slli_epi32(hashes, 4), 27);
        let mut mask = _mm256_sllv_epi32(_mm256_set1_epi32(1), bit);
        if remaining_probes < 8 {
            let lanes = _mm256_setr_epi32(0, 1, 2, 3, 4, 5, 6, 7);
            mask = _mm256_and_si256(
                mask,
                _mm256_cmpgt_epi32(_mm256_set1_epi32(remaining_probes), lanes),
            );
        }
        // `testc` returns 1 if every bit of `mask` is set in `words`.
        if _mm256_testc_si256(words, mask) == 0 {
            return false;
        }
        remaining_probes -= 8;
        if remaining_probes <= 0 {
            return true;
        }
        mixed = mixed.wrapping_mul(power(8) as u32);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use treering_random::Random;

    #[test]
    fn vector_and_scalar_probes_read_the_same_bits() {
        let mut random = Random::new(1);
        let hashes: Vec<u64> = (0..3000).map(|_| random.next_u64()).collect();
        for bits in 1..=40 {
            let count = probes(bits);
            let bytes = build(hashes.iter().copied(), hashes.len(), bits, count);
            let shared = Arc::new(AlignedBuffer::copy_of(&bytes));
            let mut filter = Blocked::parse(shared, 0..bytes.len(), count).expect("parses");
            for i in 0..20_000 {
                let hash = if i < hashes.len() { hashes[i] } else { random.next_u64() };
                let detected = filter.may_contain(hash);
                let avx2 = std::mem::replace(&mut filter.avx2, false);
                assert_eq!(filter.may_contain(hash), detected, "{bits} bits");
                filter.avx2 = avx2;
            }
        }
    }
}
