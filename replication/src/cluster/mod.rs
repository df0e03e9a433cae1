//! Floor 3: the cluster as all nodes agree on it: who is in it, which keyspaces there are, who holds which tablet, and what is on the move.
//!
//! A [`Cluster`] is a value. A [`Command`] makes the next one out of it, the same on every node, so that a log of commands is all that must be agreed on. Who agrees is not
//! known here: the simulator has a log of its own, the server a Raft group. Losing it stops changes, not reads and writes, which go on under the last state that a node has seen.
//!
//! Each state that concerns reads or writes has a new [`Epoch`], and each tablet knows since which epoch its members are what they are. Messages carry the epoch of their
//! sender; a replica refuses those from before.
//!
//! # How a tablet moves
//!
//! ```text
//!             write to        read from    ends when
//! settled     old             old          the goal is another one
//! copying     old and new     old          each new member has everything that a majority of the old ones held
//! switched    old and new     new          a majority of the old ones, in each datacenter, refuse who still reads from them
//! settled     new             new
//! ```
//!
//! "Write to old and new" means that the consistency level must be reached in both sets, as in joint consensus (Ongaro, "Consensus: Bridging Theory and Practice", 2014, 4.3): so every read finds every
//! write that was acknowledged before, whatever the two coordinators know. Old members that were removed as dead are waited for by nobody: they refuse every reader, and what only they held is lost. Why each step waits for just that is in PROTOCOL.md.

mod command;
mod delta;
mod keyspace;
mod tablet;
#[cfg(test)]
mod tests;

pub use command::{Command, Outcome};
pub use keyspace::{Keyspace, NAME_BYTES_MAX, RETRY_MS, Settings};
pub use tablet::{Members, Phase, Tablet};

use crate::base::error::{Error, Result};
use crate::base::ids::{Epoch, KeyspaceId, NodeId};
use crate::placement::Node;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;
use xxhash_rust::xxh3::xxh3_64;

/// What all nodes agree on.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
pub struct Cluster {
    /// Rises with every change that reads or writes must know.
    pub(crate) epoch: Epoch,
    pub(crate) nodes: BTreeMap<NodeId, Node>,
    /// Copy-on-write: successive states share the keyspaces that did not change.
    pub(crate) keyspaces: BTreeMap<KeyspaceId, Arc<Keyspace>>,
    /// By node the newest epoch that it works under, as far as it has said so.
    pub(crate) adopted: BTreeMap<NodeId, Epoch>,
    /// Given out last; none is given out twice.
    pub(crate) last_node: u64,
    pub(crate) last_keyspace: u32,
}

impl Cluster {
    /// The number of this state.
    pub fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// All nodes, those that drain included.
    pub fn nodes(&self) -> impl Iterator<Item = &Node> {
        self.nodes.values()
    }

    /// A node, if it is in the cluster.
    pub fn node(&self, id: NodeId) -> Option<&Node> {
        self.nodes.get(&id)
    }

    /// All keyspaces.
    pub fn keyspaces(&self) -> impl Iterator<Item = (KeyspaceId, &Keyspace)> {
        self.keyspaces.iter().map(|(id, keyspace)| (*id, &**keyspace))
    }

    /// A keyspace.
    ///
    /// # Errors
    /// [`Error::NoSuchKeyspace`].
    pub fn keyspace(&self, id: KeyspaceId) -> Result<&Keyspace> {
        let keyspace = self.keyspaces.get(&id).map(Arc::as_ref);
        keyspace.ok_or_else(|| Error::NoSuchKeyspace { name: id.to_string() })
    }

    /// The keyspace of this name.
    ///
    /// # Errors
    /// [`Error::NoSuchKeyspace`].
    pub fn find_keyspace(&self, name: &str) -> Result<KeyspaceId> {
        let found = self.keyspaces.iter().find(|(_, keyspace)| keyspace.settings.name == name);
        found.map(|(id, _)| *id).ok_or_else(|| Error::NoSuchKeyspace { name: name.to_owned() })
    }

    /// True if any tablet is on the move.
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
        both.is_some_and(|(own, other)| Arc::ptr_eq(own, other) || own == other)
    }

    /// As bytes, for peers that are behind. The last 8 are a checksum: a node that believed a flipped bit could drop a keyspace for it.
    pub fn encode(&self) -> Vec<u8> {
        let bytes = postcard::to_allocvec(self);
        let mut bytes = bytes.expect("a cluster has nothing that cannot be encoded");
        let checksum = xxh3_64(&bytes);
        bytes.extend_from_slice(&checksum.to_le_bytes());
        bytes
    }

    /// From [`Cluster::encode`].
    ///
    /// # Errors
    /// [`Error::Malformed`].
    pub fn decode(bytes: &[u8]) -> Result<Cluster> {
        let body = bytes.split_last_chunk::<8>();
        let body = body.filter(|(body, checksum)| xxh3_64(body).to_le_bytes() == **checksum);
        let Some((body, _)) = body else {
            return Err(Error::malformed("cluster", "the checksum does not match"));
        };
        let cluster: Cluster = postcard::from_bytes(body)
            .map_err(|error| Error::malformed("cluster", error.to_string()))?;
        match cluster.keyspaces.iter().find(|(_, keyspace)| !keyspace.is_sound()) {
            Some((id, _)) => Err(Error::malformed("cluster", format!("the tablets of {id}"))),
            None => Ok(cluster),
        }
    }
}
