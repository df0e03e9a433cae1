//! [`WriteFuture`], the result of an asynchronous write.

#[cfg(doc)]
use crate::base::error::Error;
use crate::base::error::Result;
use crate::base::yielding::must_yield;
use crate::db::open::DbHandle;
use crate::db::write::WriteProgress;
use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

/// A future that resolves to the result of a write. Returned by
/// [`Keyspace::put_async`](crate::Keyspace::put_async) and the other asynchronous writes.
///
/// It works with any executor, borrows nothing, and may move between threads. The write starts with
/// the call, not with the first poll. `Ok` and each error mean the same as for the blocking write.
///
/// # Threads
/// The database's write thread commits the write, because even a copy into the memory-mapped WAL
/// can wait for the disk. A second thread syncs the WAL, once for all `Sync` writes that are
/// waiting. Both threads start on first use.
///
/// The call itself commits only an unlogged ([`Durability::None`](crate::Durability::None)) write
/// of up to 128 KiB and 256 operations, and only if nothing would wait. About every 256th of those
/// futures yields once, so that other tasks can run.
///
/// With [`Background::Manual`](crate::Background::Manual) there are no threads. The call then
/// blocks like the blocking write, and the future is ready.
///
/// # Ordering
/// The asynchronous writes of a database commit in the order of their calls, whichever future is
/// polled first. A read or a blocking write is ordered after one only once its future has resolved.
///
/// # Cancellation
/// Dropping the future cancels the steps that have not started. The write is then applied either
/// entirely or not at all, and a `Sync` write may remain unsynced. If it is applied, it keeps its
/// place in the order. So await the future of every write that must take effect.
///
/// # Memory
/// A waiting write holds one copy of its data, which counts against
/// [`Options::memory_limit`](crate::Options::memory_limit) and is freed if the future is dropped.
/// A future resolves no sooner than the blocking write would return, so awaiting it provides
/// backpressure. No write is rejected for lack of memory: limit the number of pending futures.
///
/// # Closing
/// A pending future keeps the database open, like a handle. After [`Db::close`](crate::Db::close),
/// a write that was not committed yet returns [`Error::Closed`], and one that was committed gets
/// the result of its sync. In a forked child, a pending future returns [`Error::Forked`].
#[must_use = "dropping the future can cancel the write"]
pub struct WriteFuture {
    /// `None` once the future has completed.
    progress: Option<WriteProgress>,
    /// Set while the write is pending.
    handle: Option<Arc<DbHandle>>,
}

impl WriteFuture {
    pub(crate) fn new(handle: &Arc<DbHandle>, progress: WriteProgress) -> WriteFuture {
        let progress = match progress {
            WriteProgress::Done(result) if handle.inner.has_async_threads() && must_yield(1, 0) => {
                WriteProgress::Yielding(result)
            }
            progress => progress,
        };
        let handle = matches!(progress, WriteProgress::Waiting(_)).then(|| Arc::clone(handle));
        WriteFuture { progress: Some(progress), handle }
    }

    /// Creates the future of a write that has ended.
    pub(crate) fn done(handle: &Arc<DbHandle>, result: Result<()>) -> WriteFuture {
        WriteFuture::new(handle, WriteProgress::Done(result))
    }
}

impl Future for WriteFuture {
    type Output = Result<()>;

    /// # Panics
    /// Panics if the future is polled again after it has completed.
    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<()>> {
        let progress = self.progress.as_mut().expect("WriteFuture polled after completion");
        let result = ready!(progress.poll(context.waker()));
        (self.progress, self.handle) = (None, None);
        Poll::Ready(result)
    }
}

impl fmt::Debug for WriteFuture {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self.progress {
            Some(WriteProgress::Done(_) | WriteProgress::Yielding(_)) => "WriteFuture(ready)",
            Some(WriteProgress::Waiting(_)) => "WriteFuture(pending)",
            None => "WriteFuture(completed)",
        })
    }
}
