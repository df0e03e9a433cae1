//! Frequent flushes do not accumulate small tables and blob files.

use crate::fixture::{Fixture, MIB, key, value};
use treering_lsm::{Error, Options};

fn file_count(fixture: &Fixture) -> usize {
    fixture.paths(".sst").len() + fixture.paths(".blob").len()
}

#[test]
#[ignore = "ci"]
fn flushes_of_ascending_keys_leave_few_files() {
    for value_bytes in [2000, 200] {
        let mut options = Options::default();
        options.memory_limit = 4 * MIB;
        let fixture = Fixture::new(&options);
        for number in 0..3000 {
            fixture.fill([number], value_bytes);
            assert!(number % 100 > 0 || file_count(&fixture) < 100, "{}", fixture.db.stats());
        }
        let stats = fixture.db.stats();
        assert!(stats.compaction_write_bytes < 6 * stats.flush_bytes, "{stats}");
        fixture.db.compact().unwrap();
        assert!(file_count(&fixture) <= 4, "{}", fixture.db.stats());
        fixture.assert_contains(0..3000, value_bytes);

        fixture.db.reset_stats();
        fixture.db.compact().unwrap();
        assert_eq!(fixture.db.stats().compaction_write_bytes, 0);
    }
}

#[test]
fn blob_files_count_against_the_memory_limit() {
    let mut options = Options::default();
    options.default_keyspace.table_bytes = 16 << 10;
    let fixture = Fixture::new(&options);
    // A blob file ends after the value that fills it.
    (0..200).for_each(|number| fixture.db.put(&key(number), &value(number, 16 << 10)).unwrap());
    fixture.db.flush().unwrap();
    assert_eq!((fixture.paths(".sst").len(), fixture.paths(".blob").len()), (1, 200));
    assert!((200 * 400..MIB / 4).contains(&fixture.db.stats().table_metadata_bytes));
}

#[test]
fn a_full_disk_does_not_split_a_tiny_blob_file_among_its_tables() {
    let mut options = Options::default();
    options.default_keyspace.blob_min_bytes = Some(100);
    let fixture = Fixture::new(&options);
    // One file of a block serves 20 tables. The other one has enough garbage to be collected.
    fixture.fill((0..40).map(|number| number * 50), 100);
    fixture.fill(2000..2400, 50_000);
    let guard_keys = (1..=20).map(|number| key(number * 100));
    fixture.db.default_keyspace().set_guard_keys(guard_keys).unwrap();
    fixture.db.compact().unwrap();
    (2000..2040)
        .chain([0, 50, 100, 150])
        .for_each(|number| fixture.db.delete(&key(number)).unwrap());
    fixture.db.flush().unwrap();
    let blob_files = fixture.paths(".blob");
    assert!(blob_files.len() == 2 && fixture.paths(".sst").len() > 20, "{}", fixture.db.stats());

    options.disk_quota = Some(22 * MIB);
    let fixture = fixture.reopen(&options);
    assert!(matches!(fixture.db.put(b"key", b""), Err(Error::NoSpace { .. })));
    fixture.idle();
    let is_kept = |path| fixture.paths(".blob").contains(path);
    let kept: Vec<_> = blob_files.iter().map(is_kept).collect();
    assert_eq!(kept, [true, false], "{}", fixture.db.stats());
}
