//! A deterministic input mutator for runs without libFuzzer. It flips bits, overwrites, truncates
//! and splices. It has no coverage guidance, so it only explores inputs close to the corpus.

use treering_random::Random;

/// Maximum number of mutations applied to one input.
const MUTATIONS_MAX: u64 = 8;
/// Maximum size of a mutated input.
const BYTES_MAX: usize = 1 << 20;

/// Boundary values that tend to expose errors in length and overflow checks.
const BOUNDARY_VALUES: [u64; 22] = [
    0,
    1,
    7,
    8,
    15,
    16,
    17,
    63,
    64,
    127,
    128,
    255,
    256,
    4095,
    4096,
    32767,
    32768,
    65535,
    65536,
    1 << 31,
    u32::MAX as u64,
    u64::MAX,
];

/// Returns a mutated copy of one input from `corpus`, or random bytes if the corpus is empty. The
/// same seed and corpus always produce the same result.
pub fn mutate(seed: u64, corpus: &[Vec<u8>]) -> Vec<u8> {
    let mut random = Random::new(seed);
    let pick = |random: &mut Random| match corpus.len() {
        0 => &[][..],
        count => &corpus[random.below(count as u64) as usize][..],
    };
    let mut bytes = pick(&mut random).to_vec();
    for _ in 0..=random.below(MUTATIONS_MAX) {
        mutate_once(&mut bytes, pick(&mut random), &mut random);
    }
    bytes.truncate(BYTES_MAX);
    bytes
}

fn mutate_once(bytes: &mut Vec<u8>, other: &[u8], random: &mut Random) {
    if bytes.is_empty() {
        let length = random.below(64);
        bytes.extend((0..length).map(|_| random.next_u64() as u8));
        return;
    }
    let offset = random.below(bytes.len() as u64) as usize;
    let range = offset..offset + random_length(bytes.len() - offset, random);
    match random.below(10) {
        0 | 1 => bytes[offset] ^= 1 << random.below(8),
        2 => bytes[offset] = random.next_u64() as u8,
        3 => {
            let number = boundary_number(bytes.len(), random);
            let width = range.len().min(8);
            bytes[offset..offset + width].copy_from_slice(&number.to_le_bytes()[..width]);
        }
        4 => {
            let (number, width) = (boundary_number(bytes.len(), random), 1 << random.below(4));
            bytes.splice(offset..offset, number.to_le_bytes()[..width].iter().copied());
        }
        5 => bytes.truncate(offset),
        6 => drop(bytes.drain(range)),
        7 => {
            let copy = bytes[range].to_vec();
            let to = random.below(bytes.len() as u64 + 1) as usize;
            bytes.splice(to..to, copy);
        }
        8 => bytes[range].fill(random.below(2) as u8 * 0xff),
        _ if other.is_empty() => {}
        _ => {
            let from = random.below(other.len() as u64) as usize;
            let fragment = &other[from..from + random_length(other.len() - from, random)];
            let replaced = if random.one_in(2) { offset..offset } else { range };
            bytes.splice(replaced, fragment.iter().copied());
        }
    }
}

/// Returns a length in `1..=max`, biased towards short ones. `max` must not be 0.
fn random_length(max: usize, random: &mut Random) -> usize {
    let bound = if random.one_in(4) { max } else { max.min(16) };
    1 + random.below(bound as u64) as usize
}

fn boundary_number(length: usize, random: &mut Random) -> u64 {
    let base = match random.below(4) {
        0 => length as u64,
        _ => BOUNDARY_VALUES[random.below(BOUNDARY_VALUES.len() as u64) as usize],
    };
    base.wrapping_add(random.below(3)).wrapping_sub(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Determinism lets a failure be reproduced from its seed.
    #[test]
    fn mutations_are_deterministic_and_vary_with_the_seed() {
        let corpus = vec![b"one input".to_vec(), vec![7; 300]];
        let first_run: Vec<_> = (0..1000).map(|seed| mutate(seed, &corpus)).collect();
        let second_run: Vec<_> = (0..1000).map(|seed| mutate(seed, &corpus)).collect();
        assert_eq!(first_run, second_run);
        let distinct: std::collections::BTreeSet<_> = first_run.iter().collect();
        assert!(distinct.len() > 800, "only {} of 1000 inputs are distinct", distinct.len());
        assert!(first_run.iter().filter(|input| corpus.contains(input)).count() < 100);
        mutate(3, &[]);
    }
}
