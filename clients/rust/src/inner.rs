//! The state that all clones of a client share: routing tables, channels and streams.

use crate::attempt_error::{AttemptError, convert_status};
use crate::clock::Clock;
use crate::health::{HealthStatus, check_if_due};
use crate::nodes::{NodeHealth, Nodes};
use crate::pipe::Pipe;
use crate::proto::kv_client::KvClient;
use crate::proto::{RouteRequest, RouteResponse};
use crate::route::Routes;
use crate::single_flight::{SingleFlight, find_or_create};
use crate::wire::CLUSTER_HEADER;
use crate::{Error, ErrorReason, Options};
use foldhash::HashMap;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{timeout, timeout_at};
use tonic::transport::Channel;
use tonic::{Code, Status};

/// How long an attempt may go without progress before the client also tries the next node.
pub(super) const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a routing table is cached. A stale route costs an extra hop, not an error.
const ROUTES_TTL: Duration = Duration::from_secs(10);
/// The minimum time between two refreshes of a routing table, even if it is known to be wrong.
const ROUTES_REFRESH_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// How long a `Route` call may take, including the time to connect, before the next node gets one.
const ROUTE_LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);
/// How long operations wait for a stream to open. It is shorter than [`ATTEMPT_TIMEOUT`], so that
/// they receive the connection error instead of timing out.
const PIPE_OPEN_WAIT: Duration = Duration::from_millis(800);
/// The timeout for opening a stream.
const PIPE_OPEN_TIMEOUT: Duration = Duration::from_secs(4);
/// How long a failure to open a stream is cached. Meanwhile, operations skip the node immediately.
const PIPE_RETRY_DELAY: Duration = Duration::from_millis(100);

type SharedMap<T> = Mutex<HashMap<String, T>>;

/// The state that all clones of a `Client` share.
pub(super) struct Inner {
    pub(super) seeds: Vec<String>,
    pub(super) options: Options,
    /// An attempt that is cancelled sooner than this does not count against its node.
    pub(super) failure_threshold: Duration,
    pub(super) clock: Clock,
    /// The cluster ID from the first routing table, or 0 before that. Requests carry it, because
    /// another cluster may later take over a node's address.
    cluster: AtomicU64,
    pub(super) nodes: Nodes,
    /// The routing table of each keyspace, and when it was last requested.
    routes: SharedMap<(Duration, Arc<Routes>)>,
    /// For each keyspace, ensures that only one task at a time fetches the initial routing table.
    route_flights: SharedMap<Arc<SingleFlight<Error>>>,
    channels: SharedMap<Channel>,
    /// The operation ID of the next write, counting up from a random value. It is `None` if the OS
    /// provided no random number; writes then carry the ID 0 and are not deduplicated.
    next_operation_id: Option<AtomicU64>,
    lookup_count: AtomicUsize,
    /// The number of reads that could have been hedged.
    pub(super) read_count: AtomicUsize,
    /// The number of reads that were hedged.
    pub(super) hedge_count: AtomicUsize,
}

impl Inner {
    pub(super) fn new(seeds: Vec<String>, options: Options, cluster: u64) -> Inner {
        Inner {
            seeds,
            failure_threshold: options.hedge.min(options.timeout / 2).min(ATTEMPT_TIMEOUT / 2),
            options,
            clock: Clock::start(),
            cluster: AtomicU64::new(cluster),
            nodes: Nodes::new(getrandom::u64().unwrap_or(0)),
            routes: Mutex::default(),
            route_flights: Mutex::default(),
            channels: Mutex::default(),
            next_operation_id: getrandom::u64().ok().map(AtomicU64::new),
            lookup_count: AtomicUsize::new(0),
            read_count: AtomicUsize::new(0),
            hedge_count: AtomicUsize::new(0),
        }
    }

    pub(super) async fn connect(seeds: Vec<String>, options: Options) -> Result<Inner, Error> {
        let inner = Inner::new(seeds, options, 0);
        match inner.fetch_routes("").await {
            // A node responded. The default keyspace may have been dropped, or the token may be
            // restricted to other keyspaces.
            Ok(_) | Err(Error::Refused { reason: ErrorReason::NoSuchKeyspace, .. }) => Ok(inner),
            Err(Error::Refused { reason: ErrorReason::NotAllowed, .. })
                if inner.options.token.is_some() =>
            {
                Ok(inner)
            }
            Err(error) => Err(error),
        }
    }

    fn dial(&self, address: &str) -> Result<Channel, AttemptError> {
        self.options.dialer.dial(address).map_err(|error| AttemptError::NotSent(error.to_string()))
    }

    /// Returns the cached channel to `address` for calls that do not use a `Pipe`.
    fn channel(&self, address: &str) -> Result<Channel, AttemptError> {
        if let Some(channel) = self.channels.lock().get(address) {
            return Ok(channel.clone());
        }
        let channel = self.dial(address)?;
        self.channels.lock().insert(address.to_owned(), channel.clone());
        Ok(channel)
    }

    /// Like [`Inner::channel`], with the error as the status of a call that was not sent.
    pub(super) fn call_channel(&self, address: &str) -> Result<Channel, Status> {
        self.channel(address).map_err(AttemptError::into_status)
    }

    /// Makes later calls to `address` use a new channel. Calls in flight keep the old one.
    pub(super) fn forget_channel(&self, address: &str) {
        self.channels.lock().remove(address);
    }

    /// Fetches and caches the routing table of a keyspace from the first node that responds. Tries
    /// the nodes of the previous table, then the seeds, but tries unhealthy nodes last.
    async fn fetch_routes(&self, keyspace: &str) -> Result<Arc<Routes>, Error> {
        let old_routes = self.cached_routes(keyspace);
        let nodes = old_routes.iter().flat_map(|routes| &routes.nodes).cloned();
        // Rotate the starting node, so that a dead node is not always tried first.
        let offset =
            self.lookup_count.fetch_add(1, Ordering::Relaxed) % nodes.clone().count().max(1);
        let known = nodes.clone().skip(offset).chain(nodes.take(offset));
        let seeds = self.seeds.iter().map(|seed| self.nodes.get_or_insert(seed));
        let mut candidates: Vec<Arc<NodeHealth>> = known.chain(seeds).collect();
        candidates.sort_by_cached_key(|node| node.check.status());
        // No operation checks a node that has none of the client's keys.
        for node in candidates.iter().filter(|it| it.check.status() != HealthStatus::Healthy) {
            check_if_due(self, node, self.clock.elapsed());
        }
        let mut last_error = AttemptError::NotSent("no node address was specified".to_owned());
        let (mut lookups, started_at) = (JoinSet::new(), self.clock.elapsed());
        // A slow lookup continues beside the later ones. The last turn only waits for those.
        for node in candidates.iter().map(Some).chain([None]) {
            let mut wait = self
                .options
                .timeout
                .max(ROUTE_LOOKUP_TIMEOUT)
                .saturating_sub(self.clock.elapsed() - started_at);
            if let Some(node) = node.cloned() {
                let mut client = match self.channel(&node.address) {
                    Ok(channel) => KvClient::new(channel),
                    Err(error) => {
                        last_error = error;
                        continue;
                    }
                };
                let request = self
                    .request(RouteRequest { keyspace: keyspace.to_owned(), knows_splits: true })?;
                lookups.spawn(async move { (client.route(request).await, node) });
                wait = ROUTE_LOOKUP_TIMEOUT.min(self.options.timeout / 2);
            }
            let until = tokio::time::sleep(wait).deadline();
            loop {
                match timeout_at(until, lookups.join_next()).await {
                    Ok(Some(Ok((Ok(response), _)))) => {
                        return Ok(self.store_routes(keyspace, response.into_inner()));
                    }
                    Ok(Some(Ok((Err(status), failed)))) => {
                        last_error = retryable_lookup_error(&failed.address, &status)?;
                        if node.is_some_and(|node| Arc::ptr_eq(node, &failed)) {
                            break;
                        }
                    }
                    _ => {
                        if let Some(node) = node {
                            node.check.suspect();
                            last_error =
                                AttemptError::NotSent(format!("{}: no response", node.address));
                        }
                        break;
                    }
                }
            }
        }
        Err(last_error.into_error())
    }

    fn store_routes(&self, keyspace: &str, response: RouteResponse) -> Arc<Routes> {
        let mut routes = Routes::new(response, &self.nodes, &self.seeds);
        // Only the first cluster ID is kept.
        let (cluster_id, ordering) = (routes.cluster, Ordering::Relaxed);
        let _ = self.cluster.compare_exchange(0, cluster_id, ordering, ordering);
        let mut known = self.routes.lock();
        if let Some((_, old_routes)) = known.get(keyspace) {
            routes.latest_timestamp = Arc::clone(&old_routes.latest_timestamp);
        }
        let routes = Arc::new(routes);
        known.insert(keyspace.to_owned(), (self.clock.elapsed(), Arc::clone(&routes)));
        routes
    }

    /// Wraps `message` in a request with the access token and the cluster ID, which makes nodes of
    /// other clusters reject it.
    pub(super) fn request<T>(&self, message: T) -> Result<tonic::Request<T>, Error> {
        let mut request = tonic::Request::new(message);
        if let cluster @ 1.. = self.cluster.load(Ordering::Relaxed) {
            request.metadata_mut().insert(CLUSTER_HEADER, cluster.into());
        }
        if let Some(token) = &self.options.token {
            let bearer = format!("Bearer {token}").parse().map_err(|_| {
                let message = "the access token contains invalid characters".to_owned();
                Error::Refused { reason: ErrorReason::NotAllowed, message }
            })?;
            request.metadata_mut().insert("authorization", bearer);
        }
        Ok(request)
    }

    /// Returns the latest routing table of a keyspace, however old it is.
    pub(super) fn cached_routes(&self, keyspace: &str) -> Option<Arc<Routes>> {
        self.routes.lock().get(keyspace).map(|(_, routes)| Arc::clone(routes))
    }

    /// Returns the routing table of a keyspace, unless it is missing or due to be refreshed.
    pub(super) fn fresh_routes(&self, keyspace: &str, now: Duration) -> Option<Arc<Routes>> {
        let known = self.routes.lock();
        let (requested_at, routes) = known.get(keyspace)?;
        (now < *requested_at + ROUTES_TTL).then(|| Arc::clone(routes))
    }

    pub(super) async fn routes(&self, keyspace: &str) -> Result<Arc<Routes>, Error> {
        if let Some(routes) = self.fresh_routes(keyspace, self.clock.elapsed()) {
            return Ok(routes);
        }
        match self.cached_routes(keyspace) {
            Some(old_routes) => {
                // Renew the timestamp, so that other tasks use the old table during the refresh.
                let entry = (self.clock.elapsed(), Arc::clone(&old_routes));
                self.routes.lock().insert(keyspace.to_owned(), entry);
                let fetched = timeout(self.options.timeout / 4, self.fetch_routes(keyspace)).await;
                Ok(fetched.ok().and_then(Result::ok).unwrap_or(old_routes))
            }
            None => self.fetch_initial_routes(keyspace).await,
        }
    }

    /// Like [`Inner::routes`], but fails after `limit`, however many nodes remain to be tried.
    pub(super) async fn routes_within(
        &self,
        keyspace: &str,
        limit: Duration,
    ) -> Result<Arc<Routes>, Error> {
        let timed_out =
            |_| Error::Unreachable(format!("no routing table for keyspace {keyspace:?}"));
        timeout(limit, self.routes(keyspace)).await.map_err(timed_out)?
    }

    /// Fetches the initial routing table once for all concurrent callers. Thousands of simultaneous
    /// calls would break the connection.
    async fn fetch_initial_routes(&self, keyspace: &str) -> Result<Arc<Routes>, Error> {
        let flight = Arc::clone(self.route_flights.lock().entry(keyspace.to_owned()).or_default());
        let find = || self.cached_routes(keyspace);
        // Do not cache errors: the caller may create a missing keyspace and retry immediately.
        let error_ttl = Duration::ZERO;
        find_or_create(&flight, self.clock, error_ttl, find, self.fetch_routes(keyspace)).await
    }

    /// Refreshes a routing table that turned out to be wrong. This is rate-limited, so that many
    /// operations that notice it together cause one lookup.
    pub(super) async fn refresh_routes(&self, keyspace: &str) {
        let now = self.clock.elapsed();
        let may_refresh = |entry: &mut (Duration, Arc<Routes>)| {
            let may_refresh = entry.0 + ROUTES_REFRESH_INTERVAL_MIN < now;
            if may_refresh {
                entry.0 = now;
            }
            may_refresh
        };
        if self.routes.lock().get_mut(keyspace).is_none_or(may_refresh) {
            // On failure, keep using the old table.
            let _ = self.fetch_routes(keyspace).await;
        }
    }

    /// Returns a stream to a node, and opens one if necessary. Each stream has its own connection,
    /// so that the server can spread them over its threads.
    #[inline]
    pub(super) async fn pipe(&self, node: &NodeHealth) -> Result<Arc<Pipe>, AttemptError> {
        let find = || self.pick_pipe(node);
        if let Some(pipe) = find() {
            return Ok(pipe);
        }
        // Use a stream whose opening has outlasted its callers, before waiting for another.
        if node.opening.try_lock().is_ok_and(|mut it| it.take_if(|it| it.is_finished()).is_some())
            && let Some(pipe) = node.pipes.lock().last()
        {
            return Ok(Arc::clone(pipe));
        }
        let (flight, clock) = (&node.pipe_flight, self.clock);
        Box::pin(find_or_create(flight, clock, PIPE_RETRY_DELAY, find, self.connect_pipe(node)))
            .await
    }

    async fn connect_pipe(&self, node: &NodeHealth) -> Result<Arc<Pipe>, AttemptError> {
        let address = &node.address;
        let timed_out = || AttemptError::NotSent(format!("{address}: timed out connecting"));
        let mut opening = node.opening.lock().await;
        let task = match opening.take().filter(|task| !task.is_finished()) {
            Some(task) => task,
            None => {
                let request = self.request(());
                let request =
                    request.map_err(|it| AttemptError::NotSent(format!("{address}: {it}")))?;
                let endpoint = self.options.dialer.endpoint(address);
                let endpoint = endpoint.map_err(|it| AttemptError::NotSent(it.to_string()))?;
                let open = Pipe::open(endpoint, request.into_parts().0, self.clock);
                let (node, timed_out) = (self.nodes.get_or_insert(address), timed_out());
                tokio::spawn(async move {
                    let opened = timeout(PIPE_OPEN_TIMEOUT, open).await.map_err(|_| timed_out)?;
                    let pipe = Arc::new(opened.map_err(|it| convert_status(&node.address, &it))?);
                    node.pipes.lock().push(Arc::clone(&pipe));
                    Ok(pipe)
                })
            }
        };
        match timeout(PIPE_OPEN_WAIT, opening.insert(task)).await {
            Ok(Ok(opened)) => {
                *opening = None;
                opened
            }
            _ => Err(timed_out()),
        }
    }

    /// Picks one of the streams to a node, or returns `None` if fewer than `Options::streams` are
    /// open. The same stream is picked until it is busy, so that concurrent requests share a
    /// packet.
    fn pick_pipe(&self, node: &NodeHealth) -> Option<Arc<Pipe>> {
        let mut pipes = node.pipes.lock();
        let (mut best, mut kept_count) = ((usize::MAX, 0), 0);
        pipes.retain(|pipe| {
            let Some(load) = pipe.load() else { return false };
            best = best.min((load, kept_count));
            kept_count += 1;
            true
        });
        (kept_count >= self.options.streams.max(1)).then(|| Arc::clone(&pipes[best.1]))
    }

    pub(super) fn new_operation_id(&self) -> u64 {
        self.next_operation_id.as_ref().map_or(0, |next| next.fetch_add(1, Ordering::Relaxed))
    }
}

/// Converts the status of a `Route` call. Fails if other nodes would return the same.
fn retryable_lookup_error(address: &str, status: &Status) -> Result<AttemptError, Error> {
    let reason = match status.code() {
        Code::NotFound => ErrorReason::NoSuchKeyspace,
        Code::Unauthenticated | Code::PermissionDenied => ErrorReason::NotAllowed,
        _ => return Ok(convert_status(address, status)),
    };
    Err(Error::Refused { reason, message: status.message().to_owned() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn hung_node_does_not_block_connecting_to_another() {
        let inner = Inner::new(Vec::new(), Options::default(), 0);
        let hung_node = inner.nodes.get_or_insert("hangs");
        let _guard = hung_node.pipe_flight.lock().await;
        // The listener is dropped immediately, so connections to this address are refused.
        let closed_address =
            std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let opened = inner.pipe(&inner.nodes.get_or_insert(&closed_address.to_string())).await;
        assert!(matches!(opened, Err(AttemptError::NotSent(_))));
    }
}
