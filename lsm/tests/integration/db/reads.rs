//! Tests the read API: the I/O that `multi_get` issues, key location, size estimates and cursor
//! refresh.

use crate::common::{open, tiny_options};
use std::path::Path;
use treering_lsm::io::Disk;
use treering_lsm::io::sim::SimDisk;
use treering_lsm::{Db, Error, FilterPolicy, KeyLocation, ReadOptions};

fn key(number: u32) -> Vec<u8> {
    format!("key{number:04}").into_bytes()
}

/// Creates a database with 2,000 keys in tables and an empty cache.
fn filled_db(disk: &SimDisk) -> Db {
    let db = open(disk, &tiny_options()).unwrap();
    (0..2000).for_each(|number| db.put(&key(number), &[7; 100]).unwrap());
    db.compact().unwrap();
    db
}

/// Simulations must be reproducible (guarantee 6 of `io::sim`), so the order of block reads must
/// not depend on a randomly seeded hash.
#[test]
fn multi_get_reads_blocks_in_deterministic_order() {
    let trace = || {
        let disk = SimDisk::new(1);
        let db = filled_db(&disk);
        let keys: Vec<Vec<u8>> = (0..40).map(|number| key(number * 50)).collect();
        let keys: Vec<&[u8]> = keys.iter().map(Vec::as_slice).collect();
        let options = ReadOptions { fill_cache: false, ..ReadOptions::default() };
        assert!(
            db.default_keyspace().multi_get(&keys, &options).iter().all(|result| result.is_ok())
        );
        (disk.trace(), disk.io_count())
    };
    let first = trace();
    assert!((0..4).all(|_| trace() == first));
}

/// Filters are disabled, so a lookup reads each of the 3 L0 tables, and then the level below, until
/// it finds the key.
#[test]
fn multi_get_matches_single_gets_in_results_and_read_count() {
    let layered_db = |disk: &SimDisk| {
        let mut options = tiny_options();
        options.default_keyspace.filter = FilterPolicy::None;
        let db = open(disk, &options).unwrap();
        (0..2000).for_each(|number| db.put(&key(number), &[9; 100]).unwrap());
        db.compact().unwrap();
        for round in 0..3 {
            (round..2000)
                .step_by(7)
                .for_each(|number| db.put(&key(number), &[round as u8]).unwrap());
            (round..2000).step_by(90).for_each(|number| db.delete(&key(number)).unwrap());
            db.flush().unwrap();
        }
        db
    };
    // Use more keys than `multi_get` processes at once and more than it keeps in flight. Some are
    // duplicates and some were never written.
    let keys: Vec<Vec<u8>> = (0..300).map(|number| key(number * 37 % 2100)).collect();
    let keys: Vec<&[u8]> = keys.iter().chain(&keys[..50]).map(Vec::as_slice).collect();
    let (get_disk, multi_get_disk) = (SimDisk::new(3), SimDisk::new(3));
    let (get_db, multi_get_db) = (layered_db(&get_disk), layered_db(&multi_get_disk));
    let (get_start, multi_get_start) = (get_disk.io_count(), multi_get_disk.io_count());
    let expected: Vec<_> = keys.iter().map(|key| get_db.get(key).unwrap()).collect();
    let multi_get = |options: &ReadOptions| -> Vec<_> {
        let result = multi_get_db.default_keyspace().multi_get(&keys, options);
        result.into_iter().map(Result::unwrap).collect()
    };
    assert_eq!(multi_get(&ReadOptions::default()), expected);
    let read_count = multi_get_disk.io_count() - multi_get_start;
    assert_eq!(read_count, get_disk.io_count() - get_start);
    assert!(read_count > 100, "only {read_count} reads");
    assert_eq!(multi_get(&ReadOptions::default()), expected);
    assert_eq!(
        multi_get_disk.io_count() - multi_get_start,
        read_count,
        "the second multi_get should read only from the cache"
    );
    let no_fill = ReadOptions { fill_cache: false, ..ReadOptions::default() };
    assert_eq!(multi_get(&no_fill), expected);
}

#[test]
fn locate_returns_the_location_of_the_newest_visible_entry() {
    let db = filled_db(&SimDisk::new(2));
    let keyspace = db.default_keyspace();
    let latest = ReadOptions::default();
    let snapshot_options = ReadOptions { snapshot: Some(db.snapshot()), ..ReadOptions::default() };
    assert_eq!(keyspace.locate(&key(5), &latest).unwrap(), Some(KeyLocation::Level(6)));
    assert_eq!(keyspace.locate(b"never written", &latest).unwrap(), None);
    keyspace.delete(&key(5)).unwrap();
    assert_eq!(keyspace.locate(&key(5), &latest).unwrap(), Some(KeyLocation::Memtable));
    assert_eq!(keyspace.locate(&key(5), &snapshot_options).unwrap(), Some(KeyLocation::Level(6)));
    db.flush().unwrap();
    assert_eq!(keyspace.locate(&key(5), &latest).unwrap(), Some(KeyLocation::Level(0)));
    drop(snapshot_options);
    db.compact().unwrap();
    assert_eq!(keyspace.locate(&key(5), &latest).unwrap(), None);
}

#[test]
fn estimate_is_accurate_to_about_one_block_per_table() {
    let disk = SimDisk::new(1);
    let db = filled_db(&disk);
    let keyspace = db.default_keyspace();
    let whole = keyspace.estimate(..).unwrap();
    assert_eq!(whole.entries, 2000);
    let table_bytes: u64 = db.stats().keyspaces[0].levels.iter().map(|level| level.bytes).sum();
    assert_eq!(whole.file_bytes, table_bytes);
    let (first, middle, last) = (key(0), key(800), key(2000));
    let left = keyspace.estimate(&first[..]..&middle[..]).unwrap();
    let right = keyspace.estimate(&middle[..]..&last[..]).unwrap();
    assert!((780..=820).contains(&left.entries), "{left:?}");
    assert!(whole.entries - left.entries - right.entries <= 2, "{left:?} {right:?}");
    let empty_ranges = [keyspace.estimate(&last[..]..), keyspace.estimate(&middle[..]..&first[..])];
    assert!(
        empty_ranges
            .iter()
            .all(|result| result.as_ref().is_ok_and(|result| result.file_bytes == 0))
    );
    // Estimates use only the manifest and the table indexes, and ignore the memtables.
    db.put(b"unflushed", b"1").unwrap();
    assert_eq!(keyspace.estimate(..).unwrap(), whole);
}

#[test]
fn cursor_refresh_keeps_position_and_releases_obsolete_tables() {
    let disk = SimDisk::new(1);
    let db = filled_db(&disk);
    let keyspace = db.default_keyspace();
    let table_count =
        || disk.list(Path::new("/db")).unwrap().iter().filter(|n| n.ends_with("sst")).count();
    let cursor_at = |snapshot| {
        let options = ReadOptions { snapshot, upper_bound: Some(key(1999)), ..Default::default() };
        keyspace.cursor(&options).unwrap()
    };
    let (mut latest_cursor, mut snapshot_cursor) =
        (cursor_at(None), cursor_at(Some(db.snapshot())));
    assert!(latest_cursor.seek(&key(700)).unwrap() && snapshot_cursor.seek(&key(700)).unwrap());
    let tables_before = table_count();
    (0..2000).for_each(|number| db.put(&key(number), b"new").unwrap());
    db.delete(&key(700)).unwrap();
    db.compact().unwrap();
    assert!(
        table_count() > tables_before,
        "the cursors should pin the old tables: {} tables, {tables_before} before",
        table_count()
    );
    assert_eq!((latest_cursor.key(), latest_cursor.value()), (&key(700)[..], &[7; 100][..]));
    assert!(latest_cursor.refresh().unwrap() && snapshot_cursor.refresh().unwrap());
    assert_eq!((latest_cursor.key(), latest_cursor.value()), (&key(701)[..], &b"new"[..]));
    assert_eq!((snapshot_cursor.key(), snapshot_cursor.value()), (&key(700)[..], &[7; 100][..]));
    assert!(latest_cursor.prev().unwrap() && snapshot_cursor.prev().unwrap());
    assert_eq!((latest_cursor.key(), snapshot_cursor.key()), (&key(699)[..], &key(699)[..]));
    // A refresh keeps the bounds, and an invalid cursor stays invalid.
    assert!(latest_cursor.seek_to_last().unwrap());
    assert_eq!(latest_cursor.key(), key(1998));
    assert!(!latest_cursor.next().unwrap() && !latest_cursor.refresh().unwrap());
    drop(snapshot_cursor);
    (0..2000).for_each(|number| db.put(&key(number), b"newer").unwrap());
    db.compact().unwrap();
    latest_cursor.refresh().unwrap();
    while db.step().unwrap() {}
    assert!(
        table_count() <= tables_before,
        "obsolete tables are still pinned: {} tables, {tables_before} before",
        table_count()
    );
    db.close().unwrap();
    assert!(matches!(latest_cursor.refresh(), Err(Error::Closed)));
}
