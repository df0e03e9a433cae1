//! Executes operations: route lookup, stream management, retries and hedged reads.
//!
//! Futures that are rarely awaited (a route lookup, opening a stream, a hedged read) are boxed. A
//! future is as large as everything that it may await, and it is moved several times per operation.

use super::nodes::{Node, Nodes};
use super::once::{Making, find_or_make};
use super::pipe::{Pipe, with_headers};
use super::route::Routes;
use super::{Error, ErrorReason, Options, ScannedEntry};
use crate::clock::Clock;
use crate::wire::MESSAGE_BYTES_MAX;
use crate::proto::kv_client::KvClient;
use crate::proto::pipe_request::Operation;
use crate::proto::pipe_response::Outcome;
use crate::proto::{RouteRequest, ScanRequest, WriteOptions};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::time::timeout_at;
use tonic::transport::Channel;
use tonic_types::StatusExt;

/// The base timeout of one attempt, after which the client tries the next node.
const TRY: Duration = Duration::from_secs(1);
/// How long a routing table is cached. A stale route costs an extra hop, not an error.
const ROUTES_LAST: Duration = Duration::from_secs(10);
/// The minimum time between two refreshes of a routing table, even if it is known to be wrong.
const ROUTES_LAST_AT_LEAST: Duration = Duration::from_secs(1);
/// At most 1 in this many reads is hedged.
const HEDGE_EACH: usize = 10;
/// The timeout of a `Route` call to one node, including the time to connect.
const CONNECT: Duration = Duration::from_secs(1);
/// The timeout for opening a stream. It is shorter than [`ATTEMPT_TIMEOUT`], so that waiting
/// operations receive the connection error instead of timing out.
const OPEN: Duration = Duration::from_millis(800);
/// How long a failure to open a stream is cached. Meanwhile, operations skip the node immediately.
const REOPEN: Duration = Duration::from_millis(100);
/// The maximum encoded size of an operation. It leaves room for the request ID and the options that
/// the client adds.
const OPERATION_BYTES_MAX: usize = MESSAGE_BYTES_MAX - 1024;

type Known<T> = Mutex<BTreeMap<String, T>>;

/// The state that all clones of a `Client` share.
pub(super) struct Inner {
    seeds: Vec<String>,
    options: Options,
    clock: Clock,
    /// The cluster ID from the first routing table, or 0 before that. Requests carry it, because
    /// another cluster may later take over a node's address.
    cluster: AtomicU64,
    nodes: Nodes,
    /// The routing table of each keyspace, and when it was last requested.
    routes: Known<(Duration, Arc<Routes>)>,
    /// For each keyspace, ensures that only one task at a time fetches the initial routing table.
    finding: Known<Arc<Making<Error>>>,
    /// The open streams to each address.
    pipes: Known<Vec<Arc<Pipe>>>,
    /// For each address, ensures that only one task at a time opens a stream.
    opening: Known<Arc<Making<Failed>>>,
    channels: Known<Channel>,
    /// The operation ID of the next write, counting up from a random value. It is `None` if the OS
    /// provided no random number; writes then carry the ID 0 and are not deduplicated.
    next_operation: Option<AtomicU64>,
    turn: AtomicUsize,
    reads: AtomicUsize,
    /// The number of reads that were hedged.
    hedges: AtomicUsize,
}

/// The failure of one attempt of an operation.
#[derive(Clone, Debug)]
enum Failed {
    /// The node returned an error, which includes a retry delay if it is retryable.
    Told(crate::proto::Error),
    /// The node could not be reached, so the request was not sent.
    Lost(String),
    /// The request may have been sent, but no response arrived.
    Silent(String),
    /// The address now belongs to a node of another cluster.
    Moved(String),
}

/// Returns the error reason in `status`, or `None` if the status did not come from a Treering node.
fn reason(status: &tonic::Status) -> Option<ErrorReason> {
    let info = status.get_details_error_info()?;
    ErrorReason::from_str_name(&format!("ERROR_REASON_{}", info.reason))
}

impl Failed {
    /// Returns true if a write may have been applied, or may still be.
    fn is_open(&self) -> bool {
        match self {
            Failed::Told(error) => {
                matches!(error.reason(), ErrorReason::UnknownOutcome | ErrorReason::Unspecified)
            }
            Failed::Silent(_) => true,
            Failed::Lost(_) | Failed::Moved(_) => false,
        }
    }

    /// Returns true if a retry cannot succeed.
    fn is_final(&self) -> bool {
        matches!(self, Failed::Told(error) if error.retry_after_ms == 0)
    }

    /// Converts the last attempt's failure to the error for the caller. If an earlier attempt of a
    /// write may have been applied, a later rejection does not prove otherwise, so it is reported
    /// as an unknown outcome.
    fn into_error_after(self, was_tried: bool) -> Error {
        let is_last_word = |error: &crate::proto::Error| {
            matches!(error.reason(), ErrorReason::Forgotten | ErrorReason::Invalid)
        };
        match self {
            Failed::Told(error) if was_tried && !is_last_word(&error) => {
                let message = format!(
                    "the write may or may not have been applied, because the outcome of an earlier attempt is unknown; the last attempt failed with: {}",
                    error.message
                );
                Error::Refused { reason: ErrorReason::UnknownOutcome, message }
            }
            Failed::Moved(message) if was_tried => {
                Error::Refused { reason: ErrorReason::UnknownOutcome, message }
            }
            failed => failed.into_error(),
        }
    }

    fn into_error(self) -> Error {
        match self {
            Failed::Told(error) => refused(error),
            Failed::Lost(why) | Failed::Silent(why) => Error::Unreachable(why),
            Failed::Moved(message) => Error::Refused { reason: ErrorReason::OtherCluster, message },
        }
    }
}

impl Inner {
    fn new(seeds: Vec<String>, options: Options) -> Inner {
        Inner {
            seeds,
            options,
            clock: Clock::start(),
            cluster: AtomicU64::new(0),
            nodes: Nodes::new(getrandom::u64().unwrap_or(0)),
            routes: Mutex::default(),
            finding: Mutex::default(),
            pipes: Mutex::default(),
            opening: Mutex::default(),
            channels: Mutex::default(),
            next_operation: getrandom::u64().ok().map(AtomicU64::new),
            turn: AtomicUsize::new(0),
            reads: AtomicUsize::new(0),
            hedges: AtomicUsize::new(0),
        }
    }

    pub(super) async fn connect(seeds: Vec<String>, options: Options) -> Result<Inner, Error> {
        let inner = Inner::new(seeds, options);
        match inner.find_routes("").await {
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

    fn dial(&self, address: &str) -> Result<Channel, Failed> {
        self.options.dialer.dial(address).map_err(|error| Failed::Lost(error.to_string()))
    }

    /// Returns the cached channel to `address` for calls that do not use a `Pipe`.
    fn channel(&self, address: &str) -> Result<Channel, Failed> {
        if let Some(channel) = self.channels.lock().get(address) {
            return Ok(channel.clone());
        }
        let channel = self.dial(address)?;
        self.channels.lock().insert(address.to_owned(), channel.clone());
        Ok(channel)
    }

    /// Fetches and caches the routing table of a keyspace from the first node that responds. Tries
    /// the nodes of the previous table, then the seeds.
    async fn find_routes(&self, keyspace: &str) -> Result<Arc<Routes>, Error> {
        let old = self.routes.lock().get(keyspace).map(|(_, routes)| Arc::clone(routes));
        let nodes = old.iter().flat_map(|routes| &routes.nodes).map(|node| &node.address);
        // Rotate the starting node, so that a dead node is not always tried first.
        let turn = self.turn.fetch_add(1, Ordering::Relaxed) % nodes.clone().count().max(1);
        let known = nodes.clone().skip(turn).chain(nodes.take(turn));
        let mut last = Failed::Lost("no node address was specified".to_owned());
        for address in known.chain(&self.seeds) {
            let channel = match self.channel(address) {
                Ok(channel) => channel,
                Err(failed) => {
                    last = failed;
                    continue;
                }
            };
            let request = self.request(RouteRequest { keyspace: keyspace.to_owned() })?;
            let mut client = KvClient::new(channel);
            match tokio::time::timeout(CONNECT, client.route(request)).await {
                Ok(Ok(response)) => {
                    let mut routes = Routes::new(response.into_inner(), &self.nodes);
                    // Only the first cluster ID is kept.
                    let (new, order) = (routes.cluster, Ordering::Relaxed);
                    let _ = self.cluster.compare_exchange(0, new, order, order);
                    let mut known = self.routes.lock();
                    if let Some((_, old)) = known.get(keyspace) {
                        routes.told = Arc::clone(&old.told);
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
                    _ => last = lost(address, &status),
                },
                Err(_) => {
                    last = Failed::Lost(format!("{address}: no response within {} s", CONNECT.as_secs()));
                }
            }
        }
        Err(last.into_error())
    }

    /// Wraps `message` in a request with the access token and cluster ID headers.
    fn request<T>(&self, message: T) -> Result<tonic::Request<T>, Error> {
        with_headers(message, &self.options, self.cluster.load(Ordering::Relaxed))
    }

    async fn routes(&self, keyspace: &str) -> Result<Arc<Routes>, Error> {
        let known = self.routes.lock().get(keyspace).cloned();
        match known {
            Some((at, routes)) if self.clock.elapsed() < at + ROUTES_LAST => Ok(routes),
            Some((_, old)) => {
                // Renew the timestamp, so that other tasks use the old table during the refresh.
                let entry = (self.clock.elapsed(), Arc::clone(&old));
                self.routes.lock().insert(keyspace.to_owned(), entry);
                let patience = self.options.timeout / 4;
                let found = tokio::time::timeout(patience, self.find_routes(keyspace)).await;
                Ok(found.ok().and_then(Result::ok).unwrap_or(old))
            }
            None => self.find_first_routes(keyspace).await,
        }
    }

    /// Fetches the initial routing table once for all concurrent callers. Thousands of simultaneous
    /// calls would break the connection.
    async fn find_first_routes(&self, keyspace: &str) -> Result<Arc<Routes>, Error> {
        let finding = Arc::clone(self.finding.lock().entry(keyspace.to_owned()).or_default());
        let find = || self.routes.lock().get(keyspace).map(|(_, routes)| Arc::clone(routes));
        // Do not cache errors: the caller may create a missing keyspace and retry immediately.
        let memory = Duration::ZERO;
        find_or_make(&finding, self.clock, memory, find, self.find_routes(keyspace)).await
    }

    /// Refreshes a routing table that turned out to be wrong. This is rate-limited, so that many
    /// operations that notice it together cause one lookup.
    async fn renew_routes(&self, keyspace: &str) {
        let now = self.clock.elapsed();
        let is_old = |entry: &mut (Duration, Arc<Routes>)| {
            let is_old = entry.0 + ROUTES_LAST_AT_LEAST < now;
            if is_old {
                entry.0 = now;
            }
            is_old
        };
        if self.routes.lock().get_mut(keyspace).is_none_or(is_old) {
            // On failure, keep using the old table.
            let _ = self.find_routes(keyspace).await;
        }
    }

    /// Returns a stream to a node, opening one if necessary. Each stream has its own connection, so
    /// that the server can spread them over its threads.
    async fn pipe(&self, address: &str) -> Result<Arc<Pipe>, Failed> {
        if let Some(pipe) = self.open_pipe(address) {
            return Ok(pipe);
        }
        // Open streams one at a time. Otherwise hundreds of concurrent tasks would open one each.
        let opening = Arc::clone(self.opening.lock().entry(address.to_owned()).or_default());
        let find = || self.open_pipe(address);
        Box::pin(find_or_make(&opening, self.clock, REOPEN, find, self.open(address))).await
    }

    async fn open(&self, address: &str) -> Result<Arc<Pipe>, Failed> {
        let cluster = self.cluster.load(Ordering::Relaxed);
        let opening = Pipe::open(self.dial(address)?, &self.options, cluster);
        let opened = tokio::time::timeout(OPEN, opening).await;
        let opened = opened.map_err(|_| Failed::Lost(format!("{address}: timed out connecting")))?;
        let pipe = Arc::new(opened.map_err(|status| lost(address, &status))?);
        self.pipes.lock().entry(address.to_owned()).or_default().push(Arc::clone(&pipe));
        Ok(pipe)
    }

    /// Picks one of the streams to a node, or returns `None` if fewer than `Options::streams` are
    /// open. The same stream is picked until it is busy, so that concurrent requests share a
    /// packet.
    fn open_pipe(&self, address: &str) -> Option<Arc<Pipe>> {
        let mut pipes = self.pipes.lock();
        let pipes = pipes.get_mut(address)?;
        pipes.retain(|pipe| pipe.load().is_some());
        let are_all = pipes.len() >= self.options.streams.max(1);
        pipes
            .iter()
            .min_by_key(|pipe| pipe.load().unwrap_or(usize::MAX))
            .filter(|_| are_all)
            .cloned()
    }

    /// Makes one attempt on `node`, and records the outcome in the node's health state.
    ///
    /// `first_attempt_at` is the start time of a write whose earlier attempt may have been applied.
    async fn try_once(
        &self,
        node: &Node,
        operation: Operation,
        now: Duration,
        tried_since: Option<Duration>,
    ) -> Result<Outcome, Failed> {
        let patience = self.options.hedge.min(self.options.timeout / 2).min(TRY / 2);
        let is_write = !matches!(operation, Operation::Get(_));
        let working = node.begin(self.clock, now, patience, is_write);
        let tried = self.ask(&node.address, operation, tried_since).await;
        match &tried {
            Ok(_) => working.praise_if_quick(),
            Err(Failed::Told(error)) if error.retry_after_ms > 0 => {
                working.put_off(Duration::from_millis(error.retry_after_ms.into()));
            }
            Err(Failed::Told(_)) => working.praise(),
            Err(_) => working.fail(),
        }
        tried
    }

    async fn ask(
        &self,
        address: &str,
        mut operation: Operation,
        tried_since: Option<Duration>,
    ) -> Result<Outcome, Failed> {
        let pipe = self.pipe(address).await?;
        // Compute the age only now, because opening the stream may have taken a while.
        if let (Some(began), Some(options)) = (tried_since, write_options(&mut operation)) {
            options.age_ms = (self.clock.elapsed() - began).as_millis() as u32 + 1;
        }
        match pipe.call(operation).await {
            Ok(Outcome::Error(error)) => Err(Failed::Told(error)),
            Ok(outcome) => Ok(outcome),
            Err(_) => Err(Failed::Silent(format!("{address}: the connection was lost"))),
        }
    }

    fn new_operation(&self) -> u64 {
        self.next_operation.as_ref().map_or(0, |next| next.fetch_add(1, Ordering::Relaxed))
    }

    /// Executes an operation on `key`, with retries, until it succeeds, fails permanently or times
    /// out.
    pub(super) async fn call(
        &self,
        keyspace: &str,
        key: &[u8],
        mut operation: Operation,
    ) -> Result<Outcome, Error> {
        let (bytes, bytes_max) = (operation.encoded_len(), OPERATION_BYTES_MAX);
        if bytes > bytes_max {
            // The node would close the stream, which would also fail the other operations on it.
            return Err(Error::TooLarge { bytes, bytes_max });
        }
        let began = self.clock.elapsed();
        let until = began + self.options.timeout;
        // Read the clock again only after a wait: that takes about 15% of the client's time per
        // read.
        let known = self.routes.lock().get(keyspace).cloned();
        let (routes, mut now) = match known {
            Some((at, routes)) if began < at + ROUTES_LAST => (routes, began),
            _ => (Box::pin(self.routes(keyspace)).await?, self.clock.elapsed()),
        };
        if let Some(options) = write_options(&mut operation) {
            options.operation = self.new_operation();
            options.after = routes.told.load(Ordering::Relaxed);
        }
        let nodes = routes.of(key, began);
        // Allow 1 µs per byte for the transfer of a large value.
        let write_patience = TRY + Duration::from_micros(bytes as u64);
        let mut last = Failed::Lost("the routing table has no nodes".to_owned());
        // True once an attempt of a write has had an unknown outcome. Rejected attempts do not
        // count: a write marked as a retry can fail for being outside the deduplication window.
        let mut was_tried = false;
        for round in 0.. {
            let left = until.saturating_sub(now);
            if left.is_zero() || nodes.is_empty() {
                break;
            }
            let (node, next) = (nodes[round % nodes.len()], nodes[(round + 1) % nodes.len()]);
            match write_options(&mut operation) {
                Some(options) => options.timeout_ms = left.as_millis() as u32 + 1,
                None => set_read_timeout(&mut operation, left),
            }
            let is_read = matches!(operation, Operation::Get(_));
            // The size of a read's response is unknown, so its timeout doubles with each attempt.
            let patience = match is_read {
                true => left.min(TRY * (1 << round.min(10))),
                false => left.min(write_patience),
            };
            let trying =
                pin!(self.try_once(node, operation.clone(), now, was_tried.then_some(began)));
            let tried = match is_read {
                true if nodes.len() > 1 => {
                    self.hedge(trying, next, &operation, now, patience).await
                }
                _ => timeout_at(self.clock.at(now + patience), trying).await.unwrap_or_else(|_| {
                    Err(Failed::Silent(format!("{}: the request timed out", node.address)))
                }),
            };
            last = match tried {
                Ok(outcome) => {
                    routes.told.fetch_max(time(&outcome), Ordering::Relaxed);
                    return Ok(outcome);
                }
                Err(failed @ Failed::Told(_)) if failed.is_final() => {
                    return Err(failed.into_error_after(was_tried));
                }
                Err(failed) => failed,
            };
            was_tried |= !is_read && last.is_open();
            if let Failed::Moved(_) = last {
                // This benefits later operations. This one continues with the old table's other
                // nodes.
                Box::pin(self.renew_routes(keyspace)).await;
            }
            // Try the next node immediately. Back off only once all nodes have been tried.
            let pause = match &last {
                Failed::Told(error) if round + 1 >= nodes.len() => error.retry_after_ms,
                Failed::Lost(_) | Failed::Silent(_) | Failed::Moved(_)
                    if round + 1 >= nodes.len() =>
                {
                    20
                }
                _ => 0,
            };
            if pause > 0 {
                tokio::time::sleep(Duration::from_millis(pause.into()).min(left)).await;
            }
            now = self.clock.elapsed();
        }
        Err(last.into_error_after(was_tried))
    }

    /// Reads all pages of a scan from one node. The timeout applies to each page.
    async fn scan_at(
        &self,
        routes: &Routes,
        node: &str,
        scan: ScanRequest,
    ) -> Result<Vec<ScannedEntry>, Error> {
        let request = self.request(scan)?;
        let channel = self.channel(node).map_err(Failed::into_error)?;
        let mut client = KvClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
        let late = |_| Error::Unreachable(format!("{node}: the scan timed out"));
        let lost = |status: tonic::Status| {
            let message = format!("{node}: {}", status.message());
            match reason(&status) {
                Some(reason) => Error::Refused { reason, message },
                None => Error::Unreachable(message),
            }
        };
        let (patience, mut entries) = (self.options.timeout, Vec::new());
        let begun = tokio::time::timeout(patience, client.scan(request)).await;
        let mut pages = begun.map_err(late)?.map_err(lost)?.into_inner();
        loop {
            let page = tokio::time::timeout(patience, pages.message()).await;
            match page.map_err(late)?.map_err(lost)? {
                Some(page) => {
                    routes.told.fetch_max(page.time, Ordering::Relaxed);
                    entries.extend(page.entries);
                }
                None => return Ok(entries),
            }
        }
    }

    /// Returns all entries of a scan from the first node that completes it.
    pub(super) async fn scan(
        &self,
        keyspace: &str,
        scan: ScanRequest,
    ) -> Result<Vec<ScannedEntry>, Error> {
        let routes = self.routes(keyspace).await?;
        let mut last = Error::Unreachable("the routing table has no nodes".to_owned());
        for node in routes.of(&scan.key, self.clock.elapsed()) {
            let working = node.begin(self.clock, self.clock.elapsed(), self.options.timeout, false);
            match self.scan_at(&routes, &node.address, scan.clone()).await {
                Ok(entries) => {
                    working.praise();
                    return Ok(entries);
                }
                Err(error) => {
                    if let Error::Unreachable(_) = error {
                        working.fail();
                    }
                    last = error;
                }
            }
        }
        Err(last)
    }

    /// Waits for a read, and also sends it to `next` if it takes longer than `Options::hedge`.
    ///
    /// Hedging is limited to 1 in [`READS_PER_HEDGE`] reads, so that it adds little load to a
    /// cluster that is slow because it is overloaded.
    async fn hedge(
        &self,
        mut trying: Pin<&mut impl Future<Output = Result<Outcome, Failed>>>,
        next: &Node,
        operation: &Operation,
        began: Duration,
        patience: Duration,
    ) -> Result<Outcome, Failed> {
        self.reads.fetch_add(1, Ordering::Relaxed);
        let alone_until = self.clock.at(began + self.options.hedge.min(patience));
        if let Ok(tried) = timeout_at(alone_until, &mut trying).await {
            return tried;
        }
        let late = || Err(Failed::Silent("the read timed out".to_owned()));
        if self.hedges.load(Ordering::Relaxed) * HEDGE_EACH > self.reads.load(Ordering::Relaxed) {
            return tokio::time::timeout(patience, trying).await.unwrap_or_else(|_| late());
        }
        self.hedges.fetch_add(1, Ordering::Relaxed);
        let mut second =
            Box::pin(self.try_once(next, operation.clone(), self.clock.elapsed(), None));
        let both = async {
            tokio::select! {
                first = &mut trying => match first {
                    Ok(outcome) => Ok(outcome),
                    Err(_) => second.await,
                },
                other = &mut second => match other {
                    Ok(outcome) => Ok(outcome),
                    Err(_) => trying.await,
                },
            }
        };
        tokio::time::timeout(patience, both).await.unwrap_or_else(|_| late())
    }
}

/// Converts the status of a failed `Route` call, or of a stream that failed to open.
fn lost(address: &str, status: &tonic::Status) -> Failed {
    let why = format!("{address}: {}", status.message());
    match reason(status) {
        Some(ErrorReason::OtherCluster) => Failed::Moved(why),
        _ => Failed::Lost(why),
    }
}

fn refused(error: crate::proto::Error) -> Error {
    Error::Refused { reason: error.reason(), message: error.message }
}

/// Returns the timestamp of the write or of the entry that was read, or 0 for an error.
fn time(outcome: &Outcome) -> u64 {
    match outcome {
        Outcome::Found(found) => found.time,
        Outcome::Written(written) => written.time,
        Outcome::Error(_) => 0,
    }
}

fn write_options(operation: &mut Operation) -> Option<&mut WriteOptions> {
    match operation {
        Operation::Get(_) => None,
        Operation::Put(put) => Some(put.options.get_or_insert_default()),
        Operation::Delete(delete) => Some(delete.options.get_or_insert_default()),
        Operation::Write(write) => Some(write.options.get_or_insert_default()),
    }
}

fn set_read_timeout(operation: &mut Operation, left: Duration) {
    if let Operation::Get(get) = operation {
        get.options.get_or_insert_default().timeout_ms = left.as_millis() as u32 + 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_after_a_try_without_an_answer_is_no_refusal() {
        let told = |reason: ErrorReason| {
            let (reason, message) = (reason as i32, "no".to_owned());
            Failed::Told(crate::proto::Error { reason, message, ..Default::default() })
        };
        let end = |reason, was_tried| match told(reason).into_error_after(was_tried) {
            Error::Refused { reason, .. } => reason,
            other => panic!("{other}"),
        };
        assert_eq!(end(ErrorReason::Overloaded, false), ErrorReason::Overloaded);
        assert_eq!(end(ErrorReason::Overloaded, true), ErrorReason::UnknownOutcome);
        assert_eq!(end(ErrorReason::Forgotten, true), ErrorReason::Forgotten);
    }

    #[tokio::test]
    async fn a_node_that_hangs_holds_up_nobody_on_the_way_to_another() {
        let inner = Inner::new(Vec::new(), Options::default());
        let hanging = Arc::clone(inner.opening.lock().entry("hangs".to_owned()).or_default());
        let _opening = hanging.lock().await;
        // The listener is dropped immediately, so connections to this address are refused.
        let closed = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let opened = inner.pipe(&closed.to_string()).await;
        assert!(matches!(opened, Err(Failed::Lost(_))));
    }
}
