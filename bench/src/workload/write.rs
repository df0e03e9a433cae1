//! Write workloads: fills, overwrites, deletes and the background writer.

use crate::engine::{Failure, WriteBatch};
use crate::generate::shuffle::shuffled;
use crate::generate::stream::{DeleteStream, KeyOrder, WriteStream};
use crate::report::thread_stats::Operation;
use crate::workload::{Context, Worker};
use std::sync::Arc;

/// Returns the key order of the fill or overwrite benchmark `name`.
pub(crate) fn order(name: &str, num: u64, seed: u64) -> KeyOrder {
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
) -> Result<(), Failure> {
    let (params, flags) = (&context.params, &context.settings.flags);
    let order = order(name, params.num, context.settings.seed);
    let seconds = match order {
        KeyOrder::Random(_) => flags.duration as u64,
        KeyOrder::Sequential | KeyOrder::Unique(_) => 0,
    };
    if params.num != flags.num as u64 {
        worker.stats.add_message(&format!("({} ops)", params.num));
    }
    if params.num == 0 {
        return Ok(());
    }
    let entries = params.entries_per_batch;
    let values = worker.values(context);
    let mut stream = WriteStream::new(worker.random(), order, values, entries);
    let format = context.settings.key_format(params.key_size);
    let mut key = format.buffer();
    let mut batch = WriteBatch::new();
    let mut limit = context.limit_for(seconds, params.writes);
    while !limit.should_stop(entries) {
        let mut bytes = 0;
        if entries == 1 {
            let (number, span) = stream.next();
            format.write(number, &mut key);
            bytes += (key.len() + span.length) as u64;
            throttle(context, worker, bytes);
            context.engine.put(&key, stream.values.at(span), &context.write_options)?;
        } else {
            batch.clear();
            for _ in 0..entries {
                let (number, span) = stream.next();
                format.write(number, &mut key);
                bytes += (key.len() + span.length) as u64;
                context.engine.batch_put(&mut batch, &key, stream.values.at(span))?;
            }
            throttle(context, worker, bytes);
            context.engine.write(&batch, &context.write_options)?;
        }
        worker.stats.bytes += bytes;
        worker.stats.count_write(entries);
        worker.stats.finish_operations(entries, Operation::Write);
    }
    Ok(())
}

#[inline]
fn throttle(context: &Context<'_>, worker: &mut Worker<'_>, bytes: u64) {
    if let Some(rate) = &context.shared.write_rate {
        rate.acquire(bytes);
        worker.stats.reset_latency_timer();
    }
}

/// Deletes random keys below `bound`, or sequential keys if `bound` is `None`.
pub(super) fn delete(
    context: &Context<'_>,
    worker: &mut Worker<'_>,
    bound: Option<u64>,
) -> Result<(), Failure> {
    let params = &context.params;
    let entries = params.entries_per_batch;
    let mut stream = DeleteStream::new(worker.random(), bound, entries);
    let format = context.settings.key_format(params.key_size);
    let mut key = format.buffer();
    let mut batch = WriteBatch::new();
    let seconds = if bound.is_some() { context.settings.flags.duration as u64 } else { 0 };
    let mut limit = context.limit_for(seconds, params.deletes);
    while !limit.should_stop(entries) {
        if entries == 1 {
            format.write(stream.next(), &mut key);
            context.engine.delete(&key, &context.write_options)?;
        } else {
            batch.clear();
            for _ in 0..entries {
                format.write(stream.next(), &mut key);
                context.engine.batch_delete(&mut batch, &key)?;
            }
            context.engine.write(&batch, &context.write_options)?;
        }
        worker.stats.count_write(entries);
        worker.stats.finish_operations(entries, Operation::Delete);
    }
    Ok(())
}

/// Writes random keys until the foreground threads finish, or for `--writes` writes with
/// `--finish_after_writes`. This thread is excluded from the result.
pub(super) fn background(context: &Context<'_>, worker: &mut Worker<'_>) -> Result<(), Failure> {
    let flags = &context.settings.flags;
    worker.stats.excluded = true;
    let order = KeyOrder::Random(flags.num as u64);
    let values = worker.values(context);
    let mut stream = WriteStream::new(worker.random(), order, values, 1);
    let format = context.settings.key_format(context.params.key_size);
    let mut key = format.buffer();
    let mut written = 0;
    loop {
        let is_done = if flags.finish_after_writes {
            written == context.params.writes
        } else {
            !context.shared.has_foreground()
        };
        if is_done || context.shared.stop.load(std::sync::atomic::Ordering::Relaxed) {
            break;
        }
        let (number, span) = stream.next();
        format.write(number, &mut key);
        context.engine.put(&key, stream.values.at(span), &context.write_options)?;
        written += 1;
        let bytes = (key.len() + span.length) as u64;
        worker.stats.bytes += bytes;
        worker.stats.count_write(1);
        worker.stats.finish_operations(1, Operation::Write);
        if let Some(rate) = &context.shared.write_rate {
            rate.acquire(bytes);
        }
    }
    Ok(())
}
