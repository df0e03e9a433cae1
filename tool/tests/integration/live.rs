//! Tests the commands on a database that this process has open for writing.

use crate::common::{Fixture, KEY_COUNT, flip_bit, run, run_failing};
use std::sync::atomic::{AtomicBool, Ordering};
use treering_lsm::WriteOptions;

#[test]
fn open_database_can_be_inspected_but_not_repaired() {
    let fixture = Fixture::new(0);
    let (db, path) = (fixture.open(), fixture.path());
    let path = path.to_str().unwrap();
    db.put(b"oak", b"600").unwrap();
    db.flush().unwrap();
    db.put(b"yew", b"2000").unwrap();
    assert_eq!(run(0, &["scan", path]), "oak = 600\nyew = 2000\n");
    assert!(run(0, &["check", path]).contains("1 table; 0 blob files"));
    let wal = run(0, &["wal", path, "--operations"]);
    assert!(wal.contains("\"yew\"") && wal.contains("the database is open"), "{wal}");
    assert!(run_failing(&["repair", path]).contains("is open elsewhere"));

    flip_bit(&fixture.files(|name| name.ends_with(".sst"))[0], 5);
    let document: serde_json::Value =
        serde_json::from_str(&run(1, &["check", path, "--json"])).unwrap();
    assert!(document["open"] == true && document["damage"][0]["file"] == "000002.sst");
}

#[test]
fn busy_writer_causes_no_false_corruption() {
    let mut fixture = Fixture::new(0);
    let (db, path) = (fixture.open(), fixture.path());
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let inspector = scope.spawn(|| {
            let mut rounds = 0;
            while rounds < 10 || !is_done.load(Ordering::Relaxed) {
                for command in ["check", "manifest", "scan", "stats", "wal"] {
                    run(0, &[command, path.to_str().unwrap()]);
                }
                rounds += 1;
            }
        });
        while !inspector.is_finished() {
            fixture.write(&db, 50, KEY_COUNT);
            db.default_keyspace().put_with(b"synced", b"1", &WriteOptions::sync()).unwrap();
            is_done.store(db.stats().compaction_count >= 20, Ordering::Relaxed);
        }
    });
    assert!(db.stats().compaction_count >= 20);
}
