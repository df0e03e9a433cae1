//! Runs the cases of a suite with consecutive seeds, until the budget or the suite is exhausted.

use super::counters::{Counters, RemainingBudget};
use super::panics::{catch_panic, count as panic_count};
use super::result::{RunResult, Verdict};
use super::suite::{CaseStatus, Suite, TestFailure};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use treering_lsm::base::clock::{Clock, SystemClock};

/// The seed of a finite suite's first case.
const FIRST_SEED: u64 = 1;

/// The maximum number of failure messages to keep. Further failures are only counted.
const FAILURES_KEPT_MAX: usize = 20;

/// Limits for a run. The run stops at the first limit that it reaches.
#[derive(Clone, Copy, Debug, Default)]
pub struct Budget {
    /// The first seed. Later cases use consecutive seeds.
    pub seed: u64,
    /// The maximum number of cases.
    pub cases: Option<u64>,
    /// The number of checked units ([`Counters::units_checked`]) after which no new case starts.
    pub units: Option<u64>,
    /// The time after which no new case starts. Running cases are not interrupted.
    pub time: Option<Duration>,
    /// The number of failed cases after which no new case starts.
    pub failures: Option<u64>,
    /// The number of threads that run cases. 0 means one per core.
    pub jobs: usize,
}

/// Receives progress updates during a run.
pub trait ProgressObserver: Sync {
    /// Called after each case, with the totals of checked units, failed cases and elapsed time.
    fn progress(&self, units_checked: u64, failed_cases: u64, elapsed: Duration);
}

/// Ignores all updates.
impl ProgressObserver for () {
    fn progress(&self, _: u64, _: u64, _: Duration) {}
}

struct Totals {
    counters: Counters,
    cases: u64,
    failed_cases: u64,
    failures: Vec<(u64, TestFailure)>,
}

/// Runs `suite` within `budget` and returns the result.
pub fn run(suite: &Suite, budget: &Budget, observer: &dyn ProgressObserver) -> RunResult {
    let clock = SystemClock::new();
    let next_index = AtomicU64::new(0);
    // The lowest index for which the suite had no case.
    let first_exhausted_index = AtomicU64::new(u64::MAX);
    let unsupported = AtomicBool::new(false);
    let totals = Mutex::new(Totals {
        counters: Counters::default(),
        cases: 0,
        failed_cases: 0,
        failures: Vec::new(),
    });
    let run_cases = || {
        loop {
            let stop = first_exhausted_index.load(Ordering::Relaxed) < u64::MAX
                || unsupported.load(Ordering::Relaxed)
                || budget.time.is_some_and(|time| clock.now() >= time)
                || budget.units.is_some_and(|units| lock(&totals).counters.units_checked >= units)
                || budget.failures.is_some_and(|failures| lock(&totals).failed_cases >= failures);
            if stop {
                return;
            }
            // Check the other limits before claiming an index, so that no seed is skipped.
            let index = next_index.fetch_add(1, Ordering::Relaxed);
            if budget.cases.is_some_and(|cases| index >= cases) {
                return;
            }
            let seed = budget.seed.wrapping_add(index);
            let remaining_budget = RemainingBudget {
                time: budget.time.map(|time| time.saturating_sub(clock.now())),
                units: budget
                    .units
                    .map(|units| units.saturating_sub(lock(&totals).counters.units_checked)),
            };
            let mut counters = Counters { remaining_budget, ..Counters::default() };
            let result = run_case(suite, seed, &mut counters);
            let mut totals = lock(&totals);
            match result {
                Ok(CaseStatus::Exhausted) => {
                    first_exhausted_index.fetch_min(index, Ordering::Relaxed);
                }
                Ok(CaseStatus::Unsupported) => unsupported.store(true, Ordering::Relaxed),
                Ok(CaseStatus::Passed) => totals.cases += 1,
                Err(failure) => {
                    totals.cases += 1;
                    totals.failed_cases += 1;
                    if totals.failures.len() < FAILURES_KEPT_MAX {
                        totals.failures.push((seed, failure));
                    }
                }
            }
            totals.counters.merge(&counters);
            observer.progress(totals.counters.units_checked, totals.failed_cases, clock.now());
        }
    };
    let jobs = match (suite.parallel, budget.jobs) {
        (false, _) => 1,
        (true, 0) => std::thread::available_parallelism().map_or(1, usize::from),
        (true, jobs) => jobs,
    };
    std::thread::scope(|scope| {
        for _ in 1..jobs {
            scope.spawn(run_cases);
        }
        run_cases();
    });
    let totals = totals.into_inner().unwrap_or_else(|poison| poison.into_inner());
    let mut missing_counters = suite.required_counters.to_vec();
    missing_counters.retain(|name| {
        let Counters { by_name, faults, .. } = &totals.counters;
        totals.cases >= suite.ci_cases
            && !by_name.contains_key(*name)
            && !faults.contains_key(*name)
    });
    let verdict =
        match (totals.failed_cases, totals.counters.fault_count(), unsupported.into_inner()) {
            (1.., _, _) => Verdict::Failed,
            (0, _, true) => Verdict::Unsupported,
            (0, 0, false) => Verdict::Inconclusive,
            (0, _, false) if !missing_counters.is_empty() => Verdict::Inconclusive,
            (0, _, false) => Verdict::Passed,
        };
    RunResult {
        suite: suite.number,
        name: suite.name.to_owned(),
        unit: suite.unit.to_owned(),
        verdict,
        missing_counters,
        cases: totals.cases,
        failed_cases: totals.failed_cases,
        is_complete: budget.seed == FIRST_SEED
            && first_exhausted_index.into_inner() == totals.cases,
        seconds: clock.now().as_secs_f64(),
        seed: budget.seed,
        counters: totals.counters,
        failures: totals.failures,
    }
}

/// Runs one case. A panic on this thread fails the case. In a sequential suite, so does a panic on
/// any other thread.
pub(super) fn run_case(
    suite: &Suite,
    seed: u64,
    counters: &mut Counters,
) -> Result<CaseStatus, TestFailure> {
    let panics_before = panic_count();
    let result = catch_panic(|| (suite.run)(seed, counters)).and_then(|result| result);
    // When cases run in parallel, a panic on another thread may belong to a different case.
    let other_thread_panicked = !suite.parallel && result.is_ok() && panic_count() > panics_before;
    if other_thread_panicked { Err("a background thread panicked".to_owned()) } else { result }
}

fn lock(totals: &Mutex<Totals>) -> std::sync::MutexGuard<'_, Totals> {
    totals.lock().unwrap_or_else(|poison| poison.into_inner())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn suite(run: fn(u64, &mut Counters) -> Result<CaseStatus, TestFailure>) -> Suite {
        Suite {
            number: 0,
            name: "test",
            guarantee: "",
            unit: "cases",
            ci_cases: 1,
            nightly_units: 1,
            required_counters: &[],
            parallel: true,
            run,
        }
    }

    #[test]
    fn finite_suite_runs_each_case_once() {
        let suite = suite(|seed, counters| {
            if seed > 100 {
                return Ok(CaseStatus::Exhausted);
            }
            counters.record_checked(2);
            counters.record_fault("cut", 1);
            Ok(CaseStatus::Passed)
        });
        let run_result = run(&suite, &Budget { seed: 1, jobs: 4, ..Budget::default() }, &());
        assert_eq!(
            (
                run_result.counters.units_checked,
                run_result.cases,
                run_result.counters.fault_count()
            ),
            (200, 100, 100)
        );
        assert!(run_result.is_complete && run_result.verdict == Verdict::Passed);
        let second_half = run(&suite, &Budget { seed: 50, jobs: 4, ..Budget::default() }, &());
        assert!(!second_half.is_complete, "a run that starts at seed 50 skips half of the cases");
    }

    #[test]
    fn run_that_misses_a_required_counter_is_inconclusive() {
        let mut suite = suite(|seed, counters| {
            counters.record_fault("cut", 1);
            counters.record("rare", u64::from(seed == 2));
            Ok(CaseStatus::Passed)
        });
        (suite.required_counters, suite.ci_cases) = (&["rare"], 2);
        let verdict =
            |cases| run(&suite, &Budget { cases: Some(cases), ..Budget::default() }, &()).verdict;
        assert_eq!(
            [1, 2, 3].map(verdict),
            [Verdict::Passed, Verdict::Inconclusive, Verdict::Passed]
        );
    }

    #[test]
    fn faultless_run_is_inconclusive_and_panic_fails() {
        let faultless = suite(|_, counters| {
            counters.record_checked(1);
            Ok(CaseStatus::Passed)
        });
        let budget = Budget { cases: Some(3), ..Budget::default() };
        assert_eq!(run(&faultless, &budget, &()).verdict, Verdict::Inconclusive);
        let panics =
            suite(|seed, _| if seed == 1 { panic!("lost a key") } else { Ok(CaseStatus::Passed) });
        let run_result = run(&panics, &budget, &());
        assert_eq!((run_result.verdict, run_result.failed_cases), (Verdict::Failed, 1));
        assert_eq!(run_result.failures[0].0, 1);
        assert!(run_result.failures[0].1.contains("lost a key"), "{:?}", run_result.failures);
    }
}
