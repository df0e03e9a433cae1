//! The encoding of a change file, which retains commits for the change feed. A file holds the
//! commits of one generation (the memtables that are flushed together), in commit order.
//!
//! ```text
//! header (32 bytes):
//!   | magic "TRCHANGE" | version u32 | 0 u32 | first sequence u64 | crc u32 | 0 u32 |
//! frame (repeated):
//!   | crc u32 | length u32 | kind u8 | sequence u64 | count u32 | payload, `length` bytes |
//! ```
//! Frame kinds:
//! - 1, batch: `count` operations starting at `sequence`, encoded as in the WAL.
//! - 2, ingest at `sequence` (`count` is 1): for each file, its keyspace id (varint) and its
//!   smallest and largest keys (length-prefixed).
//! - 3, end (no payload): `sequence` is the last sequence number in the file, and `count` is the
//!   number of preceding frames.
//! - 4, lost (no payload): `count` sequence numbers starting at `sequence` have no commits, because
//!   a crash rolled them back.
//! - 5, void (no payload): like lost, for sequence numbers that never belonged to a commit.
//!
//! Checksums are seeded with the file's first sequence number and the offset. A frame's checksum
//! covers the rest of the frame.

use crate::base::checksum::{context_checksum, context_seed, extend};
use crate::base::coding::{put_prefixed, put_varint, take_prefixed, take_varint32};
use crate::base::format_version::DATA_FILE_VERSION;
use crate::base::key::{KeyspaceId, SEQUENCE_MAX, SequenceNumber};
use crate::base::limits::{BATCH_BYTES_MAX, FORMAT_VERSION};

/// Size of the file header.
pub const HEADER_BYTES: usize = 32;
/// Size of a frame header.
pub const FRAME_HEADER_BYTES: usize = 21;
/// Maximum payload size: a batch, or the description of an ingest of very many files.
pub const PAYLOAD_BYTES_MAX: usize = BATCH_BYTES_MAX + (1 << 20);

const MAGIC: [u8; 8] = *b"TRCHANGE";

/// The type of a frame.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[repr(u8)]
pub enum FrameKind {
    /// The operations of a commit.
    Batch = 1,
    /// The key ranges of ingested files.
    Ingest = 2,
    /// The last frame of the file.
    End = 3,
    /// Sequence numbers whose commits were rolled back by a crash.
    Lost = 4,
    /// Sequence numbers that never belonged to a commit. They were consumed by TTL expiry or a
    /// failed ingest.
    Void = 5,
}

impl FrameKind {
    /// Returns true if the frame describes a commit, rather than a gap or the end of the file.
    #[inline]
    pub fn is_commit(self) -> bool {
        matches!(self, FrameKind::Batch | FrameKind::Ingest)
    }
}

/// The header of a frame.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct FrameHeader {
    /// The type of the frame.
    pub kind: FrameKind,
    /// First sequence number. In an end frame, the last sequence number in the file.
    pub sequence: SequenceNumber,
    /// Number of sequence numbers covered. In an end frame, the number of preceding frames.
    pub count: u32,
    /// Payload size in bytes.
    pub length: u32,
}

impl FrameHeader {
    /// Returns the last sequence number that the frame covers. Not meaningful for an end frame.
    pub fn last_sequence(&self) -> SequenceNumber {
        self.sequence + u64::from(self.count.max(1)) - 1
    }
}

/// An error from decoding a change file header.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum ChangeFileError {
    /// The header is corrupt. Holds a description.
    Corrupt(String),
    /// The file has this format version, which is newer than this release supports.
    NewerFormat(u32),
}

/// Encodes the header of a file whose first sequence number is `first`.
pub fn encode_header(first: SequenceNumber) -> [u8; HEADER_BYTES] {
    let mut out = [0; HEADER_BYTES];
    out[..8].copy_from_slice(&MAGIC);
    out[8..12].copy_from_slice(&DATA_FILE_VERSION.to_le_bytes());
    out[16..24].copy_from_slice(&first.to_le_bytes());
    let crc = context_checksum(first, 0, &out[..24]);
    out[24..28].copy_from_slice(&crc.to_le_bytes());
    out
}

/// Decodes a file header and returns the first sequence number.
///
/// # Errors
/// [`ChangeFileError`] if the header is corrupt or has a newer format version.
pub fn decode_header(bytes: &[u8; HEADER_BYTES]) -> Result<SequenceNumber, ChangeFileError> {
    let word = |offset: usize| u32::from_le_bytes(std::array::from_fn(|i| bytes[offset + i]));
    let first = u64::from(word(16)) | u64::from(word(20)) << 32;
    let corrupt = |detail: &str| Err(ChangeFileError::Corrupt(detail.to_owned()));
    if bytes[..8] != MAGIC || word(24) != context_checksum(first, 0, &bytes[..24]) {
        return corrupt("change file header has an invalid magic number or checksum");
    }
    match word(8) {
        version if version > FORMAT_VERSION => Err(ChangeFileError::NewerFormat(version)),
        _ if bytes[12..16] != [0; 4] || bytes[28..] != [0; 4] => {
            corrupt("reserved bytes of the change file header are not zero")
        }
        _ => Ok(first),
    }
}

/// Encodes the header of a frame at `offset` in the file whose first sequence number is `first`.
pub fn encode_frame_header(
    first: SequenceNumber,
    offset: u64,
    header: FrameHeader,
    payload: &[u8],
) -> [u8; FRAME_HEADER_BYTES] {
    let mut out = [0; FRAME_HEADER_BYTES];
    out[4..8].copy_from_slice(&header.length.to_le_bytes());
    out[8] = header.kind as u8;
    out[9..17].copy_from_slice(&header.sequence.to_le_bytes());
    out[17..].copy_from_slice(&header.count.to_le_bytes());
    let crc = extend(extend(context_seed(first, offset), &out[4..]), payload);
    out[..4].copy_from_slice(&crc.to_le_bytes());
    out
}

/// Decodes a frame header. The caller must verify the checksum with [`check_frame`].
///
/// # Errors
/// Returns a description of the problem if the kind is unknown or a field is out of range.
pub fn decode_frame_header(bytes: &[u8; FRAME_HEADER_BYTES]) -> Result<FrameHeader, String> {
    let word = |offset: usize| u32::from_le_bytes(std::array::from_fn(|i| bytes[offset + i]));
    let kind = match bytes[8] {
        1 => FrameKind::Batch,
        2 => FrameKind::Ingest,
        3 => FrameKind::End,
        4 => FrameKind::Lost,
        5 => FrameKind::Void,
        other => return Err(format!("unknown frame kind {other}")),
    };
    let sequence = u64::from(word(9)) | u64::from(word(13)) << 32;
    let header = FrameHeader { kind, sequence, count: word(17), length: word(4) };
    let is_too_long = header.length as usize > PAYLOAD_BYTES_MAX;
    if is_too_long || sequence > SEQUENCE_MAX - u64::from(header.count) {
        return Err(format!(
            "frame length {} or sequence number {sequence} is out of range",
            header.length
        ));
    }
    Ok(header)
}

/// Returns true if a frame's checksum is valid for `offset` in the file whose first sequence number
/// is `first`.
pub fn check_frame(
    first: SequenceNumber,
    offset: u64,
    header: &[u8; FRAME_HEADER_BYTES],
    payload: &[u8],
) -> bool {
    let crc = extend(extend(context_seed(first, offset), &header[4..]), payload);
    header[..4] == crc.to_le_bytes()
}

/// Appends the description of one ingested file to an ingest payload.
pub fn put_ingested(out: &mut Vec<u8>, keyspace: KeyspaceId, smallest: &[u8], largest: &[u8]) {
    put_varint(out, u64::from(keyspace.0));
    put_prefixed(out, smallest);
    put_prefixed(out, largest);
}

/// Decodes the description of one ingested file from the front of `input`: keyspace, smallest key
/// and largest key.
pub fn take_ingested<'a>(input: &mut &'a [u8]) -> Option<(KeyspaceId, &'a [u8], &'a [u8])> {
    Some((KeyspaceId(take_varint32(input)?), take_prefixed(input)?, take_prefixed(input)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headers_round_trip_and_bit_flips_are_detected() {
        let header = encode_header(77);
        assert_eq!(decode_header(&header), Ok(77));
        for bit in 0..HEADER_BYTES * 8 {
            let mut corrupt = header;
            corrupt[bit / 8] ^= 1 << (bit % 8);
            assert!(decode_header(&corrupt).is_err(), "bit {bit}");
        }
        let mut newer = header;
        newer[8..12].copy_from_slice(&9u32.to_le_bytes());
        let crc = context_checksum(77, 0, &newer[..24]);
        newer[24..28].copy_from_slice(&crc.to_le_bytes());
        assert_eq!(decode_header(&newer), Err(ChangeFileError::NewerFormat(9)));

        let frame_header =
            FrameHeader { kind: FrameKind::Batch, sequence: 80, count: 3, length: 4 };
        let frame = encode_frame_header(77, 32, frame_header, b"abcd");
        assert_eq!(
            (decode_frame_header(&frame), frame_header.last_sequence()),
            (Ok(frame_header), 82)
        );
        assert!(check_frame(77, 32, &frame, b"abcd"));
        assert!(!check_frame(78, 32, &frame, b"abcd") && !check_frame(77, 33, &frame, b"abcd"));
        for bit in 0..FRAME_HEADER_BYTES * 8 {
            let mut corrupt = frame;
            corrupt[bit / 8] ^= 1 << (bit % 8);
            assert!(!check_frame(77, 32, &corrupt, b"abcd"), "bit {bit}");
        }
    }
}
