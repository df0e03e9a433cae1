//! The summary of a table that the engine uses without opening the file, like RocksDB's
//! `FileMetaData`. It is stored in the manifest and in the table's properties.
//!
//! ```text
//! | body length varint | body:
//!   table id, file bytes, tail offset, entry count, tombstone count, sequence min, sequence max,
//!   raw key bytes, raw value bytes: varint each
//!   smallest, largest: varint length and bytes each
//!   applied: varint (0 if absent)
//!   original id, global sequence: varint each (ingested tables, in the manifest only)
//!   (later versions may append fields, which readers skip) |
//! ```

use crate::base::coding::{put_prefixed, put_varint, take_prefixed, take_varint};
use crate::base::key::{SEQUENCE_MAX, SequenceNumber};
use crate::base::limits::NUMBER_MAX;
use crate::format::footer::TABLE_BYTES_MAX;

/// The id, size, key range and entry counts of a table.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct TableInfo {
    /// File number of the table. Seeds every checksum in the file, unless the table was ingested.
    pub table_id: u64,
    /// Size of the file.
    pub file_bytes: u64,
    /// Start offset of the filter, index, properties and footer. Opening the table reads from here
    /// to the end.
    pub tail_offset: u64,
    /// Smallest user key.
    pub smallest: Vec<u8>,
    /// Largest user key.
    pub largest: Vec<u8>,
    /// Number of entries, including tombstones.
    pub entry_count: u64,
    /// Number of tombstones.
    pub tombstone_count: u64,
    /// Smallest sequence number.
    pub sequence_min: u64,
    /// Largest sequence number.
    pub sequence_max: u64,
    /// Total uncompressed size of the user keys, counted once per entry.
    pub raw_key_bytes: u64,
    /// Total uncompressed size of the values.
    pub raw_value_bytes: u64,
    /// Every range tombstone of the keyspace up to this sequence number has been applied, so none
    /// of them hides an entry of this table.
    pub applied: u64,
    /// Set if the table was ingested, in which case its file holds no information about this
    /// database.
    pub ingested: Option<Ingested>,
}

/// The information needed to read an ingested table. Only the manifest stores it, because ingestion
/// does not modify the file.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Ingested {
    /// The table id that the file was written with. Seeds every checksum in the file.
    pub original_id: u64,
    /// The global sequence number of all entries, which are stored with sequence number 0.
    pub sequence: SequenceNumber,
}

impl TableInfo {
    /// Returns the table id that seeds the file's checksums.
    #[inline]
    pub fn checksum_context(&self) -> u64 {
        self.ingested.map_or(self.table_id, |ingested| ingested.original_id)
    }

    /// Converts the info read from an external file into that of the ingested table `table_id`,
    /// whose entries all have sequence number `sequence`.
    pub fn ingested_as(self, table_id: u64, sequence: SequenceNumber) -> TableInfo {
        TableInfo {
            table_id,
            sequence_min: sequence,
            sequence_max: sequence,
            applied: sequence.saturating_sub(1),
            ingested: Some(Ingested { original_id: self.table_id, sequence }),
            ..self
        }
    }

    /// Replaces the global sequence number of an ingested table.
    pub fn with_global_sequence(self, sequence: SequenceNumber) -> TableInfo {
        let ingested = self.ingested.map(|ingested| Ingested { sequence, ..ingested });
        // Stay below `sequence`, or TTL expiry would treat the table as already processed.
        let applied = sequence.saturating_sub(1);
        let (sequence_min, sequence_max) = (sequence, sequence);
        TableInfo { sequence_min, sequence_max, applied, ingested, ..self }
    }

    /// Appends the length-prefixed encoding to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let mut body = Vec::with_capacity(64 + self.smallest.len() + self.largest.len());
        for number in [
            self.table_id,
            self.file_bytes,
            self.tail_offset,
            self.entry_count,
            self.tombstone_count,
            self.sequence_min,
            self.sequence_max,
            self.raw_key_bytes,
            self.raw_value_bytes,
        ] {
            put_varint(&mut body, number);
        }
        put_prefixed(&mut body, &self.smallest);
        put_prefixed(&mut body, &self.largest);
        put_varint(&mut body, self.applied);
        if let Some(Ingested { original_id, sequence }) = self.ingested {
            put_varint(&mut body, original_id);
            put_varint(&mut body, sequence);
        }
        put_prefixed(out, &body);
    }

    /// Decodes a `TableInfo` from the front of `input`. Returns `None` if it is malformed.
    pub fn decode(input: &mut &[u8]) -> Option<TableInfo> {
        let body = &mut take_prefixed(input)?;
        let mut info = TableInfo {
            table_id: take_varint(body)?,
            file_bytes: take_varint(body)?,
            tail_offset: take_varint(body)?,
            entry_count: take_varint(body)?,
            tombstone_count: take_varint(body)?,
            sequence_min: take_varint(body)?,
            sequence_max: take_varint(body)?,
            raw_key_bytes: take_varint(body)?,
            raw_value_bytes: take_varint(body)?,
            smallest: take_prefixed(body)?.to_vec(),
            largest: take_prefixed(body)?.to_vec(),
            applied: if body.is_empty() { 0 } else { take_varint(body)? },
            ingested: None,
        };
        if !body.is_empty() {
            let (original_id, sequence) = (take_varint(body)?, take_varint(body)?);
            info.ingested = Some(Ingested { original_id, sequence });
        }
        let is_consistent = |ingested: Ingested| {
            ingested.original_id <= NUMBER_MAX
                && (info.sequence_min, info.sequence_max) == (ingested.sequence, ingested.sequence)
        };
        let counts = [info.table_id, info.entry_count, info.raw_key_bytes, info.raw_value_bytes];
        let is_valid = counts.iter().all(|&count| count <= NUMBER_MAX)
            && info.file_bytes <= TABLE_BYTES_MAX
            && info.sequence_max <= SEQUENCE_MAX
            && info.applied <= SEQUENCE_MAX
            && info.tail_offset <= info.file_bytes
            && info.smallest <= info.largest
            && info.sequence_min <= info.sequence_max
            && info.tombstone_count <= info.entry_count
            && info.ingested.is_none_or(is_consistent);
        is_valid.then_some(info)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_info_round_trips_and_truncation_is_rejected() {
        let info = TableInfo {
            table_id: 12,
            file_bytes: 1 << 31,
            tail_offset: 1 << 20,
            smallest: b"a".to_vec(),
            largest: vec![b'z'; 300],
            entry_count: 1000,
            tombstone_count: 10,
            sequence_min: 5,
            sequence_max: 1 << 50,
            raw_key_bytes: 16_000,
            raw_value_bytes: 100_000,
            applied: 1 << 49,
            ingested: None,
        };
        let ingested = info.clone().ingested_as(13, 1 << 50);
        assert_eq!((info.checksum_context(), ingested.checksum_context()), (12, 12));
        let mut bytes = Vec::new();
        ingested.encode(&mut bytes);
        assert_eq!(TableInfo::decode(&mut &bytes[..]), Some(ingested));
        let mut bytes = Vec::new();
        info.encode(&mut bytes);
        info.encode(&mut bytes);
        let mut input = &bytes[..];
        assert_eq!(TableInfo::decode(&mut input), Some(info.clone()));
        assert_eq!(TableInfo::decode(&mut input), Some(info));
        assert!(input.is_empty());
        for length in 0..bytes.len() / 2 {
            assert_eq!(TableInfo::decode(&mut &bytes[..length]), None);
        }
    }
}
