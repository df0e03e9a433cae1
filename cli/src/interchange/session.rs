//! The keyspace of an export or import, and the nodes through which to reach it.

use crate::base::exit::{CommandError, Exit, Result};
use crate::base::output;
use crate::connection::dynamodb::{Catalog, is_served};
use crate::connection::errors::{classify_status, explain_transfer};
use crate::connection::routes::route_request;
use crate::connection::{Effect, Target};
use crate::options::level::Consistency;
use clap::Args;
use std::time::Duration;
use treering_client::Client;
use treering_client::proto::{Level, RouteResponse};
use treering_client::unstable::{CallError, Failover, Failure, FailureKind};
use treering_client::wire::kv_client;

/// The time without a response after which a node counts as failed.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);

/// The options that `export` and `import` share.
#[derive(Args, Debug)]
pub(super) struct SessionOptions {
    #[command(flatten)]
    target: Target,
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
        self.target.json
    }
}

/// A connection to one keyspace.
pub(super) struct Session {
    pub(super) client: Client,
    pub(super) keyspace: String,
    pub(super) level: Consistency,
    pub(super) routes: RouteResponse,
    /// The nodes from `--node`, then the rest of the cluster. For `local`, only the first.
    addresses: Vec<String>,
    retry_for_s: u32,
}

impl Session {
    /// Looks up the keyspace and the cluster's nodes. Fails if all nodes run 0.1.0.
    pub(super) async fn open(options: &SessionOptions) -> Result<Session> {
        let &SessionOptions { ref target, ref keyspace, level, retry_for } = options;
        if matches!(level.level, Level::Any | Level::Linearizable) {
            let message = "the levels any and linearizable do not preserve siblings; use quorum";
            return Err(Exit::Usage.with_message(message));
        }
        let routes = target.route(keyspace).await?;
        let mut addresses: Vec<String> = Vec::new();
        for address in target.addresses().chain(routes.addresses.values().map(String::as_str)) {
            if !address.is_empty() && !addresses.iter().any(|it| it == address) {
                addresses.push(address.to_owned());
            }
        }
        let client = target.client(routes.cluster, Duration::from_secs(retry_for.into()))?;
        let keyspace = keyspace.clone();
        let mut session =
            Session { client, keyspace, level, routes, addresses, retry_for_s: retry_for };
        // Version 0.1.0 does not report the engine, so the routes must come from a checked node.
        let mut failover = session.failover(None);
        let request = route_request(&session.keyspace);
        let send = async |channel, request| kv_client(channel).route(request).await;
        let routes = failover.call(request, send).await;
        session.routes = routes.map_err(|error| session.explain(error))?.into_inner();
        if session.routes.is_local {
            session.addresses.truncate(1);
            let first = &session.addresses[0];
            if failover.address() != first {
                return Err(Exit::Unreachable.with_message(format!(
                    "{first} is unavailable, and no other node can take over because the keyspace \
                     uses the `local` engine"
                )));
            }
            output::print_stderr(&format!(
                "the keyspace uses the `local` engine, so this covers only the entries on {first}"
            ));
        }
        Ok(session)
    }

    /// Returns the address of a node, for spreading the work. The nodes repeat as `index` grows.
    pub(super) fn address(&self, index: usize) -> &str {
        &self.addresses[index % self.addresses.len()]
    }

    /// Returns the attempts of a call that prefers the node at `first`.
    pub(super) fn failover(&self, first: Option<&str>) -> Failover {
        let addresses = first.into_iter().chain(self.addresses.iter().map(String::as_str));
        Failover::transfer(&self.client, &self.keyspace, addresses, RESPONSE_TIMEOUT)
            .reporting(print_notice)
    }

    /// Returns the catalog of DynamoDB tables, if the keyspace can have one.
    pub(super) fn catalog(&self) -> Option<Catalog> {
        (self.routes.is_raft && is_served(&self.keyspace))
            .then(|| Catalog::new(&self.keyspace, self.failover(None), "--keyspace".to_owned()))
    }

    /// Explains why a call has failed.
    pub(super) fn explain(&self, error: CallError) -> CommandError {
        let is_late = matches!(error, CallError::Exhausted(_));
        match explain_transfer(error) {
            Some(CommandError { exit, message: cause, .. }) if is_late => {
                exit.with_message(format!(
                    "no progress in {} s (--retry-for); see `treering status`. Last error: {cause}",
                    self.retry_for_s
                ))
            }
            Some(error) => error,
            None => Exit::Failed.with_message(
                "the nodes run an older version, which can neither resume a scan nor store an \
                 absolute expiry time; upgrade at least one node",
            ),
        }
    }
}

fn print_notice(Failure { kind, address, status, .. }: &Failure) {
    let cause = classify_status(status, Effect::Read).message;
    output::print_stderr(&match kind {
        FailureKind::Unsupported => format!("skipping {address}, which runs an older version"),
        _ => format!("retrying after a failure at {address}: {cause}"),
    });
}
