//! Tests the export and ingestion of SST files: against a model, with a crash or an error at every
//! I/O call, with concurrent writers, and with invalid files.

use crate::common::workload::{
    COUNTER_KEY, Commit, History, Map, check_prefix, contents, run_workload,
};
use crate::common::{Random, open, other_options, tiny_options};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use treering_lsm::file::table_reader::TableReader;
use treering_lsm::io::sim::{Call, LossModel, SimDisk};
use treering_lsm::io::{Disk, OpenMode};
use treering_lsm::{
    Db, Durability, Error, IngestOptions, Isolation, KeyspaceOptions, Options, ReadOptions, Result,
    SstFile, SstFileWriter, WriteOptions,
};

const SST_DIRECTORY: &str = "/files";

/// Writes an SST file with the given entries. A value of `None` is a delete.
fn write_sst(disk: &SimDisk, name: &str, entries: &[(&[u8], Option<&[u8]>)]) -> Result<SstFile> {
    let disk: Arc<dyn Disk> = Arc::new(disk.clone());
    disk.create_directory(Path::new(SST_DIRECTORY)).unwrap();
    let path = Path::new(SST_DIRECTORY).join(name);
    let mut writer = SstFileWriter::create_on(&disk, &path, &other_options())?;
    for (key, value) in entries {
        match value {
            Some(value) => writer.put(key, value)?,
            None => writer.delete(key)?,
        }
    }
    writer.finish()
}

fn random_commit(random: &mut Random, number: usize) -> Commit {
    let mut keys: Vec<u64> = (0..1 + random.below(60)).map(|_| random.below(300)).collect();
    keys.sort_unstable();
    keys.dedup();
    let mut commit = Commit::new();
    for key in keys {
        let value = (!random.one_in(5)).then(|| format!("{number}: ingested").into_bytes());
        commit.push((0, format!("key{key:03}").into_bytes(), value));
    }
    commit.push((0, COUNTER_KEY.to_vec(), Some(number.to_string().into_bytes())));
    commit
}

/// A commit that has been written to 1 to 3 SST files and is ready to ingest.
struct PreparedIngest {
    commit: Commit,
    paths: Vec<PathBuf>,
    options: IngestOptions,
}

fn prepare(disk: &SimDisk, random: &mut Random, number: usize) -> PreparedIngest {
    let commit = random_commit(random, number);
    let entries: Vec<_> = commit.iter().map(|(_, k, v)| (&k[..], v.as_deref())).collect();
    let pieces = 1 + random.below(3) as usize;
    let files = entries.chunks(entries.len().div_ceil(pieces)).enumerate();
    let files = files.map(|(piece, entries)| {
        write_sst(disk, &format!("{number}-{piece}-{}", random.clone().next_u64()), entries)
            .unwrap()
            .path
    });
    let mut paths: Vec<PathBuf> = files.collect();
    if random.one_in(2) {
        paths.reverse();
    }
    let mut options = IngestOptions::default();
    (options.copy, options.verify) = (random.one_in(3), random.one_in(2));
    PreparedIngest { commit, paths, options }
}

impl PreparedIngest {
    fn ingest(&self, db: &Db, history: &mut History) -> Result<()> {
        history.commits.push(self.commit.clone());
        db.default_keyspace().ingest(&self.paths, &self.options)?;
        history.acknowledged = history.commits.len();
        history.synced = history.acknowledged;
        Ok(())
    }
}

fn write_and_ingest(
    db: &Db,
    disk: &SimDisk,
    random: &mut Random,
    history: &mut History,
    rounds: usize,
) -> Result<()> {
    for _ in 0..rounds {
        let commits = random.below(12) as usize;
        run_workload(db, random, history, commits)?;
        let prepared = prepare(disk, random, history.commits.len());
        prepared.ingest(db, history)?;
        // The database linked or copied the files, so it no longer needs the originals.
        prepared.paths.iter().for_each(|path| disk.remove(path).unwrap());
    }
    Ok(())
}

fn create_db(seed: u64) -> (SimDisk, Db) {
    let disk = SimDisk::new(seed);
    let db = open(&disk, &tiny_options()).unwrap();
    db.create_keyspace("other", other_options()).unwrap();
    (disk, db)
}

#[test]
fn ingest_behaves_like_an_ordinary_commit() {
    // An ingest is an ordinary commit (guarantee 1 of `db::bulk::ingest`). Checks this across
    // flushes, compactions, snapshots, reopens and checkpoints.
    for seed in 0..24 {
        let (disk, mut db) = create_db(seed);
        let (mut random, mut history) = (Random::new(seed), History::default());
        for round in 0..6 {
            let (snapshot, at_snapshot) = (db.snapshot(), contents(&db));
            write_and_ingest(&db, &disk, &mut random, &mut history, 5).unwrap();
            let expected = history.state_after(history.commits.len());
            assert_eq!(contents(&db), expected, "seed {seed}");
            let keyspace = db.default_keyspace();
            let snapshot_options =
                ReadOptions { snapshot: Some(snapshot), ..ReadOptions::default() };
            for number in (0..300).step_by(7) {
                let key = format!("key{number:03}").into_bytes();
                let (latest_value, snapshot_value) =
                    (keyspace.get(&key), keyspace.get_with(&key, &snapshot_options));
                let value_in = |map: &Map| map.get(&(0, key.clone())).cloned();
                assert_eq!(latest_value.unwrap().map(|value| value.to_vec()), value_in(&expected));
                assert_eq!(
                    snapshot_value.unwrap().map(|value| value.to_vec()),
                    value_in(&at_snapshot),
                    "seed {seed}"
                );
            }
            let backward =
                keyspace.range(.., &snapshot_options).unwrap().rev().map(|e| e.unwrap().0);
            let forward = at_snapshot.keys().filter(|(id, _)| *id == 0).map(|(_, key)| key.clone());
            assert!(backward.eq(forward.rev()), "seed {seed}");
            if round % 2 == 1 {
                drop(snapshot_options);
                db.verify().unwrap();
                drop(db);
                db = open(&disk, &tiny_options()).unwrap();
                assert_eq!(contents(&db), expected, "seed {seed}");
            }
        }
        db.compact().unwrap();
        db.verify().unwrap();
        assert_eq!(contents(&db), history.state_after(history.commits.len()), "seed {seed}");
        db.checkpoint("/copy").unwrap();
        let environment = treering_lsm::Environment::manual(Arc::new(disk.clone()));
        let copy = Db::open_in(environment, "/copy", tiny_options()).unwrap();
        copy.verify().unwrap();
        assert_eq!(contents(&copy), contents(&db));
    }
}

#[test]
#[ignore = "ci"]
fn power_cut_during_ingest_leaves_a_prefix_of_commits() {
    // An acknowledged ingest is durable, and an interrupted one leaves no partial data (guarantees
    // 2 and 4 of `db::bulk::ingest`). If an ingest survives a power cut, so do the buffered writes
    // that preceded it.
    let (mut survived, mut absent) = (0, 0);
    for seed in 0..4 {
        let run = |power_cut_at: Option<u64>| {
            let (disk, db) = create_db(seed);
            let (mut random, mut history) = (Random::new(seed), History::default());
            write_and_ingest(&db, &disk, &mut random, &mut history, 3).unwrap();
            run_workload(&db, &mut random, &mut history, 9).unwrap();
            let prepared = prepare(&disk, &mut random, history.commits.len());
            let first_io = disk.io_count();
            power_cut_at.iter().for_each(|io_index| disk.cut_power_at(*io_index));
            let result = prepared.ingest(&db, &mut history);
            (disk, db, history, first_io, result)
        };
        let (disk, _db, _, first_io, result) = run(None);
        result.unwrap();
        for io_index in first_io..disk.io_count() {
            let (disk, db, history, _, result) = run(Some(io_index));
            drop(db);
            for image in [
                disk.after_power_cut(seed, LossModel::Random),
                disk.after_power_cut(io_index, LossModel::DropAll),
                disk.after_power_cut(io_index, LossModel::NamesOnly),
            ] {
                let db = open(&image, &tiny_options()).unwrap();
                db.verify().unwrap();
                let context = format!("seed {seed} call {io_index}");
                let recovered_commits =
                    check_prefix(&context, &contents(&db), &history, history.synced);
                match recovered_commits == history.commits.len() {
                    true => survived += 1,
                    false => {
                        assert!(result.is_err(), "{context}: an acknowledged ingest was lost");
                        absent += 1;
                    }
                }
                drop(db);
                let tables = |disk: &SimDisk| {
                    let names = disk.list(Path::new("/db")).unwrap();
                    names.into_iter().filter(|name| name.ends_with(".sst")).count()
                };
                let db = open(&image, &tiny_options()).unwrap();
                let live_tables: u64 = ["default", "other"]
                    .iter()
                    .map(|name| {
                        let stats = db.stats();
                        let keyspace = stats.keyspaces.iter().find(|k| k.name == *name);
                        keyspace.map_or(0, |k| k.levels.iter().map(|level| level.files).sum())
                    })
                    .sum();
                assert_eq!(
                    tables(&image) as u64,
                    live_tables,
                    "{context}: an orphaned table file remains"
                );
            }
        }
    }
    assert!(
        survived > 10 && absent > 100,
        "the ingest survived {survived} crashes and was absent after {absent}"
    );
}

#[test]
fn failed_ingest_has_no_effect() {
    let (mut failed, mut poisoned) = (0, 0);
    for code in [libc::ENOSPC, libc::EIO] {
        let run = |fault_at: Option<u64>| {
            let (disk, db) = create_db(1);
            let (mut random, mut history) = (Random::new(1), History::default());
            write_and_ingest(&db, &disk, &mut random, &mut history, 2).unwrap();
            run_workload(&db, &mut random, &mut history, 9).unwrap();
            let prepared = prepare(&disk, &mut random, history.commits.len());
            let first_io = disk.io_count();
            // The last argument of `fail_at` is `once`: if false, the fault repeats.
            fault_at.iter().for_each(|io_index| disk.fail_at(*io_index, code, true));
            let result = prepared.ingest(&db, &mut history);
            (disk, db, history, first_io, result, prepared)
        };
        let (disk, _db, _, first_io, _, _) = run(None);
        for io_index in first_io..disk.io_count() {
            let (disk, db, mut history, _, result, prepared) = run(Some(io_index));
            let actual = contents(&db);
            let state_with_ingest = history.state_after(history.commits.len());
            match result {
                Ok(()) => assert_eq!(actual, state_with_ingest, "call {io_index}"),
                Err(error) => {
                    failed += 1;
                    assert!(!matches!(error, Error::Corruption { .. }), "call {io_index}: {error}");
                    let count = history.commits.len() - 1;
                    assert_eq!(actual, history.state_after(count), "call {io_index}: {error}");
                    disk.clear_faults();
                    if db.health().accepts_writes() || {
                        db.step().ok();
                        db.health().accepts_writes()
                    } {
                        history.commits.pop();
                        prepared.ingest(&db, &mut history).unwrap();
                        assert_eq!(contents(&db), state_with_ingest, "call {io_index}");
                    } else {
                        poisoned += 1;
                        drop(db);
                        let db = open(&disk, &tiny_options()).unwrap();
                        check_prefix("reopened", &contents(&db), &history, count);
                    }
                }
            }
        }
    }
    assert!(failed > 20 && poisoned > 0, "{failed} failed, {poisoned} poisoned");
}

#[test]
fn ingest_is_ordered_correctly_with_memtable_entries() {
    let (disk, db) = create_db(1);
    let keyspace = db.default_keyspace();
    let sst = write_sst(&disk, "a", &[(b"c", Some(b"file")), (b"e", None)]).unwrap();
    let unlogged = WriteOptions { durability: Some(Durability::None) };
    for key in [&b"b"[..], b"c", b"d", b"e", b"f"] {
        keyspace.put_with(key, b"before", &unlogged).unwrap();
    }
    db.delete_range(&b"a"[..]..b"c").unwrap();
    let mut transaction = db.transaction(Isolation::Snapshot);
    transaction.put(keyspace, b"c", b"mine").unwrap();
    let snapshot = db.snapshot();
    let sequence = keyspace.ingest(&[&sst.path], &IngestOptions::default()).unwrap();
    assert_eq!((sequence, db.snapshot().sequence()), (snapshot.sequence() + 1, sequence));
    let rejected = transaction.commit(&WriteOptions::default());
    assert!(matches!(rejected, Err(Error::Conflict { .. })), "{rejected:?}");
    keyspace.put(b"d", b"after").unwrap();
    let scan = |db: &Db| -> Vec<(Vec<u8>, Vec<u8>)> {
        let entries = db.default_keyspace().range(.., &ReadOptions::default()).unwrap();
        entries.map(|entry| entry.map(|(key, value)| (key, value.to_vec())).unwrap()).collect()
    };
    let expected: Vec<(Vec<u8>, Vec<u8>)> = [("c", "file"), ("d", "after"), ("f", "before")]
        .map(|(key, value)| (key.into(), value.into()))
        .to_vec();
    assert_eq!(scan(&db), expected);
    db.delete_range(..).unwrap();
    // Ingest the same file again, after a range delete that covers its first copy. Also ingest it
    // into the other keyspace.
    keyspace.ingest(&[&sst.path], &IngestOptions::default()).unwrap();
    let other = db.keyspace("other").unwrap();
    other.ingest(&[&sst.path], &IngestOptions::default()).unwrap();
    assert_eq!(scan(&db), [(b"c".to_vec(), b"file".to_vec())]);
    assert_eq!(other.get(b"c").unwrap().as_deref(), Some(&b"file"[..]));
    db.compact().unwrap();
    db.verify().unwrap();
    assert_eq!(scan(&db), [(b"c".to_vec(), b"file".to_vec())]);
    assert_eq!(db.stats().ingested_files, 3);
}

#[test]
fn export_contains_exactly_the_snapshot_range() {
    let mut max_files = 0;
    for seed in 0..12 {
        let (disk, db) = create_db(seed);
        let (mut random, mut history) = (Random::new(seed), History::default());
        run_workload(&db, &mut random, &mut history, 400).unwrap();
        let snapshot = db.snapshot();
        let at_snapshot = contents(&db);
        db.delete_range(&b"key100"[..]..b"key200").unwrap();
        run_workload(&db, &mut random, &mut history, 40).unwrap();
        let keyspace = db.keyspace("other").unwrap();
        let options = ReadOptions { snapshot: Some(snapshot), ..ReadOptions::default() };
        let files = keyspace.export(&b"key050"[..]..b"key250", SST_DIRECTORY, &options).unwrap();
        max_files = max_files.max(files.len());
        assert!(files.windows(2).all(|pair| pair[0].largest < pair[1].smallest));
        let target = SimDisk::new(seed);
        target.create_directory(Path::new("/in")).unwrap();
        let paths: Vec<PathBuf> =
            files.iter().map(|file| copy_to_disk(&disk, &target, &file.path)).collect();
        let target_db = open(&target, &tiny_options()).unwrap();
        target_db.default_keyspace().ingest(&paths, &IngestOptions::default()).unwrap();
        target_db.verify().unwrap();
        let expected = at_snapshot.iter().filter(|((id, key), _)| {
            *id == 1 && key[..] >= b"key050"[..] && key[..] < b"key250"[..]
        });
        let expected: Map = expected.map(|((_, k), v)| ((0, k.clone()), v.clone())).collect();
        assert_eq!(contents(&target_db), expected, "seed {seed}");
        assert_eq!(files.iter().map(|file| file.entries).sum::<u64>(), expected.len() as u64);
    }
    assert!(max_files > 1, "no export produced more than one file");
}

/// Copies a file into the directory `/in` on another disk and returns its new path.
fn copy_to_disk(from: &SimDisk, to: &SimDisk, path: &Path) -> PathBuf {
    let source = from.open(path, OpenMode::READ).unwrap();
    let mut bytes = vec![0; source.size().unwrap() as usize];
    treering_lsm::io::read_full(&*source, 0, &mut bytes).unwrap();
    let copy = Path::new("/in").join(path.file_name().unwrap());
    let target = to.open(&copy, OpenMode::CREATE).unwrap();
    treering_lsm::io::write_full(&*target, 0, &bytes, false).unwrap();
    copy
}

#[test]
fn export_name_collision_keeps_existing_files() {
    let (disk, db) = create_db(1);
    for number in 0..3000u32 {
        db.put(&number.to_be_bytes(), &[7; 100]).unwrap();
    }
    let existing = write_sst(&disk, "000003.sst", &[(b"mine", Some(b"1"))]).unwrap();
    let rejected = db.default_keyspace().export(.., SST_DIRECTORY, &ReadOptions::default());
    let Err(rejected @ Error::InvalidOption { option: "directory", .. }) = rejected else {
        panic!("{rejected:?}")
    };
    assert!(rejected.to_string().contains("/files already contains \"000003.sst\""), "{rejected}");
    assert_eq!(disk.list(Path::new(SST_DIRECTORY)).unwrap(), ["000003.sst"]);
    db.default_keyspace().ingest(&[existing.path], &IngestOptions::default()).unwrap();
}

#[test]
fn invalid_files_are_rejected_without_effect() {
    let (disk, db) = create_db(1);
    let keyspace = db.default_keyspace();
    db.put(b"a", b"1").unwrap();
    db.flush().unwrap();
    let ingest_error = |paths: &[&Path]| {
        let error = keyspace.ingest(paths, &IngestOptions::default()).unwrap_err();
        assert_eq!(contents(&db).len(), 1);
        assert!(db.health().accepts_writes());
        error
    };
    let one = write_sst(&disk, "one", &[(b"b", Some(b"1")), (b"d", Some(b"1"))]).unwrap().path;
    let two = write_sst(&disk, "two", &[(b"d", Some(b"2"))]).unwrap().path;
    let overlap = ingest_error(&[&one, &two]).to_string();
    assert!(overlap.contains("/files/one and /files/two overlap"), "{overlap}");
    assert!(matches!(ingest_error(&[&one, &one]), Error::InvalidOption { option: "files", .. }));
    assert!(matches!(
        ingest_error(&[Path::new("/files/three")]),
        Error::Io { operation: "open", .. }
    ));
    let db_table = disk.list(Path::new("/db")).unwrap();
    let db_table = db_table.iter().find(|name| name.ends_with(".sst")).unwrap();
    let db_table_error = ingest_error(&[&Path::new("/db").join(db_table)]).to_string();
    assert!(
        db_table_error.contains("is a table file from a database directory"),
        "{db_table_error}"
    );
    let names = disk.list(Path::new("/db")).unwrap();
    let size = disk.open(&two, OpenMode::READ).unwrap().size().unwrap();
    for bit in (0..size * 8).step_by(101) {
        disk.flip_bit(&two, bit).unwrap();
        // A flipped bit counts as corruption even in padding.
        let error = ingest_error(&[&two]);
        // If the magic number is corrupt, the file cannot be recognized as an SST file.
        let has_magic = !(size - 64..size - 56).contains(&(bit / 8));
        let is_expected_error = match error {
            Error::Corruption { .. } | Error::NewerFormat { .. } => has_magic,
            Error::InvalidOption { option: "files", .. } => !has_magic,
            _ => false,
        };
        assert!(is_expected_error, "bit {bit}: {error}");
        disk.flip_bit(&two, bit).unwrap();
    }
    assert_eq!(
        disk.list(Path::new("/db")).unwrap(),
        names,
        "a failed ingest left a file in the database directory"
    );
    keyspace.ingest(&[&two], &IngestOptions::default()).unwrap();
    assert_eq!(
        keyspace.ingest(&[&one][..0], &IngestOptions::default()).unwrap(),
        db.snapshot().sequence()
    );
}

#[test]
fn non_sst_file_is_not_reported_as_corrupt() {
    // A corruption error would mislead a user who passed the wrong file into restoring it.
    let (disk, db) = create_db(1);
    db.put(b"a", b"1").unwrap();
    disk.create_directory(Path::new(SST_DIRECTORY)).unwrap();
    let names = disk.list(Path::new("/db")).unwrap();
    let manifest = names.iter().find(|name| name.starts_with("MANIFEST")).unwrap();
    let text = Path::new(SST_DIRECTORY).join("notes.txt");
    let target = disk.open(&text, OpenMode::CREATE).unwrap();
    treering_lsm::io::write_full(&*target, 0, &[b'x'; 1000], false).unwrap();
    let empty = Path::new(SST_DIRECTORY).join("empty");
    disk.open(&empty, OpenMode::CREATE).unwrap();
    for path in [text, empty, Path::new("/db").join(manifest)] {
        let rejected = db.default_keyspace().ingest(&[&path], &IngestOptions::default());
        let Err(rejected @ Error::InvalidOption { option: "files", .. }) = rejected else {
            panic!("{}: {rejected:?}", path.display())
        };
        assert!(rejected.to_string().contains("is not an SST file"), "{rejected}");
    }
}

#[test]
fn compacted_database_table_is_rejected() {
    // Range tombstones are stored in the manifest, not in tables. Ingesting a database's table
    // would therefore resurrect deleted keys.
    let (disk, db) = create_db(1);
    for key in [b"a", b"b", b"c"] {
        db.put(key, b"1").unwrap();
    }
    db.compact().unwrap();
    db.default_keyspace().delete_range(&b"b"[..]..&b"c"[..]).unwrap();
    db.flush().unwrap();
    let names = disk.list(Path::new("/db")).unwrap();
    let table = names.iter().find(|name| name.ends_with(".sst")).unwrap();
    let table = Path::new("/db").join(table);
    let shared_disk: Arc<dyn Disk> = Arc::new(disk.clone());
    assert_eq!(TableReader::info_from_file(&shared_disk, &table).unwrap().sequence_max, 0);
    let other = SimDisk::new(2);
    let target_db = open(&other, &tiny_options()).unwrap();
    other.create_directory(Path::new("/in")).unwrap();
    let copy = copy_to_disk(&disk, &other, &table);
    let rejected = target_db.default_keyspace().ingest(&[copy], &IngestOptions::default());
    let rejected = rejected.expect_err("ingesting a database's table must fail").to_string();
    assert!(rejected.contains("is a table file from a database directory"), "{rejected}");
    let files = db.default_keyspace().export(.., "/out", &ReadOptions::default()).unwrap();
    let copy = copy_to_disk(&disk, &other, &files[0].path);
    target_db.default_keyspace().ingest(&[copy], &IngestOptions::default()).unwrap();
    assert_eq!(contents(&target_db), contents(&db));
}

#[test]
fn sst_writer_rejects_invalid_input() {
    let disk = SimDisk::new(1);
    let write_error = |entries: &[(&[u8], Option<&[u8]>)]| {
        let error = write_sst(&disk, "bad", entries).unwrap_err();
        assert_eq!(disk.list(Path::new(SST_DIRECTORY)).unwrap(), [""; 0], "{error}");
        error
    };
    let unsorted = write_error(&[(b"b", Some(b"1")), (b"a", None)]).to_string();
    assert!(unsorted.contains("b\"a\" does not come after b\"b\""), "{unsorted}");
    assert!(matches!(
        write_error(&[(b"b", None), (b"b", None)]),
        Error::InvalidOption { option: "key", .. }
    ));
    assert!(matches!(write_error(&[(b"", None)]), Error::KeyTooLarge { .. }));
    let long = vec![1; treering_lsm::limits::KEY_BYTES_MAX + 1];
    assert!(matches!(write_error(&[(&long, None)]), Error::KeyTooLarge { .. }));
    assert!(matches!(write_error(&[]), Error::InvalidOption { option: "table", .. }));
    let disk: Arc<dyn Disk> = Arc::new(disk);
    let mut invalid_options = KeyspaceOptions::default();
    invalid_options.block_bytes = 0;
    let write_error = SstFileWriter::create_on(&disk, Path::new("/files/x"), &invalid_options);
    assert!(matches!(write_error, Err(Error::InvalidOption { .. })));
}

#[test]
fn ingest_copies_when_hard_link_fails() {
    let (disk, db) = create_db(1);
    let sst = write_sst(&disk, "a", &[(b"c", Some(b"1"))]).unwrap();
    disk.fail_matching(|call, _| call == Call::Link, libc::EXDEV, true);
    db.default_keyspace().ingest(&[&sst.path], &IngestOptions::default()).unwrap();
    assert_eq!(disk.fault_count(), 1);
    // The database has its own copy, so overwriting the source file must not affect it.
    let source_file = disk.open(&sst.path, OpenMode { write: true, ..OpenMode::READ }).unwrap();
    treering_lsm::io::write_full(&*source_file, 0, &[0; 100], false).unwrap();
    db.verify().unwrap();
    assert_eq!(db.get(b"c").unwrap().as_deref(), Some(&b"1"[..]));
}

#[test]
#[ignore = "ci"]
fn snapshots_see_a_prefix_of_concurrent_writes_and_ingests() {
    // Readers see a prefix of the commit order (guarantee 1 of `db::bulk::ingest`). The writer and
    // the ingester each store the other's last completed commit in their values, so a reader can
    // check the order.
    let directory = tempfile::tempdir().unwrap();
    let mut options = tiny_options();
    options.memory_limit = 8 << 20;
    let db = Db::open(directory.path().join("db"), options).unwrap();
    let number = |db: &Db, key: &[u8], options: &ReadOptions| {
        let value = db.default_keyspace().get_with(key, options).unwrap();
        value.map_or(0, |value| u64::from_be_bytes(value[..8].try_into().unwrap()))
    };
    let (written, ingested, is_done) =
        (AtomicU64::new(0), AtomicU64::new(0), AtomicBool::new(false));
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for n in 1u64.. {
                if is_done.load(Ordering::Relaxed) {
                    return;
                }
                let other_progress = ingested.load(Ordering::SeqCst);
                // "b" is inside the key range of the ingested files, and "m" is outside it.
                let key = if n % 2 == 0 { &b"m"[..] } else { b"b" };
                let value =
                    [&n.to_be_bytes()[..], &other_progress.to_be_bytes(), &[0; 80]].concat();
                db.put(key, &value).unwrap();
                written.store(n, Ordering::SeqCst);
            }
        });
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                let snapshot = db.snapshot();
                let at = ReadOptions { snapshot: Some(snapshot), ..ReadOptions::default() };
                let value = |key: &[u8]| {
                    let value = db.default_keyspace().get_with(key, &at).unwrap();
                    let word = |value: &[u8], at: usize| {
                        u64::from_be_bytes(value[at..at + 8].try_into().unwrap())
                    };
                    value.map_or((0, 0), |value| (word(&value, 0), word(&value, 8)))
                };
                // Each is (the number of its commit, the other thread's last completed commit).
                let (b, m, file_start, file_end) =
                    (value(b"b"), value(b"m"), value(b"a"), value(b"c"));
                assert_eq!(file_start, file_end, "an ingest is partially visible");
                assert!(
                    b.0.max(m.0) >= file_start.1,
                    "an ingest is visible without an earlier write"
                );
                assert!(
                    file_start.0 >= b.1.max(m.1),
                    "a write is visible without an earlier ingest"
                );
                assert!(b.0.abs_diff(m.0) <= 1, "a write is visible without the previous write");
            }
        });
        for n in 1..=60u64 {
            let other_progress = written.load(Ordering::SeqCst);
            let path = directory.path().join(format!("{n}.sst"));
            let mut writer = SstFileWriter::create(&path, &other_options()).unwrap();
            let value = [&n.to_be_bytes()[..], &other_progress.to_be_bytes()].concat();
            writer.put(b"a", &value).unwrap();
            writer.put(b"c", &value).unwrap();
            writer.finish().unwrap();
            db.default_keyspace().ingest(&[path], &IngestOptions::default()).unwrap();
            ingested.store(n, Ordering::SeqCst);
            if n % 10 == 0 {
                db.compact().unwrap();
            }
        }
        is_done.store(true, Ordering::Relaxed);
    });
    assert_eq!(number(&db, b"a", &ReadOptions::default()), 60);
    db.verify().unwrap();
    db.close().unwrap();
    let db = Db::open(directory.path().join("db"), Options::default()).unwrap();
    assert_eq!(number(&db, b"c", &ReadOptions::default()), 60);
}

#[test]
fn ingest_resolves_symbolic_links() {
    // The database must link or copy the target file, not the symbolic link.
    let directory = tempfile::tempdir().unwrap();
    let (path, link) = (directory.path().join("a.sst"), directory.path().join("link.sst"));
    let mut writer = SstFileWriter::create(&path, &KeyspaceOptions::default()).unwrap();
    writer.put(b"a", b"1").unwrap();
    writer.finish().unwrap();
    std::os::unix::fs::symlink(&path, &link).unwrap();
    let db = Db::open(directory.path().join("db"), Options::default()).unwrap();
    db.default_keyspace().ingest(&[&link], &IngestOptions::default()).unwrap();
    std::fs::remove_file(&path).unwrap();
    std::fs::remove_file(&link).unwrap();
    db.close().unwrap();
    let db = Db::open(directory.path().join("db"), Options::default()).unwrap();
    db.verify().unwrap();
    assert_eq!(db.get(b"a").unwrap().as_deref(), Some(&b"1"[..]));
}

#[test]
fn ingest_flushes_memtable_range_deletes_first() {
    // A compaction of the ingested files marks all older range tombstones as applied to its output.
    // A range tombstone that was still in a memtable would then never be applied.
    let (disk, db) = create_db(1);
    let keyspace = db.default_keyspace();
    db.put(b"old", b"1").unwrap();
    db.flush().unwrap();
    db.delete_range(&b"o"[..]..b"p").unwrap();
    assert_eq!(db.stats().keyspaces[0].range_deletes, 0);
    let sst = write_sst(&disk, "a", &[(b"z", Some(b"1"))]).unwrap();
    keyspace.ingest(&[sst.path], &IngestOptions::default()).unwrap();
    assert_eq!(db.stats().keyspaces[0].range_deletes, 1);
    let mut large_batch = treering_lsm::WriteBatch::new();
    db.delete_range(&b"q"[..]..b"r").unwrap();
    for number in 0..400u32 {
        large_batch.put(keyspace, &number.to_be_bytes(), &[1; 100]).unwrap();
    }
    let flushes = db.stats().flush_count;
    db.write(&large_batch, &WriteOptions::default()).unwrap();
    assert!(
        db.stats().flush_count > flushes,
        "the large batch must first flush the memtable's range tombstone"
    );
    db.compact().unwrap();
    assert!(db.get(b"old").unwrap().is_none());
}

#[test]
fn sst_writer_can_move_between_threads() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("moved.sst");
    let mut writer = SstFileWriter::create(&path, &KeyspaceOptions::default()).unwrap();
    // Write enough data to have writes in flight when the writer moves.
    let put = |writer: &mut SstFileWriter, numbers: std::ops::Range<u32>| {
        let mut random = Random::new(u64::from(numbers.start));
        for n in numbers {
            let value: Vec<u8> = (0..1024).map(|_| random.below(256) as u8).collect();
            writer.put(&n.to_be_bytes(), &value).unwrap();
        }
    };
    put(&mut writer, 0..2000);
    let writer_thread = std::thread::spawn(move || {
        put(&mut writer, 2000..4000);
        writer.finish().unwrap();
    });
    writer_thread.join().unwrap();
    assert!(std::fs::metadata(&path).unwrap().len() > 4_000_000);
}
