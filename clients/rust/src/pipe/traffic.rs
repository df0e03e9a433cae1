//! Observes the socket of a stream, to distinguish a slow link from a node that does not respond.
//! HTTP/2 frames are too coarse for that: one can take seconds to arrive.

use crate::clock::Clock;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tonic::codegen::{BoxFuture, Service, StdError, http::Uri};
use tonic::transport::{Channel, Endpoint};

/// Smaller reads and writes may consist of pings and window updates.
const PAYLOAD_BYTES_MIN: usize = 256;
/// A stream that has delivered a response this recently is not occupied by one large message.
const MESSAGE_TIME_MIN: Duration = Duration::from_millis(500);

/// The recent activity of a connection, in client clock time.
#[derive(Debug, Default)]
pub(super) struct Traffic {
    received_bytes: AtomicU64,
    received_at_us: AtomicU64,
    sent_at_us: AtomicU64,
    responded_at_us: AtomicU64,
}

/// The activity on messages that are still incomplete. All fields are 0 if there is none.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Transfer {
    pub(crate) received_bytes: u64,
    pub(crate) received_at: Duration,
    pub(crate) sent_at: Duration,
}

impl Transfer {
    pub(crate) fn merge(self, other: Transfer) -> Transfer {
        Transfer {
            received_bytes: self.received_bytes + other.received_bytes,
            received_at: self.received_at.max(other.received_at),
            sent_at: self.sent_at.max(other.sent_at),
        }
    }
}

impl Traffic {
    /// Records that a response is complete, which explains all earlier activity.
    pub(super) fn record_response(&self, now: Duration) {
        self.responded_at_us.store(now.as_micros() as u64, Relaxed);
        self.received_bytes.store(0, Relaxed);
    }

    /// Returns the activity that may belong to an attempt from `started_at`. The responses to other
    /// requests must not hide that a node ignores this one.
    pub(super) fn transfer(&self, started_at: Duration, now: Duration) -> Transfer {
        let load = |time_us: &AtomicU64| Duration::from_micros(time_us.load(Relaxed));
        let responded_at = load(&self.responded_at_us);
        if responded_at > started_at && now < responded_at + MESSAGE_TIME_MIN {
            return Transfer::default();
        }
        let [received_at, sent_at] = [&self.received_at_us, &self.sent_at_us]
            .map(|it| Some(load(it)).filter(|time| *time > responded_at).unwrap_or_default());
        Transfer { received_bytes: self.received_bytes.load(Relaxed), received_at, sent_at }
    }
}

/// Opens TCP connections that update a [`Traffic`].
pub(super) struct Connector(pub(super) Arc<Traffic>, pub(super) Clock);

impl Connector {
    /// Returns a lazy channel. In an `async fn`, each caller would compile the HTTP/2 client.
    pub(super) fn dial(self, endpoint: &Endpoint) -> Channel {
        endpoint.connect_with_connector_lazy(self)
    }
}

impl Service<Uri> for Connector {
    type Response = TokioIo<Socket>;
    type Error = StdError;
    type Future = BoxFuture<TokioIo<Socket>, StdError>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), StdError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let (mut tcp, traffic, clock) = (HttpConnector::new(), Arc::clone(&self.0), self.1);
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(Some(crate::dial::CONNECT_TIMEOUT));
        Box::pin(async move {
            Ok(TokioIo::new(Socket { stream: tcp.call(uri).await?.into_inner(), traffic, clock }))
        })
    }
}

pub(super) struct Socket {
    stream: TcpStream,
    traffic: Arc<Traffic>,
    clock: Clock,
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(context, buffer))?;
        if let bytes @ PAYLOAD_BYTES_MIN.. = buffer.filled().len() - before {
            self.traffic.received_bytes.fetch_add(bytes as u64, Relaxed);
            self.traffic.received_at_us.store(self.clock.elapsed().as_micros() as u64, Relaxed);
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(buffer)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffers: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let bytes = ready!(Pin::new(&mut self.stream).poll_write_vectored(context, buffers))?;
        if bytes >= PAYLOAD_BYTES_MIN {
            self.traffic.sent_at_us.store(self.clock.elapsed().as_micros() as u64, Relaxed);
        }
        Poll::Ready(Ok(bytes))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
