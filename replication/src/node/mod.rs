//! Floor 8: a node: everything that one process does, as one state machine.
//!
//! [`Node::step`] takes what has happened and says what is to be done. Whoever drives it owns the sockets, the store, the clock and the threads; the simulator drives a whole cluster in one thread, the server a node a
//! core. The smallest driver is [`MiniCluster`](crate::sim::MiniCluster). The node itself sees to what all keyspaces share:
//!
//! - **births**: each life of the process has a number larger than all before, on the device before the first write is named by it;
//! - **the cluster**: who knows a newer state tells those who do not, so one node that hears the metadata log is enough; a message from an epoch that is not known here waits until it is;
//! - **signs of life**: heartbeats and gossip;
//! - **capabilities**: requests that the keyspace's engine cannot serve are refused by name.
//!
//! ```text
//! envelope:  epoch varint | keyspace varint | message      keyspace 0: between nodes, not engines
//! ```

mod control;
mod journal;
mod laggards;

use crate::base::budget::Budgets;
use crate::base::chunk::Chunk;
use crate::base::coding::take_varint;
use crate::base::ids::{Epoch, KeyspaceId, NodeId};
use crate::base::planted::{Bug, planted};
use crate::cluster::{Cluster, Command, Phase};
use crate::engine::{
    Action, DirectReads, Engine, Identity, Level, Now, Read, Refusal, Request, RequestId, Scope,
    Ticket, Timers, Write,
};
use crate::membership::{Gossip, GossipTimer, HEARTBEAT_US, Moments, Peers};
use crate::store::{Call, Change, Reply, Span, StoreError, Table};
use crate::version::Incarnation;
use bytes::{Buf, Bytes};
use control::Control;
use journal::Journal;
use laggards::Laggards;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

/// The second from which births count: the beginning of 2026. Smaller numbers make shorter records.
const BIRTHS_SINCE_S: u64 = 1_767_225_600;
/// Messages of newer epochs that wait. More are dropped; their senders send them again.
const WAITING_COUNT_MAX: usize = 1024;
/// Bytes of them, but for the last one.
const WAITING_BYTES_MAX: usize = 16 << 20;

const BIRTH_KEY: &[u8] = b"birth";

/// Tokens of the node itself.
const LOAD: u64 = 1;
const BORN: u64 = 2;
const BEAT: u64 = 3;
const SAVED: u64 = 4;
const GOSSIP: u64 = 1 << 32;

/// What has happened.
#[derive(Clone, Debug, PartialEq)]
pub enum Event {
    /// A client asks. Each request is answered once.
    Request {
        /// The driver's name for it; the answer bears it.
        id: RequestId,
        /// Which keyspace.
        keyspace: KeyspaceId,
        /// What.
        request: Request,
    },
    /// Another node has sent a message.
    Message {
        /// Who.
        from: NodeId,
        /// As it was in [`Action::Send`].
        message: Bytes,
    },
    /// The store has carried out a call.
    Stored {
        /// As it was in [`Action::Store`].
        ticket: Ticket,
        /// What it said.
        reply: Result<Reply, StoreError>,
    },
    /// The metadata log has come to this state.
    Cluster(Cluster),
    /// Time has passed; see [`Node::next_us`].
    Time,
}

/// Makes the engine of a keyspace out of its name; `None` if this node has no such engine.
pub type MakeEngine = fn(&str) -> Option<Box<dyn Engine + Send>>;

/// The engines that this crate has.
pub fn make_engine(name: &str) -> Option<Box<dyn Engine + Send>> {
    match name {
        "quorum" => Some(Box::new(crate::quorum::Quorum::new())),
        "local" => Some(Box::new(crate::local::Local::new())),
        _ => None,
    }
}

/// One node.
pub struct Node {
    id: NodeId,
    seed: u64,
    make: MakeEngine,
    identity: Identity,
    /// The birth of the last life.
    birth: u64,
    cluster: Cluster,
    /// The state that the engines were last notified of.
    announced: Cluster,
    journal: Journal,
    engines: BTreeMap<KeyspaceId, Box<dyn Engine + Send>>,
    peers: Peers,
    moments: Moments,
    gossip: Option<Gossip>,
    gossip_timers: BTreeMap<u64, GossipTimer>,
    gossip_count: u64,
    /// Nodes that nobody reaches.
    down: BTreeSet<NodeId>,
    timers: Timers,
    /// From newer epochs.
    waiting: VecDeque<(NodeId, Bytes)>,
    /// The cluster as it was saved, and the newest one that was heard of, until the first birth.
    early: [Option<Cluster>; 2],
    /// Keyspaces that are no more, of which the store still has something.
    dropped: Vec<KeyspaceId>,
    /// The write that saves the cluster now, if there is one.
    saving: Option<Saving>,
    /// There is more to be saved than that.
    is_unsaved: bool,
    /// The newest epoch that the store has.
    saved: Epoch,
    /// The newest one that it may confirm: on the device, or refused there for lack of room.
    kept: Epoch,
    laggards: Laggards,
    is_loaded: bool,
    is_being_born: bool,
    chunk: Chunk,
    budgets: Budgets,
}

/// A write of the cluster to the store.
#[derive(Clone, Copy, Debug)]
struct Saving {
    epoch: Epoch,
    is_synced: bool,
    /// So many of the dropped keyspaces go with it.
    dropped_count: usize,
}

impl std::fmt::Debug for Node {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let epoch = self.cluster.epoch();
        let mut node = f.debug_struct("Node");
        node.field("id", &self.id).field("epoch", &epoch).field("engines", &self.engines);
        node.finish_non_exhaustive()
    }
}

impl Node {
    /// A node whose process has just begun. The first step loads from the store what earlier ones left there. `seed` is for whom it gossips with.
    pub fn new(id: NodeId, seed: u64, make: MakeEngine) -> Node {
        let mut timers = Timers::default();
        timers.set(0, Ticket { keyspace: None, token: LOAD });
        Node {
            id,
            seed,
            make,
            identity: Identity::default(),
            birth: 0,
            cluster: Cluster::default(),
            announced: Cluster::default(),
            journal: Journal::default(),
            engines: BTreeMap::new(),
            peers: Peers::default(),
            moments: Moments::default(),
            gossip: None,
            gossip_timers: BTreeMap::new(),
            gossip_count: 0,
            down: BTreeSet::new(),
            timers,
            waiting: VecDeque::new(),
            early: [None, None],
            dropped: Vec::new(),
            saving: None,
            is_unsaved: false,
            saved: Epoch(0),
            kept: Epoch(0),
            laggards: Laggards::default(),
            is_loaded: false,
            is_being_born: false,
            chunk: Chunk::default(),
            budgets: Budgets::default(),
        }
    }

    /// Limits the memory of the requests that this node coordinates to about `bytes`. Requests
    /// beyond the limit end with [`Refusal::Overloaded`]. By default there is no limit.
    pub fn limit_request_memory(&mut self, bytes: usize) {
        self.budgets = Budgets::new(bytes);
    }

    /// Its id.
    pub fn id(&self) -> NodeId {
        self.id
    }

    /// The cluster as this node knows it.
    pub fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    /// This node's view of the others: reachability, clock skew and the cluster time.
    pub fn peers(&self) -> &Peers {
        &self.peers
    }

    /// Returns whether the node and the engines of all its keyspaces have loaded their state.
    pub fn is_ready(&self) -> bool {
        self.was_born() && self.engines.values().all(|engine| engine.has_started())
    }

    /// Nodes that the cluster takes for down, or that have been silent since this one began: for people, who may then remove them. Requests do not go by it.
    pub fn down(&self) -> impl Iterator<Item = NodeId> + '_ {
        let others = self.cluster.nodes().map(|node| node.id).filter(|node| *node != self.id);
        others.filter(|node| self.down.contains(node) || self.peers.is_silent(*node))
    }

    /// By keyspace the reads that need no step of this node; they are others only after a change of the cluster.
    pub fn direct_reads(&self) -> BTreeMap<KeyspaceId, Arc<dyn DirectReads>> {
        let reads = self.engines.iter().map(|(id, engine)| Some((*id, engine.direct_reads()?)));
        reads.flatten().collect()
    }

    /// When it wants to be told of the time: `step` with [`Event::Time`] then, or soon after.
    pub fn next_us(&self) -> Option<u64> {
        self.timers.next_us()
    }

    /// Numbers for people and metrics, by keyspace.
    pub fn gauges(&self) -> Vec<(KeyspaceId, Vec<(&'static str, u64)>)> {
        self.engines
            .iter()
            .map(|(id, engine)| (*id, [engine.gauges(), engine.counters()].concat()))
            .collect()
    }

    /// Which of those only grow.
    pub fn counter_names(&self) -> Vec<&'static str> {
        self.engines.values().flat_map(|engine| engine.counters()).map(|(name, _)| name).collect()
    }

    /// Takes an event and says what is to be done, in this order.
    pub fn step(&mut self, now: Now, event: Event) -> Vec<Action> {
        let mut actions = Vec::new();
        self.step_into(now, event, &mut actions);
        actions
    }

    /// As [`Node::step`], but appends the actions to a list whose memory can be used again: for drivers with a hundred thousand events a second.
    pub fn step_into(&mut self, now: Now, event: Event, actions: &mut Vec<Action>) {
        match event {
            Event::Request { id, keyspace, request } => {
                self.request(now, id, keyspace, request, actions);
            }
            Event::Message { from, message } => self.receive(now, from, message, actions),
            Event::Stored { ticket: Ticket { keyspace: None, token }, reply } => {
                self.loaded(now, token, reply, actions);
            }
            Event::Stored { ticket: Ticket { keyspace: Some(id), token }, reply } => {
                self.with(now, id, actions, |engine, scope| engine.stored(scope, token, reply));
            }
            Event::Cluster(cluster) => self.adopt(now, cluster, actions),
            Event::Time => {}
        }
        while let Some(ticket) = self.timers.take_due(now.steady_us) {
            match ticket.keyspace {
                Some(id) => self.with(now, id, actions, |engine, scope| {
                    engine.wake(scope, ticket.token);
                }),
                None => self.wake(now, ticket.token, actions),
            }
        }
        if self.is_loaded && !self.is_being_born && self.identity.incarnation().is_none() {
            // An engine has ended this life.
            self.be_born(now, actions);
        }
    }

    fn request(
        &mut self,
        now: Now,
        id: RequestId,
        keyspace: KeyspaceId,
        mut request: Request,
        actions: &mut Vec<Action>,
    ) {
        let mut refuse = |refusal| {
            let answer = crate::engine::Answer::Refused(refusal);
            actions.push(Action::Answer { request: id, answer });
        };
        // Later lives begin and end while it serves: they concern only who names writes.
        if !self.was_born() {
            return refuse(Refusal::Overloaded { retry_after_ms: 50 });
        }
        if let Err(refusal) = request.check() {
            return refuse(refusal);
        }
        if matches!(&request, Request::Write(Write { taken: Some(_), .. })) {
            return refuse(Refusal::invalid("nodes say when a write was taken, not clients"));
        }
        let Some(engine) = self.engines.get(&keyspace) else {
            let detail = match self.cluster.keyspace(keyspace) {
                Ok(known) => format!(
                    "this node has no replication engine {:?}, which serves this keyspace",
                    known.settings().engine
                ),
                Err(_) => format!("there is no keyspace {keyspace} here"),
            };
            return refuse(Refusal::invalid(detail));
        };
        let can = engine.capabilities();
        let (level, has_context, is_scan) = match &request {
            Request::Write(write) => {
                (write.level, write.entries.iter().any(|entry| entry.seen.is_some()), false)
            }
            Request::Read(read) => {
                (read.level, false, matches!(read.what, crate::engine::What::Span { .. }))
            }
        };
        let missing = match level {
            Level::Linearizable if !can.linearizable => Some("linearizable reads and writes"),
            Level::LocalQuorum | Level::EachQuorum if !can.datacenters => {
                Some("levels that count datacenters")
            }
            _ if has_context && !can.siblings => Some("contexts"),
            _ if is_scan && !can.scans => Some("scans"),
            _ => None,
        };
        if let Some(missing) = missing {
            let settings = self.cluster.keyspace(keyspace).map(|keyspace| keyspace.settings());
            let name = settings.map_or("", |settings| &settings.engine);
            let detail =
                format!("the replication engine {name:?} of this keyspace has no {missing}");
            return refuse(Refusal::invalid(detail));
        }
        let retry_ms = self.cluster.keyspace(keyspace).map_or(0, |it| it.settings().retry_ms);
        let (Request::Write(Write { timeout_ms, .. }) | Request::Read(Read { timeout_ms, .. })) =
            &mut request;
        // After that long no message of it may be on its way.
        *timeout_ms = (*timeout_ms).min(retry_ms);
        self.with(now, keyspace, actions, |engine, scope| engine.request(scope, id, request));
    }

    fn was_born(&self) -> bool {
        self.identity.process() != 0
    }

    /// One step of an engine.
    fn with(
        &mut self,
        now: Now,
        id: KeyspaceId,
        actions: &mut Vec<Action>,
        step: impl FnOnce(&mut dyn Engine, &mut Scope<'_>),
    ) {
        let Some(engine) = self.engines.get_mut(&id) else { return };
        let keyspace = self.cluster.keyspace(id).expect("an engine goes with its keyspace");
        let mut scope = Scope {
            now,
            node: self.id,
            id,
            cluster: &self.cluster,
            peers: &self.peers,
            identity: &mut self.identity,
            moments: &mut self.moments,
            keyspace,
            saved: self.saved,
            kept: self.kept,
            timers: &mut self.timers,
            budgets: &self.budgets,
            chunk: &mut self.chunk,
            actions,
        };
        step(&mut **engine, &mut scope);
    }

    fn receive(&mut self, now: Now, from: NodeId, mut message: Bytes, actions: &mut Vec<Action>) {
        let mut rest = &message[..];
        let header = take_varint(&mut rest).zip(take_varint(&mut rest));
        // What is no envelope comes from a broken wire. Nobody is served by an error.
        let Some((epoch, keyspace)) = header else { return };
        let (epoch, Ok(keyspace)) = (Epoch(epoch), u32::try_from(keyspace).map(KeyspaceId)) else {
            return;
        };
        let envelope_bytes = message.len() - rest.len();
        if keyspace == KeyspaceId(0) {
            return self.receive_control(now, from, epoch, &message[envelope_bytes..], actions);
        }
        if epoch > self.cluster.epoch() {
            let waiting_bytes: usize = self.waiting.iter().map(|(_, message)| message.len()).sum();
            if self.waiting.len() < WAITING_COUNT_MAX && waiting_bytes < WAITING_BYTES_MAX {
                self.waiting.push_back((from, message));
            }
            return self.send_control(from, &Control::Behind, actions);
        }
        if epoch < self.cluster.epoch() {
            self.tell(now, from, epoch, actions);
        }
        message.advance(envelope_bytes);
        self.with(now, keyspace, actions, |engine, scope| {
            engine.receive(scope, from, epoch, message);
        });
    }

    /// Takes a newer state of the cluster.
    fn adopt(&mut self, now: Now, cluster: Cluster, actions: &mut Vec<Action>) {
        if !self.was_born() {
            // What was saved comes first, so that it is known which keyspaces have gone.
            let newest = &mut self.early[1];
            if newest.as_ref().is_none_or(|newest| newest.epoch() <= cluster.epoch()) {
                *newest = Some(cluster);
            }
            return;
        }
        if cluster.epoch() <= self.cluster.epoch() {
            if cluster.epoch() == self.cluster.epoch() {
                // Progress that concerns no read or write.
                self.cluster = cluster;
            }
            return;
        }
        let gone = self.cluster.keyspaces().map(|(id, _)| id);
        let gone: Vec<KeyspaceId> = gone.filter(|id| cluster.keyspace(*id).is_err()).collect();
        for id in gone {
            self.with(now, id, actions, |engine, scope| engine.dropped(scope));
            self.engines.remove(&id);
            self.dropped.push(id);
        }
        self.cluster = cluster;
        self.save(actions);
        self.peers.retain(|node| self.cluster.node(node).is_some());
        for node in self.cluster.nodes().filter(|node| node.id != self.id) {
            self.peers.expect(node.id, now.steady_us);
        }
        self.match_engines(now, actions);
        let ids: Vec<KeyspaceId> = self.engines.keys().copied().collect();
        let before = std::mem::replace(&mut self.announced, self.cluster.clone());
        let has_same_nodes = before.nodes == self.cluster.nodes;
        for id in ids {
            let is_unchanged = has_same_nodes && self.cluster.has_same_keyspace(&before, id);
            self.with(now, id, actions, |engine, scope| match is_unchanged {
                true => engine.other_keyspace_changed(scope),
                false => engine.cluster_changed(scope),
            });
        }
        for (from, message) in std::mem::take(&mut self.waiting) {
            self.receive(now, from, message, actions);
        }
    }

    /// Has the store keep the cluster, and in the same write forget what it holds of keyspaces that are no more: a process that ends before finds the old cluster, and does it again.
    fn save(&mut self, actions: &mut Vec<Action>) {
        self.is_unsaved = true;
        if self.saving.is_some() {
            return;
        }
        self.is_unsaved = false;
        let mut changes = self.journal.save(&self.cluster);
        for id in self.dropped.iter().copied() {
            let all = Span { start: Bytes::new(), end: None };
            let tables = [Table::Records(id), Table::Sums(id), Table::Graves(id)];
            changes.extend(tables.map(|table| Change::DeleteSpan(table, all.clone())));
            let saved = crate::quorum::saved_spans(id);
            changes.extend(saved.map(|span| Change::DeleteSpan(Table::System, span)));
        }
        let (epoch, is_synced) = (self.cluster.epoch(), self.cluster.is_moving());
        self.saving = Some(Saving { epoch, is_synced, dropped_count: self.dropped.len() });
        self.ask_store(SAVED, Call::Write { changes, is_synced }, actions);
    }

    /// An engine for each keyspace.
    fn match_engines(&mut self, now: Now, actions: &mut Vec<Action>) {
        let new = self.cluster.keyspaces().filter(|(id, _)| !self.engines.contains_key(id));
        let new =
            new.filter_map(|(id, keyspace)| Some((id, (self.make)(&keyspace.settings().engine)?)));
        let new: Vec<(KeyspaceId, Box<dyn Engine + Send>)> = new.collect();
        for (id, engine) in new {
            self.engines.insert(id, engine);
            self.with(now, id, actions, |engine, scope| engine.start(scope));
        }
    }

    /// True if this node is an old member of a tablet that had switched by this epoch.
    fn is_waited_for(&self, epoch: Epoch) -> bool {
        let mut tablets = self.cluster.keyspaces().flat_map(|(_, keyspace)| keyspace.moving());
        tablets.any(|tablet| {
            tablet.phase() == Phase::Switched
                && tablet.members().since <= epoch
                && tablet.sources().contains(&self.id)
        })
    }

    /// Tablets that have switched wait for their old members to say so. They say it once it is on the device: one that came back under the epoch before would serve reads again, of a tablet that is written elsewhere.
    fn say_adopted(&mut self, actions: &mut Vec<Action>) {
        if self.is_waited_for(self.kept) {
            actions.push(Action::Propose(Command::Adopted { node: self.id, epoch: self.kept }));
        }
    }

    fn ask_store(&mut self, token: u64, call: Call, actions: &mut Vec<Action>) {
        actions.push(Action::Store { ticket: Ticket { keyspace: None, token }, call });
    }

    fn set_timer(&mut self, at_us: u64, token: u64) {
        self.timers.set(at_us, Ticket { keyspace: None, token });
    }

    /// The store has answered the node itself.
    fn loaded(
        &mut self,
        now: Now,
        token: u64,
        reply: Result<Reply, StoreError>,
        actions: &mut Vec<Action>,
    ) {
        match (token, reply) {
            (LOAD, Ok(Reply::Values(values))) => {
                let word = |value: &Bytes| Some(u64::from_le_bytes(value[..].try_into().ok()?));
                self.birth = values.iter().flatten().find_map(word).unwrap_or(0);
                self.ask_store(LOAD, Journal::load_call(), actions);
            }
            (LOAD, Ok(Reply::Page { entries, .. })) => {
                self.is_loaded = true;
                self.early[0] = self.journal.load(&entries);
                self.be_born(now, actions);
            }
            // A store that cannot be read or written now may be later. Until then the node answers nothing.
            (LOAD, _) => self.set_timer(now.steady_us + HEARTBEAT_US, LOAD),
            (BORN, Ok(_)) => {
                let incarnation = Incarnation { node: self.id, birth: self.birth };
                self.identity.begin(incarnation);
                self.is_being_born = false;
                if self.gossip.is_none() {
                    self.gossip = Some(Gossip::new(incarnation, self.seed));
                    self.set_timer(now.steady_us, BEAT);
                    for cluster in std::mem::take(&mut self.early).into_iter().flatten() {
                        self.adopt(now, cluster, actions);
                    }
                }
            }
            (BORN, Err(_)) => self.set_timer(now.steady_us + HEARTBEAT_US, BORN),
            (SAVED, reply) => {
                let Some(Saving { epoch, is_synced, dropped_count }) = self.saving.take() else {
                    return;
                };
                // A full disk cannot be waited for: it gets room when tablets have left it.
                if is_synced && matches!(reply, Ok(_) | Err(StoreError::NoSpace)) {
                    self.kept = epoch;
                    self.say_adopted(actions);
                }
                if reply.is_err() {
                    self.journal.write_failed();
                    self.is_unsaved = true;
                    return self.set_timer(now.steady_us + HEARTBEAT_US, SAVED);
                }
                self.saved = epoch;
                self.dropped.drain(..dropped_count);
                if self.is_unsaved {
                    self.save(actions);
                }
            }
            _ => {}
        }
    }

    /// Begins a new life once its number is on the device.
    fn be_born(&mut self, now: Now, actions: &mut Vec<Action>) {
        let seconds = (now.wall_ms() / 1000).saturating_sub(BIRTHS_SINCE_S);
        self.birth = match planted(Bug::BirthReused) {
            true => self.birth.max(1),
            false => seconds.max(self.birth + 1),
        };
        self.is_being_born = true;
        self.write_birth(actions);
    }

    fn write_birth(&mut self, actions: &mut Vec<Action>) {
        let birth = Bytes::copy_from_slice(&self.birth.to_le_bytes());
        let changes = vec![Change::Put(Table::System, Bytes::from_static(BIRTH_KEY), birth)];
        self.ask_store(BORN, Call::Write { changes, is_synced: true }, actions);
    }

    fn wake(&mut self, now: Now, token: u64, actions: &mut Vec<Action>) {
        match token {
            // A point read, because a store may keep the number elsewhere while its disk is full.
            LOAD => {
                let keys = [Bytes::from_static(BIRTH_KEY)].into_iter().collect();
                self.ask_store(LOAD, Call::Read(Table::System, keys), actions);
            }
            BORN => self.write_birth(actions),
            BEAT => self.beat(now, actions),
            SAVED if self.is_unsaved => self.save(actions),
            SAVED => {}
            _ => {
                let timer = self.gossip_timers.remove(&token);
                if let (Some(gossip), Some(timer)) = (&mut self.gossip, timer) {
                    let wanted = gossip.wake(timer);
                    self.carry_out_gossip(now, wanted, actions);
                }
            }
        }
    }
}
