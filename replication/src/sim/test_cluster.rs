//! [`TestCluster`], a minimal driver for nodes: one output queue, in-memory stores, and a simulated
//! clock that advances only when the queue is empty.
//!
//! It is meant for examples and scripted tests, including tests of a custom replication engine.
//! Messages and stores fail only when the test configures it. For random faults, use
//! [`simulate`](super::simulate). A server must handle each [`Output`] in the same way as this
//! driver.

use super::{MemoryStores, NodeStores};
use crate::base::ids::{KeyspaceId, NodeId};
use crate::base::token::Tablets;
use crate::cluster::{Cluster, Command, FeatureCommand, Outcome, RETRY_MS, Settings};
use crate::node::{Input, Node};
use crate::placement::ReplicationFactor;
use crate::protocol::{Engine, EngineFactory, Now, Output, RequestId};
use crate::request::{Page, QuorumMode, Read, ReadEntry, Request, Response, Value};
use crate::storage::{ColumnFamily, Store, StoreError, StoreRequest, StoreResponse, StoreResult};
use crate::version::{Conflict, RecordView};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

/// The wall clock at simulated time 0, a date in 2026.
const WALL_MS: u64 = 1_790_000_000_000;
/// A request without a response after this time is assumed to be lost by its engine.
const RESPONSE_TIMEOUT_US: u64 = 600_000_000;
/// More consecutive steps than this indicate a livelock.
const STEP_COUNT_MAX: u32 = 1_000_000;

/// A message between nodes: sender, receiver and payload.
pub type Sent = (NodeId, NodeId, Bytes);

/// A single-threaded, in-memory cluster with manual fault injection. See the crate documentation
/// for an example.
///
/// # Panics
/// This type is for tests. Its methods panic if the cluster rejects a command or an engine never
/// responds to a request.
pub type TestCluster = ScriptedCluster<dyn Store>;

/// The types in which a test sees the stores of a [`ScriptedCluster`]. It is not meant to be
/// implemented outside this crate.
pub trait StoreInterface {
    /// The type of store requests.
    type Request;
    /// The type of their errors.
    type Error: Into<StoreError>;

    #[doc(hidden)]
    fn wrap(store: Box<dyn Store>) -> Box<Self>;
    #[doc(hidden)]
    fn convert(request: StoreRequest) -> Self::Request;
    #[doc(hidden)]
    fn run(&self, request: &Self::Request) -> StoreResult;
}

impl StoreInterface for dyn Store {
    type Request = StoreRequest;
    type Error = StoreError;

    fn wrap(store: Box<dyn Store>) -> Box<Self> {
        store
    }

    fn convert(request: StoreRequest) -> StoreRequest {
        request
    }

    fn run(&self, request: &StoreRequest) -> StoreResult {
        self.execute(request)
    }
}

/// A function that selects the store requests to fail, and returns their error.
type Failure<S> = fn(&<S as StoreInterface>::Request) -> Option<<S as StoreInterface>::Error>;

/// The fields and the other methods of a [`TestCluster`].
pub struct ScriptedCluster<S: StoreInterface + ?Sized> {
    engine_factory: EngineFactory,
    /// The storage of all nodes, including those that are down.
    pub stores: MemoryStores,
    /// The running nodes, each with its store.
    pub nodes: BTreeMap<NodeId, (Node, Box<S>)>,
    /// The cluster state after all commands in the metadata log.
    pub cluster: Cluster,
    /// The simulated monotonic time in microseconds.
    pub now_us: u64,
    /// How far each node's wall clock is ahead, in milliseconds. Nodes without an entry have the
    /// correct time.
    pub clock_offsets_ms: BTreeMap<NodeId, i64>,
    /// The links that are down, as (sender, receiver) pairs.
    pub cut: BTreeSet<(NodeId, NodeId)>,
    /// The messages sent over links that were down. [`Self::deliver`] can deliver them late.
    pub held: Vec<Sent>,
    /// If `Some`, collects the messages sent over working links.
    pub sent: Option<Vec<Sent>>,
    /// Per node, a function that selects the store requests to fail and returns their error.
    pub failing: BTreeMap<NodeId, Failure<S>>,
    /// Per node, a function that selects the store requests that hang. They have no effect and
    /// never complete.
    pub stuck: BTreeMap<NodeId, fn(&S::Request) -> bool>,
    /// If `Some`, the metadata log is unreachable and the nodes' proposals are queued here.
    pub proposed: Option<Vec<Command>>,
    /// The total size of all messages sent over working links.
    pub message_bytes: u64,
    /// The number of messages sent over working links.
    pub message_count: u64,
    /// The size of the largest message sent over a working link.
    pub message_bytes_max: usize,
    pending_outputs: VecDeque<(NodeId, Output)>,
    responses: BTreeMap<RequestId, Response>,
    last_request: u64,
}

impl<S: StoreInterface + ?Sized> std::fmt::Debug for ScriptedCluster<S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let nodes: Vec<&Node> = self.nodes.values().map(|(node, _)| node).collect();
        f.debug_struct("TestCluster").field("nodes", &nodes).finish_non_exhaustive()
    }
}

impl TestCluster {
    /// Starts a cluster of `node_count` nodes with equal weights in one rack. Node ids start at 1.
    /// `create_engine` is [`builtin_engine`](crate::node::builtin_engine), or a function that also
    /// creates custom engines.
    pub fn new(create_engine: fn(&str) -> Option<Box<dyn Engine + Send>>, node_count: u64) -> Self {
        TestCluster::in_datacenters(create_engine, &vec!["east"; node_count as usize])
    }

    /// Starts a cluster with one node for each entry of `datacenters`. Node ids start at 1.
    pub fn in_datacenters(
        create_engine: fn(&str) -> Option<Box<dyn Engine + Send>>,
        datacenters: &[&str],
    ) -> Self {
        TestCluster::start_nodes(Arc::new(create_engine), datacenters)
    }

    /// Sends a request to `node` and advances time until it responds.
    pub fn execute(
        &mut self,
        node: impl Into<NodeId>,
        keyspace: KeyspaceId,
        request: impl Into<Request>,
    ) -> Response {
        let id = self.submit(node, keyspace, request);
        self.wait(id)
    }

    /// Sends a request to `node` without advancing time. A point read takes the direct path if it
    /// can, unless it has a mode or a session token.
    pub fn submit(
        &mut self,
        node: impl Into<NodeId>,
        keyspace: KeyspaceId,
        request: impl Into<Request>,
    ) -> RequestId {
        self.send_request(node.into(), keyspace, request.into())
    }

    /// Removes and returns the response to a request, if it has arrived.
    pub fn take_response(&mut self, id: RequestId) -> Option<Response> {
        self.remove_response(id)
    }

    /// Records the response of a node that the caller stepped itself.
    pub fn record_response(&mut self, id: RequestId, response: Response) {
        self.insert_response(id, response);
    }

    /// Advances time until the response to a request arrives, and returns it.
    pub fn wait(&mut self, id: RequestId) -> Response {
        self.await_response(id)
    }
}

impl<S: StoreInterface + ?Sized> ScriptedCluster<S> {
    pub(crate) fn start_nodes(engine_factory: EngineFactory, datacenters: &[&str]) -> Self {
        let mut mini = ScriptedCluster {
            engine_factory,
            stores: MemoryStores::default(),
            nodes: BTreeMap::new(),
            cluster: Cluster::default(),
            now_us: 1_000_000,
            clock_offsets_ms: BTreeMap::new(),
            cut: BTreeSet::new(),
            held: Vec::new(),
            sent: None,
            failing: BTreeMap::new(),
            stuck: BTreeMap::new(),
            proposed: None,
            message_bytes: 0,
            message_count: 0,
            message_bytes_max: 0,
            pending_outputs: VecDeque::new(),
            responses: BTreeMap::new(),
            last_request: 0,
        };
        for datacenter in datacenters {
            let (datacenter, rack) = ((*datacenter).to_owned(), "a".to_owned());
            let outcome = mini.command(&Command::AddNode { weight: 100, datacenter, rack });
            let Outcome::Node(id) = outcome else { panic!("expected a new node, got {outcome:?}") };
            mini.start(id);
        }
        mini.broadcast_state();
        mini
    }

    /// Creates a keyspace that uses the replication engine `engine` and is named after it. Each
    /// tablet has `replicas` replicas, and concurrent writes become siblings.
    pub fn create(&mut self, engine: &str, replicas: u16, tablets: u32) -> KeyspaceId {
        self.create_with(Self::settings(engine, replicas, tablets))
    }

    /// Returns the settings that [`Self::create`] uses, as a base for
    /// [`Self::create_with`].
    pub fn settings(engine: &str, replicas: u16, tablets: u32) -> Settings {
        Settings {
            name: engine.to_owned(),
            engine: engine.to_owned(),
            factor: ReplicationFactor::Total(replicas),
            tablets: Tablets::new(tablets).expect("the tablet count must be a power of two"),
            conflict: Conflict::Siblings,
            retry_ms: RETRY_MS,
        }
    }

    /// Creates a keyspace with the given settings.
    pub fn create_with(&mut self, settings: Settings) -> KeyspaceId {
        let outcome = self.command(&Command::CreateKeyspace(settings));
        let Outcome::Keyspace(id) = outcome else {
            panic!("expected a new keyspace, got {outcome:?}")
        };
        self.broadcast_state();
        id
    }

    /// Applies a command to the metadata log. Nodes learn of the change from
    /// [`Self::broadcast_state`] or from each other.
    pub fn command(&mut self, command: &Command) -> Outcome {
        let outcome = self.cluster.apply(command);
        outcome.unwrap_or_else(|error| panic!("{command:?}: {error}"))
    }

    /// Applies a feature command, and sends the state to every node.
    pub fn feature(&mut self, command: &FeatureCommand) -> Outcome {
        let outcome = self.cluster.apply_feature(command);
        self.broadcast_state();
        outcome.unwrap_or_else(|error| panic!("{command:?}: {error}"))
    }

    /// Sets the tablet count that a keyspace splits to, and sends the state to every node. The
    /// split may have to wait for moves and for time to advance.
    pub fn split(&mut self, id: KeyspaceId, count: u32) {
        let count = Tablets::new(count).expect("the tablet count must be a power of two");
        self.feature(&FeatureCommand::SetTablets { id, count, is_fixed: None });
    }

    /// Returns the current tablets of a keyspace.
    pub fn tablets(&self, id: KeyspaceId) -> Tablets {
        self.cluster.keyspace(id).expect("the keyspace must exist").settings().tablets
    }

    fn propose(&mut self, command: &Command) {
        let epoch = self.cluster.epoch();
        self.command(command);
        if self.cluster.epoch() != epoch {
            self.broadcast_state();
        }
    }

    /// Makes the metadata log reachable again and applies the queued proposals.
    pub fn resume_metadata_log(&mut self) {
        for command in self.proposed.take().into_iter().flatten() {
            self.propose(&command);
        }
    }

    /// Sends the current cluster state to every running node.
    pub fn broadcast_state(&mut self) {
        let ids: Vec<NodeId> = self.nodes.keys().copied().collect();
        for id in ids {
            self.step(id, Input::Cluster(self.cluster.clone()));
        }
        self.run_until_idle();
    }

    /// Starts a new process on node `id`, which recovers its state from its store.
    pub fn start(&mut self, id: NodeId) {
        let create_engine = Arc::clone(&self.engine_factory);
        let node = Node::with_engines(id, id.0, move |name| create_engine(name));
        self.nodes.insert(id, (node, S::wrap(self.stores.open_store(id))));
        self.step(id, Input::Time);
        self.run_until_idle();
    }

    /// Crashes node `id`. If `loses_power` is set, unsynced writes may be lost, and `seed`
    /// determines which. The other nodes detect the failure only as time advances.
    pub fn stop(&mut self, id: NodeId, loses_power: bool, seed: u64) {
        self.nodes.remove(&id);
        self.stores.crash_node(id, loses_power, seed);
    }

    /// Cuts all links between the nodes in `one` and the nodes in `other`, in both directions.
    pub fn partition(&mut self, one: &[u64], other: &[u64]) {
        for (a, b) in one.iter().flat_map(|a| other.iter().map(move |b| (NodeId(*a), NodeId(*b)))) {
            self.cut.extend([(a, b), (b, a)]);
        }
    }

    /// Delivers a message, which may be late or a duplicate.
    pub fn deliver(&mut self, from: NodeId, to: NodeId, message: Bytes) {
        self.step(to, Input::Message { from, message });
        self.run_until_idle();
    }

    pub(crate) fn send_request(
        &mut self,
        node: NodeId,
        keyspace: KeyspaceId,
        request: Request,
    ) -> RequestId {
        assert!(
            self.nodes.contains_key(&node),
            "cannot send a request to {node}: the node is down"
        );
        self.last_request += 1;
        let id = RequestId(self.last_request);
        if let Request::Read(read) = &request
            && (read.mode, read.session) == (QuorumMode::Default, None)
            && let Some(page) = self.read_directly(node, keyspace, read)
        {
            self.responses.insert(id, Response::Read(page));
            return id;
        }
        self.step(node, Input::Request { id, keyspace, request });
        self.run_until_idle();
        id
    }

    /// Tries to serve a read directly from the store, without stepping the node.
    fn read_directly(&self, node: NodeId, keyspace: KeyspaceId, read: &Read) -> Option<Page> {
        let reads = self.nodes.get(&node)?.0.direct_reads().remove(&keyspace)?;
        let key = read.only_key()?.clone();
        let token = reads.begin(key.stored(), read.level)?;
        let request =
            StoreRequest::read(ColumnFamily::Records(keyspace), [key.stored().clone()].into());
        let StoreResponse::Values(stored) = self.execute_store_request(node, request)?.ok()? else {
            return None;
        };
        let stored = stored.first()?.as_deref();
        let now_ms = self.cluster_time_ms(node);
        let view = reads.end(token, key.stored(), read.level, stored, now_ms.unwrap_or(0))?;
        if now_ms.is_none() && view.expires.is_some() {
            return None;
        }
        let RecordView { value, time, expires, .. } = view;
        let value =
            value.map(|bytes| Value { value: Bytes::copy_from_slice(bytes), time, expires });
        let mut causal_context = Vec::new();
        view.put_causal_context(&mut causal_context);
        let causal_context =
            postcard::from_bytes(&causal_context).expect("an encoded causal context must decode");
        let entries = vec![ReadEntry {
            key,
            values: value.into_iter().collect(),
            seen: causal_context,
            time,
        }];
        Some(Page::new(entries))
    }

    /// Executes a store request, applying any configured fault. Returns `None` if it hangs or
    /// the node is down.
    fn execute_store_request(&self, id: NodeId, request: StoreRequest) -> Option<StoreResult> {
        let request = S::convert(request);
        if self.stuck.get(&id).is_some_and(|stuck| stuck(&request)) {
            return None;
        }
        let (_, store) = self.nodes.get(&id)?;
        let failure = self.failing.get(&id).and_then(|fails| fails(&request));
        Some(failure.map_or_else(|| store.run(&request), |error| Err(error.into())))
    }

    fn insert_response(&mut self, id: RequestId, response: Response) {
        assert_eq!(self.responses.insert(id, response), None, "a request received 2 responses");
    }

    pub(crate) fn remove_response(&mut self, id: RequestId) -> Option<Response> {
        self.responses.remove(&id)
    }

    pub(crate) fn await_response(&mut self, id: RequestId) -> Response {
        let end_us = self.now_us + RESPONSE_TIMEOUT_US;
        loop {
            if let Some(response) = self.remove_response(id) {
                return response;
            }
            assert!(self.now_us < end_us, "{id:?} never received a response");
            self.advance_time(1000);
        }
    }

    /// Advances time by `span_us` microseconds, running the nodes' timers and background work.
    pub fn advance_time(&mut self, span_us: u64) {
        let end_us = self.now_us + span_us;
        let next_timer = |(id, (node, _)): (&NodeId, &(Node, _))| Some((node.next_us()?, *id));
        while let Some((next_us, id)) = self.nodes.iter().filter_map(next_timer).min()
            && next_us <= end_us
        {
            self.now_us = self.now_us.max(next_us);
            self.step(id, Input::Time);
            self.run_until_idle();
        }
        self.now_us = end_us;
    }

    /// Returns the wall clock of a node in milliseconds since 1970.
    pub fn wall_ms(&self, id: NodeId) -> u64 {
        let offset_ms = self.clock_offsets_ms.get(&id).copied().unwrap_or(0);
        (WALL_MS + self.now_us / 1000).saturating_add_signed(offset_ms)
    }

    /// Returns a node's estimate of the cluster time in milliseconds since 1970, which a server
    /// adds to the TTL of a write. Returns `None` if the node is down or has no estimate yet.
    pub fn cluster_time_ms(&self, id: NodeId) -> Option<u64> {
        let Now { steady_us, wall_us } = self.now(id);
        Some(self.nodes.get(&id)?.0.peers().cluster_time().wall_us(steady_us, wall_us)? / 1000)
    }

    fn now(&self, id: NodeId) -> Now {
        let wall_us = self.wall_ms(id).saturating_mul(1000) + self.now_us % 1000;
        Now { steady_us: self.now_us, wall_us }
    }

    fn step(&mut self, id: NodeId, input: Input) {
        let now = self.now(id);
        // Inputs for a node that is down are dropped.
        let Some((node, _)) = self.nodes.get_mut(&id) else { return };
        self.pending_outputs.extend(node.process(now, [input]).drain().map(|output| (id, output)));
    }

    /// Executes the nodes' outputs until the queue is empty.
    fn run_until_idle(&mut self) {
        let mut step_count = 0;
        while let Some((id, output)) = self.pending_outputs.pop_front() {
            step_count += 1;
            assert!(
                step_count < STEP_COUNT_MAX,
                "livelock: the nodes keep producing outputs without time advancing"
            );
            match output {
                Output::Send { to, message } if self.cut.contains(&(id, to)) => {
                    self.held.push((id, to, message));
                }
                Output::Send { to, message } => {
                    self.message_count += 1;
                    self.message_bytes_max = self.message_bytes_max.max(message.len());
                    self.message_bytes += message.len() as u64;
                    if let Some(sent) = &mut self.sent {
                        sent.push((id, to, message.clone()));
                    }
                    self.step(to, Input::Message { from: id, message });
                }
                Output::Store { ticket, request } => {
                    if let Some(result) = self.execute_store_request(id, request) {
                        self.step(id, Input::Stored { ticket, result });
                    }
                }
                Output::Respond { id, response } => self.insert_response(id, response),
                Output::Propose(command) => match &mut self.proposed {
                    Some(proposed) => proposed.push(command),
                    None => self.propose(&command),
                },
                Output::Redirect { from, message, .. } => {
                    self.step(id, Input::Message { from, message })
                }
                Output::Wake(_) => {
                    unreachable!("the node is not divided")
                }
            }
        }
    }
}
