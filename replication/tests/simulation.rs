//! Runs the cluster simulator on in-memory stores. The stress test runner (`hunt 14`) runs many
//! more seeds on the LSM engine.
#![allow(clippy::unwrap_used, reason = "test code")]

use std::collections::BTreeMap;
use treering_replication::sim::{Discipline, MemoryStores, Plan, Weather, run};

/// Returns the seed range from `TREERING_SEEDS=FIRST..END`, or `default_seeds` if it is not set.
fn seeds(usual: std::ops::Range<u64>) -> std::ops::Range<u64> {
    let Ok(text) = std::env::var("TREERING_SEEDS") else { return usual };
    let (first, end) = text.split_once("..").expect("TREERING_SEEDS=FIRST..END");
    first.parse().unwrap()..end.parse().unwrap()
}

/// Returns the key to trace from `TREERING_WATCH`. The format is that of a failure message, such as
/// `Values 1`.
fn watched() -> Option<(Discipline, u64)> {
    let text = std::env::var("TREERING_WATCH").ok()?;
    Some(Discipline::key_of(&text).expect("TREERING_WATCH='Values 1'"))
}

#[test]
fn a_healthy_cluster_serves_everything() {
    let plan = Plan { faults: Vec::new(), weather: Weather::FAIR, ambushes: 0, ..Plan::of(1) };
    let report = run(&plan, &mut MemoryStores::default()).unwrap();
    println!("{report:#?}");
    assert!(report.operations > 100);
    assert_eq!(report.done, report.operations, "{:?}", report.refusals);
}

#[test]
fn whatever_breaks_no_promise_does() {
    #[cfg(planted)]
    if let Ok(name) = std::env::var("TREERING_PLANTED") {
        assert!(treering_replication::base::planted::wake(Some(&name)), "unknown planted bug {name:?}");
    }
    let mut fired: BTreeMap<&str, u64> = BTreeMap::new();
    let mut broken = Vec::new();
    for seed in seeds(0..60) {
        let mut plan = Plan::of(seed);
        plan.watch = watched();
        match run(&plan, &mut MemoryStores::default()) {
            Ok(report) => {
                for (fault, count) in report.fired {
                    *fired.entry(fault).or_default() += count;
                }
            }
            Err(what) => {
                println!("seed {seed}: {}", what.lines().next().unwrap_or(""));
                broken.push(format!("seed {seed}: {what}\n{plan:?}"));
                if std::env::var_os("TREERING_PLANTED").is_some() {
                    break;
                }
            }
        }
    }
    println!("{fired:?}");
    let count = broken.len();
    let first = broken.into_iter().next().unwrap_or_default();
    assert_eq!(count, 0, "{first}\nset TREERING_SEEDS=FIRST..END to rerun specific seeds");
}

#[test]
fn the_same_seed_is_the_same_run() {
    let run = |seed| run(&Plan::of(seed), &mut MemoryStores::default());
    assert_eq!(run(7), run(7));
    assert_ne!(run(7), run(8));
}
