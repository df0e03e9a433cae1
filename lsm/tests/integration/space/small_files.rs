//! Frequent flushes do not accumulate small tables and blob files.

use crate::fixture::{Fixture, MIB, key, value};
use treering_lsm::Options;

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
