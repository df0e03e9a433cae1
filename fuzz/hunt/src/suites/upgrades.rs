//! Suites 23 to 25: only those cases of suites 14, 18 and 19 that mix versions.

use super::clusters;
use crate::runner::Suite;
use treering_replication::sim::Plan;

pub(super) const SUITE: Suite = Suite {
    number: 23,
    name: "upgrades",
    guarantee: "While nodes are upgraded and rolled back and the upgrade is finalized, strict \
        quorums keep their guarantees, and no node uses a format before the cluster version has it",
    unit: "clusters",
    ci_cases: 60,
    nightly_units: 10_000,
    required_counters: COUNTERS,
    parallel: true,
    run: |seed, counters| (clusters::SUITE.run)(Plan::upgrade_seed(seed), counters),
};

pub(super) const SLOPPY_SUITE: Suite = Suite {
    number: 24,
    name: "sloppy-upgrades",
    guarantee: "Sloppy quorums keep their guarantees during the same upgrades and rollbacks",
    run: |seed, counters| (clusters::SLOPPY_SUITE.run)(Plan::upgrade_seed(seed), counters),
    ..SUITE
};

pub(super) const RAFT_SUITE: Suite = Suite {
    number: 25,
    name: "raft-upgrades",
    guarantee: "Raft keyspaces keep their guarantees during the same upgrades and rollbacks",
    // The first 2 apply only to quorum keyspaces.
    required_counters: COUNTERS.split_at(2).1,
    run: |seed, counters| (clusters::RAFT_SUITE.run)(Plan::upgrade_seed(seed), counters),
    ..SUITE
};

#[rustfmt::skip]
const COUNTERS: &[&str] = &[
    "runs queried by heartbeat", "upgrades from 0.1.0",
    "upgrades from 0.2.0", "upgrades from 0.3.0", "upgrade", "rollback", "old binary joined",
    "join refused", "automatic raise", "finalize refused", "finalized during faults",
    "features used before a heartbeat",
    // A rollback after a raise.
    "late rollback refused", "old binary after an automatic raise", "old binary after finalizing",
    "messages fenced", "messages not decoded",
];
