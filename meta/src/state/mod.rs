//! The replicated metadata state, and the changes that the Raft log applies to it.
//!
//! These types are stored and sent between nodes as JSON, so their field and variant names are part
//! of the disk and wire formats.

pub(crate) mod generation;
pub(crate) mod limits;
pub(crate) mod raft_keyspaces;
pub(crate) mod recovered;

use crate::base::error::MetaError;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::watch;
use treering_dataplane::base::wire::is_dynamodb_name;
use treering_dataplane::keyspace_names::{DEFAULT_KEYSPACE, Metadata, MetadataSource};
use treering_replication::autoscale::Update;
use treering_replication::base::ids::{KeyspaceId, NodeId};
use treering_replication::base::token::Tablets;
use treering_replication::cluster::{
    self, Cluster, Command, Feature, FeatureCommand, RETRY_MS, Settings,
};
use treering_replication::placement::{NodeSpec, ReplicationFactor};
use treering_replication::version::Conflict;

/// The replication factor that the default keyspace grows to as nodes join.
const DEFAULT_FACTOR: u16 = 3;

/// The network addresses of a node.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub struct Address {
    /// The `HOST:PORT` that other nodes connect to.
    pub peer: String,
    /// The `HOST:PORT` that clients connect to.
    pub client: String,
    /// The version of this address; the higher version wins. The node increments and persists it
    /// whenever its address changes.
    #[serde(default)]
    pub moves: u64,
}

/// A change to the cluster metadata, as recorded in the Raft log.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub enum Change {
    /// Founds (bootstraps) the cluster. Has no effect if the cluster already has an id.
    Found {
        /// The cluster id, chosen at random so that it is unique.
        id: u64,
        /// The human-readable cluster name.
        name: String,
    },
    /// Adds a node.
    Join {
        /// A random idempotency token chosen by the node. Joining again with the same ticket
        /// returns the same node id.
        ticket: u64,
        /// The node's addresses.
        address: Address,
        /// The node's share of the data, relative to the weights of the other nodes.
        weight: u32,
        /// The node's datacenter.
        datacenter: String,
        /// The node's rack within the datacenter.
        rack: String,
        /// A permanently dead node that the new node replaces.
        replaces: Option<NodeId>,
    },
    /// Updates the address of a node.
    Readdress {
        /// The node whose address changed.
        node: NodeId,
        /// The new address. It is ignored if the recorded address has a higher version.
        address: Address,
    },
    /// A command of the replication layer.
    Command(Command),
}

/// The result of applying a [`Change`].
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum Outcome {
    /// The change was applied.
    Done,
    /// The change added this node.
    Node(NodeId),
    /// The change created this keyspace.
    Keyspace(KeyspaceId),
    /// The change is invalid for the given reason, and had no effect.
    Refused(String),
    /// The change had no effect, and can be retried: a join has preceded that of the founding node,
    /// or the proposer of the archive's record did not have the current one yet.
    TooSoon,
}

impl Outcome {
    fn of(outcome: cluster::Outcome) -> Outcome {
        match outcome {
            cluster::Outcome::Done => Outcome::Done,
            cluster::Outcome::Node(node) => Outcome::Node(node),
            cluster::Outcome::Keyspace(keyspace) => Outcome::Keyspace(keyspace),
        }
    }

    /// Converts [`Outcome::Refused`] to an error, and returns any other outcome unchanged.
    pub fn into_result(self) -> Result<Outcome, MetaError> {
        match self {
            Outcome::Refused(reason) => Err(MetaError::Refused(reason)),
            outcome => Ok(outcome),
        }
    }
}

/// The cluster metadata that the Raft log replicates to every node.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
pub struct MetaState {
    /// The unique cluster id, or 0 before the cluster is founded.
    pub id: u64,
    /// The human-readable cluster name.
    pub name: String,
    /// Nodes, keyspaces and tablets.
    #[serde(with = "cluster_bytes")]
    pub cluster: Cluster,
    /// The address of each node.
    pub addresses: BTreeMap<NodeId, Address>,
    /// The node id that was assigned to each join ticket.
    pub tickets: BTreeMap<u64, NodeId>,
    /// The id of the node that joined most recently, even if it has since been removed.
    #[serde(default)]
    pub last_node: u64,
}

mod cluster_bytes {
    use serde::{Deserialize, Deserializer, Serialize, Serializer};
    use treering_replication::cluster::Cluster;

    pub(crate) fn serialize<S: Serializer>(
        cluster: &Cluster,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        cluster.encode().serialize(serializer)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Cluster, D::Error> {
        Cluster::decode(&Vec::<u8>::deserialize(deserializer)?).map_err(serde::de::Error::custom)
    }
}

impl Metadata for MetaState {
    fn is_founded(&self) -> bool {
        self.id != 0
    }

    fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    fn client_addresses(&self) -> Vec<(u64, String)> {
        self.addresses.iter().map(|(id, it)| (id.0, it.client.clone())).collect()
    }
}

/// Gives the data plane access to the latest of `states`.
pub fn metadata_source(states: watch::Receiver<Arc<MetaState>>) -> MetadataSource {
    Box::new(move || Arc::<MetaState>::clone(&states.borrow()))
}

impl MetaState {
    /// Returns true if `node` is the only node in the cluster. Returns false until its join has
    /// been applied.
    pub fn is_alone(&self, node: NodeId) -> bool {
        self.addresses.keys().eq([&node])
    }

    /// Returns true if `node` has been removed from the cluster. Returns false if this state
    /// predates the node's join.
    pub fn was_removed(&self, node: NodeId) -> bool {
        let highest_id = self.cluster.nodes().map(|node| node.id.0).max().unwrap_or(0);
        self.cluster.node(node).is_none() && node.0 <= highest_id.max(self.last_node)
    }

    /// Returns true if a tablet is splitting, or is not at its target replicas. Unlike
    /// [`Cluster::is_moving`], this includes raft tablets that wait for their group.
    pub fn is_rebalancing(&self) -> bool {
        self.cluster.keyspaces().any(|(_, it)| it.moves_left() > 0 || it.is_splitting())
    }

    /// Returns true if the autoscaler must wait for moves or splits. A Raft group may be unable to
    /// split until a node has returned, so splits count only while all nodes are up.
    pub fn delays_scaling(&self, has_down_nodes: bool) -> bool {
        let mut keyspaces = self.cluster.keyspaces();
        keyspaces.any(|(_, it)| it.moves_left() > 0 || it.is_splitting() && !has_down_nodes)
    }

    /// Applies `change` atomically. A rejected change leaves the state unmodified.
    pub fn apply(&mut self, change: &Change) -> Outcome {
        self.apply_with(change, released_tablets())
    }

    /// Like [`MetaState::apply`]. If the change creates the default keyspace, that has `tablets`.
    pub(crate) fn apply_with(&mut self, change: &Change, tablets: Tablets) -> Outcome {
        let mut next = self.clone();
        match next.try_apply(change, tablets) {
            Ok(outcome) => {
                *self = next;
                outcome
            }
            Err(reason) => Outcome::Refused(reason),
        }
    }

    /// Like [`MetaState::apply`], for a command that 0.2.0 lacks.
    pub(crate) fn apply_feature(&mut self, command: &FeatureCommand) -> Outcome {
        let applied = self.cluster.apply_feature(command);
        applied.map_or_else(|error| Outcome::Refused(error.to_string()), Outcome::of)
    }

    /// Applies the weights of an autoscaler update atomically. No tablet moves in between, so it
    /// copies as little as one change would.
    pub(crate) fn apply_weights(&mut self, update: &Update) -> Result<(), String> {
        if self.cluster.allows(Feature::BulkWeights) && self.data_node_count() > DEFAULT_FACTOR {
            // No replication factor grows any more, and a placement per node could take seconds.
            return self.cluster.set_weights(&update.weights).map_err(|error| error.to_string());
        }
        let mut next = self.clone();
        for (id, weight) in &update.weights {
            let node = next.cluster.node(*id).cloned();
            let node = node.ok_or_else(|| format!("node {} is no longer in the cluster", id.0))?;
            next.apply_command(&Command::ChangeNode(NodeSpec { weight: *weight, ..node }))?;
            if update.completes_joins {
                next.grow_automatic_keyspaces(released_tablets())?;
            }
        }
        *self = next;
        Ok(())
    }

    fn try_apply(&mut self, change: &Change, tablets: Tablets) -> Result<Outcome, String> {
        match change {
            Change::Found { id, name } => {
                if self.id == 0 {
                    (self.id, self.name) = (*id, name.clone());
                }
                Ok(Outcome::Done)
            }
            Change::Join { ticket, address, weight, datacenter, rack, replaces } => {
                if let Some(node) = self.tickets.get(ticket) {
                    return Ok(Outcome::Node(*node));
                }
                // The founder must join first, because it assumes the first node id. Its ticket is
                // the cluster id.
                if self.addresses.is_empty() && *ticket != self.id {
                    return Ok(Outcome::TooSoon);
                }
                self.check_address_unused(address, *replaces)?;
                let old_data_node_count = self.data_node_count();
                let (datacenter, rack) = (datacenter.clone(), rack.clone());
                let node =
                    self.apply_command(&Command::AddNode { weight: *weight, datacenter, rack })?;
                let Outcome::Node(node) = node else {
                    return Err("internal error: adding a node did not return a node id".to_owned());
                };
                self.addresses.insert(node, address.clone());
                self.tickets.insert(*ticket, node);
                self.last_node = node.0;
                if let Some(dead_node) = replaces {
                    self.apply_command(&Command::RemoveNode { node: *dead_node, is_dead: true })?;
                }
                if self.data_node_count() > old_data_node_count {
                    self.grow_automatic_keyspaces(tablets)?;
                }
                Ok(Outcome::Node(node))
            }
            Change::Readdress { node, address } => {
                // The address may still be registered to another node. Rejecting that would
                // deadlock two nodes that have swapped addresses.
                match self.addresses.get_mut(node) {
                    Some(recorded) if recorded.moves > address.moves => {}
                    Some(recorded) => *recorded = address.clone(),
                    None => return Err(format!("node {node} is no longer in the cluster")),
                }
                Ok(Outcome::Done)
            }
            Change::Command(command) => self.apply_command(command),
        }
    }

    fn check_address_unused(
        &self,
        address: &Address,
        except: Option<NodeId>,
    ) -> Result<(), String> {
        let mut others = self.addresses.iter().filter(|(node, _)| Some(**node) != except);
        match others.find(|(_, other)| other.peer == address.peer) {
            None => Ok(()),
            Some((node, _)) => Err(format!(
                "address {} belongs to node {node}; start that node with its own data directory \
                 or, if its data is permanently lost, start the new node with --replace {}",
                address.peer, node.0
            )),
        }
    }

    fn apply_command(&mut self, command: &Command) -> Result<Outcome, String> {
        let outcome = self.cluster.apply(command).map_err(|error| error.to_string())?;
        let is_member = |node: &NodeId| self.cluster.node(*node).is_some();
        self.addresses.retain(|node, _| is_member(node));
        self.tickets.retain(|_, node| is_member(node));
        Ok(Outcome::of(outcome))
    }

    /// Returns the number of nodes with a nonzero weight.
    fn data_node_count(&self) -> u16 {
        self.cluster.nodes().filter(|node| node.weight > 0).count() as u16
    }

    /// Creates the default keyspace when the first node joins. While that keyspace, or one for
    /// DynamoDB tables, has a replica on every data node, each additional data node raises its
    /// replication factor by 1, up to 3.
    fn grow_automatic_keyspaces(&mut self, tablets: Tablets) -> Result<(), String> {
        let (cluster, count) = (&self.cluster, self.data_node_count());
        let is_first = cluster.nodes().count() == 1 && count == 1;
        if is_first && cluster.find_keyspace(DEFAULT_KEYSPACE).is_err() {
            let settings = Settings { tablets, ..default_settings(DEFAULT_KEYSPACE, 1) };
            return self.apply_command(&Command::CreateKeyspace(settings)).map(drop);
        }
        let growing = cluster.keyspaces().filter(|(_, keyspace)| {
            let settings @ Settings { name, factor, .. } = keyspace.settings();
            // A log that 0.2.0 can apply must have the same result as there.
            let holds_tables = cluster.allows(Feature::DynamoDb)
                && settings.uses_consensus()
                && is_dynamodb_name(name);
            (name == DEFAULT_KEYSPACE || holds_tables)
                && count <= DEFAULT_FACTOR
                && *factor == ReplicationFactor::Total(count.saturating_sub(1))
        });
        for keyspace in Vec::from_iter(growing.map(|(id, _)| id)) {
            let factor = ReplicationFactor::Total(count);
            self.apply_command(&Command::SetFactor { keyspace, factor })?;
        }
        Ok(())
    }
}

/// Returns the default count of versions up to 0.2.0, and of the engines that cannot split.
pub(crate) fn released_tablets() -> Tablets {
    Tablets::new(256).expect("256 is a power of two")
}

/// Returns the default settings for a keyspace with the given name and replication factor.
pub fn default_settings(name: &str, replicas: u16) -> Settings {
    Settings {
        name: name.to_owned(),
        engine: "quorum".to_owned(),
        factor: ReplicationFactor::Total(replicas),
        tablets: released_tablets(),
        conflict: Conflict::Siblings,
        retry_ms: RETRY_MS,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn join(ticket: u64, replaces: Option<NodeId>) -> Change {
        let (datacenter, rack) = ("dc1".to_owned(), "rack1".to_owned());
        let address = Address { peer: ticket.to_string(), ..Address::default() };
        Change::Join { ticket, address, weight: 100, datacenter, rack, replaces }
    }

    #[test]
    fn node_that_has_not_joined_is_not_reported_as_removed() {
        let mut state = MetaState::default();
        state.apply(&Change::Found { id: 7, name: "forest".to_owned() });
        assert!(!state.was_removed(NodeId(1)));
        for ticket in [7, 8] {
            assert!(matches!(state.apply(&join(ticket, None)), Outcome::Node(_)));
        }
        let keyspace = state.cluster.find_keyspace(DEFAULT_KEYSPACE).unwrap();
        for command in [
            Command::SetFactor { keyspace, factor: ReplicationFactor::Total(1) },
            Command::RemoveNode { node: NodeId(2), is_dead: true },
        ] {
            assert_eq!(state.apply(&Change::Command(command)), Outcome::Done);
        }
        assert_eq!([1, 2, 3].map(|node| state.was_removed(NodeId(node))), [false, true, false]);
    }

    #[test]
    fn join_is_deferred_until_the_founder_has_joined() {
        // A node that starts right after the founder must be able to retry its join.
        let mut state = MetaState::default();
        state.apply(&Change::Found { id: 7, name: "forest".to_owned() });
        let join = |ticket| join(ticket, None);
        let initial_state = state.clone();
        assert_eq!(state.apply(&join(8)), Outcome::TooSoon);
        assert_eq!(state, initial_state);
        assert_eq!(state.apply(&join(7)), Outcome::Node(NodeId(1)));
        assert_eq!(state.apply(&join(8)), Outcome::Node(NodeId(2)));
    }

    #[test]
    fn replacing_a_node_keeps_the_replication_factor() {
        // Replacing a node must not raise a replication factor that an operator has lowered.
        let mut state = MetaState::default();
        state.apply(&Change::Found { id: 7, name: "forest".to_owned() });
        let mut factor_with = |ticket, replaces| {
            assert!(matches!(state.apply(&join(ticket, replaces)), Outcome::Node(_)));
            let keyspace = state.cluster.find_keyspace(DEFAULT_KEYSPACE).unwrap();
            if ticket == 9 {
                let lower = Command::SetFactor { keyspace, factor: ReplicationFactor::Total(2) };
                assert_eq!(state.apply(&Change::Command(lower)), Outcome::Done);
            }
            state.cluster.keyspace(keyspace).unwrap().settings().factor.clone()
        };
        let factors = [(7, None), (8, None), (9, None), (10, Some(NodeId(3)))]
            .map(|(ticket, replaces)| factor_with(ticket, replaces));
        assert_eq!(factors, [1, 2, 2, 2].map(ReplicationFactor::Total));
    }

    #[test]
    fn stale_address_never_replaces_a_newer_one() {
        let address = |port: u32, version| {
            let [peer, client] = [port, port + 1].map(|port| format!("127.0.0.1:{port}"));
            Address { peer, client, moves: version }
        };
        let mut state = MetaState::default();
        state.apply(&Change::Found { id: 7, name: "forest".to_owned() });
        for (ticket, port) in [(7, 10), (8, 20)] {
            let (datacenter, rack) = ("dc1".to_owned(), "rack1".to_owned());
            let (address, replaces) = (address(port, 1), None);
            let join = Change::Join { ticket, address, weight: 100, datacenter, rack, replaces };
            assert!(matches!(state.apply(&join), Outcome::Node(_)));
        }
        let mut move_to = |node, address| {
            let outcome = state.apply(&Change::Readdress { node: NodeId(node), address });
            assert_eq!(outcome, Outcome::Done);
            state.addresses[&NodeId(node)].clone()
        };
        assert_eq!(move_to(1, address(30, 3)), address(30, 3));
        assert_eq!(
            move_to(1, address(40, 2)),
            address(30, 3),
            "a stale address replaced a newer one"
        );
        // Two nodes may swap addresses.
        assert_eq!(move_to(2, address(30, 2)), address(30, 2));
        assert_eq!(move_to(1, address(20, 4)), address(20, 4));
    }

    #[test]
    fn split_delays_the_autoscaler_only_while_all_nodes_are_up() {
        use treering_replication::base::{ids::KeyspaceId, token::Tablets};
        let (datacenter, rack) = ("dc1".to_owned(), "r".to_owned());
        let settings = Settings { engine: "raft".to_owned(), ..default_settings("oak", 1) };
        let count = Tablets::new(2 * settings.tablets.count()).unwrap();
        let mut state = MetaState::default();
        state.apply(&Change::Command(Command::AddNode { weight: 100, datacenter, rack }));
        state.apply(&Change::Command(Command::CreateKeyspace(settings)));
        assert!(!state.delays_scaling(false));
        // The groups never report, so the split stays pending.
        let split = FeatureCommand::SetTablets { id: KeyspaceId(1), count, is_fixed: None };
        assert_eq!(state.apply_feature(&split), Outcome::Done);
        assert_eq!([false, true].map(|it| state.delays_scaling(it)), [true, false]);
    }

    #[test]
    fn joins_grow_the_keyspaces_of_tables_from_version_3() {
        use treering_replication::cluster::RAFT;
        for (name, engine, is_raised, factor) in [
            ("dynamodb", RAFT, true, 3),
            ("dynamodb-shop", RAFT, true, 3),
            ("dynamodb", RAFT, false, 1),
            ("dynamodb", "quorum", true, 1),
            ("dynamodbs", RAFT, true, 1),
        ] {
            let mut state = raft_keyspaces::tests::state_with(RAFT, 1);
            let settings = Settings { engine: engine.to_owned(), ..default_settings(name, 1) };
            state.apply(&Change::Command(Command::CreateKeyspace(settings)));
            if is_raised {
                state.cluster.raise(cluster::ClusterVersion::V3);
            }
            for id in 2..=4 {
                assert_eq!(state.apply(&join(id, None)), Outcome::Node(NodeId(id)));
            }
            let keyspace = state.cluster.keyspace(state.cluster.find_keyspace(name).unwrap());
            assert_eq!(
                keyspace.unwrap().settings().factor,
                ReplicationFactor::Total(factor),
                "{name}, {engine}"
            );
        }
    }
}
