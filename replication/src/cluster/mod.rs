//! The cluster state that all nodes agree on: the nodes, the keyspaces, the replicas of each
//! tablet (a range of the token ring), and the migrations in progress.
//!
//! A [`Cluster`] is a plain value, and applying a [`Command`] to it is deterministic. Nodes
//! therefore only need to agree on a log of commands, the *metadata log*. This module does not
//! implement consensus: the server uses Raft, and the simulator has its own log. While the log is
//! unavailable the state cannot change, but reads and writes continue with the last state that each
//! node has seen.
//!
//! Every change that affects reads or writes increments the [`Epoch`], and each tablet records the
//! epoch in which its replica set last changed. Messages carry the sender's epoch, and a replica
//! rejects those sent before that change.
//!
//! The serde names of these types are a stored JSON format and must not change.
//!
//! # Tablet migration
//!
//! ```text
//! phase      writes go to   reads go to   ends when
//! settled    old            old           the target placement changes
//! copying    old and new    old           each new replica has copied all the data of a
//!                                         majority of the old ones
//! switched   old and new    new           a majority of the old replicas, overall and in each
//!                                         datacenter, reject reads from older epochs
//! settled    new            new
//! ```
//!
//! "Old and new" means that a write must reach its consistency level in both replica sets, as in
//! joint consensus (Ongaro, "Consensus: Bridging Theory and Practice", 2014, section 4.3). A read
//! therefore finds every write acknowledged before it, even if the two coordinators have different
//! epochs.
//!
//! A migration does not wait for old replicas that were removed as dead. They count as rejecting
//! all reads, and data that only they held is lost. `docs/internals/replication.md` explains the
//! condition of each phase. The `exclusion` module moves tablets away from nodes that are down.
//!
//! The tablets of a [`RAFT`] keyspace pass through the same phases, but their Raft groups decide
//! when each ends; see the `consensus` module. The `split` module doubles the tablet count.
//! The `limits` module keeps replicas off small disks. The `versions` module lists the features
//! that depend on the releases of the nodes.

mod command;
mod consensus;
mod delta;
mod encoding;
mod exclusion;
mod extension;
mod features;
mod keyspace;
mod limits;
mod split;
mod swap;
mod tablet;
#[cfg(test)]
mod tests;
mod versions;

pub use command::{Command, Outcome};
pub use consensus::RAFT;
pub(crate) use consensus::{FOUNDING_EPOCH, GROUP};
pub use exclusion::HealingCommand;
pub use features::{ChangeRetention, FeatureCommand};
pub use keyspace::{Keyspace, NAME_BYTES_MAX, RETRY_MS, Settings};
#[doc(hidden)]
pub use limits::ReplicaLimits;
pub use swap::ReplicaSwap;
pub use tablet::{Phase, ReplicaSet, Tablet};
#[doc(hidden)]
pub use versions::{ClusterVersion, Feature};

use crate::base::error::{Error, Result};
use crate::base::ids::{Epoch, KeyspaceId, NodeId};
use crate::placement::NodeSpec;
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

// Former names, kept so that existing programs still compile.
#[doc(hidden)]
pub use self::ReplicaSet as Members;

/// The cluster state: nodes, keyspaces and tablet placement.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
pub struct Cluster {
    /// Incremented by every change that affects reads or writes.
    pub(crate) epoch: Epoch,
    pub(crate) nodes: BTreeMap<NodeId, NodeSpec>,
    /// Copy-on-write: successive states share the keyspaces that did not change.
    pub(crate) keyspaces: BTreeMap<KeyspaceId, Arc<Keyspace>>,
    /// The newest epoch that each node has reported as adopted.
    pub(crate) adopted: BTreeMap<NodeId, Epoch>,
    /// The most recently assigned node id and keyspace id. Ids are never reused.
    pub(crate) last_node: u64,
    pub(crate) last_keyspace: u32,
    /// The nodes for which no rebuild starts. Only [`Cluster::encode`] stores them.
    #[serde(skip)]
    maintenance: BTreeSet<NodeId>,
    /// Only [`Cluster::encode`] stores it.
    #[serde(skip)]
    version: ClusterVersion,
}

impl Cluster {
    /// Returns the epoch of this state.
    pub fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// Returns all nodes, including those that are draining.
    pub fn nodes(&self) -> impl Iterator<Item = &NodeSpec> {
        self.nodes.values()
    }

    /// Returns the node with this id, if it is in the cluster.
    pub fn node(&self, id: NodeId) -> Option<&NodeSpec> {
        self.nodes.get(&id)
    }

    /// Returns the datacenter of a node, or `None` if it is not in the cluster.
    pub(crate) fn datacenter(&self, id: NodeId) -> Option<&str> {
        self.node(id).map(|node| &node.datacenter[..])
    }

    /// Returns the number of racks that `nodes` are in. Removed nodes do not count.
    pub(crate) fn rack_count(&self, nodes: impl Iterator<Item = NodeId>) -> u8 {
        let mut racks = SmallVec::<[_; 3]>::new();
        for node in nodes.filter_map(|id| self.node(id)) {
            if !racks.contains(&(&node.rack, &node.datacenter)) {
                racks.push((&node.rack, &node.datacenter));
            }
        }
        racks.len() as u8
    }

    /// Returns all keyspaces.
    pub fn keyspaces(&self) -> impl Iterator<Item = (KeyspaceId, &Keyspace)> {
        self.keyspaces.iter().map(|(id, keyspace)| (*id, &**keyspace))
    }

    /// Returns the keyspace with this id.
    ///
    /// # Errors
    /// [`Error::NoSuchKeyspace`].
    pub fn keyspace(&self, id: KeyspaceId) -> Result<&Keyspace> {
        let keyspace = self.keyspaces.get(&id).map(Arc::as_ref);
        keyspace.ok_or_else(|| Error::NoSuchKeyspace { name: id.to_string() })
    }

    /// Returns the id of the keyspace with this name.
    ///
    /// # Errors
    /// [`Error::NoSuchKeyspace`].
    pub fn find_keyspace(&self, name: &str) -> Result<KeyspaceId> {
        let entry = self.keyspaces.iter().find(|(_, keyspace)| keyspace.settings.name == name);
        entry.map(|(id, _)| *id).ok_or_else(|| Error::NoSuchKeyspace { name: name.to_owned() })
    }

    /// Returns whether any tablet is migrating.
    pub fn is_moving(&self) -> bool {
        self.keyspaces.values().any(|keyspace| keyspace.moving().next().is_some())
    }

    /// Returns the number of tablets in all keyspaces.
    pub fn tablet_count(&self) -> usize {
        self.keyspaces.values().map(|keyspace| keyspace.tablets.len()).sum()
    }

    /// Returns the number of keyspaces ever created, including dropped ones.
    pub fn created_keyspace_count(&self) -> u32 {
        self.last_keyspace
    }

    /// Returns whether both states have this keyspace, with equal contents.
    pub(crate) fn has_same_keyspace(&self, other: &Cluster, id: KeyspaceId) -> bool {
        let both = self.keyspaces.get(&id).zip(other.keyspaces.get(&id));
        both.is_some_and(|(keyspace, other)| Arc::ptr_eq(keyspace, other) || keyspace == other)
    }

    /// Returns whether this state can be a later one than `earlier`: it has a higher epoch, and no
    /// keyspace has lost a split or changed a setting that is fixed at its creation.
    pub(crate) fn can_follow(&self, earlier: &Cluster) -> bool {
        let keeps_settings = |(id, keyspace): (&KeyspaceId, &Arc<Keyspace>)| {
            earlier.keyspaces.get(id).is_none_or(|old| {
                let (factor, tablets) =
                    (keyspace.settings.factor.clone(), keyspace.settings.tablets);
                keyspace.settings == Settings { factor, tablets, ..old.settings.clone() }
                    && keyspace.first_tablets() == old.first_tablets()
            })
        };
        self.epoch() > earlier.epoch()
            && self.keyspaces.iter().all(keeps_settings)
            && self.keeps_splits_of(earlier)
    }

    /// Encodes the state with a checksum, for storage and for peers that are behind.
    pub fn encode(&self) -> Vec<u8> {
        encoding::encode(&[], self, self.extension())
    }

    /// Decodes the output of [`Cluster::encode`].
    ///
    /// # Errors
    /// [`Error::Malformed`] if the data is corrupt or describes an invalid state.
    pub fn decode(bytes: &[u8]) -> Result<Cluster> {
        let (mut cluster, extension): (Cluster, _) =
            encoding::decode(&[], bytes).map_err(|cause| Error::malformed("cluster", cause))?;
        cluster.set_extension(extension).map_err(|cause| Error::malformed("cluster", cause))?;
        match cluster.keyspaces.iter().find(|(_, keyspace)| !keyspace.is_valid()) {
            Some((id, _)) => {
                Err(Error::malformed("cluster", format!("invalid tablets in keyspace {id}")))
            }
            None => Ok(cluster),
        }
    }
}
