//! The frame around every block of a table (data, filter, index and properties): a trailer with the
//! compression type and a checksum.
//!
//! ```text
//! | payload ...            |
//! | compression  u8        |  0 none, 1 LZ4, 2 Zstandard; blob files have further types
//! | zeros        3 bytes   |
//! | crc          u32       |  CRC-32C of table id, file offset, payload, compression, zeros
//! ```
//!
//! The payload comes first, so that an uncompressed block can be used in the buffer that it was
//! read into. The checksum covers the table id and offset, so an intact block in the wrong file or
//! at the wrong offset is rejected.

use crate::base::checksum::{context_seed, extend};
use crate::base::options::Compression;
use crate::base::planted::{Bug, planted};
use crate::format::compression;

/// Size of the trailer that follows the payload.
pub const TRAILER_BYTES: usize = 8;

/// Returns the trailer for `payload`, which will be written to table `table_id` at `offset`.
pub fn trailer(
    table_id: u64,
    offset: u64,
    payload: &[u8],
    kind: Compression,
) -> [u8; TRAILER_BYTES] {
    padded_trailer(table_id, offset, (payload, &[]), kind as u8)
}

/// Like [`trailer`], for the frames of blob files, which have more types and may have `padding`.
pub(crate) fn padded_trailer(
    file_number: u64,
    offset: u64,
    (payload, padding): (&[u8], &[u8]),
    frame_type: u8,
) -> [u8; TRAILER_BYTES] {
    let mut crc = extend(context_seed(file_number, offset), payload);
    if !padding.is_empty() {
        crc = extend(crc, padding);
    }
    finish_trailer(crc, frame_type, padding.len() as u16)
}

/// Returns the trailer of a payload whose running checksum, context included, is `crc`.
pub(crate) fn trailer_from(crc: u32, kind: Compression) -> [u8; TRAILER_BYTES] {
    finish_trailer(crc, kind as u8, 0)
}

fn finish_trailer(crc: u32, frame_type: u8, padding_bytes: u16) -> [u8; TRAILER_BYTES] {
    let mut trailer = [0; TRAILER_BYTES];
    trailer[0] = frame_type;
    trailer[1..3].copy_from_slice(&padding_bytes.to_le_bytes());
    let crc = extend(crc, &trailer[..4]);
    trailer[4..].copy_from_slice(&crc.to_le_bytes());
    trailer
}

/// Returns the uncompressed size that a stored block declares, without verifying its checksum.
/// Returns 0 if the trailer is invalid.
pub(crate) fn declared_bytes(stored: &[u8]) -> usize {
    let Some((payload, trailer)) = stored.split_last_chunk::<TRAILER_BYTES>() else { return 0 };
    compression::from_u8(trailer[0]).map_or(0, |kind| compression::declared_bytes(kind, payload))
}

/// Verifies a stored block, and returns its compression type and payload.
///
/// # Errors
/// Returns a description of the problem if the checksum or the trailer is invalid.
pub fn open(table_id: u64, offset: u64, stored: &[u8]) -> Result<(Compression, &[u8]), String> {
    match open_any(table_id, offset, stored)? {
        ([frame_type, 0, 0, 0], payload) => Ok((compression_of(frame_type)?, payload)),
        (kind, _) => Err(unknown_type(kind)),
    }
}

/// Decodes the compression byte of a frame that has no dictionary.
#[inline]
pub(crate) fn compression_of(frame_type: u8) -> Result<Compression, String> {
    compression::from_u8(frame_type)
        .ok_or_else(|| format!("unknown block compression type {frame_type}"))
}

/// Like [`open`], but accepts any value of the compression byte, and removes any padding.
#[inline(always)]
pub(crate) fn open_padded(number: u64, offset: u64, stored: &[u8]) -> Result<(u8, &[u8]), String> {
    let (kind @ [frame_type, low, high, zero], padded) = open_any(number, offset, stored)?;
    match padded.len().checked_sub(u16::from_le_bytes([low, high]).into()) {
        Some(length) if zero == 0 => Ok((frame_type, &padded[..length])),
        _ => Err(unknown_type(kind)),
    }
}

#[cold]
fn unknown_type(kind: [u8; 4]) -> String {
    format!("unknown block compression type {kind:?}")
}

/// Verifies the checksum of a frame. Returns the rest of its trailer, and what precedes that.
#[inline(always)]
fn open_any(table_id: u64, offset: u64, stored: &[u8]) -> Result<([u8; 4], &[u8]), String> {
    let too_short = || format!("block of {} bytes is too short for its trailer", stored.len());
    let (checksummed, crc) = stored.split_last_chunk::<4>().ok_or_else(too_short)?;
    let (payload, kind) = checksummed.split_last_chunk::<4>().ok_or_else(too_short)?;
    let stored_crc = u32::from_le_bytes(*crc);
    let computed_crc = extend(context_seed(table_id, offset), checksummed);
    if stored_crc != computed_crc && !planted(Bug::BlockChecksumSkipped) {
        return Err(format!(
            "block checksum mismatch: computed {computed_crc:08x}, stored {stored_crc:08x}"
        ));
    }
    Ok((*kind, payload))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bit_flip_truncation_or_wrong_location_is_rejected() {
        let payload = b"some payload of a block";
        let mut stored = payload.to_vec();
        stored.extend_from_slice(&trailer(7, 4096, payload, Compression::Lz4));
        assert_eq!(open(7, 4096, &stored), Ok((Compression::Lz4, &payload[..])));
        assert!(open(8, 4096, &stored).is_err());
        assert!(open(7, 0, &stored).is_err());
        for bit in 0..stored.len() * 8 {
            let mut corrupt = stored.clone();
            corrupt[bit / 8] ^= 1 << (bit % 8);
            assert!(open(7, 4096, &corrupt).is_err(), "bit {bit}");
        }
        for length in 0..stored.len() {
            assert!(open(7, 4096, &stored[..length]).is_err());
        }
    }
}
