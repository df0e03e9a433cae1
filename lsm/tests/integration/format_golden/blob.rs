//! Decodes blob files and blob pointers, as specified in docs/internals/format.md.

use super::bytes::{Reader, crc};
use super::table::decode_frame;
use std::collections::BTreeMap;

/// The entry kind of a put whose value is in a blob file.
pub const POINTER_KIND: u8 = 4;

/// Counts of the blob features found so far.
#[derive(Debug, Default)]
pub struct BlobCoverage {
    /// The values that a pointer refers to, indexed by compression type.
    pub values_by_compression: [usize; 3],
    pub inline_pointers: usize,
    /// The records that no pointer refers to.
    pub garbage_records: usize,
}

/// One value in a blob file.
pub struct Record {
    frame_bytes: u64,
    compression: u8,
    value: Vec<u8>,
    is_referenced: bool,
}

/// The records of a blob file, by the offset of their frames.
pub type BlobFile = BTreeMap<u64, Record>;

/// Decodes and checks the blob file with the file number `number`.
pub fn decode_file(number: u64, bytes: &[u8]) -> BlobFile {
    let mut reader = Reader::new("blob file", bytes);
    assert_eq!(reader.take(8), b"TRBLOBS\n");
    assert!(reader.version() >= 2, "version 1 has no blob files");
    assert_eq!(reader.u32(), crc(number, 0, &[&bytes[..12]]));
    let mut records = BlobFile::new();
    while reader.position < bytes.len() {
        let (frame_bytes, offset) = (reader.u32(), reader.position);
        let (compression, value) = decode_frame(number, offset, reader.take(frame_bytes as usize));
        let frame_bytes = frame_bytes.into();
        records.insert(
            offset as u64,
            Record { frame_bytes, compression, value, is_referenced: false },
        );
    }
    assert!(!records.is_empty());
    records
}

/// The value of an entry of kind 4.
pub struct Pointer<'a> {
    pub file: u64,
    offset: u64,
    frame_bytes: u64,
    value_bytes: u64,
    inline: &'a [u8],
}

impl Pointer<'_> {
    pub fn decode(bytes: &[u8]) -> Pointer<'_> {
        let mut reader = Reader::new("blob pointer", bytes);
        let [file, offset, frame_bytes, value_bytes] = [(); 4].map(|()| reader.varint());
        Pointer { file, offset, frame_bytes, value_bytes, inline: &bytes[reader.position..] }
    }

    /// Returns the size of the record, which includes the length before the frame.
    pub fn record_bytes(&self) -> u64 {
        self.frame_bytes + 4
    }

    /// Returns the value. No two pointers of a database may refer to the same record.
    pub fn resolve(
        &self,
        files: &mut BTreeMap<u64, BlobFile>,
        coverage: &mut BlobCoverage,
    ) -> Vec<u8> {
        let record = files.get_mut(&self.file).unwrap().get_mut(&self.offset).unwrap();
        assert!(!std::mem::replace(&mut record.is_referenced, true), "two pointers share a record");
        assert_eq!(
            (record.frame_bytes, record.value.len() as u64),
            (self.frame_bytes, self.value_bytes)
        );
        assert!(record.value.starts_with(self.inline) && self.inline.len() <= 1024);
        coverage.values_by_compression[usize::from(record.compression)] += 1;
        coverage.inline_pointers += usize::from(!self.inline.is_empty());
        record.value.clone()
    }
}

/// Returns the number of records that [`Pointer::resolve`] has not returned.
pub fn count_garbage(files: &BTreeMap<u64, BlobFile>) -> usize {
    files.values().flat_map(BlobFile::values).filter(|record| !record.is_referenced).count()
}
