//! Tests the optimization in which a scan records a long run of deleted entries as an empty range.
//! Later scans seek past the run, and never miss a key that they should see.

use crate::common::{Random, tiny_options};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use treering_lsm::io::sim::SimDisk;
use treering_lsm::{
    Background, Db, Durability, Environment, Isolation, ReadOptions, WriteBatch, WriteOptions,
};

const DELETED_COUNT: u32 = 100;

fn key(number: u32) -> [u8; 4] {
    number.to_be_bytes()
}

/// Creates a database with 120 keys and deletes the first 100.
fn db_with_tombstone_run(disk: &SimDisk) -> Db {
    let db = crate::common::open(disk, &tiny_options()).unwrap();
    (0..DELETED_COUNT + 20).for_each(|number| db.put(&key(number), b"value").unwrap());
    (0..DELETED_COUNT).for_each(|number| db.delete(&key(number)).unwrap());
    db
}

fn first_key(db: &Db) -> Vec<u8> {
    let mut cursor = db.default_keyspace().cursor(&ReadOptions::default()).unwrap();
    assert!(cursor.seek_to_first().unwrap());
    cursor.key().to_vec()
}

fn count_keys(db: &Db) -> usize {
    db.default_keyspace().range(.., &ReadOptions::default()).unwrap().count()
}

#[test]
fn only_the_first_scan_steps_over_a_run() {
    for uses_range_iterator in [false, true] {
        let disk = SimDisk::new(1);
        let db = db_with_tombstone_run(&disk);
        let sequence = || db.snapshot().sequence();
        let sequence_before = sequence();
        match uses_range_iterator {
            false => assert_eq!(first_key(&db), key(DELETED_COUNT)),
            true => assert_eq!(count_keys(&db), 20),
        }
        let (results, counts) = db.measure(|| (first_key(&db), count_keys(&db)));
        assert_eq!(results, (key(DELETED_COUNT).to_vec(), 20));
        assert!(counts.deleted_entries_skipped < 40, "{counts:?}");
        assert_eq!(sequence(), sequence_before, "a scan must not write");
        let db = crate::common::open(&disk.after_kill(), &tiny_options()).unwrap();
        assert_eq!((first_key(&db), count_keys(&db)), (key(DELETED_COUNT).to_vec(), 20));
    }
}

#[test]
fn writes_newer_than_the_scan_are_not_covered() {
    let write_large_batch = |db: &Db| {
        let mut batch = WriteBatch::new();
        batch.put(db.default_keyspace(), &key(7), b"new").unwrap();
        for number in 1000..2000 {
            batch.put(db.default_keyspace(), &key(number), &[7; 100]).unwrap();
        }
        db.write(&batch, &WriteOptions::default()).unwrap();
    };
    let put = |db: &Db| db.put(&key(7), b"new").unwrap();
    let writes: [&dyn Fn(&Db); 4] = [
        &put,
        &|db| {
            db.flush().unwrap();
            put(db);
        },
        &|db| {
            put(db);
            db.flush().unwrap();
            while db.step().unwrap() {}
        },
        &write_large_batch,
    ];
    for (index, write) in writes.into_iter().enumerate() {
        let db = db_with_tombstone_run(&SimDisk::new(1));
        let mut cursor = db.default_keyspace().cursor(&ReadOptions::default()).unwrap();
        write(&db);
        assert!(cursor.seek_to_first().unwrap());
        assert_eq!(
            cursor.key(),
            key(DELETED_COUNT),
            "the cursor must not see writes made after its creation"
        );
        assert_eq!(db.get(&key(7)).unwrap().as_deref(), Some(&b"new"[..]), "write {index}");
        assert_eq!(first_key(&db), key(7));
    }
}

#[test]
fn covering_unlogged_deletes_keeps_their_batch_atomic() {
    // An unlogged batch moves keys by deleting and rewriting them, and a crash loses that batch. If
    // the empty range over its deletes survived, the keys would be lost from both locations.
    let disk = SimDisk::new(1);
    let db = crate::common::open(&disk, &tiny_options()).unwrap();
    (0..50).for_each(|number| db.put(&key(number), b"value").unwrap());
    db.flush().unwrap();
    let mut batch = WriteBatch::new();
    for number in 0..50 {
        batch.delete(db.default_keyspace(), &key(number)).unwrap();
        batch.put(db.default_keyspace(), &key(1000 + number), b"value").unwrap();
    }
    let unlogged = WriteOptions { durability: Some(Durability::None) };
    db.write(&batch, &unlogged).unwrap();
    assert_eq!((first_key(&db), count_keys(&db)), (key(1000).to_vec(), 50));
    db.default_keyspace().put_with(&key(5000), b"value", &WriteOptions::sync()).unwrap();
    let db = crate::common::open(&disk.after_kill(), &tiny_options()).unwrap();
    assert_eq!(count_keys(&db), 51);
}

#[test]
fn scan_does_not_cause_a_transaction_conflict() {
    let db = db_with_tombstone_run(&SimDisk::new(1));
    let mut transaction = db.transaction(Isolation::Serializable);
    assert_eq!(transaction.get(db.default_keyspace(), &key(7)).unwrap(), None);
    assert_eq!((first_key(&db), count_keys(&db)), (key(DELETED_COUNT).to_vec(), 20));
    transaction.put(db.default_keyspace(), &key(7), b"new").unwrap();
    transaction.commit(&WriteOptions::default()).unwrap();
    assert_eq!(first_key(&db), key(7));
}

#[test]
#[ignore = "ci"]
fn concurrent_scans_do_not_hide_writes() {
    let mut environment = Environment::manual(Arc::new(SimDisk::new(1)));
    environment.background = Background::Threads;
    let db = Db::open_in(environment, "/db", tiny_options()).unwrap();
    db.put(&key(DELETED_COUNT), b"value").unwrap();
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for uses_range_iterator in [false, true] {
            let (db, is_done) = (&db, &is_done);
            scope.spawn(move || {
                while !is_done.load(Ordering::Relaxed) {
                    let (_all, _first) =
                        (uses_range_iterator.then(|| count_keys(db)), first_key(db));
                }
            });
        }
        let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            for round in 0..2000 {
                (0..60).for_each(|number| db.delete(&key(number)).unwrap());
                for number in [round % 30, (round + 7) % 30] {
                    db.put(&key(number), b"new").unwrap();
                }
                for number in [round % 30, (round + 7) % 30] {
                    assert!(db.get(&key(number)).unwrap().is_some(), "round {round}");
                }
                assert_eq!(count_keys(&db), 3, "round {round}");
            }
        }));
        is_done.store(true, Ordering::Relaxed);
        result.unwrap();
    });
}

#[test]
fn scans_of_mostly_deleted_keys_match_a_model() {
    let (mut skipped, mut deleted) = (0, 0);
    for seed in 0..12 {
        let mut random = Random::new(seed);
        let mut options = tiny_options();
        options.write_buffer_bytes = Some(64 << 10);
        let db = crate::common::open(&SimDisk::new(seed), &options).unwrap();
        let keyspace = db.default_keyspace();
        // This snapshot keeps compactions from removing the tombstones.
        let (_oldest, mut model) = (db.snapshot(), BTreeSet::new());
        (0..400).for_each(|number| db.delete(&key(number)).unwrap());
        let mut snapshots = Vec::new();
        for _ in 0..1000 {
            let number = random.below(400) as u32;
            match random.below(40) {
                0..10 => {
                    db.put(&key(number), b"value").unwrap();
                    model.insert(key(number));
                }
                10..30 => model.pop_first().iter().for_each(|key| db.delete(key).unwrap()),
                30 => {
                    keyspace.delete_range(&key(number)[..]..&key(number + 20)[..]).unwrap();
                    model.retain(|live| !(key(number)..key(number + 20)).contains(live));
                }
                31..34 => snapshots.push((Some(db.snapshot()), model.clone())),
                34 if random.one_in(4) => db.flush().unwrap(),
                35 => while db.step().unwrap() {},
                _ => {}
            }
            let old = snapshots.iter().rev().nth(random.below(5) as usize).cloned();
            for (snapshot, model) in old.into_iter().chain([(None, model.clone())]) {
                let options = ReadOptions { snapshot, ..ReadOptions::default() };
                let range = keyspace.range(&key(number / 4)[..].., &options).unwrap();
                let keys = range.map(|entry| entry.unwrap().0);
                let expected = model.range(key(number / 4)..);
                let (is_equal, counts) = db.measure(|| match number % 2 {
                    0 => keys.eq(expected),
                    _ => keys.rev().eq(expected.rev()),
                });
                assert!(is_equal, "seed {seed}");
                skipped += counts.deleted_entries_skipped;
                deleted += 400 - u64::from(number / 4);
            }
        }
    }
    assert!(skipped * 2 < deleted, "the scans rarely used an empty range: {skipped} of {deleted}");
}
