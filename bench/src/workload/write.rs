//! Write workloads: fills, overwrites, deletes and the background writer.

use crate::engine::{ErrorMessage, WriteBatch};
use crate::generate::shuffle::shuffled;
use crate::generate::stream::{DeleteStream, KeyOrder, WriteStream};
use crate::report::thread_stats::Operation;
use crate::workload::{Context, Worker};
use std::sync::Arc;

/// Returns the key order of the fill or overwrite benchmark `name`.
pub(crate) fn key_order(name: &str, num: u64, seed: u64) -> KeyOrder {
    match name {
        "fillseq" | "fillbatch" => KeyOrder::Sequential,
        // Flag validation guarantees that `num` is at most `SHUFFLE_COUNT_MAX`.
        "filluniquerandom" => KeyOrder::Unique(Arc::new(shuffled(num as u32, seed))),
        _ => KeyOrder::Random(num),
    }
}

/// Runs the fill or overwrite benchmark `name`.
pub(super) fn fill(
    name: &str,
    context: &Context<'_>,
    worker: &mut Worker<'_>,
) -> Result<(), ErrorMessage> {
    let (params, flags) = (&context.params, &context.settings.flags);
    let key_order = key_order(name, params.num, context.settings.seed);
    let seconds = match key_order {
        KeyOrder::Random(_) => flags.duration as u64,
        KeyOrder::Sequential | KeyOrder::Unique(_) => 0,
    };
    if params.num != flags.num as u64 {
        worker.stats.add_message(&format!("({} ops)", params.num));
    }
    if params.num == 0 {
        return Ok(());
    }
    let batch_size = params.entries_per_batch;
    let values = worker.value_stream(context);
    let mut stream = WriteStream::new(worker.new_random(), key_order, values, batch_size);
    let format = context.settings.key_format(params.key_size);
    let mut key = format.buffer();
    let mut batch = WriteBatch::new();
    let mut limit = context.timed_run_limit(seconds, params.writes);
    while !limit.should_stop(batch_size) {
        let mut bytes = 0;
        if batch_size == 1 {
            let (number, span) = stream.next();
            format.write(number, &mut key);
            bytes += (key.len() + span.length) as u64;
            throttle(context, worker, bytes);
            context.engine.put(&key, stream.values.slice(span), &context.write_options)?;
        } else {
            batch.clear();
            for _ in 0..batch_size {
                let (number, span) = stream.next();
                format.write(number, &mut key);
                bytes += (key.len() + span.length) as u64;
                context.engine.batch_put(&mut batch, &key, stream.values.slice(span))?;
            }
            throttle(context, worker, bytes);
            context.engine.write(&batch, &context.write_options)?;
        }
        worker.stats.bytes += bytes;
        worker.stats.count_write(batch_size);
        worker.stats.finish_operations(batch_size, Operation::Write);
    }
    Ok(())
}

#[inline]
fn throttle(context: &Context<'_>, worker: &mut Worker<'_>, bytes: u64) {
    if let Some(limiter) = &context.shared.write_limiter {
        limiter.acquire(bytes);
        worker.stats.reset_latency_timer();
    }
}

/// Deletes random keys below `bound`, or sequential keys if `bound` is `None`.
pub(super) fn delete(
    context: &Context<'_>,
    worker: &mut Worker<'_>,
    bound: Option<u64>,
) -> Result<(), ErrorMessage> {
    let params = &context.params;
    let batch_size = params.entries_per_batch;
    let mut stream = DeleteStream::new(worker.new_random(), bound, batch_size);
    let format = context.settings.key_format(params.key_size);
    let mut key = format.buffer();
    let mut batch = WriteBatch::new();
    let seconds = if bound.is_some() { context.settings.flags.duration as u64 } else { 0 };
    let mut limit = context.timed_run_limit(seconds, params.deletes);
    while !limit.should_stop(batch_size) {
        if batch_size == 1 {
            format.write(stream.next(), &mut key);
            context.engine.delete(&key, &context.write_options)?;
        } else {
            batch.clear();
            for _ in 0..batch_size {
                format.write(stream.next(), &mut key);
                context.engine.batch_delete(&mut batch, &key)?;
            }
            context.engine.write(&batch, &context.write_options)?;
        }
        worker.stats.count_write(batch_size);
        worker.stats.finish_operations(batch_size, Operation::Delete);
    }
    Ok(())
}

/// Writes random keys until the foreground threads finish, or for `--writes` writes with
/// `--finish_after_writes`. This thread is excluded from the result.
pub(super) fn write_in_background(
    context: &Context<'_>,
    worker: &mut Worker<'_>,
) -> Result<(), ErrorMessage> {
    let flags = &context.settings.flags;
    worker.stats.is_excluded = true;
    let key_order = KeyOrder::Random(flags.num as u64);
    let values = worker.value_stream(context);
    let mut stream = WriteStream::new(worker.new_random(), key_order, values, 1);
    let format = context.settings.key_format(context.params.key_size);
    let mut key = format.buffer();
    let mut write_count = 0;
    loop {
        let is_done = if flags.finish_after_writes {
            write_count == context.params.writes
        } else {
            !context.shared.has_foreground_threads()
        };
        if is_done || context.shared.stop.load(std::sync::atomic::Ordering::Relaxed) {
            break;
        }
        let (number, span) = stream.next();
        format.write(number, &mut key);
        context.engine.put(&key, stream.values.slice(span), &context.write_options)?;
        write_count += 1;
        let bytes = (key.len() + span.length) as u64;
        worker.stats.bytes += bytes;
        worker.stats.count_write(1);
        worker.stats.finish_operations(1, Operation::Write);
        if let Some(limiter) = &context.shared.write_limiter {
            limiter.acquire(bytes);
        }
    }
    Ok(())
}
