//! Tests of the commands on databases with blob files, intact and corrupt.

use crate::common::{self, Fixture, files, flip_bit, is_manifest, options, run};
use serde_json::Value;
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use treering_lsm::base::key::{KeyspaceId, Kind, Tag};
use treering_lsm::file::table_writer::{TableSpec, TableWriter};
use treering_lsm::format::blob::BlobPointer;
use treering_lsm::format::index::BlockHandle;
use treering_lsm::format::table_info::BlobReference;
use treering_lsm::io::Disk;
use treering_lsm::io::posix::PosixDisk;
use treering_lsm::{
    Compression, Db, Environment, FilterPolicy, IngestOptions, Options, WriteBatch, WriteOptions,
};

const KEY_COUNT: u64 = 10;
const VALUE_BYTES: u64 = 1000;
/// The size of an incompressible value in a blob file, with its length and its frame trailer.
const RECORD_BYTES: u64 = VALUE_BYTES + 12;
const HEADER_BYTES: u64 = 16;

fn key(number: u64) -> Vec<u8> {
    format!("key{number:06}").into_bytes()
}

/// Opens the database without background threads, so that its files are predictable.
fn open(fixture: &Fixture) -> Db {
    let mut options: Options = options();
    options.default_keyspace.blob_inline_bytes = 4;
    Db::open_in(Environment::manual(Arc::new(PosixDisk::new())), fixture.path(), options).unwrap()
}

fn random_value(fixture: &mut Fixture, number: u64) -> Vec<u8> {
    let value: Vec<u8> = (0..VALUE_BYTES).map(|_| fixture.random.next_u64() as u8).collect();
    model(fixture).insert(key(number), value.clone());
    value
}

fn model(fixture: &mut Fixture) -> &mut BTreeMap<Vec<u8>, Vec<u8>> {
    fixture.model.get_mut("default").unwrap()
}

fn put_and_flush(fixture: &mut Fixture, db: &Db, numbers: std::ops::Range<u64>) {
    for number in numbers {
        db.put(&key(number), &random_value(fixture, number)).unwrap();
    }
    db.flush().unwrap();
}

/// Returns a closed database with two versions of every key, each in its own table and blob file.
fn two_versions() -> Fixture {
    let mut fixture = Fixture::new(1);
    let db = open(&fixture);
    put_and_flush(&mut fixture, &db, 0..KEY_COUNT);
    db.compact().unwrap();
    put_and_flush(&mut fixture, &db, 0..KEY_COUNT);
    db.close().unwrap();
    assert_eq!((blob_files(&fixture).len(), tables(&fixture).len()), (2, 2));
    fixture
}

fn blob_files(fixture: &Fixture) -> Vec<PathBuf> {
    fixture.files(|name| name.ends_with(".blob"))
}

fn tables(fixture: &Fixture) -> Vec<PathBuf> {
    fixture.files(|name| name.ends_with(".sst"))
}

fn name(path: &Path) -> &str {
    path.file_name().unwrap().to_str().unwrap()
}

fn run_on(code: i32, command: &str, path: &Path, flags: &[&str]) -> String {
    run(code, &[&[command, path.to_str().unwrap()], flags].concat())
}

fn json(code: i32, command: &str, path: &Path) -> Value {
    serde_json::from_str(&run_on(code, command, path, &["--json"])).unwrap()
}

fn corrupt_value(file: &Path, index: u64) {
    flip_bit(file, HEADER_BYTES + index * RECORD_BYTES + 100);
}

fn remove_manifest(fixture: &Fixture) {
    for path in fixture.files(|name| name == "CURRENT" || is_manifest(name)) {
        fs::remove_file(path).unwrap();
    }
}

/// Repairs the database, and checks that it then verifies, has no orphaned data file and matches
/// the model, also after a compaction. Returns the plan.
fn repair(fixture: &Fixture) -> Value {
    let plan = json(0, "repair", &fixture.path());
    let strays = json(0, "check", &fixture.path())["strays"].to_string();
    assert!(!strays.contains(".blob") && !strays.contains(".sst"), "{strays}");
    for _before_and_after_compaction in 0..2 {
        assert!(fixture.contents() == fixture.model, "the contents differ from the model: {plan}");
        let db = open(fixture);
        db.verify().unwrap();
        db.compact().unwrap();
        db.close().unwrap();
    }
    plan
}

/// Returns the numbers of the keys that `plan` reports as lost, which `lost-values.txt` must list.
fn lost_keys(fixture: &Fixture, plan: &Value) -> Vec<u64> {
    let list = fs::read_to_string(fixture.path().join("lost-1/lost-values.txt"));
    let list = list.unwrap_or_default();
    let keys = plan["lost_values"].as_array().unwrap().iter();
    let keys: Vec<&str> = keys.map(|value| value["key"].as_str().unwrap()).collect();
    assert!(
        list.lines().count() == keys.len() && keys.iter().all(|key| list.contains(key)),
        "{list}"
    );
    assert_eq!(plan["lost_value_count"], keys.len());
    keys.iter().map(|key| key[3..].parse().unwrap()).collect()
}

#[test]
fn inspection_commands_show_blob_files() {
    let fixture = two_versions();
    let (path, blob, table) = (fixture.path(), &blob_files(&fixture)[1], &tables(&fixture)[1]);
    let file_bytes = HEADER_BYTES + KEY_COUNT * RECORD_BYTES;
    let check = json(0, "check", &path);
    assert_eq!((&check["blob_files"], &check["blob_values"]), (&2.into(), &20.into()));
    assert_eq!(check["blob_file_bytes"], 2 * file_bytes);
    assert!(run_on(0, "verify", blob, &[]).contains("OK: 10 values"));

    let stats = &json(0, "stats", &path)["keyspaces"][0];
    assert_eq!((&stats["blob_files"], &stats["blob_garbage_bytes"]), (&2.into(), &0.into()));
    assert_eq!(stats["levels"][0]["blob_bytes"], KEY_COUNT * RECORD_BYTES);
    assert!(run_on(0, "stats", &path, &[]).contains("2 blob files"));

    let keyspace = &json(0, "manifest", &path)["keyspaces"][0];
    assert_eq!(keyspace["options"]["blob_inline_bytes"], 4);
    assert_eq!(keyspace["blob_files"][1]["file_bytes"], file_bytes);
    assert_eq!(keyspace["levels"][0][0]["blob_references"][0]["bytes"], KEY_COUNT * RECORD_BYTES);
    assert!(run_on(0, "manifest", &path, &[]).contains(&format!("+ {}", name(blob))));

    let dump = run_on(0, "table", table, &["--entries", "--verify"]);
    assert!(dump.contains(&format!("put 1000 in {} at offset 20", name(blob))), "{dump}");
    let raw = common::tool(&["scan", path.to_str().unwrap(), "--raw", "--limit", "1"]).stdout;
    assert_eq!(raw, [&key(0)[..], b"\t", &fixture.model["default"][&key(0)], b"\n"].concat());
}

#[test]
fn scans_without_values_do_not_read_blob_files() {
    let fixture = two_versions();
    corrupt_value(&blob_files(&fixture)[1], 3);
    assert_eq!(run_on(0, "scan", &fixture.path(), &["--count"]), "10\n");
    assert_eq!(run_on(0, "scan", &fixture.path(), &["--keys-only"]).lines().count(), 10);
    assert_eq!(run_on(1, "scan", &fixture.path(), &[]).lines().count(), 3);
}

#[test]
fn check_reports_corrupt_missing_and_orphaned_blob_files() {
    let fixture = two_versions();
    let (path, blobs) = (fixture.path(), blob_files(&fixture));
    fs::copy(&blobs[0], path.join("000777.blob")).unwrap();
    assert!(run_on(0, "check", &path, &[]).contains("orphaned file: 000777.blob"));
    run_on(1, "verify", &path.join("000777.blob"), &[]);

    corrupt_value(&blobs[1], 3);
    let report = run_on(1, "check", &path, &[]);
    assert!(report.contains("1 value that the tables point to"), "{report}");
    assert!(report.contains(name(&blobs[1])) && report.contains("key000003"), "{report}");

    fs::remove_file(&blobs[0]).unwrap();
    let report = json(1, "check", &path);
    assert_eq!((&report["lost_blob_values"], &report["blob_values"]), (&11.into(), &9.into()));
    assert_eq!(report["damage"][0]["file"], name(&blobs[0]));
    assert!(report["damage"][0]["reason"].as_str().unwrap().contains("does not exist"));
}

#[test]
fn a_corrupt_value_loses_only_its_key_and_no_older_version_reappears() {
    for loses_manifest in [false, true] {
        let mut fixture = two_versions();
        let blob = blob_files(&fixture).remove(1);
        corrupt_value(&blob, 3);
        model(&mut fixture).remove(&key(3));
        if loses_manifest {
            remove_manifest(&fixture);
            // The WAL still holds the value.
            for path in fixture.files(|name| name == "RING" || name.ends_with(".wal")) {
                fs::remove_file(path).unwrap();
            }
        }
        let plan = run_on(0, "repair", &fixture.path(), &["--dry-run"]);
        assert!(plan.contains("lost value: key \"key000003\""), "{plan}");
        assert_eq!(lost_keys(&fixture, &repair(&fixture)), [3]);
        assert!(fixture.path().join("lost-1").join(name(&blob)).exists());
    }
}

#[test]
fn a_missing_or_truncated_blob_file_loses_only_its_unreadable_values() {
    for kept_count in [None, Some(6)] {
        let mut fixture = two_versions();
        let blob = blob_files(&fixture).remove(1);
        let bytes = fs::read(&blob).unwrap();
        match kept_count {
            Some(count) => {
                fs::write(&blob, &bytes[..(HEADER_BYTES + count * RECORD_BYTES) as usize]).unwrap()
            }
            None => fs::remove_file(&blob).unwrap(),
        }
        let lost: Vec<u64> = (kept_count.unwrap_or(0)..KEY_COUNT).collect();
        lost.iter().for_each(|number| drop(model(&mut fixture).remove(&key(*number))));
        assert_eq!(lost_keys(&fixture, &repair(&fixture)), lost);
    }
}

#[test]
fn a_corrupt_header_or_an_overwritten_value_loses_no_key() {
    let fixture = two_versions();
    let blobs = blob_files(&fixture);
    corrupt_value(&blobs[0], 5);
    flip_bit(&blobs[1], 2);
    assert_eq!(lost_keys(&fixture, &repair(&fixture)), [5]);
}

#[test]
fn repair_numbers_new_blob_files_after_their_table() {
    let fixture = two_versions();
    flip_bit(&blob_files(&fixture)[1], 2);
    run_on(0, "repair", &fixture.path(), &[]);
    let manifest = json(0, "manifest", &fixture.path());
    let table = &manifest["keyspaces"][0]["levels"][0][0];
    let numbers =
        [&table["number"], &table["blob_references"][0]["number"], &manifest["next_file"]];
    assert!(
        numbers.map(|number| number.as_u64().unwrap()).is_sorted_by(|a, b| a < b),
        "{manifest}"
    );
    let db = open(&fixture);
    let inline = db.default_keyspace().inline_only().get(&key(0)).unwrap().unwrap();
    assert_eq!(inline[..], fixture.model["default"][&key(0)][..4]);
}

#[test]
fn repair_can_be_repeated_after_it_wrote_its_new_files() {
    let mut fixture = two_versions();
    corrupt_value(&blob_files(&fixture)[1], 3);
    model(&mut fixture).remove(&key(3));
    let originals: Vec<_> =
        fixture.files(|_| true).into_iter().map(|path| (fs::read(&path).unwrap(), path)).collect();
    run_on(0, "repair", &fixture.path(), &[]);
    remove_manifest(&fixture);
    originals.into_iter().for_each(|(bytes, path)| fs::write(path, bytes).unwrap());
    let plan = repair(&fixture);
    assert_eq!(plan["rewrites"].as_array().unwrap().len(), 1, "{plan}");
}

#[test]
fn the_blob_files_of_a_corrupt_table_are_set_aside() {
    let fixture = two_versions();
    let blob = blob_files(&fixture).remove(0);
    flip_bit(&tables(&fixture)[0], 10);
    assert_eq!(lost_keys(&fixture, &repair(&fixture)), [0; 0]);
    assert!(!blob.exists() && fixture.path().join("lost-1").join(name(&blob)).exists());
}

#[test]
fn a_leftover_table_without_its_blob_file_does_not_hide_relocated_values() {
    let mut fixture = Fixture::new(2);
    let db = open(&fixture);
    // The snapshot preserves the sequence numbers, by which repair recognizes the copies.
    let snapshot = db.snapshot();
    put_and_flush(&mut fixture, &db, 0..KEY_COUNT);
    let leftover = tables(&fixture).remove(0);
    let (bytes, blob) = (fs::read(&leftover).unwrap(), blob_files(&fixture).remove(0));
    put_and_flush(&mut fixture, &db, 0..3);
    db.compact().unwrap();
    drop(snapshot);
    db.close().unwrap();
    assert!(!blob.exists(), "the compaction did not relocate the values");
    fs::write(&leftover, bytes).unwrap();
    remove_manifest(&fixture);
    for path in fixture.files(|name| name == "RING" || name.ends_with(".wal")) {
        fs::remove_file(path).unwrap();
    }
    repair(&fixture);
}

#[test]
fn blob_values_survive_the_loss_of_the_manifest() {
    let mut fixture = Fixture::new(3);
    let mut options = options();
    options.default_keyspace.blob_min_bytes = Some(16);
    let db = Db::open(fixture.path(), options).unwrap();
    fixture.write(&db, 4000, 1000);
    db.wait_for_compactions().unwrap();
    db.close().unwrap();
    assert!(blob_files(&fixture).len() > 2);
    remove_manifest(&fixture);
    assert_eq!(lost_keys(&fixture, &repair(&fixture)), [0; 0]);
}

#[test]
fn a_large_batch_without_a_manifest_can_be_ingested_with_its_values() {
    let mut fixture = Fixture::new(4);
    let (db, mut batch) = (open(&fixture), WriteBatch::new());
    for number in 0..50 {
        batch
            .put(db.default_keyspace(), &key(number), &random_value(&mut fixture, number))
            .unwrap();
    }
    db.write(&batch, &WriteOptions::default()).unwrap();
    db.close().unwrap();
    assert!(!blob_files(&fixture).is_empty());
    remove_manifest(&fixture);
    assert!(run_on(0, "repair", &fixture.path(), &[]).contains("-with-values.sst"));
    let copies = files(&fixture.path().join("lost-1"), |name| name.ends_with("-with-values.sst"));
    let db = open(&fixture);
    db.default_keyspace().ingest(&copies, &IngestOptions::default()).unwrap();
    db.close().unwrap();
    assert!(fixture.contents() == fixture.model);
}

#[test]
fn references_that_do_not_match_the_pointers_are_corruption_of_the_table() {
    for (recorded_bytes, cause) in
        [(None, "no valid table info"), (Some(RECORD_BYTES - 1), "do not match the references")]
    {
        let fixture = two_versions();
        let number: u64 = name(&blob_files(&fixture)[1])[..6].parse().unwrap();
        let path = fixture.path().join("000099.sst");
        let spec = TableSpec {
            table_id: 99,
            block_bytes: 1024,
            compression: Compression::None,
            filter: FilterPolicy::None,
            prefix_bytes: None,
            keyspace: KeyspaceId(0),
            level: 0,
            direct: false,
            applied: 0,
        };
        let disk: Arc<dyn Disk> = Arc::new(PosixDisk::new());
        let (mut writer, mut encoded) = (TableWriter::create(&disk, &path, spec).unwrap(), vec![]);
        let frame = BlockHandle { offset: 20, bytes: RECORD_BYTES as u32 - 4 };
        BlobPointer { file: number, frame, value_bytes: VALUE_BYTES as u32 }
            .encode(&[], &mut encoded);
        writer.add(&key(50), Tag::new(5, Kind::Put).as_blob_pointer(), &encoded).unwrap();
        let file_bytes = HEADER_BYTES + KEY_COUNT * RECORD_BYTES;
        let reference = recorded_bytes.map(|bytes| BlobReference { number, file_bytes, bytes });
        writer.set_blob_references(reference.into_iter().collect());
        writer.finish().unwrap();
        assert!(run_on(1, "verify", &path, &[]).contains(cause));

        remove_manifest(&fixture);
        repair(&fixture);
        assert!(fixture.path().join("lost-1/000099.sst").exists());
    }
}
