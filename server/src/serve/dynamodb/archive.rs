//! The archive, as the DynamoDB gateway restores tables from it.

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, mpsc};
use treering_archive::base::span::Span as ArchiveSpan;
use treering_archive::cluster::Host;
use treering_archive::restore::{self, Point, ReadOptions};
use treering_archive::{Error, ErrorKind, Result, control};
use treering_dynamodb::{Archive, ArchiveError, Batches, ReadPurpose, Window};
use treering_replication::base::ids::KeyspaceId;
use treering_replication::storage::{Key, Span};

/// The reads of a node at one time. Further ones wait.
const LOOKUP_COUNT_MAX: usize = 1;
const COPY_COUNT_MAX: usize = 2;
/// Sorting leaves this share of the disk free, which exceeds the reserve of the engine.
const SPARE_PERCENT: u64 = 10;
/// Fewer changes are sorted in memory.
const SPILL_BYTES_MIN: u64 = 1 << 20;
const BATCH_COUNT_MAX: usize = 1024;
const BATCH_BYTES_MAX: usize = 1 << 20;

/// Sends batches, and then an empty one. A reader that just vanishes has therefore failed.
type Sender = mpsc::Sender<Result<Vec<(Key, Bytes)>>>;

pub(super) struct NodeArchive {
    host: Arc<dyn Host>,
    /// Runs all requests to the target.
    runtime: Handle,
    sort_directory: PathBuf,
    /// The memory of each read.
    read_bytes: usize,
    lookups: Arc<Semaphore>,
    copies: Arc<Semaphore>,
}

impl NodeArchive {
    pub(super) fn new(
        host: Arc<dyn Host>,
        runtime: Handle,
        sort_directory: PathBuf,
        memory_bytes: usize,
    ) -> NodeArchive {
        let [lookups, copies] =
            [LOOKUP_COUNT_MAX, COPY_COUNT_MAX].map(|count| Arc::new(Semaphore::new(count)));
        let read_bytes = memory_bytes / (LOOKUP_COUNT_MAX + COPY_COUNT_MAX);
        NodeArchive { host, runtime, sort_directory, read_bytes, lookups, copies }
    }
}

impl Archive for NodeArchive {
    fn keep_ms(&self) -> Option<u64> {
        let record = self.host.record();
        record.is_running.then_some(record.settings.keep_ms)
    }

    fn windows(&self, keyspace: &str) -> Vec<Window> {
        let (record, mut windows) = (self.host.record(), Vec::new());
        let reports = record.report.keyspaces.iter();
        for report in reports.filter(|it| it.name == keyspace && it.is_continuous) {
            let id = KeyspaceId(report.id);
            windows.extend(report.windows.iter().map(|it| (it.first_ms..=it.last_ms, id)));
        }
        windows.sort_by_key(|it| *it.0.end());
        windows
    }

    fn flush(&self, keyspace: KeyspaceId) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            // The caller finds the result in the windows.
            control::flush(&*self.host, Some(keyspace.0)).await;
        })
    }

    fn read(&self, keyspace: &str, at_ms: u64, spans: Vec<Span>, purpose: ReadPurpose) -> Batches {
        let mut options = ReadOptions::default();
        options.spans = spans.into_iter().map(|it| ArchiveSpan::new(it.start, it.end)).collect();
        (options.directory, options.memory_bytes) = (self.sort_directory.clone(), self.read_bytes);
        let (sender, receiver) = mpsc::channel(1);
        let (watched, directory) = (sender.clone(), self.sort_directory.clone());
        options.check = Box::new(move |bytes| check_read(&watched, &directory, bytes));
        let limit = if purpose == ReadPurpose::Lookup { &self.lookups } else { &self.copies };
        let (host, limit) = (Arc::clone(&self.host), Arc::clone(limit));
        let read = Read { host, limit, keyspace: keyspace.to_owned(), at_ms, options };

        self.runtime.spawn(async move {
            let started = tokio::select! {
                started = read.start(sender.clone()) => started,
                () = sender.closed() => return,
            };
            if let Err(error) = started {
                // This fails only if the stream was dropped.
                let _ = sender.send(Err(error)).await;
            }
        });
        Box::pin(stream::try_unfold(receiver, |mut receiver| async move {
            let stopped = || Err(ErrorKind::Unavailable.with_message("the node is shutting down"));
            let batch = receiver.recv().await.unwrap_or_else(stopped).map_err(classify);
            batch.map(|batch| (!batch.is_empty()).then_some((batch, receiver)))
        }))
    }
}

/// Ends a read that was abandoned, or whose sorting could fill the disk.
fn check_read(sender: &Sender, directory: &Path, sorted_bytes: u64) -> Result<()> {
    if sender.is_closed() {
        return Err(ErrorKind::Unavailable.with_message("the read was abandoned"));
    }
    if sorted_bytes < SPILL_BYTES_MIN {
        return Ok(());
    }
    let refusal = |cause: String| {
        ErrorKind::Unavailable
            .with_message(format!("cannot sort in {}: {cause}", directory.display()))
    };
    let stats = rustix::fs::statvfs(directory).map_err(|error| refusal(error.to_string()))?;
    let [free_bytes, total_bytes] =
        [stats.f_bavail, stats.f_blocks].map(|it| it.saturating_mul(stats.f_frsize));
    let needed_bytes = sorted_bytes + total_bytes / 100 * SPARE_PERCENT;
    if free_bytes >= needed_bytes {
        return Ok(());
    }
    let (needed, free) = (needed_bytes >> 20, free_bytes >> 20);
    Err(refusal(format!("it needs {needed} MiB, but {free} MiB are free; add disk space")))
}

fn classify(error: Error) -> ArchiveError {
    match error.is_bad_file() || error.kind == ErrorKind::OutsideWindow {
        true => ArchiveError::Lost(error.message),
        false => ArchiveError::Unavailable(error.message),
    }
}

struct Read {
    host: Arc<dyn Host>,
    limit: Arc<Semaphore>,
    keyspace: String,
    at_ms: u64,
    options: ReadOptions,
}

impl Read {
    /// Waits for its turn, and starts a thread that sends the records.
    async fn start(self, sender: Sender) -> Result<()> {
        let permit = Arc::clone(&self.limit).acquire_owned().await.expect("it is never closed");
        let (point, runtime) = (self.find_point().await?, Handle::current());
        let spawned = std::thread::Builder::new().name("table-restore".into()).spawn(move || {
            if let Err(error) = send_records(&point, &runtime, self.options, &sender) {
                // This fails only if the stream was dropped.
                let _ = sender.blocking_send(Err(error));
            }
            drop((point, permit));
        });
        spawned.map(drop).map_err(|error| {
            ErrorKind::Unavailable.with_message(format!("cannot start a thread: {error}"))
        })
    }

    /// Uses the last target even if the archive was stopped, so that a restore can finish.
    async fn find_point(&self) -> Result<Point> {
        let (target, name) = (self.host.record().settings.target.clone(), &self.keyspace);
        let absent = || ErrorKind::OutsideWindow.with_message(format!("it has no keyspace {name}"));
        if target.is_empty() {
            return Err(absent());
        }
        let (store, key) = self.host.open(&target)?;
        // A directory may be unmounted for a while.
        let empty = || ErrorKind::Unavailable.with_message(format!("{target} holds no archive"));
        let archive = restore::Archive::open(store, key).await?.ok_or_else(empty)?;
        // The request has checked the window, which may have moved past the time since.
        let archive = archive.including_expired();
        if archive.keyspaces().iter().all(|it| it.name != *name) {
            return Err(absent());
        }
        archive.points(Some(name), Some(self.at_ms)).await?.pop().ok_or_else(absent)
    }
}

/// Blocks until all records are sent, or the stream is dropped.
fn send_records(
    point: &Point,
    runtime: &Handle,
    options: ReadOptions,
    sender: &Sender,
) -> Result<()> {
    let mut entries = point.entries(runtime, options)?.fuse();
    loop {
        let (mut batch, mut bytes) = (Vec::new(), 0);
        while batch.len() < BATCH_COUNT_MAX
            && bytes < BATCH_BYTES_MAX
            && let Some((stored, entry)) = entries.next().transpose()?
        {
            let Some(value) = entry.values.first() else { continue };
            bytes += stored.len() + value.value.len();
            let key = Key::from_stored(stored.into());
            let key = key.map_err(|error| ErrorKind::Corrupt.with_message(error))?;
            // A shared value would keep its whole file in memory.
            batch.push((key, Bytes::copy_from_slice(&value.value)));
        }
        let is_last = batch.is_empty();
        if sender.blocking_send(Ok(batch)).is_err() || is_last {
            return Ok(());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn read_ends_without_a_receiver_or_without_space() {
        let ((sender, receiver), directory) = (mpsc::channel(1), Path::new("."));
        assert_eq!(check_read(&sender, directory, 0), Ok(()));
        assert!(
            check_read(&sender, directory, 1 << 63).unwrap_err().message.contains("MiB are free")
        );
        drop(receiver);
        assert!(check_read(&sender, directory, 0).unwrap_err().message.contains("abandoned"));
    }
}
