//! Decodes the CURRENT file and the manifest, as specified in docs/internals/format.md.

use super::Entry;
use super::bytes::{Reader, crc};
use std::collections::{BTreeMap, BTreeSet};

/// The metadata of a table, which is stored both in the manifest and in the table's properties.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct TableInfo {
    pub table_id: u64,
    pub file_bytes: u64,
    pub tail_offset: u64,
    pub entry_count: u64,
    pub tombstone_count: u64,
    pub sequence_min: u64,
    pub sequence_max: u64,
    pub raw_key_bytes: u64,
    pub raw_value_bytes: u64,
    pub smallest: Vec<u8>,
    pub largest: Vec<u8>,
    /// Range tombstones up to this sequence number have already been applied to the table.
    pub applied_sequence: u64,
    /// For an ingested table: the id with which its file was created, and its assigned sequence
    /// number.
    pub ingested: Option<(u64, u64)>,
    pub snapshot_bytes: u64,
    pub blob_count: u64,
    /// The file size and the referenced bytes of each blob file, by file number.
    pub blob_references: BTreeMap<u64, (u64, u64)>,
    /// The hashes of the key sample, or `None` if the table has no sample.
    pub sampled_hashes: Option<Vec<u64>>,
}

pub fn decode_table_info(reader: &mut Reader<'_>) -> TableInfo {
    let mut body = Reader::new("table info", reader.length_prefixed());
    let mut number = || body.varint();
    let [table_id, file_bytes, tail_offset] = [number(), number(), number()];
    let [entry_count, tombstone_count, sequence_min] = [number(), number(), number()];
    let [sequence_max, raw_key_bytes, raw_value_bytes] = [number(), number(), number()];
    let smallest = body.length_prefixed().to_vec();
    let largest = body.length_prefixed().to_vec();
    // The remaining fields are optional. Tables written by the first release omit them.
    let applied_sequence = if body.position == body.bytes.len() { 0 } else { body.varint() };
    let is_ingested = body.position < body.bytes.len();
    let mut ingested = is_ingested.then(|| (body.varint(), body.varint()));
    let (mut snapshot_bytes, mut blob_count, mut blob_references) = (0, 0, BTreeMap::new());
    if body.position < body.bytes.len() {
        ingested = ingested.filter(|&fields| fields != (0, 0));
        (snapshot_bytes, blob_count) = (body.varint(), body.varint());
        let mut file = 0;
        for _ in 0..body.varint() {
            let [step, file_bytes, bytes] = [(); 3].map(|()| body.varint());
            assert!(step > 0 && (1..=file_bytes).contains(&bytes));
            file += step;
            blob_references.insert(file, (file_bytes, bytes));
        }
        let is_needed = snapshot_bytes > 0 || blob_count > 0 || body.position < body.bytes.len();
        assert!(is_needed, "fields that are all 0 must be omitted");
    }
    let sampled_hashes = (body.position < body.bytes.len()).then(|| {
        assert!(body.varint() >= raw_key_bytes + raw_value_bytes);
        let mut hash = 0;
        let hashes = (0..body.varint()).map(|_| {
            hash += body.varint();
            body.varint();
            hash
        });
        hashes.collect()
    });
    body.finish();
    TableInfo {
        table_id,
        file_bytes,
        tail_offset,
        entry_count,
        tombstone_count,
        sequence_min,
        sequence_max,
        raw_key_bytes,
        raw_value_bytes,
        smallest,
        largest,
        applied_sequence,
        ingested,
        snapshot_bytes,
        blob_count,
        blob_references,
        sampled_hashes,
    }
}

#[derive(Debug)]
pub struct KeyspaceInfo {
    pub name: String,
    pub block_bytes: u64,
    pub compression: Vec<u8>,
    pub filter: [u8; 2],
    /// The name of the merge operator, or an empty string if there is none.
    pub operator: String,
    /// The blob threshold (0 for none) and the inline bytes. Absent in version 1.
    pub blob_options: Option<(u64, u64)>,
}

/// The state that results from applying all edits in a manifest.
#[derive(Debug, Default)]
pub struct Manifest {
    pub version: u32,
    pub keyspaces: BTreeMap<u64, KeyspaceInfo>,
    /// The keyspace id, level and metadata of each table, by table number.
    pub tables: BTreeMap<u64, (u64, u8, TableInfo)>,
    pub next_file: u64,
    pub last_sequence: u64,
    pub wal_epoch: u64,
    pub wal_start: u64,
    pub durable_lsn: u64,
    pub dropped_keyspaces: BTreeSet<u64>,
    /// The guard keys (user-defined keys at which tables are split), by keyspace id.
    pub guard_keys: BTreeMap<u64, Vec<Vec<u8>>>,
    pub range_tombstones: Vec<Entry>,
    /// Removals of range tombstones that no table needs any more. Each has the length of
    /// `range_tombstones` at the time of the removal, and the key range and highest sequence number
    /// that it removes.
    pub removed_range_tombstones: Vec<(usize, Entry)>,
    /// Time marks, as (milliseconds since the Unix epoch, last sequence number written by then).
    pub time_marks: Vec<(u64, u64)>,
    /// A change file is valid only if its first sequence number is at most this value.
    pub change_files_valid_up_to: u64,
    /// The tags of all items decoded.
    pub item_tags: BTreeSet<u64>,
    /// Whether any keyspace has had a TTL.
    pub has_ttl: bool,
    /// Whether a keyspace's TTL was set after the keyspace was created.
    pub ttl_added_later: bool,
    /// The number of times that a keyspace's options changed.
    pub option_changes: usize,
}

/// Decodes the CURRENT file and returns the number of the current manifest.
pub fn decode_current(bytes: &[u8]) -> u64 {
    let text = std::str::from_utf8(bytes).unwrap();
    let (body, rest) = text.rsplit_once(' ').unwrap();
    let crc = u32::from_str_radix(rest.strip_prefix("crc32c=").unwrap().trim_end(), 16).unwrap();
    assert_eq!(crc, crc32c::crc32c(body.as_bytes()));
    assert_eq!(rest.len(), "crc32c=xxxxxxxx\n".len());
    let (name, durable_offset) = body.split_once(" durable=").unwrap();
    durable_offset.parse::<u64>().unwrap();
    name.strip_prefix("MANIFEST-").unwrap().parse().unwrap()
}

/// Decodes and checks the manifest with the file number `number`.
pub fn decode(number: u64, bytes: &[u8]) -> Manifest {
    let mut reader = Reader::new("MANIFEST", bytes);
    assert_eq!(reader.take(8), b"TreeMANI");
    let version = reader.u32();
    assert!((1..=4).contains(&version), "MANIFEST: unknown version {version}");
    reader.expect_zeros(4);
    assert_eq!(reader.u64(), number);
    let covered = &bytes[..reader.position];
    assert_eq!(reader.u32(), crc(number, 0, &[covered]));
    reader.expect_zeros(4);
    let mut manifest = Manifest { version, ..Manifest::default() };
    let mut durable_offset = 0;
    let mut edits = 0;
    while reader.position < bytes.len() {
        let offset = reader.position;
        let checksum = reader.u32();
        let length = reader.u32() as usize;
        let kind = reader.u8();
        let record_durable_offset = reader.u64();
        assert!(
            record_durable_offset >= durable_offset && record_durable_offset <= offset as u64,
            "the durable offset must not decrease or exceed the record's offset"
        );
        durable_offset = record_durable_offset;
        let payload = reader.take(length);
        assert_eq!(checksum, crc(number, offset as u64, &[&bytes[offset + 4..reader.position]]));
        match kind {
            1 => apply_edit(payload, &mut manifest),
            2 => assert!(
                length == 0 && record_durable_offset == offset as u64,
                "a mark must be empty, and its durable offset must equal its own offset"
            ),
            other => panic!("unknown record type {other}"),
        }
        edits += usize::from(kind == 1);
    }
    reader.finish();
    assert!(edits > 0);
    manifest
}

fn apply_edit(payload: &[u8], manifest: &mut Manifest) {
    let mut reader = Reader::new("edit", payload);
    let is_first = manifest.keyspaces.is_empty();
    while reader.position < payload.len() {
        let tag = reader.varint();
        let mut item = Reader::new(format!("item {tag}"), reader.length_prefixed());
        manifest.item_tags.insert(tag);
        match tag {
            1 => manifest.next_file = item.varint(),
            2 => manifest.last_sequence = item.varint(),
            3 => (manifest.wal_epoch, manifest.wal_start) = (item.varint(), item.varint()),
            4 => {
                let id = item.varint();
                let next_id = manifest.keyspaces.last_key_value().map_or(0, |(last, _)| last + 1);
                assert!(!manifest.dropped_keyspaces.contains(&id) && (is_first || id <= next_id));
                // The first edit skips the ids of dropped keyspaces.
                manifest.dropped_keyspaces.extend(next_id..id);
                let name = String::from_utf8(item.length_prefixed().to_vec()).unwrap();
                let block_bytes = item.varint();
                let compression = item.take(7).to_vec();
                let filter = [item.u8(), item.u8()];
                assert!(
                    (16 << 10..=1 << 30).contains(&item.varint()),
                    "table_bytes is out of range"
                );
                assert!(item.varint() >= 16 << 10, "level_base_bytes is out of range");
                assert!((2..=100).contains(&item.varint()), "level_fanout is out of range");
                assert!((1..=64).contains(&item.varint()), "level0_tables is out of range");
                let mut operator = String::new();
                if item.position < item.bytes.len() {
                    operator = String::from_utf8(item.length_prefixed().to_vec()).unwrap();
                    assert!(operator.len() <= 256, "the merge operator name is too long");
                }
                if item.position < item.bytes.len() {
                    let ttl = item.varint();
                    manifest.has_ttl |= ttl > 0;
                    assert!(
                        ttl >= 1000 || ttl == 0 && item.position < item.bytes.len(),
                        "the TTL is out of range"
                    );
                }
                if item.position < item.bytes.len() {
                    let prefix_bytes = item.varint();
                    let is_valid = (1..=256).contains(&prefix_bytes) && filter[0] > 0;
                    let is_none = prefix_bytes == 0 && item.position < item.bytes.len();
                    assert!(is_valid || is_none, "prefix_bytes is invalid");
                }
                if item.position < item.bytes.len() {
                    manifest.ttl_added_later |= item.varint() > 0;
                }
                let blob_options = (manifest.version >= 2).then(|| (item.varint(), item.varint()));
                if let Some((min_bytes, inline_bytes)) = blob_options {
                    assert!((min_bytes == 0 || min_bytes >= 16) && inline_bytes <= 1024);
                }
                let keyspace =
                    KeyspaceInfo { name, block_bytes, compression, filter, operator, blob_options };
                if let Some(old) = manifest.keyspaces.get(&id) {
                    assert_eq!((&old.name, &old.operator), (&keyspace.name, &keyspace.operator));
                    manifest.option_changes += 1;
                }
                manifest.keyspaces.insert(id, keyspace);
            }
            5 => {
                let (keyspace, level) = (item.varint(), item.u8());
                let info = decode_table_info(&mut item);
                assert!(level < 7);
                manifest.tables.insert(info.table_id, (keyspace, level, info));
            }
            6 => {
                let (keyspace, level, number) = (item.varint(), item.u8(), item.varint());
                // A trivial move adds the table to its new level before removing it from the old
                // one.
                match manifest.tables.get(&number) {
                    Some((table_keyspace, table_level, _))
                        if (*table_keyspace, *table_level) == (keyspace, level) =>
                    {
                        manifest.tables.remove(&number);
                    }
                    table => {
                        assert!(table.is_some(), "table {number} is removed but was never added")
                    }
                }
            }
            7 => manifest.durable_lsn = item.varint(),
            8 | 10 => {
                let (keyspace, sequence) = (item.varint(), item.varint());
                let [key, value] = [(); 2].map(|()| item.length_prefixed().to_vec());
                assert!(value.is_empty() || key < value, "a range must end after its start");
                let range = Entry { keyspace, key, sequence, kind: 2, value };
                match tag {
                    8 => manifest.range_tombstones.push(range),
                    _ => manifest
                        .removed_range_tombstones
                        .push((manifest.range_tombstones.len(), range)),
                }
            }
            13 => manifest.change_files_valid_up_to = item.varint(),
            12 => {
                let id = item.varint();
                let is_known = manifest.keyspaces.contains_key(&id);
                assert!(
                    id > 0 && is_known && manifest.dropped_keyspaces.insert(id),
                    "only an existing, non-default keyspace can be dropped, and only once"
                );
                manifest.tables.retain(|_, (table_keyspace, ..)| *table_keyspace != id);
                manifest.range_tombstones.retain(|range| range.keyspace != id);
            }
            11 => {
                let keyspace = item.varint();
                let mut keys: Vec<Vec<u8>> = Vec::new();
                while item.position < item.bytes.len() {
                    keys.push(item.length_prefixed().to_vec());
                }
                assert!(keys.iter().all(|key| !key.is_empty()));
                assert!(keys.windows(2).all(|pair| pair[0] < pair[1]), "guard keys must ascend");
                manifest.guard_keys.insert(keyspace, keys);
            }
            14 => {
                let (keyspace, sequence) = (item.varint(), item.varint());
                assert!(manifest.keyspaces.contains_key(&keyspace) && sequence > 0);
            }
            9 => manifest.time_marks.push((item.varint(), item.varint())),
            other => panic!("unknown item tag {other}"),
        }
        item.finish();
    }
    reader.finish();
}
