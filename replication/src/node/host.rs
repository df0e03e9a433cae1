//! Runs the engines of one shard, and owns the state that they share.

use crate::balance::Traffic;
use crate::base::arena::BytesArena;
use crate::base::budget::Budgets;
use crate::base::ids::{Epoch, KeyspaceId, NodeId};
use crate::cluster::Cluster;
use crate::engine::{
    Action, DirectReads, Engine, EngineContext, Identity, Now, OrderedResponse, RequestId,
    ShardPosition, SharedState, Timers,
};
use crate::membership::{CounterHistory, Peers};
use crate::store::{ColumnFamily, Span};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The gauges and counters of each keyspace.
pub type Gauges = Vec<(KeyspaceId, Vec<(&'static str, u64)>)>;

/// The state of the node that its engines can read during a step.
#[derive(Clone, Copy, Debug)]
pub(super) struct NodeState<'a> {
    pub(super) now: Now,
    pub(super) id: NodeId,
    pub(super) cluster: &'a Cluster,
    pub(super) peers: &'a Peers,
    pub(super) saved_epoch: Epoch,
    pub(super) synced_epoch: Epoch,
    pub(super) allows_sloppy_quorums: bool,
}

#[derive(Debug, Default)]
pub(super) struct EngineHost {
    pub(super) position: ShardPosition,
    pub(super) engines: BTreeMap<KeyspaceId, Box<dyn Engine + Send>>,
    pub(super) identity: Identity,
    pub(super) counter_history: CounterHistory,
    pub(super) timers: Timers,
    pub(super) budgets: Budgets,
    pub(super) shared: Arc<SharedState>,
    pub(super) traffic: Traffic,
    /// The responses of the current step that counted substitutes, and how many.
    pub(super) substitute_counts: Vec<(RequestId, u8)>,
    /// The responses to ordered requests that the driver has yet to take.
    pub(super) ordered_responses: Vec<(RequestId, OrderedResponse)>,
    /// The peers that engines have sent messages to. They are due for a probe.
    pub(super) contacted: BTreeSet<NodeId>,
    /// Messages for other shards, as (shard, sender, message with its envelope).
    pub(super) passed_on: Vec<(usize, NodeId, Bytes)>,
    pub(super) arena: BytesArena,
}

impl EngineHost {
    /// Runs `step` on the engine of keyspace `id`, if there is one.
    pub(super) fn with_engine(
        &mut self,
        node: NodeState<'_>,
        id: KeyspaceId,
        actions: &mut Vec<Action>,
        step: impl FnOnce(&mut dyn Engine, &mut EngineContext<'_>),
    ) {
        let Some(engine) = self.engines.get_mut(&id) else { return };
        let keyspace =
            node.cluster.keyspace(id).expect("an engine is removed together with its keyspace");
        let mut cx = EngineContext {
            now: node.now,
            node: node.id,
            id,
            cluster: node.cluster,
            peers: node.peers,
            identity: &mut self.identity,
            moments: &mut self.counter_history,
            keyspace,
            saved_epoch: node.saved_epoch,
            synced_epoch: node.synced_epoch,
            allows_sloppy_quorums: node.allows_sloppy_quorums,
            shard: self.position,
            shared: &self.shared,
            timers: &mut self.timers,
            budgets: &self.budgets,
            substitute_counts: &mut self.substitute_counts,
            ordered_responses: &mut self.ordered_responses,
            traffic: &mut self.traffic,
            passed_on: &mut self.passed_on,
            arena: &mut self.arena,
            actions,
        };
        let action_count = cx.actions.len();
        step(&mut **engine, &mut cx);
        for action in &actions[action_count..] {
            if let Action::Send { to, .. } = action {
                self.contacted.insert(*to);
            }
        }
    }

    /// Stops the engines of the keyspaces that `next` no longer has.
    pub(super) fn stop_dropped(
        &mut self,
        node: NodeState<'_>,
        next: &Cluster,
        actions: &mut Vec<Action>,
    ) {
        let ids = self.engines.keys().copied().filter(|id| next.keyspace(*id).is_err());
        for id in ids.collect::<Vec<KeyspaceId>>() {
            self.with_engine(node, id, actions, |engine, cx| engine.dropped(cx));
            self.engines.remove(&id);
        }
    }

    /// Starts `new_engines`, and notifies all engines that the cluster state was `previous`.
    pub(super) fn announce(
        &mut self,
        node: NodeState<'_>,
        previous: &Cluster,
        new_engines: Vec<(KeyspaceId, Box<dyn Engine + Send>)>,
        actions: &mut Vec<Action>,
    ) {
        for (id, engine) in new_engines {
            self.engines.insert(id, engine);
            self.with_engine(node, id, actions, |engine, cx| engine.start(cx));
        }
        let has_same_nodes = previous.nodes == node.cluster.nodes;
        for id in self.engines.keys().copied().collect::<Vec<KeyspaceId>>() {
            let is_unchanged = has_same_nodes && node.cluster.has_same_keyspace(previous, id);
            self.with_engine(node, id, actions, |engine, cx| match is_unchanged {
                true => engine.other_keyspace_changed(cx),
                false => engine.cluster_changed(cx),
            });
        }
    }

    pub(super) fn report_corruption(
        &mut self,
        node: NodeState<'_>,
        family: ColumnFamily,
        span: &Span,
        actions: &mut Vec<Action>,
    ) {
        if let ColumnFamily::Records(id) | ColumnFamily::Sums(id) | ColumnFamily::Graves(id) =
            family
        {
            self.with_engine(node, id, actions, |engine, cx| {
                engine.corruption_found(cx, family, span)
            });
        }
    }

    pub(super) fn substitute_count(&self, request: RequestId) -> u8 {
        self.substitute_counts.iter().find(|(id, _)| *id == request).map_or(0, |(_, count)| *count)
    }

    pub(super) fn direct_reads(&self) -> BTreeMap<KeyspaceId, Arc<dyn DirectReads>> {
        let reads = self.engines.iter().map(|(id, engine)| Some((*id, engine.direct_reads()?)));
        reads.flatten().collect()
    }

    pub(super) fn gauges(&self) -> Gauges {
        let engines = self.engines.iter();
        engines.map(|(id, engine)| (*id, [engine.gauges(), engine.counters()].concat())).collect()
    }
}
