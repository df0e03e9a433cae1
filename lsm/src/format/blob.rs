//! The format of blob files, which hold large values outside the tables, and of the pointers that
//! tables store in place of those values.
//!
//! ```text
//! file:     | header | record ... | parity |         the [`parity`] is optional
//! header:   | "TRBLOBS\n" | version u32 | crc u32 |    CRC-32C of file number, 0, bytes 0 to 12
//! record:   | frame length u32 | frame |               one value, framed like a table block
//!
//! pointer:  | file number | frame offset | frame length | value length | inline bytes ... |
//!             varint each
//! ```
//!
//! A pointer locates its frame directly, so a blob file has no index and needs no memory while it
//! is open. Each value is compressed separately, either alone or with a [`dictionary`]. A frame may
//! be padded to the end of its page. Only verification uses the header.

pub mod dictionary;
pub mod parity;

use crate::base::checksum::context_checksum;
use crate::base::coding::{put_varint, take_long_varint};
use crate::base::format_version::FormatVersion;
use crate::base::limits::IO_ALIGN;
use crate::base::limits::VALUE_BYTES_MAX;
use crate::format::block::frame::TRAILER_BYTES;
use crate::format::index::BlockHandle;
use std::ops::RangeInclusive;

/// Size of the file header.
pub const HEADER_BYTES: usize = 16;
/// Size of the length that precedes each frame.
pub const LENGTH_BYTES: usize = 4;
/// Maximum size of a frame. A value that does not shrink is stored uncompressed.
pub const FRAME_BYTES_MAX: usize = VALUE_BYTES_MAX + TRAILER_BYTES;

/// Maximum padding of a frame.
pub const PADDING_BYTES_MAX: usize = 1024;
/// Only records of these sizes are padded, and by at most 1/16 of their size.
const PADDED_RECORD_BYTES: RangeInclusive<usize> = IO_ALIGN..=64 << 10;
const PADDING_DIVISOR: usize = 16;

const MAGIC: [u8; 8] = *b"TRBLOBS\n";

/// Returns the padding for a record of `record_bytes` that would end at `end`. It fills the rest of
/// the page if a read of the next record, assumed to be as large, then needs one page fewer.
pub fn padding_bytes(end: u64, record_bytes: usize) -> usize {
    let gap_bytes = (end.next_multiple_of(IO_ALIGN as u64) - end) as usize;
    let saves_page = gap_bytes < record_bytes % IO_ALIGN || record_bytes.is_multiple_of(IO_ALIGN);
    let is_cheap = gap_bytes <= PADDING_BYTES_MAX.min(record_bytes / PADDING_DIVISOR);
    if PADDED_RECORD_BYTES.contains(&record_bytes) && saves_page && is_cheap {
        gap_bytes
    } else {
        0
    }
}

/// Returns the header of blob file `number`. From `version` 4 on, it may have a parity record.
pub fn header(number: u64, version: FormatVersion) -> [u8; HEADER_BYTES] {
    let mut header = [0; HEADER_BYTES];
    header[..8].copy_from_slice(&MAGIC);
    header[8..12].copy_from_slice(&version.min(FormatVersion::V4).number().to_le_bytes());
    let crc = context_checksum(number, 0, &header[..12]);
    header[12..].copy_from_slice(&crc.to_le_bytes());
    header
}

/// Returns the format version in the header of blob file `number`, or `None` if the header is
/// corrupt.
pub fn header_version(number: u64, header: &[u8; HEADER_BYTES]) -> Option<u32> {
    let crc = context_checksum(number, 0, &header[..12]).to_le_bytes();
    let version = u32::from_le_bytes([header[8], header[9], header[10], header[11]]);
    (header[..8] == MAGIC && header[12..] == crc).then_some(version)
}

/// The location of a value in a blob file.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct BlobPointer {
    /// The number of the blob file.
    pub file: u64,
    /// The value's frame in that file.
    pub frame: BlockHandle,
    /// The uncompressed size of the value.
    pub value_bytes: u32,
}

impl BlobPointer {
    /// Returns the bytes that the value occupies in its file.
    pub fn record_bytes(&self) -> u64 {
        u64::from(self.frame.bytes) + LENGTH_BYTES as u64
    }

    /// Appends the pointer to `out`, followed by `inline`, a copy of the start of the value.
    pub fn encode(&self, inline: &[u8], out: &mut Vec<u8>) {
        put_varint(out, self.file);
        for number in [self.frame.offset, self.frame.bytes, self.value_bytes] {
            put_varint(out, number.into());
        }
        out.extend_from_slice(inline);
    }

    /// Decodes a pointer and its inline bytes. Returns `None` if it is malformed.
    #[inline(always)]
    pub fn decode(mut input: &[u8]) -> Option<(BlobPointer, &[u8])> {
        let file = take_long_varint(&mut input)?;
        let offset = u32::try_from(take_long_varint(&mut input)?).ok()?;
        let bytes = u32::try_from(take_long_varint(&mut input)?).ok()?;
        let value_bytes = u32::try_from(take_long_varint(&mut input)?).ok()?;
        let is_valid = (input.len()..=VALUE_BYTES_MAX).contains(&(value_bytes as usize))
            && (TRAILER_BYTES..=value_bytes as usize + PADDING_BYTES_MAX + TRAILER_BYTES)
                .contains(&(bytes as usize));
        let pointer = BlobPointer { file, frame: BlockHandle { offset, bytes }, value_bytes };
        is_valid.then_some((pointer, input))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pointers_round_trip_and_impossible_lengths_are_rejected() {
        let encode = |bytes, value_bytes, inline: &[u8]| {
            let pointer =
                BlobPointer { file: 300, frame: BlockHandle { offset: 20, bytes }, value_bytes };
            let mut encoded = Vec::new();
            pointer.encode(inline, &mut encoded);
            (pointer, encoded)
        };
        let (pointer, encoded) = encode(508, 1000, b"start");
        assert_eq!(BlobPointer::decode(&encoded), Some((pointer, &b"start"[..])));
        assert_eq!(BlobPointer::decode(&encoded[..encoded.len() - 6]), None);
        for (bytes, value_bytes) in [(7, 1000), (2033, 1000), (508, u32::MAX), (10, 4)] {
            assert_eq!(BlobPointer::decode(&encode(bytes, value_bytes, b"start").1), None);
        }
    }

    #[test]
    fn a_header_belongs_to_one_file() {
        assert_eq!(header_version(7, &header(7, FormatVersion::V3)), Some(3));
        assert_eq!(header_version(8, &header(7, FormatVersion::V3)), None);
    }
}
