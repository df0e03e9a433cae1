//! Values that resemble each other take about as little space in blob files as in shared blocks.

use super::documents::Schema;
use crate::common::Random;
use crate::fixture::{Fixture, MIB, key, options, value};
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use treering_lsm::format::blob::dictionary::StoredValue;
use treering_lsm::format::blob::parity::Parity;
use treering_lsm::format::blob::{HEADER_BYTES, LENGTH_BYTES};
use treering_lsm::io::read_whole;
use treering_lsm::{Compression, Db, Durability, Options, SstFileWriter, WriteOptions};

/// Returns the default options, but with little memory, which the simulated disk often copies.
pub(super) fn one_file_options() -> Options {
    let mut options = options();
    (options.default_keyspace, options.write_buffer_bytes) = (Default::default(), Some(4 * MIB));
    options
}

pub(crate) fn documents(count: u64, bytes: usize) -> Vec<Vec<u8>> {
    mixed_documents(count, bytes, |_| 0)
}

/// Returns documents of the types that `type_of` assigns to their numbers.
fn mixed_documents(count: u64, bytes: usize, mut type_of: impl FnMut(u64) -> u64) -> Vec<Vec<u8>> {
    (0..count).map(|number| Schema::new(type_of(number)).document(number, bytes)).collect()
}

/// Stores `values` under their indexes, with a flush after every `flush_count` of them.
pub(super) fn store(options: &Options, values: &[Vec<u8>], flush_count: usize) -> Fixture {
    let fixture = Fixture::new(options);
    let unlogged = WriteOptions { durability: Some(Durability::None) };
    let mut numbers = 0..;
    for chunk in values.chunks(flush_count) {
        for (value, number) in chunk.iter().zip(&mut numbers) {
            fixture.db.default_keyspace().put_with(&key(number), value, &unlogged).unwrap();
        }
        fixture.db.flush().unwrap();
        fixture.run_jobs();
    }
    fixture
}

fn assert_contains(fixture: &Fixture, values: &[Vec<u8>]) {
    let entries = fixture.db.default_keyspace().range(.., &Default::default()).unwrap();
    assert!(entries.map(|entry| entry.unwrap().1).eq(values));
}

/// Asserts that `fixture` holds `values` in at most 1.2 times the space that tables alone need.
#[track_caller]
fn assert_compact(fixture: &Fixture, values: &[Vec<u8>]) {
    let mut options = one_file_options();
    options.default_keyspace = fixture.db.default_keyspace().options().unwrap();
    options.default_keyspace.blob_min_bytes = None;
    let (bytes, table_bytes) =
        (fixture.data_bytes(), store(&options, values, usize::MAX).data_bytes());
    assert!(fixture.file_bytes(".blob") > bytes / 2);
    assert!(bytes * 10 <= table_bytes * 12, "{bytes} bytes, and {table_bytes} without blob files");
    assert_contains(fixture, values);
}

/// Checks the space of `values` in one blob file, and returns the number of dictionaries.
#[track_caller]
fn assert_compact_in_one_file(values: &[Vec<u8>]) -> usize {
    let fixture = store(&one_file_options(), values, usize::MAX);
    assert_compact(&fixture, values);
    dictionary_count(&fixture)
}

/// Returns the number of dictionaries that any value needs.
fn dictionary_count(fixture: &Fixture) -> usize {
    let mut runs = BTreeSet::new();
    for path in fixture.paths(".blob") {
        let number = path.file_stem().unwrap().to_str().unwrap().parse().unwrap();
        let bytes = read_whole(&fixture.disk, &path, u64::MAX).unwrap();
        let mut rest = &bytes[HEADER_BYTES..];
        while let Some((length, records)) = rest.split_first_chunk::<LENGTH_BYTES>() {
            let offset = (bytes.len() - records.len()) as u64;
            let length = u32::from_le_bytes(*length) as usize;
            if Parity::decode(number, offset, &records[..length]).is_none()
                && let StoredValue::WithDictionary { run, .. } =
                    StoredValue::open(number, offset, &records[..length]).unwrap()
            {
                runs.insert((number, run.offset));
            }
            rest = &records[length..];
        }
    }
    runs.len()
}

#[test]
fn the_default_options_store_documents_as_compactly_as_tables_alone() {
    let values = documents(40_000, 1000);
    let [bytes, table_bytes] = [true, false].map(|has_blob_files| {
        let (directory, mut options) = (tempfile::tempdir().unwrap(), Options::default());
        options.default_keyspace.blob_min_bytes.take_if(|_| !has_blob_files);
        let db = Db::open(directory.path(), options).unwrap();
        (0..).zip(&values).for_each(|(n, value)| db.put(&key(n * 7919 % 40_000), value).unwrap());
        db.compact().unwrap();
        assert_eq!(db.stats().keyspaces[0].blob_files > 0, has_blob_files);
        db.default_keyspace().estimate(..).unwrap().file_bytes
    });
    assert!(bytes * 10 <= table_bytes * 12, "{bytes} bytes, and {table_bytes} without blob files");
}

#[test]
fn documents_of_one_type_need_one_dictionary_at_any_size_and_codec() {
    for kind in [Compression::Lz4, Compression::Zstd].into_iter().filter(|it| it.is_built_in()) {
        let mut options = one_file_options();
        options.default_keyspace.compression.fill(kind);
        for bytes in [768, 1300, 2000, 4000, 10_000] {
            let values = documents(500_000 / bytes as u64, bytes);
            let fixture = store(&options, &values, usize::MAX);
            assert_compact(&fixture, &values);
            assert_eq!(dictionary_count(&fixture), 1, "{kind:?}, {bytes} bytes");
        }
    }
}

#[test]
fn each_type_of_document_gets_a_dictionary() {
    assert_eq!(assert_compact_in_one_file(&mixed_documents(2000, 1000, |n| n / 100)), 20);
}

#[test]
fn a_type_that_recurs_reuses_its_dictionary() {
    for (run, type_count) in [(1, 3), (1, 8), (3, 4), (10, 5), (30, 12)] {
        let values = mixed_documents(2000, 1000, |number| number / run % type_count);
        let count = assert_compact_in_one_file(&values);
        assert!((1..=type_count as usize).contains(&count), "{count} for runs of {run}");
    }
    for type_count in [2, 6, 32] {
        let mut random = Random::new(type_count);
        assert_compact_in_one_file(&mixed_documents(2000, 1000, |_| random.below(type_count)));
    }
}

#[test]
fn dictionaries_follow_drifting_documents() {
    // The 30 fields of a document are a window that moves over those of a far larger one.
    let schema = Schema::new(1);
    let window = |number| schema.document(number, 5000)[2 * number as usize..][..1000].to_vec();
    let count = assert_compact_in_one_file(&(0..2000).map(window).collect::<Vec<_>>());
    assert!((3..30).contains(&count), "{count}");
}

#[test]
fn documents_among_other_values_are_compact() {
    let values = documents(3000, 1000);
    let replace = |is_other: fn(u64) -> bool, bytes| -> Vec<_> {
        let choose = |(number, document): (u64, &Vec<u8>)| match is_other(number) {
            true => value(number, bytes),
            false => document.clone(),
        };
        (0..).zip(&values).map(choose).collect()
    };
    assert_compact_in_one_file(&replace(|number| number < 1000, 1000));
    assert_compact_in_one_file(&replace(|number| number / 50 % 2 == 0, 1000));
    assert_compact_in_one_file(&replace(|number| number % 2 == 0, 1000));
    // A value that is too large for a dictionary interrupts the first sample.
    assert_compact_in_one_file(&replace(|number| number == 2, 100_000));
}

#[test]
fn documents_behind_a_binary_header_are_compact() {
    for kind in [Compression::Lz4, Compression::Zstd].into_iter().filter(|it| it.is_built_in()) {
        let mut options = one_file_options();
        options.default_keyspace.compression.fill(kind);
        options.default_keyspace.blob_inline_bytes = 48;
        let zstd_dictionary_magic = 0xec30_a437u32.to_le_bytes();
        let record = |(number, document): (u64, Vec<u8>)| {
            [&zstd_dictionary_magic[..], &value(number, 26), &document].concat()
        };
        let values: Vec<_> = (0..).zip(documents(1000, 1000)).map(record).collect();
        assert_compact(&store(&options, &values, usize::MAX), &values);
    }
}

#[test]
fn small_files_are_compact_or_become_so_when_they_are_merged() {
    let values = documents(1024, 1000);
    for flush_count in [2, 20, 200] {
        assert_compact(&store(&options(), &values, flush_count), &values);
    }
}

#[test]
fn relocation_applies_a_dictionary_to_values_that_had_none() {
    let mut options = one_file_options();
    options.default_keyspace.compression.fill(Compression::None);
    let values = documents(1000, 1000);
    let fixture = store(&options, &values, usize::MAX);
    fixture.db.default_keyspace().set_options(Default::default()).unwrap();
    fixture.db.delete(&key(999)).unwrap();
    fixture.db.compact().unwrap();
    assert_compact(&fixture, &values[..999]);
}

#[test]
fn a_deleted_value_in_a_dictionary_does_not_outlive_a_compaction() {
    let (mut values, secret) = (documents(1000, 1000), value(1, 64));
    values[0].extend(&secret);
    let fixture = store(&options(), &values, usize::MAX);
    let is_on_disk = || {
        let files = fixture.paths(".blob").into_iter();
        let mut files = files.map(|path| read_whole(&fixture.disk, &path, u64::MAX).unwrap());
        files.any(|bytes| bytes.windows(secret.len()).any(|window| window == secret))
    };
    assert!(is_on_disk());
    fixture.db.delete(&key(0)).unwrap();
    fixture.db.compact().unwrap();
    assert!(!is_on_disk());
    assert_compact(&fixture.reopen(&options()), &values[1..]);
}

#[test]
fn unrelated_values_get_no_dictionary() {
    let half_compressible = |number| value(number, 500).repeat(2);
    let values: Vec<_> = (0..3000).map(half_compressible).collect();
    assert_eq!(assert_compact_in_one_file(&values), 0);
}

#[test]
fn two_duplicates_of_a_sample_get_no_dictionary() {
    let mut values: Vec<_> = (0..100).map(|number| value(number, 1000)).collect();
    // The first 5 values form the sample, and the trial follows.
    (values[5], values[6]) = (values[0].clone(), values[1].clone());
    assert_eq!(dictionary_count(&store(&one_file_options(), &values, usize::MAX)), 0);
    values[7] = values[2].clone();
    assert_eq!(dictionary_count(&store(&one_file_options(), &values, usize::MAX)), 1);
}

#[test]
fn documents_whose_type_keeps_changing_are_compact() {
    for (bytes, run) in [(768, 50), (768, 30), (1000, 20), (2000, 10)] {
        let document = |number| Schema::unrelated(number / run).document(number, bytes);
        let values = Vec::from_iter((0..20 * run).map(document));
        assert_eq!(assert_compact_in_one_file(&values), 20, "{bytes} bytes, runs of {run}");
    }
}

#[test]
fn compaction_gives_ingested_documents_a_dictionary() {
    let (values, options) = (documents(500, 2000), one_file_options());
    let (fixture, path) = (Fixture::new(&options), Path::new("/table"));
    let disk = Arc::new(fixture.disk.clone()) as _;
    let mut writer = SstFileWriter::create_on(&disk, path, &options.default_keyspace).unwrap();
    (0..).zip(&values).for_each(|(number, value)| writer.put(&key(number), value).unwrap());
    writer.finish().unwrap();
    fixture.db.default_keyspace().ingest(&[path], &Default::default()).unwrap();
    fixture.db.compact().unwrap();
    let written_bytes = store(&options, &values, usize::MAX).data_bytes();
    assert!(fixture.data_bytes() <= written_bytes / 20 * 21, "{}", fixture.db.stats());
    assert_contains(&fixture, &values);
    fixture.db.reset_stats();
    fixture.db.compact().unwrap();
    assert_eq!(fixture.db.stats().compaction_write_bytes, 0);
}
