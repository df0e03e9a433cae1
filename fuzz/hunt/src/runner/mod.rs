//! The suite runner: defines a suite, runs its cases within a budget, and collects the results.

mod allocations;
mod panics;
mod regressions;
mod result;
mod run;
mod suite;
mod counters;

pub use allocations::take_largest_allocation;
pub use panics::{catch_panic, count as panic_count};
pub use regressions::{RegressionSeed, regression_seeds, save_regression_seed};
pub use result::{RunResult, Verdict};
pub use run::{Budget, ProgressObserver, run};
pub use suite::{CaseStatus, TestFailure, Suite};
pub use counters::{RemainingBudget, Counters};
pub use treering_random::Random;
