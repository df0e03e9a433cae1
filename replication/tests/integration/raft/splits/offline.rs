//! Reads the databases of nodes that have split different numbers of times.

use super::setup::{drain, keyspace, put_all, split, spread};
use crate::raft::distributed::{assert_committed, increments, key_led_by};
use crate::raft::fixture::{Fixture, SECOND_US};
use bytes::Bytes;
use tempfile::TempDir;
use treering_lsm::{Db, KeyspaceOptions, Options};
use treering_replication::base::ids::TabletId;
use treering_replication::quorum::offline::{NodeStore, ReadError};
use treering_replication::raft::offline::{StoredReplica, Transactions};
use treering_replication::storage::ColumnFamily;

/// Times until which a backup is complete.
const UNKNOWN: u64 = 0;
const STOPPED: u64 = u64::MAX;

type Backup = (NodeStore, TempDir);

fn back_up(it: &Fixture, node: u64) -> Backup {
    let (directory, id) = (tempfile::tempdir().unwrap(), it.keyspace);
    let db = Db::open(directory.path(), Options::default()).unwrap();
    let families = [ColumnFamily::Records(id), ColumnFamily::EngineState(id)];
    for (family, name) in families.into_iter().zip([id.to_string(), format!("{id}.graves")]) {
        let copy = db.create_keyspace(&name, KeyspaceOptions::default()).unwrap();
        for (key, value) in it.stored(node, family) {
            copy.put(&key, &value).unwrap();
        }
    }
    (NodeStore::new(db, format!("node {node}")), directory)
}

/// Returns the values in key order, or `None` if a transaction may be divided.
fn restore(it: &Fixture, backups: &[&Backup], time_us: u64) -> Option<Vec<Bytes>> {
    let (id, first) = (it.keyspace, keyspace(it).first_tablets());
    let stores = || backups.iter().map(|backup| &backup.0);
    let counts = stores().map(|store| StoredReplica::stored_tablets(store, id, first).unwrap());
    let tablets = counts.max().unwrap();
    let open = |tablet| {
        let open = |store| StoredReplica::open_covering(store, id, first, tablets, tablet).unwrap();
        StoredReplica::most_recent(stores().filter_map(open)).unwrap()
    };
    let dated = |_, tablet| Ok(Some((open(tablet), time_us)));
    let transactions = Transactions::compare(&it.mini.cluster, |_| tablets, dated).unwrap();
    let mut values = Vec::new();
    for mut replica in tablets.all().map(open) {
        transactions.complete(&mut replica);
        let read = replica.read::<ReadError>(tablets, |_, record| {
            values.push(record.value);
            Ok(())
        });
        read.unwrap();
    }
    (!transactions.may_be_divided(id)).then_some(values)
}

#[test]
fn each_key_comes_once_from_the_latest_generation_that_has_it() {
    let (mut it, keys) = (Fixture::extended(6, 3, 1), spread::<4>());
    let (follower, mut backups) = (it.replicas()[2], Vec::new());
    put_all(&mut it, 1, &keys, "1");
    // A follower has not applied the last write yet.
    backups.push(back_up(&it, follower));
    split(&mut it, 4);
    it.settle();
    put_all(&mut it, 1, &keys, "4");
    backups.push(back_up(&it, follower));

    let tablets = keyspace(&it).tablets().map(|(_, it)| it.members().contains(follower.into()));
    let expected = Vec::from_iter(tablets.map(|is_held| if is_held { "4" } else { "1" }));
    assert!(expected.contains(&"1") && expected.contains(&"4"));
    assert_eq!(restore(&it, &[&backups[1], &backups[0]], UNKNOWN).unwrap(), expected);
    let error = StoredReplica::open(&backups[1].0, it.keyspace, TabletId(0)).unwrap_err();
    assert!(error.to_string().contains("has split"), "{error}");
}

#[test]
fn transaction_of_halves_is_completed_or_refused_with_any_older_backup() {
    let mut it = Fixture::extended(2, 1, 2);
    let mut backups = vec![[1, 2].map(|node| back_up(&it, node))];
    split(&mut it, 4);
    it.settle();
    let keys = [1, 2].map(|leader| key_led_by(&it, leader));
    it.hold_messages();
    let id = it.mini.submit(1, it.keyspace, increments(&it, 7, &keys));
    while it.mini.take_response(id).is_none() {
        it.deliver_next();
        backups.push([1, 2].map(|node| back_up(&it, node)));
    }
    let count = |home: usize, other: usize| {
        restore(&it, &[&backups[home][0], &backups[other][1]], UNKNOWN).map(|values| values.len())
    };
    // Backup 0 precedes the split, 1 has the intent, 2 the decision and 3 both writes.
    assert_eq!([count(0, 0), count(0, 1), count(1, 1)], [Some(0); 3]);
    assert_eq!([count(2, 1), count(3, 3)], [Some(2); 2]);
    assert_eq!([count(2, 0), count(0, 3), count(1, 3)], [None; 3]);
}

#[test]
fn transaction_before_a_split_is_whole_although_a_move_has_copied_its_entries() {
    let (mut it, keys) = (Fixture::extended(2, 1, 2), spread::<4>());
    let older = back_up(&it, 2);
    assert_committed(it.execute(1, increments(&it, 7, &keys)));
    split(&mut it, 4);
    it.mini.advance_time(SECOND_US);
    assert_eq!(restore(&it, &[&back_up(&it, 1), &older], UNKNOWN), None);
    drain(&mut it, &[2]);
    assert_committed(it.execute(1, increments(&it, 8, &keys)));
    assert_eq!(restore(&it, &[&back_up(&it, 1)], STOPPED).unwrap(), ["2"; 4]);
}
