//! The suite runner: defines a suite, runs its cases within a budget, and collects the results.

mod allocations;
mod counters;
mod panics;
mod regressions;
mod result;
mod run;
mod suite;

pub use allocations::take_largest_allocation;
pub use counters::{Counters, RemainingBudget};
pub use panics::{catch_panic, count as panic_count};
pub use regressions::{RegressionSeed, regression_seeds, save_regression_seed};
pub use result::{RunResult, Verdict};
pub use run::{Budget, ProgressObserver, run};
pub use suite::{CaseStatus, Suite, TestFailure};
pub use treering_random::Random;
