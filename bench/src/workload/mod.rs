//! The code that benchmark threads run.
//!
//! A workload takes operations from a stream in `generate`, executes them against the engine and
//! counts them. Workloads keep all other work out of the measured loop.

mod compute;
mod mixed;
mod read;
mod seek;
mod write;

pub(crate) use write::key_order;

use crate::benchmarks::BenchmarkParams;
use crate::engine::{Engine, ErrorMessage, WriteOptions};
use crate::flags::Settings;
use crate::generate::mersenne::Mersenne64;
use crate::generate::stream::ReadKeyStream;
use crate::generate::value::{ValueBuffer, ValueSize, ValueStream};
use crate::rate::{RateLimiter, RunLimit};
use crate::report::thread_stats::ThreadStats;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

/// State shared by the threads of one run. Operations only read it, except for the rate limiters.
pub(crate) struct SharedState {
    /// Number of foreground threads that are still running.
    pub(crate) foreground_count: AtomicUsize,
    /// Set when a thread fails, to stop the other threads.
    pub(crate) stop: AtomicBool,
    pub(crate) read_limiter: Option<RateLimiter>,
    pub(crate) write_limiter: Option<RateLimiter>,
}

/// The inputs of a workload that are the same for all threads.
pub(crate) struct Context<'a> {
    pub(crate) settings: &'a Settings,
    pub(crate) engine: &'a Engine,
    pub(crate) params: BenchmarkParams,
    pub(crate) write_options: WriteOptions,
    pub(crate) value_buffer: Arc<ValueBuffer>,
    pub(crate) shared: &'a SharedState,
}

impl Context<'_> {
    /// Returns the value size distribution of this benchmark.
    pub(crate) fn value_size(&self) -> ValueSize {
        value_size(self.settings, &self.params)
    }

    fn run_limit(&self, operations: u64) -> RunLimit<'_> {
        self.timed_run_limit(self.settings.flags.duration as u64, operations)
    }

    fn timed_run_limit(&self, seconds: u64, operations: u64) -> RunLimit<'_> {
        let check_every = self.settings.flags.ops_between_duration_checks as u64;
        RunLimit::new(seconds, operations, check_every, &self.shared.stop)
    }
}

/// Returns the value size distribution of a benchmark. A benchmark's own size overrides only a
/// fixed `--value_size`.
pub(crate) fn value_size(settings: &Settings, params: &BenchmarkParams) -> ValueSize {
    match (settings.value_size, params.value_size) {
        (ValueSize::Fixed(_), Some(size)) => ValueSize::Fixed(size),
        (size, _) => size,
    }
}

/// The state of one benchmark thread.
pub(crate) struct Worker<'a> {
    /// The thread's index in this run. The background thread, if any, has index 0.
    pub(crate) id: usize,
    /// The thread's random seed: the base seed plus the thread's 1-based number, counted across all
    /// benchmarks of the process.
    pub(crate) seed: u64,
    pub(crate) stats: ThreadStats<'a>,
}

impl Worker<'_> {
    fn new_random(&self) -> Mersenne64 {
        Mersenne64::new(self.seed)
    }

    fn value_stream(&self, context: &Context<'_>) -> ValueStream {
        ValueStream::new(Arc::clone(&context.value_buffer), context.value_size(), self.seed)
    }

    fn read_key_stream(&self, context: &Context<'_>) -> ReadKeyStream {
        let flags = &context.settings.flags;
        ReadKeyStream::new(self.new_random(), flags.num as u64, flags.read_random_exp_range)
    }
}

/// Runs one thread of the benchmark `name`.
///
/// # Errors
/// Returns a one-line message if an operation fails.
pub(crate) fn run(
    name: &str,
    context: &Context<'_>,
    worker: &mut Worker<'_>,
) -> Result<(), ErrorMessage> {
    let is_background = worker.id == 0;
    match name {
        "fillseq" | "fillbatch" | "fillrandom" | "fillsync" | "fill100K" | "overwrite"
        | "filluniquerandom" => write::fill(name, context, worker),
        "deleteseq" => write::delete(context, worker, None),
        "deleterandom" => write::delete(context, worker, Some(context.settings.flags.num as u64)),
        "readseq" | "readtocache" => read::scan(context, worker, true),
        "readreverse" => read::scan(context, worker, false),
        "readrandom" | "readmissing" => read::get_random(context, worker),
        "multireadrandom" => read::multi_get(context, worker),
        "readwhilewriting" | "seekrandomwhilewriting" if is_background => {
            write::write_in_background(context, worker)
        }
        "readwhilescanning" if is_background => read::background_scan(context, worker),
        "readwhilewriting" | "readwhilescanning" => read::get_random(context, worker),
        "seekrandom" | "seekrandomwhilewriting" => seek::seek_random(context, worker),
        "newiterator" => seek::new_iterator(context, worker),
        "readrandomwriterandom" => mixed::read_write(context, worker),
        "updaterandom" => mixed::update(context, worker),
        "mixgraph" => mixed::mixgraph(context, worker),
        "compact" => context.engine.compact(),
        "crc32c" => compute::checksum(context, worker),
        "compress" => compute::compress(context, worker),
        "uncompress" => compute::uncompress(context, worker),
        _ => Err(format!("benchmark {name} is not implemented")),
    }
}

impl SharedState {
    fn has_foreground_threads(&self) -> bool {
        self.foreground_count.load(Ordering::Relaxed) > 0
    }
}
