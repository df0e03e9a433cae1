//! Writes the entries of a backup to the cluster, synced and at a strict `QUORUM`.
//!
//! A thread reads the backup into batches. In a quorum keyspace, the entries of each tablet go to a
//! replica in `BulkLoad` calls. In others, a batch goes to a replica of its first key in a
//! `BatchWrite` call. The oldest value of an entry replaces the current values. Each later sibling
//! is added after the previous one is acknowledged, which preserves their order.
//!
//! A merge never replaces a concurrent write. It adds siblings instead, or in a raft keyspace
//! writes each entry on the condition that it is absent.

use super::batches::{self, Batch};
use super::conditional::{self, PutIfAbsent};
use super::existing::Lookup;
use super::keyspace::Plan;
use super::progress::{Checkpoint, Frontier};
use super::source::{Counts, Source};
use crate::base::exit::{Exit, Result};
use crate::base::system::{operation_id, run_detached};
use crate::connection::bulk_loads::{LoadSize, has_loads};
use crate::connection::cluster::{Connection, Destination, OPERATION_TIMEOUT_MS};
use crate::connection::errors::classify_write_error;
use crate::connection::routes::{Routes, route_request};
use crate::connection::writes::{Write, Writes};
use bytes::Bytes;
use futures_util::stream::{self, FuturesUnordered, StreamExt, TryStreamExt};
use indicatif::ProgressBar;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;
use tonic::transport::Channel;
use tonic::{Request, Status};
use treering_client::proto::scan_response::Entry;
use treering_client::proto::{
    ErrorReason, Level, Mutation, RouteResponse, Value, WriteOptions, WriteRequest,
};
use treering_client::unstable::{Failover, tablet_of, token_of};
use treering_client::wire::kv_client;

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

/// Writes the entries of a keyspace that follow `start`, and passes each later checkpoint to
/// `record`. A merge skips the entries that have a value in the cluster.
pub(super) async fn restore(
    connection: &Connection<'_>,
    source: &Arc<dyn Source>,
    plan: &Plan,
    is_merge: bool,
    bar: &ProgressBar,
    start: Checkpoint,
    mut record: impl FnMut(&Checkpoint),
) -> Result<()> {
    let (keyspace, destination) = (&plan.name, Destination::ANY);
    let any_node = Writer { connection, keyspace, destination, loads: None };
    let (routes, load_size) = (Routes::new(any_node.route().await?), LoadSize::default());
    let loads = has_loads(&routes.latest()).then_some((&load_size, &routes));
    let tablet_count = loads.map(|_| routes.tablet_count());
    let (sender, mut receiver) = mpsc::channel::<Batch>(1);
    let (mut frontier, mut batch_count) = (Frontier::new(start.clone()), 0);
    let (source, name, parts) = (Arc::clone(source), plan.source_name.clone(), plan.parts.clone());
    // A source may skip or sort for a long time, and a signal must end the process meanwhile.
    let reading = run_detached(move || {
        // The channel closes only if a write has failed, and that error is reported instead.
        let send =
            |batch| sender.blocking_send(batch).map_err(|_| Exit::Failed.with_message("aborted"));
        batches::read(&*source, &name, &parts, start, tablet_count.as_ref(), send)
    });
    let write = async |number: u64, batch: Batch| -> Result<(u64, Checkpoint, u64, Duration)> {
        let Batch { node, mut entries, weight, mut end } = batch;
        let (started, bytes) = (Instant::now(), end.counts.bytes);
        let RouteResponse { tablets, is_raft, .. } = &*routes.latest();
        let tablet = |entry: &Entry| tablet_of(token_of(&entry.key), tablets.len());
        let writer_of = |tablet: usize| {
            let preferred = Destination::Prefer(tablets.get(tablet).map_or(&[], |it| &it.members));
            Writer { destination: node.map_or(preferred, Destination::Only), loads, ..any_node }
        };
        let writer = writer_of(entries.first().map_or(0, tablet));
        if is_merge {
            end.counts.keep(writer.skip_existing(&mut entries).await?);
        }
        // A merge keeps a concurrent write as a sibling, except with the `local` engine.
        let context = (is_merge && node.is_none()).then(Bytes::new);
        if is_merge && *is_raft {
            writer.put_if_absent(&entries).await?;
        } else if loads.is_some() {
            let loads = entries.chunk_by_mut(|one, next| tablet(one) == tablet(next));
            let loads = stream::iter(loads).map(async |entries| {
                writer_of(tablet(&entries[0])).write(entries, context.clone()).await
            });
            loads.buffer_unordered(LOAD_COUNT_MAX).try_collect::<()>().await?;
        } else {
            writer.write(&mut entries, context).await?;
        }
        bar.inc(bytes);
        Ok((number, end, weight, started.elapsed()))
    };
    let writing = async {
        let (mut in_flight, mut bytes, mut window) = (FuturesUnordered::new(), 0, 1);
        loop {
            let has_room = in_flight.len() < window && bytes < IN_FLIGHT_BYTES_MAX;
            tokio::select! {
                Some(batch) = receiver.recv(), if has_room => {
                    bytes += batch.weight;
                    in_flight.push(write(batch_count, batch));
                    batch_count += 1;
                }
                Some(written) = in_flight.next() => {
                    let (number, end, written_bytes, latency) = written?;
                    if let Some(checkpoint) = frontier.acknowledge(number, end) {
                        record(checkpoint);
                    }
                    bytes -= written_bytes;
                    window = if latency <= TARGET_LATENCY { window + 1 } else { window / 2 };
                    window = window.clamp(1, WINDOW_COUNT_MAX);
                }
                else => return Ok(()),
            }
        }
    };
    tokio::try_join!(reading, writing).map(drop)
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
    loads: Option<(&'a LoadSize, &'a Routes)>,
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
        let request = route_request(self.keyspace);
        let send = async |channel, request| kv_client(channel).route(request).await;
        Ok(self.call(request, send).await?.into_inner())
    }

    /// Removes the entries that have a value in the cluster, and returns their counts.
    async fn skip_existing(&self, entries: &mut Vec<Entry>) -> Result<Counts> {
        let Writer { keyspace, destination, .. } = *self;
        let lookup = Lookup { keyspace, destination, failover: &|| self.failover() };
        let mut have_values = lookup.have_values(entries).await?.into_iter();
        let mut skipped = Counts::default();
        for mut entry in entries.extract_if(.., |_| have_values.next() == Some(true)) {
            skipped.admit(&mut entry, 0);
        }
        Ok(skipped)
    }

    /// Writes the values of `entries`, oldest first. The first ones have the causal `context`.
    async fn write(&self, entries: &mut [Entry], mut context: Option<Bytes>) -> Result<()> {
        let (mut entries, mut latest_time) = (Vec::from_iter(entries), 0);
        // Without a context a write replaces all values, and with an empty one it replaces none.
        while !entries.is_empty() {
            let options = write_options(latest_time)?;
            let partitions =
                entries.chunk_by_mut(|one, next| self.loads.is_none() && one.key == next.key);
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
        if let Some((size, routes)) = self.loads {
            writes.load(&mut failover, self.keyspace, size, routes).await.map_err(explain)?;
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
