//! Benchmarks Treering, RocksDB and fjall on the same machine and the same data.
//!
//! The parent process runs the workloads in order. Each round of a workload runs every engine once
//! (A B C A B C ...), so that drift in the machine's speed affects all engines alike. Each
//! measurement runs in its own child process, which isolates its peak memory and CPU time. Results
//! are saved after every workload. See docs/benchmarks.md for usage.

mod allocator;
mod data;
mod device;
mod engines;
mod machine;
mod measure;
mod report;
mod workload;

use clap::Parser;
use indicatif::{ProgressBar, ProgressStyle};
use measure::{Job, run_in_child};
use report::Results;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;
use workload::{Config, Kind, Workload};

#[global_allocator]
static ALLOCATOR: allocator::SelectedAllocator = allocator::SelectedAllocator;

/// Benchmarks Treering, RocksDB and fjall on the same data, in interleaved rounds.
#[derive(Debug, Parser)]
#[command(version)]
struct Flags {
    /// Directory for the databases (about 15 GB); they are deleted at the end unless --keep is set
    #[arg(long, default_value = "compare-data")]
    dir: PathBuf,
    /// Number of rounds of each workload
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    /// Duration of each time-limited workload, in seconds
    #[arg(long, default_value_t = 3.0)]
    secs: f64,
    /// Duration of overwrite_long, in seconds
    #[arg(long, default_value_t = 120.0)]
    long_secs: f64,
    /// Number of rounds of overwrite_long
    #[arg(long, default_value_t = 5)]
    long_rounds: usize,
    /// Number of keys in the workloads whose data fits in the cache
    #[arg(long, default_value_t = 5_000_000)]
    keys: u64,
    /// Number of keys in the cold_* workloads, which have 400-byte values
    #[arg(long, default_value_t = 10_000_000)]
    cold_keys: u64,
    /// Number of keys in the default_* workloads
    #[arg(long, default_value_t = 1_000_000)]
    default_keys: u64,
    /// Engines to run, comma-separated
    #[arg(long, value_delimiter = ',', default_values_t = engines::NAMES.map(str::to_owned))]
    engines: Vec<String>,
    /// Run only workloads whose names contain one of these strings; =NAME matches exactly
    #[arg(long, alias = "rows", value_delimiter = ',')]
    workloads: Vec<String>,
    /// JSON results file, rewritten after every workload
    #[arg(long, default_value = "bench/results.json")]
    json: PathBuf,
    /// Markdown report to write
    #[arg(long, default_value = "docs/benchmarks-engine.md")]
    out: PathBuf,
    /// Directory for the charts
    #[arg(long, default_value = "bench/charts")]
    charts: PathBuf,
    /// Skip workloads that the results file already contains
    #[arg(long)]
    resume: bool,
    /// Regenerate the report and charts from the results file without running anything
    #[arg(long)]
    render: bool,
    /// Keep the databases for the next run
    #[arg(long)]
    keep: bool,
    /// Smoke test with fewer keys, fewer rounds and shorter runs; the figures are not meaningful
    #[arg(long)]
    quick: bool,
    /// Internal: run the given JSON job and print its measurement as JSON
    #[arg(long, hide = true)]
    child: Option<String>,
}

fn main() -> ExitCode {
    let mut flags = Flags::parse();
    if flags.quick {
        flags.keys /= 10;
        flags.cold_keys /= 10;
        flags.default_keys /= 10;
        flags.secs /= 3.0;
        flags.long_secs /= 10.0;
        flags.rounds = flags.rounds.min(2);
        flags.long_rounds = 1;
    }
    let result = match &flags.child {
        Some(job) => run_as_child(job),
        None => compare(&flags),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("compare: {error}");
            ExitCode::from(2)
        }
    }
}

fn run_as_child(job: &str) -> Result<(), String> {
    let job: Job = serde_json::from_str(job).map_err(|error| format!("--child: {error}"))?;
    let result = measure::run_job(&job)?;
    println!("{}", serde_json::to_string(&result).map_err(|error| error.to_string())?);
    Ok(())
}

fn compare(flags: &Flags) -> Result<(), String> {
    let workloads = workload::select(&flags.workloads)?;
    if let Some(unknown) = flags.engines.iter().find(|name| !engines::NAMES.contains(&&name[..])) {
        let known = engines::NAMES.join(", ");
        return Err(format!("--engines: unknown engine {unknown:?}; choose from {known}"));
    }
    if flags.rounds == 0 || flags.secs.is_nan() || flags.secs <= 0.0 || flags.keys < 1000 {
        return Err("--rounds and --secs must be positive, and --keys at least 1000".to_owned());
    }
    let mut results = match flags.resume || flags.render {
        true => Results::load(&flags.json)?,
        false => Results::default(),
    };
    if !flags.render {
        std::fs::create_dir_all(&flags.dir).map_err(|e| format!("{}: {e}", flags.dir.display()))?;
        results.record_run(&flags.dir, flags.rounds, flags.secs);
        for workload in &workloads {
            if flags.resume && results.contains(workload.name) {
                continue;
            }
            run_workload(flags, workload, &mut results);
            results.save(&flags.json)?;
            println!("{}", report::terminal::line(workload, &results));
        }
        if !flags.keep {
            for config in [Config::Tuned, Config::Cold, Config::Defaults] {
                for engine in flags.engines.iter().map(String::as_str).chain(["device"]) {
                    for modified in [false, true] {
                        let directory = data_directory(flags, engine, config, modified);
                        measure::remove_directory(&directory);
                        // The marker does not exist if no data was loaded.
                        let _missing = std::fs::remove_file(marker_path(&directory));
                    }
                }
            }
            // This fails, as intended, if the directory contains other files.
            let _not_empty = std::fs::remove_dir(&flags.dir);
        }
    }
    report::markdown::write(&results, &flags.out, &flags.charts)?;
    report::chart::write(&results, &flags.charts)?;
    println!("wrote {} and {}", flags.out.display(), flags.charts.display());
    Ok(())
}

/// Multiplier of `--secs` for workloads that measure tail latency, which needs more samples.
const TAIL_LATENCY_SECS_FACTOR: f64 = 10.0;

fn data_directory(flags: &Flags, engine: &str, config: Config, modified: bool) -> PathBuf {
    let suffix = if modified { "-changing" } else { "" };
    flags.dir.join(format!("{engine}-{}{suffix}", config.name()))
}

fn key_count(flags: &Flags, config: Config) -> u64 {
    match config {
        Config::Tuned => flags.keys,
        Config::Cold => flags.cold_keys,
        Config::Defaults => flags.default_keys,
    }
}

/// Runs all rounds of `workload`. If an engine fails, its error is recorded for the report and its
/// remaining rounds are skipped.
fn run_workload(flags: &Flags, workload: &Workload, results: &mut Results) {
    results.remove(workload.name);
    let names = flags.engines.iter().map(String::as_str).chain(["device"]);
    let mut names: Vec<&str> = names.filter(|name| workload.can_run(name)).collect();
    let is_long = workload.kind == Kind::OverwriteLong;
    let rounds = if is_long { flags.long_rounds } else { flags.rounds };
    let bar = ProgressBar::new((rounds * names.len()) as u64);
    let style = ProgressStyle::with_template("{spinner} {msg} {bar:30} {pos}/{len} {elapsed}");
    bar.set_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()));
    bar.enable_steady_tick(Duration::from_millis(200));
    for round in 0..rounds {
        names.retain(|engine| {
            bar.set_message(format!("{} {engine}", workload.name));
            let outcome = run_round(flags, workload, engine, round);
            bar.inc(1);
            match outcome {
                Ok(measurement) => {
                    results.add(workload.name, engine, measurement);
                    true
                }
                Err(error) => {
                    results.add_failure(workload.name, engine, error);
                    false
                }
            }
        });
    }
    bar.finish_and_clear();
}

fn run_round(
    flags: &Flags,
    workload: &Workload,
    engine: &str,
    round: usize,
) -> Result<measure::Measurement, String> {
    let keys = key_count(flags, workload.config);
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
        keys,
        secs: match workload.kind {
            Kind::OverwriteLong => flags.long_secs,
            Kind::OverwriteFixedRate { .. } | Kind::DevicePauses => {
                TAIL_LATENCY_SECS_FACTOR * flags.secs
            }
            _ => flags.secs,
        },
        seed: 1000 * round as u64 + 17,
    };
    if workload.kind.needs_data() {
        load_once(&job, &directory)?;
    }
    if !is_shared {
        measure::remove_directory(&directory);
    }
    let outcome = run_in_child(&job);
    if !is_shared {
        measure::remove_directory(&directory);
    }
    outcome
}

/// Returns the path of the marker file, which records that `directory` was loaded completely.
fn marker_path(directory: &Path) -> PathBuf {
    directory.with_extension("loaded")
}

/// Loads the shared data set into `directory`, unless the marker file shows that it is already
/// there.
fn load_once(job: &Job, directory: &Path) -> Result<(), String> {
    let marker = marker_path(directory);
    let expected = format!("{} keys\n", job.keys);
    if std::fs::read_to_string(&marker).is_ok_and(|found| found == expected) && directory.exists() {
        return Ok(());
    }
    measure::remove_directory(directory);
    let load = Job { kind: Kind::Load, threads: 1, seed: 5, ..job.clone() };
    run_in_child(&load).map_err(|error| format!("failed to load the data set: {error}"))?;
    std::fs::write(&marker, expected).map_err(|error| format!("{}: {error}", marker.display()))
}
