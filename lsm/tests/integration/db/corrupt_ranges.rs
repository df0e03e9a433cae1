//! Tests the repair of a corrupt table while the database is open.

use crate::common::{open, tiny_options};
use std::ops::Bound::Included;
use std::path::Path;
use treering_lsm::io::sim::SimDisk;
use treering_lsm::io::{Disk, OpenMode};
use treering_lsm::{Db, Error, Options, ReadOptions};

const KEY_COUNT: usize = 300;

fn key(number: usize) -> Vec<u8> {
    format!("key{number:04}").into_bytes()
}

fn options() -> Options {
    let mut options = tiny_options();
    options.default_keyspace.table_bytes = 1 << 20;
    options
}

/// Returns a database whose only table has a flipped bit at `position`, in 1/100 of its size.
fn corrupt_database(position: u64) -> Db {
    let disk = SimDisk::new(1);
    let db = open(&disk, &options()).unwrap();
    (0..KEY_COUNT).for_each(|it| db.default_keyspace().put(&key(it), &[it as u8; 40]).unwrap());
    db.default_keyspace().compact_range(None).unwrap();
    db.close().unwrap();
    let directory = Path::new("/db");
    let names = disk.list(directory).unwrap();
    let tables: Vec<_> = names.iter().filter(|name| name.ends_with(".sst")).collect();
    let [table] = tables[..] else { panic!("expected one table: {names:?}") };
    let path = directory.join(table);
    let size = disk.open(&path, OpenMode::READ).unwrap().size().unwrap();
    disk.flip_bit(&path, (size - 1) * position / 100 * 8).unwrap();
    open(&disk, &options()).unwrap()
}

fn read_all(db: &Db) -> Result<Vec<Vec<u8>>, Error> {
    db.default_keyspace().range(.., &ReadOptions::default())?.map(|entry| Ok(entry?.0)).collect()
}

#[test]
fn deleting_and_compacting_a_corrupt_range_keeps_all_other_keys() {
    // The first block, a middle block and the footer.
    for (position, is_whole_table) in [(0, false), (40, false), (100, true)] {
        let db = corrupt_database(position);
        let keyspace = db.default_keyspace();
        assert_eq!(keyspace.corrupt_ranges(), []);
        match position {
            40 => {
                // An overlapping write forces the compaction to read the table.
                keyspace.put(&key(0), &[0; 40]).unwrap();
                assert!(keyspace.compact_range(None).is_err());
            }
            _ => assert!(read_all(&db).is_err()),
        }
        let [range] = &keyspace.corrupt_ranges()[..] else { panic!("expected one range") };
        assert!(!range.is_deleted);
        let bounds = (&range.smallest[..], &range.largest[..]);
        keyspace.delete_range((Included(bounds.0), Included(bounds.1))).unwrap();
        assert!(keyspace.corrupt_ranges()[0].is_deleted);
        keyspace.compact_range(Some(bounds)).unwrap();
        assert_eq!(keyspace.corrupt_ranges(), []);
        let is_kept = |key: &Vec<u8>| !(bounds.0..=bounds.1).contains(&&key[..]);
        let kept: Vec<Vec<u8>> = (0..KEY_COUNT).map(key).filter(is_kept).collect();
        assert_eq!(kept.len() < KEY_COUNT / 2, is_whole_table, "{position}");
        assert_eq!(read_all(&db).unwrap(), kept);
        db.verify().unwrap();
    }
}

#[test]
fn verification_records_the_corrupt_range() {
    for position in [40, 100] {
        let db = corrupt_database(position);
        assert!(matches!(db.verify(), Err(Error::Corruption { .. })));
        let [range] = &db.default_keyspace().corrupt_ranges()[..] else { panic!("expected one") };
        assert_eq!(range.smallest == key(0), position == 100);
    }
}

#[test]
fn compaction_keeps_a_corrupt_block_that_is_still_visible() {
    let db = corrupt_database(40);
    let keyspace = db.default_keyspace();
    assert!(read_all(&db).is_err());
    let range = keyspace.corrupt_ranges().remove(0);
    let snapshot = db.snapshot();
    keyspace.delete_range(&range.smallest[..]..&range.largest[..]).unwrap();
    assert!(!keyspace.corrupt_ranges()[0].is_deleted, "the largest key remains");
    keyspace.delete_range((Included(&range.smallest[..]), Included(&range.largest[..]))).unwrap();
    assert!(matches!(keyspace.compact_range(None), Err(Error::Corruption { .. })));
    drop(snapshot);
    keyspace.compact_range(None).unwrap();
}
