//! Measures how soon the 99th percentile of the latency returns to normal while a node is slow.
//!
//! The result depends on the speed of the machine, so it is reported but never fails a run.

use super::recovery::Attempt;
use std::fmt;
use std::time::Duration;

/// Each percentile covers the attempts that began within this time.
const WINDOW: Duration = Duration::from_secs(3);
/// How long the probes run before the fault. The client connects during the first part.
pub(crate) const BASELINE_DURATION: Duration = Duration::from_millis(3500);
/// A window is evaluated this long after its end. Attempts without a response count as infinite.
const RESPONSE_WAIT: Duration = Duration::from_millis(500);
/// The goal is this multiple of the healthy latency, in a window that ends within [`GOAL_S`].
const GOAL_FACTOR: u32 = 3;
const GOAL_S: u64 = 15;

pub(super) struct Latency {
    healthy: Duration,
    /// The percentile in the first window of the fault.
    initial: Duration,
    /// The end of the first window that meets the goal, or else of the last one, in seconds after
    /// the fault, and its percentile.
    latest: (u64, Duration),
}

impl Latency {
    pub(super) fn measure(attempts: &[Attempt], fault_at: Duration, now: Duration) -> Latency {
        let end = |seconds| fault_at + Duration::from_secs(seconds);
        let (healthy, initial) = (p99(attempts, fault_at), p99(attempts, fault_at + WINDOW));
        let mut latency = Latency { healthy, initial, latest: (0, Duration::MAX) };
        for seconds in (WINDOW.as_secs()..=GOAL_S).filter(|it| end(*it) + RESPONSE_WAIT <= now) {
            if !latency.is_final() {
                latency.latest = (seconds, p99(attempts, end(seconds)));
            }
        }
        latency
    }

    /// Returns true if later attempts cannot change the result.
    pub(super) fn is_final(&self) -> bool {
        self.is_normal() || self.latest.0 == GOAL_S
    }

    fn is_normal(&self) -> bool {
        self.healthy.checked_mul(GOAL_FACTOR).is_some_and(|goal| self.latest.1 <= goal)
    }
}

impl fmt::Display for Latency {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [healthy, initial, latest] =
            [self.healthy, self.initial, self.latest.1].map(|it| match it {
                Duration::MAX => "unbounded".to_owned(),
                time => format!("{:.1} ms", time.as_secs_f64() * 1000.0),
            });
        let (seconds, verdict) = (self.latest.0, if self.is_normal() { "within" } else { "OVER" });
        write!(f, "{healthy} healthy, {initial} at first, {latest} after {seconds} s: ")?;
        write!(f, "{verdict} {GOAL_FACTOR} times")
    }
}

/// Returns the 99th percentile of the window that ends at `end`.
fn p99(attempts: &[Attempt], end: Duration) -> Duration {
    let window = attempts.iter().filter(|it| it.start < end && it.start + WINDOW >= end);
    let mut latencies: Vec<_> = window.map(|it| it.latency().unwrap_or(Duration::MAX)).collect();
    latencies.sort_unstable();
    latencies.get(latencies.len() * 99 / 100).copied().unwrap_or(Duration::MAX)
}

#[cfg(test)]
mod tests {
    use super::super::recovery::Outcome;
    use super::*;

    /// Measures a fault at 4 s, which makes every tenth attempt slow for `slow_s`.
    fn measure(slow_s: u64) -> String {
        let attempt = |index: u64| {
            let is_slow = (400..400 + slow_s * 100).contains(&index) && index.is_multiple_of(10);
            let start = Duration::from_millis(index * 10);
            let end = start + Duration::from_millis(if is_slow { 200 } else { 2 });
            Attempt { start, outcome: Outcome::Succeeded { end } }
        };
        let attempts: Vec<_> = (0..3000).map(attempt).collect();
        Latency::measure(&attempts, Duration::from_secs(4), Duration::from_secs(30)).to_string()
    }

    #[test]
    fn first_normal_window_within_the_goal_is_reported() {
        assert_eq!(
            measure(5),
            "2.0 ms healthy, 200.0 ms at first, 2.0 ms after 8 s: within 3 times"
        );
        assert_eq!(
            measure(13),
            "2.0 ms healthy, 200.0 ms at first, 200.0 ms after 15 s: OVER 3 times"
        );
    }
}
