//! Raises the cluster version, and refuses the features and the nodes that do not match it.
//!
//! A raise and a join both hold the change lock, so no node joins between the check of the nodes
//! and the commit.

use super::{CommitResult, Leader, RETRY_DELAY, compat};
use crate::base::error::MetaError;
use crate::net::protocol::version_of;
use crate::state::{Change, MetaState, Outcome};
use crate::storage::entry::Payload;
use futures_util::future::join_all;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use treering_dataplane::base::poll::poll_until;
use treering_dataplane::base::wire::peer::HelloRequest;
use treering_replication::base::ids::NodeId;
use treering_replication::cluster::{ClusterVersion, Feature};

/// How long a proposal waits for nodes that have just joined or failed to report their versions or
/// to become unreachable.
const REPORT_TIMEOUT: Duration = Duration::from_secs(4);
/// A node that does not respond within this time has an unknown version.
const HELLO_TIMEOUT: Duration = Duration::from_secs(3);

/// Refuses the join of a node that supports only `supported`, if it could not read `state`.
pub(super) fn check_join(
    state: &MetaState,
    change: &Change,
    supported: ClusterVersion,
) -> Result<(), String> {
    match change {
        Change::Join { ticket, .. } if !state.tickets.contains_key(ticket) => {
            compat::required_version(&state.cluster).check_join(supported)
        }
        _ => Ok(()),
    }
}

impl Leader {
    /// Returns whether every node can apply the entries of `feature`.
    pub(super) fn allows(&self, feature: Feature) -> bool {
        let (autoscale, state) = (self.autoscale.borrow().clone(), self.state.borrow().clone());
        state.cluster.allows(feature)
            || compat::allows(feature, (&state, &autoscale), &self.peers, &self.other_nodes())
    }

    /// Refuses an entry whose feature is not allowed.
    pub(super) fn check_feature(&self, payload: &Payload) -> Result<(), MetaError> {
        let missing = payload.feature().filter(|feature| !self.allows(*feature));
        missing.map_or(Ok(()), |feature| Err(MetaError::Refused(feature.refusal())))
    }

    /// Gives the cluster a moment to gain `feature` by itself. It must not hold the change lock.
    pub(super) async fn await_feature(&self, feature: Feature) -> Result<(), MetaError> {
        if feature.version().is_automatic() {
            let is_ready = poll_until(RETRY_DELAY, || self.allows(feature) || self.is_raise_due());
            // After a timeout, `check_feature` reports the refusal.
            let _ = tokio::time::timeout(REPORT_TIMEOUT, is_ready).await;
        }
        self.raise_if_due().await
    }

    /// Raises the version as far as it rises without an operator, once all nodes support that.
    pub(crate) async fn raise_if_due(&self) -> Result<(), MetaError> {
        match self.is_raise_due() {
            true => self.raise(ClusterVersion::V3).await.map(drop),
            false => Ok(()),
        }
    }

    fn is_raise_due(&self) -> bool {
        let state = self.state.borrow().clone();
        state.cluster.version() < ClusterVersion::V3
            && !state.addresses.is_empty()
            && self.check_reported(ClusterVersion::V3).is_ok()
    }

    /// Commits a raise of the cluster version, if every node supports `version`.
    pub(super) async fn raise(&self, version: ClusterVersion) -> CommitResult {
        let _guard = self.change_lock.lock().await;
        let (_, state) = self.latest_state().await?;
        if state.cluster.version() >= version {
            return Ok((Outcome::Done, self.applied_index()));
        }
        self.check_raise(version).await?;
        self.append(Payload::raise(version)).await
    }

    /// Checks that every node supports `version`. Any node can do this.
    ///
    /// For a version that ends the way back, each node must respond now: one that has reported it
    /// earlier may have returned to its old release since.
    pub(crate) async fn check_raise(&self, version: ClusterVersion) -> Result<(), MetaError> {
        if version.is_automatic() {
            return self.check_reported(version).map_err(MetaError::Refused);
        }
        let supported = async |node: NodeId| {
            let hello = self.peers.hello(node, HelloRequest::default(), HELLO_TIMEOUT).await;
            let hello = hello.filter(|it| {
                it.node == node.0 && !self.peers.fence.marks.is_stale(it.stamp.as_ref())
            });
            (node, hello.map(|hello| version_of(hello.protocol)))
        };
        let versions = join_all(self.other_nodes().into_iter().map(supported)).await;
        version.check_raise(versions).map_err(MetaError::Refused)
    }

    /// Checks that every node has reported that it supports `version`.
    fn check_reported(&self, version: ClusterVersion) -> Result<(), String> {
        let reported = |node| (node, Some(self.peers.contact(node).version));
        version.check_raise(self.other_nodes().into_iter().map(reported))
    }

    /// Returns the other nodes of the cluster.
    fn other_nodes(&self) -> Vec<NodeId> {
        let membership = Arc::clone(&self.raft.metrics().borrow().membership_config);
        let mut nodes = BTreeSet::from_iter(self.state.borrow().addresses.keys().copied());
        nodes.extend(membership.nodes().map(|(id, _)| NodeId(*id)));
        nodes.into_iter().filter(|node| *node != self.node).collect()
    }
}
