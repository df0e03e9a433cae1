//! Swaps of replicas between two nodes, which balance load without changing replica counts.

use super::Cluster;
use crate::base::error::{Error, Result};
use crate::base::ids::{KeyspaceId, NodeId, TabletId};
use crate::placement::Placement;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

/// An exchange of two replicas of one keyspace: each node takes over the other's tablet.
///
/// The field names are part of the stored JSON format.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct ReplicaSwap {
    /// The keyspace of both tablets.
    pub keyspace: KeyspaceId,
    /// The two replicas.
    pub replicas: [(TabletId, NodeId); 2],
}

impl Cluster {
    /// Changes the target placement by `swaps`, and starts the moves. Replica counts do not change,
    /// so later changes of the nodes do not undo the swaps.
    ///
    /// # Errors
    /// After an error the state is unchanged. The swaps may have been planned for an older state,
    /// so [`Error::InvalidSetting`] is returned if any of these holds:
    /// - Tablets are moving or splitting.
    /// - A keyspace, tablet or node does not exist, or a tablet is listed twice.
    /// - A node does not hold the tablet that it gives, or already holds the one that it takes.
    /// - A node is draining, or the two are in different datacenters.
    /// - The replicas of a tablet would be spread less evenly over the racks.
    pub fn apply_swaps(&mut self, swaps: &[ReplicaSwap]) -> Result<()> {
        let invalid = |detail: String| Err(Error::invalid_setting("replica swap", detail));
        if self.is_moving() || self.is_splitting() {
            return invalid("tablets are moving; retry when rebalancing has finished".to_owned());
        }
        let mut moves: BTreeMap<KeyspaceId, BTreeMap<TabletId, (NodeId, NodeId)>> = BTreeMap::new();
        for &ReplicaSwap { keyspace, replicas: [one, other] } in swaps {
            for ((tablet, from), (_, to)) in [(one, other), (other, one)] {
                let earlier = moves.entry(keyspace).or_default().insert(tablet, (from, to));
                let obstacle = earlier.map(|_| "the tablet is listed twice");
                if let Some(cause) = obstacle.or(self.move_obstacle(keyspace, tablet, from, to)) {
                    return invalid(format!(
                        "cannot move {tablet} of {keyspace} from {from} to {to}: {cause}"
                    ));
                }
            }
        }
        let mut goals = BTreeMap::new();
        for (id, moves) in moves {
            let goal = self.keyspace(id)?.goal();
            let lists = goal.lists().flat_map(|(tablet, list)| {
                let change = moves.get(&tablet).copied();
                list.iter().map(move |node| match change {
                    Some((from, to)) if from == *node => to,
                    _ => *node,
                })
            });
            let lists = lists.collect();
            let goal = Placement::from_lists(goal.tablets(), goal.replica_count(), lists)?;
            goals.insert(id, Arc::new(goal));
        }
        for (id, goal) in &goals {
            self.keyspace_mut(*id)?.goal = Arc::clone(goal);
        }
        self.epoch.0 += u64::from(self.advance_keyspaces(|id, _| goals.contains_key(&id)));
        Ok(())
    }

    /// Returns why a swap may not move a replica between two nodes, or `None` if it may.
    pub(crate) fn move_obstacle(
        &self,
        keyspace: KeyspaceId,
        tablet: TabletId,
        from: NodeId,
        to: NodeId,
    ) -> Option<&'static str> {
        let Some(keyspace) = self.keyspaces.get(&keyspace).filter(|it| it.has_tablet(tablet))
        else {
            return Some("the tablet does not exist");
        };
        let Some((source, target)) = self.node(from).zip(self.node(to)) else {
            return Some("one of the nodes does not exist");
        };
        let replicas = keyspace.goal.replicas(tablet);
        let count_in = |rack: &str| {
            let nodes = replicas.iter().filter_map(|node| self.node(*node));
            nodes.filter(|node| node.datacenter == source.datacenter && node.rack == rack).count()
        };
        if !replicas.contains(&from) {
            Some("the source is not a replica")
        } else if replicas.contains(&to) {
            Some("the target is already a replica")
        } else if source.weight == 0 || target.weight == 0 {
            Some("one of the nodes is draining")
        } else if source.datacenter != target.datacenter {
            Some("the nodes are in different datacenters")
        } else if source.rack != target.rack && count_in(&target.rack) >= count_in(&source.rack) {
            // Otherwise the two racks at worst exchange their counts, which both may have.
            Some("the target's rack has its share of the replicas")
        } else {
            None
        }
    }
}
