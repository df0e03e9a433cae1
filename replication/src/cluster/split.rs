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
use crate::base::token::{Ranges, Tablets};
use crate::placement::NodeSpec;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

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
    /// Returns whether decoded splits suit a keyspace with `tablets` in a state of `epoch`.
    pub(super) fn is_valid(&self, tablets: Tablets, epoch: Epoch) -> bool {
        self.epochs.len() <= tablets.count().ilog2() as usize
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
}

impl Keyspace {
    /// Returns the tablets with which the keyspace was created.
    #[inline]
    pub fn first_tablets(&self) -> Tablets {
        self.settings.tablets.halved(self.splits.epochs.len())
    }

    /// Returns the tablets in an earlier epoch, or the current ones for a later epoch.
    pub fn tablets_at(&self, epoch: Epoch) -> Tablets {
        self.settings.tablets.halved(self.splits.epochs.iter().filter(|it| **it > epoch).count())
    }

    /// Returns the tablets that the keyspace has once all pending splits are done.
    pub fn target_tablets(&self) -> Tablets {
        self.splits.target.unwrap_or(self.settings.tablets)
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
            format!("merging tablets is not supported: keyspace {name:?} has {}", tablets.count())
        } else if !self.settings.can_split() {
            format!("keyspace {name:?} uses the engine {engine:?}, which cannot split tablets")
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
