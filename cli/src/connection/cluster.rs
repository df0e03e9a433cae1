//! The connection of a backup or restore to all nodes of a cluster.

use super::Target;
use super::errors::explain_transfer;
use super::routes::route_request;
use super::target::admin_client;
use crate::base::exit::{CommandError, Exit, Result};
use crate::base::output;
use futures_util::future::join_all;
use std::cell::Cell;
use std::time::Duration;
use tokio::time::timeout;
use tonic::transport::Channel;
use treering_client::Client;
use treering_client::proto::{Level, NodeStatus, ReadOptions, StatusRequest, StatusResponse};
use treering_client::unstable::{self, CallError, Failover};
use treering_client::wire::kv_client;

/// The timeout of one write, or of one page of a scan, on the node.
pub(crate) const OPERATION_TIMEOUT_MS: u32 = 15_000;
/// How long to wait for a response, including the time in the node's queues.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long to wait for the voters to report their epochs.
const VOTER_TIMEOUT: Duration = Duration::from_secs(3);
/// An operation is abandoned once it has failed for this long without progress.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);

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

    /// Explains why an operation on `keyspace` has failed.
    pub(crate) fn explain(self, keyspace: &str, error: CallError) -> CommandError {
        if let Some(CommandError { exit, message, .. }) = explain_transfer(error) {
            return exit.with_message(format!("keyspace {keyspace:?}: {message}"));
        }
        let nodes = match self {
            Destination::Only(id) => format!("node {id} runs"),
            Destination::Prefer(_) => "all nodes run".to_owned(),
        };
        Exit::Failed.with_message(format!(
            "{nodes} a version of Treering that supports neither cluster backups nor restores; \
             upgrade first. `treering backup` without --cluster works with every version"
        ))
    }
}

pub(crate) struct Connection<'a> {
    target: &'a Target,
    client: Client,
    /// The status when the connection was opened.
    pub(crate) status: StatusResponse,
    /// The cluster ID, or 0 if the cluster has no keyspace through which to learn it.
    pub(crate) cluster_id: u64,
    /// Spreads the requests over the preferred nodes.
    turn: Cell<usize>,
}

/// Returns the options of a read from a majority of the replicas, without substitutes.
pub(crate) fn strict_quorum() -> Option<ReadOptions> {
    let (level, timeout_ms) = (Level::Quorum.into(), OPERATION_TIMEOUT_MS);
    Some(ReadOptions { level, timeout_ms, strict: true, ..ReadOptions::default() })
}

impl<'a> Connection<'a> {
    /// Fetches the status. Fails if all nodes run 0.1.0.
    pub(crate) async fn open(target: &'a Target) -> Result<Connection<'a>> {
        let status = target.status(StatusRequest::default()).await?;
        if status.nodes.iter().all(|node| node.id != status.node) {
            let message = "the node has not joined its cluster yet; retry, or use another node";
            return Err(Exit::Unavailable.with_message(message));
        }
        let keyspace = status.keyspaces.first().map(|it| it.name.clone());
        let cluster_id = match &keyspace {
            Some(keyspace) => target.route(keyspace).await?.cluster,
            None => 0,
        };
        let client = target.client(cluster_id, RETRY_TIMEOUT)?;
        let mut connection = Connection { target, client, status, cluster_id, turn: Cell::new(0) };
        if let Some(keyspace) = keyspace {
            let checked = connection.failover(&keyspace, Destination::ANY).next().await;
            checked.map_err(|error| Destination::ANY.explain(&keyspace, error))?;
            connection.catch_up(&keyspace).await;
        }
        Ok(connection)
    }

    /// Replaces the status with that of the most current voter, because the first node may lag.
    /// Reads and writes need no voters, so their failure causes only a warning.
    async fn catch_up(&mut self, keyspace: &str) {
        let voters = self.status.nodes.iter().filter(|node| node.is_voter);
        let epochs = join_all(voters.clone().map(async |node| {
            let channel = self.target.dialer().dial(&node.address).ok()?;
            // Unlike `Status`, this call checks that the address belongs to this cluster.
            let request = unstable::request(&self.client, route_request(keyspace)).ok()?;
            let route = timeout(VOTER_TIMEOUT, kv_client(channel.clone()).route(request)).await;
            Some((route.ok()?.ok()?.get_ref().epoch, channel))
        }));
        let epochs: Vec<(u64, Channel)> = epochs.await.into_iter().flatten().collect();
        let request = StatusRequest { knows_splits: true, ..StatusRequest::default() };
        let mut is_current = epochs.len() * 2 > voters.count();
        if let Some((epoch, channel)) = epochs.into_iter().max_by_key(|(epoch, _)| *epoch)
            && epoch > self.status.epoch
            && let Ok(request) = unstable::request(&self.client, request)
        {
            match timeout(RESPONSE_TIMEOUT, admin_client(channel).status(request)).await {
                Ok(Ok(status)) => self.status = status.into_inner(),
                _ => is_current = false,
            }
        }
        if !is_current {
            output::print_stderr(
                "warning: a majority of the voters did not respond, so recently created keyspaces \
                 may be missing",
            );
        }
    }

    /// Fetches the status again, even if the nodes in `--node` have failed meanwhile.
    pub(crate) async fn fetch_status(&self) -> Result<StatusResponse> {
        let addresses = self.status.nodes.iter().map(|node| node.address.clone());
        let target = self.target.with_fallbacks(addresses);
        let Connection { status, cluster_id, .. } = Connection::open(&target).await?;
        if status.cluster != self.status.cluster || ![0, self.cluster_id].contains(&cluster_id) {
            return Err(Exit::Failed.with_message("a node of another cluster has responded"));
        }
        Ok(status)
    }

    /// Returns the attempts of an operation on `keyspace`.
    pub(crate) fn failover(&self, keyspace: &str, destination: Destination<'_>) -> Failover {
        let turn = self.turn.replace(self.turn.get() + 1);
        let mut nodes: Vec<&NodeStatus> = self.status.nodes.iter().collect();
        // The addresses in `--node` include any that no node advertises, such as that of a proxy.
        let mut seeds: Vec<&str> = self.target.addresses().collect();
        match destination {
            Destination::Only(id) => {
                nodes.retain(|node| node.id == id);
                seeds.clear();
            }
            Destination::Prefer(ids) => nodes.sort_by_key(|node| {
                let position = ids.iter().position(|id| *id == node.id);
                (node.is_down, position.map_or(usize::MAX, |it| (it + turn) % ids.len()))
            }),
        }
        let addresses = nodes.iter().map(|node| &node.address[..]).chain(seeds);
        Failover::transfer(&self.client, keyspace, addresses, RESPONSE_TIMEOUT)
    }
}
