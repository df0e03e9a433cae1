//! Writes the entries of a backup to the cluster, synced and at a strict `QUORUM`.
//!
//! A thread reads the backup into batches, several of which are written at once.
//!
//! A merge never replaces a concurrent write. It adds siblings instead, or in a raft keyspace
//! writes each entry on the condition that it has not changed. Only an older entry of a quorum
//! keyspace is replaced unconditionally.

use super::batches::{self, Batch};
use super::conditional;
use super::existing::{self, Merge};
use super::keyspace::Plan;
use super::progress::{Checkpoint, Frontier};
use super::source::Source;
use crate::base::exit::{Exit, Result};
use crate::base::system::run_detached;
use crate::connection::bulk_loads::has_loads;
use crate::connection::cluster::Connection;
use crate::connection::session::OPERATION_TIMEOUT_MS;
use crate::connection::writer::{Job, Row, Writer};
use futures_util::future::LocalBoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt};
use indicatif::ProgressBar;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;
use treering_client::proto::scan_response::Entry;
use treering_client::proto::{Level, Value, WriteOptions};
use treering_client::unstable::{tablet_of, token_of};

/// No further batch starts while those in flight take this much memory.
const IN_FLIGHT_BYTES_MAX: u64 = 24 << 20;
/// The number of batches in flight starts at 1. It grows by 1 with each batch that completes within
/// `TARGET_LATENCY`, and is halved otherwise. A fixed number would make the writes to a slow
/// cluster time out, and their retries would slow it further.
const WINDOW_COUNT_MAX: usize = 64;
const TARGET_LATENCY: Duration = Duration::from_secs(1);

/// Writes the entries of a keyspace that follow `start`, and passes each later checkpoint to
/// `record`. A merge skips the entries that the cluster keeps.
pub(super) fn keyspace<'a>(
    connection: &'a Connection,
    source: &'a Arc<dyn Source>,
    plan: &'a Plan,
    merge: Option<Merge>,
    bar: &'a ProgressBar,
    start: Checkpoint,
    record: &'a mut dyn FnMut(&Checkpoint),
) -> LocalBoxFuture<'a, Result<()>> {
    Box::pin(async move {
        let (level, timeout_ms) = (Level::Quorum.into(), OPERATION_TIMEOUT_MS);
        let options = WriteOptions { level, timeout_ms, strict: true, ..WriteOptions::default() };
        let session = connection.session(&plan.name).awaiting_keyspace();
        let writer = Writer::new(session, session.routes().await?.0, options)?;
        let tablet_count = has_loads(&writer.routes.latest()).then(|| writer.routes.tablet_count());
        let (sender, mut receiver) = mpsc::channel::<Batch>(1);
        let (mut frontier, mut batch_count) = (Frontier::new(start.clone()), 0);
        let (source, name, parts) =
            (Arc::clone(source), plan.source_name.clone(), plan.parts.clone());
        // A source may skip or sort for a long time, and a signal must end the process meanwhile.
        let reading = run_detached(move || {
            // The channel closes only if a write has failed, and that error is reported instead.
            let send = |batch| {
                sender.blocking_send(batch).map_err(|_| Exit::Failed.with_message("aborted"))
            };
            batches::read(&*source, &name, &parts, start, tablet_count.as_ref(), send)
        });
        let write = async |number: u64, batch: Batch| -> Result<(u64, Checkpoint, u64, Duration)> {
            let Batch { node, mut entries, weight, mut end } = batch;
            let (started, bytes) = (Instant::now(), end.counts.bytes);
            let routes = writer.routes.latest();
            let token = entries.first().map_or(0, |entry| token_of(&entry.key));
            let tablet = routes.tablets.get(tablet_of(token, routes.tablets.len()));
            let session = session.at_node_or(node, tablet.map_or(&[], |it| &it.members));
            let mut replaced = Vec::new();
            if let Some(merge) = merge {
                let kept;
                (kept, replaced) = existing::remove(session, &mut entries, merge).await?;
                end.counts.keep(kept);
            }
            if merge.is_some() && routes.is_raft {
                conditional::put_if_unchanged(session, &entries, &replaced, options).await?;
            } else {
                // A merge keeps a concurrent write as a sibling, except with the `local` engine.
                let keeps_values = |index| node.is_none() && replaced.get(index) == Some(&None);
                write_entries(&writer, node, &entries, keeps_values).await?;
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
    })
}

async fn write_entries(
    writer: &Writer<'_>,
    node: Option<u64>,
    entries: &[Entry],
    keeps_values: impl Fn(usize) -> bool,
) -> Result<()> {
    let job = entries.iter().enumerate();
    let job = job.map(|(index, it)| (token_of(&it.key), it.values.len(), keeps_values(index)));
    // A backup has the newest value first.
    let row = |index: usize, unwritten_count: usize| {
        let Entry { key, sort, values, .. } = &entries[index];
        let Value { ref value, expires_ms, .. } = values[unwritten_count - 1];
        Row { key: key.clone(), sort: sort.clone(), value: value.clone(), ttl_ms: 0, expires_ms }
    };
    let failures = writer.write(&Job::new(node, job), &row).await;
    failures.into_iter().next().map_or(Ok(()), |failure| Err(failure.error))
}
