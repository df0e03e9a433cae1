//! An idle database returns the space of deleted data, with and without blob files.

use crate::fixture::{Fixture, MIB, key, options, value};
use treering_lsm::Durability;

const VALUE_BYTES: usize = 64 << 10;
const KEY_COUNT: u64 = 200;

/// Runs `test` on 12.5 MiB of compacted values, once in tables and once in blob files.
fn with_both_layouts(test: impl Fn(&Fixture)) {
    for blob_min_bytes in [None, Some(1000)] {
        let mut options = options();
        options.default_keyspace.blob_min_bytes = blob_min_bytes;
        options.default_keyspace.table_bytes = 64 * MIB;
        options.default_keyspace.level_base_bytes = 256 * MIB;
        let fixture = Fixture::new(&options);
        fixture.fill((0..KEY_COUNT).map(|number| number * 7 % KEY_COUNT), VALUE_BYTES);
        fixture.db.compact().unwrap();
        assert!(fixture.data_bytes() > 12 * MIB);
        test(&fixture);
    }
}

#[test]
fn waiting_for_compactions_frees_the_values_of_flushed_deletes() {
    with_both_layouts(|fixture| {
        (0..KEY_COUNT).for_each(|number| fixture.db.delete(&key(number)).unwrap());
        fixture.db.flush().unwrap();
        fixture.db.wait_for_compactions().unwrap();
        assert_eq!(fixture.data_bytes(), 0);
    });
}

#[test]
fn unflushed_deletes_and_small_overwrites_are_applied() {
    with_both_layouts(|fixture| {
        (0..KEY_COUNT / 2).for_each(|number| fixture.db.delete(&key(number)).unwrap());
        fixture.idle();
        assert!(fixture.data_bytes() < 7 * MIB);
        (KEY_COUNT / 2..KEY_COUNT).for_each(|n| fixture.db.put(&key(n), &value(n, 10)).unwrap());
        fixture.idle();
        assert!(fixture.data_bytes() < MIB / 10);
        fixture.assert_contains(KEY_COUNT / 2..KEY_COUNT, 10);
    });
}

#[test]
fn unflushed_range_deletes_are_applied() {
    with_both_layouts(|fixture| {
        fixture.db.delete_range(..key(KEY_COUNT / 2)).unwrap();
        fixture.idle();
        assert!(fixture.data_bytes() < 7 * MIB);
        fixture.assert_contains(KEY_COUNT / 2..KEY_COUNT, VALUE_BYTES);
        fixture.db.delete_range(..).unwrap();
        fixture.idle();
        assert_eq!(fixture.data_bytes(), 0);
    });
}

#[test]
fn a_few_deletes_do_not_cause_a_rewrite_of_the_values() {
    with_both_layouts(|fixture| {
        fixture.db.reset_stats();
        fixture.db.delete(&key(1)).unwrap();
        fixture.db.delete_range(key(5)..key(7)).unwrap();
        fixture.idle();
        assert!(fixture.db.stats().compaction_write_bytes < MIB, "{}", fixture.db.stats());
    });
}

#[test]
fn versions_of_a_released_snapshot_are_dropped() {
    for is_manual in [false, true] {
        with_both_layouts(|fixture| {
            let snapshot = fixture.db.snapshot();
            fixture.fill(0..KEY_COUNT, 100);
            fixture.db.compact().unwrap();
            fixture.idle();
            assert!(fixture.data_bytes() > 12 * MIB);
            drop(snapshot);
            if is_manual {
                fixture.db.compact().unwrap()
            } else {
                fixture.idle()
            }
            assert!(fixture.data_bytes() < MIB / 10);
        });
    }
}

#[test]
fn a_dropped_keyspace_leaves_no_files_and_no_wal() {
    for durability in [Durability::Buffered, Durability::Sync] {
        let mut options = options();
        options.memory_limit = 64 * MIB;
        options.write_buffer_bytes = Some(12 * MIB);
        options.durability = durability;
        let fixture = Fixture::new(&options);
        let keyspace = fixture.db.create_keyspace("dropped", Default::default()).unwrap();
        for number in 0..350 {
            keyspace.put(&key(number), &value(number, VALUE_BYTES)).unwrap();
            fixture.run_jobs();
        }
        let wal_bytes = fixture.file_bytes(".wal");
        assert!(fixture.data_bytes() > MIB && wal_bytes > MIB);
        fixture.db.drop_keyspace("dropped").unwrap();
        fixture.idle();
        assert_eq!(fixture.data_bytes(), 0);
        assert!(fixture.file_bytes(".wal") < wal_bytes / 2, "{durability:?}");
    }
}

#[test]
fn large_values_among_many_small_ones_are_freed() {
    for is_range in [false, true] {
        let fixture = Fixture::new(&options());
        fixture.fill(0..100, VALUE_BYTES);
        fixture.fill(100..20_000, 20);
        fixture.db.compact().unwrap();
        match is_range {
            true => fixture.db.delete_range(..key(100)).unwrap(),
            false => (0..100).for_each(|number| fixture.db.delete(&key(number)).unwrap()),
        }
        fixture.idle();
        assert_eq!(fixture.file_bytes(".blob"), 0);
    }
}
