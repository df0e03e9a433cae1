//! Corrupt and missing blob files.

use crate::fixture::{Fixture, key, options, value};
use std::sync::Arc;
use treering_lsm::io::Disk;
use treering_lsm::{Db, Environment, Error};

/// Returns a database of 100 values in one blob file, in which the value of key 2 is corrupt.
fn corrupt_fixture() -> Fixture {
    let fixture = Fixture::new(&options());
    fixture.fill(0..100, 4000);
    fixture.disk.flip_bit(&fixture.paths(".blob")[0], 10_000 * 8).unwrap();
    fixture
}

fn corrupt_keys(fixture: &Fixture) -> Vec<(Vec<u8>, bool)> {
    let ranges = fixture.db.default_keyspace().corrupt_ranges();
    assert!(ranges.iter().all(|range| range.smallest == range.largest));
    ranges.into_iter().map(|range| (range.smallest, range.is_deleted)).collect()
}

#[test]
fn a_corrupt_value_affects_only_its_key_and_does_not_stop_compactions() {
    let fixture = corrupt_fixture();
    let path = fixture.paths(".blob").remove(0);
    for _before_and_after_compactions in 0..2 {
        let result = fixture.db.get(&key(2));
        assert!(matches!(&result, Err(Error::Corruption { path: found, .. }) if *found == path));
        for number in (0..100).filter(|&number| number != 2) {
            assert_eq!(fixture.db.get(&key(number)).unwrap().unwrap(), value(number, 4000));
        }
        fixture.idle();
        fixture.db.compact().unwrap();
        assert_eq!(corrupt_keys(&fixture), [(key(2).to_vec(), false)]);
    }
}

#[test]
fn deleting_the_keys_that_verify_finds_removes_the_corruption() {
    let fixture = corrupt_fixture();
    assert!(matches!(fixture.db.verify(), Err(Error::Corruption { .. })));
    assert_eq!(corrupt_keys(&fixture), [(key(2).to_vec(), false)]);
    fixture.db.delete_range(..key(3)).unwrap();
    assert_eq!(corrupt_keys(&fixture), [(key(2).to_vec(), true)]);
    fixture.db.default_keyspace().compact_range(Some((&key(2), &key(2)))).unwrap();
    assert_eq!(corrupt_keys(&fixture), []);
    fixture.run_jobs();
    fixture.db.verify().unwrap();
    fixture.assert_contains(3..100, 4000);
}

#[test]
fn a_missing_blob_file_fails_the_open_by_name() {
    let fixture = Fixture::new(&options());
    fixture.fill(0..10, 4000);
    let path = fixture.paths(".blob").remove(0);
    fixture.db.close().unwrap();
    fixture.disk.remove(&path).unwrap();
    let result = Db::open_in(Environment::manual(Arc::new(fixture.disk)), "/db", options());
    assert!(matches!(&result, Err(Error::Corruption { path: found, .. }) if *found == path));
}
