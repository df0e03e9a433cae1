//! Tests read-your-own-writes in indexed batches and transactions. Covers gets and scans in both
//! directions against a model, commits, conflicts and crashes.

use crate::common::{Random, open, tiny_options};
use std::collections::BTreeMap;
use std::ops::Bound;
use treering_lsm::io::sim::{LossModel, SimDisk};
use treering_lsm::{
    Db, Error, IndexedBatch, Isolation, Keyspace, OverlayRange, PinnedSlice, ReadOptions, Result,
    Transaction, WriteOptions,
};

type Map = BTreeMap<Vec<u8>, Vec<u8>>;

/// A set of uncommitted writes that can be read back: an indexed batch or a transaction.
enum PendingWrites {
    Batch(IndexedBatch),
    Transaction(Box<Transaction>),
}

impl PendingWrites {
    fn put(&mut self, keyspace: &Keyspace, key: &[u8], value: &[u8]) -> Result<()> {
        match self {
            PendingWrites::Batch(pending) => pending.put(keyspace, key, value),
            PendingWrites::Transaction(pending) => pending.put(keyspace, key, value),
        }
    }

    fn delete(&mut self, keyspace: &Keyspace, key: &[u8]) -> Result<()> {
        match self {
            PendingWrites::Batch(pending) => pending.delete(keyspace, key),
            PendingWrites::Transaction(pending) => pending.delete(keyspace, key),
        }
    }

    fn merge(&mut self, keyspace: &Keyspace, key: &[u8], operand: &[u8]) -> Result<()> {
        match self {
            PendingWrites::Batch(pending) => pending.merge(keyspace, key, operand),
            PendingWrites::Transaction(pending) => pending.merge(keyspace, key, operand),
        }
    }

    fn delete_range(&mut self, keyspace: &Keyspace, range: Bounds<'_>) -> Result<()> {
        match self {
            PendingWrites::Batch(pending) => pending.delete_range(keyspace, range),
            PendingWrites::Transaction(pending) => pending.delete_range(keyspace, range),
        }
    }

    fn get(&mut self, keyspace: &Keyspace, key: &[u8]) -> Result<Option<PinnedSlice>> {
        match self {
            PendingWrites::Batch(pending) => pending.get(keyspace, key),
            PendingWrites::Transaction(pending) => pending.get(keyspace, key),
        }
    }

    fn range(&mut self, keyspace: &Keyspace, range: Bounds<'_>) -> Result<OverlayRange<'_>> {
        match self {
            PendingWrites::Batch(pending) => pending.range(keyspace, range),
            PendingWrites::Transaction(pending) => pending.range(keyspace, range),
        }
    }

    fn commit(self) -> Result<()> {
        match self {
            PendingWrites::Batch(pending) => pending.write(&WriteOptions::sync()),
            PendingWrites::Transaction(pending) => pending.commit(&WriteOptions::sync()),
        }
    }
}

type Bounds<'k> = (Bound<&'k [u8]>, Bound<&'k [u8]>);

fn key(number: u64) -> Vec<u8> {
    format!("key{number:03}").into_bytes()
}

/// Applies a merge to the model, as the keyspace's `append` operator would.
fn apply_merge(map: &mut Map, key: &[u8], operand: &[u8]) {
    map.entry(key.to_vec()).or_default().extend_from_slice(operand);
}

fn apply_range_delete(map: &mut Map, range: Bounds<'_>) {
    map.retain(|key, _| !std::ops::RangeBounds::<[u8]>::contains(&range, &key[..]));
}

fn append_options() -> treering_lsm::Options {
    let mut options = tiny_options();
    options.default_keyspace.merge_operator = Some("append".into());
    options
}

/// Returns a random range with any kind of bounds. Its start is never after its end.
fn random_bounds(random: &mut Random, key_count: u64) -> (Bound<Vec<u8>>, Bound<Vec<u8>>) {
    let from = random.below(key_count);
    let length = if random.one_in(4) { key_count } else { 10 };
    let to = from + random.below(length);
    let bound = |random: &mut Random, number| match random.below(10) {
        0 => Bound::Unbounded,
        1..4 => Bound::Excluded(key(number)),
        _ => Bound::Included(key(number)),
    };
    (bound(random, from), bound(random, to))
}

fn slices(range: &(Bound<Vec<u8>>, Bound<Vec<u8>>)) -> Bounds<'_> {
    (range.0.as_ref().map(Vec::as_slice), range.1.as_ref().map(Vec::as_slice))
}

/// Applies one random write to both `pending` and `model`.
fn write_random(
    pending: &mut PendingWrites,
    keyspace: &Keyspace,
    model: &mut Map,
    random: &mut Random,
    key_count: u64,
) {
    let key = key(random.below(key_count));
    match random.below(12) {
        0..5 => {
            let value = vec![b'a' + random.below(26) as u8; random.below(40) as usize];
            pending.put(keyspace, &key, &value).unwrap();
            model.insert(key, value);
        }
        5..7 => {
            pending.delete(keyspace, &key).unwrap();
            model.remove(&key);
        }
        7..10 => {
            pending.merge(keyspace, &key, b"+").unwrap();
            apply_merge(model, &key, b"+");
        }
        _ => {
            let range = random_bounds(random, key_count);
            pending.delete_range(keyspace, slices(&range)).unwrap();
            apply_range_delete(model, slices(&range));
        }
    }
}

/// Checks that gets and scans through `pending` match `model`.
fn assert_matches_model(
    pending: &mut PendingWrites,
    keyspace: &Keyspace,
    model: &Map,
    random: &mut Random,
    key_count: u64,
) {
    for number in 0..key_count {
        let actual = pending.get(keyspace, &key(number)).unwrap();
        assert_eq!(actual.as_deref(), model.get(&key(number)).map(Vec::as_slice));
    }
    let range = random_bounds(random, key_count);
    let is_in_range = |(key, _): &(&Vec<u8>, &Vec<u8>)| {
        std::ops::RangeBounds::<[u8]>::contains(&slices(&range), &key[..])
    };
    let expected: Vec<_> =
        model.iter().filter(is_in_range).map(|(k, v)| (k.clone(), v.clone())).collect();
    let owned = |entry: Result<(Vec<u8>, PinnedSlice)>| {
        let (key, value) = entry.unwrap();
        (key, value.to_vec())
    };
    let forward: Vec<_> = pending.range(keyspace, slices(&range)).unwrap().map(owned).collect();
    assert_eq!(forward, expected);
    let mut backward: Vec<_> =
        pending.range(keyspace, slices(&range)).unwrap().rev().map(owned).collect();
    backward.reverse();
    assert_eq!(backward, expected);
    // Advance the two ends in random order until they meet.
    let mut iterator = pending.range(keyspace, slices(&range)).unwrap();
    let (mut front, mut back) = (Vec::new(), Vec::new());
    loop {
        let entry = if random.one_in(2) {
            iterator.next().map(|entry| front.push(owned(entry)))
        } else {
            iterator.next_back().map(|entry| back.push(owned(entry)))
        };
        if entry.is_none() {
            break;
        }
    }
    assert!(iterator.next().is_none() && iterator.next_back().is_none());
    front.extend(back.into_iter().rev());
    assert_eq!(front, expected);
}

fn contents(db: &Db) -> Map {
    let range = db.default_keyspace().range(.., &ReadOptions::default()).unwrap();
    range.map(|entry| entry.unwrap()).map(|(key, value)| (key, value.to_vec())).collect()
}

#[test]
fn reads_of_pending_writes_match_committed_state() {
    // Reads through the uncommitted writes must match the database's contents after the commit.
    for seed in 0..40u64 {
        let (disk, mut random) = (SimDisk::new(seed), Random::new(seed));
        let db = open(&disk, &append_options()).unwrap();
        let keyspace = db.default_keyspace().clone();
        let key_count = 1 + random.below(150);
        let mut committed = Map::new();
        for _ in 0..8 {
            let mut pending = match random.below(3) {
                0 => PendingWrites::Batch(db.indexed_batch()),
                1 => PendingWrites::Transaction(Box::new(db.transaction(Isolation::Snapshot))),
                _ => PendingWrites::Transaction(Box::new(db.transaction(Isolation::Serializable))),
            };
            let mut model = committed.clone();
            for _ in 0..random.below(40) {
                write_random(&mut pending, &keyspace, &mut model, &mut random, key_count);
                if random.one_in(8) {
                    assert_matches_model(&mut pending, &keyspace, &model, &mut random, key_count);
                }
            }
            assert_matches_model(&mut pending, &keyspace, &model, &mut random, key_count);
            assert_eq!(contents(&db), committed, "seed {seed}: uncommitted writes are visible");
            if random.one_in(5) {
                drop(pending);
                assert_eq!(contents(&db), committed, "seed {seed}: discarded writes are visible");
                continue;
            }
            pending.commit().unwrap();
            committed = model;
            assert_eq!(contents(&db), committed, "seed {seed}");
            match random.below(4) {
                0 => db.flush().unwrap(),
                1 => db.compact().unwrap(),
                _ => drop(db.step().unwrap()),
            }
            assert_eq!(contents(&db), committed, "seed {seed}");
        }
        let db = open(&disk.after_power_cut(seed, LossModel::DropAll), &append_options()).unwrap();
        assert_eq!(contents(&db), committed, "seed {seed}: a synced commit was lost");
    }
}

#[test]
fn indexed_batch_is_atomic_across_power_cut() {
    for seed in 0..4u64 {
        let run = |disk: &SimDisk| -> Result<Vec<Map>> {
            let db = open(disk, &append_options())?;
            let (keyspace, mut random) = (db.default_keyspace().clone(), Random::new(seed));
            let mut states = vec![Map::new()];
            for _ in 0..12 {
                let mut pending = PendingWrites::Batch(db.indexed_batch());
                let mut model = states.last().unwrap().clone();
                for _ in 0..20 {
                    write_random(&mut pending, &keyspace, &mut model, &mut random, 40);
                }
                states.push(model);
                match pending.commit() {
                    Ok(()) => drop(db.step()),
                    Err(_) => break,
                }
            }
            Ok(states)
        };
        let fault_free = SimDisk::new(seed);
        run(&fault_free).unwrap();
        for io_index in 60..fault_free.io_count() {
            let disk = SimDisk::new(seed);
            disk.cut_power_at(io_index);
            let Ok(states) = run(&disk) else { continue };
            let image = disk.after_power_cut(io_index, LossModel::Tear512);
            let recovered = contents(&open(&image, &append_options()).unwrap());
            let is_recent_state = states.iter().rev().take(2).any(|state| *state == recovered);
            assert!(
                is_recent_state,
                "seed {seed} call {io_index}: the recovered state is not one of the last two states"
            );
        }
    }
}

#[test]
fn transaction_merges_and_range_deletes_conflict_with_concurrent_writes() {
    let disk = SimDisk::new(1);
    let db = open(&disk, &append_options()).unwrap();
    let keyspace = db.default_keyspace();
    let commit = |transaction_write: &dyn Fn(&mut Transaction), concurrent_write: &dyn Fn()| {
        keyspace.put(b"key1", b"1").unwrap();
        keyspace.delete(b"key2").unwrap();
        let mut transaction = db.transaction(Isolation::Snapshot);
        transaction_write(&mut transaction);
        concurrent_write();
        transaction.commit(&WriteOptions::default())
    };
    let assert_conflict = |result: Result<()>, expected_key: &[u8]| match result {
        Err(Error::Conflict { key, .. }) => assert_eq!(key, expected_key),
        other => panic!("{other:?}"),
    };
    let merge = |transaction: &mut Transaction| transaction.merge(keyspace, b"key1", b"+").unwrap();
    assert_conflict(commit(&merge, &|| keyspace.merge(b"key1", b"-").unwrap()), b"key1");
    assert_eq!(db.get(b"key1").unwrap().as_deref(), Some(&b"1-"[..]));
    commit(&merge, &|| keyspace.put(b"key2", b"2").unwrap()).unwrap();
    assert_eq!(db.get(b"key1").unwrap().as_deref(), Some(&b"1+"[..]));

    let range = &b"key1"[..]..&b"key3"[..];
    let delete =
        |transaction: &mut Transaction| transaction.delete_range(keyspace, range.clone()).unwrap();
    assert_conflict(commit(&delete, &|| keyspace.put(b"key2", b"new").unwrap()), b"key2");
    assert!(db.get(b"key1").unwrap().is_some());
    assert_conflict(commit(&delete, &|| keyspace.delete(b"key1").unwrap()), b"key1");
    commit(&delete, &|| keyspace.put(b"key3", b"beyond").unwrap()).unwrap();
    assert!(db.get(b"key1").unwrap().is_none() && db.get(b"key3").unwrap().is_some());

    // Reading a key with a pending merge also reads the database, so the transaction depends on the
    // stored value.
    let mut transaction = db.transaction(Isolation::Serializable);
    transaction.merge(keyspace, b"key5", b"+").unwrap();
    assert_eq!(transaction.get(keyspace, b"key5").unwrap().as_deref(), Some(&b"+"[..]));
    keyspace.put(b"key5", b"5").unwrap();
    assert_conflict(transaction.commit(&WriteOptions::default()), b"key5");
}

#[test]
fn invalid_operations_are_rejected_without_effect() {
    let disk = SimDisk::new(2);
    let db = open(&disk, &append_options()).unwrap();
    let plain = db.create_keyspace("plain", tiny_options().default_keyspace).unwrap();
    let other_db = open(&SimDisk::new(3), &append_options()).unwrap();
    let mut batch = db.indexed_batch();
    let assert_invalid_option = |result: Result<()>, expected_option: &str| match result {
        Err(Error::InvalidOption { option, .. }) => assert_eq!(option, expected_option),
        batch_clone => panic!("{batch_clone:?}"),
    };
    assert_invalid_option(batch.merge(&plain, b"key", b"+"), "merge_operator");
    assert_invalid_option(batch.put(other_db.default_keyspace(), b"key", b""), "batch");
    assert_invalid_option(batch.get(other_db.default_keyspace(), b"key").map(drop), "batch");
    assert_invalid_option(batch.range(other_db.default_keyspace(), ..).map(drop), "batch");
    assert_invalid_option(batch.delete_range(&plain, &b"b"[..]..&b"a"[..]), "range");
    assert!(matches!(batch.put(&plain, b"", b""), Err(Error::KeyTooLarge { .. })));
    batch.delete_range(&plain, &b"b"[..]..&b"b"[..]).unwrap();
    assert!(batch.is_empty());
    let sequence_before = db.snapshot().sequence();
    batch.write(&WriteOptions::default()).unwrap();
    assert_eq!(db.snapshot().sequence(), sequence_before);

    // Overlapping and adjacent ranges are coalesced, regardless of their order.
    for (from, to) in [("a", "c"), ("e", "g"), ("x", "z"), ("c", "e"), ("b", "f")] {
        batch.delete_range(&plain, from.as_bytes()..to.as_bytes()).unwrap();
    }
    assert_eq!(batch.len(), 2);
    batch.delete_range(&plain, ..).unwrap();
    assert_eq!(batch.len(), 1);
    batch.put(&plain, b"key", b"1").unwrap();
    let batch_clone = batch.clone();
    batch.clear();
    assert!(batch.is_empty() && batch_clone.len() == 2);
    db.drop_keyspace("plain").unwrap();
    let result = batch_clone.write(&WriteOptions::default());
    assert!(matches!(result, Err(Error::KeyspaceDropped { .. })), "{result:?}");
    let result = batch_clone.get(&plain, b"elsewhere").map(drop);
    assert!(
        result.is_ok(),
        "the batch's range delete covers the key, so the get must not read the database: {result:?}"
    );
    assert!(matches!(batch_clone.range(&plain, ..), Err(Error::KeyspaceDropped { .. })));
}
