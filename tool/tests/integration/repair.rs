//! Tests of the `repair` command. They delete or corrupt `CURRENT`, the manifest, tables or the
//! WAL, repair the database, and compare its contents with a model.

use crate::common::{
    self, Fixture, Model, files, flip_bit, is_manifest, options, run, run_failing,
};
use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use treering_lsm::base::key::{FileNumber, KeyspaceId, Kind, Tag};
use treering_lsm::file::manifest::walk;
use treering_lsm::file::name;
use treering_lsm::file::table_writer::{TableSpec, TableWriter};
use treering_lsm::format::edit::VersionEdit;
use treering_lsm::io::Disk;
use treering_lsm::io::posix::PosixDisk;
use treering_lsm::{
    Compression, Db, Durability, Environment, Error, FilterPolicy, FormatVersion, IngestOptions,
    Options, SstFileWriter, WriteBatch, WriteOptions,
};

/// Returns the seeds to run: `TREERING_SEEDS` of them if that variable is set, or else
/// `default_count`.
fn seeds(default_count: u64) -> std::ops::RangeInclusive<u64> {
    let from_env = std::env::var("TREERING_SEEDS").ok().and_then(|text| text.parse().ok());
    1..=from_env.unwrap_or(default_count)
}

/// Returns `model` with the keyspace names that repair assigns when no manifest survives.
fn with_recovered_names(model: &Model) -> Model {
    let name = |name: &String| {
        if name == "default" { name.clone() } else { "recovered-1".to_owned() }
    };
    model.iter().map(|(old, map)| (name(old), map.clone())).collect()
}

fn repair(fixture: &Fixture) -> String {
    let path = fixture.path();
    let path = path.to_str().unwrap();
    let names = || files(Path::new(path), |_| true);
    let initial_names = names();
    let plan = run(0, &["repair", path, "--dry-run"]);
    assert!(plan.contains("nothing was changed"), "{plan}");
    assert_eq!(names(), initial_names, "the dry run added or removed files");
    let stdout = run(0, &["repair", path]);
    run(0, &["check", path]);
    stdout
}

/// Removes the mirror, and returns the path of the manifest.
fn manifest_without_mirror(fixture: &Fixture) -> std::path::PathBuf {
    let mirrors = fixture.files(|name| name.starts_with("MIRROR"));
    mirrors.iter().for_each(|path| fs::remove_file(path).unwrap());
    fixture.files(is_manifest).pop().unwrap()
}

#[test]
fn repair_keeps_the_format_version_of_any_intact_manifest_header() {
    for version in [FormatVersion::V3, FormatVersion::V4] {
        // No manifest bytes, only its header, and all of them.
        for (kept_bytes, expected) in [(0, 3), (32, version.number()), (1 << 20, version.number())]
        {
            let (fixture, mut options) = (Fixture::new(1), options());
            options.format_version = Some(version);
            Db::open(fixture.path(), options).unwrap().put(b"oak", b"600 years").unwrap();
            fs::remove_file(fixture.path().join("CURRENT")).unwrap();
            let manifest = manifest_without_mirror(&fixture);
            let mut bytes = fs::read(&manifest).unwrap();
            bytes.truncate(kept_bytes);
            fs::write(manifest, bytes).unwrap();
            assert_eq!(repair(&fixture).contains("gets version 3"), kept_bytes == 0);
            let path = fixture.path().display().to_string();
            for command in ["manifest", "stats"] {
                assert!(run(0, &[command, &path]).contains(&format!("format version {expected}")));
                let json = run(0, &[command, &path, "--json"]);
                assert!(json.contains(&format!("\"format_version\":{expected}")), "{json}");
            }
            assert_eq!(fixture.open().format_version().number(), expected);
        }
    }
}

#[test]
#[ignore = "ci"]
fn data_survives_loss_of_current_and_manifest() {
    // The data in intact tables and in the WAL must survive the loss of the metadata files.
    for seed in seeds(2) {
        for (lose_current, lose_manifest) in [(true, false), (false, true), (true, true)] {
            let fixture = Fixture::with_data(seed);
            let current = fixture.path().join("CURRENT");
            if lose_current {
                fs::remove_file(&current).unwrap();
            }
            if lose_manifest {
                fixture.files(is_manifest).iter().for_each(|path| fs::remove_file(path).unwrap());
            }
            repair(&fixture);
            let expected = if lose_manifest {
                with_recovered_names(&fixture.model)
            } else {
                fixture.model.clone()
            };
            assert!(fixture.contents() == expected, "seed {seed}, {lose_current} {lose_manifest}");
            assert!(fixture.contents() == expected, "the contents differ after a second open");
        }
    }
}

#[test]
fn large_batch_table_is_set_aside_without_a_manifest() {
    // A batch that bypasses the memtable has its sequence number only in the manifest. If that is
    // lost, older values must not silently shadow the batch.
    let fixture = Fixture::new(13);
    let db = open_manual(&fixture.path());
    db.put(b"k", b"old").unwrap();
    db.put(b"gone", b"old").unwrap();
    db.flush().unwrap();
    let mut batch = WriteBatch::new();
    batch.put(db.default_keyspace(), b"k", b"new").unwrap();
    batch.delete(db.default_keyspace(), b"gone").unwrap();
    for number in 0..100u8 {
        batch.put(db.default_keyspace(), &[b'm', number], &[7; 400]).unwrap();
    }
    db.write(&batch, &WriteOptions::default()).unwrap();
    db.close().unwrap();
    fixture
        .files(|name| name == "CURRENT" || is_manifest(name))
        .iter()
        .for_each(|path| fs::remove_file(path).unwrap());
    let stdout = repair(&fixture);
    assert!(stdout.contains("ingest it again"), "{stdout}");
    let db = open_manual(&fixture.path());
    let lost_tables = files(&fixture.path().join("lost-1"), |name| name.ends_with(".sst"));
    db.default_keyspace().ingest(&lost_tables, &IngestOptions::default()).unwrap();
    assert_eq!(db.get(b"k").unwrap().as_deref(), Some(&b"new"[..]));
    assert!(db.get(b"gone").unwrap().is_none() && db.get(b"m\x05").unwrap().is_some());
    db.close().unwrap();
}

/// Copies an open database without its manifest, as after a kill, and opens the repaired copy.
fn repaired_without_manifest(fixture: &Fixture, live_path: &Path) -> Db {
    fs::create_dir(fixture.path()).unwrap();
    for path in files(live_path, |name| name != "LOCK" && !is_manifest(name)) {
        fs::copy(&path, fixture.path().join(path.file_name().unwrap())).unwrap();
    }
    repair(fixture);
    Db::open(fixture.path(), large_l0_options()).unwrap()
}

fn bulk_load(db: &Db, keys: &[&str]) {
    let entries: Vec<_> = keys.iter().map(|key| (key.as_bytes(), &b"loaded"[..])).collect();
    assert!(db.default_keyspace().bulk_load(&entries, &WriteBatch::new(), || Ok(())).unwrap());
}

#[test]
fn loaded_tables_keep_their_order_without_a_manifest() {
    let fixture = Fixture::new(19);
    let live_path = fixture.directory.path().join("busy");
    let db = open_manual(&live_path);
    db.put_with(b"a", b"old", &WriteOptions { durability: Some(Durability::None) }).unwrap();
    // Enough for a second level, above the old value.
    (0..10_000).for_each(|number| db.put(format!("x{number}").as_bytes(), b"").unwrap());
    db.compact().unwrap();
    bulk_load(&db, &["a", "b", "c"]);
    db.put(b"b", b"new").unwrap();
    db.flush().unwrap();
    let db = repaired_without_manifest(&fixture, &live_path);
    for (key, value) in [("a", "loaded"), ("b", "new"), ("c", "loaded")] {
        assert_eq!(db.get(key.as_bytes()).unwrap().unwrap()[..], *value.as_bytes(), "{key}");
    }
}

#[test]
fn unfinished_load_is_set_aside_if_the_manifest_is_intact() {
    let fixture = Fixture::new(21);
    let live_path = fixture.directory.path().join("busy");
    let db = open_manual(&live_path);
    db.put(b"a", b"1").unwrap();
    db.flush().unwrap();
    fs::create_dir(fixture.path()).unwrap();
    let kill = || {
        for path in files(&live_path, |name| name != "LOCK" && name != "CURRENT") {
            fs::copy(&path, fixture.path().join(path.file_name().unwrap())).unwrap();
        }
        Ok(())
    };
    assert!(db.default_keyspace().bulk_load(&[(b"b", b"2")], &WriteBatch::new(), kill).unwrap());
    repair(&fixture);
    let db = Db::open(fixture.path(), large_l0_options()).unwrap();
    assert_eq!([b"a", b"b"].map(|key| db.get(key).unwrap().is_some()), [true, false]);
}

#[test]
fn wal_records_older_than_a_compacted_load_are_replayed() {
    let fixture = Fixture::new(20);
    let live_path = fixture.directory.path().join("busy");
    let mut options = Options::default();
    options.write_buffer_bytes = Some(1 << 20);
    options.default_keyspace.level0_tables = 1;
    let environment = Environment::manual(Arc::new(PosixDisk::new()));
    let db = Db::open_in(environment, &live_path, options).unwrap();
    // The snapshot keeps the compaction from resetting the sequence numbers.
    let _snapshot = db.snapshot();
    for _ in 0..4 {
        [b"a", b"c"].repeat(8).into_iter().for_each(|key| db.put(key, &[7; 10_000]).unwrap());
        db.flush().unwrap();
    }
    let keys: Vec<_> = (0..85).map(|number| format!("x{number}")).collect();
    keys.iter().for_each(|key| db.put(key.as_bytes(), &[7; 10_000]).unwrap());
    bulk_load(&db, &["b"]);
    while db.step().unwrap() {}
    // This needs a new memtable, and with it a new WAL segment.
    db.put(b"z", &[7; 250_000]).unwrap();
    db.sync_wal().unwrap();
    assert_eq!((db.stats().flush_count, db.stats().compaction_count), (4, 1));
    assert_eq!(
        db.default_keyspace().level_summary().levels.iter().map(|it| it.tables).sum::<u64>(),
        1
    );
    let db = repaired_without_manifest(&fixture, &live_path);
    assert!(keys.iter().all(|key| db.get(key.as_bytes()).unwrap().is_some()));
}

#[test]
fn wal_records_older_than_an_ingest_are_replayed() {
    // The sequence number of an ingested table does not imply that earlier WAL records are flushed.
    let fixture = Fixture::new(18);
    let file = fixture.directory.path().join("made.sst");
    let mut writer = SstFileWriter::create(&file, &common::keyspace_options()).unwrap();
    writer.put(b"m", b"ingested").unwrap();
    writer.finish().unwrap();
    let live_path = fixture.directory.path().join("busy");
    let db = open_manual(&live_path);
    db.put(b"before", b"1").unwrap();
    db.default_keyspace().ingest(&[&file], &IngestOptions::default()).unwrap();
    db.default_keyspace().put_with(b"later", b"1", &WriteOptions::sync()).unwrap();
    db.create_keyspace("damaged", common::keyspace_options()).unwrap();
    // Simulate a kill by copying the open database.
    fs::create_dir(fixture.path()).unwrap();
    for path in files(&live_path, |name| name != "LOCK") {
        fs::copy(&path, fixture.path().join(path.file_name().unwrap())).unwrap();
    }
    drop(db);
    let manifest = manifest_without_mirror(&fixture);
    let bytes = fs::read(&manifest).unwrap();
    let offset = bytes.windows(7).position(|window| window == b"damaged").unwrap();
    flip_bit(&manifest, offset as u64);
    repair(&fixture);
    let db = Db::open(fixture.path(), large_l0_options()).unwrap();
    for key in [&b"before"[..], b"m", b"later"] {
        assert!(db.get(key).unwrap().is_some(), "{}", key.escape_ascii());
    }
    db.close().unwrap();
}

#[test]
fn filter_prefix_option_is_inferred_from_tables() {
    // Keyspace options that are recorded in the tables survive the loss of the manifest.
    let fixture = Fixture::new(14);
    let mut options = large_l0_options();
    options.default_keyspace.prefix_bytes = Some(3);
    let db = Db::open(fixture.path(), options).unwrap();
    db.put(b"key1", b"1").unwrap();
    db.flush().unwrap();
    db.close().unwrap();
    fixture
        .files(|name| name == "CURRENT" || is_manifest(name))
        .iter()
        .for_each(|path| fs::remove_file(path).unwrap());
    repair(&fixture);
    let db = fixture.open();
    db.put(b"key2", b"1").unwrap();
    db.flush().unwrap();
    db.close().unwrap();
    let newest = fixture.files(|name| name.ends_with(".sst")).pop().unwrap();
    let stdout = run(0, &["table", newest.to_str().unwrap()]);
    assert!(stdout.contains("key2") && stdout.contains("filter prefix  3 bytes"), "{stdout}");
}

#[test]
fn data_survives_a_truncated_manifest() {
    for (seed, keep_current) in [(4, true), (5, false), (6, true)] {
        let fixture = Fixture::with_data(seed);
        let manifest = manifest_without_mirror(&fixture);
        let bytes = fs::read(&manifest).unwrap();
        fs::write(&manifest, &bytes[..bytes.len() / 2]).unwrap();
        if !keep_current {
            fs::remove_file(fixture.path().join("CURRENT")).unwrap();
        }
        repair(&fixture);
        let contents = fixture.contents();
        assert!(
            contents == fixture.model || contents == with_recovered_names(&fixture.model),
            "seed {seed}"
        );
    }
}

#[test]
fn compaction_outputs_survive_a_manifest_without_tables() {
    // All tables here are compaction outputs. Repair must not mistake them for the leftovers of a
    // killed compaction.
    let mut fixture = Fixture::new(18);
    let db = fixture.open();
    fixture.write(&db, 500, 300);
    db.compact().unwrap();
    db.close().unwrap();
    let manifest = manifest_without_mirror(&fixture);
    let bytes = fs::read(&manifest).unwrap();
    for path in ["CURRENT", "RING"] {
        fs::remove_file(fixture.path().join(path)).unwrap();
    }
    let segments = fixture.files(|name| name.ends_with(".wal"));
    segments.iter().for_each(|segment| fs::remove_file(segment).unwrap());
    // Truncate the manifest before the first edit that adds a table.
    let number = manifest.to_str().unwrap().rsplit('-').next().unwrap();
    let disk: Arc<dyn Disk> = Arc::new(PosixDisk::new());
    let number = FileNumber(number.parse().unwrap());
    let walked = walk::walk(&disk, &fixture.path(), number, 0).unwrap();
    let adds_table = |edit: &VersionEdit| !edit.added_tables.is_empty();
    let first_add =
        walked.records.iter().find(|record| record.edit.as_ref().is_some_and(adds_table));
    let end = first_add.unwrap().offset as usize;
    assert!(end < bytes.len());
    fs::write(&manifest, &bytes[..end]).unwrap();
    repair(&fixture);
    let contents = fixture.contents();
    assert!(contents == fixture.model || contents == with_recovered_names(&fixture.model));
}

#[test]
fn wal_position_is_recovered_from_the_ring_buffer() {
    // With no segment and no manifest, only the ring buffer determines the WAL's position.
    let mut fixture = Fixture::new(7);
    let db = fixture.open();
    fixture.write(&db, 300, 2000);
    db.close().unwrap();
    let db = fixture.open();
    fixture.write(&db, 40, 2000);
    // Simulate a kill by copying the open database.
    let copy = fixture.directory.path().join("killed");
    fs::create_dir(&copy).unwrap();
    for path in fixture.files(|name| name != "CURRENT" && !is_manifest(name)) {
        fs::copy(&path, copy.join(path.file_name().unwrap())).unwrap();
    }
    db.close().unwrap();
    fs::remove_dir_all(fixture.path()).unwrap();
    fs::rename(&copy, fixture.path()).unwrap();
    repair(&fixture);
    assert!(fixture.contents() == fixture.model);
}

#[test]
fn leftover_compaction_inputs_do_not_change_contents() {
    for seed in seeds(2) {
        let mut fixture = Fixture::new(seed);
        let db = fixture.open();
        fixture.write(&db, 3000, 1500);
        db.flush().unwrap();
        let checkpoint_path = fixture.directory.path().join("kept");
        // The checkpoint preserves the input tables of the compaction.
        db.checkpoint(&checkpoint_path).unwrap();
        db.compact().unwrap();
        fixture.write(&db, 300, 1500);
        db.close().unwrap();
        for path in files(&checkpoint_path, |name| name.ends_with(".sst")) {
            let to = fixture.path().join(path.file_name().unwrap());
            if !to.exists() {
                fs::copy(&path, to).unwrap();
            }
        }
        fs::remove_file(fixture.path().join("CURRENT")).unwrap();
        fixture.files(is_manifest).iter().for_each(|path| fs::remove_file(path).unwrap());
        repair(&fixture);
        assert!(fixture.contents() == fixture.model, "seed {seed}");
    }
}

#[test]
fn unfinished_copy_is_not_repaired() {
    let mut fixture = Fixture::new(1);
    let db = Db::open(fixture.directory.path().join("source"), options()).unwrap();
    fixture.write(&db, 1000, 1000);
    let path = fixture.path();
    let assert_rejected = || {
        let names = files(&path, |_| true);
        for command in ["repair", "check"] {
            let error = run_failing(&[command, path.to_str().unwrap()]);
            assert!(error.contains("unfinished restore or checkpoint"), "{error}");
            assert!(error.contains("run it again"), "{error}");
        }
        assert_eq!(files(&path, |_| true), names);
    };
    fs::create_dir(&path).unwrap();
    fs::write(path.join(name::COPY_MARKER), b"").unwrap();
    assert_rejected();
    db.checkpoint(&path).unwrap();
    fs::rename(path.join(name::CURRENT), path.join(name::COPY_MARKER)).unwrap();
    assert_rejected();
    // Earlier releases wrote no marker.
    fs::remove_file(path.join(name::COPY_MARKER)).unwrap();
    assert_rejected();
    // This is the remedy that the error gives for a complete copy.
    fs::write(path.join(name::CURRENT), b"").unwrap();
    repair(&fixture);
    assert!(fixture.contents() == fixture.model);
}

#[test]
fn corrupt_table_is_moved_to_lost_directory() {
    let fixture = Fixture::with_data(10);
    let table = fixture.files(|name| name.ends_with(".sst")).pop().unwrap();
    flip_bit(&table, 200);
    fs::write(fixture.path().join("CURRENT.tmp"), b"half-made").unwrap();
    let name = table.file_name().unwrap().to_str().unwrap().to_owned();
    let stdout = repair(&fixture);
    assert!(stdout.contains(&format!("set aside {name}")), "{stdout}");
    assert!(fixture.path().join("lost-1").join(&name).exists() && !table.exists());
    Db::open(fixture.path(), options()).unwrap().close().unwrap();
}

#[test]
#[ignore = "ci"]
fn tables_of_a_dropped_keyspace_are_excluded() {
    // If the new manifest listed a table of a dropped keyspace, the database would fail to open.
    let fixture = Fixture::with_data(15);
    let db = fixture.open();
    db.create_keyspace("gone", common::keyspace_options()).unwrap();
    db.drop_keyspace("gone").unwrap();
    let id = db.keyspace_names().len() as u32;
    db.close().unwrap();
    // Add the output of a compaction that was running during the drop. Also add a flushed table
    // that the manifest lacks, so that repair treats the manifest as incomplete.
    write_table_in(&fixture, 90_000, (id, 5), &[(b"a", 1, "never there")]);
    write_table_in(&fixture, 90_001, (0, 0), &[(b"new", 1 << 40, "there")]);
    manifest_without_mirror(&fixture);
    fs::remove_file(fixture.path().join("CURRENT")).unwrap();
    repair(&fixture);
    let db = Db::open(fixture.path(), options()).unwrap();
    assert_eq!(db.get(b"new").unwrap().as_deref(), Some(&b"there"[..]));
    db.close().unwrap();
}

#[test]
#[ignore = "ci"]
fn a_large_keyspace_id_does_not_create_the_ids_below_it() {
    let fixture = Fixture::with_data(15);
    let count = fixture.open().keyspace_names().len();
    write_table_in(&fixture, 90_000, (4_000_000_000, 0), &[(b"a", 1 << 40, "found")]);
    manifest_without_mirror(&fixture);
    fs::remove_file(fixture.path().join("CURRENT")).unwrap();
    repair(&fixture);
    let db = Db::open(fixture.path(), options()).unwrap();
    assert_eq!(db.keyspace_names().len(), count + 1);
    assert_eq!(db.keyspace("recovered-4000000000").unwrap().get(b"a").unwrap().unwrap(), b"found");
    db.close().unwrap();
    run(0, &["check", fixture.path().to_str().unwrap()]);
}

#[test]
fn corrupt_wal_keeps_all_readable_records() {
    let mut fixture = Fixture::new(11);
    let db = fixture.open();
    fixture.write(&db, 60, 2000);
    let expected = fixture.model.clone();
    fixture.write(&db, 1, 2000);
    let segment_count = fixture.files(|name| name.ends_with(".wal")).len();
    db.close().unwrap();
    println!("{segment_count} segments");
    let path = fixture.path();
    let wal = run(0, &["--json", "wal", path.to_str().unwrap()]);
    let lines: Vec<serde_json::Value> =
        wal.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let last_record = lines.iter().rev().find(|line| line["sequence"].is_u64()).unwrap();
    let start = lines[0]["start"]["lsn"].as_u64().unwrap();
    let offset = 4096 + last_record["lsn"].as_u64().unwrap() - start;
    // Corrupt the last record in both the segment and the ring buffer.
    for path in fixture.files(|name| name.ends_with(".wal")) {
        flip_bit(&path, offset + 20);
    }
    let ring = fixture.path().join("RING");
    let capacity = fs::metadata(&ring).unwrap().len() - 4096;
    flip_bit(&ring, 4096 + last_record["lsn"].as_u64().unwrap() % capacity + 20);
    let path = path.to_str().unwrap();
    assert!(run(1, &["check", path]).contains("corrupt: "));
    // Simulate a repair that was killed just after it removed the old WAL.
    let staging = fixture.path().join("lost-1/new-log-90000");
    fs::create_dir_all(&staging).unwrap();
    fs::write(staging.join("000007.wal"), b"half").unwrap();
    for old in fixture.files(|name| name.ends_with(".wal") || name == "RING") {
        fs::rename(&old, fixture.path().join("lost-1").join(old.file_name().unwrap())).unwrap();
    }
    assert!(run(1, &["check", path]).contains("a repair was interrupted"));
    let stdout = run(0, &["repair", path]);
    assert!(stdout.contains("to a new WAL"), "{stdout}");
    run(0, &["check", path]);
    assert!(fixture.contents() == expected);
}

#[test]
fn intact_database_is_not_modified() {
    let fixture = Fixture::with_data(12);
    let path = fixture.path();
    let initial_contents: Vec<Vec<u8>> =
        fixture.files(|_| true).iter().map(|file| fs::read(file).unwrap()).collect();
    assert!(run(0, &["repair", path.to_str().unwrap()]).contains("nothing to repair"));
    let final_contents: Vec<Vec<u8>> =
        fixture.files(|_| true).iter().map(|file| fs::read(file).unwrap()).collect();
    assert!(initial_contents == final_contents);
}

/// Creates a directory for tables. Without `CURRENT`, they would look like an unfinished copy.
fn with_empty_current(seed: u64) -> Fixture {
    let fixture = Fixture::new(seed);
    fs::create_dir(fixture.path()).unwrap();
    fs::write(fixture.path().join(name::CURRENT), b"").unwrap();
    fixture
}

#[test]
fn tables_with_conflicting_order_are_merged() {
    // A read stops at the first table that has the key. Each of these tables is newer than the
    // other for one key, so no order of the two is correct.
    let fixture = with_empty_current(13);
    write_table(&fixture, 900, &[(b"a", 9, "newest"), (b"b", 2, "old"), (b"gone", 5, "old")]);
    write_table(&fixture, 901, &[(b"a", 3, "old"), (b"b", 8, "newest"), (b"gone", 7, "")]);
    let stdout = repair(&fixture);
    assert!(stdout.contains("merge of 2 tables"), "{stdout}");
    let newest = |key: &[u8]| (key.to_vec(), b"newest".to_vec());
    assert_eq!(fixture.contents()["default"], [newest(b"a"), newest(b"b")].into());
}

#[test]
fn tables_are_ordered_per_key_not_by_largest_sequence() {
    // Tables cannot be ordered by their largest sequence number. Table 901 has the newest entry in
    // the keyspace, but also an old version of `k`.
    let fixture = with_empty_current(14);
    write_table(&fixture, 900, &[(b"k", 9, "newest")]);
    write_table(&fixture, 901, &[(b"a", 0, "newest"), (b"k", 3, "old"), (b"q", 20, "newest")]);
    repair(&fixture);
    let newest = |key: &[u8]| (key.to_vec(), b"newest".to_vec());
    let expected = [newest(b"a"), newest(b"k"), newest(b"q")];
    assert_eq!(fixture.contents()["default"], expected.into());
    let db = Db::open(fixture.path(), options()).unwrap();
    assert_eq!(db.get(b"k").unwrap().as_deref(), Some(&b"newest"[..]));
    db.close().unwrap();
}

/// Returns options with an L0 trigger high enough that the test's flushes start no compaction.
fn large_l0_options() -> Options {
    let mut options = options();
    options.default_keyspace.level0_tables = 32;
    options
}

/// Like [`large_l0_options`], with a change log large enough to retain every change.
fn change_feed_options() -> Options {
    let mut options = large_l0_options();
    options.change_log_bytes = 1 << 30;
    // With a change log, memtables count twice against the memory limit.
    options.memory_limit = 8 << 20;
    options
}

/// Opens a database that flushes and compacts only on request.
fn open_manual(path: &Path) -> Db {
    let environment = Environment::manual(Arc::new(PosixDisk::new()));
    Db::open_in(environment, path, large_l0_options()).unwrap()
}

#[test]
fn corrupt_change_file_is_moved_to_lost_directory() {
    // The repaired database passes `check`, and the change feed reports the missing changes.
    let fixture = Fixture::new(15);
    let db = Db::open(fixture.path(), change_feed_options()).unwrap();
    let initial_sequence = db.snapshot().sequence();
    db.put(b"a", &[7; 100]).unwrap();
    db.flush().unwrap();
    let flushed_sequence = db.snapshot().sequence();
    db.put(b"b", &[7; 100]).unwrap();
    db.flush().unwrap();
    db.close().unwrap();
    let name = format!("{:06}.chg", initial_sequence + 1);
    flip_bit(&fixture.path().join(&name), 60);
    assert!(repair(&fixture).contains(&format!("set aside {name}: ")));
    assert!(fixture.path().join("lost-1").join(&name).exists());
    let db = Db::open(fixture.path(), change_feed_options()).unwrap();
    assert!(db.get(b"a").unwrap().is_some());
    assert!(matches!(db.changes(initial_sequence), Err(Error::ChangesGone { .. })));
    let commit = db.changes(flushed_sequence).unwrap().next().unwrap().unwrap();
    assert_eq!(commit.first(), flushed_sequence + 1);
    db.close().unwrap();
}

#[test]
fn change_feed_reports_a_gap_after_manifest_truncation() {
    // If it is unknown which change files are live, the feed must fail instead of skipping changes.
    let fixture = Fixture::new(16);
    let db = Db::open(fixture.path(), change_feed_options()).unwrap();
    db.put(b"a", &[7; 100]).unwrap();
    db.flush().unwrap();
    let flushed_sequence = db.snapshot().sequence();
    let manifest = manifest_without_mirror(&fixture);
    let size = manifest.metadata().unwrap().len();
    for _ in 0..8 {
        db.put(b"b", &[7; 100]).unwrap();
        db.flush().unwrap();
    }
    db.put(b"c", b"1").unwrap();
    db.close().unwrap();
    let bytes = fs::read(&manifest).unwrap();
    fs::write(&manifest, &bytes[..size as usize]).unwrap();
    repair(&fixture);
    let db = Db::open(fixture.path(), change_feed_options()).unwrap();
    assert!(db.get(b"b").unwrap().is_some());
    db.put(b"d", b"1").unwrap();
    assert!(matches!(db.changes(flushed_sequence), Err(Error::ChangesGone { .. })));
    db.close().unwrap();
}

/// Writes an L5 table for the default keyspace from (key, sequence number, value) entries. An empty
/// value becomes a tombstone.
fn write_table(fixture: &Fixture, number: u64, entries: &[(&[u8], u64, &str)]) {
    write_table_in(fixture, number, (0, 5), entries);
}

/// Like [`write_table`], for the given keyspace and level.
fn write_table_in(
    fixture: &Fixture,
    number: u64,
    (keyspace, level): (u32, u8),
    entries: &[(&[u8], u64, &str)],
) {
    let disk: Arc<dyn Disk> = Arc::new(PosixDisk::new());
    let path = name::table(&fixture.path(), FileNumber(number));
    let spec = TableSpec {
        table_id: number,
        block_bytes: 4096,
        compression: Compression::None,
        filter: FilterPolicy::Blocked { bits: 10 },
        prefix_bytes: None,
        keyspace: KeyspaceId(keyspace),
        level,
        direct: false,
        applied: 0,
    };
    let mut writer = TableWriter::create(&disk, &path, spec).unwrap();
    for (key, sequence, value) in entries {
        let kind = if value.is_empty() { Kind::Delete } else { Kind::Put };
        writer.add(key, Tag::new(*sequence, kind), value.as_bytes()).unwrap();
    }
    writer.finish().unwrap();
}

#[test]
fn the_mirror_replaces_a_corrupt_or_missing_manifest() {
    for is_missing in [false, true] {
        let fixture = Fixture::with_data(7);
        let names = fixture.open().keyspace_names();
        let manifest = fixture.files(|name| name.starts_with("MANIFEST")).remove(0);
        match is_missing {
            true => fs::remove_file(manifest).unwrap(),
            false => flip_bit(&manifest, 60),
        }
        let stdout = repair(&fixture);
        assert!(!stdout.contains("range deletes"), "{stdout}");
        assert!(stdout.contains("its mirror completes it"), "{stdout}");
        assert!(fixture.contents() == fixture.model);
        assert_eq!(fixture.open().keyspace_names(), names);
    }
}

#[test]
fn check_warns_of_a_corrupt_mirror_and_of_the_files_that_it_skips() {
    let fixture = Fixture::with_data(7);
    let has_warning =
        |code, text| run(code, &["check", fixture.path().to_str().unwrap()]).contains(text);
    let corrupt = |prefix| flip_bit(&fixture.files(|name| name.starts_with(prefix))[0], 60);
    assert!(!has_warning(0, "warning"));
    corrupt("MIRROR");
    assert!(has_warning(0, "is not a complete copy of the manifest"));
    drop(fixture.open());
    assert!(!has_warning(0, "warning"));
    corrupt("MANIFEST");
    assert!(has_warning(1, "checked; `treering-tool repair --dry-run` reads all files"));
}

#[test]
fn a_table_with_a_corrupt_footer_loses_no_entry() {
    let fixture = Fixture::with_data(8);
    let table = fixture.files(|name| name.ends_with(".sst")).remove(0);
    flip_bit(&table, table.metadata().unwrap().len() - 1);
    let stdout = repair(&fixture);
    assert!(stdout.contains("is corrupt, and loses 0 of"), "{stdout}");
    assert!(fixture.contents() == fixture.model);
}

#[test]
fn the_output_of_an_interrupted_flush_does_not_cost_a_corrupt_table() {
    let fixture = Fixture::with_data(9);
    let table = fixture.files(|name| name.ends_with(".sst")).remove(0);
    flip_bit(&table, table.metadata().unwrap().len() - 1);
    write_table(&fixture, 900_000, &[(b"unflushed", 1 << 40, "value")]);
    let stdout = repair(&fixture);
    assert!(stdout.contains("loses 0 of") && !stdout.contains("range deletes"), "{stdout}");
    assert!(stdout.contains("900000.sst: the manifest does not list it"), "{stdout}");
    assert!(fixture.contents() == fixture.model);
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long"]
    fn ingested_table_is_kept_with_a_manifest_and_set_aside_without() {
        // Repair keeps an ingested table that a manifest describes. Without a manifest, it sets the
        // file aside unchanged and prints how to restore it.
        let mut fixture = Fixture::with_data(12);
        let file = fixture.directory.path().join("made.sst");
        let mut writer = SstFileWriter::create(&file, &common::keyspace_options()).unwrap();
        // Use a separate keyspace, so that no compaction rewrites the file.
        let mut ingested = BTreeMap::new();
        for (key, value) in [(b"key".to_vec(), b"new".to_vec()), (b"kez".to_vec(), b"1".to_vec())] {
            writer.put(&key, &value).unwrap();
            ingested.insert(key, value);
        }
        fixture.model.insert("taken".to_owned(), ingested);
        writer.finish().unwrap();
        let db = fixture.open();
        let keyspace = db.create_keyspace("taken", common::keyspace_options()).unwrap();
        keyspace.ingest(&[&file], &IngestOptions::default()).unwrap();
        drop(keyspace);
        db.close().unwrap();
        fs::remove_file(&file).unwrap();
        let path = fixture.path();
        let check = |fixture: &Fixture| run(0, &["check", fixture.path().to_str().unwrap()]);
        check(&fixture);
        fs::remove_file(path.join("CURRENT")).unwrap();
        repair(&fixture);
        check(&fixture);
        assert!(fixture.contents() == fixture.model);

        fixture.files(is_manifest).iter().for_each(|manifest| fs::remove_file(manifest).unwrap());
        let stdout = repair(&fixture);
        assert!(stdout.contains("ingest it again"), "{stdout}");
        let lost_tables = files(&path.join("lost-2"), |name| name.ends_with(".sst"));
        assert_eq!(lost_tables.len(), 1, "{stdout}");
        let dump = run(0, &["table", lost_tables[0].to_str().unwrap(), "--entries"]);
        assert!(dump.contains("external SST file") && dump.contains("kez"), "{dump}");
        let db = fixture.open();
        let keyspace = db.create_keyspace("taken", common::keyspace_options()).unwrap();
        keyspace.ingest(&lost_tables, &IngestOptions::default()).unwrap();
        drop(keyspace);
        db.close().unwrap();
        let ingested = fixture.model.remove("taken").unwrap();
        let mut expected = with_recovered_names(&fixture.model);
        expected.insert("taken".to_owned(), ingested);
        assert!(fixture.contents() == expected);
    }

    #[test]
    #[ignore = "long"]
    fn range_tombstones_and_merge_operands_survive_loss_of_current() {
        // Both are recovered with the manifest. Without a manifest, the plan warns that range
        // tombstones are lost.
        let mut fixture = Fixture::with_data(11);
        let db = fixture.open();
        let mut counter_options = common::keyspace_options();
        counter_options.merge_operator = Some("counter".to_owned());
        counter_options.ttl = Some(std::time::Duration::from_secs(1 << 30));
        let counts = db.create_keyspace("counts", counter_options).unwrap();
        let keys: Vec<Vec<u8>> = fixture.model["default"].keys().cloned().collect();
        let (from, to) = (keys[keys.len() / 4].clone(), keys[keys.len() / 2].clone());
        db.delete_range(&from[..]..&to[..]).unwrap();
        fixture.model.get_mut("default").unwrap().retain(|key, _| *key < from || *key >= to);
        for _ in 0..3 {
            counts.merge(b"n", &2i64.to_le_bytes()).unwrap();
            db.flush().unwrap();
        }
        let model = BTreeMap::from([(b"n".to_vec(), 6i64.to_le_bytes().to_vec())]);
        fixture.model.insert("counts".to_owned(), model);
        let unapplied_count = db.stats().keyspaces[0].range_deletes;
        drop(counts);
        db.close().unwrap();
        assert!(unapplied_count > 0, "the range delete must still be unapplied");
        let path = fixture.path();
        assert!(run(0, &["manifest", path.to_str().unwrap()]).contains("delete range"));
        fs::remove_file(path.join("CURRENT")).unwrap();
        // Simulate the output of a compaction that was killed before its manifest edit.
        write_table(&fixture, 90_000, &[(&keys[keys.len() / 8], 1, "never there")]);
        let stdout = repair(&fixture);
        assert!(!stdout.contains("range deletes"), "{stdout}");
        assert!(fixture.contents() == fixture.model);
        fixture.files(is_manifest).iter().for_each(|manifest| fs::remove_file(manifest).unwrap());
        assert!(repair(&fixture).contains("range deletes"));
    }
}
