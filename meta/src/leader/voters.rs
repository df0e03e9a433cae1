//! Chooses the voters of the metadata Raft group, and applies membership changes.
//!
//! The group has 1, 3 or 5 voters, spread over datacenters and racks. Current voters are preferred
//! over equally suitable learners.

use crate::net::peers::Peers;
use crate::state::MetaState;
use crate::storage::entry::LogTypes;
use openraft::{BasicNode, ChangeMembers, Raft, StoredMembership};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use treering_replication::base::ids::NodeId;
use treering_replication::placement::NodeSpec;

/// More voters would slow down changes and add little fault tolerance.
const VOTER_COUNT_MAX: usize = 5;
/// A learner can be promoted if it is at most this many entries behind.
const LAG_MAX: u64 = 100;
/// A voter that has not acknowledged anything for this long is replaced by a live learner.
const UNRESPONSIVE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the leader waits for the responses to a liveness probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
const PROBE_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Returns the voters that `nodes` should have, or an empty set if no choice has a live majority.
/// Only live nodes are promoted. Dead voters stay only if no live node can take their place.
fn choose(
    nodes: &[&NodeSpec],
    current_voters: &BTreeSet<u64>,
    live: &BTreeSet<u64>,
) -> BTreeSet<u64> {
    let is_eligible =
        |node: &&NodeSpec| current_voters.contains(&node.id.0) || live.contains(&node.id.0);
    let nodes: Vec<&NodeSpec> = nodes.iter().copied().filter(is_eligible).collect();
    let live_count = nodes.iter().filter(|node| live.contains(&node.id.0)).count();
    // The count is odd, because one more voter would not tolerate any more failures.
    let count = [VOTER_COUNT_MAX, 3, 1].into_iter();
    let count = count.filter(|count| *count <= nodes.len() && 2 * live_count > *count).max();
    let mut chosen: Vec<&NodeSpec> = Vec::new();
    while chosen.len() < count.unwrap_or(0) {
        let candidates =
            nodes.iter().filter(|node| !chosen.iter().any(|other| other.id == node.id));
        let best = candidates.min_by_key(|node| {
            let count_chosen_in = |location: fn(&NodeSpec) -> (&str, &str)| {
                chosen.iter().filter(|other| location(other) == location(node)).count()
            };
            let same_datacenter_count = count_chosen_in(|node| (&node.datacenter, ""));
            let same_rack_count = count_chosen_in(|node| (&node.datacenter, &node.rack));
            let (is_dead, is_learner) =
                (!live.contains(&node.id.0), !current_voters.contains(&node.id.0));
            // Avoid draining nodes (weight 0): a node must not be the only voter when its own
            // removal is committed.
            (is_dead, node.weight == 0, same_datacenter_count, same_rack_count, is_learner, node.id)
        });
        chosen.extend(best);
    }
    chosen.into_iter().map(|node| node.id.0).collect()
}

/// Removes the `rebuilt` nodes that are not live, unless fewer than 3 live nodes remain. They are
/// not expected back, and 3 live voters tolerate a failure, while 3 of 5 do not.
fn drop_rebuilt(nodes: &mut Vec<&NodeSpec>, rebuilt: &BTreeSet<NodeId>, live: &BTreeSet<u64>) {
    let is_live = |node: &NodeSpec| live.contains(&node.id.0);
    if nodes.iter().filter(|node| is_live(node)).count() >= 3 {
        nodes.retain(|node| is_live(node) || !rebuilt.contains(&node.id));
    }
}

/// Returns whether the nodes for which `counts` holds are a majority of each of `voter_sets`. A
/// joint configuration has two sets.
pub(crate) fn has_majority(voter_sets: &[BTreeSet<u64>], counts: impl Fn(NodeId) -> bool) -> bool {
    let is_majority = |voters: &BTreeSet<u64>| {
        2 * voters.iter().filter(|id| counts(NodeId(**id))).count() > voters.len()
    };
    !voter_sets.is_empty() && voter_sets.iter().all(is_majority)
}

/// Changes the membership of the Raft group. Only the leader's calls have an effect.
pub(crate) struct Voters<'a> {
    pub(crate) local_node: NodeId,
    pub(crate) raft: &'a Raft<LogTypes>,
    pub(crate) peers: &'a Peers,
}

impl Voters<'_> {
    /// Returns whether `node` votes, in either half of a joint configuration.
    pub(crate) fn contains(&self, node: NodeId) -> bool {
        self.membership().voter_ids().any(|id| id == node.0)
    }

    /// Adds new nodes as learners, adjusts the voters, and drops nodes that have left.
    pub(crate) async fn maintain(&self, state: &MetaState) -> Result<(), String> {
        let leader = self.raft.metrics().borrow().current_leader;
        let members: BTreeSet<u64> = self.membership().nodes().map(|(id, _)| *id).collect();
        self.peers.retain(|node| members.contains(&node.0) || state.addresses.contains_key(&node));
        // During bootstrap, the founder is a voter before it appears in the node list.
        if leader != Some(self.local_node.0) || state.addresses.is_empty() {
            self.peers.set_learners(BTreeSet::new());
            return Ok(());
        }
        self.peers.set_learners(self.membership().membership().learner_ids().map(NodeId).collect());
        for (node, address) in state.addresses.iter().filter(|(node, _)| !members.contains(&node.0))
        {
            let added = self.raft.add_learner(node.0, BasicNode::new(&address.peer), false).await;
            added.map_err(|error| error.to_string())?;
        }
        // Past acknowledgements decide only whether a probe is worthwhile.
        let cutoff = self.peers.clock.elapsed().saturating_sub(UNRESPONSIVE_TIMEOUT);
        if !self.is_current(&self.choose(state, &self.live_since(cutoff))) {
            self.reconfigure(state).await?;
        }
        let departed = members.into_iter().map(NodeId);
        let departed =
            departed.filter(|node| !state.addresses.contains_key(node) && !self.contains(*node));
        let departed: BTreeSet<u64> = departed.map(|node| node.0).collect();
        if !departed.is_empty() {
            let removed =
                self.raft.change_membership(ChangeMembers::RemoveNodes(departed), true).await;
            removed.map_err(|error| error.to_string())?;
        }
        Ok(())
    }

    /// Probes the members and makes the best live nodes of `state` the voters.
    ///
    /// A membership takes effect when it is appended, so one that cannot commit blocks the group
    /// permanently. It is proposed only if both the old and the new voters have a live majority.
    pub(crate) async fn reconfigure(&self, state: &MetaState) -> Result<(), String> {
        // The probe must reach every learner, and a promoted one must get every heartbeat.
        self.peers.set_learners(BTreeSet::new());
        let live = self.probe().await?;
        let chosen = self.choose(state, &live);
        if self.is_current(&chosen) {
            return Ok(());
        }
        let mut voter_sets = self.membership().membership().get_joint_config().clone();
        voter_sets.push(chosen.clone());
        if !has_majority(&voter_sets, |node| live.contains(&node.0)) {
            return Err(format!("the live nodes {live:?} are not a majority of the voters"));
        }
        let changed = self.raft.change_membership(chosen, true).await;
        changed.map(drop).map_err(|error| error.to_string())
    }

    fn membership(&self) -> Arc<StoredMembership<u64, BasicNode>> {
        Arc::clone(&self.raft.metrics().borrow().membership_config)
    }

    /// Returns whether `voters` is the current configuration. A joint configuration never is, so
    /// that an interrupted change gets completed.
    fn is_current(&self, voters: &BTreeSet<u64>) -> bool {
        self.membership().membership().get_joint_config()[..] == *std::slice::from_ref(voters)
    }

    fn choose(&self, state: &MetaState, live: &BTreeSet<u64>) -> BTreeSet<u64> {
        let (mut nodes, voters) =
            (Vec::from_iter(state.cluster.nodes()), self.membership().voter_ids().collect());
        drop_rebuilt(&mut nodes, &state.cluster.excluded(), live);
        choose(&nodes, &voters, live)
    }

    /// Returns this node and the members that acknowledged an append sent at or after `time`,
    /// allowing for paused heartbeats. Learners count only if they have nearly caught up.
    fn live_since(&self, time: Duration) -> BTreeSet<u64> {
        let metrics = self.raft.metrics().borrow().clone();
        let applied = metrics.last_applied.map_or(0, |last| last.index);
        let live = metrics.replication.into_iter().flatten().filter(|(id, matched)| {
            let has_caught_up = matched.is_some_and(|log_id| log_id.index + LAG_MAX >= applied);
            let time = time.saturating_sub(self.peers.heartbeat_pause(NodeId(*id)));
            self.peers.contact(NodeId(*id)).acknowledged_at >= Some(time)
                && (has_caught_up || self.contains(NodeId(*id)))
        });
        live.map(|(id, _)| id).chain([self.local_node.0]).collect()
    }

    /// Sends a heartbeat and returns the members that acknowledge it.
    async fn probe(&self) -> Result<BTreeSet<u64>, String> {
        let (membership, start) = (self.membership(), self.peers.clock.elapsed());
        self.raft.trigger().heartbeat().await.map_err(|error| error.to_string())?;
        let is_decided = |node: NodeId| {
            let contact = self.peers.contact(node);
            node == self.local_node || contact.acknowledged_at.max(contact.failed_at) >= Some(start)
        };
        while !membership.nodes().all(|(id, _)| is_decided(NodeId(*id)))
            && self.peers.clock.elapsed() < start + PROBE_TIMEOUT
        {
            tokio::time::sleep(PROBE_POLL_INTERVAL).await;
        }
        Ok(self.live_since(start))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Chooses among nodes that are all live.
    fn choose_live(nodes: &[&NodeSpec], current_voters: &BTreeSet<u64>) -> BTreeSet<u64> {
        choose(nodes, current_voters, &nodes.iter().map(|node| node.id.0).collect())
    }

    #[test]
    fn every_choice_has_a_live_majority_and_promotes_no_dead_node() {
        let nodes: Vec<NodeSpec> =
            (0..6).map(|id| NodeSpec::new(NodeId(id), 100, "east", "a")).collect();
        let set = |bits: u64| (0..6).filter(|id| bits >> id & 1 == 1).collect::<BTreeSet<u64>>();
        for count in 1..=6 {
            let nodes: Vec<&NodeSpec> = nodes.iter().take(count).collect();
            for current_voters in (0..64).map(set) {
                for live in (1..1 << count).map(set) {
                    let chosen = choose(&nodes, &current_voters, &live);
                    assert!(2 * chosen.intersection(&live).count() > chosen.len());
                    assert!(chosen.difference(&current_voters).all(|id| live.contains(id)));
                    assert_eq!(
                        choose(&nodes, &chosen, &live),
                        chosen,
                        "choosing again changed the voters"
                    );
                }
            }
        }
    }

    #[test]
    fn voters_are_odd_in_number_and_spread_over_racks() {
        let node = |id, rack| NodeSpec::new(NodeId(id), 100, "east", rack);
        let nodes = [node(1, "a"), node(2, "a"), node(3, "b"), node(4, "c")];
        let choose_among_first = |count: usize, current_voters: &[u64]| {
            choose_live(
                &nodes.iter().take(count).collect::<Vec<_>>(),
                &current_voters.iter().copied().collect(),
            )
        };
        assert_eq!(choose_among_first(1, &[]), BTreeSet::from([1]));
        assert_eq!(choose_among_first(2, &[2]), BTreeSet::from([2]));
        assert_eq!(choose_among_first(4, &[1, 2, 3]), BTreeSet::from([1, 3, 4]));
    }

    #[test]
    fn rebuild_shrinks_the_voters_to_no_fewer_than_three() {
        let all: Vec<_> = (1..=5).map(|id| NodeSpec::new(NodeId(id), 100, "east", "a")).collect();
        let voters = |count: usize, current: &[u64], live: &[u64]| {
            let (mut nodes, live) =
                (all.iter().take(count).collect(), live.iter().copied().collect());
            drop_rebuilt(&mut nodes, &[NodeId(2)].into(), &live);
            Vec::from_iter(choose(&nodes, &current.iter().copied().collect(), &live))
        };
        assert_eq!(voters(5, &[1, 2, 3, 4, 5], &[1, 3, 4, 5]), [1, 3, 4]);
        assert_eq!(voters(4, &[1, 2, 4], &[1, 4]), [1, 2, 4]);
    }

    #[test]
    fn each_half_of_a_joint_configuration_needs_its_own_majority() {
        let joint = [[1, 2, 3].into(), [1, 2, 4].into()];
        assert!(has_majority(&joint, |node| [1, 2].contains(&node.0)));
        assert!(!has_majority(&joint, |node| [1, 3].contains(&node.0)));
    }

    #[test]
    fn drained_node_is_replaced_as_voter() {
        // If the only voter were removed before another node is promoted, no further change could
        // commit.
        let [drained, other] =
            [(1, 0), (2, 100)].map(|(id, weight)| NodeSpec::new(NodeId(id), weight, "east", "a"));
        assert_eq!(choose_live(&[&drained, &other], &BTreeSet::from([1])), BTreeSet::from([2]));
        assert_eq!(choose_live(&[&drained], &BTreeSet::from([1])), BTreeSet::from([1]));
    }
}
