//! Decides when a blob writer samples values for a new dictionary.
//!
//! A sample costs time, and space if a dictionary would have compressed its values. The writer
//! therefore samples when the compression ratio changes, otherwise only rarely, and backs off after
//! each sample that was of no use. Distances are in uncompressed bytes.

use super::dictionary_set::Fit;

/// After a successful trial, the next sample waits for this much per dictionary, up to the maximum.
/// Every dictionary is one more read and cache entry for the file's readers.
const WAIT_PER_DICTIONARY_BYTES: usize = 8 << 10;
const WAIT_AFTER_SUCCESS_BYTES_MAX: usize = 32 << 10;
/// Limits of the backoff. It is lower in a file whose values have gained from a dictionary.
const BACKOFF_BYTES_MIN: usize = 32 << 10;
const BACKOFF_BYTES_MAX: usize = 2 << 20;
const BACKOFF_WITH_DICTIONARY_BYTES_MAX: usize = 256 << 10;
/// The values can change without changing the ratio, so a sample is also due after this many waits.
const PERIOD_WAITS: usize = 32;
/// An unexpected ratio adds 2 to the score and an expected one subtracts 1, so that a single
/// outlier does not cause a sample.
const SCORE_DUE: u8 = 4;
/// After this many failed trials in a row, even values of a new type wait for their sample.
const FAILURES_MAX: u32 = 2;

#[derive(Debug, Default)]
pub(super) struct SampleSchedule {
    wait_bytes: usize,
    /// The size of the values since the last trial.
    elapsed_bytes: usize,
    score: u8,
    /// The number of trials that have failed since the last success.
    failure_count: u32,
}

impl SampleSchedule {
    /// Counts a value. Returns true if a sample is due.
    #[inline]
    pub(super) fn advance(&mut self, value_bytes: usize, fit: Fit) -> bool {
        self.elapsed_bytes += value_bytes;
        self.score = match fit {
            Fit::Usual => self.score.saturating_sub(1),
            Fit::Unusual | Fit::Foreign => (self.score + 2).min(SCORE_DUE),
        };
        // Where the type of the values keeps changing, each new one needs its dictionary at once.
        if fit == Fit::Foreign && self.score == SCORE_DUE && self.failure_count < FAILURES_MAX {
            return true;
        }
        let waits = if self.score == SCORE_DUE { 1 } else { PERIOD_WAITS };
        self.elapsed_bytes >= waits * self.wait_bytes
    }

    /// Records the outcome of a trial, after which the writer has `dictionary_count` dictionaries.
    pub(super) fn restart(&mut self, is_success: bool, dictionary_count: usize) {
        let backoff = |bytes_max| (2 * self.wait_bytes).clamp(BACKOFF_BYTES_MIN, bytes_max);
        let wait_bytes = match (is_success, dictionary_count) {
            (true, count) => WAIT_AFTER_SUCCESS_BYTES_MAX.min(count * WAIT_PER_DICTIONARY_BYTES),
            (false, 0) => backoff(BACKOFF_BYTES_MAX),
            (false, _) => backoff(BACKOFF_WITH_DICTIONARY_BYTES_MAX),
        };
        let failure_count = if is_success { 0 } else { self.failure_count.saturating_add(1) };
        *self = SampleSchedule { wait_bytes, failure_count, ..SampleSchedule::default() };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the number of samples in 64 MiB of values for which every trial fails.
    fn sample_count(is_ratio_expected: impl Fn(usize) -> bool) -> usize {
        let mut schedule = SampleSchedule::default();
        let is_sampled = |&number: &usize| {
            let is_due = schedule.advance(
                1 << 10,
                if is_ratio_expected(number) { Fit::Usual } else { Fit::Unusual },
            );
            is_due.then(|| schedule.restart(false, 0)).is_some()
        };
        (0..64 << 10).filter(is_sampled).count()
    }

    #[test]
    fn useless_samples_become_rare() {
        assert_eq!(sample_count(|_| true), 7);
        assert_eq!(sample_count(|number| number % 10 != 0), 7);
        assert_eq!(sample_count(|_| false), 38);
    }
}
