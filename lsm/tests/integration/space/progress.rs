//! Background work ends once writes stop, whatever the shape of the data. See `job::progress`.

use crate::common::{Random, calls_on};
use crate::fixture::{Fixture, MIB, key, value};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use treering_lsm::io::sim::Call;
use treering_lsm::limits::KEY_BYTES_MAX;
use treering_lsm::{
    Append, Clock, CompactionFilter, Durability, FilterDecision, FilterEntry, Options, ReadOptions,
};

/// Returns options with the smallest memory limit, which gives a table's index 1 MiB.
fn options() -> Options {
    let mut options = Options::default();
    options.memory_limit = 4 * MIB;
    options.background_jobs = Some(2);
    options.durability = Durability::None;
    options
}

/// Opens a database that fails to finish more than `count_max` tables, so that endless compactions
/// fail the test instead of hanging it.
pub(super) fn open(options: &Options, count_max: u64) -> Fixture {
    let (fixture, count) = (Fixture::new(options), AtomicU64::new(0));
    let is_excess = move |call, path: &_| {
        calls_on(Call::Sync, "sst")(call, path)
            && count.fetch_add(1, Ordering::Relaxed) >= count_max
    };
    fixture.disk.fail_matching(is_excess, libc::EIO, false);
    fixture
}

/// Returns a key that differs from others of its length only in the last 8 bytes.
fn long_key(number: u64, bytes: usize) -> Vec<u8> {
    [&vec![b'k'; bytes - 8][..], &key(number)].concat()
}

/// Runs all background work, and returns the bytes that compactions wrote per flushed byte.
fn settle(fixture: &Fixture) -> f64 {
    fixture.db.flush().unwrap();
    fixture.db.wait_for_compactions().unwrap();
    fixture.idle();
    let stats = fixture.db.stats();
    stats.compaction_write_bytes as f64 / stats.flush_bytes as f64
}

/// Asserts that nothing is compacted after reopening, when only the manifest describes the tables.
fn assert_stays_settled(fixture: Fixture, options: &Options) {
    let fixture = fixture.reopen(options);
    fixture.idle();
    assert_eq!(fixture.db.stats().compaction_count, 0, "{options:?}");
}

fn entry_count(fixture: &Fixture) -> u64 {
    fixture.db.range(..).unwrap().map(Result::unwrap).count() as u64
}

#[test]
fn tables_that_their_index_keeps_small_are_not_merged() {
    for (key_bytes, count, memory_limit) in [(2048, 2000, 4 * MIB), (KEY_BYTES_MAX, 100, 16 * MIB)]
    {
        let mut options = options();
        options.memory_limit = memory_limit;
        options.default_keyspace.blob_min_bytes = None;
        let fixture = open(&options, 300);
        // Each value fills a block, so that few keys fill an index.
        let value = vec![0; 3 * key_bytes];
        for number in 0..count {
            fixture.db.put(&long_key(number * 7919 % count, key_bytes), &value).unwrap();
        }
        settle(&fixture);
        fixture.db.compact().unwrap();
        assert!(
            settle(&fixture) < 1.5 && fixture.paths(".sst").len() > 8,
            "{}",
            fixture.db.stats()
        );
        assert_eq!(entry_count(&fixture), count);
        assert_stays_settled(fixture, &options);
    }
}

#[test]
fn a_merge_that_splits_its_output_is_not_repeated() {
    let mut options = options();
    options.memory_limit = 32 * MIB;
    options.default_keyspace.blob_min_bytes = None;
    let fixture = open(&options, 20);
    // The short keys make the picker underestimate the index of the long ones.
    (0..7000).for_each(|number| fixture.db.put(&key(number), b"").unwrap());
    (0..700).for_each(|number| fixture.db.put(&long_key(number, 2048), &[0; 6000]).unwrap());
    // The first call fills the last level, and the second tries to merge its 2 tables.
    for compaction_count in [1, 2, 2] {
        fixture.db.compact().unwrap();
        assert_eq!(fixture.db.stats().compaction_count, compaction_count);
        assert_eq!(fixture.paths(".sst").len(), 2);
    }
    assert_eq!(entry_count(&fixture), 7700);
}

#[test]
fn split_tables_are_merged_once_the_reason_for_the_split_is_gone() {
    for has_guard_keys in [true, false] {
        let (fixture, large) = (open(&options(), 50), options().default_keyspace);
        let (keyspace, mut small) = (fixture.db.default_keyspace(), large.clone());
        fixture.fill(0..320, 500);
        fixture.db.compact().unwrap();
        small.table_bytes = 16 << 10;
        match has_guard_keys {
            true => keyspace.set_guard_keys((1..10).map(|number| key(number * 32))).unwrap(),
            false => keyspace.set_options(small).unwrap(),
        }
        // This range has no key, so the table is rewritten with the same entries.
        fixture.db.delete_range([&key(7)[..], &[0]].concat()..key(8).to_vec()).unwrap();
        fixture.db.compact().unwrap();
        assert!(fixture.paths(".sst").len() >= 10);
        match has_guard_keys {
            true => keyspace.set_guard_keys([b""; 0]).unwrap(),
            false => keyspace.set_options(large).unwrap(),
        }
        settle(&fixture);
        assert!(fixture.paths(".sst").len() <= 4);
    }
}

#[test]
fn tables_that_were_split_on_a_small_disk_are_merged_once_it_has_grown() {
    let fixture = open(&options(), 50);
    fixture.fill(0..3200, 500);
    fixture.db.compact().unwrap();
    fixture.disk.set_free_bytes(Some(5 << 20));
    fixture.db.delete_range([&key(7)[..], &[0]].concat()..key(8).to_vec()).unwrap();
    fixture.db.compact().unwrap();
    assert!(fixture.paths(".sst").len() >= 10, "{}", fixture.db.stats());
    fixture.disk.set_free_bytes(None);
    fixture.db.compact().unwrap();
    settle(&fixture);
    assert!(fixture.paths(".sst").len() <= 4, "{}", fixture.db.stats());
}

#[test]
fn blocks_that_exceed_a_table_until_they_are_compressed_do_not_end_it() {
    for (block_bytes, value_bytes, count) in [(4 << 10, 32 << 10, 40), (1 << 20, 500, 2000)] {
        let mut options = options();
        options.default_keyspace.table_bytes = 16 << 10;
        options.default_keyspace.block_bytes = block_bytes;
        options.default_keyspace.blob_min_bytes = None;
        let fixture = open(&options, 200);
        for number in 0..count {
            fixture.db.put(&key(number * 7919 % count), &vec![0; value_bytes]).unwrap();
        }
        let amplification = settle(&fixture);
        assert!(fixture.paths(".sst").len() < 4 && amplification < 1.5, "{}", fixture.db.stats());
        assert_eq!(entry_count(&fixture), count);
        assert_stays_settled(fixture, &options);
    }
}

/// Replaces the values of the first 50 keys whenever it sees them.
#[derive(Debug)]
struct Replace;

impl CompactionFilter for Replace {
    fn filter(&self, entry: &FilterEntry<'_>) -> FilterDecision {
        match entry.key < &key(50)[..] {
            true => FilterDecision::Replace(entry.value.iter().rev().copied().collect()),
            false => FilterDecision::Keep,
        }
    }
}

#[test]
fn a_filter_that_replaces_values_does_not_keep_garbage_collection_running() {
    let mut options = options();
    options.memory_limit = 16 * MIB;
    options.default_keyspace.level0_tables = 1;
    options.compaction_filters.push(("default".to_owned(), Arc::new(Replace)));
    let fixture = open(&options, 50);
    // Two files become due at different times, and each receives the replaced values in turn.
    fixture.fill(0..100, 2000);
    fixture.fill(100..400, 2000);
    (160..400).for_each(|number| fixture.db.delete(&key(number)).unwrap());
    fixture.fill([0], 2000);
    assert!(settle(&fixture) < 1.5, "{}", fixture.db.stats());
    assert_eq!((entry_count(&fixture), fixture.stats().blob_garbage_bytes), (160, 0));
}

#[test]
fn a_key_whose_versions_fill_many_blob_files_is_not_rewritten_for_them() {
    let mut options = options();
    options.memory_limit = 32 * MIB;
    options.default_keyspace.table_bytes = 16 << 10;
    let fixture = open(&options, 20);
    let write = |number| {
        fixture.db.put(b"key", &value(number, 16 << 10)).unwrap();
        ReadOptions { snapshot: Some(fixture.db.snapshot()), ..Default::default() }
    };
    let reads: Vec<_> = (0..520).map(write).collect();
    assert!(settle(&fixture) < 0.1, "{}", fixture.db.stats());
    assert_eq!(fixture.db.get_with(b"key", &reads[7]).unwrap().unwrap(), value(7, 16 << 10));
    drop(reads);
    fixture.idle();
    assert_eq!(fixture.paths(".blob").len(), 1);
}

#[test]
fn versions_that_overdue_expiry_keeps_are_not_rewritten_as_garbage() {
    let mut options = options();
    options.default_keyspace.ttl = Some(Duration::from_secs(60));
    options.default_keyspace.merge_operator = Some(Append::NAME.to_owned());
    let fixture = open(&options, 20);
    // The first versions become overdue in the memtable, and stay until the next run of expiry.
    for seed in [1000, 0] {
        (0..50).for_each(|n| fixture.db.put(&key(n), &value(seed + n, 500)).unwrap());
        fixture.clock.sleep(Duration::from_secs(35));
    }
    fixture.db.wait_for_compactions().unwrap();
    assert!(fixture.data_bytes() > 2 * 50 * 500);
    assert!(settle(&fixture) < 1.0 && fixture.data_bytes() < 2 * 50 * 500);
    fixture.assert_contains(0..50, 500);
}

/// Writes, deletes and range deletes keys of one size, while a snapshot holds the first third.
fn assert_mixed_writes_settle(options: &Options, key_bytes: usize, is_compressible: bool) {
    let (fixture, mut random) = (open(options, 2000), Random::new(key_bytes as u64));
    let count = (MIB / (key_bytes as u64 + 2000)).max(60);
    let mut snapshot = None;
    for index in 0..count {
        let number = random.below(count);
        let key = long_key(number, key_bytes);
        match random.below(30) {
            0 => fixture.db.delete_range(key..long_key(number + 3, key_bytes)),
            1..5 => fixture.db.delete(&key),
            _ if is_compressible => fixture.db.put(&key, &[0; 2000]),
            _ => fixture.db.put(&key, &value(index, 2000)),
        }
        .unwrap();
        if index % (count / 20) == 0 {
            fixture.db.flush().unwrap();
            fixture.run_jobs();
        }
        if index == count / 3 {
            snapshot = Some(fixture.db.snapshot());
        }
    }
    let live_count = entry_count(&fixture);
    settle(&fixture);
    drop(snapshot);
    fixture.db.default_keyspace().reclaim_deleted_ranges().unwrap();
    settle(&fixture);
    fixture.db.compact().unwrap();
    let amplification = settle(&fixture);
    assert!(amplification < 8.0, "{key_bytes}, {options:?}\n{}", fixture.db.stats());
    assert_eq!(entry_count(&fixture), live_count);
    assert_stays_settled(fixture, options);
}

#[test]
fn mixed_writes_settle_at_any_key_size_and_compression_ratio() {
    for key_bytes in [8, 2048, KEY_BYTES_MAX] {
        for (table_bytes, blob_min_bytes) in
            [(16 << 10, None), (16 << 10, Some(768)), (64 * MIB, None), (64 * MIB, Some(768))]
        {
            let mut options = options();
            options.default_keyspace.table_bytes = table_bytes;
            options.default_keyspace.level_base_bytes = 4 * table_bytes;
            options.default_keyspace.blob_min_bytes = blob_min_bytes;
            assert_mixed_writes_settle(&options, key_bytes, true);
            assert_mixed_writes_settle(&options, key_bytes, false);
        }
    }
}
