//! The `Store` contract for conditional writes and batched requests, on the in-memory store and the
//! LSM store.

use bytes::Bytes;
use treering_replication::base::ids::{KeyspaceId, NodeId};
use treering_replication::sim::{MemoryStores, NodeStores};
#[cfg(feature = "lsm")]
use treering_replication::storage::Store;
use treering_replication::storage::{
    Change, ColumnFamily, Leaf, StoreRequest, StoreResponse, hash_of,
};

const KEYSPACE: KeyspaceId = KeyspaceId(7);

fn put(key: &'static str, value: &'static str) -> Change {
    let [key, value] = [key, value].map(|text| Bytes::from_static(text.as_bytes()));
    Change::Put(ColumnFamily::Records(KEYSPACE), key, value)
}

/// Returns a write that applies `changes` only if the keys "one" and "two" have the values
/// `expected`.
fn write_if(expected: [&str; 2], changes: Vec<Change>) -> StoreRequest {
    let keys = ["one", "two"].map(|key| Bytes::from_static(key.as_bytes())).into_iter().collect();
    let hashes = expected.iter().map(|value| hash_of(value.as_bytes())).collect();
    StoreRequest::WriteIf {
        family: ColumnFamily::Records(KEYSPACE),
        keys,
        hashes,
        changes: changes.into(),
    }
}

fn check_conditional_write(execute: impl Fn(&StoreRequest) -> StoreResponse) {
    let values = |values: [Option<&'static str>; 2]| {
        let value = |value: &'static str| Bytes::from_static(value.as_bytes());
        StoreResponse::Values(values.iter().map(|text| text.map(value)).collect())
    };
    let new_changes = || vec![put("one", "b"), put("two", "y"), Change::Add(KEYSPACE, Leaf(3), 5)];
    // The write must not apply while the keys are missing or differ, and must apply once they
    // match.
    assert_eq!(execute(&write_if(["a", "x"], new_changes())), values([None, None]));
    let first = vec![put("one", "a"), put("two", "other")];
    assert_eq!(execute(&StoreRequest::write(first, false)), StoreResponse::Written);
    assert_eq!(execute(&write_if(["a", "x"], new_changes())), values([Some("a"), Some("other")]));
    assert_eq!(execute(&write_if(["a", "other"], new_changes())), StoreResponse::Written);
    assert_eq!(execute(&write_if(["a", "other"], new_changes())), values([Some("b"), Some("y")]));
    let read_digest =
        StoreRequest::read(ColumnFamily::LeafDigests(KEYSPACE), [Leaf(3).stored()].into());
    let five = Bytes::copy_from_slice(&5_i64.to_le_bytes());
    assert_eq!(
        execute(&read_digest),
        StoreResponse::Values(vec![Some(five)].into()),
        "the digest update must be applied exactly once"
    );
}

#[test]
fn memory_store_applies_conditional_write_only_on_match() {
    let store = MemoryStores::default().open_store(NodeId(1));
    check_conditional_write(|request| store.execute(request).unwrap());
}

#[cfg(feature = "lsm")]
#[test]
fn lsm_store_applies_conditional_write_only_on_match() {
    use treering_lsm::{Db, KeyspaceOptions, Options};
    use treering_replication::storage::{LsmStore, Progress};

    let directory = tempfile::tempdir().unwrap();
    let open = |name: &str| {
        let db = Db::open(directory.path().join(name), Options::default()).unwrap();
        LsmStore::new(db, KeyspaceOptions::default())
    };
    let blocking = open("waited");
    check_conditional_write(|request| blocking.execute(request).unwrap());
    let non_blocking = open("begun");
    check_conditional_write(|request| match non_blocking.start(request) {
        Progress::Done(response) => response.unwrap(),
        _ => panic!("the request must complete immediately, because all data is in memory"),
    });
}

#[cfg(feature = "lsm")]
#[test]
fn batched_requests_match_sequential_execution() {
    use treering_lsm::{Db, KeyspaceOptions, Options};
    use treering_replication::sim::SimRandom;
    use treering_replication::storage::{LsmStore, Progress, StoreError};

    let directory = tempfile::tempdir().unwrap();
    let db = Db::open(directory.path(), Options::default()).unwrap();
    let batched = LsmStore::new(db, KeyspaceOptions::default());
    let reference = MemoryStores::default().open_store(NodeId(1));
    let (column_family, mut random) = (ColumnFamily::Records(KEYSPACE), SimRandom::new(1));
    // Generate runs of each kind of request, both longer and shorter than a batch. No key repeats
    // within a run.
    let mut requests = Vec::new();
    for run in 0..90 {
        for number in 0..=random.below(100) {
            let key = Bytes::from(vec![number as u8]);
            let length = match random.per_mille(20) {
                true => 20_000,
                false if run % 10 == 0 => 10_000,
                false => random.below(2) as usize,
            };
            let value = Bytes::from(vec![7; length]);
            let changes = vec![
                Change::Put(column_family, key.clone(), value),
                Change::Add(KEYSPACE, Leaf(3), 1),
            ];
            requests.push(match run % 3 {
                0 => StoreRequest::WriteIf {
                    family: column_family,
                    keys: [key].into(),
                    hashes: [hash_of(&[7])].into(),
                    changes: changes.into(),
                },
                1 => StoreRequest::read(column_family, [key].into()),
                _ => StoreRequest::write(changes, false),
            });
        }
    }
    requests
        .push(StoreRequest::read(ColumnFamily::LeafDigests(KEYSPACE), [Leaf(3).stored()].into()));
    let responses = || {
        batched.start_all(&requests).into_iter().map(|progress| match progress {
            Progress::Done(response) => response,
            _ => panic!("the request must complete immediately, because all data is in memory"),
        })
    };
    assert!(responses().eq(requests.iter().map(|request| reference.execute(request))));
    // A sync between writes does not complete with their commit.
    let write = StoreRequest::write(vec![put("one", "1")], false);
    let sync = StoreRequest::write(Vec::new(), true);
    assert!(matches!(
        batched.start_all(&[write.clone(), sync, write])[..],
        [Progress::Done(Ok(_)), Progress::Unsynced, Progress::Done(Ok(_))]
    ));
    batched.db().clone().close().unwrap();
    assert!(responses().eq(requests.iter().map(|_| Err(StoreError::Failed))));
}

#[cfg(feature = "lsm")]
#[test]
fn lsm_store_adds_up_the_leaf_digests_of_a_span() {
    use treering_lsm::{Db, KeyspaceOptions, Options};
    use treering_replication::storage::{LsmStore, PageLimits, Span, StoreError};

    let directory = tempfile::tempdir().unwrap();
    let db = Db::open(directory.path(), Options::default()).unwrap();
    let store = LsmStore::new(db, KeyspaceOptions::default());
    let deltas = [(1, 1000), (3, 5), (3, 20), (4, -2), (5, 2000)];
    let changes = deltas.map(|(leaf, delta)| Change::Add(KEYSPACE, Leaf(leaf), delta)).into();
    store.execute(&StoreRequest::write(changes, false)).unwrap();
    let mut limits = PageLimits::bytes(1 << 20);
    limits.reads_heads = true;
    let total = (Leaf(3).stored(), Bytes::copy_from_slice(&23_u64.to_le_bytes()));
    let family = ColumnFamily::LeafDigests(KEYSPACE);
    let sum_until = |end| {
        let span = Span { start: Leaf(2).stored(), end: Some(Leaf(end).stored()) };
        store.execute(&StoreRequest::Scan(family, span, limits))
    };
    for (end, entries) in [(3, vec![]), (5, vec![total])] {
        assert_eq!(sum_until(end), Ok(StoreResponse::Page { entries, is_last: true }));
    }
    let changes = vec![Change::Put(family, Leaf(2).stored(), "short".into())];
    store.execute(&StoreRequest::write(changes, false)).unwrap();
    assert_eq!(sum_until(5), Err(StoreError::Corruption));
    let each_leaf = StoreRequest::Scan(
        family,
        Span { start: Bytes::new(), end: None },
        PageLimits::bytes(1 << 20),
    );
    assert_eq!(store.execute(&each_leaf), Err(StoreError::Corruption));
    let malformed_key = Change::Put(family, "key".into(), "8 bytes.".into());
    let changes = vec![Change::Delete(family, Leaf(2).stored()), malformed_key];
    store.execute(&StoreRequest::write(changes, false)).unwrap();
    assert_eq!(store.execute(&each_leaf), Err(StoreError::Corruption));
}
