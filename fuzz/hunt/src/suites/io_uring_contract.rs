//! Suite 12: runs the io_uring queue against a fake ring that behaves as badly as the kernel is
//! allowed to.
//!
//! `treering_lsm::io::uring::contract` defines the scenarios, the fake ring and the checks. A
//! scenario takes only microseconds, so each case runs [`SCENARIOS_PER_CASE`] of them.

use crate::runner::{CaseStatus, Failure, Suite, Tally};
use treering_lsm::io::uring::contract::{self, Outcome};

pub(super) const SUITE: Suite = Suite {
    number: 12,
    name: "io-uring-contract",
    guarantee: "Every io_uring request completes exactly once with the correct data, and no buffer \
        is modified or freed while in flight, or leaked unless the ring fails",
    unit: "scenarios",
    ci_cases: 20,
    nightly_units: 2_000_000,
    parallel: true,
    run,
};

/// The number of scenarios per case. Seed `s` runs those starting at `s * SCENARIOS_PER_CASE`.
const SCENARIOS: u64 = 1_000;

fn run(seed: u64, tally: &mut Tally) -> Result<CaseStatus, Failure> {
    let mut sum = Outcome::default();
    for scenario in 0..SCENARIOS {
        sum.add(&contract::run(seed.wrapping_mul(SCENARIOS).wrapping_add(scenario))?);
    }
    tally.checked(SCENARIOS);
    let kinds = [
        ("short", sum.short),
        ("nothing", sum.zero_length),
        ("again", sum.would_block),
        ("interrupted", sum.interrupted),
        ("cancelled", sum.cancelled),
        ("error", sum.errors),
        ("refused_enter", sum.transient_enter_errors),
        ("partial_submit", sum.partial_submits),
        ("death", sum.ring_failures),
        ("drop_in_flight", sum.dropped),
    ];
    for (kind, count) in kinds {
        tally.fired(kind, count);
    }
    tally.record("requests", sum.requests);
    tally.record("plain_calls", sum.blocking_calls);
    tally.record("leaked_by_dead_rings", sum.leaked);
    Ok(CaseStatus::Done)
}
