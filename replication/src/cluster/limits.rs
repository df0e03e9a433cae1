//! Limits on the replicas of nodes whose disks are too small for their weight.
//!
//! A limit applies to one node in one keyspace, and leaves the node's weight unchanged. It is
//! stored as a fraction of the keyspace's tablets, so it also holds after a split. The
//! [`SpacePolicy`](crate::balance::SpacePolicy) sets and lifts the limits.

use super::{Cluster, Keyspace};
use crate::base::error::Result;
use crate::base::ids::{KeyspaceId, NodeId};
use crate::placement::Limits;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// A fraction has this many binary places, which is enough for the highest tablet count.
const FRACTION_BITS: u32 = 20;

/// The limits of one keyspace. This is a stored format.
// The entries of the metadata log cannot decode a JSON map with numeric keys.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub struct ReplicaLimits(BTreeSet<(NodeId, u32)>);

impl ReplicaLimits {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Limits `node` to `count` replicas of `tablet_count` tablets.
    pub(crate) fn set(&mut self, node: NodeId, count: u32, tablet_count: u32) {
        let fraction = (u64::from(count) << FRACTION_BITS).div_ceil(tablet_count.into());
        self.retain(|other| other != node);
        self.0.insert((node, fraction as u32));
    }

    pub(crate) fn retain(&mut self, keeps: impl Fn(NodeId) -> bool) {
        self.0.retain(|(node, _)| keeps(*node));
    }

    pub(super) fn counts(&self, tablet_count: u32) -> Limits {
        let count = |fraction| (u64::from(fraction) * u64::from(tablet_count)) >> FRACTION_BITS;
        self.0.iter().map(|(node, fraction)| (*node, count(*fraction) as u32)).collect()
    }
}

impl Keyspace {
    pub(crate) fn limits(&self) -> &ReplicaLimits {
        &self.limits
    }

    /// Returns whether the target placement gives a node more replicas than its limit.
    pub(crate) fn exceeds_limits(&self) -> bool {
        self.limits.counts(self.goal.tablets().count()).into_iter().any(|(node, limit)| {
            self.goal.lists().filter(|(_, list)| list.contains(&node)).count() > limit as usize
        })
    }
}

impl Cluster {
    /// Returns whether the free space of `node` limits its replicas in any keyspace.
    pub fn is_limited(&self, node: NodeId) -> bool {
        self.keyspaces.values().any(|keyspace| keyspace.limits.0.iter().any(|it| it.0 == node))
    }

    /// Replaces the limits of some keyspaces, and starts the moves. Skips dropped keyspaces.
    pub(super) fn set_limits(&mut self, limits: &[(KeyspaceId, ReplicaLimits)]) -> Result<()> {
        let nodes = self.node_list();
        for (id, limits) in limits {
            if let Some(keyspace) = self.keyspaces.get_mut(id).map(Keyspace::make_mut) {
                keyspace.limits = limits.clone();
                keyspace.update_goal(&nodes)?;
            }
        }
        self.advance_keyspaces(|id, _| limits.iter().any(|it| it.0 == id));
        Ok(())
    }
}
