//! A client's connection to one machine. It sends single attempts, as unary calls or on a `Pipe`.
//!
//! The Rust client is not used, because it would choose the nodes and hide the attempts.

use crate::network::{CLIENT_PORT, address};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Status;
use tonic::transport::{Channel, Endpoint};
use tonic_types::StatusExt;
use treering_client::proto::kv_client::KvClient;
use treering_client::proto::pipe_request::Operation;
use treering_client::proto::pipe_response::Outcome;
use treering_client::proto::{Error, ErrorReason, PipeRequest};

/// Returns a channel that connects to a machine on demand. Call this inside a Tokio runtime.
pub(crate) fn channel(machine: usize) -> Channel {
    let uri = format!("http://{}:{CLIENT_PORT}", address(machine));
    Endpoint::from_shared(uri).expect("the address is a valid URI").connect_lazy()
}

/// An open `Pipe` stream.
struct Pipe {
    requests: mpsc::UnboundedSender<PipeRequest>,
    pending: HashMap<u64, oneshot::Sender<Outcome>>,
    last_id: u64,
}

pub(crate) struct Connection {
    client: KvClient<Channel>,
    pipe: Arc<Mutex<Option<Pipe>>>,
    /// Counts `Pipe` responses whose ID belongs to no request in flight.
    stray_count: Arc<AtomicU64>,
}

impl Connection {
    pub(crate) fn new(machine: usize) -> Connection {
        let client = KvClient::new(channel(machine));
        Connection { client, pipe: Arc::default(), stray_count: Arc::default() }
    }

    pub(crate) fn stray_response_count(&self) -> u64 {
        self.stray_count.load(Ordering::Relaxed)
    }

    /// Sends a unary call. A transport failure is an error with an unspecified reason.
    pub(crate) async fn call(&self, operation: Operation) -> Outcome {
        let mut client = self.client.clone();
        let written = |response: tonic::Response<_>| Outcome::Written(response.into_inner());
        let outcome = match operation {
            Operation::Get(get) => client.get(get).await.map(|it| Outcome::Found(it.into_inner())),
            Operation::Put(put) => client.put(put).await.map(written),
            Operation::Delete(delete) => client.delete(delete).await.map(written),
            Operation::Write(write) => client.write(write).await.map(written),
            Operation::Scan(_) => unreachable!("the workloads do not scan"),
        };
        outcome.unwrap_or_else(|status| Outcome::Error(to_error(&status)))
    }

    /// Like [`Connection::call`], on the `Pipe` stream.
    pub(crate) async fn send(&self, operation: Operation) -> Outcome {
        let (sender, outcome) = oneshot::channel();
        {
            let mut pipe = self.pipe.lock();
            let pipe = pipe.get_or_insert_with(|| self.open_pipe());
            pipe.last_id += 1;
            pipe.pending.insert(pipe.last_id, sender);
            // If the stream has ended, its reader is about to fail all pending requests.
            let _ =
                pipe.requests.send(PipeRequest { id: pipe.last_id, operation: Some(operation) });
        }
        outcome.await.unwrap_or_else(|_| Outcome::Error(Error::default()))
    }

    fn open_pipe(&self) -> Pipe {
        let (requests, receiver) = mpsc::unbounded_channel();
        let mut client = self.client.clone();
        let (pipe, stray_count) = (Arc::clone(&self.pipe), Arc::clone(&self.stray_count));
        tokio::spawn(async move {
            if let Ok(mut responses) = client.pipe(UnboundedReceiverStream::new(receiver)).await {
                while let Ok(Some(response)) = responses.get_mut().message().await {
                    let sender =
                        pipe.lock().as_mut().and_then(|it| it.pending.remove(&response.id));
                    match sender.zip(response.outcome) {
                        // Sending fails only if the caller has stopped waiting.
                        Some((sender, outcome)) => drop(sender.send(outcome)),
                        None => drop(stray_count.fetch_add(1, Ordering::Relaxed)),
                    }
                }
            }
            *pipe.lock() = None;
        });
        // The IDs take several bytes, as they do on a stream that has been open for long.
        Pipe { requests, pending: HashMap::new(), last_id: 1 << 40 }
    }
}

fn to_error(status: &Status) -> Error {
    let name = status.get_details_error_info().map(|info| format!("ERROR_REASON_{}", info.reason));
    let reason = name.and_then(|name| ErrorReason::from_str_name(&name)).unwrap_or_default();
    Error { reason: reason.into(), ..Error::default() }
}
