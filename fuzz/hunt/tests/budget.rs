//! Runs each suite with a small budget as part of `cargo test`. Long runs use the same code.

use treering_hunt::runner::{Budget, Verdict, regression_seeds, run};
use treering_hunt::suites::{CANARY, SUITES, find};
use treering_hunt::workload::set_program;

fn small(name: &str) {
    set_program(env!("CARGO_BIN_EXE_hunt"));
    let suite = find(name).expect("the suite exists");
    let budget = Budget { seed: 1, cases: Some(suite.ci_cases), ..Budget::default() };
    let line = run(suite, &budget, &());
    println!("{line}");
    if line.verdict == Verdict::Unsupported {
        println!("skipped: this machine cannot run suite {}", suite.number);
        return;
    }
    assert!(line.failures.is_empty(), "{:#?}", line.failures);
    assert_eq!(line.verdict, Verdict::Passed, "no fault fired, so the run tested nothing");
}

#[test]
fn suite_01_crash_exhaustive() {
    small("crash-exhaustive");
}

#[test]
fn suite_02_crash_random() {
    small("crash-random");
}

#[test]
fn suite_03_power_cut() {
    small("power-cut");
}

#[test]
fn suite_04_kill() {
    small("kill");
}

#[test]
fn suite_05_io_error() {
    small("io-error");
}

#[test]
fn suite_06_fsync_failure() {
    small("fsync-failure");
}

#[test]
fn suite_14_clusters() {
    small("clusters");
}

#[test]
fn suite_17_soak() {
    small("soak");
}

#[test]
fn suite_07_bit_flip() {
    small("bit-flip");
}

#[test]
fn suite_08_misplaced_data() {
    small("misplaced-data");
}

#[test]
fn suite_09_model() {
    small("model");
}

#[test]
fn suite_10_metamorphic() {
    small("metamorphic");
}

#[test]
fn suite_12_io_uring_contract() {
    small("io-uring-contract");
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
    let line = run(&CANARY, &Budget { cases: Some(1), ..Budget::default() }, &());
    assert_eq!(line.verdict, Verdict::Failed);
}

#[test]
fn regression_seeds_pass() {
    set_program(env!("CARGO_BIN_EXE_hunt"));
    for regression in regression_seeds().expect("the seeds directory is readable") {
        let suite = find(&regression.suite.to_string()).expect("the seed's suite exists");
        let budget = Budget { seed: regression.seed, cases: Some(1), jobs: 1, ..Budget::default() };
        let line = run(suite, &budget, &());
        assert!(line.failures.is_empty(), "{:#?}", line.failures);
    }
}
