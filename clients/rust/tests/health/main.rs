//! The client on mock nodes. This file tests the avoidance of nodes whose health a test controls.

#![allow(clippy::unwrap_used, reason = "the mocks are test code")]

/// Runs async functions at once, each on a thread with its name. They mostly wait for the client's
/// timers, and as separate tests only one would run per core.
macro_rules! run_together {
    ($($scenario:ident),+) => {
        std::thread::scope(|scope| {$(
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            let thread = std::thread::Builder::new().name(stringify!($scenario).to_owned());
            thread.spawn_scoped(scope, || runtime.unwrap().block_on($scenario())).unwrap();
        )+})
    };
}

mod deadlines;
mod locks;
mod scripted;
mod transactions;
mod watches;

use parking_lot::Mutex;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio_stream::StreamExt;
use tonic::body::Body;
use tonic::codegen::{BoxFuture, BoxStream, Service, http};
use tonic::server::{Grpc, StreamingService, UnaryService};
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status, Streaming};
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};
use treering_client::proto::kv_client::KvClient;
use treering_client::proto::route_response::Tablet;
use treering_client::proto::{RouteRequest, RouteResponse, WriteResponse};
use treering_client::unstable::{Failover, new_client};
use treering_client::wire::{Outcome, PipeRequest, PipeResponse, SmallCodec};
use treering_client::{Client, Keyspace, Options};

/// Long enough for a heavily loaded machine. No passing test waits for it.
const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum State {
    Healthy,
    Impaired,
    NotReady,
    Hung,
    /// Version 0.2.0, which lacks the service name `preferred`.
    Old,
}

struct Node {
    address: String,
    routes: RouteResponse,
    state: Mutex<State>,
    write_count: AtomicUsize,
    check_count: AtomicUsize,
}

#[derive(Clone)]
struct Mock(Arc<Node>);

impl Node {
    fn respond<T: Send + 'static>(
        &self,
        result: Result<T, Status>,
    ) -> BoxFuture<Response<T>, Status> {
        match *self.state.lock() {
            State::Hung => Box::pin(std::future::pending()),
            _ => Box::pin(async { result.map(Response::new) }),
        }
    }
}

impl UnaryService<RouteRequest> for Mock {
    type Response = RouteResponse;
    type Future = BoxFuture<Response<RouteResponse>, Status>;

    fn call(&mut self, _: Request<RouteRequest>) -> Self::Future {
        self.0.respond(Ok(self.0.routes.clone()))
    }
}

impl UnaryService<HealthCheckRequest> for Mock {
    type Response = HealthCheckResponse;
    type Future = BoxFuture<Response<HealthCheckResponse>, Status>;

    fn call(&mut self, request: Request<HealthCheckRequest>) -> Self::Future {
        let is_preferred = request.get_ref().service == "preferred";
        self.0.check_count.fetch_add(usize::from(is_preferred), SeqCst);
        let status = match (*self.0.state.lock(), is_preferred) {
            (State::Old, true) => Err(Status::not_found("service not registered")),
            (State::Impaired, true) | (State::NotReady, _) => Ok(ServingStatus::NotServing),
            _ => Ok(ServingStatus::Serving),
        };
        self.0.respond(status.map(|status| HealthCheckResponse { status: status.into() }))
    }
}

impl StreamingService<PipeRequest> for Mock {
    type Response = PipeResponse;
    type ResponseStream = BoxStream<PipeResponse>;
    type Future = BoxFuture<Response<Self::ResponseStream>, Status>;

    fn call(&mut self, requests: Request<Streaming<PipeRequest>>) -> Self::Future {
        let node = Arc::clone(&self.0);
        let responses = requests.into_inner().filter_map(move |request| {
            let (id, outcome) = (request.ok()?.id, Outcome::Written(WriteResponse::default()));
            node.write_count.fetch_add(1, SeqCst);
            let response = PipeResponse { id, outcome: Some(outcome) };
            (*node.state.lock() != State::Hung).then_some(Ok(response))
        });
        // A hung node opens the stream too, so that it can count the writes.
        Box::pin(async { Ok(Response::new(Box::pin(responses) as Self::ResponseStream)) })
    }
}

impl Service<http::Request<Body>> for Mock {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<Self::Response, Infallible>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        fn grpc<T: prost::Message + 'static, U: prost::Message + Default + 'static>()
        -> Grpc<SmallCodec<T, U>> {
            Grpc::new(SmallCodec::default())
        }
        let mock = self.clone();
        Box::pin(async move {
            Ok(match request.uri().path() {
                "/treering.v1.Kv/Route" => grpc::<_, RouteRequest>().unary(mock, request).await,
                "/treering.v1.Kv/Pipe" => grpc::<_, PipeRequest>().streaming(mock, request).await,
                _ => grpc::<_, HealthCheckRequest>().unary(mock, request).await,
            })
        })
    }
}

/// Starts the replicas of a `raft` keyspace with one tablet, which the first node leads.
fn start(states: [State; 3]) -> [Arc<Node>; 3] {
    let listeners = states.map(|_| TcpIncoming::bind(([127, 0, 0, 1], 0).into()).unwrap());
    let addresses = listeners.iter().map(|listener| listener.local_addr().unwrap().to_string());
    let routes = RouteResponse {
        addresses: (0..).zip(addresses).collect(),
        tablets: vec![Tablet { members: vec![0, 1, 2] }],
        is_raft: true,
        ..RouteResponse::default()
    };
    let mut states = states.into_iter();
    listeners.map(|listener| {
        let node = Arc::new(Node {
            address: listener.local_addr().unwrap().to_string(),
            routes: routes.clone(),
            state: Mutex::new(states.next().unwrap()),
            write_count: AtomicUsize::new(0),
            check_count: AtomicUsize::new(0),
        });
        tokio::spawn(Server::builder().serve_with_incoming(Mock(Arc::clone(&node)), listener));
        node
    })
}

async fn connect(node: &Node) -> Keyspace {
    let mut options = Options::default();
    options.timeout = TIMEOUT;
    Client::connect_with([&node.address], options).await.unwrap().keyspace("default")
}

/// Writes until `counter` has grown by `count`.
async fn write_until(keyspace: &Keyspace, counter: &AtomicUsize, count: usize) {
    let goal = counter.load(SeqCst) + count;
    let writes = async {
        while counter.load(SeqCst) < goal {
            keyspace.put("oak", "600").await.unwrap();
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, writes).await.expect("the node did not receive the calls");
}

/// Checks do not overlap, so a second one shows that the client has the result of the first.
async fn write_until_noticed(keyspace: &Keyspace, node: &Node) {
    write_until(keyspace, &node.check_count, 2).await;
}

async fn assert_avoided_until_recovery(state: State) {
    let [leader, follower, _] = start([State::Healthy; 3]);
    let keyspace = connect(&follower).await;
    write_until(&keyspace, &leader.write_count, 1).await;
    *leader.state.lock() = state;
    write_until_noticed(&keyspace, &leader).await;
    let write_count = leader.write_count.load(SeqCst);
    // These checks of a hung node outlast the backoff that its failed writes have started.
    write_until(&keyspace, &leader.check_count, 4).await;
    assert_eq!(leader.write_count.load(SeqCst), write_count);
    *leader.state.lock() = State::Healthy;
    write_until(&keyspace, &leader.write_count, 10).await;
}

#[test]
fn requests_follow_the_health_of_nodes() {
    run_together!(
        impaired_node_gets_no_requests_until_it_recovers,
        hung_node_gets_no_requests_until_it_recovers,
        impaired_survivor_precedes_unresponsive_nodes,
        old_node_keeps_its_requests
    );
}

async fn impaired_node_gets_no_requests_until_it_recovers() {
    assert_avoided_until_recovery(State::Impaired).await;
}

async fn hung_node_gets_no_requests_until_it_recovers() {
    assert_avoided_until_recovery(State::Hung).await;
}

async fn impaired_survivor_precedes_unresponsive_nodes() {
    let nodes = start([State::Hung, State::Hung, State::Impaired]);
    let keyspace = connect(&nodes[2]).await;
    for node in &nodes[..2] {
        write_until_noticed(&keyspace, node).await;
    }
    let write_counts = || [0, 1].map(|index| nodes[index].write_count.load(SeqCst));
    let before = write_counts();
    write_until(&keyspace, &nodes[2].write_count, 10).await;
    assert_eq!(write_counts(), before);
}

async fn old_node_keeps_its_requests() {
    let [leader, follower, _] = start([State::Old, State::Healthy, State::Healthy]);
    let keyspace = connect(&follower).await;
    write_until_noticed(&keyspace, &leader).await;
    write_until(&keyspace, &leader.write_count, 10).await;
}

#[tokio::test]
async fn seeds_are_tried_in_order_of_health() {
    use State::{Healthy, Impaired, NotReady, Old};
    for (states, expected) in [
        ([NotReady, Impaired, Healthy], [2, 1, 0]),
        ([Impaired, Old, Healthy], [1, 2, 0]),
        ([NotReady, Impaired, Impaired], [1, 2, 0]),
    ] {
        let addresses = start(states).map(|node| node.address.clone());
        let client = new_client(addresses.to_vec(), Options::default(), 0);
        let mut failover = Failover::seeds(&client, TIMEOUT);
        for index in expected {
            let mut kv = KvClient::new(failover.next().await.unwrap());
            assert_eq!(failover.address(), addresses[index], "{states:?}");
            kv.route(RouteRequest::default()).await.unwrap();
        }
    }
}
