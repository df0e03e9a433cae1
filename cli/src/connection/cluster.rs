//! The connection of a transfer to all nodes of a cluster.

use super::Target;
use super::routes::route_request;
use super::session::Session;
use super::target::admin_client;
use crate::base::exit::{Exit, Result};
use crate::base::output;
use futures_util::future::join_all;
use std::cell::Cell;
use std::time::Duration;
use tokio::time::timeout;
use tonic::transport::Channel;
use treering_client::proto::{RouteResponse, StatusRequest, StatusResponse};
use treering_client::wire::kv_client;
use treering_client::{Client, unstable};

/// How long to wait for the voters to report their epochs, and for the status of one of them.
const VOTER_TIMEOUT: Duration = Duration::from_secs(3);
const STATUS_TIMEOUT: Duration = Duration::from_secs(30);
/// A backup or restore abandons an operation once it has failed for this long without progress.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) struct Connection {
    target: Target,
    pub(super) client: Client,
    /// The status when the connection was opened. It is empty in an export or import.
    pub(crate) status: StatusResponse,
    /// The cluster ID, or 0 if the cluster has no keyspace through which to learn it.
    pub(crate) cluster_id: u64,
    /// The nodes, in the order in which a request without a preference tries them.
    pub(super) nodes: Vec<Node>,
    /// The `--retry-for` of an export or import. `None` in a backup or restore.
    pub(super) retry_for_s: Option<u32>,
    /// Spreads the requests over the preferred nodes.
    pub(super) turn: Cell<usize>,
}

pub(super) struct Node {
    /// `None` for an address in `--node` that no node advertises, such as that of a proxy.
    pub(super) id: Option<u64>,
    pub(super) address: String,
    /// Whether it is tried after the others, even if a request prefers it.
    pub(super) is_last: bool,
}

impl Connection {
    pub(super) fn new(
        target: &Target,
        cluster_id: u64,
        retry_for_s: Option<u32>,
    ) -> Result<Connection> {
        let retry_for = retry_for_s.map_or(RETRY_TIMEOUT, |it| Duration::from_secs(it.into()));
        let (target, client) = (target.clone(), target.client(cluster_id, retry_for)?);
        let (status, nodes, turn) = Default::default();
        Ok(Connection { target, client, status, cluster_id, nodes, retry_for_s, turn })
    }

    /// Connects an export or import, which starts at the nodes in `--node` and needs only the
    /// routes of its keyspace. Fails if all nodes run 0.1.0.
    pub(crate) async fn open_keyspace(
        target: &Target,
        keyspace: &str,
        retry_for_s: u32,
    ) -> Result<(Connection, RouteResponse)> {
        let RouteResponse { cluster, addresses, .. } = target.route(keyspace).await?;
        let mut connection = Connection::new(target, cluster, Some(retry_for_s))?;
        for address in target.addresses().chain(addresses.values().map(String::as_str)) {
            if !address.is_empty() && connection.nodes.iter().all(|it| it.address != address) {
                let id = addresses.iter().find(|it| it.1 == address).map(|it| *it.0);
                connection.nodes.push(Node { id, address: address.to_owned(), is_last: false });
            }
        }
        // Version 0.1.0 does not report the engine, so the routes must come from a checked node.
        let (routes, address) = connection.session(keyspace).routes().await?;
        if routes.is_local {
            connection.nodes.truncate(1);
            let first = &connection.nodes[0].address;
            if address != *first {
                return Err(Exit::Unreachable.with_message(format!(
                    "{first} is unavailable, and no other node can take over because the keyspace \
                     uses the `local` engine"
                )));
            }
            output::print_stderr(&format!(
                "the keyspace uses the `local` engine, so this covers only the entries on {first}"
            ));
        }
        Ok((connection, routes))
    }

    /// Connects a backup or restore, and fetches the status. Fails if all nodes run 0.1.0.
    pub(crate) async fn open(target: &Target) -> Result<Connection> {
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
        let mut connection = Connection::new(target, cluster_id, None)?;
        connection.set_status(status);
        if let Some(keyspace) = keyspace {
            let session = connection.session(&keyspace);
            session.failover().next().await.map_err(|error| session.explain(error))?;
            connection.catch_up(&keyspace).await;
        }
        Ok(connection)
    }

    fn set_status(&mut self, status: StatusResponse) {
        let nodes = status.nodes.iter().map(|it| (Some(it.id), &it.address[..], it.is_down));
        let nodes = nodes.chain(self.target.addresses().map(|address| (None, address, true)));
        let node = |(id, address, is_last)| Node { id, address: String::from(address), is_last };
        (self.nodes, self.status) = (nodes.map(node).collect(), status);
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
            match timeout(STATUS_TIMEOUT, admin_client(channel).status(request)).await {
                Ok(Ok(status)) => self.set_status(status.into_inner()),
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

    /// Returns a session whose requests go to any node.
    pub(crate) fn session<'a>(&'a self, keyspace: &'a str) -> Session<'a> {
        Session::new(self, keyspace)
    }
}
