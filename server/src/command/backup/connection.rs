//! The connections of a backup or restore to all nodes of a cluster, with retries and failover.
//!
//! Nodes of version 0.1.0 ignore the request fields for tablets, absolute expiries and strict
//! quorums. Each node is therefore probed before its first request, and such nodes get none. They
//! still serve as replicas.

use crate::base::clock::Clock;
use crate::base::wire::MESSAGE_BYTES_MAX;
use crate::base::wire::v1::admin_client::AdminClient;
use crate::base::wire::v1::kv_client::KvClient;
use crate::base::wire::v1::{
    ErrorReason, Level, ReadOptions, RouteRequest, RouteResponse, ScanRequest, StatusRequest,
    StatusResponse,
};
use crate::command::exit::{CommandError, Exit, Result};
use crate::command::output;
use crate::command::target::{Effect, Target, classify_status};
use futures_util::future::join_all;
use std::cell::Cell;
use std::time::Duration;
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};
use tonic_types::StatusExt;
use treering_client::wire::CLUSTER_HEADER;

/// The timeout of one write, or of one page of a scan, on the node.
pub(crate) const OPERATION_TIMEOUT_MS: u32 = 15_000;
/// How long to wait for a response, including the time in the node's queues.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long to wait for the voters to report their epochs.
const VOTER_TIMEOUT: Duration = Duration::from_secs(3);
/// An operation is abandoned once it has failed for this long without progress.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
/// After a failure, other nodes are preferred for this long.
const AVOID_TIME: Duration = Duration::from_secs(10);
/// The delay before a retry grows by this step, up to `RETRY_DELAY_STEPS_MAX` times.
const RETRY_DELAY: Duration = Duration::from_millis(50);
const RETRY_DELAY_STEPS_MAX: u32 = 20;

/// The nodes that may receive a request.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Destination<'a> {
    /// Any node, preferably one of these.
    Prefer(&'a [u64]),
    /// Only this node, for a keyspace of the `local` engine.
    Only(u64),
}

impl Destination<'_> {
    pub(crate) const ANY: Destination<'static> = Destination::Prefer(&[]);
}

struct Node {
    /// `None` for an address from `--node` that no node advertises, such as a proxy.
    id: Option<u64>,
    address: String,
    channel: Channel,
    /// The result of the probe, or `None` before it.
    is_supported: Cell<Option<bool>>,
    avoid_until: Cell<Duration>,
}

pub(crate) struct Connection<'a> {
    target: &'a Target,
    pub(crate) clock: Clock,
    /// The status when the connection was opened.
    pub(crate) status: StatusResponse,
    /// The cluster ID, or 0 if the cluster has no keyspace through which to learn it.
    pub(crate) cluster_id: u64,
    /// Whether to retry if a keyspace is unknown, because it has just been created.
    pub(crate) awaits_keyspaces: bool,
    nodes: Vec<Node>,
    /// Spreads the requests over the preferred nodes.
    turn: Cell<usize>,
}

pub(crate) fn admin_client(channel: Channel) -> AdminClient<Channel> {
    AdminClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX)
}

fn kv_client(channel: Channel) -> KvClient<Channel> {
    KvClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX)
}

/// Returns the options of a read from a majority of the replicas, without substitutes.
pub(crate) fn strict_quorum() -> Option<ReadOptions> {
    let (level, timeout_ms) = (Level::Quorum.into(), OPERATION_TIMEOUT_MS);
    Some(ReadOptions { level, timeout_ms, strict: true, ..ReadOptions::default() })
}

/// Awaits a response, or fails after [`RESPONSE_TIMEOUT`].
pub(crate) async fn timed<T>(
    response: impl Future<Output = std::result::Result<T, Status>>,
) -> std::result::Result<T, Status> {
    let result = timeout(RESPONSE_TIMEOUT, response).await;
    result.unwrap_or_else(|_| Err(Status::deadline_exceeded("the node did not respond")))
}

/// Runs file I/O or compression on another thread, so that this one keeps answering pings.
pub(crate) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    let result = tokio::task::spawn_blocking(work).await;
    result.map_err(|error| Exit::Failed.with_message(error.to_string()))?
}

pub(super) async fn fetch_status(target: &Target) -> Result<StatusResponse> {
    let send = async |channel, request| admin_client(channel).status(request).await;
    Ok(target.call(Effect::Read, StatusRequest::default(), send).await?.into_inner())
}

impl<'a> Connection<'a> {
    /// Fetches the status. Fails if all nodes run 0.1.0.
    pub(crate) async fn open(target: &'a Target) -> Result<Connection<'a>> {
        let status = fetch_status(target).await?;
        if status.nodes.iter().all(|node| node.id != status.node) {
            let message = "the node has not joined its cluster yet; retry, or use another node";
            return Err(Exit::Unavailable.with_message(message));
        }
        let advertised = status.nodes.iter().map(|it| (Some(it.id), &it.address[..], it.is_down));
        let is_other = |address: &&str| status.nodes.iter().all(|it| it.address != *address);
        let others = target.addresses().filter(is_other).map(|address| (None, address, false));
        let nodes = advertised.chain(others).map(|(id, address, is_down)| {
            Ok(Node {
                id,
                address: address.to_owned(),
                channel: target.dial(address)?,
                is_supported: Cell::new(None),
                avoid_until: Cell::new(if is_down { AVOID_TIME } else { Duration::ZERO }),
            })
        });
        let mut connection = Connection {
            target,
            clock: Clock::start(),
            nodes: nodes.collect::<Result<_>>()?,
            status,
            cluster_id: 0,
            awaits_keyspaces: false,
            turn: Cell::new(0),
        };
        if let Some(keyspace) = connection.status.keyspaces.first().map(|it| it.name.clone()) {
            let send = async |channel, request| kv_client(channel).route(request).await;
            let request = RouteRequest { keyspace: keyspace.clone() };
            connection.cluster_id =
                target.call(Effect::Read, request, send).await?.get_ref().cluster;
            connection.attempts(&keyspace, Destination::ANY).next().await?;
            connection.catch_up(&keyspace).await;
        }
        Ok(connection)
    }

    /// Replaces the status with that of the most current voter, because the first node may lag.
    /// Reads and writes need no voters, so their failure causes only a warning.
    async fn catch_up(&mut self, keyspace: &str) {
        let ids: Vec<u64> =
            self.status.nodes.iter().filter(|it| it.is_voter).map(|it| it.id).collect();
        let voters = self.nodes.iter().filter(|node| node.id.is_some_and(|id| ids.contains(&id)));
        let epochs = join_all(voters.map(async |Node { channel, .. }| {
            // Unlike `Status`, this call checks that the address belongs to this cluster.
            let request = self.request(RouteRequest { keyspace: keyspace.to_owned() }).ok()?;
            let route = timeout(VOTER_TIMEOUT, kv_client(channel.clone()).route(request)).await;
            Some((route.ok()?.ok()?.get_ref().epoch, channel.clone()))
        }));
        let epochs: Vec<(u64, Channel)> = epochs.await.into_iter().flatten().collect();
        let mut is_current = epochs.len() * 2 > ids.len();
        if let Some((epoch, channel)) = epochs.into_iter().max_by_key(|(epoch, _)| *epoch)
            && epoch > self.status.epoch
            && let Ok(request) = self.request(StatusRequest::default())
        {
            match timed(admin_client(channel).status(request)).await {
                Ok(status) => self.status = status.into_inner(),
                Err(_) => is_current = false,
            }
        }
        if !is_current {
            output::print_stderr(
                "warning: a majority of the voters did not respond, so recently created keyspaces \
                 may be missing",
            );
        }
    }

    /// Wraps `message` in a request that nodes of other clusters reject.
    pub(crate) fn request<T>(&self, message: T) -> Result<Request<T>> {
        let mut request = self.target.request(message)?;
        if self.cluster_id != 0 {
            request.metadata_mut().insert(CLUSTER_HEADER, self.cluster_id.into());
        }
        Ok(request)
    }

    /// Starts an operation on `keyspace`.
    pub(crate) fn attempts<'b>(
        &'b self,
        keyspace: &'b str,
        destination: Destination<'b>,
    ) -> Attempts<'b> {
        Attempts { connection: self, keyspace, destination, node: 0, failures: None }
    }

    /// Executes a read, with retries.
    pub(crate) async fn read<M: Clone, T>(
        &self,
        keyspace: &str,
        destination: Destination<'_>,
        message: M,
        send: impl AsyncFn(KvClient<Channel>, Request<M>) -> std::result::Result<T, Status>,
    ) -> Result<T> {
        let mut attempts = self.attempts(keyspace, destination);
        loop {
            match send(attempts.next().await?, self.request(message.clone())?).await {
                Ok(response) => return Ok(response),
                Err(status) => attempts.fail(&status).await?,
            }
        }
    }

    /// Returns the replicas of each tablet.
    pub(crate) async fn route(&self, keyspace: &str) -> Result<RouteResponse> {
        let request = RouteRequest { keyspace: keyspace.to_owned() };
        let send = async |mut client: KvClient<_>, request| timed(client.route(request)).await;
        Ok(self.read(keyspace, Destination::ANY, request, send).await?.into_inner())
    }

    /// Returns the index of the best node for a request, or `None` if all candidates run 0.1.0.
    fn choose(&self, destination: Destination<'_>) -> Option<usize> {
        let (now, turn) = (self.clock.elapsed(), self.turn.replace(self.turn.get() + 1));
        let candidates = self.nodes.iter().enumerate().filter_map(|(index, node)| {
            let rank = match destination {
                _ if node.is_supported.get() == Some(false) => return None,
                Destination::Only(id) => (node.id == Some(id)).then_some(0)?,
                Destination::Prefer(ids) => {
                    let position = ids.iter().position(|id| Some(*id) == node.id);
                    position.map_or(usize::MAX, |position| (position + turn) % ids.len())
                }
            };
            Some((node.avoid_until.get().max(now), rank, index))
        });
        candidates.min().map(|(_, _, index)| index)
    }
}

/// The attempts of one operation.
pub(crate) struct Attempts<'a> {
    connection: &'a Connection<'a>,
    keyspace: &'a str,
    destination: Destination<'a>,
    /// The index of the node of the current attempt.
    node: usize,
    /// The time of the first failure since the last progress, and the number of failures.
    failures: Option<(Duration, u32)>,
}

impl Attempts<'_> {
    /// Returns a client for the next attempt.
    pub(crate) async fn next(&mut self) -> Result<KvClient<Channel>> {
        loop {
            self.node = self.connection.choose(self.destination).ok_or_else(|| self.too_old())?;
            let node = &self.connection.nodes[self.node];
            let mut client = kv_client(node.channel.clone());
            if node.is_supported.get() == Some(true) {
                return Ok(client);
            }
            // No such tablet exists, so only a node that ignores the field accepts this scan.
            let (keyspace, tablet) = (self.keyspace.to_owned(), Some(u32::MAX));
            let probe = ScanRequest { keyspace, tablet, limit: 1, ..ScanRequest::default() };
            match timed(client.scan(self.connection.request(probe)?)).await {
                Ok(_) => node.is_supported.set(Some(false)),
                Err(status) if status.code() == Code::InvalidArgument => {
                    node.is_supported.set(Some(true));
                    return Ok(client);
                }
                Err(status) => self.fail(&status).await?,
            }
        }
    }

    fn too_old(&self) -> CommandError {
        let nodes = match self.destination {
            Destination::Only(id) => format!("node {id} runs"),
            Destination::Prefer(_) => "all nodes run".to_owned(),
        };
        Exit::Failed.with_message(format!(
            "{nodes} a version of Treering that supports neither cluster backups nor restores; \
             upgrade first. `treering backup` without --cluster works with every version"
        ))
    }

    /// Records progress, which restarts the time limit of the retries.
    pub(crate) fn progress(&mut self) {
        self.failures = None;
    }

    /// Handles a failed call: waits before the retry, or returns the error if there is none.
    pub(crate) async fn fail(&mut self, status: &Status) -> Result<()> {
        let reason =
            status.get_details_error_info().map(|info| format!("ERROR_REASON_{}", info.reason));
        let reason = reason.and_then(|name| ErrorReason::from_str_name(&name));
        let error = classify_status(status, Effect::Read);
        // These come from gRPC itself, as for a response that exceeds the message size limit.
        if matches!(status.code(), Code::Unimplemented | Code::OutOfRange) {
            return Err(error);
        }
        self.fail_with(reason.unwrap_or_default(), error).await
    }

    /// Like [`Attempts::fail`], for an error whose reason is known.
    pub(crate) async fn fail_with(
        &mut self,
        reason: ErrorReason,
        error: CommandError,
    ) -> Result<()> {
        let (now, node) = (self.connection.clock.elapsed(), &self.connection.nodes[self.node]);
        let (since, count) = self.failures.get_or_insert((now, 0));
        *count += 1;
        if self.connection.is_permanent(reason) || now - *since >= RETRY_TIMEOUT {
            let (keyspace, address, message) = (self.keyspace, &node.address, error.message);
            return Err(error
                .exit
                .with_message(format!("keyspace {keyspace:?}: {address}: {message}")));
        }
        node.avoid_until.set(now + AVOID_TIME);
        tokio::time::sleep(RETRY_DELAY * RETRY_DELAY_STEPS_MAX.min(*count)).await;
        Ok(())
    }
}

impl Connection<'_> {
    /// Returns true if no retry can succeed.
    pub(crate) fn is_permanent(&self, reason: ErrorReason) -> bool {
        use ErrorReason::{Forgotten, Invalid, NoSuchKeyspace, NotAllowed, TooManySiblings};
        matches!(reason, Forgotten | Invalid | NotAllowed | TooManySiblings)
            || (reason == NoSuchKeyspace && !self.awaits_keyspaces)
    }
}
