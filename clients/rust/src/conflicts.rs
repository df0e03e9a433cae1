//! The backoff between the attempts of a transaction that the cluster has aborted.

use crate::proto::Verdict;
use std::time::{Duration, Instant};

const DELAY_MIN: Duration = Duration::from_millis(4);
const DELAY_MAX: Duration = Duration::from_millis(250);

/// Decides whether and when to run an aborted transaction again. Each retry needs a new operation
/// ID, because the verdict is final for the old one.
#[derive(Clone, Copy, Debug)]
pub struct ConflictBackoff {
    started_at: Instant,
    timeout: Duration,
    /// The start of the latest attempt, relative to `started_at`.
    attempt_at: Duration,
    ceiling: Duration,
}

impl ConflictBackoff {
    /// Starts a time limit for all attempts. Call this just before the first.
    pub fn new(timeout: Duration) -> ConflictBackoff {
        let (started_at, attempt_at) = (Instant::now(), Duration::ZERO);
        ConflictBackoff { started_at, timeout, attempt_at, ceiling: DELAY_MIN }
    }

    /// Returns the delay before the next attempt, or `None` if `verdict` is the final result.
    pub fn next_delay(&mut self, verdict: Verdict) -> Option<Duration> {
        if !matches!(verdict, Verdict::Conflict | Verdict::Unavailable) {
            return None;
        }
        let elapsed = self.started_at.elapsed();
        let delay = jitter(self.ceiling);
        self.ceiling = DELAY_MAX.min(self.ceiling * 2);
        // An attempt that the deadline cuts short would turn a definite failure into an unknown
        // outcome, so leave it more time than the latest one took.
        let needed = elapsed.saturating_sub(self.attempt_at) + self.timeout / 10;
        self.attempt_at = elapsed + delay;
        (self.attempt_at + needed < self.timeout).then_some(delay)
    }

    /// Returns the time that is left.
    pub fn remaining(&self) -> Duration {
        self.timeout.saturating_sub(self.started_at.elapsed())
    }
}

/// Returns a random duration between half of `ceiling` and all of it.
pub(crate) fn jitter(ceiling: Duration) -> Duration {
    // Without a source of randomness, retries are only more likely to collide.
    let fraction = f64::from(getrandom::u32().unwrap_or(0)) / f64::from(u32::MAX);
    ceiling.mul_f64(0.5 + fraction / 2.0)
}
