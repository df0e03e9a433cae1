//! The requests of a transfer to one keyspace: their nodes, and the explanation of their failures.

use super::cluster::{Connection, Node};
use super::errors::{Effect, classify_status, explain_transfer};
use super::routes::route_request;
use crate::base::exit::{CommandError, Exit, Result};
use crate::base::output;
use std::time::Duration;
use tonic::transport::Channel;
use tonic::{Request, Status};
use treering_client::proto::{Level, ReadOptions, RouteResponse};
use treering_client::unstable::{CallError, Failover, Failure, FailureKind};
use treering_client::wire::kv_client;

/// The timeout of one write, or of one page of a scan, on the node.
pub(crate) const OPERATION_TIMEOUT_MS: u32 = 15_000;
/// The time without a response after which a node counts as failed: in a backup or restore, and in
/// an export or import. It includes the time in the node's queues.
const BACKUP_RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
const EXPORT_RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);

/// Returns the options of a read from a majority of the replicas, without substitutes.
pub(crate) fn strict_quorum() -> Option<ReadOptions> {
    let (level, timeout_ms) = (Level::Quorum.into(), OPERATION_TIMEOUT_MS);
    Some(ReadOptions { level, timeout_ms, strict: true, ..ReadOptions::default() })
}

/// The nodes that may receive a request.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Destination<'a> {
    /// Any node, preferably one of these.
    Prefer(&'a [u64]),
    /// Any node, preferably the one with this index. The nodes repeat as it grows.
    Nth(usize),
    /// Only this node, for a keyspace of the `local` engine.
    Only(u64),
}

/// A keyspace, and the nodes through which to reach it.
#[derive(Clone, Copy)]
pub(crate) struct Session<'a> {
    pub(super) connection: &'a Connection,
    pub(crate) keyspace: &'a str,
    destination: Destination<'a>,
    awaits_keyspace: bool,
}

impl<'a> Session<'a> {
    pub(super) fn new(connection: &'a Connection, keyspace: &'a str) -> Session<'a> {
        let destination = Destination::Prefer(&[]);
        Session { connection, keyspace, destination, awaits_keyspace: false }
    }

    pub(crate) fn at(self, destination: Destination<'a>) -> Session<'a> {
        Session { destination, ..self }
    }

    /// Sends only to `node` if there is one, and otherwise preferably to `replicas`.
    pub(crate) fn at_node_or(self, node: Option<u64>, replicas: &'a [u64]) -> Session<'a> {
        self.at(node.map_or(Destination::Prefer(replicas), Destination::Only))
    }

    /// Retries on nodes that do not know the keyspace, which may have just been created.
    pub(crate) fn awaiting_keyspace(self) -> Session<'a> {
        Session { awaits_keyspace: true, ..self }
    }

    /// Returns true if `address` is that of a node in [`Destination::Prefer`].
    pub(super) fn prefers(&self, address: &str) -> bool {
        let Destination::Prefer(ids) = self.destination else { return false };
        let mut nodes = self.connection.nodes.iter().filter(|node| node.address == address);
        nodes.any(|node| node.id.is_some_and(|id| ids.contains(&id)))
    }

    /// Returns the attempts of one operation.
    pub(crate) fn failover(&self) -> Failover {
        let Connection { client, nodes, retry_for_s, turn, .. } = self.connection;
        let (mut nodes, turn): (Vec<&Node>, _) = (nodes.iter().collect(), turn.get());
        self.connection.turn.set(turn + 1);
        match self.destination {
            Destination::Prefer(ids) => tiny_sort::stable::sort_by_key(&mut nodes, |node| {
                let position = ids.iter().position(|id| Some(*id) == node.id);
                (node.is_last, position.map_or(usize::MAX, |it| (it + turn) % ids.len()))
            }),
            Destination::Nth(index) => nodes.insert(0, nodes[index % nodes.len()]),
            Destination::Only(id) => nodes.retain(|node| node.id == Some(id)),
        }
        let addresses = nodes.iter().map(|node| &node.address[..]);
        let transfer = |timeout| Failover::transfer(client, self.keyspace, addresses, timeout);
        let failover = match retry_for_s {
            Some(_) => transfer(EXPORT_RESPONSE_TIMEOUT).reporting(print_notice),
            None => transfer(BACKUP_RESPONSE_TIMEOUT),
        };
        if self.awaits_keyspace { failover.awaiting_keyspace() } else { failover }
    }

    /// Sends `message` until a node responds, or no retry can succeed.
    pub(crate) async fn call<M: Clone, T>(
        &self,
        message: M,
        send: impl AsyncFnMut(Channel, Request<M>) -> std::result::Result<T, Status>,
    ) -> Result<T> {
        self.failover().call(message, send).await.map_err(|error| self.explain(error))
    }

    /// Returns the routes, and the address of the node that has sent them.
    pub(crate) async fn routes(&self) -> Result<(RouteResponse, String)> {
        let send = async |channel, request| kv_client(channel).route(request).await;
        let mut failover = self.failover();
        let routes = failover.call(route_request(self.keyspace), send).await;
        let routes = routes.map_err(|error| self.explain(error))?.into_inner();
        Ok((routes, failover.address().to_owned()))
    }

    /// Explains why an operation has failed.
    pub(crate) fn explain(&self, error: CallError) -> CommandError {
        let is_late = matches!(error, CallError::Exhausted(_));
        let nodes = match self.destination {
            Destination::Only(id) => format!("node {id} runs"),
            _ => "all nodes run".to_owned(),
        };
        match (explain_transfer(error), self.connection.retry_for_s) {
            (Some(error), None) => error.after(format!("keyspace {:?}", self.keyspace)),
            (Some(error), Some(seconds)) if is_late => error.after(format!(
                "no progress in {seconds} s (--retry-for); see `treering status`. Last error"
            )),
            (Some(error), Some(_)) => error,
            (None, None) => Exit::Failed.with_message(format!(
                "{nodes} a version of Treering that supports neither cluster backups nor restores; \
                 upgrade first. `treering backup` without --cluster works with every version"
            )),
            (None, Some(_)) => Exit::Failed.with_message(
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
