//! The encoding of a version edit: one atomic change to the database's files and metadata, stored
//! as one manifest record. `prefixed` means a varint length followed by that many bytes.
//!
//! ```text
//! edit  = item*
//! item  = tag:varint  length:varint  body
//! tag 1 next file number      varint
//! tag 2 last sequence number  varint
//! tag 3 WAL start             epoch:varint lsn:varint
//! tag 4 keyspace created      id:varint name:prefixed options (for an existing id: new options)
//! tag 5 table added           keyspace:varint level:u8 table info
//! tag 6 table removed         keyspace:varint level:u8 number:varint
//! tag 7 WAL durable LSN       lsn:varint
//! tag 8 range tombstone added keyspace:varint sequence:varint start:prefixed end:prefixed
//!                             (an empty end is unbounded)
//! tag 9 time mark             Unix milliseconds:varint sequence:varint
//! tag 10 range tombstone removed (same fields as tag 8)
//! tag 11 guard keys           keyspace:varint key:prefixed ... (the whole set, ascending)
//! tag 12 keyspace dropped     id:varint
//! tag 13 change files valid   sequence:varint
//! tag 14 expired              keyspace:varint sequence:varint
//! ```
//! The fields of [`VersionEdit`] explain each item. Items carry their length, so that a tool can
//! display unknown ones. The engine rejects unknown tags, because skipping an item could lose a
//! file.

use crate::base::coding::{
    put_prefixed, put_varint, take_bytes, take_prefixed, take_varint, take_varint32,
};
use crate::base::format_version::FormatVersion;
use crate::base::guard_keys::GuardKeys;
use crate::base::key::{FileNumber, KeyspaceId, SEQUENCE_MAX, SequenceNumber};
use crate::base::limits::{KEYSPACE_NAME_BYTES_MAX, LEVEL_COUNT, NUMBER_MAX};
use crate::base::options::{FilterPolicy, KeyspaceOptions};
use crate::base::range_tombstones::RangeTombstone;
use crate::format::batch::BOUND_BYTES_MAX;
use crate::format::compression;
use crate::format::log::LSN_MAX;
use crate::format::table_info::TableInfo;
use std::time::Duration;

/// The manifest's description of a keyspace.
#[derive(Clone, Debug, PartialEq)]
pub struct KeyspaceRecord {
    /// The keyspace id.
    pub id: KeyspaceId,
    /// The keyspace name.
    pub name: String,
    /// The keyspace options.
    pub options: KeyspaceOptions,
    /// The last sequence number at the time a TTL was last enabled or disabled, or 0 if that never
    /// happened. Compaction may have zeroed the sequence numbers of entries up to this point while
    /// there was no TTL, so time marks with a smaller sequence number do not expire anything.
    pub expires_from: SequenceNumber,
}

/// The WAL position from which records have not been flushed to tables.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct WalPosition {
    /// Identifies one open of the database. It is durably incremented before a WAL is created with
    /// it, and never reused.
    pub epoch: u64,
    /// LSN of the first live byte. Readers and writers round it up to a multiple of 32 KiB.
    pub lsn: u64,
}

/// One atomic change to the state recorded in the manifest.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct VersionEdit {
    /// The database's format version. It is not an item: the header of a manifest or a backup
    /// catalog stores it, so only the first edit in a file can have one.
    pub format_version: Option<FormatVersion>,
    /// The next unused file number.
    pub next_file_number: Option<u64>,
    /// Upper bound on the sequence numbers in tables.
    pub last_sequence: Option<u64>,
    /// The new start of the WAL.
    pub wal_start: Option<WalPosition>,
    /// The WAL was durable below this LSN. A WAL that ends earlier is corrupt.
    pub durable_lsn: Option<u64>,
    /// Keyspaces that were created, or whose options changed.
    pub keyspaces: Vec<KeyspaceRecord>,
    /// Added tables, as (keyspace, level, table).
    pub added_tables: Vec<(KeyspaceId, u8, TableInfo)>,
    /// Removed tables, as (keyspace, level, file number).
    pub removed_tables: Vec<(KeyspaceId, u8, FileNumber)>,
    /// Range tombstones that moved from the WAL to the manifest.
    pub range_deletes: Vec<(KeyspaceId, RangeTombstone)>,
    /// Range tombstones that are no longer needed. Each item removes the range tombstones over its
    /// keys, up to its sequence number. Applied before `range_deletes`.
    pub removed_range_deletes: Vec<(KeyspaceId, RangeTombstone)>,
    /// Sequence number of each keyspace's newest TTL expiry. Range tombstones up to that number may
    /// have been added after newer ones.
    pub expiry_sequences: Vec<(KeyspaceId, SequenceNumber)>,
    /// New time marks, which TTL expiry uses to map times to sequence numbers.
    pub time_marks: Vec<TimeMark>,
    /// Change files whose first sequence number is at most this value are valid. Later ones were
    /// left by an incomplete flush.
    pub valid_changes_sequence: Option<SequenceNumber>,
    /// Dropped keyspaces. Applied after `keyspaces` and before everything else. Their ids are never
    /// reused.
    pub dropped_keyspaces: Vec<KeyspaceId>,
    /// Guard keys, at which the new tables of a keyspace are split. They replace the previous set.
    pub guard_keys: Vec<(KeyspaceId, GuardKeys)>,
}

/// Maps a wall-clock time to an upper bound on the sequence numbers written before that time.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct TimeMark {
    /// Milliseconds since the Unix epoch.
    pub millis: u64,
    /// Everything written by that time has at most this sequence number.
    pub sequence: SequenceNumber,
}

const TAG_NEXT_FILE: u64 = 1;
const TAG_LAST_SEQUENCE: u64 = 2;
const TAG_WAL_START: u64 = 3;
const TAG_KEYSPACE: u64 = 4;
const TAG_ADDED: u64 = 5;
const TAG_REMOVED: u64 = 6;
const TAG_DURABLE_LSN: u64 = 7;
const TAG_RANGE_DELETE: u64 = 8;
const TAG_TIME_MARK: u64 = 9;
const TAG_RANGE_DELETE_REMOVED: u64 = 10;
const TAG_GUARDS: u64 = 11;
const TAG_DROPPED: u64 = 12;
const TAG_CHANGES: u64 = 13;
const TAG_EXPIRED: u64 = 14;

impl VersionEdit {
    /// Returns the version for the header of a file that starts with this edit.
    pub(crate) fn header_version(&self) -> u32 {
        self.format_version.unwrap_or(FormatVersion::OLDEST).number()
    }

    /// Adopts the supported version in the header of the file that starts with this edit. A version
    /// that can no longer be written becomes the oldest one that can.
    pub(crate) fn set_header_version(&mut self, number: u32) {
        self.format_version = FormatVersion::from_number(number).or(Some(FormatVersion::OLDEST));
    }

    /// Appends the encoded edit to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let mut body = Vec::new();
        let mut put_item = |tag: u64, write: &dyn Fn(&mut Vec<u8>)| {
            body.clear();
            write(&mut body);
            put_varint(out, tag);
            put_prefixed(out, &body);
        };
        if let Some(next) = self.next_file_number {
            put_item(TAG_NEXT_FILE, &|out| put_varint(out, next));
        }
        if let Some(sequence) = self.last_sequence {
            put_item(TAG_LAST_SEQUENCE, &|out| put_varint(out, sequence));
        }
        if let Some(wal_start) = self.wal_start {
            put_item(TAG_WAL_START, &|out| {
                put_varint(out, wal_start.epoch);
                put_varint(out, wal_start.lsn);
            });
        }
        if let Some(durable_lsn) = self.durable_lsn {
            put_item(TAG_DURABLE_LSN, &|out| put_varint(out, durable_lsn));
        }
        if let Some(changes) = self.valid_changes_sequence {
            put_item(TAG_CHANGES, &|out| put_varint(out, changes));
        }
        for keyspace in &self.keyspaces {
            put_item(TAG_KEYSPACE, &|out| {
                put_varint(out, u64::from(keyspace.id.0));
                put_prefixed(out, keyspace.name.as_bytes());
                encode_options(&keyspace.options, keyspace.expires_from, out);
            });
        }
        for keyspace in &self.dropped_keyspaces {
            put_item(TAG_DROPPED, &|out| put_varint(out, u64::from(keyspace.0)));
        }
        for (keyspace, level, info) in &self.added_tables {
            put_item(TAG_ADDED, &|out| {
                put_varint(out, u64::from(keyspace.0));
                out.push(*level);
                info.encode(out);
            });
        }
        for (keyspace, guards) in &self.guard_keys {
            put_item(TAG_GUARDS, &|out| {
                put_varint(out, u64::from(keyspace.0));
                guards.keys().iter().for_each(|key| put_prefixed(out, key));
            });
        }
        for mark in &self.time_marks {
            put_item(TAG_TIME_MARK, &|out| {
                put_varint(out, mark.millis);
                put_varint(out, mark.sequence);
            });
        }
        let removals =
            self.removed_range_deletes.iter().map(|range| (TAG_RANGE_DELETE_REMOVED, range));
        let deletes = self.range_deletes.iter().map(|range| (TAG_RANGE_DELETE, range));
        for (tag, (keyspace, range)) in removals.chain(deletes) {
            put_item(tag, &|out| {
                put_varint(out, u64::from(keyspace.0));
                put_varint(out, range.sequence);
                put_prefixed(out, &range.start);
                put_prefixed(out, &range.end);
            });
        }
        for (keyspace, sequence) in &self.expiry_sequences {
            put_item(TAG_EXPIRED, &|out| {
                put_varint(out, u64::from(keyspace.0));
                put_varint(out, *sequence);
            });
        }
        for (keyspace, level, number) in &self.removed_tables {
            put_item(TAG_REMOVED, &|out| {
                put_varint(out, u64::from(keyspace.0));
                out.push(*level);
                put_varint(out, number.0);
            });
        }
    }

    /// Decodes an edit. On failure, returns a description of the problem.
    pub fn decode(mut input: &[u8]) -> Result<VersionEdit, String> {
        let mut edit = VersionEdit::default();
        while !input.is_empty() {
            let tag = take_varint(&mut input).ok_or("version edit is truncated within a tag")?;
            let body =
                take_prefixed(&mut input).ok_or("version edit is truncated within an item")?;
            edit.decode_item(tag, body)
                .ok_or_else(|| format!("item with tag {tag} is malformed or unknown"))?;
        }
        Ok(edit)
    }

    fn decode_item(&mut self, tag: u64, mut body: &[u8]) -> Option<()> {
        let input = &mut body;
        match tag {
            TAG_NEXT_FILE => self.next_file_number = Some(take_up_to(input, NUMBER_MAX)?),
            TAG_LAST_SEQUENCE => self.last_sequence = Some(take_up_to(input, SEQUENCE_MAX)?),
            TAG_WAL_START => {
                let epoch = take_up_to(input, NUMBER_MAX)?;
                self.wal_start = Some(WalPosition { epoch, lsn: take_up_to(input, LSN_MAX)? });
            }
            TAG_DURABLE_LSN => self.durable_lsn = Some(take_up_to(input, LSN_MAX)?),
            TAG_KEYSPACE => {
                let id = KeyspaceId(take_varint32(input)?);
                let name = String::from_utf8(take_prefixed(input)?.to_vec()).ok()?;
                if name.len() > KEYSPACE_NAME_BYTES_MAX {
                    return None;
                }
                let (options, expires_from) = decode_options(input)?;
                self.keyspaces.push(KeyspaceRecord { id, name, options, expires_from });
            }
            TAG_ADDED => {
                let keyspace = KeyspaceId(take_varint32(input)?);
                let level = take_level(input)?;
                self.added_tables.push((keyspace, level, TableInfo::decode(input)?));
            }
            TAG_TIME_MARK => {
                let millis = take_varint(input)?;
                let sequence = take_up_to(input, SEQUENCE_MAX)?;
                self.time_marks.push(TimeMark { millis, sequence });
            }
            TAG_CHANGES => self.valid_changes_sequence = Some(take_up_to(input, SEQUENCE_MAX)?),
            TAG_DROPPED => self.dropped_keyspaces.push(KeyspaceId(take_varint32(input)?)),
            TAG_GUARDS => {
                let keyspace = KeyspaceId(take_varint32(input)?);
                let mut keys: Vec<&[u8]> = Vec::new();
                while !input.is_empty() {
                    let key = take_prefixed(input)?;
                    if keys.last().is_some_and(|last| *last >= key) {
                        return None;
                    }
                    keys.push(key);
                }
                self.guard_keys.push((keyspace, GuardKeys::new(keys).ok()?));
            }
            TAG_RANGE_DELETE | TAG_RANGE_DELETE_REMOVED => {
                let keyspace = KeyspaceId(take_varint32(input)?);
                let sequence = take_up_to(input, SEQUENCE_MAX)?;
                let start = take_prefixed(input)?.to_vec();
                let end = take_prefixed(input)?.to_vec();
                let is_too_long = start.len().max(end.len()) > BOUND_BYTES_MAX;
                let is_empty = start.is_empty() || (!end.is_empty() && start >= end);
                if is_too_long || is_empty || sequence == 0 {
                    return None;
                }
                let range = (keyspace, RangeTombstone { start, end, sequence });
                match tag {
                    TAG_RANGE_DELETE_REMOVED => self.removed_range_deletes.push(range),
                    _ => self.range_deletes.push(range),
                }
            }
            TAG_EXPIRED => {
                let keyspace = KeyspaceId(take_varint32(input)?);
                self.expiry_sequences.push((keyspace, take_up_to(input, SEQUENCE_MAX)?));
            }
            TAG_REMOVED => {
                let keyspace = KeyspaceId(take_varint32(input)?);
                let level = take_level(input)?;
                self.removed_tables.push((keyspace, level, FileNumber(take_varint(input)?)));
            }
            _ => return None,
        }
        input.is_empty().then_some(())
    }
}

/// Decodes a varint of at most `max`. The limit keeps later arithmetic from overflowing.
fn take_up_to(input: &mut &[u8], max: u64) -> Option<u64> {
    take_varint(input).filter(|&number| number <= max)
}

fn take_level(input: &mut &[u8]) -> Option<u8> {
    let level = take_bytes(input, 1)?[0];
    (usize::from(level) < LEVEL_COUNT).then_some(level)
}

fn encode_options(options: &KeyspaceOptions, expires_from: SequenceNumber, out: &mut Vec<u8>) {
    put_varint(out, u64::from(options.block_bytes));
    out.extend(options.compression.iter().map(|compression| *compression as u8));
    let (policy, bits) = match options.filter {
        FilterPolicy::None => (0, 0),
        FilterPolicy::Blocked { bits } => (1, bits),
        FilterPolicy::Standard { bits } => (2, bits),
    };
    out.extend([policy, bits]);
    put_varint(out, options.table_bytes);
    put_varint(out, options.level_base_bytes);
    put_varint(out, u64::from(options.level_fanout));
    put_varint(out, u64::from(options.level0_tables));
    put_prefixed(out, options.merge_operator.as_deref().unwrap_or_default().as_bytes());
    put_varint(out, options.ttl.map_or(0, |ttl| ttl.as_millis() as u64));
    put_varint(out, options.prefix_bytes.unwrap_or_default().into());
    put_varint(out, expires_from);
    put_varint(out, options.blob_min_bytes.unwrap_or_default().into());
    put_varint(out, options.blob_inline_bytes.into());
}

/// Format version 1 omits the blob options, which then take their defaults, and may end before any
/// of the 4 fields that precede them.
fn decode_options(input: &mut &[u8]) -> Option<(KeyspaceOptions, SequenceNumber)> {
    let mut options = KeyspaceOptions { block_bytes: take_varint32(input)?, ..Default::default() };
    for (slot, &byte) in options.compression.iter_mut().zip(take_bytes(input, LEVEL_COUNT)?) {
        *slot = compression::from_u8(byte)?;
    }
    let filter = take_bytes(input, 2)?;
    options.filter = match filter[0] {
        0 => FilterPolicy::None,
        1 => FilterPolicy::Blocked { bits: filter[1] },
        2 => FilterPolicy::Standard { bits: filter[1] },
        _ => return None,
    };
    options.table_bytes = take_varint(input)?;
    options.level_base_bytes = take_varint(input)?;
    options.level_fanout = take_varint32(input)?;
    options.level0_tables = take_varint32(input)?;
    if !input.is_empty() {
        let name = String::from_utf8(take_prefixed(input)?.to_vec()).ok()?;
        options.merge_operator = Some(name).filter(|name| !name.is_empty());
    }
    if !input.is_empty() {
        // 0 means no TTL.
        let millis = take_varint(input)?;
        options.ttl = (millis > 0).then(|| Duration::from_millis(millis));
    }
    let mut expires_from = 0;
    if !input.is_empty() {
        let bytes = u16::try_from(take_varint(input)?).ok()?;
        // 0 means no prefix. It is valid only if another field follows.
        options.prefix_bytes = Some(bytes).filter(|&bytes| bytes > 0 || input.is_empty());
    }
    if !input.is_empty() {
        expires_from = take_up_to(input, SEQUENCE_MAX)?;
    }
    if !input.is_empty() {
        options.blob_min_bytes = Some(take_varint32(input)?).filter(|&bytes| bytes > 0);
        options.blob_inline_bytes = u16::try_from(take_varint(input)?).ok()?;
    }
    options.check_ranges().ok()?;
    Some((options, expires_from))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample() -> VersionEdit {
        let info = TableInfo {
            table_id: 9,
            file_bytes: 4096,
            tail_offset: 2048,
            smallest: b"a".to_vec(),
            largest: b"z".to_vec(),
            entry_count: 3,
            tombstone_count: 1,
            sequence_min: 5,
            sequence_max: 7,
            raw_key_bytes: 3,
            raw_value_bytes: 30,
            applied: 6,
            ..TableInfo::default()
        };
        let range = |start: &[u8], end: &[u8], sequence| RangeTombstone {
            start: start.to_vec(),
            end: end.to_vec(),
            sequence,
        };
        VersionEdit {
            format_version: None,
            next_file_number: Some(10),
            last_sequence: Some(7),
            wal_start: Some(WalPosition { epoch: 2, lsn: 65_536 }),
            durable_lsn: Some(70_000),
            keyspaces: vec![KeyspaceRecord {
                id: KeyspaceId(3),
                name: "users".into(),
                options: KeyspaceOptions {
                    filter: FilterPolicy::Standard { bits: 12 },
                    merge_operator: Some("counter".into()),
                    ttl: Some(Duration::from_secs(60)),
                    prefix_bytes: Some(4),
                    ..Default::default()
                },
                expires_from: 6,
            }],
            added_tables: vec![
                (KeyspaceId(3), 1, info.clone()),
                (KeyspaceId(3), 2, info.ingested_as(8, 99)),
            ],
            removed_tables: vec![(KeyspaceId(0), 6, FileNumber(4))],
            removed_range_deletes: vec![(KeyspaceId(3), range(b"c", b"d", 76))],
            expiry_sequences: vec![(KeyspaceId(3), 75)],
            time_marks: vec![TimeMark { millis: 1 << 41, sequence: 5 }],
            valid_changes_sequence: Some(70),
            dropped_keyspaces: vec![KeyspaceId(2)],
            guard_keys: vec![(KeyspaceId(3), GuardKeys::new([&b"x"[..], b"c"]).unwrap())],
            range_deletes: vec![
                (KeyspaceId(3), range(b"a", b"bb", 77)),
                (KeyspaceId(0), range(b"m", b"", 78)),
            ],
        }
    }

    #[test]
    fn edit_round_trips() {
        let mut bytes = Vec::new();
        sample().encode(&mut bytes);
        assert_eq!(VersionEdit::decode(&bytes), Ok(sample()));
    }

    #[test]
    fn options_of_format_version_1_decode_with_defaults() {
        let mut options = KeyspaceOptions::default();
        let mut required_fields = Vec::new();
        encode_options(&options, 0, &mut required_fields);
        // Remove 4 unset fields and the 3 bytes of the blob options.
        required_fields.truncate(required_fields.len() - 7);
        let tail = [0, 0, 150, 1, 9];
        for length in [0, 1, 2, 4, 5] {
            let bytes = [&required_fields[..], &tail[..length]].concat();
            options.prefix_bytes = (length >= 4).then_some(150);
            let expected = (options.clone(), if length == 5 { 9 } else { 0 });
            assert_eq!(decode_options(&mut &bytes[..]), Some(expected), "{length} optional bytes");
        }
        let zero_prefix_at_end = [&required_fields[..], &[0, 0, 0]].concat();
        assert_eq!(decode_options(&mut &zero_prefix_at_end[..]), None);
    }

    #[test]
    fn truncated_edit_never_decodes_to_the_original() {
        let mut bytes = Vec::new();
        sample().encode(&mut bytes);
        for length in 0..bytes.len() {
            if let Ok(edit) = VersionEdit::decode(&bytes[..length]) {
                assert_ne!(edit, sample());
            }
        }
        bytes.push(99);
        assert!(VersionEdit::decode(&bytes).is_err());
    }
}
