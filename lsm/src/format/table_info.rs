//! The summary of a table that the engine uses without opening the file, like RocksDB's
//! `FileMetaData`. It is stored in the manifest and in the table's properties.
//!
//! ```text
//! | body length varint | body:
//!   table id, file bytes, tail offset, entry count, tombstone count, sequence min, sequence max,
//!   raw key bytes, raw value bytes: varint each
//!   smallest, largest: varint length and bytes each
//!   applied: varint (0 if absent)
//!   original id, global sequence: varint each (ingested tables, in the manifest only; both are 0
//!                                 for another table if more fields follow)
//!   snapshot bytes, blob count, reference count: varint each (absent if all are 0, and nothing
//!                                                follows)
//!   per reference, ascending: blob file number minus the previous one, file bytes, referenced
//!                             bytes: varint each
//!   key sample (absent before format 3): see `key_sample`
//!   (later versions may append fields, which readers skip) |
//! ```

use crate::base::coding::{put_prefixed, put_varint, take_prefixed, take_varint};
use crate::base::key::{SEQUENCE_MAX, SequenceNumber};
use crate::base::limits::NUMBER_MAX;
use crate::format::footer::TABLE_BYTES_MAX;
use crate::format::key_sample::KeySample;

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
    /// Uncompressed size of the entries that were kept only because a snapshot could see them.
    pub snapshot_bytes: u64,
    /// Number of entries whose value is in a blob file. `raw_value_bytes` counts their pointers.
    pub blob_count: u64,
    /// The sum of the bytes in `blob_references`.
    pub blob_bytes: u64,
    /// The blob files that the entries point into, in the order of their numbers.
    pub blob_references: Vec<BlobReference>,
    /// A sample of the keys, for estimating garbage.
    pub sample: KeySample,
}

/// A table's use of one blob file.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct BlobReference {
    /// File number of the blob file.
    pub number: u64,
    /// Size of the blob file.
    pub file_bytes: u64,
    /// Size of the records that the table points to.
    pub bytes: u64,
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
    /// Returns the size of the file plus that of the values that it points to.
    pub fn total_bytes(&self) -> u64 {
        self.file_bytes + self.blob_bytes
    }

    /// Estimates the disk space of the entries that were kept only for snapshots.
    pub fn stored_snapshot_bytes(&self) -> u64 {
        let raw_bytes = self.raw_key_bytes + self.raw_value_bytes + self.blob_bytes;
        let share = (self.snapshot_bytes as f64 / raw_bytes.max(1) as f64).min(1.0);
        (share * self.total_bytes() as f64) as u64
    }

    /// Returns true if no snapshot is older than an entry of the table.
    pub(crate) fn is_unpinned(&self, oldest_snapshot: SequenceNumber) -> bool {
        self.sequence_max <= oldest_snapshot
    }

    /// Returns the size of the records that the table points to in `files`, which is sorted.
    pub(crate) fn bytes_in(&self, files: &[u64]) -> u64 {
        let references = self.blob_references.iter();
        references.filter(|it| files.binary_search(&it.number).is_ok()).map(|it| it.bytes).sum()
    }

    /// Returns true if the table points into blob file `number`.
    pub fn refers_to(&self, number: u64) -> bool {
        self.blob_references.binary_search_by_key(&number, |reference| reference.number).is_ok()
    }

    /// Returns the blob files that were written together with this table. A job numbers them after
    /// the table, and any file that its inputs refer to has a smaller number.
    pub fn new_blob_files(&self) -> impl Iterator<Item = &BlobReference> {
        self.blob_references.iter().filter(|reference| reference.number > self.table_id)
    }

    /// Returns the size of the table and of the blob files that were written with it.
    pub fn written_bytes(&self) -> u64 {
        self.file_bytes + self.new_blob_files().map(|reference| reference.file_bytes).sum::<u64>()
    }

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
        let has_sample = self.sample.uncompressed_bytes > 0;
        let has_more_fields =
            has_sample || self.snapshot_bytes > 0 || !self.blob_references.is_empty();
        let placeholder = has_more_fields.then_some(Ingested { original_id: 0, sequence: 0 });
        if let Some(Ingested { original_id, sequence }) = self.ingested.or(placeholder) {
            put_varint(&mut body, original_id);
            put_varint(&mut body, sequence);
        }
        if has_more_fields {
            put_varint(&mut body, self.snapshot_bytes);
            put_varint(&mut body, self.blob_count);
            put_varint(&mut body, self.blob_references.len() as u64);
            let mut previous_number = 0;
            for reference in &self.blob_references {
                put_varint(&mut body, reference.number - previous_number);
                put_varint(&mut body, reference.file_bytes);
                put_varint(&mut body, reference.bytes);
                previous_number = reference.number;
            }
        }
        if has_sample {
            self.sample.encode(&mut body);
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
            ..TableInfo::default()
        };
        if !body.is_empty() {
            let (original_id, sequence) = (take_varint(body)?, take_varint(body)?);
            let is_placeholder = (original_id, sequence) == (0, 0) && !body.is_empty();
            info.ingested = (!is_placeholder).then_some(Ingested { original_id, sequence });
        }
        if !body.is_empty() {
            info.snapshot_bytes = take_varint(body).filter(|&bytes| bytes <= NUMBER_MAX)?;
            info.decode_blob_references(body)?;
        }
        if !body.is_empty() {
            info.sample = KeySample::decode(body)?;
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

    fn decode_blob_references(&mut self, body: &mut &[u8]) -> Option<()> {
        self.blob_count = take_varint(body).filter(|&count| count <= self.entry_count)?;
        let reference_count = take_varint(body).filter(|&count| count <= self.blob_count)?;
        let mut number = 0;
        for _ in 0..reference_count {
            number += take_varint(body).filter(|&step| step > 0 && step <= NUMBER_MAX - number)?;
            let file_bytes = take_varint(body).filter(|&bytes| bytes <= TABLE_BYTES_MAX)?;
            let bytes = take_varint(body).filter(|bytes| (1..=file_bytes).contains(bytes))?;
            self.blob_bytes = Some(self.blob_bytes + bytes).filter(|&sum| sum <= NUMBER_MAX)?;
            self.blob_references.push(BlobReference { number, file_bytes, bytes });
        }
        ((reference_count == 0) == (self.blob_count == 0)).then_some(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_info_round_trips_and_truncation_is_rejected() {
        let info = TableInfo {
            sample: KeySample::default(),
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
            snapshot_bytes: 70,
            blob_count: 3,
            blob_bytes: 1200,
            blob_references: vec![
                BlobReference { number: 4, file_bytes: 5000, bytes: 1000 },
                BlobReference { number: 13, file_bytes: 216, bytes: 200 },
            ],
        };
        assert_eq!(info.written_bytes(), (1 << 31) + 216);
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
