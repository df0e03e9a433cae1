//! Large records on the LSM engine: which operations read blob files, and how replicas that store
//! record heads work with replicas that do not.

use crate::common::{TestCluster, key, page, read};
use bytes::Bytes;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use treering_lsm::io::sim::{Call, SimDisk};
use treering_lsm::{Db, Environment, KeyspaceOptions, Options};
use treering_replication::base::ids::{KeyspaceId, NodeId};
use treering_replication::base::token::Tablets;
use treering_replication::cluster::Settings;
use treering_replication::node::{Node, builtin_engine};
use treering_replication::protocol::Engine;
use treering_replication::quorum::Quorum;
use treering_replication::request::{
    Entry, Level, ReadEntry, ReadTarget, Request, RequestError, Response, Write,
};
use treering_replication::sim::SimRandom;
use treering_replication::storage::{
    Change, ColumnFamily, Key, LARGE_RECORD_BYTES, LsmStore, Progress, RECORD_HEAD_BYTES,
    ReadLimit, Store, StoreRequest, StoreResponse, open_without_blobs, record_options, roots,
};
use treering_replication::version::{CausalContext, Conflict, OperationId};

const ALL_NODES: [u64; 3] = [1, 2, 3];

type EngineFactory = fn(&str) -> Option<Box<dyn Engine + Send>>;

fn without_heads(_name: &str) -> Option<Box<dyn Engine + Send>> {
    Some(Box::new(Quorum::new()))
}

fn with_heads(_name: &str) -> Option<Box<dyn Engine + Send>> {
    Some(Box::new(Quorum::new().with_record_heads(LARGE_RECORD_BYTES)))
}

/// Returns 10,000 incompressible bytes.
fn value(seed: u64) -> Bytes {
    let mut random = SimRandom::new(seed);
    (0..1250).flat_map(|_| random.next_u64().to_le_bytes()).collect()
}

fn row(number: u64) -> Key {
    key("rows", &number.to_string())
}

fn open(disk: &SimDisk) -> Db {
    let mut options = Options::default();
    options.memory_limit = 16 << 20;
    Db::open_in(Environment::manual(Arc::new(disk.clone())), "/db", options).unwrap()
}

/// Three replicas on simulated disks that count the reads of blob files.
struct Replicas {
    mini: TestCluster,
    keyspace: KeyspaceId,
    databases: Vec<(SimDisk, Db)>,
    engines: [EngineFactory; 3],
    blob_read_count: Arc<AtomicU64>,
    last_operation: u64,
}

impl Replicas {
    fn new(engines: [EngineFactory; 3], conflict: Conflict) -> Replicas {
        let mut mini = TestCluster::new(builtin_engine, 3);
        let keyspace =
            mini.create_with(Settings { conflict, ..TestCluster::settings("quorum", 3, 1) });
        // The scrub would read the blob files, and fill the cache.
        for node in ALL_NODES {
            let is_scan = |it: &_| matches!(it, StoreRequest::Scan(ColumnFamily::Records(_), ..));
            mini.stuck.insert(NodeId(node), is_scan);
        }
        let blob_read_count = Arc::new(AtomicU64::new(0));
        let databases = ALL_NODES.map(|node| {
            let (disk, count) = (SimDisk::new(node), Arc::clone(&blob_read_count));
            let count_read = move |call, path: &std::path::Path| {
                let is_blob = path.extension().is_some_and(|it| it == "blob");
                count.fetch_add(u64::from(call == Call::Read && is_blob), Ordering::Relaxed);
                false
            };
            disk.fail_matching(count_read, 0, false);
            let db = open(&disk);
            (disk, db)
        });
        let databases = databases.into();
        let mut replicas =
            Replicas { mini, keyspace, databases, engines, blob_read_count, last_operation: 0 };
        replicas.restart();
        replicas
    }

    /// Flushes all records and restarts all nodes with empty caches.
    fn restart(&mut self) {
        self.mini.nodes.clear();
        for (index, (disk, db)) in self.databases.iter_mut().enumerate() {
            db.flush().unwrap();
            db.clone().close().unwrap();
            *db = open(disk);
            let id = NodeId(ALL_NODES[index]);
            let store = Box::new(LsmStore::new(db.clone(), record_options()));
            self.mini.nodes.insert(id, (Node::with_engines(id, id.0, self.engines[index]), store));
        }
        self.mini.broadcast_state();
        self.mini.advance_time(1_000_000);
        self.take_blob_read_count();
    }

    fn take_blob_read_count(&self) -> u64 {
        self.blob_read_count.swap(0, Ordering::Relaxed)
    }

    fn write(&mut self, node: u64, entries: Vec<Entry>) {
        self.last_operation += 1;
        let operation = OperationId(self.last_operation);
        let write = Write::new(entries, Level::Quorum).with_operation(operation);
        let response = self.mini.execute(NodeId(node), self.keyspace, write);
        assert!(matches!(response, Response::Written(_)), "{response:?}");
    }

    fn put(&mut self, node: u64, number: u64, value: Option<Bytes>, seen: Option<CausalContext>) {
        self.write(node, vec![Entry { key: row(number), value, seen, expires: None }]);
    }

    fn get(&mut self, node: u64, number: u64, level: Level) -> ReadEntry {
        let request = read(ReadTarget::Keys([row(number)].into_iter().collect()), level);
        page(self.mini.execute(NodeId(node), self.keyspace, request)).entries.remove(0)
    }

    /// Asserts that each replica alone, and all together, return these values.
    #[track_caller]
    fn assert_values(&mut self, number: u64, expected: &[Bytes]) {
        for level in [Level::ONE, Level::All] {
            for node in ALL_NODES {
                let values = self.get(node, number, level).values.into_iter().map(|it| it.value);
                assert!(values.eq(expected.iter().cloned()), "row {number} on node {node}");
            }
        }
    }

    #[track_caller]
    fn assert_equal_digests(&self) {
        let roots = self.databases.iter().map(|(_, db)| {
            let store = LsmStore::new(db.clone(), record_options());
            roots(&store, self.keyspace, Tablets::new(1).unwrap()).unwrap()[0]
        });
        let roots: Vec<u64> = roots.collect();
        assert!(roots[0] != 0 && roots.iter().all(|root| *root == roots[0]), "{roots:?}");
    }
}

/// Replaces flushed, uncached values in every way, and returns the number of blob file reads.
fn overwrite_rows(engine: EngineFactory, conflict: Conflict) -> u64 {
    let mut replicas = Replicas::new([engine; 3], conflict);
    // Every node writes every row, often enough to fill the list of superseded operations.
    for round in 0..12 {
        (0..8).for_each(|number| replicas.put(round % 3 + 1, number, Some(value(round)), None));
    }
    let seen = replicas.get(1, 3, Level::All).seen;
    replicas.restart();

    replicas.put(1, 0, Some(value(100)), None);
    replicas.put(2, 1, None, None);
    replicas.put(3, 2, Some("small".into()), None);
    replicas.put(1, 3, Some(value(103)), Some(seen));
    let entry = |number| Entry { key: row(number), value: None, seen: None, expires: None };
    replicas.write(2, vec![entry(4), entry(5)]);
    if conflict == Conflict::LastWriterWins {
        replicas.put(3, 6, Some(value(106)), Some(CausalContext::EMPTY));
    }
    let count = replicas.take_blob_read_count();

    replicas.assert_values(0, &[value(100)]);
    replicas.assert_values(2, &["small".into()]);
    replicas.assert_values(3, &[value(103)]);
    [1, 4, 5].into_iter().for_each(|number| replicas.assert_values(number, &[]));
    replicas.assert_values(7, &[value(11)]);
    replicas.assert_equal_digests();
    count
}

#[test]
fn overwrites_and_deletes_read_no_blob_file() {
    for conflict in [Conflict::Siblings, Conflict::LastWriterWins] {
        assert_eq!(overwrite_rows(with_heads, conflict), 0);
        let count = overwrite_rows(without_heads, conflict);
        assert!(count >= 3 * 6, "without heads, each replica reads each value, not {count} in all");
    }
}

#[test]
fn concurrent_write_keeps_the_old_value() {
    let mut replicas = Replicas::new([with_heads; 3], Conflict::Siblings);
    replicas.put(1, 0, Some(value(1)), None);
    replicas.restart();
    replicas.put(2, 0, Some(value(2)), Some(CausalContext::EMPTY));
    assert_eq!(replicas.take_blob_read_count(), 3);
    replicas.assert_values(0, &[value(2), value(1)]);
    replicas.restart();
    replicas.put(3, 0, Some(value(3)), None);
    assert_eq!(replicas.take_blob_read_count(), 0);
    replicas.assert_values(0, &[value(3)]);
}

#[test]
fn records_without_heads_get_one_at_their_next_write_in_a_rolling_upgrade() {
    let mut replicas = Replicas::new([without_heads; 3], Conflict::Siblings);
    (0..4).for_each(|number| replicas.put(1, number, Some(value(number)), None));
    for upgraded in 0..3 {
        replicas.engines[upgraded] = with_heads;
        // Each node coordinates once. Only the newly upgraded one reads old values twice.
        for (round, coordinator) in (10..).zip(ALL_NODES) {
            replicas.restart();
            replicas.put(coordinator, 0, Some(value(round)), None);
            let expected_count = 2 - upgraded as u64 + u64::from(round == 10);
            assert_eq!(replicas.take_blob_read_count(), expected_count);
            replicas.assert_values(0, &[value(round)]);
            replicas.assert_equal_digests();
        }
    }
    (1..4).for_each(|number| replicas.assert_values(number, &[value(number)]));
}

#[test]
fn group_is_refused_instead_of_loading_whole_records() {
    let mut replicas = Replicas::new([without_heads; 3], Conflict::Siblings);
    (0..2).for_each(|number| replicas.put(1, number, Some(value(number)), None));
    replicas.engines = [with_heads; 3];
    let write_group = |replicas: &mut Replicas| {
        replicas.restart();
        let entries = (0..2).map(|number| Entry::put(&row(number), "small")).collect();
        let (group, keyspace) = (Write::new(entries, Level::Quorum), replicas.keyspace);
        let response = replicas.mini.execute(NodeId(1), keyspace, Request::Group(group));
        assert_eq!(replicas.take_blob_read_count(), 0);
        response
    };
    let response = write_group(&mut replicas);
    assert!(matches!(response, Response::Error(RequestError::Invalid { .. })), "{response:?}");
    replicas.assert_values(0, &[value(0)]);
    // Single writes give the records their heads.
    (0..2).for_each(|number| replicas.put(1, number, Some(value(9)), None));
    assert!(matches!(write_group(&mut replicas), Response::Written(_)));
    replicas.assert_values(0, &["small".into()]);
}

#[test]
fn replica_without_heads_catches_up_from_replicas_with_heads() {
    let mut replicas = Replicas::new([with_heads, with_heads, without_heads], Conflict::Siblings);
    replicas.mini.stuck.clear();
    replicas.restart();
    replicas.put(1, 0, Some(value(0)), None);
    replicas.mini.partition(&[1, 2], &[3]);
    (0..4).for_each(|number| replicas.put(1, number, Some(value(number + 10)), None));
    replicas.mini.advance_time(5_000_000);
    replicas.mini.cut.clear();
    replicas.mini.advance_time(10_000_000);
    replicas.assert_equal_digests();
    (0..4).for_each(|number| replicas.assert_values(number, &[value(number + 10)]));
}

#[test]
fn batched_and_multi_key_head_reads_need_no_blob_file() {
    let (disk, family) = (SimDisk::new(1), ColumnFamily::Records(KeyspaceId(1)));
    let store = LsmStore::new(open(&disk), record_options());
    let keys = ["a", "b"].map(Bytes::from);
    let changes = keys.iter().map(|key| Change::Put(family, key.clone(), value(1))).collect();
    store.execute(&StoreRequest::write(changes, false)).unwrap();
    store.db().flush().unwrap();
    let head = Some(value(1).slice(..usize::from(RECORD_HEAD_BYTES)));
    let requests = [&keys[..1], &keys[1..], &keys[..]];
    let requests = requests.map(|keys| StoreRequest::Read(family, keys.into(), ReadLimit::Heads));
    // Load the table's blocks, so that no request has to wait.
    store.execute(&requests[2]).unwrap();
    for (progress, count) in store.start_all(&requests).into_iter().zip([1, 1, 2]) {
        let Progress::Done(response) = progress else { panic!("the read was not cached") };
        assert_eq!(response, Ok(StoreResponse::Values(vec![head.clone(); count].into())));
    }
}

#[test]
fn existing_keyspaces_get_their_blob_options() {
    let db = open(&SimDisk::new(1));
    let names = ["k1", "k1.graves", "system", "meta"];
    let keyspaces = names.map(|name| db.create_keyspace(name, KeyspaceOptions::default()).unwrap());
    let (store, id) = (LsmStore::new(db.clone(), record_options()), KeyspaceId(1));
    for family in [ColumnFamily::Records(id), ColumnFamily::EngineState(id), ColumnFamily::System] {
        let changes = vec![Change::Put(family, "key".into(), value(1))];
        store.execute(&StoreRequest::write(changes, false)).unwrap();
    }
    open_without_blobs(&db, "meta").unwrap().put(b"entry", &value(1)).unwrap();
    db.flush().unwrap();
    assert_eq!(keyspaces[0].options().unwrap(), record_options());
    let stats = db.stats().keyspaces;
    let separated = stats.iter().filter(|it| it.blob_files > 0).map(|it| &it.name[..]);
    assert_eq!(separated.collect::<Vec<_>>(), ["k1"]);
}
