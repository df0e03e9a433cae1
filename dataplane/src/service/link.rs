//! The receiving end of a peer link. `net::links` has the sending end.
//!
//! A large packet is read only after memory has been reserved for it. The reservation lasts until
//! the replication layer has dropped the packet's messages. A slow replica thus applies
//! backpressure to its coordinators.

use crate::base::semaphore::attach_guard;
use crate::base::wire::MESSAGE_BYTES_MAX;
use crate::base::wire::peer::{Packet, Stamp};
use crate::driver::{DeferredProcessing, Driver};
use crate::net::link_queue::MESSAGES_TAG;
use crate::net::links::{LINK_PATH, STAMP_HEADER};
use crate::service::stream::framing::{self, MessageReader, ReadItem};
use axum::Router;
use axum::body::Body;
use axum::http;
use bytes::Bytes;
use prost::Message;
use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;
use tonic::Status;
use tonic::metadata::MetadataMap;
use treering_replication::base::coding::take_bytes;
use treering_replication::base::ids::NodeId;

/// Packets of up to this size need no reservation. The limits of the driver's inbox bound them.
const SMALL_BYTES_MAX: usize = 4 << 10;
/// A packet is dropped if no memory becomes available within this time, and its messages are
/// retransmitted. Waiting longer could deadlock, because the memory may be held by messages that
/// wait for a later packet on the same link.
const MEMORY_WAIT_MAX: Duration = Duration::from_secs(2);
/// A link is closed if a packet takes this long for each MiB, and 2 more, so that a dead sender
/// releases its reservation.
const READ_TIMEOUT_PER_MIB: Duration = Duration::from_secs(10);
/// The interval at which the sender of an open link is checked again.
const FENCE_INTERVAL: Duration = Duration::from_millis(250);

/// Takes the next element of `Packet::messages`, without the cost of prost.
#[inline(always)]
fn take_message<'a>(packet: &mut &'a [u8]) -> Option<&'a [u8]> {
    let mut rest = packet.strip_prefix(&[MESSAGES_TAG])?;
    take_bytes(&mut rest).inspect(|_| *packet = rest)
}

/// Decides which processes may send on a link.
pub trait LinkGuard: Send + Sync {
    /// Checks that a link is meant for this node, and returns the node that opened it.
    fn sender(&self, headers: &MetadataMap) -> Result<NodeId, Status>;

    /// Returns false if the process with this stamp is fenced.
    fn admits(&self, stamp: Option<&Stamp>) -> bool;
}

/// Returns the route of the `Link` call.
pub fn link_route(driver: Arc<Driver>, guard: Arc<dyn LinkGuard>) -> Router {
    let receiver = LinkReceiver { driver, guard };
    let link = move |request: http::Request<Body>| async move {
        let error = receiver.serve_link(request).await.err();
        error.unwrap_or(Status::ok("")).into_http::<Body>()
    };
    Router::new().route(LINK_PATH, axum::routing::post(link))
}

#[derive(Clone)]
struct LinkReceiver {
    driver: Arc<Driver>,
    guard: Arc<dyn LinkGuard>,
}

impl LinkReceiver {
    /// Receives packets for as long as the fence admits their sender.
    async fn serve_link(&self, request: http::Request<Body>) -> Result<(), Status> {
        let (head, body) = request.into_parts();
        let stamp = head.headers.get(STAMP_HEADER).and_then(|value| hex::decode(value).ok());
        let stamp = stamp.and_then(|bytes| Stamp::decode(&bytes[..]).ok());
        let from = self.guard.sender(&MetadataMap::from_headers(head.headers))?;
        let mut receiving = std::pin::pin!(self.receive_packets(from, body));
        while self.guard.admits(stamp.as_ref()) {
            if let Ok(ended) = tokio::time::timeout(FENCE_INTERVAL, &mut receiving).await {
                return ended;
            }
        }
        Err(Status::permission_denied("the sending process is fenced"))
    }

    async fn receive_packets(&self, from: NodeId, body: Body) -> Result<(), Status> {
        let deliver = |packet: Bytes| -> Result<(), Status> {
            let mut rest = &packet[..];
            let mut messages = std::iter::from_fn(|| take_message(&mut rest)).fuse();
            self.driver.enqueue_messages(from, messages.by_ref().map(|it| packet.slice_ref(it)));
            // An overloaded driver leaves the messages that it drops.
            messages.for_each(drop);
            if !rest.is_empty() {
                // The packet has another encoding than `net::link_queue` uses.
                let rest = Packet::decode(packet.slice_ref(rest));
                let rest = rest.map_err(|error| Status::internal(error.to_string()))?;
                self.driver.enqueue_messages(from, rest.messages);
            }
            Ok(())
        };
        let mut reader =
            MessageReader::new(body, SMALL_BYTES_MAX).with_limit(2 * MESSAGE_BYTES_MAX);
        // Packets that have arrived together are processed as one batch.
        let mut deferred = DeferredProcessing::new(&self.driver);
        loop {
            match deferred.wait(poll_fn(|context| reader.poll_next(context))).await? {
                ReadItem::End => return Ok(()),
                ReadItem::Burst(burst) => {
                    deferred.has_queued = true;
                    framing::messages(&burst).try_for_each(|it| deliver(burst.slice_ref(it)))?;
                }
                ReadItem::Large(bytes) => {
                    let pool = self.driver.admission().peer_messages.for_size(bytes);
                    let permit = tokio::time::timeout(MEMORY_WAIT_MAX, pool.acquire(bytes));
                    match deferred.wait(permit).await {
                        Ok(permit) => {
                            let limit = READ_TIMEOUT_PER_MIB * (2 + (bytes >> 20) as u32);
                            let read = tokio::time::timeout(limit, reader.read_large(bytes));
                            let stalled = |_| Status::deadline_exceeded("the packet is too slow");
                            let packet = deferred.wait(read).await.map_err(stalled)??;
                            deferred.has_queued = true;
                            deliver(attach_guard(packet, permit))?
                        }
                        Err(_) => drop(reader.skip_large(bytes).await?),
                    }
                }
            }
        }
    }
}
