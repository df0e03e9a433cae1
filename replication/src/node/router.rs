//! [`Node`], the top level of the control shard: routes inputs to its parts, and their outcomes
//! onward.

use super::board::Board;
use super::control::Control;
use super::host::{AdapterState, EngineHost, NodeState};
use super::incarnations::Incarnations;
use super::input::Input;
use super::io::{HEARTBEAT_TOKEN, INCARNATION_TOKEN, Io, LOAD_TOKEN, RESHARD_TOKEN, SAVE_TOKEN};
use super::liveness::Liveness;
use super::persistence::{Adoption, Persistence};
use super::routes::{Routes, split_envelope};
use super::shard_control::ShardControl;
use super::startup::{Loaded, Startup};
use super::state_transfer::{StateTransfer, apply_deltas};
use crate::balance::{MoveLimit, Traffic};
use crate::base::budget::Budgets;
use crate::base::ids::{Epoch, KeyspaceId, NodeId};
use crate::base::into_map::IntoMap;
use crate::cluster::{Cluster, Feature};
use crate::membership::{Echo, HEARTBEAT_US, Heartbeat, LoadReport, NodeLoad, Peers};
use crate::protocol::{DirectReads, Engine, Now, Output, Outputs, Ticket};
use crate::request::RequestError;
use crate::storage::StoreResult;
use crate::version::Incarnation;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The state machine of one cluster node. It does no I/O; see [`Node::process`].
pub struct Node {
    id: NodeId,
    cluster: Cluster,
    /// The engines that are not divided between tablet shards.
    pub(super) host: EngineHost,
    startup: Startup,
    incarnations: Incarnations,
    persistence: Persistence,
    liveness: Liveness,
    state_transfer: StateTransfer,
    shards: ShardControl,
}

impl std::fmt::Debug for Node {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let epoch = self.cluster.epoch();
        let mut node = f.debug_struct("Node");
        node.field("id", &self.id).field("epoch", &epoch).field("engines", &self.host.engines);
        node.finish_non_exhaustive()
    }
}

impl Node {
    /// Creates the node for a newly started process. Its first input begins loading its state from
    /// the store. `seed` seeds the random choice of gossip targets. `create_engine` creates an
    /// engine by name, like [`builtin_engine`](super::builtin_engine).
    pub fn with_engines(
        id: NodeId,
        seed: u64,
        create_engine: impl Fn(&str) -> Option<Box<dyn Engine + Send>> + Send + Sync + 'static,
    ) -> Node {
        let mut host = EngineHost::new(Arc::new(create_engine));
        host.io.wake_after(0, LOAD_TOKEN);
        Node {
            id,
            cluster: Cluster::default(),
            host,
            startup: Startup::default(),
            incarnations: Incarnations::default(),
            persistence: Persistence::default(),
            liveness: Liveness::new(id, seed),
            state_transfer: StateTransfer::default(),
            shards: ShardControl::default(),
        }
    }

    /// Processes a burst of inputs in order, then the expired timers. Returns the outputs that the
    /// driver has yet to perform.
    ///
    /// The node reuses its buffers, so it allocates nothing to pass requests in and responses out.
    pub fn process(&mut self, now: Now, inputs: impl IntoIterator<Item = Input>) -> &mut Outputs {
        self.host.io.now = now;
        let mut inputs = inputs.into_iter().peekable();
        while let Some(input) = inputs.next() {
            self.handle(input, inputs.peek().is_none());
        }
        &mut self.host.io.outputs
    }

    /// Limits the memory of the requests that this node coordinates to about `bytes`. Requests
    /// beyond the limit fail with [`Overloaded`](crate::request::RequestError::Overloaded). By
    /// default there is no limit. Call this before [`Node::into_shards`].
    pub fn limit_request_memory(&mut self, bytes: usize) {
        self.host.budgets = Budgets::new(bytes);
    }

    /// Limits the memory of tablet copies alone, so that even a few records make a load.
    #[cfg(feature = "sim")]
    pub(crate) fn limit_bulk_loads(&mut self, bytes: usize) {
        self.host.budgets.bulk_loads = crate::base::bulk_buffer::BulkLimits::new(bytes);
    }

    /// Limits the total size of the records that this node holds as a substitute for other nodes.
    /// Beyond it, the node refuses to substitute. The default is 4 GiB.
    pub fn limit_substitute_space(&mut self, bytes: u64) {
        self.host.shared.limit_substitute_space(bytes);
    }

    /// Returns the size of the records that this node holds as a substitute, and its limit.
    pub fn substitute_space(&self) -> (u64, u64) {
        self.host.shared.substitute_space()
    }

    /// Returns whether all nodes support `feature`, as far as this one knows.
    #[doc(hidden)]
    pub fn allows(&self, feature: Feature) -> bool {
        self.liveness.peers.all_support(feature)
    }

    /// Returns the node's id.
    pub fn id(&self) -> NodeId {
        self.id
    }

    /// Returns the latest cluster state that this node knows.
    pub fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    /// Returns this node's view of its peers: reachability, clock skew and the cluster time.
    pub fn peers(&self) -> &Peers {
        &self.liveness.peers
    }

    /// Returns whether the node and the engines of all its keyspaces have loaded their state.
    pub fn is_ready(&self) -> bool {
        self.host.has_started()
            && self.host.engines.values().all(|it| it.engine.has_started())
            && self.shards.are_ready(self.cluster.epoch())
    }

    /// Returns the nodes that are down: gossip does not consider them alive, and this node's own
    /// probes of them fail.
    ///
    /// This is for operators and for the autoscaler. Request routing does not use it.
    pub fn down(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.cluster.nodes().map(|node| node.id).filter(|node| self.liveness.is_down(*node))
    }

    /// Returns the peers that are [impaired](Node::set_impaired).
    pub fn impaired(&self) -> impl Iterator<Item = NodeId> {
        self.cluster().nodes().map(|node| node.id).filter(|id| self.peers().is_impaired(*id))
    }

    /// Sets whether this node is *impaired*: it should be avoided, for example because it is about
    /// to stop or its disk has stalled. It then hands over its Raft leaderships, and the other
    /// nodes prefer other replicas. It still serves requests and counts towards quorums.
    ///
    /// The change takes effect at the next heartbeat, within [`HEARTBEAT_US`].
    pub fn set_impaired(&mut self, is_impaired: bool) {
        self.liveness.peers.set_locally_impaired(is_impaired);
    }

    /// Sets this node's load, which gossip spreads to the other nodes.
    pub fn report_load(&mut self, load: NodeLoad) {
        if load.disk_capacity_bytes > 0 {
            let free_bytes = load.disk_capacity_bytes.saturating_sub(load.disk_used_bytes);
            self.host.shared.set_free_bytes(free_bytes);
        }
        self.liveness.loads.record_own(self.id, self.host.identity.process(), load);
    }

    /// Returns the latest load that `node` has reported, or `None` if none has arrived. The report
    /// of a node that is down is outdated.
    pub fn load(&self, node: NodeId) -> Option<NodeLoad> {
        self.liveness.loads.get(node).map(|report| report.load)
    }

    /// Returns the read fast path of each keyspace that has one. Without resharding, the result
    /// changes only when the cluster state or [`Node::adopted_epoch`] does.
    pub fn direct_reads(&self) -> BTreeMap<KeyspaceId, Arc<dyn DirectReads>> {
        self.host.direct_reads().into_iter().chain(self.shards.direct_reads()).into_map()
    }

    /// Returns the monotonic time of the next timer. The driver must pass [`Input::Time`] at
    /// that time or soon after.
    pub fn next_us(&self) -> Option<u64> {
        self.host.io.timers.next_us()
    }

    /// Returns the gauges and counters of each keyspace, for status output and metrics. They
    /// exclude those of tablet shards.
    pub fn gauges(&self) -> Vec<(KeyspaceId, Vec<(&'static str, u64)>)> {
        self.host.gauges()
    }

    /// Returns the names in [`Node::gauges`] that are monotonic counters.
    pub fn counter_names(&self) -> Vec<&'static str> {
        self.host
            .engines
            .values()
            .flat_map(|it| it.engine.counters())
            .map(|(name, _)| name)
            .collect()
    }

    /// Returns the routes for the current epoch. Without tablet shards, they all lead to shard 0.
    pub fn routes(&self) -> &Arc<Routes> {
        &self.shards.routes
    }

    /// Returns a number that grows whenever [`Node::routes`] or [`Node::direct_reads`] changes.
    pub fn routes_version(&self) -> u64 {
        self.shards.routes_version
    }

    /// Lets the node spread a quorum keyspace over more shards after it has split. The driver must
    /// then follow [`Node::routes_version`], because the routes can change within an epoch.
    pub fn enable_resharding(&mut self) {
        self.shards.resharding.get_or_insert_default();
    }

    /// Returns how often this node has reassigned the tablets of a keyspace to its shards.
    pub fn reshard_count(&self) -> u64 {
        self.shards.resharding.as_ref().map_or(0, |schedule| schedule.commit_count)
    }

    /// Returns the newest epoch that every shard has adopted. [`Node::direct_reads`] covers the
    /// keyspaces of that epoch.
    pub fn adopted_epoch(&self) -> Epoch {
        self.shards.adopted_epoch(&self.cluster)
    }

    /// Limits the rate at which this node copies and hands off tablets. By default there is no
    /// limit.
    pub fn limit_moves(&mut self, limit: MoveLimit) {
        self.host.shared.moves().set_limit(limit);
    }

    /// Returns the requests that this node has served as a replica since the last call. They
    /// exclude [direct reads](Node::direct_reads), which the driver counts itself, and the
    /// requests of tablet shards.
    pub fn take_traffic(&mut self) -> Traffic {
        self.host.traffic.take()
    }

    pub(crate) fn adapter_state(&self) -> &AdapterState {
        &self.host.adapter_state
    }

    pub(crate) fn adapter_state_mut(&mut self) -> &mut AdapterState {
        &mut self.host.adapter_state
    }

    /// Makes this the control shard of `shard_count` tablet shards.
    pub(super) fn divide(&mut self, shard_count: usize, board: Arc<Board>) {
        assert!(!self.startup.is_loaded(), "a node must be divided before its first input");
        let shared = Arc::clone(&self.host.shared);
        self.shards.divide(Routes { shard_count, shared, ..Routes::default() }, board);
    }

    /// Returns the engines of the control shard, the state that they can read, and the exchange
    /// with the tablet shards.
    fn engines(&mut self) -> (&mut EngineHost, NodeState<'_>, &mut ShardControl) {
        let state = NodeState {
            id: self.id,
            cluster: &self.cluster,
            peers: &self.liveness.peers,
            saved_epoch: self.persistence.saved_epoch,
            synced_epoch: self.persistence.synced_epoch,
        };
        (&mut self.host, state, &mut self.shards)
    }

    /// Calls a method of [`Persistence`].
    fn persist(&mut self, call: impl FnOnce(&mut Persistence, &mut Io, Adoption<'_>)) {
        let (node, cluster, adopted_epoch) = (self.id, &self.cluster, self.adopted_epoch());
        call(&mut self.persistence, &mut self.host.io, Adoption { node, cluster, adopted_epoch });
    }

    fn handle(&mut self, input: Input, ends_burst: bool) {
        if self.shards.begin_step(&self.cluster, &mut self.host.identity) {
            self.persist(Persistence::on_epoch_adopted);
        }
        let (host, node, shards) = self.engines();
        match input {
            // The driver's routes were older than the keyspace.
            Input::Request { id, keyspace, .. }
                if shards.routes.keyspaces.contains_key(&keyspace) =>
            {
                host.reject(id, RequestError::Overloaded { retry_after_ms: 1 });
            }
            Input::Request { id, keyspace, request } => host.request(node, id, keyspace, request),
            Input::Message { from, message } => self.receive(from, message),
            Input::Stored { ticket: Ticket { keyspace: Some(id), token }, result } => {
                host.with_engine(node, id, |engine, cx| engine.stored(cx, token, result));
            }
            Input::Stored { ticket, result } => self.on_stored(ticket.token, result),
            Input::Cluster(cluster) => self.adopt(cluster),
            Input::Corruption { family, span } => host.report_corruption(node, family, &span),
            Input::Time => {}
        }
        while ends_burst && let Some(Ticket { keyspace, token }) = self.host.io.take_due_timer() {
            let (host, node, _) = self.engines();
            match keyspace {
                Some(id) => host.with_engine(node, id, |engine, cx| engine.wake(cx, token)),
                None => self.on_timer(token),
            }
        }
        if self.startup.is_loaded() && self.host.identity.incarnation().is_none() {
            // An engine may have ended the current incarnation.
            self.incarnations.start_next(&mut self.host.io);
        }
        let (host, node, shards) = self.engines();
        shards.end_step(host, node);
    }

    fn receive(&mut self, from: NodeId, message: Bytes) {
        // An invalid envelope means that the message was corrupted in transit. Drop it, because no
        // caller could act on an error.
        let Some((epoch, keyspace, body)) = split_envelope(message.clone()) else { return };
        if keyspace == KeyspaceId(0) {
            return self.receive_control(from, epoch, &body);
        }
        if epoch > self.cluster.epoch() {
            return self.state_transfer.defer(&mut self.host.io, from, message);
        }
        self.update_peer(from, epoch);
        let (host, node, shards) = self.engines();
        match shards.routes.shard_of_body(keyspace, &body) {
            0 => host.with_engine(node, keyspace, |it, cx| it.receive(cx, from, epoch, body)),
            shard => host.io.outputs.push_other(Output::Redirect { shard, from, message }),
        }
    }

    fn receive_control(&mut self, from: NodeId, epoch: Epoch, body: &[u8]) {
        let Ok((control, trailer)) = postcard::take_from_bytes::<Control>(body) else { return };
        let (io, cluster) = (&mut self.host.io, &self.cluster);
        match control {
            Control::Heartbeat(it) => self.on_heartbeat(from, epoch, (it, None, None), trailer),
            Control::HeartbeatWithLoad(heartbeat, load) => {
                self.on_heartbeat(from, epoch, (heartbeat, Some(load), None), trailer);
            }
            Control::HeartbeatWithEcho(heartbeat, load, echo) => {
                self.on_heartbeat(from, epoch, (heartbeat, load, Some(echo)), trailer);
            }
            Control::Gossip(packet) => self.liveness.on_gossip(io, cluster, &packet),
            Control::Behind => self.update_peer(from, epoch),
            Control::Cluster(bytes) => {
                if let Ok(cluster) = Cluster::decode(&bytes) {
                    self.adopt_from_peer(cluster);
                }
            }
            Control::Deltas(_) if epoch <= cluster.epoch() => {}
            Control::Deltas(deltas) => match apply_deltas(cluster, deltas) {
                Some(cluster) => self.adopt_from_peer(cluster),
                None => Control::NeedsState.send(io, from, cluster.epoch()),
            },
            Control::NeedsState => {
                Control::Cluster(cluster.encode().into()).send(io, from, cluster.epoch());
            }
        }
    }

    fn on_heartbeat(
        &mut self,
        from: NodeId,
        epoch: Epoch,
        (heartbeat, load, echo): (Heartbeat, Option<LoadReport>, Option<Echo>),
        trailer: &[u8],
    ) {
        if let Some(load) = load {
            self.liveness.record_load(&self.cluster, load);
        }
        // The sender repeats its probe until this node can answer it.
        if !self.host.has_started()
            || self.liveness.peers.is_outdated(from, self.host.io.now.steady_us, &heartbeat)
        {
            return;
        }
        let EngineHost { io, identity, counter_history, .. } = &mut self.host;
        if self.liveness.on_heartbeat(io, &self.cluster, identity, from, (heartbeat, trailer)) {
            self.shards.request_view();
        }
        if let Some(echo) = echo {
            self.liveness.peers.record_echo(from, identity.process(), echo);
        }
        // `named` is the last dot (write id) that the sender has assigned.
        if let Some(dot) = heartbeat.named.filter(|dot| dot.incarnation.node == from) {
            counter_history.record(io.now.steady_us, dot);
        }
        self.update_peer(from, epoch);
    }

    fn update_peer(&mut self, peer: NodeId, epoch: Epoch) {
        let (io, peers) = (&mut self.host.io, &mut self.liveness.peers);
        self.state_transfer.update_peer(io, &self.cluster, peers, (peer, epoch));
    }

    /// Ignores a state that contradicts the current one, on which the running engines depend.
    fn adopt_from_peer(&mut self, cluster: Cluster) {
        if cluster.can_follow(&self.cluster) {
            self.adopt(cluster);
        }
    }

    /// Adopts `cluster` unless it is older than the current state, and updates the engines.
    fn adopt(&mut self, cluster: Cluster) {
        if !self.host.has_started() {
            return self.startup.hold(cluster);
        }
        // Metadata that was recovered from an old copy can lack a split, which the data still has.
        if cluster.epoch() < self.cluster.epoch() || !cluster.keeps_splits_of(&self.cluster) {
            return;
        }
        let is_new_epoch = cluster.epoch() > self.cluster.epoch();
        self.shards.on_cluster_changed(is_new_epoch);
        if !is_new_epoch {
            // Within an epoch, only migration progress changes, which affects no read or write.
            self.cluster = cluster;
            return;
        }
        self.persistence.record_drops(&self.cluster, &cluster);
        let (host, node, _) = self.engines();
        host.stop_dropped(node, &cluster);
        self.cluster = cluster;
        self.persist(Persistence::save);
        self.liveness.on_new_epoch(&mut self.host.io, &self.cluster);
        let previous = self.state_transfer.on_new_epoch(&self.cluster);
        let (host, node, shards) = self.engines();
        let new_engines = shards.update_routes(node.cluster, host);
        host.announce(node, &shards.routes, &previous, new_engines);
        for (from, message) in self.state_transfer.take_deferred() {
            self.receive(from, message);
        }
    }

    /// Handles the result of one of the node's own store requests.
    fn on_stored(&mut self, token: u64, result: StoreResult) {
        let io = &mut self.host.io;
        match token {
            LOAD_TOKEN => match Startup::on_stored(io, result) {
                Some(Loaded::Keys { incarnation, has_inferred_key }) => {
                    self.incarnations.restore(incarnation.as_deref());
                    self.liveness.inferred.is_v2 = has_inferred_key;
                }
                Some(Loaded::Journal(entries)) => {
                    self.startup.finish_loading(self.persistence.load(&entries));
                    self.incarnations.start_next(io);
                }
                None => {}
            },
            INCARNATION_TOKEN => {
                if let Some(birth) = self.incarnations.on_stored(io, &result) {
                    self.begin_incarnation(Incarnation { node: self.id, birth });
                }
            }
            SAVE_TOKEN => {
                self.shards.request_view();
                self.persist(|persistence, io, state| persistence.on_stored(io, state, &result));
            }
            _ => {}
        }
    }

    fn begin_incarnation(&mut self, incarnation: Incarnation) {
        let is_first = !self.host.has_started();
        self.host.identity.begin(incarnation);
        self.shards.on_incarnation(incarnation);
        if is_first {
            self.liveness.start_gossip(incarnation);
            self.host.io.wake_after(0, HEARTBEAT_TOKEN);
            self.startup.take_clusters().for_each(|cluster| self.adopt(cluster));
        }
    }

    fn on_timer(&mut self, token: u64) {
        let io = &mut self.host.io;
        match token {
            LOAD_TOKEN => Startup::start_loading(io),
            INCARNATION_TOKEN => self.incarnations.write(io),
            HEARTBEAT_TOKEN => self.tick(),
            // The end of every step advances the resharding.
            RESHARD_TOKEN => {}
            SAVE_TOKEN => self.persist(Persistence::save_if_needed),
            _ => self.liveness.on_gossip_timer(io, &self.cluster, token),
        }
    }

    /// Runs the periodic work: sends probes, reports the adopted epoch, and publishes this node's
    /// load.
    fn tick(&mut self) {
        let EngineHost { io, identity, counter_history, contacted, .. } = &mut self.host;
        let now_us = io.now.steady_us;
        io.wake_after(HEARTBEAT_US, HEARTBEAT_TOKEN);
        counter_history.tick(now_us);
        // A dot with counter 0 still covers all earlier incarnations.
        if let Some(dot) = identity.last_dot() {
            counter_history.record(now_us, dot);
        }
        self.shards.request_view();
        self.shards.take_contacted(contacted);
        self.liveness.probe(io, &self.cluster, identity, std::mem::take(contacted));
        self.persist(|persistence, io, state| persistence.report_epoch(io, state));
        self.liveness.update_versions(&mut self.host.io, &self.cluster);
        self.liveness.publish_load(now_us, &self.cluster);
    }
}
