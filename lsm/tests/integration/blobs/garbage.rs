//! The garbage collection of blob files.

use crate::common::Random;
use crate::fixture::{Fixture, key, options, value};
use treering_lsm::ReadOptions;

#[test]
#[ignore = "ci"]
fn overwrites_keep_space_and_write_amplification_bounded() {
    let (fixture, mut random) = (Fixture::new(&options()), Random::new(3));
    let (key_count, live_bytes) = (8000, 8000 * 4000);
    fixture.fill(0..key_count, 4000);
    for _ in 0..12 {
        fixture.fill((0..key_count / 4).map(|_| random.below(key_count)), 4000);
        let bytes = fixture.data_bytes();
        assert!(bytes < live_bytes * 5 / 2, "{bytes} bytes for {live_bytes} live");
    }
    let stats = fixture.db.stats();
    let written_bytes = stats.flush_bytes + stats.compaction_write_bytes;
    assert!(written_bytes < 2 * stats.user_bytes_written, "{stats}");
    fixture.idle();
    assert!(fixture.data_bytes() < live_bytes * 14 / 10, "{}", fixture.db.stats());
    assert_eq!(fixture.stats().blob_file_bytes, fixture.file_bytes(".blob"));
    fixture.reopen(&options()).assert_contains(0..key_count, 4000);
}

#[test]
fn snapshots_and_cursors_keep_their_values() {
    let fixture = Fixture::new(&options());
    fixture.fill(0..100, 4000);
    let keyspace = fixture.db.default_keyspace();
    let mut cursor = keyspace.cursor(&ReadOptions::default()).unwrap();
    fixture.fill(0..100, 5000);
    let at_snapshot = ReadOptions { snapshot: Some(fixture.db.snapshot()), ..Default::default() };
    fixture.fill(0..50, 6000);
    fixture.db.compact().unwrap();
    assert!(cursor.seek(&key(7)).unwrap() && cursor.value() == value(7, 4000));
    assert_eq!(keyspace.get_with(&key(7), &at_snapshot).unwrap().unwrap(), value(7, 5000));
    drop((cursor, at_snapshot));
    fixture.db.compact().unwrap();
    assert_eq!(fixture.stats().blob_garbage_bytes, 0);
    assert!(fixture.data_bytes() < 50 * (5000 + 6000) * 104 / 100);
}

#[test]
fn frequent_flushes_do_not_accumulate_files() {
    let fixture = Fixture::new(&options());
    for number in 0..1200 {
        fixture.fill([number * 7 % 1200], 1000);
    }
    assert!(fixture.paths(".blob").len() < 600, "{}", fixture.db.stats());
    fixture.assert_contains(0..1200, 1000);
}

#[test]
fn a_manual_compaction_returns_values_to_tables_once_separation_is_disabled() {
    let fixture = Fixture::new(&options());
    fixture.fill(0..500, 4000);
    let mut keyspace_options = options().default_keyspace;
    keyspace_options.blob_min_bytes = None;
    fixture.db.default_keyspace().set_options(keyspace_options.clone()).unwrap();
    fixture.db.compact().unwrap();
    assert_eq!(fixture.file_bytes(".blob"), 0);
    let fixture = fixture.reopen(&options());
    assert_eq!(fixture.db.default_keyspace().options().unwrap(), keyspace_options);
    fixture.assert_contains(0..500, 4000);
}

#[test]
fn a_requested_reclaim_frees_a_deleted_quarter_without_idleness() {
    let fixture = Fixture::new(&options());
    fixture.fill((0..2000).map(|number| number * 7 % 2000), 4000);
    let bytes_before = fixture.data_bytes();
    fixture.db.delete_range(..key(600)).unwrap();
    fixture.db.flush().unwrap();
    fixture.db.default_keyspace().reclaim_deleted_ranges().unwrap();
    fixture.run_jobs();
    assert!(fixture.data_bytes() < bytes_before * 3 / 4, "{}", fixture.db.stats());
    fixture.assert_contains(600..2000, 4000);
}

#[test]
fn collection_makes_progress_on_a_nearly_full_disk() {
    let fixture = Fixture::new(&options());
    fixture.fill((0..8000).map(|number| number * 7919 % 8000), 4000);
    let bytes_before = fixture.data_bytes();
    // The live values of all files together would need 4 times as much.
    fixture.disk.set_free_bytes(Some(bytes_before / 10));
    (0..8000).filter(|n| n % 5 < 3).for_each(|number| fixture.db.delete(&key(number)).unwrap());
    fixture.idle();
    assert!(fixture.data_bytes() < bytes_before / 2, "{}", fixture.db.stats());
    fixture.assert_contains((0..8000).filter(|number| number % 5 >= 3), 4000);
}
