//! A long-lived `Kv.Pipe` gRPC stream to one node. It multiplexes operations, and matches each
//! response to its request by ID.
//!
//! The stream bypasses tonic's codec, which queues, copies and allocates for each message. Callers
//! encode their requests into a shared buffer, and responses are decoded where they were received.

mod requests;
mod responses;
mod traffic;

pub(super) use self::traffic::Transfer;

use self::requests::{Chunk, RequestQueue};
use self::responses::ResponseDecoder;
use self::traffic::{Connector, Traffic};
use crate::clock::Clock;
use crate::wire::{Operation, Outcome, PipeResponse};
use bytes::Bytes;
use http_body::{Body as _, Frame};
use parking_lot::Mutex;
use slab::Slab;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::task::AbortHandle;
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::metadata::{GRPC_CONTENT_TYPE, MetadataMap};
use tonic::transport::Endpoint;
use tonic::{Code, Status};

/// Callers wait while the send queue has this weight, and are woken at half of it.
const WEIGHT_MAX: usize = 4096;
/// The total weight of pending operations at which a stream counts as busy. Further operations
/// prefer the next stream.
const BUSY_WEIGHT: usize = 256;
/// An operation weighs 1, plus 1 for each multiple of this size. The weight keeps small operations
/// from waiting behind large ones while another stream is idle.
const BYTES_PER_WEIGHT: usize = 4 << 10;

/// The state of an operation that was queued. Its index in [`State::slots`] is its request ID.
#[derive(Debug)]
enum Slot {
    /// The operation has this weight. Its waker is `None` if the caller was cancelled, and the ID
    /// stays in use until the response arrives.
    Pending(usize, Option<Waker>),
    /// The outcome, or `None` if this version does not know it, and the time of its arrival.
    Done(Option<Outcome>, Duration),
}

#[derive(Debug, Default)]
struct State {
    requests: RequestQueue,
    slots: Slab<Slot>,
    /// The weight of the pending slots.
    weight: usize,
    /// Whether the responses have ended.
    is_broken: bool,
    /// The task that reads the responses.
    receiver: Option<AbortHandle>,
}

/// What the callers, the request body and the task that reads the responses share.
#[derive(Debug, Default)]
struct Shared {
    state: Mutex<State>,
    /// The result of [`Pipe::load`], or `usize::MAX`. It changes only under the lock.
    load: AtomicUsize,
    /// The weight of the send queue. It changes only under the lock.
    queued_weight: AtomicUsize,
    /// Wakes the callers that wait for room. A semaphore would hand the room to futures that may
    /// not be polled for a long time.
    has_room: Notify,
    traffic: Arc<Traffic>,
}

impl Shared {
    fn set_weight(&self, state: &mut State, weight: usize) {
        state.weight = weight;
        let load = if state.requests.is_closed() { usize::MAX } else { weight / BUSY_WEIGHT };
        self.load.store(load, Ordering::Relaxed);
    }

    /// Ends the requests. Those that were sent may still get a response.
    fn close(&self) {
        let mut state = self.state.lock();
        let waker = state.requests.close();
        self.load.store(usize::MAX, Ordering::Relaxed);
        drop(state);
        self.has_room.notify_waiters();
        waker.into_iter().for_each(Waker::wake);
    }

    fn deliver(&self, PipeResponse { id, outcome }: PipeResponse, now: Duration) {
        let mut state = self.state.lock();
        let index = usize::try_from(id).unwrap_or(usize::MAX);
        let Some(Slot::Pending(weight, waker)) = state.slots.get_mut(index) else { return };
        let (weight, waker) = (*weight, waker.take());
        let remaining = state.weight - weight;
        self.set_weight(&mut state, remaining);
        let Some(waker) = waker else { return drop(state.slots.remove(index)) };
        state.slots[index] = Slot::Done(outcome, now);
        drop(state);
        waker.wake();
    }
}

/// A stream to a node. Once it has broken, it must be replaced.
#[derive(Debug, Default)]
pub(super) struct Pipe(Arc<Shared>);

/// The error when the stream has broken. The outcome of its pending operations is unknown.
#[derive(Clone, Copy, Debug)]
pub(super) struct PipeBroken;

impl Pipe {
    pub(super) async fn open(
        endpoint: Endpoint,
        headers: MetadataMap,
        clock: Clock,
    ) -> Result<Pipe, Status> {
        let pipe = Pipe::default();
        let mut channel = Connector(Arc::clone(&pipe.0.traffic), clock).dial(&endpoint);
        let mut request = http::Request::new(Body::new(RequestBody(Arc::clone(&pipe.0))));
        *request.method_mut() = http::Method::POST;
        *request.version_mut() = http::Version::HTTP_2;
        *request.uri_mut() = http::Uri::from_static("/treering.v1.Kv/Pipe");
        *request.headers_mut() = headers.into_headers();
        request.headers_mut().insert(http::header::CONTENT_TYPE, GRPC_CONTENT_TYPE);
        request.headers_mut().insert(http::header::TE, http::HeaderValue::from_static("trailers"));
        let ready = poll_fn(|context| channel.poll_ready(context)).await;
        ready.map_err(|error| Status::unavailable(error.to_string()))?;
        let response = channel.call(request).await.map_err(|it| Status::from_error(it.into()))?;
        if let Some(status) = Status::from_header_map(response.headers())
            && status.code() != Code::Ok
        {
            return Err(status);
        }
        let receiver = tokio::spawn(Receiver(Arc::clone(&pipe.0)).run(response.into_body(), clock));
        pipe.0.state.lock().receiver = Some(receiver.abort_handle());
        Ok(pipe)
    }

    /// Returns the activity on incomplete messages that may belong to an attempt from `started_at`.
    pub(super) fn transfer(&self, started_at: Duration, now: Duration) -> Transfer {
        self.0.traffic.transfer(started_at, now)
    }

    /// Ends the connection if it has pending operations, and all of them were cancelled. That is
    /// the only way to stop their responses.
    pub(super) fn reset_if_unwanted(&self) {
        let mut state = self.0.state.lock();
        let is_wanted = state.slots.iter().any(|it| matches!(it.1, Slot::Pending(_, Some(_))));
        if state.weight > 0 && !is_wanted {
            let (waker, receiver) = (state.requests.close(), state.receiver.take());
            self.0.load.store(usize::MAX, Ordering::Relaxed);
            drop(state);
            waker.into_iter().for_each(Waker::wake);
            receiver.iter().for_each(AbortHandle::abort);
        }
    }

    /// Returns the pending weight in multiples of [`BUSY_WEIGHT`], rounded down, or `None` if the
    /// stream has broken.
    pub(super) fn load(&self) -> Option<usize> {
        Some(self.0.load.load(Ordering::Relaxed)).filter(|load| *load != usize::MAX)
    }

    /// Waits until the send queue has room for a call.
    pub(super) async fn await_room(&self) {
        while self.is_full() {
            let has_room = Box::pin(self.0.has_room.notified());
            if self.is_full() {
                has_room.await;
            }
        }
    }

    /// Sends an operation of about `bytes`, and returns its outcome with the time at which that
    /// arrived. Cancel safe: the response is then discarded.
    pub(super) fn call<'a>(
        &'a self,
        operation: &'a Operation,
        bytes: usize,
    ) -> impl Future<Output = Result<(Outcome, Duration), PipeBroken>> {
        let weight = 1 + bytes / BYTES_PER_WEIGHT;
        Call { shared: &self.0, unsent: Some((operation, weight)), index: None }
    }

    fn is_full(&self) -> bool {
        self.0.queued_weight.load(Ordering::Relaxed) >= WEIGHT_MAX && self.load().is_some()
    }
}

impl Drop for Pipe {
    fn drop(&mut self) {
        self.0.close();
    }
}

/// The future of an operation that has room in the send queue.
struct Call<'a> {
    shared: &'a Shared,
    unsent: Option<(&'a Operation, usize)>,
    /// The slot of the operation, while it has one.
    index: Option<usize>,
}

impl Future for Call<'_> {
    type Output = Result<(Outcome, Duration), PipeBroken>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let shared = self.shared;
        let mut state = shared.state.lock();
        if let Some((operation, weight)) = self.unsent.take()
            && !state.requests.is_closed()
        {
            let queued_weight = shared.queued_weight.load(Ordering::Relaxed) + weight;
            shared.queued_weight.store(queued_weight, Ordering::Relaxed);
            let index = state.slots.insert(Slot::Pending(weight, Some(context.waker().clone())));
            self.index = Some(index);
            let total = state.weight + weight;
            shared.set_weight(&mut state, total);
            let waker = state.requests.push(index as u64, operation, weight);
            drop(state);
            waker.into_iter().for_each(Waker::wake);
            return Poll::Pending;
        }
        let Some(index) = self.index else { return Poll::Ready(Err(PipeBroken)) };
        if !state.is_broken
            && let Slot::Pending(_, waker) = &mut state.slots[index]
        {
            waker.get_or_insert_with(|| context.waker().clone()).clone_from(context.waker());
            return Poll::Pending;
        }
        self.index = None;
        Poll::Ready(match state.slots.remove(index) {
            Slot::Done(Some(outcome), arrived_at) => Ok((outcome, arrived_at)),
            _ => Err(PipeBroken),
        })
    }
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        let Some(index) = self.index else { return };
        let mut state = self.shared.state.lock();
        let old = match state.slots[index] {
            Slot::Pending(weight, _) => {
                std::mem::replace(&mut state.slots[index], Slot::Pending(weight, None))
            }
            Slot::Done(..) => state.slots.remove(index),
        };
        // Dropping a waker may run any code, so the lock is released first.
        drop((state, old));
    }
}

/// The task that reads the responses. However it ends, it fails the pending operations.
struct Receiver(Arc<Shared>);

impl Receiver {
    async fn run(self, mut body: Body, clock: Clock) {
        let mut decoder = ResponseDecoder::default();
        while let Some(Ok(frame)) = poll_fn(|it| Pin::new(&mut body).poll_frame(it)).await
            && let Ok(data) = frame.into_data()
        {
            let (now, mut has_response) = (clock.elapsed(), false);
            let deliver = |response| {
                has_response = true;
                self.0.deliver(response, now);
            };
            if decoder.decode(data, deliver).is_err() {
                return;
            }
            if has_response {
                self.0.traffic.record_response(now);
            }
        }
    }
}

impl Drop for Receiver {
    fn drop(&mut self) {
        self.0.close();
        let mut state = self.0.state.lock();
        state.is_broken = true;
        state.requests.clear();
        let wakers = state.slots.iter_mut().filter_map(|(_, slot)| match slot {
            Slot::Pending(_, waker) => waker.take(),
            Slot::Done(..) => None,
        });
        let wakers: Vec<Waker> = wakers.collect();
        drop(state);
        wakers.into_iter().for_each(Waker::wake);
    }
}

/// The request body of the stream.
struct RequestBody(Arc<Shared>);

impl http_body::Body for RequestBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let mut state = self.0.state.lock();
        let Some(Chunk { bytes, weight }) = ready!(state.requests.poll_pop(context)) else {
            return Poll::Ready(None);
        };
        let before = self.0.queued_weight.fetch_sub(weight, Ordering::Relaxed);
        drop(state);
        if (before - weight..before).contains(&(WEIGHT_MAX / 2)) {
            self.0.has_room.notify_waiters();
        }
        Poll::Ready(Some(Ok(Frame::data(bytes.into()))))
    }
}

impl Drop for RequestBody {
    fn drop(&mut self) {
        self.0.close();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::WriteResponse;
    use std::sync::LazyLock;
    use std::sync::atomic::AtomicBool;
    use std::task::Wake;

    static GET: LazyLock<Operation> = LazyLock::new(|| Operation::Get(<_>::default()));

    /// A waker that records whether it was woken.
    struct Flag(AtomicBool);

    impl Wake for Flag {
        fn wake(self: Arc<Self>) {
            self.0.store(true, Ordering::Relaxed);
        }
    }

    type Started<'a> = (Pin<Box<dyn Future<Output = Option<u64>> + 'a>>, Arc<Flag>);

    /// Polls a call if it was woken. Returns the `time` of its response, or `None` if the stream
    /// has broken.
    fn poll((call, flag): &mut Started<'_>) -> Poll<Option<u64>> {
        match flag.0.swap(false, Ordering::Relaxed) {
            true => call.as_mut().poll(&mut Context::from_waker(&Arc::clone(flag).into())),
            false => Poll::Pending,
        }
    }

    fn start(pipe: &Pipe, weight: usize) -> Started<'_> {
        let call = async move {
            pipe.await_room().await;
            match pipe.call(&GET, (weight - 1) * BYTES_PER_WEIGHT).await {
                Ok((Outcome::Written(response), _)) => Some(response.time),
                _ => None,
            }
        };
        let mut call: Started<'_> = (Box::pin(call), Arc::new(Flag(true.into())));
        assert_eq!(poll(&mut call), Poll::Pending);
        call
    }

    fn respond(pipe: &Pipe, id: u64, time: u64) {
        let outcome = Some(Outcome::Written(WriteResponse { time, ..WriteResponse::default() }));
        pipe.0.deliver(PipeResponse { id, outcome }, Duration::ZERO);
    }

    #[test]
    fn cancelled_call_keeps_its_id_and_weight_until_its_response() {
        let pipe = Pipe::default();
        drop(start(&pipe, BUSY_WEIGHT));
        let mut second = start(&pipe, 1);
        assert_eq!(pipe.load(), Some(1));
        respond(&pipe, 0, 10);
        respond(&pipe, 7, 17);
        assert_eq!((poll(&mut second), pipe.load()), (Poll::Pending, Some(0)));
        let third = start(&pipe, 1);
        respond(&pipe, 1, 11);
        respond(&pipe, 0, 12);
        drop(third);
        assert_eq!(poll(&mut second), Poll::Ready(Some(11)));
        assert!(pipe.0.state.lock().slots.is_empty());
    }

    #[test]
    fn full_queue_delays_calls_and_a_broken_stream_fails_the_unanswered_ones() {
        let pipe = Pipe::default();
        let (mut body, receiver) =
            (RequestBody(Arc::clone(&pipe.0)), Receiver(Arc::clone(&pipe.0)));
        let mut calls = [2 * WEIGHT_MAX, WEIGHT_MAX, 1].map(|weight| start(&pipe, weight));
        let queued_count = || pipe.0.state.lock().slots.len();
        assert_eq!(queued_count(), 1);
        assert!(Pin::new(&mut body).poll_frame(&mut Context::from_waker(Waker::noop())).is_ready());
        // The waiting calls have not been polled, and must not keep the room from this one.
        drop(start(&pipe, 1));
        assert_eq!(queued_count(), 2);
        assert_eq!((calls.each_mut().map(poll), queued_count()), ([Poll::Pending; 3], 3));
        respond(&pipe, 0, 10);
        drop(receiver);
        assert_eq!(calls.each_mut().map(poll), [Some(10), None, None].map(Poll::Ready));
        assert_eq!(pipe.load(), None);
    }
}
