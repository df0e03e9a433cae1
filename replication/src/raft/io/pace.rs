//! Spaces the splits of one engine's groups, so that they leave time for requests.
//!
//! A split takes several round trips, during which its tablet's writes wait. If splits saturate a
//! thread of any replica, each of those takes much longer. The pace therefore follows the latency.

use super::timing::TICK_US;

/// The interval between splits is this many times the latency of their last entries.
const LATENCY_FACTOR: u64 = 10;
const INTERVAL_US_MIN: u64 = 12_500;
/// The limit keeps distant replicas and slow disks from stalling a split.
const INTERVAL_US_MAX: u64 = 200_000;
/// The pace alone does not stretch a doubling beyond this time, because every report of a child and
/// every waiting group costs time too. [`INTERVAL_US_MIN`] takes precedence.
const DOUBLING_US_MAX: u64 = 4_000_000;

#[derive(Debug, Default)]
pub(crate) struct Pace {
    last_start_us: u64,
    /// A moving average.
    interval_us: u64,
}

impl Pace {
    /// Returns the time at which the caller may start, or `None` if it must ask again later. The
    /// engine splits about `group_count` groups in this doubling.
    pub(crate) fn reserve(&mut self, now_us: u64, group_count: u64) -> Option<u64> {
        let interval_us = self.interval_us.min(DOUBLING_US_MAX / group_count.max(1));
        let start_us = now_us.max(self.last_start_us + interval_us.max(INTERVAL_US_MIN));
        // A group reserves a start only before its next tick.
        (start_us < now_us + TICK_US).then(|| {
            self.last_start_us = start_us;
            start_us
        })
    }

    /// Records the time from the proposal of a group's last entry to its split.
    pub(crate) fn record(&mut self, latency_us: u64) {
        let interval_us = (LATENCY_FACTOR * latency_us).min(INTERVAL_US_MAX);
        self.interval_us = self.interval_us.midpoint(interval_us);
    }
}
