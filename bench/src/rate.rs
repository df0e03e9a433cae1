//! Limits on a benchmark's length and rate.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// The stop condition of a benchmark thread: a duration or an operation count.
pub(crate) struct RunLimit<'a> {
    seconds: u64,
    operations_max: u64,
    check_every: u64,
    operation_count: u64,
    start: Instant,
    stop: &'a AtomicBool,
}

impl<'a> RunLimit<'a> {
    /// Creates a limit of `seconds`, or of `operations` if `seconds` is 0. The clock is checked
    /// every `check_every` operations. Setting `stop` ends the benchmark early.
    pub(crate) fn new(
        seconds: u64,
        operations_max: u64,
        check_every: u64,
        stop: &'a AtomicBool,
    ) -> RunLimit<'a> {
        RunLimit {
            seconds,
            operations_max,
            check_every,
            operation_count: 0,
            start: Instant::now(),
            stop,
        }
    }

    /// Counts the next `operations` and returns true if the thread must stop instead of running
    /// them.
    #[inline]
    pub(crate) fn should_stop(&mut self, operations: u64) -> bool {
        let previous_count = self.operation_count;
        self.operation_count += operations;
        if self.stop.load(Ordering::Relaxed) {
            return true;
        }
        if self.seconds == 0 {
            return self.operation_count > self.operations_max;
        }
        previous_count / self.check_every != self.operation_count / self.check_every
            && self.start.elapsed().as_secs() >= self.seconds
    }
}

/// A rate limiter shared by all threads. Requests are scheduled in arrival order.
pub(crate) struct RateLimiter {
    state: Mutex<RateState>,
}

struct RateState {
    per_second: f64,
    /// The time at which the next request may proceed.
    next_grant: Instant,
}

/// Maximum idle time that accumulates as burst credit. It equals the refill period of RocksDB's
/// rate limiter.
const BURST: Duration = Duration::from_millis(100);

impl RateLimiter {
    /// Creates a limiter that allows `per_second` units per second.
    pub(crate) fn new(per_second: f64) -> RateLimiter {
        RateLimiter { state: Mutex::new(RateState { per_second, next_grant: Instant::now() }) }
    }

    /// Changes the rate. A rate of zero or less is ignored, as in RocksDB.
    pub(crate) fn set_rate(&self, per_second: f64) {
        if per_second > 0.0
            && let Ok(mut state) = self.state.lock()
        {
            state.per_second = per_second;
        }
    }

    /// Blocks until the caller may consume `units`.
    pub(crate) fn acquire(&self, units: u64) {
        let Ok(mut state) = self.state.lock() else { return };
        let now = Instant::now();
        let grant_time =
            now.checked_sub(BURST).map_or(now, |earliest| state.next_grant.max(earliest));
        state.next_grant = grant_time + Duration::from_secs_f64(units as f64 / state.per_second);
        drop(state);
        std::thread::sleep(grant_time.saturating_duration_since(now));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batch_that_exceeds_operation_limit_is_not_run() {
        let stop = AtomicBool::new(false);
        let mut limit = RunLimit::new(0, 10, 1000, &stop);
        let batches = (0..100).take_while(|_| !limit.should_stop(3)).count();
        assert_eq!(batches, 3);
        stop.store(true, Ordering::Relaxed);
        assert!(RunLimit::new(0, 10, 1000, &stop).should_stop(1));
    }

    #[test]
    fn rate_limiter_delays_excess_requests() {
        let rate = RateLimiter::new(1000.0);
        let start = Instant::now();
        (0..20).for_each(|_| rate.acquire(10));
        assert!(
            start.elapsed() >= Duration::from_millis(80),
            "200 units at 1000 per second must be delayed, even with a burst of 100"
        );
    }
}
