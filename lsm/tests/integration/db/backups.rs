//! Tests incremental backups: their contents, the sharing of files, and the effect of crashes, I/O
//! errors and corruption. The database and the backups are on separate simulated disks.

use crate::common::workload::{History, Map, contents, run_workload};
use crate::common::{Random, open, other_options, tiny_options};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use treering_lsm::io::sim::{Call, LossModel, SimDisk};
use treering_lsm::io::{Disk, OpenMode, write_full};
use treering_lsm::{BackupEngine, Compression, Db, Environment, Error, Options, Result};

const BACKUPS: &str = "/backups";
const MARKER: &str = "TREERING-BACKUPS";

pub(super) fn environment(disk: &SimDisk) -> Environment {
    Environment::manual(Arc::new(disk.clone()))
}

pub(super) fn open_backups(disk: &SimDisk) -> BackupEngine {
    BackupEngine::open_in(&environment(disk), BACKUPS).unwrap()
}

fn open_existing(disk: &SimDisk, path: &str) -> Result<Db> {
    let mut options = tiny_options();
    options.create_if_missing = false;
    Db::open_in(environment(disk), path, options)
}

/// Restores backup `id` on a copy of `disk`, and returns the contents of the restored database.
pub(super) fn restored_contents(disk: &SimDisk, id: u64) -> Map {
    let disk = disk.after_kill();
    open_backups(&disk).restore(id, "/restored").unwrap();
    let db = open_existing(&disk.after_power_cut(id, LossModel::DropAll), "/restored").unwrap();
    db.verify().unwrap();
    contents(&db)
}

/// Returns the names of the data files in the backup directory.
pub(super) fn data_files(disk: &SimDisk) -> BTreeSet<String> {
    let names = disk.list(Path::new(BACKUPS)).unwrap().into_iter();
    names.filter(|name| name != MARKER && name != "STAGING" && !name.ends_with(".backup")).collect()
}

fn backup_path(name: &str) -> PathBuf {
    Path::new(BACKUPS).join(name)
}

fn ids(backups: &BackupEngine) -> Vec<u64> {
    backups.list().unwrap().iter().map(|backup| backup.id).collect()
}

/// Counts the calls of kind `call` from now on whose path contains `pattern`.
fn count_calls(disk: &SimDisk, call: Call, pattern: &'static str) -> Arc<AtomicU64> {
    let count = Arc::new(AtomicU64::new(0));
    let counter = Arc::clone(&count);
    let observe = move |actual: Call, path: &Path| {
        let is_match = actual == call && path.to_string_lossy().contains(pattern);
        counter.fetch_add(u64::from(is_match), Ordering::Relaxed);
        false
    };
    disk.fail_matching(observe, libc::EIO, false);
    count
}

/// A database with two keyspaces that receives random commits.
struct Source {
    disk: SimDisk,
    db: Db,
    random: Random,
    history: History,
}

impl Source {
    fn new(seed: u64) -> Source {
        let disk = SimDisk::new(seed);
        let mut options = tiny_options();
        options.default_keyspace.blob_min_bytes = Some(128);
        let db = open(&disk, &options).unwrap();
        db.create_keyspace("other", other_options()).unwrap();
        let history = History::default();
        let mut source = Source { disk, db, random: Random::new(seed), history };
        source.write();
        source
    }

    fn write(&mut self) {
        run_workload(&self.db, &mut self.random, &mut self.history, 80).unwrap();
    }
}

#[test]
fn every_backup_restores_its_own_state_after_a_power_cut() {
    for seed in 0..5 {
        let (mut source, disk) = (Source::new(seed), SimDisk::new(seed));
        let mut backups = open_backups(&disk);
        let (mut infos, mut states) = (Vec::new(), Vec::new());
        for _ in 0..4 {
            infos.push(backups.create(&source.db).unwrap());
            assert_eq!(infos.last().unwrap().sequence, source.db.snapshot().sequence());
            states.push(contents(&source.db));
            source.write();
        }
        assert!(data_files(&disk).iter().any(|name| name.contains(".blob")));
        let disk = disk.after_power_cut(seed, LossModel::DropAll);
        let backups = open_backups(&disk);
        assert_eq!(backups.list().unwrap(), infos);
        for (info, state) in infos.iter().zip(&states) {
            backups.verify(info.id).unwrap();
            assert_eq!(restored_contents(&disk, info.id), *state, "seed {seed}");
        }

        assert_eq!(backups.delete_old(2).unwrap(), [1, 2]);
        backups.delete(4).unwrap();
        assert_eq!(ids(&backups), [3]);
        assert_eq!(data_files(&disk).len(), infos[2].files);
        assert_eq!(restored_contents(&disk, 3), states[2]);
        backups.delete_old(0).unwrap();
        assert_eq!(disk.list(Path::new(BACKUPS)).unwrap(), [MARKER]);
    }
}

#[test]
fn only_new_files_are_copied() {
    let (source, disk) = (Source::new(1), SimDisk::new(1));
    let mut backups = open_backups(&disk);
    let first = backups.create(&source.db).unwrap();
    assert!(first.files > 1);

    // Each copy, and the catalog, is renamed into place.
    let renames = count_calls(&disk, Call::Rename, "");
    let table_reads = count_calls(&source.disk, Call::Read, ".sst");
    assert_eq!(backups.create(&source.db).unwrap().files, first.files);
    assert_eq!(renames.swap(0, Ordering::Relaxed), 1);
    assert_eq!(table_reads.load(Ordering::Relaxed), 0);

    // A new handle must read the tables to recognize them, but copies only the new one.
    source.db.put(b"new", b"value").unwrap();
    assert_eq!(open_backups(&disk).create(&source.db).unwrap().files, first.files + 1);
    assert_eq!(renames.load(Ordering::Relaxed), 2);
    assert!(table_reads.load(Ordering::Relaxed) > 0);
    assert_eq!(data_files(&disk).len(), first.files + 1);
}

#[test]
fn files_with_equal_names_and_sizes_are_not_confused() {
    let mut options = tiny_options();
    options.default_keyspace.compression = [Compression::None; 7];
    let disk = SimDisk::new(1);
    let mut backups = open_backups(&disk);
    let open_at = |path| Db::open_in(environment(&disk), path, options.clone()).unwrap();
    let put_and_back_up = |backups: &mut BackupEngine, path, value: &[u8]| {
        let db = open_at(path);
        db.put(b"key", value).unwrap();
        backups.create(&db).unwrap().id
    };
    // Two unrelated databases, and then two restores of one backup.
    let ash = put_and_back_up(&mut backups, "/a", b"ash");
    let elm = put_and_back_up(&mut backups, "/b", b"elm");
    backups.restore(ash, "/c").unwrap();
    backups.restore(ash, "/d").unwrap();
    let oak = put_and_back_up(&mut backups, "/c", b"oak");
    let yew = put_and_back_up(&mut backups, "/d", b"yew");

    let stored = data_files(&disk);
    let numbers: BTreeSet<_> = stored.iter().map(|name| name.split('.').next()).collect();
    assert_eq!((stored.len(), numbers.len()), (4, 2), "{stored:?}");
    for (id, value) in [(ash, b"ash"), (elm, b"elm"), (oak, b"oak"), (yew, b"yew")] {
        assert_eq!(restored_contents(&disk, id)[&(0, b"key".to_vec())], value);
    }
}

/// Runs `operation` on copies of `disk`, with a power cut or an error at each of its I/O calls.
/// `check` receives the resulting disk, and whether the operation succeeded.
pub(super) fn interrupt_at_every_call(
    disk: &SimDisk,
    operation: impl Fn(&mut BackupEngine) -> Result<()>,
    check: impl Fn(&SimDisk, bool),
) {
    let mut failures = 0;
    for index in 0.. {
        let (cut, failing) = (disk.after_kill(), disk.after_kill());
        let (mut on_cut, mut on_failing) = (open_backups(&cut), open_backups(&failing));
        cut.cut_power_at(cut.io_count() + index);
        let is_ok = operation(&mut on_cut).is_ok();
        if !cut.power_is_cut() {
            break;
        }
        for model in [LossModel::Random, LossModel::NamesOnly, LossModel::AnySubset] {
            check(&cut.after_power_cut(index, model), is_ok);
        }
        failing.fail_at(failing.io_count() + index, libc::EIO, true);
        let is_ok = operation(&mut on_failing).is_ok();
        failures += u64::from(!is_ok);
        failing.clear_faults();
        check(&failing.after_kill(), is_ok);
    }
    assert!(failures > 5, "only {failures} injected errors made the operation fail");
}

/// Returns a source, a disk with one backup of its earlier state, and that state.
fn source_with_older_backup() -> (Source, SimDisk, Map) {
    let (mut source, disk) = (Source::new(7), SimDisk::new(7));
    open_backups(&disk).create(&source.db).unwrap();
    let state = contents(&source.db);
    source.write();
    source.db.compact().unwrap();
    (source, disk, state)
}

#[test]
#[ignore = "ci"]
fn interrupted_backup_is_complete_or_absent_and_can_be_repeated() {
    let (source, disk, old_state) = source_with_older_backup();
    let new_state = contents(&source.db);
    let create = |backups: &mut BackupEngine| backups.create(&source.db).map(drop);
    interrupt_at_every_call(&disk, create, |disk, is_acknowledged| {
        let mut backups = open_backups(disk);
        let found = ids(&backups);
        assert!(found == [1, 2] || (found == [1] && !is_acknowledged), "{found:?}");
        found.iter().for_each(|id| backups.verify(*id).unwrap());
        assert_eq!(restored_contents(disk, 1), old_state);
        let repeated = backups.create(&source.db).unwrap();
        backups.delete_old(1).unwrap();
        assert_eq!(data_files(disk).len(), repeated.files);
        assert_eq!(restored_contents(disk, repeated.id), new_state);
    });
    // The first backup also creates the directory, which must not look foreign afterwards.
    interrupt_at_every_call(&SimDisk::new(7), create, |disk, _| {
        let mut backups = open_backups(disk);
        let id = backups.create(&source.db).unwrap().id;
        backups.verify(id).unwrap();
    });
}

#[test]
fn interrupted_deletion_leaves_only_intact_backups() {
    let (source, disk, _) = source_with_older_backup();
    open_backups(&disk).create(&source.db).unwrap();
    // `delete_old` succeeds but keeps backup 1 if it cannot read backup 2.
    let delete = |backups: &mut BackupEngine| match backups.delete_old(1)?.is_empty() {
        true => backups.delete(1),
        false => Ok(()),
    };
    interrupt_at_every_call(&disk, delete, |disk, is_acknowledged| {
        let backups = open_backups(disk);
        let found = ids(&backups);
        assert!(found == [2] || (found == [1, 2] && !is_acknowledged), "{found:?}");
        found.iter().for_each(|id| backups.verify(*id).unwrap());
    });
}

#[test]
fn full_backup_disk_fails_the_backup_and_keeps_no_partial_files() {
    let (mut source, disk, _) = source_with_older_backup();
    for number in 0..100 {
        let value = [(); 125].map(|()| source.random.next_u64().to_le_bytes());
        source.db.put(&[number + 1], value.as_flattened()).unwrap();
    }
    let (mut backups, before) = (open_backups(&disk), data_files(&disk));
    disk.set_free_bytes(Some(60_000));
    assert!(matches!(backups.create(&source.db), Err(Error::NoSpace { .. })));
    assert_eq!(data_files(&disk), before);
    source.db.put(b"still", b"writable").unwrap();
    disk.set_free_bytes(None);
    assert_eq!(backups.create(&source.db).unwrap().id, 2);
    assert_eq!(restored_contents(&disk, 2), contents(&source.db));
}

#[test]
fn corrupt_files_are_reported_and_never_restored() {
    let (source, intact) = (Source::new(2), SimDisk::new(2));
    open_backups(&intact).create(&source.db).unwrap();
    type Corrupt = fn(&SimDisk, &Path);
    let corruptions: [Corrupt; 3] = [
        |disk, path| disk.flip_bit(path, 300).unwrap(),
        |disk, path| {
            let mode = OpenMode { write: true, ..OpenMode::READ };
            disk.open(path, mode).unwrap().set_size(3).unwrap();
        },
        |disk, path| disk.remove(path).unwrap(),
    ];
    for name in data_files(&intact) {
        for corrupt in corruptions {
            let (disk, file) = (intact.after_kill(), backup_path(&name));
            // An engine that has not seen the copy checks it before sharing it.
            corrupt(&disk, &file);
            let mut backups = open_backups(&disk);
            backups.create(&source.db).unwrap();
            backups.verify(2).unwrap();

            corrupt(&disk, &file);
            for result in [backups.verify(1), backups.restore(1, "/restored")] {
                assert!(matches!(&result, Err(Error::Corruption { path, .. }) if *path == file));
            }
            assert!(disk.list(Path::new("/restored")).unwrap().is_empty());
            backups.create(&source.db).unwrap();
            backups.verify(1).unwrap();
        }
    }
}

#[test]
fn corrupt_database_files_are_not_backed_up() {
    let (source, disk) = (Source::new(2), SimDisk::new(2));
    let mut backups = open_backups(&disk);
    backups.create(&source.db).unwrap();
    for name in data_files(&disk) {
        let file = Path::new("/db").join(name.rsplit_once('.').unwrap().0);
        let source_disk = source.disk.after_kill();
        let db = open_existing(&source_disk, "/db").unwrap();
        source_disk.flip_bit(&file, 300).unwrap();
        let result = backups.create(&db);
        assert!(matches!(&result, Err(Error::Corruption { path, .. }) if *path == file), "{name}");
    }
    assert_eq!(ids(&backups), [1]);
}

#[test]
fn corrupt_tail_of_an_open_table_is_not_backed_up() {
    let (source, disk) = (SimDisk::new(1), SimDisk::new(2));
    let db = open(&source, &tiny_options()).unwrap();
    db.put(b"oak", b"600").unwrap();
    db.flush().unwrap();
    db.get(b"oak").unwrap().unwrap();
    let names = source.list(Path::new("/db")).unwrap();
    let table = Path::new("/db").join(names.iter().find(|name| name.ends_with(".sst")).unwrap());
    let bytes = source.open(&table, OpenMode::READ).unwrap().size().unwrap();
    source.flip_bit(&table, (bytes - 1) * 8).unwrap();
    let mut backups = open_backups(&disk);
    for result in [backups.create(&db).map(drop), db.verify()] {
        assert!(matches!(&result, Err(Error::Corruption { path, .. }) if *path == table));
    }
    assert_eq!(db.default_keyspace().corrupt_ranges().len(), 1);
    assert!(ids(&backups).is_empty() && data_files(&disk).is_empty());
}

#[test]
fn file_that_is_corrupted_while_it_is_copied_is_not_backed_up() {
    let (source, disk) = (Source::new(2), SimDisk::new(2));
    let db = &source.db;
    db.flush().unwrap();
    let mut backups = open_backups(&disk);
    // Corrupt the next file after the backup has chosen it, when its copy is about to be created.
    let (source_disk, is_first) = (source.disk.clone(), AtomicBool::new(true));
    let corrupt = move |_, path: &Path| {
        if path.ends_with("INCOMPLETE.tmp") && is_first.swap(false, Ordering::Relaxed) {
            let names = source_disk.list(Path::new("/db")).unwrap();
            for name in names.iter().filter(|name| name.ends_with(".sst")) {
                source_disk.flip_bit(&Path::new("/db").join(name), 300).unwrap();
            }
        }
        false
    };
    disk.fail_matching(corrupt, libc::EIO, false);
    assert!(matches!(backups.create(db), Err(Error::Corruption { .. })));
    assert_eq!(data_files(&disk).iter().find(|name| name.contains(".sst")), None);
}

#[test]
fn corrupt_catalog_affects_only_its_own_backup() {
    let (source, disk, _) = source_with_older_backup();
    let mut backups = open_backups(&disk);
    backups.create(&source.db).unwrap();
    let (catalog, files) = (backup_path("000001.backup"), data_files(&disk));
    let bytes = disk.open(&catalog, OpenMode::READ).unwrap().size().unwrap();
    for bit in (0..bytes * 8).step_by(7) {
        disk.flip_bit(&catalog, bit).unwrap();
        assert!(matches!(backups.verify(1), Err(Error::Corruption { .. })), "bit {bit}");
        disk.flip_bit(&catalog, bit).unwrap();
    }
    disk.flip_bit(&catalog, 100).unwrap();
    assert_eq!(ids(&backups), [2]);
    let unreadable = backups.list_unreadable().unwrap();
    assert_eq!(unreadable.iter().map(|backup| backup.id).collect::<Vec<_>>(), [1]);
    let error = unreadable[0].error.to_string();
    assert!(error.contains("the catalog of backup 1 has the wrong checksum"), "{error}");
    assert_eq!(restored_contents(&disk, 2), contents(&source.db));
    // The files of the unreadable backup are kept until it is deleted.
    let third = backups.create(&source.db).unwrap();
    backups.delete(2).unwrap();
    assert_eq!(data_files(&disk), files);
    backups.delete(1).unwrap();
    assert_eq!((ids(&backups), data_files(&disk).len()), (vec![3], third.files));
    assert!(third.files < files.len() && backups.list_unreadable().unwrap().is_empty());
}

/// Makes every read of the files whose name ends with `suffix` fail.
fn fail_reads(disk: &SimDisk, suffix: &str) {
    let suffix = suffix.to_owned();
    let matches =
        move |call, path: &Path| call == Call::Read && path.to_string_lossy().ends_with(&suffix);
    disk.fail_matching(matches, libc::EIO, false);
}

#[test]
fn unreadable_backup_neither_displaces_a_good_one_nor_loses_its_files() {
    let (mut source, disk, _) = source_with_older_backup();
    let mut backups = open_backups(&disk);
    backups.create(&source.db).unwrap();
    source.write();
    backups.create(&source.db).unwrap();
    fail_reads(&disk, "000003.backup");
    assert_eq!(ids(&backups), [1, 2]);
    assert!(matches!(backups.list_unreadable().unwrap()[0].error, Error::Io { .. }));
    assert_eq!(backups.delete_old(3).unwrap(), [0; 0]);
    assert_eq!(backups.delete_old(1).unwrap(), [1]);
    // This copy of the disk has no read errors.
    assert_eq!(restored_contents(&disk, 3), contents(&source.db));

    let newest = backups.create(&source.db).unwrap();
    assert_eq!(backups.delete_old(1).unwrap(), [2, 3]);
    assert_eq!(data_files(&disk).len(), newest.files);
    fail_reads(&disk, ".backup");
    assert!(matches!(backups.list(), Err(Error::Io { .. })));
    assert_eq!(backups.delete_old(0).unwrap(), [4]);
    assert!(data_files(&disk).is_empty());
}

#[test]
fn unreadable_copy_is_replaced_by_the_next_backup() {
    let (source, disk) = (Source::new(2), SimDisk::new(2));
    open_backups(&disk).create(&source.db).unwrap();
    fail_reads(&disk, data_files(&disk).first().unwrap());
    let renames = count_calls(&disk, Call::Rename, "");
    open_backups(&disk).create(&source.db).unwrap();
    assert!(disk.fault_count() > 0);
    assert_eq!(renames.load(Ordering::Relaxed), 2, "the copy and the catalog");
}

#[test]
fn wrong_paths_and_ids_are_rejected_without_changes() {
    let source = Source::new(3);
    let (disk, db) = (&source.disk, &source.db);
    let message = |result: Result<()>| match result {
        Err(error @ Error::InvalidOption { .. }) => error.to_string(),
        other => panic!("{other:?}"),
    };
    let error = message(BackupEngine::open_in(&environment(disk), "/db").map(drop));
    assert!(error.contains("/db is not a backup directory"), "{error}");

    let mut backups = open_backups(disk);
    assert!(backups.list().unwrap().is_empty() && backups.delete_old(0).unwrap().is_empty());
    assert!(message(backups.restore(1, "/restored")).contains("no backups at all"));
    assert!(disk.list(Path::new(BACKUPS)).is_err(), "reading must not create the directory");

    backups.create(db).unwrap();
    assert!(message(backups.verify(2)).contains("has no backup 2"));
    assert!(message(backups.delete(0)).contains("has no backup 0"));
    assert!(message(backups.restore(1, "/db")).contains("already contains"));
    db.verify().unwrap();

    let lock = disk.lock_shared(&backup_path(MARKER)).unwrap();
    assert!(matches!(backups.create(db), Err(Error::Locked { .. })));
    assert!(matches!(backups.delete(1), Err(Error::Locked { .. })));
    backups.verify(1).unwrap();
    drop(lock);

    let notes = disk.open(&backup_path("notes.txt"), OpenMode::CREATE).unwrap();
    write_full(&*notes, 0, b"keep", false).unwrap();
    backups.delete(1).unwrap();
    assert_eq!(disk.list(Path::new(BACKUPS)).unwrap(), [MARKER, "notes.txt"]);
}

#[test]
fn backups_under_load_on_real_files_are_commit_prefixes() {
    let directory = tempfile::tempdir().unwrap();
    let mut options = Options::default();
    options.memory_limit = 8 << 20;
    options.default_keyspace.blob_min_bytes = Some(512);
    let db = Db::open(directory.path().join("db"), options.clone()).unwrap();
    let mut backups = BackupEngine::open(directory.path().join("backups")).unwrap();
    let key = |number: u64| number.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_be_bytes();
    let value = |number: u64| key(number).repeat(1 + number as usize % 200);
    let (acknowledged, stop) = (AtomicU64::new(0), AtomicBool::new(false));
    let results: Vec<_> = std::thread::scope(|scope| {
        scope.spawn(|| {
            for number in (0..50_000).take_while(|_| !stop.load(Ordering::Relaxed)) {
                db.put(&key(number), &value(number)).unwrap();
                acknowledged.store(number + 1, Ordering::Release);
            }
        });
        let results = [2000, 4000, 6000].map(|minimum| {
            while acknowledged.load(Ordering::Acquire) < minimum {
                std::thread::yield_now();
            }
            (acknowledged.load(Ordering::Acquire), backups.create(&db))
        });
        stop.store(true, Ordering::Relaxed);
        results.into()
    });
    for (acknowledged, result) in results {
        let id = result.unwrap().id;
        let path = directory.path().join(format!("restored-{id}"));
        backups.restore(id, &path).unwrap();
        let restored = Db::open(&path, options.clone()).unwrap();
        let count = restored.range(..).unwrap().count() as u64;
        assert!(count >= acknowledged, "backup {id} has {count} of {acknowledged} writes");
        for number in 0..count {
            assert_eq!(restored.get(&key(number)).unwrap().as_deref(), Some(&value(number)[..]));
        }
    }
}
