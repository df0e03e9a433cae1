//! Mock nodes whose responses a test computes, behind a link that they all share.

use parking_lot::Mutex;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc::unbounded_channel;
use tokio::time::sleep;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::body::Body;
use tonic::codegen::{BoxFuture, Service, http};
use tonic::server::Grpc;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status, Streaming};
use treering_client::proto::route_response::Tablet;
use treering_client::proto::{RouteRequest, RouteResponse};
use treering_client::wire::{Operation, Outcome, PipeRequest, PipeResponse, SmallCodec};
use treering_client::{Client, Options};

pub(crate) type Reply = BoxFuture<http::Response<Body>, Infallible>;

struct Handler<R, T, E>(Arc<dyn Fn(R) -> BoxFuture<T, E> + Send + Sync>);

impl<R, T, E> Handler<R, T, E> {
    fn new(handle: impl Fn(R) -> BoxFuture<T, E> + Send + Sync + 'static) -> Self {
        Handler(Arc::new(handle))
    }
}

impl<R, T, E> Clone for Handler<R, T, E> {
    fn clone(&self) -> Self {
        Handler(Arc::clone(&self.0))
    }
}

impl<R, T, E> Service<R> for Handler<R, T, E> {
    type Response = T;
    type Error = E;
    type Future = BoxFuture<T, E>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), E>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: R) -> BoxFuture<T, E> {
        self.0(request)
    }
}

/// Serves a call of any kind. `respond` returns a delay, and the responses to one message.
pub(crate) fn serve<M: prost::Message + Default + 'static, T: prost::Message + 'static>(
    request: http::Request<Body>,
    respond: impl Fn(M) -> (Duration, Vec<T>) + Clone + Send + Sync + 'static,
) -> Reply {
    let handler = Handler::new(move |mut request: Request<Streaming<M>>| -> BoxFuture<_, Status> {
        let ((sender, responses), respond) = (unbounded_channel(), respond.clone());
        tokio::spawn(async move {
            while let Ok(Some(message)) = request.get_mut().message().await {
                let ((delay, responses), sender) = (respond(message), sender.clone());
                tokio::spawn(async move {
                    sleep(delay).await;
                    responses.into_iter().all(|it| sender.send(Ok::<T, Status>(it)).is_ok())
                });
            }
        });
        Box::pin(async { Ok(Response::new(UnboundedReceiverStream::new(responses))) })
    });
    Box::pin(async {
        Ok(Grpc::new(SmallCodec::<T, M>::default()).streaming(handler, request).await)
    })
}

pub(crate) fn unimplemented() -> Reply {
    Box::pin(async { Ok(Status::unimplemented("").into_http()) })
}

#[derive(Default)]
pub(crate) struct Link {
    /// The time that 4 KiB take.
    pub(crate) block_time: Duration,
    /// The delay before a new connection carries data.
    pub(crate) setup_time: Duration,
    pub(crate) carried_bytes: AtomicUsize,
    pub(crate) turn: tokio::sync::Mutex<()>,
}

impl Link {
    async fn carry(self: Arc<Link>, mut from: OwnedReadHalf, mut to: OwnedWriteHalf) {
        let mut block = [0; 4096];
        sleep(self.setup_time).await;
        while let Ok(bytes @ 1..) = from.read(&mut block).await {
            if !self.block_time.is_zero() {
                let _turn = self.turn.lock().await;
                sleep(self.block_time * bytes as u32 / 4096).await;
            }
            self.carried_bytes.fetch_add(bytes, SeqCst);
            if to.write_all(&block[..bytes]).await.is_err() {
                return;
            }
        }
    }
}

/// Starts 3 nodes, and connects. Node N leads tablet N of 2, except that node 2 leads all of the
/// keyspace `other`. `handle` receives the index of the node and all calls but `Route`.
pub(crate) async fn start(
    link: Arc<Link>,
    timeout: Duration,
    handle: impl Fn(usize, http::Request<Body>) -> Reply + Clone + Send + Sync + 'static,
) -> Client {
    let mut fronts = Vec::new();
    for _ in 0..3 {
        fronts.push(TcpListener::bind("127.0.0.1:0").await.unwrap());
    }
    let addresses = Vec::from_iter(fronts.iter().map(|it| it.local_addr().unwrap().to_string()));
    let seed = addresses[0].clone();
    let route = move |request: RouteRequest| {
        let leaders = if request.keyspace == "other" { 2..3 } else { 0..2 };
        let tablet = |leader: u64| Tablet { members: (0..3).map(|it| (leader + it) % 3).collect() };
        let (addresses, tablets) =
            ((0..).zip(addresses.clone()).collect(), leaders.map(tablet).collect());
        (
            Duration::ZERO,
            vec![RouteResponse { addresses, tablets, is_raft: true, ..<_>::default() }],
        )
    };
    for (node, front) in fronts.into_iter().enumerate() {
        let back = TcpIncoming::bind(([127, 0, 0, 1], 0).into()).unwrap().with_nodelay(Some(true));
        let address = back.local_addr().unwrap();
        let (route, handle, link) = (route.clone(), handle.clone(), Arc::clone(&link));
        let service =
            Handler::new(move |request: http::Request<Body>| match request.uri().path() {
                "/treering.v1.Kv/Route" => serve(request, route.clone()),
                _ => handle(node, request),
            });
        tokio::spawn(Server::builder().serve_with_incoming(service, back));
        tokio::spawn(async move {
            while let Ok((client, _)) = front.accept().await {
                let [client, server] =
                    [client, TcpStream::connect(address).await.unwrap()].map(|it| {
                        it.set_nodelay(true).unwrap();
                        it.into_split()
                    });
                tokio::spawn(Arc::clone(&link).carry(client.0, server.1));
                tokio::spawn(Arc::clone(&link).carry(server.0, client.1));
            }
        });
    }
    let mut options = Options::default();
    options.timeout = timeout;
    Client::connect_with([seed], options).await.unwrap()
}

/// The operations that the nodes have received, each with the index of its node.
pub(crate) type Log = Arc<Mutex<Vec<(usize, Operation)>>>;

/// Starts nodes that serve `Pipe`. `script` receives the log, which ends with the new operation,
/// and returns a delay and the outcome.
pub(crate) async fn start_pipes(
    link: &Arc<Link>,
    timeout: Duration,
    script: impl Fn(&[(usize, Operation)]) -> (Duration, Outcome) + Copy + Send + Sync + 'static,
) -> (Client, Log) {
    let log = Log::default();
    let shared = Arc::clone(&log);
    let handle = move |node, request: http::Request<Body>| {
        if !request.uri().path().ends_with("/Pipe") {
            return unimplemented();
        }
        let log = Arc::clone(&shared);
        serve(request, move |PipeRequest { id, operation }| {
            let mut log = log.lock();
            log.push((node, operation.unwrap()));
            let (delay, outcome) = script(&log);
            (delay, vec![PipeResponse { id, outcome: Some(outcome) }])
        })
    };
    (start(Arc::clone(link), timeout, handle).await, log)
}
