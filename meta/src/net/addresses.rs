//! The address book: the newest known address of each node.
//!
//! The metadata log also records addresses, but it can commit a change only if a majority of the
//! voters can already reach each other. Nodes therefore also gossip all the addresses that they
//! know. Each node increments a version ([`Address::moves`]) when its own address changes. The
//! higher version wins, regardless of the source or the order of arrival, so a stale address never
//! replaces a newer one.
//!
//! The book also records the *relay* of a node that this one cannot reach directly.

use crate::state::{Address, MetaState};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::watch;
use treering_dataplane::base::wire::peer::Place;
use treering_dataplane::net::dial::Route;
use treering_replication::base::ids::NodeId;

/// The addresses of all nodes, merged from the metadata log and from gossip.
pub(crate) struct Addresses {
    /// Holds the addresses committed to the metadata log.
    state: watch::Receiver<Arc<MetaState>>,
    /// Addresses received from other nodes.
    gossiped: Mutex<BTreeMap<NodeId, Address>>,
    /// The relay of each node that needs one.
    pub(crate) relays: Mutex<BTreeMap<NodeId, NodeId>>,
}

impl Addresses {
    pub(crate) fn new(state: watch::Receiver<Arc<MetaState>>) -> Addresses {
        Addresses { state, gossiped: Mutex::default(), relays: Mutex::default() }
    }

    /// Records a gossiped address, unless one with the same or a higher version was already
    /// received.
    pub(crate) fn record_gossip(&self, node: NodeId, address: Address) {
        let mut gossiped = self.gossiped.lock();
        if gossiped.get(&node).is_none_or(|current| current.moves < address.moves) {
            gossiped.insert(node, address);
        }
    }

    /// Returns the newest known address of `node`.
    pub(crate) fn get(&self, node: NodeId) -> Option<Address> {
        let logged = self.state.borrow().addresses.get(&node).cloned();
        let gossiped = self.gossiped.lock().get(&node).cloned();
        // On equal versions the log wins, so that all nodes converge on the same address.
        gossiped.into_iter().chain(logged).max_by_key(|address| address.moves)
    }

    /// Returns the way to the peer port of `node`.
    pub(crate) fn route(&self, node: NodeId) -> Option<Route> {
        let relay = self.relays.lock().get(&node).copied();
        match relay.and_then(|relay| self.get(relay)) {
            Some(relay) => Some(Route::relayed(&relay.peer, node)),
            None => Some(Route::direct(&self.get(node)?.peer)),
        }
    }

    pub(crate) fn is_relayed(&self, node: NodeId) -> bool {
        self.relays.lock().contains_key(&node)
    }

    /// Returns the addresses of all nodes, including nodes that are known only from gossip.
    pub(crate) fn all(&self) -> BTreeMap<NodeId, Address> {
        let mut nodes: Vec<NodeId> = self.state.borrow().addresses.keys().copied().collect();
        nodes.extend(self.gossiped.lock().keys());
        nodes.into_iter().filter_map(|node| Some((node, self.get(node)?))).collect()
    }
}

/// Returns the protobuf message for a node's ID and address.
pub(crate) fn to_place((node, address): (NodeId, Address)) -> Place {
    let Address { peer, client, moves } = address;
    Place { node: node.0, peer, client, moves }
}

pub(crate) fn from_place(place: Place) -> (NodeId, Address) {
    let Place { node, peer, client, moves } = place;
    (NodeId(node), Address { peer, client, moves })
}
