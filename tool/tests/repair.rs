//! Tests of the `repair` command. They delete or corrupt `CURRENT`, the manifest, tables or the
//! WAL, repair the database, and compare its contents with a model.
#![allow(clippy::unwrap_used, clippy::disallowed_methods, reason = "test code")]

mod common;

use common::{Model, World, files, flip, options, run};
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
    Compression, Db, Environment, Error, FilterPolicy, IngestOptions, Options, SortedFileWriter,
    WriteBatch, WriteOptions,
};

/// Returns the seeds to run: `TREERING_SEEDS` of them if that variable is set, or else
/// `default_count`.
fn seeds(usual: u64) -> std::ops::RangeInclusive<u64> {
    let said = std::env::var("TREERING_SEEDS").ok().and_then(|text| text.parse().ok());
    1..=said.unwrap_or(usual)
}

/// Returns `model` with the keyspace names that repair assigns when no manifest survives.
fn renamed(model: &Model) -> Model {
    let name = |name: &String| {
        if name == "default" { name.clone() } else { "recovered-1".to_owned() }
    };
    model.iter().map(|(old, map)| (name(old), map.clone())).collect()
}

fn repair(world: &World) -> String {
    let path = world.path();
    let path = path.to_str().unwrap();
    let names = || files(Path::new(path), |_| true);
    let before = names();
    let plan = run(0, &["repair", path, "--dry-run"]);
    assert!(plan.contains("nothing was changed"), "{plan}");
    assert_eq!(names(), before, "the dry run added or removed files");
    let told = run(0, &["repair", path]);
    run(0, &["check", path]);
    told
}

#[test]
fn nothing_is_lost_with_current_or_the_manifest_or_both() {
    // The data in intact tables and in the WAL must survive the loss of the metadata files.
    for seed in seeds(2) {
        for (lose_current, lose_manifest) in [(true, false), (false, true), (true, true)] {
            let world = World::filled(seed);
            let current = world.path().join("CURRENT");
            if lose_current {
                fs::remove_file(&current).unwrap();
            }
            if lose_manifest {
                world
                    .files(|name| name.starts_with("MANIFEST"))
                    .iter()
                    .for_each(|path| fs::remove_file(path).unwrap());
            }
            repair(&world);
            let expected = if lose_manifest { renamed(&world.model) } else { world.model.clone() };
            assert!(world.contents() == expected, "seed {seed}, {lose_current} {lose_manifest}");
            assert!(world.contents() == expected, "the contents differ after a second open");
        }
    }
}

#[test]
fn range_deletes_and_operands_outlive_a_lost_current() {
    // Both are recovered from the manifest. Without a manifest, the plan warns about range deletes.
    let mut world = World::filled(11);
    let db = world.open();
    let mut counting = common::keyspace_options();
    counting.merge_operator = Some("counter".to_owned());
    counting.ttl = Some(std::time::Duration::from_secs(1 << 30));
    let counts = db.create_keyspace("counts", counting).unwrap();
    let keys: Vec<Vec<u8>> = world.model["default"].keys().cloned().collect();
    let (from, to) = (keys[keys.len() / 4].clone(), keys[keys.len() / 2].clone());
    db.delete_range(&from[..]..&to[..]).unwrap();
    world.model.get_mut("default").unwrap().retain(|key, _| *key < from || *key >= to);
    for _ in 0..3 {
        counts.merge(b"n", &2i64.to_le_bytes()).unwrap();
        db.flush().unwrap();
    }
    let model = BTreeMap::from([(b"n".to_vec(), 6i64.to_le_bytes().to_vec())]);
    world.model.insert("counts".to_owned(), model);
    let cut_into = db.stats().keyspaces[0].range_deletes;
    drop(counts);
    db.close().unwrap();
    assert!(cut_into > 0, "the range delete must still be unapplied");
    let path = world.path();
    assert!(run(0, &["manifest", path.to_str().unwrap()]).contains("delete range"));
    fs::remove_file(path.join("CURRENT")).unwrap();
    // Simulate the output of a compaction that was killed before its manifest edit.
    write_table(&world, 90_000, &[(&keys[keys.len() / 8], 1, "never there")]);
    let told = repair(&world);
    assert!(!told.contains("range deletes"), "{told}");
    assert!(world.contents() == world.model);
    world
        .files(|name| name.starts_with("MANIFEST"))
        .iter()
        .for_each(|m| fs::remove_file(m).unwrap());
    assert!(repair(&world).contains("range deletes"));
}

#[test]
fn an_ingested_file_is_kept_and_never_guessed_about() {
    // Repair keeps an ingested table that a manifest describes. Without a manifest, it sets the
    // file aside unchanged and prints how to restore it.
    let mut world = World::filled(12);
    let file = world.directory.path().join("made.sst");
    let mut writer = SortedFileWriter::create(&file, &common::keyspace_options()).unwrap();
    // Use a separate keyspace, so that no compaction rewrites the file.
    let mut taken = BTreeMap::new();
    for (key, value) in [(b"key".to_vec(), b"new".to_vec()), (b"kez".to_vec(), b"1".to_vec())] {
        writer.put(&key, &value).unwrap();
        taken.insert(key, value);
    }
    world.model.insert("taken".to_owned(), taken);
    writer.finish().unwrap();
    let db = world.open();
    let keyspace = db.create_keyspace("taken", common::keyspace_options()).unwrap();
    keyspace.ingest(&[&file], &IngestOptions::default()).unwrap();
    drop(keyspace);
    db.close().unwrap();
    fs::remove_file(&file).unwrap();
    let path = world.path();
    let check = |world: &World| run(0, &["check", world.path().to_str().unwrap()]);
    check(&world);
    fs::remove_file(path.join("CURRENT")).unwrap();
    repair(&world);
    check(&world);
    assert!(world.contents() == world.model);

    world
        .files(|name| name.starts_with("MANIFEST"))
        .iter()
        .for_each(|m| fs::remove_file(m).unwrap());
    let told = repair(&world);
    assert!(told.contains("ingest it again"), "{told}");
    let lost = files(&path.join("lost-2"), |name| name.ends_with(".sst"));
    assert_eq!(lost.len(), 1, "{told}");
    let shown = run(0, &["table", lost[0].to_str().unwrap(), "--entries"]);
    assert!(shown.contains("external SST file") && shown.contains("kez"), "{shown}");
    let db = world.open();
    let keyspace = db.create_keyspace("taken", common::keyspace_options()).unwrap();
    keyspace.ingest(&lost, &IngestOptions::default()).unwrap();
    drop(keyspace);
    db.close().unwrap();
    let taken = world.model.remove("taken").unwrap();
    let mut expected = renamed(&world.model);
    expected.insert("taken".to_owned(), taken);
    assert!(world.contents() == expected);
}

#[test]
fn a_large_batch_is_never_taken_for_the_oldest_there_is() {
    // A batch that bypasses the memtable has its sequence number only in the manifest. If that is
    // lost, older values must not silently shadow the batch.
    let world = World::new(13);
    let db = open_idle(&world.path());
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
    world
        .files(|name| name == "CURRENT" || name.starts_with("MANIFEST"))
        .iter()
        .for_each(|path| fs::remove_file(path).unwrap());
    let told = repair(&world);
    assert!(told.contains("ingest it again"), "{told}");
    let db = open_idle(&world.path());
    let lost = files(&world.path().join("lost-1"), |name| name.ends_with(".sst"));
    db.default_keyspace().ingest(&lost, &IngestOptions::default()).unwrap();
    assert_eq!(db.get(b"k").unwrap().as_deref(), Some(&b"new"[..]));
    assert!(db.get(b"gone").unwrap().is_none() && db.get(b"m\x05").unwrap().is_some());
    db.close().unwrap();
}

#[test]
fn what_an_ingest_overtook_is_replayed() {
    // The sequence number of an ingested table does not imply that earlier WAL records are flushed.
    let world = World::new(18);
    let file = world.directory.path().join("made.sst");
    let mut writer = SortedFileWriter::create(&file, &common::keyspace_options()).unwrap();
    writer.put(b"m", b"ingested").unwrap();
    writer.finish().unwrap();
    let busy = world.directory.path().join("busy");
    let db = open_idle(&busy);
    db.put(b"before", b"1").unwrap();
    db.default_keyspace().ingest(&[&file], &IngestOptions::default()).unwrap();
    db.default_keyspace().put_with(b"later", b"1", &WriteOptions::sync()).unwrap();
    db.create_keyspace("damaged", common::keyspace_options()).unwrap();
    // Simulate a kill by copying the open database.
    fs::create_dir(world.path()).unwrap();
    for path in files(&busy, |name| name != "LOCK") {
        fs::copy(&path, world.path().join(path.file_name().unwrap())).unwrap();
    }
    drop(db);
    let manifest = world.files(|name| name.starts_with("MANIFEST")).remove(0);
    let bytes = fs::read(&manifest).unwrap();
    let at = bytes.windows(7).position(|window| window == b"damaged").unwrap();
    flip(&manifest, at as u64);
    repair(&world);
    let db = Db::open(world.path(), roomy()).unwrap();
    for key in [&b"before"[..], b"m", b"later"] {
        assert!(db.get(key).unwrap().is_some(), "{}", key.escape_ascii());
    }
    db.close().unwrap();
}

#[test]
fn tables_after_a_repair_have_the_filters_of_those_before() {
    // Keyspace options that are recorded in the tables survive the loss of the manifest.
    let world = World::new(14);
    let mut options = roomy();
    options.default_keyspace.prefix_bytes = Some(3);
    let db = Db::open(world.path(), options).unwrap();
    db.put(b"key1", b"1").unwrap();
    db.flush().unwrap();
    db.close().unwrap();
    world
        .files(|name| name == "CURRENT" || name.starts_with("MANIFEST"))
        .iter()
        .for_each(|path| fs::remove_file(path).unwrap());
    repair(&world);
    let db = world.open();
    db.put(b"key2", b"1").unwrap();
    db.flush().unwrap();
    db.close().unwrap();
    let newest = world.files(|name| name.ends_with(".sst")).pop().unwrap();
    let told = run(0, &["table", newest.to_str().unwrap()]);
    assert!(told.contains("key2") && told.contains("filter prefix  3 bytes"), "{told}");
}

#[test]
fn a_manifest_that_was_cut_gives_what_it_still_says() {
    for (seed, keep_current) in [(4, true), (5, false), (6, true)] {
        let world = World::filled(seed);
        let manifest = world.files(|name| name.starts_with("MANIFEST")).pop().unwrap();
        let bytes = fs::read(&manifest).unwrap();
        fs::write(&manifest, &bytes[..bytes.len() / 2]).unwrap();
        if !keep_current {
            fs::remove_file(world.path().join("CURRENT")).unwrap();
        }
        repair(&world);
        let contents = world.contents();
        assert!(contents == world.model || contents == renamed(&world.model), "seed {seed}");
    }
}

#[test]
fn a_manifest_that_knows_no_table_is_not_believed() {
    // All tables here are compaction outputs. Repair must not mistake them for the leftovers of a
    // killed compaction.
    let mut world = World::new(18);
    let db = world.open();
    world.write(&db, 500, 300);
    db.compact().unwrap();
    db.close().unwrap();
    let manifest = world.files(|name| name.starts_with("MANIFEST")).pop().unwrap();
    let bytes = fs::read(&manifest).unwrap();
    for path in ["CURRENT", "RING"] {
        fs::remove_file(world.path().join(path)).unwrap();
    }
    let logs = world.files(|name| name.ends_with(".wal"));
    logs.iter().for_each(|log| fs::remove_file(log).unwrap());
    // Truncate the manifest before the first edit that adds a table.
    let number = manifest.to_str().unwrap().rsplit('-').next().unwrap();
    let disk: Arc<dyn Disk> = Arc::new(PosixDisk::new());
    let number = FileNumber(number.parse().unwrap());
    let walked = walk::walk(&disk, &world.path(), number, 0).unwrap();
    let makes = |edit: &VersionEdit| !edit.added.is_empty();
    let first = walked.records.iter().find(|record| record.edit.as_ref().is_some_and(makes));
    let end = first.unwrap().offset as usize;
    assert!(end < bytes.len());
    fs::write(&manifest, &bytes[..end]).unwrap();
    repair(&world);
    let contents = world.contents();
    assert!(contents == world.model || contents == renamed(&world.model));
}

#[test]
fn a_killed_database_that_wrote_little_is_replayed_from_its_ring() {
    // With no segment and no manifest, only the ring buffer determines the WAL's position.
    let mut world = World::new(7);
    let db = world.open();
    world.write(&db, 300, 2000);
    db.close().unwrap();
    let db = world.open();
    world.write(&db, 40, 2000);
    // Simulate a kill by copying the open database.
    let copy = world.directory.path().join("killed");
    fs::create_dir(&copy).unwrap();
    for path in world.files(|name| name != "CURRENT" && !name.starts_with("MANIFEST")) {
        fs::copy(&path, copy.join(path.file_name().unwrap())).unwrap();
    }
    db.close().unwrap();
    fs::remove_dir_all(world.path()).unwrap();
    fs::rename(&copy, world.path()).unwrap();
    repair(&world);
    assert!(world.contents() == world.model);
}

#[test]
fn old_inputs_beside_the_outputs_of_a_compaction_change_nothing() {
    for seed in seeds(2) {
        let mut world = World::new(seed);
        let db = world.open();
        world.write(&db, 3000, 1500);
        db.flush().unwrap();
        let kept = world.directory.path().join("kept");
        // The checkpoint preserves the input tables of the compaction.
        db.checkpoint(&kept).unwrap();
        db.compact().unwrap();
        world.write(&db, 300, 1500);
        db.close().unwrap();
        for path in files(&kept, |name| name.ends_with(".sst")) {
            let to = world.path().join(path.file_name().unwrap());
            if !to.exists() {
                fs::copy(&path, to).unwrap();
            }
        }
        fs::remove_file(world.path().join("CURRENT")).unwrap();
        world
            .files(|name| name.starts_with("MANIFEST"))
            .iter()
            .for_each(|path| fs::remove_file(path).unwrap());
        repair(&world);
        assert!(world.contents() == world.model, "seed {seed}");
    }
}

#[test]
fn a_damaged_table_is_taken_out_and_kept() {
    let world = World::filled(10);
    let table = world.files(|name| name.ends_with(".sst")).pop().unwrap();
    flip(&table, 200);
    fs::write(world.path().join("CURRENT.tmp"), b"half-made").unwrap();
    let name = table.file_name().unwrap().to_str().unwrap().to_owned();
    let told = repair(&world);
    assert!(told.contains(&format!("set aside {name}")), "{told}");
    assert!(world.path().join("lost-1").join(&name).exists() && !table.exists());
    Db::open(world.path(), options()).unwrap().close().unwrap();
}

#[test]
fn what_is_left_of_a_dropped_keyspace_stays_out() {
    // If the new manifest listed a table of a dropped keyspace, the database would fail to open.
    let world = World::filled(15);
    let db = world.open();
    db.create_keyspace("gone", common::keyspace_options()).unwrap();
    db.drop_keyspace("gone").unwrap();
    let id = db.keyspace_names().len() as u32;
    db.close().unwrap();
    // Add the output of a compaction that was running during the drop. Also add a flushed table
    // that the manifest lacks, so that repair treats the manifest as incomplete.
    write_table_of(&world, 90_000, (id, 5), &[(b"a", 1, "never there")]);
    write_table_of(&world, 90_001, (0, 0), &[(b"new", 1 << 40, "there")]);
    fs::remove_file(world.path().join("CURRENT")).unwrap();
    repair(&world);
    let db = Db::open(world.path(), options()).unwrap();
    assert_eq!(db.get(b"new").unwrap().as_deref(), Some(&b"there"[..]));
    db.close().unwrap();
}

#[test]
fn a_damaged_log_keeps_every_record_that_can_be_read() {
    let mut world = World::new(11);
    let db = world.open();
    world.write(&db, 60, 2000);
    let before = world.model.clone();
    world.write(&db, 1, 2000);
    let bytes = world.files(|name| name.ends_with(".wal")).len();
    db.close().unwrap();
    println!("{bytes} segments");
    let path = world.path();
    let wal = run(0, &["--json", "wal", path.to_str().unwrap()]);
    let lines: Vec<serde_json::Value> =
        wal.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let last = lines.iter().rev().find(|line| line["sequence"].is_u64()).unwrap();
    let start = lines[0]["start"]["lsn"].as_u64().unwrap();
    let offset = 4096 + last["lsn"].as_u64().unwrap() - start;
    // Corrupt the last record in both the segment and the ring buffer.
    for path in world.files(|name| name.ends_with(".wal")) {
        flip(&path, offset + 20);
    }
    let ring = world.path().join("RING");
    let capacity = fs::metadata(&ring).unwrap().len() - 4096;
    flip(&ring, 4096 + last["lsn"].as_u64().unwrap() % capacity + 20);
    let path = path.to_str().unwrap();
    assert!(run(1, &["check", path]).contains("corrupt: "));
    // Simulate a repair that was killed just after it removed the old WAL.
    let made = world.path().join("lost-1/new-log-90000");
    fs::create_dir_all(&made).unwrap();
    fs::write(made.join("000007.wal"), b"half").unwrap();
    for old in world.files(|name| name.ends_with(".wal") || name == "RING") {
        fs::rename(&old, world.path().join("lost-1").join(old.file_name().unwrap())).unwrap();
    }
    assert!(run(1, &["check", path]).contains("a repair was interrupted"));
    let told = run(0, &["repair", path]);
    assert!(told.contains("to a new WAL"), "{told}");
    run(0, &["check", path]);
    assert!(world.contents() == before);
}

#[test]
fn a_sound_database_is_let_alone() {
    let world = World::filled(12);
    let path = world.path();
    let before: Vec<Vec<u8>> = world.files(|_| true).iter().map(|p| fs::read(p).unwrap()).collect();
    assert!(run(0, &["repair", path.to_str().unwrap()]).contains("nothing to repair"));
    let after: Vec<Vec<u8>> = world.files(|_| true).iter().map(|p| fs::read(p).unwrap()).collect();
    assert!(before == after);
}

#[test]
fn tables_that_contradict_each_other_are_merged() {
    // A read stops at the first table that has the key. Each of these tables is newer than the
    // other for one key, so no order of the two is correct.
    let world = World::new(13);
    fs::create_dir(world.path()).unwrap();
    write_table(&world, 900, &[(b"a", 9, "newest"), (b"b", 2, "old"), (b"gone", 5, "old")]);
    write_table(&world, 901, &[(b"a", 3, "old"), (b"b", 8, "newest"), (b"gone", 7, "")]);
    let told = repair(&world);
    assert!(told.contains("merge of 2 tables"), "{told}");
    let newest = |key: &[u8]| (key.to_vec(), b"newest".to_vec());
    assert_eq!(world.contents()["default"], [newest(b"a"), newest(b"b")].into());
}

#[test]
fn a_newer_entry_deep_in_the_tree_never_hides_one_above_it() {
    // Tables cannot be ordered by their largest sequence number. Table 901 has the newest entry in
    // the keyspace, but also an old version of `k`.
    let world = World::new(14);
    fs::create_dir(world.path()).unwrap();
    write_table(&world, 900, &[(b"k", 9, "newest")]);
    write_table(&world, 901, &[(b"a", 0, "newest"), (b"k", 3, "old"), (b"q", 20, "newest")]);
    repair(&world);
    let newest = |key: &[u8]| (key.to_vec(), b"newest".to_vec());
    let expected = [newest(b"a"), newest(b"k"), newest(b"q")];
    assert_eq!(world.contents()["default"], expected.into());
    let db = Db::open(world.path(), options()).unwrap();
    assert_eq!(db.get(b"k").unwrap().as_deref(), Some(&b"newest"[..]));
    db.close().unwrap();
}

/// Returns options with an L0 trigger high enough that the test's flushes start no compaction.
fn roomy() -> Options {
    let mut options = options();
    options.default_keyspace.level0_tables = 32;
    options
}

/// Like [`large_l0_options`], with a change log large enough to retain every change.
fn followed() -> Options {
    let mut options = roomy();
    options.change_log_bytes = 1 << 30;
    // With a change log, memtables count twice against the memory limit.
    options.memory_limit = 8 << 20;
    options
}

/// Opens a database that flushes and compacts only on request.
fn open_idle(path: &Path) -> Db {
    let environment = Environment::manual(Arc::new(PosixDisk::new()));
    Db::open_in(environment, path, roomy()).unwrap()
}

#[test]
fn a_damaged_change_file_is_taken_out() {
    // The repaired database passes `check`, and the change feed reports the missing changes.
    let world = World::new(15);
    let db = Db::open(world.path(), followed()).unwrap();
    let before = db.snapshot().sequence();
    db.put(b"a", &[7; 100]).unwrap();
    db.flush().unwrap();
    let after = db.snapshot().sequence();
    db.put(b"b", &[7; 100]).unwrap();
    db.flush().unwrap();
    db.close().unwrap();
    let name = format!("{:06}.chg", before + 1);
    flip(&world.path().join(&name), 60);
    assert!(repair(&world).contains(&format!("set aside {name}: ")));
    assert!(world.path().join("lost-1").join(&name).exists());
    let db = Db::open(world.path(), followed()).unwrap();
    assert!(db.get(b"a").unwrap().is_some());
    assert!(matches!(db.changes(before), Err(Error::ChangesGone { .. })));
    let commit = db.changes(after).unwrap().next().unwrap().unwrap();
    assert_eq!(commit.first(), after + 1);
    db.close().unwrap();
}

#[test]
fn the_feed_goes_over_nothing_that_a_cut_manifest_has_forgotten() {
    // If it is unknown which change files are live, the feed must fail instead of skipping changes.
    let world = World::new(16);
    let db = Db::open(world.path(), followed()).unwrap();
    db.put(b"a", &[7; 100]).unwrap();
    db.flush().unwrap();
    let after = db.snapshot().sequence();
    let manifest = world.files(|name| name.starts_with("MANIFEST")).remove(0);
    let size = manifest.metadata().unwrap().len();
    for _ in 0..8 {
        db.put(b"b", &[7; 100]).unwrap();
        db.flush().unwrap();
    }
    db.put(b"c", b"1").unwrap();
    db.close().unwrap();
    let bytes = fs::read(&manifest).unwrap();
    fs::write(&manifest, &bytes[..size as usize]).unwrap();
    repair(&world);
    let db = Db::open(world.path(), followed()).unwrap();
    assert!(db.get(b"b").unwrap().is_some());
    db.put(b"d", b"1").unwrap();
    assert!(matches!(db.changes(after), Err(Error::ChangesGone { .. })));
    db.close().unwrap();
}

/// Writes an L5 table for the default keyspace. An empty value becomes a tombstone.
fn write_table(world: &World, number: u64, entries: &[(&[u8], u64, &str)]) {
    write_table_of(world, number, (0, 5), entries);
}

/// Like [`write_table`], for the given keyspace and level.
fn write_table_of(
    world: &World,
    number: u64,
    (keyspace, level): (u32, u8),
    entries: &[(&[u8], u64, &str)],
) {
    let disk: Arc<dyn Disk> = Arc::new(PosixDisk::new());
    let path = name::table(&world.path(), FileNumber(number));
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
