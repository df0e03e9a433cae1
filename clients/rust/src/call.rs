//! Executes operations: route lookup, stream management, retries and hedged reads. A [`Pipe`] is a
//! long-lived gRPC stream to one node that multiplexes many operations.
//!
//! Futures that are rarely awaited (a route lookup, opening a stream, a hedged read) are boxed. A
//! future is as large as everything that it may await, and it is moved several times per operation.

use super::nodes::{NodeHealth, Nodes};
use super::pipe::{Pipe, with_headers};
use super::route::Routes;
use super::single_flight::{SingleFlight, find_or_create};
use super::{Error, ErrorReason, Keyspace, Level, Options};
use crate::attempts::{age_ms, is_outcome_unknown};
use crate::clock::Clock;
use crate::failover::reason;
use crate::health::{HealthStatus, check_if_due};
use crate::proto::kv_client::KvClient;
use crate::proto::{RouteRequest, WriteOptions};
use crate::wire::{MESSAGE_BYTES_MAX, Operation, Outcome};
use foldhash::HashMap;
use parking_lot::Mutex;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::time::timeout_at;
use tonic::Status;
use tonic::transport::Channel;

/// The base timeout of one attempt, after which the client tries the next node.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a routing table is cached. A stale route costs an extra hop, not an error.
const ROUTES_TTL: Duration = Duration::from_secs(10);
/// The minimum time between two refreshes of a routing table, even if it is known to be wrong.
const ROUTES_REFRESH_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// At most 1 in this many reads is hedged.
const READS_PER_HEDGE: usize = 10;
/// The timeout of a `Route` call to one node, including the time to connect.
const ROUTE_LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);
/// The timeout for opening a stream. It is shorter than [`ATTEMPT_TIMEOUT`], so that waiting
/// operations receive the connection error instead of timing out.
const PIPE_OPEN_TIMEOUT: Duration = Duration::from_millis(800);
/// How long a failure to open a stream is cached. Meanwhile, operations skip the node immediately.
const PIPE_RETRY_DELAY: Duration = Duration::from_millis(100);
/// The maximum encoded size of an operation. It leaves room for the request ID and the options that
/// the client adds.
const OPERATION_BYTES_MAX: usize = MESSAGE_BYTES_MAX - 1024;

type SharedMap<T> = Mutex<HashMap<String, T>>;

/// The state that all clones of a `Client` share.
pub(super) struct Inner {
    pub(super) seeds: Vec<String>,
    pub(super) options: Options,
    pub(super) clock: Clock,
    /// The cluster ID from the first routing table, or 0 before that. Requests carry it, because
    /// another cluster may later take over a node's address.
    cluster: AtomicU64,
    pub(super) nodes: Nodes,
    /// The routing table of each keyspace, and when it was last requested.
    routes: SharedMap<(Duration, Arc<Routes>)>,
    /// For each keyspace, ensures that only one task at a time fetches the initial routing table.
    route_flights: SharedMap<Arc<SingleFlight<Error>>>,
    /// The open streams to each address.
    pipes: SharedMap<Vec<Arc<Pipe>>>,
    /// For each address, ensures that only one task at a time opens a stream.
    pipe_flights: SharedMap<Arc<SingleFlight<AttemptError>>>,
    channels: SharedMap<Channel>,
    /// The operation ID of the next write, counting up from a random value. It is `None` if the OS
    /// provided no random number; writes then carry the ID 0 and are not deduplicated.
    next_operation_id: Option<AtomicU64>,
    lookup_count: AtomicUsize,
    read_count: AtomicUsize,
    /// The number of reads that were hedged.
    hedge_count: AtomicUsize,
}

/// The failure of one attempt of an operation.
#[derive(Clone, Debug)]
enum AttemptError {
    /// The node returned an error, which includes a retry delay if it is retryable.
    Returned(crate::proto::Error),
    /// The node could not be reached, so the request was not sent.
    NotSent(String),
    /// The request may have been sent, but no response arrived.
    NoResponse(String),
    /// The address now belongs to a node of another cluster.
    OtherCluster(String),
}

impl AttemptError {
    /// Returns true if a write may have been applied, or may still be.
    fn is_outcome_unknown(&self) -> bool {
        match self {
            AttemptError::Returned(error) => is_outcome_unknown(error.reason()),
            AttemptError::NoResponse(_) => true,
            AttemptError::NotSent(_) | AttemptError::OtherCluster(_) => false,
        }
    }

    /// Returns true if a retry cannot succeed.
    fn is_permanent(&self) -> bool {
        matches!(self, AttemptError::Returned(error) if error.retry_after_ms == 0)
    }

    /// Converts the last attempt's failure to the error for the caller. If an earlier attempt of a
    /// write may have been applied, a later rejection does not prove otherwise, so it is reported
    /// as an unknown outcome. `Invalid` and `Forgotten` (the retry is too old to be deduplicated)
    /// are reported unchanged.
    fn into_final_error(self, may_be_applied: bool) -> Error {
        let is_definitive = |error: &crate::proto::Error| {
            matches!(error.reason(), ErrorReason::Forgotten | ErrorReason::Invalid)
        };
        match self {
            AttemptError::Returned(error) if may_be_applied && !is_definitive(&error) => {
                let message = format!(
                    "the write may or may not have been applied, because the outcome of an earlier \
                     attempt is unknown; the last attempt failed with: {}",
                    error.message
                );
                Error::Refused { reason: ErrorReason::UnknownOutcome, message }
            }
            AttemptError::OtherCluster(message) if may_be_applied => {
                Error::Refused { reason: ErrorReason::UnknownOutcome, message }
            }
            error => error.into_error(),
        }
    }

    fn into_status(self) -> Status {
        match self.into_error() {
            Error::Unreachable(detail) => Status::unavailable(detail),
            error => Status::unavailable(error.to_string()),
        }
    }

    fn into_error(self) -> Error {
        match self {
            AttemptError::Returned(error) => convert_error(error),
            AttemptError::NotSent(detail) | AttemptError::NoResponse(detail) => {
                Error::Unreachable(detail)
            }
            AttemptError::OtherCluster(message) => {
                Error::Refused { reason: ErrorReason::OtherCluster, message }
            }
        }
    }
}

impl Inner {
    pub(super) fn new(seeds: Vec<String>, options: Options, cluster: u64) -> Inner {
        Inner {
            seeds,
            options,
            clock: Clock::start(),
            cluster: AtomicU64::new(cluster),
            nodes: Nodes::new(getrandom::u64().unwrap_or(0)),
            routes: Mutex::default(),
            route_flights: Mutex::default(),
            pipes: Mutex::default(),
            pipe_flights: Mutex::default(),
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

    /// Connects to `address`, unless a connection is open.
    pub(super) async fn ensure_connected(&self, address: &str) -> Result<(), Status> {
        self.pipe(address).await.map(drop).map_err(AttemptError::into_status)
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
        for node in &candidates {
            let address = &node.address;
            let channel = match self.channel(address) {
                Ok(channel) => channel,
                Err(error) => {
                    last_error = error;
                    continue;
                }
            };
            let request = self.request(RouteRequest { keyspace: keyspace.to_owned() })?;
            let mut client = KvClient::new(channel);
            match tokio::time::timeout(ROUTE_LOOKUP_TIMEOUT, client.route(request)).await {
                Ok(Ok(response)) => {
                    let mut routes = Routes::new(response.into_inner(), &self.nodes, &self.seeds);
                    // Only the first cluster ID is kept.
                    let (cluster_id, ordering) = (routes.cluster, Ordering::Relaxed);
                    let _ = self.cluster.compare_exchange(0, cluster_id, ordering, ordering);
                    let mut known = self.routes.lock();
                    if let Some((_, old_routes)) = known.get(keyspace) {
                        routes.latest_timestamp = Arc::clone(&old_routes.latest_timestamp);
                    }
                    let routes = Arc::new(routes);
                    let entry = (self.clock.elapsed(), Arc::clone(&routes));
                    known.insert(keyspace.to_owned(), entry);
                    return Ok(routes);
                }
                Ok(Err(status)) => match status.code() {
                    tonic::Code::NotFound => {
                        let reason = ErrorReason::NoSuchKeyspace;
                        return Err(Error::Refused {
                            reason,
                            message: status.message().to_owned(),
                        });
                    }
                    tonic::Code::Unauthenticated | tonic::Code::PermissionDenied => {
                        let reason = ErrorReason::NotAllowed;
                        return Err(Error::Refused {
                            reason,
                            message: status.message().to_owned(),
                        });
                    }
                    _ => last_error = convert_status(address, &status),
                },
                Err(_) => {
                    node.check.suspect();
                    last_error = AttemptError::NotSent(format!(
                        "{address}: no response within {} s",
                        ROUTE_LOOKUP_TIMEOUT.as_secs()
                    ));
                }
            }
        }
        Err(last_error.into_error())
    }

    /// Wraps `message` in a request with the access token and cluster ID headers.
    pub(super) fn request<T>(&self, message: T) -> Result<tonic::Request<T>, Error> {
        with_headers(message, &self.options, self.cluster.load(Ordering::Relaxed))
    }

    /// Returns the latest routing table of a keyspace, however old it is.
    pub(super) fn cached_routes(&self, keyspace: &str) -> Option<Arc<Routes>> {
        self.routes.lock().get(keyspace).map(|(_, routes)| Arc::clone(routes))
    }

    pub(super) async fn routes(&self, keyspace: &str) -> Result<Arc<Routes>, Error> {
        let cached = self.routes.lock().get(keyspace).cloned();
        match cached {
            Some((requested_at, routes)) if self.clock.elapsed() < requested_at + ROUTES_TTL => {
                Ok(routes)
            }
            Some((_, old_routes)) => {
                // Renew the timestamp, so that other tasks use the old table during the refresh.
                let entry = (self.clock.elapsed(), Arc::clone(&old_routes));
                self.routes.lock().insert(keyspace.to_owned(), entry);
                let timeout = self.options.timeout / 4;
                let fetched = tokio::time::timeout(timeout, self.fetch_routes(keyspace)).await;
                Ok(fetched.ok().and_then(Result::ok).unwrap_or(old_routes))
            }
            None => self.fetch_initial_routes(keyspace).await,
        }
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
    async fn refresh_routes(&self, keyspace: &str) {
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

    /// Returns a stream to a node, opening one if necessary. Each stream has its own connection, so
    /// that the server can spread them over its threads.
    async fn pipe(&self, address: &str) -> Result<Arc<Pipe>, AttemptError> {
        if let Some(pipe) = self.pick_pipe(address) {
            return Ok(pipe);
        }
        // Open streams one at a time. Otherwise hundreds of concurrent tasks would open one each.
        let flight = Arc::clone(self.pipe_flights.lock().entry(address.to_owned()).or_default());
        let find = || self.pick_pipe(address);
        Box::pin(find_or_create(
            &flight,
            self.clock,
            PIPE_RETRY_DELAY,
            find,
            self.connect_pipe(address),
        ))
        .await
    }

    async fn connect_pipe(&self, address: &str) -> Result<Arc<Pipe>, AttemptError> {
        let cluster = self.cluster.load(Ordering::Relaxed);
        let opening = Pipe::open(self.dial(address)?, &self.options, cluster);
        let opened = tokio::time::timeout(PIPE_OPEN_TIMEOUT, opening).await;
        let opened = opened
            .map_err(|_| AttemptError::NotSent(format!("{address}: timed out connecting")))?;
        let pipe = Arc::new(opened.map_err(|status| convert_status(address, &status))?);
        self.pipes.lock().entry(address.to_owned()).or_default().push(Arc::clone(&pipe));
        Ok(pipe)
    }

    /// Picks one of the streams to a node, or returns `None` if fewer than `Options::streams` are
    /// open. The same stream is picked until it is busy, so that concurrent requests share a
    /// packet.
    fn pick_pipe(&self, address: &str) -> Option<Arc<Pipe>> {
        let mut pipes = self.pipes.lock();
        let pipes = pipes.get_mut(address)?;
        let (mut best, mut kept_count) = ((usize::MAX, 0), 0);
        pipes.retain(|pipe| {
            let Some(load) = pipe.load() else { return false };
            best = best.min((load, kept_count));
            kept_count += 1;
            true
        });
        (kept_count >= self.options.streams.max(1)).then(|| Arc::clone(&pipes[best.1]))
    }

    /// Makes one attempt on `node`, and records the outcome in the node's health state.
    ///
    /// `first_attempt_at` is the start time of a write whose earlier attempt may have been applied.
    async fn attempt_on(
        &self,
        node: &NodeHealth,
        operation: Operation,
        now: Duration,
        first_attempt_at: Option<Duration>,
    ) -> Result<Outcome, AttemptError> {
        let failure_threshold =
            self.options.hedge.min(self.options.timeout / 2).min(ATTEMPT_TIMEOUT / 2);
        let is_write = !operation.is_read();
        let in_flight = node.begin(self.clock, now, failure_threshold, is_write);
        let result = self.send(&node.address, operation, first_attempt_at).await;
        match &result {
            Ok(_) => in_flight.succeed_unless_slow(),
            Err(AttemptError::Returned(error)) if error.retry_after_ms > 0 => {
                in_flight.back_off(Duration::from_millis(error.retry_after_ms.into()));
            }
            Err(AttemptError::Returned(_)) => in_flight.succeed(),
            Err(_) => in_flight.fail(),
        }
        result
    }

    async fn send(
        &self,
        address: &str,
        mut operation: Operation,
        first_attempt_at: Option<Duration>,
    ) -> Result<Outcome, AttemptError> {
        let pipe = self.pipe(address).await?;
        // Compute the age only now, because opening the stream may have taken a while.
        if let (Some(start), Some(options)) = (first_attempt_at, write_options(&mut operation)) {
            options.age_ms = age_ms(self.clock.elapsed() - start);
        }
        match pipe.call(operation).await {
            Ok(Outcome::Error(error)) => Err(AttemptError::Returned(error)),
            Ok(outcome) => Ok(outcome),
            Err(_) => Err(AttemptError::NoResponse(format!("{address}: the connection was lost"))),
        }
    }

    fn new_operation_id(&self) -> u64 {
        self.next_operation_id.as_ref().map_or(0, |next| next.fetch_add(1, Ordering::Relaxed))
    }

    /// Executes an operation on `key`, with retries, until it succeeds, fails permanently or times
    /// out.
    pub(super) async fn call(
        &self,
        handle: &Keyspace,
        key: &[u8],
        mut operation: Operation,
    ) -> Result<Outcome, Error> {
        let (keyspace, is_read) = (&*handle.name, operation.is_read());
        let (bytes, bytes_max) = (operation.encoded_len(), OPERATION_BYTES_MAX);
        if bytes > bytes_max {
            // The node would close the stream, which would also fail the other operations on it.
            return Err(Error::TooLarge { bytes, bytes_max });
        }
        let start = self.clock.elapsed();
        let deadline = start + self.options.timeout;
        // Reading the clock costs about 15% of the client's time per read, so read it again only
        // after a wait.
        let cached = self.routes.lock().get(keyspace).cloned();
        let (routes, mut now) = match cached {
            Some((requested_at, routes)) if start < requested_at + ROUTES_TTL => (routes, start),
            _ => (Box::pin(self.routes(keyspace)).await?, self.clock.elapsed()),
        };
        if let (Some(options), false) = (write_options(&mut operation), is_read) {
            options.operation = self.new_operation_id();
            options.after = routes.latest_timestamp.load(Ordering::Relaxed);
        }
        let session = handle.session.as_ref().map(|session| (session, routes.tablet_of(key)));
        let needs_leader = routes.is_raft && !(is_read && handle.level == Level::One);
        if let (Some((session, tablet)), false) = (session, needs_leader) {
            set_min_version(&mut operation, session.token(tablet));
        }
        let nodes = routes.nodes_for(key, needs_leader, start, |it| check_if_due(self, it, now));
        // Allow 1 µs per byte for the transfer of a large value.
        let write_timeout = ATTEMPT_TIMEOUT + Duration::from_micros(bytes as u64);
        let mut last_error = AttemptError::NotSent("the routing table has no nodes".to_owned());
        // True once an attempt of a write has had an unknown outcome. Rejected attempts do not
        // count: a write marked as a retry can fail for being outside the deduplication window.
        let mut may_be_applied = false;
        let mut node_index = 0_usize;
        for attempt_index in 0_usize.. {
            let remaining = deadline.saturating_sub(now);
            if remaining.is_zero() || nodes.is_empty() {
                break;
            }
            let (node, next_node) =
                (nodes[node_index % nodes.len()], nodes[(node_index + 1) % nodes.len()]);
            match write_options(&mut operation) {
                Some(options) => options.timeout_ms = remaining.as_millis() as u32 + 1,
                None => set_read_timeout(&mut operation, remaining),
            }
            // The size of a read's response is unknown, so its timeout doubles with each attempt.
            let attempt_timeout = match is_read {
                // No other node has the entry, so the attempt gets all of the time.
                _ if routes.is_local => remaining,
                true => remaining.min(ATTEMPT_TIMEOUT * (1 << attempt_index.min(10))),
                false => remaining.min(write_timeout),
            };
            let attempt = pin!(self.attempt_on(
                node,
                operation.clone(),
                now,
                may_be_applied.then_some(start)
            ));
            let result = match is_read {
                true if nodes.len() > 1 && !routes.is_local => {
                    self.hedge(attempt, next_node, &operation, now, attempt_timeout).await
                }
                _ => timeout_at(self.clock.at(now + attempt_timeout), attempt)
                    .await
                    .unwrap_or_else(|_| {
                        Err(AttemptError::NoResponse(format!(
                            "{}: the request timed out",
                            node.address
                        )))
                    }),
            };
            last_error = match result {
                Ok(outcome) => {
                    routes.latest_timestamp.fetch_max(timestamp(&outcome), Ordering::Relaxed);
                    if let Some((session, tablet)) = session {
                        session.observe(tablet, tablet_version(&outcome));
                    }
                    return Ok(outcome);
                }
                Err(error @ AttemptError::Returned(_)) if error.is_permanent() => {
                    return Err(error.into_final_error(may_be_applied));
                }
                Err(error) => error,
            };
            may_be_applied |= !is_read && last_error.is_outcome_unknown();
            if may_be_applied && routes.is_local {
                // The `local` engine ignores operation IDs, so a retry could apply the write twice.
                break;
            }
            if let AttemptError::OtherCluster(_) = last_error {
                // The refresh benefits later operations. This operation continues with the other
                // nodes of the old table.
                Box::pin(self.refresh_routes(keyspace)).await;
            }
            // In a `local` keyspace, the next node has other entries.
            let keeps_node = routes.is_local && matches!(last_error, AttemptError::Returned(_));
            node_index += usize::from(!keeps_node);
            // Try an untried node immediately. Back off only before repeating one.
            let backoff_ms = match &last_error {
                _ if !keeps_node && node_index < nodes.len() => 0,
                AttemptError::Returned(error) => error.retry_after_ms,
                _ => 20,
            };
            if backoff_ms > 0 {
                tokio::time::sleep(Duration::from_millis(backoff_ms.into()).min(remaining)).await;
            }
            now = self.clock.elapsed();
        }
        Err(last_error.into_final_error(may_be_applied))
    }

    /// Waits for a read, and also sends it to `next_node` if it takes longer than `Options::hedge`.
    ///
    /// Hedging is limited to 1 in [`READS_PER_HEDGE`] reads, so that it adds little load to a
    /// cluster that is slow because it is overloaded.
    async fn hedge(
        &self,
        mut attempt: Pin<&mut impl Future<Output = Result<Outcome, AttemptError>>>,
        next_node: &NodeHealth,
        operation: &Operation,
        start: Duration,
        timeout: Duration,
    ) -> Result<Outcome, AttemptError> {
        self.read_count.fetch_add(1, Ordering::Relaxed);
        let hedge_at = self.clock.at(start + self.options.hedge.min(timeout));
        if let Ok(result) = timeout_at(hedge_at, &mut attempt).await {
            return result;
        }
        let timed_out = || Err(AttemptError::NoResponse("the read timed out".to_owned()));
        if self.hedge_count.load(Ordering::Relaxed) * READS_PER_HEDGE
            > self.read_count.load(Ordering::Relaxed)
        {
            return tokio::time::timeout(timeout, attempt).await.unwrap_or_else(|_| timed_out());
        }
        self.hedge_count.fetch_add(1, Ordering::Relaxed);
        let mut hedged_attempt =
            Box::pin(self.attempt_on(next_node, operation.clone(), self.clock.elapsed(), None));
        let both = async {
            tokio::select! {
                first_result = &mut attempt => match first_result {
                    Ok(outcome) => Ok(outcome),
                    Err(_) => hedged_attempt.await,
                },
                second_result = &mut hedged_attempt => match second_result {
                    Ok(outcome) => Ok(outcome),
                    Err(_) => attempt.await,
                },
            }
        };
        tokio::time::timeout(timeout, both).await.unwrap_or_else(|_| timed_out())
    }
}

/// Converts the status of a failed `Route` call, or of a stream that failed to open.
fn convert_status(address: &str, status: &Status) -> AttemptError {
    let detail = format!("{address}: {}", status.message());
    match reason(status) {
        Some(ErrorReason::OtherCluster) => AttemptError::OtherCluster(detail),
        _ => AttemptError::NotSent(detail),
    }
}

fn convert_error(error: crate::proto::Error) -> Error {
    Error::Refused { reason: error.reason(), message: error.message }
}

/// Returns the timestamp of the write or of the entry that was read, or 0 for an error.
fn timestamp(outcome: &Outcome) -> u64 {
    match outcome {
        Outcome::Found(response) => response.time,
        Outcome::Written(response) => response.time,
        Outcome::Scanned(response) => response.time,
        Outcome::Transacted(_) | Outcome::Error(_) => 0,
    }
}

/// Returns the session token of an outcome, or 0 if it has none.
fn tablet_version(outcome: &Outcome) -> u64 {
    match outcome {
        Outcome::Found(response) => response.tablet_version,
        Outcome::Written(response) => response.version,
        Outcome::Scanned(response) => response.tablet_version,
        Outcome::Transacted(response) => response.version,
        Outcome::Error(_) => 0,
    }
}

fn set_min_version(operation: &mut Operation, token: u64) {
    match operation {
        Operation::Get(get) => get.options.get_or_insert_default().min_version = token,
        Operation::Scan(scan) => scan.options.get_or_insert_default().min_version = token,
        Operation::Transact(transaction) => transaction.min_version = token,
        Operation::Put(_) | Operation::Delete(_) | Operation::Write(_) => {}
    }
}

fn write_options(operation: &mut Operation) -> Option<&mut WriteOptions> {
    match operation {
        Operation::Get(_) | Operation::Scan(_) => None,
        Operation::Put(put) => Some(put.options.get_or_insert_default()),
        Operation::Delete(delete) => Some(delete.options.get_or_insert_default()),
        Operation::Write(write) => Some(write.options.get_or_insert_default()),
        Operation::Transact(transaction) => Some(transaction.options.get_or_insert_default()),
    }
}

fn set_read_timeout(operation: &mut Operation, remaining: Duration) {
    let options = match operation {
        Operation::Get(get) => &mut get.options,
        Operation::Scan(scan) => &mut scan.options,
        _ => return,
    };
    options.get_or_insert_default().timeout_ms = remaining.as_millis() as u32 + 1;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejection_after_an_unanswered_attempt_is_an_unknown_outcome() {
        let returned = |reason: ErrorReason| {
            let (reason, message) = (reason as i32, "no".to_owned());
            AttemptError::Returned(crate::proto::Error { reason, message, ..Default::default() })
        };
        let final_reason =
            |reason, may_be_applied| match returned(reason).into_final_error(may_be_applied) {
                Error::Refused { reason, .. } => reason,
                other => panic!("{other}"),
            };
        assert_eq!(final_reason(ErrorReason::Overloaded, false), ErrorReason::Overloaded);
        assert_eq!(final_reason(ErrorReason::Overloaded, true), ErrorReason::UnknownOutcome);
        assert_eq!(final_reason(ErrorReason::Forgotten, true), ErrorReason::Forgotten);
    }

    #[tokio::test]
    async fn hung_node_does_not_block_connecting_to_another() {
        let inner = Inner::new(Vec::new(), Options::default(), 0);
        let hung_flight =
            Arc::clone(inner.pipe_flights.lock().entry("hangs".to_owned()).or_default());
        let _guard = hung_flight.lock().await;
        // The listener is dropped immediately, so connections to this address are refused.
        let closed_address =
            std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let opened = inner.pipe(&closed_address.to_string()).await;
        assert!(matches!(opened, Err(AttemptError::NotSent(_))));
    }
}
