//! The test suites, one module each.
//!
//! A suite states one guarantee of the database and tries to violate it. Each case of a suite is
//! derived from a seed, so a failure can be replayed.

mod clusters;
mod every_bit;
mod io_error;
mod kill;
mod long_worlds;
mod lying_sync;
mod metamorphic;
mod model;
mod power_cut;
mod ring_contract;
mod small_worlds;
mod soak;
mod threads;
mod wrong_place;

use crate::drive::{Case, Failure, Row, Tally};
use crate::world::{CHILD, begin};
use std::process::ExitCode;

/// All suites that the runner executes, in the order of the results table.
pub const ROWS: &[Row] = &[
    small_worlds::ROW,
    long_worlds::ROW,
    power_cut::ROW,
    kill::ROW,
    io_error::ROW,
    lying_sync::ROW,
    every_bit::ROW,
    wrong_place::ROW,
    model::ROW,
    metamorphic::ROW,
    threads::ROW,
    ring_contract::ROW,
    clusters::ROW,
    soak::ROW,
];

/// A suite that always fails. It proves that the runner detects and reports failures.
pub const CANARY: Row = Row {
    number: 0,
    name: "canary",
    promise: "This suite always fails, which shows that failures are reported",
    unit: "lies",
    ci_cases: 1,
    nightly: 1,
    parallel: false,
    run: canary,
};

fn canary(_: u64, tally: &mut Tally) -> Result<Case, Failure> {
    tally.checked(1);
    tally.fired("lie", 1);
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
pub fn find(word: &str) -> Option<&'static Row> {
    let number = word.parse::<u8>().ok();
    let name = ALIASES.iter().find(|(alias, _)| *alias == word).map_or(word, |&(_, name)| name);
    std::iter::once(&CANARY).chain(ROWS).find(|row| Some(row.number) == number || row.name == name)
}

/// Runs a suite's child process task if the command-line arguments select one, and returns its exit
/// code. Returns `None` otherwise. `main` calls this before it parses any other arguments.
pub fn child(words: &[String]) -> Option<ExitCode> {
    let [first, task, words @ ..] = words else { return None };
    if first != CHILD {
        return None;
    }
    begin();
    match task.as_str() {
        kill::TASK => Some(kill::child(words)),
        soak::TASK => Some(soak::child(words)),
        soak::KILLED_TASK => Some(soak::killed(words)),
        power_cut::TASK => Some(power_cut::child(words)),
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
