//! [`Shard`], the interface through which a driver runs a node on several threads.

use super::board::Board;
use super::host::{EngineHost, Gauges};
use super::routes::Routes;
use super::shard_control::ShardControl;
use super::tablet_shard::TabletShard;
use super::{Event, Node};
use crate::balance::Traffic;
use crate::base::ids::KeyspaceId;
use crate::engine::{
    Action, Now, OrderedRequest, OrderedResponse, QuorumMode, RequestId, SHARD_COUNT_MAX,
    ShardPosition,
};
use crate::quorum::metrics::OLDEST_UNVERIFIED_MS;
use crate::store::{ColumnFamily, Span};
use std::collections::BTreeMap;
use std::sync::Arc;

/// A part of a node that has its own events, timers and actions. Shards can step concurrently.
///
/// A driver treats each shard like a [`Node`], with these additions:
///
/// - It passes requests and messages to the shard that [`Node::routes`] selects,
///   [`Event::Cluster`] to shard 0, and a store response to the shard that made the request.
/// - After a step, it delivers the events from [`Shard::take_transfers`].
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
            assert!(!self.is_loaded, "a node must be divided before its first step");
            let (board, shared) = (Arc::new(Board::new(count)), Arc::clone(&self.host.shared));
            for index in 1..=count {
                let host = EngineHost {
                    position: ShardPosition { index, count },
                    budgets: self.host.budgets.clone(),
                    shared: Arc::clone(&shared),
                    ..EngineHost::default()
                };
                let shard = TabletShard::new(self.id, self.engine_factory, host, board.clone());
                shards.push(Shard(Role::Tablets(Box::new(shard))));
            }
            self.routes = Arc::new(Routes { shard_count: count, shared, ..Routes::default() });
            self.shards = Some(ShardControl::new(board));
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

    /// Like [`Node::step_in_mode`].
    pub fn step(&mut self, now: Now, event: Event, mode: QuorumMode, actions: &mut Vec<Action>) {
        match &mut self.0 {
            Role::Control(node) => node.step_in_mode(now, event, mode, actions),
            Role::Tablets(shard) => shard.step(now, event, mode, actions),
        }
    }

    /// Like [`Node::step_ordered`]. [`Routes::shard_of_ordered`] selects the shard.
    pub fn step_ordered(
        &mut self,
        now: Now,
        ids: (RequestId, KeyspaceId),
        request: OrderedRequest,
        actions: &mut Vec<Action>,
    ) {
        match &mut self.0 {
            Role::Control(node) => node.step_ordered(now, ids, request, actions),
            Role::Tablets(shard) => shard.step_ordered(now, ids, request, actions),
        }
    }

    /// Like [`Node::take_ordered_responses`].
    pub fn take_ordered_responses(
        &mut self,
    ) -> impl Iterator<Item = (RequestId, OrderedResponse)> + '_ {
        self.host_mut().ordered_responses.drain(..)
    }

    /// Appends the events that this shard has for others, each with the index of its recipient.
    pub fn take_transfers(&mut self, transfers: &mut Vec<(usize, Event)>) {
        let woken = match &mut self.0 {
            Role::Control(node) => {
                let wakes = node.shards.as_mut().map(|it| std::mem::take(&mut it.wakes_shards));
                if wakes == Some(true) { 1..node.routes.shard_count + 1 } else { 0..0 }
            }
            Role::Tablets(shard) => 0..usize::from(std::mem::take(&mut shard.wakes_control)),
        };
        transfers.extend(woken.map(|shard| (shard, Event::Time)));
        let to_event = |(shard, from, message)| (shard, Event::Message { from, message });
        transfers.extend(self.host_mut().passed_on.drain(..).map(to_event));
    }

    /// Like [`Node::next_us`].
    pub fn next_us(&self) -> Option<u64> {
        self.host().timers.next_us()
    }

    /// Like [`Node::substitute_count`].
    pub fn substitute_count(&self, request: RequestId) -> u8 {
        self.host().substitute_count(request)
    }

    /// Like [`Node::report_corruption`]. Every shard must receive the report.
    pub fn report_corruption(
        &mut self,
        now: Now,
        family: ColumnFamily,
        span: &Span,
        actions: &mut Vec<Action>,
    ) {
        match &mut self.0 {
            Role::Control(node) => node.report_corruption(now, family, span, actions),
            Role::Tablets(shard) => shard.report_corruption(now, family, span, actions),
        }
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
