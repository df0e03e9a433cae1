//! Memory that a client connection holds: its buffers, and responses that it has not received.

use super::Admission;
use crate::base::gate::{Gate, Permit};
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tonic::transport::server::Connected;

/// Unsent responses that every connection may have, however much memory others hold.
const ALLOWANCE_BYTES: usize = 32 << 10;
/// While response memory is scarce, a connection that holds some of it must receive
/// [`PROGRESS_BYTES`] within this time, or it is closed.
const STALL_MAX: Duration = Duration::from_secs(10);
const PROGRESS_BYTES: usize = 256 << 10;

/// The unsent responses of one connection.
#[derive(Debug)]
pub(crate) struct Responses {
    node: Arc<Gate>,
    connection: Arc<Gate>,
}

/// Memory for responses, returned on drop.
#[derive(Debug)]
pub(crate) struct Reservation {
    node: Permit,
    connection: Permit,
}

impl Responses {
    pub(super) fn new(node: &Arc<Gate>) -> Arc<Responses> {
        let (node, connection) = (Arc::clone(node), Gate::new(usize::MAX));
        Arc::new(Responses { node, connection })
    }

    /// Reserves memory for the result of a read, which can be rejected without harm.
    pub(crate) fn try_reserve(&self, bytes: usize) -> Option<Reservation> {
        if self.connection.used() + bytes <= ALLOWANCE_BYTES {
            return Some(self.reserve(bytes));
        }
        let node = self.node.try_acquire(bytes)?;
        Some(Reservation { node, connection: self.connection.force(bytes) })
    }

    /// Like [`Responses::try_reserve`], for a stream. A client may leave streams unread while it
    /// uses the connection for other calls, so they get less than would make memory scarce.
    pub(crate) fn try_reserve_for_stream(&self, bytes: usize) -> Option<Reservation> {
        let has_room =
            bytes <= ALLOWANCE_BYTES / 8 || self.connection.used() <= self.node.limit() / 3;
        if has_room { self.try_reserve(bytes) } else { None }
    }

    /// Reserves memory for a response that must be sent, such as the receipt of a write.
    pub(crate) fn reserve(&self, bytes: usize) -> Reservation {
        Reservation { node: self.node.force(bytes), connection: self.connection.force(bytes) }
    }

    /// Returns true if more than half of the node's response memory is in use.
    pub(crate) fn is_scarce(&self) -> bool {
        self.node.used() > self.node.limit() / 2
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
    /// Bytes written since `stalled_since`.
    written_bytes: usize,
    /// Returns false once the client's certificate is no longer trusted.
    is_trusted: Box<dyn FnMut() -> bool + Send>,
    /// When the connection was first seen to hold scarce memory without progress.
    stalled_since: Option<Duration>,
    _slot: Permit,
}

impl<C> Metered<C> {
    /// Returns `None`, which closes the connection, if the node has too many.
    pub(crate) fn new(
        inner: C,
        admission: &Arc<Admission>,
        is_trusted: impl FnMut() -> bool + Send + 'static,
    ) -> Option<Metered<C>> {
        Some(Metered {
            _slot: admission.open_connection()?,
            inner,
            admission: Arc::clone(admission),
            responses: admission.new_responses(),
            read_bytes: 0,
            written_bytes: 0,
            is_trusted: Box::new(is_trusted),
            stalled_since: None,
        })
    }

    /// Fails if the client has stopped receiving its responses and others need the memory. Only
    /// closing the connection frees what HTTP/2 has queued. Keep-alive pings ensure that this
    /// check also runs on a silent connection.
    fn check_stall(&mut self) -> io::Result<()> {
        let connection = &self.responses.connection;
        if connection.used() <= ALLOWANCE_BYTES
            || !self.responses.is_scarce()
            || self.written_bytes >= PROGRESS_BYTES
        {
            (self.stalled_since, self.written_bytes) = (None, 0);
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
        if !(this.is_trusted)() {
            return Poll::Ready(Err(io::ErrorKind::PermissionDenied.into()));
        }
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
        let this = self.get_mut();
        let length = ready!(Pin::new(&mut this.inner).poll_write(context, bytes))?;
        this.written_bytes += length;
        Poll::Ready(Ok(length))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let length = ready!(Pin::new(&mut this.inner).poll_write_vectored(context, parts))?;
        this.written_bytes += length;
        Poll::Ready(Ok(length))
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
