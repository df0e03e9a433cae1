//! The HTTP/1 connections of the DynamoDB port.

use super::endpoint::Endpoint;
use crate::admission::MeteredConnection;
use crate::base::task;
use crate::net::accept::{self, Connection, SocketSender};
use crate::net::tls::Certificates;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::sync::watch;

/// The limit on the request line and the headers, as in DynamoDB.
const HTTP_HEAD_BYTES_MAX: usize = 16 << 10;
/// The time for the head of the first request, and between two checks for idleness.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The time to receive a response and to send the next head. SDKs close idle connections sooner.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);

/// Serves the sockets that are sent to the result, on the current runtime.
pub fn spawn_server(
    endpoint: Arc<Endpoint>,
    certificates: Option<Arc<Certificates>>,
    is_stopping: watch::Receiver<bool>,
) -> SocketSender {
    let (sender, mut connections) =
        accept::spawn_receiver_with(certificates.clone(), Certificates::http1_acceptor);
    task::spawn(async move {
        while let Some(Ok(socket)) = connections.recv().await {
            let is_trusted = socket.trust_check(certificates.clone());
            if let Some(socket) = MeteredConnection::new(socket, &endpoint.admission, is_trusted) {
                task::spawn(serve(socket, Arc::clone(&endpoint), is_stopping.clone()));
            }
        }
    });
    sender
}

async fn serve(
    socket: MeteredConnection<Connection>,
    endpoint: Arc<Endpoint>,
    mut is_stopping: watch::Receiver<bool>,
) {
    let (memory, phase) = (Arc::clone(&socket.response_memory), AtomicU64::new(0));
    let service = service_fn(|request| async {
        phase.fetch_add(1, Relaxed);
        let response = endpoint.handle(request, &memory).await;
        phase.fetch_add(1, Relaxed);
        response
    });
    let connection = http1::Builder::new()
        // A write then runs to its end even if the client leaves.
        .half_close(true)
        // A response must keep its reservation until it is sent, so hyper must not copy it.
        .writev(true)
        .max_header_size(HTTP_HEAD_BYTES_MAX)
        .max_buf_size(endpoint.admission.plan.frame_bytes)
        .header_read_timeout(None)
        .serve_connection(TokioIo::new(socket), service);
    let mut connection = pin!(connection);
    // The error of a connection concerns only its client.
    tokio::select! {
        biased;
        _ = &mut connection => return,
        () = wait_until_idle(&phase) => return,
        _ = is_stopping.wait_for(|it| *it) => {}
    }
    connection.as_mut().graceful_shutdown();
    let _ = connection.await;
}

/// `phase` counts the starts and the ends of requests. Sampling it saves a timer for each request,
/// and also lets the [`MeteredConnection`] check for a stalled client.
async fn wait_until_idle(phase: &AtomicU64) {
    let (mut last, mut idle) = (0, IDLE_TIMEOUT - CHECK_INTERVAL);
    while idle < IDLE_TIMEOUT {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let current = phase.load(Relaxed);
        let is_active = current != last || current & 1 == 1;
        (last, idle) = (current, if is_active { Duration::ZERO } else { idle + CHECK_INTERVAL });
    }
}
