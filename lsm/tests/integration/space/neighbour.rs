//! Another program takes every byte that becomes free, also across a restart. The database must
//! still be able to delete, and to free its own space.

use super::full_disk::assert_accepts_writes;
use crate::fixture::{Fixture, key, options, value};
use std::path::Path;
use std::time::Duration;
use treering_lsm::base::clock::Clock;
use treering_lsm::io::fault::Call;
use treering_lsm::io::sim::{LossModel, SimDisk};
use treering_lsm::io::{Disk, OpenMode};
use treering_lsm::{Db, Durability, Error, Keyspace, Options, ReadOptions, WriteOptions};

const FLUSHED_COUNT: u64 = 8000;
const VALUE_BYTES: usize = 500;

fn data(db: &Db) -> Keyspace {
    db.keyspace("data").unwrap()
}

fn take_all_space(disk: &SimDisk) {
    let _may_be_missing = disk.remove(Path::new("/db/BALLAST"));
    disk.set_free_bytes(Some(0));
}

/// Returns the disk of a database that was killed after the neighbour had taken its ballast, and
/// writers had filled its WAL ring buffer.
fn exhausted_disk(options: &Options) -> SimDisk {
    let fixture = Fixture::new(options);
    fixture.disk.set_block_bytes(4096);
    let keyspace = fixture.db.create_keyspace("data", options.default_keyspace.clone()).unwrap();
    let put = |number| keyspace.put(&key(number), &value(number, VALUE_BYTES));
    (0..FLUSHED_COUNT).for_each(|number| put(number).unwrap());
    fixture.db.flush().unwrap();
    fixture.run_jobs();
    put(FLUSHED_COUNT).unwrap();
    let error = (FLUSHED_COUNT..).find_map(|number| {
        take_all_space(&fixture.disk);
        put(number).err()
    });
    assert!(matches!(error, Some(Error::NoSpace { .. })), "{error:?}");
    let disk = fixture.disk.after_kill();
    take_all_space(&disk);
    disk
}

fn has_key(db: &Db, number: u64) -> bool {
    db.keyspace("data").is_ok_and(|keyspace| keyspace.get(&key(number)).unwrap().is_some())
}

#[test]
fn a_range_delete_or_a_drop_frees_space_after_a_restart() {
    let remedies: [fn(&Db); 2] =
        [|db| data(db).delete_range(..).unwrap(), |db| db.drop_keyspace("data").unwrap()];
    for (remedy, change_log_bytes) in remedies.into_iter().flat_map(|it| [(it, 0), (it, 1 << 16)]) {
        let mut options = options();
        options.change_log_bytes = change_log_bytes;
        let fixture = Fixture::open(exhausted_disk(&options), "/db", &options);
        fixture.disk.set_free_bytes(Some(0));
        assert!(matches!(fixture.db.put(b"new", b""), Err(Error::NoSpace { .. })));
        remedy(&fixture.db);
        assert!(
            fixture.db.put(b"new", b"").is_ok(),
            "{:?}\n{}",
            fixture.paths(""),
            fixture.db.stats()
        );
        assert_accepts_writes(&fixture);
        assert!(fixture.data_bytes() < 100_000, "{}", fixture.db.stats());
        assert!(!has_key(&fixture.reopen(&options).db, 1));
    }
}

#[test]
fn deletes_survive_restarts_and_power_cuts_while_the_disk_stays_full() {
    let mut disk = exhausted_disk(&options());
    for (round, model) in (0..).zip(LossModel::ALL) {
        disk.set_free_bytes(Some(0));
        let fixture = Fixture::open(disk, "/db", &options());
        fixture.disk.set_free_bytes(Some(0));
        assert!((0..round).all(|number| !has_key(&fixture.db, number)));
        assert!(has_key(&fixture.db, round) && has_key(&fixture.db, FLUSHED_COUNT));
        let keyspace = data(&fixture.db);
        let result = keyspace.delete_with(&key(round), &WriteOptions::sync());
        assert!(result.is_ok(), "round {round}: {result:?} {:?}", fixture.paths(""));
        // These leave a torn tail.
        (0..100).for_each(|number| keyspace.delete(&[number; 60]).unwrap());
        assert!(!fixture.db.health().accepts_writes());
        disk = fixture.disk.after_power_cut(round, model);
    }
    disk.set_free_bytes(None);
    let fixture = Fixture::open(disk, "/db", &options());
    assert!((0..LossModel::ALL.len() as u64).all(|number| !has_key(&fixture.db, number)));
    assert!(has_key(&fixture.db, 100) && has_key(&fixture.db, FLUSHED_COUNT));
}

#[test]
fn deletes_are_durable_after_a_failed_sync_and_a_restart() {
    for file in [".wal", "MANIFEST"] {
        let fixture = Fixture::new(&options());
        let create = |name| fixture.db.create_keyspace(name, options().default_keyspace);
        let keyspace = create("data").unwrap();
        create("other").unwrap();
        let put = |number, options| keyspace.put_with(&key(number), &[7; 5000], options);
        let (buffered, sync) = (WriteOptions::default(), WriteOptions::sync());
        (0..20).for_each(|number| put(number, &buffered).unwrap());
        let is_sync =
            move |call, path: &Path| call == Call::Sync && path.to_string_lossy().contains(file);
        fixture.disk.fail_matching(is_sync, libc::EIO, true);
        assert!(put(20, &sync).and_then(|()| create("failed")).is_err());

        let disk = fixture.disk.after_kill();
        take_all_space(&disk);
        let fixture = Fixture::open(disk, "/db", &options());
        fixture.disk.set_free_bytes(Some(0));
        assert!(!fixture.db.health().accepts_writes());
        data(&fixture.db).delete_with(&key(0), &sync).unwrap();
        fixture.db.drop_keyspace("other").unwrap();
        let disk = fixture.disk.after_power_cut(0, LossModel::DropAll);
        disk.set_free_bytes(None);
        let db = &Fixture::open(disk, "/db", &options()).db;
        assert!(!has_key(db, 0) && has_key(db, 19) && db.keyspace("other").is_err(), "{file}");
    }
}

#[test]
fn a_snapshot_keeps_what_is_deleted_before_the_recovery() {
    let fixture = Fixture::open(exhausted_disk(&options()), "/db", &options());
    fixture.disk.set_free_bytes(Some(0));
    let at_snapshot =
        ReadOptions { snapshot: Some(fixture.db.snapshot()), ..ReadOptions::default() };
    let keyspace = data(&fixture.db);
    keyspace.delete(&key(FLUSHED_COUNT)).unwrap();
    keyspace.delete_range(..).unwrap();
    for free_bytes in [Some(0), None] {
        fixture.disk.set_free_bytes(free_bytes);
        fixture.run_jobs();
        assert_eq!(fixture.db.health().accepts_writes(), free_bytes.is_none());
        for number in [1, FLUSHED_COUNT] {
            assert!(keyspace.get_with(&key(number), &at_snapshot).unwrap().is_some());
            assert!(!has_key(&fixture.db, number));
        }
    }
}

#[test]
fn deletes_fail_cleanly_once_the_ring_buffer_is_full() {
    let fixture = Fixture::open(exhausted_disk(&options()), "/db", &options());
    fixture.disk.set_free_bytes(Some(0));
    let keyspace = data(&fixture.db);
    let delete = |number: u64| keyspace.delete(&key(number + 1_000_000)).err();
    let (count, error) = (0..).find_map(|number| Some((number, delete(number)?))).unwrap();
    assert!(count > 1000 && matches!(error, Error::NoSpace { .. }), "{count}: {error}");
    let fixture = fixture.reopen(&options());
    assert!(has_key(&fixture.db, 1) && has_key(&fixture.db, FLUSHED_COUNT));
    data(&fixture.db).delete_range(..).unwrap();
    assert_accepts_writes(&fixture);
}

#[test]
fn a_range_delete_frees_space_if_the_neighbour_follows_a_complete_recovery() {
    let disk = exhausted_disk(&options());
    disk.set_free_bytes(None);
    let fixture = Fixture::open(disk, "/db", &options());
    fixture.run_jobs();
    fixture.disk.remove(Path::new("/db/BALLAST")).unwrap();
    for _ in 0..3 {
        fixture.disk.set_free_bytes(Some(0));
        fixture.idle();
    }
    fixture.disk.set_free_bytes(Some(0));
    let keyspace = data(&fixture.db);
    keyspace.delete(&key(0)).unwrap();
    keyspace.delete_range(..).unwrap();
    fixture.idle();
    assert_accepts_writes(&fixture);
}

/// Returns a database whose flush to 200 keyspaces fails. There is room only for its WAL.
fn unflushable_database() -> (Fixture, Vec<Keyspace>) {
    let (disk, options) = (SimDisk::new(1), Options::default());
    disk.set_block_bytes(4096);
    disk.set_free_bytes(Some(48 << 20));
    let fixture = Fixture::open(disk, "/db", &options);
    let create = |it: u64| fixture.db.create_keyspace(&it.to_string(), Default::default()).unwrap();
    let keyspaces: Vec<Keyspace> = (0..200).map(create).collect();
    let put = |it: u64| keyspaces[it as usize % 200].put(&key(it), &value(it, 1000)).unwrap();
    (0..3000).for_each(put);
    fixture.db.flush().unwrap();
    (3000..3600).for_each(put);
    fixture.db.sync_wal().unwrap();
    take_all_space(&fixture.disk);
    // The neighbour also takes the spare WAL files that the database frees.
    for _ in 0..3 {
        fixture.disk.set_free_bytes(Some(100 << 10));
        assert!(matches!(fixture.db.flush(), Err(Error::NoSpace { .. })));
        let _no_space = fixture.db.step();
    }
    (fixture, keyspaces)
}

#[test]
fn range_deletes_make_room_for_a_flush_to_many_keyspaces() {
    let (fixture, keyspaces) = unflushable_database();
    let at_snapshot =
        ReadOptions { snapshot: Some(fixture.db.snapshot()), ..ReadOptions::default() };
    keyspaces[..150].iter().for_each(|keyspace| keyspace.delete_range(..).unwrap());
    assert!(fixture.db.put(b"new", b"").is_err());
    assert!(keyspaces[0].get_with(&key(0), &at_snapshot).unwrap().is_some());
    drop(at_snapshot);
    assert_accepts_writes(&fixture);
    assert!(keyspaces[0].get(&key(0)).unwrap().is_none());
    assert!(keyspaces[199].get(&key(199)).unwrap().is_some());
}

#[test]
fn a_power_cut_never_splits_a_range_delete_that_waits_for_a_flush() {
    for durability in [Durability::Buffered, Durability::None] {
        let (fixture, keyspaces) = unflushable_database();
        let table_count = fixture.paths(".sst").len();
        let options = WriteOptions { durability: Some(durability) };
        keyspaces[0].delete_range_with(.., &options).unwrap();
        let unlogged = WriteOptions { durability: Some(Durability::None) };
        keyspaces[1].delete_with(b"absent", &unlogged).unwrap();
        let _no_space = fixture.db.step();
        let is_logged = durability != Durability::None;
        assert_eq!(fixture.paths(".sst").len() < table_count, is_logged);
        for model in LossModel::ALL {
            let disk = fixture.disk.after_power_cut(1, model);
            disk.set_free_bytes(None);
            let db = Fixture::open(disk, "/db", &Options::default()).db;
            let count = db.keyspace("0").unwrap().range(.., &Default::default()).unwrap().count();
            assert_eq!(count, if is_logged { 0 } else { 18 });
        }
    }
}

#[test]
fn a_drop_whose_wal_sync_has_no_room_is_retried_after_a_pause() {
    let (fixture, keyspaces) = unflushable_database();
    let table_count = fixture.paths(".sst").len();
    let start = |number: u64| value(number, 500);
    (0..40).for_each(|it| keyspaces[1].delete_range(start(it)..=start(it)).unwrap());
    keyspaces[0].delete_range(..).unwrap();
    for free_bytes in [0, 100 << 10] {
        fixture.disk.set_free_bytes(Some(free_bytes));
        let _no_space = fixture.db.step();
        assert_eq!(fixture.paths(".sst").len(), table_count);
    }
    fixture.clock.sleep(Duration::from_secs(1));
    let _no_space = fixture.db.step();
    assert!(fixture.paths(".sst").len() < table_count);
}

#[test]
fn a_close_needs_space_only_for_the_wal_and_the_next_open_counts_that() {
    let (fixture, _keyspaces) = unflushable_database();
    fixture.disk.set_free_bytes(Some(0));
    fixture.db.clone().close().unwrap();
    fixture.disk.set_free_bytes(Some(0));
    let fixture = Fixture::open(fixture.disk.clone(), "/db", &Options::default());
    assert!(fixture.db.keyspace("199").unwrap().get(&key(3599)).unwrap().is_some());
    let size = |path: &Path| fixture.disk.open(path, OpenMode::READ).unwrap().size().unwrap();
    let bytes: u64 = fixture.paths("").iter().map(|it| size(it).next_multiple_of(4096)).sum();
    let reported_bytes = fixture.db.stats().disk_bytes;
    assert!(reported_bytes.abs_diff(bytes) < bytes / 50, "{reported_bytes} of {bytes}");
}
