//! Reads of values that need a dictionary, which may be uncached or corrupt.

use super::dictionaries::{documents, one_file_options, store};
use super::reads::block_on;
use crate::fixture::{Fixture, key, options};
use treering_lsm::io::posix::PosixDisk;
use treering_lsm::io::{Advice, Disk, OpenMode};
use treering_lsm::{Db, Error, ReadOptions, scan_cached};

fn uncached() -> ReadOptions {
    ReadOptions { fill_cache: false, ..ReadOptions::default() }
}

#[test]
fn a_dictionary_is_read_once_even_if_values_are_not_cached() {
    let values = documents(500, 1000);
    let fixture = store(&options(), &values, usize::MAX).reopen(&options());
    // The first value needs no dictionary. This read caches the table's block.
    fixture.db.get(&key(0)).unwrap();
    let read = || fixture.db.default_keyspace().get_with(&key(50), &uncached()).unwrap().unwrap();
    let (first, second) = (fixture.db.measure(read).1, fixture.db.measure(read).1);
    assert_eq!((first.blocks_read, second.blocks_read), (2, 1));
    assert!(first.bytes_read < 5000 && second.bytes_read < 400, "{first:?}, {second:?}");
    assert_eq!(read(), values[50]);
}

#[test]
fn every_kind_of_read_loads_a_dictionary_from_a_real_file() {
    let values = documents(100, 1000);
    let keys: Vec<[u8; 8]> = (0..100).rev().map(key).collect();
    let keys: Vec<&[u8]> = keys.iter().map(|key| &key[..]).collect();
    for direct_io in [false, true] {
        let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        let mut options = options();
        options.direct_io = direct_io;
        let open = || Db::open(directory.path(), options.clone()).unwrap();
        let db = open();
        keys.iter().rev().zip(&values).for_each(|(key, value)| db.put(key, value).unwrap());
        db.flush().unwrap();
        db.close().unwrap();
        let read = ReadOptions::default();
        let scan = |db: &Db| -> treering_lsm::Result<Vec<_>> {
            let entries = db.default_keyspace().range(.., &read)?.rev();
            entries.map(|entry| Ok(Ok(Some(entry?.1)))).collect()
        };
        let readers: [&dyn Fn(&Db) -> Vec<_>; 5] = [
            &|db| keys.iter().map(|key| block_on(db.get_async(key))).collect(),
            &|db| db.default_keyspace().multi_get(&keys, &read),
            &|db| block_on(db.default_keyspace().multi_get_async(&keys, &read)),
            &|db| scan(db).unwrap(),
            &|db| scan_cached(|| scan(db)).unwrap().unwrap_or_else(|| scan(db).unwrap()),
        ];
        for (reader, is_evicted) in readers.iter().flat_map(|it| [(it, false), (it, true)]) {
            let db = open();
            db.get(&key(0)).unwrap();
            for entry in std::fs::read_dir(directory.path()).unwrap().filter(|_| is_evicted) {
                let file = PosixDisk::new().open(&entry.unwrap().path(), OpenMode::READ).unwrap();
                file.advise(0, 8 << 10, Advice::DontNeed);
            }
            let results = reader(&db).into_iter().map(|value| value.unwrap().unwrap());
            assert!(results.eq(values.iter().rev()));
        }
    }
}

/// Flips a bit in the first value of the only blob file, which is part of its dictionary.
fn corrupt_dictionary(fixture: &Fixture) {
    let [path] = &fixture.paths(".blob")[..] else { panic!("expected one blob file") };
    fixture.disk.flip_bit(path, 100 * 8).unwrap();
}

#[test]
fn a_flipped_bit_in_a_dictionary_costs_one_value() {
    let (options, values) = (one_file_options(), documents(1500, 1000));
    let fixture = store(&options, &values, usize::MAX).reopen(&options);
    corrupt_dictionary(&fixture);
    assert!(matches!(fixture.db.get(&key(0)), Err(Error::Corruption { .. })));
    for (number, value) in (0..).zip(&values).skip(1) {
        assert!(fixture.db.get(&key(number)).unwrap().unwrap() == *value);
    }
    assert!(matches!(fixture.db.verify(), Err(Error::Corruption { .. })));
}

#[test]
fn compact_adds_parity_once_after_a_raise() {
    let (mut options, values) = (one_file_options(), documents(1500, 1000));
    options.format_version = Some(treering_lsm::FormatVersion::V3);
    let fixture = store(&options, &values, usize::MAX);
    let is_rewritten = || {
        let paths = fixture.paths(".blob");
        fixture.db.compact().unwrap();
        paths != fixture.paths(".blob")
    };
    assert!(!is_rewritten());
    fixture.db.raise_format_version(treering_lsm::FormatVersion::V4).unwrap();
    assert!(is_rewritten() && !is_rewritten());
    let fixture = fixture.reopen(&options);
    corrupt_dictionary(&fixture);
    assert!(fixture.db.get(&key(700)).unwrap().unwrap() == values[700]);
}

#[test]
fn without_parity_a_corrupt_dictionary_fails_its_values_and_all_of_them_are_reported() {
    let (mut options, values) = (one_file_options(), documents(1500, 1000));
    options.format_version = Some(treering_lsm::FormatVersion::V3);
    let fixture = store(&options, &values, usize::MAX).reopen(&options);
    corrupt_dictionary(&fixture);
    let keyspace = fixture.db.default_keyspace();
    let error = fixture.db.get(&key(700)).unwrap_err();
    assert!(error.to_string().contains("dictionary is corrupt at offset 20"), "{error}");
    assert!(matches!(fixture.db.verify(), Err(Error::Corruption { .. })));
    for _before_and_after_compactions in 0..2 {
        let (ranges, mut intact_count) = (keyspace.corrupt_ranges(), 0);
        for (key, value) in (0..).map(|number| key(number).to_vec()).zip(&values) {
            let is_reported = ranges.iter().any(|it| it.smallest <= key && key <= it.largest);
            match fixture.db.get(&key) {
                Ok(found) => assert!(found.unwrap() == *value),
                Err(error) => assert!(is_reported && matches!(error, Error::Corruption { .. })),
            }
            intact_count += usize::from(!is_reported);
        }
        assert!((1..10).contains(&intact_count), "{intact_count}");
        fixture.idle();
        fixture.db.compact().unwrap();
    }
    for range in keyspace.corrupt_ranges() {
        fixture.db.delete_range(&range.smallest[..]..=&range.largest[..]).unwrap();
    }
    assert!(keyspace.corrupt_ranges().iter().all(|range| range.is_deleted));
    fixture.db.compact().unwrap();
    assert_eq!(keyspace.corrupt_ranges(), []);
    fixture.db.verify().unwrap();
    assert_eq!(fixture.db.get(&key(1)).unwrap().unwrap(), values[1]);
}

#[test]
fn a_cached_dictionary_saves_its_values_from_a_corrupt_file() {
    let values = documents(300, 1000);
    let fixture = store(&options(), &values, usize::MAX).reopen(&options());
    fixture.db.get(&key(100)).unwrap();
    corrupt_dictionary(&fixture);
    assert!(matches!(fixture.db.verify(), Err(Error::Corruption { .. })));
    assert_eq!(fixture.db.default_keyspace().corrupt_ranges().len(), 1);
    fixture.idle();
    let fixture = fixture.reopen(&options());
    for (number, value) in (0..).zip(&values).skip(1) {
        assert_eq!(fixture.db.get(&key(number)).unwrap().unwrap(), *value);
    }
}
