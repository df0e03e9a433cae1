//! Tests opening a database on a completely full disk. The database must serve reads immediately,
//! and defer the part of recovery that writes until space is available.

use crate::common::{open, open_threaded, tiny_options};
use std::path::Path;
use treering_lsm::io::sim::{LossModel, SimDisk};
use treering_lsm::io::{Disk, OpenMode, write_full};
use treering_lsm::{Db, Error, Options, ReadOptions, WriteOptions};

const KEY_COUNT: u32 = 300;

/// Returns a full disk with a killed database that has keys in both tables and the WAL. The ballast
/// (the file that reserves space for a full disk) is deleted, so it cannot be released.
fn full_disk_after_kill(options: &Options) -> SimDisk {
    let disk = SimDisk::new(1);
    let db = open(&disk, options).unwrap();
    for number in 0..KEY_COUNT {
        db.put(&number.to_be_bytes(), &[number as u8; 100]).unwrap();
    }
    let disk = disk.after_kill();
    disk.remove(Path::new("/db/BALLAST")).unwrap();
    disk.set_free_bytes(Some(0));
    disk
}

fn assert_complete(db: &Db, options: &ReadOptions) {
    for number in 0..KEY_COUNT {
        let value = db.default_keyspace().get_with(&number.to_be_bytes(), options).unwrap();
        assert_eq!(value.as_deref(), Some(&[number as u8; 100][..]), "key {number}");
    }
}

fn assert_rejects_writes(db: &Db) {
    assert!(matches!(db.put(b"new", b""), Err(Error::NoSpace { .. })));
    assert!(!db.health().accepts_writes());
}

#[test]
fn database_opens_on_a_full_disk_and_resumes_when_space_returns() {
    let disk = full_disk_after_kill(&tiny_options());
    let read_options = ReadOptions::default();
    open(&disk, &tiny_options()).unwrap().close().unwrap();
    let db = open(&disk, &tiny_options()).unwrap();
    assert!(!db.step().unwrap());
    assert_rejects_writes(&db);
    assert_complete(&db, &read_options);
    let image = disk.after_power_cut(1, LossModel::DropAll);
    image.set_free_bytes(None);
    assert_complete(&open(&image, &tiny_options()).unwrap(), &read_options);

    let snapshot_options = ReadOptions { snapshot: Some(db.snapshot()), ..ReadOptions::default() };
    disk.set_free_bytes(None);
    db.step().unwrap();
    assert_complete(&db, &read_options);
    db.delete_range(..).unwrap();
    db.compact().unwrap();
    assert_complete(&db, &snapshot_options);
    db.default_keyspace().put_with(b"new", b"", &WriteOptions::sync()).unwrap();
    let db = open(&disk.after_power_cut(2, LossModel::DropAll), &tiny_options()).unwrap();
    let keys =
        db.default_keyspace().range(.., &read_options).unwrap().map(|entry| entry.unwrap().0);
    assert_eq!(keys.collect::<Vec<_>>(), [b"new"]);
}

#[test]
fn background_threads_complete_a_deferred_recovery() {
    let disk = full_disk_after_kill(&tiny_options());
    let db = open_threaded(&disk, &tiny_options());
    assert_rejects_writes(&db);
    disk.set_free_bytes(None);
    while let Err(error) = db.put(b"new", b"") {
        assert!(matches!(error, Error::NoSpace { .. }), "{error}");
        assert_complete(&db, &ReadOptions::default());
    }
    db.close().unwrap();
    assert!(open(&disk, &tiny_options()).unwrap().get(b"new").unwrap().is_some());
}

#[test]
#[ignore = "ci"]
fn fault_at_any_point_of_a_deferred_recovery_loses_nothing() {
    let read_options = ReadOptions::default();
    let set_up = || {
        let disk = full_disk_after_kill(&tiny_options());
        let db = open(&disk, &tiny_options()).unwrap();
        disk.set_free_bytes(None);
        (disk, db)
    };
    let (disk, db) = set_up();
    let first_io = disk.io_count();
    db.step().unwrap();
    let io_count = disk.io_count() - first_io;
    assert!(io_count > 20);
    for io_index in 0..io_count {
        for fault in [None, Some(libc::ENOSPC), Some(libc::EIO)] {
            let (disk, db) = set_up();
            // The last argument of `fail_at` is `once`: if false, the fault repeats.
            match fault {
                Some(code) => disk.fail_at(disk.io_count() + io_index, code, true),
                None => disk.cut_power_at(disk.io_count() + io_index),
            }
            let _results = [db.step(), db.step()];
            assert!(disk.fault_count() > 0 || disk.power_is_cut());
            let write_result = db.default_keyspace().put_with(b"new", b"", &WriteOptions::sync());
            if fault.is_some() {
                assert_complete(&db, &read_options);
            }
            for model in LossModel::ALL {
                let db = open(&disk.after_power_cut(io_index, model), &tiny_options()).unwrap();
                assert_complete(&db, &read_options);
                assert!(write_result.is_err() || db.get(b"new").unwrap().is_some());
            }
        }
    }
}

#[test]
fn change_feed_has_no_gap_after_a_deferred_recovery() {
    let mut options = tiny_options();
    options.change_log_bytes = 1 << 20;
    let disk = full_disk_after_kill(&options);
    let db = open(&disk, &options).unwrap();
    assert!(matches!(db.changes(1), Err(Error::NoSpace { .. })));
    disk.set_free_bytes(None);
    db.step().unwrap();
    db.put(b"new", b"").unwrap();
    let mut feed = db.changes(1).unwrap();
    assert_eq!(std::iter::from_fn(|| feed.next().unwrap()).count() as u32, KEY_COUNT + 1);
}

#[test]
fn open_reclaims_the_output_of_an_interrupted_compaction() {
    let disk = full_disk_after_kill(&tiny_options());
    disk.set_free_bytes(None);
    let output = disk.open(Path::new("/db/000999.sst"), OpenMode::CREATE).unwrap();
    write_full(&*output, 0, &vec![1; 1 << 20], false).unwrap();
    drop(output);
    disk.set_free_bytes(Some(0));
    let db = open(&disk, &tiny_options()).unwrap();
    db.put(b"new", b"").unwrap();
    assert_complete(&db, &ReadOptions::default());
}

#[test]
fn high_water_mark_rises_durably_on_a_full_disk() {
    let disk = full_disk_after_kill(&tiny_options());
    let db = open(&disk, &tiny_options()).unwrap();
    assert_eq!(db.high_water_mark().unwrap(), 0);
    for value in [7, 31_000_000, 9] {
        db.raise_high_water_mark(value).unwrap();
    }
    assert_eq!(disk.list(Path::new("/db")).unwrap().join(" ").matches("MARK").count(), 1);
    let db = open(&disk.after_power_cut(1, LossModel::DropAll), &tiny_options()).unwrap();
    assert_eq!(db.high_water_mark().unwrap(), 31_000_000);
}
