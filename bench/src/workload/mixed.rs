//! Workloads in which each thread both reads and writes.

use crate::engine::{ErrorMessage, ReadOptions, to_message};
use crate::generate::mersenne::Mersenne64;
use crate::generate::mixgraph::{MixOperation, MixStream};
use crate::generate::stream::{KeyOrder, ReadWriteStream, WriteStream};
use crate::report::thread_stats::Operation;
use crate::workload::{Context, Worker};
use std::hint::black_box;
use std::time::{Duration, Instant};

/// Number of operations that `mixgraph` requests from a rate limiter at a time.
const RATE_CHUNK: u64 = 100;

/// Runs `readrandomwriterandom`, which gets and puts random keys in cycles of 100 operations.
pub(super) fn read_write(
    context: &Context<'_>,
    worker: &mut Worker<'_>,
) -> Result<(), ErrorMessage> {
    let (params, flags) = (&context.params, &context.settings.flags);
    let percent = flags.readwritepercent as u64;
    let values = worker.value_stream(context);
    let mut stream = ReadWriteStream::new(worker.new_random(), flags.num as u64, values, percent);
    let format = context.settings.key_format(params.key_size);
    let mut key = format.buffer();
    let (mut reads, mut writes, mut found_count) = (0u64, 0u64, 0u64);
    let mut limit = context.run_limit(params.read_writes);
    while !limit.should_stop(1) {
        let (number, span) = stream.next();
        format.write(number, &mut key);
        match span {
            None => {
                found_count += u64::from(context.engine.get(&key)?.is_some());
                reads += 1;
                worker.stats.finish_operations(1, Operation::Read);
            }
            Some(span) => {
                context.engine.put(&key, stream.values.slice(span), &context.write_options)?;
                writes += 1;
                worker.stats.count_write(1);
                worker.stats.finish_operations(1, Operation::Write);
            }
        }
    }
    let total = params.read_writes;
    worker.stats.add_message(&format!(
        "( reads:{reads} writes:{writes} total:{total} found:{found_count})"
    ));
    Ok(())
}

/// Runs `updaterandom`, which reads a random key and then overwrites it.
pub(super) fn update(context: &Context<'_>, worker: &mut Worker<'_>) -> Result<(), ErrorMessage> {
    let (params, flags) = (&context.params, &context.settings.flags);
    let order = KeyOrder::Random(flags.num as u64);
    let values = worker.value_stream(context);
    let mut stream = WriteStream::new(worker.new_random(), order, values, 1);
    let format = context.settings.key_format(params.key_size);
    let mut key = format.buffer();
    let mut found_count = 0u64;
    let mut limit = context.run_limit(params.read_writes);
    while !limit.should_stop(1) {
        let (number, span) = stream.next();
        format.write(number, &mut key);
        let mut read_bytes = 0;
        if let Some(value) = context.engine.get(&key)? {
            found_count += 1;
            read_bytes = (key.len() + value.len()) as u64;
        }
        if let Some(rate) = &context.shared.write_limiter {
            rate.acquire((key.len() + span.length) as u64);
        }
        context.engine.put(&key, stream.values.slice(span), &context.write_options)?;
        worker.stats.bytes += read_bytes + (key.len() + span.length) as u64;
        worker.stats.count_write(1);
        worker.stats.finish_operations(1, Operation::Update);
    }
    let total = params.read_writes;
    worker.stats.add_message(&format!("( updates:{total} found:{found_count})"));
    Ok(())
}

/// Runs `mixgraph`, the social graph mix of gets, puts and scans.
pub(super) fn mixgraph(context: &Context<'_>, worker: &mut Worker<'_>) -> Result<(), ErrorMessage> {
    let values = worker.value_stream(context);
    let mut stream =
        MixStream::new(worker.read_key_stream(context), values, context.settings.mix_options());
    let format = context.settings.key_format(context.params.key_size);
    let mut key = format.buffer();
    let mut counts = MixgraphCounts::default();
    let mut rate_updater = SineRateUpdater::new(context, worker);
    let mut limit = context.run_limit(context.params.reads);
    while !limit.should_stop(1) {
        let operation = stream.next();
        rate_updater.adjust(context, worker);
        match operation {
            MixOperation::Get { number } => {
                format.write(number, &mut key);
                counts.gets += 1;
                if let Some(value) = context.engine.get(&key)? {
                    counts.found_count += 1;
                    worker.stats.bytes += (key.len() + value.len()) as u64;
                }
                if let Some(rate) = &context.shared.read_limiter
                    && (counts.gets + counts.seeks).is_multiple_of(RATE_CHUNK)
                {
                    rate.acquire(RATE_CHUNK);
                }
                worker.stats.finish_operations(1, Operation::Read);
            }
            MixOperation::Put { number, value } => {
                format.write(number, &mut key);
                counts.puts += 1;
                counts.value_bytes += value.length as u64;
                context.engine.put(&key, stream.values.slice(value), &context.write_options)?;
                if let Some(rate) = &context.shared.write_limiter
                    && counts.puts.is_multiple_of(RATE_CHUNK)
                {
                    rate.acquire(RATE_CHUNK);
                }
                worker.stats.count_write(1);
                worker.stats.finish_operations(1, Operation::Write);
            }
            MixOperation::Seek { number, scan_length } => {
                format.write(number, &mut key);
                counts.seeks += 1;
                worker.stats.bytes += scan(context, &key, scan_length, &mut counts)?;
                worker.stats.finish_operations(1, Operation::Seek);
            }
        }
    }
    worker.stats.add_message(&counts.message());
    Ok(())
}

#[derive(Default)]
struct MixgraphCounts {
    gets: u64,
    puts: u64,
    seeks: u64,
    found_count: u64,
    value_bytes: u64,
    scanned_entries: u64,
}

impl MixgraphCounts {
    fn message(&self) -> String {
        let mean = |sum: u64, count: u64| if count == 0 { 0.0 } else { sum as f64 / count as f64 };
        format!(
            "( Gets:{} Puts:{} Seek:{}, reads {} in {} found, avg size: {:.1} value, {:.1} scan)\n",
            self.gets,
            self.puts,
            self.seeks,
            self.found_count,
            self.gets + self.seeks,
            mean(self.value_bytes, self.puts),
            mean(self.scanned_entries, self.seeks),
        )
    }
}

fn scan(
    context: &Context<'_>,
    key: &[u8],
    length: u64,
    counts: &mut MixgraphCounts,
) -> Result<u64, ErrorMessage> {
    let mut cursor = context.engine.cursor(&ReadOptions::default())?;
    let mut is_valid = cursor.seek(key).map_err(to_message)?;
    if is_valid && cursor.key() == key {
        counts.found_count += 1;
    }
    let (mut bytes, mut steps) = (0, 0);
    while is_valid && steps < length {
        bytes += (cursor.key().len() + black_box(cursor.value()).len()) as u64;
        is_valid = cursor.next().map_err(to_message)?;
        steps += 1;
    }
    counts.scanned_entries += steps;
    Ok(bytes)
}

/// Periodically updates the rate limits of `mixgraph` to follow a sine wave.
struct SineRateUpdater {
    last_update: Instant,
    random: Mersenne64,
}

impl SineRateUpdater {
    fn new(context: &Context<'_>, worker: &Worker<'_>) -> SineRateUpdater {
        let _ = context;
        SineRateUpdater { last_update: Instant::now(), random: Mersenne64::new(!worker.seed) }
    }

    fn adjust(&mut self, context: &Context<'_>, worker: &Worker<'_>) {
        let Some(sine) = &context.settings.sine_rate else { return };
        if self.last_update.elapsed() <= Duration::from_millis(sine.interval_ms) {
            return;
        }
        self.last_update = Instant::now();
        let [a, b, c, d] = sine.curve;
        let rate = a * (b * worker.stats.elapsed_seconds() + c).sin() + d;
        let uniform = (self.random.next() >> 11) as f64 / (1u64 << 53) as f64;
        let rate = rate * (1.0 + sine.noise * (2.0 * uniform - 1.0));
        let mix = context.settings.mix_options();
        let total = mix.get_ratio + mix.put_ratio + mix.seek_ratio;
        let shared = context.shared;
        if let Some(limiter) = &shared.read_limiter {
            limiter.set_rate(rate * (mix.get_ratio + mix.seek_ratio) / total);
        }
        if let Some(limiter) = &shared.write_limiter {
            limiter.set_rate(rate * mix.put_ratio / total);
        }
    }
}
