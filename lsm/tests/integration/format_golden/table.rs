//! Decodes tables (SST files) as specified in docs/internals/format.md: block framing, data blocks,
//! filter, index, properties and footer.

use super::Entry;
use super::blob::{POINTER_KIND, Pointer};
use super::bytes::{Reader, abbreviated_key, common_prefix_len, crc};
use super::filter::check_filter;
use super::manifest::{TableInfo, decode_table_info};
use std::collections::{BTreeMap, BTreeSet};

/// Counts of the format features found in the tables decoded so far.
#[derive(Debug, Default)]
pub struct TableCoverage {
    pub blocks_by_compression: [usize; 3],
    pub filters: [usize; 3],
    /// The number of key prefixes stored in filters.
    pub prefixes: usize,
    pub partitions: usize,
    pub older_versions: usize,
    pub tombstones: usize,
    pub sequence_zero: usize,
}

struct Footer {
    version: u32,
    partitioned: bool,
    /// The offset and length of the filter block. The next two fields have the same form.
    filter: (usize, usize),
    index: (usize, usize),
    properties: (usize, usize),
    data_end: usize,
    /// The start of the table's tail: the filter, index, properties and footer.
    tail_offset: usize,
}

fn footer(id: u64, bytes: &[u8]) -> Footer {
    let offset = bytes.len() - 64;
    let mut reader = Reader::new("footer", &bytes[offset..]);
    assert_eq!(reader.take(8), b"TRTABLE\n");
    let version = reader.version();
    let levels = reader.u32();
    assert!(levels == 1 || levels == 2);
    assert_eq!(reader.u64(), id);
    let mut part = || (reader.u32() as usize, reader.u32() as usize);
    let (filter, index, properties) = (part(), part(), part());
    let (data_end, tail_offset) = (reader.u32() as usize, reader.u32() as usize);
    reader.expect_zeros(4);
    assert_eq!(reader.u32(), crc(id, offset as u64, &[&bytes[offset..offset + 60]]));
    reader.finish();
    Footer { version, partitioned: levels == 2, filter, index, properties, data_end, tail_offset }
}

/// Verifies the checksum of a frame. Returns its compression type, payload and padding length.
pub fn open_padded_frame(id: u64, offset: usize, stored: &[u8]) -> (u8, &[u8], usize) {
    let (covered, checksum) = stored.split_at(stored.len() - 4);
    assert_eq!(
        u32::from_le_bytes(checksum.try_into().unwrap()),
        crc(id, offset as u64, &[covered])
    );
    let (payload, kind) = covered.split_at(covered.len() - 4);
    let padding_bytes = usize::from(u16::from_le_bytes([kind[1], kind[2]]));
    let (payload, padding) = payload.split_at(payload.len() - padding_bytes);
    assert!(kind[3] == 0 && padding.iter().all(|&byte| byte == 0));
    (kind[0], payload, padding_bytes)
}

/// Decodes a frame of a table. Returns its compression type and uncompressed payload.
pub fn decode_frame(id: u64, offset: usize, stored: &[u8]) -> (u8, Vec<u8>) {
    let (kind, payload, padding_bytes) = open_padded_frame(id, offset, stored);
    assert_eq!(padding_bytes, 0);
    decompress(kind, payload)
}

/// Returns the compression type, which has no dictionary, and the uncompressed payload.
pub fn decompress(kind: u8, payload: &[u8]) -> (u8, Vec<u8>) {
    if kind == 0 {
        return (0, payload.to_vec());
    }
    let length = u32::from_le_bytes(payload[..4].try_into().unwrap()) as usize;
    let compressed = &payload[4..];
    let uncompressed = match kind {
        1 => lz4::block::decompress(compressed, Some(length as i32)).unwrap(),
        2 => zstd::bulk::decompress(compressed, length).unwrap(),
        other => panic!("unknown compression type {other}"),
    };
    assert_eq!(uncompressed.len(), length);
    assert!(
        payload.len() <= length - length / 8,
        "a block may be stored compressed only if that saves at least 12.5%"
    );
    (kind, uncompressed)
}

pub fn hash(key: &[u8]) -> u64 {
    xxhash_rust::xxh3::xxh3_64(key)
}

/// Decodes a data block. Returns each entry as (key, sequence number, kind, value).
fn decode_data_block(bytes: &[u8]) -> Vec<(Vec<u8>, u64, u8, Vec<u8>)> {
    let mut reader = Reader::new("block footer", &bytes[bytes.len() - 32..]);
    let tag_min = reader.u64();
    let [entries_bytes, count, prefix_length] =
        [reader.u32(), reader.u32(), reader.u32()].map(|n| n as usize);
    let [suffix_width, tag_width, restart_shift] =
        [reader.u8(), reader.u8(), reader.u8()].map(usize::from);
    reader.expect_zeros(1);
    reader.expect_zeros(8);
    reader.finish();
    assert_eq!(suffix_width, if entries_bytes <= 1 << 16 { 2 } else { 4 });

    let mut suffixes = Reader::new("suffixes", &bytes[entries_bytes..]);
    let mut reader = Reader::new("block", bytes);
    let mut entries = Vec::new();
    let (mut restart_key, mut restart_keys) = (Vec::new(), Vec::new());
    while reader.position < entries_bytes {
        let length = suffixes.uint(suffix_width);
        let suffix = reader.take(length as usize);
        let [shared, suffix_length, value] = [reader.varint(), reader.varint(), reader.varint()];
        assert_eq!(suffix_length, length);
        let mut key = restart_key[..shared as usize].to_vec();
        key.extend_from_slice(suffix);
        let value = reader.take(value as usize).to_vec();
        if entries.len() % (1 << restart_shift) == 0 {
            assert_eq!(shared, 0);
            restart_key = key.clone();
            restart_keys.push(key.clone());
        }
        assert_eq!(
            shared as usize,
            if restart_key == key && shared == 0 {
                0
            } else {
                common_prefix_len(&restart_key, &key)
            }
        );
        entries.push((key, 0, 0, value));
    }
    assert_eq!((reader.position, entries.len()), (entries_bytes, count));
    reader.take(suffixes.position);
    let mut tags = Vec::new();
    for entry in &mut entries {
        let tag = tag_min + reader.uint(tag_width);
        (entry.1, entry.2) = (tag >> 3, (tag & 7) as u8);
        tags.push(tag);
    }
    assert_eq!(tags.iter().min(), Some(&tag_min));
    let spread = tags.iter().max().unwrap() - tag_min;
    assert_eq!(tag_width, (64 - spread.leading_zeros() as usize).div_ceil(8));
    assert_eq!(prefix_length, common_prefix_len(&entries[0].0, &entries[count - 1].0));
    restart_keys
        .iter()
        .for_each(|key| assert_eq!(reader.u64(), abbreviated_key(key, prefix_length)));
    entries.iter().for_each(|entry| assert_eq!(reader.u8(), (hash(&entry.0) >> 32) as u8));
    assert_eq!(reader.position + 32, bytes.len());
    entries
}

/// Decodes an index block. Returns the separator key, start offset and end offset of each block.
fn index(bytes: &[u8]) -> Vec<(Vec<u8>, usize, usize)> {
    let mut reader = Reader::new("index footer", &bytes[bytes.len() - 8..]);
    let (count, prefix_length) = (reader.u32() as usize, reader.u32() as usize);
    let mut reader = Reader::new("index", bytes);
    let abbreviated_keys: Vec<u64> = (0..count).map(|_| reader.u64()).collect();
    let key_offsets: Vec<usize> = (0..=count).map(|_| reader.u32() as usize).collect();
    let offsets: Vec<usize> = (0..=count).map(|_| reader.u32() as usize).collect();
    let separators = reader.take(key_offsets[count]);
    let prefix = reader.take(prefix_length);
    reader.take(8);
    reader.finish();
    let entry = |i: usize| {
        let rest = &separators[key_offsets[i]..key_offsets[i + 1]];
        assert_eq!(abbreviated_keys[i], abbreviated_key(rest, 0));
        ([prefix, rest].concat(), offsets[i], offsets[i + 1])
    };
    assert_eq!(key_offsets[0], 0);
    (0..count).map(entry).collect()
}

pub struct Properties {
    info: TableInfo,
    numbers: BTreeMap<u64, u64>,
}

fn properties(bytes: &[u8]) -> Properties {
    let mut reader = Reader::new("properties", bytes);
    let (mut info, mut numbers) = (None, BTreeMap::new());
    while reader.position < bytes.len() {
        let tag = reader.varint();
        let mut value = Reader::new(format!("property {tag}"), reader.length_prefixed());
        match tag {
            1 => info = Some(decode_table_info(&mut value)),
            2..=14 => drop(numbers.insert(tag, value.varint())),
            other => panic!("unknown property tag {other}"),
        }
        value.finish();
    }
    reader.finish();
    assert!((2..=13).all(|tag| numbers.contains_key(&tag)));
    Properties { info: info.unwrap(), numbers }
}

/// Decodes a whole table, checks it against its metadata in the manifest, and returns its entries.
pub fn decode(
    keyspace: u64,
    expected: &TableInfo,
    bytes: &[u8],
    coverage: &mut TableCoverage,
) -> Vec<Entry> {
    // An ingested table keeps the id with which its checksums were computed, and its assigned
    // sequence number is added to those in the file.
    let (id, sequence_offset) = expected.ingested.unwrap_or((expected.table_id, 0));
    let footer = footer(id, bytes);
    let read_block = |(offset, length): (usize, usize)| {
        let (kind, payload) = decode_frame(id, offset, &bytes[offset..offset + length]);
        assert_eq!(kind, 0, "the filter, index and properties must not be compressed");
        payload
    };

    // File layout: data blocks, index partitions, zero padding, filter, index, properties, footer.
    let mut position = footer.data_end;
    let mut blocks = Vec::new();
    let top_index = index(&read_block(footer.index));
    if footer.partitioned {
        for (separator, offset, end) in &top_index {
            assert_eq!(*offset, position);
            let (kind, payload) = decode_frame(id, position, &bytes[position..*end]);
            assert_eq!(kind, 0);
            blocks.extend(index(&payload));
            assert_eq!(blocks.last().map(|(previous, ..)| previous), Some(separator));
            coverage.partitions += 1;
            position = *end;
        }
    } else {
        blocks = top_index;
    }
    let index_bytes = position - footer.data_end + footer.index.1;
    assert_eq!(footer.tail_offset, position.next_multiple_of(64));
    assert!(bytes[position..footer.tail_offset].iter().all(|&byte| byte == 0));
    assert_eq!(footer.filter.0, footer.tail_offset);
    assert_eq!(footer.index.0, footer.tail_offset + footer.filter.1);
    assert_eq!(footer.properties.0, footer.index.0 + footer.index.1);
    assert_eq!(footer.properties.0 + footer.properties.1 + 64, bytes.len());

    let mut entries = Vec::new();
    let (mut largest_block_bytes, mut uncompressed_bytes, mut previous_end) = (0, 0, 0);
    let mut previous: Option<(Vec<u8>, u64)> = None;
    for (number, (separator, offset, end)) in blocks.iter().enumerate() {
        assert_eq!(*offset, previous_end, "data blocks must be contiguous");
        previous_end = *end;
        let (kind, block) = decode_frame(id, *offset, &bytes[*offset..*end]);
        coverage.blocks_by_compression[usize::from(kind)] += 1;
        largest_block_bytes = largest_block_bytes.max(block.len());
        uncompressed_bytes += block.len();
        let block_entries = decode_data_block(&block);
        assert!(
            number == 0 || blocks[number - 1].0 < block_entries[0].0,
            "a separator must be less than the next block's first key"
        );
        assert!(
            *separator >= block_entries[block_entries.len() - 1].0,
            "a separator must not be less than its block's last key"
        );
        for (key, sequence, kind, value) in block_entries {
            assert!(
                sequence_offset == 0 || sequence == 0,
                "an ingested entry must have sequence number 0"
            );
            let sequence = sequence + sequence_offset;
            if let Some((previous_key, previous_sequence)) = &previous {
                assert!(
                    *previous_key < key || *previous_key == key && *previous_sequence > sequence,
                    "entries are out of order"
                );
                coverage.older_versions += usize::from(*previous_key == key);
            }
            coverage.tombstones += usize::from(kind == 0);
            coverage.sequence_zero += usize::from(sequence == 0);
            previous = Some((key.clone(), sequence));
            entries.push(Entry { keyspace, key, sequence, kind, value });
        }
    }
    assert_eq!(previous_end, footer.data_end);

    let mut keys: Vec<&[u8]> = entries.iter().map(|entry| &entry.key[..]).collect();
    keys.dedup();
    let properties = properties(&read_block(footer.properties));
    let filter = properties.numbers[&4];
    if footer.filter.1 > 0 {
        let mut hashes: Vec<u64> = keys.iter().map(|key| hash(key)).collect();
        if let Some(&length) = properties.numbers.get(&14) {
            assert!((1..=256).contains(&length));
            let prefixes = keys.iter().filter_map(|key| key.get(..length as usize));
            let prefixes: BTreeSet<&[u8]> = prefixes.collect();
            coverage.prefixes += prefixes.len();
            hashes.extend(prefixes.into_iter().map(|prefix| hash(prefix) ^ 0x9e37_79b9_7f4a_7c15));
        }
        check_filter(&read_block(footer.filter), filter, &hashes, coverage);
    } else {
        assert_eq!(filter, 0);
        coverage.filters[0] += 1;
    }

    // Recompute the metadata from the entries, and compare it with the manifest and the properties.
    let count = |predicate: fn(&Entry) -> bool| entries.iter().filter(|e| predicate(e)).count();
    let mut blob_references = BTreeMap::new();
    for entry in entries.iter().filter(|entry| entry.kind == POINTER_KIND) {
        assert!(footer.version >= 2, "version 1 has no blob pointers");
        let pointer = Pointer::decode(&entry.value);
        let (file_bytes, _) = expected.blob_references[&pointer.file];
        blob_references.entry(pointer.file).or_insert((file_bytes, 0)).1 += pointer.record_bytes();
    }
    let newest_entries = entries.chunk_by(|a, b| a.key == b.key).map(|versions| &versions[0]);
    let sampled =
        newest_entries.filter(|entry| entry.kind != 3).map(|entry| hash(&entry.key) >> 32);
    let sample_len = expected.sampled_hashes.as_ref().map_or(0, Vec::len).clamp(64, 256);
    let sampled: Vec<u64> =
        sampled.collect::<std::collections::BTreeSet<_>>().into_iter().take(sample_len).collect();
    let computed_info = TableInfo {
        sampled_hashes: (footer.version >= 3).then_some(sampled),
        table_id: expected.table_id,
        file_bytes: bytes.len() as u64,
        tail_offset: footer.tail_offset as u64,
        entry_count: entries.len() as u64,
        tombstone_count: count(|entry| entry.kind == 0) as u64,
        sequence_min: entries.iter().map(|entry| entry.sequence).min().unwrap(),
        sequence_max: entries.iter().map(|entry| entry.sequence).max().unwrap(),
        raw_key_bytes: entries.iter().map(|entry| entry.key.len() as u64).sum(),
        raw_value_bytes: entries.iter().map(|entry| entry.value.len() as u64).sum(),
        smallest: keys[0].to_vec(),
        largest: keys[keys.len() - 1].to_vec(),
        blob_count: count(|entry| entry.kind == POINTER_KIND) as u64,
        blob_references,
        // These fields cannot be derived from the entries.
        applied_sequence: expected.applied_sequence,
        ingested: expected.ingested,
        snapshot_bytes: expected.snapshot_bytes,
    };
    assert_eq!(computed_info, *expected);
    let mut stored_info = TableInfo { file_bytes: computed_info.tail_offset, ..computed_info };
    if stored_info.ingested.take().is_some() {
        // An ingested file is not rewritten, so its properties predate the ingest.
        stored_info = TableInfo { table_id: id, sequence_min: 0, sequence_max: 0, ..stored_info };
        stored_info.applied_sequence = properties.info.applied_sequence;
    }
    assert_eq!(stored_info, properties.info);
    let number = |tag: u64| properties.numbers[&tag] as usize;
    assert_eq!(number(2), footer.version as usize);
    assert!(expected.ingested.is_some() || number(6) == keyspace as usize);
    assert!(number(3) <= 2 && number(7) < 7);
    assert_eq!((number(8), number(9), number(10)), (largest_block_bytes, blocks.len(), keys.len()));
    assert_eq!(
        (number(11), number(12), number(13)),
        (index_bytes, footer.filter.1, uncompressed_bytes)
    );
    entries
}
