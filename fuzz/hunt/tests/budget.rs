//! Runs each suite with a small budget in `cargo test` or `.ci/long`. Long runs use the same code.

use treering_hunt::runner::{Budget, Verdict, regression_seeds, run};
use treering_hunt::suites::{CANARY, SUITES, find};
use treering_hunt::workload::set_program;

fn run_with_ci_budget(name: &str) {
    set_program(env!("CARGO_BIN_EXE_hunt"));
    let suite = find(name).expect("the suite exists");
    let budget = Budget { seed: 1, cases: Some(suite.ci_cases), ..Budget::default() };
    let run_result = run(suite, &budget, &());
    println!("{run_result}");
    // The runner's panic hook prints nothing, so a failed assertion would not show these.
    run_result.failures.iter().for_each(|(seed, failure)| println!("seed {seed}: {failure}"));
    run_result.missing_counters.iter().for_each(|name| println!("the counter {name} is 0"));
    if run_result.verdict == Verdict::Unsupported {
        println!("skipped: this machine cannot run suite {}", suite.number);
        return;
    }
    assert!(run_result.failures.is_empty(), "{:#?}", run_result.failures);
    assert_eq!(run_result.missing_counters, [""; 0], "the run did not reach these cases");
    assert_eq!(run_result.verdict, Verdict::Passed, "no fault fired, so the run tested nothing");
}

#[test]
fn suite_03_power_cut() {
    run_with_ci_budget("power-cut");
}

#[test]
fn suite_04_kill() {
    run_with_ci_budget("kill");
}

#[test]
fn suite_17_soak() {
    run_with_ci_budget("soak");
}

#[test]
fn suite_12_io_uring_contract() {
    run_with_ci_budget("io-uring-contract");
}

#[test]
fn suite_20_full_disk() {
    run_with_ci_budget("full-disk");
}

#[test]
fn every_suite_has_a_test() {
    let text = include_str!("budget.rs");
    for suite in SUITES.iter().filter(|suite| suite.ci_cases > 0) {
        assert!(
            text.contains(&format!("run_with_ci_budget(\"{}\")", suite.name)),
            "suite {} has no test here",
            suite.name
        );
    }
}

#[test]
fn canary_fails() {
    let run_result = run(&CANARY, &Budget { cases: Some(1), ..Budget::default() }, &());
    assert_eq!(run_result.verdict, Verdict::Failed);
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long"]
    fn suite_01_crash_exhaustive() {
        run_with_ci_budget("crash-exhaustive");
    }

    #[test]
    #[ignore = "long"]
    fn suite_05_io_error() {
        run_with_ci_budget("io-error");
    }

    #[test]
    #[ignore = "long"]
    fn suite_06_fsync_failure() {
        run_with_ci_budget("fsync-failure");
    }

    #[test]
    #[ignore = "long"]
    fn suite_14_clusters() {
        run_with_ci_budget("clusters");
    }

    #[test]
    #[ignore = "long"]
    fn suite_23_upgrades() {
        run_with_ci_budget("upgrades");
    }

    #[test]
    #[ignore = "long"]
    fn suite_24_sloppy_upgrades() {
        run_with_ci_budget("sloppy-upgrades");
    }

    #[test]
    #[ignore = "long"]
    fn suite_25_raft_upgrades() {
        run_with_ci_budget("raft-upgrades");
    }

    #[test]
    #[ignore = "long"]
    fn suite_07_bit_flip() {
        run_with_ci_budget("bit-flip");
    }

    #[test]
    #[ignore = "long"]
    fn suite_08_misplaced_data() {
        run_with_ci_budget("misplaced-data");
    }

    #[test]
    #[ignore = "long"]
    fn suite_10_metamorphic() {
        run_with_ci_budget("metamorphic");
    }

    #[test]
    #[ignore = "long"]
    fn regression_seeds_pass() {
        set_program(env!("CARGO_BIN_EXE_hunt"));
        for regression in regression_seeds().expect("the seeds directory is readable") {
            let suite = find(&regression.suite.to_string()).expect("the seed's suite exists");
            let budget =
                Budget { seed: regression.seed, cases: Some(1), jobs: 1, ..Budget::default() };
            let run_result = run(suite, &budget, &());
            assert!(run_result.failures.is_empty(), "{:#?}", run_result.failures);
        }
    }

    #[test]
    #[ignore = "long"]
    fn suite_09_model() {
        run_with_ci_budget("model");
    }

    #[test]
    #[ignore = "long"]
    fn suite_02_crash_random() {
        run_with_ci_budget("crash-random");
    }

    #[test]
    #[ignore = "long"]
    fn suite_19_raft_clusters() {
        run_with_ci_budget("raft-clusters");
    }

    #[test]
    #[ignore = "long"]
    fn suite_18_sloppy_clusters() {
        run_with_ci_budget("sloppy-clusters");
    }

    #[test]
    #[ignore = "long"]
    fn suite_21_rebuilding_clusters() {
        run_with_ci_budget("rebuilding-clusters");
    }
}
