//! Detects whether the database is currently serving reads from tables.
//!
//! While reads are active, flushes warm the block cache, L0 is compacted sooner, and write
//! throttling starts earlier.

use crate::base::sync::Mutex;
use crate::base::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Reads are active above this many block reads per second.
const ACTIVE_READS_PER_SECOND: u64 = 1000;
/// Minimum time before active reads are considered to have stopped.
pub const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// Tracks whether reads are active, based on the rate of block reads.
#[derive(Debug, Default)]
pub struct ReadActivity {
    is_active: AtomicBool,
    /// (Block read count, time) at the start of the current measurement interval.
    last_sample: Mutex<(u64, Duration)>,
}

impl ReadActivity {
    /// Updates the state from `block_reads`, the total number of block reads at time `now`. Returns
    /// true if reads are active.
    pub fn update(&self, block_reads: u64, now: Duration) -> bool {
        let mut last_sample = self.last_sample.lock();
        let elapsed = now.saturating_sub(last_sample.1);
        let is_active = block_reads.saturating_sub(last_sample.0)
            > ACTIVE_READS_PER_SECOND * elapsed.as_secs().max(1);
        if is_active || elapsed >= SAMPLE_INTERVAL {
            *last_sample = (block_reads, now);
            self.is_active.store(is_active, Ordering::Relaxed);
        }
        self.is_active()
    }

    /// Returns true if reads were active at the last update.
    pub fn is_active(&self) -> bool {
        self.is_active.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_become_active_immediately_and_inactive_after_a_second() {
        let activity = ReadActivity::default();
        let millis = Duration::from_millis;
        assert!(!activity.update(1000, millis(5)));
        assert!(activity.update(1001, millis(6)));
        assert!(activity.update(1001, millis(7)), "reads stay active within the interval");
        assert!(activity.update(1500, millis(1005)));
        assert!(!activity.update(1500, millis(1006)));
        assert!(!activity.update(6000, millis(9000)), "a low read rate counts as inactive");
    }
}
