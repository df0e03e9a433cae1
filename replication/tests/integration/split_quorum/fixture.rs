//! A cluster with one keyspace, whose only tablet starts on nodes 1 to 3.

use crate::common::{TestCluster, entry, key, set_weight, write};
use crate::failures::helpers::{gauge, get, receipt, scan_store};
use bytes::Bytes;
use treering_replication::base::ids::{KeyspaceId, NodeId};
use treering_replication::cluster::{Keyspace, Settings};
use treering_replication::node::builtin_engine;
use treering_replication::request::Level;
use treering_replication::storage::{Change, ColumnFamily, Key, Span, StoreError, StoreRequest};

pub(super) const SECOND_US: u64 = 1_000_000;

/// Returns keys in different partitions, in ring order. The first and last are in different halves.
pub(super) fn keys(name: &str, count: usize) -> Vec<Key> {
    let mut keys: Vec<Key> = (0..count).map(|it| key(&format!("{name} {it}"), "")).collect();
    keys.sort();
    assert_eq!([0, count - 1].map(|index| keys[index].token().0 >> 63), [0, 1]);
    keys
}

pub(super) struct Fixture {
    pub(super) mini: TestCluster,
    pub(super) id: KeyspaceId,
}

impl Fixture {
    /// The nodes from 4 on have no weight.
    pub(super) fn new(node_count: u64) -> Fixture {
        let mut mini = TestCluster::new(builtin_engine, node_count);
        (4..=node_count).for_each(|node| set_weight(&mut mini, node, 0));
        let settings = Settings { retry_ms: 2000, ..TestCluster::settings("quorum", 3, 1) };
        let id = mini.create_with(settings);
        mini.advance_time(SECOND_US);
        Fixture { mini, id }
    }

    pub(super) fn keyspace(&self) -> &Keyspace {
        self.mini.cluster.keyspace(self.id).unwrap()
    }

    pub(super) fn split(&mut self, count: u32) {
        self.mini.split(self.id, count);
        assert_eq!(self.mini.tablets(self.id).count(), count);
    }

    /// Writes each key through node 1. `None` deletes it.
    pub(super) fn write(&mut self, keys: &[Key], value: Option<&'static str>) {
        for key in keys {
            let request = write(vec![entry(key, value)], Level::Quorum, true);
            receipt(self.mini.execute(1, self.id, request));
        }
    }

    /// Deletes keys, and waits until no node has their tombstones.
    pub(super) fn purge(&mut self, keys: &[Key]) {
        self.write(keys, None);
        let index = ColumnFamily::EngineState(self.id);
        self.wait("the purge", |it| it.mini.nodes.keys().all(|id| it.scan(id.0, index).is_empty()));
    }

    pub(super) fn scan(&self, node: u64, family: ColumnFamily) -> Vec<(Bytes, Bytes)> {
        scan_store(&self.mini, node, family, Span::prefix(&[]))
    }

    pub(super) fn records(&self, node: u64) -> Vec<(Bytes, Bytes)> {
        self.scan(node, ColumnFamily::Records(self.id))
    }

    pub(super) fn gauge(&self, name: &str) -> u64 {
        gauge(&self.mini, name)
    }

    #[track_caller]
    pub(super) fn wait(&mut self, event: &str, has_happened: impl Fn(&Fixture) -> bool) {
        let end_us = self.mini.now_us + 60 * SECOND_US;
        while !has_happened(self) {
            assert!(self.mini.now_us < end_us, "timed out waiting for {event}");
            self.mini.advance_time(20_000);
        }
    }

    pub(super) fn restart(&mut self, node: u64) {
        self.mini.stop(NodeId(node), false, 0);
        self.mini.start(NodeId(node));
    }

    /// Stops nodes, and waits until the others have noticed.
    pub(super) fn stop(&mut self, nodes: &[u64]) {
        nodes.iter().for_each(|node| self.mini.stop(NodeId(*node), false, 0));
        self.wait("the outage", |it| {
            it.mini.nodes.values().all(|(node, _)| node.down().count() >= nodes.len())
        });
    }

    /// Moves all replicas of `from` to `to`, and waits until `from` has dropped them.
    pub(super) fn move_replicas(&mut self, from: u64, to: u64) {
        set_weight(&mut self.mini, to, 100);
        set_weight(&mut self.mini, from, 0);
        self.wait("the move", |it| !it.mini.cluster.is_moving() && it.records(from).is_empty());
    }

    /// Makes one read of `key` on `node` fail as corrupt.
    pub(super) fn find_corruption(&mut self, node: u64, key: &Key) {
        self.mini.failing.insert(NodeId(node), |request| {
            matches!(request, StoreRequest::Read(ColumnFamily::Records(_), ..))
                .then_some(StoreError::Corruption)
        });
        self.mini.execute(node, self.id, get(key, Level::ONE));
        self.mini.failing.remove(&NodeId(node));
    }

    /// Makes `node` fail to store new cluster states.
    pub(super) fn fail_state_writes(&mut self, node: u64) {
        self.mini.failing.insert(NodeId(node), |request| {
            let StoreRequest::Write { changes, .. } = request else { return None };
            changes
                .iter()
                .any(|it| matches!(it, Change::Put(_, key, _) if key.starts_with(b"cluster")))
                .then_some(StoreError::NoSpace)
        });
    }

    /// Copies the store of `node` to the storage engine.
    #[cfg(feature = "lsm")]
    pub(super) fn copy_store(&self, node: u64) -> treering_replication::storage::LsmStore {
        use treering_lsm::{Db, Environment, Options, io::sim::SimDisk};
        use treering_replication::storage::{LsmStore, Store, record_options};
        let environment = Environment::manual(std::sync::Arc::new(SimDisk::new(node)));
        let db = Db::open_in(environment, "/db", Options::default()).unwrap();
        let store = LsmStore::new(db, record_options());
        let changes = crate::failures::rollback::snapshot(&self.mini, node, self.id);
        store.execute(&StoreRequest::write(changes, true)).unwrap();
        store.db().flush().unwrap();
        store
    }
}
