//! Admission control: bounds the work and the memory that clients and peers can cause.
//!
//! A request passes these limits in order, and each is checked before the memory is allocated:
//!
//! | limit | held | when it is reached |
//! | --- | --- | --- |
//! | connections | while the connection is open | the connection is closed |
//! | calls | while the call is open | `OVERLOADED` |
//! | watches | while the watch is open | `OVERLOADED` |
//! | polls | while the shared watch or the change stream is open | `OVERLOADED` |
//! | uploads | while a DynamoDB body arrives or waits | `ThrottlingException` |
//! | messages | from the length prefix to the result | the stream waits |
//! | in-flight [`Window`] | while the replication layer works on it | the stream waits |
//! | `ResponseMemory` | until the response is sent | a read gets `OVERLOADED` |
//!
//! A waiting stream is not read, so HTTP/2 flow control pushes back on its client. The client can
//! still fill the stream's receive window, so waiting takes memory too. When that memory is
//! exhausted, requests get `OVERLOADED` instead of waiting.

mod connection;
mod plan;
mod window;

pub(crate) use connection::{MeteredConnection, Reservation, ResponseMemory};
pub use plan::MemoryPlan;
pub use window::{Cost, Window};
pub(crate) use window::{feed_bytes, page_bytes};

use crate::base::clock::Clock;
use crate::base::semaphore::{ByteSemaphore, Permit};
use axum::http::HeaderMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// The longest that a single request waits for admission. It also waits no more than half of its
/// timeout.
pub(crate) const ADMISSION_WAIT_MAX: Duration = Duration::from_secs(2);
/// A sender that holds reserved memory must send [`PROGRESS_BYTES`] within this time.
pub(crate) const PROGRESS_TIMEOUT: Duration = Duration::from_secs(10);
pub(crate) const PROGRESS_BYTES: usize = 1 << 20;
/// Larger messages use a separate memory pool, so that they do not block smaller ones.
const MEDIUM_BYTES_MAX: usize = 512 << 10;
/// The overload warning is logged at most this often.
const WARNING_INTERVAL_S: u64 = 10;

/// Memory for messages that are being received or processed.
#[derive(Debug)]
pub(crate) struct MessagePools {
    medium: Arc<ByteSemaphore>,
    large: Arc<ByteSemaphore>,
}

impl MessagePools {
    fn new(bytes: usize) -> MessagePools {
        MessagePools { medium: ByteSemaphore::new(bytes), large: ByteSemaphore::new(bytes) }
    }

    /// Returns the pool for a message of `bytes`.
    pub(crate) fn for_size(&self, bytes: usize) -> &Arc<ByteSemaphore> {
        if bytes <= MEDIUM_BYTES_MAX { &self.medium } else { &self.large }
    }
}

/// A node's admission limits and their current usage.
#[derive(Debug)]
pub struct Admission {
    pub plan: MemoryPlan,
    pub clock: Clock,
    /// Open calls of the `Kv` service.
    pub calls: Arc<ByteSemaphore>,
    /// Open calls of the other services. The separate limit keeps an overloaded node reachable for
    /// operators.
    pub control_calls: Arc<ByteSemaphore>,
    /// Open watches. They mostly wait, so they take no part of the in-flight window.
    pub watches: Arc<ByteSemaphore>,
    /// The memory of change streams and of the watches of `Watches` calls.
    pub polls: Arc<ByteSemaphore>,
    /// The number of those watches. It has no limit of its own.
    pub shared_watches: Arc<ByteSemaphore>,
    pub(crate) client_messages: MessagePools,
    pub(crate) peer_messages: MessagePools,
    pub window: Window,
    connections: Arc<ByteSemaphore>,
    waiting_memory: Arc<ByteSemaphore>,
    response_memory: Arc<ByteSemaphore>,
    rejection_count: AtomicU64,
    /// The part of `rejection_count` that is reads and writes.
    pub(crate) rejected_request_count: AtomicU64,
    next_warning_s: AtomicU64,
}

impl Admission {
    pub fn new(plan: MemoryPlan, clock: Clock) -> Arc<Admission> {
        Arc::new(Admission {
            plan,
            clock,
            calls: ByteSemaphore::new(plan.call_bytes),
            control_calls: ByteSemaphore::new(plan.call_bytes),
            watches: ByteSemaphore::new(plan.watch_count),
            polls: ByteSemaphore::new(plan.poll_bytes),
            shared_watches: ByteSemaphore::new(0),
            client_messages: MessagePools::new(plan.message_bytes),
            peer_messages: MessagePools::new(plan.message_bytes),
            window: Window::new(plan.in_flight_bytes, clock),
            connections: ByteSemaphore::new(plan.connection_count),
            waiting_memory: ByteSemaphore::new(plan.waiting_bytes),
            response_memory: ByteSemaphore::new(plan.response_bytes),
            rejection_count: AtomicU64::new(0),
            rejected_request_count: AtomicU64::new(0),
            next_warning_s: AtomicU64::new(0),
        })
    }

    /// Reserves the memory that a paused stream can accumulate in its receive window.
    /// `unread_bytes` is how much its client may still send. Returns `None` if that memory is
    /// exhausted, in which case the caller must reject the request instead of waiting.
    pub(crate) fn reserve_for_waiting(&self, unread_bytes: usize) -> Option<Permit> {
        self.waiting_memory.try_acquire(unread_bytes.min(self.plan.stream_window_bytes))
    }

    /// Grows `permit` to `bytes`, the size of the buffer of an incomplete HTTP body. Returns `None`
    /// instead of waiting, because bodies that already hold memory could wait for each other.
    #[cfg_attr(not(feature = "dynamodb"), allow(dead_code, reason = "for the DynamoDB port"))]
    pub(crate) fn reserve_for_upload(
        &self,
        bytes: usize,
        permit: Option<Permit>,
    ) -> Option<Permit> {
        let pool = &self.waiting_memory;
        // Uploads leave room for paused streams, and large uploads leave room for smaller ones.
        let limit = pool.limit() / 8 * if bytes <= MEDIUM_BYTES_MAX { 7 } else { 6 };
        let mut grown = pool.try_acquire(bytes - permit.as_ref().map_or(0, Permit::bytes))?;
        if let Some(permit) = permit {
            grown.merge(permit);
        }
        (pool.used() <= limit).then_some(grown)
    }

    /// Estimates the memory used by the headers of a call.
    pub fn header_bytes(headers: &HeaderMap) -> usize {
        const ENTRY_BYTES: usize = 128;
        headers.iter().map(|(name, value)| ENTRY_BYTES + name.as_str().len() + value.len()).sum()
    }

    /// Creates the response memory tracker for a new connection.
    pub(crate) fn new_response_memory(&self) -> Arc<ResponseMemory> {
        ResponseMemory::new(&self.response_memory)
    }

    /// Counts a request or connection that was rejected because `limit` was reached.
    pub fn count_rejection(&self, limit: &str) {
        let total = self.rejection_count.fetch_add(1, Relaxed) + 1;
        let now_s = self.clock.elapsed().as_secs();
        let postpone = |next_s| (next_s <= now_s).then_some(now_s + WARNING_INTERVAL_S);
        if self.next_warning_s.fetch_update(Relaxed, Relaxed, postpone).is_ok() {
            tracing::warn!(limit, total, "the node is overloaded and is rejecting requests");
        }
    }

    /// Like [`Admission::count_rejection`], for a read or a write.
    pub(crate) fn count_rejected_request(&self, limit: &str) {
        self.count_rejection(limit);
        self.rejected_request_count.fetch_add(1, Relaxed);
    }

    pub fn rejection_count(&self) -> u64 {
        self.rejection_count.load(Relaxed)
    }

    fn open_connection(&self) -> Option<Permit> {
        let slot = self.connections.try_acquire(1);
        if slot.is_none() {
            self.count_rejection("client connections");
        }
        slot
    }
}
