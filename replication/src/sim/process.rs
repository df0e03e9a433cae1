//! The running process of a simulated node: its shards, and the routing of events between them.

use crate::base::ids::{Epoch, NodeId};
use crate::cluster::Keyspace;
use crate::node::{Gauges, Input, Node, Routes, Shard, combine_gauges};
use std::collections::VecDeque;
use std::sync::Arc;
use xxhash_rust::xxh3::xxh3_64;

/// A node that is divided into shards, like that of a server.
#[derive(Debug)]
pub(super) struct Process {
    pub(super) shards: Vec<Shard>,
    /// The inputs of each shard's next burst.
    pub(super) inboxes: Vec<Vec<Input>>,
    /// During faults, a tablet shard collects inputs for this long, like a busy thread.
    pub(super) burst_us: u64,
    /// The node's routes at the latest events, newest first.
    routes: VecDeque<Arc<Routes>>,
    routes_lag_count: usize,
}

impl Process {
    /// Divides `node` into 0 to 3 tablet shards. The count and the size of its loads vary between
    /// nodes and restarts.
    pub(super) fn new(mut node: Node, seed: u64, process_number: u64) -> Process {
        let NodeId(id) = node.id();
        let hash = xxh3_64([seed, id, process_number].map(u64::to_le_bytes).as_flattened());
        if hash >> 63 == 1 {
            // Any 2 records make a load.
            node.limit_bulk_loads(12_000);
        }
        if !(hash >> 48).is_multiple_of(8) {
            node.enable_resharding();
        }
        let shards = node.into_shards([0, 1, 2, 2, 2, 3][hash as usize % 6]);
        let inboxes = shards.iter().map(|_| Vec::new()).collect();
        Process {
            shards,
            inboxes,
            burst_us: [0, 0, 300, 3000][(hash >> 32) as usize % 4],
            routes: VecDeque::new(),
            routes_lag_count: [0, 1, 4][(hash >> 40) as usize % 3],
        }
    }

    pub(super) fn node(&self) -> &Node {
        self.shards[0].node().expect("the first shard is the control shard")
    }

    pub(super) fn epoch(&self) -> Epoch {
        self.node().cluster().epoch()
    }

    /// Returns the shard for an event from outside the node. After a split, the routes may lag by a
    /// few events, like those of a server's other threads.
    pub(super) fn shard_of(&mut self, event: &Input, may_lag: bool) -> usize {
        let has_split = |(_, it): (_, &Keyspace)| it.first_tablets() != it.settings().tablets;
        let lags = may_lag && self.node().cluster().keyspaces().any(has_split);
        self.routes.push_front(Arc::clone(self.node().routes()));
        self.routes.truncate(1 + if lags { self.routes_lag_count } else { 0 });
        let routes = &self.routes[self.routes.len() - 1];
        match event {
            Input::Request { keyspace, request, .. } => routes.shard_for(*keyspace, request),
            Input::Message { message, .. } => routes.shard_of_message(message),
            _ => 0,
        }
    }

    /// Returns the earliest timer of all shards, and its shard.
    pub(super) fn next_timer(&self) -> Option<(u64, usize)> {
        let shards = self.shards.iter().enumerate();
        shards.filter_map(|(index, shard)| Some((shard.next_us()?, index))).min()
    }

    /// Returns the sum of a gauge over all keyspaces.
    pub(super) fn gauge(&self, name: &str) -> u64 {
        let gauges = self.gauges().into_iter().flat_map(|(_, list)| list);
        gauges.filter(|gauge| gauge.0 == name).map(|gauge| gauge.1).sum()
    }

    pub(super) fn gauges(&self) -> Gauges {
        combine_gauges(self.shards.iter().map(Shard::gauges))
    }
}
