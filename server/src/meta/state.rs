//! What the log makes: the cluster, and where its nodes can be reached.

use super::MetaError;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use treering_replication::base::ids::{KeyspaceId, NodeId};
use treering_replication::base::token::Tablets;
use treering_replication::cluster::{self, Cluster, Command, RETRY_MS, Settings};
use treering_replication::placement::Factor;
use treering_replication::version::Conflict;

/// The keyspace that every cluster has from the beginning.
pub const DEFAULT_KEYSPACE: &str = "default";
/// The keyspace that clients mean: the default one, if they name none.
pub fn keyspace_name(named: &str) -> &str {
    if named.is_empty() { DEFAULT_KEYSPACE } else { named }
}

/// Replicas that a keyspace gets by itself, as soon as there are nodes for them.
const USUAL_FACTOR: u16 = 3;

/// Where a node can be reached.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub struct Address {
    /// By other nodes, `HOST:PORT`.
    pub peer: String,
    /// By clients, `HOST:PORT`.
    pub client: String,
    /// How often the node has moved: of two addresses the one with more is where it is. The node counts, and keeps the count.
    #[serde(default)]
    pub moves: u64,
}

/// An entry of the log.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub enum Change {
    /// The cluster begins.
    Found {
        /// Drawn at random: no two clusters have the same.
        id: u64,
        /// For people.
        name: String,
    },
    /// A new node.
    Join {
        /// Drawn by the node: joining again with the same one gives the same id.
        ticket: u64,
        /// Where it is.
        address: Address,
        /// How much it should hold beside the others.
        weight: u32,
        /// Where it stands.
        datacenter: String,
        /// Where in the datacenter.
        rack: String,
        /// It takes the place of this one, which is gone for good.
        replaces: Option<NodeId>,
    },
    /// A node has moved.
    Readdress {
        /// Which.
        node: NodeId,
        /// To where.
        address: Address,
    },
    /// A command of the replication.
    Command(Command),
}

/// What came of a change.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum Outcome {
    /// It was made.
    Done,
    /// It made a node.
    Node(NodeId),
    /// It made a keyspace.
    Keyspace(KeyspaceId),
    /// It makes no sense, and nothing was changed.
    Refused(String),
    /// The first node of the cluster is not in it yet: nothing was changed, and in a moment it will be possible.
    TooSoon,
}

impl Outcome {
    /// What was refused as an error.
    pub fn into_result(self) -> Result<Outcome, MetaError> {
        match self {
            Outcome::Refused(why) => Err(MetaError::Refused(why)),
            outcome => Ok(outcome),
        }
    }
}

/// Everything that all nodes agree on.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
pub struct MetaState {
    /// Tells it from all other clusters; 0 before it began.
    pub id: u64,
    /// For people.
    pub name: String,
    /// Nodes, keyspaces and tablets.
    #[serde(with = "cluster_bytes")]
    pub cluster: Cluster,
    /// Where the nodes are.
    pub addresses: BTreeMap<NodeId, Address>,
    /// Which node a ticket was given.
    pub tickets: BTreeMap<u64, NodeId>,
    /// The node that came last, also if it is gone again.
    #[serde(default)]
    pub last_node: u64,
}

mod cluster_bytes {
    use serde::{Deserialize, Deserializer, Serialize, Serializer};
    use treering_replication::cluster::Cluster;

    pub(super) fn serialize<S: Serializer>(cluster: &Cluster, to: S) -> Result<S::Ok, S::Error> {
        cluster.encode().serialize(to)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Cluster, D::Error> {
        Cluster::decode(&Vec::<u8>::deserialize(from)?).map_err(serde::de::Error::custom)
    }
}

impl MetaState {
    /// True if this is the one node of the cluster; false while it has not heard that it is in it.
    pub fn is_alone(&self, node: NodeId) -> bool {
        self.addresses.keys().eq([&node])
    }

    /// True if a node was in the cluster and is no more. A state that has not heard of its coming yet does not say so.
    pub fn was_removed(&self, node: NodeId) -> bool {
        let newest = self.cluster.nodes().map(|node| node.id.0).max().unwrap_or(0);
        self.cluster.node(node).is_none() && node.0 <= newest.max(self.last_node)
    }

    /// Makes the whole change, or none of it.
    pub fn apply(&mut self, change: &Change) -> Outcome {
        let mut next = self.clone();
        match next.make(change) {
            Ok(outcome) => {
                *self = next;
                outcome
            }
            Err(why) => Outcome::Refused(why),
        }
    }

    fn make(&mut self, change: &Change) -> Result<Outcome, String> {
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
                // The first node is the founder, which takes itself for that.
                if self.addresses.is_empty() && *ticket != self.id {
                    return Ok(Outcome::TooSoon);
                }
                self.check_free(address, *replaces)?;
                let before = self.holder_count();
                let (datacenter, rack) = (datacenter.clone(), rack.clone());
                let node = self.command(&Command::AddNode { weight: *weight, datacenter, rack })?;
                let Outcome::Node(node) = node else { return Err("it made no node".to_owned()) };
                self.addresses.insert(node, address.clone());
                self.tickets.insert(*ticket, node);
                self.last_node = node.0;
                if let Some(dead) = replaces {
                    self.command(&Command::RemoveNode { node: *dead, is_dead: true })?;
                }
                if self.holder_count() > before {
                    self.grow()?;
                }
                Ok(Outcome::Node(node))
            }
            Change::Readdress { node, address } => {
                // It may be where another one was: two that have changed places would wait for each other for ever.
                match self.addresses.get_mut(node) {
                    Some(known) if known.moves > address.moves => {}
                    Some(known) => *known = address.clone(),
                    None => return Err(format!("node {node} is no longer in the cluster")),
                }
                Ok(Outcome::Done)
            }
            Change::Command(command) => self.command(command),
        }
    }

    fn check_free(&self, address: &Address, but: Option<NodeId>) -> Result<(), String> {
        let mut others = self.addresses.iter().filter(|(node, _)| Some(**node) != but);
        match others.find(|(_, other)| other.peer == address.peer) {
            None => Ok(()),
            Some((node, _)) => Err(format!(
                "{} is the address of node {node}: start that node with its own data directory, or, if its data are gone for good, the new one with --replace {}",
                address.peer, node.0
            )),
        }
    }

    fn command(&mut self, command: &Command) -> Result<Outcome, String> {
        let outcome = self.cluster.apply(command).map_err(|error| error.to_string())?;
        let nodes = |node: &NodeId| self.cluster.node(*node).is_some();
        self.addresses.retain(|node, _| nodes(node));
        self.tickets.retain(|_, node| nodes(node));
        Ok(match outcome {
            cluster::Outcome::Done => Outcome::Done,
            cluster::Outcome::Node(node) => Outcome::Node(node),
            cluster::Outcome::Keyspace(keyspace) => Outcome::Keyspace(keyspace),
        })
    }

    /// Nodes that hold data.
    fn holder_count(&self) -> u16 {
        self.cluster.nodes().filter(|node| node.weight > 0).count() as u16
    }

    /// The first node brings the default keyspace. As long as that has a replica on every node, each node that comes on top brings another one, up to three.
    fn grow(&mut self) -> Result<(), String> {
        let nodes = self.holder_count();
        let Ok(id) = self.cluster.find_keyspace(DEFAULT_KEYSPACE) else {
            if self.cluster.nodes().count() == 1 && nodes == 1 {
                let settings = usual_settings(DEFAULT_KEYSPACE, 1);
                self.command(&Command::CreateKeyspace(settings))?;
            }
            return Ok(());
        };
        let factor = self.cluster.keyspace(id).map(|keyspace| keyspace.settings().factor.clone());
        let factor = factor.map_err(|error| error.to_string())?;
        let wanted = nodes.min(USUAL_FACTOR);
        if factor == Factor::Total(wanted.saturating_sub(1)) && wanted == nodes {
            let factor = Factor::Total(wanted);
            self.command(&Command::SetFactor { keyspace: id, factor })?;
        }
        Ok(())
    }
}

/// What a keyspace is made with, unless somebody wants something else.
pub fn usual_settings(name: &str, replicas: u16) -> Settings {
    Settings {
        name: name.to_owned(),
        engine: "quorum".to_owned(),
        factor: Factor::Total(replicas),
        tablets: Tablets::new(256).expect("it is a power of two"),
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
    fn who_is_yet_to_come_was_not_removed() {
        let mut state = MetaState::default();
        state.apply(&Change::Found { id: 7, name: "forest".to_owned() });
        assert!(!state.was_removed(NodeId(1)));
        for ticket in [7, 8] {
            assert!(matches!(state.apply(&join(ticket, None)), Outcome::Node(_)));
        }
        let keyspace = state.cluster.find_keyspace(DEFAULT_KEYSPACE).unwrap();
        for command in [
            Command::SetFactor { keyspace, factor: Factor::Total(1) },
            Command::RemoveNode { node: NodeId(2), is_dead: true },
        ] {
            assert_eq!(state.apply(&Change::Command(command)), Outcome::Done);
        }
        assert_eq!([1, 2, 3].map(|node| state.was_removed(NodeId(node))), [false, true, false]);
    }

    #[test]
    fn nobody_joins_before_the_founder_has() {
        // Guards: a node that is started right behind the first one was refused for good.
        let mut state = MetaState::default();
        state.apply(&Change::Found { id: 7, name: "forest".to_owned() });
        let join = |ticket| join(ticket, None);
        let before = state.clone();
        assert_eq!(state.apply(&join(8)), Outcome::TooSoon);
        assert_eq!(state, before);
        assert_eq!(state.apply(&join(7)), Outcome::Node(NodeId(1)));
        assert_eq!(state.apply(&join(8)), Outcome::Node(NodeId(2)));
    }

    #[test]
    fn who_replaces_a_node_brings_no_replica_on_top() {
        // Guards: a factor that somebody had lowered rose again with the next replacement.
        let mut state = MetaState::default();
        state.apply(&Change::Found { id: 7, name: "forest".to_owned() });
        let mut factor_with = |ticket, replaces| {
            assert!(matches!(state.apply(&join(ticket, replaces)), Outcome::Node(_)));
            let keyspace = state.cluster.find_keyspace(DEFAULT_KEYSPACE).unwrap();
            if ticket == 9 {
                let lower = Command::SetFactor { keyspace, factor: Factor::Total(2) };
                assert_eq!(state.apply(&Change::Command(lower)), Outcome::Done);
            }
            state.cluster.keyspace(keyspace).unwrap().settings().factor.clone()
        };
        let factors = [(7, None), (8, None), (9, None), (10, Some(NodeId(3)))]
            .map(|(ticket, replaces)| factor_with(ticket, replaces));
        assert_eq!(factors, [1, 2, 2, 2].map(Factor::Total));
    }

    #[test]
    fn old_news_of_an_address_never_wins() {
        let address = |port: u32, moves| {
            let [peer, client] = [port, port + 1].map(|port| format!("127.0.0.1:{port}"));
            Address { peer, client, moves }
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
        assert_eq!(move_to(1, address(40, 2)), address(30, 3), "it was there before");
        // Two nodes that have changed places.
        assert_eq!(move_to(2, address(30, 2)), address(30, 2));
        assert_eq!(move_to(1, address(20, 4)), address(20, 4));
    }
}
