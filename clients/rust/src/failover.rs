//! Chooses the node for each attempt of a gRPC call, and decides when to give up.

mod failure;
mod probe;

pub use self::failure::{CallError, Failure, FailureKind, is_connection_error, reason};
pub(crate) use self::probe::VersionCheck;

use self::probe::{Health, check_health, check_version, first_responsive};
use crate::attempt_error::AttemptError;
use crate::health::{CHECK_TIMEOUT, check_if_due};
use crate::nodes::NodeHealth;
use crate::{Client, Error, ErrorReason};
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

/// The timeout of a seed's health check while other seeds remain to be tried.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(3);
/// The timeout of the last seed's health check.
const LAST_HEALTH_TIMEOUT: Duration = Duration::from_secs(30);
/// The pause before a retry.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// How long a transfer prefers other nodes to one that did not respond. Each attempt on a hung node
/// would stall it for seconds.
const AVOID_TIME: Duration = Duration::from_secs(120);
/// The same after an error response, whose cause is often brief, or is another node.
const BRIEF_AVOID_TIME: Duration = Duration::from_secs(2);
/// How long a transfer stays with an overloaded node. Another would often only forward to it.
const OVERLOAD_WAIT: Duration = Duration::from_secs(1);

/// The nodes that may receive a call.
#[derive(Debug)]
enum Candidates {
    /// See [`Failover::seeds`].
    Seeds,
    /// See [`Failover::transfer`].
    Transfer { keyspace: String, nodes: Vec<Arc<NodeHealth>> },
    /// See [`Failover::replicas`].
    Replicas { keyspace: String, key: Bytes, is_write: bool },
}

/// When any of the calls that share a time limit last made progress.
#[derive(Clone, Debug, Default)]
pub struct SharedProgress(Arc<Mutex<Duration>>);

/// The attempts of one call. A *round* tries each candidate once.
///
/// Call [`Failover::next`] before each attempt, and then [`Failover::succeed`] or
/// [`Failover::fail`]. The caller decides whether its request is safe to send again.
#[derive(Debug)]
pub struct Failover {
    client: Client,
    candidates: Candidates,
    response_timeout: Duration,
    report: fn(&Failure),
    awaits_keyspace: bool,
    /// The rest of the round, or `None` before the first. A node that has been checked already has
    /// its channel.
    round: Option<VecDeque<(Arc<NodeHealth>, Option<Channel>)>>,
    /// The number of nodes that were moved to the end of the round because they are not serving.
    not_serving_count: usize,
    /// The node of the latest attempt.
    node: Option<Arc<NodeHealth>>,
    /// Whether the routing table is that of a `local` keyspace.
    is_local: bool,
    /// In a `local` keyspace, the node that has returned a cursor or may have applied the write.
    /// The call cannot continue on another.
    pinned_node: Option<Arc<NodeHealth>>,
    /// The start of the time limit, which is [`Options::timeout`](crate::Options::timeout).
    since: Option<Duration>,
    shared_progress: Option<SharedProgress>,
    /// The latest failure of each node since the last progress, oldest first.
    failures: Vec<Failure>,
}

impl Failover {
    fn new(client: &Client, candidates: Candidates, response_timeout: Duration) -> Failover {
        Failover {
            client: client.clone(),
            candidates,
            response_timeout,
            report: |_| {},
            awaits_keyspace: false,
            round: None,
            not_serving_count: 0,
            node: None,
            is_local: false,
            pinned_node: None,
            since: None,
            shared_progress: None,
            failures: Vec::new(),
        }
    }

    /// Makes one round over the nodes that the client was created with, in order.
    ///
    /// Each node gets a health check first. A node that fails it has never seen the request, so
    /// even a write can safely go elsewhere. Impaired nodes are tried after the healthy ones, and
    /// nodes that are not serving are tried last.
    pub fn seeds(client: &Client, response_timeout: Duration) -> Failover {
        Failover::new(client, Candidates::Seeds, response_timeout)
    }

    /// Tries `addresses` for a part of a long transfer, until the client's timeout has passed
    /// without progress. Nodes that are unhealthy or have failed recently come last.
    ///
    /// Nodes of version 0.1.0 are skipped, because they silently ignore cursors, tablets, absolute
    /// expiry times and strict quorums. The check requires the read permission for `keyspace`.
    pub fn transfer<'a>(
        client: &Client,
        keyspace: &str,
        addresses: impl IntoIterator<Item = &'a str>,
        response_timeout: Duration,
    ) -> Failover {
        let mut nodes: Vec<Arc<NodeHealth>> = Vec::new();
        for node in addresses.into_iter().map(|address| client.0.nodes.get_or_insert(address)) {
            if !nodes.iter().any(|earlier| Arc::ptr_eq(earlier, &node)) {
                nodes.push(node);
            }
        }
        let keyspace = keyspace.to_owned();
        Failover::new(client, Candidates::Transfer { keyspace, nodes }, response_timeout)
    }

    /// Tries the replicas of `key` and then all other nodes, until the client's timeout.
    pub(crate) fn replicas(client: &Client, keyspace: &str, key: Bytes, is_write: bool) -> Self {
        let candidates = Candidates::Replicas { keyspace: keyspace.to_owned(), key, is_write };
        Failover::new(client, candidates, client.0.options.timeout)
    }

    /// Passes a transfer's failure to `report` if it makes the client avoid a node.
    #[must_use]
    pub fn reporting(self, report: fn(&Failure)) -> Failover {
        Failover { report, ..self }
    }

    /// Retries on a node that does not know the keyspace, which has just been created.
    #[must_use]
    pub fn awaiting_keyspace(self) -> Failover {
        Failover { awaits_keyspace: true, ..self }
    }

    /// Makes the progress of any call that shares `progress` restart the time limit of this one.
    #[must_use]
    pub fn sharing(self, progress: &SharedProgress) -> Failover {
        Failover { shared_progress: Some(progress.clone()), ..self }
    }

    /// Sends `message` until a node responds, or no retry can succeed.
    pub async fn call<M: Clone, T>(
        &mut self,
        message: M,
        mut send: impl AsyncFnMut(Channel, Request<M>) -> Result<T, Status>,
    ) -> Result<T, CallError> {
        loop {
            let channel = self.next().await?;
            match self.receive(send(channel, self.request(message.clone())?)).await {
                Ok(response) => {
                    self.succeed();
                    return Ok(response);
                }
                Err(status) => self.fail(status)?,
            }
        }
    }

    /// Returns the channel for the next attempt, after any pause that it requires.
    pub async fn next(&mut self) -> Result<Channel, CallError> {
        loop {
            let has_failed = |it: &Failure| it.kind != FailureKind::Unsupported;
            if self.is_transfer() && self.failures.last().is_some_and(has_failed) {
                tokio::time::sleep(RETRY_DELAY).await;
            }
            if self.round.as_ref().is_none_or(VecDeque::is_empty) {
                self.start_round().await?;
            } else if matches!(self.candidates, Candidates::Replicas { .. })
                && !self.is_local
                && !self.has_time(Duration::ZERO)
            {
                // A hung node has used up the time. Only a live one is worth another attempt.
                let rest = self.round.replace(VecDeque::new()).into_iter().flatten();
                let rest: Vec<_> = rest.map(|(node, _)| node).collect();
                let node = first_responsive(&self.client.0, rest).await;
                self.round = Some(node.into_iter().map(|node| (node, None)).collect());
            }
            let Some((node, channel)) = self.round.as_mut().and_then(VecDeque::pop_front) else {
                return Err(self.give_up());
            };
            self.node = Some(Arc::clone(&node));
            let channel = if channel.is_some() { channel } else { self.connect(node).await? };
            if let Some(channel) = channel {
                return Ok(channel);
            }
        }
    }

    async fn start_round(&mut self) -> Result<(), CallError> {
        let inner = Arc::clone(&self.client.0);
        if self.round.is_some() {
            let worst = self.failures.iter().map(|failure| failure.kind).max();
            let may_pass = matches!(worst, Some(FailureKind::Unreachable | FailureKind::Temporary));
            match self.candidates {
                Candidates::Transfer { .. } if may_pass => {}
                Candidates::Replicas { .. } if may_pass && self.has_time(RETRY_DELAY) => {
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                _ => return Err(self.give_up()),
            }
        }
        let now = inner.clock.elapsed();
        let nodes = match &self.candidates {
            Candidates::Seeds => {
                inner.seeds.iter().map(|it| inner.nodes.get_or_insert(it)).collect()
            }
            Candidates::Transfer { nodes, .. } => {
                let mut nodes = nodes.clone();
                nodes.sort_by_cached_key(|node| (node.check.status(), node.is_in_backoff(now)));
                if nodes.len() > 1 {
                    nodes.iter().for_each(|node| check_if_due(&inner, node, now));
                }
                nodes
            }
            Candidates::Replicas { keyspace, key, .. } => {
                self.since.get_or_insert(now);
                self.failures.clear();
                let routes = inner.routes(keyspace).await?;
                self.is_local = routes.is_local;
                let now = inner.clock.elapsed();
                let check = |node: &Arc<NodeHealth>| check_if_due(&inner, node, now);
                match &self.pinned_node {
                    Some(node) => vec![Arc::clone(node)],
                    None => {
                        let nodes = routes.nodes_for(routes.tablet_of(key), false, now, check);
                        nodes.into_iter().cloned().collect()
                    }
                }
            }
        };
        self.round = Some(nodes.into_iter().map(|node| (node, None)).collect());
        self.not_serving_count = 0;
        Ok(())
    }

    /// Checks `node` before it gets the request. Returns `None` to continue with the next node.
    async fn connect(&mut self, node: Arc<NodeHealth>) -> Result<Option<Channel>, CallError> {
        let inner = Arc::clone(&self.client.0);
        let checked = match &self.candidates {
            Candidates::Seeds => {
                let (channel, headers) =
                    (inner.options.dialer.dial(&node.address)?, self.request(())?);
                let round = self.round.get_or_insert_default();
                let checked_count = round.iter().filter(|(_, channel)| channel.is_some()).count();
                let timeout = match round.is_empty() {
                    true => LAST_HEALTH_TIMEOUT,
                    // An impaired node is serving. It may be the only survivor.
                    false if checked_count > self.not_serving_count => CHECK_TIMEOUT,
                    false => HEALTH_TIMEOUT,
                };
                match check_health(&channel, &headers, timeout).await {
                    Health::Serving => Ok(channel),
                    Health::Impaired => {
                        round.insert(round.len() - self.not_serving_count, (node, Some(channel)));
                        return Ok(None);
                    }
                    Health::NotServing => {
                        round.push_back((node, Some(channel)));
                        self.not_serving_count += 1;
                        return Ok(None);
                    }
                    Health::Unreachable(status) => Err(status),
                }
            }
            Candidates::Transfer { keyspace, .. } => {
                check_version(&inner, &node, keyspace, self.response_timeout).await
            }
            Candidates::Replicas { is_write: true, .. } if self.is_local => {
                // The status of the call itself does not show whether the request was sent.
                let connected =
                    inner.pipe(&node).await.map(drop).map_err(AttemptError::into_status);
                if connected.is_ok() {
                    self.pinned_node = Some(Arc::clone(&node));
                }
                connected.and_then(|()| inner.call_channel(&node.address))
            }
            Candidates::Replicas { .. } => inner.call_channel(&node.address),
        };
        checked.map(Some).or_else(|status| self.fail(status).map(|()| None))
    }

    /// Wraps `message` in a request with the access token and the cluster ID.
    pub fn request<T>(&self, message: T) -> Result<Request<T>, Error> {
        self.client.0.request(message)
    }

    /// Waits for a response, or fails after the response timeout.
    pub fn receive<T, F: Future<Output = Result<T, Status>>>(
        &self,
        response: F,
    ) -> impl Future<Output = Result<T, Status>> + use<T, F> {
        within(self.response_timeout, response)
    }

    /// Returns the address of the node of the latest attempt.
    pub fn address(&self) -> &str {
        self.node.as_ref().map_or("", |node| &node.address)
    }

    /// Records that the attempt has succeeded. A further one starts a new round.
    pub fn succeed(&mut self) {
        if let Some(node) = &self.node {
            node.begin(self.client.0.clock, Duration::ZERO, Duration::MAX, false).succeed();
        }
        self.pinned_node = self.node.clone().filter(|_| self.is_local);
        self.restart();
    }

    /// Records that a part of the attempt has succeeded, which restarts the time limit.
    pub fn record_progress(&mut self) {
        if let Some(progress) = &self.shared_progress {
            *progress.0.lock() = self.client.0.clock.elapsed();
        }
        self.since = None;
        self.failures.clear();
    }

    pub(crate) fn restart(&mut self) {
        self.record_progress();
        self.round = None;
    }

    /// Records that the attempt has failed. Returns an error if there must be no further one.
    pub fn fail(&mut self, status: Status) -> Result<(), CallError> {
        let node = self.node.clone().expect("an attempt precedes its failure");
        let mut failure = Failure::new(&node.address, status);
        if self.awaits_keyspace && reason(&failure.status) == Some(ErrorReason::NoSuchKeyspace) {
            failure.kind = FailureKind::Temporary;
        }
        // A proxy's refusal and an oversized response have no reason, but would recur.
        let would_recur = matches!(
            failure.status.code(),
            Code::Unauthenticated | Code::PermissionDenied | Code::OutOfRange
        );
        if self.is_transfer() && would_recur && reason(&failure.status).is_none() {
            failure.kind = FailureKind::Permanent;
        }
        let (kind, clock) = (failure.kind, self.client.0.clock);
        let is_final = match self.candidates {
            Candidates::Seeds => !failure.is_unavailable(),
            Candidates::Transfer { .. } if kind == FailureKind::Permanent => true,
            Candidates::Transfer { .. } => {
                self.avoid(node, &failure);
                false
            }
            Candidates::Replicas { .. } => {
                let is_broken_stream = self.round.is_none();
                if is_broken_stream || kind == FailureKind::Unreachable {
                    node.begin(clock, clock.elapsed(), Duration::ZERO, false).fail();
                }
                // A node whose metadata lags may reject a request that another accepts.
                kind == FailureKind::Permanent && (is_broken_stream || failure.is_definitive())
            }
        };
        if is_final {
            return Err(CallError::Failed(failure));
        }
        if self.is_local && (kind != FailureKind::Unreachable || self.pinned_node.is_some()) {
            // The next node has other entries.
            self.round.iter_mut().for_each(VecDeque::clear);
        }
        self.failures.retain(|earlier| !self.is_local && earlier.address != failure.address);
        self.failures.push(failure);
        let is_late = self.is_transfer() && !self.has_time(Duration::ZERO);
        if is_late { Err(self.give_up()) } else { Ok(()) }
    }

    /// Steers all parts of a transfer away from the node of `failure`.
    fn avoid(&mut self, node: Arc<NodeHealth>, failure: &Failure) {
        let (clock, is_first) = (self.client.0.clock, self.since.is_none());
        let (now, kind) = (clock.elapsed(), failure.kind);
        let since = match kind {
            FailureKind::Unsupported => now,
            _ => *self.since.get_or_insert(now),
        };
        if reason(&failure.status) == Some(ErrorReason::Overloaded) && now < since + OVERLOAD_WAIT {
            return self.round.get_or_insert_default().push_front((node, None));
        }
        if is_first && !node.is_in_backoff(now) {
            (self.report)(failure);
        }
        if kind == FailureKind::Unreachable {
            // Another process may take over the address.
            node.version.forget();
        }
        let time = if kind == FailureKind::Temporary { BRIEF_AVOID_TIME } else { AVOID_TIME };
        node.begin(clock, now, Duration::MAX, false).back_off(time);
    }

    /// Returns true if the time limit allows another attempt after `pause`.
    fn has_time(&self, pause: Duration) -> bool {
        let (now, timeout) = (self.client.0.clock.elapsed(), self.client.0.options.timeout);
        let shared = self.shared_progress.as_ref().map_or(Duration::ZERO, |it| *it.0.lock());
        self.since.is_none_or(|since| now + pause < since.max(shared).saturating_add(timeout))
    }

    pub(crate) fn give_up(&mut self) -> CallError {
        CallError::Exhausted(std::mem::take(&mut self.failures))
    }

    pub(crate) fn is_transfer(&self) -> bool {
        matches!(self.candidates, Candidates::Transfer { .. })
    }

    pub(crate) fn response_timeout(&self) -> Duration {
        self.response_timeout
    }
}

/// Returns true if a transfer can use the node at `address`, which is contacted if necessary.
pub async fn check_node(client: &Client, keyspace: &str, address: &str, timeout: Duration) -> bool {
    let node = client.0.nodes.get_or_insert(address);
    check_version(&client.0, &node, keyspace, timeout).await.is_ok()
}

/// Returns true if the client prefers other nodes to the one at `address`, because it has failed a
/// request or a health check.
pub fn is_avoided(client: &Client, address: &str) -> bool {
    client.0.nodes.get_or_insert(address).is_avoided(client.0.clock.elapsed())
}

/// Waits for `response`. A timeout counts as a connection error.
pub(crate) async fn within<T>(
    timeout: Duration,
    response: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    let timed_out = |_| Status::unavailable(format!("no response in {} s", timeout.as_secs_f32()));
    tokio::time::timeout(timeout, response).await.map_err(timed_out)?
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Options;
    use crate::unstable::new_client;

    const TIMEOUT: Duration = Duration::from_secs(3600);

    /// Returns a transfer in its first attempt. It never connects.
    fn transfer() -> Failover {
        let client = new_client(Vec::new(), Options { timeout: TIMEOUT, ..Options::default() }, 0);
        let mut failover = Failover::transfer(&client, "trees", ["node:4200"], TIMEOUT);
        failover.node = Some(client.0.nodes.get_or_insert("node:4200"));
        failover
    }

    #[test]
    fn transfer_retries_a_lost_connection_but_not_the_refusal_of_a_proxy() {
        assert!(transfer().fail(Status::unavailable("reset")).is_ok());
        for code in [Code::Unauthenticated, Code::PermissionDenied, Code::OutOfRange] {
            assert!(matches!(transfer().fail(Status::new(code, "")), Err(CallError::Failed(_))));
        }
    }

    #[test]
    fn progress_of_another_call_extends_a_shared_time_limit() {
        let progress = SharedProgress::default();
        let mut starved = transfer().sharing(&progress);
        starved.fail(Status::unavailable("reset")).unwrap();
        assert!(!starved.has_time(TIMEOUT));
        *progress.0.lock() = TIMEOUT;
        assert!(starved.has_time(TIMEOUT));
        transfer().sharing(&progress).record_progress();
        assert!(*progress.0.lock() < TIMEOUT, "progress records the current time");
    }
}
