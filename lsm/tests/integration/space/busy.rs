//! The space of garbage returns within 30 s, whatever made it garbage and whatever is being
//! written.

use crate::fixture::{Fixture, MIB, key, options, value};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use treering_lsm::io::Disk;
use treering_lsm::io::sim::SimDisk;
use treering_lsm::{
    Clock, CompactionFilter, Cursor, FilterDecision, FilterEntry, Keyspace, KeyspaceOptions,
};

const DATA_BYTES: u64 = 8 * MIB;

/// The writes that go on while the garbage should be collected.
#[derive(Clone, Copy, Debug)]
enum Load {
    TinyPuts,
    OtherKeyspace,
    SameKeyspace,
}

/// Lets `seconds` pass under `load`.
fn run_load(fixture: &Fixture, data: &Keyspace, load: Load, seconds: u64) {
    let (keyspace, count, bytes) = match load {
        Load::TinyPuts => (fixture.db.default_keyspace(), 1, 1),
        Load::OtherKeyspace => (fixture.db.default_keyspace(), 30, 10_000),
        Load::SameKeyspace => (data, 30, 10_000),
    };
    for _ in 0..seconds {
        for number in 0..count {
            keyspace.put(&key(u64::MAX - number), &value(number, bytes)).unwrap();
            fixture.run_jobs();
        }
        fixture.clock.sleep(Duration::from_secs(1));
    }
}

fn stored_bytes(fixture: &Fixture) -> u64 {
    let stats = &fixture.db.stats().keyspaces[1];
    stats.levels.iter().map(|level| level.bytes).sum::<u64>() + stats.blob_garbage_bytes
}

/// Returns a database with `DATA_BYTES` in the keyspace "data", and the number of its keys.
fn filled(value_bytes: usize, ttl: Option<Duration>) -> (Fixture, Keyspace, u64) {
    let fixture = Fixture::new(&options());
    let mut keyspace_options = KeyspaceOptions::default();
    keyspace_options.ttl = ttl;
    let data = fixture.db.create_keyspace("data", keyspace_options).unwrap();
    let count = DATA_BYTES / value_bytes as u64;
    for number in 0..count {
        data.put(&key(number * 7919 % count), &value(number, value_bytes)).unwrap();
        if ttl.is_some() && number == count / 2 {
            run_load(&fixture, &data, Load::TinyPuts, 400);
        }
    }
    data.compact_range(None).unwrap();
    (fixture, data, count)
}

#[test]
#[ignore = "ci"]
fn garbage_of_every_kind_is_collected_under_every_load() {
    type Cause = fn(&Fixture, &Keyspace, u64);
    fn half(count: u64) -> impl Iterator<Item = [u8; 8]> {
        (0..count).step_by(2).map(key)
    }
    let causes: [(&str, Cause); 4] = [
        ("deletes", |_, data, count| half(count).for_each(|key| data.delete(&key).unwrap())),
        ("overwrites", |_, data, count| half(count).for_each(|key| data.put(&key, b"").unwrap())),
        ("a range delete", |_, data, count| data.delete_range(..key(count / 2)).unwrap()),
        ("a snapshot", |fixture, data, count| {
            let _snapshot = fixture.db.snapshot();
            half(count).for_each(|key| data.delete(&key).unwrap());
            data.compact_range(None).unwrap();
        }),
    ];
    for load in [Load::TinyPuts, Load::OtherKeyspace, Load::SameKeyspace] {
        for (name, cause) in causes {
            for value_bytes in [10_000, 600] {
                let (fixture, data, count) = filled(value_bytes, None);
                run_load(&fixture, &data, load, 10);
                cause(&fixture, &data, count);
                let bytes_min = (0..30)
                    .map(|_| {
                        run_load(&fixture, &data, load, 1);
                        stored_bytes(&fixture)
                    })
                    .min()
                    .unwrap();
                let stats = fixture.db.stats();
                assert!(
                    bytes_min < DATA_BYTES * 7 / 10,
                    "{name}, {load:?}, {value_bytes}:\n{stats}"
                );
            }
        }
    }
}

#[test]
fn fast_inserts_do_not_keep_the_garbage_of_a_range_delete() {
    let (fixture, data, count) = filled(600, None);
    data.delete_range(key(count / 4)..key(count / 2)).unwrap();
    // Each review interval inserts more than the garbage.
    for number in 0..30 * 60 {
        data.put(&key(count + number), &value(number, 10_000)).unwrap();
        fixture.clock.sleep(Duration::from_secs(1) / 60);
        fixture.run_jobs();
    }
    let stats = fixture.db.stats();
    assert!(stats.keyspaces[1].garbage_bytes < DATA_BYTES / 20, "{stats}");
}

#[test]
fn expired_entries_are_collected_before_the_rest_of_their_table_expires() {
    for value_bytes in [10_000, 600] {
        let (fixture, data, _) = filled(value_bytes, Some(Duration::from_secs(600)));
        assert!(stored_bytes(&fixture) > DATA_BYTES * 9 / 10);
        // The first half expires within 1/8 of the TTL.
        run_load(&fixture, &data, Load::TinyPuts, 200 + 75 + 30);
        let bytes = stored_bytes(&fixture);
        assert!(
            (DATA_BYTES * 4 / 10..DATA_BYTES * 6 / 10).contains(&bytes),
            "{}",
            fixture.db.stats()
        );
    }
}

#[test]
fn statistics_estimate_garbage_that_no_compaction_has_seen() {
    for value_bytes in [10_000, 600] {
        let (fixture, data, count) = filled(value_bytes, None);
        let garbage_bytes = || {
            fixture.db.flush().unwrap();
            fixture.db.stats().keyspaces[1].garbage_bytes
        };
        (count..count * 11 / 10).for_each(|number| data.put(&key(number), b"new").unwrap());
        assert_eq!(garbage_bytes(), 0);
        (0..count / 2).for_each(|number| data.delete(&key(number)).unwrap());
        assert!((DATA_BYTES * 3 / 10..DATA_BYTES * 7 / 10).contains(&garbage_bytes()));
    }
}

#[test]
fn slow_inserts_cause_no_rewrites_of_older_data() {
    let (fixture, data, count) = filled(600, None);
    fixture.db.reset_stats();
    for number in 0..count / 10 {
        data.put(&[&key(number * 7919 % count)[..], b"new"].concat(), &value(number, 600)).unwrap();
        fixture.clock.sleep(Duration::from_secs(1));
        fixture.run_jobs();
    }
    let stats = fixture.db.stats();
    assert!(stats.flush_count <= 1 && stats.compaction_write_bytes == 0, "{stats}");
}

fn existing_count(disk: &SimDisk, paths: &[PathBuf]) -> usize {
    paths.iter().filter(|path| disk.link_count(path).is_ok()).count()
}

/// Drops a cursor when a compaction starts, and counts its files that remain at the last key.
#[derive(Debug)]
struct ReleasingFilter {
    disk: SimDisk,
    last_key: [u8; 8],
    reader: Mutex<(Option<Cursor>, Vec<PathBuf>)>,
    remaining_count: Mutex<Option<usize>>,
}

impl CompactionFilter for ReleasingFilter {
    fn filter(&self, entry: &FilterEntry<'_>) -> FilterDecision {
        let (cursor, paths) = &mut *self.reader.lock().unwrap();
        *cursor = None;
        if entry.key == self.last_key {
            self.remaining_count.lock().unwrap().get_or_insert(existing_count(&self.disk, paths));
        }
        FilterDecision::Keep
    }
}

#[test]
fn files_that_are_released_during_a_compaction_are_deleted_before_it_ends() {
    const COUNT: u64 = 4000;
    let disk = SimDisk::new(1);
    let filter = Arc::new(ReleasingFilter {
        disk: disk.clone(),
        last_key: key(COUNT - 1),
        reader: Mutex::default(),
        remaining_count: Mutex::default(),
    });
    let mut options = options();
    options.write_buffer_bytes = Some(4 * MIB);
    options.compaction_filters.push(("data".to_owned(), Arc::clone(&filter) as _));
    let fixture = Fixture::open(disk, "/db", &options);
    fixture.fill(0..100, 100);
    fixture.fill(0..100, 100);
    let held_paths = fixture.paths(".sst");
    let cursor = fixture.db.default_keyspace().cursor(&Default::default()).unwrap();
    fixture.db.compact().unwrap();

    let data = fixture.db.create_keyspace("data", KeyspaceOptions::default()).unwrap();
    (0..COUNT).for_each(|number| data.put(&key(number), &value(number, 500)).unwrap());
    fixture.db.flush().unwrap();
    assert_eq!(existing_count(&fixture.disk, &held_paths), 2);
    *filter.reader.lock().unwrap() = (Some(cursor), held_paths);
    data.compact_range(None).unwrap();
    assert_eq!(*filter.remaining_count.lock().unwrap(), Some(0));
}
