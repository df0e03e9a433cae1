//! Decides when a probe succeeded again after a fault.
//!
//! One success proves little: it may precede the cluster's reaction to the fault, or failures may
//! follow it. A probe has recovered once it has a *streak* of consecutive successes that follows
//! all of its failures and stuck attempts, and lasts until the nodes have had time to react.

use std::fmt;
use std::time::Duration;

/// The nodes detect a fault within 3 s, and their reaction can interrupt requests too.
const REACTION_TIME: Duration = Duration::from_millis(3500);
/// An attempt that takes longer than this is an interruption, even if it succeeds.
const STALL: Duration = Duration::from_secs(1);
/// The same for an attempt that begins after the reaction, which the load alone may delay.
const LATE_STALL: Duration = Duration::from_secs(2);

pub(super) const REQUESTS: Requirement =
    Requirement { limit: Duration::from_secs(5), streak_count: 2 };
pub(super) const METADATA: Requirement =
    Requirement { limit: Duration::from_secs(10), streak_count: 1 };

/// One request of a probe. Times count from the start of the run.
#[derive(Clone)]
pub(crate) struct Attempt {
    pub(super) start: Duration,
    pub(super) outcome: Outcome,
}

#[derive(Clone)]
pub(super) enum Outcome {
    Pending,
    Succeeded { end: Duration },
    Failed { end: Duration, error: String },
}

impl Attempt {
    /// Returns the latency of a successful attempt.
    pub(super) fn latency(&self) -> Option<Duration> {
        match self.outcome {
            Outcome::Succeeded { end } => Some(end - self.start),
            Outcome::Pending | Outcome::Failed { .. } => None,
        }
    }

    /// Returns true if the attempt has failed or stalled by `now`.
    pub(super) fn is_interrupted(&self, fault_at: Duration, now: Duration) -> bool {
        let stall = if self.start < fault_at + REACTION_TIME { STALL } else { LATE_STALL };
        match self.outcome {
            Outcome::Pending => now > self.start + stall,
            Outcome::Succeeded { end } => end > self.start + stall,
            Outcome::Failed { .. } => true,
        }
    }
}

impl fmt::Display for Attempt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.3} ", self.start.as_secs_f64())?;
        match &self.outcome {
            Outcome::Pending => write!(f, "without a response"),
            Outcome::Succeeded { end } => write!(f, "to {:.3}: ok", end.as_secs_f64()),
            Outcome::Failed { end, error } => write!(f, "to {:.3}: {error}", end.as_secs_f64()),
        }
    }
}

/// How soon a kind of probe must succeed again.
#[derive(Eq, PartialEq)]
pub(crate) struct Requirement {
    pub(super) limit: Duration,
    streak_count: usize,
}

impl Requirement {
    /// Returns the time from the fault to the first success after the last interruption, which is 0
    /// without an interruption. Returns `None` if the probe has not recovered.
    ///
    /// `attempts` has those that began after the fault, in that order.
    pub(super) fn recovery_time(
        &self,
        attempts: &[Attempt],
        fault_at: Duration,
        now: Duration,
    ) -> Option<Duration> {
        let is_interrupted = |it: &Attempt| it.is_interrupted(fault_at, now);
        let last_failure =
            attempts.iter().rposition(|it| it.latency().is_none() && is_interrupted(it));
        let first = last_failure.map_or(0, |index| index + 1);
        let is_streak = |streak: &[Attempt]| {
            streak.iter().all(|it| it.latency().is_some())
                && streak.iter().any(|it| it.start >= fault_at + REACTION_TIME)
        };
        attempts[first..].windows(self.streak_count).position(is_streak)?;
        let Some(last) = attempts.iter().rposition(is_interrupted) else {
            return Some(Duration::ZERO);
        };
        attempts[last..].iter().filter_map(|it| Some(it.start + it.latency()? - fault_at)).min()
    }

    pub(super) fn is_met(&self, recovery_time: Option<Duration>) -> bool {
        recovery_time.is_some_and(|time| time <= self.limit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FAULT_AT: Duration = Duration::from_secs(100);

    /// Judges attempts that begin every 500 ms from the fault on. `.` succeeds after 10 ms, `x`
    /// fails, `?` has no response, and a digit succeeds after that many seconds.
    fn judge(requirement: &Requirement, pattern: &str) -> (Option<u128>, bool) {
        let attempt = |(index, symbol): (usize, char)| {
            let start = FAULT_AT + Duration::from_millis(500) * index as u32;
            let end = start
                + Duration::from_millis(symbol.to_digit(10).map_or(10, |it| it * 1000).into());
            let outcome = match symbol {
                'x' => Outcome::Failed { end, error: String::new() },
                '?' => Outcome::Pending,
                _ => Outcome::Succeeded { end },
            };
            Attempt { start, outcome }
        };
        let attempts: Vec<_> = pattern.chars().enumerate().map(attempt).collect();
        let now = FAULT_AT + Duration::from_millis(500) * attempts.len() as u32;
        let time = requirement.recovery_time(&attempts, FAULT_AT, now);
        (time.map(|it| it.as_millis()), requirement.is_met(time))
    }

    #[test]
    fn probe_that_succeeds_again_in_time_passes() {
        assert_eq!(judge(&REQUESTS, "........"), (Some(0), true));
        assert_eq!(judge(&REQUESTS, "xxxx...."), (Some(2010), true));
        assert_eq!(judge(&REQUESTS, "????....??"), (Some(2010), true));
        assert_eq!(judge(&REQUESTS, "xxxxxxxxx.."), (Some(4510), true));
    }

    #[test]
    fn probe_that_succeeds_again_too_late_fails() {
        assert_eq!(judge(&REQUESTS, "xxxxxxxxxx..."), (Some(5010), false));
        assert_eq!(judge(&METADATA, "xxxxxxxxxx..."), (Some(5010), true));
        assert_eq!(judge(&METADATA, &format!("{}..", "?".repeat(20))), (Some(10010), false));
    }

    #[test]
    fn probe_that_never_succeeds_steadily_fails() {
        for pattern in ["", "xxxxxxxxxxxx", "????????????", ".x.x.x.x.x.x.", ".?.?.?.?.?.?."] {
            assert_eq!(judge(&REQUESTS, pattern), (None, false), "{pattern}");
        }
    }

    #[test]
    fn successes_before_the_nodes_react_prove_nothing() {
        assert_eq!(judge(&REQUESTS, "......."), (None, false));
        assert_eq!(judge(&REQUESTS, "......??????..."), (Some(6010), false));
    }

    #[test]
    fn stalled_requests_count_from_their_response() {
        assert_eq!(judge(&REQUESTS, "..2....."), (Some(1510), true));
        assert_eq!(judge(&REQUESTS, "....443322"), (Some(6000), false));
        assert_eq!(judge(&REQUESTS, ".......2"), (Some(0), true));
        assert_eq!(judge(&REQUESTS, ".......3"), (Some(6500), false));
    }

    #[test]
    fn failure_after_a_recovery_revokes_it() {
        assert_eq!(judge(&REQUESTS, "xx..........x"), (None, false));
        assert_eq!(judge(&REQUESTS, "xx..........x..."), (Some(6510), false));
        assert_eq!(judge(&REQUESTS, "xx..........?....."), (Some(6510), false));
        assert_eq!(judge(&REQUESTS, "xx..........?????"), (None, false));
        assert_eq!(judge(&REQUESTS, "xx..........3....."), (Some(6510), false));
    }
}
