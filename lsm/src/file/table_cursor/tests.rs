use super::*;
use crate::base::key::SEQUENCE_MAX;
use crate::base::options::{Compression, FilterPolicy};
use crate::file::table_reader::tests::{Fixture, Model, STRONGEST_COMPRESSION, random_model, spec};
use std::cmp::Reverse;
use treering_random::Random;

type Entry = (Vec<u8>, Tag, Vec<u8>);

fn entries(model: &Model) -> Vec<Entry> {
    model.iter().map(|((key, tag), value)| (key.clone(), tag.0, value.clone())).collect()
}

fn current_entry(cursor: &TableCursor) -> Option<Entry> {
    cursor.valid().then(|| {
        let value = cursor.value().to_vec();
        assert_eq!(cursor.pin_value(), value);
        (cursor.key().to_vec(), cursor.tag(), value)
    })
}

/// Returns test tables with their expected contents. The last ones have a paged index.
fn tables() -> Vec<(Model, Arc<TableReader>)> {
    let mut cases = Vec::new();
    for seed in 0..9u64 {
        let model = random_model(&mut Random::new(seed), 1500);
        let compression =
            [Compression::None, Compression::Lz4, STRONGEST_COMPRESSION][seed as usize % 3];
        let flat_index_max = if seed % 2 == 0 { usize::MAX } else { 400 };
        let fixture = Fixture::new(&model, spec(compression, FilterPolicy::None), flat_index_max);
        let open = if seed < 6 { Fixture::open } else { Fixture::open_paged };
        cases.push((model, open(&fixture, seed % 4 < 2).expect("opens")));
    }
    cases
}

const READ_AHEADS: [ReadAhead; 4] = [
    ReadAhead::Auto,
    ReadAhead::Full { chunk_bytes: 256 << 10 },
    // A chunk size smaller than some blocks.
    ReadAhead::Full { chunk_bytes: 4 << 10 },
    ReadAhead::Off,
];

#[test]
fn bulk_scan_hardly_counts_as_read_activity() {
    let (_, table) = tables().swap_remove(0);
    for read_ahead in [ReadAhead::Auto, ReadAhead::Off] {
        let [bulk, other] = [false, true].map(|fill_cache| {
            let before = table.cache().weighted_lookups();
            let mut cursor =
                TableCursor::new(table.clone(), TableCursorOptions { fill_cache, read_ahead });
            cursor.begin_seek(SeekTarget::First).unwrap();
            cursor.finish_seek(SeekTarget::First).unwrap();
            while cursor.valid() {
                cursor.next().unwrap();
            }
            table.cache().weighted_lookups() - before
        });
        assert!(4 * bulk < other, "{bulk} {other}");
    }
}

#[test]
fn forward_and_reverse_scans_match_the_model() {
    for (model, table) in tables() {
        let expected = entries(&model);
        for read_ahead in READ_AHEADS {
            for fill_cache in [false, true] {
                let mut cursor = table.cursor(TableCursorOptions { fill_cache, read_ahead });
                let mut forward = Vec::new();
                cursor.seek_to_first().expect("intact");
                while let Some(entry) = current_entry(&cursor) {
                    forward.push(entry);
                    cursor.next().expect("intact");
                }
                assert!(forward == expected, "{read_ahead:?}");
                let mut backward = Vec::new();
                cursor.seek_to_last().expect("intact");
                while let Some(entry) = current_entry(&cursor) {
                    backward.push(entry);
                    cursor.prev().expect("intact");
                }
                backward.reverse();
                assert!(backward == expected, "{read_ahead:?}");
            }
        }
    }
}

#[test]
#[ignore = "ci"]
fn seeks_match_the_model() {
    for (seed, (model, table)) in tables().into_iter().enumerate() {
        let expected = entries(&model);
        let check = |cursor: &TableCursor, position: Option<usize>| {
            let entry = position.map(|position| &expected[position]);
            assert_eq!(current_entry(cursor).as_ref(), entry, "seed {seed}");
        };
        let mut random = Random::new(seed as u64);
        for read_ahead in READ_AHEADS {
            let mut cursor = table.cursor(TableCursorOptions { fill_cache: true, read_ahead });
            for _ in 0..1500 {
                let mut key = expected[random.below(expected.len() as u64) as usize].0.clone();
                match random.below(6) {
                    0 => key.push(b'c'),
                    1 => drop(key.pop()),
                    2 => key.truncate(random.below(7) as usize),
                    3 => key = vec![b"\0uv\xff"[random.below(4) as usize]; 3],
                    _ => {}
                }
                let tag = match random.below(3) {
                    0 => Tag::MAX,
                    1 => Tag::seek(SEQUENCE_MAX),
                    _ => Tag::seek(random.below(1 << 20)),
                };
                let mut position = if random.one_in(2) {
                    cursor.seek(&key, tag).expect("intact");
                    expected
                        .iter()
                        .position(|entry| (&entry.0, Reverse(entry.1)) >= (&key, Reverse(tag)))
                } else {
                    cursor.seek_before(&key).expect("intact");
                    expected.iter().rposition(|entry| entry.0 < key)
                };
                // Follow the seek with random steps in both directions.
                for _ in 0..random.below(30) {
                    check(&cursor, position);
                    let Some(index) = position else { break };
                    if random.below(3) > 0 {
                        cursor.next().expect("intact");
                        position = (index + 1 < expected.len()).then_some(index + 1);
                    } else {
                        cursor.prev().expect("intact");
                        position = index.checked_sub(1);
                    }
                }
                check(&cursor, position);
            }
        }
    }
}

#[test]
fn pinned_value_outlives_its_cursor() {
    let model = random_model(&mut Random::new(1), 500);
    let fixture = Fixture::new(&model, spec(Compression::Lz4, FilterPolicy::None), usize::MAX);
    let table = fixture.open(false).expect("opens");
    for read_ahead in READ_AHEADS {
        let mut cursor = table.cursor(TableCursorOptions { fill_cache: false, read_ahead });
        let mut pins = Vec::new();
        cursor.seek_to_first().expect("intact");
        while cursor.valid() {
            pins.push(cursor.pin_value());
            cursor.next().expect("intact");
        }
        drop(cursor);
        for (pin, value) in pins.iter().zip(model.values()) {
            assert_eq!(pin, value);
        }
    }
}

#[test]
fn cursor_and_writer_are_send() {
    fn is_send<T: Send>() {}
    is_send::<TableCursor>();
    is_send::<crate::file::table_writer::TableWriter>();
}
