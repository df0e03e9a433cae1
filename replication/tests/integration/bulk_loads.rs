//! Loads into the LSM store: their records and digests stay consistent through any failure.

use bytes::Bytes;
use std::sync::Arc;
use treering_lsm::io::sim::{LossModel, SimDisk};
use treering_lsm::{Db, Environment, Options};
use treering_replication::base::ids::KeyspaceId;
use treering_replication::storage::{
    BulkLoad, Change, ColumnFamily, Leaf, LsmStore, PageLimits, Progress, Span, Store,
    StoreRequest, StoreResponse, StoreResult, record_options,
};

const KEYSPACE: KeyspaceId = KeyspaceId(7);
const RECORDS: ColumnFamily = ColumnFamily::Records(KEYSPACE);
const STATE: ColumnFamily = ColumnFamily::EngineState(KEYSPACE);
const ALL: Span = Span { start: Bytes::new(), end: None };
const NO_SPACE: i32 = 28;
const IO_ERROR: i32 = 5;

fn open(disk: &SimDisk) -> LsmStore {
    let mut options = Options::default();
    options.memory_limit = 16 << 20;
    let db = Db::open_in(Environment::manual(Arc::new(disk.clone())), "/db", options).unwrap();
    LsmStore::new(db, record_options())
}

/// Returns the changes that add a small and a large record, and 1 to the digest for each.
fn changes(prefix: &str) -> Vec<Change> {
    let record = |(suffix, bytes): (&str, usize)| {
        let key = Bytes::from(format!("{prefix}{suffix}"));
        [
            Change::Put(RECORDS, key.clone(), vec![7; bytes].into()),
            Change::Add(KEYSPACE, Leaf(3), 1),
            Change::Put(STATE, key, Bytes::new()),
        ]
    };
    [("1", 10), ("2", 5000)].map(record).concat()
}

fn load(prefix: &str) -> StoreRequest {
    StoreRequest::BulkLoad(Arc::new(BulkLoad::from_changes(KEYSPACE, changes(prefix)).unwrap()))
}

fn write(store: &LsmStore, changes: Vec<Change>) -> StoreResult {
    store.execute(&StoreRequest::write(changes, true))
}

fn scan(store: &LsmStore, family: ColumnFamily) -> Vec<(Bytes, Bytes)> {
    match store.execute(&StoreRequest::Scan(family, ALL, PageLimits::UNLIMITED)).unwrap() {
        StoreResponse::Page { entries, .. } => entries,
        response => panic!("{response:?}"),
    }
}

/// Returns the number of records, after checking that all derived data agrees with it.
#[track_caller]
fn consistent_count(store: &LsmStore) -> usize {
    let digest = scan(store, ColumnFamily::LeafDigests(KEYSPACE)).remove(0).1;
    let count = u64::from_le_bytes(digest[..].try_into().unwrap()) as usize;
    assert_eq!([scan(store, RECORDS).len(), scan(store, STATE).len()], [count; 2]);
    assert!(scan(store, ColumnFamily::System).iter().all(|it| !it.0.starts_with(b"load/")));
    count
}

/// Runs a load after a first write. `inject` gets the index of the load's first I/O call.
fn run(inject: impl FnOnce(&SimDisk, u64)) -> (SimDisk, LsmStore, u64, StoreResult) {
    let disk = SimDisk::new(1);
    let store = open(&disk);
    write(&store, changes("a")).unwrap();
    let start = disk.io_count();
    inject(&disk, start);
    let result = store.execute(&load("b"));
    let io_count = disk.io_count() - start;
    (disk, store, io_count, result)
}

#[test]
fn load_is_atomic_across_power_cuts() {
    let (_, store, io_count, _) = run(|_, _| {});
    assert_eq!((store.db().stats().ingested_files, consistent_count(&store)), (1, 4));
    let mut repaired_count = 0;
    for index in 0..=io_count {
        let (disk, _store, _, result) = run(|disk, start| disk.cut_power_at(start + index));
        for model in [LossModel::DropAll, LossModel::Random] {
            let image = disk.after_power_cut(index, model);
            let store = open(&image);
            let is_incomplete = scan(&store, RECORDS).len() != scan(&store, STATE).len();
            repaired_count += u32::from(is_incomplete);
            let count = consistent_count(&store);
            assert!(count == 4 || count == 2 && result.is_err(), "I/O {index}: {count}");
            assert_eq!(consistent_count(&open(&image.after_kill())), count);
        }
    }
    assert!(repaired_count > 0, "no power cut fell between the table and its digests");
}

#[test]
fn failed_load_does_not_count_records_that_are_written_later() {
    let mut retried_count = 0;
    for (index, error) in (0..run(|_, _| {}).2).flat_map(|it| [(it, NO_SPACE), (it, IO_ERROR)]) {
        let (disk, mut store, ..) = run(|disk, start| disk.fail_at(start + index, error, true));
        while store.db().step().unwrap_or(false) {}
        if write(&store, Vec::new()).is_err() {
            store = open(&disk.after_kill());
        } else if scan(&store, RECORDS).len() == 2 {
            retried_count += 1;
            write(&store, changes("b")).unwrap();
            assert_eq!(consistent_count(&open(&disk.after_kill())), 4, "I/O {index}");
        }
        consistent_count(&store);
    }
    assert!(retried_count > 0);
}

#[test]
fn load_that_the_engine_declines_is_a_synced_write() {
    let disk = SimDisk::new(1);
    let store = open(&disk);
    write(&store, vec![Change::Delete(RECORDS, "b1".into())]).unwrap();
    store.execute(&load("b")).unwrap();
    assert_eq!(store.db().stats().ingested_files, 0);
    assert_eq!(consistent_count(&open(&disk.after_power_cut(1, LossModel::DropAll))), 2);
}

#[test]
fn range_delete_voids_only_the_pending_loads_that_it_covers() {
    let store = open(&SimDisk::new(1));
    let pending = ["a", "b"].map(|prefix| match store.start(&load(prefix)) {
        Progress::BulkLoading(run) => run,
        _ => panic!("a load must not block the caller"),
    });
    write(&store, vec![Change::DeleteSpan(RECORDS, Span::prefix(b"a"))]).unwrap();
    pending.into_iter().for_each(|run| assert_eq!(run(), Ok(StoreResponse::Written)));
    assert_eq!((consistent_count(&store), &scan(&store, RECORDS)[0].0[..]), (2, &b"b1"[..]));
}

#[test]
fn only_new_records_in_key_order_make_a_load() {
    let deleting = [changes("a"), vec![Change::Delete(RECORDS, "z".into())]].concat();
    for changes in [Vec::new(), [changes("b"), changes("a")].concat(), deleting] {
        assert_eq!(BulkLoad::from_changes(KEYSPACE, changes.clone()), Err(changes));
    }
}
