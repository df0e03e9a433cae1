//! Memory that a client connection holds: its buffers, and responses that it has not received.

use super::Admission;
use crate::base::gate::{Gate, Permit};
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tonic::transport::server::Connected;

/// Unsent responses that every connection may have, however much memory others hold.
const ALLOWANCE_BYTES: usize = 32 << 10;
/// While response memory is scarce, a connection that receives no response for this long is closed.
const STALL_MAX: Duration = Duration::from_secs(10);

/// The unsent responses of one connection.
#[derive(Debug)]
pub(crate) struct Responses {
    node: Arc<Gate>,
    connection: Arc<Gate>,
    /// A response was sent since the flag was last cleared.
    has_progressed: AtomicBool,
}

/// Memory for responses, returned on drop.
#[derive(Debug)]
pub(crate) struct Reservation {
    node: Permit,
    connection: Permit,
}

/// Marks the connection as making progress once a response has been written to its socket.
pub(crate) struct Delivery(Arc<Responses>);

impl Drop for Delivery {
    fn drop(&mut self) {
        self.0.has_progressed.store(true, Relaxed);
    }
}

impl Responses {
    pub(super) fn new(node: &Arc<Gate>) -> Arc<Responses> {
        let (node, connection) = (Arc::clone(node), Gate::new(usize::MAX));
        Arc::new(Responses { node, connection, has_progressed: AtomicBool::new(false) })
    }

    /// Reserves memory for the result of a read, which can be rejected without harm.
    pub(crate) fn try_reserve(&self, bytes: usize) -> Option<Reservation> {
        if self.connection.used() + bytes <= ALLOWANCE_BYTES {
            return Some(self.reserve(bytes));
        }
        let node = self.node.try_acquire(bytes)?;
        Some(Reservation { node, connection: self.connection.force(bytes) })
    }

    /// Reserves memory for a response that must be sent, such as the receipt of a write.
    pub(crate) fn reserve(&self, bytes: usize) -> Reservation {
        Reservation { node: self.node.force(bytes), connection: self.connection.force(bytes) }
    }

    /// Returns true if more than half of the node's response memory is in use.
    pub(crate) fn is_scarce(&self) -> bool {
        self.node.used() > self.node.limit() / 2
    }

    /// Returns a guard to attach to the bytes of a response.
    pub(crate) fn delivery(self: &Arc<Responses>) -> Delivery {
        Delivery(Arc::clone(self))
    }
}

impl Reservation {
    pub(crate) fn bytes(&self) -> usize {
        self.connection.bytes()
    }

    /// Takes over another reservation of the same connection.
    pub(crate) fn merge(&mut self, other: Reservation) {
        self.node.merge(other.node);
        self.connection.merge(other.connection);
    }
}

/// A client connection under admission control. Its requests carry its [`Responses`].
pub(crate) struct Metered<C> {
    inner: C,
    admission: Arc<Admission>,
    responses: Arc<Responses>,
    /// Bytes read since the connection's task last yielded.
    read_bytes: usize,
    /// When the connection was first seen to hold scarce memory without progress.
    stalled_since: Option<Duration>,
    _slot: Permit,
}

impl<C> Metered<C> {
    /// Returns `None`, which closes the connection, if the node has too many.
    pub(crate) fn new(inner: C, admission: &Arc<Admission>) -> Option<Metered<C>> {
        Some(Metered {
            _slot: admission.open_connection()?,
            inner,
            admission: Arc::clone(admission),
            responses: admission.new_responses(),
            read_bytes: 0,
            stalled_since: None,
        })
    }

    /// Fails if the client has stopped receiving its responses and others need the memory. Only
    /// closing the connection frees what HTTP/2 has queued. Keep-alive pings ensure that this
    /// check also runs on a silent connection.
    fn check_stall(&mut self) -> io::Result<()> {
        let Responses { connection, has_progressed, .. } = &*self.responses;
        if connection.used() <= ALLOWANCE_BYTES
            || !self.responses.is_scarce()
            || has_progressed.swap(false, Relaxed)
        {
            self.stalled_since = None;
            return Ok(());
        }
        let now = self.admission.clock.elapsed();
        if now - *self.stalled_since.get_or_insert(now) < STALL_MAX {
            return Ok(());
        }
        tracing::warn!(
            unsent_bytes = connection.used(),
            "closed a client connection that does not read its responses"
        );
        Err(io::ErrorKind::TimedOut.into())
    }
}

impl<C> Connected for Metered<C> {
    type ConnectInfo = Arc<Responses>;

    fn connect_info(&self) -> Arc<Responses> {
        Arc::clone(&self.responses)
    }
}

impl<C: AsyncRead + Unpin> AsyncRead for Metered<C> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        this.check_stall()?;
        // HTTP/2 would otherwise buffer a full window for every stream before any call could run
        // and be admitted or rejected.
        if this.read_bytes >= 2 * this.admission.plan.frame_bytes {
            this.read_bytes = 0;
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        let (filled, read_bytes) = (buffer.filled().len(), std::mem::take(&mut this.read_bytes));
        ready!(Pin::new(&mut this.inner).poll_read(context, buffer))?;
        this.read_bytes = read_bytes + buffer.filled().len() - filled;
        Poll::Ready(Ok(()))
    }
}

impl<C: AsyncWrite + Unpin> AsyncWrite for Metered<C> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().inner).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().inner).poll_write_vectored(context, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().inner).poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().inner).poll_shutdown(context)
    }
}
