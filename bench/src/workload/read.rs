//! Read workloads: gets, multi-gets and scans.

use crate::engine::{ErrorMessage, ReadOptions, to_message};
use crate::report::thread_stats::Operation;
use crate::workload::{Context, Worker};

/// Number of operations requested from the rate limiter at a time.
pub(super) const RATE_CHUNK: u64 = 256;

/// Gets random keys, for `readrandom` and its variants.
pub(super) fn get_random(
    context: &Context<'_>,
    worker: &mut Worker<'_>,
) -> Result<(), ErrorMessage> {
    let (params, flags) = (&context.params, &context.settings.flags);
    let (num, stride) = (flags.num as u64, flags.multiread_stride as u64);
    let mut read_keys = worker.read_key_stream(context);
    let format = context.settings.key_format(params.key_size);
    let mut key = format.buffer();
    let (mut read_count, mut found_count) = (0, 0u64);
    let (mut number, mut batch_index) = (0, 0);
    let mut limit = context.run_limit(params.reads);
    while !limit.should_stop(1) {
        read_keys.skip_database_selection();
        if params.entries_per_batch > 1 && stride > 0 {
            batch_index += 1;
            if batch_index == params.entries_per_batch {
                batch_index = 0;
                number =
                    stride_start(read_keys.next_number(), params.entries_per_batch, stride, num);
            } else {
                number += stride;
            }
        } else {
            number = read_keys.next_number();
        }
        format.write(number, &mut key);
        read_count += 1;
        if let Some(value) = context.engine.get(&key)? {
            found_count += 1;
            worker.stats.bytes += (key.len() + value.len()) as u64;
        }
        if let Some(limiter) = &context.shared.read_limiter
            && read_count % RATE_CHUNK == RATE_CHUNK - 1
        {
            limiter.acquire(RATE_CHUNK);
        }
        worker.stats.finish_operations(1, Operation::Read);
    }
    worker.stats.add_message(&format!("({found_count} of {read_count} found)\n"));
    Ok(())
}

fn stride_start(random_number: u64, batch_size: u64, stride: u64, num: u64) -> u64 {
    if random_number + (batch_size - 1) * stride >= num {
        num - batch_size * stride
    } else {
        random_number
    }
}

/// Runs `multireadrandom`, which gets random keys in batches.
pub(super) fn multi_get(
    context: &Context<'_>,
    worker: &mut Worker<'_>,
) -> Result<(), ErrorMessage> {
    let (params, flags) = (&context.params, &context.settings.flags);
    let (num, stride) = (flags.num as u64, flags.multiread_stride as u64);
    let batch_size = params.entries_per_batch;
    let mut read_keys = worker.read_key_stream(context);
    let format = context.settings.key_format(params.key_size);
    let options = ReadOptions::default();
    let mut key_buffer = vec![0; format.key_size * batch_size as usize];
    let (mut request_count, mut found_count, mut bytes) = (0u64, 0u64, 0u64);
    let mut limit = context.run_limit(params.reads);
    while !limit.should_stop(batch_size) {
        read_keys.skip_database_selection();
        let keys = key_buffer.chunks_exact_mut(format.key_size);
        if stride > 0 {
            let mut number = stride_start(read_keys.next_number(), batch_size, stride, num);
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
            found_count += 1;
            bytes += (key.len() + value.len()) as u64;
        })?;
        request_count += 1;
        if let Some(limiter) = &context.shared.read_limiter
            && request_count % RATE_CHUNK == RATE_CHUNK - 1
        {
            limiter.acquire(RATE_CHUNK * batch_size);
        }
        worker.stats.finish_operations(batch_size, Operation::Read);
    }
    worker.stats.bytes += bytes;
    worker.stats.add_message(&format!("({found_count} of {} found)", request_count * batch_size));
    Ok(())
}

/// Reads keys sequentially, forward from the first key or backward from the last.
pub(super) fn scan(
    context: &Context<'_>,
    worker: &mut Worker<'_>,
    forward: bool,
) -> Result<(), ErrorMessage> {
    let mut cursor = context.engine.cursor(&ReadOptions::default())?;
    let first = if forward { cursor.seek_to_first() } else { cursor.seek_to_last() };
    let mut is_valid = first.map_err(to_message)?;
    let mut read_count = 0;
    while is_valid && read_count < context.params.reads {
        worker.stats.bytes += (cursor.key().len() + cursor.value().len()) as u64;
        is_valid = if forward { cursor.next() } else { cursor.prev() }.map_err(to_message)?;
        worker.stats.finish_operations(1, Operation::Read);
        read_count += 1;
        if let Some(limiter) = &context.shared.read_limiter
            && read_count % 1024 == 1023
        {
            limiter.acquire(1024);
        }
    }
    Ok(())
}

/// Runs the scanner of `readwhilescanning`. It takes `--reads` iterator steps, restarting whenever
/// it reaches the end of the database.
pub(super) fn background_scan(
    context: &Context<'_>,
    worker: &mut Worker<'_>,
) -> Result<(), ErrorMessage> {
    let mut cursor = context.engine.cursor(&ReadOptions::default())?;
    let mut is_valid = false;
    let mut limit = context.run_limit(context.params.reads);
    while !limit.should_stop(1) {
        is_valid =
            if is_valid { cursor.next() } else { cursor.seek_to_first() }.map_err(to_message)?;
        worker.stats.finish_operations(1, Operation::Seek);
    }
    Ok(())
}
