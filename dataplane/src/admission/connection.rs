//! Memory accounting for one client connection: its read buffers and its unsent responses.
//!
//! [`ResponseMemory`] charges unsent responses to both the connection and the node.
//! [`MeteredConnection`] wraps the socket, and closes it if the client stops reading while response
//! memory is scarce.

use super::Admission;
use crate::base::semaphore::{ByteSemaphore, Permit};
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Bytes of unsent responses that every connection may hold, even if the node's limit is reached.
const ALLOWANCE_BYTES: usize = 32 << 10;
/// While response memory is scarce, the client of a connection that holds some of it must receive
/// [`PROGRESS_BYTES`] within this time, or it is closed.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);
const PROGRESS_BYTES: usize = 256 << 10;

/// Tracks the memory of one connection's unsent responses.
#[derive(Debug)]
pub(crate) struct ResponseMemory {
    /// The unsent responses of all connections, bounded by the node's limit.
    node: Arc<ByteSemaphore>,
    /// The unsent responses of this connection. It only counts them, and has no limit.
    connection: Arc<ByteSemaphore>,
}

/// Reserved response memory. It is released on drop.
#[derive(Debug)]
pub(crate) struct Reservation {
    node: Permit,
    connection: Permit,
}

impl ResponseMemory {
    pub(super) fn new(node: &Arc<ByteSemaphore>) -> Arc<ResponseMemory> {
        let (node, connection) = (Arc::clone(node), ByteSemaphore::new(usize::MAX));
        Arc::new(ResponseMemory { node, connection })
    }

    /// Reserves memory for the result of a read. Returns `None` if the node's response memory is
    /// exhausted; the caller then rejects the read, which is safe to retry.
    pub(crate) fn try_reserve(&self, bytes: usize) -> Option<Reservation> {
        if self.connection.used() + bytes <= ALLOWANCE_BYTES {
            return Some(self.reserve(bytes));
        }
        let node = self.node.try_acquire(bytes)?;
        Some(Reservation { node, connection: self.connection.force_acquire(bytes) })
    }

    /// Like [`ResponseMemory::try_reserve`], but for a stream. A client may leave a stream unread
    /// while it uses the connection for other calls. Large reservations therefore fail once the
    /// connection holds 1/3 of the node's limit, which is below the scarcity threshold.
    pub(crate) fn try_reserve_for_stream(&self, bytes: usize) -> Option<Reservation> {
        let has_room =
            bytes <= ALLOWANCE_BYTES / 8 || self.connection.used() <= self.node.limit() / 3;
        if has_room { self.try_reserve(bytes) } else { None }
    }

    /// Reserves memory regardless of the limit, for a response that must be sent, such as the
    /// acknowledgement of a write.
    pub(crate) fn reserve(&self, bytes: usize) -> Reservation {
        Reservation {
            node: self.node.force_acquire(bytes),
            connection: self.connection.force_acquire(bytes),
        }
    }

    /// Returns true if a stream may read ahead without nearing the limits of the connection or the
    /// node.
    pub(crate) fn allows_read_ahead(&self) -> bool {
        self.connection.used() <= self.node.limit() / 8 && self.node.used() <= self.node.limit() / 4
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

    /// Adds another reservation of the same connection to this one.
    pub(crate) fn merge(&mut self, other: Reservation) {
        self.node.merge(other.node);
        self.connection.merge(other.connection);
    }
}

/// A client connection under admission control. Its requests carry its [`ResponseMemory`].
pub(crate) struct MeteredConnection<C> {
    inner: C,
    admission: Arc<Admission>,
    pub(crate) response_memory: Arc<ResponseMemory>,
    /// Bytes read since the connection's task last yielded.
    read_bytes: usize,
    /// Bytes written since `stalled_since`.
    written_bytes: usize,
    /// Returns false once the client's certificate is no longer trusted.
    is_trusted: Box<dyn FnMut() -> bool + Send>,
    /// When the connection was first observed holding scarce memory without making progress.
    stalled_since: Option<Duration>,
    _slot: Permit,
}

impl<C> MeteredConnection<C> {
    /// Wraps a new connection. Returns `None`, which closes it, if the node is at its connection
    /// limit.
    pub(crate) fn new(
        inner: C,
        admission: &Arc<Admission>,
        is_trusted: impl FnMut() -> bool + Send + 'static,
    ) -> Option<MeteredConnection<C>> {
        Some(MeteredConnection {
            _slot: admission.open_connection()?,
            inner,
            admission: Arc::clone(admission),
            response_memory: admission.new_response_memory(),
            read_bytes: 0,
            written_bytes: 0,
            is_trusted: Box::new(is_trusted),
            stalled_since: None,
        })
    }

    /// Fails if the client has stopped reading its responses while response memory is scarce. Only
    /// closing the connection frees the data that HTTP/2 has queued. Keep-alive pings ensure that
    /// this check also runs on an idle connection.
    fn check_stall(&mut self) -> io::Result<()> {
        let connection = &self.response_memory.connection;
        if connection.used() <= ALLOWANCE_BYTES
            || !self.response_memory.is_scarce()
            || self.written_bytes >= PROGRESS_BYTES
        {
            (self.stalled_since, self.written_bytes) = (None, 0);
            return Ok(());
        }
        let now = self.admission.clock.elapsed();
        if now - *self.stalled_since.get_or_insert(now) < STALL_TIMEOUT {
            return Ok(());
        }
        tracing::warn!(
            unsent_bytes = connection.used(),
            "closing a client connection that is not reading its responses"
        );
        Err(io::ErrorKind::TimedOut.into())
    }
}

impl<C: AsyncRead + Unpin> AsyncRead for MeteredConnection<C> {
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
        // Yield to other tasks. HTTP/2 would otherwise buffer a full window for every stream before
        // any call could run and be admitted or rejected.
        if this.read_bytes >= 2 * this.admission.plan.frame_bytes {
            this.read_bytes = 0;
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        let (filled_before, read_bytes) =
            (buffer.filled().len(), std::mem::take(&mut this.read_bytes));
        ready!(Pin::new(&mut this.inner).poll_read(context, buffer))?;
        this.read_bytes = read_bytes + buffer.filled().len() - filled_before;
        Poll::Ready(Ok(()))
    }
}

impl<C: AsyncWrite + Unpin> AsyncWrite for MeteredConnection<C> {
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
        // HTTP/1 does not read while it sends a response.
        this.check_stall()?;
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
