//! The definition of a stress suite: a guarantee, and a function that tries to violate it.

use super::counters::Counters;

/// A human-readable description of why a case failed.
pub type TestFailure = String;

/// The status of a case that did not fail.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum CaseStatus {
    /// The case ran and passed.
    Passed,
    /// The suite is finite, and this seed is past its last case.
    Exhausted,
    /// This machine cannot run the suite, for example because it lacks root or loop devices. The
    /// suite's module documents its requirements.
    Unsupported,
}

/// A stress suite: a family of test cases, one per seed, that checks one guarantee.
#[derive(Clone, Copy, Debug)]
pub struct Suite {
    /// The suite's number, which identifies it in result lines and regression seed files.
    pub number: u8,
    /// The suite's name. The command line accepts either the name or the number.
    pub name: &'static str,
    /// The guarantee that the suite checks.
    pub guarantee: &'static str,
    /// The unit in which the suite counts its checks, such as disk images or kills.
    pub unit: &'static str,
    /// The number of cases that the test `budget` runs.
    pub ci_cases: u64,
    /// The number of units to check when the command line gives no limit.
    pub nightly_units: u64,
    /// The counters and kinds of faults that must be above 0 after `ci_cases` cases or more. They
    /// show that the run reached the code that the suite is meant to test.
    pub required_counters: &'static [&'static str],
    /// Whether cases may run in parallel. False if a case needs the whole machine.
    pub parallel: bool,
    /// Runs the case for `seed`, which determines all of its random choices. The case fails if it
    /// returns an error or panics.
    pub run: fn(seed: u64, counters: &mut Counters) -> Result<CaseStatus, TestFailure>,
}
