//! Proposes changes: forwards them to the leader, and retries while there is none.

use crate::base::codec::{decode, encode};
use crate::base::error::MetaError;
use crate::group::handle::{CHANGE_TIMEOUT, Meta};
use crate::group::reports;
use crate::leader::{CommitResult, RETRY_DELAY};
use crate::net::protocol::{PROTOCOL, decode_refusal, encode_refusal, version_of};
use crate::state::limits;
use crate::state::{Change, Outcome};
use crate::storage::entry::Payload;
use bytes::Bytes;
use std::sync::Arc;
use tokio::sync::mpsc;
use treering_dataplane::base::poll::poll_until;
use treering_dataplane::base::supervisor::report_error;
use treering_dataplane::base::wire::peer::{HelloRequest, ProposeRequest, ProposeResponse};
use treering_dataplane::net::hello::hello;
use treering_replication::base::ids::NodeId;
use treering_replication::cluster::{Command, Feature};

/// How many times a proposal may be forwarded to a presumed leader.
const HOPS_MAX: u32 = 3;
/// A node whose log is stuck sends its proposals through the same peer for this long.
const FORWARDER_ROTATION_S: u64 = 2;

impl Meta {
    /// Proposes a change, forwarding it to the leader if necessary, and waits for it to commit.
    ///
    /// # Errors
    /// - [`MetaError::Refused`]: the change was rejected and had no effect.
    /// - [`MetaError::NoLeader`]: the outcome is unknown; the change may have been committed.
    pub async fn propose(&self, change: Change) -> Result<Outcome, MetaError> {
        self.propose_with_retry(Payload::Change(change)).await.map(|proposed| proposed.0)
    }

    /// Like [`Meta::propose`], but returns only after this node has applied the change. After a
    /// keyspace is created or dropped, it also waits until every live node serves the result. A
    /// node that is isolated, or whose disk has stalled, cannot wait for either.
    pub async fn change(&self, change: Change) -> Result<Outcome, MetaError> {
        let is_for_all_nodes = matches!(
            change,
            Change::Command(Command::CreateKeyspace(_) | Command::DropKeyspace(_))
        );
        let (outcome, index) = self.propose_with_retry(Payload::Change(change)).await?;
        self.await_effect(index, is_for_all_nodes).await;
        Ok(outcome)
    }

    /// Like [`Meta::change`] of a keyspace. Returns whether this node serves the result already.
    pub(crate) async fn change_keyspace(&self, payload: Payload) -> Result<bool, MetaError> {
        let (_, index) = self.propose_with_retry(payload).await?;
        self.await_effect(index, true).await;
        let is_applied = self.has_applied(index);
        let epoch = self.state().cluster.epoch();
        Ok(is_applied && self.await_served(epoch).await >= epoch)
    }

    async fn await_effect(&self, index: u64, is_for_all_nodes: bool) {
        if self.is_cut_off() {
            return;
        }
        self.await_applied(index).await;
        if is_for_all_nodes
            && tokio::time::timeout(CHANGE_TIMEOUT, self.await_all_nodes()).await.is_err()
        {
            tracing::warn!("a keyspace change is committed, but some nodes have not applied it");
        }
    }

    /// Commits `payload` through the leader, and waits until this node has applied it.
    pub(crate) async fn commit_and_apply(&self, payload: Payload) -> Result<(), MetaError> {
        let (_, index) = self.propose_with_retry(payload).await?;
        self.await_applied(index).await;
        Ok(())
    }

    /// Proposes the commands of the replication layer until `queue` is closed. Failed commands are
    /// dropped, because the replication layer repeats them while they are still needed.
    pub async fn propose_all(self, mut queue: mpsc::Receiver<Command>) {
        while let Some(commands) = reports::receive(&mut queue).await {
            let (reports, others): (Vec<_>, _) = commands.into_iter().partition(Command::is_report);
            let reports = reports::coalesce(reports, &self.state().cluster);
            let (batch, singles) = match self.leader_supports(Feature::BatchedReports) {
                true if !reports.is_empty() => (Some(Payload::Reports(reports)), others),
                _ => (None, [reports, others].concat()),
            };
            let singles = singles.into_iter().map(Change::Command).map(Payload::Change);
            let mut last_index = 0;
            for payload in batch.into_iter().chain(singles) {
                match self.propose_with_retry(payload).await {
                    Ok((_, index)) => last_index = index,
                    Err(error) => {
                        tracing::debug!(%error, "cannot commit the progress of a tablet migration");
                        report_error(error);
                        // The remaining commands may be outdated by now.
                        break;
                    }
                }
            }
            // Once this batch is applied, `coalesce` can drop its repetitions from the next one.
            self.await_applied(last_index).await;
        }
    }

    pub(crate) async fn await_applied(&self, index: u64) {
        let wait = self.raft.wait(Some(CHANGE_TIMEOUT));
        // The entry is committed even if it does not reach this node in time.
        let _ = wait.applied_index_at_least(Some(index), "entry applied").await;
    }

    pub(crate) fn has_applied(&self, index: u64) -> bool {
        self.raft.metrics().borrow().last_applied.is_some_and(|it| it.index >= index)
    }

    fn current_leader(&self) -> Option<NodeId> {
        self.raft.metrics().borrow().current_leader.map(NodeId)
    }

    /// Returns whether this node is isolated or stalled, and receives no appends.
    fn is_cut_off(&self) -> bool {
        self.peers.fitness.is_suspended() && !self.has_leader()
    }

    /// Returns whether this node's log cannot advance, so that it does not learn of elections.
    fn is_log_stuck(&self) -> bool {
        self.lacks_space() || self.is_cut_off()
    }

    /// Returns the node to send proposals to, which is normally the leader.
    ///
    /// A node whose log is stuck rotates through the other nodes, which forward its proposals. It
    /// can thus still report the progress of its drain.
    fn proposal_target(&self) -> Option<NodeId> {
        if !self.is_log_stuck() {
            return self.current_leader();
        }
        let others: Vec<NodeId> =
            self.addresses.all().into_keys().filter(|node| *node != self.node).collect();
        let slot = self.clock.elapsed().as_secs() / FORWARDER_ROTATION_S;
        others.get(slot.checked_rem(others.len() as u64)? as usize).copied()
    }

    /// Returns whether the target of proposals is known to support `feature`.
    fn leader_supports(&self, feature: Feature) -> bool {
        self.proposal_target().is_some_and(|it| it == self.node || self.peers.supports(it, feature))
    }

    /// Proposes `payload`, and retries while there is no leader.
    pub(crate) async fn propose_with_retry(&self, payload: Payload) -> CommitResult {
        let attempts = async {
            loop {
                match self.propose_once(payload.clone(), 0, PROTOCOL).await {
                    Err(MetaError::NoLeader) => tokio::time::sleep(RETRY_DELAY).await,
                    result => return result,
                }
            }
        };
        tokio::time::timeout(CHANGE_TIMEOUT, attempts).await.unwrap_or(Err(MetaError::NoLeader))
    }

    /// `protocol` is that of the node that first proposed `payload`.
    async fn propose_once(&self, payload: Payload, hops: u32, protocol: u32) -> CommitResult {
        let leader = self.proposal_target().ok_or(MetaError::NoLeader)?;
        if leader == self.node {
            let is_blocked = || self.lacks_space();
            return tokio::select! {
                committed = self.leader.commit(payload, version_of(protocol)) => committed,
                // The entry cannot be written; the caller retries with the next leader. After a
                // stall, in contrast, the entry may still commit.
                () = poll_until(RETRY_DELAY, is_blocked) => Err(MetaError::NoLeader),
            };
        }
        if hops >= HOPS_MAX {
            return Err(MetaError::NoLeader);
        }
        let feature = payload.feature();
        if let Some(feature) = feature.filter(|it| !self.leader_supports(*it)) {
            // The version of the leader is known only once it has sent an append.
            let refusal = MetaError::Refused(feature.refusal());
            return Err(if self.has_leader() { refusal } else { MetaError::NoLeader });
        }
        if let Payload::Change(change) = &payload
            && !self.leader_supports(Feature::MetadataLimits)
        {
            limits::check(&self.state(), change).map_err(MetaError::Refused)?;
        }
        let membership = Arc::clone(&self.raft.metrics().borrow().membership_config);
        let initial_address =
            membership.membership().get_node(&leader.0).map(|member| &member.addr[..]);
        let change = Bytes::from(encode(&payload));
        let stamp = Some(self.fence().stamp());
        let request =
            ProposeRequest { cluster: self.cluster, change, hops: hops + 1, stamp, protocol };
        let call = self.peers.call(leader, initial_address, |mut client| async move {
            client.propose(request).await
        });
        let is_replaced =
            || !self.is_log_stuck() && self.current_leader().is_some_and(|it| it != leader);
        let response = tokio::select! {
            biased;
            response = call => response.map_err(|_| MetaError::NoLeader)?,
            // A leader with a stalled disk may never respond.
            () = poll_until(RETRY_DELAY, is_replaced) => return Err(MetaError::NoLeader),
        };
        match decode(&response.outcome).ok_or(MetaError::NoLeader)? {
            Outcome::Refused(reason) => Err(MetaError::Refused(decode_refusal(reason, feature))),
            outcome => Ok((outcome, response.index)),
        }
    }

    /// Checks that `node` does not respond. Removing a node as dead loses the data that only it
    /// holds, so this guards against naming a live node by mistake.
    ///
    /// # Errors
    /// [`MetaError::Refused`] if the node responds.
    pub async fn check_dead(&self, node: NodeId) -> Result<(), MetaError> {
        let Some(address) = self.addresses.get(node).map(|address| address.peer) else {
            return Ok(());
        };
        match hello(&self.dialer, &address, HelloRequest::default()).await {
            Ok(response) if (response.node, response.cluster) == (node.0, self.cluster) => {
                Err(MetaError::Refused(format!(
                    "node {} is not dead: it responds at {address}; check the node id, or else \
                     drain the node or stop it permanently first",
                    node.0
                )))
            }
            _ => Ok(()),
        }
    }

    /// Handles a proposal that another node forwarded, or a new node's request to join.
    ///
    /// Returns `None` if the request is for another cluster, is from a fenced node or cannot be
    /// decoded, or if no leader is reachable.
    pub async fn handle_proposal(&self, request: &ProposeRequest) -> Option<ProposeResponse> {
        if request.cluster != self.cluster
            || (request.hops > 0 && !self.fence().admit(request.stamp.as_ref()))
        {
            return None;
        }
        let payload: Payload = decode(&request.change)?;
        if let Payload::Change(Change::Join { replaces: Some(dead_node), address, .. }) = &payload
            && request.hops == 0
            // If the new node has the old node's address, the old node cannot be running there.
            && self.addresses.get(*dead_node).is_some_and(|dead| dead.peer != address.peer)
            && let Err(MetaError::Refused(reason)) = self.check_dead(*dead_node).await
        {
            let outcome = Bytes::from(encode(&Outcome::Refused(reason)));
            return Some(ProposeResponse { outcome, index: 0 });
        }
        let proposing = self.propose_once(payload, request.hops, request.protocol);
        let proposed = tokio::time::timeout(CHANGE_TIMEOUT, proposing).await;
        let (outcome, index) = match proposed.unwrap_or(Err(MetaError::NoLeader)) {
            Ok(proposed) => proposed,
            Err(MetaError::Refused(reason)) => {
                (Outcome::Refused(encode_refusal(reason, request.protocol)), 0)
            }
            Err(MetaError::NoLeader) => return None,
        };
        Some(ProposeResponse { outcome: Bytes::from(encode(&outcome)), index })
    }
}
