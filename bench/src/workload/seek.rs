//! Iterator workloads: random seeks and iterator creation.

use crate::engine::{ErrorMessage, ReadOptions, to_message};
use crate::report::thread_stats::Operation;
use crate::workload::read::RATE_CHUNK;
use crate::workload::{Context, Worker};
use std::hint::black_box;

/// Maximum number of value bytes copied at each step, to force the value to be read.
const COPIED_BYTES: usize = 256;

/// Runs `seekrandom`. Each operation creates an iterator, seeks to a random key and takes up to
/// `--seek_nexts` steps.
pub(super) fn seek_random(
    context: &Context<'_>,
    worker: &mut Worker<'_>,
) -> Result<(), ErrorMessage> {
    let (params, flags) = (&context.params, &context.settings.flags);
    let mut read_keys = worker.read_key_stream(context);
    let format = context.settings.key_format(params.key_size);
    let mut key = format.buffer();
    let mut options = ReadOptions::default();
    let mut copy = [0; COPIED_BYTES];
    let (mut seek_count, mut found_count) = (0, 0u64);
    let mut limit = context.run_limit(params.reads);
    while !limit.should_stop(1) {
        let number = read_keys.next_uniform();
        format.write(number, &mut key);
        if flags.seek_missing_prefix {
            format.set_missing_prefix(&mut key);
        }
        if flags.max_scan_distance > 0 {
            let distance = flags.max_scan_distance as u64;
            let mut bound = format.buffer();
            if flags.reverse_iterator {
                format.write(number.saturating_sub(distance), &mut bound);
                options.lower_bound = Some(bound);
            } else {
                format.write(number.saturating_add(distance).min(flags.num as u64), &mut bound);
                options.upper_bound = Some(bound);
            }
        }
        let mut cursor = context.engine.cursor(&options)?;
        let mut is_valid = cursor.seek(&key).map_err(to_message)?;
        seek_count += 1;
        if is_valid && cursor.key() == key {
            found_count += 1;
        }
        for _ in 0..flags.seek_nexts {
            if !is_valid {
                break;
            }
            let value = cursor.value();
            let length = value.len().min(COPIED_BYTES);
            copy[..length].copy_from_slice(&value[..length]);
            black_box(&copy);
            worker.stats.bytes += (cursor.key().len() + value.len()) as u64;
            is_valid = if flags.reverse_iterator { cursor.prev() } else { cursor.next() }
                .map_err(to_message)?;
        }
        if let Some(limiter) = &context.shared.read_limiter
            && seek_count % RATE_CHUNK == RATE_CHUNK - 1
        {
            limiter.acquire(RATE_CHUNK);
        }
        worker.stats.finish_operations(1, Operation::Seek);
    }
    worker.stats.add_message(&format!("({found_count} of {seek_count} found)\n"));
    Ok(())
}

/// Runs `newiterator`, which creates and drops iterators.
pub(super) fn new_iterator(
    context: &Context<'_>,
    worker: &mut Worker<'_>,
) -> Result<(), ErrorMessage> {
    let options = ReadOptions::default();
    let mut limit = context.run_limit(context.params.reads);
    while !limit.should_stop(1) {
        black_box(context.engine.cursor(&options)?);
        worker.stats.finish_operations(1, Operation::Other);
    }
    Ok(())
}
