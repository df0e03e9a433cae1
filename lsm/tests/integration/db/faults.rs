//! Tests full disks, failed syncs, and injected I/O errors on real files. Acknowledged writes must
//! survive, and failures must be reported.
//!
//! The `io-error` suite of `hunt`, the stress test runner, injects an error at every I/O call.

use crate::common::workload::{History, check_prefix, contents, run_workload};
use crate::common::{Random, is_wal_sync, open, other_options, tiny_options};
use std::path::Path;
use std::sync::Arc;
use treering_lsm::io::Disk;
use treering_lsm::io::fault::FaultDisk;
use treering_lsm::io::posix::PosixDisk;
use treering_lsm::io::sim::{Call, Fault, LossModel, SimDisk};
use treering_lsm::io::uring::UringDisk;
use treering_lsm::{Db, Durability, Environment, Error, WriteOptions};

const EIO: i32 = 5;

fn disk_with_empty_db(seed: u64) -> SimDisk {
    let disk = SimDisk::new(seed);
    let db = open(&disk, &tiny_options()).unwrap();
    db.create_keyspace("other", other_options()).unwrap();
    db.close().unwrap();
    disk
}

/// Runs a workload on real files with `fault` injected at I/O call `index`, then reopens the
/// database without faults and checks its contents. Returns whether the fault fired.
fn run_on_real_files(inner: &Arc<dyn Disk>, directory: &Path, index: u64, fault: Fault) -> bool {
    let context = format!("{} {fault:?} at {index}", inner.name());
    let disk = Arc::new(FaultDisk::new(inner.clone(), index));
    let open = || Db::open_in(Environment::manual(disk.clone()), directory, tiny_options());
    let db = open().unwrap();
    db.create_keyspace("other", other_options()).unwrap();
    db.close().unwrap();
    let mut history = History::default();
    // Few calls in this small workload can return a short count, so `Fault::Short` applies to every
    // call from `index` on. Other faults fire once.
    disk.fail_at(disk.io_count() + index, fault, fault != Fault::Short);
    if let Ok(db) = open() {
        let result = run_workload(&db, &mut Random::new(index), &mut history, 120);
        disk.clear_faults();
        if disk.fault_count() == 0 {
            result.unwrap_or_else(|error| {
                panic!("{context}: failed although no fault fired: {error}")
            });
        }
        check_prefix(&format!("{context}, open"), &contents(&db), &history, history.acknowledged);
    }
    assert_eq!(disk.syncs_after_failure(), 0, "{context}: a failed sync was retried");
    disk.clear_faults();
    let db = open().unwrap_or_else(|error| panic!("{context}: {error}"));
    check_prefix(&format!("{context}, reopened"), &contents(&db), &history, history.acknowledged);
    disk.fault_count() > 0
}

#[test]
#[ignore = "ci"]
fn io_fault_on_real_files_loses_no_acknowledged_write() {
    let mut disks: Vec<Arc<dyn Disk>> = vec![Arc::new(PosixDisk::new())];
    match UringDisk::probe() {
        Ok(disk) => disks.push(Arc::new(disk)),
        Err(error) => eprintln!("skipping io_uring: {error}"),
    }
    for (number, inner) in disks.iter().enumerate() {
        let faults = [Fault::Error(EIO), Fault::Short, Fault::Error(libc::ECANCELED)];
        for (kind, fault) in faults.into_iter().enumerate() {
            let mut runs_with_fault = 0;
            for index in (0..400).step_by(31).map(|index| index + (number * 3 + kind) as u64) {
                let directory = tempfile::tempdir().unwrap();
                let has_fired = run_on_real_files(inner, directory.path(), index, fault);
                runs_with_fault += u32::from(has_fired);
            }
            assert!(
                runs_with_fault > 5,
                "{}: {fault:?} fired in only {runs_with_fault} runs",
                inner.name()
            );
        }
    }
}

#[test]
fn failed_sync_poisons_the_database_but_allows_reads() {
    let disk = disk_with_empty_db(6);
    let db = open(&disk, &tiny_options()).unwrap();
    let keyspace = db.default_keyspace();
    keyspace.put_with(b"safe", b"1", &WriteOptions::sync()).unwrap();
    disk.fail_matching(
        |call, path| {
            matches!(call, Call::Sync | Call::WriteDurable)
                && path.to_string_lossy().ends_with(".wal")
        },
        Fault::Error(EIO),
        true,
    );
    let result = keyspace.put_with(b"lost", b"2", &WriteOptions::sync());
    assert!(matches!(result, Err(Error::Io { .. })), "{result:?}");
    let io_count_before = disk.io_count();
    for durability in [Durability::Sync, Durability::Buffered, Durability::None] {
        let result =
            keyspace.put_with(b"later", b"3", &WriteOptions { durability: Some(durability) });
        assert!(matches!(result, Err(Error::Poisoned { .. })), "{result:?}");
    }
    assert_eq!(disk.io_count(), io_count_before, "a poisoned database should do no I/O");
    assert_eq!(keyspace.get(b"safe").unwrap().unwrap(), b"1");
    assert!(db.flush().is_err());
    let close_result = db.close();
    assert!(
        matches!(close_result, Err(Error::Poisoned { .. })),
        "close should report that some writes are not durable: {close_result:?}"
    );
    let db = open(&disk.after_power_cut(1, LossModel::DropAll), &tiny_options()).unwrap();
    assert_eq!(db.get(b"safe").unwrap().unwrap(), b"1");
    assert!(db.get(b"later").unwrap().is_none());
}

fn write_until_error(db: &Db, first_key: u64) -> (u64, Error) {
    for number in first_key..first_key + 100_000 {
        let options = WriteOptions { durability: Some(Durability::Buffered) };
        let value = vec![b'v'; 200];
        if let Err(error) = db.default_keyspace().put_with(&number.to_be_bytes(), &value, &options)
        {
            return (number, error);
        }
    }
    panic!("the disk never filled up");
}

#[test]
fn writes_resume_automatically_when_space_is_freed() {
    let disk = disk_with_empty_db(7);
    let db = open(&disk, &tiny_options()).unwrap();
    let mut written = 0;
    for cycle in 0..20 {
        disk.set_free_bytes(Some(100_000 + cycle * 3_000));
        let (count, error) = write_until_error(&db, written);
        assert!(matches!(error, Error::NoSpace { .. }), "{error}");
        written = count;
        // While the disk is full, reads must work and background work must do no harm.
        assert!(written == 0 || db.get(&(written - 1).to_be_bytes()).unwrap().is_some());
        let _ = db.step();
        disk.set_free_bytes(None);
        let mut steps = 0;
        while db.put(&written.to_be_bytes(), b"again").is_err() {
            let _ = db.step();
            steps += 1;
            assert!(steps < 100, "cycle {cycle}: writes did not resume");
        }
        written += 1;
    }
    db.verify().unwrap();
    drop(db);
    let db = open(&disk.after_kill(), &tiny_options()).unwrap();
    for number in 0..written {
        assert!(
            db.get(&number.to_be_bytes()).unwrap().is_some(),
            "write {number} of {written} was lost"
        );
    }
}

/// Returns the disk of a database that was killed after 300 commits. Those that `options` did not
/// cause to be flushed are only in the WAL.
fn disk_after_kill(options: &treering_lsm::Options) -> SimDisk {
    let disk = SimDisk::new(8);
    let db = open(&disk, options).unwrap();
    for number in 0..300u64 {
        db.put(&number.to_be_bytes(), &[b'v'; 100]).unwrap();
    }
    disk.after_kill()
}

fn assert_all_keys_present(db: &Db) {
    for number in 0..300u64 {
        assert_eq!(db.get(&number.to_be_bytes()).unwrap().unwrap(), [b'v'; 100], "{number}");
    }
    db.verify().unwrap();
}

/// Recovery reads the end of the WAL twice before accepting it. A transient bit flip is therefore
/// either harmless or reported as corruption, and never silently truncates the WAL.
#[test]
fn transient_bit_flip_does_not_truncate_the_wal() {
    let options = tiny_options();
    let disk = disk_after_kill(&options);
    let mut flips = 0;
    for iteration in 0..60u64 {
        let image = disk.after_kill();
        // Each disk call advances the simulator's random state, so every iteration flips a
        // different bit.
        (0..iteration).for_each(|_| drop(image.list(Path::new("/db"))));
        let reads = std::sync::atomic::AtomicU64::new(0);
        image.fail_matching(
            move |call, path| {
                let name = path.to_string_lossy();
                let is_wal = name.ends_with("RING") || name.ends_with(".wal");
                let count = || reads.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
                call == Call::Read && is_wal && count() == iteration % 4
            },
            Fault::Flip,
            true,
        );
        match open(&image, &options) {
            Ok(db) => assert_all_keys_present(&db),
            Err(error) => assert!(matches!(error, Error::Corruption { .. }), "{error}"),
        }
        flips += image.fault_count();
    }
    assert!(flips >= 30, "only {flips} bit flips fired");
}

/// A database that was killed on a full disk opens by releasing its ballast, the file that reserves
/// space for this case.
#[test]
fn open_succeeds_on_a_full_disk_by_releasing_the_ballast() {
    let mut options = tiny_options();
    options.write_buffer_bytes = Some(512 << 10);
    let disk = disk_after_kill(&options);
    disk.set_free_bytes(Some(0));
    assert_all_keys_present(&open(&disk, &options).unwrap());
}

/// A recovery that runs out of space leaves no file behind, so it can be retried. It succeeds once
/// space is available.
#[test]
fn recovery_without_enough_space_leaves_no_files() {
    let mut deferred_count = 0;
    for free_bytes in (0..).step_by(700) {
        let disk = disk_after_kill(&tiny_options());
        let directory = std::path::Path::new("/db");
        disk.remove(&directory.join("BALLAST")).unwrap();
        disk.set_free_bytes(Some(free_bytes));
        let old_names = disk.list(directory).unwrap();
        let db = open(&disk, &tiny_options()).unwrap();
        let names = disk.list(directory).unwrap();
        // A recovery that completes replaces the manifest.
        if old_names.iter().any(|name| name.starts_with("MANIFEST") && !names.contains(name)) {
            break;
        }
        assert_all_keys_present(&db);
        db.close().unwrap();
        deferred_count += 1;
        assert!(names.iter().all(|name| old_names.contains(name)), "{free_bytes}: {names:?}");
        assert!(disk.free_bytes(directory).unwrap() >= free_bytes);
        disk.set_free_bytes(None);
        assert_all_keys_present(&open(&disk, &tiny_options()).unwrap());
    }
    assert!(deferred_count > 10, "recovery ran out of space only {deferred_count} times");
}

/// Every caller of `close` gets the same result. On a full disk, `close` releases the ballast and
/// retries before it reports an error.
#[test]
fn close_reports_its_error_to_every_caller_and_survives_a_full_disk() {
    let disk = disk_with_empty_db(8);
    let db = open(&disk, &tiny_options()).unwrap();
    let db_clone = db.clone();
    db.put(b"key", b"value").unwrap();
    disk.fail_matching(is_wal_sync, EIO, true);
    let first_result = db.close();
    assert!(matches!(first_result, Err(Error::Io { .. })), "{first_result:?}");
    let second_result = db_clone.close();
    assert!(matches!(second_result, Err(Error::Io { .. })), "{second_result:?}");

    let disk = disk_with_empty_db(9);
    let mut options = tiny_options();
    options.write_buffer_bytes = Some(256 << 10);
    let db = open(&disk, &options).unwrap();
    db.put(b"key", b"value").unwrap();
    disk.set_free_bytes(Some(0));
    db.close().unwrap();
    assert!(disk.fault_count() > 0, "close should have hit the full disk");
    let db = open(&disk.after_power_cut(1, LossModel::DropAll), &tiny_options()).unwrap();
    assert_eq!(db.get(b"key").unwrap().unwrap(), b"value");
}
