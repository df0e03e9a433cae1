//! Runs the engines of one shard, and owns the state that they share.

use super::io::Io;
use super::requests;
use super::routes::Routes;
use crate::balance::Traffic;
use crate::base::arena::BytesArena;
use crate::base::budget::Budgets;
use crate::base::ids::{Epoch, KeyspaceId, NodeId};
use crate::base::into_map::IntoMap;
use crate::cluster::{Cluster, Keyspace};
use crate::membership::{CounterHistory, Peers};
use crate::protocol::{
    DirectReads, Engine, EngineContext, EngineFactory, Identity, RequestId, ShardPosition,
    SharedState,
};
use crate::request::{Request, RequestError, Response};
use crate::storage::{ColumnFamily, Span};
use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The gauges and counters of each keyspace.
pub type Gauges = Vec<(KeyspaceId, Vec<(&'static str, u64)>)>;

pub(super) type NewEngines = Vec<(KeyspaceId, Box<dyn Engine + Send>)>;

/// What the adapter of a released interface keeps between the steps of a shard.
pub(crate) type AdapterState = Option<Box<dyn Any + Send>>;

/// The state of the node that its engines can read during a step.
#[derive(Clone, Copy, Debug)]
pub(super) struct NodeState<'a> {
    pub(super) id: NodeId,
    pub(super) cluster: &'a Cluster,
    pub(super) peers: &'a Peers,
    pub(super) saved_epoch: Epoch,
    pub(super) synced_epoch: Epoch,
}

#[derive(Debug)]
pub(super) struct HostedEngine {
    pub(super) engine: Box<dyn Engine + Send>,
    /// The number of splits since the keyspace's tablets were assigned to shards.
    shard_shift: u32,
}

pub(super) struct EngineHost {
    factory: EngineFactory,
    pub(super) io: Io,
    pub(super) position: ShardPosition,
    pub(super) engines: BTreeMap<KeyspaceId, HostedEngine>,
    pub(super) identity: Identity,
    pub(super) counter_history: CounterHistory,
    pub(super) budgets: Budgets,
    pub(super) shared: Arc<SharedState>,
    pub(super) traffic: Traffic,
    /// The peers that engines have sent messages to. They are due for a probe.
    pub(super) contacted: BTreeSet<NodeId>,
    arena: BytesArena,
    pub(super) adapter_state: AdapterState,
}

impl std::fmt::Debug for EngineHost {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.engines.fmt(f)
    }
}

impl EngineHost {
    /// Creates the host of a control shard.
    pub(super) fn new(factory: EngineFactory) -> EngineHost {
        EngineHost {
            factory,
            io: Io::default(),
            position: ShardPosition::default(),
            engines: BTreeMap::new(),
            identity: Identity::default(),
            counter_history: CounterHistory::default(),
            budgets: Budgets::default(),
            shared: Arc::default(),
            traffic: Traffic::default(),
            contacted: BTreeSet::new(),
            arena: BytesArena::default(),
            adapter_state: None,
        }
    }

    /// Creates the host of another shard of the same node.
    pub(super) fn for_shard(&self, position: ShardPosition) -> EngineHost {
        let (budgets, shared) = (self.budgets.clone(), Arc::clone(&self.shared));
        EngineHost { position, budgets, shared, ..EngineHost::new(Arc::clone(&self.factory)) }
    }

    pub(super) fn create_engine(&self, keyspace: &Keyspace) -> Option<Box<dyn Engine + Send>> {
        (self.factory)(&keyspace.settings().engine)
    }

    /// Returns whether the first incarnation has begun. Later ones affect only the assignment of
    /// dots, so the node keeps serving between them.
    pub(super) fn has_started(&self) -> bool {
        self.identity.process() != 0
    }

    /// Passes a client request to the engine of its keyspace, or rejects it.
    pub(super) fn request(
        &mut self,
        node: NodeState<'_>,
        id: RequestId,
        keyspace: KeyspaceId,
        request: Request,
    ) {
        if !self.has_started() {
            return self.reject(id, RequestError::Overloaded { retry_after_ms: 50 });
        }
        match self.enter(node, keyspace) {
            Some((engine, mut cx)) => requests::submit(engine, &mut cx, id, request),
            None => {
                self.reject(id, requests::missing_engine_error(node.cluster, keyspace, request))
            }
        }
    }

    pub(super) fn reject(&mut self, id: RequestId, error: RequestError) {
        self.io.outputs.respond(id, Response::Error(error));
    }

    /// Runs `step` on the engine of keyspace `id`, if there is one.
    pub(super) fn with_engine(
        &mut self,
        node: NodeState<'_>,
        id: KeyspaceId,
        step: impl FnOnce(&mut dyn Engine, &mut EngineContext<'_>),
    ) {
        if let Some((engine, mut cx)) = self.enter(node, id) {
            step(engine, &mut cx);
        }
    }

    /// Returns the engine of keyspace `id`, if there is one, and the context for its steps.
    #[inline]
    pub(super) fn enter<'a>(
        &'a mut self,
        node: NodeState<'a>,
        id: KeyspaceId,
    ) -> Option<(&'a mut dyn Engine, EngineContext<'a>)> {
        let HostedEngine { engine, shard_shift } = self.engines.get_mut(&id)?;
        let keyspace =
            node.cluster.keyspace(id).expect("an engine is removed together with its keyspace");
        let cx = EngineContext {
            now: self.io.now,
            node: node.id,
            id,
            cluster: node.cluster,
            peers: node.peers,
            identity: &mut self.identity,
            moments: &mut self.counter_history,
            keyspace,
            saved_epoch: node.saved_epoch,
            synced_epoch: node.synced_epoch,
            shard: self.position,
            shard_shift: *shard_shift,
            shared: &self.shared,
            timers: &mut self.io.timers,
            budgets: &self.budgets,
            traffic: &mut self.traffic,
            arena: &mut self.arena,
            outputs: &mut self.io.outputs,
            contacted: &mut self.contacted,
        };
        Some((&mut **engine, cx))
    }

    /// Stops the engines of the keyspaces that `next` no longer has.
    pub(super) fn stop_dropped(&mut self, node: NodeState<'_>, next: &Cluster) {
        let ids = self.engines.keys().copied().filter(|id| next.keyspace(*id).is_err());
        for id in ids.collect::<Vec<KeyspaceId>>() {
            self.stop(node, id);
            self.shared.passed_hints().retain(|(keyspace, _), _| *keyspace != id);
        }
    }

    /// Stops and removes the engine of keyspace `id`, if there is one.
    pub(super) fn stop(&mut self, node: NodeState<'_>, id: KeyspaceId) {
        self.with_engine(node, id, |engine, cx| engine.dropped(cx));
        self.engines.remove(&id);
    }

    /// Returns false while the engine of keyspace `id` loads its state.
    pub(super) fn has_loaded(&self, id: KeyspaceId) -> bool {
        self.engines.get(&id).is_none_or(|it| it.engine.has_started())
    }

    /// Starts `new_engines`, and notifies all engines that the cluster state was `previous`.
    pub(super) fn announce(
        &mut self,
        node: NodeState<'_>,
        routes: &Routes,
        previous: &Cluster,
        new_engines: NewEngines,
    ) {
        let shift_of = |id| routes.keyspaces.get(&id).map_or(0, |route| route.shard_shift);
        self.engines.iter_mut().for_each(|(id, it)| it.shard_shift = shift_of(*id));
        for (id, engine) in new_engines {
            self.engines.insert(id, HostedEngine { engine, shard_shift: shift_of(id) });
            self.with_engine(node, id, |engine, cx| engine.start(cx));
        }
        let has_same_nodes = previous.nodes == node.cluster.nodes;
        for id in self.engines.keys().copied().collect::<Vec<KeyspaceId>>() {
            let is_unchanged = has_same_nodes && node.cluster.has_same_keyspace(previous, id);
            self.with_engine(node, id, |engine, cx| match is_unchanged {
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
    ) {
        if let Some(id) = family.keyspace() {
            self.with_engine(node, id, |engine, cx| engine.corruption_found(cx, family, span));
        }
    }

    pub(super) fn direct_reads(&self) -> BTreeMap<KeyspaceId, Arc<dyn DirectReads>> {
        let reads = self.engines.iter().map(|(id, it)| Some((*id, it.engine.direct_reads()?)));
        reads.flatten().into_map()
    }

    pub(super) fn gauges(&self) -> Gauges {
        let engines = self.engines.iter().map(|(id, it)| (id, &it.engine));
        engines.map(|(id, engine)| (*id, [engine.gauges(), engine.counters()].concat())).collect()
    }
}
