//! The serving threads. Each runs its own runtime and owns the connections assigned to it.

use crate::admission::{Admission, MeteredConnection, ResponseMemory};
use crate::base::error::{Error, Result};
use crate::base::supervisor::Supervisor;
use crate::base::wire::{
    CALL_COUNT_MAX, CANCELLED_CALL_COUNT_MAX, CONNECTION_WINDOW_BYTES, FRAME_BYTES_MAX,
};
use crate::net::accept::{self, Connection, SocketSender};
use crate::net::tls::PortCertificates;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot, watch};
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tonic::service::Routes;
use tonic::transport::Server;
use tonic::transport::server::Connected;

/// The routes and shared state that a thread needs to start serving.
struct ThreadSetup {
    services: [Routes; 2],
    certificates: PortCertificates,
    admission: Arc<Admission>,
    shutdown: watch::Receiver<bool>,
    reply: std::sync::mpsc::Sender<(SocketSender, SocketSender)>,
}

/// The serving threads, each with its own runtime. They start before the routes exist.
pub struct Threads {
    pub runtimes: Vec<Handle>,
    setup_senders: Vec<oneshot::Sender<ThreadSetup>>,
    pub client_senders: Vec<SocketSender>,
    pub peer_senders: Vec<SocketSender>,
    exit_receivers: Vec<oneshot::Receiver<()>>,
}

impl Threads {
    pub fn start(count: usize, supervisor: &Supervisor) -> Result<Threads> {
        let (runtimes, setup_senders, client_senders) = (Vec::new(), Vec::new(), Vec::new());
        let mut threads = Threads {
            runtimes,
            setup_senders,
            client_senders,
            peer_senders: Vec::new(),
            exit_receivers: Vec::new(),
        };
        let spawn_error = |error: std::io::Error| {
            Error::Refused(format!("cannot spawn a serving thread: {error}"))
        };
        for number in 0..count {
            let (setup_sender, setup_receiver) = oneshot::channel::<ThreadSetup>();
            let (exit_sender, exit_receiver) = oneshot::channel();
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            let runtime = runtime.map_err(spawn_error)?;
            threads.runtimes.push(runtime.handle().clone());
            let serve = move || {
                runtime.block_on(async move {
                    // The sender is dropped if the node fails to start.
                    let Ok(ThreadSetup { services, certificates, admission, shutdown, reply }) =
                        setup_receiver.await
                    else {
                        return;
                    };
                    let [client_certificates, peer_certificates] = certificates;
                    let (clients, client_connections) =
                        accept::spawn_receiver(client_certificates.clone());
                    let (peers, peer_connections) = accept::spawn_receiver(peer_certificates);
                    let _ = reply.send((clients, peers));
                    let [client_routes, peer_routes] = services;
                    let plan = admission.plan;
                    let client_server = server()
                        // Streams that wait for admission must not exhaust the flow-control window
                        // of their connection.
                        .initial_connection_window_size(
                            CONNECTION_WINDOW_BYTES + plan.waiting_bytes as u32,
                        )
                        .initial_stream_window_size(plan.stream_window_bytes as u32)
                        .max_frame_size(plan.frame_bytes as u32);
                    let admit = move |connection: Connection| {
                        let is_trusted = connection.trust_check(client_certificates.clone());
                        Some(Box::new(MeteredConnection::new(connection, &admission, is_trusted)?)
                            as _)
                    };
                    let peer_server = server().http2_keepalive_interval(Some(PEER_PING_INTERVAL));
                    tokio::join!(
                        serve_connections(
                            client_server,
                            client_routes,
                            client_connections,
                            &admit,
                            shutdown.clone()
                        ),
                        serve_connections(
                            peer_server,
                            peer_routes,
                            peer_connections,
                            &|it| Some(Box::new(it)),
                            shutdown
                        ),
                    );
                });
                let _ = exit_sender.send(());
            };
            supervisor
                .spawn_named_thread("serving", format!("treering-{number}"), Box::new(serve))
                .map_err(spawn_error)?;
            threads.setup_senders.push(setup_sender);
            threads.exit_receivers.push(exit_receiver);
        }
        Ok(threads)
    }

    pub fn serve(
        &mut self,
        services: &[Routes; 2],
        certificates: &PortCertificates,
        admission: &Arc<Admission>,
        shutdown: &watch::Receiver<bool>,
    ) -> Result<()> {
        for setup_sender in self.setup_senders.drain(..) {
            let (reply, reply_receiver) = std::sync::mpsc::channel();
            let (services, certificates) = (services.clone(), certificates.clone());
            let (admission, shutdown) = (Arc::clone(admission), shutdown.clone());
            let _ = setup_sender.send(ThreadSetup {
                services,
                certificates,
                admission,
                shutdown,
                reply,
            });
            let (clients, peers) = reply_receiver
                .recv()
                .map_err(|_| Error::Refused("a serving thread exited during startup".to_owned()))?;
            self.client_senders.push(clients);
            self.peer_senders.push(peers);
        }
        Ok(())
    }

    /// Waits up to 2 s for the threads to send their last responses and exit.
    pub async fn join(self) {
        drop((self.client_senders, self.peer_senders));
        let all_exited = async {
            for exit_receiver in self.exit_receivers {
                let _ = exit_receiver.await;
            }
        };
        // Open streams never end on their own, so the wait needs a timeout.
        let _ = tokio::time::timeout(Duration::from_secs(2), all_exited).await;
    }
}

/// The interval between pings on an idle peer connection. They only release the connections of dead
/// hosts, and a node has two connections from every peer.
const PEER_PING_INTERVAL: Duration = Duration::from_secs(300);

/// The protocol errors in single streams that close a connection.
const STREAM_ERROR_COUNT_MAX: usize = 1024;

/// Returns the HTTP settings that both ports share.
fn server() -> Server {
    Server::builder()
        // Needed for the console, `/metrics`, `/healthz` and `/readyz`.
        .accept_http1(true)
        .http2_keepalive_interval(Some(Duration::from_secs(10)))
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_frame_size(FRAME_BYTES_MAX)
        .max_concurrent_streams(CALL_COUNT_MAX)
        .http2_max_pending_accept_reset_streams(Some(CANCELLED_CALL_COUNT_MAX))
        // Unlike hyper, tonic sets no limit by default (RUSTSEC-2024-0003).
        .http2_max_local_error_reset_streams(Some(STREAM_ERROR_COUNT_MAX))
}

/// A connection of either port. With a single type, the HTTP server is compiled once.
trait Socket: AsyncRead + AsyncWrite + Unpin + Send {
    fn response_memory(&self) -> Option<Arc<ResponseMemory>> {
        None
    }
}

impl Socket for Connection {}

impl Socket for MeteredConnection<Connection> {
    fn response_memory(&self) -> Option<Arc<ResponseMemory>> {
        Some(Arc::clone(&self.response_memory))
    }
}

impl Connected for Box<dyn Socket> {
    type ConnectInfo = Option<Arc<ResponseMemory>>;

    fn connect_info(&self) -> Self::ConnectInfo {
        self.response_memory()
    }
}

/// Serves the connections for which `admit` returns a socket.
async fn serve_connections(
    mut server: Server,
    routes: Routes,
    accepted: mpsc::Receiver<std::io::Result<Connection>>,
    admit: &dyn Fn(Connection) -> Option<Box<dyn Socket>>,
    mut shutdown: watch::Receiver<bool>,
) {
    let signal = async move {
        let _ = shutdown.wait_for(|is_shutting_down| *is_shutting_down).await;
    };
    let connections = ReceiverStream::new(accepted).filter_map(|it| it.map(admit).transpose());
    let served = server.add_routes(routes).serve_with_incoming_shutdown(connections, signal);
    if let Err(error) = served.await {
        tracing::error!(%error, "the gRPC server of a serving thread failed");
    }
}
