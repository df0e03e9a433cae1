//! The smallest thing that drives nodes: one queue of what they want done, stores in memory, and a clock that goes on when nothing is left to do.
//!
//! For examples, and for tests of an engine of your own. No message is lost, nobody is late and no store fails unless you say which; for chance there is [`run`](super::run). What is done here for each [`Action`] is what a server
//! has to do, too.

use super::{MemoryStores, Stores};
use crate::base::ids::{KeyspaceId, NodeId};
use crate::base::token::Tablets;
use crate::cluster::{Cluster, Command, Outcome, RETRY_MS, Settings};
use crate::engine::{Action, Answer, Found, Now, Page, Read, Request, RequestId, Value};
use crate::node::{Event, MakeEngine, Node};
use crate::placement::Factor;
use crate::store::{Call, Reply, Store, StoreError, Table};
use crate::version::{Conflict, Glance};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Some day in 2026.
const WALL_MS: u64 = 1_790_000_000_000;
/// A request that is not answered for so long was forgotten by its engine.
const PATIENCE_US: u64 = 600_000_000;
/// So many steps without an end are a quarrel.
const STEP_COUNT_MAX: u32 = 1_000_000;

/// What one node has sent another: from whom, to whom and what.
pub type Sent = (NodeId, NodeId, Bytes);

/// A cluster in this thread, on which nothing breaks but what you break. The front page of the crate has an example.
///
/// # Panics
/// It is for tests: what a cluster refuses to do, or an engine forgets, is a panic.
pub struct MiniCluster {
    make: MakeEngine,
    /// The disks, also of nodes that are down.
    pub stores: MemoryStores,
    /// The processes that run, each with its store.
    pub nodes: BTreeMap<NodeId, (Node, Box<dyn Store>)>,
    /// What the metadata log has come to.
    pub cluster: Cluster,
    /// The time, in microseconds since some beginning.
    pub now_us: u64,
    /// How far wall clocks are ahead, in milliseconds; those of nodes that are not in it are right.
    pub clock_offsets_ms: BTreeMap<NodeId, i64>,
    /// From whom to whom nothing goes now.
    pub cut: BTreeSet<(NodeId, NodeId)>,
    /// What was sent there. It may still arrive late ([`MiniCluster::deliver`]).
    pub held: Vec<Sent>,
    /// What was sent elsewhere, if it is to be kept.
    pub sent: Option<Vec<Sent>>,
    /// By node which calls its store does not carry out.
    pub failing: BTreeMap<NodeId, fn(&Call) -> Option<StoreError>>,
    /// By node for which calls its store does nothing and says nothing.
    pub stuck: BTreeMap<NodeId, fn(&Call) -> bool>,
    /// What was proposed while the metadata log cannot be reached; `None` while it can.
    pub proposed: Option<Vec<Command>>,
    /// Of all messages so far.
    pub message_bytes: u64,
    /// All messages so far.
    pub message_count: u64,
    /// Of the longest message so far.
    pub message_bytes_max: usize,
    wanted: VecDeque<(NodeId, Action)>,
    answers: BTreeMap<RequestId, Answer>,
    last_request: u64,
}

impl std::fmt::Debug for MiniCluster {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let nodes: Vec<&Node> = self.nodes.values().map(|(node, _)| node).collect();
        f.debug_struct("MiniCluster").field("nodes", &nodes).finish_non_exhaustive()
    }
}

impl MiniCluster {
    /// A cluster of so many equal nodes in one rack, `n1` first, all of which run. `make` is [`make_engine`](crate::node::make_engine), or one that knows more engines.
    pub fn new(make: MakeEngine, node_count: u64) -> MiniCluster {
        MiniCluster::in_datacenters(make, &vec!["east"; node_count as usize])
    }

    /// A cluster with a node in each of these datacenters, `n1` first.
    pub fn in_datacenters(make: MakeEngine, datacenters: &[&str]) -> MiniCluster {
        let mut mini = MiniCluster {
            make,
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
            wanted: VecDeque::new(),
            answers: BTreeMap::new(),
            last_request: 0,
        };
        for datacenter in datacenters {
            let (datacenter, rack) = ((*datacenter).to_owned(), "a".to_owned());
            let added = mini.command(&Command::AddNode { weight: 100, datacenter, rack });
            let Outcome::Node(id) = added else { panic!("{added:?} is no node") };
            mini.start(id);
        }
        mini.tell_all();
        mini
    }

    /// A keyspace of the engine's name, with so many replicas (N) of each tablet, in which concurrent writes become siblings.
    pub fn create(&mut self, engine: &str, replicas: u16, tablets: u32) -> KeyspaceId {
        self.create_with(MiniCluster::settings(engine, replicas, tablets))
    }

    /// The settings of [`MiniCluster::create`], to be changed.
    pub fn settings(engine: &str, replicas: u16, tablets: u32) -> Settings {
        Settings {
            name: engine.to_owned(),
            engine: engine.to_owned(),
            factor: Factor::Total(replicas),
            tablets: Tablets::new(tablets).expect("a power of two"),
            conflict: Conflict::Siblings,
            retry_ms: RETRY_MS,
        }
    }

    /// A keyspace.
    pub fn create_with(&mut self, settings: Settings) -> KeyspaceId {
        let created = self.command(&Command::CreateKeyspace(settings));
        let Outcome::Keyspace(id) = created else { panic!("{created:?} is no keyspace") };
        self.tell_all();
        id
    }

    /// Puts a command into the metadata log. The nodes hear of it by [`MiniCluster::tell_all`], or from each other.
    pub fn command(&mut self, command: &Command) -> Outcome {
        let outcome = self.cluster.apply(command);
        outcome.unwrap_or_else(|error| panic!("{command:?}: {error}"))
    }

    fn propose(&mut self, command: &Command) {
        let epoch = self.cluster.epoch();
        self.command(command);
        if self.cluster.epoch() != epoch {
            self.tell_all();
        }
    }

    /// The metadata log can be reached again, and what was proposed comes to it.
    pub fn release(&mut self) {
        for command in self.proposed.take().into_iter().flatten() {
            self.propose(&command);
        }
    }

    /// Every node that runs hears of the cluster.
    pub fn tell_all(&mut self) {
        let ids: Vec<NodeId> = self.nodes.keys().copied().collect();
        for id in ids {
            self.step(id, Event::Cluster(self.cluster.clone()));
        }
        self.settle();
    }

    /// A process begins. It knows what its store knows.
    pub fn start(&mut self, id: NodeId) {
        let node = Node::new(id, id.0, self.make);
        self.nodes.insert(id, (node, self.stores.open(id)));
        self.step(id, Event::Time);
        self.settle();
    }

    /// A process ends; with the power goes some of what was not synced, as `chance` will have it. The others find out after some time.
    pub fn stop(&mut self, id: NodeId, loses_power: bool, chance: u64) {
        self.nodes.remove(&id);
        self.stores.crash(id, loses_power, chance);
    }

    /// Nothing goes from these nodes to those, nor back.
    pub fn divide(&mut self, one: &[u64], other: &[u64]) {
        for (a, b) in one.iter().flat_map(|a| other.iter().map(move |b| (NodeId(*a), NodeId(*b)))) {
            self.cut.extend([(a, b), (b, a)]);
        }
    }

    /// A message arrives, for the first time or once more.
    pub fn deliver(&mut self, from: NodeId, to: NodeId, message: Bytes) {
        self.step(to, Event::Message { from, message });
        self.settle();
    }

    /// Asks a node, and lets time go on until it answers.
    pub fn ask(
        &mut self,
        node: impl Into<NodeId>,
        keyspace: KeyspaceId,
        request: impl Into<Request>,
    ) -> Answer {
        let id = self.begin(node, keyspace, request);
        self.wait(id)
    }

    /// Asks a node, and does not wait.
    pub fn begin(
        &mut self,
        node: impl Into<NodeId>,
        keyspace: KeyspaceId,
        request: impl Into<Request>,
    ) -> RequestId {
        let node = node.into();
        assert!(self.nodes.contains_key(&node), "{node} is down and answers nobody");
        self.last_request += 1;
        let (id, request) = (RequestId(self.last_request), request.into());
        if let Request::Read(read) = &request
            && let Some(page) = self.read_directly(node, keyspace, read)
        {
            self.answers.insert(id, Answer::Read(page));
            return id;
        }
        self.step(node, Event::Request { id, keyspace, request });
        self.settle();
        id
    }

    /// A read that needs no step of the node.
    fn read_directly(&self, node: NodeId, keyspace: KeyspaceId, read: &Read) -> Option<Page> {
        let reads = self.nodes.get(&node)?.0.direct_reads().remove(&keyspace)?;
        let key = read.only_key()?.clone();
        let word = reads.begin(key.stored(), read.level)?;
        let call = Call::Read(Table::Records(keyspace), [key.stored().clone()].into());
        let Reply::Values(stored) = self.carry_out(node, &call)?.ok()? else { return None };
        let stored = stored.first()?.as_deref();
        let now_ms = self.cluster_time_ms(node);
        let glance = reads.end(word, key.stored(), read.level, stored, now_ms.unwrap_or(0))?;
        if now_ms.is_none() && glance.expires.is_some() {
            return None;
        }
        let Glance { value, time, expires, .. } = glance;
        let value = value.map(|it| Value { value: Bytes::copy_from_slice(it), time, expires });
        let mut seen = Vec::new();
        glance.put_seen(&mut seen);
        let seen = postcard::from_bytes(&seen).expect("clients pass it back");
        let entries = vec![Found { key, values: value.into_iter().collect(), seen, time }];
        Some(Page { entries, next: None, replica_count: 1 })
    }

    /// What the store of a node says, if it says anything.
    fn carry_out(&self, id: NodeId, call: &Call) -> Option<Result<Reply, StoreError>> {
        if self.stuck.get(&id).is_some_and(|stuck| stuck(call)) {
            return None;
        }
        let (_, store) = self.nodes.get(&id)?;
        let failure = self.failing.get(&id).and_then(|fails| fails(call));
        Some(failure.map_or_else(|| store.carry_out(call), Err))
    }

    /// What came of a request so far.
    pub fn answer(&mut self, id: RequestId) -> Option<Answer> {
        self.answers.remove(&id)
    }

    /// Lets time go on until a request is answered.
    pub fn wait(&mut self, id: RequestId) -> Answer {
        let end_us = self.now_us + PATIENCE_US;
        loop {
            if let Some(answer) = self.answer(id) {
                return answer;
            }
            assert!(self.now_us < end_us, "{id:?} was never answered");
            self.pass_time(1000);
        }
    }

    /// Time goes on, and with it whatever the nodes do of their own accord.
    pub fn pass_time(&mut self, span_us: u64) {
        let end_us = self.now_us + span_us;
        let next_of = |(id, (node, _)): (&NodeId, &(Node, _))| Some((node.next_us()?, *id));
        while let Some((next_us, id)) = self.nodes.iter().filter_map(next_of).min()
            && next_us <= end_us
        {
            self.now_us = self.now_us.max(next_us);
            self.step(id, Event::Time);
            self.settle();
        }
        self.now_us = end_us;
    }

    /// What the wall clock of a node shows, in milliseconds since 1970.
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

    fn step(&mut self, id: NodeId, event: Event) {
        let now = self.now(id);
        // Nobody hears what is said to a node that is down.
        let Some((node, _)) = self.nodes.get_mut(&id) else { return };
        self.wanted.extend(node.step(now, event).into_iter().map(|action| (id, action)));
    }

    /// Does what the nodes want done, until they want nothing more.
    fn settle(&mut self) {
        let mut step_count = 0;
        while let Some((id, action)) = self.wanted.pop_front() {
            step_count += 1;
            assert!(step_count < STEP_COUNT_MAX, "the nodes answer each other for ever");
            match action {
                Action::Send { to, message } if self.cut.contains(&(id, to)) => {
                    self.held.push((id, to, message));
                }
                Action::Send { to, message } => {
                    self.message_count += 1;
                    self.message_bytes_max = self.message_bytes_max.max(message.len());
                    self.message_bytes += message.len() as u64;
                    if let Some(sent) = &mut self.sent {
                        sent.push((id, to, message.clone()));
                    }
                    self.step(to, Event::Message { from: id, message });
                }
                Action::Store { ticket, call } => {
                    if let Some(reply) = self.carry_out(id, &call) {
                        self.step(id, Event::Stored { ticket, reply });
                    }
                }
                Action::Answer { request, answer } => {
                    assert_eq!(self.answers.insert(request, answer), None, "answered twice");
                }
                Action::Propose(command) => match &mut self.proposed {
                    Some(proposed) => proposed.push(command),
                    None => self.propose(&command),
                },
            }
        }
    }
}
