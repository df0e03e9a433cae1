//! Decodes blob files and blob pointers, as specified in docs/internals/format.md.

use super::bytes::{Reader, crc};
use super::table::{decompress, open_padded_frame};
use std::collections::BTreeMap;

/// The entry kind of a put whose value is in a blob file.
pub const POINTER_KIND: u8 = 4;

/// Counts of the blob features found so far.
#[derive(Debug, Default)]
pub struct BlobCoverage {
    /// The values that a pointer refers to, indexed by compression type.
    pub values_by_compression: [usize; 5],
    pub inline_pointers: usize,
    pub padded_records: usize,
    /// The records that no pointer refers to.
    pub garbage_records: usize,
}

/// One value in a blob file.
pub struct Record {
    frame_bytes: u64,
    compression: u8,
    value: Vec<u8>,
    is_padded: bool,
    is_referenced: bool,
}

/// The records of a blob file, by the offset of their frames.
pub type BlobFile = BTreeMap<u64, Record>;

/// Decodes and checks the blob file with the file number `number`, whose references record
/// `file_bytes`.
pub fn decode_file(number: u64, bytes: &[u8], file_bytes: usize) -> BlobFile {
    let mut reader = Reader::new("blob file", bytes);
    assert_eq!(reader.take(8), b"TRBLOBS\n");
    let version = reader.u32();
    assert!((2..=4).contains(&version), "blob file: unknown version {version}");
    assert_eq!(reader.u32(), crc(number, 0, &[&bytes[..12]]));
    let (mut records, mut runs) = (BlobFile::new(), BTreeMap::new());
    while reader.position < file_bytes {
        let (frame_bytes, offset) = (reader.u32(), reader.position);
        let frame = reader.take(frame_bytes as usize);
        let (kind, payload, padding_bytes) = open_padded_frame(number, offset, frame);
        let is_padded = padding_bytes > 0;
        assert!(!is_padded || version >= 3 && reader.position.is_multiple_of(4096));
        let (compression, value) = match kind {
            3 | 4 if version >= 3 => {
                runs.insert(Reader::new("payload", payload).uint(4), &payload[..6]);
                (kind, decode_with_dictionary(kind, payload, &records))
            }
            _ => decompress(kind, payload),
        };
        let frame_bytes = frame_bytes.into();
        records.insert(
            offset as u64,
            Record { frame_bytes, compression, value, is_padded, is_referenced: false },
        );
    }
    assert!(!records.is_empty() && reader.position == file_bytes);
    if version >= 4 && !runs.is_empty() && file_bytes > 4096 {
        let (frame_bytes, offset) = (reader.u32(), reader.position);
        let frame = open_padded_frame(number, offset, reader.take(frame_bytes as usize));
        assert!(frame == (5, &parity_payload(&bytes[..file_bytes], runs.into_values())[..], 0));
    }
    assert_eq!(reader.position, bytes.len());
    records
}

/// Returns the payload of the parity record that follows `bytes`, which have the encoded `runs`.
fn parity_payload<'a>(bytes: &[u8], runs: impl Iterator<Item = &'a [u8]>) -> Vec<u8> {
    let mut payload = vec![0; 4096];
    for run in runs {
        let mut reader = Reader::new("run", run);
        let (start, length) = (reader.uint(4) as usize, reader.uint(2) as usize);
        (start..start + length).for_each(|offset| payload[offset % 4096] ^= bytes[offset]);
        payload.extend(run);
    }
    payload.extend((bytes.len() as u32).to_le_bytes());
    payload
}

/// Decodes the payload of a frame with compression 3 or 4, given the records before it.
fn decode_with_dictionary(kind: u8, payload: &[u8], records: &BlobFile) -> Vec<u8> {
    let mut reader = Reader::new("payload", payload);
    let (start, run_bytes) = (reader.uint(4), reader.uint(2));
    let (mut dictionary, mut offset) = (vec![0], start);
    while offset < start + run_bytes {
        let record = &records[&(offset + 4)];
        assert!(record.compression <= 2, "a dictionary must not need a dictionary");
        dictionary.extend(&record.value);
        offset += 4 + record.frame_bytes;
    }
    assert!(offset == start + run_bytes && dictionary.len() <= 65_535);
    let compressed = &payload[reader.position..];
    let value = match kind {
        3 => decode_lz4(compressed, &dictionary),
        _ => {
            let mut decompressor = zstd::bulk::Decompressor::with_dictionary(&dictionary).unwrap();
            decompressor.decompress(compressed, 32 << 10).unwrap()
        }
    };
    assert!(payload.len() <= value.len() - value.len() / 8);
    value
}

/// Decodes an LZ4 block as the continuation of `dictionary`, which the `lz4` crate cannot do.
fn decode_lz4(block: &[u8], dictionary: &[u8]) -> Vec<u8> {
    fn length(reader: &mut Reader<'_>, nibble: u8) -> usize {
        let (mut length, mut has_more) = (usize::from(nibble), nibble == 15);
        while has_more {
            let byte = reader.u8();
            (length, has_more) = (length + usize::from(byte), byte == 255);
        }
        length
    }
    let (mut reader, mut out) = (Reader::new("LZ4 block", block), dictionary.to_vec());
    loop {
        let token = reader.u8();
        let literal_bytes = length(&mut reader, token >> 4);
        out.extend(reader.take(literal_bytes));
        if reader.position == block.len() {
            return out.split_off(dictionary.len());
        }
        let distance = reader.uint(2) as usize;
        for _ in 0..4 + length(&mut reader, token & 15) {
            out.push(out[out.len() - distance]);
        }
    }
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
        coverage.padded_records += usize::from(record.is_padded);
        coverage.inline_pointers += usize::from(!self.inline.is_empty());
        record.value.clone()
    }
}

/// Returns the number of records that [`Pointer::resolve`] has not returned.
pub fn count_garbage(files: &BTreeMap<u64, BlobFile>) -> usize {
    files.values().flat_map(BlobFile::values).filter(|record| !record.is_referenced).count()
}

/// Returns the size of an intact file as its references record it.
pub fn size_without_parity(bytes: &[u8]) -> usize {
    let mut reader = Reader::new("blob file", &bytes[bytes.len() - 12..]);
    let record_offset = reader.u32() as usize;
    if reader.u8() == 5 { record_offset } else { bytes.len() }
}
