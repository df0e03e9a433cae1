//! Detects whether the database is currently serving reads from tables.
//!
//! While reads are active, flushes warm the block cache, L0 is compacted sooner, and write
//! throttling starts earlier.

use crate::base::sync::Mutex;
use crate::base::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Reads are active above this many block reads per second.
const READS_FEW: u64 = 1000;
/// Minimum time before active reads are considered to have stopped.
pub const INTERVAL: Duration = Duration::from_secs(1);

/// Tracks whether reads are active, based on the rate of block reads.
#[derive(Debug, Default)]
pub struct Readers {
    are_about: AtomicBool,
    /// The block read count and the time at the start of the current measurement interval.
    judged: Mutex<(u64, Duration)>,
}

impl Readers {
    /// Updates the state from `reads`, the total number of block reads at time `now`. Returns true
    /// if reads are active.
    pub fn look(&self, reads: u64, now: Duration) -> bool {
        let mut judged = self.judged.lock();
        let elapsed = now.saturating_sub(judged.1);
        let are_about = reads.saturating_sub(judged.0) > READS_FEW * elapsed.as_secs().max(1);
        if are_about || elapsed >= INTERVAL {
            *judged = (reads, now);
            self.are_about.store(are_about, Ordering::Relaxed);
        }
        self.are_about()
    }

    /// Returns true if reads were active at the last update.
    pub fn are_about(&self) -> bool {
        self.are_about.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn readers_are_seen_at_once_and_missed_after_a_second() {
        let readers = Readers::default();
        let at = Duration::from_millis;
        assert!(!readers.look(1000, at(5)));
        assert!(readers.look(1001, at(6)));
        assert!(readers.look(1001, at(7)), "reads stay active within the interval");
        assert!(readers.look(1500, at(1005)));
        assert!(!readers.look(1500, at(1006)));
        assert!(!readers.look(6000, at(9000)), "a low read rate counts as inactive");
    }
}
