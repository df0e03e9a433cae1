//! Tests read-only mode. A read-only open sees the same data as a normal open and modifies no file.

use crate::common::workload::{History, contents, run_workload};
use crate::common::{Random, open, other_options, tiny_options};
use std::path::Path;
use std::sync::Arc;
use treering_lsm::io::sim::{Call, LossModel, SimDisk};
use treering_lsm::io::{Disk, OpenMode, read_full};
use treering_lsm::{
    Db, Environment, Error, HealthState, IngestOptions, Isolation, KeyspaceOptions, Options,
    ReadOptions, Result, WriteBatch, WriteOptions,
};

fn open_read_only(disk: &SimDisk, path: &str) -> Result<Db> {
    Db::open_read_only_in(Environment::manual(Arc::new(disk.clone())), path, tiny_options())
}

/// Returns the name and contents of every file in the database directory.
fn read_all_files(disk: &SimDisk) -> Vec<(String, Vec<u8>)> {
    let directory = Path::new("/db");
    let read = |name: String| {
        let file = disk.open(&directory.join(&name), OpenMode::READ).unwrap();
        let mut bytes = vec![0; file.size().unwrap() as usize];
        read_full(&*file, 0, &mut bytes).unwrap();
        (name, bytes)
    };
    disk.list(directory).unwrap().into_iter().map(read).collect()
}

fn filled_db(seed: u64) -> (SimDisk, Db, History) {
    let (disk, mut random) = (SimDisk::new(seed), Random::new(seed));
    let db = open(&disk, &tiny_options()).unwrap();
    db.create_keyspace("other", other_options()).unwrap();
    let mut history = History::default();
    run_workload(&db, &mut random, &mut history, 200).unwrap();
    db.delete_range(&b"key100"[..]..b"key120").unwrap();
    (disk, db, history)
}

#[test]
fn read_only_open_sees_recovered_state_and_modifies_nothing() {
    // A read-only open modifies and creates no file (guarantee 3 of `db::open::startup`). Checks
    // this after a clean close, a kill and a power cut.
    for seed in 0..16 {
        let (disk, db, _) = filled_db(seed);
        let kill_image = disk.after_kill();
        let power_cut_image = disk.after_power_cut(seed, LossModel::Random);
        db.close().unwrap();
        for image in [disk, kill_image, power_cut_image] {
            let (files_before, io_count_before) = (read_all_files(&image), image.io_count());
            image.fail_matching(|call, _| is_mutation(call), libc::EROFS, false);
            let reader = open_read_only(&image, "/db").unwrap();
            let second = open_read_only(&image, "/db").unwrap();
            let read_only_contents = contents(&reader);
            assert_eq!(contents(&second), read_only_contents);
            reader.verify().unwrap();
            let mut cursor = reader.default_keyspace().cursor(&ReadOptions::default()).unwrap();
            let mut entry_count = 0;
            let mut is_valid = cursor.seek_to_last().unwrap();
            while is_valid {
                let value = reader.get(cursor.key()).unwrap();
                assert_eq!(value.as_deref(), Some(cursor.value()));
                (entry_count, is_valid) = (entry_count + 1, cursor.prev().unwrap());
            }
            assert_eq!(entry_count, read_only_contents.keys().filter(|(id, _)| *id == 0).count());
            while reader.step().unwrap() {}
            reader.close().unwrap();
            drop(second);
            assert!(
                image.io_count() > io_count_before && image.fault_count() == 0,
                "seed {seed}: the read-only database attempted a write or did no I/O"
            );
            image.clear_faults();
            assert!(
                read_all_files(&image) == files_before,
                "seed {seed}: the read-only database modified a file"
            );
            let db = open(&image, &tiny_options()).unwrap();
            assert_eq!(contents(&db), read_only_contents, "seed {seed}");
        }
    }
}

fn is_mutation(call: Call) -> bool {
    use Call::{CreateDirectory, Link, Map, Remove, Rename, SetSize, Sync, SyncDirectory, Write};
    matches!(
        call,
        CreateDirectory | Link | Map | Remove | Rename | SetSize | Sync | SyncDirectory | Write
    )
}

#[test]
fn all_write_operations_are_rejected() {
    let (disk, db, history) = filled_db(1);
    db.close().unwrap();
    let db = open_read_only(&disk, "/db").unwrap();
    let assert_read_only =
        |result: Result<()>| assert!(matches!(result, Err(Error::ReadOnly)), "{result:?}");
    let (keyspace, options) = (db.default_keyspace(), WriteOptions::default());
    assert_read_only(db.put(b"a", b"1"));
    assert_read_only(db.delete(b"a"));
    assert_read_only(db.delete_range(..));
    assert_read_only(db.flush());
    assert_read_only(db.compact());
    db.wait_for_compactions().unwrap();
    assert_read_only(keyspace.set_guard_keys(["a"]));
    assert_read_only(db.create_keyspace("new", KeyspaceOptions::default()).map(drop));
    assert_read_only(db.drop_keyspace("other"));
    assert_read_only(db.checkpoint("/copy").map(drop));
    assert_read_only(keyspace.ingest(&["/none"], &IngestOptions::default()).map(drop));
    let mut batch = WriteBatch::new();
    batch.put(keyspace, b"a", &[0; 60_000]).unwrap();
    assert_read_only(db.write(&batch, &options));
    batch.put(keyspace, b"b", &[0; 60_000]).unwrap();
    assert_read_only(db.write(&batch, &options));
    let mut transaction = db.transaction(Isolation::Serializable);
    transaction.put(keyspace, b"a", b"1").unwrap();
    assert_read_only(transaction.commit(&options));
    let health = db.health();
    assert!(matches!(health.state, HealthState::ReadOnly) && !health.accepts_writes());
    assert!(health.to_string().starts_with("read-only"));
    // Reads still work, and so does an export to another directory.
    let files = keyspace.export(.., "/files", &ReadOptions::default()).unwrap();
    assert!(files[0].entries > 0);
    db.delete_range(..).unwrap_err();
    let read_only_contents = contents(&db);
    let handle = db.clone();
    db.close().unwrap();
    assert!(matches!(handle.get(b"a"), Err(Error::Closed)));
    drop(handle);
    let db = open(&disk, &tiny_options()).unwrap();
    assert_eq!(contents(&db), read_only_contents);
    assert!(history.acknowledged > 0);
}

#[test]
fn read_only_and_writable_opens_exclude_each_other() {
    let (disk, db, _) = filled_db(1);
    assert!(matches!(open_read_only(&disk, "/db"), Err(Error::Locked { .. })));
    drop(db);
    let readers = [open_read_only(&disk, "/db").unwrap(), open_read_only(&disk, "/db").unwrap()];
    assert!(matches!(open(&disk, &tiny_options()), Err(Error::Locked { .. })));
    let [first, second] = readers;
    drop(first);
    assert!(matches!(open(&disk, &tiny_options()), Err(Error::Locked { .. })));
    drop(second);
    open(&disk, &tiny_options()).unwrap();

    // Repeat the checks on real files.
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("db");
    let writer = Db::open(&path, tiny_options()).unwrap();
    writer.put(b"a", b"1").unwrap();
    assert!(matches!(Db::open_read_only(&path, tiny_options()), Err(Error::Locked { .. })));
    writer.close().unwrap();
    let reader = Db::open_read_only(&path, tiny_options()).unwrap();
    let other = Db::open_read_only(&path, tiny_options()).unwrap();
    assert!(matches!(Db::open(&path, tiny_options()), Err(Error::Locked { .. })));
    assert!(matches!(Db::destroy(&path), Err(Error::Locked { .. })));
    assert_eq!(other.get(b"a").unwrap(), reader.get(b"a").unwrap());
    drop((reader, other));
    Db::open(&path, tiny_options()).unwrap();
}

#[test]
fn read_only_open_of_a_checkpoint_creates_no_files() {
    let (disk, db, history) = filled_db(2);
    db.checkpoint("/copy").unwrap();
    let names = disk.list(Path::new("/copy")).unwrap();
    let copy = open_read_only(&disk, "/copy").unwrap();
    assert_eq!(contents(&copy), contents(&db));
    assert!(history.acknowledged > 0);
    drop(copy);
    assert_eq!(disk.list(Path::new("/copy")).unwrap(), names);
}

#[test]
fn missing_or_corrupt_database_is_reported() {
    let disk = SimDisk::new(1);
    assert!(matches!(open_read_only(&disk, "/db"), Err(Error::NotADatabase { .. })));
    assert!(disk.list(Path::new("/db")).is_err(), "the failed open created the directory");
    let (disk, db, _) = filled_db(1);
    db.close().unwrap();
    let manifest = disk.list(Path::new("/db")).unwrap();
    let manifest = manifest.iter().find(|name| name.starts_with("MANIFEST")).unwrap();
    disk.flip_bit(&Path::new("/db").join(manifest), 8 * 100).unwrap();
    assert!(matches!(open_read_only(&disk, "/db"), Err(Error::Corruption { .. })));
    assert!(matches!(open(&disk, &tiny_options()), Err(Error::Corruption { .. })));
}

#[test]
fn wal_larger_than_memory_limit_is_rejected() {
    let disk = SimDisk::new(1);
    let mut large_options = Options::default();
    large_options.memory_limit = 64 << 20;
    large_options.write_buffer_bytes = Some(12 << 20);
    let db = open(&disk, &large_options).unwrap();
    for number in 0..10_000u32 {
        db.put(&number.to_be_bytes(), &[7; 1000]).unwrap();
    }
    drop(db);
    let error = open_read_only(&disk, "/db").unwrap_err();
    assert!(matches!(error, Error::InvalidOption { option: "memory_limit", .. }), "{error}");
    let environment = Environment::manual(Arc::new(disk.clone()));
    let db = Db::open_read_only_in(environment, "/db", large_options).unwrap();
    assert_eq!(db.default_keyspace().range(.., &ReadOptions::default()).unwrap().count(), 10_000);
}
