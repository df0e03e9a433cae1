//! Fuzzes the flat and partitioned block indexes of a table.
//!
//! ```text
//! input:  mode u8 │ even mode: end offset of the data blocks u32 │ an encoded index
//!                 │ odd mode:  maximum size of a flat index u16 │ entry ...
//! entry:  length u8 │ separator │ block size u8
//! ```
//!
//! Invariant: parsing either fails with a message, or yields an index whose block handles are in
//! bounds and that can be searched for any key. If the separators are sorted, searches agree with a
//! sorted list. Memory use is the index plus its common prefix.

use crate::input::Input;
use crate::{Target, samples};
use std::sync::Arc;
use treering_lsm::format::index::{BuiltIndex, Index, IndexBuilder};
use treering_lsm::io::AlignedBuffer;

pub(crate) const TARGET: Target = Target {
    name: "index",
    invariant: "an index is rejected or returns an in-bounds result for every search",
    run,
    seeds,
};

/// Maximum total size of the separators copied out of an index. A malicious index can have a long
/// common prefix, which is repeated in every separator.
const BYTES_MAX: usize = 1 << 20;

fn run(data: &[u8]) {
    let mut input = Input::new(data);
    if input.u8().is_multiple_of(2) {
        let end = u64::from(input.u32());
        if let Ok(index) = parse(input.rest(), end) {
            check(&index, end);
        }
        return;
    }
    let flat_bytes_max = usize::from(input.u16());
    let mut entries = Vec::new();
    while !input.is_empty() {
        let length = usize::from(input.u8());
        entries.push((input.take(length).to_vec(), 1 + u32::from(input.u8())));
    }
    entries.sort();
    entries.dedup_by(|a, b| a.0 == b.0);
    if !entries.is_empty() {
        check_built(&entries, flat_bytes_max);
    }
}

fn parse(bytes: &[u8], end: u64) -> Result<Index, String> {
    Index::parse(Arc::new(AlignedBuffer::copy_of(bytes)), 0..bytes.len(), 0..end)
}

/// Checks that the block handles are contiguous and in bounds, and that searches are correct.
/// Returns the separators, or `None` if they exceed [`BYTES_MAX`].
fn check(index: &Index, end: u64) -> Option<Vec<Vec<u8>>> {
    let count = index.count();
    assert!(count > 0 && index.blocks_end() <= end);
    for i in 1..count {
        assert_eq!(index.handle(i - 1).end(), u64::from(index.handle(i).offset));
    }
    assert_eq!(index.handle(count - 1).end(), index.blocks_end());
    let mut bytes = 0;
    let mut separators = Vec::new();
    for i in 0..count {
        separators.push(index.separator_key(i));
        bytes += separators[i].len() + 32;
        if bytes > BYTES_MAX {
            return None;
        }
    }
    let is_sorted = separators.is_sorted();
    let step = count.div_ceil(200);
    for key in separators.iter().step_by(step) {
        let successor = [&key[..], &[0]].concat();
        let mut smaller_key = key.clone();
        if let Some(last) = smaller_key.last_mut() {
            *last = last.wrapping_sub(1);
        }
        for probe in [&key[..], &successor, &smaller_key, &key[..key.len() / 2], &[], &[0xff; 9]] {
            let actual = index.search(probe);
            assert!(actual.is_none_or(|actual| actual < count));
            if is_sorted {
                let expected = separators.partition_point(|separator| &separator[..] < probe);
                assert_eq!(
                    actual,
                    (expected < count).then_some(expected),
                    "{}",
                    probe.escape_ascii()
                );
            }
        }
    }
    Some(separators)
}

/// Builds an index from `entries` and checks that it parses back to the same separators.
fn check_built(entries: &[(Vec<u8>, u32)], flat_bytes_max: usize) {
    let mut builder = IndexBuilder::new();
    let mut offset = 0;
    for (separator, bytes) in entries {
        builder.add(separator, offset);
        offset += bytes;
    }
    let expected: Vec<&[u8]> = entries.iter().map(|(separator, _)| &separator[..]).collect();
    let mut actual = Vec::new();
    match builder.finish(offset, flat_bytes_max) {
        BuiltIndex::Flat(bytes) => actual.extend(check_encoded(&bytes, offset)),
        BuiltIndex::Partitioned(partitions) => {
            for (separator, bytes) in partitions {
                actual.extend(check_encoded(&bytes, offset));
                assert_eq!(actual.last(), Some(&separator));
            }
        }
    }
    assert!(actual.iter().map(Vec::as_slice).eq(expected));
}

fn check_encoded(bytes: &[u8], end: u32) -> Vec<Vec<u8>> {
    let index = parse(bytes, end.into()).expect("the builder produces a valid index");
    check(&index, end.into()).expect("the input is smaller than BYTES_MAX")
}

fn encode_indexes(keys: &[Vec<u8>], flat_bytes_max: usize) -> Vec<Vec<u8>> {
    let mut builder = IndexBuilder::new();
    for (i, key) in keys.iter().enumerate() {
        builder.add(key, i as u32 * 100);
    }
    match builder.finish(keys.len() as u32 * 100, flat_bytes_max) {
        BuiltIndex::Flat(bytes) => vec![bytes],
        BuiltIndex::Partitioned(partitions) => partitions.into_iter().map(|(_, b)| b).collect(),
    }
}

fn seeds() -> Vec<Vec<u8>> {
    let mut seeds = Vec::new();
    let numbers: Vec<Vec<u8>> = (0..80u64).map(|i| (i * 1000).to_be_bytes().to_vec()).collect();
    for keys in [samples::keys(1), samples::keys(6), samples::keys(40), numbers] {
        for bytes in
            encode_indexes(&keys, usize::MAX).into_iter().chain(encode_indexes(&keys, 300)).take(3)
        {
            seeds.push([&[0][..], &100_000u32.to_le_bytes(), &bytes].concat());
        }
        let list = keys.iter().flat_map(|key| [&[key.len() as u8], &key[..], &[9]].concat());
        seeds.push([1, 200, 0].into_iter().chain(list).collect());
    }
    seeds
}
