//! The test suites, one module each.
//!
//! A suite states one guarantee of the database and tries to violate it. Each case of a suite is
//! derived from a seed, so a failure can be replayed.

mod bit_flip;
mod clusters;
mod crash_exhaustive;
mod crash_random;
mod fsync_failure;
mod full_disk;
mod io_error;
mod io_uring_contract;
mod kill;
mod metamorphic;
mod misplaced_data;
mod model;
mod power_cut;
mod soak;
mod threads;
mod upgrades;

use crate::runner::{CaseStatus, Counters, Suite, TestFailure};
use crate::workload::{CHILD_ARGUMENT, init_child};
use std::process::ExitCode;

/// All suites that the runner executes, in the order of the results table.
pub const SUITES: &[Suite] = &[
    crash_exhaustive::SUITE,
    crash_random::SUITE,
    power_cut::SUITE,
    kill::SUITE,
    io_error::SUITE,
    fsync_failure::SUITE,
    bit_flip::SUITE,
    misplaced_data::SUITE,
    model::SUITE,
    metamorphic::SUITE,
    threads::SUITE,
    io_uring_contract::SUITE,
    clusters::SUITE,
    soak::SUITE,
    clusters::SLOPPY_SUITE,
    clusters::RAFT_SUITE,
    full_disk::SUITE,
    clusters::REBUILD_SUITE,
    upgrades::SUITE,
    upgrades::SLOPPY_SUITE,
    upgrades::RAFT_SUITE,
];

/// A suite that always fails. It proves that the runner detects and reports failures.
pub const CANARY: Suite = Suite {
    number: 0,
    name: "canary",
    guarantee: "This suite always fails, which shows that failures are reported",
    unit: "cases",
    ci_cases: 1,
    nightly_units: 1,
    required_counters: &[],
    parallel: false,
    run: canary,
};

fn canary(_: u64, counters: &mut Counters) -> Result<CaseStatus, TestFailure> {
    counters.record_checked(1);
    counters.record_fault("canary", 1);
    Err("the canary failed as intended".to_owned())
}

/// Alternative suite names that [`find`] accepts, as `(alias, name)`.
const ALIASES: [(&str, &str); 6] = [
    ("small-worlds", "crash-exhaustive"),
    ("long-worlds", "crash-random"),
    ("lying-sync", "fsync-failure"),
    ("every-bit", "bit-flip"),
    ("wrong-place", "misplaced-data"),
    ("ring-contract", "io-uring-contract"),
];

/// Returns the suite with the given number, name or alias.
pub fn find(selector: &str) -> Option<&'static Suite> {
    let number = selector.parse::<u8>().ok();
    let name =
        ALIASES.iter().find(|(alias, _)| *alias == selector).map_or(selector, |&(_, name)| name);
    std::iter::once(&CANARY)
        .chain(SUITES)
        .find(|suite| Some(suite.number) == number || suite.name == name)
}

/// Runs a suite's child process task if the command-line arguments select one, and returns its exit
/// code. Returns `None` otherwise. `main` calls this before it parses any other arguments.
pub fn run_child(arguments: &[String]) -> Option<ExitCode> {
    let [first, task, arguments @ ..] = arguments else { return None };
    if first != CHILD_ARGUMENT {
        return None;
    }
    init_child();
    match task.as_str() {
        kill::TASK => Some(kill::child(arguments)),
        soak::TASK => Some(soak::child(arguments)),
        soak::KILLED_TASK => Some(soak::killed(arguments)),
        power_cut::TASK => Some(power_cut::child(arguments)),
        full_disk::TASK => Some(full_disk::child(arguments)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_alias_finds_its_suite() {
        for (alias, name) in ALIASES {
            assert_eq!(find(alias).map(|suite| suite.name), Some(name));
        }
    }
}
