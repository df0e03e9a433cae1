//! The response queue of a streaming call.
//!
//! Each response holds a memory reservation from its creation until it is written to the socket.
//! Producers pause while too many bytes are unsent.

use super::framing::{self, PREFIX_BYTES};
use crate::admission::{Reservation, ResponseMemory};
use crate::base::deferred_wake::DeferrableWaker;
use crate::base::semaphore::{ByteSemaphore, Permit, attach_guard};
use crate::base::wire::PipeResponse;
use axum::body::Body;
use axum::http::{self, HeaderMap};
use bytes::Bytes;
use http_body::Frame;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio::sync::mpsc;
use tonic::Status;

/// Responses that are ready together are sent as one chunk of about this size.
const CHUNK_BYTES: usize = 32 << 10;

/// Memory of a queued [`PipeResponse`] beyond its encoded size.
pub(crate) const RESPONSE_OVERHEAD_BYTES: usize = PREFIX_BYTES + size_of::<Item>();

/// The memory of unsent responses, charged to the stream, the connection and the node.
struct Unsent {
    stream: Permit,
    shared: Reservation,
}

enum Item {
    /// Encoded later on the connection's thread, outside the driver's lock.
    Response(PipeResponse, Unsent),
    Encoded(Vec<u8>, Unsent),
    /// The final status of the stream. It is sent last, after the `Outbox` is dropped.
    End(Status),
}

/// The sending side of a stream.
pub(crate) struct Outbox {
    items: mpsc::UnboundedSender<Item>,
    unsent: Arc<ByteSemaphore>,
    unsent_bytes_max: usize,
    pub(crate) response_memory: Arc<ResponseMemory>,
}

impl Outbox {
    /// Returns an outbox and the HTTP response that drains it. The response body holds the call's
    /// permit `slot`.
    pub(crate) fn open(
        response_memory: Arc<ResponseMemory>,
        unsent_bytes_max: usize,
        slot: Permit,
    ) -> (Outbox, http::Response<Body>) {
        let (items, receiver) = mpsc::unbounded_channel();
        let status = Some(Status::internal("internal error: the stream ended without a status"));
        let body = OutboxBody { receiver, status, waker: DeferrableWaker::new(), _slot: slot };
        let outbox =
            Outbox { items, unsent: ByteSemaphore::new(0), unsent_bytes_max, response_memory };
        (outbox, framing::response(Body::new(body)))
    }

    /// Queues a response. `reservation` covers it and [`RESPONSE_OVERHEAD_BYTES`].
    pub(crate) fn send(&self, response: PipeResponse, reservation: Reservation) {
        self.queue(Item::Response(response, self.charge(reservation)));
    }

    /// Queues framed messages.
    pub(crate) fn send_encoded(&self, messages: Vec<u8>, reservation: Reservation) {
        self.queue(Item::Encoded(messages, self.charge(reservation)));
    }

    /// Sets the status that follows the last response.
    pub(crate) fn finish(&self, result: Result<(), Status>) {
        self.queue(Item::End(result.err().unwrap_or(Status::ok(""))));
    }

    /// Returns true if the stream may produce more responses. While response memory is scarce, all
    /// earlier responses must have been sent first.
    pub(crate) fn has_capacity(&self) -> bool {
        self.unsent.used() <= self.limit()
    }

    /// Waits until the client has received enough for the stream to continue.
    pub(crate) async fn await_capacity(&self) {
        self.unsent.set_limit(self.limit());
        self.unsent.acquire(0).await;
    }

    /// Resolves once the client has cancelled the call or closed the connection.
    pub(crate) async fn closed(&self) {
        self.items.closed().await;
    }

    fn limit(&self) -> usize {
        if self.response_memory.is_scarce() { 0 } else { self.unsent_bytes_max }
    }

    fn charge(&self, shared: Reservation) -> Unsent {
        Unsent { stream: self.unsent.force_acquire(shared.bytes()), shared }
    }

    fn queue(&self, item: Item) {
        // Fails only if the client has gone.
        let _ = self.items.send(item);
    }
}

struct OutboxBody {
    receiver: mpsc::UnboundedReceiver<Item>,
    /// `None` once the trailers were sent.
    status: Option<Status>,
    waker: DeferrableWaker,
    _slot: Permit,
}

impl http_body::Body for OutboxBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let OutboxBody { receiver, status, waker, .. } = self.get_mut();
        let context = &mut waker.wrap(context);
        let (mut chunk, mut total) = (Vec::new(), None::<Unsent>);
        while chunk.len() < CHUNK_BYTES {
            let unsent = match receiver.poll_recv(context) {
                Poll::Ready(Some(Item::Response(response, unsent))) => {
                    framing::put_message(&mut chunk, &response);
                    unsent
                }
                Poll::Ready(Some(Item::Encoded(messages, unsent))) => {
                    match chunk.is_empty() {
                        true => chunk = messages,
                        false => chunk.extend_from_slice(&messages),
                    }
                    unsent
                }
                Poll::Ready(Some(Item::End(last))) => {
                    *status = Some(last);
                    continue;
                }
                _ if !chunk.is_empty() => break,
                Poll::Pending => return Poll::Pending,
                Poll::Ready(None) => {
                    let Some(status) = status.take() else { return Poll::Ready(None) };
                    let mut trailers = HeaderMap::new();
                    status.add_header(&mut trailers)?;
                    return Poll::Ready(Some(Ok(Frame::trailers(trailers))));
                }
            };
            match &mut total {
                Some(total) => {
                    total.stream.merge(unsent.stream);
                    total.shared.merge(unsent.shared);
                }
                None => total = Some(unsent),
            }
        }
        Poll::Ready(Some(Ok(Frame::data(attach_guard(chunk, total)))))
    }
}
