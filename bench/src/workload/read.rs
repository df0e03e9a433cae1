//! Read workloads: gets, multi-gets and scans.

use crate::engine::{Failure, ReadOptions, to_failure};
use crate::report::thread_stats::Operation;
use crate::workload::{Context, Worker};

/// Number of operations requested from the rate limiter at a time.
pub(super) const RATE_CHUNK: u64 = 256;

/// Gets random keys, for `readrandom` and its variants.
pub(super) fn random(context: &Context<'_>, worker: &mut Worker<'_>) -> Result<(), Failure> {
    let (params, flags) = (&context.params, &context.settings.flags);
    let (num, stride) = (flags.num as u64, flags.multiread_stride as u64);
    let mut read_keys = worker.read_keys(context);
    let format = context.settings.key_format(params.key_size);
    let mut key = format.buffer();
    let (mut read, mut found) = (0, 0u64);
    let (mut number, mut in_stride) = (0, 0);
    let mut limit = context.limit(params.reads);
    while !limit.should_stop(1) {
        read_keys.skip_database_selection();
        if params.entries_per_batch > 1 && stride > 0 {
            in_stride += 1;
            if in_stride == params.entries_per_batch {
                in_stride = 0;
                number =
                    stride_start(read_keys.next_number(), params.entries_per_batch, stride, num);
            } else {
                number += stride;
            }
        } else {
            number = read_keys.next_number();
        }
        format.write(number, &mut key);
        read += 1;
        if let Some(value) = context.engine.get(&key)? {
            found += 1;
            worker.stats.bytes += (key.len() + value.len()) as u64;
        }
        if let Some(rate) = &context.shared.read_rate
            && read % RATE_CHUNK == RATE_CHUNK - 1
        {
            rate.acquire(RATE_CHUNK);
        }
        worker.stats.finish_operations(1, Operation::Read);
    }
    worker.stats.add_message(&format!("({found} of {read} found)\n"));
    Ok(())
}

fn stride_start(drawn: u64, entries: u64, stride: u64, num: u64) -> u64 {
    if drawn + (entries - 1) * stride >= num { num - entries * stride } else { drawn }
}

/// Runs `multireadrandom`, which gets random keys in batches.
pub(super) fn multi_get(context: &Context<'_>, worker: &mut Worker<'_>) -> Result<(), Failure> {
    let (params, flags) = (&context.params, &context.settings.flags);
    let (num, stride) = (flags.num as u64, flags.multiread_stride as u64);
    let entries = params.entries_per_batch;
    let mut read_keys = worker.read_keys(context);
    let format = context.settings.key_format(params.key_size);
    let options = ReadOptions::default();
    let mut key_buffer = vec![0; format.key_size * entries as usize];
    let (mut requests, mut found, mut bytes) = (0u64, 0u64, 0u64);
    let mut limit = context.limit(params.reads);
    while !limit.should_stop(entries) {
        read_keys.skip_database_selection();
        let keys = key_buffer.chunks_exact_mut(format.key_size);
        if stride > 0 {
            let mut number = stride_start(read_keys.next_number(), entries, stride, num);
            for key in keys {
                format.write(number, key);
                number += stride;
            }
        } else {
            for key in keys {
                format.write(read_keys.next_number(), key);
            }
        }
        // This makes one small allocation per request, as a typical caller of the engine would.
        let keys: Vec<&[u8]> = key_buffer.chunks_exact(format.key_size).collect();
        context.engine.multi_get(&keys, &options, |key, value| {
            found += 1;
            bytes += (key.len() + value.len()) as u64;
        })?;
        requests += 1;
        if let Some(rate) = &context.shared.read_rate
            && requests % RATE_CHUNK == RATE_CHUNK - 1
        {
            rate.acquire(RATE_CHUNK * entries);
        }
        worker.stats.finish_operations(entries, Operation::Read);
    }
    worker.stats.bytes += bytes;
    worker.stats.add_message(&format!("({found} of {} found)", requests * entries));
    Ok(())
}

/// Reads keys sequentially, forward from the first key or backward from the last.
pub(super) fn scan(
    context: &Context<'_>,
    worker: &mut Worker<'_>,
    forward: bool,
) -> Result<(), Failure> {
    let mut cursor = context.engine.cursor(&ReadOptions::default())?;
    let first = if forward { cursor.seek_to_first() } else { cursor.seek_to_last() };
    let mut is_valid = first.map_err(to_failure)?;
    let mut read = 0;
    while is_valid && read < context.params.reads {
        worker.stats.bytes += (cursor.key().len() + cursor.value().len()) as u64;
        is_valid = if forward { cursor.next() } else { cursor.prev() }.map_err(to_failure)?;
        worker.stats.finish_operations(1, Operation::Read);
        read += 1;
        if let Some(rate) = &context.shared.read_rate
            && read % 1024 == 1023
        {
            rate.acquire(1024);
        }
    }
    Ok(())
}

/// Runs the scanner of `readwhilescanning`. It takes `--reads` iterator steps, restarting whenever
/// it reaches the end of the database.
pub(super) fn background_scan(
    context: &Context<'_>,
    worker: &mut Worker<'_>,
) -> Result<(), Failure> {
    let mut cursor = context.engine.cursor(&ReadOptions::default())?;
    let mut is_valid = false;
    let mut limit = context.limit(context.params.reads);
    while !limit.should_stop(1) {
        is_valid =
            if is_valid { cursor.next() } else { cursor.seek_to_first() }.map_err(to_failure)?;
        worker.stats.finish_operations(1, Operation::Seek);
    }
    Ok(())
}
