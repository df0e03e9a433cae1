//! Gives up the leadership of the metadata group, which openraft has no operation for.
//!
//! A leader with a fault falls silent, and the others elect a new one after their timeout. A leader
//! that is about to stop asks followers to campaign at once. A follower rejects votes for 2 s after
//! a heartbeat unless it is a candidate itself, so the leader asks enough of them for a majority
//! with its own vote. Among the candidates of one term, openraft elects the highest node id.

use super::handle::Meta;
use super::network::request_campaign;
use super::peers::CAMPAIGN_PROTOCOL;
use crate::base::stall::CallTracker;
use std::collections::BTreeSet;
use std::sync::atomic::Ordering::Relaxed;
use treering_replication::base::ids::NodeId;

impl Meta {
    /// Returns the trackers of the calls that can block on the disk.
    pub(crate) fn disk_calls(&self) -> [&CallTracker; 2] {
        [&self.disk_retry.writes, &self.fence().marks.saves]
    }

    /// Sets whether this node's disk has stalled. Never blocks.
    pub(crate) fn set_stalled(&self, is_stalled: bool) {
        self.peers.fitness.is_stalled.store(is_stalled, Relaxed);
        self.update_candidacy();
    }

    /// Sets the nodes with which this one cannot exchange messages in both directions. Returns
    /// whether the others are no majority of the voters.
    pub(crate) fn set_unreachable(&self, nodes: BTreeSet<NodeId>) -> bool {
        let (_, voters) = self.leader_and_voters();
        let lost_count = voters.iter().filter(|voter| nodes.contains(voter)).count();
        let is_isolated = lost_count > 0 && 2 * lost_count >= voters.len();
        *self.peers.fitness.unreachable.lock() = nodes;
        self.peers.fitness.is_isolated.store(is_isolated, Relaxed);
        self.update_candidacy();
        is_isolated
    }

    fn update_candidacy(&self) {
        self.raft.runtime_config().elect(self.peers.fitness.may_campaign());
    }

    /// Makes this node stop campaigning for good. If it is the leader and other voters can take
    /// over, waits until one has. The caller must limit the time.
    pub(crate) async fn resign(&self) {
        self.peers.fitness.is_stopping.store(true, Relaxed);
        self.update_candidacy();
        // No checked change is half done, and none starts.
        let _guard = self.leader.change_lock.lock().await;
        let Some(candidates) = self.successors() else { return };
        for candidate in candidates {
            if let Err(status) = request_campaign(&self.peers, candidate).await {
                return tracing::debug!(%status, "cannot hand over the metadata leadership");
            }
        }
        let wait = self.raft.wait(None);
        let replaced = wait.metrics(
            |metrics| metrics.current_leader.is_some_and(|leader| leader != self.node.0),
            "leader replaced",
        );
        // This fails only if Raft has stopped, which also ends the leadership.
        let _ = replaced.await;
    }

    /// Returns the followers to ask, in ascending order. Returns `None` if this node is not the
    /// leader, or too few are able to campaign.
    fn successors(&self) -> Option<Vec<NodeId>> {
        let (leader, voters) = self.leader_and_voters();
        let metrics = self.raft.metrics().borrow().clone();
        let matched = metrics.replication.filter(|_| leader == Some(self.node))?;
        let is_able = |node: &NodeId| {
            *node != self.node
                && self.peers.contact(*node).protocol >= CAMPAIGN_PROTOCOL
                && !self.peers.fitness.is_unreachable(*node)
                && matched.get(&node.0).is_some_and(|it| *it >= metrics.last_applied)
        };
        let count = voters.len() / 2;
        let able: BTreeSet<NodeId> = voters.into_iter().filter(is_able).take(count).collect();
        (count > 0 && able.len() == count).then(|| able.into_iter().collect())
    }
}
