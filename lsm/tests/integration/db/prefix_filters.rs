//! Tests prefix filters. A prefix scan skips tables that do not contain the prefix, and never skips
//! a table that does.

use crate::common::{Random, open, tiny_options};
use std::collections::BTreeMap;
use std::ops::Bound;
use std::path::PathBuf;
use treering_lsm::io::sim::SimDisk;
use treering_lsm::{
    Counter, Db, Error, FilterPolicy, IngestOptions, Isolation, Keyspace, KeyspaceOptions, Options,
    PerfContext, ReadOptions,
};

type Map = BTreeMap<Vec<u8>, Vec<u8>>;

fn with_prefix(prefix_bytes: Option<u16>) -> KeyspaceOptions {
    let mut options = tiny_options().default_keyspace;
    options.prefix_bytes = prefix_bytes;
    options.merge_operator = Some(Counter::NAME.to_owned());
    options
}

fn options(prefix_bytes: u16) -> Options {
    let mut options = tiny_options();
    options.default_keyspace = with_prefix(Some(prefix_bytes));
    options
}

/// Returns a key of 1 to 6 bytes from a small alphabet, so that many keys share a prefix.
fn key(random: &mut Random) -> Vec<u8> {
    let alphabet = [0, b'a', b'b', 0xfe, 0xff];
    (0..=random.below(6)).map(|_| alphabet[random.below(5) as usize]).collect()
}

fn check_random_scan(keyspace: &Keyspace, model: &Map, random: &mut Random, context: &str) {
    let (lower, upper) = (key(random), key(random));
    let mut read_options = ReadOptions::default();
    let (from, to) = match random.below(3) {
        0 if lower < upper => (Bound::Included(&lower[..]), Bound::Excluded(&upper[..])),
        1 => (Bound::Included(&lower[..]), Bound::Unbounded),
        _ => {
            let range = keyspace.prefix(&lower, &read_options).unwrap();
            let expected: Vec<_> = model.iter().filter(|(k, _)| k.starts_with(&lower)).collect();
            let is_reverse = random.one_in(2);
            let mut actual: Vec<_> = match is_reverse {
                true => range.rev().map(|entry| entry.unwrap()).collect(),
                false => range.map(|entry| entry.unwrap()).collect(),
            };
            if is_reverse {
                actual.reverse();
            }
            let actual = actual.iter().map(|(k, v)| (k, v.to_vec())).collect::<Vec<_>>();
            let expected = expected.into_iter().map(|(k, v)| (k, v.clone())).collect::<Vec<_>>();
            assert_eq!(actual, expected, "{context}: prefix {lower:?}");
            return;
        }
    };
    read_options.lower_bound = Some(lower.clone());
    if let Bound::Excluded(upper) = to {
        read_options.upper_bound = Some(upper.to_vec());
    }
    let expected: Vec<Vec<u8>> =
        model.range::<[u8], _>((from, to)).map(|(key, _)| key.clone()).collect();
    // Scan in both directions with one cursor, which must keep skipping the same tables.
    let mut cursor = keyspace.cursor(&read_options).unwrap();
    let (mut forward, mut backward) = (Vec::new(), Vec::new());
    let mut actual = cursor.seek_to_first().unwrap();
    while actual {
        forward.push(cursor.key().to_vec());
        actual = cursor.next().unwrap();
    }
    let mut actual = cursor.seek_to_last().unwrap();
    while actual {
        backward.push(cursor.key().to_vec());
        actual = cursor.prev().unwrap();
    }
    backward.reverse();
    assert_eq!(forward, expected, "{context}: {read_options:?}");
    assert_eq!(backward, expected, "{context}: {read_options:?}");
    // Seek to a random key, inside or outside the bounds.
    let target = key(random);
    let actual = cursor.seek(&target).unwrap().then(|| cursor.key().to_vec());
    let expected_next = expected.iter().find(|key| **key >= target).cloned();
    assert_eq!(actual, expected_next, "{context}: {read_options:?}, seek to {target:?}");
    let actual = cursor.seek_for_prev(&target).unwrap().then(|| cursor.key().to_vec());
    let expected_previous = expected.iter().rfind(|key| **key <= target).cloned();
    assert_eq!(
        actual, expected_previous,
        "{context}: {read_options:?}, seek_for_prev to {target:?}"
    );
    if !expected.is_empty() {
        let index = random.below(expected.len() as u64) as usize;
        assert!(cursor.seek(&expected[index]).unwrap());
        assert_eq!(cursor.prev().unwrap(), index > 0);
        assert!(index == 0 || cursor.next().unwrap() && cursor.key() == &expected[index][..]);
    }
}

/// Exports `map` through `other`, a keyspace whose prefix length may differ. Returns the paths of
/// the SST files.
fn export_via(db: &Db, other: &Keyspace, model: &Map, number: u64) -> Vec<PathBuf> {
    for (key, value) in model {
        other.put(key, value).unwrap();
    }
    let directory = format!("/files{number}");
    let files = other.export(.., &directory, &ReadOptions::default()).unwrap();
    other.delete_range(..).unwrap();
    db.flush().unwrap();
    files.into_iter().map(|file| file.path).collect()
}

#[test]
#[ignore = "ci"]
fn scans_with_prefix_filters_match_model() {
    // A scan must return every key, for any combination of key length, table prefix length and
    // bounds.
    for seed in 0..16 {
        let (disk, mut random) = (SimDisk::new(seed), Random::new(seed));
        let options = options(1 + random.below(4) as u16);
        let mut db = open(&disk, &options).unwrap();
        let other = with_prefix([None, Some(1), Some(3), Some(5)][random.below(4) as usize]);
        db.create_keyspace("other", other).unwrap();
        let mut model = Map::new();
        for step in 0..1500u64 {
            let keyspace = db.default_keyspace().clone();
            let key = key(&mut random);
            match random.below(60) {
                0 => db.flush().unwrap(),
                1 => while db.step().unwrap() {},
                2 if random.one_in(4) => db.compact().unwrap(),
                3 => {
                    let end = self::key(&mut random);
                    if key < end {
                        keyspace.delete_range(&key[..]..&end[..]).unwrap();
                        model.retain(|k, _| *k < key || *k >= end);
                    }
                }
                4 if random.one_in(4) => {
                    let ingested: Map =
                        (0..20).map(|_| (self::key(&mut random), vec![7; 30])).collect();
                    let paths = export_via(&db, &db.keyspace("other").unwrap(), &ingested, step);
                    keyspace.ingest(&paths, &IngestOptions::default()).unwrap();
                    model.extend(ingested);
                }
                5 if random.one_in(4) => {
                    db.close().unwrap();
                    db = open(&disk, &options).unwrap();
                }
                6..10 => {
                    keyspace.delete(&key).unwrap();
                    model.remove(&key);
                }
                10..14 => {
                    keyspace.delete(&key).unwrap();
                    keyspace.merge(&key, &Counter::add(3)).unwrap();
                    model.insert(key, Counter::add(3).to_vec());
                }
                _ => {
                    let value = vec![random.next_u64() as u8; 40];
                    keyspace.put(&key, &value).unwrap();
                    model.insert(key, value);
                }
            }
            check_random_scan(
                db.default_keyspace(),
                &model,
                &mut random,
                &format!("seed {seed} step {step}"),
            );
        }
        db.verify().unwrap();
    }
}

/// Creates a database with keys for even user IDs only, in L0 (at least 2 tables) and below. Its
/// filters have a false positive rate of about one in several million.
fn db_with_even_users(disk: &SimDisk, prefix_bytes: Option<u16>) -> Db {
    let mut options = tiny_options();
    options.default_keyspace = with_prefix(prefix_bytes);
    options.default_keyspace.filter = FilterPolicy::Blocked { bits: 40 };
    let db = open(disk, &options).unwrap();
    for user in (0..400u32).step_by(2) {
        for item in 0..30u32 {
            let key = [user.to_be_bytes(), item.to_be_bytes()].concat();
            db.put(&key, &[1; 30]).unwrap();
        }
        while db.step().unwrap() {}
    }
    db.flush().unwrap();
    while db.step().unwrap() {}
    for _ in 0..2 {
        db.put(&[0; 8], &[2; 30]).unwrap();
        db.put(&[&398u32.to_be_bytes()[..], &[0; 4]].concat(), &[2; 30]).unwrap();
        db.flush().unwrap();
    }
    let levels = db.default_keyspace().level_summary().levels;
    assert!(levels[0].tables >= 2, "{levels:?}");
    assert!(levels[1..].iter().any(|level| level.tables > 3), "{levels:?}");
    db
}

/// Scans the prefix of each odd user ID, none of which has keys. Returns the performance counters
/// and the number of disk calls.
fn scan_odd_users(disk: &SimDisk, db: &Db) -> (PerfContext, u64) {
    let uncached = ReadOptions { fill_cache: false, ..ReadOptions::default() };
    let scan = |user: u32| db.default_keyspace().prefix(&user.to_be_bytes(), &uncached).unwrap();
    let scan_all = || {
        for user in (1..400u32).step_by(2) {
            assert_eq!((scan(user).count(), scan(user).rev().count()), (0, 0));
        }
    };
    // The first pass opens the tables.
    scan_all();
    let first_io = disk.io_count();
    let ((), perf) = db.measure(scan_all);
    (perf, disk.io_count() - first_io)
}

#[test]
fn scan_of_absent_prefix_reads_no_blocks() {
    // Covers L0 and the deeper levels, and both scan directions.
    let disk = SimDisk::new(1);
    let unfiltered = db_with_even_users(&disk, None);
    let (perf, io_count) = scan_odd_users(&disk, &unfiltered);
    assert_eq!(perf.prefix_negatives, 0);
    assert!(io_count >= 400, "{io_count} disk calls, {perf:?}");
    drop(unfiltered);

    let disk = SimDisk::new(1);
    let filtered = db_with_even_users(&disk, Some(4));
    let (perf, io_count) = scan_odd_users(&disk, &filtered);
    assert_eq!((perf.blocks_read, io_count), (0, 0), "{perf:?}");
    assert!(perf.prefix_negatives >= 3 * 400, "{perf:?}");

    // A transaction's scans also use the filters, and still see its own writes.
    let keyspace = filtered.default_keyspace().clone();
    let mut transaction = filtered.transaction(Isolation::Snapshot);
    transaction.put(&keyspace, &7u32.to_be_bytes(), b"own").unwrap();
    let (entry_count, perf) = filtered.measure(|| {
        let (from, to) = (7u32.to_be_bytes(), 8u32.to_be_bytes());
        transaction.range(&keyspace, &from[..]..&to[..]).unwrap().count()
    });
    assert_eq!((entry_count, perf.blocks_read), (1, 0));
    assert!(perf.prefix_negatives >= 3, "{perf:?}");
}

#[test]
fn prefix_length_persists_across_reopen() {
    // The manifest stores `prefix_bytes`. A different value in the options of a later open is
    // ignored.
    let disk = SimDisk::new(1);
    let db = db_with_even_users(&disk, Some(4));
    db.close().unwrap();
    let db = open(&disk, &options(2)).unwrap();
    let (perf, io_count) = scan_odd_users(&disk, &db);
    assert_eq!((perf.blocks_read, io_count), (0, 0), "{perf:?}");
    db.compact().unwrap();
    let (perf, io_count) = scan_odd_users(&disk, &db);
    assert_eq!((perf.blocks_read, io_count), (0, 0), "{perf:?}");
    // User 399 is beyond the key range of every table, so its scans need no filter.
    assert!(perf.prefix_negatives >= 2 * 199, "{perf:?}");
    db.verify().unwrap();
}

#[test]
fn invalid_prefix_options_are_rejected() {
    let disk = SimDisk::new(1);
    let db = open(&disk, &tiny_options()).unwrap();
    for (prefix_bytes, filter) in [
        (0, FilterPolicy::Blocked { bits: 10 }),
        (257, FilterPolicy::Blocked { bits: 10 }),
        (4, FilterPolicy::None),
    ] {
        let mut options = with_prefix(Some(prefix_bytes));
        options.filter = filter;
        let result = db.create_keyspace("bad", options);
        assert!(matches!(result, Err(Error::InvalidOption { option: "prefix_bytes", .. })));
    }
}
