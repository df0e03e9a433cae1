//! The connection of an export or import, which outlasts the failure of nodes.
//!
//! A session uses one node at a time. That node's version is checked first, because 0.1.0 silently
//! ignores the cursor of a scan and the expiry times of a write.

use crate::base::clock::Clock;
use crate::base::wire::MESSAGE_BYTES_MAX;
use crate::base::wire::v1::kv_client::KvClient;
use crate::base::wire::v1::{Level, RouteRequest, RouteResponse, ScanRequest};
use crate::command::exit::{CommandError, Exit, Result};
use crate::command::level::Consistency;
use crate::command::output;
use crate::command::target::{Effect, Target, classify_status};
use crate::net::dial::Dialer;
use clap::{ArgMatches, Args, Command, FromArgMatches};
use std::collections::VecDeque;
use std::path::PathBuf;
use std::time::Duration;
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;
use tonic::{Code, Extensions, Request, Status};
use tonic_types::StatusExt;
use treering_client::wire::CLUSTER_HEADER;

/// The time without a response after which a node counts as failed.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);
/// The pause before a retry.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// A [`Target`], with the addresses and TLS settings that are needed to dial further nodes.
#[derive(Debug)]
struct Nodes {
    target: Target,
    seeds: Vec<String>,
    dialer: Dialer,
}

impl FromArgMatches for Nodes {
    fn from_arg_matches(matches: &ArgMatches) -> std::result::Result<Nodes, clap::Error> {
        let path = |id| matches.get_one::<PathBuf>(id).cloned();
        let seeds = matches.get_many::<String>("node").into_iter().flatten();
        let identity = path("certificate").zip(path("key_file"));
        Ok(Nodes {
            target: Target::from_arg_matches(matches)?,
            seeds: seeds.map(|address| address.trim().to_owned()).collect(),
            dialer: Dialer { authorities: path("ca"), identity },
        })
    }

    fn update_from_arg_matches(
        &mut self,
        matches: &ArgMatches,
    ) -> std::result::Result<(), clap::Error> {
        Nodes::from_arg_matches(matches).map(|nodes| *self = nodes)
    }
}

impl Args for Nodes {
    fn augment_args(command: Command) -> Command {
        Target::augment_args(command)
    }

    fn augment_args_for_update(command: Command) -> Command {
        Target::augment_args_for_update(command)
    }
}

/// The options that `export` and `import` share.
#[derive(Args, Debug)]
pub(super) struct SessionOptions {
    #[command(flatten)]
    nodes: Nodes,
    /// Keyspace name
    #[arg(long, short, default_value = "default")]
    pub(super) keyspace: String,
    /// Consistency level (case-insensitive): one, two, quorum, local-quorum, each-quorum, all, or a
    /// number of replicas from 1 to 255. Only replicas count, never substitutes
    #[arg(long, default_value = "quorum")]
    pub(super) level: Consistency,
    /// How long to retry without progress while the cluster is unavailable or overloaded
    #[arg(long, value_name = "SECONDS", default_value_t = 30)]
    retry_for: u32,
}

impl SessionOptions {
    pub(super) fn is_json(&self) -> bool {
        self.nodes.target.json
    }
}

/// The failure of an attempt, classified by the remedy.
#[derive(Debug)]
pub(super) enum Failure {
    /// A retry cannot succeed.
    Permanent(CommandError),
    /// The node is at capacity. Retry on the same node.
    Overloaded(CommandError),
    /// Retry on the next node.
    Unavailable(CommandError),
}

impl From<Status> for Failure {
    fn from(status: Status) -> Failure {
        // The caller tracks which writes may have been applied.
        let error = classify_status(&status, Effect::Read);
        let reason = status.get_details_error_info().map(|info| info.reason);
        match (error.exit, reason.as_deref()) {
            (_, Some("OVERLOADED")) => Failure::Overloaded(error),
            (Exit::Unreachable | Exit::Unavailable, _) | (_, Some("OTHER_CLUSTER")) => {
                Failure::Unavailable(error)
            }
            // A stream that is reset has a status without a reason.
            (Exit::Failed, None) => Failure::Unavailable(error),
            _ => Failure::Permanent(error),
        }
    }
}

/// Waits for a response, for at most [`RESPONSE_TIMEOUT`].
pub(super) async fn receive<T>(
    response: impl Future<Output = std::result::Result<T, Status>>,
) -> std::result::Result<T, Failure> {
    let result = tokio::time::timeout(RESPONSE_TIMEOUT, response).await.map_err(|_| {
        let message = format!("no response in {} s", RESPONSE_TIMEOUT.as_secs());
        Failure::Unavailable(Exit::Unreachable.with_message(message))
    });
    Ok(result??)
}

/// A connection to one keyspace, through one node at a time.
#[derive(Clone)]
pub(super) struct Session {
    pub(super) keyspace: String,
    pub(super) level: Consistency,
    /// The routing table of the current node.
    pub(super) routes: RouteResponse,
    pub(super) clock: Clock,
    /// The access token and the cluster ID.
    headers: MetadataMap,
    dialer: Dialer,
    /// The nodes from `--node`, then the rest of the cluster. The first is the current node.
    addresses: VecDeque<String>,
    /// The connection to the current node, once that has been checked.
    client: Option<KvClient<Channel>>,
    /// The first node in `--node`, and the only one that serves a `local` keyspace.
    first_address: String,
    retry_for: Duration,
    /// The time of the first failure since the last progress.
    failing_since: Option<Duration>,
    /// The last rejection since then. It explains more than a later failure to reach another node.
    last_rejection: Option<String>,
}

impl Session {
    /// Looks up the keyspace and the cluster's nodes, and connects to a node.
    pub(super) async fn open(options: &SessionOptions) -> Result<Session> {
        if matches!(options.level.level, Level::Any | Level::Linearizable) {
            let message = "the levels any and linearizable do not preserve siblings; use quorum";
            return Err(Exit::Usage.with_message(message));
        }
        let lookup = async |channel, request: Request<RouteRequest>| {
            let headers = request.metadata().clone();
            Ok((headers, client(channel).route(request).await?.into_inner()))
        };
        let request = RouteRequest { keyspace: options.keyspace.clone() };
        let (mut headers, routes) =
            options.nodes.target.call(Effect::Read, request, lookup).await?;
        if routes.cluster != 0 {
            headers.insert(CLUSTER_HEADER, routes.cluster.into());
        }
        let mut addresses: VecDeque<String> = VecDeque::new();
        for address in options.nodes.seeds.iter().chain(routes.addresses.values()) {
            if !address.is_empty() && !addresses.contains(address) {
                addresses.push_back(address.clone());
            }
        }
        let mut session = Session {
            keyspace: options.keyspace.clone(),
            level: options.level,
            routes,
            clock: Clock::start(),
            headers,
            dialer: options.nodes.dialer.clone(),
            first_address: addresses[0].clone(),
            addresses,
            client: None,
            retry_for: Duration::from_secs(options.retry_for.into()),
            failing_since: None,
            last_rejection: None,
        };
        session.client().await?;
        Ok(session)
    }

    /// Returns a copy that uses the node `offset` places later, unless the keyspace is local.
    pub(super) fn starting_at(&self, offset: usize) -> Session {
        let (mut session, offset) = (self.clone(), offset % self.addresses.len());
        if offset > 0 && !self.routes.is_local {
            session.addresses.rotate_left(offset);
            session.client = None;
        }
        session
    }

    /// Wraps `message` in a request with the session's headers.
    pub(super) fn request<T>(&self, message: T) -> Request<T> {
        Request::from_parts(self.headers.clone(), Extensions::default(), message)
    }

    /// Returns a client of the current node, or of the next node that passes the check.
    pub(super) async fn client(&mut self) -> Result<KvClient<Channel>> {
        loop {
            if let Some(client) = &self.client {
                return Ok(client.clone());
            }
            let address = self.addresses[0].clone();
            let mut client = client(self.dialer.dial(&address)?);
            match self.check(&address, &mut client).await {
                Ok(true) => self.client = Some(client),
                Ok(false) if self.addresses.len() == 1 => {
                    return Err(Exit::Failed.with_message(
                        "the nodes run an older version, which can neither resume a scan nor store \
                         an absolute expiry time; upgrade at least one node",
                    ));
                }
                Ok(false) => {
                    output::print_stderr(&format!(
                        "skipping {address}, which runs an older version"
                    ));
                    self.addresses.pop_front();
                }
                Err(failure) => self.recover(failure).await?,
            }
        }
    }

    /// Returns false if the node runs 0.1.0. Fails if it does not share the first node's data.
    async fn check(
        &mut self,
        address: &str,
        client: &mut KvClient<Channel>,
    ) -> std::result::Result<bool, Failure> {
        let is_supported = self.is_supported(client).await?;
        let route = self.request(RouteRequest { keyspace: self.keyspace.clone() });
        self.routes = receive(client.route(route)).await?.into_inner();
        if self.routes.is_local {
            let first = &self.first_address;
            if address != first {
                return Err(Failure::Permanent(Exit::Unreachable.with_message(format!(
                    "{first} is unavailable, and no other node can take over because the keyspace \
                     uses the `local` engine"
                ))));
            }
            output::print_stderr(&format!(
                "the keyspace uses the `local` engine, so this covers only the entries on {first}"
            ));
        }
        Ok(is_supported)
    }

    async fn is_supported(
        &self,
        client: &mut KvClient<Channel>,
    ) -> std::result::Result<bool, Failure> {
        // Only a node that knows the field rejects a malformed cursor.
        let (keyspace, cursor) = (self.keyspace.clone(), "probe".into());
        let scan = self.request(ScanRequest { keyspace, cursor, limit: 1, ..Default::default() });
        let scan = async { client.scan(scan).await?.into_inner().message().await };
        receive(is_rejected(scan)).await
    }

    /// Returns a client of the node at `address`, if that responds and is not too old.
    pub(super) async fn try_connect(&self, address: &str) -> Option<KvClient<Channel>> {
        let mut client = client(self.dialer.dial(address).ok()?);
        self.is_supported(&mut client).await.ok()?.then_some(client)
    }

    /// Records that a request succeeded, which restarts the time limit for retries.
    pub(super) fn record_progress(&mut self) {
        (self.failing_since, self.last_rejection) = (None, None);
    }

    /// Prepares a retry after `failure`. Fails if the failure is permanent or the time is up.
    pub(super) async fn recover(&mut self, failure: Failure) -> Result<()> {
        let address = self.addresses[0].clone();
        let error = match failure {
            Failure::Permanent(error) => return Err(error),
            Failure::Overloaded(error) => error,
            Failure::Unavailable(error) => {
                if self.failing_since.is_none() {
                    output::print_stderr(&format!(
                        "retrying after a failure at {address}: {}",
                        error.message
                    ));
                }
                self.client = None;
                self.addresses.rotate_left(1);
                error
            }
        };
        self.pause(&address, error).await
    }

    /// Waits before the retry of a request that failed at `address`. Fails if the time is up.
    pub(super) async fn pause(&mut self, address: &str, error: CommandError) -> Result<()> {
        let cause = format!("{address}: {}", error.message);
        if error.exit == Exit::Unavailable {
            self.last_rejection = Some(cause.clone());
        }
        let now = self.clock.elapsed();
        if now >= *self.failing_since.get_or_insert(now) + self.retry_for {
            let rejection = self.last_rejection.take().map(|cause| (Exit::Unavailable, cause));
            let (exit, cause) = rejection.unwrap_or((error.exit, cause));
            let seconds = self.retry_for.as_secs();
            let message = format!("no progress in {seconds} s (--retry-for): {cause}");
            return Err(exit.with_message(message));
        }
        tokio::time::sleep(RETRY_DELAY).await;
        Ok(())
    }
}

fn client(channel: Channel) -> KvClient<Channel> {
    KvClient::new(channel)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX)
}

/// Returns true if the node rejects `call` as invalid, and false if the call succeeds.
async fn is_rejected<T>(
    call: impl Future<Output = std::result::Result<T, Status>>,
) -> std::result::Result<bool, Status> {
    match call.await {
        Ok(_) => Ok(false),
        Err(status) if status.code() == Code::InvalidArgument => Ok(true),
        Err(status) => Err(status),
    }
}
