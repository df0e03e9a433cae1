//! The replica set and migration state of one tablet (a range of the token ring).

use crate::base::ids::{Epoch, NodeId};
use crate::base::planted::{Bug, planted};
use serde::{Deserialize, Serialize};

/// The phase of a tablet's migration from one replica set to another.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum Phase {
    /// No migration is in progress.
    Settled,
    /// The new replicas are copying the data. Writes go to both sets, reads to the old one.
    Copying,
    /// The copy is complete. Writes still go to both sets, reads to the new one.
    Switched,
}

/// A tablet's replicas and migration state. The first node of each list is the primary.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Tablet {
    pub(super) phase: Phase,
    /// The current replicas, or the old ones during a migration.
    pub(super) old: Vec<NodeId>,
    /// The replicas after the migration. Empty if the tablet is settled.
    pub(super) new: Vec<NodeId>,
    /// The new replicas that have finished copying.
    pub(super) copied: Vec<NodeId>,
    /// The epoch in which the phase or the replica set last changed.
    pub(super) since: Epoch,
}

/// The replicas that serve a tablet's reads and writes (Dynamo's preference list).
///
/// During a migration there are two sets, and a write must reach its consistency level in both.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct ReplicaSet<'a> {
    /// The replicas that count towards a read's consistency level.
    pub read: &'a [NodeId],
    /// The sets in which a write must reach its consistency level. The second is empty unless the
    /// tablet is migrating.
    pub write: [&'a [NodeId]; 2],
    /// The epoch in which the sets last changed. Replicas reject messages from older epochs.
    pub since: Epoch,
}

impl Tablet {
    pub(super) fn settled(replicas: Vec<NodeId>, since: Epoch) -> Tablet {
        let (new, copied) = (Vec::new(), Vec::new());
        Tablet { phase: Phase::Settled, old: replicas, new, copied, since }
    }

    /// Returns whether the tablet satisfies the invariants that commands maintain. Used to validate
    /// decoded data.
    pub(super) fn is_valid(&self) -> bool {
        let is_distinct =
            |list: &[NodeId]| (1..list.len()).all(|index| !list[..index].contains(&list[index]));
        !self.old.is_empty()
            && self.new.is_empty() == (self.phase == Phase::Settled)
            && is_distinct(&self.old)
            && is_distinct(&self.new)
    }

    /// Returns the migration phase.
    pub fn phase(&self) -> Phase {
        self.phase
    }

    /// Returns the replicas that currently serve reads and writes.
    #[inline]
    pub fn members(&self) -> ReplicaSet<'_> {
        let (old, new) = (&self.old[..], &self.new[..]);
        let (read, write) = match self.phase {
            Phase::Settled => (old, [old, &[][..]]),
            Phase::Copying if planted(Bug::NewReplicasNotWritten) => (old, [old, &[][..]]),
            Phase::Copying => (old, [old, new]),
            Phase::Switched => (new, [old, new]),
        };
        ReplicaSet { read, write, since: self.since }
    }

    /// Returns the replicas in the new set that still have to copy the tablet.
    ///
    /// A replica that is in both sets normally need not copy. It must if so many replicas leave
    /// that a new majority, overall or within a datacenter, could miss a write that an old majority
    /// acknowledged. A single departing replica never causes that.
    pub fn copying(&self) -> impl Iterator<Item = NodeId> + '_ {
        let majority = |set: &[NodeId]| set.len() / 2 + 1;
        let leaving_count = self.old.iter().filter(|node| !self.new.contains(node)).count();
        let quorums_overlap =
            leaving_count < 2 && majority(&self.old) + majority(&self.new) > self.old.len();
        let is_copying = self.phase == Phase::Copying;
        let must_copy = move |node: &&NodeId| {
            is_copying
                && !(quorums_overlap && self.old.contains(node))
                && !self.copied.contains(node)
        };
        self.new.iter().filter(must_copy).copied()
    }

    /// Returns the nodes that hold all or part of the data, in the current order. A new placement
    /// can keep them at no copying cost.
    pub(super) fn holders(&self) -> Vec<NodeId> {
        match self.phase {
            Phase::Settled | Phase::Copying => self.members().all().collect(),
            // The old replicas are about to drop the tablet.
            Phase::Switched => self.new.clone(),
        }
    }

    /// Returns the replicas to copy from: all old ones. A copy is complete once it includes a
    /// majority of them.
    pub fn sources(&self) -> &[NodeId] {
        &self.old
    }
}

impl<'a> ReplicaSet<'a> {
    /// Returns every replica that receives writes, without duplicates.
    pub fn all(&self) -> impl Iterator<Item = NodeId> + use<'a> {
        let [old, new] = self.write;
        old.iter().chain(new.iter().filter(|node| !old.contains(node))).copied()
    }

    /// Returns whether any replica that receives writes matches. It may be tested twice.
    #[inline(always)]
    pub(crate) fn any(&self, matches: impl Fn(NodeId) -> bool) -> bool {
        self.write.iter().any(|set| set.iter().any(|node| matches(*node)))
    }

    /// Returns whether `node` receives writes.
    #[inline]
    pub fn contains(&self, node: NodeId) -> bool {
        self.any(|replica| replica == node)
    }

    /// Returns the one or two sets in which a write must reach its consistency level.
    pub fn write_sets(&self) -> impl Iterator<Item = &'a [NodeId]> + use<'a> {
        self.write.into_iter().filter(|set| !set.is_empty())
    }
}
