//! The autoscaler's [`Record`] in the metadata log.
//!
//! Only the leader creates updates. It checks each against its latest state, and tags it with its
//! term, so an update that outlives that term has no effect.

use super::leader::{CommitResult, Leader};
use super::peers::SCALING_PROTOCOL;
use super::state::{Change, MetaState};
use super::{CHANGE_TIMEOUT, Meta, MetaError, Payload};
use openraft::ServerState;
use std::sync::Arc;
use treering_replication::autoscale::{ConfigChange, Phase, Record, Update};
use treering_replication::base::ids::NodeId;

/// The weight of a provisioned node that asks to join with weight 0.
const FALLBACK_WEIGHT: u32 = 100;

fn unsupported() -> MetaError {
    MetaError::Refused(
        "autoscaling requires every node to run a version later than 0.1.0, and some are down or \
         older; start or upgrade them"
            .to_owned(),
    )
}

impl Meta {
    /// Returns the autoscaler's record. A later call of [`Meta::state`] is at least as new.
    pub(crate) fn autoscale(&self) -> Arc<Record> {
        self.leader.autoscale.borrow().clone()
    }

    /// Returns the current term if this node considers itself the leader.
    pub(crate) fn leading_term(&self) -> Option<u64> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        (metrics.state == ServerState::Leader).then_some(metrics.current_term)
    }

    /// Changes the autoscaler's settings through the leader, and waits until this node has applied
    /// the change.
    pub(crate) async fn configure_autoscale(&self, change: ConfigChange) -> Result<(), MetaError> {
        if self.has_leader() && self.leader_protocol() < SCALING_PROTOCOL {
            return Err(unsupported());
        }
        let (_, index) = self.propose_with_retry(Payload::ConfigureAutoscale(change)).await?;
        self.await_applied(index).await;
        Ok(())
    }

    /// Commits `update` if this node is the leader and the update follows the current revision. It
    /// is never forwarded, so success also proves that this node has not been deposed.
    pub(crate) async fn update_autoscale(&self, update: Update) -> Result<(), MetaError> {
        let committing = async {
            let _guard = self.leader.change_lock.lock().await;
            let (term, _) = self.leader.latest_state().await?;
            self.leader.write_update(term, update).await
        };
        let committed = tokio::time::timeout(CHANGE_TIMEOUT, committing).await;
        committed.unwrap_or(Err(MetaError::NoLeader)).map(drop)
    }
}

impl Leader {
    pub(super) async fn configure_autoscale(&self, change: &ConfigChange) -> CommitResult {
        let _guard = self.change_lock.lock().await;
        let (term, state) = self.latest_state().await?;
        let factors = state.cluster.keyspaces().map(|(_, keyspace)| &keyspace.settings().factor);
        let replica_count = factors.map(|factor| factor.replica_count()).max().unwrap_or(1);
        let mut update = self.autoscale.borrow().update();
        let config = update.record.config.changed(change, replica_count);
        let config = config.map_err(MetaError::Refused)?;
        if config != update.record.config {
            update.record.config = config;
            let time_ms = self.peers.clock.now().wall_us / 1000;
            update = update.with_event(time_ms, "configured", &config.to_string());
            tracing::info!("autoscaler configured: {config}");
        }
        self.write_update(term, update).await
    }

    /// Adapts the join of a node that the autoscaler has provisioned. The node joins with weight 0,
    /// and the step records the weight that it asked for. Requires the change lock.
    pub(super) async fn adapt_join(
        &self,
        term: u64,
        state: &MetaState,
        change: &mut Change,
    ) -> Result<(), MetaError> {
        let Change::Join { ticket, address, weight, replaces: None, .. } = change else {
            return Ok(());
        };
        let mut update = self.autoscale.borrow().update();
        let Some(step) = &mut update.record.step else { return Ok(()) };
        let member = step.members.iter_mut().find(|it| it.machine.peer_address == address.peer);
        match (member.filter(|_| !state.tickets.contains_key(ticket)), step.phase) {
            (Some(member), Phase::Provision { .. }) => {
                let requested = std::mem::take(weight);
                member.weight = if requested == 0 { FALLBACK_WEIGHT } else { requested };
                self.write_update(term, update).await.map(drop)
            }
            (Some(member), Phase::Release) => Err(MetaError::Refused(format!(
                "the autoscaler is releasing machine {}, so no node can join from {}",
                member.machine.name, address.peer
            ))),
            _ => Ok(()),
        }
    }

    /// Requires the change lock, and that the log was fully applied in `term`.
    async fn write_update(&self, term: u64, mut update: Update) -> CommitResult {
        let (current, state) = (self.autoscale.borrow().clone(), self.state.borrow().clone());
        if update.record.revision != current.revision + 1 {
            return Err(MetaError::Refused("the autoscaler's state has changed".to_owned()));
        }
        // A new leader cannot learn the version of a node that is down, and must still be able to
        // cancel a drain or to clean up a provisioned node that has crashed.
        let members = current.step.iter().flat_map(|step| &step.members);
        let is_provisioned = |node: NodeId| {
            let address = state.addresses.get(&node).map(|address| &address.peer);
            members.clone().any(|member| Some(&member.machine.peer_address) == address)
        };
        let is_exempt = |node: NodeId| node.0 <= current.last_checked_node || is_provisioned(node);
        if !self.all_support_except(SCALING_PROTOCOL, is_exempt) {
            return Err(unsupported());
        }
        let last_node = state.addresses.keys().next_back().map_or(0, |node| node.0);
        update.record.last_checked_node = last_node.max(current.last_checked_node);
        self.write(Payload::Autoscale { term, update: Box::new(update) }).await
    }
}
