//! The serving threads. Each runs its own runtime and owns the connections assigned to it.

use super::Pair;
use crate::admission::{Admission, Metered};
use crate::base::error::{Error, Result};
use crate::base::wire::{CALL_COUNT_MAX, CONNECTION_WINDOW_BYTES, FRAME_BYTES_MAX};
use crate::net::accept::{self, Connection, Deal};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::runtime::Handle;
use tokio::sync::{oneshot, watch};
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{Stream, StreamExt};
use tonic::service::Routes;
use tonic::transport::Server;
use tonic::transport::server::Connected;

/// The routes and shared state that a thread needs to start serving.
struct Work {
    services: [Routes; 2],
    certificates: Pair,
    admission: Arc<Admission>,
    ending: watch::Receiver<bool>,
    send_deals: std::sync::mpsc::Sender<(Deal, Deal)>,
}

/// The serving threads, each with its own runtime. They start before the routes exist.
pub(super) struct Threads {
    pub(super) runtimes: Vec<Handle>,
    waiting: Vec<oneshot::Sender<Work>>,
    pub(super) clients: Vec<Deal>,
    pub(super) peers: Vec<Deal>,
    ended: Vec<oneshot::Receiver<()>>,
}

impl Threads {
    pub(super) fn start(count: usize) -> Result<Threads> {
        let (runtimes, waiting, clients) = (Vec::new(), Vec::new(), Vec::new());
        let mut threads =
            Threads { runtimes, waiting, clients, peers: Vec::new(), ended: Vec::new() };
        let failed =
            |error: std::io::Error| Error::Refused(format!("cannot spawn a serving thread: {error}"));
        for number in 0..count {
            let (wait, work) = oneshot::channel::<Work>();
            let (ended, end) = oneshot::channel();
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            let runtime = runtime.map_err(failed)?;
            threads.runtimes.push(runtime.handle().clone());
            let serve = move || {
                runtime.block_on(async move {
                    // The sender is dropped if the node fails to start.
                    let Ok(Work { services, certificates, admission, ending, send_deals }) =
                        work.await
                    else {
                        return;
                    };
                    let [client_certificates, peer_certificates] = certificates;
                    let (clients, client_connections) = accept::take(client_certificates.clone());
                    let (peers, peer_connections) = accept::take(peer_certificates);
                    let _ = send_deals.send((clients, peers));
                    let [client_routes, peer_routes] = services;
                    let plan = admission.plan;
                    let for_clients = server()
                        // Streams that wait for admission must not exhaust the flow-control window
                        // of their connection.
                        .initial_connection_window_size(
                            CONNECTION_WINDOW_BYTES + plan.waiting_bytes as u32,
                        )
                        .initial_stream_window_size(plan.stream_window_bytes as u32)
                        .max_frame_size(plan.frame_bytes as u32);
                    let admit = move |connection: Connection| {
                        let is_trusted = connection.trust_check(client_certificates.clone());
                        Metered::new(connection, &admission, is_trusted)
                    };
                    let admit =
                        move |accepted: std::io::Result<_>| accepted.map(&admit).transpose();
                    let clients = ReceiverStream::new(client_connections).filter_map(admit);
                    let peers = ReceiverStream::new(peer_connections);
                    tokio::join!(
                        answer(for_clients, client_routes, clients, ending.clone()),
                        answer(server(), peer_routes, peers, ending),
                    );
                });
                let _ = ended.send(());
            };
            std::thread::Builder::new()
                .name(format!("treering-{number}"))
                .spawn(serve)
                .map_err(failed)?;
            threads.waiting.push(wait);
            threads.ended.push(end);
        }
        Ok(threads)
    }

    pub(super) fn serve(
        &mut self,
        services: &[Routes; 2],
        certificates: &Pair,
        admission: &Arc<Admission>,
        ending: &watch::Receiver<bool>,
    ) -> Result<()> {
        for wait in self.waiting.drain(..) {
            let (send_deals, deals) = std::sync::mpsc::channel();
            let (services, certificates) = (services.clone(), certificates.clone());
            let (admission, ending) = (Arc::clone(admission), ending.clone());
            let _ = wait.send(Work { services, certificates, admission, ending, send_deals });
            let (clients, peers) =
                deals.recv().map_err(|_| Error::Refused("a serving thread exited during startup".to_owned()))?;
            self.clients.push(clients);
            self.peers.push(peers);
        }
        Ok(())
    }

    /// Waits up to 2 s for the threads to send their last responses and exit.
    pub(super) async fn join(self) {
        drop((self.clients, self.peers));
        let all = async {
            for end in self.ended {
                let _ = end.await;
            }
        };
        // Open streams never end on their own, so the wait needs a timeout.
        let _ = tokio::time::timeout(Duration::from_secs(2), all).await;
    }
}

/// Returns the HTTP settings that both ports share.
fn server() -> Server {
    Server::builder()
        // Needed for `/metrics`, `/healthz` and `/readyz`.
        .accept_http1(true)
        .http2_keepalive_interval(Some(Duration::from_secs(10)))
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_frame_size(FRAME_BYTES_MAX)
        .max_concurrent_streams(CALL_COUNT_MAX)
}

async fn answer<C: AsyncRead + AsyncWrite + Connected + Unpin + Send + 'static>(
    mut server: Server,
    routes: Routes,
    connections: impl Stream<Item = std::io::Result<C>>,
    mut ending: watch::Receiver<bool>,
) {
    let end = async move {
        let _ = ending.wait_for(|is_ending| *is_ending).await;
    };
    let served = server.add_routes(routes).serve_with_incoming_shutdown(connections, end);
    if let Err(error) = served.await {
        tracing::error!(%error, "the gRPC server of a serving thread failed");
    }
}
