//! The parity record of a blob file, from which a dictionary can be rebuilt if one sector of the
//! file is corrupt. Without it, that sector would take every value that uses the dictionary.
//!
//! ```text
//! payload:  | parity 4096 | run offset u32 | run length u16 | ... | offset of this record u32 |
//! ```
//!
//! Byte `i` of the parity is the XOR of the bytes in all runs whose file offset is `i` modulo 4096.

use super::dictionary::encode_run;
use super::{HEADER_BYTES, LENGTH_BYTES};
use crate::format::block::frame::{self, TRAILER_BYTES};
use crate::format::index::BlockHandle;

/// The unit of corruption that the parity corrects.
pub const SECTOR_BYTES: usize = 4096;
/// The last bytes of a file with a parity record, which start with the offset of that record.
pub const LOCATOR_BYTES: usize = 4 + TRAILER_BYTES;
const FRAME_TYPE: u8 = 5;
const RUN_BYTES: usize = 6;

/// The parity of some runs.
#[derive(Debug)]
pub struct Parity {
    /// The XOR of the bytes that were added, by their offset within a sector.
    pub sum: Vec<u8>,
    /// The runs, in file order.
    pub runs: Vec<BlockHandle>,
}

impl Default for Parity {
    fn default() -> Parity {
        Parity { sum: vec![0; SECTOR_BYTES], runs: Vec::new() }
    }
}

impl Parity {
    /// XORs the `bytes` at `offset` of the file into the sum.
    pub fn add(&mut self, offset: u32, bytes: &[u8]) {
        for (position, byte) in (offset as usize..).zip(bytes) {
            self.sum[position % SECTOR_BYTES] ^= byte;
        }
    }

    /// Returns the record that starts at `offset` of blob file `number`.
    pub fn encode(&self, number: u64, offset: u32) -> Vec<u8> {
        let mut payload = self.sum.clone();
        self.runs.iter().for_each(|run| encode_run(*run, &mut payload));
        payload.extend_from_slice(&offset.to_le_bytes());
        let frame_offset = u64::from(offset) + LENGTH_BYTES as u64;
        let trailer = frame::padded_trailer(number, frame_offset, (&payload, &[]), FRAME_TYPE);
        let length = (payload.len() + TRAILER_BYTES) as u32;
        [&length.to_le_bytes()[..], &payload, &trailer].concat()
    }

    /// Decodes the frame at `offset` of blob file `number`. Returns `None` if it is corrupt or
    /// holds a value.
    pub fn decode(number: u64, offset: u64, stored: &[u8]) -> Option<Parity> {
        let (frame_type, payload) = frame::open_padded(number, offset, stored).ok()?;
        let (rest, record_offset) = payload.split_last_chunk::<4>()?;
        let (sum, runs) = rest.split_at_checked(SECTOR_BYTES)?;
        let (runs, remainder) = runs.as_chunks::<RUN_BYTES>();
        let runs = runs.iter().map(|&[a, b, c, d, e, f]| BlockHandle {
            offset: u32::from_le_bytes([a, b, c, d]),
            bytes: u16::from_le_bytes([e, f]).into(),
        });
        let parity = Parity { sum: sum.to_vec(), runs: runs.collect() };
        let record_offset = u64::from(u32::from_le_bytes(*record_offset));
        let end = parity.runs.iter().try_fold(HEADER_BYTES as u64, |end, run| {
            (end <= u64::from(run.offset)).then(|| run.end())
        })?;
        let is_valid = frame_type == FRAME_TYPE
            && remainder.is_empty()
            && end <= record_offset
            && record_offset + LENGTH_BYTES as u64 == offset;
        is_valid.then_some(parity)
    }
}
