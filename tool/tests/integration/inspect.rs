//! Tests of the read-only commands: their output, and that they detect bit flips and report the
//! corrupt file.

use crate::common::{self, Fixture, flip_bit, options, run, run_failing};
use serde_json::Value;
use std::fs;
use std::path::Path;
use treering_lsm::{Db, WriteBatch};

fn path_str(path: &Path) -> &str {
    path.to_str().unwrap()
}

fn json_lines(output: &str) -> Vec<Value> {
    output.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

/// Creates a small database with one table, and one batch that is only in the WAL.
fn small_database() -> Fixture {
    let fixture = Fixture::new(0);
    let db = fixture.open();
    db.put(b"oak", b"600 years").unwrap();
    db.put(b"yew\x00\xff", b"2000").unwrap();
    db.delete(b"ash").unwrap();
    db.flush().unwrap();
    let ages = db.create_keyspace("ages", common::keyspace_options()).unwrap();
    let mut options = ages.options().unwrap();
    options.ttl = Some(std::time::Duration::from_secs(3600));
    ages.set_options(options).unwrap();
    let mut batch = WriteBatch::new();
    batch.put(&ages, b"elm", b"300").unwrap();
    batch.delete(db.default_keyspace(), b"oak").unwrap();
    db.write(&batch, &Default::default()).unwrap();
    db.close().unwrap();
    fixture
}

#[test]
fn manifest_prints_edits_and_resulting_state() {
    let fixture = small_database();
    let path = fixture.path();
    let stdout = run(0, &["manifest", path_str(&path)]);
    for expected in [
        "create keyspace 1 \"ages\"",
        "change options of keyspace 1 \"ages\"",
        "L0 trigger 2, TTL 3600s",
        "+ 000002.sst to L0",
        "L0: 1 table",
        "\"ash\" to \"yew",
    ] {
        assert!(stdout.contains(expected), "{expected}: {stdout}");
    }
    let document = &json_lines(&run(0, &["--json", "manifest", path_str(&path)]))[0];
    assert_eq!(document["keyspaces"][1]["name"], "ages");
    let manifest = fixture.files(|name| name.starts_with("MANIFEST")).pop().unwrap();
    assert!(run(0, &["manifest", path_str(&manifest)]).contains("current manifest"));
    flip_bit(&manifest, 40);
    assert!(run(1, &["manifest", path_str(&manifest)]).contains("corrupt: "));
}

#[test]
fn wal_prints_records_operations_and_end() {
    let fixture = small_database();
    let path = fixture.path();
    let stdout = run(0, &["wal", path_str(&path), "--operations", "--values"]);
    for expected in ["put keyspace 1 \"elm\" = \"300\"", "delete keyspace 0 \"oak\"", "clean end"] {
        assert!(stdout.contains(expected), "{expected}: {stdout}");
    }
    let end = json_lines(&run(0, &["wal", path_str(&path), "--json"])).pop().unwrap();
    assert_eq!((&end["records"], &end["operations"]), (&Value::from(1), &Value::from(2)));
    assert_eq!(end["end"]["why"], "clean end");
    fs::remove_file(path.join("RING")).unwrap();
    for segment in fixture.files(|name| name.ends_with(".wal")) {
        flip_bit(&segment, 4100);
    }
    assert!(run(1, &["wal", path_str(&path)]).contains("corrupt at LSN"));
}

#[test]
fn table_prints_properties_and_entries() {
    let fixture = small_database();
    let table = fixture.files(|name| name.ends_with(".sst")).pop().unwrap();
    let stdout = run(0, &["table", path_str(&table), "--entries", "--verify"]);
    for expected in [
        "1 tombstone",
        "blocked, 10 bits per key",
        "yew\\x00\\xff @2 put 4",
        "ash @3 delete 0",
        "OK: ",
    ] {
        assert!(stdout.contains(expected), "{expected}: {stdout}");
    }
    let documents = json_lines(&run(0, &["table", path_str(&table), "--entries", "--json"]));
    assert_eq!(documents[0]["table"]["entries"], 3);
    assert_eq!(documents[2]["key"], "oak");
    // A printed key is accepted as an argument.
    assert_eq!(
        run(0, &["scan", path_str(&fixture.path()), "--from", "yew\\x00\\xff", "--keys-only"]),
        "yew\\x00\\xff\n"
    );
}

#[test]
#[ignore = "ci"]
fn check_and_verify_report_the_file_with_a_bit_flip() {
    // `check` must detect a bit flip in a table, the manifest or `CURRENT`, and report that file.
    let mut fixture = Fixture::with_data(21);
    let path = fixture.path();
    let stdout = run(0, &["check", path_str(&path)]);
    assert!(stdout.contains("OK: "), "{stdout}");
    let all_paths = fixture.files(|_| true);
    let files: Vec<&str> = all_paths.iter().map(|file| path_str(file)).collect();
    run(0, &[&["verify"], &files[..]].concat());
    for file in fixture
        .files(|name| name.ends_with(".sst") || name.starts_with("MANIFEST") || name == "CURRENT")
    {
        let original_bytes = fs::read(&file).unwrap();
        let name = file.file_name().unwrap().to_str().unwrap();
        for _ in 0..2 {
            // Avoid the end of the file. A corrupt final mark record in a manifest counts as a torn
            // tail, and a table has 4 bytes that are never read.
            let offset = fixture.random.below(original_bytes.len() as u64 * 3 / 4);
            flip_bit(&file, offset);
            let stdout = run(1, &["check", path_str(&path)]);
            assert!(stdout.contains(name), "{name} at {offset}: {stdout}");
            let stdout = run(1, &["verify", path_str(&file)]);
            assert!(stdout.contains("corrupt: ") && stdout.contains(name), "{stdout}");
            fs::write(&file, &original_bytes).unwrap();
        }
    }
    run(0, &["check", path_str(&path)]);
}

#[test]
fn corrupt_wal_is_detected() {
    let fixture = small_database();
    let path = fixture.path();
    fs::remove_file(path.join("RING")).unwrap();
    let segment = fixture.files(|name| name.ends_with(".wal")).pop().unwrap();
    flip_bit(&segment, 4100);
    let name = segment.file_name().unwrap().to_str().unwrap();
    assert!(run(1, &["check", path_str(&path)]).contains(name));
    assert!(run(1, &["verify", path_str(&segment)]).contains("corrupt: "));
}

#[test]
fn check_reports_missing_and_orphaned_files() {
    let fixture = small_database();
    let path = fixture.path();
    fs::write(path.join("000999.sst"), b"").unwrap();
    fs::write(path.join("notes"), b"").unwrap();
    let stdout = run(0, &["check", path_str(&path)]);
    assert!(
        stdout.contains("orphaned file: 000999.sst") && stdout.contains("orphaned file: notes"),
        "{stdout}"
    );
    fs::remove_file(path.join("000002.sst")).unwrap();
    let document = &json_lines(&run(1, &["check", path_str(&path), "--json"]))[0];
    assert_eq!(document["verdict"], "damaged");
    assert_eq!(document["damage"][0]["file"], "000002.sst");
}

#[test]
fn check_blames_no_other_file_for_a_corrupt_manifest() {
    let fixture = small_database();
    let manifest = fixture.files(|name| name.starts_with("MANIFEST")).pop().unwrap();
    flip_bit(&manifest, 40);
    let document = &json_lines(&run(1, &["check", path_str(&fixture.path()), "--json"]))[0];
    assert_eq!(document["strays"], serde_json::json!([]));
    assert_eq!(document["damage"].as_array().unwrap().len(), 1, "{document}");
    assert_eq!(document["damage"][0]["file"], manifest.file_name().unwrap().to_str().unwrap());
}

#[test]
fn verify_mentions_a_gap_that_may_be_a_torn_tail() {
    let fixture = Fixture::new(0);
    let db = fixture.open();
    (0..40).for_each(|key| db.put(&[key], &[key; 1000]).unwrap());
    db.close().unwrap();
    // Only these files record that the segment was synced.
    let others = fixture.files(|name| !name.ends_with(".wal"));
    others.iter().for_each(|path| fs::remove_file(path).unwrap());
    let segment = fixture.files(|name| name.ends_with(".wal")).remove(0);
    assert!(!run(0, &["verify", path_str(&segment)]).contains("torn tail"));
    flip_bit(&segment, 9000);
    assert!(run(0, &["verify", path_str(&segment)]).contains("a torn tail begins at offset"));
}

#[test]
fn checking_an_unopened_checkpoint_creates_no_files() {
    let fixture = small_database();
    let copy = fixture.directory.path().join("copy");
    let db = Db::open(fixture.path(), options()).unwrap();
    db.checkpoint(&copy).unwrap();
    db.close().unwrap();
    let initial_files = common::files(&copy, |_| true);
    run(0, &["check", path_str(&copy)]);
    run(0, &["stats", path_str(&copy)]);
    assert_eq!(common::files(&copy, |_| true), initial_files);
}

#[test]
fn stats_totals_match_check() {
    let fixture = Fixture::with_data(22);
    let path = fixture.path();
    let stdout = run(0, &["stats", path_str(&path)]);
    assert!(stdout.contains("keyspace 1 \"other\"") && stdout.contains("####"), "{stdout}");
    let document = &json_lines(&run(0, &["stats", path_str(&path), "--json"]))[0];
    let check = &json_lines(&run(0, &["check", path_str(&path), "--json"]))[0];
    let levels = |keyspace: &Value| keyspace["levels"].as_array().unwrap().clone();
    let keyspaces = document["keyspaces"].as_array().unwrap();
    let entries: u64 =
        keyspaces.iter().flat_map(levels).map(|level| level["entries"].as_u64().unwrap()).sum();
    assert_eq!(Some(entries), check["entries"].as_u64());
    // The repair tests rely on this fixture having several levels.
    let nonempty_levels = levels(&keyspaces[0]).iter().filter(|level| level["tables"] != 0).count();
    assert!(nonempty_levels >= 3, "{stdout}");
}

#[test]
fn wrong_keyspace_or_path_prints_a_hint() {
    let fixture = Fixture::new(0);
    let db = fixture.open();
    let path = fixture.path();
    let scan = || {
        let output = common::tool(&["scan", path_str(&path), "--count"]);
        assert_eq!((output.status.code(), &output.stdout[..]), (Some(0), &b"0\n"[..]));
        String::from_utf8(output.stderr).unwrap()
    };
    db.close().unwrap();
    assert_eq!(scan(), "");
    let db = fixture.open();
    let ages = db.create_keyspace("ages", common::keyspace_options()).unwrap();
    ages.put(b"oak", b"600 years").unwrap();
    drop(ages);
    db.close().unwrap();
    assert!(scan().contains("use --keyspace to scan another: ages"));
    for command in ["verify", "table"] {
        assert!(run_failing(&[command, path_str(&path)]).contains("or `check` the whole database"));
    }
}

#[test]
fn scan_honors_range_and_format_options() {
    let fixture = small_database();
    let path = fixture.path();
    let scan = |flags: &[&str]| run(0, &[&["scan", path_str(&path)], flags].concat());
    assert_eq!(scan(&[]), "yew\\x00\\xff = 2000\n");
    assert_eq!(scan(&["--keyspace", "ages"]), "elm = 300\n");
    assert_eq!(scan(&["--keyspace", "ages", "--hex"]), "656c6d = 333030\n");
    assert_eq!(scan(&["--keyspace", "ages", "--raw"]), "elm\t300\n");
    assert_eq!(scan(&["--keyspace", "ages", "--prefix", "\\x65", "--count"]), "1\n");
    assert_eq!(scan(&["--keyspace", "ages", "--to", "elm"]), "");
    assert_eq!(scan(&["--limit", "0"]), "");
    assert_eq!(json_lines(&scan(&["--json"]))[0]["key"], "yew\\x00\\xff");
    let stderr = run_failing(&["scan", path_str(&path), "--keyspace", "age"]);
    assert!(stderr.contains("available keyspaces: default, ages"), "{stderr}");
}

#[test]
fn invalid_arguments_print_helpful_errors() {
    let fixture = small_database();
    let path = fixture.path();
    for (arguments, expected) in [
        (&["chek", path_str(&path)][..], "'check'"),
        (&["scan", path_str(&path), "--from", "a\\q"], "invalid escape sequence"),
        (&["scan", path_str(&path), "--prefix", "a", "--from", "b"], "cannot be used with"),
        (&["wal", path_str(&path), "--values"], "--operations"),
        (&["check", "/nowhere/at/all"], "does not exist"),
        (&["table", path_str(&path.join("CURRENT"))], "is not a table file name"),
        (&["verify"], "FILE"),
    ] {
        let stderr = run_failing(arguments);
        assert!(stderr.contains(expected), "{arguments:?}: {stderr}");
    }
    assert!(run(0, &["repair", "--help"]).contains("may reappear"));
    assert!(run(0, &["scan", "--help"]).contains("read-only"));
}

#[test]
fn corrupt_and_orphaned_change_files_are_reported() {
    let fixture = Fixture::new(5);
    let mut options = common::options();
    options.change_log_bytes = 1 << 20;
    let db = treering_lsm::Db::open(fixture.path(), options).unwrap();
    for number in 0..2000u32 {
        db.put(&number.to_be_bytes(), &[1; 50]).unwrap();
    }
    db.flush().unwrap();
    db.close().unwrap();
    let path = fixture.path();
    run(0, &["check", path_str(&path)]);
    let files = fixture.files(|name| name == "000002.chg");
    assert!(run(0, &["verify", path_str(&files[0])]).contains("commits, sequence numbers 2 to"));
    let orphan = path.join("999999.chg");
    std::fs::copy(&files[0], &orphan).unwrap();
    assert!(
        run(0, &["check", path_str(&path)]).contains("999999.chg (not recorded in the manifest")
    );
    common::flip_bit(&files[0], 60);
    run(1, &["verify", path_str(&files[0])]);
    assert!(run(1, &["check", path_str(&path)]).contains(".chg at offset 32"));
}
