//! Tests cursor seeks with a cold cache: the reads they issue, their results, and the propagation
//! of I/O errors. A *source* is one input of the merging cursor: an L0 table or a deeper level.

use crate::common::recording_disk::RecordingDisk;
use crate::common::{Random, tiny_options};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use treering_lsm::io::Disk;
use treering_lsm::io::sim::{Call, Fault};
use treering_lsm::{Cursor, Db, Environment, Error, Options, ReadOptions};

/// The number of L0 tables in the test database.
const L0_COUNT: usize = 4;

type Model = BTreeMap<Vec<u8>, Vec<u8>>;

fn key(number: u64) -> Vec<u8> {
    format!("key{number:06}").into_bytes()
}

fn options(direct_io: bool) -> Options {
    let mut options = tiny_options();
    options.direct_io = direct_io;
    options.memory_limit = 16 << 20;
    options.write_buffer_bytes = Some(512 << 10);
    options.default_keyspace.table_bytes = 256 << 10;
    options
}

fn open(disk: &RecordingDisk, direct_io: bool) -> Db {
    let environment = Environment::manual(Arc::new(disk.clone()));
    Db::open_in(environment, "/db", options(direct_io)).unwrap()
}

/// Creates a database with 3,000 keys in one level and [`L0_COUNT`] L0 tables. Each L0 table
/// overwrites every 8th key and deletes a few keys. The database is reopened to empty its cache.
fn filled_db(seed: u64, direct_io: bool) -> (RecordingDisk, Db, Model) {
    let disk = RecordingDisk::new(seed);
    let (mut random, mut model) = (Random::new(seed), Model::new());
    let db = open(&disk, direct_io);
    let mut put = |db: &Db, number: u64, model: &mut Model| {
        let value: Vec<u8> = (0..13).flat_map(|_| random.next_u64().to_le_bytes()).collect();
        db.put(&key(number), &value).unwrap();
        model.insert(key(number), value);
    };
    (0..3000).for_each(|number| put(&db, number, &mut model));
    db.compact().unwrap();
    for round in 0..L0_COUNT as u64 {
        (0..3000).step_by(8).for_each(|number| put(&db, number, &mut model));
        for number in (round..3000).step_by(97) {
            db.default_keyspace().delete(&key(number)).unwrap();
            model.remove(&key(number));
        }
        db.flush().unwrap();
    }
    assert_eq!(db.stats().keyspaces[0].levels[0].files, L0_COUNT as u64);
    db.close().unwrap();
    let db = open(&disk, direct_io);
    // Open the tables without caching any data blocks.
    let no_fill = ReadOptions { fill_cache: false, ..ReadOptions::default() };
    let mut cursor = db.default_keyspace().cursor(&no_fill).unwrap();
    cursor.seek_to_first().unwrap();
    cursor.seek_to_last().unwrap();
    disk.take_trace();
    (disk, db, model)
}

#[test]
fn cold_seek_reads_all_sources_in_one_batch() {
    for direct_io in [false, true] {
        let (disk, db, model) = filled_db(1, direct_io);
        for fill_cache in [false, true] {
            let options = ReadOptions { fill_cache, ..ReadOptions::default() };
            let mut cursor = db.default_keyspace().cursor(&options).unwrap();
            // Every source contains this key, so none needs to read a second block.
            assert!(cursor.seek(&key(1600)).unwrap());
            assert_eq!((cursor.key(), cursor.value()), (&key(1600)[..], &model[&key(1600)][..]));
            let io = disk.take_trace();
            assert_eq!((io.queues.as_slice(), io.round_trips()), (&[L0_COUNT + 1][..], 1));
            // A second cursor's seek is served from the cache if `fill_cache` is set.
            let mut cursor = db.default_keyspace().cursor(&options).unwrap();
            assert!(cursor.seek(&key(1600)).unwrap());
            let io = disk.take_trace();
            assert_eq!(io.reads.len(), if fill_cache { 0 } else { L0_COUNT + 1 });
        }
        let options = ReadOptions { fill_cache: false, ..ReadOptions::default() };
        type Seek = fn(&mut Cursor) -> treering_lsm::Result<bool>;
        let seeks: [Seek; 3] = [
            |cursor| cursor.seek_for_prev(&key(801)),
            |cursor| cursor.seek_to_first(),
            |cursor| cursor.seek_to_last(),
        ];
        for seek in seeks {
            let mut cursor = db.default_keyspace().cursor(&options).unwrap();
            assert!(seek(&mut cursor).unwrap());
            let io = disk.take_trace();
            assert_eq!(io.queues, [L0_COUNT + 1], "{io:?}");
            assert!(io.round_trips() <= 2, "{io:?}");
        }
    }
}

/// A seek issues the same reads in the same order, regardless of the order in which they complete.
#[test]
fn seek_reads_blocks_in_deterministic_order() {
    let trace = || {
        let (disk, db, _) = filled_db(2, false);
        let mut cursor = db.default_keyspace().cursor(&ReadOptions::default()).unwrap();
        (0..30).for_each(|number| assert!(cursor.seek(&key(number * 99)).is_ok()));
        (disk.inner.trace(), disk.inner.io_count())
    };
    let first = trace();
    assert!((0..3).all(|_| trace() == first));
}

#[test]
fn scan_after_cold_seek_needs_few_io_waits() {
    for direct_io in [false, true] {
        let (disk, db, _) = filled_db(3, direct_io);
        for (number, reverse) in [(400, false), (1503, false), (2000, true), (1111, true)] {
            let options = ReadOptions { fill_cache: false, ..ReadOptions::default() };
            let mut cursor = db.default_keyspace().cursor(&options).unwrap();
            cursor.seek(&key(number)).unwrap();
            for _ in 0..100 {
                assert!(if reverse { cursor.prev() } else { cursor.next() }.unwrap());
            }
            let io = disk.take_trace();
            // The seek waits once (a reverse scan seeks twice). Each source then waits once or
            // twice, because 100 entries span about 12 blocks.
            assert!(io.round_trips() <= 3 + 2 * (L0_COUNT + 1), "{number}: {io:?}");
            assert!(io.reads.len() > io.round_trips());
        }
    }
}

#[test]
fn readahead_stops_at_cursor_bounds() {
    let (disk, db, model) = filled_db(4, false);
    let mut options = ReadOptions { fill_cache: false, ..ReadOptions::default() };
    let read = |options: &ReadOptions, reverse: bool| {
        let mut cursor = db.default_keyspace().cursor(options).unwrap();
        let from = key(1000);
        let mut is_valid =
            if reverse { cursor.seek_for_prev(&from) } else { cursor.seek(&from) }.unwrap();
        let mut entry_count = 0;
        while is_valid && entry_count < 40 {
            assert_eq!(cursor.value(), model[cursor.key()]);
            entry_count += 1;
            is_valid = if reverse { cursor.prev() } else { cursor.next() }.unwrap();
        }
        (entry_count, disk.take_trace().bytes_read())
    };
    for reverse in [false, true] {
        options.lower_bound = None;
        options.upper_bound = None;
        let (_, unbounded_bytes) = read(&options, reverse);
        let bound = Some(key(if reverse { 970 } else { 1030 }));
        if reverse {
            options.lower_bound = bound
        } else {
            options.upper_bound = bound
        };
        let (entry_count, bounded_bytes) = read(&options, reverse);
        assert!((25..=31).contains(&entry_count), "{entry_count}");
        // 30 entries span 4 blocks in the level, and 1 or 2 blocks in each L0 table.
        assert!(bounded_bytes <= (6 + 2 * L0_COUNT) * 1200, "{bounded_bytes} bytes read");
        assert!(
            unbounded_bytes > bounded_bytes + (16 << 10),
            "{unbounded_bytes} bytes read without a bound, {bounded_bytes} with one"
        );
    }
}

fn current_entry(cursor: &Cursor) -> Option<(Vec<u8>, Vec<u8>)> {
    cursor.valid().then(|| (cursor.key().to_vec(), cursor.value().to_vec()))
}

fn owned(entry: Option<(&Vec<u8>, &Vec<u8>)>) -> Option<(Vec<u8>, Vec<u8>)> {
    entry.map(|(key, value)| (key.clone(), value.clone()))
}

#[test]
fn cold_cursors_match_model() {
    for seed in 10..16u64 {
        let (_disk, db, model) = filled_db(seed, seed % 2 == 0);
        let mut random = Random::new(seed);
        for fill_cache in [false, true] {
            for read_ahead in [false, true] {
                let mut bound = || random.one_in(2).then(|| key(random.below(3000)));
                let (lower_bound, upper_bound) = (bound(), bound());
                let is_in_bounds = |key: &Vec<u8>| {
                    lower_bound.as_ref().is_none_or(|bound| key >= bound)
                        && upper_bound.as_ref().is_none_or(|bound| key < bound)
                };
                let visible: Model = model
                    .iter()
                    .filter(|(key, _)| is_in_bounds(key))
                    .map(|(key, value)| (key.clone(), value.clone()))
                    .collect();
                let options = ReadOptions {
                    fill_cache,
                    read_ahead,
                    lower_bound: lower_bound.clone(),
                    upper_bound: upper_bound.clone(),
                    ..ReadOptions::default()
                };
                let mut cursor = db.default_keyspace().cursor(&options).unwrap();
                for _ in 0..60 {
                    let target = key(random.below(3100));
                    let expected = match random.below(8) {
                        0 => (cursor.seek_to_first(), visible.iter().next()).1,
                        1 => (cursor.seek_to_last(), visible.iter().next_back()).1,
                        2 | 3 => {
                            cursor.seek_for_prev(&target).unwrap();
                            visible.range(..=target).next_back()
                        }
                        _ => {
                            cursor.seek(&target).unwrap();
                            visible.range(target..).next()
                        }
                    };
                    assert_eq!(current_entry(&cursor), owned(expected), "seed {seed}");
                    for _ in 0..random.below(60) {
                        let Some((current_key, _)) = current_entry(&cursor) else { break };
                        let expected = if random.one_in(12) {
                            cursor.prev().unwrap();
                            visible.range(..current_key).next_back()
                        } else {
                            cursor.next().unwrap();
                            visible.range(current_key..).nth(1)
                        };
                        assert_eq!(current_entry(&cursor), owned(expected), "seed {seed}");
                    }
                }
            }
        }
    }
}

#[test]
fn block_read_error_is_returned_and_the_next_seek_succeeds() {
    let mut fault_count = 0;
    for direct_io in [false, true] {
        let (disk, db, model) = filled_db(5, direct_io);
        let names = disk.list(Path::new("/db")).unwrap();
        let tables = names.iter().filter(|name| name.ends_with(".sst"));
        for table in tables.map(|name| Path::new("/db").join(name)) {
            for fault in [Fault::Error(5), Fault::Flip, Fault::Short] {
                let options = ReadOptions { fill_cache: false, ..ReadOptions::default() };
                let mut cursor = db.default_keyspace().cursor(&options).unwrap();
                let faulty_table: PathBuf = table.clone();
                disk.inner.fail_matching(
                    move |call, path| call == Call::Read && path == faulty_table,
                    fault,
                    true,
                );
                let faults_before = disk.inner.fault_count();
                let result = cursor.seek(&key(1600));
                disk.inner.clear_faults();
                let has_fired = disk.inner.fault_count() > faults_before;
                fault_count += u32::from(has_fired);
                match (fault, result) {
                    (Fault::Error(_), Err(Error::Io { path, .. })) if has_fired => {
                        assert_eq!(path, table);
                        assert!(!cursor.valid());
                    }
                    (Fault::Flip, Err(Error::Corruption { path, .. })) if has_fired => {
                        assert_eq!(path, table);
                        assert!(!cursor.valid());
                    }
                    // The flipped bit may be in the extra bytes that a direct read fetches around
                    // the block.
                    (_, Ok(true)) if !has_fired || !matches!(fault, Fault::Error(_)) => {}
                    (fault, result) => {
                        panic!("{fault:?} in {table:?}: unexpected result {result:?}")
                    }
                }
                assert!(cursor.seek(&key(1600)).unwrap());
                assert_eq!(cursor.value(), model[&key(1600)]);
                assert!(cursor.next().unwrap());
                assert_eq!(cursor.value(), model[cursor.key()]);
            }
        }
    }
    // A direct read of a single alignment unit cannot be shortened.
    assert!(fault_count as usize >= 5 * (L0_COUNT + 1), "only {fault_count} faults fired");
}
