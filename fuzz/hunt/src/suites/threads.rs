//! Suite 11: checks the storage engine's concurrency with the loom and shuttle model checkers.
//!
//! Each checker needs its own build of the engine (`--cfg loom`, `--cfg shuttle`), so this suite
//! runs cargo:
//!
//! ```text
//! seed 1        explores every model in the `loom_models` modules exhaustively
//! seed 2, 3 ... runs whole databases under random shuttle schedules derived from the seed
//! ```

use crate::results::fields;
use crate::runner::{CaseStatus, Counters, Suite, TestFailure};
use crate::workload::PLANTED_VARIABLE;
use std::path::Path;
use std::process::Command;

pub(super) const SUITE: Suite = Suite {
    number: 11,
    name: "threads",
    guarantee: "No thread interleaving loses a write, exposes a partial batch, deadlocks or fails \
        an assertion",
    unit: "schedules",
    // This suite builds the engine twice, so it is left out of `cargo test` and run separately.
    ci_cases: 0,
    nightly_units: 5_000_000,
    required_counters: &[],
    parallel: true,
    run,
};

/// The number of shuttle schedules per case.
const SCHEDULES_PER_CASE: u64 = 5_000;

fn run(seed: u64, counters: &mut Counters) -> Result<CaseStatus, TestFailure> {
    if seed == 1 { run_loom(counters) } else { run_shuttle(seed, counters) }
        .map(|()| CaseStatus::Passed)
}

fn run_loom(counters: &mut Counters) -> Result<(), TestFailure> {
    let output = run_cargo_test("loom", &["--lib", "loom"], &[])?;
    let executions = output.lines().filter(|line| line.starts_with("loom_model="));
    let executions: u64 = executions.filter_map(|line| parse_field(line, "executions")).sum();
    let summary_line = output.lines().rfind(|line| line.starts_with("loom_models="));
    let model_count = summary_line.and_then(|line| parse_field(line, "loom_models")).unwrap_or(0);
    let completed_count = summary_line.and_then(|line| parse_field(line, "complete")).unwrap_or(0);
    if model_count == 0 || model_count != completed_count {
        return Err(format!(
            "only {completed_count} of {model_count} loom models ran to completion"
        ));
    }
    counters.record_checked(executions);
    counters.record_fault("loom_execution", executions);
    counters.record("loom_models_complete", completed_count);
    Ok(())
}

fn run_shuttle(seed: u64, counters: &mut Counters) -> Result<(), TestFailure> {
    let variables = [
        ("TREERING_SCHEDULES", SCHEDULES_PER_CASE.to_string()),
        ("TREERING_SEED", seed.to_string()),
    ];
    let output = run_cargo_test("shuttle", &["--test", "shuttle"], &variables)?;
    let summary_line = output.lines().rfind(|line| line.starts_with("schedules="));
    let schedules = summary_line.and_then(|line| parse_field(line, "schedules")).unwrap_or(0);
    if schedules < SCHEDULES_PER_CASE {
        return Err(format!("only {schedules} of {SCHEDULES_PER_CASE} shuttle schedules ran"));
    }
    counters.record_checked(schedules);
    counters.record_fault("shuttle_schedule", schedules);
    Ok(())
}

fn parse_field(line: &str, name: &str) -> Option<u64> {
    fields(line).get(name)?.parse().ok()
}

/// Builds the engine for `checker` and runs the given tests. Returns their standard output, or the
/// last 30 lines of all output if they fail.
fn run_cargo_test(
    checker: &str,
    tests: &[&str],
    variables: &[(&str, String)],
) -> Result<String, TestFailure> {
    let has_planted_bug = std::env::var_os(PLANTED_VARIABLE).is_some();
    let profile = if checker == "loom" { "models" } else { "hunt" };
    let (flags, target) = match has_planted_bug {
        true => (format!("--cfg {checker} --cfg planted"), format!("target/{checker}-planted")),
        false => (format!("--cfg {checker}"), format!("target/{checker}")),
    };
    let output = Command::new(std::env::var("CARGO").unwrap_or_else(|_| "cargo".to_owned()))
        .current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("../.."))
        .env("RUSTFLAGS", flags)
        .envs(variables.iter().map(|(name, value)| (name, value)))
        .args([
            "test",
            "--quiet",
            "--profile",
            profile,
            "-p",
            "treering-lsm",
            "--target-dir",
            &target,
        ])
        .args(tests)
        .output()
        .map_err(|error| format!("cannot start cargo: {error}"))?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    if output.status.success() {
        return Ok(text);
    }
    let errors = String::from_utf8_lossy(&output.stderr).into_owned();
    let tail: Vec<&str> = text.lines().chain(errors.lines()).collect();
    Err(tail[tail.len().saturating_sub(30)..].join("\n"))
}
