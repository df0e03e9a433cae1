//! Accepts incoming connections and distributes them to the serving threads.
//!
//! One thread accepts, and assigns each connection permanently to a serving thread with its own
//! single-threaded runtime. A call then takes 40% less time than on a work-stealing runtime.
//! Connections are also spread evenly, which a listening socket shared by the threads would not
//! achieve.

use crate::base::error::{Error, Result};
use crate::base::supervisor::report_error;
use crate::base::task;
use crate::net::tls::Certificates;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tonic::transport::server::{Connected, TcpConnectInfo};

/// A connection is closed if its TLS handshake takes longer than this.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Capacity of a serving thread's queue of new connections.
const QUEUE_COUNT_MAX: usize = 1024;

/// An accepted connection, with or without TLS.
#[derive(Debug)]
pub enum Connection {
    /// An unencrypted connection.
    Plain(TcpStream),
    /// A connection that has completed its TLS handshake.
    Tls(Box<TlsStream<TcpStream>>),
}

/// The queue of connections that are ready for one thread to serve.
pub type Connections = mpsc::Receiver<io::Result<Connection>>;

/// Sends accepted sockets to one serving thread.
pub type SocketSender = mpsc::Sender<std::net::TcpStream>;

/// Binds a listening socket to `address`.
pub async fn listen(address: SocketAddr) -> Result<TcpListener> {
    TcpListener::bind(address).await.map_err(|source| Error::Listen { address, source })
}

/// Accepts connections and assigns them to `threads` round-robin, until one of the threads exits.
pub async fn accept(listener: TcpListener, threads: Vec<SocketSender>) {
    for thread in threads.iter().cycle() {
        let connection = loop {
            match listener.accept().await {
                Ok((connection, _)) => break connection,
                Err(error) => {
                    // The error may be temporary, such as running out of file descriptors.
                    tracing::warn!(%error, "cannot accept a connection");
                    report_error(format!("cannot accept a connection: {error}"));
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            }
        };
        // Nagle's algorithm could delay each small response by 40 ms.
        let prepared = connection.set_nodelay(true).and_then(|()| connection.into_std());
        if let Ok(connection) = prepared
            && thread.send(connection).await.is_err()
        {
            return;
        }
    }
}

/// Spawns a task on the current serving thread that receives accepted sockets and, if
/// `certificates` is set, performs their TLS handshakes.
///
/// Returns the sender to pass to [`accept`], and the queue of ready connections.
pub fn spawn_receiver(certificates: Option<Arc<Certificates>>) -> (SocketSender, Connections) {
    spawn_receiver_with(certificates, Certificates::acceptor)
}

/// Like [`spawn_receiver`], with a choice of the application protocols.
pub(crate) fn spawn_receiver_with(
    certificates: Option<Arc<Certificates>>,
    acceptor_of: fn(&Certificates) -> TlsAcceptor,
) -> (SocketSender, Connections) {
    let (sender, mut sockets) = mpsc::channel(QUEUE_COUNT_MAX);
    let (ready, connections) = mpsc::channel(QUEUE_COUNT_MAX);
    task::spawn(async move {
        while let Some(connection) = sockets.recv().await {
            let Ok(connection) = TcpStream::from_std(connection) else { continue };
            let Some(certificates) = &certificates else {
                if ready.send(Ok(Connection::Plain(connection))).await.is_err() {
                    return;
                }
                continue;
            };
            let (certificates, ready) = (Arc::clone(certificates), ready.clone());
            task::spawn(async move {
                let (acceptor, from) = (acceptor_of(&certificates), connection.peer_addr().ok());
                match tokio::time::timeout(HANDSHAKE_TIMEOUT, acceptor.accept(connection)).await {
                    Ok(Ok(connection)) => {
                        let _ = ready.send(Ok(Connection::Tls(Box::new(connection)))).await;
                    }
                    // A health check may connect and close without a handshake.
                    Ok(Err(error)) if error.kind() != io::ErrorKind::InvalidData => {
                        tracing::debug!(%error, "a connection ended during its TLS handshake")
                    }
                    Ok(Err(error)) => certificates.record_failure(from, &error),
                    Err(_) => tracing::debug!("TLS handshake of an incoming connection timed out"),
                }
            });
        }
    });
    (sender, connections)
}

impl Connection {
    /// Returns a check that fails once reloaded `certificates` no longer trust this client.
    pub(crate) fn trust_check(
        &self,
        certificates: Option<Arc<Certificates>>,
    ) -> impl FnMut() -> bool + Send + use<> {
        let chain = match self {
            Connection::Tls(stream) => stream.get_ref().1.peer_certificates().map(<[_]>::to_vec),
            Connection::Plain(_) => None,
        };
        // Starts at 0, because the certificates may have been reloaded during the handshake.
        let mut verified_version = 0;
        move || {
            let (Some(certificates), Some(chain)) = (&certificates, &chain) else { return true };
            let version = certificates.version();
            if version != verified_version && !certificates.trusts(chain) {
                return false;
            }
            verified_version = version;
            true
        }
    }
}

impl Connected for Connection {
    type ConnectInfo = TcpConnectInfo;

    fn connect_info(&self) -> TcpConnectInfo {
        match self {
            Connection::Plain(stream) => stream.connect_info(),
            Connection::Tls(stream) => stream.get_ref().0.connect_info(),
        }
    }
}

/// Calls a method of the connection's stream.
macro_rules! forward {
    ($connection:ident.$method:ident($($argument:ident),*)) => {
        match $connection.get_mut() {
            Connection::Plain(stream) => Pin::new(stream).$method($($argument),*),
            Connection::Tls(stream) => Pin::new(stream).$method($($argument),*),
        }
    };
}

impl AsyncRead for Connection {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        forward!(self.poll_read(context, buffer))
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        forward!(self.poll_write(context, bytes))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        forward!(self.poll_write_vectored(context, parts))
    }

    fn is_write_vectored(&self) -> bool {
        match self {
            Connection::Plain(stream) => stream.is_write_vectored(),
            Connection::Tls(stream) => stream.is_write_vectored(),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        forward!(self.poll_flush(context))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        forward!(self.poll_shutdown(context))
    }
}
