//! The sending end of the peer links. A link is a gRPC stream of packets, each of which holds
//! replication messages for one other node.
//!
//! The messages of a batch share one packet, so a message on a busy link costs a fraction of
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
use crate::base::supervisor::Supervisor;
use crate::base::wire::peer::Stamp;
use crate::net::dial::{Dialer, Route};
use crate::net::link_queue::{
    self, PACKET_COUNT_MAX, Packets, QUEUE_BYTES_MIN, Queue, SMALL_BYTES_MAX, Sender,
};
use axum::http::{self, header};
use bytes::Bytes;
use parking_lot::RwLock;
use prost::Message;
use smallvec::SmallVec;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::runtime::Handle;
use tonic::body::Body;
use tonic::client::GrpcService;
use tonic::metadata::GRPC_CONTENT_TYPE;
use tonic::transport::Channel;
use treering_replication::base::ids::NodeId;

/// The largest share of the node's link memory that a queue gets.
const QUEUE_BYTES_MAX: usize = 64 << 20;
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
    supervisor: Supervisor,
    links: RwLock<BTreeMap<NodeId, Link>>,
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
            supervisor: Supervisor::default(),
            links: RwLock::default(),
        }
    }

    /// Sends the result of `stamp` with each new connection.
    pub fn with_stamp(self, stamp: impl Fn() -> Stamp + Send + Sync + 'static) -> Links {
        Links { stamp: Some(Arc::new(stamp)), ..self }
    }

    /// Spreads the connections over `runtimes`, which must not be empty.
    pub fn with_runtimes(self, runtimes: &[Handle]) -> Links {
        Links { runtimes: runtimes.to_vec(), ..self }
    }

    /// Reports a panic of a connection's task to `supervisor`.
    #[doc(hidden)]
    pub fn with_supervisor(self, supervisor: &Supervisor) -> Links {
        Links { supervisor: supervisor.clone(), ..self }
    }

    /// Limits the queues according to `plan`.
    pub fn with_plan(self, plan: &MemoryPlan) -> Links {
        Links { memory_bytes: plan.link_bytes, ..self }
    }

    /// Queues a message for `to` without blocking. Drops it if the node is unknown or its queue is
    /// full.
    pub fn send(&self, to: NodeId, message: Bytes) {
        self.send_all(0, &mut vec![(to, message)]);
    }

    /// Replaces the set of peers and their addresses. Links whose address is unchanged stay open.
    pub fn set(&self, addresses: impl IntoIterator<Item = (NodeId, String)>) {
        self.set_routes(addresses.into_iter().map(|(node, it)| (node, Route::direct(&it))));
    }

    /// Like [`Links::set`], for routes.
    pub fn set_routes(&self, routes: impl IntoIterator<Item = (NodeId, Route)>) {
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
    pub fn reopen(&self, nodes: &[NodeId]) {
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
        let (sender, mut queue) = link_queue::open(bytes);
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
        let runtime = &self.runtimes[turn % self.runtimes.len()];
        let task = runtime.spawn(async move {
            while let Some(returned) = connection.run(queue).await {
                queue = returned;
            }
        });
        self.supervisor.watch("links", runtime, task);
        sender
    }
}

impl Transport for Links {
    fn send_all(&self, shard: usize, messages: &mut Vec<(NodeId, Bytes)>) {
        let links = self.links.read();
        let queue_bytes_max =
            (self.memory_bytes / links.len().max(1)).clamp(QUEUE_BYTES_MIN, QUEUE_BYTES_MAX);
        // With few recipients, searching them costs less than sorting the messages.
        let mut shares = SmallVec::<[((NodeId, bool), Vec<&Bytes>); 4]>::new();
        for (to, message) in &*messages {
            let queue = (*to, message.len() > SMALL_BYTES_MAX);
            let index = shares.iter().position(|share| share.0 == queue).unwrap_or_else(|| {
                shares.push((queue, Vec::with_capacity(PACKET_COUNT_MAX)));
                shares.len() - 1
            });
            shares[index].1.push(message);
        }
        for ((to, is_large), share) in &mut shares {
            let Some(link) = links.get(to) else { continue };
            let sender = if *is_large { &link.bulk } else { &link.small[shard % link.small.len()] };
            sender.send(share, queue_bytes_max);
        }
        drop(shares);
        messages.clear();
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
            let (packets, returned) = queue.lend(first);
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
