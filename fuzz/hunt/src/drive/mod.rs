//! The suite runner: defines a suite, runs its cases within a budget, and collects the results.

mod allocations;
mod kept;
mod line;
mod panics;
mod row;
mod run;
mod tally;

pub use allocations::take_largest_allocation;
pub use treering_random::Random;
pub use kept::{Kept, keep, kept};
pub use line::{Line, Verdict};
pub use panics::{caught, count as panic_count};
pub use row::{Case, Failure, Row};
pub use run::{Budget, Watch, run};
pub use tally::{Left, Tally};
