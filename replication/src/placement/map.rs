//! The [`Placement`] type, which maps each tablet to its ordered list of replicas.
//!
//! The lists are stored in one flat vector with `replica_count` ids per tablet, so a lookup is one
//! multiplication and returns a slice.
//!
//! Invariants:
//! 1. Every tablet has the same number of replicas, at least 1.
//! 2. No list contains a node twice.
//!
//! A placement does not record the weights and zones that it was computed from.

use super::zones::REPLICA_COUNT_MAX;
use crate::base::error::{Error, Result};
use crate::base::ids::{NodeId, TabletId};
use crate::base::token::Tablets;
use serde::{Deserialize, Serialize};

/// The ordered list of replicas for each tablet of a keyspace.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(try_from = "Lists", into = "Lists")]
pub struct Placement {
    tablets: Tablets,
    replica_count: u16,
    replicas: Vec<NodeId>,
}

/// The serde representation of a [`Placement`]. Deserializing through it validates the invariants.
#[derive(Deserialize, Serialize)]
struct Lists(Tablets, u16, Vec<NodeId>);

impl TryFrom<Lists> for Placement {
    type Error = crate::base::error::Error;

    fn try_from(Lists(tablets, replica_count, replicas): Lists) -> Result<Placement> {
        Placement::from_lists(tablets, replica_count, replicas)
    }
}

impl From<Placement> for Lists {
    fn from(placement: Placement) -> Lists {
        Lists(placement.tablets, placement.replica_count, placement.replicas)
    }
}

impl Placement {
    /// Creates a placement from concatenated lists of `replica_count` ids per tablet.
    ///
    /// # Errors
    /// [`Error::InvalidSetting`] if `replica_count` is 0 or above [`REPLICA_COUNT_MAX`], if the
    /// number of ids is wrong, or if a list contains a node twice.
    pub fn from_lists(
        tablets: Tablets,
        replica_count: u16,
        replicas: Vec<NodeId>,
    ) -> Result<Placement> {
        let invalid = |detail: String| Err(Error::invalid_setting("placement", detail));
        if replica_count == 0 || replica_count > REPLICA_COUNT_MAX {
            return invalid(format!(
                "must have 1 to {REPLICA_COUNT_MAX} replicas per tablet, got {replica_count}"
            ));
        }
        let expected = u64::from(tablets.count()) * u64::from(replica_count);
        if replicas.len() as u64 != expected {
            return invalid(format!("expected {expected} node ids, got {}", replicas.len()));
        }
        for (tablet, list) in replicas.chunks_exact(usize::from(replica_count)).enumerate() {
            let is_duplicate = |index: &usize| list[..*index].contains(&list[*index]);
            if let Some(index) = (1..list.len()).find(is_duplicate) {
                return invalid(format!(
                    "node {} appears twice in the list of t{tablet}",
                    list[index].0
                ));
            }
        }
        Ok(Placement { tablets, replica_count, replicas })
    }

    /// Returns the placement in which both halves of each tablet have its list.
    pub(crate) fn doubled(&self) -> Option<Placement> {
        let replicas = self.lists().flat_map(|(_, list)| [list, list]).flatten().copied().collect();
        Some(Placement { tablets: self.tablets.doubled()?, replicas, ..*self })
    }

    /// Returns the division of the token ring into tablets.
    pub fn tablets(&self) -> Tablets {
        self.tablets
    }

    /// Returns the number of replicas per tablet, across all datacenters.
    pub fn replica_count(&self) -> u16 {
        self.replica_count
    }

    /// Returns the replicas of `tablet`, primary first.
    ///
    /// # Panics
    /// If the tablet does not exist.
    #[inline]
    pub fn replicas(&self, tablet: TabletId) -> &[NodeId] {
        let width = usize::from(self.replica_count);
        let first = tablet.0 as usize * width;
        &self.replicas[first..first + width]
    }

    /// Returns the tablets that `node` holds in ring order, each with the node's position in its
    /// list (0 is the primary).
    ///
    /// # Cost
    /// Scans all lists.
    pub fn tablets_of(&self, node: NodeId) -> impl Iterator<Item = (TabletId, usize)> + '_ {
        self.lists().filter_map(move |(tablet, list)| {
            Some((tablet, list.iter().position(|&holder| holder == node)?))
        })
    }

    /// Returns each tablet with its replicas.
    pub fn lists(&self) -> impl Iterator<Item = (TabletId, &[NodeId])> + '_ {
        self.tablets.all().zip(self.replicas.chunks_exact(usize::from(self.replica_count)))
    }

    /// Returns the nodes that hold at least one tablet, sorted by id.
    pub fn nodes(&self) -> Vec<NodeId> {
        let mut nodes = self.replicas.clone();
        nodes.sort_unstable();
        nodes.dedup();
        nodes
    }

    /// Returns the replica lists in the form that [`place`](super::place) takes as the current
    /// placement.
    pub fn holders(&self) -> Vec<&[NodeId]> {
        self.lists().map(|(_, list)| list).collect()
    }
}
