//! Detects blocking calls that do not return, without reading a clock on their path.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// Counts the starts and ends of blocking calls that never overlap. The count is odd during a call.
#[derive(Debug, Default)]
pub struct CallTracker(AtomicU64);

impl CallTracker {
    pub fn track<T>(&self, call: impl FnOnce() -> T) -> T {
        let count = self.0.load(Relaxed) | 1;
        self.0.store(count, Relaxed);
        let result = call();
        self.0.store(count + 1, Relaxed);
        result
    }

    /// Returns a number that identifies the call in progress, if there is one.
    pub fn current_call(&self) -> Option<u64> {
        Some(self.0.load(Relaxed)).filter(|count| count % 2 == 1)
    }
}

/// Measures the age of calls in observations, so that a pause of the process is no stall.
#[derive(Debug, Default)]
pub struct StallDetector {
    /// For each tracker, its last observed call, and how many earlier observations had it too.
    calls: Vec<(Option<u64>, u32)>,
}

impl StallDetector {
    /// Takes the current call of each tracker, always in the same order. Returns the age of the
    /// oldest one.
    pub fn observe(&mut self, calls: &[Option<u64>]) -> u32 {
        self.calls.resize(calls.len(), (None, 0));
        for ((last, age), &call) in self.calls.iter_mut().zip(calls) {
            *age = if call.is_some() && call == *last { age.saturating_add(1) } else { 0 };
            *last = call;
        }
        self.calls.iter().map(|(_, age)| *age).max().unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_call_that_does_not_return_ages() {
        let (idle, busy) = (CallTracker::default(), CallTracker::default());
        let mut detector = StallDetector::default();
        let mut observe = || detector.observe(&[idle.current_call(), busy.current_call()]);
        assert_eq!([(); 3].map(|()| busy.track(&mut observe)), [0, 0, 0]);
        assert_eq!(busy.track(|| [(); 3].map(|()| observe())), [0, 1, 2]);
        assert_eq!([(); 2].map(|()| observe()), [0, 0]);
    }
}
