//! Generates and checks the golden database `v1-later`, which covers the features of format version
//! 1 that the golden database `v1` lacks.
//!
//! Never overwrite a golden database. To generate one for a new format version, choose a new name
//! (the path is relative to the `lsm` directory):
//!
//! ```text
//! TREERING_GOLDEN=tests/golden/NAME \
//!     cargo test -p treering-lsm --features zstd --test integration format_golden::later
//! ```
//!
//! The database is built on the simulated disk with a fixed seed, and ends with a simulated process
//! kill. It contains:
//!
//! - time marks (which map times to sequence numbers) and a keyspace with a TTL;
//! - merge operands, both in tables and in the WAL;
//! - range tombstones that are live in the manifest, and one that has been removed from it;
//! - guard keys (user-defined keys at which tables are split) and an ingested table;
//! - a dropped keyspace that the WAL still refers to;
//! - change files with every kind of frame except "lost".
//!
//! The clock is set to the year 2100 and the TTL is 100 years, so no entry expires when a test
//! opens the database with the system clock.

use super::{
    Contents, Files, assert_matches_golden_text, decode_database, engine_contents, files_of,
    golden_files, save_golden_if_requested,
};
use crate::common::{other_options, tiny_options};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use treering_lsm::base::clock::{Clock, ManualClock};
use treering_lsm::io::Disk;
use treering_lsm::io::sim::SimDisk;
use treering_lsm::{
    Compression, Db, Environment, IngestOptions, KeyspaceOptions, Options, SstFileWriter,
};

/// The approximate time from the Unix epoch to the year 2100.
const UNTIL_2100: Duration = Duration::from_secs(130 * 365 * 24 * 3600);
/// The TTL of the expiring keyspace.
const CENTURY: Duration = Duration::from_secs(100 * 365 * 24 * 3600);
/// A duration longer than the interval between time marks.
const TIME_MARK_DELAY: Duration = Duration::from_secs(2 * 3600);

fn options() -> Options {
    let mut options = tiny_options();
    options.change_log_bytes = 1 << 20;
    options.default_keyspace.compression = [Compression::None; 7];
    options
}

fn keyspaces() -> [(&'static str, KeyspaceOptions); 3] {
    let mut appending = other_options();
    appending.merge_operator = Some("append".to_owned());
    let mut expiring = tiny_options().default_keyspace;
    expiring.ttl = Some(CENTURY);
    [("joined", appending), ("expiring", expiring), ("gone", other_options())]
}

fn key(number: usize) -> Vec<u8> {
    format!("ring/{number:03}").into_bytes()
}

/// Builds the database, and returns its files after a process kill and its expected contents.
fn build_database() -> treering_lsm::Result<(Files, Contents)> {
    let disk = SimDisk::new(2);
    let clock = Arc::new(ManualClock::default());
    clock.sleep(UNTIL_2100);
    let environment = || {
        let environment = Environment::manual(Arc::new(disk.clone()));
        Environment { clock: Arc::clone(&clock) as Arc<dyn Clock>, ..environment }
    };
    let db = Db::open_in(environment(), "/db", options())?;
    for (name, options) in keyspaces() {
        db.create_keyspace(name, options)?;
    }
    let (plain, appending) = (db.default_keyspace().clone(), db.keyspace("joined")?);
    let (expiring, dropped) = (db.keyspace("expiring")?, db.keyspace("gone")?);
    for round in 0..2 {
        for number in 0..40 {
            let key = key(number);
            plain.put(&key, format!("round {round} of {number}").as_bytes())?;
            appending.merge(&key, format!("({round})").as_bytes())?;
            expiring.put(&key, &[b'x'; 5])?;
            dropped.put(&key, b"not for long")?;
        }
        db.flush()?;
        clock.sleep(TIME_MARK_DELAY);
        db.step()?;
    }
    // The compaction applies this range tombstone to every table, which removes it from the
    // manifest.
    plain.delete_range(&key(0)[..]..&key(5)[..])?;
    db.compact()?;
    while db.step()? {}
    drop((plain, appending, expiring, dropped));
    db.close()?;

    let db = Db::open_in(environment(), "/db", options())?;
    let (plain, appending) = (db.default_keyspace().clone(), db.keyspace("joined")?);
    let expiring = db.keyspace("expiring")?;
    plain.set_guard_keys([key(10), key(20)])?;
    for number in (0..40).step_by(3) {
        appending.merge(&key(number), b"later")?;
        plain.put(&key(number), b"later")?;
    }
    plain.delete_range(&key(30)[..]..&key(33)[..])?;
    db.flush()?;
    plain.delete_range(&key(33)[..]..&key(36)[..])?;
    db.compact()?;
    while db.step()? {}
    let path = Path::new("/file");
    let shared_disk: Arc<dyn Disk> = Arc::new(disk.clone());
    let mut writer = SstFileWriter::create_on(&shared_disk, path, &other_options())?;
    for number in 50..60 {
        writer.put(&key(number), b"from outside")?;
    }
    writer.finish()?;
    plain.ingest(&[path], &IngestOptions::default())?;
    plain.delete_range(&key(15)[..]..&key(17)[..])?;
    expiring.delete(&key(7))?;
    db.flush()?;
    clock.sleep(TIME_MARK_DELAY);
    db.step()?;
    // Leave a record in the WAL for a keyspace that is then dropped.
    db.keyspace("gone")?.put(b"last", b"words")?;
    db.drop_keyspace("gone")?;
    appending.merge(&key(1), b"in the log")?;
    plain.delete_range(&key(38)[..]..&key(39)[..])?;
    Ok((files_of(&disk.after_kill()), engine_contents(&db)))
}

/// Asserts that `files` covers every feature listed in the module documentation, and passes the
/// decoded contents to `check_contents`.
fn assert_covers_later_features(files: &Files, check_contents: impl Fn(&Contents)) {
    // Tables of the dropped keyspace may still exist.
    let decoded = decode_database(files, true);
    check_contents(&decoded.contents);
    let missing: Vec<u64> =
        (1..=13).filter(|tag| !decoded.manifest.item_tags.contains(tag)).collect();
    assert!(missing.is_empty(), "the manifest has no items with tags {missing:?}");
    assert!(decoded.manifest.has_ttl && decoded.manifest.dropped_keyspaces.len() == 1);
    let tables = &decoded.manifest.tables;
    assert!(
        tables.values().any(|(_, _, info)| info.ingested.is_some()),
        "the manifest has no ingested table"
    );
    assert!(
        decoded.merged_values > 0
            && decoded.range_tombstones.in_wal > 0
            && decoded.range_tombstones.hidden > 0
    );
    assert!(
        decoded.wal.entries.iter().any(|entry| entry.kind == 3),
        "the WAL has no merge operand"
    );
    let is_dropped = |keyspace| decoded.manifest.dropped_keyspaces.contains(keyspace);
    assert!(decoded.wal.entries.iter().any(|entry| is_dropped(&entry.keyspace)));
    let [_, batches, ingests, ends, ..] = decoded.changes.frames;
    assert!(batches > 100 && ingests > 0 && ends == decoded.changes.files && ends > 1);
}

/// Files written by any release must remain readable as the format specification describes.
#[test]
fn independent_reader_decodes_golden_v1_later() {
    assert_covers_later_features(&golden_files("v1-later"), |decoded| {
        assert_matches_golden_text("v1-later", decoded)
    });
}

/// The generator must still produce a database with the same features in the current release.
#[test]
fn golden_v1_later_can_be_regenerated() {
    let (files, contents) = build_database().unwrap();
    assert_covers_later_features(&files, |decoded| assert_eq!(*decoded, contents));
    save_golden_if_requested("TREERING_GOLDEN", file!(), &files, &contents);
}
