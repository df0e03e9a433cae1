//! The state machine of one node, which hosts a replication engine for each keyspace.
//!
//! [`Node::step`] takes an [`Event`] and returns the [`Action`]s to perform. The *driver* that
//! calls it owns the sockets, the store, the clock and the threads. The server drives one node, and
//! the simulator drives a whole cluster in one thread. [`MiniCluster`](crate::sim::MiniCluster) is
//! the simplest driver.
//!
//! The node handles everything that the keyspaces share:
//!
//! - **Incarnations** (see [`Incarnation`](crate::version::Incarnation)), which keep write ids
//!   unique. On every start, and whenever an engine ends the current incarnation, the node picks a
//!   larger incarnation number. It syncs the number to disk before any write uses it.
//! - **The cluster state.** A node sends its changes to peers with an older epoch, so it is enough
//!   that one node follows the metadata log. A message from a newer epoch is deferred until that
//!   epoch is known.
//! - **Failure detection and load reports**, with gossip and probes.
//! - **Capabilities.** The node rejects requests that the keyspace's engine does not support.
//!
//! To use several threads, a driver divides the node with [`Node::into_shards`].
//!
//! Every message starts with an envelope. Keyspace 0 marks a control message between nodes.
//!
//! ```text
//! epoch varint | keyspace varint | message
//! ```

mod board;
mod control;
mod features;
mod host;
mod journal;
mod lagging_peers;
mod persistence;
mod requests;
mod routes;
mod shard;
mod shard_control;
mod state_transfer;
mod tablet_load;
mod tablet_shard;

pub use host::Gauges;
pub use routes::Routes;
pub use shard::{Shard, combine_gauges};

use crate::base::budget::Budgets;
use crate::base::ids::{Epoch, KeyspaceId, NodeId};
use crate::cluster::Cluster;
use crate::engine::{
    Action, DirectReads, Engine, Now, OrderedRequest, OrderedResponse, QuorumMode, Request,
    RequestError, RequestId, Response, Ticket,
};
use crate::membership::{Gossip, GossipTimer, Loads, NodeLoad, Peers};
use crate::store::{ColumnFamily, Span, StoreError, StoreResponse};
use bytes::Bytes;
use control::Control;
use features::Features;
use host::{EngineHost, NodeState};
use journal::Journal;
use lagging_peers::LaggingPeers;
use persistence::PendingSave;
use routes::split_envelope;
use shard_control::ShardControl;
use state_transfer::DeltaLog;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

// Former names, kept so that existing programs still compile.
#[doc(hidden)]
pub use self::{EngineFactory as MakeEngine, create_engine as make_engine};

/// Maximum number of deferred messages from newer epochs. Further messages are dropped, and their
/// senders retransmit them.
const DEFERRED_COUNT_MAX: usize = 1024;
/// Maximum total size of the deferred messages, not counting the last one.
const DEFERRED_BYTES_MAX: usize = 16 << 20;

/// Tokens for the node's own store requests and timers.
const LOAD_TOKEN: u64 = 1;
const INCARNATION_TOKEN: u64 = 2;
const HEARTBEAT_TOKEN: u64 = 3;
const SAVE_TOKEN: u64 = 4;
const FEATURES_TOKEN: u64 = 5;
const GOSSIP_TOKEN_BASE: u64 = 1 << 32;

/// An input to [`Node::step`].
#[derive(Clone, Debug, PartialEq)]
pub enum Event {
    /// A client request. The node responds to each request exactly once.
    Request {
        /// An id that the driver chooses. The response carries it.
        id: RequestId,
        /// The keyspace to read or write.
        keyspace: KeyspaceId,
        /// The read or write.
        request: Request,
    },
    /// A message from another node.
    Message {
        /// The sender.
        from: NodeId,
        /// The bytes from the sender's [`Action::Send`].
        message: Bytes,
    },
    /// A store request has completed.
    Stored {
        /// The id from the [`Action::Store`].
        ticket: Ticket,
        /// The store's response.
        reply: Result<StoreResponse, StoreError>,
    },
    /// The metadata log has produced a new cluster state.
    Cluster(Cluster),
    /// Time has passed, and timers may have expired. See [`Node::next_us`].
    Time,
}

/// A function that creates a replication engine by name. It returns `None` for an unknown name.
pub type EngineFactory = fn(&str) -> Option<Box<dyn Engine + Send>>;

/// Creates one of the built-in engines: `quorum`, `sloppy-quorum`, `raft` or `local`. Returns
/// `None` for any other name.
pub fn create_engine(name: &str) -> Option<Box<dyn Engine + Send>> {
    match name {
        "quorum" | crate::quorum::SLOPPY_QUORUM => Some(Box::new(crate::quorum::Quorum::new())),
        crate::cluster::RAFT => Some(Box::new(crate::raft::Raft::new())),
        "local" => Some(Box::new(crate::local::Local::new())),
        _ => None,
    }
}

/// The state machine of one cluster node. It does no I/O; see [`Node::step`].
pub struct Node {
    id: NodeId,
    seed: u64,
    engine_factory: EngineFactory,
    /// The engines that are not divided between tablet shards.
    host: EngineHost,
    routes: Arc<Routes>,
    /// Set if the node has tablet shards.
    shards: Option<ShardControl>,
    /// The latest incarnation number.
    incarnation_number: u64,
    cluster: Cluster,
    /// The state that the engines were last notified of.
    announced_cluster: Cluster,
    journal: Journal,
    peers: Peers,
    gossip: Option<Gossip>,
    gossip_timers: BTreeMap<u64, GossipTimer>,
    last_gossip_timer: u64,
    /// Messages from newer epochs, held until this node learns their epoch.
    deferred_messages: VecDeque<(NodeId, Bytes)>,
    /// The state loaded from the store, then the newest state received, held until the first
    /// incarnation starts.
    startup_states: [Option<Cluster>; 2],
    /// Dropped keyspaces whose data has not been deleted from the store yet.
    dropped_keyspaces: Vec<KeyspaceId>,
    /// The epoch in which this node last found a keyspace dropped.
    drop_epoch: Epoch,
    /// The write of the cluster state that is in flight, if any.
    pending_save: Option<PendingSave>,
    /// Whether the cluster state must be saved again after that write.
    is_unsaved: bool,
    /// The newest epoch that has been written to the store.
    saved_epoch: Epoch,
    /// The newest epoch that this node may report as adopted. It was synced to disk, or its sync
    /// failed because the disk was full.
    synced_epoch: Epoch,
    lagging_peers: LaggingPeers,
    deltas: DeltaLog,
    loads: Loads,
    is_loaded: bool,
    is_starting_incarnation: bool,
    features: Features,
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
    /// Creates the node for a newly started process. The first step begins loading its state from
    /// the store. `seed` seeds the random choice of gossip targets.
    pub fn new(id: NodeId, seed: u64, engine_factory: EngineFactory) -> Node {
        let mut host = EngineHost::default();
        host.timers.set(0, Ticket { keyspace: None, token: LOAD_TOKEN });
        Node {
            id,
            seed,
            engine_factory,
            host,
            routes: Arc::default(),
            shards: None,
            incarnation_number: 0,
            cluster: Cluster::default(),
            announced_cluster: Cluster::default(),
            journal: Journal::default(),
            peers: Peers::default(),
            gossip: None,
            gossip_timers: BTreeMap::new(),
            last_gossip_timer: 0,
            deferred_messages: VecDeque::new(),
            startup_states: [None, None],
            dropped_keyspaces: Vec::new(),
            drop_epoch: Epoch(0),
            pending_save: None,
            is_unsaved: false,
            saved_epoch: Epoch(0),
            synced_epoch: Epoch(0),
            lagging_peers: LaggingPeers::default(),
            deltas: DeltaLog::default(),
            loads: Loads::default(),
            is_loaded: false,
            is_starting_incarnation: false,
            features: Features::default(),
        }
    }

    /// Limits the memory of the requests that this node coordinates to about `bytes`. Requests
    /// beyond the limit fail with [`Overloaded`](crate::engine::RequestError::Overloaded). By
    /// default there is no limit. Call this before [`Node::into_shards`].
    pub fn limit_request_memory(&mut self, bytes: usize) {
        self.host.budgets = Budgets::new(bytes);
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

    /// Returns whether all nodes have reported that they understand sloppy quorums.
    pub fn allows_sloppy_quorums(&self) -> bool {
        self.features.is_enabled
    }

    /// Returns how many of the nodes that a response counts were substitutes. The response must
    /// come from the latest step.
    pub fn substitute_count(&self, request: RequestId) -> u8 {
        self.host.substitute_count(request)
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
        &self.peers
    }

    /// Returns whether the node and the engines of all its keyspaces have loaded their state.
    pub fn is_ready(&self) -> bool {
        self.has_started()
            && self.host.engines.values().all(|engine| engine.has_started())
            && self.are_shards_ready()
    }

    /// Returns the nodes that are down: gossip does not consider them alive, and this node's own
    /// probes of them fail.
    ///
    /// This is for operators and for the autoscaler. Request routing does not use it.
    pub fn down(&self) -> impl Iterator<Item = NodeId> + '_ {
        let is_up = |node| self.gossip.as_ref().is_some_and(|gossip| gossip.is_up(node));
        let others = self.cluster.nodes().map(|node| node.id).filter(|node| *node != self.id);
        others.filter(move |node| !is_up(*node) && self.peers.has_failed_probes(*node))
    }

    /// Sets this node's load, which gossip spreads to the other nodes.
    pub fn report_load(&mut self, load: NodeLoad) {
        self.loads.record_own(self.id, self.host.identity.process(), load);
    }

    /// Returns the latest load that `node` has reported, or `None` if none has arrived. The report
    /// of a node that is down is outdated.
    pub fn load(&self, node: NodeId) -> Option<NodeLoad> {
        self.loads.get(node).map(|report| report.load)
    }

    /// Returns the read fast path of each keyspace that has one. The result changes only when the
    /// cluster state or [`Node::adopted_epoch`] does.
    pub fn direct_reads(&self) -> BTreeMap<KeyspaceId, Arc<dyn DirectReads>> {
        self.host.direct_reads().into_iter().chain(self.sharded_reads()).collect()
    }

    /// Returns the monotonic time of the next timer. The driver must call `step` with
    /// [`Event::Time`] at that time or soon after.
    pub fn next_us(&self) -> Option<u64> {
        self.host.timers.next_us()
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
            .flat_map(|engine| engine.counters())
            .map(|(name, _)| name)
            .collect()
    }

    /// Processes an event and any expired timers. Returns the actions that the driver must perform,
    /// in order.
    pub fn step(&mut self, now: Now, event: Event) -> Vec<Action> {
        let mut actions = Vec::new();
        self.step_into(now, event, &mut actions);
        actions
    }

    /// Like [`Node::step`], but appends the actions to `actions`, so that a busy driver can reuse
    /// the allocation.
    pub fn step_into(&mut self, now: Now, event: Event, actions: &mut Vec<Action>) {
        self.step_in_mode(now, event, QuorumMode::Default, actions);
    }

    /// Like [`Node::step_into`], and serves an [`Event::Request`] in the given mode.
    pub fn step_in_mode(
        &mut self,
        now: Now,
        event: Event,
        mode: QuorumMode,
        actions: &mut Vec<Action>,
    ) {
        self.host.substitute_counts.clear();
        self.follow_shards(actions);
        let counter = self.shards.as_ref().map(|it| it.board.load_counter(&mut self.host.identity));
        match event {
            // The driver's routes were older than the keyspace.
            Event::Request { id, keyspace, .. }
                if self.routes.keyspaces.contains_key(&keyspace) =>
            {
                let answer = Response::Refused(RequestError::Overloaded { retry_after_ms: 1 });
                actions.push(Action::Answer { request: id, answer });
            }
            Event::Request { id, keyspace, request } => {
                let (host, node) = self.engines(now);
                host.request(node, (id, keyspace), request, mode, actions);
            }
            Event::Message { from, message } => self.receive(now, from, message, actions),
            Event::Stored { ticket: Ticket { keyspace: None, token }, reply } => {
                self.on_store_response(now, token, reply, actions);
            }
            Event::Stored { ticket: Ticket { keyspace: Some(id), token }, reply } => {
                let (host, node) = self.engines(now);
                host.with_engine(node, id, actions, |engine, cx| engine.stored(cx, token, reply));
            }
            Event::Cluster(cluster) => self.adopt(now, cluster, actions),
            Event::Time => {}
        }
        while let Some(ticket) = self.host.timers.take_due(now.steady_us) {
            match ticket.keyspace {
                Some(id) => {
                    let (host, node) = self.engines(now);
                    host.with_engine(node, id, actions, |engine, cx| engine.wake(cx, ticket.token));
                }
                None => self.wake(now, ticket.token, actions),
            }
        }
        if self.is_loaded
            && !self.is_starting_incarnation
            && self.host.identity.incarnation().is_none()
        {
            // An engine has ended the current incarnation.
            self.start_incarnation(now, actions);
        }
        if let Some((shards, counter)) = self.shards.as_ref().zip(counter) {
            shards.board.store_counter(&self.host.identity, counter);
        }
        self.publish_view();
    }

    /// Like [`Node::step_into`], for an [`OrderedRequest`]. Its one response appears in
    /// [`Node::take_ordered_responses`] after this step or a later one.
    pub fn step_ordered(
        &mut self,
        now: Now,
        (id, keyspace): (RequestId, KeyspaceId),
        request: OrderedRequest,
        actions: &mut Vec<Action>,
    ) {
        if self.routes.keyspaces.contains_key(&keyspace) {
            // The driver's routes were older than the keyspace.
            let error = RequestError::Overloaded { retry_after_ms: 1 };
            return self.host.ordered_responses.push((id, OrderedResponse::Refused(error)));
        }
        let (host, node) = self.engines(now);
        host.ordered_request(node, (id, keyspace), request, actions);
    }

    /// Removes and returns the responses to ordered requests. A driver that submits such requests
    /// must call this after every step.
    pub fn take_ordered_responses(
        &mut self,
    ) -> impl Iterator<Item = (RequestId, OrderedResponse)> + '_ {
        self.host.ordered_responses.drain(..)
    }

    /// Reports that the store cannot read the keys in `span`. The node deletes them if it can copy
    /// them from other replicas, and appends any actions to `actions`.
    pub fn report_corruption(
        &mut self,
        now: Now,
        family: ColumnFamily,
        span: &Span,
        actions: &mut Vec<Action>,
    ) {
        let (host, node) = self.engines(now);
        host.report_corruption(node, family, span, actions);
    }

    fn has_started(&self) -> bool {
        self.host.identity.process() != 0
    }

    /// Returns the engines of the control shard, and the state that they can read.
    fn engines(&mut self, now: Now) -> (&mut EngineHost, NodeState<'_>) {
        let state = NodeState {
            now,
            id: self.id,
            cluster: &self.cluster,
            peers: &self.peers,
            saved_epoch: self.saved_epoch,
            synced_epoch: self.synced_epoch,
            allows_sloppy_quorums: self.features.is_enabled,
        };
        (&mut self.host, state)
    }

    fn receive(&mut self, now: Now, from: NodeId, message: Bytes, actions: &mut Vec<Action>) {
        // An invalid envelope means that the message was corrupted in transit. Drop it, because no
        // caller could act on an error.
        let Some((epoch, keyspace, body)) = split_envelope(&message) else { return };
        if keyspace == KeyspaceId(0) {
            return self.receive_control(now, from, epoch, &body, actions);
        }
        if epoch > self.cluster.epoch() {
            let deferred_bytes: usize =
                self.deferred_messages.iter().map(|(_, message)| message.len()).sum();
            if self.deferred_messages.len() < DEFERRED_COUNT_MAX
                && deferred_bytes < DEFERRED_BYTES_MAX
            {
                self.deferred_messages.push_back((from, message));
            }
            return self.send_control(from, &Control::Behind, actions);
        }
        self.update_lagging_peer(now, from, epoch, actions);
        if let shard @ 1.. = self.routes.shard_of_body(keyspace, &body) {
            return self.host.passed_on.push((shard, from, message));
        }
        let (host, node) = self.engines(now);
        host.with_engine(node, keyspace, actions, |engine, cx| {
            engine.receive(cx, from, epoch, body);
        });
    }

    /// Adopts `cluster` unless it is older than the current state, and updates the engines.
    fn adopt(&mut self, now: Now, cluster: Cluster, actions: &mut Vec<Action>) {
        if !self.has_started() {
            // Defer this state until the saved one has been adopted. Comparing the two reveals the
            // keyspaces that were dropped in between.
            let newest = &mut self.startup_states[1];
            if newest.as_ref().is_none_or(|newest| newest.epoch() <= cluster.epoch()) {
                *newest = Some(cluster);
            }
            return;
        }
        if cluster.epoch() < self.cluster.epoch() {
            return;
        }
        let is_new_epoch = cluster.epoch() > self.cluster.epoch();
        if let Some(shards) = &mut self.shards {
            (shards.cluster, shards.is_view_due) = (None, true);
            shards.wakes_shards |= is_new_epoch;
        }
        if !is_new_epoch {
            // Within an epoch, only migration progress changes, which affects no read or write.
            self.cluster = cluster;
            return;
        }
        let dropped = self.cluster.keyspaces().map(|(id, _)| id);
        for id in dropped.filter(|id| cluster.keyspace(*id).is_err()) {
            self.dropped_keyspaces.push(id);
            self.drop_epoch = cluster.epoch();
        }
        let (host, node) = self.engines(now);
        host.stop_dropped(node, &cluster, actions);
        self.cluster = cluster;
        self.save(actions);
        let is_member = |node| self.cluster.node(node).is_some();
        self.peers.retain(is_member);
        self.loads.retain(is_member);
        if let Some(gossip) = &mut self.gossip {
            gossip.set_members(self.cluster.nodes.len(), is_member);
        }
        for node in self.cluster.nodes().filter(|node| node.id != self.id) {
            self.peers.expect(node.id, now.steady_us);
        }
        self.update_features(actions);
        let previous = std::mem::replace(&mut self.announced_cluster, self.cluster.clone());
        self.deltas.push(&previous, &self.cluster);
        let new_engines = self.update_routes();
        let (host, node) = self.engines(now);
        host.announce(node, &previous, new_engines, actions);
        for (from, message) in std::mem::take(&mut self.deferred_messages) {
            self.receive(now, from, message, actions);
        }
    }

    /// Updates the routes for a new epoch. Returns an engine for each new keyspace that the tablet
    /// shards do not take.
    fn update_routes(&mut self) -> Vec<(KeyspaceId, Box<dyn Engine + Send>)> {
        let (routes, mut engines) = (Arc::make_mut(&mut self.routes), Vec::new());
        routes.epoch = self.cluster.epoch();
        routes.keyspaces.retain(|id, _| self.cluster.keyspace(*id).is_ok());
        for (id, keyspace) in self.cluster.keyspaces() {
            if !self.host.engines.contains_key(&id)
                && !routes.keyspaces.contains_key(&id)
                && let Some(engine) = (self.engine_factory)(&keyspace.settings().engine)
            {
                match engine.message_classifier().filter(|_| routes.shard_count > 0) {
                    Some(classify) => {
                        routes.keyspaces.insert(id, (keyspace.settings().tablets, classify));
                    }
                    None => engines.push((id, engine)),
                }
            }
        }
        engines
    }

    fn set_timer(&mut self, deadline_us: u64, token: u64) {
        self.host.timers.set(deadline_us, Ticket { keyspace: None, token });
    }

    fn wake(&mut self, now: Now, token: u64, actions: &mut Vec<Action>) {
        match token {
            LOAD_TOKEN => self.start_loading(actions),
            INCARNATION_TOKEN => self.write_incarnation(actions),
            HEARTBEAT_TOKEN => self.on_heartbeat_timer(now, actions),
            SAVE_TOKEN if self.is_unsaved => self.save(actions),
            SAVE_TOKEN => {}
            _ => {
                let timer = self.gossip_timers.remove(&token);
                if let (Some(gossip), Some(timer)) = (&mut self.gossip, timer) {
                    let gossip_actions = gossip.wake(timer);
                    self.apply_gossip_actions(now, gossip_actions, actions);
                }
            }
        }
    }
}
