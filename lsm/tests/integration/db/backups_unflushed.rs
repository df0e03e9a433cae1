//! Tests backups of databases that cannot flush: read-only, poisoned or on a full disk.

use super::backups::{
    data_files, environment, interrupt_at_every_call, open_backups, restored_contents,
};
use crate::common::workload::contents;
use crate::common::{Random, calls_on, open, open_threaded, tiny_options};
use crate::fixture::{key, value};
use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use treering_lsm::io::Disk;
use treering_lsm::io::sim::{Call, LossModel, SimDisk};
use treering_lsm::{BackupEngine, Counter, Db, Durability, Error, Options, WriteOptions};

fn options() -> Options {
    let mut options = tiny_options();
    options.default_keyspace.blob_min_bytes = Some(128);
    options
}

/// Applies random puts, deletes, range deletes and merges.
fn write(db: &Db, seed: u64, count: u64) {
    let mut counter_options = options().default_keyspace;
    counter_options.merge_operator = Some(Counter::NAME.to_owned());
    let counters = db.open_or_create_keyspace("other", counter_options).unwrap();
    let mut random = Random::new(seed);
    for _ in 0..count {
        let number = random.below(60);
        match random.below(12) {
            0 => db.delete(&key(number)),
            1 => db.delete_range(key(number)..key(number + 3)),
            2 => counters.delete_range(key(number % 8)..key(number % 8 + 1)),
            3..6 => counters.merge(&key(number % 8), &Counter::add(1)),
            _ => db.put(&key(number), &value(random.next_u64(), random.below(400) as usize)),
        }
        .unwrap();
    }
}

/// Gives `db` tables, and memtables with every kind of write and with a dropped keyspace.
fn fill(db: Db, seed: u64) -> Db {
    write(&db, seed, 100);
    db.flush().unwrap();
    write(&db, seed + 100, 150);
    db.create_keyspace("dropped", Default::default()).unwrap().put(b"gone", b"").unwrap();
    db.drop_keyspace("dropped").unwrap();
    db.put(b"last", &[7; 300]).unwrap();
    db
}

/// Returns the disk of a killed database with writes in its WAL.
fn killed_disk(seed: u64) -> SimDisk {
    let disk = SimDisk::new(seed);
    let _db = fill(open(&disk, &options()).unwrap(), seed);
    disk.after_kill()
}

fn open_read_only(disk: &SimDisk) -> Db {
    Db::open_read_only_in(environment(disk), "/db", options()).unwrap()
}

/// Takes all free space, including that of the ballast.
fn exhaust(disk: &SimDisk) {
    disk.remove(Path::new("/db/BALLAST")).unwrap();
    disk.set_free_bytes(Some(0));
}

/// Asserts that a backup of `db` restores its contents, and changes nothing on `source`.
fn assert_backs_up(db: &Db, source: &SimDisk) {
    assert!(!db.health().accepts_writes());
    let is_change = |call, _: &Path| {
        !matches!(call, Call::Open | Call::Read | Call::Size | Call::List | Call::FreeBytes)
    };
    source.fail_matching(is_change, libc::EROFS, false);
    let (before, disk) = ((source.fingerprint(), source.fault_count()), SimDisk::new(1));
    let info = open_backups(&disk).create(db).unwrap();
    assert_eq!((source.fingerprint(), source.fault_count()), before);
    assert_eq!(info.sequence, db.snapshot().sequence());
    assert_eq!(info.files, data_files(&disk).len());
    let disk = disk.after_power_cut(1, LossModel::DropAll);
    assert!(restored_contents(&disk, info.id) == contents(db));

    // The restored database continues with later sequence numbers and unused file numbers.
    open_backups(&disk).restore(info.id, "/db").unwrap();
    let restored = open(&disk, &options()).unwrap();
    assert_eq!(restored.keyspace_names(), db.keyspace_names());
    restored.put(b"last", b"later").unwrap();
    restored.compact().unwrap();
    let mut expected = contents(db);
    expected.insert((0, b"last".to_vec()), b"later".to_vec());
    assert!(contents(&restored) == expected);
}

#[test]
fn read_only_database_is_backed_up() {
    for seed in 0..10 {
        let source = killed_disk(seed);
        assert_backs_up(&open_read_only(&source), &source);
    }
}

#[test]
fn repeated_backup_of_a_read_only_database_adds_no_files() {
    let (db, disk) = (open_read_only(&killed_disk(1)), SimDisk::new(1));
    let mut backups = open_backups(&disk);
    let infos = [(); 2].map(|()| backups.create(&db).unwrap());
    assert_eq!(data_files(&disk).len(), infos[0].files);
    db.clone().close().unwrap();
    assert!(matches!(backups.create(&db), Err(Error::Closed)));
}

#[test]
fn database_with_a_deferred_recovery_is_backed_up() {
    let source = killed_disk(1);
    exhaust(&source);
    assert_backs_up(&open(&source, &options()).unwrap(), &source);
}

#[test]
fn database_whose_deferred_recovery_failed_is_backed_up() {
    let source = killed_disk(1);
    exhaust(&source);
    let db = open(&source, &options()).unwrap();
    // The recovery fails after it has switched to a manifest with the new tables.
    source.set_free_bytes(None);
    let has_switched = AtomicBool::new(false);
    let is_list_after_switch = move |call, _: &Path| {
        has_switched.fetch_or(call == Call::Rename, Ordering::Relaxed) && call == Call::List
    };
    source.fail_matching(is_list_after_switch, libc::EIO, true);
    db.step().unwrap();
    assert!(matches!(db.put(b"new", b""), Err(Error::Poisoned { .. })));
    assert_backs_up(&db, &source);
}

#[test]
fn poisoned_database_is_backed_up_with_its_unlogged_writes() {
    let source = SimDisk::new(1);
    let db = fill(open(&source, &options()).unwrap(), 1);
    db.put_with(b"unlogged", b"", &WriteOptions { durability: Some(Durability::None) }).unwrap();
    let is_write = |call, _: &Path| matches!(call, Call::Write | Call::WriteDurable | Call::Sync);
    source.fail_matching(is_write, libc::EIO, true);
    db.sync_wal().unwrap_err();
    assert!(matches!(db.flush(), Err(Error::Poisoned { .. })));
    assert_backs_up(&db, &source);
}

#[test]
fn backup_succeeds_if_its_flush_finds_the_disk_full() {
    for has_threads in [false, true] {
        let (source, disk) = (SimDisk::new(1), SimDisk::new(2));
        let db = match has_threads {
            true => fill(open_threaded(&source, &options()), 1),
            false => fill(open(&source, &options()).unwrap(), 1),
        };
        source.fail_matching(calls_on(Call::Write, "sst"), libc::ENOSPC, false);
        let mut backups = open_backups(&disk);
        backups.create(&db).unwrap();
        assert!(source.fault_count() > 0);
        assert!(restored_contents(&disk, 1) == contents(&db));
    }
}

#[test]
fn full_database_is_backed_up_before_and_after_it_resumes() {
    let (source, disk) = (SimDisk::new(1), SimDisk::new(2));
    let db = fill(open(&source, &options()).unwrap(), 1);
    exhaust(&source);
    assert!(matches!(db.flush(), Err(Error::NoSpace { .. })));
    assert_backs_up(&db, &source);
    source.clear_faults();
    let (mut backups, old_state) = (open_backups(&disk), contents(&db));
    backups.create(&db).unwrap();

    // The database now uses the file numbers of the first backup for other contents.
    source.set_free_bytes(None);
    while db.step().unwrap() {}
    write(&db, 2, 50);
    backups.create(&db).unwrap();
    assert!(restored_contents(&disk, 1) == old_state);
    assert!(restored_contents(&disk, 2) == contents(&db));
}

#[test]
fn deletes_during_the_backup_of_a_full_database_are_not_included() {
    let (source, disk) = (SimDisk::new(1), SimDisk::new(2));
    source.set_free_bytes(Some(4 << 20));
    let db = open(&source, &Options::default()).unwrap();
    let put = |number| db.put(&key(number), &value(number, 2000));
    let error = (0..).find_map(|number| put(number).err()).unwrap();
    assert!(matches!(error, Error::NoSpace { .. }), "{error}");
    db.delete(&key(0)).unwrap();
    let state = contents(&db);
    // The staging directory is created after the capture, and before a memtable is read.
    let pending = Mutex::new(Some(db.clone()));
    let delete = move |_, path: &Path| {
        if let Some(db) = pending.lock().unwrap().take_if(|_| path.ends_with("STAGING")) {
            db.delete(&key(1)).unwrap();
            db.delete_range(key(2)..key(5)).unwrap();
        }
        false
    };
    disk.fail_matching(delete, libc::EIO, false);
    open_backups(&disk).create(&db).unwrap();
    assert_eq!(contents(&db).len(), state.len() - 4);
    assert!(restored_contents(&disk, 1) == state);
}

#[test]
fn interrupted_backup_of_memtables_is_complete_or_absent_and_leaves_nothing() {
    let source = SimDisk::new(1);
    let writer = open(&source, &options()).unwrap();
    write(&writer, 1, 20);
    let db = open_read_only(&source.after_kill());
    let state = contents(&db);
    let create = |backups: &mut BackupEngine| backups.create(&db).map(drop);
    interrupt_at_every_call(&SimDisk::new(1), create, |disk, is_acknowledged| {
        let mut backups = open_backups(disk);
        match backups.list().unwrap().is_empty() {
            true => assert!(!is_acknowledged),
            false => backups.verify(1).unwrap(),
        }
        let info = backups.create(&db).unwrap();
        assert_eq!(data_files(disk).len(), info.files);
        assert!(disk.list(Path::new("/backups/STAGING")).unwrap().is_empty());
        assert!(restored_contents(disk, info.id) == state);
    });
}
