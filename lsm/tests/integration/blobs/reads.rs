//! Every kind of read, and every feature that looks at values, works on values in blob files.

use crate::common::assert_cached_reads_match;
use crate::fixture::{Fixture, MIB, key, options, value};
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use treering_lsm::io::read_whole;
use treering_lsm::{
    Cached, CompactionFilter, Db, Error, FilterDecision, FilterEntry, IngestOptions, ReadOptions,
    WriteBatch,
};

pub(super) fn block_on<F: Future>(future: F) -> F::Output {
    let mut future = pin!(future);
    loop {
        match future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(output) => return output,
            Poll::Pending => std::thread::yield_now(),
        }
    }
}

#[test]
fn values_from_the_threshold_on_are_separated() {
    let fixture = Fixture::new(&options());
    let threshold = options().default_keyspace.blob_min_bytes.unwrap() as usize;
    fixture.fill(0..10, threshold - 1);
    assert_eq!(fixture.stats().blob_files, 0);
    fixture.fill(0..10, threshold);
    let stats = fixture.stats();
    assert_eq!((stats.blob_files, stats.blob_file_bytes), (1, fixture.file_bytes(".blob")));
    fixture.assert_contains(0..10, threshold);
}

#[test]
fn all_reads_return_values_of_any_size_from_real_files() {
    let sizes = [10, 1000, 10_000, 40_000, 200_000, 3 * MIB as usize];
    for direct_io in [false, true] {
        let directory = tempfile::tempdir().unwrap();
        let mut options = options();
        options.direct_io = direct_io;
        let keys: Vec<[u8; 8]> = (0..2 * sizes.len() as u64).map(key).collect();
        let keys: Vec<&[u8]> = keys.iter().map(|key| &key[..]).collect();
        let compressible = sizes.iter().map(|&bytes| value(bytes as u64, bytes / 5).repeat(5));
        let values: Vec<_> =
            sizes.iter().map(|&bytes| value(1, bytes)).chain(compressible).collect();
        let open = || Db::open(directory.path(), options.clone()).unwrap();
        let db = open();
        keys.iter().zip(&values).for_each(|(key, value)| db.put(key, value).unwrap());
        db.flush().unwrap();
        db.close().unwrap();
        let read = ReadOptions::default();
        let readers: [&dyn Fn(&Db) -> Vec<_>; 4] = [
            &|db| keys.iter().map(|key| db.get(key)).collect(),
            &|db| keys.iter().map(|key| block_on(db.get_async(key))).collect(),
            &|db| db.default_keyspace().multi_get(&keys, &read),
            &|db| block_on(db.default_keyspace().multi_get_async(&keys, &read)),
        ];
        for reader in readers {
            let db = open();
            for _cold_then_cached in 0..2 {
                let results = reader(&db).into_iter().map(|value| value.unwrap().unwrap());
                assert!(results.eq(values.iter()));
                assert_cached_reads_match(db.default_keyspace(), &keys, &read);
            }
            db.verify().unwrap();
        }
    }
}

#[test]
fn a_scan_reads_ahead_in_both_directions() {
    let fixture = Fixture::new(&options());
    fixture.fill((0..4000).map(|number| number * 7 % 4000), 1000);
    let options = ReadOptions { fill_cache: false, ..ReadOptions::default() };
    for is_forward in [true, false] {
        let (mut cursor, io_count) =
            (fixture.db.default_keyspace().cursor(&options).unwrap(), fixture.disk.io_count());
        if is_forward { cursor.seek_to_first() } else { cursor.seek_to_last() }.unwrap();
        for step in 0..4000 {
            let number = if is_forward { step } else { 3999 - step };
            assert!(cursor.key() == key(number) && cursor.value() == value(number, 1000));
            if is_forward { cursor.next() } else { cursor.prev() }.unwrap();
        }
        let reads = fixture.disk.io_count() - io_count;
        assert!((1..400).contains(&reads), "{reads} reads for 4,000 values");
    }
}

#[test]
fn inline_reads_do_not_touch_blob_files() {
    let mut options = options();
    options.default_keyspace.blob_inline_bytes = 5;
    let fixture = Fixture::new(&options);
    fixture.fill(0..2, 5000);
    fixture.fill(2..3, 100);
    let (keyspace, read) = (fixture.db.default_keyspace(), ReadOptions::default());
    let inline = keyspace.inline_only();
    let expected = [value(0, 5), value(1, 5), value(2, 100)];
    let ((), counts) = fixture.db.measure(|| {
        let mut cursor = inline.cursor(&read).unwrap();
        cursor.seek_to_last().unwrap();
        for (number, expected) in expected.iter().enumerate().rev() {
            let key = key(number as u64);
            assert_eq!(inline.get(&key).unwrap().unwrap(), expected);
            assert_eq!(block_on(inline.get_async(&key, &read)).unwrap().unwrap(), expected);
            let cached = inline.multi_get_cached(&[&key], &read).remove(0).unwrap();
            assert!(matches!(cached, Cached::Value(value) if value == expected));
            assert_eq!(cursor.value(), expected);
            cursor.prev().unwrap();
        }
    });
    assert!(counts.bytes_read < 1000, "{counts:?}");
    assert!(matches!(keyspace.get_cached(&key(0), &read).unwrap(), Cached::Unknown));
}

#[test]
fn flush_caches_values_only_while_whole_values_are_read() {
    let mut options = options();
    options.default_keyspace.blob_inline_bytes = 5;
    for reads_values in [false, true] {
        let fixture = Fixture::new(&options);
        let (keyspace, read) = (fixture.db.default_keyspace(), ReadOptions::default());
        fixture.fill(0..1, 5000);
        for _ in 0..5000 {
            let value = if reads_values {
                keyspace.get(&key(0))
            } else {
                keyspace.inline_only().get(&key(0))
            };
            assert!(value.unwrap().is_some());
        }
        fixture.fill(1..2, 5000);
        let head = keyspace.inline_only().multi_get_cached(&[&key(1)], &read).remove(0);
        assert!(matches!(head, Ok(Cached::Value(_))));
        let value = keyspace.get_cached(&key(1), &read).unwrap();
        assert_eq!(matches!(value, Cached::Value(_)), reads_values);
    }
}

#[test]
fn merges_apply_to_a_base_in_a_blob_file() {
    let mut options = options();
    options.default_keyspace.merge_operator = Some(treering_lsm::Append::NAME.into());
    let fixture = Fixture::new(&options);
    let (keyspace, read) = (fixture.db.default_keyspace(), ReadOptions::default());
    fixture.fill(0..1, 5000);
    fixture.db.merge(&key(0), b"tail").unwrap();
    let expected = fixture.db.get(&key(0)).unwrap().unwrap().to_vec();
    assert!(expected.starts_with(&value(0, 5000)) && expected.ends_with(b"tail"));
    let check = || {
        assert_eq!(keyspace.multi_get(&[&key(0)], &read).remove(0).unwrap().unwrap(), expected);
        let mut cursor = keyspace.cursor(&read).unwrap();
        assert!(cursor.seek_to_first().unwrap() && cursor.value() == expected);
        assert!(cursor.seek_to_last().unwrap() && cursor.value() == expected);
    };
    check();
    assert_eq!(keyspace.inline_only().get(&key(0)).unwrap().unwrap(), expected);
    fixture.db.compact().unwrap();
    check();
    assert!(fixture.file_bytes(".sst") < 1000, "the merged value belongs in a blob file");
}

/// Removes key 0 and shortens key 1, if it is given their whole values.
#[derive(Debug)]
struct Shorten;

impl CompactionFilter for Shorten {
    fn filter(&self, entry: &FilterEntry<'_>) -> FilterDecision {
        match entry.value {
            whole if whole == value(0, 5000) => FilterDecision::Remove,
            whole if whole == value(1, 5000) => FilterDecision::Replace(b"short".to_vec()),
            _ => FilterDecision::Keep,
        }
    }
}

#[test]
fn a_compaction_filter_receives_whole_values() {
    let mut options = options();
    options.compaction_filters = vec![("default".into(), Arc::new(Shorten))];
    let fixture = Fixture::new(&options);
    fixture.fill(0..3, 5000);
    fixture.db.compact().unwrap();
    let get = |number| fixture.db.get(&key(number)).unwrap().map(|value| value.to_vec());
    assert_eq!([get(0), get(1), get(2)], [None, Some(b"short".to_vec()), Some(value(2, 5000))]);
    assert!(fixture.file_bytes(".blob") < 6000);
}

#[test]
fn checkpoints_exports_and_large_batches_carry_the_values() {
    let fixture = Fixture::new(&options());
    let (keyspace, mut batch) = (fixture.db.default_keyspace(), WriteBatch::new());
    (0..300).for_each(|number| batch.put(keyspace, &key(number), &value(number, 5000)).unwrap());
    fixture.db.write(&batch, &Default::default()).unwrap();
    assert!(fixture.stats().blob_files > 0, "a large batch bypasses the memtables");
    let estimate = keyspace.estimate(..).unwrap().file_bytes;
    assert!(estimate.abs_diff(fixture.data_bytes()) < 1000);
    fixture.db.checkpoint("/checkpoint").unwrap();
    let files = keyspace.export(.., "/export", &Default::default()).unwrap();

    let target = Fixture::open(fixture.disk.clone(), "/target", &options());
    let ingest =
        |paths: &[_]| target.db.default_keyspace().ingest(paths, &IngestOptions::default());
    let own_table = ingest(&fixture.paths(".sst")[..1]);
    assert!(matches!(own_table, Err(Error::InvalidOption { .. })), "{own_table:?}");
    ingest(&files.into_iter().map(|file| file.path).collect::<Vec<_>>()).unwrap();

    fixture.db.delete_range(..).unwrap();
    fixture.db.compact().unwrap();
    assert_eq!(fixture.data_bytes(), 0);
    target.assert_contains(0..300, 5000);
    Fixture::open(fixture.disk.clone(), "/checkpoint", &options()).assert_contains(0..300, 5000);
}

#[test]
fn values_that_are_read_once_do_not_evict_those_that_are_read_often() {
    let fixture = Fixture::new(&options());
    fixture.fill(0..8000, 5000);
    let blocks_read = |numbers: std::ops::Range<u64>| {
        let read = || numbers.for_each(|number| drop(fixture.db.get(&key(number)).unwrap()));
        fixture.db.measure(read).1.blocks_read
    };
    blocks_read(100..4000);
    // The cache is full now, and admits these values on their second miss. About 10 of them share
    // a slot of the doorkeeper, and are never admitted.
    (0..3).for_each(|_| _ = blocks_read(0..100));
    assert!(blocks_read(0..100) < 20);
    blocks_read(4000..8000);
    assert!(blocks_read(0..100) < 20);
}

#[test]
fn a_function_can_shorten_the_inline_bytes_of_each_value() {
    let mut options = options();
    options.default_keyspace.blob_inline_bytes = 100;
    options.blob_inline_length = Some(|value| value[0].into());
    let fixture = Fixture::new(&options);
    let values: Vec<_> = (0..=255).map(|first| [&[first][..], &value(1, 2000)].concat()).collect();
    (0..).zip(&values).for_each(|(number, value)| fixture.db.put(&key(number), value).unwrap());
    fixture.db.flush().unwrap();
    // The remaining values are relocated.
    (1..256).step_by(2).for_each(|number| fixture.db.delete(&key(number)).unwrap());
    fixture.db.compact().unwrap();
    assert_eq!(fixture.stats().blob_garbage_bytes, 0);
    for (number, value) in (0..).zip(&values).step_by(2) {
        let inline = fixture.db.default_keyspace().inline_only().get(&key(number)).unwrap();
        assert_eq!(inline.unwrap(), value[..100.min(number as usize)]);
        assert_eq!(fixture.db.get(&key(number)).unwrap().unwrap(), value[..]);
    }
}

#[test]
fn values_of_10_kb_span_3_pages_for_little_padding() {
    for value_bytes in [10_000, 10_044] {
        let fixture = Fixture::new(&options());
        fixture.fill(0..90, value_bytes);
        let [path] = &fixture.paths(".blob")[..] else { panic!("{}", fixture.db.stats()) };
        let bytes = read_whole(&fixture.disk, path, u64::MAX).unwrap();
        assert!(bytes.len() < 90 * value_bytes * 103 / 100);
        let mut start = 16;
        while let Some(length) = bytes[start..].first_chunk() {
            let end = start + 4 + u32::from_le_bytes(*length) as usize;
            assert_eq!(end.div_ceil(4096) - start / 4096, 3, "the record at {start}");
            start = end;
        }
        fixture.assert_contains(0..90, value_bytes);
        fixture.db.verify().unwrap();
    }
}

#[test]
fn bulk_scans_do_not_make_flushes_cache_values() {
    let mut options = options();
    options.default_keyspace.blob_inline_bytes = 5;
    for fill_cache in [false, true] {
        let fixture = Fixture::new(&options);
        let keyspace = fixture.db.default_keyspace();
        let read = ReadOptions { fill_cache, ..Default::default() };
        fixture.fill(0..1, 5000);
        for _ in 0..5000 {
            // This keeps the reads of tables active, so only the lookups of values decide.
            assert!(keyspace.inline_only().get(&key(0)).unwrap().is_some());
            let mut cursor = keyspace.cursor(&read).unwrap();
            assert!(cursor.seek_to_first().unwrap() && cursor.value().len() == 5000);
        }
        fixture.fill(1..2, 5000);
        let value = keyspace.get_cached(&key(1), &ReadOptions::default()).unwrap();
        assert_eq!(matches!(value, Cached::Value(_)), fill_cache);
    }
}
