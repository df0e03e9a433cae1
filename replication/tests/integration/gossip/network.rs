//! A simulated cluster of up to hundreds of nodes, with latency and packet loss.

use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use treering_replication::base::ids::{KeyspaceId, NodeId};
use treering_replication::cluster::{Cluster, Command};
use treering_replication::node::{Input, Node, builtin_engine};
use treering_replication::protocol::{Now, Output, RequestId};
use treering_replication::request::{Request, Response};
use treering_replication::sim::{MemoryStores, NodeStores, SimRandom, TestCluster};
use treering_replication::storage::Store;

pub(crate) const SECOND_US: u64 = 1_000_000;
pub(crate) const KEYSPACE: KeyspaceId = KeyspaceId(1);
const WALL_US: u64 = 1_790_000_000 * SECOND_US;
const TABLET_COUNT: u32 = 1024;

/// The messages that one node has sent, including lost ones.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Traffic {
    pub(crate) messages: u64,
    pub(crate) bytes: u64,
    pub(crate) largest_bytes: usize,
}

struct Process {
    node: Node,
    store: Box<dyn Store>,
    /// The time of the earliest `Input::Time` in the queue.
    alarm_us: u64,
}

pub(crate) struct Network {
    pub(crate) cluster: Cluster,
    pub(crate) now_us: u64,
    pub(crate) lost_per_mille: u64,
    /// The links that are down, as (sender, receiver) pairs.
    pub(crate) cut: BTreeSet<(NodeId, NodeId)>,
    pub(crate) clock_offsets_us: BTreeMap<NodeId, u64>,
    pub(crate) traffic: BTreeMap<NodeId, Traffic>,
    processes: BTreeMap<NodeId, Process>,
    stores: MemoryStores,
    /// The pending events, by time and then by order of insertion.
    queue: BTreeMap<(u64, u64), (NodeId, Input)>,
    event_count: u64,
    response: Option<Response>,
    random: SimRandom,
}

impl Network {
    /// Starts the nodes within 1 s, with one keyspace of 3 replicas, and lets them settle.
    pub(crate) fn start(node_count: u64, seed: u64) -> Network {
        let mut cluster = Cluster::default();
        for index in 0..node_count {
            let (datacenter, rack) = ("east".to_owned(), format!("rack{}", index % 3));
            cluster.apply(&Command::AddNode { weight: 100, datacenter, rack }).unwrap();
        }
        let settings = TestCluster::settings("quorum", 3, TABLET_COUNT);
        cluster.apply(&Command::CreateKeyspace(settings)).unwrap();
        let mut network = Network {
            cluster,
            now_us: SECOND_US,
            lost_per_mille: 0,
            cut: BTreeSet::new(),
            clock_offsets_us: BTreeMap::new(),
            traffic: BTreeMap::new(),
            processes: BTreeMap::new(),
            stores: MemoryStores::default(),
            queue: BTreeMap::new(),
            event_count: 0,
            response: None,
            random: SimRandom::new(seed),
        };
        for id in network.ids() {
            network.start_node(id);
            network.run_for(SECOND_US / node_count);
        }
        network.run_for(10 * SECOND_US);
        network
    }

    pub(crate) fn ids(&self) -> Vec<NodeId> {
        self.cluster.nodes().map(|node| node.id).collect()
    }

    pub(crate) fn running(&self) -> impl Iterator<Item = &Node> {
        self.processes.values().map(|process| &process.node)
    }

    pub(crate) fn node(&mut self, id: NodeId) -> &mut Node {
        &mut self.processes.get_mut(&id).unwrap().node
    }

    pub(crate) fn start_node(&mut self, id: NodeId) {
        let node = Node::with_engines(id, self.random.next_u64(), builtin_engine);
        let store = self.stores.open_store(id);
        self.processes.insert(id, Process { node, store, alarm_us: u64::MAX });
        self.step(id, Input::Cluster(self.cluster.clone()));
    }

    pub(crate) fn kill(&mut self, id: NodeId) {
        self.processes.remove(&id);
        self.stores.crash_node(id, false, 0);
    }

    pub(crate) fn execute(&mut self, id: NodeId, request: Request) -> Response {
        self.step(id, Input::Request { id: RequestId(self.now_us), keyspace: KEYSPACE, request });
        while self.response.is_none() {
            self.run_for(100);
        }
        self.response.take().unwrap()
    }

    /// Runs until `condition` holds, checking every 100 ms. Returns the time taken.
    pub(crate) fn run_until(&mut self, condition: impl Fn(&Network) -> bool) -> u64 {
        let start_us = self.now_us;
        while !condition(self) {
            assert!(self.now_us < start_us + 60 * SECOND_US, "the condition never held");
            self.run_for(SECOND_US / 10);
        }
        self.now_us - start_us
    }

    pub(crate) fn run_for(&mut self, span_us: u64) {
        let end_us = self.now_us + span_us;
        while let Some(entry) = self.queue.first_entry().filter(|entry| entry.key().0 <= end_us) {
            let ((time_us, _), (id, event)) = entry.remove_entry();
            self.now_us = time_us;
            self.step(id, event);
        }
        self.now_us = end_us;
    }

    pub(crate) fn step(&mut self, id: NodeId, event: Input) {
        let offset_us = self.clock_offsets_us.get(&id).copied().unwrap_or(0);
        let now = Now { steady_us: self.now_us, wall_us: WALL_US + self.now_us + offset_us };
        let Some(process) = self.processes.get_mut(&id) else { return };
        let outputs = Vec::from_iter(process.node.process(now, [event]).drain());
        let next_us = process.node.next_us().unwrap_or(u64::MAX);
        if next_us < process.alarm_us || process.alarm_us <= self.now_us {
            process.alarm_us = next_us;
            self.schedule(next_us, id, Input::Time);
        }
        for output in outputs {
            match output {
                Output::Send { to, message } => self.send(id, to, message),
                Output::Store { ticket, request: call } => {
                    let reply = self.processes[&id].store.execute(&call);
                    self.schedule(self.now_us + 20, id, Input::Stored { ticket, result: reply });
                }
                Output::Respond { response, .. } => self.response = Some(response),
                // The metadata log is unreachable.
                _ => {}
            }
        }
    }

    fn send(&mut self, from: NodeId, to: NodeId, message: Bytes) {
        let traffic = self.traffic.entry(from).or_default();
        traffic.messages += 1;
        traffic.bytes += message.len() as u64;
        traffic.largest_bytes = traffic.largest_bytes.max(message.len());
        if !self.cut.contains(&(from, to)) && !self.random.per_mille(self.lost_per_mille) {
            let latency_us = 200 + self.random.below(2000);
            self.schedule(self.now_us + latency_us, to, Input::Message { from, message });
        }
    }

    fn schedule(&mut self, time_us: u64, id: NodeId, event: Input) {
        self.event_count += 1;
        self.queue.insert((time_us, self.event_count), (id, event));
    }
}
