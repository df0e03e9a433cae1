//! One long stream to a node: operations go out with an id, answers come back by it.

use super::{Error, Options};
use crate::wire::MESSAGE_BYTES_MAX;
use crate::proto::kv_client::KvClient;
use crate::proto::pipe_request::Operation;
use crate::proto::pipe_response::Outcome;
use crate::proto::{PipeRequest, PipeResponse};
use crate::wire::CLUSTER_HEADER;
use parking_lot::Mutex;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use tokio::sync::{mpsc, oneshot};
use tokio_stream::Stream;
use tonic::Streaming;
use tonic::transport::Channel;
use foldhash::HashMap;

/// Operations that wait to be sent; whoever comes then waits too.
const QUEUE_COUNT_MAX: usize = 4096;
/// So many operations keep a stream as busy as it need be: those beyond take the next one.
const BUSY_COUNT: usize = 256;
/// An operation counts once more for so many bytes: small ones are not to wait behind large ones while another stream is idle.
const BURDEN_BYTES: usize = 4 << 10;

type Waiting = Mutex<Option<Unanswered>>;

/// Operations that were sent, each with what it counts for.
#[derive(Default)]
struct Unanswered {
    by_id: HashMap<u64, (oneshot::Sender<Outcome>, usize)>,
    burden: usize,
}

impl Unanswered {
    fn insert(&mut self, id: u64, sender: oneshot::Sender<Outcome>, burden: usize) {
        self.by_id.insert(id, (sender, burden));
        self.burden += burden;
    }

    fn remove(&mut self, id: u64) -> Option<oneshot::Sender<Outcome>> {
        let (sender, burden) = self.by_id.remove(&id)?;
        self.burden -= burden;
        Some(sender)
    }
}

/// A stream. It is of no more use once it has broken.
pub(super) struct Pipe {
    requests: mpsc::Sender<PipeRequest>,
    /// `None` once the stream has broken.
    waiting: Arc<Waiting>,
    last_id: AtomicU64,
}

/// The stream has broken, and with it whatever was on its way.
#[derive(Clone, Copy, Debug)]
pub(super) struct Broken;

impl Pipe {
    pub(super) async fn open(
        channel: Channel,
        options: &Options,
        cluster: u64,
    ) -> Result<Pipe, tonic::Status> {
        let (requests, queue) = mpsc::channel(QUEUE_COUNT_MAX);
        let mut client = KvClient::new(channel)
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        let request = with_headers(Requests { queue, taken: Vec::new() }, options, cluster)
            .map_err(|error| tonic::Status::invalid_argument(error.to_string()))?;
        let answers = client.pipe(request).await?.into_inner();
        let waiting: Arc<Waiting> = Arc::new(Mutex::new(Some(Unanswered::default())));
        tokio::spawn(deliver(answers, Arc::clone(&waiting)));
        Ok(Pipe { requests, waiting, last_id: AtomicU64::new(0) })
    }

    /// How many times as much it has to do as keeps it busy; `None` once it has broken.
    pub(super) fn load(&self) -> Option<usize> {
        self.waiting.lock().as_ref().map(|waiting| waiting.burden / BUSY_COUNT)
    }

    /// Sends an operation and waits for its answer. Who stops waiting leaves nothing behind but an answer that nobody takes.
    pub(super) async fn call(&self, operation: Operation) -> Result<Outcome, Broken> {
        // First: for what is never sent no answer comes.
        let place = match self.requests.try_reserve() {
            Ok(place) => place,
            Err(_) => Box::pin(self.requests.reserve()).await.map_err(|_| Broken)?,
        };
        let id = self.last_id.fetch_add(1, Ordering::Relaxed);
        let (sender, answer) = oneshot::channel();
        let burden = 1 + operation.encoded_len() / BURDEN_BYTES;
        self.waiting.lock().as_mut().ok_or(Broken)?.insert(id, sender, burden);
        place.send(PipeRequest { id, operation: Some(operation) });
        answer.await.map_err(|_| Broken)
    }
}

/// The queue, of which all that is there is taken at once: one by one the runtime would cut it into packets of 128.
struct Requests {
    queue: mpsc::Receiver<PipeRequest>,
    /// The next one last.
    taken: Vec<PipeRequest>,
}

impl Stream for Requests {
    type Item = PipeRequest;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<PipeRequest>> {
        let Requests { queue, taken } = self.get_mut();
        if taken.is_empty() {
            ready!(queue.poll_recv_many(context, taken, BUSY_COUNT));
            taken.reverse();
        }
        Poll::Ready(taken.pop())
    }
}

async fn deliver(mut answers: Streaming<PipeResponse>, waiting: Arc<Waiting>) {
    while let Ok(Some(PipeResponse { id, outcome })) = answers.message().await {
        let waits = waiting.lock().as_mut().and_then(|waiting| waiting.remove(id));
        if let (Some(waits), Some(outcome)) = (waits, outcome) {
            // Who has gone away needs no answer.
            let _ = waits.send(outcome);
        }
    }
    // Everybody who waits hears that nothing will come.
    waiting.lock().take();
}

/// A request with the client's token, for nodes of this cluster only; 0 if the client knows of none yet.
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
            let message = "the token has characters that no token has".to_owned();
            Error::Refused { reason: super::ErrorReason::NotAllowed, message }
        })?;
        request.metadata_mut().insert("authorization", bearer);
    }
    Ok(request)
}
