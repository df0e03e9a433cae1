//! Replays benchmark runs in memory to compute the expected value hash of every key.

use super::{ABSENT, hash};
use crate::benchmarks::{Benchmark, BenchmarkParams, Effect, ListEntry, Threading};
use crate::engine::ErrorMessage;
use crate::flags::Settings;
use crate::generate::mersenne::Mersenne64;
use crate::generate::mixgraph::{MixOperation, MixStream};
use crate::generate::stream::{
    DeleteStream, KeyOrder, ReadKeyStream, ReadWriteStream, WriteStream,
};
use crate::generate::value::{ValueBuffer, ValueSpan, ValueStream};
use crate::workload;
use std::sync::Arc;

/// Maximum number of writing runs since the last fill. Run numbers are stored as `u16`.
const WRITING_RUNS_MAX: usize = u16::MAX as usize - 1;
/// The prefix search stops after this many writes without a closer match. The limit is large
/// because a writer may overwrite a small database many times, and only its last pass matches.
const SEARCH_WRITES_MAX: u64 = 1 << 28;
/// The prefix search also stops when the mismatch count exceeds the best so far by more than this.
const SEARCH_EXTRA_MISMATCHES_MAX: u64 = 10_000;

/// One run of a benchmark, with the information needed to replay it.
#[derive(Clone, Debug)]
pub(crate) struct Run {
    pub(crate) benchmark: &'static Benchmark,
    pub(crate) params: BenchmarkParams,
    /// Number of threads that the process started before this run. It determines the threads'
    /// seeds.
    pub(crate) first_thread: u64,
    /// Whether the database was recreated before this run.
    pub(crate) is_fresh: bool,
    /// Number of keys that each thread wrote. Empty if the flags determine it or it is unknown.
    pub(crate) keys_written: Vec<u64>,
    /// Whether the process ended during this run, at an unknown point.
    pub(crate) is_interrupted: bool,
}

/// Returns the runs of a process that executed the benchmark list `entries`.
pub(crate) fn plan_runs(settings: &Settings, entries: &[ListEntry]) -> Vec<Run> {
    let mut runs = Vec::new();
    let mut first_thread = 0;
    for entry in entries.iter().filter(|entry| entry.benchmark.threading != Threading::Command) {
        let params = BenchmarkParams::new(&settings.flags, entry.benchmark);
        for i in 0..entry.warmups + entry.repeats {
            runs.push(Run {
                benchmark: entry.benchmark,
                params,
                first_thread,
                is_fresh: i == 0 && entry.benchmark.effect == Effect::Fills,
                keys_written: entry.keys_written.clone(),
                is_interrupted: entry.is_interrupted,
            });
            first_thread += params.threads as u64;
        }
    }
    runs
}

/// The write sequence of one thread of a run.
enum WriteSource {
    Fill(WriteStream),
    Delete(DeleteStream),
    ReadWrite(ReadWriteStream),
    Mix(MixStream),
}

impl WriteSource {
    /// Advances to the next write. Returns its key number, its value (`None` for a delete), and the
    /// number of operations consumed, including skipped reads.
    fn next(&mut self) -> (u64, Option<ValueSpan>, u64) {
        match self {
            WriteSource::Fill(stream) => {
                let (number, span) = stream.next();
                (number, Some(span), 1)
            }
            WriteSource::Delete(stream) => (stream.next(), None, 1),
            WriteSource::ReadWrite(stream) => {
                let mut operation_count = 0;
                loop {
                    operation_count += 1;
                    if let (number, Some(span)) = stream.next() {
                        return (number, Some(span), operation_count);
                    }
                }
            }
            WriteSource::Mix(stream) => {
                let mut operation_count = 0;
                loop {
                    operation_count += 1;
                    if let MixOperation::Put { number, value } = stream.next() {
                        return (number, Some(value), operation_count);
                    }
                }
            }
        }
    }
}

/// The length of one thread's run.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum RunLength {
    /// A number of writes.
    Writes(u64),
    /// A number of operations, some of which are writes.
    Operations(u64),
    /// The length is unknown.
    Unknown,
}

impl Run {
    /// Returns true if the number of writes was not recorded and cannot be derived from the flags.
    pub(crate) fn has_unknown_write_count(&self, settings: &Settings) -> bool {
        let is_unknown = |thread| self.length(settings, thread) == RunLength::Unknown;
        self.writes_anything() && (0..self.writer_count()).any(is_unknown)
    }

    fn writes_anything(&self) -> bool {
        matches!(self.benchmark.effect, Effect::Fills | Effect::Writes)
    }

    /// Returns the number of writer threads.
    pub(crate) fn writer_count(&self) -> usize {
        if self.benchmark.threading == Threading::ThreadsAndBackground {
            1
        } else {
            self.params.threads
        }
    }

    fn length(&self, settings: &Settings, thread: usize) -> RunLength {
        if self.is_interrupted { RunLength::Unknown } else { self.full_length(settings, thread) }
    }

    /// Returns the length of a thread's run, assuming that it was not interrupted.
    fn full_length(&self, settings: &Settings, thread: usize) -> RunLength {
        if let Some(keys_written) = self.keys_written.get(thread) {
            return RunLength::Writes(*keys_written);
        }
        let flags = &settings.flags;
        let params = &self.params;
        let whole_batches =
            |count: u64| count / params.entries_per_batch * params.entries_per_batch;
        let is_timed = flags.duration > 0;
        match self.benchmark.name {
            _ if params.num == 0 => RunLength::Writes(0),
            "fillseq" | "fillbatch" | "filluniquerandom" => {
                RunLength::Writes(whole_batches(params.writes))
            }
            "deleteseq" => RunLength::Writes(whole_batches(params.deletes)),
            _ if is_timed => RunLength::Unknown,
            "deleterandom" => RunLength::Writes(whole_batches(params.deletes)),
            "readwhilewriting" | "seekrandomwhilewriting" => RunLength::Unknown,
            "updaterandom" => RunLength::Writes(params.read_writes),
            "readrandomwriterandom" => RunLength::Operations(params.read_writes),
            "mixgraph" => RunLength::Operations(params.reads),
            _ => RunLength::Writes(whole_batches(params.writes)),
        }
    }

    fn stream(&self, settings: &Settings, buffer: &Arc<ValueBuffer>, thread: usize) -> WriteSource {
        let flags = &settings.flags;
        let seed = settings.seed.wrapping_add(self.first_thread + 1 + thread as u64);
        let random = Mersenne64::new(seed);
        let size = workload::value_size(settings, &self.params);
        let values = ValueStream::new(Arc::clone(buffer), size, seed);
        let num = flags.num as u64;
        let entries_per_batch = self.params.entries_per_batch;
        match self.benchmark.name {
            "deleteseq" => WriteSource::Delete(DeleteStream::new(random, None, entries_per_batch)),
            "deleterandom" => {
                WriteSource::Delete(DeleteStream::new(random, Some(num), entries_per_batch))
            }
            "readrandomwriterandom" => {
                let percent = flags.readwritepercent as u64;
                WriteSource::ReadWrite(ReadWriteStream::new(random, num, values, percent))
            }
            "mixgraph" => {
                let read_keys = ReadKeyStream::new(random, num, flags.read_random_exp_range);
                WriteSource::Mix(MixStream::new(read_keys, values, settings.mix_options()))
            }
            "updaterandom" | "readwhilewriting" | "seekrandomwhilewriting" => {
                WriteSource::Fill(WriteStream::new(random, KeyOrder::Random(num), values, 1))
            }
            name => {
                let order = workload::key_order(name, self.params.num, settings.seed);
                WriteSource::Fill(WriteStream::new(random, order, values, entries_per_batch))
            }
        }
    }

    fn buffer(&self, settings: &Settings) -> Arc<ValueBuffer> {
        let size = workload::value_size(settings, &self.params);
        ValueBuffer::new(settings.flags.compression_ratio, size.max())
    }
}

/// The expected value hashes of all keys.
pub(super) struct ExpectedState {
    num: usize,
    /// The hash of each thread's last write to each key, at index `thread * num + key number`.
    hashes: Vec<u32>,
    /// The 1-based run number of each write in `hashes`. Empty if every run had a single writer.
    run_numbers: Vec<u16>,
}

impl ExpectedState {
    fn new(num: usize, threads: usize) -> ExpectedState {
        let run_numbers = if threads > 1 { vec![0; num * threads] } else { Vec::new() };
        ExpectedState { num, hashes: vec![ABSENT; num * threads], run_numbers }
    }

    fn set(&mut self, number: u64, thread: usize, run_number: u16, hash: u32) {
        let i = thread * self.num + number as usize;
        self.hashes[i] = hash;
        if let Some(last_run) = self.run_numbers.get_mut(i) {
            *last_run = run_number;
        }
    }

    /// Returns true if `hash` is valid for key `number`. It must match the last write of some
    /// thread in the last run that wrote the key.
    pub(super) fn allows(&self, number: u64, hash: u32) -> bool {
        let index_of = |thread: usize| thread * self.num + number as usize;
        if self.run_numbers.is_empty() {
            return self.hashes[index_of(0)] == hash;
        }
        let threads = 0..self.hashes.len() / self.num;
        let last_run =
            threads.clone().map(|thread| self.run_numbers[index_of(thread)]).max().unwrap_or(0);
        threads
            .filter(|thread| self.run_numbers[index_of(*thread)] == last_run)
            .any(|thread| self.hashes[index_of(thread)] == hash)
    }
}

/// The writing runs from the last fill onward.
pub(super) struct Replay<'a> {
    settings: &'a Settings,
    runs: Vec<&'a Run>,
}

impl<'a> Replay<'a> {
    /// Selects the runs that determine the current contents of the database.
    ///
    /// # Errors
    /// Returns the reason if these runs cannot be replayed.
    pub(super) fn new(settings: &'a Settings, runs: &'a [Run]) -> Result<Replay<'a>, ErrorMessage> {
        let format = settings.key_format(settings.flags.key_size as usize);
        if !format.is_invertible() {
            return Err("keys are too short to encode --num distinct numbers; increase --key_size"
                .to_owned());
        }
        let last_fill_index = runs.iter().rposition(|run| run.is_fresh).unwrap_or(0);
        let runs: Vec<&Run> =
            runs[last_fill_index..].iter().filter(|run| run.writes_anything()).collect();
        if runs.len() > WRITING_RUNS_MAX {
            return Err(format!(
                "cannot replay more than {WRITING_RUNS_MAX} writing runs since the last fill"
            ));
        }
        let mix = settings.mix_options();
        let has_unbounded_keys = mix.key_dist.iter().all(|parameter| *parameter != 0.0)
            && mix.keyrange_dist.iter().all(|parameter| *parameter == 0.0);
        if has_unbounded_keys
            && mix.put_ratio > 0.0
            && runs.iter().any(|run| run.benchmark.name == "mixgraph")
        {
            return Err(
                "cannot replay mixgraph with --key_dist_a and no key ranges, because it writes \
                 keys outside the range of --num"
                    .to_owned(),
            );
        }
        for run in &runs {
            let count = match run.benchmark.name {
                "fillseq" | "fillbatch" | "filluniquerandom" => run.params.writes,
                "deleteseq" => run.params.deletes,
                _ => 0,
            };
            // This also keeps `filluniquerandom` within its permutation of `--num` keys.
            if count > settings.flags.num as u64 {
                return Err(format!(
                    "cannot replay {}, because its operation count exceeded --num",
                    run.benchmark.name
                ));
            }
        }
        let replay = Replay { settings, runs };
        replay.check_unknown_lengths()?;
        Ok(replay)
    }

    /// Checks that only the last run has an unknown write count, and only if it has a single
    /// writer.
    fn check_unknown_lengths(&self) -> Result<(), ErrorMessage> {
        let last_index = self.runs.len().saturating_sub(1);
        for (i, run) in self.runs.iter().enumerate() {
            let has_unknown_write_count = self.has_unknown_write_count(run);
            if has_unknown_write_count && (i < last_index || run.writer_count() > 1) {
                let name = run.benchmark.name;
                return Err(format!(
                    "the write count of {name} is unknown; specify it in --verify_benchmarks as \
                     {name}[N123], using the count that the run printed"
                ));
            }
        }
        Ok(())
    }

    fn has_unknown_write_count(&self, run: &Run) -> bool {
        run.has_unknown_write_count(self.settings)
    }

    /// Returns the last run if its write count is unknown.
    pub(super) fn unknown_length_run(&self) -> Option<&'a Run> {
        self.runs.last().copied().filter(|run| self.has_unknown_write_count(run))
    }

    /// Returns the expected state after all runs with a known write count.
    pub(super) fn expected(&self) -> ExpectedState {
        let threads = self.runs.iter().map(|run| run.writer_count()).max().unwrap_or(1);
        let mut expected = ExpectedState::new(self.settings.flags.num as usize, threads);
        for (i, run) in
            self.runs.iter().enumerate().filter(|(_, run)| !self.has_unknown_write_count(run))
        {
            let buffer = run.buffer(self.settings);
            for thread in 0..run.writer_count() {
                let length = run.length(self.settings, thread);
                let mut stream = run.stream(self.settings, &buffer, thread);
                let (mut writes, mut operations) = (0, 0);
                loop {
                    let is_done = match length {
                        RunLength::Writes(count) => writes == count,
                        RunLength::Operations(count) => {
                            operations == count || !can_write(self.settings, run)
                        }
                        RunLength::Unknown => true,
                    };
                    if is_done {
                        break;
                    }
                    let (number, span, operation_count) = stream.next();
                    writes += 1;
                    operations += operation_count;
                    if matches!(length, RunLength::Operations(count) if operations > count) {
                        break;
                    }
                    let hash = span.map_or(ABSENT, |span| hash(buffer.slice(span)));
                    expected.set(number, thread, i as u16 + 1, hash);
                }
            }
        }
        expected
    }

    /// Finds the prefix of the writes of `run` that produces the state closest to `actual_hashes`.
    /// Returns the length of the prefix and the number of keys that still differ.
    ///
    /// Each write changes one key, so the mismatch count is updated incrementally.
    pub(super) fn nearest_prefix(&self, run: &Run, actual_hashes: &[u32]) -> (u64, u64) {
        let mut expected = self.expected();
        let key_matches = |expected: &ExpectedState, number: u64| {
            expected.allows(number, actual_hashes[number as usize])
        };
        let mut mismatch_count =
            (0..actual_hashes.len() as u64).filter(|n| !key_matches(&expected, *n)).count() as u64;
        // `best` is (prefix length, mismatch count) for the closest state so far.
        let (mut best, mut writes) = ((0, mismatch_count), 0u64);
        let buffer = run.buffer(self.settings);
        let mut stream = run.stream(self.settings, &buffer, 0);
        let run_number = self.runs.len() as u16;
        // After the true end of the run, almost every write adds a mismatch, so the search stops
        // soon after that point.
        let writes_max = match run.full_length(self.settings, 0) {
            RunLength::Writes(count) => count,
            RunLength::Operations(_) if !can_write(self.settings, run) => 0,
            RunLength::Operations(_) | RunLength::Unknown => u64::MAX,
        };
        while best.1 > 0
            && writes < writes_max
            && writes - best.0 < SEARCH_WRITES_MAX
            && mismatch_count <= best.1 + SEARCH_EXTRA_MISMATCHES_MAX
        {
            let (number, span, _) = stream.next();
            mismatch_count -= u64::from(!key_matches(&expected, number));
            let hash = span.map_or(ABSENT, |span| hash(buffer.slice(span)));
            expected.set(number, 0, run_number, hash);
            mismatch_count += u64::from(!key_matches(&expected, number));
            writes += 1;
            if mismatch_count < best.1 {
                best = (writes, mismatch_count);
            }
        }
        best
    }
}

/// Returns false for a mixed run that never writes, for which `WriteSource::next` would loop
/// forever.
fn can_write(settings: &Settings, run: &Run) -> bool {
    match run.benchmark.name {
        "readrandomwriterandom" => settings.flags.readwritepercent < 100,
        "mixgraph" => settings.flags.mix_put_ratio > 0.0,
        _ => true,
    }
}
