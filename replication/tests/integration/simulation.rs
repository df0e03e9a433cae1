//! Runs the cluster simulator on in-memory stores. Suite 14 of the stress test runner (`hunt 14`,
//! cluster simulation) runs many more seeds on the LSM engine.
//!
//! `TREERING_PLANTED` enables a planted bug, a deliberate fault that the simulator must detect. It
//! requires `--cfg planted`. The bug affects the whole process, so select only `simulation::`.

use std::collections::BTreeMap;
use treering_replication::quorum::metrics::{
    DIGEST_MISMATCHES, HEAD_FALLBACKS, HEAD_UPDATES, TABLETS_REFINED,
};
use treering_replication::sim::{
    Fault, MemoryStores, NetworkConditions, NodeStores, Plan, Report, WorkloadKind, simulate,
    simulate_raft, simulate_raft_recovery, simulate_rebuilds, simulate_sloppy,
};

/// Returns the seed range from `TREERING_SEEDS=FIRST..END`, or `default_seeds` if it is not set.
fn seeds(default_seeds: std::ops::Range<u64>) -> std::ops::Range<u64> {
    let Ok(text) = std::env::var("TREERING_SEEDS") else { return default_seeds };
    let (first, end) = text.split_once("..").expect("TREERING_SEEDS=FIRST..END");
    first.parse().unwrap()..end.parse().unwrap()
}

/// Returns the key to trace from `TREERING_WATCH`. The format is that of a failure message, such as
/// `Values 1`.
fn traced_key() -> Option<(WorkloadKind, u64)> {
    let text = std::env::var("TREERING_WATCH").ok()?;
    Some(WorkloadKind::key_of(&text).expect("TREERING_WATCH='Values 1'"))
}

#[test]
fn all_operations_succeed_without_faults() {
    let plan = Plan {
        faults: Vec::new(),
        // No message faults and no targeted faults.
        weather: NetworkConditions::RELIABLE,
        ambushes: 0,
        ..Plan::from_seed(1)
    };
    let report = simulate(&plan, &mut MemoryStores::default()).unwrap();
    println!("{report:#?}");
    assert!(report.operations > 100);
    assert_eq!(report.done, report.operations, "{:?}", report.refusals);
}

#[test]
#[ignore = "ci"]
fn guarantees_hold_under_random_faults() {
    let counts = run_seeds(0..60, Plan::from_seed, simulate);
    assert!(std::env::var_os("TREERING_SEEDS").is_some() || counts["replica swap"] > 0);
    assert!(std::env::var_os("TREERING_SEEDS").is_some() || counts["clusters that split"] > 40);
    for counter in [HEAD_UPDATES, HEAD_FALLBACKS, TABLETS_REFINED] {
        assert!(std::env::var_os("TREERING_SEEDS").is_some() || counts[counter] > 100, "{counter}");
    }
}

#[test]
fn sloppy_quorums_keep_their_guarantees() {
    let counts = run_seeds(0..10, Plan::sloppy_from_seed, simulate_sloppy);
    assert!(counts["responses with substitutes"] > 0 && counts["records handed back"] > 0);
}

#[test]
#[ignore = "ci"]
fn automatic_rebuilds_lose_and_revive_nothing() {
    // `hunt rebuilding-clusters` runs the seeds from 1.
    let counts = run_seeds(1_000_000..1_000_014, Plan::rebuilds_from_seed, simulate_rebuilds);
    assert!(counts["rebuild finished"] > 0 && counts["node readmitted"] > 0);
}

#[test]
#[ignore = "ci"]
fn scans_range_deletes_and_batches_keep_their_guarantees() {
    // The bulk clients run in every fourth seed.
    let counts = run_seeds(15..30, |number| Plan::from_seed(4 * number + 2), simulate);
    let steps = ["scans", "scans resumed", "pages read ahead", "range deletes", "pages deleted"];
    for step in steps.into_iter().chain(["batch writes retried", DIGEST_MISMATCHES]) {
        assert!(std::env::var_os("TREERING_SEEDS").is_some() || counts[step] > 20, "{step}");
    }
}

#[test]
fn groups_of_blind_writes_keep_their_guarantees() {
    let counts = run_seeds(0..6, |number| Plan::from_seed(1028 + 16 * number), simulate);
    assert!(std::env::var_os("TREERING_SEEDS").is_some() || counts["blind groups"] > 20);
}

#[test]
fn upgrades_and_rollbacks_keep_the_guarantees() {
    // `hunt upgrades` runs the numbers from 1.
    let numbers = 1_000_000..1_000_004;
    let runs = [
        run_seeds(numbers.clone(), |it| Plan::from_seed(Plan::upgrade_seed(it)), simulate),
        run_seeds(numbers, |it| Plan::raft_from_seed(Plan::upgrade_seed(it)), simulate_raft),
    ];
    let steps = ["upgrade", "rollback", "finalize refused", "finalized during faults"];
    for step in steps.into_iter().chain(["old binary after finalizing", "messages fenced"]) {
        let has_happened = runs.iter().any(|counts| counts.contains_key(step));
        assert!(std::env::var_os("TREERING_SEEDS").is_some() || has_happened, "{step}");
    }
}

#[test]
fn raft_operations_succeed_without_faults() {
    let weather = NetworkConditions::RELIABLE;
    let plan = Plan { faults: Vec::new(), weather, ambushes: 0, ..Plan::raft_from_seed(1) };
    let report = simulate_raft(&plan, &mut MemoryStores::default()).unwrap();
    assert!(report.operations > 100);
    assert_eq!(report.done, report.operations, "{:?}", report.refusals);
}

#[test]
fn raft_is_strictly_serializable_under_random_faults() {
    // `hunt raft-clusters` runs the seeds from 1.
    let counts = run_seeds(1_000_000..1_000_010, Plan::raft_from_seed, simulate_raft);
    assert!(counts["writes across keyspaces"] > 0 && counts["stream replicas compared"] > 0);
    assert!(std::env::var_os("TREERING_SEEDS").is_some() || counts["clusters that split"] > 5);
}

#[test]
#[ignore = "ci"]
fn raft_converges_after_losing_majorities() {
    let plan_of = |seed| {
        let mut plan = Plan::raft_from_seed(seed);
        plan.faults.retain(|fault| *fault != Fault::Damage);
        plan.faults.extend(vec![Fault::Replace; 1 + plan.faults.len() / 2]);
        plan
    };
    let counts = run_seeds(0..20, plan_of, simulate_raft_recovery);
    assert!(std::env::var_os("TREERING_SEEDS").is_some() || counts["raft recoveries"] > 0);
}

#[test]
#[ignore = "ci"]
fn raft_simulation_is_deterministic() {
    let run =
        |seed| simulate_raft(&Plan::raft_from_seed(seed), &mut MemoryStores::default()).unwrap();
    (1..6).for_each(|seed| assert_eq!(run(seed), run(seed)));
    assert_ne!(run(1), run(2));
}

/// Runs each seed, and returns the totals of the fault counts and gauges.
fn run_seeds(
    default_seeds: std::ops::Range<u64>,
    plan_of: fn(u64) -> Plan,
    run: fn(&Plan, &mut dyn NodeStores) -> Result<Report, String>,
) -> BTreeMap<&'static str, u64> {
    #[cfg(planted)]
    if let Ok(name) = std::env::var("TREERING_PLANTED") {
        assert!(
            treering_replication::base::planted::wake(Some(&name)),
            "unknown planted bug {name:?}"
        );
    }
    let mut fault_counts: BTreeMap<&str, u64> = BTreeMap::new();
    let mut failures = Vec::new();
    for seed in seeds(default_seeds) {
        let mut plan = plan_of(seed);
        plan.watch = traced_key();
        let result = std::panic::catch_unwind(|| run(&plan, &mut MemoryStores::default()));
        match result.unwrap_or_else(|_| Err("the run panicked".to_owned())) {
            Ok(report) => {
                for (fault, count) in report.fired.into_iter().chain(report.gauges) {
                    *fault_counts.entry(fault).or_default() += count;
                }
            }
            Err(failure) => {
                println!("seed {seed}: {}", failure.lines().next().unwrap_or(""));
                failures.push(format!("seed {seed}: {failure}\n{plan:?}"));
                if std::env::var_os("TREERING_PLANTED").is_some() {
                    break;
                }
            }
        }
    }
    println!("{fault_counts:?}");
    let count = failures.len();
    let first = failures.into_iter().next().unwrap_or_default();
    assert_eq!(count, 0, "{first}\nset TREERING_SEEDS=FIRST..END to rerun specific seeds");
    fault_counts
}

#[test]
fn simulation_is_deterministic() {
    let run = |seed| simulate(&Plan::from_seed(seed), &mut MemoryStores::default());
    assert_eq!(run(7), run(7));
    assert_ne!(run(7), run(8));
}
