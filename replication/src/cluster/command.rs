//! The commands that change the cluster state, and the code that applies them.
//!
//! [`Cluster::apply`] is atomic: it either applies the whole command, or returns an error and
//! changes nothing. Duplicate or late progress reports are harmless, so a node can always resend
//! them.

use super::keyspace::{Keyspace, Settings};
use super::{Cluster, GROUP, Phase};
use crate::base::error::{Error, Result};
use crate::base::ids::{Epoch, KeyspaceId, NodeId, TabletId};
use crate::placement::{NodeSpec, ReplicationFactor, WEIGHT_MAX};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// A change to the cluster state: one entry of the metadata log.
///
/// The variant and field names are part of the stored JSON format.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub enum Command {
    /// Adds a node and assigns it a new id. A node that lost its data must join as a new node.
    AddNode {
        /// The node's share of the data relative to other nodes, at most [`WEIGHT_MAX`].
        weight: u32,
        /// The node's datacenter.
        datacenter: String,
        /// The node's rack within that datacenter.
        rack: String,
    },
    /// Changes a node's weight, datacenter or rack. Weight 0 drains the node.
    ChangeNode(NodeSpec),
    /// Removes a node that is drained, or one that is permanently dead.
    RemoveNode {
        /// The node to remove.
        node: NodeId,
        /// Whether the node is known to be permanently dead. If so, it is removed even if it holds
        /// data.
        is_dead: bool,
    },
    /// Creates a keyspace.
    CreateKeyspace(Settings),
    /// Drops a keyspace and all of its data.
    DropKeyspace(KeyspaceId),
    /// Changes the replication factor (N) of a keyspace.
    SetFactor {
        /// The keyspace to change.
        keyspace: KeyspaceId,
        /// The new replication factor.
        factor: ReplicationFactor,
    },
    /// Stops rebalancing until the next change of the nodes or the replication factor.
    ///
    /// Tablets that have not reached [`Phase::Switched`] keep their current replicas, except that
    /// removed nodes are still replaced. A change of the replication factor that has not taken
    /// effect is reverted.
    StopMoves,
    /// Reports that a new replica has finished copying a tablet. The groups of a
    /// [`RAFT`](super::RAFT) keyspace also report their membership changes with it.
    Copied {
        /// The tablet's keyspace.
        keyspace: KeyspaceId,
        /// The tablet that was copied.
        tablet: TabletId,
        /// The new replica.
        node: NodeId,
        /// The epoch in which the copy began, as the node saw it. The report is ignored if the
        /// tablet has changed since.
        since: Epoch,
    },
    /// Reports that a node has adopted an epoch. It now rejects older requests for tablets whose
    /// replica set has changed.
    Adopted {
        /// The reporting node.
        node: NodeId,
        /// The adopted epoch.
        epoch: Epoch,
    },
}

impl Command {
    /// Returns whether this is a progress report of a tablet migration. Reports never fail and may
    /// be repeated.
    pub fn is_report(&self) -> bool {
        matches!(self, Command::Copied { .. } | Command::Adopted { .. })
    }
}

/// The result of a successful command.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Outcome {
    /// The command created no node or keyspace.
    Done,
    /// The id of the added node.
    Node(NodeId),
    /// The id of the created keyspace.
    Keyspace(KeyspaceId),
}

impl Cluster {
    /// Applies a command.
    ///
    /// # Errors
    /// After an error the state is unchanged.
    /// - [`Error::TooFewNodes`]: there would be too few nodes for a replication factor.
    /// - [`Error::NoSuchNode`], [`Error::NoSuchKeyspace`], [`Error::KeyspaceExists`].
    /// - [`Error::NodeHoldsData`]: the node must be drained first.
    /// - [`Error::InvalidSetting`].
    ///
    /// # Cost
    /// Copies each keyspace that changes. A change of the nodes or the replication factor also
    /// calls [`place`](crate::placement::place) for each affected keyspace, which takes a few
    /// milliseconds for 256 tablets and seconds for 65536.
    pub fn apply(&mut self, command: &Command) -> Result<Outcome> {
        if command.is_report() {
            // Reports cannot fail, so there is nothing to roll back.
            return self.apply_in_place(command);
        }
        let mut next = self.clone();
        let outcome = next.apply_in_place(command)?;
        *self = next;
        Ok(outcome)
    }

    /// Changes the weights of several nodes, at the cost of one [`Command::ChangeNode`]. Versions
    /// up to 0.2.0 cannot derive the resulting placement.
    ///
    /// # Errors
    /// As for [`Cluster::apply`]. After an error the state is unchanged.
    pub fn set_weights(&mut self, weights: &[(NodeId, u32)]) -> Result<()> {
        let Some((last, _)) = weights.last() else { return Ok(()) };
        let mut next = self.clone();
        for &(node, weight) in weights {
            let spec = next.nodes.get_mut(&node).ok_or(Error::NoSuchNode { node })?;
            spec.weight = weight;
            check_weight(spec)?;
        }
        next.apply_in_place(&Command::ChangeNode(next.nodes[last].clone()))?;
        *self = next;
        Ok(())
    }

    /// Returns whether `command` is a progress report that this state already reflects or has made
    /// obsolete, so that proposing it is pointless.
    pub fn is_redundant(&self, command: &Command) -> bool {
        match *command {
            Command::Copied { keyspace, tablet, node, since } => {
                since <= self.epoch
                    && !self.awaits_copy(keyspace, tablet, node, since)
                    && self.reported_replicas(keyspace, tablet, node, since).is_none()
            }
            Command::Adopted { node, epoch } => {
                self.adopted.get(&node).is_some_and(|adopted| *adopted >= epoch)
            }
            _ => false,
        }
    }

    /// Applies a command. After an error the state may be partly updated.
    fn apply_in_place(&mut self, command: &Command) -> Result<Outcome> {
        if self.is_redundant(command) {
            return Ok(Outcome::Done);
        }
        let is_inert = matches!(command, Command::Copied { keyspace, tablet, node: GROUP, .. }
            if self.keyspaces.get(keyspace).is_some_and(|it| it.is_inert_report(*tablet)));
        let (outcome, needs_new_epoch) = self.apply_change(command)?;
        // Every command advances all keyspaces as far as possible, so only those whose inputs this
        // command changed can advance further.
        let has_advanced = self.advance_keyspaces(|id, can_settle| match command {
            Command::Copied { keyspace, .. } | Command::SetFactor { keyspace, .. } => {
                *keyspace == id && !is_inert
            }
            Command::Adopted { .. } => can_settle(),
            Command::CreateKeyspace(_) => outcome == Outcome::Keyspace(id),
            Command::DropKeyspace(_) => false,
            Command::AddNode { .. }
            | Command::ChangeNode(_)
            | Command::RemoveNode { .. }
            | Command::StopMoves => true,
        });
        self.epoch.0 += u64::from(needs_new_epoch || has_advanced);
        Ok(outcome)
    }

    /// Advances the migrations and splits of the keyspaces that `is_affected` selects. Its second
    /// argument returns whether a tablet of the keyspace can settle.
    ///
    /// Returns whether a tablet changed. The caller must then increment the epoch.
    pub(super) fn advance_keyspaces(
        &mut self,
        is_affected: impl Fn(KeyspaceId, &dyn Fn() -> bool) -> bool,
    ) -> bool {
        let (nodes, epoch) = (&self.nodes, Epoch(self.epoch.0 + 1));
        // A removed node no longer responds, so it counts as having adopted every epoch.
        let adopted = |node| match nodes.contains_key(&node) {
            true => self.adopted.get(&node).copied().unwrap_or_default(),
            false => Epoch(u64::MAX),
        };
        let datacenter = |node: NodeId| nodes.get(&node).map(|node| &node.datacenter[..]);
        let mut has_advanced = false;
        for (id, keyspace) in &mut self.keyspaces {
            if is_affected(*id, &|| keyspace.can_settle(adopted, datacenter)) {
                let keyspace = Keyspace::make_mut(keyspace);
                // One step may enable the next. The intermediate states are never visible.
                while keyspace.advance(adopted, datacenter, epoch)
                    || keyspace.advance_split(|| nodes.values().cloned().collect(), epoch)
                {
                    has_advanced = true;
                }
            }
        }
        has_advanced
    }

    /// Performs the change. Also returns whether it affects reads or writes, and therefore needs a
    /// new epoch.
    fn apply_change(&mut self, command: &Command) -> Result<(Outcome, bool)> {
        match command {
            Command::AddNode { weight, datacenter, rack } => {
                self.last_node += 1;
                let id = NodeId(self.last_node);
                let node = NodeSpec::new(id, *weight, datacenter, rack);
                check_weight(&node)?;
                self.nodes.insert(id, node);
                self.update_goals()?;
                Ok((Outcome::Node(id), true))
            }
            Command::ChangeNode(node) => {
                check_weight(node)?;
                self.require_node(node.id)?;
                self.nodes.insert(node.id, node.clone());
                self.update_goals()?;
                Ok((Outcome::Done, true))
            }
            Command::RemoveNode { node, is_dead } => {
                self.require_node(*node)?;
                if !is_dead && self.keyspaces.values().any(|keyspace| keyspace.is_held_by(*node)) {
                    return Err(Error::NodeHoldsData { node: *node });
                }
                self.nodes.remove(node);
                self.adopted.remove(node);
                self.maintenance.remove(node);
                self.update_goals()?;
                Ok((Outcome::Done, true))
            }
            Command::CreateKeyspace(settings) => {
                if self.find_keyspace(&settings.name).is_ok() {
                    return Err(Error::KeyspaceExists { name: settings.name.clone() });
                }
                self.last_keyspace += 1;
                let id = KeyspaceId(self.last_keyspace);
                let epoch = Epoch(self.epoch.0 + 1);
                let excluded = self.inherit_exclusions(&settings.factor);
                let keyspace = Keyspace::new(settings.clone(), &self.node_list(), excluded, epoch)?;
                self.keyspaces.insert(id, Arc::new(keyspace));
                Ok((Outcome::Keyspace(id), true))
            }
            Command::DropKeyspace(id) => {
                self.keyspace(*id)?;
                self.keyspaces.remove(id);
                Ok((Outcome::Done, true))
            }
            Command::SetFactor { keyspace, factor } => {
                let nodes = self.node_list();
                self.keyspace_mut(*keyspace)?.set_factor(factor, &nodes)?;
                Ok((Outcome::Done, true))
            }
            Command::StopMoves => {
                let nodes = self.node_list();
                self.keyspaces_mut().try_for_each(|keyspace| keyspace.stop_moves(&nodes))?;
                Ok((Outcome::Done, false))
            }
            Command::Copied { keyspace, tablet, node, since } => {
                self.record_copied(*keyspace, *tablet, *node, *since);
                Ok((Outcome::Done, self.record_group_report(*keyspace, *tablet, *node, *since)))
            }
            Command::Adopted { node, epoch } => {
                if self.nodes.contains_key(node) {
                    let adopted = self.adopted.entry(*node).or_default();
                    *adopted = (*adopted).max(*epoch);
                }
                Ok((Outcome::Done, false))
            }
        }
    }

    /// Records that `node` has copied the tablet. Late and duplicate reports are ignored.
    fn record_copied(
        &mut self,
        keyspace: KeyspaceId,
        tablet: TabletId,
        node: NodeId,
        since: Epoch,
    ) {
        if self.awaits_copy(keyspace, tablet, node, since)
            && let Some(keyspace) = self.keyspaces.get_mut(&keyspace)
        {
            Keyspace::make_mut(keyspace).tablets[tablet.0 as usize].copied.push(node);
        }
    }

    fn awaits_copy(&self, id: KeyspaceId, tablet: TabletId, node: NodeId, since: Epoch) -> bool {
        let tablet =
            self.keyspaces.get(&id).and_then(|keyspace| keyspace.tablets.get(tablet.0 as usize));
        tablet.is_some_and(|tablet| {
            tablet.phase == Phase::Copying
                && tablet.since == since
                && tablet.copying().any(|copying| copying == node)
        })
    }

    fn keyspaces_mut(&mut self) -> impl Iterator<Item = &mut Keyspace> {
        self.keyspaces.values_mut().map(Keyspace::make_mut)
    }

    pub(super) fn keyspace_mut(&mut self, id: KeyspaceId) -> Result<&mut Keyspace> {
        let keyspace = self.keyspaces.get_mut(&id).map(Keyspace::make_mut);
        keyspace.ok_or_else(|| Error::NoSuchKeyspace { name: id.to_string() })
    }

    pub(super) fn node_list(&self) -> Vec<NodeSpec> {
        self.nodes.values().cloned().collect()
    }

    fn update_goals(&mut self) -> Result<()> {
        let nodes = self.node_list();
        self.keyspaces_mut().try_for_each(|keyspace| keyspace.update_goal(&nodes))
    }

    fn require_node(&self, node: NodeId) -> Result<()> {
        match self.nodes.contains_key(&node) {
            true => Ok(()),
            false => Err(Error::NoSuchNode { node }),
        }
    }
}

fn check_weight(node: &NodeSpec) -> Result<()> {
    if node.weight > WEIGHT_MAX {
        let detail = format!("must be 0 to {WEIGHT_MAX}, got {}", node.weight);
        return Err(Error::invalid_setting("weight", detail));
    }
    Ok(())
}
