//! Runs the cases of a suite with consecutive seeds, until the budget or the suite is exhausted.

use super::panics::{catch_panic, count as panic_count};
use super::result::{RunResult, Verdict};
use super::suite::{CaseStatus, Failure, Suite};
use super::tally::{RemainingBudget, Tally};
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
    fn progress(&self, n: u64, bad: u64, elapsed: Duration);
}

/// Ignores all updates.
impl ProgressObserver for () {
    fn progress(&self, _: u64, _: u64, _: Duration) {}
}

struct Totals {
    tally: Tally,
    cases: u64,
    bad: u64,
    failures: Vec<(u64, Failure)>,
}

/// Runs `suite` within `budget` and returns the result.
pub fn run(suite: &Suite, budget: &Budget, observer: &dyn ProgressObserver) -> RunResult {
    let clock = SystemClock::new();
    let next = AtomicU64::new(0);
    // The lowest index for which the suite had no case.
    let exhausted = AtomicU64::new(u64::MAX);
    let unsupported = AtomicBool::new(false);
    let totals =
        Mutex::new(Totals { tally: Tally::default(), cases: 0, bad: 0, failures: Vec::new() });
    let work = || {
        loop {
            let stop = exhausted.load(Ordering::Relaxed) < u64::MAX
                || unsupported.load(Ordering::Relaxed)
                || budget.time.is_some_and(|time| clock.now() >= time)
                || budget.units.is_some_and(|units| lock(&totals).tally.n >= units)
                || budget.failures.is_some_and(|failures| lock(&totals).bad >= failures);
            if stop {
                return;
            }
            // Check the other limits before claiming an index, so that no seed is skipped.
            let index = next.fetch_add(1, Ordering::Relaxed);
            if budget.cases.is_some_and(|cases| index >= cases) {
                return;
            }
            let seed = budget.seed.wrapping_add(index);
            let remaining = RemainingBudget {
                time: budget.time.map(|time| time.saturating_sub(clock.now())),
                units: budget.units.map(|units| units.saturating_sub(lock(&totals).tally.n)),
            };
            let mut tally = Tally { remaining, ..Tally::default() };
            let result = run_case(suite, seed, &mut tally);
            let mut totals = lock(&totals);
            match result {
                Ok(CaseStatus::Exhausted) => {
                    exhausted.fetch_min(index, Ordering::Relaxed);
                }
                Ok(CaseStatus::Unsupported) => unsupported.store(true, Ordering::Relaxed),
                Ok(CaseStatus::Done) => totals.cases += 1,
                Err(failure) => {
                    totals.cases += 1;
                    totals.bad += 1;
                    if totals.failures.len() < FAILURES_KEPT_MAX {
                        totals.failures.push((seed, failure));
                    }
                }
            }
            totals.tally.add(&tally);
            observer.progress(totals.tally.n, totals.bad, clock.now());
        }
    };
    let jobs = match (suite.parallel, budget.jobs) {
        (false, _) => 1,
        (true, 0) => std::thread::available_parallelism().map_or(1, usize::from),
        (true, jobs) => jobs,
    };
    std::thread::scope(|scope| {
        for _ in 1..jobs {
            scope.spawn(work);
        }
        work();
    });
    let totals = totals.into_inner().unwrap_or_else(|poison| poison.into_inner());
    let verdict = match (totals.bad, totals.tally.fired_total(), unsupported.into_inner()) {
        (1.., _, _) => Verdict::Failed,
        (0, _, true) => Verdict::Unsupported,
        (0, 0, false) => Verdict::Inconclusive,
        (0, _, false) => Verdict::Passed,
    };
    RunResult {
        suite: suite.number,
        name: suite.name.to_owned(),
        unit: suite.unit.to_owned(),
        verdict,
        cases: totals.cases,
        bad: totals.bad,
        complete: budget.seed == FIRST_SEED && exhausted.into_inner() == totals.cases,
        seconds: clock.now().as_secs_f64(),
        seed: budget.seed,
        tally: totals.tally,
        failures: totals.failures,
    }
}

/// Runs one case. A panic on this thread fails the case. In a sequential suite, so does a panic on
/// any other thread.
pub(super) fn run_case(suite: &Suite, seed: u64, tally: &mut Tally) -> Result<CaseStatus, Failure> {
    let before = panic_count();
    let result = catch_panic(|| (suite.run)(seed, tally)).and_then(|result| result);
    // When cases run in parallel, a panic on another thread may belong to a different case.
    let other_thread_panicked = !suite.parallel && result.is_ok() && panic_count() > before;
    if other_thread_panicked { Err("a background thread panicked".to_owned()) } else { result }
}

fn lock(totals: &Mutex<Totals>) -> std::sync::MutexGuard<'_, Totals> {
    totals.lock().unwrap_or_else(|poison| poison.into_inner())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn suite(run: fn(u64, &mut Tally) -> Result<CaseStatus, Failure>) -> Suite {
        Suite {
            number: 0,
            name: "test",
            guarantee: "",
            unit: "cases",
            ci_cases: 1,
            nightly_units: 1,
            parallel: true,
            run,
        }
    }

    #[test]
    fn finite_suite_runs_each_case_once() {
        let suite = suite(|seed, tally| {
            if seed > 100 {
                return Ok(CaseStatus::Exhausted);
            }
            tally.checked(2);
            tally.fired("cut", 1);
            Ok(CaseStatus::Done)
        });
        let outcome = run(&suite, &Budget { seed: 1, jobs: 4, ..Budget::default() }, &());
        assert_eq!((outcome.tally.n, outcome.cases, outcome.tally.fired_total()), (200, 100, 100));
        assert!(outcome.complete && outcome.verdict == Verdict::Passed);
        let second_half = run(&suite, &Budget { seed: 50, jobs: 4, ..Budget::default() }, &());
        assert!(!second_half.complete, "a run that starts at seed 50 skips half of the cases");
    }

    #[test]
    fn faultless_run_is_inconclusive_and_panic_fails() {
        let faultless = suite(|_, tally| {
            tally.checked(1);
            Ok(CaseStatus::Done)
        });
        let budget = Budget { cases: Some(3), ..Budget::default() };
        assert_eq!(run(&faultless, &budget, &()).verdict, Verdict::Inconclusive);
        let panics =
            suite(|seed, _| if seed == 1 { panic!("lost a key") } else { Ok(CaseStatus::Done) });
        let outcome = run(&panics, &budget, &());
        assert_eq!((outcome.verdict, outcome.bad), (Verdict::Failed, 1));
        assert_eq!(outcome.failures[0].0, 1);
        assert!(outcome.failures[0].1.contains("lost a key"), "{:?}", outcome.failures);
    }
}
