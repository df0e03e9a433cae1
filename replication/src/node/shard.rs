//! [`Shard`], the interface through which a driver runs a node on several threads.

use super::board::Board;
use super::host::{AdapterState, EngineHost, Gauges};
use super::input::Input;
use super::router::Node;
use super::tablet_shard::TabletShard;
use crate::balance::Traffic;
use crate::base::ids::KeyspaceId;
use crate::cluster::Cluster;
use crate::protocol::{Now, Outputs, SHARD_COUNT_MAX, ShardPosition};
use crate::quorum::metrics::OLDEST_UNVERIFIED_MS;
use std::collections::BTreeMap;
use std::sync::Arc;

/// A part of a node that has its own inputs, timers and outputs. Shards can run concurrently.
///
/// A driver treats each shard like a [`Node`], with these additions:
///
/// - It passes requests and messages to the shard that [`Node::routes`] selects,
///   [`Input::Cluster`] to shard 0, [`Input::Corruption`] to every shard, and a store response to
///   the shard that made the request.
/// - It performs [`Output::Redirect`](crate::protocol::Output::Redirect) and
///   [`Output::Wake`](crate::protocol::Output::Wake).
/// - All shards use one store. Only the store requests of one shard must be executed in order.
#[derive(Debug)]
pub struct Shard(Role);

#[derive(Debug)]
enum Role {
    Control(Box<Node>),
    Tablets(Box<TabletShard>),
}

impl Node {
    /// Divides the node into the control shard, which comes first, and `count` shards for its
    /// tablets. With a count of 0, the control shard runs all engines. The count is capped at
    /// [`SHARD_COUNT_MAX`], and can differ between restarts and between nodes.
    ///
    /// # Panics
    /// If `count` is not 0 and the node has already loaded its state.
    pub fn into_shards(mut self, count: usize) -> Vec<Shard> {
        let count = count.min(SHARD_COUNT_MAX);
        let mut shards = Vec::with_capacity(count + 1);
        if count > 0 {
            let board = Arc::new(Board::new(count));
            for index in 1..=count {
                let host = self.host.for_shard(ShardPosition { index, count });
                let shard = TabletShard::new(self.id(), host, Arc::clone(&board));
                shards.push(Shard(Role::Tablets(Box::new(shard))));
            }
            self.divide(count, board);
        }
        shards.insert(0, Shard(Role::Control(Box::new(self))));
        shards
    }
}

impl Shard {
    /// Returns the node if this is the control shard.
    pub fn node(&self) -> Option<&Node> {
        if let Role::Control(node) = &self.0 { Some(node) } else { None }
    }

    /// Like [`Shard::node`], with mutable access.
    pub fn node_mut(&mut self) -> Option<&mut Node> {
        if let Role::Control(node) = &mut self.0 { Some(node) } else { None }
    }

    /// Returns the cluster state of a tablet shard's last step. The control shard passes it on
    /// before the end of the step in which it has changed.
    #[doc(hidden)]
    #[inline]
    pub fn adopted_cluster(&self) -> Option<&Arc<Cluster>> {
        if let Role::Tablets(shard) = &self.0 { Some(&shard.view.cluster) } else { None }
    }

    fn host(&self) -> &EngineHost {
        match &self.0 {
            Role::Control(node) => &node.host,
            Role::Tablets(shard) => &shard.host,
        }
    }

    fn host_mut(&mut self) -> &mut EngineHost {
        match &mut self.0 {
            Role::Control(node) => &mut node.host,
            Role::Tablets(shard) => &mut shard.host,
        }
    }

    /// Like [`Node::process`].
    pub fn process(&mut self, now: Now, inputs: impl IntoIterator<Item = Input>) -> &mut Outputs {
        match &mut self.0 {
            Role::Control(node) => node.process(now, inputs),
            Role::Tablets(shard) => shard.process(now, inputs),
        }
    }

    /// Returns the outputs that the driver has yet to perform.
    pub fn outputs(&mut self) -> &mut Outputs {
        &mut self.host_mut().io.outputs
    }

    /// Like [`Node::next_us`].
    pub fn next_us(&self) -> Option<u64> {
        self.host().io.timers.next_us()
    }

    pub(crate) fn adapter_state(&self) -> &AdapterState {
        &self.host().adapter_state
    }

    pub(crate) fn adapter_state_mut(&mut self) -> &mut AdapterState {
        &mut self.host_mut().adapter_state
    }

    /// Like [`Node::take_traffic`], for this shard alone.
    pub fn take_traffic(&mut self) -> Traffic {
        self.host_mut().traffic.take()
    }

    /// Like [`Node::gauges`], for this shard alone. See [`combine_gauges`].
    pub fn gauges(&self) -> Gauges {
        self.host().gauges()
    }
}

/// Combines the results of [`Shard::gauges`] into those of the node.
pub fn combine_gauges(shards: impl IntoIterator<Item = Gauges>) -> Gauges {
    let mut totals: BTreeMap<KeyspaceId, Vec<(&'static str, u64)>> = BTreeMap::new();
    for (keyspace, gauges) in shards.into_iter().flatten() {
        let totals = totals.entry(keyspace).or_default();
        for (name, value) in gauges {
            match totals.iter_mut().find(|(known, _)| *known == name) {
                Some((_, total)) if name == OLDEST_UNVERIFIED_MS => *total = value.max(*total),
                Some((_, total)) => *total += value,
                None => totals.push((name, value)),
            }
        }
    }
    totals.into_iter().collect()
}
