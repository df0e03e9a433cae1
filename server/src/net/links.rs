//! The sending end of the peer links. A link is a gRPC stream of packets, each of which holds
//! replication messages for one other node.
//!
//! All queued messages are batched into one packet, so a message on a busy link costs a fraction of
//! a call. Delivery is best effort, and dropping a message is better than delaying it: messages are
//! dropped while there is no connection and when the queue is full. The replication protocols
//! retransmit them as needed.
//!
//! Large messages use a second connection, which is opened on first use, so that heartbeats and
//! acknowledgements do not wait behind them.
//!
//! The connections are spread over the serving threads. A node with fewer peers than threads opens
//! several to each, and each shard uses one of them, so that its messages stay in order.
//!
//! Keep-alive pings find broken connections. In a large cluster they are rare, so that their total
//! stays small, and the links that the failure detector finds broken are reopened instead.

use crate::admission::MemoryPlan;
use crate::base::deferred_wake::DeferrableWaker;
use crate::base::wire::peer::Stamp;
use crate::net::dial::{Dialer, Route};
use axum::http::{self, header};
use bytes::Bytes;
use http_body::Frame;
use parking_lot::RwLock;
use prost::Message;
use std::collections::HashMap;
use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};
use tonic::body::Body;
use tonic::client::GrpcService;
use tonic::metadata::GRPC_CONTENT_TYPE;
use tonic::transport::Channel;
use treering_replication::base::coding::put_varint;
use treering_replication::base::ids::NodeId;

/// Maximum number of messages queued for a slow connection.
const QUEUE_COUNT_MAX: usize = 16 << 10;
/// Bounds of a queue's share of the node's link memory. A queue below its limit accepts a message
/// of any size.
const QUEUE_BYTES_MIN: usize = 4 << 20;
const QUEUE_BYTES_MAX: usize = 64 << 20;
/// Messages of up to this size, such as heartbeats, are limited by count alone.
const TINY_BYTES_MAX: usize = 256;
/// Larger messages use the bulk connection, and are sent without being copied.
const SMALL_BYTES_MAX: usize = 384 << 10;
/// Maximum number of messages in one packet.
const PACKET_COUNT_MAX: usize = 64;
/// A packet ends once it has this many bytes.
const PACKET_BYTES_MAX: usize = 96 << 10;
/// The protobuf tag of `Packet::messages`.
const MESSAGES_TAG: u8 = 0x0a;
/// Delay between connection attempts.
const RECONNECT_DELAY: Duration = Duration::from_millis(200);
/// The interval between keep-alive pings is this long for each peer, but at least the minimum.
const PING_INTERVAL_PER_PEER: Duration = Duration::from_millis(250);
const PING_INTERVAL_MIN: Duration = Duration::from_secs(2);
/// The header that holds the id of the sending node.
pub const NODE_HEADER: &str = "treering-node";
/// The header that holds the id of the intended receiver. A different node may have taken over its
/// address.
pub const TARGET_HEADER: &str = "treering-target";
/// The header that holds the cluster id.
pub const CLUSTER_HEADER: &str = treering_client::wire::CLUSTER_HEADER;
/// The header that holds the sender's encoded [`Stamp`], in hexadecimal.
pub(crate) const STAMP_HEADER: &str = "treering-stamp";
/// The path of the `Link` call.
pub(crate) const LINK_PATH: &str = "/treering.peer.v1.Peer/Link";

/// Returns this node's current stamp.
type StampSource = Arc<dyn Fn() -> Stamp + Send + Sync>;

/// Carries messages to other nodes, which pass them to
/// [`Driver::receive`](crate::driver::Driver::receive). It may drop them.
pub trait Transport: Send + Sync {
    /// Sends the messages of one shard without blocking, and leaves `messages` empty.
    fn send_all(&self, shard: usize, messages: &mut Vec<(NodeId, Bytes)>);
}

/// The sending side of a queue.
struct Sender {
    messages: mpsc::Sender<Bytes>,
    /// Total size of the queued messages.
    bytes: Arc<AtomicUsize>,
}

impl Sender {
    fn send(&self, message: Bytes, queue_bytes_max: usize) {
        let length = message.len();
        if length <= TINY_BYTES_MAX || self.bytes.load(Ordering::Relaxed) < queue_bytes_max {
            // Count the bytes first, so that the receiver never subtracts them before they are
            // added.
            self.bytes.fetch_add(length, Ordering::Relaxed);
            if self.messages.try_send(message).is_err() {
                self.bytes.fetch_sub(length, Ordering::Relaxed);
            }
        }
    }
}

/// The receiving side of a queue.
struct Queue {
    messages: mpsc::Receiver<Bytes>,
    bytes: Arc<AtomicUsize>,
}

impl Queue {
    fn poll_recv(&mut self, context: &mut Context<'_>) -> Poll<Option<Bytes>> {
        let message = ready!(self.messages.poll_recv(context));
        let length = message.as_ref().map_or(0, Bytes::len);
        self.bytes.fetch_sub(length, Ordering::Relaxed);
        Poll::Ready(message)
    }

    async fn recv(&mut self) -> Option<Bytes> {
        poll_fn(|context| self.poll_recv(context)).await
    }

    /// Drops messages until `work` is done. Returns `None` if the link was closed first.
    async fn discard_during<T>(&mut self, future: impl Future<Output = T>) -> Option<T> {
        let mut future = pin!(future);
        loop {
            tokio::select! {
                output = &mut future => return Some(output),
                message = self.recv() => drop(message?),
            }
        }
    }
}

struct Link {
    route: Route,
    ping_interval: Duration,
    /// Not empty. The first carries the heartbeats.
    small: Vec<Sender>,
    bulk: Sender,
}

/// A node's outgoing links to all other nodes.
pub struct Links {
    from: NodeId,
    cluster: u64,
    dialer: Dialer,
    /// Not empty. Connections use them in turn.
    runtimes: Vec<Handle>,
    connection_count: AtomicUsize,
    /// The memory budget shared by the queues of all links.
    memory_bytes: usize,
    stamp: Option<StampSource>,
    links: RwLock<HashMap<NodeId, Link>>,
}

// The stamp source only reads, so a panic cannot leave it inconsistent.
impl std::panic::UnwindSafe for Links {}

impl Links {
    /// Creates an empty set of links for the node `from`. Their tasks will run on `runtime`.
    pub fn new(from: NodeId, cluster: u64, dialer: Dialer, runtime: Handle) -> Links {
        let memory_bytes = MemoryPlan::default().link_bytes;
        Links {
            from,
            cluster,
            dialer,
            runtimes: vec![runtime],
            connection_count: AtomicUsize::new(0),
            memory_bytes,
            stamp: None,
            links: RwLock::default(),
        }
    }

    /// Sends the result of `stamp` with each new connection.
    pub(crate) fn with_stamp(self, stamp: impl Fn() -> Stamp + Send + Sync + 'static) -> Links {
        Links { stamp: Some(Arc::new(stamp)), ..self }
    }

    /// Spreads the connections over `runtimes`, which must not be empty.
    pub(crate) fn with_runtimes(self, runtimes: &[Handle]) -> Links {
        Links { runtimes: runtimes.to_vec(), ..self }
    }

    /// Limits the queues according to `plan`.
    pub(crate) fn with_plan(self, plan: &MemoryPlan) -> Links {
        Links { memory_bytes: plan.link_bytes, ..self }
    }

    /// Queues a message for `to` without blocking. Drops it if the node is unknown or its queue is
    /// full.
    pub fn send(&self, to: NodeId, message: Bytes) {
        self.send_on(&self.links.read(), 0, to, message);
    }

    fn send_on(&self, links: &HashMap<NodeId, Link>, shard: usize, to: NodeId, message: Bytes) {
        let Some(link) = links.get(&to) else { return };
        let queue_bytes_max =
            (self.memory_bytes / links.len()).clamp(QUEUE_BYTES_MIN, QUEUE_BYTES_MAX);
        let count = link.small.len();
        match message.len() <= SMALL_BYTES_MAX {
            true => link.small[shard % count].send(message, queue_bytes_max),
            false => link.bulk.send(message, queue_bytes_max),
        }
    }

    /// Replaces the set of peers and their addresses. Links whose address is unchanged stay open.
    pub fn set(&self, addresses: impl IntoIterator<Item = (NodeId, String)>) {
        self.set_routes(addresses.into_iter().map(|(node, it)| (node, Route::direct(&it))));
    }

    /// Like [`Links::set`], for routes.
    pub(crate) fn set_routes(&self, routes: impl IntoIterator<Item = (NodeId, Route)>) {
        let mut links = self.links.write();
        let mut old_links = std::mem::take(&mut *links);
        let routes: Vec<_> = routes.into_iter().filter(|it| it.0 != self.from).collect();
        let ping_interval = PING_INTERVAL_MIN.max(PING_INTERVAL_PER_PEER * routes.len() as u32);
        let count = self.runtimes.len().div_ceil(routes.len().max(1));
        for (node, route) in routes {
            let link = match old_links.remove(&node) {
                Some(link) if link.route == route => link,
                _ => self.open_link(node, route, ping_interval, count),
            };
            links.insert(node, link);
        }
    }

    /// Reopens the links to `nodes`, unless frequent pings watch them.
    pub(crate) fn reopen(&self, nodes: &[NodeId]) {
        for node in nodes {
            if let Some(link) = self.links.write().get_mut(node)
                && link.ping_interval > PING_INTERVAL_MIN
            {
                *link =
                    self.open_link(*node, link.route.clone(), link.ping_interval, link.small.len());
            }
        }
    }

    fn open_link(
        &self,
        target: NodeId,
        route: Route,
        ping_interval: Duration,
        count: usize,
    ) -> Link {
        // The queues of small messages share one limit.
        let bytes = Arc::new(AtomicUsize::new(0));
        let open = |is_bulk, bytes| self.open(target, &route, ping_interval, is_bulk, bytes);
        let small = (0..count).map(|_| open(false, Arc::clone(&bytes))).collect();
        let bulk = open(true, Arc::default());
        Link { route, ping_interval, small, bulk }
    }

    fn open(
        &self,
        target: NodeId,
        route: &Route,
        ping_interval: Duration,
        is_bulk: bool,
        bytes: Arc<AtomicUsize>,
    ) -> Sender {
        let (messages, queue) = mpsc::channel(QUEUE_COUNT_MAX);
        let mut queue = Queue { messages: queue, bytes: Arc::clone(&bytes) };
        let headers =
            [(NODE_HEADER, self.from.0), (TARGET_HEADER, target.0), (CLUSTER_HEADER, self.cluster)];
        let connection = Connection {
            dialer: self.dialer.clone(),
            route: route.clone(),
            headers,
            stamp: self.stamp.clone(),
            ping_interval,
            is_bulk,
        };
        // A bulk connection is mostly idle, so it does not take a turn.
        let turn = self.connection_count.fetch_add(usize::from(!is_bulk), Ordering::Relaxed);
        self.runtimes[turn % self.runtimes.len()].spawn(async move {
            while let Some(returned) = connection.run(queue).await {
                queue = returned;
            }
        });
        Sender { messages, bytes }
    }
}

impl Transport for Links {
    fn send_all(&self, shard: usize, messages: &mut Vec<(NodeId, Bytes)>) {
        let links = self.links.read();
        messages.drain(..).for_each(|(to, message)| self.send_on(&links, shard, to, message));
    }
}

/// The parameters for connecting one queue to its peer.
struct Connection {
    dialer: Dialer,
    route: Route,
    headers: [(&'static str, u64); 3],
    stamp: Option<StampSource>,
    ping_interval: Duration,
    is_bulk: bool,
}

impl Connection {
    /// Connects and sends until the connection breaks. Returns the queue for the next attempt, or
    /// `None` once the link is closed.
    async fn run(&self, mut queue: Queue) -> Option<Queue> {
        let connect = async {
            let endpoint = self.dialer.endpoint_of(&self.route).ok()?;
            endpoint.http2_keep_alive_interval(self.ping_interval).connect().await.ok()
        };
        let (first, channel) = match self.is_bulk {
            true => (Some(queue.recv().await?), connect.await),
            false => (None, queue.discard_during(connect).await?),
        };
        if let Some(channel) = channel {
            let (return_sender, returned) = oneshot::channel();
            let (lent, waker) = (Some((queue, return_sender)), DeferrableWaker::new());
            let packets = Packets { queue: lent, next: first, payload: None, waker };
            let ended = self.call(channel, packets).await;
            tracing::debug!(to = self.route.address, ?ended, "peer link closed");
            queue = returned.await.ok()?;
        }
        queue.discard_during(tokio::time::sleep(RECONNECT_DELAY)).await?;
        Some(queue)
    }

    /// Makes the `Link` call. The peer responds only when it ends the stream.
    async fn call(
        &self,
        mut channel: Channel,
        packets: Packets,
    ) -> Result<Option<tonic::Status>, Box<dyn std::error::Error + Send + Sync>> {
        let mut request = http::Request::post(LINK_PATH)
            .version(http::Version::HTTP_2)
            .header(header::CONTENT_TYPE, GRPC_CONTENT_TYPE)
            .header(header::TE, "trailers");
        for (name, value) in self.headers {
            request = request.header(name, value);
        }
        if let Some(stamp) = &self.stamp {
            request = request.header(STAMP_HEADER, hex::encode(stamp().encode_to_vec()));
        }
        let request = request.body(Body::new(packets))?;
        poll_fn(|context| GrpcService::<Body>::poll_ready(&mut channel, context)).await?;
        Ok(tonic::Status::from_header_map(channel.call(request).await?.headers()))
    }
}

/// A queue as the body of a `Link` call. tonic's encoder would copy each message, and keep a buffer
/// of the largest one for as long as the link lives.
struct Packets {
    /// The queue, and the channel that returns it when the connection drops this body.
    queue: Option<(Queue, oneshot::Sender<Queue>)>,
    /// A message that was taken from the queue before the connection was made.
    next: Option<Bytes>,
    /// A large message whose header has been sent.
    payload: Option<Bytes>,
    waker: DeferrableWaker,
}

impl http_body::Body for Packets {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let Packets { queue: Some((queue, _)), next, payload, waker } = self.get_mut() else {
            return Poll::Ready(None);
        };
        let context = &mut waker.wrap(context);
        if let Some(payload) = payload.take() {
            return Poll::Ready(Some(Ok(Frame::data(payload))));
        }
        let first = match next.take() {
            None => ready!(queue.poll_recv(context)),
            first => first,
        };
        let Some(mut message) = first else { return Poll::Ready(None) };
        // The gRPC prefix: a compression flag, and the length that is filled in below.
        let mut packet = Vec::with_capacity(1 << 10);
        packet.extend_from_slice(&[0; 5]);
        for count in 1.. {
            packet.push(MESSAGES_TAG);
            put_varint(&mut packet, message.len() as u64);
            if message.len() > SMALL_BYTES_MAX {
                *payload = Some(message);
                break;
            }
            packet.extend_from_slice(&message);
            if count == PACKET_COUNT_MAX || packet.len() >= PACKET_BYTES_MAX {
                break;
            }
            let Poll::Ready(Some(next_message)) = queue.poll_recv(context) else { break };
            message = next_message;
        }
        let length = packet.len() - 5 + payload.as_ref().map_or(0, Bytes::len);
        packet[1..5].copy_from_slice(&(length as u32).to_be_bytes());
        Poll::Ready(Some(Ok(Frame::data(packet.into()))))
    }
}

impl Drop for Packets {
    fn drop(&mut self) {
        if let Some((queue, return_sender)) = self.queue.take() {
            // Fails only if the runtime is shutting down.
            drop(return_sender.send(queue));
        }
    }
}
