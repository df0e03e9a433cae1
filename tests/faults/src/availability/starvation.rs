//! Decides whether a lack of CPU time, instead of the cluster, may have caused a missed limit.

use crate::system::IDLE_PERCENT_MIN;
use std::fmt;
use std::time::Duration;

const LAG_MAX: Duration = Duration::from_secs(1);
const MEDIAN_MAX: Duration = Duration::from_millis(500);

/// How busy the machine was during a fault.
pub(super) struct Pressure {
    /// The share of the machine's CPU time that was idle.
    pub(super) idle_percent: u64,
    /// The longest time by which an attempt began late.
    pub(super) lag: Duration,
    /// The median latency of all reads and writes, or `None` if most did not succeed.
    pub(super) median: Option<Duration>,
}

impl Pressure {
    /// Returns true if starvation can explain a recovery time that exceeds `limit`. Busy CPUs do
    /// not explain twice the limit while most requests are fast.
    pub(super) fn explains(&self, recovery_time: Option<Duration>, limit: Duration) -> bool {
        let is_near_miss = recovery_time.is_some_and(|time| time < 2 * limit);
        let is_all_slow = self.median.is_none_or(|median| median > MEDIAN_MAX);
        let was_paused =
            self.lag > LAG_MAX && recovery_time.is_some_and(|it| it <= limit + self.lag);
        was_paused || self.idle_percent < IDLE_PERCENT_MIN && (is_near_miss || is_all_slow)
    }
}

impl fmt::Display for Pressure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (idle_percent, lag_ms) = (self.idle_percent, self.lag.as_millis());
        write!(f, "the CPUs were {idle_percent}% idle, the probes began up to {lag_ms} ms late, ")?;
        match self.median {
            Some(median) => write!(f, "and the median request took {} ms", median.as_millis()),
            None => write!(f, "and most requests did not succeed"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn explains(
        idle_percent: u64,
        lag_ms: u64,
        median_ms: Option<u64>,
        time_s: Option<u64>,
    ) -> bool {
        let (lag, median) = (Duration::from_millis(lag_ms), median_ms.map(Duration::from_millis));
        let pressure = Pressure { idle_percent, lag, median };
        pressure.explains(time_s.map(Duration::from_secs), Duration::from_secs(5))
    }

    #[test]
    fn every_miss_on_an_idle_machine_is_a_violation() {
        assert!(!explains(30, 10, Some(5), Some(6)));
        assert!(!explains(30, 10, None, None));
        assert!(!explains(30, 2000, Some(5), Some(8)));
        assert!(!explains(30, 2000, Some(5), None));
    }

    #[test]
    fn long_outage_among_fast_requests_is_a_violation_on_a_busy_machine_too() {
        assert!(!explains(0, 10, Some(50), Some(10)));
        assert!(!explains(0, 10, Some(50), None));
    }

    #[test]
    fn other_misses_on_a_busy_or_paused_machine_are_inconclusive() {
        assert!(explains(0, 10, Some(50), Some(6)));
        assert!(explains(0, 10, Some(900), None));
        assert!(explains(30, 2000, Some(5), Some(7)));
    }
}
