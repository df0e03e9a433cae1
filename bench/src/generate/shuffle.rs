//! Reproduces libstdc++'s `std::shuffle` with `std::mt19937`, for `filluniquerandom`.
//!
//! RocksDB shuffles all key numbers using the low 32 bits of the seed. If the square of the list
//! length fits in 32 bits, libstdc++ derives two swap positions from each random number. For longer
//! lists it derives one.

use crate::generate::mersenne::Mersenne32;

/// Maximum length of a shuffled list. Positions are 32-bit numbers.
pub(crate) const SHUFFLE_COUNT_MAX: u64 = u32::MAX as u64;

/// Returns the numbers `0..count` in the order that RocksDB produces for `seed`.
pub(crate) fn shuffled(count: u32, seed: u64) -> Vec<u32> {
    let mut numbers: Vec<u32> = (0..count).collect();
    if count == 0 {
        return numbers;
    }
    let mut random = Mersenne32::new(seed as u32);
    if u32::MAX / count >= count {
        let mut i = 1;
        if count.is_multiple_of(2) {
            numbers.swap(1, random.below(2) as usize);
            i = 2;
        }
        while i < count {
            let range = i + 1;
            let position_pair = random.below(range * (range + 1));
            numbers.swap(i as usize, (position_pair / (range + 1)) as usize);
            numbers.swap(i as usize + 1, (position_pair % (range + 1)) as usize);
            i += 2;
        }
    } else {
        for i in 1..count {
            // `i + 1` is at most `count`, so it cannot overflow.
            numbers.swap(i as usize, random.below(i + 1) as usize);
        }
    }
    numbers
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shuffle_is_a_permutation() {
        for count in [0, 1, 2, 3, 1000, 65_535, 65_536, 70_001] {
            let mut numbers = shuffled(count, 42);
            numbers.sort_unstable();
            assert!(numbers.iter().copied().eq(0..count), "{count}");
        }
    }
}
