//! The rule that makes a write safe to retry. Once an attempt may have been applied, every later
//! one carries the same operation ID and the time since that attempt, its *age*. A node rejects a
//! retry that is older than its deduplication window.

use crate::ErrorReason;
use std::time::{Duration, Instant};

/// Returns the `WriteOptions::age_ms` of a retry. It is never 0, which marks a first attempt.
pub(crate) fn age_ms(elapsed: Duration) -> u32 {
    u32::try_from(elapsed.as_millis() + 1).unwrap_or(u32::MAX)
}

/// Returns true if a write that failed for `reason` may have been applied, or may still be.
pub(crate) fn is_outcome_unknown(reason: ErrorReason) -> bool {
    use ErrorReason::{Forgotten, UnknownOutcome, Unspecified};
    matches!(reason, UnknownOutcome | Forgotten | Unspecified)
}

/// The attempts of one write that has not been acknowledged yet.
#[derive(Clone, Copy, Debug, Default)]
pub struct WriteAttempts {
    /// When the first attempt that may have been applied was sent.
    uncertain_since: Option<Instant>,
    /// Whether an attempt before the latest one may have been applied.
    is_retry: bool,
}

impl WriteAttempts {
    /// Starts an attempt, and returns its `WriteOptions::age_ms`. Call this just before sending,
    /// because finding a node can take seconds.
    pub fn begin(&mut self) -> u32 {
        self.is_retry = self.is_uncertain();
        let since = *self.uncertain_since.get_or_insert_with(Instant::now);
        if self.is_retry { age_ms(since.elapsed()) } else { 0 }
    }

    /// Records that the latest attempt has failed, with the reason if a node returned one. A
    /// rejection proves nothing about earlier attempts.
    pub fn on_error(&mut self, reason: Option<ErrorReason>) {
        if !self.is_retry && reason.is_some_and(|reason| !is_outcome_unknown(reason)) {
            self.uncertain_since = None;
        }
    }

    /// Returns true if any attempt may have been applied.
    pub fn is_uncertain(&self) -> bool {
        self.uncertain_since.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_attempt_after_an_unknown_outcome_has_an_age() {
        for unknown in [None, Some(ErrorReason::UnknownOutcome), Some(ErrorReason::Unspecified)] {
            let mut attempts = WriteAttempts::default();
            assert_eq!(attempts.begin(), 0);
            attempts.on_error(Some(ErrorReason::Overloaded));
            assert!(!attempts.is_uncertain());
            assert_eq!(attempts.begin(), 0);
            attempts.on_error(unknown);
            assert!(attempts.begin() > 0);
            attempts.on_error(Some(ErrorReason::Overloaded));
            assert!(attempts.is_uncertain() && attempts.begin() > 0);
        }
    }
}
