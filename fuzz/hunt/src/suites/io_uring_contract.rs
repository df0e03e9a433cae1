//! Suite 12: runs the io_uring queue against a fake ring that behaves as badly as the kernel is
//! allowed to.
//!
//! `treering_lsm::io::uring::contract` defines the scenarios, the fake ring and the checks. A
//! scenario takes only microseconds, so each case runs [`SCENARIOS_PER_CASE`] of them.

use crate::runner::{CaseStatus, Counters, Suite, TestFailure};
use treering_lsm::io::uring::contract::{self, EventCounts};

pub(super) const SUITE: Suite = Suite {
    number: 12,
    name: "io-uring-contract",
    guarantee: "Every io_uring request completes exactly once with the correct data, and no buffer \
        is modified or freed while in flight, or leaked unless the ring fails",
    unit: "scenarios",
    ci_cases: 20,
    nightly_units: 2_000_000,
    required_counters: &[],
    parallel: true,
    run,
};

/// The number of scenarios per case. Seed `s` runs those starting at `s * SCENARIOS_PER_CASE`.
const SCENARIOS_PER_CASE: u64 = 1_000;

fn run(seed: u64, counters: &mut Counters) -> Result<CaseStatus, TestFailure> {
    let mut totals = EventCounts::default();
    for scenario in 0..SCENARIOS_PER_CASE {
        totals.add(&contract::run(seed.wrapping_mul(SCENARIOS_PER_CASE).wrapping_add(scenario))?);
    }
    counters.record_checked(SCENARIOS_PER_CASE);
    let fault_counts = [
        ("short", totals.short_transfers),
        ("nothing", totals.empty_transfers),
        ("again", totals.would_block),
        ("interrupted", totals.interrupted),
        ("cancelled", totals.cancelled),
        ("error", totals.request_errors),
        ("refused_enter", totals.transient_enter_errors),
        ("partial_submit", totals.partial_submits),
        ("death", totals.ring_failures),
        ("drop_in_flight", totals.dropped_queues),
    ];
    for (kind, count) in fault_counts {
        counters.record_fault(kind, count);
    }
    counters.record("requests", totals.requests);
    counters.record("plain_calls", totals.blocking_calls);
    counters.record("leaked_by_dead_rings", totals.leaked_requests);
    Ok(CaseStatus::Passed)
}
