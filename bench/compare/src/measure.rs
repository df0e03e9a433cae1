//! Takes one measurement: one round of one workload on one engine.

use crate::data::{KEY_BYTES, Random, Sink, Values, key_for, missing_key_for};
use crate::device;
use crate::engines::{self, BenchResult, Engine};
use crate::machine;
use crate::workload::{Config, Deletion, Kind};
use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Workloads with fast operations time only one operation in this many, because reading the clock
/// twice costs 50 ns.
const SAMPLE_INTERVAL: u64 = 16;
/// Time limit of workloads that otherwise run a fixed number of operations.
const FIXED_COUNT_DURATION_MAX: Duration = Duration::from_secs(60);
/// Number of keys in the `seekfirst*` workloads.
const SEEK_FIRST_KEYS: u64 = 2_000_000;
/// Higher latencies are clamped to this value.
const LATENCY_MAX_NANOS: u64 = 60_000_000_000;

/// The parameters of one measurement, passed to the child process as JSON.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct Job {
    pub(crate) engine: String,
    pub(crate) config: Config,
    pub(crate) kind: Kind,
    pub(crate) threads: usize,
    pub(crate) directory: PathBuf,
    pub(crate) keys: u64,
    pub(crate) secs: f64,
    pub(crate) seed: u64,
}

impl Job {
    fn entry_bytes(&self) -> u64 {
        (KEY_BYTES + self.config.values().bytes()) as u64
    }
}

/// Latency percentiles in nanoseconds.
#[derive(Clone, Copy, Debug, Default, Deserialize, PartialEq, Serialize)]
pub(crate) struct Latency {
    pub(crate) p50: u64,
    pub(crate) p99: u64,
    pub(crate) p999: u64,
    pub(crate) p9999: u64,
    pub(crate) max: u64,
    /// The sampling interval: one operation in `stride` was timed.
    pub(crate) stride: u64,
}

/// The result of one round. It is stored in the results file, so the JSON names must not change.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(crate) struct Measurement {
    pub(crate) ops: u64,
    pub(crate) secs: f64,
    pub(crate) found: u64,
    /// Number of puts by the background writer in `readwhilewriting`.
    #[serde(rename = "writes_beside")]
    pub(crate) background_writes: u64,
    pub(crate) latency: Latency,
    pub(crate) cpu_secs: f64,
    /// Bytes that the process wrote to storage during the workload.
    pub(crate) written_bytes: u64,
    /// Bytes of keys and values passed to the engine.
    pub(crate) user_bytes: u64,
    /// Disk usage after closing the database. Measured only in `overwrite_long`, otherwise 0. The
    /// large-value suite measures it after settling, while the database is open.
    pub(crate) disk_bytes: u64,
    /// Uncompressed size of the live keys and values. Measured together with `disk_bytes`.
    pub(crate) live_bytes: u64,
    /// Peak resident set size of the process.
    pub(crate) rss_bytes: u64,
    /// The offered load of a fixed-rate workload, otherwise 0.
    #[serde(default)]
    pub(crate) offered_per_sec: u64,
    /// Index of the run that took this measurement, in `Results::runs`.
    #[serde(default)]
    pub(crate) run: usize,
}

impl Measurement {
    pub(crate) fn ops_per_sec(&self) -> f64 {
        self.ops as f64 / self.secs.max(1e-9)
    }
}

/// The counters and latency histogram of one benchmark thread.
struct ThreadStats {
    ops: u64,
    found: u64,
    latency: Histogram<u64>,
    stride: u64,
    sink: Sink,
}

impl ThreadStats {
    fn new(stride: u64) -> ThreadStats {
        let latency = Histogram::new_with_bounds(1, LATENCY_MAX_NANOS, 3);
        ThreadStats {
            ops: 0,
            found: 0,
            latency: latency.expect("the histogram bounds and precision are valid"),
            stride,
            sink: Sink::default(),
        }
    }

    /// Runs `operation`, counts it as `count` operations, and times it if it is sampled.
    #[inline]
    fn run<T>(&mut self, count: u64, operation: impl FnOnce(&mut Sink) -> T) -> T {
        let is_sampled = (self.ops / count.max(1)).is_multiple_of(self.stride);
        self.ops += count;
        if !is_sampled {
            return operation(&mut self.sink);
        }
        let started = Instant::now();
        let result = operation(&mut self.sink);
        self.latency.saturating_record(started.elapsed().as_nanos() as u64);
        result
    }
}

/// Runs `job` in the current process.
///
/// # Errors
/// Returns the first engine or system error.
pub(crate) fn run_job(job: &Job) -> BenchResult<Measurement> {
    match job.kind {
        Kind::DeviceRead { depth } => return device::reads(&job.directory, depth, job.secs),
        Kind::DeviceSync => return device::syncs(&job.directory, job.secs),
        Kind::DevicePauses => return device::pauses(&job.directory, job.secs),
        _ => {}
    }
    let engine = engines::open(&job.engine, &job.directory, job.config)?;
    prepare(&*engine, job)?;
    let written_before = engine.written_bytes();
    let mut result = measure(&*engine, job, "workload")?;
    let is_long = job.kind == Kind::OverwriteLong;
    if is_long || job.kind == Kind::Load {
        engine.flush_and_wait()?;
    }
    if is_long {
        result.written_bytes = engine.written_bytes() - written_before;
        result.rss_bytes = machine::peak_rss_bytes();
        let mut sink = Sink::default();
        result.live_bytes = engine.scan(false, &mut sink, &mut || true)? * job.entry_bytes();
        sink.finish();
    }
    engine.check_cache_size()?;
    engine.close()?;
    if is_long {
        result.disk_bytes = machine::allocated_bytes(&job.directory)?;
    }
    Ok(result)
}

/// Runs and measures the operations of `job` on an open engine. The threads are named
/// `thread_name`, by which a profiler can select them.
///
/// # Errors
/// Returns the first engine or system error.
pub(crate) fn measure(
    engine: &dyn Engine,
    job: &Job,
    thread_name: &str,
) -> BenchResult<Measurement> {
    let written_before = engine.written_bytes();
    let cpu_before = machine::cpu_secs();
    let started = Instant::now();
    let stop = AtomicBool::new(false);
    let background_writes = AtomicU64::new(0);
    let (thread_stats, secs) = std::thread::scope(|scope| {
        let writer = (job.kind == Kind::ReadWhileWriting)
            .then(|| scope.spawn(|| write_in_background(engine, job, &stop, &background_writes)));
        let spawn = |thread| {
            std::thread::Builder::new()
                .name(thread_name.to_owned())
                .spawn_scoped(scope, move || run_thread(engine, job, thread))
                .map_err(|error| format!("failed to start a thread: {error}"))
        };
        let threads: Vec<_> = (0..job.threads).map(spawn).collect();
        let thread_stats: Vec<BenchResult<ThreadStats>> =
            threads.into_iter().map(|thread| thread.and_then(join)).collect();
        let secs = started.elapsed().as_secs_f64();
        stop.store(true, Ordering::Relaxed);
        let writer_result = writer.map_or(Ok(()), join);
        let thread_stats: BenchResult<Vec<ThreadStats>> = thread_stats.into_iter().collect();
        writer_result.and(thread_stats).map(|thread_stats| (thread_stats, secs))
    })?;
    let mut result = merge_stats(thread_stats, secs);
    result.cpu_secs = machine::cpu_secs() - cpu_before;
    result.background_writes = background_writes.load(Ordering::Relaxed);
    if matches!(
        job.kind,
        Kind::Load
            | Kind::Fill { .. }
            | Kind::Overwrite
            | Kind::OverwriteLong
            | Kind::OverwriteFixedRate { .. }
            | Kind::OverwriteSync
    ) {
        result.user_bytes = result.ops * job.entry_bytes();
    }
    if let Kind::OverwriteFixedRate { per_sec } = job.kind {
        result.offered_per_sec = per_sec;
    }
    result.rss_bytes = machine::peak_rss_bytes();
    result.written_bytes = engine.written_bytes() - written_before;
    Ok(result)
}

fn join<T>(thread: std::thread::ScopedJoinHandle<'_, BenchResult<T>>) -> BenchResult<T> {
    thread.join().unwrap_or_else(|_| Err("a thread panicked".to_owned()))
}

fn merge_stats(thread_stats: Vec<ThreadStats>, secs: f64) -> Measurement {
    let mut result = Measurement { secs, ..Measurement::default() };
    let mut all = ThreadStats::new(1).latency;
    for stats in thread_stats {
        result.ops += stats.ops;
        result.found += stats.found;
        result.latency.stride = stats.stride;
        // This cannot fail, because all histograms have the same bounds.
        let _ = all.add(&stats.latency);
        stats.sink.finish();
    }
    let at = |quantile: f64| all.value_at_quantile(quantile);
    result.latency = Latency {
        p50: at(0.5),
        p99: at(0.99),
        p999: at(0.999),
        p9999: at(0.9999),
        max: all.max(),
        stride: result.latency.stride,
    };
    result
}

/// Loads data or warms up the engine before the measurement starts.
fn prepare(engine: &dyn Engine, job: &Job) -> BenchResult<()> {
    let mut sink = Sink::default();
    match job.kind {
        Kind::OverwriteLong => {
            let load = Job { kind: Kind::Load, ..job.clone() };
            run_thread(engine, &load, 0)?;
        }
        Kind::Overwrite | Kind::OverwriteFixedRate { .. } => {}
        Kind::SeekFirst { deletion } => delete_half(engine, job, deletion)?,
        _ if !job.kind.needs_data() => {}
        _ if job.config == Config::Cold => {
            // Read for 1 s so that the engine opens its table files.
            let mut random = Random::scrambled(job.seed ^ 0xc01d);
            let until = Instant::now() + Duration::from_secs(1);
            while Instant::now() < until {
                engine.get(&key_for(random.below(job.keys)), &mut sink)?;
            }
        }
        _ => {
            // Fill the block cache with as much of the data as fits.
            engine.scan(false, &mut sink, &mut || true)?;
            let mut random = Random::scrambled(job.seed ^ 0xaa);
            for _ in 0..job.keys / 5 {
                engine.get(&key_for(random.below(job.keys)), &mut sink)?;
            }
        }
    }
    sink.finish();
    Ok(())
}

/// Writes `SEEK_FIRST_KEYS` keys in order, then deletes the first half as `deletion` specifies.
fn delete_half(engine: &dyn Engine, job: &Job, deletion: Deletion) -> BenchResult<()> {
    let mut values = Values::new(job.config.values());
    for number in 0..SEEK_FIRST_KEYS {
        engine.put(&key_for(number), values.next(), false)?;
    }
    engine.flush_and_wait()?;
    let half = SEEK_FIRST_KEYS / 2;
    match deletion {
        Deletion::None => {}
        Deletion::Range => engine.delete_range(&key_for(0), &key_for(half))?,
        Deletion::Point | Deletion::PointCompacted => {
            (0..half).try_for_each(|number| engine.delete(&key_for(number)))?;
        }
    }
    if deletion == Deletion::PointCompacted {
        engine.flush_and_wait()?;
    }
    Ok(())
}

fn write_in_background(
    engine: &dyn Engine,
    job: &Job,
    stop: &AtomicBool,
    count: &AtomicU64,
) -> BenchResult<()> {
    let mut random = Random::scrambled(job.seed ^ 0x77);
    let mut values = Values::new(job.config.values());
    while !stop.load(Ordering::Relaxed) {
        engine.put(&key_for(random.below(job.keys)), values.next(), false)?;
        count.fetch_add(1, Ordering::Relaxed);
    }
    Ok(())
}

/// Returns the generator from which `thread` draws one key number per operation.
pub(crate) fn key_generator(job: &Job, thread: usize) -> Random {
    Random::scrambled(job.seed + 1 + thread as u64)
}

/// Runs one thread's share of the measured operations.
fn run_thread(engine: &dyn Engine, job: &Job, thread: usize) -> BenchResult<ThreadStats> {
    let time_every_op = job.config == Config::Cold
        || matches!(
            job.kind,
            Kind::OverwriteLong
                | Kind::OverwriteFixedRate { .. }
                | Kind::OverwriteSync
                | Kind::MultiRead { .. }
        );
    let mut stats = ThreadStats::new(if time_every_op { 1 } else { SAMPLE_INTERVAL });
    let mut random = key_generator(job, thread);
    let mut values = Values::new(job.config.values());
    let started = Instant::now();
    let duration = Duration::from_secs_f64(job.secs);
    let keys = job.keys;
    match job.kind {
        Kind::Load | Kind::Fill { .. } | Kind::Overwrite => {
            let keys_per_thread = keys / job.threads as u64;
            let sequential = job.kind == Kind::Fill { sequential: true };
            let duration_max =
                if job.kind == Kind::Load { Duration::MAX } else { FIXED_COUNT_DURATION_MAX };
            for number in 0..keys_per_thread {
                let number = if sequential { number } else { random.below(keys) };
                let value = values.next();
                stats.run(1, |_| engine.put(&key_for(number), value, false))?;
                if stats.ops.is_multiple_of(4096) && started.elapsed() > duration_max {
                    break;
                }
            }
        }
        Kind::OverwriteLong | Kind::OverwriteSync => {
            let sync = job.kind == Kind::OverwriteSync;
            while sync || !stats.ops.is_multiple_of(32) || started.elapsed() < duration {
                let number = random.below(keys);
                let value = values.next();
                stats.run(1, |_| engine.put(&key_for(number), value, sync))?;
                if sync && started.elapsed() >= duration {
                    break;
                }
            }
        }
        Kind::OverwriteFixedRate { per_sec } => {
            let interval = Duration::from_nanos(1_000_000_000 / per_sec);
            let mut scheduled = started;
            while scheduled < started + duration {
                while Instant::now() < scheduled {
                    std::hint::spin_loop();
                }
                engine.put(&key_for(random.below(keys)), values.next(), false)?;
                // Measure from the scheduled time to avoid coordinated omission: a stall also
                // counts against the puts that it delays.
                stats.latency.saturating_record(scheduled.elapsed().as_nanos() as u64);
                stats.ops += 1;
                scheduled += interval;
            }
        }
        Kind::ReadRandom | Kind::ReadMissing | Kind::ReadWhileWriting => {
            let missing = job.kind == Kind::ReadMissing;
            while !stats.ops.is_multiple_of(32) || started.elapsed() < duration {
                let number = random.below(keys);
                let key = if missing { missing_key_for(number) } else { key_for(number) };
                let found = stats.run(1, |sink| engine.get(&key, sink))?;
                stats.found += u64::from(found);
            }
        }
        Kind::MultiRead { keys: count } => {
            while started.elapsed() < duration {
                let list: Vec<_> = (0..count).map(|_| key_for(random.below(keys))).collect();
                let list: Vec<&[u8]> = list.iter().map(|key| &key[..]).collect();
                stats.found += stats.run(count as u64, |sink| engine.multi_get(&list, sink))?;
            }
        }
        Kind::ReadAsync { in_flight } => {
            let mut next = || (started.elapsed() < duration).then(|| key_for(random.below(keys)));
            (stats.ops, stats.found) = engine.read_async(in_flight, &mut next, &mut stats.sink)?;
        }
        Kind::Seek { nexts } => {
            while started.elapsed() < duration {
                let key = key_for(random.below(keys));
                stats.found += stats.run(1, |sink| engine.seek(&key, nexts, sink))?;
            }
        }
        Kind::SeekFirst { .. } => {
            while started.elapsed() < duration {
                stats.found += stats.run(1, |sink| engine.seek(&[0], 0, sink))?;
            }
        }
        Kind::Scan { backwards } => {
            while started.elapsed() < duration {
                let mut should_continue = || started.elapsed() < duration;
                stats.ops += engine.scan(backwards, &mut stats.sink, &mut should_continue)?;
            }
        }
        Kind::DeviceRead { .. } | Kind::DeviceSync | Kind::DevicePauses => {}
    }
    Ok(stats)
}
