//! Benchmarks Treering, RocksDB and fjall on the same machine and the same data.
//!
//! `schedule` runs interleaved rounds of the workloads, `child` isolates each measurement in its
//! own process, and `report` stores and prints the results. See docs/benchmarks/engine.md for
//! usage.

mod allocator;
mod child;
mod data;
mod device;
mod engines;
mod json;
mod large;
mod machine;
mod measure;
mod report;
mod schedule;
mod workload;

use clap::Parser;
use report::{Results, Run};
use std::path::PathBuf;
use std::process::ExitCode;
use workload::BlobThreshold;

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
    /// Value sizes of large_values, comma-separated
    #[arg(long, value_delimiter = ',', default_values_t = [1000, 4000, 10_000])]
    value_bytes: Vec<usize>,
    /// Gigabytes of values that large_values and json_values fill, and then overwrite, at each size
    #[arg(long, default_value_t = 4.0)]
    large_gb: f64,
    /// Treering's value separation threshold in large_values: a size in bytes, off or default
    #[arg(long, default_value = "default")]
    blob_min_bytes: BlobThreshold,
    /// Puts per second in the fixed-rate phase of large_values, unless results that are kept have a
    /// rate already [default: half of RocksDB's overwrite rate, or of BlobDB's without RocksDB]
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=100_000_000))]
    put_rate: Option<u64>,
    /// Duration of the fixed-rate phase of large_values, in seconds
    #[arg(long, default_value_t = 10.0)]
    put_rate_secs: f64,
    /// Engines to run, comma-separated; blobdb and fjall_kv run only large_values and json_values
    #[arg(long, value_delimiter = ',', default_values_t = engines::ALL_NAMES.map(str::to_owned))]
    engines: Vec<String>,
    /// Run only workloads whose names contain one of these strings; =NAME matches exactly
    #[arg(long, alias = "rows", value_delimiter = ',')]
    workloads: Vec<String>,
    /// JSON results file, updated after every measurement; it keeps the results of the workloads
    /// and engines that this run leaves out
    #[arg(long, default_value = "bench/results.json")]
    json: PathBuf,
    /// Run only the rounds that the results file lacks
    #[arg(long)]
    resume: bool,
    /// Only print the results: do not read or write the results file
    #[arg(long, conflicts_with = "resume")]
    no_save: bool,
    /// Keep the shared data sets for the next run
    #[arg(long)]
    keep: bool,
    /// Smoke test with fewer keys, fewer rounds and shorter runs; the figures are not meaningful
    #[arg(long)]
    quick: bool,
    /// Internal: run the given JSON request and print its result as JSON
    #[arg(long, hide = true)]
    child: Option<String>,
}

fn main() -> ExitCode {
    let mut flags = Flags::parse();
    if flags.quick {
        flags.keys /= 10;
        flags.cold_keys /= 10;
        flags.default_keys /= 10;
        flags.large_gb /= 10.0;
        flags.secs /= 3.0;
        flags.put_rate_secs /= 10.0;
        flags.long_secs /= 10.0;
        flags.rounds = flags.rounds.min(2);
        flags.long_rounds = 1;
    }
    let result = match &flags.child {
        Some(request) => child::serve(request),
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

fn check(flags: &Flags) -> Result<(), String> {
    let is_unknown = |name: &&String| !engines::ALL_NAMES.contains(&name.as_str());
    if let Some(unknown) = flags.engines.iter().find(is_unknown) {
        let known = engines::ALL_NAMES.join(", ");
        return Err(format!("--engines: unknown engine {unknown:?}; choose from {known}"));
    }
    if flags.rounds == 0 || flags.keys < 1000 {
        return Err("--rounds must be positive, and --keys at least 1000".to_owned());
    }
    let amounts = [
        ("--secs", flags.secs),
        ("--long-secs", flags.long_secs),
        ("--put-rate-secs", flags.put_rate_secs),
        ("--large-gb", flags.large_gb),
    ];
    if let Some((flag, value)) = amounts.iter().find(|(_, value)| !(*value > 0.0 && *value <= 1e6))
    {
        return Err(format!("{flag}: got {value}, but it must be above 0 and at most 1000000"));
    }
    let max = data::VALUE_BYTES_MAX;
    match flags.value_bytes.iter().find(|bytes| !(1..=max).contains(bytes)) {
        Some(bytes) => Err(format!("--value-bytes: got {bytes}, but it must be from 1 to {max}")),
        None => Ok(()),
    }
}

fn compare(flags: &Flags) -> Result<(), String> {
    let selection = workload::select(&flags.workloads)?;
    check(flags)?;
    let mut results = match flags.resume || (!flags.no_save && flags.json.exists()) {
        true => Results::load(&flags.json)?,
        false => Results::default(),
    };
    std::fs::create_dir_all(&flags.dir).map_err(|e| format!("{}: {e}", flags.dir.display()))?;
    results.start_run(Run::current(&flags.dir, flags.rounds, flags.secs));
    schedule::run(flags, &selection, &mut results)?;
    if !flags.no_save {
        println!("wrote {}; bench/pages/render.py updates the manual", flags.json.display());
    }
    Ok(())
}
