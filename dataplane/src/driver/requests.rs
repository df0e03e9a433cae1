//! Admits client requests, peer messages and other inputs to the inboxes of the shards.

use super::callbacks::{Callback, ResponseSink};
use super::job::Job;
use super::runner::{Driver, INBOX_COUNT_MAX};
use crate::net::link_queue::PACKET_COUNT_MAX;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use treering_replication::base::ids::{KeyspaceId, NodeId};
use treering_replication::node::Input;
use treering_replication::request::{Request, RequestError, Response};

/// Limit on the bytes of peer messages in the inbox. Further messages are dropped, and their
/// senders retransmit them.
const RECEIVED_BYTES_MAX: usize = 64 << 20;
/// The inbox limit for requests while the storage engine throttles writes. Each write may then take
/// up to 5 ms.
const THROTTLED_INBOX_COUNT_MAX: usize = 1 << 10;
/// The retry delay sent with an overload rejection.
pub(crate) const RETRY_AFTER_MS: u32 = 100;

impl Driver {
    /// Queues a client request. `callback` is called once, on any thread. It must not block or
    /// queue another request.
    ///
    /// Returns true if the request was queued. The caller must then call [`Driver::process_inbox`]
    /// before it waits for anything, and the requests that it has queued until then form one burst.
    /// Returns false if the node is draining or the inbox is full, after calling `callback`.
    #[must_use]
    pub fn enqueue(
        &self,
        keyspace: KeyspaceId,
        request: Request,
        callback: impl FnOnce(Response) + Send + 'static,
    ) -> bool {
        let callback = Callback::Single(Box::new(callback));
        self.enqueue_each(keyspace, std::iter::once((request, callback)))
    }

    /// Like [`Driver::enqueue`], for a request that waits for changes. [`Driver::drain`] rejects it
    /// instead of waiting for it.
    #[must_use]
    pub(crate) fn enqueue_poll(
        &self,
        keyspace: KeyspaceId,
        request: Request,
        callback: impl FnOnce(Response) + Send + 'static,
    ) -> bool {
        self.enqueue_each(keyspace, std::iter::once((request, Callback::Poll(Box::new(callback)))))
    }

    /// Like [`Driver::enqueue`], for a batch of requests whose responses go to `sink`.
    pub(crate) fn enqueue_all(
        &self,
        keyspace: KeyspaceId,
        requests: Vec<Request>,
        sink: Arc<dyn ResponseSink>,
    ) {
        let callbacks = (0..).map(|index| Callback::Sink(Arc::clone(&sink), index));
        self.enqueue_each(keyspace, requests.into_iter().zip(callbacks));
    }

    /// Returns true if any request was queued.
    fn enqueue_each(
        &self,
        keyspace: KeyspaceId,
        requests: impl Iterator<Item = (Request, Callback)>,
    ) -> bool {
        let overloaded =
            |retry_after_ms| Response::Error(RequestError::Overloaded { retry_after_ms });
        if self.is_draining.load(Ordering::Relaxed) {
            requests.for_each(|(_, callback)| callback.call(overloaded(0)));
            return false;
        }
        let inbox_count_max = match self.is_write_throttled() {
            true => THROTTLED_INBOX_COUNT_MAX / (self.shards.len() - 1).clamp(1, 4),
            false => INBOX_COUNT_MAX,
        };
        let (routes, mut has_queued) = (self.routes.load(), false);
        for (request, callback) in requests {
            let lock = &self.shards[routes.shards.shard_for(keyspace, &request)].lock;
            let job = Job::Request(keyspace, request, callback);
            if let Err(Job::Request(.., callback)) = lock.try_enqueue(job, inbox_count_max) {
                self.load.count_rejection();
                callback.call(overloaded(RETRY_AFTER_MS));
            } else {
                has_queued = true;
            }
        }
        has_queued
    }

    /// Passes an input that is not a client request to the control shard.
    pub fn deliver(&self, input: Input) {
        if self.admit_input(0, &input) {
            self.submit(0, [Job::Input(input)]);
        }
    }

    /// Delivers messages from the peer `from`. Drops them if the inbox is full, which the protocols
    /// tolerate.
    pub fn receive(&self, from: NodeId, messages: Vec<bytes::Bytes>) {
        self.enqueue_messages(from, messages);
        self.process_inbox();
    }

    /// Like [`Driver::receive`], but the caller must then call [`Driver::process_inbox`].
    pub(crate) fn enqueue_messages(
        &self,
        from: NodeId,
        messages: impl IntoIterator<Item = bytes::Bytes>,
    ) {
        if self.received_bytes.load(Ordering::Relaxed) >= RECEIVED_BYTES_MAX {
            return;
        }
        let routes = self.routes.load();
        let shard_of = |message: bytes::Bytes| (routes.shards.shard_of_message(&message), message);
        let mut sorted = Vec::with_capacity(PACKET_COUNT_MAX);
        sorted.extend(messages.into_iter().map(shard_of));
        drop(routes);
        sorted.sort_by_key(|(shard, _)| *shard);
        for group in sorted.chunk_by_mut(|one, next| one.0 == next.0) {
            let lock = &self.shards[group[0].0].lock;
            if lock.inbox_len() < INBOX_COUNT_MAX {
                let bytes = group.iter().map(|(_, message)| message.len()).sum();
                self.received_bytes.fetch_add(bytes, Ordering::Relaxed);
                let messages = group.iter_mut().map(|(_, message)| std::mem::take(message));
                lock.enqueue(messages.map(|message| Job::Input(Input::Message { from, message })));
            }
        }
    }

    /// Rejects new client requests, and waits up to `timeout` for those in flight to complete.
    pub async fn drain(&self, timeout: Duration) {
        self.is_draining.store(true, Ordering::Relaxed);
        let deadline = self.clock.elapsed() + timeout;
        loop {
            // The order of the checks matters: a request that has left the inbox has either
            // completed or registered its callback.
            let is_done = (0..self.shards.len()).all(|index| {
                self.shards[index].lock.inbox_len() == 0
                    && self.with_shard(index, |state| {
                        state.callbacks.reject_polls();
                        state.callbacks.is_empty()
                    })
            });
            if is_done || self.clock.elapsed() >= deadline {
                return;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    /// Returns true once [`Driver::drain`] has been called.
    pub fn is_draining(&self) -> bool {
        self.is_draining.load(Ordering::Relaxed)
    }
}

/// Defers [`Driver::process_inbox`] while a task queues requests, so that they are processed, and
/// sent to other nodes, as one batch. The deferred call runs before the task waits, and on drop.
pub(crate) struct DeferredProcessing<'a> {
    driver: &'a Driver,
    pub(crate) has_queued: bool,
}

impl DeferredProcessing<'_> {
    pub(crate) fn new(driver: &Driver) -> DeferredProcessing<'_> {
        DeferredProcessing { driver, has_queued: false }
    }

    /// Awaits `future`. If it is not ready, first processes the queued requests.
    pub(crate) async fn wait<T>(&mut self, future: impl Future<Output = T>) -> T {
        let mut future = pin!(future);
        poll_fn(|context| {
            let poll = future.as_mut().poll(context);
            if poll.is_pending() {
                self.flush();
            }
            poll
        })
        .await
    }

    fn flush(&mut self) {
        if std::mem::take(&mut self.has_queued) {
            self.driver.process_inbox();
        }
    }
}

impl Drop for DeferredProcessing<'_> {
    fn drop(&mut self) {
        self.flush();
    }
}
