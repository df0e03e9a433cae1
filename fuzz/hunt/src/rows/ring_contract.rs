//! Suite 12: runs the io_uring queue against a fake ring that behaves as badly as the kernel is
//! allowed to.
//!
//! `treering_lsm::io::uring::contract` defines the scenarios, the fake ring and the checks. A
//! scenario takes only microseconds, so each case runs [`SCENARIOS`] of them.

use crate::drive::{Case, Failure, Row, Tally};
use treering_lsm::io::uring::contract::{self, Outcome};

pub(super) const ROW: Row = Row {
    number: 12,
    name: "io-uring-contract",
    promise: "Every io_uring request completes exactly once with the correct data, and no buffer is modified or freed while in flight, or leaked unless the ring fails",
    unit: "worlds",
    ci_cases: 20,
    nightly: 2_000_000,
    parallel: true,
    run,
};

/// The number of scenarios per case. Seed `s` runs those starting at `s * SCENARIOS`.
const WORLDS: u64 = 1_000;

fn run(seed: u64, tally: &mut Tally) -> Result<Case, Failure> {
    let mut sum = Outcome::default();
    for world in 0..WORLDS {
        sum.add(&contract::run(seed.wrapping_mul(WORLDS).wrapping_add(world))?);
    }
    tally.checked(WORLDS);
    let kinds = [
        ("short", sum.short),
        ("nothing", sum.nothing),
        ("again", sum.again),
        ("interrupted", sum.interrupted),
        ("cancelled", sum.cancelled),
        ("error", sum.errors),
        ("refused_enter", sum.refused_enters),
        ("partial_submit", sum.partial_submits),
        ("death", sum.deaths),
        ("drop_in_flight", sum.dropped),
    ];
    for (kind, count) in kinds {
        tally.fired(kind, count);
    }
    tally.note("requests", sum.requests);
    tally.note("plain_calls", sum.plain_calls);
    tally.note("leaked_by_dead_rings", sum.leaked);
    Ok(Case::Done)
}
