//! A client's connection to one machine. It sends single attempts, as unary calls or on a `Pipe`.
//!
//! The Rust client is not used, because it would choose the nodes and hide the attempts.

use crate::network::{CLIENT_PORT, address};
use crate::security;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Status;
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Endpoint;
use tonic_types::StatusExt;
use treering_client::proto::kv_client::KvClient;
use treering_client::proto::pipe_request::{ExtendedOperation, Operation};
use treering_client::proto::pipe_response::{ExtendedOutcome, Outcome};
use treering_client::proto::{
    DeleteRequest, ErrorReason, GetRequest, GetResponse, PipeRequest, PipeResponse, PutRequest,
    TransactRequest, TransactResponse, WriteResponse,
};

pub(crate) enum Request {
    Get(GetRequest),
    Put(PutRequest),
    Delete(DeleteRequest),
    Transact(TransactRequest),
}

pub(crate) enum Response {
    Found(GetResponse),
    Written(WriteResponse),
    Transacted(TransactResponse),
}

/// Adds the token of the run to each call.
#[derive(Clone)]
pub(crate) struct Authorizer;

impl Interceptor for Authorizer {
    fn call(&mut self, mut request: tonic::Request<()>) -> Result<tonic::Request<()>, Status> {
        if let Some(bearer) = security::bearer() {
            request.metadata_mut().insert("authorization", bearer.parse().expect("it is ASCII"));
        }
        Ok(request)
    }
}

pub(crate) type Channel = InterceptedService<tonic::transport::Channel, Authorizer>;

/// Returns a channel that connects to a machine on demand. Call this inside a Tokio runtime.
pub(crate) fn channel(machine: usize) -> Channel {
    let tls = security::grpc_tls();
    let scheme = if tls.is_some() { "https" } else { "http" };
    let uri = format!("{scheme}://{}:{CLIENT_PORT}", address(machine));
    let mut endpoint = Endpoint::from_shared(uri).expect("the address is a valid URI");
    if let Some(tls) = tls {
        endpoint = endpoint.tls_config(tls).expect("the certificates are valid");
    }
    InterceptedService::new(endpoint.connect_lazy(), Authorizer)
}

/// Sends an HTTP/1 request on a new connection, and reads until the node closes it.
pub(crate) async fn exchange(machine: usize, port: u16, request: &str) -> io::Result<String> {
    async fn on(mut socket: impl AsyncRead + AsyncWrite + Unpin, text: &str) -> io::Result<String> {
        let mut response = String::new();
        socket.write_all(text.as_bytes()).await?;
        socket.flush().await?;
        socket.read_to_string(&mut response).await.map(|_| response)
    }
    let socket = TcpStream::connect((address(machine), port)).await?;
    let Some(connector) = security::connector() else { return on(socket, request).await };
    socket.set_nodelay(true)?;
    let name = address(machine).try_into().map_err(io::Error::other)?;
    on(connector.connect(name, socket).await?, request).await
}

/// An open `Pipe` stream.
struct Pipe {
    requests: mpsc::UnboundedSender<PipeRequest>,
    pending: HashMap<u64, oneshot::Sender<Result<Response, ErrorReason>>>,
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
    pub(crate) async fn call(&self, request: Request) -> Result<Response, ErrorReason> {
        let mut client = self.client.clone();
        let written = |response: tonic::Response<_>| Response::Written(response.into_inner());
        let result = match request {
            Request::Get(get) => client.get(get).await.map(|it| Response::Found(it.into_inner())),
            Request::Put(put) => client.put(put).await.map(written),
            Request::Delete(delete) => client.delete(delete).await.map(written),
            Request::Transact(it) => {
                client.transact(it).await.map(|it| Response::Transacted(it.into_inner()))
            }
        };
        result.map_err(|status| reason_of(&status))
    }

    /// Like [`Connection::call`], on the `Pipe` stream.
    pub(crate) async fn send(&self, request: Request) -> Result<Response, ErrorReason> {
        let (sender, outcome) = oneshot::channel();
        {
            let mut pipe = self.pipe.lock();
            let pipe = pipe.get_or_insert_with(|| self.open_pipe());
            pipe.last_id += 1;
            pipe.pending.insert(pipe.last_id, sender);
            // If the stream has ended, its reader is about to fail all pending requests.
            let _ = pipe.requests.send(to_pipe(pipe.last_id, request));
        }
        outcome.await.unwrap_or(Err(ErrorReason::Unspecified))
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
                    match sender.zip(from_pipe(response)) {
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

fn to_pipe(id: u64, request: Request) -> PipeRequest {
    let (operation, extended_operation) = match request {
        Request::Get(get) => (Some(Operation::Get(get)), None),
        Request::Put(put) => (Some(Operation::Put(put)), None),
        Request::Delete(delete) => (Some(Operation::Delete(delete)), None),
        Request::Transact(it) => (None, Some(ExtendedOperation::Transact(it))),
    };
    PipeRequest { id, operation, extended_operation }
}

/// Returns `None` for a response that no [`Request`] can have.
fn from_pipe(response: PipeResponse) -> Option<Result<Response, ErrorReason>> {
    Some(match (response.outcome, response.extended_outcome) {
        (Some(Outcome::Found(it)), None) => Ok(Response::Found(it)),
        (Some(Outcome::Written(it)), None) => Ok(Response::Written(it)),
        (Some(Outcome::Error(error)), None) => Err(error.reason()),
        (None, Some(ExtendedOutcome::Transacted(it))) => Ok(Response::Transacted(it)),
        _ => return None,
    })
}

fn reason_of(status: &Status) -> ErrorReason {
    let name = status.get_details_error_info().map(|info| format!("ERROR_REASON_{}", info.reason));
    name.and_then(|name| ErrorReason::from_str_name(&name)).unwrap_or_default()
}
