//! Tests dropping a keyspace: concurrently with writers and background jobs, with power cuts during
//! the drop, and with the name reused afterwards.

use crate::common::{Random, open, other_options, tiny_options};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use treering_lsm::base::clock::{Clock, ManualClock};
use treering_lsm::io::Disk;
use treering_lsm::io::sim::{LossModel, SimDisk};
use treering_lsm::{
    Db, Durability, Environment, Error, IngestOptions, Isolation, Keyspace, KeyspaceOptions,
    ReadOptions, Result, WriteBatch, WriteOptions,
};

type Map = BTreeMap<Vec<u8>, Vec<u8>>;

fn contents(keyspace: &Keyspace) -> Map {
    let entries = keyspace.range(.., &ReadOptions::default()).unwrap();
    entries.map(|entry| entry.map(|(key, value)| (key, value.to_vec())).unwrap()).collect()
}

fn is_dropped<T>(result: Result<T>) -> bool {
    matches!(result, Err(Error::KeyspaceDropped { name }) if name == "gone")
}

fn merge_and_ttl_options() -> KeyspaceOptions {
    let mut options = other_options();
    options.merge_operator = Some("append".to_owned());
    options.ttl = Some(Duration::from_secs(1000));
    options
}

fn table_count(disk: &SimDisk) -> usize {
    let names = disk.list(Path::new("/db")).unwrap();
    names.iter().filter(|name| name.ends_with(".sst")).count()
}

#[test]
fn operations_on_a_dropped_keyspace_return_keyspace_dropped() {
    let disk = SimDisk::new(1);
    let db = open(&disk, &tiny_options()).unwrap();
    let dropped = db.create_keyspace("gone", merge_and_ttl_options()).unwrap();
    dropped.put(b"a", b"1").unwrap();
    db.flush().unwrap();
    dropped.put(b"b", b"2").unwrap();
    dropped.set_guard_keys(["b"]).unwrap();
    dropped.delete_range(&b"x"[..]..).unwrap();
    let snapshot = db.snapshot();
    let mut cursor = dropped.cursor(&ReadOptions::default()).unwrap();
    cursor.seek_to_first().unwrap();
    let value = dropped.get(b"a").unwrap().unwrap();
    let mut write_transaction = db.transaction(Isolation::Snapshot);
    write_transaction.put(&dropped, b"a", b"3").unwrap();
    let mut read_transaction = db.transaction(Isolation::Serializable);
    assert!(read_transaction.get(&dropped, b"zzz").unwrap().is_none());
    read_transaction.put(db.default_keyspace(), b"saw", b"nothing").unwrap();
    let mut batch = WriteBatch::new();
    batch.put(db.default_keyspace(), b"with", b"1").unwrap();
    batch.put(&dropped, b"c", b"1").unwrap();

    db.drop_keyspace("gone").unwrap();

    let snapshot_options = ReadOptions { snapshot: Some(snapshot), ..ReadOptions::default() };
    assert!(is_dropped(dropped.get(b"a")) && is_dropped(dropped.get_with(b"a", &snapshot_options)));
    assert!(is_dropped(dropped.multi_get(&[b"a"], &snapshot_options).pop().unwrap()));
    assert!(
        is_dropped(dropped.cursor(&snapshot_options).map(drop))
            && is_dropped(dropped.range(.., &snapshot_options).map(drop))
    );
    assert!(is_dropped(dropped.estimate(..)) && is_dropped(dropped.compact_range(None)));
    assert!(is_dropped(dropped.put(b"a", b"1")) && is_dropped(dropped.delete(b"a")));
    assert!(is_dropped(dropped.delete_range(..)) && is_dropped(dropped.merge(b"a", b"1")));
    assert!(
        is_dropped(dropped.set_guard_keys(["a"]))
            && is_dropped(dropped.export(.., "/x", &snapshot_options))
    );
    assert!(is_dropped(db.write(&batch, &WriteOptions::default())));
    assert!(is_dropped(write_transaction.commit(&WriteOptions::default())));
    let result = read_transaction.commit(&WriteOptions::default());
    assert!(matches!(result, Err(Error::Conflict { .. })), "{result:?}");
    assert!(db.get(b"with").unwrap().is_none() && db.get(b"saw").unwrap().is_none());
    assert!(matches!(db.keyspace("gone"), Err(Error::KeyspaceNotFound { .. })));
    assert!(matches!(db.drop_keyspace("gone"), Err(Error::KeyspaceNotFound { .. })));
    assert_eq!(db.keyspace_names(), ["default"]);
    assert_eq!(db.stats().keyspaces.len(), 1);
    let result = db.drop_keyspace("default").unwrap_err();
    assert!(matches!(result, Error::InvalidOption { option: "name", .. }), "{result}");

    // Cursors and values obtained before the drop remain valid.
    assert_eq!((cursor.key(), &value[..]), (&b"a"[..], &b"1"[..]));
    assert!(cursor.next().unwrap() && cursor.value() == b"2");
    drop((cursor, value, snapshot_options));
    db.flush().unwrap();
    while db.step().unwrap() {}
    assert_eq!(table_count(&disk), 0, "the dropped keyspace's tables should be deleted");

    // The name can be reused, without the old keyspace's merge operator.
    let recreated = db.create_keyspace("gone", KeyspaceOptions::default()).unwrap();
    assert!(contents(&recreated).is_empty() && recreated.id() != dropped.id());
    recreated.put(b"a", b"new").unwrap();
    assert!(is_dropped(dropped.get(b"a")));

    // A failed read adds nothing to the transaction's read set, so the commit does not conflict.
    let mut transaction = db.transaction(Isolation::Serializable);
    assert!(
        is_dropped(transaction.get(&dropped, b"a"))
            && is_dropped(transaction.get_for_update(&dropped, b"a"))
    );
    assert!(is_dropped(transaction.range(&dropped, ..).map(drop)));
    transaction.put(db.default_keyspace(), b"without", b"it").unwrap();
    transaction.commit(&WriteOptions::default()).unwrap();

    db.compact().unwrap();
    db.verify().unwrap();
    drop((dropped, recreated, db));
    for _ in 0..2 {
        let db = open(&disk, &tiny_options()).unwrap();
        assert_eq!(contents(&db.keyspace("gone").unwrap()).len(), 1);
        assert_eq!(db.keyspace_names(), ["default", "gone"]);
    }
}

#[test]
fn drop_is_atomic_across_power_cuts() {
    let (mut applied, mut not_applied) = (0, 0);
    for seed in 0..6 {
        let run = |power_cut_at: Option<u64>| {
            let (disk, mut random) = (SimDisk::new(seed), Random::new(seed));
            let db = open(&disk, &tiny_options()).unwrap();
            let target_keyspace = db.create_keyspace("gone", merge_and_ttl_options()).unwrap();
            let mut model = Map::new();
            for number in 0..300u32 {
                let key = format!("key{:03}", random.below(200)).into_bytes();
                let keyspace =
                    if random.one_in(2) { &target_keyspace } else { db.default_keyspace() };
                keyspace.put(&key, &number.to_le_bytes().repeat(20)).unwrap();
                if keyspace.id().0 == 0 {
                    model.insert(key, number.to_le_bytes().repeat(20));
                }
                if random.one_in(20) {
                    db.step().unwrap();
                }
            }
            db.put_synced();
            let (old_contents, first_io) = (contents(&target_keyspace), disk.io_count());
            power_cut_at.iter().for_each(|io_index| disk.cut_power_at(*io_index));
            let drop_result = db.drop_keyspace("gone");
            let result = drop_result.and_then(|()| {
                let recreated = db.create_keyspace("gone", other_options())?;
                let sync = WriteOptions::sync();
                recreated.put_with(b"key", b"again", &sync)?;
                db.flush()?;
                while db.step()? {}
                Ok(())
            });
            (disk, old_contents, model, first_io, result)
        };
        let (disk, _, _, first_io, result) = run(None);
        result.unwrap();
        for io_index in (first_io..disk.io_count()).step_by(2) {
            let (disk, old_contents, model, _, result) = run(Some(io_index));
            for image in [
                disk.after_power_cut(seed, LossModel::Random),
                disk.after_power_cut(io_index, LossModel::DropAll),
            ] {
                let db = open(&image, &tiny_options()).unwrap();
                db.verify().unwrap();
                let mut recovered = contents(db.default_keyspace());
                recovered.remove(&b"synced"[..]);
                assert_eq!(recovered, model, "seed {seed} call {io_index}");
                match db.keyspace("gone").map(|keyspace| contents(&keyspace)) {
                    Ok(recovered) if recovered == old_contents => {
                        assert!(
                            result.is_err(),
                            "seed {seed} call {io_index}: the dropped keyspace reappeared"
                        );
                        not_applied += 1;
                    }
                    Ok(recovered) => {
                        assert!(
                            recovered.len() <= 1,
                            "seed {seed} call {io_index}: the keyspace was only partially dropped"
                        );
                        assert!(
                            recovered.keys().all(|key| key == b"key"),
                            "the recreated keyspace contains old data"
                        );
                        assert!(result.is_err() || recovered.len() == 1, "a synced write was lost");
                        applied += 1;
                    }
                    Err(_) => {
                        assert!(
                            result.is_err(),
                            "seed {seed} call {io_index}: the recreated keyspace was lost"
                        );
                        applied += 1;
                    }
                }
                while db.step().unwrap() {}
                let levels = db.stats().keyspaces.into_iter().flat_map(|keyspace| keyspace.levels);
                let live_tables: u64 = levels.map(|level| level.files).sum();
                assert_eq!(
                    table_count(&image) as u64,
                    live_tables,
                    "seed {seed} call {io_index}: an orphaned table remains"
                );
            }
        }
    }
    assert!(
        applied > 20 && not_applied > 5,
        "too little coverage: {applied} drops applied, {not_applied} not applied"
    );
}

trait PutSynced {
    fn put_synced(&self);
}

impl PutSynced for Db {
    /// Makes a synced write, which also makes all earlier buffered writes durable.
    fn put_synced(&self) {
        let sync = WriteOptions { durability: Some(Durability::Sync) };
        self.default_keyspace().put_with(b"synced", b"1", &sync).unwrap();
    }
}

#[test]
fn drop_is_safe_with_concurrent_writes_flushes_and_compactions() {
    // Each concurrent write must either commit before the drop or be rejected. The output of a
    // concurrent flush or compaction of the dropped keyspace must be discarded.
    let directory = tempfile::tempdir().unwrap();
    let mut options = tiny_options();
    options.memory_limit = 8 << 20;
    let db = Db::open(directory.path().join("db"), options).unwrap();
    let (is_done, acknowledged) = (AtomicBool::new(false), AtomicU64::new(0));
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for number in 0u64.. {
                if is_done.load(Ordering::Relaxed) {
                    return;
                }
                db.put(&number.to_be_bytes(), &[1; 60]).unwrap();
                acknowledged.store(number + 1, Ordering::SeqCst);
            }
        });
        for writer in 0..2u64 {
            let (db, is_done) = (&db, &is_done);
            scope.spawn(move || {
                let mut number = writer;
                while !is_done.load(Ordering::Relaxed) {
                    let Ok(keyspace) = db.keyspace("gone") else { continue };
                    number += 2;
                    match keyspace.put(&number.to_be_bytes(), &[writer as u8; 120]) {
                        Ok(()) | Err(Error::KeyspaceDropped { .. }) => {}
                        Err(other) => panic!("{other}"),
                    }
                }
            });
        }
        let mut ids = Vec::new();
        for _ in 0..30 {
            let keyspace = db.create_keyspace("gone", other_options()).unwrap();
            ids.push(keyspace.id());
            while contents(&keyspace).len() < 300 {
                std::thread::yield_now();
            }
            db.drop_keyspace("gone").unwrap();
            assert!(is_dropped(keyspace.get(b"a")) && is_dropped(keyspace.put(b"a", b"1")));
        }
        is_done.store(true, Ordering::Relaxed);
        ids.dedup();
        assert_eq!(ids.len(), 30, "a keyspace id was reused");
    });
    db.wait_for_compactions().unwrap();
    db.verify().unwrap();
    assert!(db.health().accepts_writes());
    assert_eq!(contents(db.default_keyspace()).len() as u64, acknowledged.load(Ordering::SeqCst));
    db.close().unwrap();
    let db = Db::open(directory.path().join("db"), tiny_options()).unwrap();
    assert_eq!(contents(db.default_keyspace()).len() as u64, acknowledged.load(Ordering::SeqCst));
    assert_eq!(db.keyspace_names(), ["default"]);
}

#[test]
fn ingest_and_large_batch_fail_on_a_dropped_keyspace() {
    let disk = SimDisk::new(1);
    let db = open(&disk, &tiny_options()).unwrap();
    let target_keyspace = db.create_keyspace("gone", other_options()).unwrap();
    for number in 0..50u32 {
        target_keyspace.put(&number.to_be_bytes(), &[0; 50]).unwrap();
    }
    let files = target_keyspace.export(.., "/files", &ReadOptions::default()).unwrap();
    let mut large_batch = WriteBatch::new();
    for number in 0..400u32 {
        large_batch.put(&target_keyspace, &number.to_be_bytes(), &[0; 100]).unwrap();
    }
    db.drop_keyspace("gone").unwrap();
    let paths: Vec<_> = files.iter().map(|file| &file.path).collect();
    assert!(is_dropped(target_keyspace.ingest(&paths, &IngestOptions::default())));
    assert!(is_dropped(db.write(&large_batch, &WriteOptions::default())));
    db.flush().unwrap();
    while db.step().unwrap() {}
    assert_eq!(table_count(&disk), 0, "a table of the dropped keyspace remains");
}

#[test]
fn ingested_table_expires_with_the_keyspace_ttl() {
    let disk = SimDisk::new(1);
    let clock = Arc::new(ManualClock::default());
    let mut environment = Environment::manual(Arc::new(disk.clone()));
    environment.clock = Arc::<ManualClock>::clone(&clock);
    let db = Db::open_in(environment, "/db", tiny_options()).unwrap();
    let expiring = db.create_keyspace("short", merge_and_ttl_options()).unwrap();
    expiring.put(b"a", b"1").unwrap();
    let files = expiring.export(.., "/files", &ReadOptions::default()).unwrap();
    expiring.ingest(&[&files[0].path], &IngestOptions::default()).unwrap();
    // No write follows the ingest, so only the passage of time can trigger the expiry.
    for _ in 0..60 {
        clock.sleep(Duration::from_secs(50));
        while db.step().unwrap() {}
    }
    assert!(contents(&expiring).is_empty());
    assert_eq!(table_count(&disk), 0);
}
