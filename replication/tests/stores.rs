//! The `Store` contract for conditional writes and batched calls, on the in-memory store and the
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
fn step(from: [&str; 2], changes: Vec<Change>) -> Call {
    let keys = ["one", "two"].map(|key| Bytes::from_static(key.as_bytes())).into_iter().collect();
    let hashes = from.iter().map(|value| hash_of(value.as_bytes())).collect();
    Call::WriteIf { table: Table::Records(ID), keys, hashes, changes }
}

fn changes_only_what_it_is_said_to_hold(carry_out: impl Fn(&Call) -> Reply) {
    let values = |values: [Option<&'static str>; 2]| {
        let value = |value: &'static str| Bytes::from_static(value.as_bytes());
        Reply::Values(values.iter().map(|it| it.map(value)).collect())
    };
    let next = || vec![put("one", "b"), put("two", "y"), Change::Add(ID, Leaf(3), 5)];
    // The write must not apply while the keys are missing or differ, and must apply once they
    // match.
    assert_eq!(carry_out(&step(["a", "x"], next())), values([None, None]));
    let first = vec![put("one", "a"), put("two", "other")];
    assert_eq!(carry_out(&Call::Write { changes: first, is_synced: false }), Reply::Written);
    assert_eq!(carry_out(&step(["a", "x"], next())), values([Some("a"), Some("other")]));
    assert_eq!(carry_out(&step(["a", "other"], next())), Reply::Written);
    assert_eq!(carry_out(&step(["a", "other"], next())), values([Some("b"), Some("y")]));
    let sum = Call::Read(Table::Sums(ID), [Leaf(3).stored()].into());
    let five = Bytes::copy_from_slice(&5_i64.to_le_bytes());
    assert_eq!(carry_out(&sum), Reply::Values(vec![Some(five)]), "the digest update must be applied exactly once");
}

#[test]
fn memory_changes_only_what_it_is_said_to_hold() {
    let store = MemoryStores::default().open(NodeId(1));
    changes_only_what_it_is_said_to_hold(|call| store.carry_out(call).unwrap());
}

#[cfg(feature = "lsm")]
#[test]
fn the_engine_changes_only_what_it_is_said_to_hold() {
    use treering_lsm::{Db, KeyspaceOptions, Options};
    use treering_replication::store::{LsmStore, Progress};

    let directory = tempfile::tempdir().unwrap();
    let open = |name: &str| {
        let db = Db::open(directory.path().join(name), Options::default()).unwrap();
        LsmStore::new(db, KeyspaceOptions::default())
    };
    let waited = open("waited");
    changes_only_what_it_is_said_to_hold(|call| waited.carry_out(call).unwrap());
    let begun = open("begun");
    changes_only_what_it_is_said_to_hold(|call| match begun.begin(call) {
        Progress::Done(reply) => reply.unwrap(),
        _ => panic!("the call must complete immediately, because all data is in memory"),
    });
}

#[cfg(feature = "lsm")]
#[test]
fn calls_that_are_begun_together_end_as_if_one_followed_the_other() {
    use treering_lsm::{Db, KeyspaceOptions, Options};
    use treering_replication::sim::Chance;
    use treering_replication::store::{LsmStore, Progress, StoreError};

    let directory = tempfile::tempdir().unwrap();
    let db = Db::open(directory.path(), Options::default()).unwrap();
    let together = LsmStore::new(db, KeyspaceOptions::default());
    let singly = MemoryStores::default().open(NodeId(1));
    let (table, mut chance) = (Table::Records(ID), Chance::new(1));
    // Generate runs of each kind of call, both longer and shorter than a batch. No key repeats
    // within a run.
    let mut calls = Vec::new();
    for run in 0..90 {
        for number in 0..=chance.below(100) {
            let key = Bytes::from(vec![number as u8]);
            let length = if chance.in_thousand(20) { 5000 } else { chance.below(2) as usize };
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
        together.begin_all(&calls).into_iter().map(|progress| match progress {
            Progress::Done(reply) => reply,
            _ => panic!("the call must complete immediately, because all data is in memory"),
        })
    };
    assert!(replies().eq(calls.iter().map(|call| singly.carry_out(call))));
    together.db().clone().close().unwrap();
    assert!(replies().eq(calls.iter().map(|_| Err(StoreError::Failed))));
}
