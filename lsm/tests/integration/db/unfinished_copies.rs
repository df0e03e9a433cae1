//! Tests that an interrupted restore or checkpoint is rejected, and can be repeated.

use super::backups::{environment, open_backups};
use crate::common::workload::{Map, contents};
use crate::common::{open, tiny_options};
use crate::fixture::{key, value};
use std::path::Path;
use treering_lsm::io::sim::{Call, LossModel, SimDisk};
use treering_lsm::io::{Disk, OpenMode};
use treering_lsm::{Db, Error, Result};

const COPY: &str = "/copy";

/// Starts a copy on a disk. It calls its second argument just before the copy begins.
type Operation = fn(&SimDisk, &dyn Fn()) -> Result<()>;

fn restore(disk: &SimDisk, on_start: &dyn Fn()) -> Result<()> {
    let backups = open_backups(disk);
    on_start();
    backups.restore(1, COPY)
}

fn checkpoint(disk: &SimDisk, on_start: &dyn Fn()) -> Result<()> {
    let db = open(disk, &tiny_options()).unwrap();
    // Give the checkpoint something to flush, without changing the contents.
    db.delete(b"absent").unwrap();
    on_start();
    db.checkpoint(COPY).map(drop)
}

/// Returns a disk with a closed database and a backup of it, and their contents.
fn disk_with_backup() -> (SimDisk, Map) {
    let disk = SimDisk::new(1);
    let db = open(&disk, &tiny_options()).unwrap();
    for (number, bytes) in [(0, 100), (1, 5000)] {
        db.put(&key(number), &value(number, bytes)).unwrap();
        db.flush().unwrap();
    }
    open_backups(&disk).create(&db).unwrap();
    let state = contents(&db);
    db.close().unwrap();
    (disk, state)
}

fn names(disk: &SimDisk) -> Vec<String> {
    disk.list(Path::new(COPY)).unwrap_or_default()
}

fn open_copy(disk: &SimDisk) -> Result<Db> {
    Db::open_in(environment(disk), COPY, tiny_options())
}

fn assert_rejected(disk: &SimDisk) {
    let before = disk.fingerprint();
    for result in [open_copy(disk), Db::open_read_only_in(environment(disk), COPY, tiny_options())]
    {
        let Err(Error::NotADatabase { detail, .. }) = result else { panic!("{result:?}") };
        assert!(detail.contains("unfinished restore or checkpoint"), "{detail}");
        assert!(detail.contains("run it again") && !detail.contains("treering-tool"), "{detail}");
    }
    assert_eq!(disk.fingerprint(), before);
}

/// Returns `disk` after a restore that was killed just before it wrote `CURRENT`.
fn with_unfinished_restore(disk: &SimDisk) -> SimDisk {
    let disk = disk.after_kill();
    disk.fail_matching(|call, _| matches!(call, Call::Rename | Call::Remove), libc::EIO, false);
    restore(&disk, &|| ()).unwrap_err();
    disk.after_kill()
}

/// Interrupts `operation` at each of its I/O calls, with a kill, a power cut and an error.
fn interrupt_everywhere(start: &SimDisk, state: &Map, operation: Operation) {
    let (mut without_tables, mut with_tables, mut failures) = (0, 0, 0);
    for index in 0.. {
        let (cut, failing) = (start.after_kill(), start.after_kill());
        let is_ok = operation(&cut, &|| cut.cut_power_at(cut.io_count() + index)).is_ok();
        let fail = || failing.fail_at(failing.io_count() + index, libc::EIO, true);
        let is_failed = operation(&failing, &fail).is_err();
        failures += u64::from(is_failed);
        let images = [
            (cut.after_kill(), is_ok),
            (cut.after_power_cut(index, LossModel::AnySubset), is_ok),
            (cut.after_power_cut(index, LossModel::NamesOnly), is_ok),
            (failing.after_power_cut(index, LossModel::AnySubset), !is_failed),
        ];
        for (image, is_acknowledged) in images {
            let found = names(&image);
            if !found.iter().any(|name| name == "CURRENT") {
                assert!(!is_acknowledged, "call {index}");
                if !found.is_empty() {
                    assert_rejected(&image);
                    match found.iter().any(|name| name.ends_with(".sst")) {
                        true => with_tables += 1,
                        false => without_tables += 1,
                    }
                }
                operation(&image, &|| ()).unwrap();
            }
            assert!(contents(&open_copy(&image).unwrap()) == *state, "call {index}");
            assert!(!names(&image).iter().any(|name| name.ends_with(".tmp")), "call {index}");
        }
        if is_ok {
            break;
        }
    }
    assert!(without_tables > 0 && with_tables > 10 && failures > 10);
}

#[test]
fn interrupted_restore_is_rejected_and_can_be_repeated() {
    let (disk, state) = disk_with_backup();
    interrupt_everywhere(&disk, &state, restore);
    interrupt_everywhere(&with_unfinished_restore(&disk), &state, restore);
}

#[test]
fn interrupted_checkpoint_is_rejected_and_can_be_repeated() {
    let (disk, state) = disk_with_backup();
    interrupt_everywhere(&disk, &state, checkpoint);
}

#[test]
fn copy_replaces_nothing_but_an_abandoned_copy() {
    let unfinished = with_unfinished_restore(&disk_with_backup().0);
    let marker = Path::new(COPY).join("COPY.tmp");
    let assert_kept = |disk: &SimDisk, problem: &str| {
        let before = names(disk);
        for operation in [restore, checkpoint] {
            let error = operation(disk, &|| ()).unwrap_err().to_string();
            assert!(error.contains(problem), "{error}");
        }
        assert_eq!(names(disk), before);
    };
    let running = unfinished.after_kill();
    let _lock = running.lock(&marker).unwrap();
    assert_kept(&running, "is in use by another restore or checkpoint");

    for name in ["notes.txt", "CURRENT", "000001.wal"] {
        let disk = unfinished.after_kill();
        disk.open(&Path::new(COPY).join(name), OpenMode::CREATE).unwrap();
        assert_kept(&disk, name);
    }

    // Earlier releases wrote no marker, and wrote the data files first.
    unfinished.remove(&marker).unwrap();
    assert_rejected(&unfinished);
    for name in names(&unfinished).iter().filter(|name| !name.ends_with(".sst")) {
        unfinished.remove(&Path::new(COPY).join(name)).unwrap();
    }
    assert_rejected(&unfinished);
    assert_kept(&unfinished, "already contains");
}

#[test]
fn database_that_lost_current_is_not_taken_for_an_unfinished_copy() {
    let (disk, _) = disk_with_backup();
    disk.remove(Path::new("/db/CURRENT")).unwrap();
    let error = open(&disk, &tiny_options()).unwrap_err().to_string();
    assert!(error.contains("run `treering-tool repair`"), "{error}");
}
