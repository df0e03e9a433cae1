//! The top level of a run. It opens the database, executes the benchmark list and prints the
//! results in RocksDB's format.

use crate::benchmarks::{BenchmarkParams, Effect, ListEntry, Threading};
use crate::engine::{self, DirectoryState, Engine, ErrorMessage, WriteOptions};
use crate::flags::Settings;
use crate::generate::value::ValueBuffer;
use crate::rate::RateLimiter;
use crate::report::engine_stats::{self, StatsFormatter};
use crate::report::json::JsonReport;
use crate::report::repeats::Repeats;
use crate::report::result::BenchmarkResult;
use crate::report::thread_stats::{ReportOptions, SharedCount, ThreadStats};
use crate::report::{csv, header, local_time, memory};
use crate::verify::{self, Run};
use crate::workload::{self, Context, SharedState, Worker};
use std::fs::File;
use std::io::{IsTerminal, Write};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Barrier, Mutex, mpsc};
use std::time::{Duration, Instant};

/// Operations between clock checks for `--stats_interval_seconds`, as in RocksDB.
const INTERVAL_CHECK_OPERATIONS: u64 = 1000;
/// The initial rate limit of `mixgraph` with `--sine_mix_rate`, as in RocksDB.
const SINE_START_RATE: f64 = 1e6;

/// The state of a `db_bench` invocation.
struct Session<'a> {
    settings: &'a Settings,
    engine: Option<Engine>,
    threads_started: u64,
    stats_formatter: Mutex<StatsFormatter>,
    /// Number of write calls since the database was opened or its statistics were reset.
    writes: u64,
    json_report: Option<JsonReport>,
    /// The benchmark runs that this process has completed, for `verify` and `verify_hint`.
    runs: Vec<Run>,
    /// Whether `runs` accounts for all data in the database.
    has_full_history: bool,
}

/// Runs all benchmarks in `settings`.
///
/// # Errors
/// Returns a one-line message that names the flag, benchmark or file that failed.
pub(crate) fn run(settings: &Settings) -> Result<(), ErrorMessage> {
    engine::validate_options(&settings.engine)?;
    let json_path = Path::new(&settings.flags.json);
    let json_file = match settings.flags.json.as_str() {
        "" => None,
        path => Some(File::create(path).map_err(|error| format!("--json={path}: {error}"))?),
    };
    if settings.flags.seed == 0 {
        println!("Set seed to {} because --seed was 0", settings.seed);
    }
    let is_empty = prepare_directory(settings)?;
    let date = local_time::date();
    let mut session = Session {
        settings,
        engine: None,
        threads_started: 0,
        stats_formatter: Mutex::default(),
        writes: 0,
        json_report: json_file.as_ref().map(|_| JsonReport::new()),
        runs: Vec::new(),
        has_full_history: is_empty,
    };
    session.open()?;
    eprintln!("{}", header::environment_text());
    for note in &settings.notes {
        eprintln!("{note}");
    }
    let backend = session.engine()?.stats().io_backend;
    println!("{}", header::text(settings, &backend));
    for entry in &settings.entries {
        session.run_entry(entry).map_err(|error| format!("{}: {error}", entry.benchmark.name))?;
    }
    session.finish(json_file.map(|file| (file, json_path, date.as_str())))
}

/// Checks the database directory and destroys an existing database if the settings require it.
/// Returns true if the directory now contains no database.
fn prepare_directory(settings: &Settings) -> Result<bool, ErrorMessage> {
    match engine::inspect_directory(&settings.directory)? {
        DirectoryState::Empty => Ok(true),
        DirectoryState::Database if settings.keep_database => Ok(false),
        DirectoryState::Database if settings.may_destroy => {
            engine::destroy(&settings.directory)?;
            Ok(true)
        }
        DirectoryState::Database => Err(format!(
            "--db={}: contains a database, and --benchmarks has no fill benchmark; \
             pass --use_existing_db=1 to use it or --use_existing_db=0 to destroy it",
            settings.directory.display()
        )),
    }
}

impl Session<'_> {
    fn engine(&self) -> Result<&Engine, ErrorMessage> {
        self.engine.as_ref().ok_or_else(|| "the database is not open".to_owned())
    }

    fn open(&mut self) -> Result<(), ErrorMessage> {
        let start = Instant::now();
        self.engine = Some(Engine::open(self.settings)?);
        crate::report::info_log::write(&self.settings.directory)?;
        if self.settings.flags.report_open_timing {
            println!("OpenDb:     {} milliseconds", start.elapsed().as_secs_f64() * 1e3);
        }
        if let Ok(mut formatter) = self.stats_formatter.lock() {
            formatter.reset();
        }
        self.writes = 0;
        Ok(())
    }

    /// Runs one entry of the benchmark list, including its warm-ups and repeats.
    fn run_entry(&mut self, entry: &ListEntry) -> Result<(), ErrorMessage> {
        if entry.benchmark.effect == Effect::Fills {
            if self.settings.keep_database {
                println!("{:<12} : skipped (--use_existing_db is true)", entry.benchmark.name);
                return Ok(());
            }
            if let Some(engine) = self.engine.take() {
                engine.close()?;
            }
            engine::destroy(&self.settings.directory)?;
            self.open()?;
            self.has_full_history = true;
        }
        if entry.benchmark.threading == Threading::Command {
            return self.run_command(entry.benchmark.name);
        }
        println!("DB path: [{}]", self.settings.directory.display());
        let name = entry.benchmark.name;
        if entry.warmups > 0 {
            println!("Warming up benchmark by running {} times", entry.warmups);
        }
        for i in 0..entry.warmups {
            self.run_benchmark(entry, i, true)?;
        }
        if entry.repeats > 1 {
            println!("Running benchmark for {} times", entry.repeats);
        }
        let mut repeats = Repeats::default();
        for i in 0..entry.repeats {
            let result = self.run_benchmark(entry, i, false)?;
            repeats.add(result.operations_per_second(), result.megabytes_per_second());
            let line = match self.settings.flags.confidence_interval_only {
                true => repeats.confidence_line(name),
                false => repeats.running_average_line(name),
            };
            print_if_some(line);
        }
        print_if_some(repeats.summary(name));
        Ok(())
    }

    fn run_command(&mut self, name: &str) -> Result<(), ErrorMessage> {
        let engine = self.engine()?;
        match name {
            "flush" => {
                engine.flush()?;
                println!("flush memtable");
            }
            "waitforcompaction" => {
                let directory = self.settings.directory.display();
                println!("waitforcompaction({directory}): started");
                engine.wait_for_compactions()?;
                println!("waitforcompaction({directory}): finished");
            }
            "stats" => {
                println!("\n{}", self.stats_formatter()?);
                println!("{}", memory::line(self.settings.engine.memory_limit));
            }
            "levelstats" => println!("\n{}", engine_stats::level_text(&engine.stats())),
            "memstats" => {
                println!("{}", engine_stats::memory_text(&engine.stats()));
                println!("{}", memory::line(self.settings.engine.memory_limit));
            }
            "resetstats" => {
                engine.reset_stats();
                self.writes = 0;
                if let Ok(mut formatter) = self.stats_formatter.lock() {
                    formatter.reset();
                }
            }
            "verify" => self.verify()?,
            _ => return Err("command is not implemented".to_owned()),
        }
        Ok(())
    }

    fn stats_formatter(&self) -> Result<String, ErrorMessage> {
        let stats = self.engine()?.stats();
        let mut formatter = self.stats_formatter.lock().map_err(|error| error.to_string())?;
        Ok(formatter.format(&stats, self.writes))
    }

    fn verify(&mut self) -> Result<(), ErrorMessage> {
        let start = Instant::now();
        let mut runs: Vec<Run> = Vec::new();
        for entries in self.settings.previous_lists.iter().flatten() {
            runs.extend(verify::plan_runs(self.settings, entries));
        }
        runs.extend(self.runs.iter().cloned());
        let has_history = self.has_full_history || self.settings.previous_lists.is_some();
        let report = verify::verify(self.settings, self.engine()?, has_history.then_some(&runs))?;
        let seconds = start.elapsed().as_secs_f64();
        println!(
            "verify       : {} keys, {:.1} MB in {seconds:.3} seconds, checksums valid, {} gets \
             match the scan; {}",
            report.keys,
            report.bytes as f64 / 1048576.0,
            report.gets,
            report.checked
        );
        if let Some(json_report) = &mut self.json_report {
            json_report.add_check("verify", seconds, report.to_json());
        }
        Ok(())
    }

    /// Runs a benchmark once and prints its result line.
    fn run_benchmark(
        &mut self,
        entry: &ListEntry,
        run_index: u32,
        is_warmup: bool,
    ) -> Result<BenchmarkResult, ErrorMessage> {
        let params = BenchmarkParams::new(&self.settings.flags, entry.benchmark);
        let first_thread = self.threads_started;
        self.threads_started += params.threads as u64;
        let (result, keys_written) = self.run_threads(entry, params, first_thread)?;
        self.writes += result.writes;
        self.runs.push(Run {
            benchmark: entry.benchmark,
            params,
            first_thread,
            is_fresh: entry.benchmark.effect == Effect::Fills
                && run_index == 0
                && (is_warmup || entry.warmups == 0),
            keys_written,
            is_interrupted: false,
        });
        let name = entry.benchmark.name;
        println!("{}", result.text(name, self.settings.flags.histogram));
        if let Some(json_report) = &mut self.json_report {
            json_report.add(name, run_index, is_warmup, params.threads, &result);
        }
        Ok(result)
    }

    /// Runs the threads of a benchmark. Returns the merged result and the number of keys that each
    /// thread wrote.
    fn run_threads(
        &self,
        entry: &ListEntry,
        params: BenchmarkParams,
        first_thread: u64,
    ) -> Result<(BenchmarkResult, Vec<u64>), ErrorMessage> {
        let settings = self.settings;
        let flags = &settings.flags;
        let has_background = entry.benchmark.threading == Threading::ThreadsAndBackground;
        let shared = SharedState {
            foreground_count: AtomicUsize::new(params.threads - usize::from(has_background)),
            stop: AtomicBool::new(false),
            read_limiter: create_rate_limiter(settings, entry, flags.benchmark_read_rate_limit),
            write_limiter: create_rate_limiter(settings, entry, flags.benchmark_write_rate_limit),
        };
        let context = Context {
            settings,
            engine: self.engine()?,
            params,
            write_options: WriteOptions::new(params.sync, flags.disable_wal),
            value_buffer: ValueBuffer::new(
                flags.compression_ratio,
                workload::value_size(settings, &params).max(),
            ),
            shared: &shared,
        };
        let print_stats = || {
            if let Ok(text) = self.stats_formatter() {
                eprint!("{text}");
            }
        };
        let report_options = self.report_options(&print_stats);
        let reporter = match flags.report_interval_seconds {
            0 => None,
            seconds => {
                let file = csv::create(Path::new(&flags.report_file))?;
                Some((file, Duration::from_secs(seconds as u64)))
            }
        };
        let counts: Vec<SharedCount> =
            (0..params.threads).map(|_| SharedCount::default()).collect();
        let has_csv_reporter = reporter.is_some();
        let barrier = Barrier::new(params.threads);
        let run_thread = |id: usize| {
            barrier.wait();
            let count = has_csv_reporter.then(|| &counts[id]);
            let stats = ThreadStats::start(id, report_options, count);
            let seed = settings.seed.wrapping_add(first_thread + 1 + id as u64);
            let mut worker = Worker { id, seed, stats };
            let result = workload::run(entry.benchmark.name, &context, &mut worker);
            worker.stats.stop();
            if result.is_err() {
                shared.stop.store(true, Ordering::Relaxed);
            }
            if !(has_background && id == 0) {
                shared.foreground_count.fetch_sub(1, Ordering::Relaxed);
            }
            result.map(|()| worker.stats)
        };
        let results: Vec<Result<ThreadStats<'_>, ErrorMessage>> = std::thread::scope(|scope| {
            let (stop, stop_receiver) = mpsc::channel();
            if let Some((file, interval)) = reporter {
                let counts = &counts;
                scope.spawn(move || csv::report(file, interval, counts, &stop_receiver));
            }
            let run_thread = &run_thread;
            let threads: Vec<_> =
                (0..params.threads).map(|id| scope.spawn(move || run_thread(id))).collect();
            let results = threads.into_iter().map(|thread| {
                thread.join().unwrap_or_else(|_| Err("a benchmark thread panicked".to_owned()))
            });
            let results = results.collect();
            drop(stop);
            results
        });
        let threads =
            results.into_iter().collect::<Result<Vec<ThreadStats<'_>>, ErrorMessage>>()?;
        let keys_written = threads.iter().map(|thread| thread.keys_written).collect();
        Ok((BenchmarkResult::merge(&threads), keys_written))
    }

    fn report_options<'a>(&self, print_stats: &'a (dyn Fn() + Sync)) -> ReportOptions<'a> {
        let flags = &self.settings.flags;
        let interval = match (flags.stats_interval_seconds, flags.stats_interval) {
            (1.., _) => Some(INTERVAL_CHECK_OPERATIONS),
            (_, 0) => None,
            (_, operations) => Some(operations as u64),
        };
        ReportOptions {
            records_latencies: flags.histogram || self.json_report.is_some(),
            records_nanos: self.json_report.is_some(),
            slow_micros: flags.slow_usecs,
            interval: interval.filter(|_| flags.progress_reports),
            interval_seconds: flags.stats_interval_seconds as u64,
            shows_progress: flags.progress_reports && std::io::stderr().is_terminal(),
            on_status_line: (flags.stats_per_interval > 0).then_some(print_stats),
        }
    }

    fn finish(mut self, json: Option<(File, &Path, &str)>) -> Result<(), ErrorMessage> {
        let stats = self.engine()?.stats();
        if self.settings.flags.statistics {
            println!("{}", engine_stats::counters_text(&stats));
        }
        println!("{}", memory::line(self.settings.engine.memory_limit));
        if let Some(hint) = self.verify_hint() {
            eprintln!("{hint}");
        }
        if let Some(engine) = self.engine.take() {
            engine.close()?;
        }
        if let (Some((mut file, path, date)), Some(json_report)) = (json, self.json_report.take()) {
            let json_report = json_report.finish(self.settings, date, &stats);
            writeln!(file, "{json_report:#}")
                .map_err(|error| format!("--json={}: {error}", path.display()))?;
        }
        Ok(())
    }

    /// Returns the flags with which a later process can verify every value. Returns `None` unless
    /// this process wrote all the data and its runs can be described by `--verify_benchmarks`.
    fn verify_hint(&self) -> Option<String> {
        let settings = self.settings;
        let list: Option<Vec<String>> = settings
            .entries
            .iter()
            .filter(|entry| entry.benchmark.threading != Threading::Command)
            .map(|entry| self.hint_entry(entry))
            .collect();
        let has_writes =
            settings.entries.iter().any(|entry| entry.benchmark.effect != Effect::Reads);
        let list =
            list.filter(|_| has_writes && self.has_full_history && !settings.keep_database)?;
        let (seed, list) = (settings.seed, list.join(","));
        Some(format!(
            "To verify every value in a later process, pass the same flags and: \
             --use_existing_db=1 --benchmarks=verify --seed={seed} --verify_benchmarks={list}"
        ))
    }

    fn hint_entry(&self, entry: &ListEntry) -> Option<String> {
        let name = entry.benchmark.name;
        let runs = || self.runs.iter().filter(|run| std::ptr::eq(run.benchmark, entry.benchmark));
        let has_unknown_write_count = |run: &Run| {
            Run { keys_written: Vec::new(), ..run.clone() }.has_unknown_write_count(self.settings)
        };
        let run_count = entry.repeats + entry.warmups;
        if !runs().any(has_unknown_write_count) {
            // Replay depends only on the total number of runs, so warm-ups count as repeats.
            return Some(if run_count == 1 {
                name.to_owned()
            } else {
                format!("{name}[X{run_count}]")
            });
        }
        // Each run has its own write counts, and this hint can describe only one. Give no hint if
        // the benchmark ran more than once.
        let mut runs = runs();
        let run = runs.next().filter(|_| run_count == 1 && runs.next().is_none())?;
        let keys_written: Vec<String> =
            run.keys_written[..run.writer_count()].iter().map(u64::to_string).collect();
        Some(format!("{name}[N{}]", keys_written.join("+")))
    }
}

fn create_rate_limiter(
    settings: &Settings,
    entry: &ListEntry,
    per_second: u64,
) -> Option<RateLimiter> {
    match per_second {
        0 if settings.sine_rate.is_some() && entry.benchmark.name == "mixgraph" => {
            Some(RateLimiter::new(SINE_START_RATE))
        }
        0 => None,
        per_second => Some(RateLimiter::new(per_second as f64)),
    }
}

fn print_if_some(line: Option<String>) {
    if let Some(line) = line {
        println!("{line}");
    }
}
