//! The suite runner: defines a suite, runs its cases within a budget, and collects the results.

mod allocations;
mod regressions;
mod result;
mod panics;
mod suite;
mod run;
mod tally;

pub use allocations::take_largest_allocation;
pub use treering_random::Random;
pub use regressions::{RegressionSeed, save_regression_seed, regression_seeds};
pub use result::{RunResult, Verdict};
pub use panics::{catch_panic, count as panic_count};
pub use suite::{CaseStatus, Failure, Suite};
pub use run::{Budget, ProgressObserver, run};
pub use tally::{RemainingBudget, Tally};
