//! Writes the entries of a backup to the cluster, synced and at a strict `QUORUM`.
//!
//! A thread reads the backup into batches, and each batch is pipelined on a `Pipe` stream to a
//! replica of its first key. The oldest value of an entry replaces the current values. Each later
//! sibling is added after the previous one is acknowledged, which preserves their order.
//!
//! A merge never replaces a concurrent write. It adds siblings instead, or in a raft keyspace
//! writes each entry on the condition that it is absent.

use super::keyspace::Plan;
use super::source::{Counts, Source};
use crate::base::clock::Clock;
use crate::base::wire::v1::kv_client::KvClient;
use crate::base::wire::v1::pipe_request::{ExtendedOperation, Operation};
use crate::base::wire::v1::pipe_response::{ExtendedOutcome, Outcome};
use crate::base::wire::v1::scan_response::Entry;
use crate::base::wire::v1::{
    self, ErrorReason, GetRequest, Level, Mutation, PipeRequest, TransactRequest, WriteOptions,
    WriteRequest,
};
use crate::command::backup::connection::{
    Connection, Destination, OPERATION_TIMEOUT_MS, run_blocking, strict_quorum, timed,
};
use crate::command::exit::{Exit, Result};
use crate::node::identity::random_id;
use bytes::Bytes;
use futures_util::stream::{self, FuturesUnordered, StreamExt};
use indicatif::ProgressBar;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tonic::transport::Channel;
use tonic::{Request, Status};
use treering_replication::base::token::{Tablets, Token};

/// The limits of a batch with several entries.
const BATCH_BYTES_MAX: u64 = 128 << 10;
const BATCH_ENTRY_COUNT_MAX: usize = 128;
/// No further batch starts while this many bytes are in flight.
const IN_FLIGHT_BYTES_MAX: u64 = 16 << 20;
/// The number of batches in flight starts at 1. It grows by 1 with each batch that completes within
/// `TARGET_LATENCY`, and is halved otherwise. A fixed number would make the writes to a slow
/// cluster time out, and their retries would slow it further.
const WINDOW_COUNT_MAX: usize = 64;
const TARGET_LATENCY: Duration = Duration::from_secs(1);

#[derive(Default)]
struct Batch {
    entries: Vec<Entry>,
    bytes: u64,
}

/// A write that has not been acknowledged.
struct Pending {
    request: WriteRequest,
    operation: u64,
    /// The start of the first attempt that may have been applied.
    sent_at: Option<Duration>,
}

/// The unacknowledged writes of a batch by request ID, and the latest timestamp of the others.
#[derive(Default)]
struct Writes {
    pending: BTreeMap<u64, Pending>,
    latest_time: u64,
    /// Each write has one mutation, which applies only if its entry is absent.
    is_conditional: bool,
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
    let v1::RouteResponse { tablets: replicas, is_raft, .. } = connection.route(&plan.name).await?;
    let tablets = Tablets::new(replicas.len() as u32).ok();
    let (sender, mut batches) = mpsc::channel(1);
    let (source, name, parts) = (Arc::clone(source), plan.source_name.clone(), plan.parts.clone());
    let reading = run_blocking(move || {
        let (clock, mut counts) = (Clock::start(), Counts::default());
        for (from, to) in parts {
            // The channel closes only if a write has failed, and that error is reported instead.
            let send = |batch| {
                sender.blocking_send((to, batch)).map_err(|_| Exit::Failed.with_message("aborted"))
            };
            let mut batch = Batch::default();
            source.read(&name, from, &mut |mut entry| {
                let bytes = counts.admit(&mut entry, clock.now().wall_ms());
                if batch.entries.len() == BATCH_ENTRY_COUNT_MAX
                    || batch.bytes + bytes > BATCH_BYTES_MAX
                {
                    send(std::mem::take(&mut batch))?;
                }
                batch.bytes += bytes;
                batch.entries.extend((!entry.values.is_empty()).then_some(entry));
                Ok(())
            })?;
            send(batch)?;
        }
        Ok(counts)
    });
    let skipped = RefCell::new(Counts::default());
    let write = async |node: Option<u64>, mut batch: Batch| -> Result<(u64, Duration)> {
        let start = connection.clock.elapsed();
        let first = batch.entries.first().zip(tablets);
        let tablet = first.map(|(entry, tablets)| tablets.of(Token::of(&entry.key)).0 as usize);
        let preferred = Destination::Prefer(tablet.map_or(&[], |tablet| &replicas[tablet].members));
        let destination = node.map_or(preferred, Destination::Only);
        if is_merge {
            for entry in &mut batch.entries {
                if has_value(connection, &plan.name, destination, entry).await? {
                    skipped.borrow_mut().admit(entry, 0);
                    entry.values.clear();
                }
            }
            batch.entries.retain(|entry| !entry.values.is_empty());
        }
        let writes = Writes { is_conditional: is_merge && is_raft, ..Writes::default() };
        // A merge keeps a concurrent write as a sibling, except with the `local` engine.
        let context = (is_merge && !is_raft && node.is_none()).then(Bytes::new);
        write_batch(connection, &plan.name, destination, batch.entries, writes, context).await?;
        progress.inc(batch.bytes);
        Ok((batch.bytes, connection.clock.elapsed() - start))
    };
    let writing = async {
        let (mut in_flight, mut bytes, mut window) = (FuturesUnordered::new(), 0, 1);
        loop {
            let has_room = in_flight.len() < window && bytes < IN_FLIGHT_BYTES_MAX;
            tokio::select! {
                Some((node, batch)) = batches.recv(), if has_room => {
                    bytes += batch.bytes;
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
    counts.entries -= skipped.entries;
    counts.values -= skipped.values;
    counts.bytes -= skipped.bytes;
    Ok(counts)
}

async fn has_value(
    connection: &Connection<'_>,
    keyspace: &str,
    destination: Destination<'_>,
    entry: &Entry,
) -> Result<bool> {
    let (key, sort) = (entry.key.clone(), entry.sort.clone());
    let get = GetRequest { keyspace: keyspace.to_owned(), key, sort, options: strict_quorum() };
    let send = async |mut client: KvClient<_>, request| timed(client.get(request)).await;
    Ok(!connection.read(keyspace, destination, get, send).await?.get_ref().values.is_empty())
}

async fn write_batch(
    connection: &Connection<'_>,
    keyspace: &str,
    destination: Destination<'_>,
    mut entries: Vec<Entry>,
    mut writes: Writes,
    mut context: Option<Bytes>,
) -> Result<()> {
    let may_group = !writes.is_conditional;
    // Without a context a write replaces all values, and with an empty one it replaces none.
    while !entries.is_empty() {
        let partitions = entries.chunk_by_mut(|one, next| may_group && one.key == next.key);
        let first_operation = random_id()?;
        for (id, partition) in (0..).zip(partitions) {
            let key = partition[0].key.clone();
            let mutations = partition.iter_mut().filter_map(|entry| {
                let v1::Value { value, expires_ms, .. } = entry.values.pop()?;
                let (sort, context) = (entry.sort.clone(), context.clone());
                Some((Mutation { sort, value: Some(value), context, ttl_ms: 0 }, expires_ms))
            });
            let (keyspace, (mutations, expires_ms)) = (keyspace.to_owned(), mutations.unzip());
            let request = WriteRequest { keyspace, key, mutations, options: None, expires_ms };
            let operation = first_operation.wrapping_add(id);
            writes.pending.insert(id, Pending { request, operation, sent_at: None });
        }
        writes.complete(connection, keyspace, destination).await?;
        entries.retain(|entry| !entry.values.is_empty());
        context = Some(Bytes::new());
    }
    Ok(())
}

/// Converts a write with one mutation to a transaction that requires its entry to be absent.
fn put_if_absent(mut write: WriteRequest, now_ms: u64) -> TransactRequest {
    let Mutation { sort, value, .. } = write.mutations.swap_remove(0);
    // A transaction takes no absolute expiry time, and a TTL of 0 would mean none.
    let expires_ms = write.expires_ms.pop().filter(|time| *time > 0);
    let ttl_ms = expires_ms.map_or(0, |time| time.saturating_sub(now_ms).max(1));
    let put = v1::step::Put { value: value.unwrap_or_default(), ttl_ms };
    let expected = Some(v1::condition::Expected::Exists(false));
    TransactRequest {
        keyspace: write.keyspace,
        key: write.key,
        conditions: vec![v1::Condition { sort: sort.clone(), expected }],
        steps: vec![v1::Step { sort, action: Some(v1::step::Action::Put(put)) }],
        options: write.options,
        ..TransactRequest::default()
    }
}

impl Writes {
    /// Sends the pending writes until all are acknowledged.
    async fn complete(
        &mut self,
        connection: &Connection<'_>,
        keyspace: &str,
        destination: Destination<'_>,
    ) -> Result<()> {
        let mut attempts = connection.attempts(keyspace, destination);
        let after = self.latest_time;
        loop {
            let client = attempts.next().await?;
            let now = connection.clock.elapsed();
            let requests = self.pending.iter_mut().map(|(id, write)| {
                let options = WriteOptions {
                    level: Level::Quorum.into(),
                    strict: true,
                    timeout_ms: OPERATION_TIMEOUT_MS,
                    operation: write.operation,
                    age_ms: write.sent_at.map_or(0, |start| (now - start).as_millis() as u32 + 1),
                    after,
                    ..WriteOptions::default()
                };
                write.sent_at.get_or_insert(now);
                let request = WriteRequest { options: Some(options), ..write.request.clone() };
                let mut message = PipeRequest { id: *id, ..PipeRequest::default() };
                if self.is_conditional {
                    let request = put_if_absent(request, connection.clock.now().wall_ms());
                    message.extended_operation = Some(ExtendedOperation::Transact(request));
                } else {
                    message.operation = Some(Operation::Write(request));
                }
                message
            });
            let requests: Vec<_> = requests.collect();
            let count = requests.len();
            let result =
                self.exchange(connection, client, connection.request(requests)?, now).await;
            if self.pending.len() < count {
                attempts.progress();
            }
            match result {
                _ if self.pending.is_empty() => return Ok(()),
                Err(status) => attempts.fail(&status).await?,
                Ok(error) => {
                    let exit = match error.reason() {
                        ErrorReason::NotAllowed => Exit::Denied,
                        reason if connection.is_permanent(reason) => Exit::Failed,
                        _ => Exit::Unavailable,
                    };
                    attempts.fail_with(error.reason(), exit.with_message(error.message)).await?;
                }
            }
        }
    }

    /// Turns a write that is too old to be deduplicated into a new one. Returns false if it adds a
    /// sibling, which a second write would duplicate.
    fn renew(&mut self, id: u64) -> bool {
        let Some(write) = self.pending.get_mut(&id) else { return false };
        write.operation = write.operation.wrapping_add(BATCH_ENTRY_COUNT_MAX as u64);
        write.sent_at = None;
        write.request.mutations.iter().all(|mutation| mutation.context.is_none())
    }

    /// Makes the attempt that starts at `now`, and removes the acknowledged writes. Returns the
    /// error of one of the others, preferring a permanent one.
    async fn exchange(
        &mut self,
        connection: &Connection<'_>,
        mut client: KvClient<Channel>,
        requests: Request<Vec<PipeRequest>>,
        now: Duration,
    ) -> std::result::Result<v1::Error, Status> {
        let count = requests.get_ref().len();
        let mut responses = timed(client.pipe(requests.map(stream::iter))).await?.into_inner();
        let mut last_error = v1::Error::default();
        for _ in 0..count {
            let response = timed(responses.message()).await?;
            let response = response.ok_or_else(|| Status::unavailable("the stream ended early"))?;
            match response.outcome {
                // Whatever the verdict, the entry has a value now.
                None if matches!(
                    response.extended_outcome,
                    Some(ExtendedOutcome::Transacted(_))
                ) =>
                {
                    self.pending.remove(&response.id);
                }
                Some(Outcome::Written(receipt)) => {
                    self.latest_time = self.latest_time.max(receipt.time);
                    self.pending.remove(&response.id);
                }
                Some(Outcome::Error(error))
                    if error.reason() == ErrorReason::Forgotten && self.renew(response.id) =>
                {
                    last_error = v1::Error { message: error.message, ..v1::Error::default() };
                }
                Some(Outcome::Error(error)) if connection.is_permanent(error.reason()) => {
                    return Ok(error);
                }
                Some(Outcome::Error(error)) => {
                    let is_rejected = !matches!(
                        error.reason(),
                        ErrorReason::UnknownOutcome | ErrorReason::Unspecified
                    );
                    if let Some(write) = self.pending.get_mut(&response.id) {
                        // A write that was certainly not applied need not be deduplicated.
                        write.sent_at.take_if(|sent_at| is_rejected && *sent_at == now);
                    }
                    last_error = error;
                }
                _ => return Err(Status::internal("the response does not match the request")),
            }
        }
        // Dropping a stream before its end would reset it. All responses have arrived either way.
        let _ = timed(responses.message()).await;
        Ok(last_error)
    }
}
