//! Swarm testing: a case leaves out some kinds of operation. Faults that other operations would
//! undo, such as a backlog that a manual compaction clears, then have time to grow.

use crate::runner::Random;

/// Returns `weights` with a random half of the kinds disabled, for 1 seed in 3. The first kind is
/// always kept.
pub fn swarm_weights<T: Copy, const N: usize>(
    seed: u64,
    mut weights: [(T, u64); N],
) -> [(T, u64); N] {
    let mut random = Random::scrambled(!seed);
    if random.one_in(3) {
        weights.iter_mut().skip(1).for_each(|(_, weight)| *weight *= random.below(2));
    }
    weights
}
