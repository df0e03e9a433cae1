//! Fuzzes the data block of a table: parsing, searching, and iteration in both directions.
//!
//! Invariant: parsing either fails with a message, or yields a block whose entries are the same
//! when read forward, backward and by index. If the entries are sorted, a block rebuilt from them
//! returns the same search results as a sorted list. Memory use is the block plus one key.

use crate::input::Input;
use crate::{Target, samples};
use treering_lsm::base::hash::key_hash;
use treering_lsm::base::key::{SEQUENCE_MAX, Tag};
use treering_lsm::format::block::{Block, BlockBuilder, BlockCursor};

pub(crate) const TARGET: Target = Target {
    name: "block",
    invariant: "a block is rejected or has the same entries forward, backward and by search",
    run,
    seeds,
};

/// Maximum total size of the entries copied out of a block. With prefix compression, every key of a
/// small malicious block can expand to 64 KiB.
const BYTES_MAX: usize = 1 << 20;

type Entry = (Vec<u8>, Tag, Vec<u8>);

fn run(data: &[u8]) {
    let length = data.len();
    let block = match Block::parse(data.to_vec()) {
        Ok(block) => block,
        Err(detail) => return assert!(!detail.is_empty()),
    };
    assert!(block.count() > 0 && block.count() <= length);
    assert_eq!(block.byte_length(), length);
    let Some(entries) = read_entries(&block) else { return };
    for (index, (key, tag, value)) in entries.iter().enumerate().take(64) {
        let cursor = BlockCursor::new(&block, index as u32);
        assert_eq!(cursor.entry(), (&key[..], *tag, &value[..]));
        // The fingerprints and the key order may be wrong, so only check that these calls return.
        block.find(key, key_hash(key), SEQUENCE_MAX);
        block.lower_bound(key);
        block.lower_bound_version(key, *tag);
    }
    let is_sorted = entries
        .windows(2)
        .all(|pair| pair[0].0 < pair[1].0 || pair[0].0 == pair[1].0 && pair[0].1 > pair[1].1);
    if is_sorted {
        let bytes = build(&entries);
        let block = Block::parse(bytes).expect("the builder produces a valid block");
        check_sorted(&block, &entries);
    }
}

/// Returns all entries, after checking that forward and backward iteration agree. Returns `None` if
/// they exceed [`BYTES_MAX`].
fn read_entries(block: &Block) -> Option<Vec<Entry>> {
    let mut entries: Vec<Entry> = Vec::new();
    let mut bytes = 0;
    let mut cursor = BlockCursor::new(block, 0);
    loop {
        assert_eq!(cursor.index() as usize, entries.len());
        let (key, tag, value) = cursor.entry();
        bytes += key.len() + value.len() + 16;
        if bytes > BYTES_MAX {
            return None;
        }
        entries.push((key.to_vec(), tag, value.to_vec()));
        if !cursor.step_forward() {
            break;
        }
    }
    assert_eq!(entries.len(), block.count());
    for (key, tag, value) in entries.iter().rev().skip(1) {
        assert!(cursor.step_back());
        assert_eq!(cursor.entry(), (&key[..], *tag, &value[..]));
    }
    assert!(!cursor.step_back());
    Some(entries)
}

fn build(entries: &[Entry]) -> Vec<u8> {
    let mut builder = BlockBuilder::new();
    for (key, tag, value) in entries {
        builder.add(key, key_hash(key), *tag, value);
    }
    let keys = entries.first().zip(entries.last());
    let (first, last) = keys.expect("a block has at least one entry");
    builder.finish(&first.0, &last.0).to_vec()
}

/// Checks every kind of search against a linear search of `entries`.
fn check_sorted(block: &Block, entries: &[Entry]) {
    assert_eq!(read_entries(block).as_deref(), Some(entries));
    for (key, tag, value) in entries.iter().take(256) {
        let actual = block.find(key, key_hash(key), tag.sequence());
        let newest =
            entries.iter().find(|entry| entry.0 == *key && entry.1.sequence() <= tag.sequence());
        let expected = newest.map(|entry| (entry.1, &entry.2[..]));
        assert_eq!(actual, expected, "value {}", value.escape_ascii());
        let count_below =
            |probe: &[u8]| entries.iter().filter(|entry| &entry.0[..] < probe).count();
        let successor = [&key[..], &[0]].concat();
        for probe in [&key[..], &successor, &key[..key.len() / 2]] {
            assert_eq!(block.lower_bound(probe) as usize, count_below(probe));
        }
        let expected_index = entries
            .iter()
            .filter(|entry| entry.0 < *key || entry.0 == *key && entry.1 > *tag)
            .count();
        assert_eq!(block.lower_bound_version(key, *tag) as usize, expected_index);
    }
}

fn seeds() -> Vec<Vec<u8>> {
    let mut seeds: Vec<_> =
        [1, 3, 20, 60].map(|count| build(&samples::entries(count))).into_iter().collect();
    // Cover wide offsets, long keys and wide tags.
    let long_entry =
        |i: u8| (vec![b'k'; 200 + usize::from(i)], Tag(u64::from(i) << 40), vec![i; 9000]);
    seeds.push(build(&(1..9).map(long_entry).collect::<Vec<_>>()));
    let versions = (0..40u64).rev().map(|i| (b"key".to_vec(), Tag(i << 8 | 1), Vec::new()));
    seeds.push(build(&versions.collect::<Vec<_>>()));
    let mut input = Input::new(b"a short input");
    seeds.push(input.take(9).to_vec());
    seeds
}
