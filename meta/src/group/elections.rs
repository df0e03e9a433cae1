//! Decides when this node campaigns and when it resigns. openraft has neither a pre-vote nor an
//! operation to give up the leadership.
//!
//! A voter whose link to the leader fails would raise its term without winning, and so depose the
//! leader once the link works again. A follower misses its leader at least 1 s before it campaigns,
//! and asks the other voters in that time.
//!
//! A leader that is stalled or isolated stops its heartbeats, and the others elect a new one after
//! their timeout. An isolated or slow leader also asks them all to campaign at once.
//!
//! A leader that is about to stop asks followers to campaign at once. A follower rejects votes for
//! 2 s after a heartbeat unless it is a candidate itself, so the leader asks enough of them for a
//! majority with its own vote. Among the candidates of a term, openraft elects the highest node id.

use crate::group::handle::Meta;
use crate::net::transport::request_campaign;
use futures_util::future::join_all;
use std::collections::BTreeSet;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use treering_dataplane::base::stall::CallTracker;
use treering_dataplane::base::wire::peer::HelloRequest;
use treering_replication::base::ids::NodeId;
use treering_replication::cluster::Feature;

/// A voter that responds later to a pre-vote counts as one that would vote.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(500);

impl Meta {
    /// Suspends this node's candidacy if it would lose an election, and otherwise resumes it.
    pub async fn pre_vote(&self) {
        let (leader, voters) = self.leader_and_voters();
        let mut opposed = BTreeSet::new();
        if leader.is_none() && voters.contains(&self.node) {
            // The silent leader would only delay the result.
            let silent = self.raft.metrics().borrow().current_leader.map(NodeId);
            let asked = voters.into_iter().filter(|it| *it != self.node && Some(*it) != silent);
            let responses = join_all(asked.map(|voter| self.voter_and_its_leader(voter))).await;
            opposed.extend(responses.into_iter().flatten().flatten());
        }
        let would_lose = !opposed.is_empty() && !self.has_majority(|it| !opposed.contains(&it));
        self.peers.fitness.would_lose.store(would_lose, Relaxed);
        self.update_candidacy();
    }

    /// Returns `None` unless `voter` follows a live leader other than this node, or is one.
    async fn voter_and_its_leader(&self, voter: NodeId) -> Option<[NodeId; 2]> {
        let hello = self.peers.hello(voter, HelloRequest::default(), RESPONSE_TIMEOUT).await?;
        (hello.node == voter.0 && ![0, self.node.0].contains(&hello.leader))
            .then_some([voter, NodeId(hello.leader)])
    }

    /// Returns the trackers of the calls that can block on the disk.
    pub fn disk_calls(&self) -> [&CallTracker; 2] {
        [&self.peers.fitness.disk_retry.writes, &self.fence().marks.saves]
    }

    /// Sets whether this node's disk has stalled, and updates its candidacy. Never blocks.
    pub fn report_disk(&self, is_stalled: bool) {
        self.peers.fitness.is_stalled.store(is_stalled, Relaxed);
        self.update_candidacy();
    }

    /// Returns whether the log cannot advance, because even the reserve of the disk is used up.
    pub fn lacks_space(&self) -> bool {
        self.peers.fitness.disk_retry.is_blocked()
    }

    pub fn is_stalled(&self) -> bool {
        self.peers.fitness.is_stalled.load(Relaxed)
    }

    /// Sets the nodes with which this one cannot exchange messages in both directions. Returns
    /// [`Meta::is_isolated`].
    pub fn set_unreachable(&self, nodes: BTreeSet<NodeId>) -> bool {
        // A node that has just joined knows no voters.
        let is_isolated =
            self.has_majority(|_| true) && !self.has_majority(|node| !nodes.contains(&node));
        *self.peers.fitness.unreachable.lock() = nodes;
        self.peers.fitness.is_isolated.store(is_isolated, Relaxed);
        self.update_candidacy();
        is_isolated
    }

    /// Returns whether this node cannot exchange messages with a majority of the voters.
    pub fn is_isolated(&self) -> bool {
        self.peers.fitness.is_isolated.load(Relaxed)
    }

    /// Returns the last argument of [`Meta::set_unreachable`].
    pub fn unreachable(&self) -> BTreeSet<NodeId> {
        self.peers.fitness.unreachable.lock().clone()
    }

    /// Returns those of `nodes` that are reachable, with the impaired ones last.
    pub fn live(&self, nodes: impl IntoIterator<Item = NodeId>) -> Vec<NodeId> {
        self.peers.fitness.live(nodes)
    }

    /// Returns the first of `nodes` that is reachable, and preferably not impaired.
    pub fn first_live(&self, nodes: &[NodeId]) -> Option<NodeId> {
        self.live(nodes.iter().copied()).first().copied()
    }

    /// Sets the nodes that have asked the others to avoid them, which may include this one.
    pub fn set_impaired(&self, nodes: BTreeSet<NodeId>) {
        *self.peers.fitness.impaired.lock() = nodes;
    }

    /// If this node is the leader, asks the other voters to elect one of themselves without it.
    ///
    /// It asks once per term, which it records in `last_term`, because a leader that receives
    /// nothing does not learn of its successor.
    pub async fn abdicate(&self, last_term: &mut u64) {
        let (state, term) = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow();
            (metrics.state, metrics.current_term)
        };
        let is_leader = state == openraft::ServerState::Leader && term > *last_term;
        let can_campaign = |node: NodeId| {
            node != self.node
                && self.peers.supports(node, Feature::Handover)
                && !self.peers.fitness.impaired.lock().contains(&node)
                // An isolated node may still be able to send.
                && (self.is_isolated() || !self.peers.fitness.is_unreachable(node))
        };
        if is_leader && self.has_majority(can_campaign) {
            *last_term = term;
            let voters = self.leader_and_voters().1.into_iter().filter(|it| can_campaign(*it));
            // A voter that misses the request campaigns after its timeout, if need be.
            join_all(voters.map(|voter| request_campaign(&self.peers, voter))).await;
        }
    }

    /// Makes this node stop campaigning permanently.
    pub fn set_stopping(&self) {
        self.peers.fitness.is_stopping.store(true, Relaxed);
        self.update_candidacy();
    }

    pub fn is_stopping(&self) -> bool {
        self.peers.fitness.is_stopping.load(Relaxed)
    }

    pub(crate) fn update_candidacy(&self) {
        let fitness = &self.peers.fitness;
        self.raft
            .runtime_config()
            .elect(fitness.may_campaign() && !fitness.would_lose.load(Relaxed));
    }

    /// If this node is the leader and other voters can take over, waits until one has. The caller
    /// must have stopped this node's candidacy, and must limit the time.
    pub async fn resign(&self) {
        if self.leader_and_voters().0 != Some(self.node) {
            return;
        }
        // The log must not grow meanwhile, because this node votes only for a complete one.
        let _guards = (self.leader.tablet_lock.write().await, self.leader.change_lock.lock().await);
        let (_, voters) = self.leader_and_voters();
        let mut missing_count = voters.len() / 2;
        let successors = self.successors(voters);
        if missing_count == 0 || successors.len() < missing_count {
            return;
        }
        for successor in successors {
            match request_campaign(&self.peers, successor).await {
                Ok(()) if missing_count == 1 => return self.await_other_leader().await,
                Ok(()) => missing_count -= 1,
                Err(status) => tracing::debug!(%status, "a follower cannot campaign"),
            }
        }
    }

    async fn await_other_leader(&self) {
        let wait = self.raft.wait(None);
        let replaced = wait.metrics(
            |metrics| metrics.current_leader.is_some_and(|leader| leader != self.node.0),
            "leader replaced",
        );
        // This fails only if Raft has stopped, which also ends the leadership.
        let _ = replaced.await;
    }

    /// Returns the followers among `voters` that could win an election, in ascending order.
    fn successors(&self, voters: Vec<NodeId>) -> BTreeSet<NodeId> {
        let metrics = self.raft.metrics().borrow().clone();
        let matched = metrics.replication.unwrap_or_default();
        let is_able = |node: &NodeId| {
            let matched_index = matched.get(&node.0).copied().flatten().map(|it| it.index);
            *node != self.node
                && self.peers.supports(*node, Feature::Handover)
                && !self.peers.fitness.is_unreachable(*node)
                && matched_index >= metrics.last_log_index
        };
        voters.into_iter().filter(is_able).collect()
    }
}
