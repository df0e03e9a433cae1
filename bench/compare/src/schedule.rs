//! Runs the rounds of the selected workloads in the parent process, and records their results.
//!
//! Each round runs every engine once (A B C A B C ...), so that drift in the machine's speed
//! affects all engines alike. An engine skips the rounds that the results already hold, which is
//! how an interrupted run resumes. If an engine fails, its error is recorded for the report and its
//! remaining rounds of that workload are skipped.

use crate::Flags;
use crate::child::{self, Request};
use crate::data::ValueKind;
use crate::engines::{self, BenchResult};
use crate::large::{self, OfferedLoad, Phase};
use crate::machine;
use crate::measure::{Job, Measurement};
use crate::report::{Results, terminal};
use crate::workload::{Config, Kind, Selection, Workload};
use indicatif::{ProgressBar, ProgressStyle};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Multiplier of `--secs` for workloads that measure tail latency, which needs more samples.
const TAIL_LATENCY_SECS_FACTOR: f64 = 10.0;

/// Measures `selection`, and saves `results` after every measurement.
///
/// # Errors
/// Fails if the results cannot be saved.
pub(crate) fn run(flags: &Flags, selection: &Selection, results: &mut Results) -> BenchResult<()> {
    let sizes = if selection.large_values { &flags.value_bytes[..] } else { &[] };
    let json = selection.json_values.then_some(large::JSON_VALUES);
    let kinds: Vec<_> = sizes.iter().copied().map(ValueKind::Synthetic).chain(json).collect();
    // Results that this run replaces go first, so that `--resume` cannot mistake them for its own.
    if !flags.resume {
        let large_rows = kinds.iter().flat_map(|values| Phase::ALL.map(|phase| phase.row(*values)));
        let rows = selection.workloads.iter().map(|workload| workload.name.to_owned());
        for row in rows.chain(large_rows) {
            engines_and_device(flags).for_each(|engine| results.remove(&row, engine));
        }
    }
    for workload in &selection.workloads {
        run_workload(flags, workload, results)?;
        println!("{}", terminal::line(workload, results));
    }
    if !flags.keep {
        remove_data_sets(flags);
    }
    run_large_values(flags, &kinds, results)?;
    // This fails, as intended, if the directory contains other files.
    let _not_empty = std::fs::remove_dir(&flags.dir);
    Ok(())
}

fn engines_and_device(flags: &Flags) -> impl Iterator<Item = &str> {
    flags.engines.iter().map(String::as_str).chain(["device"])
}

fn save(flags: &Flags, results: &Results) -> BenchResult<()> {
    if flags.no_save { Ok(()) } else { results.save(&flags.json) }
}

fn progress_bar(steps: usize) -> ProgressBar {
    let bar = ProgressBar::new(steps as u64);
    let style = ProgressStyle::with_template("{spinner} {msg} {bar:30} {pos}/{len} {elapsed}");
    bar.set_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()));
    bar.enable_steady_tick(Duration::from_millis(200));
    bar
}

fn seed(round: usize) -> u64 {
    1000 * round as u64 + 17
}

/// Runs the large-value suite. Each round covers all kinds of values, so that an interrupted run
/// has results for each.
fn run_large_values(flags: &Flags, kinds: &[ValueKind], results: &mut Results) -> BenchResult<()> {
    let is_selected = |engine: &&str| flags.engines.iter().any(|name| name == engine);
    let rate_peer = large::RATE_PEERS.into_iter().find(is_selected);
    let mut names: Vec<&str> = engines::ALL_NAMES.into_iter().filter(is_selected).collect();
    // The peer that sets the offered load runs first.
    names.sort_by_key(|engine| Some(*engine) != rate_peer);
    let mut failed = Vec::new();
    let bar = progress_bar(flags.rounds * kinds.len() * names.len());
    for round in 0..flags.rounds {
        for (&values, &engine) in kinds.iter().flat_map(|s| names.iter().map(move |e| (s, e))) {
            bar.inc(1);
            let first_row = Phase::Fill.row(values);
            if results.rounds(&first_row, engine).len() > round
                || failed.contains(&(values, engine))
            {
                continue;
            }
            bar.set_message(format!("{values}, {engine}"));
            let load = offered_load(flags, results, values, engine, rate_peer);
            let outcome = run_large_round(flags, values, engine, round, load);
            bar.suspend(|| println!("{}", terminal::large_round(values, engine, round, &outcome)));
            match outcome {
                Ok(phases) => {
                    for (phase, measurement) in phases {
                        results.add(&phase.row(values), engine, measurement);
                    }
                }
                Err(error) => {
                    results.add_failure(&first_row, engine, error);
                    failed.push((values, engine));
                }
            }
            save(flags, results)?;
        }
    }
    bar.finish_and_clear();
    kinds.iter().for_each(|values| print!("{}", terminal::large_summary(*values, results)));
    Ok(())
}

/// Returns the rate of the fixed-rate puts. All measurements of a kind share the rate of the first.
fn offered_load(
    flags: &Flags,
    results: &Results,
    values: ValueKind,
    engine: &str,
    rate_peer: Option<&str>,
) -> OfferedLoad {
    if engine != "treering" && Some(engine) != rate_peer {
        return OfferedLoad::None;
    }
    match results.offered_per_sec(&Phase::FixedRate.row(values)).or(flags.put_rate) {
        Some(rate) => OfferedLoad::PutsPerSec(rate),
        None if Some(engine) == rate_peer => OfferedLoad::HalfOfOverwrite,
        None => OfferedLoad::None,
    }
}

fn run_large_round(
    flags: &Flags,
    values: ValueKind,
    engine: &str,
    round: usize,
    offered_load: OfferedLoad,
) -> BenchResult<Vec<(Phase, Measurement)>> {
    let directory = flags.dir.join(large::NAME);
    let request = Request::Large(large::Round {
        engine: engine.to_owned(),
        directory: directory.clone(),
        values,
        blob_threshold: flags.blob_min_bytes,
        keys: (flags.large_gb * 1e9 / values.bytes() as f64).ceil() as u64,
        read_secs: flags.secs,
        offered_load,
        fixed_rate_secs: flags.put_rate_secs,
        seed: seed(round),
    });
    remove_directory(&directory);
    // Otherwise the deletion of the previous database would compete with this engine's writes.
    machine::sync_file_system(&flags.dir)?;
    let outcome = child::run(&request);
    remove_directory(&directory);
    outcome
}

fn run_workload(flags: &Flags, workload: &Workload, results: &mut Results) -> BenchResult<()> {
    let names: Vec<&str> =
        engines_and_device(flags).filter(|name| workload.can_run(name)).collect();
    let is_long = workload.kind == Kind::OverwriteLong;
    let rounds = if is_long { flags.long_rounds } else { flags.rounds };
    let mut failed = Vec::new();
    let bar = progress_bar(rounds * names.len());
    for round in 0..rounds {
        for &engine in &names {
            bar.inc(1);
            if results.rounds(workload.name, engine).len() > round || failed.contains(&engine) {
                continue;
            }
            bar.set_message(format!("{} {engine}", workload.name));
            match run_round(flags, workload, engine, round) {
                Ok(measurement) => results.add(workload.name, engine, measurement),
                Err(error) => {
                    results.add_failure(workload.name, engine, error);
                    failed.push(engine);
                }
            }
            save(flags, results)?;
        }
    }
    bar.finish_and_clear();
    Ok(())
}

fn run_round(
    flags: &Flags,
    workload: &Workload,
    engine: &str,
    round: usize,
) -> BenchResult<Measurement> {
    let is_shared = workload.kind.needs_data() || workload.is_device();
    let directory = match is_shared {
        true => data_directory(flags, engine, workload.config, workload.kind.modifies_data()),
        false => flags.dir.join(format!("{engine}-new")),
    };
    let job = Job {
        engine: engine.to_owned(),
        config: workload.config,
        kind: workload.kind,
        threads: workload.threads,
        directory: directory.clone(),
        keys: match workload.config {
            Config::Cold => flags.cold_keys,
            Config::Defaults => flags.default_keys,
            _ => flags.keys,
        },
        secs: match workload.kind {
            Kind::OverwriteLong => flags.long_secs,
            Kind::OverwriteFixedRate { .. } | Kind::DevicePauses => {
                TAIL_LATENCY_SECS_FACTOR * flags.secs
            }
            _ => flags.secs,
        },
        seed: seed(round),
    };
    if workload.kind.needs_data() {
        load_once(&job, &directory)?;
    }
    if !is_shared {
        remove_directory(&directory);
    }
    let outcome = child::run(&Request::Single(job));
    if !is_shared {
        remove_directory(&directory);
    }
    outcome
}

fn data_directory(flags: &Flags, engine: &str, config: Config, modified: bool) -> PathBuf {
    let suffix = if modified { "-changing" } else { "" };
    flags.dir.join(format!("{engine}-{}{suffix}", config.name()))
}

/// Returns the path of the marker file, which records that `directory` was loaded completely.
fn marker_path(directory: &Path) -> PathBuf {
    directory.with_extension("loaded")
}

/// Loads the shared data set into `directory`, unless the marker file shows that it is already
/// there.
fn load_once(job: &Job, directory: &Path) -> BenchResult<()> {
    let marker = marker_path(directory);
    let expected = format!("{} keys\n", job.keys);
    if std::fs::read_to_string(&marker).is_ok_and(|found| found == expected) && directory.exists() {
        return Ok(());
    }
    remove_directory(directory);
    let load = Job { kind: Kind::Load, threads: 1, seed: 5, ..job.clone() };
    child::run::<Measurement>(&Request::Single(load))
        .map_err(|error| format!("failed to load the data set: {error}"))?;
    std::fs::write(&marker, expected).map_err(|error| format!("{}: {error}", marker.display()))
}

fn remove_data_sets(flags: &Flags) {
    for config in [Config::Tuned, Config::Cold, Config::Defaults] {
        for engine in engines_and_device(flags) {
            for modified in [false, true] {
                let directory = data_directory(flags, engine, config, modified);
                remove_directory(&directory);
                // The marker does not exist if no data was loaded.
                let _missing = std::fs::remove_file(marker_path(&directory));
            }
        }
    }
}

/// Deletes `directory` and its contents, if it exists.
fn remove_directory(directory: &Path) {
    // Errors are ignored: the directory may not exist, and leftovers stay visible under `--dir`.
    let _ = std::fs::remove_dir_all(directory);
}
