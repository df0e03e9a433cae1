//! Random number helpers and the Zipfian distribution that selects records.

use treering_random::Random;

/// The Zipfian skew parameter. This is YCSB's default.
const THETA: f64 = 0.99;

/// Returns a uniform random number in `[0, 1)`.
pub(crate) fn uniform(rng: &mut Random) -> f64 {
    (rng.next_u64() >> 11) as f64 / (1_u64 << 53) as f64
}

/// Hashes `number` to a pseudo-random value. Distinct inputs give distinct outputs.
pub(crate) fn scramble(number: u64) -> u64 {
    Random::new(number).next_u64()
}

/// A Zipfian generator that needs no lookup table (Gray et al., "Quickly Generating Billion-Record
/// Synthetic Databases", 1994).
#[derive(Clone, Debug)]
pub(crate) struct Zipf {
    count: u64,
    zeta: f64,
    alpha: f64,
    eta: f64,
}

impl Zipf {
    /// Creates a generator over `count` records. Takes O(`count`) time, a few ns per record.
    pub(crate) fn new(count: u64) -> Zipf {
        let zeta = |count: u64| (1..=count).map(|rank| (rank as f64).powf(-THETA)).sum::<f64>();
        let zeta_total = zeta(count);
        let eta = (1.0 - (2.0 / count as f64).powf(1.0 - THETA)) / (1.0 - zeta(2) / zeta_total);
        Zipf { count, zeta: zeta_total, alpha: 1.0 / (1.0 - THETA), eta }
    }

    /// Returns a random popularity rank. Rank 0 is the most frequent.
    pub(crate) fn random_rank(&self, rng: &mut Random) -> u64 {
        let uniform = uniform(rng);
        let scaled = uniform * self.zeta;
        if scaled < 1.0 {
            return 0;
        }
        if scaled < 1.0 + 0.5_f64.powf(THETA) {
            return 1.min(self.count - 1);
        }
        let rank = self.count as f64 * (self.eta * uniform - self.eta + 1.0).powf(self.alpha);
        (rank as u64).min(self.count - 1)
    }

    /// Returns a random record number. Popular records are scattered across the key range.
    pub(crate) fn random_record(&self, rng: &mut Random) -> u64 {
        scramble(self.random_rank(rng).wrapping_add(1)) % self.count
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rank_frequencies_follow_zipf_distribution() {
        let (zipf, mut rng) = (Zipf::new(1000), Random::new(7));
        let mut counts = vec![0_u32; 1000];
        (0..200_000).for_each(|_| counts[zipf.random_rank(&mut rng) as usize] += 1);
        let expected = 200_000.0 / zipf.zeta;
        assert!(
            (f64::from(counts[0]) / expected - 1.0).abs() < 0.05,
            "rank 0 was drawn {} times, expected {expected}",
            counts[0]
        );
        assert!(counts[0] > counts[1] && counts[1] > counts[10] && counts[10] > counts[500]);
    }
}
