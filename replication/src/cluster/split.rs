//! Tablet splits: a keyspace doubles its tablet count until it has reached a *target*.
//!
//! Invariants:
//! 1. The count doubles only while every tablet is settled on its goal. A target never delays a
//!    move, except for the reports of invariant 3.
//! 2. Both halves of a tablet have its replicas, and the epoch of the doubling as their `since`.
//! 3. A half that is a Raft group neither moves nor splits until it has reported that it exists.
//! 4. The count never falls, so a [`RangeId`](crate::base::ids::RangeId) keeps its meaning.
//!
//! `docs/internals/splits.md` explains the design.

use super::keyspace::same_nodes;
use super::{Cluster, Keyspace, RAFT, Settings, Tablet};
use crate::base::error::{Error, Result};
use crate::base::ids::{Epoch, TabletId};
use crate::base::planted::{Bug, planted};
use crate::base::token::{Ranges, TABLET_COUNT_MAX, Tablets};
use crate::placement::NodeSpec;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// A tablet of the quorum engine has this many Merkle leaves, and no split may divide a leaf that a
/// replica still stores.
const QUORUM_GROWTH_MAX: u32 = 4096;

/// The past and pending splits of a keyspace. This is a stored format.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub(super) struct Splits {
    /// The epoch of each doubling, in ascending order. Several can share an epoch.
    epochs: Vec<Epoch>,
    /// The count to reach, which is above the current one.
    pub(super) target: Option<Tablets>,
    /// Whether only an operator starts a split.
    pub(super) is_fixed: bool,
    /// Whether the goal was balanced at a lower count, and is recomputed after the last doubling.
    /// A goal that an operator has stopped is not.
    pub(super) has_coarse_goal: bool,
}

impl Splits {
    /// Returns whether decoded splits suit a keyspace with `settings` in a state of `epoch`.
    pub(super) fn is_valid(&self, settings: &Settings, epoch: Epoch) -> bool {
        let (tablets, depth) = (settings.tablets, self.epochs.len());
        depth <= tablets.count().ilog2() as usize
            && self.target.unwrap_or(tablets) <= settings.tablets_max(tablets.halved(depth))
            && self.epochs.is_sorted()
            && self.epochs.iter().all(|it| (Epoch(1)..=epoch).contains(it))
            && self.target.is_none_or(|target| target > tablets)
    }

    pub(super) fn without_target(&self) -> Splits {
        Splits { target: None, has_coarse_goal: false, ..self.clone() }
    }
}

impl Settings {
    /// Returns whether the engine supports splits. `local` and custom engines do not.
    pub fn can_split(&self) -> bool {
        matches!(&self.engine[..], "quorum" | "sloppy-quorum" | RAFT)
    }

    fn tablets_max(&self, first: Tablets) -> Tablets {
        let count = match self.can_split() {
            true if self.uses_consensus() => TABLET_COUNT_MAX,
            true => TABLET_COUNT_MAX.min(first.count() * QUORUM_GROWTH_MAX),
            false => first.count(),
        };
        Tablets::new(count).expect("it is a power of two within the limit")
    }
}

impl Keyspace {
    /// Returns the tablets with which the keyspace was created.
    #[inline]
    pub fn first_tablets(&self) -> Tablets {
        self.settings.tablets.halved(self.splits.epochs.len())
    }

    /// Returns the tablets that the keyspace has once all pending splits are done.
    pub fn target_tablets(&self) -> Tablets {
        self.splits.target.unwrap_or(self.settings.tablets)
    }

    /// Returns the largest count to which the engine can split this keyspace.
    pub(crate) fn tablets_max(&self) -> Tablets {
        self.settings.tablets_max(self.first_tablets())
    }

    /// Returns whether the keyspace splits without a command from an operator.
    pub fn splits_automatically(&self) -> bool {
        !self.splits.is_fixed && self.settings.can_split()
    }

    /// Returns whether a split is in progress, or waits for moves.
    pub fn is_splitting(&self) -> bool {
        self.splits.target.is_some() || self.splits_left() > 0
    }

    /// Returns the epoch in which the count became `to`, or `None` for the first count and for a
    /// future one.
    pub(crate) fn split_epoch(&self, to: Tablets) -> Option<Epoch> {
        let index = to.count().ilog2().checked_sub(self.first_tablets().count().ilog2() + 1)?;
        self.splits.epochs.get(index as usize).copied()
    }

    /// Returns whether the tablet is half of a Raft group, and has not reported that it exists.
    pub(crate) fn awaits_split(&self, id: TabletId) -> bool {
        self.splits.epochs.last() == Some(&self.tablet(id).since) && self.settings.uses_consensus()
    }

    /// Returns the numbering of the keyspace's tablets at all counts.
    #[inline]
    pub(crate) fn ranges(&self) -> Ranges {
        Ranges { first: self.first_tablets() }
    }

    /// Replaces the target. The current count cancels the doublings that have not begun.
    pub(super) fn set_target(&mut self, target: Tablets) -> Result<()> {
        let Settings { name, engine, tablets, .. } = &self.settings;
        let detail = if target < *tablets {
            format!(
                "merging tablets is not supported: keyspace {name:?} has {}; to get fewer, import \
                 or restore its data into a new keyspace",
                tablets.count()
            )
        } else if !self.settings.can_split() {
            format!("keyspace {name:?} uses the engine {engine:?}, which cannot split tablets")
        } else if target > self.tablets_max() {
            format!(
                "keyspace {name:?} can have at most {} tablets, {QUORUM_GROWTH_MAX} times its \
                 first count; restore a backup into a new keyspace to split it further",
                self.tablets_max().count()
            )
        } else {
            self.splits.target = (target > *tablets).then_some(target);
            return Ok(());
        };
        Err(Error::invalid_setting("tablets", detail))
    }

    /// Takes the next step of a split if it can, and returns whether it did.
    pub(super) fn advance_split(
        &mut self,
        nodes: impl Fn() -> Vec<NodeSpec>,
        next_epoch: Epoch,
    ) -> bool {
        if self.splits.target.is_none() {
            // After an error the coarse goal stays, which is valid.
            return std::mem::take(&mut self.splits.has_coarse_goal)
                && self.update_goal(&nodes()).is_ok();
        }
        let is_moving = self.count_moves_left() > 0 && !planted(Bug::SplitDuringMove);
        if is_moving || self.awaits_any_group() {
            return false;
        }
        self.splits.has_coarse_goal = self.splits.has_coarse_goal || self.is_balanced(&nodes());
        let goal = self.goal.doubled().expect("the target is above the count");
        self.tablets =
            goal.lists().map(|(_, list)| Tablet::settled(list.to_vec(), next_epoch)).collect();
        self.settings.tablets = goal.tablets();
        self.splits.target.take_if(|target| *target == goal.tablets());
        self.splits.epochs.push(next_epoch);
        self.goal = Arc::new(goal);
        true
    }

    /// Returns whether a recomputed goal would move no replica.
    fn is_balanced(&self, nodes: &[NodeSpec]) -> bool {
        let mut placed = self.clone();
        placed.update_goal(nodes).is_ok()
            && self.goal.lists().all(|(id, list)| same_nodes(list, placed.goal.replicas(id)))
    }
}

impl Cluster {
    /// Returns whether any keyspace [is splitting](Keyspace::is_splitting).
    pub fn is_splitting(&self) -> bool {
        self.keyspaces.values().any(|keyspace| keyspace.is_splitting())
    }

    /// Returns whether this state has every split of `earlier`, in the keyspaces that both have.
    /// A later state lacks one only if the metadata was recovered from before that split.
    pub fn keeps_splits_of(&self, earlier: &Cluster) -> bool {
        self.keyspaces.iter().all(|(id, keyspace)| {
            let old = earlier.keyspaces.get(id);
            old.is_none_or(|old| keyspace.splits.epochs.starts_with(&old.splits.epochs))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::KeyspaceId;
    use crate::cluster::{Command, FeatureCommand, RETRY_MS};
    use crate::placement::ReplicationFactor;
    use crate::version::Conflict;

    const ID: KeyspaceId = KeyspaceId(1);

    fn tablets(count: u32) -> Tablets {
        Tablets::new(count).unwrap()
    }

    /// Returns a state of epoch 3, whose keyspace was created with `first` tablets and has `count`.
    fn cluster_of(first: u32, count: u32) -> Cluster {
        let (mut cluster, name) = (Cluster::default(), || "quorum".to_owned());
        cluster.apply(&Command::AddNode { weight: 1, datacenter: name(), rack: name() }).unwrap();
        let settings = Settings {
            name: name(),
            engine: name(),
            factor: ReplicationFactor::Total(1),
            tablets: tablets(first),
            conflict: Conflict::Siblings,
            retry_ms: RETRY_MS,
        };
        cluster.apply(&Command::CreateKeyspace(settings)).unwrap();
        assert_eq!(cluster.extension(), None, "earlier releases must be able to read it");
        cluster
            .apply_feature(&FeatureCommand::SetTablets {
                id: ID,
                count: tablets(count),
                is_fixed: None,
            })
            .unwrap();
        cluster
    }

    #[test]
    fn later_state_changes_the_count_only_by_splits() {
        let follows = |first, count| {
            Cluster { epoch: Epoch(9), ..cluster_of(first, count) }.can_follow(&cluster_of(2, 4))
        };
        assert!(follows(2, 4) && follows(2, 16));
        assert!(!follows(2, 2) && !follows(4, 4) && !follows(4, 8));
    }

    #[test]
    fn splits_have_a_stable_encoding_which_is_validated() {
        let splits = |epochs: &[u64], target: Option<u32>| Splits {
            epochs: epochs.iter().copied().map(Epoch).collect(),
            target: target.map(tablets),
            is_fixed: true,
            has_coarse_goal: false,
        };
        assert_eq!(
            postcard::to_allocvec(&splits(&[2, 3], Some(8))).unwrap(),
            [2, 2, 3, 1, 8, 1, 0]
        );
        let decodes = |epochs: &[u64], target| {
            let mut cluster = cluster_of(4, 4);
            cluster.keyspace_mut(ID).unwrap().splits = splits(epochs, target);
            Cluster::decode(&cluster.encode()).is_ok()
        };
        assert!(decodes(&[2, 3], Some(8)));
        assert!(!decodes(&[], Some(4)) && !decodes(&[2, 3], Some(8192)));
        for epochs in [&[3, 2][..], &[4], &[0], &[3; 3], &[3; 40]] {
            assert!(!decodes(epochs, None), "{epochs:?}");
        }
    }
}
