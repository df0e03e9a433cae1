//! A `TestCluster` with one keyspace, and helpers to use and inspect it.

use crate::common::{TestCluster, key};
use bytes::Bytes;
use treering_replication::base::ids::{KeyspaceId, NodeId, TabletId};
use treering_replication::cluster::{Command, FeatureCommand, RAFT};
use treering_replication::node::builtin_engine;
use treering_replication::request::{
    Level, Read, Request, RequestError, Response, Step, Transaction, TransactionResult, Verdict,
    Version,
};
use treering_replication::storage::{
    ColumnFamily, Key, PageLimits, Span, StoreRequest, StoreResponse,
};

pub(crate) const SECOND_US: u64 = 1_000_000;

pub(crate) struct Fixture {
    pub(crate) mini: TestCluster,
    pub(crate) keyspace: KeyspaceId,
}

pub(crate) fn oak() -> Key {
    key("tree", "oak")
}

pub(crate) fn put_step(key: &Key, value: impl Into<Bytes>) -> Step {
    Step::Put { key: key.clone(), value: value.into(), expires: None }
}

pub(crate) fn increment_step(key: &Key, delta: i64) -> Step {
    Step::Increment { key: key.clone(), delta, expires: None }
}

pub(crate) fn steps(steps: impl Into<Vec<Step>>) -> Transaction {
    Transaction::new(Vec::new(), steps.into())
}

impl Fixture {
    /// Starts a cluster with a Raft keyspace of one tablet and 3 replicas.
    pub(crate) fn new(node_count: u64) -> Fixture {
        Fixture::with(TestCluster::new(builtin_engine, node_count), RAFT, 3, 1)
    }

    /// Starts a cluster whose nodes all have the features that version 0.2.0 lacks.
    pub(crate) fn extended(node_count: u64, factor: u16, tablets: u32) -> Fixture {
        let mut mini = TestCluster::new(builtin_engine, node_count);
        mini.feature(&FeatureCommand::ExtendRaft);
        Fixture::with(mini, RAFT, factor, tablets)
    }

    pub(crate) fn with(mut mini: TestCluster, engine: &str, factor: u16, tablets: u32) -> Fixture {
        let keyspace = mini.create(engine, factor, tablets);
        mini.advance_time(3 * SECOND_US);
        Fixture { mini, keyspace }
    }

    /// Returns the replicas of the first tablet, starting with its preferred leader.
    pub(crate) fn replicas(&self) -> Vec<u64> {
        let tablet = self.mini.cluster.keyspace(self.keyspace).unwrap().tablet(TabletId(0));
        tablet.members().read.iter().map(|node| node.0).collect()
    }

    /// Returns the running nodes, except for `nodes`.
    pub(crate) fn others(&self, nodes: &[u64]) -> Vec<u64> {
        self.mini.nodes.keys().map(|id| id.0).filter(|id| !nodes.contains(id)).collect()
    }

    /// Cuts `nodes` off from all others, and waits until both sides have adapted.
    pub(crate) fn isolate(&mut self, nodes: &[u64]) {
        self.mini.partition(nodes, &self.others(nodes));
        self.mini.advance_time(5 * SECOND_US);
    }

    pub(crate) fn heal(&mut self) {
        self.mini.cut.clear();
        self.mini.advance_time(10 * SECOND_US);
    }

    /// Makes all messages wait for [`Fixture::deliver_next`].
    pub(crate) fn hold_messages(&mut self) {
        let nodes = self.others(&[]);
        self.mini.partition(&nodes, &nodes);
    }

    /// Delivers the oldest message. Time advances only if there is none.
    pub(crate) fn deliver_next(&mut self) {
        while self.mini.held.is_empty() {
            self.mini.advance_time(1000);
        }
        let (from, to, message) = self.mini.held.remove(0);
        self.mini.deliver(from, to, message);
    }

    pub(crate) fn restart(&mut self, node: u64) {
        self.mini.stop(NodeId(node), false, 0);
        self.mini.start(NodeId(node));
        self.mini.advance_time(3 * SECOND_US);
    }

    pub(crate) fn set_impaired(&mut self, node: u64, is_impaired: bool) {
        self.mini.nodes.get_mut(&NodeId(node)).unwrap().0.set_impaired(is_impaired);
    }

    /// Destroys `nodes`, and removes them from the cluster.
    pub(crate) fn remove_dead(&mut self, nodes: &[u64]) {
        for node in nodes {
            self.mini.stop(NodeId(*node), true, 0);
            self.mini.command(&Command::RemoveNode { node: NodeId(*node), is_dead: true });
        }
        self.mini.broadcast_state();
    }

    /// Advances time until `is_done` holds.
    #[track_caller]
    pub(crate) fn wait_until(&mut self, is_done: impl Fn(&Fixture) -> bool) {
        let deadline_us = self.mini.now_us + 120 * SECOND_US;
        while !is_done(self) {
            assert!(self.mini.now_us < deadline_us, "timed out: {:#?}", self.mini.cluster);
            self.mini.advance_time(10_000);
        }
    }

    /// Waits until no tablet has to move, and until the nodes have cleaned up.
    #[track_caller]
    pub(crate) fn settle(&mut self) {
        self.wait_until(|it| it.mini.cluster.keyspace(it.keyspace).unwrap().moves_left() == 0);
        self.mini.advance_time(5 * SECOND_US);
    }

    pub(crate) fn execute(&mut self, node: u64, request: Request) -> Response {
        self.mini.execute(node, self.keyspace, request)
    }

    pub(crate) fn transact(
        &mut self,
        node: u64,
        transaction: Transaction,
    ) -> Result<TransactionResult, RequestError> {
        match self.execute(node, Request::Transaction(transaction)) {
            Response::Transaction(result) => Ok(result),
            Response::Error(error) => Err(error),
            other => panic!("expected the result of a transaction, got {other:?}"),
        }
    }

    /// Sets a key and returns the version of the write.
    pub(crate) fn put(
        &mut self,
        node: u64,
        key: &Key,
        value: &str,
    ) -> Result<Version, RequestError> {
        let result = self.transact(node, steps([put_step(key, value.to_owned())]))?;
        assert_eq!(result.verdict, Verdict::Committed(vec![None]));
        Ok(result.version)
    }

    /// Returns the value of a key and the next session token.
    pub(crate) fn read(
        &mut self,
        node: u64,
        key: &Key,
        (level, min_version): (Level, Version),
    ) -> Result<(Option<String>, Version), RequestError> {
        let read = Read::keys(vec![key.clone()], level);
        match self.execute(node, read.in_session(min_version).into()) {
            Response::Read(page) => {
                let version = page.version.unwrap();
                Ok((crate::common::values(&page)[0].map(str::to_owned), version))
            }
            Response::Error(error) => Err(error),
            other => panic!("expected a page, got {other:?}"),
        }
    }

    /// Returns the result of a linearizable read, which must succeed.
    #[track_caller]
    pub(crate) fn get(&mut self, node: u64, key: &Key) -> Option<String> {
        self.read(node, key, (Level::Linearizable, Version(0))).unwrap().0
    }

    pub(crate) fn gauge_on(&self, node: u64, name: &str) -> u64 {
        let gauges = self.mini.nodes[&NodeId(node)].0.gauges().into_iter().flat_map(|it| it.1);
        gauges.filter(|gauge| gauge.0 == name).map(|gauge| gauge.1).sum()
    }

    /// Returns the sum of a gauge or counter over the running nodes.
    pub(crate) fn gauge(&self, name: &str) -> u64 {
        self.others(&[]).into_iter().map(|node| self.gauge_on(node, name)).sum()
    }

    pub(crate) fn stored(&self, node: u64, family: ColumnFamily) -> Vec<(Bytes, Bytes)> {
        let request = StoreRequest::Scan(
            family,
            Span { start: Bytes::new(), end: None },
            PageLimits::UNLIMITED,
        );
        match self.mini.nodes[&NodeId(node)].1.execute(&request) {
            Ok(StoreResponse::Page { entries, .. }) => entries,
            other => panic!("expected a page, got {other:?}"),
        }
    }

    pub(crate) fn records(&self, node: u64) -> Vec<(Bytes, Bytes)> {
        self.stored(node, ColumnFamily::Records(self.keyspace))
    }
}
