//! Asynchronous writes: an inline commit where possible, and otherwise the blocking commit on the
//! write thread.
//!
//! ```text
//!   call ──(unlogged, nothing is queued or would wait)──> inline commit ──────────────> done
//!     └──> write queue ──> write thread: blocking commit, no sync ─────┬─────────────────^
//!                                                      `Sync` only:    └─> sync queue ───┘
//! ```
//!
//! Group commit needs no further state. The first job of the sync queue syncs the whole WAL, so the
//! jobs that were queued before that sync began find their records durable.
//!
//! Guarantees:
//! 1. Writes commit in the order of their calls. An inline commit holds the lock of the write
//!    queue, and requires that queue to be idle.
//! 2. A write makes progress whether or not its future is polled.
//! 3. Throttling is charged once per write. The delay of an inline commit is slept in the write
//!    queue, where it holds back its own future and all later writes.

use crate::base::error::Result;
use crate::base::key::{KeyspaceId, Kind};
use crate::base::options::Durability;
use crate::base::yielding::add_work;
use crate::db::observability::TimedOperation;
use crate::db::state::DbInner;
use crate::db::workers::Task;
use crate::db::write::inline_commit::is_inline_write;
use crate::db::write::record::WriteClass;
use crate::format::batch::{BatchBuilder, OPERATION_HEADER_BYTES_MAX};
use crate::mem::budget::MemoryCategory;
use std::sync::Arc;
use std::task::{Poll, Waker, ready};
use std::time::Duration;

/// The progress of an asynchronous write.
pub(crate) enum WriteProgress {
    Done(Result<()>),
    /// The write has ended, but the future lets other tasks run first.
    Yielding(Result<()>),
    /// A job of the write queue or the sync queue, which returns the next stage.
    Waiting(Task<WriteProgress>),
}

impl WriteProgress {
    /// Returns the result of the write once its last stage has finished.
    pub(crate) fn poll(&mut self, waker: &Waker) -> Poll<Result<()>> {
        loop {
            match self {
                WriteProgress::Done(result) => return Poll::Ready(result.clone()),
                WriteProgress::Yielding(result) => {
                    *self = WriteProgress::Done(result.clone());
                    waker.wake_by_ref();
                    return Poll::Pending;
                }
                WriteProgress::Waiting(task) => *self = ready!(task.poll(waker))?,
            }
        }
    }
}

impl DbInner {
    /// Like `write_one`, or like `write_range_delete` if `key` and `value` are the bounds of a
    /// range.
    pub(crate) fn write_one_async(
        self: &Arc<Self>,
        kind: Kind,
        keyspace: KeyspaceId,
        key: &[u8],
        value: &[u8],
        durability: Durability,
    ) -> Result<WriteProgress> {
        let mut operations =
            BatchBuilder::with_capacity(OPERATION_HEADER_BYTES_MAX + key.len() + value.len());
        match kind {
            Kind::Merge => operations.push_merge(keyspace, key, value),
            Kind::Delete => operations.push_delete(keyspace, key),
            Kind::DeleteRange => operations.push_delete_range(keyspace, key, value),
            _ => operations.push_put(keyspace, key, value),
        }?;
        let has_operator = || {
            let read_state = self.current.state();
            read_state.version(keyspace).is_some_and(|version| version.merge_operator().is_some())
        };
        let check = || kind != Kind::Merge || has_operator();
        let inline = self.try_write_async(&operations, WriteClass::Ordinary, durability, check);
        Ok(inline.unwrap_or_else(|| {
            // Not `write_batch`, which treats a large value and a range delete differently.
            self.queue_write(operations.bytes().len(), durability, move |db, durability| {
                let operation = operations.reader().flatten().next();
                let (key, value) = operation.map(|it| (it.key, it.value)).expect("it was pushed");
                match kind {
                    Kind::DeleteRange => db.write_range_delete(keyspace, key, value, durability),
                    _ => db.write_one(kind, keyspace, key, value, durability),
                }
            })
        }))
    }

    /// Like `write_batch`.
    pub(crate) fn write_batch_async(
        self: &Arc<Self>,
        operations: BatchBuilder,
        class: WriteClass,
        durability: Durability,
    ) -> WriteProgress {
        if operations.is_empty() {
            return WriteProgress::Done(self.check_modifiable());
        }
        self.try_write_async(&operations, class, durability, || true).unwrap_or_else(|| {
            self.queue_write(operations.bytes().len(), durability, move |db, durability| {
                db.write_batch(&operations, class, durability)
            })
        })
    }

    /// Commits a non-empty batch inline if `check` returns true under the commit lock. If this
    /// returns `None`, nothing has happened, and the caller must use `queue_write`.
    pub(crate) fn try_write_async(
        self: &Arc<Self>,
        operations: &BatchBuilder,
        class: WriteClass,
        durability: Durability,
        check: impl FnOnce() -> bool,
    ) -> Option<WriteProgress> {
        if let Err(error) = self.check_loggable() {
            return Some(WriteProgress::Done(Err(error)));
        }
        let (count, bytes) = (operations.len() as usize, operations.bytes().len());
        if !self.has_async_threads() || !is_inline_write(durability, count, bytes) {
            return None;
        }
        let start = self.start_timer();
        let try_commit = || self.try_commit(operations, class, check);
        let result = self.workers.writes.run_if_idle(try_commit).flatten()?;
        add_work(count - 1, bytes);
        let delay = result.as_ref().ok().and_then(|()| self.write_delay(bytes));
        Some(match delay {
            None => self.finish_write(result, durability, start),
            Some(delay) => self.submit_write(durability, start, move |db| {
                db.sleep_throttled(delay);
                Ok(())
            }),
        })
    }

    /// Runs `write`, a blocking write that holds `bytes` of memory, after all earlier asynchronous
    /// writes. It must commit with the durability mode that it receives.
    pub(crate) fn queue_write(
        self: &Arc<Self>,
        bytes: usize,
        durability: Durability,
        write: impl FnOnce(&DbInner, Durability) -> Result<()> + Send + 'static,
    ) -> WriteProgress {
        if let Err(error) = self.health.check_open() {
            return WriteProgress::Done(Err(error));
        }
        if !self.has_async_threads() {
            let result = self.timed(TimedOperation::Write, || write(self, durability));
            return WriteProgress::Done(result);
        }
        let charge = self.memory_budget.charge(MemoryCategory::Jobs, bytes as u64);
        self.submit_write(durability, self.start_timer(), move |db| {
            let _charge = charge;
            write(
                db,
                if durability == Durability::Sync { Durability::Buffered } else { durability },
            )
        })
    }

    /// See [`Db::sync_wal_async`](crate::Db::sync_wal_async).
    pub(crate) fn sync_wal_async(self: &Arc<Self>) -> WriteProgress {
        match self.check_loggable() {
            Ok(()) => self.queue_sync(None),
            Err(error) => WriteProgress::Done(Err(error)),
        }
    }

    fn submit_write(
        self: &Arc<Self>,
        durability: Durability,
        start: Option<Duration>,
        write: impl FnOnce(&DbInner) -> Result<()> + Send + 'static,
    ) -> WriteProgress {
        let db = Arc::clone(self);
        let job = move || db.finish_write(write(&db), durability, start);
        WriteProgress::Waiting(self.workers.writes.submit(&self.thread_pool, job))
    }

    /// Completes a write that began at `start`, or queues the sync that it still needs.
    fn finish_write(
        self: &Arc<Self>,
        result: Result<()>,
        durability: Durability,
        start: Option<Duration>,
    ) -> WriteProgress {
        if result.is_ok() && durability == Durability::Sync {
            return self.queue_sync(start);
        }
        self.record_since(TimedOperation::Write, start);
        WriteProgress::Done(result)
    }

    /// Makes the WAL durable up to its current end.
    fn queue_sync(self: &Arc<Self>, write_start: Option<Duration>) -> WriteProgress {
        let (db, lsn, start) = (Arc::clone(self), self.wal.appended_lsn(), self.start_timer());
        let sync = move || {
            let result = db.wal.sync(lsn).map_err(|error| db.record_failure(error));
            db.record_since(TimedOperation::SyncWait, start);
            db.record_since(TimedOperation::Write, write_start);
            WriteProgress::Done(result)
        };
        if self.wal.durable_lsn() >= lsn || !self.has_async_threads() {
            return sync();
        }
        WriteProgress::Waiting(self.workers.syncs.submit(&self.thread_pool, sync))
    }

    /// Returns the current time if histograms are enabled.
    fn start_timer(&self) -> Option<Duration> {
        self.histograms.as_ref().map(|_| self.environment.clock.now())
    }

    fn record_since(&self, operation: TimedOperation, start: Option<Duration>) {
        if let Some(start) = start {
            self.record_duration(operation, self.environment.clock.now().saturating_sub(start));
        }
    }
}
