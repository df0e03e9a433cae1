//! Tests the handshakes between the shards of a node, by stepping them in a chosen order. The
//! cluster simulator covers the protocol on nodes with different numbers of shards.

use std::collections::{BTreeSet, VecDeque};
use treering_replication::base::ids::{KeyspaceId, NodeId};
use treering_replication::cluster::{Cluster, Command, Outcome};
use treering_replication::node::{Input, Node, Shard, builtin_engine};
use treering_replication::protocol::{Now, Output, RequestId};
use treering_replication::request::{Entry, Level, Request, Response, Write};
use treering_replication::sim::{MemoryStores, NodeStores, TestCluster};
use treering_replication::storage::{
    ColumnFamily, Key, PageLimits, Span, Store, StoreError, StoreRequest, StoreResponse,
};
use treering_replication::version::Dot;

const NODE: NodeId = NodeId(1);

/// A cluster of one node, with one keyspace.
struct Sharded {
    shards: Vec<Shard>,
    store: Box<dyn Store>,
    cluster: Cluster,
    keyspace: KeyspaceId,
    events: VecDeque<(usize, Input)>,
    /// The events of this shard stay queued.
    stalled: Option<usize>,
    /// The next write of records fails.
    fails_next_write: bool,
    responses: Vec<Response>,
}

impl Sharded {
    fn start(count: usize) -> Sharded {
        let mut cluster = Cluster::default();
        let (datacenter, rack) = ("east".to_owned(), "a".to_owned());
        cluster.apply(&Command::AddNode { weight: 100, datacenter, rack }).unwrap();
        let created =
            cluster.apply(&Command::CreateKeyspace(TestCluster::settings("quorum", 1, 8)));
        let Ok(Outcome::Keyspace(keyspace)) = created else { panic!("{created:?}") };
        let mut node = Sharded {
            shards: Node::with_engines(NODE, 1, builtin_engine).into_shards(count),
            store: MemoryStores::default().open_store(NODE),
            events: [(0, Input::Time), (0, Input::Cluster(cluster.clone()))].into(),
            cluster,
            keyspace,
            stalled: None,
            fails_next_write: false,
            responses: Vec::new(),
        };
        node.run();
        assert!(node.control().is_ready());
        node
    }

    fn control(&self) -> &Node {
        self.shards[0].node().unwrap()
    }

    fn run(&mut self) {
        let now = Now { steady_us: 1_000_000, wall_us: 1_790_000_000_000_000 };
        while let Some(next) = self.events.iter().position(|it| Some(it.0) != self.stalled) {
            let (index, event) = self.events.remove(next).unwrap();
            for output in Vec::from_iter(self.shards[index].process(now, [event]).drain()) {
                match output {
                    Output::Store { ticket, request: call } => {
                        let is_write = matches!(call, StoreRequest::Write { .. }) && index > 0;
                        let reply = match is_write && std::mem::take(&mut self.fails_next_write) {
                            true => Err(StoreError::Failed),
                            false => self.store.execute(&call),
                        };
                        self.events.push_back((index, Input::Stored { ticket, result: reply }));
                    }
                    Output::Respond { response, .. } => self.responses.push(response),
                    Output::Redirect { shard, from, message } => {
                        self.events.push_back((shard, Input::Message { from, message }))
                    }
                    Output::Wake(shard) => self.events.push_back((shard, Input::Time)),
                    _ => {}
                }
            }
        }
    }

    /// Writes a new key. Returns the shard that served it, and the dot if it succeeded.
    fn put(&mut self, number: u64) -> (usize, Option<Dot>) {
        let key = Key::new(&number.to_le_bytes(), b"").unwrap();
        let request = Request::from(Write::new(vec![Entry::put(&key, "value")], Level::Quorum));
        let shard = self.control().routes().shard_for(self.keyspace, &request);
        let event = Input::Request { id: RequestId(number), keyspace: self.keyspace, request };
        self.events.push_back((shard, event));
        self.run();
        match self.responses.pop() {
            Some(Response::Written(receipt)) => (shard, receipt.seen[0].context.last_dots().next()),
            _ => (shard, None),
        }
    }

    fn record_count(&self) -> usize {
        let scan = StoreRequest::Scan(
            ColumnFamily::Records(self.keyspace),
            Span::prefix(&[]),
            PageLimits::UNLIMITED,
        );
        let Ok(StoreResponse::Page { entries, .. }) = self.store.execute(&scan) else { panic!() };
        entries.len()
    }
}

#[test]
fn writes_use_every_tablet_shard_and_one_ascending_counter() {
    let mut node = Sharded::start(3);
    let (shards, dots): (BTreeSet<usize>, Vec<_>) = (0..50).map(|number| node.put(number)).unzip();
    assert_eq!(shards, BTreeSet::from([1, 2, 3]));
    let counters: Vec<u64> = dots.iter().map(|dot| dot.unwrap().counter).collect();
    assert_eq!(counters, Vec::from_iter(1..=50));
}

#[test]
fn failed_write_in_one_shard_starts_a_new_incarnation_in_all() {
    let mut node = Sharded::start(3);
    let first = node.put(0).1.unwrap().incarnation;
    node.fails_next_write = true;
    assert_eq!(node.put(1).1, None);
    for number in 2..50 {
        assert!(node.put(number).1.unwrap().incarnation > first);
    }
}

#[test]
fn dropped_keyspace_is_deleted_only_after_every_shard_has_stopped() {
    let mut node = Sharded::start(2);
    assert!((0..20).all(|number| node.put(number).1.is_some()));
    node.cluster.apply(&Command::DropKeyspace(node.keyspace)).unwrap();
    node.events.push_back((0, Input::Cluster(node.cluster.clone())));
    node.stalled = Some(2);
    node.run();
    assert!(node.control().adopted_epoch() < node.cluster.epoch());
    assert_eq!(node.record_count(), 20);
    node.stalled = None;
    node.run();
    assert_eq!((node.control().adopted_epoch(), node.record_count()), (node.cluster.epoch(), 0));
}

#[test]
fn direct_reads_cover_the_tablets_of_all_shards() {
    // Some of these shards own no tablet.
    let node = Sharded::start(12);
    let reads = node.control().direct_reads().remove(&node.keyspace).unwrap();
    for number in 0..50u64 {
        let key = Key::new(&number.to_le_bytes(), b"").unwrap();
        assert!(reads.begin(key.stored(), Level::Quorum).is_some());
    }
}
