//! The seeded random number generator that Treering's crates, simulators and tests share.
//!
//! The algorithm is SplitMix64 (Steele, Lea and Flood, 2014). It is not cryptographically secure.
//! Regression tests replay failures from recorded seeds, so the output of each method for a given
//! seed must never change. General-purpose libraries do not guarantee that for their range methods.

/// A SplitMix64 generator.
#[derive(Clone, Debug)]
pub struct Random {
    state: u64,
}

impl Random {
    /// Creates a generator whose initial state is `seed`.
    #[inline]
    pub fn new(seed: u64) -> Random {
        Random { state: seed }
    }

    /// Creates a generator from a hash of `seed`, so that related seeds give unrelated streams.
    pub fn scrambled(seed: u64) -> Random {
        Random::new(Random::new(seed ^ 0x7472_6565_7269_6e67).next_u64())
    }

    /// Returns the next 64 random bits.
    #[inline]
    pub fn next_u64(&mut self) -> u64 {
        self.state = self.state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.state;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// Returns a number in `0..bound`. `bound` must not be 0.
    #[inline]
    pub fn below(&mut self, bound: u64) -> u64 {
        debug_assert!(bound > 0);
        ((u128::from(self.next_u64()) * u128::from(bound)) >> 64) as u64
    }

    /// Returns true with probability `1 / n`.
    #[inline]
    pub fn one_in(&mut self, n: u64) -> bool {
        self.below(n) == 0
    }

    /// Returns a random element of `items`.
    ///
    /// # Panics
    /// If `items` is empty.
    pub fn pick<'a, T>(&mut self, items: &'a [T]) -> &'a T {
        &items[self.below(items.len() as u64) as usize]
    }

    /// Returns one of the `(item, weight)` pairs' items, with probability proportional to weight.
    ///
    /// # Panics
    /// If all weights are 0.
    pub fn weighted<T: Copy>(&mut self, items: &[(T, u64)]) -> T {
        let mut draw = self.below(items.iter().map(|(_, weight)| weight).sum());
        for &(item, weight) in items {
            if draw < weight {
                return item;
            }
            draw -= weight;
        }
        panic!("at least one weight must be positive");
    }
}

#[cfg(test)]
mod tests {
    use super::Random;

    #[test]
    fn output_matches_the_reference_implementation() {
        let mut random = Random::new(0);
        assert_eq!(random.next_u64(), 0xe220_a839_7b1d_cdaf);
        assert_eq!(random.next_u64(), 0x6e78_9e6a_a1b9_65f4);
    }

    #[test]
    fn range_reduction_is_stable() {
        let mut random = Random::new(0);
        assert_eq!([random.below(1000), random.below(1000)], [883, 431]);
    }

    #[test]
    fn weighted_follows_the_weights() {
        let mut random = Random::new(1);
        let mut counts = [0; 3];
        for _ in 0..4000 {
            counts[random.weighted(&[(0, 1), (1, 0), (2, 3)])] += 1;
        }
        assert_eq!(counts[1], 0);
        assert!((900..1100).contains(&counts[0]), "{counts:?}");
    }
}
