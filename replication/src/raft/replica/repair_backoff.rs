//! Spaces out the repairs of a replica that keeps finding corruption.
//!
//! A corrupt block fails reads until every tablet in it has been repaired. Further snapshots cannot
//! help meanwhile, and would fill the disk, because the block also stops compactions.

const DELAY_US_MIN: u64 = 500_000;
/// The replica stays unfit for up to this long after the block is gone.
const DELAY_US_MAX: u64 = 30_000_000;
/// The delay starts from its minimum again if the replica is intact this long after it has ended.
const RESET_US: u64 = 10_000_000;

#[derive(Debug, Default)]
pub(super) struct RepairBackoff {
    delay_us: u64,
    next_us: u64,
}

impl RepairBackoff {
    pub(super) fn allows_repair(&self, now_us: u64) -> bool {
        now_us >= self.next_us
    }

    pub(super) fn on_repaired(&mut self, now_us: u64) {
        self.delay_us = (2 * self.delay_us).clamp(DELAY_US_MIN, DELAY_US_MAX);
        self.next_us = now_us + self.delay_us;
    }

    pub(super) fn on_intact(&mut self, now_us: u64) {
        if now_us >= self.next_us + RESET_US {
            self.delay_us = 0;
        }
    }
}
