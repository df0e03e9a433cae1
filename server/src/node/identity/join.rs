//! The request with which a new node joins a cluster through one of its members.

use super::ids::Identity;
use crate::settings::Settings;
use bytes::Bytes;
use std::time::Duration;
use tokio::time::timeout;
use tonic::Status;
use tonic::transport::Channel;
use treering_dataplane::base::wire::peer::ProposeRequest;
use treering_dataplane::base::wire::peer::peer_client::PeerClient;
use treering_dataplane::base::wire::v1::{StatusRequest, StatusResponse};
use treering_dataplane::net::hello::describe_failure;
use treering_dataplane::net::status::fetch_status;
use treering_meta::{Address, Change, Outcome, PROTOCOL, decode, encode};
use treering_replication::base::ids::NodeId;

/// It exceeds the time for which a member tries to commit a change.
const CALL_TIMEOUT: Duration = Duration::from_secs(20);

/// The reason why a join did not succeed.
pub(super) enum JoinError {
    /// A later attempt may succeed.
    Retry(String),
    /// The node can only replace a member. The message explains how to confirm that.
    Unconfirmed(String),
    /// The cluster rejected the node.
    Rejected(String),
}

/// A node's request to join, addressed to one member.
pub(super) struct Join<'a> {
    pub(super) channel: Channel,
    pub(super) cluster: u64,
    pub(super) ticket: u64,
    pub(super) settings: &'a Settings,
    pub(super) address: &'a Address,
}

impl Join<'_> {
    /// Proposes the join. Repeating it with the same ticket returns the same identity.
    pub(super) async fn send(&self) -> Result<Identity, JoinError> {
        self.send_with(self.settings).await
    }

    /// Like [`Join::send`], for a node whose flags cannot be changed, such as a pod.
    ///
    /// If the node's address belongs to a member, that member's disk is lost or merely not mounted.
    /// A replacement is irreversible, so it waits until the operator confirms it with a file.
    pub(super) async fn send_or_replace(&self) -> Result<Identity, JoinError> {
        let reason = match self.send().await {
            Err(JoinError::Rejected(reason)) if self.settings.replace.is_none() => reason,
            result => return result,
        };
        let status = call(fetch_status(self.channel.clone(), StatusRequest::default())).await?;
        let owner = status.nodes.iter().find(|node| node.peer_address == self.address.peer);
        let Some(owner) = owner.map(|node| node.id) else {
            return Err(JoinError::Rejected(reason));
        };
        // The storage engine ignores names that start with a dot. Node IDs are never reused, so the
        // file cannot confirm a second replacement.
        let confirmation = self.settings.data.join(format!(".replace-{owner}"));
        if confirmation.exists() {
            return self
                .send_with(&Settings { replace: Some(owner), ..self.settings.clone() })
                .await;
        }
        Err(JoinError::Unconfirmed(format!(
            "this node's address belongs to node {owner}, but its data directory is empty. If the \
             data of node {owner} still exists, restart with it. Otherwise run `touch {}` to \
             replace node {owner}, which loses the writes that only it stored{}",
            confirmation.display(),
            describe_endangered_tablets(&status, owner)
        )))
    }

    async fn send_with(&self, settings: &Settings) -> Result<Identity, JoinError> {
        let change = Bytes::from(encode(&joining(self.ticket, settings, self.address)));
        let (cluster, protocol) = (self.cluster, PROTOCOL);
        let request = ProposeRequest { cluster, change, hops: 0, stamp: None, protocol };
        let response = call(PeerClient::new(self.channel.clone()).propose(request)).await?;
        match decode(&response.get_ref().outcome) {
            Some(Outcome::Node(node)) => {
                Ok(Identity { cluster: self.cluster, node, is_founder: false })
            }
            Some(Outcome::Refused(reason)) => Err(JoinError::Rejected(reason)),
            Some(Outcome::TooSoon) => {
                Err(JoinError::Retry("the first node is still bootstrapping".to_owned()))
            }
            _ => Err(JoinError::Retry("invalid response".to_owned())),
        }
    }
}

/// Returns the metadata change that adds a node with these settings to the cluster.
pub fn joining(ticket: u64, settings: &Settings, address: &Address) -> Change {
    Change::Join {
        ticket,
        address: address.clone(),
        weight: settings.weight,
        datacenter: settings.datacenter.clone(),
        rack: settings.rack.clone(),
        replaces: settings.replace.map(NodeId),
    }
}

async fn call<T>(response: impl Future<Output = Result<T, Status>>) -> Result<T, JoinError> {
    match timeout(CALL_TIMEOUT, response).await {
        Ok(Ok(response)) => Ok(response),
        Ok(Err(status)) => Err(JoinError::Retry(describe_failure(&status))),
        Err(_) => Err(JoinError::Retry(format!("no response within {} s", CALL_TIMEOUT.as_secs()))),
    }
}

/// Returns a warning if `node` has tablets of which no other running node has a replica.
fn describe_endangered_tablets(status: &StatusResponse, node: u64) -> String {
    let is_running =
        |id: &u64| *id != node && status.nodes.iter().any(|it| it.id == *id && !it.is_down);
    let replicated = status.keyspaces.iter().filter(|keyspace| keyspace.engine != "local");
    let count = replicated
        .flat_map(|keyspace| &keyspace.tablets)
        .map(|tablet| if tablet.is_switched { &tablet.moves_to } else { &tablet.members })
        .filter(|replicas| replicas.contains(&node) && !replicas.iter().any(is_running))
        .count();
    match count {
        0 => String::new(),
        _ => format!(". WARNING: no running node has a replica of {count} of its tablets"),
    }
}
