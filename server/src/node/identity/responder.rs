//! Serves the peer port of a node that is not a member of a cluster yet.
//!
//! Every call fails with `UNAVAILABLE`, so members of any version treat the node as unreachable.
//! The status carries a [`Newcomer`], from which other new nodes learn that this one has no data.

use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
use std::convert::Infallible;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tonic::Status;
use tonic::metadata::MetadataValue;
use treering_dataplane::base::wire::peer::Newcomer;
use treering_dataplane::net::tls::Certificates;

const METADATA_KEY: &str = "treering-newcomer-bin";
/// Further connections wait in the listen backlog.
const CONNECTION_COUNT_MAX: usize = 256;
/// A caller needs one round trip, so connections are closed after this long.
const CONNECTION_LIFETIME: Duration = Duration::from_secs(10);
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Returns the description of the node that failed a call with `status`, if it is a newcomer.
pub(super) fn newcomer_of(status: &Status) -> Option<Newcomer> {
    Newcomer::decode(status.metadata().get_bin(METADATA_KEY)?.to_bytes().ok()?).ok()
}

fn to_status(newcomer: &Newcomer) -> Status {
    let mut status = Status::unavailable("the node is not a member of a cluster yet");
    let value = MetadataValue::from_bytes(&newcomer.encode_to_vec());
    status.metadata_mut().insert_bin(METADATA_KEY, value);
    status
}

/// Responds to calls with the current value of `newcomer`. Dropping the future closes its
/// connections, so that the callers reconnect to the node's real services.
pub(super) async fn respond(
    listener: &TcpListener,
    certificates: Option<&Certificates>,
    newcomer: watch::Receiver<Newcomer>,
) -> Infallible {
    let mut connections = JoinSet::new();
    loop {
        while connections.try_join_next().is_some() {}
        if connections.len() >= CONNECTION_COUNT_MAX {
            connections.join_next().await;
        }
        let Ok((stream, _)) = listener.accept().await else {
            // The error may be temporary, such as running out of file descriptors.
            sleep(ACCEPT_RETRY_DELAY).await;
            continue;
        };
        // The operator may be fixing a certificate that keeps this node waiting.
        if let Some(Err(error)) = certificates.map(Certificates::reload) {
            tracing::debug!(%error, "cannot reload the TLS certificates");
        }
        let (acceptor, newcomer) = (certificates.map(Certificates::acceptor), newcomer.clone());
        connections.spawn(timeout(CONNECTION_LIFETIME, async move {
            let Some(acceptor) = acceptor else { return serve(stream, newcomer).await };
            match acceptor.accept(stream).await {
                Ok(stream) => serve(stream, newcomer).await,
                Err(error) => tracing::debug!(%error, "TLS handshake of a peer failed"),
            }
        }));
    }
}

async fn serve(stream: impl AsyncRead + AsyncWrite + Unpin, newcomer: watch::Receiver<Newcomer>) {
    let service = service_fn(move |_| {
        let response = to_status(&newcomer.borrow()).into_http::<tonic::body::Body>();
        std::future::ready(Ok::<_, Infallible>(response))
    });
    let mut builder = http2::Builder::new(TokioExecutor::new());
    builder
        .max_pending_accept_reset_streams(treering_dataplane::base::wire::CANCELLED_CALL_COUNT_MAX);
    // The caller reports a broken connection.
    let _ = builder.serve_connection(TokioIo::new(stream), service).await;
}
