//! Decides whether the disk counts as full.
//!
//! The storage engine counts as healthy again as soon as a small write fits, and also while it
//! rejects only large ones. The disk stays full here until its free space changes.

use treering_replication::membership::NodeLoad;
use treering_status::space::{SHORT_SPACE_PERCENT, space_percent};

/// A change of the free space by this much shows that space was freed, or that writes fit.
const CHANGE_BYTES_MIN: u64 = 1 << 20;

#[derive(Debug, Default)]
pub(crate) struct Fullness {
    refusal_count: u64,
    /// The free space at the last refusal, while the disk is full.
    free_bytes: Option<u64>,
}

impl Fullness {
    /// Returns whether the disk is full. `refusal_count` writes have failed for lack of space.
    pub(crate) fn observe(
        &mut self,
        load: &NodeLoad,
        reserve_bytes: u64,
        refusal_count: u64,
    ) -> bool {
        let (used_bytes, capacity_bytes) = (load.disk_used_bytes, load.disk_capacity_bytes);
        let free_bytes = capacity_bytes.saturating_sub(used_bytes);
        if std::mem::replace(&mut self.refusal_count, refusal_count) != refusal_count {
            self.free_bytes = Some(free_bytes);
        }
        self.free_bytes.take_if(|it| {
            it.abs_diff(free_bytes) >= CHANGE_BYTES_MIN
                || space_percent(used_bytes, capacity_bytes, reserve_bytes) < SHORT_SPACE_PERCENT
        });
        self.free_bytes.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_is_full_from_a_refusal_until_its_free_space_changes() {
        let mut fullness = Fullness::default();
        let samples = [(72, 0), (72, 1), (72, 1), (70, 1), (70, 2), (71, 2), (50, 3)];
        let verdicts = samples.map(|(used_mib, refusal_count): (u64, u64)| {
            let mut load = NodeLoad::default();
            (load.disk_used_bytes, load.disk_capacity_bytes) = (used_mib << 20, 100 << 20);
            fullness.observe(&load, 25 << 20, refusal_count)
        });
        assert_eq!(verdicts, [false, true, true, false, true, false, false]);
    }
}
