//! Suite 10: metamorphic testing. One list of operations must give the same results under every
//! configuration, and running it twice under one configuration must give the same I/O trace.
//!
//! Each case generates one list and runs it on about 80 databases. The list contains every kind of
//! operation that changes the visible data. A configuration varies everything that must not change
//! it:
//! - Options, both fixed and random, including a TTL that never elapses and a compaction filter
//!   that keeps every entry.
//! - Blob files, their threshold and inline bytes, and changes of both.
//! - Extra flushes, compactions, guard key changes, clean closes and process crashes.
//! - Checkpoints, each of which must equal the database.
//! - The simulated disk or real files.
//!
//! The output of each step is hashed and compared. A list that shows a difference is reduced to a
//! shorter one before it is reported.

mod config;
mod determinism;
mod display;
mod operations;
mod perturb;
mod reduce;
mod runner;
mod transactions;

use crate::runner::{CaseStatus, Counters, Random, Suite, TestFailure};
use crate::workload::{BLOB_FLUSHES, BLOB_RELOCATIONS, count_blob_jobs};
use config::{Backend, Config};
use operations::{Step, generate_list};
use reduce::reduce;
use runner::{RunOptions, RunOutput, run_list};
use treering_lsm::{Environment, IoBackend};

pub(super) const SUITE: Suite = Suite {
    number: 10,
    name: "metamorphic",
    guarantee: "Results do not depend on options, background work or restarts, and the same seed \
        produces the same I/O trace",
    unit: "databases",
    ci_cases: 2,
    nightly_units: 65_000,
    required_counters: &[BLOB_FLUSHES, BLOB_RELOCATIONS],
    parallel: true,
    run: |seed, counters| count_blob_jobs(counters, |counters| run(seed, counters)),
};

/// The number of random configurations, in addition to the fixed ones.
const RANDOM_CONFIG_COUNT: usize = 24;
/// A reduced list is printed if it is shorter than this.
const PRINTED_STEPS_MAX: usize = 30;
/// The maximum number of bytes printed from the output of a step.
const PRINTED_OUTPUT_BYTES_MAX: usize = 300;

fn run(seed: u64, counters: &mut Counters) -> Result<CaseStatus, TestFailure> {
    let mut random = Random::scrambled(seed);
    let list = generate_list(&mut random);
    let mut configs = config::fixed_configs();
    configs.extend((0..RANDOM_CONFIG_COUNT).map(|_| config::random_config(&mut random)));
    let baseline = &configs[0];
    let expected = run_list(&list, baseline, RunOptions::default())
        .map_err(|failure| format!("with configuration {baseline:?}: {failure}"))?;
    counters.record_checked(1);
    for config in configs[1..].iter().filter(|config| is_selected(config, seed)) {
        if !is_supported(config) {
            counters.record("refused_by_the_machine", 1);
            continue;
        }
        let output = run_list(&list, config, RunOptions::default());
        if output.as_ref().map_or(true, |output| output.output_hashes != expected.output_hashes) {
            return Err(describe_failure(&list, baseline, config));
        }
        let output = output?;
        counters.record_checked(1);
        counters.record("operations", list.len() as u64);
        let is_different = output.activity != expected.activity;
        counters.record_fault("worked_differently", u64::from(is_different));
        // The number of times that the database was opened.
        counters.record("sessions", output.traces.len() as u64);
        counters
            .record("databases_on_files", u64::from(matches!(config.backend, Backend::Files(_))));
        counters.record("databases_with_threads", u64::from(!config.is_deterministic()));
    }
    determinism::check(&list, &configs, &mut random, counters)?;
    Ok(CaseStatus::Passed)
}

/// Returns true if the case with this seed runs the configuration. Real files are slow, so each
/// case uses only one of the two I/O backends.
fn is_selected(config: &Config, seed: u64) -> bool {
    match config.backend {
        Backend::Files(IoBackend::Posix) => seed.is_multiple_of(2),
        Backend::Files(_) => !seed.is_multiple_of(2),
        Backend::Sim | Backend::SimThreads => true,
    }
}

/// Returns false if this machine does not support the configuration's I/O backend.
fn is_supported(config: &Config) -> bool {
    match config.backend {
        Backend::Files(choice) => Environment::system(choice).is_ok(),
        Backend::Sim | Backend::SimThreads => true,
    }
}

/// Runs `list` under both configurations and describes the first difference or error, if any.
fn find_mismatch(list: &[Step], a: &Config, b: &Config) -> Option<String> {
    let results = [a, b].map(|config| run_list(list, config, RunOptions::default()));
    let [Ok(left), Ok(right)] = results else {
        let failures = results.into_iter().filter_map(Result::err).collect::<Vec<_>>();
        return Some(failures.join("; "));
    };
    let step_index = first_difference(&left, &right)?;
    let step_output = |config: &Config| {
        let options = RunOptions { capture_step: Some(step_index), ..RunOptions::default() };
        let mut text = run_list(list, config, options).ok()?.captured_output?;
        text.truncate(PRINTED_OUTPUT_BYTES_MAX);
        Some(text)
    };
    let operation = &list[step_index].operation;
    Some(format!("step {step_index} ({operation}): {:?} and {:?}", step_output(a), step_output(b)))
}

fn first_difference(a: &RunOutput, b: &RunOutput) -> Option<usize> {
    a.output_hashes.iter().zip(&b.output_hashes).position(|(left, right)| left != right)
}

/// Builds the failure message: the first difference, the reduced list and both configurations.
fn describe_failure(list: &[Step], a: &Config, b: &Config) -> TestFailure {
    let Some(mismatch) = find_mismatch(list, a, b) else {
        return format!(
            "{:?} differed from {:?}, but not in a rerun; the cause is probably thread \
             timing\n{b:?}",
            b.name, a.name
        );
    };
    let reduced = reduce(list.to_vec(), |list| find_mismatch(list, a, b).is_some());
    let reduced_mismatch = find_mismatch(&reduced, a, b).unwrap_or_default();
    let mut text = format!(
        "{:?} and {:?} differ at {mismatch}\nreduced from {} operations to {}: \
         {reduced_mismatch}\n",
        a.name,
        b.name,
        list.len(),
        reduced.len()
    );
    if reduced.len() < PRINTED_STEPS_MAX {
        for Step { id, operation } in &reduced {
            text.push_str(&format!("  {id}: {operation}\n"));
        }
    }
    text + &format!("{a:?}\n{b:?}")
}

#[cfg(test)]
mod tests {
    use super::config::Shutdown;
    use super::*;
    use treering_lsm::Durability;

    #[test]
    fn lost_writes_are_reported_with_a_reduced_list() {
        let list = generate_list(&mut Random::scrambled(3));
        let baseline = config::fixed_configs().swap_remove(0);
        let mut lossy = baseline.clone();
        lossy.options.durability = Durability::None;
        lossy.shutdowns = vec![Shutdown::Kill];
        let text = describe_failure(&list, &baseline, &lossy);
        assert!(text.contains("differ at step") && text.contains("reduced from"), "{text}");
    }

    #[test]
    fn fixed_configs_have_unique_names() {
        let configs = config::fixed_configs();
        let mut names: Vec<&str> = configs.iter().map(|config| &config.name[..]).collect();
        names.sort_unstable();
        names.dedup();
        assert!(names.len() == configs.len() && names.len() >= 30);
    }
}
