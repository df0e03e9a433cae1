//! Excludes dead nodes from the placement, so that their replicas are rebuilt on other nodes.
//!
//! An *excluded* node stays a member and keeps its weight, but the target placement of a keyspace
//! treats it as drained. Its tablets migrate as usual, so a majority of their replicas must be
//! live, and a wrong exclusion loses nothing. The [`healing`](crate::healing) module decides when a
//! node is excluded and when it is readmitted.
//!
//! Versions up to 0.2.0 would derive other states from the same commands. Exclusions and nodes in
//! maintenance are therefore stored in the [`extension`](super::extension).

use super::{Cluster, Keyspace, Tablet};
use crate::base::error::{Error, Result};
use crate::base::ids::{KeyspaceId, NodeId};
use crate::placement::{NodeSpec, ReplicationFactor, Spread};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// A change of the exclusions: one entry of the metadata log.
///
/// The variant and field names are part of the stored JSON format.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub enum HealingCommand {
    /// Excludes and readmits nodes. An exclusion is skipped if the node is in maintenance, or if
    /// the keyspace does not fit on the other nodes.
    Exclude {
        /// The nodes to exclude, each from one keyspace.
        excluded: Vec<(KeyspaceId, NodeId)>,
        /// The nodes to readmit to all keyspaces.
        readmitted: Vec<NodeId>,
    },
    /// Changes a replication factor, and keeps only replicas on live nodes.
    SetFactor {
        /// The keyspace to change.
        keyspace: KeyspaceId,
        /// The new replication factor.
        factor: ReplicationFactor,
        /// The nodes to exclude from the keyspace.
        down: BTreeSet<NodeId>,
    },
    /// Starts or ends the maintenance of a node, during which no rebuild starts for it.
    SetMaintenance {
        /// The node.
        node: NodeId,
        /// Whether the maintenance starts.
        is_on: bool,
    },
}

/// Returns `nodes` with weight 0 for those in `excluded`.
pub(super) fn without(nodes: &[NodeSpec], excluded: &BTreeSet<NodeId>) -> Vec<NodeSpec> {
    let weight = |node: &NodeSpec| if excluded.contains(&node.id) { 0 } else { node.weight };
    nodes.iter().map(|node| NodeSpec { weight: weight(node), ..node.clone() }).collect()
}

/// Returns as many of `candidates` as `is_allowed` accepts together, preferring the first ones.
pub(super) fn take_allowed(
    candidates: impl IntoIterator<Item = NodeId>,
    is_allowed: impl Fn(&BTreeSet<NodeId>) -> bool,
) -> BTreeSet<NodeId> {
    let mut taken = BTreeSet::new();
    for node in candidates {
        taken.insert(node);
        if !is_allowed(&taken) {
            taken.remove(&node);
        }
    }
    taken
}

impl Keyspace {
    /// Returns the nodes that the target placement avoids because they are down.
    pub fn excluded(&self) -> &BTreeSet<NodeId> {
        &self.excluded
    }

    /// Returns the number of the tablet's current replicas that are neither excluded nor removed.
    pub(super) fn live_count(&self, tablet: &Tablet, is_member: impl Fn(NodeId) -> bool) -> usize {
        tablet.old.iter().filter(|it| is_member(**it) && !self.excluded.contains(it)).count()
    }

    /// Returns whether a migration of `tablet` would have to wait for an excluded replica, because
    /// the others are no majority, overall or in a datacenter that has at least 3 replicas.
    ///
    /// A datacenter with fewer replicas has no majority without any of them, so migrations do not
    /// wait for one there. `datacenter` returns `None` for a removed node.
    pub(crate) fn awaits_excluded<'a>(
        &self,
        tablet: &Tablet,
        datacenter: impl Fn(NodeId) -> Option<&'a str>,
    ) -> bool {
        let is_member = |node| datacenter(node).is_some();
        tablet.old.iter().filter(|node| self.excluded.contains(node)).any(|node| {
            let local = || tablet.old.iter().filter(|it| datacenter(**it) == datacenter(*node));
            let local_count = local().count();
            let excluded_count = local().filter(|it| self.excluded.contains(it)).count();
            2 * self.live_count(tablet, is_member) <= tablet.old.len()
                || local_count >= 3 && 2 * excluded_count >= local_count
        })
    }
}

impl Cluster {
    /// Returns the nodes that are excluded from any keyspace.
    pub fn excluded(&self) -> BTreeSet<NodeId> {
        self.keyspaces.values().flat_map(|keyspace| keyspace.excluded.iter().copied()).collect()
    }

    /// Returns the nodes in maintenance.
    pub fn maintenance(&self) -> &BTreeSet<NodeId> {
        &self.maintenance
    }

    /// Applies a command. Every node that applies it must run a version later than 0.2.0.
    ///
    /// # Errors
    /// As for [`Cluster::apply`]. After an error the state is unchanged.
    pub fn apply_healing(&mut self, command: &HealingCommand) -> Result<()> {
        let (mut next, nodes) = (self.clone(), self.node_list());
        match command {
            HealingCommand::Exclude { excluded, readmitted } => {
                for (id, keyspace) in &mut next.keyspaces {
                    let added = excluded.iter().filter(|it| it.0 == *id).map(|it| it.1);
                    let added = added.filter(|node| !self.maintenance.contains(node));
                    let kept = keyspace.excluded.iter().filter(|node| !readmitted.contains(node));
                    let nodes_to_exclude = kept.copied().chain(added).collect();
                    if keyspace.excluded != nodes_to_exclude {
                        let keyspace = Keyspace::make_mut(keyspace);
                        keyspace.excluded = nodes_to_exclude;
                        keyspace.update_goal(&nodes)?;
                    }
                }
            }
            HealingCommand::SetFactor { keyspace: id, factor, down } => {
                Spread::of(&without(&nodes, down), factor)?;
                next.keyspace_mut(*id)?.excluded.extend(down);
                next.keyspace_mut(*id)?.set_factor(factor, &nodes)?;
            }
            HealingCommand::SetMaintenance { node, is_on } => {
                self.node(*node).ok_or(Error::NoSuchNode { node: *node })?;
                match is_on {
                    true => next.maintenance.insert(*node),
                    false => next.maintenance.remove(node),
                };
            }
        }
        if next != *self {
            next.advance_keyspaces(|_, _| true);
            next.epoch.0 += 1;
            *self = next;
        }
        Ok(())
    }

    /// Returns the excluded nodes that a new keyspace can avoid without a worse spread.
    pub(super) fn inherit_exclusions(&self, factor: &ReplicationFactor) -> BTreeSet<NodeId> {
        let nodes = self.node_list();
        let spread = |excluded: &_| Spread::of(&without(&nodes, excluded), factor).ok();
        take_allowed(self.excluded(), |excluded| {
            let both = spread(excluded).zip(spread(&BTreeSet::new()));
            both.is_some_and(|(after, before)| after.is_within(&before))
        })
    }

    /// Returns the spread of a keyspace's replicas without `excluded`, or `None` if it would not
    /// fit.
    pub(crate) fn spread(&self, of: &Keyspace, excluded: &BTreeSet<NodeId>) -> Option<Spread> {
        Spread::of(&without(&self.node_list(), excluded), &of.settings.factor).ok()
    }
}
