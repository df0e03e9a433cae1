//! The futures of asynchronous gets, and the promise through which the reactor thread completes
//! them.

use crate::base::error::Result;
use crate::base::slice::PinnedSlice;
use crate::db::async_read::allowance::Reservation;
use crate::db::async_read::large_reads::{DeferredGet, LargeReadHandle};
use crate::db::lookup::GetResult;
use crate::db::workers::Task;
use crate::db::workers::oneshot::{self, Receiver, Sender};
use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

/// The reactor's response to a get.
enum GetResponse {
    /// The get has finished. The reservation accounts for the block that the result pins.
    Finished(GetResult, Option<Reservation>),
    /// The get needs a block that the reactor will not read. It continues in `large_reads`.
    Deferred(Box<DeferredGet>),
}

/// The sending half of a [`GetFuture`]. Dropping an unfulfilled promise completes the future with
/// `Closed`.
pub(crate) struct Promise(Sender<GetResponse>);

impl Promise {
    /// Stores the result and wakes the future.
    pub(crate) fn fulfill(self, result: GetResult, reservation: Option<Reservation>) {
        self.0.send(GetResponse::Finished(result, reservation));
    }

    /// Hands the unfinished get back to its future and wakes the future.
    pub(crate) fn defer(self, get: DeferredGet) {
        self.0.send(GetResponse::Deferred(Box::new(get)));
    }
}

/// A future that resolves to the value of a key. Returned by
/// [`Keyspace::get_async`](crate::Keyspace::get_async).
///
/// It works with any executor and may move between threads. It can be dropped at any time: a read
/// that is already in flight still completes and adds its block to the cache.
///
/// A block above 128 KiB is read only after the future has been polled, and only while the large
/// values that other futures have not yet returned total less than 1/32 of the memory limit.
/// Futures may be awaited in any order: a value that blocks another future is discarded and read
/// again later.
#[must_use = "the result of the get is lost unless the future is awaited"]
pub struct GetFuture {
    state: State,
}

enum State {
    Ready(GetResult),
    /// The get has ended, but the future lets other tasks run first.
    Yielding(GetResult),
    /// Waiting for a read thread to load metadata.
    Starting(Box<Task<GetFuture>>),
    /// Waiting for the reactor.
    Pending(Receiver<GetResponse>),
    Deferred(LargeReadHandle),
    Completed,
}

impl GetFuture {
    /// Creates a future that is immediately ready.
    pub(crate) fn ready(result: GetResult) -> GetFuture {
        GetFuture { state: State::Ready(result) }
    }

    /// Creates a future that is ready at its second poll.
    pub(crate) fn yielding(result: GetResult) -> GetFuture {
        GetFuture { state: State::Yielding(result) }
    }

    /// Creates a future that continues as the one that `task` returns.
    pub(crate) fn starting(task: Task<GetFuture>) -> GetFuture {
        GetFuture { state: State::Starting(Box::new(task)) }
    }

    /// Creates a pending future and the promise that completes it.
    pub(crate) fn pending() -> (GetFuture, Promise) {
        let (sender, receiver) = oneshot::channel();
        (GetFuture { state: State::Pending(receiver) }, Promise(sender))
    }

    /// Polls for the reactor's response.
    #[inline]
    fn poll_response(&mut self, context: &mut Context<'_>) -> Poll<GetResponse> {
        match std::mem::replace(&mut self.state, State::Completed) {
            State::Ready(result) => Poll::Ready(GetResponse::Finished(result, None)),
            State::Yielding(result) => {
                self.state = State::Ready(result);
                context.waker().wake_by_ref();
                Poll::Pending
            }
            State::Starting(task) => self.poll_start(task, context),
            State::Pending(receiver) => {
                let response = receiver.poll(context.waker());
                if response.is_pending() {
                    self.state = State::Pending(receiver);
                }
                response
                    .map(|it| it.unwrap_or_else(|error| GetResponse::Finished(Err(error), None)))
            }
            State::Deferred(_) | State::Completed => {
                panic!("GetFuture polled after completion")
            }
        }
    }

    #[cold]
    fn poll_start(
        &mut self,
        mut task: Box<Task<GetFuture>>,
        context: &mut Context<'_>,
    ) -> Poll<GetResponse> {
        let Poll::Ready(result) = task.poll(context.waker()) else {
            self.state = State::Starting(task);
            return Poll::Pending;
        };
        *self = result.unwrap_or_else(|error| GetFuture::ready(Err(error)));
        self.poll_response(context)
    }
}

impl Future for GetFuture {
    type Output = Result<Option<PinnedSlice>>;

    /// # Panics
    /// Panics if the future is polled again after it has completed.
    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        loop {
            if let State::Deferred(large_read) = &mut self.state {
                let mut results = ready!(large_read.poll(context.waker()));
                self.state = State::Completed;
                return Poll::Ready(results.swap_remove(0));
            }
            match ready!(self.poll_response(context)) {
                GetResponse::Finished(result, _reservation) => return Poll::Ready(result),
                GetResponse::Deferred(get) => {
                    self.state = State::Deferred(LargeReadHandle::new(vec![*get]))
                }
            }
        }
    }
}

impl fmt::Debug for GetFuture {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self.state {
            State::Ready(_) | State::Yielding(_) => "GetFuture(ready)",
            State::Starting(_) | State::Pending(_) => "GetFuture(pending)",
            State::Deferred(_) => "GetFuture(deferred)",
            State::Completed => "GetFuture(completed)",
        })
    }
}

impl fmt::Debug for Promise {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Promise")
    }
}

/// A future that resolves to the values of several keys, all read from one consistent state.
/// Returned by [`Keyspace::multi_get_async`](crate::Keyspace::multi_get_async).
///
/// Like [`GetFuture`], it works with any executor, is `Send`, and can be dropped at any time.
///
/// Its large values are read together, so all of them are in memory when it completes.
#[must_use = "the results of the gets are lost unless the future is awaited"]
pub struct MultiGetFuture {
    gets: Vec<GetFuture>,
    results: Vec<GetResult>,
    reservations: Vec<Reservation>,
    /// Gets that the reactor has deferred. They are collected here until every get has a response.
    deferred: Vec<DeferredGet>,
    /// For each deferred get, its index in `results`.
    deferred_indexes: Vec<usize>,
    large_read: Option<LargeReadHandle>,
    must_yield: bool,
}

impl MultiGetFuture {
    /// Combines gets that were started on one read state. If `must_yield`, the first poll is
    /// pending.
    pub(crate) fn new(gets: Vec<GetFuture>, must_yield: bool) -> MultiGetFuture {
        MultiGetFuture {
            results: Vec::with_capacity(gets.len()),
            gets,
            reservations: Vec::new(),
            deferred: Vec::new(),
            deferred_indexes: Vec::new(),
            large_read: None,
            must_yield,
        }
    }
}

impl Future for MultiGetFuture {
    type Output = Vec<Result<Option<PinnedSlice>>>;

    /// # Panics
    /// Panics if the future is polled again after it has completed, unless it has no keys.
    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let this = &mut *self;
        if std::mem::take(&mut this.must_yield) {
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        // All reads were started when this future was created, so polling the gets in order loses
        // no concurrency and registers only one waker at a time.
        while let Some(get) = this.gets.get_mut(this.results.len()) {
            match ready!(get.poll_response(context)) {
                GetResponse::Finished(result, reservation) => {
                    this.results.push(result);
                    this.reservations.extend(reservation);
                }
                GetResponse::Deferred(get) => {
                    this.deferred.push(*get);
                    this.deferred_indexes.push(this.results.len());
                    this.results.push(Ok(None));
                }
            }
        }
        // Submit all deferred gets as one request, so that a future never holds some large values
        // while it waits for more.
        if !this.deferred.is_empty() {
            this.large_read = Some(LargeReadHandle::new(std::mem::take(&mut this.deferred)));
        }
        if let Some(large_read) = &mut this.large_read {
            let results = ready!(large_read.poll(context.waker()));
            this.large_read = None;
            for (&index, result) in this.deferred_indexes.iter().zip(results) {
                this.results[index] = result;
            }
        }
        this.reservations.clear();
        Poll::Ready(std::mem::take(&mut this.results))
    }
}

impl fmt::Debug for MultiGetFuture {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "MultiGetFuture({} of {} keys)", self.results.len(), self.gets.len())
    }
}
