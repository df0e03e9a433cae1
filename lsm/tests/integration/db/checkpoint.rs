//! Tests checkpoints: their contents, the sharing of tables through hard links, and the effect of a
//! crash or an I/O error while one is being created.

use crate::common::workload::{History, check_prefix, contents, run_workload};
use crate::common::{Random, has_extension, open, other_options, tiny_options};
use crate::fixture::{key, value};
use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use treering_lsm::io::Disk;
use treering_lsm::io::sim::{Call, LossModel, SimDisk};
use treering_lsm::{Db, Environment, Error, Options};

const CHECKPOINT_PATH: &str = "/copy";

fn open_at(disk: &SimDisk, path: &str) -> treering_lsm::Result<Db> {
    Db::open_in(Environment::manual(Arc::new(disk.clone())), path, tiny_options())
}

/// Creates a database with random commits in both tables and memtables.
fn create_filled_db(disk: &SimDisk, random: &mut Random) -> (Db, History) {
    let db = open(disk, &tiny_options()).unwrap();
    db.create_keyspace("other", other_options()).unwrap();
    let mut history = History::default();
    run_workload(&db, random, &mut history, 150).unwrap();
    (db, history)
}

#[test]
fn checkpoint_and_source_are_independent() {
    for seed in 0..20 {
        let (disk, mut random) = (SimDisk::new(seed), Random::new(seed));
        let (db, mut history) = create_filled_db(&disk, &mut random);
        let (expected, count) = (contents(&db), history.commits.len());
        let sequence = db.checkpoint(CHECKPOINT_PATH).unwrap();
        assert_eq!(sequence, db.snapshot().sequence());
        run_workload(&db, &mut random, &mut history, 100).unwrap();
        db.compact().unwrap();
        let copy = open_at(&disk, CHECKPOINT_PATH).unwrap();
        copy.verify().unwrap();
        assert_eq!(contents(&copy), expected, "seed {seed}");
        // The checkpoint is an ordinary database, and writes to it do not affect the source.
        let mut branch =
            History { commits: history.commits[..count].to_vec(), ..History::default() };
        run_workload(&copy, &mut random, &mut branch, 100).unwrap();
        copy.compact().unwrap();
        assert_eq!(contents(&copy), branch.state_after(branch.commits.len()));
        assert_eq!(contents(&db), history.state_after(history.commits.len()));
        drop(db);
        let db = open(&disk, &tiny_options()).unwrap();
        db.verify().unwrap();
        assert_eq!(contents(&db), history.state_after(history.commits.len()));
    }
}

#[test]
fn acknowledged_checkpoint_survives_a_power_cut() {
    for seed in 0..20 {
        let (disk, mut random) = (SimDisk::new(seed), Random::new(seed));
        let (db, history) = create_filled_db(&disk, &mut random);
        db.checkpoint(CHECKPOINT_PATH).unwrap();
        for model in [LossModel::DropAll, LossModel::NamesOnly, LossModel::Random] {
            let image = disk.after_power_cut(seed, model);
            let recovered = contents(&open_at(&image, CHECKPOINT_PATH).unwrap());
            check_prefix("checkpoint", &recovered, &history, history.commits.len());
            let recovered = contents(&open(&image, &tiny_options()).unwrap());
            check_prefix("source", &recovered, &history, history.commits.len());
        }
    }
}

/// Asserts that the checkpoint on `disk` either contains every commit in `history`, or fails to
/// open and was never acknowledged. Returns true if it opens.
fn check_complete_or_absent(
    context: &str,
    disk: &SimDisk,
    history: &History,
    is_acknowledged: bool,
) -> bool {
    let mut must_exist = tiny_options();
    must_exist.create_if_missing = false;
    let environment = Environment::manual(Arc::new(disk.clone()));
    match Db::open_in(environment, CHECKPOINT_PATH, must_exist) {
        Ok(copy) => {
            check_prefix(context, &contents(&copy), history, history.commits.len());
            true
        }
        Err(Error::NotADatabase { .. }) => {
            assert!(!is_acknowledged, "{context}: the acknowledged checkpoint is missing");
            false
        }
        Err(other) => panic!("{context}: {other}"),
    }
}

#[test]
#[ignore = "ci"]
fn interrupted_checkpoint_is_complete_or_fails_to_open() {
    // Inject a power cut, and then an error, at every I/O call of a checkpoint. An interrupted
    // checkpoint must either be complete or fail to open, and the source must be unaffected.
    let io_count = |disk: &SimDisk| disk.io_count();
    let (mut complete, mut absent, mut failed) = (0, 0, 0);
    for seed in 0..3 {
        let io_range = {
            let (disk, mut random) = (SimDisk::new(seed), Random::new(seed));
            let (db, _) = create_filled_db(&disk, &mut random);
            let first_io = io_count(&disk);
            db.checkpoint(CHECKPOINT_PATH).unwrap();
            (first_io, io_count(&disk))
        };
        for io_index in io_range.0..io_range.1 {
            let (disk, mut random) = (SimDisk::new(seed), Random::new(seed));
            let (db, history) = create_filled_db(&disk, &mut random);
            disk.cut_power_at(io_index);
            let result = db.checkpoint(CHECKPOINT_PATH);
            drop(db);
            for image in [
                disk.after_power_cut(seed, LossModel::Random),
                disk.after_power_cut(io_index, LossModel::KeepPrefix),
            ] {
                let db = open(&image, &tiny_options()).unwrap();
                check_prefix("source", &contents(&db), &history, history.synced);
                let context = format!("seed {seed}, power cut at call {io_index}");
                if check_complete_or_absent(&context, &image, &history, result.is_ok()) {
                    complete += 1;
                } else {
                    absent += 1;
                }
            }
        }
        for io_index in io_range.0..io_range.1 {
            let (disk, mut random) = (SimDisk::new(seed), Random::new(seed));
            let (db, history) = create_filled_db(&disk, &mut random);
            // The last argument of `fail_at` is `once`: if false, the fault repeats.
            disk.fail_at(io_index, libc::ENOSPC, true);
            let result = db.checkpoint(CHECKPOINT_PATH);
            if result.is_err() {
                failed += 1;
            }
            disk.clear_faults();
            assert_eq!(contents(&db), history.state_after(history.commits.len()));
            let context = format!("seed {seed}, error at call {io_index}");
            check_complete_or_absent(&context, &disk, &history, result.is_ok());
        }
    }
    assert!(
        complete > 0 && absent > 100 && failed > 50,
        "too little coverage: {complete} complete, {absent} absent, {failed} failed"
    );
}

#[test]
fn failed_checkpoint_can_be_retried_in_the_same_directory() {
    let (disk, mut random) = (SimDisk::new(3), Random::new(3));
    let (db, history) = create_filled_db(&disk, &mut random);
    db.flush().unwrap();
    disk.fail_matching(|call, _| call == Call::Link, libc::EMLINK, true);
    assert!(matches!(db.checkpoint(CHECKPOINT_PATH), Err(Error::Io { operation: "link", .. })));
    db.checkpoint(CHECKPOINT_PATH).unwrap();
    check_prefix(
        "checkpoint",
        &contents(&open_at(&disk, CHECKPOINT_PATH).unwrap()),
        &history,
        history.commits.len(),
    );
    let result = db.checkpoint(CHECKPOINT_PATH);
    assert!(matches!(result, Err(Error::InvalidOption { option: "directory", .. })));
}

#[test]
fn checkpoint_on_a_full_disk_uses_the_reserve_or_fails_cleanly() {
    let disk = SimDisk::new(1);
    disk.set_free_bytes(Some(4 << 20));
    let db = open(&disk, &Options::default()).unwrap();
    let put = |number| db.put(&key(number), &value(number, 2000));
    let error = (0..).find_map(|number| put(number).err()).unwrap();
    assert!(matches!(error, Error::NoSpace { .. }), "{error}");
    db.delete(&key(0)).unwrap();
    assert!(!db.health().accepts_writes());
    db.checkpoint(CHECKPOINT_PATH).unwrap();
    let environment = Environment::manual(Arc::new(disk.clone()));
    let copy = Db::open_read_only_in(environment, CHECKPOINT_PATH, Options::default()).unwrap();
    assert!(contents(&copy) == contents(&db));

    db.delete(&key(1)).unwrap();
    disk.fail_matching(|call, _| call == Call::Write, libc::ENOSPC, false);
    assert!(matches!(db.checkpoint("/second"), Err(Error::NoSpace { .. })));
    assert!(disk.list(Path::new("/second")).unwrap().is_empty());
}

#[test]
fn checkpoint_under_load_is_a_commit_prefix_and_links_tables() {
    let directory = tempfile::tempdir().unwrap();
    let options = || {
        let mut options = Options::default();
        options.memory_limit = 16 << 20;
        options
    };
    let (source_path, checkpoint_path) =
        (directory.path().join("db"), directory.path().join("copy"));
    let db = Db::open(&source_path, options()).unwrap();
    let (acknowledged, stop) = (AtomicU64::new(0), AtomicBool::new(false));
    let key = |number: u64| number.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_be_bytes();
    let (acknowledged_before, sequence) = std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut number = 0u64;
            while !stop.load(Ordering::Relaxed) {
                db.put(&key(number), &[&number.to_be_bytes()[..], &[7; 200]].concat()).unwrap();
                number += 1;
                acknowledged.store(number, Ordering::Release);
            }
        });
        while acknowledged.load(Ordering::Acquire) < 100_000 {
            std::thread::yield_now();
        }
        let acknowledged_before = acknowledged.load(Ordering::Acquire);
        let sequence = db.checkpoint(&checkpoint_path).unwrap();
        stop.store(true, Ordering::Relaxed);
        (acknowledged_before, sequence)
    });
    let copy = Db::open(&checkpoint_path, options()).unwrap();
    copy.verify().unwrap();
    let count = copy.default_keyspace().range(.., &Default::default()).unwrap().count() as u64;
    // Each put uses one sequence number. The checkpoint must contain every put acknowledged before
    // the call, and every put up to the sequence number that it returned.
    assert!(
        acknowledged_before <= sequence && sequence <= count,
        "{acknowledged_before} puts acknowledged, sequence number {sequence}, {count} keys in the \
         checkpoint"
    );
    for number in 0..count {
        assert!(copy.get(&key(number)).unwrap().is_some(), "key {number} of {count} is missing");
    }
    // When the database is idle, every table of a checkpoint is a hard link to a table of the
    // source.
    db.wait_for_compactions().unwrap();
    let idle_checkpoint = directory.path().join("still");
    db.checkpoint(&idle_checkpoint).unwrap();
    let inodes = |path: &Path| -> BTreeSet<u64> {
        let entries = std::fs::read_dir(path).unwrap().map(Result::unwrap);
        let tables = entries.filter(|entry| has_extension(&entry.path(), "sst"));
        tables.map(|table| table.metadata().unwrap().ino()).collect()
    };
    let checkpoint_inodes = inodes(&idle_checkpoint);
    assert!(!checkpoint_inodes.is_empty() && checkpoint_inodes.is_subset(&inodes(&source_path)));
}
