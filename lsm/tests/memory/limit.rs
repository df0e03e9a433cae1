//! Tests that memory grows with use, stays within `Options::memory_limit` for any number and size
//! of keys, and can be shared by several databases. `large_values.rs` covers large values.

use crate::common::recording_disk::RecordingDisk;
use crate::common::{self, Random, calls_on, has_extension, open_threaded, tiny_options};
use crate::resident::{assert_peak_within, in_child_process};
use std::sync::Arc;
use std::time::Duration;
use treering_lsm::io::sim::{Call, Fault, SimDisk};
use treering_lsm::limits::KEY_BYTES_MAX;
use treering_lsm::{
    Cached, Db, Durability, Environment, Error, FilterPolicy, Options, ReadOptions, SharedResources,
};

const MIB: usize = 1 << 20;
/// An allowance for code, thread stacks and I/O buffers, which do not scale with the limit.
const FIXED_BYTES: usize = 6 * MIB;

fn options_with_limit(limit_bytes: usize) -> Options {
    let mut options = Options::default();
    options.memory_limit = limit_bytes as u64;
    options.background_jobs = Some(2);
    options.durability = Durability::None;
    options
}

/// Returns the numbers below `count` in a scattered order.
fn scattered(count: u64) -> impl Iterator<Item = u64> {
    (0..count).map(move |index| index * 1_000_003 % count)
}

#[test]
fn databases_with_two_keys_use_little_memory() {
    const DATABASE_COUNT: usize = 8;
    assert_peak_within("8 databases", FIXED_BYTES + DATABASE_COUNT * MIB, 0, || {
        let directory = tempfile::tempdir().unwrap();
        let open = |number: usize| {
            let mut options = Options::default();
            options.background_jobs = Some(2);
            let db = Db::open(directory.path().join(number.to_string()), options).unwrap();
            db.put(b"oak", b"600").unwrap();
            db.flush().unwrap();
            db.put(b"yew", b"2000").unwrap();
            assert_eq!(db.get(b"oak").unwrap().unwrap(), b"600");
            db
        };
        let _databases: Vec<Db> = (0..DATABASE_COUNT).map(open).collect();
    });
}

/// Creates a database of `key_count` even numbers, whose filters take 5 bytes per key.
fn open_with_large_filters(limit_bytes: usize, key_count: u64) -> (RecordingDisk, Db) {
    let disk = RecordingDisk::new(1);
    let mut options = options_with_limit(limit_bytes);
    options.default_keyspace.filter = FilterPolicy::Blocked { bits: 40 };
    let db = Db::open_in(Environment::manual(Arc::new(disk.clone())), "/db", options).unwrap();
    for number in 0..key_count {
        db.put(&(2 * number).to_be_bytes(), &[number as u8]).unwrap();
    }
    db.flush().unwrap();
    db.compact().unwrap();
    (disk, db)
}

fn check_get(db: &Db, number: u64) {
    let expected = number.is_multiple_of(2).then_some([(number / 2) as u8]);
    assert_eq!(
        db.get(&number.to_be_bytes()).unwrap().as_deref(),
        expected.as_ref().map(|it| &it[..])
    );
}

#[test]
#[ignore = "ci"]
fn filters_larger_than_the_limit_are_paged_in_small_reads() {
    const KEY_COUNT: u64 = 1_500_000;
    const GET_COUNT: usize = 4000;
    let (disk, db) = open_with_large_filters(4 * MIB, KEY_COUNT);
    let mut random = Random::new(1);
    let mut random_gets = || {
        disk.take_trace();
        (0..GET_COUNT).for_each(|_| check_get(&db, random.below(2 * KEY_COUNT)));
        disk.take_trace().bytes_read() / GET_COUNT
    };
    random_gets();
    let bytes_per_get = random_gets();
    let stats = db.stats();
    eprintln!("{bytes_per_get} bytes read per get, {} bytes of memory used", stats.memory_used);
    assert!(stats.memory_used <= stats.memory_limit, "{stats}");
    assert!(bytes_per_get < 16 << 10, "{bytes_per_get} bytes were read per get");

    // Frequently read keys need no reads, whichever tables hold them.
    let hot_gets = || (0..8).for_each(|step| check_get(&db, step * (KEY_COUNT / 4 + 1)));
    (0..4).for_each(|_| hot_gets());
    disk.take_trace();
    hot_gets();
    assert_eq!(disk.take_trace().reads, []);

    let (keyspace, options) = (db.default_keyspace(), ReadOptions::default());
    let keys: Vec<_> = scattered(KEY_COUNT).take(200).map(|it| (2 * it).to_be_bytes()).collect();
    let keys: Vec<&[u8]> = keys.iter().map(|key| &key[..]).collect();
    assert!(keyspace.multi_get(&keys, &options).into_iter().all(|it| it.unwrap().is_some()));
    assert_eq!(
        keyspace.range(.., &options).unwrap().rev().map(Result::unwrap).count() as u64,
        KEY_COUNT
    );
    db.verify().unwrap();
    assert!(db.stats().memory_used <= stats.memory_limit);
}

#[test]
fn filters_that_fit_stay_pinned() {
    const KEY_COUNT: u64 = 200_000;
    let (disk, db) = open_with_large_filters(16 * MIB, KEY_COUNT);
    open_all_tables(&db);
    disk.take_trace();
    scattered(KEY_COUNT).take(1000).for_each(|number| check_get(&db, 2 * number + 1));
    assert_eq!(disk.take_trace().reads, []);
}

fn open_all_tables(db: &Db) {
    let entries = db.default_keyspace().range(.., &ReadOptions::default()).unwrap();
    entries.for_each(|entry| drop(entry.unwrap()));
}

#[test]
fn verification_pins_no_metadata() {
    let (_disk, db) = open_with_large_filters(16 * MIB, 50_000);
    let bytes = db.stats().table_metadata_bytes;
    db.verify().unwrap();
    assert_eq!(db.stats().table_metadata_bytes, bytes);
    open_all_tables(&db);
    assert!(db.stats().table_metadata_bytes > bytes + 200_000);
}

#[test]
fn cache_only_reads_never_read_paged_metadata() {
    const KEY_COUNT: u64 = 800_000;
    let (disk, db) = open_with_large_filters(4 * MIB, KEY_COUNT);
    open_all_tables(&db);
    let (keyspace, options) = (db.default_keyspace(), ReadOptions::default());
    let mut unknown_count = 0;
    // The keys are absent, so nearly all lookups need only the filter.
    for number in scattered(KEY_COUNT).take(500).map(|number| 2 * number + 1) {
        let key = number.to_be_bytes();
        let is_resolved = |key: &[u8]| {
            disk.take_trace();
            let mut is_visited = false;
            keyspace.visit_cached(&[key], &options, |_, _| is_visited = true).unwrap();
            let batched = keyspace.multi_get_cached(&[key], &options).remove(0);
            for result in [batched, keyspace.get_cached(key, &options)] {
                assert_eq!(matches!(result.unwrap(), Cached::Unknown), !is_visited);
            }
            assert_eq!(disk.take_trace().reads, []);
            is_visited
        };
        unknown_count += usize::from(!is_resolved(&key));
        for number in [number, number - 1] {
            let key = number.to_be_bytes();
            is_resolved(&key);
            (0..3).for_each(|_| check_get(&db, number));
            assert!(is_resolved(&key));
            common::assert_cached_reads_match(keyspace, &[&key], &options);
        }
    }
    assert!(unknown_count > 10, "only {unknown_count} lookups met a page that was not cached");
}

/// Writes `key_count` keys out of order, compacts them and reads them, within `limit_bytes`.
fn assert_keys_stay_within_limit(limit_bytes: usize, key_count: u64, key: impl Fn(u64) -> Vec<u8>) {
    // glibc keeps the freed buffers of each thread that has compacted.
    let retained_bytes = limit_bytes / 2;
    assert_peak_within("2 jobs", limit_bytes + retained_bytes + FIXED_BYTES, 0, || {
        let directory = tempfile::tempdir().unwrap();
        let open = || Db::open(directory.path(), options_with_limit(limit_bytes)).unwrap();
        let db = open();
        scattered(key_count).for_each(|number| db.put(&key(number), b"").unwrap());
        db.flush().unwrap();
        db.compact().unwrap();
        for number in scattered(key_count).take(1000) {
            assert!(db.get(&key(number)).unwrap().is_some());
        }
        let entries = db.default_keyspace().range(.., &ReadOptions::default()).unwrap();
        assert_eq!(entries.map(Result::unwrap).count() as u64, key_count);
        drop(db);
        assert!(open().get(&key(0)).unwrap().is_some());
    });
}

#[test]
#[ignore = "ci"]
fn longest_keys_with_a_common_prefix_stay_within_limit() {
    let prefix = vec![b'k'; KEY_BYTES_MAX - 8];
    assert_keys_stay_within_limit(32 * MIB, 4000, |number| {
        [&prefix, &number.to_be_bytes()[..]].concat()
    });
}

#[test]
#[ignore = "ci"]
fn longest_keys_that_differ_in_pairs_stay_within_limit() {
    let mut random = Random::new(1);
    let noise: Vec<u8> = (0..KEY_BYTES_MAX - 9).map(|_| random.next_u64() as u8).collect();
    let key = |number: u64| [&(number / 2).to_be_bytes()[..], &noise, &[number as u8]].concat();
    assert_keys_stay_within_limit(32 * MIB, 2000, key);
}

#[test]
fn large_level0_is_merged_in_bounded_steps_and_keeps_the_newest_versions() {
    const TABLE_COUNT: u8 = 60;
    for is_manual in [false, true] {
        let mut options = options_with_limit(16 * MIB);
        options.default_keyspace.blob_min_bytes = None;
        let db = common::open(&SimDisk::new(1), &options).unwrap();
        let mut random = Random::new(1);
        let mut model = std::collections::BTreeMap::new();
        for _ in 0..TABLE_COUNT {
            for _ in 0..150 {
                let key = random.below(500).to_be_bytes().to_vec();
                let value: Vec<u8> = (0..1000).map(|_| random.next_u64() as u8).collect();
                if random.one_in(10) {
                    db.delete(&key).unwrap();
                    model.remove(&key);
                } else {
                    db.put(&key, &value).unwrap();
                    model.insert(key, value);
                }
            }
            db.flush().unwrap();
        }
        if is_manual { db.compact() } else { db.wait_for_compactions() }.unwrap();
        // 2 MiB hold the buffers of about 20 tables.
        let stats = db.stats();
        assert!((3..=4).contains(&stats.compaction_count), "{stats}");
        assert_eq!(stats.keyspaces[0].levels[0].files, 0);
        let entries = db.default_keyspace().range(.., &ReadOptions::default()).unwrap();
        assert!(
            entries
                .map(Result::unwrap)
                .map(|(key, value)| (key.to_vec(), value.to_vec()))
                .eq(model)
        );
    }
}

#[test]
fn level0_merges_that_can_run_concurrently_share_their_memory() {
    let merge_count = |keyspace_count: usize, jobs: usize| {
        let mut options = options_with_limit(64 * MIB);
        options.background_jobs = Some(jobs);
        options.default_keyspace.blob_min_bytes = None;
        let db = common::open(&SimDisk::new(1), &options).unwrap();
        for number in 1..keyspace_count {
            db.create_keyspace(&format!("other{number}"), Default::default()).unwrap();
        }
        let mut random = Random::new(1);
        for _ in 0..30 {
            for key in 0..150u8 {
                let value: Vec<u8> = (0..1000).map(|_| random.next_u64() as u8).collect();
                db.put(&[key], &value).unwrap();
            }
            db.flush().unwrap();
        }
        db.compact().unwrap();
        db.stats().compaction_count
    };
    // 8 MiB hold the buffers of all tables, and 1/15 of 16 MiB those of about 10.
    assert_eq!((merge_count(1, 16), merge_count(16, 2)), (1, 1));
    assert!(merge_count(16, 16) >= 3);
}

fn shared_options(limit_bytes: usize, databases_max: usize) -> Options {
    let mut options = tiny_options();
    let resources = SharedResources::new(limit_bytes as u64, databases_max, Some(2));
    options.shared_resources = Some(resources.unwrap());
    options
}

/// Writes keys that are the same in every database, with values that depend on `mark`.
fn fill(db: &Db, mark: u8, key_count: u64) {
    scattered(key_count).for_each(|number| db.put(&number.to_be_bytes(), &[mark; 1000]).unwrap());
    db.flush().unwrap();
    db.wait_for_compactions().unwrap();
}

fn check_filled(db: &Db, mark: u8, key_count: u64) {
    for number in 0..key_count {
        assert_eq!(db.get(&number.to_be_bytes()).unwrap().unwrap(), [mark; 1000][..]);
    }
}

#[test]
fn sharing_databases_stay_within_one_limit() {
    assert_peak_within("4 databases", 32 * MIB + FIXED_BYTES, 0, || {
        let directory = tempfile::tempdir().unwrap();
        let mut options = Options::default();
        options.shared_resources = Some(SharedResources::new(32 << 20, 4, Some(2)).unwrap());
        let open = |mark: u8| Db::open(directory.path().join(mark.to_string()), options.clone());
        let databases: Vec<_> = (0..4).map(|mark| (mark, open(mark).unwrap())).collect();
        std::thread::scope(|scope| {
            for (mark, db) in &databases {
                scope.spawn(|| fill(db, *mark, 25_000));
            }
        });
        databases.iter().for_each(|(mark, db)| check_filled(db, *mark, 25_000));
    });
}

#[test]
fn one_database_can_use_the_whole_shared_cache_and_frees_it_when_dropped() {
    let mut options = shared_options(32 * MIB, 8);
    options.write_buffer_bytes = None;
    options.default_keyspace = Default::default();
    options.default_keyspace.blob_min_bytes = None;
    let open = || common::open(&SimDisk::new(1), &options).unwrap();
    let (idle, busy) = (open(), open());
    // The databases have the same table ids and block offsets.
    for (mark, db) in [(1, &idle), (2, &busy)] {
        fill(db, mark, 100);
        check_filled(db, mark, 100);
    }
    fill(&busy, 2, 12_000);
    check_filled(&busy, 2, 12_000);
    let misses = busy.stats().block_cache_misses;
    check_filled(&busy, 2, 12_000);
    assert_eq!(busy.stats().block_cache_misses, misses, "3 times the database's share must fit");
    assert!(idle.stats().block_cache_bytes > 12_000_000);
    drop(busy);
    assert!((100_000..200_000).contains(&idle.stats().block_cache_bytes));
    let misses = idle.stats().block_cache_misses;
    check_filled(&idle, 1, 100);
    assert_eq!(idle.stats().block_cache_misses, misses);
}

/// Checks the number of threads. The kernel may still list a thread just after it was joined.
fn assert_thread_count(expected: usize) {
    let count = || std::fs::read_dir("/proc/self/task").unwrap().count();
    for _ in 0..1000 {
        if count() > expected {
            std::thread::sleep(Duration::from_millis(10));
        }
    }
    assert_eq!(count(), expected);
}

#[test]
fn shared_threads_serve_all_databases_and_end_with_the_last() {
    in_child_process("8 databases", || {
        let baseline = std::fs::read_dir("/proc/self/task").unwrap().count();
        let options = shared_options(32 * MIB, 8);
        for _restart in 0..2 {
            let open = |mark| (mark, open_threaded(&SimDisk::new(1), &options));
            let mut databases: Vec<_> = (0..8).map(open).collect();
            while let Some((_, closing)) = databases.pop() {
                // One thread each for flushes, compactions and the WAL.
                assert_thread_count(baseline + 3);
                std::thread::scope(|scope| {
                    for (mark, db) in &databases {
                        scope.spawn(|| fill(db, *mark, 200));
                    }
                    (0..200u64).for_each(|it| closing.put(&it.to_le_bytes(), &[0; 1000]).unwrap());
                    closing.close().unwrap();
                });
                for (mark, db) in &databases {
                    check_filled(db, *mark, 200);
                    assert!(db.stats().compaction_count > 0);
                }
            }
            assert_thread_count(baseline);
        }
    });
}

#[test]
fn failing_jobs_of_one_database_do_not_disturb_the_others() {
    let options = shared_options(16 * MIB, 4);
    let disks = [1, 2, 3, 4].map(SimDisk::new);
    let [panicking, failing, full, healthy] =
        disks.each_ref().map(|it| open_threaded(it, &options));
    let panic_on_table = move |_, path: &std::path::Path| {
        assert!(!has_extension(path, "sst") || std::thread::panicking(), "injected panic");
        false
    };
    disks[0].fail_matching(panic_on_table, Fault::Short, false);
    disks[1].fail_matching(calls_on(Call::Sync, "sst"), 5, false);
    for db in [&panicking, &failing, &full] {
        db.put(b"key", b"value").unwrap();
    }
    disks[2].set_free_bytes(Some(0));
    assert!(panicking.flush().unwrap_err().to_string().contains("panicked"));
    assert!(matches!(failing.flush(), Err(Error::Io { .. })));
    let error = (0u64..).find_map(|it| full.put(&it.to_le_bytes(), &[1; 1000]).err());
    assert!(matches!(error, Some(Error::NoSpace { .. })));
    fill(&healthy, 1, 500);
    check_filled(&healthy, 1, 500);

    // The shared threads retry failed jobs and resume after a full disk.
    disks[1].clear_faults();
    disks[2].set_free_bytes(None);
    for db in [&failing, &full] {
        while db.flush().is_err() {
            std::thread::sleep(Duration::from_millis(10));
        }
        fill(db, 2, 100);
    }
}

#[test]
fn shared_resources_reject_what_would_exceed_their_limit() {
    let invalid_option = |error: Error| match error {
        Error::InvalidOption { option, .. } => option,
        error => panic!("{error}"),
    };
    let create =
        |limit, count, jobs| invalid_option(SharedResources::new(limit, count, jobs).unwrap_err());
    assert_eq!(create(8 << 20, 3, None), "memory_limit");
    assert_eq!(create(8 << 20, 0, None), "databases_max");
    assert_eq!(create(8 << 20, 1, Some(0)), "background_jobs");

    let mut options = shared_options(8 * MIB, 2);
    let open = |options: &Options| common::open(&SimDisk::new(1), options);
    let (first, _second) = (open(&options).unwrap(), open(&options).unwrap());
    assert_eq!(invalid_option(open(&options).unwrap_err()), "shared_resources");
    first.close().unwrap();
    // A failed open gives its place back.
    options.create_if_missing = false;
    open(&options).unwrap_err();
    options.create_if_missing = true;
    open(&options).unwrap();
    options.write_buffer_bytes = Some(2 << 20);
    assert_eq!(invalid_option(open(&options).unwrap_err()), "write_buffer_bytes");
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long"]
    fn tiny_entries_stay_within_limit() {
        assert_keys_stay_within_limit(16 * MIB, 4_000_000, |number| number.to_be_bytes().to_vec());
    }
}
