//! The `Kv.Watches` stream that all of a client's watches on one node share.
//!
//! A task moves the events to a bounded inbox for each watch, and never waits for a consumer. A
//! watch whose inbox is full is cancelled at the node. Its consumer starts it again from the last
//! version, once it has caught up.

use crate::failover::within;
use crate::proto::watches_response::{Event, event};
use crate::proto::{self, WatchRequest, WatchResponse, WatchesRequest};
use crate::wire::kv_client;
use bytes::Bytes;
use foldhash::HashMap;
use parking_lot::Mutex;
use prost::Message;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::{Arc, Weak};
use std::task::{Poll, Waker};
use std::time::Duration;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::task::AbortHandle;
use tonic::codegen::tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::transport::Channel;
use tonic::{Request, Status};
use tonic_types::{ErrorDetails, StatusExt};

/// An inbox takes no further changes at this size.
const INBOX_BYTES_MAX: usize = 2 << 20;
/// At this size of all inboxes, only those with a waiting consumer take changes.
const TOTAL_BYTES_MAX: usize = 64 << 20;
/// How long the client remembers that a node lacks the call. The node may then have been upgraded.
const UNSUPPORTED_TIME: Duration = Duration::from_secs(60);

/// The reason why a watch gets no further responses from its node.
#[derive(Clone, Debug)]
pub(super) enum End {
    /// The consumer has fallen behind.
    Paused,
    /// The next changes are lost. Has the oldest available version.
    Gap(u64),
    Failed(Status),
}

#[derive(Debug, Default)]
struct Inbox {
    /// The responses, each with its size in memory.
    responses: VecDeque<(WatchResponse, usize)>,
    bytes: usize,
    end: Option<End>,
    waker: Option<Waker>,
    has_started: bool,
}

#[derive(Debug)]
struct State {
    /// Holds at most a start and a cancellation for each watch.
    requests: UnboundedSender<WatchesRequest>,
    inboxes: HashMap<u64, Inbox>,
    bytes: usize,
    last_id: u64,
    /// The status with which the stream has ended.
    failure: Option<Status>,
}

impl State {
    fn send(&self, id: u64, watch: Option<WatchRequest>) {
        // This fails only if the stream has ended, which its reader reports.
        let _ = self.requests.send(WatchesRequest { id, watch });
    }

    /// Stores an event. The caller must wake the result.
    fn deliver(&mut self, Event { id, event }: Event) -> Option<Waker> {
        let inbox = self.inboxes.get_mut(&id).filter(|inbox| inbox.end.is_none())?;
        let (event, waker) = (event?, inbox.waker.take());
        let is_awaited = !std::mem::replace(&mut inbox.has_started, true) || waker.is_some();
        let is_full = inbox.bytes >= INBOX_BYTES_MAX || self.bytes >= TOTAL_BYTES_MAX;
        match event {
            event::Event::Error(error) => inbox.end = Some(End::Failed(to_status(error))),
            event::Event::OldestVersion(version) => inbox.end = Some(End::Gap(version)),
            event::Event::Changed(mut response) => match inbox.responses.back_mut() {
                Some((last, _)) if response.changes.is_empty() => last.version = response.version,
                _ if is_full && !is_awaited && !response.changes.is_empty() => {
                    inbox.end = Some(End::Paused);
                    self.send(id, None);
                }
                _ => {
                    let bytes = detach(&mut response);
                    inbox.responses.push_back((response, bytes));
                    inbox.bytes += bytes;
                    self.bytes += bytes;
                }
            },
        }
        waker
    }
}

/// Copies a response out of the receive buffer, which also holds the events of other watches.
/// Returns its size in memory.
fn detach(response: &mut WatchResponse) -> usize {
    response.changes.shrink_to_fit();
    for change in &mut response.changes {
        change.sort = Bytes::copy_from_slice(&change.sort);
        if let Some(value) = &mut change.value {
            value.value = Bytes::copy_from_slice(&value.value);
        }
    }
    size_of::<WatchResponse>() + size_of_val(&response.changes[..]) + response.encoded_len()
}

/// Returns the status with which a `Watch` call would have failed.
fn to_status(error: proto::Error) -> Status {
    let reason = error.reason().as_str_name().trim_start_matches("ERROR_REASON_");
    let mut details = ErrorDetails::with_error_info(reason, "", []);
    if error.retry_after_ms > 0 {
        details.set_retry_info(Some(Duration::from_millis(error.retry_after_ms.into())));
    }
    Status::with_error_details(error.code.into(), error.message, details)
}

/// The task that reads the stream. However it ends, it fails the watches.
struct Reader {
    state: Arc<Mutex<State>>,
    status: Status,
}

impl Reader {
    async fn run(
        mut self,
        channel: Channel,
        request: Request<UnboundedReceiverStream<WatchesRequest>>,
        silence_max: Duration,
    ) {
        let reading = async {
            let mut stream = within(silence_max, kv_client(channel).watches(request)).await?;
            while let Some(response) = within(silence_max, stream.get_mut().message()).await? {
                for event in response.events {
                    let waker = self.state.lock().deliver(event);
                    waker.into_iter().for_each(Waker::wake);
                }
                // Lets consumers on this thread keep up with a burst.
                tokio::task::yield_now().await;
            }
            Ok(())
        };
        if let Err(status) = reading.await {
            self.status = status;
        }
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        let mut state = self.state.lock();
        state.failure = Some(self.status.clone());
        let wakers = Vec::from_iter(state.inboxes.values_mut().filter_map(|it| it.waker.take()));
        drop(state);
        wakers.into_iter().for_each(Waker::wake);
    }
}

/// An open stream. It ends with its last watch.
#[derive(Debug)]
struct Stream {
    state: Arc<Mutex<State>>,
    reader: AbortHandle,
}

impl Stream {
    fn open(channel: Channel, headers: Request<()>, silence_max: Duration) -> Stream {
        let ((requests, unsent), inboxes) = (unbounded_channel(), HashMap::default());
        let state = State { requests, inboxes, bytes: 0, last_id: 0, failure: None };
        let state = Arc::new(Mutex::new(state));
        let status = Status::unavailable("the stream of watches has ended");
        let reader = Reader { state: Arc::clone(&state), status };
        let request = headers.map(|()| UnboundedReceiverStream::new(unsent));
        let reader = tokio::spawn(reader.run(channel, request, silence_max)).abort_handle();
        Stream { state, reader }
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        self.reader.abort();
    }
}

/// The shared stream to one node, which is opened on demand.
#[derive(Debug, Default)]
pub(crate) struct SharedWatches {
    stream: Mutex<Weak<Stream>>,
    unsupported_until: Mutex<Duration>,
}

impl SharedWatches {
    pub(super) fn is_supported(&self, now: Duration) -> bool {
        now >= *self.unsupported_until.lock()
    }

    pub(super) fn mark_unsupported(&self, now: Duration) {
        *self.unsupported_until.lock() = now + UNSUPPORTED_TIME;
    }

    /// Starts a watch. If no stream is open, opens one with the metadata of `request`, which fails
    /// after `silence_max` without a response.
    pub(super) fn subscribe(
        &self,
        channel: Channel,
        request: Request<WatchRequest>,
        silence_max: Duration,
    ) -> Subscription {
        let (metadata, extensions, watch) = request.into_parts();
        let headers = Request::from_parts(metadata, extensions, ());
        let mut current = self.stream.lock();
        let open = current.upgrade().filter(|stream| stream.state.lock().failure.is_none());
        let stream = open.unwrap_or_else(|| Arc::new(Stream::open(channel, headers, silence_max)));
        *current = Arc::downgrade(&stream);
        let mut state = stream.state.lock();
        state.last_id += 1;
        let id = state.last_id;
        state.inboxes.insert(id, Inbox::default());
        state.send(id, Some(watch));
        drop(state);
        Subscription { stream, id }
    }
}

/// One watch of a stream. Dropping it cancels the watch.
pub(super) struct Subscription {
    stream: Arc<Stream>,
    id: u64,
}

impl std::fmt::Debug for Subscription {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Subscription").field(&self.id).finish()
    }
}

impl Subscription {
    /// Waits for the next response. Cancel safe.
    pub(super) async fn next(&mut self) -> Result<WatchResponse, End> {
        poll_fn(|context| {
            let state = &mut *self.stream.state.lock();
            let inbox = state.inboxes.get_mut(&self.id).expect("a subscription has an inbox");
            if let Some((response, bytes)) = inbox.responses.pop_front() {
                inbox.bytes -= bytes;
                state.bytes -= bytes;
                return Poll::Ready(Ok(response));
            }
            if let Some(end) = inbox.end.clone().or_else(|| state.failure.clone().map(End::Failed))
            {
                return Poll::Ready(Err(end));
            }
            inbox.waker = Some(context.waker().clone());
            Poll::Pending
        })
        .await
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        let mut state = self.stream.state.lock();
        let Some(inbox) = state.inboxes.remove(&self.id) else { return };
        state.bytes -= inbox.bytes;
        if inbox.end.is_none() {
            state.send(self.id, None);
        }
        // Dropping a waker may run any code, so the lock is released first.
        drop((state, inbox));
    }
}
