//! Keeps a voter from campaigning while the others still follow a leader.
//!
//! openraft has no pre-vote. A voter whose link to the leader fails would raise its term without
//! winning, and so depose the leader once the link works again. A follower misses its leader at
//! least 1 s before it campaigns, and asks the other voters in that time.

use super::handle::Meta;
use futures_util::future::join_all;
use std::collections::BTreeSet;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use treering_dataplane::base::wire::peer::HelloRequest;
use treering_replication::base::ids::NodeId;

/// A voter that responds later counts as one that would vote.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(500);

impl Meta {
    /// Suspends this node's candidacy if it would lose an election, and otherwise resumes it.
    pub(crate) async fn pre_vote(&self) {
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
}
