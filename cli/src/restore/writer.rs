//! Writes the entries of a backup to the cluster, synced and at a strict `QUORUM`.
//!
//! A thread reads the backup into batches. In a quorum keyspace, the entries of each tablet go to a
//! replica in `BulkLoad` calls. In others, a batch goes to a replica of its first key in a
//! `BatchWrite` call. The oldest value of an entry replaces the current values. Each later sibling
//! is added after the previous one is acknowledged, which preserves their order.
//!
//! A merge never replaces a concurrent write. It adds siblings instead, or in a raft keyspace
//! writes each entry on the condition that it is absent.

use super::conditional::{self, PutIfAbsent};
use super::existing::Lookup;
use super::keyspace::Plan;
use super::source::{Counts, Source};
use crate::base::exit::{Exit, Result};
use crate::base::system::{operation_id, run_blocking, wall_ms};
use crate::connection::bulk_loads::{Batcher, LoadSize, has_loads, weight};
use crate::connection::cluster::{Connection, Destination, OPERATION_TIMEOUT_MS};
use crate::connection::errors::classify_write_error;
use crate::connection::writes::{Write, Writes};
use bytes::Bytes;
use futures_util::stream::{self, FuturesUnordered, StreamExt, TryStreamExt};
use indicatif::ProgressBar;
use std::cell::RefCell;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;
use tonic::transport::Channel;
use tonic::{Request, Status};
use treering_client::proto::scan_response::Entry;
use treering_client::proto::{
    ErrorReason, Level, Mutation, RouteRequest, RouteResponse, Value, WriteOptions, WriteRequest,
};
use treering_client::unstable::{Failover, tablet_of, token_of};
use treering_client::wire::kv_client;

/// The limits of a batch with several entries, unless it is for loads.
const BATCH_BYTES_MAX: u64 = 128 << 10;
const BATCH_ENTRY_COUNT_MAX: usize = 128;
/// No further batch starts while those in flight take this much memory.
const IN_FLIGHT_BYTES_MAX: u64 = 24 << 20;
/// The number of batches in flight starts at 1. It grows by 1 with each batch that completes within
/// `TARGET_LATENCY`, and is halved otherwise. A fixed number would make the writes to a slow
/// cluster time out, and their retries would slow it further.
const WINDOW_COUNT_MAX: usize = 64;
const TARGET_LATENCY: Duration = Duration::from_secs(1);
/// The numbers of repeated conditional writes, and of loads, that one batch has in flight.
const CONDITIONAL_COUNT_MAX: usize = 16;
const LOAD_COUNT_MAX: usize = 16;

/// Entries in token order, with the size of each.
type Batch = Vec<(Entry, u64)>;

fn bytes_of(batch: &Batch) -> u64 {
    batch.iter().map(|(_, bytes)| bytes).sum()
}

/// Estimates the memory of a batch while it is written.
fn weight_of(batch: &Batch) -> u64 {
    batch.iter().map(|(_, bytes)| weight(*bytes as usize) as u64).sum()
}

/// Passes the entries of a keyspace's `part` to `send`, and adds them to `counts`. With
/// `tablet_count`, the batches are sized for loads.
fn read_batches(
    (source, keyspace, part): (&dyn Source, &str, Option<u64>),
    tablet_count: Option<usize>,
    counts: &mut Counts,
    send: impl Fn(Batch) -> Result<()>,
) -> Result<()> {
    let (mut batcher, mut batch_count, mut batch_bytes) = (Batcher::new(), 0, 0);
    source.read(keyspace, part, &mut |mut entry| {
        let bytes = counts.admit(&mut entry, wall_ms());
        if entry.values.is_empty() {
            return Ok(());
        }
        (batch_count, batch_bytes) = (batch_count + 1, batch_bytes + bytes);
        if tablet_count.is_none()
            && batch_count > 1
            && (batch_count > BATCH_ENTRY_COUNT_MAX || batch_bytes > BATCH_BYTES_MAX)
        {
            (batch_count, batch_bytes) = (1, bytes);
            send(batcher.finish())?;
        }
        let tablet = tablet_of(token_of(&entry.key), tablet_count.unwrap_or(1));
        batcher.push((entry, bytes), tablet, weight(bytes as usize)).map_or(Ok(()), &send)
    })?;
    send(batcher.finish())
}

/// Writes the entries of a keyspace, and returns their counts once they are durable. A merge skips
/// those that have a value in the cluster.
pub(super) async fn restore(
    connection: &Connection<'_>,
    source: &Arc<dyn Source>,
    plan: &Plan,
    is_merge: bool,
    progress: &ProgressBar,
) -> Result<Counts> {
    let (keyspace, destination) = (&plan.name, Destination::ANY);
    let any_node = Writer { connection, keyspace, destination, load_size: None };
    let routes = any_node.route().await?;
    let load_size = has_loads(&routes).then(LoadSize::default);
    let RouteResponse { tablets, is_raft, .. } = routes;
    let tablet_count = load_size.is_some().then_some(tablets.len());
    let (sender, mut batches) = mpsc::channel(1);
    let (source, name, parts) = (Arc::clone(source), plan.source_name.clone(), plan.parts.clone());
    let reading = run_blocking(move || {
        let mut counts = Counts::default();
        for (from, to) in parts {
            // The channel closes only if a write has failed, and that error is reported instead.
            let send = |batch| {
                sender.blocking_send((to, batch)).map_err(|_| Exit::Failed.with_message("aborted"))
            };
            read_batches((&*source, &name, from), tablet_count, &mut counts, send)?;
        }
        Ok(counts)
    });
    let skipped = RefCell::new(Counts::default());
    let writer_of = |node: Option<u64>, tablet: usize| {
        let preferred = Destination::Prefer(tablets.get(tablet).map_or(&[], |it| &it.members));
        let destination = node.map_or(preferred, Destination::Only);
        Writer { destination, load_size: load_size.as_ref(), ..any_node }
    };
    let tablet = |entry: &Entry| tablet_of(token_of(&entry.key), tablets.len());
    let write = async |node: Option<u64>, batch: Batch| -> Result<(u64, Duration)> {
        let (start, bytes, weight) = (Instant::now(), bytes_of(&batch), weight_of(&batch));
        let mut entries: Vec<Entry> = batch.into_iter().map(|(entry, _)| entry).collect();
        let writer = writer_of(node, entries.first().map_or(0, tablet));
        if is_merge {
            writer.skip_existing(&mut entries, &skipped).await?;
        }
        // A merge keeps a concurrent write as a sibling, except with the `local` engine.
        let context = (is_merge && node.is_none()).then(Bytes::new);
        if is_merge && is_raft {
            writer.put_if_absent(&entries).await?;
        } else if load_size.is_some() {
            let loads = entries.chunk_by_mut(|one, next| tablet(one) == tablet(next));
            let loads = stream::iter(loads).map(async |entries| {
                writer_of(node, tablet(&entries[0])).write(entries, context.clone()).await
            });
            loads.buffer_unordered(LOAD_COUNT_MAX).try_collect::<()>().await?;
        } else {
            writer.write(&mut entries, context).await?;
        }
        progress.inc(bytes);
        Ok((weight, start.elapsed()))
    };
    let writing = async {
        let (mut in_flight, mut bytes, mut window) = (FuturesUnordered::new(), 0, 1);
        loop {
            let has_room = in_flight.len() < window && bytes < IN_FLIGHT_BYTES_MAX;
            tokio::select! {
                Some((node, batch)) = batches.recv(), if has_room => {
                    bytes += weight_of(&batch);
                    in_flight.push(write(node, batch));
                }
                Some(written) = in_flight.next() => {
                    let (written_bytes, latency) = written?;
                    bytes -= written_bytes;
                    window = if latency <= TARGET_LATENCY { window + 1 } else { window / 2 };
                    window = window.clamp(1, WINDOW_COUNT_MAX);
                }
                else => return Ok(()),
            }
        }
    };
    let (mut counts, skipped) = (tokio::try_join!(reading, writing)?.0, skipped.into_inner());
    counts.kept = skipped.entries;
    counts.entries -= skipped.entries;
    counts.values -= skipped.values;
    counts.bytes -= skipped.bytes;
    Ok(counts)
}

/// Returns the options of a new write that follows the timestamp `after`.
fn write_options(after: u64) -> Result<WriteOptions> {
    Ok(WriteOptions {
        level: Level::Quorum.into(),
        strict: true,
        timeout_ms: OPERATION_TIMEOUT_MS,
        operation: operation_id()?,
        after,
        ..WriteOptions::default()
    })
}

/// Sends the requests of one batch.
#[derive(Clone, Copy)]
struct Writer<'a> {
    connection: &'a Connection<'a>,
    keyspace: &'a str,
    destination: Destination<'a>,
    /// `None` if the keyspace has no loads.
    load_size: Option<&'a LoadSize>,
}

impl Writer<'_> {
    fn failover(&self) -> Failover {
        self.connection.failover(self.keyspace, self.destination).awaiting_keyspace()
    }

    async fn call<M: Clone, T>(
        &self,
        message: M,
        send: impl AsyncFnMut(Channel, Request<M>) -> std::result::Result<T, Status>,
    ) -> Result<T> {
        let result = self.failover().call(message, send).await;
        result.map_err(|error| self.destination.explain(self.keyspace, error))
    }

    async fn route(&self) -> Result<RouteResponse> {
        let request = RouteRequest { keyspace: self.keyspace.to_owned() };
        let send = async |channel, request| kv_client(channel).route(request).await;
        Ok(self.call(request, send).await?.into_inner())
    }

    /// Removes the entries that have a value in the cluster, and adds them to `skipped`.
    async fn skip_existing(
        &self,
        entries: &mut Vec<Entry>,
        skipped: &RefCell<Counts>,
    ) -> Result<()> {
        let Writer { keyspace, destination, .. } = *self;
        let lookup = Lookup { keyspace, destination, failover: &|| self.failover() };
        let mut have_values = lookup.have_values(entries).await?.into_iter();
        for mut entry in entries.extract_if(.., |_| have_values.next() == Some(true)) {
            skipped.borrow_mut().admit(&mut entry, 0);
        }
        Ok(())
    }

    /// Writes the values of `entries`, oldest first. The first ones have the causal `context`.
    async fn write(&self, entries: &mut [Entry], mut context: Option<Bytes>) -> Result<()> {
        let (mut entries, mut latest_time) = (Vec::from_iter(entries), 0);
        // Without a context a write replaces all values, and with an empty one it replaces none.
        while !entries.is_empty() {
            let options = write_options(latest_time)?;
            let partitions =
                entries.chunk_by_mut(|one, next| self.load_size.is_none() && one.key == next.key);
            let requests = partitions.zip(options.operation..).map(|(partition, operation)| {
                let key = partition[0].key.clone();
                let mutations = partition.iter_mut().filter_map(|entry| {
                    let Value { value, expires_ms, .. } = entry.values.pop()?;
                    let (sort, context) = (entry.sort.clone(), context.clone());
                    Some((Mutation { sort, value: Some(value), context, ttl_ms: 0 }, expires_ms))
                });
                let (mutations, expires_ms) = mutations.unzip();
                let options = Some(WriteOptions { operation, ..options });
                WriteRequest { keyspace: String::new(), key, mutations, options, expires_ms }
            });
            let writes = Writes::new(requests);
            self.complete(&writes, context.is_none()).await?;
            let receipts = writes.list.into_inner().into_iter().flat_map(|write| write.outcome);
            latest_time = receipts.map(|receipt| receipt.time).fold(latest_time, u64::max);
            entries.retain(|entry| !entry.values.is_empty());
            context = Some(Bytes::new());
        }
        Ok(())
    }

    /// Sends `writes` until all are acknowledged. One that is too old to be deduplicated becomes a
    /// new write if it `replaces` the values. Otherwise that could duplicate a sibling.
    async fn complete(&self, writes: &Writes, replaces: bool) -> Result<()> {
        let mut failover = self.failover();
        let explain = |error| self.destination.explain(self.keyspace, error);
        if let Some(size) = self.load_size {
            writes.load(&mut failover, self.keyspace, size).await.map_err(explain)?;
        }
        while writes.pending_count() > 0 {
            writes.send(&mut failover, self.keyspace, None).await.map_err(explain)?;
            for write in writes.list.borrow_mut().iter_mut() {
                let Some(error) = write.permanent_error() else { continue };
                if !replaces || error.reason() != ErrorReason::Forgotten {
                    let (error, keyspace) = (classify_write_error(error), self.keyspace);
                    let (address, cause) = (failover.address(), error.message);
                    let message = format!("keyspace {keyspace:?}: {address}: {cause}");
                    return Err(error.exit.with_message(message));
                }
                write.request.options.get_or_insert_default().operation = operation_id()?;
                *write = Write::new(std::mem::take(&mut write.request));
            }
        }
        Ok(())
    }

    /// Writes the entries of a raft keyspace together, and then those that have failed one by one.
    async fn put_if_absent(&self, entries: &[Entry]) -> Result<()> {
        let put = |entry| Ok(PutIfAbsent::new(self.keyspace, entry, write_options(0)?));
        let mut puts = entries.iter().map(put).collect::<Result<Vec<_>>>()?;
        if puts.len() > 1 {
            self.call((), async |to, call| conditional::send_all(&mut puts, to, call).await)
                .await?;
        }
        puts.retain(|put| !put.is_done);
        let calls = stream::iter(puts)
            .map(|mut put| self.call((), async move |to, call| put.send(to, call).await));
        calls.buffer_unordered(CONDITIONAL_COUNT_MAX).try_collect().await
    }
}
