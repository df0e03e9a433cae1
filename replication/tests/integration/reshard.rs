//! Spreading split tablets over the shards of a node.

use bytes::Bytes;
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use treering_replication::base::ids::{KeyspaceId, NodeId};
use treering_replication::base::token::Tablets;
use treering_replication::cluster::{Cluster, Command, FeatureCommand, Outcome};
use treering_replication::node::{Input, Node, Shard, builtin_engine, combine_gauges};
use treering_replication::protocol::{Now, Output, RequestId};
use treering_replication::quorum::metrics::{HINTS_DELIVERED, HINTS_STORED};
use treering_replication::request::{
    Entry, Level, Read, ReadTarget, Request, RequestError, Response, Write,
};
use treering_replication::sim::{MemoryStores, NodeStores, TestCluster};
use treering_replication::storage::{
    Change, ColumnFamily, Key, PageLimits, Span, Store, StoreRequest, StoreResponse,
};

const SHARD_COUNT: usize = 4;
const NODES: [NodeId; 2] = [NodeId(1), NodeId(2)];

/// An input for a shard of the node with an index.
type Event = (usize, usize, Input);

/// 2 nodes, and a keyspace that starts with 1 tablet. Node 0 replicates all of it.
struct Pair {
    shards: [Vec<Shard>; 2],
    stores: [Box<dyn Store>; 2],
    cluster: Cluster,
    keyspace: KeyspaceId,
    now_us: u64,
    events: VecDeque<Event>,
    is_link_cut: bool,
    /// The node whose shards lose each other's messages, as if their inboxes were full.
    congested: Option<usize>,
    /// While set, collects the messages between the nodes.
    delayed: Option<Vec<Event>>,
    /// While set, collects the responses to the syncs of the tablet shards.
    hung_syncs: Option<Vec<Event>>,
    /// The messages that the tablet shards have sent.
    sent: Vec<Bytes>,
    responses: Vec<Response>,
}

fn key(number: u64) -> Key {
    Key::new(&number.to_le_bytes(), b"").unwrap()
}

fn put(number: u64) -> Request {
    let mut write = Write::new(vec![Entry::put(&key(number), "value")], Level::ONE);
    (write.is_synced, write.timeout_ms) = (true, 10_000);
    write.into()
}

fn get(number: u64) -> Request {
    Read::new(ReadTarget::Keys([key(number)].into_iter().collect()), Level::ONE).into()
}

fn is_overloaded(response: Option<Response>) -> bool {
    matches!(response, Some(Response::Error(RequestError::Overloaded { .. })))
}

impl Pair {
    fn start(factor: u16) -> Pair {
        Pair::with_engine("quorum", factor)
    }

    fn with_engine(engine: &str, factor: u16) -> Pair {
        let mut cluster = Cluster::default();
        for weight in [100, if factor == 2 { 100 } else { 0 }] {
            let (datacenter, rack) = ("east".to_owned(), "a".to_owned());
            cluster.apply(&Command::AddNode { weight, datacenter, rack }).unwrap();
        }
        let created =
            cluster.apply(&Command::CreateKeyspace(TestCluster::settings(engine, factor, 1)));
        let Ok(Outcome::Keyspace(keyspace)) = created else { panic!("{created:?}") };
        let mut pair = Pair {
            shards: NODES.map(|id| {
                let mut node = Node::with_engines(id, id.0, builtin_engine);
                node.enable_resharding();
                node.into_shards(SHARD_COUNT)
            }),
            stores: NODES.map(|id| MemoryStores::default().open_store(id)),
            cluster,
            keyspace,
            now_us: 1_000_000,
            events: VecDeque::new(),
            is_link_cut: false,
            congested: None,
            delayed: None,
            hung_syncs: None,
            sent: Vec::new(),
            responses: Vec::new(),
        };
        pair.announce();
        pair.run_until(|it| it.now_us >= 3_000_000);
        pair
    }

    fn control(&self, node: usize) -> &Node {
        self.shards[node][0].node().unwrap()
    }

    fn announce(&mut self) {
        self.events.extend([0, 1].map(|node| (node, 0, Input::Cluster(self.cluster.clone()))));
        self.settle();
    }

    fn split(&mut self) {
        let (id, count) = (self.keyspace, Tablets::new(8).unwrap());
        self.cluster
            .apply_feature(&FeatureCommand::SetTablets { id, count, is_fixed: None })
            .unwrap();
        self.announce();
    }

    /// Handles all events, without advancing the time.
    fn settle(&mut self) {
        let now = Now { steady_us: self.now_us, wall_us: 1_790_000_000_000_000 + self.now_us };
        while let Some((node, shard, input)) = self.events.pop_front() {
            for output in Vec::from_iter(self.shards[node][shard].process(now, [input]).drain()) {
                self.perform(node, shard, output);
            }
        }
    }

    fn perform(&mut self, node: usize, shard: usize, output: Output) {
        match output {
            Output::Store { ticket, request } => {
                let result = self.stores[node].execute(&request);
                let event = (node, shard, Input::Stored { ticket, result });
                let is_sync = matches!(request, StoreRequest::Write { is_synced: true, .. });
                match &mut self.hung_syncs {
                    Some(hung) if shard > 0 && is_sync => hung.push(event),
                    _ => self.events.push_back(event),
                }
            }
            Output::Send { message, .. } => {
                self.sent.extend((shard > 0).then(|| message.clone()));
                let shard = self.control(1 - node).routes().shard_of_message(&message);
                let event = (1 - node, shard, Input::Message { from: NODES[node], message });
                match &mut self.delayed {
                    Some(delayed) => delayed.push(event),
                    None => self.events.extend((!self.is_link_cut).then_some(event)),
                }
            }
            Output::Respond { response, .. } => self.responses.push(response),
            Output::Redirect { .. } if self.congested == Some(node) => {}
            Output::Propose(report) => {
                self.cluster.apply(&report).unwrap();
                self.events.extend([0, 1].map(|it| (it, 0, Input::Cluster(self.cluster.clone()))));
            }
            Output::Redirect { shard, from, message } => {
                self.events.push_back((node, shard, Input::Message { from, message }))
            }
            Output::Wake(shard) => self.events.push_back((node, shard, Input::Time)),
            other => panic!("unexpected output {other:?}"),
        }
    }

    #[track_caller]
    fn run_until(&mut self, mut is_done: impl FnMut(&mut Pair) -> bool) {
        while !is_done(self) {
            assert!(self.now_us < 60_000_000, "the condition never held");
            self.now_us += 10_000;
            for shard in 0..=SHARD_COUNT {
                self.events.extend([0, 1].map(|node| (node, shard, Input::Time)));
            }
            self.settle();
        }
    }

    #[track_caller]
    fn await_resharding(&mut self) {
        self.run_until(|it| it.control(0).reshard_count() == 1);
    }

    fn shard_of(&self, node: usize, request: &Request) -> usize {
        self.control(node).routes().shard_for(self.keyspace, request)
    }

    fn request_at(&mut self, node: usize, shard: usize, request: Request) -> Option<Response> {
        let input = Input::Request { id: RequestId(0), keyspace: self.keyspace, request };
        self.events.push_back((node, shard, input));
        self.settle();
        self.responses.pop()
    }

    fn request(&mut self, node: usize, request: Request) -> Option<Response> {
        self.request_at(node, self.shard_of(node, &request), request)
    }

    /// Writes 32 keys, and returns the shards that have received them.
    fn put_all(&mut self, node: usize) -> BTreeSet<usize> {
        for number in 0..32 {
            let response = self.request(node, put(number));
            assert!(matches!(response, Some(Response::Written(_))), "{response:?}");
        }
        (0..32).map(|number| self.shard_of(node, &put(number))).collect()
    }

    fn deliver_to(&mut self, shard: usize, message: Bytes) {
        self.events.push_back((0, shard, Input::Message { from: NODES[1], message }));
        self.settle();
    }

    fn count(&self, node: usize, family: ColumnFamily, prefix: &[u8]) -> usize {
        let scan = StoreRequest::Scan(family, Span::prefix(prefix), PageLimits::UNLIMITED);
        let Ok(StoreResponse::Page { entries, .. }) = self.stores[node].execute(&scan) else {
            panic!("the scan failed")
        };
        entries.len()
    }

    fn counter(&self, name: &str) -> u64 {
        self.counter_on(0, name)
    }

    fn counter_on(&self, node: usize, name: &str) -> u64 {
        let gauges = combine_gauges(self.shards[node].iter().map(Shard::gauges));
        gauges[0].1.iter().find(|gauge| gauge.0 == name).unwrap().1
    }
}

#[test]
fn split_tablets_stay_on_their_shard_and_then_spread_over_all() {
    let mut pair = Pair::start(1);
    let first = pair.put_all(0);
    pair.split();
    assert_eq!(pair.put_all(0), first);
    let version = pair.control(0).routes_version();
    pair.await_resharding();
    assert!(pair.control(0).routes_version() > version);
    assert_eq!(pair.put_all(0).len(), SHARD_COUNT);
}

#[test]
fn split_and_resharding_each_replace_the_direct_reads() {
    let mut pair = Pair::start(1);
    for change in [Pair::split, Pair::await_resharding] {
        let old = Arc::clone(&pair.control(0).direct_reads()[&pair.keyspace]);
        let token = old.begin(key(0).stored(), Level::Quorum).unwrap();
        change(&mut pair);
        assert!(old.end(token, key(0).stored(), Level::Quorum, None, 0).is_none());
        let new = &pair.control(0).direct_reads()[&pair.keyspace];
        for key in (0..32).map(key) {
            assert!(old.begin(key.stored(), Level::Quorum).is_none());
            assert!(new.begin(key.stored(), Level::Quorum).is_some());
        }
    }
}

#[test]
fn old_shard_rejects_a_request_and_passes_a_message_on() {
    let mut pair = Pair::start(1);
    let old = pair.shard_of(0, &put(0));
    pair.split();
    pair.await_resharding();
    let moved = (0..32).map(put).find(|it| pair.shard_of(0, it) != old).unwrap();
    assert!(is_overloaded(pair.request_at(0, old, moved.clone())));
    pair.is_link_cut = true;
    assert_eq!(pair.request(1, moved.clone()), None);
    (pair.is_link_cut, pair.hung_syncs) = (false, Some(Vec::new()));
    let forward = pair.sent.pop().unwrap();
    pair.deliver_to(old, forward);
    let syncing: Vec<usize> = pair.hung_syncs.iter().flatten().map(|event| event.1).collect();
    assert_eq!(syncing, [pair.shard_of(0, &moved)]);
}

#[test]
fn duplicate_forward_after_resharding_is_dropped() {
    let mut pair = Pair::start(1);
    pair.sent.clear();
    pair.put_all(1);
    assert_eq!(pair.sent.len(), 2 * 32);
    let forwards: Vec<Bytes> = pair.sent.iter().step_by(2).cloned().collect();
    pair.split();
    pair.await_resharding();
    pair.sent.clear();
    forwards.into_iter().for_each(|forward| pair.deliver_to(0, forward));
    assert_eq!(pair.sent.len(), 0);
    pair.put_all(1);
}

#[test]
fn hung_sync_postpones_resharding_and_loses_no_parked_write() {
    let mut pair = Pair::start(1);
    pair.split();
    pair.hung_syncs = Some(Vec::new());
    assert_eq!(pair.request(0, put(0)), None);
    let hung = pair.hung_syncs.take().unwrap();
    pair.run_until(|it| is_overloaded(it.request(0, get(1))));
    assert_eq!(pair.request(1, put(2)), None);
    pair.run_until(|it| !is_overloaded(it.request(0, get(1))));
    assert!(matches!(pair.responses.pop(), Some(Response::Written(_))));
    assert_eq!(pair.control(0).reshard_count(), 0);
    pair.events.extend(hung);
    pair.await_resharding();
}

#[test]
fn hints_from_before_a_split_are_delivered_after_resharding() {
    let mut pair = Pair::start(2);
    pair.is_link_cut = true;
    pair.put_all(0);
    pair.run_until(|it| it.counter(HINTS_STORED) == 32);
    // A node stores a tablet hint only after 64 MiB of key hints.
    let (keyspace, node) = (pair.keyspace.0.to_be_bytes(), NODES[1].0.to_be_bytes());
    let hint = |range: u32| [&b"h"[..], &keyspace, &node, &range.to_be_bytes(), b"t"].concat();
    let changes = vec![Change::Put(ColumnFamily::System, hint(0).into(), Bytes::new())];
    pair.stores[0].execute(&StoreRequest::write(changes, true)).unwrap();
    pair.split();
    pair.await_resharding();
    pair.is_link_cut = false;
    pair.run_until(|it| (7..15).any(|child| it.count(0, ColumnFamily::System, &hint(child)) == 1));
    pair.run_until(|it| it.count(0, ColumnFamily::System, b"h") == 0);
    assert_eq!([HINTS_STORED, HINTS_DELIVERED].map(|name| pair.counter(name)), [32, 32]);
    assert_eq!(pair.count(1, ColumnFamily::Records(pair.keyspace), b""), 32);
}

#[test]
fn request_repeats_the_lost_report_of_a_raft_split() {
    let mut pair = Pair::with_engine("raft", 1);
    pair.congested = Some(0);
    pair.split();
    pair.run_until(|it| it.counter("raft splits") == 1);
    assert!(pair.counter("raft unsplit") > 0);
    pair.congested = None;
    let start_us = pair.now_us;
    let mut responses = Vec::from_iter((0..8).flat_map(|number| pair.request(0, put(number))));
    pair.run_until(|it| responses.len() + it.responses.len() == 8);
    responses.append(&mut pair.responses);
    assert!(responses.iter().all(|it| matches!(it, Response::Written(_))), "{responses:?}");
    assert!(pair.now_us - start_us <= 200_000, "{} us", pair.now_us - start_us);
}

#[test]
fn peer_repeats_the_lost_report_of_a_raft_split() {
    for node in 0..2 {
        let mut pair = Pair::with_engine("raft", 2);
        (pair.congested, pair.delayed) = (Some(node), Some(Vec::new()));
        pair.split();
        let relay = |it: &mut Pair| {
            it.events.extend(it.delayed.replace(Vec::new()).unwrap());
            it.settle();
        };
        pair.run_until(|it| {
            relay(it);
            it.counter_on(node, "raft splits") == 1
        });
        (pair.congested, pair.delayed, pair.events) = (None, None, pair.delayed.unwrap().into());
        let start_us = pair.now_us;
        pair.run_until(|it| it.counter_on(node, "raft splits") > 1);
        assert!(pair.now_us - start_us <= 500_000, "{node}: {} us", pair.now_us - start_us);
    }
}
