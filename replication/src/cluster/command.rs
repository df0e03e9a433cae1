//! What changes the cluster.
//!
//! [`Cluster::apply`] either makes the whole change or answers an error and makes none. Commands that report progress are harmless when they come twice or too late, so that whoever is
//! not sure sends them again.

use super::keyspace::{Keyspace, Settings};
use super::{Cluster, Phase};
use crate::base::error::{Error, Result};
use crate::base::ids::{Epoch, KeyspaceId, NodeId, TabletId};
use crate::placement::{Factor, Node, WEIGHT_MAX};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

/// One entry of the metadata log.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub enum Command {
    /// A new node, which gets an id that nobody ever had. A node that comes back without its data is a new one.
    AddNode {
        /// How much it should hold beside the others, up to [`WEIGHT_MAX`]; only the ratio counts.
        weight: u32,
        /// Where it stands.
        datacenter: String,
        /// Where in the datacenter.
        rack: String,
    },
    /// Another weight or place for a node. Weight 0 drains it.
    ChangeNode(Node),
    /// A node that holds nothing any more goes; or one that is dead and will never return, whatever it held.
    RemoveNode {
        /// Which.
        node: NodeId,
        /// It is known to be gone for good.
        is_dead: bool,
    },
    /// A new keyspace.
    CreateKeyspace(Settings),
    /// A keyspace goes with all its data.
    DropKeyspace(KeyspaceId),
    /// Another number of replicas (N).
    SetFactor {
        /// Of which keyspace.
        keyspace: KeyspaceId,
        /// The new one.
        factor: Factor,
    },
    /// Tablets that have not switched yet stay where they are, until the next change of nodes or factor. Only members that are gone for good are replaced. A factor that the tablets have not come to is taken back.
    StopMoves,
    /// A new member has everything that it must have.
    Copied {
        /// Of which keyspace.
        keyspace: KeyspaceId,
        /// Which tablet.
        tablet: TabletId,
        /// Who has it.
        node: NodeId,
        /// Since which epoch the tablet was as the node saw it.
        since: Epoch,
    },
    /// A node works under an epoch and refuses what older ones ask where that matters.
    Adopted {
        /// Which.
        node: NodeId,
        /// The epoch.
        epoch: Epoch,
    },
}

impl Command {
    /// Returns whether this is a progress report of a move. Reports never fail and may be repeated.
    pub fn is_report(&self) -> bool {
        matches!(self, Command::Copied { .. } | Command::Adopted { .. })
    }
}

/// What a command made.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Outcome {
    /// Nothing with a name.
    Done,
    /// A node.
    Node(NodeId),
    /// A keyspace.
    Keyspace(KeyspaceId),
}

impl Cluster {
    /// Carries out a command.
    ///
    /// # Errors
    /// Nothing was changed:
    /// - [`Error::TooFewNodes`]: a factor could not be held any more;
    /// - [`Error::NoSuchNode`], [`Error::NoSuchKeyspace`], [`Error::KeyspaceExists`];
    /// - [`Error::NodeHoldsData`]: drain it first;
    /// - [`Error::InvalidSetting`].
    ///
    /// # Cost
    /// A copy of each keyspace that changes; and a [`place`](crate::placement::place) for each
    /// keyspace that nodes or factor concern, which takes a few ms for 256 tablets and seconds for
    /// 65536.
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

    /// Returns whether `command` is a progress report that this state already reflects or has made
    /// obsolete, so that proposing it is pointless.
    pub fn is_redundant(&self, command: &Command) -> bool {
        match *command {
            Command::Copied { keyspace, tablet, node, since } => {
                since <= self.epoch && !self.awaits_copy(keyspace, tablet, node, since)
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
        let (outcome, is_news) = self.carry_out(command)?;
        let epoch = Epoch(self.epoch.0 + 1);
        let nodes = &self.nodes;
        let adopted = |node| adopted_epoch(nodes, &self.adopted, node);
        let datacenter = |node: NodeId| nodes.get(&node).map(|node| &node.datacenter[..]);
        let mut is_moved = false;
        for (id, keyspace) in &mut self.keyspaces {
            // Every command leaves all keyspaces without a possible step, so only those whose
            // inputs this command changed can take one.
            let is_affected = match command {
                Command::Copied { keyspace, .. } | Command::SetFactor { keyspace, .. } => {
                    keyspace == id
                }
                Command::Adopted { .. } => keyspace.can_settle(adopted, datacenter),
                Command::CreateKeyspace(_) => outcome == Outcome::Keyspace(*id),
                Command::DropKeyspace(_) => false,
                Command::AddNode { .. }
                | Command::ChangeNode(_)
                | Command::RemoveNode { .. }
                | Command::StopMoves => true,
            };
            if !is_affected {
                continue;
            }
            let keyspace = Keyspace::make_mut(keyspace);
            // One step may be what the next one waited for. Nobody sees what lies between.
            while keyspace.advance(adopted, datacenter, epoch) {
                is_moved = true;
            }
        }
        if is_news || is_moved {
            self.epoch = epoch;
        }
        Ok(outcome)
    }

    /// The change itself, and whether readers and writers must know.
    fn carry_out(&mut self, command: &Command) -> Result<(Outcome, bool)> {
        match command {
            Command::AddNode { weight, datacenter, rack } => {
                self.last_node += 1;
                let id = NodeId(self.last_node);
                let node = Node::new(id, *weight, datacenter, rack);
                check_weight(&node)?;
                self.nodes.insert(id, node);
                self.aim()?;
                Ok((Outcome::Node(id), true))
            }
            Command::ChangeNode(node) => {
                check_weight(node)?;
                self.must_have(node.id)?;
                self.nodes.insert(node.id, node.clone());
                self.aim()?;
                Ok((Outcome::Done, true))
            }
            Command::RemoveNode { node, is_dead } => {
                self.must_have(*node)?;
                if !is_dead && self.keyspaces.values().any(|keyspace| keyspace.is_held_by(*node)) {
                    return Err(Error::NodeHoldsData { node: *node });
                }
                self.nodes.remove(node);
                self.adopted.remove(node);
                self.aim()?;
                Ok((Outcome::Done, true))
            }
            Command::CreateKeyspace(settings) => {
                if self.find_keyspace(&settings.name).is_ok() {
                    return Err(Error::KeyspaceExists { name: settings.name.clone() });
                }
                self.last_keyspace += 1;
                let id = KeyspaceId(self.last_keyspace);
                let epoch = Epoch(self.epoch.0 + 1);
                let keyspace = Keyspace::new(settings.clone(), &self.node_list(), epoch)?;
                self.keyspaces.insert(id, Arc::new(keyspace));
                Ok((Outcome::Keyspace(id), true))
            }
            Command::DropKeyspace(id) => {
                self.keyspace(*id)?;
                self.keyspaces.remove(id);
                Ok((Outcome::Done, true))
            }
            Command::SetFactor { keyspace, factor } => {
                self.keyspace(*keyspace)?;
                let nodes = self.node_list();
                if let Some(keyspace) = self.keyspaces.get_mut(keyspace).map(Keyspace::make_mut) {
                    let old = std::mem::replace(&mut keyspace.settings.factor, factor.clone());
                    keyspace.old_factor.get_or_insert(old);
                    keyspace.aim(&nodes)?;
                }
                Ok((Outcome::Done, true))
            }
            Command::StopMoves => {
                let nodes = self.node_list();
                self.keyspaces_mut().try_for_each(|keyspace| keyspace.stay(&nodes))?;
                Ok((Outcome::Done, false))
            }
            Command::Copied { keyspace, tablet, node, since } => {
                self.note_copied(*keyspace, *tablet, *node, *since);
                Ok((Outcome::Done, false))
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

    /// Late and repeated reports change nothing.
    fn note_copied(&mut self, keyspace: KeyspaceId, tablet: TabletId, node: NodeId, since: Epoch) {
        if self.awaits_copy(keyspace, tablet, node, since)
            && let Some(keyspace) = self.keyspaces.get_mut(&keyspace)
        {
            Keyspace::make_mut(keyspace).tablets[tablet.0 as usize].copied.push(node);
        }
    }

    fn awaits_copy(&self, id: KeyspaceId, tablet: TabletId, node: NodeId, since: Epoch) -> bool {
        let tablet = self.keyspaces.get(&id).and_then(|it| it.tablets.get(tablet.0 as usize));
        tablet.is_some_and(|tablet| {
            tablet.phase == Phase::Copying
                && tablet.since == since
                && tablet.copying().any(|copying| copying == node)
        })
    }

    fn keyspaces_mut(&mut self) -> impl Iterator<Item = &mut Keyspace> {
        self.keyspaces.values_mut().map(Keyspace::make_mut)
    }

    fn node_list(&self) -> Vec<Node> {
        self.nodes.values().cloned().collect()
    }

    fn aim(&mut self) -> Result<()> {
        let nodes = self.node_list();
        self.keyspaces_mut().try_for_each(|keyspace| keyspace.aim(&nodes))
    }

    fn must_have(&self, node: NodeId) -> Result<()> {
        match self.nodes.contains_key(&node) {
            true => Ok(()),
            false => Err(Error::NoSuchNode { node }),
        }
    }
}

/// Returns the newest epoch that `node` is known to work under.
pub(super) fn adopted_epoch(
    nodes: &BTreeMap<NodeId, Node>,
    adopted: &BTreeMap<NodeId, Epoch>,
    node: NodeId,
) -> Epoch {
    match nodes.contains_key(&node) {
        true => adopted.get(&node).copied().unwrap_or_default(),
        // The node has been removed and no longer responds.
        false => Epoch(u64::MAX),
    }
}

fn check_weight(node: &Node) -> Result<()> {
    if node.weight > WEIGHT_MAX {
        let detail = format!("{} given; 0 to {WEIGHT_MAX} is possible", node.weight);
        return Err(Error::invalid_setting("weight", detail));
    }
    Ok(())
}
