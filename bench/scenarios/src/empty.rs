//! A gRPC server whose `Get` returns a constant, as a baseline for the cost of gRPC itself.
//!
//! ```text
//! cargo run --profile dist -p treering-scenarios --all-features --bin empty -- [IP:PORT]
//! ```
//!
//! Run `kv_bench --target calls --workload c --loaded` against it and against a real node, and
//! compare. Like a node, it gives each thread its own runtime and connections.

use bytes::Bytes;
use std::net::SocketAddr;
use tokio_stream::wrappers::ReceiverStream;
use tonic::service::Routes;
use tonic::transport::Server;
use tonic::{Request, Response, Status};
use treering_server::base::wire::v1::kv_server::{Kv, KvServer};
use treering_server::base::wire::v1::{
    DeleteRequest, GetRequest, GetResponse, MultiGetRequest, MultiGetResponse, PutRequest,
    RouteRequest, RouteResponse, ScanRequest, ScanResponse, Value, WriteRequest, WriteResponse,
};
use treering_server::net::accept;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

type BoxError = Box<dyn std::error::Error>;

/// A `Kv` service that returns the same value for every key.
struct ConstantKv;

fn unsupported<T>() -> Result<Response<T>, Status> {
    Err(Status::unimplemented("this server implements only Get"))
}

#[tonic::async_trait]
impl Kv for ConstantKv {
    type ScanStream = ReceiverStream<Result<ScanResponse, Status>>;

    async fn get(&self, _: Request<GetRequest>) -> Result<Response<GetResponse>, Status> {
        let value =
            Value { value: Bytes::from_static(&[7; 100]), written_ms: 1, ..Value::default() };
        let context = Bytes::from_static(&[7; 12]);
        let response =
            GetResponse { values: vec![value], context, replicas: 1, ..GetResponse::default() };
        Ok(Response::new(response))
    }

    async fn put(&self, _: Request<PutRequest>) -> Result<Response<WriteResponse>, Status> {
        unsupported()
    }

    async fn delete(&self, _: Request<DeleteRequest>) -> Result<Response<WriteResponse>, Status> {
        unsupported()
    }

    async fn write(&self, _: Request<WriteRequest>) -> Result<Response<WriteResponse>, Status> {
        unsupported()
    }

    async fn multi_get(
        &self,
        _: Request<MultiGetRequest>,
    ) -> Result<Response<MultiGetResponse>, Status> {
        unsupported()
    }

    async fn scan(&self, _: Request<ScanRequest>) -> Result<Response<Self::ScanStream>, Status> {
        unsupported()
    }

    async fn route(&self, _: Request<RouteRequest>) -> Result<Response<RouteResponse>, Status> {
        unsupported()
    }
}

fn main() -> Result<(), BoxError> {
    let address = std::env::args().nth(1).unwrap_or_else(|| "127.0.0.1:4300".to_owned());
    let address: SocketAddr = address.parse()?;
    let mut socket_senders = Vec::new();
    for _ in 0..std::thread::available_parallelism()?.get() {
        let (handoff_sender, socket_sender) = std::sync::mpsc::channel();
        std::thread::Builder::new().spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            let serve = async {
                let (socket_sender, connections) = accept::spawn_receiver(None);
                let _ = handoff_sender.send(socket_sender);
                let routes = Routes::new(KvServer::new(ConstantKv)).prepare();
                let connections = ReceiverStream::new(connections);
                Server::builder().add_routes(routes).serve_with_incoming(connections).await
            };
            runtime.map(|runtime| runtime.block_on(serve))
        })?;
        socket_senders.push(socket_sender.recv()?);
    }
    println!("serving a constant Get on {address}");
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        accept::accept(accept::listen(address).await?, socket_senders).await;
        Ok(())
    })
}
