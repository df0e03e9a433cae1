//! The autoscaler's [`Record`] in the metadata log.
//!
//! Only the leader creates updates. It checks each against its latest state, and tags it with its
//! term, so an update that outlives that term has no effect.

use super::entry::Payload;
use super::error::MetaError;
use super::handle::{CHANGE_TIMEOUT, Meta};
use super::leader::autoscale_unsupported;
use super::peers::SCALING_PROTOCOL;
use openraft::ServerState;
use std::sync::Arc;
use treering_replication::autoscale::{ConfigChange, Record, Update};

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
            return Err(autoscale_unsupported());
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
