//! The `Store` contract for conditional writes and batched requests, on the in-memory store and the
//! LSM store.
#![allow(clippy::unwrap_used, reason = "test code")]

use bytes::Bytes;
use treering_replication::base::ids::{KeyspaceId, NodeId};
use treering_replication::sim::{MemoryStores, Stores};
use treering_replication::store::{Call, Change, Leaf, Reply, Store, Table, hash_of};

const ID: KeyspaceId = KeyspaceId(7);

fn put(key: &'static str, value: &'static str) -> Change {
    let [key, value] = [key, value].map(|text| Bytes::from_static(text.as_bytes()));
    Change::Put(Table::Records(ID), key, value)
}

/// Returns a write that applies `changes` only if the keys "one" and "two" have the values
/// `expected`.
fn write_if(expected: [&str; 2], changes: Vec<Change>) -> Call {
    let keys = ["one", "two"].map(|key| Bytes::from_static(key.as_bytes())).into_iter().collect();
    let hashes = expected.iter().map(|value| hash_of(value.as_bytes())).collect();
    Call::WriteIf { table: Table::Records(ID), keys, hashes, changes }
}

fn check_conditional_write(execute: impl Fn(&Call) -> Reply) {
    let values = |values: [Option<&'static str>; 2]| {
        let value = |value: &'static str| Bytes::from_static(value.as_bytes());
        Reply::Values(values.iter().map(|it| it.map(value)).collect())
    };
    let next = || vec![put("one", "b"), put("two", "y"), Change::Add(ID, Leaf(3), 5)];
    // The write must not apply while the keys are missing or differ, and must apply once they
    // match.
    assert_eq!(execute(&write_if(["a", "x"], next())), values([None, None]));
    let first = vec![put("one", "a"), put("two", "other")];
    assert_eq!(execute(&Call::Write { changes: first, is_synced: false }), Reply::Written);
    assert_eq!(execute(&write_if(["a", "x"], next())), values([Some("a"), Some("other")]));
    assert_eq!(execute(&write_if(["a", "other"], next())), Reply::Written);
    assert_eq!(execute(&write_if(["a", "other"], next())), values([Some("b"), Some("y")]));
    let sum = Call::Read(Table::Sums(ID), [Leaf(3).stored()].into());
    let five = Bytes::copy_from_slice(&5_i64.to_le_bytes());
    assert_eq!(
        execute(&sum),
        Reply::Values(vec![Some(five)]),
        "the digest update must be applied exactly once"
    );
}

#[test]
fn memory_store_applies_conditional_write_only_on_match() {
    let store = MemoryStores::default().open(NodeId(1));
    check_conditional_write(|call| store.carry_out(call).unwrap());
}

#[cfg(feature = "lsm")]
#[test]
fn lsm_store_applies_conditional_write_only_on_match() {
    use treering_lsm::{Db, KeyspaceOptions, Options};
    use treering_replication::store::{LsmStore, Progress};

    let directory = tempfile::tempdir().unwrap();
    let open = |name: &str| {
        let db = Db::open(directory.path().join(name), Options::default()).unwrap();
        LsmStore::new(db, KeyspaceOptions::default())
    };
    let blocking = open("waited");
    check_conditional_write(|call| blocking.carry_out(call).unwrap());
    let non_blocking = open("begun");
    check_conditional_write(|call| match non_blocking.begin(call) {
        Progress::Done(reply) => reply.unwrap(),
        _ => panic!("the request must complete immediately, because all data is in memory"),
    });
}

#[cfg(feature = "lsm")]
#[test]
fn batched_calls_match_sequential_execution() {
    use treering_lsm::{Db, KeyspaceOptions, Options};
    use treering_replication::sim::SimRandom;
    use treering_replication::store::{LsmStore, Progress, StoreError};

    let directory = tempfile::tempdir().unwrap();
    let db = Db::open(directory.path(), Options::default()).unwrap();
    let batched = LsmStore::new(db, KeyspaceOptions::default());
    let reference = MemoryStores::default().open(NodeId(1));
    let (table, mut random) = (Table::Records(ID), SimRandom::new(1));
    // Generate runs of each kind of request, both longer and shorter than a batch. No key repeats
    // within a run.
    let mut calls = Vec::new();
    for run in 0..90 {
        for number in 0..=random.below(100) {
            let key = Bytes::from(vec![number as u8]);
            let length = if random.per_mille(20) { 5000 } else { random.below(2) as usize };
            let value = Bytes::from(vec![7; length]);
            let changes = vec![Change::Put(table, key.clone(), value), Change::Add(ID, Leaf(3), 1)];
            calls.push(match run % 3 {
                0 => Call::WriteIf {
                    table,
                    keys: [key].into(),
                    hashes: [hash_of(&[7])].into(),
                    changes,
                },
                1 => Call::Read(table, [key].into()),
                _ => Call::Write { changes, is_synced: false },
            });
        }
    }
    calls.push(Call::Read(Table::Sums(ID), [Leaf(3).stored()].into()));
    let replies = || {
        batched.begin_all(&calls).into_iter().map(|progress| match progress {
            Progress::Done(reply) => reply,
            _ => panic!("the request must complete immediately, because all data is in memory"),
        })
    };
    assert!(replies().eq(calls.iter().map(|call| reference.carry_out(call))));
    batched.db().clone().close().unwrap();
    assert!(replies().eq(calls.iter().map(|_| Err(StoreError::Failed))));
}
