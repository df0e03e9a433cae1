//! A long-lived `Kv.Pipe` gRPC stream to one node. It multiplexes operations, and matches each
//! response to its request by ID.

use super::{Error, Options};
use crate::wire::{CLUSTER_HEADER, MESSAGE_BYTES_MAX, SmallCodec};
use crate::wire::{Operation, Outcome, PipeRequest, PipeResponse};
use foldhash::HashMap;
use parking_lot::Mutex;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use tokio::sync::{mpsc, oneshot};
use tokio_stream::Stream;
use tonic::Streaming;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Channel;

/// The capacity of the send queue. Callers wait when it is full.
const QUEUE_COUNT_MAX: usize = 4096;
/// The total weight of pending operations at which a stream counts as busy. Further operations
/// prefer the next stream.
const BUSY_WEIGHT: usize = 256;
/// An operation weighs 1, plus 1 for each multiple of this size. The weight keeps small operations
/// from waiting behind large ones while another stream is idle.
const BYTES_PER_WEIGHT: usize = 4 << 10;

type SharedPending = Mutex<Option<PendingOperations>>;

/// The operations that await a response, with the weight of each and the total.
#[derive(Default)]
struct PendingOperations {
    by_id: HashMap<u64, (oneshot::Sender<Outcome>, usize)>,
    weight: usize,
}

impl PendingOperations {
    fn insert(&mut self, id: u64, sender: oneshot::Sender<Outcome>, weight: usize) {
        self.by_id.insert(id, (sender, weight));
        self.weight += weight;
    }

    fn remove(&mut self, id: u64) -> Option<oneshot::Sender<Outcome>> {
        let (sender, weight) = self.by_id.remove(&id)?;
        self.weight -= weight;
        Some(sender)
    }
}

/// A stream to a node. Once it has broken, it must be replaced.
pub(super) struct Pipe {
    requests: mpsc::Sender<PipeRequest>,
    /// The pending operations, or `None` once the stream has broken.
    pending: Arc<SharedPending>,
    next_id: AtomicU64,
}

/// The error when the stream has broken. The outcome of its pending operations is unknown.
#[derive(Clone, Copy, Debug)]
pub(super) struct PipeBroken;

impl Pipe {
    pub(super) async fn open(
        channel: Channel,
        options: &Options,
        cluster: u64,
    ) -> Result<Pipe, tonic::Status> {
        let (requests, queue) = mpsc::channel(QUEUE_COUNT_MAX);
        let mut client = Grpc::new(channel)
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        let request = with_headers(RequestStream { queue, batch: Vec::new() }, options, cluster)
            .map_err(|error| tonic::Status::invalid_argument(error.to_string()))?;
        client.ready().await.map_err(|error| tonic::Status::unavailable(error.to_string()))?;
        let path = PathAndQuery::from_static("/treering.v1.Kv/Pipe");
        let responses = client.streaming(request, path, SmallCodec::default()).await?.into_inner();
        let pending: Arc<SharedPending> = Arc::new(Mutex::new(Some(PendingOperations::default())));
        tokio::spawn(deliver_responses(responses, Arc::clone(&pending)));
        Ok(Pipe { requests, pending, next_id: AtomicU64::new(0) })
    }

    /// Returns the pending weight in multiples of [`BUSY_WEIGHT`], rounded down, or `None` if the
    /// stream has broken.
    pub(super) fn load(&self) -> Option<usize> {
        self.pending.lock().as_ref().map(|pending| pending.weight / BUSY_WEIGHT)
    }

    /// Sends an operation and waits for its response. Cancel safe: the response is then discarded.
    pub(super) async fn call(&self, operation: Operation) -> Result<Outcome, PipeBroken> {
        // Reserve the queue slot first. If the caller were cancelled between registering the
        // operation and sending it, no response would ever remove it from the pending set.
        let permit = match self.requests.try_reserve() {
            Ok(permit) => permit,
            Err(_) => Box::pin(self.requests.reserve()).await.map_err(|_| PipeBroken)?,
        };
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let (sender, response) = oneshot::channel();
        let weight = 1 + operation.encoded_len() / BYTES_PER_WEIGHT;
        self.pending.lock().as_mut().ok_or(PipeBroken)?.insert(id, sender, weight);
        permit.send(PipeRequest { id, operation: Some(operation) });
        response.await.map_err(|_| PipeBroken)
    }
}

/// The request stream, which drains the send queue in batches. If requests were received one by
/// one, Tokio's cooperative scheduling would cut them into packets of 128.
struct RequestStream {
    queue: mpsc::Receiver<PipeRequest>,
    /// The current batch, in reverse order.
    batch: Vec<PipeRequest>,
}

impl Stream for RequestStream {
    type Item = PipeRequest;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<PipeRequest>> {
        let RequestStream { queue, batch } = self.get_mut();
        if batch.is_empty() {
            ready!(queue.poll_recv_many(context, batch, BUSY_WEIGHT));
            batch.reverse();
        }
        Poll::Ready(batch.pop())
    }
}

async fn deliver_responses(mut responses: Streaming<PipeResponse>, pending: Arc<SharedPending>) {
    while let Ok(Some(PipeResponse { id, outcome })) = responses.message().await {
        let sender = pending.lock().as_mut().and_then(|pending| pending.remove(id));
        if let (Some(sender), Some(outcome)) = (sender, outcome) {
            // The send fails only if the caller was cancelled.
            let _ = sender.send(outcome);
        }
    }
    // Dropping the senders fails all pending operations with `PipeBroken`.
    pending.lock().take();
}

/// Wraps `message` in a request with the access token and the cluster ID, which makes nodes of
/// other clusters reject it. `cluster` is 0 if the ID is not known yet.
pub(super) fn with_headers<T>(
    message: T,
    options: &Options,
    cluster: u64,
) -> Result<tonic::Request<T>, Error> {
    let mut request = tonic::Request::new(message);
    if cluster != 0 {
        request.metadata_mut().insert(CLUSTER_HEADER, cluster.into());
    }
    if let Some(token) = &options.token {
        let bearer = format!("Bearer {token}").parse().map_err(|_| {
            let message = "the access token contains invalid characters".to_owned();
            Error::Refused { reason: super::ErrorReason::NotAllowed, message }
        })?;
        request.metadata_mut().insert("authorization", bearer);
    }
    Ok(request)
}
